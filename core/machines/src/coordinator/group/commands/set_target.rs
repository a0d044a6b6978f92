//! Installs the target assignment that the leader has computed.

use kauri_base::{
    ids::{ImageVersion, LogIndex},
    limits::{GROUP_MEMBERS_BYTES_MAX, SMALL_FRAME_BYTES_MAX},
};

use super::{ApplyContext, CommandResult};
use crate::coordinator::group::{
    any_group::Group,
    managed::{Topics, member::Partitions},
    names::{GroupName, MemberId},
    reply::{GroupReply, Refusal, Replies},
    state::GroupsState,
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SetTarget {
        /// Identifies the target that `topics` and `changes` are relative to.
        pub base: LogIndex,
        /// The group epoch that the leader saw.
        pub epoch: i32,
        pub metadata_version: ImageVersion,
        /// All topics of the new target; `None` if they are the same.
        pub topics: Option<Topics>,
        /// The new target of each member whose target changes. Members that have left since are skipped.
        pub changes: Vec<(MemberId, Partitions)>,
    }

    /// Responds to held joins whose target takes too long. Those members get their partitions with a later heartbeat.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct RespondToJoins;
}

impl SetTarget {
    /// Whether the size limits admit the target. A group that is full of members can still store one.
    pub(in crate::coordinator::group) fn has_room(&self, state: &GroupsState, name: &GroupName) -> bool {
        let growth = state.get(name).and_then(Group::managed).map_or(0, |group| group.growth(self));
        state.members_may_grow(name, None, growth, GROUP_MEMBERS_BYTES_MAX + SMALL_FRAME_BYTES_MAX)
    }

    pub(super) fn apply(self, group: &mut Group, at: ApplyContext, out: &mut Replies) -> CommandResult {
        group.managed_mut().ok_or(Refusal::OtherType)?.set_target(self, at.index, out);
        Ok(Some(GroupReply::Done))
    }
}

impl RespondToJoins {
    pub(super) fn apply(self, group: &mut Group, out: &mut Replies) -> CommandResult {
        group.managed_mut().ok_or(Refusal::OtherType)?.respond_to_joins(i32::MAX, out);
        Ok(Some(GroupReply::Done))
    }
}
