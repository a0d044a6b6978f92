//! Small plans with one focus, which three quarters of all seeds have.
//!
//! Defects are found by a few clients that work hard, and each further client and partition only costs time. Invariant:
//! a focused plan is a reduction of the seed's whole plan, as the shrinker makes them, with crashes and cuts added that
//! aim at the coverage points of its focus. Some lose their faults, or get a node that stays down.

use kauri_core::{
    coverage::{CoveragePoint, Limit},
    limits::SEGMENT_CHUNK_BYTES,
};

use super::{
    Aim, CrashKind, DiskBudget, DiskFaultKind, Fault, Plan, Swarm, TimedFault, draw::QUIET_START, line::named_enum,
};
use crate::{
    rng::{Chance, Rng},
    time::Span,
    workload::{accounts::AccountsPlan, compression::CompressionPlan},
    world::network::Delay,
};

/// Faults begin within this time, unless the focus needs the whole chaos.
const CHAOS: Span = Span::seconds(30);
/// A fault that would end later is left out.
const LAST_END: Span = Span::seconds(45);
const PARTITIONS_MAX: u32 = 2;

named_enum! {
    /// What a small plan exercises.
    pub enum Focus {
        Storage = "storage",
        Compaction = "compaction",
        Groups = "groups",
        Queues = "queues",
        Transactions = "transactions",
        Moves = "moves",
        Restore = "restore",
        Repair = "repair",
        Administration = "administration",
    }
}

impl Focus {
    /// The workloads that stay, beside one producer and one consumer.
    fn workloads(self) -> &'static [&'static str] {
        match self {
            Self::Storage => &["producer", "retention", "topic_lifecycle", "pipelined"],
            Self::Compaction => &["compaction"],
            Self::Groups => &["member", "subscriber", "offset_commits"],
            Self::Queues => &["queue"],
            Self::Transactions => &["transactions"],
            Self::Moves => &["consumer", "probe"],
            Self::Restore => &["mirror", "applications"],
            Self::Administration => &["administration", "config_changes", "access_control"],
            // Retention would delete most of the damage before it is found.
            Self::Repair => &["compaction", "probe"],
        }
    }

    fn points(self) -> &'static [CoveragePoint] {
        use CoveragePoint::*;
        match self {
            Self::Storage => &[CheckpointDone, WalFileReused, SegmentsTrimmed, TransferBegun, StateTransferred],
            Self::Compaction => &[LogCompacted, LogCompacted, CompactionSpilled, CompactedCopied],
            Self::Groups => &[
                CoordinatorReplaced,
                MemberExpired,
                GenerationBegun,
                GroupUpgraded,
                GroupDowngraded,
                TargetAssigned,
                MemberReconciled,
            ],
            Self::Queues => &[CoordinatorReplaced, MemberExpired, TargetAssigned, LockExpired, CheckpointDone],
            Self::Transactions => &[
                CoordinatorReplaced,
                TransactionDecided,
                TransactionDecided,
                TransactionCompleted,
                TransactionResolved,
                TransactionTimedOut,
                ProducerFenced,
                ConnectionChallenged,
                OffsetExpired,
            ],
            Self::Moves => &[TransferBegun, StateTransferred, TransferFinished, LeaderMovedAway, ReplicaMovedAway],
            Self::Restore => &[LogCompacted, SegmentsTrimmed],
            Self::Administration => &[CoordinatorReplaced, TargetAssigned, TransactionDecided],
            Self::Repair => &[EntryRepaired, SegmentRepaired, ChecksumsRebuilt, CopiesMerged, WalRecovered],
        }
    }
}

/// Much damage of a few related kinds, as far as `swarm` allows them.
fn dense(swarm: &Swarm, rng: &mut Rng) -> Swarm {
    use DiskFaultKind::*;
    let in_segments: &[_] = &[SegmentRot, TwinRot, CompactedRot];
    let related =
        *rng.pick(&[in_segments, in_segments, &[EntryRot, ForkRot, HeadRot], &[SectorError, BitRot], &[Restore]]);
    let kinds = related.iter().copied().filter(|kind| swarm.kinds.contains(kind)).collect();
    Swarm { kinds, is_dense: true, ..*swarm }
}

impl Plan {
    /// The plan that the commands run for a seed: whole or focused, with some small limits, and perhaps with tiered
    /// storage, compression in the broker, or hosts.
    pub fn of_seed(seed: u64, swarm: &Swarm) -> Self {
        let mut rng = Rng::new(seed, "plan focus", 0, 0);
        let mut plan = match rng.below(8) {
            0 | 1 => Self::draw_with(seed, swarm),
            2 if !Self::is_elastic_seed(seed) && !swarm.kinds.is_empty() => {
                Self::draw_at_pace(seed, &dense(swarm, &mut rng), 1).focused(Some(Focus::Repair), &mut rng)
            }
            _ => Self::draw_at_pace(seed, swarm, 1).focused(None, &mut rng),
        };
        let mut rng = Rng::new(seed, "plan small limits", 0, 0);
        // Most repairs depend on where batches lie in chunks.
        let is_needed = |limit: &Limit| *limit == Limit::SegmentChunk && plan.focus == Some(Focus::Repair);
        plan.small = Limit::ALL.iter().copied().filter(|limit| rng.below(3) == 0 || is_needed(limit)).collect();
        plan.draw_tiering();
        plan.draw_write_once();
        let mut rng = Rng::new(seed, "plan compression", 0, 0);
        let pause = Span::seconds(*rng.pick(&[1, 4]));
        plan.workload.compression.extend((rng.below(4) == 0).then_some(CompressionPlan { pause }));
        AccountsPlan::add_to(&mut plan);
        plan.draw_hosts();
        plan
    }

    /// Without a `focus`, draws one of those whose workloads the plan has.
    fn focused(mut self, focus: Option<Focus>, rng: &mut Rng) -> Self {
        let is_present = |focus: &Focus| focus.workloads().iter().any(|word| self.workload.has(word) == Some(true));
        let drawn = Focus::ALL.into_iter().filter(|focus| !matches!(focus, Focus::Moves | Focus::Repair));
        let present = Vec::from_iter(drawn.filter(is_present));
        let focus = focus.or(self.elastic.map(|_| Focus::Moves)).unwrap_or_else(|| *rng.pick(&present));
        self.focus = Some(focus);
        let words = Vec::from_iter(self.workload.lines().map(|(kind, ..)| kind.word));
        for (line, _) in words.iter().enumerate().rev().filter(|(_, word)| !focus.workloads().contains(word)) {
            // The last producer and the last consumer stay.
            self = self.without_client(1 + line).unwrap_or(self);
        }
        if focus != Focus::Moves {
            self.workload.topics.truncate(1);
            let topic = &mut self.workload.topics[0];
            (topic.partitions, topic.first) = (topic.partitions.min(PARTITIONS_MAX), topic.first.min(PARTITIONS_MAX));
        }
        // A short run must still fill several segments.
        if rng.coin() {
            self.configuration.segment_bytes = SEGMENT_CHUNK_BYTES as u64;
        }
        // Moves, backups and disasters are spread over the whole chaos.
        let is_short =
            !matches!(focus, Focus::Moves | Focus::Restore) && !self.faults.iter().any(|it| it.fault.loses_records());
        if is_short {
            self.faults.retain(|timed| timed.at < CHAOS && timed.at + timed.fault.lasting() <= LAST_END);
            self = self.ending_at(CHAOS, self.heal).with_time_to_heal(self.heal);
        }
        self.aim_at(focus.points(), rng);
        if is_short && focus != Focus::Repair {
            // A tenth each is calm, has a node that stays down, or both.
            let variant = rng.below(10);
            if variant <= 2 {
                // Its refused logins cause warnings, and it waits for all nodes.
                self.workload.access_control.clear();
                self.workload.topics.iter_mut().for_each(|topic| topic.first = topic.partitions);
            }
            if matches!(variant, 0 | 1) {
                self.make_calm();
            }
            if matches!(variant, 1 | 2) {
                self.keep_one_node_down(rng);
            }
        }
        self
    }

    /// Removes all faults and rare branches, and makes the machines and the network fast.
    fn make_calm(&mut self) {
        (self.configuration.calm, self.configuration.intruder) = (true, false);
        (self.faults, self.budget, self.rare, self.network.delays) = Default::default();
        (self.network.quality.delay, self.network.quality.loss) = (Delay::Constant(Span::microseconds(300)), Chance(0));
        for node in &mut self.nodes {
            (node.wall_offset_milliseconds, node.disk.sync) = (0, node.disk.sync.min(Span::milliseconds(2)));
        }
    }

    /// Kills a node for the rest of the clients' work, if the others have a majority of everything.
    fn keep_one_node_down(&mut self, rng: &mut Rng) {
        // A new topic needs a live node for each replica.
        let creates_topics = !self.workload.topic_lifecycle.is_empty() || !self.workload.pipelined.is_empty();
        if self.nodes.len() < 3 + usize::from(creates_topics) {
            return;
        }
        // The dead node may have the only intact copy, or the clock that completes a majority.
        self.faults.retain(|timed| {
            let needs_all = matches!(timed.fault, Fault::Disk { .. } | Fault::ClockJump { .. });
            !needs_all && timed.at >= QUIET_START
        });
        self.budget = DiskBudget::default();
        self.nodes.iter_mut().for_each(|node| node.wall_offset_milliseconds = 0);
        self.workload.topics.iter_mut().for_each(|topic| topic.replicas = topic.replicas.max(3));
        let fault = Fault::StaysDown { node: rng.index(self.nodes.len()) };
        self.faults.push(TimedFault { at: rng.span(QUIET_START * 2, CHAOS - QUIET_START), fault });
        self.faults.sort_by_key(|timed| timed.at);
    }

    /// Adds faults that wait for these points, unless the plan has none, or one that needs all nodes for itself.
    pub(super) fn aim_at(&mut self, points: &[CoveragePoint], rng: &mut Rng) {
        if self.faults.is_empty() || self.faults.iter().any(|timed| timed.fault.loses_records()) {
            return;
        }
        let (within, down_max) = (Span::seconds(10), Span::seconds(3));
        for _ in 0..rng.below(5) {
            let fault = Fault::Aimed {
                node: rng.index(self.nodes.len()),
                moment: Aim::Point(*rng.pick(points)),
                count: *rng.pick(&[1, 1, 2]),
                kind: *rng.pick(&CrashKind::ALL),
                cuts: rng.below(4) == 0,
                down: rng.span(Span::milliseconds(100), down_max),
                within,
            };
            self.faults.push(TimedFault { at: rng.span(QUIET_START, self.chaos - within - down_max), fault });
        }
        self.faults.sort_by_key(|timed| timed.at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_seeds_have_a_focus_and_all_are_valid() {
        let plans = Vec::from_iter((0..200).map(|seed| Plan::of_seed(seed, &Swarm::default())));
        for plan in &plans {
            assert_eq!(plan.to_string().parse().as_ref(), Ok(plan), "seed {}", plan.seed);
        }
        let count = |focus| plans.iter().filter(|plan| plan.focus == focus).count();
        assert!((30..70).contains(&count(None)), "{}", count(None));
        assert!(Focus::ALL.into_iter().all(|focus| count(Some(focus)) >= 5));
    }
}
