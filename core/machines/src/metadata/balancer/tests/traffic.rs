//! Plans for clusters whose counts are even and whose traffic is not.

use std::num::NonZeroU32;

use kauri_base::codec::{Codec, Decoder};

use super::*;

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

fn produced(mib: u64) -> Rates {
    Rates { produced: mib * MIB, ..Rates::default() }
}

impl Cluster {
    /// Each node leads six partitions, and only those of node 1 have traffic.
    fn skewed(racks: &[&str], factor: i16, rates: &Rates) -> Self {
        let mut cluster = Self::new(racks);
        cluster.create(&PlacementRequest::numbers(6 * racks.len() as i32, factor));
        cluster.set_traffic(|partition| (partition.replicas[0].node == NodeId(1)).then(|| rates.clone()));
        cluster
    }

    fn set_traffic(&mut self, rates: impl Fn(&Partition) -> Option<Rates>) {
        let partitions = self.image().partitions().filter_map(|it| Some((it.group, rates(it)?))).collect();
        self.traffic = Traffic { partitions, is_complete: true };
    }

    /// In MiB per second.
    fn traffic(&self) -> Vec<u64> {
        self.with_facts(|facts| traffic_of_nodes(self.image(), facts)).values().map(|rate| rate / MIB).collect()
    }

    fn set_capacity(&mut self, node: i32, rack: &str, capacity: u32) {
        let mut command = registration(node, rack);
        (command.registration.boot, command.registration.capacity) = (BootNumber(2), NonZeroU32::new(capacity));
        self.apply(MetadataCommand::RegisterNode(command)).unwrap();
    }
}

#[test]
fn busy_leaders_spread_without_a_copy_and_idle_ones_even_the_counts() {
    let mut cluster = Cluster::skewed(&[""; 3], 3, &Rates { fetched: 20 * MIB, ..produced(10) });
    assert_eq!(cluster.traffic(), [300, 60, 60]);
    cluster.settle();
    assert_eq!((cluster.traffic(), cluster.leaders(), cluster.copies), (vec![140; 3], vec![6; 3], 0));
    for partition in cluster.image().partitions() {
        let mut bytes = Vec::new();
        partition.encode(&mut bytes);
        assert_eq!(Partition::decode(&mut Decoder::new(&bytes)).as_ref(), Ok(partition));
    }
}

#[test]
fn replicas_move_where_leaders_cannot() {
    let mut cluster = Cluster::skewed(&[""; 3], 1, &produced(10));
    cluster.partition_bytes = GIB;
    cluster.settle();
    assert_eq!((cluster.traffic(), cluster.replicas(), cluster.copies), (vec![20; 3], vec![6; 3], 8));
}

#[test]
fn small_partitions_move_unless_their_traffic_is_negligible() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&PlacementRequest::numbers(3000, 3));
    let is_on_first = |partition: &Partition| partition.replicas[0].node == NodeId(1);
    cluster.set_traffic(|it| is_on_first(it).then(|| Rates { produced: 100, ..Rates::default() }));
    cluster.traffic.partitions.first_entry().unwrap().insert(produced(100));
    assert_eq!(cluster.plan(), Plan::default());
    cluster.set_traffic(|it| is_on_first(it).then(|| produced(1)));
    cluster.settle();
    assert_eq!((cluster.traffic(), cluster.leaders()), (vec![1832, 1584, 1584], vec![1000; 3]));
}

#[test]
fn nothing_moves_for_a_small_gain() {
    let moves = |change: fn(&mut Cluster)| {
        let mut cluster = Cluster::skewed(&[""; 3], 1, &produced(20));
        change(&mut cluster);
        cluster.plan().moves.len()
    };
    fn ratio(cluster: &mut Cluster, first: u64, others: u64) {
        cluster.set_traffic(|it| Some(produced(if it.is_on(NodeId(1)) { first } else { others })));
    }
    assert!(moves(|it| ratio(it, 150, 100)) > 0);
    assert_eq!(moves(|it| ratio(it, 140, 100)), 0, "traffic less than 25% above the mean causes no move");
    assert_eq!(moves(|it| ratio(it, 1, 0)), 0, "traffic below the minimum rate causes no move");
    assert_eq!(moves(|it| it.traffic.is_complete = false), 0, "incomplete traffic measurements cause no move");
    assert_eq!(moves(|it| it.partition_bytes = 15_000 * GIB), 0, "partitions too large to copy are not moved");
    assert_eq!(moves(|it| (0..5).for_each(|_| drop(it.traffic.partitions.pop_last()))), 0, "one hot partition stays");
}

#[test]
fn consumers_in_a_rack_do_not_follow_the_leader() {
    let rates = Rates { fetched_in_racks: vec![("b".to_owned(), 10 * MIB)], ..Rates::default() };
    let cluster = Cluster::skewed(&["a", "b", "c"], 3, &rates);
    assert_eq!((cluster.traffic(), cluster.plan()), (vec![0, 60, 0], Plan::default()));
}

#[test]
fn a_small_node_gets_less_and_is_not_filled_again_at_night() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&PlacementRequest::numbers(30, 1));
    cluster.set_capacity(3, "", 50);
    cluster.set_traffic(|_| Some(produced(10)));
    cluster.settle();
    assert_eq!(cluster.traffic(), [120, 120, 60]);
    (cluster.now, cluster.traffic) = (Wall(DAY_MS), Traffic::default());
    assert_eq!(cluster.plan(), Plan::default());
    cluster.set_traffic(|partition| partition.is_on(NodeId(3)).then(|| produced(1)));
    assert!(cluster.plan().moves.iter().all(|planned| planned.to != [NodeId(3)]), "nothing moves to the small node");
    cluster.traffic = Traffic::default();
    cluster.join("");
    cluster.settle();
    assert_eq!(cluster.replicas(), [8, 8, 6, 8], "a new node is filled at any time");
}

#[test]
fn a_partition_moves_for_traffic_once_in_six_hours() {
    let mut cluster = Cluster::skewed(&[""; 2], 1, &produced(10));
    cluster.settle();
    cluster.set_traffic(|partition| partition.moved_for_traffic.map(|_| produced(10)));
    assert_eq!((cluster.traffic(), cluster.plan()), (vec![0, 30], Plan::default()));
    cluster.now = Wall(DAY_MS / 4);
    cluster.settle();
    assert_eq!(cluster.traffic(), [10, 20]);
}

proptest! {
    #[test]
    fn moves_stop_under_steady_traffic_and_the_busiest_node_gets_no_busier(
        has_racks: bool,
        capacities in proptest::collection::vec(proptest::sample::select(vec![50u32, 100, 100, 200]), 3..7),
        topics in proptest::collection::vec((1i32..12, 1i16..4), 1..6),
        rates in proptest::collection::vec((0u64..4, 0u64..4), 64),
    ) {
        let racks: Vec<&str> = (0..capacities.len()).map(|node| if has_racks { ["a", "b", "c"][node % 3] } else { "" }).collect();
        let mut cluster = Cluster::new(&racks);
        (1..).zip(racks.iter().zip(&capacities)).for_each(|(node, (rack, capacity))| cluster.set_capacity(node, rack, *capacity));
        topics.iter().for_each(|(partitions, factor)| cluster.create(&PlacementRequest::numbers(*partitions, *factor)));
        cluster.settle();
        cluster.set_traffic(|partition| {
            let (written, readers) = rates[partition.group.0 as usize % rates.len()];
            Some(Rates { fetched: readers * written.pow(4) * MIB, ..produced(written.pow(4)) })
        });
        let peak = |cluster: &Cluster| cluster.traffic().iter().zip(&capacities).map(|(rate, capacity)| rate * 200 / u64::from(*capacity)).max();
        let before = peak(&cluster);
        // Rounds are eight days apart, longer than all of the balancer's cooldowns.
        for round in 1..=12 {
            cluster.settle();
            cluster.now = Wall(round * 8 * DAY_MS);
            prop_assert!(peak(&cluster) <= before);
        }
        prop_assert_eq!(cluster.plan(), Plan::default());
    }
}
