//! Handles Raft messages from other replicas.

use kauri_base::{
    ids::{LogIndex, ReplicaId},
    limits,
};
use raft::prelude::{Message, MessageType};

use super::{Group, Invalid, Payload, Role, validate::Receiver};

/// Why a message was dropped. Dropping is always safe: the sender retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("malformed or misdirected: {0}")]
    Invalid(#[from] Invalid),
    /// A response from a replica that is not a member.
    #[error("the sender is not a member")]
    NotMember,
    /// Too many entries wait to be applied.
    #[error("too much is waiting to be applied")]
    Full,
    /// The only voter may not campaign before its log is durable.
    #[error("the log is not durable yet")]
    NotDurable,
    /// A replica that lost a payload must not lead.
    #[error("an entry of the log is lost here")]
    Faulty,
    #[error("the sender has another history")]
    OtherHistory,
    #[error("the sender's history cannot be compared yet")]
    NotComparable,
}

impl Group {
    /// Handles a message from another replica. No input makes it panic.
    pub fn step(&mut self, mut message: Message) -> Result<(), Refused> {
        let receiver = Receiver {
            replica: self.replica,
            known: &self.known,
            term: self.term(),
            last: self.last_index(),
            is_leader: self.is_leader(),
        };
        let message_type = receiver.check(&message)?;
        self.check_history(&mut message)?;
        if !self.step_hibernation(&message, message_type) {
            return Ok(());
        }
        match message_type {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => self.step_vote_request(message),
            MessageType::MsgSnapshot => self.step_snapshot(message),
            MessageType::MsgTimeoutNow if self.waits_as_single_voter() => Err(Refused::NotDurable),
            MessageType::MsgTimeoutNow if self.is_faulty() => Err(Refused::Faulty),
            MessageType::MsgAppend => {
                self.leader_commit = self.leader_commit.max(LogIndex(message.commit));
                if self.is_full_for(&message) {
                    return Err(Refused::Full);
                }
                for entry in &mut message.entries {
                    let payload = Payload { context: entry.take_context(), data: entry.take_data() }.detached();
                    entry.context = payload.context;
                    entry.data = payload.data;
                }
                self.step_checked(message)
            }
            MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgPropose
            | MessageType::MsgAppendResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum
            | MessageType::MsgTransferLeader
            | MessageType::MsgTimeoutNow
            | MessageType::MsgReadIndex
            | MessageType::MsgReadIndexResp
            | MessageType::MsgRequestPreVoteResponse => self.step_checked(message),
        }
    }

    pub(super) fn step_checked(&mut self, message: Message) -> Result<(), Refused> {
        match self.raft(|node| node.step(message)) {
            Ok(()) => Ok(()),
            Err(raft::Error::StepPeerNotFound) => Err(Refused::NotMember),
            Err(error) => panic!("raft-rs fails a validated message only with StepPeerNotFound: {error}"),
        }
    }

    /// raft-rs ignores vote requests for an election timeout after contact with a leader. If the leader's node is down,
    /// or the leader itself requests votes, that lease counts as expired. The timer is restored afterwards, or this
    /// replica would campaign against the one it just voted for.
    fn step_vote_request(&mut self, message: Message) -> Result<(), Refused> {
        let has_lease = !self.lease_ignored && self.leader() != Some(ReplicaId(message.from));
        if has_lease || self.role() == Role::Leader {
            return self.step_checked(message);
        }
        let elapsed = self.node.raft.election_elapsed;
        let expired = elapsed.max(limits::ELECTION_TICKS);
        self.node.raft.election_elapsed = expired;
        let result = self.step_checked(message);
        // Restore the timer, unless a granted vote or a new term has reset it.
        if self.node.raft.election_elapsed == expired {
            self.node.raft.election_elapsed = elapsed;
        }
        result
    }

    /// Whether to drop an append because too many bytes are unapplied. An append that may truncate or be rejected
    /// always passes: the leader must learn where the logs diverge. Appends also pass if all committed entries are
    /// applied, because a new leader can commit a large old entry only by replicating an entry of its own term. The
    /// leader limits uncommitted bytes itself.
    fn is_full_for(&self, message: &Message) -> bool {
        self.applied.0 < self.node.raft.raft_log.committed
            && self.only_appends(message)
            && self.unapplied_bytes() >= limits::GROUP_UNAPPLIED_BYTES_MAX
    }

    /// Whether a message only appends at the end of this log. It may then be dropped: the leader sends it again.
    fn only_appends(&self, message: &Message) -> bool {
        let last = self.last_index().0;
        message.msg_type == MessageType::MsgAppend as i32
            && !message.entries.is_empty()
            && message.term == self.term().0
            && message.index == last
            && self.node.raft.raft_log.match_term(message.index, message.log_term)
    }

    /// How many leading entries of an append this log already has. `None` unless it is a matching append of this term.
    pub fn matching_entries(&self, message: &Message) -> Option<usize> {
        let log = &self.node.raft.raft_log;
        let appends = message.msg_type == MessageType::MsgAppend as i32
            && message.term == self.term().0
            && log.match_term(message.index, message.log_term);
        let last = self.last_index().0;
        let known = message.entries.iter().take_while(|entry| entry.index <= last);
        let agrees = appends && known.clone().all(|entry| log.match_term(entry.index, entry.term));
        agrees.then(|| known.count())
    }
}
