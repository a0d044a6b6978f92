//! Released WAL files, which are recycled or removed.
//!
//! Invariants: a file leaves the pool once and keeps its name until then. A file whose records recovery rewrote is held
//! until a later write proves the rewrite durable. Only files of the configured size and without bad sectors are
//! recycled: recovery could not tell a bad sector after the log's end from a lost write. A file that segments may refer to
//! is *kept* until the caller frees it.

use std::collections::{BTreeMap, BTreeSet};

use kauri_base::{
    ids::{FileSequence, OperationId},
    io::{DiskResult, Effects, Exit, OperationIds},
};

use super::Removal;
use crate::record::FileRange;

#[derive(Debug)]
pub(crate) struct Pool {
    file_bytes: u64,
    free: BTreeSet<FileSequence>,
    /// Files that may not be overwritten yet, with their sizes.
    held: BTreeMap<FileSequence, u64>,
    /// Contains every file that a segment may refer to. It only grows.
    referenced: Option<FileRange>,
    /// With their sizes, which count as segments do, and not for the WAL's budget.
    kept: BTreeMap<FileSequence, u64>,
    obsolete: BTreeMap<FileSequence, u64>,
    /// Files with bad sectors or unwritten blocks, released or not.
    avoided: BTreeSet<FileSequence>,
    removal: Option<(Removal, u64)>,
}

impl Pool {
    pub(crate) fn new(file_bytes: u64) -> Self {
        Self {
            file_bytes,
            free: BTreeSet::new(),
            held: BTreeMap::new(),
            referenced: None,
            kept: BTreeMap::new(),
            obsolete: BTreeMap::new(),
            avoided: BTreeSet::new(),
            removal: None,
        }
    }

    /// A file that the log no longer needs.
    pub(crate) fn add(&mut self, file: FileSequence, size: u64) {
        if self.referenced.is_some_and(|referenced| referenced.contains(file)) {
            self.kept.insert(file, size);
        } else {
            self.add_unreferenced(file, size);
        }
    }

    /// Keeps these files when they are added.
    pub(crate) fn keep(&mut self, files: FileRange) {
        self.referenced = Some(self.referenced.map_or(files, |referenced| referenced.join(files)));
    }

    pub(super) fn is_referenced(&self) -> bool {
        self.referenced.is_some()
    }

    pub(super) fn kept(&self) -> &BTreeMap<FileSequence, u64> {
        &self.kept
    }

    pub(super) fn free_kept(&mut self, file: FileSequence) {
        let size = self.kept.remove(&file).expect("a kept WAL file is freed once");
        self.add_unreferenced(file, size);
    }

    fn add_unreferenced(&mut self, file: FileSequence, size: u64) {
        if size == self.file_bytes && !self.avoided.remove(&file) {
            self.free.insert(file);
        } else {
            self.obsolete.insert(file, size);
        }
    }

    /// Prevents a file from being recycled.
    pub(crate) fn avoid(&mut self, file: FileSequence) {
        if self.free.remove(&file) {
            self.obsolete.insert(file, self.file_bytes);
        } else {
            self.avoided.insert(file);
        }
    }

    /// A file that may be overwritten after [`Pool::release_held`].
    pub(crate) fn hold(&mut self, file: FileSequence, size: u64) {
        self.held.insert(file, size);
    }

    /// Forgets a file if it is held, because it stays a part of the log.
    pub(crate) fn withdraw(&mut self, file: FileSequence) {
        self.held.remove(&file);
    }

    pub(crate) fn release_held(&mut self) {
        for (file, size) in std::mem::take(&mut self.held) {
            self.add(file, size);
        }
    }

    /// Takes a file to recycle.
    pub(crate) fn take(&mut self) -> Option<FileSequence> {
        self.free.pop_first()
    }

    /// Whether no file is free now, but a held one will be.
    pub(crate) fn is_waiting(&self) -> bool {
        let is_usable = |(file, size): (&FileSequence, &u64)| *size == self.file_bytes && !self.avoided.contains(file);
        self.free.is_empty() && self.held.iter().any(is_usable)
    }

    /// The size of all files that are not kept, including those being removed.
    pub(crate) fn bytes(&self) -> u64 {
        let free = self.free.len() as u64 * self.file_bytes;
        let sizes = self.held.values().chain(self.obsolete.values());
        free + sizes.sum::<u64>() + self.removal.as_ref().map_or(0, |(_, bytes)| *bytes)
    }

    pub(crate) fn is_removing(&self) -> bool {
        !self.obsolete.is_empty() || self.removal.as_ref().is_some_and(|(removal, _)| !removal.is_done())
    }

    /// Schedules free files for removal until at least `bytes` are being freed.
    pub(crate) fn shrink(&mut self, bytes: u64) {
        let mut removed_bytes =
            self.obsolete.values().sum::<u64>() + self.removal.as_ref().map_or(0, |(_, bytes)| *bytes);
        while removed_bytes < bytes
            && let Some(file) = self.free.pop_first()
        {
            self.obsolete.insert(file, self.file_bytes);
            removed_bytes += self.file_bytes;
        }
    }

    pub(crate) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        if self.removal.as_ref().is_some_and(|(removal, _)| removal.is_done()) {
            self.removal = None;
        }
        if self.removal.is_none() && !self.obsolete.is_empty() {
            let obsolete = std::mem::take(&mut self.obsolete);
            let bytes = obsolete.values().sum();
            self.removal = Some((Removal::new(obsolete.into_keys().collect()), bytes));
        }
        if let Some((removal, _)) = &mut self.removal {
            removal.poll(effects, ids);
        }
    }

    /// Returns false if the operation is not one of the pool's removals.
    pub(crate) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        match &mut self.removal {
            Some((removal, _)) => removal.handle(operation, result),
            None => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::io::DiskOutput;

    use super::*;

    const FILE_BYTES: u64 = 1 << 20;

    #[test]
    fn a_file_with_a_bad_sector_is_never_used_again() {
        let [bad, bad_and_free, bad_and_held, good] = [1, 2, 3, 4].map(FileSequence);
        let mut pool = Pool::new(FILE_BYTES);
        pool.avoid(bad);
        pool.add(bad, FILE_BYTES);
        pool.add(bad_and_free, FILE_BYTES);
        pool.avoid(bad_and_free);
        pool.hold(bad_and_held, FILE_BYTES);
        pool.avoid(bad_and_held);
        assert!(!pool.is_waiting());
        pool.release_held();
        assert_eq!(pool.take(), None);
        pool.add(good, FILE_BYTES);
        assert_eq!(pool.take(), Some(good));
        assert_eq!(pool.bytes(), 3 * FILE_BYTES, "WAL files count toward the pool's size until they are removed");

        let (mut effects, mut ids) = (Effects::default(), OperationIds::default());
        while pool.is_removing() {
            pool.poll(&mut effects, &mut ids);
            for operation in std::mem::take(&mut effects.disk) {
                assert!(pool.handle(operation.id, &Ok(DiskOutput::Done)).unwrap());
            }
        }
        pool.poll(&mut effects, &mut ids);
        assert_eq!((pool.take(), pool.bytes()), (None, 0));
    }
}
