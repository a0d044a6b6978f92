//! Reads one page of records from several partitions, forwards or backwards, and merges them by time.
//!
//! Invariant: a read is bounded in time, records and memory, and its cursor skips nothing: every matching record that
//! is not on the page lies beyond the cursor. Partitions are read in turn, so one batch is decompressed at a time.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use kauri_client::{Client, Error, Head, Start, Str, Subscription, admin::OffsetAt};
use memchr::memmem::Finder;
use serde::Serialize;
use tokio::{
    task::yield_now,
    time::{Instant, timeout_at},
};

use super::{
    decoding::{Decoder, Part},
    offsets,
    payload::Payload,
};
use crate::{format::list, visit::Missing};

const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// How many offsets one read searches with a filter, over all its partitions.
const SEARCHED_MAX: i64 = 100_000;
const HEADERS_MAX: usize = 100;
const HEADER_BYTES_MAX: usize = 4 << 10;
const PREFETCH_BYTES: usize = 8 << 20;
const PARTITION_FETCH_BYTES: usize = 256 << 10;
const BATCH_BYTES_MAX: usize = 32 << 20;
/// Short, because the fetch after a seek waits for the one before it.
const FETCH_WAIT: Duration = Duration::from_millis(10);

/// An offset for each partition.
pub(super) type Cursor = BTreeMap<i32, i64>;

pub(super) enum Origin {
    /// Backwards from these offsets, and from the end in other partitions.
    Before(Cursor),
    /// Forwards from these offsets, and from the start in other partitions.
    After(Cursor),
    /// Forwards from the first records at or after this time.
    Time(i64),
}

pub(super) struct Request {
    pub(super) topic: Str,
    pub(super) partitions: Vec<i32>,
    pub(super) origin: Origin,
    pub(super) filter: String,
    pub(super) limit: usize,
    /// Of each key and value.
    pub(super) bytes_max: usize,
    /// The keys, values and headers on the page. A first record may exceed it.
    pub(super) page_bytes_max: usize,
    pub(super) uncommitted: bool,
    pub(super) registry: Option<kauri_schema::Registry>,
}

#[derive(Serialize)]
pub(super) struct Record {
    pub(super) partition: i32,
    pub(super) offset: i64,
    pub(super) timestamp: i64,
    pub(super) key: Option<Payload>,
    pub(super) value: Option<Payload>,
    pub(super) headers: Vec<Header>,
    pub(super) header_count: usize,
    /// The highest timestamp so far in its partition. Sorting by it keeps each partition in the order of its offsets.
    #[serde(skip)]
    order: i64,
}

#[derive(Serialize)]
pub(super) struct Header {
    pub(super) key: String,
    pub(super) value: Option<Payload>,
}

#[derive(Default)]
pub(super) struct RecordPage {
    /// Oldest first.
    pub(super) records: Vec<Record>,
    /// The offsets of each partition that the page covers.
    pub(super) covered: BTreeMap<i32, Range<i64>>,
    pub(super) has_older: bool,
    pub(super) has_newer: bool,
    is_backwards: bool,
    limit: usize,
    bytes_max: usize,
    bytes: usize,
}

pub(super) async fn read(client: &Client, request: &Request, missing: &mut Missing) -> Result<RecordPage, Error> {
    let (topic, admin) = (&request.topic, client.admin());
    let topic_partitions: Vec<_> = request.partitions.iter().map(|partition| (topic.clone(), *partition)).collect();
    let starts = offsets(&admin, &topic_partitions, OffsetAt::Earliest).await?;
    let starts: Cursor = starts.into_iter().map(|((_, partition), offset)| (partition, offset)).collect();
    let mut found = RecordPage {
        is_backwards: matches!(request.origin, Origin::Before(_)),
        limit: request.limit,
        bytes_max: request.page_bytes_max,
        ..RecordPage::default()
    };
    let unresponsive: Vec<i32> = request.partitions.iter().copied().filter(|it| !starts.contains_key(it)).collect();
    if !unresponsive.is_empty() {
        missing.add(format!("The records of the partitions {} are missing: no leader responds", list(&unresponsive)));
    }
    if let Origin::Before(cursor) | Origin::After(cursor) = &request.origin {
        found.covered.extend(unresponsive.iter().filter_map(|it| cursor.get(it).map(|offset| (*it, *offset..*offset))));
    }
    if starts.is_empty() {
        return Ok(found);
    }
    let partitions: Vec<i32> = starts.keys().copied().collect();
    let subscribe =
        client.subscribe(topic).partitions(partitions.clone()).start(Start::Latest).consumer_config(|config| {
            (config.read_committed, config.wait_max, config.batch_bytes_max) =
                (!request.uncommitted, FETCH_WAIT, BATCH_BYTES_MAX);
            (config.prefetch_bytes, config.partition_bytes) = (PREFETCH_BYTES, PARTITION_FETCH_BYTES);
        });
    let mut subscription = subscribe.await?;
    let mut by_time = Cursor::new();
    if let Origin::Time(time) = request.origin {
        let wanted: Vec<_> = partitions.iter().map(|it| (topic.as_str(), *it, OffsetAt::Timestamp(time))).collect();
        for ((_, partition), result) in admin.list_offsets(wanted).await? {
            by_time.insert(partition, result?.map_or(i64::MAX, |it| it.offset));
        }
    }

    // Transaction markers take offsets too, so a backward read without a filter looks twice as far as it must.
    let searched = SEARCHED_MAX / partitions.len() as i64;
    let scan_length = if request.filter.is_empty() && found.is_backwards { 2 * request.limit as i64 } else { searched };
    let mut plans = Vec::new();
    for (&partition, &start) in &starts {
        let end = subscription.position(topic, partition).unwrap_or(start).max(start);
        let at = |cursor: &Cursor, default: i64| {
            cursor.get(&partition).map_or(default, |offset| (*offset).clamp(start, end))
        };
        let forwards = |from: i64| from..end.min(from.saturating_add(scan_length));
        let range = match &request.origin {
            Origin::Before(cursor) => start.max(at(cursor, end) - scan_length)..at(cursor, end),
            Origin::After(cursor) => forwards(at(cursor, start)),
            Origin::Time(_) => forwards(at(&by_time, end)),
        };
        match range.is_empty() {
            true => subscription.pause(topic, partition)?,
            false => subscription.seek(topic, partition, Start::Offset(range.start))?,
        }
        plans.push((partition, range, start..end));
    }

    let deadline = Instant::now() + READ_TIMEOUT;
    let (mut failure, mut decoders) = (None, [(); 2].map(|()| Decoder::new(request.registry.clone())));
    for (partition, range, _) in &plans {
        found.covered.insert(*partition, range.clone());
        let (mut position, scan) = (range.start, Scan { request, partition: *partition, end: range.end });
        let scanned = timeout_at(deadline, scan.run(&mut subscription, &mut position, &mut found, &mut decoders)).await;
        match scanned {
            Ok(Ok(())) => {}
            Ok(Err(error)) if error.kind() == kauri_client::ErrorKind::AccessDenied => return Err(error),
            Ok(Err(error)) => failure = Some(error.to_string()),
            Err(_elapsed) => failure = failure.or(Some("the time for one page is over".to_owned())),
        }
        found.stop(*partition, position);
        subscription.pause(topic, *partition)?;
    }
    for (parts, decoder) in ["keys", "values"].into_iter().zip(decoders) {
        decoder
            .failure
            .into_iter()
            .for_each(|why| missing.add(format!("Some {parts} are shown and searched as bytes: {why}")));
    }
    if let Some(reason) = failure {
        missing.add(format!("Some records were not read: {reason}"));
    }
    found.has_older = plans.iter().any(|(partition, _, all)| found.covered[partition].start > all.start);
    found.has_newer = plans.iter().any(|(partition, _, all)| found.covered[partition].end < all.end);
    Ok(found)
}

struct Scan<'a> {
    request: &'a Request,
    partition: i32,
    end: i64,
}

impl Scan<'_> {
    /// Adds the matching records to `found`. All offsets before `position` were examined, even if it is cancelled.
    async fn run(
        &self,
        subscription: &mut Subscription,
        position: &mut i64,
        found: &mut RecordPage,
        [keys, values]: &mut [Decoder; 2],
    ) -> Result<(), Error> {
        let Self { request, partition, end } = *self;
        let (finder, mut order) = (Finder::new(&request.filter), i64::MIN);
        let has = |bytes: Option<&[u8]>| bytes.is_some_and(|bytes| finder.find(bytes).is_some());
        let mut unyielded_bytes = 0;
        while *position < found.covered[&partition].end {
            match subscription.take_from(&request.topic, partition) {
                Head::Record(record) if record.offset < end => {
                    let parts = [keys.decode(record.key.as_ref()).await, values.decode(record.value.as_ref()).await];
                    (*position, order) = (record.offset + 1, order.max(record.timestamp));
                    if request.filter.is_empty()
                        || parts.iter().flatten().any(|part| has(Some(&part.bytes)))
                        || record.headers.iter().any(|it| has(Some(&it.key)) || has(it.value.as_deref()))
                    {
                        found.add(shown(&record, parts, order, request.bytes_max));
                    }
                    unyielded_bytes += 1024 + record.bytes().len();
                    if unyielded_bytes > 1 << 20 {
                        // Let other requests and the deadline have their turn.
                        unyielded_bytes = 0;
                        yield_now().await;
                    }
                }
                Head::Record(_) | Head::End => *position = end,
                Head::Pending => {
                    *position = subscription.position(&request.topic, partition).unwrap_or(0).clamp(*position, end);
                    if *position < end {
                        subscription.changed().await?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn shown(record: &kauri_client::Record, [key, value]: [Option<Part>; 2], order: i64, bytes_max: usize) -> Record {
    let headers = record.headers.iter().take(HEADERS_MAX).map(|header| Header {
        key: String::from_utf8_lossy(&header.key[..header.key.len().min(HEADER_BYTES_MAX)]).into_owned(),
        value: header.value.map(|value| Payload::new(&value, bytes_max.min(HEADER_BYTES_MAX))),
    });
    Record {
        partition: record.partition,
        offset: record.offset,
        timestamp: record.timestamp,
        key: key.map(|key| key.payload(bytes_max)),
        value: value.map(|value| value.payload(bytes_max)),
        headers: headers.collect(),
        header_count: record.headers.len(),
        order,
    }
}

impl Record {
    fn kept_bytes(&self) -> usize {
        let payloads = [&self.key, &self.value].into_iter().chain(self.headers.iter().map(|header| &header.value));
        // Each header counts for more than its bytes, because it is a row on the page.
        payloads.flatten().map(Payload::kept_bytes).chain(self.headers.iter().map(|it| 64 + it.key.len())).sum()
    }
}

impl RecordPage {
    /// Adds the next record of a partition. If the page overflows, it loses the records furthest from its origin.
    fn add(&mut self, record: Record) {
        let position = self.records.partition_point(|other| other.order <= record.order);
        self.bytes += record.kept_bytes();
        self.records.insert(position, record);
        while self.records.len() > self.limit || self.bytes > self.bytes_max && self.records.len() > 1 {
            let dropped = self.records.remove(if self.is_backwards { 0 } else { self.records.len() - 1 });
            self.bytes -= dropped.kept_bytes();
            let covered =
                self.covered.get_mut(&dropped.partition).expect("a partition's offset range is set before its scan");
            match self.is_backwards {
                true => covered.start = dropped.offset + 1,
                false => covered.end = dropped.offset,
            }
        }
    }

    /// Ends the reading of a partition, of which the offsets before `position` were examined.
    fn stop(&mut self, partition: i32, position: i64) {
        let covered = self.covered.get_mut(&partition).expect("a partition's offset range is set before its scan");
        if !self.is_backwards {
            covered.end = covered.end.min(position);
        } else if position < covered.end {
            // The newest records of the range were not read. Drop the older ones, or this page would leave a gap.
            covered.start = covered.end;
            self.records.retain(|record| record.partition != partition);
            self.bytes = self.records.iter().map(Record::kept_bytes).sum();
        }
    }
}
