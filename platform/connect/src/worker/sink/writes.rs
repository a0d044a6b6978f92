//! Takes the batch of one partition to the sink: converters, transforms, the write, and the dead letters.
//!
//! Invariant: a dead letter is written before the sink can store a position behind its record.

use std::{sync::Arc, time::Duration};

use kauri_client::{NewRecord, Start};

use super::{
    Key, Running, StallCause,
    batches::Raw,
    commits::{Flow, Progress},
};
use crate::{
    Error, Partition, Record, Rejected, Result, Role, Sink, Staged, Written,
    config::{Checked, DEAD_LETTER_TOPIC},
    data::Budget,
    worker::{
        cluster_error,
        task::{printable, printable_error},
    },
};

/// A partition that waits for longer counts as failed, whatever the patience of its record.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// Why a record cannot be stored.
struct Rejection {
    offset: i64,
    /// As Java names it.
    stage: &'static str,
    reason: String,
    patience: Duration,
}

impl From<Rejected> for Rejection {
    fn from(Rejected { offset, reason, patience }: Rejected) -> Self {
        Self { offset, stage: "TASK_PUT", reason, patience }
    }
}

/// As many records of a batch as fit into memory in their decoded form.
struct Part<'a> {
    raws: &'a [Raw],
    records: Vec<Record>,
    /// Without dead letters, only the last of `raws` can be here.
    unreadable: Vec<Rejection>,
}

impl<S: Sink> Running<'_, S> {
    /// Writes a partition's batch. It gives up if the partition moves or fails, or if the task stops.
    pub(super) async fn write(&mut self, key: &Key) -> Result<()> {
        let Some(due_at) = self.batches.due_at(key) else { return Ok(()) };
        let raws = self.batches.take(key);
        let mut rest = &raws[..];
        while let Some(first) = rest.first() {
            self.check_topics()?;
            self.begin(key, first.offset).await?;
            self.task.uses_topic(&key.0);
            let part = match self.decode(key, rest).await {
                Ok(part) => part,
                Err(error) => {
                    self.wait_for_registry(key, first.offset, error);
                    break;
                }
            };
            rest = &rest[part.raws.len()..];
            if self.write_part(key, part, rest.is_empty()).await?.is_break() {
                break;
            }
        }
        self.commit_by(due_at);
        Ok(())
    }

    /// Stops only this partition, because the schemas of other topics may be known.
    fn wait_for_registry(&mut self, key: &Key, offset: i64, error: Error) {
        let (topic, index) = key;
        let error = printable_error(&self.config.settings, error);
        let message = format!("the record at offset {offset} of {topic}-{index} cannot be read: {error}");
        if error.is_retriable() {
            self.task.fail(error);
            self.stall(key, offset, message, StallCause::Registry);
        } else {
            self.stall(key, offset, message, StallCause::Rejection);
        }
    }

    async fn write_part(&mut self, key: &Key, part: Part<'_>, ends_batch: bool) -> Result<Flow> {
        let Part { raws, records, mut unreadable } = part;
        let end = raws[raws.len() - 1].offset + 1;
        if self.config.dead_letters().is_some() {
            _ = self.reject(key, raws, std::mem::take(&mut unreadable)).await?;
        }
        let mut rest = &records[..];
        // The sink's own position is at least this.
        let mut stored = raws[0].offset;
        while let Some(first) = rest.first() {
            let Some(Written { next_offset, rejected }) = self.write_some(key, rest).await? else {
                return Ok(Flow::Break(()));
            };
            assert!(next_offset > first.offset, "Sink::write must store or reject the first record");
            let done = rest.partition_point(|record| record.offset < next_offset);
            let progress = Progress { first: first.offset, next: next_offset, records: done - rejected.len() };
            if self.sink.as_ref().is_some_and(|sink| sink.staged() != Staged::Nothing) {
                // A rejection may end the batch, and the records before it must still be committed.
                let next = rejected.first().map_or(next_offset, |it| it.offset).min(end);
                self.assigned(key).staged.get_or_insert(Progress { records: 0, ..progress }).next = next;
            } else {
                let is_at_end = ends_batch && done == rest.len() && unreadable.is_empty() && self.has_read_all(key);
                if self.review(key, Some(first.offset), is_at_end).await?.is_break() {
                    return Ok(Flow::Break(()));
                }
            }
            if rejected.is_empty() {
                stored = next_offset;
            }
            let rejected = Vec::from_iter(rejected.into_iter().map(Rejection::from));
            if self.reject(key, raws, rejected).await?.is_break() {
                return Ok(Flow::Break(()));
            }
            if next_offset > end {
                return self.skip(key, Progress { records: 0, ..progress }).await.map(Flow::Break);
            }
            if self.progress(key, progress).await?.is_break() {
                return Ok(Flow::Break(()));
            }
            // The other partitions wait until this is durable.
            if self.is_barrier(first) && self.commit_before(key, next_offset).await?.is_break() {
                return Ok(Flow::Break(()));
            }
            rest = &rest[done..];
        }
        let end = unreadable.first().map_or(end, |first| first.offset);
        if stored < end && self.advance(key, stored, end).await?.is_break() {
            return Ok(Flow::Break(()));
        }
        self.reject(key, raws, unreadable).await
    }

    /// Gives the sink one truncation, or the first records that share a topic. `None` as for [`Running::call`].
    async fn write_some(&mut self, key: &Key, records: &[Record]) -> Result<Option<Written>> {
        let first = &records[0];
        if self.is_barrier(first) {
            return self.truncate(key, first).await;
        }
        // The same error may drop the sink again, and that must not cost the other partitions what they have staged.
        let has_failed = self.assigned(key).stall.as_ref().is_some_and(|it| it.cause == StallCause::SinkError);
        if has_failed && self.commit_before(key, first.offset).await?.is_break() {
            return Ok(None);
        }
        let count = records.iter().take_while(|it| it.topic == first.topic && !self.is_barrier(it)).count();
        let write = async |sink: &mut S, partition: &Partition| sink.write(partition, &records[..count]).await;
        self.call(key, Some(first.offset), write).await
    }

    fn is_barrier(&self, record: &Record) -> bool {
        record.is_truncation() && S::role(&self.config.settings) == Role::Copy { applies_truncations: true }
    }

    /// Converts and transforms the first records. It fails if the registry cannot provide the very first one's schemas.
    async fn decode<'r>(&mut self, key: &Key, raws: &'r [Raw]) -> Result<Part<'r>> {
        let topic: Arc<str> = key.0.as_str().into();
        let mut part = Part { raws: &[], records: Vec::new(), unreadable: Vec::new() };
        let mut bytes = 0;
        for (index, raw) in raws.iter().enumerate() {
            let prepared = async {
                self.config.keys.prepare_read(raw.key.as_ref()).await?;
                self.config.values.prepare_read(raw.value.as_ref()).await
            };
            match prepared.await {
                Ok(()) => part.raws = &raws[..=index],
                Err(error) if index == 0 => return Err(error),
                Err(_) => break,
            }
            let mut budget = Budget::new(self.batches.budget_bytes());
            match decode_one(self.config, &topic, key.1, raw, &mut budget) {
                Ok(record) => part.records.extend(record),
                Err(mut rejection) => {
                    if raw.refusal.is_some() || budget.charge(0).is_err() {
                        rejection.reason += "; batch.bytes raises this limit";
                    }
                    bytes += rejection.reason.len();
                    part.unreadable.push(rejection);
                    if self.config.dead_letters().is_none() {
                        break;
                    }
                }
            }
            bytes += budget.used();
            if bytes >= self.batches.decoded_bytes_max() {
                break;
            }
        }
        Ok(part)
    }

    /// Writes dead letters, or else stalls the partition at the first rejected record.
    async fn reject(&mut self, key: &Key, raws: &[Raw], rejections: Vec<Rejection>) -> Result<Flow> {
        let Some(first) = rejections.first() else { return Ok(Flow::Continue(())) };
        let (topic, index) = key;
        let waited = self.stalled_since(key, first.offset).elapsed();
        let record = format!("the record at offset {} of {topic}-{index}", first.offset);
        if waited < first.patience {
            let cause = if waited < WAIT_MAX { StallCause::Order } else { StallCause::Rejection };
            self.stall(key, first.offset, format!("{record} waits: {}", first.reason), cause);
            return Ok(Flow::Break(()));
        }
        let Some(dead_letters) = self.config.dead_letters() else {
            let advice = format!("remove the cause, or set errors.tolerance=all and {DEAD_LETTER_TOPIC}");
            self.stall(
                key,
                first.offset,
                format!("{record} is rejected: {}; {advice}", first.reason),
                StallCause::Rejection,
            );
            return Ok(Flow::Break(()));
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
        Ok(Flow::Continue(()))
    }

    /// Continues where an earlier task has left the sink's own position.
    async fn skip(&mut self, key: &Key, skipped: Progress) -> Result<()> {
        let (topic, index) = key;
        let offset = skipped.next;
        let end = self.subscription.end_offset(topic, *index).await.map_err(cluster_error)?;
        if offset > end {
            return Err(Error::fatal(format!(
                "the sink has stored {topic}-{index} up to offset {offset}, but the partition ends at {end}; if the \
                 cluster was restored or the topic created again, stop the connector and delete its offsets"
            )));
        }
        self.subscription.seek(topic, *index, Start::Offset(offset)).map_err(cluster_error)?;
        self.batches.take(key);
        self.progress(key, skipped).await.map(drop)
    }
}

/// `None` if the record is to be dropped. The converters are prepared for it.
fn decode_one(
    config: &mut Checked,
    topic: &Arc<str>,
    partition: i32,
    raw: &Raw,
    budget: &mut Budget,
) -> Result<Option<Record>, Rejection> {
    let failed = |stage, reason| Rejection { offset: raw.offset, stage, reason, patience: Duration::ZERO };
    if let Some(why) = &raw.refusal {
        return Err(failed("KAFKA_CONSUME", format!("its key, value and headers are only in its topic: {why}")));
    }
    let key = config.keys.decode(raw.key.as_ref(), budget);
    let key = key.map_err(|why| failed("KEY_CONVERTER", format!("key.converter cannot read the key: {why}")))?;
    let value = config.values.decode(raw.value.as_ref(), budget);
    let value =
        value.map_err(|why| failed("VALUE_CONVERTER", format!("value.converter cannot read the value: {why}")))?;
    let record = Record {
        timestamp: Some(raw.timestamp),
        headers: raw.headers.clone(),
        offset: raw.offset,
        ..Record::new(Arc::clone(topic), key, value)
    };
    let record =
        config.transforms.apply(record, Some(partition), budget).map_err(|why| failed("TRANSFORMATION", why))?;
    if !record.as_ref().is_some_and(|it| it.value.value.is_null()) {
        return Ok(record);
    }
    match config.settings.text("behavior.on.null.values") {
        "ignore" => Ok(None),
        "fail" => Err(failed("TASK_PUT", "it is a tombstone, and behavior.on.null.values is `fail`".to_owned())),
        _ => Ok(record),
    }
}
