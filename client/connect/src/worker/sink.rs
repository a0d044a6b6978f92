//! The task of a sink: a member of the consumer group `connect-<name>`, which writes one batch at a time.
//!
//! Invariant: an offset is committed only when every record before it is stored, is a dead letter, or was dropped by a
//! transform. While a write is retried, the task stays in its group and reads nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kauri_client::{ErrorKind, Event, NewRecord, NewTopic, Rebalance, Start, Str, Subscription};
use tokio::time::{Instant, sleep_until};

use super::{
    Task,
    batches::{Batches, Key, Raw},
    cluster_error, ensure_topic,
    members::SESSION,
    task::{printable, printable_error},
};
use crate::{
    Error, Partition, Record, Result, Sink, Written,
    config::{Checked, DEAD_LETTER_TOPIC},
    data::Budget,
};

/// How far a task fetches ahead of its batches.
const PREFETCH_BYTES: usize = 8 << 20;
const LAG_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn group_of(connector: &str) -> String {
    format!("connect-{connector}")
}

pub(crate) async fn run<S: Sink>(task: &Task, config: &mut Checked) -> Result<()> {
    let start = async {
        let (settings, client) = (&config.settings, task.worker.client());
        let sink = S::open(settings).await?;
        let dead_letters = settings.optional(DEAD_LETTER_TOPIC).filter(|_| settings.text("errors.tolerance") == "all");
        if let Some(topic) = dead_letters {
            ensure_topic(client, topic, NewTopic::new(topic)).await?;
        }
        let topics = settings.list("topics");
        let subscribe = topics.iter().fold(client.subscribe(topics[0]), |subscribe, topic| subscribe.topic(topic));
        let subscribe = subscribe.group(&group_of(&task.id.connector)).manual_commits().session_timeout(SESSION);
        let subscribe = subscribe.consumer_config(|consumer| {
            (consumer.prefetch_bytes, consumer.fetch_bytes) = (PREFETCH_BYTES, PREFETCH_BYTES / 2);
        });
        Ok::<_, Error>((sink, dead_letters.map(str::to_owned), subscribe.await.map_err(cluster_error)?))
    };
    let (sink, dead_letters, subscription) = tokio::select! {
        started = start => started?,
        () = task.stopping() => return Ok(()),
    };
    task.opened();
    let (batches, topic_ids) = (Batches::new(&config.settings), BTreeMap::new());
    let mut running = Running { task, config, subscription, sink: Some(sink), dead_letters, batches, topic_ids };
    // What is not written by now stays uncommitted, and is read again.
    while !task.is_stopping() {
        if let Some(partition) = running.gather().await? {
            running.write(&partition).await?;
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
    /// The topic for rejected records. Without one they fail the task.
    dead_letters: Option<String>,
    batches: Batches,
    /// The id that each topic had when the task first saw it.
    topic_ids: BTreeMap<Str, String>,
}

/// Why a record cannot be stored.
struct Rejection {
    offset: i64,
    /// As Java names it.
    stage: &'static str,
    reason: String,
}

impl<S: Sink> Running<'_, S> {
    /// Reads until a batch is due, and returns its partition. It may also return early without one.
    async fn gather(&mut self) -> Result<Option<Key>> {
        self.check_topics()?;
        self.measure_lag();
        let task = self.task;
        let (stopping, timer) = (task.stopping(), sleep_until(Instant::now() + LAG_INTERVAL));
        tokio::pin!(stopping, timer);
        let (mut count, mut due) = (0, None);
        loop {
            if count != self.batches.len() {
                (count, due) = (self.batches.len(), None);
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
        for topic in self.config.settings.list("topics").into_iter().map(|topic| Str::from(topic.to_owned())) {
            let Some(id) = self.subscription.topic_id(&topic).map(|id| id.to_string()) else { continue };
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
        }
        partitions
    }

    /// Writes a partition's batch and commits it. It gives up if the partition moves or the task stops.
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
        let topic_id = self.topic_ids.get(&key.0).cloned();
        let partition = Partition { topic: key.0.to_string(), topic_id, index: key.1 };
        self.task.uses_topic(&partition.topic);
        let (raws, records, mut unreadable) = self.decode(&partition, raws);
        let end = raws[raws.len() - 1].offset + 1;
        if self.dead_letters.is_some() {
            // Before any write, because a sink that stores a position behind them never gets them again.
            self.reject(&partition, raws, std::mem::take(&mut unreadable)).await?;
        }

        let (mut rest, mut committed) = (&records[..], raws[0].offset);
        while let Some(first) = rest.first() {
            let Some(Written { next_offset, rejected }) = self.store(key, &partition, rest).await? else {
                return Ok(None);
            };
            assert!(next_offset > first.offset, "Sink::write must store or reject the first record");
            let rejected =
                rejected.into_iter().map(|it| Rejection { offset: it.offset, stage: "TASK_PUT", reason: it.reason });
            let rejected: Vec<_> = rejected.collect();
            let done = rest.partition_point(|record| record.offset < next_offset);
            let count = done - rejected.len();
            self.reject(&partition, raws, rejected).await?;
            if next_offset > end {
                return self.skip_to(&partition, next_offset).await.map(|()| None);
            }
            self.commit(&partition, next_offset, count).await?;
            (rest, committed) = (&rest[done..], next_offset);
        }
        self.reject(&partition, raws, unreadable).await?;
        if committed < end {
            self.commit(&partition, end, 0).await?;
        }
        Ok(Some(raws.len()))
    }

    /// Converts and transforms the first records, and returns which. Without dead letters it ends at one that fails.
    fn decode<'r>(&mut self, partition: &Partition, raws: &'r [Raw]) -> (&'r [Raw], Vec<Record>, Vec<Rejection>) {
        let Checked { keys, values, transforms, .. } = &mut *self.config;
        let topic: Arc<str> = partition.topic.as_str().into();
        let mut decode = |raw: &Raw, budget: &mut Budget| {
            let failed = |stage, reason| Rejection { offset: raw.offset, stage, reason };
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
            let (timestamp, headers) = (Some(raw.timestamp), raw.headers.clone());
            let record = Record { topic: Arc::clone(&topic), key, value, timestamp, headers, offset: raw.offset };
            transforms.apply(record, Some(partition.index), budget).map_err(|why| failed("TRANSFORMATION", why))
        };
        let (mut records, mut unreadable, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (index, raw) in raws.iter().enumerate() {
            let mut budget = Budget::new(self.batches.budget_bytes());
            match decode(raw, &mut budget) {
                Ok(record) => records.extend(record),
                Err(rejection) => {
                    bytes += rejection.reason.len();
                    unreadable.push(rejection);
                }
            }
            bytes += budget.used();
            if bytes >= self.batches.decoded_bytes_max() || !unreadable.is_empty() && self.dead_letters.is_none() {
                return (&raws[..=index], records, unreadable);
            }
        }
        (raws, records, unreadable)
    }

    /// Calls the sink until it succeeds. Returns `None` if the partition has moved or the task stops.
    async fn store(&mut self, key: &Key, partition: &Partition, records: &[Record]) -> Result<Option<Written>> {
        while !self.task.is_stopping() && self.subscription.assignment().contains(key) {
            let attempt = async {
                let mut sink = match self.sink.take() {
                    Some(sink) => sink,
                    None => {
                        // The password may have been replaced.
                        self.config.settings = self.task.fresh_settings()?;
                        S::open(&self.config.settings).await?
                    }
                };
                let written = sink.write(partition, records).await?;
                self.sink = Some(sink);
                Ok::<_, Error>(written)
            };
            let pause = match attempt.await.map_err(|error| printable_error(&self.config.settings, error)) {
                Ok(written) => return Ok(Some(written)),
                Err(error) if error.is_retriable() => self.task.fail(error),
                Err(error) => return Err(error),
            };
            if !self.idle(key, Instant::now() + pause).await? {
                break;
            }
        }
        Ok(None)
    }

    /// Takes part in rebalances until the deadline, without reading. Returns whether the partition has stayed.
    async fn idle(&mut self, key: &Key, deadline: Instant) -> Result<bool> {
        self.measure_lag();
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
        for (topic, partition) in self.subscription.assignment() {
            self.subscription.resume(&topic, partition).ok();
        }
        Ok(has_stayed)
    }

    /// Writes dead letters. Without a topic for them, it commits up to the first rejected record and fails.
    async fn reject(&mut self, partition: &Partition, raws: &[Raw], rejections: Vec<Rejection>) -> Result<()> {
        let Some(first) = rejections.first() else { return Ok(()) };
        let Partition { topic, index, .. } = partition;
        let Some(dead_letters) = &self.dead_letters else {
            if first.offset > raws[0].offset {
                self.commit(partition, first.offset, 0).await?;
            }
            let reason = printable(&self.config.settings, &first.reason);
            return Err(Error::fatal(format!(
                "the record at offset {} of {topic}-{index} is rejected: {reason}; remove the cause, or set \
                 errors.tolerance=all and {DEAD_LETTER_TOPIC}",
                first.offset
            )));
        };
        let letter = |rejection: &Rejection| {
            let found = raws.binary_search_by_key(&rejection.offset, |raw| raw.offset);
            let raw = &raws[found.expect("Sink::write must reject only records that it was given")];
            let own = raw.headers.iter().map(|(name, value)| (name.as_str(), value.clone()));
            let about = [
                ("__connect.errors.topic", topic.clone()),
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
        Ok(())
    }

    /// Continues where an earlier task has left the sink's own position.
    async fn skip_to(&mut self, partition: &Partition, offset: i64) -> Result<()> {
        let Partition { topic, index, .. } = partition;
        let end = self.subscription.end_offset(topic, *index).await.map_err(cluster_error)?;
        if offset > end {
            return Err(Error::fatal(format!(
                "the sink has stored {topic}-{index} up to offset {offset}, but the partition ends at {end}; if the \
                 topic was created again, stop the connector and delete its offsets"
            )));
        }
        self.subscription.seek(topic, *index, Start::Offset(offset)).map_err(cluster_error)?;
        self.commit(partition, offset, 0).await
    }

    async fn commit(&mut self, partition: &Partition, offset: i64, records: usize) -> Result<()> {
        self.check_topics()?;
        let offsets = [(partition.topic.as_str(), partition.index, offset)];
        self.subscription.commit_offsets(offsets).await.map_err(cluster_error)?;
        self.task.committed(records);
        Ok(())
    }

    fn measure_lag(&self) {
        let lag = self.subscription.lag().unwrap_or_default();
        self.task.count(|counters| counters.lag = lag);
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
