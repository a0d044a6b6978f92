//! The round-robin assignor: each partition goes to the next member that subscribes to its topic.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::wire::Str;

use super::{super::protocol::TopicPartition, Member, partitions_of};

pub(super) fn assign(members: &[Member], partitions: &BTreeMap<Str, i32>) -> Vec<BTreeSet<TopicPartition>> {
    let mut shares = vec![BTreeSet::new(); members.len()];
    let mut turn = (0..members.len()).cycle();
    for topic in partitions {
        if !members.iter().any(|member| member.topics.contains(topic.0)) {
            continue;
        }
        for partition in partitions_of(topic) {
            let next = turn.by_ref().find(|index| members[*index].topics.contains(topic.0));
            shares[next.expect("every topic to assign has a subscriber")].insert(partition);
        }
    }
    shares
}
