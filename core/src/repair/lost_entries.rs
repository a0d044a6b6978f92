//! Fetches lost entry payloads from other replicas, and serves their requests for payloads.
//!
//! Connects [`crate::replication::repair`] with groups, peers, reads and the WAL. Invariant: a payload counts as
//! repaired only when its record is durable; until then the group treats it as lost.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use slog::{error, info, warn};

use super::{Host, Repair};
use crate::{
    ids::{GroupId, NodeId, ReplicaId},
    log::read::EntryRead,
    network::{Decoded, PeerMessage},
    replicas::{Replica, Replicas},
    replication::{
        group::{Copy, Damage, Payload},
        repair::{
            message::{PeerRequest, PeerResponse, Refusal, Reply},
            payload_search::{Next, PayloadSearch},
        },
    },
    storage::PendingRepairRead,
    time::{Monotonic, Now, earliest},
};

/// The most entry repair requests that a node may have in flight.
const REPAIR_REQUESTS_MAX: usize = 16;
/// Concurrent disk reads for the repair requests of other replicas.
const REPAIR_READS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct Repairs {
    /// Groups of this node that lost entries.
    searches: BTreeMap<GroupId, PayloadSearch>,
    /// Groups with an entry that no other replica has either.
    lost: BTreeSet<GroupId>,
    last_request: u64,
    responses: Vec<(NodeId, PeerResponse)>,
    /// The number of pending disk reads for responses.
    reads: usize,
    /// The number of entries repaired since the start.
    pub(crate) repaired: u64,
}

impl Repairs {
    pub(super) fn forget(&mut self, group: GroupId) {
        self.searches.remove(&group);
        self.lost.remove(&group);
    }

    /// Groups with an entry whose payload no member is known to have.
    pub(crate) fn lost(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.lost.iter().copied()
    }
}

impl Repair {
    /// Starts repairs for the replicas that start-up found with lost entries.
    pub(crate) fn start_entry_repairs(&mut self, host: &mut Host<'_>) {
        let faulty: Vec<GroupId> =
            host.replicas.iter().filter(|(_, replica)| replica.group.is_faulty()).map(|(id, _)| *id).collect();
        for id in faulty {
            let group = &host.replicas[&id].group;
            warn!(host.logger, "payloads of the write-ahead log are damaged and will be fetched from other replicas";
                "group" => id.0, "entries" => group.faulty().count(),
                "first" => group.first_faulty().map(|index| index.0));
            self.repairs.searches.insert(id, PayloadSearch::default());
        }
    }

    /// When the next repair request is due or times out.
    pub(super) fn entry_repair_deadline(&self, replicas: &Replicas) -> Option<Monotonic> {
        if self.repairs.searches.is_empty() {
            return None;
        }
        let has_room = self.may_request_more(replicas);
        let search = self.repairs.searches.iter().filter(|(id, search)| {
            let lacks = |replica: &Replica| !replica.is_paused() && replica.group.faulty().next().is_some();
            (search.is_waiting() || has_room) && replicas.get(id).is_some_and(lacks)
        });
        search.map(|(_, search)| search.next_deadline()).fold(None, earliest)
    }

    /// Whether the number of pending repair requests is below its limit.
    fn may_request_more(&self, replicas: &Replicas) -> bool {
        // Do not count paused replicas, which ignore responses.
        let runs = |id| replicas.get(id).is_some_and(|replica| !replica.is_paused());
        self.repairs.searches.iter().filter(|(id, search)| search.is_waiting() && runs(*id)).count()
            < REPAIR_REQUESTS_MAX
    }

    /// Sends due repair requests and queued responses. Called in every turn.
    pub(super) fn advance_entry_repairs(&mut self, host: &mut Host<'_>, now: Now) {
        let ids: Vec<GroupId> = self.repairs.searches.keys().copied().collect();
        for id in ids {
            self.advance_repair(host, now, id);
        }
        for (node, response) in std::mem::take(&mut self.repairs.responses) {
            let refused = PeerResponse { reply: Reply::Refused(Refusal::Busy), ..response };
            let parts = PeerResponse { reply: response.reply, ..refused.clone() }.encode();
            if !host.network.try_send_parts(now, node, PeerMessage::EntryResponse, parts) {
                // The response was not sent, so try a small refusal. If that fails too, the requester times out.
                host.network.try_send_parts(now, node, PeerMessage::EntryResponse, refused.encode());
            }
        }
    }

    fn advance_repair(&mut self, host: &mut Host<'_>, now: Now, id: GroupId) {
        // A member that cannot be reached is skipped at once, so a round may end within one turn.
        loop {
            let Some(replica) = host.replicas.get(&id).filter(|replica| replica.group.is_faulty()) else {
                if self.repairs.searches.remove(&id).is_some() {
                    info!(host.logger, "all lost entries of a replica are repaired"; "group" => id.0);
                }
                self.repairs.lost.remove(&id);
                return;
            };
            // All lost entries may already be repaired but not yet durable.
            let Some(entry) = replica.group.faulty().next().filter(|_| !replica.is_paused()) else { return };
            if !self.repairs.searches[&id].is_waiting() && !self.may_request_more(host.replicas) {
                return;
            }
            let search = self.repairs.searches.get_mut(&id).expect("the group has a payload search");
            let own = replica.group.replica();
            let others: BTreeSet<ReplicaId> =
                replica.group.membership().members().into_iter().filter(|member| *member != own).collect();
            let (group, last) = ((id, own), &mut self.repairs.last_request);
            match search.poll(now.monotonic, group, entry, &others, last) {
                Next::Wait => return,
                Next::Request(request) => {
                    let node = replica.node_of(request.to);
                    let sent = host.network.try_request(now, node, PeerMessage::EntryRequest, request.encode());
                    if !sent {
                        self.repairs.searches.get_mut(&id).expect("the group has a payload search").not_sent();
                    }
                }
                Next::Compacted => {
                    self.repairs.lost.remove(&id);
                    self.request_snapshot(host, now, id, entry.index);
                }
                Next::Lost => {
                    if self.repairs.lost.insert(id) {
                        error!(host.logger, "an entry is lost: no other replica has it, so this replica is paused";
                            "group" => id.0, "index" => entry.index.0, "term" => entry.term.0,
                            "alone" => replica.group.is_faulty_sole_voter());
                    }
                }
                Next::Unknown => {}
            }
        }
    }

    pub(crate) fn on_entry_response(&mut self, host: &mut Host<'_>, from: NodeId, bytes: &Bytes) -> Decoded {
        let response = PeerResponse::decode(bytes)?;
        let id = response.group;
        let (Some(replica), Some(search)) = (host.replicas.get(&id), self.repairs.searches.get_mut(&id)) else {
            return Ok(());
        };
        let is_for_us = replica.node_of(response.from) == Some(from) && response.to == replica.group.replica();
        if !is_for_us || replica.is_paused() {
            return Ok(());
        }
        let sender = response.from;
        let Some((entry, payload)) = search.on_response(response) else { return Ok(()) };
        if host.replicas.repair_entry(id, entry.index, entry.term, payload) {
            info!(host.logger, "an entry is repaired"; "group" => id.0, "index" => entry.index.0, "from" => sender.0);
            sometimes!(EntryRepaired);
            self.repairs.repaired += 1;
        } else {
            warn!(host.logger, "a fetched payload does not match the lost entry"; "group" => id.0,
                    "index" => entry.index.0, "from" => sender.0);
        }
        Ok(())
    }

    pub(crate) fn on_entry_request(&mut self, host: &mut Host<'_>, from: NodeId, bytes: &Bytes) -> Decoded {
        let request = PeerRequest::decode(bytes)?;
        let Some(replica) = host.replicas.get(&request.group) else { return Ok(()) };
        if replica.node_of(request.from) != Some(from) || request.to != replica.group.replica() {
            return Ok(());
        }
        let entry = request.body;
        let reply = match replica.group.copy_of(entry.index, entry.term, entry.crc) {
            _ if replica.suspended => Reply::Refused(Refusal::Busy),
            Copy::Payload(payload) => Reply::Payload(payload),
            Copy::OnDisk(_) if self.repairs.reads >= REPAIR_READS_MAX => Reply::Refused(Refusal::Busy),
            Copy::OnDisk(read) => {
                self.repairs.reads += 1;
                host.storage.read_for_peer(host.ids, read, PendingRepairRead { node: from, request });
                return Ok(());
            }
            Copy::Compacted => Reply::Refused(Refusal::Compacted),
            Copy::Faulty => Reply::Refused(Refusal::Lost),
            Copy::Absent => Reply::Refused(Refusal::Absent),
        };
        self.queue_entry_response(from, &request, reply);
        Ok(())
    }

    fn queue_entry_response(&mut self, node: NodeId, request: &PeerRequest, reply: Reply) {
        self.repairs.responses.push((node, request.respond(reply)));
    }

    /// Completes a disk read for another replica and responds to it.
    pub(crate) fn repair_read_ended(
        &mut self,
        host: &mut Host<'_>,
        read: &EntryRead,
        pending: &PendingRepairRead,
        payload: Option<Payload>,
    ) {
        self.repairs.reads -= 1;
        let reply = match payload {
            Some(payload) => Reply::Payload(payload),
            None => {
                self.entry_damaged(host, read);
                // Let the peer retry: the entry may have moved to another file meanwhile.
                Reply::Refused(Refusal::Busy)
            }
        };
        self.queue_entry_response(pending.node, &pending.request, reply);
    }

    /// Handles a local entry that failed its checksum or could not be read.
    pub(crate) fn entry_damaged(&mut self, host: &mut Host<'_>, read: &EntryRead) {
        let damage = host.replicas.mark_damaged(read);
        let file = read.location.file.name().path();
        match damage {
            Damage::Unneeded => {}
            Damage::Compacted => {
                warn!(host.logger, "an applied entry is damaged: compacting the Raft log past it"; "file" => file,
                    "offset" => read.location.offset, "group" => read.group.0, "index" => read.index.0);
                // Take a checkpoint, so that the next start does not need the entry.
                host.storage.checkpoint_soon();
            }
            Damage::Faulty => {
                warn!(host.logger, "an entry is damaged and will be fetched from another replica"; "file" => file,
                    "offset" => read.location.offset, "group" => read.group.0, "index" => read.index.0);
                self.repairs.searches.entry(read.group).or_default();
            }
        }
    }
}
