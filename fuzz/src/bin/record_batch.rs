//! Record batches as producers send them and consumers read them.
#![no_main]

use bytes::Bytes;
use kauri_fuzz::peak_of;
use kauri_protocol::records::{BatchView, Batches, Compression, HEADER_BYTES};
use libfuzzer_sys::fuzz_target;

const LIMIT: usize = 64 * 1024;
/// Working memory of the LZ4 decoder: with linked blocks it holds one compressed and two uncompressed blocks of 4 MiB.
const LZ4_BYTES: usize = 13 * 1024 * 1024;
const DECODER_BYTES: usize = 512 * 1024;

fuzz_target!(|input: &[u8]| {
    for batch in Batches::new(Bytes::copy_from_slice(input)).flatten() {
        check(&batch);
    }
    // Repeat with a correct length and checksum, which would otherwise reject most mutations.
    if input.len() >= HEADER_BYTES {
        let mut repaired = input.to_vec();
        let length = (input.len() - 12) as u32;
        repaired[8..12].copy_from_slice(&length.to_be_bytes());
        let checksum = crc32c::crc32c(&repaired[21..]);
        repaired[17..21].copy_from_slice(&checksum.to_be_bytes());
        if let Ok(batch) = BatchView::new(repaired.into()) {
            batch.validate_crc().expect("it was computed");
            check(&batch);
        }
    }
});

fn check(batch: &BatchView) {
    let header = batch.header();
    assert_eq!(&header.encode()[..16], &batch.bytes()[..16]);
    let (records, peak) = peak_of(|| batch.records(LIMIT));
    let decoder_bytes = if header.attributes.compression() == Ok(Compression::Lz4) { LZ4_BYTES } else { DECODER_BYTES };
    assert!(peak <= 4 * LIMIT + decoder_bytes, "{peak} bytes at a limit of {LIMIT}");
    let (mut left, mut seen) = (LIMIT, 0);
    let (valid, peak) = peak_of(|| batch.validate_records(&mut left, |_| seen += 1));
    assert!(peak <= 4 * LIMIT + decoder_bytes, "{peak} bytes to check what may come to {LIMIT}");
    if let (Ok(()), Ok(records)) = (valid, &records) {
        let read: Result<Vec<_>, _> = records.clone().collect();
        assert_eq!(read.expect("what was found to be valid can be read").len(), seen);
    }
    if let Ok(records) = records {
        let mut last = header.base_offset - i64::from(header.base_offset > i64::MIN);
        for record in records.flatten() {
            assert!(record.offset >= header.base_offset && record.offset <= header.last_offset());
            assert!(record.offset > last || record.offset == i64::MIN);
            last = record.offset;
            assert_eq!(record.headers.iter().count(), record.headers.len());
        }
    }
    if batch.validate_crc().is_ok() {
        for log_append_time in [None, Some(1_700_000_000_000)] {
            let patched = batch.patched(1 << 40, 9, log_append_time).to_bytes();
            let patched = BatchView::new(patched).expect("only offset, epoch and time changed");
            patched.validate_crc().expect("the checksum was derived");
            assert_eq!(patched.body(), batch.body());
        }
    }
}
