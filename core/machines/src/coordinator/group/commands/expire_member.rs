//! Removes a member whose session has timed out.

use kauri_base::ids::LogIndex;

use super::Verdict;
use crate::coordinator::group::{
    classic::ClassicGroup,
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
    pub(super) fn apply(self, group: &mut ClassicGroup, out: &mut Replies) -> Verdict {
        if group.members.get(&self.member).is_some_and(|member| member.active <= self.active) {
            sometimes!(MemberExpired);
            group.remove(&self.member, out);
        }
        Ok(Some(GroupReply::Done))
    }
}
