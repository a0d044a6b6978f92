//! The changes to a Raft group that repairs need: lost entries, snapshots, quarantine and divergence.
//!
//! [`crate::repair`] decides on them. Invariant: a group is suspended while its state is being replaced.

use bytes::Bytes;
use slog::{debug, error};

use super::{
    Replicas,
    machine::{PoisonEntry, State},
    replica::Replica,
};
use crate::{
    config::NodeConfig,
    ids::{CheckpointNumber, GroupId, LogIndex, Offset, ReplicaId, Term, WriteNumber},
    io::Exit,
    log::{
        checkpoint::{GroupSection, MachineImage, Quarantine},
        read::EntryRead,
        record::{BatchOrigin, EntryFile, WalRecord},
    },
    replication::{
        group::{Damage, Group, GroupStart, Payload, RoleChange, SnapshotOutcome, SnapshotPosition},
        transfer::{
            message::{Announcement, LogEnd},
            sender::Ended,
        },
    },
    rng::Rng,
};

/// A replica's quarantine: the replica stays paused just before an entry that it cannot apply.
#[derive(Clone, Debug)]
pub(crate) struct QuarantineState {
    pub(crate) index: LogIndex,
    /// The build that could not apply the entry.
    pub(crate) build: Bytes,
    /// Set if the entry failed during this process's start-up replay and the WAL has no quarantine record yet.
    pub(crate) found: Option<ReplayFailure>,
}

/// An apply failure found during replay.
#[derive(Clone, Debug)]
pub(crate) struct ReplayFailure {
    pub(crate) poisonous: PoisonEntry,
    /// The command never reached the state machine, so the state is still valid.
    pub(crate) is_intact: bool,
}

impl QuarantineState {
    pub(crate) fn quarantine(&self) -> Quarantine {
        Quarantine { index: self.index, build: self.build.clone() }
    }
}

/// The state machine image of a received snapshot.
#[derive(Clone, Debug)]
pub(crate) struct Transferred {
    /// The last index that the image includes.
    pub(crate) index: LogIndex,
    pub(crate) image: Bytes,
    /// The last checkpoint that has captured the group since the snapshot.
    pub(crate) captured: Option<CheckpointNumber>,
}

impl Replicas {
    /// Tells Raft how a snapshot transfer to a member has ended.
    pub(crate) fn report_snapshot(&mut self, id: GroupId, to: ReplicaId, ended: Ended) {
        self.change(id, |group| match ended {
            Ended::Installed(position) => group.installed(to, position),
            Ended::Failed => group.report_snapshot(to, SnapshotOutcome::Failed),
        });
    }

    /// Marks an entry as damaged after a failed read.
    pub(crate) fn mark_damaged(&mut self, read: &EntryRead) -> Damage {
        if let EntryFile::Wal(file) = read.location.file {
            self.wal.avoid(file);
        }
        let damage = self.replicas.get_mut(&read.group).map_or(Damage::Unneeded, |replica| replica.group.damaged(read));
        if !matches!(damage, Damage::Unneeded) {
            self.schedule.mark(read.group);
        }
        damage
    }

    /// Writes the payload of a lost entry again. Returns false if it does not match the entry.
    pub(crate) fn repair_entry(&mut self, id: GroupId, index: LogIndex, term: Term, payload: Payload) -> bool {
        let replica = self.replicas.get_mut(&id).expect("a group under repair is hosted here");
        let Some(record) = replica.group.repair(index, term, payload) else { return false };
        let write = self.wal.append([record]);
        self.has_changes = true;
        replica.group.wrote_repair(index, write);
        self.schedule.await_write(write, id);
        true
    }

    /// Suspends the group and appends its new state to the WAL. Call [`Self::switch`] once that write is durable.
    pub(crate) fn record_switch(
        &mut self,
        id: GroupId,
        position: SnapshotPosition,
        start: &GroupStart,
        (state, image): (&State, &Bytes),
    ) -> WriteNumber {
        let replica = self.replicas.get_mut(&id).expect("a snapshot's receiver is hosted here");
        let log = replica.machine.log_image();
        let section = GroupSection {
            level: state.level(),
            group: id,
            replica: start.replica,
            // A placeholder: replay uses the number of the WAL write that contains this record.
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
        replica.suspended = true;
        let write = self.wal.append([WalRecord::Switch { group: id, replica: start.replica, state: bytes.into() }]);
        self.has_changes = true;
        write
    }

    /// Replaces a suspended group and its state. `leader`: the replica that the old group followed.
    pub(crate) fn switch(
        &mut self,
        config: &NodeConfig,
        id: GroupId,
        mut start: GroupStart,
        state: State,
        transferred: Transferred,
        leader: Option<ReplicaId>,
    ) -> Result<(), Exit> {
        let replica = self.replicas.get_mut(&id).expect("a snapshot's receiver is hosted here");
        // All entries of the old log are durable by now, and have their WAL locations.
        start.keep_suffix(replica.group.log(), replica.group.commit_index());
        let timeouts = Rng::new(config.seed, self.node, "election", id.0);
        let mut group = Group::new(start, timeouts, &self.logger).map_err(|error| {
            Exit::Refused(format!("the state transferred to group {id} contradicts itself: {error}"))
        })?;
        group.inherit_confirmation(&replica.group);
        group.ignore_lease(replica.campaign.is_some());
        if let Some(leader) = leader {
            group.resume_under(leader);
        }
        replica.group = group;
        replica.suspended = false;
        replica.transferred = Some(transferred);
        replica.machine.replace_state(state);
        self.image_changed |= id == GroupId::METADATA;
        if let Some(partition) = replica.machine.partition_mut() {
            assert!(partition.state.next_offset() == partition.log.applied_offset(), "state and log offsets agree");
            partition.log.advance_local_start(partition.state.local_start());
        }
        self.schedule.mark(id);
        Ok(())
    }

    /// Suspends a replica before an entry that it cannot apply. Returns the WAL write that records this.
    pub(crate) fn hold(&mut self, config: &NodeConfig, id: GroupId, poisonous: &PoisonEntry) -> WriteNumber {
        let PoisonEntry { index, term, what } = poisonous;
        let replica = self.replicas.get_mut(&id).expect("a group that applies entries is hosted here");
        sometimes!(ReplicaHeld);
        error!(self.logger, "an entry cannot be applied: its replica is quarantined until another build starts";
            "group" => id.0, "topic" => replica.creation.topic.map(|(topic, partition)| format!("{topic}-{partition}")),
            "index" => index.0, "term" => term.0, "what" => what, "build" => &config.build);
        let own = replica.group.replica();
        let build = Bytes::from(config.build.clone());
        let record = WalRecord::Quarantine { group: id, replica: own, index: *index, build: build.clone() };
        let write = self.wal.append([record]);
        self.has_changes = true;
        replica.hold = Some(QuarantineState { index: *index, build, found: None });
        replica.suspended = true;
        write
    }

    /// Suspends or resumes a quarantined replica. Checkpoints wait while it is suspended.
    pub(crate) fn set_suspended(&mut self, id: GroupId, is_suspended: bool) {
        self.replicas.get_mut(&id).expect("a group to suspend or resume is hosted here").suspended = is_suspended;
        // No metadata image was published while the replica was suspended, so the served image may be stale.
        self.image_changed |= id == GroupId::METADATA && !is_suspended;
    }

    /// Brings an entry of a quarantined replica into memory.
    pub(crate) fn supply(&mut self, id: GroupId, index: LogIndex, payload: Payload) {
        let group = &mut self.replicas.get_mut(&id).expect("a quarantined group is hosted here").group;
        group.supply(index, group.log().log_term(index), payload);
    }

    /// Pauses the replica until it is removed. Returns false if it had diverged before.
    pub(crate) fn mark_diverged(&mut self, id: GroupId) -> bool {
        !std::mem::replace(&mut self.replicas.get_mut(&id).expect("a diverged group is hosted here").has_diverged, true)
    }

    /// Turns a permanently paused replica into a follower without a leader.
    pub(crate) fn leave_group(&mut self, id: GroupId) -> Option<RoleChange> {
        let replica = self.replicas.get_mut(&id).expect("a diverged group is hosted here");
        replica.campaign = None;
        replica.group.suspend_as_follower();
        replica.group.take_role_change()
    }

    /// Gives Raft a snapshot announcement for a lagging member. It carries no state; the member fetches that.
    pub(crate) fn offer_snapshot(&mut self, id: GroupId, to: ReplicaId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let (log_start, end) = log_bounds(replica);
        let data = Announcement { log_start, end }.encode();
        if let Err(error) = replica.group.provide_snapshot(to, data) {
            // The role or the membership has changed. Raft asks again if it still needs a snapshot.
            debug!(self.logger, "no state is announced"; "group" => id.0, "to" => to.0, "reason" => %error);
        }
    }

    /// Records in the WAL how far the sender of fetched batches had applied. Call it before appending the batches.
    pub(crate) fn record_fetched(&mut self, id: GroupId, origin: BatchOrigin) {
        if let Some(record) = self.replicas.get_mut(&id).and_then(|replica| replica.group.note_fetched(origin)) {
            self.wal.append([record]);
        }
    }
}

/// The end of the applied part of the log.
pub(crate) fn end_of(log: &crate::log::segment::PartitionLog, state: &crate::partition::PartitionState) -> LogEnd {
    LogEnd { next_offset: state.next_offset(), bytes: log.applied_bytes() }
}

/// A replica's log start offset and log end. Only topic partitions have such a log.
pub(crate) fn log_bounds(replica: &Replica) -> (Offset, LogEnd) {
    replica
        .partition()
        .map(|partition| (partition.state.local_start(), end_of(&partition.log, &partition.state)))
        .unwrap_or_default()
}
