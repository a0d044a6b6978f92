//! Writes whole pages past the page cache, and decides for which files.
//!
//! Filling fresh pages of the cache costs the kernel several times as much as the write itself. The WAL is hardly ever
//! read, and neither are the segments of most followers. Only a partition that serves consumers on this node is written
//! through the cache, so that a consumer which falls behind does not wait for the device.
//!
//! Invariant: a direct write is no more durable than any other before its sync. The kernel keeps the cache consistent
//! with it, so reads need no care. A file system that refuses direct writes gets ordinary ones.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::File,
    io::{self, IoSlice},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use kauri_core::{
    ids::GroupId,
    io::{FileName, SegmentFile},
};

use super::lost_page::PAGE;
use crate::os;

/// The size of a thread's buffer, and so of one system call.
const BUFFER_BYTES: usize = 1 << 20;
/// A segment write below this size goes through the cache. Its partial last page would make it two device writes.
const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// How long a partition is written through the cache after its last mention in `Effects::served`.
const CACHED_FOR: Duration = Duration::from_secs(600);

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug, Default)]
pub(super) struct DirectIo {
    is_refused: AtomicBool,
    /// When each partition was last in `Effects::served`.
    served: Mutex<BTreeMap<GroupId, Instant>>,
}

impl DirectIo {
    pub(super) fn served(&self, now: Instant, group: GroupId) {
        let mut served = self.served.lock().unwrap_or_else(PoisonError::into_inner);
        if served.insert(group, now).is_none() && served.len().is_power_of_two() {
            served.retain(|_, at| now.duration_since(*at) < CACHED_FOR);
        }
    }

    /// Whether a write of `bytes` at `offset` should bypass the cache.
    pub(super) fn should_use(&self, now: Instant, file: FileName, offset: u64, bytes: u64) -> bool {
        let is_wanted = match file {
            FileName::Wal(_) => bytes >= PAGE,
            FileName::Segment { group, kind: SegmentFile::Log, .. } => {
                let served = self.served.lock().unwrap_or_else(PoisonError::into_inner);
                bytes >= SEGMENT_BYTES_MIN && served.get(&group).is_none_or(|at| now.duration_since(*at) >= CACHED_FOR)
            }
            FileName::Segment { kind: SegmentFile::Checksums | SegmentFile::References, .. }
            | FileName::Identity
            | FileName::IdentityNew
            | FileName::Reserve
            | FileName::Checkpoint(_)
            | FileName::Image { .. }
            | FileName::Compacted { .. }
            | FileName::Diverged(_) => false,
        };
        is_wanted && offset.is_multiple_of(PAGE) && !self.is_refused()
    }

    pub(super) fn is_refused(&self) -> bool {
        self.is_refused.load(Relaxed)
    }

    /// Turns a file system's refusal into `None`, and makes all later writes ordinary ones.
    pub(super) fn unless_refused<T>(&self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
                self.is_refused.store(true, Relaxed);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Writes whole pages from the front of `slices` to a file from [`os::open_direct`]. Returns how many bytes
    /// it wrote; the caller writes the rest.
    pub(super) fn write(&self, file: &File, offset: u64, slices: &[Bytes]) -> io::Result<usize> {
        let page = PAGE as usize;
        let total = slices.iter().map(Bytes::len).sum::<usize>() / page * page;
        let (mut slices, mut rest) = (slices.iter(), &[][..]);
        BUFFER.with_borrow_mut(|buffer| {
            buffer.resize(BUFFER_BYTES + page, 0);
            let aligned = buffer.as_ptr().addr().wrapping_neg() % page;
            let mut written = 0;
            while written < total {
                let chunk = &mut buffer[aligned..][..BUFFER_BYTES.min(total - written)];
                let mut filled = 0;
                while filled < chunk.len() {
                    if rest.is_empty() {
                        rest = &slices.next().expect("the slices hold all bytes of the write")[..];
                    }
                    let (now, later) = rest.split_at(rest.len().min(chunk.len() - filled));
                    chunk[filled..][..now.len()].copy_from_slice(now);
                    (filled, rest) = (filled + now.len(), later);
                }
                let result = os::write_vectored_at(file, &[IoSlice::new(chunk)], offset + written as u64);
                let count = self.unless_refused(result)?.unwrap_or(0);
                written += count / page * page;
                if count < chunk.len() {
                    break;
                }
            }
            Ok(written)
        })
    }
}

#[cfg(test)]
mod tests {
    use kauri_core::ids::{FileSequence, Offset};

    use super::*;

    const WAL: FileName = FileName::Wal(FileSequence(1));

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the cache follows real instants")]
    fn only_segments_that_serve_consumers_go_through_the_cache() {
        let (direct, now) = (DirectIo::default(), Instant::now());
        let segment = |group| FileName::Segment { group: GroupId(group), base: Offset(0), kind: SegmentFile::Log };
        direct.served(now, GroupId(1));
        assert!(!direct.should_use(now, segment(1), 0, 1 << 20));
        assert!(direct.should_use(now, segment(2), 0, 1 << 20) && direct.should_use(now, WAL, PAGE, PAGE));
        assert!(direct.should_use(now + CACHED_FOR, segment(1), 0, 1 << 20), "no consumer has read it recently");
        assert!(!direct.should_use(now, segment(2), 7, 1 << 20), "the write is not aligned");
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the cache follows real instants")]
    fn a_refusal_ends_direct_writes_and_other_errors_do_not() {
        let (direct, now) = (DirectIo::default(), Instant::now());
        let fails = |errno: os::Errno| direct.unless_refused::<()>(Err(errno.into()));
        assert!(fails(os::Errno::NOSPC).is_err() && fails(os::Errno::IO).is_err());
        assert!(direct.should_use(now, WAL, 0, PAGE));
        assert_eq!(fails(os::Errno::INVAL).unwrap(), None);
        assert!(!direct.should_use(now, WAL, 0, PAGE));
    }
}
