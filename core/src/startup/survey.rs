//! Reads a stopped node's data directory without changing it, for `kauri recover`.
//!
//! It chooses the same checkpoint and processes the same records as start-up, so a plan matches what start-up will
//! find. It also keeps membership changes, all entries of the metadata group, and the record count of each batch.
//!
//! Invariant: it issues only reads and listings, and makes no recovery decisions.

use std::collections::BTreeMap;

use bytes::Bytes;
use slog::Logger;

use super::{
    RecoveryAttempt,
    checkpoints::{Candidate, Candidates},
    found::{RecoveredGroup, RecoveredGroups},
    names_checkpoint,
};
use crate::{
    command::CommandHeader,
    ids::{GroupId, LogIndex, OperationId, Term},
    io::{DiskResult, Effects, Exit, OperationIds},
    log::{
        checkpoint::Quarantine,
        identity::Identity,
        record::{EntryKind, PayloadState, RecoveredRecord, WalRecord},
        recovery::{Progress, Recovery},
        segment::LogImage,
        wal::WalConfig,
    },
    metadata::GroupCreation,
    partition::PartitionCommand,
    replication::group::{GroupStart, Payload},
};

/// A read-only scan of a data directory. [`DirectoryScan::poll`] must follow any number of calls of
/// [`DirectoryScan::handle`].
pub(crate) struct DirectoryScan {
    wal: WalConfig,
    has_wal: bool,
    logger: Logger,
    ids: OperationIds,
    stage: Stage,
    kept: KeptEntries,
    /// The first damage found.
    damage: Option<Exit>,
}

enum Stage {
    Checkpoints(Box<Candidates>),
    Wal { recovery: Box<Recovery>, base: Box<RecoveryAttempt> },
    Done,
}

/// One replica as start-up would find it.
#[derive(Debug)]
pub(crate) struct ScannedGroup {
    pub(crate) creation: GroupCreation,
    pub(crate) start: GroupStart,
    /// The state machine as of `start.applied`; `None`: it begins empty.
    pub(crate) machine: Option<Bytes>,
    /// The partition's log as of `start.applied`.
    pub(crate) log: Option<LogImage>,
    /// An entry that a build could not apply. Any other build retries it at start-up.
    pub(crate) quarantine: Option<Quarantine>,
    /// The payloads of metadata entries and membership changes. Each may since have been overwritten in another term.
    pub(crate) kept: BTreeMap<LogIndex, KeptEntry>,
    /// The record count of each intact batch. Each entry may since have been overwritten in another term.
    pub(crate) records: BTreeMap<LogIndex, u32>,
}

#[derive(Clone, Debug)]
pub(crate) struct KeptEntry {
    pub(crate) term: Term,
    pub(crate) payload: Payload,
}

#[derive(Debug, Default)]
struct KeptEntries(BTreeMap<GroupId, KeptOfGroup>);

#[derive(Debug, Default)]
struct KeptOfGroup {
    entries: BTreeMap<LogIndex, KeptEntry>,
    records: BTreeMap<LogIndex, u32>,
}

impl KeptOfGroup {
    /// Records an entry, unless its index is already known.
    fn add_record(&mut self, group: GroupId, index: LogIndex, term: Term, kind: EntryKind, payload: &Payload) {
        if group == GroupId::METADATA || kind != EntryKind::Normal {
            self.entries.entry(index).or_insert_with(|| KeptEntry { term, payload: payload.clone().detached() });
        } else if let Ok(header) = CommandHeader::decode(&payload.context) {
            let count = PartitionCommand::record_count(header.kind, &payload.data);
            if count > 0 {
                self.records.entry(index).or_insert(count);
            }
        }
    }
}

impl KeptEntries {
    fn add_record(&mut self, recovered: &RecoveredRecord) {
        match &recovered.record {
            WalRecord::Entry(entry) | WalRecord::Fill(entry) => {
                let of_group = self.0.entry(entry.group).or_default();
                if matches!(recovered.record, WalRecord::Entry(_)) {
                    drop(of_group.entries.split_off(&entry.index));
                    drop(of_group.records.split_off(&entry.index));
                }
                if recovered.payload == PayloadState::Intact {
                    let payload = Payload { context: entry.context.clone(), data: entry.data.clone() };
                    of_group.add_record(entry.group, entry.index, entry.term, entry.kind, &payload);
                }
            }
            WalRecord::Create { group, .. } | WalRecord::Destroy { group, .. } => drop(self.0.remove(group)),
            WalRecord::HardState { .. }
            | WalRecord::Switch { .. }
            | WalRecord::Quarantine { .. }
            | WalRecord::CheckpointDone { .. }
            | WalRecord::Trim { .. }
            | WalRecord::Fetched { .. } => {}
        }
    }
}

impl DirectoryScan {
    /// Starts a scan. Of the `wal` configuration, only the key matters.
    pub(crate) fn new(identity: &Identity, wal: WalConfig, logger: Logger) -> Self {
        let candidates = Box::new(Candidates::new(identity, logger.clone()));
        Self {
            wal,
            has_wal: identity.has_wal,
            logger,
            ids: OperationIds::default(),
            stage: Stage::Checkpoints(candidates),
            kept: KeptEntries::default(),
            damage: None,
        }
    }

    pub(crate) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<(), Exit> {
        match &mut self.stage {
            Stage::Checkpoints(candidates) => candidates.handle(operation, result).map(drop),
            Stage::Wal { recovery, .. } => recovery.handle(operation, result).map(drop),
            Stage::Done => Ok(()),
        }
    }

    /// Advances the scan. Returns all groups when it is done.
    ///
    /// # Errors
    ///
    /// The errors that start-up would report for this directory.
    pub(crate) fn poll(&mut self, effects: &mut Effects) -> Result<Option<BTreeMap<GroupId, ScannedGroup>>, Exit> {
        loop {
            self.stage = match std::mem::replace(&mut self.stage, Stage::Done) {
                Stage::Checkpoints(mut candidates) => match candidates.poll(effects, &mut self.ids) {
                    Some(candidate) => self.begin_with(*candidates, candidate)?,
                    None => {
                        self.stage = Stage::Checkpoints(candidates);
                        return Ok(None);
                    }
                },
                Stage::Wal { mut recovery, mut base } => match self.read(&mut recovery, &mut base.found, effects) {
                    Ok(Progress::More) => Stage::Wal { recovery, base },
                    Ok(Progress::Waiting) => {
                        self.stage = Stage::Wal { recovery, base };
                        return Ok(None);
                    }
                    Ok(Progress::Done) if names_checkpoint(&recovery, &base) => {
                        for record in recovery.into_deferred_records() {
                            self.kept.add_record(&record);
                            base.found.add_record(record)?;
                        }
                        return Ok(Some(self.finish(base.found)));
                    }
                    Ok(Progress::Done) => {
                        base.candidates.reject();
                        Stage::Checkpoints(Box::new(base.candidates))
                    }
                    Err(exit) => {
                        let is_damage = matches!(exit, Exit::Damaged { .. });
                        let first = if is_damage { self.damage.get_or_insert(exit).clone() } else { exit };
                        if !is_damage || base.candidate.done().is_none() {
                            return Err(first);
                        }
                        base.candidates.reject();
                        Stage::Checkpoints(Box::new(base.candidates))
                    }
                },
                Stage::Done => unreachable!("a directory scan is not polled after it completes"),
            };
        }
    }

    fn begin_with(&mut self, candidates: Candidates, mut candidate: Candidate) -> Result<Stage, Exit> {
        self.kept = KeptEntries::default();
        let found = match &mut candidate.checkpoint {
            Some(checkpoint) => RecoveredGroups::from_checkpoint(checkpoint, |file| candidates.has(file))?,
            None => RecoveredGroups::default(),
        };
        slog::debug!(self.logger, "a directory is read"; "checkpoint" => candidate.done().map(|done| done.number.0));
        let recovery = Box::new(Recovery::new(self.wal, self.has_wal, candidate.base()));
        Ok(Stage::Wal { recovery, base: Box::new(RecoveryAttempt { candidates, candidate, found }) })
    }

    fn read(
        &mut self,
        recovery: &mut Recovery,
        found: &mut RecoveredGroups,
        effects: &mut Effects,
    ) -> Result<Progress, Exit> {
        let mut records: Vec<RecoveredRecord> = Vec::new();
        let progress = recovery.poll(effects, &mut self.ids, &mut records)?;
        for record in records {
            self.kept.add_record(&record);
            found.add_record(record)?;
        }
        Ok(progress)
    }

    fn finish(&mut self, found: RecoveredGroups) -> BTreeMap<GroupId, ScannedGroup> {
        let mut kept = std::mem::take(&mut self.kept).0;
        let groups = found.groups.into_iter().map(|(id, mut group)| {
            let log = group.take_log();
            let RecoveredGroup { creation, start, restored, inline, quarantine, .. } = group;
            let mut of_group = kept.remove(&id).unwrap_or_default();
            // Add the checkpoint's entries last, so that the newer ones from the WAL take precedence.
            for entry in &inline {
                of_group.add_record(id, entry.index, entry.term, entry.kind, &entry.payload);
            }
            let machine = restored.map(|restored| restored.machine);
            let KeptOfGroup { entries: kept, records } = of_group;
            let quarantine = quarantine.filter(|known| known.index > start.applied);
            (id, ScannedGroup { creation, start, machine, log, quarantine, kept, records })
        });
        groups.collect()
    }
}
