//! Locks and reads data directories for offline commands.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use kauri::{
    driver::{DataDirectory, DataDirectoryError, NodeEnd},
    identity_file,
};
use kauri_core::{
    io::{Directory, DiskAction, DiskError, DiskOutput, Exit, FileName},
    log::{
        identity::Identity,
        segment::{SegmentRead, Step},
    },
};

use crate::failure::Failure;

/// One node's data directory.
#[derive(Debug)]
pub(super) struct NodeDirectory {
    locked: DataDirectory,
    pub(super) identity: Identity,
}

impl NodeDirectory {
    /// Opens every directory that [`node_paths`] finds.
    pub(super) fn open_all(path: &Path) -> Result<Vec<Self>, Failure> {
        node_paths(path)?.iter().map(|node| Self::open(node)).collect()
    }

    fn open(path: &Path) -> Result<Self, Failure> {
        let locked = DataDirectory::open(path)?;
        let identity = identity_file::read_supported(path)?;
        if identity.moving.is_some() {
            let reason = format!("a move of the files in {} was interrupted: start its node once", path.display());
            return Err(Failure::NodeEnded { node: None, end: NodeEnd::Exit(Exit::Refused(reason)) });
        }
        Ok(Self { locked, identity })
    }

    pub(super) fn path(&self) -> &Path {
        self.locked.path()
    }

    /// Kauri's files in a directory, sorted by name.
    pub(super) fn list(&self, directory: Directory) -> Result<Vec<FileName>, Failure> {
        let path = self.path().join(directory.path());
        let mut files: Vec<FileName> =
            names(&path)?.iter().filter_map(|name| FileName::parse(directory, name)).collect();
        files.sort();
        Ok(files)
    }

    pub(super) fn exists(&self, file: FileName) -> bool {
        self.path().join(file.path()).exists()
    }

    /// Opens a file, and returns it with its length.
    pub(super) fn open_file(&self, file: FileName) -> Result<(File, u64), Failure> {
        let path = self.path().join(file.path());
        let open = || {
            let file = File::open(&path)?;
            let length = file.metadata()?.len();
            Ok((file, length))
        };
        open().map_err(|error| Failure::File { path: path.clone(), error })
    }

    /// The next bytes of an open file; fewer than asked for at its end.
    fn read_next(&self, name: FileName, file: &mut File, bytes: usize) -> Result<Vec<u8>, Failure> {
        let mut read = Vec::with_capacity(bytes);
        match file.take(bytes as u64).read_to_end(&mut read) {
            Ok(_) => Ok(read),
            Err(error) => Err(Failure::File { path: self.path().join(name.path()), error }),
        }
    }

    /// Like [`NodeDirectory::read_next`], starting at byte `at`.
    pub(super) fn read_at(&self, name: FileName, file: &mut File, at: u64, bytes: usize) -> Result<Vec<u8>, Failure> {
        match file.seek(SeekFrom::Start(at)) {
            Ok(_) => self.read_next(name, file, bytes),
            Err(error) => Err(Failure::File { path: self.path().join(name.path()), error }),
        }
    }

    /// Reads a part of a segment, from its own file or from the WAL files that it refers to, and notes the `missing` ones.
    pub(super) fn read_segment(&self, mut read: SegmentRead, missing: &mut Vec<FileName>) -> Result<Bytes, Failure> {
        let mut results = Vec::new();
        loop {
            let actions = match read.advance(std::mem::take(&mut results)) {
                Step::Disk(actions) => actions,
                Step::Done(Ok(DiskOutput::Read(bytes))) => return Ok(bytes),
                Step::Done(_) => return Ok(Bytes::new()),
            };
            for action in actions {
                let DiskAction::Read { file: name, offset, length } = action else {
                    unreachable!("a read changes nothing")
                };
                if self.exists(name) {
                    let (mut file, _) = self.open_file(name)?;
                    results.push(Ok(DiskOutput::Read(self.read_at(name, &mut file, offset, length)?.into())));
                } else {
                    missing.push(name);
                    results.push(Err(DiskError::NotFound));
                }
            }
        }
    }

    pub(super) fn read(&self, file: FileName) -> Result<Bytes, Failure> {
        read(&self.path().join(file.path()))
    }
}

/// The data directories at `path`: the path itself, or the node directories of a `kauri dev` below it.
pub(crate) fn node_paths(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    let unusable = |error| DataDirectoryError::Unusable { path: path.to_owned(), error };
    if path.join("identity").exists() {
        return Ok(vec![path.to_owned()]);
    }
    let mut nodes: Vec<PathBuf> = Vec::new();
    for entry in fs::read_dir(path).map_err(unusable)? {
        let entry = entry.map_err(unusable)?.path();
        if entry.join("identity").exists() {
            nodes.push(entry);
        }
    }
    nodes.sort();
    if nodes.is_empty() {
        let error = io::Error::new(io::ErrorKind::NotFound, "there is no file named identity in it or one level below");
        return Err(unusable(error).into());
    }
    Ok(nodes)
}

/// The names in a directory; none if it does not exist.
pub(super) fn names(path: &Path) -> Result<Vec<String>, Failure> {
    let failure = |error| Failure::File { path: path.to_owned(), error };
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(failure(error)),
    };
    entries.map(|entry| Ok(entry.map_err(failure)?.file_name().to_string_lossy().into_owned())).collect()
}

fn read(path: &Path) -> Result<Bytes, Failure> {
    fs::read(path).map(Bytes::from).map_err(|error| Failure::File { path: path.to_owned(), error })
}
