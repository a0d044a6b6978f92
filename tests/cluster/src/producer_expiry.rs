//! Partitions forget producers that are idle, by the time of a majority, and take them back.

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

/// A minute instead of a day.
fn soon(config: &mut NodeConfig) {
    config.producer_id_expiration = Duration::from_secs(60);
    config.producer_id_expiration_check = Duration::from_secs(5);
}

impl World {
    /// Sends a record until it is not refused for now, as clients do.
    fn send_as(&mut self, connection: ConnectionId, id: i64, base_sequence: i32) -> PartitionProduceResponse {
        let record = batch_of(&["a record"], 1, Producer { id, epoch: 0, base_sequence });
        loop {
            let answer = self.produce(connection, record.clone());
            if answer.error_code != ErrorCode::NotLeaderOrFollower {
                return answer;
            }
        }
    }

    /// The ids that the leader of each partition remembers.
    fn producers(&mut self, leader: NodeId, partitions: i32) -> Vec<Vec<i64>> {
        let connection = self.connect(leader);
        let indexes: Vec<i32> = (0..partitions).collect();
        let mut answer = self.call(connection, &describe_producers_request(&indexes), 0);
        self.close(connection);
        let partitions = answer.topics.remove(0).partitions.into_iter();
        partitions.map(|partition| partition.active_producers.iter().map(|known| known.producer_id).collect()).collect()
    }
}

#[test]
fn an_idle_producer_is_forgotten_and_goes_on_where_it_was() {
    let mut world = World::formed_with(3, soon);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    assert_eq!(world.send_as(connection, 7, 0).base_offset, 0);
    for second in 0..5 {
        world.run_for(Duration::from_secs(10));
        assert_eq!(world.send_as(connection, 8, second).base_offset, 1 + i64::from(second));
    }
    assert_eq!(world.send_as(connection, 7, 0).base_offset, 0, "it is repeated in time, and there once");
    assert_eq!(world.list_offset(leader, -1).offset, 6);
    let before = world.groups(leader)[&GROUP].last;
    assert_eq!(world.producers(leader, 1), [[7, 8]]);
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.producers(leader, 1), [[8]]);
    assert_eq!(world.groups(leader)[&GROUP].last.0, before.0 + 1, "one command, and none where nothing is due");
    world.run_until_equal(GROUP);
    for sequence in [1, 2] {
        assert_eq!(world.send_as(connection, 7, sequence).base_offset, 5 + i64::from(sequence));
    }
    assert_eq!(world.send_as(connection, 7, 4).error_code, ErrorCode::OutOfOrderSequenceNumber, "it is known again");
}

/// One clock is a day ahead, and then no two agree.
#[test]
fn no_producer_is_forgotten_because_a_clock_is_wrong() {
    let mut world = World::formed_with(3, soon);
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
    assert!(world.producers(leader, 1)[0].is_empty(), "a minute is over by all clocks");
}

/// A producer that wrote to all of them is due everywhere at once.
#[test]
fn many_partitions_forget_a_producer_some_at_a_time() {
    const PARTITIONS: i32 = 450;
    let mut world = World::formed_with(1, soon);
    let leader = NodeId(1);
    assert_eq!(world.create_topics(leader, &[TOPIC], PARTITIONS, 1).topics[0].error_code, ErrorCode::None);
    world.run_for(Duration::from_secs(5));
    let record = batch_of(&["a record"], 1, Producer { id: 7, epoch: 0, base_sequence: 0 });
    let parts = (0..PARTITIONS).map(|index| (index, record.clone())).collect();
    let connection = world.connect(leader);
    let answer = world.call::<ProduceRequest>(connection, &produce_parts(-1, parts), 9);
    assert!(answer.responses[0].partition_responses.iter().all(|part| part.error_code == ErrorCode::None));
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
    // The metadata are one of the first two hundred groups.
    assert_eq!(steps, [0, 199, 399, 450]);
}
