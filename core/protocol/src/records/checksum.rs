//! CRC-32C arithmetic, to update or combine checksums without reading the data again.
//!
//! A CRC is the remainder of a polynomial over GF(2). A prefix followed by `n` bytes contributes its own CRC times
//! `x^(8n)`, which takes one multiplication.

/// The Castagnoli polynomial, lowest power in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;

/// `x^(8 * 2^k)` for every `k`.
const POWERS: [u32; 64] = {
    let mut powers = [ONE >> 8; 64];
    let mut index = 1;
    while index < powers.len() {
        powers[index] = multiply(powers[index - 1], powers[index - 1]);
        index += 1;
    }
    powers
};

/// The contribution of a prefix with this `checksum` when `bytes` more bytes follow. Contributions combine by XOR.
pub(super) fn shift(checksum: u32, bytes: usize) -> u32 {
    let set_bits = (0..usize::BITS).filter(|bit| bytes >> bit & 1 == 1);
    set_bits.fold(checksum, |checksum, bit| multiply(checksum, POWERS[bit as usize]))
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
        if left & bit != 0 {
            product ^= right;
        }
        right = if right & 1 == 1 { right >> 1 ^ POLYNOMIAL } else { right >> 1 };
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
            prop_assert_eq!(combine(crc32c::crc32c(&front), crc32c::crc32c(&back), back.len()), whole);
        }
    }
}
