//! A snapshot of a file's durable content, used to find the first position that has changed since.
//!
//! Invariant: the reported position may be too early, but never too late: no content or readability changed before it.

use std::collections::BTreeSet;

use kauri_core::io::FileName;

use super::{Disk, damage::UNREADABLE_BYTES, pages::Pages};

/// A file's durable pages and unreadable sectors. Empty if its directory entry was not durable.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSnapshot {
    pages: Pages,
    unreadable: BTreeSet<u64>,
}

impl Disk {
    pub(crate) fn snapshot(&self, file: FileName) -> FileSnapshot {
        let found = self.entries.find_durable(file).and_then(|inode| self.files.get(&inode));
        found.map_or_else(FileSnapshot::default, |file| FileSnapshot {
            pages: file.durable_content().clone(),
            unreadable: file.unreadable.clone(),
        })
    }

    /// The length of the file's prefix that is unchanged since `before`; [`u64::MAX`] if nothing has changed.
    pub(crate) fn same_until(&self, file: FileName, before: &FileSnapshot) -> u64 {
        let Some(file) = self.entries.find_durable(file).and_then(|inode| self.files.get(&inode)) else { return 0 };
        let sector = file.unreadable.symmetric_difference(&before.unreadable).next();
        let unreadable = sector.map_or(u64::MAX, |sector| sector * UNREADABLE_BYTES);
        file.durable_content().same_until(&before.pages).min(unreadable)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kauri_core::{ids::FileSequence, io::DiskAction};

    use super::*;

    const FILE: FileName = FileName::Wal(FileSequence(1));

    fn write(disk: &mut Disk, offset: u64, bytes: usize) {
        disk.perform(DiskAction::Write { file: FILE, offset, slices: vec![Bytes::from(vec![7; bytes])] }, u64::MAX)
            .unwrap();
    }

    fn sync(disk: &mut Disk) {
        disk.perform(DiskAction::Sync { file: FILE }, u64::MAX).unwrap();
        disk.perform(DiskAction::SyncDirectory { directory: FILE.directory() }, u64::MAX).unwrap();
    }

    #[test]
    fn same_until_finds_the_first_changed_page() {
        let mut disk = Disk::default();
        assert_eq!(disk.same_until(FILE, &FileSnapshot::default()), 0, "there is no file");
        write(&mut disk, 0, 20_000);
        sync(&mut disk);
        let before = disk.snapshot(FILE);
        assert_eq!(disk.same_until(FILE, &before), u64::MAX);

        write(&mut disk, 20_000, 10);
        assert_eq!(disk.same_until(FILE, &before), u64::MAX, "the write is not durable yet");
        sync(&mut disk);
        assert_eq!(disk.same_until(FILE, &before), 16_384, "the append changes the old last page");
        assert_eq!(disk.same_until(FILE, &disk.snapshot(FILE)), u64::MAX);

        disk.overwrite(FILE, 5_000, &[8]);
        assert_eq!(disk.same_until(FILE, &before), 4_096);
        disk.perform(DiskAction::Truncate { file: FILE, length: 100 }, u64::MAX).unwrap();
        sync(&mut disk);
        assert_eq!(disk.same_until(FILE, &before), 0);
    }

    #[test]
    fn a_newly_unreadable_sector_is_a_change() {
        let mut disk = Disk::default();
        write(&mut disk, 0, 20_000);
        sync(&mut disk);
        let before = disk.snapshot(FILE);
        disk.make_unreadable(FILE, 9_000);
        assert_eq!(disk.same_until(FILE, &before), 8_192);
    }
}
