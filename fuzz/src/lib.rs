//! Helpers of the fuzz targets.

#[path = "../../core/protocol/tests/integration/counting.rs"]
mod counting;

/// Runs `work`, and returns its result and its peak of additional memory in bytes.
pub fn peak_of<T>(work: impl FnOnce() -> T) -> (T, usize) {
    counting::peak_of(work)
}

/// Panics unless the two are equal. A quota may be NaN, which is not equal to itself, but prints the same.
pub fn assert_same<T: PartialEq + std::fmt::Debug>(left: &T, right: &T) {
    if left != right {
        assert_eq!(format!("{left:?}"), format!("{right:?}"));
        assert!(format!("{left:?}").contains("NaN"), "they differ where Debug does not show it: {left:?}");
    }
}

/// Writes the CRC-32C of all other bytes at `at`, so that mutated input passes its checksum. Returns the CRC.
pub fn seal_around(bytes: &mut [u8], at: usize, as_bytes: impl Fn(u32) -> [u8; 4]) -> u32 {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&bytes[..at]), &bytes[at + 4..]);
    bytes[at..at + 4].copy_from_slice(&as_bytes(checksum));
    checksum
}
