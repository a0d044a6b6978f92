//! Reads and verifies one checkpoint and its image files.
//!
//! Invariant: only a fully intact checkpoint is returned. After [`Read::Unusable`] the caller tries an older one. The
//! caller also checks that the WAL commits the checkpoint.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use kauri_base::{
    ids::{CheckpointNumber, GroupId, OperationId, ReplicaId},
    io::{DiskError, DiskResult, Effects, FileName, Issuer, OperationIds},
    limits::CHECKPOINT_READ_BYTES,
};
use kauri_protocol::crc;

use super::{
    format::{
        CheckpointDone, Closing, FRAME_HEADER_BYTES, FormatError, Frame, FrameHeader, HEADER_BYTES, Header,
        IMAGE_HEADER_BYTES, ImageHeader, WalPosition,
    },
    section::{GroupSection, ImageFile, MachineImage, SectionError},
    writer::{PlacedEntry, placed_entry},
};
use crate::{
    record::EntryFile,
    segment::ScrubPosition,
    wal::WalKey,
    window::{Fetched, Window},
};

/// A verified checkpoint.
#[derive(Debug)]
pub struct Checkpoint {
    /// The WAL must contain this record for the checkpoint to be valid.
    pub done: CheckpointDone,
    pub scrub: ScrubPosition,
    pub sections: Vec<FoundSection>,
    pub destroyed: BTreeSet<(GroupId, ReplicaId)>,
}

#[derive(Debug)]
pub struct FoundSection {
    pub section: GroupSection,
    /// The state machine's image, whether inline or from an image file.
    pub image: Bytes,
    /// Where the file holds the payloads of the Raft entries that this section stores inline.
    pub placed: Vec<PlacedEntry>,
}

#[derive(Debug)]
pub enum Read {
    /// A disk read is pending. Poll again after passing its result to `handle`.
    Waiting,
    Whole(Box<Checkpoint>),
    Unusable(Unusable),
}

/// Why a checkpoint cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    #[error("{file} at byte {offset}: {error}")]
    Format { file: String, offset: u64, error: FormatError },
    #[error("{file} at byte {offset}: {error}")]
    Section { file: String, offset: u64, error: SectionError },
    #[error("{file} cannot be read: {error}")]
    Disk { file: String, error: DiskError },
}

#[derive(Debug)]
pub struct Reader {
    key: WalKey,
    number: CheckpointNumber,
    window: Window,
    offset: u64,
    crc: u32,
    from: Option<WalPosition>,
    scrub: ScrubPosition,
    frame: Option<FrameHeader>,
    sections: Vec<FoundSection>,
    closing: Option<Closing>,
    /// The file was found to end after the closing frame.
    ended: bool,
    /// Indexes of the sections whose image files are still unread.
    images: VecDeque<usize>,
    image: Vec<u8>,
}

impl Reader {
    pub fn new(key: WalKey, number: CheckpointNumber) -> Self {
        Self {
            key,
            number,
            window: Window::new(Issuer::CheckpointReader, limit!(CheckpointRead, CHECKPOINT_READ_BYTES)),
            offset: 0,
            crc: 0,
            from: None,
            scrub: ScrubPosition::default(),
            frame: None,
            sections: Vec::new(),
            closing: None,
            ended: false,
            images: VecDeque::new(),
            image: Vec::new(),
        }
    }

    /// The start of WAL replay, once the header has been read.
    pub fn from(&self) -> Option<WalPosition> {
        self.from
    }

    pub fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) -> Read {
        match self.advance() {
            Ok(Some(checkpoint)) => Read::Whole(Box::new(checkpoint)),
            Ok(None) => {
                self.window.poll(effects, ids);
                Read::Waiting
            }
            Err(unusable) => Read::Unusable(unusable),
        }
    }

    /// False if the operation is not the reader's.
    pub fn handle(&mut self, operation: OperationId, result: &DiskResult) -> bool {
        self.window.handle(operation, result)
    }

    /// Returns `None` while a read is pending.
    fn advance(&mut self) -> Result<Option<Checkpoint>, Unusable> {
        let file = FileName::Checkpoint(self.number);
        while self.closing.is_none() {
            if self.from.is_none() {
                let Some(bytes) = self.take(file, HEADER_BYTES)? else { return Ok(None) };
                let header = Header::decode(&bytes, self.key).and_then(|header| match header.number == self.number {
                    true => Ok(header),
                    false => Err(FormatError::Foreign),
                });
                let header = header.map_err(|error| format_error(file, 0, error))?;
                (self.from, self.scrub) = (Some(header.from), header.scrub);
            }
            let Some(frame) = self.frame else {
                let Some(bytes) = self.take(file, FRAME_HEADER_BYTES)? else { return Ok(None) };
                let frame = FrameHeader::decode(&bytes).map_err(|error| format_error(file, self.offset, error))?;
                self.frame = Some(frame);
                continue;
            };
            let at = self.offset;
            let Some(body) = self.take(file, frame.length as usize)? else { return Ok(None) };
            self.frame = None;
            match frame.open(&body).map_err(|error| format_error(file, at, error))? {
                Frame::Group(body) => self.add_section(&body, at)?,
                Frame::Closing(closing) if closing.groups == self.sections.len() as u64 => {
                    self.closing = Some(closing);
                }
                Frame::Closing(_) => return Err(format_error(file, at, FormatError::Length)),
            }
        }
        // The file must end here.
        match if self.ended { Fetched::Bytes(Bytes::new()) } else { self.window.bytes(file, self.offset, 1) } {
            Fetched::Bytes(rest) if rest.is_empty() => self.ended = true,
            Fetched::Bytes(_) => return Err(format_error(file, self.offset, FormatError::Length)),
            Fetched::Wait => return Ok(None),
            Fetched::Failed(error) => return Err(Unusable::Disk { file: file.path(), error }),
        }
        while let Some(&nth) = self.images.front() {
            if !self.read_image(nth)? {
                return Ok(None);
            }
            self.images.pop_front();
        }
        let closing = self.closing.clone().expect("the checkpoint's closing frame was read");
        let from = self.from.expect("a checkpoint's header is read before its frames");
        let done = CheckpointDone { number: self.number, length: self.offset, crc: self.crc, from };
        Ok(Some(Checkpoint {
            done,
            scrub: self.scrub,
            sections: std::mem::take(&mut self.sections),
            destroyed: closing.destroyed,
        }))
    }

    /// The next bytes of the file, or `None` while a read is pending.
    fn take(&mut self, file: FileName, length: usize) -> Result<Option<Bytes>, Unusable> {
        match self.window.bytes(file, self.offset, length) {
            Fetched::Wait => Ok(None),
            Fetched::Failed(error) => Err(Unusable::Disk { file: file.path(), error }),
            Fetched::Bytes(bytes) if bytes.len() < length => Err(format_error(file, self.offset, FormatError::Length)),
            Fetched::Bytes(bytes) => {
                self.crc = crc::append(self.crc, &bytes);
                self.offset += length as u64;
                Ok(Some(bytes))
            }
        }
    }

    fn add_section(&mut self, body: &Bytes, at: u64) -> Result<(), Unusable> {
        let file = FileName::Checkpoint(self.number);
        // A small section must not keep the whole read buffer alive.
        let body = if body.len() < CHECKPOINT_READ_BYTES / 2 { &Bytes::copy_from_slice(body) } else { body };
        let (section, payloads) =
            GroupSection::decode(body).map_err(|error| Unusable::Section { file: file.path(), offset: at, error })?;
        let placed = payloads
            .into_iter()
            .map(|(nth, from)| placed_entry(&section, nth, EntryFile::Checkpoint(self.number), at + from))
            .collect();
        let image = match &section.image {
            MachineImage::Inline(image) => image.clone(),
            MachineImage::File(_) => {
                self.images.push_back(self.sections.len());
                Bytes::new()
            }
        };
        self.sections.push(FoundSection { section, image, placed });
        Ok(())
    }

    /// Returns false while a read is pending.
    fn read_image(&mut self, nth: usize) -> Result<bool, Unusable> {
        let FoundSection { section, image, .. } = &mut self.sections[nth];
        let MachineImage::File(ImageFile { checkpoint, length, crc }) = section.image else {
            panic!("only images with a file of their own are queued for reading")
        };
        let group = section.group;
        let file = FileName::Image { group, checkpoint };
        loop {
            let read = self.image.len() as u64;
            let total = length.saturating_add(IMAGE_HEADER_BYTES as u64);
            if read == total {
                break;
            }
            let wanted =
                usize::try_from(total - read).unwrap_or(usize::MAX).min(limit!(CheckpointRead, CHECKPOINT_READ_BYTES));
            match self.window.bytes(file, read, wanted) {
                Fetched::Wait => return Ok(false),
                Fetched::Failed(error) => return Err(Unusable::Disk { file: file.path(), error }),
                Fetched::Bytes(bytes) if bytes.len() < wanted => {
                    return Err(format_error(file, read, FormatError::Length));
                }
                Fetched::Bytes(bytes) => self.image.extend_from_slice(&bytes),
            }
        }
        let whole = Bytes::from(std::mem::take(&mut self.image));
        let header = ImageHeader::decode(&whole, self.key).map_err(|error| format_error(file, 0, error))?;
        if header != (ImageHeader { key: self.key, group, checkpoint }) {
            return Err(format_error(file, 0, FormatError::Foreign));
        }
        let bytes = whole.slice(IMAGE_HEADER_BYTES..);
        if crc::of(&bytes) != crc {
            return Err(format_error(file, IMAGE_HEADER_BYTES as u64, FormatError::Checksum));
        }
        *image = bytes;
        Ok(true)
    }
}

fn format_error(file: FileName, offset: u64, error: FormatError) -> Unusable {
    Unusable::Format { file: file.path(), offset, error }
}
