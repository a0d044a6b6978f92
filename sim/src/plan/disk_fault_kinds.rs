//! The faults that `--disk-faults` selects: disk damage, silent disk errors, and builds that cannot apply some entries.
//!
//! Unlike other faults, these are survived only through redundancy, which the plan's [`DiskBudget`] tracks. Invariant:
//! toggling a kind changes nothing else in a plan, except that damage raises replication factors.

use std::{collections::BTreeSet, str::FromStr};

use super::{
    CrashKind, DiskFault, DiskRegion, Fault, Plan, TimedFault, disaster,
    draw::{CHAOS, FIRST_PAUSE, FIRST_RECORDS, LAST_END, QUIET_START},
    limits::NODES_MAX,
    line::{Value, named_enum, plan_line},
};
use crate::{rng::Rng, time::Span};

named_enum! {
    /// A kind of fault that `--disk-faults` can select.
    pub enum DiskFaultKind {
        LateSyncError = "late-sync-error",
        FullDisk = "full-disk",
        SectorError = "sector-error",
        BitRot = "bit-rot",
        /// WAL payloads get flipped bits or unreadable sectors, and the node restarts.
        EntryRot = "entry-rot",
        MisdirectedWrite = "misdirected-write",
        MisdirectedRead = "misdirected-read",
        PhantomWrite = "phantom-write",
        StaleRead = "stale-read",
        Wipe = "wipe",
        Rollback = "rollback",
        /// Bit rot only in segments and their checksum files.
        SegmentRot = "segment-rot",
        /// For a while, some nodes run a build that cannot apply certain records.
        Poison = "poison",
        /// Bit rot in segments, at the same place on two nodes.
        TwinRot = "twin-rot",
        /// Bit rot in segments' last finished chunks, so late in the run that they are rarely read or written again.
        LateRot = "late-rot",
        /// An isolated node's log diverges, and some conflicting entries are damaged before it returns.
        ForkRot = "fork-rot",
        /// One or two WAL headers are damaged and the node restarts. With two it may have lost votes or
        /// acknowledgements.
        HeadRot = "head-rot",
        /// A majority of the disks is lost at once.
        Disaster = "disaster",
        /// Bit rot only in compacted files.
        CompactedRot = "compacted-rot",
        /// Several disks are restored from backups while all nodes are stopped.
        Restore = "restore",
    }
}

impl DiskFaultKind {
    /// The fault kinds drawn by default: all that Kauri is known to survive. The other kinds lose durable data
    /// silently, which is detected only if a peer that remembers the data reports it in time.
    pub const DRAWN: [Self; 14] = [
        Self::FullDisk,
        Self::SectorError,
        Self::BitRot,
        Self::EntryRot,
        Self::Wipe,
        Self::SegmentRot,
        Self::Poison,
        Self::TwinRot,
        Self::LateRot,
        Self::ForkRot,
        Self::HeadRot,
        Self::Disaster,
        Self::CompactedRot,
        Self::Restore,
    ];
}

plan_line! {
    /// The limit on disk damage in a run.
    #[derive(Copy, Default)]
    pub struct DiskBudget {
        /// How many nodes, or hosts, may lose votes or acknowledgements, in total over the run.
        pub disks: u32 [0..=NODES_MAX as u32] = Default(0),
        /// Whether damage may exceed the budget. Some partitions may then stop, but none may return wrong data.
        pub over: bool = Default(false),
    }
}

/// The kinds of disk fault that seeds may draw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Swarm {
    pub kinds: BTreeSet<DiskFaultKind>,
    /// One in this many seeds with disk damage is over budget; zero means none.
    pub one_over_budget_in: u64,
    /// If true, a seed injects every kind of disk fault, frequently. If false, it picks a third of the kinds.
    pub is_dense: bool,
}

impl Default for Swarm {
    fn default() -> Self {
        Self { kinds: DiskFaultKind::DRAWN.into_iter().collect(), one_over_budget_in: 4, is_dense: false }
    }
}

/// An unknown name of a kind of fault.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no kind of fault \"{0}\"; there are: {known}", known = DiskFaultKind::ALL.map(DiskFaultKind::name).join(", "))]
pub struct UnknownKind(String);

impl FromStr for Swarm {
    type Err = UnknownKind;

    /// Parses `all`, `none`, `default` or comma-separated names. The suffix `+over` puts all seeds over budget, and
    /// `+within` none.
    fn from_str(text: &str) -> Result<Self, UnknownKind> {
        let (kinds, one_over_budget_in) = match (text.strip_suffix("+over"), text.strip_suffix("+within")) {
            (Some(kinds), _) => (kinds, 1),
            (None, Some(kinds)) => (kinds, 0),
            (None, None) => (text, Self::default().one_over_budget_in),
        };
        let kinds = match kinds {
            "all" => DiskFaultKind::ALL.into_iter().collect(),
            "none" => BTreeSet::new(),
            "default" => Self::default().kinds,
            names => names
                .split(',')
                .map(|name| DiskFaultKind::parse(name).ok_or_else(|| UnknownKind(name.to_owned())))
                .collect::<Result<_, _>>()?,
        };
        Ok(Self { kinds, one_over_budget_in, is_dense: false })
    }
}

impl Plan {
    /// Draws the disk faults, and sets the replication factors and damage budget that they need.
    pub(super) fn add_disk_faults(&mut self, swarm: &Swarm) {
        let mut faults = Vec::new();
        for kind in &swarm.kinds {
            faults.extend(self.draw_disk_faults(*kind, swarm.is_dense));
        }
        // Full disks and poisoned builds damage no data.
        let is_damage: fn(&TimedFault) -> bool = |fault| {
            !matches!(
                fault.fault,
                Fault::Disk { fault: DiskFault::Full { .. }, .. }
                    | Fault::Poison { .. }
                    | Fault::Disaster { .. }
                    | Fault::Restore { .. }
            )
        };
        let needs_copies = self.resolve_disaster_conflicts(&mut faults, is_damage);
        // Only now, because these crashes are no damage. Of disks that fill at once, the last one's node restarts.
        for (number, together) in faults.chunk_by(|one, next| one.at == next.at).enumerate() {
            if let Some(TimedFault { at, fault: Fault::Disk { node, fault: DiskFault::Full { lasting, .. } } }) =
                together.last()
            {
                let restarts = self.draw_restarts(*node, *at, *lasting, number);
                self.faults.extend(restarts);
            }
        }
        self.faults.extend(faults);
        // The sort is stable, so simultaneous faults of other kinds keep their order.
        self.faults.sort_by_key(|fault| fault.at);
        if !needs_copies {
            return;
        }
        let nodes = u32::try_from(self.nodes.len()).expect("the node count fits into u32");
        for topic in &mut self.workload.topics {
            topic.replicas = topic.replicas.max(nodes.min(3));
        }
        let voters =
            u32::try_from(self.nodes.iter().filter(|node| node.voter).count()).expect("the node count fits into u32");
        let fewest = self.workload.topics.iter().map(|topic| topic.replicas).fold(voters, u32::min);
        let mut rng = Rng::new(self.seed, "plan disk budget", 0, 0);
        // Faults that erase node state exceed the budget only with `+over`: no node might be left to report the loss.
        let loses_nodes =
            self.faults.iter().any(|fault| matches!(&fault.fault, Fault::Disk { fault, .. } if fault.may_lose_node()));
        let one_in = if loses_nodes && swarm.one_over_budget_in > 1 { 0 } else { swarm.one_over_budget_in };
        let over = one_in > 0 && rng.below(one_in) == 0;
        self.budget = DiskBudget { disks: (fewest - 1) / 2, over };
    }

    /// In half of the cases, crashes a node several times while its disk is full. The first starts use up its spare files.
    fn draw_restarts(&self, node: usize, from: Span, lasting: Span, number: usize) -> Vec<TimedFault> {
        let mut rng = Rng::new(self.seed, "plan restarts on a full disk", node, number);
        let count = if rng.coin() { rng.range(2, 6) } else { 0 };
        let draw = |_| {
            let at = rng.span(from, from + lasting);
            let kind = *rng.pick(&[CrashKind::Process, CrashKind::Power]);
            let down = rng.exponential(Span::milliseconds(200)).min(from + lasting - at);
            TimedFault { at, fault: Fault::Crash { nodes: vec![node], kind, down } }
        };
        (0..count).map(draw).collect()
    }

    fn draw_disk_faults(&self, kind: DiskFaultKind, is_dense: bool) -> Vec<TimedFault> {
        let mut rng = Rng::new(self.seed, "plan media", 0, kind as usize);
        let mut faults = Vec::new();
        if rng.below(3) > 0 && !is_dense {
            return faults;
        }
        if kind == DiskFaultKind::LateRot {
            return self.draw_late_rot(&mut rng);
        }
        if kind == DiskFaultKind::Restore {
            return vec![disaster::draw_restore(&mut rng, self.nodes.len())];
        }
        if kind == DiskFaultKind::Disaster {
            return disaster::draw(&mut rng, self.nodes.len()).into_iter().collect();
        }
        let mean = Span::seconds(*rng.pick(if is_dense { &[3, 5, 8] } else { &[8, 20, 40] }));
        let mut at = QUIET_START + rng.exponential(mean);
        while at < CHAOS - Span::seconds(10) {
            if kind == DiskFaultKind::Poison {
                faults.push(TimedFault { at, fault: draw_poison(&mut rng, self.nodes.len(), at) });
                at += Span::seconds(5) + rng.exponential(mean);
                continue;
            }
            if kind == DiskFaultKind::ForkRot {
                faults.extend(draw_fork(&mut rng, self.nodes.len(), at));
                at += Span::seconds(5) + rng.exponential(mean);
                continue;
            }
            let node = rng.index(self.nodes.len());
            let fault = draw_fault(kind, &mut rng, CHAOS - LAST_END - at);
            if kind == DiskFaultKind::FullDisk && rng.coin() {
                // Equal disks with the same data fill up at the same time.
                let others = (0..self.nodes.len()).filter(|other| *other != node);
                faults.extend(others.map(|node| TimedFault { at, fault: Fault::Disk { node, fault: fault.clone() } }));
            }
            faults.push(TimedFault { at, fault: Fault::Disk { node, fault } });
            if matches!(kind, DiskFaultKind::EntryRot | DiskFaultKind::HeadRot) {
                // Restart the node, or its caches would hide the damage.
                let down = rng.exponential(Span::milliseconds(800)).min(CHAOS - LAST_END - at);
                let crash = Fault::Crash { nodes: vec![node], kind: CrashKind::Process, down };
                faults.push(TimedFault { at, fault: crash });
            }
            at += Span::milliseconds(1) + rng.exponential(mean);
        }
        faults
    }

    /// Draws one late bit rot fault per node.
    fn draw_late_rot(&self, rng: &mut Rng) -> Vec<TimedFault> {
        let draw = |node| {
            let bits = u32::try_from(rng.range(1, 3)).expect("a small drawn number fits into u32");
            let fault = DiskFault::BitRot { place: DiskRegion::LastChunk, bits, draw: rng.next_u64() };
            TimedFault { at: CHAOS - rng.span(LAST_END, Span::seconds(3)), fault: Fault::Disk { node, fault } }
        };
        (0..self.nodes.len()).map(draw).collect()
    }
}

/// Isolates a node, so that its new entries conflict with the majority's. Just before the cut ends, one side restarts
/// with some of the conflicting payloads damaged.
fn draw_fork(rng: &mut Rng, nodes: usize, at: Span) -> Vec<TimedFault> {
    let node = rng.index(nodes);
    let others: Vec<usize> = (0..nodes).filter(|other| *other != node).collect();
    if others.is_empty() {
        return Vec::new();
    }
    let ways = others.iter().flat_map(|other| [(node, *other), (*other, node)]).collect();
    // Long enough to elect a new leader, and short enough that most new entries are not checkpointed yet.
    let lasting = rng.span(Span::seconds(2), Span::seconds(6));
    let crashed = if rng.coin() { vec![node] } else { others };
    let damaged = *rng.pick(&crashed);
    let bits = u32::try_from(rng.range(4, 12)).expect("a small drawn number fits into u32");
    let rot = DiskFault::BitRot { place: DiskRegion::Forks, bits, draw: rng.next_u64() };
    let crash_at = at + lasting - Span::milliseconds(50);
    let down = rng.span(Span::milliseconds(50), Span::milliseconds(300));
    vec![
        TimedFault { at, fault: Fault::Cut { ways, lasting } },
        TimedFault { at: crash_at, fault: Fault::Disk { node: damaged, fault: rot } },
        TimedFault { at: crash_at, fault: Fault::Crash { nodes: crashed, kind: CrashKind::Process, down } },
    ]
}

/// Makes one, two or all nodes unable to apply the records produced around `at`.
fn draw_poison(rng: &mut Rng, nodes: usize, at: Span) -> Fault {
    let lasting = rng.heavy_tail(Span::seconds(2), Span::seconds(40)).min(CHAOS - LAST_END - at);
    let first = rng.index(nodes);
    let count = *rng.pick(&[1, 1, 2, nodes]);
    let nodes = (0..count.min(nodes)).map(|next| (first + next) % nodes).collect();
    // Approximately the first producer's record number at that time.
    let current_record = at.0 / FIRST_PAUSE.0 * FIRST_RECORDS * 9 / 10;
    let number = u32::try_from(current_record + rng.below(300)).expect("a record number fits into u32");
    Fault::Poison { nodes, number, lasting }
}

fn draw_fault(kind: DiskFaultKind, rng: &mut Rng, left: Span) -> DiskFault {
    let place = *rng.pick(&[
        DiskRegion::Any,
        DiskRegion::Wal,
        DiskRegion::Wal,
        DiskRegion::Log,
        DiskRegion::Log,
        DiskRegion::Checksums,
    ]);
    let within = Span::seconds(10).min(left);
    let down = rng.exponential(Span::milliseconds(800)).min(left);
    let lasting = rng.heavy_tail(Span::seconds(1), Span::seconds(30)).min(left);
    let draw = rng.next_u64();
    match kind {
        DiskFaultKind::LateSyncError => DiskFault::LateSyncError { within, draw },
        DiskFaultKind::FullDisk => DiskFault::Full { room: *rng.pick(&[0, 5_000, 200_000, 2_000_000]), lasting },
        DiskFaultKind::SectorError => DiskFault::SectorError {
            place,
            sectors: u32::try_from(rng.range(1, 4)).expect("a small drawn number fits into u32"),
            draw,
        },
        DiskFaultKind::BitRot => DiskFault::BitRot {
            place,
            bits: u32::try_from(rng.range(1, 6)).expect("a small drawn number fits into u32"),
            draw,
        },
        DiskFaultKind::EntryRot => {
            let hits = u32::try_from(rng.range(1, 12)).expect("a small drawn number fits into u32");
            if rng.coin() {
                DiskFault::BitRot { place: DiskRegion::Entries, bits: hits, draw }
            } else {
                DiskFault::SectorError { place: DiskRegion::Entries, sectors: hits, draw }
            }
        }
        DiskFaultKind::SegmentRot => DiskFault::BitRot {
            place: *rng.pick(&[DiskRegion::Log, DiskRegion::Log, DiskRegion::Checksums]),
            bits: u32::try_from(rng.range(1, 6)).expect("a small drawn number fits into u32"),
            draw,
        },
        DiskFaultKind::CompactedRot => DiskFault::BitRot {
            place: DiskRegion::Compacted,
            bits: u32::try_from(rng.range(1, 3)).expect("a small drawn number fits into u32"),
            draw,
        },
        DiskFaultKind::TwinRot => DiskFault::TwinRot {
            bits: u32::try_from(rng.range(1, 3)).expect("a small drawn number fits into u32"),
            draw,
        },
        DiskFaultKind::HeadRot if rng.coin() => DiskFault::BitRot { place: DiskRegion::Headers, bits: 1, draw },
        DiskFaultKind::HeadRot => DiskFault::HeadRot { draw },
        DiskFaultKind::Poison
        | DiskFaultKind::LateRot
        | DiskFaultKind::ForkRot
        | DiskFaultKind::Disaster
        | DiskFaultKind::Restore => {
            unreachable!("these kinds of faults have their own generators")
        }
        DiskFaultKind::MisdirectedWrite => DiskFault::MisdirectedWrite { place, within, draw },
        DiskFaultKind::MisdirectedRead => DiskFault::MisdirectedRead { place, within, draw },
        DiskFaultKind::PhantomWrite => DiskFault::PhantomWrite { place, within, draw },
        DiskFaultKind::StaleRead => DiskFault::StaleRead { place, within, draw },
        DiskFaultKind::Wipe => DiskFault::Wipe { down },
        DiskFaultKind::Rollback => {
            let age = rng.exponential(Span::seconds(5)).min(left - down);
            DiskFault::Rollback { age, down }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switching_a_kind_on_leaves_all_other_faults_as_they_were() {
        let none: Swarm = "none".parse().unwrap();
        let rot: Swarm = "bit-rot,wipe".parse().unwrap();
        let mut drawn = 0;
        for seed in 0..60 {
            let without = Plan::draw_with(seed, &none);
            let mut with = Plan::draw_with(seed, &rot);
            let is_media = |fault: &TimedFault| {
                matches!(fault.fault, Fault::Disk { fault: DiskFault::BitRot { .. } | DiskFault::Wipe { .. }, .. })
            };
            drawn += with.faults.iter().filter(|fault| is_media(fault)).count();
            with.faults.retain(|fault| !is_media(fault));
            assert_eq!(with.faults, without.faults, "seed {seed}");
            assert_eq!(with.nodes, without.nodes);
        }
        assert!(drawn > 60, "{drawn}");
    }

    #[test]
    fn poison_faults_are_drawn_and_round_trip() {
        let swarm: Swarm = "poison".parse().unwrap();
        let mut sizes = BTreeSet::new();
        for seed in 0..60 {
            let plan = Plan::draw_with(seed, &swarm);
            for TimedFault { at, fault } in &plan.faults {
                let Fault::Poison { nodes, number, lasting } = fault else { continue };
                sizes.insert(nodes.len());
                let first = &plan.workload.producers[0];
                let sent = |at: Span| at.0 / first.pause.0 * first.records;
                let (begin, end) = (sent(*at) * 8 / 10, sent(*at) + 300);
                assert!(
                    (begin..end).contains(&u64::from(*number)),
                    "at {at}, poison record {number} is outside the range of the first producer"
                );
                assert!(*at + *lasting < plan.chaos && nodes.iter().all(|node| *node < plan.nodes.len()));
            }
            assert_eq!(plan.budget, DiskBudget::default(), "no disk loses anything");
            assert_eq!(plan.to_string().parse(), Ok(plan));
        }
        assert!(sizes.contains(&1) && sizes.contains(&3), "{sizes:?}");
    }

    #[test]
    fn late_rot_hits_finished_chunks_near_the_end_of_the_chaos() {
        let swarm: Swarm = "late-rot+within".parse().unwrap();
        let mut drawn = 0;
        for seed in 0..60 {
            let plan = Plan::draw_with(seed, &swarm);
            for TimedFault { at, fault } in &plan.faults {
                let Fault::Disk { fault: DiskFault::BitRot { place, .. }, .. } = fault else { continue };
                assert!(*place == DiskRegion::LastChunk && *at + Span::seconds(3) >= plan.chaos && *at < plan.chaos);
                drawn += 1;
            }
        }
        assert!(drawn > 20, "{drawn}");
    }

    #[test]
    fn conflicting_entries_are_damaged_before_the_cut_ends() {
        let swarm: Swarm = "fork-rot+within".parse().unwrap();
        let mut crashed = BTreeSet::new();
        for seed in 0..100 {
            let plan = Plan::draw_with(seed, &swarm);
            let faults = &plan.faults;
            for TimedFault { at, fault } in faults {
                let Fault::Disk { node, fault: DiskFault::BitRot { .. } } = fault else { continue };
                let is_cut = faults.iter().any(
                    |cut| matches!(&cut.fault, Fault::Cut { lasting, .. } if cut.at < *at && cut.at + *lasting > *at),
                );
                let crash = faults.iter().find_map(|crash| {
                    let Fault::Crash { nodes, .. } = &crash.fault else { return None };
                    (crash.at == *at && nodes.contains(node)).then_some(nodes.len())
                });
                crashed.insert(crash.expect("a crash follows the damage, to clear the caches"));
                assert!(is_cut, "seed {seed}");
            }
        }
        assert!(crashed.contains(&1) && crashed.contains(&2), "{crashed:?}");
    }

    #[test]
    fn a_plan_with_damage_has_copies_and_a_budget() {
        let swarm: Swarm = "all+within".parse().unwrap();
        for seed in (0..100).filter(|seed| !Plan::is_elastic_seed(*seed)) {
            let plan = Plan::draw_with(seed, &swarm);
            let nodes = plan.nodes.len() as u32;
            // A restore replaces all other damage, and must work with any replication factor.
            let is_restore = plan.faults.iter().any(|fault| matches!(fault.fault, Fault::Restore { .. }));
            let has_copies = plan.workload.topics.iter().all(|topic| topic.replicas >= nodes.min(3));
            assert!(has_copies || is_restore && plan.budget.disks == 0, "seed {seed}");
            assert!(!plan.budget.over && plan.budget.disks * 2 < nodes, "seed {seed}");
            assert_eq!(plan.to_string().parse(), Ok(plan));
        }
        let over: Swarm = "all+over".parse().unwrap();
        assert!((0..100).any(|seed| Plan::draw_with(seed, &over).budget.over));
        assert!("rot".parse::<Swarm>().unwrap_err().to_string().contains("bit-rot"));
    }
}
