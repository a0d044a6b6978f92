//! The responses of the group coordinator, and the requests that wait for them.

use bytes::Bytes;
use kauri_base::ids::{ReplicaId, Term};
use kauri_protocol::error::ErrorCode;
use kauri_replication::command::{ApplyOutput, Response, WaiterToken};

use super::{
    managed::member::Partitions,
    names::{InstanceId, MemberId},
    state::WatchGroup,
};

pub type GroupResponse = Result<GroupReply, Refusal>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupReply {
    /// Success, without data.
    Done,
    Joined(Joined),
    Assigned(Assigned),
    Member(Membership),
    /// One result per member or partition, in the order of the request.
    Each(Vec<Result<(), Refusal>>),
}

/// The content of a JoinGroup response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    pub generation: i32,
    pub protocol_type: Box<str>,
    pub protocol: Box<str>,
    pub leader: MemberId,
    pub member: MemberId,
    /// All members in the leader's response; empty in the others.
    pub members: Vec<JoinedMember>,
    /// The previous id of a static member that rejoined a stable group. It keeps its assignment and, as leader, must
    /// skip assigning (KIP-814). JoinGroup before v9 has no flag for that, and names the previous id as the leader.
    pub replaced: Option<MemberId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedMember {
    pub id: MemberId,
    pub instance: Option<InstanceId>,
    /// The member's metadata for the chosen protocol.
    pub metadata: Bytes,
}

/// The content of a SyncGroup response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assigned {
    pub protocol_type: Box<str>,
    pub protocol: Box<str>,
    pub assignment: Bytes,
}

/// The content of the response to a [`Heartbeat`](super::commands::Heartbeat).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    pub epoch: i32,
    /// `None` if the member knows its assignment.
    pub assignment: Option<Partitions>,
}

/// Why a group command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the group has no such member")]
    UnknownMember,
    #[error("a newer member has the same group.instance.id")]
    FencedInstance,
    #[error("the group is in another generation")]
    IllegalGeneration,
    #[error("the member has another epoch: give up all partitions and join again")]
    FencedEpoch,
    #[error("the member has another epoch")]
    StaleEpoch,
    #[error("another member has this group.instance.id, and has not left")]
    UnreleasedInstance,
    #[error("the group has another type")]
    OtherType,
    #[error("the source of a mirror has reset an offset from which the group has continued here")]
    ResetAtSource,
    #[error("the classic group has another protocol type, or an assignor with user data")]
    CannotUpgrade,
    #[error("the group has changed meanwhile: try again")]
    Retry,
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
            Self::FencedEpoch => ErrorCode::FencedMemberEpoch,
            Self::StaleEpoch => ErrorCode::StaleMemberEpoch,
            Self::UnreleasedInstance => ErrorCode::UnreleasedInstanceId,
            Self::Retry => ErrorCode::CoordinatorLoadInProgress,
            Self::InconsistentProtocol => ErrorCode::InconsistentGroupProtocol,
            Self::RebalanceInProgress => ErrorCode::RebalanceInProgress,
            Self::GroupFull => ErrorCode::GroupMaxSizeReached,
            Self::OffsetsFull => ErrorCode::InvalidCommitOffsetSize,
            Self::GroupNotFound | Self::OtherType | Self::CannotUpgrade => ErrorCode::GroupIdNotFound,
            Self::ResetAtSource => ErrorCode::PolicyViolation,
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
    /// A request whose response may come from a later command. Only the proposing replica can deliver it, and only in
    /// the same term. After a failover the client retries.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Waiter {
        pub origin: ReplicaId,
        pub term: Term,
        pub token: WaiterToken,
    }
}

/// Collects the responses and intents of apply.
pub(super) type Replies = ApplyOutput<GroupResponse, WatchGroup>;

impl Waiter {
    pub(super) fn respond(self, response: GroupResponse, out: &mut Replies) {
        if self.token != WaiterToken::NONE {
            out.responses.push(Response { origin: self.origin, term: self.term, token: self.token, response });
        }
    }
}
