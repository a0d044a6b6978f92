//! Disasters: all machines go down at once, and most disks are lost or restored from a backup.
//!
//! Invariant: a plan has at most one disaster and then no other disk damage, so only data absent from the surviving
//! disks may be lost. Replication factors are raised until every partition has a surviving replica.

use super::{Fault, Plan, TimedFault};
use crate::{rng::Rng, time::Span};

/// A disaster comes after all partitions hold records, but early enough that other faults hit the recovery.
const EARLIEST: Span = Span::seconds(55);
const LATEST: Span = Span::seconds(90);

/// Draws a disaster. `None` if the cluster is too small to lose its quorum and keep a node.
pub(super) fn draw(rng: &mut Rng, nodes: usize) -> Option<TimedFault> {
    let at = rng.span(EARLIEST, LATEST);
    let mut left: Vec<usize> = (0..nodes).collect();
    rng.shuffle(&mut left);
    let most = nodes / 2;
    // Usually keep several disks, so that recovery must choose the best copy.
    let count = if rng.below(3) == 0 { 1 } else { most };
    left.truncate(count.min(most));
    left.sort_unstable();
    (!left.is_empty()).then_some(TimedFault { at, fault: Fault::Disaster { left } })
}

pub(super) fn draw_restore(rng: &mut Rng, nodes: usize) -> TimedFault {
    let mut copied: Vec<usize> = (0..nodes).collect();
    rng.shuffle(&mut copied);
    // Start nodes in backup order half of the time, so that the oldest backups can outvote the newest.
    let mut started = copied.clone();
    if rng.below(2) == 0 {
        rng.shuffle(&mut started);
    }
    copied.truncate(nodes.saturating_sub(*rng.pick(&[0, 0, 0, 1, 1, 2])).max(1));
    let apart = Span::milliseconds(*rng.pick(&[100, 2_000, 10_000, 30_000]) / nodes as u64);
    let late = Span::milliseconds(*rng.pick(&[0, 1_000, 10_000, 20_000]) / nodes as u64);
    TimedFault {
        at: rng.span(Span::seconds(25), Span::seconds(45)),
        fault: Fault::Restore { copied, apart, started, late },
    }
}

impl Plan {
    /// Removes either the disaster or the other disk damage from `faults`. If the disaster stays, raises replication
    /// factors as needed. Returns whether other damage remains.
    pub(super) fn resolve_disaster_conflicts(
        &mut self,
        faults: &mut Vec<TimedFault>,
        is_damage: fn(&TimedFault) -> bool,
    ) -> bool {
        let is_disaster = |fault: &TimedFault| fault.fault.loses_records();
        if faults.iter().filter(|fault| is_disaster(fault)).count() > 1 {
            faults.retain(|fault| !matches!(fault.fault, Fault::Restore { .. }));
        }
        if faults.iter().any(is_disaster) && faults.iter().any(is_damage) {
            let keeps_disaster = Rng::new(self.seed, "plan disaster", 0, 0).below(4) == 0;
            faults.retain(|fault| if keeps_disaster { !is_damage(fault) } else { !is_disaster(fault) });
        }
        let has_damage = faults.iter().any(is_damage);
        for TimedFault { fault, .. } in faults {
            if let Fault::Disaster { left } = fault {
                let fewest = u32::try_from(self.nodes.len() - left.len() + 1).expect("the node count fits into u32");
                for topic in &mut self.workload.topics {
                    topic.replicas = topic.replicas.max(fewest);
                }
            }
        }
        has_damage
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Swarm;

    #[test]
    fn a_disaster_loses_the_quorum_but_leaves_a_replica_of_every_partition() {
        let swarm: Swarm = "disaster".parse().unwrap();
        let mut drawn = 0;
        for seed in 0..300 {
            let plan = Plan::draw_with(seed, &swarm);
            for TimedFault { fault, .. } in &plan.faults {
                let Fault::Disaster { left } = fault else { continue };
                drawn += 1;
                assert!(!left.is_empty() && left.len() * 2 <= plan.nodes.len(), "seed {seed}");
                let lost = (plan.nodes.len() - left.len()) as u32;
                assert!(plan.workload.topics.iter().all(|topic| topic.replicas > lost), "seed {seed}");
            }
            assert_eq!(plan.to_string().parse(), Ok(plan));
        }
        assert!(drawn > 60, "{drawn}");
    }

    #[test]
    fn some_default_seeds_have_a_disaster_and_then_no_other_damage() {
        let is_disaster = |fault: &TimedFault| matches!(fault.fault, Fault::Disaster { .. });
        let plans = (0..1_000).map(Plan::draw).filter(|plan| plan.faults.iter().any(is_disaster));
        let plans: Vec<Plan> = plans.collect();
        assert!((50..200).contains(&plans.len()), "{}", plans.len());
        assert!(plans.iter().all(|plan| plan.budget.disks == 0), "no other fault loses data");
    }
}
