//! Writes one checkpoint, and the images it needs, through effects.
//!
//! Invariant: operations run one at a time, and [`Writer::done`] returns a record only after all files and their
//! directories are synced. A full disk is not fatal: the writer removes its files and abandons the checkpoint.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use kauri_base::{
    ids::{CheckpointNumber, GroupId, LogIndex, OperationId, ReplicaId, Term},
    io::{Directory, DiskAction, DiskError, DiskOperation, DiskResult, Effects, Exit, FileName, Issuer, OperationIds},
    limits::CHECKPOINT_SLICE_BYTES,
};
use kauri_protocol::crc;

use super::{
    format::{CheckpointDone, Closing, FRAME_HEADER_BYTES, FrameHeader, Header, ImageHeader, WalPosition},
    section::{GroupSection, ImageFile, SectionPayload},
};
use crate::{
    record::{EntryFile, EntryLocation},
    segment::ScrubPosition,
    wal::WalKey,
};

/// The location of an entry's payload in a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacedEntry {
    pub group: GroupId,
    pub index: LogIndex,
    pub term: Term,
    pub location: EntryLocation,
}

/// Call [`Writer::poll`] after any other method.
#[derive(Debug)]
pub struct Writer {
    key: WalKey,
    number: CheckpointNumber,
    from: WalPosition,
    /// Slices that have not been written yet.
    open: Vec<Bytes>,
    open_bytes: usize,
    /// Total bytes added.
    length: u64,
    crc: u32,
    groups: u64,
    images: BTreeSet<FileName>,
    /// Queued image writes, and the final syncs or removals.
    actions: VecDeque<DiskAction>,
    in_flight: Option<InFlight>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Open,
    Closing,
    Done,
    /// The partial files are being removed.
    Removing,
    Abandoned,
}

#[derive(Debug)]
struct InFlight {
    id: OperationId,
    verb: &'static str,
    path: String,
}

impl Writer {
    pub fn new(key: WalKey, number: CheckpointNumber, from: WalPosition, scrub: ScrubPosition) -> Self {
        let mut writer = Self {
            key,
            number,
            from,
            open: Vec::new(),
            open_bytes: 0,
            length: 0,
            crc: 0,
            groups: 0,
            images: BTreeSet::new(),
            actions: VecDeque::new(),
            in_flight: None,
            stage: Stage::Open,
        };
        let header = Header { key, number, from, scrub }.encode();
        writer.append(Bytes::copy_from_slice(&header));
        writer
    }

    pub fn number(&self) -> CheckpointNumber {
        self.number
    }

    pub fn from(&self) -> WalPosition {
        self.from
    }

    /// Backpressure: whether the next section may be added.
    pub fn has_room(&self) -> bool {
        self.stage == Stage::Open
            && self.actions.is_empty()
            && self.open_bytes < limit!(CheckpointWrite, CHECKPOINT_SLICE_BYTES)
    }

    /// Writes a state machine's image to its own file. Returns the reference for the group's section.
    pub fn add_image(&mut self, group: GroupId, image: Bytes) -> ImageFile {
        assert_eq!(self.stage, Stage::Open, "nothing is added to a closed checkpoint");
        let file = FileName::Image { group, checkpoint: self.number };
        let header = ImageHeader { key: self.key, group, checkpoint: self.number }.encode();
        let image_file = ImageFile { checkpoint: self.number, length: image.len() as u64, crc: crc::of(&image) };
        assert!(self.images.insert(file), "a checkpoint has one image for each group");
        let mut offset = header.len() as u64;
        let slices = vec![Bytes::copy_from_slice(&header)];
        self.actions.push_back(DiskAction::Write { file, offset: 0, slices });
        let mut rest = image;
        while !rest.is_empty() {
            let slice = rest.split_to(rest.len().min(limit!(CheckpointWrite, CHECKPOINT_SLICE_BYTES)));
            let next = offset + slice.len() as u64;
            self.actions.push_back(DiskAction::Write { file, offset, slices: vec![slice] });
            offset = next;
        }
        image_file
    }

    /// Adds a group and returns the locations of its inline entries.
    pub fn add(&mut self, section: &GroupSection) -> Vec<PlacedEntry> {
        assert_eq!(self.stage, Stage::Open, "nothing is added to a closed checkpoint");
        let encoded = section.encode();
        let body = self.length + FRAME_HEADER_BYTES as u64;
        let placed = encoded
            .payloads
            .iter()
            .map(|&(nth, at)| placed_entry(section, nth, EntryFile::Checkpoint(self.number), body + at))
            .collect();
        self.append_frame(&FrameHeader::of_group(&encoded.slices), encoded.slices);
        self.groups += 1;
        placed
    }

    /// Ends the checkpoint. `destroyed` lists replicas removed from this node that the metadata may still assign to it.
    pub fn close(&mut self, destroyed: BTreeSet<(GroupId, ReplicaId)>) {
        let body = vec![Closing { groups: self.groups, destroyed }.encode()];
        self.append_frame(&FrameHeader::of_closing(&body), body);
        self.stage = Stage::Closing;
    }

    fn append_frame(&mut self, header: &FrameHeader, body: Vec<Bytes>) {
        self.append(Bytes::copy_from_slice(&header.encode()));
        body.into_iter().for_each(|slice| self.append(slice));
    }

    fn append(&mut self, slice: Bytes) {
        self.length += slice.len() as u64;
        self.crc = crc::append(self.crc, &slice);
        self.open_bytes += slice.len();
        self.open.push(slice);
    }

    pub fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        if self.in_flight.is_some() {
            return;
        }
        if self.actions.is_empty() {
            match self.stage {
                Stage::Open | Stage::Closing if !self.open.is_empty() => {
                    let offset = self.length - self.open_bytes as u64;
                    let slices = std::mem::take(&mut self.open);
                    self.open_bytes = 0;
                    self.actions.push_back(DiskAction::Write { file: self.file(), offset, slices });
                    if self.stage == Stage::Closing {
                        self.sync_all();
                    }
                }
                Stage::Closing => self.stage = Stage::Done,
                Stage::Removing => self.stage = Stage::Abandoned,
                Stage::Open | Stage::Done | Stage::Abandoned => {}
            }
        }
        let Some(action) = self.actions.pop_front() else { return };
        let id = ids.next_id(Issuer::CheckpointWriter);
        self.in_flight = Some(in_flight(id, &action));
        effects.disk.push(DiskOperation { id, action });
    }

    fn sync_all(&mut self) {
        self.actions.extend(self.images.iter().map(|image| DiskAction::Sync { file: *image }));
        if !self.images.is_empty() {
            self.actions.push_back(DiskAction::SyncDirectory { directory: Directory::Images });
        }
        self.actions.push_back(DiskAction::Sync { file: self.file() });
        self.actions.push_back(DiskAction::SyncDirectory { directory: Directory::Checkpoints });
    }

    /// False if the operation is not the writer's.
    ///
    /// # Errors
    ///
    /// [`Exit::DiskFailed`] for everything but a full disk.
    pub fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        let Some(done) = self.in_flight.take_if(|in_flight| in_flight.id == operation) else { return Ok(false) };
        match result {
            Ok(_) => {}
            Err(DiskError::Full) if self.stage != Stage::Removing => self.abandon(),
            Err(error) => return Err(Exit::DiskFailed { operation: done.verb, file: done.path, error: *error }),
        }
        Ok(true)
    }

    /// Abandons the checkpoint and removes its files.
    pub fn abandon(&mut self) {
        if matches!(self.stage, Stage::Removing | Stage::Abandoned) {
            return;
        }
        self.stage = Stage::Removing;
        self.open.clear();
        let file = self.file();
        self.actions = self.images.iter().copied().chain([file]).map(|file| DiskAction::Remove { file }).collect();
    }

    pub fn is_abandoned(&self) -> bool {
        self.stage == Stage::Abandoned
    }

    /// The record to append to the WAL, once all files are durable.
    pub fn done(&self) -> Option<CheckpointDone> {
        (self.stage == Stage::Done).then_some(CheckpointDone {
            number: self.number,
            length: self.length,
            crc: self.crc,
            from: self.from,
        })
    }

    fn file(&self) -> FileName {
        FileName::Checkpoint(self.number)
    }
}

/// Locates inline entry number `nth` of a section, whose payload starts at `offset` of `file`.
pub(super) fn placed_entry(section: &GroupSection, nth: usize, file: EntryFile, offset: u64) -> PlacedEntry {
    let entry = &section.entries[nth];
    let SectionPayload::Inline { context, data, crc } = &entry.payload else {
        panic!("only inline entries are located in a checkpoint")
    };
    let length = |bytes: &Bytes| u32::try_from(bytes.len()).expect("limits keep entries far below 4 GiB");
    PlacedEntry {
        group: section.group,
        index: LogIndex(section.truncated.0 + 1 + nth as u64),
        term: entry.term,
        location: EntryLocation { file, offset, context_length: length(context), data_length: length(data), crc: *crc },
    }
}

fn in_flight(id: OperationId, action: &DiskAction) -> InFlight {
    let (verb, path) = match action {
        DiskAction::Write { file, .. } => ("write", file.path()),
        DiskAction::Sync { file } => ("sync", file.path()),
        DiskAction::SyncDirectory { directory } => ("sync", directory.path()),
        DiskAction::Remove { file } => ("removal", file.path()),
        DiskAction::Create { .. }
        | DiskAction::Allocate { .. }
        | DiskAction::Read { .. }
        | DiskAction::Truncate { .. }
        | DiskAction::Rename { .. }
        | DiskAction::Previous(_)
        | DiskAction::List { .. } => panic!("a checkpoint writer only writes, syncs and removes"),
    };
    InFlight { id, verb, path }
}
