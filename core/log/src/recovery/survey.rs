//! Finds where the log ends and which files it consists of.
//!
//! Follows the headers of the newest file, then scans its remaining blocks for a header that reveals a gap.
//! [`super::decision`] classifies the last write. Predecessor links then lead back to the first file, or to the
//! checkpoint's base.
//!
//! Invariants: changes nothing on disk. A file without a valid first write is skipped only if it has no later write. A
//! torn first write still proves that its predecessor was synced. A file is free only if its contents were never
//! acknowledged or are durable elsewhere in the log.

use std::collections::{BTreeMap, BTreeSet};

use kauri_base::{
    ids::{FileSequence, OperationId},
    io::{DiskResult, Effects, Exit, FileName, OperationIds},
    limits::{WAL_BLOCK_BYTES, WAL_READ_BYTES},
};
use kauri_protocol::crc;

use super::{
    Rules, damaged,
    decision::{Checksum, Decision, Header as HeaderState, Part, Proof, decide},
    not_readable_by_this_build,
    reader::{WriteRange, unusable},
    window::Window,
};
use crate::wal::format::{Directory, HEADER_BYTES, Header, HeaderError, Item};

/// Recovery copies the previous run's records to free their file if they fill at most 1/N of a WAL file.
const WAL_CARRIED_FILE_PART: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The writes that are known to have been synced, oldest first.
    pub(super) proven: Vec<WriteRange>,
    /// The last write, if it is complete but possibly unsynced.
    pub(super) unproven: Option<Header>,
    /// The newest file, if it is preallocated and unused.
    pub(super) never_opened: Option<FileSequence>,
    /// Files that may be overwritten at once.
    pub(super) free: Vec<FileSequence>,
    /// Files outside the log that may hold the only durable copy of rewritten records. Kept until this run's first
    /// write is known to be synced.
    pub(super) held: Vec<FileSequence>,
    /// The last range of `proven` is small and is all that one process run wrote, so it may be copied to a new file.
    pub(super) may_be_carried: bool,
    /// Files with unreadable sectors.
    pub(super) unreadable: BTreeSet<FileSequence>,
}

#[derive(Debug)]
pub(super) struct Survey {
    rules: Rules,
    /// The configured file size.
    file_bytes: u64,
    files: BTreeMap<FileSequence, u64>,
    /// The oldest file examined so far.
    oldest_examined: FileSequence,
    /// The end of the previous file, as recorded in a newer file's torn first write. All earlier bytes were synced.
    proven_end: (FileSequence, u64),
    findings: Findings,
    /// The newest file that holds a usable write.
    newest: Option<(FileSequence, Walked)>,
    /// Among the files outside the log that have at least two writes, the first header of the newest.
    proven_leftover: Option<Header>,
    window: Window,
    step: Step,
}

#[derive(Debug)]
enum Step {
    /// Choose the newest unexamined file.
    Candidate,
    /// Follow the headers.
    Walk {
        file: FileSequence,
        walked: Walked,
    },
    /// Scan for a header after the missing one at `hole`.
    PastHole {
        file: FileSequence,
        hole: Hole,
        offset: u64,
        walked: Walked,
    },
    /// Check the record directory and payloads of the last write.
    Check {
        walked: Walked,
        check: Check,
    },
    /// Follow the predecessor links to older files.
    Chain {
        next: (FileSequence, u64),
    },
    /// Classify the files outside the log, starting at `from`.
    Leftovers {
        from: FileSequence,
    },
    /// Check whether a second write follows a run's first write.
    Leftover {
        file: FileSequence,
        first: Header,
    },
    Done,
}

/// The position of a missing header.
#[derive(Clone, Copy, Debug)]
struct Hole {
    offset: u64,
    /// The sector is unreadable, so it may hide the last write.
    is_unreadable: bool,
}

/// A summary of one file's headers.
#[derive(Clone, Copy, Debug, Default)]
struct Walked {
    last: Option<(Header, u32)>,
    /// The file has more than one write.
    has_before: bool,
    /// The file starts with a run's first write.
    opens: bool,
    /// Total size of the writes' record directories and payloads.
    bytes: u64,
}

#[derive(Debug)]
enum Check {
    Directory,
    Payloads { directory: Directory, item: Option<Partial> },
}

/// A partly checksummed payload.
#[derive(Clone, Copy, Debug)]
struct Partial {
    item: Item,
    offset: u64,
    left: u64,
    crc: u32,
}

/// Whether to go on with the next step or to wait for the disk.
enum Flow {
    Continue,
    Wait,
}

impl Survey {
    pub(super) fn new(rules: Rules, file_bytes: u64, files: BTreeMap<FileSequence, u64>) -> Self {
        Self {
            rules,
            file_bytes,
            files,
            oldest_examined: FileSequence(u64::MAX),
            proven_end: (FileSequence(0), 0),
            findings: Findings::default(),
            newest: None,
            proven_leftover: None,
            window: Window::default(),
            step: Step::Candidate,
        }
    }

    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        self.window.poll(effects, ids);
    }

    pub(super) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        self.window.handle(operation, result)
    }

    /// Returns `None` while a read is pending.
    pub(super) fn advance(&mut self) -> Result<Option<Findings>, Exit> {
        loop {
            let flow = match &self.step {
                Step::Candidate => self.next_candidate()?,
                Step::Walk { file, walked } => self.walk(*file, *walked)?,
                Step::PastHole { file, hole, offset, walked } => self.scan_past_hole(*file, *hole, *offset, *walked)?,
                Step::Check { .. } => self.check_last()?,
                Step::Chain { next } => self.follow_chain(*next)?,
                Step::Leftovers { from } => self.examine_leftover(*from)?,
                Step::Leftover { file, first } => self.scan_after_first_write(*file, *first)?,
                Step::Done => {
                    self.findings.proven.reverse();
                    self.findings.unreadable.clone_from(self.window.unreadable());
                    return Ok(Some(std::mem::take(&mut self.findings)));
                }
            };
            match flow {
                Flow::Continue => {}
                Flow::Wait => return Ok(None),
            }
        }
    }

    fn next_candidate(&mut self) -> Result<Flow, Exit> {
        let Some((&file, _)) = self.files.range(..self.oldest_examined).next_back() else {
            return self.nothing_found();
        };
        self.oldest_examined = file;
        self.step = Step::Walk { file, walked: Walked::default() };
        Ok(Flow::Continue)
    }

    fn nothing_found(&mut self) -> Result<Flow, Exit> {
        let (file, end) = self.proven_end;
        if file.0 > 0 {
            return Err(missing(file, end));
        }
        if self.rules.must_exist || self.rules.base.is_some() {
            return Err(Exit::Damaged {
                file: kauri_base::io::Directory::Wal.path(),
                offset: 0,
                what: "no file holds a write, but this data directory had a WAL".to_owned(),
            });
        }
        self.step = Step::Done;
        Ok(Flow::Continue)
    }

    fn walk(&mut self, file: FileSequence, walked: Walked) -> Result<Flow, Exit> {
        let at = walked.last.map_or(0, |(last, _)| last.end());
        let (header, crc) = match self.header_at(file, at)? {
            HeaderRead::Wait => return Ok(Flow::Wait),
            found @ (HeaderRead::Nothing | HeaderRead::Unreadable) => {
                let offset = at.saturating_add(WAL_BLOCK_BYTES as u64);
                let hole = Hole { offset: at, is_unreadable: matches!(found, HeaderRead::Unreadable) };
                self.step = Step::PastHole { file, hole, offset, walked };
                return Ok(Flow::Continue);
            }
            HeaderRead::Header(header, crc) => (header, crc),
        };
        let follows = match &walked.last {
            Some((last, last_crc)) => {
                header.previous == last.as_previous(*last_crc) && header.number.0 == last.number.0 + 1
            }
            None => header.previous.file < file,
        };
        if !follows {
            let what = format!("write {} does not follow what stands before it", header.number);
            return Err(damaged(file, at, what));
        }
        let walked = Walked {
            last: Some((header, crc)),
            has_before: walked.last.is_some(),
            opens: if walked.last.is_some() { walked.opens } else { header.opens },
            bytes: walked.bytes + u64::from(header.directory.length) + header.payload_length,
        };
        self.step = Step::Walk { file, walked };
        Ok(Flow::Continue)
    }

    fn scan_past_hole(&mut self, file: FileSequence, hole: Hole, offset: u64, walked: Walked) -> Result<Flow, Exit> {
        let size = self.files[&file];
        let (proven_file, proven_end) = self.proven_end;
        let mut following = (proven_file == file && hole.offset < proven_end).then_some(proven_end);
        let mut at = offset;
        while following.is_none() && at < size {
            match self.header_at(file, at)? {
                HeaderRead::Wait => {
                    self.step = Step::PastHole { file, hole, offset: at, walked };
                    return Ok(Flow::Wait);
                }
                HeaderRead::Nothing | HeaderRead::Unreadable => at += WAL_BLOCK_BYTES as u64,
                HeaderRead::Header(next, crc) => {
                    // The reader can rebuild one missing header from its neighbours, but not several or a file's first.
                    let is_single_gap = walked.last.is_some_and(|(last, _)| next.number.0 == last.number.0 + 2);
                    if is_single_gap && next.previous.file == file && next.previous.end == at {
                        let bytes =
                            walked.bytes + u64::from(next.directory.length) + next.payload_length + (at - hole.offset);
                        let walked = Walked { last: Some((next, crc)), has_before: true, bytes, ..walked };
                        self.step = Step::Walk { file, walked };
                        return Ok(Flow::Continue);
                    }
                    following = Some(at);
                }
            }
        }
        let proof = if following.is_some() { Proof::Proven } else { Proof::Last };
        match decide(proof, HeaderState::Absent, Checksum::Mismatch, Checksum::Mismatch) {
            Decision::Damage(_) => {
                let following = following.expect("a write counts as damaged only if a later one follows");
                let what =
                    format!("there is no readable header here, but the log goes on to byte {following} at least");
                Err(damaged(file, hole.offset, what))
            }
            Decision::Seal if hole.is_unreadable => {
                let what = "the device cannot read the place behind the last write that was found, so nobody can tell \
                    whether there is another one";
                Err(damaged(file, hole.offset, what.to_owned()))
            }
            Decision::Seal => {
                self.step = match walked.last {
                    Some(_) => Step::Check { walked, check: Check::Directory },
                    None => {
                        self.never_opened(file);
                        Step::Candidate
                    }
                };
                Ok(Flow::Continue)
            }
            Decision::Keep | Decision::CopyForward | Decision::DiscardTorn => {
                panic!("a WAL write without a header is neither copied nor discarded")
            }
        }
    }

    fn check_last(&mut self) -> Result<Flow, Exit> {
        let Step::Check { walked, check } = &mut self.step else { panic!("the WAL survey is not checking a write") };
        let walked = *walked;
        let (last, _) = walked.last.expect("the WAL file being checked has a write");
        let Some((directory, payload, offset)) = check.advance(&last, &mut self.window, self.files[&last.file])? else {
            return Ok(Flow::Wait);
        };
        let (proven_file, proven_end) = self.proven_end;
        if proven_file > last.file {
            return Err(missing(proven_file, proven_end));
        }
        let is_proven = proven_file == last.file && last.end() <= proven_end;
        let proof = if is_proven { Proof::Proven } else { Proof::Last };
        // Where the log ends without the last write: in the previous file if that write is the first of its file.
        let end_before =
            if walked.has_before { (last.file, last.offset) } else { (last.previous.file, last.previous.end) };
        let decision = decide(proof, HeaderState::Valid, directory, payload);
        self.newest = Some((last.file, walked));
        self.step = match decision {
            Decision::Keep => Step::Chain { next: (last.file, last.end()) },
            // The reader determines which payloads are damaged and whether that is fatal.
            Decision::Damage(Part::Payload) => Step::Chain { next: (last.file, last.end()) },
            Decision::CopyForward => {
                sometimes!(WriteCarriedForward);
                self.findings.unproven = Some(last);
                Step::Chain { next: end_before }
            }
            Decision::DiscardTorn if walked.has_before => Step::Chain { next: end_before },
            Decision::DiscardTorn => {
                // The file's first write is torn. It may have been a copy of a complete write that is still in the
                // previous file, past the end recorded in the torn write's header. So examine the previous file.
                self.proven_end = self.proven_end.max(end_before);
                self.findings.free.push(last.file);
                self.newest = None;
                Step::Candidate
            }
            Decision::Damage(part) => {
                let part = match part {
                    Part::Header => "header",
                    Part::Directory => "directory",
                    Part::Payload => "payload",
                };
                return Err(damaged(last.file, offset, format!("the {part} of write {} is damaged", last.number)));
            }
            Decision::Seal => panic!("a WAL file is sealed only where a header is missing"),
        };
        Ok(Flow::Continue)
    }

    fn never_opened(&mut self, file: FileSequence) {
        if self.files.last_key_value().is_some_and(|(newest, _)| *newest == file) {
            self.findings.never_opened = Some(file);
        } else {
            self.findings.free.push(file);
        }
    }

    fn follow_chain(&mut self, (file, end): (FileSequence, u64)) -> Result<Flow, Exit> {
        if let Some(base) = self.rules.base
            && file < base.file
        {
            let what = format!(
                "the log does not reach back to this file, though a checkpoint needs write {} of it",
                base.write
            );
            return Err(damaged(base.file, 0, what));
        }
        if file.0 == 0 {
            self.step = self.leftovers();
            return Ok(Flow::Continue);
        }
        if !self.files.contains_key(&file) {
            return Err(missing(file, end));
        }
        let header = match self.header_at(file, 0)? {
            HeaderRead::Wait => return Ok(Flow::Wait),
            HeaderRead::Header(header, _) => header,
            HeaderRead::Nothing | HeaderRead::Unreadable => {
                let what = "the header of the file's first write is not readable, though a later file names it";
                return Err(damaged(file, 0, what.to_owned()));
            }
        };
        if header.previous.file >= file {
            let what = format!("the file names file {}, which is not older, as its predecessor", header.previous.file);
            return Err(damaged(file, 0, what));
        }
        self.findings.proven.push(WriteRange { file, start: 0, end });
        if let Some(base) = self.rules.base
            && file == base.file
        {
            if header.number > base.write {
                let what = format!(
                    "the file begins with write {}, though a checkpoint needs write {}",
                    header.number, base.write
                );
                return Err(damaged(file, 0, what));
            }
            self.step = self.leftovers();
            return Ok(Flow::Continue);
        }
        self.step = Step::Chain { next: (header.previous.file, header.previous.end) };
        Ok(Flow::Continue)
    }

    /// Called when the chain of files is complete, and still ordered newest first.
    fn leftovers(&mut self) -> Step {
        let Some((newest, walked)) = self.newest else { return Step::Done };
        let is_proven = self.findings.proven.first().is_some_and(|range| range.file == newest);
        let bytes_max = self.file_bytes / WAL_CARRIED_FILE_PART;
        let base_is_before = self.rules.base.is_none_or(|base| base.file < newest);
        self.findings.may_be_carried = is_proven && walked.opens && walked.bytes <= bytes_max && base_is_before;
        Step::Leftovers { from: self.rules.base.map_or(FileSequence(0), |base| FileSequence(base.file.0 + 1)) }
    }

    /// Classifies an older file outside the log: its records were rewritten, or it was released and not yet recycled.
    fn examine_leftover(&mut self, from: FileSequence) -> Result<Flow, Exit> {
        let (newest, _) = self.newest.expect("the newest WAL file is found before its predecessors");
        let is_proven = self.findings.proven.first().is_some_and(|range| range.file == newest);
        let in_log = |file: FileSequence| self.findings.proven.iter().any(|range| range.file == file);
        let mut older = self.files.range(from..).map(|(file, _)| *file).take_while(|file| *file <= newest);
        let Some(file) = older.find(|file| !in_log(*file)) else {
            self.step = Step::Done;
            return Ok(Flow::Continue);
        };
        // A file with only its run's first write holds only copies, possibly unsynced, so it is freed unless it is the
        // newest. A second write proves the copies durable; until then the originals must be kept.
        if is_proven || file == newest {
            self.leftover(file, is_proven);
            return Ok(Flow::Continue);
        }
        match self.header_at(file, 0)? {
            HeaderRead::Wait => return Ok(Flow::Wait),
            // Without a first write, the file has no later ones.
            HeaderRead::Nothing => self.leftover(file, true),
            HeaderRead::Unreadable => self.leftover(file, false),
            HeaderRead::Header(header, _) if header.opens => self.step = Step::Leftover { file, first: header },
            HeaderRead::Header(..) => self.leftover(file, false),
        }
        Ok(Flow::Continue)
    }

    fn scan_after_first_write(&mut self, file: FileSequence, first: Header) -> Result<Flow, Exit> {
        match self.header_at(file, first.end())? {
            HeaderRead::Wait => return Ok(Flow::Wait),
            HeaderRead::Nothing => self.leftover(file, true),
            HeaderRead::Unreadable => self.leftover(file, false),
            HeaderRead::Header(..) => {
                // The second write proves `first` durable, so an older file that continues the log at the same point is
                // obsolete.
                if let Some(older) = self.proven_leftover.replace(first)
                    && older.previous == first.previous
                {
                    self.findings.free.extend(self.findings.held.extract_if(.., |held| *held == older.file));
                }
                self.leftover(file, false);
            }
        }
        Ok(Flow::Continue)
    }

    fn leftover(&mut self, file: FileSequence, is_free: bool) {
        if is_free {
            self.findings.free.push(file);
        } else {
            self.findings.held.push(file);
        }
        self.step = Step::Leftovers { from: FileSequence(file.0 + 1) };
    }

    /// Reads the header at an offset, ignoring stale headers from before recycling.
    fn header_at(&mut self, file: FileSequence, offset: u64) -> Result<HeaderRead, Exit> {
        if offset >= self.files[&file] {
            return Ok(HeaderRead::Nothing);
        }
        let Some(bytes) = self.window.bytes(file, offset, HEADER_BYTES) else { return Ok(HeaderRead::Wait) };
        if self.window.is_unreadable(offset, HEADER_BYTES) {
            return Ok(HeaderRead::Unreadable);
        }
        match Header::decode(&bytes, self.rules.key) {
            Ok((header, crc)) if header.belongs(file, offset) => {
                let size = self.files[&file];
                if size < header.file_bytes {
                    let what =
                        format!("the file ends here, but had {} bytes before its first write", header.file_bytes);
                    return Err(damaged(file, size, what));
                }
                Ok(HeaderRead::Header(Header { file, ..header }, crc))
            }
            // Offset 0 never holds payload that merely looks like a header, so the file really has another WAL's key.
            Err(HeaderError::Foreign) if offset == 0 => {
                Err(Exit::Refused(format!("{} was written for another data directory", FileName::Wal(file).path())))
            }
            Err(HeaderError::Version(version)) => {
                Err(not_readable_by_this_build(file, offset, &format!("format version {version}")))
            }
            Ok(_) | Err(HeaderError::Absent | HeaderError::Foreign) => Ok(HeaderRead::Nothing),
        }
    }
}

enum HeaderRead {
    Header(Header, u32),
    Nothing,
    Unreadable,
    Wait,
}

impl Check {
    /// Returns the checksum results of the write's record directories and payloads, and the offset of the first
    /// failure. `None` while a read is pending.
    fn advance(
        &mut self,
        header: &Header,
        window: &mut Window,
        file_size: u64,
    ) -> Result<Option<(Checksum, Checksum, u64)>, Exit> {
        let file = header.file;
        loop {
            match self {
                Self::Directory => {
                    let start = header.directory_start();
                    if header.payload_start().saturating_add(header.payload_length) > file_size {
                        // The file was truncated, or never grew to hold the write.
                        return Ok(Some((Checksum::Mismatch, Checksum::Mismatch, file_size)));
                    }
                    let length = usize::try_from(header.directories_length()).expect("a write lies within its file");
                    let Some(bytes) = window.readable_bytes(file, start, length)? else { return Ok(None) };
                    let own = header.directory.length as usize;
                    if bytes.len() != length
                        || !header.directory.matches(&bytes[..own])
                        || !header.previous_directory.matches(&bytes[own..])
                    {
                        return Ok(Some((Checksum::Mismatch, Checksum::Mismatch, start)));
                    }
                    *self = Self::Payloads { directory: Directory::new(bytes.slice(..own), header), item: None };
                }
                Self::Payloads { directory, item } => {
                    let Some(partial) = item else {
                        let next = directory.next_item().map_err(|error| unusable(file, header, error))?;
                        let Some(next) = next else { return Ok(Some((Checksum::Matches, Checksum::Matches, 0))) };
                        *item = Some(Partial::new(next, header));
                        continue;
                    };
                    if partial.left == 0 {
                        if partial.crc != partial.item.checksum().0 {
                            let (payload_pos, _) = partial.item.payload().unwrap_or((0, 0));
                            let offset = header.payload_start() + u64::from(payload_pos);
                            return Ok(Some((Checksum::Matches, Checksum::Mismatch, offset)));
                        }
                        *item = None;
                        continue;
                    }
                    let length = partial.left.min(limit!(WalRead, WAL_READ_BYTES) as u64);
                    let wanted = usize::try_from(length).expect("the length is at most that of one WAL read");
                    let Some(bytes) = window.readable_bytes(file, partial.offset, wanted)? else { return Ok(None) };
                    if bytes.len() != wanted {
                        return Ok(Some((Checksum::Matches, Checksum::Mismatch, partial.offset)));
                    }
                    partial.crc = crc::append(partial.crc, &bytes);
                    partial.offset += length;
                    partial.left -= length;
                }
            }
        }
    }
}

impl Partial {
    fn new(item: Item, header: &Header) -> Self {
        let (payload_pos, left) = item.payload().unwrap_or((0, 0));
        Self { item, offset: header.payload_start() + u64::from(payload_pos), left, crc: item.checksum().1 }
    }
}

fn missing(file: FileSequence, end: u64) -> Exit {
    damaged(file, 0, format!("the file is missing or empty, though a later file names byte {end} as its end"))
}
