//! Flushing applied batches in the background, and removing the files of deleted partitions.
//!
//! Invariant: unless memory runs short, only a few segments are synced per second, largest backlog first (see
//! [`writes_due`]). The WAL holds every batch until then, so the delay does not affect durability.

use std::time::Duration;

use super::{Host, Storage, StorageEvent};
use crate::{
    ids::{GroupId, OperationId},
    io::{DiskResult, Effects, Exit},
    limits::{SEGMENT_FILES_MAX, SEGMENT_WRITE_BYTES_MAX},
    log::segment::{Unwritten, writes_due},
    time::{Monotonic, Now, earliest},
};

/// Bytes of flushed batches that a partition keeps in memory for consumers at the end of the log.
const TAIL_KEEP_BYTES: usize = 256 << 10;
/// A partition without new batches for this long keeps nothing in memory for readers.
const IDLE_AFTER: Duration = Duration::from_secs(30);

impl Storage {
    /// Issues the reads of this turn, and removes the files of replicas that are gone.
    pub(crate) fn issue_reads_and_removals(&mut self, host: &mut Host<'_>, effects: &mut Effects) {
        self.reads.take_operations(effects);
        self.searches.end_turn();
        self.compactions.take_jobs(effects);
        self.removals.poll(host.replicas.wal().durable(), effects, host.ids);
    }

    /// Writes applied batches to segments.
    pub(crate) fn write_behind(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        self.settle_logs(host, now, effects);
        if self.writer.scheduler.is_scan_due(now.monotonic, host.replicas.schedule().has_ticked_at(now.monotonic)) {
            self.scan_logs(host, now, effects);
        }
        self.begin_writes(host, now, effects);
        // While memory is full, batches stay unapplied in the Raft log, whose budget then slows producers.
        let were_full = std::mem::replace(&mut self.tails_full, self.writer.scheduler.is_full());
        if were_full && !self.tails_full {
            self.events.push(StorageEvent::MemoryFreed);
        }
        self.segments_full = self.tails_full && self.writer.scheduler.lacks_room(now.monotonic);
        host.replicas.set_segments_full(now.monotonic, self.segments_full);
        if !self.pauses_apply() {
            host.replicas.resume_apply();
        } else if !self.writer.scheduler.is_urgent() {
            self.writer.scheduler.scan_soon();
        }
    }

    /// Advances the logs that changed in this turn, and records their sizes.
    pub(crate) fn settle_logs(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        let Host { replicas, ids, .. } = host;
        let Self { writer, frames_held, trims, .. } = self;
        let pressed = *frames_held || writer.scheduler.memory() > writer.scheduler.budget() / 2;
        for id in writer.scheduler.take_touched() {
            let mut log = replicas.partition_mut(id).map(|own| &mut own.log);
            if let Some(log) = &mut log {
                trims.trim(log);
                writer.write(now.monotonic, log, 0, effects, ids);
                let last = writer.scheduler.last_append(id);
                let idle = last.is_some_and(|at| now.monotonic.since(at) >= IDLE_AFTER);
                log.release(if pressed || idle { 0 } else { TAIL_KEEP_BYTES });
            }
            writer.scheduler.settle(id, log.as_deref());
        }
    }

    /// Scans all tracked logs and chooses the next ones to flush.
    fn scan_logs(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        let frames = self.frames.bytes();
        let budget = self.writer.scheduler.budget();
        let frames_max = budget + host.config.resources.entry_cache_bytes;
        self.frames_held = frames > frames_max;
        let groups: Vec<GroupId> = self.writer.scheduler.groups().collect();
        groups.into_iter().for_each(|group| self.writer.scheduler.touch(group));
        self.settle_logs(host, now, effects);
        let logs = self.writer.scheduler.groups().filter_map(|id| Some(&host.replicas.get(&id)?.partition()?.log));
        let unwritten: Vec<Unwritten> = logs.map(|log| log.unwritten()).collect();
        let writes = writes_due(&unwritten, self.writer.scheduler.memory(), budget, self.frames_held, now.monotonic);
        self.writer.scheduler.scanned(now.monotonic, host.replicas.len(), writes);
        self.events.push(StorageEvent::EvictEntries(frames.saturating_sub(frames_max)));
    }

    /// When [`Storage::write_behind`] has something to do, if nothing changes until then.
    pub(super) fn write_deadline(&self) -> Option<Monotonic> {
        let look = self.writer.scheduler.scan_deadline();
        if let Some(retry_at) = self.writer.scheduler.retry_at() {
            return earliest(look, Some(retry_at));
        }
        let room = self.segments_full.then(|| self.writer.scheduler.has_room_at());
        let look = earliest(look, room);
        let waits_for_pace = self.writer.scheduler.has_chosen() && self.writer.scheduler.writing() < SEGMENT_FILES_MAX;
        earliest(look, waits_for_pace.then_some(self.writer.pace.allowed_at()))
    }

    /// Starts flushes: first those that a checkpoint or snapshot transfer waits for, then those from the last scan.
    fn begin_writes(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        if self.writer.scheduler.waits_for_room(now.monotonic) {
            return;
        }
        let Host { replicas, ids, .. } = host;
        let writer = &mut self.writer;
        while writer.scheduler.writing() < SEGMENT_FILES_MAX {
            let may_be_chosen = writer.scheduler.is_next_at_once() || writer.pace.allows(now.monotonic);
            let waited_for = self.checkpoints.flush.pop_front().or_else(|| writer.scheduler.next_wanted());
            let Some(id) = waited_for.or_else(|| if may_be_chosen { writer.scheduler.next_chosen() } else { None })
            else {
                break;
            };
            let leads = replicas.get(&id).is_some_and(|replica| replica.group.is_leader());
            let Some(partition) = replicas.partition_mut(id) else { continue };
            if !partition.log.is_writing()
                && writer.write(now.monotonic, &mut partition.log, SEGMENT_WRITE_BYTES_MAX, effects, ids) > 0
            {
                writer.scheduler.settle(id, Some(&partition.log));
                effects.served.extend(leads.then_some(id));
            }
        }
    }

    pub(super) fn finish_storage(
        &mut self,
        host: &mut Host<'_>,
        operation: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        let Some(group) = self.writer.take_operation(operation) else {
            return self.removals.handle(operation, result);
        };
        let Some(partition) = host.replicas.partition_mut(group) else {
            // The operation belongs to a removed partition.
            return self.removals.handle_of(group, operation, result);
        };
        self.writer.complete(&mut partition.log, operation, result)?;
        self.compactions.wake(group);
        self.compacted_copies.wake(group);
        Ok(())
    }
}
