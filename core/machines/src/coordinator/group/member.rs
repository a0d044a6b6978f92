//! A member of a group.

use bytes::Bytes;
use kauri_base::{codec::Codec, ids::LogIndex};

use super::{names::InstanceId, reply::Waiter, viewer::Viewer};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Member {
        pub profile: Profile,
        pub step: RebalanceStep,
        /// Empty until the group leader has sent the assignments.
        pub assignment: Bytes,
        /// The index of the member's last command. An expiry based on an older index is ignored.
        pub active: LogIndex,
        /// How long the member had gone without a heartbeat, as last replicated by the coordinator.
        pub silent_ms: u32,
    }

    /// The member's settings from its JoinGroup request.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Profile {
        /// Set for a static member.
        pub instance: Option<InstanceId>,
        pub client: Box<str>,
        pub host: Box<str>,
        /// `None` unless ACLs are enforced.
        pub viewer: Option<Viewer>,
        /// `session.timeout.ms`, in milliseconds.
        pub session_timeout: u32,
        /// How long the member may take to join the next generation, in milliseconds.
        pub rebalance_timeout: u32,
        /// In order of preference.
        pub protocols: Vec<Protocol>,
    }

    /// An assignment strategy, such as `range`, with the member's opaque metadata for it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Protocol {
        pub name: Box<str>,
        pub metadata: Bytes,
    }

    /// A member's progress through a rebalance.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum RebalanceStep {
        /// The member has not rejoined. Only a static member stays in this state after the join phase.
        Away = 0,
        /// The member waits for its JoinGroup response.
        Joined(Waiter) = 1,
        /// The member has its JoinGroup response and must send SyncGroup.
        AwaitingSync = 2,
        /// The member waits for its SyncGroup response.
        Syncing(Waiter) = 3,
        /// The member has its assignment.
        Assigned = 4,
    }
}

impl Member {
    /// The encoded size.
    pub(super) fn bytes(&self) -> usize {
        let waiter = self.waiter().map_or(0, |_| Waiter::BYTES_MIN);
        Self::BYTES_MIN - Profile::BYTES_MIN + self.profile.bytes() + waiter + self.assignment.len()
    }

    /// Whether the member has joined the generation that is forming.
    pub(super) fn has_joined(&self) -> bool {
        matches!(self.step, RebalanceStep::Joined(_))
    }

    /// The member's pending JoinGroup or SyncGroup request.
    pub(super) fn waiter(&self) -> Option<Waiter> {
        if let RebalanceStep::Joined(waiter) | RebalanceStep::Syncing(waiter) = self.step { Some(waiter) } else { None }
    }
}

impl Profile {
    /// The encoded size.
    pub(super) fn bytes(&self) -> usize {
        Self::BYTES_MIN
            + self.instance.as_ref().map_or(0, |it| InstanceId::BYTES_MIN + it.as_str().len())
            + self.client.len()
            + self.host.len()
            + self.viewer.as_ref().map_or(0, |it| Viewer::BYTES_MIN + it.user.len())
            + self.protocols.iter().map(|it| Protocol::BYTES_MIN + it.name.len() + it.metadata.len()).sum::<usize>()
    }

    pub fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|known| &*known.name == protocol).map(|known| &known.metadata)
    }
}
