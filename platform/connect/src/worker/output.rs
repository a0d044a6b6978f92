//! The way of a source's records into their topics: transforms, converters, new topics and dead letters.
//!
//! Invariant: each record is sent, dropped by a transform or becomes a dead letter in the caller's transaction.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use kauri_client::{NewRecord, NewTopic, Transaction};

use super::{RECORD_BYTES_MAX, Task, cluster_error, ensure_topic, histories::Histories, keys::Keys, task::printable};
use crate::{
    Error, Placement, Record, Result, Source,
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
    keys: Keys,
}

impl<'a> Output<'a> {
    pub(super) async fn new(task: &'a Task, config: &'a mut Checked, origins: Option<Vec<String>>) -> Result<Self> {
        if let Some(topic) = config.dead_letters() {
            ensure_topic(task.worker.client(), topic, NewTopic::new(topic)).await?;
        }
        let histories = Histories::new(task, config, origins.unwrap_or_default());
        Ok(Self { task, config, topics: BTreeMap::new(), histories })
    }

    pub(super) async fn warnings(&mut self) -> Vec<String> {
        let mut warnings = self.histories.warnings().await;
        warnings.extend(self.topics.iter().flat_map(|(name, topic)| topic.keys.warning(name, topic.partitions)));
        warnings
    }

    /// See [`Histories::follow`].
    pub(super) async fn follow<S: Source>(
        &mut self,
        transaction: &mut Transaction<'_>,
        position: &S::Position,
    ) -> Result<()> {
        self.histories.follow(transaction, &self.config.transforms, S::table_topics(position)).await
    }

    /// Waits while the send buffer is full, and returns how many records it has sent.
    pub(super) async fn send(&mut self, transaction: &mut Transaction<'_>, records: Vec<Record>) -> Result<usize> {
        let mut count = 0;
        for record in records {
            let topic = Arc::clone(&record.topic);
            let key = self.config.dead_letters().map(|_| record.key.value.clone());
            let is_change = record.is_change();
            let reason = match self.config.transforms.apply(record, None, &mut Budget::default()) {
                Ok(None) => continue,
                Ok(Some(mut record)) => {
                    if !self.topics.contains_key(&record.topic) {
                        self.open(&record.topic).await?;
                    }
                    if is_change {
                        self.topics.get_mut(&record.topic).expect("the topic was opened").keys.add_origin(&topic);
                        record.headers.push((header::SENDER.to_owned(), Some(self.histories.sender.clone())));
                    }
                    let name = Arc::clone(&record.topic);
                    let is_truncation = record.placement == Placement::All;
                    let row = self.histories.prepare(transaction, &topic, &name).await?;
                    let reason = self.send_one(transaction, record).await?.err();
                    if reason.is_none() {
                        let keys = &mut self.topics.get_mut(&name).expect("the topic was opened").keys;
                        self.histories.sent(transaction, &row, is_truncation, || keys.take_move()).await?;
                    }
                    reason
                }
                Err(reason) => Some(reason),
            };
            let Some(reason) = reason else {
                count += 1;
                continue;
            };
            let Some((dead_letters, key)) = self.config.dead_letters().zip(key) else {
                return Err(Error::fatal(format!(
                    "a record for {topic} is rejected: {reason}; remove the cause, or set errors.tolerance=all and \
                     {DEAD_LETTER_TOPIC}"
                )));
            };
            // The value may be too large, or have what a transform should have hidden.
            let mut json = Vec::new();
            key.write_json(&mut json);
            json.truncate(LETTER_KEY_BYTES_MAX);
            let name = &self.task.id.connector;
            let reason = printable(&self.config.settings, &reason);
            let letter = NewRecord::new("").key(json).header("__connect.errors.topic", &*topic);
            let letter = letter.header("__connect.errors.connector.name", name);
            let letter = letter.header("__connect.errors.exception.message", &reason);
            transaction.send(dead_letters, letter).await.map_err(cluster_error)?;
            self.task.count(|counters| counters.dead_letters += 1);
        }
        Ok(count)
    }

    /// The inner error says why the record cannot be written.
    async fn send_one(&mut self, transaction: &mut Transaction<'_>, record: Record) -> Result<Result<(), String>> {
        let Record { topic: name, key, value, timestamp, mut headers, placement, .. } = record;
        let topic = self.topics.get_mut(&name).expect("the topic was opened");
        let worker = &self.task.worker;
        self.config.keys.prepare_write(&name, &key, placement).await?;
        self.config.values.prepare_write(&name, &value, placement).await?;
        let (key, partition) = match topic.keys.encode(key, &mut self.config.keys) {
            Ok(encoded) => encoded,
            Err(why) => return Ok(Err(format!("key.converter: {why}"))),
        };
        let value = match self.config.values.encode(value) {
            Ok(value) => value,
            Err(why) => return Ok(Err(format!("value.converter: {why}"))),
        };
        if let Some((key, json)) = topic.keys.take_change() {
            let record = NewRecord::new(json).key(key).partition(0);
            transaction.send(&worker.topic("offsets"), record).await.map_err(cluster_error)?;
        }

        let length = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
        let header_bytes = headers.iter().map(|(name, value)| 10 + name.len() + length(value));
        let bytes = FRAMING_BYTES + length(&key) + length(&value) + header_bytes.sum::<usize>();
        if bytes > topic.bytes_max {
            // A login that may not read the configuration learns of the limit from the broker's refusal.
            let config = worker.client().admin().topic_config(&name).await.unwrap_or_default();
            let limit = config.get("max.message.bytes").and_then(|entry| entry.value.as_ref()?.parse().ok());
            topic.bytes_max = limit.unwrap_or(RECORD_BYTES_MAX).min(RECORD_BYTES_MAX);
        }
        if bytes > RECORD_BYTES_MAX {
            let advice = "leave its large column out with column.exclude.list";
            return Ok(Err(format!("it has {bytes} bytes, and no record has more than {RECORD_BYTES_MAX}: {advice}")));
        } else if bytes > topic.bytes_max {
            let advice = format!("run `kauri topic configure {name} --set max.message.bytes={bytes}`");
            return Ok(Err(format!("it has {bytes} bytes, and its topic takes {}: {advice}", topic.bytes_max)));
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
        Ok(Ok(()))
    }

    /// Creates the topic if it is missing.
    async fn open(&mut self, name: &Arc<str>) -> Result<()> {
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
        self.topics
            .insert(Arc::clone(name), Topic { partitions: described.partitions.len() as i32, bytes_max: 0, keys });
        Ok(())
    }
}
