//! Tests that idle producers expire according to the majority's clocks, and can resume afterwards.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{ProduceRequest, produce::PartitionProduceResponse},
    records::Producer,
};

use super::{client::*, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{ConnectionId, NodeId},
};

const DAY: i64 = 86_400_000;

/// Expires producer ids after a minute instead of a day.
fn short_expiry(config: &mut NodeConfig) {
    config.producer_id_expiration = Duration::from_secs(60);
    config.producer_id_expiration_check = Duration::from_secs(5);
}

impl World {
    /// Sends a record as producer `id`, retrying on NOT_LEADER_OR_FOLLOWER as clients do.
    fn send_as(&mut self, connection: ConnectionId, id: i64, base_sequence: i32) -> PartitionProduceResponse {
        let record = batch_of(&["a record"], 1, Producer { id, epoch: 0, base_sequence });
        loop {
            let response = self.produce(connection, record.clone());
            if response.error_code != ErrorCode::NotLeaderOrFollower {
                return response;
            }
        }
    }

    /// Returns the active producer ids of each partition.
    fn producers(&mut self, leader: NodeId, partitions: i32) -> Vec<Vec<i64>> {
        let connection = self.connect(leader);
        let indexes: Vec<i32> = (0..partitions).collect();
        let mut response = self.call(connection, &describe_producers_request(&indexes), 0);
        self.close(connection);
        let partitions = response.topics.remove(0).partitions.into_iter();
        partitions.map(|partition| partition.active_producers.iter().map(|known| known.producer_id).collect()).collect()
    }
}

#[test]
fn idle_producer_expires_and_resumes_its_sequence() {
    let mut world = World::formed_with(3, short_expiry);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    assert_eq!(world.send_as(connection, 7, 0).base_offset, 0);
    for second in 0..5 {
        world.run_for(Duration::from_secs(10));
        assert_eq!(world.send_as(connection, 8, second).base_offset, 1 + i64::from(second));
    }
    assert_eq!(world.send_as(connection, 7, 0).base_offset, 0, "a retry before the expiry is deduplicated");
    assert_eq!(world.list_offset(leader, -1).offset, 6);
    let before = world.groups(leader)[&GROUP].last;
    assert_eq!(world.producers(leader, 1), [[7, 8]]);
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.producers(leader, 1), [[8]]);
    assert_eq!(world.groups(leader)[&GROUP].last.0, before.0 + 1, "producer expiry appends exactly one entry");
    world.run_until_equal(GROUP);
    for sequence in [1, 2] {
        assert_eq!(world.send_as(connection, 7, sequence).base_offset, 5 + i64::from(sequence));
    }
    assert_eq!(
        world.send_as(connection, 7, 4).error_code,
        ErrorCode::OutOfOrderSequenceNumber,
        "the producer is tracked again"
    );
}

/// First one node's clock is a day ahead; later all clocks disagree.
#[test]
fn no_producer_is_forgotten_because_a_clock_is_wrong() {
    let mut world = World::formed_with(3, short_expiry);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    assert_eq!(world.send_as(connection, 7, 0).base_offset, 0);
    world.ahead.insert(leader, DAY);
    world.run_for(Duration::from_secs(40));
    assert_eq!(world.producers(leader, 1), [[7]]);
    let other = *world.nodes.keys().find(|node| **node != leader).unwrap();
    world.ahead.insert(other, 3 * DAY);
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.producers(leader, 1), [[7]]);
    assert_eq!(world.send_as(connection, 7, 0).base_offset, 0);
    world.ahead.clear();
    world.run_for(Duration::from_secs(10));
    assert!(world.producers(leader, 1)[0].is_empty(), "the producer expires after a minute on all clocks");
}

/// The producer wrote to all partitions, so it is due to expire in all of them at once.
#[test]
fn producer_expiry_processes_partitions_in_batches() {
    const PARTITIONS: i32 = 450;
    let mut world = World::formed_with(1, short_expiry);
    let leader = NodeId(1);
    assert_eq!(world.create_topics(leader, &[TOPIC], PARTITIONS, 1).topics[0].error_code, ErrorCode::None);
    world.run_for(Duration::from_secs(5));
    let record = batch_of(&["a record"], 1, Producer { id: 7, epoch: 0, base_sequence: 0 });
    let parts = (0..PARTITIONS).map(|index| (index, record.clone())).collect();
    let connection = world.connect(leader);
    let response = world.call::<ProduceRequest>(connection, &produce_parts(-1, parts), 9);
    assert!(response.responses[0].partition_responses.iter().all(|part| part.error_code == ErrorCode::None));
    let forgotten = |world: &mut World| {
        let producers = world.producers(leader, PARTITIONS);
        assert_eq!(producers.len(), PARTITIONS as usize);
        producers.iter().filter(|known| known.is_empty()).count()
    };
    assert_eq!(forgotten(&mut world), 0);
    world.run_for(Duration::from_secs(59));
    let mut steps = Vec::new();
    while steps.last() != Some(&450) {
        world.run_for(Duration::from_millis(5));
        let now = forgotten(&mut world);
        if steps.last() != Some(&now) {
            steps.push(now);
        }
        assert!(steps.len() < 10, "{steps:?}");
    }
    // Each step covers 200 groups, and the first step includes the metadata group.
    assert_eq!(steps, [0, 199, 399, 450]);
}
