//! Tests of WAL entry payloads that are corrupted while nodes are stopped.

use std::{collections::BTreeMap, time::Duration};

use kauri_protocol::error::ErrorCode;

use super::{client::*, world::World};
use kauri_core::{
    ids::{GroupId, LogIndex, NodeId},
    io::FileName,
    log::{
        identity::Identity,
        offline::{
            Finding,
            wal::{WalItemKind, damage, scan},
        },
        wal::WalKey,
    },
};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

impl World {
    /// Writes `batches` batches to a topic on three nodes, waits for replication, and stops all nodes.
    fn stopped_with(batches: usize) -> (Self, Vec<String>) {
        let mut world = Self::formed(3);
        let leader = world.create_topic(3);
        let connection = world.connect(leader);
        let values: Vec<String> = (0..batches).map(|batch| format!("{batch}").repeat(300)).collect();
        for value in &values {
            assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
        }
        world.run_until_equal(GROUP);
        world.run_for(Duration::from_secs(1));
        world.stop_all();
        (world, values)
    }

    fn stop_all(&mut self) {
        NODES.into_iter().for_each(|node| self.kill(node));
    }

    fn start_all(&mut self) {
        NODES.into_iter().for_each(|node| self.start(node));
    }

    /// Returns the file and a byte offset inside each of the group's entry payloads on a stopped node, by log index.
    pub(super) fn payloads(&self, node: NodeId, group: GroupId) -> BTreeMap<LogIndex, (FileName, usize)> {
        let disk = &self.nodes[&node].disk;
        let mut found = BTreeMap::new();
        for file in disk.files() {
            let FileName::Wal(sequence) = file else { continue };
            scan(self.wal_key(node), sequence, &disk.bytes(file), |item| {
                if let WalItemKind::Entry { group: of, index, .. } = item.kind
                    && of == group
                    && item.length > 0
                {
                    found.insert(index, (file, usize::try_from(item.offset + item.length / 2).unwrap()));
                }
            });
        }
        found
    }

    fn wal_key(&self, node: NodeId) -> WalKey {
        Identity::decode(&self.nodes[&node].disk.bytes(FileName::Identity)).unwrap().wal_key
    }

    pub(super) fn damage_payload(&mut self, node: NodeId, (file, byte): (FileName, usize)) {
        self.nodes.get_mut(&node).unwrap().disk.flip(file, byte);
    }

    /// Verifies a stopped node's WAL, ignoring checkpoints, and returns the findings.
    fn verified(&self, node: NodeId) -> Vec<Finding> {
        let disk = &self.nodes[&node].disk;
        let mut files = Vec::new();
        for file in disk.files() {
            if let FileName::Wal(sequence) = file {
                files.push(scan(self.wal_key(node), sequence, &disk.bytes(file), |_| ()));
            }
        }
        damage(&files, None, None)
    }

    fn faulty(&self, node: NodeId) -> Option<LogIndex> {
        self.groups(node)[&GROUP].faulty
    }
}

#[test]
fn different_payloads_lost_on_two_nodes_are_repaired_from_peers() {
    let (mut world, values) = World::stopped_with(12);
    for (number, (index, position)) in world.payloads(NodeId(2), GROUP).into_iter().enumerate() {
        let (node, position) =
            if number % 2 == 0 { (NodeId(2), position) } else { (NodeId(3), world.payloads(NodeId(3), GROUP)[&index]) };
        world.damage_payload(node, position);
    }
    let metadata = world.payloads(NodeId(3), GroupId::METADATA);
    let (_, position) = metadata.into_iter().nth(1).unwrap();
    world.damage_payload(NodeId(3), position);
    assert!(!world.verified(NodeId(2)).is_empty() && !world.verified(NodeId(3)).is_empty());

    world.start_all();
    world.run_until_led(GROUP);
    world.run_until_equal(GROUP);
    world.run_until_equal(GroupId::METADATA);
    assert_eq!(world.read_all(), values);
    for node in NODES {
        let inspection = world.inspect(node);
        assert_eq!((inspection.received, inspection.lost.len()), (0, 0), "repair needs no snapshot and loses nothing");
        assert_eq!(inspection.repaired > 5, node != NodeId(1), "{}", inspection.repaired);
    }
    world.assert_nothing_waits();

    world.stop_all();
    for node in NODES {
        assert_eq!(world.verified(node), []);
    }
    world.start_all();
    world.run_until_led(GROUP);
    world.run_until_equal(GROUP);
    assert_eq!(world.read_all(), values);
    assert!(NODES.into_iter().all(|node| world.inspect(node).repaired == 0), "repairs are durable");
}

#[test]
fn checkpoint_remembers_an_entry_awaiting_repair() {
    let (mut world, values) = World::stopped_with(6);
    let positions: Vec<_> = world.payloads(NodeId(3), GROUP).into_iter().collect();
    let (lost, position) = positions[3];
    world.damage_payload(NodeId(3), position);
    // Without peers the node cannot repair the entry, so its checkpoint must record the loss.
    world.start(NodeId(3));
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.faulty(NodeId(3)), Some(lost));
    let first = world.inspect(NodeId(3)).checkpoint.unwrap();
    world.kill(NodeId(3));
    world.start(NodeId(3));
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.faulty(NodeId(3)), Some(lost));
    assert!(world.inspect(NodeId(3)).checkpoint.unwrap() > first);

    world.start(NodeId(1));
    world.start(NodeId(2));
    world.run_until_led(GROUP);
    world.run_until_equal(GROUP);
    assert_eq!((world.faulty(NodeId(3)), world.inspect(NodeId(3)).repaired), (None, 1));
    assert_eq!(world.read_all(), values);
    world.assert_nothing_waits();
}

/// Node 3 is down and has lost an entry that the other nodes have compacted out of their Raft logs.
fn world_with_lost_entry_compacted() -> (World, Vec<String>) {
    let (mut world, values) = World::stopped_with(6);
    let (_, position) = world.payloads(NodeId(3), GROUP).into_iter().nth(2).unwrap();
    world.damage_payload(NodeId(3), position);
    world.start(NodeId(1));
    world.start(NodeId(2));
    world.run_until_led(GROUP);
    world.run_for(Duration::from_secs(1));
    [NodeId(1), NodeId(2)].into_iter().for_each(|node| world.compact_on(node, GROUP));
    (world, values)
}

#[test]
fn lost_entry_that_peers_compacted_is_repaired_by_snapshot() {
    let (mut world, values) = world_with_lost_entry_compacted();
    world.start(NodeId(3));
    world.run_until_equal(GROUP);
    assert_eq!((world.inspect(NodeId(3)).received, world.faulty(NodeId(3))), (1, None));
    assert_eq!(world.read_all(), values);

    // The repaired replica works normally after another restart.
    world.kill(NodeId(3));
    world.start(NodeId(3));
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&["more"])).error_code, ErrorCode::None);
    world.run_until_equal(GROUP);
    world.assert_nothing_waits();
}

/// The repair request for a lost entry times out while a slow disk delays installing a snapshot. If the node busy-loops
/// on the expired deadline, this test hangs.
#[test]
fn snapshot_install_on_a_slow_disk_does_not_busy_loop() {
    let (mut world, values) = world_with_lost_entry_compacted();
    world.start(NodeId(3));
    world.step_until("the replica switches", |world| {
        let broker = world.nodes[&NodeId(3)].shard.as_ref().and_then(|shard| shard.broker());
        broker.is_some_and(|broker| broker.repair.is_switching(GROUP))
    });
    world.nodes.get_mut(&NodeId(3)).unwrap().disk_stalled = true;
    world.run_for(Duration::from_secs(30));
    world.nodes.get_mut(&NodeId(3)).unwrap().disk_stalled = false;
    world.run_until_equal(GROUP);
    assert_eq!(world.read_all(), values);
}

/// The only electable replica (longest log) has a damaged entry, which its running peer has only in a snapshot.
#[test]
fn only_electable_replica_is_repaired_by_a_follower_snapshot() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let others: Vec<NodeId> = NODES.into_iter().filter(|node| *node != leader).collect();
    let (other, away) = (others[0], others[1]);
    let connection = world.connect(leader);
    for value in ["a", "b", "c", "d"] {
        assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
    }
    world.run_until_equal(GROUP);
    world.run_for(Duration::from_secs(1));
    world.kill(away);
    let before = world.groups(other)[&GROUP].last;
    world.cut(leader, other);
    world.send(connection, &produce_request(-1, batch(&["e"])), 9);
    world.run_for(Duration::from_millis(100));
    world.kill(leader);
    world.cuts.clear();
    let (lost, position) = world.payloads(leader, GROUP).into_iter().nth(1).unwrap();
    world.damage_payload(leader, position);
    world.compact_on(other, GROUP);

    world.start(leader);
    world.run_until("it is known what is lost", |world| world.groups(leader).contains_key(&GROUP));
    assert_eq!(world.faulty(leader), Some(lost));
    assert!(world.groups(leader)[&GROUP].last > before, "only the leader has the last entry");
    assert_eq!(world.run_until_led(GROUP), leader);
    assert_eq!(world.inspect(leader).received, 1);
    world.start(away);
    world.run_until_equal(GROUP);
    assert_eq!(world.read_all(), ["a", "b", "c", "d", "e"]);
    world.assert_nothing_waits();
}

#[test]
fn damage_to_a_sole_replica_is_reported_and_stops_only_that_partition() {
    let mut world = World::formed(3);
    let leader = world.create_topic(1);
    let connection = world.connect(leader);
    for value in ["a", "b", "c"] {
        assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
    }
    world.run_for(Duration::from_secs(1));
    world.stop_all();
    let (lost, position) = world.payloads(leader, GROUP).into_iter().nth(2).unwrap();
    world.damage_payload(leader, position);
    world.start_all();
    world.run_until("the node says what is lost", |world| {
        world.nodes[&leader].shard.as_ref().and_then(|shard| shard.broker()).is_some()
            && world.inspect(leader).lost == [GROUP]
    });
    assert_eq!(world.faulty(leader), Some(lost));
    world.run_until_led(GroupId::METADATA);
    world.run_for(Duration::from_secs(10));
    assert!(world.leader(GROUP).is_none() && world.nodes[&leader].exit.is_none());
    let created = world.create_topics(leader, &["others"], 1, 3);
    assert_eq!(created.topics[0].error_code, ErrorCode::None, "other requests still succeed");
}
