//! The objects that hold a partition's records in tiered storage, and the offset from which replicas keep records.
//!
//! Invariant: the rows have no gap, and cover everything from the kept start to the local start. A row below the local
//! start never changes, except that a page takes the place of several.

use std::collections::VecDeque;

use kauri_base::ids::Offset;
use kauri_log::segment::{Row, RowKind};

record! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Manifest where Self::check {
        /// Pages, then objects. Each ends after the kept start.
        rows: VecDeque<Row>,
        /// The end of the last object that was ever added, or 0.
        end: Offset,
        /// The end of an object, or 0.
        local_start: Offset,
    }
}

impl Manifest {
    /// The oldest first.
    pub fn rows(&self) -> &VecDeque<Row> {
        &self.rows
    }

    /// The rows that end after `offset`.
    pub fn rows_after(&self, offset: Offset) -> impl DoubleEndedIterator<Item = &Row> {
        self.rows.range(self.rows.partition_point(|row| row.end <= offset)..)
    }

    /// Whether the partition has ever had an object.
    pub fn is_used(&self) -> bool {
        self.end > Offset(0)
    }

    /// The size of the batches in all rows.
    pub fn bytes(&self) -> u64 {
        self.rows.iter().map(|row| row.bytes).sum()
    }

    /// The objects that only the store holds and no page lists yet, the oldest first.
    pub fn unpaged(&self) -> impl Iterator<Item = &Row> {
        self.rows.range(self.pages()..).take_while(|row| row.end <= self.local_start)
    }

    pub(super) fn end(&self) -> Offset {
        self.end
    }

    pub(super) fn local_start(&self) -> Offset {
        self.local_start
    }

    /// Whether `object` continues the manifest, or can replace an object whose records are all still local.
    pub(super) fn accepts(&self, object: &Row, kept_start: Offset) -> bool {
        let begins_at = |start: Offset| object.start == start || start.max(object.start) <= kept_start;
        let fits = match self.rows_after(object.end.plus(-1)).next() {
            Some(old) => old.end == object.end && old != object && begins_at(old.start),
            None => begins_at(self.end),
        };
        fits && matches!(object.kind, RowKind::Object { .. })
            && object.end > object.start.max(kept_start).max(self.local_start)
    }

    /// Requires [`Self::accepts`].
    pub(super) fn add_object(&mut self, object: Row) {
        let position = self.rows.partition_point(|row| row.end < object.end);
        match self.rows.get_mut(position) {
            Some(old) => *old = object,
            None => self.rows.push_back(object),
        }
        self.end = self.end.max(object.end);
    }

    /// Puts a page in place of its objects, if they are still the oldest.
    pub(super) fn add_page(&mut self, page: Row) {
        let (first, count) = (self.pages(), self.unpaged().position(|row| row.end == page.end));
        if let Some(count) = count.filter(|_| page.is_page() && self.rows[first].start == page.start) {
            sometimes!(PageAdded);
            self.rows.drain(first..first + count);
            self.rows[first] = page;
        }
    }

    /// Takes only the end of a row: a lost object that is partly local could not be uploaded again.
    pub(super) fn advance_local_start(&mut self, to: Offset) {
        if self.rows.binary_search_by_key(&to, |row| row.end).is_ok() {
            sometimes!(LocalStartAdvanced);
            self.local_start = self.local_start.max(to);
        }
    }

    pub(super) fn forget_before(&mut self, kept_start: Offset) {
        self.rows.drain(..self.rows.partition_point(|row| row.end <= kept_start));
    }

    fn pages(&self) -> usize {
        self.rows.partition_point(Row::is_page)
    }

    fn check(&self) -> Result<(), &'static str> {
        let is_valid = self.rows.iter().all(|row| row.start < row.end && row.kind != RowKind::Block)
            && self.rows.iter().is_sorted_by(|one, next| one.end == next.start && one.is_page() >= next.is_page())
            && self.rows.back().is_none_or(|last| last.end == self.end)
            && self.local_start <= self.end;
        if is_valid { Ok(()) } else { Err("the manifest of a partition") }
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::{codec::Codec, ids::GroupId};
    use proptest::prelude::*;

    use super::*;

    fn object(start: i64, end: i64, id: u64) -> Row {
        let kind = RowKind::Object { id, index_bytes: 645 };
        Row { start: Offset(start), end: Offset(end), max_timestamp: end, bytes: 16 << 20, crc: 0, kind }
    }

    #[test]
    fn a_hundred_tebibytes_in_a_thousand_partitions_take_under_16_mib() {
        let mut manifest = Manifest::default();
        let objects = (100i64 << 40) / 1000 / (16 << 20);
        let mut largest = 0;
        for number in 0..objects {
            manifest.add_object(object(number, number + 1, 0));
            // One GiB is local.
            manifest.advance_local_start(Offset(number - 63));
            let oldest = Vec::from_iter(manifest.unpaged().copied());
            if oldest.len() == 128 {
                largest = manifest.to_bytes().len();
                manifest.add_page(Row::page(GroupId(1), 0, &oldest).0);
            }
        }
        assert_eq!(manifest.bytes(), objects.unsigned_abs() * (16 << 20));
        assert!((1..16 << 20).contains(&(1000 * largest)), "{largest} bytes for each partition");
    }

    proptest! {
        #[test]
        fn no_sequence_of_commands_leaves_an_offset_without_a_copy(
            steps in proptest::collection::vec((0..8u8, 0..12i64, 1..5i64), 0..200),
        ) {
            let (mut manifest, mut kept_start) = (Manifest::default(), Offset(0));
            for ((kind, start, length), id) in steps.into_iter().zip(0..) {
                let (start, before) = (kept_start.0 + start - 2, manifest.clone());
                let row = object(start, start + length, id);
                match kind {
                    0 => kept_start = kept_start.plus(1),
                    1 => manifest.advance_local_start(row.end),
                    2 => manifest.add_page(Row::page(GroupId(1), id, &[row]).0),
                    _ if manifest.accepts(&row, kept_start) => {
                        manifest.add_object(row);
                        prop_assert!(before.unpaged().eq(manifest.unpaged()), "a remote object is never replaced");
                    }
                    _ => {}
                }
                manifest.forget_before(kept_start);
                prop_assert_eq!(manifest.check(), Ok(()));
                let covered = manifest.rows.front().map_or(kept_start..kept_start, |first| first.start..manifest.end);
                prop_assert!(covered.start <= kept_start && manifest.local_start <= covered.end, "{manifest:?}");
            }
        }
    }
}
