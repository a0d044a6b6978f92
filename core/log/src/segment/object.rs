//! The objects of tiered storage. The layout is in docs/reference/segment-format.md.
//!
//! The manifest of a partition is a tree. A *page* lists objects, an *object* lists its blocks, and a *block* is a run
//! of whole batches. All three are described by a [`Row`], which has the checksum of what it leads to.
//!
//! Invariant: bytes from the store are used only after they matched the checksum of their row. A block ends with a
//! batch, so it has one for a read from any of its offsets.

use std::ops::Range;

use bytes::Bytes;
use kauri_base::{
    codec::{self, Codec},
    ids::{GroupId, Offset},
};
use kauri_protocol::crc;

use super::{
    format::{BatchHeader, batches},
    store::{Batches, Read, ReadLimits, Selection},
};

/// The unit of reads from the store. A larger batch is a block of its own.
const BLOCK_BYTES: usize = 1 << 20;
/// A read scans at most this much of a block to find its first batch.
const SEEK_BYTES: usize = 8 << 10;
/// `KTI` and the version of the format.
const MAGIC: [u8; 4] = *b"KTI\x01";
/// The magic, the group and the number of rows.
const INDEX_HEAD_BYTES: usize = 16;
const BLOCK_ROW_BYTES: usize = 37;

record! {
    /// The batches from `start` to `end`. Empty batches are not stored, so some offsets may have no batch.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Row {
        pub start: Offset,
        pub end: Offset,
        /// Milliseconds since 1970. Negative if no record has a timestamp.
        pub max_timestamp: i64,
        /// The size of the batches.
        pub bytes: u64,
        /// Of a block's batches, or of the index of an object or a page.
        pub crc: u32,
        pub kind: RowKind,
    }

    /// `id` is random, so that no name ever gets other content.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum RowKind {
        Block = 1,
        Object { id: u64, index_bytes: u32 } = 2,
        /// `has_untimed`: one of its objects has no timestamp, and so expires by the time of its write.
        Page { id: u64, index_bytes: u32, has_untimed: bool } = 3,
    }
}

impl Row {
    /// The name of an object or a page within its partition's directory. Names sort by end offset.
    pub fn name(&self) -> String {
        match self.kind {
            RowKind::Object { id, .. } | RowKind::Page { id, .. } => format!("{:020}-{id:016x}", self.end.0),
            RowKind::Block => panic!("a block has the name of its object"),
        }
    }

    /// The end offset in a name, or in that of a temporary file which extends one.
    pub fn end_in(name: &str) -> Option<Offset> {
        name.split_once('-').filter(|(end, _)| end.len() == 20)?.0.parse().ok().map(Offset)
    }

    pub fn offsets(&self) -> Range<Offset> {
        self.start..self.end
    }

    pub fn is_page(&self) -> bool {
        matches!(self.kind, RowKind::Page { .. })
    }

    /// Where an object or a page has its index, which is its last part.
    pub fn index_range(&self) -> Range<u64> {
        match self.kind {
            RowKind::Object { index_bytes, .. } => self.bytes..self.bytes + u64::from(index_bytes),
            RowKind::Page { index_bytes, .. } => 0..index_bytes.into(),
            RowKind::Block => panic!("a block has no index"),
        }
    }

    /// The blocks of an object, or the objects of a page. `None` if `index` is damaged.
    pub fn children(&self, index: &[u8]) -> Option<Vec<Self>> {
        let rest = index.strip_prefix(&MAGIC).filter(|_| crc::of(index) == self.crc)?;
        let (_, rows) = <(GroupId, Vec<Self>)>::from_bytes(rest).ok()?;
        (rows.first()?.start == self.start && rows.last()?.end == self.end).then_some(rows)
    }

    /// The blocks in the content of an object that do not match their checksums. This row itself if the index does not.
    pub fn damaged_parts(&self, content: &[u8]) -> Vec<Self> {
        let Some((mut rest, index)) = content.split_at_checked(self.index_range().start as usize) else {
            return vec![*self];
        };
        let Some(mut children) = self.children(index) else { return vec![*self] };
        children.retain(|child| {
            child.kind == RowKind::Block
                && rest.split_off(..child.bytes as usize).is_none_or(|block| crc::of(block) != child.crc)
        });
        children
    }

    /// The blocks of an object whose row is lost, from its last bytes. Without the row's checksum, the index must fit
    /// the object's `size` and the `end` in its name. `None` for a page, and if the index is damaged.
    pub fn blocks_in_tail(tail: &[u8], size: u64, end: Offset) -> Option<Vec<Self>> {
        (INDEX_HEAD_BYTES..=tail.len()).step_by(BLOCK_ROW_BYTES).find_map(|index_bytes| {
            let rest = tail[tail.len() - index_bytes..].strip_prefix(&MAGIC)?;
            let (_, rows) = <(GroupId, Vec<Self>)>::from_bytes(rest).ok()?;
            let is_block = |row: &Self| row.kind == RowKind::Block && row.bytes > 0 && row.start < row.end;
            let fits = rows.iter().all(is_block)
                && rows.is_sorted_by(|one, next| one.end == next.start)
                && rows.last()?.end == end
                && rows.iter().try_fold(index_bytes as u64, |sum, row| sum.checked_add(row.bytes)) == Some(size);
            fits.then_some(rows)
        })
    }

    /// The row and the content of a page that lists these objects.
    pub fn page(group: GroupId, id: u64, objects: &[Self]) -> (Self, Bytes) {
        let has_untimed = objects.iter().any(|object| object.max_timestamp < 0);
        Self::parent(group, objects, |index_bytes| RowKind::Page { id, index_bytes, has_untimed })
    }

    fn parent(group: GroupId, children: &[Self], kind: impl FnOnce(u32) -> RowKind) -> (Self, Bytes) {
        assert!(children.is_sorted_by(|one, next| one.end == next.start), "the rows of an index have no gap");
        let mut index = MAGIC.to_vec();
        group.encode(&mut index);
        codec::encode_list(children.iter(), &mut index);
        let (first, last) = children.first().zip(children.last()).expect("an index has a row");
        let row = Self {
            start: first.start,
            end: last.end,
            max_timestamp: children.iter().map(|child| child.max_timestamp).fold(i64::MIN, i64::max),
            bytes: children.iter().map(|child| child.bytes).sum(),
            crc: crc::of(&index),
            kind: kind(u32::try_from(index.len()).expect("an index is below 4 GiB")),
        };
        round_trip!(&children.to_vec(), &index, |index| row.children(index));
        (row, index.into())
    }
}

/// Builds an object from whole batches, the first of which holds or follows `start`. Returns its row and its content.
pub fn build_object(group: GroupId, id: u64, start: Offset, data: Bytes) -> (Row, Vec<Bytes>) {
    let mut blocks: Vec<Row> = Vec::new();
    for batch in batches(&data) {
        let (position, header) = batch.expect("a log returns verified batches");
        let bytes = &data[position..position + header.bytes];
        if blocks.last().is_none_or(|last| last.bytes as usize + bytes.len() > limit!(TierBlock, BLOCK_BYTES)) {
            let start = blocks.last().map_or(start, |last| last.end);
            blocks.push(Row { start, end: start, max_timestamp: i64::MIN, bytes: 0, crc: 0, kind: RowKind::Block });
        }
        let block = blocks.last_mut().expect("a block was begun");
        block.end = header.next_offset;
        block.max_timestamp = block.max_timestamp.max(header.max_timestamp);
        block.bytes += bytes.len() as u64;
        block.crc = crc::append(block.crc, bytes);
    }
    let (row, index) = Row::parent(group, &blocks, |index_bytes| RowKind::Object { id, index_bytes });
    assert_eq!(row.bytes, data.len() as u64, "an object holds whole batches");
    (row, vec![data, index])
}

/// A verified block in memory.
#[derive(Debug)]
pub struct Block {
    bytes: Bytes,
    /// The base offset and position of one batch in every [`SEEK_BYTES`].
    marks: Vec<(Offset, usize)>,
}

impl Block {
    /// `None` if `bytes` are damaged.
    pub fn new(row: &Row, bytes: Bytes) -> Option<Self> {
        if bytes.len() as u64 != row.bytes || crc::of(&bytes) != row.crc {
            return None;
        }
        let mut marks: Vec<(Offset, usize)> = Vec::new();
        for batch in batches(&bytes) {
            let (position, header) = batch.ok()?;
            if marks.last().is_none_or(|(_, last)| position >= last + SEEK_BYTES) {
                marks.push((header.base_offset, position));
            }
        }
        Some(Self { bytes, marks })
    }

    /// The batches that a read gets from this block. They are not copied.
    pub fn read(&self, Read { from, upper, max_bytes, at_least_one }: Read) -> Batches {
        let mut selection = Selection::new(ReadLimits { upper, max_bytes, at_least_one, skips_fillers: false });
        let wanted = self.batches_from(from).take_while(|(_, header)| selection.wants(header));
        let ranges = wanted.map(|(position, header)| position..position + header.bytes);
        if let Some(range) = ranges.reduce(|first, next| first.start..next.end) {
            selection.take(self.bytes.slice(range));
            selection.hold(self.bytes.len());
        }
        selection.finish()
    }

    /// The first batch from `from` on whose largest timestamp is at least `timestamp`.
    pub fn find(&self, from: Offset, timestamp: i64) -> Option<Batches> {
        let (_, header) = self.batches_from(from).find(|(_, header)| header.max_timestamp >= timestamp)?;
        Some(self.read(Read { from: header.base_offset, upper: header.next_offset, max_bytes: 0, at_least_one: true }))
    }

    fn batches_from(&self, from: Offset) -> impl Iterator<Item = (usize, BatchHeader)> {
        let passed = &self.marks[..self.marks.partition_point(|(offset, _)| *offset <= from)];
        let start = passed.last().map_or(0, |(_, position)| *position);
        let all = batches(&self.bytes[start..]).flatten().map(move |(position, header)| (start + position, header));
        all.skip_while(move |(_, header)| header.next_offset <= from)
    }
}

#[cfg(test)]
mod tests {
    use kauri_protocol::records::{BatchBuilder, BatchView, Compression, Producer};
    use proptest::prelude::*;

    use super::*;

    /// A batch of one record, whose timestamp is ten times its offset.
    fn batch(offset: i64, value_bytes: usize) -> Bytes {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(10 * offset, None, Some(&vec![7; value_bytes]), &[]).unwrap();
        BatchView::new(builder.build(Producer::default()).unwrap()).unwrap().patched(offset, 1, None).to_bytes()
    }

    #[test]
    fn golden_bytes() {
        let (row, content) = build_object(GroupId(9), 0xab, Offset(3), batch(4, 1));
        assert_eq!((row.name().as_str(), row.index_range()), ("00000000000000000005-00000000000000ab", 69..122));
        assert_eq!(Row::end_in(&format!("{}.7.tmp", row.name())), Some(Offset(5)));
        let hex: String = content[1].iter().map(|byte| format!("{byte:02x}")).collect();
        let fields = ["4b544901", "0000000000000009", "00000001", "0000000000000003", "0000000000000005"];
        let crc = crc32c::crc32c(&content[0]);
        assert_eq!(hex, format!("{}00000000000000280000000000000045{crc:08x}01", fields.concat()));
    }

    #[test]
    fn a_flipped_bit_or_a_missing_byte_is_refused() {
        let (row, content) = build_object(GroupId(9), 1, Offset(0), batch(0, 10));
        let block = row.children(&content[1]).unwrap()[0];
        let damaged = |bytes: &Bytes| {
            let flipped = |at| Bytes::from_iter(bytes.iter().enumerate().map(|(n, byte)| byte ^ u8::from(n == at)));
            Vec::from_iter((0..bytes.len()).flat_map(|at| [flipped(at), bytes.slice(..at)]))
        };
        assert!(damaged(&content[0]).into_iter().all(|bytes| Block::new(&block, bytes).is_none()));
        assert!(damaged(&content[1]).iter().all(|index| row.children(index).is_none()));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn every_offset_leads_to_its_batch_or_the_next_one(
            steps in proptest::collection::vec((1..4i64, prop_oneof![9 => 0..9_000usize, 1 => 0..1_200_000usize]), 1..30),
        ) {
            let offsets = steps.iter().scan(0, |offset, (gap, _)| { *offset += gap; Some(*offset) });
            let all = Vec::from_iter(offsets.zip(&steps).map(|(offset, (_, bytes))| (offset, batch(offset, *bytes))));
            let data = Bytes::from(Vec::from_iter(all.iter().map(|(_, bytes)| &bytes[..])).concat());
            let (row, content) = build_object(GroupId(1), 1, Offset(0), data.clone());
            let mut rest = data;
            for row in row.children(&content[1]).unwrap() {
                let block = Block::new(&row, rest.split_to(row.bytes as usize)).unwrap();
                for from in (row.start.0..row.end.0).map(Offset) {
                    let (_, expected) = all.iter().find(|(offset, _)| *offset >= from.0).unwrap();
                    let read = block.read(Read { from, upper: row.end, max_bytes: 1, at_least_one: true });
                    prop_assert!(read.slices == [expected.clone()]);
                    prop_assert!(block.find(row.start, 10 * from.0) == Some(read));
                }
            }
            prop_assert!(rest.is_empty());
        }
    }
}
