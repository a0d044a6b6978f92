//! The writer of a shard's write-ahead log.
//!
//! Owns the order, numbers, files and durability of writes. Invariants: at most one write is in flight, so each write
//! proves that all earlier ones were synced. An idle WAL writes an empty *mark* to prove its last write. The records of
//! one append share one write. A synced block is not rewritten until its file is released. Released files are recycled,
//! or removed to meet the budget. Callers decide when to release files; [`super::recovery`] and [`super::read`] read
//! them. A released file that segments may refer to is *kept* until the caller frees it.

mod creation;
mod fill;
pub(crate) mod format;
mod gathering;
mod load;
mod pool;
mod removal;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kauri_base::{
    ids::{FileSequence, OperationId, WriteNumber},
    io::{DiskAction, DiskError, DiskOperation, DiskResult, Effects, Exit, FileName, Issuer, OperationIds},
    limits::{WAL_FILES_MIN, WAL_MARK_DELAY, WAL_RESERVED_FILES, WAL_WRITE_BYTES_MAX},
    metrics::Histogram,
    time::{Monotonic, Now, earliest},
};

pub(crate) use self::{creation::FileCreation, pool::Pool, removal::Removal};
pub use self::{
    fill::Fill,
    format::{WalKey, entry_crc},
    gathering::ENTRY_ITEM_BYTES,
};
use self::{
    format::PreviousWrite,
    gathering::{PendingWrite, WriteLocation},
    load::Load,
};
use super::record::{FileRange, WalEvent, WalRecord};

/// How long the WAL waits before it retries on a full disk.
const WAL_FULL_RETRY: Duration = Duration::from_secs(1);

/// The fixed settings of a WAL.
#[derive(Clone, Copy, Debug)]
pub struct WalConfig {
    /// Size of a file. A multiple of the block size.
    pub file_bytes: u64,
    /// Limit on the size of all files. Must allow at least [`kauri_base::limits::WAL_FILES_MIN`] files.
    pub budget_bytes: u64,
    pub key: WalKey,
}

/// Whether segments may refer to the WAL instead of copying from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Referring {
    Never,
    UnderLoad,
    /// The last room on the disk is needed to free kept files, so the WAL counts as full.
    WaitsForRoom,
}

/// The initial state of a [`Wal`], from recovery.
#[derive(Debug)]
pub(crate) struct WalStart {
    /// A prepared file.
    pub(crate) file: FileSequence,
    /// Where the first write goes.
    pub(crate) offset: u64,
    pub(crate) file_bytes: u64,
    /// The number of the first write.
    pub(crate) number: WriteNumber,
    pub(crate) previous: PreviousWrite,
    pub(crate) previous_directory: Bytes,
    /// The records of the first write, possibly none.
    pub(crate) opening: Vec<WalRecord>,
    /// Older files that are needed, with their sizes.
    pub(crate) older: BTreeMap<FileSequence, u64>,
    pub(crate) pool: Pool,
}

/// The WAL writer. Call [`Wal::poll`] after other methods and before waiting.
#[derive(Debug)]
pub struct Wal {
    config: WalConfig,
    current: OpenFile,
    /// What was written beyond `file_bytes` in a larger file. It keeps [`Wal::position`] from falling.
    surplus: u64,
    /// Files before the current one that were not released, with their sizes.
    older: BTreeMap<FileSequence, u64>,
    pool: Pool,
    spare: Spare,
    /// The first write after startup.
    opening: WriteNumber,
    previous: PreviousWrite,
    previous_directory: Bytes,
    /// Pending writes in order. Only the last accepts records.
    queue: VecDeque<PendingWrite>,
    queued_bytes: usize,
    in_flight: Option<InFlight>,
    next_number: WriteNumber,
    durable: WriteNumber,
    /// When to write an empty mark, which proves that the last write was synced.
    mark_at: Option<Monotonic>,
    /// True between [`WalEvent::Full`] and [`WalEvent::Room`].
    full: bool,
    times: Histogram,
    load: Load,
    referring: Referring,
}

#[derive(Debug)]
struct OpenFile {
    sequence: FileSequence,
    /// Where the next write goes.
    offset: u64,
    size: u64,
    /// Its blocks were never written, so each sync also commits the file system's journal.
    is_only_allocated: bool,
}

/// The file after the current one.
#[derive(Debug)]
enum Spare {
    /// Not prepared yet. A released file will be recycled if there is one; otherwise a new file is created.
    Wanted {
        file: FileSequence,
    },
    Creating(FileCreation),
    Waiting {
        until: Monotonic,
        file: FileSequence,
    },
}

#[derive(Debug)]
struct InFlight {
    number: WriteNumber,
    since: Option<Monotonic>,
    bytes: usize,
    has_records: bool,
    file: FileSequence,
    /// Kept for a retry if the disk is full.
    write: DiskAction,
    state: WriteState,
    /// The write has failed on a full disk at least once.
    had_no_room: bool,
}

#[derive(Debug)]
enum WriteState {
    Issued {
        write: Option<OperationId>,
        sync: Option<OperationId>,
        no_room: bool,
    },
    /// There was no room for the write; nothing was synced.
    Retry {
        at: Monotonic,
    },
}

impl Wal {
    pub(crate) fn new(config: WalConfig, start: WalStart) -> Self {
        assert!(start.number.0 > 0, "writes are counted from 1");
        assert!(
            config.budget_bytes >= WAL_FILES_MIN * config.file_bytes,
            "the WAL's budget holds its minimum number of files"
        );
        let mut opening = PendingWrite::new(start.number);
        for record in start.opening {
            opening.push(record);
        }
        Self {
            config,
            current: OpenFile {
                sequence: start.file,
                offset: start.offset,
                size: start.file_bytes,
                is_only_allocated: false,
            },
            surplus: 0,
            older: start.older,
            pool: start.pool,
            spare: Spare::Wanted { file: FileSequence(start.file.0 + 1) },
            opening: start.number,
            previous: start.previous,
            previous_directory: start.previous_directory,
            queued_bytes: opening.bytes(),
            queue: VecDeque::from([opening]),
            in_flight: None,
            next_number: WriteNumber(start.number.0 + 1),
            durable: WriteNumber(start.number.0 - 1),
            mark_at: None,
            full: false,
            times: Histogram::default(),
            load: Load::default(),
            referring: Referring::Never,
        }
    }

    /// Counts the disk as full until the next file is ready, so that producers do not use up the rest of this one.
    pub(crate) fn on_full_disk(self) -> Self {
        Self { full: true, ..self }
    }

    /// Whether no write can finish until the disk has room.
    pub(crate) fn waits_for_room(&self) -> bool {
        match &self.in_flight {
            Some(write) => write.had_no_room,
            None => self.is_file_over() && matches!(self.spare, Spare::Waiting { .. }),
        }
    }

    /// All records go into one write: recovery keeps all or none of them. Returns the number of that write, which may
    /// be shared with other appends. If `records` is empty, returns the number of the latest write.
    pub fn append(&mut self, records: impl IntoIterator<Item = WalRecord>) -> WriteNumber {
        let records: Vec<WalRecord> = records.into_iter().collect();
        if records.is_empty() {
            return WriteNumber(self.next_number.0 - 1);
        }
        // An oversized append gets its own write.
        let bytes = records.iter().map(PendingWrite::cost).sum::<usize>();
        let fits =
            |open: &PendingWrite| open.is_empty() || open.bytes() + bytes <= WAL_WRITE_BYTES_MAX && !rare!(LoneWrite);
        if !self.queue.back().is_some_and(fits) {
            self.queue.push_back(PendingWrite::new(self.next_number));
            self.next_number.0 += 1;
        }
        let open = self.queue.back_mut().expect("the WAL has an open write");
        for record in records {
            open.push(record);
        }
        self.queued_bytes += bytes;
        open.number
    }

    /// Starts the next write if none is in flight, creates the next file ahead of time, writes a mark when it is due.
    pub fn poll(&mut self, now: Now, effects: &mut Effects, ids: &mut OperationIds, events: &mut Vec<WalEvent>) {
        self.load.expire(now.monotonic);
        self.poll_spare(now, effects, ids, events);
        for gathering in &mut self.queue {
            gathering.since.get_or_insert(now.monotonic);
        }
        match &mut self.in_flight {
            Some(in_flight) => {
                if let WriteState::Retry { at } = in_flight.state
                    && at <= now.monotonic
                {
                    in_flight.issue(effects, ids);
                }
            }
            None => {
                if self.queue.is_empty() && self.mark_at.is_some_and(|at| at <= now.monotonic) {
                    self.queue.push_back(PendingWrite::new(self.next_number));
                    self.next_number.0 += 1;
                    self.mark_at = None;
                }
                self.start_write(now.monotonic, effects, ids, events);
                // The write may have used the spare file. Preparing the next is slow, so start now.
                self.poll_spare(now, effects, ids, events);
            }
        }
    }

    fn poll_spare(&mut self, now: Now, effects: &mut Effects, ids: &mut OperationIds, events: &mut Vec<WalEvent>) {
        self.pool.shrink(self.disk_bytes().saturating_sub(self.config.budget_bytes));
        let waits_for_room = self.referring == Referring::WaitsForRoom;
        if waits_for_room && !std::mem::replace(&mut self.full, true) {
            events.push(WalEvent::Full);
        }
        if waits_for_room && self.has_spare() {
            self.pool.shrink(u64::MAX);
        }
        self.pool.poll(effects, ids);
        let (wanted, may_create) = match self.spare {
            // Prefer waiting for a held file to creating one, unless the next write needs a file: only that write frees
            // it.
            Spare::Wanted { file } => (Some(file), !self.pool.is_waiting() || self.is_file_over()),
            Spare::Waiting { until, file } => (Some(file), until <= now.monotonic),
            Spare::Creating(_) => (None, false),
        };
        if let Some(file) = wanted {
            if let Some(from) = self.pool.take() {
                sometimes!(WalFileReused);
                self.spare = Spare::Creating(FileCreation::reuse(from, file, self.config.file_bytes));
            } else if may_create && self.is_referred_to() {
                self.spare = Spare::Creating(FileCreation::allocate(file, self.config.file_bytes));
            } else if may_create {
                self.spare = Spare::Creating(FileCreation::new(file, self.config.file_bytes));
            }
        }
        let Spare::Creating(creation) = &mut self.spare else { return };
        creation.poll(effects, ids);
        if creation.has_no_room() {
            self.spare = Spare::Waiting { until: now.monotonic + WAL_FULL_RETRY, file: creation.file() };
            if !self.full {
                self.full = true;
                events.push(WalEvent::Full);
            }
        } else if creation.is_ready()
            && self.full
            && !waits_for_room
            && !self.in_flight.as_ref().is_some_and(|write| write.had_no_room)
        {
            self.full = false;
            events.push(WalEvent::Room);
        }
    }

    /// Whether the next write overflows the current file. An oversized write starts a new file and extends it.
    fn is_file_over(&self) -> bool {
        let OpenFile { offset, size, .. } = self.current;
        let length = self.queue.front().map_or(0, |next| next.length_on_disk(&self.previous_directory));
        offset > 0 && offset + length > size
    }

    /// A start on a full disk may continue a file from a run with a larger `file_bytes`. The current file is never
    /// released, so filling that one could use up the whole budget.
    fn leaves_large_file(&self) -> bool {
        self.has_spare() && self.current.offset >= self.config.file_bytes
    }

    /// A quiet node would take hours to fill a file that is only allocated, with slower syncs all the while.
    fn leaves_allocated_file(&self) -> bool {
        self.current.is_only_allocated && !self.load.is_heavy() && !self.full && self.has_spare()
    }

    fn has_spare(&self) -> bool {
        matches!(&self.spare, Spare::Creating(creation) if creation.is_ready())
    }

    fn start_write(
        &mut self,
        now: Monotonic,
        effects: &mut Effects,
        ids: &mut OperationIds,
        events: &mut Vec<WalEvent>,
    ) {
        if self.queue.is_empty() {
            return;
        }
        if self.leaves_allocated_file() {
            self.pool.avoid(self.current.sequence);
        }
        if self.is_file_over() || self.leaves_large_file() || self.leaves_allocated_file() {
            let Spare::Creating(creation) = &self.spare else { return };
            if !creation.is_ready() {
                return;
            }
            let sequence = creation.file();
            let next = OpenFile {
                sequence,
                offset: 0,
                size: creation.size(),
                is_only_allocated: creation.is_only_allocated(),
            };
            let full = std::mem::replace(&mut self.current, next);
            if full.size > self.config.file_bytes {
                self.surplus += full.offset.saturating_sub(self.config.file_bytes);
            }
            self.older.insert(full.sequence, full.bytes());
            self.spare = Spare::Wanted { file: FileSequence(sequence.0 + 1) };
        }
        let mut next = self.queue.pop_front().expect("the queue of WAL writes is not empty");
        self.load.add_write(
            now,
            next.length_on_disk(&self.previous_directory),
            next.short_run_bytes(&self.previous_directory),
        );
        if self.is_referred_to() {
            next.sort_by_group();
        }
        let (number, since, bytes, has_records) = (next.number, next.since, next.bytes(), !next.is_empty());
        let OpenFile { sequence: file, offset, size, .. } = self.current;
        // Recovery rebuilds a damaged header inside a file without this flag.
        let opens = number == self.opening && offset == 0;
        let location = WriteLocation { file, file_bytes: size, offset, opens };
        let laid_out = next.lay_out(self.config.key, location, self.previous, &self.previous_directory, events);
        self.current.offset = laid_out.header.end();
        self.previous = laid_out.header.as_previous(laid_out.header_crc);
        self.previous_directory = laid_out.directory;
        self.mark_at = None;
        let write = DiskAction::Write { file: FileName::Wal(file), offset, slices: laid_out.slices };
        let state = WriteState::Issued { write: None, sync: None, no_room: false };
        let in_flight = self.in_flight.insert(InFlight {
            number,
            since,
            bytes,
            has_records,
            file,
            write,
            state,
            had_no_room: false,
        });
        in_flight.issue(effects, ids);
    }

    /// False if the operation is not the WAL's.
    ///
    /// # Errors
    ///
    /// [`Exit::DiskFailed`] if a write or sync failed: the disk's state is unknown, so acknowledgements must stop.
    pub fn handle(
        &mut self,
        now: Now,
        operation: OperationId,
        result: &DiskResult,
        events: &mut Vec<WalEvent>,
    ) -> Result<bool, Exit> {
        if let Spare::Creating(creation) = &mut self.spare
            && creation.handle(operation, result)?
        {
            return Ok(true);
        }
        if self.pool.handle(operation, result)? {
            return Ok(true);
        }
        let Some(in_flight) = &mut self.in_flight else { return Ok(false) };
        if !in_flight.handle(operation, result)? {
            return Ok(false);
        }
        let WriteState::Issued { write: None, sync: None, no_room } = in_flight.state else { return Ok(true) };
        if no_room {
            in_flight.had_no_room = true;
            in_flight.state = WriteState::Retry { at: now.monotonic + WAL_FULL_RETRY };
            if !self.full {
                self.full = true;
                events.push(WalEvent::Full);
            }
            return Ok(true);
        }
        let done = self.in_flight.take().expect("the completed WAL write was in flight");
        assert_eq!(done.number.0, self.durable.0 + 1, "writes become durable in order");
        self.durable = done.number;
        self.queued_bytes -= done.bytes;
        self.times.record(done.since.map_or(Duration::ZERO, |since| now.monotonic.since(since)));
        events.push(WalEvent::Durable(done.number));
        // The second write proves that the first was synced, so the originals of rewritten records can be recycled.
        if done.number > self.opening {
            self.pool.release_held();
        }
        if (done.has_records || done.number == self.opening) && self.queue.is_empty() {
            self.mark_at = Some(now.monotonic + WAL_MARK_DELAY);
        }
        Ok(true)
    }

    /// Whether this operation is a WAL write whose sync is still pending.
    pub fn awaits_sync_of(&self, operation: OperationId) -> bool {
        let state = self.in_flight.as_ref().map(|in_flight| &in_flight.state);
        matches!(state, Some(WriteState::Issued { write, sync: Some(_), .. }) if *write == Some(operation))
    }

    /// Where the next write goes unless the file is full.
    pub(crate) fn end(&self) -> (FileSequence, u64) {
        (self.current.sequence, self.current.offset)
    }

    pub fn next_deadline(&self) -> Option<Monotonic> {
        let spare = match self.spare {
            Spare::Waiting { until, .. } => Some(until),
            Spare::Wanted { .. } | Spare::Creating(_) => None,
        };
        let write = match &self.in_flight {
            Some(InFlight { state: WriteState::Retry { at }, .. }) => Some(*at),
            Some(InFlight { state: WriteState::Issued { .. }, .. }) => None,
            // A queued sync mark needs no timer: it is waiting for the next file, and starts when that is ready.
            None if self.queue.is_empty() => self.mark_at,
            None => None,
        };
        earliest(spare, write)
    }

    /// Every write up to this one is on disk.
    pub fn durable(&self) -> WriteNumber {
        self.durable
    }

    /// How long writes took, from their first record until they were durable.
    pub fn times(&self) -> &Histogram {
        &self.times
    }

    /// The size of the appended records that are not durable yet.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// The last write that accepts no more records.
    pub fn last_sealed(&self) -> WriteNumber {
        WriteNumber(self.queue.front().map_or(self.next_number, |next| next.number).0 - 1)
    }

    /// The file of the last issued write.
    pub fn current_file(&self) -> FileSequence {
        self.current.sequence
    }

    /// A monotonic byte position across all files, counting each earlier file as full.
    pub fn position(&self) -> u64 {
        self.current.sequence.0 * self.config.file_bytes + self.surplus + self.current.offset
    }

    /// The oldest file that was not released.
    pub fn oldest_file(&self) -> FileSequence {
        self.older.first_key_value().map_or(self.current.sequence, |(file, _)| *file)
    }

    /// Releases older files for recycling or removal. No checkpoint, Raft log or read in flight may need them. The
    /// current file is never released.
    pub fn release_before(&mut self, file: FileSequence) {
        let needed = self.older.split_off(&file);
        for (released, size) in std::mem::replace(&mut self.older, needed) {
            self.pool.add(released, size);
        }
    }

    pub fn set_referring(&mut self, referring: Referring) {
        self.referring = referring;
    }

    /// Whether the WAL has lately written much, and mostly in long runs of one group.
    pub fn has_heavy_load(&self) -> bool {
        self.load.is_heavy()
    }

    /// Whether the batches that are applied now should stay in the WAL.
    pub fn is_referred_to(&self) -> bool {
        self.referring == Referring::UnderLoad && self.load.is_heavy() && !self.full
    }

    /// Promises to keep a file after its release, so that a segment may refer to it. False if it is released already.
    #[must_use]
    pub fn keep(&mut self, file: FileSequence) -> bool {
        let is_in_log = file == self.current.sequence || self.older.contains_key(&file);
        if is_in_log {
            self.pool.keep(FileRange::of(file));
        }
        is_in_log
    }

    /// Whether start-up has found references to the WAL, or any may have been made since.
    pub fn is_referenced(&self) -> bool {
        self.pool.is_referenced()
    }

    /// The kept files, with their sizes in bytes.
    pub fn kept_files(&self) -> &BTreeMap<FileSequence, u64> {
        self.pool.kept()
    }

    /// Frees a kept file for recycling or removal. No segment may need it, even after a crash.
    pub fn free_kept(&mut self, file: FileSequence) {
        sometimes!(KeptFileFreed);
        self.pool.free_kept(file);
    }

    /// Prevents a file from being recycled.
    pub fn avoid(&mut self, file: FileSequence) {
        self.pool.avoid(file);
    }

    /// Live and queued bytes as a share of capacity: the budget minus the files reserved for restarts and
    /// preallocation.
    pub fn fill(&self) -> Fill {
        Fill::new(self.used_bytes(), self.capacity_bytes())
    }

    /// The bytes left until [`Wal::fill`] reaches 100 %.
    pub fn room_bytes(&self) -> u64 {
        self.capacity_bytes().saturating_sub(self.used_bytes())
    }

    /// Whether a follower accepts `more` bytes of produced entries. Its limit is above a leader's: until the leader's
    /// entries commit, later entries that free space cannot. An eighth of a file is reserved for the latter.
    pub fn takes_appends(&self, more: u64) -> bool {
        let excess = (self.used_bytes() + more).saturating_sub(self.capacity_bytes());
        let rest = self.current.size.saturating_sub(self.current.offset + self.queued_bytes as u64 + more);
        let left = self.config.file_bytes / 8;
        excess < self.config.file_bytes - left && (!self.full || rest > left)
    }

    fn used_bytes(&self) -> u64 {
        self.older.values().sum::<u64>() + self.current.offset + self.queued_bytes as u64
    }

    fn capacity_bytes(&self) -> u64 {
        self.config.budget_bytes - WAL_RESERVED_FILES * self.config.file_bytes
    }

    /// The size of all files: live, preallocated and released, but not kept.
    pub fn disk_bytes(&self) -> u64 {
        self.older.values().sum::<u64>() + self.current.bytes() + self.config.file_bytes + self.pool.bytes()
    }

    /// Whether the disk has no room for another WAL file, so produce requests must stop.
    pub fn is_full(&self) -> bool {
        self.full
    }
}

impl OpenFile {
    /// The file's current size, which exceeds its preallocated size after an oversized write.
    fn bytes(&self) -> u64 {
        self.size.max(self.offset)
    }
}

impl InFlight {
    fn issue(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        let (write, sync) = (ids.next_id(Issuer::Wal), ids.next_id(Issuer::Wal));
        self.state = WriteState::Issued { write: Some(write), sync: Some(sync), no_room: false };
        effects.wal.push(DiskOperation { id: write, action: self.write.clone() });
        effects.wal.push(DiskOperation { id: sync, action: DiskAction::Sync { file: FileName::Wal(self.file) } });
    }

    fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        let WriteState::Issued { write, sync, no_room } = &mut self.state else { return Ok(false) };
        let failed = |operation, error| Exit::DiskFailed { operation, file: FileName::Wal(self.file).path(), error };
        if *write == Some(operation) {
            *write = None;
            match result {
                Ok(_) => {}
                // The write is retried, and is durable only after an error-free write and sync.
                Err(DiskError::Full) => *no_room = true,
                Err(error) => return Err(failed("write", *error)),
            }
        } else if *sync == Some(operation) {
            *sync = None;
            if let Err(error) = result {
                return Err(failed("sync", *error));
            }
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}
