//! Reads both sides of each mirrored partition, and compares their batches byte by byte.
//!
//! The two clusters compact at different times. So in a compacted topic a batch may differ, if the records that both
//! have are equal, and each side lacks only tombstones and records whose key comes again.
//!
//! Invariant: memory does not grow with a partition. If the sides lack too many keys at once, the partition is read
//! again for each range of their hashes.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::RangeInclusive,
    sync::Arc,
};

use futures_util::{StreamExt, future::LocalBoxFuture, stream};
use kauri_protocol::{
    records::{BatchView, Record},
    wire::Str,
};

use super::{Mirror, Pair};
use crate::{Error, Position, Reader, Result, Source, Topic, source::PARTITION_BYTES_MAX};

const PARTITIONS_AT_ONCE: usize = 4;
/// The limit for the uncompressed records of one batch.
const RECORDS_BYTES_MAX: usize = 256 << 20;
/// The keys that one partition remembers. They take about 20 MiB.
const LACKING_KEYS_MAX: usize = 500_000;
/// A batch is compared from here on. Before it are the offset, the length and the leader epoch.
const AFTER_EPOCH: usize = 16;

/// The result for one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    pub topic: Str,
    pub partition: i32,
    /// The end of the copy when the comparison began.
    pub end: i64,
    /// The offsets that the source had after that end. They are not compared.
    pub lag: i64,
    /// The source's batches before that end, and their bytes.
    pub batches: u64,
    pub bytes: u64,
    /// The first difference, as a sentence that names its offset.
    pub difference: Option<String>,
}

/// The batches of one side, in order.
struct Side<'a> {
    source: &'a Source,
    reader: Reader,
    batches: VecDeque<BatchView>,
}

impl Side<'_> {
    /// The next batch that has records, unless it begins at or after `end`, or the stable end comes first.
    async fn peek(&mut self, end: i64) -> Result<Option<&BatchView>> {
        while self.batches.is_empty() && self.reader.next_offset() < end {
            let chunk = self.source.read(&mut self.reader, PARTITION_BYTES_MAX).await?;
            let batches = chunk.into_iter().flat_map(|chunk| chunk.batches);
            self.batches.extend(batches.filter(|batch| batch.header().record_count > 0));
            if self.reader.is_caught_up() {
                break;
            }
        }
        Ok(self.batches.front().filter(|batch| batch.header().base_offset < end))
    }
}

/// The state of the comparison of one partition.
struct Comparison {
    is_compacted: bool,
    /// The highest leader epoch so far. The broker raises an epoch that goes backwards.
    epoch: i32,
    /// The hashes of the keys whose last record so far one side lacks, with its offset and whether that is the copy.
    lacking: BTreeMap<u128, (i64, bool)>,
    lacking_max: usize,
    /// The hashes that this pass checks. The range shrinks whenever `lacking` is full.
    hashes: RangeInclusive<u128>,
}

impl Comparison {
    fn new(is_compacted: bool, lacking_max: usize, first_hash: u128) -> Self {
        Self { is_compacted, epoch: -1, lacking: BTreeMap::new(), lacking_max, hashes: first_hash..=u128::MAX }
    }

    /// The comparison of the keys that this one had no room for.
    fn next_pass(&self) -> Option<Self> {
        Some(Self::new(self.is_compacted, self.lacking_max, self.hashes.end().checked_add(1)?))
    }

    /// Takes the batches that the two sides have at one base offset.
    fn take(&mut self, source: Option<&BatchView>, copy: Option<&BatchView>) -> Result<(), String> {
        let header = source.or(copy).expect("the source or the copy has a batch left to compare").header();
        let offset = header.base_offset;
        let mut is_equal = false;
        if let (Some(source), Some(copy)) = (source, copy) {
            let (epoch, copied) = (header.partition_leader_epoch, copy.header().partition_leader_epoch);
            if copied != epoch && copied > self.epoch.max(0) {
                return Err(format!("the batch at offset {offset} has leader epoch {copied} instead of {epoch}"));
            }
            is_equal =
                offset == copy.header().base_offset && source.bytes()[AFTER_EPOCH..] == copy.bytes()[AFTER_EPOCH..];
            // A batch without an epoch was converted, and another version of a codec may compress it differently.
            is_equal = is_equal || epoch < 0 && records(Some(source))?.eq(records(Some(copy))?);
        }
        self.epoch = self.epoch.max(copy.map_or(-1, |copy| copy.header().partition_leader_epoch));
        match (source, copy) {
            _ if is_equal && self.lacking.is_empty() => Ok(()),
            _ if self.is_compacted && header.attributes.is_control() => Ok(()),
            _ if self.is_compacted => self.take_records(source, copy),
            (Some(_), Some(_)) => Err(format!("the batch at offset {offset} has other bytes")),
            (Some(_), None) => Err(format!("the copy lacks the batch at offset {offset}")),
            (None, _) => Err(format!("the source has no committed batch at offset {offset}")),
        }
    }

    fn take_records(&mut self, source: Option<&BatchView>, copy: Option<&BatchView>) -> Result<(), String> {
        let (mut source, mut copy) = (records(source)?, records(copy)?);
        let (mut theirs, mut ours) = (source.next().transpose()?, copy.next().transpose()?);
        while let Some(offset) = theirs.iter().chain(&ours).map(|record| record.offset).min() {
            match (theirs.take_if(|it| it.offset == offset), ours.take_if(|it| it.offset == offset)) {
                (Some(record), Some(copied)) if record != copied => {
                    return Err(format!("the record at offset {offset} differs"));
                }
                (Some(Record { key: None, .. }), None) => {
                    return Err(format!("the copy lacks the record at offset {offset}"));
                }
                (Some(Record { key: Some(key), value: Some(_), .. }), None) => self.lack(hash(&key), (offset, true)),
                (None, Some(Record { key: Some(key), value: Some(_), .. })) => self.lack(hash(&key), (offset, false)),
                (record, copied) => {
                    if let Some(key) = record.or(copied).and_then(|it| it.key) {
                        self.lacking.remove(&hash(&key));
                    }
                }
            }
            theirs = theirs.map(Ok).or_else(|| source.next()).transpose()?;
            ours = ours.map(Ok).or_else(|| copy.next()).transpose()?;
        }
        Ok(())
    }

    /// Takes a batch after the compared ones. Only its keys matter.
    fn take_later(&mut self, batch: &BatchView) -> Result<(), String> {
        for record in records(Some(batch))? {
            record?.key.and_then(|key| self.lacking.remove(&hash(&key)));
        }
        Ok(())
    }

    fn lack(&mut self, hash: u128, record: (i64, bool)) {
        self.lacking.extend(self.hashes.contains(&hash).then_some((hash, record)));
        if self.lacking.len() > self.lacking_max
            && let Some((last, _)) = self.lacking.pop_last()
        {
            self.hashes = *self.hashes.start()..=last - 1;
        }
    }
}

fn hash(key: &[u8]) -> u128 {
    let half = |seed: u8| u128::from(BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, key)));
    (half(0) << 64) | half(1)
}

fn records(batch: Option<&BatchView>) -> Result<impl Iterator<Item = Result<Record, String>>, String> {
    let offset = batch.map_or(0, |batch| batch.header().base_offset);
    let malformed = move |error| format!("the batch at offset {offset} cannot be read: {error}");
    let records = batch.map(|batch| batch.records(RECORDS_BYTES_MAX)).transpose().map_err(malformed)?;
    Ok(records.into_iter().flatten().map(move |record| record.map_err(malformed)))
}

impl Mirror {
    /// Compares what both clusters still have of all selected topics, up to the present end of each copy. `on_progress` gets
    /// each partition's result, and the number of all partitions.
    ///
    /// # Errors
    /// [`Error::NoTopics`]. A topic without a mirror is no error, but a difference in its first partition.
    pub async fn verify(&self, mut on_progress: impl FnMut(Verified, usize)) -> Result<()> {
        self.verify_boxed(&mut on_progress).await
    }

    fn verify_boxed<'a>(&'a self, on_progress: &'a mut dyn FnMut(Verified, usize)) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let pairs = self.pairs().await?;
            if pairs.is_empty() {
                return Err(Error::NoTopics(self.options.topics.to_string()));
            }
            self.verify_pairs(pairs, on_progress).await
        })
    }

    pub(super) async fn verify_pairs(
        &self,
        pairs: Vec<Pair>,
        mut on_progress: impl FnMut(Verified, usize),
    ) -> Result<()> {
        let (pairs, unmirrored): (Vec<Pair>, Vec<Pair>) = pairs.into_iter().partition(|pair| pair.mirror().is_some());
        let cluster_id = self.destination.cluster_id().await?;
        let copies = pairs.iter().filter_map(|pair| {
            let (name, id) = pair.mirror().map(|mirror| (mirror.name.clone(), mirror.topic_id))?;
            let copy = Topic { name, id, cluster_id: cluster_id.clone(), ..Topic::clone(&pair.topic) };
            Some((&pair.topic.name, Arc::new(copy)))
        });
        let copies: BTreeMap<_, _> = copies.collect();
        let readers = self.readers(&pairs).await?;
        let all = readers.len() + unmirrored.len();
        for pair in unmirrored {
            let difference = Some("the destination has no mirror of this topic; see `kauri mirror status`".to_owned());
            on_progress(Verified { topic: pair.topic.name.clone(), difference, ..Verified::default() }, all);
        }
        let comparisons = readers.iter().map(|reader| self.verify_partition(reader, &copies[&reader.topic().name]));
        let mut results = stream::iter(comparisons).buffered(PARTITIONS_AT_ONCE);
        while let Some(verified) = results.next().await {
            on_progress(verified?, all);
        }
        Ok(())
    }

    async fn verify_partition(&self, checked: &Reader, copy: &Arc<Topic>) -> Result<Verified> {
        let (topic, partition, end) = (checked.topic(), checked.partition(), checked.position().end);
        let mut verified = Verified {
            topic: topic.name.clone(),
            partition,
            end,
            lag: checked.ends().lag_of(end),
            ..Verified::default()
        };
        let side = |source, topic| {
            let reader = Source::reader(source, topic, partition, Position::default()).allowing_stale();
            Side { source, reader, batches: VecDeque::new() }
        };
        verified.difference = checked.stop().map(ToString::to_string);
        let mut pass = Some(Comparison::new(topic.has_policy("compact"), LACKING_KEYS_MAX, 0));
        while let Some(mut comparison) = pass.filter(|_| verified.difference.is_none()) {
            (verified.batches, verified.bytes) = (0, 0);
            let compared =
                compare(side(&self.source, topic), side(&self.copy, copy), &mut comparison, &mut verified).await;
            verified.difference = match compared {
                Ok(compared) => compared.err(),
                Err(Error::Stopped { stop, .. }) => Some(stop.to_string()),
                Err(error) => return Err(error),
            };
            pass = comparison.next_pass();
        }
        Ok(verified)
    }
}

/// Returns the first difference as the inner error.
async fn compare(
    mut source: Side<'_>,
    mut copy: Side<'_>,
    comparison: &mut Comparison,
    verified: &mut Verified,
) -> Result<Result<(), String>> {
    loop {
        // The record that replaced a lacking one may have been copied after the comparison began.
        let end = if comparison.lacking.is_empty() { verified.end } else { i64::MAX };
        let base = |batch: Option<&BatchView>| batch.map(|batch| batch.header().base_offset);
        let (ours, theirs) = (base(copy.peek(end).await?), base(source.peek(end).await?));
        let Some(offset) = ours.into_iter().chain(theirs).min() else { break };
        let ours = if ours == Some(offset) { copy.batches.pop_front() } else { None };
        // Compaction raises the base offset of a wrapper of format 0 or 1. It stays within the range of its copy.
        let last = ours.as_ref().filter(|_| comparison.is_compacted).map_or(offset, |it| it.header().last_offset());
        let theirs = if theirs.is_some_and(|base| base <= last) { source.batches.pop_front() } else { None };
        // Retention goes on meanwhile, on both sides.
        let is_deleted =
            |side: &Side<'_>, batch: &Option<BatchView>| batch.is_none() && offset < side.reader.ends().log_start;
        if is_deleted(&source, &theirs) || is_deleted(&copy, &ours) {
            continue;
        }
        let taken = if offset < verified.end {
            verified.batches += u64::from(theirs.is_some());
            verified.bytes += theirs.as_ref().map_or(0, |batch| batch.bytes().len() as u64);
            comparison.take(theirs.as_ref(), ours.as_ref())
        } else {
            let batches = [theirs, ours].into_iter().flatten().filter(|it| !it.header().attributes.is_control());
            batches.into_iter().try_for_each(|it| comparison.take_later(&it))
        };
        if taken.is_err() {
            return Ok(taken);
        }
    }
    let log_start = source.reader.ends().log_start.max(copy.reader.ends().log_start);
    let lacked = comparison.lacking.values().copied().filter(|(offset, _)| *offset >= log_start).min();
    Ok(match lacked {
        None => Ok(()),
        Some((offset, true)) => Err(format!("the copy lacks the record at offset {offset}")),
        Some((offset, false)) => Err(format!("the copy has a key at offset {offset} that the source has deleted")),
    })
}

#[cfg(test)]
mod tests {
    use kauri_protocol::records::BatchKind;

    use super::*;
    use crate::source::test_batch;

    /// Compares compacted logs with one record at each offset. `-` is a removed one. It has room for one key.
    fn compare(source: &str, copy: &str) -> Result<Vec<i64>, String> {
        let (mut pass, mut lacking) = (Some(Comparison::new(true, 1, 0)), Vec::new());
        while let Some(mut comparison) = pass {
            for (offset, (source, copy)) in (0..).zip(source.split(' ').zip(copy.split(' '))) {
                let batch = |record| (record != "-").then(|| test_batch(BatchKind::Plain, offset, &[record]));
                comparison.take(batch(source).as_ref(), batch(copy).as_ref())?;
                assert!(comparison.lacking.len() <= 1);
            }
            pass = comparison.next_pass();
            lacking.extend(comparison.lacking.into_values().map(|(offset, _)| offset));
        }
        lacking.sort_unstable();
        Ok(lacking)
    }

    #[test]
    fn a_compacted_copy_may_lack_only_replaced_records_and_tombstones() {
        assert_eq!(compare("a=1 b=1 a=2 b", "- - a=2 -"), Ok(vec![]));
        assert_eq!(compare("- b=1 a=2", "a=1 b=1 a=2"), Ok(vec![]));
        assert_eq!(compare("a=1 b=1 a=2", "a=1 b=1 -"), Ok(vec![2]));
        assert_eq!(compare("a=1 b=1 c=1 d=1 e=1 b=2 d", "- - - - - b=2 -"), Ok(vec![0, 2, 4]));
        assert_eq!(compare("a=1 b=1", "a=1 b=2"), Err("the record at offset 1 differs".to_owned()));
    }

    #[test]
    fn a_copy_that_missed_a_tombstone_differs() {
        assert_eq!(compare("- b=1 c=1", "a=1 b=1 c=1"), Ok(vec![0]));
        assert_eq!(compare("- b=1 - c=1", "a=1 b=1 a c=1"), Ok(vec![]));
    }
}
