//! Schedules and writes checkpoints, and deletes the files that they make obsolete.
//!
//! A checkpoint is due when the WAL has grown by a part of its budget, when some time has passed and anything changed,
//! after start-up, and before a clean shutdown. Applied batches are written to segments first, to keep the checkpoint
//! small, for at most [`FLUSH_MAX`]. Groups are added in the order of their ids, a bounded number of bytes per turn,
//! each as it is at that moment.
//!
//! Invariants: a checkpoint is valid once its WAL record is durable, and that record is appended only after all its
//! files are on disk. Only the two newest checkpoints are kept. WAL files that precede both are released, unless a Raft
//! log still refers to them. A checkpoint that hits a full disk is abandoned and retried.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use slog::{Logger, debug, info, warn};

use super::{Host, Queues, entry_reads::EntryReads};
use crate::{
    config::NodeConfig,
    ids::{CheckpointNumber, FileSequence, GroupId, LogIndex, OperationId, ReplicaId, WriteNumber},
    io::{DiskAction, DiskOperation, DiskResult, Effects, Exit, FileName, Issuer},
    limits::CHECKPOINTS_KEPT,
    log::{
        checkpoint::{CheckpointDone, ImageFile, MachineImage, PlacedEntry, Reader, WalPosition, Writer, WrittenFile},
        record::{EntryFile, EntryLocation},
        segment::{ScrubPosition, fewest_to_write},
        wal::WalKey,
    },
    replicas::{Replicas, encode_image},
    replication::group::GroupStart,
    time::{Monotonic, Now},
};

const CHECKPOINT_GROWTH_INTERVAL: Duration = Duration::from_secs(5);
/// WAL growth that triggers a checkpoint once [`CHECKPOINT_GROWTH_INTERVAL`] has passed. It bounds replay at start-up.
const CHECKPOINT_GROWTH_BYTES: u64 = 64 << 20;
/// The image of a state machine above this size gets a file of its own.
const IMAGE_INLINE_BYTES_MAX: usize = 1 << 20;
/// How long a checkpoint waits for segment flushes.
const FLUSH_MAX: Duration = Duration::from_secs(5);
/// How long the shutdown checkpoint waits for segment flushes. It stores any batches that remain.
const LAST_FLUSH_MAX: Duration = Duration::from_millis(500);
/// The delay before retrying a checkpoint that hit a full disk.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How often to retry releasing files that lagging followers still need.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// The share of the WAL's budget, in thousandths, that may be kept only for followers to catch up from.
const KEPT_FOR_MEMBERS: u32 = 500;
/// The number of old WAL files kept for followers while no node is down.
const FILES_KEPT_WHILE_ALL_UP: u64 = 4;
/// When the WAL is fuller than this (in thousandths), lagging followers get a snapshot instead of pinning WAL files.
const KEPT_FOR_LAGGING_MEMBERS: u32 = 700;

/// The checkpoint state that start-up found.
#[derive(Debug)]
pub(crate) struct CheckpointStart {
    pub(crate) key: WalKey,
    pub(crate) scrub: ScrubPosition,
    /// The kept checkpoints, oldest first.
    pub(crate) kept: Vec<KeptCheckpoint>,
    pub(crate) next: CheckpointNumber,
    /// Image files on disk. Those that no kept checkpoint refers to are deleted.
    pub(crate) images: Vec<FileName>,
    /// Obsolete checkpoints that may still hold Raft entries.
    pub(crate) held: BTreeSet<CheckpointNumber>,
}

/// A checkpoint that recovery can start from.
#[derive(Debug)]
pub(crate) struct KeptCheckpoint {
    pub(crate) number: CheckpointNumber,
    pub(crate) from: WalPosition,
    /// The checkpoint's WAL record; `None` if it was not read.
    pub(crate) done: Option<CheckpointDone>,
    /// The checkpoint's image files, each with its applied index; `None` if they were not read.
    pub(crate) images: Option<BTreeMap<GroupId, (LogIndex, ImageFile)>>,
    /// The locations of the unapplied entries stored in the checkpoint.
    pub(crate) entries: BTreeMap<GroupId, Vec<PlacedEntry>>,
    /// Files with unapplied entries that the checkpoint only refers to, because they were not in memory.
    pub(crate) needs: BTreeSet<EntryFile>,
}

/// The kept checkpoints, and the progress of the next one.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    key: WalKey,
    /// The scrubber position to store in the next checkpoint.
    scrub: ScrubPosition,
    kept: Vec<KeptCheckpoint>,
    next: CheckpointNumber,
    stage: Stage,
    /// Take a checkpoint even if nothing has changed.
    wanted: bool,
    /// The first checkpoint since start-up has finished or was abandoned.
    has_begun: bool,
    /// The scrubber has advanced far since the last checkpoint began.
    changed: bool,
    /// The time and WAL position at which the last checkpoint began.
    last_at: Monotonic,
    last_position: u64,
    retry_at: Monotonic,
    /// The earliest time for the next attempt to release files.
    release_at: Monotonic,
    /// The known image files on disk.
    found_images: Vec<FileName>,
    /// Obsolete checkpoints found at start-up. Each is deleted once no log refers to its entries.
    held: BTreeSet<CheckpointNumber>,
    obsolete: Vec<FileName>,
    removals: BTreeMap<OperationId, FileName>,
}

#[derive(Debug)]
enum Stage {
    Idle,
    Flushing {
        until: Monotonic,
        carried_max: u64,
    },
    Capturing(Capture),
    /// All groups were added; waits for the disk.
    Writing(Capture),
    /// Waits for the checkpoint's WAL record to become durable.
    Recording {
        capture: Capture,
        write: WriteNumber,
    },
}

#[derive(Debug)]
struct Capture {
    writer: Writer,
    /// The last group added to the checkpoint so far. Groups are added in id order.
    reached: Option<GroupId>,
    entries: BTreeMap<GroupId, Vec<PlacedEntry>>,
    images: BTreeMap<GroupId, (LogIndex, ImageFile)>,
    needs: BTreeSet<EntryFile>,
    /// Removed replicas that must be remembered, including those removed during the capture.
    gone: BTreeSet<(GroupId, ReplicaId)>,
}

impl Checkpoints {
    pub(super) fn new(now: Monotonic, start: CheckpointStart) -> Self {
        let CheckpointStart { key, scrub, kept, next, images, held } = start;
        Self {
            key,
            scrub,
            kept,
            next,
            stage: Stage::Idle,
            wanted: true,
            has_begun: false,
            changed: true,
            last_at: now,
            last_position: 0,
            retry_at: now,
            release_at: now,
            found_images: images,
            held,
            obsolete: Vec::new(),
            removals: BTreeMap::new(),
        }
    }

    /// The newest valid checkpoint.
    pub(crate) fn newest(&self) -> Option<CheckpointNumber> {
        self.kept.last().map(|kept| kept.number)
    }

    /// Requests a new checkpoint because the newest one has a damaged file. No later checkpoint reuses that file.
    pub(super) fn replace(&mut self, damaged: FileName) {
        self.wanted = true;
        for (group, (index, image)) in self.kept.iter_mut().flat_map(|kept| kept.images.iter_mut().flatten()) {
            if damaged == (FileName::Image { group: *group, checkpoint: image.checkpoint }) {
                // Reset the index, so that no later checkpoint reuses this image.
                *index = LogIndex(0);
            }
        }
    }

    /// Files with entries that the checkpoint in progress refers to.
    fn needs_in_progress(&self) -> impl Iterator<Item = &EntryFile> {
        let capture = match &self.stage {
            Stage::Capturing(capture) | Stage::Writing(capture) | Stage::Recording { capture, .. } => Some(capture),
            Stage::Idle | Stage::Flushing { .. } => None,
        };
        capture.into_iter().flat_map(|capture| &capture.needs)
    }

    pub(crate) fn reader_of_newest(&self) -> Option<Reader> {
        self.newest().map(|number| Reader::new(self.key, number))
    }

    /// The newest checkpoint's file, followed by its images. Empty if its WAL record was not read.
    pub(super) fn files_of_newest(&self) -> VecDeque<WrittenFile> {
        let Some(kept) = self.kept.last() else { return VecDeque::new() };
        let images = kept.images.iter().flatten().map(|(group, (_, image))| image.written(self.key, *group));
        kept.done.iter().flat_map(|done| std::iter::once(done.written())).chain(images).collect()
    }

    /// Whether the first checkpoint since start-up has finished or was abandoned. Clients are served only after that.
    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub(super) fn replica_removed(&mut self, group: GroupId, replica: ReplicaId) {
        match &mut self.stage {
            Stage::Capturing(capture) => drop(capture.gone.insert((group, replica))),
            Stage::Idle | Stage::Flushing { .. } | Stage::Writing(_) | Stage::Recording { .. } => {}
        }
    }

    /// Requests a checkpoint, even if nothing has changed.
    pub(super) fn request(&mut self) {
        self.wanted = true;
    }

    /// Requests the shutdown checkpoint, unless one is in progress or nothing changed. Returns the number to wait for.
    pub(super) fn begin_last(&mut self, replicas: &Replicas, now: Now) -> CheckpointNumber {
        let begun = CheckpointNumber(self.next.0 - 1);
        match &mut self.stage {
            Stage::Idle if !self.wanted && !self.changed && !replicas.has_changes() => begun,
            Stage::Capturing(_) | Stage::Writing(_) | Stage::Recording { .. } => begun,
            Stage::Idle => {
                self.wanted = true;
                self.next
            }
            Stage::Flushing { until, .. } => {
                *until = (*until).min(now.monotonic + LAST_FLUSH_MAX);
                self.next
            }
        }
    }

    pub(crate) fn next_deadline(&self, config: &NodeConfig, replicas: &Replicas) -> Option<Monotonic> {
        match &self.stage {
            Stage::Flushing { until, .. } => Some(*until),
            Stage::Idle if self.wanted => Some(self.retry_at),
            Stage::Idle if self.changed || replicas.has_changes() => {
                Some((self.last_at + config.checkpoint_interval).max(self.retry_at))
            }
            Stage::Idle | Stage::Capturing(_) | Stage::Writing(_) | Stage::Recording { .. } => None,
        }
    }

    /// Advances the checkpoint in progress. Called once per turn, before the WAL's next write.
    pub(super) fn poll(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        reads: &EntryReads,
        now: Now,
        sent: Snapshots<'_>,
        effects: &mut Effects,
    ) {
        loop {
            let stage = std::mem::replace(&mut self.stage, Stage::Idle);
            let (stage, continues) = match stage {
                Stage::Idle if self.is_due(host, now) => {
                    let carried_max = self.carried_max(host, now);
                    let flush_max = if host.process.is_stopping() { LAST_FLUSH_MAX } else { FLUSH_MAX };
                    (Stage::Flushing { until: now.monotonic + flush_max, carried_max }, true)
                }
                Stage::Idle => (Stage::Idle, false),
                Stage::Flushing { until, carried_max } => {
                    if now.monotonic < until && Self::wants_flush(queues, carried_max) {
                        (Stage::Flushing { until, carried_max }, false)
                    } else {
                        queues.checkpoint_flushes.clear();
                        (Stage::Capturing(self.begin(host, now)), true)
                    }
                }
                Stage::Capturing(capture) => self.capture(host, queues, now, capture, effects),
                Stage::Writing(capture) => self.record(host, now, capture, effects),
                Stage::Recording { capture, write } if host.replicas.wal().durable() >= write => {
                    self.finish(host, now, capture);
                    (Stage::Idle, true)
                }
                Stage::Recording { capture, write } => (Stage::Recording { capture, write }, false),
            };
            self.stage = stage;
            if !continues {
                break;
            }
        }
        self.release_logs(host, reads, now, sent);
        for file in self.obsolete.drain(..) {
            let id = host.ids.next_id(Issuer::CheckpointWriter);
            self.removals.insert(id, file);
            effects.disk.push(DiskOperation { id, action: DiskAction::Remove { file } });
        }
    }

    pub(super) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<(), Exit> {
        match (self.removals.remove(&operation), result, &mut self.stage) {
            (Some(_), Ok(_), _) => Ok(()),
            (Some(file), &Err(error), _) => Err(Exit::DiskFailed { operation: "removal", file: file.path(), error }),
            (None, _, Stage::Capturing(capture) | Stage::Writing(capture)) => {
                capture.writer.handle(operation, result).map(drop)
            }
            (None, _, Stage::Idle | Stage::Flushing { .. } | Stage::Recording { .. }) => Ok(()),
        }
    }

    pub(super) fn scrub_position(&self) -> ScrubPosition {
        self.scrub
    }

    /// Sets the position that the next checkpoint stores. `must_save` makes even an idle node take one.
    pub(super) fn set_scrub_position(&mut self, position: ScrubPosition, must_save: bool) {
        self.scrub = position;
        self.changed |= must_save;
    }

    fn is_due(&self, host: &Host<'_>, now: Now) -> bool {
        if now.monotonic < self.retry_at {
            return false;
        }
        let grown = host.replicas.wal().position().saturating_sub(self.last_position);
        let waited = now.monotonic.since(self.last_at);
        let is_time = grown >= host.config.checkpoint_after_bytes()
            || waited >= host.config.checkpoint_interval
            || grown >= CHECKPOINT_GROWTH_BYTES && waited >= CHECKPOINT_GROWTH_INTERVAL;
        self.wanted
            || ((self.changed || host.replicas.has_changes()) && is_time)
            || self.would_free_wal(host.replicas, now)
    }

    /// Whether the WAL is short of space and another checkpoint would free files. Waiting for WAL growth to trigger one
    /// is not enough: large writes may fill the WAL first, and then it stops growing.
    fn would_free_wal(&self, replicas: &Replicas, now: Now) -> bool {
        if !replicas.backpressure().is_wal_full() && replicas.wal().fill().0 <= KEPT_FOR_MEMBERS {
            return false;
        }
        let kept = &self.kept;
        let Some(first) = kept.len().checked_sub(CHECKPOINTS_KEPT) else { return true };
        kept[first].from.file < replicas.wal().current_file()
            || now.monotonic >= self.release_at && self.pins_applied_entries(replicas, &kept[first..])
    }

    /// Whether the remaining checkpoints pin WAL files only for entries that have since been applied.
    fn pins_applied_entries(&self, replicas: &Replicas, remaining: &[KeptCheckpoint]) -> bool {
        let is_wal = |file: &&EntryFile| matches!(file, EntryFile::Wal(_));
        let mut needs: BTreeSet<EntryFile> =
            remaining.iter().flat_map(|kept| kept.needs.iter().filter(is_wal)).copied().collect();
        let mut replicas = replicas.values();
        while !needs.is_empty()
            && let Some(replica) = replicas.next()
        {
            for file in replica.group.files_from(replica.group.applied().next()) {
                needs.remove(&file);
            }
        }
        !needs.is_empty()
    }

    /// Whether unsynced batches exceed `carried_max`. If so, chooses the partitions to flush.
    fn wants_flush(queues: &mut Queues, carried_max: u64) -> bool {
        let excess = queues.writer.scheduler.unsynced().saturating_sub(carried_max);
        let flush = &mut queues.checkpoint_flushes;
        if excess == 0 {
            flush.clear();
        } else if flush.is_empty() && queues.writer.scheduler.writing() == 0 {
            // Earlier flushes are done, but other partitions may have grown meanwhile.
            flush.extend(fewest_to_write(queues.writer.scheduler.unsynced_each(), excess));
        }
        excess > 0
    }

    /// The most bytes of unflushed batches to copy into the next checkpoint, which saves segment syncs. A periodic
    /// checkpoint may use the configured limit; one triggered by WAL growth, about a quarter of that growth.
    fn carried_max(&self, host: &Host<'_>, now: Now) -> u64 {
        // Clients wait for the first checkpoint after start-up, so it flushes nothing.
        if !self.has_begun {
            return u64::MAX;
        }
        let is_time = now.monotonic.since(self.last_at) >= host.config.checkpoint_interval;
        if self.wanted || is_time {
            return host.config.checkpoint_tail_bytes;
        }
        let grown = host.replicas.wal().position().saturating_sub(self.last_position);
        (grown / 4).clamp(host.config.checkpoint_tail_bytes / 4, host.config.checkpoint_tail_bytes)
    }

    fn begin(&mut self, host: &mut Host<'_>, now: Now) -> Capture {
        let from = WalPosition {
            file: host.replicas.wal().current_file(),
            write: WriteNumber(host.replicas.wal().last_sealed().0 + 1),
        };
        let position = host.replicas.wal().position();
        let number = self.next;
        self.next = CheckpointNumber(number.0 + 1);
        self.wanted = false;
        self.changed = false;
        host.replicas.on_checkpoint_begun();
        self.last_at = now.monotonic;
        self.last_position = position;
        debug!(host.logger, "a checkpoint begins"; "number" => number.0, "from" => from.write.0);
        Capture {
            writer: Writer::new(self.key, number, from, self.scrub),
            reached: None,
            entries: BTreeMap::new(),
            images: BTreeMap::new(),
            needs: BTreeSet::new(),
            gone: host.replicas.destroyed().clone(),
        }
    }

    /// Adds groups to the checkpoint until its writer has to wait for the disk.
    fn capture(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        now: Now,
        mut capture: Capture,
        effects: &mut Effects,
    ) -> (Stage, bool) {
        use std::ops::Bound::{Excluded, Unbounded};
        let mut is_complete = false;
        while capture.writer.has_room() {
            let from = capture.reached.map_or(Unbounded, Excluded);
            let Some(id) = host.replicas.range((from, Unbounded)).next().map(|(id, _)| *id) else {
                is_complete = true;
                break;
            };
            // Wait for the snapshot switch to finish: its WAL record may be in writes that this checkpoint covers.
            if host.replicas[&id].suspended {
                break;
            }
            self.capture_group(host.replicas, queues, id, &mut capture);
            capture.reached = Some(id);
        }
        if is_complete {
            let destroyed = host.replicas.destroyed().union(&capture.gone).copied().collect();
            capture.writer.close(destroyed);
            return (Stage::Writing(capture), true);
        }
        capture.writer.poll(effects, host.ids);
        if capture.writer.is_abandoned() {
            return (self.retry_later(host.logger, now), false);
        }
        (Stage::Capturing(capture), false)
    }

    fn capture_group(&mut self, replicas: &mut Replicas, queues: &mut Queues, id: GroupId, capture: &mut Capture) {
        let kept = &self.kept;
        let images = |back: usize| kept.len().checked_sub(back).and_then(|nth| kept[nth].images.as_ref()?.get(&id));
        let replica = &replicas[&id];
        let applied = replica.group.applied();
        // Never reuse the newest checkpoint's image, so that one damaged file cannot invalidate both kept checkpoints.
        let known = images(CHECKPOINTS_KEPT).filter(|(index, file)| {
            *index == applied && images(1).is_none_or(|(_, newest)| newest.checkpoint != file.checkpoint)
        });
        let image = match known {
            // The state has not changed since this file was written.
            Some((_, file)) => MachineImage::File(*file),
            None => {
                let bytes = encode_image(&replica.machine);
                if bytes.len() > limit!(InlineImage, IMAGE_INLINE_BYTES_MAX) {
                    sometimes!(ImageFileWritten);
                    MachineImage::File(capture.writer.add_image(id, bytes))
                } else {
                    MachineImage::Inline(bytes)
                }
            }
        };
        if let MachineImage::File(file) = image {
            capture.images.insert(id, (applied, file));
        }
        if let Some(log) = replicas.log_mut(id) {
            queues.trims.trim(log);
        }
        let section = replicas.capture_section(id, capture.writer.number(), image);
        capture.needs.extend(GroupStart::files_needed(&section));
        let entries = capture.writer.add(&section);
        if !entries.is_empty() {
            capture.entries.insert(id, entries);
        }
    }

    fn record(&mut self, host: &mut Host<'_>, now: Now, mut capture: Capture, effects: &mut Effects) -> (Stage, bool) {
        if rare!(CheckpointAbandoned) {
            capture.writer.abandon();
        }
        capture.writer.poll(effects, host.ids);
        if capture.writer.is_abandoned() {
            return (self.retry_later(host.logger, now), false);
        }
        let Some(done) = capture.writer.done() else { return (Stage::Writing(capture), false) };
        let write = host.replicas.append_checkpoint(&done);
        (Stage::Recording { capture, write }, false)
    }

    fn retry_later(&mut self, logger: &Logger, now: Now) -> Stage {
        warn!(logger, "there is no room for a checkpoint: it will be tried again");
        self.retry_at = now.monotonic + RETRY_AFTER;
        self.wanted = true;
        self.has_begun = true;
        Stage::Idle
    }

    /// Completes a checkpoint whose WAL record is durable. Recovery now starts from it.
    fn finish(&mut self, host: &mut Host<'_>, now: Now, capture: Capture) {
        let Capture { writer, entries, images, needs, .. } = capture;
        let (number, from, done) = (writer.number(), writer.from(), writer.done());
        sometimes!(CheckpointDone);
        info!(host.logger, "a checkpoint is done"; "number" => number.0, "groups" => host.replicas.len(), "from" => from.write.0);
        host.replicas.on_checkpoint_done(number);
        self.has_begun = true;
        self.release_at = now.monotonic;
        self.kept.push(KeptCheckpoint { number, from, done, images: Some(images), entries, needs });
        // Only the newest checkpoint's entry locations are needed.
        let older = self.kept.len() - 1;
        self.kept[..older].iter_mut().for_each(|kept| kept.entries.clear());
    }

    /// Releases the old checkpoints and WAL files that no kept checkpoint and no log needs.
    fn release_logs(&mut self, host: &mut Host<'_>, reads: &EntryReads, now: Now, sent: Snapshots<'_>) {
        let kept = &self.kept;
        if kept.len() < CHECKPOINTS_KEPT {
            return;
        }
        let first = kept.len() - CHECKPOINTS_KEPT;
        // Released WAL files are reused, which works even on a full disk.
        let is_full = host.replicas.backpressure().is_wal_full() || host.replicas.wal().fill().0 > KEPT_FOR_MEMBERS;
        let unwanted =
            if is_full { host.replicas.wal().current_file() } else { self.oldest_wal_file_for_members(host) };
        let mut wal = unwanted.min(kept[first].from.file).max(host.replicas.wal().oldest_file());
        let mut checkpoint = kept[first].number;
        let is_due = now.monotonic >= self.release_at;
        let releases_nothing = first == 0 && wal <= host.replicas.wal().oldest_file() && self.held.is_empty();
        if !is_due || releases_nothing {
            return;
        }
        self.release_at = now.monotonic + RELEASE_INTERVAL;
        for file in self.pinned_files(host.replicas, reads, sent, wal, checkpoint) {
            match file {
                EntryFile::Wal(sequence) => wal = wal.min(sequence),
                EntryFile::Checkpoint(number) => checkpoint = checkpoint.min(number),
            }
        }
        let newest = self.kept.last().expect("files are released only while two checkpoints exist");
        host.replicas.release_files(wal, &newest.entries, |file| is_released(file, wal, checkpoint));
        let dropped = self.kept.iter().position(|kept| kept.number >= checkpoint).unwrap_or(0).min(first);
        if dropped > 0 {
            let obsolete = self.kept.drain(..dropped).map(|kept| FileName::Checkpoint(kept.number));
            self.obsolete.extend(obsolete);
            self.forget_images();
        }
        let Self { held, obsolete, .. } = self;
        let still_held = held.split_off(&checkpoint);
        obsolete.extend(std::mem::replace(held, still_held).into_iter().map(FileName::Checkpoint));
    }

    /// The oldest WAL file to keep for followers. Few are kept while all nodes are up, because reusing a file avoids
    /// filling a new one with zeros. Leaders still pin the files that lagging followers need.
    fn oldest_wal_file_for_members(&self, host: &Host<'_>) -> FileSequence {
        if host.network.others().all(|node| host.network.is_up(node)) {
            FileSequence(host.replicas.wal().current_file().0.saturating_sub(FILES_KEPT_WHILE_ALL_UP))
        } else {
            host.replicas.wal().oldest_file()
        }
    }

    /// The files before these bounds that are still needed.
    fn pinned_files(
        &self,
        replicas: &Replicas,
        reads: &EntryReads,
        sent: Snapshots<'_>,
        wal: FileSequence,
        checkpoint: CheckpointNumber,
    ) -> BTreeSet<EntryFile> {
        let is_released = |file: &EntryFile| is_released(*file, wal, checkpoint);
        let mut pinned: BTreeSet<EntryFile> = reads.files().filter(is_released).collect();
        // Recovery from a kept checkpoint needs the entries it refers to, even if they have been applied since.
        let kept = &self.kept;
        let remaining = &kept[kept.len().saturating_sub(CHECKPOINTS_KEPT)..];
        pinned.extend(remaining.iter().flat_map(|kept| &kept.needs).copied().filter(is_released));
        // Recovery from the checkpoint in progress will need the entries it refers to.
        pinned.extend(self.needs_in_progress().copied().filter(is_released));
        let keeps_for_members =
            !replicas.backpressure().is_wal_full() && replicas.wal().fill().0 <= KEPT_FOR_LAGGING_MEMBERS;
        let newest = self.kept.last().expect("files are released only while two checkpoints exist");
        for (id, replica) in replicas.iter() {
            let group = &replica.group;
            let wanted = sent.get(id).copied().map(LogIndex::next).into_iter().chain(group.first_needed_by_members());
            if keeps_for_members && let Some(first) = wanted.min() {
                pinned.extend(group.files_from(first).into_iter().filter(is_released));
            }
            // The newest checkpoint holds the unapplied entries, except those that were not in memory.
            let unapplied = group.files_from(group.applied().next());
            if unapplied.iter().any(is_released) {
                let inline = newest.entries.get(id).map_or(&[][..], Vec::as_slice);
                let known: BTreeMap<LogIndex, EntryLocation> =
                    inline.iter().map(|entry| (entry.index, entry.location)).collect();
                let missing = (group.applied().0 + 1..=group.log().last_log_index().0)
                    .map(LogIndex)
                    .filter(|index| !known.contains_key(index))
                    .filter_map(|index| group.file_of(index));
                pinned.extend(missing.filter(is_released));
            }
        }
        pinned
    }

    /// Deletes the images that no kept checkpoint refers to.
    fn forget_images(&mut self) {
        let Self { kept, found_images, obsolete, .. } = self;
        if kept.iter().any(|kept| kept.images.is_none()) {
            return;
        }
        let named: BTreeSet<FileName> = kept
            .iter()
            .flat_map(|kept| kept.images.iter().flatten())
            .map(|(group, (_, file))| FileName::Image { group: *group, checkpoint: file.checkpoint })
            .collect();
        obsolete.extend(found_images.extract_if(.., |image| !named.contains(image)));
        // Track newly written images, so that a later call can delete them.
        for image in named {
            if !found_images.contains(&image) {
                found_images.push(image);
            }
        }
    }

    pub(super) fn assert_invariants(&self, replicas: &Replicas) {
        let Self { kept, next, .. } = self;
        let numbers = kept.iter().map(|kept| kept.number).chain([*next]);
        assert!(numbers.is_sorted_by(|older, newer| older < newer), "checkpoints are out of order");
        let has_wal = kept.last().is_none_or(|newest| replicas.wal().oldest_file() <= newest.from.file);
        assert!(has_wal, "the WAL after the newest checkpoint is released");
    }
}

/// For each group, the index of a snapshot that a member is fetching. The member needs the entries after it.
pub(super) type Snapshots<'a> = &'a BTreeMap<GroupId, LogIndex>;

fn is_released(file: EntryFile, wal: FileSequence, checkpoint: CheckpointNumber) -> bool {
    match file {
        EntryFile::Wal(sequence) => sequence < wal,
        EntryFile::Checkpoint(number) => number < checkpoint,
    }
}
