//! The data formats of segments, checksum files and log images. Pure data: nothing here starts I/O.

mod batch;
pub(super) mod checksums;
mod content;
mod damage;
mod discarded;
mod image;
mod index;
pub(super) mod last_block;
mod position;
pub(super) mod references;

pub use self::{
    batch::AppliedBatch,
    checksums::first_batch,
    content::Content,
    damage::{Damage, DamageKind, ReadError, RecoveryError},
    image::{LogImage, LogImageError},
    references::{Extent, References, SegmentId, listed_bytes},
};
pub(super) use self::{
    batch::{BatchHeader, applied_batch, batches, check_header},
    checksums::{ChunkEntry, ProvenChunks, ProvenSegment, Salvaged},
    content::{Closing, ContentCrc},
    discarded::Discarded,
    image::{AppliedImage, SegmentImage},
    index::{Entry, Index, IndexEntry},
    last_block::partial_block,
    position::{Begin, Position, chunk_size, chunks_in},
};
