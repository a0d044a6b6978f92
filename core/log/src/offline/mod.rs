//! Inspects the files of a stopped node and reports their contents and damage.
//!
//! Invariant: does no I/O, trusts no length before verifying its checksum, and continues after damage at the next valid
//! header. A torn last write and an already repaired payload are not reported as damage.

pub mod checkpoint;
mod lost;
pub mod wal;

use kauri_base::{
    ids::{GroupId, LogIndex},
    io::FileName,
};

/// Damage in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub file: FileName,
    /// Byte of the file at which the damaged part begins.
    pub offset: u64,
    pub what: String,
    /// Set if the damage is in the payload of a Raft entry.
    pub entry: Option<(GroupId, LogIndex)>,
}
