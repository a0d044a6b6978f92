//! Drives the Raft groups: ticks, messages, writes, commits.

use std::{collections::BTreeSet, sync::Arc};

use slog::{debug, warn};

use super::{
    Broker, Event,
    controller_client::calls::Forwarded,
    machine::PoisonEntry,
    replica::{ProposalOrigin, Replica},
};
use crate::{
    command::CommandHeader,
    ids::{GroupId, NodeId, Offset, ReplicaId, Waiter},
    limits,
    log::{record::WalEvent, wal::ENTRY_ITEM_BYTES},
    partition::PartitionCommand,
    replication::{
        RaftEntry, RaftMessage, announces_state,
        group::{ApplyError, Committed, ReadError, ReadToken, Role, RoleChange},
        is_command, is_from_leader,
        peer::Envelope,
    },
    time::Now,
};

/// Payload handed to a state machine at once.
const APPLY_BYTES: usize = 4 << 20;

impl Broker {
    pub(super) fn tick_if_due(&mut self, now: Now) {
        if !self.schedule.tick(now.monotonic) {
            return;
        }
        self.peers.tick(now);
        let is_anxious = self.schedule.ticks().is_multiple_of(limits::ANXIOUS_HEARTBEAT_TICKS);
        let Self { schedule, replicas, peers, config, .. } = self;
        schedule.visit_active(replicas, |id, replica| {
            if replica.is_paused() {
                return false;
            }
            let own = replica.group.replica();
            let is_up = |member| {
                member == own
                    || replica.places.node_of(member).is_some_and(|node| node != config.node && peers.is_up(node))
            };
            // Every node depends on the metadata group, and one group costs little.
            if *id == GroupId::METADATA {
                replica.group.tick();
            } else {
                replica.group.tick_or_hibernate(now.monotonic, is_up);
            }
            // Whoever is down is told everything when it comes back.
            if is_anxious && replica.group.has_unacknowledged(is_up) {
                replica.group.beat();
            }
            // A leader that does not serve may have been refused what it had to propose first.
            let waits = !replica.queue.is_empty() && replica.is_serving();
            waits || replica.group.has_work() || (replica.group.is_leader() && !replica.is_serving())
        });
        self.expire_transfers(now.monotonic);
        self.run_periodic_tasks(now);
    }

    pub(super) fn take_wal_events(&mut self, now: Now) {
        let mut durable = None;
        for event in self.wal_events.drain(..) {
            match event {
                WalEvent::Placed { group, index, term, location } => {
                    if let Some(replica) = self.replicas.get_mut(&group) {
                        replica.group.placed(index, term, location);
                    }
                }
                WalEvent::Durable(write) => durable = Some(write),
                WalEvent::Full => {
                    warn!(self.logger, "the disk is full: produce requests are refused until there is room");
                    sometimes!(DiskFull);
                    self.backpressure.wal_became_full(now.monotonic);
                    // A checkpoint may make room, and is decided on before the WAL writes.
                    self.needs_another_turn = true;
                }
                WalEvent::Room => self.backpressure.wal_has_room(),
            }
        }
        let Some(write) = durable else { return };
        for group in self.schedule.take_durable(write) {
            if let Some(replica) = self.replicas.get_mut(&group) {
                replica.group.durable(write);
                self.schedule.mark(group);
            }
        }
        self.finish_switches(now, write);
        self.with_logs(|logs, host| logs.finish_trims(host, write));
    }

    pub(super) fn advance_groups(&mut self, now: Now) {
        let unapplied = self.replicas.values().map(|replica| replica.group.unapplied_bytes());
        self.backpressure.begin_proposing(self.wal.fill(), unapplied);
        while planted!(OrderOfHashes) && self.schedule.has_marked() {
            let groups: std::collections::HashSet<GroupId> =
                std::iter::from_fn(|| self.schedule.next_marked()).collect();
            groups.into_iter().for_each(|group| self.advance_group(now, group));
        }
        while let Some(group) = self.schedule.next_marked() {
            self.advance_group(now, group);
        }
        self.backpressure.appends_written();
    }

    fn advance_group(&mut self, now: Now, id: GroupId) {
        self.schedule.activate(id);
        if self.replicas.get(&id).is_some_and(|replica| replica.is_paused()) {
            return;
        }
        self.promote_if_caught_up(now, id);
        let mut out = std::mem::take(&mut self.group_output);
        // Every pass may make another necessary: an entry that is applied frees budget for proposals.
        for pass in 0.. {
            let Some(replica) = self.replicas.get(&id).filter(|replica| !replica.is_paused()) else { break };
            let proposes = replica.is_serving() && !replica.queue.is_empty();
            let lacks_room = proposes && (self.has_full_disk() || !self.majority_has_room(replica));
            // What would be cut off there, again and again, is not sent while others have room for it.
            let spares = replica.creation.topic.is_some() && self.majority_has_room(replica);
            let spared = if spares { self.full_nodes() } else { BTreeSet::new() };
            let wall = if proposes { self.wall(now) } else { now.wall };
            let topic = self.image.topic_of_group(id).filter(|_| proposes).map(|(topic, _)| Arc::clone(topic));
            let level = self.entry_level();
            let replica = self.replicas.get_mut(&id).expect("it was just looked at");
            if proposes {
                let before = replica.group.unapplied_bytes();
                let allowed = self.backpressure.group_budget(self.wal.fill(), self.wal.room_bytes(), before);
                if lacks_room {
                    replica.refuse_batches();
                }
                replica.propose_queued(wall, level, allowed, topic.as_deref());
                self.backpressure.proposed(replica.group.unapplied_bytes().saturating_sub(before));
            }
            replica.group.poll(&mut out);
            if pass > 0 && out.is_empty() {
                break;
            }
            for write in out.writes.drain(..) {
                let number = self.wal.append(write.records);
                self.checkpoints.changed = true;
                replica.group.wrote(write.number, number);
                self.schedule.await_write(number, id);
            }
            let mut announced = Vec::new();
            for mut message in out.messages.drain(..) {
                let to = ReplicaId(message.to);
                if announces_state(&message) {
                    announced.push(to);
                }
                // A replica without a node is gone with its disk.
                let Some(node) = replica.node_of(to) else { continue };
                if spared.contains(&node)
                    && let Some(first) = first_with_data(replica, &message)
                {
                    message.entries.truncate(first);
                }
                let envelope = Envelope { group: id, from: replica.group.replica(), to };
                if self.peers.send_raft(now, node, envelope, message).is_err() {
                    replica.group.unreachable(to);
                }
            }
            let fetches: Vec<_> = out.fetches.drain(..).collect();
            let reads_ready: Vec<_> = out.reads_ready.drain(..).collect();
            let reads_failed: Vec<_> = out.reads_failed.drain(..).collect();
            let role = out.role.take();
            let snapshots_wanted: Vec<_> = out.snapshots_wanted.drain(..).collect();
            let offer = out.snapshot_offer.take();
            let memberships: Vec<_> = out.memberships.drain(..).collect();
            out.clear();
            for to in announced {
                self.state_announced(now.monotonic, id, to);
            }
            for to in snapshots_wanted {
                self.announce_state(id, to);
            }
            if let Some(offer) = offer {
                self.transfer_announced(now, id, &offer);
            }
            for fetch in fetches {
                self.with_logs(|logs, host| logs.read_entries(host, id, fetch));
            }
            if let Some(change) = role {
                self.role_changed(now, id, change);
            }
            for change in memberships {
                self.membership_applied(id, &change);
            }
            self.apply_committed(now, id);
            self.start_serving(now, id);
            for (token, _) in reads_ready {
                self.confirmed(id, token);
            }
            for token in reads_failed {
                self.confirm_failed(id, token);
            }
        }
        out.clear();
        self.group_output = out;
        self.fail_lost_proposals(id);
        self.report_proposed(id);
    }

    fn apply_committed(&mut self, now: Now, id: GroupId) {
        loop {
            let Some(replica) = self.replicas.get_mut(&id) else { return };
            if self.logs.pauses_apply() && replica.partition().is_some() {
                self.schedule.pause_apply(id);
                return;
            }
            match replica.group.next_committed(APPLY_BYTES) {
                Ok(Committed::Entries(entries)) => {
                    let mut last = None;
                    let mut poisonous = None;
                    for entry in &entries {
                        match self.apply(now, id, entry) {
                            Ok(()) => last = Some(entry.index),
                            Err(found) => {
                                poisonous = Some(found);
                                break;
                            }
                        }
                    }
                    let Some(replica) = self.replicas.get_mut(&id) else { return };
                    if let Some(last) = last {
                        replica.group.applied_to(last);
                    }
                    if let Some(poisonous) = &poisonous
                        && planted!(PoisonSkipped)
                    {
                        replica.group.applied_to(poisonous.index);
                        continue;
                    }
                    if let Some(poisonous) = poisonous {
                        return self.quarantine(now, id, &poisonous, false);
                    }
                }
                Ok(Committed::Reading | Committed::None) => return,
                Err(ApplyError::Header { index, error }) => {
                    let term = replica.group.log().log_term(index);
                    let poisonous = PoisonEntry { index, term, what: error.to_string() };
                    return self.quarantine(now, id, &poisonous, true);
                }
            }
        }
    }

    /// A new leader serves once its own first entry, and so everything before it, is applied.
    fn start_serving(&mut self, now: Now, id: GroupId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let has_applied = replica.group.applied_is_current_term();
        let has_applied = has_applied || planted!(ServesBeforeFirstEntry);
        if replica.group.is_leader() && !replica.is_serving() && has_applied {
            let ready = self.prepare_leader(now, id);
            if ready && let Some(replica) = self.replicas.get_mut(&id) {
                replica.served_term = Some(replica.group.term());
                self.inherit_transactions(id);
                self.schedule.mark(id);
                self.announce_leader(now, id);
                self.waits.wake(id);
                self.begin_coordinating(now, id);
            }
        }
    }

    pub(super) fn role_changed(&mut self, now: Now, id: GroupId, change: RoleChange) {
        debug!(self.logger, "role changed"; "group" => id.0, "term" => change.term.0, "role" => ?change.role, "leader" => change.leader.map(|leader| leader.0));
        let replica = self.replicas.get_mut(&id).expect("its own poll reported this");
        replica.served_term = None;
        replica.handing_over = false;
        replica.refused_batches = Default::default();
        replica.configured = None;
        replica.preferred_since = None;
        replica.preferred_offers = 0;
        let leads = change.role == Role::Leader;
        if leads {
            let since_beat = (self.schedule.ticks() + id.0 / limits::HEARTBEAT_GROUPS) % limits::HEARTBEAT_TICKS as u64;
            replica.group.beat_earlier_by(usize::try_from(since_beat).expect("it is below a small constant"));
        } else {
            self.transfers.stop_sending(id);
        }
        replica.led_since = leads.then_some(now.monotonic);
        let leader = change.leader.and_then(|leader| replica.node_of(leader));
        self.waits.wake(id);
        self.tell_coordinators(|runtime| runtime.resign(id));
        self.follow_leader(now, id, leader, leads);
    }

    /// Tells everybody whose command cannot be decided in this term any more.
    fn fail_lost_proposals(&mut self, id: GroupId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        for (owner, never_proposed) in replica.take_failed() {
            self.fail_proposal(owner, never_proposed);
        }
    }

    pub(super) fn fail_proposal(&mut self, owner: ProposalOrigin, never_proposed: bool) {
        let result = if never_proposed { Forwarded::NotProposed } else { Forwarded::Lost };
        match owner {
            ProposalOrigin::Nobody => {}
            // Retriable either way; an idempotent producer repeats the batch without writing it twice.
            ProposalOrigin::Produce(waiter) => self.waits.notify(
                waiter.request,
                Event::Appended {
                    part: waiter.part,
                    outcome: Err(kauri_protocol::error::ErrorCode::NotLeaderOrFollower),
                },
            ),

            ProposalOrigin::Call(call) => self.controller_client.on_result(call, result, self.image.version()),
            ProposalOrigin::Liveness(_) if planted!(LivenessProposedOnce) => {}
            ProposalOrigin::Liveness(node) => self.liveness_settled(node),
            ProposalOrigin::Coordinator(ticket) => self.tell_coordinators(|runtime| runtime.fail(ticket)),
            ProposalOrigin::Marker { node, call } => {
                self.transactions.respond(node, call, Err(kauri_protocol::ErrorCode::NotLeaderOrFollower));
            }
            ProposalOrigin::Forwarded { node, call } => self.controller.respond(node, call, result),
        }
    }

    /// Asks a majority whether this node still leads; the waiter gets the high watermark of then or later.
    pub(crate) fn confirm(&mut self, group: GroupId, waiter: Waiter) -> Result<(), kauri_protocol::error::ErrorCode> {
        use kauri_protocol::error::ErrorCode;
        let replica = self.replicas.get_mut(&group).ok_or(ErrorCode::NotLeaderOrFollower)?;
        if planted!(StaleLeaderAnswers)
            && let Some(partition) = replica.partition()
        {
            let result = Ok(partition.state.next_offset());
            self.waits.notify(waiter.request, Event::Confirmed { part: waiter.part, result });
            return Ok(());
        }
        if planted!(StaleCoordinatorAnswers) && replica.machine.coordinator().is_some() {
            self.waits.notify(waiter.request, Event::Confirmed { part: waiter.part, result: Ok(Offset(0)) });
            return Ok(());
        }
        self.last_read_token += 1;
        let token = ReadToken(self.last_read_token);
        replica.group.read_index(token).map_err(|error| match error {
            ReadError::NotLeader { .. } => ErrorCode::NotLeaderOrFollower,
            ReadError::Busy => ErrorCode::OffsetNotAvailable,
        })?;
        replica.confirming.insert(token, waiter);
        self.schedule.mark(group);
        Ok(())
    }

    fn confirmed(&mut self, id: GroupId, token: ReadToken) {
        if id == GroupId::METADATA {
            return self.finish_metadata_read(token, true);
        }
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let Some(waiter) = replica.confirming.remove(&token) else { return };
        // Consumer groups have no offsets of their own: that they are as of now is all there is to say.
        let result = Ok(replica.partition().map_or_else(Offset::default, |partition| partition.state.next_offset()));
        self.waits.notify(waiter.request, Event::Confirmed { part: waiter.part, result });
    }

    fn confirm_failed(&mut self, id: GroupId, token: ReadToken) {
        if id == GroupId::METADATA {
            return self.finish_metadata_read(token, false);
        }
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let Some(waiter) = replica.confirming.remove(&token) else { return };
        let result = Err(kauri_protocol::error::ErrorCode::NotLeaderOrFollower);
        self.waits.notify(waiter.request, Event::Confirmed { part: waiter.part, result });
    }

    /// A message of another node's replica.
    pub(super) fn step(&mut self, from: NodeId, envelope: Envelope, mut message: RaftMessage) {
        let Some(replica) = self.replicas.get_mut(&envelope.group) else {
            if !self.image.is_deleted(envelope.group) && !self.creations.was_destroyed(envelope.group, envelope.to) {
                self.early_votes.keep(from, envelope, message);
            }
            return;
        };
        let known = envelope.to == replica.group.replica() && replica.node_of(envelope.from) == Some(from);
        if !known {
            return;
        }
        if replica.is_paused() {
            return;
        }
        if self.identity.has_previous_files && is_from_leader(&message) {
            self.leftovers.remove_group(envelope.group);
        }
        // What room there is on a full disk is for votes, members and deletions. And what is not applied, or not in a segment,
        // stays in memory.
        let in_memory = 4 * self.config.resources.entry_cache_bytes;
        let is_crowded = self.logs.is_memory_full()
            && (self.backpressure.entry_bytes() > in_memory || self.logs.tails().is_full_beyond(in_memory));
        let Some(replica) = self.replicas.get_mut(&envelope.group) else { return };
        // The metadata group goes on, and so does what Raft itself appends: it is little.
        let known = replica.creation.topic.and_then(|_| replica.group.known_of(&message));
        let mut taken = None;
        for (place, entry) in message.entries.iter().enumerate().skip(known.unwrap_or_default()) {
            let has_room =
                !is_crowded && self.wal.takes_appends(self.backpressure.unwritten_appends() + entry_bytes(entry));
            if known.is_some() && !has_room && holds_data(replica, entry) {
                taken = Some(place);
                break;
            }
            self.backpressure.append_accepted(entry_bytes(entry));
        }
        let taken = taken.map(|taken| if planted!(LargeAppendRefused) { known.unwrap_or(taken) } else { taken });
        if let Some(taken) = taken {
            debug!(self.logger, "an append was cut: there is no room"; "group" => envelope.group.0,
                "memory" => is_crowded, "taken" => taken, "of" => message.entries.len());
            sometimes!(AppendDropped);
            // What does fit is taken: a leader sends all that is missing, and that may be more than there is ever room for at
            // once. It hears how far this log goes.
            message.entries.truncate(taken);
        }
        if let Err(refused) = replica.group.step(message) {
            debug!(self.logger, "a message was dropped"; "group" => envelope.group.0, "from" => from.0, "reason" => %refused);
        }
        self.schedule.mark(envelope.group);
    }

    /// A replica that somebody asked for its vote already came to be.
    pub(super) fn deliver_vote_request(&mut self, group: GroupId) {
        if let Some((from, envelope, message)) = self.early_votes.take(group) {
            self.step(from, envelope, message);
        }
    }
}

/// What an entry takes in the log.
fn entry_bytes(entry: &RaftEntry) -> u64 {
    (ENTRY_ITEM_BYTES + entry.context.len() + entry.data.len()) as u64
}

/// The first entry of a message that holds what clients sent.
fn first_with_data(replica: &Replica, message: &RaftMessage) -> Option<usize> {
    message.entries.iter().position(|entry| holds_data(replica, entry))
}

/// Whether an entry holds what clients sent. What frees room is little, and a full disk has room for it, as for changes of
/// the group's members.
fn holds_data(replica: &Replica, entry: &RaftEntry) -> bool {
    let header = CommandHeader::decode(&entry.context);
    is_command(entry)
        && (replica.partition().is_none() || !header.is_ok_and(|header| !PartitionCommand::is_batch(header.kind)))
}
