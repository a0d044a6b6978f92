//! The committed offsets of a consumer group.
//!
//! Invariant: each partition has only its latest commit, and each topic has at least one partition.

use std::collections::BTreeMap;

use kauri_base::{
    codec::{Codec, CodecError, Decoder},
    ids::{GroupId, LeaderEpoch, LogIndex, Offset, PartitionIndex},
    time::Wall,
};

use crate::metadata::MetadataImage;

/// The encoded size of a committed offset with its partition, without metadata and retention.
const OFFSET_BYTES_MIN: usize = PartitionIndex::BYTES_MIN + Committed::BYTES_MIN;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offsets {
    by_topic: BTreeMap<Box<str>, BTreeMap<PartitionIndex, Committed>>,
    /// The encoded size, without the count of topics.
    bytes: usize,
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Committed {
        pub position: Position,
        /// The log index of the commit. An expiry that names another index is ignored.
        pub committed: LogIndex,
        pub at: Wall,
        /// The source's offset as a mirror last reported it, or -1. Other commits keep it.
        pub at_source: Offset,
        /// A mirror made this commit.
        pub is_copy: bool,
    }
}

/// Positions by topic.
pub type Positions = Vec<(Box<str>, Vec<(PartitionIndex, Position)>)>;

record! {
    /// The offset and metadata that a client commits for a partition.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Position {
        /// The partition's Raft group, which changes if the topic is deleted and created again.
        pub log: GroupId,
        /// The offset of the next record to read.
        pub offset: Offset,
        /// The leader epoch of the last consumed record.
        pub leader_epoch: LeaderEpoch,
        /// Opaque to the broker.
        pub metadata: Box<str>,
        /// Milliseconds from the commit until it may expire, in place of the broker's retention (OffsetCommit 2 to 4).
        pub retention_ms: Option<i64>,
    }
}

impl Committed {
    /// False if the offset's partition was deleted, even if the topic was created again. A Raft group id above the one
    /// in `image` counts as current, because ids only grow and this node's metadata may lag.
    pub fn is_current(&self, image: &MetadataImage, topic: &str, partition: PartitionIndex) -> bool {
        let now = image.topic_by_name(topic).and_then(|topic| topic.partition(partition));
        let log = self.position.log;
        now.map_or(!image.is_deleted(log), |now| now.group <= log)
    }
}

impl Offsets {
    pub fn get(&self, topic: &str, partition: PartitionIndex) -> Option<&Committed> {
        self.by_topic.get(topic)?.get(&partition)
    }

    /// Ordered by topic and partition.
    pub fn iter(&self) -> impl Iterator<Item = (&str, PartitionIndex, &Committed)> {
        self.by_topic.iter().flat_map(|(topic, partitions)| {
            partitions.iter().map(move |(partition, committed)| (&**topic, *partition, committed))
        })
    }

    pub fn is_empty(&self) -> bool {
        self.by_topic.is_empty()
    }

    pub(super) fn topic_count(&self) -> usize {
        self.by_topic.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// An upper bound on the bytes that these offsets add to the coordinator's snapshot.
    pub(super) fn bytes_of(topics: &Positions) -> usize {
        let positions = topics.iter().flat_map(|(_, partitions)| partitions);
        topics.iter().map(|(topic, _)| topic_bytes(topic)).sum::<usize>()
            + positions.map(|(_, position)| OFFSET_BYTES_MIN + position.optional_bytes()).sum::<usize>()
    }

    pub(super) fn commit(&mut self, topic: Box<str>, partition: PartitionIndex, mut committed: Committed) {
        self.bytes += OFFSET_BYTES_MIN + committed.position.optional_bytes();
        let topic_bytes = topic_bytes(&topic);
        let partitions = self.by_topic.entry(topic).or_default();
        if partitions.is_empty() {
            self.bytes += topic_bytes;
        }
        if !committed.is_copy
            && let Some(before) = partitions.get(&partition).filter(|it| it.position.log == committed.position.log)
        {
            committed.at_source = committed.at_source.max(before.at_source);
        }
        if let Some(before) = partitions.insert(partition, committed) {
            self.bytes -= OFFSET_BYTES_MIN + before.position.optional_bytes();
        }
    }

    pub(super) fn forget(&mut self, topic: &str, partition: PartitionIndex) {
        if let Some(partitions) = self.by_topic.get_mut(topic) {
            if let Some(before) = partitions.remove(&partition) {
                self.bytes -= OFFSET_BYTES_MIN + before.position.optional_bytes();
            }
            if partitions.is_empty() {
                self.bytes -= topic_bytes(topic);
                self.by_topic.remove(topic);
            }
        }
    }
}

impl Codec for Offsets {
    const BYTES_MIN: usize = 4;

    fn encode(&self, out: &mut Vec<u8>) {
        self.by_topic.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut offsets = Self::default();
        for _ in 0..from.count(6)? {
            let topic = from.text()?;
            for _ in 0..from.count(OFFSET_BYTES_MIN)? {
                offsets.commit(topic.into(), from.read()?, from.read()?);
            }
        }
        Ok(offsets)
    }
}

/// The encoded size of a topic without its partitions.
fn topic_bytes(topic: &str) -> usize {
    2 + topic.len() + 4
}

impl Position {
    /// The encoded size beyond [`Position::BYTES_MIN`].
    pub(super) fn optional_bytes(&self) -> usize {
        self.metadata.len() + self.retention_ms.map_or(0, |_| size_of::<i64>())
    }
}
