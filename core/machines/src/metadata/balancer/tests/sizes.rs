//! Partitions of different sizes.

use kauri_base::testing::sample;

use super::*;

#[test]
fn moves_of_medium_size_run_together() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&PlacementRequest::numbers(300, 3));
    cluster.join("");
    cluster.partition_bytes = 50 * MIB;
    assert_eq!((cluster.start_moves(), cluster.start_moves()), (10, 0));
}

/// Three disks are 70 % full. The largest tenth of the 300 partitions has half of the bytes.
#[test]
fn a_fourth_node_evens_disk_usage_to_within_five_points() {
    for (topics, partitions) in sample([(1, 300), (300, 1), (150, 2), (100, 3), (75, 4), (50, 6), (20, 15)], 3) {
        for seed in sample(0..12u64, 12) {
            let mut cluster = Cluster::new(&[""; 3]);
            (0..topics).for_each(|_| cluster.create(&PlacementRequest::numbers(partitions, 3)));
            let mut groups: Vec<GroupId> = cluster.image().partitions().map(|partition| partition.group).collect();
            match seed {
                0 => {}
                1 => groups.reverse(),
                _ => groups
                    .sort_by_key(|group| (group.0 + (seed << 10)).wrapping_pow(7).wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            }
            cluster.sizes = groups.into_iter().zip(4..).map(|(group, rank)| (group, GIB / rank)).collect();
            let disk = cluster.sizes.values().sum::<u64>() * 10 / 7;
            cluster.disks = (1..=4).map(|node| (NodeId(node), disk)).collect();
            cluster.join("");
            cluster.settle();
            let free: Vec<u64> = cluster.with_facts(|facts| {
                facts.nodes.values().map(|node| node.disk.unwrap().free_bytes * 1000 / disk).collect()
            });
            let spread = free.iter().max().unwrap() - free.iter().min().unwrap();
            assert!(spread <= 50, "{topics} topics, seed {seed}: {free:?} thousandths are free");
            assert_eq!((cluster.replicas(), cluster.copies), (vec![225; 4], 225), "{topics} topics, seed {seed}");
        }
    }
}

/// Three nodes whose disks are `percent` full, with 300 partitions of different sizes, and an empty fourth node.
fn grown(percent: u64) -> Cluster {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&PlacementRequest::numbers(300, 3));
    cluster.sizes =
        cluster.image().partitions().zip(4..).map(|(partition, rank)| (partition.group, GIB / rank)).collect();
    let disk = cluster.sizes.values().sum::<u64>() * 100 / percent;
    cluster.disks = (1..=4).map(|node| (NodeId(node), disk)).collect();
    cluster.join("");
    cluster
}

#[test]
fn a_disk_that_cannot_be_relieved_does_not_change_the_plan_for_the_others() {
    let mut cluster = grown(70);
    cluster.join("");
    cluster.create(&PlacementRequest::assigned([&[5][..]]));
    cluster.partition_bytes = GIB;
    cluster.disks.insert(NodeId(5), GIB);
    cluster.set_intent(&[5], NodeIntent::Cordoned, false).unwrap();
    cluster.settle();
    assert_eq!((cluster.replicas(), cluster.copies), (vec![225, 225, 225, 225, 1], 225));
}

#[test]
fn a_disk_that_is_nearly_full_is_relieved_first() {
    let mut cluster = grown(70);
    let used: u64 = cluster.sizes.values().sum();
    cluster.disks = (1..=4).map(|node| (NodeId(node), used * 100 / if node == 3 { 97 } else { 78 })).collect();
    let first = cluster.plan().moves.remove(0);
    assert_eq!((first.cause, first.to.contains(&NodeId(3))), (MoveCause::Disk, false));
    cluster.settle();
    assert_eq!(cluster.replicas(), [225; 4]);
}
