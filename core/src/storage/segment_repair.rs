//! Repairs damaged segments from other replicas, and serves their repair requests.
//!
//! A shard repairs one chunk at a time, and damaged partitions take turns.
//! It reads the chunk again, then asks one member after another for a verified copy.
//! If none has one, it discards deleted records at the chunk's start, or assembles the chunk from the damaged copies.
//!
//! Invariant: it installs only what [`PartitionLog::install_repair`] accepts, and sends unverified bytes only on
//! request. Does not change identities, votes or positions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use slog::{Logger, debug, error, info, warn};

use super::{FinishedRead, Host, Queues};
use crate::{
    config::NodeConfig,
    ids::{GroupId, NodeId, Offset, OperationId, ReplicaId},
    io::{Exit, LogReader, OperationIds},
    limits::{
        SEGMENT_REPAIR_PAUSE_MAX, SEGMENT_REPAIR_PAUSE_MIN, SEGMENT_REPAIR_RESPONSE_BYTES_MAX,
        SEGMENT_REPAIR_RESPONSE_TIMEOUT,
    },
    log::segment::{
        ChunkPlan, ChunkRead, DamagedRange, PartitionLog, ReadError, ReadPlan, RepairOutcome, RepairStep, ServeMode,
        ServePlan, Serving,
    },
    network::PeerMessage,
    replicas::{Partition, Replicas},
    replication::segment_repair::{PeerRequest, PeerResponse, RangeRequest, Reply, RequestKind},
    time::{Monotonic, Now},
};

/// Concurrent disk reads for the segment repairs of other replicas.
const SEGMENT_REPAIR_READS_MAX: usize = 4;
/// The timeout of a salvage request. A disk may take seconds for each unreadable sector.
const SEGMENT_SALVAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The memory limit for intact batches rescued from chunks that could not be repaired.
const RESCUED_BYTES_MAX: usize = 64 << 20;
/// How often one repair asks busy members again for their damaged copies.
const BUSY_REPEATS_MAX: usize = 8;

/// Repair counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounts {
    /// How often damage was found.
    pub found: u64,
    /// Chunks that were fetched from other replicas and written again.
    pub repaired: u64,
    /// Checksum file entries that were rebuilt from the segment's bytes.
    pub rebuilt: u64,
}

#[derive(Debug, Default)]
pub(super) struct SegmentRepairs {
    job: Option<Job>,
    /// The earliest time for the next repair.
    begin_at: Monotonic,
    last_number: u64,
    responses: Vec<(NodeId, PeerResponse)>,
    /// Kept apart from the job, which ends early if its replica is removed.
    reads: BTreeMap<OperationId, LocalRead>,
    peer_reads: BTreeMap<OperationId, PeerRead>,
    /// Bytes that rescued batches may still take.
    rescue_budget: usize,
    pub(super) counts: RepairCounts,
}

#[derive(Debug)]
struct Job {
    group: GroupId,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// Reads the local file again.
    Rereading,
    Fetching(Fetching),
    /// No replica has an intact copy, so the local chunk is read piece by piece.
    Salvaging(Fetching),
    /// The repair failed. The batches around the chunk are read, to keep the intact ones.
    Rescuing(DamagedRange),
    /// Writes this many repaired chunks.
    Writing(u64),
}

#[derive(Debug)]
struct Fetching {
    range: DamagedRange,
    received: Vec<Bytes>,
    received_bytes: usize,
    /// No replica has an intact copy, so unverified copies are requested.
    accepts_unverified: bool,
    /// Members that were asked and did not help.
    tried: BTreeSet<ReplicaId>,
    /// The tried members that reported not having the bytes.
    lacking: BTreeSet<ReplicaId>,
    /// Where a member's log starts (offset and byte position), if that member has already deleted the wanted bytes.
    begin: Option<(Offset, u64)>,
    /// The number of copies in `range.unconfirmed` that other members sent.
    sent: usize,
    /// Times that a busy member was asked again.
    repeats: usize,
    pending: Option<PendingRequest>,
}

#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    replica: ReplicaId,
    number: u64,
    until: Monotonic,
    /// The member was busy, and is retried at `until`.
    is_busy: bool,
}

/// A read for the repair of a local log.
#[derive(Debug)]
enum LocalRead {
    /// Damaged chunks, or the batches around them.
    Chunks(ChunkPlan),
    /// A checksum file that is damaged, or may be.
    ChecksumFile(ReadPlan),
    /// Segment bytes from which lost checksums are rebuilt.
    Rebuild(ChunkPlan),
}

/// A read for another replica's repair, with its request.
type PeerRead = (ServePlan, NodeId, PeerRequest);

impl Fetching {
    fn new(range: DamagedRange) -> Self {
        let (received, received_bytes, accepts_unverified, tried, lacking, begin, sent, repeats, pending) =
            Default::default();
        let mut fetching =
            Self { range, received, received_bytes, accepts_unverified, tried, lacking, begin, sent, repeats, pending };
        fetching.drop_received();
        fetching
    }

    fn drop_received(&mut self) {
        self.received = vec![vec![0; self.range.skipped].into()];
        self.received_bytes = self.range.skipped;
    }

    /// Gives up on the current member, so that the next one is tried.
    fn try_next_member(&mut self) {
        if self.accepts_unverified {
            self.drop_received();
        }
        if let Some(pending) = self.pending.take() {
            self.tried.insert(pending.replica);
        }
    }
}

impl SegmentRepairs {
    pub(super) fn new() -> Self {
        Self { rescue_budget: RESCUED_BYTES_MAX, ..Self::default() }
    }

    pub(super) fn next_deadline(&self, queues: &Queues) -> Option<Monotonic> {
        match &self.job {
            None => queues.damage.queue.next_at().map(|at| at.max(self.begin_at)),
            Some(Job { stage: Stage::Fetching(fetching), .. }) => fetching.pending.map(|pending| pending.until),
            Some(Job {
                stage: Stage::Rereading | Stage::Salvaging(_) | Stage::Rescuing(_) | Stage::Writing(_),
                ..
            }) => None,
        }
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.job.take_if(|job| job.group == group);
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Ends a failed repair. The group backs off while others proceed.
    fn give_up(&mut self, queues: &mut Queues, now: Monotonic, group: GroupId) {
        self.job = None;
        queues.damage.queue.push_failed(group, now, SEGMENT_REPAIR_PAUSE_MIN..=SEGMENT_REPAIR_PAUSE_MAX);
    }

    pub(super) fn poll(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Now) {
        for (node, response) in std::mem::take(&mut self.responses) {
            // If the response is lost, the requester tries another replica.
            host.network.try_send_parts(now, node, PeerMessage::SegmentResponse, response.encode());
        }
        match &mut self.job {
            None => {}
            Some(Job { stage: Stage::Rereading | Stage::Salvaging(_) | Stage::Rescuing(_), .. }) => return,
            Some(Job { group, stage: Stage::Writing(chunks) }) => {
                let (group, chunks) = (*group, *chunks);
                let log = host.replicas[&group].partition().map(|partition| &partition.log);
                if log.is_some_and(|log| log.is_repairing()) {
                    return;
                }
                if log.is_some_and(|log| log.repair_found_disk_full()) {
                    warn!(host.logger, "there is no room to repair a segment: it will be tried again"; "group" => group.0);
                    return self.give_up(queues, now.monotonic, group);
                }
                sometimes!(SegmentRepaired);
                info!(host.logger, "damage of a segment is repaired"; "group" => group.0, "chunks" => chunks);
                self.counts.repaired += chunks;
                self.job = None;
            }
            Some(Job { stage: Stage::Fetching(fetching), .. }) => {
                match fetching.pending.filter(|pending| now.monotonic >= pending.until) {
                    Some(PendingRequest { is_busy: true, .. }) => fetching.pending = None,
                    Some(_) => fetching.try_next_member(),
                    None => {}
                }
                if fetching.pending.is_none() {
                    self.request_next(host, queues, now);
                }
                if self.job.is_some() {
                    return;
                }
            }
        }
        if now.monotonic >= self.begin_at {
            self.begin_repair(host, queues, now.monotonic);
        }
    }

    /// Starts repairing the next damaged group.
    fn begin_repair(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Monotonic) {
        let damage = &mut queues.damage;
        let Some(group) = damage.queue.pop(now) else { return };
        damage.queue.push(group);
        let Some(log) = host.replicas.log_mut(group).filter(|log| log.is_damaged()) else {
            return damage.cancel_repair(group);
        };
        let read = match log.plan_repair(damage.positions[&group]) {
            RepairStep::Chunks { plan, position, is_last } => {
                damage.positions.insert(group, if is_last { 0 } else { position });
                LocalRead::Chunks(plan)
            }
            RepairStep::LoadChecksums(plan) => LocalRead::ChecksumFile(plan),
            RepairStep::Rebuild(plan) => {
                self.begin_at = self.begin_at.max(now) + cost(host.config, plan.bytes());
                LocalRead::Rebuild(plan)
            }
            RepairStep::Nothing => {
                // Checksum file entries that are known in memory are rewritten when the log is next polled.
                queues.writer.wake(group);
                return damage.queue.push_at(group, now + SEGMENT_REPAIR_PAUSE_MIN);
            }
        };
        self.job = Some(Job { group, stage: Stage::Rereading });
        self.start_read(queues, host.ids, read);
    }

    fn start_read(&mut self, queues: &mut Queues, ids: &mut OperationIds, read: LocalRead) {
        let action = match &read {
            LocalRead::Chunks(plan) | LocalRead::Rebuild(plan) => plan.action(),
            LocalRead::ChecksumFile(plan) => plan.action(),
        };
        self.reads.insert(queues.reads.start(ids, LogReader::Repair, action), read);
    }

    /// Completes a read for the repair of a local log.
    pub(super) fn finish_read(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        logger: &Logger,
        partition: Option<&mut Partition>,
        read: FinishedRead,
    ) -> Result<(), Exit> {
        let (plan, group) = (read.take_plan(&mut self.reads), read.group);
        let Some(partition) = partition else { return Ok(()) };
        match plan {
            LocalRead::Chunks(plan) => match partition.log.complete_piece(plan, read.result) {
                Ok(chunks) => self.on_chunks_read(logger, partition, &chunks),
                Err(plan) => self.start_read(queues, ids, LocalRead::Chunks(plan)),
            },
            LocalRead::ChecksumFile(plan) => {
                self.forget(group);
                // An unknown format version cannot be repaired, so exit.
                partition.log.complete_read(plan, read.result).map(drop).map_err(|error| match error {
                    ReadError::Damaged(damage) => Exit::from(damage),
                    ReadError::Disk { file, error } => Exit::DiskFailed { operation: "read", file: file.path(), error },
                })?;
            }
            LocalRead::Rebuild(plan) => {
                let entries = partition.log.complete_rebuild(plan, read.result);
                match self.job.take_if(|job| job.group == group).and(entries) {
                    None => {}
                    Some(0) => self.give_up(queues, read.ended_at, group),
                    Some(entries) => {
                        sometimes!(ChecksumsRebuilt);
                        info!(logger, "rebuilt a damaged checksum file"; "group" => group.0, "entries" => entries);
                        self.counts.rebuilt += entries as u64;
                        queues.writer.wake(group);
                    }
                }
            }
        }
        Ok(())
    }

    /// Handles the result of rereading, salvaging or rescuing a chunk.
    fn on_chunks_read(&mut self, logger: &Logger, partition: &mut Partition, read: &ChunkRead) {
        let Partition { state, log } = partition;
        let Some(Job { group, stage }) = self.job.take_if(|job| job.group == log.group()) else { return };
        let fetching = match stage {
            Stage::Rescuing(range) => {
                let epoch_at = |offset| state.epochs().epoch_at(offset);
                for lost in log.rescue(&range, read, epoch_at, &mut self.rescue_budget).into_iter().flatten() {
                    error!(logger, "no reachable replica has these records intact: start any replica that is down, or seek consumers past them";
                        "group" => group.0, "offsets" => format!("{}..{}", lost.start, lost.end));
                }
                None
            }
            Stage::Salvaging(mut fetching) => {
                fetching.range.copies.push(read.bytes.clone());
                Some(fetching)
            }
            // Nothing is fetched if the read error was transient and the bytes are intact.
            Stage::Rereading | Stage::Fetching(_) | Stage::Writing(_) => log.still_damaged(read).map(Fetching::new),
        };
        self.job = fetching.map(|fetching| Job { group, stage: Stage::Fetching(fetching) });
    }

    /// Requests the missing bytes from the next member.
    fn request_next(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Now) {
        let Some(Job { group, stage: Stage::Fetching(fetching) }) = &mut self.job else { return };
        let group = *group;
        if fetching.range.skipped == fetching.range.bytes {
            return match log_of_job(host.replicas, group).install_repair(&fetching.range, &fetching.received[0], false)
            {
                RepairOutcome::Accepted => self.begin_write(queues, group),
                RepairOutcome::Mismatch | RepairOutcome::NeedsSecondCopy | RepairOutcome::Obsolete => {
                    self.give_up(queues, now.monotonic, group);
                }
            };
        }
        let replica = &host.replicas[&group];
        let own = replica.group.replica();
        let members = replica.group.membership().members();
        // Try the leader last: it has all the data, but is the busiest.
        let leader = replica.group.leader();
        let mut candidates: Vec<ReplicaId> =
            members.into_iter().filter(|member| *member != own && !fetching.tried.contains(member)).collect();
        candidates.sort_by_key(|member| (Some(*member) == leader, *member < own, *member));
        for to in candidates {
            let number = self.last_number + 1;
            self.last_number = number;
            let request = PeerRequest {
                group,
                from: own,
                to,
                number,
                body: RangeRequest {
                    position: fetching.range.position + fetching.received_bytes as u64,
                    bytes: (fetching.range.bytes - fetching.received_bytes) as u64,
                    kind: if fetching.accepts_unverified { RequestKind::UnverifiedBytes } else { RequestKind::Bytes },
                },
            };
            let node = replica.node_of(to);
            let sent = host.network.try_request(now, node, PeerMessage::SegmentRequest, request.encode());
            if sent {
                let timeout =
                    if fetching.accepts_unverified { SEGMENT_SALVAGE_TIMEOUT } else { SEGMENT_REPAIR_RESPONSE_TIMEOUT };
                let until = now.monotonic + timeout;
                fetching.pending = Some(PendingRequest { replica: to, number: request.number, until, is_busy: false });
                return;
            }
            fetching.tried.insert(to);
        }
        let Partition { state, log } = replica.partition().expect("only partitions have segment repairs");
        let log_start = state.log_start();
        let may_discard = !fetching.accepts_unverified && !fetching.range.discards() && fetching.sent == 0;
        if may_discard && log.skip_deleted(&mut fetching.range, fetching.begin) {
            debug!(host.logger, "discarding deleted records at the start of a damaged chunk"; "group" => group.0,
                "position" => fetching.range.position, "bytes" => fetching.range.skipped);
            fetching.drop_received();
            fetching.tried.clear();
            fetching.lacking.clear();
            return self.request_next(host, queues, now);
        }
        let offsets = log.offsets_of(&fetching.range);
        if !fetching.accepts_unverified && !fetching.range.discards() && fetching.range.unconfirmed.is_empty() {
            debug!(host.logger, "no replica has what is lost of a segment as it was"; "group" => group.0,
                "position" => fetching.range.position);
            fetching.accepts_unverified = true;
            fetching.tried.clear();
            fetching.drop_received();
            return if fetching.range.copies.is_empty() {
                self.salvage(host, queues);
            } else {
                self.request_next(host, queues, now);
            };
        }
        // Trust one unconfirmed copy if no other member has any: a lagging member may need this repair to catch up.
        let might_differ =
            |member: &&ReplicaId| !fetching.lacking.contains(member) && replica.node_of(**member).is_some();
        let is_only_copy = fetching.sent == 1 && fetching.tried.iter().filter(might_differ).count() == 1;
        if is_only_copy && let Some(copy) = fetching.range.unconfirmed.last().cloned() {
            let log = log_of_job(host.replicas, group);
            if log.install_repair(&fetching.range, &copy, true) == RepairOutcome::Accepted {
                return self.begin_write(queues, group);
            }
        }
        if let Some(offsets) = offsets.as_ref().filter(|offsets| offsets.end > log_start) {
            queues.damage.unrepaired.insert(group, offsets.end);
        }
        warn!(host.logger, "no replica could help to repair a segment"; "group" => group.0,
            "position" => fetching.range.position, "offsets" => offsets.map(|range| format!("{}..{}", range.start, range.end)));
        let range = fetching.range.clone();
        self.give_up(queues, now.monotonic, group);
        self.start_rescue(host, queues, group, range);
    }

    fn start_rescue(&mut self, host: &mut Host<'_>, queues: &mut Queues, group: GroupId, range: DamagedRange) {
        let replica = host.replicas.get(&group).expect("a segment repair ends when its replica is removed");
        // Rescue needs two damaged copies, unless the group has only one member.
        if range.copies.len() >= replica.group.membership().members().len().clamp(1, 2)
            && let Some(plan) = host.replicas.log_mut(group).and_then(|log| log.plan_rescue(&range))
        {
            self.job = Some(Job { group, stage: Stage::Rescuing(range) });
            self.start_read(queues, host.ids, LocalRead::Chunks(plan));
        }
    }

    /// Moves the job on to writing the accepted bytes.
    fn begin_write(&mut self, queues: &mut Queues, group: GroupId) {
        let job = self.job.as_mut().expect("bytes are accepted only during a repair");
        let Stage::Fetching(fetching) = &job.stage else { unreachable!("a repair writes only after fetching") };
        job.stage = Stage::Writing(fetching.range.chunks.len() as u64);
        queues.damage.unrepaired.remove(&group);
        queues.damage.queue.remove(group);
        queues.damage.queue_repair(group);
        queues.writer.wake(group);
    }

    /// Reads the readable parts of a local chunk that no replica has intact.
    fn salvage(&mut self, host: &mut Host<'_>, queues: &mut Queues) {
        let Some(Job { group, stage: Stage::Fetching(fetching) }) = self.job.take() else {
            unreachable!("a repair salvages only after fetching")
        };
        // There is no plan if the segment has changed meanwhile.
        if let Some(plan) = log_of_job(host.replicas, group).plan_salvage(&fetching.range) {
            self.job = Some(Job { group, stage: Stage::Salvaging(fetching) });
            self.start_read(queues, host.ids, LocalRead::Chunks(plan));
        }
    }

    /// Handles a response that is addressed to a local replica.
    pub(super) fn on_response(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        now: Now,
        from: NodeId,
        response: PeerResponse,
    ) {
        let Some(job) = self.job.as_mut().filter(|job| job.group == response.group) else { return };
        let Stage::Fetching(fetching) = &mut job.stage else { return };
        let matches = |pending: &PendingRequest| (pending.replica, pending.number) == (response.from, response.number);
        if !fetching.pending.as_ref().is_some_and(matches) {
            return;
        }
        let slices = match response.reply {
            Reply::Bytes(slices) => slices,
            // The member's log ends within the chunk; keep the partial copy.
            Reply::Unavailable if fetching.accepts_unverified && fetching.received_bytes > fetching.range.skipped => {
                Vec::new()
            }
            // Retry a busy member. Replicas with the same damage repair at the same time, so they keep each other busy.
            Reply::Busy if fetching.accepts_unverified && fetching.repeats < BUSY_REPEATS_MAX => {
                fetching.repeats += 1;
                let until = now.monotonic + SEGMENT_REPAIR_PAUSE_MIN;
                fetching.pending =
                    Some(PendingRequest { replica: response.from, number: response.number, until, is_busy: true });
                return;
            }
            reply @ (Reply::Digest(_) | Reply::Unavailable | Reply::Busy | Reply::LogStart { .. }) => {
                if reply == Reply::Unavailable {
                    fetching.lacking.insert(response.from);
                }
                if let Reply::LogStart { offset, position } = reply {
                    fetching.lacking.insert(response.from);
                    fetching.begin = Some((offset, position));
                }
                fetching.try_next_member();
                return;
            }
        };
        let bytes: usize = slices.iter().map(Bytes::len).sum();
        if bytes > fetching.range.bytes - fetching.received_bytes {
            warn!(host.logger, "a segment repair response is larger than requested"; "from" => from.0);
            fetching.try_next_member();
            return;
        }
        fetching.received.extend(slices);
        fetching.received_bytes += bytes;
        self.begin_at = self.begin_at.max(now.monotonic) + cost(host.config, bytes);
        if fetching.received_bytes < fetching.range.bytes && bytes > 0 {
            // Request the rest from the same member, which has it in its next segment.
            fetching.pending = None;
            return;
        }
        let mut whole = Bytes::from(fetching.received.concat());
        let is_only_other = host.replicas[&response.group].group.membership().members().len() <= 2;
        let log = log_of_job(host.replicas, response.group);
        if fetching.accepts_unverified {
            fetching.range.copies.push(whole);
            let Some(merged) = log.merge(&fetching.range) else {
                fetching.try_next_member();
                return;
            };
            sometimes!(CopiesMerged);
            info!(host.logger, "reconstructed a chunk from damaged copies"; "group" => response.group.0,
                "position" => fetching.range.position);
            whole = merged;
        }
        match log.install_repair(&fetching.range, &whole, is_only_other) {
            RepairOutcome::Accepted => self.begin_write(queues, response.group),
            RepairOutcome::Mismatch => {
                warn!(host.logger, "bytes from another replica do not match the damaged chunk"; "group" => response.group.0,
                    "from" => from.0, "position" => fetching.range.position);
                fetching.drop_received();
                fetching.try_next_member();
            }
            RepairOutcome::NeedsSecondCopy => {
                fetching.sent += 1;
                fetching.range.unconfirmed.push(whole);
                fetching.drop_received();
                fetching.try_next_member();
            }
            RepairOutcome::Obsolete => {
                debug!(host.logger, "what was to be repaired has changed meanwhile"; "group" => response.group.0);
                self.job = None;
            }
        }
    }

    pub(super) fn on_request(&mut self, host: &mut Host<'_>, queues: &mut Queues, from: NodeId, request: PeerRequest) {
        let Some(replica) = host.addressee(from, request.group, request.from, request.to) else { return };
        let membership = replica.group.membership();
        if membership.members().is_empty() {
            // This replica awaits its first snapshot, so it has no copy that could contradict another.
            return self.responses.push((from, request.respond(Reply::Unavailable)));
        }
        let is_member = membership.contains(request.from);
        let Some(log) = host.replicas.log_mut(request.group).filter(|_| is_member) else { return };
        let ((offset, position), range) = (log.served_from(), &request.body);
        let reply = match range.kind {
            RequestKind::Digest => log.digest(range.position, range.bytes).map_or(Reply::Unavailable, Reply::Digest),
            RequestKind::Bytes | RequestKind::UnverifiedBytes if range.position < position => {
                Reply::LogStart { offset, position }
            }
            RequestKind::Bytes | RequestKind::UnverifiedBytes => {
                let mode = if range.kind == RequestKind::Bytes { ServeMode::Verified } else { ServeMode::Unverified };
                // Reads of damaged data can be slow, and must not use up the slots for intact data.
                let reads_max = if mode == ServeMode::Verified { SEGMENT_REPAIR_READS_MAX } else { 1 };
                let length = usize::try_from(range.bytes).unwrap_or(usize::MAX).min(SEGMENT_REPAIR_RESPONSE_BYTES_MAX);
                match log.serve(range.position, length, mode) {
                    Serving::NeedsDisk(plan) if self.peer_reads.len() >= reads_max => {
                        log.cancel_serve(plan);
                        Reply::Busy
                    }
                    Serving::NeedsDisk(plan) => return self.start_peer_read(queues, host.ids, (plan, from, request)),
                    Serving::Ready(slices) => Reply::Bytes(slices),
                    Serving::Unavailable => Reply::Unavailable,
                }
            }
        };
        self.responses.push((from, request.respond(reply)));
    }

    fn start_peer_read(&mut self, queues: &mut Queues, ids: &mut OperationIds, read: PeerRead) {
        self.peer_reads.insert(queues.reads.start(ids, LogReader::PeerRepair, read.0.action()), read);
    }

    /// Completes a disk read for another replica's repair.
    pub(super) fn finish_peer_read(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        log: Option<&mut PartitionLog>,
        read: FinishedRead,
    ) {
        let (plan, node, request) = read.take_plan(&mut self.peer_reads);
        let Some(log) = log else { return };
        let reply = match log.complete_serve(plan, read.result) {
            Serving::NeedsDisk(plan) => return self.start_peer_read(queues, ids, (plan, node, request)),
            Serving::Ready(slices) => Reply::Bytes(slices),
            Serving::Unavailable => Reply::Unavailable,
        };
        // This read may have discovered local damage, even if unverified bytes were requested.
        let is_damaged = log.is_damaged();
        if is_damaged {
            queues.damage.queue_repair(read.group);
        }
        self.responses.push((node, request.respond(reply)));
    }
}

/// The time that `bytes` take at the background I/O rate.
fn cost(config: &NodeConfig, bytes: usize) -> Duration {
    Duration::from_nanos(bytes as u64 * 1_000_000_000 / config.resources.background_bytes_per_second)
}

fn log_of_job(replicas: &mut Replicas, group: GroupId) -> &mut PartitionLog {
    replicas.log_mut(group).expect("a segment repair ends when its replica is removed")
}
