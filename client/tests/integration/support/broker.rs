//! A model cluster: topics with one shared log per partition, leaders, idempotent producers judged by Kafka's rules,
//! fetch sessions, and errors on demand.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kauri_protocol::{
    api::API_TABLE,
    error::ErrorCode,
    messages::{
        ApiVersionsResponse, CreatePartitionsResponse, CreateTopicsResponse, DeleteTopicsResponse,
        DescribeClusterResponse, DescribeConfigsResponse, FetchRequest, FetchResponse, FindCoordinatorResponse,
        IncrementalAlterConfigsResponse, InitProducerIdResponse, ListOffsetsResponse, MetadataResponse, ProduceRequest,
        ProduceResponse, Request, Response,
        alter_configs::AlterConfigsResourceResponse,
        api_versions::ApiVersion,
        create_partitions::CreatePartitionsTopicResult,
        create_topics::CreatableTopicResult,
        delete_topics::DeletableTopicResult,
        describe_cluster::DescribeClusterBroker,
        describe_configs::{DescribeConfigsResourceResult, DescribeConfigsResult},
        fetch::{AbortedTransaction, FetchPartitionData, FetchableTopicResponse},
        find_coordinator::Coordinator,
        leader::{LeaderIdAndEpoch, NodeEndpoint},
        list_offsets::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
        metadata::{MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic},
        produce::{PartitionProduceResponse, TopicProduceResponse},
    },
    records::{BatchView, HEADER_BYTES, Record},
    wire::{Str, Uuid},
};

use super::{coordinator::Group, world::address};

#[derive(Clone, Debug)]
pub struct Stored {
    pub next_offset: i64,
    pub bytes: Bytes,
}

#[derive(Clone, Debug, Default)]
struct ProducerState {
    epoch: i16,
    /// First and last sequence, base offset; the newest last.
    batches: VecDeque<(i32, i32, i64)>,
}

#[derive(Clone, Debug)]
pub struct Partition {
    pub leader: i32,
    pub epoch: i32,
    pub start: i64,
    pub log: Vec<Stored>,
    producers: BTreeMap<i64, ProducerState>,
}

impl Partition {
    fn new(leader: i32) -> Self {
        Self { leader, epoch: 1, start: 0, log: Vec::new(), producers: BTreeMap::new() }
    }

    pub fn end(&self) -> i64 {
        self.log.last().map_or(0, |batch| batch.next_offset)
    }

    pub fn move_to(&mut self, leader: i32) {
        self.leader = leader;
        self.epoch += 1;
    }

    /// Every record, in the order of the log.
    pub fn records(&self) -> Vec<Record> {
        let views = self.log.iter().map(|stored| BatchView::new(stored.bytes.clone()).unwrap());
        views
            .filter(|view| !view.header().attributes.is_control())
            .flat_map(|view| view.records(1 << 30).unwrap().map(Result::unwrap))
            .collect()
    }

    /// Appends a batch, with Kafka's checks.
    pub fn append(&mut self, batch: Bytes) -> Result<i64, ErrorCode> {
        let view = BatchView::new(batch).map_err(|_| ErrorCode::CorruptMessage)?;
        view.validate_crc().map_err(|_| ErrorCode::CorruptMessage)?;
        let (producer, last) = (view.header().producer, view.header().last_sequence());
        if producer.id >= 0 {
            if let Some(state) = self.producers.get(&producer.id) {
                if producer.epoch < state.epoch {
                    return Err(ErrorCode::InvalidProducerEpoch);
                }
                let is_new = producer.epoch > state.epoch;
                let same = |batch: &&(i32, i32, i64)| (batch.0, batch.1) == (producer.base_sequence, last);
                if let Some(&(_, _, offset)) = state.batches.iter().find(same).filter(|_| !is_new) {
                    return Ok(offset);
                }
                let newest = i64::from(state.batches.back().expect("a known producer wrote a batch").1);
                let expected = if is_new { 0 } else { (newest + 1) & i64::from(i32::MAX) };
                if i64::from(producer.base_sequence) != expected {
                    return Err(ErrorCode::OutOfOrderSequenceNumber);
                }
            }
            let offset = self.end();
            let state = self.producers.entry(producer.id).or_default();
            if state.epoch != producer.epoch {
                state.epoch = producer.epoch;
                state.batches.clear();
            }
            state.batches.push_back((producer.base_sequence, last, offset));
            if state.batches.len() > 5 {
                state.batches.pop_front();
            }
        }
        Ok(self.append_unchecked(&view))
    }

    pub fn append_unchecked(&mut self, view: &BatchView) -> i64 {
        let base_offset = self.end();
        let header = view.patch_header(base_offset, self.epoch, None);
        let bytes = Bytes::from([&header[..], &view.bytes()[HEADER_BYTES..]].concat());
        let next_offset = base_offset + i64::from(view.header().last_offset_delta) + 1;
        self.log.push(Stored { next_offset, bytes });
        base_offset
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedError {
    /// The batch is appended, but the response has this error.
    AfterAppend(ErrorCode),
    /// The batch is refused.
    BeforeAppend(ErrorCode),
}

#[derive(Clone, Debug, Default)]
struct Session {
    next_epoch: i32,
    /// Offset and leader epoch of each partition.
    partitions: BTreeMap<(Str, i32), (i64, i32)>,
}

/// The shared state of all brokers. Their responses differ only by role.
#[derive(Debug, Default)]
pub struct Brokers {
    pub nodes: Vec<i32>,
    pub controller: i32,
    pub topics: BTreeMap<Str, Vec<Partition>>,
    pub auto_create: Option<i32>,
    /// Topics for which Metadata returns an authorization error.
    pub denied: Vec<Str>,
    /// The errors for the next batches, by partition.
    pub injected_errors: BTreeMap<(Str, i32), VecDeque<InjectedError>>,
    /// Whether errors name the leader.
    pub hints: bool,
    /// Nodes that serve fixed, stale metadata.
    pub stale: BTreeMap<i32, MetadataResponse>,
    /// A node cut off from its peers. It serves metadata; requests that need the controller get retriable errors.
    pub isolated: Option<i32>,
    pub next_producer_id: i64,
    /// Errors for the next requests for a producer id.
    pub producer_id_errors: VecDeque<ErrorCode>,
    sessions: BTreeMap<i32, Session>,
    next_session: i32,
    pub fetch_bytes: usize,
    /// Leaders send consumers that name a rack to this node, which serves them as a follower.
    pub follower: Option<i32>,
    /// Aborted transactions of every partition: producer and first offset.
    pub aborted: Vec<(i64, i64)>,
    /// The coordinator of a group, if there is one.
    pub group: Option<Group>,
    /// Errors for the next fetches of a partition.
    pub fetch_errors: BTreeMap<(Str, i32), VecDeque<ErrorCode>>,
    /// Name, operation and value of each change of a topic's configuration.
    pub altered: Vec<(Str, i8, Option<Str>)>,
}

impl Brokers {
    pub fn new(nodes: &[i32]) -> Self {
        Self { nodes: nodes.to_vec(), controller: nodes[0], hints: true, next_producer_id: 100, ..Self::default() }
    }

    pub fn create(&mut self, topic: &str, partitions: i32) {
        let count = self.nodes.len();
        let partitions = (0..partitions).map(|index| Partition::new(self.nodes[index as usize % count]));
        self.topics.insert(Str::from(topic), partitions.collect());
    }

    pub fn partition(&mut self, topic: &str, index: i32) -> &mut Partition {
        &mut self.topics.get_mut(topic).unwrap()[index as usize]
    }

    pub fn inject_error(&mut self, topic: &str, index: i32, inject_error: InjectedError) {
        self.injected_errors.entry((Str::from(topic), index)).or_default().push_back(inject_error);
    }

    pub fn end_sessions(&mut self) {
        self.sessions.clear();
    }

    /// The response. `None` for `acks=0`, a delayed JoinGroup, or an empty fetch that may still wait (`may_wait`).
    pub fn respond(&mut self, node: i32, request: Request, may_wait: bool) -> Option<Response> {
        let (is_isolated, error_code) = (self.isolated == Some(node), ErrorCode::RequestTimedOut);
        Some(match request {
            Request::InitProducerId(_) if is_isolated => {
                InitProducerIdResponse { error_code, ..Default::default() }.into()
            }
            Request::DescribeCluster(_) if is_isolated => {
                DescribeClusterResponse { error_code, ..Default::default() }.into()
            }
            Request::FindCoordinator(request) if is_isolated => {
                let (key, error_code) = (request.coordinator_keys[0].clone(), ErrorCode::CoordinatorNotAvailable);
                let coordinators = vec![Coordinator { key, error_code, ..Default::default() }];
                FindCoordinatorResponse { coordinators, ..Default::default() }.into()
            }
            Request::ApiVersions(_) => {
                let api_keys = API_TABLE.iter().map(|api| ApiVersion {
                    api_key: api.key.into(),
                    min_version: api.supported.min,
                    max_version: api.supported.max,
                });
                ApiVersionsResponse { api_keys: api_keys.collect(), ..Default::default() }.into()
            }
            Request::Metadata(request) => {
                if let Some(stale) = self.stale.get(&node) {
                    return Some(stale.clone().into());
                }
                let names: Vec<Str> = match request.topics {
                    None => self.topics.keys().cloned().collect(),
                    Some(topics) => topics.into_iter().map(|topic| topic.name.unwrap()).collect(),
                };
                if let Some(partitions) = self.auto_create.filter(|_| request.allow_auto_topic_creation) {
                    for name in &names {
                        if !self.topics.contains_key(name) {
                            self.create(name, partitions);
                        }
                    }
                }
                self.metadata(&names).into()
            }
            Request::InitProducerId(_) => match self.producer_id_errors.pop_front() {
                Some(error_code) => InitProducerIdResponse { error_code, ..Default::default() }.into(),
                None => {
                    self.next_producer_id += 1;
                    InitProducerIdResponse { producer_id: self.next_producer_id, ..Default::default() }.into()
                }
            },
            Request::Produce(request) => self.produce(node, request)?.into(),
            Request::Fetch(request) => self.fetch(node, request, may_wait)?.into(),
            Request::ListOffsets(request) => {
                let topics = request.topics.into_iter().map(|topic| ListOffsetsTopicResponse {
                    partitions: topic
                        .partitions
                        .iter()
                        .map(|requested| {
                            self.list_offset(node, &topic.name, requested.partition_index, requested.timestamp)
                        })
                        .collect(),
                    name: topic.name,
                });
                ListOffsetsResponse { topics: topics.collect(), ..Default::default() }.into()
            }
            Request::CreateTopics(request) => {
                let mut response = CreateTopicsResponse::default();
                for topic in request.topics {
                    let error_code = if node != self.controller {
                        ErrorCode::NotController
                    } else if self.topics.contains_key(&topic.name) {
                        ErrorCode::TopicAlreadyExists
                    } else {
                        if !request.validate_only {
                            self.create(&topic.name, topic.num_partitions.max(1));
                        }
                        ErrorCode::None
                    };
                    let num_partitions = topic.num_partitions.max(1);
                    let result =
                        CreatableTopicResult { name: topic.name, error_code, num_partitions, ..Default::default() };
                    response.topics.push(result);
                }
                response.into()
            }
            Request::DeleteTopics(request) => {
                let names = request.topics.into_iter().filter_map(|topic| topic.name);
                let mut response = DeleteTopicsResponse::default();
                for name in names {
                    let error_code = if node != self.controller {
                        ErrorCode::NotController
                    } else if self.topics.remove(&name).is_some() {
                        ErrorCode::None
                    } else {
                        ErrorCode::UnknownTopicOrPartition
                    };
                    let name = Some(name);
                    response.responses.push(DeletableTopicResult { name, error_code, ..Default::default() });
                }
                response.into()
            }
            Request::CreatePartitions(request) => {
                let mut response = CreatePartitionsResponse::default();
                for topic in request.topics {
                    let has = self.topics.get(&topic.name).map(|partitions| partitions.len() as i32);
                    let error_code = match has {
                        _ if node != self.controller => ErrorCode::NotController,
                        None => ErrorCode::UnknownTopicOrPartition,
                        Some(has) if has >= topic.count => ErrorCode::InvalidPartitions,
                        Some(_) => {
                            self.create(&topic.name, topic.count);
                            ErrorCode::None
                        }
                    };
                    response.results.push(CreatePartitionsTopicResult {
                        name: topic.name,
                        error_code,
                        ..Default::default()
                    });
                }
                response.into()
            }
            Request::IncrementalAlterConfigs(request) => {
                let mut responses = Vec::new();
                for resource in request.resources {
                    let mut response = AlterConfigsResourceResponse {
                        resource_type: resource.resource_type,
                        resource_name: resource.resource_name.clone(),
                        ..Default::default()
                    };
                    if !self.topics.contains_key(&resource.resource_name) {
                        response.error_code = ErrorCode::UnknownTopicOrPartition;
                    } else {
                        let changes = resource.configs.into_iter();
                        self.altered.extend(changes.map(|config| (config.name, config.config_operation, config.value)));
                    }
                    responses.push(response);
                }
                IncrementalAlterConfigsResponse { responses, ..Default::default() }.into()
            }
            Request::DescribeConfigs(request) => {
                let results = request.resources.into_iter().map(|resource| DescribeConfigsResult {
                    error_code: match self.topics.contains_key(&resource.resource_name) {
                        true => ErrorCode::None,
                        false => ErrorCode::UnknownTopicOrPartition,
                    },
                    resource_type: resource.resource_type,
                    resource_name: resource.resource_name,
                    configs: vec![DescribeConfigsResourceResult {
                        name: Str::from("retention.ms"),
                        value: Some(Str::from("604800000")),
                        config_source: 5,
                        ..Default::default()
                    }],
                    ..Default::default()
                });
                DescribeConfigsResponse { results: results.collect(), ..Default::default() }.into()
            }
            Request::DescribeCluster(_) => {
                let brokers = self.nodes.iter().map(|&broker_id| {
                    let (host, port) = address(broker_id);
                    DescribeClusterBroker { broker_id, host: host.into(), port: port.into(), ..Default::default() }
                });
                DescribeClusterResponse {
                    cluster_id: Str::from("c"),
                    controller_id: self.controller,
                    brokers: brokers.collect(),
                    ..Default::default()
                }
                .into()
            }
            Request::OffsetCommit(mut request) => {
                for topic in request.topics.iter_mut().filter(|topic| topic.topic_id != Uuid::ZERO) {
                    let name = self.topics.keys().find(|name| id_of(name) == topic.topic_id);
                    topic.name = name.cloned().unwrap_or_default();
                }
                return self.group.as_mut().expect("the test has a group").respond(node, &request.into());
            }
            Request::OffsetFetch(mut request) => {
                for topic in request.groups[0].topics.iter_mut().flatten().filter(|topic| topic.topic_id != Uuid::ZERO)
                {
                    topic.name =
                        self.topics.keys().find(|name| id_of(name) == topic.topic_id).cloned().unwrap_or_default();
                }
                return self.group.as_mut().expect("the test has a group").respond(node, &request.into());
            }
            other => match &mut self.group {
                Some(group) => return group.respond(node, &other),
                None => panic!("the fake broker does not handle {:?}", other.api_key()),
            },
        })
    }

    pub fn metadata(&self, names: &[Str]) -> MetadataResponse {
        let brokers = self.nodes.iter().map(|&node_id| {
            let (host, port) = address(node_id);
            MetadataResponseBroker { node_id, host: host.into(), port: port.into(), ..Default::default() }
        });
        let topics = names.iter().map(|name| match self.topics.get(name) {
            _ if self.denied.contains(name) => MetadataResponseTopic {
                name: Some(name.clone()),
                error_code: ErrorCode::TopicAuthorizationFailed,
                ..Default::default()
            },
            None => MetadataResponseTopic {
                name: Some(name.clone()),
                error_code: ErrorCode::UnknownTopicOrPartition,
                ..Default::default()
            },
            Some(partitions) => MetadataResponseTopic {
                name: Some(name.clone()),
                topic_id: id_of(name),
                partitions: (0..)
                    .zip(partitions)
                    .map(|(partition_index, partition)| MetadataResponsePartition {
                        partition_index,
                        leader_id: partition.leader,
                        leader_epoch: partition.epoch,
                        replica_nodes: self.nodes.clone(),
                        isr_nodes: self.nodes.clone(),
                        ..Default::default()
                    })
                    .collect(),
                ..Default::default()
            },
        });
        MetadataResponse {
            brokers: brokers.collect(),
            cluster_id: Some(Str::from("c")),
            controller_id: self.controller,
            topics: topics.collect(),
            ..Default::default()
        }
    }

    fn produce(&mut self, node: i32, request: ProduceRequest) -> Option<ProduceResponse> {
        let mut response = ProduceResponse::default();
        for topic in request.topic_data {
            let mut partition_responses = Vec::new();
            for data in topic.partition_data {
                let index = data.index;
                let mut entry = PartitionProduceResponse { index, base_offset: -1, ..Default::default() };
                let inject_error =
                    self.injected_errors.get_mut(&(topic.name.clone(), index)).and_then(VecDeque::pop_front);
                let partition =
                    self.topics.get_mut(&topic.name).and_then(|partitions| partitions.get_mut(index as usize));
                let result = match (partition, inject_error) {
                    (None, _) => Err(ErrorCode::UnknownTopicOrPartition),
                    (Some(partition), _) if partition.leader != node => {
                        if self.hints {
                            entry.current_leader =
                                LeaderIdAndEpoch { leader_id: partition.leader, leader_epoch: partition.epoch };
                            if let Some(&node_id) = self.nodes.iter().find(|node| **node == partition.leader) {
                                let (host, port) = address(node_id);
                                response.node_endpoints.push(NodeEndpoint {
                                    node_id,
                                    host: host.into(),
                                    port: port.into(),
                                    ..Default::default()
                                });
                            }
                        }
                        Err(ErrorCode::NotLeaderOrFollower)
                    }
                    (Some(_), Some(InjectedError::BeforeAppend(error))) => Err(error),
                    (Some(partition), Some(InjectedError::AfterAppend(error))) => {
                        let _ = partition.append(data.records.unwrap());
                        Err(error)
                    }
                    (Some(partition), None) => partition.append(data.records.unwrap()),
                };
                match result {
                    Ok(offset) => entry.base_offset = offset,
                    Err(error) => entry.error_code = error,
                }
                partition_responses.push(entry);
            }
            response.responses.push(TopicProduceResponse {
                name: topic.name,
                partition_responses,
                ..Default::default()
            });
        }
        (request.acks != 0).then_some(response)
    }

    fn fetch(&mut self, node: i32, mut request: FetchRequest, may_wait: bool) -> Option<FetchResponse> {
        for (name, id) in request
            .topics
            .iter_mut()
            .map(|topic| (&mut topic.topic, topic.topic_id))
            .chain(request.forgotten_topics_data.iter_mut().map(|topic| (&mut topic.topic, topic.topic_id)))
            .filter(|(_, id)| *id != Uuid::ZERO)
        {
            *name = self.topics.keys().find(|known| id_of(known) == id).cloned().unwrap_or_default();
        }
        let named: Vec<((Str, i32), (i64, i32))> = request
            .topics
            .iter()
            .flat_map(|topic| {
                topic.partitions.iter().map(|partition| {
                    let key = (topic.topic.clone(), partition.partition);
                    (key, (partition.fetch_offset, partition.current_leader_epoch))
                })
            })
            .collect();
        let incremental = request.session_epoch > 0;
        let (session_id, wanted) = if incremental {
            let Some(session) = self.sessions.get_mut(&request.session_id) else {
                return Some(FetchResponse { error_code: ErrorCode::FetchSessionIdNotFound, ..Default::default() });
            };
            if session.next_epoch != request.session_epoch {
                let error_code = ErrorCode::InvalidFetchSessionEpoch;
                return Some(FetchResponse { error_code, ..Default::default() });
            }
            session.partitions.extend(named);
            for topic in &request.forgotten_topics_data {
                for index in &topic.partitions {
                    session.partitions.remove(&(topic.topic.clone(), *index));
                }
            }
            (request.session_id, session.partitions.clone())
        } else {
            (0, named.into_iter().collect())
        };
        let mut response = FetchResponse { session_id, ..Default::default() };
        let mut has_any_change = false;
        let mut left = usize::try_from(request.max_bytes).unwrap();
        for ((topic, index), (offset, epoch)) in &wanted {
            let follower = self.follower.filter(|_| !request.rack_id.is_empty());
            let leader = self.topics.get(topic).and_then(|topic| topic.get(*index as usize)).map(|it| it.leader);
            let serves_as = leader.filter(|_| follower == Some(node)).unwrap_or(node);
            let mut data = self.fetch_partition(serves_as, topic, *index, *offset, *epoch, &mut left);
            if let Some(follower) = follower.filter(|follower| *follower != node && data.error_code.is_ok()) {
                (data.preferred_read_replica, data.records) = (follower, None);
            }
            let has_changed = data.error_code.is_error()
                || data.preferred_read_replica >= 0
                || data.records.as_ref().is_some_and(|r| !r.is_empty());
            has_any_change |= has_changed;
            if has_changed || !incremental {
                let partitions = vec![data];
                response.responses.push(FetchableTopicResponse {
                    topic: topic.clone(),
                    topic_id: id_of(topic),
                    partitions,
                });
            }
        }
        if !has_any_change && may_wait {
            return None;
        }
        if incremental {
            self.sessions.get_mut(&session_id).unwrap().next_epoch += 1;
        } else if request.session_epoch == 0 {
            self.next_session += 1;
            response.session_id = self.next_session;
            self.sessions.insert(self.next_session, Session { next_epoch: 1, partitions: wanted });
        }
        Some(response)
    }

    fn fetch_partition(
        &mut self,
        node: i32,
        topic: &Str,
        index: i32,
        offset: i64,
        epoch: i32,
        left: &mut usize,
    ) -> FetchPartitionData {
        let mut data = FetchPartitionData { partition_index: index, ..Default::default() };
        if let Some(error) = self.fetch_errors.get_mut(&(topic.clone(), index)).and_then(VecDeque::pop_front) {
            data.error_code = error;
            return data;
        }
        let Some(partition) = self.topics.get(topic).and_then(|partitions| partitions.get(index as usize)) else {
            data.error_code = ErrorCode::UnknownTopicOrPartition;
            return data;
        };
        data.error_code = if partition.leader != node {
            if self.hints {
                data.current_leader = LeaderIdAndEpoch { leader_id: partition.leader, leader_epoch: partition.epoch };
            }
            ErrorCode::NotLeaderOrFollower
        } else if epoch >= 0 && epoch < partition.epoch {
            ErrorCode::FencedLeaderEpoch
        } else if offset > partition.end() || offset < partition.start {
            ErrorCode::OffsetOutOfRange
        } else {
            ErrorCode::None
        };
        if data.error_code.is_error() {
            return data;
        }
        data.high_watermark = partition.end();
        data.last_stable_offset = partition.end();
        let mut bytes = Vec::new();
        let limit = if self.fetch_bytes == 0 { usize::MAX } else { self.fetch_bytes };
        for batch in partition.log.iter().filter(|batch| batch.next_offset > offset) {
            if !bytes.is_empty() && bytes.len() + batch.bytes.len() > limit.min(*left) {
                break;
            }
            bytes.extend_from_slice(&batch.bytes);
        }
        *left = left.saturating_sub(bytes.len());
        data.records = Some(Bytes::from(bytes).into());
        let aborted = |&(producer_id, first_offset)| AbortedTransaction { producer_id, first_offset };
        data.aborted_transactions = Some(self.aborted.iter().map(aborted).collect());
        data
    }

    fn list_offset(
        &self,
        node: i32,
        topic: &Str,
        partition_index: i32,
        timestamp: i64,
    ) -> ListOffsetsPartitionResponse {
        let mut response = ListOffsetsPartitionResponse { partition_index, ..Default::default() };
        let known = self.topics.get(topic).and_then(|partitions| partitions.get(partition_index as usize));
        let Some(partition) = known.filter(|partition| partition.leader == node) else {
            response.error_code = ErrorCode::NotLeaderOrFollower;
            return response;
        };
        response.leader_epoch = partition.epoch;
        match timestamp {
            -1 => response.offset = partition.end(),
            -2 => response.offset = partition.start,
            timestamp => {
                if let Some(record) = partition.records().into_iter().find(|record| record.timestamp >= timestamp) {
                    response.offset = record.offset;
                    response.timestamp = record.timestamp;
                }
            }
        }
        response
    }
}

/// Derives a topic id from the length and first letters of the name.
fn id_of(name: &Str) -> Uuid {
    let mut id = [u8::try_from(name.len()).expect("the test's topic names fit into a topic id"); 16];
    let letters = name.as_bytes().iter().zip(&mut id[1..]);
    letters.for_each(|(letter, byte)| *byte = *letter);
    Uuid(id)
}
