//! A member of a group.

use bytes::Bytes;
use kauri_base::ids::LogIndex;

use super::{names::InstanceId, reply::Waiter};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Member {
        pub profile: Profile,
        pub place: Place,
        /// From the leader of the group; empty until it said something.
        pub assignment: Bytes,
        /// The last command that this member sent: who calls it silent must have seen that.
        pub active: LogIndex,
        /// How long coordinators had not heard it when one last logged that.
        pub silent_ms: u32,
    }

    /// What a member says about itself when it joins.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Profile {
        /// Of a static member.
        pub instance: Option<InstanceId>,
        pub client: Box<str>,
        pub host: Box<str>,
        /// How long it may be silent, in milliseconds.
        pub session_timeout: u32,
        /// How long it may take to join the next generation, in milliseconds.
        pub rebalance_timeout: u32,
        /// In the order in which it likes them.
        pub protocols: Vec<Protocol>,
    }

    /// A way to share work, such as `range`, and what the member has to say for it, which only members understand.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Protocol {
        pub name: Box<str>,
        pub metadata: Bytes,
    }

    /// How far a member is on the way from one generation to the next.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Place {
        /// It has not joined the generation that is forming, or that was formed without it: a static member may be away.
        Away = 0,
        /// It has joined the generation that is forming.
        Joined(Waiter) = 1,
        /// It was told of its generation, and shall ask what it is assigned.
        Told = 2,
        /// It has asked, and the leader has yet to say.
        Asked(Waiter) = 3,
        /// It knows what it is assigned.
        Assigned = 4,
    }
}

impl Member {
    /// Whether the member has joined the generation that is forming.
    pub(super) fn has_joined(&self) -> bool {
        matches!(self.place, Place::Joined(_))
    }

    /// The member's pending JoinGroup or SyncGroup request.
    pub(super) fn waiter(&self) -> Option<Waiter> {
        if let Place::Joined(waiter) | Place::Asked(waiter) = self.place { Some(waiter) } else { None }
    }
}

impl Profile {
    pub fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|known| &*known.name == protocol).map(|known| &known.metadata)
    }
}
