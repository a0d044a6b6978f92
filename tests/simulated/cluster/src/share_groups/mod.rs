//! Share groups: locks, failovers, drains, dead letters, administration and limits.

mod administration;
mod dead_letters;
mod delivery;
mod failing_records;
mod given_up;
mod pieces;
mod recovery;

use std::time::Duration;

use kauri_core::{
    config::NodeConfig,
    ids::{ConnectionId, GroupId, NodeId},
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AlterShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequest,
        FindCoordinatorRequest, RequestMessage, ShareAcknowledgeRequest, ShareFetchRequest, ShareFetchResponse,
        ShareGroupHeartbeatRequest,
        alter_share_group_offsets::{AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic},
        delete_share_group_offsets::DeleteShareGroupOffsetsRequestTopic,
        describe_share_group_offsets::{DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic},
        share_acknowledge::{AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch},
        share_fetch::{ShareFetchPartition, ShareFetchTopic},
    },
    wire::Uuid,
};

use super::{
    client::{GROUP, TOPIC, batch},
    dynamic_configs, logins,
    world::World,
};

const NAME: &str = "workers";
/// The Raft group of the only coordinator partition, which is created after [`TOPIC`].
const COORDINATOR: GroupId = GroupId(2);

/// The first offset, the last one, and a delivery count or a type of acknowledgement.
type Run<T> = (i64, i64, T);

fn small(config: &mut NodeConfig) {
    config.coordinator_partitions = 1;
    config.preferred_leader_after = Duration::from_secs(3600);
}

/// A cluster with [`TOPIC`], a coordinator, and these configurations of the group, which does not exist yet.
fn prepared(mut world: World, configs: &[(&str, &str)]) -> World {
    world.create_topic(i16::try_from(world.nodes.len()).unwrap());
    for (key, value) in configs {
        assert_eq!(dynamic_configs::alter(&mut world, (32, NAME), key, Some(value)), ErrorCode::None);
    }
    let connection = world.connect(NodeId(1));
    world.call(connection, &FindCoordinatorRequest { key: NAME.into(), ..Default::default() }, 3);
    world.run_until_led(COORDINATOR);
    world
}

/// As [`prepared`], with a group that starts at offset 0, and batches of these sizes.
fn queue(nodes: i32, configs: &[(&str, &str)], batches: &[usize]) -> World {
    let mut world = prepared(World::formed_with(nodes, small), configs);
    assert_eq!(alter(&mut world, NAME, 0), ErrorCode::None);
    batches.iter().for_each(|count| write(&mut world, *count));
    world
}

/// As [`prepared`], on one node with security, and with a group that starts at offset 0.
fn secured_queue() -> World {
    let secured = World::secured(1, |config| {
        logins::secure(config);
        small(config);
    });
    let mut world = prepared(secured, &[]);
    assert_eq!(alter(&mut world, NAME, 0), ErrorCode::None);
    world
}

fn write(world: &mut World, count: usize) {
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&vec!["job"; count])).error_code, ErrorCode::None);
    world.close(connection);
}

fn coordinate<R: RequestMessage>(world: &mut World, request: &R) -> R::Response {
    let leader = world.run_until_led(COORDINATOR);
    let connection = world.connect(leader);
    let response = world.call(connection, request, R::API.supported.max);
    world.close(connection);
    response
}

pub(super) fn heartbeat_request(group: &str, member: &str, member_epoch: i32) -> ShareGroupHeartbeatRequest {
    let (group_id, member_id, subscribed_topic_names) = (group.into(), member.into(), Some(vec![TOPIC.into()]));
    ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, rack_id: None, subscribed_topic_names }
}

pub(super) fn alter_request(group: &str, start_offset: i64) -> AlterShareGroupOffsetsRequest {
    let partitions = vec![AlterShareGroupOffsetsRequestPartition { partition_index: 0, start_offset }];
    let topics = vec![AlterShareGroupOffsetsRequestTopic { topic_name: TOPIC.into(), partitions }];
    AlterShareGroupOffsetsRequest { group_id: group.into(), topics }
}

pub(super) fn delete_offsets_request() -> DeleteShareGroupOffsetsRequest {
    let topics = vec![DeleteShareGroupOffsetsRequestTopic { topic_name: TOPIC.into() }];
    DeleteShareGroupOffsetsRequest { group_id: NAME.into(), topics }
}

pub(super) fn offsets_request() -> DescribeShareGroupOffsetsRequest {
    let topics = Some(vec![DescribeShareGroupOffsetsRequestTopic { topic_name: TOPIC.into(), partitions: vec![0] }]);
    DescribeShareGroupOffsetsRequest {
        groups: vec![DescribeShareGroupOffsetsRequestGroup { group_id: NAME.into(), topics }],
    }
}

pub(super) fn fetch_request(topic_id: Uuid, member: &str, epoch: i32, max_records: i32) -> ShareFetchRequest {
    ShareFetchRequest {
        group_id: Some(NAME.into()),
        member_id: Some(member.into()),
        share_session_epoch: epoch,
        min_bytes: 1,
        max_records,
        topics: vec![ShareFetchTopic { topic_id, partitions: vec![ShareFetchPartition::default()] }],
        ..Default::default()
    }
}

pub(super) fn acknowledge_request(
    topic_id: Uuid,
    member: &str,
    epoch: i32,
    runs: &[Run<i8>],
) -> ShareAcknowledgeRequest {
    let batch = |&(first_offset, last_offset, kind): &Run<i8>| AcknowledgementBatch {
        first_offset,
        last_offset,
        acknowledge_types: vec![kind],
    };
    let partition =
        AcknowledgePartition { partition_index: 0, acknowledgement_batches: runs.iter().map(batch).collect() };
    ShareAcknowledgeRequest {
        group_id: Some(NAME.into()),
        member_id: Some(member.into()),
        share_session_epoch: epoch,
        is_renew_ack: false,
        topics: vec![AcknowledgeTopic { topic_id, partitions: vec![partition] }],
    }
}

fn alter(world: &mut World, group: &str, start: i64) -> ErrorCode {
    let response = coordinate(world, &alter_request(group, start));
    response.responses.first().map_or(response.error_code, |topic| topic.partitions[0].error_code)
}

fn start_and_lag(world: &mut World) -> (i64, i64) {
    let response = coordinate(world, &offsets_request());
    let partition = &response.groups[0].topics[0].partitions[0];
    assert_eq!(partition.error_code, ErrorCode::None);
    (partition.start_offset, partition.lag)
}

fn acquired(response: &ShareFetchResponse) -> Vec<Run<i16>> {
    assert_eq!(response.error_code, ErrorCode::None);
    let ranges = response.responses.iter().flat_map(|topic| &topic.partitions).flat_map(|it| &it.acquired_records);
    ranges.map(|range| (range.first_offset, range.last_offset, range.delivery_count)).collect()
}

/// A share session with the leader of [`TOPIC`].
struct Session {
    connection: ConnectionId,
    topic: Uuid,
    member: String,
    epoch: i32,
}

impl Session {
    fn new(world: &mut World) -> Self {
        let leader = world.run_until_led(GROUP);
        let (topic, connection) = (world.metadata(leader, &[TOPIC]).topics[0].topic_id, world.connect(leader));
        Self { connection, topic, member: format!("member-{connection}"), epoch: 0 }
    }

    fn next_fetch(&mut self, records: i32, max_wait_ms: i32) -> ShareFetchRequest {
        self.epoch += 1;
        ShareFetchRequest { max_wait_ms, ..fetch_request(self.topic, &self.member, self.epoch - 1, records) }
    }

    fn fetch(&mut self, world: &mut World, records: i32) -> Vec<Run<i16>> {
        self.wait_for(world, records, 0)
    }

    fn wait_for(&mut self, world: &mut World, records: i32, max_wait_ms: i32) -> Vec<Run<i16>> {
        acquired(&world.call(self.connection, &self.next_fetch(records, max_wait_ms), 2))
    }

    fn send(&mut self, world: &mut World, runs: &[Run<i8>]) {
        self.epoch += 1;
        world.send(self.connection, &acknowledge_request(self.topic, &self.member, self.epoch - 1, runs), 2);
    }

    fn result(&self, world: &mut World) -> ErrorCode {
        let response = world.wait::<ShareAcknowledgeRequest>(self.connection);
        response.responses.first().map_or(response.error_code, |topic| topic.partitions[0].error_code)
    }

    fn acknowledge(&mut self, world: &mut World, runs: &[Run<i8>]) -> ErrorCode {
        self.send(world, runs);
        self.result(world)
    }
}
