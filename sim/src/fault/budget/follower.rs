//! Tails the durable part of a WAL.
//!
//! Invariant: each entry is reported once, when it is durable. After a restart the WAL continues in a new file, and
//! entries that recovery rewrites are reported again.

use kauri_core::{ids::FileSequence, io::FileName};

use super::{
    records::values,
    wal::{BLOCK_BYTES, Item, read_write},
};
use crate::{plan::DiskRegion, report::trace::Durable, world::disk::Disk};

/// A read position in a WAL.
#[derive(Debug, Default)]
pub(crate) struct WalTail(Option<(FileSequence, u64)>);

impl WalTail {
    pub(crate) fn follow(&mut self, disk: &Disk) -> Vec<Durable> {
        let mut files: Vec<FileSequence> = disk
            .durable_files(DiskRegion::Wal)
            .into_iter()
            .filter_map(|(file, _)| if let FileName::Wal(sequence) = file { Some(sequence) } else { None })
            .collect();
        files.sort_unstable();
        // Start over if the disk was wiped or rolled back.
        self.0.take_if(|(known, _)| files.last().is_none_or(|last| *last < *known));
        let mut entries = Vec::new();
        for file in files {
            let mut at = match self.0 {
                Some((known, _)) if file < known => continue,
                Some((known, at)) if file == known => at,
                Some(_) | None => 0,
            };
            // Skip damage and torn data between writes.
            while let Some(data) = disk.seek_data(FileName::Wal(file), at) {
                at = data / BLOCK_BYTES * BLOCK_BYTES;
                let Some(write) = read_write(disk, file, at) else {
                    at += BLOCK_BYTES;
                    continue;
                };
                at = write.end.max(at + BLOCK_BYTES);
                self.0 = Some((file, at));
                entries.extend(write.items.into_iter().filter_map(|item| match item {
                    Item::Entry(entry) => Some(Durable {
                        group: entry.group,
                        index: entry.index,
                        term: entry.term,
                        values: entry.data(disk).into_iter().flat_map(values).collect(),
                    }),
                    Item::Fill(_) | Item::Other { .. } => None,
                }));
            }
        }
        entries
    }
}
