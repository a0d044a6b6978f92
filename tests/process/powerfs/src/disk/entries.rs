//! Changes to directory entries, and how they become durable.
//!
//! Invariant: a rename is durable in both directories or in neither. So syncing a directory also persists the other
//! side of each rename into or out of it, and the changes inside its removed subdirectories.

use std::{collections::BTreeSet, ffi::OsStr, mem, time::SystemTime};

use super::{Content, Disk, DiskError, FileSystemModel, Home, Kind, LIMBO, Names, Node, NodeId, NodeKind, Place};

/// A change to directory entries. `replaced` is the inode that a rename overwrote.
#[derive(Clone, Debug)]
pub(super) enum EntryChange {
    Create { node: NodeId, place: Place },
    Remove { node: NodeId, place: Place },
    Move { node: NodeId, from: Place, to: Place, replaced: Option<NodeId> },
}

impl EntryChange {
    fn places(&self) -> impl Iterator<Item = &Place> {
        let (one, other) = match self {
            Self::Create { place, .. } | Self::Remove { place, .. } => (place, None),
            Self::Move { from, to, .. } => (from, Some(to)),
        };
        std::iter::once(one).chain(other)
    }

    /// Returns the inode that the change unlinks.
    fn removed(&self) -> Option<NodeId> {
        match self {
            Self::Create { .. } => None,
            Self::Remove { node, .. } => Some(*node),
            Self::Move { replaced, .. } => *replaced,
        }
    }

    /// Returns all inodes that the change refers to, including parent directories.
    fn nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.places().map(|place| place.directory).collect();
        match self {
            Self::Create { node, .. } | Self::Remove { node, .. } => nodes.push(*node),
            Self::Move { node, replaced, .. } => {
                nodes.push(*node);
                nodes.extend(replaced);
            }
        }
        nodes
    }
}

impl Disk {
    pub(crate) fn create(
        &mut self,
        directory: NodeId,
        name: &OsStr,
        kind: NodeKind,
        mode: u32,
    ) -> Result<NodeId, DiskError> {
        let place = self.free_place(directory, name)?;
        let kind = match kind {
            NodeKind::File => Kind::File(Content::default()),
            NodeKind::Directory => Kind::Directory { entries: Names::new(), durable: Names::new() },
        };
        let node = self.insert(Node {
            kind,
            mode: mode & 0o7777,
            modified: SystemTime::now(),
            place: Some(place.clone()),
            home: Home::Nowhere,
            uses: 0,
            named: 0,
        });
        self.entries_mut(directory)?.insert(place.name.clone(), node);
        self.note(EntryChange::Create { node, place });
        Ok(node)
    }

    /// Removes a file, or an empty directory.
    pub(crate) fn remove(&mut self, directory: NodeId, name: &OsStr, kind: NodeKind) -> Result<(), DiskError> {
        let node = self.lookup(directory, name)?;
        match (&self.node(node)?.kind, kind) {
            (Kind::File(_), NodeKind::File) => {}
            (Kind::File(_), NodeKind::Directory) => return Err(DiskError::NotADirectory),
            (Kind::Directory { .. }, NodeKind::File) => return Err(DiskError::IsADirectory),
            (Kind::Directory { entries, .. }, NodeKind::Directory) => {
                if !entries.is_empty() {
                    return Err(DiskError::NotEmpty);
                }
            }
        }
        let place = Place { directory, name: name.to_owned() };
        self.entries_mut(directory)?.remove(name);
        self.node_mut(node)?.place = None;
        self.note(EntryChange::Remove { node, place });
        Ok(())
    }

    /// Renames an entry. An existing target is replaced, or is an error if `keep` is set.
    pub(crate) fn rename(&mut self, from: (NodeId, &OsStr), to: (NodeId, &OsStr), keep: bool) -> Result<(), DiskError> {
        let node = self.lookup(from.0, from.1)?;
        let replaced = match self.lookup(to.0, to.1) {
            Ok(_) if keep => return Err(DiskError::Exists),
            Ok(same) if same == node => return Ok(()),
            Ok(other) => {
                match (&self.node(node)?.kind, &self.node(other)?.kind) {
                    (Kind::File(_), Kind::File(_)) => {}
                    (Kind::File(_), Kind::Directory { .. }) => return Err(DiskError::IsADirectory),
                    (Kind::Directory { .. }, Kind::File(_)) => return Err(DiskError::NotADirectory),
                    (Kind::Directory { .. }, Kind::Directory { entries, .. }) => {
                        if !entries.is_empty() {
                            return Err(DiskError::NotEmpty);
                        }
                    }
                }
                Some(other)
            }
            Err(DiskError::NotFound) => {
                self.free_place(to.0, to.1)?;
                None
            }
            Err(error) => return Err(error),
        };
        if self.lies_in(to.0, node) {
            return Err(DiskError::Invalid);
        }
        let from = Place { directory: from.0, name: from.1.to_owned() };
        let to = Place { directory: to.0, name: to.1.to_owned() };
        self.entries_mut(from.directory)?.remove(&from.name);
        self.entries_mut(to.directory)?.insert(to.name.clone(), node);
        self.node_mut(node)?.place = Some(to.clone());
        if let Some(replaced) = replaced {
            self.node_mut(replaced)?.place = None;
        }
        self.note(EntryChange::Move { node, from, to, replaced });
        let replaces_file = replaced.is_some() && matches!(self.node(node)?.kind, Kind::File(_));
        if replaces_file && self.like == FileSystemModel::Ext4 {
            self.sync_content(node)?;
        }
        Ok(())
    }

    /// Checks that `name` is unused and that `directory` has not been removed.
    fn free_place(&self, directory: NodeId, name: &OsStr) -> Result<Place, DiskError> {
        if directory == NodeId::ROOT && name == LIMBO {
            return Err(DiskError::Invalid);
        }
        if directory != NodeId::ROOT && self.node(directory)?.place.is_none() {
            return Err(DiskError::NotFound);
        }
        match self.lookup(directory, name) {
            Ok(_) => Err(DiskError::Exists),
            Err(DiskError::NotFound) => Ok(Place { directory, name: name.to_owned() }),
            Err(error) => Err(error),
        }
    }

    /// Whether `directory` is `other` or a descendant of it, in the tree that processes see.
    fn lies_in(&self, directory: NodeId, other: NodeId) -> bool {
        let mut at = directory;
        loop {
            if at == other {
                return true;
            }
            match self.nodes.get(&at).and_then(|node| node.place.as_ref()) {
                Some(place) => at = place.directory,
                None => return false,
            }
        }
    }

    fn note(&mut self, change: EntryChange) {
        for node in change.nodes() {
            self.nodes.get_mut(&node).expect("a directory change refers to existing inodes").named += 1;
        }
        let sequence = self.sequence();
        for place in change.places() {
            let directory = self.nodes.get_mut(&place.directory).expect("the changed directory exists");
            directory.modified = SystemTime::now();
        }
        self.entry_changes.push((sequence, change));
    }

    pub(crate) fn sync_all_entries(&mut self) -> Result<(), DiskError> {
        let changes = mem::take(&mut self.entry_changes).into_iter().map(|(_, change)| change).collect();
        self.make_durable(changes)
    }

    pub(super) fn sync_entries(&mut self, directory: NodeId) -> Result<(), DiskError> {
        let mut directories = BTreeSet::from([directory]);
        let mut places: BTreeSet<Place> = BTreeSet::new();
        let mut taken = vec![false; self.entry_changes.len()];
        loop {
            let before = taken.iter().filter(|taken| **taken).count();
            for ((_, change), taken) in self.entry_changes.iter().zip(&mut taken).filter(|(_, taken)| !**taken) {
                if change.places().any(|place| directories.contains(&place.directory) || places.contains(place)) {
                    *taken = true;
                    places.extend(change.places().cloned());
                    directories.extend(change.removed());
                }
            }
            if before == taken.iter().filter(|taken| **taken).count() {
                break;
            }
        }
        let mut changes = Vec::new();
        let mut taken = taken.into_iter();
        self.entry_changes.retain(|(_, change)| {
            let taken = taken.next().expect("`taken` has a flag for each directory change");
            if taken {
                changes.push(change.clone());
            }
            !taken
        });
        self.make_durable(changes)
    }

    /// Persists the current state of every directory entry that `changes` touch.
    fn make_durable(&mut self, changes: Vec<EntryChange>) -> Result<(), DiskError> {
        let places: BTreeSet<&Place> = changes.iter().flat_map(EntryChange::places).collect();
        let wanted: Vec<(&Place, Option<NodeId>)> = places
            .into_iter()
            .map(|place| Ok((place, self.entries_of(place.directory)?.get(&place.name).copied())))
            .collect::<Result<_, DiskError>>()?;
        // Detach old entries first, so that a renamed inode never has two locations in the backing directory.
        for (place, node) in &wanted {
            if let Some(old) = self.durable_at(place)?
                && Some(old) != *node
            {
                self.detach(old)?;
            }
        }
        for (place, node) in &wanted {
            if let Some(node) = node {
                self.attach(*node, place)?;
            }
        }
        for change in &changes {
            for node in change.nodes() {
                let named = &mut self.nodes.get_mut(&node).expect("an inode with pending changes exists").named;
                *named = named.checked_sub(1).expect("an inode counts each change that refers to it");
            }
        }
        changes.iter().flat_map(EntryChange::nodes).try_for_each(|node| self.collect(node))
    }

    /// Persists a single change, whether or not earlier changes survived.
    pub(super) fn make_alone(&mut self, change: &EntryChange) -> Result<(), DiskError> {
        match change {
            EntryChange::Create { node, place } => self.attach(*node, place),
            EntryChange::Remove { node, place } => {
                if self.durable_at(place)? == Some(*node) {
                    self.detach(*node)?;
                }
                Ok(())
            }
            EntryChange::Move { node, to, .. } => {
                // If intermediate renames were lost, this one could move a directory into itself.
                if self.home_lies_in(to.directory, *node) { Ok(()) } else { self.attach(*node, to) }
            }
        }
    }

    fn durable_at(&self, place: &Place) -> Result<Option<NodeId>, DiskError> {
        Ok(self.durable_of(place.directory)?.get(&place.name).copied())
    }

    fn durable_of(&self, id: NodeId) -> Result<&Names, DiskError> {
        match &self.node(id)?.kind {
            Kind::Directory { durable, .. } => Ok(durable),
            Kind::File(_) => Err(DiskError::NotADirectory),
        }
    }
}
