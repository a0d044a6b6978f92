//! Faults of a disk beyond slowness: failed syncs, a full disk, damage and lies.
//!
//! Invariant: a fault holds everything that decides what it does: where many places could be hit, `draw` is the seed of
//! the choice, so that removing one entry of a plan leaves what the others hit as it was.

use kauri_core::io::{FileName, SegmentFile};

use super::{
    limits::{DAMAGED_MAX, DISK_BYTES_MAX},
    line::{named_enum, plan_entries},
};
use crate::time::Span;

named_enum! {
    /// Which files a fault may hit.
    pub enum Place {
        Any = "any",
        Identity = "identity",
        Wal = "wal",
        /// Payloads of entries in the write-ahead log, and nothing around them.
        Entries = "entries",
        /// As [`Place::Entries`], of entries in whose place another node's log holds a different one.
        Forks = "forks",
        /// Record batches.
        Log = "log",
        /// Record batches in the last finished chunk of a segment: most of these stay as they are until more is written.
        LastChunk = "last-chunk",
        /// The side files of segments.
        Checksums = "checksums",
        /// What compaction left.
        Compacted = "compacted",
    }
}

plan_entries! {
    /// One fault of one disk.
    pub enum DiskFault {
        /// F1: the next sync that has something to make durable fails. What it had to is dropped and counts as clean: the
        /// page cache shows it, the disk does not have it (or only parts), and the next sync succeeds.
        SyncError = "sync-error" { within: Span, draw: u64 },
        /// F2: as F1, but that sync succeeds, and the error is reported by the next sync of whichever file.
        LateSyncError = "late-sync-error" { within: Span, draw: u64 },
        /// F3: nothing can be written any more, or made durable; reads succeed.
        Broken = "broken-disk" { read_only: bool, lasting: Span as "for" },
        /// Files cannot grow by more than `room` bytes in all.
        Full = "full-disk" { room: u64 [0..=DISK_BYTES_MAX], lasting: Span as "for" },
        /// Sectors that cannot be read until they are written again.
        SectorError = "sector-error" { place: Place, sectors: u32 [1..=DAMAGED_MAX], draw: u64 },
        /// Bits that flipped.
        BitRot = "bit-rot" { place: Place, bits: u32 [1..=DAMAGED_MAX], draw: u64 },
        /// Bits that flipped in segments, each in a byte that is damaged on another disk, too.
        TwinRot = "twin-rot" { bits: u32 [1..=DAMAGED_MAX], draw: u64 },
        /// The headers of two writes to the log that follow each other are damaged: what they held cannot be known any more.
        HeadRot = "head-rot" { draw: u64 },
        /// The next write of such a file goes to another place, and its own keeps what it held.
        MisdirectedWrite = "misdirected-write" { place: Place, within: Span, draw: u64 },
        /// A part of what the next read of such a file returns comes from another place.
        MisdirectedRead = "misdirected-read" { place: Place, within: Span, draw: u64 },
        /// The next sync of such a file succeeds, and what it had to make durable never is.
        PhantomWrite = "phantom-write" { place: Place, within: Span, draw: u64 },
        /// The next read of such a file returns what some of its sectors held when the fault began.
        StaleRead = "stale-read" { place: Place, within: Span, draw: u64 },
        /// The node crashes, and its disk is empty when it starts again.
        Wipe = "wipe" { down: Span },
        /// The disk is copied now; after `age` the node crashes, and starts again from the copy.
        Rollback = "rollback" { age: Span, down: Span },
    }
}

impl Place {
    pub fn holds(self, file: FileName) -> bool {
        match self {
            Self::Any => true,
            Self::Identity => matches!(file, FileName::Identity | FileName::IdentityNew),
            Self::Wal | Self::Entries | Self::Forks => matches!(file, FileName::Wal(_)),
            Self::Log | Self::LastChunk => matches!(file, FileName::Segment { kind: SegmentFile::Log, .. }),
            Self::Checksums => matches!(file, FileName::Segment { kind: SegmentFile::Checksums, .. }),
            Self::Compacted => matches!(file, FileName::Compacted { .. }),
        }
    }
}

impl DiskFault {
    /// From when it begins to when all of it is over.
    pub fn lasting(&self) -> Span {
        match self {
            Self::SyncError { within, .. }
            | Self::LateSyncError { within, .. }
            | Self::MisdirectedWrite { within, .. }
            | Self::MisdirectedRead { within, .. }
            | Self::PhantomWrite { within, .. }
            | Self::StaleRead { within, .. } => *within,
            Self::Broken { lasting, .. } | Self::Full { lasting, .. } => *lasting,
            Self::SectorError { .. } | Self::BitRot { .. } | Self::TwinRot { .. } | Self::HeadRot { .. } => Span::ZERO,
            Self::Wipe { down } => *down,
            Self::Rollback { age, down } => *age + *down,
        }
    }

    /// Whether its node may not know any more what it had promised.
    pub fn may_cost_a_node(&self) -> bool {
        match self {
            Self::SyncError { .. } | Self::Broken { .. } | Self::Full { .. } | Self::TwinRot { .. } => false,
            Self::SectorError { place, .. } | Self::BitRot { place, .. } => match place {
                Place::Any | Place::Identity | Place::Wal => true,
                Place::Entries | Place::Forks | Place::Log | Place::LastChunk | Place::Checksums | Place::Compacted => {
                    false
                }
            },
            Self::HeadRot { .. }
            | Self::LateSyncError { .. }
            | Self::MisdirectedWrite { .. }
            | Self::MisdirectedRead { .. }
            | Self::PhantomWrite { .. }
            | Self::StaleRead { .. }
            | Self::Wipe { .. }
            | Self::Rollback { .. } => true,
        }
    }
}
