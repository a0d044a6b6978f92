//! Generates a plan from a seed.
//!
//! Swarm testing: each seed first draws which kinds of fault occur, then their frequency and duration. Invariant: each
//! kind has its own random stream, so changing one kind does not affect the others.

use kauri_core::{
    coverage::{Rare, RareSites, SmallLimits},
    limits::{CHECKPOINT_INTERVAL, PREFERRED_LEADER_AFTER},
};

use super::{
    Aim, ClientKind, Configuration, CrashKind, DiskBudget, DiskFault, DiskFaultKind, Fault, Moment, NetworkPlan,
    NodePlan, Plan, SlowPath, Swarm, TimedFault, TopicPlan, TurnCost, elastic::Shape,
};
use crate::{
    rng::{Chance, Rng},
    time::Span,
    workload::{ClientPlan, Tuning, Workload, WorkloadKind, member::MemberPlan},
    world::{
        disk::{PowerMode, queue::DiskSpeed},
        network::{Delay, PathQuality, SocketLimits},
    },
};

/// The length of the chaos, the phase with faults. With the healing phase, a run lasts at least 120 simulated seconds.
pub(crate) const CHAOS: Span = Span::seconds(100);
/// The time limit for healing. It leaves ample room for elections, retry backoff and the final re-read.
pub(super) const HEAL: Span = Span::seconds(60);
/// With default timeouts, a member that crashes at the end of the chaos blocks its consumer group for one session
/// timeout of 45 s, or for two if the coordinator keeps changing.
const DEAD_MEMBER: Span = Span::seconds(90);
/// Most kinds of fault begin only after this time, so that the cluster can form.
pub(crate) const QUIET_START: Span = Span::seconds(5);
/// The minimum number of Raft groups in a run, including the metadata group.
pub(crate) const GROUPS_MIN: u64 = 12;
/// The records per request of every run's first producer, and its mean pause.
pub(crate) const FIRST_RECORDS: u64 = 10;
pub(crate) const FIRST_PAUSE: Span = Span::milliseconds(400);
/// All faults end at least this long before the chaos does.
pub(crate) const LAST_END: Span = Span::milliseconds(500);

/// The number of nodes, and the number of sites (nodes and clients) that faults may target.
struct Sites {
    nodes: usize,
    all: usize,
}

impl Plan {
    /// The whole plan of a seed. See [`Plan::of_seed`] for the one that the commands run.
    pub fn draw(seed: u64) -> Self {
        Self::draw_with(seed, &Swarm::default())
    }

    /// The whole plan of a seed with these kinds of damage to disks.
    pub fn draw_with(seed: u64, swarm: &Swarm) -> Self {
        Self::draw_at_pace(seed, swarm, draw_slowness(seed))
    }

    pub(super) fn draw_at_pace(seed: u64, swarm: &Swarm, slowness: u64) -> Self {
        let shape = Shape::draw(seed);
        let (mut plan, is_fault_free) = Self::draw_sized(seed, shape.map(|shape| shape.nodes));
        if !is_fault_free {
            plan.add_disk_faults(&shape.map_or_else(|| swarm.clone(), |shape| shape.restrict(swarm)));
        }
        if let Some(shape) = shape {
            plan.make_elastic(shape);
        }
        let has_disaster = plan.faults.iter().any(|fault| fault.fault.loses_records());
        let fits = |kind: WorkloadKind| kind.survives_disaster || !has_disaster;
        let incompatible_client = |plan: &Self| plan.workload.lines().position(|(kind, ..)| !fits(kind));
        while let Some(line) = incompatible_client(&plan) {
            plan = plan.without_client(1 + line).expect("required workloads survive a disaster");
        }
        let shared = &mut Rng::new(seed, "plan late workload", 0, 0);
        plan.workload.draw(seed, shared, |kind| !kind.drawn_before_faults && fits(kind));
        // No producer expiry with a disaster, because the surviving replicas may forget producers early.
        if !has_disaster && plan.agreed_time().is_exact() {
            plan.configuration.producers_expire = draw_expiry(seed);
        }
        plan.rare = draw_rare(seed);
        plan.configuration.racks = *Rng::new(seed, "plan racks", 0, 0).pick(&[0, 0, 0, 2, 3, 5]);
        plan.configuration.intruder = Rng::new(seed, "plan intruder", 0, 0).below(3) == 0;
        let may_fill_disks = !is_fault_free && swarm.kinds.contains(&DiskFaultKind::FullDisk);
        Workload::tune(&mut plan, Tuning { slowness, may_fill_disks });
        plan.draw_default_timeouts();
        if let Some(shape) = shape {
            plan.draw_removal_while_isolated(shape);
        }
        plan
    }

    /// Uses the default timeouts in a third of the seeds in which the SDK joins consumer groups.
    fn draw_default_timeouts(&mut self) {
        if self.workload.lines().any(|(_, _, line)| line.joins_group_with_sdk())
            && Rng::new(self.seed, "plan default timeouts", 0, 0).below(3) == 0
        {
            self.configuration = Configuration {
                default_timeouts: true,
                producers_expire: None,
                checkpoint_interval: Span::seconds(CHECKPOINT_INTERVAL.as_secs()),
                preferred_leader_after: Span::seconds(PREFERRED_LEADER_AFTER.as_secs()),
                ..self.configuration
            };
            self.heal += DEAD_MEMBER;
        }
    }

    /// The part of a seed's plan that real machines can run. `nodes` overrides the cluster size.
    ///
    /// Clients are not slowed down, because less traffic would not shorten a real-time run.
    pub fn draw_real(seed: u64, nodes: Option<usize>) -> Self {
        let (mut plan, _) = Self::draw_sized(seed, nodes);
        let shared = &mut Rng::new(seed, "plan late workload", 0, 0);
        plan.workload.draw(seed, shared, |kind| !kind.drawn_before_faults);
        // Real nodes run without security.
        plan.workload.access_control.clear();
        // The cluster may be shared, so leave its configuration alone.
        plan.workload.config_changes.clear();
        plan.workload.administration.clear();
        // Their checks rely on the simulator's settings for compaction.
        plan.workload.mirrors.clear();
        plan.workload.applications.clear();
        // Real runs are few, so give each a consumer group, borrowed from another seed if necessary. Search in steps of
        // 1,000 seeds, so that neighbouring seeds do not borrow the same group.
        let mut groups = (seed..).step_by(1_000).map(|seed| MemberPlan::draw(seed, shared));
        plan.workload.members = groups.find(|members| !members.is_empty()).expect("some seed has a group");
        plan.workload.subscribers.clear();
        plan
    }

    /// Draws a plan with faults but no workload, for `nodes` nodes. External clients all share one network site.
    pub fn draw_for_others(seed: u64, nodes: usize) -> Self {
        Self::draw_with_workload(seed, Some(nodes), |_, _| Workload::default()).0
    }

    /// Draws a plan without disk damage. Also returns whether the seed is free of faults.
    fn draw_sized(seed: u64, nodes: Option<usize>) -> (Self, bool) {
        Self::draw_with_workload(seed, nodes, draw_workload)
    }

    fn draw_with_workload(seed: u64, nodes: Option<usize>, workload: impl Fn(u64, usize) -> Workload) -> (Self, bool) {
        let mut shape = Rng::new(seed, "plan shape", 0, 0);
        let drawn = match shape.below(100) {
            0..=2 => 1,
            3..=62 => 3,
            63..=72 => 4,
            _ => 5,
        };
        let nodes = nodes.unwrap_or(drawn);
        let is_fault_free = shape.below(100) < 3;
        let voters = if nodes == 5 && shape.coin() { 5 } else { nodes.min(3) };
        let mut plan = Self {
            seed,
            nodes: (0..nodes).map(|node| draw_node(seed, node, node < voters)).collect(),
            configuration: draw_configuration(seed),
            elastic: None,
            network: draw_network(seed),
            workload: workload(seed, nodes),
            behaviour: super::Behaviour::default(),
            checks: super::Checks::All,
            budget: DiskBudget::default(),
            rare: RareSites::default(),
            small: SmallLimits::default(),
            focus: None,
            chaos: CHAOS,
            heal: HEAL,
            faults: Vec::new(),
        };
        let sites = Sites { nodes, all: plan.sites() };
        plan.network.delays = draw_slow_paths(seed, &sites);
        if !is_fault_free {
            plan.faults = draw_faults(seed, &sites);
        }
        (plan, is_fault_free)
    }
}

fn draw_node(seed: u64, node: usize, voter: bool) -> NodePlan {
    let mut rng = Rng::new(seed, "plan node", node, 0);
    let year: i64 = 365 * 86_400_000;
    NodePlan {
        voter,
        joins: None,
        returns: None,
        host: None,
        disk: DiskSpeed {
            operation: Span::microseconds(*rng.pick(&[20, 50, 100, 500])),
            sync: Span::microseconds(*rng.pick(&[200, 500, 2_000, 10_000])),
            bytes_per_microsecond: *rng.pick(&[100, 500, 2_000]),
            depth: *rng.pick(&[1, 4, 16]),
            sector_bytes: *rng.pick(&[512, 4_096]),
        },
        power: *rng.pick(&PowerMode::ALL),
        wall_offset_milliseconds: *rng.pick(&[0, 0, 0, 40, -700, 90_000, -3_600_000, 7 * year, -40 * year]),
        wall_drift_ppm: *rng.pick(&[0, 0, 50, -200]),
        monotonic_rate_ppm: *rng.pick(&[0, 0, 100, -100, 20_000, -20_000]),
        turns: TurnCost {
            turn: Span::microseconds(*rng.pick(&[2, 10, 50])),
            input: Span::microseconds(*rng.pick(&[1, 3, 20])),
            inputs_max: *rng.pick(&[1, 32, 1_000, 10_000, 10_000]),
        },
    }
}

fn draw_configuration(seed: u64) -> Configuration {
    let mut rng = Rng::new(seed, "plan configuration", 0, 0);
    // Small files and budgets make runs fill and recycle WAL files.
    let wal_file_bytes = *rng.pick(&[64 << 10, 256 << 10, 256 << 10, 1 << 20, 8 << 20]);
    Configuration {
        request_bytes: None,
        wal_file_bytes,
        segment_bytes: *rng.pick(&[256 << 10, 1 << 20, 16 << 20]),
        wal_budget_bytes: *rng.pick(&[8, 8, 12, 64]) * wal_file_bytes,
        // Frequent checkpoints are slow, so only a few runs have them.
        checkpoint_interval: Span::milliseconds(
            *rng.pick(&[300, 2_000, 2_000, 10_000, 10_000, 10_000, 60_000, 60_000]),
        ),
        // The default limit would exceed all the data that a run writes.
        checkpoint_tail_bytes: *rng.pick(&[16 << 10, 64 << 10, 256 << 10, 2 << 20]),
        preferred_leader_after: Span::seconds(*rng.pick(&[2, 2, 15])),
        producers_expire: None,
        offsets_expire: None,
        security: false,
        racks: 0,
        intruder: false,
        calm: false,
        default_timeouts: false,
        election_timeout: Configuration::ELECTION_TIMEOUT,
        peer_down_after: Configuration::PEER_DOWN_AFTER,
    }
}

fn draw_delay(rng: &mut Rng) -> Delay {
    match rng.below(4) {
        0 => Delay::Constant(Span::microseconds(*rng.pick(&[50, 300, 5_000]))),
        1 => Delay::Exponential {
            least: Span::microseconds(50),
            mean: Span::microseconds(*rng.pick(&[200, 1_000, 10_000])),
        },
        2 => Delay::HeavyTail { least: Span::microseconds(100), most: Span::milliseconds(*rng.pick(&[20, 200, 800])) },
        _ => Delay::Bimodal {
            fast: Span::microseconds(200),
            slow: Span::milliseconds(*rng.pick(&[5, 50, 300])),
            chance: Chance::percent(*rng.pick(&[1, 5])),
        },
    }
}

fn draw_network(seed: u64) -> NetworkPlan {
    let mut rng = Rng::new(seed, "plan network", 0, 0);
    NetworkPlan {
        quality: PathQuality {
            delay: draw_delay(&mut rng),
            loss: Chance(*rng.pick(&[0, 0, 100, 2_000])),
            fragment: Chance(*rng.pick(&[0, 1_000, 20_000, 200_000])),
            bytes_per_microsecond: *rng.pick(&[12, 125, 1_250]),
        },
        delays: Vec::new(),
        sockets: SocketLimits {
            buffer_bytes: *rng.pick(&[16 << 10, 64 << 10, 256 << 10, 4 << 20]),
            give_up: (Span::seconds(2), Span::seconds(*rng.pick(&[5, 15]))),
            dial_timeout: Span::seconds(*rng.pick(&[1, 3, 10])),
        },
    }
}

fn draw_slow_paths(seed: u64, sites: &Sites) -> Vec<SlowPath> {
    let mut rng = Rng::new(seed, "plan slow paths", 0, 0);
    if sites.nodes < 2 || rng.below(3) > 0 {
        return Vec::new();
    }
    let way = pair(&mut rng, sites.nodes).expect("there are two nodes");
    vec![SlowPath { way, delay: draw_delay(&mut rng) }]
}

fn draw_workload(seed: u64, nodes: usize) -> Workload {
    let mut rng = Rng::new(seed, "plan workload", 0, 0);
    let mut topics = Vec::new();
    let mut partitions = 0;
    let replicas_max = nodes.min(5) as u64;
    // A separate stream keeps the other draws unchanged.
    let mut growth = Rng::new(seed, "plan growth", 0, 0);
    while partitions + 1 < GROUPS_MIN {
        let count = rng.range(1, 6);
        let first = if growth.below(4) == 0 { growth.range(1, count) } else { count };
        partitions += count;
        // Most topics have enough replicas to survive the loss of a node.
        let replicas = if rng.below(4) == 0 { rng.range(1, replicas_max) } else { replicas_max.min(3) };
        topics.push(TopicPlan {
            name: format!("topic-{}", topics.len()),
            partitions: u32::try_from(count).expect("a small drawn number fits into u32"),
            first: u32::try_from(first).expect("a small drawn number fits into u32"),
            replicas: u32::try_from(replicas).expect("a small drawn number fits into u32"),
        });
    }
    let mut workload = Workload { topics, ..Workload::default() };
    workload.draw(seed, &mut rng, |kind| kind.drawn_before_faults);
    workload
}

/// In half of the seeds, producers expire during the run. The timeout exceeds any batch's time in flight.
fn draw_expiry(seed: u64) -> Option<Span> {
    Rng::new(seed, "plan expiry", 0, 0).coin().then_some(Span::seconds(40))
}

/// The factor by which clients are slowed down. Bugs depend more on faults than on traffic, and light runs test more
/// faults per hour. Some seeds keep the full load.
fn draw_slowness(seed: u64) -> u64 {
    *Rng::new(seed, "plan slowness", 0, 0).pick(&[1, 8, 8, 8, 16, 16])
}

fn draw_rare(seed: u64) -> RareSites {
    let mut rng = Rng::new(seed, "plan rare sites", 0, 0);
    Rare::ALL.iter().copied().filter(|_| rng.below(5) == 0).collect()
}

impl ClientKind {
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        if rng.below(3) == 0 { Self::Raw } else { Self::Sdk }
    }
}

/// The kinds of fault that a seed may have, each with its own random stream.
#[derive(Clone, Copy)]
enum Kind {
    CrashOne,
    CrashAll,
    Aimed,
    Shutdown,
    Pause,
    SlowNode,
    SlowDisk,
    DiskStall,
    SyncError,
    BrokenDisk,
    CutPair,
    Isolate,
    Split,
    CutOneWay,
    Bridge,
    Clog,
    Loss,
    Reset,
    ClockJump,
}

const KINDS: [(Kind, &str); 19] = [
    (Kind::CrashOne, "plan crash one"),
    (Kind::CrashAll, "plan crash all"),
    (Kind::Aimed, "plan aimed"),
    (Kind::Shutdown, "plan shutdown"),
    (Kind::Pause, "plan pause"),
    (Kind::SlowNode, "plan slow node"),
    (Kind::SlowDisk, "plan slow disk"),
    (Kind::DiskStall, "plan disk stall"),
    (Kind::SyncError, "plan sync error"),
    (Kind::BrokenDisk, "plan broken disk"),
    (Kind::CutPair, "plan cut pair"),
    (Kind::Isolate, "plan isolate"),
    (Kind::Split, "plan split"),
    (Kind::CutOneWay, "plan cut one way"),
    (Kind::Bridge, "plan bridge"),
    (Kind::Clog, "plan clog"),
    (Kind::Loss, "plan loss"),
    (Kind::Reset, "plan reset"),
    (Kind::ClockJump, "plan clock jump"),
];

fn draw_faults(seed: u64, sites: &Sites) -> Vec<TimedFault> {
    let mut faults = Vec::new();
    for (kind, name) in KINDS {
        let mut rng = Rng::new(seed, name, 0, 0);
        // Enable a third of the kinds per seed: with all of them at once, a cluster does little but recover.
        if rng.below(3) > 0 {
            continue;
        }
        let mean = Span::seconds(*rng.pick(&[4, 10, 25]));
        let mut at = if rng.below(4) == 0 { Span::ZERO } else { QUIET_START } + rng.exponential(mean);
        while at < CHAOS - Span::seconds(5) {
            if let Some(fault) = draw_fault(kind, &mut rng, sites, CHAOS - LAST_END - at) {
                faults.push(TimedFault { at, fault });
            }
            at += Span::milliseconds(1) + rng.exponential(mean);
        }
    }
    faults.sort_by_key(|fault| fault.at);
    faults
}

/// Draws a fault that ends within `left`. `None` if the cluster is too small for this kind.
fn draw_fault(kind: Kind, rng: &mut Rng, sites: &Sites, left: Span) -> Option<Fault> {
    let node = rng.index(sites.nodes);
    let crash_kind = if rng.coin() { CrashKind::Process } else { CrashKind::Power };
    let short = rng.exponential(Span::milliseconds(800)).min(left);
    let long = rng.heavy_tail(Span::milliseconds(500), Span::seconds(20)).min(left);
    let fault = match kind {
        Kind::CrashOne => Fault::Crash { nodes: vec![node], kind: crash_kind, down: long },
        Kind::CrashAll => {
            let mut nodes: Vec<usize> = (0..sites.nodes).collect();
            if sites.nodes > 2 && rng.below(3) == 0 {
                // Spare one node, as if it had a separate power supply.
                nodes.remove(node);
            }
            Fault::Crash {
                nodes,
                kind: if rng.below(4) == 0 { CrashKind::Process } else { CrashKind::Power },
                down: short,
            }
        }
        Kind::Aimed => {
            let moments = [
                Moment::WalWritten,
                Moment::WalWritten,
                Moment::WalSynced,
                Moment::VoteWritten,
                Moment::VoteSynced,
                Moment::OtherDone,
                Moment::AnyBegun,
            ];
            let moment = *rng.pick(&moments);
            let is_vote = matches!(moment, Moment::VoteWritten | Moment::VoteSynced);
            Fault::Aimed {
                node,
                moment: Aim::Disk(moment),
                cuts: false,
                // Votes are rare, so crash at the first vote, and keep the trigger armed for longer.
                count: if is_vote {
                    1
                } else {
                    u32::try_from(rng.range(1, 20)).expect("a small drawn number fits into u32")
                },
                kind: if rng.below(4) == 0 { CrashKind::Process } else { CrashKind::Power },
                down: short,
                within: Span::seconds(if is_vote { 30 } else { 5 }).min(left - short),
            }
        }
        Kind::Shutdown => Fault::Shutdown { node, down: short },
        Kind::Pause => Fault::Pause { node, lasting: long },
        Kind::SlowNode => Fault::SlowNode { node, factor: *rng.pick(&[10, 100, 1_000]), lasting: long },
        Kind::SlowDisk => Fault::SlowDisk { node, factor: *rng.pick(&[10, 100, 1_000]), lasting: long },
        Kind::DiskStall => {
            // Occasionally match the longest stalls seen on real disks.
            let most = Span::seconds(if rng.below(8) == 0 { 60 } else { 10 });
            Fault::DiskStall { node, lasting: rng.heavy_tail(Span::milliseconds(100), most).min(left) }
        }
        Kind::SyncError => {
            let within = Span::seconds(5).min(left);
            Fault::Disk { node, fault: DiskFault::SyncError { within, draw: rng.next_u64() } }
        }
        Kind::BrokenDisk => {
            let (read_only, after) = (rng.coin(), *rng.pick(&[0, 12, 12, 60]));
            let lasting = if after > 0 { (long + Span::seconds(5)).min(left) } else { long };
            Fault::Disk { node, fault: DiskFault::Broken { read_only, after, lasting } }
        }
        Kind::CutPair => {
            let (a, b) = pair(rng, sites.nodes)?;
            Fault::Cut { ways: both(&[(a, b)]), lasting: long }
        }
        Kind::Isolate => {
            // Half of the time, clients can still reach the isolated node.
            let others = if rng.coin() { sites.nodes } else { sites.all };
            let pairs: Vec<(usize, usize)> =
                (0..others).filter(|other| *other != node).map(|other| (node, other)).collect();
            if pairs.is_empty() {
                return None;
            }
            let ways = match rng.below(3) {
                0 => pairs,
                1 => pairs.into_iter().map(|(a, b)| (b, a)).collect(),
                _ => both(&pairs),
            };
            Fault::Cut { ways, lasting: long }
        }
        Kind::Split => {
            // Clients are assigned to a side too.
            let sides: Vec<bool> = (0..sites.all).map(|_| rng.coin()).collect();
            let pairs: Vec<(usize, usize)> = (0..sites.all)
                .flat_map(|a| (a + 1..sites.all).map(move |b| (a, b)))
                .filter(|(a, b)| sides[*a] != sides[*b] && *a < sites.nodes)
                .collect();
            if pairs.is_empty() {
                return None;
            }
            Fault::Cut { ways: both(&pairs), lasting: long }
        }
        Kind::CutOneWay => {
            let (a, b) = pair(rng, sites.nodes)?;
            Fault::Cut { ways: vec![(a, b)], lasting: long }
        }
        Kind::Bridge => {
            // Split the nodes into two halves, with one node that still reaches both.
            if sites.nodes < 3 {
                return None;
            }
            let others: Vec<usize> = (0..sites.nodes).filter(|other| *other != node).collect();
            let (left_half, right_half) = others.split_at(1 + rng.index(others.len() - 1));
            let pairs: Vec<(usize, usize)> =
                left_half.iter().flat_map(|a| right_half.iter().map(move |b| (*a, *b))).collect();
            Fault::Cut { ways: both(&pairs), lasting: long }
        }
        Kind::Clog => {
            let mut ways: Vec<(usize, usize)> = (0..sites.all)
                .flat_map(|a| (0..sites.all).map(move |b| (a, b)))
                .filter(|(a, b)| a != b && (*a < sites.nodes || *b < sites.nodes))
                .collect();
            rng.shuffle(&mut ways);
            let most = ways.len().min(8);
            if most == 0 {
                return None;
            }
            ways.truncate(1 + rng.index(most));
            Fault::Clog { ways, lasting: short }
        }
        Kind::Loss => {
            let (a, b) = pair(rng, sites.nodes)?;
            let percent = *rng.pick(&[1, 10, 40]);
            Fault::Loss { ways: both(&[(a, b)]), loss: Chance::percent(percent), lasting: long }
        }
        Kind::Reset => {
            let other = rng.index(sites.all);
            if other == node {
                return None;
            }
            Fault::Reset { a: node, b: other }
        }
        Kind::ClockJump => {
            let year: i64 = 365 * 86_400_000;
            let jumps = [1_000, -1_000, 60_000, -60_000, 3_600_000, -3_600_000, year, -year, 30 * year, -30 * year];
            Fault::ClockJump { node, milliseconds: *rng.pick(&jumps) }
        }
    };
    Some(fault)
}

fn pair(rng: &mut Rng, nodes: usize) -> Option<(usize, usize)> {
    if nodes < 2 {
        return None;
    }
    let a = rng.index(nodes);
    Some((a, (a + 1 + rng.index(nodes - 1)) % nodes))
}

fn both(pairs: &[(usize, usize)]) -> Vec<(usize, usize)> {
    pairs.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]).collect()
}

#[cfg(test)]
mod tests {
    use kauri_core::limits::OFFSETS_RETENTION;

    use super::*;

    #[test]
    fn generated_plans_have_the_minimum_size_and_the_expected_mix() {
        let plans: Vec<Plan> = (0..2_000).map(Plan::draw).collect();
        let share = |wanted: fn(&Plan) -> bool| plans.iter().filter(|plan| wanted(plan)).count() * 100 / plans.len();
        assert!(plans.iter().all(|plan| plan.partitions() + 1 >= 12));
        assert!(plans.iter().all(|plan| matches!(plan.nodes.len(), 1 | 3..=5) || plan.elastic.is_some()));
        assert!(share(|plan| plan.nodes.len() == 1) <= 5);
        assert!(share(|plan| plan.faults.is_empty()) <= 5);
        assert!(share(|plan| plan.nodes.len() == 5) >= 20);
    }

    #[test]
    fn plans_whose_clocks_may_expire_offsets_have_no_committing_clients() {
        let leaping = (0..200).map(Plan::draw).filter(|plan| plan.agreed_time().may_leap(OFFSETS_RETENTION));
        let leaping: Vec<Workload> = leaping.map(|plan| plan.workload).collect();
        assert!(leaping.len() > 10);
        assert!(leaping.iter().all(|workload| workload.members.is_empty() && workload.offset_commits.is_empty()));
        let with_groups = (0..200).map(Plan::draw).filter(|plan| !plan.workload.members.is_empty());
        assert!(with_groups.count() > 60, "many seeds have a group");
    }

    #[test]
    fn producers_expire_in_some_seeds() {
        let with_expiry = (0..200).map(Plan::draw).filter(|plan| plan.configuration.producers_expire.is_some()).count();
        assert!((20..80).contains(&with_expiry), "{with_expiry}");
    }

    #[test]
    fn a_quarter_of_the_seeds_have_security_on() {
        let secure = (0..400).map(Plan::draw).filter(|plan| plan.configuration.security).count();
        assert!((75..125).contains(&secure), "{secure}");
    }

    #[test]
    fn real_and_simulated_runs_get_the_same_clients() {
        let plans: Vec<Plan> = (0..100).map(|seed| Plan::draw_real(seed, Some(3))).collect();
        for plan in &plans {
            assert_eq!(plan.to_string().parse().as_ref(), Ok(plan), "seed {} can be run", plan.seed);
        }
        let share = |wanted: fn(&Workload) -> bool| plans.iter().filter(|plan| wanted(&plan.workload)).count();
        assert_eq!(share(|clients| clients.members.len() > 1), plans.len());
        assert!(share(|clients| clients.members.iter().any(|member| member.client == ClientKind::Sdk)) > 10);
        assert!(share(|clients| clients.members.iter().any(|member| member.client == ClientKind::Raw)) > 10);
        assert!(share(|clients| !clients.offset_commits.is_empty()) > 30);
        assert!(share(|clients| !clients.compaction.is_empty()) > 30);
        assert!(share(|clients| !clients.retention.is_empty()) > 30);
        assert!(share(|clients| !clients.hostiles.is_empty()) > 30);
    }

    #[test]
    fn every_fault_ends_within_the_chaos() {
        for seed in kauri_core::testing::sample(0..500, 7) {
            let plan = Plan::draw(seed);
            for TimedFault { at, fault } in &plan.faults {
                assert!(*at + fault.lasting() <= plan.chaos, "seed {seed}: {fault} at {at}");
            }
        }
    }
}
