//! Compacts the partitions of topics that keep the newest record of each key.
//!
//! The leader of a partition decides how far, now and then, by a command; each replica then goes over its own log, one of
//! them at a time and a piece per turn, at a bounded rate. Invariant: nothing goes but what the command allows, and a leader
//! decides the next one only when it has done the last. What a replica lacks is not its to compact: see
//! [`super::compacted_copies`].

use std::{collections::BTreeSet, time::Duration};

use slog::{debug, info};

use super::{Host, LogEvent, PartitionLogs};
use crate::{
    broker::{Machine, Partition},
    ids::{GroupId, Offset},
    io::{DiskError, DiskOutput},
    limits::{COMPACTION_PAUSE, COMPACTION_PAUSE_MAX, COMPACTION_RATE},
    log::segment::{Compaction, Dirt, PassStep, ReadPlan, ReadResult},
    metadata::TopicConfigs,
    partition::PartitionCommand,
    time::{Monotonic, Now, Wall, earliest},
};

#[derive(Debug)]
pub(super) struct Compactions {
    interval: Duration,
    /// When partitions are looked at next.
    look_at: Monotonic,
    /// Replicas that are not compacted as far as they should be.
    due: BTreeSet<GroupId>,
    pass: Option<Pass>,
    /// The next piece of work begins at this time at the earliest.
    begin_at: Monotonic,
    /// After a pass that comes to nothing, as for want of room.
    pause: Duration,
    /// Passes that ended since the start.
    pub(super) done: u64,
}

/// A log that is gone over.
#[derive(Debug)]
struct Pass {
    group: GroupId,
    target: Compaction,
    /// How far the log was compacted before.
    from: Offset,
    /// A read of it is under way.
    reading: bool,
    /// What was written is on its way to the disk: nothing is to be done before something else happens.
    waits: bool,
}

impl Compactions {
    pub(super) fn new(now: Monotonic, interval: Duration) -> Self {
        let (due, pass, begin_at, pause, done) = (BTreeSet::new(), None, now, COMPACTION_PAUSE, 0);
        Self { interval, look_at: now + interval, due, pass, begin_at, pause, done }
    }

    pub(super) fn set_interval(&mut self, now: Monotonic, interval: Duration) {
        self.interval = interval;
        self.look_at = self.look_at.min(now + interval);
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let works = match &self.pass {
            Some(pass) => !pass.reading && !pass.waits,
            None => !self.due.is_empty(),
        };
        earliest(Some(self.look_at), works.then_some(self.begin_at))
    }

    /// An operation of its files is over.
    pub(super) fn wake(&mut self, group: GroupId) {
        if let Some(pass) = self.pass.as_mut().filter(|pass| pass.group == group) {
            pass.waits = false;
        }
    }

    /// A copy has replaced what passes failed at, so there is room and that damage is gone. The next pass must not wait for
    /// minutes: only a pass finds out that later damage can be replaced in the same way.
    pub(super) fn reset_pause(&mut self, now: Monotonic) {
        self.pause = COMPACTION_PAUSE;
        self.begin_at = self.begin_at.min(now + COMPACTION_PAUSE);
    }

    /// The group is gone from this node.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.due.remove(&group);
        self.pass.take_if(|pass| pass.group == group);
    }
}

/// How far the log of a replica is to be compacted, if it is not and can be.
fn wanted(partition: &Partition) -> Option<Compaction> {
    let newest = partition.state.compactions().newest();
    let is_due = newest.until > partition.log.compacted_until().max(partition.log.log_start());
    let is_whole = || {
        // A log that others have deleted the beginning of, or that is being filled, comes later.
        partition.state.next_offset() == partition.log.next_offset()
            && partition.log.lacks_before().is_none()
            && !partition.log.is_compacting()
    };
    (is_due && is_whole()).then_some(newest)
}

impl PartitionLogs {
    /// Looks for what is to be compacted, and goes on with what is under way.
    pub(super) fn advance_compactions(&mut self, host: &mut Host<'_>, now: Now) {
        if now.monotonic >= self.compactions.look_at {
            self.compactions.look_at = now.monotonic + self.compactions.interval;
            self.decide_compactions(host, now);
        }
        if now.monotonic < self.compactions.begin_at {
            return;
        }
        if host.is_stopping || self.compactions.pass.is_none() && (host.is_wal_full || self.segments_full) {
            self.compactions.begin_at = now.monotonic + COMPACTION_PAUSE;
            return;
        }
        match &self.compactions.pass {
            Some(pass) if pass.reading => {}
            Some(pass) => {
                let group = pass.group;
                self.go_on_with_pass(host, now, group);
            }
            None => self.begin_pass(host, now),
        }
    }

    fn decide_compactions(&mut self, host: &mut Host<'_>, now: Now) {
        let agreed = host.peers.agreed_wall(now);
        let mut decided = Vec::new();
        for (id, replica) in host.replicas.iter_mut() {
            if replica.partition_mut().is_some_and(|partition| partition.log.forget_offers(now.monotonic)) {
                self.writer.scheduler.wake(*id);
            }
            let Machine::Partition(partition) = &replica.machine else { continue };
            if partition.log.lacks_before().is_some() {
                self.compacted_copies.want(*id);
            } else if wanted(partition).is_some() {
                self.compactions.due.insert(*id);
            } else if let Some((topic, _)) = host.image.topic_of_group(*id).filter(|_| replica.is_serving())
                // The command says when it was decided, and that has to be true.
                && let Some(next) = agreed.and_then(|now| next_compaction(&topic.configs, partition, now))
            {
                decided.push((*id, next));
            }
        }
        for (id, next) in decided {
            debug!(host.logger, "a partition is to be compacted"; "group" => id.0, "until" => next.until.0);
            let command = PartitionCommand::Compact(next);
            self.events.push(LogEvent::Propose(id, command));
        }
    }

    /// Something was applied: perhaps that the partition is to be compacted.
    pub(super) fn compaction_applied(&mut self, host: &mut Host<'_>, group: GroupId) {
        let partition = host.replicas.get(&group).and_then(|replica| replica.partition());
        if partition.is_some_and(|partition| wanted(partition).is_some()) {
            self.compactions.due.insert(group);
        }
    }

    fn begin_pass(&mut self, host: &mut Host<'_>, now: Now) {
        let Some(group) = self.compactions.due.pop_first() else { return };
        let partition = host.replicas.get_mut(&group).and_then(|replica| replica.partition_mut());
        let Some(partition) = partition else { return };
        let Some(target) = wanted(partition) else { return };
        let from = partition.log.compacted_until();
        partition.log.begin_pass(target);
        self.compactions.pass = Some(Pass { group, target, from, reading: false, waits: false });
        self.go_on_with_pass(host, now, group);
    }

    fn go_on_with_pass(&mut self, host: &mut Host<'_>, now: Now, group: GroupId) {
        let partition = host.replicas.get_mut(&group).and_then(|replica| replica.partition_mut());
        let partition = partition.expect("a group that goes is forgotten");
        let target = self.compactions.pass.as_ref().map(|pass| pass.target.until);
        if target <= Some(partition.log.log_start()) {
            // Nothing is left of what was to be compacted.
            partition.log.abandon_compaction();
            self.writer.scheduler.wake(group);
        }
        match partition.log.advance_pass() {
            PassStep::Read(result) => self.pass_read(host, now, group, result),
            PassStep::Writes => self.set_pass(|pass| pass.waits = true),
            PassStep::Over => self.end_pass(host, now, group),
        }
    }

    fn set_pass(&mut self, change: impl FnOnce(&mut Pass)) {
        change(self.compactions.pass.as_mut().expect("a pass is under way"));
    }

    fn pass_read(&mut self, host: &mut Host<'_>, now: Now, group: GroupId, result: ReadResult) {
        let partition = host.replicas.get_mut(&group).and_then(|replica| replica.partition_mut());
        let partition = partition.expect("the caller looked it up");
        let batches = match result {
            ReadResult::Ready(batches) => batches,
            ReadResult::Empty => Default::default(),
            ReadResult::NeedsDisk(plan) => {
                self.set_pass(|pass| pass.reading = true);
                return self.start_pass_read(host, group, plan);
            }
            ReadResult::OutOfRange | ReadResult::Damaged => {
                let target = self.compactions.pass.as_ref().expect("a pass is under way").target;
                partition.log.abandon_damaged_pass(target);
                self.damage_met(group);
                self.compacted_copies.want(group);
                return self.writer.scheduler.wake(group);
            }
        };
        let bytes = partition.log.feed_pass(&batches) as u64;
        let cost = Duration::from_nanos(bytes * 1_000_000_000 / COMPACTION_RATE);
        self.compactions.begin_at = self.compactions.begin_at.max(now.monotonic) + cost;
        self.writer.scheduler.wake(group);
    }

    /// A read for a pass is over.
    pub(super) fn pass_read_ended(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        group: GroupId,
        plan: ReadPlan,
        result: Result<DiskOutput, DiskError>,
    ) {
        let Some(partition) = host.replicas.get_mut(&group).and_then(|replica| replica.partition_mut()) else {
            return self.removals.read_ended(group, |removal| removal.read_ended(plan));
        };
        let result = match partition.log.complete_read(plan, result) {
            Ok(result) => result,
            Err(error) => {
                self.damage_found(host, group, &error);
                ReadResult::Damaged
            }
        };
        // Of a replica that had the place of this one, nobody waits for it.
        if let Some(pass) = self.compactions.pass.as_mut().filter(|pass| pass.group == group && pass.reading) {
            pass.reading = false;
            self.pass_read(host, now, group, result);
        } else if let ReadResult::NeedsDisk(plan) = result
            && let Some(partition) = host.replicas.get_mut(&group).and_then(|replica| replica.partition_mut())
        {
            partition.log.cancel_read(plan);
        }
    }

    fn end_pass(&mut self, host: &mut Host<'_>, now: Now, group: GroupId) {
        let pass = self.compactions.pass.take().expect("a pass is under way");
        let partition = host.replicas.get(&group).and_then(|replica| replica.partition());
        let log = &partition.expect("the caller looked it up").log;
        if log.compacted_until() > pass.from {
            self.compactions.done += 1;
            self.compactions.pause = COMPACTION_PAUSE;
            info!(host.logger, "a partition is compacted"; "group" => group.0, "until" => log.compacted_until().0,
                "of" => pass.target.until.0, "bytes" => log.kept_bytes());
        } else {
            // There is no room for it, or something is damaged; or its records are deleted by now.
            let pause = self.compactions.pause;
            self.compactions.begin_at = self.compactions.begin_at.max(now.monotonic + pause);
            self.compactions.pause = (2 * pause).min(COMPACTION_PAUSE_MAX);
        }
        if wanted(partition.expect("looked at above")).is_some() {
            // It had more keys than one pass remembers, or it did not come to its end.
            self.compactions.due.insert(group);
        }
        // What is compacted may leave the segments.
        self.writer.scheduler.wake(group);
    }
}

/// What the leader of a partition decides next, if it is worth while.
fn next_compaction(configs: &TopicConfigs, partition: &Partition, now: Wall) -> Option<Compaction> {
    if !configs.compacts() || partition.log.is_compacting() {
        return None;
    }
    let ago = |milliseconds: i64| now.0.saturating_sub(milliseconds);
    let dirt = Dirt {
        ratio: configs.min_cleanable_dirty_ratio(),
        settled_before: match configs.min_compaction_lag_ms() {
            0 => None,
            lag => Some(ago(lag)),
        },
        due_before: ago(configs.max_compaction_lag_ms()),
        stable: partition.state.compactable_end(),
    };
    let until = partition.log.compaction_due(dirt)?;
    let next = partition.state.compactions().next(until, Wall(ago(configs.delete_retention_ms())));
    if planted!(TombstonesForgottenEarly) {
        return Some(Compaction { tombstones: partition.state.compactions().newest().until, ..next });
    }
    (until > partition.state.compactions().newest().until).then_some(next)
}
