//! Turns the fetch responses of one partition into chunks, and decides when the copy must stop.
//!
//! Invariant: only a later batch or the source's log start proves that offsets are gone. An empty response never does.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use kauri_client::consumer::AbortedFilter;
use kauri_protocol::{
    error::ErrorCode,
    messages::fetch::FetchPartitionData,
    records::{BatchError, BatchHeader, BatchView, Batches},
};

use crate::{Chunk, Position, Stop, Topic, link::Link};

/// A marker has one small record. Those of Kauri may also carry a page of aborted transactions.
const MARKER_BYTES_MAX: usize = 16 << 20;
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

/// Reads one partition of a [`Source`](crate::Source).
#[derive(Debug)]
pub struct Reader {
    topic: Arc<Topic>,
    partition: i32,
    allows_stale: bool,
    pub(crate) link: Link,
    pub(super) ends: Ends,
    /// The position after the last chunk.
    position: Position,
    /// The offset to fetch. It is past the position's end after aborted batches, or when the log start is.
    next: i64,
    /// As in [`Position`], but possibly later than the stored one.
    synced_ms: i64,
    /// A last stable offset and its time. Reaching it makes the copy complete as of that time.
    goal: Option<(i64, i64)>,
    overtaken: Option<Range<i64>>,
}

impl Reader {
    pub(super) fn new(topic: Arc<Topic>, partition: i32, position: Position, allows_stale: bool) -> Self {
        let (link, ends, next, synced_ms) = (Link::NEW, Ends::default(), position.end, position.synced_ms);
        Self { topic, partition, allows_stale, link, ends, position, next, synced_ms, goal: None, overtaken: None }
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
    pub fn take_overtaken(&mut self) -> Option<Range<i64>> {
        self.overtaken.take()
    }

    /// Continues from another position, which must be checked against the source first.
    pub(crate) fn seek(&mut self, position: Position) {
        let (ends, topic) = (self.ends, Arc::clone(&self.topic));
        let link = if self.link.node().is_some() { Link::NEW } else { self.link.clone() };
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
        let lacks_epoch = (0..last_epoch).contains(&found_epoch) && end > self.ends.log_start;
        if (0..end).contains(&epoch_end) {
            let reason = format!("the source was truncated to offset {epoch_end}, and the copy ends at {end}");
            self.link = Link::Stopped(Stop::Diverged(reason));
        } else if lacks_epoch || (0..last_epoch).contains(&self.link.epoch()) {
            let reason = format!("the source has lost leader epoch {last_epoch}, in which the copy ends at {end}");
            self.link = Link::Stopped(Stop::Diverged(reason));
        } else if self.next < self.ends.log_start {
            self.overtaken = (synced_ms >= 0).then_some(self.next..self.ends.log_start);
            self.next = self.ends.log_start;
        } else if self.next > self.ends.high_watermark {
            // The aborted batches after the copy's end may have been truncated.
            self.next = end.max(self.ends.log_start);
        }
    }

    /// Takes this partition's part of a fetch that was sent at `sent_ms`.
    pub(super) fn accept(&mut self, data: FetchPartitionData, sent_ms: i64, now_ms: i64) -> Option<Chunk> {
        if data.error_code.is_error() {
            self.link = match data.error_code {
                ErrorCode::CorruptMessage => Link::Stopped(self.damaged(data.error_code)),
                error => Link::Lost(error.to_string()),
            };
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
        let tombstone_ms = self.topic.tombstone_ms();
        let is_behind = !is_empty && tombstone_ms.is_some_and(|kept| now_ms.saturating_sub(self.synced_ms) > kept);
        let aborted = AbortedFilter::new(data.aborted_transactions.unwrap_or_default());
        let (mut batches, bytes) = (Vec::new(), data.records.unwrap_or_default().to_bytes());
        let taken = self.take(bytes, aborted, is_behind && !self.allows_stale, &mut batches);
        // The batches before a bad one are copied first. The next fetch begins with it.
        if let (Err(stop), true) = (taken, batches.is_empty()) {
            self.link = Link::Stopped(stop);
            return None;
        }
        self.reach_goal(sent_ms);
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
        let mut walk = Batches::new(bytes.clone());
        for batch in walk.by_ref() {
            let batch = batch.and_then(|batch| batch.validate_crc().map(|()| batch));
            let batch = batch.map_err(|error| self.damaged(error))?;
            let is_aborted = aborted.hides(&batch, MARKER_BYTES_MAX).map_err(|error| self.damaged(error))?;
            let (header, end) = (*batch.header(), self.position.end);
            if header.next_offset() <= self.next {
                continue;
            }
            if may_miss_tombstones && (header.base_offset > self.next || !header.is_dense()) {
                return Err(Stop::Stale { offset: self.next });
            }
            let overlaps = header.base_offset < end;
            if overlaps && header.record_count > 0 {
                return Err(Stop::Diverged(format!("the copy ends at offset {end}, inside of a batch of the source")));
            }
            self.next = header.next_offset();
            if !is_aborted && !overlaps {
                (self.position.end, self.position.last_epoch) = (self.next, header.partition_leader_epoch);
                batches.push(batch);
            }
        }
        // A response may end inside of a batch. A whole message of an older format can be as short.
        match BatchHeader::parse(&bytes[bytes.len() - walk.remaining()..]) {
            Err(error @ BatchError::UnsupportedMagic { .. }) => Err(self.damaged(error)),
            Ok(_) | Err(_) => Ok(()),
        }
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
