//! Members go, or are sent away by an administrator.

use kauri_base::codec::{CodecError, Decoder, Encode};

use super::Verdict;
use crate::coordinator::group::{
    classic::ClassicGroup,
    names::{InstanceId, MemberId},
    reply::{GroupReply, Refusal, Replies},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leave {
    pub members: Vec<Leaving>,
}

/// Who goes: by id, or by instance id whatever its id is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaving {
    pub member: Option<MemberId>,
    pub instance: Option<InstanceId>,
}

impl Leave {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.members.len());
        for leaving in &self.members {
            out.put_option(leaving.member.as_ref(), MemberId::encode);
            out.put_option(leaving.instance.as_ref(), InstanceId::encode);
        }
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let members = from.list(2, |from| {
            let member = from.option(MemberId::decode)?;
            Ok(Leaving { member, instance: from.option(InstanceId::decode)? })
        })?;
        Ok(Self { members })
    }

    pub(super) fn apply(self, group: &mut ClassicGroup, out: &mut Replies) -> Verdict {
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
