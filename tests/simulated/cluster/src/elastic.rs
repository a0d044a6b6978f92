//! Nodes join and leave, and partitions move.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{
    error::ErrorCode,
    messages::{AlterNodesRequest, CheckStopRequest, CheckStopResponse},
};

use super::{client::*, reassignments::nodes_request, world::World};
use kauri_core::{
    config::{BalanceMode, NodeConfig},
    ids::{GroupId, NodeId},
    io::Exit,
    metadata::{
        MetadataCommand, MetadataImage, MoveCause, NodeIntent, Refusal,
        commands::{Change, Reassign, Reassignment, SetNodeIntent, SetSuccessor},
    },
    shard::Shard,
};

fn ids(nodes: &[i32]) -> Vec<NodeId> {
    nodes.iter().map(|node| NodeId(*node)).collect()
}

impl World {
    fn unbalanced(nodes: i32) -> Self {
        Self::formed_with(nodes, |config| config.balance = BalanceMode::Off)
    }

    /// Returns the newest metadata image of any running node.
    pub(super) fn image(&self) -> MetadataImage {
        let images = self.nodes.values().filter_map(|node| node.shard.as_ref().and_then(Shard::broker));
        images.map(|broker| broker.image().clone()).max_by_key(MetadataImage::version).unwrap()
    }

    fn command(&mut self, command: MetadataCommand) {
        let (controller, before) = (self.run_until_led(GroupId::METADATA), self.image().version());
        self.nodes
            .get_mut(&controller)
            .unwrap()
            .shard
            .as_mut()
            .unwrap()
            .broker_mut()
            .unwrap()
            .replicas
            .propose_in_test(command);
        self.step_until("the command is applied", |world| world.image().version() > before);
    }

    fn reassign(&mut self, change: Change) {
        let partitions = vec![Reassignment { group: GROUP, change, planned_from: None }];
        self.command(MetadataCommand::Reassign(Reassign { at: self.clocks().wall, partitions }));
    }

    pub(super) fn move_to(&mut self, nodes: &[i32]) {
        self.reassign(Change::To(ids(nodes), MoveCause::Operator));
    }

    fn set_intent(&mut self, nodes: &[i32], intent: NodeIntent) {
        self.command(MetadataCommand::SetNodeIntent(SetNodeIntent {
            nodes: ids(nodes),
            intent,
            lowers_replicas: true,
        }));
    }

    fn hosts(&self, group: GroupId) -> BTreeSet<NodeId> {
        self.nodes.keys().copied().filter(|node| self.groups(*node).contains_key(&group)).collect()
    }

    /// Runs until the partition's replicas and files are on exactly these nodes.
    pub(super) fn run_until_on(&mut self, nodes: &[i32]) {
        let expected: BTreeSet<NodeId> = ids(nodes).into_iter().collect();
        self.run_until("the move ends", |world| {
            world.image().partition_of_group(GROUP).unwrap().moving.is_none() && world.hosts(GROUP) == expected
        });
        self.run_until_refilled(GROUP, nodes.len());
        for (id, node) in self.nodes.iter().filter(|(id, node)| !expected.contains(id) && node.shard.is_some()) {
            let mut files = node.disk.files();
            assert!(
                files.all(|file| file.directory() != kauri_core::io::Directory::Group(GROUP)),
                "node {id} has files"
            );
        }
    }

    pub(super) fn append(&mut self, value: &str) {
        self.run_for(Duration::from_secs(3));
        let leader = self.run_until_led(GROUP);
        let connection = self.connect(leader);
        assert_eq!(self.produce(connection, batch(&[value])).error_code, ErrorCode::None);
        self.close(connection);
    }

    fn restart_running(&mut self) {
        let running: Vec<NodeId> =
            self.nodes.iter().filter(|(_, node)| node.shard.is_some()).map(|(id, _)| *id).collect();
        running.iter().for_each(|node| self.kill(*node));
        running.iter().for_each(|node| self.start(*node));
    }

    fn run_until_removed(&mut self, nodes: &[i32]) {
        self.run_until("the nodes end", |world| {
            ids(nodes).iter().all(|node| matches!(&world.nodes[node].exit, Some(Exit::Removed(_))))
        });
    }

    fn check_stop(&mut self, via: i32, nodes: &[i32]) -> CheckStopResponse {
        let connection = self.connect(NodeId(via));
        self.call(connection, &CheckStopRequest { node_ids: nodes.to_vec() }, 0)
    }

    fn metadata_voters(&mut self) -> usize {
        let controller = self.run_until_led(GroupId::METADATA);
        self.groups(controller)[&GroupId::METADATA].membership.as_ref().unwrap().voters.len()
    }
}

#[test]
fn a_partition_moves_to_other_nodes_and_back_and_survives_restarts() {
    let mut world = World::unbalanced(5);
    world.create_topic(3);
    let mut written = Vec::new();
    for nodes in [&[1, 2, 3][..], &[4, 5], &[1], &[2], &[5, 4, 3, 2, 1], &[1, 2, 3]] {
        written.push(format!("{nodes:?}"));
        world.append(written.last().unwrap());
        world.move_to(nodes);
        world.run_until_on(nodes);
        world.restart_running();
        assert_eq!(world.read_all(), written);
    }
    world.assert_nothing_waits();
}

#[test]
fn a_move_that_is_cancelled_after_the_swap_moves_back() {
    let mut world = World::unbalanced(4);
    world.create_topic(3);
    world.move_to(&[1, 2, 3]);
    world.run_until_on(&[1, 2, 3]);
    world.append("a");
    let old = world.groups(NodeId(3))[&GROUP].replica;
    world.move_to(&[1, 2, 4]);
    world.step_until("the group has removed the old replica", |world| {
        let group = world.groups(NodeId(1)).remove(&GROUP).unwrap();
        !group.membership.unwrap().contains(old)
    });
    world.reassign(Change::Cancel);
    world.run_until_on(&[1, 2, 3]);
    assert!(world.groups(NodeId(3))[&GROUP].replica > old);
    world.restart_running();
    assert_eq!(world.read_all(), ["a"]);
}

#[test]
fn a_node_that_missed_its_move_deletes_its_replica_when_it_returns() {
    let mut world = World::unbalanced(4);
    world.create_topic(3);
    world.move_to(&[1, 2, 3]);
    world.run_until_on(&[1, 2, 3]);
    world.append("a");
    world.kill(NodeId(3));
    world.move_to(&[1, 2, 4]);
    world.run_until_on(&[1, 2, 4]);
    world.start(NodeId(3));
    world.run_for(Duration::from_secs(5));
    world.run_until_on(&[1, 2, 4]);
}

#[test]
fn move_to_a_down_node_blocks_no_writes_and_can_be_cancelled() {
    let mut world = World::unbalanced(4);
    world.create_topic(3);
    world.move_to(&[1, 2, 3]);
    world.run_until_on(&[1, 2, 3]);
    world.kill(NodeId(4));
    world.move_to(&[4]);
    world.append("a");
    assert_eq!(world.metadata(NodeId(1), &[TOPIC]).topics[0].partitions[0].replica_nodes, [4, 1, 2, 3]);
    world.reassign(Change::Cancel);
    world.run_until_on(&[1, 2, 3]);
    assert_eq!(world.read_all(), ["a"]);
}

#[test]
fn one_node_grows_to_three_and_shrinks_to_another_one() {
    let mut world = World::formed(1);
    world.create_topic(-1);
    world.append("a");
    world.join(NodeId(2));
    world.join(NodeId(3));
    world.run_until("all have a replica", |world| world.hosts(GROUP).len() == 3);
    world.run_until_on(&[1, 2, 3]);
    world.run_until_refilled(GroupId::METADATA, 3);
    world.kill(NodeId(1));
    world.append("b");
    world.start(NodeId(1));
    world.set_intent(&[1, 2], NodeIntent::Leaving);
    world.run_until_removed(&[1, 2]);
    assert_eq!(world.metadata_voters(), 1);
    world.restart_running();
    world.append("c");
    assert_eq!(world.read_all(), ["a", "b", "c"]);
    world.start(NodeId(2));
    world.run_until_removed(&[2]);
    world.wipe(NodeId(2));
    world.run_until("an empty directory joins under the same id", |world| world.image().is_live(NodeId(2)));
}

#[test]
fn a_node_that_was_away_finds_a_controller_that_joined_meanwhile() {
    let mut world = World::unbalanced(5);
    world.kill(NodeId(5));
    (6..=9).for_each(|node| world.join(NodeId(node)));
    world.run_until("all have joined", |world| world.image().nodes().filter(|node| node.is_live()).count() == 8);
    world.set_intent(&[1, 2, 3, 4], NodeIntent::Leaving);
    world.run_until_removed(&[1, 2, 3, 4]);
    world.start(NodeId(5));
    world.run_until("it is registered", |world| world.image().is_live(NodeId(5)));
    world.run_until_refilled(GroupId::METADATA, 5);
}

#[test]
fn a_node_that_is_down_can_be_removed_and_its_directory_is_refused() {
    let mut world = World::formed(3);
    world.create_topic(3);
    world.append("a");
    world.kill(NodeId(3));
    world.join(NodeId(4));
    world.run_until("it has joined", |world| world.image().is_live(NodeId(4)));
    world.set_intent(&[3], NodeIntent::Leaving);
    world.run_until("it is removed", |world| world.image().node(NodeId(3)).is_none());
    world.run_until_on(&[1, 2, 4]);
    assert_eq!(world.metadata_voters(), 3);
    world.start(NodeId(3));
    world.run_until_removed(&[3]);
    assert_eq!(world.read_all(), ["a"]);
}

#[test]
fn a_node_with_the_id_of_a_member_is_refused_and_disturbs_nothing() {
    /// Configures machine 9 with node id `ID`, joining through node `SEED`.
    fn duplicate<const ID: i32, const SEED: i32>(config: &mut NodeConfig) {
        if config.node == NodeId(9) {
            (config.node, config.peers[0].node, config.join) = (NodeId(ID), NodeId(ID), vec![format!("n{SEED}:1")]);
            // Change the seed to get a different data directory id, which is derived from the seed and the node id.
            config.seed += 100;
        }
    }
    // Node 2 is in the configuration of the others, and node 4 is not.
    for (id, is_running, change) in [
        (2, true, duplicate::<2, 1> as fn(&mut NodeConfig)),
        (2, false, duplicate::<2, 1>),
        (4, true, duplicate::<4, 1>),
        (4, true, duplicate::<4, 4>),
        (4, false, duplicate::<4, 1>),
    ] {
        let (id, mut world) = (NodeId(id), World::formed_with(3, change));
        world.join(NodeId(4));
        world.run_until("it has joined", |world| world.image().is_live(NodeId(4)));
        world.run_for(Duration::from_secs(1));
        world.create_topic(4);
        let directory = world.inspect(id).directory;
        if !is_running {
            world.kill(id);
            world.run_for(Duration::from_secs(10));
        }
        world.join(NodeId(9));
        world.run_until(&format!("the second node {id} ends"), |world| world.nodes[&NodeId(9)].exit.is_some());
        assert_eq!(world.nodes[&NodeId(9)].exit, Some(Exit::Refused(Refusal::NodeIdTaken(id).to_string())));
        if !is_running {
            world.start(id);
        }
        world.append("a");
        world.run_until_refilled(GROUP, 4);
        assert!(world.image().node(id).is_some_and(|node| node.is_live() && node.directory == directory));
    }
}

#[test]
fn a_successor_gets_the_replicas_of_its_node_and_no_others_move() {
    let mut world = World::formed(4);
    let connection = world.connect(NodeId(1));
    assert_eq!(world.call(connection, &create_request(&["many"], 8, 2), 7).topics[0].error_code, ErrorCode::None);
    world.run_for(Duration::from_secs(30));
    let placement = |world: &World| world.image().partitions().map(|partition| partition.nodes()).collect::<Vec<_>>();
    let mut expected = placement(&world);
    expected.iter_mut().flatten().filter(|node| node.0 == 4).for_each(|node| *node = NodeId(7));

    let mut replace = |node, successor_id| {
        let request = AlterNodesRequest { successor_id, ..nodes_request(&[node], "leaving") };
        world.call(connection, &request, 1).error_code
    };
    assert_eq!(replace(4, 4), ErrorCode::PolicyViolation);
    assert_eq!(replace(4, 7), ErrorCode::None);
    assert_eq!(replace(3, 7), ErrorCode::PolicyViolation);
    world.restart_running();
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.image().node(NodeId(4)).unwrap().intent, NodeIntent::Active, "node 4 awaits its successor");
    world.join(NodeId(7));
    world.run_until_removed(&[4]);
    world.run_for(Duration::from_secs(30));
    assert_eq!(placement(&world), expected);
}

#[test]
fn a_removal_that_waits_keeps_the_voters() {
    let mut world = World::formed(3);
    world.create_topic(3);
    world.kill(NodeId(2));
    world.run_for(Duration::from_secs(5));
    // Node 3's replica cannot be removed while another replica is down, so the node's removal waits.
    world.set_intent(&[3], NodeIntent::Leaving);
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.metadata_voters(), 3);
    world.start(NodeId(2));
    world.run_until_removed(&[3]);
    assert_eq!(world.metadata_voters(), 1);
}

#[test]
fn an_undone_removal_restores_the_voters() {
    let mut world = World::formed(3);
    world.set_intent(&[3], NodeIntent::Leaving);
    world.step_until("one voter is chosen", |world| world.image().nodes().filter(|node| node.voter).count() == 1);
    world.set_intent(&[3], NodeIntent::Active);
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.metadata_voters(), 3);
}

#[test]
fn an_undone_removal_restores_the_replicas_also_after_a_restart() {
    let mut world = World::unbalanced(3);
    world.create_topic(3);
    world.append("a");
    world.set_intent(&[2, 3], NodeIntent::Leaving);
    world.step_until("replicas are dropped", |world| {
        world.image().partition_of_group(GROUP).unwrap().replicas.len() == 1
    });
    world.set_intent(&[2], NodeIntent::Active);
    world.run_until_removed(&[3]);
    world.run_until_on(&[1, 2]);
    world.restart_running();
    world.join(NodeId(4));
    world.run_until_on(&[1, 2, 4]);
    assert_eq!(world.read_all(), ["a"]);
}

#[test]
fn the_node_that_formed_a_cluster_alone_returns_to_it_with_an_empty_disk() {
    let mut world = World::formed_with(1, |config| config.formation_delay = kauri_core::limits::FORMATION_DELAY);
    world.create_topic(-1);
    world.append("a");
    world.join(NodeId(2));
    world.join(NodeId(3));
    world.run_until("all have a replica", |world| world.hosts(GROUP).len() == 3);
    world.run_until_on(&[1, 2, 3]);
    world.run_until_refilled(GroupId::METADATA, 3);
    world.kill(NodeId(1));
    world.run_for(Duration::from_secs(30));
    world.wipe(NodeId(1));
    world.run_until_on(&[1, 2, 3]);
    assert_eq!(world.read_all(), ["a"]);
}

#[test]
fn a_node_in_maintenance_leads_nothing_until_its_next_start() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    world.run_for(Duration::from_secs(30));
    world.set_intent(&[leader.0], NodeIntent::Maintenance);
    let leads = |world: &World| {
        [GROUP, GroupId::METADATA].iter().any(|group| world.leader(*group).is_none_or(|node| node == leader))
    };
    assert!(world.run_until("it leads nothing", |world| !leads(world)) < Duration::from_secs(2));
    world.run_for(Duration::from_secs(30));
    assert!(!leads(&world));
    world.kill(leader);
    world.start(leader);
    world.run_until("it leads again", |world| world.leader(GROUP) == Some(leader));
}

#[test]
fn maintenance_preserves_a_cordon_removal_or_successor() {
    use NodeIntent::{Active, Cordoned, Leaving, Maintenance};
    let mut world = World::unbalanced(4);
    let leader = world.create_topic(3);
    let spare = (1..=4).find(|node| !world.hosts(GROUP).contains(&NodeId(*node))).unwrap();
    // Cordon the only spare node, so that the removal cannot finish.
    world.set_intent(&[spare], Cordoned);
    let intents = |world: &World| world.image().node(leader).map(|node| (node.intent, node.is_in_maintenance()));
    for (commands, kept) in [
        (&[Cordoned, Maintenance][..], Cordoned),
        (&[Active, Maintenance, Cordoned], Cordoned),
        (&[Leaving, Maintenance, Cordoned], Leaving),
    ] {
        commands.iter().for_each(|intent| world.set_intent(&[leader.0], *intent));
        world.run_until("another node leads", |world| world.leader(GROUP).is_some_and(|node| node != leader));
        assert_eq!(intents(&world), Some((kept, true)));
        world.kill(leader);
        world.start(leader);
        world.run_until("it leads again", |world| world.leader(GROUP) == Some(leader));
        assert_eq!(intents(&world), Some((kept, false)));
    }
    world.set_intent(&[leader.0], Active);
    world.command(MetadataCommand::SetSuccessor(SetSuccessor { node: leader, successor: NodeId(7) }));
    world.set_intent(&[leader.0], Maintenance);
    world.join(NodeId(7));
    world.run_until_removed(&[leader.0]);
}

#[test]
fn a_stop_is_safe_only_while_the_other_voters_run_and_stay() {
    let mut world = World::unbalanced(3);
    world.create_topic(3);
    world.append("a");
    world.run_for(Duration::from_secs(30));
    let safe = CheckStopResponse::default();
    let lost = |response: CheckStopResponse| {
        assert!(response.includes_metadata);
        assert_eq!((&*response.topics[0].name, &response.topics[0].partition_indexes[..]), (TOPIC, &[0][..]));
        (response.missing_node_ids, response.has_too_few_replicas)
    };
    (1..=3).for_each(|via| assert_eq!(world.check_stop(via, &[2]), safe));
    assert_eq!(lost(world.check_stop(1, &[2, 3])), (vec![], true));
    assert_eq!(world.check_stop(1, &[9]).error_code, ErrorCode::BrokerIdNotRegistered);

    world.set_intent(&[3], NodeIntent::Maintenance);
    assert_eq!(lost(world.check_stop(1, &[2])), (vec![3], false));
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.check_stop(1, &[3]), safe);
    world.set_intent(&[3], NodeIntent::Active);

    world.kill(NodeId(3));
    assert_eq!(lost(world.check_stop(1, &[2])), (vec![3], false));
    assert!(world.image().is_live(NodeId(3)), "the metadata does not know of the crash yet");
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.check_stop(1, &[3]), safe, "node 3 is down already");
    world.start(NodeId(3));
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.check_stop(1, &[2]), safe);

    world.set_intent(&[3], NodeIntent::Leaving);
    assert!(lost(world.check_stop(1, &[2])).1, "the stop check does not count on the leaving node's replica");
}
