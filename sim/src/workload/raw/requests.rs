//! Requests about one topic, partition or group, which several clients send.

use bytes::Bytes;
use kauri_protocol::{
    Str, Uuid,
    messages::{
        CreateTopicsRequest, DeleteRecordsRequest, FetchRequest, IncrementalAlterConfigsRequest, ListOffsetsRequest,
        MetadataRequest, OffsetFetchRequest, ProduceRequest,
        create_topics::{CreatableTopic, CreatableTopicConfig},
        delete_records::{DeleteRecordsPartition, DeleteRecordsTopic},
        fetch::{FetchPartition, FetchTopic},
        incremental_alter_configs::{ChangedConfig, ChangedResource},
        list_offsets::{ListOffsetsPartition, ListOffsetsTopic},
        metadata::MetadataRequestTopic,
        offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
        produce::{PartitionProduceData, TopicProduceData},
    },
};

/// The key types of FindCoordinator.
pub(crate) const GROUP_KEY: i8 = 0;
pub(crate) const TRANSACTION_KEY: i8 = 1;
/// The types of resources that have configurations.
pub(crate) const TOPIC_RESOURCE: i8 = 2;
pub(crate) const BROKER_RESOURCE: i8 = 4;
pub(crate) const GROUP_RESOURCE: i8 = 32;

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

pub(crate) fn set_configs(
    resource_type: i8,
    resource_name: Str,
    configs: impl IntoIterator<Item = CreatableTopicConfig>,
) -> IncrementalAlterConfigsRequest {
    let set = |CreatableTopicConfig { name, value }| ChangedConfig { name, config_operation: 0, value };
    let resource = ChangedResource { resource_type, resource_name, configs: configs.into_iter().map(set).collect() };
    IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }
}

pub(crate) fn list_offsets(name: Str, partition_index: i32, timestamp: i64) -> ListOffsetsRequest {
    let partitions = vec![ListOffsetsPartition { partition_index, timestamp, ..Default::default() }];
    ListOffsetsRequest { topics: vec![ListOffsetsTopic { name, partitions }], ..Default::default() }
}

pub(crate) fn delete_records(name: Str, partition_index: i32, offset: i64) -> DeleteRecordsRequest {
    let partitions = vec![DeleteRecordsPartition { partition_index, offset }];
    DeleteRecordsRequest { topics: vec![DeleteRecordsTopic { name, partitions }], timeout_ms: TIMEOUT_MS }
}

pub(crate) fn offset_fetch(group_id: Str, topics: Vec<OffsetFetchRequestTopic>, version: i16) -> OffsetFetchRequest {
    if version < 8 {
        return OffsetFetchRequest { group_id, topics: Some(topics), ..Default::default() };
    }
    let group = OffsetFetchRequestGroup { group_id, topics: Some(topics), ..Default::default() };
    OffsetFetchRequest { groups: vec![group], ..Default::default() }
}
