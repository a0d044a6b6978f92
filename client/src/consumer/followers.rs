//! The followers that leaders have sent this consumer to (KIP-392).
//!
//! Invariant: a failing follower never stalls a partition: after an error the consumer fetches from the leader. If a
//! follower is unreachable, the consumer also omits its rack for a while, or the leader would redirect it again.

use std::{collections::BTreeMap, time::Duration};

use kauri_protocol::wire::Str;

use super::{config::ConsumerConfig, session::TopicPartition};
use crate::{cluster::Cluster, io::Monotonic, metadata::PartitionLeader};

/// How long a redirect to a follower lasts before the leader is used again, as in Kafka's consumer.
const REDIRECT_LIFETIME: Duration = Duration::from_secs(300);
/// A follower without a ready connection for this long counts as unreachable.
const CONNECT_MAX: Duration = Duration::from_secs(3);
/// After a follower was unreachable, fetches omit the rack for this long, so that leaders serve them.
const SUSPENSION: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Followers {
    redirects: BTreeMap<TopicPartition, Redirect>,
    /// Followers without a ready connection, and since when.
    connecting: BTreeMap<i32, Monotonic>,
    suspended_until: Monotonic,
}

#[derive(Debug)]
struct Redirect {
    follower: i32,
    /// The redirect is valid only under this leader.
    leader: PartitionLeader,
    until: Monotonic,
}

impl Followers {
    /// The rack for a request; empty for none.
    pub(super) fn rack(&self, now: Monotonic, config: &ConsumerConfig) -> Str {
        config.rack.as_deref().filter(|_| now >= self.suspended_until).map(Str::from).unwrap_or_default()
    }

    /// The node to fetch a partition from.
    pub(super) fn replica(&mut self, now: Monotonic, partition: &TopicPartition, leader: PartitionLeader) -> i32 {
        match self.redirects.get(partition) {
            Some(redirect) if redirect.leader == leader && now < redirect.until => redirect.follower,
            Some(_) | None => {
                self.leave(partition);
                leader.node
            }
        }
    }

    pub(super) fn has(&self, partition: &TopicPartition) -> bool {
        self.redirects.contains_key(partition)
    }

    /// Applies the preferred read replica of a response.
    pub(super) fn redirect(
        &mut self,
        now: Monotonic,
        partition: &TopicPartition,
        leader: PartitionLeader,
        follower: i32,
    ) {
        if follower == leader.node || now < self.suspended_until {
            return self.leave(partition);
        }
        self.redirects.insert(partition.clone(), Redirect { follower, leader, until: now + REDIRECT_LIFETIME });
    }

    /// Fetches the partition from its leader again.
    pub(super) fn leave(&mut self, partition: &TopicPartition) {
        self.redirects.remove(partition);
    }

    /// Fetches all partitions from their leaders for the next [`SUSPENSION`].
    pub(super) fn suspend(&mut self, now: Monotonic) {
        *self = Self { suspended_until: now + SUSPENSION, ..Self::default() };
    }

    /// Suspends follower fetching if a follower is not in the metadata, or has had no connection for too long.
    pub(super) fn check_reachable(&mut self, now: Monotonic, cluster: &mut Cluster) {
        let before = std::mem::take(&mut self.connecting);
        let mut is_reachable = true;
        for &Redirect { follower, .. } in self.redirects.values() {
            if !cluster.metadata().nodes.contains_key(&follower) {
                is_reachable = false;
            } else if !cluster.is_throttled(follower) && !cluster.prepare(follower) {
                let since = before.get(&follower).copied().unwrap_or(now);
                is_reachable &= now < since + CONNECT_MAX;
                self.connecting.insert(follower, since);
            }
        }
        if !is_reachable {
            self.suspend(now);
            cluster.refresh_metadata();
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.connecting.values().min().map(|since| *since + CONNECT_MAX)
    }
}
