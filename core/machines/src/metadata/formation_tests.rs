//! Cluster formation in memory: messages are delivered, lost, repeated and delayed; nodes crash and are wiped.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kauri_base::{
    config::{Endpoint, PeerConfig},
    ids::BootNumber,
    rng::Rng,
};
use kauri_log::{identity::DirectoryState, wal::WalKey};
use proptest::prelude::*;

use super::*;

struct Node {
    formation: Formation,
    identity: Identity,
    config: NodeConfig,
    /// The record that is being persisted.
    pending: Option<FormationRecord>,
}

struct World {
    nodes: BTreeMap<NodeId, Node>,
    network: VecDeque<(NodeId, NodeId, Bytes)>,
    now: Now,
    wiped: u8,
    /// Every (cluster id, data directory) pair that any node has ever persisted.
    ledger: BTreeSet<(ClusterId, DirectoryId)>,
}

fn config(node: i32, nodes: &[(i32, bool)]) -> NodeConfig {
    let peers =
        nodes.iter().map(|&(id, voter)| PeerConfig { node: NodeId(id), address: String::new(), voter }).collect();
    NodeConfig::new(NodeId(node), peers, Endpoint { host: "h".to_owned(), port: 1 }, 7)
}

fn identity(node: i32, directory: u8) -> Identity {
    Identity {
        node: NodeId(node),
        directory: DirectoryId(Uuid([directory; 16])),
        boot: BootNumber(1),
        wal_key: WalKey(1),
        level: kauri_base::ids::FeatureLevel::FIRST,
        has_wal: false,
        cluster: None,
        formation: Bytes::new(),
        has_previous_files: false,
        moving: None,
        trust: DirectoryState::Sound,
        is_needed: false,
        home: None,
        before: None,
    }
}

fn start(config: &NodeConfig, identity: &Identity, now: Now) -> Formation {
    let seed = u64::from(identity.directory.0.0[0]);
    Formation::new(now, config, identity, Rng::new(seed, config.node, "formation", identity.boot.0)).unwrap()
}

impl World {
    fn new(nodes: &[(i32, bool)]) -> Self {
        let now = Now::default();
        let node = |&(id, _): &(i32, bool)| {
            let config = config(id, nodes);
            let identity = identity(id, id as u8);
            let formation = start(&config, &identity, now);
            (NodeId(id), Node { formation, identity, config, pending: None })
        };
        Self {
            nodes: nodes.iter().map(node).collect(),
            network: VecDeque::new(),
            now,
            wiped: 100,
            ledger: BTreeSet::new(),
        }
    }

    fn poll(&mut self, id: i32) {
        let node = self.nodes.get_mut(&NodeId(id)).unwrap();
        for step in node.formation.poll(self.now) {
            match step {
                Step::MakeDurable(record) => node.pending = Some(record),
                Step::Send { to, bytes } => self.network.push_back((NodeId(id), to, bytes)),
                Step::Warn(_) | Step::StillWaiting => {}
            }
        }
    }

    fn sync(&mut self, id: i32) {
        let node = self.nodes.get_mut(&NodeId(id)).unwrap();
        if let Some(record) = node.pending.take() {
            self.ledger.insert((record.cluster, node.identity.directory));
            node.identity.cluster = Some(record.cluster);
            node.identity.formation = record.encode();
            node.formation.durable();
        }
        self.poll(id);
    }

    /// Restarts the node, which loses its unsynced state.
    fn crash(&mut self, id: i32) {
        let node = self.nodes.get_mut(&NodeId(id)).unwrap();
        node.pending = None;
        node.identity.boot.0 += 1;
        node.formation = start(&node.config, &node.identity, self.now);
        self.hello(id);
    }

    fn wipe(&mut self, id: i32) {
        self.wiped += 1;
        let node = self.nodes.get_mut(&NodeId(id)).unwrap();
        node.identity = identity(id, self.wiped);
        self.crash(id);
    }

    /// Exchanges hellos between the node and all others.
    fn hello(&mut self, id: i32) {
        let about = |node: &Node| (configuration_hash(&node.config), node.identity.cluster.is_none());
        let (configuration, empty) = about(&self.nodes[&NodeId(id)]);
        let others: Vec<i32> = self.nodes.keys().map(|node| node.0).filter(|node| *node != id).collect();
        for other in others {
            self.nodes.get_mut(&NodeId(other)).unwrap().formation.hello(NodeId(id), configuration, empty);
            let (theirs, their_empty) = about(&self.nodes[&NodeId(other)]);
            self.nodes.get_mut(&NodeId(id)).unwrap().formation.hello(NodeId(other), theirs, their_empty);
            self.poll(other);
        }
        self.poll(id);
    }

    fn deliver(&mut self, position: usize, keep: bool) {
        if self.network.is_empty() {
            return;
        }
        let position = position % self.network.len();
        let (from, to, bytes) =
            if keep { self.network[position].clone() } else { self.network.remove(position).unwrap() };
        if let Some(node) = self.nodes.get_mut(&to) {
            node.formation.message(from, &bytes).unwrap();
            self.poll(to.0);
        }
    }

    /// Runs without faults until the nodes are idle.
    fn settle(&mut self) {
        for _ in 0..20 {
            self.now.monotonic = self.now.monotonic + PROBE_INTERVAL;
            let ids: Vec<i32> = self.nodes.keys().map(|node| node.0).collect();
            for id in &ids {
                self.poll(*id);
            }
            while !self.network.is_empty() || self.nodes.values().any(|node| node.pending.is_some()) {
                self.deliver(0, false);
                for id in &ids {
                    self.sync(*id);
                }
            }
        }
    }

    fn clusters(&self) -> BTreeSet<ClusterId> {
        self.nodes.values().filter_map(|node| node.identity.cluster).collect()
    }
}

const THREE: &[(i32, bool)] = &[(1, true), (2, true), (3, false)];

#[test]
fn empty_nodes_form_one_cluster_and_the_others_learn() {
    let mut world = World::new(THREE);
    world.settle();
    assert_eq!(world.clusters().len(), 1);
    let record = world.nodes[&NodeId(3)].formation.record().unwrap();
    let members: Vec<_> = record.members.iter().map(|member| (member.node.0, member.voter)).collect();
    assert_eq!(members, THREE);
}

#[test]
fn responses_of_different_rounds_form_a_cluster_unless_one_is_old() {
    for (rounds_between, forms) in [(RESPONSE_ROUNDS - 1, true), (RESPONSE_ROUNDS, false)] {
        let mut world = World::new(THREE);
        for node in [2, 3] {
            for _ in 0..rounds_between {
                world.now.monotonic = world.now.monotonic + PROBE_INTERVAL;
                world.poll(1);
            }
            while let Some((from, to, _)) = world.network.front() {
                if [[1, node], [node, 1]].contains(&[from.0, to.0]) {
                    world.deliver(0, false);
                } else {
                    world.network.pop_front();
                }
            }
        }
        assert_eq!(world.nodes[&NodeId(1)].pending.is_some(), forms);
    }
}

#[test]
fn one_node_alone_is_a_cluster() {
    let mut world = World::new(&[(7, true)]);
    world.settle();
    assert_eq!(world.clusters().len(), 1);
}

#[test]
fn nothing_forms_while_a_node_is_missing_or_configured_otherwise() {
    let mut world = World::new(THREE);
    let absent = world.nodes.remove(&NodeId(3)).unwrap();
    world.settle();
    assert!(world.clusters().is_empty());
    world.nodes.insert(NodeId(3), absent);
    let other = config(3, &[(1, true), (2, true), (3, true)]);
    let node = world.nodes.get_mut(&NodeId(3)).unwrap();
    node.formation = start(&other, &node.identity, world.now);
    world.settle();
    assert!(world.clusters().is_empty());
}

#[test]
fn a_waiting_node_warns_periodically() {
    let (config, mut now) = (config(2, THREE), Now::default());
    let mut formation = start(&config, &identity(2, 2), now);
    let mut warnings = 0;
    for _ in 0..(WARNING_INTERVAL * 3).as_millis() / PROBE_INTERVAL.as_millis() {
        now.monotonic = now.monotonic + PROBE_INTERVAL;
        warnings += formation.poll(now).iter().filter(|step| **step == Step::StillWaiting).count();
    }
    assert_eq!(warnings, 3);
}

#[test]
fn a_record_that_was_not_durable_was_never_sent() {
    let mut world = World::new(THREE);
    world.now.monotonic = world.now.monotonic + PROBE_INTERVAL;
    world.poll(1);
    while !world.network.is_empty() {
        world.deliver(0, false);
    }
    assert!(world.nodes[&NodeId(1)].pending.is_some());
    world.crash(1);
    world.settle();
    assert_eq!(world.clusters().len(), 1);
}

#[test]
fn a_node_that_missed_the_record_gets_it_when_it_comes_back() {
    let mut world = World::new(THREE);
    let late = world.nodes.remove(&NodeId(3)).unwrap();
    world.nodes.insert(NodeId(3), late);
    world.poll(1);
    while !world.network.is_empty() {
        world.deliver(0, false);
    }
    world.sync(1);
    world.network.clear();
    for id in [1, 2, 3] {
        world.crash(id);
    }
    world.settle();
    assert_eq!(world.clusters().len(), 1);
    assert!(world.nodes.values().all(|node| node.identity.cluster.is_some()));
}

#[test]
fn a_node_that_missed_every_message_requests_the_record() {
    let mut world = World::new(THREE);
    world.settle();
    let node = world.nodes.get_mut(&NodeId(3)).unwrap();
    node.identity.cluster = None;
    node.formation = start(&node.config, &node.identity, world.now);
    assert!(world.nodes[&NodeId(3)].formation.record().is_none());
    world.settle();
    assert!(world.nodes[&NodeId(3)].formation.record().is_some());
}

#[test]
fn a_wiped_node_joins_the_existing_cluster() {
    let mut world = World::new(THREE);
    world.settle();
    let before = world.clusters();
    for id in [1, 3] {
        world.wipe(id);
        world.settle();
        assert_eq!(world.clusters(), before);
        let node = &world.nodes[&NodeId(id)];
        assert!(node.identity.cluster.is_some());
        assert!(node.formation.is_late_joiner());
    }
    assert!(!world.nodes[&NodeId(2)].formation.is_late_joiner());
    world.crash(1);
    assert!(world.nodes[&NodeId(1)].formation.is_late_joiner(), "the node is still a late joiner after a restart");
}

/// Node 1 is wiped after its formation record reached only node 2. Node 3 then responds `Empty` to the new node 1.
#[test]
fn a_wiped_initiator_releases_promises_when_it_learns_of_the_cluster() {
    let mut world = World::new(&[(1, true), (2, true), (3, true)]);
    world.poll(1);
    while !world.network.is_empty() {
        world.deliver(0, false);
    }
    world.sync(1);
    world.network.retain(|(_, to, _)| to.0 == 2);
    while !world.network.is_empty() {
        world.deliver(0, false);
    }
    world.sync(2);
    world.network.clear();
    let before = world.clusters();
    world.wipe(1);
    world.network.retain(|(_, to, _)| to.0 == 3);
    world.now.monotonic = world.now.monotonic + PROBE_INTERVAL;
    world.poll(1);
    world.network.retain(|(from, to, _)| (from.0, to.0) == (1, 3));
    while !world.network.is_empty() {
        world.deliver(0, false);
    }
    world.settle();
    assert_eq!(world.clusters(), before);
    assert!(world.nodes.values().all(|node| node.identity.cluster.is_some()));
}

proptest! {
    #[test]
    fn directories_never_belong_to_two_clusters(
        steps in proptest::collection::vec((0u8..12, 1i32..4, any::<u8>()), 0..120),
    ) {
        let mut world = World::new(THREE);
        for (kind, id, position) in steps {
            world.now.monotonic = world.now.monotonic + Duration::from_millis(70);
            match kind {
                0..=3 => world.deliver(position.into(), false),
                4 => world.deliver(position.into(), true),
                5 | 6 => world.poll(id),
                7 | 8 => world.sync(id),
                9 => { world.network.pop_front(); }
                10 => world.crash(id),
                _ => {
                    // A wiped node reconnects, so messages that it sent earlier are lost. Old messages to it may still
                    // arrive.
                    if position % 8 == 0 {
                        world.network.retain(|(from, _, _)| from.0 != id);
                        world.wipe(id);
                    }
                }
            }
            let directories: BTreeSet<DirectoryId> = world.ledger.iter().map(|(_, directory)| *directory).collect();
            prop_assert_eq!(directories.len(), world.ledger.len(), "a directory belongs to one cluster");
        }
    }
}
