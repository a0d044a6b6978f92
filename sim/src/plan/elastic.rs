//! Clusters that change their size and move replicas: the settings, the operator's requests, and how a seed draws them.
//!
//! Invariant: in a plan that damages disks every group keeps at least three voters, so the budget of one lost node
//! holds during all moves. The cluster may refuse any of the operator's requests.

use kauri_core::{
    config::BalanceMode,
    coordinator::{group::GROUPS_TOPIC, transaction::TRANSACTIONS_TOPIC},
};

use super::{
    ClientKind, CrashKind, DiskFault, DiskFaultKind, Fault, Plan, Swarm, TimedFault,
    draw::{CHAOS, LAST_END, QUIET_START},
    limits::{DISK_BYTES_MAX, TIME_MAX},
    line::{plan_entries, plan_line},
};
use crate::{rng::Rng, time::Span, workload::consumer::ConsumerPlan};

plan_line! {
    /// The settings of an elastic cluster. A plan without them runs with `balance = off` and has no operator.
    #[derive(Copy)]
    pub struct Elastic {
        pub balance: BalanceMode = Default(BalanceMode::Auto),
        pub replace_down_after: Span [Span::seconds(3)..=TIME_MAX] = Default(Span::seconds(30)),
        /// The size of each node's file system, in addition to the WAL budget. It is reported but not enforced.
        pub disk_bytes: u64 [0..=DISK_BYTES_MAX] = Default(128 << 20),
        /// If nonzero, traffic is balanced over this window, and every third node has half the capacity.
        pub traffic_window: Span = Implied(Span::ZERO),
    }
}

plan_entries! {
    /// An action of the operator.
    pub enum Operation {
        /// The nodes get no new replicas until they are made active again.
        Cordon = "cordon" { nodes: Vec<usize>, lasting: Span as "for" },
        /// The nodes get no new replicas and hand over their leaderships.
        Maintenance = "maintenance" { nodes: Vec<usize>, lasting: Span as "for" },
        /// The nodes leave. `undo`: they are made active again after this time, if they are still members.
        Remove = "remove" {
            nodes: Vec<usize>,
            lowers_replicas: bool as "lower_replicas" = Default(false),
            undo: Option<Span>,
        },
        /// The first node leaves, and the second gets its replicas.
        Replace = "replace" { nodes: Vec<usize> },
        /// Installs a build for the nodes' next start. The old build supports only the first feature level.
        Install = "install" { nodes: Vec<usize>, is_old: bool as "old" },
        /// Raises the cluster's feature level to that of the new build.
        Finalize = "finalize",
        /// Reassigns a partition to these nodes.
        Reassign = "reassign" { of: PartitionChoice, nodes: Vec<usize> },
        /// The move of a partition is cancelled.
        Cancel = "cancel" { of: PartitionChoice },
        /// The balancer may move all partitions again.
        Unpin = "unpin",
    }
}

plan_line! {
    /// Selects a partition among the topics with prefix `topic`. `number` is taken modulo their current partition
    /// count.
    pub struct PartitionChoice {
        pub topic: String,
        pub number: usize as "partition",
    }
}

impl Operation {
    pub fn nodes(&self) -> &[usize] {
        match self {
            Self::Cordon { nodes, .. }
            | Self::Maintenance { nodes, .. }
            | Self::Remove { nodes, .. }
            | Self::Replace { nodes }
            | Self::Install { nodes, .. }
            | Self::Reassign { nodes, .. } => nodes,
            Self::Cancel { .. } | Self::Unpin | Self::Finalize => &[],
        }
    }

    pub(super) fn nodes_mut(&mut self) -> Option<&mut Vec<usize>> {
        match self {
            Self::Cordon { nodes, .. }
            | Self::Maintenance { nodes, .. }
            | Self::Remove { nodes, .. }
            | Self::Replace { nodes }
            | Self::Install { nodes, .. }
            | Self::Reassign { nodes, .. } => Some(nodes),
            Self::Cancel { .. } | Self::Unpin | Self::Finalize => None,
        }
    }

    /// The nodes that this operation removes.
    fn leaving(&self) -> &[usize] {
        match self {
            Self::Remove { nodes, .. } => nodes,
            Self::Replace { nodes } => nodes.get(..1).unwrap_or_default(),
            _ => &[],
        }
    }

    /// The time after which the operation's nodes are reactivated.
    pub fn lasting(&self) -> Option<Span> {
        match self {
            Self::Cordon { lasting, .. } | Self::Maintenance { lasting, .. } => Some(*lasting),
            Self::Remove { undo, .. } => *undo,
            Self::Replace { .. }
            | Self::Install { .. }
            | Self::Finalize
            | Self::Reassign { .. }
            | Self::Cancel { .. }
            | Self::Unpin => None,
        }
    }
}

/// The basic parameters of an elastic cluster, drawn before the rest of the plan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// The number of nodes that form the initial cluster.
    founders: usize,
    pub(super) nodes: usize,
    /// Disks may be damaged and wiped.
    has_damage: bool,
}

/// Operations begin at least this long before the end of the chaos.
const LAST_OPERATION: Span = Span::seconds(3);

impl Shape {
    /// `Some` for a quarter of all seeds.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut rng = Rng::new(seed, "plan elastic shape", 0, 0);
        if rng.below(4) > 0 {
            return None;
        }
        let sizes = [(1, 5), (1, 5), (1, 3), (2, 4), (3, 3), (3, 4), (3, 4), (3, 5), (3, 5), (4, 5), (5, 5), (4, 7)];
        let (founders, nodes) = *rng.pick(&sizes);
        Some(Self { founders, nodes, has_damage: founders >= 3 && rng.coin() })
    }

    /// Restricts the kinds of damage for an elastic seed, which is never over budget and has no disaster.
    pub(super) fn restrict(self, swarm: &Swarm) -> Swarm {
        let is_harmless = |kind: &DiskFaultKind| matches!(kind, DiskFaultKind::FullDisk | DiskFaultKind::Poison);
        let remains = |kind: &DiskFaultKind| {
            is_harmless(kind) || self.has_damage && !matches!(kind, DiskFaultKind::Disaster | DiskFaultKind::Restore)
        };
        Swarm { kinds: swarm.kinds.iter().copied().filter(remains).collect(), one_over_budget_in: 0, ..*swarm }
    }
}

impl Plan {
    /// Whether the plan of this seed is elastic.
    pub fn is_elastic_seed(seed: u64) -> bool {
        Shape::draw(seed).is_some()
    }

    /// The number of hosts that form the initial cluster.
    pub fn founders(&self) -> usize {
        self.count_hosts(|node| self.nodes[node].joins.is_none())
    }

    /// The replication factor of clients' own topics: the highest, up to 3, that fits both the initial and the final
    /// cluster. With fewer replicas, one lost disk could lose a topic.
    pub fn replication_factor(&self) -> i16 {
        let staying = self.count_hosts(|node| self.nodes[node].returns.is_some() || !self.may_remove(node));
        // A node that moves may leave its host empty.
        let moves = self.faults.iter().filter(|timed| matches!(timed.fault, Fault::Rehost { .. })).count();
        i16::try_from(self.founders().min(staying).saturating_sub(moves).clamp(1, 3))
            .expect("a factor of at most 3 fits into i16")
    }

    /// Whether any operation removes this node.
    pub(crate) fn may_remove(&self, node: usize) -> bool {
        self.operations().any(|(_, operation)| operation.leaving().contains(&node))
    }

    /// The operator's actions, with their times.
    pub(crate) fn operations(&self) -> impl Iterator<Item = (Span, &Operation)> {
        self.faults.iter().filter_map(|timed| match &timed.fault {
            Fault::Operator(operation) => Some((timed.at, operation)),
            _ => None,
        })
    }

    /// Makes a plan elastic. It must have been drawn with `shape.nodes` nodes.
    pub(super) fn make_elastic(&mut self, shape: Shape) {
        let mut rng = Rng::new(self.seed, "plan elastic", 0, 0);
        self.elastic = Some(Elastic {
            balance: if rng.below(4) == 0 { BalanceMode::Off } else { BalanceMode::Auto },
            replace_down_after: Span::seconds(*rng.pick(&[6, 6, 15, 30])),
            disk_bytes: *rng.pick(&[128 << 20, 1 << 30]),
            traffic_window: Span::seconds(*Rng::new(self.seed, "plan traffic", 0, 0).pick(&[0, 5, 10])),
        });
        self.configuration.racks = *rng.pick(&[0, 0, 2, 3]);
        let voters = if shape.founders == 5 && rng.coin() { 5 } else { shape.founders.min(3) };
        for (number, node) in self.nodes.iter_mut().enumerate() {
            node.voter = number < voters;
            let latest = Span::seconds(*rng.pick(&[10, 30, if shape.founders == 1 { 30 } else { 80 }]));
            node.joins = (number >= shape.founders).then(|| rng.span(Span::ZERO, latest));
        }
        for topic in &mut self.workload.topics {
            let founders = u32::try_from(shape.founders).expect("a small drawn number fits into u32");
            topic.replicas = if shape.has_damage { 3 } else { topic.replicas.min(founders) };
        }
        self.budget.disks = self.budget.disks.min(1);
        self.limit_clock_errors(&mut rng);
        self.draw_removals(shape);
        self.draw_intents();
        self.draw_reassignments(shape);
        self.draw_interruptions();
        self.draw_low_disks();
        self.draw_long_crash();
        self.draw_upgrade();
        self.faults.sort_by_key(|fault| fault.at);
    }

    /// Limits clock errors: an elastic cluster may adopt any node's clock, so one bad clock could expire group offsets.
    fn limit_clock_errors(&mut self, rng: &mut Rng) {
        let most = *rng.pick(&[1_000, 1_000, 3_600_000, i64::MAX]);
        for node in self.nodes.iter_mut().filter(|node| node.wall_offset_milliseconds.abs() > most) {
            node.wall_offset_milliseconds = 0;
        }
        self.faults.retain(
            |timed| !matches!(timed.fault, Fault::ClockJump { milliseconds, .. } if milliseconds.abs() >= most),
        );
    }

    fn add(&mut self, at: Span, fault: Fault) {
        if at + fault.lasting() <= CHAOS - LAST_END {
            self.faults.push(TimedFault { at, fault });
        }
    }

    /// The nodes that have started and are not permanently removed by `at`, in random order.
    fn likely_members(&self, at: Span, rng: &mut Rng) -> Vec<usize> {
        let is_gone = |node: usize| {
            let removes = |operation: &Operation| operation.leaving().contains(&node) && operation.lasting().is_none();
            self.nodes[node].returns.is_none() && self.operations().any(|(when, it)| when <= at && removes(it))
        };
        let has_started = |node: usize| self.nodes[node].joins.is_none_or(|joins| joins < at);
        let mut nodes: Vec<usize> =
            (0..self.nodes.len()).filter(|node| has_started(*node) && !is_gone(*node)).collect();
        rng.shuffle(&mut nodes);
        nodes
    }

    fn draw_removals(&mut self, shape: Shape) {
        let mut rng = Rng::new(self.seed, "plan removals", 0, 0);
        // Most clusters that start with one node grow and then shrink back to one.
        let shrinks_to_one = shape.founders == 1 && rng.below(4) > 0;
        let (mut at, mean) = match shrinks_to_one {
            true => (Span::seconds(45), Span::seconds(6)),
            false => (QUIET_START, Span::seconds(*rng.pick(&[10, 25, 60]))),
        };
        loop {
            at += Span::milliseconds(1) + rng.exponential(mean);
            if at > CHAOS - LAST_OPERATION {
                return;
            }
            let mut nodes = self.likely_members(at, &mut rng);
            let count = *rng.pick(&[1, 1, 2, 4]);
            nodes.truncate(count.min(nodes.len().saturating_sub(if shape.has_damage { 3 } else { 1 })));
            if nodes.is_empty() {
                continue;
            }
            let undo = (!shrinks_to_one && rng.below(3) == 0).then(|| rng.exponential(Span::seconds(2)));
            for node in &nodes {
                // An undo may come after the removal has finished, so the node must be able to rejoin.
                if undo.is_some() || !shrinks_to_one && rng.coin() {
                    self.nodes[*node].returns = Some(rng.span(Span::ZERO, Span::seconds(8)));
                }
            }
            if rng.below(4) == 0 {
                let (before, down) = (rng.span(Span::ZERO, QUIET_START), rng.span(QUIET_START, Span::seconds(25)));
                self.add(at - before, Fault::Crash { nodes: vec![nodes[0]], kind: CrashKind::Power, down });
            }
            let lowers_replicas = !shape.has_damage && (shrinks_to_one || rng.below(4) > 0);
            let mut successors = Rng::new(self.seed, "plan successors", nodes[0], 0);
            let successor = successors.index(self.nodes.len());
            let is_replaced = nodes.len() == 1 && undo.is_none() && !shrinks_to_one && successor != nodes[0];
            let operation = match is_replaced && successors.coin() {
                true => Operation::Replace { nodes: vec![nodes[0], successor] },
                false => Operation::Remove { nodes, lowers_replicas, undo },
            };
            self.add(at, Fault::Operator(operation));
        }
    }

    fn draw_intents(&mut self) {
        let mut rng = Rng::new(self.seed, "plan intents", 0, 0);
        for _ in 0..*rng.pick(&[0, 0, 1, 3]) {
            let at = rng.span(QUIET_START, CHAOS - LAST_OPERATION);
            let mut nodes = self.likely_members(at, &mut rng);
            nodes.truncate(*rng.pick(&[1, 1, 2]));
            let lasting = rng.heavy_tail(Span::seconds(2), Span::seconds(30));
            if rng.coin() {
                self.add(at, Fault::Operator(Operation::Cordon { nodes, lasting }));
                continue;
            }
            if rng.coin() {
                let down = rng.exponential(Span::seconds(3));
                self.add(at + rng.span(Span::ZERO, lasting), Fault::Shutdown { node: nodes[0], down });
            }
            self.add(at, Fault::Operator(Operation::Maintenance { nodes, lasting }));
        }
    }

    /// Draws bursts of operations on one partition, so that later ones interrupt a move at any step.
    fn draw_reassignments(&mut self, shape: Shape) {
        let mut rng = Rng::new(self.seed, "plan reassignments", 0, 0);
        if rng.below(4) == 0 {
            return;
        }
        let mean = Span::seconds(*rng.pick(&[2, 4, 10]));
        let topics = [
            "",
            "",
            "topic-",
            "topic-",
            GROUPS_TOPIC,
            TRANSACTIONS_TOPIC,
            "retention-",
            "compaction-",
            "transactions-",
        ];
        let mut at = QUIET_START + rng.exponential(mean);
        while at < CHAOS - LAST_OPERATION {
            let of = PartitionChoice { topic: (*rng.pick(&topics)).to_owned(), number: rng.index(32) };
            let (mut when, mut targets) = (at, Vec::<Vec<usize>>::new());
            for _ in 0..*rng.pick(&[1, 2, 2, 3, 5]) {
                let operation = match rng.below(3) {
                    0 if !targets.is_empty() => Operation::Cancel { of: of.clone() },
                    1 if targets.len() > 1 => Operation::Reassign { of: of.clone(), nodes: rng.pick(&targets).clone() },
                    _ => {
                        let mut nodes = self.likely_members(when, &mut rng);
                        nodes.truncate(if shape.has_damage { 3 } else { *rng.pick(&[1, 1, 2, 3, 3, 3, 4, 5]) });
                        targets.push(nodes.clone());
                        Operation::Reassign { of: of.clone(), nodes }
                    }
                };
                if !shape.has_damage || matches!(operation.nodes().len(), 0 | 3) {
                    self.add(when, Fault::Operator(operation));
                }
                let pause = Span::milliseconds(*rng.pick(&[200, 600, 2_000]));
                when += rng.exponential(pause);
            }
            if rng.below(8) == 0 {
                self.add(when, Fault::Operator(Operation::Unpin));
            }
            at += Span::milliseconds(1) + rng.exponential(mean);
        }
    }

    /// Draws faults that hit replica moves in progress. Most moves take about a second.
    fn draw_interruptions(&mut self) {
        let mut rng = Rng::new(self.seed, "plan interruptions", 0, 0);
        let percent = *rng.pick(&[0, 10, 30]);
        let moves =
            self.operations().filter(|(_, it)| matches!(it, Operation::Reassign { .. } | Operation::Remove { .. }));
        for at in moves.map(|(at, _)| at).collect::<Vec<_>>() {
            if rng.below(100) >= percent {
                continue;
            }
            let (at, lasting) = (at + rng.span(Span::ZERO, Span::seconds(2)), rng.exponential(Span::seconds(1)));
            let mut nodes = self.likely_members(at, &mut rng);
            let node = nodes[0];
            nodes.truncate(*rng.pick(&[1, 1, usize::MAX]));
            let fault = match rng.below(4) {
                0 => Fault::Crash { nodes, kind: CrashKind::Process, down: lasting },
                1 => Fault::Crash { nodes, kind: CrashKind::Power, down: lasting },
                2 => Fault::Disk { node, fault: DiskFault::Broken { read_only: false, after: 0, lasting } },
                _ => Fault::Pause { node, lasting: lasting * 3 },
            };
            self.add(at, fault);
        }
    }

    /// Starts half of the clusters on the old build, upgrades most nodes, downgrades some, and finalizes at random.
    fn draw_upgrade(&mut self) {
        let mut rng = Rng::new(self.seed, "plan upgrade", 0, 0);
        if rng.coin() {
            return;
        }
        let mut nodes: Vec<usize> = (0..self.nodes.len()).collect();
        self.add(Span::ZERO, Fault::Operator(Operation::Install { nodes: nodes.clone(), is_old: true }));
        rng.shuffle(&mut nodes);
        let mut installs: Vec<(usize, bool)> = nodes.iter().map(|node| (*node, false)).collect();
        for _ in 0..*rng.pick(&[0, 1, 1, 3]) {
            let (node, position) = (*rng.pick(&nodes), rng.index(installs.len() + 1).max(nodes.len() - 1));
            installs.splice(position..position, [(node, true), (node, false)]);
        }
        // A last downgrade, usually after the feature level was finalized.
        installs.extend(rng.coin().then(|| (*rng.pick(&nodes), true)));
        let (mut at, mean) = (rng.span(QUIET_START, Span::seconds(30)), Span::seconds(*rng.pick(&[1, 4])));
        for (node, is_old) in installs {
            let (nodes, down) = (vec![node], rng.heavy_tail(Span::milliseconds(500), Span::seconds(15)));
            self.add(at, Fault::Operator(Operation::Install { nodes: nodes.clone(), is_old }));
            let restart = [Fault::Shutdown { node, down }, Fault::Crash { nodes, kind: CrashKind::Power, down }];
            self.add(at, rng.pick(&restart).clone());
            // Try to finalize while the node is down and around its registration.
            for _ in 0..rng.below(3) {
                self.add(at + rng.span(Span::ZERO, down + Span::seconds(1)), Fault::Operator(Operation::Finalize));
            }
            at += down + rng.exponential(mean);
        }
        self.add(at + rng.span(Span::ZERO, Span::seconds(10)), Fault::Operator(Operation::Finalize));
    }

    fn draw_low_disks(&mut self) {
        let mut rng = Rng::new(self.seed, "plan low disks", 0, 0);
        for _ in 0..*rng.pick(&[0, 0, 1, 3]) {
            let at = rng.span(Span::ZERO, Span::seconds(50));
            let (node, free) = (rng.index(self.nodes.len()), 1 << rng.range(14, 23));
            let lasting = rng.span(Span::seconds(20), CHAOS - LAST_END - at);
            self.add(at, Fault::LowDisk { node, free, lasting });
        }
    }

    /// Cuts a node off from its peers and moves its replicas away, while a consumer in its rack still reaches it. Does
    /// nothing unless the plan has racks and a node that stays up throughout.
    pub(super) fn draw_removal_while_isolated(&mut self, shape: Shape) {
        let mut rng = Rng::new(self.seed, "plan unheard removal", 0, 0);
        let lasting = Span::seconds(45);
        let at = rng.span(Span::seconds(10), CHAOS - LAST_END - lasting);
        let is_stopped = |node: usize| {
            let mut overlapping =
                self.faults.iter().filter(|it| it.at < at + lasting && at < it.at + it.fault.lasting());
            overlapping.any(|it| {
                matches!(it.fault, Fault::Crash { .. } | Fault::Shutdown { .. } | Fault::Poison { .. })
                    && it.fault.sites().contains(&node)
            })
        };
        let mut others = self.likely_members(at, &mut rng);
        let Some(position) = others.iter().position(|node| *node < shape.founders && !is_stopped(*node)) else {
            return;
        };
        let node = others.remove(position);
        if self.configuration.racks == 0 || shape.founders < 3 || others.len() < if shape.has_damage { 3 } else { 2 } {
            return;
        }
        let consumer = ConsumerPlan { client: ClientKind::Raw, fetch_bytes_max: 64 << 10, beside: Some(node) };
        self.workload.consumers.push(consumer);
        let ways =
            (0..self.nodes.len()).filter(|other| *other != node).flat_map(|other| [(node, other), (other, node)]);
        self.add(at, Fault::Cut { ways: ways.collect(), lasting });
        for number in (0..self.partitions() as usize).step_by(2) {
            rng.shuffle(&mut others);
            let of = PartitionChoice { topic: "topic-".to_owned(), number };
            let operation = Operation::Reassign { of, nodes: others.iter().copied().take(3).collect() };
            self.add(at + rng.span(Span::ZERO, Span::seconds(3)), Fault::Operator(operation));
        }
        self.faults.sort_by_key(|fault| fault.at);
    }

    /// A node is down for long enough to be replaced.
    fn draw_long_crash(&mut self) {
        let mut rng = Rng::new(self.seed, "plan long crash", 0, 0);
        if rng.below(3) == 0 {
            let (at, down) = (rng.span(QUIET_START, Span::seconds(60)), rng.span(Span::seconds(10), Span::seconds(35)));
            self.add(at, Fault::Crash { nodes: vec![rng.index(self.nodes.len())], kind: CrashKind::Power, down });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarter_of_the_seeds_are_elastic_and_those_with_damage_keep_three_replicas() {
        let plans: Vec<Plan> = (0..1_000).map(Plan::draw).filter(|plan| plan.elastic.is_some()).collect();
        assert!((200..300).contains(&plans.len()), "{}", plans.len());
        for plan in plans.iter().filter(|plan| plan.budget.disks > 0) {
            assert_eq!(plan.replication_factor(), 3, "seed {}", plan.seed);
            for (_, operation) in plan.operations() {
                match operation {
                    Operation::Reassign { nodes, .. } => assert_eq!(nodes.len(), 3),
                    Operation::Remove { lowers_replicas, .. } => assert!(!lowers_replicas),
                    _ => {}
                }
            }
        }
    }
}
