//! Removes a member whose session has timed out, or that has not revoked or rejoined within its rebalance timeout.

use kauri_base::ids::LogIndex;

use super::CommandResult;
use crate::coordinator::group::{
    any_group::Group,
    names::MemberId,
    reply::{GroupReply, Replies},
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ExpireMember {
        pub member: MemberId,
        /// The index of the member's last command when the timer fired. A later command cancels the expiry.
        pub active: LogIndex,
    }
}

impl ExpireMember {
    pub(super) fn apply(self, group: &mut Group, out: &mut Replies) -> CommandResult {
        let classic = group.classic().and_then(|group| group.members.get(&self.member)).map(|member| member.active);
        let managed = group.managed().and_then(|group| group.members().get(&self.member)).map(|member| member.active);
        if classic.or(managed).is_some_and(|active| active <= self.active) {
            sometimes!(MemberExpired);
            group.remove(&self.member, out);
        }
        Ok(Some(GroupReply::Done))
    }
}
