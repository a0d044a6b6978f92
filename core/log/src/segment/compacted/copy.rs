//! Copies another replica's compacted file.
//!
//! Invariant: the copy is accepted only if every chunk matches the checksum in the file's index.

use bytes::Bytes;
use kauri_base::ids::{GroupId, Offset};

use super::{
    format::{Chunk, Trailer, decode_head, decode_index, tail_bytes},
    writer::{Chunks, Writer},
};

/// A compacted file that another replica has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The file's number on the offering replica.
    pub number: u64,
    /// The file covers the log below this offset.
    pub until: Offset,
    /// Bytes of its batches.
    pub data_bytes: u64,
}

/// The received bytes do not match the offered file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyMismatch;

#[derive(Debug)]
pub(super) struct Copy {
    group: GroupId,
    offer: Offer,
    /// The checksums of the received batches.
    chunks: Chunks,
    /// The received index and trailer.
    tail: Vec<u8>,
    found: Option<(Trailer, Vec<Chunk>)>,
}

impl Offer {
    pub fn file_bytes(&self) -> u64 {
        self.data_bytes + tail_bytes(self.data_bytes)
    }
}

impl Copy {
    pub(super) fn new(group: GroupId, offer: Offer) -> Self {
        Self { group, offer, chunks: Chunks::default(), tail: Vec::new(), found: None }
    }

    /// Bytes received so far.
    pub(super) fn taken(&self) -> u64 {
        self.chunks.data_bytes + self.tail.len() as u64
    }

    pub(super) fn take(&mut self, bytes: Bytes, writer: &mut Writer) -> Result<(), CopyMismatch> {
        if bytes.len() as u64 > self.offer.file_bytes() - self.taken() {
            return Err(CopyMismatch);
        }
        let data_left = usize::try_from(self.offer.data_bytes - self.chunks.data_bytes).unwrap_or(usize::MAX);
        let mut data = bytes;
        self.tail.extend_from_slice(&data.split_off(data_left.min(data.len())));
        if !data.is_empty() {
            self.chunks.append(&data);
            writer.append(data);
        }
        if self.taken() < self.offer.file_bytes() {
            return Ok(());
        }
        self.chunks.finish();
        let head = decode_head(self.group, &self.tail, self.taken()).ok_or(CopyMismatch)?;
        let chunks = decode_index(head, &self.tail).ok_or(CopyMismatch)?;
        let is_whole = chunks.iter().map(|chunk| chunk.crc).eq(self.chunks.finished.iter().map(|chunk| chunk.crc));
        if !is_whole || head.compaction.until != self.offer.until {
            return Err(CopyMismatch);
        }
        self.found = Some((head, chunks));
        writer.close(std::mem::take(&mut self.tail).into());
        Ok(())
    }

    /// The trailer and index, once the copy is complete.
    pub(super) fn into_found(self) -> Option<(Trailer, Vec<Chunk>)> {
        self.found
    }
}
