//! The records that a sink's task has read and not yet written, by partition, and the rule for when each batch is due.
//!
//! Invariant: a batch is due whenever the batches use up their budget, so a task that writes due batches before it
//! reads again holds a bounded number of bytes.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kauri_client::Str;
use tokio::time::Instant;

use crate::{Settings, data::Budget};

/// How many times `batch.bytes` the records that are written together may take in their decoded form.
const DECODED_FACTOR: usize = 8;
/// A header without its name and value, here and in the decoded record.
const HEADER_BYTES: usize = 2 * size_of::<(String, Option<Bytes>)>();

pub(super) type Key = (Str, i32);

/// A record as it is in its topic. It owns its bytes: a slice would keep a whole fetch response in memory.
#[derive(Debug, Default)]
pub(super) struct Raw {
    pub(super) offset: i64,
    pub(super) timestamp: i64,
    pub(super) key: Option<Bytes>,
    pub(super) value: Option<Bytes>,
    pub(super) headers: Vec<(String, Option<Bytes>)>,
    /// Why key, value and headers were not kept.
    pub(super) refusal: Option<String>,
}

#[derive(Debug)]
struct Batch {
    records: Vec<Raw>,
    bytes: usize,
    due_at: Instant,
}

#[derive(Debug)]
pub(super) struct Batches {
    all: BTreeMap<Key, Batch>,
    /// The memory of all batches.
    bytes: usize,
    records_max: usize,
    bytes_max: usize,
    linger: Duration,
}

impl Batches {
    pub(super) fn new(settings: &Settings) -> Self {
        let records_max = settings.integer("batch.size");
        let bytes_max = settings.integer("batch.bytes");
        let linger = Duration::from_millis(settings.integer("linger.ms"));
        Self { all: BTreeMap::new(), bytes: 0, records_max, bytes_max, linger }
    }

    /// Adds a record, and returns the partition whose batch this makes due.
    pub(super) fn push(&mut self, record: kauri_client::Record) -> Option<Key> {
        let length = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
        let mut budget = Budget::new(self.budget_bytes());
        let fits = budget.charge(length(&record.key) + length(&record.value)).and_then(|()| {
            // A header takes two bytes before compression. A name that is not UTF-8 triples.
            record.headers.iter().try_for_each(|it| budget.charge(HEADER_BYTES + 3 * it.key.len() + length(&it.value)))
        });
        let bytes = size_of::<Raw>() + fits.as_ref().map_or_else(String::len, |()| budget.used());
        let mut raw = Raw { offset: record.offset, timestamp: record.timestamp, refusal: fits.err(), ..Raw::default() };
        if raw.refusal.is_none() {
            let copy = |part: Option<Bytes>| part.map(|it| Bytes::copy_from_slice(&it));
            let headers =
                record.headers.iter().map(|it| (String::from_utf8_lossy(&it.key).into_owned(), copy(it.value)));
            raw.key = copy(record.key);
            raw.value = copy(record.value);
            raw.headers = headers.collect();
        }

        let partition = (record.topic, record.partition);
        let new = || Batch { records: Vec::new(), bytes: 0, due_at: Instant::now() + self.linger };
        let batch = self.all.entry(partition.clone()).or_insert_with(new);
        batch.records.push(raw);
        batch.bytes += bytes;
        self.bytes += bytes;
        if batch.records.len() >= self.records_max || batch.bytes >= self.bytes_max {
            Some(partition)
        } else if self.bytes >= self.budget_bytes() {
            self.all.iter().max_by_key(|(_, batch)| batch.bytes).map(|(partition, _)| partition.clone())
        } else {
            None
        }
    }

    /// The memory for all batches, and for one record in any form.
    pub(super) fn budget_bytes(&self) -> usize {
        Budget::DEFAULT_BYTES.max(self.bytes_max)
    }

    /// A batch that takes more in its decoded form is written in parts.
    pub(super) fn decoded_bytes_max(&self) -> usize {
        DECODED_FACTOR * self.bytes_max
    }

    pub(super) fn linger(&self) -> Duration {
        self.linger
    }

    /// When the partition's batch has waited long enough. `None` if it has no batch.
    pub(super) fn due_at(&self, partition: &Key) -> Option<Instant> {
        self.all.get(partition).map(|batch| batch.due_at)
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// The batch that has waited longest, and when its time is up.
    pub(super) fn oldest(&self) -> Option<(Instant, Key)> {
        self.all.iter().map(|(key, batch)| (batch.due_at, key)).min().map(|(due_at, key)| (due_at, key.clone()))
    }

    pub(super) fn take(&mut self, partition: &Key) -> Vec<Raw> {
        let Some(batch) = self.all.remove(partition) else { return Vec::new() };
        self.bytes -= batch.bytes;
        batch.records
    }
}
