//! An in-memory disk with crashes and injected faults, for tests below the simulator.
//!
//! A file's bytes become durable by a sync of the file, and the name of a file or directory by a sync of its parent.
//! A sync covers only the changes that were complete when it was issued. Clones share file contents until they write.

use std::{collections::BTreeMap, mem::take, sync::Arc};

use bytes::Bytes;

use super::noise;
use crate::{
    ids::{BootNumber, OperationId},
    io::{Directory, DiskAction, DiskError, DiskOperation, DiskOutput, FileName, PreviousFiles},
    rng::Rng,
};

const SECTOR: usize = 512;
const BLOCK: usize = 4096;

/// The effect of a crash on unsynced changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// kill -9: all changes stay in the page cache, and any of the queued operations may complete.
    Process,
    /// No unsynced change survives.
    Nothing,
    /// The changes before one moment survive.
    Prefix,
    /// A prefix of each file's changes survives, but no unsynced creation, rename or removal.
    FilePrefix,
    /// Any subset of the changes survives. Directory entries survive independently of file contents.
    Subset,
    /// Like `Subset`, but sector by sector.
    Sectors,
    /// Like `Sectors`, and lost sectors may hold zeros or garbage.
    Torn,
    /// No unsynced change survives, and the blocks that they touch hold garbage, even in synced bytes.
    Blocks,
}

/// The inode number of each file.
type Names = BTreeMap<FileName, usize>;

/// An in-memory disk. Tests use its public fields to inject faults and to inspect its activity.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    inodes: Vec<Inode>,
    names: Names,
    durable_names: Names,
    unsynced_names: Vec<NameChange>,
    /// The creation time of each directory, or `None` once it is durable.
    directories: BTreeMap<Directory, Option<u64>>,
    /// Queued operations, each with the time when it was issued.
    queue: Vec<(DiskOperation, u64)>,
    /// Counts all operations but reads and listings.
    time: u64,
    /// Limit on the total size of all files, in bytes.
    pub capacity: Option<usize>,
    /// Bytes that may still be written, overwrites included.
    pub room: Option<u64>,
    pub has_no_room_for_checkpoints: bool,
    pub has_no_room_for_segments: bool,
    pub has_no_room_for_compaction: bool,
    /// No WAL file can be created.
    pub has_no_room_for_logs: bool,
    /// The sector with this byte can never be read.
    pub bad_sector: Option<(FileName, usize)>,
    /// This byte cannot be read until it is overwritten.
    pub unreadable: Option<(FileName, usize)>,
    /// This byte is read wrongly once, after `intact_reads` correct reads.
    pub misread: Option<(FileName, usize)>,
    pub intact_reads: usize,
    /// The operations of [`Disk::step`] and [`Disk::read`].
    pub trace: Vec<DiskAction>,
    /// The directories in `previous/`.
    pub previous: BTreeMap<(BootNumber, Directory), Names>,
    /// The contents of the segment files in `diverged/`.
    pub diverged: Vec<Vec<u8>>,
    pub creations: u64,
    /// Syncs of segment files and of their directories.
    pub partition_syncs: u32,
    /// Writes that failed because of `has_no_room_for_segments`.
    pub segment_refusals: u32,
}

#[derive(Clone, Debug, Default)]
struct Inode {
    content: Arc<Vec<u8>>,
    unsynced: Vec<Change>,
}

/// An unsynced write at `offset`, with the data needed to undo it. If `bytes` is `None`, it is a truncation.
#[derive(Clone, Debug)]
struct Change {
    time: u64,
    offset: usize,
    bytes: Option<Bytes>,
    old_length: usize,
    old_bytes: Bytes,
}

/// A creation, rename or removal.
#[derive(Clone, Copy, Debug)]
struct NameChange {
    time: u64,
    inode: usize,
    from: Option<FileName>,
    to: Option<FileName>,
}

impl Disk {
    /// Executes an operation at once.
    pub fn run(&mut self, action: DiskAction) -> Result<DiskOutput, DiskError> {
        self.execute(action, self.time)
    }

    /// Executes a read at once, and traces it.
    pub fn read(&mut self, action: DiskAction) -> Result<DiskOutput, DiskError> {
        self.trace.push(action.clone());
        self.run(action)
    }

    /// Queues operations for [`Disk::step`].
    pub fn issue(&mut self, operations: impl IntoIterator<Item = DiskOperation>) {
        self.queue.extend(operations.into_iter().map(|operation| (operation, self.time)));
    }

    pub fn pending(&self) -> usize {
        self.queue.len()
    }

    /// Executes a random queued operation.
    pub fn step(&mut self, rng: &mut Rng) -> (OperationId, Result<DiskOutput, DiskError>) {
        let (operation, issued) = self.queue.swap_remove(rng.below(self.queue.len() as u64) as usize);
        self.trace.push(operation.action.clone());
        (operation.id, self.execute(operation.action, issued))
    }

    pub fn try_step(&mut self, rng: &mut Rng) -> Option<(OperationId, Result<DiskOutput, DiskError>)> {
        (!self.queue.is_empty()).then(|| self.step(rng))
    }

    fn execute(&mut self, action: DiskAction, issued: u64) -> Result<DiskOutput, DiskError> {
        self.time += u64::from(!matches!(action, DiskAction::Read { .. } | DiskAction::List { .. }));
        if self.refuses(&action) {
            return Err(DiskError::Full);
        }
        match action {
            DiskAction::Create { file, size } | DiskAction::Allocate { file, size } => {
                self.creations += 1;
                let (inode, size) = (self.open(file), size as usize);
                let fits = self.fits(inode, size);
                if self.inodes[inode].content.len() > size {
                    self.inodes[inode].change(self.time, size, None);
                }
                // On a full disk, write half of the file and then fail.
                self.inodes[inode].change(self.time, 0, Some(vec![0; if fits { size } else { size / 2 }].into()));
                if !fits {
                    return Err(DiskError::Full);
                }
            }
            DiskAction::Write { file, offset, slices } => {
                let (offset, bytes) = (offset as usize, slices.concat());
                if let Some(room) = &mut self.room {
                    *room = room.checked_sub(bytes.len() as u64).ok_or(DiskError::Full)?;
                }
                let (inode, end) = (self.open(file), offset + bytes.len());
                if end > self.inodes[inode].content.len() && !self.fits(inode, end) {
                    return Err(DiskError::Full);
                }
                self.unreadable.take_if(|(of, byte)| *of == file && (offset..end).contains(byte));
                self.inodes[inode].change(self.time, offset, Some(bytes.into()));
            }
            DiskAction::Truncate { file, length } => {
                let inode = self.find(file)?;
                self.inodes[inode].change(self.time, length as usize, None);
            }
            DiskAction::Sync { file } => {
                let inode = self.find(file)?;
                self.inodes[inode].unsynced.retain(|change| change.time > issued);
                self.partition_syncs += u32::from(matches!(file, FileName::Segment { .. }));
            }
            DiskAction::SyncDirectory { directory } => self.sync_directory(directory, issued),
            DiskAction::Read { file, offset, length } => return self.read_range(file, offset as usize, length),
            DiskAction::Rename { from, to } => self.change_name(self.find(from)?, Some(from), Some(to)),
            DiskAction::Remove { file } => {
                if let Ok(inode) = self.find(file) {
                    self.change_name(inode, Some(file), None);
                }
            }
            DiskAction::Previous(action) => self.move_previous(action),
            DiskAction::List { directory } => {
                return Ok(DiskOutput::List(self.sizes().filter(|(file, _)| directory.lists(*file)).collect()));
            }
        }
        Ok(DiskOutput::Done)
    }

    fn refuses(&mut self, action: &DiskAction) -> bool {
        match action {
            DiskAction::Create { file: FileName::Checkpoint(_), .. }
            | DiskAction::Write { file: FileName::Checkpoint(_), .. } => self.has_no_room_for_checkpoints,
            DiskAction::Create { file: FileName::Wal(_), .. } | DiskAction::Allocate { .. } => {
                self.has_no_room_for_logs
            }
            DiskAction::Write { file: FileName::Compacted { .. }, .. } => self.has_no_room_for_compaction,
            DiskAction::Write { file: FileName::Segment { .. }, .. } => {
                self.segment_refusals += u32::from(self.has_no_room_for_segments);
                self.has_no_room_for_segments
            }
            _ => false,
        }
    }

    fn fits(&self, inode: usize, length: usize) -> bool {
        self.capacity.is_none_or(|most| self.used() + length.saturating_sub(self.inodes[inode].content.len()) <= most)
    }

    fn find(&self, file: FileName) -> Result<usize, DiskError> {
        self.names.get(&file).copied().ok_or(DiskError::NotFound)
    }

    /// Creates the file and its directories if they are missing.
    fn open(&mut self, file: FileName) -> usize {
        self.find(file).unwrap_or_else(|_| {
            for directory in ancestors(file) {
                self.directories.entry(directory).or_insert(Some(self.time));
            }
            self.inodes.push(Inode::default());
            self.change_name(self.inodes.len() - 1, None, Some(file));
            self.inodes.len() - 1
        })
    }

    fn change_name(&mut self, inode: usize, from: Option<FileName>, to: Option<FileName>) {
        let change = NameChange { time: self.time, inode, from, to };
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    fn sync_directory(&mut self, directory: Directory, issued: u64) {
        self.partition_syncs += u32::from(matches!(directory, Directory::Group(_) | Directory::Groups));
        let is_covered = |change: &mut NameChange| {
            change.time <= issued && change.to.or(change.from).is_some_and(|file| file.directory() == directory)
        };
        for change in self.unsynced_names.extract_if(.., is_covered) {
            change.apply(&mut self.durable_names);
            if change.to.is_none() {
                self.inodes[change.inode] = Inode::default();
            }
        }
        for (child, created) in &mut self.directories {
            created.take_if(|time| *time <= issued && parent(*child) == directory);
        }
    }

    fn read_range(&mut self, file: FileName, offset: usize, length: usize) -> Result<DiskOutput, DiskError> {
        let content = &self.inodes[self.find(file)?].content;
        let (from, to) = (offset.min(content.len()), offset.saturating_add(length).min(content.len()));
        let touches = |fault: Option<(FileName, usize)>, unit: usize| {
            fault.is_some_and(|(of, byte)| of == file && (from / unit..to.div_ceil(unit)).contains(&(byte / unit)))
        };
        if touches(self.bad_sector, SECTOR) || touches(self.unreadable, 1) {
            return Err(DiskError::Io { errno: 5 });
        }
        let mut bytes = content[from..to].to_vec();
        if touches(self.misread, 1) {
            if self.intact_reads > 0 {
                self.intact_reads -= 1;
            } else if let Some((_, byte)) = self.misread.take() {
                bytes[byte - from] ^= 1;
            }
        }
        Ok(DiskOutput::Read(bytes.into()))
    }

    /// Changes `previous/` atomically and makes all file names durable. Only the simulator tests crashes midway.
    fn move_previous(&mut self, action: PreviousFiles) {
        match action {
            PreviousFiles::SetAside { boot, directory } => {
                self.previous.entry((boot, directory)).or_insert_with(|| {
                    let (moved, rest) = take(&mut self.names).into_iter().partition(|(file, _)| directory.lists(*file));
                    self.names = rest;
                    moved
                });
            }
            PreviousFiles::Restore { boot, directory } => {
                if let Some(files) = self.previous.remove(&(boot, directory)) {
                    self.names.retain(|file, _| !directory.lists(*file));
                    self.names.extend(files);
                }
            }
            PreviousFiles::RemoveGroup(group) => {
                for files in self.previous.values_mut() {
                    files.retain(|file, _| !Directory::Group(group).lists(*file));
                }
            }
            PreviousFiles::RemoveAll => self.previous.clear(),
            PreviousFiles::KeepDiverged { group, .. } => {
                let files = self.names.iter().filter(|(file, _)| Directory::Group(group).lists(**file));
                self.diverged.extend(files.map(|(_, inode)| self.inodes[*inode].content.to_vec()));
            }
        }
        self.persist_names();
    }

    fn persist_names(&mut self) {
        self.unsynced_names.clear();
        self.durable_names = self.names.clone();
        self.directories = self.files().flat_map(ancestors).map(|directory| (directory, None)).collect();
    }

    /// Executes a random prefix of a write, as if the process were killed during it.
    pub fn interrupt(&mut self, action: &DiskAction, rng: &mut Rng) {
        if let DiskAction::Write { file, offset, ref slices } = *action {
            let mut bytes = slices.concat();
            bytes.truncate(rng.below(bytes.len() as u64 + 1) as usize);
            self.run(DiskAction::Write { file, offset, slices: vec![bytes.into()] }).ok();
        }
    }

    pub fn crash(&mut self, crash: Crash, rng: &mut Rng) {
        if crash == Crash::Process {
            while !self.queue.is_empty() && rng.below(4) > 0 {
                self.step(rng).1.ok();
            }
            return self.queue.clear();
        }
        self.queue.clear();
        let writes = self.inodes.iter().flat_map(|inode| &inode.unsynced).map(|change| change.time);
        let times: Vec<u64> = writes.chain(self.unsynced_names.iter().map(|name| name.time)).chain([0]).collect();
        let moment = if crash == Crash::Prefix { times[rng.below(times.len() as u64) as usize] } else { 0 };
        // The last operation may have created its file without writing to it.
        let data_moment = if moment > 0 { moment - rng.below(2) } else { 0 };
        self.inodes.iter_mut().for_each(|inode| inode.crash(crash, data_moment, rng));
        self.names = take(&mut self.durable_names);
        for change in self.unsynced_names.iter().filter(|change| crash.keeps(change.time, moment, rng)) {
            change.apply(&mut self.names);
        }
        self.names.retain(|file, _| {
            let unsynced = ancestors(*file).find_map(|directory| *self.directories.get(&directory)?);
            unsynced.is_none_or(|created| crash.keeps(created, moment, rng))
        });
        self.persist_names();
    }

    /// The number of operations so far, without reads and listings.
    pub fn changes(&self) -> u64 {
        self.time
    }

    pub fn files(&self) -> impl Iterator<Item = FileName> {
        self.names.keys().copied()
    }

    pub fn sizes(&self) -> impl Iterator<Item = (FileName, u64)> {
        self.names.iter().map(|(file, inode)| (*file, self.inodes[*inode].content.len() as u64))
    }

    pub fn used(&self) -> usize {
        self.sizes().map(|(_, bytes)| bytes as usize).sum()
    }

    pub fn wal_bytes(&self) -> u64 {
        self.sizes().filter(|(file, _)| matches!(file, FileName::Wal(_))).map(|(_, bytes)| bytes).sum()
    }

    /// Panics if the file does not exist.
    pub fn content(&self, file: FileName) -> &[u8] {
        &self.inodes[self.names[&file]].content
    }

    pub fn bytes(&self, file: FileName) -> Bytes {
        Bytes::copy_from_slice(self.content(file))
    }

    /// Damages a file, which must be synced.
    pub fn corrupt(&mut self, file: FileName, change: impl FnOnce(&mut Vec<u8>)) {
        let inode = &mut self.inodes[self.names[&file]];
        assert!(inode.unsynced.is_empty(), "a file is synced before a test corrupts it");
        change(Arc::make_mut(&mut inode.content));
    }

    pub fn flip_bit(&mut self, file: FileName, byte: usize, bit: u8) {
        Arc::make_mut(&mut self.inodes[self.names[&file]].content)[byte] ^= 1 << bit;
    }

    pub fn flip(&mut self, file: FileName, byte: usize) {
        self.flip_bit(file, byte, 6);
    }

    /// Creates or replaces a file durably.
    pub fn put(&mut self, file: FileName, bytes: Vec<u8>) {
        let inode = self.open(file);
        self.inodes[inode] = Inode { content: Arc::new(bytes), unsynced: Vec::new() };
        self.durable_names.insert(file, inode);
        self.directories.extend(ancestors(file).map(|directory| (directory, None)));
    }

    /// Removes a file durably.
    pub fn delete(&mut self, file: FileName) {
        self.names.remove(&file);
        self.durable_names.remove(&file);
        self.unsynced_names.retain(|change| change.to != Some(file));
    }
}

/// Compares the files' contents, synced or not, and the `partition_syncs` counters.
impl PartialEq for Disk {
    fn eq(&self, other: &Self) -> bool {
        self.files().eq(other.files())
            && self.files().all(|file| self.content(file) == other.content(file))
            && (&self.previous, &self.diverged) == (&other.previous, &other.diverged)
            && self.partition_syncs == other.partition_syncs
    }
}

impl Crash {
    /// Whether an atomic change made at `time` survives the crash. `Prefix` keeps the changes up to `moment`.
    fn keeps(self, time: u64, moment: u64, rng: &mut Rng) -> bool {
        match self {
            Self::Process => true,
            Self::Nothing | Self::FilePrefix | Self::Blocks => false,
            Self::Prefix => time <= moment,
            Self::Subset | Self::Sectors | Self::Torn => rng.below(2) == 0,
        }
    }
}

impl NameChange {
    fn apply(self, names: &mut Names) {
        if let Some(from) = self.from {
            names.remove(&from);
        }
        names.extend(self.to.map(|to| (to, self.inode)));
    }
}

impl Inode {
    fn change(&mut self, time: u64, offset: usize, bytes: Option<Bytes>) {
        let old_length = self.content.len();
        let end = bytes.as_ref().map_or(old_length, |bytes| old_length.min(offset + bytes.len()));
        let old_bytes = Bytes::copy_from_slice(&self.content[offset.min(end)..end]);
        let change = Change { time, offset, bytes, old_length, old_bytes };
        change.apply(Arc::make_mut(&mut self.content));
        self.unsynced.push(change);
    }

    fn crash(&mut self, crash: Crash, moment: u64, rng: &mut Rng) {
        let prefix = rng.below(self.unsynced.len() as u64 + 1) as usize;
        for change in self.unsynced.iter().rev() {
            let content = Arc::make_mut(&mut self.content);
            write(content, change.offset, &change.old_bytes);
            content.truncate(change.old_length);
        }
        for (number, change) in self.unsynced.drain(..).enumerate() {
            let content = Arc::make_mut(&mut self.content);
            match (crash, &change.bytes) {
                (Crash::Sectors | Crash::Torn, Some(bytes)) => tear(content, change.offset, bytes, crash, rng),
                (Crash::Blocks, Some(bytes)) => {
                    let end = (change.offset + bytes.len()).next_multiple_of(BLOCK).min(content.len());
                    let start = (change.offset / BLOCK * BLOCK).min(end);
                    write(content, start, &noise(rng, end - start));
                }
                (Crash::FilePrefix, _) if number < prefix => change.apply(content),
                _ if crash.keeps(change.time, moment, rng) => change.apply(content),
                _ => {}
            }
        }
    }
}

impl Change {
    fn apply(&self, content: &mut Vec<u8>) {
        match &self.bytes {
            Some(bytes) => write(content, self.offset, bytes),
            None => content.resize(self.offset, 0),
        }
    }
}

fn tear(content: &mut Vec<u8>, mut offset: usize, mut bytes: &[u8], crash: Crash, rng: &mut Rng) {
    while !bytes.is_empty() {
        let (sector, rest) = bytes.split_at(bytes.len().min(SECTOR - offset % SECTOR));
        match (crash, rng.below(5)) {
            (Crash::Torn, 2) => write(content, offset, &[0; SECTOR][..sector.len()]),
            (Crash::Torn, 3) => write(content, offset, &Vec::from_iter(sector.iter().map(|_| rng.next_u64() as u8))),
            (_, 4) => {}
            _ => write(content, offset, sector),
        }
        (offset, bytes) = (offset + sector.len(), rest);
    }
}

/// Avoids `Vec::resize`, which goes byte by byte without optimisation.
fn write(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if !bytes.is_empty() {
        content.append(&mut vec![0; offset.saturating_sub(content.len())]);
        let (inside, beyond) = bytes.split_at(bytes.len().min(content.len() - offset));
        content[offset..offset + inside.len()].copy_from_slice(inside);
        content.extend_from_slice(beyond);
    }
}

fn parent(directory: Directory) -> Directory {
    if matches!(directory, Directory::Group(_)) { Directory::Groups } else { Directory::Root }
}

/// The directories between a file and the root, except `wal/`: the driver creates that durably at startup.
fn ancestors(file: FileName) -> impl Iterator<Item = Directory> {
    [file.directory(), parent(file.directory())]
        .into_iter()
        .filter(|directory| !matches!(directory, Directory::Root | Directory::Wal))
}
