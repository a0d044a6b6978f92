//! Tests of malformed and abusive frames. A node responds or closes the connection, and keeps serving other clients.

use bytes::Bytes;
use kauri_protocol::{
    acl::{Operation, Resource},
    api::API_TABLE,
    error::ErrorCode,
    header::request_frame,
    messages::{
        AdoptTierRequest, AlterConfigsRequest, ApiVersionsRequest, AuthorizeSchemaChangeRequest, CheckStopRequest,
        ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, CreateAclsRequest, CutRequest, DeleteAclsRequest,
        DeleteGroupsRequest, DeleteTopicsRequest, DescribeAclsRequest, DescribeBalanceRequest,
        DescribeClientQuotasRequest, DescribeClusterRequest, DescribeConfigsRequest, DescribeGroupsRequest,
        DescribeLogDirsRequest, DescribeMirrorsRequest, DescribeQuorumRequest, DescribeReplicasRequest,
        DescribeTierRequest, DescribeTopicPartitionsRequest, DescribeUserScramCredentialsRequest, ElectLeadersRequest,
        ExportUsersRequest, FindCoordinatorRequest, GiveUpOffsetsRequest, HeartbeatRequest, ImportSecurityRequest,
        IncrementalAlterConfigsRequest, InitProducerIdRequest, JoinGroupRequest, LeaveGroupRequest,
        ListConfigResourcesRequest, ListGroupsRequest, ListPartitionReassignmentsRequest, MetadataRequest,
        OffsetCommitRequest, OffsetDeleteRequest, OffsetFetchRequest, OffsetForLeaderEpochRequest, RequestMessage,
        SaslAuthenticateRequest, SaslHandshakeRequest, SyncGroupRequest, UnpinPartitionsRequest,
        UnregisterBrokerRequest, UpdateFeaturesRequest,
        alter_configs::{AlterConfigsResource, AlterableConfig},
        alter_mirror::AlterMirrorTopic,
        create_acls::AclCreation,
        delete_acls::DeleteAclsFilter,
        describe_client_quotas::QuotaComponent,
        describe_configs::DescribeConfigsResource,
        describe_log_dirs::DescribableLogDirTopic,
        describe_topic_partitions::Cursor,
        describe_user_scram_credentials::UserName,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
        join_group::JoinGroupRequestProtocol,
        leave_group::MemberIdentity,
        metadata::MetadataRequestTopic,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_delete::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
        offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
        offset_for_leader_epoch::{OffsetForLeaderPartition, OffsetForLeaderTopic},
        update_features::{FeatureUpdateKey, KAURI_VERSION},
    },
    wire::Str,
};

use super::{
    access,
    client::*,
    logins, mirrors,
    reassignments::{nodes_request, reassign_request},
    world::World,
};
use kauri_core::{ids::NodeId, io::Input, limits::CLIENT_STALL_LOADED_MAX, rng::Rng};

/// Appends the request's frame in every version that can encode it.
fn all<R: RequestMessage>(request: &R, frames: &mut Vec<Bytes>) {
    for version in R::API.supported.min..=R::API.supported.max {
        // Skip versions that lack a field that the request uses.
        if let Ok(frame) = request_frame(request, version, 7, Some(Str::from("story"))) {
            frames.push(Bytes::from(frame.concat()).slice(4..));
        }
    }
}

/// Consumer group requests from a non-member. A member's requests would block on a rebalance.
fn frames_of_groups(frames: &mut Vec<Bytes>) {
    let (group_id, member_id, topic) = (Str::from("g"), Str::from("m"), Str::from(TOPIC));
    all(&DescribeGroupsRequest { groups: vec![group_id.clone()], ..Default::default() }, frames);
    all(&ListGroupsRequest::default(), frames);
    let protocols = vec![JoinGroupRequestProtocol { name: Str::from("range"), metadata: Bytes::from_static(b"m") }];
    let join = JoinGroupRequest {
        group_id: group_id.clone(),
        session_timeout_ms: 10_000,
        member_id: member_id.clone(),
        protocol_type: Str::from("consumer"),
        protocols,
        ..Default::default()
    };
    all(&join, frames);
    all(&JoinGroupRequest { session_timeout_ms: 0, ..join }, frames);
    let sync = SyncGroupRequest { group_id: group_id.clone(), member_id: member_id.clone(), ..Default::default() };
    all(&sync, frames);
    all(&HeartbeatRequest { group_id: group_id.clone(), member_id: member_id.clone(), ..Default::default() }, frames);
    all(&LeaveGroupRequest { group_id: group_id.clone(), member_id: member_id.clone(), ..Default::default() }, frames);
    for (member_epoch, regex) in [(0, ".*"), (0, "("), (1, ""), (i32::MAX, ""), (-2, ""), (-1, ""), (i32::MIN, "")] {
        let heartbeat = ConsumerGroupHeartbeatRequest {
            group_id: Str::from("new"),
            member_id: member_id.clone(),
            member_epoch,
            instance_id: Some(Str::from("i")),
            rebalance_timeout_ms: 0,
            subscribed_topic_names: Some(vec![topic.clone(), Str::default()]),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        all(&heartbeat, frames);
        all(&ConsumerGroupHeartbeatRequest { subscribed_topic_regex: Some(regex.into()), ..heartbeat }, frames);
    }
    let group_ids = vec![Str::from("new"), group_id.clone(), Str::default()];
    all(&ConsumerGroupDescribeRequest { group_ids, include_authorized_operations: true }, frames);
    let members = vec![MemberIdentity { member_id, ..Default::default() }];
    all(&LeaveGroupRequest { group_id: group_id.clone(), members, ..Default::default() }, frames);
    for partition_index in [0, 1, -1] {
        let partition = OffsetCommitRequestPartition { partition_index, committed_offset: 5, ..Default::default() };
        let topics =
            vec![OffsetCommitRequestTopic { name: topic.clone(), partitions: vec![partition], ..Default::default() }];
        all(&OffsetCommitRequest { group_id: group_id.clone(), topics, ..Default::default() }, frames);
    }
    let topics = Some(vec![OffsetFetchRequestTopic {
        name: topic.clone(),
        partition_indexes: vec![0, 7],
        ..Default::default()
    }]);
    for topics in [topics, None] {
        let group =
            OffsetFetchRequestGroup { group_id: group_id.clone(), topics: topics.clone(), ..Default::default() };
        all(&OffsetFetchRequest { groups: vec![group], ..Default::default() }, frames);
        all(&OffsetFetchRequest { group_id: group_id.clone(), topics, ..Default::default() }, frames);
    }
    let partitions = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![OffsetDeleteRequestTopic { name: topic, partitions }];
    all(&OffsetDeleteRequest { group_id: group_id.clone(), topics }, frames);
    all(&DeleteGroupsRequest { groups_names: vec![group_id] }, frames);
}

/// SASL requests, and admin requests for users, ACLs, quotas and config resources.
fn frames_of_tools(frames: &mut Vec<Bytes>) {
    all(&SaslHandshakeRequest { mechanism: Str::from("PLAIN") }, frames);
    all(&SaslAuthenticateRequest { auth_bytes: Bytes::from_static(b"\0a\0b") }, frames);
    all(&logins::password_request("a", "other"), frames);
    all(&access::quota_request("a", "producer_byte_rate", Some(1e9)), frames);
    all(&CreateAclsRequest { creations: vec![access::allow("a", Operation::Read, Resource::Topic, TOPIC)] }, frames);
    all(&access::all_acls(), frames);
    all(&DescribeAclsRequest::default(), frames);
    all(&CreateAclsRequest { creations: vec![AclCreation::default(); 3] }, frames);
    all(&DeleteAclsRequest { filters: vec![DeleteAclsFilter::default(); 3] }, frames);
    all(&DescribeClientQuotasRequest { components: vec![QuotaComponent::default()], strict: true }, frames);
    let users = ["a", "b", "a"].map(|name| UserName { name: Str::from(name) }).to_vec();
    all(&DescribeUserScramCredentialsRequest { users: Some(users) }, frames);
    for resource_types in [vec![], vec![-1], vec![2, 4, 8, 16, 32]] {
        all(&ListConfigResourcesRequest { resource_types }, frames);
    }
}

/// Reassignment and node management requests, none of which a single-node cluster can carry out.
fn frames_of_moves(frames: &mut Vec<Bytes>) {
    all(&ListPartitionReassignmentsRequest::default(), frames);
    for nodes in [&[][..], &[1], &[1, 1], &[-1, 9, i32::MAX]] {
        all(&reassign_request(TOPIC, 0, Some(nodes)), frames);
        all(&nodes_request(nodes, "leaving"), frames);
        all(&DescribeBalanceRequest { assume_leaving: nodes.to_vec() }, frames);
        all(&CheckStopRequest { node_ids: nodes.to_vec() }, frames);
    }
    for intent in ["active", ""] {
        all(&nodes_request(&[1], intent), frames);
    }
    for number in [-1, 0, 1] {
        all(&reassign_request(TOPIC, number, None), frames);
        all(&UnregisterBrokerRequest { broker_id: number }, frames);
        let update =
            FeatureUpdateKey { feature: KAURI_VERSION.into(), max_version_level: number as i16, ..Default::default() };
        all(&UpdateFeaturesRequest { feature_updates: vec![update], ..Default::default() }, frames);
    }
    for topics in [None, Some(vec![Str::from(TOPIC), Str::from("none")])] {
        all(&DescribeReplicasRequest { topic: topics.iter().flatten().next().cloned(), ..Default::default() }, frames);
        all(&DescribeTierRequest { topic: topics.iter().flatten().next().cloned() }, frames);
        all(&AdoptTierRequest { validate_only: topics.is_some() }, frames);
        let consent = topics.is_some().then(Default::default);
        all(&GiveUpOffsetsRequest { topic: TOPIC.into(), consent, ..Default::default() }, frames);
        let operation = if topics.is_some() { Operation::Delete as i8 } else { 0 };
        all(&AuthorizeSchemaChangeRequest { operation, topic: TOPIC.into(), ..Default::default() }, frames);
        all(&UnpinPartitionsRequest { topics }, frames);
    }
}

fn frames_of_mirrors(frames: &mut Vec<Bytes>) {
    for number in [-1, 1, i32::MAX] {
        let topic = mirrors::mirror_topic(number, &[("retention.ms", "x")]);
        all(&mirrors::alter_request(AlterMirrorTopic { name: "copy".into(), ..topic.clone() }), frames);
        all(&mirrors::alter_request(AlterMirrorTopic { state: number as i8, leader_epoch: number, ..topic }), frames);
        all(&mirrors::import_request(Default::default(), mirrors::part(number.into(), &[batch(&["a"])])), frames);
    }
    all(&mirrors::copy_request(TOPIC, 1, ""), frames);
    for names in [None, Some(vec![Str::from("a"), Str::from("copy")])] {
        all(&DescribeMirrorsRequest { topics: names.clone() }, frames);
        all(&ExportUsersRequest { users: names }, frames);
    }
    for step in -1..6 {
        all(&CutRequest { step, pause_ms: 1, copied: vec![-1, 0, 1], ..Default::default() }, frames);
    }
    for credentials in [Vec::new(), vec![Default::default()]] {
        all(&ImportSecurityRequest { credentials, ..Default::default() }, frames);
    }
}

pub(super) fn frames() -> Vec<Bytes> {
    let mut frames = Vec::new();
    let version = |text: &str| Str::from(text);
    all(
        &ApiVersionsRequest {
            client_software_name: version("a"),
            client_software_version: version("1"),
            ..Default::default()
        },
        &mut frames,
    );
    all(&create_request(&["made", "made", "", "b d"], 2, 1), &mut frames);
    all(&create_request(&["def"], -1, -1), &mut frames);
    all(&delete_request(), &mut frames);
    all(&DeleteTopicsRequest { topic_names: vec![version("made")], ..Default::default() }, &mut frames);
    all(&DescribeClusterRequest::default(), &mut frames);
    for (resource_type, name) in [(2, TOPIC), (2, "none"), (4, "1"), (4, ""), (9, "x")] {
        let resource = DescribeConfigsResource { resource_type, resource_name: version(name), ..Default::default() };
        all(&DescribeConfigsRequest { resources: vec![resource], ..Default::default() }, &mut frames);
    }
    for (resource_type, resource_name) in [(2, TOPIC), (2, "nowhere"), (4, "1"), (99, "")] {
        let (resource_name, name) = (Str::from(resource_name), Str::from("cleanup.policy"));
        let configs = vec![AlterableConfig { name: name.clone(), value: None }];
        let resource = AlterConfigsResource { resource_type, resource_name: resource_name.clone(), configs };
        all(&AlterConfigsRequest { resources: vec![resource], validate_only: false }, &mut frames);
        for config_operation in -1..5 {
            let value = Some(version("compact"));
            let configs = vec![ChangedConfig { name: name.clone(), config_operation, value }];
            let resource = ChangedResource { resource_type, resource_name: resource_name.clone(), configs };
            all(&IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }, &mut frames);
        }
    }
    all(&fetch_request(0, 1, 1), &mut frames);
    all(&fetch_request(-5, 0, 0), &mut frames);
    all(&fetch_request(1 << 40, 0, 0), &mut frames);
    all(&FindCoordinatorRequest { key: version("g"), ..Default::default() }, &mut frames);
    all(&FindCoordinatorRequest { coordinator_keys: vec![version("g")], ..Default::default() }, &mut frames);
    frames_of_groups(&mut frames);
    all(&InitProducerIdRequest::default(), &mut frames);
    all(&InitProducerIdRequest { transactional_id: Some(version("t")), ..Default::default() }, &mut frames);
    all(&DescribeLogDirsRequest::default(), &mut frames);
    for topic in ["", TOPIC, "none"] {
        let topic = DescribableLogDirTopic { topic: Str::from(topic), partitions: vec![-1, 0, 9] };
        all(&DescribeLogDirsRequest { topics: Some(vec![topic]) }, &mut frames);
    }
    frames_of_mirrors(&mut frames);
    frames_of_moves(&mut frames);
    frames_of_tools(&mut frames);
    frames_of_share_groups(&mut frames);
    frames_of_transactions(&mut frames);
    all(&describe_producers_request(&[-1, 0, 0, 9]), &mut frames);
    for count in [i32::MIN, -1, 0, 1, 2, i32::MAX] {
        all(&more_partitions_request(&[(TOPIC, count), ("none", count), (TOPIC, count)]), &mut frames);
        all(&more_partitions_request(&[(TOPIC, count)]), &mut frames);
        let limit = DescribeTopicPartitionsRequest { response_partition_limit: count, ..Default::default() };
        all(&limit, &mut frames);
        let cursor = Some(Cursor { topic_name: version(TOPIC), partition_index: count });
        all(&DescribeTopicPartitionsRequest { cursor, ..Default::default() }, &mut frames);
    }
    for election_type in [-1, 0, 1, 2] {
        all(&ElectLeadersRequest { election_type, ..elect_request(Some(&[0, 0, -1, 9])) }, &mut frames);
        all(&ElectLeadersRequest { election_type, ..elect_request(None) }, &mut frames);
    }
    all(&quorum_request("__cluster_metadata"), &mut frames);
    all(&DescribeQuorumRequest::default(), &mut frames);
    for offset in [i64::MIN, -1, 0, 1, i64::MAX] {
        all(&delete_records_request(offset), &mut frames);
    }
    for timestamp in [-1, -2, -3, -4, -5, 0, 1_700_000_000_000] {
        all(&list_offsets_request(timestamp), &mut frames);
    }
    all(&MetadataRequest::default(), &mut frames);
    all(&MetadataRequest { topics: Some(Vec::new()), ..Default::default() }, &mut frames);
    for leader_epoch in [-1, 0, i32::MAX] {
        let partition = OffsetForLeaderPartition { partition: 0, current_leader_epoch: -1, leader_epoch };
        let topic = OffsetForLeaderTopic { topic: Str::from(TOPIC), partitions: vec![partition] };
        all(&OffsetForLeaderEpochRequest { replica_id: -1, topics: vec![topic] }, &mut frames);
    }
    for acks in [-1, 0, 1, 2] {
        all(&produce_request(acks, batch(&["a", "b"])), &mut frames);
    }
    all(&produce_parts(-1, vec![(0, Bytes::new()), (9, batch(&["c"])), (-1, batch(&["d"]))]), &mut frames);
    frames
}

#[test]
fn every_api_version_gets_a_response_or_a_disconnect() {
    let mut world = World::formed(1);
    world.create_topic(1);
    let frames = frames();
    for api in API_TABLE {
        let key = (api.key as i16).to_be_bytes();
        let versions = frames.iter().filter(|frame| frame[..2] == key);
        assert!(versions.count() > usize::from(api.supported.max.abs_diff(api.supported.min)), "{}", api.name);
    }
    for frame in frames {
        let connection = world.connect(NodeId(1));
        world.send_frame(connection, frame);
        world.run_for(std::time::Duration::from_millis(300));
        let client = &world.clients[&connection];
        let silent = world.inspect(NodeId(1)).outstanding.requests == 0;
        assert!(client.closed || !client.received.is_empty() || silent);
        world.close(connection);
    }
    world.assert_nothing_waits();
}

#[test]
fn node_survives_mutated_and_truncated_frames() {
    survives_random_frames(World::formed(1));
}

#[test]
fn secured_node_survives_mutated_frames_from_an_administrator() {
    survives_random_frames(World::secured(1, logins::secure));
}

fn survives_random_frames(mut world: World) {
    let node = world.create_topic(1);
    let frames = frames();
    let mut random = Rng::new(11, NodeId(0), "hostile", 0);
    for round in 0..6000 {
        let mut frame = frames[random.below(frames.len() as u64) as usize].to_vec();
        match round % 4 {
            0 => frame.truncate(random.below(frame.len() as u64 + 1) as usize),
            1 => frame.iter_mut().skip(2).for_each(|byte| *byte ^= u8::from(random.below(12) == 0) << random.below(8)),
            2 => {
                let at = random.below(frame.len() as u64) as usize;
                frame[at] = random.next_u64() as u8;
            }
            _ => {
                let at = random.below(frame.len() as u64) as usize;
                frame.splice(at..at, (0..random.below(9)).map(|_| [0, 1, 0x7f, 0x80, 0xff][round % 5]));
            }
        }
        let connection = world.connect(node);
        world.send_frame(connection, Bytes::from(frame));
        if round % 16 == 0 {
            world.settle();
        }
        world.input(node, Input::ClientClosed { connection });
        world.clients.remove(&connection);
    }
    world.run_for(A_WHILE);
    let connection = world.connect(node);
    // A mutated frame may still be a valid DeleteRecords.
    let start = world.list_offset(node, kauri_protocol::messages::list_offsets::EARLIEST_TIMESTAMP).offset;
    assert_eq!(world.fetch(connection, start).error_code, ErrorCode::None);
    world.assert_nothing_waits();
}

#[test]
fn a_response_is_not_many_times_as_long_as_its_request() {
    let mut world = World::formed_with(1, |config| config.coordinator_partitions = 1);
    let node = world.create_topic(1);
    let connection = world.connect(node);
    world.call(connection, &FindCoordinatorRequest { key: "g".into(), ..Default::default() }, 3);

    let topic = |id| MetadataRequestTopic { name: Some(TOPIC.into()), topic_id: kauri_protocol::Uuid([id; 16]) };
    let request = MetadataRequest { topics: Some((0..100).map(topic).collect()), ..Default::default() };
    assert!(
        world.call(connection, &request, 12).topics.iter().filter(|topic| !topic.partitions.is_empty()).count() <= 1
    );
    // The Java client requests a topic by id with an empty name instead of a null one.
    let by_id =
        MetadataRequestTopic { name: Some("".into()), topic_id: world.metadata(node, &[TOPIC]).topics[0].topic_id };
    let request = MetadataRequest { topics: Some(vec![by_id; 100]), ..Default::default() };
    assert_eq!(world.call(connection, &request, 12).topics, world.metadata(node, &[TOPIC]).topics);
    let topics =
        Some(vec![
            OffsetFetchRequestTopic { name: TOPIC.into(), partition_indexes: vec![0; 100], ..Default::default() };
            2
        ]);
    let response =
        world.call(connection, &OffsetFetchRequest { group_id: "g".into(), topics, ..Default::default() }, 7);
    assert_eq!(response.error_code, ErrorCode::None);
    assert_eq!(response.topics.iter().map(|topic| topic.partitions.len()).sum::<usize>(), 1);

    // Regression: the error message quoted the group id and became too long to encode.
    let longest = Str::from("g".repeat(i16::MAX as usize));
    let response =
        world.call(connection, &DescribeGroupsRequest { groups: vec![longest.clone()], ..Default::default() }, 6);
    assert!(response.groups[0].error_code.is_error());

    let (many, long) = (world.connect(node), world.connect(node));
    let mut request = produce_parts(-1, vec![(0, Bytes::new()); 1_000_000]);
    world.send(many, &request, 3);
    request.topic_data[0].partition_data.truncate(10_000);
    request.topic_data[0].name = longest;
    world.send(long, &request, 3);
    world.settle();
    assert!([many, long].iter().all(|connection| world.clients[connection].closed && !world.has_response(*connection)));
}

#[test]
fn trickling_reader_does_not_block_other_clients() {
    let mut world = World::formed(1);
    let slow = world.connect(NodeId(1));
    world.clients.get_mut(&slow).unwrap().stuck = true;
    // The response echoes the topic names, which makes it huge.
    let mut request = produce_request(-1, Bytes::new());
    request.topic_data[0].name = Str::from("t".repeat(i16::MAX as usize));
    request.topic_data[0].partition_data.clear();
    request.topic_data = vec![request.topic_data[0].clone(); 3000];
    world.send(slow, &request, 3);
    world.settle();
    let other = world.connect(NodeId(1));
    world.send(other, &MetadataRequest::default(), 12);
    world.settle();
    assert!(!world.has_response(other), "the responses take all memory");
    for _ in 0..CLIENT_STALL_LOADED_MAX.as_secs() + 1 {
        world.input(NodeId(1), Input::ClientWritten { connection: slow, bytes: 1 });
        world.run_for(std::time::Duration::from_secs(1));
    }
    assert!(world.has_response(other) && world.clients[&slow].closed);
}

fn frames_of_share_groups(frames: &mut Vec<Bytes>) {
    use kauri_protocol::{messages::ShareGroupDescribeRequest, wire::Uuid};

    use super::share_groups as request;
    for number in [0, 1, -1, i32::MAX] {
        all(&request::alter_request("workers", number.into()), frames);
        all(&request::heartbeat_request("workers", "m", number), frames);
        all(&request::fetch_request(Uuid::ZERO, "m", number, number), frames);
        all(&request::acknowledge_request(Uuid::ZERO, "m", number, &[(0, i64::MAX, 1)]), frames);
    }
    all(&ShareGroupDescribeRequest { group_ids: vec!["workers".into(), "".into()], ..Default::default() }, frames);
    all(&request::offsets_request(), frames);
    all(&request::delete_offsets_request(), frames);
}

fn frames_of_transactions(frames: &mut Vec<Bytes>) {
    use kauri_protocol::messages::{AddOffsetsToTxnRequest, DescribeTransactionsRequest, ListTransactionsRequest};

    use super::transactions as request;
    all(&FindCoordinatorRequest { key: "t".into(), key_type: 1, ..Default::default() }, frames);
    for producer in [(0, 0), (-1, -1), (i64::MAX, i16::MAX)] {
        all(&request::init(1), frames);
        all(&request::add_partition(producer), frames);
        all(&AddOffsetsToTxnRequest { transactional_id: "t".into(), ..Default::default() }, frames);
        all(&request::produce(producer, 0, "a"), frames);
        all(&request::offsets(producer, -5), frames);
        all(&request::abort_by_operator(producer), frames);
        all(&request::end(producer, true), frames);
    }
    all(&DescribeTransactionsRequest { transactional_ids: vec!["".into(), "t".into()] }, frames);
    all(&ListTransactionsRequest { state_filters: vec!["none".into()], ..Default::default() }, frames);
}
