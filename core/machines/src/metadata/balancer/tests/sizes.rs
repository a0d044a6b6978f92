//! Partitions of different sizes.

use super::*;

#[test]
fn moves_of_medium_size_run_together() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(&Demand::numbers(300, 3));
    cluster.join("");
    cluster.partition_bytes = 50 * MIB;
    assert_eq!((cluster.start_moves(), cluster.start_moves()), (10, 0));
}

/// Three disks are 70 % full. The largest tenth of the 300 partitions has half of the bytes.
#[test]
fn a_fourth_node_evens_the_disks_to_five_points() {
    for (topics, partitions) in [(1, 300), (300, 1), (150, 2), (100, 3), (75, 4), (50, 6), (20, 15)] {
        for seed in 0..12u64 {
            let mut cluster = Cluster::new(&[""; 3]);
            (0..topics).for_each(|_| cluster.create(&Demand::numbers(partitions, 3)));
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
