//! Reads checkpoints from a disk's durable bytes, as `docs/reference/checkpoint-format.md` describes them.
//!
//! Invariant: a section is returned only if the WAL marks its checkpoint as finished and all checksums of the file
//! match. Sections are decoded with the core's code, since the core compares their content across replicas anyway.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use kauri_core::{
    ids::CheckpointNumber,
    io::{Directory, FileName},
    log::checkpoint::{GroupSection, SectionPayload},
};

use crate::world::disk::{Disk, snapshot::FileSnapshot};

const HEADER_BYTES: usize = 64;
const FRAME_HEADER_BYTES: usize = 9;
const GROUP: u8 = 1;
const CLOSING: u8 = 2;

/// A cache of each checkpoint's parsed sections.
pub(super) type ParsedCheckpoints = BTreeMap<CheckpointNumber, (FileSnapshot, Vec<Rc<GroupSection>>)>;

/// The sections of all finished checkpoints, keyed by the number of the first WAL write after each section.
pub(super) fn sections(
    disk: &Disk,
    finished: &BTreeSet<u64>,
    known: &mut ParsedCheckpoints,
) -> BTreeMap<u64, Vec<Rc<GroupSection>>> {
    let mut sections: BTreeMap<u64, Vec<Rc<GroupSection>>> = BTreeMap::new();
    let mut before = std::mem::take(known);
    for (file, _) in disk.list(Directory::Checkpoints) {
        if let FileName::Checkpoint(number) = file
            && finished.last().is_some_and(|newest| number.0 <= *newest)
        {
            let (snapshot, found) = known.entry(number).or_insert_with(|| before.remove(&number).unwrap_or_default());
            if disk.same_until(file, snapshot) < u64::MAX {
                *snapshot = disk.snapshot(file);
                let bytes = disk.durable_content(file, 0, usize::MAX).unwrap_or_default();
                *found = read(&bytes).unwrap_or_default().into_iter().map(Rc::new).collect();
            }
        }
    }
    for (number, (_, found)) in known.iter().filter(|(number, _)| finished.contains(&number.0)) {
        for section in found {
            let older = known.range(..*number).filter(|(number, _)| !finished.contains(&number.0));
            let older = older.flat_map(|(_, (_, found))| found);
            sections.entry(section.write.0 + 1).or_default().push(with_older_payloads(section, older));
        }
    }
    sections
}

/// Fills in unapplied entries' payloads from older checkpoints whose completion records have left the WAL.
fn with_older_payloads<'a>(
    section: &Rc<GroupSection>,
    older: impl Iterator<Item = &'a Rc<GroupSection>>,
) -> Rc<GroupSection> {
    let mut section = section.clone();
    let (group, replica) = (section.group, section.replica);
    for old in older.filter(|old| (old.group, old.replica) == (group, replica)) {
        let unapplied = (old.truncated.0 + 1..).zip(&old.entries);
        for (index, entry) in unapplied.filter(|(_, entry)| matches!(entry.payload, SectionPayload::Inline { .. })) {
            let Some(position) = index.checked_sub(section.truncated.0 + 1).map(|position| position as usize) else {
                continue;
            };
            let own = section.entries.get(position);
            if own.is_some_and(|own| own.term == entry.term && matches!(own.payload, SectionPayload::Located(_))) {
                Rc::make_mut(&mut section).entries[position] = entry.clone();
            }
        }
    }
    section
}

/// Parses a checkpoint. `None` if it is damaged or incomplete.
fn read(bytes: &Bytes) -> Option<Vec<GroupSection>> {
    let mut sections = Vec::new();
    let mut at = HEADER_BYTES;
    loop {
        let header = bytes.get(at..at + FRAME_HEADER_BYTES)?;
        let length = u32::from_le_bytes(*header.first_chunk()?);
        let crc = u32::from_le_bytes(*header[4..].first_chunk()?);
        let kind = header[8];
        at += FRAME_HEADER_BYTES;
        let end = at.checked_add(length as usize).filter(|end| *end <= bytes.len())?;
        let body = bytes.slice(at..end);
        let seed = crc32c::crc32c_append(crc32c::crc32c(&length.to_le_bytes()), &[kind]);
        if crc32c::crc32c_append(seed, &body) != crc {
            return None;
        }
        at = end;
        match kind {
            GROUP => sections.push(GroupSection::decode(&body).ok()?.0),
            CLOSING => return (at == bytes.len()).then_some(sections),
            _ => return None,
        }
    }
}
