//! Partition assignors, which the leader of a consumer group runs.
//!
//! Assignment is a pure function of members and partitions. Invariant: each partition of a subscribed topic goes to
//! exactly one subscriber. A cooperative assignment withholds a partition until its previous owner has revoked it.

mod range;
mod round_robin;
mod sticky;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::Bytes;
use kauri_protocol::wire::Str;

use super::protocol::{Subscription, TopicPartition, decode_sticky};

/// Kafka's assignment strategies. They interoperate with members that use other clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Assignor {
    /// Consecutive partitions of each topic. A member gets the same partitions of topics with equal partition counts.
    Range,
    /// Round-robin over the partitions of all topics.
    RoundRobin,
    /// As even as possible, with few moves. All members stop during a rebalance.
    Sticky,
    /// As `Sticky`, but members revoke only the partitions that move, and keep reading the others (KIP-429).
    CooperativeSticky,
}

impl Assignor {
    /// The protocol name in JoinGroup, which Kafka's Java client uses too.
    pub const fn name(self) -> Str {
        Str::from_static(match self {
            Self::Range => "range",
            Self::RoundRobin => "roundrobin",
            Self::Sticky => "sticky",
            Self::CooperativeSticky => "cooperative-sticky",
        })
    }

    /// Whether members keep their partitions while the group rebalances.
    pub const fn is_cooperative(self) -> bool {
        match self {
            Self::Range | Self::RoundRobin | Self::Sticky => false,
            Self::CooperativeSticky => true,
        }
    }
}

/// An assignment strategy of the application; see [`Subscribe::assignor`](crate::Subscribe::assignor).
///
/// It is cooperative (KIP-429): a partition that moves is withheld until its owner has revoked it, and the group then
/// rebalances again. The methods run while the subscription is locked, so they must be quick and must not use it.
pub trait CustomAssignor: fmt::Debug + Send + Sync + 'static {
    /// The protocol name, which all members of the group must share.
    fn name(&self) -> Str;

    /// The bytes that this member sends whenever it joins. The leader gets them as [`Member::user_data`].
    fn user_data(&self) -> Bytes {
        Bytes::new()
    }

    /// Runs on the group's leader. `partitions` has the partition count of each subscribed topic that exists.
    ///
    /// Returns the owner of each partition as an index into `members`. A partition is not read if it is left out, or
    /// if its owner does not exist or does not subscribe to its topic.
    fn assign(&self, members: &[Member], partitions: &BTreeMap<Str, i32>) -> BTreeMap<(Str, i32), usize>;

    /// Runs on the leader after [`CustomAssignor::assign`]: the bytes that a member gets with its partitions.
    fn assignment_data(&self, _member_id: &Str) -> Bytes {
        Bytes::new()
    }

    /// Runs on each member after each rebalance, with its [`CustomAssignor::assignment_data`], which may be malformed.
    fn on_assignment(&self, _data: Bytes) {}
}

/// A member as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The member id that the coordinator has assigned.
    pub id: Str,
    /// Set for a static member.
    pub instance_id: Option<Str>,
    /// The topics that it subscribes to.
    pub topics: BTreeSet<Str>,
    /// The member's current or previous assignment, from `generation`.
    pub owned: BTreeSet<(Str, i32)>,
    /// If two members claim a partition in `owned`, the claim with the higher generation is the newer one.
    pub generation: i32,
    /// See [`CustomAssignor::user_data`]. It comes from another process, and may be malformed.
    pub user_data: Bytes,
}

impl Member {
    pub(super) fn new(assignor: Assignor, id: Str, instance_id: Option<Str>, subscription: Subscription) -> Self {
        let Subscription { topics, user_data, owned, generation } = subscription;
        let user_data = user_data.unwrap_or_default();
        let (owned, generation) = match assignor {
            // If the user data is malformed, treat the member as having had no partitions.
            Assignor::Sticky => decode_sticky(user_data.clone()).unwrap_or((BTreeSet::new(), -1)),
            Assignor::Range | Assignor::RoundRobin | Assignor::CooperativeSticky => (owned, generation),
        };
        Self { id, instance_id, topics, owned, generation, user_data }
    }
}

/// Returns each member's assignment. `partitions` has the partition count of each existing topic.
pub(super) fn assign(
    assignor: Assignor,
    mut members: Vec<Member>,
    partitions: &BTreeMap<Str, i32>,
) -> BTreeMap<Str, BTreeSet<TopicPartition>> {
    // Sort static members first, by instance id, so that they get the same partitions in every generation.
    members.sort_by(|a, b| {
        let rank = |member: &Member| (Reverse(member.instance_id.is_some()), member.instance_id.clone());
        rank(a).cmp(&rank(b)).then_with(|| a.id.cmp(&b.id))
    });
    let mut shares = match assignor {
        Assignor::Range => range::assign(&members, partitions),
        Assignor::RoundRobin => round_robin::assign(&members, partitions),
        Assignor::Sticky | Assignor::CooperativeSticky => sticky::assign(&members, partitions),
    };
    if assignor.is_cooperative() {
        withhold_owned_partitions(&members, &mut shares);
    }
    members.into_iter().map(|member| member.id).zip(shares).collect()
}

/// As [`assign`], with an assignor of the application.
pub(super) fn assign_custom(
    assignor: &dyn CustomAssignor,
    mut members: Vec<Member>,
    partitions: &BTreeMap<Str, i32>,
) -> BTreeMap<Str, BTreeSet<TopicPartition>> {
    members.sort_by(|a, b| a.id.cmp(&b.id));
    let owners = assignor.assign(&members, partitions);
    let mut shares = vec![BTreeSet::new(); members.len()];
    for partition in partitions.iter().flat_map(partitions_of) {
        let reads = |owner: &&usize| members.get(**owner).is_some_and(|member| member.topics.contains(&partition.0));
        if let Some(owner) = owners.get(&partition).filter(reads) {
            shares[*owner].insert(partition);
        }
    }
    withhold_owned_partitions(&members, &mut shares);
    members.into_iter().map(|member| member.id).zip(shares).collect()
}

/// Withholds partitions that another member still owns. That member revokes them, which causes a second rebalance.
fn withhold_owned_partitions(members: &[Member], shares: &mut [BTreeSet<TopicPartition>]) {
    let mut owners: BTreeMap<&TopicPartition, Vec<usize>> = BTreeMap::new();
    for (index, member) in members.iter().enumerate() {
        member.owned.iter().for_each(|partition| owners.entry(partition).or_default().push(index));
    }
    for (index, share) in shares.iter_mut().enumerate() {
        share.retain(|partition| owners.get(partition).is_none_or(|owners| owners.iter().all(|owner| *owner == index)));
    }
}

/// All partitions of a topic.
fn partitions_of<'a>((topic, count): (&'a Str, &'a i32)) -> impl Iterator<Item = TopicPartition> + use<'a> {
    (0..*count).map(|partition| (topic.clone(), partition))
}

#[cfg(test)]
mod tests;
