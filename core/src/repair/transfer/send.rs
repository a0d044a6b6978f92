//! The sending side of snapshot transfers.

use std::ops::Range;

use bytes::Bytes;
use kauri_protocol::crc;
use slog::{Logger, error, info, warn};

use crate::{
    ids::{GroupId, NodeId, Offset, ReplicaId},
    limits::{TRANSFER_IMAGE_BYTES_MAX, TRANSFER_READS_MAX, TRANSFER_RESPONSE_BYTES_MAX},
    log::segment::{Read, ReadError, ReadResult},
    network::{Decoded, PeerMessage},
    repair::{Host, Repair},
    replicas::{Replicas, end_of, is_moving, log_bounds},
    replication::{
        group::SnapshotPosition,
        transfer::{
            message::{LogEnd, PeerRequest, PeerResponse, Refusal, Reply, RequestKind, SnapshotHead, SnapshotNumber},
            sender::Ended,
        },
    },
    storage::PendingResponse,
    time::{Monotonic, Now},
};

/// Bytes of all images that a shard holds for outgoing transfers.
const TRANSFER_IMAGES_BYTES_MAX: usize = 128 << 20;

impl Repair {
    /// Starts tracking a transfer when Raft sends its snapshot message.
    pub(crate) fn on_snapshot_offered(&mut self, now: Monotonic, id: GroupId, to: ReplicaId) {
        self.transfers.senders.entry(id).or_default().announced(now, to);
    }

    /// Reports timed-out transfers to Raft as failed.
    pub(crate) fn expire_transfers(&mut self, host: &mut Host<'_>, now: Monotonic) {
        let mut failed = Vec::new();
        self.transfers.senders.retain(|id, sender| {
            failed.extend(sender.expire(now).into_iter().map(|replica| (*id, replica)));
            !sender.is_empty()
        });
        for (id, replica) in failed {
            info!(host.logger, "a snapshot transfer timed out"; "group" => id.0, "to" => replica.0);
            host.replicas.report_snapshot(id, replica, Ended::Failed);
        }
    }

    pub(crate) fn on_snapshot_request(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        from: NodeId,
        bytes: &Bytes,
    ) -> Decoded {
        let request = PeerRequest::decode(bytes)?;
        let Some(replica) = host.replicas.get(&request.group) else { return Ok(()) };
        if replica.node_of(request.from) != Some(from) || request.to != replica.group.replica() {
            return Ok(());
        }
        // Without a leader, any replica serves snapshots, because a member that lost an entry may need a snapshot
        // before it can lead. This is safe: applied state is always committed.
        let others_lead = !replica.group.is_leader() && replica.group.leader().is_some();
        let reply = if others_lead {
            // Check the requester against the metadata: this follower may not have applied the change that adds it yet.
            let is_intact =
                !replica.suspended && replica.group.is_history_confirmed() && !self.is_receiving(request.group);
            if let RequestKind::Batches { from: offset, upper, bytes_max } = request.body
                && is_intact
                && self.is_for_move(host, request.group, request.from)
            {
                self.batches_for(host, now.monotonic, from, &request, offset..upper, bytes_max)
            } else {
                Some(Reply::Refused(Refusal::NotLeader))
            }
        } else if replica.suspended || replica.has_diverged {
            Some(Reply::Refused(Refusal::Busy))
        } else if !replica.group.membership().contains(request.from) {
            Some(Reply::Refused(Refusal::NotMember))
        } else {
            self.reply(host, now.monotonic, from, &request)
        };
        if let Some(reply) = reply {
            self.queue_snapshot_response(from, &request, reply);
        }
        Ok(())
    }

    fn queue_snapshot_response(&mut self, node: NodeId, request: &PeerRequest, reply: Reply) {
        self.transfers.responses.push((node, request.respond(reply)));
    }

    /// Builds the response, or returns `None` if it waits for a disk read.
    fn reply(&mut self, host: &mut Host<'_>, now: Monotonic, node: NodeId, request: &PeerRequest) -> Option<Reply> {
        let (id, requester) = (request.group, request.from);
        let sender = self.transfers.senders.entry(id).or_default();
        match request.body {
            RequestKind::Batches { from, upper, bytes_max } => {
                sender.on_request(now, requester);
                self.batches_for(host, now, node, request, from..upper, bytes_max)
            }
            RequestKind::Snapshot => {
                sender.on_request(now, requester);
                Some(self.snapshot_for(host, now, id, requester))
            }
            RequestKind::Image { snapshot, offset, bytes_max } => {
                sender.on_request(now, requester);
                let bytes_max = TRANSFER_RESPONSE_BYTES_MAX.min(bytes_max as usize);
                Some(match sender.image(requester, snapshot, offset, bytes_max) {
                    Some(bytes) => Reply::Image { snapshot, offset, bytes },
                    None => Reply::Refused(Refusal::Gone),
                })
            }
            RequestKind::Installed { position } => {
                sometimes!(TransferFinished);
                info!(host.logger, "a replica caught up from a snapshot"; "group" => id.0, "replica" => requester.0,
                    "index" => position.index.0);
                Some(self.transfer_ended(host.replicas, id, requester, Ended::Installed(position)))
            }
            RequestKind::GaveUp => Some(self.transfer_ended(host.replicas, id, requester, Ended::Failed)),
        }
    }

    fn is_for_move(&self, host: &Host<'_>, id: GroupId, requester: ReplicaId) -> bool {
        host.replicas.get(&id).is_some_and(|replica| is_moving(host.cluster.image(), replica, requester))
    }

    fn transfer_ended(&mut self, replicas: &mut Replicas, id: GroupId, replica: ReplicaId, ended: Ended) -> Reply {
        let sender = self.transfers.senders.get_mut(&id).expect("a snapshot request has created its sender");
        let ended = sender.ended(replica, ended);
        if sender.is_empty() {
            self.transfers.senders.remove(&id);
        }
        if let Some(ended) = ended {
            replicas.report_snapshot(id, replica, ended);
        }
        Reply::Ack
    }

    fn batches_for(
        &mut self,
        host: &mut Host<'_>,
        now: Monotonic,
        node: NodeId,
        request: &PeerRequest,
        Range { start: from, end: upper }: Range<Offset>,
        bytes_max: u32,
    ) -> Option<Reply> {
        let budget =
            Some(&host.storage.moves().serving).filter(|_| self.is_for_move(host, request.group, request.from));
        let bytes_max = budget.map_or(usize::MAX, |budget| budget.response_bytes(1)).min(bytes_max as usize);
        if budget.is_some_and(|budget| budget.refuses(now)) {
            return Some(Reply::Refused(Refusal::Busy));
        }
        let busy = self.transfers.reads >= TRANSFER_READS_MAX;
        let origin = host.replicas[&request.group].group.batch_origin();
        let Some(partition) = host.replicas.partition_mut(request.group) else {
            return Some(Reply::Refused(Refusal::NoBatches));
        };
        let end = end_of(&partition.log, &partition.state);
        let upper = upper.min(end.next_offset);
        if from >= upper {
            return Some(Reply::Batches { from, end, origin, batches: Vec::new() });
        }
        let max_bytes = TRANSFER_RESPONSE_BYTES_MAX.min(bytes_max);
        let (begins, position) = partition.log.served_from();
        if from < begins && partition.log.missing_before().is_some() {
            // Do not report the range as deleted: it is only missing here, and the requester would drop what may be the
            // last copy.
            return Some(Reply::Refused(Refusal::Unreadable));
        }
        if from < begins && begins <= end.next_offset {
            return Some(Reply::LogStart(LogEnd { next_offset: begins, bytes: position }, origin));
        }
        match partition.log.read_kept(Read { from, upper, max_bytes, at_least_one: true }) {
            ReadResult::Ready(batches) => Some(Reply::Batches { from, end, origin, batches: batches.slices }),
            ReadResult::NeedsDisk(plan) if busy => {
                partition.log.cancel_read(plan);
                Some(Reply::Refused(Refusal::Busy))
            }
            ReadResult::NeedsDisk(plan) => {
                self.transfers.reads += 1;
                let pending = PendingResponse { node, request: *request, from, end, origin };
                host.storage.start_transfer_read(host.ids, plan, pending);
                None
            }
            ReadResult::Empty => Some(Reply::Batches { from, end, origin, batches: Vec::new() }),
            ReadResult::OutOfRange => Some(Reply::Refused(Refusal::NoBatches)),
            ReadResult::Damaged => Some(Reply::Refused(Refusal::Unreadable)),
        }
    }

    /// Completes a disk read for a transfer and queues the response.
    pub(crate) fn transfer_read_ended(
        &mut self,
        logger: &Logger,
        pending: &PendingResponse,
        result: Result<Vec<Bytes>, Option<ReadError>>,
    ) {
        self.transfers.reads -= 1;
        let PendingResponse { node, request, from, end, origin } = pending;
        let reply = match result {
            Ok(batches) => Reply::Batches { from: *from, end: *end, origin: *origin, batches },
            Err(error) => {
                if let Some(error) = error {
                    warn!(logger, "a read for a snapshot failed"; "group" => request.group.0,
                        "reason" => %error);
                }
                Reply::Refused(Refusal::Unreadable)
            }
        };
        self.queue_snapshot_response(*node, request, reply);
    }

    /// Takes a snapshot of the current state, for a replica that has fetched nearly all batches.
    fn snapshot_for(&mut self, host: &mut Host<'_>, now: Monotonic, id: GroupId, requester: ReplicaId) -> Reply {
        let kept: usize = self.transfers.senders.values().map(|sender| sender.image_bytes()).sum();
        let replica = host.replicas.get(&id).expect("a snapshot's source is hosted here");
        let image = replica.machine.image();
        let (log_start, end) = log_bounds(replica);
        if image.len() > TRANSFER_IMAGE_BYTES_MAX {
            error!(host.logger, "a snapshot is too large to send"; "group" => id.0, "bytes" => image.len());
            return Reply::Refused(Refusal::TooLarge);
        }
        if kept + image.len() > TRANSFER_IMAGES_BYTES_MAX {
            return Reply::Refused(Refusal::Busy);
        }
        let index = replica.group.applied();
        self.transfers.last_snapshot += 1;
        let head = SnapshotHead {
            snapshot: SnapshotNumber(self.transfers.last_snapshot),
            position: SnapshotPosition { index, term: replica.group.log().log_term(index) },
            membership: replica.group.membership().clone(),
            removed: replica.group.removed().clone(),
            log_start,
            end,
            image_bytes: image.len() as u64,
            image_crc: crc::of(&image),
            history: replica.group.log().history(index),
        };
        let sender = self.transfers.senders.get_mut(&id).expect("a snapshot request has created its sender");
        sender.keep(now, requester, &head, Bytes::from(image));
        Reply::Snapshot(Box::new(head))
    }

    pub(in crate::repair) fn send_snapshot_responses(&mut self, host: &mut Host<'_>, now: Now) {
        for (node, response) in std::mem::take(&mut self.transfers.responses) {
            if let Reply::Batches { batches, .. } = &response.reply
                && self.is_for_move(host, response.group, response.to)
            {
                host.storage.moves_mut().serving.spend(now.monotonic, batches.iter().map(Bytes::len).sum());
            }
            let refused = PeerResponse { reply: Reply::Refused(Refusal::Busy), ..response };
            let parts = PeerResponse { reply: response.reply, ..refused.clone() }.encode();
            if !host.network.try_send_parts(now, node, PeerMessage::SnapshotResponse, parts) {
                // The response was not sent, so try a small refusal. If that fails too, the requester times out.
                host.network.try_send_parts(now, node, PeerMessage::SnapshotResponse, refused.encode());
            }
        }
    }
}
