//! Drops the indexes and checksums of closed segments from memory.
//!
//! Invariant: a segment is evicted only if its synced side file holds all of them, and nothing but a new read needs them.
//! It is then in the state that a start leaves it in.

use super::{PartitionLog, file::Segment};

/// Evicts the least recently read indexes of these logs, until the evictable ones take at most `budget_bytes`.
pub fn evict_indexes<'a>(logs: impl Iterator<Item = &'a mut PartitionLog>, budget_bytes: usize) {
    let mut segments: Vec<&mut Segment> = logs.flat_map(PartitionLog::evictable).collect();
    segments.sort_by_key(|segment| segment.idle_sweeps);
    let mut bytes = 0;
    for segment in segments {
        bytes += segment.index_bytes();
        segment.idle_sweeps = segment.idle_sweeps.saturating_add(1);
        if bytes > budget_bytes {
            sometimes!(IndexEvicted);
            segment.evict();
        }
    }
}

impl PartitionLog {
    /// Memory that the indexes and checksums of its segments take.
    pub fn index_bytes(&self) -> usize {
        self.segments.iter().map(Segment::index_bytes).sum()
    }

    /// The newest first.
    fn evictable(&mut self) -> impl Iterator<Item = &mut Segment> {
        // The next image needs the checksums from `imaged` on, and apply compares its batches with those that are ahead.
        let count = if self.mending.is_idle() && self.rebuild.is_none() { self.imaged.segment } else { 0 };
        let applied = self.applied_offset();
        self.segments.iter_mut().take(count).rev().filter(move |segment| {
            let is_closed = segment.proven_closing.is_some() && segment.bytes == segment.disk_bytes;
            let is_intact = segment.marks.is_empty() && segment.discarded.place == 0;
            segment.known && is_closed && is_intact && segment.reads == 0 && segment.next_offset < applied
        })
    }
}
