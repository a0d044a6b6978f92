//! Kafka's `ConsumerProtocolSubscription` and `ConsumerProtocolAssignment`, which classic consumers exchange.
//!
//! A classic group treats them as opaque, except that offsets of subscribed topics must be neither deleted nor expired
//! (KIP-211, KIP-496). A consumer group reads and writes them for its classic members. Newer versions only append
//! fields, so unknown ones are ignored.

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::PartitionIndex,
    limits::CLUSTER_PARTITIONS_MAX,
};

use super::member::Profile;

/// The protocol type of consumers.
pub(super) const CONSUMER: &str = "consumer";
/// The topic names in the different subscriptions of one group. A name costs far more than its bytes.
pub(super) const NAMES_MAX: usize = 100_000;

pub(super) type NamedPartitions<'a> = BTreeSet<(&'a str, PartitionIndex)>;

#[derive(Debug)]
pub(super) struct ClassicSubscription<'a> {
    pub(super) topics: Vec<&'a str>,
    /// Empty unless the member rebalances cooperatively.
    pub(super) owned: NamedPartitions<'a>,
    pub(super) rack: Option<&'a str>,
}

/// The topics of a subscription; `None` if the bytes are malformed.
pub(super) fn topics(metadata: &[u8]) -> Option<Vec<&str>> {
    let mut from = Decoder::new(metadata);
    from.i16().and_then(|_| names(&mut from)).ok()
}

/// The subscription of a member's preferred protocol; `None` if the bytes are malformed.
pub(super) fn parse(profile: &Profile) -> Option<ClassicSubscription<'_>> {
    let mut from = Decoder::new(&profile.protocols.first()?.metadata);
    let (version, topics) = (from.i16().ok()?, names(&mut from).ok()?);
    user_data(&mut from).ok()?;
    let owned = if version >= 1 { partitions(&mut from).ok()? } else { NamedPartitions::new() };
    // A null rack has the length -1, which reads as a text that is cut off.
    let rack = if version >= 3 { from.i32().and_then(|_generation| from.text()).ok() } else { None };
    Some(ClassicSubscription { topics, owned, rack: rack.filter(|rack| !rack.is_empty()) })
}

/// The partitions of an assignment; `None` if the bytes are malformed, or have user data for the member's assignor.
pub(super) fn parse_assignment(assignment: &[u8]) -> Option<NamedPartitions<'_>> {
    if assignment.is_empty() {
        return Some(NamedPartitions::new());
    }
    let mut from = Decoder::new(assignment);
    let partitions = from.i16().and_then(|_| partitions(&mut from)).ok()?;
    user_data(&mut from).ok()?.is_empty().then_some(partitions)
}

/// An assignment in version 0, which has all the fields of the later ones.
pub(super) fn encode_assignment(partitions: &NamedPartitions<'_>) -> Bytes {
    let partitions: Vec<_> = partitions.iter().collect();
    let topics = || partitions.chunk_by(|one, next| one.0 == next.0);
    let mut out = Vec::new();
    out.put_i16(0);
    out.put_count(topics().count());
    for topic in topics() {
        out.put_text(topic[0].0);
        out.put_count(topic.len());
        topic.iter().for_each(|(_, index)| out.put_i32(index.0));
    }
    out.put_i32(-1);
    out.into()
}

fn names<'a>(from: &mut Decoder<'a>) -> Result<Vec<&'a str>, CodecError> {
    let count = Some(from.count(2)?).filter(|count| *count <= NAMES_MAX);
    (0..count.ok_or(CodecError::Value("the number of topics"))?).map(|_| from.text()).collect()
}

fn user_data<'a>(from: &mut Decoder<'a>) -> Result<&'a [u8], CodecError> {
    let length = from.i32()?;
    from.take(usize::try_from(length).unwrap_or(0))
}

fn partitions<'a>(from: &mut Decoder<'a>) -> Result<NamedPartitions<'a>, CodecError> {
    let mut partitions = NamedPartitions::new();
    for _ in 0..from.count(6)? {
        let topic = from.text()?;
        // No topic has a longer name. Comparing one for each partition would take long.
        let is_legal = topic.len() <= usize::from(u8::MAX);
        let count = Some(from.count(4)?).filter(|count| partitions.len() + count <= CLUSTER_PARTITIONS_MAX);
        for _ in 0..count.ok_or(CodecError::Value("the number of partitions"))? {
            partitions.extend(Some((topic, from.read()?)).filter(|_| is_legal));
        }
    }
    Ok(partitions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topics_come_first_in_every_version() {
        let subscription = [&[0, 3][..], &[0, 0, 0, 2, 0, 1], b"a", &[0, 2], b"bc", &[0xff; 9]].concat();
        assert_eq!(topics(&subscription), Some(vec!["a", "bc"]));
        assert_eq!(topics(&subscription[..10]), None);
        assert_eq!(topics(&[]), None);
    }
}
