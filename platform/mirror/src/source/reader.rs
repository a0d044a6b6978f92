//! Turns the fetch responses of one partition into chunks, and decides when the copy must stop.
//!
//! Invariant: only a later batch or the source's log start proves that offsets are gone. An empty response never does.
//! A position holds only if the source has the copy's last leader epoch, and no other batch in place of its last one.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use kauri_client::sans_io::AbortedFilter;
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        cut::UNKNOWN_CUT,
        fetch::{AbortedTransaction, FetchPartitionData},
    },
    records::{BatchHeader, BatchView, Compression, FetchedBatches},
};

use crate::{Chunk, Position, Stop, Topic, link::LeaderState};

/// A marker has one small record. Those of Kauri may also carry a page of aborted transactions.
const MARKER_BYTES_MAX: usize = 16 << 20;
/// A compressed message of format 0 or 1 may hold as much as an imported batch.
const WRAPPER_BYTES_MAX: usize = 128 << 20;
/// An idle partition stores its [`Position::synced_ms`] this many times within `delete.retention.ms`.
const SYNCS_PER_RETENTION: i64 = 10;
const SYNC_INTERVAL_MS_MIN: i64 = 1000;

/// The offsets of a partition at the source, as of the last response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ends {
    pub log_start: i64,
    /// The last stable offset. Nothing after it can be copied yet.
    pub stable: i64,
    pub high_watermark: i64,
}

impl Ends {
    /// The offsets that the source has after this end of a copy.
    pub fn lag_of(&self, end: i64) -> i64 {
        (self.high_watermark - end.max(self.log_start)).max(0)
    }
}

/// Records of a partition that Kauri holds for a consistent cut.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) cut: i64,
    /// From the log start at the cut to where the reader stops.
    pub(crate) offsets: Range<i64>,
    /// The open transactions that had not committed at the cut.
    pub(crate) absent: Vec<AbortedTransaction>,
}

/// Reads one partition of a [`Source`](crate::Source).
#[derive(Debug)]
pub struct Reader {
    topic: Arc<Topic>,
    partition: i32,
    allows_stale: bool,
    /// It continues an earlier copy, and has not caught up. The topic may have had any configuration meanwhile.
    is_resuming: bool,
    /// While it resumes, every gap is [`Stop::Stale`]. For a caller that then copies the partition anew.
    pub(crate) is_strict: bool,
    pub(crate) link: LeaderState,
    pub(super) ends: Ends,
    pub(crate) held: Option<Held>,
    /// The position after the last chunk.
    position: Position,
    /// The offset to fetch. It is past the position's end after aborted batches, or when the log start is.
    next: i64,
    /// As in [`Position`], but possibly later than the stored one.
    synced_ms: i64,
    /// A last stable offset and its time. Reaching it makes the copy complete as of that time.
    goal: Option<(i64, i64)>,
    deleted_before_copy: Option<Range<i64>>,
    /// A batch that begins at or after this offset is not taken yet, and whether the last response had one.
    pub(crate) delayed_from: i64,
    pub(crate) is_delayed: bool,
}

impl Reader {
    pub(super) fn new(topic: Arc<Topic>, partition: i32, position: Position, allows_stale: bool) -> Self {
        let (link, ends, next, synced_ms) = (LeaderState::NEW, Ends::default(), position.end, position.synced_ms);
        Self {
            topic,
            partition,
            allows_stale,
            is_resuming: position.end > position.log_start,
            is_strict: false,
            link,
            ends,
            position,
            next,
            synced_ms,
            goal: None,
            held: None,
            deleted_before_copy: None,
            delayed_from: i64::MAX,
            is_delayed: false,
        }
    }

    pub fn topic(&self) -> &Arc<Topic> {
        &self.topic
    }

    pub fn partition(&self) -> i32 {
        self.partition
    }

    pub fn ends(&self) -> Ends {
        self.ends
    }

    /// The position after the last chunk.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Every committed batch before this offset was in a chunk, or is gone from the source.
    pub fn next_offset(&self) -> i64 {
        self.next
    }

    /// Whether all that was stable at the last response has been read.
    pub fn is_caught_up(&self) -> bool {
        self.next >= self.ends.stable
    }

    pub fn stop(&self) -> Option<&Stop> {
        self.link.stop()
    }

    /// The offsets that the source deleted before a copy that had begun could read them, since the last call.
    pub fn take_deleted_before_copy(&mut self) -> Option<Range<i64>> {
        self.deleted_before_copy.take()
    }

    /// Continues from another position, which must be checked against the source first.
    pub(crate) fn seek(&mut self, position: Position) {
        let (ends, topic) = (self.ends, Arc::clone(&self.topic));
        let link = if self.link.node().is_some() { LeaderState::NEW } else { self.link.clone() };
        *self = Self { link, ends, ..Self::new(topic, self.partition, position, self.allows_stale) };
    }

    /// A chunk that only moves the log start up to the source's, if the copy has records that the source deleted.
    pub(crate) fn trim(&mut self) -> Option<Chunk> {
        let log_start = self.ends.log_start.min(self.position.end);
        (log_start > self.position.log_start).then(|| {
            self.position.log_start = log_start;
            Chunk { from: self.position.end, batches: Vec::new(), after: self.position }
        })
    }

    pub(crate) fn allowing_stale(self) -> Self {
        Self { allows_stale: true, ..self }
    }

    /// Takes over the newer configuration of the same topic.
    pub(crate) fn update(&mut self, topic: &Arc<Topic>) {
        self.topic = Arc::clone(topic);
    }

    /// The epoch whose end [`Reader::check`] needs. The end of the current epoch is the end of the log.
    pub(super) fn epoch_to_check(&self) -> i32 {
        if self.position.last_epoch >= 0 { self.position.last_epoch } else { self.link.epoch() }
    }

    /// Takes the response to OffsetForLeaderEpoch: the latest epoch at or below the asked one, and its end or -1.
    pub(super) fn check(&mut self, found_epoch: i32, epoch_end: i64) {
        let Position { end, last_epoch, synced_ms, .. } = self.position;
        // A log of format 0 or 1 has no epochs. A new leader tells no high watermark below an earlier one (KIP-207).
        let epoch_end = if epoch_end < 0 { self.ends.high_watermark } else { epoch_end };
        let lacks_epoch = (0..last_epoch).contains(&found_epoch) && end > self.ends.log_start;
        if let Some(Held { offsets, .. }) = &self.held {
            self.ends = Ends { log_start: offsets.start, stable: offsets.end, high_watermark: offsets.end };
        }
        let epoch_end = self.held.as_ref().map(|it| it.offsets.end).filter(|held| *held < end).unwrap_or(epoch_end);
        if (0..end).contains(&epoch_end) {
            let reason = format!("the source was truncated to offset {epoch_end}, and the copy ends at {end}");
            self.link = LeaderState::Stopped(Stop::Diverged(reason));
        } else if lacks_epoch || (0..last_epoch).contains(&self.link.epoch()) {
            let reason = format!("the source has lost leader epoch {last_epoch}, in which the copy ends at {end}");
            self.link = LeaderState::Stopped(Stop::Diverged(reason));
        } else if self.next < self.ends.log_start {
            self.deleted_before_copy = (synced_ms >= 0).then_some(self.next..self.ends.log_start);
            self.next = self.ends.log_start;
        } else {
            // The source may have replaced the aborted batches after the copy's end.
            self.next = end.max(self.ends.log_start);
        }
    }

    /// The copy's last batch, unless one side has deleted it.
    pub(super) fn batch_to_check(&self) -> Option<BatchHeader> {
        self.position.last_batch.filter(|_| self.position.end > self.position.log_start.max(self.ends.log_start))
    }

    /// Takes the response to a fetch of [`Reader::batch_to_check`]. Leader epochs miss a source that lost records and
    /// wrote others, if its format has no epochs or if the epoch stayed the same.
    ///
    /// Returns false if the batch must be fetched again, because other partitions left no room or time for it.
    pub(super) fn check_batch(&mut self, data: FetchPartitionData, had_room: bool) -> bool {
        let Some(copied) = self.batch_to_check() else { return true };
        match data.error_code {
            // Damage to a batch that is copied must not keep the copy from being promoted.
            ErrorCode::None | ErrorCode::CorruptMessage => {}
            error => self.fail(error),
        }
        if data.error_code.is_error() {
            return true;
        }
        let is_compacted = self.topic.has_policy("compact");
        let mut batches = FetchedBatches::new(data.records.unwrap_or_default().to_bytes()).converted(WRAPPER_BYTES_MAX);
        match batches.find(|it| !it.as_ref().is_ok_and(|it| it.header().last_offset() < copied.last_offset())) {
            Some(Ok(found)) if found.validate_crc().is_ok() && contradicts(found.header(), &copied) => {
                let reason = format!("the source has other records than the copy at offset {}", copied.last_offset());
                self.link = LeaderState::Stopped(Stop::Diverged(reason));
            }
            Some(_) => {}
            None if !had_room => return false,
            // Compaction may have removed the end of the log.
            None if is_compacted && data.high_watermark >= copied.next_offset() => {}
            None => self.link = LeaderState::Lost(format!("it serves no batch at offset {}", copied.last_offset())),
        }
        true
    }

    fn fail(&mut self, error: ErrorCode) {
        self.link = match error {
            ErrorCode::CorruptMessage => LeaderState::Stopped(self.damaged(error)),
            UNKNOWN_CUT => LeaderState::Stopped(Stop::HoldLost),
            error => LeaderState::Lost(error.to_string()),
        };
    }

    /// Takes this partition's part of a fetch that was sent at `sent_ms`.
    pub(super) fn accept(&mut self, data: FetchPartitionData, sent_ms: i64, now_ms: i64) -> Option<Chunk> {
        if data.error_code.is_error() {
            self.fail(data.error_code);
            return None;
        }
        let (log_start, high_watermark) = (data.log_start_offset, data.high_watermark);
        self.ends = Ends { log_start, stable: data.last_stable_offset, high_watermark };
        let before = self.position;
        // An empty copy has no value that a missed tombstone could leave behind.
        let is_empty = before.end <= before.log_start.max(log_start);
        if is_empty {
            self.synced_ms = sent_ms;
        }
        // A hold keeps the tombstones.
        let tombstone_ms = self.topic.tombstone_ms().filter(|_| self.held.is_none());
        self.is_resuming &= !is_empty;
        let is_behind = !is_empty && tombstone_ms.is_some_and(|kept| now_ms.saturating_sub(self.synced_ms) > kept)
            || self.is_strict && self.is_resuming;
        let absent = self.held.iter().flat_map(|held| held.absent.iter().cloned());
        let aborted = AbortedFilter::new(data.aborted_transactions.into_iter().flatten().chain(absent).collect());
        let (mut batches, bytes) = (Vec::new(), data.records.unwrap_or_default().to_bytes());
        let taken = self.take(bytes, aborted, is_behind && !self.allows_stale, &mut batches);
        // The batches before a bad one are copied first. The next fetch begins with it.
        if let (Err(stop), true) = (taken, batches.is_empty()) {
            self.link = LeaderState::Stopped(stop);
            return None;
        }
        self.reach_goal(sent_ms);
        self.is_resuming &= !self.is_caught_up();
        // Otherwise the log start may lie inside of a batch that is still to come, and the copy must not end there.
        if log_start == high_watermark && log_start > self.position.end && log_start <= self.next {
            (self.position.end, self.position.last_epoch) = (log_start, -1);
        }
        self.position.log_start = before.log_start.max(log_start.min(self.position.end));
        let sync_interval = tombstone_ms.map(|kept| (kept / SYNCS_PER_RETENTION).max(SYNC_INTERVAL_MS_MIN));
        let must_sync = before.synced_ms < 0 || sync_interval.is_some_and(|it| self.synced_ms - before.synced_ms >= it);
        (must_sync || self.position != before).then(|| {
            self.position.synced_ms = self.synced_ms;
            Chunk { from: before.end, batches, after: self.position }
        })
    }

    /// Moves the committed batches of a response into `batches`, up to the first one that must not be copied.
    fn take(
        &mut self,
        bytes: Bytes,
        mut aborted: AbortedFilter,
        may_miss_tombstones: bool,
        batches: &mut Vec<BatchView>,
    ) -> Result<(), Stop> {
        for batch in FetchedBatches::new(bytes).converted(WRAPPER_BYTES_MAX) {
            let batch = batch.and_then(|batch| batch.validate_crc().map(|()| batch));
            let batch = batch.map_err(|error| self.damaged(error))?;
            let is_aborted = aborted.hides(&batch, MARKER_BYTES_MAX).map_err(|error| self.damaged(error))?;
            let (header, end) = (*batch.header(), self.position.end);
            if header.next_offset() <= self.next {
                continue;
            }
            if header.base_offset >= self.delayed_from {
                self.is_delayed = true;
                return Ok(());
            }
            if let Some(held) = self.held.as_ref().filter(|held| header.next_offset() > held.offsets.end) {
                self.next = held.offsets.end;
                return Ok(());
            }
            let has_gap = header.base_offset > self.next || !header.is_dense();
            if has_gap && may_miss_tombstones {
                return Err(Stop::Stale { offset: self.next });
            }
            // A promotion compares the keys only of topics that are compacted then.
            if has_gap && self.is_resuming && self.held.is_none() && !self.topic.has_policy("compact") {
                let end = if header.base_offset > self.next { header.base_offset } else { header.next_offset() };
                self.deleted_before_copy.get_or_insert(self.next..end);
                self.is_resuming = false;
            }
            let overlaps = header.base_offset < end;
            if overlaps && header.record_count > 0 {
                return Err(Stop::Diverged(format!("the copy ends at offset {end}, inside of a batch of the source")));
            }
            self.next = header.next_offset();
            if !is_aborted && !overlaps {
                (self.position.end, self.position.last_epoch) = (self.next, header.partition_leader_epoch);
                self.position.last_batch = Some(header);
                batches.push(batch);
            }
        }
        Ok(())
    }

    fn reach_goal(&mut self, sent_ms: i64) {
        let goal = self.goal.take().filter(|_| !self.is_caught_up());
        let (offset, time) = goal.unwrap_or((self.ends.stable, sent_ms));
        if self.next >= offset {
            self.synced_ms = self.synced_ms.max(time);
        } else {
            self.goal = Some((offset, time));
        }
    }

    fn damaged(&self, error: impl ToString) -> Stop {
        Stop::Damaged { offset: self.next, reason: error.to_string() }
    }
}

/// Whether the source's first batch that reaches the last offset of `copied` shows that the two logs differ there.
/// Replicas compact at different times, so either batch may be the compacted one.
fn contradicts(found: &BatchHeader, copied: &BatchHeader) -> bool {
    let is_wrapper = |it: &BatchHeader| {
        it.partition_leader_epoch < 0 && !matches!(it.attributes.compression(), Ok(Compression::None))
    };
    if found.base_offset > copied.last_offset() || found.record_count == 0 || copied.record_count == 0 {
        false
    } else if (found.base_offset, found.last_offset()) != (copied.base_offset, copied.last_offset()) {
        // Compaction keeps the offsets of a batch, but narrows those of a compressed message of format 0 or 1.
        // The topic's policy tells nothing, because it may have changed since.
        let is_within = |one: &BatchHeader, other: &BatchHeader| {
            one.base_offset >= other.base_offset && one.last_offset() <= other.last_offset()
        };
        !(is_wrapper(found) && is_wrapper(copied) && (is_within(found, copied) || is_within(copied, found)))
    } else if found.is_rewritten() || copied.is_rewritten() {
        found.producer != copied.producer
    } else {
        found.checksum != copied.checksum
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use kauri_protocol::{
        messages::{FetchResponse, Message, alter_mirror::SourceConfig},
        records::{Attributes, BatchBuilder, BatchKind, Batches, Producer},
        wire::{self, Uuid},
    };

    use super::*;

    const RETENTION_MS: i64 = 100_000;

    /// A batch of producer 7 in leader epoch 3. Each text is `key=value`, or a tombstone's key.
    pub(crate) fn batch(kind: BatchKind, base_offset: i64, records: &[&str]) -> BatchView {
        let mut builder = BatchBuilder::with_kind(Compression::None, kind);
        for record in records {
            let (key, value) = record.split_once('=').map_or((*record, None), |(key, value)| (key, Some(value)));
            builder.append(1000, Some(key.as_bytes()), value.map(str::as_bytes), &[]).unwrap();
        }
        let built = BatchView::new(builder.build(Producer { id: 7, epoch: 0, base_sequence: 0 }).unwrap()).unwrap();
        BatchView::new(built.patched(base_offset, 3, None).to_bytes()).unwrap()
    }

    fn plain(base_offset: i64, count: usize) -> BatchView {
        batch(BatchKind::Plain, base_offset, &vec!["k=v"; count])
    }

    /// Reads a compacted topic in leader epoch 5. The copy was complete at time 0.
    fn reader(end: i64) -> Reader {
        let config =
            |name: &str, value: &str| SourceConfig { name: name.into(), value: value.into(), is_override: true };
        let configs =
            vec![config("cleanup.policy", "compact"), config("delete.retention.ms", &RETENTION_MS.to_string())];
        let topic =
            Topic { name: "t".into(), cluster_id: "c".into(), id: Uuid::ZERO, partitions: 1, leader_epoch: 5, configs };
        let position = Position { log_start: 0, end, last_epoch: 3, last_batch: None, synced_ms: 0 };
        Reader { link: LeaderState::Leader { node: 1, epoch: 5 }, ..Reader::new(Arc::new(topic), 0, position, false) }
    }

    fn response(log: Range<i64>, bytes: &[&[u8]]) -> FetchPartitionData {
        FetchPartitionData {
            log_start_offset: log.start,
            last_stable_offset: log.end,
            high_watermark: log.end,
            records: Some(Bytes::from(bytes.concat()).into()),
            ..Default::default()
        }
    }

    /// `capture` in tests/system/mirror wrote the response of Apache Kafka 4.4, and named the aborted batches.
    #[test]
    fn a_response_of_kafka_keeps_all_bytes_but_those_of_aborted_batches() {
        let captured = Bytes::from_static(include_bytes!("kafka-fetch.bin"));
        let response = FetchResponse::decode(&mut wire::Reader::new(captured), 12).unwrap();
        assert_eq!(response.responses.len(), 4);
        for mut topic in response.responses {
            let data = topic.partitions.remove(0);
            let aborted: &[i64] = if topic.topic == "events" { &[0, 9, 12, 17, 26, 30] } else { &[] };
            let served = Batches::new(data.records.clone().unwrap().to_bytes()).map(Result::unwrap);
            let committed: Vec<_> = served.filter(|batch| !aborted.contains(&batch.header().base_offset)).collect();
            let chunk = reader(0).accept(data, 1, 1).unwrap();
            assert_eq!(chunk.batches, committed, "{}", topic.topic);
            assert_eq!(chunk.after.end, committed.last().unwrap().header().next_offset());
        }
    }

    #[test]
    fn an_empty_or_cut_response_proves_no_gap() {
        let mut reader = reader(10);
        assert_eq!(reader.accept(response(0..50, &[]), 1, 1), None);
        assert_eq!(reader.accept(response(0..50, &[&plain(20, 2).bytes()[..65]]), 1, 1), None);
        assert_eq!((reader.next_offset(), reader.stop()), (10, None));
        let chunk = reader.accept(response(0..50, &[plain(20, 2).bytes()]), 1, 1).unwrap();
        assert_eq!((chunk.from, chunk.batches, chunk.after.end), (10, vec![plain(20, 2)], 22));
    }

    #[test]
    fn aborted_batches_are_left_out_and_their_marker_is_kept() {
        let aborted = |bytes: &[&[u8]]| FetchPartitionData {
            aborted_transactions: Some(vec![AbortedTransaction { producer_id: 7, first_offset: 10 }]),
            ..response(0..14, bytes)
        };
        let record = |offset| batch(BatchKind::Transactional, offset, &["k=v"]);
        let marker = batch(BatchKind::TransactionMarker, 12, &["\0\0\0\0=x"]);
        let mut reader = reader(10);
        assert_eq!(reader.accept(aborted(&[record(10).bytes()]), 1, 1), None);
        let chunk = reader.accept(aborted(&[record(11).bytes(), marker.bytes(), record(13).bytes()]), 1, 1).unwrap();
        assert_eq!((chunk.from, chunk.batches), (10, vec![marker, record(13)]));
    }

    #[test]
    fn the_copy_never_ends_at_a_log_start_inside_of_a_batch() {
        let mut reader = reader(10);
        reader.ends = Ends { log_start: 22, stable: 22, high_watermark: 25 };
        reader.check(3, 25);
        assert_eq!(reader.take_deleted_before_copy(), Some(10..22));
        let held = reader.accept(FetchPartitionData { last_stable_offset: 22, ..response(22..25, &[]) }, 1, 1).unwrap();
        assert_eq!((held.after.log_start, held.after.end), (10, 10));
        let chunk = reader.accept(response(22..25, &[plain(20, 5).bytes()]), 1, 1).unwrap();
        assert_eq!((chunk.from, chunk.after.log_start, chunk.after.end), (10, 22, 25));

        reader.ends = Ends { log_start: 40, stable: 40, high_watermark: 40 };
        reader.check(3, 40);
        let emptied = reader.accept(response(40..40, &[]), 1, 1).unwrap();
        assert_eq!((emptied.from, emptied.after.log_start, emptied.after.end), (25, 40, 40));
    }

    #[test]
    fn a_bad_batch_stops_the_partition_after_the_good_ones() {
        let mut flipped = plain(12, 1).bytes().to_vec();
        *flipped.last_mut().unwrap() ^= 1;
        let mut unknown_format = flipped[..30].to_vec();
        unknown_format[16] = 3;
        for bad in [flipped, unknown_format] {
            let mut reader = reader(10);
            let chunk = reader.accept(response(0..20, &[plain(10, 2).bytes(), &bad]), 1, 1).unwrap();
            assert_eq!((chunk.after.end, reader.stop()), (12, None));
            assert_eq!(reader.accept(response(0..20, &[&bad]), 1, 1), None);
            assert!(matches!(reader.stop(), Some(Stop::Damaged { offset: 12, .. })), "{:?}", reader.stop());
        }
    }

    #[test]
    fn a_gap_is_stale_only_after_a_pause_longer_than_tombstones_stay() {
        let late = RETENTION_MS + 1;
        let stop_at = |mut reader: Reader, base_offset, now_ms| {
            reader.accept(response(0..50, &[plain(base_offset, 1).bytes()]), now_ms, now_ms);
            reader.stop().cloned()
        };
        assert_eq!(stop_at(reader(10), 11, late), Some(Stop::Stale { offset: 10 }));
        assert_eq!(stop_at(reader(10), 10, late), None, "nothing is missing");
        assert_eq!(stop_at(reader(10), 11, RETENTION_MS), None);
        assert_eq!(stop_at(reader(0), 11, late), None, "an empty copy has no value to delete");
        assert_eq!(stop_at(reader(10).allowing_stale(), 11, late), None);

        // An idle copy stores that it is complete, so that it is not stale after a restart.
        let mut idle = reader(10);
        assert_eq!(idle.accept(response(0..10, &[]), 500, 500), None);
        assert_eq!(idle.accept(response(0..10, &[]), 50_000, 50_000).unwrap().after.synced_ms, 50_000);
        assert_eq!(stop_at(idle, 11, late), None);

        // So does one that never catches up, as of the time at which its present end was the source's.
        let mut lagging = reader(10);
        lagging.accept(response(0..12, &[plain(10, 1).bytes()]), 40_000, 40_000);
        let chunk = lagging.accept(response(0..30, &[plain(11, 1).bytes()]), 90_000, 90_000);
        assert_eq!(chunk.unwrap().after.synced_ms, 40_000);
    }

    /// `delete.retention.ms` or the policy may have been changed and changed back meanwhile.
    #[test]
    fn a_gap_after_any_pause_stops_a_strict_reader_and_is_named_without_compaction() {
        let mut strict = Reader { is_strict: true, ..reader(10) };
        strict.accept(response(0..50, &[plain(11, 1).bytes()]), 1, 1);
        assert_eq!(strict.stop(), Some(&Stop::Stale { offset: 10 }));

        let mut reader = reader(10);
        reader.update(&Arc::new(Topic { configs: Vec::new(), ..Topic::clone(reader.topic()) }));
        reader.accept(response(0..50, &[plain(12, 1).bytes()]), 1, 1);
        assert_eq!((reader.take_deleted_before_copy(), reader.stop()), (Some(10..12), None));
    }

    #[test]
    fn a_source_that_replaced_the_last_batch_has_diverged() {
        let check = |data: FetchPartitionData, had_room| {
            let mut reader = reader(10);
            reader.accept(response(0..50, &[plain(10, 2).bytes()]), 1, 1);
            reader.check(-1, -1);
            reader
                .check_batch(data, had_room)
                .then(|| reader.stop().map(Stop::name).or(reader.link.is_lost().then_some("lost")))
        };
        let with = |batch: &[u8]| check(response(0..50, &[batch]), false);
        let other = batch(BatchKind::Plain, 10, &["k=v", "k=w"]);
        for replaced in [&other, &plain(11, 1), &plain(10, 3)] {
            assert_eq!(with(replaced.bytes()), Some(Some("diverged")));
        }
        assert_eq!(with(plain(10, 2).bytes()), Some(None));
        assert_eq!(with(plain(12, 1).bytes()), Some(None), "compaction has removed it");
        assert_eq!(with(&[&other.bytes()[..other.bytes().len() - 1], &[9]].concat()), Some(None), "it is damaged");
        assert_eq!(with(&other.bytes()[..65]), None, "a part of a batch proves nothing");
        assert_eq!(check(response(0..11, &[]), true), Some(Some("lost")));
    }

    #[test]
    fn a_compacted_batch_contradicts_only_that_of_another_producer() {
        let whole = *plain(10, 3).header();
        let thinned = BatchHeader { record_count: 1, checksum: 1, ..whole };
        let stamped = BatchHeader { attributes: Attributes(0x40), checksum: 1, ..whole };
        for rewritten in [thinned, stamped] {
            assert!(!contradicts(&rewritten, &whole) && !contradicts(&whole, &rewritten));
            assert!(contradicts(&BatchHeader { producer: Producer::default(), ..rewritten }, &whole));
        }
        let wrapper = BatchHeader { partition_leader_epoch: -1, attributes: Attributes(1), ..whole };
        let narrowed = BatchHeader { base_offset: 12, last_offset_delta: 0, record_count: 1, checksum: 1, ..wrapper };
        assert!(!contradicts(&narrowed, &wrapper));
        assert!(contradicts(&BatchHeader { last_offset_delta: 1, ..narrowed }, &wrapper));
    }

    #[test]
    fn offsets_of_aborted_batches_are_read_again_after_a_check() {
        let mut reader = Reader { next: 20, ends: Ends { log_start: 0, stable: 50, high_watermark: 50 }, ..reader(10) };
        reader.check(3, 10);
        assert_eq!((reader.next_offset(), reader.stop()), (10, None));
    }

    #[test]
    fn a_source_that_lost_copied_records_has_diverged() {
        let has_diverged = |mut reader: Reader, found_epoch, epoch_end| {
            reader.ends = Ends { log_start: 0, stable: 50, high_watermark: 50 };
            reader.check(found_epoch, epoch_end);
            matches!(reader.stop(), Some(Stop::Diverged(_)))
        };
        assert!(!has_diverged(reader(10), 3, 10) && !has_diverged(reader(10), -1, -1));
        assert!(has_diverged(reader(10), 3, 9), "truncated, and written again in a later epoch");
        assert!(has_diverged(reader(51), -1, -1), "truncated, in a log without epochs");
        assert!(has_diverged(reader(10), 2, 30), "its records there are of an earlier epoch");
        assert!(has_diverged(Reader { link: LeaderState::Leader { node: 1, epoch: 2 }, ..reader(10) }, -1, -1));

        let mut reader = reader(10);
        reader.accept(response(0..50, &[plain(8, 4).bytes()]), 1, 1);
        assert!(matches!(reader.stop(), Some(Stop::Diverged(_))));
    }
}
