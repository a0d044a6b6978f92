//! What the wall clocks of other nodes say, compared with ours.
//!
//! Invariant: nothing here ever decides about safety. A leader asks before it proposes to drop data because of time,
//! and refuses while its own clock is far from the median of a reachable majority.

use std::time::Duration;

use kauri_base::{
    limits::CLOCK_ERROR_MAX,
    time::{Monotonic, Now, Wall},
};

use super::{Peers, guests::Standing};

/// What a peer's wall clock said, at a time on our monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClockSample {
    wall: Wall,
    at: Monotonic,
}

impl ClockSample {
    /// From a frame that arrived now; `round_trip` is what the echo in it measured. Half of it is taken for the way.
    pub(super) fn new(now: Now, wall: Wall, round_trip: Duration) -> Self {
        Self { wall: Wall(wall.0.saturating_add(milliseconds(round_trip / 2))), at: now.monotonic }
    }

    /// How far the peer's clock is ahead of ours, in milliseconds.
    fn offset(&self, now: Now) -> i64 {
        let theirs = self.wall.0.saturating_add(milliseconds(now.monotonic.since(self.at)));
        theirs.saturating_sub(now.wall.0)
    }
}

impl Peers {
    /// The time by this node's clock, or by those of a majority if it differs from them by more than
    /// [`CLOCK_ERROR_MAX`]. `None` if no majority agrees: nothing is dropped because
    /// one clock says that it is old.
    pub fn agreed_wall(&self, now: Now) -> Option<Wall> {
        let offset = self.median_clock_offset(now)?;
        let is_wrong = Duration::from_millis(offset.unsigned_abs()) > CLOCK_ERROR_MAX;
        Some(if is_wrong { Wall(now.wall.0.saturating_add(offset)) } else { now.wall })
    }

    /// How far the time that most nodes have is ahead of ours, in milliseconds: the median of the wall clocks of all
    /// reachable nodes, this one included. `None` unless a majority of all nodes is close to it: with one node away, one
    /// wrong clock would else move it.
    pub fn median_clock_offset(&self, now: Now) -> Option<i64> {
        let members = || self.peers.iter().filter(|(_, peer)| peer.standing == Standing::Member);
        let offsets: Vec<i64> = members()
            .filter(|(node, _)| self.detector.is_up(**node))
            .filter_map(|(_, peer)| peer.clock)
            .map(|sample| sample.offset(now))
            .chain([0])
            .collect();
        agreed(offsets, members().count() + 1)
    }

    /// What time it may be while no majority agrees: what one said last, as far as time has gone on since. If none ever
    /// did, the latest that any clock says, ours included: what is stamped too late stays longer than it has to, and what
    /// is stamped too early would go too soon.
    pub fn likely_wall(&self, now: Now) -> Wall {
        if let Some((then, wall)) = self.agreed {
            let since = i64::try_from(now.monotonic.since(then).as_millis()).unwrap_or(i64::MAX);
            return Wall(wall.0.saturating_add(since));
        }
        let samples = self.peers.values().filter_map(|peer| peer.clock);
        let latest = samples.map(|sample| sample.offset(now)).fold(0, i64::max);
        Wall(now.wall.0.saturating_add(latest))
    }
}

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// The median of offsets, if more than half of `nodes` are no further from it than a clock may be.
fn agreed(offsets: Vec<i64>, nodes: usize) -> Option<i64> {
    let median = median(offsets.clone())?;
    let agrees = |offset: &&i64| Duration::from_millis(offset.abs_diff(median)) <= CLOCK_ERROR_MAX;
    (offsets.iter().filter(agrees).count() * 2 > nodes).then_some(median)
}

/// The median of offsets, ours (0) included by the caller; between the two middle ones if their number is even, so
/// that two clocks that disagree are both wrong. `None` without any.
fn median(mut offsets: Vec<i64>) -> Option<i64> {
    offsets.sort_unstable();
    let middle = offsets.len() / 2;
    let upper = *offsets.get(middle)?;
    if offsets.len() % 2 == 1 {
        return Some(upper);
    }
    let lower = offsets[middle - 1];
    Some(i64::try_from((i128::from(lower) + i128::from(upper)) / 2).expect("a mean lies between two numbers"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_ages_with_the_monotonic_clock() {
        let then = Now { monotonic: Monotonic(1_000_000_000), wall: Wall(5_000) };
        let sample = ClockSample::new(then, Wall(8_000), Duration::from_millis(20));
        assert_eq!(sample.offset(then), 3_010);
        let later = Now { monotonic: Monotonic(3_000_000_000), wall: Wall(7_000) };
        assert_eq!(sample.offset(later), 3_010);
        let jumped = Now { wall: Wall(4_007_000), ..later };
        assert_eq!(sample.offset(jumped), -3_996_990, "our own jump shows at once");
    }

    #[test]
    fn clocks_at_the_ends_of_time_are_just_far_away() {
        let now = Now { monotonic: Monotonic(u64::MAX), wall: Wall(i64::MIN) };
        let sample = ClockSample::new(Now::default(), Wall(i64::MAX), Duration::MAX);
        assert_eq!(sample.offset(now), i64::MAX);
        assert_eq!(median(vec![i64::MAX, i64::MIN, i64::MAX, i64::MAX]), Some(i64::MAX));
    }

    #[test]
    fn one_wrong_clock_of_three_does_not_move_the_median() {
        assert_eq!(median(vec![0, 40, 31_536_000_000]), Some(40));
        assert_eq!(median(vec![0, 31_536_000_000]), Some(15_768_000_000), "of two, neither is right");
        assert_eq!(median(vec![]), None);
    }

    #[test]
    fn it_takes_a_majority_of_all_nodes_to_agree() {
        let year = 31_536_000_000;
        assert_eq!(agreed(vec![0], 1), Some(0));
        assert_eq!(agreed(vec![0, 40, year], 3), Some(40));
        assert_eq!(agreed(vec![0, 40], 3), Some(20));
        assert_eq!(agreed(vec![0, year], 3), None, "one is away, and one is wrong");
        assert_eq!(agreed(vec![0], 3), None);
        assert_eq!(agreed(vec![0, 0, year], 5), None);
        assert_eq!(agreed(vec![0, 0, 0, year], 5), Some(0));
    }
}
