//! Directory entries: the mapping of names to files, both cached and durable.
//!
//! Invariant: a directory sync persists all earlier changes of that directory. The power loss mode decides which other
//! changes survive. Directories themselves are created durably, as in the real driver.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::io::{Directory, FileName};

use super::file::Sequence;

/// Identifies a file independently of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Inode(pub(super) u64);

#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    shown: BTreeMap<FileName, Inode>,
    durable: BTreeMap<FileName, Inode>,
    pending: Vec<(Sequence, Directory, Change)>,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Link(FileName, Inode),
    Unlink(FileName),
    Rename(FileName, FileName, Inode),
}

/// Which of a directory's unsynced changes survive a power loss, in issue order.
#[derive(Clone, Debug)]
pub(super) enum Surviving {
    First(usize),
    Subset(Vec<bool>),
}

impl Surviving {
    pub(super) fn has(&self, position: usize) -> bool {
        match self {
            Self::First(kept) => position < *kept,
            Self::Subset(kept) => kept[position],
        }
    }
}

fn apply(change: Change, names: &mut BTreeMap<FileName, Inode>) {
    match change {
        Change::Link(file, inode) => drop(names.insert(file, inode)),
        Change::Unlink(file) => drop(names.remove(&file)),
        Change::Rename(from, to, inode) => {
            names.remove(&from);
            names.insert(to, inode);
        }
    }
}

impl Entries {
    pub(super) fn find(&self, file: FileName) -> Option<Inode> {
        self.shown.get(&file).copied()
    }

    /// Looks up a name in the durable entries.
    pub(super) fn find_durable(&self, file: FileName) -> Option<Inode> {
        self.durable.get(&file).copied()
    }

    pub(super) fn of(&self, directory: Directory) -> impl Iterator<Item = (FileName, Inode)> + '_ {
        self.all().filter(move |(file, _)| directory.lists(*file))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (FileName, Inode)> + '_ {
        self.shown.iter().map(|(file, inode)| (*file, *inode))
    }

    pub(super) fn durable(&self) -> impl Iterator<Item = (FileName, Inode)> + '_ {
        self.durable.iter().map(|(file, inode)| (*file, *inode))
    }

    pub(super) fn link(&mut self, sequence: Sequence, file: FileName, inode: Inode) {
        self.change(sequence, file.directory(), Change::Link(file, inode));
    }

    pub(super) fn unlink(&mut self, sequence: Sequence, file: FileName) {
        self.change(sequence, file.directory(), Change::Unlink(file));
    }

    pub(super) fn rename(&mut self, sequence: Sequence, from: FileName, to: FileName, inode: Inode) {
        assert_eq!(from.directory(), to.directory(), "a file is renamed within its directory");
        self.change(sequence, from.directory(), Change::Rename(from, to, inode));
    }

    /// Durably empties a directory. Returns its visible entries.
    pub(super) fn take(&mut self, directory: Directory) -> Vec<(FileName, Inode)> {
        let taken = self.of(directory).collect();
        self.shown.retain(|file, _| !directory.lists(*file));
        self.durable.retain(|file, _| !directory.lists(*file));
        self.pending.retain(|(_, _, change)| {
            let (Change::Link(file, _) | Change::Unlink(file) | Change::Rename(file, ..)) = change;
            !directory.lists(*file)
        });
        taken
    }

    fn change(&mut self, sequence: Sequence, directory: Directory, change: Change) {
        apply(change, &mut self.shown);
        self.pending.push((sequence, directory, change));
    }

    pub(super) fn sync(&mut self, directory: Directory, through: Sequence) {
        let durable = &mut self.durable;
        self.pending.retain(|(sequence, of, change)| {
            let synced = *of == directory && *sequence <= through;
            if synced {
                apply(*change, durable);
            }
            !synced
        });
    }

    /// Simulates a power loss. `surviving` selects the unsynced changes that each directory keeps.
    pub(super) fn lose_power(&mut self, mut surviving: impl FnMut(&[Sequence]) -> Surviving) {
        let mut by_directory: BTreeMap<Directory, (Vec<Sequence>, Vec<Change>)> = BTreeMap::new();
        for (sequence, directory, change) in std::mem::take(&mut self.pending) {
            let (sequences, changes) = by_directory.entry(directory).or_default();
            sequences.push(sequence);
            changes.push(change);
        }
        for (sequences, changes) in by_directory.into_values() {
            let surviving = surviving(&sequences);
            for (position, change) in changes.into_iter().enumerate() {
                if surviving.has(position) {
                    apply(change, &mut self.durable);
                }
            }
        }
        self.shown = self.durable.clone();
    }

    /// All inodes that have a name, or may regain one after a power loss.
    pub(super) fn inodes(&self) -> BTreeSet<Inode> {
        let pending = self.pending.iter().filter_map(|(_, _, change)| match change {
            Change::Link(_, inode) | Change::Rename(_, _, inode) => Some(inode),
            Change::Unlink(_) => None,
        });
        self.shown.values().chain(self.durable.values()).chain(pending).copied().collect()
    }
}
