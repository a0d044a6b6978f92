//! This node's part in consistent cuts: the pause, what its leaders capture, and the leases of holds. A backup drives
//! the steps on all nodes. See docs/design/backups.md.
//!
//! Invariant: a log is reported only if this node led it in one term from before the pause until it applied the cut,
//! and proposed no command between the two. No clock affects that. Clocks only end pauses and holds.

mod report;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode,
    messages::cut::{CutReport, LEASE_MS, PAUSE_MS_MAX, UNKNOWN_CUT},
};
use slog::{Logger, warn};

use crate::{
    config::NodeConfig,
    coordinator::batch,
    ids::{GroupId, Term, TopicId},
    metadata::{MetadataCommand, commands::AllocateProducerIds},
    partition::{CutId, PartitionCommand},
    replicas::{Machine, Proposal, ProposalOrigin, Replicas},
    storage::Storage,
    time::Monotonic,
};

/// The node proposes this many times as long as it has paused, before it pauses again.
const RUN_PER_PAUSE: u32 = 19;
/// Each cut writes to every log, so a shorter pause counts as this long.
const COUNTED_PAUSE_MIN: Duration = Duration::from_millis(10);
/// A cut that takes no step for this long frees the node for another one.
const IDLE_MAX: Duration = Duration::from_secs(10);
const LEASE: Duration = Duration::from_millis(LEASE_MS);
/// Holds give way if less than one in this many bytes of the disk is free.
const FREE_DISK_DIVISOR: u64 = 20;
/// How many groups are woken at once for a cut or a release. All together could delay heartbeats.
const WAKES_PER_TICK: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Cuts {
    attempt: Option<Attempt>,
    next_pause: Monotonic,
    leases: BTreeMap<CutId, Lease>,
    /// Groups with a queued cut or release that are not scheduled yet.
    unwoken: BTreeSet<GroupId>,
}

/// The parts of the node that [`Cuts`] may read and call.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) logger: &'a Logger,
    pub(crate) storage: &'a Storage,
    pub(crate) replicas: &'a mut Replicas,
}

/// The one cut that is not fully reported yet.
#[derive(Debug)]
struct Attempt {
    cut: CutId,
    skipped: BTreeSet<TopicId>,
    phase: Phase,
    /// The attempt ends at this time, and with it a pause.
    until: Monotonic,
    /// The logs that were led here when the pause began, and have not applied the cut.
    pending: BTreeMap<GroupId, Term>,
    report: CutReport,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// Since this time, which is also the pause's token.
    Paused(Monotonic),
    Proposed,
}

#[derive(Debug)]
struct Lease {
    until: Monotonic,
    /// The partitions that had the hold while they were led here, and for which no release is queued.
    held: BTreeSet<GroupId>,
}

impl Cuts {
    pub(crate) fn open(&mut self, now: Monotonic, cut: CutId, skipped: BTreeSet<TopicId>) -> Result<(), ErrorCode> {
        if self.attempt.is_some() || now < self.next_pause {
            return Err(ErrorCode::ThrottlingQuotaExceeded);
        }
        let (pending, report) = Default::default();
        self.attempt = Some(Attempt { cut, skipped, phase: Phase::Open, until: now + IDLE_MAX, pending, report });
        Ok(())
    }

    /// Stops all proposals until [`Self::resume`] gets `now` as its token, or for `limit`.
    pub(crate) fn pause(
        &mut self,
        replicas: &mut Replicas,
        now: Monotonic,
        cut: CutId,
        limit: Duration,
    ) -> Result<(), ErrorCode> {
        let attempt = self.attempt_in(cut, Phase::Open)?;
        (attempt.phase, attempt.until) = (Phase::Paused(now), now + limit);
        for (id, replica) in replicas.iter().filter(|(_, replica)| replica.is_serving()) {
            if replica.creation.topic.is_none_or(|(topic, _)| !attempt.skipped.contains(&topic)) {
                attempt.pending.insert(*id, replica.group.term());
            }
        }
        replicas.pause_proposals();
        Ok(())
    }

    pub(crate) fn resume(
        &mut self,
        host: &mut Host<'_>,
        now: Monotonic,
        cut: CutId,
        token: Monotonic,
    ) -> Result<(), ErrorCode> {
        let attempt = self.attempt_in(cut, Phase::Paused(token))?;
        (attempt.phase, attempt.until) = (Phase::Proposed, now + IDLE_MAX);
        attempt.pending.retain(|id, term| host.replicas.led_term(*id) == Some(*term));
        let led: Vec<GroupId> = attempt.pending.keys().copied().collect();
        self.end_pause(host.replicas, now, token);
        self.lease(now, cut);
        for id in led {
            // Only partitions change. In other logs, a command without effect marks the place.
            let (kind, data) = match host.replicas[&id].machine {
                Machine::Partition(_) => (PartitionCommand::Hold(cut).kind(), PartitionCommand::Hold(cut).into_data()),
                Machine::Coordinator(_) => (batch::ENTRY_KIND, Bytes::new()),
                Machine::Metadata(_) => {
                    let none = AllocateProducerIds { node: host.config.node, count: 0 };
                    let command = MetadataCommand::AllocateProducerIds(none);
                    (command.kind(), command.encode())
                }
            };
            host.replicas.queue_first(id, Proposal::new(kind, data, ProposalOrigin::Cut(cut)));
            self.unwoken.insert(id);
        }
        self.wake_some(host.replicas);
        Ok(())
    }

    /// The next part of the report, and whether it is the last.
    pub(crate) fn take_report(&mut self, now: Monotonic, cut: CutId) -> Result<(CutReport, bool), ErrorCode> {
        let attempt = self.attempt_in(cut, Phase::Proposed)?;
        attempt.until = now + IDLE_MAX;
        let page = report::take_page(&mut attempt.report);
        self.lease(now, cut).until = now + LEASE;
        Ok((page, self.attempt.take_if(|it| it.pending.is_empty() && it.report == CutReport::default()).is_some()))
    }

    /// Extends the lease, and releases the holds in the `copied` partitions that are led here.
    pub(crate) fn renew(
        &mut self,
        replicas: &mut Replicas,
        now: Monotonic,
        cut: CutId,
        copied: impl Iterator<Item = GroupId>,
    ) {
        let Some(lease) = self.leases.get_mut(&cut) else { return };
        lease.until = now + LEASE;
        self.unwoken.extend(copied.filter(|id| lease.held.remove(id) && queue_release(replicas, *id, cut)));
    }

    pub(crate) fn release(&mut self, now: Monotonic, cut: CutId) {
        self.attempt.iter_mut().filter(|attempt| attempt.cut == cut).for_each(|attempt| attempt.until = now);
        self.leases.entry(cut).and_modify(|lease| lease.until = now);
    }

    /// Captures the state of a log that has just applied the entry of a [`ProposalOrigin::Cut`].
    pub(crate) fn on_applied(&mut self, replicas: &Replicas, now: Monotonic, cut: CutId, id: GroupId, term: Term) {
        self.watch_holds(replicas, now, id);
        if let Ok(attempt) = self.attempt_in(cut, Phase::Proposed)
            && attempt.pending.remove(&id) == Some(term)
        {
            report::capture(&mut attempt.report, replicas, id, &attempt.skipped);
        }
    }

    /// Takes charge of the holds of a partition that is led here. One of an unknown cut gets a whole lease.
    pub(crate) fn watch_holds(&mut self, replicas: &Replicas, now: Monotonic, id: GroupId) {
        for hold in replicas.partition_state(id).into_iter().flat_map(|state| state.holds().iter()) {
            self.lease(now, hold.cut).held.insert(id);
        }
    }

    /// Ends an attempt whose time is over.
    pub(crate) fn poll(&mut self, replicas: &mut Replicas, now: Monotonic) {
        if let Some(Attempt { phase: Phase::Paused(since), until, .. }) = self.attempt.take_if(|it| it.until <= now) {
            self.end_pause(replicas, until, since);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        self.attempt.as_ref().map(|attempt| attempt.until)
    }

    /// Gives up the logs whose leadership has ended, and releases the holds that have expired or fill a disk.
    pub(crate) fn tick(&mut self, host: &mut Host<'_>, now: Monotonic) {
        if let Some(attempt) = &mut self.attempt {
            attempt.pending.retain(|id, term| host.replicas.led_term(*id) == Some(*term));
        }
        let is_low = host.storage.disk_space().is_some_and(|it| it.free_bytes < it.total_bytes / FREE_DISK_DIVISOR);
        let mut full = host.replicas.full_nodes();
        full.extend((is_low || host.replicas.has_full_disk()).then_some(host.config.node));
        for (cut, lease) in self.leases.iter_mut().filter(|(_, lease)| !full.is_empty() || lease.until <= now) {
            lease.held.retain(|id| {
                if now < lease.until {
                    let keeps_space = host.replicas.partition_state(*id).is_some_and(|state| state.holds_back_space());
                    if !(keeps_space && host.replicas[id].assignment.ranked().any(|(_, node)| full.contains(&node))) {
                        return true;
                    }
                    warn!(host.logger, "a backup loses its hold, because a disk is nearly full"; "group" => id.0);
                }
                self.unwoken.extend(queue_release(host.replicas, *id, *cut).then_some(*id));
                false
            });
        }
        // An expired lease stays for a while, so that a new leader does not grant its holds another one.
        self.leases.retain(|_, lease| now < lease.until + LEASE);
        self.wake_some(host.replicas);
    }

    pub(crate) fn assert_invariants(&self, replicas: &Replicas) {
        let is_paused = matches!(self.attempt, Some(Attempt { phase: Phase::Paused(_), .. }));
        assert_eq!(replicas.are_proposals_paused(), is_paused, "proposals stop only for the pause of a cut");
    }

    fn attempt_in(&mut self, cut: CutId, phase: Phase) -> Result<&mut Attempt, ErrorCode> {
        self.attempt.as_mut().filter(|attempt| attempt.cut == cut && attempt.phase == phase).ok_or(UNKNOWN_CUT)
    }

    fn lease(&mut self, now: Monotonic, cut: CutId) -> &mut Lease {
        self.leases.entry(cut).or_insert_with(|| Lease { until: now + LEASE, held: BTreeSet::new() })
    }

    fn end_pause(&mut self, replicas: &mut Replicas, now: Monotonic, since: Monotonic) {
        // A process that was frozen during the pause must not refuse backups for many times as long.
        let longest = Duration::from_millis(PAUSE_MS_MAX.unsigned_abs().into());
        self.next_pause = now + now.since(since).clamp(COUNTED_PAUSE_MIN, longest) * RUN_PER_PAUSE;
        replicas.resume_proposals();
    }

    fn wake_some(&mut self, replicas: &mut Replicas) {
        for id in std::iter::from_fn(|| self.unwoken.pop_first()).take(WAKES_PER_TICK) {
            if replicas.contains_key(&id) {
                replicas.revisit(id);
            }
        }
    }
}

/// Returns false if the partition is not led here. Its next leader finds the hold.
fn queue_release(replicas: &mut Replicas, id: GroupId, cut: CutId) -> bool {
    let (is_led, command) = (replicas.get(&id).is_some_and(|it| it.is_serving()), PartitionCommand::Release(cut));
    if is_led {
        replicas.queue_first(id, Proposal::new(command.kind(), command.into_data(), ProposalOrigin::Nobody));
    }
    is_led
}
