//! OffsetCommit: from a member or, if the group is empty, from a client without membership.

use kauri_base::{ids::Offset, time::Wall};
use kauri_protocol::messages::offset_commit::{MIRROR_GENERATION, REWIND_GENERATION};

use super::{ApplyContext, CommandResult};
use crate::coordinator::group::{
    any_group::{Group, Kind},
    classic::Phase,
    names::{GroupName, InstanceId, MemberId},
    offsets::{Committed, Offsets, Positions},
    reply::{GroupReply, Refusal},
    state::GroupsState,
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CommitOffsets {
        /// The generation or member epoch; negative if the client is not a member.
        pub generation: i32,
        pub member: Option<MemberId>,
        pub instance: Option<InstanceId>,
        pub topics: Positions,
    }
}

impl CommitOffsets {
    pub(super) fn apply(self, group: &mut Group, at: ApplyContext) -> CommandResult {
        if self.generation == REWIND_GENERATION {
            return self.rewind(group, at);
        }
        self.check(group)?;
        if let Kind::Classic(group) = &mut group.kind
            && let Some(member) = self.member.as_ref().and_then(|member| group.members.get_mut(member))
        {
            member.active = at.index;
        }
        self.store(&mut group.offsets, at);
        Ok(Some(GroupReply::Done))
    }

    /// Lowers or deletes the copies of offsets that the source has reset or deleted.
    fn rewind(self, group: &mut Group, at: ApplyContext) -> CommandResult {
        let has_members = group.member_count() > 0;
        // The source's offsets expire after a group has moved, and members may never commit in an idle partition.
        let has_moved =
            has_members || group.empty_since != Wall::default() || group.offsets.iter().any(|(_, _, it)| !it.is_copy);
        let mut result = Ok(Some(GroupReply::Done));
        for (topic, partitions) in self.topics {
            for (partition, position) in partitions {
                let at_source = position.offset;
                let known = group.offsets.get(&topic, partition).filter(|it| it.position.log == position.log);
                let Some(known) = known.filter(|it| it.position.offset > at_source).cloned() else { continue };
                if at_source.0 < 0 {
                    if !has_moved {
                        group.offsets.forget(&topic, partition);
                    }
                } else if known.is_copy && !has_members {
                    let copy = Committed { position, committed: at.index, at: at.now, at_source, is_copy: true };
                    group.offsets.commit(topic.clone(), partition, copy);
                } else if at_source < known.at_source {
                    result = Err(Refusal::ResetAtSource);
                } else {
                    group.offsets.commit(topic.clone(), partition, Committed { at_source, ..known });
                }
            }
        }
        result
    }

    /// Drops the offsets of a mirror that would not move the group forward, that would undo a reset here, or that an
    /// open transaction has sent.
    pub(super) fn without_rewinds(mut self, state: &GroupsState, name: &GroupName) -> Self {
        if self.generation != MIRROR_GENERATION {
            return self;
        }
        let (group, pending) = (state.get(name), state.pending().of(name));
        for (topic, partitions) in &mut self.topics {
            partitions.retain(|(partition, new)| {
                let known = group.and_then(|group| group.offsets.get(topic, *partition));
                // An offset with an older log belongs to a deleted topic of the same name.
                known.is_none_or(|it| (it.position.log, it.position.offset.max(it.at_source)) < (new.log, new.offset))
                    && pending.iter().all(|offsets| offsets.get(topic, *partition).is_none())
            });
        }
        self
    }

    /// Whether the commit adds a partition to the group's offsets, or makes a stored offset larger in bytes.
    pub(super) fn needs_more_memory(&self, group: Option<&Group>) -> bool {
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
                let is_copy = self.generation == MIRROR_GENERATION;
                let at_source = if is_copy { position.offset } else { Offset(-1) };
                let committed = Committed { position, committed: at.index, at: at.now, at_source, is_copy };
                offsets.commit(topic.clone(), partition, committed);
            }
        }
    }

    fn check(&self, group: &Group) -> Result<(), Refusal> {
        if self.generation < 0 && group.member_count() == 0 {
            return Ok(());
        }
        let member = self.member.as_ref().ok_or(Refusal::UnknownMember)?;
        self.check_member(group, member).inspect_err(|_| {
            sometimes!(StaleCommitRefused);
        })?;
        // A member without its new assignment has nothing to commit. In PreparingRebalance, members may still commit
        // the work of the last generation.
        let is_forming = group.classic().is_some_and(|group| group.phase == Phase::CompletingRebalance);
        if is_forming { Err(Refusal::RebalanceInProgress) } else { Ok(()) }
    }

    /// Checks that the member may commit these partitions with this generation or epoch.
    pub(super) fn check_member(&self, group: &Group, member: &MemberId) -> Result<(), Refusal> {
        match &group.kind {
            Kind::Classic(group) => group.check_generation(self.generation, member, self.instance.as_ref()),
            Kind::Share(_) => Err(Refusal::OtherType),
            Kind::Consumer(group) => group.check_commit(member, self.generation, &self.topics),
        }
    }
}
