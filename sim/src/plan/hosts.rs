//! Turns the nodes of a quarter of the seeds into hosts with one to three nodes each.
//!
//! The plan is drawn for one node on each host, so its replication factors and its budget of damage count hosts. Power
//! cuts, network faults and clocks then apply to whole hosts, and all other faults to one node. Invariant: it has its
//! own random stream, and leaves the plans of the other seeds as they are.

use std::collections::BTreeSet;

use super::{
    CrashKind, DiskFault, Fault, NodePlan, Operation, Plan, SlowPath, TimedFault,
    draw::{LAST_END, QUIET_START},
};
use crate::{rng::Rng, time::Span};

/// Hosts get different numbers below this, so that their racks are uneven too.
const HOST_NUMBERS: usize = 9;

impl Plan {
    /// Whether some nodes name their hosts.
    pub fn has_hosts(&self) -> bool {
        self.nodes.iter().any(|node| node.host.is_some())
    }

    /// The first node on the host of `node`, when the run begins.
    pub(crate) fn first_on_host(&self, node: usize) -> usize {
        let host = self.nodes[node].host;
        self.nodes.iter().position(|other| host.is_some() && other.host == host).unwrap_or(node)
    }

    /// The number of hosts that have at least one node for which `is_counted` returns true.
    pub(super) fn count_hosts(&self, is_counted: impl Fn(usize) -> bool) -> usize {
        let nodes = (0..self.nodes.len()).filter(|node| is_counted(*node));
        nodes.map(|node| self.first_on_host(node)).collect::<BTreeSet<_>>().len()
    }

    pub fn rack_of(&self, node: usize) -> Option<String> {
        let number = self.nodes[node].host.unwrap_or(node);
        number.checked_rem(self.configuration.racks).map(|rack| format!("rack-{rack}"))
    }

    pub(super) fn draw_hosts(&mut self) {
        let mut rng = Rng::new(self.seed, "plan hosts", 0, 0);
        let count = self.nodes.len();
        if !(3..=5).contains(&count) || rng.below(15) >= 4 {
            return;
        }
        let mut numbers = Vec::from_iter(0..HOST_NUMBERS);
        rng.shuffle(&mut numbers);
        // The nodes of each host. Further nodes come after those of the drawn plan.
        let mut hosts = Vec::new();
        for (first, number) in numbers[..count].iter().enumerate() {
            self.nodes[first].host = Some(*number);
            let further = *rng.pick(if count == 5 { &[0, 0, 1, 1, 2] } else { &[0, 1, 1, 1, 2] });
            hosts.push(Vec::from_iter([first].into_iter().chain(self.nodes.len()..self.nodes.len() + further)));
            let neighbour = NodePlan { voter: false, ..self.nodes[first].clone() };
            self.nodes.extend(vec![neighbour; further]);
        }
        let further = self.nodes.len() - count;
        hosts.extend((count..self.sites() - further).map(|client| vec![client + further]));

        let delays = self.network.delays.iter();
        let delays =
            delays.flat_map(|path| all_ways(&hosts, &[path.way]).into_iter().map(|way| SlowPath { way, ..*path }));
        self.network.delays = delays.collect();
        for TimedFault { at, fault } in std::mem::take(&mut self.faults) {
            self.faults.extend(on_hosts(fault, &hosts, &mut rng).into_iter().map(|fault| TimedFault { at, fault }));
        }
        // Until the controller has moved them, two votes or replicas on one host would be lost together.
        let may_share = self.budget.disks == 0 && !self.faults.iter().any(|timed| timed.fault.loses_records());
        if may_share && self.staying_down().is_empty() && self.nodes[2].voter && hosts[0].len() > 1 && rng.coin() {
            (self.nodes[2].voter, self.nodes[hosts[0][1]].voter) = (false, true);
        }
        if let Some(elastic) = self.elastic {
            let (at, node) = (rng.span(QUIET_START, Span::seconds(40)), rng.index(self.nodes.len()));
            let down = (elastic.replace_down_after + Span::seconds(15)).min(self.chaos - LAST_END - at);
            let fault = match may_share && self.configuration.racks == 0 && rng.coin() {
                true => Fault::Rehost { node, host: numbers[rng.index(count + 1)], down: Span::seconds(1) },
                // Often only the neighbour can replace it.
                false => Fault::Crash { nodes: vec![node], kind: CrashKind::Process, down },
            };
            self.faults.push(TimedFault { at, fault });
            self.faults.sort_by_key(|timed| timed.at);
        } else if self.configuration.racks == 0 && rng.coin() {
            self.configuration.racks = 3;
        }
    }
}

fn all_ways(hosts: &[Vec<usize>], ways: &[(usize, usize)]) -> Vec<(usize, usize)> {
    let of_way =
        |&(from, to): &(usize, usize)| hosts[from].iter().flat_map(move |a| hosts[to].iter().map(move |b| (*a, *b)));
    ways.iter().flat_map(of_way).collect()
}

/// The faults that take the place of one that was drawn for hosts. `hosts` has the new sites of each old one.
fn on_hosts(mut fault: Fault, hosts: &[Vec<usize>], rng: &mut Rng) -> Vec<Fault> {
    let whole = |sites: &mut Vec<usize>| *sites = sites.iter().flat_map(|site| hosts[*site].clone()).collect();
    match &mut fault {
        Fault::Cut { ways, .. } | Fault::Clog { ways, .. } | Fault::Loss { ways, .. } => *ways = all_ways(hosts, ways),
        Fault::Crash { nodes, kind: CrashKind::Power, .. }
        | Fault::Disaster { left: nodes }
        | Fault::Store { nodes, .. }
        | Fault::Operator(Operation::Install { nodes, .. }) => whole(nodes),
        Fault::Restore { copied, started, apart, late } => {
            // The fault must not last longer.
            let (copying, starting) = (*apart * copied.len() as u64, *late * started.len() as u64);
            whole(copied);
            whole(started);
            (*apart, *late) = (Span(copying.0 / copied.len() as u64), Span(starting.0 / started.len() as u64));
        }
        Fault::Operator(Operation::Maintenance { nodes, .. } | Operation::Remove { nodes, .. }) if rng.coin() => {
            whole(nodes);
        }
        Fault::Operator(Operation::Replace { nodes }) if hosts[nodes[0]].len() > 1 && rng.coin() => {
            nodes[1] = hosts[nodes[0]][1];
        }
        Fault::ClockJump { node, .. } | Fault::Disk { node, fault: DiskFault::Wipe { .. } } => {
            let nodes = hosts[*node].iter();
            return nodes.filter_map(|node| fault.renumbered(&|_| Some(*node))).collect();
        }
        _ => {
            let chosen = Vec::from_iter(hosts.iter().map(|nodes| *rng.pick(nodes)));
            return Vec::from_iter(fault.renumbered(&|site| Some(chosen[site])));
        }
    }
    vec![fault]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Swarm;

    #[test]
    fn a_quarter_of_the_seeds_have_hosts_that_lose_power_as_a_whole() {
        let plans = Vec::from_iter((0..400).map(|seed| Plan::of_seed(seed, &Swarm::default())).filter(Plan::has_hosts));
        assert!((75..125).contains(&plans.len()), "{}", plans.len());
        for plan in &plans {
            assert_eq!(plan.check(), Ok(()), "seed {}", plan.seed);
            for timed in &plan.faults {
                if let Fault::Crash { nodes, kind: CrashKind::Power, .. } = &timed.fault {
                    let is_whole = |node| nodes.contains(&node) == nodes.contains(&plan.first_on_host(node));
                    assert!((0..plan.nodes.len()).all(is_whole), "seed {}: {timed}", plan.seed);
                }
            }
        }
    }
}
