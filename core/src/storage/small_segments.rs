//! Limits the small segments of a node, so that `segment.ms` and the timestamps of producers cannot use up its inodes.
//!
//! Invariant: below [`SEGMENTS_SMALL_SHARED`] small segments, every log rolls as configured. Beyond that, the logs with
//! small segments share that number equally, and roll further segments only by size. Imports must roll where their
//! offsets are far apart, so they are refused beyond that limit, and before it they get a fixed rate.

use std::time::Duration;

use slog::{Logger, warn};

use crate::{partition::SEGMENT_OFFSETS, time::Monotonic};

/// Additional small segments that a shard's partitions share. Beyond this, those with the most stop rolling by age.
const SEGMENTS_SMALL_SHARED: usize = 50_000;
const COUNT_INTERVAL: Duration = Duration::from_secs(10);
/// The segments that the offsets of imports may begin in one interval, and those of one import more.
const IMPORTED_SEGMENTS_MAX: i64 = 512;
/// An import with fewer offsets is always taken. A thousand of them begin one segment.
const IMPORTED_OFFSETS_FREE: i64 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct SmallSegments {
    count_at: Monotonic,
    /// The limit per log, while the node has too many small segments.
    limit: Option<usize>,
    /// Since the last count.
    imported_offsets: i64,
}

impl SmallSegments {
    /// Updates the limit from each log's `extra_small_segments`. Called periodically.
    pub(super) fn count(&mut self, now: Monotonic, of_logs: impl Iterator<Item = usize>, logger: &Logger) {
        if now < self.count_at {
            return;
        }
        (self.count_at, self.imported_offsets) = (now + COUNT_INTERVAL, 0);
        let (logs, total) =
            of_logs.filter(|count| *count > 0).fold((0, 0), |(logs, total), count| (logs + 1, total + count));
        let limit = (total >= SEGMENTS_SMALL_SHARED).then(|| (SEGMENTS_SMALL_SHARED / logs).max(1));
        if self.limit.is_none() && limit.is_some() {
            warn!(logger, "there are too many small segments: the partitions with most of them ignore segment.ms; raise it";
                "segments" => total, "partitions" => logs);
        }
        self.limit = limit;
    }

    /// Whether a log with so many `extra_small_segments` may import so many offsets. If so, they are counted.
    pub(super) fn admit(&mut self, of_log: usize, offsets: i64) -> bool {
        if offsets < IMPORTED_OFFSETS_FREE {
            return true;
        }
        let has_room = self.imported_offsets < IMPORTED_SEGMENTS_MAX * SEGMENT_OFFSETS
            && of_log + (offsets / SEGMENT_OFFSETS) as usize <= self.limit();
        self.imported_offsets += if has_room { offsets } else { 0 };
        has_room
    }

    pub(super) fn limit(&self) -> usize {
        self.limit.unwrap_or(SEGMENTS_SMALL_SHARED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_share_the_limit_only_when_they_have_reached_it() {
        let (mut small, logger) = (SmallSegments::default(), Logger::root(slog::Discard, slog::o!()));
        let mut limit = |of_logs: &[usize]| {
            small.count(small.count_at, of_logs.iter().copied(), &logger);
            small.limit()
        };
        assert_eq!(limit(&[0, 168, 40_000]), SEGMENTS_SMALL_SHARED);
        assert_eq!(limit(&[0, 168, 50_000]), SEGMENTS_SMALL_SHARED / 2);
        assert_eq!(limit(&[0, 168]), SEGMENTS_SMALL_SHARED);
    }
}
