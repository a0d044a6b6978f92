//! Builds one batch of dead letters.
//!
//! Invariants: the size of a letter is checked before anything is copied. A letter never goes to a dead letter topic
//! that its record has been in, so every chain of letters ends.

use std::{iter::Peekable, time::Duration};

use bytes::Bytes;
use kauri_protocol::records::{BatchBuilder, BatchHeader, Compression, HEADER_BYTES, NO_PRODUCER, Record, RecordIter};

use super::BatchCursor;
use crate::{
    ids::{Offset, PartitionIndex, TopicId},
    limits::PEER_GROUP_WINDOW_BYTES,
    metadata::Topic,
    partition::share::{Cause, Letter, Ranges, Span},
};

const BATCH_LETTERS_MAX: u64 = 1000;
/// The size of a read, and of a batch of several letters.
pub(super) const BATCH_BYTES: usize = 512 << 10;
/// The largest record that is copied, and the most that is decompressed of one batch.
const COPIED_BYTES_MAX: usize = 2 * PEER_GROUP_WINDOW_BYTES;

/// The last header of a letter whose record is in a dead letter topic: those that it has been in, separated by commas.
const TRAIL: &str = "__dlq.errors.trail";
/// A chain also ends when its trail is longer than this.
const TRAIL_BYTES_MAX: usize = 4096;

/// Estimates of processor time: for a byte that is decompressed, a record or header that is parsed, and a byte of a
/// letter that is built and replicated.
const UNPACKED_BYTE_NANOS: usize = 1;
const ELEMENT_NANOS: usize = 20;
const LETTER_BYTE_NANOS: usize = 4;
/// After this much work, the other batches of a read are left to the next envelope.
const NANOS_MAX: usize = 4_000_000;

/// Where the letters of a group in one partition come from and go to.
#[derive(Clone, Copy)]
pub(super) struct Route<'a> {
    pub(super) group: &'a str,
    pub(super) source: &'a Topic,
    pub(super) index: PartitionIndex,
    pub(super) target: &'a Topic,
    pub(super) copies: bool,
}

/// A decompressed batch. It outlasts an envelope, because its letters may fill many.
#[derive(Debug)]
pub(super) struct Unpacked {
    batch: (TopicId, PartitionIndex, BatchHeader),
    /// The records before this offset are consumed.
    position: Offset,
    /// `None` if the batch is too large.
    records: Option<Peekable<RecordIter>>,
}

/// What an envelope settles.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    pub(super) offsets: Ranges<()>,
    /// How many of them have a letter. The others end a chain.
    pub(super) letters: u64,
    pub(super) bytes: usize,
}

pub(super) struct Envelope<'a> {
    route: Route<'a>,
    pending: &'a Ranges<Letter>,
    timestamp: i64,
    /// The size limit of the dead letter topic.
    bytes_max: usize,
    has_trails: bool,
    batch: BatchBuilder,
    offsets: Ranges<()>,
    nanos: usize,
}

impl Route<'_> {
    /// Whether letters depend on their records: for a copy, or for the trail.
    pub(super) fn needs_records(self) -> bool {
        self.copies || self.source.configs.accepts_dead_letters()
    }

    /// The trail of a record's letter; `None` if the record ends its chain.
    fn trail(self, record: Option<&Record>) -> Option<Vec<u8>> {
        let [source, target] = [self.source, self.target].map(|topic| topic.name.as_str().as_bytes());
        let has = |trail: &[u8], topic: &[u8]| trail.split(|byte| *byte == b',').any(|name| name == topic);
        let last = record.and_then(|record| record.headers.last()).filter(|(key, _)| *key == TRAIL.as_bytes());
        let trail = match last.and_then(|(_, value)| value) {
            Some(earlier) if earlier.len() > TRAIL_BYTES_MAX => return None,
            // Only a client sends a letter back to a topic of its trail. That begins a new chain.
            Some(earlier) if !has(earlier, source) => [earlier, source].join(&b','),
            Some(_) | None => source.to_vec(),
        };
        (!has(&trail, target)).then_some(trail)
    }
}

impl Unpacked {
    fn record(&mut self, offset: Offset, nanos: &mut usize) -> Option<&Record> {
        let records = self.records.as_mut()?;
        self.position = offset;
        loop {
            let next = records.peek()?.as_ref().ok()?;
            if next.offset > offset.0 {
                return None;
            }
            *nanos += (1 + next.headers.len()) * ELEMENT_NANOS;
            if next.offset == offset.0 {
                return records.peek()?.as_ref().ok();
            }
            records.next();
        }
    }
}

impl<'a> Envelope<'a> {
    /// `timestamp` is in Unix milliseconds.
    pub(super) fn new(route: Route<'a>, pending: &'a Ranges<Letter>, timestamp: i64) -> Self {
        Self {
            route,
            pending,
            timestamp,
            bytes_max: (route.target.configs.max_message_bytes() as usize).min(COPIED_BYTES_MAX),
            has_trails: route.source.configs.accepts_dead_letters(),
            batch: BatchBuilder::new(Compression::None),
            offsets: Ranges::default(),
            nanos: 0,
        }
    }

    /// Adds the first pending letters in `span`. Those that have no record in `batches` get only the error headers.
    pub(super) fn fill(&mut self, mut span: Span, mut batches: BatchCursor, last: &mut Option<Unpacked>) {
        while let Some((header, offsets)) = batches.advance() {
            let part = span.before(offsets.end);
            span = span.since(offsets.end);
            let Some((first, _)) = self.pending.within(part).next() else { continue };
            let batch = (self.route.source.id, self.route.index, header);
            last.take_if(|last| last.batch != batch || last.position > first.start);
            let unpacked = last.get_or_insert_with(|| {
                let records = batches.records(COPIED_BYTES_MAX);
                self.nanos += records.as_ref().map_or(COPIED_BYTES_MAX, RecordIter::body_bytes) * UNPACKED_BYTE_NANOS;
                Unpacked { batch, position: Offset(0), records: records.map(Iterator::peekable) }
            });
            if !self.add_all(part, Some(unpacked)) || self.nanos > NANOS_MAX {
                return;
            }
        }
        self.add_all(span, None);
    }

    /// The estimated processor time of these letters.
    pub(super) fn work(&self) -> Duration {
        Duration::from_nanos((self.nanos + self.batch.len() * LETTER_BYTE_NANOS) as u64)
    }

    /// Returns the batch, unless it has no letter.
    pub(super) fn close(self) -> (Option<Bytes>, Contents) {
        let Self { batch, offsets, .. } = self;
        let contents = Contents { offsets, letters: batch.record_count().unsigned_abs().into(), bytes: batch.len() };
        ((!batch.is_empty()).then(|| batch.build(NO_PRODUCER).expect("the dead letters fit into a batch")), contents)
    }

    /// Returns false if the batch is full.
    fn add_all(&mut self, span: Span, mut unpacked: Option<&mut Unpacked>) -> bool {
        for (span, letter) in self.pending.within(span) {
            for offset in (span.start.0..span.end.0).map(Offset) {
                let record = unpacked.as_mut().and_then(|unpacked| unpacked.record(offset, &mut self.nanos));
                if self.offsets.offsets() == BATCH_LETTERS_MAX || !self.add(offset, letter, record) {
                    return false;
                }
                self.offsets.set(Span::new(offset, offset.plus(1)), ());
            }
        }
        true
    }

    /// Adds a letter, with its record if that fits into a batch at all. Returns false if this batch is full.
    fn add(&mut self, offset: Offset, letter: Letter, record: Option<&Record>) -> bool {
        let trail = if self.has_trails { self.route.trail(record) } else { None };
        if self.has_trails && trail.is_none() {
            return true;
        }
        let (index, number) = (self.route.index.to_string(), offset.to_string());
        let deliveries = letter.deliveries.to_string();
        let message = match letter.cause {
            Cause::Rejected => "Offset rejected by client.",
            Cause::Exhausted => "Offset delivery count exceeded the threshold.",
        };
        let errors = [
            ("__dlq.errors.topic", self.route.source.name.as_str()),
            ("__dlq.errors.partition", &index),
            ("__dlq.errors.offset", &number),
            ("__dlq.errors.group", self.route.group),
            ("__dlq.errors.delivery.count", &deliveries),
            ("__dlq.errors.message", message),
        ];
        let mut errors = errors.map(|(key, value)| (key.as_bytes(), Some(value.as_bytes()))).to_vec();
        errors.extend(trail.as_deref().map(|trail| (TRAIL.as_bytes(), Some(trail))));
        let bare = BatchBuilder::record_bytes_max(None, None, &errors);
        // If not even the error headers fit, only a higher limit lets the letter in, and then the record may fit too.
        let copy_max = if HEADER_BYTES + bare <= self.bytes_max { self.bytes_max } else { BATCH_BYTES };
        let copy = record.map(|record| (record, BatchBuilder::copy_bytes_max(record, &errors)));
        let copy = copy.filter(|(_, bytes)| self.route.copies && HEADER_BYTES + bytes <= copy_max);
        let bytes = self.batch.len() + copy.map_or(bare, |(_, bytes)| bytes);
        if !self.batch.is_empty() && bytes > self.bytes_max.min(BATCH_BYTES) {
            return false;
        }
        match copy {
            Some((record, _)) => self.batch.append_copy(self.timestamp, record, &errors),
            None => self.batch.append(self.timestamp, None, None, &errors),
        }
        .expect("the dead letter was checked to fit into its batch");
        true
    }
}
