//! The task of a sink: a member of the consumer group `connect-<name>`, which writes one batch at a time.
//!
//! This module owns the loop, the assignment and the calls of the sink. `writes` takes a batch to the sink, `commits`
//! moves the group's offsets, `barrier` orders truncations, and `checks` compares the other system's positions.
//!
//! Invariant: an offset is committed only when every record before it is durable, is a dead letter, or was dropped by a
//! transform. A partition that fails is paused and later read again, while the task stays in its group.

mod barrier;
mod batches;
mod checks;
mod commits;
pub(super) mod starts;
mod topics;
mod writes;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use kauri_client::{ErrorKind, Event, NewTopic, Rebalance, Start, Str, Subscription};
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub(crate) use self::topics::{Topics, topic_filter};
use self::{
    barrier::Arrival,
    batches::{Batches, Key},
    commits::Progress,
};
use super::{Task, cluster_error, ensure_topic, members::SESSION, task::printable_error};
use crate::{Error, Health, Partition, Result, Sink, config::Checked};

/// How far a task fetches ahead of its batches.
const PREFETCH_BYTES: usize = 8 << 20;
/// How often an idle task reports its health, and commits past the ends of transactions.
const TICK: Duration = Duration::from_secs(1);
/// How often the positions of the other system are checked, and the topics of a pattern are listed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The bounds of the pause of a partition that has failed or waits. The pause grows with the time since then.
const STALL_PAUSE_MIN: Duration = Duration::from_millis(20);
const STALL_PAUSE_MAX: Duration = Duration::from_secs(5);

pub(crate) fn group_of(connector: &str) -> String {
    format!("connect-{connector}")
}

/// The lag of partitions, each with the offsets of its log and its committed offset.
pub(crate) fn total_lag(partitions: impl IntoIterator<Item = (Range<i64>, Option<i64>)>) -> u64 {
    let lags = partitions.into_iter().map(|(log, committed)| log.end.saturating_sub(committed.unwrap_or(log.start)));
    // A commit may be newer than the end that was read.
    lags.map(|lag| u64::try_from(lag).unwrap_or(0)).fold(0, u64::saturating_add)
}

pub(crate) async fn run<S: Sink>(task: &Task, config: &mut Checked) -> Result<()> {
    while !task.is_stopping() {
        let mut running = tokio::select! {
            started = Running::<S>::start(task, config) => started?,
            () = task.stopping() => return Ok(()),
        };
        while !task.is_stopping() && !running.topics.have_changed(&task.worker, running.config).await {
            running.idle().await?;
            if let Some(partition) = running.gather().await? {
                running.write(&partition).await?;
            }
            running.commit_what_is_due().await?;
            running.check_positions().await?;
        }
        // The batches that are not written by now stay uncommitted, and are read again.
        running.commit_staged().await?;
        if let Some(sink) = running.sink.take() {
            sink.close().await;
        }
    }
    Ok(())
}

struct Running<'a, S> {
    task: &'a Task,
    config: &'a mut Checked,
    subscription: Subscription,
    /// `None` after an error, until the next attempt.
    sink: Option<S>,
    /// The end of the pause after an error.
    retry_at: Option<Instant>,
    batches: Batches,
    topics: Topics,
    /// The id that each topic had when the task first saw it.
    topic_ids: BTreeMap<Str, String>,
    partitions: BTreeMap<Key, Assigned>,
    /// When the sink must commit what it has staged.
    commit_at: Option<Instant>,
    check_at: Instant,
    tick_at: Instant,
}

/// What the task has learned about a partition since its assignment.
#[derive(Default)]
struct Assigned {
    /// The offset that this task has last committed, or has gone back to.
    committed: Option<i64>,
    /// What the sink has been given and has not made durable.
    staged: Option<Progress>,
    /// Whether the open sink has confirmed its position lately.
    is_checked: bool,
    /// How far the partition was read at the last tick.
    read_at_tick: Option<i64>,
    stall: Option<Stall>,
    /// The last truncation that it has come to.
    arrival: Option<Arrival>,
    warnings: Vec<String>,
}

/// A partition that does not get past a record.
struct Stall {
    offset: i64,
    since: Instant,
    /// `None` while it is read again.
    resume_at: Option<Instant>,
    message: String,
    cause: StallCause,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StallCause {
    /// The record waits for other partitions, which is usual.
    Order,
    /// The registry does not respond, or lacks the record's schema.
    Registry,
    Rejection,
    /// The sink has returned an error, and was dropped.
    SinkError,
}

impl<'a, S: Sink> Running<'a, S> {
    async fn start(task: &'a Task, config: &'a mut Checked) -> Result<Self> {
        let sink = S::open(&config.settings).await?;
        let client = task.worker.client();
        if let Some(topic) = config.dead_letters() {
            ensure_topic(client, topic, NewTopic::new(topic)).await?;
        }
        // A subscription would create a missing topic, without the settings of its source.
        let topics = loop {
            let topics = Topics::find(&task.worker, config).await?;
            task.set_health(&config.settings, Health { warnings: topics.warnings.clone(), ..Health::default() });
            if !topics.names.is_empty() {
                break topics;
            }
            task.opened();
            sleep(TICK / 2).await;
        };
        let first = topics.names.first().expect("the loop waits for a topic");
        let subscribe = topics.names.iter().fold(client.subscribe(first), |subscribe, topic| subscribe.topic(topic));
        let subscribe = subscribe.group(&group_of(&task.id.connector)).manual_commits().session_timeout(SESSION);
        let subscribe = subscribe.consumer_config(|consumer| {
            consumer.prefetch_bytes = PREFETCH_BYTES;
            consumer.fetch_bytes = PREFETCH_BYTES / 2;
        });
        let subscription = subscribe.await.map_err(cluster_error)?;
        task.opened();
        Ok(Self {
            task,
            subscription,
            sink: Some(sink),
            retry_at: None,
            batches: Batches::new(&config.settings),
            config,
            topics,
            topic_ids: BTreeMap::new(),
            partitions: BTreeMap::new(),
            commit_at: None,
            check_at: Instant::now(),
            tick_at: Instant::now(),
        })
    }

    /// Reads until a batch is due, and returns its partition. It may also return early without one.
    async fn gather(&mut self) -> Result<Option<Key>> {
        self.check_topics()?;
        let mut end = self.commit_at.map_or(self.tick_at, |at| at.min(self.tick_at));
        for ((topic, index), partition) in &mut self.partitions {
            let Some(stall) = &mut partition.stall else { continue };
            if stall.resume_at.take_if(|at| *at <= Instant::now()).is_some() {
                self.subscription.resume(topic, *index).ok();
            }
            end = stall.resume_at.map_or(end, |at| at.min(end));
        }
        self.report(self.subscription.lag());
        let task = self.task;
        let stopping = task.stopping();
        let timer = sleep_until(end);
        tokio::pin!(stopping, timer);
        let mut count = 0;
        let mut due = None;
        loop {
            // Only a new batch can change which one is the oldest.
            if count != self.batches.len() {
                count = self.batches.len();
                due = None;
                if let Some((due_at, partition)) = self.batches.oldest().filter(|(at, _)| *at <= timer.deadline()) {
                    timer.as_mut().reset(due_at);
                    due = Some(partition);
                }
            }
            let event = tokio::select! {
                biased;
                () = &mut stopping => return Ok(None),
                () = &mut timer => return Ok(due),
                event = self.subscription.next_event() => received(event)?,
            };
            match event {
                Event::Record(record) => {
                    if let Some(partition) = self.batches.push(record) {
                        return Ok(Some(partition));
                    }
                }
                Event::Rebalance(rebalance) => {
                    self.rebalance(&rebalance).await?;
                    return Ok(None);
                }
            }
        }
    }

    /// Restarts the task if a topic was deleted and created again. The task's own positions belong to the old topic.
    fn check_topics(&mut self) -> Result<()> {
        for topic in &self.topics.names {
            let Some(id) = self.subscription.topic_id(topic).map(|id| id.to_string()) else { continue };
            if self.topic_ids.insert(topic.clone(), id.clone()).is_some_and(|before| before != id) {
                return Err(Error::retriable(format!("{topic} was created again, and is read from its start")));
            }
        }
        Ok(())
    }

    /// Forgets all about the partitions that move, and returns them.
    async fn rebalance(&mut self, rebalance: &Rebalance) -> Result<Vec<Key>> {
        let (Rebalance::Assigned(keys) | Rebalance::Revoking(keys) | Rebalance::Lost(keys)) = rebalance;
        if let Rebalance::Revoking(_) = rebalance {
            self.commit_staged().await?;
        }
        if !matches!(rebalance, Rebalance::Assigned(_)) {
            let partitions = Vec::from_iter(keys.iter().map(|key| self.partition(key)));
            if let Some(sink) = &mut self.sink {
                sink.revoked(&partitions);
            }
        }
        for key in keys {
            self.batches.take(key);
            // The sink cannot take the records of one partition out of its stage.
            if self.partitions.remove(key).is_some_and(|it| it.staged.is_some()) {
                self.drop_sink();
            }
        }
        Ok(keys.iter().cloned().collect())
    }

    fn assigned(&mut self, key: &Key) -> &mut Assigned {
        self.partitions.entry(key.clone()).or_default()
    }

    fn partition(&self, key: &Key) -> Partition {
        let (topic, index) = key;
        starts::partition(self.task, topic, *index, self.topic_ids.get(topic).cloned())
    }

    /// Calls the sink until that succeeds. `offset` is that of the first record that it has not been given yet. Returns
    /// `None` if the partition has moved, has failed or is read again, or if the task stops.
    async fn call<T>(
        &mut self,
        key: &Key,
        offset: Option<i64>,
        work: impl AsyncFnOnce(&mut S, &Partition) -> Result<T> + Copy,
    ) -> Result<Option<T>> {
        let partition = self.partition(key);
        while !self.task.is_stopping() && self.subscription.assignment().contains(key) {
            let result = match self.checked_sink(key, &partition, offset).await {
                Ok(Some(sink)) => work(sink, &partition).await,
                Ok(None) => break,
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(result) => return Ok(Some(result)),
                Err(error) => printable_error(&self.config.settings, error),
            };
            let is_read_again = self.assigned(key).staged.is_some();
            self.drop_sink();
            if !error.is_retriable() {
                // Without a record there is nothing at which the partition could wait.
                let Some(offset) = offset else { return Err(error) };
                let message = format!("{}-{} cannot be written: {error}", partition.topic, partition.index);
                self.stall(key, offset, message, StallCause::SinkError);
                break;
            }
            self.retry_at = Some(Instant::now() + self.task.fail(error));
            let moved = self.idle().await?;
            if is_read_again || moved.contains(key) {
                break;
            }
        }
        Ok(None)
    }

    /// Reads the partition again from this offset, unless it is already read from an earlier one.
    fn rewind(&mut self, key: &Key, offset: i64) {
        let (topic, index) = key;
        let unwritten = self.batches.take(key).first().map(|raw| raw.offset);
        let next = unwritten.or(self.subscription.position(topic, *index));
        let offset = next.map_or(offset, |next| next.min(offset));
        // It fails only if the partition has moved.
        self.subscription.seek(topic, *index, Start::Offset(offset)).ok();
    }

    /// Pauses the partition, and later reads it again from this offset.
    fn stall(&mut self, key: &Key, offset: i64, message: String, cause: StallCause) {
        let (topic, index) = key;
        let has_failed = matches!(cause, StallCause::Rejection | StallCause::SinkError);
        self.task.count(|counters| counters.errors += u64::from(has_failed));
        let since = self.stalled_since(key, offset);
        let resume_at = Some(Instant::now() + (since.elapsed() / 2).clamp(STALL_PAUSE_MIN, STALL_PAUSE_MAX));
        self.assigned(key).stall = Some(Stall { offset, since, resume_at, message, cause });
        self.subscription.pause(topic, *index).ok();
        self.rewind(key, offset);
    }

    fn stalled_since(&mut self, key: &Key, offset: i64) -> Instant {
        let stall = self.assigned(key).stall.as_ref().filter(|stall| stall.offset == offset);
        stall.map_or_else(Instant::now, |stall| stall.since)
    }

    /// Waits out the pause after an error, without reading. It takes part in rebalances, and returns what has moved.
    async fn idle(&mut self) -> Result<Vec<Key>> {
        let mut moved = Vec::new();
        let Some(deadline) = self.retry_at.take() else { return Ok(moved) };
        let lag = timeout(TICK, self.fresh_lag()).await.ok().flatten();
        self.report(lag.or(self.subscription.lag()));
        loop {
            for (topic, partition) in self.subscription.assignment() {
                self.subscription.pause(&topic, partition).ok();
            }
            let event = tokio::select! {
                biased;
                () = self.task.stopping() => break,
                () = sleep_until(deadline) => break,
                event = self.subscription.next_event() => received(event)?,
            };
            match event {
                Event::Rebalance(rebalance) => moved.extend(self.rebalance(&rebalance).await?),
                // Of a partition that has just been assigned. The next turn pauses it.
                Event::Record(record) => _ = self.batches.push(record),
            }
        }
        for key in self.subscription.assignment() {
            if self.assigned(&key).stall.as_ref().is_none_or(|stall| stall.resume_at.is_none()) {
                self.subscription.resume(&key.0, key.1).ok();
            }
        }
        Ok(moved)
    }

    /// Asks the brokers, because a paused subscription fetches nothing, and so does not see its partitions grow.
    async fn fresh_lag(&mut self) -> Option<u64> {
        let admin = self.task.worker.client().admin();
        let assignment = self.subscription.assignment();
        let mut partitions = Vec::new();
        for topic in self.topics.names.clone() {
            for (index, log) in admin.offsets(&topic).await.ok()? {
                let key = (topic.clone(), index);
                if assignment.contains(&key) {
                    partitions.push((log, self.committed(&key)));
                }
            }
        }
        Some(total_lag(partitions))
    }

    fn report(&self, lag: Option<u64>) {
        self.task.count(|counters| counters.lag = lag.unwrap_or_default());
        let mut health = self.sink.as_ref().map(S::health).unwrap_or_default();
        health.warnings.extend(self.topics.warnings.iter().cloned());
        for stall in self.partitions.values().filter_map(|it| it.stall.as_ref()) {
            let sentences = match stall.cause {
                StallCause::Rejection | StallCause::SinkError => &mut health.failures,
                _ if stall.since.elapsed() <= CHECK_INTERVAL => continue,
                StallCause::Registry => &mut health.warnings,
                StallCause::Order => &mut health.notes,
            };
            sentences.push(stall.message.clone());
        }
        // The partitions of a topic often have the same warning.
        for warning in self.partitions.values().flat_map(|it| &it.warnings) {
            if !health.warnings.contains(warning) {
                health.warnings.push(warning.clone());
            }
        }
        self.task.set_health(&self.config.settings, health);
    }
}

fn received(event: Option<kauri_client::Result<Event>>) -> Result<Event> {
    event.unwrap_or(Err(kauri_client::Error::Closed)).map_err(|error| match error.kind() {
        ErrorKind::OutOfRange => Error::fatal(format!(
            "records were deleted before the sink read them; to go on from the oldest, stop the connector and delete \
             its offsets ({error})"
        )),
        _ => cluster_error(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lag_counts_from_the_commit_or_else_the_start_and_is_never_negative() {
        assert_eq!(total_lag([(0..10, Some(7)), (100..120, None), (0..5, Some(6))]), 23);
    }
}
