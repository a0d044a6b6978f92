//! The requests of a subscriber that do not depend on its membership.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    Str,
    messages::{
        IncrementalAlterConfigsRequest, MetadataRequest,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
        metadata::MetadataRequestTopic,
    },
};

/// Partitions by the names of their topics.
pub(super) type Named = BTreeSet<(Str, i32)>;

/// The type of resource that has the configurations of groups.
const GROUP: i8 = 32;

pub(super) fn by_topic<T>(items: impl Iterator<Item = (Str, T)>) -> BTreeMap<Str, Vec<T>> {
    let mut topics: BTreeMap<Str, Vec<T>> = BTreeMap::new();
    items.for_each(|(topic, item)| topics.entry(topic).or_default().push(item));
    topics
}

pub(super) fn set_session_timeout(group: Str, milliseconds: i32) -> IncrementalAlterConfigsRequest {
    let (name, value) = (Str::from_static("consumer.session.timeout.ms"), Some(milliseconds.to_string().into()));
    let configs = vec![ChangedConfig { name, config_operation: 0, value }];
    let resources = vec![ChangedResource { resource_type: GROUP, resource_name: group, configs }];
    IncrementalAlterConfigsRequest { resources, validate_only: false }
}

pub(super) fn metadata(topics: &[Str]) -> MetadataRequest {
    let topics = topics.iter().map(|name| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() });
    MetadataRequest { topics: Some(topics.collect()), allow_auto_topic_creation: false, ..Default::default() }
}
