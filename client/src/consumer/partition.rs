//! One assigned partition: its position, prefetched batches and error state.
//!
//! Invariant: `position` is the offset after the last returned record, and all buffered records are between it and
//! `fetch_offset`. A seek starts a new generation, and responses for older generations are ignored.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use kauri_protocol::{
    Uuid,
    messages::fetch::{AbortedTransaction, FetchPartitionData},
    records::{BatchError, BatchView, FetchedBatches},
};

use super::{
    aborted::AbortedFilter,
    config::{ConsumerConfig, Start},
    record::{ConsumeError, ConsumedBatch, Failing, Head},
    session::TopicPartition,
};
use crate::{
    io::{Monotonic, Now},
    offsets::SearchId,
};

#[derive(Debug)]
pub(super) enum State {
    /// The start position must be found first.
    Searching {
        start: Start,
        search: Option<SearchId>,
    },
    Reading,
    /// An error was reported. The application must seek or assign again.
    Stopped,
}

/// The whole batches of one partition from one fetch response.
#[derive(Debug)]
struct Chunk {
    batches: FetchedBatches,
    bytes: usize,
    aborted: AbortedFilter,
    /// The decoding error that follows the valid batches.
    end: Option<BatchError>,
}

#[derive(Debug)]
pub(super) struct Partition {
    pub(super) state: State,
    pub(super) generation: u64,
    pub(super) paused: bool,
    /// `None` until the start was found.
    pub(super) position: Option<i64>,
    pub(super) fetch_offset: i64,
    /// The topic that `position` belongs to; zero before the first fetch, and with brokers that have no topic ids.
    pub(super) topic_id: Uuid,
    /// The deleted topic that had the same name before. A broker with stale metadata may still name it.
    pub(super) deleted_id: Option<Uuid>,
    pub(super) not_before: Monotonic,
    pause: Duration,
    /// Whether it was reported that the partition does not exist.
    pub(super) missing_reported: bool,
    /// The current retriable failure.
    pub(super) failing: Option<Failing>,
    pub(super) high_watermark: Option<i64>,
    pub(super) last_stable_offset: Option<i64>,
    /// Whether the high watermark and last stable offset were reported after the last seek.
    pub(super) has_current_end_offsets: bool,
    chunks: VecDeque<Chunk>,
    /// The batch of the first chunk that records are being taken from.
    pub(super) current: Option<ConsumedBatch>,
    pub(super) buffered_bytes: usize,
    /// The application has asked for this partition and got this result instead of a record.
    pub(super) awaited: Option<Head<()>>,
}

/// The result of reading a partition's next buffered batch.
pub(super) enum Next {
    Batch(ConsumedBatch),
    /// The first chunk is used up.
    ChunkEnd,
    Failed(ConsumeError),
}

impl Partition {
    pub(super) fn new(generation: u64, start: Start) -> Self {
        let mut partition = Self {
            state: State::Stopped,
            generation,
            paused: false,
            position: None,
            fetch_offset: 0,
            topic_id: Uuid::ZERO,
            deleted_id: None,
            not_before: Monotonic::default(),
            pause: Duration::ZERO,
            missing_reported: false,
            failing: None,
            high_watermark: None,
            last_stable_offset: None,
            has_current_end_offsets: false,
            chunks: VecDeque::new(),
            current: None,
            buffered_bytes: 0,
            awaited: None,
        };
        partition.begin(start);
        partition
    }

    fn begin(&mut self, start: Start) {
        self.topic_id = Uuid::ZERO;
        self.failing = None;
        match start {
            Start::Offset(offset) => self.read_from(offset),
            Start::Earliest | Start::Latest | Start::Timestamp(_) => {
                self.position = None;
                self.state = State::Searching { start, search: None };
            }
        }
    }

    /// Starts over, and returns the offset search to cancel.
    pub(super) fn restart(&mut self, generation: u64, start: Start) -> Option<SearchId> {
        self.forget_fetched(generation);
        let search = self.search();
        self.begin(start);
        search
    }

    pub(super) fn search(&self) -> Option<SearchId> {
        match self.state {
            State::Searching { search, .. } => search,
            State::Reading | State::Stopped => None,
        }
    }

    pub(super) fn read_from(&mut self, offset: i64) {
        self.position = Some(offset);
        self.fetch_offset = offset;
        self.state = State::Reading;
        self.has_current_end_offsets = false;
        self.failing = None;
    }

    /// Drops the buffered records, which are then fetched again.
    pub(super) fn forget_fetched(&mut self, generation: u64) {
        self.generation = generation;
        self.chunks.clear();
        self.current = None;
        self.buffered_bytes = 0;
        if let Some(position) = self.position {
            self.fetch_offset = position;
        }
    }

    /// `Record` stands for any buffered batch, even one without visible records.
    pub(super) fn head(&self, config: &ConsumerConfig) -> Head<()> {
        let end = self.last_stable_offset.filter(|_| config.read_committed).or(self.high_watermark);
        let is_known = matches!(self.state, State::Reading) && self.has_current_end_offsets && self.failing.is_none();
        if !self.chunks.is_empty() {
            Head::Record(())
        } else if is_known && self.position >= end {
            Head::End
        } else {
            Head::Pending
        }
    }

    /// Whether the application waits for this partition, which therefore is fetched even if others fill the buffer.
    pub(super) fn is_starved(&self) -> bool {
        self.awaited.is_some() && self.chunks.is_empty()
    }

    pub(super) fn is_fetchable(&self, now: Now, buffer_bytes: usize) -> bool {
        matches!(self.state, State::Reading)
            && !self.paused
            && self.not_before <= now.monotonic
            && self.buffered_bytes < buffer_bytes
    }

    pub(super) fn back_off(&mut self, now: Now, config: &ConsumerConfig) {
        self.pause =
            if self.pause.is_zero() { config.retry_pause } else { (self.pause * 2).min(config.retry_pause_max) };
        self.not_before = now.monotonic + self.pause;
    }

    /// Records a retriable failure.
    pub(super) fn failed(&mut self, now: Now, last: String) {
        let since = self.failing.take().map_or(now.monotonic, |failing| failing.since);
        self.failing = Some(Failing { since, last });
    }

    pub(super) fn succeeded(&mut self) {
        self.failing = None;
        self.pause = Duration::ZERO;
        self.missing_reported = false;
    }

    /// Updates the high watermark and last stable offset. A lagging follower's response does not lower them.
    pub(super) fn update_end_offsets(&mut self, response: &FetchPartitionData, config: &ConsumerConfig) {
        let keeps_higher = std::mem::replace(&mut self.has_current_end_offsets, true) && config.rack.is_some();
        let newest = |before: Option<i64>, reported: Option<i64>| reported.max(before.filter(|_| keeps_higher));
        self.high_watermark = newest(self.high_watermark, Some(response.high_watermark));
        self.last_stable_offset =
            newest(self.last_stable_offset, Some(response.last_stable_offset).filter(|offset| *offset >= 0));
    }

    /// Buffers fetched bytes. Returns whether that added a chunk.
    pub(super) fn push(&mut self, bytes: Bytes, aborted: Vec<AbortedTransaction>) -> Result<bool, ConsumeError> {
        if bytes.is_empty() {
            return Ok(false);
        }
        let before = self.fetch_offset;
        let mut walk = FetchedBatches::new(bytes.clone());
        let mut end = None;
        let mut any = false;
        for batch in walk.by_ref() {
            match batch {
                Ok(batch) => {
                    self.fetch_offset = self.fetch_offset.max(batch.next_offset());
                    any = true;
                }
                Err(error) => end = Some(error),
            }
        }
        if let (false, Some(error)) = (any, &end) {
            return Err(ConsumeError::Damaged { offset: before, error: error.clone() });
        }
        if self.fetch_offset == before {
            // There is no whole batch at or after the position, and a retry would get the same response.
            return Err(ConsumeError::Incomplete { offset: before });
        }
        let length = bytes.len() - walk.remaining();
        self.buffered_bytes += length;
        self.chunks.push_back(Chunk {
            batches: FetchedBatches::new(bytes.slice(..length)),
            bytes: length,
            aborted: AbortedFilter::new(aborted),
            end,
        });
        Ok(true)
    }

    /// The rest of the current batch, or else the next visible batch of the first chunk.
    pub(super) fn next(&mut self, partition: &TopicPartition, config: &ConsumerConfig) -> Next {
        if let Some(batch) = self.current.take() {
            return Next::Batch(batch);
        }
        loop {
            let position = self.position.expect("a partition with fetched data has a position");
            let chunk = self.chunks.front_mut().expect("a partition is read only while it has a fetched chunk");
            let Some(batch) = chunk.batches.next() else {
                let chunk = self.chunks.pop_front().expect("the chunk that was read to its end is still queued");
                self.buffered_bytes -= chunk.bytes;
                return match chunk.end {
                    None => Next::ChunkEnd,
                    Some(error) => Next::Failed(ConsumeError::Damaged { offset: position, error }),
                };
            };
            let batch = batch.expect("the batch headers of a chunk were validated on arrival");
            if batch.next_offset() <= position {
                continue;
            }
            let batch = match batch.into_view(config.batch_bytes_max) {
                Ok(batch) => batch,
                Err(error) => return Next::Failed(ConsumeError::Damaged { offset: position, error }),
            };
            match chunk.open(&batch, position, partition, self.topic_id, config) {
                Ok(Some(consumed)) => return Next::Batch(consumed),
                Ok(None) => self.position = Some(batch.header().next_offset()),
                Err(error) => {
                    return Next::Failed(ConsumeError::Damaged { offset: batch.header().base_offset, error });
                }
            }
        }
    }
}

impl Chunk {
    /// The batch's records, or `None` for a control batch or a filtered aborted batch.
    fn open(
        &mut self,
        batch: &BatchView,
        position: i64,
        key: &TopicPartition,
        topic_id: Uuid,
        config: &ConsumerConfig,
    ) -> Result<Option<ConsumedBatch>, BatchError> {
        let header = batch.header();
        if config.check_crc {
            batch.validate_crc()?;
        }
        if config.read_committed && self.aborted.hides(batch, config.batch_bytes_max)? {
            return Ok(None);
        }
        if header.attributes.is_control() {
            return Ok(None);
        }
        Ok(Some(ConsumedBatch {
            topic: key.0.clone(),
            topic_id,
            partition: key.1,
            leader_epoch: header.partition_leader_epoch,
            next_offset: header.next_offset(),
            records: batch.records(config.batch_bytes_max)?,
            from: position,
        }))
    }
}
