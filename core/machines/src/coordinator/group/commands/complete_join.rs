//! The next generation is complete: everybody has joined, or had time enough.

use super::Verdict;
use crate::coordinator::group::{
    classic::{ClassicGroup, Phase},
    reply::{GroupReply, Replies},
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CompleteJoin {
        /// The last one that was formed. If that is no longer so, another command has done this.
        pub generation: i32,
    }
}

impl CompleteJoin {
    pub(super) fn apply(self, group: &mut ClassicGroup, out: &mut Replies) -> Verdict {
        if group.phase == Phase::PreparingRebalance && group.generation == self.generation {
            group.complete_join(out);
        }
        Ok(Some(GroupReply::Done))
    }
}
