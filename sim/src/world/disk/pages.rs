//! The content of a file, as pages that several versions of the file share.
//!
//! Invariant: a page that was never written, or was truncated, reads as zeros and takes no memory.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

/// Bytes of a page: the unit of sharing, not of atomicity (that is the disk's sector).
pub(super) const PAGE_BYTES: usize = 4096;

/// Zeros at the end of a page are left out in units of this size.
const LINE_BYTES: usize = 64;

/// A page without its trailing zeros. This saves memory: most WAL writes are a few hundred bytes, padded to a page.
type Page = [u8];

/// Serves all-zero reads up to this size without copying.
static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

#[derive(Clone, Debug, Default)]
pub(super) struct Pages {
    pages: Vec<Option<Arc<Page>>>,
    size: u64,
}

/// The page index of a position, and the offset within that page.
fn locate(position: u64) -> (usize, usize) {
    let page = usize::try_from(position / PAGE_BYTES as u64).expect("simulated files fit into memory");
    (page, usize::try_from(position % PAGE_BYTES as u64).expect("a page offset fits into usize"))
}

impl Pages {
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    pub(super) fn resize(&mut self, size: u64) {
        if size < self.size {
            let (page, within) = locate(size);
            self.pages.truncate(page + usize::from(within > 0));
            // Zero the truncated bytes, so that a later extension reads zeros.
            if within > 0 && self.page(page).is_some() {
                self.change(page, |content| content[within..].fill(0));
            }
        }
        self.size = size;
    }

    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) {
        self.write_all(offset, std::iter::once(bytes));
    }

    /// Writes the slices one after the other, and replaces each page only once.
    pub(super) fn write_all<'a>(&mut self, offset: u64, slices: impl Iterator<Item = &'a [u8]>) {
        let mut slices = slices.filter(|slice| !slice.is_empty());
        let (mut next, mut position) = (slices.next(), offset);
        while next.is_some() {
            let (page, within) = locate(position);
            self.change(page, |content| {
                let mut room = &mut content[within..];
                while let Some(bytes) = next.filter(|_| !room.is_empty()) {
                    let (taken, rest) = bytes.split_at(bytes.len().min(room.len()));
                    room[..taken.len()].copy_from_slice(taken);
                    room = &mut room[taken.len()..];
                    position += taken.len() as u64;
                    next = if rest.is_empty() { slices.next() } else { Some(rest) };
                }
            });
        }
        self.size = self.size.max(position);
    }

    /// Replaces a page by a changed copy.
    fn change(&mut self, page: usize, change: impl FnOnce(&mut [u8; PAGE_BYTES])) {
        if self.pages.len() <= page {
            self.pages.resize(page + 1, None);
        }
        let mut content = [0; PAGE_BYTES];
        if let Some(old) = &self.pages[page] {
            content[..old.len()].copy_from_slice(old);
        }
        change(&mut content);
        let is_used = |line: &[u8; LINE_BYTES]| line.iter().fold(0, |bits, byte| bits | byte) != 0;
        let lines = content.as_chunks().0.iter().rposition(is_used).map_or(0, |last| last + 1);
        self.pages[page] = Some(content[..lines * LINE_BYTES].into());
    }

    pub(super) fn zero(&mut self, offset: u64, length: u64) {
        let end = offset + length;
        let mut position = offset;
        while position < end {
            let (page, within) = locate(position);
            let taken = (PAGE_BYTES - within).min(usize::try_from(end - position).unwrap_or(PAGE_BYTES));
            match self.pages.get_mut(page) {
                None => break,
                Some(slot) if taken == PAGE_BYTES => *slot = None,
                Some(None) => {}
                Some(Some(_)) => self.change(page, |content| content[within..within + taken].fill(0)),
            }
            position += taken as u64;
        }
        self.size = self.size.max(end);
    }

    /// The first page from this position on that was ever written, as SEEK_DATA of lseek(2) finds it.
    pub(super) fn seek_data(&self, position: u64) -> Option<u64> {
        let (first, within) = locate(position);
        let found = self.pages.get(first..)?.iter().position(Option::is_some)?;
        Some(if found == 0 { position } else { position - within as u64 + (found * PAGE_BYTES) as u64 })
    }

    /// The bytes of the whole pages within a range that were never written, also beyond the end of the file.
    pub(super) fn hole_bytes(&self, start: u64, end: u64) -> u64 {
        let (first, _) = locate(start.next_multiple_of(PAGE_BYTES as u64));
        let (after, _) = locate(end);
        ((first..after).filter(|page| self.page(*page).is_none()).count() * PAGE_BYTES) as u64
    }

    /// The length of the prefix whose pages are shared with `other`; `u64::MAX` if all are.
    pub(super) fn same_until(&self, other: &Self) -> u64 {
        let is_same = |page: usize| match (self.page(page), other.page(page)) {
            (None, None) => true,
            (Some(own), Some(other)) => Arc::ptr_eq(own, other),
            (Some(_), None) | (None, Some(_)) => false,
        };
        let page = (0..self.pages.len().max(other.pages.len())).find(|page| !is_same(*page));
        let size = if self.size == other.size { u64::MAX } else { self.size.min(other.size) };
        page.map_or(u64::MAX, |page| (page * PAGE_BYTES) as u64).min(size)
    }

    fn page(&self, page: usize) -> Option<&Arc<Page>> {
        self.pages.get(page)?.as_ref()
    }

    /// Shares the pages of `from` that overlap a range.
    pub(super) fn share(&mut self, from: &Self, offset: u64, length: u64) {
        if length == 0 {
            return;
        }
        let (first, _) = locate(offset);
        let (last, _) = locate(offset + length - 1);
        for page in first..=last {
            let content = from.pages.get(page).cloned().flatten();
            if page < self.pages.len() {
                self.pages[page] = content;
            } else if content.is_some() {
                self.pages.resize(page + 1, None);
                self.pages[page] = content;
            }
        }
    }

    /// Up to `length` bytes; fewer only at the end of the file.
    pub(super) fn read(&self, offset: u64, length: usize) -> Bytes {
        self.read_into(BytesMut::new(), offset, length)
    }

    /// Like `read`, but reuses `buffer`.
    pub(super) fn read_into(&self, buffer: BytesMut, offset: u64, length: usize) -> Bytes {
        let end = self.size.min(offset.saturating_add(length as u64));
        if end <= offset {
            return Bytes::new();
        }
        let length = usize::try_from(end - offset).expect("the length of a read fits into usize");
        let (first, _) = locate(offset);
        let (last, _) = locate(end - 1);
        let pages = &self.pages[first.min(self.pages.len())..(last + 1).min(self.pages.len())];
        // Fast path: most of a preallocated WAL is zeros, and recovery reads all of it.
        if length <= ZEROS.len() && pages.iter().all(Option::is_none) {
            return Bytes::from_static(&ZEROS[..length]);
        }
        // Growing the buffer would copy its old content.
        let mut bytes = if buffer.capacity() < length { BytesMut::with_capacity(length) } else { buffer };
        bytes.clear();
        let mut position = offset;
        while position < end {
            let (page, within) = locate(position);
            let taken = (PAGE_BYTES - within).min(usize::try_from(end - position).unwrap_or(PAGE_BYTES));
            let stored = self.page(page).and_then(|content| content.get(within..)).unwrap_or_default();
            let filled = bytes.len() + taken;
            bytes.extend_from_slice(&stored[..stored.len().min(taken)]);
            bytes.resize(filled, 0);
            position += taken as u64;
        }
        bytes.freeze()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Change {
        Write(u64, Vec<u8>),
        Zero(u64, u64),
        Resize(u64),
    }

    fn change() -> impl Strategy<Value = Change> {
        prop_oneof![
            (0..12_000u64, proptest::collection::vec(1..=255u8, 1..9_000)).prop_map(|(at, b)| Change::Write(at, b)),
            (0..12_000u64, 1..12_000u64).prop_map(|(at, length)| Change::Zero(at, length)),
            (0..20_000u64).prop_map(Change::Resize),
        ]
    }

    #[test]
    fn seeking_data_skips_holes() {
        let mut pages = Pages::default();
        pages.write(5 * 4_096 + 10, b"x");
        pages.resize(9 * 4_096);
        let positions = [0, 4_095, 5 * 4_096, 5 * 4_096 + 17, 6 * 4_096, 20 * 4_096].map(|from| pages.seek_data(from));
        assert_eq!(positions, [Some(20_480), Some(20_480), Some(20_480), Some(20_497), None, None]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kauri_core::testing::cases(256)))]

        #[test]
        fn pages_behave_like_a_plain_vector(changes in proptest::collection::vec(change(), 1..12)) {
            let mut pages = Pages::default();
            let mut plain: Vec<u8> = Vec::new();
            for change in changes {
                let before = pages.clone();
                let untouched = before.read(0, usize::MAX);
                match change {
                    Change::Write(at, bytes) => {
                        pages.write(at, &bytes);
                        let (at, end) = (at as usize, at as usize + bytes.len());
                        plain.resize(plain.len().max(end), 0);
                        plain[at..end].copy_from_slice(&bytes);
                    }
                    Change::Zero(at, length) => {
                        pages.zero(at, length);
                        let (at, end) = (at as usize, (at + length) as usize);
                        plain.resize(plain.len().max(end), 0);
                        plain[at..end].fill(0);
                    }
                    Change::Resize(size) => {
                        pages.resize(size);
                        plain.resize(size as usize, 0);
                    }
                }
                prop_assert_eq!(&pages.read(0, usize::MAX)[..], &plain[..]);
                prop_assert_eq!(before.read(0, usize::MAX), untouched, "an older version keeps its pages");
            }
            prop_assert_eq!(pages.read(5, 4_100), pages.read(0, usize::MAX).slice(5.min(plain.len())..4_105.min(plain.len()).max(5.min(plain.len()))));
        }
    }
}
