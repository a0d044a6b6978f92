//! Tests of snapshot transfer to replicas that need entries which their peers have compacted.

use std::time::Duration;

use kauri_protocol::error::ErrorCode;

use super::{client::*, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{GroupId, NodeId, Offset, Term},
    replication::group::Role,
};

const BATCH: usize = 900_000;

impl World {
    /// Writes three batches while a follower is down, and compacts the Raft logs. Also returns leader and follower.
    fn with_a_laggard() -> (Self, NodeId, NodeId) {
        let mut world = Self::formed(3);
        let leader = world.create_topic(3);
        let laggard = world.follower(leader);
        world.kill(laggard);
        let connection = world.connect(leader);
        for value in ["a", "b", "c"] {
            assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
        }
        world.run_for(Duration::from_secs(2));
        let others: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != laggard).collect();
        others.iter().for_each(|node| world.compact_on(*node, GROUP));
        (world, leader, laggard)
    }

    /// Produces `batches` batches of 900 kB, then compacts the Raft logs on all running nodes.
    fn produce_and_compact(&mut self, batches: usize) {
        let leader = self.run_until_led(GROUP);
        let connection = self.connect(leader);
        for round in 0..batches {
            let produced = self.produce(connection, batch_of_bytes(BATCH, round as u8));
            assert_eq!(produced.error_code, ErrorCode::None);
            self.run_for(Duration::from_millis(20));
        }
        self.close(connection);
        self.run_for(Duration::from_secs(2));
        self.compact();
    }

    fn compact(&mut self) {
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in nodes {
            for group in self.groups(node).into_keys() {
                self.compact_on(node, group);
            }
        }
    }

    pub(super) fn compact_on(&mut self, node: NodeId, group: GroupId) {
        let shard = self.nodes.get_mut(&node).unwrap().shard.as_mut().unwrap();
        shard.broker_mut().unwrap().replicas.compact_group(group);
    }

    fn follower(&self, leader: NodeId) -> NodeId {
        *self.nodes.keys().find(|node| **node != leader).unwrap()
    }

    /// Returns the end offset of the replica's stored data, whether or not it is applied.
    fn stored(&self, node: NodeId) -> Offset {
        self.groups(node)
            .remove(&GROUP)
            .and_then(|group| group.content)
            .map_or(Offset(0), |content| content.next_offset)
    }

    fn term(&self, node: NodeId) -> Term {
        self.groups(node)[&GROUP].term
    }
}

#[test]
fn returning_node_catches_up_by_snapshot() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let laggard = world.follower(leader);
    world.produce_and_compact(2);
    world.kill(laggard);
    world.produce_and_compact(20);
    let term = world.term(leader);
    world.start(laggard);
    world.run_until_equal(GROUP);
    assert_eq!(world.stored(laggard), Offset(22));
    assert_eq!(world.groups(laggard)[&GROUP].role, Role::Follower);
    assert_eq!((world.leader(GROUP), world.term(leader)), (Some(leader), term), "no election happened");

    // The follower replicates normally again.
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&["more"])).error_code, ErrorCode::None);
    world.run_until_equal(GROUP);
    world.assert_nothing_waits();
}

const WAL_FILE: u64 = 256 << 10;
const WAL_BUDGET: u64 = 8 * WAL_FILE;

fn small(config: &mut NodeConfig) {
    config.wal_file_bytes = WAL_FILE;
    config.wal_budget_bytes = WAL_BUDGET;
}

/// The test does not force Raft log compaction: the peers take checkpoints and recycle WAL files on their own.
#[test]
fn node_catches_up_after_missing_three_wal_budgets() {
    let mut world = World::formed_with(3, small);
    let leader = world.create_topic(3);
    let laggard = world.follower(leader);
    world.run_for(Duration::from_secs(1));
    world.kill(laggard);
    let mut written = 0;
    let mut value = 0;
    let connection = world.connect(leader);
    while written < 3 * WAL_BUDGET {
        let produced = world.produce(connection, batch_of_bytes(50_000, value));
        assert_eq!(produced.error_code, ErrorCode::None);
        world.run_for(Duration::from_millis(20));
        written += 50_000;
        value = value.wrapping_add(1);
        for node in world.nodes.values() {
            assert!(node.disk.wal_bytes() <= WAL_BUDGET, "{}", node.disk.wal_bytes());
        }
    }
    let (next, term) = (world.stored(leader), world.term(leader));
    world.start(laggard);
    // Writes during the transfer must not make the follower fall behind again.
    for _ in 0..20 {
        assert_eq!(world.produce(connection, batch_of_bytes(50_000, value)).error_code, ErrorCode::None);
        world.run_for(Duration::from_millis(50));
    }
    world.run_until_equal(GROUP);
    assert_eq!(world.stored(laggard), Offset(next.0 + 20));
    assert!(world.inspect(laggard).received >= 1);
    assert_eq!((world.leader(GROUP), world.term(leader)), (Some(leader), term), "no election happened");

    // The follower's own checkpoints include the snapshot, so it survives a full restart.
    for node in 1..=3 {
        world.kill(NodeId(node));
    }
    for node in 1..=3 {
        world.start(NodeId(node));
    }
    world.run_until_led(GROUP);
    world.run_until_equal(GROUP);
    assert_eq!(world.stored(laggard), Offset(next.0 + 20));
    world.assert_nothing_waits();
}

#[test]
fn lagging_node_receives_a_metadata_snapshot() {
    let mut world = World::formed(3);
    world.create_topic(3);
    let leader = world.run_until_led(GroupId::METADATA);
    let laggard = world.follower(leader);
    world.run_for(A_WHILE);
    world.kill(laggard);
    let others = [1, 2, 3].map(NodeId).into_iter().filter(|node| *node != laggard);
    let created = world.create_topics(leader, &["others", "more"], 2, 3);
    assert!(created.topics.iter().all(|topic| topic.error_code == ErrorCode::None));
    let connection = world.connect(leader);
    world.send(connection, &delete_request(), 6);
    world.run_for(A_WHILE);
    others.for_each(|node| world.compact_on(node, GroupId::METADATA));
    world.start(laggard);
    world.run_until_equal(GroupId::METADATA);
    let its_groups = |world: &World| world.groups(laggard).into_keys().map(|group| group.0).collect::<Vec<_>>();
    world.run_until("it has the replicas that it was given", |world| its_groups(world) == [0, 2, 3, 4, 5]);
    for group in 2..=5 {
        world.run_until_equal(GroupId(group));
    }
    assert_eq!(world.metadata(laggard, &[]).topics.len(), 2);
    assert_eq!(world.inspect(laggard).received, 1);
    world.assert_nothing_waits();
}

#[test]
fn lagging_metadata_learner_receives_a_snapshot() {
    let mut world = World::formed_with(4, |config| {
        config.peers.iter_mut().find(|peer| peer.node == NodeId(4)).unwrap().voter = false;
    });
    let learner = NodeId(4);
    world.run_for(A_WHILE);
    world.kill(learner);
    world.create_topic(3);
    world.run_for(A_WHILE);
    [1, 2, 3].map(NodeId).into_iter().for_each(|node| world.compact_on(node, GroupId::METADATA));
    world.start(learner);
    world.run_until_equal(GroupId::METADATA);
    assert_eq!(world.metadata(learner, &[]).topics.len(), 1);
    assert_eq!(world.inspect(learner).received, 1);
    world.assert_nothing_waits();
}

#[test]
fn snapshot_transfer_completes_while_clients_write() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let laggard = world.follower(leader);
    world.kill(laggard);
    world.produce_and_compact(30);
    world.start(laggard);
    let connection = world.connect(leader);
    for round in 0..60 {
        let produced = world.produce(connection, batch_of_bytes(BATCH, round));
        assert_eq!(produced.error_code, ErrorCode::None);
        world.run_for(Duration::from_millis(50));
        if round % 10 == 0 {
            world.compact_on(leader, GROUP);
        }
    }
    world.run_until_equal(GROUP);
    assert_eq!(world.stored(laggard), Offset(90));
    assert_eq!(world.leader(GROUP), Some(leader));
    world.assert_nothing_waits();
}

#[test]
fn new_leader_resumes_a_snapshot_transfer() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let laggard = world.follower(leader);
    world.kill(laggard);
    world.produce_and_compact(30);
    world.start(laggard);
    world.run_until("the transfer is under way", |world| world.stored(laggard) >= Offset(5));
    let reached = world.stored(laggard);
    assert!(reached < Offset(30));
    world.kill(leader);
    world.run_until("the transfer goes on", |world| world.stored(laggard) > reached);
    world.start(leader);
    world.run_until_led(GROUP);
    world.run_until_equal(GROUP);
    assert_eq!(world.stored(laggard), Offset(30));
    world.assert_nothing_waits();
}

#[test]
fn snapshot_transfer_resumes_after_a_receiver_crash() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let laggard = world.follower(leader);
    world.kill(laggard);
    world.produce_and_compact(30);
    for reached in [5, 15, 25] {
        world.start(laggard);
        world.run_until("the transfer is under way", |world| world.stored(laggard) >= Offset(reached));
        world.kill(laggard);
    }
    world.start(laggard);
    world.run_until_equal(GROUP);
    assert_eq!(world.leader(GROUP), Some(leader));
    world.assert_nothing_waits();
}

/// The WAL record that installs the snapshot is atomic, and the receiver acknowledges nothing before it is written.
#[test]
fn receiver_may_crash_at_any_step_of_a_snapshot_install() {
    for moment in 0..40 {
        let (mut world, leader, laggard) = World::with_a_laggard();
        world.start(laggard);
        let is_receiving = |world: &World| {
            world.nodes[&laggard]
                .shard
                .as_ref()
                .and_then(|shard| shard.broker())
                .is_some_and(|broker| broker.repair.receiving() > 0)
        };
        for _ in 0..10_000 {
            if is_receiving(&world) {
                break;
            }
            world.step(laggard);
        }
        assert!(is_receiving(&world));
        for _ in 0..moment {
            world.step(laggard);
        }
        world.kill(laggard);
        world.start(laggard);
        world.run_until_equal(GROUP);
        let connection = world.connect(leader);
        assert_eq!(world.produce(connection, batch(&["d"])).error_code, ErrorCode::None);
        world.run_until_equal(GROUP);
        assert_eq!(world.read_all(), ["a", "b", "c", "d"]);
    }
}

/// Recovery rewrites all WAL records that no checkpoint covers as a single write. If that write holds a snapshot
/// install followed by acknowledged entries, the next recovery must keep those entries: the snapshot lacks them.
#[test]
fn entries_after_a_snapshot_install_survive_restarts() {
    let (mut world, leader, laggard) = World::with_a_laggard();
    world.nodes.get_mut(&laggard).unwrap().disk.has_no_room_for_checkpoints = true;
    world.start(laggard);
    world.run_until("it took the state over", |world| world.inspect(laggard).received > 0);
    let connection = world.connect(leader);
    for value in ["d", "e", "f"] {
        assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
    }
    world.run_until_equal(GROUP);
    let before = world.groups(laggard)[&GROUP].clone();
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    nodes.iter().for_each(|node| world.kill(*node));
    for _ in 0..3 {
        world.start(laggard);
        world.run_until("it started", |world| world.groups(laggard).contains_key(&GROUP));
        let after = world.groups(laggard)[&GROUP].clone();
        assert!(after.term >= before.term && after.last >= before.last, "Raft state {after:?} is behind {before:?}");
        world.kill(laggard);
    }
    world.nodes.get_mut(&laggard).unwrap().disk.has_no_room_for_checkpoints = false;
    nodes.iter().for_each(|node| world.start(*node));
    world.run_until_led(GROUP);
    world.run_until_equal(GROUP);
    assert_eq!(world.read_all(), ["a", "b", "c", "d", "e", "f"]);
}

/// Snapshot transfer messages that were lost during the network partition must be resent.
#[test]
fn snapshot_transfer_survives_a_network_partition() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let laggard = world.follower(leader);
    world.kill(laggard);
    world.produce_and_compact(30);
    world.start(laggard);
    world.run_until("the transfer is under way", |world| world.stored(laggard) >= Offset(5));
    world.cut(leader, laggard);
    world.run_for(Duration::from_secs(50));
    world.cuts.clear();
    world.run_until_equal(GROUP);
    assert_eq!(world.stored(laggard), Offset(30));
    world.assert_nothing_waits();
}
