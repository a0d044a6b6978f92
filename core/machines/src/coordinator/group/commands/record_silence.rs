//! Replicates the time since each member's last heartbeat, for the coordinator after a failover.

use super::CommandResult;
use crate::coordinator::group::{
    any_group::{Group, Kind},
    names::MemberId,
    reply::GroupReply,
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RecordSilence {
        /// Milliseconds without a heartbeat; 0 for a member that is active again.
        pub members: Vec<(MemberId, u32)>,
    }
}

impl RecordSilence {
    pub(super) fn apply(self, group: &mut Group) -> CommandResult {
        for (id, silent_ms) in self.members {
            if let Some(group) = group.managed_mut() {
                group.record_silence(&id, silent_ms);
            } else if let Kind::Classic(group) = &mut group.kind
                && let Some(member) = group.members.get_mut(&id)
            {
                member.silent_ms = silent_ms;
            }
        }
        Ok(Some(GroupReply::Done))
    }
}
