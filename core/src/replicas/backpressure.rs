//! Slows producers down as the WAL fills, so that checkpoints can keep pace.
//!
//! Owns the counters that limit how many produced bytes may be proposed but not applied. Only producers are slowed:
//! hard states, elections, membership changes, metadata commands and record deletion always proceed.

use crate::{
    limits::{
        GROUP_PROPOSED_BYTES_MAX, SHARD_PROPOSED_BYTES_MAX, WAL_FULL_THROTTLE_FROM, WAL_THROTTLE_DIVISOR_MAX,
        WAL_THROTTLE_FROM,
    },
    log::wal::Fill,
    time::Monotonic,
};

const FULL: u32 = 1000;

#[derive(Debug)]
pub(crate) struct Backpressure {
    is_wal_full: bool,
    /// When the WAL or the segments last ran out of room.
    full_since: Monotonic,
    /// Bytes of entries that followers have accepted and not handed to the WAL yet.
    unwritten_appends: u64,
    /// The memory held by the Raft entries of all groups, at the last count.
    entry_bytes: usize,
    /// Bytes proposed but not applied in all groups. `None` unless producers are slowed: counting visits every group.
    unapplied: Option<usize>,
}

impl Backpressure {
    pub(super) fn new(now: Monotonic, is_wal_full: bool) -> Self {
        Self { is_wal_full, full_since: now, unwritten_appends: 0, entry_bytes: 0, unapplied: None }
    }

    pub(super) fn wal_became_full(&mut self, now: Monotonic) {
        self.is_wal_full = true;
        self.full_since = now;
    }

    pub(super) fn wal_has_room(&mut self) {
        self.is_wal_full = false;
    }

    pub(crate) fn is_wal_full(&self) -> bool {
        self.is_wal_full
    }

    /// Records that a segment write failed for lack of space.
    pub(super) fn disk_became_full(&mut self, now: Monotonic) {
        self.full_since = now;
    }

    /// When the WAL or the disk became full. Valid only while it is full.
    pub(crate) fn full_since(&self) -> Monotonic {
        self.full_since
    }

    /// Called before groups propose. `unapplied` yields the unapplied bytes of each group.
    pub(super) fn begin_proposing(&mut self, fill: Fill, unapplied: impl Iterator<Item = usize>) {
        self.unapplied = is_slow(fill).then(|| unapplied.sum());
    }

    /// The limit on a group's proposed but unapplied bytes. `own` is the group's current amount, and counts towards it.
    pub(super) fn group_budget(&self, fill: Fill, wal_room_bytes: u64, own: usize) -> usize {
        let left_by_others =
            |all: usize| allowed(fill, SHARD_PROPOSED_BYTES_MAX).saturating_sub(all.saturating_sub(own));
        let until_full = own.saturating_add(usize::try_from(wal_room_bytes).unwrap_or(usize::MAX));
        allowed(fill, GROUP_PROPOSED_BYTES_MAX).min(self.unapplied.map_or(usize::MAX, left_by_others)).min(until_full)
    }

    pub(super) fn proposed(&mut self, bytes: usize) {
        if let Some(all) = &mut self.unapplied {
            *all += bytes;
        }
    }

    pub(super) fn append_accepted(&mut self, bytes: u64) {
        self.unwritten_appends += bytes;
    }

    /// Called when all groups have handed their entries to the WAL, which counts them from now on.
    pub(super) fn appends_written(&mut self) {
        self.unwritten_appends = 0;
    }

    pub(super) fn unwritten_appends(&self) -> u64 {
        self.unwritten_appends
    }

    pub(super) fn set_entry_bytes(&mut self, bytes: usize) {
        self.entry_bytes = bytes;
    }

    pub(crate) fn entry_bytes(&self) -> usize {
        self.entry_bytes
    }
}

/// Whether the WAL is full enough to slow producers down.
fn is_slow(fill: Fill) -> bool {
    fill.0 > WAL_THROTTLE_FROM
}

/// Scales a proposal budget by WAL usage: whole up to 70 %, falling linearly to a minimum at 95 %, and zero when full.
fn allowed(fill: Fill, budget: usize) -> usize {
    let rest = budget / WAL_THROTTLE_DIVISOR_MAX;
    match fill.0 {
        0..=WAL_THROTTLE_FROM => budget,
        FULL.. => 0,
        WAL_FULL_THROTTLE_FROM.. => rest,
        between => {
            let left = (WAL_FULL_THROTTLE_FROM - between) as usize;
            let width = (WAL_FULL_THROTTLE_FROM - WAL_THROTTLE_FROM) as usize;
            rest + (budget - rest) / width * left
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn groups_share_one_budget_only_while_the_wal_is_slow() {
        let mut backpressure = Backpressure::new(Monotonic(0), false);
        backpressure.begin_proposing(Fill(0), [SHARD_PROPOSED_BYTES_MAX].into_iter());
        assert_eq!(backpressure.group_budget(Fill(0), u64::MAX, 0), GROUP_PROPOSED_BYTES_MAX);
        assert_eq!(backpressure.group_budget(Fill(0), 100, 20), 120, "free WAL space limits a group's budget");

        let (fill, shared) = (Fill(960), SHARD_PROPOSED_BYTES_MAX / WAL_THROTTLE_DIVISOR_MAX);
        backpressure.begin_proposing(fill, [shared - 1000, 10].into_iter());
        assert_eq!(backpressure.group_budget(fill, u64::MAX, 10), 1000);
        backpressure.proposed(990);
        assert_eq!(backpressure.group_budget(fill, u64::MAX, 0), 0);
    }

    #[test]
    fn the_budget_shrinks_between_70_and_95_percent_fill() {
        for budget in [GROUP_PROPOSED_BYTES_MAX, SHARD_PROPOSED_BYTES_MAX] {
            assert_eq!(allowed(Fill(0), budget), budget);
            assert_eq!(allowed(Fill(700), budget), budget);
            assert_eq!(allowed(Fill(825), budget) * 100 / budget, 50, "half of the budget remains at the midpoint");
            assert_eq!(allowed(Fill(950), budget), budget / 64);
            assert_eq!(allowed(Fill(999), budget), budget / 64);
            assert_eq!(allowed(Fill(1000), budget), 0);
            assert_eq!(allowed(Fill(u32::MAX), budget), 0);
        }
        assert!(!is_slow(Fill(700)) && is_slow(Fill(701)));
    }

    proptest! {
        #[test]
        fn a_fuller_wal_never_allows_more(fill in 0..1100u32, more in 0..200u32, budget in 1usize..1 << 30) {
            let (before, after) = (allowed(Fill(fill), budget), allowed(Fill(fill + more), budget));
            prop_assert!(after <= before && before <= budget);
        }
    }
}
