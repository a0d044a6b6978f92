//! Offsets that nobody needs any more: of a group without members, of a topic that no member reads, of a deleted one.

use kauri_base::ids::{LogIndex, PartitionIndex};

use super::Verdict;
use crate::coordinator::group::{
    classic::{ClassicGroup, Phase},
    names::GroupName,
    reply::GroupReply,
    state::GroupsState,
};

record! {
    /// Names what the coordinator saw, so that what was committed since stays.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ExpireOffsets {
        pub seen: Vec<Seen>,
        /// For what is only old, and would be missed by whoever joins.
        pub unless_changed: Option<Unchanged>,
    }

    /// How the coordinator saw the group.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Unchanged {
        pub phase: Phase,
        pub generation: i32,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Seen {
        pub topic: Box<str>,
        pub partition: PartitionIndex,
        pub committed: LogIndex,
    }
}

impl ExpireOffsets {
    pub(super) fn apply(mut self, state: &mut GroupsState, group: &GroupName) -> Verdict {
        // If the transaction aborts, the consumer goes back to the committed offset.
        let pending = if planted!(OffsetExpiresWhilePending) { Vec::new() } else { state.pending.of(group) };
        self.seen.retain(|seen| pending.iter().all(|offsets| offsets.get(&seen.topic, seen.partition).is_none()));
        let as_seen = |group: &&mut ClassicGroup| {
            let now = Unchanged { phase: group.phase, generation: group.generation };
            self.unless_changed.is_none_or(|then| then == now)
        };
        if let Some(group) = state.group_mut(group).filter(as_seen) {
            for seen in self.seen {
                let known = group.offsets.get(&seen.topic, seen.partition);
                if known.is_some_and(|known| known.committed == seen.committed) {
                    group.offsets.forget(&seen.topic, seen.partition);
                }
            }
        }
        Ok(Some(GroupReply::Done))
    }
}
