//! The expected lengths and CRCs of a checkpoint's files, for scrubbing.

use kauri_base::{ids::GroupId, io::FileName};
use kauri_protocol::crc;

use super::{
    CheckpointDone, ImageFile,
    format::{IMAGE_HEADER_BYTES, ImageHeader},
};
use crate::wal::WalKey;

/// Length and CRC of a whole file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenFile {
    pub file: FileName,
    pub length: u64,
    pub crc: u32,
}

impl CheckpointDone {
    pub fn written(&self) -> WrittenFile {
        WrittenFile { file: FileName::Checkpoint(self.number), length: self.length, crc: self.crc }
    }
}

impl ImageFile {
    pub fn written(&self, key: WalKey, group: GroupId) -> WrittenFile {
        let header = ImageHeader { key, group, checkpoint: self.checkpoint }.encode();
        let length = usize::try_from(self.length).expect("an image fits into memory");
        WrittenFile {
            file: FileName::Image { group, checkpoint: self.checkpoint },
            length: IMAGE_HEADER_BYTES as u64 + self.length,
            crc: crc::combine(crc::of(&header), self.crc, length),
        }
    }
}
