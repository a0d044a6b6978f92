//! Tracks the partition logs that hold batches in memory or have writes in flight.
//!
//! Invariant: the totals use each log's last recorded size, and a log that changed is recorded
//! ([`FlushScheduler::record_sizes`]) before its turn ends. So the cost of a turn does not depend on the partition
//! count; all logs are scanned only periodically, when [`crate::log::segment::writes_due`] chooses the next writes.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::writer::HasLog;
use crate::{
    ids::GroupId,
    limits::{SEGMENT_FILES_MAX, SEGMENT_FILES_URGENT_MAX, SEGMENT_FULL_RETRY, SEGMENTS_UNSYNCED_SHARED},
    log::segment::{PartitionLog, Writes},
    time::Monotonic,
};

/// During start-up, unflushed batches may use this multiple of their budget, so that replay need not sync thousands of
/// small logs. The memory is available because no clients or peers are served yet.
pub(super) const STARTUP_BUDGETS: usize = 4;
/// The base interval between scans of all logs.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// Added to the scan interval per log, so that scans take a constant share of the time.
const SCAN_INTERVAL_PER_LOG: Duration = Duration::from_micros(20);
/// An early scan must wait this long, times the number of tracked logs, after the previous scan.
const EARLY_SCAN_PER_LOG: Duration = Duration::from_micros(5);
/// Added to the scan interval per group, because a scan also checks every group's cached Raft entries.
const SCAN_INTERVAL_PER_GROUP: Duration = Duration::from_micros(5);

#[derive(Debug)]
pub(super) struct FlushScheduler {
    logs: BTreeMap<GroupId, TrackedLog>,
    /// Logs that changed since their sizes were last recorded.
    touched: BTreeSet<GroupId>,
    memory: usize,
    /// The normal memory budget of all logs together.
    budget: usize,
    /// The current memory limit. It exceeds the budget for a while after a large replay.
    memory_max: usize,
    unsynced: u64,
    /// How much of [`SEGMENTS_UNSYNCED_SHARED`] is in use. Segments rolled by size can push it over that limit.
    extra_segments: usize,
    writing: usize,
    /// Logs that the last scan chose to flush and that have not started yet.
    chosen: VecDeque<GroupId>,
    /// How many of the chosen logs bypass the sync rate limit.
    at_once: usize,
    /// Memory is short, so all chosen logs bypass the sync rate limit.
    urgent: bool,
    /// Logs whose flush another task is waiting for.
    wanted: BTreeSet<GroupId>,
    full: Full,
    /// The disk counts as full until this time.
    lacks_room_until: Monotonic,
    scanned_at: Monotonic,
    scan_at: Monotonic,
    /// An early scan was requested, so it gets its own deadline rather than waiting for a tick.
    is_scan_wanted: bool,
}

/// Whether the disk has room for segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Full {
    No,
    /// A write just failed.
    Found,
    /// Writes are paused until this time.
    Until(Monotonic),
}

#[derive(Clone, Copy, Debug, Default)]
struct TrackedLog {
    /// When the last batch came.
    appended: Monotonic,
    memory: usize,
    unsynced: u64,
    extra_segments: usize,
    is_writing: bool,
    /// A fetch has needed the disk, because its batches had left memory.
    had_disk_fetch: bool,
}

impl FlushScheduler {
    /// Starts by tracking all `groups`, since any log may hold replayed batches.
    pub(super) fn new(now: Monotonic, budget: usize, groups: impl Iterator<Item = GroupId>) -> Self {
        let mut tracked = Self {
            logs: BTreeMap::new(),
            touched: BTreeSet::new(),
            memory: 0,
            budget,
            memory_max: (STARTUP_BUDGETS + 1) * budget,
            unsynced: 0,
            extra_segments: 0,
            writing: 0,
            chosen: VecDeque::new(),
            at_once: 0,
            urgent: false,
            wanted: BTreeSet::new(),
            full: Full::No,
            lacks_room_until: now,
            scanned_at: now,
            scan_at: now,
            is_scan_wanted: true,
        };
        groups.for_each(|group| tracked.appended(group, now));
        tracked
    }

    pub(super) fn budget(&self) -> usize {
        self.budget
    }

    pub(super) fn appended(&mut self, group: GroupId, at: Monotonic) {
        self.logs.entry(group).or_default().appended = at;
        self.touched.insert(group);
    }

    /// Runs `append`, allowing the log to use the rest of the shared budget for unsynced segments.
    pub(super) fn appending<H: HasLog, T>(&mut self, holder: &mut H, append: impl FnOnce(&mut H) -> T) -> T {
        let Some(log) = holder.log() else { return append(holder) };
        let (group, before) = (log.group(), log.extra_unsynced_segments());
        log.allow_extra_unsynced_segments(before + SEGMENTS_UNSYNCED_SHARED.saturating_sub(self.extra_segments));
        let result = append(holder);
        // Counted at once, because other logs may append in the same turn.
        if let Some(after) = holder.log().map(|log| log.extra_unsynced_segments()).filter(|after| *after > before) {
            let known = self.logs.entry(group).or_default();
            self.extra_segments = self.extra_segments - known.extra_segments + after;
            known.extra_segments = after;
            self.touched.insert(group);
        }
        result
    }

    /// Schedules a log that has work to do, such as a repair that must be written.
    pub(super) fn wake(&mut self, group: GroupId) {
        self.completed(group, true);
    }

    /// Schedules a log whose disk operation has completed. A scan follows only if it can start another flush at once:
    /// with hundreds of logs, a scan for each completion would take most of the shard's time.
    pub(super) fn completed(&mut self, group: GroupId, has_more: bool) {
        self.logs.entry(group).or_default();
        self.touched.insert(group);
        if has_more || self.urgent && self.chosen.is_empty() {
            self.scan_soon();
        }
    }

    /// Requests a flush of the log. The caller repeats this in every turn while it waits.
    pub(super) fn request_flush(&mut self, group: GroupId) {
        self.wanted.insert(group);
    }

    /// Records that a write failed because the disk is full.
    pub(super) fn found_full(&mut self) {
        self.full = Full::Found;
    }

    /// Whether writes are paused after a full disk, to avoid retrying in a tight loop.
    pub(super) fn waits_for_room(&mut self, now: Monotonic) -> bool {
        match self.full {
            Full::Found => {
                self.full = Full::Until(now + SEGMENT_FULL_RETRY);
                self.lacks_room_until = now + 3 * SEGMENT_FULL_RETRY;
            }
            Full::Until(retry_at) if now >= retry_at => self.full = Full::No,
            Full::No | Full::Until(_) => {}
        }
        self.full != Full::No
    }

    /// Whether a recent write found the disk full.
    pub(super) fn lacks_room(&self, now: Monotonic) -> bool {
        self.full != Full::No || now < self.lacks_room_until
    }

    /// When writes are tried again, if they are held back.
    pub(super) fn retry_at(&self) -> Option<Monotonic> {
        if let Full::Until(retry_at) = self.full { Some(retry_at) } else { None }
    }

    /// When a disk that was full counts as having room again, unless another write fails before.
    pub(super) fn has_room_at(&self) -> Monotonic {
        self.lacks_room_until
    }

    /// Takes the next log whose flush was requested.
    pub(super) fn next_wanted(&mut self) -> Option<GroupId> {
        self.wanted.pop_first()
    }

    /// Marks a log as possibly changed or removed.
    pub(super) fn touch(&mut self, group: GroupId) {
        self.touched.insert(group);
    }

    pub(super) fn take_touched(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.touched)
    }

    /// Records a log's current sizes. Stops tracking a log that is removed or idle.
    pub(super) fn record_sizes(&mut self, group: GroupId, log: Option<&PartitionLog>) {
        let Some(known) = self.logs.get_mut(&group) else { return };
        self.memory -= known.memory;
        self.unsynced -= known.unsynced;
        self.extra_segments -= known.extra_segments;
        self.writing -= usize::from(known.is_writing);
        let Some(log) = log else {
            self.logs.remove(&group);
            return;
        };
        known.memory = log.memory_bytes();
        known.unsynced = log.unsynced_bytes();
        known.extra_segments = log.extra_unsynced_segments();
        known.is_writing = log.is_writing();
        self.memory += known.memory;
        self.unsynced += known.unsynced;
        self.extra_segments += known.extra_segments;
        self.writing += usize::from(known.is_writing);
        // The log is idle, so stop tracking it until its next batch.
        if known.memory == 0 && known.unsynced == 0 && !known.is_writing && !log.is_repairing() {
            self.logs.remove(&group);
        }
    }

    /// When the last batch of a log came; `None` if it holds nothing.
    pub(super) fn last_append(&self, group: GroupId) -> Option<Monotonic> {
        self.logs.get(&group).map(|tracked| tracked.appended)
    }

    pub(super) fn note_disk_fetch(&mut self, group: GroupId) {
        if let Some(tracked) = self.logs.get_mut(&group) {
            tracked.had_disk_fetch = true;
        }
    }

    /// The memory that a log may hold for a consumer which has fallen behind. All logs share a quarter of the budget.
    pub(super) fn room_for_consumers(&self, group: GroupId) -> usize {
        let tracked = self.logs.get(&group).filter(|tracked| tracked.had_disk_fetch);
        tracked.map_or(0, |tracked| (self.budget / 4).saturating_sub(self.memory - tracked.memory))
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.logs.keys().copied()
    }

    pub(super) fn unsynced_each(&self) -> impl Iterator<Item = (GroupId, u64)> {
        self.logs.iter().map(|(group, tracked)| (*group, tracked.unsynced))
    }

    /// The bytes that all logs hold in memory.
    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    pub(super) fn is_full(&self) -> bool {
        self.memory > self.memory_max
    }

    /// Whether the logs exceed their memory limit by over `more` bytes.
    pub(super) fn is_full_beyond(&self, more: usize) -> bool {
        self.memory > self.memory_max + more
    }

    /// Bytes of all logs that are not on disk.
    pub(super) fn unsynced(&self) -> u64 {
        self.unsynced
    }

    /// The number of logs with a write or a sync under way.
    pub(super) fn writing(&self) -> usize {
        self.writing
    }

    /// Whether few enough logs have a write or a sync under way.
    pub(super) fn may_begin_write(&self) -> bool {
        let writing_max = if self.urgent { SEGMENT_FILES_URGENT_MAX } else { SEGMENT_FILES_MAX };
        self.writing < writing_max
    }

    /// Whether a scan of all logs is due. Unless one was requested, scans run only in turns with a Raft tick.
    pub(super) fn is_scan_due(&self, now: Monotonic, ticks: bool) -> bool {
        now >= self.scan_at && (ticks || self.is_scan_wanted)
    }

    /// The deadline of a requested scan.
    pub(super) fn scan_deadline(&self) -> Option<Monotonic> {
        (self.is_scan_wanted && !self.logs.is_empty()).then_some(self.scan_at)
    }

    /// Records the result of a scan and schedules the next. `groups` is the number of groups on this node.
    pub(super) fn scanned(&mut self, now: Monotonic, groups: usize, writes: Writes) {
        let many = |each: Duration, count: usize| each.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        // Shrink the start-up limit towards the budget, while leaving room for new batches.
        self.memory_max = self.memory_max.min(self.memory + self.budget / 2).max(self.budget);
        self.scanned_at = now;
        self.is_scan_wanted = false;
        self.scan_at =
            now + SCAN_INTERVAL + many(SCAN_INTERVAL_PER_LOG, self.logs.len()) + many(SCAN_INTERVAL_PER_GROUP, groups);
        self.chosen = writes.groups.into();
        self.at_once = writes.at_once;
        self.urgent = writes.urgent;
    }

    /// Requests an early scan, because memory was freed or is needed.
    pub(super) fn scan_soon(&mut self) {
        let pause = EARLY_SCAN_PER_LOG.saturating_mul(u32::try_from(self.logs.len()).unwrap_or(u32::MAX));
        self.scan_at = self.scan_at.min(self.scanned_at + pause);
        self.is_scan_wanted = true;
    }

    /// Whether memory is so short that flushes bypass the sync rate limit.
    pub(super) fn is_urgent(&self) -> bool {
        self.urgent
    }

    /// Whether the next chosen log bypasses the sync rate limit.
    pub(super) fn is_next_at_once(&self) -> bool {
        self.urgent || self.at_once > 0
    }

    /// Whether a chosen log still waits for its flush.
    pub(super) fn has_chosen(&self) -> bool {
        !self.chosen.is_empty()
    }

    /// Takes the next log that was chosen for a flush.
    pub(super) fn next_chosen(&mut self) -> Option<GroupId> {
        self.at_once = self.at_once.saturating_sub(1);
        self.chosen.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: usize = 64 << 20;

    #[test]
    fn the_scan_interval_grows_with_the_number_of_partitions() {
        let now = Monotonic(0) + Duration::from_secs(1);
        let mut many = FlushScheduler::new(now, BUDGET, (0..10_000).map(GroupId));
        assert_eq!(many.scan_at, now, "the first scan is due at once");
        many.scanned(now, 10_000, Writes::default());
        assert!(many.scan_at.since(now) >= Duration::from_millis(250));
        many.wake(GroupId(1));
        assert!(many.scan_at.since(now) >= Duration::from_millis(50), "many logs are scanned rarely");

        let mut few = FlushScheduler::new(now, BUDGET, (0..3).map(GroupId));
        few.scanned(now, 3, Writes::default());
        assert!(few.scan_at.since(now) >= SCAN_INTERVAL);
        few.wake(GroupId(1));
        assert!(few.scan_at.since(now) < Duration::from_millis(1), "a busy partition does not wait for its next write");
    }

    #[test]
    fn a_completion_requests_a_scan_only_if_a_flush_can_follow() {
        let mut scheduler = FlushScheduler::new(Monotonic(0), BUDGET, (0..300).map(GroupId));
        scheduler.scanned(Monotonic(0), 300, Writes { groups: vec![GroupId(2)], at_once: 0, urgent: true });
        scheduler.completed(GroupId(1), false);
        assert_eq!(scheduler.scan_deadline(), None, "the last scan has chosen the next flush");
        scheduler.next_chosen();
        scheduler.completed(GroupId(2), false);
        assert!(scheduler.scan_deadline().is_some(), "memory is short");
    }

    #[test]
    fn the_memory_limit_returns_to_the_budget_after_startup() {
        let now = Monotonic(0);
        let mut tracked = FlushScheduler::new(now, BUDGET, std::iter::empty());
        tracked.memory = STARTUP_BUDGETS * BUDGET;
        tracked.scanned(now, 0, Writes::default());
        assert!(!tracked.is_full(), "there is room for new batches");
        tracked.memory += BUDGET;
        assert!(tracked.is_full());
        tracked.memory = 0;
        tracked.scanned(now, 0, Writes::default());
        tracked.memory = BUDGET;
        assert!(!tracked.is_full());
        tracked.memory += 1;
        assert!(tracked.is_full(), "the normal budget applies again");
    }

    #[test]
    fn a_removed_log_is_no_longer_tracked() {
        let now = Monotonic(0);
        let mut tracked = FlushScheduler::new(now, BUDGET, [GroupId(1), GroupId(2)].into_iter());
        assert_eq!(tracked.take_touched().len(), 2);
        tracked.touch(GroupId(1));
        for group in tracked.take_touched() {
            tracked.record_sizes(group, None);
        }
        assert_eq!(tracked.groups().collect::<Vec<_>>(), [GroupId(2)]);
        assert_eq!((tracked.memory(), tracked.unsynced(), tracked.writing()), (0, 0, 0));
    }
}
