//! A partition's segment files are identical on all replicas, as far as each has written them. Segments before the log
//! start may be incomplete and are skipped. A replica may discard a segment's prefix of deleted records.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_core::{
    ids::{GroupId, Offset},
    io::{FileName, SegmentFile},
    log::segment::first_batch,
};

use super::kept_segments::{IsGone, kept_segments};
use crate::{
    failure::Failure,
    world::{disk::Disk, node::node_id},
};

/// The base offset and length fields of a Kafka record batch.
const HEADER_BYTES: usize = 12;

/// One node's copy of a segment.
struct Copy {
    node: usize,
    /// The file's prefix of whole, ordered batches. The rest is preallocated, or will be rewritten after a crash.
    batches: Bytes,
    /// The position of the first batch that was not discarded.
    kept_from: usize,
}

/// Compares the segments on `disks`, given as pairs of node index and disk.
pub fn check<'a>(disks: impl Iterator<Item = (usize, &'a Disk)>, is_gone: IsGone<'_>) -> Result<(), Failure> {
    let mut longest: BTreeMap<(GroupId, Offset), Copy> = BTreeMap::new();
    for (node, disk) in disks {
        for (group, base) in kept_segments(node, disk, is_gone) {
            let file = FileName::Segment { group, base, kind: SegmentFile::Log };
            let content = disk.segment_content(file).expect("a listed file exists");
            let side = disk.content(FileName::Segment { group, base, kind: SegmentFile::Checksums });
            let (first, kept_from) = first_batch(group, base, &side.unwrap_or_default());
            if kept_from > 0 && !is_gone(node, group, Some(first)) {
                let explanation = format!(
                    "node {} discarded records before {first} of group {group} that are not deleted",
                    node_id(node)
                );
                return Err(Failure::new("equal_segment_bytes", explanation));
            }
            let copy = Copy::new(node, &content, first, kept_from);
            let Some(before) = longest.get(&(group, base)) else {
                longest.insert((group, base), copy);
                continue;
            };
            if let Some(at) = before.differs_from(&copy) {
                let explanation = format!(
                    "byte {at} of the segment {base} of group {group} is {:02x} on node {} and {:02x} on node {node}",
                    before.batches[at],
                    node_id(before.node),
                    copy.batches[at],
                    node = node_id(node)
                );
                return Err(Failure::new("equal_segment_bytes", explanation));
            }
            if copy.batches.len() > before.batches.len() {
                longest.insert((group, base), copy);
            }
        }
    }
    Ok(())
}

impl Copy {
    fn new(node: usize, content: &Bytes, first: Offset, kept_from: usize) -> Self {
        let mut position = kept_from.min(content.len());
        let mut next = first.0;
        while let Some(header) = content.get(position..position + HEADER_BYTES) {
            let offset = i64::from_be_bytes(header[..8].try_into().expect("the slice has 8 bytes"));
            let length = i32::from_be_bytes(header[8..].try_into().expect("the slice has 4 bytes"));
            let end = usize::try_from(length).ok().and_then(|length| position.checked_add(HEADER_BYTES + length));
            let Some(end) = end.filter(|end| length > 0 && *end <= content.len() && offset >= next) else { break };

            position = end;
            next = offset + 1;
        }
        Self { node, batches: content.slice(..position), kept_from }
    }

    /// The position of the first difference within the range that both copies hold.
    fn differs_from(&self, other: &Self) -> Option<usize> {
        let common = self.batches.len().min(other.batches.len());
        let kept_from = self.kept_from.max(other.kept_from);
        let (one, another) = (self.batches.get(kept_from..common)?, &other.batches[kept_from..common]);
        one.iter().zip(another).position(|(one, another)| one != another).map(|at| kept_from + at)
    }
}

#[cfg(test)]
mod tests {
    use kauri_core::io::DiskAction;

    use super::*;

    const LOG: FileName = FileName::Segment { group: GroupId(4), base: Offset(10), kind: SegmentFile::Log };

    fn batch(offset: i64, payload: &[u8]) -> Vec<u8> {
        let mut bytes = offset.to_be_bytes().to_vec();
        bytes.extend((payload.len() as i32).to_be_bytes());
        bytes.extend(payload);
        bytes
    }

    fn disk(content: &[Vec<u8>]) -> Disk {
        let mut disk = Disk::default();
        let slices = vec![Bytes::from(content.concat())];
        disk.perform(DiskAction::Write { file: LOG, offset: 0, slices }, 0).unwrap();
        disk
    }

    #[test]
    fn a_replica_that_is_behind_or_has_allocated_more_passes() {
        let all = disk(&[batch(10, b"one"), batch(12, b"three")]);
        let behind = disk(&[batch(10, b"one"), vec![0; 100]]);
        let torn = disk(&[batch(10, b"one"), batch(12, b"three")[..14].to_vec()]);
        assert_eq!(check([(0, &all), (1, &behind), (2, &torn)].into_iter(), &|_, _, _| false), Ok(()));
    }

    #[test]
    fn a_differing_byte_is_caught() {
        let one = disk(&[batch(10, b"one"), batch(12, b"three")]);
        let other = disk(&[batch(10, b"one"), batch(12, b"thREe")]);
        let failure = check([(0, &one), (2, &other)].into_iter(), &|_, _, _| false).unwrap_err();
        assert_eq!(check([(0, &one), (2, &other)].into_iter(), &|node, _, next| node == 0 && next.is_none()), Ok(()));
        assert_eq!(failure.explanation, "byte 29 of the segment 10 of group 4 is 72 on node 1 and 52 on node 3");
    }

    #[test]
    fn only_deleted_records_may_be_discarded() {
        let whole = disk(&[batch(10, b"lost"), batch(11, b"kept")]);
        let discarding = |kept: &[u8]| {
            let mut disk = disk(&[vec![0; 16], batch(11, kept)]);
            let owner = crc32c::crc32c(&[&4u64.to_le_bytes()[..], &10u64.to_le_bytes(), &[0; 4]].concat());
            let mut header = b"KCRC\x02\0\x01\0".to_vec();
            header.extend([16, 1, 16, 0, owner].map(u32::to_le_bytes).concat());
            header.extend(crc32c::crc32c(&header).to_le_bytes());
            let file = FileName::Segment { group: GroupId(4), base: Offset(10), kind: SegmentFile::Checksums };
            disk.perform(DiskAction::Write { file, offset: 0, slices: vec![header.into()] }, 0).unwrap();
            disk
        };
        let (intact, damaged) = (discarding(b"kept"), discarding(b"KEPT"));
        let is_deleted = |_, _, before: Option<Offset>| before.is_some_and(|before| before <= Offset(11));
        assert_eq!(check([(0, &whole), (1, &intact)].into_iter(), &is_deleted), Ok(()));
        assert!(check([(0, &whole), (1, &intact)].into_iter(), &|_, _, _| false).is_err(), "no record is deleted");
        assert!(check([(0, &whole), (1, &damaged)].into_iter(), &is_deleted).is_err(), "undeleted bytes must match");
    }
}
