//! DescribeQuorum: the group that holds the metadata, as its leader sees it. Offsets are indexes of its Raft log.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeQuorumRequest, DescribeQuorumResponse,
        describe_quorum::{QuorumListener, QuorumNode, QuorumPartition, QuorumReplica, QuorumTopic},
    },
    wire::{Str, Uuid},
};

use super::{CONFIRM_WAIT, MetadataRead, Operation, Progress, RequestContext, access, done, wait};
use crate::{
    broker::Broker,
    cluster::Quorum,
    ids::{LeaderEpoch, LogIndex},
    metadata::GroupMember,
    time::Now,
};

/// Kafka's name for the metadata log.
const TOPIC: &str = "__cluster_metadata";

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DescribeQuorumRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &failed(error_code, error_code.message()));
    }
    let is_metadata_topic = match &request.topics[..] {
        [topic] => {
            &*topic.topic_name == TOPIC && topic.partitions.iter().all(|partition| partition.partition_index == 0)
        }
        _ => false,
    };
    if !is_metadata_topic {
        let message = format!("only {TOPIC} has a quorum, with partition 0");
        return done(context, &failed(ErrorCode::InvalidRequest, &message));
    }
    broker.cluster.controller_client_mut().confirm_metadata(context.id);
    broker.waits.set_deadline(context.id, now.monotonic + CONFIRM_WAIT);
    wait((), resume)
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, (): (), event: MetadataRead) -> Progress {
    let quorum =
        broker.cluster.controller_client().quorum().filter(|_| matches!(event, MetadataRead::MetadataConfirmed));
    let Some(quorum) = quorum else {
        let message = "the metadata group has no leader that a majority confirms";
        return done(context, &failed(ErrorCode::RequestTimedOut, message));
    };
    let mut response = describe(broker, &context.client.listener, quorum);
    if context.version < 2 {
        response.nodes.clear();
        let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        let replicas =
            partitions.flat_map(|partition| partition.current_voters.iter_mut().chain(&mut partition.observers));
        replicas.for_each(|replica| replica.replica_directory_id = Uuid::ZERO);
    }
    done(context, &response)
}

fn failed(error_code: ErrorCode, message: &str) -> DescribeQuorumResponse {
    DescribeQuorumResponse { error_code, error_message: Some(Str::from(message)), ..Default::default() }
}

fn describe(broker: &Broker, listener: &str, quorum: &Quorum) -> DescribeQuorumResponse {
    let members = broker.image().metadata_members();
    let replicas = |voter: bool| {
        let members = members.iter().filter(move |member| member.voter == voter);
        members.map(|member| describe_replica(quorum, member)).collect()
    };
    let partition = QuorumPartition {
        leader_id: quorum.leader.0,
        leader_epoch: LeaderEpoch::from_term(quorum.term).0,
        high_watermark: end_offset(quorum.committed),
        current_voters: replicas(true),
        observers: replicas(false),
        ..Default::default()
    };
    let nodes = broker.cluster.listed_nodes().filter(|node| members.iter().any(|member| member.node == node.id));
    let nodes =
        nodes.filter_map(|node| Some((node.id, node.advertised(listener)?))).map(|(node, endpoint)| QuorumNode {
            node_id: node.0,
            listeners: vec![QuorumListener {
                name: Str::from(listener),
                host: Str::from(endpoint.host.as_str()),
                port: endpoint.port,
            }],
        });
    DescribeQuorumResponse {
        topics: vec![QuorumTopic { topic_name: Str::from(TOPIC), partitions: vec![partition] }],
        nodes: nodes.collect(),
        ..Default::default()
    }
}

fn describe_replica(quorum: &Quorum, member: &GroupMember) -> QuorumReplica {
    let matched = quorum.members.iter().find(|(replica, _)| *replica == member.replica).map(|(_, matched)| *matched);
    QuorumReplica {
        replica_id: member.node.0,
        replica_directory_id: member.directory.0,
        log_end_offset: matched.map_or(-1, end_offset),
        ..Default::default()
    }
}

/// Converts a last index to Kafka's exclusive end offset.
fn end_offset(index: LogIndex) -> i64 {
    i64::try_from(index.0).map_or(i64::MAX, |index| index.saturating_add(1))
}
