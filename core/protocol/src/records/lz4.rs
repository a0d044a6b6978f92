//! Reads the LZ4 frame of a record batch, block by block (LZ4 Frame Format 1.6).
//!
//! Accepts only what all Kafka clients read: one complete frame of independent blocks, without a dictionary. Invariant:
//! time and memory are proportional to the data. The library's frame decoder is not used because it zeroes a buffer of
//! the declared block size, up to 4 MiB, even for a tiny batch.

use std::{
    hash::Hasher as _,
    io::{self, BufRead, Read},
};

use lz4_flex::block::{DecompressError, decompress_into};
use twox_hash::XxHash32;

const MAGIC: u32 = 0x184D_2204;
/// Version 1 and independent blocks.
const REQUIRED_FLAGS: u8 = 0b0110_0000;
const BLOCK_CHECKSUMS: u8 = 0b1_0000;
const CONTENT_SIZE: u8 = 0b1000;
const CONTENT_CHECKSUM: u8 = 0b100;
/// The bit in a block's length that marks it as uncompressed.
const STORED: u32 = 1 << 31;

pub(super) struct FrameReader<'a> {
    rest: &'a [u8],
    flags: u8,
    block_bytes_max: usize,
    declared_bytes: Option<u64>,
    content_bytes: u64,
    content_hash: XxHash32,
    block: Vec<u8>,
    position: usize,
    has_ended: bool,
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

fn take_u32(rest: &mut &[u8]) -> Option<u32> {
    take(rest).map(u32::from_le_bytes)
}

/// Corrects the checksum of the frame's header, which Kafka computed wrongly in message format 0 (KIP-57).
pub(super) fn with_header_checksum(frame: &[u8]) -> Vec<u8> {
    let mut frame = frame.to_vec();
    let at = if frame.get(4).is_some_and(|flags| flags & CONTENT_SIZE != 0) { 14 } else { 6 };
    if at < frame.len() {
        frame[at] = XxHash32::oneshot(0, &frame[4..at]).to_le_bytes()[1];
    }
    frame
}

impl<'a> FrameReader<'a> {
    /// `None`: the header is malformed.
    pub(super) fn new(mut rest: &'a [u8]) -> Option<Self> {
        let magic = take_u32(&mut rest)?;
        let descriptor = rest;
        let [flags, block_size] = take(&mut rest)?;
        let declared_bytes = if flags & CONTENT_SIZE == 0 { None } else { Some(u64::from_le_bytes(take(&mut rest)?)) };
        let checksum = XxHash32::oneshot(0, &descriptor[..descriptor.len() - rest.len()]).to_le_bytes()[1];
        let is_legal = magic == MAGIC
            && flags & !(BLOCK_CHECKSUMS | CONTENT_SIZE | CONTENT_CHECKSUM) == REQUIRED_FLAGS
            && matches!(block_size, 0x40 | 0x50 | 0x60 | 0x70)
            && take(&mut rest)? == [checksum];
        is_legal.then(|| Self {
            rest,
            flags,
            block_bytes_max: 1 << (8 + 2 * (block_size >> 4)),
            // The reference decoder treats a size of zero as unknown.
            declared_bytes: declared_bytes.filter(|bytes| *bytes > 0),
            content_bytes: 0,
            content_hash: XxHash32::with_seed(0),
            block: Vec::new(),
            position: 0,
            has_ended: false,
        })
    }

    fn next_block(&mut self) -> Option<()> {
        let length = take_u32(&mut self.rest)?;
        if length == 0 {
            self.has_ended = (self.flags & CONTENT_CHECKSUM == 0
                || take_u32(&mut self.rest)? == self.content_hash.finish_32())
                && self.declared_bytes.is_none_or(|bytes| bytes == self.content_bytes)
                && self.rest.is_empty();
            return self.has_ended.then_some(());
        }
        let data =
            self.rest.split_off(..(length & !STORED) as usize).filter(|data| data.len() <= self.block_bytes_max)?;
        if self.flags & BLOCK_CHECKSUMS != 0 && take_u32(&mut self.rest)? != XxHash32::oneshot(0, data) {
            return None;
        }
        self.block.clear();
        self.position = 0;
        if length & STORED == 0 {
            self.decompress(data)?;
        } else {
            self.block.extend_from_slice(data);
        }
        // Java's reader treats an empty block as the end of the frame.
        if self.block.is_empty() && !self.rest.starts_with(&[0; 4]) {
            return None;
        }
        self.content_bytes += self.block.len() as u64;
        if self.flags & CONTENT_CHECKSUM != 0 {
            self.content_hash.write(&self.block);
        }
        Some(())
    }

    /// A block does not state its size, so the buffer grows until the block fits.
    fn decompress(&mut self, data: &[u8]) -> Option<()> {
        let mut bytes = data.len() * 8;
        loop {
            self.block.resize(bytes.min(self.block_bytes_max), 0);
            match decompress_into(data, &mut self.block) {
                Ok(length) => {
                    self.block.truncate(length);
                    return Some(());
                }
                Err(DecompressError::OutputTooSmall { .. }) if bytes < self.block_bytes_max => bytes *= 4,
                Err(_) => return None,
            }
        }
    }
}

impl BufRead for FrameReader<'_> {
    #[inline]
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.position == self.block.len() && !self.has_ended {
            self.next_block().ok_or(io::ErrorKind::InvalidData)?;
        }
        Ok(&self.block[self.position..])
    }

    #[inline]
    fn consume(&mut self, amount: usize) {
        self.position += amount;
    }
}

impl Read for FrameReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(buffer)?;
        self.consume(read);
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
    use proptest::prelude::*;

    use super::*;

    fn frame(info: FrameInfo, content: &[u8]) -> Vec<u8> {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    fn read(frame: &[u8]) -> Option<Vec<u8>> {
        let mut content = Vec::new();
        FrameReader::new(frame)?.read_to_end(&mut content).ok().map(|_| content)
    }

    #[test]
    fn frames_that_some_clients_cannot_read_are_refused() {
        let good = frame(FrameInfo::new().content_checksum(true), b"records");
        assert!(read(&good).is_some());
        assert_eq!(read(&frame(FrameInfo::new().block_mode(BlockMode::Linked), b"records")), None);
        assert_eq!(read(&good.repeat(2)), None);
        for at in 0..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 1;
            assert_eq!((read(&good[..at]), read(&flipped)), (None, None), "byte {at}");
        }
    }

    #[test]
    fn a_declared_block_size_is_not_allocated() {
        let frame = frame(FrameInfo::new().block_size(BlockSize::Max4MB), &[7; 1000]);
        let mut reader = FrameReader::new(&frame).unwrap();
        assert_eq!(reader.fill_buf().unwrap(), [7; 1000]);
        assert!(reader.block.capacity() <= 4000);
    }

    proptest! {
        #[test]
        fn frames_of_the_library_are_read(piece: Vec<u8>, times in 0..3000usize, options: [bool; 4]) {
            let content = piece.repeat(times);
            let info = FrameInfo::new()
                .block_size(if options[0] { BlockSize::Max64KB } else { BlockSize::Max256KB })
                .block_checksums(options[1])
                .content_checksum(options[2])
                .content_size(options[3].then_some(content.len() as u64));
            prop_assert_eq!(read(&frame(info, &content)), Some(content));
        }
    }
}
