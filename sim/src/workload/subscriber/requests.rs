//! The requests of a subscriber that do not depend on its membership.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    Str,
    messages::{MetadataRequest, metadata::MetadataRequestTopic},
};

/// Partitions by the names of their topics.
pub(super) type NamedPartitions = BTreeSet<(Str, i32)>;

pub(super) fn by_topic<T>(items: impl Iterator<Item = (Str, T)>) -> BTreeMap<Str, Vec<T>> {
    let mut topics: BTreeMap<Str, Vec<T>> = BTreeMap::new();
    items.for_each(|(topic, item)| topics.entry(topic).or_default().push(item));
    topics
}

pub(super) fn metadata(topics: &[Str]) -> MetadataRequest {
    let topics = topics.iter().map(|name| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() });
    MetadataRequest { topics: Some(topics.collect()), allow_auto_topic_creation: false, ..Default::default() }
}
