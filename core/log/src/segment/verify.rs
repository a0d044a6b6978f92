//! Checks the two files of one segment, offline.
//!
//! Checks the chunks that the checksum file or the checkpoint covers. Recovery discards and rewrites later bytes.

use kauri_base::{
    ids::{GroupId, Offset},
    io::{FileName, SegmentFile},
    limits::segment_chunk_bytes,
};

use super::format::{ChunkEntry, DamageKind, Discarded, LogImage, checksums};
use crate::offline::Finding;

/// Read each chunk that [`SegmentCheck::wanted`] returns, then call `finish`.
#[derive(Debug)]
pub struct SegmentCheck {
    log_file: FileName,
    chunks: Vec<ChunkEntry>,
    discarded: Discarded,
    checked: usize,
    findings: Vec<Finding>,
}

impl SegmentCheck {
    /// `crc_file` is the checksum file, `log_bytes` the segment's length and `listed` the checkpoint's image, if any.
    pub fn new(
        group: GroupId,
        base: Offset,
        crc_file: Option<&[u8]>,
        log_bytes: Option<u64>,
        listed: Option<&LogImage>,
    ) -> Self {
        let file = |kind| FileName::Segment { group, base, kind };
        let discarded = checksums::decode_header(group, base, crc_file.unwrap_or_default()).unwrap_or_default();
        let mut check =
            Self { log_file: file(SegmentFile::Log), chunks: Vec::new(), discarded, checked: 0, findings: Vec::new() };
        let checksum_file = file(SegmentFile::Checksums);
        let damage =
            |offset, kind: DamageKind| Finding { file: checksum_file, offset, what: kind.to_string(), entry: None };
        match checksums::decode(group, base, crc_file.unwrap_or_default()) {
            Ok(proof) => check.chunks.extend(proof.chunks.into_iter().chain(proof.closing)),
            Err((entry, kind)) => check.findings.push(damage(entry.map_or(0, checksums::entry_offset), kind)),
        }
        if let Some(image) = listed.and_then(|image| image.segments.iter().find(|segment| segment.base == base)) {
            let proven = image.proven_chunks as usize;
            if check.chunks.len() < proven && check.findings.is_empty() {
                check.findings.push(damage(checksums::entry_offset(check.chunks.len()), DamageKind::ChecksumEntry));
            } else if check.chunks.len() >= proven {
                // The checksum file takes precedence. The image adds the remaining entries.
                let known = check.chunks.len() - proven;
                check.chunks.extend(image.entries.iter().skip(known));
            }
        }
        let proven: u64 = check.chunks.iter().map(|chunk| u64::from(chunk.bytes)).sum();
        let missing = match log_bytes {
            None if proven > 0 => Some((0, DamageKind::Missing)),
            Some(bytes) if bytes < proven => Some((bytes, DamageKind::Short { proven })),
            None | Some(_) => None,
        };
        if let Some((offset, kind)) = missing {
            check.findings.push(Finding { file: check.log_file, offset, what: kind.to_string(), entry: None });
            let stored_chunks = log_bytes.unwrap_or(0) / segment_chunk_bytes() as u64;
            check.chunks.truncate(usize::try_from(stored_chunks).expect("fewer chunks than were recorded"));
        }
        check
    }

    /// The offset and length of the next chunk to read, or `None` when done.
    pub fn wanted(&self) -> Option<(u64, usize)> {
        let chunk = self.chunks.get(self.checked)?;
        Some(((self.checked * segment_chunk_bytes()) as u64, chunk.bytes as usize))
    }

    /// Checks the requested bytes, which may be short at the end of the file.
    pub fn chunk(&mut self, bytes: &[u8]) {
        let chunk = self.chunks[self.checked];
        if bytes.len() != chunk.bytes as usize || !self.discarded.verifies(self.checked, bytes, chunk.crc) {
            self.findings.push(Finding {
                file: self.log_file,
                offset: (self.checked * segment_chunk_bytes()) as u64,
                what: DamageKind::ChunkChecksum.to_string(),
                entry: None,
            });
        }
        self.checked += 1;
    }

    pub fn finish(self) -> Vec<Finding> {
        assert_eq!(self.checked, self.chunks.len(), "the check has read all chunks of the segment");
        self.findings
    }
}
