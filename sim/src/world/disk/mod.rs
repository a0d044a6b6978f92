//! The disk of one node: files, directories, and what a crash leaves of them.
//!
//! Each file has a durable content and a list of operations that were not synced; each directory likewise. Killing the
//! process keeps the page cache. A power loss keeps the durable content and, by the disk's [`PowerMode`], some of the
//! rest. Invariant: synced data survives every crash, unless its sector was being rewritten (see [`power`]). Sectors of
//! 512 or 4096 bytes are atomic, nothing larger is. Latencies and pending failures are in [`queue`].

pub(crate) mod damage;
mod directory;
#[cfg(test)]
mod fault_tests;
mod faults;
mod file;
mod pages;
mod power;
#[cfg(test)]
mod power_tests;
pub mod queue;
pub(crate) mod segments;
pub(crate) mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kauri_core::{
    ids::BootNumber,
    io::{Directory, DiskAction, DiskError, DiskOutput, FileName, PreviousFiles},
};

use self::{
    directory::{Entries, Inode},
    file::{Change, File, Sequence},
    pages::Pages,
};
pub use self::{faults::OneShotFault, power::PowerMode};
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    rng::Rng,
};

/// How many removed files are kept, so that their blocks can appear in other files.
const STALE_FILES_MAX: usize = 4;

/// The files of one node.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    files: BTreeMap<Inode, File>,
    entries: Entries,
    /// The directories that the node moved to `previous/`. Faults are never injected into them.
    previous: BTreeMap<(BootNumber, Directory), Vec<(FileName, File)>>,
    next_inode: u64,
    sequence: Sequence,
    /// The last read's buffer, reused once no other reference to it exists.
    last_read: Option<Bytes>,
    /// The contents of removed files, whose blocks are reused without being cleared.
    stale_data: VecDeque<Pages>,
    has_torn_segment: bool,
}

impl Disk {
    /// Whether a power loss during an append has ever destroyed synced bytes of a segment.
    pub(crate) fn has_torn_segment(&self) -> bool {
        self.has_torn_segment
    }

    /// The sequence number of the newest operation. A sync covers only operations completed before it was issued.
    pub(crate) fn sequence(&self) -> Sequence {
        self.sequence
    }

    /// Carries an operation out. `through` is [`Disk::sequence`] at the time the operation was issued.
    pub(crate) fn perform(&mut self, action: DiskAction, through: Sequence) -> Result<DiskOutput, DiskError> {
        match action {
            DiskAction::Create { file, size } => {
                let inode = self.open_or_create(file);
                let sequence = self.next_sequence();
                self.file(inode).change(sequence, Change::Resize { size: 0 });
                let sequence = self.next_sequence();
                self.file(inode).change(sequence, Change::Zero { offset: 0, length: size });
            }
            DiskAction::Allocate { file, size } => {
                let inode = self.open_or_create(file);
                let sequence = self.next_sequence();
                self.file(inode).change(sequence, Change::Resize { size });
            }
            DiskAction::Write { file, offset, slices } => {
                let inode = self.open_or_create(file);
                let sequence = self.next_sequence();
                self.file(inode).change(sequence, Change::write(offset, slices));
            }
            DiskAction::Sync { file } => {
                let inode = self.entries.find(file).ok_or(DiskError::NotFound)?;
                self.file(inode).sync(through);
            }
            DiskAction::SyncDirectory { directory } => {
                self.entries.sync(directory, through);
                self.forget_unlinked();
            }
            DiskAction::Read { file, offset, length } => {
                let inode = self.entries.find(file).ok_or(DiskError::NotFound)?;
                let file = self.file(inode);
                if file.has_unreadable(offset, length) {
                    return Err(faults::DEVICE_ERROR);
                }
                // Recovery drops each chunk before it reads the next, so the reads can share one buffer.
                let buffer = self.last_read.take().and_then(|bytes| bytes.try_into_mut().ok()).unwrap_or_default();
                let bytes = self.file(inode).read_into(buffer, offset, length);
                self.last_read = Some(bytes.clone());
                return Ok(DiskOutput::Read(bytes));
            }
            DiskAction::Truncate { file, length } => {
                let inode = self.entries.find(file).ok_or(DiskError::NotFound)?;
                let sequence = self.next_sequence();
                self.file(inode).change(sequence, Change::Resize { size: length });
            }
            DiskAction::Rename { from, to } => {
                let inode = self.entries.find(from).ok_or(DiskError::NotFound)?;
                let sequence = self.next_sequence();
                self.entries.rename(sequence, from, to, inode);
            }
            DiskAction::Remove { file } => {
                if self.entries.find(file).is_some() {
                    let sequence = self.next_sequence();
                    self.entries.unlink(sequence, file);
                }
            }
            DiskAction::Previous(action) => self.perform_previous(action),
            DiskAction::List { directory } => return Ok(DiskOutput::List(self.list(directory))),
        }
        Ok(DiskOutput::Done)
    }

    fn perform_previous(&mut self, action: PreviousFiles) {
        self.next_sequence();
        match action {
            PreviousFiles::SetAside { boot, directory } => {
                if !self.previous.contains_key(&(boot, directory)) {
                    let names = self.entries.take(directory).into_iter();
                    let files = names.map(|(name, inode)| (name, self.files[&inode].clone())).collect();
                    self.previous.insert((boot, directory), files);
                }
            }
            PreviousFiles::Restore { boot, directory } => {
                let Some(files) = self.previous.remove(&(boot, directory)) else { return };
                self.entries.take(directory);
                for (name, file) in files {
                    let inode = self.open_or_create(name);
                    self.files.insert(inode, file);
                    self.entries.sync(name.directory(), self.sequence);
                }
            }
            PreviousFiles::RemoveGroup(group) => {
                for files in self.previous.values_mut() {
                    files.retain(|(name, _)| !Directory::Group(group).lists(*name));
                }
            }
            PreviousFiles::RemoveAll => self.previous.clear(),
            // No node reads these files again.
            PreviousFiles::KeepDiverged { .. } => {}
        }
        self.forget_unlinked();
    }

    /// Performs an operation that a kill interrupted: not at all, fully, or only a prefix of a write.
    pub(crate) fn perform_partially(
        &mut self,
        rng: &mut Rng,
        action: DiskAction,
        through: Sequence,
        fault_effects: &mut FaultEffects,
    ) {
        let action = match (rng.below(3), action) {
            (0, _) => None,
            (1, DiskAction::Write { file, offset, slices }) => {
                let change = Change::write(offset, slices);
                let kept = rng.range(0, change.length());
                change.prefix(kept).into_write(file)
            }
            (1, DiskAction::Create { file, size }) => Some(DiskAction::Create { file, size: rng.range(0, size) }),
            (_, action) => Some(action),
        };
        match action {
            // The process is gone, so the result is dropped.
            Some(action) => drop(self.perform(action, through)),
            None => fault_effects.add(FaultEffect::OperationCut),
        }
    }

    /// The files of a directory with their sizes, sorted by name.
    pub fn list(&self, directory: Directory) -> Vec<(FileName, u64)> {
        let mut files: Vec<(FileName, u64)> = self
            .entries
            .of(directory)
            .map(|(file, inode)| (file, self.files.get(&inode).map_or(0, File::size)))
            .collect();
        files.sort_by_key(|(file, _)| file.name());
        files
    }

    /// All files, as the page cache shows them.
    pub fn names(&self) -> impl Iterator<Item = FileName> + '_ {
        self.entries.all().map(|(file, _)| file)
    }

    /// A file's content, including unsynced changes.
    pub fn content(&self, file: FileName) -> Option<Bytes> {
        let inode = self.entries.find(file)?;
        Some(self.files.get(&inode)?.read(0, usize::MAX))
    }

    fn next_sequence(&mut self) -> Sequence {
        self.sequence += 1;
        self.sequence
    }

    fn open_or_create(&mut self, file: FileName) -> Inode {
        if let Some(inode) = self.entries.find(file) {
            return inode;
        }
        self.next_inode += 1;
        let inode = Inode(self.next_inode);
        self.files.insert(inode, File::default());
        let sequence = self.next_sequence();
        self.entries.link(sequence, file, inode);
        inode
    }

    fn file(&mut self, inode: Inode) -> &mut File {
        self.files.get_mut(&inode).expect("a linked file exists")
    }

    fn forget_unlinked(&mut self) {
        let Self { entries, files, stale_data, .. } = self;
        let known = entries.inodes();
        files.retain(|inode, file| {
            let is_known = known.contains(inode);
            if !is_known {
                power::keep_stale_data(stale_data, file);
            }
            is_known
        });
    }
}
