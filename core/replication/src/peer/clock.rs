//! Compares the wall clocks of peers with the local one.
//!
//! Invariant: Raft's safety never depends on these clocks. A leader consults them before it deletes data by age, so
//! that one wrong clock deletes nothing. The nodes of one host share a clock, so it counts once.

use std::{collections::BTreeMap, time::Duration};

use kauri_base::{
    ids::NodeId,
    limits::CLOCK_ERROR_MAX,
    time::{Monotonic, Now, Wall},
};

use super::{Peers, guests::PeerRole};

/// A peer's wall clock reading, and the local monotonic time of the sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClockSample {
    wall: Wall,
    at: Monotonic,
}

impl ClockSample {
    /// Samples a frame that just arrived. Half of `round_trip` counts as its transit time.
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
    /// The local wall time, or the majority's time if the two differ by more than [`CLOCK_ERROR_MAX`]. `None` if no
    /// majority of clocks agrees, so that a single wrong clock cannot make data expire.
    pub fn agreed_wall(&self, now: Now) -> Option<Wall> {
        let offset = self.median_clock_offset(now)?;
        let is_wrong = Duration::from_millis(offset.unsigned_abs()) > CLOCK_ERROR_MAX;
        Some(if is_wrong { Wall(now.wall.0.saturating_add(offset)) } else { now.wall })
    }

    /// Sets the host of each registered member, as the id of one node on it. Empty if no member names a host. Returns
    /// whether that is a change.
    pub fn set_hosts(&mut self, hosts: BTreeMap<NodeId, NodeId>) -> bool {
        std::mem::replace(&mut self.hosts, hosts) != self.hosts
    }

    /// The median offset of the reachable hosts' wall clocks from the local one, in milliseconds. `None` unless a
    /// majority of all hosts is close to the median: with one host down, one wrong clock could otherwise move it.
    pub fn median_clock_offset(&self, now: Now) -> Option<i64> {
        let members = self.peers.iter().filter(|(_, peer)| peer.role == PeerRole::Member);
        let members = members.map(|(node, peer)| {
            // A node that has not registered may be on any host.
            let is_counted = self.detector.is_up(*node) && (self.hosts.is_empty() || self.hosts.contains_key(node));
            (*node, peer.clock.filter(|_| is_counted).map(|sample| sample.offset(now)))
        });
        let mut clocks: Vec<(NodeId, Option<i64>)> = [(self.own.node, Some(0))].into_iter().chain(members).collect();
        if !self.hosts.is_empty() {
            clocks.iter_mut().for_each(|(node, _)| *node = self.hosts.get(node).copied().unwrap_or(*node));
            clocks.sort_by_key(|(host, offset)| (*host, offset.is_none()));
            clocks.dedup_by_key(|(host, _)| *host);
        }
        agreed(clocks.iter().filter_map(|(_, offset)| *offset).collect(), clocks.len())
    }

    /// Estimates the time while no majority of clocks agrees: the last agreed time plus the time since. If none was
    /// ever agreed, the latest clock, because a late timestamp only keeps data longer; an early one deletes it too
    /// soon.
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

/// The median of offsets, if more than half of `clocks` are within [`CLOCK_ERROR_MAX`] of it.
fn agreed(offsets: Vec<i64>, clocks: usize) -> Option<i64> {
    let median = median(offsets.clone())?;
    let agrees = |offset: &&i64| Duration::from_millis(offset.abs_diff(median)) <= CLOCK_ERROR_MAX;
    (offsets.iter().filter(agrees).count() * 2 > clocks).then_some(median)
}

/// The median of clock offsets, to which the caller has added ours (0); `None` if empty. For an even count, the mean of
/// the middle two, so that neither of two disagreeing clocks is trusted.
fn median(mut offsets: Vec<i64>) -> Option<i64> {
    offsets.sort_unstable();
    let middle = offsets.len() / 2;
    let upper = *offsets.get(middle)?;
    if offsets.len() % 2 == 1 {
        return Some(upper);
    }
    let lower = offsets[middle - 1];
    Some(i64::try_from((i128::from(lower) + i128::from(upper)) / 2).expect("the mean of two i64 values fits an i64"))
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
        assert_eq!(sample.offset(jumped), -3_996_990, "a local clock jump changes the offset at once");
    }

    #[test]
    fn extreme_clock_values_do_not_overflow() {
        let now = Now { monotonic: Monotonic(u64::MAX), wall: Wall(i64::MIN) };
        let sample = ClockSample::new(Now::default(), Wall(i64::MAX), Duration::MAX);
        assert_eq!(sample.offset(now), i64::MAX);
        assert_eq!(median(vec![i64::MAX, i64::MIN, i64::MAX, i64::MAX]), Some(i64::MAX));
    }

    #[test]
    fn one_wrong_clock_of_three_does_not_move_the_median() {
        assert_eq!(median(vec![0, 40, 31_536_000_000]), Some(40));
        assert_eq!(median(vec![0, 31_536_000_000]), Some(15_768_000_000), "the median of two clocks is their mean");
        assert_eq!(median(vec![]), None);
    }

    #[test]
    fn it_takes_a_majority_of_all_nodes_to_agree() {
        let year = 31_536_000_000;
        assert_eq!(agreed(vec![0], 1), Some(0));
        assert_eq!(agreed(vec![0, 40, year], 3), Some(40));
        assert_eq!(agreed(vec![0, 40], 3), Some(20));
        assert_eq!(agreed(vec![0, year], 3), None, "two clocks that disagree yield no agreed time");
        assert_eq!(agreed(vec![0], 3), None);
        assert_eq!(agreed(vec![0, 0, year], 5), None);
        assert_eq!(agreed(vec![0, 0, 0, year], 5), Some(0));
    }
}
