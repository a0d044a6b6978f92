//! Checkpoints: files with the state of a shard's groups, which make the older WAL unnecessary.
//!
//! Owns the file [`format`], the state of one group ([`GroupSection`], also the content of
//! [`WalRecord::Switch`](super::record::WalRecord::Switch)), the reader and the writer. Creation records, memberships
//! and images are opaque here. Does not decide when a checkpoint is due.
//!
//! Invariant: a checkpoint is valid only if a WAL record holds its length and checksum. That record is appended only
//! after all of the checkpoint's files are durable.

pub(crate) mod format;
mod reader;
mod section;
#[cfg(test)]
mod tests;
mod writer;
mod written;

pub use self::{
    format::{CheckpointDone, FormatError, WalPosition},
    reader::{Checkpoint, FoundSection, Read, Reader, Unusable},
    section::{
        EncodedSection, GroupSection, ImageFile, MachineImage, Quarantine, SectionEntry, SectionError, SectionPayload,
    },
    writer::{PlacedEntry, Writer},
    written::WrittenFile,
};
