//! Flushes applied batches to segments in the background.
//!
//! Invariant: unless memory runs short, only a few segments are synced per second, largest backlog first (see
//! [`writes_due`]). The WAL holds every batch until then, so the delay does not affect durability.

use std::time::Duration;

use bytes::Bytes;

use super::{Host, Queues, StorageEvent, frames::Frames};
use crate::{
    ids::GroupId,
    io::Effects,
    limits::SEGMENT_WRITE_BYTES_MAX,
    log::segment::{Unwritten, writes_due},
    replicas::Replicas,
    time::{Monotonic, Now, earliest},
};

/// Bytes of flushed batches that a partition keeps in memory for consumers at the end of the log.
const TAIL_KEEP_BYTES: usize = 256 << 10;
/// A partition without new batches for this long keeps nothing in memory for readers.
const IDLE_AFTER: Duration = Duration::from_secs(30);

/// What the last turn found out about the memory of applied batches.
#[derive(Debug, Default)]
pub(super) struct WriteBehind {
    frames: Frames,
    /// The frames kept alive by batches exceed their memory limit.
    frames_held: bool,
    /// Applied batches exceed their memory limit.
    tails_full: bool,
    /// Applied batches exceed their memory limit, and the disk is too full to flush them.
    segments_full: bool,
}

impl WriteBehind {
    pub(super) fn watch_frame(&mut self, frame: &Bytes) {
        self.frames.watch(frame);
    }

    pub(super) fn is_memory_full(&self) -> bool {
        self.tails_full
    }

    /// Whether apply is paused until segments are flushed. It never pauses on a full disk: only deletions free space,
    /// and they cannot be applied before the batches that precede them in the Raft log.
    pub(super) fn pauses_apply(&self) -> bool {
        self.tails_full && !self.segments_full
    }

    /// Writes applied batches to segments.
    pub(super) fn poll(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Now, effects: &mut Effects) {
        self.poll_logs(host, queues, now, effects);
        if queues.writer.scheduler.is_scan_due(now.monotonic, host.replicas.schedule().has_ticked_at(now.monotonic)) {
            self.scan_logs(host, queues, now, effects);
        }
        Self::begin_writes(host, queues, now, effects);
        // While memory is full, batches stay unapplied in the Raft log, whose budget then slows producers.
        let were_full = std::mem::replace(&mut self.tails_full, queues.writer.scheduler.is_full());
        if were_full && !self.tails_full {
            queues.events.push(StorageEvent::MemoryFreed);
        }
        self.segments_full = self.tails_full && queues.writer.scheduler.lacks_room(now.monotonic);
        host.replicas.set_segments_full(now.monotonic, self.segments_full);
        if !self.pauses_apply() {
            host.replicas.resume_apply();
        } else if !queues.writer.scheduler.is_urgent() {
            queues.writer.scheduler.scan_soon();
        }
    }

    /// Advances the logs that changed in this turn, and records their sizes.
    pub(super) fn poll_logs(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Now, effects: &mut Effects) {
        let Host { replicas, ids, .. } = host;
        let Queues { writer, trims, .. } = queues;
        let is_memory_short = self.frames_held || writer.scheduler.memory() > writer.scheduler.budget() / 2;
        let is_referring = replicas.wal().is_referred_to();
        for id in writer.scheduler.take_touched() {
            let mut log = replicas.log_mut(id);
            if let Some(log) = &mut log {
                trims.trim(log);
                writer.write(now.monotonic, log, 0, effects, ids);
                let last = writer.scheduler.last_append(id);
                let idle = last.is_some_and(|at| now.monotonic.since(at) >= IDLE_AFTER);
                // The WAL bypasses the page cache, so referenced batches would come from the device.
                let room = if is_referring { writer.scheduler.room_for_consumers(id) } else { 0 };
                log.release(if is_memory_short || idle { 0 } else { limit!(TailKept, TAIL_KEEP_BYTES.max(room)) });
            }
            writer.scheduler.record_sizes(id, log.as_deref());
        }
    }

    /// Scans all tracked logs and chooses the next ones to flush.
    fn scan_logs(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Now, effects: &mut Effects) {
        let frames = self.frames.bytes();
        let budget = queues.writer.scheduler.budget();
        let frames_max = budget + host.config.resources.entry_cache_bytes;
        self.frames_held = frames > frames_max;
        let groups: Vec<GroupId> = queues.writer.scheduler.groups().collect();
        groups.into_iter().for_each(|group| queues.writer.scheduler.touch(group));
        self.poll_logs(host, queues, now, effects);
        let logs = queues.writer.scheduler.groups().filter_map(|id| Some(&host.replicas.get(&id)?.partition()?.log));
        let unwritten: Vec<Unwritten> = logs.map(|log| log.unwritten()).collect();
        let writes = writes_due(&unwritten, queues.writer.scheduler.memory(), budget, self.frames_held, now.monotonic);
        queues.writer.scheduler.scanned(now.monotonic, host.replicas.len(), writes);
        queues.events.push(StorageEvent::EvictEntries(frames.saturating_sub(frames_max)));
    }

    /// When [`WriteBehind::poll`] has something to do, if nothing changes until then.
    pub(super) fn next_deadline(&self, queues: &Queues) -> Option<Monotonic> {
        let scan_at = queues.writer.scheduler.scan_deadline();
        if let Some(retry_at) = queues.writer.scheduler.retry_at() {
            return earliest(scan_at, Some(retry_at));
        }
        let room = self.segments_full.then(|| queues.writer.scheduler.has_room_at());
        let scan_at = earliest(scan_at, room);
        let waits_for_pace = queues.writer.scheduler.has_chosen() && queues.writer.scheduler.may_begin_write();
        earliest(scan_at, waits_for_pace.then_some(queues.writer.pace.allowed_at()))
    }

    /// Starts flushes: first those that a checkpoint or snapshot transfer waits for, then those from the last scan.
    fn begin_writes(host: &mut Host<'_>, queues: &mut Queues, now: Now, effects: &mut Effects) {
        if queues.writer.scheduler.waits_for_room(now.monotonic) {
            return;
        }
        let Host { replicas, ids, .. } = host;
        let writer = &mut queues.writer;
        while writer.scheduler.may_begin_write() {
            let may_be_chosen = writer.scheduler.is_next_at_once() || writer.pace.allows(now.monotonic);
            let waited_for = queues.checkpoint_flushes.pop_front().or_else(|| writer.scheduler.next_wanted());
            let Some(id) = waited_for.or_else(|| if may_be_chosen { writer.scheduler.next_chosen() } else { None })
            else {
                break;
            };
            let leads = replicas.get(&id).is_some_and(|replica| replica.group.is_leader());
            let Some(log) = replicas.log_mut(id) else { continue };
            if !log.is_writing() && writer.write(now.monotonic, log, SEGMENT_WRITE_BYTES_MAX, effects, ids) > 0 {
                writer.scheduler.record_sizes(id, Some(log));
                effects.served.extend(leads.then_some(id));
            }
        }
    }

    pub(super) fn assert_invariants(&self, replicas: &Replicas) {
        assert!(!self.segments_full || replicas.has_full_disk(), "leaders do not know that the disk is full");
    }
}
