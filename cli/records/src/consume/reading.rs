//! Reads partitions, optionally up to fixed end offsets, and gives up when all of them keep failing.
//!
//! Invariant: a consumer group commits a record only if the caller got it, and then asked for more or closed.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    ops::Range,
    time::Duration,
};

use kauri_client::{
    Admin, Error, ErrorCode, Record, Start, Str, Subscription, admin::GroupOffsets, error::OffsetError,
};
use tokio::time::{Instant, sleep};

use super::ReadError;

/// How often the ends are checked while no record arrives. Transaction markers advance a position without a record.
const END_CHECK: Duration = Duration::from_millis(20);
/// How often everything else is checked while no record arrives.
const STALL_CHECK: Duration = Duration::from_millis(250);
/// Records that are taken at a time.
const BATCH_RECORDS_MAX: u64 = 1000;

/// A topic and one of its partitions.
pub type TopicPartition = (Str, i32);
/// The offsets that partitions have. Empty partitions are left out.
pub type Ranges = BTreeMap<TopicPartition, Range<i64>>;

pub struct Reading {
    records: Subscription,
    admin: Admin,
    group: Option<String>,
    /// How long retriable errors are tolerated.
    timeout: Duration,
    /// The offset at which each partition stops. Of other partitions nothing is read.
    ends: Option<BTreeMap<TopicPartition, i64>>,
    /// What the group had committed at the last check.
    committed: GroupOffsets,
    /// The first offset of each partition that was taken beyond its end, and must be put back.
    surplus: BTreeMap<TopicPartition, i64>,
}

impl Reading {
    pub fn new(records: Subscription, group: Option<String>, admin: Admin, timeout: Duration) -> Self {
        Self { records, admin, group, timeout, ends: None, committed: GroupOffsets::new(), surplus: BTreeMap::new() }
    }

    /// Ends the ranges at the last stable offsets, which are the ends for a read_committed consumer.
    pub async fn keep_stable(&self, ranges: &mut Ranges) -> Result<(), ReadError> {
        for (key, range) in &mut *ranges {
            range.end = self.records.end_offset(&key.0, key.1).await.map_err(|error| match error {
                Error::Offset(error) => no_end(key, error),
                error => error.into(),
            })?;
        }
        ranges.retain(|_, range| !range.is_empty());
        Ok(())
    }

    pub(super) fn has_group(&self) -> bool {
        self.group.is_some()
    }

    /// Reads only these partitions, and only up to the ends of their ranges.
    pub fn stop_at(&mut self, ranges: &Ranges) {
        self.ends = Some(ranges.iter().map(|(key, range)| (key.clone(), range.end)).collect());
    }

    /// Up to `count_max` records, or `None` at the ends. Keeps waiting while any partition responds. Cancel safe.
    pub(crate) async fn next_batch(&mut self, count_max: u64) -> Result<Option<Vec<Record>>, ReadError> {
        self.put_back();
        let check = if self.ends.is_some() && self.group.is_none() { END_CHECK } else { STALL_CHECK };
        while !self.is_finished() {
            // The group's offsets show how far other members are. Asking also finds a coordinator that is unreachable.
            let group_to_query =
                self.group.as_ref().filter(|_| self.ends.is_some() || self.records.membership().is_none());
            let idle = async {
                sleep(check).await;
                let Some(group) = group_to_query else { return Ok(GroupOffsets::new()) };
                match self.admin.group_offsets(group).await {
                    Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => Ok(GroupOffsets::new()),
                    result => result.map_err(|error| ReadError::NotJoined { group: group.clone(), error }),
                }
            };
            let batch = tokio::select! {
                biased;
                batch = self.records.next_batch(count_max.min(BATCH_RECORDS_MAX) as usize) => batch,
                committed = idle => {
                    self.committed = committed?;
                    self.check_stalled()?;
                    continue;
                }
            };
            let Some(mut batch) = batch.transpose().map_err(ReadError::NotRead)? else { break };
            self.take_surplus(&mut batch);
            return Ok(Some(batch));
        }
        Ok(None)
    }

    /// The newest `count` records of these ranges as `render` writes them, oldest first. Partitions are merged by
    /// timestamp, and each keeps its order. Afterwards reading goes on at the ends of the ranges.
    pub(super) async fn last(
        &mut self,
        ranges: &Ranges,
        count: usize,
        mut render: impl AsyncFnMut(Record) -> Result<Vec<u8>, ReadError>,
    ) -> Result<Vec<Vec<u8>>, ReadError> {
        let mut found: BTreeMap<TopicPartition, VecDeque<(i64, Vec<u8>)>> = BTreeMap::new();
        let (mut unread, mut width) = (ranges.clone(), i64::try_from(count).unwrap_or(i64::MAX));
        // Compaction and transactions leave offsets without records, so read ever wider windows from the end.
        loop {
            unread.retain(|key, range| !range.is_empty() && found.get(key).map_or(0, VecDeque::len) < count);
            if unread.is_empty() {
                break;
            }
            self.stop_at(&unread);
            for (key, range) in &mut unread {
                range.end = range.start.max(range.end.saturating_sub(width));
                self.read_from(key, range.end)?;
            }
            let newer = mem::take(&mut found);
            while let Some(batch) = self.next_batch(u64::MAX).await? {
                for record in batch {
                    let window = found.entry((record.topic.clone(), record.partition)).or_default();
                    window.push_back((record.timestamp, render(record).await?));
                    if window.len() > count {
                        window.pop_front();
                    }
                }
            }
            for (key, records) in newer {
                found.entry(key).or_default().extend(records);
            }
            width = width.saturating_mul(4);
        }
        self.ends = None;
        for key in self.records.assignment() {
            match ranges.get(&key) {
                Some(range) => self.read_from(&key, range.end)?,
                None => self.records.resume(&key.0, key.1)?,
            }
        }
        Ok(merge_newest(found.into_values(), count))
    }

    /// Commits the records that were returned, and leaves the group.
    pub async fn close(mut self) -> Result<(), ReadError> {
        self.put_back();
        // A start that is not found yet cannot be committed, and the next run would choose a later one.
        let lacks_start = || self.records.assignment().iter().any(|it| self.records.position(&it.0, it.1).is_none());
        let deadline = Instant::now() + self.timeout;
        while self.group.is_some() && lacks_start() && Instant::now() < deadline {
            sleep(END_CHECK).await;
        }
        let closed = self.records.close().await;
        closed.map_err(|error| ReadError::NotCommitted { group: self.group.unwrap_or_default(), error })
    }

    /// Leaves the group without committing the last batch.
    pub async fn abandon(self) {
        self.records.abandon().await;
    }

    fn read_from(&self, (topic, partition): &TopicPartition, offset: i64) -> Result<(), Error> {
        self.records.seek(topic, *partition, Start::Offset(offset))?;
        self.records.resume(topic, *partition)
    }

    /// Removes the records that are beyond the ends.
    fn take_surplus(&mut self, batch: &mut Vec<Record>) {
        let Some(ends) = &self.ends else { return };
        let key = |record: &Record| (record.topic.clone(), record.partition);
        let is_wanted = |record: &Record| ends.get(&key(record)).is_some_and(|end| record.offset < *end);
        // Most batches have no such record, which the last record of each partition shows.
        let mut runs = batch.chunk_by(|one, next| one.partition == next.partition && one.topic == next.topic);
        if !runs.all(|run| run.last().is_some_and(is_wanted)) {
            for record in batch.extract_if(.., |record| !is_wanted(record)) {
                self.surplus.entry(key(&record)).or_insert(record.offset);
            }
        }
    }

    /// A seek lets the group commit the records before it, so this must wait until the caller has handled those.
    fn put_back(&mut self) {
        for ((topic, partition), offset) in mem::take(&mut self.surplus) {
            // These fail only if the group has taken the partition away, and then nothing more is committed for it.
            drop(self.records.seek(&topic, partition, Start::Offset(offset)));
            drop(self.records.pause(&topic, partition));
        }
    }

    fn is_finished(&self) -> bool {
        self.ends.as_ref().is_some_and(|ends| ends.keys().all(|key| self.is_at_end(key)))
    }

    /// Whether this consumer or another member of its group has read the partition.
    fn is_at_end(&self, key: &TopicPartition) -> bool {
        let position = || self.records.position(&key.0, key.1).or_else(|| self.committed.get(key).copied());
        self.ends.as_ref().is_some_and(|ends| ends.get(key).is_none_or(|end| position() >= Some(*end)))
    }

    fn check_stalled(&self) -> Result<(), ReadError> {
        let unfinished = self.records.assignment().into_iter().filter(|key| !self.is_at_end(key));
        let states = unfinished.map(|key| (self.records.stalled(&key.0, key.1), key));
        let Some(((topic, partition), last)) = all_stalled(states, self.timeout) else { return Ok(()) };
        Err(ReadError::NotReadInTime { topic: topic.into(), partition, timeout: self.timeout, last })
    }
}

fn no_end((topic, partition): &TopicPartition, error: OffsetError) -> ReadError {
    ReadError::NoEnd { topic: topic.to_string(), partition: *partition, error }
}

/// If all partitions have been failing for `timeout`, returns the first one and its last error.
fn all_stalled<P>(
    partitions: impl IntoIterator<Item = (Option<(Duration, String)>, P)>,
    timeout: Duration,
) -> Option<(P, String)> {
    let mut first = None;
    for (failing, partition) in partitions {
        let (_, last) = failing.filter(|(failing_for, _)| *failing_for >= timeout)?;
        first.get_or_insert((partition, last));
    }
    first
}

/// The last `count` records when partitions are merged by timestamp. Each partition keeps its order.
fn merge_newest<T>(partitions: impl Iterator<Item = VecDeque<(i64, T)>>, count: usize) -> Vec<T> {
    let mut all = Vec::new();
    for records in partitions {
        // Timestamps may go backwards. A record then sorts with the newest one before it.
        let mut newest = i64::MIN;
        for (timestamp, record) in records {
            newest = newest.max(timestamp);
            all.push((newest, record));
        }
    }
    all.sort_by_key(|(timestamp, _)| *timestamp);
    let older = all.len().saturating_sub(count);
    all.into_iter().skip(older).map(|(_, record)| record).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_fails_once_all_partitions_have_failed_for_the_timeout() {
        let timeout = Duration::from_secs(20);
        let failing = |seconds, last: &str| Some((Duration::from_secs(seconds), last.to_owned()));
        let all_stalled = |states: &[Option<(Duration, String)>]| all_stalled(states.iter().cloned().zip(0..), timeout);
        assert_eq!(all_stalled(&[failing(20, "a"), failing(30, "b")]), Some((0, "a".to_owned())));
        assert_eq!(all_stalled(&[failing(20, "a"), failing(19, "b")]), None, "one partition has not timed out");
        assert_eq!(all_stalled(&[None, failing(30, "b")]), None, "one partition is healthy");
    }

    #[test]
    fn a_partition_keeps_its_order_when_its_timestamps_go_backwards() {
        let partitions = [vec![(1, 'a'), (5, 'b'), (2, 'c')], vec![(3, 'x'), (6, 'y')]];
        assert_eq!(merge_newest(partitions.into_iter().map(VecDeque::from), 4), ['x', 'b', 'c', 'y']);
    }
}
