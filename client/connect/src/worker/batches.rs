//! The records that a sink's task has read and not yet written, by partition, and the rule for when each batch is due.
//!
//! Invariant: a batch is due whenever the batches use up their budget, so a task that writes due batches before it
//! reads again holds a bounded number of bytes.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kauri_client::Str;
use tokio::time::Instant;

use crate::Settings;

/// The budget of all batches of a task, unless `batch.bytes` is larger.
const BUDGET_BYTES: usize = 32 << 20;

pub(super) type Key = (Str, i32);

/// A record as it is in its topic. It owns its bytes: a slice would keep a whole fetch response in memory.
#[derive(Debug)]
pub(super) struct Raw {
    pub(super) offset: i64,
    pub(super) timestamp: i64,
    pub(super) key: Option<Bytes>,
    pub(super) value: Option<Bytes>,
    pub(super) headers: Vec<(String, Option<Bytes>)>,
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
        let (records_max, bytes_max) = (settings.integer("batch.size"), settings.integer("batch.bytes"));
        let linger = Duration::from_millis(settings.integer("linger.ms"));
        Self { all: BTreeMap::new(), bytes: 0, records_max, bytes_max, linger }
    }

    /// Adds a record, and returns the partition whose batch this makes due.
    pub(super) fn push(&mut self, record: kauri_client::Record) -> Option<Key> {
        let mut bytes = size_of::<Raw>();
        let mut copy = |part: Option<Bytes>| part.map(|it| Bytes::copy_from_slice(&it)).inspect(|it| bytes += it.len());
        let (key, value) = (copy(record.key), copy(record.value));
        let header = |name: &[u8], value| (String::from_utf8_lossy(name).into_owned(), value);
        let headers: Vec<_> = record.headers.iter().map(|it| header(&it.key, copy(it.value))).collect();
        bytes += headers.iter().map(|header| size_of_val(header) + header.0.len()).sum::<usize>();

        let partition = (record.topic, record.partition);
        let new = || Batch { records: Vec::new(), bytes: 0, due_at: Instant::now() + self.linger };
        let batch = self.all.entry(partition.clone()).or_insert_with(new);
        batch.records.push(Raw { offset: record.offset, timestamp: record.timestamp, key, value, headers });
        batch.bytes += bytes;
        self.bytes += bytes;
        if batch.records.len() >= self.records_max || batch.bytes >= self.bytes_max {
            Some(partition)
        } else if self.bytes >= BUDGET_BYTES.max(self.bytes_max) {
            self.all.iter().max_by_key(|(_, batch)| batch.bytes).map(|(partition, _)| partition.clone())
        } else {
            None
        }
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
