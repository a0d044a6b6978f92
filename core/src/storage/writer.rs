//! Issues and tracks the segment writes of all partitions.
//!
//! Start-up creates the [`LogWriter`] for its replay, and hands it to the broker or to `kauri recover`.
//!
//! Invariant: every disk operation of a log is issued here, so its result reaches the log even if start-up has ended
//! meanwhile. In a running broker, [`crate::log::segment::writes_due`] chooses which logs to write.

use std::collections::BTreeMap;

use super::flush_scheduler::{FlushScheduler, STARTUP_BUDGETS};
use crate::{
    ids::{GroupId, OperationId},
    io::{DiskAction, DiskError, DiskResult, Effects, Exit, FileName, Issuer, LogComponent, OperationIds, SegmentFile},
    limits::{SEGMENT_FILES_MAX, SEGMENT_WRITE_BYTES_MAX},
    log::segment::{PartitionLog, SyncPace, fewest_to_write},
    replicas::{Machine, Replica},
    resources::Resources,
    time::Monotonic,
};

/// A group's state, which holds a log if the group is a partition.
pub(crate) trait HasLog {
    fn log(&mut self) -> Option<&mut PartitionLog>;
}

impl HasLog for Replica {
    fn log(&mut self) -> Option<&mut PartitionLog> {
        self.machine.log()
    }
}

impl HasLog for Machine {
    fn log(&mut self) -> Option<&mut PartitionLog> {
        self.partition_mut().map(|partition| &mut partition.log)
    }
}

/// The flush schedule, sync rate limit and pending disk operations of all logs.
pub(crate) struct LogWriter {
    pub(super) scheduler: FlushScheduler,
    pub(super) pace: SyncPace,
    operations: BTreeMap<OperationId, GroupId>,
}

impl Default for LogWriter {
    fn default() -> Self {
        Self::new(Resources::REFERENCE.tail_bytes)
    }
}

impl LogWriter {
    /// `tail_bytes`: the memory for applied batches that are not in segments.
    pub(crate) fn new(tail_bytes: usize) -> Self {
        let scheduler = FlushScheduler::new(Monotonic(0), tail_bytes, std::iter::empty());
        Self { scheduler, pace: SyncPace::default(), operations: BTreeMap::new() }
    }

    /// Resets the writer for a running broker, so that syncs during replay do not count against its rate limit.
    pub(super) fn for_broker(self, now: Monotonic, groups: impl Iterator<Item = GroupId>) -> Self {
        Self { scheduler: FlushScheduler::new(now, self.scheduler.budget(), groups), pace: SyncPace::default(), ..self }
    }

    /// Schedules a log that has new batches or other work.
    pub(crate) fn wake(&mut self, group: GroupId) {
        self.scheduler.wake(group);
    }

    /// Lends a log for a change that needs disk work, and marks it as changed, so that this turn issues that work.
    pub(super) fn change<'a>(&mut self, log: &'a mut PartitionLog) -> &'a mut PartitionLog {
        self.wake(log.group());
        log
    }

    /// Runs `append`, which may add batches to the log. Bounds the total of unsynced segments rolled by age.
    pub(crate) fn appending<H: HasLog, T>(&mut self, holder: &mut H, append: impl FnOnce(&mut H) -> T) -> T {
        self.scheduler.appending(holder, append)
    }

    /// Continues the log's work, and starts a write of about `budget` bytes. Returns the bytes of that write.
    pub(crate) fn write(
        &mut self,
        now: Monotonic,
        log: &mut PartitionLog,
        budget: usize,
        effects: &mut Effects,
        ids: &mut OperationIds,
    ) -> u64 {
        let first = effects.disk.len();
        let bytes = log.poll(budget, effects, ids);
        let begun = &effects.disk[first..];
        self.operations.extend(begun.iter().map(|operation| (operation.id, log.group())));
        // Charge this write's sync to the rate limit now, although the sync is issued later.
        let syncs = usize::from(bytes > 0) + begun.iter().filter(|operation| is_other_sync(&operation.action)).count();
        if syncs > 0 {
            self.pace.spend(now, syncs);
        }
        bytes
    }

    /// Ends the tracking of an operation. Returns its group if this writer issued it.
    pub(super) fn take_operation(&mut self, operation: OperationId) -> Option<GroupId> {
        self.operations.remove(&operation)
    }

    pub(super) fn complete(
        &mut self,
        log: &mut PartitionLog,
        operation: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        // Compaction can wait for room, and must not pause other writes.
        let is_compaction = matches!(operation.issuer, Issuer::Log(LogComponent::Compaction(_)));
        if matches!(result, Err(DiskError::Full)) && !is_compaction {
            self.scheduler.found_full();
        }
        log.handle(operation, result)?;
        self.scheduler.completed(log.group(), log.wants_flush());
        Ok(())
    }

    /// Passes a result to its log. Ignores other operations.
    pub(crate) fn handle(
        &mut self,
        groups: &mut BTreeMap<GroupId, impl HasLog>,
        operation: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        let log = self.take_operation(operation).and_then(|group| groups.get_mut(&group)?.log());
        log.map_or(Ok(()), |log| self.complete(log, operation, result))
    }

    /// Flushes logs during replay, when read caching and latency do not matter. Returns whether more batches fit.
    pub(crate) fn poll_replay(
        &mut self,
        now: Monotonic,
        groups: &mut BTreeMap<GroupId, impl HasLog>,
        effects: &mut Effects,
        ids: &mut OperationIds,
    ) -> bool {
        let has_room = !self.scheduler.waits_for_room(now);
        let mut write = |writer: &mut Self, log: &mut PartitionLog, is_due: bool| {
            writer.write(now, log, if is_due { SEGMENT_WRITE_BYTES_MAX } else { 0 }, effects, ids);
            log.release(0);
            writer.scheduler.record_sizes(log.group(), Some(log));
        };
        for group in self.scheduler.take_touched() {
            if let Some(log) = groups.get_mut(&group).and_then(HasLog::log) {
                let is_due = has_room && log.wants_flush();
                write(self, log, is_due);
            }
        }
        let memory_max = STARTUP_BUDGETS * self.scheduler.budget();
        let excess = self.scheduler.memory().saturating_sub(memory_max / 2);
        if has_room && excess > 0 && self.operations.len() < SEGMENT_FILES_MAX {
            let unwritten = |group| Some((group, groups.get_mut(&group)?.log()?.unwritten_bytes()));
            for group in fewest_to_write(self.scheduler.groups().filter_map(unwritten), excess as u64) {
                write(self, groups.get_mut(&group).and_then(HasLog::log).expect("only logs are flushed"), true);
            }
        }
        // A full disk must not stop the replay, because only a running node frees space. The previous run held the
        // batches that have no room in its memory too.
        self.scheduler.memory() <= memory_max || self.operations.is_empty()
    }

    /// When writes resume after the disk was full.
    pub(crate) fn retry_at(&self) -> Option<Monotonic> {
        self.scheduler.retry_at()
    }
}

/// Whether the action syncs anything other than the data or the lists of a flush.
fn is_other_sync(action: &DiskAction) -> bool {
    match action {
        DiskAction::Sync { file } => {
            !matches!(file, FileName::Segment { kind: SegmentFile::Log | SegmentFile::References, .. })
        }
        DiskAction::SyncDirectory { .. } => true,
        DiskAction::Create { .. }
        | DiskAction::Allocate { .. }
        | DiskAction::Write { .. }
        | DiskAction::Read { .. }
        | DiskAction::Truncate { .. }
        | DiskAction::Rename { .. }
        | DiskAction::Previous(_)
        | DiskAction::Remove { .. }
        | DiskAction::List { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kauri_protocol::records::{Attributes, BatchHeader, HEADER_BYTES, NO_PRODUCER};

    use super::*;
    use crate::{
        ids::{LeaderEpoch, Offset, ReplicaId},
        io::DiskOutput,
        limits::{SEGMENT_FLUSH_BYTES, SEGMENT_FULL_RETRY},
        log::segment::{AppliedBatch, LogSettings},
    };

    impl HasLog for PartitionLog {
        fn log(&mut self) -> Option<&mut PartitionLog> {
            Some(self)
        }
    }

    #[derive(Default)]
    struct Replay {
        now: Monotonic,
        writer: LogWriter,
        logs: BTreeMap<GroupId, PartitionLog>,
        effects: Effects,
        ids: OperationIds,
    }

    impl Replay {
        /// Adds a log with one batch.
        fn add(&mut self, body: &Bytes) {
            let group = GroupId(self.logs.len() as u64 + 1);
            let mut log = PartitionLog::new(LogSettings {
                group,
                replica: ReplicaId(1),
                start: Offset(0),
                segment_bytes: 1 << 30,
                segment_ms: i64::MAX,
                prove_chunks: 64,
            });
            let header = BatchHeader {
                base_offset: 0,
                batch_bytes: HEADER_BYTES + body.len(),
                partition_leader_epoch: 0,
                checksum: 0,
                attributes: Attributes(0),
                last_offset_delta: 0,
                base_timestamp: 0,
                max_timestamp: 0,
                producer: NO_PRODUCER,
                record_count: 1,
            };
            let batch = AppliedBatch {
                header: header.encode().to_vec().into(),
                body: body.clone(),
                base_offset: Offset(0),
                records: 1,
                max_timestamp: 0,
                leader_epoch: LeaderEpoch(0),
                allocation_bytes: body.len(),
                is_detached: false,
            };
            log.append(self.now, batch).unwrap();
            self.logs.insert(group, log);
            self.writer.wake(group);
        }

        fn poll(&mut self) -> bool {
            self.writer.poll_replay(self.now, &mut self.logs, &mut self.effects, &mut self.ids)
        }

        /// Completes operations until no more follow.
        fn complete_all(&mut self, result: &DiskResult) {
            while let Some(operation) = self.effects.disk.pop() {
                self.writer.handle(&mut self.logs, operation.id, result.clone()).unwrap();
                self.poll();
            }
        }
    }

    #[test]
    fn a_write_of_the_replay_completes_after_the_handover() {
        let mut replay = Replay::default();
        replay.add(&vec![1; SEGMENT_FLUSH_BYTES].into());
        replay.add(&vec![1; 39].into());
        assert!(replay.poll());
        replay.writer = replay.writer.for_broker(replay.now, replay.logs.keys().copied());
        replay.complete_all(&Ok(DiskOutput::Done));
        let unsynced: Vec<u64> = replay.logs.values().map(PartitionLog::unsynced_bytes).collect();
        assert_eq!(unsynced, [0, 100], "a small tail costs no sync");
    }

    #[test]
    fn a_replay_waits_for_writes_but_not_for_room() {
        let mut replay = Replay::default();
        let body = Bytes::from(vec![1; SEGMENT_FLUSH_BYTES / 2]);
        (0..=STARTUP_BUDGETS * Resources::REFERENCE.tail_bytes / body.len()).for_each(|_| replay.add(&body));
        assert!(!replay.poll());
        replay.complete_all(&Err(DiskError::Full));
        assert!(replay.poll() && replay.effects.disk.is_empty());
        replay.now = replay.now + SEGMENT_FULL_RETRY;
        assert_eq!(replay.writer.retry_at(), Some(replay.now));
        replay.poll();
        replay.complete_all(&Ok(DiskOutput::Done));
        assert!(replay.poll());
    }
}
