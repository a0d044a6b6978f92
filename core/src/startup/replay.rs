//! Applies the committed entries at start-up: first those in the checkpoint, then the WAL in one pass.
//!
//! Invariant: an entry is applied only if its group's log still has it at this location, and only up to the durable
//! commit index or the first lost entry. Memory stays bounded: batches that are not in segments yet are flushed
//! meanwhile, and reading waits for that. On a full disk they stay in memory, as they did in the previous run.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use slog::Logger;

use super::found::RecoveredGroup;
use crate::{
    command::ImageError,
    config::NodeConfig,
    ids::{GroupId, OperationId, ReplicaId},
    io::{DiskResult, Effects, Exit, Issuer, OperationIds},
    log::{
        record::{EntryKind, EntryLocation, EntryRecord, PayloadState, WalRecord},
        recovery::{Progress, Recovered, Replay},
        segment::{Extent, PartitionLog},
        wal::Wal,
    },
    replicas::{ApplyFailure, Machine, Partition, QuarantineState, ReplayFailure, Replica, State, entry_of, keep_data},
    replication::group::{Group, InlineEntry, Payload},
    rng::Rng,
    storage::{HasLog, LogWriter},
    time::{Monotonic, Now, earliest},
};

#[derive(Default)]
pub(super) struct Replaying {
    groups: BTreeMap<GroupId, (RecoveredGroup, Machine)>,
    wal: Option<Wal>,
    replay: Option<Replay>,
    /// See [`NodeConfig::build`] and [`NodeConfig::poison`].
    build: String,
    poison: Option<Bytes>,
    /// The whole WAL has been read.
    done: bool,
    removed: BTreeSet<(GroupId, ReplicaId)>,
    writer: LogWriter,
}

impl HasLog for (RecoveredGroup, Machine) {
    fn log(&mut self) -> Option<&mut PartitionLog> {
        if let Machine::Partition(partition) = &mut self.1 { Some(&mut partition.log) } else { None }
    }
}

pub(super) struct Replayed {
    pub(super) wal: Wal,
    pub(super) replicas: BTreeMap<GroupId, Replica>,
    /// Removed replicas, whose files may remain.
    pub(super) destroyed: BTreeSet<(GroupId, ReplicaId)>,
    pub(super) writer: LogWriter,
}

impl Replaying {
    pub(super) fn new(config: &NodeConfig) -> Self {
        Self { writer: LogWriter::new(config.resources.tail_bytes), ..Self::default() }
    }

    pub(super) fn add_partition(&mut self, group: RecoveredGroup, mut log: PartitionLog) -> Result<(), Exit> {
        let State::Partition(state) = restore(&group)? else { unreachable!("only partitions have logs") };
        if state.next_offset() != log.applied_offset() {
            let what = format!("the state ends at offset {}, the log at {}", state.next_offset(), log.applied_offset());
            return Err(contradiction(&group, &what));
        }
        // A snapshot's log start offset may be later than that of the local log.
        log.advance_local_start(state.local_start());
        let machine = Machine::Partition(Box::new(Partition { state, log }));
        self.writer.wake(group.creation.group);
        self.groups.insert(group.creation.group, (group, machine));
        Ok(())
    }

    /// Adds a group without a log of records.
    pub(super) fn add_state(&mut self, group: RecoveredGroup) -> Result<(), Exit> {
        let machine = restore(&group)?.with_log(None);
        self.groups.insert(group.creation.group, (group, machine));
        Ok(())
    }

    /// Applies the committed entries stored in the checkpoint, and starts reading the WAL.
    pub(super) fn begin(
        &mut self,
        now: Now,
        recovered: Recovered,
        removed: BTreeSet<(GroupId, ReplicaId)>,
        config: &NodeConfig,
    ) -> Result<(), Exit> {
        self.wal = Some(recovered.wal);
        self.replay = Some(Replay::new(recovered.replay));
        self.removed = removed;
        self.build = config.build.clone();
        self.poison = config.poison.clone();
        for group in self.groups.values_mut() {
            group.0.resolve_quarantine(&self.build);
            for InlineEntry { index, term, kind, location, payload } in std::mem::take(&mut group.0.inline) {
                let record = EntryRecord {
                    group: group.0.creation.group,
                    index,
                    term,
                    kind,
                    context: payload.context,
                    data: payload.data,
                    data_crc: None,
                };
                let build = (self.build.as_str(), self.poison.as_ref());
                self.writer
                    .appending(group, |(found, machine)| apply(now, build, found, machine, record, location, None))?;
            }
        }
        Ok(())
    }

    pub(super) fn handle(&mut self, now: Now, operation: OperationId, result: DiskResult) -> Result<(), Exit> {
        let (wal, replay) = self.wal.as_mut().zip(self.replay.as_mut()).expect("the WAL replay has been started");
        match operation.issuer {
            Issuer::Wal => wal.handle(now, operation, &result, &mut Vec::new()).map(drop),
            Issuer::Log(_) => self.writer.handle(&mut self.groups, operation, result),
            _ => replay.handle(operation, &result).map(drop),
        }
    }

    pub(super) fn poll(&mut self, now: Now, effects: &mut Effects, ids: &mut OperationIds) -> Result<Progress, Exit> {
        let wal = self.wal.as_mut().expect("the WAL replay has been started");
        wal.poll(now, effects, ids, &mut Vec::new());
        if !self.writer.poll_replay(now.monotonic, &mut self.groups, effects, ids) {
            return Ok(Progress::Waiting);
        }
        if self.done {
            return Ok(Progress::Done);
        }
        let mut records = Vec::new();
        let progress =
            self.replay.as_mut().expect("the WAL replay has been started").poll(effects, ids, &mut records)?;
        for recovered in records {
            let (WalRecord::Entry(record) | WalRecord::Fill(record)) = recovered.record else { continue };
            let location = recovered.location.expect("recovery locates every entry");
            // Skip the entries of groups that were removed later.
            let Some(group) = self.groups.get_mut(&record.group) else { continue };
            let is_here = recovered.payload == PayloadState::Intact;
            if is_here && recovered.write > group.0.write {
                self.writer.wake(record.group);
                let build = (self.build.as_str(), self.poison.as_ref());
                let refers = group.log().is_some_and(|log| log.has_cut_references());
                let kept = if refers { keep_data(wal, location) } else { None };
                self.writer
                    .appending(group, |(found, machine)| apply(now, build, found, machine, record, location, kept))?;
            }
        }
        match progress {
            Progress::More | Progress::Waiting => Ok(progress),
            Progress::Done => {
                self.done = true;
                Ok(Progress::Done)
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        earliest(self.wal.as_ref().and_then(Wal::next_deadline), self.writer.retry_at())
    }

    /// The replicas of this node, ready to run.
    pub(super) fn finish(self, config: &NodeConfig, logger: &Logger) -> Result<Replayed, Exit> {
        let mut replicas = BTreeMap::new();
        for (id, (mut found, machine)) in self.groups {
            let (transferred, hold) = (found.transferred(), found.hold.take());
            let timeouts = Rng::new(config.seed, config.node, "election", id.0);
            let group = Group::new(found.start, timeouts, logger).map_err(|error| Exit::Damaged {
                file: "wal".to_owned(),
                offset: 0,
                what: format!("group {id}: {error}"),
            })?;
            let mut replica = Replica::new(config.node, group, found.creation, machine);
            replica.found_at_start(hold, transferred);
            replicas.insert(id, replica);
        }
        Ok(Replayed {
            wal: self.wal.expect("the WAL replay has been started"),
            replicas,
            destroyed: self.removed,
            writer: self.writer,
        })
    }
}

/// Applies an entry, or keeps it in memory for later, as it was before the restart.
fn apply(
    now: Now,
    (build, poison): (&str, Option<&Bytes>),
    found: &mut RecoveredGroup,
    machine: &mut Machine,
    record: EntryRecord,
    location: EntryLocation,
    kept: Option<Extent>,
) -> Result<(), Exit> {
    let start = &mut found.start;
    if record.index <= start.applied || !start.log.holds(record.index, record.term, location) {
        return Ok(());
    }
    if found.hold.as_ref().is_some_and(|hold| record.index >= hold.index) {
        // Keep a quarantined replica's entries in memory, so that checkpoints store them and no WAL file stays pinned.
        start.supply(record.index, record.term, Payload { context: record.context, data: record.data });
        return Ok(());
    }
    let is_next = record.index == start.applied.next() && record.index <= start.hard_state.commit;
    match record.kind {
        EntryKind::Normal if is_next => {
            let (index, term) = (record.index, record.term);
            if !(record.context.is_empty() && record.data.is_empty()) {
                // The tail may keep the batch, which must not keep the whole read buffer.
                let Payload { context, data } = Payload { context: record.context, data: record.data }.detached();
                let met = match entry_of(index, term, &context, data.clone()) {
                    Ok(entry) => match machine.apply(now, &entry, kept, poison) {
                        Ok(_) => None,
                        Err(ApplyFailure::PoisonEntry(poisonous)) => {
                            Some(ReplayFailure { poisonous, is_intact: false })
                        }
                        Err(ApplyFailure::Exit(exit)) => return Err(exit),
                    },
                    Err(poisonous) => Some(ReplayFailure { poisonous, is_intact: true }),
                };
                if met.is_some() {
                    let build = Bytes::copy_from_slice(build.as_bytes());
                    found.hold = Some(QuarantineState { index, build, found: met });
                    start.supply(index, term, Payload { context, data });
                    return Ok(());
                }
            }
            start.applied = index;
        }
        // Replay stops at a membership change or a lost or late-repaired payload. The committed entries after that may
        // be too many for memory, so drop them here; the running group rereads and applies them.
        EntryKind::Normal if record.index <= start.hard_state.commit => {}
        EntryKind::Normal | EntryKind::ConfChange | EntryKind::ConfChangeV2 => {
            let payload = Payload { context: record.context, data: record.data };
            start.supply(record.index, record.term, payload);
        }
    }
    Ok(())
}

/// The state from a checkpoint or a snapshot, or else the empty one.
fn restore(group: &RecoveredGroup) -> Result<State, Exit> {
    let kind = group.creation.machine;
    let state =
        group.restored.as_ref().map_or_else(|| State::empty(kind), |restored| State::restore(kind, &restored.machine));
    state.map_err(|error| match error {
        ImageError::Version(_) | ImageError::Kind(_) => Exit::Refused(format!(
            "{}: group {}: {error}; start a build that understands it",
            file_of(group),
            group.creation.group
        )),
        ImageError::Damaged { .. } => contradiction(group, &error.to_string()),
    })
}

fn contradiction(group: &RecoveredGroup, what: &str) -> Exit {
    Exit::Damaged { file: file_of(group), offset: 0, what: format!("group {}: {what}", group.creation.group) }
}

fn file_of(group: &RecoveredGroup) -> String {
    group.restored.as_ref().map_or("wal".to_owned(), |restored| restored.file.path())
}
