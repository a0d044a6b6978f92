//! Replacing a group by a transferred state.
//!
//! Invariant: the record of the switch is behind everything the old group wrote, and holds what a restart needs; the new
//! group comes to be when it is durable, from the same start.
//!
//! A log that begins anew is recorded in the same way: the group is replaced by itself, as it is, with an empty log.

use bytes::Bytes;
use slog::{info, warn};

use crate::{
    broker::{Broker, Machine, State, checkpoint::encode_image, quarantine::Transferred},
    ids::{GroupId, ReplicaId, WriteNumber},
    io::Exit,
    limits::{PARTITION_BYTES_MAX, SEGMENT_FLUSH_BYTES},
    log::{
        checkpoint::{GroupSection, MachineImage},
        record::WalRecord,
    },
    replication::{
        group::{Group, GroupStart, SnapshotPosition},
        transfer::{message::LogEnd, receiver::Complete},
    },
    rng::Stream,
    time::Now,
};

/// A state whose record is on its way to the disk.
#[derive(Debug)]
pub(super) struct Switching {
    write: WriteNumber,
    position: SnapshotPosition,
    start: GroupStart,
    state: State,
    /// As bytes.
    image: Bytes,
    /// Whom the old group followed.
    leader: Option<ReplicaId>,
    /// Or the replica's own, as it was.
    is_transferred: bool,
}

impl Broker {
    /// Appends the record of the switch once everything of the snapshot is on the disk, but for as much as the record may
    /// carry, and Raft's state allows it.
    pub(super) fn try_switch(&mut self, now: Now, id: GroupId) {
        let replica = self.replicas.get_mut(&id).expect("the caller looked it up");
        let receiver = self.transfers.receivers.get_mut(&id).expect("the caller looked it up");
        let head = receiver.head().expect("it is complete");
        let position = head.position;
        if let Some(partition) = replica.partition()
            && partition.log.unsynced_bytes() >= SEGMENT_FLUSH_BYTES as u64
        {
            // The leader's log grows meanwhile: this does not wait for its turn.
            self.logs.flush(id);
            return;
        }
        // Reads of the old log would end in the new one.
        if !replica.group.may_switch(position) || self.logs.reads().reads_entries_of(id) {
            return;
        }
        let Complete { head, image } = receiver.complete();
        let state = match State::restore(replica.creation.machine, &image) {
            Ok(state) => state,
            Err(error) => {
                warn!(self.logger, "malformed snapshot"; "group" => id.0, "reason" => %error);
                receiver.discard(now.monotonic);
                return;
            }
        };
        // A former leader may have sent more than this one has applied: the log is ahead of the new state then, too.
        if let (State::Partition(state), Some(partition)) = (&state, replica.partition_mut())
            && (!partition.log.reaches_back_to(state.log_start())
                || !partition.log.applied_to(state.next_offset(), head.end.bytes))
            && !planted!(TransferLosesLastChunk)
        {
            warn!(self.logger, "a snapshot does not match its record batches"; "group" => id.0);
            receiver.discard(now.monotonic);
            return;
        }
        let start = replica.group.switch(position, head.history, head.membership, &head.removed);
        self.append_switch(id, position, start, (state, image), true);
    }

    /// What comes next in the log of a replica is gone everywhere: it lets go of all that it has, and goes on where the others
    /// begin.
    pub(super) fn begin_log(&mut self, now: Now, id: GroupId, at: LogEnd) {
        let replica = self.replicas.get_mut(&id).expect("the caller looked it up");
        let start = replica.group.restart();
        let Machine::Partition(partition) = &mut replica.machine else { return };
        let log = &mut partition.log;
        let is_behind =
            at.next_offset > log.next_offset() && (log.bytes() + 1..PARTITION_BYTES_MAX).contains(&at.bytes);
        let Some((position, start)) =
            start.filter(|_| is_behind && log.is_at_rest() && !self.logs.reads().reads_entries_of(id))
        else {
            // It is asked for again, and told again. What is under way comes to its end meanwhile.
            self.logs.wake(id);
            self.transfers.receivers.get_mut(&id).expect("the caller looked it up").pause(now.monotonic);
            return;
        };
        sometimes!(LogBegunAnew);
        info!(self.logger, "resetting a log: other replicas have deleted the records that it lacks"; "group" => id.0,
            "from" => log.next_offset().0, "to" => at.next_offset.0);
        log.begin_at(at.next_offset, at.bytes);
        let image = encode_image(&replica.machine);
        let state = State::restore(replica.creation.machine, &image).expect("it was just encoded");
        self.logs.restarted(id);
        self.append_switch(id, position, start, (state, image), false);
    }

    /// Appends the record; the group stands still until it is durable.
    fn append_switch(
        &mut self,
        id: GroupId,
        position: SnapshotPosition,
        start: GroupStart,
        (state, image): (State, Bytes),
        is_transferred: bool,
    ) {
        let replica = self.replicas.get_mut(&id).expect("the caller looked it up");
        let log = replica.partition_mut().map(|partition| {
            let mut slices = Vec::new();
            partition.log.image().encode(&mut slices);
            slices
        });
        let section = GroupSection {
            level: state.level(),
            group: id,
            replica: start.replica,
            // Everything up to the record that holds this section is reflected: whoever reads it knows its place.
            write: WriteNumber(0),
            creation: replica.creation.encode().into(),
            term: start.hard_state.term,
            vote: start.hard_state.vote.unwrap_or(ReplicaId(0)),
            commit: position.index,
            applied: position.index,
            truncated: position.index,
            truncated_term: position.term,
            history: start.log.history(position.index).encode(),
            fetched: start.fetched,
            membership: start.membership.encode().into(),
            introduced: start.introduced.clone(),
            removed: start.removed.clone(),
            image: MachineImage::Inline(image.clone()),
            log,
            entries: Vec::new(),
            quarantine: None,
        };
        let bytes = section.encode().slices.concat();
        let leader = replica.group.leader();
        replica.suspended = true;
        let write = self.wal.append([WalRecord::Switch { group: id, replica: start.replica, state: bytes.into() }]);
        self.checkpoints.changed = true;
        let switching = Switching { write, position, start, state, image, leader, is_transferred };
        self.transfers.switching.insert(id, switching);
    }

    /// Groups whose record of the switch is on the disk come to be anew.
    pub(in crate::broker) fn finish_switches(&mut self, now: Now, durable: WriteNumber) {
        let durable = if planted!(SwitchBeforeSync) { WriteNumber(u64::MAX) } else { durable };
        let ready: Vec<GroupId> = self
            .transfers
            .switching
            .iter()
            .filter(|(_, switching)| switching.write <= durable)
            .map(|(id, _)| *id)
            .collect();
        for id in ready {
            let switching = self.transfers.switching.remove(&id).expect("its key was just listed");
            self.finish_switch(now, id, switching);
        }
    }

    fn finish_switch(&mut self, now: Now, id: GroupId, switching: Switching) {
        let Switching { position, mut start, state, image, leader, is_transferred, .. } = switching;
        let replica = self.replicas.get_mut(&id).expect("a group that is removed is not switched any more");
        // By now everything that the old log holds is placed and durable.
        start.keep_behind(replica.group.log(), replica.group.commit_index());
        let timeouts = Stream::new(self.config.seed, self.config.node, "election", id.0);
        let mut group = match Group::new(start, timeouts, &self.logger) {
            Ok(group) => group,
            Err(error) => {
                let reason = format!("the state transferred to group {id} contradicts itself: {error}");
                self.exit.get_or_insert(Exit::Refused(reason));
                return;
            }
        };
        group.inherit_confirmation(&replica.group);
        group.ignore_lease(replica.campaign.is_some());
        if let Some(leader) = leader {
            group.resume_under(leader);
        }
        if is_transferred {
            sometimes!(StateTransferred);
            info!(self.logger, "installed a snapshot"; "group" => id.0,
                "index" => position.index.0, "term" => position.term.0);
            self.transfers.received += 1;
        }
        replica.group = group;
        replica.suspended = false;
        replica.transferred = Some(Transferred { index: position.index, image, captured: None });
        replica.machine.replace_state(state);
        self.image_moved |= id == GroupId::METADATA;
        if let Some(partition) = replica.partition_mut() {
            assert!(
                partition.state.next_offset() == partition.log.applied_offset() || planted!(TransferLosesLastChunk),
                "checked before the switch"
            );
            partition.log.advance_log_start(partition.state.log_start());
        }
        if let Some(receiver) = self.transfers.receivers.get_mut(&id).filter(|_| is_transferred) {
            receiver.installed(now.monotonic, position);
        }
        self.waits.wake(id);
        if leader.is_none() {
            self.on_leader_lost(now, id, false);
        }
        self.schedule.mark(id);
    }
}
