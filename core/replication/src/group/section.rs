//! Saves a group as a checkpoint section, and starts a group from one.
//!
//! A section holds all unapplied entries with their payloads, and the locations of the newest applied entries, which a
//! lagging member may need after a restart. The caller adds the state machine.

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_base::ids::{FeatureLevel, FileSequence, LogIndex, ReplicaId, Term, WriteNumber};
use kauri_log::{
    checkpoint::{FoundSection, GroupSection, MachineImage, Quarantine, SectionEntry, SectionPayload},
    record::{EntryFile, EntryKind, EntryLocation},
    wal::entry_crc,
};

use super::{
    Group, GroupStart, HardState, History, LogView, Membership, MembershipDecodeError, Payload, ReplicationState,
    StartError,
};

/// Applied entries per group whose locations a checkpoint keeps, for followers that are slightly behind.
const CHECKPOINT_LOCATED_ENTRIES_MAX: u64 = 4096;

/// The parts of a section that the group's caller supplies.
#[derive(Clone, Debug)]
pub struct SectionParts {
    pub level: FeatureLevel,
    pub creation: Bytes,
    pub image: MachineImage,
    pub log: Option<Vec<Bytes>>,
    pub quarantine: Option<Quarantine>,
}

/// An entry whose payload was stored in the checkpoint section itself.
#[derive(Clone, Debug)]
pub struct InlineEntry {
    pub index: LogIndex,
    pub term: Term,
    pub kind: EntryKind,
    pub location: EntryLocation,
    pub payload: Payload,
}

/// Why a group cannot be built from a section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SectionStartError {
    #[error(transparent)]
    Membership(#[from] MembershipDecodeError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("its history is malformed")]
    History,
    #[error("the entry {index} is not applied, and lies in {file}, which is gone")]
    Gone { index: LogIndex, file: EntryFileName },
}

/// Displays an [`EntryFile`] as a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryFileName(pub EntryFile);

impl std::fmt::Display for EntryFileName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.name().path())
    }
}

impl Group {
    /// This replica's checkpoint section. It reflects all records of the group in the WAL writes up to `write`.
    pub fn section(&self, write: WriteNumber, parts: SectionParts) -> GroupSection {
        let log = self.log();
        let located = LogIndex(self.applied.0.saturating_sub(CHECKPOINT_LOCATED_ENTRIES_MAX));
        // Applied entries normally have a disk location. If some lack one, the section starts after the last of them.
        let truncated = (located.max(log.truncated_index()).0..self.applied.0)
            .map(|index| LogIndex(index + 1))
            .filter(|index| log.location(*index).is_none())
            .last()
            .unwrap_or(located.max(log.truncated_index()));
        let entries = (truncated.0 + 1..=log.last_log_index().0).map(|index| self.section_entry(LogIndex(index)));
        let members = self.membership.members();
        GroupSection {
            level: parts.level,
            group: self.group,
            replica: self.replica,
            write,
            creation: parts.creation,
            term: self.written.term,
            vote: self.written.vote.unwrap_or(ReplicaId(0)),
            commit: self.written.commit.max(self.applied),
            applied: self.applied,
            truncated,
            truncated_term: log.log_term(truncated),
            history: log.history(truncated).encode(),
            fetched: self.fetched_origin(),
            membership: self.membership.encode().into(),
            introduced: self.known.difference(&members).copied().collect(),
            removed: self.removed.clone(),
            image: parts.image,
            log: parts.log,
            entries: entries.collect(),
            quarantine: parts.quarantine,
        }
    }

    fn section_entry(&self, index: LogIndex) -> SectionEntry {
        let log = self.log();
        let (term, kind, location) = (log.log_term(index), log.kind(index), log.location(index));
        // Most entries are applied, and their payloads are not needed.
        if let Some(location) = location.filter(|_| index <= self.applied && !log.is_faulty(index)) {
            return SectionEntry { term, kind, payload: SectionPayload::Located(location) };
        }
        let payload = match (location, log.payload(index).or_else(|| self.payload_of_repair(index).cloned())) {
            (Some(location), None) if log.is_faulty(index) => SectionPayload::Lost(location),
            (Some(location), _) if index <= self.applied => SectionPayload::Located(location),
            (Some(location), None) => SectionPayload::Located(location),
            (location, payload) => {
                let Payload { context, data } = payload.expect("an entry without a disk location is cached");
                let crc = location
                    .map_or_else(|| entry_crc(self.group, index, term, &context, &data), |location| location.crc);
                SectionPayload::Inline { context, data, crc }
            }
        };
        SectionEntry { term, kind, payload }
    }

    /// On a leader, the first entry that any member still needs, not counting members that need a snapshot.
    pub fn first_needed_by_members(&self) -> Option<LogIndex> {
        let truncated = self.log().truncated_index();
        let behind = self.progress().into_iter().filter(|member| {
            member.replica != self.replica
                && member.state != ReplicationState::Snapshot
                && member.matched >= truncated
                && member.matched < self.last_index()
        });
        behind.map(|member| member.matched.next()).min()
    }

    /// The file that holds an entry; `None` if the entry is not written yet, faulty, or not in the log.
    pub fn file_of(&self, index: LogIndex) -> Option<EntryFile> {
        self.location_of(index).map(|location| location.file)
    }

    /// Where the payload of an entry is on disk, unless it is damaged there.
    pub fn location_of(&self, index: LogIndex) -> Option<EntryLocation> {
        let log = self.log();
        let is_present = log.truncated_index() < index && index <= log.last_log_index();
        // A damaged payload is never read, so its file need not be kept.
        (is_present && !log.is_faulty(index)).then(|| log.location(index)).flatten()
    }

    /// The files that hold the entries from `first` on.
    pub fn files_from(&self, first: LogIndex) -> BTreeSet<EntryFile> {
        self.log().files_from(first)
    }

    /// Compacts the log past applied entries in released files. Unapplied entries must be stored elsewhere by now.
    pub fn release(&mut self, is_released: impl Fn(EntryFile) -> bool) {
        if let Some(index) = self.log().last_in(self.applied, is_released) {
            self.compact(index);
        }
    }
}

impl GroupStart {
    /// Restores a section. `is_here` says whether a file exists; applied entries in missing files are compacted.
    pub fn from_section(
        found: &FoundSection,
        is_here: impl Fn(EntryFile) -> bool,
    ) -> Result<(Self, Vec<InlineEntry>), SectionStartError> {
        let section = &found.section;
        let index_of = |position: usize| LogIndex(section.truncated.0 + 1 + position as u64);
        let mut truncated = section.truncated;
        for (position, entry) in section.entries.iter().enumerate() {
            let SectionPayload::Located(location) = &entry.payload else { continue };
            let index = index_of(position);
            if is_here(location.file) {
                continue;
            }
            if index > section.applied {
                return Err(SectionStartError::Gone { index, file: EntryFileName(location.file) });
            }
            truncated = index;
        }
        let history = History::decode(&section.history, section.truncated).map_err(|_| SectionStartError::History)?;
        let mut log = LogView::new(section.truncated, section.truncated_term, history);
        let mut inline = Vec::new();
        let mut placed = found.placed.iter();
        for (position, entry) in section.entries.iter().enumerate() {
            let (index, term, kind) = (index_of(position), entry.term, entry.kind);
            let location = match &entry.payload {
                SectionPayload::Located(location) => *location,
                SectionPayload::Lost(location) => {
                    log.recover_damaged(index, term, kind, *location)?;
                    continue;
                }
                SectionPayload::Inline { context, data, .. } => {
                    let location = placed.next().expect("each inline entry has a disk location").location;
                    let payload = Payload { context: context.clone(), data: data.clone() };
                    inline.push(InlineEntry { index, term, kind, location, payload });
                    location
                }
            };
            log.recover(index, term, kind, location)?;
        }
        // Compact last, because the running hash needs the entries whose files are gone.
        log.apply_to(truncated);
        log.compact(truncated);
        let start = Self {
            group: section.group,
            replica: section.replica,
            hard_state: HardState {
                term: section.term,
                vote: (section.vote != ReplicaId(0)).then_some(section.vote),
                commit: section.commit,
            },
            log,
            applied: section.applied,
            membership: Membership::decode(&section.membership)?,
            introduced: section.introduced.clone(),
            removed: section.removed.clone(),
            fetched: section.fetched,
        };
        start.check()?;
        Ok((start, inline))
    }

    /// Records the location of a repaired payload. Ignored unless it matches a faulty entry.
    pub fn fill(&mut self, index: LogIndex, term: Term, location: EntryLocation) {
        self.log.fill(index, term, location);
    }

    /// Marks the payload at this location as damaged. Ignored if the log does not hold that entry there.
    pub fn mark_damaged(&mut self, index: LogIndex, term: Term, location: EntryLocation) {
        if self.log.holds(index, term, location) && self.log.entry_bytes(index) > 0 {
            self.log.mark_faulty(index);
        }
    }

    /// Caches the payload of an unapplied entry, as it was cached before the restart.
    pub fn supply(&mut self, index: LogIndex, term: Term, payload: Payload) {
        self.log.supply(index, term, payload.detached());
    }

    /// The files that hold unapplied entries of this section. A start needs them.
    pub fn files_needed(section: &GroupSection) -> BTreeSet<EntryFile> {
        let indexes = (section.truncated.0 + 1..).map(LogIndex);
        let unapplied = section.entries.iter().zip(indexes).filter(|(_, index)| *index > section.applied);
        let files = unapplied.filter_map(|(entry, _)| match &entry.payload {
            SectionPayload::Located(location) => Some(location.file),
            SectionPayload::Inline { .. } | SectionPayload::Lost(_) => None,
        });
        files.collect()
    }

    /// The oldest WAL file that holds entries of a section.
    pub fn oldest_wal_file(section: &GroupSection) -> Option<FileSequence> {
        let files = section.entries.iter().filter_map(|entry| match &entry.payload {
            SectionPayload::Located(location) => match location.file {
                EntryFile::Wal(sequence) => Some(sequence),
                EntryFile::Checkpoint(_) => None,
            },
            SectionPayload::Inline { .. } | SectionPayload::Lost(_) => None,
        });
        files.min()
    }
}
