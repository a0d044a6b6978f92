//! The bytes of the block in which a file ends.
//!
//! A file grows in the middle of a block, and a power loss during such a write may take with it what was synced there
//! before: on all replicas, for they write the same at the same time. So a write begins with its block, and an image holds
//! what stands there already; the start after a power loss leads to the same write again, and puts the block right.
//!
//! A process that is killed leaves such a write in the page cache. If the segment grows no more in the next one, its end is
//! written once more all the same, before another segment begins: else a power loss could take it long after.

use bytes::Bytes;

/// What a device may destroy together, in bytes.
pub(super) const BLOCK: u64 = 4 << 10;

/// The last block of a file of `length` bytes, as far as the file goes and copied out of what was written last; nothing
/// if that does not reach back to its beginning.
pub(crate) fn edge(written: &[Bytes], length: u64) -> Bytes {
    let mut missing = usize::try_from(length % BLOCK).expect("less than a block");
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
    fn an_edge_reaches_back_to_the_beginning_of_its_block() {
        let written = [Bytes::from(vec![1; 4_000]), Bytes::from(vec![2; 10]), Bytes::from(vec![3; 100])];
        assert_eq!(edge(&written, 4_110), [3; 14][..]);
        assert_eq!(edge(&written, 2 * 4_096 + 112), [vec![1; 2], vec![2; 10], vec![3; 100]].concat());
        assert_eq!(edge(&written, 8_192), [0; 0][..]);
        assert_eq!(edge(&written[1..], 111), [0; 0][..]);
    }
}
