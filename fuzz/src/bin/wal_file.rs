//! Fuzzes the WAL reader of `kauri log verify`. The input is a list of writes without padding, each after a length
//! byte. Checksums and offsets are recomputed, so that mutations reach the decoder.
#![no_main]

use bytes::Bytes;
use kauri_core::{
    ids::FileSequence,
    log::{offline::wal, wal::WalKey},
};
use kauri_fuzz::{peak_of, seal_around};
use libfuzzer_sys::fuzz_target;

const BLOCK: usize = 4096;
const HEADER: usize = 128;
/// Byte offsets in a header: docs/reference/wal-format.md.
const CHECKSUM_AT: usize = 12;
const KEY_AT: usize = 16;
const SEQUENCE_AT: usize = 24;
const OFFSET_AT: usize = 32;
const PREVIOUS_AT: usize = 56;
/// Flag in the length byte: do not correct this write's link to the previous write.
const KEEP_LINK: u8 = 16;
const DIRECTORIES: [(usize, usize); 2] = [(80, 84), (88, 92)];

fuzz_target!(|input: &[u8]| {
    let mut file = Vec::new();
    let mut rest = input;
    let mut previous = None;
    while let Some((first, tail)) = rest.split_first() {
        let (write, after) = tail.split_at(tail.len().min(256 * (1 + usize::from(*first % 16))));
        let start = file.len();
        file.extend(write);
        let checksum = seal(&mut file[start..], start as u64, previous.filter(|_| first & KEEP_LINK == 0));
        file.resize(file.len().next_multiple_of(BLOCK), 0);
        previous = checksum.map(|checksum| (file.len() as u64, checksum));
        rest = after;
    }
    if file.len() < HEADER {
        return;
    }
    let number = |at: usize| u64::from_le_bytes(file[at..at + 8].try_into().expect("eight bytes"));
    let (key, sequence) = (WalKey(number(KEY_AT)), FileSequence(number(SEQUENCE_AT)));
    let file = Bytes::from(file);
    let (found, peak) = peak_of(|| wal::scan(key, sequence, &file, |_| {}));
    assert!(peak <= 64 * file.len() + 4096, "{peak} bytes for {}", file.len());
    assert!(found.writes.is_sorted_by_key(|write| write.offset));
    let (_, peak) = peak_of(|| wal::damage(&[found], None, None));
    assert!(peak <= 64 * file.len() + 4096, "{peak} bytes for {}", file.len());
});

/// Corrects a write's offset, checksums and link to the previous write. Returns the write's checksum.
fn seal(write: &mut [u8], offset: u64, previous: Option<(u64, u32)>) -> Option<u32> {
    if write.len() < HEADER {
        return None;
    }
    if let Some((end, checksum)) = previous {
        write.copy_within(SEQUENCE_AT..SEQUENCE_AT + 8, PREVIOUS_AT);
        write[PREVIOUS_AT + 8..PREVIOUS_AT + 16].copy_from_slice(&end.to_le_bytes());
        write[PREVIOUS_AT + 16..PREVIOUS_AT + 20].copy_from_slice(&checksum.to_le_bytes());
    }
    write[OFFSET_AT..OFFSET_AT + 8].copy_from_slice(&offset.to_le_bytes());
    let mut start = HEADER;
    for (length_at, checksum_at) in DIRECTORIES {
        let length = u32::from_le_bytes(write[length_at..length_at + 4].try_into().expect("four bytes"));
        let end = start.saturating_add(length as usize);
        let Some(directory) = write.get(start..end) else { break };
        let checksum = crc32c::crc32c(directory);
        write[checksum_at..checksum_at + 4].copy_from_slice(&checksum.to_le_bytes());
        start = end;
    }
    Some(seal_around(&mut write[..HEADER], CHECKSUM_AT, u32::to_le_bytes))
}
