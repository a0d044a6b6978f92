//! Remembers every record that the writers send, and judges a [`Scan`] of a source or a copy by that.
//!
//! It shares no code with `kauri-mirror`. Invariants of a scan:
//! - Each record was sent to this partition or to its source, and has one offset in both. A batch keeps its bytes
//!   unless compaction shortened it, and always its leader epoch.
//! - No imported record is of a transaction that is open or aborted, or follows a record that was produced here.
//! - A committed record is missing only below a log start that was asked for, or if compaction may remove it. A
//!   restore may also lack a transaction that committed after its backup began.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use kauri_protocol::{
    Str,
    records::{BatchBuilder, BatchHeader, BatchKind, BatchView, Compression, Producer},
};

use crate::rng::Rng;

/// A record's timestamp is its number times this. So a tombstone has an identity, too.
const TIMESTAMP_STEP: i64 = 200;
/// Most records have one of these keys. The others have a key of their own, which compaction must never remove.
const COMMON_KEYS: u64 = 6;

/// A topic and one of its partitions.
pub(super) type Log = (Str, i32);
/// An offset for each partition.
pub(super) type Offsets = BTreeMap<Log, i64>;

/// What is known about a transaction, or about a batch outside of transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Nobody has asked for its commit.
    Uncommitted,
    Unknown,
    Committed,
}

/// The number of a transaction, or of a batch outside of transactions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct WriteId(usize);

struct Sent {
    log: Log,
    key: u64,
    is_tombstone: bool,
    kind: BatchKind,
    write_id: WriteId,
    /// The checksum and the record count of its batch.
    batch: (u32, i32),
    /// Known from the acknowledgement or from the first scan that has it.
    offset: Option<i64>,
}

/// The batches of a partition, read without isolation.
pub(super) struct Scan {
    pub(super) log: Log,
    /// For a copy: the partition that it copies, and the end of its imports before the scan.
    pub(super) source: Option<(Log, i64)>,
    /// The highest log start during the scan, and the offset that it reached.
    pub(super) offsets: Range<i64>,
    pub(super) batches: Vec<BatchView>,
    /// Whether a record that compaction removed at the source must have its successor among the imports.
    pub(super) is_whole: bool,
}

#[derive(Default)]
pub(super) struct Ledger {
    may_drop_tombstones: bool,
    records: Vec<Sent>,
    outcomes: Vec<Outcome>,
    /// In the order of their acknowledgements.
    commits: Vec<WriteId>,
    /// The leader epoch and the producer of each batch of a source, by base offset.
    headers: BTreeMap<(Log, i64), (i32, Producer)>,
    /// The highest log start that was asked for.
    trimmed: Offsets,
}

impl Ledger {
    pub(super) fn new(may_drop_tombstones: bool) -> Self {
        Self { may_drop_tombstones, ..Self::default() }
    }

    pub(super) fn begin(&mut self, outcome: Outcome) -> WriteId {
        self.outcomes.push(outcome);
        WriteId(self.outcomes.len() - 1)
    }

    pub(super) fn decide(&mut self, write_id: WriteId, outcome: Outcome) {
        self.outcomes[write_id.0] = outcome;
        self.commits.extend((outcome == Outcome::Committed).then_some(write_id));
    }

    pub(super) fn commits(&self) -> usize {
        self.commits.len()
    }

    /// A new batch, and the numbers of its records.
    pub(super) fn batch(
        &mut self,
        rng: &mut Rng,
        log: &Log,
        write_id: WriteId,
        producer: Producer,
    ) -> (Bytes, Range<usize>) {
        let kind =
            if self.outcomes[write_id.0] == Outcome::Uncommitted { BatchKind::Transactional } else { BatchKind::Plain };
        let mut builder = BatchBuilder::with_kind(*rng.pick(&Compression::ALL), kind);
        let numbers = self.records.len()..self.records.len() + 1 + rng.index(4);
        for number in numbers.clone() {
            let key = if rng.below(4) == 0 { COMMON_KEYS + number as u64 } else { rng.below(COMMON_KEYS) };
            let (is_tombstone, value) = (rng.below(5) == 0, value(number));
            let value = (!is_tombstone).then_some(&value[..]);
            builder
                .append(number as i64 * TIMESTAMP_STEP, Some(&key.to_be_bytes()), value, &[])
                .expect("a small record fits in a batch");
            self.records.push(Sent {
                log: log.clone(),
                key,
                is_tombstone,
                kind,
                write_id,
                batch: (0, 0),
                offset: None,
            });
        }
        let bytes = builder.build(producer).expect("a batch with records can be built");
        let header = BatchHeader::parse(&bytes).expect("a newly built batch has a valid header");
        self.records[numbers.clone()].iter_mut().for_each(|it| it.batch = (header.checksum, header.record_count));
        (bytes, numbers)
    }

    pub(super) fn acknowledge(&mut self, numbers: Range<usize>, base_offset: i64) -> Result<(), String> {
        numbers.zip(base_offset..).try_for_each(|(number, offset)| self.record_offset(number, offset))
    }

    pub(super) fn trim(&mut self, log: &Log, before: i64) {
        self.trimmed.insert(log.clone(), before.max(self.trimmed(log)));
    }

    pub(super) fn trimmed(&self, log: &Log) -> i64 {
        self.trimmed.get(log).copied().unwrap_or(0)
    }

    /// The offset after the last record that is known to be committed.
    pub(super) fn committed_end(&self, log: &Log) -> i64 {
        self.committed(log).map(|(offset, _)| offset + 1).max().unwrap_or(0)
    }

    /// Fails if the scan breaks an invariant. Returns the offset of a value that has outlived its key's tombstone, if
    /// there is one: compaction during the scan can cause that. For a cut, `commits` preceded its backup.
    pub(super) fn check_scan(&mut self, scan: &Scan, commits: Option<usize>) -> Result<Option<i64>, String> {
        let seen = self.check_batches(scan)?;
        let (origin, imported_end) = scan.source.clone().unwrap_or((scan.log.clone(), 0));
        if scan.offsets.start > self.trimmed(&origin) {
            return Err(format!("it starts at offset {}, and nobody deleted so much", scan.offsets.start));
        }
        let newest_in_log = self.newest(&scan.log, i64::MAX);
        let newest_in_source = self.newest(&origin, if scan.is_whole { imported_end } else { i64::MAX });
        let late = &self.commits[commits.unwrap_or(self.commits.len())..];
        let may_be_open = |sent: &Sent| sent.kind == BatchKind::Transactional && late.contains(&sent.write_id);
        let imported = self.committed(&origin).filter(|(offset, sent)| *offset < imported_end && !may_be_open(sent));
        let mut stale_value = None;
        for (offset, sent) in imported.chain(self.committed(&scan.log)) {
            if !scan.offsets.contains(&offset) || seen.contains(&(sent.log.clone(), sent.key, offset)) {
                continue;
            }
            let has_newer = |newest: &BTreeMap<u64, i64>| newest.get(&sent.key).is_some_and(|it| *it > offset);
            let is_replaced = has_newer(&newest_in_log) || sent.log != scan.log && has_newer(&newest_in_source);
            if !(is_compacted(&scan.log) && (is_replaced || sent.is_tombstone && self.may_drop_tombstones)) {
                return Err(format!("it lacks the record at offset {offset} that was committed to {}", sent.log.0));
            }
            if !is_replaced {
                let older =
                    seen.iter().filter(|(_, key, at)| *key == sent.key && (scan.offsets.start..offset).contains(at));
                let is_value = |(log, _, at): &&(Log, u64, i64)| {
                    self.committed(log).any(|(offset, sent)| offset == *at && !sent.is_tombstone)
                };
                stale_value = stale_value.or(older.max_by_key(|(.., at)| *at).filter(is_value).map(|(.., at)| *at));
            }
        }
        Ok(stale_value)
    }

    /// Checks what the scan has. Returns each record's partition, key and offset.
    fn check_batches(&mut self, scan: &Scan) -> Result<BTreeSet<(Log, u64, i64)>, String> {
        let (origin, imported_end) = scan.source.clone().unwrap_or((scan.log.clone(), i64::MAX));
        let (mut seen, mut next, mut has_own) = (BTreeSet::new(), 0, false);
        for batch in &scan.batches {
            let (header, base) = (batch.header(), batch.header().base_offset);
            let wrong = |problem: &str| format!("the batch at offset {base} {problem}");
            if base < std::mem::replace(&mut next, header.next_offset()) || header.record_count == 0 {
                return Err(wrong("is empty, or overlaps the one before"));
            }
            // A backup closes a gap at the end of its cut with a marker of its own.
            if header.attributes.is_control() && header.producer.id == i64::MAX && next == imported_end {
                continue;
            }
            let stamp = (header.partition_leader_epoch, header.producer);
            if base < imported_end && *self.headers.entry((origin.clone(), base)).or_insert(stamp) != stamp {
                return Err(wrong("has another leader epoch or producer in the copy than at the source"));
            }
            let records = batch.validate_crc().and_then(|()| batch.records(usize::MAX)?.collect::<Result<Vec<_>, _>>());
            let records = records.map_err(|error| wrong(&format!("is malformed: {error}")))?;
            for record in records.iter().filter(|_| !header.attributes.is_control()) {
                let number = usize::try_from(record.timestamp / TIMESTAMP_STEP).unwrap_or(usize::MAX);
                let sent = self.records.get(number).filter(|sent| {
                    (sent.log == scan.log || sent.log == origin)
                        && record.key.as_deref() == Some(&sent.key.to_be_bytes()[..])
                        && record.value == (!sent.is_tombstone).then(|| value(number))
                        && (sent.batch == (header.checksum, header.record_count)
                            || is_compacted(&scan.log) && header.record_count < sent.batch.1)
                });
                let sent = sent.ok_or_else(|| wrong("was not sent like this"))?;
                let is_own = sent.log == scan.log;
                if !is_own && self.outcomes[sent.write_id.0] == Outcome::Uncommitted {
                    return Err(wrong("is imported, and its transaction was not committed"));
                } else if scan.source.is_some() && if is_own { base < imported_end } else { has_own } {
                    return Err(wrong("shows an import after a produced record"));
                }
                has_own |= is_own;
                seen.insert((sent.log.clone(), sent.key, record.offset));
                self.record_offset(number, record.offset)?;
            }
        }
        Ok(seen)
    }

    fn record_offset(&mut self, number: usize, offset: i64) -> Result<(), String> {
        match *self.records[number].offset.get_or_insert(offset) {
            known if known == offset => Ok(()),
            known => Err(format!("record {number} has offset {known}, and also {offset}")),
        }
    }

    fn committed(&self, log: &Log) -> impl Iterator<Item = (i64, &Sent)> {
        let records =
            self.records.iter().filter(move |it| self.outcomes[it.write_id.0] == Outcome::Committed && it.log == *log);
        records.filter_map(|sent| Some((sent.offset?, sent)))
    }

    /// For each key, the highest offset before `end` at which it may have a committed record.
    fn newest(&self, log: &Log, end: i64) -> BTreeMap<u64, i64> {
        let mut newest = BTreeMap::new();
        for sent in
            self.records.iter().filter(|it| self.outcomes[it.write_id.0] != Outcome::Uncommitted && it.log == *log)
        {
            let offset = Some(sent.offset.unwrap_or(end - 1)).filter(|offset| *offset < end).unwrap_or(-1);
            newest.entry(sent.key).and_modify(|newest| *newest = offset.max(*newest)).or_insert(offset);
        }
        newest
    }
}

/// The name of a compacted topic ends like this.
pub(super) const COMPACTED: &str = "table";

fn is_compacted((topic, _): &Log) -> bool {
    topic.ends_with(COMPACTED)
}

/// One value in sixteen is large enough for the broker to share its batch instead of copying it.
fn value(number: usize) -> Bytes {
    (number as u64).to_be_bytes().repeat(if number.is_multiple_of(16) { 600 } else { 1 }).into()
}
