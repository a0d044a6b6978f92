//! Collects records into one WAL write and lays it out.
//!
//! Invariant: payloads are never copied, and follow each other in record order without gaps.

use std::{collections::BTreeMap, mem::take};

use bytes::Bytes;
use kauri_base::{
    ids::{FileSequence, GroupId, WriteNumber},
    limits::{WAL_BLOCK_BYTES, long_run_bytes},
    time::Monotonic,
};

use super::format::{Extent, HEADER_BYTES, Header, Item, PreviousWrite, WalKey, block_end};
use crate::record::{WalEvent, WalRecord};

/// The size of an entry's item in a write's record directory.
pub const ENTRY_ITEM_BYTES: usize = 42;

static ZEROS: [u8; WAL_BLOCK_BYTES] = [0; WAL_BLOCK_BYTES];

#[derive(Debug)]
pub(super) struct PendingWrite {
    pub(super) number: WriteNumber,
    /// When the first record was seen waiting.
    pub(super) since: Option<Monotonic>,
    items: Vec<Item>,
    directory: Vec<u8>,
    payloads: Vec<Bytes>,
    payload_length: usize,
}

/// Where a write goes.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteLocation {
    pub(super) file: FileSequence,
    /// Size of the file before its first write.
    pub(super) file_bytes: u64,
    pub(super) offset: u64,
    /// The first write after startup.
    pub(super) opens: bool,
}

/// A write ready for the disk.
#[derive(Debug)]
pub(super) struct LaidOut {
    pub(super) header: Header,
    pub(super) header_crc: u32,
    pub(super) directory: Bytes,
    /// Whole blocks, header first.
    pub(super) slices: Vec<Bytes>,
}

impl PendingWrite {
    pub(super) fn new(number: WriteNumber) -> Self {
        Self { number, since: None, items: Vec::new(), directory: Vec::new(), payloads: Vec::new(), payload_length: 0 }
    }

    pub(super) fn push(&mut self, record: WalRecord) {
        let payload_pos = u32::try_from(self.payload_length).expect("a write holds less than 4 GiB");
        let item = Item::of(&record, payload_pos);
        let expected = self.bytes() + Self::cost(&record);
        item.encode(&mut self.directory);
        self.items.push(item);
        match record {
            WalRecord::Entry(entry) | WalRecord::Fill(entry) => {
                self.push_payload(entry.context);
                self.push_payload(entry.data);
            }
            WalRecord::Create { creation: payload, .. }
            | WalRecord::Switch { state: payload, .. }
            | WalRecord::Quarantine { build: payload, .. }
            | WalRecord::CheckpointDone { checkpoint: payload } => self.push_payload(payload),
            WalRecord::HardState { .. }
            | WalRecord::Destroy { .. }
            | WalRecord::Trim { .. }
            | WalRecord::Fetched { .. } => {}
        }
        assert_eq!(self.bytes(), expected, "a WAL record has its predicted size");
    }

    fn push_payload(&mut self, payload: Bytes) {
        self.payload_length += payload.len();
        if !payload.is_empty() {
            self.payloads.push(payload);
        }
    }

    /// The bytes that a record adds to [`PendingWrite::bytes`].
    pub(super) fn cost(record: &WalRecord) -> usize {
        let (item, payload) = match record {
            WalRecord::Entry(entry) | WalRecord::Fill(entry) => {
                (ENTRY_ITEM_BYTES, entry.context.len() + entry.data.len())
            }
            WalRecord::HardState { .. } => (41, 0),
            WalRecord::Create { creation: payload, .. } | WalRecord::Switch { state: payload, .. } => {
                (29, payload.len())
            }
            WalRecord::Destroy { .. } => (17, 0),
            WalRecord::Quarantine { build, .. } => (37, build.len()),
            WalRecord::CheckpointDone { checkpoint } => (13, checkpoint.len()),
            WalRecord::Trim { .. } => (33, 0),
            WalRecord::Fetched { .. } => (57, 0),
        };
        item + payload
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The size of the record directory and the payloads.
    pub(super) fn bytes(&self) -> usize {
        self.directory.len() + self.payload_length
    }

    /// The padded size of the write, including the copy of the previous write's record directory.
    pub(super) fn length_on_disk(&self, previous_directory: &Bytes) -> u64 {
        block_end((HEADER_BYTES + previous_directory.len() + self.bytes()) as u64)
    }

    /// The bytes of the groups whose entries in this write are too few for a long run.
    pub(super) fn short_run_bytes(&self, previous_directory: &Bytes) -> u64 {
        if self.payload_length < long_run_bytes() {
            return self.length_on_disk(previous_directory);
        }
        let mut runs: BTreeMap<GroupId, u64> = BTreeMap::new();
        for item in &self.items {
            if let Item::Entry(entry) = item {
                *runs.entry(entry.group).or_default() += u64::from(entry.context_length) + u64::from(entry.data_length);
            }
        }
        runs.into_values().filter(|bytes| *bytes < long_run_bytes() as u64).sum()
    }

    /// Puts the entries of each group next to each other. The records of a group keep their order, and none passes a
    /// record of another kind than entries and hard states.
    pub(super) fn sort_by_group(&mut self) {
        let mut records = Vec::with_capacity(self.items.len());
        let mut next_slice = 0;
        for item in self.items.drain(..) {
            let first_slice = next_slice;
            let mut missing = item.payload().map_or(0, |(_, length)| length);
            while missing > 0 {
                missing -= self.payloads[next_slice].len() as u64;
                next_slice += 1;
            }
            records.push((item, first_slice..next_slice));
        }
        for stretch in records.split_mut(|(item, _)| movable_group(item).is_none()) {
            stretch.sort_by_key(|(item, _)| movable_group(item));
        }

        let mut payloads = take(&mut self.payloads);
        self.directory.clear();
        self.payload_length = 0;
        for (mut item, slices) in records {
            if let Item::Entry(entry) = &mut item {
                entry.payload_pos = u32::try_from(self.payload_length).expect("a write holds less than 4 GiB");
            }
            item.encode(&mut self.directory);
            self.items.push(item);
            for payload in &mut payloads[slices] {
                self.push_payload(take(payload));
            }
        }
    }

    pub(super) fn lay_out(
        self,
        key: WalKey,
        WriteLocation { file, file_bytes, offset, opens }: WriteLocation,
        previous: PreviousWrite,
        previous_directory: &Bytes,
        events: &mut Vec<WalEvent>,
    ) -> LaidOut {
        assert_eq!(offset, block_end(offset), "a write starts on a new block");
        let length = self.length_on_disk(previous_directory);
        let header = Header {
            key,
            opens,
            file,
            offset,
            number: self.number,
            // At most one write is in flight: this one is issued after the one before was synced.
            synced: WriteNumber(self.number.0 - 1),
            previous,
            items: u32::try_from(self.items.len()).expect("a WAL write has fewer than 2^32 items"),
            directory: Extent::of(&self.directory),
            previous_directory: Extent::of(previous_directory),
            payload_length: self.payload_length as u64,
            file_bytes,
        };
        let (header_bytes, header_crc) = header.encode();
        for item in &self.items {
            if let Item::Entry(entry) | Item::Fill(entry) = item {
                let location = item.location(file, header.payload_start()).expect("entries have a location");
                events.push(WalEvent::Placed { group: entry.group, index: entry.index, term: entry.term, location });
            }
        }
        let directory = Bytes::from(self.directory);
        let mut slices = Vec::with_capacity(self.payloads.len() + 4);
        slices.push(Bytes::copy_from_slice(&header_bytes));
        slices.extend([&directory, previous_directory].into_iter().filter(|bytes| !bytes.is_empty()).cloned());
        slices.extend(self.payloads);
        let used = slices.iter().map(|slice| slice.len() as u64).sum::<u64>();
        // Zeros up to the next block: blocks are always written whole, so no stale byte survives in them.
        let padding = usize::try_from(length - used).expect("a block's size fits into usize");
        if padding > 0 {
            slices.push(Bytes::from_static(&ZEROS[..padding]));
        }
        assert_eq!(header.end(), offset + length, "the header says where the next write starts");
        LaidOut { header, header_crc, directory, slices }
    }
}

/// The group of a record that may change places with such records of other groups.
fn movable_group(item: &Item) -> Option<GroupId> {
    match item {
        Item::Entry(entry) => Some(entry.group),
        Item::HardState { group, .. } => Some(*group),
        Item::Fill(_)
        | Item::Create { .. }
        | Item::Destroy { .. }
        | Item::Switch { .. }
        | Item::Quarantine { .. }
        | Item::CheckpointDone { .. }
        | Item::Trim { .. }
        | Item::Fetched { .. } => None,
    }
}
