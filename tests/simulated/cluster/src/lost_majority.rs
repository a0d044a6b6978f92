//! Nodes that lose their connections to a majority, while clients still reach them.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{error::ErrorCode, messages::ProduceRequest};

use super::{client::*, world::World};
use kauri_core::{
    ids::{GroupId, NodeId},
    replication::group::Role,
};

fn others(world: &World, node: NodeId) -> Vec<NodeId> {
    world.nodes.keys().copied().filter(|other| *other != node).collect()
}

/// Regression: an isolated leader held produces for 7 s, until CheckQuorum fired, though it was replaced after 1 s.
#[test]
fn a_leader_that_is_cut_off_sends_its_clients_to_the_new_one() {
    type Cut = fn(NodeId, NodeId) -> Vec<(NodeId, NodeId)>;
    let cuts: [(&str, Cut); 3] = [
        ("both ways", |leader, other| vec![(leader, other), (other, leader)]),
        ("nothing comes in", |leader, other| vec![(other, leader)]),
        ("nothing gets out", |leader, other| vec![(leader, other)]),
    ];
    for (how, cut) in cuts {
        let mut world = World::formed(3);
        let old = world.create_topic(3);
        let producer = world.connect(old);
        assert_eq!(world.produce(producer, batch(&["before"])).error_code, ErrorCode::None);
        for other in others(&world, old) {
            world.cuts.extend(cut(old, other));
        }
        let begun = world.now;
        world.send(producer, &produce_request(-1, batch(&["during"])), 9);
        let refused = only_part(world.wait::<ProduceRequest>(producer));
        assert_eq!(refused.error_code, ErrorCode::NotLeaderOrFollower, "{how}");
        let responded = world.now.since(begun);
        assert!(responded < Duration::from_secs(2), "{how}: the error response took {responded:?}");

        world.run_until("another one leads", |world| world.leader(GROUP).is_some_and(|leader| leader != old));
        let led = world.now.since(begun);
        assert!(led < Duration::from_secs(2), "{how}: electing a new leader took {led:?}");
        assert_ne!(world.groups(old)[&GROUP].role, Role::Leader, "{how}");
        let named = world.metadata(old, &[TOPIC]).topics[0].partitions[0].leader_id;
        assert_ne!(named, old.0, "{how}: the old leader no longer advertises itself");

        world.run_for(Duration::from_secs(10));
        world.cuts.clear();
        world.run_for(Duration::from_secs(5));
        world.run_until_equal(GROUP);
        let values = world.read_all();
        assert!(values.starts_with(&["before".to_owned()]) && values.len() <= 2, "{how}: {values:?}");
    }
}

/// With all links down, every leader steps down. The leases that followers still hold for those leaders must not delay
/// their re-election once the links return.
#[test]
fn leaders_are_reelected_promptly_when_links_return() {
    let mut world = World::formed(3);
    world.create_topic(3);
    let ids: Vec<NodeId> = world.nodes.keys().copied().collect();
    for seconds in [2, 3, 4] {
        world.run_until_led(GROUP);
        ids.iter().for_each(|node| world.isolate(*node));
        world.run_for(Duration::from_secs(seconds));
        assert_eq!(world.leader(GROUP), None, "a leader remains after {seconds} s of isolation");
        world.cuts.clear();
        let back = world.run_until("the partition is led again", |world| world.leader(GROUP).is_some());
        // Allow time to redial the links.
        assert!(back < Duration::from_secs(4), "the election took {back:?} after {seconds} s of isolation");
        world.run_for(Duration::from_secs(60));
    }
}

/// Neither an outage shorter than an election nor the loss of a minority changes the leader.
#[test]
fn a_leader_stays_when_links_break_for_a_moment_or_one_follower_is_gone() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let term = world.groups(leader)[&GROUP].term;
    world.isolate(leader);
    world.run_for(Duration::from_millis(300));
    world.cuts.clear();
    world.run_for(Duration::from_secs(5));
    world.kill(others(&world, leader)[0]);
    world.run_for(Duration::from_secs(20));
    let group = &world.groups(leader)[&GROUP];
    assert_eq!((group.role, group.term), (Role::Leader, term));
}

#[test]
fn sole_replica_keeps_leading_when_isolated() {
    let mut world = World::formed(3);
    let leader = world.create_topic(1);
    let term = world.groups(leader)[&GROUP].term;
    world.isolate(leader);
    world.run_for(Duration::from_secs(20));
    let group = &world.groups(leader)[&GROUP];
    assert_eq!((group.role, group.term, group.serving), (Role::Leader, term, true));
    assert_ne!(world.groups(leader)[&GroupId::METADATA].role, Role::Leader);
    let producer = world.connect(leader);
    assert_eq!(world.produce(producer, batch(&["a record"])).error_code, ErrorCode::None);
}

/// Without a majority, the metadata cannot mark nodes down, so clients used to retry them forever. A node that is
/// merely isolated must keep advertising its peers, because clients may still reach them.
#[test]
fn dead_nodes_stop_being_advertised_without_a_majority() {
    let named = |world: &mut World, node| -> BTreeSet<i32> {
        world.metadata(node, &[TOPIC]).brokers.iter().map(|broker| broker.node_id).collect()
    };
    let offline = |world: &mut World, node| {
        let mut offline = world.metadata(node, &[TOPIC]).topics[0].partitions[0].offline_replicas.clone();
        offline.sort_unstable();
        offline
    };
    let mut world = World::formed(3);
    let left = world.create_topic(3);
    let gone: Vec<i32> = others(&world, left).iter().map(|node| node.0).collect();

    world.isolate(left);
    world.run_for(Duration::from_secs(60));
    assert_eq!(named(&mut world, left).len(), 3, "an isolated node still lists the others");
    assert_eq!(offline(&mut world, left), gone);
    world.cuts.clear();
    world.run_for(Duration::from_secs(10));
    assert!(offline(&mut world, left).is_empty());

    others(&world, left).into_iter().for_each(|node| world.kill(node));
    world.run_for(Duration::from_secs(10));
    assert_eq!(named(&mut world, left).len(), 3, "nodes stay listed for a grace period");
    assert_eq!(offline(&mut world, left), gone);
    world.run_for(Duration::from_secs(40));
    assert_eq!(named(&mut world, left), BTreeSet::from([left.0]));

    others(&world, left).into_iter().for_each(|node| world.start(node));
    world.run_until_led(GROUP);
    world.run_for(Duration::from_secs(5));
    assert_eq!(named(&mut world, left).len(), 3);
    assert!(offline(&mut world, left).is_empty());
}
