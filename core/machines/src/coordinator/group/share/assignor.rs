//! The assignor of share groups.
//!
//! Invariant, among topics with the same subscribers: every member gets a partition, all partitions get equally many
//! members, and the members' numbers of partitions differ by at most one. Members keep what they have within that.

use std::collections::{BTreeMap, BTreeSet};

use crate::coordinator::group::managed::{
    assignors::Input,
    member::{Partition, Partitions},
};

/// The target of each member. Only partitions that are `is_ready` are assigned.
pub(in crate::coordinator::group) fn assign(
    input: &Input<'_>,
    is_ready: impl Fn(Partition) -> bool,
) -> Vec<Partitions> {
    let mut targets = vec![Partitions::new(); input.members.len()];
    for pool in &input.pools {
        let partitions: Vec<Partition> = pool.partitions().filter(|partition| is_ready(*partition)).collect();
        if partitions.is_empty() {
            continue;
        }
        let sharing = pool.members.len().div_ceil(partitions.len());
        let seats = partitions.len() * sharing;
        let mut vacant: BTreeMap<Partition, usize> = partitions.into_iter().map(|it| (it, sharing)).collect();
        let mut loads = vec![0; pool.members.len()];
        // First every member keeps its even share, and then as many as there are seats left over keep one more.
        let even = seats / pool.members.len();
        for (load_max, mut keepers) in [(even, usize::MAX), (even + 1, seats % pool.members.len())] {
            for (load, member) in loads.iter_mut().zip(&pool.members) {
                for partition in &input.members[*member].target {
                    if *load < load_max
                        && keepers > 0
                        && let Some(vacant) = vacant.get_mut(partition).filter(|vacant| **vacant > 0)
                        && targets[*member].insert(*partition)
                    {
                        (*vacant, *load, keepers) = (*vacant - 1, *load + 1, keepers - 1);
                    }
                }
            }
        }
        let takers = loads.iter().zip(&pool.members).map(|(load, member)| (*load, targets[*member].len(), *member));
        let mut takers: BTreeSet<(usize, usize, usize)> = takers.collect();
        for partition in vacant.into_iter().flat_map(|(partition, vacant)| std::iter::repeat_n(partition, vacant)) {
            let taker = takers.iter().find(|(.., member)| !targets[*member].contains(&partition));
            let (load, total, member) = *taker.expect("a partition has no more seats than there are members");
            takers.remove(&(load, total, member));
            takers.insert((load + 1, total + 1, member));
            targets[member].insert(partition);
        }
    }
    targets
}
