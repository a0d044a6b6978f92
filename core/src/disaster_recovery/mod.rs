//! `kauri recover`: salvages groups that have permanently lost their majority.
//!
//! Works on the data directories of stopped nodes. [`Directory::read`] reads one without changing it, [`Plan`] decides
//! from all of them, and [`carry_out`] makes the best copy of each lost group its sole voter. After a restore from disk
//! snapshots it does so for every group.
//!
//! Invariant: nothing that Raft could still recover is discarded unless the caller explicitly requests it. Does no I/O
//! itself: the caller supplies a function that runs disk operations.

mod cluster_id;
mod metadata;
pub mod plan;
mod quorum_loss_recovery;
mod salvage;
mod take_back;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::records::BatchView;
use slog::Logger;

use self::{
    plan::{Copy, GroupPlan, SoleVoter, Verdict, decide, decide_restored},
    quorum_loss_recovery::{QuorumLossRecovery, RecoveryOrder, RecoveryStep},
};
use crate::{
    broker::Start,
    config::{Endpoint, NodeConfig, PeerConfig},
    ids::{ClusterId, DirectoryId, GroupId, LogIndex, NodeId, Offset, OperationId, ReplicaId, TierId},
    io::{Directory as DirectoryName, DiskAction, DiskError, DiskOperation, DiskOutput, Effects, Exit, FileName},
    limits,
    log::{
        identity::{DirectoryState, Identity},
        record::EntryKind,
        wal::WalConfig,
    },
    metadata::{MetadataImage, Restore},
    replication::group::named_by_change,
    startup::{DirectoryScan, ScannedGroup, Startup},
    time::{Monotonic, Now, Wall},
};

pub use self::quorum_loss_recovery::{RebuildError, Rebuilt, Replayed};
pub use self::{
    cluster_id::{SetClusterIdError, set_cluster_id},
    metadata::PartitionName,
    salvage::Cut,
    take_back::{TakeBackError, take_back},
};

/// Runs a disk operation in the data directory with the given index.
pub type Disks<'a> = dyn FnMut(usize, DiskAction) -> Result<DiskOutput, DiskError> + 'a;

/// Returns the batch of a partition's tier that has this offset; `None` if it has none, or no tier is used.
pub type TierReads<'a> = dyn FnMut(GroupId, Offset) -> Result<Option<BatchView>, String> + 'a;

/// A data directory as it was read.
pub struct Directory {
    pub identity: Identity,
    content: Result<BTreeMap<GroupId, ScannedGroup>, Exit>,
    /// Set if start-up would refuse the WAL, which was read only up to this point.
    cut: Option<Cut>,
}

/// Why the directories cannot be recovered together.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DirectoryConflict {
    #[error("directories {first} and {second} are copies of each other: give one of them")]
    Twice { first: usize, second: usize },
    #[error("directories {first} and {second} belong to different clusters, {one} and {other}")]
    Clusters { first: usize, second: usize, one: ClusterId, other: ClusterId },
}

/// The recovery plan for a set of directories.
#[derive(Debug)]
pub struct Plan {
    pub directories: Vec<DirectoryPlan>,
    /// The plans in group id order, so the metadata group comes first if present.
    pub groups: Vec<GroupPlan>,
    /// Partitions of which no directory has a copy.
    pub absent: Vec<GroupId>,
    /// Replicas that this build has quarantined. After the plan is carried out, they retry the entry that failed.
    pub held: Vec<QuarantinedReplica>,
    /// The directory of the cluster in remote storage.
    pub tier: Option<TierId>,
    restore: Option<Restore>,
    /// The resulting offsets of the partitions that would be rebuilt.
    offsets: BTreeMap<GroupId, Offsets>,
    names: BTreeMap<GroupId, PartitionName>,
    replica_nodes: BTreeMap<(GroupId, ReplicaId), NodeId>,
}

/// A quarantined replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantinedReplica {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub directory: usize,
    /// The entry that cannot be applied.
    pub index: LogIndex,
    /// The group has no majority, because too many voters are quarantined or missing.
    pub is_paused: bool,
}

/// An estimate of a plan's effect on a partition's records. It also counts duplicate batches, which the state machine
/// would reject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offsets {
    /// The offset after the last kept record.
    pub end: Offset,
    /// The number of records in discarded entries, excluding entries whose payload is lost.
    pub given_up: u64,
}

#[derive(Debug)]
pub struct DirectoryPlan {
    pub node: NodeId,
    pub id: DirectoryId,
    /// Why the directory is unusable, if it is.
    pub unreadable: Option<Exit>,
    /// Another directory has replaced this one, so its node would refuse to start with it.
    pub replaced: bool,
    /// Set if the WAL is readable only up to a point. If groups are rebuilt in this directory, the rest of the WAL is
    /// discarded. Otherwise the directory only supplies entry payloads that other copies have lost.
    pub cut: Option<Cut>,
}

/// How far the virtual clock advances when no operation is pending. Longer than any timer.
const IDLE: std::time::Duration = std::time::Duration::from_secs(1);
/// The driver gives up after this many idle steps in a row.
const IDLE_MAX: u32 = 60;

impl Directory {
    /// Reads the directory that `disks` knows as `number`. An unreadable directory is reported in the result.
    pub fn read(identity: Identity, number: usize, disks: &mut Disks<'_>, logger: &Logger) -> Self {
        if let DirectoryState::AcksLost | DirectoryState::NeedsOperator = identity.trust {
            // The files look intact, but a directory that lost acknowledgements must not count as a voter.
            let reason = "its node knows that this disk lost what it had made durable".to_owned();
            return Self { identity, content: Err(Exit::Refused(reason)), cut: None };
        }
        if identity.moving.is_some() {
            let reason = "a move of its files was interrupted: start its node once".to_owned();
            return Self { identity, content: Err(Exit::Refused(reason)), cut: None };
        }
        let config = wal_config(&identity, number, disks);
        let mut cut: Option<Cut> = None;
        loop {
            let survey = DirectoryScan::new(&identity, config, logger.clone());
            let content = match &cut {
                None => Driver::default().drive(survey, number, disks),
                Some(cut) => {
                    let mut shown = |number: usize, action: DiskAction| cut.run_masked(number, action, disks);
                    Driver::default().drive(survey, number, &mut shown)
                }
            };
            let Err(exit) = &content else { return Self { identity, content, cut } };
            match Cut::before(exit, cut.as_ref(), number, disks) {
                Some(earlier) => cut = Some(earlier),
                None => {
                    let first = cut.map_or_else(|| exit.clone(), |cut| cut.reason);
                    return Self { identity, content: Err(first), cut: None };
                }
            }
        }
    }

    fn groups(&self) -> impl Iterator<Item = (&GroupId, &ScannedGroup)> {
        self.content.iter().flatten()
    }
}

impl Plan {
    /// Plans the recovery without changing any directory.
    ///
    /// # Errors
    ///
    /// [`DirectoryConflict`] if these directories cannot be recovered together.
    pub fn new(given: &[Directory]) -> Result<Self, DirectoryConflict> {
        let plan = Self::decide(given, false)?;
        if plan.groups.iter().any(|group| group.is_rolled_back) { Self::restored(given) } else { Ok(plan) }
    }

    /// Plans for directories restored from disk snapshots. [`Plan::new`] does so too if their contents prove a restore.
    ///
    /// # Errors
    ///
    /// As [`Plan::new`].
    pub fn restored(given: &[Directory]) -> Result<Self, DirectoryConflict> {
        Self::decide(given, true)
    }

    /// Whether every group continues from its newest copy.
    pub fn is_restore(&self) -> bool {
        self.restore.is_some()
    }

    fn decide(given: &[Directory], is_restore: bool) -> Result<Self, DirectoryConflict> {
        check(given)?;
        // A truncated WAL may have lost votes and acknowledgements, so its replicas may continue only as sole voters.
        let mut payload_sources = BTreeSet::new();
        let Decided { image, mut replica_nodes, groups, ids } = loop {
            let decided = Decided::new(given, &payload_sources, is_restore);
            let known = payload_sources.len();
            let is_cut = |number: &usize| given[*number].cut.is_some() && !decided.are_rebuilt_in(given, *number);
            payload_sources.extend((0..given.len()).filter(is_cut));
            if payload_sources.len() == known {
                break decided;
            }
        };
        let latest = metadata::latest_image(given);
        metadata::add_replica_nodes(&latest, given, &mut replica_nodes);
        metadata::add_replica_nodes(&image, given, &mut replica_nodes);
        // Take names from possibly uncommitted topics too, but report only committed partitions as lost.
        let committed = metadata::names(&image);
        let absent = committed.keys().copied().filter(|id| !ids.contains(id)).collect();
        let mut names = metadata::names(&latest);
        names.extend(committed);
        let directories = given.iter().map(|directory| DirectoryPlan {
            node: directory.identity.node,
            id: directory.identity.directory,
            unreadable: directory.content.as_ref().err().cloned(),
            replaced: is_replaced(directory, &image),
            cut: directory.cut.clone(),
        });
        let held = held(given, &groups);
        let mut plan = Self {
            directories: directories.collect(),
            groups,
            absent,
            held,
            tier: latest.tier().or(image.tier()).map(|tier| tier.id),
            restore: None,
            offsets: BTreeMap::new(),
            names,
            replica_nodes,
        };
        plan.offsets = plan.sole_voters().filter_map(|(id, sole)| Some((id, offsets(given, id, sole)?))).collect();
        plan.restore = is_restore
            .then(|| Restore { excluded: plan.sole_voters().map(|(id, sole)| (id, sole.removed.clone())).collect() });
        Ok(plan)
    }

    pub fn is_needed(&self) -> bool {
        self.sole_voters().next().is_some() || !self.held.is_empty()
    }

    /// The groups that would be rebuilt with a single voter.
    pub fn sole_voters(&self) -> impl Iterator<Item = (GroupId, &SoleVoter)> {
        self.groups.iter().filter_map(|group| match &group.verdict {
            Verdict::SoleVoter(sole) => Some((group.group, sole)),
            Verdict::Healthy | Verdict::NoCopy => None,
        })
    }

    /// The group's topic and partition; `None` for the metadata group or if unknown.
    pub fn name(&self, group: GroupId) -> Option<&PartitionName> {
        self.names.get(&group)
    }

    /// The resulting offsets of a partition that would be rebuilt.
    pub fn offsets(&self, group: GroupId) -> Option<Offsets> {
        self.offsets.get(&group).copied()
    }

    /// The node that a replica is or was on.
    pub fn node_of(&self, group: GroupId, replica: ReplicaId) -> Option<NodeId> {
        self.replica_nodes.get(&(group, replica)).copied()
    }
}

struct Decided {
    image: MetadataImage,
    replica_nodes: BTreeMap<(GroupId, ReplicaId), NodeId>,
    groups: Vec<GroupPlan>,
    /// The groups found in any directory, including those of deleted topics.
    ids: BTreeSet<GroupId>,
}

impl Decided {
    /// Plans every group. The directories in `payload_sources` only supply entry payloads that other copies have lost.
    fn new(given: &[Directory], payload_sources: &BTreeSet<usize>, is_restore: bool) -> Self {
        let mut image = metadata::committed_image(given);
        let ids: BTreeSet<GroupId> = given.iter().flat_map(Directory::groups).map(|(group, _)| *group).collect();
        let mut replica_nodes = BTreeMap::new();
        let mut groups = Vec::new();
        // The metadata group comes first: rebuilding it commits more of its log, which affects the other groups.
        for id in ids.iter().copied() {
            if image.is_deleted(id) {
                continue;
            }
            let here = given.iter().enumerate().filter_map(|(number, directory)| {
                let group = directory.content.as_ref().ok()?.get(&id)?;
                // Skip a copy of another topic: a diverged metadata log may have used the same group id for it.
                let topic = image.topic_of_group(id).map(|(topic, index)| (topic.id, index));
                if topic.is_some() && topic != group.creation.topic {
                    return None;
                }
                replica_nodes.insert((id, group.start.replica), directory.identity.node);
                let is_admitted = !is_replaced(directory, &image) && !payload_sources.contains(&number);
                Some(Copy { is_cut: directory.cut.is_some(), ..copy(number, is_admitted, group) })
            });
            let copies: Vec<Copy<'_>> = here.collect();
            let group = if is_restore { decide_restored(id, &copies) } else { decide(id, &copies) };
            if let (GroupId::METADATA, Verdict::SoleVoter(sole)) = (id, &group.verdict) {
                image = metadata::image_at(given, sole.directory, sole.end.0);
            }
            groups.push(group);
        }
        Self { image, replica_nodes, groups, ids }
    }

    /// Whether all recoverable groups with a copy in this directory are rebuilt from that copy.
    fn are_rebuilt_in(&self, given: &[Directory], number: usize) -> bool {
        let Ok(content) = &given[number].content else { return false };
        self.groups.iter().filter(|group| content.contains_key(&group.group)).all(|group| match &group.verdict {
            Verdict::SoleVoter(sole) => sole.directory == number,
            Verdict::NoCopy => true,
            Verdict::Healthy => false,
        })
    }
}

/// Whether the directory was replaced or its node was removed.
fn is_replaced(directory: &Directory, image: &MetadataImage) -> bool {
    let node = image.node(directory.identity.node);
    node.is_some_and(|node| node.replaced.contains(&directory.identity.directory))
        || image.removed_directories().contains_key(&directory.identity.directory)
}

/// The replicas that this build would quarantine at start-up, in groups that need no rebuild.
fn held(given: &[Directory], groups: &[GroupPlan]) -> Vec<QuarantinedReplica> {
    let mut all = Vec::new();
    for plan in groups.iter().filter(|plan| plan.verdict == Verdict::Healthy) {
        let held_at = |member: &plan::Member| {
            let directory = member.copy.as_ref()?.directory;
            let group = given[directory].content.as_ref().ok()?.get(&plan.group)?;
            let known = group.quarantine.as_ref().filter(|known| known.build == NodeConfig::BUILD)?;
            Some((directory, known.index))
        };
        let voters = plan.members.iter().filter(|member| member.votes);
        let run = voters.clone().filter(|member| member.copy.is_some() && held_at(member).is_none()).count();
        let is_paused = run * 2 <= voters.count();
        all.extend(plan.members.iter().filter_map(|member| {
            let (directory, index) = held_at(member)?;
            Some(QuarantinedReplica { group: plan.group, replica: member.replica, directory, index, is_paused })
        }));
    }
    all
}

fn check(directories: &[Directory]) -> Result<(), DirectoryConflict> {
    for (second, directory) in directories.iter().enumerate() {
        for (first, other) in directories[..second].iter().enumerate() {
            if other.identity.directory == directory.identity.directory {
                return Err(DirectoryConflict::Twice { first, second });
            }
            if let (Some(one), Some(other)) = (other.identity.cluster, directory.identity.cluster)
                && one != other
            {
                return Err(DirectoryConflict::Clusters { first, second, one, other });
            }
        }
    }
    Ok(())
}

fn offsets(given: &[Directory], id: GroupId, sole: &SoleVoter) -> Option<Offsets> {
    let content = given[sole.directory].content.as_ref().ok()?;
    let group = content.get(&id).filter(|group| group.creation.has_log())?;
    let begin = group.log.as_ref().map_or(Offset(0), crate::log::segment::LogImage::end_offset);
    let end = sole.end.0;
    let elsewhere = |index: LogIndex| {
        let (number, _) = sole.fills.get(&index)?;
        given[*number].content.as_ref().ok()?.get(&id)?.records.get(&index).copied()
    };
    let count = |first: LogIndex, last: LogIndex| -> u64 {
        let here = group.records.range(first..=last).map(|(_, count)| u64::from(*count));
        let filled = sole.fills.keys().filter(|index| (first..=last).contains(index));
        here.sum::<u64>() + filled.filter_map(|index| elsewhere(*index)).map(u64::from).sum::<u64>()
    };
    let kept = if group.start.applied < end { count(group.start.applied.next(), end) } else { 0 };
    let given_up = sole.dropped.map_or(0, |(first, last)| count(first, last));
    Some(Offsets { end: Offset(begin.0 + i64::try_from(kept).ok()?), given_up })
}

/// Extracts the facts about a replica that the plan depends on.
fn copy(directory: usize, is_admitted: bool, group: &ScannedGroup) -> Copy<'_> {
    let (start, log) = (&group.start, &group.start.log);
    let mut named: BTreeSet<ReplicaId> = group.creation.members.iter().map(|member| member.replica).collect();
    let commit = start.hard_state.commit.max(start.applied).min(log.last_log_index());
    let mut changes = Vec::new();
    let mut knows_all = true;
    for index in (start.applied.0 + 1..=log.last_log_index().0).map(LogIndex) {
        let kind = log.kind(index);
        if kind == EntryKind::Normal {
            continue;
        }
        match group.kept.get(&index).filter(|kept| kept.term == log.log_term(index)) {
            Some(kept) => {
                named.extend(named_by_change(kind, &kept.payload.data));
                if index <= commit && knows_all {
                    changes.push((kind, &kept.payload.data));
                }
            }
            // The payload is lost, so the effect of later membership changes is unknown too.
            None => knows_all = false,
        }
    }
    Copy {
        directory,
        is_admitted,
        start,
        membership: start.membership.after(changes),
        named,
        unfinished: group.log.as_ref().is_some_and(crate::log::segment::LogImage::is_being_filled),
        is_cut: false,
    }
}

/// Carries out a plan: rebuilds each lost group in its chosen directory, and lets quarantined replicas retry at their
/// next start. `wall` is the current time.
///
/// # Errors
///
/// A disk fails, or a node would not start. Finished groups stay recovered, and another run continues with the rest.
pub fn carry_out(
    plan: &Plan,
    directories: &[Directory],
    disks: &mut Disks<'_>,
    tier: &mut TierReads<'_>,
    wall: Wall,
    logger: &Logger,
) -> Result<BTreeMap<GroupId, Result<Rebuilt, RebuildError>>, (usize, Exit)> {
    let mut done = BTreeMap::new();
    let start = |number: usize, groups: Vec<GroupId>, disks: &mut Disks<'_>| {
        let config = node_config(&directories[number].identity, number, disks);
        let mut driver = Driver { now: Now { monotonic: Monotonic(0), wall }, pending: Vec::new() };
        driver
            .drive(Startup::new(config, logger.clone()).rebuilding(groups), number, disks)
            .map(|start| (driver, start))
    };
    // Rebuild the metadata group first, so that a crash leaves no restored partition without its new assignment.
    let mut ordered: Vec<_> = directories.iter().enumerate().collect();
    ordered.rotate_left(plan.sole_voters().next().map_or(0, |(_, sole)| sole.directory));
    for (number, directory) in ordered {
        let here = plan.sole_voters().filter(|(_, sole)| sole.directory == number);
        let orders: Vec<RecoveryOrder> = here
            .map(|(group, sole)| RecoveryOrder {
                group,
                replica: sole.replica,
                end: sole.end,
                term: sole.term,
                fills: sole.fills.clone(),
                removed: sole.removed.clone(),
                restore: plan.restore.as_ref().filter(|_| group == GroupId::METADATA).cloned(),
            })
            .collect();
        let retried: Vec<GroupId> =
            plan.held.iter().filter(|held| held.directory == number).map(|held| held.group).collect();
        if orders.is_empty() && (retried.is_empty() || directory.cut.is_some()) {
            continue;
        }
        let failed = |exit| (number, exit);
        if let Some(cut) = &directory.cut {
            cut.carry_out(number, disks).map_err(failed)?;
        }
        let (mut driver, start) =
            start(number, orders.iter().map(|order| order.group).collect(), disks).map_err(failed)?;
        done.extend(
            driver.drive(QuorumLossRecovery::new(start, orders, &retried, tier), number, disks).map_err(failed)?,
        );
    }
    for number in 0..directories.len() {
        let rebuilt = plan.sole_voters().filter(|(group, _)| matches!(done.get(group), Some(Ok(_))));
        let demoted: Vec<_> = rebuilt.filter(|(_, sole)| sole.demoted.contains(&number)).collect();
        if demoted.is_empty() {
            continue;
        }
        let failed = |exit| (number, exit);
        let (mut driver, start) =
            start(number, demoted.iter().map(|(group, _)| *group).collect(), disks).map_err(failed)?;
        let mut recovery = QuorumLossRecovery::new(start, [], &[], tier);
        for (group, sole) in demoted {
            recovery.demote(group, sole.replica);
        }
        driver.drive(recovery, number, disks).map_err(failed)?;
    }
    Ok(done)
}

fn wal_config(identity: &Identity, number: usize, disks: &mut Disks<'_>) -> WalConfig {
    let file_bytes = wal_file_bytes(number, disks);

    WalConfig { file_bytes, budget_bytes: budget_bytes(file_bytes), key: identity.wal_key }
}

fn budget_bytes(file_bytes: u64) -> u64 {
    limits::WAL_BUDGET_BYTES.max(limits::WAL_FILES_MIN * file_bytes)
}

/// Infers the configured WAL file size from the smallest valid file, since some may be larger.
fn wal_file_bytes(number: usize, disks: &mut Disks<'_>) -> u64 {
    let Ok(DiskOutput::List(files)) = disks(number, DiskAction::List { directory: DirectoryName::Wal }) else {
        return limits::WAL_FILE_BYTES;
    };
    let sizes = files.into_iter().filter(|(file, _)| matches!(file, FileName::Wal(_))).map(|(_, bytes)| bytes);
    let is_legal =
        |bytes: &u64| *bytes >= NodeConfig::WAL_FILE_BYTES_MIN && bytes.is_multiple_of(limits::WAL_BLOCK_BYTES as u64);
    sizes.filter(is_legal).min().unwrap_or(limits::WAL_FILE_BYTES)
}

/// A configuration that suffices for start-up alone; it has no peers.
fn node_config(identity: &Identity, number: usize, disks: &mut Disks<'_>) -> NodeConfig {
    let nowhere = Endpoint { host: "localhost".to_owned(), port: 1 };
    let own = PeerConfig { node: identity.node, address: nowhere.to_string(), voter: true };
    let mut config = NodeConfig::new(identity.node, vec![own], nowhere, 0);
    config.newest_level = config.newest_level.max(identity.level);
    config.wal_file_bytes = wal_file_bytes(number, disks);
    config.wal_budget_bytes = budget_bytes(config.wal_file_bytes);
    config
}

/// Runs disk operations sequentially, and advances a virtual clock when idle.
#[derive(Debug, Default)]
struct Driver {
    now: Now,
    /// Operations not yet run, including any left by the previous task.
    pending: Vec<DiskOperation>,
}

/// A task that needs only disk operations and time.
trait Offline {
    type Outcome;

    fn handle(&mut self, now: Now, operation: OperationId, result: Result<DiskOutput, DiskError>) -> Result<(), Exit>;

    fn poll(&mut self, now: Now, effects: &mut Effects, disks: &mut Disks<'_>) -> Result<Option<Self::Outcome>, Exit>;
}

impl Offline for DirectoryScan {
    type Outcome = BTreeMap<GroupId, ScannedGroup>;

    fn handle(&mut self, _: Now, operation: OperationId, result: Result<DiskOutput, DiskError>) -> Result<(), Exit> {
        Self::handle(self, operation, &result)
    }

    fn poll(&mut self, _: Now, effects: &mut Effects, _: &mut Disks<'_>) -> Result<Option<Self::Outcome>, Exit> {
        Self::poll(self, effects)
    }
}

impl Offline for Startup {
    type Outcome = Start;

    fn handle(&mut self, now: Now, operation: OperationId, result: Result<DiskOutput, DiskError>) -> Result<(), Exit> {
        Self::handle(self, now, operation, result)
    }

    fn poll(&mut self, now: Now, effects: &mut Effects, _: &mut Disks<'_>) -> Result<Option<Self::Outcome>, Exit> {
        Self::poll(self, now, effects)
    }
}

impl Offline for QuorumLossRecovery<'_> {
    type Outcome = BTreeMap<GroupId, Result<Rebuilt, RebuildError>>;

    fn handle(&mut self, now: Now, operation: OperationId, result: Result<DiskOutput, DiskError>) -> Result<(), Exit> {
        Self::handle(self, now, operation, result)
    }

    fn poll(&mut self, now: Now, effects: &mut Effects, disks: &mut Disks<'_>) -> Result<Option<Self::Outcome>, Exit> {
        loop {
            match Self::poll(self, now, effects)? {
                RecoveryStep::Waiting => return Ok(None),
                RecoveryStep::Done(done) => return Ok(Some(done)),
                RecoveryStep::ReadOtherDirectory { directory, read } => {
                    let action = read.action().expect("only a non-empty payload is read from disk");
                    let bytes = disks(directory, action).map(|output| match output {
                        DiskOutput::Read(bytes) => bytes,
                        DiskOutput::Done | DiskOutput::List(_) => panic!("a disk read returns bytes"),
                    });
                    self.supply(now, bytes);
                }
            }
        }
    }
}

impl Driver {
    /// Runs a task to completion.
    fn drive<T: Offline>(&mut self, mut what: T, number: usize, disks: &mut Disks<'_>) -> Result<T::Outcome, Exit> {
        let mut idle = 0;
        loop {
            for operation in std::mem::take(&mut self.pending) {
                let result = disks(number, operation.action);
                what.handle(self.now, operation.id, result)?;
            }
            let mut effects = Effects::default();
            let outcome = what.poll(self.now, &mut effects, disks)?;
            self.pending.extend(effects.wal.into_iter().chain(effects.disk));
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
            if !self.pending.is_empty() {
                idle = 0;
                continue;
            }
            idle += 1;
            if idle > IDLE_MAX {
                return Err(Exit::Refused("the disk has no room for what is to be written: make some".to_owned()));
            }
            self.now.monotonic = self.now.monotonic + IDLE;
        }
    }
}
