//! Checks a compacted file, offline.

use kauri_base::{ids::GroupId, io::FileName, limits::segment_chunk_bytes};
use kauri_protocol::crc;

use super::{
    Compaction,
    format::{Chunk, TRAILER_BYTES, Trailer, decode_head, decode_index, tail_bytes},
};
use crate::{offline::Finding, segment::format::DamageKind};

/// Read each range that [`CompactedCheck::wanted`] returns, then call `finish`.
#[derive(Debug)]
pub struct CompactedCheck {
    file: FileName,
    group: GroupId,
    length: u64,
    stage: Stage,
    findings: Vec<Finding>,
}

#[derive(Debug)]
enum Stage {
    End,
    Index(Trailer),
    Chunks {
        head: Trailer,
        chunks: Vec<Chunk>,
        checked: usize,
    },
    /// The trailer or index is damaged, so no checksums are available.
    Unknown,
}

impl CompactedCheck {
    /// `length` is the file's size in bytes.
    ///
    /// # Panics
    /// If `file` is not a compacted file.
    pub fn new(file: FileName, length: u64) -> Self {
        let FileName::Compacted { group, .. } = file else { panic!("{} is not a compacted file", file.path()) };
        Self { file, group, length, stage: Stage::End, findings: Vec::new() }
    }

    /// The offset and length of the next read, or `None` when done.
    pub fn wanted(&self) -> Option<(u64, usize)> {
        let tail = |bytes: u64| {
            let bytes = bytes.min(self.length);
            (self.length - bytes, usize::try_from(bytes).expect("an index fits into memory"))
        };
        match &self.stage {
            Stage::End => Some(tail(TRAILER_BYTES as u64)),
            Stage::Index(head) => Some(tail(tail_bytes(head.data_bytes))),
            Stage::Chunks { head, chunks, checked } if *checked < chunks.len() => {
                let file_pos = (checked * segment_chunk_bytes()) as u64;
                let length = (head.data_bytes - file_pos).min(segment_chunk_bytes() as u64);
                Some((file_pos, usize::try_from(length).expect("a chunk's size fits into usize")))
            }
            Stage::Chunks { .. } | Stage::Unknown => None,
        }
    }

    /// Checks the requested bytes, which may be short at the end of the file.
    pub fn take(&mut self, bytes: &[u8]) {
        self.stage = match std::mem::replace(&mut self.stage, Stage::Unknown) {
            Stage::End => decode_head(self.group, bytes, self.length).map_or(Stage::Unknown, Stage::Index),
            Stage::Index(head) => match decode_index(head, bytes) {
                Some(chunks) => Stage::Chunks { head, chunks, checked: 0 },
                None => Stage::Unknown,
            },
            Stage::Chunks { head, chunks, checked } => {
                let wanted =
                    (head.data_bytes - (checked * segment_chunk_bytes()) as u64).min(segment_chunk_bytes() as u64);
                if bytes.len() as u64 != wanted || crc::of(bytes) != chunks[checked].crc {
                    self.find((checked * segment_chunk_bytes()) as u64, DamageKind::ChunkChecksum);
                }
                Stage::Chunks { head, chunks, checked: checked + 1 }
            }
            Stage::Unknown => unreachable!("the check of an unknown file requests no bytes"),
        };
        if matches!(self.stage, Stage::Unknown) {
            self.find(self.length.saturating_sub(TRAILER_BYTES as u64), DamageKind::CompactedEnd);
        }
    }

    fn find(&mut self, offset: u64, what: DamageKind) {
        self.findings.push(Finding { file: self.file, offset, what: what.to_string(), entry: None });
    }

    /// The file's compaction offsets and the size of its batches. `None` if its trailer is damaged.
    pub fn compaction(&self) -> Option<(Compaction, u64)> {
        match &self.stage {
            Stage::Index(head) | Stage::Chunks { head, .. } => Some((head.compaction, head.data_bytes)),
            Stage::End | Stage::Unknown => None,
        }
    }

    pub fn finish(self) -> Vec<Finding> {
        assert_eq!(self.wanted(), None, "the check has read the whole compacted file");
        self.findings
    }
}
