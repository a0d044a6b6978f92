//! Kafka's APIs, one file each: what a request means, and the answer.
//!
//! Invariant: every started request ends in exactly one [`Reply`]. A handler either answers at once or leaves a
//! [`Pending`] that says what it still waits for; it is resumed with an [`Event`] for each. Handlers decide nothing
//! that must survive: that is proposed through the [`Broker`] and decided when it is applied.
//!
//! This is the one place where an API key meets its handler ([`start`]); keys and versions are in
//! [`kauri_protocol::api`].

mod acls;
mod alter_configs;
mod api_versions;
mod authorized_operations;
mod create_partitions;
mod create_topics;
mod delete_groups;
mod delete_records;
mod delete_topics;
mod describe_client_quotas;
mod describe_cluster;
mod describe_configs;
mod describe_groups;
mod describe_log_dirs;
mod describe_producers;
mod describe_quorum;
mod describe_topic_partitions;
mod describe_user_scram_credentials;
mod elect_leaders;
mod fetch;
mod find_coordinator;
mod groups;
mod heartbeat;
mod init_producer_id;
mod join_group;
mod leave_group;
mod list_config_resources;
mod list_groups;
mod list_offsets;
mod list_partition_reassignments;
mod metadata;
mod offset_commit;
mod offset_delete;
mod offset_fetch;
mod offset_for_leader_epoch;
mod produce;
mod sync_group;

use std::time::Duration;

pub use fetch::FetchSessions;
use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    header::ResponseHeader,
    messages::{
        DescribeAclsRequest, DescribeClientQuotasRequest, ListPartitionReassignmentsRequest, Message,
        leader::NodeEndpoint,
    },
    wire::{Reader, Writer},
};

use crate::{
    broker::{Broker, controller_client::ControllerError, reads::ReadOutcome},
    coordinator::AnyReply,
    ids::{NodeId, Offset, RequestId},
    metadata::MetadataOutcome,
    partition::AppendOutcome,
    session::{CloseReason, Reply, Request},
    time::Now,
};

/// So long a request waits at least for the certainty that this node's metadata are as new as any.
const CONFIRM_WAIT: Duration = Duration::from_secs(2);

/// A request that is being answered: all that its response frame needs besides the body.
#[derive(Clone, Copy, Debug)]
pub struct Exchange {
    pub id: RequestId,
    pub api: ApiKey,
    pub version: i16,
    pub correlation: i32,
    /// Of the whole request, whose slices its fields are.
    pub frame_bytes: usize,
}

/// Where a handler stands.
#[derive(Debug)]
pub enum Progress {
    Done(Reply),
    Waiting(Pending),
}

/// What a request that is not answered yet waits for.
#[derive(Debug)]
pub enum Pending {
    AlterConfigs(alter_configs::Pending),
    CreatePartitions(create_partitions::Pending),
    CreateTopics(create_topics::Pending),
    DeleteGroups(delete_groups::Pending),
    DeleteRecords(delete_records::Pending),
    DeleteTopics(delete_topics::Pending),
    DescribeConfigs(describe_configs::Pending),
    DescribeGroups(describe_groups::Pending),
    DescribeQuorum,
    DescribeTopicPartitions(describe_topic_partitions::Pending),
    ElectLeaders(elect_leaders::Pending),
    Fetch(Box<fetch::Pending>),
    FindCoordinator(find_coordinator::Pending),
    InitProducerId(init_producer_id::Pending),
    JoinGroup(join_group::Pending),
    LeaveGroup(leave_group::Pending),
    ListOffsets(list_offsets::Pending),
    Metadata(metadata::Pending),
    OffsetCommit(offset_commit::Pending),
    OffsetDelete(offset_delete::Pending),
    OffsetFetch(offset_fetch::Pending),
    OffsetForLeaderEpoch(offset_for_leader_epoch::Pending),
    Produce(produce::Pending),
    SyncGroup,
}

/// Something a pending request waited for.
#[derive(Debug)]
pub enum Event {
    /// A proposed batch was applied, or will not be as far as this node knows.
    Appended { part: u32, outcome: Result<AppendOutcome, ErrorCode> },
    /// The partition's high watermark, read after a majority confirmed the leader (ReadIndex).
    Confirmed { part: u32, result: Result<Offset, ErrorCode> },
    /// Bytes came from the disk.
    Read { part: u32, outcome: ReadOutcome },
    /// The metadata group's leader answered, and this node's image shows what it answered.
    Controller { part: u32, outcome: Result<MetadataOutcome, ControllerError> },
    /// This node's image holds everything that was decided before it was asked for.
    MetadataConfirmed,
    /// Producer ids arrived.
    ProducerIds,
    /// A coordinator's reply to a command, or why this node cannot tell.
    Coordinator { part: u32, outcome: Result<AnyReply, ErrorCode> },
    /// The high watermark of a partition it waits for has moved, or the partition is led elsewhere now.
    Woken,
    /// The time the client gave is over.
    Deadline,
}

/// What an answer needs to know of a request whose body is not read yet.
pub(crate) fn exchange(request: &Request) -> Exchange {
    Exchange {
        id: request.id,
        api: request.api,
        version: request.version,
        correlation: request.correlation,
        frame_bytes: request.body.position() + request.body.remaining(),
    }
}

/// Starts a request.
pub(crate) fn start(broker: &mut Broker, now: Now, mut request: Request) -> Progress {
    let exchange = exchange(&request);
    if request.unknown_version {
        return Progress::Done(api_versions::unsupported(exchange));
    }
    let body = &mut request.body;
    let started = match request.api {
        ApiKey::AlterConfigs => decode(body, exchange).map(|body| alter_configs::start(broker, now, exchange, body)),
        ApiKey::ApiVersions => decode(body, exchange).map(|body| Progress::Done(api_versions::answer(exchange, body))),
        ApiKey::CreateAcls => decode(body, exchange).map(|body| acls::create(exchange, &body)),
        ApiKey::CreatePartitions => {
            decode(body, exchange).map(|body| create_partitions::start(broker, now, exchange, body))
        }
        ApiKey::CreateTopics => decode(body, exchange).map(|body| create_topics::start(broker, now, exchange, body)),
        ApiKey::DeleteAcls => decode(body, exchange).map(|body| acls::delete(exchange, &body)),
        ApiKey::DeleteGroups => decode(body, exchange).map(|body| delete_groups::start(broker, exchange, body)),
        ApiKey::DeleteRecords => decode(body, exchange).map(|body| delete_records::start(broker, now, exchange, body)),
        ApiKey::DeleteTopics => decode(body, exchange).map(|body| delete_topics::start(broker, now, exchange, body)),
        ApiKey::DescribeAcls => decode::<DescribeAclsRequest>(body, exchange).map(|_| acls::describe(exchange)),
        ApiKey::DescribeClientQuotas => {
            decode::<DescribeClientQuotasRequest>(body, exchange).map(|_| describe_client_quotas::start(exchange))
        }
        ApiKey::DescribeCluster => decode(body, exchange).map(|body| describe_cluster::start(broker, exchange, body)),
        ApiKey::DescribeConfigs => {
            decode(body, exchange).map(|body| describe_configs::start(broker, now, exchange, body))
        }
        ApiKey::DescribeGroups => decode(body, exchange).map(|body| describe_groups::start(broker, exchange, body)),
        ApiKey::DescribeLogDirs => decode(body, exchange).map(|body| describe_log_dirs::start(broker, exchange, body)),
        ApiKey::DescribeProducers => {
            decode(body, exchange).map(|body| describe_producers::start(broker, exchange, body))
        }
        ApiKey::DescribeQuorum => {
            decode(body, exchange).map(|body| describe_quorum::start(broker, now, exchange, body))
        }
        ApiKey::DescribeTopicPartitions => {
            decode(body, exchange).map(|body| describe_topic_partitions::start(broker, now, exchange, body))
        }
        ApiKey::DescribeUserScramCredentials => {
            decode(body, exchange).map(|body| describe_user_scram_credentials::start(exchange, body))
        }
        ApiKey::ElectLeaders => decode(body, exchange).map(|body| elect_leaders::start(broker, now, exchange, body)),
        ApiKey::Fetch => decode(body, exchange).map(|body| fetch::start(broker, now, exchange, body)),
        ApiKey::FindCoordinator => {
            decode(body, exchange).map(|body| find_coordinator::start(broker, now, exchange, body))
        }
        ApiKey::Heartbeat => decode(body, exchange).map(|body| heartbeat::start(broker, now, exchange, body)),
        ApiKey::IncrementalAlterConfigs => {
            decode(body, exchange).map(|body| alter_configs::start_incremental(broker, now, exchange, body))
        }
        ApiKey::InitProducerId => {
            decode(body, exchange).map(|body| init_producer_id::start(broker, now, exchange, body))
        }
        ApiKey::JoinGroup => {
            let from = join_group::Sender { client: request.client.as_ref(), address: request.address };
            decode(body, exchange).map(|body| join_group::start(broker, now, exchange, from, body))
        }
        ApiKey::LeaveGroup => decode(body, exchange).map(|body| leave_group::start(broker, now, exchange, body)),
        ApiKey::ListConfigResources => {
            decode(body, exchange).map(|body| list_config_resources::start(broker, exchange, &body))
        }
        ApiKey::ListGroups => decode(body, exchange).map(|body| list_groups::start(broker, exchange, body)),
        ApiKey::ListOffsets => decode(body, exchange).map(|body| list_offsets::start(broker, now, exchange, body)),
        ApiKey::ListPartitionReassignments => decode::<ListPartitionReassignmentsRequest>(body, exchange)
            .map(|_| list_partition_reassignments::start(exchange)),
        ApiKey::Metadata => decode(body, exchange).map(|body| metadata::start(broker, now, exchange, body)),
        ApiKey::OffsetCommit => decode(body, exchange).map(|body| offset_commit::start(broker, now, exchange, body)),
        ApiKey::OffsetDelete => decode(body, exchange).map(|body| offset_delete::start(broker, exchange, body)),
        ApiKey::OffsetFetch => decode(body, exchange).map(|body| offset_fetch::start(broker, exchange, body)),
        ApiKey::OffsetForLeaderEpoch => {
            decode(body, exchange).map(|body| offset_for_leader_epoch::start(broker, now, exchange, body))
        }
        ApiKey::Produce => decode(body, exchange).map(|body| produce::start(broker, now, exchange, body)),
        ApiKey::SyncGroup => decode(body, exchange).map(|body| sync_group::start(broker, now, exchange, body)),
    };
    started.unwrap_or_else(|reason| Progress::Done(Reply::Close(reason)))
}

/// Answers for a node that knows nothing of the cluster yet: what it speaks, and nothing else.
pub(crate) fn turn_away(mut request: Request) -> Reply {
    let exchange = exchange(&request);
    if request.unknown_version {
        return api_versions::unsupported(exchange);
    }
    if request.api != ApiKey::ApiVersions {
        return Reply::Close(CloseReason::NotServing);
    }
    decode(&mut request.body, exchange).map_or_else(Reply::Close, |body| api_versions::answer(exchange, body))
}

/// Goes on with a request that waited.
pub(crate) fn resume(broker: &mut Broker, now: Now, exchange: Exchange, pending: Pending, event: Event) -> Progress {
    match pending {
        Pending::AlterConfigs(pending) => alter_configs::resume(broker, now, exchange, pending, event),
        Pending::CreatePartitions(pending) => create_partitions::resume(broker, now, exchange, pending, event),
        Pending::CreateTopics(pending) => create_topics::resume(broker, now, exchange, pending, event),
        Pending::DeleteGroups(pending) => delete_groups::resume(exchange, pending, event),
        Pending::DeleteRecords(pending) => delete_records::resume(broker, exchange, pending, event),
        Pending::DeleteTopics(pending) => delete_topics::resume(broker, now, exchange, pending, event),
        Pending::DescribeConfigs(pending) => describe_configs::resume(broker, exchange, pending, event),
        Pending::DescribeGroups(pending) => describe_groups::resume(broker, exchange, pending, event),
        Pending::DescribeQuorum => describe_quorum::resume(broker, exchange, event),
        Pending::DescribeTopicPartitions(pending) => {
            describe_topic_partitions::resume(broker, exchange, pending, event)
        }
        Pending::ElectLeaders(pending) => elect_leaders::resume(broker, now, exchange, pending, event),
        Pending::Fetch(pending) => fetch::resume(broker, now, exchange, pending, event),
        Pending::FindCoordinator(pending) => find_coordinator::resume(broker, now, exchange, pending, event),
        Pending::InitProducerId(pending) => init_producer_id::resume(broker, exchange, pending, event),
        Pending::JoinGroup(pending) => join_group::resume(broker, now, exchange, pending, event),
        Pending::LeaveGroup(pending) => leave_group::resume(exchange, pending, event),
        Pending::ListOffsets(pending) => list_offsets::resume(broker, now, exchange, pending, event),
        Pending::Metadata(pending) => metadata::resume(broker, now, exchange, pending, event),
        Pending::OffsetCommit(pending) => offset_commit::resume(exchange, pending, event),
        Pending::OffsetDelete(pending) => offset_delete::resume(exchange, pending, event),
        Pending::OffsetFetch(pending) => offset_fetch::resume(broker, exchange, pending, event),
        Pending::OffsetForLeaderEpoch(pending) => offset_for_leader_epoch::resume(broker, exchange, pending, event),
        Pending::Produce(pending) => produce::resume(broker, exchange, pending, event),
        Pending::SyncGroup => sync_group::resume(exchange, event),
    }
}

/// Bytes behind the end of a request are ignored, as Kafka does: librdkafka sends three when it asks for all topics.
/// Tells where a leader is that an error names, once: saves the client a request for metadata (KIP-951).
fn tell_endpoint(broker: &Broker, endpoints: &mut Vec<NodeEndpoint>, leader: NodeId) {
    let is_told = endpoints.iter().any(|known| known.node_id == leader.0);
    endpoints.extend(broker.node_endpoint(leader).filter(|_| !is_told));
}

fn decode<M: Message>(body: &mut Reader, exchange: Exchange) -> Result<M, CloseReason> {
    M::decode(body, exchange.version).map_err(|_| CloseReason::Malformed)
}

/// The frame that answers `exchange`.
fn respond<M: Message>(exchange: Exchange, body: &M) -> Reply {
    respond_in_version(exchange, body, exchange.version)
}

/// Its records keep `beside_bytes` alive that they are not made of.
fn respond_with_records<M: Message>(exchange: Exchange, body: &M, beside_bytes: usize) -> Reply {
    match respond(exchange, body) {
        Reply::Frame { slices, beside_bytes: own } => Reply::Frame { slices, beside_bytes: own + beside_bytes },
        reply @ (Reply::Silent | Reply::Close(_)) => reply,
    }
}

fn respond_in_version<M: Message>(exchange: Exchange, body: &M, version: i16) -> Reply {
    let mut writer = Writer::for_frame();
    ResponseHeader { correlation_id: exchange.correlation }.encode(&mut writer, exchange.api, version);
    body.encode(&mut writer, version).expect("a handler fills only what the version has");
    let slices = writer.into_frame().expect("answers are bounded far below 2 GiB");
    Reply::Frame { slices, beside_bytes: 0 }
}

fn done<M: Message>(exchange: Exchange, body: &M) -> Progress {
    Progress::Done(respond(exchange, body))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kauri_protocol::messages::MetadataRequest;

    use super::*;
    use crate::ids::ConnectionId;

    #[test]
    fn librdkafka_may_ask_for_all_topics() {
        // The body of Metadata 12 as librdkafka 2.16 sends it: room for a wider count is left behind the fields.
        let mut body = Reader::new(Bytes::from_static(&[0, 0, 0, 0, 1, 0, 0]));
        let id = RequestId { connection: ConnectionId(1), sequence: 0 };
        let exchange = Exchange { id, api: ApiKey::Metadata, version: 12, correlation: 3, frame_bytes: 7 };
        let request: MetadataRequest = decode(&mut body, exchange).unwrap();
        assert_eq!(request.topics, None);
    }
}
