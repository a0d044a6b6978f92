//! The log as raft-rs reads it: always in memory, always up to date.
//!
//! Owns each entry's term, kind, size and disk location, the payloads of the newest entries, and payloads that were
//! read back. raft-rs reads terms and bounds often and accepts no errors, so these are always in memory. It needs
//! payloads only to send entries, which may wait for a disk read.
//!
//! Invariant: entries are contiguous after the truncated index, and a payload that is not in memory has a disk
//! location. Appending at an index replaces all entries from there on. A faulty payload is never read.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use kauri_base::ids::{CheckpointNumber, FileSequence, LogIndex, ReplicaId, Term};
use kauri_log::record::{EntryFile, EntryKind, EntryLocation};
use raft::{
    GetEntriesContext, RaftState, Storage, StorageError,
    prelude::{Entry, EntryType, Snapshot},
};

use super::{History, Payload, StartError, TERM_AT_CREATION, history::Hashes, term_runs::TermRuns};

/// An upper bound on an entry's size in a message, without its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 32;

#[derive(Debug)]
pub struct LogView {
    truncated: LogIndex,
    terms: TermRuns,
    hashes: Hashes,
    /// `items[i]` is the entry at `truncated + 1 + i`.
    items: VecDeque<Item>,
    /// Payloads of the newest entries: the last one belongs to the last entry.
    recent: VecDeque<Payload>,
    recent_bytes: usize,
    /// Payloads of older entries, read back for sending or applying.
    fetched: BTreeMap<LogIndex, Payload>,
    /// Entries whose payload is damaged on disk.
    faulty: BTreeSet<LogIndex>,
    applied: LogIndex,
    unapplied_bytes: usize,
    initial: RaftState,
    requests: RefCell<Requests>,
}

/// The in-memory index record of one log entry. It takes 32 bytes.
#[derive(Clone, Copy, Debug)]
struct Item {
    file: PackedFile,
    offset: u64,
    context_length: u32,
    data_length: u32,
    crc: u32,
    kind: EntryKind,
}

/// Requests of raft-rs that could not be served at once. Kept in a cell, because its `Storage` trait takes `&self`.
#[derive(Debug, Default)]
struct Requests {
    reads: Vec<LogRead>,
    snapshots: BTreeMap<ReplicaId, Snapshot>,
    snapshots_wanted: BTreeSet<ReplicaId>,
}

/// raft-rs wants to send entries from `first` on.
#[derive(Debug)]
pub(super) struct LogRead {
    pub(super) first: LogIndex,
    pub(super) context: GetEntriesContext,
}

/// An [`EntryFile`] packed into eight bytes. Zero: the entry has no location yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PackedFile(u64);

impl PackedFile {
    const NONE: Self = Self(0);
    const IS_CHECKPOINT: u64 = 1 << 63;

    fn new(file: EntryFile) -> Self {
        let (number, flag) = match file {
            EntryFile::Wal(sequence) => (sequence.0, 0),
            EntryFile::Checkpoint(number) => (number.0, Self::IS_CHECKPOINT),
        };
        assert!(number != 0 && number < Self::IS_CHECKPOINT, "a file number is positive and below the checkpoint flag");
        Self(number | flag)
    }

    fn file(self) -> Option<EntryFile> {
        let number = self.0 & !Self::IS_CHECKPOINT;
        let is_checkpoint = self.0 != number;
        (self != Self::NONE).then_some(if is_checkpoint {
            EntryFile::Checkpoint(CheckpointNumber(number))
        } else {
            EntryFile::Wal(FileSequence(number))
        })
    }
}

impl Item {
    fn location(&self) -> Option<EntryLocation> {
        self.file.file().map(|file| EntryLocation {
            file,
            offset: self.offset,
            context_length: self.context_length,
            data_length: self.data_length,
            crc: self.crc,
        })
    }

    fn bytes(&self) -> usize {
        self.context_length as usize + self.data_length as usize
    }
}

impl LogView {
    /// A log that was truncated at `index` and `term`. `history` covers the entries up to there.
    pub fn new(index: LogIndex, term: Term, history: History) -> Self {
        Self {
            hashes: Hashes::starting_at(index, history),
            truncated: index,
            terms: TermRuns::starting_at(index, term),
            items: VecDeque::new(),
            recent: VecDeque::new(),
            recent_bytes: 0,
            fetched: BTreeMap::new(),
            faulty: BTreeSet::new(),
            applied: index,
            unapplied_bytes: 0,
            initial: RaftState::default(),
            requests: RefCell::default(),
        }
    }

    /// The empty log of an initial member of a group.
    pub fn at_creation() -> Self {
        Self::new(LogIndex::TRUNCATED_AT_CREATION, TERM_AT_CREATION, History::default())
    }

    /// The empty log of a replica that was added later. It starts at index 0, so it needs a snapshot.
    pub fn of_new_replica() -> Self {
        Self::new(LogIndex(0), Term(0), History::default())
    }

    /// Adds an entry from disk, in WAL order, unless it is compacted. It replaces all entries from its index on.
    pub fn recover(
        &mut self,
        index: LogIndex,
        term: Term,
        kind: EntryKind,
        location: EntryLocation,
    ) -> Result<(), StartError> {
        if index <= self.truncated {
            return Ok(());
        }
        if index > self.last_log_index().next() {
            return Err(StartError::Gap { last: self.last_log_index(), index });
        }
        self.truncate(index);
        let before = self.log_term(self.last_log_index());
        if term < before {
            return Err(StartError::TermDecreases { index, term, before });
        }
        assert!(self.recent.is_empty(), "a log is recovered before entries are appended to it");
        self.terms.push(index, term);
        self.items.push_back(Item {
            file: PackedFile::new(location.file),
            offset: location.offset,
            context_length: location.context_length,
            data_length: location.data_length,
            crc: location.crc,
            kind,
        });
        self.unapplied_bytes += location.context_length as usize + location.data_length as usize;
        self.hash_written();
        Ok(())
    }

    /// Adds an entry found on disk whose payload there is damaged.
    pub fn recover_damaged(
        &mut self,
        index: LogIndex,
        term: Term,
        kind: EntryKind,
        location: EntryLocation,
    ) -> Result<(), StartError> {
        self.recover(index, term, kind, location)?;
        // An empty payload cannot be damaged.
        if index > self.truncated && self.item(index).bytes() > 0 {
            self.faulty.insert(index);
        }
        Ok(())
    }

    /// Marks the payload of an entry in the log as damaged.
    pub fn mark_faulty(&mut self, index: LogIndex) {
        assert!(self.payload(index).is_none(), "an entry with a cached payload is never marked faulty");
        self.item(index);
        self.faulty.insert(index);
    }

    /// Marks the payload at the entry's location as intact again.
    pub(super) fn repaired(&mut self, index: LogIndex) {
        self.faulty.remove(&index);
    }

    pub fn is_faulty(&self, index: LogIndex) -> bool {
        self.faulty.contains(&index)
    }

    pub fn first_faulty(&self) -> Option<LogIndex> {
        self.faulty.first().copied()
    }

    /// Entries whose payload is lost, in order.
    pub fn faulty(&self) -> impl Iterator<Item = LogIndex> + '_ {
        self.faulty.iter().copied()
    }

    /// Compacts away damaged entries up to `applied`. The state machine has applied them, so they need no repair.
    pub(super) fn compact_faulty(&mut self, applied: LogIndex) {
        if let Some(last) = self.faulty.range(..=applied).next_back().copied() {
            self.compact(last);
        }
    }

    /// The index before the first entry.
    pub fn truncated_index(&self) -> LogIndex {
        self.truncated
    }

    pub fn last_log_index(&self) -> LogIndex {
        LogIndex(self.truncated.0 + self.items.len() as u64)
    }

    /// Term of an index within the log or of the truncated index.
    pub fn log_term(&self, index: LogIndex) -> Term {
        assert!(self.truncated <= index && index <= self.last_log_index(), "index {index} is within the log");
        self.terms.term(index)
    }

    /// Whether the entry at `index` has this term and location. False if it was overwritten.
    pub fn holds(&self, index: LogIndex, term: Term, location: EntryLocation) -> bool {
        self.truncated < index
            && index <= self.last_log_index()
            && self.log_term(index) == term
            && self.item(index).location() == Some(location)
    }

    /// Whether the entry at `index` is damaged, and matches `term` and the lengths and CRC in `location`.
    fn is_damaged_copy(&self, index: LogIndex, term: Term, location: EntryLocation) -> bool {
        let key = |location: EntryLocation| (location.context_length, location.data_length, location.crc);
        self.is_faulty(index)
            && self.log_term(index) == term
            && self.item(index).location().is_some_and(|known| key(known) == key(location))
    }

    /// Records the location of a repaired payload. Ignored unless it matches a faulty entry.
    pub(super) fn fill(&mut self, index: LogIndex, term: Term, location: EntryLocation) {
        if self.is_damaged_copy(index, term, location) {
            self.placed(index, term, location);
            self.repaired(index);
        }
    }

    pub(super) fn start(&mut self, initial: RaftState, applied: LogIndex) {
        self.initial = initial;
        self.apply_to(applied);
        self.compact_faulty(applied);
    }

    /// Adds entries that are about to be written, truncating what they overwrite.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        for entry in entries {
            let index = LogIndex(entry.index);
            assert!(self.applied < index && index <= self.last_log_index().next(), "appends continue the applied log");
            self.truncate(index);
            self.terms.push(index, Term(entry.term));
            let payload = Payload { context: entry.context.clone(), data: entry.data.clone() };
            let length = |length: usize| u32::try_from(length).expect("entries have a limit far below 4 GiB");
            self.items.push_back(Item {
                file: PackedFile::NONE,
                offset: 0,
                context_length: length(payload.context.len()),
                data_length: length(payload.data.len()),
                crc: 0,
                kind: kind_of(entry.get_entry_type()),
            });
            self.unapplied_bytes += payload.bytes();
            self.recent_bytes += payload.bytes();
            self.recent.push_back(payload);
        }
    }

    fn truncate(&mut self, index: LogIndex) {
        while self.last_log_index() >= index {
            self.fetched.remove(&self.last_log_index());
            let item = self.items.pop_back().expect("the log reaches beyond the truncated index");
            self.unapplied_bytes -= item.bytes();
            if let Some(payload) = self.recent.pop_back() {
                self.recent_bytes -= payload.bytes();
            }
        }
        drop(self.faulty.split_off(&index));
        self.terms.truncate(self.last_log_index().next());
        self.hashes.truncate(self.last_log_index());
    }

    /// The log after `index`, if the entry there has this term. All entries must be on disk.
    pub fn suffix_after(&self, index: LogIndex, term: Term) -> Option<Self> {
        let holds = self.truncated <= index && index <= self.last_log_index() && self.log_term(index) == term;
        if !holds {
            return None;
        }
        let mut rest = Self::new(index, term, self.history(index));
        for index in (index.0 + 1..=self.last_log_index().0).map(LogIndex) {
            let item = self.item(index);
            let location = item.location().expect("every entry of the suffix is on disk");
            let taken = rest.recover(index, self.log_term(index), item.kind, location);
            taken.expect("a suffix of a valid log is valid");
            if self.is_faulty(index) {
                rest.faulty.insert(index);
            }
        }
        Some(rest)
    }

    /// Forgets everything up to `index`, which is applied.
    pub(super) fn compact(&mut self, index: LogIndex) {
        assert!(index <= self.applied, "only applied entries are compacted");
        if index <= self.truncated {
            return;
        }
        self.terms.compact(index);
        self.hashes.compact(index);
        while self.truncated < index {
            if self.recent.len() == self.items.len() {
                let payload = self.recent.pop_front().expect("every remaining entry has a cached payload");
                self.recent_bytes -= payload.bytes();
            }
            self.items.pop_front().expect("the log contains the entries to compact");
            self.truncated = self.truncated.next();
        }
        self.faulty = self.faulty.split_off(&index.next());
        self.forget_fetched(index);
    }

    /// Records the WAL location of an entry. Ignored if the entry was overwritten since.
    pub(super) fn placed(&mut self, index: LogIndex, term: Term, location: EntryLocation) {
        if index <= self.truncated || index > self.last_log_index() || self.log_term(index) != term {
            return;
        }
        let item = self.item_mut(index);
        // Index and term identify an entry, so the payload is the same even if it was truncated and appended again.
        assert_eq!(
            (item.context_length, item.data_length),
            (location.context_length, location.data_length),
            "the WAL holds the entry {index} of term {term} as it was appended"
        );
        item.file = PackedFile::new(location.file);
        item.offset = location.offset;
        item.crc = location.crc;
        self.hash_written();
    }

    /// Extends the running hash over the entries whose checksums the WAL has computed.
    fn hash_written(&mut self) {
        while self.hashes.last() < self.last_log_index() {
            let index = self.hashes.last().next();
            let item = *self.item(index);
            if item.file == PackedFile::NONE {
                return;
            }
            self.hashes.push(self.terms.term(index), item.crc, item.kind == EntryKind::Normal && item.bytes() > 0);
        }
    }

    pub(super) fn hashes(&self) -> &Hashes {
        &self.hashes
    }

    /// The running hash and milestones up to `index`, which must be the truncated index or an entry on disk.
    pub fn history(&self, index: LogIndex) -> History {
        self.hashes.history(index)
    }

    /// Whether this log and `other` have the same history up to `index`. Both logs must be completely on disk. Also
    /// true if `index` is so old that one of the logs keeps no hash for it.
    pub fn shares_history(&self, other: &Self, index: LogIndex) -> bool {
        let (ours, theirs) = (&self.hashes, &other.hashes);
        let milestones = || ours.milestone_at(index).zip(theirs.milestone_at(index));
        let hashes = ours.at(index).zip(theirs.at(index)).or_else(milestones);
        index <= ours.last().min(theirs.last()) && hashes.is_none_or(|(ours, theirs)| ours == theirs)
    }

    pub(super) fn apply_to(&mut self, index: LogIndex) {
        assert!(self.applied <= index && index <= self.last_log_index(), "the applied index grows within the log");
        while self.applied < index {
            self.applied = self.applied.next();
            let item = self.item(self.applied);
            self.unapplied_bytes -= item.bytes();
        }
        self.forget_fetched(index);
    }

    /// Payload bytes of entries that are not applied.
    pub(super) fn unapplied_bytes(&self) -> usize {
        self.unapplied_bytes
    }

    /// Payload bytes in memory.
    pub(super) fn cached_bytes(&self) -> usize {
        self.recent_bytes + self.fetched.values().map(Payload::bytes).sum::<usize>()
    }

    /// Drops cached payloads of applied entries up to `last`, oldest first, until `bytes` are freed.
    pub(super) fn evict(&mut self, bytes: usize, last: LogIndex) -> usize {
        let mut freed = 0;
        while freed < bytes && !self.recent.is_empty() {
            let index = LogIndex(self.last_log_index().0 + 1 - self.recent.len() as u64);
            if index > self.applied.min(last) || self.item(index).location().is_none() {
                break;
            }
            let payload = self.recent.pop_front().expect("the payload cache is not empty");
            self.recent_bytes -= payload.bytes();
            freed += payload.bytes();
        }
        freed
    }

    pub fn kind(&self, index: LogIndex) -> EntryKind {
        self.item(index).kind
    }

    /// The disk location of an entry; `None` until the WAL has assigned one.
    pub fn location(&self, index: LogIndex) -> Option<EntryLocation> {
        self.item(index).location()
    }

    /// The files that hold the entries from `first` on.
    pub(super) fn files_from(&self, first: LogIndex) -> BTreeSet<EntryFile> {
        let skipped = first.0.saturating_sub(self.truncated.0 + 1);
        let items = self.items.iter().skip(usize::try_from(skipped).unwrap_or(usize::MAX));
        // Consecutive entries are usually in the same file.
        let mut files = BTreeSet::new();
        let mut last = PackedFile::NONE;
        for (item, index) in items.zip(self.truncated.0 + 1 + skipped..) {
            // A damaged payload is never read, so its file need not be kept.
            if item.file != last && !self.is_faulty(LogIndex(index)) {
                last = item.file;
                files.extend(item.file.file());
            }
        }
        files
    }

    /// The last entry up to `end` whose file matches the predicate.
    pub(super) fn last_in(&self, end: LogIndex, predicate: impl Fn(EntryFile) -> bool) -> Option<LogIndex> {
        let count = usize::try_from(end.0.saturating_sub(self.truncated.0)).unwrap_or(usize::MAX);
        let mut known = (PackedFile::NONE, false);
        for (position, item) in self.items.iter().enumerate().take(count).rev() {
            if item.file != known.0 {
                known = (item.file, item.file.file().is_some_and(&predicate));
            }
            if known.1 {
                return Some(LogIndex(self.truncated.0 + 1 + position as u64));
            }
        }
        None
    }

    pub(super) fn assert_invariants(&self) {
        let (first, last) = (self.truncated.next(), self.last_log_index());
        let unapplied = (self.applied.next().max(first).0..=last.0).map(|index| self.entry_bytes(LogIndex(index)));
        assert_eq!(self.unapplied_bytes, unapplied.sum::<usize>(), "the unapplied bytes are those of the entries");
        assert_eq!(self.recent_bytes, self.recent.iter().map(Payload::bytes).sum::<usize>(), "the cached bytes add up");
        assert!(self.recent.len() <= self.items.len() && self.hashes.last() <= last, "no part outlasts the log");
        let is_in_log = |index: &LogIndex| (first..=last).contains(index);
        assert!(self.faulty.iter().chain(self.fetched.keys()).all(is_in_log), "only entries of the log are tracked");
    }

    pub(super) fn entry_bytes(&self, index: LogIndex) -> usize {
        self.item(index).bytes()
    }

    pub(super) fn payload(&self, index: LogIndex) -> Option<Payload> {
        if self.item(index).bytes() == 0 {
            return Some(Payload::default());
        }
        if self.is_faulty(index) {
            return None;
        }
        let first_recent = self.last_log_index().0 + 1 - self.recent.len() as u64;
        match index.0.checked_sub(first_recent) {
            Some(at) => Some(self.recent[usize::try_from(at).expect("a position in the log fits a usize")].clone()),
            None => self.fetched.get(&index).cloned(),
        }
    }

    /// Caches a payload read from disk until it is applied or, if it is applied already, until
    /// [`LogView::release_fetched`]. Ignored if the entry was overwritten or compacted, or is cached.
    pub(super) fn supply(&mut self, index: LogIndex, term: Term, payload: Payload) {
        if index <= self.truncated
            || index > self.last_log_index()
            || self.log_term(index) != term
            || self.is_faulty(index)
            || self.payload(index).is_some()
        {
            return;
        }
        let item = self.item(index);
        assert_eq!(
            (item.context_length as usize, item.data_length as usize),
            (payload.context.len(), payload.data.len()),
            "a payload read from disk has its recorded lengths"
        );
        self.fetched.insert(index, payload);
    }

    /// Drops the read-back payloads of applied entries, after they were sent.
    pub(super) fn release_fetched(&mut self) {
        self.forget_fetched(self.applied);
    }

    fn forget_fetched(&mut self, to: LogIndex) {
        if !self.fetched.is_empty() {
            self.fetched = self.fetched.split_off(&to.next());
        }
    }

    /// The locations of consecutive uncached payloads from `first` on, up to `bytes` in total or one larger payload.
    pub(super) fn locations(&self, first: LogIndex, bytes: u64) -> Vec<EntryLocation> {
        let mut locations = Vec::new();
        let mut total = 0;
        let mut index = first;
        while index <= self.last_log_index() && self.payload(index).is_none() && !self.is_faulty(index) {
            let location =
                self.item(index).location().expect("an entry whose payload is not cached has a disk location");
            total += self.item(index).bytes() as u64;
            if !locations.is_empty() && total > bytes {
                break;
            }
            locations.push(location);
            index = index.next();
        }
        locations
    }

    pub(super) fn take_reads(&mut self) -> Vec<LogRead> {
        std::mem::take(&mut self.requests.get_mut().reads)
    }

    pub(super) fn take_snapshots_wanted(&mut self) -> BTreeSet<ReplicaId> {
        std::mem::take(&mut self.requests.get_mut().snapshots_wanted)
    }

    /// Sets the snapshot that raft-rs sends to `to` on its next attempt.
    pub(super) fn provide_snapshot(&mut self, to: ReplicaId, snapshot: Snapshot) {
        self.requests.get_mut().snapshots.insert(to, snapshot);
    }

    pub(super) fn discard_snapshots(&mut self) {
        self.requests.get_mut().snapshots.clear();
    }

    fn position(&self, index: LogIndex) -> usize {
        assert!(self.truncated < index && index <= self.last_log_index(), "index {index} is within the log");
        usize::try_from(index.0 - self.truncated.0 - 1).expect("a position in the log fits a usize")
    }

    fn item(&self, index: LogIndex) -> &Item {
        &self.items[self.position(index)]
    }

    fn item_mut(&mut self, index: LogIndex) -> &mut Item {
        let position = self.position(index);
        &mut self.items[position]
    }

    fn raft_entry(&self, index: LogIndex, payload: Payload) -> Entry {
        let mut entry = Entry {
            index: index.0,
            term: self.log_term(index).0,
            context: payload.context,
            data: payload.data,
            ..Entry::default()
        };
        entry.set_entry_type(type_of(self.item(index).kind));
        entry
    }
}

pub(super) fn kind_of(entry_type: EntryType) -> EntryKind {
    match entry_type {
        EntryType::EntryNormal => EntryKind::Normal,
        EntryType::EntryConfChange => EntryKind::ConfChange,
        EntryType::EntryConfChangeV2 => EntryKind::ConfChangeV2,
    }
}

fn type_of(kind: EntryKind) -> EntryType {
    match kind {
        EntryKind::Normal => EntryType::EntryNormal,
        EntryKind::ConfChange => EntryType::EntryConfChange,
        EntryKind::ConfChangeV2 => EntryType::EntryConfChangeV2,
    }
}

impl Storage for LogView {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.0 {
            return Err(StorageError::Compacted.into());
        }
        assert!(high <= self.last_log_index().0 + 1, "raft-rs requests no entry beyond the end of the log");
        let indexes = (low..high).map(LogIndex);
        if !context.can_async() {
            // Omit the payloads, which would need a synchronous disk read. raft-rs only counts membership changes and
            // lists committed entries here, and apply reads the payloads separately.
            return Ok(indexes.map(|index| self.raft_entry(index, Payload::default())).collect());
        }
        let limit = max_size.into().unwrap_or(u64::MAX);
        let mut entries = Vec::new();
        let mut size = 0;
        for index in indexes {
            let Some(payload) = self.payload(index) else { break };
            size += payload.bytes() as u64 + ENTRY_OVERHEAD_BYTES;
            if !entries.is_empty() && size > limit {
                break;
            }
            entries.push(self.raft_entry(index, payload));
        }
        if entries.is_empty() && low < high {
            self.requests.borrow_mut().reads.push(LogRead { first: LogIndex(low), context });
            return Err(StorageError::LogTemporarilyUnavailable.into());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.truncated.0 {
            Err(StorageError::Compacted.into())
        } else if index > self.last_log_index().0 {
            Err(StorageError::Unavailable.into())
        } else {
            Ok(self.log_term(LogIndex(index)).0)
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_log_index().0)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let mut requests = self.requests.borrow_mut();
        // A snapshot is usable only if the log has all entries after it.
        let fits = |snapshot: &Snapshot| {
            let index = snapshot.get_metadata().index;
            index >= request_index && index >= self.truncated.0
        };
        match requests.snapshots.remove(&ReplicaId(to)) {
            Some(snapshot) if fits(&snapshot) => Ok(snapshot),
            Some(_) | None => {
                requests.snapshots_wanted.insert(ReplicaId(to));
                Err(StorageError::SnapshotTemporarilyUnavailable.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn entry(index: u64, term: u64, data: &'static str) -> Entry {
        Entry { index, term, data: Bytes::from_static(data.as_bytes()), ..Entry::default() }
    }

    fn location(offset: u64, data: &str) -> EntryLocation {
        let data_length = data.len() as u32;
        EntryLocation { file: EntryFile::Wal(FileSequence(1)), offset, context_length: 0, data_length, crc: 7 }
    }

    fn read(log: &LogView, low: u64, high: u64, bytes: u64) -> Option<Vec<String>> {
        let entries = log.entries(low, high, bytes, GetEntriesContext::empty(true)).ok()?;
        Some(entries.iter().map(|entry| String::from_utf8(entry.data.to_vec()).unwrap()).collect())
    }

    /// Entries 2 to 5 applied and on disk; 2 to 4 no longer in memory.
    fn evicted() -> LogView {
        let mut log = LogView::at_creation();
        log.append(&[entry(2, 2, "two"), entry(3, 2, "three"), entry(4, 3, "four"), entry(5, 3, "five")]);
        for (index, term, data) in [(2, 2, "two"), (3, 2, "three"), (4, 3, "four"), (5, 3, "five")] {
            log.placed(LogIndex(index), Term(term), location(index * 100, data));
        }
        log.apply_to(LogIndex(5));
        assert_eq!(log.evict(12, LogIndex(u64::MAX)), 12);
        log
    }

    #[test]
    fn reads_return_the_cached_prefix() {
        let mut log = evicted();
        assert_eq!(read(&log, 5, 6, 0), Some(vec!["five".to_owned()]), "a read returns at least one entry");
        assert_eq!(read(&log, 2, 6, u64::MAX), None);
        assert_eq!(log.take_reads().len(), 1);
        let locations = [location(200, "two"), location(300, "three"), location(400, "four")];
        assert_eq!(log.locations(LogIndex(2), u64::MAX), locations);
        assert_eq!(log.locations(LogIndex(2), 8), locations[..2]);

        log.supply(LogIndex(2), Term(2), Payload { context: Bytes::new(), data: Bytes::from_static(b"two") });
        log.supply(LogIndex(3), Term(2), Payload { context: Bytes::new(), data: Bytes::from_static(b"three") });
        assert_eq!(read(&log, 2, 6, u64::MAX), Some(vec!["two".to_owned(), "three".to_owned()]));
        assert_eq!(read(&log, 2, 6, 40), Some(vec!["two".to_owned()]));
        log.release_fetched();
        assert_eq!(read(&log, 2, 6, u64::MAX), None);
    }

    #[test]
    fn stubs_need_no_payload() {
        let log = evicted();
        let stubs = log.entries(2, 6, None, GetEntriesContext::empty(false)).unwrap();
        let terms: Vec<_> = stubs.iter().map(|entry| (entry.index, entry.term, entry.data.len())).collect();
        assert_eq!(terms, [(2, 2, 0), (3, 2, 0), (4, 3, 0), (5, 3, 0)]);
    }

    #[test]
    fn updates_for_an_overwritten_entry_are_ignored() {
        let mut log = LogView::at_creation();
        log.append(&[entry(2, 2, "two"), entry(3, 2, "three")]);
        log.append(&[entry(2, 3, "other")]);
        assert_eq!(log.last_log_index(), LogIndex(2));
        assert_eq!(log.unapplied_bytes(), 5);
        log.placed(LogIndex(2), Term(2), location(200, "two"));
        log.placed(LogIndex(3), Term(2), location(300, "three"));
        assert_eq!(log.item(LogIndex(2)).location(), None);
        log.placed(LogIndex(2), Term(3), location(400, "other"));
        assert_eq!(log.item(LogIndex(2)).location(), Some(location(400, "other")));

        log.apply_to(LogIndex(2));
        log.evict(usize::MAX, LogIndex(u64::MAX));
        log.supply(LogIndex(2), Term(2), Payload { context: Bytes::new(), data: Bytes::from_static(b"two") });
        assert_eq!(log.payload(LogIndex(2)), None);
    }

    #[test]
    fn a_compacted_log_still_knows_the_term_it_was_truncated_at() {
        let mut log = evicted();
        log.compact(LogIndex(4));
        assert_eq!((log.first_index(), log.last_index()), (Ok(5), Ok(5)));
        assert_eq!(log.term(4), Ok(3));
        assert_eq!(log.term(3), Err(StorageError::Compacted.into()));
        assert_eq!(log.term(6), Err(StorageError::Unavailable.into()));
        assert_eq!(log.cached_bytes(), 4);
        log.compact(LogIndex(5));
        assert_eq!((log.cached_bytes(), log.last_log_index()), (0, LogIndex(5)));
        log.append(&[entry(6, 4, "six")]);
        assert_eq!(read(&log, 6, 7, u64::MAX), Some(vec!["six".to_owned()]));
    }
}
