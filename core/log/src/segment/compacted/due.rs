//! Whether it is worth while to compact a log, and how far.
//!
//! By Kafka's rules: never the segment that is written, nothing that is too young, and not before enough of the log was
//! written since the last time.

use kauri_base::ids::Offset;

use super::Compacted;
use crate::segment::store::{Segment, Segments};

/// What a topic says about compaction, at one time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Dirt {
    /// More than this share of a log must never have been compacted.
    pub ratio: f64,
    /// Segments with a younger record stay as they are. Milliseconds since 1970.
    pub settled_before: Option<i64>,
    /// Unless something is older than this, and was never compacted.
    pub due_before: i64,
    /// The last stable offset. The batch before it stays even if it is a marker, so that a consumer gets to that offset.
    pub stable: Offset,
}

impl Compacted {
    pub(crate) fn compaction_due(&self, segments: &Segments, log_start: Offset, dirt: Dirt) -> Option<Offset> {
        let compacted = self.until();
        let (_, closed) = segments.split_last()?;
        let is_settled = |segment: &&Segment| {
            let last = segment.max_timestamp.map_or(i64::MAX, |(last, _)| last);
            dirt.settled_before.is_none_or(|before| last < before)
        };
        let dirty = || {
            let new = closed.iter().filter(|segment| segment.next_offset > compacted.max(log_start));
            new.take_while(|segment| segment.next_offset < dirt.stable).take_while(is_settled)
        };
        let until = dirty().last()?.next_offset;
        let dirty_bytes: u64 = dirty().map(|segment| segment.bytes).sum();
        let all_bytes = self.bytes() + dirty_bytes;
        let oldest = dirty().next()?.first_timestamp.filter(|first| *first >= 0);
        let is_late = oldest.is_some_and(|first| first < dirt.due_before);
        (is_late || dirty_bytes as f64 > dirt.ratio * all_bytes as f64).then_some(until)
    }
}
