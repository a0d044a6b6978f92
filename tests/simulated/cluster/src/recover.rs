//! Tests of `kauri recover` on clusters that permanently lost a majority of their disks.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kauri_protocol::error::ErrorCode;
use slog::{Discard, Logger, o};

use super::{client::*, disk::Disk, world::World};
use kauri_core::{
    config::NodeConfig,
    disaster_recovery::{
        Directory, Plan, carry_out,
        plan::{CopyFinding, SoleVoter, Verdict},
    },
    ids::{GroupId, NodeId, Offset},
    io::{DiskAction, DiskError, DiskOutput, Exit, FileName},
    log::identity::Identity,
};

pub(super) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Reads the data directories of `nodes` and plans their recovery, without writing.
pub(super) fn plan(world: &mut World, nodes: &[NodeId]) -> (Vec<Directory>, Plan) {
    let logger = Logger::root(Discard, o!());
    let mut directories = Vec::new();
    for (number, node) in nodes.iter().enumerate() {
        let bytes: Bytes = world.nodes[node].disk.bytes(FileName::Identity);
        let identity = Identity::decode(&bytes).unwrap();
        let mut disks = |number: usize, action: DiskAction| {
            let is_reading = matches!(action, DiskAction::Read { .. } | DiskAction::List { .. });
            assert!(is_reading, "planning must only read, but issued {action:?}");
            run(world, nodes[number], action)
        };
        directories.push(Directory::read(identity, number, &mut disks, &logger));
    }
    let plan = Plan::new(&directories).unwrap();
    (directories, plan)
}

fn run(world: &mut World, node: NodeId, action: DiskAction) -> Result<DiskOutput, DiskError> {
    world.nodes.get_mut(&node).unwrap().disk.run(action)
}

/// Plans and runs the recovery. Disk operations fail after the first `operations_max`.
pub(super) fn recover(world: &mut World, nodes: &[NodeId], operations_max: usize) -> Result<usize, Exit> {
    let (directories, plan) = plan(world, nodes);
    carry_out_plan(world, nodes, &directories, &plan, operations_max)
}

pub(super) fn carry_out_plan(
    world: &mut World,
    nodes: &[NodeId],
    directories: &[Directory],
    plan: &Plan,
    operations_max: usize,
) -> Result<usize, Exit> {
    let mut operations = 0;
    let now = world.clocks().wall;
    let mut disks = |number: usize, action: DiskAction| {
        operations += 1;
        if operations > operations_max { Err(DiskError::Io { errno: 5 }) } else { run(world, nodes[number], action) }
    };
    let done = carry_out(plan, directories, &mut disks, &mut |_, _| Ok(None), now, &Logger::root(Discard, o!()));
    let done = done.map_err(|(_, exit)| exit)?;
    assert_eq!(done.len(), plan.sole_voters().count());
    for (group, outcome) in done {
        if let Err(reason) = outcome {
            // An injected disk error may fail a single group instead of the whole recovery, if it hits a payload read.
            assert!(operations > operations_max, "group {group}: {reason}");
            return Err(Exit::Refused(reason.to_string()));
        }
    }
    Ok(operations)
}

fn sole_voters(plan: &Plan) -> BTreeMap<GroupId, SoleVoter> {
    plan.sole_voters().map(|(group, sole)| (group, sole.clone())).collect()
}

impl World {
    /// Returns a stopped three-node cluster with `records` on every disk.
    fn stopped_with_records(records: &[&str]) -> Self {
        let mut world = Self::formed(3);
        let leader = world.create_topic(3);
        let connection = world.connect(leader);
        for record in records {
            assert_eq!(world.produce(connection, batch(&[record])).error_code, ErrorCode::None);
        }
        world.run_until_equal(GROUP);
        world.run_for(Duration::from_secs(1));
        NODES.into_iter().for_each(|node| world.kill(node));
        world
    }

    fn lose_disk(&mut self, node: NodeId) -> Disk {
        std::mem::take(&mut self.nodes.get_mut(&node).unwrap().disk)
    }

    pub(super) fn run_until_three_vote(&mut self, group: GroupId) {
        self.run_until("three replicas vote", |world| {
            let groups = NODES.map(|node| world.groups(node).remove(&group));
            groups.iter().all(|found| {
                let membership = found.as_ref().and_then(|found| found.membership.clone());
                membership
                    .is_some_and(|found| found.voters.len() == 3 && !found.is_joint() && found.learners.is_empty())
            })
        });
        self.run_until_equal(group);
    }
}

#[test]
fn sole_surviving_disk_recovers_and_refills_the_others() {
    for survivor in NODES {
        let mut world = World::stopped_with_records(&["a", "b", "c"]);
        let others: Vec<NodeId> = NODES.into_iter().filter(|node| *node != survivor).collect();
        others.iter().for_each(|node| drop(world.lose_disk(*node)));

        let (_, before) = plan(&mut world, &[survivor]);
        assert_eq!(sole_voters(&before).keys().copied().collect::<Vec<_>>(), [GroupId::METADATA, GROUP]);
        assert_eq!(before.name(GROUP).unwrap().to_string(), "story-0");
        for sole in sole_voters(&before).values() {
            assert_eq!((sole.dropped, sole.has_all_copies, sole.removed.len()), (None, false, 2));
        }
        recover(&mut world, &[survivor], usize::MAX).unwrap();
        let (_, after) = plan(&mut world, &[survivor]);
        assert!(after.groups.iter().all(|group| group.verdict == Verdict::Healthy), "{:?}", after.groups);

        NODES.into_iter().for_each(|node| world.start(node));
        assert_eq!(world.run_until_led(GROUP), survivor, "only the survivor has data");
        world.run_until_three_vote(GroupId::METADATA);
        world.run_until_three_vote(GROUP);
        assert_eq!(world.read_all(), ["a", "b", "c"]);
        let leader = world.run_until_led(GROUP);
        let connection = world.connect(leader);
        assert_eq!(world.produce(connection, batch(&["d"])).error_code, ErrorCode::None);
        world.run_until_equal(GROUP);

        // The refilled replicas are now a majority, so the survivor can stop.
        world.kill(survivor);
        world.run_until_led(GROUP);
        assert_eq!(world.read_all(), ["a", "b", "c", "d"]);
    }
}

/// Three of five disks are lost, and the other two are damaged in different places.
#[test]
fn recovery_combines_two_damaged_disks() {
    let mut world = World::with_config(5, |_| {});
    world.run_until_formed();
    let leader = world.create_topic(5);
    let connection = world.connect(leader);
    let values: Vec<String> = (0..8).map(|number| format!("{number}").repeat(200)).collect();
    for value in &values {
        assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
    }
    world.run_until_equal(GROUP);
    world.run_for(Duration::from_secs(1));
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    nodes.iter().for_each(|node| world.kill(*node));
    let left = [NodeId(4), NodeId(5)];
    nodes.iter().filter(|node| !left.contains(node)).for_each(|node| drop(world.lose_disk(*node)));
    for (number, node) in left.into_iter().enumerate() {
        let positions: Vec<_> = world.payloads(node, GROUP).into_values().collect();
        for position in positions.into_iter().skip(2 + number).step_by(2).take(3) {
            world.damage_payload(node, position);
        }
    }
    let (_, before) = plan(&mut world, &left);
    let found = sole_voters(&before);
    assert_eq!((found[&GROUP].fills.len(), found[&GROUP].dropped), (3, None));
    assert_eq!(before.offsets(GROUP).unwrap().end, Offset(8));
    recover(&mut world, &left, usize::MAX).unwrap();
    assert_eq!(plan(&mut world, &left).1.sole_voters().count(), 0);

    // The second survivor keeps its replica id and its data, and fetches the rest.
    let host = left[found[&GROUP].directory];
    let other = found[&GROUP].followers[0];
    assert_ne!(left[other], host);
    let mut members = before.groups.iter().find(|group| group.group == GROUP).unwrap().members.iter();
    let is_other = |copy: &CopyFinding| copy.directory == other;
    let replica = members.find(|member| member.copy.as_ref().is_some_and(is_other)).unwrap().replica;
    nodes.iter().for_each(|node| world.start(*node));
    assert_eq!(world.run_until_led(GROUP), host);
    assert_eq!(world.read_all(), values);
    world.run_until("the other one votes again", |world| {
        let membership = world.groups(host).remove(&GROUP).and_then(|found| found.membership);
        membership.is_some_and(|found| found.voters.len() == 5 && found.voters.contains(&replica))
    });
    world.run_until_equal(GROUP);
}

#[test]
fn an_entry_that_all_disks_lost_ends_the_log() {
    let mut world = World::stopped_with_records(&["a", "b", "c", "d"]);
    let lost = *world.payloads(NodeId(1), GROUP).keys().nth(3).unwrap();
    for node in NODES {
        let position = world.payloads(node, GROUP)[&lost];
        world.damage_payload(node, position);
    }
    let (_, before) = plan(&mut world, &NODES);
    let found = sole_voters(&before);
    assert_eq!(found.keys().copied().collect::<Vec<_>>(), [GROUP], "the metadata is intact");
    let sole = &found[&GROUP];
    assert_eq!((sole.end.0.next(), sole.dropped.unwrap().0, sole.has_all_copies), (lost, lost, true));
    assert_eq!(before.groups[1].group, GROUP);
    assert!(before.groups[1].commit > lost, "later entries were committed");
    let offsets = before.offsets(GROUP).unwrap();
    assert_eq!((offsets.end, offsets.given_up), (Offset(2), 1), "d is given up because c is lost");
    recover(&mut world, &NODES, usize::MAX).unwrap();
    assert_eq!(plan(&mut world, &NODES).1.sole_voters().count(), 0);

    NODES.into_iter().for_each(|node| world.start(node));
    let host = NODES[sole.directory];
    assert_eq!(world.run_until_led(GROUP), host);
    let expected = ["a", "b"];
    assert_eq!(world.read_all(), expected, "records before the lost entry survive");
    // Recovery dropped two replicas. Replace their disks one at a time, so that those nodes get new replicas.
    for node in NODES.into_iter().filter(|node| *node != host) {
        world.kill(node);
        world.lose_disk(node);
        world.start(node);
        world.run_until("it is refilled", |world| {
            let replica = world.groups(node).remove(&GROUP).map(|found| found.replica);
            let membership = world.groups(host).remove(&GROUP).and_then(|found| found.membership);
            replica.is_some_and(|replica| membership.is_some_and(|found| found.voters.contains(&replica)))
        });
    }
    world.run_until_three_vote(GROUP);
    assert_eq!(world.read_all(), expected);
}

#[test]
fn old_disk_returning_after_recovery_is_ignored() {
    let mut world = World::stopped_with_records(&["a", "b"]);
    let survivor = NodeId(2);
    let old = world.nodes[&NodeId(3)].disk.clone();
    drop(world.lose_disk(NodeId(1)));
    recover(&mut world, &[survivor], usize::MAX).unwrap();
    world.nodes.get_mut(&NodeId(3)).unwrap().disk = old;
    NODES.into_iter().for_each(|node| world.start(node));
    assert_eq!(world.run_until_led(GROUP), survivor);
    let connection = world.connect(survivor);
    assert_eq!(world.produce(connection, batch(&["c"])).error_code, ErrorCode::None);
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.leader(GROUP), Some(survivor), "the old replica neither leads nor disturbs");
    assert_eq!(world.read_all(), ["a", "b", "c"]);
}

#[test]
fn recovery_does_nothing_while_a_majority_survives() {
    let mut world = World::stopped_with_records(&["a"]);
    let (_, all) = plan(&mut world, &NODES);
    assert!(all.groups.iter().all(|group| group.verdict == Verdict::Healthy));
    world.lose_disk(NodeId(2));
    let (_, two) = plan(&mut world, &[NodeId(1), NodeId(3)]);
    assert_eq!(two.sole_voters().count(), 0);
    assert_eq!(two.groups.len(), 2);
}

#[test]
fn recovery_can_be_rerun_after_a_crash_at_any_operation() {
    let survivor = NodeId(2);
    let mut whole = World::stopped_with_records(&["a", "b"]);
    let disk = whole.nodes[&survivor].disk.clone();
    let operations = recover(&mut whole, &[survivor], usize::MAX).unwrap();
    assert!(operations > 10);
    let mut world = World::new(3);
    NODES.into_iter().for_each(|node| world.kill(node));
    for moment in 0..operations {
        NODES.into_iter().for_each(|node| drop(world.lose_disk(node)));
        world.nodes.get_mut(&survivor).unwrap().disk = disk.clone();
        assert!(recover(&mut world, &[survivor], moment).is_err(), "recovery must fail at operation {moment}");
        recover(&mut world, &[survivor], usize::MAX).unwrap();
        let (_, after) = plan(&mut world, &[survivor]);
        assert_eq!(after.sole_voters().count(), 0, "sole voters remain after a crash at operation {moment}");
    }
    NODES.into_iter().for_each(|node| world.start(node));
    world.run_until_led(GROUP);
    assert_eq!(world.read_all(), ["a", "b"], "the records survive the latest possible crash");
}

impl World {
    /// Corrupts the headers of the WAL write that holds `record` and of the next write. Neither can then be rebuilt
    /// from the other, so start-up rejects the WAL.
    fn damage_log_at_record(&mut self, node: NodeId, record: usize) {
        const BLOCK: usize = 4096;
        // Skip the first payload, which is not a record.
        let (file, position) = *self.payloads(node, GROUP).values().nth(1 + record).unwrap();
        let disk = &mut self.nodes.get_mut(&node).unwrap().disk;
        let is_header = |at: &usize| disk.content(file)[*at..].starts_with(b"KauriWAL");
        let first = (0..=position / BLOCK).rev().map(|block| block * BLOCK).find(is_header).unwrap();
        let second = (first / BLOCK + 1..).map(|block| block * BLOCK).find(is_header).unwrap();
        disk.flip(file, first + 20);
        disk.flip(file, second + 20);
    }
}

#[test]
fn wal_rejected_at_startup_is_salvaged_up_to_the_damage() {
    let records = ["a", "b", "c", "d", "e", "f"];
    let survivor = NodeId(2);
    let mut world = World::stopped_with_records(&records);
    NODES.into_iter().filter(|node| *node != survivor).for_each(|node| drop(world.lose_disk(node)));
    world.damage_log_at_record(survivor, 4);
    let damaged = world.nodes[&survivor].disk.clone();

    let (_, before) = plan(&mut world, &[survivor]);
    let cut = before.directories[0].cut.clone().unwrap();
    assert!(matches!(cut.reason, Exit::Damaged { .. }), "{:?}", cut.reason);
    assert_eq!(before.directories[0].unreadable, None);
    assert_eq!(before.offsets(GROUP).unwrap().end, Offset(4));
    let operations = recover(&mut world, &[survivor], usize::MAX).unwrap();
    let (_, after) = plan(&mut world, &[survivor]);
    assert_eq!((after.sole_voters().count(), &after.directories[0].cut), (0, &None));

    // After a crash at any operation, rerunning the recovery gives the same result.
    for moment in 0..operations {
        world.nodes.get_mut(&survivor).unwrap().disk = damaged.clone();
        assert!(recover(&mut world, &[survivor], moment).is_err(), "recovery must fail at operation {moment}");
        recover(&mut world, &[survivor], usize::MAX).unwrap();
        assert_eq!(plan(&mut world, &[survivor]).1.sole_voters().count(), 0, "sole voter left by crash at {moment}");
    }
    NODES.into_iter().for_each(|node| world.start(node));
    world.run_until_led(GROUP);
    world.run_until_three_vote(GROUP);
    assert_eq!(world.read_all(), records[..4]);
}

#[test]
fn damaged_wal_is_ignored_while_a_majority_is_intact() {
    let mut world = World::stopped_with_records(&["a", "b", "c"]);
    world.damage_log_at_record(NodeId(3), 1);
    let (_, three) = plan(&mut world, &NODES);
    assert!(three.directories[2].cut.is_some());
    assert!(three.groups.iter().all(|group| group.verdict == Verdict::Healthy));
    // Recovery continues from the one intact disk, and distrusts the damaged disk's votes and acknowledgements.
    let (_, two) = plan(&mut world, &[NodeId(2), NodeId(3)]);
    for sole in sole_voters(&two).values() {
        assert_eq!((sole.directory, &sole.given_up, &sole.followers), (0, &vec![1], &Vec::new()));
    }
    assert_eq!(two.sole_voters().count(), 2);
}

/// All replicas failed to apply an entry. The cause has since gone away, but the build is unchanged.
#[test]
fn recover_makes_quarantined_replicas_retry_without_skipping() {
    const POISON: &str = "poison";
    let poisoned = |config: &mut NodeConfig| config.poison = Some(Bytes::from_static(POISON.as_bytes()));
    let mut world = World::formed_with(3, poisoned);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&["a"])).error_code, ErrorCode::None);
    assert_eq!(world.produce(connection, batch(&[POISON])).error_code, ErrorCode::NotLeaderOrFollower);
    let is_held =
        |world: &World, node: NodeId| world.groups(node).get(&GROUP).is_some_and(|found| found.held.is_some());
    world.run_until("all are held", |world| NODES.into_iter().all(|node| is_held(world, node)));
    world.run_for(Duration::from_secs(2));
    NODES.into_iter().for_each(|node| world.kill(node));
    world.change_config = |_| {};
    NODES.into_iter().for_each(|node| world.start(node));
    world.run_until_formed();
    world.run_for(Duration::from_secs(2));
    assert!(NODES.into_iter().all(|node| is_held(&world, node)), "the same build stays quarantined");

    NODES.into_iter().for_each(|node| world.kill(node));
    let (_, before) = plan(&mut world, &NODES);
    let mut held: Vec<_> = before.held.iter().map(|held| (held.group, held.directory, held.is_paused)).collect();
    held.sort_unstable();
    assert_eq!(held, [(GROUP, 0, true), (GROUP, 1, true), (GROUP, 2, true)]);
    assert!(before.is_needed() && before.sole_voters().next().is_none());
    recover(&mut world, &NODES, usize::MAX).unwrap();
    assert!(!plan(&mut world, &NODES).1.is_needed());
    NODES.into_iter().for_each(|node| world.start(node));
    world.run_until_led(GROUP);
    assert_eq!(world.read_all(), ["a", POISON]);
}
