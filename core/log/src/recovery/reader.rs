//! Reads and verifies complete WAL writes in order.
//!
//! Invariant: a record is returned only if the header chain and its write's record directory are intact or can be
//! restored from the next write. An entry with a damaged payload is returned marked and empty; any other damage is an
//! error. Before the base, only the chain is verified. [`super::survey`] finds the end of the log.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use kauri_base::{
    ids::{FileSequence, OperationId, WriteNumber},
    io::{DiskResult, Effects, Exit, OperationIds},
    limits::WAL_BLOCK_BYTES,
};
use kauri_protocol::crc;

use super::{
    damaged,
    decision::{Checksum, Decision, Header as HeaderState, Proof, decide},
    not_readable_by_this_build,
    repair::{Tail, rebuild},
    window::Window,
};
use crate::{
    record::{PayloadState, RecoveredRecord},
    recovery::Rules,
    wal::format::{Directory, DirectoryError, HEADER_BYTES, Header, HeaderError, Item},
};

/// A contiguous range of writes in one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriteRange {
    pub(super) file: FileSequence,
    pub(super) start: u64,
    /// Always a write boundary.
    pub(super) end: u64,
}

#[derive(Debug)]
pub(super) struct Reader {
    rules: Rules,
    window: Window,
    write_ranges: VecDeque<WriteRange>,
    /// The files of ranges that [`Reader::extend`] will add, in order.
    later_files: Vec<FileSequence>,
    /// The last write read. When starting from a checkpoint, `None` until the first header is read.
    tail: Option<Tail>,
    /// The file's size according to the last header.
    file_bytes: Option<u64>,
    step: Step,
}

#[derive(Debug)]
enum Step {
    Header,
    /// A header is missing. Searches for the next one from `offset` on.
    Search {
        offset: u64,
        damage: Exit,
    },
    /// Rebuilds the missing header from the next write.
    Rebuild {
        next: Header,
        damage: Exit,
    },
    Directory {
        header: Header,
        crc: u32,
    },
    /// Looks for the next write, which has a copy of the damaged record directory.
    FindCopy {
        header: Header,
        crc: u32,
        following: CopyLocation,
    },
    Copy {
        header: Header,
        crc: u32,
        next: Header,
    },
    Payloads {
        header: Header,
        crc: u32,
        directory_bytes: Bytes,
        directory: Directory,
        item: Option<Item>,
    },
}

/// Where the next write is looked for.
#[derive(Clone, Copy, Debug)]
enum CopyLocation {
    /// In the same file. That write need not be known to be synced: its record directory copy has its own checksum.
    InThisFile,
    InNextFile,
}

enum Flow {
    Continue,
    Record(RecoveredRecord),
    Wait,
}

#[derive(Debug)]
pub(super) enum Next {
    Record(RecoveredRecord),
    /// Waits for the disk.
    Pending,
    /// All ranges were read.
    End,
}

impl Reader {
    pub(super) fn new(rules: Rules, write_ranges: impl IntoIterator<Item = WriteRange>) -> Self {
        Self {
            rules,
            window: Window::default(),
            write_ranges: write_ranges.into_iter().collect(),
            later_files: Vec::new(),
            tail: rules.base.is_none().then(Tail::default),
            file_bytes: None,
            step: Step::Header,
        }
    }

    /// Announces the files of later ranges. The first write of each can repair the last write before it.
    pub(super) fn followed_by(self, files: impl IntoIterator<Item = FileSequence>) -> Self {
        Self { later_files: files.into_iter().collect(), ..self }
    }

    /// Adds more writes to read after [`Next::End`].
    pub(super) fn extend(&mut self, range: WriteRange) {
        self.write_ranges.push_back(range);
    }

    /// The last write. Valid after [`Next::End`].
    pub(super) fn tail(&self) -> &Tail {
        self.tail.as_ref().expect("recovery has read at least one WAL write")
    }

    /// The size of the last write's file according to its headers. `None` if no write was read.
    pub(super) fn file_bytes(&self) -> Option<u64> {
        self.file_bytes
    }

    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        self.window.poll(effects, ids);
    }

    pub(super) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        self.window.handle(operation, result)
    }

    /// Files with unreadable sectors.
    pub(super) fn unreadable(&self) -> &BTreeSet<FileSequence> {
        self.window.unreadable()
    }

    pub(super) fn next(&mut self) -> Result<Next, Exit> {
        loop {
            let Some(&range) = self.write_ranges.front() else { return Ok(Next::End) };
            if range.start == range.end {
                self.write_ranges.pop_front();
                continue;
            }
            let flow = match &self.step {
                Step::Header => self.read_header(range)?,
                Step::Search { .. } => self.search(range)?,
                Step::Rebuild { .. } => self.rebuild(range)?,
                Step::Directory { header, crc } => self.read_directory(range, *header, *crc)?,
                Step::FindCopy { header, crc, following } => self.find_copy(range, *header, *crc, *following)?,
                Step::Copy { header, crc, next } => self.read_copy(range, *header, *crc, *next)?,
                Step::Payloads { .. } => self.read_record(range)?,
            };
            match flow {
                Flow::Continue => {}
                Flow::Record(record) => return Ok(Next::Record(record)),
                Flow::Wait => return Ok(Next::Pending),
            }
        }
    }

    fn read_header(&mut self, range: WriteRange) -> Result<Flow, Exit> {
        let WriteRange { file, start, end } = range;
        let Some(bytes) = self.window.bytes(file, start, HEADER_BYTES) else { return Ok(Flow::Wait) };
        let number = self.tail.as_ref().map_or("which comes first".to_owned(), |tail| (tail.number.0 + 1).to_string());
        let (header, crc) = match Header::decode(&bytes, self.rules.key) {
            Ok((header, crc)) if header.belongs(file, start) => (header, crc),
            Err(HeaderError::Version(version)) => {
                return Err(not_readable_by_this_build(file, start, &format!("format version {version}")));
            }
            Ok(_) | Err(HeaderError::Absent | HeaderError::Foreign) => {
                let what = format!("the header of write {number} is not readable, though a later write proves it");
                return match self.reject(HeaderState::Absent, Checksum::Mismatch, range, start, what) {
                    // A file's first header cannot be rebuilt: nothing else holds its number and predecessor.
                    Err(damage @ Exit::Damaged { .. }) if start > 0 && self.file_bytes.is_some() => {
                        self.step = Step::Search { offset: start + WAL_BLOCK_BYTES as u64, damage };
                        Ok(Flow::Continue)
                    }
                    rejected => rejected,
                };
            }
        };
        let tail = self.tail.get_or_insert_with(|| Tail {
            number: WriteNumber(header.number.0.saturating_sub(1)),
            previous: header.previous,
            directory: Bytes::new(),
            directory_extent: header.previous_directory,
        });
        // Write numbers may jump at the first write after a restart, which replaces the writes whose records it copies.
        let is_successor = header.number.0 == tail.number.0 + 1 || (header.opens && header.number > tail.number);
        let follows = is_successor
            && header.synced.0 + 1 == header.number.0
            && header.previous == tail.previous
            && header.previous_directory == tail.directory_extent;
        if !follows {
            let what = format!("write {} does not follow write {}, which stands before it", header.number, tail.number);
            return Err(damaged(file, start, what));
        }
        if header.end() > end {
            let what = format!(
                "write {} runs past byte {end}, where a later write says the log ends in this file",
                header.number
            );
            return Err(damaged(file, start, what));
        }
        self.file_bytes = Some(header.file_bytes);
        self.step = Step::Directory { header, crc };
        Ok(Flow::Continue)
    }

    fn file_after(&self, file: FileSequence) -> Option<FileSequence> {
        self.write_ranges.iter().map(|range| range.file).chain(self.later_files.iter().copied()).find(|it| *it > file)
    }

    /// Finds the write after a damaged header.
    fn search(&mut self, range: WriteRange) -> Result<Flow, Exit> {
        let next_file = self.file_after(range.file);
        let Step::Search { offset, damage } = &mut self.step else { panic!("the WAL reader is not searching") };
        loop {
            // The next write need not be known to be synced, because the header rebuilt from it is verified by CRC.
            let (file, at) = if *offset <= range.end {
                (range.file, *offset)
            } else {
                (next_file.ok_or_else(|| damage.clone())?, 0)
            };
            let Some(bytes) = self.window.bytes(file, at, HEADER_BYTES) else { return Ok(Flow::Wait) };
            match Header::decode(&bytes, self.rules.key) {
                Ok((next, _)) if next.belongs(file, at) => {
                    self.step = Step::Rebuild { next, damage: damage.clone() };
                    return Ok(Flow::Continue);
                }
                Ok(_) | Err(_) if file != range.file => return Err(damage.clone()),
                Ok(_) | Err(_) => *offset += WAL_BLOCK_BYTES as u64,
            }
        }
    }

    fn rebuild(&mut self, range: WriteRange) -> Result<Flow, Exit> {
        let Step::Rebuild { next, damage } = &self.step else { panic!("the WAL reader is not searching") };
        let start = next.directory_start() + u64::from(next.directory.length);
        let length = next.previous_directory.length as usize;
        let Some(bytes) = self.window.bytes(next.file, start, length) else { return Ok(Flow::Wait) };
        let tail = self.tail.as_ref().expect("an earlier WAL write was read");
        let file_bytes = self.file_bytes.expect("a header has given the size of this WAL file");
        match rebuild(tail, (range.file, range.start, file_bytes), next, &bytes) {
            Some((header, crc)) => {
                self.has_directory(header, crc, &bytes);
                Ok(Flow::Continue)
            }
            None => Err(damage.clone()),
        }
    }

    fn read_directory(&mut self, range: WriteRange, header: Header, crc: u32) -> Result<Flow, Exit> {
        let length = usize::try_from(header.directories_length()).expect("a write lies within its file");
        let Some(bytes) = self.window.bytes(range.file, header.directory_start(), length) else {
            return Ok(Flow::Wait);
        };
        let own = header.directory.length as usize;
        // Verify only this write's record directory. Its copy of the previous write's directory is not needed here.
        match bytes.get(..own).filter(|bytes| header.directory.matches(bytes)) {
            Some(directory) => self.has_directory(header, crc, directory),
            None => self.step = Step::FindCopy { header, crc, following: CopyLocation::InThisFile },
        }
        Ok(Flow::Continue)
    }

    fn has_directory(&mut self, header: Header, crc: u32, bytes: &[u8]) {
        // Copy the record directory, so it does not keep the read buffer alive.
        let directory_bytes = Bytes::copy_from_slice(bytes);
        let directory = Directory::new(directory_bytes.clone(), &header);
        self.step = Step::Payloads { header, crc, directory_bytes, directory, item: None };
    }

    /// Finds the copy of a damaged record directory in the next write, in this file or the next.
    fn find_copy(
        &mut self,
        range: WriteRange,
        header: Header,
        crc: u32,
        following: CopyLocation,
    ) -> Result<Flow, Exit> {
        let location = match following {
            CopyLocation::InThisFile => Some((range.file, header.end())),
            CopyLocation::InNextFile => self.file_after(range.file).map(|file| (file, 0)),
        };
        let Some((file, offset)) = location else { return self.reject_directory(range, &header) };
        let Some(bytes) = self.window.bytes(file, offset, HEADER_BYTES) else { return Ok(Flow::Wait) };
        let next = Header::decode(&bytes, self.rules.key).ok().map(|(next, _)| next).filter(|next| {
            next.belongs(file, offset)
                && next.previous == header.as_previous(crc)
                && next.previous_directory == header.directory
        });
        self.step = match (next, following) {
            (Some(next), _) => Step::Copy { header, crc, next },
            (None, CopyLocation::InThisFile) => Step::FindCopy { header, crc, following: CopyLocation::InNextFile },
            (None, CopyLocation::InNextFile) => return self.reject_directory(range, &header),
        };
        Ok(Flow::Continue)
    }

    fn read_copy(&mut self, range: WriteRange, header: Header, crc: u32, next: Header) -> Result<Flow, Exit> {
        let start = next.directory_start() + u64::from(next.directory.length);
        let length = next.previous_directory.length as usize;
        let Some(bytes) = self.window.bytes(next.file, start, length) else { return Ok(Flow::Wait) };
        if header.directory.matches(&bytes) {
            self.has_directory(header, crc, &bytes);
        } else if next.file == header.file {
            self.step = Step::FindCopy { header, crc, following: CopyLocation::InNextFile };
        } else {
            return self.reject_directory(range, &header);
        }
        Ok(Flow::Continue)
    }

    fn reject_directory(&mut self, range: WriteRange, header: &Header) -> Result<Flow, Exit> {
        let what = format!("the directory of write {} is damaged", header.number);
        self.reject(HeaderState::Valid, Checksum::Mismatch, range, header.directory_start(), what)
    }

    fn read_record(&mut self, range: WriteRange) -> Result<Flow, Exit> {
        let Step::Payloads { header, crc, directory_bytes, directory, item } = &mut self.step else {
            panic!("the WAL reader is not searching")
        };
        if item.is_none() {
            *item = directory.next_item().map_err(|error| unusable(range.file, header, error))?;
        }
        let Some(found) = *item else {
            self.tail = Some(Tail {
                number: header.number,
                previous: header.as_previous(*crc),
                directory: std::mem::take(directory_bytes),
                directory_extent: header.directory,
            });
            self.write_ranges[0].start = header.end();
            self.step = Step::Header;
            return Ok(Flow::Continue);
        };
        if self.rules.base.is_some_and(|base| header.number < base.write) {
            *item = None;
            return Ok(Flow::Continue);
        }
        let (payload_pos, length) = found.payload().unwrap_or((0, 0));
        let offset = header.payload_start() + u64::from(payload_pos);
        let length = usize::try_from(length).expect("a write lies within its file");
        let payload = if length == 0 { Some(Bytes::new()) } else { self.window.bytes(range.file, offset, length) };
        let Some(payload) = payload else { return Ok(Flow::Wait) };
        let (expected, seed) = found.checksum();
        let (write, location) = (header.number, found.location(range.file, header.payload_start()));
        if payload.len() == length && crc::append(seed, &payload) == expected {
            *item = None;
            let record = found.into_record(payload);
            return Ok(Flow::Record(RecoveredRecord { write, record, location, payload: PayloadState::Intact }));
        }
        let what = format!("a payload of write {write} is damaged: {found:?}");
        let rejected = self.reject(HeaderState::Valid, Checksum::Matches, range, offset, what);
        match (rejected, found.without_payload()) {
            // The entry is fully identified, so a peer can repair its payload.
            (Err(Exit::Damaged { .. }), Some(record)) => {
                let Step::Payloads { item, .. } = &mut self.step else { panic!("the WAL reader is not searching") };
                *item = None;
                Ok(Flow::Record(RecoveredRecord { write, record, location, payload: PayloadState::Damaged }))
            }
            (rejected, _) => rejected,
        }
    }

    /// Reports damage, since all writes read here were synced.
    fn reject(
        &mut self,
        header: HeaderState,
        directory: Checksum,
        range: WriteRange,
        offset: u64,
        what: String,
    ) -> Result<Flow, Exit> {
        match decide(Proof::Proven, header, directory, Checksum::Mismatch) {
            Decision::Damage(_) => Err(damaged(range.file, offset, what)),
            Decision::Seal | Decision::DiscardTorn => {
                self.write_ranges.clear();
                self.step = Step::Header;
                Ok(Flow::Continue)
            }
            Decision::Keep | Decision::CopyForward => panic!("recovery never keeps a damaged WAL write"),
        }
    }
}

/// The error for a record directory with a valid checksum that this build cannot decode.
pub(super) fn unusable(file: FileSequence, header: &Header, error: DirectoryError) -> Exit {
    match error {
        DirectoryError::UnknownKind(_) | DirectoryError::UnknownEntryKind(_) => {
            not_readable_by_this_build(file, header.directory_start(), &error.to_string())
        }
        DirectoryError::Length | DirectoryError::Position => {
            damaged(file, header.directory_start(), format!("the directory of write {}: {error}", header.number))
        }
    }
}
