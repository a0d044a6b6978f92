//! The scrubber: slowly reads all segments and the newest checkpoint with its images, to find damage early.
//!
//! It reads serially at a configured rate, and slows down while the node is busy. Checkpoints store its position.
//! Damaged segments are marked for repair; a damaged checkpoint is replaced at once. Replicas compare the digest of
//! each intact closed segment. Invariant: intact replicas that differ are only reported, never overwritten.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::crc;
use slog::{Logger, debug, error};

use super::{Checkpoints, FinishedRead, Host, Queues, SegmentRepairs};
use crate::{
    config::NodeConfig,
    ids::{CheckpointNumber, GroupId, Offset, ReplicaId},
    io::{DiskAction, DiskOperation, DiskOutput, DiskResult, Issuer, LogReader},
    limits::SEGMENT_REPAIR_RESPONSE_TIMEOUT,
    log::{
        checkpoint::WrittenFile,
        segment::{PartitionLog, ScrubCursor, ScrubPlan, ScrubPosition, Scrubbed, SegmentDigest},
    },
    network::PeerMessage,
    replication::segment_repair::{PeerRequest, RangeRequest, Reply, RequestKind},
    time::{Monotonic, Now},
};

/// The first round of scrubbing begins at most this long after start-up.
const SCRUB_FIRST_AFTER: Duration = Duration::from_secs(60);
/// Scrubbing pauses while more than this many bytes are queued for the WAL.
const SCRUB_WAL_QUEUED_BYTES_MAX: usize = 1 << 20;
const SCRUB_BUSY_PAUSE: Duration = Duration::from_millis(100);
/// The read size for scrubbing a checkpoint.
const SCRUB_READ_BYTES: usize = 256 << 10;
/// How far reads may run ahead of the rate limit, so that small reads need no pause between them.
const DEBT_MAX: Duration = Duration::from_millis(10);
/// After this many seconds' worth of scrub reads, even an idle node takes a checkpoint to save the scrub position.
const UNRECORDED_SECONDS_MAX: u64 = 10;

/// The scrubber's counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubCounts {
    pub bytes: u64,
    /// Completed passes over all files.
    pub rounds: u64,
    /// Segments whose digest another replica has confirmed.
    pub confirmed: u64,
    /// Segments that differ between intact replicas.
    pub differences: u64,
    pub damaged_checkpoints: u64,
}

#[derive(Debug)]
pub(super) struct Scrub {
    /// Bytes per second; zero disables the scrubber.
    rate: u64,
    interval: Duration,
    stage: Stage,
    /// When the rate limit will have covered all reads so far.
    debt_until: Monotonic,
    /// The next read begins at this time.
    begin_at: Monotonic,
    /// This scrub round resumed midway after a restart, so a full round follows it without a pause.
    is_resumed: bool,
    /// The partition being scrubbed, and the offset to stop at. Fixed in advance, as writes may outpace the scrubber.
    end: Option<(GroupId, Offset)>,
    /// Whether the next scrub read was already postponed once in favour of clients and peers.
    has_yielded: bool,
    /// The value of `counts.bytes` when a checkpoint was last requested.
    recorded_bytes: u64,
    /// The segment read in flight.
    reading: Option<ScrubPlan>,
    comparison: Option<Comparison>,
    pub(super) counts: ScrubCounts,
}

#[derive(Debug)]
enum Stage {
    /// Waits for the next round.
    Paused,
    Segments(GroupId, ScrubCursor),
    Checkpoint(CheckpointScrub),
}

/// The progress of scrubbing a checkpoint.
#[derive(Debug)]
struct CheckpointScrub {
    number: CheckpointNumber,
    /// The files that are not fully read yet.
    files: VecDeque<WrittenFile>,
    /// The byte position in the first file.
    at: u64,
    crc: u32,
    is_reading: bool,
}

/// A pending comparison of a segment's digest with the other replicas.
#[derive(Debug)]
struct Comparison {
    group: GroupId,
    digest: SegmentDigest,
    number: u64,
    pending: Vec<ReplicaId>,
    responses: BTreeMap<ReplicaId, u32>,
    until: Monotonic,
}

impl Scrub {
    pub(super) fn new(now: Monotonic, config: &NodeConfig) -> Self {
        let (rate, interval) = (config.scrub_bytes_per_second, config.scrub_interval);
        Self {
            rate,
            interval,
            stage: Stage::Paused,
            debt_until: now,
            begin_at: now + SCRUB_FIRST_AFTER.min(interval),
            is_resumed: false,
            end: None,
            has_yielded: false,
            recorded_bytes: 0,
            reading: None,
            comparison: None,
            counts: ScrubCounts::default(),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let is_reading = match &self.stage {
            Stage::Checkpoint(walk) => walk.is_reading,
            Stage::Paused | Stage::Segments(..) => self.reading.is_some(),
        };
        let read = (self.rate > 0 && !is_reading).then_some(self.begin_at);
        let comparison = self.comparison.as_ref().map(|comparison| comparison.until);
        crate::time::earliest(read, comparison)
    }

    /// Charges a read to the rate limit.
    fn charge(&mut self, now: Monotonic, bytes: usize) {
        self.counts.bytes += bytes as u64;
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(self.rate.max(1));
        self.debt_until = self.debt_until.max(now) + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.begin_at = if self.debt_until.since(now) <= DEBT_MAX { now } else { self.debt_until };
    }

    fn end_round(&mut self, now: Monotonic) {
        self.counts.rounds += 1;
        self.stage = Stage::Paused;
        self.begin_at = now + self.interval;
    }

    /// Starts the scrubber's next read if it is due. Called in every turn.
    pub(super) fn poll(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        checkpoints: &mut Checkpoints,
        now: Now,
        has_client_load: bool,
    ) {
        self.finish_comparison(host, now);
        if self.reading.is_some() || self.rate == 0 || now.monotonic < self.begin_at {
            return;
        }
        // Postpone each read at most once. Waiting for the node to be idle could stop scrubbing for weeks.
        let is_busy =
            host.is_catching_up || host.replicas.wal().queued_bytes() > SCRUB_WAL_QUEUED_BYTES_MAX || has_client_load;
        self.has_yielded = host.process.is_stopping() || is_busy && !self.has_yielded;
        if self.has_yielded {
            self.begin_at = now.monotonic + SCRUB_BUSY_PAUSE;
            return;
        }
        match std::mem::replace(&mut self.stage, Stage::Paused) {
            Stage::Paused => {
                let position = checkpoints.scrub_position();
                self.is_resumed = position != ScrubPosition::default();
                self.walk(host, queues, checkpoints, now, position.group, ScrubCursor::at(position));
            }
            Stage::Segments(group, cursor) => self.walk(host, queues, checkpoints, now, group, cursor),
            Stage::Checkpoint(walk) => self.read_checkpoint(host, queues, checkpoints, now, walk),
        }
    }

    /// Continues scrubbing this partition, or the next existing one.
    fn walk(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        checkpoints: &mut Checkpoints,
        now: Now,
        group: GroupId,
        mut cursor: ScrubCursor,
    ) {
        let mut from = group;
        loop {
            let Some((id, partition)) = host.replicas.partitions_mut(from).next() else {
                self.end = None;
                checkpoints.set_scrub_position(ScrubPosition::default(), false);
                if std::mem::take(&mut self.is_resumed) {
                    return self.walk(host, queues, checkpoints, now, GroupId(0), ScrubCursor::default());
                }
                let Some(number) = checkpoints.newest() else { return self.end_round(now.monotonic) };
                let files = checkpoints.files_of_newest();
                let walk = CheckpointScrub { number, files, at: 0, crc: 0, is_reading: false };
                return self.read_checkpoint(host, queues, checkpoints, now, walk);
            };
            self.end.take_if(|(of, _)| *of != id);
            let (_, end) = *self.end.get_or_insert((id, partition.log.next_offset()));
            if id != group {
                cursor = ScrubCursor::default();
            }
            let must_save = (self.counts.bytes - self.recorded_bytes) / self.rate >= UNRECORDED_SECONDS_MAX;
            checkpoints.set_scrub_position(cursor.position(id), must_save);
            if must_save {
                self.recorded_bytes = self.counts.bytes;
            }
            if !cursor.has_passed(end)
                && let Some(plan) = partition.log.scrub(&mut cursor)
            {
                queues.reads.start(host.ids, LogReader::Scrub, plan.action());
                self.reading = Some(plan);
                self.stage = Stage::Segments(id, cursor);
                return;
            }
            from = GroupId(id.0 + 1);
        }
    }

    /// Completes a segment read. Returns the segment's digest after its last chunk, for [`Scrub::compare`].
    pub(super) fn finish_read(
        &mut self,
        queues: &mut Queues,
        log: Option<&mut PartitionLog>,
        read: FinishedRead,
    ) -> Option<SegmentDigest> {
        let (Some(plan), Stage::Segments(_, cursor)) = (self.reading.take(), &mut self.stage) else {
            unreachable!("the scrubber keeps the plan and the cursor of its open read")
        };
        let Some(log) = log else {
            // Scrubbing continues with the next partition.
            *cursor = ScrubCursor::default();
            return None;
        };
        let bytes = plan.bytes();
        let Scrubbed { damage, digest } = log.complete_scrub(cursor, plan, read.result);
        self.charge(read.ended_at, bytes);
        if let Some(damage) = damage {
            queues.damage.report(read.group, &damage);
        }
        digest
    }

    /// Requests the segment's digest from the other members of the group.
    pub(super) fn compare(
        &mut self,
        host: &mut Host<'_>,
        repairs: &mut SegmentRepairs,
        now: Now,
        group: GroupId,
        digest: SegmentDigest,
    ) {
        if self.comparison.is_some() {
            return;
        }
        let replica = &host.replicas[&group];
        let own = replica.group.replica();
        let number = repairs.next_number();
        let mut pending = Vec::new();
        for to in replica.group.membership().members().into_iter().filter(|member| *member != own) {
            let SegmentDigest { position, bytes, .. } = digest;
            let request = PeerRequest {
                group,
                from: own,
                to,
                number,
                body: RangeRequest { position, bytes, kind: RequestKind::Digest },
            };
            if host.network.try_request(now, replica.node_of(to), PeerMessage::SegmentRequest, request.encode()) {
                pending.push(to);
            }
        }
        if !pending.is_empty() {
            let (responses, until) = (BTreeMap::new(), now.monotonic + SEGMENT_REPAIR_RESPONSE_TIMEOUT);
            self.comparison = Some(Comparison { group, digest, number, pending, responses, until });
        }
    }

    /// Handles a member's response to a digest request.
    pub(super) fn on_digest(&mut self, group: GroupId, from: ReplicaId, number: u64, reply: &Reply) {
        let comparison = self.comparison.as_mut();
        let Some(comparison) = comparison.filter(|open| (open.group, open.number) == (group, number)) else { return };
        if !comparison.pending.contains(&from) {
            return;
        }
        comparison.pending.retain(|pending| *pending != from);
        match reply {
            Reply::Digest(crc) => {
                comparison.responses.insert(from, *crc);
            }
            Reply::Bytes(_) | Reply::Unavailable | Reply::Busy | Reply::LogStart { .. } => {}
        }
    }

    fn finish_comparison(&mut self, host: &mut Host<'_>, now: Now) {
        let is_over = |open: &mut Comparison| open.pending.is_empty() || now.monotonic >= open.until;
        let Some(Comparison { group, digest, responses, .. }) = self.comparison.take_if(is_over) else { return };
        let others = || responses.iter().filter(|(_, crc)| **crc != digest.crc);
        if others().next().is_none() {
            self.counts.confirmed += u64::from(!responses.is_empty());
            return;
        }
        self.counts.differences += 1;
        let agree = responses.len() - others().count();
        let verdict = match (agree, others().count()) {
            (0, 2..) if others().all(|(_, crc)| Some(crc) == responses.values().next()) => {
                "this replica differs from two that agree"
            }
            (1.., 1) => "one other replica differs from two that agree",
            _ => "which one is wrong cannot be told",
        };
        let found: Vec<String> = responses.iter().map(|(replica, crc)| format!("{replica}: {crc:08x}")).collect();
        error!(host.logger, "replicas of a segment differ although each is whole: {verdict}"; "group" => group.0,
            "position" => digest.position, "bytes" => digest.bytes, "own" => format!("{:08x}", digest.crc),
            "others" => found.join(", "));
    }

    fn read_checkpoint(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        checkpoints: &Checkpoints,
        now: Now,
        walk: CheckpointScrub,
    ) {
        if walk.is_reading {
            self.stage = Stage::Checkpoint(walk);
            return;
        }
        // Stop if a newer checkpoint is done: this one's files may have been deleted.
        let is_newest = checkpoints.newest() == Some(walk.number);
        let Some(written) = walk.files.front().filter(|_| is_newest) else {
            debug!(host.logger, "everything was looked at"; "bytes" => self.counts.bytes);
            return self.end_round(now.monotonic);
        };
        let length = (written.length - walk.at).min(limit!(CheckpointRead, SCRUB_READ_BYTES) as u64);
        let action = DiskAction::Read {
            file: written.file,
            offset: walk.at,
            length: usize::try_from(length).expect("a read fits into memory"),
        };
        queues.reads.issue(DiskOperation { id: host.ids.next_id(Issuer::CheckpointScrub), action });
        self.stage = Stage::Checkpoint(CheckpointScrub { is_reading: true, ..walk });
    }

    pub(super) fn finish_checkpoint_read(
        &mut self,
        logger: &Logger,
        checkpoints: &mut Checkpoints,
        now: Now,
        result: &DiskResult,
    ) {
        let Stage::Checkpoint(walk) = &mut self.stage else { unreachable!("the scrubber waits for its open read") };
        walk.is_reading = false;
        let none = Bytes::new();
        let bytes = match result {
            Ok(DiskOutput::Read(bytes)) => bytes,
            Ok(DiskOutput::Done | DiskOutput::List(_)) => unreachable!("a read returns bytes"),
            Err(_) => &none,
        };
        walk.crc = crc::append(walk.crc, bytes);
        walk.at += bytes.len() as u64;
        let written = *walk.files.front().expect("the scrubbed checkpoint file is still queued");
        let is_over = walk.at >= written.length || bytes.is_empty();
        if is_over {
            let is_intact = walk.at == written.length && walk.crc == written.crc;
            let number = walk.number;
            walk.files.pop_front();
            (walk.at, walk.crc) = (0, 0);
            if !is_intact && checkpoints.newest() == Some(number) {
                // Scrubbing of this checkpoint ends once its replacement is done.
                error!(logger, "the newest checkpoint is damaged: another one is taken"; "number" => number.0,
                    "file" => written.file.path());
                sometimes!(CheckpointDamaged);
                self.counts.damaged_checkpoints += 1;
                checkpoints.replace(written.file);
            }
        }
        self.charge(now.monotonic, bytes.len());
    }
}
