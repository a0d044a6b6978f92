//! Limits the small segments of a node, so that `segment.ms` and the timestamps of producers cannot use up its inodes.
//!
//! Invariant: below [`SEGMENTS_SMALL_SHARED`] small segments, every log rolls as configured. Beyond that, the logs with
//! small segments share that number equally, and roll further segments only by size.

use std::time::Duration;

use slog::{Logger, warn};

use crate::time::Monotonic;

/// Additional small segments that a shard's partitions share. Beyond this, those with the most stop rolling by age.
const SEGMENTS_SMALL_SHARED: usize = 50_000;
const COUNT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct SmallSegments {
    count_at: Monotonic,
    /// The limit per log, while the node has too many small segments.
    limit: Option<usize>,
}

impl SmallSegments {
    /// Updates the limit from each log's `extra_small_segments`. Called periodically.
    pub(super) fn count(&mut self, now: Monotonic, of_logs: impl Iterator<Item = usize>, logger: &Logger) {
        if now < self.count_at {
            return;
        }
        self.count_at = now + COUNT_INTERVAL;
        let (logs, total) =
            of_logs.filter(|count| *count > 0).fold((0, 0), |(logs, total), count| (logs + 1, total + count));
        let limit = (total >= SEGMENTS_SMALL_SHARED).then(|| (SEGMENTS_SMALL_SHARED / logs).max(1));
        if self.limit.is_none() && limit.is_some() {
            warn!(logger, "there are too many small segments: the partitions with most of them ignore segment.ms; raise it";
                "segments" => total, "partitions" => logs);
        }
        self.limit = limit;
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
