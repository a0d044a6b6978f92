//! Operations that several async programs share: they build a request, and extract the result from its response.
//!
//! Invariant: only the creation of a topic and the lookup of a [`Topic`]'s leader are retried.

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode, Str, Uuid,
    messages::{
        CreateTopicsRequest, FetchRequest, FindCoordinatorRequest, IncrementalAlterConfigsRequest, MetadataResponse,
        ProduceRequest,
        fetch::FetchPartitionData,
        offset_fetch::{OffsetFetchRequestTopic, OffsetFetchResponseTopic},
    },
    records::{BatchHeader, Batches, Record},
    wire::Records,
};

use super::{
    program::{AsyncKafka, CallError, check},
    requests,
};
use crate::{
    client::node_of,
    workload::{consumer::raw::FETCH_BY_NAME_MAX, racks::Racks},
};

impl AsyncKafka {
    /// Retries until the topic exists.
    pub(crate) async fn create_topic(&self, request: &CreateTopicsRequest) -> Result<(), String> {
        loop {
            let Some(response) = self.tolerate(self.call(self.any_node(), request).await)? else { continue };
            match first(response.topics)?.error_code {
                // An earlier attempt may have created the topic.
                ErrorCode::None | ErrorCode::TopicAlreadyExists => return Ok(()),
                // Too few nodes may be up.
                error if error.is_retriable() || error == ErrorCode::InvalidReplicationFactor => {
                    self.back_off(Some(error));
                }
                error => return Err(self.unexpected(error)),
            }
        }
    }

    pub(crate) async fn alter_configs(&self, request: &IncrementalAlterConfigsRequest) -> Result<(), CallError> {
        check(first(self.call(self.any_node(), request).await?.responses)?.error_code)
    }

    /// `key_type` is [`requests::GROUP_KEY`] or [`requests::TRANSACTION_KEY`].
    pub(crate) async fn find_coordinator(&self, key_type: i8, key: Str) -> Result<usize, CallError> {
        // Version 0 finds only the coordinators of groups.
        let version = self.version::<FindCoordinatorRequest>().max((key_type != requests::GROUP_KEY).into());
        let (key, coordinator_keys) = if version >= 4 { (Str::default(), vec![key]) } else { (key, Vec::new()) };
        let request = FindCoordinatorRequest { key, key_type, coordinator_keys };
        let response = self.call_version(self.any_node(), &request, version).await?;
        let batched = response.coordinators.first().map(|found| (found.error_code, &found.host));
        let (error, host) = batched.unwrap_or((response.error_code, &response.host));
        node_of(host).filter(|_| error.is_ok()).ok_or(CallError::Code(error))
    }

    /// Fetches a group's committed offsets. Fails with the first error of the group or of a partition.
    pub(crate) async fn fetch_offsets(
        &self,
        node: usize,
        group: Str,
        topics: Vec<OffsetFetchRequestTopic>,
        version: i16,
    ) -> Result<Vec<OffsetFetchResponseTopic>, CallError> {
        let response = self.call_version(node, &requests::offset_fetch(group, topics, version), version).await?;
        let batched = response.groups.into_iter().next().map(|group| (group.error_code, group.topics));
        let (error, topics) = batched.unwrap_or((response.error_code, response.topics));
        check(error)?;
        topics.iter().flat_map(|topic| &topic.partitions).try_for_each(|partition| check(partition.error_code))?;
        Ok(topics)
    }

    /// Writes to one partition, and returns the base offset.
    pub(crate) async fn produce(&self, node: usize, request: &ProduceRequest, version: i16) -> Result<i64, CallError> {
        let partition = first(first(self.call_version(node, request, version).await?.responses)?.partition_responses)?;
        check(partition.error_code).map(|()| partition.base_offset)
    }

    /// Reads from one partition.
    pub(crate) async fn fetch(
        &self,
        node: usize,
        request: &FetchRequest,
        version: i16,
    ) -> Result<FetchPartitionData, CallError> {
        let partition = first(first(self.call_version(node, request, version).await?.responses)?.partitions)?;
        check(partition.error_code).map(|()| partition)
    }
}

/// A client's own topic, which has the client's name and one partition.
pub(crate) struct Topic {
    kafka: AsyncKafka,
    /// Zero until a Metadata response provides it.
    id: Uuid,
    leader: Option<usize>,
}

impl Topic {
    pub(crate) fn new(kafka: &AsyncKafka) -> Self {
        Self { kafka: kafka.clone(), id: Uuid::ZERO, leader: None }
    }

    /// Like [`AsyncKafka::tolerate`]. After a failure, the leader is looked up again.
    pub(crate) fn tolerate<T>(&mut self, result: Result<T, CallError>) -> Result<Option<T>, String> {
        self.leader.take_if(|_| result.is_err());
        self.kafka.tolerate(result)
    }

    /// Retries until the leader is known.
    pub(crate) async fn leader(&mut self) -> Result<usize, String> {
        loop {
            if let Some(leader) = self.leader {
                return Ok(leader);
            }
            let result = self.kafka.call(self.kafka.any_node(), &requests::metadata(self.kafka.name())).await;
            self.leader = self.kafka.tolerate(result.and_then(|response| {
                self.id = first(&response.topics)?.topic_id;
                leader_of(&response, 0)
            }))?;
        }
    }

    /// Returns the base offset, or `None` if the outcome is unknown.
    pub(crate) async fn produce(&mut self, batch: Bytes) -> Result<Option<i64>, String> {
        let (leader, request) = (self.leader().await?, requests::produce(self.kafka.name(), 0, Some(batch)));
        self.tolerate(self.kafka.produce(leader, &request, self.kafka.version::<ProduceRequest>()).await)
    }

    /// Fetches from the leader, or with `racks` from any replica.
    pub(in crate::workload) async fn fetch(
        &mut self,
        offset: i64,
        racks: Option<&mut Racks>,
    ) -> Result<Vec<DecodedBatch>, CallError> {
        let leader = self.leader().await?;
        let mut request = requests::fetch(self.kafka.name(), self.id, offset);
        let newest = if self.id == Uuid::ZERO { FETCH_BY_NAME_MAX } else { i16::MAX };
        let version = self.kafka.version::<FetchRequest>().min(newest);
        let node = racks.map_or(leader, |racks| racks.redirect_to_replica(&mut request, version, leader));
        Ok(decode_batches(self.kafka.fetch(node, &request, version).await?.records.as_ref())?)
    }
}

/// The result for the only topic, partition, group or resource of a request.
pub(crate) fn first<T>(results: impl IntoIterator<Item = T>) -> Result<T, String> {
    results.into_iter().next().ok_or_else(|| format!("a response lacks its {}", std::any::type_name::<T>()))
}

/// The node that leads a partition of the response's only topic.
pub(crate) fn leader_of(response: &MetadataResponse, index: i32) -> Result<usize, CallError> {
    let topic = first(&response.topics)?;
    let partition = topic.partitions.iter().find(|partition| partition.partition_index == index);
    partition.and_then(|partition| broker_node(response, partition.leader_id)).ok_or(CallError::Code(topic.error_code))
}

/// The node with this broker id, if the response lists it.
pub(crate) fn broker_node(response: &MetadataResponse, id: i32) -> Option<usize> {
    node_of(&response.brokers.iter().find(|broker| broker.node_id == id)?.host)
}

pub(crate) type DecodedBatch = (BatchHeader, Vec<Record>);

/// Fails if a batch is malformed or has a wrong checksum.
pub(crate) fn decode_batches(records: Option<&Records>) -> Result<Vec<DecodedBatch>, String> {
    let batches = Batches::new(records.map(Records::to_bytes).unwrap_or_default()).map(|batch| {
        batch.and_then(|batch| {
            batch.validate_crc()?;
            Ok((*batch.header(), batch.records(usize::MAX)?.collect::<Result<_, _>>()?))
        })
    });
    batches.collect::<Result<_, _>>().map_err(|error| format!("a batch is malformed: {error}"))
}
