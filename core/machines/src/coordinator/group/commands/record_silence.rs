//! Tells later coordinators how long members have been silent.

use super::Verdict;
use crate::coordinator::group::{classic::ClassicGroup, names::MemberId, reply::GroupReply};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RecordSilence {
        /// In milliseconds; 0 for a member that was heard again.
        pub members: Vec<(MemberId, u32)>,
    }
}

impl RecordSilence {
    pub(super) fn apply(self, group: &mut ClassicGroup) -> Verdict {
        for (id, silent_ms) in self.members {
            if let Some(member) = group.members.get_mut(&id) {
                member.silent_ms = silent_ms;
            }
        }
        Ok(Some(GroupReply::Done))
    }
}
