//! Plans moves for small clusters, carries them out and checks the result.

use kauri_base::{
    config::Endpoint,
    ids::{BootNumber, ClusterId, DirectoryId, ImageVersion, MachineKind, ReplicaId, TopicId, Uuid},
};
use kauri_replication::command::StateMachine;
use proptest::prelude::*;

use super::*;
use crate::metadata::{
    GroupMember, MetadataCommand, MetadataOutcome, MetadataState, NodeIntent, Refusal, Registration,
    commands::{
        AddPartitions, CreateTopic, FormCluster, JoinNode, MoveReport, Reassign, RegisterNode, RemoveNode, ReportMoves,
        SetNodeIntent, SetNodeLiveness, SetVoters, Specified,
    },
    placement::{PlacementRequest, place},
    voters::choose_voters,
};

mod sizes;
mod traffic;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const HOUR: Duration = Duration::from_secs(3600);

struct Cluster {
    state: MetadataState,
    mode: BalanceMode,
    /// The size of every partition that is not in `sizes`.
    partition_bytes: u64,
    sizes: BTreeMap<GroupId, u64>,
    disks: BTreeMap<NodeId, u64>,
    down_for: Duration,
    /// Replicas that moves have created.
    copies: usize,
    traffic: Traffic,
    now: Wall,
}

fn registration(node: i32, rack: &str) -> RegisterNode {
    let advertised = Endpoint { host: "host".to_owned(), port: 1 };
    let rack = (!rack.is_empty()).then(|| rack.to_owned());
    let registration = Registration::new(BootNumber(1), advertised, rack, &format!("n{node}:1"));
    RegisterNode { node: NodeId(node), directory: DirectoryId(Uuid([node as u8; 16])), registration }
}

fn ids(nodes: &[i32]) -> Vec<NodeId> {
    nodes.iter().map(|node| NodeId(*node)).collect()
}

impl Cluster {
    /// Node 1 forms the cluster, and the others join.
    fn new(racks: &[&str]) -> Self {
        let (state, mode, partition_bytes, sizes, disks, down_for, copies, traffic) = Default::default();
        let mut cluster = Self { state, mode, partition_bytes, sizes, disks, down_for, copies, traffic, now: Wall(0) };
        let first = registration(1, racks[0]);
        let member = GroupMember { replica: ReplicaId(1), node: first.node, directory: first.directory, voter: true };
        let form = FormCluster { cluster: ClusterId(Uuid([9; 16])), members: vec![member] };
        cluster.apply(MetadataCommand::FormCluster(form)).unwrap();
        cluster.apply(MetadataCommand::RegisterNode(first)).unwrap();
        racks[1..].iter().for_each(|rack| cluster.join(rack));
        cluster
    }

    fn image(&self) -> &MetadataImage {
        self.state.image()
    }

    fn apply(&mut self, command: MetadataCommand) -> Result<MetadataOutcome, Refusal> {
        let version = ImageVersion(self.image().version().0 + 1);
        command.apply(&mut self.state, version)
    }

    fn join(&mut self, rack: &str) {
        let node = self.image().nodes().len() as i32 + 1;
        self.apply(MetadataCommand::JoinNode(JoinNode(registration(node, rack)))).unwrap();
    }

    fn create(&mut self, demand: &PlacementRequest) {
        let number = self.image().topics().len() as u16 + 1;
        let mut id = [1; 16];
        id[..2].copy_from_slice(&number.to_be_bytes());
        let command = CreateTopic {
            name: format!("t{number}"),
            topic: TopicId(Uuid(id)),
            machine: MachineKind::PARTITION,
            partitions: place(self.image(), demand, number.into()).unwrap(),
            chosen: demand.chosen(),
            configs: Vec::new(),
            owner: None,
        };
        self.apply(MetadataCommand::CreateTopic(command)).unwrap();
    }

    fn set_intent(
        &mut self,
        nodes: &[i32],
        intent: NodeIntent,
        lowers_replicas: bool,
    ) -> Result<MetadataOutcome, Refusal> {
        self.apply(MetadataCommand::SetNodeIntent(SetNodeIntent { nodes: ids(nodes), intent, lowers_replicas }))
    }

    fn stop(&mut self, node: i32) {
        let down = SetNodeLiveness { node: NodeId(node), boot: BootNumber(1), up: false };
        self.apply(MetadataCommand::SetNodeLiveness(down)).unwrap();
    }

    fn with_facts<T>(&self, work: impl FnOnce(&Facts<'_>) -> T) -> T {
        let stored = |node: NodeId| {
            let is_here = |partition: &&Partition| match &partition.moving {
                Some(moving) => moving.from.contains(&node),
                None => partition.is_on(node),
            };
            let here =
                self.image().partitions().filter(is_here).map(|partition| {
                    (partition.group, *self.sizes.get(&partition.group).unwrap_or(&self.partition_bytes))
                });
            (node, here.collect::<BTreeMap<_, _>>().into_iter().collect::<Vec<_>>())
        };
        let stored: Vec<_> = self.image().nodes().map(|node| stored(node.id)).collect();
        let nodes = stored.iter().map(|(node, replicas)| {
            let used: u64 = replicas.iter().map(|(_, bytes)| bytes).sum();
            let disk = self.disks.get(node).map(|total| DiskSpace { total_bytes: *total, free_bytes: total - used });
            let down_for = if self.image().is_live(*node) { Duration::ZERO } else { self.down_for };
            (*node, NodeInputs { down_for, disk, replicas, ..NodeInputs::default() })
        });
        let (nodes, has_leader) = (nodes.collect(), &|_| true);
        work(&Facts {
            now: self.now,
            traffic: &self.traffic,
            traffic_floor: 10 * MIB,
            mode: self.mode,
            replace_down_after: HOUR,
            default_factor: 3,
            nodes,
            has_leader,
        })
    }

    fn plan(&self) -> Plan {
        self.with_facts(|facts| plan(self.image(), facts))
    }

    /// Returns the number of moves started.
    fn start_moves(&mut self) -> usize {
        let partitions = self.with_facts(|facts| plan(self.image(), facts).next(self.image(), facts));
        let count = partitions.len();
        let outcome = self.apply(MetadataCommand::Reassign(Reassign { at: self.now, partitions }));
        assert_eq!(outcome, Ok(MetadataOutcome::Reassigned(Vec::new())));
        count
    }

    /// Completes half of the moves per round, so that the balancer also plans while moves are running.
    fn settle(&mut self) {
        for _ in 0..1000 {
            let started = self.start_moves();
            let moving: Vec<&Partition> =
                self.image().partitions().filter(|partition| partition.moving.is_some()).collect();
            if started == 0 && moving.is_empty() {
                return;
            }
            let ending = || moving.iter().step_by(2);
            let copies: usize = ending().map(|partition| partition.adding().count()).sum();
            let reports =
                ending().map(|partition| (partition.group, MoveReport::Reached(partition.assignment))).collect();
            self.copies += copies;
            self.apply(MetadataCommand::ReportMoves(ReportMoves(reports))).unwrap();
        }
        panic!("the balancer does not converge");
    }

    fn replicas(&self) -> Vec<usize> {
        self.image().nodes().map(|node| self.image().replicas_on(node.id)).collect()
    }

    fn leaders(&self) -> Vec<usize> {
        let led = |node| self.image().partitions().filter(|partition| partition.replicas[0].node == node).count();
        self.image().nodes().map(|node| led(node.id)).collect()
    }
}

#[test]
fn new_nodes_get_their_share_and_nothing_is_copied_twice() {
    for (topics, partitions) in [(1, 300), (300, 1), (20, 15)] {
        let mut cluster = Cluster::new(&[""; 3]);
        (0..topics).for_each(|_| cluster.create(&PlacementRequest::numbers(partitions, 3)));
        assert_eq!(cluster.plan(), Plan::default());
        cluster.join("");
        cluster.settle();
        assert_eq!((cluster.replicas(), cluster.leaders(), cluster.copies), (vec![225; 4], vec![75; 4], 225));
        cluster.join("");
        cluster.join("");
        cluster.settle();
        assert_eq!(cluster.replicas(), [150; 6]);
        assert!(cluster.copies - 225 <= 300 * 105 / 100, "{} copies", cluster.copies - 225);
    }
}

#[test]
fn only_removals_start_moves_outside_of_auto_mode() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&PlacementRequest::numbers(8, 3));
    cluster.join("");
    cluster.mode = BalanceMode::Suggest;
    assert_eq!((cluster.plan().moves.len(), cluster.start_moves()), (6, 0));
    cluster.mode = BalanceMode::Off;
    assert_eq!(cluster.plan(), Plan::default());
    cluster.set_intent(&[2], NodeIntent::Leaving, false).unwrap();
    assert_eq!(
        cluster.apply(MetadataCommand::RemoveNode(RemoveNode(NodeId(2)))),
        Err(Refusal::NodeNotEmpty(NodeId(2)))
    );
    cluster.settle();
    assert_eq!(cluster.replicas(), [8, 0, 8, 8]);
    cluster.set_intent(&[2], NodeIntent::Active, false).unwrap();
    assert!(cluster.apply(MetadataCommand::RemoveNode(RemoveNode(NodeId(2)))).is_err(), "the removal was undone");
    cluster.set_intent(&[2], NodeIntent::Leaving, false).unwrap();
    cluster.apply(MetadataCommand::RemoveNode(RemoveNode(NodeId(2)))).unwrap();
    let again = MetadataCommand::JoinNode(JoinNode(registration(2, "")));
    assert_eq!(cluster.apply(again), Err(Refusal::NodeRemoved(NodeId(2))));
}

#[test]
fn a_partition_loses_replicas_only_with_consent() {
    let mut cluster = Cluster::new(&[""; 4]);
    cluster.create(&PlacementRequest::numbers(8, 3));
    let refused = Refusal::TooFewNodes { topic: "t1".to_owned(), replicas: 3, nodes: 1 };
    assert_eq!(cluster.set_intent(&[1, 2, 3], NodeIntent::Leaving, false), Err(refused));
    cluster.set_intent(&[4], NodeIntent::Cordoned, false).unwrap();
    cluster.set_intent(&[1], NodeIntent::Leaving, false).unwrap();
    cluster.settle();
    assert!(cluster.image().partitions().all(|partition| partition.replicas.len() == 3));
    assert!(matches!(cluster.plan().blocked[..], [(_, NodeId(1), Obstacle::NoNode), ..]));
    cluster.set_intent(&[4], NodeIntent::Active, false).unwrap();
    cluster.set_intent(&[1, 2, 3], NodeIntent::Leaving, true).unwrap();
    cluster.settle();
    assert_eq!(cluster.replicas(), [0, 0, 0, 8]);
    assert_eq!(choose_voters(cluster.image(), |_| false), ids(&[4]));
}

#[test]
fn a_partition_regains_the_replicas_that_a_removal_took() {
    let factors = |cluster: &Cluster| cluster.image().partitions().map(|it| it.replicas.len()).collect::<Vec<_>>();
    for mode in [BalanceMode::Auto, BalanceMode::Off] {
        let mut cluster = Cluster::new(&[""; 3]);
        cluster.mode = mode;
        cluster.create(&PlacementRequest::numbers(1, 3));
        cluster.create(&PlacementRequest::assigned([&[3, 2, 1][..]]));
        cluster.create(&PlacementRequest::assigned([&[1, 2][..]]));

        cluster.set_intent(&[2, 3], NodeIntent::Leaving, true).unwrap();
        cluster.start_moves();
        assert_eq!(factors(&cluster), [1, 1, 1]);
        cluster.set_intent(&[2, 3], NodeIntent::Active, false).unwrap();
        cluster.settle();
        assert_eq!((factors(&cluster), cluster.copies), (vec![3, 3, 2], 0), "no replica was dropped yet");

        cluster.set_intent(&[2, 3], NodeIntent::Leaving, true).unwrap();
        cluster.settle();
        cluster.set_intent(&[2], NodeIntent::Active, false).unwrap();
        cluster.settle();
        assert_eq!(factors(&cluster), [2, 2, 2]);

        let group = cluster.image().topic_by_name("t2").unwrap().partitions[0].group;
        let change = Change::To(ids(&[2, 1]), MoveCause::Operator);
        let partitions = vec![Reassignment { group, change, planned_from: None }];
        cluster.apply(MetadataCommand::Reassign(Reassign { at: cluster.now, partitions })).unwrap();
        let (topic, partitions) = (cluster.image().topic_by_name("t1").unwrap().id, vec![ids(&[1, 2])]);
        let add = AddPartitions { topic, to: 1, partitions, are_pinned: false, user: None };
        cluster.apply(MetadataCommand::AddPartitions(add)).unwrap();
        let mut image = Vec::new();
        cluster.state.encode_image(&mut image);
        cluster.state = MetadataState::restore_image(&image).unwrap();
        cluster.join("");
        cluster.settle();
        assert_eq!(factors(&cluster), [3, 3, 2, 2], "a manual assignment sets the factor");
    }
}

#[test]
fn voters_stay_while_any_leaving_node_has_replicas_and_the_last_one_is_not_in_maintenance() {
    let mut cluster = Cluster::new(&[""; 4]);
    cluster.create(&PlacementRequest::assigned([&[2][..]]));
    let choose = |cluster: &mut Cluster| {
        let voters = choose_voters(cluster.image(), |_| false);
        cluster.apply(MetadataCommand::SetVoters(SetVoters(voters.clone()))).unwrap();
        voters
    };
    assert_eq!(choose(&mut cluster), ids(&[1, 2, 3]));
    cluster.set_intent(&[1, 2], NodeIntent::Leaving, false).unwrap();
    assert_eq!([choose(&mut cluster), choose(&mut cluster)], [ids(&[1, 3, 4]), ids(&[1, 3, 4])]);
    cluster.set_intent(&[3], NodeIntent::Maintenance, false).unwrap();
    cluster.settle();
    assert_eq!(choose(&mut cluster), ids(&[4]));
}

#[test]
fn only_topics_without_a_factor_grow_and_pinned_ones_stay() {
    let mut cluster = Cluster::new(&[""]);
    for demand in [
        PlacementRequest::default_factor(3, 1),
        PlacementRequest::numbers(3, 1),
        PlacementRequest::assigned([&[1][..], &[1], &[1]]),
    ] {
        cluster.create(&demand);
    }
    assert_eq!(
        cluster.image().topics().map(|topic| topic.partitions[0].is_pinned).collect::<Vec<_>>(),
        [false, false, true]
    );
    assert_eq!(PlacementRequest::default_factor(3, 1).chosen(), Specified::Nothing);
    cluster.join("");
    assert_eq!(choose_voters(cluster.image(), |_| false), ids(&[1]));
    cluster.join("");
    assert_eq!(choose_voters(cluster.image(), |_| false), ids(&[1, 2, 3]));
    cluster.settle();
    let nodes = |topic| cluster.image().topic_by_name(topic).unwrap().partitions.iter().flat_map(Partition::nodes);
    assert_eq!((nodes("t1").count(), nodes("t2").collect::<BTreeSet<_>>().len()), (9, 3));
    assert_eq!(nodes("t3").collect::<Vec<_>>(), ids(&[1, 1, 1]));
}

#[test]
fn a_dead_node_is_replaced_unless_many_are_away_or_it_is_in_maintenance() {
    let repairs = |prepare: fn(&mut Cluster), down_for| {
        let mut cluster = Cluster::new(&[""; 5]);
        cluster.create(&PlacementRequest::numbers(10, 3));
        cluster.stop(5);
        prepare(&mut cluster);
        cluster.down_for = down_for;
        cluster.plan().moves.iter().filter(|planned| planned.cause == MoveCause::Repair).count()
    };
    assert_eq!((repairs(|_| {}, HOUR), repairs(|_| {}, HOUR / 2)), (6, 0));
    assert_eq!(repairs(|cluster| cluster.stop(4), HOUR), 0);
    assert_eq!(repairs(|cluster| drop(cluster.set_intent(&[5], NodeIntent::Maintenance, false)), HOUR), 0);
}

#[test]
fn a_move_to_a_node_that_stays_down_is_cancelled() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&PlacementRequest::numbers(4, 3));
    cluster.join("");
    assert_eq!(cluster.start_moves(), 3);
    cluster.stop(4);
    assert_eq!(cluster.start_moves(), 0);
    cluster.down_for = HOUR / 3;
    cluster.settle();
    assert_eq!(cluster.replicas(), [4, 4, 4, 0]);
}

#[test]
fn no_node_is_planned_beyond_its_disk_and_few_large_moves_run_at_once() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&PlacementRequest::numbers(20, 3));
    cluster.join("");
    cluster.partition_bytes = GIB;
    cluster.disks = ids(&[1, 2, 3]).into_iter().map(|node| (node, 100 * GIB)).chain([(NodeId(4), 12 * GIB)]).collect();
    assert_eq!((cluster.start_moves(), cluster.start_moves()), (LARGE_MOVES_MAX, 0));
    cluster.set_intent(&[1], NodeIntent::Leaving, false).unwrap();
    cluster.settle();
    assert_eq!(cluster.replicas()[3], 11);
    assert!(matches!(cluster.plan().blocked[..], [(_, NodeId(1), Obstacle::NoRoom), ..]));
}

#[test]
fn a_removal_does_not_wait_for_moves_that_balance() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&PlacementRequest::numbers(100, 3));
    cluster.join("");
    cluster.partition_bytes = 2 * LARGE_BYTES;
    assert_eq!((cluster.start_moves(), cluster.start_moves()), (16, 0));
    cluster.set_intent(&[1], NodeIntent::Leaving, false).unwrap();
    assert_eq!((cluster.start_moves(), cluster.start_moves()), (16, 0));
}

#[test]
fn a_small_disk_is_relieved_and_counts_do_not_fill_it_again() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&PlacementRequest::numbers(90, 1));
    cluster.partition_bytes = GIB;
    cluster.disks = [(1, 33), (2, 100), (3, 100)].map(|(node, size)| (NodeId(node), size * GIB)).into();
    cluster.settle();
    let fills: Vec<u64> = cluster
        .replicas()
        .iter()
        .zip(cluster.disks.values())
        .map(|(count, disk)| *count as u64 * GIB * 100 / disk)
        .collect();
    assert!(fills[0] <= fills.iter().sum::<u64>() / 3 + 10, "{fills:?}");
    assert_eq!(cluster.copies, 30 - cluster.replicas()[0]);
}

proptest! {
    #[test]
    fn adding_nodes_ends_balanced_and_spread_over_racks(
        racks in 0usize..4,
        (before, after) in (1usize..6, 1usize..6),
        topics in proptest::collection::vec((1i32..12, 1i16..4), 1..8),
    ) {
        let rack = |node: usize| if racks == 0 { "" } else { ["a", "b", "c"][node * node % 5 % racks] };
        let mut cluster = Cluster::new(&(0..before).map(rack).collect::<Vec<_>>());
        for (partitions, factor) in topics {
            cluster.create(&PlacementRequest::numbers(partitions, factor.min(before as i16)));
        }
        (before..before + after).for_each(|node| cluster.join(rack(node)));
        cluster.settle();
        let image = cluster.image();
        let racks_of = |nodes: Vec<NodeId>| nodes.iter().map(|node| image.node(*node).unwrap().rack()).collect::<BTreeSet<_>>().len();
        let all_racks = racks_of(image.nodes().map(|node| node.id).collect());
        for partition in image.partitions() {
            prop_assert_eq!(racks_of(partition.nodes()), all_racks.min(partition.replicas.len()));
        }
        let replicas = cluster.replicas();
        prop_assert!(racks > 0 || replicas.iter().max().unwrap() - replicas.iter().min().unwrap() <= 1, "{:?}", replicas);
    }
}

proptest! {
    #[test]
    fn hosts_stay_apart_and_the_nodes_of_one_host_end_even(
        hosts in proptest::collection::vec(0u8..4, 1..6),
        later in proptest::collection::vec(0u8..5, 1..6),
        topics in proptest::collection::vec((1i32..12, 1usize..4), 1..6),
    ) {
        let mut cluster = Cluster::new(&[""]);
        let add = |cluster: &mut Cluster, host: &u8| {
            let mut command = registration(cluster.image().nodes().len() as i32 + 1, "");
            command.registration.host = Some(host.to_string());
            cluster.apply(MetadataCommand::JoinNode(JoinNode(command))).unwrap();
        };
        hosts.iter().for_each(|host| add(&mut cluster, host));
        let count = 1 + hosts.iter().collect::<BTreeSet<_>>().len();
        for (partitions, factor) in topics {
            cluster.create(&PlacementRequest::numbers(partitions, factor.min(count) as i16));
        }
        later.iter().for_each(|host| add(&mut cluster, host));
        cluster.settle();
        let (image, replicas) = (cluster.image(), cluster.replicas());
        let host = |node: NodeId| image.node(node).unwrap().registration.as_ref().unwrap().host.clone();
        for partition in image.partitions() {
            let used: BTreeSet<_> = partition.nodes().into_iter().map(host).collect();
            prop_assert_eq!(used.len(), partition.replicas.len());
        }
        for (one, other) in (1..=replicas.len()).flat_map(|one| (1..one).map(move |other| (one, other))) {
            let is_even = replicas[one - 1].abs_diff(replicas[other - 1]) <= 1;
            prop_assert!(is_even || host(NodeId(one as i32)) != host(NodeId(other as i32)), "{:?}", replicas);
        }
    }
}
