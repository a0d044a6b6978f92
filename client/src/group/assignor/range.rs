//! The range assignor: members get consecutive partitions of each topic, and the first members get the remainder.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::wire::Str;

use super::{super::protocol::TopicPartition, Member, partitions_of};

pub(super) fn assign(members: &[Member], partitions: &BTreeMap<Str, i32>) -> Vec<BTreeSet<TopicPartition>> {
    let mut shares = vec![BTreeSet::new(); members.len()];
    for topic in partitions {
        let readers = shares.iter_mut().zip(members).filter(|(_, member)| member.topics.contains(topic.0));
        let mut readers: Vec<&mut BTreeSet<TopicPartition>> = readers.map(|(share, _)| share).collect();
        let count = readers.len();
        let mut topic_partitions = partitions_of(topic);
        let all = usize::try_from(*topic.1).unwrap_or_default();
        for (index, share) in readers.iter_mut().enumerate() {
            share.extend(topic_partitions.by_ref().take(all / count + usize::from(index < all % count)));
        }
    }
    shares
}
