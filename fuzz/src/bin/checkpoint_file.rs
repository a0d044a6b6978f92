//! Fuzzes the checkpoint reader of `kauri log verify`. Checksums are recomputed, so that mutations reach the decoder.
#![no_main]

use bytes::Bytes;
use kauri_core::{
    ids::{CheckpointNumber, FileSequence, WriteNumber},
    log::{
        checkpoint::{CheckpointDone, WalPosition},
        offline::checkpoint,
        wal::WalKey,
    },
};
use kauri_fuzz::{peak_of, seal_around};
use libfuzzer_sys::fuzz_target;

/// Byte offsets in the header and in front of each frame: docs/reference/checkpoint-format.md.
const HEADER: usize = 64;
const CHECKSUM_AT: usize = 12;
const FRAME_HEADER: usize = 9;

fuzz_target!(|input: &[u8]| {
    if input.len() < HEADER {
        return;
    }
    let mut file = input.to_vec();
    seal_around(&mut file[..HEADER], CHECKSUM_AT, u32::to_le_bytes);
    let mut at = HEADER;
    while let Some(length) = file.get(at..at + 4) {
        let length = u32::from_le_bytes(length.try_into().expect("four bytes")) as usize;
        let end = at.saturating_add(FRAME_HEADER).saturating_add(length);
        let Some(frame) = file.get_mut(at..end) else { break };
        seal_around(frame, 4, u32::to_le_bytes);
        at = end;
    }
    let eight = |at: usize| u64::from_le_bytes(file[at..at + 8].try_into().expect("eight bytes"));
    let done = CheckpointDone {
        number: CheckpointNumber(eight(24)),
        from: WalPosition { file: FileSequence(eight(32)), write: WriteNumber(eight(40)) },
        length: file.len() as u64,
        crc: crc32c::crc32c(&file),
    };
    let key = WalKey(eight(16));
    let file = Bytes::from(file);
    let (_, peak) = peak_of(|| checkpoint::check(key, &done, &file));
    assert!(peak <= 64 * file.len() + 4096, "{peak} bytes for {}", file.len());
});
