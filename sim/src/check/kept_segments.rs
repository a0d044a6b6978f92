//! Selects the live segments of a disk. Segments before the log start offset are no longer written, repaired or read,
//! and are deleted once that offset is durable.

use std::collections::BTreeSet;

use kauri_core::{
    ids::{GroupId, Offset},
    io::{FileName, SegmentFile},
};

use crate::world::disk::Disk;

/// Whether a node has deleted all of a group's records before an offset (`None`: before the log's end).
pub(crate) type IsGone<'a> = &'a dyn Fn(usize, GroupId, Option<Offset>) -> bool;

/// The live segments on a node's disk.
pub(super) fn kept_segments(node: usize, disk: &Disk, is_gone: IsGone<'_>) -> Vec<(GroupId, Offset)> {
    let names = disk.names().filter_map(|file| match file {
        FileName::Segment { group, base, kind: SegmentFile::Log } => Some((group, base)),
        _ => None,
    });
    let all: BTreeSet<(GroupId, Offset)> = names.collect();
    let is_kept = |(group, base): &(GroupId, Offset)| {
        let next = all.range((*group, base.plus(1))..).next().filter(|(of, _)| of == group);
        !is_gone(node, *group, next.map(|(_, base)| *base))
    };
    all.iter().filter(|segment| is_kept(segment)).copied().collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kauri_core::io::DiskAction;

    use super::*;

    #[test]
    fn segments_before_the_log_start_are_skipped() {
        let mut disk = Disk::default();
        for (group, base) in [(1, 0), (1, 10), (2, 0)] {
            let file = FileName::Segment { group: GroupId(group), base: Offset(base), kind: SegmentFile::Log };
            let slices = vec![Bytes::from_static(b"some")];
            disk.perform(DiskAction::Write { file, offset: 0, slices }, 0).unwrap();
        }
        let kept = |is_gone: IsGone<'_>| {
            kept_segments(7, &disk, is_gone).into_iter().map(|(group, base)| (group.0, base.0)).collect::<Vec<_>>()
        };
        assert_eq!(kept(&|_, _, _| false), [(1, 0), (1, 10), (2, 0)]);
        assert_eq!(kept(&|node, _, before| node == 7 && before == Some(Offset(10))), [(1, 10), (2, 0)]);
        assert_eq!(kept(&|_, group, before| group == GroupId(2) && before.is_none()), [(1, 0), (1, 10)]);
    }
}
