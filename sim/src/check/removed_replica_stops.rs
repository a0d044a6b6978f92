//! A removed replica sends its consumers back to the leader, even if it never learns of its removal.
//!
//! Otherwise those consumers would wait forever. The check sums how long a node keeps serving follower fetches after
//! the metadata drops its replica. Periods without responses do not count, because faults may delay any message.

use std::collections::BTreeMap;

use kauri_core::limits::FOLLOWER_HIBERNATION;

use crate::{
    failure::Failure,
    history::Partition,
    time::Span,
    world::{elastic::DISK_REPORT, node::node_id},
};

/// The interval between checks.
const PERIOD: Span = DISK_REPORT;
/// How long a removed replica may keep serving: its hibernation, 3 s to notice that the leader is silent, and a margin
/// for partial check periods and late messages.
const SERVES_MAX: Span = Span::seconds(FOLLOWER_HIBERNATION.as_secs() + 10);

/// A node, and a partition that it has served as a follower.
pub type Follower = (usize, Partition);

#[derive(Debug, Default)]
pub struct RemovedReplicaStops {
    /// Per follower, the number of responses so far and how long it has served since its removal.
    followers: BTreeMap<Follower, (u64, Span)>,
}

impl RemovedReplicaStops {
    /// `responses`: the successful responses that consumers have received from `follower` since the run began.
    pub fn observe(&mut self, follower: Follower, responses: u64, is_removed: bool) -> Result<(), Failure> {
        let (before, served) = self.followers.entry(follower).or_default();
        let has_served = std::mem::replace(before, responses) < responses;
        if !is_removed {
            *served = Span::ZERO;
        } else if has_served {
            *served += PERIOD;
        }
        if *served <= SERVES_MAX {
            return Ok(());
        }
        let (node, partition) = follower;
        let explanation =
            format!("node {} has served {partition} for {served} since its replica was removed", node_id(node));
        Err(Failure::new("removed_replica_stops", explanation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs two minutes of checks. `at` gives the response count and whether the replica is removed.
    fn observe_often(at: fn(u64) -> (u64, bool)) -> Result<(), Failure> {
        let mut check = RemovedReplicaStops::default();
        (0..60).map(at).try_for_each(|(responses, is_removed)| check.observe((1, Partition(3)), responses, is_removed))
    }

    #[test]
    fn a_removed_replica_that_keeps_serving_is_caught() {
        assert_eq!(observe_often(|observe| (observe, observe > 30)).unwrap_err().checker, "removed_replica_stops");
    }

    #[test]
    fn a_member_passes_and_so_does_a_replica_that_stops_or_comes_back() {
        assert_eq!(observe_often(|observe| (observe, false)), Ok(()));
        assert_eq!(observe_often(|observe| (observe.min(13), true)), Ok(()));
        assert_eq!(observe_often(|observe| (observe, observe % 10 > 0)), Ok(()));
    }
}
