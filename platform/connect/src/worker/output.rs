//! The way of a source's records into their topics: transforms, converters, new topics and dead letters.
//!
//! Invariant: each record is sent, dropped by a transform or becomes a dead letter in the caller's transaction.
//! Otherwise the caller gets a refusal, and aborts.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use kauri_client::{NewRecord, NewTopic, Transaction, admin::Operation, is_topic_name_character};

use super::{RECORD_BYTES_MAX, Task, cluster_error, ensure_topic, histories::Histories, keys::Keys, task::printable};
use crate::{
    Error, Health, Placement, Record, Result, Source, Value, Verdict,
    config::{Checked, DEAD_LETTER_TOPIC},
    data::{Budget, header},
};

/// More than a record batch adds to the key, the value and the headers of its only record.
const FRAMING_BYTES: usize = 128;
/// A dead letter has no more of its record's key.
const LETTER_KEY_BYTES_MAX: usize = 64 << 10;

pub(super) struct Output<'a> {
    task: &'a Task,
    config: &'a mut Checked,
    /// The topics that are known to exist.
    topics: BTreeMap<Arc<str>, Topic>,
    histories: Histories<'a>,
}

struct Topic {
    partitions: i32,
    /// Its `max.message.bytes`, as of the last record that was larger.
    bytes_max: usize,
    is_compacted: bool,
    keys: Keys,
}

/// A record after the transforms and the converters.
struct Encoded {
    topic: Arc<str>,
    key: Option<Bytes>,
    value: Option<Bytes>,
    timestamp: Option<i64>,
    headers: Vec<(String, Option<Bytes>)>,
    placement: Placement,
    /// That of its key, unless the SDK may choose.
    partition: Option<i32>,
}

/// Why a record cannot be encoded.
enum Obstacle {
    /// The record is at fault, and may become a dead letter.
    Record(String),
    /// Its topic cannot be created or written, or the registry does not take its schema.
    Topic(Error),
}

/// A record that can neither be sent nor become a dead letter.
pub(super) struct Refusal {
    /// Before transforms.
    pub(super) topic: Arc<str>,
    pub(super) reason: String,
    /// Kept only if its table is [watched](super::holds).
    pub(super) record: Option<Record>,
}

impl Topic {
    /// Fails for a record that the broker would refuse, which would abort the records of all tables.
    fn check(&self, Encoded { topic: name, key, value, headers, .. }: &Encoded) -> Result<(), String> {
        let length = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
        let header_bytes = headers.iter().map(|(name, value)| 10 + name.len() + length(value));
        let bytes = FRAMING_BYTES + length(key) + length(value) + header_bytes.sum::<usize>();
        if bytes > RECORD_BYTES_MAX {
            let advice = "leave its large column out with column.exclude.list";
            Err(format!("it has {bytes} bytes, and no record has more than {RECORD_BYTES_MAX}: {advice}"))
        } else if bytes > self.bytes_max {
            let advice = format!("run `kauri topic configure {name} --set max.message.bytes={bytes}`");
            Err(format!("it has {bytes} bytes, and its topic takes {}: {advice}", self.bytes_max))
        } else if self.is_compacted && key.is_none() {
            let advice = format!("run `kauri topic configure {name} --set cleanup.policy=delete`");
            Err(format!("it has no key, and its topic is compacted: {advice}"))
        } else {
            Ok(())
        }
    }
}

impl<'a> Output<'a> {
    pub(super) async fn new(task: &'a Task, config: &'a mut Checked, origins: Option<Vec<String>>) -> Result<Self> {
        if let Some(topic) = config.dead_letters() {
            ensure_topic(task.worker.client(), topic, NewTopic::new(topic)).await?;
        }
        let histories = Histories::new(task, config, origins.unwrap_or_default());
        Ok(Self { task, config, topics: BTreeMap::new(), histories })
    }

    pub(super) async fn add_health(&mut self, health: &mut Health) {
        self.histories.add_health(health).await;
        for (name, topic) in &self.topics {
            topic.keys.add_health(name, topic.partitions, health);
        }
    }

    /// See [`Source::judge`].
    pub(super) fn judge(&mut self, origin: &str, id: u64, verdict: Verdict) {
        self.histories.judge(origin, id, verdict);
    }

    /// See [`Histories::follow`].
    pub(super) async fn follow<S: Source>(
        &mut self,
        transaction: &mut Transaction<'_>,
        position: &S::Position,
    ) -> Result<()> {
        self.histories.follow(transaction, &self.config.transforms, S::table_topics(position)).await
    }

    /// Waits while the send buffer is full, and returns how many records it has sent. After a refusal, neither the
    /// transaction nor this output can be used again.
    pub(super) async fn send(
        &mut self,
        transaction: &mut Transaction<'_>,
        records: Vec<Record>,
    ) -> Result<Result<usize, Refusal>> {
        let mut count = 0;
        for record in records {
            let topic = Arc::clone(&record.topic);
            let key = self.config.dead_letters().map(|_| record.key.value.clone());
            let copy = self.task.holds.is_watched(&topic).then(|| record.clone());
            let reason = match (self.encode(record).await, key) {
                (Ok(None), _) => continue,
                (Ok(Some(encoded)), _) => {
                    self.send_one(transaction, &topic, encoded).await?;
                    count += 1;
                    continue;
                }
                (Err(Obstacle::Record(reason)), Some(key)) => {
                    self.send_dead_letter(transaction, &topic, &key, &reason).await?;
                    continue;
                }
                (Err(Obstacle::Record(reason)), None) => {
                    let advice = format!("remove the cause, or set errors.tolerance=all and {DEAD_LETTER_TOPIC}");
                    format!("a record for {topic} is rejected: {reason}; {advice}")
                }
                (Err(Obstacle::Topic(error)), _) if error.is_retriable() => return Err(error),
                (Err(Obstacle::Topic(error)), _) => error.to_string(),
            };
            return Ok(Err(Refusal { topic, reason, record: copy }));
        }
        Ok(Ok(count))
    }

    /// Whether a record that was refused could be sent now.
    pub(super) async fn would_take(&mut self, record: Record) -> bool {
        match self.encode(record).await {
            Ok(_) => true,
            Err(Obstacle::Record(_)) => self.config.dead_letters().is_some(),
            Err(Obstacle::Topic(_)) => false,
        }
    }

    /// Whether the ACLs now refuse a topic that this output has used. A new output refuses only that topic's records.
    pub(super) async fn has_lost_right(&mut self) -> bool {
        let topics = Vec::from_iter(self.topics.keys().map(|name| &**name));
        let denied = self.task.worker.client().admin().denied_topics(Operation::Write, &topics).await;
        denied.is_ok_and(|denied| !denied.is_empty())
    }

    async fn send_dead_letter(
        &mut self,
        transaction: &mut Transaction<'_>,
        topic: &str,
        key: &Value,
        reason: &str,
    ) -> Result<()> {
        let dead_letters = self.config.dead_letters().expect("a key is kept only for dead letters");
        // The value may be too large, or have what a transform should have hidden.
        let mut json = Vec::new();
        key.write_json(&mut json);
        json.truncate(LETTER_KEY_BYTES_MAX);
        let reason = printable(&self.config.settings, reason);
        let letter = NewRecord::new("").key(json).header("__connect.errors.topic", topic);
        let letter = letter.header("__connect.errors.connector.name", &self.task.id.connector);
        let letter = letter.header("__connect.errors.exception.message", &reason);
        transaction.send(dead_letters, letter).await.map_err(cluster_error)?;
        self.task.count(|counters| counters.dead_letters += 1);
        Ok(())
    }

    /// Does all that can refuse a record. `None` if a transform drops it.
    async fn encode(&mut self, record: Record) -> Result<Option<Encoded>, Obstacle> {
        let origin = record.is_event().then(|| Arc::clone(&record.topic));
        let transformed =
            self.config.transforms.apply(record, None, &mut Budget::default()).map_err(Obstacle::Record)?;
        let Some(Record { topic: name, key, value, timestamp, mut headers, placement, .. }) = transformed else {
            return Ok(None);
        };
        if !self.topics.contains_key(&name) {
            // An outbox takes the name from a column.
            if name.is_empty() || !name.chars().all(is_topic_name_character) {
                return Err(Obstacle::Record(
                    "its topic's name must have only letters, digits, `.`, `_` and `-`".to_owned(),
                ));
            }
            self.open(&name).await.map_err(Obstacle::Topic)?;
        }
        let topic = self.topics.get_mut(&name).expect("the topic was opened");
        if let Some(origin) = origin {
            topic.keys.add_origin(&origin);
            headers.push((header::SENDER.to_owned(), Some(self.histories.sender.clone())));
        }
        let Checked { keys, values, .. } = &mut *self.config;
        keys.prepare_write(&name, &key, placement).await.map_err(Obstacle::Topic)?;
        values.prepare_write(&name, &value, placement).await.map_err(Obstacle::Topic)?;
        let (key, partition) =
            topic.keys.encode(key, keys).map_err(|why| Obstacle::Record(format!("key.converter: {why}")))?;
        let value = values.encode(value).map_err(|why| Obstacle::Record(format!("value.converter: {why}")))?;
        let encoded = Encoded { topic: name, key, value, timestamp, headers, placement, partition };
        // The limits are unknown at first, and an operator may have raised them since.
        if topic.check(&encoded).is_err() {
            // A login that may not read the configuration learns of them from the broker's refusal.
            let config = self.task.worker.client().admin().topic_config(&encoded.topic).await.unwrap_or_default();
            let setting = |name| config.get(name).and_then(|entry| entry.value.as_deref());
            let limit = setting("max.message.bytes").and_then(|text| text.parse().ok());
            topic.bytes_max = limit.unwrap_or(RECORD_BYTES_MAX).min(RECORD_BYTES_MAX);
            topic.is_compacted = setting("cleanup.policy").is_some_and(|policy| policy.contains("compact"));
            topic.check(&encoded).map_err(Obstacle::Record)?;
        }
        Ok(Some(encoded))
    }

    /// `origin` is the record's topic before transforms.
    async fn send_one(&mut self, transaction: &mut Transaction<'_>, origin: &str, encoded: Encoded) -> Result<()> {
        let Encoded { topic: name, key, value, timestamp, mut headers, placement, partition } = encoded;
        let topic = self.topics.get_mut(&name).expect("the topic was opened");
        let worker = &self.task.worker;
        let row = self.histories.prepare(transaction, origin, &name).await?;
        if let Some((key, json)) = topic.keys.take_change() {
            let record = NewRecord::new(json).key(key).partition(0);
            transaction.send(&worker.topic("offsets"), record).await.map_err(cluster_error)?;
        }

        let partitions = match (placement, partition) {
            (Placement::All, _) => {
                // A sink waits for all partitions that it may have read from, so the count must be current.
                let described = worker.client().admin().describe_topic(&name).await.map_err(cluster_error)?;
                topic.partitions = described.partitions.len() as i32;
                // Without it no sink empties its table, which would also remove the rows of the other tables.
                if !topic.keys.is_shared() && !self.histories.is_shared(&name) {
                    headers.push((header::PARTITIONS.to_owned(), Some(topic.partitions.to_string().into())));
                }
                Some(0..topic.partitions)
            }
            (Placement::Ordered, _) if key.is_none() => Some(0..1),
            (_, partition) => partition.map(|partition| partition..partition + 1),
        };
        for partition in partitions.clone().unwrap_or(0..1) {
            let mut new = NewRecord::new(value.as_ref()).key(key.as_ref());
            new = if partitions.is_some() { new.partition(partition) } else { new };
            new = if let Some(timestamp) = timestamp { new.timestamp(timestamp) } else { new };
            new = headers.iter().fold(new, |new, (name, value)| new.header(name, value.as_ref()));
            transaction.send(&name, new).await.map_err(cluster_error)?;
        }
        self.histories.sent(transaction, &row, placement == Placement::All, || topic.keys.take_move()).await
    }

    /// Creates the topic if it is missing.
    async fn open(&mut self, name: &Arc<str>) -> Result<()> {
        // A broker's refusal would abort the records of all tables, with an error that names no topic.
        let denied = self.task.worker.client().admin().denied_topics(Operation::Write, &[name]).await;
        if !denied.map_err(cluster_error)?.is_empty() {
            let advice = format!("run `kauri acl allow USER --produce {name}`, or remove the rule that denies it");
            return Err(Error::fatal(format!("the worker's user may not write {name}: {advice}")));
        }
        let settings = &self.config.settings;
        let mut new = NewTopic::new(name);
        let default = |key: &str| settings.optional(&format!("topic.creation.default.{key}"));
        let partitions = default("partitions").and_then(|count| count.parse().ok());
        new = partitions.into_iter().fold(new, NewTopic::partitions);
        new = default("replication.factor").into_iter().flat_map(str::parse).fold(new, NewTopic::replication_factor);
        for key in ["cleanup.policy", "retention.ms", "max.message.bytes"] {
            new = default(key).into_iter().fold(new, |new, value| new.config(key, value));
        }
        let described = ensure_topic(self.task.worker.client(), name, new).await?;
        self.task.uses_topic(name);
        let keys =
            Keys::load(&self.task.worker, &self.task.id.connector, &described, partitions, &mut self.config.keys)
                .await?;
        self.topics.insert(
            Arc::clone(name),
            Topic { partitions: described.partitions.len() as i32, bytes_max: 0, is_compacted: false, keys },
        );
        Ok(())
    }
}
