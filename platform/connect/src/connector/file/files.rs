//! The files that a source follows, and how far it has read each. Everything here blocks.
//!
//! A log is a path without its suffix of rotation, and has one file or several. Invariant: a file's mark lies behind
//! exactly the lines that were returned, and a log's older files are read before its newer ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Metadata},
    hash::Hasher,
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use glob::Pattern;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use tokio::time::Instant;

use crate::{Data, Error, Field, Health, Record, Result, Schema, Settings, Type, Value};

/// The bytes at a file's start that tell it from another one with the same inode.
const HEAD_BYTES: u64 = 1024;
/// What one read takes from a file, besides the longest line.
const CHUNK_BYTES: usize = 128 << 10;
/// How often a scan is tried while files are renamed. The next poll tries again.
const SCANS_MAX: usize = 20;
/// With more files, those that are read to their end are closed until they change. A process may often open only 1,024.
pub(super) const OPEN_MAX: usize = 200;
/// A file that no pattern matches any more is followed until it has been silent for this long.
pub(super) const RETIRE_AFTER: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// Oldest first.
    files: Vec<FilePosition>,
}

/// It has no device number, because that can change with a reboot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FilePosition {
    log: String,
    inode: u64,
    /// Of the bytes before `offset`, and `HEAD_BYTES` at most.
    hash: u64,
    offset: u64,
}

impl FilePosition {
    /// Whether the file still has the bytes that were read.
    fn fits(&self, file: &File) -> io::Result<bool> {
        Ok(file.metadata()?.len() >= self.offset && hash(&self.head(file)?) == self.hash)
    }

    fn head(&self, file: &File) -> io::Result<Vec<u8>> {
        read_at(file, 0, self.offset.min(HEAD_BYTES) as usize)
    }
}

struct TailedFile {
    mark: FilePosition,
    /// With its device. `None` until the file of a stored mark is found. An open file keeps its inode from reuse.
    open: Option<(File, u64)>,
    /// Its length and time of change when it was last read to its end. It is not opened again while they stay.
    idle_at: Option<(u64, i64, i64)>,
    /// Since the last call of [`Files::read`].
    was_truncated: bool,
    /// When a pattern last matched it, or it last had a line.
    active_at: Option<Instant>,
}

pub(super) struct Files {
    settings: Settings,
    excluded: Vec<Pattern>,
    topic: Arc<str>,
    /// Of `format=struct`.
    schema: Option<Arc<Schema>>,
    followed: Vec<TailedFile>,
    /// The log that was read last. Logs take turns.
    turn: String,
    scanned_at: Option<Instant>,
    /// Why files cannot be read, as of the last scan.
    failures: BTreeSet<String>,
    /// The files that may have lost lines, since the start.
    warnings: BTreeSet<String>,
}

impl Files {
    pub(super) fn new(settings: &Settings, position: Position) -> Result<Self> {
        for pattern in settings.list("paths") {
            let refuse = |reason: &str| Error::setting("paths", format!("`{pattern}` {reason}"));
            Pattern::new(pattern).map_err(|error| refuse(&format!("is malformed: {error}")))?;
            let path = Path::new(pattern);
            if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
                return Err(refuse("must be absolute, and without `..`"));
            }
            if !path.ancestors().find_map(|it| it.canonicalize().ok()).is_some_and(|it| settings.allows(&it)) {
                return Err(refuse("is not below a directory of the worker's --allow-path"));
            }
        }
        let excluded = settings.list("exclude").into_iter().map(Pattern::new).collect::<Result<_, _>>();
        let fields = ["file", "message"].map(|name| Field::new(name, Schema::required(Type::String)));
        Ok(Self {
            settings: settings.clone(),
            excluded: excluded.map_err(|error| Error::setting("exclude", error))?,
            topic: settings.text("topic").into(),
            schema: (settings.text("format") == "struct").then(|| Schema::required(Type::Struct(fields.into())).into()),
            followed: position
                .files
                .into_iter()
                .map(|mark| TailedFile { mark, open: None, idle_at: None, was_truncated: false, active_at: None })
                .collect(),
            turn: String::new(),
            scanned_at: None,
            failures: BTreeSet::new(),
            warnings: BTreeSet::new(),
        })
    }

    pub(super) fn position(&self) -> Position {
        Position { files: self.followed.iter().map(|it| it.mark.clone()).collect() }
    }

    pub(super) fn health(&self) -> Health {
        let [failures, warnings] = [&self.failures, &self.warnings].map(|all| all.iter().cloned().collect());
        Health { failures, warnings, ..Health::default() }
    }

    /// Looks for new files, and for those of stored marks. A file that fails is left out.
    pub(super) fn scan(&mut self, now: Instant) {
        self.failures.clear();
        let open = self.followed.iter_mut().filter(|it| it.open.is_some());
        // Those that no pattern matches would not be found again.
        open.skip(OPEN_MAX / 2)
            .filter(|it| it.idle_at.is_some() && it.active_at >= self.scanned_at)
            .for_each(|it| it.open = None);
        self.scanned_at = Some(now);
        // A listing during a rotation can miss a file, and a newer one would then be read before it.
        for _ in 0..SCANS_MAX {
            if self.try_scan(now) {
                break;
            }
        }
        // A file may have been renamed out of the patterns while it was not open.
        let lost = self.followed.iter().filter(|it| it.open.is_none() && it.active_at != Some(now));
        let lost: BTreeSet<_> = lost.map(|it| (Path::new(&it.mark.log).with_file_name(""), it.mark.inode)).collect();
        for directory in BTreeSet::from_iter(lost.iter().map(|(directory, _)| directory)) {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                if let Some(metadata) =
                    entry.metadata().ok().filter(|it| it.is_file() && lost.contains(&(directory.clone(), it.ino())))
                {
                    let followed = self.follow(&entry.path(), &metadata, false, now);
                    self.failures.extend(followed.err().map(|error| error.to_string()));
                }
            }
        }
    }

    /// Returns `false` if files were renamed meanwhile.
    fn try_scan(&mut self, now: Instant) -> bool {
        let mut found = self.list();
        let names =
            |all: &[(PathBuf, Metadata)]| -> Vec<_> { all.iter().map(|it| (it.0.clone(), it.1.ino())).collect() };
        if names(&found) != names(&self.list()) {
            return false;
        }
        // Within a tick of the clock, `app.log.2` is older than `app.log.1`, and that is older than `app.log`.
        found.sort_by_key(|(path, it)| (it.mtime(), it.mtime_nsec(), std::cmp::Reverse(path.clone())));
        found.iter().all(|(path, metadata)| {
            self.follow(path, metadata, true, now).unwrap_or_else(|error| {
                self.failures.insert(error.to_string());
                true
            })
        })
    }

    /// The regular files that the patterns match.
    fn list(&mut self) -> Vec<(PathBuf, Metadata)> {
        let mut found = Vec::new();
        for pattern in self.settings.list("paths") {
            for path in glob::glob(pattern).expect("the glob pattern was validated when the source opened") {
                let listed = path.map_err(|error| unreadable(error.path(), error.error())).and_then(|path| {
                    let is_excluded = self.excluded.iter().any(|pattern| pattern.matches_path(&path));
                    let metadata = if is_excluded { None } else { existing(&path, path.metadata())? };
                    found.extend(metadata.filter(Metadata::is_file).map(|it| (path, it)));
                    Ok(())
                });
                self.failures.extend(listed.err().map(|error| error.to_string()));
            }
        }
        found
    }

    /// Opens a file unless it is open. One without a mark is followed only if a pattern matches it. Returns `false`
    /// if the path no longer leads to this file.
    fn follow(&mut self, path: &Path, metadata: &Metadata, is_matched: bool, now: Instant) -> Result<bool> {
        let inode = metadata.ino();
        let device = metadata.dev();
        let is_open =
            |it: &&mut TailedFile| it.mark.inode == inode && it.open.as_ref().is_some_and(|it| it.1 == device);
        if let Some(followed) = self.followed.iter_mut().find(is_open) {
            if is_matched {
                followed.active_at = Some(now);
            }
            return Ok(true);
        }
        let has_room = self.followed.iter().filter(|it| it.open.is_some()).count() < OPEN_MAX;
        let mut closed =
            Vec::from_iter(self.followed.iter_mut().filter(|it| it.open.is_none() && it.mark.inode == inode));
        let is_idle = is_matched && closed.iter().any(|it| it.idle_at == Some(version(metadata)));
        if is_idle || !has_room {
            // A mark that is forgotten would let the file be read again.
            closed
                .iter_mut()
                .filter(|it| !has_room || it.idle_at == Some(version(metadata)))
                .for_each(|it| it.active_at = Some(now));
            return Ok(true);
        }
        let file = self.open(path, inode).inspect_err(|_| {
            self.followed.iter_mut().filter(|it| it.mark.inode == inode).for_each(|it| it.active_at = Some(now));
        });
        let Some(file) = file? else { return Ok(false) };
        let failed = |error| unreadable(path, &error);
        for followed in self.followed.iter_mut().filter(|it| it.open.is_none() && it.mark.inode == inode) {
            // A mark at the start fits every file, so the name must fit too.
            let is_same_log = || followed.mark.offset > 0 || path.to_string_lossy().starts_with(&followed.mark.log);
            if is_same_log() && followed.mark.fits(&file).map_err(failed)? {
                followed.open = Some((file, device));
                followed.idle_at = None;
                followed.active_at = Some(now);
                return Ok(true);
            }
        }
        if is_matched {
            let mark = FilePosition { log: log_of(path), inode, hash: hash(&[]), offset: 0 };
            self.followed.push(TailedFile {
                mark,
                open: Some((file, device)),
                idle_at: None,
                was_truncated: false,
                active_at: Some(now),
            });
        }
        Ok(true)
    }

    /// `None` if the path no longer leads to this inode.
    fn open(&self, path: &Path, inode: u64) -> Result<Option<File>> {
        let Some(canonical) = existing(path, path.canonicalize())? else { return Ok(None) };
        if !self.settings.allows(&canonical) {
            return Err(Error::setting("paths", format!("{} leads out of --allow-path; exclude it", path.display())));
        }
        Ok(existing(path, File::open(&canonical))?.filter(|file| file.metadata().is_ok_and(|it| it.ino() == inode)))
    }

    /// Returns lines of the next log that has any.
    pub(super) fn read(&mut self, now: Instant) -> Vec<Record> {
        let mut order = BTreeMap::new();
        for (index, followed) in self.followed.iter().enumerate() {
            order.insert((followed.mark.log <= self.turn, followed.mark.log.clone(), index), index);
        }
        let line_bytes_max = self.settings.integer("line.bytes.max");
        let mut retired = Vec::new();
        let mut records = Vec::new();
        for ((_, log, _), index) in order {
            let followed = &mut self.followed[index];
            let is_retiring = now.duration_since(*followed.active_at.get_or_insert(now)) >= RETIRE_AFTER;
            let lines = match followed.lines(line_bytes_max, is_retiring) {
                Ok(lines) => lines,
                Err(error) => {
                    self.failures.insert(unreadable(log.as_ref(), &error).to_string());
                    continue;
                }
            };
            if std::mem::take(&mut followed.was_truncated) {
                self.warnings
                    .insert(format!("{log} was truncated, which may have lost its last lines; rotate it by renaming"));
            }
            // Without lines, it has passed a part of a hole, and the log's newer files must wait.
            if !lines.is_empty() || followed.open.is_some() && followed.idle_at.is_none() {
                followed.active_at = Some(now);
                records.extend(lines.into_iter().map(|line| self.record(&log, line)));
                self.turn = log;
                break;
            } else if is_retiring {
                if followed.open.is_none() && followed.idle_at.is_none() {
                    self.warnings.insert(format!("a file of {log} was deleted or truncated while no task ran"));
                }
                retired.push(index);
            }
        }
        retired.sort_unstable();
        retired.into_iter().rev().for_each(|index| drop(self.followed.remove(index)));
        records
    }

    fn record(&self, log: &str, line: Bytes) -> Record {
        let Some(schema) = &self.schema else { return Record::new(Arc::clone(&self.topic), log, Value::Bytes(line)) };
        let names = schema.fields().iter().map(|field| Arc::clone(&field.name));
        let fields = names.zip([log.into(), String::from_utf8_lossy(&line).into_owned().into()]);
        Record::new(Arc::clone(&self.topic), log, Data::new(Value::Struct(fields.collect()), schema))
    }
}

impl TailedFile {
    /// The next lines, without their ends. With `is_last`, a line without an end counts too.
    fn lines(&mut self, bytes_max: usize, is_last: bool) -> io::Result<Vec<Bytes>> {
        let (Some((file, _)), mark) = (&self.open, &mut self.mark) else { return Ok(Vec::new()) };
        let metadata = file.metadata()?;
        let length = metadata.len();
        // A file that seems not to have grown may have been truncated and filled again, so its head is always checked.
        let wanted = length.saturating_sub(mark.offset).min((CHUNK_BYTES + bytes_max) as u64);
        let chunk = Bytes::from(read_at(file, mark.offset, wanted as usize)?);
        // After the chunk, so that a truncation during the read is seen too.
        let mut head = mark.head(file)?;
        if length < mark.offset || hash(&head) != mark.hash {
            mark.offset = 0;
            mark.hash = hash(&[]);
            self.was_truncated = true;
            return self.lines(bytes_max, is_last);
        }
        // A writer that does not append goes on at its old offset after a truncation, which leaves a hole of zeros.
        let is_hole = head.first().is_none_or(|byte| *byte == 0);
        let mut lines = Vec::new();
        let mut start = chunk.iter().take_while(|byte| is_hole && **byte == 0).count();
        while start < chunk.len().min(CHUNK_BYTES) {
            let rest = &chunk[start..];
            // The line's end may follow the longest line, and has up to two bytes.
            let newline = rest.iter().take(bytes_max + 2).position(|byte| *byte == b'\n');
            let whole = newline.map(|at| (at - usize::from(rest[..at].ends_with(b"\r")), at + 1));
            let (length, consumed) = match whole.filter(|(length, _)| *length <= bytes_max) {
                Some(line) => line,
                None if rest.len() > bytes_max && &rest[bytes_max..] != b"\r" => {
                    let is_boundary = |at: &usize| rest[*at] & 0xc0 != 0x80;
                    let at = (bytes_max - 3..=bytes_max).rev().find(is_boundary).unwrap_or(bytes_max);
                    (at, at)
                }
                None if is_last && lines.is_empty() => (rest.len().min(bytes_max), rest.len()),
                None => break,
            };
            lines.push(chunk.slice(start..start + length));
            start += consumed;
        }
        head.extend(chunk[..start].iter().take(HEAD_BYTES as usize - head.len()));
        mark.offset += start as u64;
        mark.hash = hash(&head);
        self.idle_at = (start == 0).then(|| version(&metadata));
        Ok(lines)
    }
}

fn version(metadata: &Metadata) -> (u64, i64, i64) {
    (metadata.len(), metadata.ctime(), metadata.ctime_nsec())
}

/// The path without a number or a date behind its extension, as in `app.log.1` or `app.log-20260131`.
fn log_of(path: &Path) -> String {
    let path = path.to_string_lossy();
    let stem = path.trim_end_matches(|letter: char| letter.is_ascii_digit() || "._-".contains(letter));
    let has_extension = Path::new(stem).extension().is_some() && !stem.ends_with('/');
    if has_extension && path[stem.len()..].starts_with(['.', '-', '_']) { stem.to_owned() } else { path.into_owned() }
}

/// Up to `length` bytes; fewer at the end of the file.
fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    let mut filled = 0;
    while let count @ 1.. = file.read_at(&mut bytes[filled..], offset + filled as u64)? {
        filled += count;
    }
    bytes.truncate(filled);
    Ok(bytes)
}

/// It has 53 bits, which every reader of JSON keeps.
fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish() >> 11
}

/// Rotation removes files at any moment, so a missing one is no error.
fn existing<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(|error| unreadable(path, &error)),
    }
}

fn unreadable(path: &Path, error: &io::Error) -> Error {
    Error::fatal(format!("cannot read {}: {error}", path.display()))
}
