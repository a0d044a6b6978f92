//! LeaveGroup: members leave, or an administrator removes them.

use super::Verdict;
use crate::coordinator::group::{
    any_group::Group,
    names::{InstanceId, MemberId},
    reply::{GroupReply, Refusal, Replies},
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Leave {
        pub members: Vec<Leaving>,
    }

    /// A leaving member, identified by member id or by instance id alone.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Leaving {
        pub member: Option<MemberId>,
        pub instance: Option<InstanceId>,
    }
}

impl Leave {
    pub(super) fn apply(self, group: &mut Group, out: &mut Replies) -> Verdict {
        let leave = |leaving: Leaving| {
            let member = match leaving.member {
                Some(member) => {
                    group.check_member(&member, leaving.instance.as_ref())?;
                    member
                }
                None => {
                    let member = leaving.instance.and_then(|instance| group.static_member(&instance).cloned());
                    member.ok_or(Refusal::UnknownMember)?
                }
            };
            group.remove(&member, out);
            Ok(())
        };
        Ok(Some(GroupReply::Each(self.members.into_iter().map(leave).collect())))
    }
}
