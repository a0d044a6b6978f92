//! Carries out single disk operations below one data directory.
//!
//! Invariant: every operation returns a [`DiskOutput`] or a [`DiskError`] and never panics. A file with unsynced writes
//! stays open, because the kernel reports a failed write-back only to descriptors open at that time.
//!
//! Any number of threads may carry out operations concurrently. The core is responsible for their order.

use std::{
    collections::{BTreeMap, VecDeque},
    fs::{self, File},
    io::{self, IoSlice},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError, RwLock, RwLockWriteGuard},
    time::Instant,
};

use bytes::Bytes;
use kauri_core::{
    ids::GroupId,
    io::{Directory, DiskAction, DiskError, DiskOutput, FileName, PreviousFiles},
};

use super::{
    data_directory::{DataDirectory, create_durably},
    direct_io::DirectIo,
    lost_page::{self, LostPages},
    pacing::{self, Pacing},
};
use crate::os::{self, Errno, sync_directory};

/// How many idle files stay open.
const IDLE_FILES_MAX: usize = 256;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The disk of a node: one data directory and the files open in it.
#[derive(Debug)]
pub struct Disk {
    directory: DataDirectory,
    open: Mutex<OpenFiles>,
    /// Shared while a file is opened, and exclusive while a name changes, so that no handle is kept under a stale name.
    names: RwLock<()>,
    direct: DirectIo,
    lost_pages: LostPages,
    pacing: Pacing,
}

#[derive(Debug, Default)]
struct OpenFiles {
    files: BTreeMap<FileName, OpenFile>,
    /// Counts uses, so that the least recently used file is known.
    uses: u64,
}

#[derive(Debug)]
struct OpenFile {
    file: Arc<File>,
    /// A second descriptor, for direct writes. Only the WAL keeps it beyond a sync, because descriptors are limited.
    direct: Option<Arc<File>>,
    last_use: u64,
    /// The number of writes started. `synced` is the value that it had when the last successful sync began.
    writes: u64,
    synced: u64,
    /// Written into the page cache since the last sync began.
    unsynced_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IfMissing {
    Create,
    Fail,
}

impl Disk {
    pub fn new(directory: DataDirectory) -> io::Result<Self> {
        let disk = Self {
            directory,
            open: Mutex::default(),
            names: RwLock::default(),
            direct: DirectIo::default(),
            lost_pages: LostPages::default(),
            pacing: Pacing::default(),
        };
        for directory in Directory::DATA {
            disk.create_directory(directory)?;
        }
        Ok(disk)
    }

    pub fn execute(&self, action: DiskAction) -> Result<DiskOutput, DiskError> {
        match action {
            DiskAction::Create { file, size } => self.create(file, size).map(|()| DiskOutput::Done),
            DiskAction::Allocate { file, size } => self.allocate(file, size).map(|()| DiskOutput::Done),
            DiskAction::Write { file, offset, slices } => {
                let write_bytes = slices.iter().map(|slice| slice.len() as u64).sum();
                // A failed sync may lose earlier writes, so report EIO: on ENOSPC the core would retry only this write.
                let on_sync_error = |_| Errno::IO.into();
                self.write_in_slices(file, offset, slices.into(), write_bytes, on_sync_error).map(|()| DiskOutput::Done)
            }
            DiskAction::Sync { file } => self.sync(file).map(|()| DiskOutput::Done),
            DiskAction::SyncDirectory { .. } if self.directory.is_temporary() => Ok(DiskOutput::Done),
            DiskAction::SyncDirectory { directory } => {
                sync_directory(&self.directory_path(directory)).map(|()| DiskOutput::Done)
            }
            DiskAction::Read { file, offset, length } => self.read(file, offset, length).map(DiskOutput::Read),
            DiskAction::Truncate { file, length } => self.truncate(file, length).map(|()| DiskOutput::Done),
            DiskAction::Rename { from, to } => self.rename(from, to).map(|()| DiskOutput::Done),
            DiskAction::Remove { file } => self.remove(file).map(|()| DiskOutput::Done),
            DiskAction::List { directory } => self.list(directory).map(DiskOutput::List),
            DiskAction::Previous(action) => self.previous(action).map(|()| DiskOutput::Done),
        }
        .map_err(|error| disk_error(&error))
    }

    /// Like [`Self::execute`], for the WAL. Clients wait for these writes, so they are not paced.
    #[expect(clippy::disallowed_methods, reason = "pacing follows the real disk, and the core never sees this time")]
    pub(super) fn execute_for_wal(&self, action: DiskAction) -> Result<DiskOutput, DiskError> {
        let DiskAction::Write { file, offset, slices } = action else { return self.execute(action) };
        self.pacing.wal_wrote(Instant::now(), slices.iter().map(|slice| slice.len() as u64).sum());
        self.write(file, offset, slices).map(|_| DiskOutput::Done).map_err(|error| disk_error(&error))
    }

    /// Syncs the file once its unsynced bytes reach the slice size, and returns that size. See [`Pacing`].
    #[expect(clippy::disallowed_methods, reason = "a disk thread may block; its pause follows the time of its sync")]
    fn pace(&self, file: FileName, write_bytes: u64) -> io::Result<u64> {
        let began = Instant::now();
        let slice_bytes = self.pacing.slice_bytes(began, write_bytes);
        if self.lock().files.get(&file).is_some_and(|open| open.unsynced_bytes >= slice_bytes) {
            self.sync(file)?;
            std::thread::sleep(pacing::pause(slice_bytes, began.elapsed()));
        }
        Ok(slice_bytes)
    }

    /// Notes that the partition serves consumers on this node.
    #[expect(clippy::disallowed_methods, reason = "the core never sees this time")]
    pub(super) fn served(&self, group: GroupId) {
        self.direct.served(Instant::now(), group);
    }

    /// Whether the file system has refused direct writes.
    pub(super) fn refuses_direct_writes(&self) -> bool {
        self.direct.is_refused()
    }

    /// Writes in paced slices, which grow with `backlog_bytes`. See [`Pacing`].
    #[expect(clippy::disallowed_methods, reason = "a disk thread may block; its pause follows the time of its write")]
    fn write_in_slices(
        &self,
        file: FileName,
        mut offset: u64,
        mut rest: VecDeque<Bytes>,
        backlog_bytes: u64,
        on_sync_error: fn(io::Error) -> io::Error,
    ) -> io::Result<()> {
        loop {
            let slice_bytes = self.pace(file, backlog_bytes).map_err(on_sync_error)?;
            let (end, began) = ((offset + slice_bytes).next_multiple_of(lost_page::PAGE), Instant::now());
            let direct_bytes = self.write(file, offset, take_front(&mut rest, end - offset))?;
            if rest.is_empty() {
                return Ok(());
            }
            // Leave the device to the WAL. A direct write has already reached it, so no sync is needed first.
            if direct_bytes > 0 {
                std::thread::sleep(pacing::pause(slice_bytes, began.elapsed()));
            }
            offset = end;
        }
    }

    fn create(&self, file: FileName, size: u64) -> io::Result<()> {
        let open = self.open(file, IfMissing::Create)?;
        self.note_write(file, 0);
        open.set_len(0)?;
        if self.directory.is_temporary() {
            return open.set_len(size);
        }
        let zeros = |at: u64| Bytes::from_static(&ZEROS[..(size - at).min(ZEROS.len() as u64) as usize]);
        // The file holds no data yet, so a full disk is reported as such, and the core tries again later.
        self.write_in_slices(file, 0, (0..size).step_by(ZEROS.len()).map(zeros).collect(), 0, |error| error)
    }

    fn allocate(&self, file: FileName, size: u64) -> io::Result<()> {
        let open = self.open(file, IfMissing::Create)?;
        // Some file systems want room for the whole size, even if the file has its blocks.
        if open.metadata()?.len() >= size || !self.directory.is_temporary() && os::allocate(&open, size)? {
            return Ok(());
        }
        self.create(file, size)
    }

    /// Returns how many of the bytes bypassed the page cache.
    fn write(&self, file: FileName, offset: u64, slices: Vec<Bytes>) -> io::Result<u64> {
        let open = self.open(file, IfMissing::Create)?;
        let bytes = slices.iter().map(|slice| slice.len() as u64).sum();
        self.note_write(file, 0);
        let direct_bytes = match self.open_direct(file, offset, bytes) {
            Some(direct) => self.direct.write(&direct, offset, &slices)? as u64,
            None => 0,
        };
        if direct_bytes < bytes {
            let mut rest = slices.into();
            take_front(&mut rest, direct_bytes);
            self.note_write(file, bytes - direct_bytes);
            self.write_cached(&open, offset + direct_bytes, rest.make_contiguous())?;
        }
        Ok(direct_bytes)
    }

    /// The descriptor for a direct write; `None` if this write should go through the page cache.
    #[expect(clippy::disallowed_methods, reason = "the core never sees this time")]
    fn open_direct(&self, file: FileName, offset: u64, bytes: u64) -> Option<Arc<File>> {
        // A temporary directory is never synced, so the cache saves all of its device writes.
        if self.directory.is_temporary() || !self.direct.should_use(Instant::now(), file, offset, bytes) {
            return None;
        }
        let mut files = self.lock();
        let open = files.files.get_mut(&file)?;
        if open.direct.is_none() {
            // Without a second descriptor, such as when the process has none left, the first one still works.
            let opened = self.direct.unless_refused(os::open_direct(&self.file_path(file)));
            open.direct = opened.ok().flatten().map(Arc::new);
        }
        open.direct.clone()
    }

    fn write_cached(&self, open: &File, offset: u64, slices: &[Bytes]) -> io::Result<()> {
        let mut slices: Vec<IoSlice<'_>> = slices.iter().map(|slice| IoSlice::new(slice)).collect();
        let mut rest = &mut slices[..];
        let mut at = offset;
        let end = offset + rest.iter().map(|slice| slice.len() as u64).sum::<u64>();
        // Drop leading empty slices, so that an empty write skips the loop.
        IoSlice::advance_slices(&mut rest, 0);
        while !rest.is_empty() {
            let next = || os::write_vectored_at(open, rest, at);
            let written = self.lost_pages.change(open, at..end, next)?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            IoSlice::advance_slices(&mut rest, written);
            at += written as u64;
        }
        Ok(())
    }

    fn sync(&self, file: FileName) -> io::Result<()> {
        let open = self.open(file, IfMissing::Fail)?;
        let writes = self.lock().files.get_mut(&file).map_or(0, |open| {
            open.unsynced_bytes = 0;
            open.direct.take_if(|_| !matches!(file, FileName::Wal(_)));
            open.writes
        });
        if !self.directory.is_temporary() {
            os::sync_data(&open).inspect_err(|_| os::forget_pages(&open))?;
        }
        if let Some(open) = self.lock().files.get_mut(&file) {
            open.synced = open.synced.max(writes);
        }
        Ok(())
    }

    /// Reads up to `length` bytes, allocating no more than the file has after `offset`.
    fn read(&self, file: FileName, offset: u64, length: usize) -> io::Result<Bytes> {
        let open = self.open(file, IfMissing::Fail)?;
        if let FileName::Wal(_) = file {
            // The bytes after a run belong to other partitions, most of which this node does not lead.
            os::forbid_read_ahead(&open);
        }
        let available = open.metadata()?.len().saturating_sub(offset);
        let length = length.min(usize::try_from(available).unwrap_or(usize::MAX));
        let mut bytes: Vec<u8> = Vec::new();
        bytes.try_reserve_exact(length).map_err(|_| io::Error::from(Errno::NOMEM))?;
        while bytes.len() < length {
            let at = offset + bytes.len() as u64;
            // The vector may have been given more room than was asked for, hence the truncation below.
            if os::read_appending(&open, &mut bytes, at)? == 0 {
                break;
            }
        }
        bytes.truncate(length);
        Ok(Bytes::from(bytes))
    }

    fn truncate(&self, file: FileName, length: u64) -> io::Result<()> {
        let open = self.open(file, IfMissing::Fail)?;
        self.note_write(file, 0);
        self.lost_pages.change(&*open, length..length, || open.set_len(length))
    }

    fn rename(&self, from: FileName, to: FileName) -> io::Result<()> {
        let _names = self.lock_names();
        fs::rename(self.file_path(from), self.file_path(to))?;
        let mut open = self.lock();
        open.files.remove(&to);
        if let Some(file) = open.files.remove(&from) {
            open.files.insert(to, file);
        }
        Ok(())
    }

    fn remove(&self, file: FileName) -> io::Result<()> {
        let removed = fs::remove_file(self.file_path(file));
        // Closing frees the file's blocks, which is slow, so it happens after the locks are released.
        let _closed = {
            let _names = self.lock_names();
            self.lock().files.remove(&file)
        };
        removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
    }

    fn previous(&self, action: PreviousFiles) -> io::Result<()> {
        let previous = self.directory.path().join(PreviousFiles::PATH);
        match action {
            PreviousFiles::SetAside { boot, directory } | PreviousFiles::Restore { boot, directory } => {
                let _names = self.lock_names();
                self.lock().files.retain(|file, _| !directory.lists(*file));
                let parent = previous.join(boot.0.to_string());
                let (current, aside) = (self.directory_path(directory), parent.join(directory.path()));
                create_durably(&parent)?;
                match (matches!(action, PreviousFiles::SetAside { .. }), aside.try_exists()?) {
                    (true, false) => fs::rename(&current, &aside)?,
                    (false, true) => {
                        remove_tree(&current)?;
                        fs::rename(&aside, &current)?;
                    }
                    (true, true) | (false, false) => {}
                }
                sync_directory(&parent)?;
                sync_directory(self.directory.path())?;
                create_durably(&current)
            }
            PreviousFiles::RemoveGroup(_) if !previous.try_exists()? => Ok(()),
            PreviousFiles::RemoveGroup(group) => fs::read_dir(previous)?
                .try_for_each(|incarnation| remove_tree(&incarnation?.path().join(Directory::Group(group).path()))),
            PreviousFiles::RemoveAll => remove_tree(&previous),
            PreviousFiles::KeepDiverged { group, replica } => {
                let kept = self.directory_path(Directory::Diverged).join(format!("{group}-{replica}"));
                create_durably(&kept)?;
                for (file, _) in self.list_one(Directory::Group(group))? {
                    link_or_copy(&self.file_path(file), &kept.join(file.name()))?;
                }
                sync_directory(&kept)
            }
        }
    }

    fn list(&self, directory: Directory) -> io::Result<Vec<(FileName, u64)>> {
        if directory != Directory::Groups {
            return self.list_one(directory);
        }
        let mut groups = Vec::new();
        for entry in fs::read_dir(self.directory_path(directory))? {
            groups.extend(entry?.file_name().to_str().and_then(|name| name.parse().ok()).map(GroupId));
        }
        groups.sort_unstable();
        let files = groups.into_iter().map(|group| self.list_one(Directory::Group(group)));
        files.collect::<io::Result<Vec<_>>>().map(|files| files.concat())
    }

    fn list_one(&self, directory: Directory) -> io::Result<Vec<(FileName, u64)>> {
        let entries = match fs::read_dir(self.directory_path(directory)) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut files = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            let Some(file) = name.to_str().and_then(|name| FileName::parse(directory, name)) else { continue };
            let metadata = entry.metadata()?;
            if metadata.is_file() {
                files.push((file, metadata.len()));
            }
        }
        files.sort_by_key(|(file, _)| file.name());
        Ok(files)
    }

    /// Returns the cached handle, or opens the file.
    fn open(&self, file: FileName, missing: IfMissing) -> io::Result<Arc<File>> {
        if let Some(file) = self.lock().touch(file) {
            return Ok(file);
        }
        // Creating a file or its directory waits for the journal. The WAL needs `self.open` meanwhile.
        let open_now = || {
            let mut options = File::options();
            options.read(true).write(true).truncate(false).create(missing == IfMissing::Create);
            let opened = options.open(self.file_path(file))?;
            let mut open = self.lock();
            // Another thread may have opened it too, and the writes to a file must be counted in one place.
            io::Result::Ok(open.touch(file).unwrap_or_else(|| open.insert(file, opened)))
        };
        let opened = {
            let _names = self.names.read().unwrap_or_else(PoisonError::into_inner);
            open_now()
        };
        match opened {
            // The first file of a group. No other thread may use its directory before that is durable.
            Err(error) if error.kind() == io::ErrorKind::NotFound && missing == IfMissing::Create => {
                let _names = self.lock_names();
                self.create_directory(file.directory())?;
                open_now()
            }
            result => result,
        }
    }

    fn create_directory(&self, directory: Directory) -> io::Result<()> {
        // If the disk has been unmounted, the files would land on another one.
        fs::metadata(self.directory_path(Directory::Root))?;
        let path = self.directory_path(directory);
        if self.directory.is_temporary() { fs::create_dir_all(path) } else { create_durably(&path) }
    }

    fn note_write(&self, file: FileName, bytes: u64) {
        if let Some(open) = self.lock().files.get_mut(&file) {
            open.writes += 1;
            open.unsynced_bytes += bytes;
        }
    }

    fn lock_names(&self) -> RwLockWriteGuard<'_, ()> {
        self.names.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, OpenFiles> {
        // Poisoning is harmless: no panic can leave the map half updated.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn directory_path(&self, directory: Directory) -> PathBuf {
        self.directory.path().join(directory.path())
    }

    fn file_path(&self, file: FileName) -> PathBuf {
        self.directory.path().join(file.path())
    }
}

/// Hard-links a file, or copies it on a file system without hard links. Retention may have removed it meanwhile.
fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    let ignore_not_found = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    };
    // An earlier attempt may have left half a copy.
    ignore_not_found(fs::remove_file(to))?;
    let copy = |_| fs::copy(from, to).and_then(|_| os::sync_all(&File::open(to)?));
    ignore_not_found(fs::hard_link(from, to).or_else(copy))
}

impl OpenFiles {
    fn touch(&mut self, file: FileName) -> Option<Arc<File>> {
        self.uses += 1;
        let open = self.files.get_mut(&file)?;
        open.last_use = self.uses;
        Some(Arc::clone(&open.file))
    }

    fn insert(&mut self, name: FileName, file: File) -> Arc<File> {
        if self.files.len() >= IDLE_FILES_MAX {
            let idle = self.files.iter().filter(|(_, open)| open.is_idle());
            if let Some((&oldest, _)) = idle.min_by_key(|(_, open)| open.last_use) {
                self.files.remove(&oldest);
            }
        }
        let file = Arc::new(file);
        let open = OpenFile {
            file: Arc::clone(&file),
            direct: None,
            last_use: self.uses,
            writes: 0,
            synced: 0,
            unsynced_bytes: 0,
        };
        self.files.insert(name, open);
        file
    }
}

impl OpenFile {
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.file) == 1 && self.writes == self.synced
    }
}

impl lost_page::Bytes for File {
    fn read(&self, offset: u64, page: &mut [u8]) -> io::Result<usize> {
        os::read_at(self, page, offset)
    }

    fn write(&self, offset: u64, page: &[u8]) -> io::Result<()> {
        self.write_all_at(page, offset)
    }
}

/// Up to `bytes_max` from the front of `pieces`.
fn take_front(pieces: &mut VecDeque<Bytes>, bytes_max: u64) -> Vec<Bytes> {
    let (mut taken, mut left) = (Vec::new(), bytes_max);
    while left > 0
        && let Some(mut piece) = pieces.pop_front()
    {
        if piece.len() as u64 > left {
            pieces.push_front(piece.split_off(left as usize));
        }
        left -= piece.len() as u64;
        taken.push(piece);
    }
    taken
}

/// Durably removes a directory below the data directory, if it exists.
fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Ok(()) => sync_directory(path.parent().expect("a path in the data directory has a parent")),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(()),
        Err(error) => Err(error),
    }
}

fn disk_error(error: &io::Error) -> DiskError {
    match error.raw_os_error().map(Errno::from_raw_os_error) {
        Some(Errno::NOENT) => DiskError::NotFound,
        Some(Errno::NOSPC | Errno::DQUOT) => DiskError::Full,
        Some(errno) => DiskError::Io { errno: errno.raw_os_error() },
        // Errors without an errno come from the standard library, such as a write of zero bytes.
        None => DiskError::Io { errno: Errno::IO.raw_os_error() },
    }
}

#[cfg(test)]
mod tests {
    use kauri_core::{
        ids::{BootNumber, FileSequence, Offset},
        io::SegmentFile,
        log::identity::Move,
    };

    use super::*;

    const WAL: FileName = FileName::Wal(FileSequence(1));

    fn segment(base: i64) -> FileName {
        FileName::Segment { group: GroupId(3), base: Offset(base), kind: SegmentFile::Log }
    }

    struct Fixture {
        root: tempfile::TempDir,
        disk: Disk,
    }

    impl Fixture {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            let disk = Disk::new(DataDirectory::open(root.path()).unwrap()).unwrap();
            Self { root, disk }
        }

        fn done(&self, action: DiskAction) {
            let output = self.disk.execute(action.clone()).unwrap();
            assert!(matches!(output, DiskOutput::Done), "{action:?} returned {output:?}");
        }

        fn write(&self, file: FileName, offset: u64, slices: &[&'static [u8]]) {
            let slices = slices.iter().map(|slice| Bytes::from_static(slice)).collect();
            self.done(DiskAction::Write { file, offset, slices });
        }

        fn read(&self, file: FileName, offset: u64, length: usize) -> Result<Bytes, DiskError> {
            match self.disk.execute(DiskAction::Read { file, offset, length })? {
                DiskOutput::Read(bytes) => Ok(bytes),
                output @ (DiskOutput::Done | DiskOutput::List(_)) => panic!("a read returned {output:?}"),
            }
        }

        fn list(&self, directory: Directory) -> Vec<(FileName, u64)> {
            match self.disk.execute(DiskAction::List { directory }).unwrap() {
                DiskOutput::List(files) => files,
                output @ (DiskOutput::Done | DiskOutput::Read(_)) => panic!("a list returned {output:?}"),
            }
        }
    }

    #[test]
    fn slices_are_written_one_after_the_other() {
        let disk = Fixture::new();
        disk.write(WAL, 3, &[b"one", b"", b"two"]);
        assert_eq!(disk.read(WAL, 0, 100).unwrap(), &b"\0\0\0onetwo"[..], "a read is short only at the end of a file");
        assert_eq!(disk.read(WAL, 4, 3).unwrap(), &b"net"[..]);
        assert_eq!(disk.read(WAL, 9, 3).unwrap(), &b""[..]);
        assert_eq!(disk.read(WAL, u64::MAX, 3).unwrap(), &b""[..]);
        disk.write(WAL, 0, &[]);
        assert_eq!(disk.list(Directory::Wal), [(WAL, 9)]);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "pacing takes real instants")]
    fn a_large_write_beside_a_busy_wal_arrives_whole_and_leaves_little_unsynced() {
        let disk = Fixture::new();
        disk.disk.pacing.wal_wrote(Instant::now() + std::time::Duration::from_secs(3600), 4096);
        let slices: Vec<Bytes> = (0..30).map(|byte| vec![byte; 100_003].into()).collect();
        disk.done(DiskAction::Write { file: segment(0), offset: 7, slices: slices.clone() });
        assert_eq!(disk.read(segment(0), 7, usize::MAX).unwrap(), slices.concat());
        let open = &disk.disk.lock().files[&segment(0)];
        assert!(open.unsynced_bytes <= pacing::SLICE_BYTES_MIN && !open.is_idle());
    }

    #[test]
    fn reads_see_direct_writes_over_cached_pages() {
        let disk = Fixture::new();
        let (mut expected, page) = (Vec::new(), lost_page::PAGE as usize);
        // As the core does, each write repeats the partial page in which the last one ended.
        for (number, length) in (1..).zip([100, 70_000, 3 << 20, page, 65 << 10, 5, (1 << 20) + 1]) {
            let start = expected.len() / page * page;
            expected.extend((0..length).map(|at| (at % 251 * number) as u8));
            let slices = expected[start..].chunks(9001).map(Bytes::copy_from_slice).collect();
            disk.done(DiskAction::Write { file: segment(0), offset: start as u64, slices });
            assert!(disk.read(segment(0), 0, usize::MAX).unwrap() == expected, "after write {number}");
        }
        disk.done(DiskAction::Create { file: WAL, size: 1 << 20 });
        for byte in 1..=3 {
            disk.done(DiskAction::Write { file: WAL, offset: page as u64, slices: vec![vec![byte; page].into()] });
            assert_eq!(disk.read(WAL, page as u64 - 1, 2).unwrap(), &[0, byte][..]);
        }
        let is_direct = disk.disk.lock().files[&WAL].direct.is_some();
        assert_eq!(is_direct, !disk.disk.refuses_direct_writes());
    }

    #[test]
    fn a_file_system_that_refuses_direct_writes_gets_ordinary_ones() {
        let disk = Fixture::new();
        disk.disk.direct.unless_refused::<()>(Err(Errno::INVAL.into())).unwrap();
        disk.write(WAL, 0, &[&[7; 8192]]);
        assert_eq!(disk.read(WAL, 0, usize::MAX).unwrap(), &[7; 8192][..]);
        assert!(disk.disk.lock().files[&WAL].direct.is_none());
    }

    #[test]
    fn more_slices_than_one_system_call_takes() {
        let disk = Fixture::new();
        let slices: Vec<Bytes> = (0..2500u32).map(|n| Bytes::copy_from_slice(&n.to_be_bytes())).collect();
        disk.done(DiskAction::Write { file: WAL, offset: 0, slices: slices.clone() });
        assert_eq!(disk.read(WAL, 0, usize::MAX).unwrap(), slices.concat());
    }

    #[test]
    fn create_overwrites_a_file_with_allocated_zeros() {
        use std::os::unix::fs::MetadataExt;
        let disk = Fixture::new();
        disk.write(WAL, 0, &[b"older life"]);
        let size = (5 << 20) + 17;
        disk.done(DiskAction::Create { file: WAL, size });
        disk.done(DiskAction::Sync { file: WAL });
        let bytes = disk.read(WAL, 0, usize::MAX).unwrap();
        assert_eq!(bytes.len() as u64, size);
        assert!(bytes.iter().all(|&byte| byte == 0));
        let blocks = fs::metadata(disk.root.path().join(WAL.path())).unwrap().blocks();
        assert!(blocks * 512 >= size, "the file is not sparse");
    }

    #[test]
    fn the_directory_of_a_group_appears_with_its_first_file() {
        let disk = Fixture::new();
        assert_eq!(disk.list(Directory::Group(GroupId(3))), []);
        disk.write(segment(20), 0, &[b"b"]);
        disk.write(segment(3), 0, &[b"aa"]);
        fs::write(disk.root.path().join("groups/3/notes.txt"), "not ours").unwrap();
        disk.done(DiskAction::SyncDirectory { directory: Directory::Group(GroupId(3)) });
        let files = [(segment(3), 2), (segment(20), 1)];
        assert_eq!(disk.list(Directory::Group(GroupId(3))), files);
        assert_eq!(disk.list(Directory::Groups), files, "the files of all groups are listed");
    }

    #[test]
    fn truncate_rename_and_remove() {
        let disk = Fixture::new();
        disk.write(FileName::Identity, 0, &[b"old"]);
        disk.write(FileName::IdentityNew, 0, &[b"new and longer"]);
        disk.done(DiskAction::Truncate { file: FileName::IdentityNew, length: 3 });
        disk.done(DiskAction::Rename { from: FileName::IdentityNew, to: FileName::Identity });
        assert_eq!(disk.read(FileName::Identity, 0, 100).unwrap(), &b"new"[..]);
        assert_eq!(disk.read(FileName::IdentityNew, 0, 1), Err(DiskError::NotFound));
        // A write to the old name must create a new file, and not use the cached handle.
        disk.write(FileName::IdentityNew, 0, &[b"newer"]);
        assert_eq!(disk.read(FileName::Identity, 0, 100).unwrap(), &b"new"[..]);
        disk.done(DiskAction::Remove { file: FileName::Identity });
        disk.done(DiskAction::Remove { file: FileName::Identity });
        assert_eq!(disk.read(FileName::Identity, 0, 1), Err(DiskError::NotFound));
    }

    #[test]
    fn missing_files_are_not_found_and_other_errors_keep_their_errno() {
        let disk = Fixture::new();
        let fails = |action: DiskAction, error| assert_eq!(disk.disk.execute(action).unwrap_err(), error);
        let missing = FileName::Wal(FileSequence(9));
        fails(DiskAction::Read { file: missing, offset: 0, length: 1 }, DiskError::NotFound);
        fails(DiskAction::Sync { file: missing }, DiskError::NotFound);
        fails(DiskAction::Truncate { file: missing, length: 0 }, DiskError::NotFound);
        fails(DiskAction::Rename { from: missing, to: WAL }, DiskError::NotFound);
        fails(DiskAction::SyncDirectory { directory: Directory::Group(GroupId(8)) }, DiskError::NotFound);

        fs::create_dir(disk.root.path().join(missing.path())).unwrap();
        let is_directory = DiskError::Io { errno: Errno::ISDIR.raw_os_error() };
        fails(DiskAction::Write { file: missing, offset: 0, slices: vec![Bytes::from_static(b"x")] }, is_directory);
        let errno = if cfg!(target_os = "macos") { Errno::PERM } else { Errno::ISDIR }.raw_os_error();
        fails(DiskAction::Remove { file: missing }, DiskError::Io { errno });
        assert_eq!(disk.list(Directory::Wal), [], "subdirectories are not listed");
    }

    #[test]
    fn setting_files_aside_and_restoring_them_is_idempotent() {
        let disk = Fixture::new();
        let run = |moving: Move| moving.actions().into_iter().for_each(|action| disk.done(action));
        disk.write(WAL, 0, &[b"old"]);
        disk.write(segment(0), 0, &[b"records"]);
        (0..2).for_each(|_| run(Move::Aside(BootNumber(4))));
        assert_eq!((disk.list(Directory::Wal), disk.list(Directory::Groups)), (vec![], vec![]));
        disk.write(WAL, 0, &[b"newer"]);
        (0..2).for_each(|_| run(Move::Back(BootNumber(4))));
        assert_eq!(disk.read(WAL, 0, 9).unwrap(), &b"old"[..]);
        assert_eq!(disk.read(segment(0), 0, 9).unwrap(), &b"records"[..]);

        run(Move::Aside(BootNumber(5)));
        disk.write(segment(0), 0, &[b"refilled"]);
        let aside = disk.root.path().join("previous/5");
        disk.done(DiskAction::Previous(PreviousFiles::RemoveGroup(GroupId(3))));
        assert!(aside.join(WAL.path()).exists() && !aside.join(segment(0).path()).exists());
        disk.done(DiskAction::Previous(PreviousFiles::RemoveAll));
        disk.done(DiskAction::Previous(PreviousFiles::RemoveGroup(GroupId(3))));
        assert!(!aside.exists());
        assert_eq!(disk.list(Directory::Groups), [(segment(0), 8)]);
    }

    #[test]
    fn a_full_disk_has_its_own_error() {
        assert_eq!(disk_error(&Errno::NOSPC.into()), DiskError::Full);
        assert_eq!(disk_error(&Errno::DQUOT.into()), DiskError::Full);
        assert_eq!(disk_error(&io::ErrorKind::WriteZero.into()), DiskError::Io { errno: 5 });
    }

    #[test]
    fn only_synced_files_are_closed_to_make_room() {
        let disk = Fixture::new();
        disk.write(segment(0), 0, &[b"x"]);
        for base in 1..=(IDLE_FILES_MAX as i64 + 10) {
            disk.write(segment(base), 0, &[b"x"]);
            disk.done(DiskAction::Sync { file: segment(base) });
        }
        let open = disk.disk.lock();
        assert!(open.files.len() <= IDLE_FILES_MAX + 1, "{} files are open", open.files.len());
        assert!(open.files.contains_key(&segment(0)), "a file with unsynced writes stays open");
    }
}
