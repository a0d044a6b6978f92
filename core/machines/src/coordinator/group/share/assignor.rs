//! The assignor of share groups.
//!
//! A partition waits while all of its members are busy, so it gets many. Each pair of a member and a partition costs
//! replicated state, and a visit by every fetch of that member, so large groups get fewer.
//!
//! Invariant, among topics with the same subscribers: every member gets a partition, and the members' numbers of
//! partitions differ by at most one, in each topic and in total. The pairs grow with members plus partitions.

use crate::coordinator::group::managed::{
    assignors::Input,
    member::{Partition, Partitions},
};

/// The pairs of a group, as far as that gives a partition from [`SHARING_MIN`] to [`SHARING_MAX`] members.
const PAIRS: usize = 2048;
const SHARING_MIN: usize = 4;
const SHARING_MAX: usize = 32;
/// The pairs beyond which a partition gets fewer than [`SHARING_MIN`] members.
const PAIRS_MAX: usize = 32_768;
/// The pairs that may be added so that every member has a partition of each of its topics.
const TOPIC_PAIRS_MAX: usize = 8192;

/// The target of each member. Only partitions that are `is_ready` are assigned.
pub(in crate::coordinator::group) fn assign(
    input: &Input<'_>,
    is_ready: impl Fn(Partition) -> bool,
) -> Vec<Partitions> {
    let mut targets = vec![Partitions::new(); input.members.len()];
    let counts = input.pools.iter().flat_map(|pool| &pool.topics).map(|(_, count)| *count as usize);
    let (topics, total) = (counts.clone().count(), counts.sum::<usize>());
    let mut turn = 0;
    for pool in &input.pools {
        let partitions: Vec<Partition> = pool.partitions().filter(|partition| is_ready(*partition)).collect();
        let members = pool.members.len();
        for topic in partitions.chunk_by(|one, next| one.0 == next.0) {
            let wanted = (PAIRS / total).clamp(SHARING_MIN, SHARING_MAX).min(PAIRS_MAX / total);
            let for_topic = members.min(TOPIC_PAIRS_MAX / topics).div_ceil(topic.len());
            let sharing = wanted.max(for_topic).clamp(members.div_ceil(partitions.len()), members);
            for partition in topic.iter().flat_map(|partition| std::iter::repeat_n(*partition, sharing)) {
                targets[pool.members[turn % members]].insert(partition);
                turn += 1;
            }
        }
    }
    targets
}
