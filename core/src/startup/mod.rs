//! Start-up: recovers a running node from a data directory.
//!
//! The steps, in order: the identity (the new boot number is durable first), the newest valid checkpoint, the WAL after
//! it, the partitions' files, and a replay of committed entries through the normal apply path. Nothing is sent to a
//! peer or a client before all are done.
//!
//! Invariant: start-up either explains everything it finds or fails, naming file and position; durable data is never
//! truncated. [`damaged_directory`] decides how to handle a failure.

mod checkpoints;
mod damaged_directory;
mod found;
mod replay;
mod survey;

use slog::{Logger, error, info, warn};

use self::{
    checkpoints::{Candidate, Candidates},
    found::RecoveredGroups,
    replay::{Replayed, Replaying},
};
use crate::{
    broker::Start,
    config::NodeConfig,
    ids::{GroupId, OperationId},
    io::{Directory, DiskError, DiskResult, Effects, Exit, Issuer, Notice, OperationIds},
    log::{
        checkpoint::CheckpointDone,
        identity::{DirectoryState, IdentityKeeper},
        record::{RecoveredRecord, WalRecord},
        recovery::{Opening, Progress, Recovered, Recovery},
        segment::LogRecovery,
        wal::WalConfig,
    },
    process::cluster_survives_loss,
    rng::Rng,
    storage::{CheckpointStart, OpeningLogs},
    time::{Monotonic, Now},
};

pub(crate) use self::survey::{DirectoryScan, ScannedGroup};

/// The start-up state machine. [`Startup::poll`] must follow any number of calls of the other methods.
pub(crate) struct Startup {
    config: NodeConfig,
    logger: Logger,
    ids: OperationIds,
    keeper: IdentityKeeper,
    stage: Stage,
    /// The first damage found.
    damage: Option<Exit>,
    /// The directory was already read a second time after an inconsistency.
    has_reread: bool,
    /// Start-up may have modified files, so reading them again would not show the original state.
    has_written: bool,
    /// Start-up has failed, and only waits for the identity file to record that.
    has_failed: bool,
    /// The groups whose history `kauri recover` is about to replace.
    rebuilt: Vec<GroupId>,
    on_full_disk: OnFullDisk,
}

/// What start-up does if the WAL has no room for a new file.
#[derive(Clone, Copy)]
enum OnFullDisk {
    /// Only a running node frees space.
    Start,
    /// The last file is used up too, and the operator has been told.
    Wait,
    /// `kauri recover` frees nothing, and should not stop halfway.
    Fail,
}

enum Stage {
    Identity,
    /// A new incarnation begins.
    Leaving,
    /// Records the failure in the identity file, then exits.
    Ending(Exit),
    Checkpoints(Box<Candidates>),
    Wal {
        recovery: Box<Recovery>,
        base: Box<RecoveryAttempt>,
    },
    /// Deletes the rejected checkpoints before the WAL is modified.
    Discard {
        recovery: Box<Recovery>,
        base: Box<RecoveryAttempt>,
    },
    Opening {
        opening: Box<Opening>,
        base: Box<RecoveryAttempt>,
    },
    /// Records in the identity file that the WAL exists, so that its absence later counts as damage.
    HasWal {
        recovered: Box<Recovered>,
        base: Box<RecoveryAttempt>,
    },
    Files {
        recovered: Box<Recovered>,
        found: RecoveredGroups,
        opening: Box<OpeningLogs>,
        logs: Box<Replaying>,
        checkpoints: CheckpointStart,
    },
    Replay {
        replaying: Box<Replaying>,
        recovered: crate::ids::WriteNumber,
        checkpoints: CheckpointStart,
    },
    Done,
}

/// A candidate checkpoint, and the state recovered from it and the WAL so far.
struct RecoveryAttempt {
    candidates: Candidates,
    candidate: Candidate,
    found: RecoveredGroups,
}

impl Startup {
    pub(crate) fn new(config: NodeConfig, logger: Logger) -> Self {
        let mut random = Rng::new(config.seed, config.node, "identity", 0);
        let keeper = IdentityKeeper::start(config.node, config.newest_level, &mut random);
        Self {
            config,
            logger,
            ids: OperationIds::default(),
            keeper,
            stage: Stage::Identity,
            damage: None,
            has_reread: false,
            has_written: false,
            has_failed: false,
            rebuilt: Vec::new(),
            on_full_disk: OnFullDisk::Start,
        }
    }

    /// Truncates the segments of `groups` to their checkpoint; replay restores the rest from the WAL. Otherwise batches
    /// of an unfinished state transfer or of discarded entries would conflict with those written after the recovery.
    pub(crate) fn rebuilding(self, groups: Vec<GroupId>) -> Self {
        Self { rebuilt: groups, on_full_disk: OnFullDisk::Fail, ..self }
    }

    pub(crate) fn handle(&mut self, now: Now, operation: OperationId, result: DiskResult) -> Result<(), Exit> {
        self.take(now, operation, result).or_else(|exit| self.on_failure(exit))
    }

    /// Advances start-up. Returns the running node's initial state when done.
    pub(crate) fn poll(&mut self, now: Now, effects: &mut Effects) -> Result<Option<Start>, Exit> {
        loop {
            match self.advance(now, effects) {
                Ok(start) => return Ok(start),
                Err(exit) => self.on_failure(exit)?,
            }
        }
    }

    /// Handles a failure as [`damaged_directory`] describes. Returns the error if it is fatal.
    fn on_failure(&mut self, exit: Exit) -> Result<(), Exit> {
        if self.has_failed || !damaged_directory::is_data_loss(&exit) || !cluster_survives_loss(&self.config) {
            return Err(exit);
        }
        if !self.has_reread && !self.has_written {
            warn!(self.logger, "the data directory is inconsistent: reading it again"; "reason" => %exit);
            self.has_reread = true;
            self.damage = None;
            if self.keeper.identity().is_none() {
                self.keeper.read_again();
            }
            self.stage = Stage::Identity;
            return Ok(());
        }
        // Without a readable identity, the directory's contents are unknown and must not be abandoned.
        let Some(identity) = self.keeper.identity() else { return Err(exit) };
        if identity.is_needed {
            error!(self.logger, "this directory holds data that no majority of other replicas has");
            return Err(exit);
        }
        if self.has_written {
            let next = match identity.trust {
                DirectoryState::Sound => DirectoryState::Suspect,
                DirectoryState::Suspect
                | DirectoryState::Unexplained
                | DirectoryState::AcksLost
                | DirectoryState::NeedsOperator => DirectoryState::Unexplained,
            };
            warn!(self.logger, "start-up failed; the reason is recorded for the next start"; "reason" => %exit, "next" => ?next);
            self.keeper.set_trust(next);
            self.has_failed = true;
            self.stage = Stage::Ending(exit);
        } else {
            sometimes!(PromisesForgotten);
            error!(self.logger, "persisted votes or acknowledgements are missing"; "reason" => %exit);
            self.stage = Stage::Leaving;
        }
        Ok(())
    }

    fn take(&mut self, now: Now, operation: OperationId, result: DiskResult) -> Result<(), Exit> {
        if operation.issuer == Issuer::Identity {
            return self.keeper.handle(operation, &result).map(drop);
        }
        match &mut self.stage {
            Stage::Identity | Stage::Leaving | Stage::Ending(_) | Stage::Done => {}
            Stage::Checkpoints(candidates) => {
                candidates.handle(operation, &result)?;
            }
            Stage::Wal { recovery, .. } => {
                recovery.handle(operation, &result)?;
            }
            Stage::Opening { opening, .. } => {
                opening.handle(now, operation, &result)?;
            }
            Stage::Discard { base, .. } => {
                base.candidates.handle(operation, &result)?;
            }
            Stage::HasWal { recovered, .. } => {
                recovered.wal.handle(now, operation, &result, &mut Vec::new())?;
            }
            Stage::Files { recovered, .. } if operation.issuer == Issuer::Wal => {
                recovered.wal.handle(now, operation, &result, &mut Vec::new())?;
            }
            Stage::Files { opening, .. } => opening.handle(operation, result)?,
            Stage::Replay { replaying, .. } => replaying.handle(now, operation, result)?,
        }
        Ok(())
    }

    fn advance(&mut self, now: Now, effects: &mut Effects) -> Result<Option<Start>, Exit> {
        loop {
            self.keeper.poll(effects, &mut self.ids);
            self.stage = match std::mem::replace(&mut self.stage, Stage::Done) {
                Stage::Leaving => {
                    self.keeper.begin_incarnation();
                    effects.notices.push(Notice::IncarnationBegan);
                    Stage::Identity
                }
                Stage::Ending(exit) => {
                    if self.keeper.is_durable() {
                        return Err(exit);
                    }
                    self.stage = Stage::Ending(exit);
                    return Ok(None);
                }
                Stage::Identity => {
                    let Some(identity) = self.keeper.identity().filter(|_| self.keeper.is_durable()) else {
                        self.stage = Stage::Identity;
                        return Ok(None);
                    };
                    match identity.trust {
                        DirectoryState::Sound | DirectoryState::Suspect => {}
                        DirectoryState::Unexplained if !cluster_survives_loss(&self.config) => {}
                        DirectoryState::Unexplained | DirectoryState::AcksLost
                            if cluster_survives_loss(&self.config) =>
                        {
                            self.stage = Stage::Leaving;
                            continue;
                        }
                        DirectoryState::Unexplained | DirectoryState::AcksLost | DirectoryState::NeedsOperator => {
                            return Err(Exit::Refused(damaged_directory::NEEDS_OPERATOR.to_owned()));
                        }
                    }
                    info!(self.logger, "starting"; "node" => identity.node.0, "directory" => %identity.directory,
                        "boot" => identity.boot.0, "cluster" => identity.cluster.map(|id| id.to_string()));
                    Stage::Checkpoints(Box::new(Candidates::new(identity, self.logger.clone())))
                }
                Stage::Checkpoints(mut candidates) => match candidates.poll(effects, &mut self.ids) {
                    Some(candidate) => self.begin_with(*candidates, candidate)?,
                    None => {
                        self.stage = Stage::Checkpoints(candidates);
                        return Ok(None);
                    }
                },
                Stage::Wal { mut recovery, mut base } => match self.read_wal(&mut recovery, &mut base.found, effects) {
                    Ok(Progress::More) => Stage::Wal { recovery, base },
                    Ok(Progress::Waiting) => {
                        self.stage = Stage::Wal { recovery, base };
                        return Ok(None);
                    }
                    Ok(Progress::Done) => self.decide(recovery, base),
                    Err(exit) => self.try_older_checkpoint(base, exit)?,
                },
                Stage::Discard { recovery, mut base } => {
                    let none = base.candidates.poll(effects, &mut self.ids);
                    assert!(none.is_none(), "no candidate follows the accepted checkpoint");
                    if !base.candidates.is_done() {
                        self.stage = Stage::Discard { recovery, base };
                        return Ok(None);
                    }
                    let needed_from = base.candidate.needed_from();
                    let referenced = base.found.referenced_files(recovery.deferred_records());
                    Stage::Opening { opening: Box::new(recovery.open(needed_from, referenced)), base }
                }
                Stage::Opening { mut opening, mut base } => {
                    let mut records: Vec<RecoveredRecord> = Vec::new();
                    let progress = opening.poll(now, effects, &mut self.ids, &mut records)?;
                    self.check_room(&opening)?;
                    for record in records {
                        base.found.add_record(record)?;
                    }
                    match progress {
                        Progress::More => Stage::Opening { opening, base },
                        Progress::Waiting => {
                            self.stage = Stage::Opening { opening, base };
                            return Ok(None);
                        }
                        Progress::Done => {
                            self.keeper.set_has_wal();
                            Stage::HasWal { recovered: Box::new(opening.finish()), base }
                        }
                    }
                }
                Stage::HasWal { mut recovered, base } => {
                    recovered.wal.poll(now, effects, &mut self.ids, &mut Vec::new());
                    if !self.keeper.is_durable() {
                        self.stage = Stage::HasWal { recovered, base };
                        return Ok(None);
                    }
                    let RecoveryAttempt { candidates, candidate, mut found } = *base;
                    let checkpoints = candidate.start(&candidates, found.newest_checkpoint());
                    sometimes!(WalRecovered);
                    info!(self.logger, "the write-ahead log is recovered"; "groups" => found.groups.len(), "last_write" => recovered.last.0);
                    let mut opening = Box::<OpeningLogs>::default();
                    let logs = Box::new(Replaying::new(&self.config));
                    for (id, group) in &mut found.groups {
                        let Some(settings) = group.settings(&self.config) else { continue };
                        let mut log = match group.take_log() {
                            Some(image) => LogRecovery::new(settings, image),
                            None => LogRecovery::without_image(settings),
                        };
                        if self.rebuilt.contains(id) {
                            log.discard_after_image();
                        }
                        opening.add(*id, log);
                    }
                    Stage::Files { recovered, found, opening, logs, checkpoints }
                }
                Stage::Files { mut recovered, mut found, mut opening, mut logs, checkpoints } => {
                    recovered.wal.poll(now, effects, &mut self.ids, &mut Vec::new());
                    for (id, log) in opening.poll(now.monotonic, effects, &mut self.ids)? {
                        let group = found.groups.remove(&id).expect("recovered segments belong to a recovered group");
                        logs.add_partition(group, log)?;
                    }
                    if !opening.is_done() {
                        self.stage = Stage::Files { recovered, found, opening, logs, checkpoints };
                        return Ok(None);
                    }
                    for group in std::mem::take(&mut found.groups).into_values() {
                        logs.add_state(group)?;
                    }
                    let last = recovered.last;
                    logs.begin(now, *recovered, found.removed, &self.config)?;
                    Stage::Replay { replaying: logs, recovered: last, checkpoints }
                }
                Stage::Replay { mut replaying, recovered, checkpoints } => {
                    match replaying.poll(now, effects, &mut self.ids)? {
                        Progress::More => Stage::Replay { replaying, recovered, checkpoints },
                        Progress::Waiting => {
                            self.stage = Stage::Replay { replaying, recovered, checkpoints };
                            return Ok(None);
                        }
                        Progress::Done => {
                            let replayed = replaying.finish(&self.config, &self.logger)?;
                            return Ok(Some(self.finish(replayed, recovered, checkpoints)));
                        }
                    }
                }
                Stage::Done => unreachable!("start-up is not polled after it completes"),
            };
        }
    }

    fn check_room(&mut self, opening: &Opening) -> Result<(), Exit> {
        match self.on_full_disk {
            OnFullDisk::Fail if opening.is_resumed() => {
                let file = format!("a file in {}", Directory::Wal.path());
                return Err(Exit::DiskFailed { operation: "creation", file, error: DiskError::Full });
            }
            OnFullDisk::Start if opening.waits_for_room() => {
                warn!(self.logger, "the disk is full, and so is the write-ahead log: the start goes on once there is room; \
                    enlarge the disk or remove files outside of the data directory";
                    "needed_bytes" => self.config.wal_file_bytes);
                self.on_full_disk = OnFullDisk::Wait;
            }
            OnFullDisk::Start | OnFullDisk::Wait | OnFullDisk::Fail => {}
        }
        Ok(())
    }

    fn finish(
        &mut self,
        replayed: Replayed,
        recovered: crate::ids::WriteNumber,
        checkpoints: CheckpointStart,
    ) -> Start {
        let NodeConfig { node, newest_level, .. } = self.config;
        let unused = IdentityKeeper::start(node, newest_level, &mut Rng::new(0, node, "unused", 0));
        let Replayed { wal, replicas, destroyed, writer } = replayed;
        self.keeper.set_trust(DirectoryState::Sound);
        info!(self.logger, "recovered"; "groups" => replicas.len());
        if wal.is_full() {
            warn!(self.logger, "the disk is full: produce requests are refused until there is room");
        }
        Start {
            config: self.config.clone(),
            logger: self.logger.clone(),
            keeper: std::mem::replace(&mut self.keeper, unused),
            wal,
            recovered,
            replicas,
            destroyed,
            writer,
            checkpoints,
            ids: std::mem::take(&mut self.ids),
        }
    }

    /// Reads the WAL from where a checkpoint ends.
    fn begin_with(&self, candidates: Candidates, mut candidate: Candidate) -> Result<Stage, Exit> {
        let identity = self.keeper.identity().expect("the identity is durable before WAL recovery");
        let config = WalConfig {
            file_bytes: self.config.wal_file_bytes,
            budget_bytes: self.config.wal_budget_bytes,
            key: identity.wal_key,
        };
        let found = match &mut candidate.checkpoint {
            Some(checkpoint) => RecoveredGroups::from_checkpoint(checkpoint, |file| candidates.has(file))?,
            None => RecoveredGroups::default(),
        };
        let recovery = Box::new(Recovery::new(config, identity.has_wal, candidate.base()));
        Ok(Stage::Wal { recovery, base: Box::new(RecoveryAttempt { candidates, candidate, found }) })
    }

    fn read_wal(
        &mut self,
        recovery: &mut Recovery,
        found: &mut RecoveredGroups,
        effects: &mut Effects,
    ) -> Result<Progress, Exit> {
        let mut records: Vec<RecoveredRecord> = Vec::new();
        let progress = recovery.poll(effects, &mut self.ids, &mut records)?;
        records.into_iter().try_for_each(|record| found.add_record(record))?;
        Ok(progress)
    }

    /// Falls back to an older checkpoint after apparent WAL damage: an incomplete checkpoint may point past the WAL's
    /// end. Real damage is not hidden, because the older checkpoint hits it too or finds its WAL files gone.
    fn try_older_checkpoint(&mut self, mut base: Box<RecoveryAttempt>, exit: Exit) -> Result<Stage, Exit> {
        let is_damage = matches!(exit, Exit::Damaged { .. });
        let first = if is_damage { self.damage.get_or_insert(exit).clone() } else { exit };
        if !is_damage || base.candidate.done().is_none() {
            return Err(first);
        }
        base.candidates.reject();
        Ok(Stage::Checkpoints(Box::new(base.candidates)))
    }

    /// Accepts the checkpoint if the WAL has its completion record, and otherwise tries an older checkpoint.
    fn decide(&mut self, recovery: Box<Recovery>, mut base: Box<RecoveryAttempt>) -> Stage {
        if names_checkpoint(&recovery, &base) {
            self.has_written = true;
            if let Some(done) = base.candidate.done() {
                sometimes!(CheckpointRestored);
                info!(self.logger, "restored from a checkpoint"; "number" => done.number.0, "from" => done.from.write.0);
            }
            base.candidates.settle();
            return Stage::Discard { recovery, base };
        }
        base.candidates.reject();
        Stage::Checkpoints(Box::new(base.candidates))
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        match &self.stage {
            Stage::Identity
            | Stage::Leaving
            | Stage::Ending(_)
            | Stage::Checkpoints(_)
            | Stage::Wal { .. }
            | Stage::Discard { .. }
            | Stage::Done => None,
            Stage::Opening { opening, .. } => opening.next_deadline(),
            Stage::HasWal { recovered, .. } | Stage::Files { recovered, .. } => recovered.wal.next_deadline(),
            Stage::Replay { replaying, .. } => replaying.next_deadline(),
        }
    }
}

/// Whether the WAL has the completion record of the candidate checkpoint. True if there is no checkpoint.
fn names_checkpoint(recovery: &Recovery, base: &RecoveryAttempt) -> bool {
    let Some(done) = base.candidate.done() else { return true };
    // Records held back from the WAL's tail count too: they are rewritten durably before anything relies on them.
    let is_kept_back = recovery.deferred_records().any(|record| match record {
        WalRecord::CheckpointDone { checkpoint } => CheckpointDone::decode(checkpoint) == Ok(done),
        WalRecord::Entry(_)
        | WalRecord::HardState { .. }
        | WalRecord::Fill(_)
        | WalRecord::Create { .. }
        | WalRecord::Destroy { .. }
        | WalRecord::Switch { .. }
        | WalRecord::Quarantine { .. }
        | WalRecord::Trim { .. }
        | WalRecord::Fetched { .. } => false,
    });
    base.found.names(&done) || is_kept_back
}
