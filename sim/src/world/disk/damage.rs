//! DiskFaults faults: bit rot, unreadable sectors, misdirected or lost writes, and rollbacks.
//!
//! Invariant: damage to durable bytes is visible at once, as if the page had just been evicted, unless an unsynced
//! write covers it. Data that a sync failed to persist stays visible until the cache is evicted. The caller chooses the
//! target and checks the damage budget.

use std::ops::Range;

use bytes::Bytes;
use kauri_core::io::FileName;

use super::{
    Disk,
    file::{Change, File, Pending, Sequence},
    pages::PAGE_BYTES,
};
use crate::{plan::DiskRegion, rng::Rng};

/// The unit in which data becomes unreadable. The kernel reads whole pages, whatever the sector size.
pub(crate) const UNREADABLE_BYTES: u64 = 4096;

impl File {
    /// Rebuilds the cache from the durable bytes and the pending changes.
    fn reload_cache(&mut self) {
        self.cache = self.durable.clone();
        for Pending { change, .. } in &self.pending {
            change.apply(&mut self.cache);
        }
        self.has_dropped_writes = false;
    }

    fn is_unreadable(&self, range: &Range<u64>) -> bool {
        let sectors = range.start / UNREADABLE_BYTES..range.end.div_ceil(UNREADABLE_BYTES);
        self.unreadable.range(sectors).next().is_some()
    }

    /// Whether this range contains an unreadable sector.
    pub(super) fn has_unreadable(&self, offset: u64, length: usize) -> bool {
        !self.unreadable.is_empty() && self.is_unreadable(&(offset..self.size().min(offset + length as u64)))
    }

    /// Remaps unreadable pages that are overwritten. A partial write loses the rest of the page, because the driver
    /// zeroes it first (see [`DiskAction::Write`]).
    pub(super) fn replace_unreadable(&mut self, sequence: Sequence, change: &Change) {
        if self.unreadable.is_empty() {
            return;
        }
        let changed = match *change {
            Change::Write { offset, length, .. } | Change::Zero { offset, length } => offset..offset + length,
            Change::Resize { size } => size..u64::MAX,
        };
        let hit = changed.start / UNREADABLE_BYTES..changed.end.div_ceil(UNREADABLE_BYTES);
        for page in self.unreadable.range(hit).copied().collect::<Vec<_>>() {
            self.unreadable.remove(&page);
            let start = page * UNREADABLE_BYTES;
            if start < changed.start || changed.end < start + UNREADABLE_BYTES {
                let zeros = Change::Zero { offset: start, length: UNREADABLE_BYTES };
                zeros.apply(&mut self.cache);
                self.pending.push(Pending { sequence, change: zeros });
            }
            // Should the power fail before the sync, the old bytes must not come back.
            self.durable.zero(start, UNREADABLE_BYTES.min(self.durable.size().saturating_sub(start)));
        }
    }
}

impl Disk {
    /// The total size of all files, without the holes of segments.
    pub(super) fn used(&self) -> u64 {
        let previous = self.previous.values().flatten().map(|(name, file)| (*name, file));
        let current = self.entries.all().filter_map(|(name, inode)| Some((name, self.files.get(&inode)?)));
        let holes =
            |name, file: &File| if DiskRegion::Log.holds(name) { file.cache.hole_bytes(0, file.size()) } else { 0 };
        current.chain(previous).map(|(name, file)| file.size() - holes(name, file)).sum()
    }

    /// How much [`Disk::used`] grows by a write.
    pub(super) fn growth(&self, name: FileName, written: Range<u64>) -> u64 {
        let extension = written.end.saturating_sub(self.size(name));
        let Some(file) = self.of(name).filter(|_| DiskRegion::Log.holds(name)) else { return extension };
        let filled = file.cache.hole_bytes(written.start, written.end.min(file.size()));
        extension + filled - file.cache.hole_bytes(file.size(), written.start)
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used()
    }

    pub(super) fn size(&self, file: FileName) -> u64 {
        self.of(file).map_or(0, File::size)
    }

    fn of(&self, file: FileName) -> Option<&File> {
        self.files.get(&self.entries.find(file)?)
    }

    fn file_mut(&mut self, file: FileName) -> Option<&mut File> {
        self.files.get_mut(&self.entries.find(file)?)
    }

    /// The files of a kind that would be there after a power loss now, with their sizes.
    pub(crate) fn durable_files(&self, region: DiskRegion) -> Vec<(FileName, u64)> {
        let durable = self.entries.durable().filter(|(file, _)| region.holds(*file));
        durable.filter_map(|(file, inode)| Some((file, self.files.get(&inode)?.durable_content().size()))).collect()
    }

    /// Every file that would be there after a power loss now, with its bytes.
    pub fn durable(&self) -> impl Iterator<Item = (FileName, Bytes)> + '_ {
        let file = |(name, inode)| (name, self.files.get(&inode).map(|file| file.durable_content()));
        let durable = self.entries.durable().map(file);
        durable.filter_map(|(name, durable_content)| Some((name, durable_content?.read(0, usize::MAX))))
    }

    /// Reads durable bytes. `None` if the file's directory entry is not durable.
    pub(crate) fn durable_content(&self, file: FileName, offset: u64, length: usize) -> Option<Bytes> {
        let inode = self.entries.find_durable(file)?;
        Some(self.files.get(&inode)?.durable_content().read(offset, length))
    }

    /// The first position at or after `offset` whose durable bytes may be nonzero.
    pub(crate) fn seek_data(&self, file: FileName, offset: u64) -> Option<u64> {
        self.files.get(&self.entries.find_durable(file)?)?.durable_content().seek_data(offset)
    }

    /// Reads durable bytes. `None` if the range contains an unreadable sector.
    pub(crate) fn readable(&self, file: FileName, offset: u64, length: usize) -> Option<Bytes> {
        let inode = self.entries.find_durable(file)?;
        let file = self.files.get(&inode)?;
        (!file.is_unreadable(&(offset..offset + length as u64))).then(|| file.durable_content().read(offset, length))
    }

    pub(super) fn peek(&self, file: FileName, offset: u64, length: usize) -> Option<Bytes> {
        Some(self.of(file)?.read(offset, length))
    }

    pub(super) fn has_unsynced(&self, file: FileName, through: Sequence) -> bool {
        self.of(file).is_some_and(|file| file.pending.first().is_some_and(|pending| pending.sequence <= through))
    }

    /// Simulates a failed sync: marks the pending changes clean, but persists only those that `reached` selects.
    pub(super) fn drop_unsynced(
        &mut self,
        file: FileName,
        through: Sequence,
        mut reached: impl FnMut(&Change) -> bool,
    ) {
        let Some(file) = self.file_mut(file) else { return };
        let dropped = file.pending.partition_point(|pending| pending.sequence <= through);
        for Pending { change, .. } in file.pending.drain(..dropped) {
            if reached(&change) {
                change.apply(&mut file.durable);
            }
        }
        file.has_dropped_writes |= dropped > 0;
    }

    /// Syncs a file, but persists one write at a random disk position. Returns false if no write can be misdirected.
    pub(super) fn misdirect(&mut self, rng: &mut Rng, file: FileName, through: Sequence) -> bool {
        let victims: Vec<(FileName, u64)> =
            self.durable_files(DiskRegion::Any).into_iter().filter(|(_, size)| *size > 0).collect();
        let Some(own) = self.file_mut(file) else { return false };
        let dropped = own.pending.partition_point(|pending| pending.sequence <= through);
        let misdirected =
            own.pending[..dropped].iter().position(|pending| matches!(pending.change, Change::Write { .. }));
        let Some(misdirected) = misdirected.filter(|_| !victims.is_empty()) else { return false };
        let mut bytes = Vec::new();
        for (index, Pending { change, .. }) in own.pending.drain(..dropped).enumerate() {
            match change {
                Change::Write { slices, .. } if index == misdirected => bytes = slices.concat(),
                change => change.apply(&mut own.durable),
            }
        }
        own.has_dropped_writes = true;
        let (victim, size) = *rng.pick(&victims);
        let page = PAGE_BYTES as u64;
        let at = rng.below(size.div_ceil(page)) * page;
        // Drop the bytes past the victim's end, as if they had hit unused blocks.
        bytes.truncate(usize::try_from(size - at).expect("simulated files fit into memory"));
        self.overwrite(victim, at, &bytes);
        true
    }

    /// Bytes from a random position in another file of this disk.
    pub(super) fn read_elsewhere(&self, rng: &mut Rng, except: FileName, length: usize) -> Bytes {
        let files: Vec<(FileName, u64)> =
            self.durable_files(DiskRegion::Any).into_iter().filter(|(file, _)| *file != except).collect();
        if files.is_empty() {
            return Bytes::new();
        }
        let (file, size) = *rng.pick(&files);
        let page = PAGE_BYTES as u64;
        let at = rng.below(size.div_ceil(page) + 1) * page;
        self.durable_content(file, at, length).unwrap_or_default()
    }

    /// Overwrites durable bytes. Does nothing if the file's directory entry is not durable.
    pub(crate) fn overwrite(&mut self, file: FileName, offset: u64, bytes: &[u8]) {
        let Some(inode) = self.entries.find_durable(file) else { return };
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.durable.write(offset, bytes);
        file.reload_cache();
    }

    pub(crate) fn make_unreadable(&mut self, file: FileName, offset: u64) {
        let Some(inode) = self.entries.find_durable(file) else { return };
        if let Some(file) = self.files.get_mut(&inode) {
            file.unreadable.insert(offset / UNREADABLE_BYTES);
        }
    }

    pub(crate) fn evict_clean_pages(&mut self) {
        self.files.values_mut().filter(|file| file.has_dropped_writes).for_each(File::reload_cache);
    }

    /// A copy of the disk without any unsynced changes.
    pub(crate) fn durable_state(&self) -> Self {
        let mut copy = self.clone();
        for file in copy.files.values_mut() {
            file.lose_power(|_, _| {});
        }
        copy.entries.lose_power(|_| super::directory::Surviving::First(0));
        copy
    }

    /// Replaces the disk's contents with an older copy, or wipes it if `other` is `None`.
    pub(crate) fn replace_by(&mut self, other: Option<Self>) {
        let sequence = self.sequence;
        *self = other.unwrap_or_default();
        self.sequence = self.sequence.max(sequence);
    }
}
