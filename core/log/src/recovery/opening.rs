//! The writing half of recovery: prepares this run's first WAL file and its first write. Without room for that
//! file, [`Resumption`] prepares the log's last one, and no record is rewritten.
//!
//! Invariants: a new file holds no needed data, even after a crash. The originals of rewritten records are
//! overwritten only after a second write proves that the first was synced.

use std::collections::{BTreeMap, VecDeque};

use kauri_base::{
    ids::{FileSequence, OperationId, WriteNumber},
    io::{DiskError, DiskResult, Effects, Exit, FileName, OperationIds},
    time::{Monotonic, Now},
};

use super::{
    End, Progress, ReplayPlan, Rules,
    resumption::{Resumption, end_ranges_at},
};
use crate::{
    record::{FileRange, RecoveredRecord, WalEvent, WalRecord},
    wal::{FileCreation, Pool, Wal, WalConfig, WalStart},
};

#[derive(Debug)]
pub struct Recovered {
    pub wal: Wal,
    /// The last surviving write. If a peer saw a higher one from this node, the disk has lost data.
    pub last: WriteNumber,
    /// The file ranges that [`super::Replay`] reads in the second pass over the WAL.
    pub replay: ReplayPlan,
}

/// Opens the WAL for writing after recovery. Call [`Opening::poll`] after each [`Opening::handle`].
#[derive(Debug)]
pub struct Opening {
    config: WalConfig,
    rules: Rules,
    phase: Phase,
    /// The log goes on in its last file.
    is_resumed: bool,
}

#[derive(Debug)]
enum Phase {
    /// Removes files that cannot be recycled, to free space.
    Discard {
        files: Files,
        end: End,
    },
    Create {
        creation: FileCreation,
        files: Files,
        end: End,
    },
    /// There was no room for a new file.
    Resume {
        resumption: Resumption,
        files: Files,
        end: End,
    },
    /// The first write of this run.
    Open {
        wal: Wal,
        end: End,
        events: Vec<WalEvent>,
    },
    Opened {
        wal: Wal,
        last: WriteNumber,
        records: VecDeque<RecoveredRecord>,
        replay: ReplayPlan,
    },
    /// A placeholder during a phase transition.
    Transition,
}

/// All WAL files except the one that receives this run's first write.
#[derive(Debug)]
struct Files {
    needed: BTreeMap<FileSequence, u64>,
    pool: Pool,
    /// An unused file that the previous run preallocated.
    adopted: Option<FileSequence>,
    newest: FileSequence,
}

impl Opening {
    pub(super) fn new(
        config: WalConfig,
        rules: Rules,
        mut sizes: BTreeMap<FileSequence, u64>,
        needed_from: Option<FileSequence>,
        referenced: Option<FileRange>,
        end: End,
    ) -> Self {
        let newest = sizes.last_key_value().map_or(FileSequence(0), |(file, _)| *file);
        let mut pool = Pool::new(config.file_bytes);
        if let Some(files) = referenced {
            pool.keep(files);
        }
        end.unreadable.iter().for_each(|file| pool.avoid(*file));
        let mut adopted = None;
        if let Some(file) = end.never_opened {
            let size = sizes.remove(&file).expect("recovery has listed this WAL file");
            // Reusing the preallocated file saves creating a new one.
            if size == config.file_bytes {
                adopted = Some(file);
            } else {
                pool.add(file, size);
            }
        }
        for file in &end.free {
            pool.add(*file, sizes.remove(file).expect("recovery has listed this WAL file"));
        }
        for file in &end.held {
            pool.hold(*file, sizes.remove(file).expect("recovery has listed this WAL file"));
        }
        if let Some(needed_from) = needed_from {
            let is_before_base = rules.base.is_some_and(|base| needed_from <= base.file);
            assert!(is_before_base, "the WAL files to keep include those that recovery has read");
            let needed = sizes.split_off(&needed_from);
            std::mem::replace(&mut sizes, needed).into_iter().for_each(|(file, size)| pool.add(file, size));
        }
        let files = Files { needed: sizes, pool, adopted, newest };
        Self { config, rules, phase: Phase::Discard { files, end }, is_resumed: false }
    }

    /// Whether the disk had no room for a new file, so that the log goes on in its last one.
    pub fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    /// Whether even the first write must wait until the disk has room.
    pub fn waits_for_room(&self) -> bool {
        matches!(&self.phase, Phase::Open { wal, .. } if wal.waits_for_room())
    }

    /// Advances the opening. Once the WAL is open, outputs the rewritten records with their new locations.
    pub fn poll(
        &mut self,
        now: Now,
        effects: &mut Effects,
        ids: &mut OperationIds,
        records: &mut Vec<RecoveredRecord>,
    ) -> Result<Progress, Exit> {
        loop {
            match &mut self.phase {
                Phase::Discard { files, .. } => {
                    files.pool.poll(effects, ids);
                    if files.pool.is_removing() {
                        return Ok(Progress::Waiting);
                    }
                    self.create();
                }
                Phase::Create { creation, .. } => {
                    creation.poll(effects, ids);
                    if creation.has_no_room() {
                        self.resume()?;
                        continue;
                    }
                    if !creation.is_ready() {
                        return Ok(Progress::Waiting);
                    }
                    self.open();
                }
                Phase::Resume { resumption, files, .. } => {
                    files.pool.poll(effects, ids);
                    if files.pool.is_removing() {
                        return Ok(Progress::Waiting);
                    }
                    resumption.poll(effects, ids);
                    if !resumption.is_ready() {
                        return Ok(Progress::Waiting);
                    }
                    self.open_in_place();
                }
                Phase::Open { wal, end, events } => {
                    wal.poll(now, effects, ids, events);
                    if wal.durable() < end.number {
                        return Ok(Progress::Waiting);
                    }
                    self.opened();
                }
                Phase::Opened { records: opening, .. } => {
                    records.extend(opening.drain(..));
                    return Ok(Progress::Done);
                }
                Phase::Transition => panic!("opening the WAL never stops between two phases"),
            }
        }
    }

    fn create(&mut self) {
        let Phase::Discard { mut files, end } = std::mem::replace(&mut self.phase, Phase::Transition) else {
            panic!("the WAL is not in the opening phase that this step belongs to")
        };
        let next = FileSequence(files.newest.0 + 1);
        let creation = match files.adopted {
            Some(file) => FileCreation::adopt(file, self.config.file_bytes),
            None => match files.pool.take() {
                Some(from) => FileCreation::reuse(from, next, self.config.file_bytes),
                None => FileCreation::new(next, self.config.file_bytes),
            },
        };
        self.phase = Phase::Create { creation, files, end };
    }

    fn open(&mut self) {
        let Phase::Create { creation, files, end } = std::mem::replace(&mut self.phase, Phase::Transition) else {
            panic!("the WAL is not in the opening phase that this step belongs to")
        };
        let start = WalStart {
            file: creation.file(),
            offset: 0,
            file_bytes: creation.size(),
            number: end.number,
            previous: end.tail.previous,
            previous_directory: end.tail.directory.clone(),
            opening: end.deferred_records.iter().map(|found| found.record.clone()).collect(),
            older: files.needed,
            pool: files.pool,
        };
        self.phase = Phase::Open { wal: Wal::new(self.config, start), end, events: Vec::new() };
    }

    fn resume(&mut self) -> Result<(), Exit> {
        let Phase::Create { creation, mut files, mut end } = std::mem::replace(&mut self.phase, Phase::Transition)
        else {
            panic!("the WAL is not in the opening phase that this step belongs to")
        };
        let Some(log) = end.in_place.take() else {
            let file = FileName::Wal(creation.file()).path();
            return Err(Exit::DiskFailed { operation: "creation", file, error: DiskError::Full });
        };
        files.needed.remove(&log.file());
        files.pool.withdraw(log.file());
        // Free files are left only if a sync found the disk full. They may be newer than the log's last file.
        files.pool.shrink(u64::MAX);
        self.is_resumed = true;
        self.phase = Phase::Resume { resumption: Resumption::new(*log), files, end };
        Ok(())
    }

    fn open_in_place(&mut self) {
        let Phase::Resume { resumption, files, mut end } = std::mem::replace(&mut self.phase, Phase::Transition) else {
            panic!("the WAL is not in the opening phase that this step belongs to")
        };
        let log = resumption.log;
        end.number = WriteNumber(log.tail.number.0 + 1);
        let start = WalStart {
            file: log.file(),
            offset: log.tail.previous.end,
            file_bytes: log.file_bytes,
            number: end.number,
            previous: log.tail.previous,
            previous_directory: log.tail.directory,
            opening: Vec::new(),
            older: files.needed,
            pool: files.pool,
        };
        end.write_ranges = log.write_ranges;
        let wal = Wal::new(self.config, start).on_full_disk();
        self.phase = Phase::Open { wal, end, events: Vec::new() };
    }

    /// The first write of this run is durable.
    fn opened(&mut self) {
        let Phase::Open { wal, end, events } = std::mem::replace(&mut self.phase, Phase::Transition) else {
            panic!("the WAL is not in the opening phase that this step belongs to")
        };
        let mut locations = events.into_iter().filter_map(|event| match event {
            WalEvent::Placed { location, .. } => Some(location),
            WalEvent::Durable(_) | WalEvent::Full | WalEvent::Room => None,
        });
        let mut records = VecDeque::from(end.deferred_records);
        // Rewritten records now are in the new file.
        let rewritten = if self.is_resumed { 0 } else { records.len() };
        for found in records.range_mut(..rewritten) {
            found.write = end.number;
            found.location = match &found.record {
                WalRecord::Entry(_) | WalRecord::Fill(_) => {
                    Some(locations.next().expect("each entry of the first WAL write has a location"))
                }
                WalRecord::HardState { .. }
                | WalRecord::Create { .. }
                | WalRecord::Destroy { .. }
                | WalRecord::Switch { .. }
                | WalRecord::Quarantine { .. }
                | WalRecord::CheckpointDone { .. }
                | WalRecord::Trim { .. }
                | WalRecord::Fetched { .. } => None,
            };
        }
        let (file, written) = wal.end();
        let mut write_ranges = end.write_ranges;
        end_ranges_at(&mut write_ranges, file, written);
        let replay = ReplayPlan::new(self.rules, write_ranges);
        self.phase = Phase::Opened { wal, last: end.last, records, replay };
    }

    /// Returns false if the operation belongs to another component.
    pub fn handle(&mut self, now: Now, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        match &mut self.phase {
            Phase::Discard { files, .. } => files.pool.handle(operation, result),
            Phase::Create { creation, .. } => creation.handle(operation, result),
            Phase::Resume { resumption, files, .. } => {
                Ok(files.pool.handle(operation, result)? || resumption.handle(operation, result)?)
            }
            Phase::Open { wal, events, .. } => wal.handle(now, operation, result, events),
            // These events only concern preallocation of the next file, which `Wal::is_full` also reports.
            Phase::Opened { wal, .. } => wal.handle(now, operation, result, &mut Vec::new()),
            Phase::Transition => panic!("opening the WAL never stops between two phases"),
        }
    }

    /// The retry time after a full disk.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        match &self.phase {
            Phase::Open { wal, .. } | Phase::Opened { wal, .. } => wal.next_deadline(),
            Phase::Discard { .. } | Phase::Create { .. } | Phase::Resume { .. } | Phase::Transition => None,
        }
    }

    /// Panics before [`Progress::Done`].
    pub fn finish(self) -> Recovered {
        let Phase::Opened { wal, last, replay, .. } = self.phase else { panic!("the WAL is not open yet") };
        Recovered { wal, last, replay }
    }
}
