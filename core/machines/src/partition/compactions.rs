//! The replicated compaction point of a partition, and the times of earlier compactions.
//!
//! Invariant: a tombstone stays for `delete.retention.ms` after the compaction that removed its key's older records, so
//! a consumer that read one of those has time to see the deletion. A compaction counts as complete when the leader
//! proposes the next one. The local log may lag behind this state.

use std::collections::VecDeque;

use kauri_base::{ids::Offset, time::Wall};
use kauri_log::segment::Compaction;

/// Compactions remembered per partition, to know since when a tombstone has been the only record of its key.
const COMPACTIONS_MAX: usize = 8;

record! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Compactions where Self::check {
        newest: Compaction,
        /// The end offset and completion time of each earlier compaction.
        decided: VecDeque<(Offset, Wall)>,
    }
}

impl Compactions {
    /// The point to which every replica must compact its log.
    pub fn newest(&self) -> Compaction {
        self.newest
    }

    /// The end offset of the last completed compaction. One counts as complete when the leader proposes the next.
    pub fn completed(&self) -> Offset {
        self.decided.back().map_or(self.newest.tombstones, |(until, _)| *until)
    }

    /// The next compaction, up to `until`. It removes tombstones in ranges that were fully compacted before `before`.
    pub fn next(&self, until: Offset, before: Wall) -> Compaction {
        let is_old = |decided: &&(Offset, Wall)| decided.1 < before;
        let old = self.decided.iter().filter(is_old).map(|(offset, _)| *offset).max();
        Compaction { until, tombstones: old.unwrap_or_default().max(self.newest.tombstones) }
    }

    pub(super) fn decide(&mut self, next: Compaction, stamp: Wall) {
        // A deposed leader's command may be stale.
        if next.until <= self.newest.until {
            return;
        }
        let tombstones = next.tombstones.min(self.newest.until).max(self.newest.tombstones);
        let done = std::mem::replace(&mut self.newest, Compaction { until: next.until, tombstones }).until;
        self.decided.retain(|(until, _)| *until > tombstones);
        if done <= tombstones {
            return;
        }
        if self.decided.len() == COMPACTIONS_MAX {
            // Merge the last two compactions under the later time, which only keeps tombstones longer.
            self.decided.pop_back();
        }
        self.decided.push_back((done, stamp));
    }

    fn check(&self) -> Result<(), &'static str> {
        let is_valid = Offset(0) <= self.newest.tombstones
            && self.newest.tombstones <= self.newest.until
            && self.decided.len() <= COMPACTIONS_MAX
            && self.decided.iter().is_sorted_by(|one, next| one.0 < next.0)
            && self.decided.back().is_none_or(|(until, _)| *until < self.newest.until);
        if is_valid { Ok(()) } else { Err("the compactions of a partition") }
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::codec::Codec;

    use super::*;

    #[test]
    fn tombstones_are_removed_after_their_retention() {
        let mut compactions = Compactions::default();
        let compact = |compactions: &mut Compactions, until, now: i64| {
            let next = compactions.next(Offset(until), Wall(now - 100));
            compactions.decide(next, Wall(now));
            compactions.newest().tombstones.0
        };
        assert_eq!(compact(&mut compactions, 10, 1_000), 0);
        assert_eq!(compact(&mut compactions, 20, 1_050), 0);
        assert_eq!(compact(&mut compactions, 30, 1_140), 0, "the first compaction ended by 1,050");
        assert_eq!(compact(&mut compactions, 40, 1_151), 10);
        assert_eq!(compact(&mut compactions, 50, 1_300), 30);
    }

    #[test]
    fn frequent_compactions_do_not_keep_deleted_keys_for_ever() {
        let mut compactions = Compactions::default();
        let mut forgotten = Offset(0);
        for now in 0..10_000 {
            let next = compactions.next(Offset(now + 1), Wall(now - 1_000));
            compactions.decide(next, Wall(now));
            assert!(compactions.newest().tombstones.0 <= (now - 1_000).max(0), "no tombstone is removed early");
            assert!(compactions.newest().tombstones >= forgotten);
            forgotten = compactions.newest().tombstones;
        }
        assert!(forgotten > Offset(10_000 - 2_100), "{forgotten:?}");
        assert_eq!(Compactions::from_bytes(&compactions.to_bytes()), Ok(compactions));
    }
}
