//! A topic as a fetch names it: by id from version 13 on (KIP-516), by name before.
//!
//! Invariant: a fetch by id never returns records of another topic, even one recreated under the same name.

use kauri_protocol::{
    error::ErrorCode,
    wire::{Str, Uuid},
};

use crate::{
    ids::TopicId,
    metadata::{MetadataImage, Topic},
};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TopicKey {
    Name(Str),
    Id(TopicId),
}

impl TopicKey {
    pub(crate) fn new(version: i16, name: Str, id: Uuid) -> Self {
        if Self::is_id(version) { Self::Id(TopicId(id)) } else { Self::Name(name) }
    }

    pub(crate) fn is_id(version: i16) -> bool {
        version >= 13
    }

    /// Copies the name, so that it does not keep the request's frame alive.
    pub(crate) fn detached(self) -> Self {
        match self {
            Self::Name(name) => Self::Name(name.detached()),
            Self::Id(id) => Self::Id(id),
        }
    }

    /// The heap memory that the key takes in a session.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Name(name) => name.len(),
            Self::Id(_) => 0,
        }
    }

    pub(crate) fn find<'a>(&self, image: &'a MetadataImage) -> Result<&'a Topic, ErrorCode> {
        match self {
            Self::Name(name) => image.topic_by_name(name).ok_or(ErrorCode::UnknownTopicOrPartition),
            Self::Id(id) => image.topic(*id).ok_or(ErrorCode::UnknownTopicId),
        }
        .map(AsRef::as_ref)
    }

    /// The name and id fields of a response.
    pub(crate) fn into_fields(self) -> (Str, Uuid) {
        match self {
            Self::Name(name) => (name, Uuid::ZERO),
            Self::Id(id) => (Str::default(), id.0),
        }
    }
}
