//! Removes members that sent no SyncGroup request within the rebalance timeout.

use super::CommandResult;
use crate::coordinator::group::{
    classic::{ClassicGroup, Phase},
    member::RebalanceStep,
    names::MemberId,
    reply::{GroupReply, Replies},
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ExpireSync {
        pub generation: i32,
    }
}

impl ExpireSync {
    pub(super) fn apply(self, group: &mut ClassicGroup, out: &mut Replies) -> CommandResult {
        let is_formed = matches!(group.phase, Phase::CompletingRebalance | Phase::Stable);
        if is_formed && group.generation == self.generation {
            let silent = group.members.iter().filter(|(_, member)| member.step == RebalanceStep::AwaitingSync);
            let silent: Vec<MemberId> = silent.map(|(id, _)| id.clone()).collect();
            for member in silent {
                group.remove(&member, out);
            }
        }
        Ok(Some(GroupReply::Done))
    }
}
