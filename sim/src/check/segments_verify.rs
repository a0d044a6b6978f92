//! Every segment matches its checksum file, and that file is valid: all damage was repaired before the run ended.

use kauri_core::{
    io::{FileName, SegmentFile},
    log::segment::SegmentCheck,
};

use super::kept_segments::{IsGone, kept_segments};
use crate::{
    failure::Failure,
    world::{disk::Disk, node::node_id},
};

/// Checks the segments on `disks`, given as pairs of node index and disk.
pub fn check<'a>(disks: impl Iterator<Item = (usize, &'a Disk)>, is_gone: IsGone<'_>) -> Result<(), Failure> {
    for (node, disk) in disks {
        for (group, base) in kept_segments(node, disk, is_gone) {
            let [file, side_file] =
                [SegmentFile::Log, SegmentFile::Checksums].map(|kind| FileName::Segment { group, base, kind });
            // The files of a deleted partition are removed in any order.
            let (Some(side), Some(log)) = (disk.content(side_file), disk.segment_content(file)) else { continue };
            let mut segment = SegmentCheck::new(group, base, Some(&side), Some(log.len() as u64), None);
            while let Some((at, length)) = segment.wanted() {
                let at = usize::try_from(at).expect("simulated files fit into memory");
                segment.chunk(log.get(at..at + length).unwrap_or_default());
            }
            if let Some(finding) = segment.finish().first() {
                let explanation = format!(
                    "node {node}: {} at byte {}: {}",
                    finding.file.path(),
                    finding.offset,
                    finding.what,
                    node = node_id(node)
                );
                return Err(Failure::new("segments_verify", explanation));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kauri_core::{
        ids::{GroupId, Offset},
        io::DiskAction,
    };

    use super::*;

    const SIDE: FileName =
        FileName::Segment { group: GroupId(7), base: Offset(1_234_567), kind: SegmentFile::Checksums };
    const LOG: FileName = FileName::Segment { group: GroupId(7), base: Offset(1_234_567), kind: SegmentFile::Log };

    /// A checksum file built from the format reference: the header, and the closing entry of a three-byte segment.
    fn side(crc: u32) -> Vec<u8> {
        let mut bytes = b"KCRC\x02\0\0\0\0\0\x01\0\x07\0\0\0\0\0\0\0\x87\xd6\x12\0\0\0\0\0".to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        let mut entry = [0, 3, crc, 0xffff_ffff, 0, 0, 0].map(u32::to_le_bytes).concat();
        let owner = [&7u64.to_le_bytes()[..], &1_234_567u64.to_le_bytes(), &[0; 4]].concat();
        let check = crc32c::crc32c_append(crc32c::crc32c(&owner), &entry);
        entry.extend(check.to_le_bytes());
        bytes.extend(entry);
        bytes
    }

    fn disk(crc: u32) -> Disk {
        let mut disk = Disk::default();
        for (file, bytes) in [(SIDE, side(crc)), (LOG, b"abc".to_vec())] {
            disk.perform(DiskAction::Write { file, offset: 0, slices: vec![Bytes::from(bytes)] }, 0).unwrap();
        }
        disk
    }

    #[test]
    fn a_checksum_mismatch_is_caught() {
        let crc = crc32c::crc32c(b"abc");
        assert_eq!(check([(0, &disk(crc))].into_iter(), &|_, _, _| false), Ok(()));
        let failure = check([(0, &disk(crc)), (1, &disk(crc ^ 1))].into_iter(), &|_, _, _| false).unwrap_err();
        assert!(failure.explanation.starts_with("node 2: groups/7/00000000000001234567.log at byte 0"));
    }
}
