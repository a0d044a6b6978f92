//! The subscriptions and assignments of classic consumers in Kafka's encoding, which a coordinator reads in an upgrade.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_core::codec::{CodecError, Decoder, Encode};
use kauri_protocol::{
    Str,
    messages::{join_group::JoinGroupResponseMember, sync_group::SyncGroupRequestAssignment},
};

use super::requests::{NamedPartitions, by_topic};

pub(in crate::workload) fn subscription(topics: &[Str], owned: &NamedPartitions) -> Bytes {
    let mut out = Vec::new();
    out.put_i16(1);
    out.put_count(topics.len());
    topics.iter().for_each(|topic| out.put_text(topic));
    out.put_i32(-1);
    put_partitions(&mut out, owned);
    out.into()
}

pub(super) fn parse_assignment(bytes: &[u8]) -> Result<NamedPartitions, CodecError> {
    let mut from = Decoder::new(bytes);
    if bytes.is_empty() { Ok(NamedPartitions::new()) } else { from.i16().and_then(|_| partitions(&mut from)) }
}

/// Deals the partitions out in turn. As in a cooperative rebalance, one that another member owns goes to nobody.
pub(super) fn assign(
    members: &[JoinGroupResponseMember],
    all: &NamedPartitions,
) -> Result<Vec<SyncGroupRequestAssignment>, CodecError> {
    let mut owners = BTreeMap::new();
    for (index, member) in members.iter().enumerate() {
        let mut from = Decoder::new(&member.metadata);
        let _before_owned = (from.i16()?, from.list(2, Decoder::text)?, from.i32()?);
        owners.extend(partitions(&mut from)?.into_iter().map(|partition| (partition, index)));
    }
    let assignment = |(index, member): (usize, &JoinGroupResponseMember)| {
        let share = all.iter().skip(index).step_by(members.len());
        let free = share.filter(|partition| owners.get(partition).is_none_or(|owner| *owner == index));
        let mut out = vec![0, 0];
        put_partitions(&mut out, &free.cloned().collect());
        out.put_i32(-1);
        SyncGroupRequestAssignment { member_id: member.member_id.clone(), assignment: out.into() }
    };
    Ok(members.iter().enumerate().map(assignment).collect())
}

fn put_partitions(out: &mut Vec<u8>, partitions: &NamedPartitions) {
    let topics = by_topic(partitions.iter().cloned());
    out.put_count(topics.len());
    for (topic, indexes) in topics {
        out.put_text(&topic);
        out.put_count(indexes.len());
        indexes.into_iter().for_each(|index| out.put_i32(index));
    }
}

fn partitions(from: &mut Decoder<'_>) -> Result<NamedPartitions, CodecError> {
    let topics = from.list(6, |from| Ok((Str::from(from.text()?), from.list(4, Decoder::i32)?)))?;
    Ok(topics.into_iter().flat_map(|(topic, indexes)| indexes.into_iter().map(move |it| (topic.clone(), it))).collect())
}
