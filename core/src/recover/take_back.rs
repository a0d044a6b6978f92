//! The way back from a life that a node began because its log could not be explained.
//!
//! If all nodes of a cluster did so at once, because of a build that reads logs wrongly, say, none is filled by the others:
//! the old files are all there is, and another build may explain them.
//!
//! Invariant: a life in which the node has a replica of anything is not given up, because the cluster has replaced the one
//! before it then.

use super::{Directory, Disks};
use crate::{
    io::{Directory as DirectoryName, DiskAction, DiskError, DiskOutput, FileName},
    log::identity::Identity,
};

/// Why there is no way back.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoWayBack {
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

/// Makes a directory what it was before its node gave it up. The same again goes on where a crash interrupted it.
///
/// # Errors
///
/// [`NoWayBack`]; nothing was changed unless the disk failed.
pub fn take_back(directory: &Directory, number: usize, disks: &mut Disks<'_>) -> Result<Identity, NoWayBack> {
    let identity = directory.identity.taken_back().ok_or(NoWayBack::NothingBefore)?;
    // What cannot be read may hold replicas; only what a crash of this very command left is known to hold none.
    let is_readable = directory.content.is_ok();
    if directory.groups().next().is_some() || (!is_readable && has_log(directory, number, disks)?) {
        return Err(NoWayBack::Replaced);
    }
    let mut run = |action| disks(number, action);
    for place in [DirectoryName::Wal, DirectoryName::Checkpoints, DirectoryName::Images] {
        let DiskOutput::List(files) = run(DiskAction::List { directory: place })? else {
            panic!("a listing is answered by a list")
        };
        for (file, _) in files.into_iter().filter(|(file, _)| directory.identity.incarnation.has(*file)) {
            run(DiskAction::Remove { file })?;
        }
        run(DiskAction::SyncDirectory { directory: place })?;
    }
    let (file, bytes) = (FileName::IdentityNew, identity.encode());
    run(DiskAction::Create { file, size: 0 })?;
    run(DiskAction::Write { file, offset: 0, slices: vec![bytes] })?;
    run(DiskAction::Sync { file })?;
    run(DiskAction::Rename { from: file, to: FileName::Identity })?;
    run(DiskAction::SyncDirectory { directory: DirectoryName::Root })?;
    Ok(identity)
}

fn has_log(directory: &Directory, number: usize, disks: &mut Disks<'_>) -> Result<bool, DiskError> {
    let DiskOutput::List(files) = disks(number, DiskAction::List { directory: DirectoryName::Wal })? else {
        panic!("a listing is answered by a list")
    };
    Ok(files.iter().any(|(file, _)| directory.identity.incarnation.has(*file)))
}
