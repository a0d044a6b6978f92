//! Requests that show what a user may do, and the decisions that their responses reveal.
//!
//! Invariant: no probe stores a record or an offset, so other checks need not know of them.

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode, Reader, Str,
    acl::{CLUSTER_NAME, Operation, Resource},
    messages::{
        DescribeConfigsRequest, DescribeConfigsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse, FetchRequest, FetchResponse,
        HeartbeatRequest, HeartbeatResponse, ListOffsetsRequest, ListOffsetsResponse, MetadataRequest,
        MetadataResponse, ProduceRequest, ProduceResponse,
        describe_configs::DescribeConfigsResource,
        fetch::{FetchPartition, FetchTopic},
        list_offsets::{LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsTopic},
        metadata::MetadataRequestTopic,
        produce::{PartitionProduceData, TopicProduceData},
    },
    records::{BatchBuilder, Compression, Producer},
};

use super::connection::Sender;
use crate::{rng::Rng, workload::raw::wire};

/// The topics that probes name. The first two exist in generated plans; the others never do.
pub(super) const TOPICS: [&str; 5] = ["topic-0", "topic-1", "topic-0-missing", "topaz", "missing"];
pub(super) const GROUPS: [&str; 3] = ["audit-a", "audit-ab", "absent"];
/// The payload of a Produce probe. It is deliberately not a valid record batch.
pub(super) const PRODUCED: &[u8] = &[0; 5_000];
/// A producer id whose owner tag matches none of the users.
const FOREIGN_PRODUCER: i64 = 1 << 43;
/// The last API version that identifies topics by name rather than by id.
const LAST_BY_NAME: i16 = 12;
/// The first Metadata version that returns a topic's authorized operations.
const AUTHORIZED_OPERATIONS: i16 = 8;

#[derive(Clone, Copy, Debug)]
pub(super) enum Probe {
    /// A Metadata request for all of [`TOPICS`].
    Metadata,
    AllTopics,
    Produce(&'static str),
    /// A valid batch with another user's producer id.
    Impersonate(&'static str),
    Fetch(&'static str),
    ListOffsets(&'static str),
    DescribeConfigs(&'static str),
    Heartbeat(&'static str),
    DescribeGroups(&'static str),
    DescribeUsers,
}

/// An authorization decision, inferred from a response.
#[derive(Debug)]
pub(super) struct Decision {
    pub(super) operation: Operation,
    pub(super) resource: Resource,
    pub(super) name: Str,
    pub(super) is_allowed: bool,
}

impl Probe {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let (topic, group) = (*rng.pick(&TOPICS), *rng.pick(&GROUPS));
        *rng.pick(&[
            Self::Metadata,
            Self::AllTopics,
            Self::Produce(topic),
            Self::Impersonate(topic),
            Self::Fetch(topic),
            Self::ListOffsets(topic),
            Self::DescribeConfigs(topic),
            Self::Heartbeat(group),
            Self::DescribeGroups(group),
            Self::DescribeUsers,
        ])
    }

    pub(super) fn send(self, sender: Sender<'_>) {
        let name = Str::from_static;
        match self {
            Self::Metadata | Self::AllTopics => {
                let named = TOPICS.map(|topic| MetadataRequestTopic { name: Some(name(topic)), ..Default::default() });
                let request = MetadataRequest {
                    topics: matches!(self, Self::Metadata).then(|| named.into()),
                    allow_auto_topic_creation: false,
                    include_topic_authorized_operations: true,
                    ..Default::default()
                };
                sender.send_within(&request, AUTHORIZED_OPERATIONS, i16::MAX);
            }
            Self::Produce(topic) | Self::Impersonate(topic) => {
                let records =
                    if matches!(self, Self::Produce(_)) { Bytes::from_static(PRODUCED) } else { foreign_batch() };
                let partition_data = vec![PartitionProduceData { index: 0, records: Some(records) }];
                let topic_data = vec![TopicProduceData { name: name(topic), partition_data, ..Default::default() }];
                let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 1_000, topic_data };
                sender.send_within(&request, 0, LAST_BY_NAME);
            }
            Self::Fetch(topic) => {
                let partitions = vec![FetchPartition { partition_max_bytes: 1, ..Default::default() }];
                let topics = vec![FetchTopic { topic: name(topic), partitions, ..Default::default() }];
                sender.send_within(&FetchRequest { topics, ..Default::default() }, 0, LAST_BY_NAME);
            }
            Self::ListOffsets(topic) => {
                let partitions = vec![ListOffsetsPartition { timestamp: LATEST_TIMESTAMP, ..Default::default() }];
                let topics = vec![ListOffsetsTopic { name: name(topic), partitions }];
                sender.send(&ListOffsetsRequest { topics, ..Default::default() });
            }
            Self::DescribeConfigs(topic) => {
                let resource =
                    DescribeConfigsResource { resource_type: 2, resource_name: name(topic), configuration_keys: None };
                sender.send(&DescribeConfigsRequest { resources: vec![resource], ..Default::default() });
            }
            Self::Heartbeat(group) => sender.send(&HeartbeatRequest { group_id: name(group), ..Default::default() }),
            Self::DescribeGroups(group) => {
                sender.send(&DescribeGroupsRequest { groups: vec![name(group)], ..Default::default() });
            }
            Self::DescribeUsers => sender.send(&DescribeUserScramCredentialsRequest::default()),
        }
    }

    pub(super) fn read(self, body: &mut Reader, version: i16) -> Result<Vec<Decision>, String> {
        let (operation, resource, name, code) = match self {
            Self::Metadata | Self::AllTopics => return self.read_metadata(wire::read(body, version)?),
            Self::Produce(topic) | Self::Impersonate(topic) => {
                let topics = wire::read::<ProduceResponse>(body, version)?.responses;
                let code = topics.iter().flat_map(|it| &it.partition_responses).map(|it| it.error_code).next();
                if code == Some(ErrorCode::None) {
                    return Err(format!("{self:?} has stored a batch"));
                }
                (Operation::Write, Resource::Topic, topic, code)
            }
            Self::Fetch(topic) => {
                let topics = wire::read::<FetchResponse>(body, version)?.responses;
                let code = topics.iter().flat_map(|it| &it.partitions).map(|it| it.error_code).next();
                (Operation::Read, Resource::Topic, topic, code)
            }
            Self::ListOffsets(topic) => {
                let topics = wire::read::<ListOffsetsResponse>(body, version)?.topics;
                let code = topics.iter().flat_map(|it| &it.partitions).map(|it| it.error_code).next();
                (Operation::Describe, Resource::Topic, topic, code)
            }
            Self::DescribeConfigs(topic) => {
                let code =
                    wire::read::<DescribeConfigsResponse>(body, version)?.results.first().map(|it| it.error_code);
                (Operation::DescribeConfigs, Resource::Topic, topic, code)
            }
            Self::Heartbeat(group) => (
                Operation::Read,
                Resource::Group,
                group,
                Some(wire::read::<HeartbeatResponse>(body, version)?.error_code),
            ),
            Self::DescribeGroups(group) => {
                let code = wire::read::<DescribeGroupsResponse>(body, version)?.groups.first().map(|it| it.error_code);
                (Operation::Describe, Resource::Group, group, code)
            }
            Self::DescribeUsers => {
                let code = wire::read::<DescribeUserScramCredentialsResponse>(body, version)?.error_code;
                (Operation::Describe, Resource::Cluster, CLUSTER_NAME, Some(code))
            }
        };
        let refusal = match resource {
            Resource::Topic => ErrorCode::TopicAuthorizationFailed,
            Resource::Group => ErrorCode::GroupAuthorizationFailed,
            _ => ErrorCode::ClusterAuthorizationFailed,
        };
        // Any other error reveals information about the resource, so it counts as allowed.
        let is_allowed = code.ok_or_else(|| format!("the response to {self:?} has no result"))? != refusal;
        Ok(vec![Decision { operation, resource, name: Str::from_static(name), is_allowed }])
    }

    fn read_metadata(self, response: MetadataResponse) -> Result<Vec<Decision>, String> {
        if matches!(self, Self::Metadata) && response.topics.len() != TOPICS.len() {
            return Err(format!("Metadata for {} topics describes {}", TOPICS.len(), response.topics.len()));
        }
        let mut decisions = Vec::new();
        for topic in response.topics {
            let name = topic.name.unwrap_or_default();
            let decision = |operation, is_allowed| Decision {
                operation,
                resource: Resource::Topic,
                name: name.clone(),
                is_allowed,
            };
            let is_shown = topic.error_code != ErrorCode::TopicAuthorizationFailed;
            // A list of all topics must omit unauthorized ones entirely.
            decisions.push(decision(Operation::Describe, is_shown || matches!(self, Self::AllTopics)));
            if is_shown {
                let has = |operation: Operation| topic.topic_authorized_operations & 1 << operation as u8 != 0;
                decisions.extend(Resource::Topic.operations().iter().map(|it| decision(*it, has(*it))));
            } else if !topic.partitions.is_empty() {
                return Err(format!("Metadata refuses {} and shows its partitions", name.as_str()));
            }
        }
        Ok(decisions)
    }
}

fn foreign_batch() -> Bytes {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.append(0, None, None, &[]).expect("a small record fits in a batch");
    builder
        .build(Producer { id: FOREIGN_PRODUCER, epoch: 0, base_sequence: 0 })
        .expect("a batch with records can be built")
}
