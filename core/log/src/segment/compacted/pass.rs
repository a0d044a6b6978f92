//! Goes over a log and keeps the newest record of every key.
//!
//! First the keys of what was never compacted, then every batch from the start of the log on. Invariant: what stays
//! follows from the log and the [`Compaction`] alone, whatever an earlier pass left and however much this one can
//! remember: a record goes only if a later one of its key is below `until`, or if it deletes its key and lies before
//! `tombstones`. Records without a key, and batches that cannot be looked into, stay as they are. Markers and the
//! batches of aborted transactions go, and their keys replace nothing.

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, Offset},
    limits::{COMPACTION_KEYS_BYTES_MAX, COMPACTION_RECORDS_BYTES_MAX, COMPACTION_STEP_BYTES},
};
use kauri_protocol::records::{BatchView, Batches as RecordBatches, Retained};

use super::{
    super::{Batches, batch::BatchHeader},
    Compaction,
    format::{self, Chunk, Head},
    keys::Keys,
    transactions::Transactions,
    writer::{Chunks, Writer},
};

#[derive(Debug)]
pub(super) struct Pass {
    group: GroupId,
    target: Compaction,
    stage: Stage,
    keys: Keys,
    transactions: Transactions,
    /// A batch was kept that may hold anything: what deletes a key stays from there on.
    is_blind: bool,
    chunks: Chunks,
    end: Offset,
    /// Of the file, when it is complete.
    head: Option<Head>,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Looks at keys, from this offset on.
    Noting(Offset),
    /// Looks behind `until` for the markers of transactions that begin before it.
    Resolving(Offset),
    Keeping(Offset),
    Done,
}

impl Pass {
    /// Over a log from `start` on, of which everything before `compacted` has each key once.
    pub(super) fn new(group: GroupId, target: Compaction, start: Offset, compacted: Offset) -> Self {
        Self {
            group,
            target,
            stage: Stage::Noting(compacted.max(start)),
            keys: Keys::default(),
            transactions: Transactions::default(),
            is_blind: false,
            chunks: Chunks::default(),
            end: Offset(0),
            head: None,
        }
    }

    /// What to read next: from here on, below there.
    pub(super) fn wants(&self) -> Option<(Offset, Offset)> {
        match self.stage {
            Stage::Noting(from) | Stage::Keeping(from) => Some((from, self.target.until)),
            Stage::Resolving(from) => Some((from, Offset(i64::MAX))),
            Stage::Done => None,
        }
    }

    /// Takes batches from where it asked; none if there are no more. Returns the bytes of records that it looked at, which may
    /// be many more than came: then it leaves the rest for another time.
    pub(super) fn take(&mut self, batches: &Batches, start: Offset, writer: &mut Writer) -> usize {
        let mut cost = batches.bytes;
        if matches!(self.stage, Stage::Noting(from) if from < start) {
            // All that was noted is deleted by now, and the read may have skipped markers.
            self.transactions = Transactions::default();
        }
        if batches.next_offset.is_none() {
            self.next_stage(start, writer);
            return cost;
        }
        let bytes = match batches.slices.as_slice() {
            [one] => one.clone(),
            many => Bytes::from(many.concat()),
        };
        for batch in RecordBatches::new(bytes) {
            let batch = batch.expect("a log returns whole batches");
            match self.stage {
                Stage::Noting(_) => {
                    cost += self.note(&batch);
                    if self.keys.bytes() + self.transactions.bytes() > COMPACTION_KEYS_BYTES_MAX {
                        // The rest has its turn in another pass.
                        self.target.until = Offset(batch.header().next_offset());
                        self.next_stage(start, writer);
                        return cost;
                    }
                }
                Stage::Resolving(_) => {
                    if batch.header().attributes.is_control() {
                        self.transactions.end(&batch, &mut self.keys);
                    }
                    if !self.transactions.has_open() {
                        self.next_stage(start, writer);
                        return cost;
                    }
                }
                Stage::Keeping(_) => cost += self.keep(&batch, writer),
                Stage::Done => unreachable!("nothing was asked for"),
            }
            if let Stage::Noting(from) | Stage::Resolving(from) | Stage::Keeping(from) = &mut self.stage {
                *from = Offset(batch.header().next_offset());
            }
            if cost > COMPACTION_STEP_BYTES {
                break;
            }
        }
        cost
    }

    /// What the file says that it made.
    pub(super) fn into_found(self) -> Option<(Head, Vec<Chunk>)> {
        self.head.map(|head| (head, self.chunks.finished))
    }

    fn next_stage(&mut self, start: Offset, writer: &mut Writer) {
        self.stage = match self.stage {
            Stage::Noting(_) if self.transactions.has_open() => Stage::Resolving(self.target.until),
            Stage::Noting(_) | Stage::Resolving(_) => Stage::Keeping(start),
            Stage::Keeping(_) | Stage::Done => {
                self.chunks.finish();
                let head = Head { compaction: self.target, end: self.end, data_bytes: self.chunks.data_bytes };
                writer.close(format::encode(self.group, head, &self.chunks.finished));
                self.head = Some(head);
                Stage::Done
            }
        };
    }

    fn note(&mut self, batch: &BatchView) -> usize {
        if batch.header().attributes.is_control() {
            self.transactions.end(batch, &mut self.keys);
            return 0;
        }
        // What cannot be looked into stays; what was seen of it before is no reason to drop anything.
        let (mut seen, mut bytes) = (Vec::new(), 0);
        let visited = batch.visit_keys(COMPACTION_RECORDS_BYTES_MAX, |record| {
            bytes += record.bytes;
            seen.extend(record.key.map(|key| (Box::<[u8]>::from(key), record.offset)));
        });
        if visited.is_err() {
            seen.clear();
        }
        if batch.header().attributes.is_transactional() {
            self.transactions.note(batch.header(), &seen);
        } else {
            seen.into_iter().for_each(|(key, offset)| self.keys.note(&key, offset));
        }
        bytes
    }

    fn keep(&mut self, batch: &BatchView, writer: &mut Writer) -> usize {
        if batch.header().attributes.is_control() || self.transactions.is_aborted(batch.header()) {
            return 0;
        }
        let tombstones = if self.is_blind { Offset(0) } else { self.target.tombstones };
        let (keys, mut bytes) = (&self.keys, 0);
        let retained = batch.retain(COMPACTION_RECORDS_BYTES_MAX, |record| {
            bytes += record.bytes;
            let Some(key) = record.key else { return true };
            if planted!(NewestOfKeyDropped) && !record.is_tombstone {
                return !keys.has_newer(key, record.offset - 1);
            }
            let is_gone = record.is_tombstone && record.offset < tombstones.0;
            !is_gone && !keys.has_newer(key, record.offset)
        });
        let kept = match retained {
            Ok(Retained::Nothing) => return bytes,
            Ok(Retained::All) => batch.bytes().clone(),
            Ok(Retained::Some(bytes)) => bytes,
            Err(_) => {
                self.is_blind = true;
                batch.bytes().clone()
            }
        };
        let header = BatchHeader::read(&kept).ok().flatten().expect("a batch begins with its header");
        self.chunks.begin_batch(header.base_offset, header.max_timestamp);
        self.chunks.append(&kept);
        self.end = header.next_offset;
        writer.append(kept);
        bytes
    }
}
