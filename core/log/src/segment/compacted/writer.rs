//! Writes a compacted file sequentially.
//!
//! Invariant: one write at a time, in order. Index and trailer are written after the data is synced. The file is
//! durable when they and the parent directories are synced too. Callers check `has_room` before appending.

use bytes::Bytes;
use kauri_base::{
    ids::{Offset, OperationId},
    io::{
        CompactionFile, Directory, DiskAction, DiskError, DiskResult, Effects, Exit, FileName, Issuer, LogComponent,
        OperationIds,
    },
    limits::segment_chunk_bytes,
};
use kauri_protocol::crc;

use super::{
    super::store::Operations,
    format::{Chunk, FirstBatch},
};

const ISSUER: Issuer = Issuer::Log(LogComponent::Compaction(CompactionFile::Output));

/// Bytes that are gathered for one write.
const WRITE_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct Writer {
    pub(super) file: FileName,
    /// Bytes written or in flight.
    written: u64,
    pending: Vec<Bytes>,
    pending_bytes: usize,
    /// The index and trailer.
    end: Bytes,
    stage: Stage,
    operations: Operations,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Open,
    /// No more batches will be appended.
    Closed,
    SyncingData,
    WritingEnd,
    SyncingEnd,
    /// Cancelled, or the disk is full.
    Abandoned,
}

impl Writer {
    pub(super) fn new(file: FileName) -> Self {
        let (pending, end, operations) = Default::default();
        Self { file, written: 0, pending, pending_bytes: 0, end, stage: Stage::Open, operations }
    }

    /// Whether it is neither closed nor abandoned.
    pub(super) fn is_open(&self) -> bool {
        self.stage == Stage::Open
    }

    /// Backpressure: whether more bytes may be appended.
    pub(super) fn has_room(&self) -> bool {
        // Without a write in flight, the next poll takes all that is pending.
        self.is_open() && (self.pending_bytes < limit!(CompactionWrite, WRITE_BYTES) || !self.in_flight())
    }

    pub(super) fn append(&mut self, slice: Bytes) {
        assert_eq!(self.stage, Stage::Open, "nothing is appended to a closed compacted file");
        self.pending_bytes += slice.len();
        self.pending.push(slice);
    }

    /// Finishes the file with its index and trailer.
    pub(super) fn close(&mut self, end: Bytes) {
        (self.end, self.stage) = (end, Stage::Closed);
    }

    pub(super) fn abandon(&mut self) {
        self.stage = Stage::Abandoned;
    }

    pub(super) fn is_durable(&self) -> bool {
        self.stage == Stage::SyncingEnd && !self.in_flight()
    }

    /// Whether the file was abandoned and no operation is in flight.
    pub(super) fn is_over(&self) -> bool {
        self.stage == Stage::Abandoned && !self.in_flight()
    }

    pub(super) fn in_flight(&self) -> bool {
        !self.operations.is_empty()
    }

    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        if self.in_flight() {
            return;
        }
        match self.stage {
            Stage::Open if self.pending_bytes < limit!(CompactionWrite, WRITE_BYTES) => {}
            Stage::Open | Stage::Closed if self.pending_bytes > 0 => {
                let (file, offset) = (self.file, self.written);
                self.written += std::mem::take(&mut self.pending_bytes) as u64;
                let slices = std::mem::take(&mut self.pending);
                self.operations.start(ISSUER, DiskAction::Write { file, offset, slices }, effects, ids);
            }
            // The file does not exist yet, so it cannot be synced.
            Stage::Closed if self.written == 0 => self.write_end(effects, ids),
            Stage::Closed => {
                self.operations.start(ISSUER, DiskAction::Sync { file: self.file }, effects, ids);
                self.stage = Stage::SyncingData;
            }
            Stage::SyncingData => self.write_end(effects, ids),
            Stage::WritingEnd => {
                self.operations.start(ISSUER, DiskAction::Sync { file: self.file }, effects, ids);
                for directory in [self.file.directory(), Directory::Groups, Directory::Root] {
                    self.operations.start(ISSUER, DiskAction::SyncDirectory { directory }, effects, ids);
                }
                self.stage = Stage::SyncingEnd;
            }
            Stage::Open | Stage::SyncingEnd | Stage::Abandoned => {}
        }
    }

    fn write_end(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        let (file, offset, slices) = (self.file, self.written, vec![std::mem::take(&mut self.end)]);
        self.operations.start(ISSUER, DiskAction::Write { file, offset, slices }, effects, ids);
        self.stage = Stage::WritingEnd;
    }

    /// Completes an operation. Call [`Writer::poll`] afterwards.
    pub(super) fn handle(&mut self, id: OperationId, result: DiskResult) -> Result<(), Exit> {
        let operation = self.operations.take(id);
        if let Err(DiskError::Full) = result {
            self.abandon();
            return Ok(());
        }
        operation.check(result).map(|_| ())
    }
}

/// The checksums and the index of the batches of a file, as they are written.
#[derive(Debug, Default)]
pub(super) struct Chunks {
    pub(super) finished: Vec<Chunk>,
    open: Open,
    pub(super) data_bytes: u64,
}

/// The last, partial chunk.
#[derive(Debug, Default)]
struct Open {
    crc: u32,
    bytes: usize,
    first: Option<FirstBatch>,
}

impl Chunks {
    /// Indexes a batch that starts at the next byte.
    pub(super) fn begin_batch(&mut self, offset: Offset, max_timestamp: i64) {
        let file_pos = u32::try_from(self.open.bytes).expect("a chunk is below 4 GiB");
        let first = self.open.first.get_or_insert(FirstBatch { file_pos, offset, max_timestamp });
        first.max_timestamp = first.max_timestamp.max(max_timestamp);
    }

    pub(super) fn append(&mut self, mut bytes: &[u8]) {
        self.data_bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(segment_chunk_bytes() - self.open.bytes));
            self.open.crc = crc::append(self.open.crc, now);
            self.open.bytes += now.len();
            bytes = later;
            if self.open.bytes == segment_chunk_bytes() {
                self.finish();
            }
        }
    }

    /// Ends the last chunk, if one is open.
    pub(super) fn finish(&mut self) {
        let Open { crc, bytes, first } = std::mem::take(&mut self.open);
        if bytes > 0 {
            self.finished.push(Chunk { crc, first });
        }
    }
}
