//! Repairs damaged segments from other replicas, and serves their repair requests.
//!
//! A shard repairs one chunk at a time, and damaged partitions take turns.
//! It reads the chunk again, then asks one member after another for a verified copy.
//! If none has one, it discards deleted records at the chunk's start, or assembles the chunk from the damaged copies.
//!
//! Invariant: it installs only what [`PartitionLog::mend`](crate::log::segment::PartitionLog::mend) accepts, and sends
//! unverified bytes only on request. Does not change identities, votes or positions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use slog::{debug, error, info, warn};

use super::{Host, Storage, work_queue::WorkQueue};
use crate::{
    config::NodeConfig,
    ids::{GroupId, NodeId, Offset, ReplicaId},
    limits::{
        SEGMENT_REPAIR_PAUSE_MAX, SEGMENT_REPAIR_PAUSE_MIN, SEGMENT_REPAIR_RESPONSE_BYTES_MAX,
        SEGMENT_REPAIR_RESPONSE_TIMEOUT,
    },
    log::segment::{ChunkRead, DamagedRange, ReadError, RepairOutcome, RepairStep, ServeMode, Serving},
    network::{Decoded, PeerMessage},
    replicas::Replica,
    replication::segment_repair::{PeerRequest, PeerResponse, RangeAsk, Reply, RequestKind},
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
    /// Side file entries that were rebuilt from the segment's bytes.
    pub rebuilt: u64,
}

#[derive(Debug, Default)]
pub(super) struct SegmentRepairs {
    /// Groups with unrepaired damage, each with a resume position so that a failing chunk does not block later ones.
    damaged: BTreeMap<GroupId, u64>,
    /// The order in which the damaged groups are repaired.
    queue: WorkQueue,
    job: Option<Job>,
    /// The earliest time for the next repair.
    begin_at: Monotonic,
    last_number: u64,
    responses: Vec<(NodeId, PeerResponse)>,
    /// The number of pending disk reads for responses.
    reads: usize,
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
    Mending(u64),
}

#[derive(Debug)]
struct Fetching {
    want: DamagedRange,
    got: Vec<Bytes>,
    got_bytes: usize,
    /// No replica has an intact copy, so unverified copies are requested.
    accepts_unverified: bool,
    /// Members that were asked and did not help.
    tried: BTreeSet<ReplicaId>,
    /// The tried members that reported not having the bytes.
    lacking: BTreeSet<ReplicaId>,
    /// Where a member's log starts (offset and byte position), if that member has already deleted the wanted bytes.
    begin: Option<(Offset, u64)>,
    /// The number of copies in `want.witnesses` that other members sent.
    sent: usize,
    /// Times that a busy member was asked again.
    repeats: usize,
    asked: Option<PendingRequest>,
}

#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    replica: ReplicaId,
    number: u64,
    until: Monotonic,
    /// The member was busy, and is retried at `until`.
    is_busy: bool,
}

impl Fetching {
    fn drop_received(&mut self) {
        self.got = vec![vec![0; self.want.skipped].into()];
        self.got_bytes = self.want.skipped;
    }

    /// Gives up on the current member, so that the next one is tried.
    fn try_next_member(&mut self) {
        if self.accepts_unverified {
            self.drop_received();
        }
        if let Some(asked) = self.asked.take() {
            self.tried.insert(asked.replica);
        }
    }
}

impl SegmentRepairs {
    /// Queues repairs for the groups that start-up found damaged.
    pub(super) fn new(damaged: BTreeSet<GroupId>) -> Self {
        let found = damaged.len() as u64;
        let mut repairs = Self {
            rescue_budget: RESCUED_BYTES_MAX,
            counts: RepairCounts { found, ..RepairCounts::default() },
            ..Self::default()
        };
        damaged.into_iter().for_each(|group| repairs.damage_met(group));
        repairs
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        match &self.job {
            None => self.queue.next_at().map(|at| at.max(self.begin_at)),
            Some(Job { stage: Stage::Fetching(fetching), .. }) => fetching.asked.map(|asked| asked.until),
            Some(Job {
                stage: Stage::Rereading | Stage::Salvaging(_) | Stage::Rescuing(_) | Stage::Mending(_),
                ..
            }) => None,
        }
    }

    /// Queues a repair for a group whose read hit, or may have hit, damage.
    pub(super) fn damage_met(&mut self, group: GroupId) {
        self.damaged.entry(group).or_default();
        self.queue.push(group);
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.damaged.remove(&group);
        self.queue.remove(group);
        self.job.take_if(|job| job.group == group);
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// The number of groups with unrepaired damage.
    pub(super) fn damaged(&self) -> usize {
        self.damaged.len()
    }

    /// Ends a failed repair. The group backs off while others proceed.
    fn give_up(&mut self, now: Monotonic, group: GroupId) {
        self.job = None;
        self.queue.push_failed(group, now, SEGMENT_REPAIR_PAUSE_MIN..=SEGMENT_REPAIR_PAUSE_MAX);
    }
}

/// The time that `bytes` take at the background I/O rate.
fn cost(config: &NodeConfig, bytes: usize) -> Duration {
    Duration::from_nanos(bytes as u64 * 1_000_000_000 / config.resources.background_bytes_per_second)
}

impl Storage {
    /// Logs and counts a failed read, and queues a repair. The log has already marked the range as damaged.
    pub(super) fn damage_found(&mut self, host: &mut Host<'_>, group: GroupId, what: &ReadError) {
        error!(host.logger, "a segment is damaged"; "group" => group.0, "what" => %what);
        self.segment_repairs.counts.found += 1;
        self.damage_met(group);
    }

    /// Queues a repair after a read hit known damage.
    pub(super) fn damage_met(&mut self, group: GroupId) {
        self.segment_repairs.damage_met(group);
    }

    /// Whether the group's segments have damage that is not repaired yet.
    pub(crate) fn is_damaged(&self, group: GroupId) -> bool {
        self.segment_repairs.damaged.contains_key(&group)
    }

    /// The number of replicas with unrepaired damage or a missing compacted file.
    pub(crate) fn damaged_replicas(&self, replicas: &BTreeMap<GroupId, Replica>) -> usize {
        let lacks =
            |replica: &Replica| replica.partition().is_some_and(|partition| partition.log.lacks_before().is_some());
        self.segment_repairs.damaged() + replicas.values().filter(|replica| lacks(replica)).count()
    }

    pub(super) fn advance_segment_repairs(&mut self, host: &mut Host<'_>, now: Now) {
        self.send_repair_responses(host, now);
        match &mut self.segment_repairs.job {
            None => {}
            Some(Job { stage: Stage::Rereading | Stage::Salvaging(_) | Stage::Rescuing(_), .. }) => return,
            Some(Job { group, stage: Stage::Mending(chunks) }) => {
                let (group, chunks) = (*group, *chunks);
                let log = host.replicas[&group].partition().map(|partition| &partition.log);
                if log.is_some_and(|log| log.is_mending()) {
                    return;
                }
                if log.is_some_and(|log| log.is_mending_without_room()) {
                    warn!(host.logger, "there is no room to repair a segment: it will be tried again"; "group" => group.0);
                    return self.segment_repairs.give_up(now.monotonic, group);
                }
                sometimes!(SegmentRepaired);
                info!(host.logger, "damage of a segment is repaired"; "group" => group.0, "chunks" => chunks);
                self.segment_repairs.counts.repaired += chunks;
                self.segment_repairs.job = None;
            }
            Some(Job { stage: Stage::Fetching(fetching), .. }) => {
                match fetching.asked.filter(|asked| now.monotonic >= asked.until) {
                    Some(PendingRequest { is_busy: true, .. }) => fetching.asked = None,
                    Some(_) => fetching.try_next_member(),
                    None => {}
                }
                if fetching.asked.is_none() {
                    self.request_next(host, now);
                }
                if self.segment_repairs.job.is_some() {
                    return;
                }
            }
        }
        if now.monotonic >= self.segment_repairs.begin_at {
            self.begin_repair(host, now.monotonic);
        }
    }

    /// Starts repairing the next damaged group.
    fn begin_repair(&mut self, host: &mut Host<'_>, now: Monotonic) {
        let Some(group) = self.segment_repairs.queue.pop(now) else { return };
        self.segment_repairs.queue.push(group);
        let from = self.segment_repairs.damaged[&group];
        let partition = host.replicas.partition_mut(group);
        let Some(partition) = partition.filter(|partition| partition.log.is_damaged()) else {
            return self.segment_repairs.forget(group);
        };
        match partition.log.look_again(from) {
            RepairStep::Chunks { plan, position, is_last } => {
                self.segment_repairs.damaged.insert(group, if is_last { 0 } else { position });
                self.segment_repairs.job = Some(Job { group, stage: Stage::Rereading });
                self.start_reread(host, group, plan);
            }
            RepairStep::Learn(plan) => {
                self.segment_repairs.job = Some(Job { group, stage: Stage::Rereading });
                self.start_side_file_read(host, group, plan);
            }
            RepairStep::Rebuild(plan) => {
                self.segment_repairs.begin_at =
                    self.segment_repairs.begin_at.max(now) + cost(host.config, plan.bytes());
                self.segment_repairs.job = Some(Job { group, stage: Stage::Rereading });
                self.start_rebuild(host, group, plan);
            }
            RepairStep::Nothing => {
                // Side file entries that are known in memory are rewritten when the log is next polled.
                self.writer.scheduler.wake(group);
                self.segment_repairs.queue.push_at(group, now + SEGMENT_REPAIR_PAUSE_MIN);
            }
        }
    }

    /// Handles the result of rereading, salvaging or rescuing a chunk.
    pub(super) fn on_reread(&mut self, host: &mut Host<'_>, group: GroupId, read: &ChunkRead) {
        let is_rescue = |job: &mut Job| job.group == group && matches!(job.stage, Stage::Rescuing(_));
        if let Some(Job { stage: Stage::Rescuing(want), .. }) = self.segment_repairs.job.take_if(is_rescue) {
            return self.finish_rescue(host, group, &want, read);
        }
        if let Some(Job { stage: Stage::Salvaging(_), .. }) =
            self.segment_repairs.job.as_ref().filter(|job| job.group == group)
        {
            return self.salvaged(read);
        }
        let log = host.replicas[&group].partition().map(|partition| &partition.log);
        let want = log.and_then(|log| log.want(read));
        let Some(job) = self.segment_repairs.job.as_mut().filter(|job| job.group == group) else { return };
        match want {
            Some(want) => {
                let (got, tried, lacking, begin) = Default::default();
                let mut fetching = Fetching {
                    want,
                    got,
                    got_bytes: 0,
                    accepts_unverified: false,
                    tried,
                    lacking,
                    begin,
                    sent: 0,
                    repeats: 0,
                    asked: None,
                };
                fetching.drop_received();
                job.stage = Stage::Fetching(fetching);
            }
            // The read error was transient; the bytes are intact.
            None => self.segment_repairs.job = None,
        }
    }

    /// Ends the job that reread a possibly damaged side file.
    pub(super) fn side_file_read(&mut self, group: GroupId) {
        self.segment_repairs.job.take_if(|job| job.group == group);
    }

    /// Handles one step of rebuilding a side file. `entries` is the number of rebuilt entries after the last step.
    pub(super) fn rebuilt(&mut self, host: &mut Host<'_>, now: Now, group: GroupId, entries: Option<usize>) {
        if self.segment_repairs.job.take_if(|job| job.group == group).is_none() {
            return;
        }
        match entries {
            None => {}
            Some(0) => self.segment_repairs.give_up(now.monotonic, group),
            Some(entries) => {
                sometimes!(ChecksumsRebuilt);
                info!(host.logger, "rebuilt a damaged checksum file"; "group" => group.0,
                    "entries" => entries);
                self.segment_repairs.counts.rebuilt += entries as u64;
                self.writer.scheduler.wake(group);
            }
        }
    }

    /// Requests the missing bytes from the next member.
    fn request_next(&mut self, host: &mut Host<'_>, now: Now) {
        let Some(Job { group, stage: Stage::Fetching(fetching) }) = &mut self.segment_repairs.job else { return };
        let group = *group;
        if fetching.want.skipped == fetching.want.bytes {
            let partition = host.replicas.partition_mut(group);
            return match partition.expect("only segments are repaired").log.mend(
                &fetching.want,
                &fetching.got[0],
                false,
            ) {
                RepairOutcome::Accepted => self.mending(group),
                RepairOutcome::Mismatch | RepairOutcome::NeedsWitness | RepairOutcome::Moot => {
                    self.segment_repairs.give_up(now.monotonic, group);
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
            let number = self.segment_repairs.last_number + 1;
            self.segment_repairs.last_number = number;
            let request = PeerRequest {
                group,
                from: own,
                to,
                number,
                ask: RangeAsk {
                    position: fetching.want.position + fetching.got_bytes as u64,
                    bytes: (fetching.want.bytes - fetching.got_bytes) as u64,
                    kind: if fetching.accepts_unverified { RequestKind::UnverifiedBytes } else { RequestKind::Bytes },
                },
            };
            let node = replica.node_of(to);
            let sent = host.network.try_request(now, node, PeerMessage::SegmentRequest, request.encode());
            if sent {
                let timeout =
                    if fetching.accepts_unverified { SEGMENT_SALVAGE_TIMEOUT } else { SEGMENT_REPAIR_RESPONSE_TIMEOUT };
                let until = now.monotonic + timeout;
                fetching.asked = Some(PendingRequest { replica: to, number: request.number, until, is_busy: false });
                return;
            }
            fetching.tried.insert(to);
        }
        let log = &replica.partition().expect("only segments are repaired").log;
        let may_discard = !fetching.accepts_unverified && !fetching.want.discards() && fetching.sent == 0;
        if may_discard && log.skip_deleted(&mut fetching.want, fetching.begin) {
            debug!(host.logger, "discarding deleted records at the start of a damaged chunk"; "group" => group.0,
                "position" => fetching.want.position, "bytes" => fetching.want.skipped);
            fetching.drop_received();
            fetching.tried.clear();
            fetching.lacking.clear();
            return self.request_next(host, now);
        }
        let offsets = log.offsets_of(&fetching.want);
        if !fetching.accepts_unverified && !fetching.want.discards() && fetching.want.witnesses.is_empty() {
            debug!(host.logger, "no replica has what is lost of a segment as it was"; "group" => group.0,
                "position" => fetching.want.position);
            fetching.accepts_unverified = true;
            fetching.tried.clear();
            fetching.drop_received();
            return if fetching.want.copies.is_empty() { self.salvage(host) } else { self.request_next(host, now) };
        }
        // Trust one unconfirmed copy if no other member has any: a lagging member may need this repair to catch up.
        let might_differ =
            |member: &&ReplicaId| !fetching.lacking.contains(member) && replica.node_of(**member).is_some();
        let is_only_copy = fetching.sent == 1 && fetching.tried.iter().filter(might_differ).count() == 1;
        if is_only_copy && let Some(copy) = fetching.want.witnesses.last().cloned() {
            let partition = host.replicas.partition_mut(group);
            let partition = partition.expect("only segments are repaired");
            if partition.log.mend(&fetching.want, &copy, true) == RepairOutcome::Accepted {
                return self.mending(group);
            }
        }
        warn!(host.logger, "no replica could help to repair a segment"; "group" => group.0,
            "position" => fetching.want.position, "offsets" => offsets.map(|range| format!("{}..{}", range.start, range.end)));
        let want = fetching.want.clone();
        self.segment_repairs.give_up(now.monotonic, group);
        self.start_rescue(host, group, want);
    }

    fn start_rescue(&mut self, host: &mut Host<'_>, group: GroupId, want: DamagedRange) {
        let replica = host.replicas.get(&group).expect("its repair just failed");
        // Rescue needs two damaged copies, unless the group has only one member.
        if want.copies.len() >= replica.group.membership().members().len().clamp(1, 2)
            && let Some(plan) =
                host.replicas.partition_mut(group).and_then(|partition| partition.log.plan_rescue(&want))
        {
            self.segment_repairs.job = Some(Job { group, stage: Stage::Rescuing(want) });
            self.start_reread(host, group, plan);
        }
    }

    fn finish_rescue(&mut self, host: &mut Host<'_>, group: GroupId, want: &DamagedRange, read: &ChunkRead) {
        let Some(partition) = host.replicas.partition_mut(group) else { return };
        let epoch_at = |offset| partition.state.epochs().epoch_at(offset);
        for lost in
            partition.log.rescue(want, read, epoch_at, &mut self.segment_repairs.rescue_budget).into_iter().flatten()
        {
            error!(host.logger, "no reachable replica has these records intact: start any replica that is down, or seek consumers past them";
                "group" => group.0, "offsets" => format!("{}..{}", lost.start, lost.end));
        }
    }

    /// Moves the job on to writing the accepted bytes.
    fn mending(&mut self, group: GroupId) {
        let job = self.segment_repairs.job.as_mut().expect("it is what this is for");
        let Stage::Fetching(fetching) = &job.stage else { unreachable!("the bytes were just fetched") };
        job.stage = Stage::Mending(fetching.want.chunks.len() as u64);
        self.segment_repairs.queue.remove(group);
        self.segment_repairs.damage_met(group);
        self.writer.scheduler.wake(group);
    }

    /// Reads the readable parts of a local chunk that no replica has intact.
    fn salvage(&mut self, host: &mut Host<'_>) {
        let Some(Job { group, stage: Stage::Fetching(fetching) }) = self.segment_repairs.job.take() else {
            unreachable!("the caller looked")
        };
        let partition = host.replicas.partition_mut(group);
        // There is no plan if the segment has changed meanwhile.
        if let Some(plan) = partition.and_then(|partition| partition.log.plan_salvage(&fetching.want)) {
            self.segment_repairs.job = Some(Job { group, stage: Stage::Salvaging(fetching) });
            self.start_reread(host, group, plan);
        }
    }

    fn salvaged(&mut self, read: &ChunkRead) {
        let Some(Job { group, stage: Stage::Salvaging(mut fetching) }) = self.segment_repairs.job.take() else {
            unreachable!("the caller looked")
        };
        fetching.want.copies.push(read.bytes.clone());
        self.segment_repairs.job = Some(Job { group, stage: Stage::Fetching(fetching) });
    }

    pub(crate) fn on_segment_response(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        from: NodeId,
        bytes: &Bytes,
    ) -> Decoded {
        let response = PeerResponse::decode(bytes)?;
        let Some(replica) = host.replicas.get(&response.group) else { return Ok(()) };
        if replica.node_of(response.from) != Some(from) || response.to != replica.group.replica() {
            return Ok(());
        }
        self.on_digest(response.group, response.from, response.number, &response.reply);
        let Some(replica) = host.replicas.get(&response.group) else { return Ok(()) };
        let Some(job) = self.segment_repairs.job.as_mut().filter(|job| job.group == response.group) else {
            return Ok(());
        };
        let Stage::Fetching(fetching) = &mut job.stage else { return Ok(()) };
        let is_answer = |asked: &PendingRequest| (asked.replica, asked.number) == (response.from, response.number);
        if !fetching.asked.as_ref().is_some_and(is_answer) {
            return Ok(());
        }
        let slices = match response.reply {
            Reply::Bytes(slices) => slices,
            // The member's log ends within the chunk; keep the partial copy.
            Reply::Unavailable if fetching.accepts_unverified && fetching.got_bytes > fetching.want.skipped => {
                Vec::new()
            }
            // Retry a busy member. Replicas with the same damage repair at the same time, so they keep each other busy.
            Reply::Busy if fetching.accepts_unverified && fetching.repeats < BUSY_REPEATS_MAX => {
                fetching.repeats += 1;
                let until = now.monotonic + SEGMENT_REPAIR_PAUSE_MIN;
                fetching.asked =
                    Some(PendingRequest { replica: response.from, number: response.number, until, is_busy: true });
                return Ok(());
            }
            reply @ (Reply::Digest(_) | Reply::Unavailable | Reply::Busy | Reply::Begins { .. }) => {
                if reply == Reply::Unavailable {
                    fetching.lacking.insert(response.from);
                }
                if let Reply::Begins { offset, position } = reply {
                    fetching.lacking.insert(response.from);
                    fetching.begin = Some((offset, position));
                }
                fetching.try_next_member();
                return Ok(());
            }
        };
        let bytes: usize = slices.iter().map(Bytes::len).sum();
        if bytes > fetching.want.bytes - fetching.got_bytes {
            warn!(host.logger, "a segment repair response is larger than requested"; "from" => from.0);
            fetching.try_next_member();
            return Ok(());
        }
        fetching.got.extend(slices);
        fetching.got_bytes += bytes;
        self.segment_repairs.begin_at = self.segment_repairs.begin_at.max(now.monotonic) + cost(host.config, bytes);
        if fetching.got_bytes < fetching.want.bytes && bytes > 0 {
            // Request the rest from the same member, which has it in its next segment.
            fetching.asked = None;
            return Ok(());
        }
        let mut whole = Bytes::from(fetching.got.concat());
        let is_only_other = replica.group.membership().members().len() <= 2;
        let partition = host.replicas.partition_mut(response.group).expect("only segments are repaired");
        if fetching.accepts_unverified {
            fetching.want.copies.push(whole);
            let Some(merged) = partition.log.merge(&fetching.want) else {
                fetching.try_next_member();
                return Ok(());
            };
            sometimes!(CopiesMerged);
            info!(host.logger, "reconstructed a chunk from damaged copies"; "group" => response.group.0,
                "position" => fetching.want.position);
            whole = merged;
        }
        match partition.log.mend(&fetching.want, &whole, is_only_other) {
            RepairOutcome::Accepted => self.mending(response.group),
            RepairOutcome::Mismatch => {
                warn!(host.logger, "bytes from another replica do not match the damaged chunk"; "group" => response.group.0,
                    "from" => from.0, "position" => fetching.want.position);
                fetching.drop_received();
                fetching.try_next_member();
            }
            RepairOutcome::NeedsWitness => {
                fetching.sent += 1;
                fetching.want.witnesses.push(whole);
                fetching.drop_received();
                fetching.try_next_member();
            }
            RepairOutcome::Moot => {
                debug!(host.logger, "what was to be repaired has changed meanwhile"; "group" => response.group.0);
                self.segment_repairs.job = None;
            }
        }
        Ok(())
    }

    pub(crate) fn on_segment_request(&mut self, host: &mut Host<'_>, from: NodeId, bytes: &Bytes) -> Decoded {
        let request = PeerRequest::decode(bytes)?;
        let Some(replica) = host.replicas.get(&request.group) else { return Ok(()) };
        if replica.node_of(request.from) != Some(from) || request.to != replica.group.replica() {
            return Ok(());
        }
        // Reads of damaged data can be slow, and must not use up the slots for intact data.
        let reads_max = if request.ask.kind == RequestKind::UnverifiedBytes { 1 } else { SEGMENT_REPAIR_READS_MAX };
        let is_busy = self.segment_repairs.reads >= reads_max;
        let membership = replica.group.membership();
        if membership.members().is_empty() {
            // This replica awaits its first snapshot, so it has no copy that could contradict another.
            self.queue_segment_response(from, &request, Reply::Unavailable);
            return Ok(());
        }
        let is_member = membership.contains(request.from);
        let Some(partition) = host.replicas.partition_mut(request.group).filter(|_| is_member) else { return Ok(()) };
        let (offset, position) = partition.log.served_from();
        let serving = match request.ask.kind {
            RequestKind::Bytes | RequestKind::UnverifiedBytes if request.ask.position < position => {
                self.queue_segment_response(from, &request, Reply::Begins { offset, position });
                return Ok(());
            }
            RequestKind::Bytes | RequestKind::UnverifiedBytes => {
                let care = if request.ask.kind == RequestKind::Bytes { ServeMode::Verified } else { ServeMode::AsItIs };
                let length =
                    usize::try_from(request.ask.bytes).unwrap_or(usize::MAX).min(SEGMENT_REPAIR_RESPONSE_BYTES_MAX);
                partition.log.serve(request.ask.position, length, care)
            }
            RequestKind::Digest => {
                let digest = partition.log.digest(request.ask.position, request.ask.bytes);
                self.queue_segment_response(from, &request, digest.map_or(Reply::Unavailable, Reply::Digest));
                return Ok(());
            }
        };
        match serving {
            Serving::NeedsDisk(plan) if is_busy => {
                partition.log.cancel_serve(plan);
                self.queue_segment_response(from, &request, Reply::Busy);
            }
            Serving::NeedsDisk(plan) => {
                self.segment_repairs.reads += 1;
                self.start_serve(host, from, request, plan);
            }
            Serving::Ready(slices) => self.queue_segment_response(from, &request, Reply::Bytes(slices)),
            Serving::Unavailable => {
                self.queue_segment_response(from, &request, Reply::Unavailable);
            }
        }
        Ok(())
    }

    /// Completes a disk read for another replica's repair.
    pub(super) fn served(&mut self, host: &mut Host<'_>, node: NodeId, request: PeerRequest, serving: Serving) {
        let reply = match serving {
            Serving::NeedsDisk(plan) => return self.start_serve(host, node, request, plan),
            Serving::Ready(slices) => Reply::Bytes(slices),
            Serving::Unavailable => Reply::Unavailable,
        };
        // This read may have discovered local damage, even if unverified bytes were requested.
        let partition = host.replicas.get(&request.group).and_then(|replica| replica.partition());
        let is_damaged = partition.is_some_and(|partition| partition.log.is_damaged());
        if is_damaged {
            self.damage_met(request.group);
        }
        self.serve_ended();
        self.queue_segment_response(node, &request, reply);
    }

    pub(super) fn serve_ended(&mut self) {
        self.segment_repairs.reads -= 1;
    }

    fn queue_segment_response(&mut self, node: NodeId, request: &PeerRequest, reply: Reply) {
        self.segment_repairs.responses.push((node, request.respond(reply)));
    }

    fn send_repair_responses(&mut self, host: &mut Host<'_>, now: Now) {
        for (node, response) in std::mem::take(&mut self.segment_repairs.responses) {
            // If the response is lost, the requester tries another replica.
            host.network.try_send_parts(now, node, PeerMessage::SegmentResponse, response.encode());
        }
    }
}
