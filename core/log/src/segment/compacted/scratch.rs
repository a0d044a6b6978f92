//! The scratch file of a pass whose keys do not fit into memory.
//!
//! It is named like a compacted file but has no trailer, so startup removes it as unfinished. Invariant: one operation
//! runs at a time, and a read follows all earlier writes. The file need not be durable.

use bytes::Bytes;
use kauri_base::{
    ids::OperationId,
    io::{
        CompactionFile, DiskAction, DiskError, DiskOutput, DiskResult, Effects, Exit, FileName, Issuer, LogComponent,
        OperationIds,
    },
};
use kauri_protocol::crc;

use super::{super::store::Operations, spill::Block};

const ISSUER: Issuer = Issuer::Log(LogComponent::Compaction(CompactionFile::Scratch));

#[derive(Debug)]
pub(super) struct Scratch {
    file: FileName,
    /// Bytes written or in flight.
    written: u64,
    pending: Vec<Bytes>,
    block: Loading,
    operations: Operations,
}

#[derive(Debug)]
enum Loading {
    Nothing,
    Wanted(Block),
    Reading(Block),
    Ready(Bytes),
}

impl Scratch {
    pub(super) fn new(file: FileName) -> Self {
        Self { file, written: 0, pending: Vec::new(), block: Loading::Nothing, operations: Operations::default() }
    }

    /// The file, if it may exist.
    pub(super) fn file(&self) -> Option<FileName> {
        (self.written > 0).then_some(self.file)
    }

    pub(super) fn has_room(&self) -> bool {
        self.pending.is_empty() || !self.in_flight()
    }

    pub(super) fn append(&mut self, blocks: Vec<Bytes>) {
        self.pending.extend(blocks);
    }

    pub(super) fn load(&mut self, block: Block) {
        self.block = Loading::Wanted(block);
    }

    /// The requested block, once it is read and verified.
    pub(super) fn take_loaded(&mut self) -> Option<Bytes> {
        let Loading::Ready(bytes) = &self.block else { return None };
        let bytes = bytes.clone();
        self.block = Loading::Nothing;
        Some(bytes)
    }

    pub(super) fn in_flight(&self) -> bool {
        !self.operations.is_empty()
    }

    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        let file = self.file;
        if self.in_flight() {
            return;
        }
        if !self.pending.is_empty() {
            let (offset, slices) = (self.written, std::mem::take(&mut self.pending));
            self.written += slices.iter().map(|slice| slice.len() as u64).sum::<u64>();
            self.operations.start(ISSUER, DiskAction::Write { file, offset, slices }, effects, ids);
        } else if let Loading::Wanted(block) = self.block {
            sometimes!(CompactionSpilled);
            let read = DiskAction::Read { file, offset: block.offset, length: block.length };
            self.operations.start(ISSUER, read, effects, ids);
            self.block = Loading::Reading(block);
        }
    }

    /// Completes an operation. Returns false if the disk is full or a block is damaged.
    pub(super) fn handle(&mut self, id: OperationId, result: DiskResult) -> Result<bool, Exit> {
        let operation = self.operations.take(id);
        match (&self.block, result) {
            (Loading::Reading(block), Ok(DiskOutput::Read(bytes)))
                if bytes.len() == block.length && crc::of(&bytes) == block.crc =>
            {
                self.block = Loading::Ready(bytes);
                Ok(true)
            }
            (Loading::Reading(_), _) | (_, Err(DiskError::Full)) => Ok(false),
            (_, result) => operation.check(result).map(|_| true),
        }
    }
}
