//! Drives the Raft groups: ticks, messages, writes, commits.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use slog::{debug, info};

use super::{Replicas, machine::PoisonEntry, replica::Replica};
use crate::{
    command::{CommandHeader, Entry},
    config::NodeConfig,
    ids::{AssignmentNumber, FeatureLevel, GroupId, LogIndex, NodeId, ReplicaId},
    limits,
    log::wal::ENTRY_ITEM_BYTES,
    metadata::MetadataImage,
    network::Network,
    partition::PartitionCommand,
    process::Process,
    replication::{
        RaftEntry, RaftMessage, announces_state,
        group::{
            ApplyError, Committed, Group, GroupOutput, MembershipApplied, MembershipStep, Payload, Role, RoleChange,
        },
        is_command, is_from_leader,
        peer::Envelope,
    },
    time::{Monotonic, Now},
};

/// Ticks between heartbeats while a follower has unacknowledged entries, because a message may have been lost.
const UNACKNOWLEDGED_HEARTBEAT_TICKS: u64 = 3;
/// This many groups with adjacent ids send heartbeats in one tick, to share frames. More would make a turn too long.
const HEARTBEAT_GROUPS: u64 = 64;
/// The most payload bytes handed to a state machine at once.
const APPLY_BYTES: usize = 4 << 20;
/// Entries that every member has may fill one in this many parts of the cache. Only a new leader would need them.
const REPLICATED_CACHE_DIVISOR: usize = 16;

impl Replicas {
    /// Returns whether the groups have ticked.
    pub(crate) fn tick_if_due(&mut self, network: &mut Network, now: Now) -> bool {
        if !self.schedule.tick(now.monotonic) {
            return false;
        }
        network.peers_mut().tick(now);
        let is_retry_tick = self.schedule.ticks().is_multiple_of(UNACKNOWLEDGED_HEARTBEAT_TICKS);
        self.schedule.visit_active(&mut self.replicas, |id, replica| {
            if replica.is_paused() {
                return false;
            }
            let own = replica.group.replica();
            let is_up = |member| {
                member == own
                    || replica.assignment.node_of(member).is_some_and(|node| node != self.node && network.is_up(node))
            };
            // The metadata group never hibernates: every node depends on it, and one group costs little.
            if *id == GroupId::METADATA {
                replica.group.tick();
            } else {
                replica.group.tick_or_hibernate(now.monotonic, is_up);
            }
            // Only live members need the extra heartbeat; the others catch up when they reconnect.
            if is_retry_tick && replica.group.has_unacknowledged(is_up) {
                replica.group.send_heartbeats();
            }
            // Also visit a leader that does not serve yet: its initial proposal may have been refused.
            let waits = !replica.queue.is_empty() && replica.is_serving();
            waits || replica.group.has_work() || (replica.group.is_leader() && !replica.is_serving())
        });
        true
    }

    /// Handles a peer's Raft message. Returns whether a leader sent it. `is_crowded` means that batch memory is full.
    pub(crate) fn step(
        &mut self,
        image: &MetadataImage,
        from: NodeId,
        envelope: Envelope,
        mut message: RaftMessage,
        is_crowded: bool,
    ) -> bool {
        let Some(replica) = self.replicas.get_mut(&envelope.group) else {
            if !image.is_deleted(envelope.group) && !self.was_destroyed(envelope.group, envelope.to) {
                self.early_votes.keep(from, envelope, message);
            }
            return false;
        };
        let known = envelope.to == replica.group.replica() && replica.node_of(envelope.from) == Some(from);
        if !known || replica.is_paused() {
            return false;
        }
        let is_from_leader = is_from_leader(&message);
        // Drop client data when disk or memory is full: the remaining space is for votes, membership changes and
        // deletions. Metadata entries and Raft's own entries are small and always accepted.
        let known = replica.creation.topic.and_then(|_| replica.group.matching_entries(&message));
        let mut taken = None;
        for (position, entry) in message.entries.iter().enumerate().skip(known.unwrap_or_default()) {
            let has_room =
                !is_crowded && self.wal.takes_appends(self.backpressure.unwritten_appends() + entry_bytes(entry));
            if known.is_some() && !has_room && holds_data(replica, entry) {
                taken = Some(position);
                break;
            }
            self.backpressure.append_accepted(entry_bytes(entry));
        }
        if let Some(taken) = taken {
            debug!(self.logger, "an append was cut: there is no room"; "group" => envelope.group.0,
                "memory" => is_crowded, "taken" => taken, "of" => message.entries.len());
            sometimes!(AppendDropped);
            // Accept the entries that fit, as the whole message may never fit. The response says where the log now
            // ends.
            message.entries.truncate(taken);
        }
        if let Err(refused) = replica.group.step(message) {
            debug!(self.logger, "a message was dropped"; "group" => envelope.group.0, "from" => from.0, "reason" => %refused);
        }
        self.schedule.mark(envelope.group);
        is_from_leader
    }

    pub(crate) fn on_role_change(
        &mut self,
        network: &Network,
        process: &Process,
        now: Now,
        id: GroupId,
        change: RoleChange,
    ) {
        debug!(self.logger, "role changed"; "group" => id.0, "term" => change.term.0, "role" => ?change.role, "leader" => change.leader.map(|leader| leader.0));
        let replica = self.replicas.get_mut(&id).expect("a group that changes leader is hosted here");
        replica.served_term = None;
        replica.refused_batches = Default::default();
        replica.configured = None;
        let leads = change.role == Role::Leader;
        if leads {
            let since_beat = (self.schedule.ticks() + id.0 / HEARTBEAT_GROUPS) % limits::HEARTBEAT_TICKS as u64;
            replica
                .group
                .advance_heartbeat_timer(usize::try_from(since_beat).expect("the value is below HEARTBEAT_TICKS"));
        }
        replica.led_since = leads.then_some(now.monotonic);
        let leader = change.leader.and_then(|leader| replica.node_of(leader));
        self.track_leader(network, process, now, id, leader, leads);
    }

    /// Updates the proposal budget. Called before the scheduled groups are advanced.
    pub(crate) fn begin_round(&mut self) {
        let unapplied = self.replicas.values().map(|replica| replica.group.unapplied_bytes());
        self.backpressure.begin_proposing(self.wal.fill(), unapplied);
    }

    /// Called after all scheduled groups were advanced.
    pub(crate) fn end_round(&mut self) {
        self.backpressure.appends_written();
    }

    /// Lets the group tick again. Returns false if it is paused.
    pub(crate) fn activate(&mut self, id: GroupId) -> bool {
        self.schedule.activate(id);
        !self.replicas.get(&id).is_some_and(Replica::is_paused)
    }

    /// Schedules the group to be advanced in this turn, after an event that its leader was waiting for.
    pub(crate) fn revisit(&mut self, id: GroupId) {
        self.schedule.mark(id);
    }

    /// Proposes the group's queue, appends its writes and sends its messages. The rest of its output stays in `out`.
    /// Returns the members that were offered a snapshot, or `None` if the group has no more work.
    pub(crate) fn poll_group(
        &mut self,
        image: &MetadataImage,
        network: &mut Network,
        now: Now,
        level: FeatureLevel,
        (id, pass): (GroupId, usize),
        out: &mut GroupOutput,
    ) -> Option<Vec<ReplicaId>> {
        let replica = self.replicas.get(&id).filter(|replica| !replica.is_paused())?;
        let proposes = replica.is_serving() && !replica.queue.is_empty() && !self.are_proposals_paused;
        let lacks_room = proposes && (self.has_full_disk() || !self.majority_has_room(network, replica));
        // While a majority has disk space, send no client data to nodes with full disks: they would only drop it.
        let spares = replica.creation.topic.is_some() && self.majority_has_room(network, replica);
        let spared = if spares { self.full_nodes() } else { BTreeSet::new() };
        let wall = if proposes { network.wall(now) } else { now.wall };
        let topic = if proposes { image.topic_of_group(id).map(|(topic, _)| Arc::clone(topic)) } else { None };
        let replica = self.replicas.get_mut(&id).expect("a polled group is hosted here");
        if proposes {
            let before = replica.group.unapplied_bytes();
            let allowed = self.backpressure.group_budget(self.wal.fill(), self.wal.room_bytes(), before);
            if lacks_room {
                replica.refuse_batches();
            }
            replica.propose_queued(wall, level, allowed, topic.as_deref());
            self.backpressure.proposed(replica.group.unapplied_bytes().saturating_sub(before));
        }
        replica.group.poll(out);
        if pass > 0 && out.is_empty() {
            return None;
        }
        for write in out.writes.drain(..) {
            let number = self.wal.append(write.records);
            self.has_changes = true;
            replica.group.wrote(write.number, number);
            self.schedule.await_write(number, id);
        }
        let mut announced = Vec::new();
        for mut message in out.messages.drain(..) {
            let to = ReplicaId(message.to);
            if announces_state(&message) {
                announced.push(to);
            }
            // Skip a replica that maps to no node: it was lost with its disk.
            let Some(node) = replica.node_of(to) else { continue };
            if spared.contains(&node)
                && let Some(first) = first_with_data(replica, &message)
            {
                message.entries.truncate(first);
            }
            let envelope = Envelope { group: id, from: replica.group.replica(), to };
            if network.peers_mut().send_raft(now, node, envelope, message).is_err() {
                replica.group.unreachable(to);
            }
        }
        Some(announced)
    }

    /// Returns the committed entries that can be applied now; call [`Self::applied_to`] after applying them. With
    /// `pauses_partitions`, a topic partition gets no entries until [`Self::resume_apply`].
    pub(crate) fn next_committed(&mut self, id: GroupId, pauses_partitions: bool) -> Result<Vec<Entry>, PoisonEntry> {
        let Some(replica) = self.replicas.get_mut(&id) else { return Ok(Vec::new()) };
        if replica.partition().is_some() && (pauses_partitions || self.schedule.is_apply_paused(id)) {
            self.schedule.pause_apply(id);
            return Ok(Vec::new());
        }
        match replica.group.next_committed(limit!(Apply, APPLY_BYTES)) {
            Ok(Committed::Entries(entries)) => Ok(entries),
            Ok(Committed::Reading | Committed::None) => Ok(Vec::new()),
            Err(ApplyError::Header { index, error }) => {
                Err(PoisonEntry { index, term: replica.group.log().log_term(index), what: error.to_string() })
            }
        }
    }

    pub(crate) fn applied_to(&mut self, id: GroupId, index: LogIndex) {
        self.replicas.get_mut(&id).expect("a group that applies entries is hosted here").group.applied_to(index);
        self.image_changed |= id == GroupId::METADATA;
    }

    pub(crate) fn on_entries_read(&mut self, id: GroupId, first: LogIndex, payloads: Vec<Option<Payload>>) {
        self.change(id, |group| group.fetched_partly(first, payloads));
    }

    /// Starts a planned transfer. A partition with share groups is drained first: see [`Self::take_wanted_transfers`].
    /// Returns false if this replica does not lead, or `to` is not another voter.
    pub(crate) fn transfer_leader(&mut self, id: GroupId, to: ReplicaId) -> bool {
        let Some(replica) = self.replicas.get(&id) else { return false };
        let has_shares = replica.partition().is_some_and(|partition| !partition.state.shares().is_empty());
        if has_shares
            && replica.is_serving()
            && to != replica.group.replica()
            && replica.group.membership().is_voter(to)
        {
            self.wanted_transfers.insert(id, to);
            self.schedule.mark(id);
            return true;
        }
        self.transfer_drained(id, to)
    }

    /// The transfers that were asked for since the last call. The caller ends each with [`Self::transfer_drained`].
    pub(crate) fn take_wanted_transfers(&mut self) -> BTreeMap<GroupId, ReplicaId> {
        std::mem::take(&mut self.wanted_transfers)
    }

    pub(crate) fn transfer_drained(&mut self, id: GroupId, to: ReplicaId) -> bool {
        self.change(id, |group| group.transfer_leader(to).is_ok()) == Some(true)
    }

    /// Steps down in favour of a replica with a shorter log, and does not campaign before `until`.
    pub(crate) fn yield_to(&mut self, id: GroupId, successor: ReplicaId, until: Monotonic) {
        self.replicas.get_mut(&id).expect("a led group is hosted here").campaigns_from = until;
        self.change(id, |group| group.yield_to(successor));
    }

    pub(crate) fn step_down(&mut self, id: GroupId) {
        self.change(id, Group::step_down);
    }

    pub(crate) fn send_heartbeat(&mut self, id: GroupId) {
        self.change(id, Group::send_heartbeats);
    }

    pub(crate) fn send_commits_at_once(&mut self, id: GroupId, at_once: bool) {
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.group.send_commits_at_once(at_once);
        }
    }

    /// Proposes a membership change. Returns false during a leader transfer; the next periodic run retries.
    pub(crate) fn propose_change(&mut self, id: GroupId, steps: &[MembershipStep], number: AssignmentNumber) -> bool {
        let group = &mut self.replicas.get_mut(&id).expect("a led group is hosted here").group;
        let result = group.propose_membership(steps, number);
        match result {
            Ok((_, index)) => {
                info!(self.logger, "proposed a membership change"; "group" => id.0, "index" => index.0, "steps" => ?steps);
                self.schedule.mark(id);
            }
            Err(error) => debug!(self.logger, "a change of members has to wait"; "group" => id.0, "reason" => %error),
        }
        result.is_ok()
    }

    /// Handles a membership change that this replica has applied.
    pub(crate) fn membership_applied(&mut self, id: GroupId, change: &MembershipApplied) {
        info!(self.logger, "the members of a group changed"; "group" => id.0, "index" => change.index.0,
            "voters" => ?change.membership.voters.iter().map(|id| id.0).collect::<Vec<_>>(),
            "learners" => ?change.membership.learners.iter().map(|id| id.0).collect::<Vec<_>>());
        self.has_changes = true;
        self.membership_changes += 1;
    }

    /// Evicts at least `beyond` bytes of cached Raft entries, and enough for all groups to fit into the budget. Entries
    /// that no member lacks may use only a part of the budget.
    pub(crate) fn evict_entries(&mut self, config: &NodeConfig, beyond: usize) {
        let cached: usize = self.replicas.values().map(|replica| replica.group.cached_bytes()).sum();
        self.backpressure.set_entry_bytes(cached);
        let budget = config.resources.entry_cache_bytes;
        let excess = cached.saturating_sub(budget).max(beyond.min(cached));
        let freed =
            self.evict(cached.saturating_sub(budget / REPLICATED_CACHE_DIVISOR).max(excess), Group::evict_replicated);
        self.evict(excess.saturating_sub(freed), Group::evict);
    }

    /// Evicts from the largest caches first, until `bytes` are freed. Returns how many were.
    fn evict(&mut self, bytes: usize, evict: fn(&mut Group, usize) -> usize) -> usize {
        if bytes == 0 {
            return 0;
        }
        let mut groups: Vec<&mut Group> = self.replicas.values_mut().map(|replica| &mut replica.group).collect();
        groups.sort_by_cached_key(|group| Reverse(group.cached_bytes()));
        groups
            .into_iter()
            .fold(0, |freed, group| if freed < bytes { freed + evict(group, bytes - freed) } else { freed })
    }

    /// Evicts all of a group's durable entries from memory.
    #[cfg(feature = "simulation")]
    pub fn evict_all(&mut self, id: GroupId) {
        self.replicas.get_mut(&id).expect("the group is on this node").group.evict(usize::MAX);
    }

    /// Proposes a command that only a newer build understands.
    #[cfg(feature = "simulation")]
    pub fn propose_newer(&mut self, id: GroupId) {
        let group = &mut self.replicas.get_mut(&id).expect("the group is on this node").group;
        let (level, origin) = (FeatureLevel(FeatureLevel::ARTIFICIAL.0 + 1), group.replica());
        let header = CommandHeader { kind: 200, level, origin, ..CommandHeader::default() };
        group.propose(vec![(header.encode(), bytes::Bytes::from_static(b"newer"))]).expect("this replica leads");
        self.schedule.mark(id);
    }

    /// Discards all applied entries from the group's Raft log, as if a checkpoint had released them.
    #[cfg(feature = "simulation")]
    pub fn compact_group(&mut self, id: GroupId) {
        let replica = self.replicas.get_mut(&id).expect("the group is on this node");
        let applied = replica.group.applied();
        replica.group.compact(applied);
    }
}

/// The size of an entry in the WAL.
fn entry_bytes(entry: &RaftEntry) -> u64 {
    (ENTRY_ITEM_BYTES + entry.context.len() + entry.data.len()) as u64
}

/// The position of the first entry with client data in a message.
fn first_with_data(replica: &Replica, message: &RaftMessage) -> Option<usize> {
    message.entries.iter().position(|entry| holds_data(replica, entry))
}

/// Whether an entry holds client data. Deletions and membership changes are small, and accepted even on a full disk.
fn holds_data(replica: &Replica, entry: &RaftEntry) -> bool {
    let header = CommandHeader::decode(&entry.context);
    let is_small = header.is_ok_and(|header| !PartitionCommand::is_batch(header.kind));
    is_command(entry) && !entry.data.is_empty() && (replica.partition().is_none() || !is_small)
}
