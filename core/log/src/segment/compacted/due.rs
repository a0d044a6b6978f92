//! Decides whether a log needs compaction, and up to which offset.
//!
//! Follows Kafka's rules: skip the active segment and recent records, and wait for the minimum dirty ratio.

use kauri_base::ids::Offset;

use super::Compacted;
use crate::segment::store::{Segment, Segments};

/// A topic's compaction settings, evaluated at the current time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CompactionPolicy {
    /// `min.cleanable.dirty.ratio`: compaction is due when the uncompacted share exceeds this.
    pub ratio: f64,
    /// A segment is compacted only if all its records are older than this time, in milliseconds since 1970.
    pub settled_before: Option<i64>,
    /// An uncompacted record older than this (milliseconds since 1970) makes compaction due regardless of `ratio`.
    pub due_before: i64,
    /// The last stable offset. The batch before it is kept, even a marker, so that consumers reach that offset.
    pub stable: Offset,
}

impl Compacted {
    pub(crate) fn compaction_due(
        &self,
        segments: &Segments,
        local_start: Offset,
        policy: CompactionPolicy,
    ) -> Option<Offset> {
        let compacted = self.until();
        let (_, closed) = segments.split_last()?;
        let is_settled = |segment: &&Segment| {
            let last = segment.max_timestamp.map_or(i64::MAX, |(last, _)| last);
            policy.settled_before.is_none_or(|before| last < before)
        };
        let dirty = || {
            let new = closed.iter().filter(|segment| segment.next_offset > compacted.max(local_start));
            new.take_while(|segment| segment.next_offset < policy.stable).take_while(is_settled)
        };
        let until = dirty().last()?.next_offset;
        let dirty_bytes: u64 = dirty().map(|segment| segment.bytes).sum();
        let all_bytes = self.bytes() + dirty_bytes;
        let oldest = dirty().next()?.first_timestamp.filter(|first| *first >= 0);
        let is_late = oldest.is_some_and(|first| first < policy.due_before);
        (is_late || dirty_bytes as f64 > policy.ratio * all_bytes as f64).then_some(until)
    }
}
