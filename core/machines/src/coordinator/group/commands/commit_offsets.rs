//! OffsetCommit: from a member or, if the group is empty, from a client without membership.

use super::{ApplyContext, Verdict};
use crate::coordinator::group::{
    classic::{ClassicGroup, Phase},
    names::{InstanceId, MemberId},
    offsets::{Committed, Offsets, Positions},
    reply::{GroupReply, Refusal},
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CommitOffsets {
        /// Negative if the client is not a member.
        pub generation: i32,
        pub member: Option<MemberId>,
        pub instance: Option<InstanceId>,
        pub topics: Positions,
    }
}

impl CommitOffsets {
    pub(super) fn apply(self, group: &mut ClassicGroup, at: ApplyContext) -> Verdict {
        self.check(group)?;
        if let Some(member) = self.member.as_ref().and_then(|member| group.members.get_mut(member)) {
            member.active = at.index;
        }
        self.store(&mut group.offsets, at);
        Ok(Some(GroupReply::Done))
    }

    /// Whether the commit adds a partition to the group's offsets, or makes a stored offset larger in bytes.
    pub(super) fn enlarges(&self, group: Option<&ClassicGroup>) -> bool {
        self.topics.iter().any(|(topic, partitions)| {
            partitions.iter().any(|(partition, position)| {
                let known = group.and_then(|group| group.offsets.get(topic, *partition));
                known.is_none_or(|known| known.position.optional_bytes() < position.optional_bytes())
            })
        })
    }

    pub(super) fn store(self, offsets: &mut Offsets, at: ApplyContext) {
        for (topic, partitions) in self.topics {
            for (partition, position) in partitions {
                offsets.commit(topic.clone(), partition, Committed { position, committed: at.index, at: at.now });
            }
        }
    }

    fn check(&self, group: &ClassicGroup) -> Result<(), Refusal> {
        if self.generation < 0 && group.phase == Phase::Empty {
            return Ok(());
        }
        let member = self.member.as_ref().ok_or(Refusal::UnknownMember)?;
        group.check_generation(self.generation, member, self.instance.as_ref()).inspect_err(|_| {
            sometimes!(StaleCommitRefused);
        })?;
        // A member without its new assignment has nothing to commit. In PreparingRebalance, members may still commit
        // the work of the last generation.
        if group.phase == Phase::CompletingRebalance { Err(Refusal::RebalanceInProgress) } else { Ok(()) }
    }
}
