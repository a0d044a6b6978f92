//! Small plans with one focus, which three quarters of all seeds have.
//!
//! Defects are found by a few clients that work hard, and each further client and partition only costs time. Invariant:
//! a focused plan is a reduction of the seed's whole plan, as the shrinker makes them, with crashes and cuts added that
//! aim at the coverage points of its focus.

use kauri_core::coverage::{CoveragePoint, Limit};

use super::{Aim, CrashKind, Fault, Plan, Swarm, TimedFault, draw::QUIET_START, line::named_enum};
use crate::{rng::Rng, time::Span};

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
        }
    }

    fn points(self) -> &'static [CoveragePoint] {
        use CoveragePoint::*;
        match self {
            Self::Storage => &[CheckpointDone, WalFileReused, SegmentsTrimmed, TransferBegun, StateTransferred],
            Self::Compaction => &[LogCompacted, LogCompacted, CompactionSpilled, CompactedCopied],
            Self::Groups | Self::Queues => &[CoordinatorReplaced, MemberExpired, CheckpointDone],
            Self::Transactions => &[CoordinatorReplaced, TransactionTimedOut, ProducerFenced, ConnectionChallenged],
            Self::Moves => &[TransferBegun, StateTransferred, TransferFinished, LeaderMovedAway, ReplicaMovedAway],
            Self::Restore => &[LogCompacted, SegmentsTrimmed],
        }
    }
}

impl Plan {
    /// The plan that the commands run for a seed: whole or focused, and with some small limits.
    pub fn of_seed(seed: u64, swarm: &Swarm) -> Self {
        let mut rng = Rng::new(seed, "plan focus", 0, 0);
        let mut plan = match rng.below(4) {
            0 => Self::draw_with(seed, swarm),
            _ => Self::draw_at_pace(seed, swarm, 1).focused(&mut rng),
        };
        let mut rng = Rng::new(seed, "plan small limits", 0, 0);
        plan.small = Limit::ALL.iter().copied().filter(|_| rng.below(3) == 0).collect();
        plan
    }

    fn focused(mut self, rng: &mut Rng) -> Self {
        let is_present = |focus: &Focus| focus.workloads().iter().any(|word| self.workload.has(word) == Some(true));
        let present = Vec::from_iter(Focus::ALL.into_iter().filter(|it| *it != Focus::Moves && is_present(it)));
        let focus = if self.elastic.is_some() { Focus::Moves } else { *rng.pick(&present) };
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
        // Moves, backups and disasters are spread over the whole chaos.
        if !matches!(focus, Focus::Moves | Focus::Restore) && !self.faults.iter().any(|it| it.fault.loses_records()) {
            self.faults.retain(|timed| timed.at < CHAOS && timed.at + timed.fault.lasting() <= LAST_END);
            self = self.ending_at(CHAOS, self.heal).with_time_to_heal(self.heal);
        }
        self.aim_at(focus.points(), rng);
        self
    }

    /// Adds faults that wait for these points, unless the plan has none, or one that needs all nodes for itself.
    fn aim_at(&mut self, points: &[CoveragePoint], rng: &mut Rng) {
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
