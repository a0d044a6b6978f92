//! zstd compression. Cargo features select the C reference library, a Rust library, or no support.
//!
//! Invariant: each library reads the other's output, and both refuse a frame that asks for a large window.

#[cfg(not(any(feature = "libzstd", feature = "ruzstd")))]
pub(super) use self::missing::{compress, decompress};
#[cfg(feature = "libzstd")]
pub(super) use self::reference::{compress, decompress};
#[cfg(all(feature = "ruzstd", not(feature = "libzstd")))]
pub(super) use self::rust::{compress, decompress};
use super::{BatchError, Compression};

/// Limits the window that a frame can make zstd allocate. Common clients need at most 2²³ bytes at any level.
#[cfg(any(feature = "libzstd", feature = "ruzstd"))]
const WINDOW_LOG_MAX: u32 = 23;

#[cfg(feature = "libzstd")]
mod reference {
    use std::{cell::RefCell, io::Read};

    use zstd::zstd_safe::{CCtx, DCtx, ResetDirective, compress_bound};

    use super::{BatchError, Compression, WINDOW_LOG_MAX};

    /// A context that grew beyond this, by a large batch or because a frame asked for a large window, is not kept.
    const KEPT_BYTES_MAX: usize = 1 << 20;
    /// Higher levels may use a window beyond [`WINDOW_LOG_MAX`].
    const LEVEL_MAX: i32 = 19;

    // Reused, since creating a context costs more than compressing a small batch. Resets keep output deterministic.
    thread_local! {
        static COMPRESSOR: RefCell<Option<CCtx<'static>>> = const { RefCell::new(None) };
        static DECOMPRESSOR: RefCell<Option<DCtx<'static>>> = const { RefCell::new(None) };
    }

    pub(in crate::records) fn decompress<T>(
        body: &[u8],
        read: impl FnOnce(&mut dyn Read) -> Result<T, BatchError>,
    ) -> Result<T, BatchError> {
        let damaged = BatchError::DamagedCompression { compression: Compression::Zstd };
        DECOMPRESSOR.with_borrow_mut(|kept| {
            let context = kept.get_or_insert_default();
            context.reset(ResetDirective::SessionAndParameters).map_err(|_| damaged.clone())?;
            let mut decoder = zstd::stream::read::Decoder::with_context(body, context);
            decoder.window_log_max(WINDOW_LOG_MAX).map_err(|_| damaged)?;
            let result = read(&mut decoder);
            drop(decoder);
            if context.sizeof() > KEPT_BYTES_MAX {
                *kept = None;
            }
            result
        })
    }

    /// Compresses in one call, so that zstd knows the input length. In streaming mode it would clear a megabyte or more
    /// of tables, however small the batch is.
    pub(in crate::records) fn compress(level: i32, body: &[u8], output: &mut Vec<u8>) -> Result<(), BatchError> {
        let mut compressed = Vec::with_capacity(compress_bound(body.len()));
        COMPRESSOR.with_borrow_mut(|kept| {
            let context = kept.get_or_insert_default();
            context
                .compress(&mut compressed, body, level.min(LEVEL_MAX))
                .expect("the buffer has the size of zstd's compress_bound");
            if context.sizeof() > KEPT_BYTES_MAX {
                *kept = None;
            }
        });
        output.extend_from_slice(&compressed);
        Ok(())
    }
}

#[cfg(all(feature = "ruzstd", any(test, not(feature = "libzstd"))))]
mod rust {
    use std::io::{self, Read};

    use ruzstd::{
        decoding::{BlockDecodingStrategy, FrameDecoder},
        encoding::{self, CompressionLevel},
    };

    use super::{BatchError, Compression, WINDOW_LOG_MAX};

    /// Reads one frame after the other: Kafka's Java client may write several.
    struct Frames<'a> {
        rest: &'a [u8],
        decoder: FrameDecoder,
    }

    impl Read for Frames<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let decoder = &mut self.decoder;
            while decoder.can_collect() == 0 {
                if !decoder.is_finished() {
                    let one = BlockDecodingStrategy::UptoBlocks(1);
                    decoder.decode_blocks(&mut self.rest, one).map_err(io::Error::other)?;
                } else if decoder
                    .get_checksum_from_data()
                    .is_some_and(|sum| Some(sum) != decoder.get_calculated_checksum())
                {
                    return Err(io::ErrorKind::InvalidData.into());
                } else if self.rest.is_empty() {
                    return Ok(0);
                } else {
                    decoder.reset(&mut self.rest).map_err(io::Error::other)?;
                }
            }
            decoder.read(buffer)
        }
    }

    pub(in crate::records) fn decompress<T>(
        mut body: &[u8],
        read: impl FnOnce(&mut dyn Read) -> Result<T, BatchError>,
    ) -> Result<T, BatchError> {
        let mut decoder = FrameDecoder::new();
        decoder.set_max_window_size(1 << WINDOW_LOG_MAX);
        decoder.reset(&mut body).map_err(|_| BatchError::DamagedCompression { compression: Compression::Zstd })?;
        read(&mut Frames { rest: body, decoder })
    }

    pub(in crate::records) fn compress(_level: i32, body: &[u8], output: &mut Vec<u8>) -> Result<(), BatchError> {
        encoding::compress(body, output, CompressionLevel::Fastest);
        Ok(())
    }
}

#[cfg(not(any(feature = "libzstd", feature = "ruzstd")))]
mod missing {
    use super::{BatchError, Compression};

    pub(in crate::records) fn decompress<T>(
        _: &[u8],
        _: impl FnOnce(&mut dyn std::io::Read) -> Result<T, BatchError>,
    ) -> Result<T, BatchError> {
        Err(BatchError::CompressionNotBuilt { compression: Compression::Zstd })
    }

    pub(in crate::records) fn compress(_: i32, _: &[u8], _: &mut Vec<u8>) -> Result<(), BatchError> {
        Err(BatchError::CompressionNotBuilt { compression: Compression::Zstd })
    }
}

#[cfg(test)]
#[cfg(all(feature = "libzstd", feature = "ruzstd"))]
mod tests {
    use std::io::Read;

    use proptest::prelude::*;

    use super::{BatchError, Compression, reference, rust};

    fn all(reader: &mut dyn Read) -> Result<Vec<u8>, BatchError> {
        let mut bytes = Vec::new();
        reader.take(1 << 24).read_to_end(&mut bytes).map_err(|error| Compression::Zstd.failure(error))?;
        Ok(bytes)
    }

    /// Repetitive data, from empty to several blocks long.
    fn body() -> impl Strategy<Value = Vec<u8>> {
        let piece = (prop::collection::vec(any::<u8>(), 0..300), 1..400usize);
        prop::collection::vec(piece.prop_map(|(bytes, times)| bytes.repeat(times)), 0..8).prop_map(|all| all.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn each_library_reads_the_frames_of_both(first in body(), second in body()) {
            let mut compressed = Vec::new();
            reference::compress(0, &first, &mut compressed).unwrap();
            rust::compress(0, &second, &mut compressed).unwrap();
            let both = Ok([first, second].concat());
            prop_assert!(reference::decompress(&compressed, all) == both);
            prop_assert!(rust::decompress(&compressed, all) == both);
        }

        #[test]
        fn corruption_does_not_panic_and_truncation_is_an_error(body in body(), at: prop::sample::Index, byte: u8) {
            let mut compressed = Vec::new();
            reference::compress(0, &body, &mut compressed).unwrap();
            let at = at.index(compressed.len());
            prop_assert!(rust::decompress(&compressed[..at], all).is_err());
            compressed[at] = byte;
            drop(rust::decompress(&compressed, all));
        }
    }

    #[test]
    fn a_large_window_is_refused() {
        // Magic, no flags, the window's exponent, and an empty last block.
        let frame = |window_log: u8| [0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3, 1, 0, 0];
        assert_eq!(rust::decompress(&frame(23), all), Ok(Vec::new()));
        assert!(rust::decompress(&frame(24), all).is_err());
    }
}
