//! Makes a replica the sole voter of a group that has permanently lost its majority.
//!
//! Runs offline, on the state that start-up has loaded. Applies the log up to the planned end, flushes the batches, and
//! appends a hard state and a switch record with one voter, in one WAL write per group. The new state gets an index and
//! term that match no entry in any log, so every future follower needs a snapshot, which carries the new membership.
//!
//! A partition also takes the batches that its tier holds beyond that end.
//!
//! The other copies still have the old membership. If they could elect a leader among themselves, they become learners.
//!
//! Invariants: after a crash, a group is either unchanged or fully rebuilt. All data of the new state is on disk before
//! its record. Does not choose the replica or the end of its log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::TierReads;
use crate::{
    broker::Start,
    command::{CommandHeader, Entry, HeaderError},
    ids::{GroupId, ImageVersion, LeaderEpoch, LogIndex, Offset, OperationId, ReplicaId, Term, WriteNumber},
    io::{DiskError, DiskOperation, DiskOutput, Effects, Exit, Issuer},
    limits::SEGMENT_WRITE_BYTES_MAX,
    log::{
        checkpoint::{GroupSection, MachineImage},
        read::{DamagedEntry, EntryRead},
        record::{EntryKind, EntryLocation, WalRecord},
    },
    metadata::Restore,
    partition::{ReplayStop, TierReplay},
    replicas::{ApplyFailure, Machine, Replica, encode_image},
    replication::group::{History, Membership},
    storage::HasLog,
    time::Now,
};

/// The most bytes of batches to buffer before a flush.
const UNSYNCED_MAX: u64 = 4 * SEGMENT_WRITE_BYTES_MAX as u64;

/// The recovery instructions for one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecoveryOrder {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    /// The last entry that is kept, and its term.
    pub(crate) end: (LogIndex, Term),
    /// The group's new term, higher than any it has had.
    pub(crate) term: Term,
    /// For each locally lost payload, the directory and location of another copy.
    pub(crate) fills: BTreeMap<LogIndex, (usize, EntryLocation)>,
    /// Former members that must never rejoin.
    pub(crate) removed: BTreeSet<ReplicaId>,
    /// The details of a restore from backups. Set only for the metadata group.
    pub(crate) restore: Option<Restore>,
}

/// The end of a rebuilt replica's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rebuilt {
    /// Everything up to this entry is kept.
    pub end: LogIndex,
    /// For a partition, the offset after its last record.
    pub next_offset: Option<Offset>,
    pub replayed: Replayed,
}

/// What a partition has taken from its tier: the offsets from `start` to `end`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replayed {
    pub start: Offset,
    pub end: Offset,
    /// The tier lacked their outcome.
    pub aborted_transactions: usize,
    /// `None` if the tier returned no further batch.
    pub stop: Option<ReplayStop>,
}

/// Why a replica could not be rebuilt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RebuildError {
    #[error("its log is not the one that was planned with")]
    Changed,
    #[error("{0}")]
    Damaged(#[from] DamagedEntry),
    #[error("{file} cannot be read: {error}")]
    Unreadable { file: String, error: DiskError },
    #[error("the command at {index}: {error}; recover with a build that understands it")]
    Command { index: LogIndex, error: HeaderError },
    #[error(
        "it was being filled by another replica and has batches up to offset {stored}, but its state ends at {applied}"
    )]
    Unfinished { stored: Offset, applied: Offset },
    #[error("the command at {index} cannot be applied: {what}; recover with a build that can")]
    PoisonEntry { index: LogIndex, what: String },
    #[error("{0}")]
    Apply(Exit),
    #[error("{0}")]
    Tier(String),
}

#[derive(Debug)]
pub(crate) enum RecoveryStep {
    /// Waits for disk operations or a timer.
    Waiting,
    /// The caller must do this read in another directory and pass the result to [`QuorumLossRecovery::supply`].
    ReadOtherDirectory {
        directory: usize,
        read: EntryRead,
    },
    Done(BTreeMap<GroupId, Result<Rebuilt, RebuildError>>),
}

/// Rebuilds and demotes the replicas of one data directory.
pub(crate) struct QuorumLossRecovery<'a> {
    tier: &'a mut TierReads<'a>,
    start: Start,
    orders: VecDeque<RecoveryOrder>,
    demoted: VecDeque<(GroupId, NewState)>,
    stage: Stage,
    done: BTreeMap<GroupId, Result<Rebuilt, RebuildError>>,
    /// The last WAL write with a record of this recovery, if any.
    last_write: Option<WriteNumber>,
}

/// The Raft state that a replica continues with.
struct NewState {
    /// The index and the term of its state machine.
    position: (LogIndex, Term),
    /// The log history up to `position`.
    history: History,
    term: Term,
    membership: Membership,
    removed: BTreeSet<ReplicaId>,
}

enum Stage {
    Next,
    Applying { order: RecoveryOrder, applied: LogIndex },
    Reading { order: RecoveryOrder, read: EntryRead, operation: Option<OperationId> },
    Replaying { order: RecoveryOrder, replay: TierReplay, start: Offset },
    Flushing { order: RecoveryOrder, replayed: Replayed },
    Over,
}

impl<'a> QuorumLossRecovery<'a> {
    /// `retried` lists quarantined groups. Each gets a new quarantine record that names no build. A quarantine applies
    /// only to the build that it names, so the next start retries the failed entry.
    pub(crate) fn new(
        mut start: Start,
        orders: impl IntoIterator<Item = RecoveryOrder>,
        retried: &[GroupId],
        tier: &'a mut TierReads<'a>,
    ) -> Self {
        let mut last_write = None;
        for group in retried {
            let replica = start.replicas.get(group);
            if let Some((replica, hold)) = replica.and_then(|found| Some((found.group.replica(), found.hold.as_ref()?)))
            {
                let (group, index, build) = (*group, hold.index, Bytes::new());
                last_write = Some(start.wal.append([WalRecord::Quarantine { group, replica, index, build }]));
            }
        }
        Self {
            tier,
            start,
            orders: orders.into_iter().collect(),
            demoted: VecDeque::new(),
            stage: Stage::Next,
            done: BTreeMap::new(),
            last_write,
        }
    }

    /// Makes this directory's replica of a group a learner of `voter`. It keeps its state and its log.
    pub(crate) fn demote(&mut self, group: GroupId, voter: ReplicaId) {
        let Some(replica) = self.start.replicas.get_mut(&group) else { return };
        let (applied, assignment) = (replica.group.applied(), replica.group.membership().assignment);
        let membership = Membership { assignment, ..Membership::new([voter], [replica.group.replica()]) };
        let position = (applied, replica.group.log().log_term(applied));
        let history = replica.group.log().history(applied);
        // The switch record clears the vote, which is safe only in a new term.
        let (term, removed) = (Term(replica.group.term().0 + 1), replica.group.removed().clone());
        self.demoted.push_back((group, NewState { position, history, term, membership, removed }));
    }

    /// # Errors
    ///
    /// [`Exit`] if the disk fails. Groups that are already rebuilt stay rebuilt.
    pub(crate) fn handle(
        &mut self,
        now: Now,
        operation: OperationId,
        result: Result<DiskOutput, DiskError>,
    ) -> Result<(), Exit> {
        if self.start.wal.handle(now, operation, &result, &mut Vec::new())? {
            return Ok(());
        }
        if let Stage::Reading { operation: Some(own), .. } = &self.stage
            && *own == operation
        {
            match result {
                Ok(DiskOutput::Read(bytes)) => self.supply(now, Ok(bytes)),
                Ok(DiskOutput::Done | DiskOutput::List(_)) => panic!("a disk read returns bytes"),
                Err(error) => self.supply(now, Err(error)),
            }
            return Ok(());
        }
        self.start.writer.handle(&mut self.start.replicas, operation, result)
    }

    /// Applies the entry that was read, locally or for [`RecoveryStep::ReadOtherDirectory`].
    pub(crate) fn supply(&mut self, now: Now, bytes: Result<Bytes, DiskError>) {
        let Stage::Reading { order, read, .. } = std::mem::replace(&mut self.stage, Stage::Next) else {
            panic!("a payload arrives only in the Reading stage")
        };
        let replica = self.start.replicas.get_mut(&order.group).expect("the group to recover is in this directory");
        let file = read.location.file.name().path();
        let applied = bytes
            .map_err(|error| RebuildError::Unreadable { file, error })
            .and_then(|bytes| Ok(read.check(bytes)?))
            .and_then(|(context, data)| apply(replica, now, &read, &context, data));
        match applied {
            Ok(()) => self.stage = Stage::Applying { order, applied: read.index },
            Err(reason) => drop(self.done.insert(order.group, Err(reason))),
        }
    }

    /// Advances the recovery as far as possible. Call it after `handle` or `supply`.
    pub(crate) fn poll(&mut self, now: Now, effects: &mut Effects) -> Result<RecoveryStep, Exit> {
        loop {
            let waits = match std::mem::replace(&mut self.stage, Stage::Over) {
                Stage::Next => {
                    self.stage = match self.orders.pop_front() {
                        Some(order) => self.begin(order),
                        None => Stage::Over,
                    };
                    false
                }
                Stage::Applying { order, applied } => self.advance(now, order, applied, effects)?,
                Stage::Reading { order, read, operation: None } => {
                    let (directory, _) = order.fills[&read.index];
                    self.stage = Stage::Reading { order, read, operation: None };
                    return Ok(RecoveryStep::ReadOtherDirectory { directory, read });
                }
                Stage::Reading { order, read, operation } => {
                    self.stage = Stage::Reading { order, read, operation };
                    true
                }
                Stage::Replaying { order, replay, start } => {
                    let waits = self.flush(now, order.group, UNSYNCED_MAX, effects)?;
                    self.stage = if waits {
                        Stage::Replaying { order, replay, start }
                    } else {
                        self.replay(now, order, replay, start)?
                    };
                    waits
                }
                Stage::Flushing { order, replayed } => {
                    let waits = self.flush(now, order.group, 0, effects)?;
                    if waits {
                        self.stage = Stage::Flushing { order, replayed };
                    } else {
                        let outcome = self.append(&order, replayed);
                        self.done.insert(order.group, outcome);
                        self.stage = Stage::Next;
                    }
                    waits
                }
                Stage::Over => {
                    while let Some((group, state)) = self.demoted.pop_front() {
                        if self.flush(now, group, 0, effects)? {
                            self.demoted.push_front((group, state));
                            return Ok(RecoveryStep::Waiting);
                        }
                        self.switch(group, state);
                    }
                    let Start { wal, ids, .. } = &mut self.start;
                    wal.poll(now, effects, ids, &mut Vec::new());
                    // Wait for one more write, so later damage to the last record is not mistaken for a torn write.
                    if self.last_write.is_none_or(|last| wal.durable() > last) {
                        return Ok(RecoveryStep::Done(std::mem::take(&mut self.done)));
                    }
                    if wal.is_full() {
                        return Err(full("the write-ahead log".to_owned()));
                    }
                    true
                }
            };
            if waits {
                return Ok(RecoveryStep::Waiting);
            }
        }
    }

    fn begin(&mut self, order: RecoveryOrder) -> Stage {
        let (end, term) = order.end;
        let is_planned = self.start.replicas.get(&order.group).filter(|replica| {
            let (group, log) = (&replica.group, replica.group.log());
            group.replica() == order.replica
                && log.truncated_index() <= end
                && end <= log.last_log_index()
                && log.log_term(end) == term
                && group.applied() <= end
        });
        match is_planned.map(|replica| replica.group.applied()) {
            Some(applied) => Stage::Applying { order, applied },
            None => {
                self.done.insert(order.group, Err(RebuildError::Changed));
                Stage::Next
            }
        }
    }

    /// Flushes a partition's applied batches if they exceed `unsynced_max` bytes. Returns whether to wait for the disk.
    fn flush(&mut self, now: Now, group: GroupId, unsynced_max: u64, effects: &mut Effects) -> Result<bool, Exit> {
        let Start { replicas, ids, writer, .. } = &mut self.start;
        let log = replicas.get_mut(&group).and_then(HasLog::log);
        let Some(log) = log.filter(|log| log.unsynced_bytes() > unsynced_max) else { return Ok(false) };
        writer.write(now.monotonic, log, SEGMENT_WRITE_BYTES_MAX, effects, ids);
        log.release(0);
        if log.disk_full() {
            return Err(full(format!("a segment of group {group}")));
        }
        Ok(log.is_writing() || log.unsynced_bytes() > 0)
    }

    /// Starts reading the next entry, if there is one. Returns whether to wait for the disk.
    fn advance(
        &mut self,
        now: Now,
        order: RecoveryOrder,
        mut applied: LogIndex,
        effects: &mut Effects,
    ) -> Result<bool, Exit> {
        if self.flush(now, order.group, UNSYNCED_MAX, effects)? {
            self.stage = Stage::Applying { order, applied };
            return Ok(true);
        }
        if applied == order.end.0 {
            self.stage = self.begin_replay(now, order);
            return Ok(false);
        }
        let Start { replicas, ids, .. } = &mut self.start;
        let log = replicas[&order.group].group.log();
        applied = applied.next();
        let term = log.log_term(applied);
        let elsewhere = order.fills.get(&applied).map(|(_, location)| *location);
        let location = elsewhere.or_else(|| log.location(applied)).expect("a recovered entry has a disk location");
        let read = EntryRead { group: order.group, index: applied, term, location };
        // Skip empty entries, and membership changes, which the recovery overrides.
        let is_command = log.kind(applied) == EntryKind::Normal && read.length() > 0;
        if !is_command {
            self.stage = Stage::Applying { order, applied };
            return Ok(false);
        }
        let operation = elsewhere.is_none().then(|| ids.next_id(Issuer::Recovery));
        if let Some(id) = operation {
            let action = read.action().expect("only a non-empty payload is read from disk");
            effects.disk.push(DiskOperation { id, action });
        }
        self.stage = Stage::Reading { order, read, operation };
        Ok(operation.is_some())
    }

    fn begin_replay(&self, now: Now, order: RecoveryOrder) -> Stage {
        // A copy that was being filled is refused later.
        match self.start.replicas[&order.group].partition().filter(|it| it.log.next_offset() == it.state.next_offset())
        {
            Some(partition) => {
                let replay = TierReplay::new(&partition.state, LeaderEpoch::from_term(order.term), now.wall);
                Stage::Replaying { order, replay, start: partition.state.next_offset() }
            }
            None => Stage::Flushing { order, replayed: Replayed::default() },
        }
    }

    /// Takes one batch from the tier, or ends the replay.
    fn replay(&mut self, now: Now, order: RecoveryOrder, mut replay: TierReplay, start: Offset) -> Result<Stage, Exit> {
        let replica = self.start.replicas.get_mut(&order.group).expect("the group to recover is in this directory");
        let partition = replica.machine.partition_mut().expect("only a partition has a tier");
        let batch = match (self.tier)(order.group, replay.position(&partition.state)) {
            Ok(batch) => batch,
            Err(reason) => {
                self.done.insert(order.group, Err(RebuildError::Tier(reason)));
                return Ok(Stage::Next);
            }
        };
        let stop = match batch.map(|batch| replay.push(&mut partition.state, &batch)) {
            Some(Ok(applied)) => {
                applied.into_iter().try_for_each(|batch| partition.log.append(now.monotonic, batch))?;
                return Ok(Stage::Replaying { order, replay, start });
            }
            Some(Err(stop)) => Some(stop),
            None => None,
        };
        let end = partition.state.next_offset();
        let markers = replay.finish(&mut partition.state);
        let replayed = Replayed { start, end, aborted_transactions: markers.len(), stop };
        markers.into_iter().try_for_each(|marker| partition.log.append(now.monotonic, marker))?;
        Ok(Stage::Flushing { order, replayed })
    }

    /// Appends the rebuilt state to the WAL, once all entries are applied and flushed.
    fn append(&mut self, order: &RecoveryOrder, replayed: Replayed) -> Result<Rebuilt, RebuildError> {
        let replica = self.start.replicas.get_mut(&order.group).expect("the group to recover is in this directory");
        let next_offset = match &mut replica.machine {
            Machine::Metadata(state) => {
                state.skip_ids();
                state.disown_tier(ImageVersion(order.end.0.next().0));
                if let Some(restore) = &order.restore {
                    state.continue_after(restore, ImageVersion(order.end.0.next().0));
                }
                None
            }
            Machine::Coordinator(state) => {
                state.recover_any();
                None
            }
            Machine::Partition(partition) => {
                let (stored, applied) = (partition.log.next_offset(), partition.state.next_offset());
                if stored != applied {
                    return Err(RebuildError::Unfinished { stored, applied });
                }
                Some(applied)
            }
        };
        let end = order.end.0;
        let assignment = replica.group.membership().assignment;
        let membership = Membership { assignment, ..Membership::new([order.replica], []) };
        let (term, removed) = (order.term, order.removed.clone());
        let history = replica.group.log().history(end).followed_by_snapshot(end.next(), term);
        self.switch(order.group, NewState { position: (end.next(), term), history, term, membership, removed });
        Ok(Rebuilt { end, next_offset, replayed })
    }

    /// Appends the records that replace a replica's Raft state. Its applied batches must be on the disk.
    fn switch(&mut self, group: GroupId, state: NewState) {
        let NewState { position: (index, truncated_term), history, term, membership, removed } = state;
        let replica = self.start.replicas.get_mut(&group).expect("the group to recover is in this directory");
        let log = replica.machine.log_image();
        let section = GroupSection {
            level: replica.machine.level(),
            group,
            replica: replica.group.replica(),
            // A placeholder: replay uses the number of the WAL write that contains this record.
            write: WriteNumber(0),
            creation: replica.creation.encode().into(),
            term,
            vote: ReplicaId(0),
            commit: index,
            applied: index,
            truncated: index,
            truncated_term,
            history: history.encode(),
            fetched: replica.group.fetched_origin().filter(|_| !membership.is_voter(replica.group.replica())),
            membership: membership.encode().into(),
            introduced: BTreeSet::new(),
            removed,
            image: MachineImage::Inline(encode_image(&replica.machine)),
            log,
            entries: Vec::new(),
            quarantine: None,
        };
        let state = section.encode().slices.concat().into();
        let replica = section.replica;
        let hard_state = WalRecord::HardState { group, replica, term, vote: ReplicaId(0), commit: index };
        self.last_write = Some(self.start.wal.append([hard_state, WalRecord::Switch { group, replica, state }]));
    }
}

fn apply(replica: &mut Replica, now: Now, read: &EntryRead, context: &[u8], data: Bytes) -> Result<(), RebuildError> {
    let EntryRead { index, term, .. } = *read;
    let header = CommandHeader::decode(context).map_err(|error| RebuildError::Command { index, error })?;
    match replica.machine.apply(now, &Entry { index, term, header, data }, None, None) {
        Ok(_) => Ok(()),
        Err(ApplyFailure::Exit(exit)) => Err(RebuildError::Apply(exit)),
        Err(ApplyFailure::PoisonEntry(poisonous)) => Err(RebuildError::PoisonEntry { index, what: poisonous.what }),
    }
}

fn full(file: String) -> Exit {
    Exit::DiskFailed { operation: "write", file, error: DiskError::Full }
}
