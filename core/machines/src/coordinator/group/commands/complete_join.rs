//! Ends the join phase, because all members have joined or the rebalance timeout has passed.

use super::CommandResult;
use crate::coordinator::group::{
    classic::{ClassicGroup, Phase},
    reply::{GroupReply, Replies},
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CompleteJoin {
        /// The generation before the rebalance. The command is ignored if the group has moved on.
        pub generation: i32,
    }
}

impl CompleteJoin {
    pub(super) fn apply(self, group: &mut ClassicGroup, out: &mut Replies) -> CommandResult {
        if group.phase == Phase::PreparingRebalance && group.generation == self.generation {
            group.complete_join(out);
        }
        Ok(Some(GroupReply::Done))
    }
}
