//! Reads of files in bounded pieces.
//!
//! Invariant: at most one buffer is held and one read is in flight. A read covers the window's size, or the requested
//! range if longer. So a length that came from disk must pass its checksum before callers request that many bytes.
//!
//! Optionally, a failed read is retried block by block, with zeros for unreadable blocks.

use std::ops::Range;

use bytes::Bytes;
use kauri_base::{
    ids::OperationId,
    io::{DiskAction, DiskError, DiskOperation, DiskOutput, DiskResult, Effects, FileName, Issuer, OperationIds},
};

#[derive(Debug)]
pub(super) struct Window {
    issuer: Issuer,
    piece_bytes: usize,
    piece: Option<Piece>,
    wanted: Option<Wanted>,
    failed: Option<(FileName, DiskError)>,
    /// Set if failed reads are retried block by block.
    rescue: Option<Rescue>,
}

#[derive(Debug)]
struct Rescue {
    block_bytes: usize,
    /// The number of further bad blocks to tolerate.
    left: usize,
}

#[derive(Debug)]
struct Piece {
    file: FileName,
    start: u64,
    bytes: Bytes,
    /// The file ends with this piece.
    is_last: bool,
    unreadable: Vec<(Range<u64>, DiskError)>,
}

#[derive(Debug)]
struct Wanted {
    file: FileName,
    offset: u64,
    length: usize,
    operation: Option<OperationId>,
    /// Set while retrying block by block.
    blocks: Option<Blocks>,
}

#[derive(Debug)]
struct Blocks {
    block_bytes: usize,
    bytes: Vec<u8>,
    unreadable: Vec<(Range<u64>, DiskError)>,
}

pub(super) enum Fetched {
    /// Fewer than asked for only at the end of the file.
    Bytes(Bytes),
    /// Poll, and ask again when the read is done.
    Wait,
    /// The last read failed; the next call begins another.
    Failed(DiskError),
}

impl Window {
    /// `piece_bytes` is the size of one read.
    pub(super) fn new(issuer: Issuer, piece_bytes: usize) -> Self {
        Self { issuer, piece_bytes, piece: None, wanted: None, failed: None, rescue: None }
    }

    /// Retries failed reads in blocks of `block_bytes`, tolerating `blocks_max` bad blocks.
    pub(super) fn with_rescue(self, block_bytes: usize, blocks_max: usize) -> Self {
        Self { rescue: Some(Rescue { block_bytes, left: blocks_max }), ..self }
    }

    /// The error, if the range that was just returned has zeros for unreadable blocks.
    pub(super) fn unreadable(&self, offset: u64, length: usize) -> Option<DiskError> {
        let end = offset + length as u64;
        let unreadable = self.piece.iter().flat_map(|piece| &piece.unreadable);
        let mut hit = unreadable.filter(|(range, _)| range.start < end && offset < range.end);
        hit.next().map(|(_, error)| *error)
    }

    pub(super) fn bytes(&mut self, file: FileName, offset: u64, length: usize) -> Fetched {
        if let Some((_, error)) = self.failed.take() {
            return Fetched::Failed(error);
        }
        if let Some(piece) = &self.piece
            && piece.file == file
            && piece.start <= offset
        {
            let have = piece.bytes.len();
            let from = usize::try_from(offset - piece.start).unwrap_or(usize::MAX).min(have);
            let to = from.saturating_add(length).min(have);
            if to - from == length || piece.is_last {
                return Fetched::Bytes(piece.bytes.slice(from..to));
            }
        }
        if self.wanted.is_none() {
            let length = length.max(self.piece_bytes);
            self.wanted = Some(Wanted { file, offset, length, operation: None, blocks: None });
        }
        Fetched::Wait
    }

    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        let Some(wanted) = &mut self.wanted else { return };
        if wanted.operation.is_some() {
            return;
        }
        let id = ids.next_id(self.issuer);
        wanted.operation = Some(id);
        let file = wanted.file;
        let (offset, length) = wanted.next_read();
        effects.disk.push(DiskOperation { id, action: DiskAction::Read { file, offset, length } });
        // Free the old buffer during the read.
        self.piece = None;
    }

    /// False if the operation is not the window's.
    pub(super) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> bool {
        let Some(mut wanted) = self.wanted.take_if(|wanted| wanted.operation == Some(operation)) else { return false };
        wanted.operation = None;
        let (at, requested) = wanted.next_read();
        let read = match result {
            Ok(DiskOutput::Read(bytes)) => {
                assert!(bytes.len() <= requested, "a read returns at most the requested bytes");
                Ok(bytes)
            }
            Ok(DiskOutput::Done | DiskOutput::List(_)) => panic!("a read returns bytes"),
            Err(error) => Err(*error),
        };
        let (bytes, unreadable) = match (&mut wanted.blocks, read) {
            (None, Ok(bytes)) => (bytes.clone(), Vec::new()),
            (None, Err(error)) => {
                match (error, &self.rescue) {
                    (DiskError::Io { .. }, Some(rescue)) => {
                        let block_bytes = rescue.block_bytes;
                        wanted.blocks = Some(Blocks { block_bytes, bytes: Vec::new(), unreadable: Vec::new() });
                        self.wanted = Some(wanted);
                    }
                    (DiskError::Io { .. } | DiskError::NotFound | DiskError::Full, _) => {
                        self.failed = Some((wanted.file, error));
                    }
                }
                return true;
            }
            (Some(blocks), read) => {
                let is_last = read.is_ok_and(|bytes| bytes.len() < requested);
                match (read, &mut self.rescue) {
                    (Ok(bytes), _) => blocks.bytes.extend_from_slice(bytes),
                    (Err(error @ DiskError::Io { .. }), Some(rescue)) if rescue.left > 0 => {
                        rescue.left -= 1;
                        blocks.unreadable.push((at..at + requested as u64, error));
                        blocks.bytes.resize(blocks.bytes.len() + requested, 0);
                    }
                    (Err(error), _) => {
                        self.failed = Some((wanted.file, error));
                        return true;
                    }
                }
                if !is_last && blocks.bytes.len() < wanted.length {
                    self.wanted = Some(wanted);
                    return true;
                }
                (Bytes::from(std::mem::take(&mut blocks.bytes)), std::mem::take(&mut blocks.unreadable))
            }
        };
        let is_last = bytes.len() < wanted.length;
        self.piece = Some(Piece { file: wanted.file, start: wanted.offset, bytes, is_last, unreadable });
        true
    }

    /// Takes the last read error.
    pub(super) fn take_failure(&mut self) -> Option<(FileName, DiskError)> {
        self.failed.take()
    }
}

impl Wanted {
    /// The offset and length of the next read.
    fn next_read(&self) -> (u64, usize) {
        let Some(blocks) = &self.blocks else { return (self.offset, self.length) };
        let at = self.offset + blocks.bytes.len() as u64;
        let in_block = usize::try_from(at % blocks.block_bytes as u64).expect("a block's size fits into usize");
        (at, (blocks.block_bytes - in_block).min(self.length - blocks.bytes.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_range_that_overlaps_a_bad_block_is_unreadable() {
        let (file, error) = (FileName::Identity, DiskError::Io { errno: 5 });
        let mut window = Window::new(Issuer::Recovery, 12).with_rescue(4, 1);
        let (mut effects, mut ids) = (Effects::default(), OperationIds::default());
        while matches!(window.bytes(file, 0, 12), Fetched::Wait) {
            window.poll(&mut effects, &mut ids);
            let DiskOperation { id, action } = effects.disk.pop().expect("the window reads");
            let DiskAction::Read { offset, length, .. } = action else { panic!("expected a read, got {action:?}") };
            let is_bad = (offset..offset + length as u64).contains(&4);
            window.handle(id, &if is_bad { Err(error) } else { Ok(DiskOutput::Read(vec![1; length].into())) });
        }
        let is_unreadable = [(0, 4), (0, 5), (7, 1), (8, 4)].map(|(at, bytes)| window.unreadable(at, bytes).is_some());
        assert_eq!(is_unreadable, [false, true, true, false]);
    }
}
