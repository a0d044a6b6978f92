//! Snapshots, for members that need entries which the leader has compacted.
//!
//! raft-rs only starts a transfer and learns its outcome; it never installs a snapshot. A received snapshot message
//! becomes an offer. The replica keeps ticking and voting on its old state until the caller has fetched the snapshot.
//! The caller then *switches*: it rebuilds the group from the snapshot.

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_base::ids::{LogIndex, ReplicaId, Term};
use raft::{
    SnapshotStatus,
    prelude::{Message, MessageType, Snapshot, SnapshotMetadata},
};

use super::{Group, GroupStart, HardState, History, Invalid, LogView, Membership, Refused};

/// A leader's offer of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOffer {
    pub from: ReplicaId,
    pub position: SnapshotPosition,
    /// The membership at the snapshot's index; names this replica.
    pub membership: Membership,
    /// The bytes that the leader passed to [`Group::provide_snapshot`].
    pub data: Bytes,
}

/// The last entry that a snapshot includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotPosition {
    pub index: LogIndex,
    pub term: Term,
}

/// How a transfer ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotOutcome {
    Installed,
    Failed,
}

/// Why no snapshot can be provided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("this replica does not lead its group")]
    NotLeader { leader: Option<ReplicaId> },
    /// A replica refuses a snapshot whose membership lacks it.
    #[error("replica {0} is not in the applied membership")]
    NotMember(ReplicaId),
}

impl Group {
    /// Serves [`super::GroupOutput::snapshots_wanted`] with a snapshot at the applied index, described by `data`. The
    /// offer is sent after the member's next response.
    pub fn provide_snapshot(&mut self, to: ReplicaId, data: Bytes) -> Result<SnapshotPosition, SnapshotError> {
        if !self.is_leader() {
            return Err(SnapshotError::NotLeader { leader: self.leader() });
        }
        if !self.membership.contains(to) {
            return Err(SnapshotError::NotMember(to));
        }
        let position = SnapshotPosition { index: self.applied, term: self.log().log_term(self.applied) };
        let metadata = SnapshotMetadata {
            conf_state: Some(self.membership.to_conf_state()),
            index: position.index.0,
            term: position.term.0,
        };
        self.node.mut_store().provide_snapshot(to, Snapshot { data, metadata: Some(metadata) });
        Ok(position)
    }

    /// Reports how a transfer ended. The caller must always do so, because the member gets no entries until then.
    pub fn report_snapshot(&mut self, to: ReplicaId, outcome: SnapshotOutcome) {
        let status = match outcome {
            SnapshotOutcome::Installed => SnapshotStatus::Finish,
            SnapshotOutcome::Failed => SnapshotStatus::Failure,
        };
        self.raft(|node| node.report_snapshot(to.0, status));
    }

    /// Passes a snapshot that this log already covers to raft-rs, unless the snapshot would replace a damaged entry.
    /// Any other snapshot is offered to the caller, and counts as a heartbeat from its sender.
    pub(super) fn step_snapshot(&mut self, message: Message) -> Result<(), Refused> {
        let metadata = message.get_snapshot().get_metadata();
        let position = SnapshotPosition { index: LogIndex(metadata.index), term: Term(metadata.term) };
        let raft_log = &self.node.raft.raft_log;
        let matches = raft_log.match_term(position.index.0, position.term.0);
        let repairs = matches && self.first_faulty().is_some_and(|first| first <= position.index);
        let is_old = message.term < self.term().0;
        let is_covered = position.index.0 < raft_log.committed || matches;
        if is_old || (is_covered && !repairs) {
            return self.step_checked(message);
        }
        if position.index.0 == raft_log.committed && !repairs {
            return Err(Invalid::Snapshot.into());
        }
        let mut heartbeat = Message { from: message.from, to: message.to, term: message.term, ..Message::default() };
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        self.step_checked(heartbeat)?;
        if self.leader() == Some(ReplicaId(message.from)) {
            let membership = Membership::from_conf_state(metadata.get_conf_state())
                .expect("a validated snapshot has a valid membership");
            self.snapshot_offer = Some(SnapshotOffer {
                from: ReplicaId(message.from),
                position,
                membership,
                data: message.get_snapshot().data.clone(),
            });
        }
        Ok(())
    }

    /// Whether the snapshot at `position` may replace this state. It must be ahead of the commit index and not in the
    /// log, or cover a faulty entry. Its term must be known here, and all pending records must be in the WAL.
    pub fn may_switch(&self, position: SnapshotPosition) -> bool {
        let matches = self.node.raft.raft_log.match_term(position.index.0, position.term.0);
        let is_newer = position.index > self.commit_index() && !matches;
        let repairs = matches && self.first_faulty().is_some_and(|first| first <= position.index);
        (is_newer || repairs) && position.term <= self.written.term && !self.has_unwritten_state() && !self.is_leader()
    }

    /// Whether records, term or vote are still unwritten. A group rebuilt from a snapshot now would lose them.
    fn has_unwritten_state(&self) -> bool {
        let written = (self.written.term, self.written.vote.map_or(raft::INVALID_ID, |vote| vote.0));
        self.queue.holds_unwritten() || (self.term(), self.node.raft.vote) != written
    }

    /// The initial state of the `Group` that replaces this one at the snapshot `position`. The caller pauses this group
    /// until the switch record is durable. The old log is dropped, except for the part that [`GroupStart::keep_suffix`]
    /// keeps. `removed`: the former members that the sender knows.
    pub fn switch(
        &self,
        position: SnapshotPosition,
        history: History,
        membership: Membership,
        removed: &BTreeSet<ReplicaId>,
    ) -> GroupStart {
        assert!(self.may_switch(position), "a snapshot is installed only at a position that was checked");
        let mut removed = removed | &self.removed;
        removed.extend(self.membership.members());
        removed.retain(|member| !membership.contains(*member));
        let introduced = &self.known - &removed;
        GroupStart {
            group: self.group,
            replica: self.replica,
            hard_state: HardState { commit: position.index, ..self.written },
            log: LogView::new(position.index, position.term, history),
            applied: position.index,
            membership,
            introduced,
            removed,
            fetched: self.fetched_origin().filter(|origin| origin.index > position.index),
        }
    }

    /// Like [`Group::switch`], but from this replica's own applied state. `None` while it leads, has unwritten records,
    /// or has a commit index beyond its written log.
    pub fn restart(&self) -> Option<(SnapshotPosition, GroupStart)> {
        let position = SnapshotPosition { index: self.applied, term: self.log().log_term(self.applied) };
        let is_ahead = self.commit_index() > self.log().last_log_index();
        if position.term > self.written.term || self.has_unwritten_state() || is_ahead || self.is_leader() {
            return None;
        }
        let start = GroupStart {
            group: self.group,
            replica: self.replica,
            hard_state: HardState { commit: position.index, ..self.written },
            log: LogView::new(position.index, position.term, self.log().history(position.index)),
            applied: position.index,
            membership: self.membership.clone(),
            introduced: &self.known - &self.removed,
            removed: self.removed.clone(),
            fetched: self.fetched_origin(),
        };
        Some((position, start))
    }

    /// After a snapshot is installed, follows `leader` again and acknowledges the commit index to it.
    pub fn resume_under(&mut self, leader: ReplicaId) {
        if leader == self.replica || !self.known.contains(&leader) {
            return;
        }
        // Uncommitted entries may differ from the leader's.
        let end = self.commit_index();
        let mut append = Message {
            from: leader.0,
            to: self.replica.0,
            term: self.term().0,
            index: end.0,
            log_term: self.log().log_term(end).0,
            commit: end.0,
            ..Message::default()
        };
        append.set_msg_type(MessageType::MsgAppend);
        // A matching append without entries leaves the log unchanged.
        self.step_checked(append).expect("an append is accepted even from a non-member");
    }

    /// Handles a member's report that it installed the snapshot at `position`: replication continues from there.
    /// Ignored unless this replica leads and has that entry.
    pub fn installed(&mut self, replica: ReplicaId, position: SnapshotPosition) {
        let holds = position.index <= self.log().truncated_index()
            || position.index <= self.log().last_log_index() && self.log().log_term(position.index) == position.term;
        if !self.is_leader() || !holds || self.progress_of(replica).is_none() {
            return;
        }
        let mut response = Message {
            from: replica.0,
            to: self.replica.0,
            term: self.term().0,
            index: position.index.0,
            commit: position.index.0,
            ..Message::default()
        };
        response.set_msg_type(MessageType::MsgAppendResponse);
        self.step_checked(response).expect("the snapshot's receiver is a member");
        // raft-rs may still wait for the outcome of another snapshot that it offered.
        self.report_snapshot(replica, SnapshotOutcome::Installed);
    }
}
