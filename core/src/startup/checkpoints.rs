//! Chooses the checkpoint that start-up restores.
//!
//! The newest intact checkpoint is tried first, and is valid if the WAL has its completion record. Otherwise start-up
//! tries the next older checkpoint, and as a last resort replays the WAL from its beginning.
//!
//! Invariant: all checkpoints newer than the restored one are durably deleted before segments are opened, because
//! segments are truncated to the length that this checkpoint and their side files prove.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use slog::{Logger, warn};

use crate::{
    ids::{CheckpointNumber, FileSequence, GroupId, OperationId},
    io::{
        Directory, DiskAction, DiskError, DiskOperation, DiskOutput, DiskResult, Effects, Exit, FileName, Issuer,
        OperationIds,
    },
    limits::CHECKPOINTS_KEPT,
    log::{
        checkpoint::{Checkpoint, CheckpointDone, MachineImage, Read, Reader, WalPosition},
        identity::Identity,
        record::EntryFile,
        recovery::Base,
        wal::WalKey,
    },
    replication::group::GroupStart,
    storage::{CheckpointStart, KeptCheckpoint},
};

/// A starting point for recovery.
#[derive(Debug)]
pub(super) struct Candidate {
    /// `None` to read the WAL from its beginning.
    pub(super) checkpoint: Option<Checkpoint>,
    /// The next older checkpoint, kept as a fallback.
    older: Option<(CheckpointNumber, WalPosition)>,
}

/// Yields the checkpoints on disk, newest first. [`Candidates::poll`] must be called after any other call.
#[derive(Debug)]
pub(super) struct Candidates {
    key: WalKey,
    logger: Logger,
    step: Step,
    operation: Option<OperationId>,
    /// All checkpoints on disk, newest first.
    found: Vec<CheckpointNumber>,
    images: Vec<FileName>,
    wal_files: BTreeSet<FileSequence>,
    /// How many checkpoints in `found` were rejected.
    rejected: usize,
}

#[derive(Debug)]
enum Step {
    ListCheckpoints,
    ListImages,
    ListWal,
    Read(Box<Reader>),
    /// Reads the header of the next older checkpoint.
    Older {
        newest: Box<Checkpoint>,
        reader: Box<Reader>,
        position: usize,
    },
    Ready(Candidate),
    /// Waits for the caller to accept or reject a candidate.
    Waiting,
    Discard(VecDeque<DiskAction>),
    Done,
}

impl Candidates {
    /// Considers only checkpoints of the directory's current incarnation.
    pub(super) fn new(identity: &Identity, logger: Logger) -> Self {
        Self {
            key: identity.wal_key,
            logger,
            step: Step::ListCheckpoints,
            operation: None,
            found: Vec::new(),
            images: Vec::new(),
            wal_files: BTreeSet::new(),
            rejected: 0,
        }
    }

    /// The next candidate, once it was read.
    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) -> Option<Candidate> {
        loop {
            if self.operation.is_some() {
                return None;
            }
            match &mut self.step {
                Step::ListCheckpoints => return self.list(Directory::Checkpoints, effects, ids),
                Step::ListImages => return self.list(Directory::Images, effects, ids),
                Step::ListWal => return self.list(Directory::Wal, effects, ids),
                Step::Read(reader) => match reader.poll(effects, ids) {
                    Read::Waiting => return None,
                    Read::Whole(newest) => self.step = self.find_older(newest, self.rejected + 1),
                    Read::Unusable(reason) => {
                        warn!(self.logger, "skipping a damaged checkpoint"; "reason" => %reason);
                        sometimes!(CheckpointPassedOver);
                        self.rejected += 1;
                        self.step = self.next_candidate();
                    }
                },
                Step::Older { reader, position, .. } => {
                    let read = reader.poll(effects, ids);
                    let (from, position) = (reader.from(), *position);
                    if from.is_none() && matches!(read, Read::Waiting) {
                        return None;
                    }
                    let Step::Older { newest, .. } = std::mem::replace(&mut self.step, Step::Waiting) else {
                        unreachable!("the step is unchanged since it was matched")
                    };
                    self.step = match from {
                        Some(from) if self.wal_files.contains(&from.file) => {
                            let older = Some((self.found[position], from));
                            Step::Ready(Candidate { checkpoint: Some(*newest), older })
                        }
                        Some(_) | None => self.find_older(newest, position + 1),
                    };
                }
                Step::Ready(_) => {
                    let Step::Ready(candidate) = std::mem::replace(&mut self.step, Step::Waiting) else {
                        unreachable!("the step is unchanged since it was matched")
                    };
                    return Some(candidate);
                }
                Step::Discard(actions) => {
                    let Some(action) = actions.pop_front() else {
                        self.step = Step::Done;
                        return None;
                    };
                    self.start(action, effects, ids);
                }
                Step::Waiting | Step::Done => return None,
            }
        }
    }

    fn list(&mut self, directory: Directory, effects: &mut Effects, ids: &mut OperationIds) -> Option<Candidate> {
        self.start(DiskAction::List { directory }, effects, ids);
        None
    }

    fn start(&mut self, action: DiskAction, effects: &mut Effects, ids: &mut OperationIds) {
        let id = ids.next_id(Issuer::Recovery);
        self.operation = Some(id);
        effects.disk.push(DiskOperation { id, action });
    }

    /// Rejects the last candidate checkpoint, because the WAL has no completion record for it.
    pub(super) fn reject(&mut self) {
        assert!(matches!(self.step, Step::Waiting), "a checkpoint candidate is being tried");
        self.rejected += 1;
        self.step = self.next_candidate();
    }

    fn next_candidate(&self) -> Step {
        match self.found.get(self.rejected) {
            Some(number) => Step::Read(Box::new(Reader::new(self.key, *number))),
            None => Step::Ready(Candidate { checkpoint: None, older: None }),
        }
    }

    fn find_older(&self, newest: Box<Checkpoint>, position: usize) -> Step {
        match self.found.get(position) {
            Some(number) => {
                let reader = Box::new(Reader::new(self.key, *number));
                Step::Older { newest, reader, position }
            }
            None => Step::Ready(Candidate { checkpoint: Some(*newest), older: None }),
        }
    }

    /// Accepts the last candidate and deletes all newer checkpoints. [`Candidates::is_done`] reports completion.
    pub(super) fn settle(&mut self) {
        assert!(matches!(self.step, Step::Waiting), "a checkpoint candidate is being tried");
        let mut actions: VecDeque<DiskAction> = self.found[..self.rejected]
            .iter()
            .map(|number| DiskAction::Remove { file: FileName::Checkpoint(*number) })
            .collect();
        if !actions.is_empty() {
            actions.push_back(DiskAction::SyncDirectory { directory: Directory::Checkpoints });
        }
        self.step = Step::Discard(actions);
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.step, Step::Done)
    }

    /// Whether this WAL or checkpoint file exists.
    pub(super) fn has(&self, file: EntryFile) -> bool {
        match file {
            EntryFile::Wal(sequence) => self.wal_files.contains(&sequence),
            EntryFile::Checkpoint(number) => self.found.contains(&number),
        }
    }

    /// Handles a disk completion. Returns false if it belongs to another component.
    pub(super) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        if let Step::Read(reader) | Step::Older { reader, .. } = &mut self.step
            && reader.handle(operation, result)
        {
            return Ok(true);
        }
        if self.operation != Some(operation) {
            return Ok(false);
        }
        self.operation = None;
        let failed = |operation, path, error: &DiskError| Exit::DiskFailed { operation, file: path, error: *error };
        let list = match result {
            Ok(DiskOutput::List(list)) => list,
            Ok(DiskOutput::Done) => return Ok(true),
            Ok(DiskOutput::Read(_)) => panic!("checkpoint reads complete in their reader"),
            Err(error) => {
                let (verb, directory) = match &self.step {
                    Step::ListImages => ("listing", Directory::Images),
                    Step::ListWal => ("listing", Directory::Wal),
                    Step::ListCheckpoints => ("listing", Directory::Checkpoints),
                    Step::Read(_)
                    | Step::Older { .. }
                    | Step::Ready(_)
                    | Step::Waiting
                    | Step::Discard(_)
                    | Step::Done => ("removal", Directory::Checkpoints),
                };
                return Err(failed(verb, directory.path(), error));
            }
        };
        let files = list.iter().map(|(file, _)| *file);
        match &self.step {
            Step::ListCheckpoints => {
                self.found = files
                    .filter_map(|file| match file {
                        FileName::Checkpoint(number) => Some(number),
                        FileName::Identity
                        | FileName::IdentityNew
                        | FileName::Reserve
                        | FileName::Wal(_)
                        | FileName::Image { .. }
                        | FileName::Diverged(_)
                        | FileName::Segment { .. }
                        | FileName::Compacted { .. } => None,
                    })
                    .collect();
                self.found.sort_unstable_by(|a, b| b.cmp(a));
                self.step = Step::ListImages;
            }
            Step::ListImages => {
                self.images = files.collect();
                self.step = Step::ListWal;
            }
            Step::ListWal => {
                self.wal_files = files
                    .filter_map(|file| match file {
                        FileName::Wal(sequence) => Some(sequence),
                        FileName::Identity
                        | FileName::IdentityNew
                        | FileName::Reserve
                        | FileName::Checkpoint(_)
                        | FileName::Image { .. }
                        | FileName::Diverged(_)
                        | FileName::Segment { .. }
                        | FileName::Compacted { .. } => None,
                    })
                    .collect();
                self.step = self.next_candidate();
            }
            Step::Read(_) | Step::Older { .. } | Step::Ready(_) | Step::Waiting | Step::Discard(_) | Step::Done => {
                panic!("a directory listing completes only in a List step")
            }
        }
        Ok(true)
    }
}

impl Candidate {
    pub(super) fn done(&self) -> Option<CheckpointDone> {
        self.checkpoint.as_ref().map(|checkpoint| checkpoint.done)
    }

    /// The position from which the WAL is read.
    pub(super) fn base(&self) -> Option<Base> {
        let from = self.done()?.from;
        Some(Base { file: from.file, write: from.write })
    }

    /// The oldest WAL file still needed by this checkpoint, by the fallback checkpoint, or possibly by followers.
    pub(super) fn needed_from(&self) -> Option<FileSequence> {
        let checkpoint = self.checkpoint.as_ref()?;
        let own = checkpoint.done.from.file;
        let older = self.older.map(|(_, from)| from.file);
        let entries = checkpoint.sections.iter().filter_map(|found| GroupStart::oldest_wal_file(&found.section)).min();
        [Some(own), older, entries].into_iter().flatten().min()
    }

    /// The checkpoint state for the running node.
    pub(super) fn start(&self, candidates: &Candidates, newest_checkpoint: CheckpointNumber) -> CheckpointStart {
        // The fallback checkpoint's dependencies are not known, so no earlier checkpoint is deleted while it is kept.
        let older = self.older.map(|(number, from)| KeptCheckpoint {
            number,
            from,
            done: None,
            images: None,
            entries: BTreeMap::new(),
            needs: BTreeSet::new(),
        });
        let own = self.checkpoint.as_ref().map(|checkpoint| KeptCheckpoint {
            number: checkpoint.done.number,
            from: checkpoint.done.from,
            done: Some(checkpoint.done),
            images: Some(images(checkpoint)),
            entries: BTreeMap::new(),
            needs: checkpoint.sections.iter().flat_map(|found| GroupStart::files_needed(&found.section)).collect(),
        });
        let kept: Vec<KeptCheckpoint> = older.into_iter().chain(own).collect();
        assert!(kept.len() <= CHECKPOINTS_KEPT, "at most CHECKPOINTS_KEPT checkpoints remain");
        // An unfinished checkpoint may have left only images. They are deleted later, so their names must stay unused.
        let of_images = candidates
            .images
            .iter()
            .filter_map(|file| if let FileName::Image { checkpoint, .. } = file { Some(*checkpoint) } else { None });
        let newest = of_images.chain(candidates.found.first().copied()).fold(newest_checkpoint, Ord::max);
        let others = candidates.found[candidates.rejected..].iter();
        let held = others.filter(|number| kept.iter().all(|kept| kept.number != **number)).copied().collect();
        CheckpointStart {
            key: candidates.key,
            scrub: self.checkpoint.as_ref().map(|checkpoint| checkpoint.scrub).unwrap_or_default(),
            next: CheckpointNumber(newest.0 + 1),
            images: candidates.images.clone(),
            held,
            kept,
        }
    }
}

fn images(checkpoint: &Checkpoint) -> BTreeMap<GroupId, (crate::ids::LogIndex, crate::log::checkpoint::ImageFile)> {
    let sections = checkpoint.sections.iter().map(|found| &found.section);
    sections
        .filter_map(|section| match section.image {
            MachineImage::File(file) => Some((section.group, (section.applied, file))),
            MachineImage::Inline(_) => None,
        })
        .collect()
}
