//! Restores the previous incarnation of a data directory.
//!
//! If all nodes abandon their files at once, for example under a build that reads logs wrongly, none can refill
//! another. The files in `previous/` are then the only copies, and another build may be able to read them.
//!
//! Invariant: the current incarnation is never discarded once it holds a replica, because that shows that the cluster
//! has already replaced the previous incarnation.

use super::{Directory, Disks};
use crate::{
    io::{Directory as DirectoryName, DiskAction, DiskError, FileName},
    log::identity::{Identity, Move},
};

/// Why the previous incarnation cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TakeBackError {
    #[error(
        "there is nothing to be taken back: this directory was never given up, or the cluster has given its node new replicas since"
    )]
    NothingBefore,
    #[error(
        "the cluster has taken this node in again since, and what the directory was before has no place in it any more"
    )]
    Replaced,
    #[error("the disk failed: {0}")]
    Disk(#[from] DiskError),
}

/// Restores the incarnation that a node abandoned. After a crash, calling it again resumes the work.
///
/// # Errors
///
/// [`TakeBackError`]; nothing was changed unless the disk failed.
pub fn take_back(directory: &Directory, number: usize, disks: &mut Disks<'_>) -> Result<Identity, TakeBackError> {
    let mut identity = match directory.identity.moving {
        Some(Move::Back(_)) => directory.identity.clone(),
        Some(Move::Aside(_)) | None => directory.identity.taken_back().ok_or(TakeBackError::NothingBefore)?,
    };
    // An unreadable directory may hold replicas, unless its old files are still being moved to `previous/`.
    let is_unknown = directory.content.is_err() && directory.identity.moving.is_none();
    if directory.groups().next().is_some() || is_unknown {
        return Err(TakeBackError::Replaced);
    }
    write_identity(&identity, number, disks)?;
    for action in identity.moving.take().into_iter().flat_map(Move::actions) {
        disks(number, action)?;
    }
    write_identity(&identity, number, disks)?;
    Ok(identity)
}

pub(super) fn write_identity(identity: &Identity, number: usize, disks: &mut Disks<'_>) -> Result<(), DiskError> {
    let mut run = |action| disks(number, action);
    let (file, bytes) = (FileName::IdentityNew, identity.encode());
    run(DiskAction::Create { file, size: 0 })?;
    run(DiskAction::Write { file, offset: 0, slices: vec![bytes] })?;
    run(DiskAction::Sync { file })?;
    run(DiskAction::Rename { from: file, to: FileName::Identity })?;
    run(DiskAction::SyncDirectory { directory: DirectoryName::Root })?;
    Ok(())
}
