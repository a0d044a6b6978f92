//! The task of a sink: a member of the consumer group `connect-<name>`, which writes one batch at a time.
//!
//! Invariant: an offset is committed only when every record before it is stored, is a dead letter, or was dropped by a
//! transform. A partition that fails is paused and later read again, while the task stays in its group.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kauri_client::{ErrorKind, Event, NewRecord, NewTopic, Rebalance, Start, Str, Subscription};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{
    Task, Worker,
    batches::{Batches, Key, Raw},
    cluster_error, ensure_topic,
    members::SESSION,
    starts,
    task::{printable, printable_error},
};
use crate::{
    Error, Health, Partition, Record, Result, Sink, Written,
    config::{Checked, DEAD_LETTER_TOPIC},
    data::{Budget, Converter},
    settings::whole_match,
};

/// How far a task fetches ahead of its batches.
const PREFETCH_BYTES: usize = 8 << 20;
const LAG_INTERVAL: Duration = Duration::from_secs(1);
/// How often the positions of the other system are checked, and the topics of a pattern are listed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The bounds of the pause of a partition that has failed or waits. It grows with the time since then.
const STALL_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(5));
/// A partition that waits for longer counts as failed, whatever the patience of its record.
const WAIT_MAX: Duration = Duration::from_secs(300);

pub(crate) fn group_of(connector: &str) -> String {
    format!("connect-{connector}")
}

pub(crate) async fn run<S: Sink>(task: &Task, config: &mut Checked) -> Result<()> {
    while !task.is_stopping() {
        let mut running = tokio::select! {
            started = Running::<S>::start(task, config) => started?,
            () = task.stopping() => return Ok(()),
        };
        // What is not written by now stays uncommitted, and is read again.
        while !task.is_stopping() && !running.has_other_topics().await {
            if let Some(partition) = running.gather().await? {
                running.write(&partition).await?;
            }
            running.check_positions().await?;
        }
    }
    Ok(())
}

/// The topics that exist, and a warning for each that does not.
pub(crate) async fn find_topics(worker: &Worker, config: &Checked) -> Result<(BTreeSet<Str>, Vec<String>)> {
    let admin = worker.client().admin();
    if let Some(pattern) = config.settings.optional("topics.regex") {
        let regex = whole_match("topics.regex", pattern)?;
        let all = admin.list_topics().await.map_err(cluster_error)?;
        let is_read =
            |topic: &Str| regex.is_match(topic) && !topic.starts_with("__") && Some(&**topic) != config.dead_letters();
        let topics = BTreeSet::from_iter(all.into_iter().filter(is_read));
        let warning = topics.is_empty().then(|| format!("no topic matches {pattern}"));
        return Ok((topics, Vec::from_iter(warning)));
    }
    let described = admin.describe_topics(config.settings.list("topics")).await.map_err(cluster_error)?;
    let (missing, found): (Vec<_>, Vec<_>) =
        described.into_iter().partition(|(_, it)| it.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound));
    let warnings =
        missing.into_iter().map(|(topic, _)| format!("the topic {topic} does not exist, and is read once it does"));
    Ok((found.into_iter().map(|(topic, _)| topic).collect(), warnings.collect()))
}

struct Running<'a, S> {
    task: &'a Task,
    config: &'a mut Checked,
    subscription: Subscription,
    /// `None` after an error, until the next attempt.
    sink: Option<S>,
    /// The topic for rejected records. Without one they stop their partitions.
    dead_letters: Option<String>,
    batches: Batches,
    /// The subscribed topics, a warning for each missing one, and when to look for others.
    topics: (BTreeSet<Str>, Vec<String>, Instant),
    /// The id that each topic had when the task first saw it.
    topic_ids: BTreeMap<Str, String>,
    /// The offset that was last committed for each partition since its assignment.
    committed: BTreeMap<Key, i64>,
    /// The partitions whose positions the open sink has confirmed lately, and when that ends.
    checked: (BTreeSet<Key>, Instant),
    stalls: BTreeMap<Key, Stall>,
    /// The partitions of which the other system has lost records.
    losses: BTreeSet<Key>,
    /// The topics whose first records were deleted before the sink began.
    late: BTreeSet<Str>,
    /// The topics that were restored or created again. A sink with positions reports that itself.
    replaced: BTreeSet<Str>,
    /// The topics that are sent again, because the group has lost its offsets.
    repeated: BTreeSet<Str>,
}

/// Why a record cannot be stored.
struct Rejection {
    offset: i64,
    /// As Java names it.
    stage: &'static str,
    reason: String,
    patience: Duration,
}

/// A partition that does not get past a record.
struct Stall {
    offset: i64,
    since: Instant,
    /// `None` while it is read again.
    resume_at: Option<Instant>,
    message: String,
    has_failed: bool,
}

impl<'a, S: Sink> Running<'a, S> {
    async fn start(task: &'a Task, config: &'a mut Checked) -> Result<Self> {
        let sink = S::open(&config.settings).await?;
        let client = task.worker.client();
        if let Some(topic) = config.dead_letters() {
            ensure_topic(client, topic, NewTopic::new(topic)).await?;
        }
        // A subscription would create a missing topic, without the settings of its source.
        let (first, topics, warnings) = loop {
            let (topics, warnings) = find_topics(&task.worker, config).await?;
            task.set_health(&config.settings, Health { warnings: warnings.clone(), ..Health::default() });
            if let Some(first) = topics.first() {
                break (first.clone(), topics, warnings);
            }
            task.opened();
            sleep(LAG_INTERVAL / 2).await;
        };
        let subscribe = topics.iter().fold(client.subscribe(&first), |subscribe, topic| subscribe.topic(topic));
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
            dead_letters: config.dead_letters().map(str::to_owned),
            batches: Batches::new(&config.settings),
            config,
            topics: (topics, warnings, Instant::now() + LAG_INTERVAL),
            topic_ids: BTreeMap::new(),
            committed: BTreeMap::new(),
            checked: (BTreeSet::new(), Instant::now()),
            stalls: BTreeMap::new(),
            losses: BTreeSet::new(),
            late: BTreeSet::new(),
            replaced: BTreeSet::new(),
            repeated: BTreeSet::new(),
        })
    }

    async fn has_other_topics(&mut self) -> bool {
        let (topics, missing, look_at) = &mut self.topics;
        if Instant::now() < *look_at || missing.is_empty() && self.config.settings.optional("topics.regex").is_none() {
            return false;
        }
        let found = timeout(LAG_INTERVAL, find_topics(&self.task.worker, self.config)).await;
        *look_at = Instant::now() + if missing.is_empty() { CHECK_INTERVAL } else { LAG_INTERVAL };
        matches!(found, Ok(Ok((found, _))) if found != *topics)
    }

    /// Reads until a batch is due, and returns its partition. It may also return early without one.
    async fn gather(&mut self) -> Result<Option<Key>> {
        self.check_topics()?;
        for ((topic, index), stall) in &mut self.stalls {
            if stall.resume_at.take_if(|at| *at <= Instant::now()).is_some() {
                self.subscription.resume(topic, *index).ok();
            }
        }
        self.report();
        let end = self.stalls.values().filter_map(|it| it.resume_at).fold(Instant::now() + LAG_INTERVAL, Instant::min);
        let task = self.task;
        let stopping = task.stopping();
        let timer = sleep_until(end);
        tokio::pin!(stopping, timer);
        let mut count = 0;
        let mut due = None;
        loop {
            if count != self.batches.len() {
                count = self.batches.len();
                due = None;
                if let Some((due_at, partition)) = self.batches.oldest().filter(|(at, _)| *at <= timer.deadline()) {
                    timer.as_mut().reset(due_at);
                    due = Some(partition);
                }
            }
            tokio::select! {
                biased;
                () = &mut stopping => return Ok(None),
                () = &mut timer => return Ok(due),
                event = self.subscription.next_event() => match received(event)? {
                    Event::Record(record) => {
                        if let Some(partition) = self.batches.push(record) {
                            return Ok(Some(partition));
                        }
                    }
                    Event::Rebalance(rebalance) => {
                        self.rebalance(&rebalance);
                        return Ok(None);
                    }
                },
            }
        }
    }

    /// Restarts the task if a topic was deleted and created again. The task's own positions belong to the old topic.
    fn check_topics(&mut self) -> Result<()> {
        for topic in &self.topics.0 {
            let Some(id) = self.subscription.topic_id(topic).map(|id| id.to_string()) else { continue };
            if self.topic_ids.insert(topic.clone(), id.clone()).is_some_and(|before| before != id) {
                return Err(Error::retriable(format!("{topic} was created again, and is read from its start")));
            }
        }
        Ok(())
    }

    /// Drops the batches of the partitions that move, and returns those partitions.
    fn rebalance<'r>(&mut self, rebalance: &'r Rebalance) -> &'r BTreeSet<Key> {
        let (Rebalance::Assigned(partitions) | Rebalance::Revoking(partitions) | Rebalance::Lost(partitions)) =
            rebalance;
        for partition in partitions {
            self.batches.take(partition);
            self.committed.remove(partition);
            self.checked.0.remove(partition);
            self.stalls.remove(partition);
            self.losses.remove(partition);
        }
        partitions
    }

    /// Compares the other system's position in each partition that is due, also while it gets no records.
    async fn check_positions(&mut self) -> Result<()> {
        if self.checked.1 > Instant::now() {
            return Ok(());
        }
        self.checked = (BTreeSet::new(), Instant::now() + CHECK_INTERVAL);
        for key in self.subscription.assignment() {
            // A restored partition may get no further record.
            if let Some(offset) = self.assigned_at(&key).filter(|_| self.topic_ids.contains_key(&key.0)) {
                self.begin(&key, offset).await?;
            }
            let Some(start) = self.start_of(&key) else { continue };
            self.losses.extend((start.lost_for == Some(self.task.generation)).then(|| key.clone()));
            self.late.extend((start.late_for == Some(self.task.generation)).then(|| key.0.clone()));
            self.repeated.extend((start.repeated_for == Some(self.task.generation)).then(|| key.0.clone()));
            // A write that was not committed may have removed what the receipt names.
            match self.subscription.lag() == Some(0) && self.batches.len() == 0 && !self.stalls.contains_key(&key) {
                true => _ = self.review(&key, None).await?,
                false => _ = self.call(&key, None, async |_, _| Ok(())).await?,
            }
        }
        Ok(())
    }

    /// Lets the sink check and renew its receipt. Returns whether the partition goes on, as [`Running::call`] does.
    async fn review(&mut self, key: &Key, offset: Option<i64>) -> Result<bool> {
        let Some(start) = &self.start_of(key) else { return Ok(true) };
        let review = async |sink: &mut S, partition: &Partition| {
            let mut receipt = start.receipt.clone();
            Ok((sink.review(partition, &mut receipt).await?, receipt))
        };
        let Some((has_kept, receipt)) = self.call(key, offset, review).await? else { return Ok(false) };
        let lost_for = if has_kept { start.lost_for } else { Some(self.task.generation) };
        self.losses.extend((!has_kept).then(|| key.clone()));
        starts::update(self.task, &self.partition(key), |it| {
            it.receipt = receipt;
            it.lost_for = lost_for;
        })
        .await?;
        Ok(true)
    }

    /// The group's offset when the partition was assigned.
    fn assigned_at(&self, (topic, index): &Key) -> Option<i64> {
        Some(self.subscription.assigned_at(topic, *index).ok()??.offset)
    }

    /// Stores that the sink begins at this offset, unless it has begun in the partition.
    async fn begin(&mut self, key: &Key, offset: i64) -> Result<()> {
        if self.start_of(key).is_some() {
            return Ok(());
        }
        let topic_id = self.topic_ids.get(&key.0).cloned();
        let committed = self.assigned_at(key);
        let is_late = committed.is_none() && self.is_late(key).await?;
        starts::begin(self.task, (&key.0, key.1), starts::Beginning { topic_id, offset, committed, is_late }).await
    }

    /// Whether a new copy of a table cannot get the first records of this partition.
    async fn is_late(&mut self, (topic, index): &Key) -> Result<bool> {
        if self.config.settings.optional("insert.mode") != Some("upsert") {
            return Ok(false);
        }
        let offsets = self.task.worker.client().admin().offsets(topic).await.map_err(cluster_error)?;
        Ok(offsets.get(index).is_some_and(|offsets| offsets.start > 0))
    }

    fn start_of(&self, (topic, index): &Key) -> Option<starts::Start> {
        starts::get(
            &self.task.worker,
            &self.task.id.connector,
            (topic, *index),
            self.topic_ids.get(topic).map(|id| &**id),
        )
    }

    fn partition(&self, key: &Key) -> Partition {
        let topic_id = self.topic_ids.get(&key.0).cloned();
        let (generation, restored_at, earlier_topic_ids) =
            self.start_of(key).map(|it| (it.generation, it.restored_at, it.earlier_topic_ids)).unwrap_or_default();
        Partition { topic: key.0.to_string(), topic_id, generation, restored_at, earlier_topic_ids, index: key.1 }
    }

    /// Writes a partition's batch and commits it. It gives up if the partition moves or fails, or the task stops.
    async fn write(&mut self, key: &Key) -> Result<()> {
        let raws = self.batches.take(key);
        let mut rest = &raws[..];
        while !rest.is_empty()
            && let Some(count) = self.write_part(key, rest).await?
        {
            rest = &rest[count..];
        }
        Ok(())
    }

    /// Writes and commits as many records as fit into memory. Returns how many, or `None` to drop the others.
    async fn write_part(&mut self, key: &Key, raws: &[Raw]) -> Result<Option<usize>> {
        self.check_topics()?;
        self.begin(key, raws[0].offset).await?;
        let partition = self.partition(key);
        self.task.uses_topic(&partition.topic);
        let (raws, records, mut unreadable) = self.decode(&partition, raws).await?;
        let end = raws[raws.len() - 1].offset + 1;
        if self.dead_letters.is_some() {
            // Before any write, because a sink that stores a position behind them never gets them again.
            self.reject(key, raws, std::mem::take(&mut unreadable)).await?;
        }

        let mut rest = &records[..];
        let mut stored = raws[0].offset;
        while let Some(first) = rest.first() {
            let same_topic = &rest[..rest.iter().take_while(|record| record.topic == first.topic).count()];
            let write = async |sink: &mut S, partition: &Partition| sink.write(partition, same_topic).await;
            let Some(Written { next_offset, rejected }) = self.call(key, Some(first.offset), write).await? else {
                return Ok(None);
            };
            assert!(next_offset > first.offset, "Sink::write must store or reject the first record");
            if !self.review(key, Some(first.offset)).await? {
                return Ok(None);
            }
            let rejected = Vec::from_iter(rejected.into_iter().map(|it| Rejection {
                offset: it.offset,
                stage: "TASK_PUT",
                reason: it.reason,
                patience: it.patience,
            }));
            let done = rest.partition_point(|record| record.offset < next_offset);
            let count = done - rejected.len();
            stored = if rejected.is_empty() { next_offset } else { stored };
            if !self.reject(key, raws, rejected).await? {
                return Ok(None);
            } else if next_offset > end {
                return self.skip_to(key, next_offset).await.map(|()| None);
            }
            self.commit(key, next_offset, count).await?;
            rest = &rest[done..];
        }
        let end = unreadable.first().map_or(end, |first| first.offset);
        if stored < end {
            let advance = async |sink: &mut S, partition: &Partition| sink.advance(partition, end).await;
            if self.call(key, Some(stored), advance).await?.is_none() {
                return Ok(None);
            }
            self.commit(key, end, 0).await?;
        }
        Ok(self.reject(key, raws, unreadable).await?.then_some(raws.len()))
    }

    /// Converts and transforms the first records, and returns which. Without dead letters it ends at one that fails.
    async fn decode<'r>(
        &mut self,
        partition: &Partition,
        raws: &'r [Raw],
    ) -> Result<(&'r [Raw], Vec<Record>, Vec<Rejection>)> {
        let Checked { keys, values, transforms, settings, .. } = &mut *self.config;
        let topic: Arc<str> = partition.topic.as_str().into();
        let mut decode = |raw: &Raw, keys: &mut Converter, values: &mut Converter, budget: &mut Budget| {
            let failed = |stage, reason| Rejection { offset: raw.offset, stage, reason, patience: Duration::ZERO };
            if let Some(why) = &raw.refusal {
                return Err(failed(
                    "KAFKA_CONSUME",
                    format!("its key, value and headers are only in its topic: {why}"),
                ));
            }
            let key = keys.decode(raw.key.as_ref(), budget);
            let key =
                key.map_err(|why| failed("KEY_CONVERTER", format!("key.converter cannot read the key: {why}")))?;
            let value = values
                .decode(raw.value.as_ref(), budget)
                .map_err(|why| failed("VALUE_CONVERTER", format!("value.converter cannot read the value: {why}")))?;
            let timestamp = Some(raw.timestamp);
            let headers = raw.headers.clone();
            let record =
                Record { timestamp, headers, offset: raw.offset, ..Record::new(Arc::clone(&topic), key, value) };
            let record =
                transforms.apply(record, Some(partition.index), budget).map_err(|why| failed("TRANSFORMATION", why))?;
            match record
                .as_ref()
                .filter(|it| it.value.value.is_null())
                .map(|_| settings.text("behavior.on.null.values"))
            {
                Some("ignore") => Ok(None),
                Some("fail") => {
                    Err(failed("TASK_PUT", "it is a tombstone, and behavior.on.null.values is `fail`".to_owned()))
                }
                _ => Ok(record),
            }
        };
        let mut records = Vec::new();
        let mut unreadable = Vec::new();
        let mut bytes = 0;
        for (index, raw) in raws.iter().enumerate() {
            let mut budget = Budget::new(self.batches.budget_bytes());
            keys.prepare_read(raw.key.as_ref()).await?;
            values.prepare_read(raw.value.as_ref()).await?;
            match decode(raw, keys, values, &mut budget) {
                Ok(record) => records.extend(record),
                Err(mut rejection) => {
                    if raw.refusal.is_some() || budget.charge(0).is_err() {
                        rejection.reason += "; batch.bytes raises this limit";
                    }
                    bytes += rejection.reason.len();
                    unreadable.push(rejection);
                }
            }
            bytes += budget.used();
            if bytes >= self.batches.decoded_bytes_max() || !unreadable.is_empty() && self.dead_letters.is_none() {
                return Ok((&raws[..=index], records, unreadable));
            }
        }
        Ok((raws, records, unreadable))
    }

    /// Calls the sink until that succeeds. `offset` is that of the first record that is not stored yet. Returns `None`
    /// if the partition has moved, has failed or is read again, or if the task stops.
    async fn call<T>(
        &mut self,
        key: &Key,
        offset: Option<i64>,
        work: impl AsyncFnOnce(&mut S, &Partition) -> Result<T> + Copy,
    ) -> Result<Option<T>> {
        let partition = self.partition(key);
        while !self.task.is_stopping() && self.subscription.assignment().contains(key) {
            let result = match self.open_at(key, &partition, offset).await {
                Ok(Some(mut sink)) => work(&mut sink, &partition).await.inspect(|_| self.sink = Some(sink)).map(Some),
                Ok(None) => Ok(None),
                Err(error) => Err(error),
            };
            let pause = match (result.map_err(|error| printable_error(&self.config.settings, error)), offset) {
                (Ok(result), _) => return Ok(result),
                (Err(error), _) if error.is_retriable() => self.task.fail(error),
                (Err(error), None) => return Err(error),
                (Err(error), Some(offset)) => {
                    self.stall(key, offset, format!("{}-{} cannot be written: {error}", key.0, key.1), true);
                    break;
                }
            };
            if !self.idle(key, Instant::now() + pause).await? {
                break;
            }
        }
        Ok(None)
    }

    /// Takes the sink, once it has confirmed its position. `None` if the partition is read again from an earlier one.
    async fn open_at(&mut self, key: &Key, partition: &Partition, next: Option<i64>) -> Result<Option<S>> {
        let mut sink = match self.sink.take() {
            Some(sink) => sink,
            None => {
                // The password may have been replaced.
                self.config.settings = self.task.fresh_settings()?;
                self.checked.0 = BTreeSet::new();
                S::open(&self.config.settings).await?
            }
        };
        if self.checked.0.contains(key) {
            return Ok(Some(sink));
        }
        let stored =
            sink.position(partition).await?.map(|it| it.max(self.start_of(key).and_then(|it| it.offset).unwrap_or(0)));
        if stored.is_none() && self.start_of(key).is_some_and(|it| it.replaced_for == Some(self.task.generation)) {
            self.replaced.insert(key.0.clone());
        }
        match self.subscription.assigned_at(&key.0, key.1) {
            Ok(None) if !self.committed.contains_key(key) => self.check_without_offset(key, stored, next).await?,
            Ok(_) => starts::update(self.task, partition, |start| start.has_committed = true).await?,
            Err(_) => {}
        }
        self.checked.0.insert(key.clone());
        let assigned_at = || self.assigned_at(key);
        let committed = self.committed.get(key).copied().or_else(assigned_at);
        let Some((stored, committed)) = stored.zip(committed).filter(|(stored, committed)| stored < committed) else {
            return Ok(Some(sink));
        };
        let topic = &partition.topic;
        let partition = partition.index;
        tracing::warn!(task = %self.task.id, topic, partition, stored, committed, "the other system is behind, and gets its records again");
        self.committed.insert(key.clone(), stored);
        self.batches.take(key);
        self.subscription.seek(topic, partition, Start::Offset(stored)).ok();
        self.sink = Some(sink);
        Ok(None)
    }

    /// Without an offset, the group reads from the oldest record. Fails if that may skip records, and warns if it
    /// repeats some. `stored` is the sink's own position, and `next` the offset that is about to be written.
    async fn check_without_offset(&mut self, key: &Key, stored: Option<i64>, next: Option<i64>) -> Result<()> {
        let Some(start) = self.start_of(key) else { return Ok(()) };
        let (topic, index) = key;
        let task = self.task;
        let needed = stored.or(start.offset).unwrap_or(0);
        if next.is_none_or(|next| next > needed) {
            let offsets = task.worker.client().admin().offsets(topic).await.map_err(cluster_error)?;
            if let Some(oldest) = offsets.get(index).map(|it| it.start).filter(|oldest| *oldest > needed) {
                return Err(Error::fatal(format!(
                    "the group {} has no offset for {topic}-{index}, as after a long pause, and the records before \
                     offset {oldest} are deleted, so the sink may have missed some; to go on from the oldest, stop the \
                     connector and delete its offsets",
                    group_of(&task.id.connector)
                )));
            }
        }
        if stored.is_none() && start.has_committed {
            starts::update(task, &self.partition(key), |start| start.repeated_for = Some(task.generation)).await?;
            self.repeated.insert(topic.clone());
        }
        Ok(())
    }

    /// Pauses the partition, and later reads it again from this offset.
    fn stall(&mut self, key: &Key, offset: i64, message: String, has_failed: bool) {
        self.task.count(|counters| counters.errors += u64::from(has_failed));
        let since = self.stalled_since(key, offset);
        let resume_at = Some(Instant::now() + (since.elapsed() / 2).clamp(STALL_PAUSE.0, STALL_PAUSE.1));
        self.stalls.insert(key.clone(), Stall { offset, since, resume_at, message, has_failed });
        self.batches.take(key);
        self.subscription
            .pause(&key.0, key.1)
            .and_then(|()| self.subscription.seek(&key.0, key.1, Start::Offset(offset)))
            .ok();
    }

    fn stalled_since(&self, key: &Key, offset: i64) -> Instant {
        self.stalls.get(key).filter(|stall| stall.offset == offset).map_or_else(Instant::now, |stall| stall.since)
    }

    /// Takes part in rebalances until the deadline, without reading. Returns whether the partition has stayed.
    async fn idle(&mut self, key: &Key, deadline: Instant) -> Result<bool> {
        self.report();
        let mut has_stayed = true;
        while has_stayed {
            for (topic, partition) in self.subscription.assignment() {
                self.subscription.pause(&topic, partition).ok();
            }
            tokio::select! {
                biased;
                () = self.task.stopping() => break,
                () = sleep_until(deadline) => break,
                event = self.subscription.next_event() => match received(event)? {
                    Event::Rebalance(rebalance) => has_stayed = !self.rebalance(&rebalance).contains(key),
                    // Of a partition that has just been assigned. The next turn pauses it.
                    Event::Record(record) => _ = self.batches.push(record),
                },
            }
        }
        for key in self.subscription.assignment() {
            if self.stalls.get(&key).is_none_or(|stall| stall.resume_at.is_none()) {
                self.subscription.resume(&key.0, key.1).ok();
            }
        }
        Ok(has_stayed)
    }

    /// Writes dead letters, or else stalls the partition at the first rejected record. Returns whether it goes on.
    async fn reject(&mut self, key: &Key, raws: &[Raw], rejections: Vec<Rejection>) -> Result<bool> {
        let Some(first) = rejections.first() else { return Ok(true) };
        let (topic, index) = key;
        let waited = self.stalled_since(key, first.offset).elapsed();
        let Some(dead_letters) = self.dead_letters.as_ref().filter(|_| waited >= first.patience) else {
            let record = format!("the record at offset {} of {topic}-{index}", first.offset);
            let message = match waited < first.patience {
                true => format!("{record} waits for those of other partitions: {}", first.reason),
                false => format!(
                    "{record} is rejected: {}; remove the cause, or set errors.tolerance=all and {DEAD_LETTER_TOPIC}",
                    first.reason
                ),
            };
            self.stall(key, first.offset, message, waited >= first.patience.min(WAIT_MAX));
            return Ok(false);
        };
        let letter = |rejection: &Rejection| {
            let found = raws.binary_search_by_key(&rejection.offset, |raw| raw.offset);
            let raw = &raws[found.expect("Sink::write must reject only records that it was given")];
            let own = raw.headers.iter().map(|(name, value)| (name.as_str(), value.clone()));
            let about = [
                ("__connect.errors.topic", topic.to_string()),
                ("__connect.errors.partition", index.to_string()),
                ("__connect.errors.offset", raw.offset.to_string()),
                ("__connect.errors.connector.name", self.task.id.connector.clone()),
                ("__connect.errors.task.id", self.task.id.index.to_string()),
                ("__connect.errors.stage", rejection.stage.to_owned()),
                ("__connect.errors.class.name", S::CLASS.name.to_owned()),
                ("__connect.errors.exception.message", printable(&self.config.settings, &rejection.reason)),
            ];
            // It gets a new timestamp, so that retention does not delete the letter of an old record at once.
            let letter = NewRecord::new(raw.value.clone()).key(raw.key.clone());
            let headers = own.chain(about.map(|(name, value)| (name, Some(value.into()))));
            headers.fold(letter, |letter, (name, value)| letter.header(name, value))
        };
        let letters: Vec<_> = rejections.iter().map(letter).collect();
        self.task.worker.client().send_all(dead_letters, letters).await.map_err(cluster_error)?;
        self.task.count(|counters| counters.dead_letters += rejections.len() as u64);
        Ok(true)
    }

    /// Continues where an earlier task has left the sink's own position.
    async fn skip_to(&mut self, key: &Key, offset: i64) -> Result<()> {
        let (topic, index) = key;
        let end = self.subscription.end_offset(topic, *index).await.map_err(cluster_error)?;
        if offset > end {
            return Err(Error::fatal(format!(
                "the sink has stored {topic}-{index} up to offset {offset}, but the partition ends at {end}; if the \
                 cluster was restored or the topic created again, stop the connector and delete its offsets"
            )));
        }
        self.subscription.seek(topic, *index, Start::Offset(offset)).map_err(cluster_error)?;
        self.batches.take(key);
        self.commit(key, offset, 0).await
    }

    async fn commit(&mut self, key: &Key, offset: i64, records: usize) -> Result<()> {
        // Store the flag first. Otherwise a crash could leave an offset without it, and its expiry would go unnoticed.
        if !self.committed.contains_key(key) {
            starts::update(self.task, &self.partition(key), |start| start.has_committed = true).await?;
        }
        self.check_topics()?;
        self.subscription.commit_offsets([(key.0.as_str(), key.1, offset)]).await.map_err(cluster_error)?;
        self.committed.insert(key.clone(), offset);
        self.stalls.retain(|stalled, stall| stalled != key || stall.offset >= offset);
        self.task.committed(records);
        Ok(())
    }

    fn report(&self) {
        let lag = self.subscription.lag().unwrap_or_default();
        self.task.count(|counters| counters.lag = lag);
        // Short waits are usual where rows refer to each other.
        let messages = |has_failed| {
            let stalls = self
                .stalls
                .values()
                .filter(|it| it.has_failed == has_failed && (has_failed || it.since.elapsed() > CHECK_INTERVAL));
            Vec::from_iter(stalls.map(|stall| stall.message.clone()))
        };
        let losses = self.losses.iter().map(|(topic, index)| {
            format!(
                "the other system no longer has what was written of {topic}-{index}. If that is not intended, empty \
                 it, stop the connector and delete its offsets. A restart of the connector ends this warning"
            )
        });
        let late = self.late.iter().map(|topic| {
            format!(
                "the first records of {topic} were deleted before the sink began, so its table may lack rows: set \
                 snapshot.request of its source to a new value. A restart of the connector ends this warning"
            )
        });
        let replaced = self.replaced.iter().map(|topic| {
            format!(
                "{topic} was restored or created again, so the other system may have records that the topic lacks, or \
                 get some twice. A restart of the connector ends this warning"
            )
        });
        let repeated = self.repeated.iter().map(|topic| {
            format!(
                "the sink's offsets in {topic} were deleted or have expired, or its first commit has failed, so the \
                 other system may get records twice. A restart of the connector ends this warning"
            )
        });
        let lasting = losses.chain(late).chain(replaced).chain(repeated).collect();
        let warnings = [self.topics.1.clone(), messages(false), lasting].concat();
        let mut health = self.sink.as_ref().map(S::health).unwrap_or_default();
        health.failures.extend(messages(true));
        health.warnings.extend(warnings);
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
