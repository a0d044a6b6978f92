//! Expires the offsets of empty groups, unsubscribed topics and deleted topics.

use kauri_base::ids::{LogIndex, PartitionIndex};

use super::CommandResult;
use crate::coordinator::group::{
    any_group::Group, classic::Phase, names::GroupName, reply::GroupReply, state::GroupsState,
};

record! {
    /// The offsets to expire. Each carries the log index of its commit, so an offset committed again since survives.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ExpireOffsets {
        pub seen: Vec<ExpiredOffset>,
        /// For expiry by age: the command is ignored if the group has changed, as a new member may need the offsets.
        pub unless_changed: Option<ExpectedState>,
    }

    /// The group's phase and generation when the command was proposed.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ExpectedState {
        pub phase: Phase,
        pub generation: i32,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ExpiredOffset {
        pub topic: Box<str>,
        pub partition: PartitionIndex,
        pub committed: LogIndex,
    }
}

impl ExpireOffsets {
    pub(super) fn apply(mut self, state: &mut GroupsState, group: &GroupName) -> CommandResult {
        // Keep offsets that an open transaction would overwrite: if it aborts, the consumer resumes from them.
        let pending = state.pending.of(group);
        self.seen.retain(|seen| pending.iter().all(|offsets| offsets.get(&seen.topic, seen.partition).is_none()));
        let as_seen = |group: &&mut Group| self.unless_changed.is_none_or(|then| then == group.expected_state());
        if let Some(group) = state.group_mut(group).filter(as_seen) {
            for seen in self.seen {
                let known = group.offsets.get(&seen.topic, seen.partition);
                if known.is_some_and(|known| known.committed == seen.committed) {
                    sometimes!(OffsetExpired);
                    group.offsets.forget(&seen.topic, seen.partition);
                }
            }
        }
        Ok(Some(GroupReply::Done))
    }
}
