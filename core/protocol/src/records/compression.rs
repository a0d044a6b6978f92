//! The four compression codecs of record batches, with a limit on the decompressed size.
//!
//! Snappy data have snappy-java's framing (from Kafka's clients) or no framing (from some other clients). LZ4 is the
//! standard frame with independent blocks, the only kind Kafka's Java client reads. The libraries are behind the
//! feature `compression`; zstd needs `libzstd` or `ruzstd` as well.

use std::{fmt, io::BufRead};

use bytes::Bytes;

use super::BatchError;

/// A consumer of streamed, decompressed records. This is a trait because each library has its own reader type.
pub(super) trait BodyVisitor {
    type Output;

    fn read(self, body: impl BufRead) -> Result<Self::Output, BatchError>;
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(i16)]
pub enum Compression {
    #[default]
    None = 0,
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

impl Compression {
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// Kafka's name in configurations.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }

    /// Decompresses `body`, and fails as soon as it exceeds `limit_bytes`. An uncompressed body is returned as is.
    pub(super) fn decompress(self, body: Bytes, limit_bytes: usize) -> Result<Bytes, BatchError> {
        match self {
            Self::None if body.len() > limit_bytes => Err(BatchError::OverLimit { limit_bytes }),
            Self::None => Ok(body),
            #[cfg(feature = "compression")]
            Self::Gzip | Self::Snappy | Self::Lz4 | Self::Zstd => {
                libraries::decompress(self, &body, limit_bytes).map(Bytes::from)
            }
            #[cfg(not(feature = "compression"))]
            Self::Gzip | Self::Snappy | Self::Lz4 | Self::Zstd => {
                Err(BatchError::CompressionNotBuilt { compression: self })
            }
        }
    }

    /// Streams the decompressed `body` to `reading` without holding all of it. Unframed snappy is one block, of up to
    /// [`SNAPPY_BLOCK_BYTES_MAX`].
    pub(super) fn stream<R: BodyVisitor>(self, body: &[u8], reading: R) -> Result<R::Output, BatchError> {
        match self {
            Self::None => reading.read(body),
            #[cfg(feature = "compression")]
            Self::Gzip | Self::Snappy | Self::Lz4 | Self::Zstd => libraries::stream(self, body, reading),
            #[cfg(not(feature = "compression"))]
            Self::Gzip | Self::Snappy | Self::Lz4 | Self::Zstd => {
                Err(BatchError::CompressionNotBuilt { compression: self })
            }
        }
    }

    /// Converts a decompressor's error.
    pub(super) fn failure(self, error: std::io::Error) -> BatchError {
        error.downcast().unwrap_or(BatchError::DamagedCompression { compression: self })
    }

    /// Appends `body` compressed to `output`.
    pub(super) fn compress(self, body: &[u8], output: &mut Vec<u8>) -> Result<(), BatchError> {
        self.compress_at(None, body, output)
    }

    /// As [`Compression::compress`]. Only gzip and zstd have levels; `None` is their default.
    #[cfg_attr(not(feature = "compression"), expect(unused_variables))]
    pub(super) fn compress_at(self, level: Option<i32>, body: &[u8], output: &mut Vec<u8>) -> Result<(), BatchError> {
        match self {
            Self::None => {
                output.extend_from_slice(body);
                Ok(())
            }
            #[cfg(feature = "compression")]
            Self::Gzip | Self::Snappy | Self::Lz4 | Self::Zstd => libraries::compress(self, level, body, output),
            #[cfg(not(feature = "compression"))]
            Self::Gzip | Self::Snappy | Self::Lz4 | Self::Zstd => {
                Err(BatchError::CompressionNotBuilt { compression: self })
            }
        }
    }
}

impl TryFrom<i16> for Compression {
    type Error = BatchError;

    fn try_from(code: i16) -> Result<Self, BatchError> {
        match code {
            0 => Ok(Self::None),
            1 => Ok(Self::Gzip),
            2 => Ok(Self::Snappy),
            3 => Ok(Self::Lz4),
            4 => Ok(Self::Zstd),
            _ => Err(BatchError::UnknownCompression { code }),
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(feature = "compression")]
mod libraries {
    use std::{
        cell::RefCell,
        io::{self, BufRead, BufReader, Read, Write},
    };

    use flate2::{Compress, Crc, FlushCompress, Status};

    use super::{BatchError, BodyVisitor, Compression};
    use crate::records::{lz4::FrameReader, zstd};

    /// The header of snappy-java: its magic, version 1, compatible with 1.
    const XERIAL_HEADER: [u8; 16] = *b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
    const XERIAL_MAGIC_BYTES: usize = 8;
    const SNAPPY_BLOCK_BYTES: usize = 32 * 1024;
    /// Snappy decompresses a whole block at once, and in unframed data one block holds all records of the batch.
    const SNAPPY_BLOCK_BYTES_MAX: usize = 64 << 20;
    /// The maximum compression ratio of valid data: snappy encodes a 64-byte copy in three bytes.
    const SNAPPY_RATIO_MAX: usize = 22;
    /// The buffer size for streaming decompression, unless the format has its own blocks.
    const PIECE_BYTES: usize = 16 * 1024;
    /// A minimal gzip header: deflate, no file name, time or level hint, unknown operating system (RFC 1952).
    const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

    // Reused, since creating a context costs more than compressing a small batch. Resets keep output deterministic.
    thread_local! {
        static GZIP_COMPRESSOR: RefCell<Option<(flate2::Compression, Compress)>> = const { RefCell::new(None) };
    }

    pub(super) fn decompress(compression: Compression, body: &[u8], limit_bytes: usize) -> Result<Vec<u8>, BatchError> {
        match compression {
            Compression::None => Ok(body.to_vec()),
            Compression::Gzip => read_limited(compression, flate2::read::MultiGzDecoder::new(body), limit_bytes),
            Compression::Snappy => snappy(body, limit_bytes),
            Compression::Lz4 => read_limited(compression, lz4(body)?, limit_bytes),
            Compression::Zstd => zstd::decompress(body, |decoder| read_limited(compression, decoder, limit_bytes)),
        }
    }

    pub(super) fn stream<R: BodyVisitor>(
        compression: Compression,
        body: &[u8],
        reading: R,
    ) -> Result<R::Output, BatchError> {
        match compression {
            Compression::None => reading.read(body),
            Compression::Gzip => {
                reading.read(BufReader::with_capacity(PIECE_BYTES, flate2::bufread::MultiGzDecoder::new(body)))
            }
            Compression::Snappy => reading.read(SnappyReader::new(body)?),
            Compression::Lz4 => reading.read(lz4(body)?),
            Compression::Zstd => {
                zstd::decompress(body, |decoder| reading.read(BufReader::with_capacity(PIECE_BYTES, decoder)))
            }
        }
    }

    fn lz4(body: &[u8]) -> Result<FrameReader<'_>, BatchError> {
        FrameReader::new(body).ok_or(BatchError::DamagedCompression { compression: Compression::Lz4 })
    }

    fn read_limited(compression: Compression, reader: impl Read, limit_bytes: usize) -> Result<Vec<u8>, BatchError> {
        let mut output = Vec::new();
        reader
            .take((limit_bytes as u64).saturating_add(1))
            .read_to_end(&mut output)
            .map_err(|_| BatchError::DamagedCompression { compression })?;
        if output.len() > limit_bytes {
            return Err(BatchError::OverLimit { limit_bytes });
        }
        Ok(output)
    }

    /// Iterates over the blocks of snappy data, either unframed or in snappy-java's framing.
    struct SnappyBlocks<'a> {
        rest: &'a [u8],
        framed: bool,
    }

    impl<'a> SnappyBlocks<'a> {
        fn new(body: &'a [u8]) -> Result<Self, BatchError> {
            if !body.starts_with(&XERIAL_HEADER[..XERIAL_MAGIC_BYTES]) {
                return Ok(Self { rest: body, framed: false });
            }
            let rest = body.get(XERIAL_HEADER.len()..);
            let rest = rest.ok_or(BatchError::DamagedCompression { compression: Compression::Snappy })?;
            Ok(Self { rest, framed: true })
        }
    }

    impl<'a> Iterator for SnappyBlocks<'a> {
        type Item = Result<&'a [u8], BatchError>;

        fn next(&mut self) -> Option<Self::Item> {
            let rest = std::mem::take(&mut self.rest);
            if rest.is_empty() {
                return None;
            }
            if !self.framed {
                return Some(Ok(rest));
            }
            let block = rest.split_first_chunk::<4>().and_then(|(length, after)| {
                let (block, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
                self.rest = after;
                Some(block)
            });
            Some(block.ok_or(BatchError::DamagedCompression { compression: Compression::Snappy }))
        }
    }

    fn snappy(body: &[u8], limit_bytes: usize) -> Result<Vec<u8>, BatchError> {
        let mut output = Vec::new();
        for block in SnappyBlocks::new(body)? {
            snappy_block(block?, limit_bytes, &mut output)?;
        }
        Ok(output)
    }

    /// Holds one uncompressed block.
    struct SnappyReader<'a> {
        blocks: SnappyBlocks<'a>,
        block: Vec<u8>,
        position: usize,
    }

    impl<'a> SnappyReader<'a> {
        fn new(body: &'a [u8]) -> Result<Self, BatchError> {
            Ok(Self { blocks: SnappyBlocks::new(body)?, block: Vec::new(), position: 0 })
        }
    }

    impl BufRead for SnappyReader<'_> {
        fn fill_buf(&mut self) -> io::Result<&[u8]> {
            while self.position == self.block.len()
                && let Some(block) = self.blocks.next()
            {
                self.block.clear();
                self.position = 0;
                let decompressed = block.and_then(|block| snappy_block(block, SNAPPY_BLOCK_BYTES_MAX, &mut self.block));
                decompressed.map_err(io::Error::other)?;
            }
            Ok(&self.block[self.position..])
        }

        fn consume(&mut self, amount: usize) {
            self.position += amount;
        }
    }

    impl Read for SnappyReader<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let read = self.fill_buf()?.read(buffer)?;
            self.consume(read);
            Ok(read)
        }
    }

    fn snappy_block(block: &[u8], limit_bytes: usize, output: &mut Vec<u8>) -> Result<(), BatchError> {
        let damaged = BatchError::DamagedCompression { compression: Compression::Snappy };
        let length = snap::raw::decompress_len(block).map_err(|_| damaged.clone())?;
        // Check the claimed length before allocating for it.
        if length > block.len().saturating_mul(SNAPPY_RATIO_MAX) {
            return Err(damaged);
        }
        let start = output.len();
        if length > limit_bytes - start {
            return Err(BatchError::OverLimit { limit_bytes });
        }
        output.resize(start + length, 0);
        snap::raw::Decoder::new().decompress(block, &mut output[start..]).map_err(|_| damaged)?;
        Ok(())
    }

    pub(super) fn compress(
        compression: Compression,
        level: Option<i32>,
        body: &[u8],
        output: &mut Vec<u8>,
    ) -> Result<(), BatchError> {
        const MEMORY: &str = "writing into memory does not fail";
        match compression {
            Compression::None => output.extend_from_slice(body),
            Compression::Gzip => {
                let level = level.and_then(|level| u32::try_from(level).ok());
                let level = level.map_or_else(flate2::Compression::default, flate2::Compression::new);
                GZIP_COMPRESSOR.with_borrow_mut(|kept| {
                    kept.take_if(|(kept_level, _)| *kept_level != level);
                    let (_, context) = kept.get_or_insert_with(|| (level, Compress::new(level, false)));
                    compress_gzip(context, body, output);
                });
            }
            Compression::Snappy => {
                output.extend_from_slice(&XERIAL_HEADER);
                let mut encoder = snap::raw::Encoder::new();
                for block in body.chunks(SNAPPY_BLOCK_BYTES) {
                    let compressed = encoder.compress_vec(block).expect("a block is far below snappy's limit of 4 GiB");
                    output.extend_from_slice(&(compressed.len() as u32).to_be_bytes());
                    output.extend_from_slice(&compressed);
                }
            }
            Compression::Lz4 => {
                let frame = lz4_flex::frame::FrameInfo::new()
                    .block_size(lz4_flex::frame::BlockSize::Max64KB)
                    .block_mode(lz4_flex::frame::BlockMode::Independent);
                let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(frame, output);
                encoder.write_all(body).expect(MEMORY);
                encoder.finish().expect(MEMORY);
            }
            Compression::Zstd => zstd::compress(level.unwrap_or(0), body, output)?,
        }
        Ok(())
    }

    fn compress_gzip(context: &mut Compress, body: &[u8], output: &mut Vec<u8>) {
        context.reset();
        output.extend_from_slice(&GZIP_HEADER);
        loop {
            let compressed = usize::try_from(context.total_in()).expect("gzip consumes at most the body's length");
            output.reserve((body.len() - compressed).max(1024));
            let status = context.compress_vec(&body[compressed..], output, FlushCompress::Finish);
            match status.expect("gzip compression into memory cannot fail") {
                Status::StreamEnd => break,
                Status::Ok | Status::BufError => {}
            }
        }
        let mut crc = Crc::new();
        crc.update(body);
        output.extend_from_slice(&crc.sum().to_le_bytes());
        output.extend_from_slice(&crc.amount().to_le_bytes());
    }
}
