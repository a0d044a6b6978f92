//! Frees the WAL files that are kept because segments refer to them. See docs/design/write-once.md.
//!
//! Invariant: a file is freed only if no segment's range covers it, or all such segments have copied their chunks out
//! of it. The range of a trimmed or removed segment counts until that is durable. Nothing here is stored: the absence
//! of a file is the only record of its copy.

mod reserve;
mod round;
mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use slog::warn;

use self::{
    reserve::Reserve,
    round::{Outcome, Round},
    usage::Usage,
};
use super::{Host, Queues, Removals};
use crate::{
    ids::{FeatureLevel, FileSequence, GroupId, OperationId},
    io::{DiskResult, DiskSpace, Exit, Issuer},
    log::{record::FileRange, segment::PartitionLog, wal::Referring},
    replicas::Replicas,
    time::{Monotonic, Now, Wall},
};

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a file is less than half live before it is copied. Retention often takes the rest meanwhile.
const COPY_DELAY_SECONDS: usize = 600;
/// Bounds how long deleted records stay on the disk. It is a day more than the default retention.
const AGE_MAX_MS: i64 = 8 * 86_400_000;
/// The pause for a file with a damaged chunk, in which the repair can run.
const BLOCKED_FOR: Duration = Duration::from_secs(10);
/// A round reads all lists of each segment, so it takes several files if the disk has room for their copies.
const FILES_PER_ROUND: u64 = 16;

#[derive(Debug, Default)]
pub(super) struct KeptFiles {
    reserve: Reserve,
    /// The Raft ticks until the last turn.
    ticks: u64,
    survey_at: Monotonic,
    /// A segment's range covered an existing file at the last survey.
    has_references: bool,
    /// The files that are on their way to being freed.
    stages: BTreeMap<FileSequence, Stage>,
    /// Files with a device error. The WAL may not have released them yet.
    unreadable: BTreeSet<FileSequence>,
    round: Option<(Purpose, Round)>,
    /// Replicas whose segments must be complete without the WAL.
    detachments: BTreeMap<GroupId, Detachment>,
    counts: KeptCounts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    MostlyDead {
        since: Monotonic,
    },
    /// A copy has met damage.
    Blocked {
        until: Monotonic,
    },
    Copied,
}

#[derive(Clone, Copy, Debug)]
enum Purpose {
    FreeFiles,
    Detach(GroupId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Detachment {
    Wanted,
    Begun,
    Done,
}

/// How much the node needs the room that dead bytes take.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Room {
    Plenty,
    Short,
    None,
}

/// For metrics and load reports.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeptCounts {
    pub(crate) kept_bytes: u64,
    /// An estimate of the kept bytes that no segment needs.
    pub(crate) dead_bytes: u64,
    /// Since the start.
    pub(crate) copied_bytes: u64,
}

impl KeptFiles {
    /// Called in each turn. Needs no deadline, because new work begins only with a Raft tick.
    pub(super) fn poll(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        removals: &mut Removals,
        now: Now,
        disk: Option<DiskSpace>,
    ) {
        self.poll_round(host, queues, removals, now.monotonic);
        let ticks = host.replicas.schedule().ticks();
        if std::mem::replace(&mut self.ticks, ticks) != ticks {
            self.tick(host, queues, removals, now, disk);
        }
        host.replicas.set_referring(if self.reserve.is_present() {
            Referring::UnderLoad
        } else if self.reserve.is_spent() && self.has_references {
            Referring::WaitsForRoom
        } else {
            Referring::Never
        });
    }

    fn tick(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        removals: &mut Removals,
        now: Now,
        disk: Option<DiskSpace>,
    ) {
        // An older build could not read the references, and the identity file's level keeps it from starting.
        let is_allowed = host.process.identity().level >= FeatureLevel::SECOND && host.process.is_level_durable();
        let needs_reserve = self.has_references || host.replicas.wal().has_heavy_load();
        if is_allowed && needs_reserve && self.round.is_none() {
            self.reserve.acquire(host, queues, now.monotonic, disk);
        }
        if now.monotonic >= self.survey_at && host.replicas.wal().is_referenced() && !self.reserve.is_changing() {
            self.survey_at = now.monotonic + SURVEY_INTERVAL;
            self.survey(host, queues, removals, now, disk);
            self.poll_round(host, queues, removals, now.monotonic);
        }
    }

    pub(super) fn handle(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        removals: &mut Removals,
        now: Monotonic,
        id: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        if id.issuer == Issuer::Reserve {
            self.reserve.handle(host, queues, now, &result)?;
            // The WAL has yet to learn of the change, and must not be taken for full before that.
            self.survey_at = if self.reserve.is_present() { now + SURVEY_INTERVAL } else { now };
            return Ok(());
        }
        let (_, round) = self.round.as_mut().expect("a round lasts until its operations have ended");
        round.handle(host, queues, removals, id, result)?;
        // A diverged replica asks for the outcome before the next poll.
        self.poll_round(host, queues, removals, now);
        Ok(())
    }

    /// Has a file with a device error copied and removed.
    pub(super) fn report_unreadable(&mut self, host: &mut Host<'_>, file: FileSequence) {
        if self.unreadable.insert(file) {
            warn!(host.logger, "a WAL file with records is damaged: they will be moved to their segments"; "file" => file.0);
            host.replicas.avoid_wal_file(file);
        }
    }

    /// Whether all readable chunks of a stopped and flushed log are in its own files. If not, has them copied.
    pub(super) fn detach(&mut self, log: &PartitionLog) -> bool {
        log.references().next().is_none()
            || *self.detachments.entry(log.group()).or_insert(Detachment::Wanted) == Detachment::Done
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.detachments.remove(&group);
    }

    pub(super) fn counts(&self) -> KeptCounts {
        self.counts
    }

    fn poll_round(&mut self, host: &mut Host<'_>, queues: &mut Queues, removals: &mut Removals, now: Monotonic) {
        let Some((purpose, round)) = &mut self.round else { return };
        let Some(Outcome { copied, blocked, is_disk_full, bytes }) = round.poll(host, queues, removals) else { return };
        match purpose {
            Purpose::FreeFiles => {
                self.stages.extend(copied.into_iter().map(|file| (file, Stage::Copied)));
                self.stages.extend(blocked.into_iter().map(|file| (file, Stage::Blocked { until: now + BLOCKED_FOR })));
            }
            // Nobody repairs a diverged replica, so its damage does not hold it up.
            Purpose::Detach(group) => {
                if let Some(detachment @ Detachment::Begun) = self.detachments.get_mut(group) {
                    *detachment = if is_disk_full { Detachment::Wanted } else { Detachment::Done };
                }
            }
        }
        self.round = None;
        self.counts.copied_bytes += bytes;
        if is_disk_full {
            queues.writer.scheduler.found_full();
        } else {
            self.survey_at = now;
        }
    }

    /// Frees the files that nothing needs, and begins a round if one is due.
    fn survey(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        removals: &Removals,
        now: Now,
        disk: Option<DiskSpace>,
    ) {
        let wal = host.replicas.wal();
        let segments = || logs(host.replicas).flat_map(PartitionLog::references).map(|(_, references)| references);
        let mut usages = usage::survey(wal.kept_files(), segments(), Wall(now.wall.0.saturating_sub(AGE_MAX_MS)));
        self.has_references = !usages.is_empty() || segments().any(|it| it.files.last >= wal.oldest_file());
        let room = if wal.is_full() || queues.writer.scheduler.lacks_room(now.monotonic) {
            Room::None
        } else if disk.is_some_and(DiskSpace::is_short) {
            Room::Short
        } else {
            Room::Plenty
        };

        let is_unneeded = |it: &mut Usage| !it.is_covered || self.stages.get(&it.file) == Some(&Stage::Copied);
        let unneeded = Vec::from_iter(usages.extract_if(.., is_unneeded).map(|usage| usage.file));
        free(host.replicas, removals, &unneeded, room);
        let wal = host.replicas.wal();
        self.stages.retain(|file, _| wal.kept_files().contains_key(file));
        self.unreadable.retain(|file| wal.kept_files().contains_key(file) || *file >= wal.oldest_file());
        self.counts.kept_bytes = wal.kept_files().values().sum();
        let live_bytes = usages.iter().map(|usage| usage.live_bytes).sum();
        self.counts.dead_bytes = self.counts.kept_bytes.saturating_sub(live_bytes);

        usages.retain(|usage| self.is_due(usage, room, now.monotonic));
        if room == Room::None && self.reserve.is_present() {
            self.reserve.spend(host, queues, now.monotonic);
        } else if self.round.is_none() {
            let fitting = disk.map_or(FILES_PER_ROUND, |disk| disk.free_bytes / 4 / host.config.wal_file_bytes);
            let count = if room == Room::None { 1 } else { fitting.clamp(1, FILES_PER_ROUND) };
            usages.sort_by_key(|usage| usage.live_bytes);
            let files = usages.iter().take(count as usize).map(|usage| usage.file).collect();
            // A detachment needs room, which only the other rounds make.
            let detachment =
                if room == Room::None && !usages.is_empty() { None } else { self.begin_detachment(host.replicas) };
            self.round = detachment.or_else(|| begin_freeing(host.replicas, files));
        }
    }

    fn is_due(&mut self, usage: &Usage, room: Room, now: Monotonic) -> bool {
        // Below half, a byte is still written less often on average than if every flush copied.
        if usage.live_bytes < usage.bytes / 2 {
            self.stages.entry(usage.file).or_insert(Stage::MostlyDead { since: now });
        }
        let delay = Duration::from_secs(limit!(CopyDelay, COPY_DELAY_SECONDS) as u64);
        match self.stages.get(&usage.file) {
            Some(Stage::Blocked { until }) => now >= *until,
            Some(Stage::MostlyDead { since }) if now.since(*since) >= delay => true,
            _ if usage.is_old || self.unreadable.contains(&usage.file) => true,
            _ => match room {
                Room::Plenty => false,
                // The estimate for one file is rough, so the total must show that there is room to gain.
                Room::Short if self.counts.dead_bytes < self.counts.kept_bytes / 8 => {
                    usage.live_bytes < usage.bytes / 4
                }
                Room::Short => usage.live_bytes <= usage.bytes / 8 * 7,
                Room::None => true,
            },
        }
    }

    fn begin_detachment(&mut self, replicas: &Replicas) -> Option<(Purpose, Round)> {
        let (group, detachment) = self.detachments.iter_mut().find(|(_, it)| **it == Detachment::Wanted)?;
        *detachment = Detachment::Begun;
        let wal = replicas.wal();
        let unreleased = (wal.oldest_file().0..=wal.current_file().0).map(FileSequence);
        let files = wal.kept_files().keys().copied().chain(unreleased).collect();
        let segments = replicas[group].partition()?.log.references().map(|(segment, _)| segment).collect();
        Some((Purpose::Detach(*group), Round::new(files, segments)))
    }
}

fn begin_freeing(replicas: &Replicas, files: BTreeSet<FileSequence>) -> Option<(Purpose, Round)> {
    if files.is_empty() {
        return None;
    }
    let segments = logs(replicas).flat_map(PartitionLog::references);
    let covering = segments.filter(|(_, references)| files.iter().any(|file| references.files.contains(*file)));
    let covering = covering.map(|(segment, _)| segment).collect();
    Some((Purpose::FreeFiles, Round::new(files, covering)))
}

/// Frees files that no segment in a log needs, unless a crash could bring back one that does.
fn free(replicas: &mut Replicas, removals: &Removals, files: &[FileSequence], room: Room) {
    let trimmed = logs(replicas).filter_map(PartitionLog::trimmed_references);
    let leaving: Vec<FileRange> = trimmed.chain(removals.referenced_files()).collect();
    for file in files.iter().filter(|file| !leaving.iter().any(|range| range.contains(**file))) {
        // Only a WAL whose files are being kept needs more than its own. Otherwise the user expects the room back.
        if room != Room::Plenty || !replicas.wal().is_referred_to() {
            replicas.avoid_wal_file(*file);
        }
        replicas.free_kept_file(*file);
    }
}

fn logs(replicas: &Replicas) -> impl Iterator<Item = &PartitionLog> {
    replicas.values().filter_map(|replica| Some(&replica.partition()?.log))
}
