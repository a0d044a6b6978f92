//! How the segments of a node use its kept WAL files, going by their ranges alone.
//!
//! Invariant: a file that a list names counts as covered. Live bytes are an estimate that spreads each segment evenly
//! over its range. They only choose what to copy, and their sum never exceeds the referenced bytes.

use std::collections::BTreeMap;

use crate::{ids::FileSequence, log::segment::References, time::Wall};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) file: FileSequence,
    pub(super) bytes: u64,
    /// May exceed `bytes`, since the errors of neighbouring files cancel out.
    pub(super) live_bytes: u64,
    pub(super) is_covered: bool,
    /// Nothing shows that the file was written after the given time.
    pub(super) is_old: bool,
}

/// Sums over segments.
#[derive(Clone, Copy, Default)]
struct Cover {
    segments: u64,
    young_segments: u64,
    bytes_per_file: u64,
}

/// `kept` has the size of each file. Takes one pass, however wide the ranges are.
pub(super) fn survey(
    kept: &BTreeMap<FileSequence, u64>,
    segments: impl Iterator<Item = References>,
    old_before: Wall,
) -> Vec<Usage> {
    let files = Vec::from_iter(kept.keys().copied());
    let mut starting = vec![Cover::default(); files.len() + 1];
    let mut ending = starting.clone();
    for references in segments {
        let range = references.files;
        let cover = Cover {
            segments: 1,
            young_segments: u64::from(references.since >= old_before),
            bytes_per_file: references.referenced_bytes() / (range.last.0 - range.first.0).saturating_add(1),
        };
        starting[files.partition_point(|file| *file < range.first)].add(cover);
        ending[files.partition_point(|file| *file <= range.last)].add(cover);
    }

    let mut started = Cover::default();
    let mut ended = Cover::default();
    let mut usages = Vec::with_capacity(files.len());
    for (number, (&file, &bytes)) in kept.iter().enumerate() {
        started.add(starting[number]);
        ended.add(ending[number]);
        usages.push(Usage {
            file,
            bytes,
            live_bytes: started.bytes_per_file - ended.bytes_per_file,
            is_covered: started.segments > ended.segments,
            is_old: started.young_segments == ended.young_segments,
        });
    }
    usages
}

impl Cover {
    fn add(&mut self, other: Self) {
        self.segments += other.segments;
        self.young_segments += other.young_segments;
        self.bytes_per_file += other.bytes_per_file;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::record::FileRange;

    #[test]
    fn segments_are_spread_over_their_ranges() {
        let kept = [1, 2, 4, 5, 7].map(|file| (FileSequence(file), 64 << 20)).into();
        let segment = |first, last, stripes, since| {
            let files = FileRange { first: FileSequence(first), last: FileSequence(last) };
            References { files, lists: stripes, stripes, since: Wall(since) }
        };
        let segments = [segment(2, 4, 60, 10), segment(4, 5, 4, 30), segment(6, 6, 9, 30), segment(8, 9, 9, 30)];
        let usages = survey(&kept, segments.into_iter(), Wall(20));
        assert_eq!(Vec::from_iter(usages.iter().map(|it| it.live_bytes >> 20)), [0, 10, 11, 1, 0]);
        assert_eq!(Vec::from_iter(usages.iter().map(|it| it.is_covered)), [false, true, true, true, false]);
        assert!(usages[1].is_old && !usages[2].is_old);
    }
}
