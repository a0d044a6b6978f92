//! Chunks that are damaged in every copy.

use super::{ahead::sealed, *};
use crate::segment::{
    format::Entry,
    repair::{merge::merge, rescue::intact_batches},
};

const BATCH: usize = 1_000;
/// Where the first batch starts in the second chunk.
const FIRST: usize = 66 * BATCH - CHUNK_BYTES;

/// Whether the second chunk of a segment is restored from `N` damaged copies.
fn is_restored<const N: usize>(damage: impl FnOnce(&mut [Vec<u8>; N])) -> bool {
    let batches = sealed(batches_of(&[BATCH; 140], 1));
    let chunk = concatenated(&batches)[CHUNK_BYTES..2 * CHUNK_BYTES].to_vec();
    let mut copies = std::array::from_fn(|_| chunk.clone());
    damage(&mut copies);
    let (first, crc) = (Some((FIRST, batches[66].base_offset)), crc32c::crc32c(&chunk));
    let merged = merge(&copies.each_ref().map(Vec::as_slice), CHUNK_BYTES, first, |bytes| crc32c::crc32c(bytes) == crc);
    merged.inspect(|merged| assert!(*merged == chunk)).is_some()
}

#[test]
fn one_intact_copy_of_each_batch_is_enough() {
    assert!(is_restored::<3>(|copies| {
        for (batch, at) in (100..CHUNK_BYTES).step_by(BATCH).chain([CHUNK_BYTES - 1]).enumerate() {
            copies[batch % 3][at] ^= 1;
            copies[(batch + 1) % 3][at] ^= 1;
        }
    }));
}

#[test]
fn any_byte_of_a_header_may_be_damaged() {
    for byte in sample(0..HEADER_BYTES, 3) {
        let damage = |[one, other]: &mut [Vec<u8>; 2]| {
            one[FIRST + BATCH + byte] ^= 0x10;
            other[0] ^= 1;
            other[30_000] ^= 1;
        };
        assert!(is_restored(damage), "byte {byte}");
    }
}

#[test]
fn unreadable_pages_and_a_missing_end_come_from_another_copy() {
    assert!(is_restored(|[one, other]| {
        one[4096..8192].fill(0);
        other[8192..12_288].fill(0);
        other.truncate(50_000);
    }));
}

#[test]
fn a_batch_that_is_damaged_in_every_copy_is_not_guessed() {
    assert!(!is_restored(|[one, other]| {
        one[FIRST + 100] ^= 1;
        other[FIRST + 900] ^= 1;
    }));
}

/// The rescue scans forwards and backwards, and both scans stop at the damaged batch header.
#[test]
fn a_rescue_finds_all_batches_before_and_after_a_damaged_one() {
    let batches = sealed(batches_of(&[BATCH; 5], 1));
    let (first, end) = (Entry { offset: Offset(0), file_pos: 0 }, batches[4].base_offset.plus(batches[4].records));
    for (damaged, byte) in (0..5).flat_map(|batch| [7, 11, 30, BATCH - 1].map(|byte| (batch, byte))) {
        let mut copy = concatenated(&batches);
        copy[damaged * BATCH + byte] ^= 0x40;
        let mut found = intact_batches(&[copy.into()], first, true, end);
        found.sort_by_key(|(header, _)| header.base_offset);
        let others = batches.iter().enumerate().filter(|(number, _)| *number != damaged).map(|(_, batch)| whole(batch));
        assert!(found.into_iter().map(|(_, bytes)| bytes).eq(others), "byte {byte} of batch {damaged}");
    }
}
