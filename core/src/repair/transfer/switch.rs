//! Installs a received snapshot by switching the group to it.
//!
//! Invariant: the switch record follows all WAL records of the old group and holds everything that a restart needs. The
//! new group is created from the same state, once the record is durable.
//!
//! A log reset is recorded in the same way: the group switches to its own current state with an empty log.

use bytes::Bytes;
use slog::{info, warn};

use crate::{
    ids::{GroupId, ReplicaId, WriteNumber},
    limits::{PARTITION_BYTES_MAX, SEGMENT_FLUSH_BYTES},
    repair::{Host, Repair},
    replicas::{Replicas, State, Transferred, encode_image},
    replication::{
        group::{GroupStart, SnapshotPosition},
        transfer::{message::LogEnd, receiver::Complete},
    },
    time::Now,
};

/// A switch whose WAL record is not durable yet.
#[derive(Debug)]
pub(super) struct Switching {
    write: WriteNumber,
    position: SnapshotPosition,
    start: GroupStart,
    state: State,
    /// The encoding of `state`.
    image: Bytes,
    /// The leader that the old group followed.
    leader: Option<ReplicaId>,
    /// True for a received snapshot; false for a log reset, which keeps the replica's own state.
    is_transferred: bool,
}

impl Repair {
    /// Appends the switch record once Raft allows it and the snapshot's unflushed batches fit into the record.
    pub(super) fn try_switch(&mut self, host: &mut Host<'_>, now: Now, id: GroupId) {
        let replica = &host.replicas[&id];
        let receiver = self.transfers.receivers.get_mut(&id).expect("the group is receiving a snapshot");
        let head = receiver.head().expect("a complete transfer has a snapshot header");
        let position = head.position;
        if let Some(partition) = replica.partition()
            && partition.log.unsynced_bytes() >= limit!(SegmentFlush, SEGMENT_FLUSH_BYTES) as u64
        {
            // Flush with priority, because the leader's log keeps growing.
            host.storage.flush(id);
            return;
        }
        // Wait for reads of the old Raft log, whose results must not reach the new one.
        if !replica.group.may_switch(position) || host.storage.reads_entries_of(id) {
            return;
        }
        if rare!(SnapshotDiscarded) {
            return receiver.discard(now.monotonic);
        }
        let Complete { head, image } = receiver.complete();
        let state = match State::restore(replica.creation.machine, &image) {
            Ok(state) => state,
            Err(error) => {
                warn!(host.logger, "malformed snapshot"; "group" => id.0, "reason" => %error);
                receiver.discard(now.monotonic);
                return;
            }
        };
        // The log may be ahead of the snapshot, if a former leader sent more than the current one has applied.
        if let (State::Partition(state), Some(partition)) = (&state, host.replicas.partition_mut(id))
            && (!partition.log.reaches_back_to(state.local_start())
                || !partition.log.applied_to(state.next_offset(), head.end.bytes))
        {
            warn!(host.logger, "a snapshot does not match its record batches"; "group" => id.0);
            receiver.discard(now.monotonic);
            return;
        }
        let start = host.replicas[&id].group.switch(position, head.history, head.membership, &head.removed);
        self.append_switch(host.replicas, id, position, start, (state, image), true);
    }

    /// Resets a partition log to start at the source's first segment, because the source has deleted earlier batches.
    pub(super) fn begin_log(&mut self, host: &mut Host<'_>, now: Now, id: GroupId, at: LogEnd) {
        let start = host.replicas[&id].group.restart();
        let Some(partition) = host.replicas.partition_mut(id) else { return };
        let log = &mut partition.log;
        let is_behind =
            at.next_offset > log.next_offset() && (log.bytes() + 1..PARTITION_BYTES_MAX).contains(&at.bytes);
        let Some((position, start)) =
            start.filter(|_| is_behind && log.is_quiescent() && !host.storage.reads_entries_of(id))
        else {
            // Pause and repeat the request, so that pending disk operations can finish.
            host.storage.wake(id);
            self.transfers.receivers.get_mut(&id).expect("the group is receiving a snapshot").pause(now.monotonic);
            return;
        };
        sometimes!(LogBegunAnew);
        info!(host.logger, "resetting a log: other replicas have deleted the records that it lacks"; "group" => id.0,
            "from" => log.next_offset().0, "to" => at.next_offset.0);
        log.begin_at(at.next_offset, at.bytes);
        let replica = &host.replicas[&id];
        let image = encode_image(&replica.machine);
        let state = State::restore(replica.creation.machine, &image).expect("a newly encoded image decodes");
        host.storage.restarted(id);
        self.append_switch(host.replicas, id, position, start, (state, image), false);
    }

    /// Appends the switch record. The group is suspended until it is durable.
    fn append_switch(
        &mut self,
        replicas: &mut Replicas,
        id: GroupId,
        position: SnapshotPosition,
        start: GroupStart,
        (state, image): (State, Bytes),
        is_transferred: bool,
    ) {
        let leader = replicas[&id].group.leader();
        let write = replicas.record_switch(id, position, &start, (&state, &image));
        let switching = Switching { write, position, start, state, image, leader, is_transferred };
        self.transfers.switching.insert(id, switching);
    }

    /// Recreates the groups whose switch record is durable.
    pub(crate) fn finish_switches(&mut self, host: &mut Host<'_>, now: Now, durable: WriteNumber) {
        let ready: Vec<GroupId> = self
            .transfers
            .switching
            .iter()
            .filter(|(_, switching)| switching.write <= durable)
            .map(|(id, _)| *id)
            .collect();
        for id in ready {
            let switching = self.transfers.switching.remove(&id).expect("the group is installing a snapshot");
            self.finish_switch(host, now, id, switching);
        }
    }

    fn finish_switch(&mut self, host: &mut Host<'_>, now: Now, id: GroupId, switching: Switching) {
        let Switching { position, start, state, image, leader, is_transferred, .. } = switching;
        let transferred = Transferred { index: position.index, image, captured: None };
        if let Err(exit) = host.replicas.switch(host.config, id, start, state, transferred, leader) {
            return host.process.end(exit);
        }
        if is_transferred {
            sometimes!(StateTransferred);
            info!(host.logger, "installed a snapshot"; "group" => id.0,
                "index" => position.index.0, "term" => position.term.0);
            self.transfers.received += 1;
        }
        if let Some(receiver) = self.transfers.receivers.get_mut(&id).filter(|_| is_transferred) {
            receiver.installed(now.monotonic, position);
        }
        host.waits.wake(id);
        if leader.is_none() {
            host.replicas.on_leader_lost(host.network, host.process, now, id, false);
        }
    }
}
