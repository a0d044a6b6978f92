//! The receiving side of snapshot transfers.

use bytes::Bytes;
use slog::{error, info, warn};

use super::{Transfers, queue::Purpose};
use crate::{
    codec,
    ids::{GroupId, LogIndex, NodeId, ReplicaId},
    limits::SEGMENT_WRITE_BYTES_MAX,
    log::segment::AheadError,
    metadata::MetadataImage,
    network::{Decoded, Network, PeerMessage},
    repair::{Host, Repair},
    replicas::{Replica, is_moving},
    replication::{
        group::SnapshotOffer,
        transfer::{
            message::{Announcement, LogEnd, PeerRequest, PeerResponse},
            receiver::{LocalReplica, Move, Receiver, ReceiverAction, TransferStatus},
        },
    },
    time::{Monotonic, Now},
};

/// Without a leader, a receiver tries another member this often, because its current source may also be behind.
const SOURCE_TURN: std::time::Duration = std::time::Duration::from_secs(10);

impl Repair {
    /// Queues a transfer when the leader announces a snapshot, having compacted entries that this replica needs.
    pub(crate) fn on_snapshot_offer(&mut self, host: &mut Host<'_>, now: Now, id: GroupId, offer: &SnapshotOffer) {
        let target = offer.position.index;
        let announcement = match Announcement::decode(&offer.data) {
            Ok(announcement) => announcement,
            Err(error) => {
                warn!(host.logger, "malformed snapshot announcement"; "group" => id.0, "reason" => %error);
                return;
            }
        };
        if self.transfers.switching.contains_key(&id) {
            return;
        }
        if let Some(receiver) = self.transfers.receivers.get_mut(&id) {
            receiver.announced(target);
            return;
        }
        sometimes!(TransferBegun);
        info!(host.logger, "a replica is behind its leader's log: fetching a snapshot"; "group" => id.0,
            "leader" => offer.from.0, "index" => target.0, "next_offset" => announcement.end.next_offset.0);
        let purpose = self.purpose_of(host, id);
        self.transfers.waiting.push(id, purpose, target);
        self.start_waiting(host, now);
    }

    /// Queues a transfer for a locally lost entry that the other members have already compacted.
    pub(in crate::repair) fn request_snapshot(&mut self, host: &mut Host<'_>, now: Now, id: GroupId, index: LogIndex) {
        if self.transfers.switching.contains_key(&id) || self.transfers.receivers.contains_key(&id) {
            return;
        }
        info!(host.logger, "no replica has a lost entry in its log: fetching a snapshot"; "group" => id.0,
            "index" => index.0);
        self.transfers.waiting.push(id, Purpose::Redundancy, index);
        self.start_waiting(host, now);
    }

    fn purpose_of(&self, host: &Host<'_>, id: GroupId) -> Purpose {
        let is_move = host.replicas.get(&id).is_some_and(|replica| is_moving_here(host.cluster.image(), replica));
        match host
            .cluster
            .image()
            .partition_of_group(id)
            .and_then(|partition| partition.moving.as_ref())
            .filter(|_| is_move)
        {
            Some(moving) if moving.cause.is_urgent() => Purpose::UrgentMove,
            Some(_) => Purpose::Move,
            None => Purpose::Redundancy,
        }
    }

    fn running_transfers(&self, host: &Host<'_>) -> Vec<Purpose> {
        self.transfers.receivers.keys().map(|id| self.purpose_of(host, *id)).collect()
    }

    fn start_waiting(&mut self, host: &mut Host<'_>, now: Now) {
        loop {
            let running = self.running_transfers(host);
            let Some((id, target)) = self.transfers.waiting.pop(&running) else { return };
            // Log replication may have reached the target meanwhile.
            if let Some(replica) = host.replicas.get(&id)
                && reached(replica) < target
                && !self.transfers.receivers.contains_key(&id)
            {
                let receiver = Receiver::new(now.monotonic, id, replica.group.replica(), target);
                self.transfers.receivers.insert(id, receiver);
            }
        }
    }

    pub(in crate::repair) fn advance_receivers(&mut self, host: &mut Host<'_>, now: Now) {
        let ids: Vec<GroupId> = self.transfers.receivers.keys().copied().collect();
        self.transfers.is_throttled = false;
        let moves = ids.iter().filter(|id| self.purpose_of(host, **id) != Purpose::Redundancy).count();
        let response_bytes_max = host.storage.moves().fetching.response_bytes(moves);
        for id in ids {
            let Some(replica) = host.replicas.get(&id) else {
                self.transfers.receivers.remove(&id);
                continue;
            };
            let moving = is_moving_here(host.cluster.image(), replica)
                .then(|| Move { follower: self.follower_for_move(host, replica), response_bytes_max });
            let is_throttled = host.storage.moves().fetching.ready_at() > now.monotonic && moving.is_some();
            self.transfers.is_throttled |= is_throttled;
            // Wait while the disk is full: each response adds a WAL record, and the reserve is for votes and deletions.
            let is_disk_full = host.replicas.wal().is_full() && !host.replicas.wal().takes_appends(0);
            let must_wait = is_throttled || is_disk_full || host.storage.is_memory_full();
            let local =
                LocalReplica { moving, ..local(replica, self.source(host.network, now.monotonic, replica), must_wait) };
            if self.transfers.switching.contains_key(&id) {
                continue;
            }
            let receiver = self.transfers.receivers.get_mut(&id).expect("the group is receiving a snapshot");
            match receiver.status(now.monotonic, &local) {
                TransferStatus::UnderWay => {}
                TransferStatus::Complete => self.try_switch(host, now, id),
                TransferStatus::Reported => {
                    self.transfers.receivers.remove(&id);
                    continue;
                }
                status @ (TransferStatus::Unneeded | TransferStatus::Stuck) => {
                    sometimes!(TransferAbandoned);
                    info!(host.logger, "a snapshot transfer was abandoned"; "group" => id.0, "why" => ?status,
                        "at" => receiver.describe(), "log" => ?local.log, "room" => local.room,
                        "from" => ?local.source);
                    let receiver = self.transfers.receivers.remove(&id).expect("the group is receiving a snapshot");
                    if let Some(source) = local.source {
                        let request = receiver.give_up(source, &mut self.transfers.last_request);
                        // If this message is lost, the leader's timeout has the same effect.
                        self.send_snapshot_request(host, now, &request);
                    }
                    continue;
                }
            }
            let Transfers { receivers, last_request, .. } = &mut self.transfers;
            let receiver = receivers.get_mut(&id).expect("the group is receiving a snapshot");
            if let Some(request) = receiver.poll(now.monotonic, &local, last_request)
                && !self.send_snapshot_request(host, now, &request)
                && let Some(receiver) = self.transfers.receivers.get_mut(&id)
            {
                receiver.not_sent(now.monotonic);
            }
        }
        self.start_waiting(host, now);
    }

    /// The replica to fetch from, normally the leader. If there is no leader, a replica that lost an entry tries the
    /// other members in turn: it may be the only electable replica, but cannot lead until it is repaired.
    fn source(&self, network: &Network, now: Monotonic, replica: &Replica) -> Option<ReplicaId> {
        let own = replica.group.replica();
        if let Some(leader) = replica.group.leader() {
            return Some(leader).filter(|leader| *leader != own && replica.group.may_fetch_from_leader());
        }
        replica.group.first_faulty()?;
        let is_up = |member: &ReplicaId| replica.node_of(*member).is_some_and(|node| network.is_up(node));
        let members = replica.group.membership().members();
        let others: Vec<ReplicaId> = members.into_iter().filter(|member| *member != own).filter(is_up).collect();
        let turn = usize::try_from(now.0 / SOURCE_TURN.as_nanos() as u64).expect("the uptime in seconds fits a usize");
        others.get(turn.checked_rem(others.len())?).copied()
    }

    /// The in-sync follower to copy from during a move, in this node's rack if possible. `None` means the leader: no
    /// follower is in sync, or only the leader is in this rack.
    fn follower_for_move(&self, host: &Host<'_>, replica: &Replica) -> Option<ReplicaId> {
        let id = replica.creation.group;
        let (leader, partition) = (host.cluster.leaders().leader(id)?, host.cluster.image().partition_of_group(id)?);
        let rack = |node| host.cluster.image().node(node).and_then(|node| node.rack());
        let is_far = |node| rack(node) != rack(host.config.node);
        let candidates = replica.assignment.ranked().filter(|(_, node)| {
            *node != host.config.node
                && leader.in_sync.contains(node)
                && host.network.is_up(*node)
                && partition.adding().all(|new| new != *node)
        });
        // The hash spreads the moves of different partitions over their followers.
        let rank = |(member, node): &(ReplicaId, NodeId)| {
            (is_far(*node), *node == leader.node, codec::hash(&member.0.to_be_bytes()))
        };
        candidates.min_by_key(rank).map(|(member, _)| member).filter(|member| Some(*member) != replica.group.leader())
    }

    fn send_snapshot_request(&mut self, host: &mut Host<'_>, now: Now, request: &PeerRequest) -> bool {
        let node = host.replicas.get(&request.group).and_then(|replica| replica.node_of(request.to));
        host.network.try_request(now, node, PeerMessage::SnapshotRequest, request.encode())
    }

    pub(crate) fn on_snapshot_response(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        from: NodeId,
        bytes: &Bytes,
    ) -> Decoded {
        let response = PeerResponse::decode(bytes)?;
        let id = response.group;
        let (Some(replica), Some(receiver)) = (host.replicas.get(&id), self.transfers.receivers.get_mut(&id)) else {
            return Ok(());
        };
        if replica.node_of(response.from) != Some(from) || response.to != replica.group.replica() {
            return Ok(());
        }
        let is_from_follower = replica.group.leader().is_some_and(|leader| leader != response.from);
        let local = local(replica, None, host.storage.is_memory_full());
        let action = receiver.on_response(now.monotonic, &local, response);
        if let Some(ReceiverAction::Append { origin, .. } | ReceiverAction::Begin(_, origin)) = action {
            host.replicas.record_fetched(id, origin);
        }
        let batches = match action {
            Some(ReceiverAction::Append { .. }) if rare!(BatchesRefused) => {
                receiver.reject(now.monotonic);
                return Ok(());
            }
            Some(ReceiverAction::Append { batches, .. }) => batches,
            Some(ReceiverAction::Begin(at, _)) => {
                self.begin_log(host, now, id, at);
                return Ok(());
            }
            Some(ReceiverAction::Nothing) | None => return Ok(()),
        };
        if is_moving_here(host.cluster.image(), &host.replicas[&id]) {
            if is_from_follower {
                sometimes!(MoveServedByFollower);
            }
            host.storage.moves_mut().fetching.spend(now.monotonic, batches.len());
        }
        let machine = host.replicas.machine_mut(id).expect("a snapshot's receiver is hosted here");
        let appended = host.storage.appending(machine, |machine| {
            let partition = machine.partition_mut().expect("only a partition requests record batches");
            partition.log.append_ahead(now.monotonic, &batches)
        });
        match appended {
            Ok(_) => {
                host.storage.appended(now.monotonic, id);
            }
            Err(AheadError::Damaged(damage)) => {
                error!(host.logger, "a partition's files differ from the leader's"; "group" => id.0,
                    "reason" => %damage);
                host.process.end(damage.into());
            }
            Err(error) => {
                warn!(host.logger, "transferred batches are refused"; "group" => id.0, "from" => from.0,
                    "reason" => %error);
                receiver.reject(now.monotonic);
            }
        }
        Ok(())
    }
}

/// Whether a move is adding this replica. Other transfers restore redundancy and bypass the move budget.
fn is_moving_here(image: &MetadataImage, replica: &Replica) -> bool {
    is_moving(image, replica, replica.group.replica())
}

/// The last committed index that the local log can apply without a snapshot.
fn reached(replica: &Replica) -> LogIndex {
    let commit = replica.group.commit_index();
    replica.group.first_faulty().map_or(commit, |first| commit.min(LogIndex(first.0 - 1)))
}

fn local(replica: &Replica, source: Option<ReplicaId>, must_wait: bool) -> LocalReplica {
    let log = replica.partition().map(|partition| &partition.log);
    LocalReplica {
        source,
        commit: reached(replica),
        log: log.map(|log| LogEnd { next_offset: log.next_offset(), bytes: log.bytes() }),
        has_compacted: replica.partition().is_none_or(|partition| partition.log.missing_before().is_none()),
        room: !must_wait && log.is_none_or(|log| log.unwritten_bytes() < SEGMENT_WRITE_BYTES_MAX as u64),
        moving: None,
    }
}
