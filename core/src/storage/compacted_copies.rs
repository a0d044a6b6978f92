//! Copies compacted files to replicas that lack them, because the replica was down until the segments were compacted
//! everywhere, or because its disk lost the file.
//!
//! Invariant: a copy is installed whole or not at all, from a replica that has all records before the first local
//! segment. Until then, reads of the missing range fail and the replica does not switch to a received snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use slog::{info, warn};

use super::{FinishedRead, Host, Queues, move_budget::MoveBudget};
use crate::{
    ids::{GroupId, NodeId, Offset, OperationId, ReplicaId},
    io::LogReader,
    limits::{
        SEGMENT_REPAIR_PAUSE_MAX, SEGMENT_REPAIR_PAUSE_MIN, TRANSFER_PAUSE, TRANSFER_READS_MAX,
        TRANSFER_RESPONSE_BYTES_MAX, TRANSFER_RESPONSE_TIMEOUT, TRANSFERS_MAX,
    },
    log::segment::{CompactedPlan, Offer, PartitionLog},
    network::PeerMessage,
    replicas::is_moving,
    replication::{
        compacted::{PeerRequest, PeerResponse, Reply, RequestKind},
        transfer::throttle::Throttle,
    },
    time::{Monotonic, Now, earliest},
};

/// After this many consecutive timeouts, the copy moves to another source.
const TIMEOUTS_MAX: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct CompactedCopies {
    /// Copies in progress. At most [`TRANSFERS_MAX`] receive data; the others look for a source.
    copies: BTreeMap<GroupId, Copy>,
    last_number: u64,
    responses: Vec<(NodeId, PeerResponse)>,
    /// The pending disk reads for responses.
    reads: BTreeMap<OperationId, (CompactedPlan, NodeId, PeerRequest)>,
    /// The result of the current poll.
    installed: Vec<GroupId>,
    /// The number of copies completed since the start.
    pub(super) done: u64,
}

#[derive(Debug)]
struct Copy {
    /// The source replica and the file that it offers.
    source: Option<(ReplicaId, Offer)>,
    pending: Option<PendingRequest>,
    /// Members that could not help in this round.
    tried: BTreeSet<ReplicaId>,
    /// The number of consecutive requests that timed out.
    timeouts: u32,
    /// The earliest time for the next request.
    request_at: Monotonic,
    /// When the move budget allows the next request. Recomputed in every turn, because the throttle may change.
    throttled_until: Monotonic,
    /// Paces a copy that restores redundancy.
    throttle: Throttle,
    /// The copy waits for a disk operation and needs no timer.
    waits_for_disk: bool,
    pause: Duration,
}

#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    replica: ReplicaId,
    number: u64,
    until: Monotonic,
}

impl Copy {
    fn new(now: Monotonic) -> Self {
        let (source, pending, tried, throttle) = Default::default();
        Self {
            source,
            pending,
            tried,
            throttle,
            timeouts: 0,
            request_at: now,
            throttled_until: now,
            waits_for_disk: false,
            pause: SEGMENT_REPAIR_PAUSE_MIN,
        }
    }

    /// Gives up on the current source, so that the next member is tried.
    fn try_next_member(&mut self) {
        let pending = self.pending.take().map(|pending| pending.replica);
        let source = self.source.take().map(|(replica, _)| replica);
        self.tried.extend(pending.into_iter().chain(source));
    }
}

impl CompactedCopies {
    /// Resumes the group's copy after a disk operation completed.
    pub(super) fn wake(&mut self, group: GroupId) {
        if let Some(copy) = self.copies.get_mut(&group) {
            copy.waits_for_disk = false;
        }
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.copies.remove(&group);
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let deadline = |copy: &Copy| match copy.pending {
            Some(pending) => Some(pending.until),
            None => (!copy.waits_for_disk).then_some(copy.request_at.max(copy.throttled_until)),
        };
        self.copies.values().map(deadline).fold(None, earliest)
    }

    /// Advances all copies. Returns the groups whose copy is now installed.
    pub(super) fn poll(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        budget: &MoveBudget,
        now: Now,
    ) -> Vec<GroupId> {
        for (node, response) in std::mem::take(&mut self.responses) {
            // The requester retries if the response is lost.
            host.network.try_send_parts(now, node, PeerMessage::CompactedResponse, response.encode());
        }
        for group in std::mem::take(&mut queues.damage.needs_copy) {
            self.copies.entry(group).or_insert_with(|| Copy::new(now.monotonic));
        }
        let groups: Vec<GroupId> = self.copies.keys().copied().collect();
        for group in groups {
            self.advance(host, queues, budget, now, group);
        }
        std::mem::take(&mut self.installed)
    }

    fn advance(&mut self, host: &mut Host<'_>, queues: &mut Queues, budget: &MoveBudget, now: Now, group: GroupId) {
        let copies = self.copies.len();
        let copy = self.copies.get_mut(&group).expect("the group has a copy in progress");
        copy.throttled_until = Monotonic(0);
        if let Some(late) = copy.pending.take_if(|pending| now.monotonic >= pending.until) {
            copy.timeouts += 1;
            // Retry the same source a few times, so as not to lose the bytes received so far.
            if copy.source.is_none() || copy.timeouts > TIMEOUTS_MAX {
                copy.tried.insert(late.replica);
                copy.source = None;
            }
        }
        if copy.pending.is_some() || now.monotonic < copy.request_at {
            return;
        }
        let is_move = host.replicas.get(&group).is_some_and(|own| is_moving(host.image, own, own.group.replica()));
        let Some((before, log)) = host.replicas.log_mut(group).and_then(|log| Some((log.missing_before()?, log)))
        else {
            return self.end_copy(host, queues, group);
        };
        let body = match copy.source {
            Some((source, offer)) if log.is_compacting() => {
                // The next position is unknown while the copy waits for the disk.
                copy.waits_for_disk = log.copied().is_none();
                let Some(position) = log.copied() else { return };
                if is_move && budget.ready_at() > now.monotonic {
                    copy.throttled_until = budget.ready_at();
                    return;
                }
                let bytes_max =
                    if is_move { budget.response_bytes(copies) } else { TRANSFER_RESPONSE_BYTES_MAX } as u32;
                Some((source, RequestKind::Bytes { file: offer.number, position, bytes_max }))
            }
            // The log abandoned the file, perhaps because the disk was full.
            Some(_) => {
                copy.source = None;
                copy.request_at = now.monotonic + SEGMENT_REPAIR_PAUSE_MIN;
                return;
            }
            None if log.is_compacting() => {
                copy.waits_for_disk = true;
                return queues.writer.change(log).abandon_compaction();
            }
            None => None,
        };
        match body {
            Some((to, body)) => {
                if !self.send_request(host, now, group, to, body) {
                    self.copies.get_mut(&group).expect("the group has a copy in progress").try_next_member();
                }
            }
            None => self.find_source(host, now, group, before),
        }
    }

    /// Requests an offer from the next member. The leader comes first, because its file is the newest.
    fn find_source(&mut self, host: &mut Host<'_>, now: Now, group: GroupId, before: Offset) {
        let replica = &host.replicas[&group];
        let (own, leader) = (replica.group.replica(), replica.group.leader());
        // Include the leader: a joining replica knows no members yet.
        let members: BTreeSet<ReplicaId> = replica.group.membership().members().into_iter().chain(leader).collect();
        let tried = self.copies[&group].tried.clone();
        let mut others: Vec<ReplicaId> =
            members.into_iter().filter(|member| *member != own && !tried.contains(member)).collect();
        others.sort_by_key(|member| (Some(*member) != leader, *member < own, *member));
        for to in others {
            if self.send_request(host, now, group, to, RequestKind::Before(before)) {
                return;
            }
        }
        // No member can help now. Back off, and clear the local damage mark in case the read error was transient.
        let copy = self.copies.get_mut(&group).expect("the group has a copy in progress");
        copy.tried.clear();
        copy.request_at = now.monotonic + copy.pause;
        copy.pause = (copy.pause * 2).min(SEGMENT_REPAIR_PAUSE_MAX);
        host.replicas.log_mut(group).expect("only partitions copy compacted files").forget_compacted_damage();
    }

    fn send_request(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        group: GroupId,
        to: ReplicaId,
        body: RequestKind,
    ) -> bool {
        let replica = &host.replicas[&group];
        self.last_number += 1;
        let number = self.last_number;
        let request = PeerRequest { group, from: replica.group.replica(), to, number, body };
        let node = replica.node_of(to);
        let copy = self.copies.get_mut(&group).expect("the group has a copy in progress");
        if host.network.try_request(now, node, PeerMessage::CompactedRequest, request.encode()) {
            copy.pending =
                Some(PendingRequest { replica: to, number, until: now.monotonic + TRANSFER_RESPONSE_TIMEOUT });
            return true;
        }
        copy.tried.insert(to);
        false
    }

    pub(super) fn on_response(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        budget: &mut MoveBudget,
        now: Now,
        from: NodeId,
        response: PeerResponse,
    ) {
        let group = response.group;
        let Some(replica) = host.addressee(from, group, response.from, response.to) else { return };
        let is_move = is_moving(host.image, replica, response.to);
        let sources = self.copies.values().filter(|copy| copy.source.is_some()).count();
        let Some(copy) = self.copies.get_mut(&group) else { return };
        let matches =
            |pending: &mut PendingRequest| (pending.replica, pending.number) == (response.from, response.number);
        let Some(log) = host.replicas.log_mut(group).filter(|_| copy.pending.take_if(matches).is_some()) else {
            return;
        };
        let log = queues.writer.change(log);
        copy.timeouts = 0;
        match response.reply {
            Reply::Offer(_) if copy.source.is_none() && sources >= TRANSFERS_MAX => {
                copy.request_at = now.monotonic + SEGMENT_REPAIR_PAUSE_MAX;
            }
            Reply::Busy => copy.request_at = now.monotonic + TRANSFER_PAUSE,
            Reply::Offer(offer) if copy.source.is_none() && log.missing_before().is_some_and(|b| offer.until >= b) => {
                if !log.is_compacting() {
                    log.begin_copy(offer);
                    copy.source = Some((response.from, offer));
                }
            }
            Reply::Deleted if copy.source.is_none() => {
                if let Some(before) = log.missing_before() {
                    log.set_deleted_before(before);
                }
                copy.request_at = now.monotonic + TRANSFER_PAUSE;
            }
            Reply::Bytes(bytes) if copy.source.is_some() => {
                if is_move {
                    budget.spend(now.monotonic, bytes.len());
                } else {
                    let left =
                        copy.source.zip(log.copied()).map_or(0, |((_, offer), position)| offer.file_bytes() - position);
                    copy.throttle.fetched(now.monotonic, bytes.len(), left);
                    copy.request_at = copy.throttle.ready_at();
                }
                if log.copy(bytes).is_err() {
                    warn!(host.logger, "a copied file does not match the offer"; "group" => group.0,
                        "from" => from.0);
                    copy.try_next_member();
                }
            }
            Reply::Offer(_) | Reply::Deleted | Reply::Bytes(_) | Reply::Unavailable => {
                copy.tried.insert(response.from);
                copy.source = None;
            }
        }
    }

    /// Ends a copy that is complete or no longer needed.
    fn end_copy(&mut self, host: &mut Host<'_>, queues: &mut Queues, group: GroupId) {
        let Some((source, offer)) = self.copies.remove(&group).and_then(|copy| copy.source) else { return };
        let Some(log) = host.replicas.log_mut(group) else { return };
        if log.is_compacting() {
            return queues.writer.change(log).abandon_compaction();
        }
        sometimes!(CompactedCopied);
        info!(host.logger, "copied a compacted file from another replica"; "group" => group.0, "from" => source.0,
            "bytes" => offer.file_bytes());
        self.done += 1;
        self.installed.push(group);
    }

    pub(super) fn on_request(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        budget: &mut MoveBudget,
        now: Now,
        from: NodeId,
        request: PeerRequest,
    ) {
        let replica = host.addressee(from, request.group, request.from, request.to);
        let Some(replica) = replica.filter(|it| it.group.membership().contains(request.from)) else { return };
        let is_move = is_moving(host.image, replica, request.from);
        let Some(partition) = host.replicas.partition_mut(request.group) else { return };
        let reply = match request.body {
            RequestKind::Before(before) => match partition.log.offer(before) {
                _ if partition.state.local_start() >= before => Reply::Deleted,
                Some(offer) if partition.log.missing_before().is_none() => Reply::Offer(offer),
                Some(_) | None => Reply::Unavailable,
            },
            RequestKind::Bytes { .. } if self.reads.len() >= TRANSFER_READS_MAX => Reply::Busy,
            RequestKind::Bytes { .. } if is_move && budget.refuses(now.monotonic) => Reply::Busy,
            RequestKind::Bytes { file, position, bytes_max } => {
                let limit = if is_move { budget.response_bytes(1) } else { TRANSFER_RESPONSE_BYTES_MAX };
                match partition.log.plan_offered(now.monotonic, file, position, limit.min(bytes_max as usize)) {
                    Some(plan) => {
                        if is_move {
                            budget.spend(now.monotonic, plan.bytes());
                        }
                        let id = queues.reads.start(host.ids, LogReader::CompactedCopy, plan.action());
                        self.reads.insert(id, (plan, from, request));
                        return;
                    }
                    None => Reply::Unavailable,
                }
            }
        };
        self.responses.push((from, request.respond(reply)));
    }

    /// Completes a disk read for another replica and responds to it.
    pub(super) fn finish_read(&mut self, queues: &mut Queues, log: Option<&mut PartitionLog>, read: FinishedRead) {
        let (plan, node, request) = read.take_plan(&mut self.reads);
        let Some(log) = log else { return };
        let bytes = queues.writer.change(log).complete_offered(plan, read.result);
        self.responses.push((node, request.respond(bytes.map_or(Reply::Unavailable, Reply::Bytes))));
    }
}
