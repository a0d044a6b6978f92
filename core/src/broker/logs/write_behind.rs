//! Writing applied batches behind, and removing the files of deleted partitions.
//!
//! Invariant: few files are synced, a few per second unless memory runs short, and those with the most to write first
//! (see [`writes_due`]). The WAL holds every batch until then and after.

use std::{collections::BTreeMap, time::Duration};

use slog::warn;

use super::{Host, LogEvent, PartitionLogs};
use crate::{
    ids::{GroupId, OperationId},
    io::{DiskAction, DiskError, DiskOutput, Effects, Exit, FileName, OperationIds, SegmentFile},
    limits::{FRAMES_BYTES_MAX, SEGMENT_FILES_MAX, SEGMENT_WRITE_BYTES_MAX, SHARD_TAIL_BYTES_MAX, TAIL_KEEP_BYTES},
    log::segment::{PartitionLog, SyncPace, Unwritten, writes_due},
    time::{Monotonic, Now, earliest},
};

/// A partition without new batches for so long keeps nothing in memory for readers.
const IDLE_AFTER: Duration = Duration::from_secs(30);

/// Where operations of partitions' files go, and what their syncs are charged to.
struct Files<'a> {
    now: Monotonic,
    operations: &'a mut BTreeMap<OperationId, GroupId>,
    pace: &'a mut SyncPace,
    ids: &'a mut OperationIds,
    effects: &'a mut Effects,
}

impl Files<'_> {
    /// Bytes of the write that was begun.
    fn poll(&mut self, log: &mut PartitionLog, budget: usize) -> u64 {
        let first = self.effects.disk.len();
        let bytes = log.poll(budget, self.effects, self.ids);
        let begun = &self.effects.disk[first..];
        self.operations.extend(begun.iter().map(|operation| (operation.id, log.group())));
        // The sync of what is written follows, and is paid for at once.
        let syncs = usize::from(bytes > 0) + begun.iter().filter(|operation| is_other_sync(&operation.action)).count();
        if syncs > 0 {
            self.pace.spend(self.now, syncs);
        }
        bytes
    }
}

/// A sync of anything but a segment's data.
fn is_other_sync(action: &DiskAction) -> bool {
    match action {
        DiskAction::Sync { file } => !matches!(file, FileName::Segment { kind: SegmentFile::Log, .. }),
        DiskAction::SyncDirectory { .. } => true,
        DiskAction::Create { .. }
        | DiskAction::Write { .. }
        | DiskAction::Read { .. }
        | DiskAction::Truncate { .. }
        | DiskAction::Rename { .. }
        | DiskAction::Previous(_)
        | DiskAction::Remove { .. }
        | DiskAction::List { .. } => false,
    }
}

impl PartitionLogs {
    /// Issues the reads of this turn, and removes the files of replicas that are gone.
    pub(in crate::broker) fn issue_reads_and_removals(&mut self, host: &mut Host<'_>, effects: &mut Effects) {
        self.reads.take_operations(effects);
        self.removals.poll(host.wal.durable(), effects, host.ids);
    }

    /// Writes applied batches to segments. `ticks`: Raft groups ticked in this turn.
    pub(in crate::broker) fn write_behind(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        ticks: bool,
        effects: &mut Effects,
    ) {
        self.settle_logs(host, now, effects);
        if self.flush_scheduler.is_look_due(now.monotonic, ticks) {
            self.look_at_logs(host, now, effects);
        }
        self.begin_writes(host, now, effects);
        // Batches wait in the Raft log, whose own budget then holds producers back, until there is room for them here.
        let were_full = std::mem::replace(&mut self.tails_full, self.flush_scheduler.is_full());
        if were_full && !self.tails_full {
            self.events.push(LogEvent::MemoryFreed);
        }
        let had_full_disk = host.is_wal_full || self.segments_full;
        self.segments_full = self.tails_full && self.flush_scheduler.lacks_room(now.monotonic);
        if self.segments_full && !had_full_disk {
            warn!(host.logger, "the disk is full: produce requests are refused until there is room for segments");
            self.events.push(LogEvent::DiskFull(now.monotonic));
        }
        if self.pauses_apply() && !self.flush_scheduler.is_urgent() {
            self.flush_scheduler.look_soon();
        }
    }

    /// Goes on with what changed in this turn.
    pub(in crate::broker) fn settle_logs(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        let Host { replicas, ids, .. } = host;
        let Self { flush_scheduler, segment_operations, sync_pace, frames_held, trims, .. } = self;
        let mut files = Files { now: now.monotonic, operations: segment_operations, pace: sync_pace, ids, effects };
        let pressed = *frames_held || flush_scheduler.memory() > SHARD_TAIL_BYTES_MAX / 2;
        for id in flush_scheduler.take_touched() {
            let mut log = replicas.get_mut(&id).and_then(|replica| replica.partition_mut()).map(|own| &mut own.log);
            if let Some(log) = &mut log {
                trims.trim(log);
                files.poll(log, 0);
                let last = flush_scheduler.last_append(id);
                let idle = last.is_some_and(|at| now.monotonic.since(at) >= IDLE_AFTER);
                log.release(if pressed || idle { 0 } else { TAIL_KEEP_BYTES });
            }
            flush_scheduler.settle(id, log.as_deref());
        }
    }

    /// Looks at all logs that have something, and chooses what is written next.
    fn look_at_logs(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        let frames = self.frames.bytes();
        self.frames_held = frames > FRAMES_BYTES_MAX;
        let groups: Vec<GroupId> = self.flush_scheduler.groups().collect();
        groups.into_iter().for_each(|group| self.flush_scheduler.touch(group));
        self.settle_logs(host, now, effects);
        let logs = self.flush_scheduler.groups().filter_map(|id| Some(&host.replicas.get(&id)?.partition()?.log));
        let unwritten: Vec<Unwritten> = logs.map(|log| log.unwritten()).collect();
        let writes = writes_due(&unwritten, self.flush_scheduler.memory(), self.frames_held, now.monotonic);
        self.flush_scheduler.looked(now.monotonic, host.replicas.len(), writes);
        self.events.push(LogEvent::EvictEntries(frames.saturating_sub(FRAMES_BYTES_MAX)));
    }

    /// When [`PartitionLogs::write_behind`] has something to do, if nothing changes until then.
    pub(super) fn write_deadline(&self) -> Option<Monotonic> {
        let look = self.flush_scheduler.look_deadline();
        if let Some(retry_at) = self.flush_scheduler.retry_at() {
            return earliest(look, Some(retry_at));
        }
        let room = self.segments_full.then(|| self.flush_scheduler.has_room_at());
        let look = earliest(look, room);
        let waits_for_pace = self.flush_scheduler.has_chosen() && self.flush_scheduler.writing() < SEGMENT_FILES_MAX;
        earliest(look, waits_for_pace.then_some(self.sync_pace.allowed_at()))
    }

    /// Begins to write what was chosen, and first what a checkpoint waits for, which shall not carry it, and what a state
    /// transfer does.
    fn begin_writes(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        if self.flush_scheduler.waits_for_room(now.monotonic) {
            return;
        }
        let Host { replicas, ids, checkpoints, .. } = host;
        let Self { flush_scheduler, segment_operations, sync_pace, .. } = self;
        let mut files = Files { now: now.monotonic, operations: segment_operations, pace: sync_pace, ids, effects };
        while flush_scheduler.writing() < SEGMENT_FILES_MAX {
            let may_be_chosen = flush_scheduler.is_next_at_once() || files.pace.allows(now.monotonic);
            let waited_for = checkpoints.flush.pop_front().or_else(|| flush_scheduler.next_wanted());
            let Some(id) = waited_for.or_else(|| if may_be_chosen { flush_scheduler.next_chosen() } else { None })
            else {
                break;
            };
            let Some(partition) = replicas.get_mut(&id).and_then(|replica| replica.partition_mut()) else { continue };
            if !partition.log.is_writing() && files.poll(&mut partition.log, SEGMENT_WRITE_BYTES_MAX) > 0 {
                flush_scheduler.settle(id, Some(&partition.log));
            }
        }
    }

    pub(super) fn finish_storage(
        &mut self,
        host: &mut Host<'_>,
        operation: OperationId,
        result: Result<DiskOutput, DiskError>,
    ) -> Result<(), Exit> {
        let Some(group) = self.segment_operations.remove(&operation) else {
            return self.removals.handle(operation, result);
        };
        let Some(partition) = host.replicas.get_mut(&group).and_then(|replica| replica.partition_mut()) else {
            // The log of a partition that is gone.
            return self.removals.handle_of(group, operation, result);
        };
        // Compaction can wait for room, and shall not keep others from trying.
        let is_full = matches!(result, Err(DiskError::Full)) && !partition.log.compacts(operation);
        partition.log.handle(operation, result)?;
        if is_full {
            self.flush_scheduler.found_full();
        }
        self.flush_scheduler.wake(group);
        self.compactions.wake(group);
        self.compacted_copies.wake(group);
        Ok(())
    }
}
