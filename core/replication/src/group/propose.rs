//! Leader operations: proposals, reads and leadership transfer.

use bytes::Bytes;
use kauri_base::{
    ids::{LogIndex, ReplicaId, Term},
    limits,
};
use kauri_protocol::crc;
use raft::prelude::{Entry, Message, MessageType};

use super::{Group, ReadError, ReadToken};

/// The data of a smaller entry is read again for each checksum, because that is faster than combining checksums.
pub const CHECKSUMMED_BYTES_MIN: usize = 4 << 10;

/// Why a proposal is not taken. Nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this replica does not lead its group")]
    NotLeader { leader: Option<ReplicaId> },
    /// A leadership transfer is running. It soon completes or times out.
    #[error("leadership is being handed over")]
    Transferring,
    /// Retry after more entries are applied.
    #[error("too much is proposed that is not applied")]
    Busy,
    #[error("a command of {0} bytes is too large")]
    TooLarge(usize),
}

/// Why leadership is not handed over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("this replica does not lead its group")]
    NotLeader { leader: Option<ReplicaId> },
    #[error("replica {0} is not a voter other than the leader")]
    NotAnotherVoter(ReplicaId),
}

impl Group {
    /// Appends commands, each a context and a payload, as one step. Returns their term and the index of the first; they
    /// commit at those positions or never.
    pub fn propose(&mut self, commands: Vec<(Bytes, Bytes)>) -> Result<(Term, LogIndex), ProposeError> {
        self.propose_with_checksums(commands.into_iter().map(|(context, data)| (context, data, None)).collect())
    }

    /// As [`Group::propose`]. A command may come with the CRC-32C of its payload, which is then not read.
    pub fn propose_with_checksums(
        &mut self,
        commands: Vec<(Bytes, Bytes, Option<u32>)>,
    ) -> Result<(Term, LogIndex), ProposeError> {
        assert!(!commands.is_empty(), "a proposal holds at least one command");
        self.check_proposal(commands.iter().map(|(context, data, _)| context.len() + data.len()))?;
        let entry = |(context, data, known): (Bytes, Bytes, Option<u32>)| {
            let data_crc = known.or_else(|| (data.len() >= CHECKSUMMED_BYTES_MIN).then(|| crc::of(&data)));
            Entry { context, data, data_crc, ..Entry::default() }
        };
        self.append_proposal(commands.into_iter().map(entry).collect())
    }

    /// Whether [`Group::propose`] takes a small command now.
    pub fn accepts_proposals(&self) -> bool {
        self.membership.is_voter(self.replica) && self.check_proposal(std::iter::empty()).is_ok()
    }

    /// Whether a leadership transfer is running.
    pub fn is_transferring(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    fn check_proposal(&self, sizes: impl Iterator<Item = usize>) -> Result<(), ProposeError> {
        if !self.is_leader() {
            return Err(ProposeError::NotLeader { leader: self.leader() });
        }
        if self.is_transferring() {
            return Err(ProposeError::Transferring);
        }
        let mut bytes = self.unapplied_bytes();
        let is_idle = bytes == 0;
        for size in sizes {
            if size > limits::RAFT_ENTRY_BYTES_MAX {
                return Err(ProposeError::TooLarge(size));
            }
            bytes += size;
        }
        // Skip the limit if all entries are applied, or a proposal larger than the whole budget could never succeed.
        if !is_idle && bytes > limits::GROUP_PROPOSED_BYTES_MAX {
            return Err(ProposeError::Busy);
        }
        Ok(())
    }

    /// Proposes all entries in one raft-rs message, so that they are not copied or sent one by one.
    pub(super) fn append_proposal(&mut self, entries: Vec<Entry>) -> Result<(Term, LogIndex), ProposeError> {
        if !self.is_leader() {
            // raft-rs would forward the proposal to the leader.
            return Err(ProposeError::NotLeader { leader: self.leader() });
        }
        let first = self.last_index().next();
        let mut message = Message { from: self.replica.0, entries, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        match self.raft(|node| node.step(message)) {
            Ok(()) => Ok((self.term(), first)),
            Err(raft::Error::ProposalDropped) => Err(ProposeError::Transferring),
            Err(error) => panic!("raft-rs fails a leader's proposal only with ProposalDropped: {error}"),
        }
    }

    /// Asks for a linearizable read; `token` comes back in [`super::GroupOutput::reads_ready`] once the applied state
    /// may be read, or in [`super::GroupOutput::reads_failed`].
    pub fn read_index(&mut self, token: ReadToken) -> Result<(), ReadError> {
        if !self.is_leader() {
            return Err(ReadError::NotLeader { leader: self.leader() });
        }
        self.reads.join(token)
    }

    /// Starts a heartbeat round to confirm the waiting reads. Does nothing until the leader has committed an entry in
    /// its own term, because its commit index may be stale before that.
    pub(super) fn start_read_round(&mut self) {
        if !self.is_leader() || !self.commit_is_current_term() {
            return;
        }
        if let Some(round) = self.reads.start_round() {
            self.raft(|node| node.read_index(round.to_le_bytes().to_vec()));
        }
    }

    /// Transfers leadership to another voter. Proposals are refused until that completes, or for an election timeout.
    pub fn transfer_leader(&mut self, to: ReplicaId) -> Result<(), TransferError> {
        if !self.is_leader() {
            return Err(TransferError::NotLeader { leader: self.leader() });
        }
        if to == self.replica || !self.membership.is_voter(to) {
            return Err(TransferError::NotAnotherVoter(to));
        }
        self.raft(|node| node.transfer_leader(to.0));
        Ok(())
    }

    /// Makes another voter campaign at once, even if it lacks entries of this leader. If that voter wins, the
    /// uncommitted entries that it lacks are lost. Does nothing unless this replica leads.
    pub fn yield_to(&mut self, to: ReplicaId) {
        if self.is_leader() {
            self.raft(|node| node.raft.send_timeout_now(to.0));
        }
    }
}
