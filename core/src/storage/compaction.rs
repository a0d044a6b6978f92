//! Compacts the partitions of topics that keep the newest record of each key.
//!
//! A partition's leader proposes the target offset in a command, and each replica then runs a pass over its own log.
//! Partitions get a thread in the order they became due. The computation runs in jobs, so it delays no request.
//!
//! Invariant: a pass removes only records that the command allows, and a leader proposes the next compaction only after
//! finishing the last. A replica that lacks records copies the compacted file instead of compacting.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use slog::{Logger, debug, info, warn};

use super::{FinishedRead, Host, Queues, StorageEvent, work_queue::WorkQueue};
use crate::{
    config::NodeConfig,
    ids::{GroupId, Offset, OperationId},
    io::{Effects, Issuer, Job, JobOutput, LogReader, OperationIds},
    log::segment::{
        Compaction, CompactionPolicy, PartitionLog, PassResult, PassSettings, PassStep, PassWork, ReadPlan, ReadResult,
    },
    metadata::{MetadataImage, TopicConfigs},
    partition::PartitionCommand,
    replicas::{Machine, Partition, Replica, Replicas},
    rng::Rng,
    time::{Monotonic, Now, Wall, earliest},
};

/// The backoff range after a pass hit damage or a full disk.
const PAUSES: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(300);
/// Unused I/O budget accumulates for this long, so that the duration of a step does not lower the rate.
const CREDIT: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Compactions {
    threads: usize,
    /// The limit on compaction I/O, in bytes per second.
    throttle: Option<u64>,
    /// When partitions are checked next.
    scan_at: Monotonic,
    /// Replicas that are behind their compaction target and wait for a pass.
    due: WorkQueue,
    passes: BTreeMap<GroupId, Pass>,
    reads: BTreeMap<OperationId, ReadPlan>,
    /// Jobs not yet handed to the driver.
    jobs: Vec<Job>,
    /// No pass begins before this time.
    begin_at: Monotonic,
    /// No step begins before this time.
    step_at: Monotonic,
    secrets: Rng,
    /// The number of passes completed since the start.
    pub(super) done: u64,
}

#[derive(Debug)]
struct Pass {
    target: Compaction,
    /// How far the log was compacted before.
    from: Offset,
    began: Monotonic,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Ready,
    Reading,
    Computing(OperationId),
    /// Waits for a disk operation of the log.
    Waiting,
}

impl Compactions {
    pub(super) fn new(now: Monotonic, config: &NodeConfig, secrets: Rng) -> Self {
        Self {
            threads: config.resources.compaction_threads,
            throttle: config.compaction_bytes_per_second,
            scan_at: now + config.compaction_check,
            due: WorkQueue::default(),
            passes: BTreeMap::new(),
            reads: BTreeMap::new(),
            jobs: Vec::new(),
            begin_at: now,
            step_at: now,
            secrets,
            done: 0,
        }
    }

    pub(super) fn reconfigure(&mut self, now: Monotonic, config: &NodeConfig) {
        self.threads = config.resources.compaction_threads;
        self.scan_at = self.scan_at.min(now + config.compaction_check);
        if self.throttle != config.compaction_bytes_per_second {
            (self.throttle, self.step_at) = (config.compaction_bytes_per_second, now);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let begin = self.due.next_at().filter(|_| self.passes.len() < self.threads).map(|at| at.max(self.begin_at));
        let step = self.passes.values().any(|pass| pass.state == State::Ready).then_some(self.step_at);
        earliest(Some(self.scan_at), earliest(begin, step))
    }

    pub(super) fn take_jobs(&mut self, effects: &mut Effects) {
        effects.jobs.append(&mut self.jobs);
    }

    /// Resumes the group's pass after a disk operation completed.
    pub(super) fn wake(&mut self, group: GroupId) {
        if let Some(pass) = self.passes.get_mut(&group).filter(|pass| pass.state == State::Waiting) {
            pass.state = State::Ready;
        }
    }

    /// Clears the backoff after a successful compaction pass or file copy, and queues another pass. Only a pass can
    /// discover that damage further on in the log can also be fixed by copying a peer's compacted file.
    pub(super) fn reset_pause(&mut self, group: GroupId) {
        self.due.remove(group);
        self.enqueue(group);
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.due.remove(group);
        self.passes.remove(&group);
    }

    fn enqueue(&mut self, group: GroupId) {
        if !self.passes.contains_key(&group) {
            self.due.push(group);
        }
    }

    fn pass(&mut self, group: GroupId) -> &mut Pass {
        self.passes.get_mut(&group).expect("the group has a compaction pass in progress")
    }

    fn begin_passes(&mut self, host: &mut Host<'_>, now: Monotonic) {
        while self.passes.len() < self.threads
            && let Some(group) = self.due.pop(now)
        {
            let Some(partition) = host.replicas.partition_mut(group) else { continue };
            let Some(target) = due_target(partition) else { continue };
            let settings = PassSettings {
                memory_bytes: host.config.resources.compaction_key_bytes / self.threads,
                // After a failure, the disk may still have room for a shorter pass without a scratch file.
                may_spill: !self.due.has_failed(group),
                secret: self.secrets.bytes16(),
                imported_until: partition.state.imported().until,
            };
            let from = partition.log.compacted_until();
            partition.log.begin_pass(target, settings);
            self.passes.insert(group, Pass { target, from, began: now, state: State::Ready });
        }
    }

    fn compute(&mut self, ids: &mut OperationIds, group: GroupId, work: PassWork) {
        let id = ids.next_id(Issuer::CompactionJob);
        self.pass(group).state = State::Computing(id);
        self.jobs.push(Job::new(id, || work.run()));
    }

    fn end_pass(&mut self, logger: &Logger, now: Monotonic, log: &PartitionLog) {
        let group = log.group();
        let pass = self.passes.remove(&group).expect("the group has a compaction pass in progress");
        if log.compacted_until() > pass.from {
            self.done += 1;
            info!(logger, "a partition is compacted"; "group" => group.0, "until" => log.compacted_until().0,
                "of" => pass.target.until.0, "bytes" => log.kept_bytes(), "ms" => now.since(pass.began).as_millis() as u64);
        } else if log.local_start() < pass.target.until {
            warn!(logger, "a compaction pass met damage or a full disk: it will be repeated"; "group" => group.0);
            return self.due.push_failed(group, now, PAUSES);
        }
        // The pass may have stopped short of its target, or a newer command may have come.
        self.reset_pause(group);
    }

    /// Schedules due compactions and advances the running passes.
    pub(super) fn poll(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Now) {
        if now.monotonic >= self.scan_at {
            self.scan_at = now.monotonic + host.config.compaction_check;
            self.scan(host, queues, now);
        }
        let now = now.monotonic;
        if host.process.is_stopping() {
            self.step_at = now + *PAUSES.start();
        }
        if now >= self.begin_at {
            if host.process.is_stopping() || host.replicas.has_full_disk() {
                self.begin_at = now + *PAUSES.start();
            } else {
                self.begin_passes(host, now);
            }
        }
        if now >= self.step_at {
            let ready = self.passes.iter().filter(|(_, pass)| pass.state == State::Ready);
            for group in ready.map(|(group, _)| *group).collect::<Vec<_>>() {
                self.begin_step(host, queues, now, group);
            }
        }
    }

    fn scan(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Now) {
        let agreed = host.network.agreed_wall(now);
        for (id, partition) in host.replicas.partitions_mut(GroupId(0)) {
            if partition.log.forget_offers(now.monotonic) {
                queues.writer.wake(id);
            }
        }
        for (id, replica) in host.replicas.iter() {
            let Machine::Partition(partition) = &replica.machine else { continue };
            if partition.log.missing_before().is_some() {
                queues.damage.needs_copy.insert(*id);
            } else if due_target(partition).is_some() {
                self.enqueue(*id);
            } else if let Some((topic, _)) = host.image.topic_of_group(*id).filter(|_| replica.is_serving())
                && !partition.log.is_compacting()
                // The command carries a timestamp, so propose it only if a majority of the clocks agree on the time.
                && let Some(next) = agreed.and_then(|now| next_compaction(&topic.configs, partition, now))
            {
                debug!(host.logger, "a partition is to be compacted"; "group" => id.0, "until" => next.until.0);
                queues.events.push(StorageEvent::Propose(*id, PartitionCommand::Compact(next)));
            }
        }
    }

    /// Schedules a pass if the applied entry made one due.
    pub(super) fn applied(&mut self, partition: &Partition) {
        if due_target(partition).is_some() {
            self.enqueue(partition.log.group());
        }
    }

    fn begin_step(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Monotonic, group: GroupId) {
        let (pass, log) = (self.pass(group), queues.writer.change(log_of_pass(host.replicas, group)));
        if pass.target.until <= log.local_start() || rare!(CompactionAbandoned) {
            // All records up to the target have been deleted.
            log.abandon_compaction();
        }
        match log.advance_pass() {
            PassStep::Read(result) => self.feed_pass(queues, host.ids, log, result),
            PassStep::Compute(work) => self.compute(host.ids, group, work),
            PassStep::Waiting => pass.state = State::Waiting,
            PassStep::Over => self.end_pass(host.logger, now, log),
        }
    }

    fn feed_pass(&mut self, queues: &mut Queues, ids: &mut OperationIds, log: &mut PartitionLog, result: ReadResult) {
        let group = log.group();
        let pass = self.pass(group);
        pass.state = State::Ready;
        let batches = match result {
            ReadResult::Ready(batches) => batches,
            ReadResult::Empty => Default::default(),
            ReadResult::NeedsDisk(plan) => {
                pass.state = State::Reading;
                self.reads.insert(queues.reads.start(ids, LogReader::Compaction, plan.action()), plan);
                return;
            }
            ReadResult::OutOfRange | ReadResult::Damaged => {
                queues.writer.change(log).abandon_damaged_pass(pass.target);
                queues.damage.queue_repair(group);
                queues.damage.needs_copy.insert(group);
                return;
            }
        };
        if let Some(work) = log.feed_pass(batches) {
            self.compute(ids, group, work);
        }
    }

    /// Handles the result of a compaction step's job.
    pub(super) fn job_done(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        now: Now,
        job: OperationId,
        output: JobOutput,
    ) {
        let Self { passes, throttle, step_at, .. } = self;
        let Some((&group, pass)) = passes.iter_mut().find(|(_, pass)| pass.state == State::Computing(job)) else {
            return;
        };
        let result: PassResult = *output.downcast().expect("a compaction job returns a `PassResult`");
        if let Some(rate) = *throttle {
            let cost = Duration::from_nanos(result.disk_bytes() as u64 * 1_000_000_000 / rate);
            *step_at = (now.monotonic - CREDIT).max(*step_at) + cost;
        }
        pass.state = State::Ready;
        queues.writer.change(log_of_pass(host.replicas, group)).complete_step(result);
    }

    pub(super) fn finish_read(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,

        log: Option<&mut PartitionLog>,
        read: FinishedRead,
    ) {
        let plan = read.take_plan(&mut self.reads);
        let Some(log) = log else { return };
        let result = log.complete_read(plan, read.result).unwrap_or_else(|error| {
            queues.damage.report(read.group, &error);
            ReadResult::Damaged
        });
        // The read may belong to a previous replica of this group, whose pass is gone.
        if self.passes.get(&read.group).is_some_and(|pass| pass.state == State::Reading) {
            self.feed_pass(queues, ids, log, result);
        } else if let ReadResult::NeedsDisk(plan) = result {
            log.cancel_read(plan);
        }
    }
}

fn log_of_pass(replicas: &mut Replicas, group: GroupId) -> &mut PartitionLog {
    replicas.log_mut(group).expect("a compaction pass ends when its replica is removed")
}

/// Bytes of segments that are due for compaction, whether their leader has decided it yet or not.
pub(crate) fn compaction_backlog(replicas: &BTreeMap<GroupId, Replica>, image: &MetadataImage, now: Wall) -> u64 {
    let of_replica = |(group, replica): (&GroupId, &Replica)| {
        let (partition, (topic, _)) = (replica.partition()?, image.topic_of_group(*group)?);
        let next = next_compaction(&topic.configs, partition, now);
        Some(partition.log.uncompacted_bytes(next.unwrap_or(partition.state.compactions().newest()).until))
    };
    replicas.iter().filter_map(of_replica).sum()
}

/// The replica's compaction target, if a pass is due and can start.
fn due_target(partition: &Partition) -> Option<Compaction> {
    let newest = partition.state.compactions().newest();
    let is_due = newest.until > partition.log.compacted_until().max(partition.log.local_start());
    let is_complete = || {
        // Postpone a log that lacks its beginning or is receiving a snapshot.
        partition.state.next_offset() == partition.log.next_offset()
            && partition.log.missing_before().is_none()
            && !partition.log.is_compacting()
    };
    (is_due && is_complete()).then_some(newest)
}

/// The next compaction for the leader to propose, if one is due.
fn next_compaction(configs: &TopicConfigs, partition: &Partition, now: Wall) -> Option<Compaction> {
    // Apply refuses a compaction while the tier has records.
    if !configs.compacts() || !partition.state.manifest().rows().is_empty() {
        return None;
    }
    let ago = |milliseconds: i64| now.0.saturating_sub(milliseconds);
    let policy = CompactionPolicy {
        ratio: configs.min_cleanable_dirty_ratio(),
        settled_before: match configs.min_compaction_lag_ms() {
            0 => None,
            lag => Some(ago(lag)),
        },
        due_before: ago(configs.max_compaction_lag_ms()),
        stable: partition.state.compactable_end(),
    };
    let until = partition.log.compaction_due(policy)?;
    let next = partition.state.compactions().next(until, Wall(ago(configs.delete_retention_ms())));
    (until > partition.state.compactions().newest().until).then_some(next)
}
