//! Which of the usual partitioners can have placed the keys of a partition.
//!
//! State by key is right only if each key has one partition. Invariant: the set only shrinks, and never becomes empty.
//! A key that would empty it shows that the topic has grown, or that its producers disagree.

use kauri_client::partition_of_key;

use super::OffsetMetadata;
use crate::{Error, Result, topology::Input};

/// The partition of a key among so many: by Kafka's Java client, by librdkafka, and by Sarama.
const ALL: [fn(&[u8], i32) -> i32; 3] = [
    partition_of_key,
    |key, count| {
        let bit = |crc: u32, _| (crc >> 1) ^ (0xedb8_8320 * (crc & 1));
        (!key.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), bit)) % count.cast_unsigned())
            .cast_signed()
    },
    |key, count| {
        let fnv = key.iter().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
        (fnv.cast_signed() % count).abs()
    },
];

/// A bit for each of [`ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Partitioners(u8);

impl Partitioners {
    pub(super) const NONE: Self = Self(0);
    pub(crate) const JAVA: Self = Self(1);
    pub(crate) const KNOWN: Self = Self(7);

    /// Whether a partition's keys may be where a repartition would put them, as far as its task has committed.
    pub(crate) fn may_be_java(metadata: OffsetMetadata<'_>) -> bool {
        Self::JAVA.0 & Self::committed(metadata) != 0
    }

    /// Those that the keys before the committed offset have left, if there are any.
    fn left_by(self, metadata: OffsetMetadata<'_>) -> Self {
        Some(Self(self.0 & Self::committed(metadata))).filter(|left| *left != Self::NONE).unwrap_or(self)
    }

    pub(super) fn word(self) -> String {
        format!(" partitioners={}", self.0)
    }

    /// Keeps those that put the key into this partition. Returns false, and changes nothing, if none does.
    fn narrow(&mut self, key: &[u8], partition: i32, count: i32) -> bool {
        // Some clients take an empty key for none.
        let fits = |index: &usize| {
            self.0 >> index & 1 == 1
                && (count == 1 || ALL[*index](key, count) == partition || key.is_empty() && *index > 0)
        };
        let left = (0..ALL.len()).filter(fits).fold(0, |bits, index| bits | 1 << index);
        self.0 = if left == 0 { self.0 } else { left };
        left != 0
    }

    fn misplaced(Input { topic, partitioners, .. }: &Input, partition: i32, offset: i64) -> Error {
        Error::Topics(if *partitioners == Some(Self::JAVA) {
            format!(
                "topic {topic} is joined by key, but the key at offset {offset} of its partition {partition} belongs in \
                 another, so it would miss its matches. Write the topic with the partitioner of Kafka's Java client \
                 (librdkafka: partitioner=murmur2_random) and with the same bytes for a key as its codec writes (JSON: \
                 no spaces, the same fields in the same order), or repartition it before the join. If all joined \
                 topics place their keys in the same other way, declare that with Topic::own_partitioner"
            )
        } else {
            format!(
                "topic {topic} has state by key, but none of the usual partitioners explains its partition {partition} \
                 up to offset {offset}: the topic has grown, or its producers disagree with each other or with a \
                 repartition that was removed, or they spell JSON keys otherwise than the codec, so a key may have \
                 state in two tasks. Repartition it before the store. If each key has one partition, declare that \
                 with Topic::own_partitioner"
            )
        })
    }

    fn other_schema(Input { topic, .. }: &Input, partition: i32, offset: i64) -> Error {
        Error::Topics(format!(
            "topic {topic} has state by key, but the key at offset {offset} of its partition {partition} has another \
             schema than those before it, so it may have state in another task. Repartition the topic before the store. \
             If each key has one partition, as with the sources of Kauri Connect, declare that with Topic::own_partitioner"
        ))
    }

    fn committed(metadata: OffsetMetadata<'_>) -> u8 {
        metadata.get("partitioners").and_then(|bits| bits.parse().ok()).unwrap_or(Self::KNOWN.0)
    }
}

/// What the keys of one input partition have shown so far.
pub(super) struct Placement {
    /// Those that explain all keys.
    left: Partitioners,
    /// The partition count of the topic.
    count: i32,
    /// The id of the keys' schema, if they have one.
    key_schema: Option<u32>,
}

impl Placement {
    pub(super) fn new(allowed: Partitioners, count: i32, metadata: OffsetMetadata<'_>) -> Self {
        let key_schema = metadata.get("key-schema").and_then(|id| id.parse().ok());
        Self { left: allowed.left_by(metadata), count, key_schema }
    }

    /// Refuses a key that may have state in another task.
    pub(super) fn check(&mut self, key: &[u8], input: &Input, partition: i32, offset: i64) -> Result<()> {
        if input.has_key_schemas
            && self.count > 1
            && let Some(id) = schema_id(key)
            && *self.key_schema.get_or_insert(id) != id
        {
            return Err(Partitioners::other_schema(input, partition, offset));
        }
        let normal = input.normal_key.as_ref().and_then(|normal_key| normal_key(key));
        if !self.left.narrow(normal.as_deref().unwrap_or(key), partition, self.count) {
            return Err(Partitioners::misplaced(input, partition, offset));
        }
        Ok(())
    }

    pub(super) fn words(&self) -> String {
        let mut words = self.left.word();
        words.extend(self.key_schema.map(|id| format!(" key-schema={id}")));
        words
    }
}

/// A registry's codecs write a zero, and then the id.
fn schema_id(key: &[u8]) -> Option<u32> {
    let id = u32::from_be_bytes(*key.strip_prefix(&[0])?.first_chunk()?);
    (id > 0).then_some(id)
}

#[cfg(test)]
mod tests {
    /// The check values of CRC-32 and of FNV-1a.
    #[test]
    fn the_hashes_are_those_of_librdkafka_and_sarama() {
        assert_eq!(super::ALL[1](b"123456789", 1_000_000), (0xcbf4_3926_u32 % 1_000_000) as i32);
        assert_eq!(super::ALL[2](b"foobar", 1_000_000), (0xbf9c_f968_u32.cast_signed() % 1_000_000).abs());
    }
}
