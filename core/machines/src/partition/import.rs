//! Imports: batches of another log that a mirror topic stores at the offsets that they carry.
//!
//! Owns the leader's checks of an import, and turns a checked one into dense batches by adding fillers.
//!
//! Invariant: an imported batch keeps its bytes, except for a leader epoch that goes backwards. Every filler is
//! followed by an imported batch of the same import, or lies below the log start. Imports create no producer or
//! transaction state.

use bytes::Bytes;
use kauri_base::{
    ids::{LeaderEpoch, Offset},
    limits::{BATCH_SHARED_BYTES_MIN, DECOMPRESSED_BYTES_MAX},
    time::Wall,
};
use kauri_log::segment::AppliedBatch;
use kauri_protocol::{
    error::ErrorCode,
    records::{BatchError, BatchHeader, BatchView, Batches},
};
use kauri_replication::command::ImportTag;

use super::{Invalid, LeaderEpochs};

/// A segment spans fewer than 2^31 offsets. So batches and fillers with this many offsets together may begin one.
pub const SEGMENT_OFFSETS: i64 = 1 << 30;
/// The most segments that the offsets of one import may begin.
const SEGMENTS_MAX: i64 = 512;
/// Leaves half of all offsets to producers.
const OFFSET_MAX: i64 = 1 << 62;

record! {
    /// How far a partition has imported.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Imported {
        /// The end of the last import. All batches before it are committed, whatever their headers say.
        pub until: Offset,
        /// The epoch that the source gave the last imported batch; unknown once that batch is deleted.
        pub last_epoch: LeaderEpoch,
        /// A mirror compares it with the source's batch at that offset. Compaction here does not change it.
        pub last_batch: Option<BatchHeader>,
        /// The latest [`ImportTag::synced`].
        pub synced: Wall,
    }
}

impl Default for Imported {
    fn default() -> Self {
        Self { until: Offset(0), last_epoch: LeaderEpoch::UNKNOWN, last_batch: None, synced: Wall(-1) }
    }
}

/// Checks the headers of an import: whole batches of format 2 with ascending offsets, and no epoch above the leader's.
/// Returns how many offsets it takes, with at most [`SEGMENT_OFFSETS`] for each batch and each gap.
pub fn check_import(tag: ImportTag, records: &Bytes, leader_epoch: LeaderEpoch) -> Result<i64, Invalid> {
    let invalid = |message: String| Err(Invalid::new(ErrorCode::InvalidRecord, message));
    if !(0..=OFFSET_MAX).contains(&tag.from.0) || tag.log_start.0 > OFFSET_MAX {
        return invalid(format!("an import from offset {} cannot reach offset {}", tag.from, tag.log_start));
    }
    let (mut batches, mut next, mut offsets) = (Batches::new(records.clone()), tag.from.0, 0);
    let counted = |from: i64, to: i64| to.saturating_sub(from).clamp(0, SEGMENT_OFFSETS);
    for batch in &mut batches {
        let header = match batch {
            Ok(batch) => *batch.header(),
            Err(error) => return invalid(format!("the first batch from offset {next} on is malformed: {error}")),
        };
        let (base, epoch) = (header.base_offset, header.partition_leader_epoch);
        let reason = if base < next {
            format!("it begins before offset {next}, where the log would end")
        } else if header.next_offset() > OFFSET_MAX {
            format!("this import must end by offset {OFFSET_MAX}")
        } else if epoch > leader_epoch.0 {
            format!("its leader epoch {epoch} is above this partition's, {leader_epoch}")
        } else if AppliedBatch::is_filler(&header) {
            "it is a filler, which only a broker writes".to_owned()
        } else if offsets > SEGMENTS_MAX * SEGMENT_OFFSETS {
            format!("the batches before it are so far apart that they need {SEGMENTS_MAX} segments")
        } else {
            offsets += counted(next, base) + counted(base, header.next_offset());
            next = header.next_offset();
            continue;
        };
        return Err(refuse(ErrorCode::InvalidRecord, &header, &reason));
    }
    // A message of format 0 or 1 can be shorter than a header, and parsing names its format.
    match &records[records.len() - batches.remaining()..] {
        [] => Ok(offsets + counted(next, tag.log_start.0)),
        rest => {
            let reason = BatchHeader::parse(rest).map_or_else(|error| error.to_string(), |_| "it is cut off".into());
            invalid(format!("the first batch from offset {next} on is malformed: {reason}"))
        }
    }
}

/// Checks the checksums and records of the batches that [`check_import`] can frame. No limit of the topic applies,
/// because the source has accepted them. Adds the decompressed bytes to `decompressed_bytes`.
pub fn validate_import(records: Bytes, decompressed_bytes: &mut usize) -> Result<(), Invalid> {
    Batches::new(records).map_while(Result::ok).try_for_each(|batch| {
        let mut left = DECOMPRESSED_BYTES_MAX;
        let result = batch.validate_crc().and_then(|()| batch.validate_sparse_records(&mut left));
        *decompressed_bytes += DECOMPRESSED_BYTES_MAX - left;
        result.map_err(|error| {
            let code = match error {
                BatchError::ChecksumMismatch { .. } => ErrorCode::CorruptMessage,
                BatchError::OverLimit { .. } => ErrorCode::MessageTooLarge,
                _ => ErrorCode::InvalidRecord,
            };
            refuse(code, batch.header(), &error.to_string())
        })
    })
}

fn refuse(code: ErrorCode, header: &BatchHeader, reason: &str) -> Invalid {
    Invalid::new(code, format!("the batch at offset {} cannot be imported: {reason}", header.base_offset))
}

impl Imported {
    /// Takes a checked import that begins at the log's end. Returns its batches and fillers, and records their epochs.
    pub(super) fn extend(&mut self, tag: ImportTag, records: Bytes, epochs: &mut LeaderEpochs) -> Vec<AppliedBatch> {
        let mut batches = Vec::new();
        self.until = tag.from;
        for batch in Batches::new(records) {
            let batch = batch.expect("a leader proposes only imports that it has checked");
            let header = batch.header();
            let base_offset = Offset(header.base_offset);
            // With this batch's timestamp, a filler rolls segments and expires as the batch does.
            self.fill(base_offset, epochs.last(), header.max_timestamp, &mut batches);
            self.last_epoch = LeaderEpoch(header.partition_leader_epoch).max(LeaderEpoch::UNKNOWN);
            (self.until, self.last_batch) = (Offset(header.next_offset()), Some(*header));
            let leader_epoch = self.last_epoch.max(epochs.last());
            if leader_epoch != LeaderEpoch::UNKNOWN {
                epochs.wrote(leader_epoch, base_offset);
            }
            batches.push(applied(&batch, leader_epoch));
        }
        self.fill(tag.log_start, epochs.last(), -1, &mut batches);
        self.synced = self.synced.max(tag.synced);

        // The log copies small batches and shares large ones. The last shared one keeps the whole entry alive.
        let is_small = |batch: &AppliedBatch| batch.allocation_bytes < BATCH_SHARED_BYTES_MIN;
        let small_bytes: usize = batches.iter().filter(|it| is_small(it)).map(|it| it.allocation_bytes).sum();
        if let Some(last) = batches.iter_mut().rfind(|it| !is_small(it)) {
            last.allocation_bytes += small_bytes;
        }
        batches
    }

    /// Fills the offsets before `end`. A gap belongs to the epoch before it. In the next one, OffsetForLeaderEpoch
    /// would report a truncation to a consumer whose position lies in the gap.
    fn fill(&mut self, end: Offset, epoch: LeaderEpoch, timestamp: i64, batches: &mut Vec<AppliedBatch>) {
        if self.until < end {
            batches.push(AppliedBatch::filler(self.until..end, epoch, timestamp));
            self.until = end;
        }
    }
}

fn applied(batch: &BatchView, leader_epoch: LeaderEpoch) -> AppliedBatch {
    let header = batch.header();
    AppliedBatch {
        header: Bytes::copy_from_slice(&batch.patch_header(header.base_offset, leader_epoch.0, None)),
        body: batch.body(),
        base_offset: Offset(header.base_offset),
        records: i64::from(header.last_offset_delta) + 1,
        max_timestamp: header.max_timestamp,
        leader_epoch,
        allocation_bytes: header.batch_bytes,
        is_detached: false,
    }
}
