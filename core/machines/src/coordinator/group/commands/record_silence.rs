//! Tells later coordinators how long members have been silent.

use kauri_base::codec::{CodecError, Decoder, Encode};

use super::Verdict;
use crate::coordinator::group::{classic::ClassicGroup, names::MemberId, reply::GroupReply};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordSilence {
    /// In milliseconds; 0 for a member that was heard again.
    pub members: Vec<(MemberId, u32)>,
}

impl RecordSilence {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.members.len());
        for (member, silent_ms) in &self.members {
            member.encode(out);
            out.put_u32(*silent_ms);
        }
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(Self { members: from.list(6, |from| Ok((MemberId::decode(from)?, from.u32()?)))? })
    }

    pub(super) fn apply(self, group: &mut ClassicGroup) -> Verdict {
        for (id, silent_ms) in self.members {
            if let Some(member) = group.members.get_mut(&id) {
                member.silent_ms = silent_ms;
            }
        }
        Ok(Some(GroupReply::Done))
    }
}
