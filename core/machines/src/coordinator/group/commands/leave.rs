//! LeaveGroup: members leave, or an administrator removes them.

use std::collections::BTreeMap;

use super::CommandResult;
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
    pub(super) fn apply(self, group: &mut Group, out: &mut Replies) -> CommandResult {
        // A classic group searches its members for an instance id, which is too slow for each entry of a long list.
        let sessions = if self.members.iter().any(|it| it.instance.is_some()) { group.sessions() } else { Vec::new() };
        let instances = sessions.iter().filter_map(|it| Some((it.profile.instance.clone()?, it.id.clone())));
        let instances: BTreeMap<InstanceId, MemberId> = instances.collect();
        let leave = |leaving: Leaving| {
            let member = leaving.instance.map_or(leaving.member.as_ref(), |instance| instances.get(&instance));
            let member = member.ok_or(Refusal::UnknownMember)?;
            group.check_member(member, None)?;
            if leaving.member.as_ref().is_some_and(|named| named != member) {
                return Err(Refusal::FencedInstance);
            }
            group.remove(member, out);
            Ok(())
        };
        Ok(Some(GroupReply::Each(self.members.into_iter().map(leave).collect())))
    }
}
