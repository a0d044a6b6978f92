//! Writes the dead letters of share groups (KIP-1191): reads their records, and sends them to the dead letter topic.
//!
//! Invariant: a letter is reported as stored only after the dead letter topic has committed it. Any failure leaves it
//! pending in the replicated state, from which this leader or the next one tries again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode,
    records::{BatchBuilder, BatchView, Compression, Header, NO_PRODUCER, Record},
};
use slog::warn;

use super::{
    BatchCursor, Caller, Host, Key, Lookup, Proposed, Reading, ShareGroups,
    calls::{Purpose, Request},
};
use crate::{
    ids::{GroupId, NodeId, Offset, PartitionIndex},
    limits::PEER_GROUP_WINDOW_BYTES,
    log::segment::Read,
    partition::{
        PartitionCommand,
        share::{Cause, Change, Letter, Ranges, ShareAction, ShareCommand, Span},
    },
    time::{Monotonic, Now},
    waits::ReadOutcome,
};

/// The groups and partitions whose letters a node writes at a time. Each holds one read or one batch.
const JOBS_MAX: usize = 16;
const BATCH_LETTERS_MAX: usize = 1000;
/// The size of a read, and of a batch of several letters.
const BATCH_BYTES: usize = 512 << 10;
/// The largest record that is copied, and the most that is decompressed of one batch.
const COPIED_BYTES_MAX: usize = 2 * PEER_GROUP_WINDOW_BYTES;
const RETRY_AFTER: Duration = Duration::from_secs(1);
const WARNING_PAUSE: Duration = Duration::from_secs(60);

/// The groups and partitions that may have pending letters.
#[derive(Debug, Default)]
pub(super) struct DeadLetters {
    /// When each is looked at next; `None` while its job runs.
    jobs: BTreeMap<Key, Option<Monotonic>>,
    due: BTreeSet<(Monotonic, Key)>,
    stored: u64,
    warn_from: Monotonic,
}

impl DeadLetters {
    pub(super) fn wake(&mut self, now: Monotonic, key: Key) {
        if !self.jobs.contains_key(&key) {
            self.finish(now, key);
        }
    }

    /// Ends a job. The next one starts at `next`.
    pub(super) fn finish(&mut self, next: Monotonic, key: Key) {
        self.jobs.insert(key.clone(), Some(next));
        self.due.insert((next, key));
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.due.first().map(|(at, _)| *at).filter(|_| self.jobs.len() - self.due.len() < JOBS_MAX)
    }

    fn start_next(&mut self, now: Monotonic) -> Option<Key> {
        self.next_deadline().filter(|at| *at <= now)?;
        let (_, key) = self.due.pop_first()?;
        self.jobs.insert(key.clone(), None);
        Some(key)
    }
}

/// The letters of one call.
struct Envelope<'a> {
    topic: &'a str,
    partition: String,
    group: &'a str,
    timestamp: i64,
    /// The size limit of the dead letter topic.
    bytes_max: usize,
    batch: BatchBuilder,
    offsets: Ranges<()>,
}

impl Envelope<'_> {
    /// Adds a letter, with its record if that fits into a batch at all. Returns false if this batch is full.
    fn add(&mut self, offset: Offset, letter: Letter, record: Option<&Record>) -> bool {
        let (number, deliveries) = (offset.to_string(), letter.deliveries.to_string());
        let message = match letter.cause {
            Cause::Rejected => "Offset rejected by client.",
            Cause::Exhausted => "Offset delivery count exceeded the threshold.",
        };
        let errors = [
            ("__dlq.errors.topic", self.topic),
            ("__dlq.errors.partition", &self.partition),
            ("__dlq.errors.offset", &number),
            ("__dlq.errors.group", self.group),
            ("__dlq.errors.delivery.count", &deliveries),
            ("__dlq.errors.message", message),
        ];
        let errors = errors.map(|(key, value)| (key.as_bytes(), Some(value.as_bytes())));
        let own: Vec<Header> = record.iter().flat_map(|record| record.headers.iter()).collect();
        let headers: Vec<_> = own.iter().map(|header| (&*header.key, header.value.as_deref())).chain(errors).collect();
        let (key, value) = record.map_or((None, None), |record| (record.key.as_deref(), record.value.as_deref()));
        let bytes = self.batch.len() + BatchBuilder::record_bytes_max(key, value, &headers);
        if !self.batch.is_empty() && (bytes > self.bytes_max.min(BATCH_BYTES) || self.is_full()) {
            return false;
        }
        // If not even the error headers fit, only a higher limit lets the letter in, and then the record may fit too.
        let fits_bare = self.batch.len() + BatchBuilder::record_bytes_max(None, None, &errors) <= self.bytes_max;
        if record.is_some() && bytes > self.bytes_max && (fits_bare || bytes > BATCH_BYTES) {
            return self.add(offset, letter, None);
        }
        self.batch.append(self.timestamp, key, value, &headers).expect("the size was checked");
        self.offsets.set(Span::new(offset, offset.plus(1)), ());
        true
    }

    fn is_full(&self) -> bool {
        self.offsets.offsets() >= BATCH_LETTERS_MAX as u64
    }

    /// Adds the letters in `span`, with the records that `records` has for them. Returns false if the batch is full.
    fn add_all(&mut self, letters: &Ranges<Letter>, span: Span, records: impl Iterator<Item = Record>) -> bool {
        let mut records = records.peekable();
        letters.within(span).all(|(span, letter)| {
            (span.start.0..span.end.0).all(|offset| {
                while records.next_if(|record| record.offset < offset).is_some() {}
                self.add(Offset(offset), letter, records.next_if(|record| record.offset == offset).as_ref())
            })
        })
    }
}

impl ShareGroups {
    /// The dead letters that this node has had stored as the leader of their records.
    pub(crate) fn stored_letters(&self) -> u64 {
        self.dead_letters.stored
    }

    pub(super) fn start_letters(&mut self, host: &mut Host<'_>, now: Now) {
        while let Some(key) = self.dead_letters.start_next(now.monotonic) {
            let Some((state, (first, _))) = host.state(&key).and_then(|it| Some((it, it.letters().iter().next()?)))
            else {
                self.dead_letters.jobs.remove(&key);
                continue;
            };
            let (image, log) = (host.cluster.image(), host.replicas.partition_state(key.0).expect("it has the state"));
            let config = image.group_config(key.1.as_str());
            if config.dead_letter_topic().is_none() && image.version() >= state.letters_seen() {
                // The operator has switched dead letters off.
                let spans = state.letters().iter().map(|(span, _)| span).collect();
                self.report_stored(host, now.monotonic, key, spans);
            } else if let Err(reason) = target(host, &key) {
                self.retry_letters(host, now.monotonic, key, reason);
            } else if !config.copies_dead_letters() {
                self.send_letters(host, now, key, Span::ALL, None);
            } else if first.start < log.log_start() {
                self.send_letters(host, now, key, Span::ALL.before(log.log_start()), None);
            } else {
                let read =
                    Read { from: first.start, upper: log.next_offset(), max_bytes: BATCH_BYTES, at_least_one: true };
                self.start_read(key.0, Lookup::Records(read), Reading::Letters(key.clone(), read));
            }
        }
    }

    pub(super) fn letters_read(&mut self, host: &mut Host<'_>, now: Now, key: Key, read: Read, outcome: ReadOutcome) {
        let ReadOutcome::Records(batches) = outcome else {
            return self.retry_letters(host, now.monotonic, key, "their records cannot be read");
        };
        // An empty read proves nothing by itself, so only the deleted and compacted offsets count as gone then.
        let partition = host.replicas.get(&key.0).and_then(|replica| replica.partition());
        let gone = partition.map_or(read.from, |it| it.log.compacted_until().max(it.state.log_start()));
        let span = Span::new(read.from, batches.next_offset.unwrap_or(gone));
        self.send_letters(host, now, key, span, Some(BatchCursor::new(batches)));
    }

    /// Sends the first pending letters in `span`. Those that have no record in `batches` get only the error headers.
    fn send_letters(&mut self, host: &Host<'_>, now: Now, key: Key, mut span: Span, mut batches: Option<BatchCursor>) {
        let source = host.cluster.image().topic_of_group(key.0);
        let (Some(state), Some((topic, index)), Ok((target, bytes_max))) =
            (host.state(&key), source, target(host, &key))
        else {
            return self.dead_letters.finish(now.monotonic + RETRY_AFTER, key);
        };
        let mut envelope = Envelope {
            topic: topic.name.as_str(),
            partition: index.to_string(),
            group: key.1.as_str(),
            timestamp: host.network.wall(now).0,
            bytes_max: bytes_max.min(COPIED_BYTES_MAX),
            batch: BatchBuilder::new(Compression::None),
            offsets: Ranges::default(),
        };
        let (mut has_room, mut unpacked) = (true, 0);
        while has_room
            && let Some(batches) = &mut batches
            && let Some((_, offsets)) = batches.advance()
        {
            if state.letters().within(span.before(offsets.end)).next().is_some() {
                let records = batches.records(COPIED_BYTES_MAX).into_iter().flatten().map_while(Result::ok);
                let records = records.inspect(|record| unpacked += record.value.as_ref().map_or(0, Bytes::len));
                // Decompressing blocks the event loop, so the rest of a large read is left to the next job.
                has_room =
                    envelope.add_all(state.letters(), span.before(offsets.end), records) && unpacked < 8 * BATCH_BYTES;
            }
            span = span.since(offsets.end);
        }
        if has_room {
            envelope.add_all(state.letters(), span, std::iter::empty());
        }
        if envelope.batch.is_empty() {
            return self.dead_letters.finish(now.monotonic + RETRY_AFTER, key);
        }
        let spans = envelope.offsets.iter().map(|(span, ())| span).collect();
        let batch = envelope.batch.build(NO_PRODUCER).expect("the size was checked");
        self.calls.start(now.monotonic, target, Request::Letters(batch), Purpose::Letters(key, spans));
    }

    pub(super) fn letters_sent(
        &mut self,
        host: &Host<'_>,
        now: Monotonic,
        key: Key,
        spans: Vec<Span>,
        result: Result<(), ErrorCode>,
    ) {
        if let Err(error) = result {
            return self.retry_letters(host, now, key, error.message());
        }
        self.dead_letters.stored += spans.iter().map(|span| span.len()).sum::<u64>();
        self.report_stored(host, now, key, spans);
    }

    /// Proposes a batch of letters to a partition of a dead letter topic, which this node leads.
    pub(super) fn store_letters(
        &mut self,
        host: &mut Host<'_>,
        partition: GroupId,
        batch: Bytes,
        (node, call): (NodeId, u64),
    ) -> Result<(), ErrorCode> {
        let view = BatchView::new(batch.clone()).and_then(|view| view.validate_crc().map(|()| *view.header()));
        if !view.is_ok_and(|header| header.is_dense() && header.producer == NO_PRODUCER) {
            return Err(ErrorCode::InvalidRecord);
        }
        if host.replicas.refuses_batch(host.network, partition, &batch).is_some() {
            return Err(ErrorCode::KafkaStorageError);
        }
        self.propose(host, partition, PartitionCommand::Append(batch), Proposed::Letters(node, call));
        Ok(())
    }

    fn report_stored(&mut self, host: &Host<'_>, now: Monotonic, key: Key, spans: Vec<Span>) {
        let Some(state) = host.state(&key) else { return self.dead_letters.finish(now, key) };
        let changes = spans.into_iter().map(|span| (span, Change::LetterStored)).collect();
        let action = ShareAction::Settle { changes, seen: host.cluster.image().version() };
        self.submit(key.0, ShareCommand { group: key.1, epoch: state.epoch(), action }, Caller::DeadLetters);
    }

    fn retry_letters(&mut self, host: &Host<'_>, now: Monotonic, key: Key, reason: &str) {
        if now >= self.dead_letters.warn_from {
            self.dead_letters.warn_from = now + WARNING_PAUSE;
            let topic = host.cluster.image().group_config(key.1.as_str()).dead_letter_topic();
            warn!(host.logger, "dead letters cannot be stored, and stay pending"; "group" => key.0.0,
                "share_group" => %key.1.as_str().escape_debug(), "dead_letter_topic" => topic, "reason" => reason);
        }
        self.dead_letters.finish(now + RETRY_AFTER, key);
    }
}

/// The partition that takes the letters, and its largest batch; or why there is none.
fn target(host: &Host<'_>, (partition, group): &Key) -> Result<(GroupId, usize), &'static str> {
    let image = host.cluster.image();
    let name = image.group_config(group.as_str()).dead_letter_topic().ok_or("this node's metadata is behind")?;
    let topic = image.topic_by_name(name).ok_or("the topic does not exist: create it")?;
    if topic.is_mirror() {
        return Err("the topic is a mirror: promote it");
    }
    if !topic.configs.accepts_dead_letters() {
        return Err("the topic is not enabled: set errors.deadletterqueue.group.enable=true on it");
    }
    let index = image.topic_of_group(*partition).map_or(PartitionIndex(0), |(_, index)| index);
    let target = &topic.partitions[index.0.unsigned_abs() as usize % topic.partitions.len()];
    Ok((target.group, topic.configs.max_message_bytes() as usize))
}
