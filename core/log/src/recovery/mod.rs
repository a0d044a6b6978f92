//! WAL recovery: returns the durable records at startup and opens the WAL for writing.
//!
//! [`Recovery`] finds the end of the log, then reads and verifies all *proven* writes: those known to have been synced.
//! [`Opening`] then starts a new file. Its first write records the end of the previous file and *carries* (rewrites)
//! the last write if that was complete but unproven, and the few records of a short-lived previous run. The node runs
//! only after that write is synced. If the disk has no room for a file, the log goes on in its last one instead.
//!
//! Invariants: the disk is unchanged until the caller opens the log. No complete write of the log is overwritten.
//! After a crash at any moment the same records are recovered, and repeated crashes use a bounded number of files.

mod decision;
mod opening;
mod reader;
mod repair;
mod replay;
mod resumption;
mod survey;
mod window;

use std::collections::{BTreeMap, BTreeSet};

use kauri_base::{
    ids::{FileSequence, OperationId, WriteNumber},
    io::{Directory, DiskAction, DiskOperation, DiskOutput, DiskResult, Effects, Exit, FileName, Issuer, OperationIds},
    limits::WAL_READ_BYTES,
};

pub use self::{
    opening::{Opening, Recovered},
    replay::{Replay, ReplayPlan},
};
use self::{
    reader::{Next, Reader, WriteRange},
    repair::Tail,
    resumption::LogInPlace,
    survey::{Findings, Survey},
};
use super::{
    record::{FileRange, PayloadState, RecoveredRecord, WalRecord},
    wal::{WalConfig, WalKey},
};

/// The result of polling a [`Recovery`], an [`Opening`] or a [`Replay`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Take the records and poll again at once.
    More,
    /// A disk operation is under way; poll after it was handled.
    Waiting,
    Done,
}

/// The start of replay. A checkpoint covers all earlier records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    /// The first file to read.
    pub file: FileSequence,
    /// The first write whose records are returned. It is in `file` or a later file.
    pub write: WriteNumber,
}

#[derive(Clone, Copy, Debug)]
struct Rules {
    key: WalKey,
    must_exist: bool,
    base: Option<Base>,
}

/// The read-only half of recovery. It can be dropped at any time and restarted from another base.
#[derive(Debug)]
pub struct Recovery {
    config: WalConfig,
    rules: Rules,
    files: BTreeMap<FileSequence, u64>,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    List { operation: Option<OperationId> },
    Survey(Survey),
    Read(Reading),
    Done(End),
}

/// Returns proven records to the caller, and holds back the records that will be rewritten.
#[derive(Debug)]
struct Reading {
    reader: Reader,
    findings: Findings,
    part: Part,
    /// The previous run's records, if they are to be rewritten.
    carried: Vec<RecoveredRecord>,
    unproven: Vec<RecoveredRecord>,
}

#[derive(Debug)]
enum Part {
    Proven,
    /// Reading the previous run's file, whose records may be rewritten. `before` is the log's end without that file.
    Carried {
        before: Tail,
    },
    /// Reading the last, possibly unsynced write. `tail` is the end of the synced writes. If the previous run's records
    /// are rewritten, `before` is the log's end without them.
    Unproven {
        before: Option<Tail>,
        tail: Tail,
    },
}

/// The result of reading the log.
#[derive(Debug)]
struct End {
    /// The writes that remain in place, oldest first.
    write_ranges: Vec<WriteRange>,
    /// The predecessor of the next write.
    tail: Tail,
    /// The number of the next write.
    number: WriteNumber,
    /// The records to rewrite in the next write.
    deferred_records: Vec<RecoveredRecord>,
    last: WriteNumber,
    never_opened: Option<FileSequence>,
    free: Vec<FileSequence>,
    held: Vec<FileSequence>,
    /// Files with unreadable sectors.
    unreadable: BTreeSet<FileSequence>,
    /// What a full disk leaves instead of a rewrite. `None` if the log has no write.
    in_place: Option<Box<LogInPlace>>,
}

impl Recovery {
    /// If `must_exist` is set, this data directory is known to have had a WAL, so a missing WAL is damage. Without a
    /// `base`, the log is read from its beginning.
    pub fn new(config: WalConfig, must_exist: bool, base: Option<Base>) -> Self {
        let rules = Rules { key: config.key, must_exist, base };
        Self { config, rules, files: BTreeMap::new(), phase: Phase::List { operation: None } }
    }

    /// Issues the next operations and appends about [`WAL_READ_BYTES`] of records, in order. Records share their read
    /// buffer, so copy small parts that are kept for long. After
    /// [`Progress::Done`]: [`Recovery::open`].
    ///
    /// # Errors
    ///
    /// [`Exit::Damaged`] if durable data other than an entry's payload is damaged, or if the log does not reach back to
    /// the base. [`Exit::Refused`] if the log needs a newer build.
    pub fn poll(
        &mut self,
        effects: &mut Effects,
        ids: &mut OperationIds,
        records: &mut Vec<RecoveredRecord>,
    ) -> Result<Progress, Exit> {
        loop {
            match &mut self.phase {
                Phase::List { operation } => {
                    if operation.is_none() {
                        let id = ids.next_id(Issuer::Recovery);
                        *operation = Some(id);
                        let action = DiskAction::List { directory: Directory::Wal };
                        effects.disk.push(DiskOperation { id, action });
                    }
                    return Ok(Progress::Waiting);
                }
                Phase::Survey(survey) => {
                    let Some(findings) = survey.advance()? else {
                        survey.poll(effects, ids);
                        return Ok(Progress::Waiting);
                    };
                    self.phase = Phase::Read(Reading::new(self.rules, findings));
                }
                Phase::Read(reading) => match reading.advance(records)? {
                    Advance::End(end) => self.phase = Phase::Done(*end),
                    Advance::Pending => {
                        reading.reader.poll(effects, ids);
                        return Ok(Progress::Waiting);
                    }
                    Advance::Enough => return Ok(Progress::More),
                },
                Phase::Done(_) => return Ok(Progress::Done),
            }
        }
    }

    /// False if the operation is not recovery's.
    pub fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        match &mut self.phase {
            Phase::List { operation: listing } => {
                if *listing != Some(operation) {
                    return Ok(false);
                }
                let list = match result {
                    Ok(DiskOutput::List(list)) => list,
                    Ok(DiskOutput::Done | DiskOutput::Read(_)) => panic!("a directory listing returns a list"),
                    Err(error) => {
                        let file = Directory::Wal.path();
                        return Err(Exit::DiskFailed { operation: "listing", file, error: *error });
                    }
                };
                self.files = list
                    .iter()
                    .filter_map(|(file, size)| match file {
                        FileName::Wal(sequence) => Some((*sequence, *size)),
                        FileName::Identity
                        | FileName::IdentityNew
                        | FileName::Reserve
                        | FileName::Checkpoint(_)
                        | FileName::Image { .. }
                        | FileName::Diverged(_)
                        | FileName::Segment { .. }
                        | FileName::Compacted { .. } => None,
                    })
                    .collect();
                self.phase = Phase::Survey(Survey::new(self.rules, self.config.file_bytes, self.files.clone()));
                Ok(true)
            }
            Phase::Survey(survey) => survey.handle(operation, result),
            Phase::Read(reading) => reading.reader.handle(operation, result),
            Phase::Done(_) => Ok(false),
        }
    }

    /// The last records, possibly unsynced until [`Opening`] rewrites and returns them. Requires [`Progress::Done`].
    pub fn deferred_records(&self) -> impl Iterator<Item = &WalRecord> {
        let Phase::Done(end) = &self.phase else { panic!("WAL recovery has not finished") };
        end.deferred_records.iter().map(|found| &found.record)
    }

    /// The held-back records with their old locations, for read-only tools. Panics before [`Progress::Done`].
    pub fn into_deferred_records(self) -> Vec<RecoveredRecord> {
        let Phase::Done(end) = self.phase else { panic!("WAL recovery has not finished") };
        end.deferred_records
    }

    /// Starts opening the WAL for writing; call after [`Progress::Done`]. Files before `needed_from` are recycled. If
    /// that is `None`, old files stay until [`super::wal::Wal::release_before`]. `referenced` files are kept.
    pub fn open(self, needed_from: Option<FileSequence>, referenced: Option<FileRange>) -> Opening {
        let Phase::Done(end) = self.phase else { panic!("WAL recovery has not finished") };
        Opening::new(self.config, self.rules, self.files, needed_from, referenced, end)
    }
}

enum Advance {
    Enough,
    Pending,
    End(Box<End>),
}

impl Reading {
    fn new(rules: Rules, findings: Findings) -> Self {
        let deferred_files = usize::from(findings.may_be_carried);
        let (write_ranges, deferred) = findings.proven.split_at(findings.proven.len() - deferred_files);
        let later_files = deferred.iter().map(|range| range.file).chain(findings.unproven.map(|header| header.file));
        let reader = Reader::new(rules, write_ranges.iter().copied()).followed_by(later_files);
        Self { reader, findings, part: Part::Proven, carried: Vec::new(), unproven: Vec::new() }
    }

    fn advance(&mut self, records: &mut Vec<RecoveredRecord>) -> Result<Advance, Exit> {
        let mut bytes = 0;
        while bytes < limit!(WalRead, WAL_READ_BYTES) {
            match self.reader.next()? {
                Next::Record(record) => match &self.part {
                    Part::Proven => {
                        bytes += replay::cost(&record);
                        records.push(record);
                    }
                    Part::Carried { .. } if can_be_carried(&record) => self.carried.push(record),
                    Part::Carried { .. } => {
                        records.append(&mut self.carried);
                        records.push(record);
                        self.findings.may_be_carried = false;
                        self.part = Part::Proven;
                    }
                    // Bounded by one write, which the writer also held in memory.
                    Part::Unproven { .. } => self.unproven.push(record),
                },
                Next::Pending => return Ok(Advance::Pending),
                Next::End => {
                    if let Some(end) = self.end_part(records) {
                        return Ok(Advance::End(Box::new(end)));
                    }
                }
            }
        }
        Ok(Advance::Enough)
    }

    /// Advances to the next part of the log.
    fn end_part(&mut self, records: &mut Vec<RecoveredRecord>) -> Option<End> {
        let tail = self.reader.tail().clone();
        let before = match std::mem::replace(&mut self.part, Part::Proven) {
            Part::Proven if self.findings.may_be_carried => {
                let last = *self.findings.proven.last().expect("a WAL file to carry forward has synced writes");
                self.reader.extend(last);
                self.part = Part::Carried { before: tail };
                return None;
            }
            Part::Proven => None,
            Part::Carried { before } => Some(before),
            Part::Unproven { before, tail: proven } => return Some(self.end(before, proven, tail.number, records)),
        };
        if let Some(header) = self.findings.unproven {
            self.reader.extend(WriteRange { file: header.file, start: header.offset, end: header.end() });
        }
        self.part = Part::Unproven { before, tail };
        None
    }

    fn end(
        &mut self,
        before: Option<Tail>,
        proven: Tail,
        last: WriteNumber,
        records: &mut Vec<RecoveredRecord>,
    ) -> End {
        let mut write_ranges = std::mem::take(&mut self.findings.proven);
        let file_bytes = self.reader.file_bytes();
        let in_place = file_bytes.map(|bytes| LogInPlace::new(&write_ranges, self.reader.tail().clone(), bytes).into());
        let mut held = std::mem::take(&mut self.findings.held);
        let mut deferred_records = std::mem::take(&mut self.carried);
        let carried_from = before.filter(|_| self.unproven.iter().all(can_be_carried));
        let (tail, number) = match carried_from {
            Some(before) => {
                held.push(write_ranges.pop().expect("a carried WAL file has a range of writes").file);
                (before, WriteNumber(last.0 + 1))
            }
            None => {
                records.append(&mut deferred_records);
                // A copied write keeps its number, which the previous run may have reported to peers.
                let number = WriteNumber(last.0.max(proven.number.0 + 1));
                (proven, number)
            }
        };
        deferred_records.append(&mut self.unproven);
        let (never_opened, free) = (self.findings.never_opened, std::mem::take(&mut self.findings.free));
        let mut unreadable = std::mem::take(&mut self.findings.unreadable);
        unreadable.extend(self.reader.unreadable());
        End { write_ranges, tail, number, deferred_records, last, never_opened, free, held, unreadable, in_place }
    }
}

/// Whether a record may be copied to the new WAL file. A checkpoint record may not, because copying changes the write
/// numbers that it refers to. Neither may a record with a damaged payload.
fn can_be_carried(record: &RecoveredRecord) -> bool {
    match record.record {
        WalRecord::CheckpointDone { .. } => false,
        WalRecord::Entry(_)
        | WalRecord::HardState { .. }
        | WalRecord::Fill(_)
        | WalRecord::Create { .. }
        | WalRecord::Destroy { .. }
        | WalRecord::Switch { .. }
        | WalRecord::Quarantine { .. }
        | WalRecord::Trim { .. }
        | WalRecord::Fetched { .. } => record.payload == PayloadState::Intact,
    }
}

fn damaged(file: FileSequence, offset: u64, what: String) -> Exit {
    Exit::Damaged { file: FileName::Wal(file).path(), offset, what }
}

fn not_readable_by_this_build(file: FileSequence, offset: u64, what: &str) -> Exit {
    let file = FileName::Wal(file).path();
    Exit::Refused(format!(
        "{file} at byte {offset}: {what}; it was written by a newer build of Kauri, nothing was changed"
    ))
}
