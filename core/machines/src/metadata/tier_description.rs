//! The object that describes a tiered partition, so that its records can be restored without its cluster.
//!
//! The layout is in docs/reference/segment-format.md. Invariant: a description may be outdated, so its offsets are only
//! lower bounds.

use kauri_base::{
    codec::Codec,
    ids::{GroupId, ImageVersion, LeaderEpoch, Offset},
};
use kauri_protocol::crc;

use super::{topic::Topic, topic_config};

const MAGIC: [u8; 3] = *b"KTD";
const VERSION: u8 = 1;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Description {
        pub topic: String,
        /// Of all partitions in their order, so that any description of a topic finds the objects of all.
        pub groups: Vec<GroupId>,
        /// The version of the metadata that `groups` and `configs` are from.
        pub version: ImageVersion,
        /// The values in force, sorted by name.
        pub configs: Vec<ConfigValue>,
        pub bounds: Bounds,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ConfigValue {
        pub name: String,
        pub value: String,
        pub is_override: bool,
    }

    /// What the objects of a partition cannot tell.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Bounds {
        /// Objects may still hold records before it, which are deleted.
        pub log_start: Offset,
        /// It shows that the newest objects are missing.
        pub uploaded_end: Offset,
        /// The batches before it were imported, and are committed even without a marker.
        pub imported_end: Offset,
        pub leader_epoch: LeaderEpoch,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DescriptionError {
    Damaged,
    NewerFormat,
}

impl Description {
    /// Follows the name of the partition's directory.
    pub const SUFFIX: &str = "-description";

    pub fn new(topic: &Topic, version: ImageVersion, bounds: Bounds) -> Self {
        let configs = topic.configs.describe().map(|config| ConfigValue {
            name: config.name.to_owned(),
            is_override: topic_config::find(config.name).is_some_and(|key| topic.configs.is_explicit(key)),
            value: config.value,
        });
        Self {
            topic: topic.name.as_str().to_owned(),
            groups: topic.partitions.iter().map(|partition| partition.group).collect(),
            version,
            configs: configs.collect(),
            bounds,
        }
    }

    pub fn to_object(&self) -> Vec<u8> {
        let mut object = MAGIC.to_vec();
        object.push(VERSION);
        self.encode(&mut object);
        let checksum = crc::of(&object);
        checksum.encode(&mut object);
        round_trip!(self, &object, |object| Self::from_object(object).ok());
        object
    }

    pub fn from_object(object: &[u8]) -> Result<Self, DescriptionError> {
        let (content, checksum) = object.split_last_chunk().ok_or(DescriptionError::Damaged)?;
        match content.strip_prefix(&MAGIC).filter(|_| crc::of(content) == u32::from_be_bytes(*checksum)) {
            Some([VERSION, rest @ ..]) => Self::from_bytes(rest).map_err(|_| DescriptionError::Damaged),
            Some([_, ..]) => Err(DescriptionError::NewerFormat),
            Some([]) | None => Err(DescriptionError::Damaged),
        }
    }
}
