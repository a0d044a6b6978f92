//! Requests about one topic, partition or group, which several clients send.

use bytes::Bytes;
use kauri_protocol::{
    Str, Uuid,
    messages::{
        CreateTopicsRequest, FetchRequest, FindCoordinatorRequest, MetadataRequest, ProduceRequest,
        create_topics::{CreatableTopic, CreatableTopicConfig},
        fetch::{FetchPartition, FetchTopic},
        metadata::MetadataRequestTopic,
        produce::{PartitionProduceData, TopicProduceData},
    },
};

const TIMEOUT_MS: i32 = 5_000;
const FETCH_BYTES: i32 = 100_000;

pub(crate) fn config(name: &'static str, value: impl ToString) -> CreatableTopicConfig {
    CreatableTopicConfig { name: Str::from_static(name), value: Some(value.to_string().into()) }
}

pub(crate) fn create_topic(
    name: Str,
    num_partitions: i32,
    replication_factor: i16,
    configs: Vec<CreatableTopicConfig>,
) -> CreateTopicsRequest {
    let topic = CreatableTopic { name, num_partitions, replication_factor, configs, ..Default::default() };
    CreateTopicsRequest { topics: vec![topic], timeout_ms: TIMEOUT_MS, validate_only: false }
}

pub(crate) fn metadata(name: Str) -> MetadataRequest {
    let topics = Some(vec![MetadataRequestTopic { name: Some(name), ..Default::default() }]);
    MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() }
}

/// A Produce request with acks=all, for versions that identify the topic by name.
pub(crate) fn produce(name: Str, index: i32, records: Option<Bytes>) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index, records }];
    let topic_data = vec![TopicProduceData { name, partition_data, ..Default::default() }];
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: TIMEOUT_MS, topic_data }
}

/// A long-poll Fetch request for partition 0.
pub(crate) fn fetch(topic: Str, topic_id: Uuid, fetch_offset: i64) -> FetchRequest {
    let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: FETCH_BYTES, ..Default::default() }];
    let topics = vec![FetchTopic { topic, topic_id, partitions }];
    FetchRequest { max_wait_ms: 500, min_bytes: 1, max_bytes: FETCH_BYTES, topics, ..Default::default() }
}

pub(crate) fn find_group_coordinator(group: Str, version: i16) -> FindCoordinatorRequest {
    let (key, coordinator_keys) = if version >= 4 { (Str::default(), vec![group]) } else { (group, Vec::new()) };
    FindCoordinatorRequest { key, key_type: 0, coordinator_keys }
}
