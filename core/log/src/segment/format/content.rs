//! A checksum of everything in a partition, so that replicas can be compared.
//!
//! Invariant: the CRC-32C of all bytes in order, wherever segments begin. It is put together from the CRCs of chunks,
//! which are computed anyway; appending a full chunk costs a few nanoseconds.

use std::sync::LazyLock;

use kauri_base::{
    ids::Offset,
    limits::{SEGMENT_CHUNK_BYTES, segment_chunk_bytes},
};
use kauri_protocol::crc;

/// A log's fingerprint. It is equal on replicas with the same `next_offset` and `counted_from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    pub next_offset: Offset,
    pub bytes: u64,
    /// The partition position at which the CRC starts. This replica may never have had earlier bytes.
    pub counted_from: u64,
    /// CRC-32C of the bytes from `counted_from` on, independent of segment boundaries.
    pub crc: u32,
}

/// The matrix that advances a CRC over one chunk of zeros, one row per input bit.
static CHUNK_SHIFT: LazyLock<[u32; 32]> =
    LazyLock::new(|| std::array::from_fn(|bit| crc::combine(1 << bit, 0, SEGMENT_CHUNK_BYTES)));

/// The CRC of a log up to a chunk boundary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContentCrc(u32);

impl ContentCrc {
    pub(crate) fn new(crc: u32) -> Self {
        Self(crc)
    }

    pub(crate) fn append_chunk(&mut self, crc: u32) {
        if segment_chunk_bytes() != SEGMENT_CHUNK_BYTES {
            self.0 = crc::combine(self.0, crc, segment_chunk_bytes());
            return;
        }
        let shifted = CHUNK_SHIFT.iter().enumerate().filter(|(bit, _)| self.0 >> bit & 1 == 1);
        self.0 = shifted.fold(crc, |sum, (_, shift)| sum ^ shift);
    }

    /// The CRC of the next `bytes` bytes alone, given the CRC `whole` that includes them.
    pub(super) fn rest_of(self, whole: u32, bytes: usize) -> u32 {
        whole ^ crc::combine(self.0, 0, bytes)
    }

    /// Appends a segment's partial chunk.
    pub(crate) fn with_rest(self, rest: Closing) -> Self {
        Self(crc::combine(self.0, rest.crc, rest.bytes as usize))
    }

    pub(crate) fn value(self) -> u32 {
        self.0
    }
}

/// The CRC of a prefix, given the CRC of the `whole` and the CRC (`suffix`) and length of the suffix. A CRC is linear,
/// so this solves 32 equations over GF(2).
pub(super) fn without_end(whole: u32, suffix: u32, bytes: usize) -> u32 {
    // Gaussian elimination: pairs of a shifted value and its input bits, indexed by the value's highest bit.
    let mut basis = [(0u32, 0u32); 32];
    let reduce = |basis: &[(u32, u32); 32], mut value: u32, mut made_of: u32| {
        while let Some(top) = value.checked_ilog2() {
            let (known, bits) = basis[top as usize];
            if known == 0 {
                break;
            }
            (value, made_of) = (value ^ known, made_of ^ bits);
        }
        (value, made_of)
    };
    for bit in 0..32 {
        let (value, made_of) = reduce(&basis, crc::combine(1 << bit, 0, bytes), 1 << bit);
        let top = value.checked_ilog2().expect("appending bytes keeps distinct CRCs distinct");
        basis[top as usize] = (value, made_of);
    }
    let (rest, made_of) = reduce(&basis, whole ^ suffix, 0);
    assert_eq!(rest, 0, "appending bytes to a CRC is invertible");
    made_of
}

/// The partial chunk at the end of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closing {
    /// Less than a chunk.
    pub(crate) bytes: u32,
    pub(crate) crc: u32,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_suffix_can_be_removed_from_a_crc(
            first in prop::collection::vec(any::<u8>(), 0..300),
            rest in prop::collection::vec(any::<u8>(), 0..300),
            end in prop::collection::vec(any::<u8>(), 0..300),
        ) {
            let crc = |parts: &[&[u8]]| crc32c::crc32c(&parts.concat());
            let before = without_end(crc(&[&first, &rest, &end]), crc(&[&end]), end.len());
            prop_assert_eq!(before, crc(&[&first, &rest]));
            prop_assert_eq!(ContentCrc::new(crc(&[&first])).rest_of(before, rest.len()), crc(&[&rest]));
        }
    }
}
