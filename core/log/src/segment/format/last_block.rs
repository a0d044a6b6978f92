//! Protects the *edge*, a file's partial last block, against torn writes.
//!
//! A power loss during an append may destroy the synced bytes in the same block, on all replicas at once. So every
//! write starts at a block boundary, and the image stores the edge. After a restart the same write is repeated and
//! restores the block.
//!
//! A killed process may leave an unsynced append in the page cache, where a much later power loss can tear it. The next
//! process therefore rewrites the partial last block even if it continues in a new segment.

use bytes::Bytes;

/// The bytes that one torn write may destroy.
pub(super) const BLOCK: u64 = 4 << 10;

/// Copies the partial last block of a file of `length` bytes from its last write. Empty if the write does not cover it.
pub(crate) fn partial_block(written: &[Bytes], length: u64) -> Bytes {
    let mut missing = usize::try_from(length % BLOCK).expect("a block's size fits into usize");
    let mut parts: Vec<&[u8]> = Vec::new();
    for slice in written.iter().rev() {
        let part = &slice[slice.len().saturating_sub(missing)..];
        missing -= part.len();
        parts.push(part);
        if missing == 0 {
            parts.reverse();
            return parts.concat().into();
        }
    }
    Bytes::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_block_starts_at_a_block_boundary() {
        let written = [Bytes::from(vec![1; 4_000]), Bytes::from(vec![2; 10]), Bytes::from(vec![3; 100])];
        assert_eq!(partial_block(&written, 4_110), [3; 14][..]);
        assert_eq!(partial_block(&written, 2 * 4_096 + 112), [vec![1; 2], vec![2; 10], vec![3; 100]].concat());
        assert_eq!(partial_block(&written, 8_192), [0; 0][..]);
        assert_eq!(partial_block(&written[1..], 111), [0; 0][..]);
    }
}
