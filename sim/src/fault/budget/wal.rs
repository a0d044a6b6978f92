//! Parses a WAL from a disk's durable bytes, as `docs/reference/wal-format.md` describes it, to locate each record.
//!
//! The parser shares no code with the core, so that it cannot share its bugs. Invariant: an entry is intact only if its
//! payload is readable and matches its checksum. All other unreadable data is treated as absent.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    rc::Rc,
};

use bytes::Bytes;
use kauri_core::{
    ids::{FileSequence, GroupId, LogIndex, Term},
    io::FileName,
    log::{
        checkpoint::{GroupSection, SectionPayload},
        segment::LogImage,
    },
};

use super::checkpoint;
use crate::{
    plan::DiskRegion,
    world::disk::{Disk, snapshot::FileSnapshot},
};

const HEADER_BYTES: usize = 128;
pub(super) const BLOCK_BYTES: u64 = 4_096;

/// An entry as listed in the record directory of a WAL write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) group: GroupId,
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) crc: u32,
    context_length: u32,
    file: FileSequence,
    payload: Range<u64>,
    /// The entry's data, if this copy is in an intact checkpoint rather than in the WAL.
    in_checkpoint: Option<Bytes>,
}

/// One item of a WAL write's record directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Item {
    Entry(Entry),
    /// A repaired copy of an existing entry. It does not truncate the log.
    Fill(Entry),
    /// Any other record. `group` is `None` if it belongs to no group.
    Other {
        group: Option<GroupId>,
        what: Other,
        payload: Range<u64>,
        crc: u32,
    },
}

/// The kinds of WAL records other than entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Other {
    HardState,
    Create,
    Destroy,
    Switch,
    Quarantine,
    CheckpointDone,
    Trim,
    Fetched,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Write {
    pub(super) file: FileSequence,
    pub(super) offset: u64,
    /// The end of the write, including the padding to a whole block.
    pub(super) end: u64,
    pub(super) number: u64,
    pub(super) items: Vec<Item>,
    /// The end of the write's head: its header, its record directory and the copy of the previous write's.
    pub(super) head_end: u64,
    previous: (FileSequence, u64),
    /// Identifies the node incarnation that made this write.
    key: u64,
}

/// A cache of a node's parsed files, so that unchanged parts are not parsed again.
#[derive(Debug, Default)]
pub(super) struct ParsedFiles {
    writes: BTreeMap<FileSequence, (FileSnapshot, Vec<Rc<Write>>)>,
    checkpoints: checkpoint::ParsedCheckpoints,
}

/// The log of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Log {
    /// In write order.
    pub(super) writes: Vec<Rc<Write>>,
    /// Per group and index, all copies of the entries that were not overwritten.
    groups: BTreeMap<GroupId, BTreeMap<LogIndex, Vec<Entry>>>,
    /// Per group, the last index covered by a checkpoint or an installed snapshot.
    states: BTreeMap<GroupId, LogIndex>,
    /// The segmented-log images from checkpoints and installed snapshots, oldest first.
    images: Vec<(GroupId, Vec<Bytes>)>,
}

impl Log {
    pub(super) fn read(disk: &Disk, known: &mut ParsedFiles) -> Self {
        let mut writes: Vec<Rc<Write>> = Vec::new();
        let mut before = std::mem::take(&mut known.writes);
        let files = disk.durable_files(DiskRegion::Wal);
        for &(file, size) in &files {
            let FileName::Wal(sequence) = file else { continue };
            let (snapshot, known) =
                known.writes.entry(sequence).or_insert_with(|| before.remove(&sequence).unwrap_or_default());
            read_file(disk, sequence, size, snapshot, known);
            for write in known.iter().cloned() {
                if write.offset == 0 {
                    // A file's first write records where the log ended before. Drop all writes after that position.
                    let end = write.previous;
                    writes.retain(|before| before.file < end.0 || (before.file == end.0 && before.offset < end.1));
                    if !files.iter().any(|(file, _)| *file == FileName::Wal(end.0)) {
                        // The files before this gap are only kept for segments.
                        writes.clear();
                    }
                }
                writes.push(write);
            }
        }
        // Blocks of a previous incarnation may show up in a new file.
        let key = writes.last().map(|write| write.key);
        writes.retain(|write| Some(write.key) == key);
        // No later write confirms the last one, so it counts only if complete. A full disk may have cut it short.
        writes.pop_if(|write| !write.is_whole(disk));
        let mut log = Self { writes, ..Self::default() };
        let mut sections = checkpoint::sections(disk, &log.finished(disk), &mut known.checkpoints);
        let writes = std::mem::take(&mut log.writes);
        for write in &writes {
            let later = sections.split_off(&write.number);
            sections.into_values().flatten().for_each(|section| log.take_section(&section));
            sections = later;
            write.items.iter().for_each(|item| log.take_item(disk, write.file, item));
        }
        sections.into_values().flatten().for_each(|section| log.take_section(&section));
        log.writes = writes;
        log
    }

    /// The numbers of the checkpoints that the log says are finished.
    fn finished(&self, disk: &Disk) -> BTreeSet<u64> {
        let items = self.writes.iter().flat_map(|write| write.items.iter().map(|item| (write.file, item)));
        let payloads = items.filter_map(|(file, item)| match item {
            Item::Other { what: Other::CheckpointDone, payload, .. } => read(disk, file, payload),
            Item::Entry(_) | Item::Fill(_) | Item::Other { .. } => None,
        });
        // The version takes the first byte.
        payloads.filter_map(|payload| Some(u64::from_le_bytes(*payload.get(1..)?.first_chunk()?))).collect()
    }

    fn take_item(&mut self, disk: &Disk, file: FileSequence, item: &Item) {
        match item {
            Item::Entry(entry) => {
                let entries = self.groups.entry(entry.group).or_default();
                while entries.last_key_value().is_some_and(|(last, _)| *last > entry.index) {
                    entries.pop_last();
                }
                entries.insert(entry.index, vec![entry.clone()]);
            }
            Item::Fill(entry) => {
                self.groups.entry(entry.group).or_default().entry(entry.index).or_default().push(entry.clone());
            }
            Item::Other { group: Some(group), what, payload, .. } => {
                let entries = self.groups.entry(*group).or_default();
                match what {
                    Other::Create => {
                        entries.clear();
                        self.states.insert(*group, LogIndex::TRUNCATED_AT_CREATION);
                    }
                    Other::Destroy => {
                        entries.clear();
                        self.states.remove(group);
                    }
                    Other::Switch => {
                        let state = read(disk, file, payload).and_then(|state| GroupSection::decode(&state).ok());
                        let Some((section, _)) = state else {
                            entries.clear();
                            return;
                        };
                        self.images.extend(section.log.clone().map(|image| (*group, image)));
                        // Entries after the snapshot are kept if the log holds the snapshot's last entry.
                        let is_same =
                            |copies: &Vec<Entry>| copies.iter().any(|copy| copy.term == section.truncated_term);
                        // They are also kept if this is the replica's own state, saved when its segmented log skipped
                        // ahead.
                        let log = section.log.as_ref().and_then(|log| LogImage::decode(log.concat().into()).ok());
                        let is_own = log.is_some_and(|log| log.begins_ahead());
                        let continues = is_own || entries.get(&section.applied).is_some_and(is_same);
                        let rest = entries.split_off(&LogIndex(section.applied.0 + 1));
                        *entries = if continues { rest } else { BTreeMap::new() };
                        self.states.insert(*group, section.applied);
                    }
                    Other::HardState | Other::Quarantine | Other::CheckpointDone | Other::Trim | Other::Fetched => {}
                }
            }
            Item::Other { group: None, .. } => {}
        }
    }

    fn take_section(&mut self, section: &GroupSection) {
        self.images.extend(section.log.clone().map(|image| (section.group, image)));
        let covered = self.states.entry(section.group).or_default();
        *covered = (*covered).max(section.applied);
        let entries = self.groups.entry(section.group).or_default();
        for (index, entry) in (section.truncated.0 + 1..).zip(&section.entries) {
            if let SectionPayload::Inline { context, crc, data } = &entry.payload {
                entries.entry(LogIndex(index)).or_default().push(Entry {
                    group: section.group,
                    index: LogIndex(index),
                    term: entry.term,
                    crc: *crc,
                    context_length: u32::try_from(context.len()).expect("an entry is far below 4 GiB"),
                    file: FileSequence(0),
                    payload: 0..0,
                    in_checkpoint: Some(data.clone()),
                });
            }
        }
    }

    /// The concatenated batches in each checkpoint section and installed snapshot.
    pub(super) fn image_batches(&self) -> impl Iterator<Item = Bytes> + '_ {
        self.images.iter().filter_map(|(_, image)| tail(image))
    }

    /// Whether the group can be recovered from this disk. `kauri recover` cannot use a partly transferred copy.
    pub(super) fn is_whole(&self, group: GroupId) -> bool {
        let newest = self.images.iter().rfind(|(of, _)| *of == group);
        let image = newest.and_then(|(_, image)| LogImage::decode(image.concat().into()).ok());
        self.holds_group(group) && !image.is_some_and(|image| image.is_ahead())
    }

    /// The last index of a group that a checkpoint or snapshot on the disk covers.
    pub(super) fn covered(&self, group: GroupId) -> LogIndex {
        self.states.get(&group).copied().unwrap_or_default()
    }

    /// The last index of a group on the disk, in a checkpoint, a snapshot or an entry.
    pub(super) fn end(&self, group: GroupId) -> Option<LogIndex> {
        let last = self.groups.get(&group).and_then(|entries| Some(*entries.last_key_value()?.0));
        last.max(self.states.get(&group).copied())
    }

    /// All entries in the log, including overwritten ones.
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        let written = self.writes.iter().flat_map(|write| &write.items).filter_map(|item| match item {
            Item::Entry(entry) | Item::Fill(entry) => Some(entry),
            Item::Other { .. } => None,
        });
        written.chain(self.groups.values().flat_map(BTreeMap::values).flatten())
    }

    pub(super) fn term(&self, group: GroupId, index: LogIndex) -> Option<Term> {
        self.groups.get(&group)?.get(&index)?.first().map(|entry| entry.term)
    }

    pub(super) fn last_term(&self, group: GroupId) -> Option<Term> {
        let (_, copies) = self.groups.get(&group)?.last_key_value()?;
        copies.first().map(|entry| entry.term)
    }

    /// All copies of a group's entries that no checkpoint or snapshot covers.
    pub(super) fn uncovered_entries(&self, group: GroupId) -> impl Iterator<Item = &Entry> {
        let covered = self.states.get(&group).copied().unwrap_or_default();
        let entries = self.groups.get(&group).into_iter().flatten().filter(move |(index, _)| **index > covered);
        // An older checkpoint may hold an entry that has since been overwritten.
        let newest = |copies: &Vec<Entry>| copies.last().map(|copy| copy.term);
        entries.flat_map(move |(_, copies)| copies.iter().filter(move |copy| Some(copy.term) == newest(copies)))
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }

    pub(super) fn holds_group(&self, group: GroupId) -> bool {
        self.groups.contains_key(&group)
    }

    /// Whether the entry is still in the log, and was not overwritten.
    pub(super) fn is_live(&self, entry: &Entry) -> bool {
        self.groups
            .get(&entry.group)
            .and_then(|entries| entries.get(&entry.index))
            .is_some_and(|copies| copies.iter().any(|copy| copy.term == entry.term && copy.crc == entry.crc))
    }

    /// The number of copies of the entry on this disk.
    #[cfg(test)]
    pub(super) fn copies(&self, entry: &Entry) -> usize {
        let copies = self.groups.get(&entry.group).and_then(|entries| entries.get(&entry.index));
        copies.map_or(0, |copies| copies.iter().filter(|copy| copy.term == entry.term && copy.crc == entry.crc).count())
    }

    /// Whether this disk holds an intact copy of the entry.
    pub(super) fn has_intact(&self, disk: &Disk, entry: &Entry) -> bool {
        let copies = self.groups.get(&entry.group).and_then(|entries| entries.get(&entry.index));
        copies
            .into_iter()
            .flatten()
            .any(|copy| copy.term == entry.term && copy.crc == entry.crc && copy.is_intact(disk))
    }

    /// Term and checksum of each intact copy of an entry here.
    pub(super) fn intact(&self, disk: &Disk, group: GroupId, index: LogIndex) -> impl Iterator<Item = (Term, u32)> {
        let copies = self.groups.get(&group).and_then(|entries| entries.get(&index));
        copies.into_iter().flatten().filter(|copy| copy.is_intact(disk)).map(|copy| (copy.term, copy.crc))
    }

    /// Whether a checkpoint or snapshot on the disk covers `index`.
    pub(super) fn covers_index(&self, group: GroupId, index: LogIndex) -> bool {
        self.states.get(&group).is_some_and(|covered| *covered >= index)
    }
}

impl Write {
    fn is_whole(&self, disk: &Disk) -> bool {
        self.items.iter().all(|item| match item {
            Item::Entry(entry) | Item::Fill(entry) => entry.is_intact(disk),
            Item::Other { payload, crc, .. } => {
                payload.is_empty() || read(disk, self.file, payload).is_some_and(|bytes| crc32c::crc32c(&bytes) == *crc)
            }
        })
    }
}

impl Entry {
    pub(super) fn is_intact(&self, disk: &Disk) -> bool {
        if self.in_checkpoint.is_some() {
            return true;
        }
        let length = usize::try_from(self.payload.end - self.payload.start).expect("simulated files fit into memory");
        let Some(payload) = disk.readable(FileName::Wal(self.file), self.payload.start, length) else { return false };
        let mut crc = crc32c::crc32c(&self.group.0.to_le_bytes());
        crc = crc32c::crc32c_append(crc, &self.index.0.to_le_bytes());
        crc = crc32c::crc32c_append(crc, &self.term.0.to_le_bytes());
        crc = crc32c::crc32c_append(crc, &self.context_length.to_le_bytes());
        payload.len() == length && crc32c::crc32c_append(crc, &payload) == self.crc
    }

    /// The entry's data, if it is intact.
    pub(super) fn data(&self, disk: &Disk) -> Option<Bytes> {
        if !self.is_intact(disk) {
            return None;
        }
        let from_log = || Some(read(disk, self.file, &self.payload)?.slice(self.context_length as usize..));
        self.in_checkpoint.clone().or_else(from_log)
    }

    #[cfg(test)]
    pub(super) fn file(&self) -> FileSequence {
        self.file
    }

    pub(super) fn payload(&self) -> &Range<u64> {
        &self.payload
    }
}

/// The record batches at the end of a log image. The image's header gives their total length.
fn tail(image: &[Bytes]) -> Option<Bytes> {
    const LENGTH_AT: usize = 40;
    let image = Bytes::from(image.concat());
    let length = u64::from_le_bytes(*image.get(LENGTH_AT..)?.first_chunk()?);
    let start = image.len().checked_sub(usize::try_from(length).ok()?)?;
    Some(image.slice(start..))
}

fn read(disk: &Disk, file: FileSequence, range: &Range<u64>) -> Option<Bytes> {
    let length = usize::try_from(range.end - range.start).expect("simulated files fit into memory");
    disk.readable(FileName::Wal(file), range.start, length).filter(|payload| payload.len() == length)
}

/// Updates `writes` from the part of a WAL file that has changed since `snapshot`.
fn read_file(disk: &Disk, file: FileSequence, size: u64, snapshot: &mut FileSnapshot, writes: &mut Vec<Rc<Write>>) {
    let same = disk.same_until(FileName::Wal(file), snapshot);
    if same == u64::MAX {
        return;
    }
    *snapshot = disk.snapshot(FileName::Wal(file));
    let behind = |write: &Write| write.end.max(write.offset + BLOCK_BYTES);
    writes.truncate(writes.partition_point(|write| behind(write) <= same));
    let mut at = writes.last().map_or(0, |write| behind(write));
    while at < size {
        let last = writes.last().map_or(0, |write| write.number);
        match read_write(disk, file, at).filter(|write| write.number > last) {
            Some(write) => {
                at = write.end.max(at + BLOCK_BYTES);
                writes.push(Rc::new(write));
            }
            // A damaged header hides only its own write, so keep scanning.
            None => match disk.seek_data(FileName::Wal(file), at + BLOCK_BYTES) {
                Some(data) => at = data / BLOCK_BYTES * BLOCK_BYTES,
                None => break,
            },
        }
    }
}

pub(super) fn read_write(disk: &Disk, file: FileSequence, offset: u64) -> Option<Write> {
    let header = disk.readable(FileName::Wal(file), offset, HEADER_BYTES)?;
    let u16_at = |at: usize| u16::from_le_bytes(header[at..at + 2].try_into().expect("the slice has 2 bytes"));
    let u32_at = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("the slice has 4 bytes"));
    let u64_at = |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("the slice has 8 bytes"));
    if header.len() < HEADER_BYTES || header[..8] != *b"KauriWAL" || u16_at(8) != 1 {
        return None;
    }
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..12]), &header[16..]);
    if crc != u32_at(12) || u64_at(24) != file.0 || u64_at(32) != offset {
        return None;
    }
    let own = u64::from(u32_at(80));
    let previous = u64::from(u32_at(88));
    let directory_at = offset + HEADER_BYTES as u64;
    let head_end = directory_at + own + previous;
    let end = (head_end + u64_at(96)).next_multiple_of(BLOCK_BYTES);
    let directory = disk.readable(FileName::Wal(file), directory_at, usize::try_from(own).ok()?);
    let directory = directory.filter(|bytes| bytes.len() as u64 == own && crc32c::crc32c(bytes) == u32_at(84))?;
    let items = read_directory(&directory, file, head_end);
    let previous = (FileSequence(u64_at(56)), u64_at(64));
    Some(Write { file, offset, end, number: u64_at(40), items, head_end, previous, key: u64_at(16) })
}

/// Parses items up to the first malformed one.
fn read_directory(mut bytes: &[u8], file: FileSequence, payloads_at: u64) -> Vec<Item> {
    let mut items = Vec::new();
    while let Some(item) = read_item(&mut bytes, file, payloads_at) {
        items.push(item);
    }
    items
}

fn read_item(bytes: &mut &[u8], file: FileSequence, payloads_at: u64) -> Option<Item> {
    let kind = take::<1>(bytes)?[0];
    let number = |bytes: &mut &[u8]| take(bytes).map(u64::from_le_bytes);
    let small = |bytes: &mut &[u8]| take(bytes).map(u32::from_le_bytes);
    let range = |position: u32, length: u64| {
        let start = payloads_at + u64::from(position);
        start..start + length
    };
    let blob = |bytes: &mut &[u8]| {
        let (position, length, crc) = (small(bytes)?, small(bytes)?, small(bytes)?);
        Some((range(position, u64::from(length)), crc))
    };
    let other = |group, (payload, crc), what| Some(Item::Other { group, what, payload, crc });
    let nothing = (payloads_at..payloads_at, 0);
    match kind {
        1 | 3 => {
            take::<1>(bytes)?;
            let (group, index, term) = (GroupId(number(bytes)?), LogIndex(number(bytes)?), Term(number(bytes)?));
            let (position, context_length, data_length) = (small(bytes)?, small(bytes)?, small(bytes)?);
            let crc = small(bytes)?;
            let payload = range(position, u64::from(context_length) + u64::from(data_length));
            let entry = Entry { group, index, term, crc, context_length, file, payload, in_checkpoint: None };
            Some(if kind == 1 { Item::Entry(entry) } else { Item::Fill(entry) })
        }
        2 => {
            let group = GroupId(number(bytes)?);
            take::<32>(bytes)?;
            other(Some(group), nothing, Other::HardState)
        }
        4 | 6 => {
            let group = GroupId(number(bytes)?);
            number(bytes)?;
            other(Some(group), blob(bytes)?, if kind == 4 { Other::Create } else { Other::Switch })
        }
        5 => {
            let group = GroupId(number(bytes)?);
            number(bytes)?;
            other(Some(group), nothing, Other::Destroy)
        }
        7 => {
            let group = GroupId(number(bytes)?);
            take::<16>(bytes)?;
            other(Some(group), blob(bytes)?, Other::Quarantine)
        }
        8 => other(None, blob(bytes)?, Other::CheckpointDone),
        9 => {
            let group = GroupId(number(bytes)?);
            take::<24>(bytes)?;
            other(Some(group), nothing, Other::Trim)
        }
        10 => {
            let group = GroupId(number(bytes)?);
            take::<48>(bytes)?;
            other(Some(group), nothing, Other::Fetched)
        }
        _ => None,
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*taken)
}
