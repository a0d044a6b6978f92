//! What members are answered, and who waits for it.

use bytes::Bytes;
use kauri_base::ids::{ReplicaId, Term};
use kauri_protocol::error::ErrorCode;
use kauri_replication::command::{ApplyOutput, Response, WaiterToken};

use super::{
    names::{InstanceId, MemberId},
    state::WatchGroup,
};

/// The answer to a command.
pub type GroupResponse = Result<GroupReply, Refusal>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupReply {
    /// It is done, and there is nothing to say about it.
    Done,
    Joined(Joined),
    Assigned(Assigned),
    /// What became of each thing that was asked for, in the order of the request.
    Each(Vec<Result<(), Refusal>>),
}

/// A generation, as one of its members is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    pub generation: i32,
    pub protocol_type: Box<str>,
    pub protocol: Box<str>,
    pub leader: MemberId,
    pub member: MemberId,
    /// All of them for the leader, who assigns; else none.
    pub members: Vec<JoinedMember>,
    /// Set for a static member that came back while its group was stable: the id that it had before. It keeps its
    /// assignment, and if it leads it shall not assign anew. Clients that cannot be told so (before version 9 of
    /// JoinGroup) are told that a leader is who they were, and so that they are not (KIP-814).
    pub replaced: Option<MemberId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedMember {
    pub id: MemberId,
    pub instance: Option<InstanceId>,
    /// What it said for the protocol that was chosen.
    pub metadata: Bytes,
}

/// What a member shall work on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assigned {
    pub protocol_type: Box<str>,
    pub protocol: Box<str>,
    pub assignment: Bytes,
}

/// Why a group does not do what it was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the group has no such member")]
    UnknownMember,
    #[error("a newer member has the same group.instance.id")]
    FencedInstance,
    #[error("the group is in another generation")]
    IllegalGeneration,
    #[error("no protocol is known to all members")]
    InconsistentProtocol,
    #[error("the group is rebalancing: join again")]
    RebalanceInProgress,
    #[error("the group has reached its size limit")]
    GroupFull,
    #[error("the coordinator has no room for more offsets or metadata")]
    OffsetsFull,
    #[error("there is no such group")]
    GroupNotFound,
    #[error("the group has members")]
    NotEmpty,
    #[error("a member of the group reads this topic")]
    Subscribed,
    #[error("the transaction may not write here: {0}")]
    Transaction(ErrorCode),
}

impl Refusal {
    pub fn code(self) -> ErrorCode {
        match self {
            Self::UnknownMember => ErrorCode::UnknownMemberId,
            Self::FencedInstance => ErrorCode::FencedInstanceId,
            Self::IllegalGeneration => ErrorCode::IllegalGeneration,
            Self::InconsistentProtocol => ErrorCode::InconsistentGroupProtocol,
            Self::RebalanceInProgress => ErrorCode::RebalanceInProgress,
            Self::GroupFull => ErrorCode::GroupMaxSizeReached,
            Self::OffsetsFull => ErrorCode::InvalidCommitOffsetSize,
            Self::GroupNotFound => ErrorCode::GroupIdNotFound,
            Self::NotEmpty => ErrorCode::NonEmptyGroup,
            Self::Subscribed => ErrorCode::GroupSubscribedToTopic,
            Self::Transaction(error) => error,
        }
    }
}

impl From<Refusal> for ErrorCode {
    fn from(refusal: Refusal) -> Self {
        refusal.code()
    }
}

record! {
    /// A request that is answered by a later command. Only the replica that proposed it, in the term in which it did, has
    /// anybody to tell: after a failover the client asks again.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Waiter {
        pub origin: ReplicaId,
        pub term: Term,
        pub token: WaiterToken,
    }
}

/// Where answers go.
pub(super) type Replies = ApplyOutput<GroupResponse, WatchGroup>;

impl Waiter {
    pub(super) fn answer(self, response: GroupResponse, out: &mut Replies) {
        if self.token != WaiterToken::NONE {
            out.responses.push(Response { origin: self.origin, term: self.term, token: self.token, response });
        }
    }
}
