//! Disk faults other than slowness: failed syncs, full disks, media damage and silent errors.
//!
//! Invariant: each fault is self-contained. `draw` seeds its choice of target, so removing one fault from a plan does
//! not change the random choices of the others.

use kauri_core::io::{FileName, SegmentFile};

use super::{
    fault::DOWN,
    limits::{DAMAGED_MAX, DISK_BYTES_MAX},
    line::{named_enum, plan_entries},
};
use crate::time::Span;

named_enum! {
    /// Which files a fault may hit.
    pub enum DiskRegion {
        Any = "any",
        Identity = "identity",
        Wal = "wal",
        /// Only the payloads of WAL entries.
        Entries = "entries",
        /// Like [`DiskRegion::Entries`], but only entries that conflict with another node's log.
        Forks = "forks",
        /// The header of one recent WAL write, which the next write can restore.
        Headers = "headers",
        /// Record batches in segments.
        Log = "log",
        /// Record batches in the last finished chunk of a segment, which usually stays unchanged until the next append.
        LastChunk = "last-chunk",
        /// The checksum files of segments.
        Checksums = "checksums",
        /// Compacted files.
        Compacted = "compacted",
    }
}

plan_entries! {
    /// One fault of one disk.
    pub enum DiskFault {
        /// The next sync with unsynced data fails. The data is marked clean: it stays in the page cache but reaches the
        /// disk only in part, if at all. The following sync succeeds.
        SyncError = "sync-error" { within: Span, draw: u64 = Default(0) },
        /// Like `SyncError`, but the sync that drops the data reports success, and the next sync of any file fails.
        LateSyncError = "late-sync-error" { within: Span, draw: u64 = Default(0) },
        /// All writes and syncs fail; reads succeed. Each process is spared a varying number of up to `after` of them,
        /// so that the error meets different steps of its start.
        Broken = "broken-disk" { read_only: bool, after: u32 = Implied(0), lasting: Span as "for" },
        /// Files cannot grow by more than `room` bytes in all.
        Full = "full-disk" { room: u64 [0..=DISK_BYTES_MAX], lasting: Span as "for" },
        /// Sectors that cannot be read until they are written again.
        SectorError = "sector-error" { place: DiskRegion, sectors: u32 [1..=DAMAGED_MAX], draw: u64 = Default(0) },
        /// Bits that flipped.
        BitRot = "bit-rot" { place: DiskRegion, bits: u32 [1..=DAMAGED_MAX], draw: u64 = Default(0) },
        /// Bits that flipped in segments, each in a byte that is damaged on another disk, too.
        TwinRot = "twin-rot" { bits: u32 [1..=DAMAGED_MAX], draw: u64 = Default(0) },
        /// The headers of two consecutive WAL writes are damaged, so their records cannot be identified.
        HeadRot = "head-rot" { draw: u64 = Default(0) },
        /// The next write to a matching file goes to the wrong position, and the intended one keeps its old data.
        MisdirectedWrite = "misdirected-write" { place: DiskRegion, within: Span, draw: u64 = Default(0) },
        /// The next read of a matching file returns some sectors from the wrong position.
        MisdirectedRead = "misdirected-read" { place: DiskRegion, within: Span, draw: u64 = Default(0) },
        /// The next sync of a matching file succeeds without making anything durable.
        PhantomWrite = "phantom-write" { place: DiskRegion, within: Span, draw: u64 = Default(0) },
        /// The next read of a matching file returns some sectors as they were when the fault began.
        StaleRead = "stale-read" { place: DiskRegion, within: Span, draw: u64 = Default(0) },
        /// The node crashes, and its disk is empty when it starts again.
        Wipe = "wipe" { down: Span = Default(DOWN) },
        /// The disk is copied now; after `age` the node crashes, and starts again from the copy.
        Rollback = "rollback" { age: Span, down: Span = Default(DOWN) },
    }
}

impl DiskRegion {
    pub fn holds(self, file: FileName) -> bool {
        match self {
            Self::Any => true,
            Self::Identity => matches!(file, FileName::Identity | FileName::IdentityNew),
            Self::Wal | Self::Headers | Self::Entries | Self::Forks => matches!(file, FileName::Wal(_)),
            Self::Log | Self::LastChunk => matches!(file, FileName::Segment { kind: SegmentFile::Log, .. }),
            Self::Checksums => {
                matches!(file, FileName::Segment { kind: SegmentFile::Checksums | SegmentFile::References, .. })
            }
            Self::Compacted => matches!(file, FileName::Compacted { .. }),
        }
    }
}

impl DiskFault {
    /// The fault's total duration.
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

    /// Whether the node may lose votes or acknowledgements.
    pub fn may_lose_node(&self) -> bool {
        match self {
            Self::SyncError { .. } | Self::Broken { .. } | Self::Full { .. } | Self::TwinRot { .. } => false,
            Self::SectorError { place, .. } | Self::BitRot { place, .. } => match place {
                DiskRegion::Any | DiskRegion::Identity | DiskRegion::Wal | DiskRegion::Headers => true,
                DiskRegion::Entries
                | DiskRegion::Forks
                | DiskRegion::Log
                | DiskRegion::LastChunk
                | DiskRegion::Checksums
                | DiskRegion::Compacted => false,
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
