//! Checks one checkpoint file and lists its contents.
//!
//! A checkpoint file that no WAL record commits is unfinished, and is never used.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_base::{
    ids::{FileSequence, GroupId, LogIndex},
    io::FileName,
    limits::CHECKPOINTS_KEPT,
};
use kauri_protocol::crc;

use super::Finding;
use crate::{
    checkpoint::{
        CheckpointDone, GroupSection, ImageFile, MachineImage, SectionPayload, WalPosition,
        format::{FRAME_HEADER_BYTES, Frame, FrameHeader, HEADER_BYTES, Header, IMAGE_HEADER_BYTES, ImageHeader},
    },
    segment::LogImage,
    wal::WalKey,
};

/// The readable contents of a checkpoint.
#[derive(Debug, Default)]
pub struct CheckpointFile {
    /// The start of WAL replay.
    pub from: Option<WalPosition>,
    pub logs: BTreeMap<GroupId, LogImage>,
    /// Groups with a separate image file.
    pub images: BTreeMap<GroupId, ImageFile>,
    pub groups: u64,
    /// The applied index of each group.
    pub applied: BTreeMap<GroupId, LogIndex>,
    /// Unapplied entries whose payload is in this file.
    pub entries: BTreeSet<(GroupId, LogIndex)>,
    pub findings: Vec<Finding>,
}

/// Checks a file against the WAL record that commits it.
pub fn check(key: WalKey, done: &CheckpointDone, bytes: &Bytes) -> CheckpointFile {
    let name = FileName::Checkpoint(done.number);
    let mut found = CheckpointFile::default();
    let finding = |offset: usize, what: String| Finding { file: name, offset: offset as u64, what, entry: None };
    match Header::decode(bytes, key) {
        Ok(header) if header.number == done.number && header.from == done.from => found.from = Some(header.from),
        Ok(_) => found.findings.push(finding(0, "the header is that of another checkpoint".to_owned())),
        Err(error) => found.findings.push(finding(0, error.to_string())),
    }
    let mut at = HEADER_BYTES;
    let mut closed = false;
    while at < bytes.len() && !closed {
        let opened = FrameHeader::decode(&bytes[at..]).and_then(|header| {
            let start = at + FRAME_HEADER_BYTES;
            let end = start.saturating_add(header.length as usize);
            let body = bytes.slice(start..end.min(bytes.len()));
            Ok((header.open(&body)?, end))
        });
        match opened {
            Ok((Frame::Group(section), end)) => {
                match GroupSection::decode(&section) {
                    Ok((section, _)) => {
                        if let Some(what) = found.take(section) {
                            found.findings.push(finding(at, what));
                        }
                    }
                    Err(error) => found.findings.push(finding(at, error.to_string())),
                }
                at = end;
            }
            Ok((Frame::Closing(closing), end)) => {
                if closing.groups != found.groups {
                    let what = format!("it holds {} groups, but says {}", found.groups, closing.groups);
                    found.findings.push(finding(at, what));
                }
                closed = true;
                at = end;
            }
            // The frame's length is unreliable, so later frames cannot be located.
            Err(error) => {
                found.findings.push(finding(at, error.to_string()));
                return found;
            }
        }
    }
    let whole = bytes.len() as u64 == done.length && crc::of(bytes) == done.crc;
    if found.findings.is_empty() && !(closed && at == bytes.len() && whole) {
        let what = format!("the file is not the one of {} bytes that was finished", done.length);
        found.findings.push(finding(at.min(bytes.len()), what));
    }
    found
}

/// The oldest WAL file that recovery may replay. `checkpoints` must be in order. Older checkpoints than the kept ones
/// stay only for their entries or await removal, and the WAL after them may be released.
pub fn wal_base(checkpoints: &[CheckpointFile]) -> Option<FileSequence> {
    checkpoints.iter().rev().filter_map(|found| found.from).take(CHECKPOINTS_KEPT).map(|from| from.file).min()
}

impl CheckpointFile {
    fn take(&mut self, section: GroupSection) -> Option<String> {
        self.groups += 1;
        self.applied.insert(section.group, section.applied);
        for (entry, index) in section.entries.iter().zip(section.truncated.0 + 1..) {
            if matches!(entry.payload, SectionPayload::Inline { .. }) {
                self.entries.insert((section.group, LogIndex(index)));
            }
        }
        if let MachineImage::File(image) = section.image {
            self.images.insert(section.group, image);
        }
        let log = Bytes::from(section.log?.concat());
        match LogImage::decode(log) {
            Ok(log) => {
                self.logs.insert(section.group, log);
                None
            }
            Err(error) => Some(format!("the log of group {}: {error}", section.group)),
        }
    }
}

/// Checks an image file that a checkpoint names.
pub fn check_image(key: WalKey, group: GroupId, image: &ImageFile, bytes: Option<&Bytes>) -> Option<Finding> {
    let file = FileName::Image { group, checkpoint: image.checkpoint };
    let what = match bytes {
        None => "the file is missing, though a checkpoint names it".to_owned(),
        Some(bytes) => match ImageHeader::decode(bytes, key) {
            Err(error) => error.to_string(),
            Ok(header) if header.group != group || header.checkpoint != image.checkpoint => {
                "the header is that of another image".to_owned()
            }
            Ok(_) => {
                let body = bytes.slice(IMAGE_HEADER_BYTES..);
                if body.len() as u64 == image.length && crc::of(&body) == image.crc {
                    return None;
                }
                "the bytes do not have the checksum that the checkpoint names".to_owned()
            }
        },
    };
    Some(Finding { file, offset: 0, what, entry: None })
}
