//! How far a partition is compacted, and since when.
//!
//! Invariant: equal on all replicas, because it comes by commands. A record that deletes its key goes only when a compaction
//! that is as old as the topic says had left it alone in the log: whoever read the key's last value before that had so long
//! to read of its deletion. That counts from the next decision, which a leader takes when it has carried out the one before.
//! Does not say whether this replica's log is compacted so far already.

use std::collections::VecDeque;

use kauri_base::{ids::Offset, limits::COMPACTIONS_MAX, time::Wall};
use kauri_log::segment::Compaction;

record! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Compactions where Self::check {
        newest: Compaction,
        /// How far it was compacted, and when that was done; the newest is not there yet.
        decided: VecDeque<(Offset, Wall)>,
    }
}

impl Compactions {
    /// What the logs of all replicas are to be compacted to.
    pub fn newest(&self) -> Compaction {
        self.newest
    }

    /// How far a leader had compacted its log when it decided on the newest compaction.
    pub fn completed(&self) -> Offset {
        self.decided.back().map_or(self.newest.tombstones, |(until, _)| *until)
    }

    /// The next one, up to an offset, if deleted keys may be forgotten that were alone before `before`.
    pub fn next(&self, until: Offset, before: Wall) -> Compaction {
        let is_old = |decided: &&(Offset, Wall)| decided.1 < before;
        let old = self.decided.iter().filter(is_old).map(|(offset, _)| *offset).max();
        Compaction { until, tombstones: old.unwrap_or_default().max(self.newest.tombstones) }
    }

    pub(super) fn decide(&mut self, next: Compaction, stamp: Wall) {
        // What a leader that was deposed asks for may be behind.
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
            // It counts from the later time: what it left alone stays longer.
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
    fn a_deleted_key_is_forgotten_when_it_was_alone_for_long_enough() {
        let mut compactions = Compactions::default();
        let compact = |compactions: &mut Compactions, until, now: i64| {
            let next = compactions.next(Offset(until), Wall(now - 100));
            compactions.decide(next, Wall(now));
            compactions.newest().tombstones.0
        };
        assert_eq!(compact(&mut compactions, 10, 1_000), 0);
        assert_eq!(compact(&mut compactions, 20, 1_050), 0);
        assert_eq!(compact(&mut compactions, 30, 1_140), 0, "the first was done at 1,050 at the latest");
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
            assert!(compactions.newest().tombstones.0 <= (now - 1_000).max(0), "none goes too early");
            assert!(compactions.newest().tombstones >= forgotten);
            forgotten = compactions.newest().tombstones;
        }
        assert!(forgotten > Offset(10_000 - 2_100), "{forgotten:?}");
        assert_eq!(Compactions::from_bytes(&compactions.to_bytes()), Ok(compactions));
    }
}
