//! Manages the *home* of each file and directory: its location in the backing directory, which holds the synced state.
//!
//! Invariant: the durable entries in memory match the backing directory, and an inode has at most one home.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::PathBuf,
};

use super::{Disk, DiskError, Home, Kind, LIMBO, Names, NodeId, Place};

impl Disk {
    /// Returns a directory's visible entries and its durable entries.
    pub(super) fn directory_maps(&mut self, id: NodeId) -> io::Result<(&mut Names, &mut Names)> {
        match self.nodes.get_mut(&id).map(|node| &mut node.kind) {
            Some(Kind::Directory { entries, durable }) => Ok((entries, durable)),
            Some(Kind::File(_)) | None => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    /// Opens the backing file that holds the inode's synced data, if it exists.
    pub(super) fn open_backing(&mut self, id: NodeId) -> Result<(), DiskError> {
        if self.content(id)?.backing.is_none() && self.node(id)?.home != Home::Nowhere {
            let file = File::options().read(true).write(true).open(self.path(id)?)?;
            self.content_mut(id)?.backing = Some(file);
        }
        Ok(())
    }

    /// Ensures that the inode exists in the backing directory, creating it in [`LIMBO`] if necessary.
    pub(super) fn give_home(&mut self, id: NodeId) -> Result<(), DiskError> {
        if self.node(id)?.home != Home::Nowhere {
            return Ok(());
        }
        let path = self.limbo(id);
        let node = self.node_mut(id)?;
        match node.kind {
            Kind::File(_) => {
                // Always grant the owner access, so that the backing file can be reopened.
                File::options().write(true).create_new(true).mode(node.mode | 0o600).open(path)?;
            }
            Kind::Directory { .. } => DirBuilder::new().mode(node.mode | 0o700).create(path)?,
        }
        node.home = Home::Limbo;
        Ok(())
    }

    /// Moves an inode to `place` in the backing directory, displacing any inode there.
    pub(super) fn attach(&mut self, id: NodeId, place: &Place) -> Result<(), DiskError> {
        if let Home::At(home) = &self.node(id)?.home
            && home == place
        {
            return Ok(());
        }
        self.give_home(place.directory)?;
        self.give_home(id)?;
        self.detach(id)?;
        let (_, durable) = self.directory_maps(place.directory)?;
        if let Some(other) = durable.get(&place.name).copied() {
            self.detach(other)?;
        }
        fs::rename(self.limbo(id), self.path(place.directory)?.join(&place.name))?;
        self.node_mut(id)?.home = Home::At(place.clone());
        let (_, durable) = self.directory_maps(place.directory)?;
        durable.insert(place.name.clone(), id);
        Ok(())
    }

    /// Moves an inode from its entry in the backing directory, if it has one, to [`LIMBO`].
    pub(super) fn detach(&mut self, id: NodeId) -> Result<(), DiskError> {
        let Home::At(place) = self.node(id)?.home.clone() else { return Ok(()) };
        fs::rename(self.path(id)?, self.limbo(id))?;
        self.node_mut(id)?.home = Home::Limbo;
        let (_, durable) = self.directory_maps(place.directory)?;
        durable.remove(&place.name);
        Ok(())
    }

    /// Deletes the inode if it is unreachable now and no power cut could bring it back.
    pub(super) fn collect(&mut self, id: NodeId) -> Result<(), DiskError> {
        let Some(node) = self.nodes.get(&id) else { return Ok(()) };
        let reachable = id == NodeId::ROOT
            || node.place.is_some()
            || matches!(node.home, Home::At(_))
            || node.uses > 0
            || node.named > 0;
        if reachable {
            return Ok(());
        }
        if node.home == Home::Limbo {
            match &node.kind {
                Kind::File(_) => fs::remove_file(self.limbo(id))?,
                Kind::Directory { durable, .. } => {
                    assert!(durable.is_empty(), "a directory is empty before it is removed");
                    fs::remove_dir(self.limbo(id))?;
                }
            }
        }
        self.nodes.remove(&id);
        Ok(())
    }

    /// Whether `directory` is `other` or a descendant of it, in the backing directory.
    pub(super) fn home_lies_in(&self, directory: NodeId, other: NodeId) -> bool {
        let mut at = directory;
        loop {
            if at == other {
                return true;
            }
            match self.nodes.get(&at).map(|node| &node.home) {
                Some(Home::At(place)) => at = place.directory,
                Some(Home::Root | Home::Limbo | Home::Nowhere) | None => return false,
            }
        }
    }

    fn limbo(&self, id: NodeId) -> PathBuf {
        self.backing.join(LIMBO).join(id.0.to_string())
    }

    /// Returns the inode's path in the backing directory. Panics if it has none.
    pub(super) fn path(&self, id: NodeId) -> Result<PathBuf, DiskError> {
        let mut names = Vec::new();
        let mut at = id;
        let mut path = loop {
            match &self.node(at)?.home {
                Home::At(place) => {
                    names.push(&place.name);
                    at = place.directory;
                }
                Home::Root => break self.backing.clone(),
                Home::Limbo => break self.limbo(at),
                Home::Nowhere => panic!("inode {} has no path in the backing directory", at.0),
            }
        };
        path.extend(names.into_iter().rev());
        Ok(path)
    }
}
