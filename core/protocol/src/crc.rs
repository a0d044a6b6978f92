//! CRC-32C, the checksum of record batches, and arithmetic to update or combine checksums without reading data again.
//!
//! A CRC is the remainder of a polynomial over GF(2). A prefix followed by `n` bytes contributes its own CRC times
//! `x^(8n)`, which takes one multiplication.

use crc_fast::{CrcAlgorithm, Digest};

/// The Castagnoli polynomial, lowest power in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;

/// `x^(8 * digit * 256^place)`, by the place and the value of one byte of a length.
static POWERS: [[u32; 256]; size_of::<usize>()] = {
    let mut powers = [[ONE; 256]; size_of::<usize>()];
    let (mut place, mut base) = (0, ONE >> 8);
    while place < powers.len() {
        let mut digit = 1;
        while digit < 256 {
            powers[place][digit] = multiply(powers[place][digit - 1], base);
            digit += 1;
        }
        base = multiply(powers[place][255], base);
        place += 1;
    }
    powers
};

/// The CRC-32C of `bytes`.
#[must_use]
pub fn of(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// The CRC-32C of a prefix with the checksum `front`, followed by `bytes`.
#[must_use]
pub fn append(front: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!front));
    digest.update(bytes);
    u32::try_from(digest.finalize()).expect("a CRC-32C has 32 bits")
}

/// Like [`append`], but does not read `bytes` if their own checksum is `known`.
#[must_use]
pub fn append_known(front: u32, bytes: &[u8], known: Option<u32>) -> u32 {
    known.map_or_else(|| append(front, bytes), |back| combine(front, back, bytes.len()))
}

/// The contribution of a prefix with this `checksum` when `bytes` more bytes follow. Contributions combine by XOR.
pub(crate) fn shift(checksum: u32, bytes: usize) -> u32 {
    let digits = bytes.to_le_bytes().into_iter().zip(&POWERS).filter(|(digit, _)| *digit > 0);
    digits.fold(checksum, |checksum, (digit, powers)| multiply(checksum, powers[usize::from(digit)]))
}

/// The CRC-32C of two concatenated pieces, from their checksums and the length of the second.
#[must_use]
pub fn combine(front: u32, back: u32, back_bytes: usize) -> u32 {
    shift(front, back_bytes) ^ back
}

/// Multiplies two polynomials modulo the Castagnoli polynomial.
const fn multiply(left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    let mut bit = ONE;
    while bit != 0 {
        // Without branches, because the processor cannot predict the bits of a checksum.
        product ^= right * (left & bit != 0) as u32;
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
        bit >>= 1;
    }
    product
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn combined_checksums_equal_the_checksum_of_the_whole(
            front in prop::collection::vec(any::<u8>(), 0..300),
            back in prop::collection::vec(any::<u8>(), 0..5000),
        ) {
            let whole = crc32c::crc32c(&[&front[..], &back].concat());
            prop_assert_eq!(combine(of(&front), of(&back), back.len()), whole);
            prop_assert_eq!(append(of(&front), &back), whole);
        }
    }
}
