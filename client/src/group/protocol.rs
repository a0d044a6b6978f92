//! Kafka's "consumer" protocol, which is opaque to the coordinator: ConsumerProtocolSubscription and
//! ConsumerProtocolAssignment, versions 0 to 3.
//!
//! Newer versions only append fields, so a decoder reads the fields that it knows and ignores the rest.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_protocol::{
    topic::TOPIC_NAME_BYTES_MAX,
    wire::{DecodeError, EncodeError, Reader, Str, Writer},
};

pub(crate) type TopicPartition = (Str, i32);

/// The protocol type that members name when they join.
pub(super) const PROTOCOL_TYPE: Str = Str::from_static("consumer");

const VERSION: i16 = 3;

/// A member's subscribed topics and owned partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Subscription {
    pub(super) topics: BTreeSet<Str>,
    /// Data that is specific to the assignor.
    pub(super) user_data: Option<Bytes>,
    pub(super) owned: BTreeSet<TopicPartition>,
    /// The generation in which `owned` was assigned; -1 if unknown.
    pub(super) generation: i32,
}

impl Subscription {
    pub(super) fn encode(&self) -> Result<Bytes, EncodeError> {
        let mut writer = Writer::new();
        writer.put_i16(VERSION);
        writer.put_length(Some(self.topics.len()), false)?;
        for topic in &self.topics {
            put_string(&mut writer, topic)?;
        }
        put_bytes(&mut writer, self.user_data.as_ref())?;
        put_partitions(&mut writer, &self.owned)?;
        writer.put_i32(self.generation);
        // No rack.
        writer.put_string_length(None, false)?;
        Ok(writer.into_bytes())
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let version = reader.i16()?;
        let count = reader.length(false)?.unwrap_or_default();
        reader.charge_array(count, 2, size_of::<Str>())?;
        let topics = (0..count).map(|_| string(&mut reader)).collect::<Result<_, _>>()?;
        let user_data = byte_string(&mut reader)?;
        let owned = if version >= 1 { read_partitions(&mut reader, usize::MAX)? } else { BTreeSet::new() };
        let generation = if version >= 2 { reader.i32()? } else { -1 };
        Ok(Self { topics, user_data, owned, generation })
    }
}

/// Encodes one member's assignment for SyncGroup.
pub(super) fn encode_assignment(
    partitions: &BTreeSet<TopicPartition>,
    user_data: Option<&Bytes>,
) -> Result<Bytes, EncodeError> {
    let mut writer = Writer::new();
    writer.put_i16(VERSION);
    put_partitions(&mut writer, partitions)?;
    put_bytes(&mut writer, user_data)?;
    Ok(writer.into_bytes())
}

/// The topics of a member's subscription.
pub(crate) fn decode_topics(bytes: Bytes) -> Result<BTreeSet<Str>, DecodeError> {
    Ok(Subscription::decode(bytes)?.topics)
}

/// Decodes a member's assignment. Empty bytes mean that the group's leader assigned it nothing.
pub(super) fn decode_assignment(bytes: Bytes) -> Result<BTreeSet<TopicPartition>, DecodeError> {
    decode_assignment_up_to(bytes, usize::MAX)
}

/// The user data of a member's assignment. Empty if it has none.
pub(super) fn decode_assignment_data(bytes: Bytes) -> Bytes {
    let mut reader = Reader::new(bytes);
    let partitions = reader.i16().and_then(|_| read_partitions(&mut reader, usize::MAX));
    partitions.and_then(|_| byte_string(&mut reader)).ok().flatten().unwrap_or_default()
}

/// As [`decode_assignment`], but ends after `count_max` partitions.
pub(crate) fn decode_assignment_up_to(bytes: Bytes, count_max: usize) -> Result<BTreeSet<TopicPartition>, DecodeError> {
    if bytes.is_empty() {
        return Ok(BTreeSet::new());
    }
    let mut reader = Reader::new(bytes);
    reader.i16()?;
    read_partitions(&mut reader, count_max)
}

/// Encodes the previous assignment and its generation (Kafka's StickyAssignorUserData, version 1). Eager members need
/// this because they own no partitions when they join.
pub(super) fn encode_sticky(owned: &BTreeSet<TopicPartition>, generation: i32) -> Result<Bytes, EncodeError> {
    let mut writer = Writer::new();
    put_partitions(&mut writer, owned)?;
    writer.put_i32(generation);
    Ok(writer.into_bytes())
}

pub(super) fn decode_sticky(bytes: Bytes) -> Result<(BTreeSet<TopicPartition>, i32), DecodeError> {
    let mut reader = Reader::new(bytes);
    let owned = read_partitions(&mut reader, usize::MAX)?;
    // Version 0 ends here.
    let generation = if reader.remaining() == 0 { -1 } else { reader.i32()? };
    Ok((owned, generation))
}

fn put_string(writer: &mut Writer, text: &Str) -> Result<(), EncodeError> {
    writer.put_string_length(Some(text.len()), false)?;
    writer.put_slice(text.as_bytes());
    Ok(())
}

fn put_bytes(writer: &mut Writer, bytes: Option<&Bytes>) -> Result<(), EncodeError> {
    writer.put_length(bytes.map(Bytes::len), false)?;
    writer.put_slice(bytes.map(Bytes::as_ref).unwrap_or_default());
    Ok(())
}

fn put_partitions(writer: &mut Writer, topic_partitions: &BTreeSet<TopicPartition>) -> Result<(), EncodeError> {
    let mut topics: BTreeMap<&Str, Vec<i32>> = BTreeMap::new();
    for (topic, partition) in topic_partitions {
        topics.entry(topic).or_default().push(*partition);
    }
    writer.put_length(Some(topics.len()), false)?;
    for (topic, partitions) in topics {
        put_string(writer, topic)?;
        writer.put_length(Some(partitions.len()), false)?;
        partitions.into_iter().for_each(|partition| writer.put_i32(partition));
    }
    Ok(())
}

fn string(reader: &mut Reader) -> Result<Str, DecodeError> {
    let length = reader.string_length(false)?.unwrap_or_default();
    Ok(reader.str(length)?.detached())
}

fn byte_string(reader: &mut Reader) -> Result<Option<Bytes>, DecodeError> {
    let length = reader.length(false)?;
    length.map(|length| reader.bytes(length)).transpose()
}

fn read_partitions(reader: &mut Reader, count_max: usize) -> Result<BTreeSet<TopicPartition>, DecodeError> {
    let mut partitions = BTreeSet::new();
    // Each iteration consumes bytes, so a wrong count cannot loop for long.
    for _ in 0..reader.length(false)?.unwrap_or_default() {
        let topic = string(reader)?;
        let count = reader.length(false)?.unwrap_or_default();
        reader.charge_array(count, 4, size_of::<TopicPartition>())?;
        for _ in 0..count {
            let partition = reader.i32()?;
            if partitions.len() == count_max {
                return Ok(partitions);
            }
            if topic.len() <= TOPIC_NAME_BYTES_MAX {
                partitions.insert((topic.clone(), partition));
            }
        }
    }
    Ok(partitions)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition_set(partitions: &[(&str, i32)]) -> BTreeSet<TopicPartition> {
        partitions.iter().map(|(topic, partition)| (Str::from(*topic), *partition)).collect()
    }

    #[test]
    fn subscriptions_round_trip() {
        let subscription = Subscription {
            topics: BTreeSet::from(["a".into(), "b".into()]),
            user_data: Some(Bytes::from_static(b"u")),
            owned: partition_set(&[("a", 0), ("a", 2), ("b", 1)]),
            generation: 7,
        };
        assert_eq!(Subscription::decode(subscription.encode().unwrap()), Ok(subscription));
    }

    #[test]
    fn version_0_subscriptions_decode() {
        let oldest = [&[0, 0][..], &[0, 0, 0, 1, 0, 1], b"a", &[0xff; 4]].concat();
        let subscription = Subscription::decode(oldest.into()).unwrap();
        assert_eq!(
            subscription,
            Subscription { topics: BTreeSet::from(["a".into()]), generation: -1, ..subscription.clone() }
        );
        assert!(subscription.owned.is_empty() && subscription.user_data.is_none());
    }

    #[test]
    fn assignments_have_the_layout_of_kafka() {
        let bytes = encode_assignment(&partition_set(&[("ab", 1), ("ab", 3)]), None).unwrap();
        let expected =
            [&[0, 3][..], &[0, 0, 0, 1, 0, 2], b"ab", &[0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 3], &[0xff; 4]].concat();
        assert_eq!(bytes, expected);
        assert_eq!(decode_assignment(bytes), Ok(partition_set(&[("ab", 1), ("ab", 3)])));
        assert_eq!(decode_assignment(Bytes::new()), Ok(BTreeSet::new()));
    }

    #[test]
    fn counts_larger_than_the_input_are_rejected() {
        let huge = [&[0, 3][..], &[0, 0, 0, 1, 0, 1], b"a", &[0x7f, 0xff, 0xff, 0xff, 0, 0]].concat();
        assert!(decode_assignment(huge.into()).is_err());
        let huge = [&[0, 3][..], &[0x7f, 0xff, 0xff, 0xff]].concat();
        assert!(Subscription::decode(huge.into()).is_err());
    }

    #[test]
    fn sticky_user_data_round_trips() {
        let owned = partition_set(&[("a", 0), ("b", 1)]);
        assert_eq!(decode_sticky(encode_sticky(&owned, 4).unwrap()), Ok((owned.clone(), 4)));
        let older = encode_sticky(&owned, 4).unwrap();
        assert_eq!(decode_sticky(older.slice(..older.len() - 4)), Ok((owned, -1)));
    }
}
