//! Changes which partitions a share group has delivery state in, and where delivery starts.

use kauri_base::{
    ids::{Offset, PartitionIndex, TopicId},
    limits::GROUP_MEMBERS_BYTES_MAX,
};

use super::{ApplyContext, CommandResult};
use crate::{
    coordinator::group::{
        any_group::{Group, Kind},
        names::GroupName,
        reply::{GroupReply, Refusal, Replies},
        share::{Confirmation, SeenTopic, ShareGroup},
        state::GroupsState,
    },
    partition::share::Start,
};

record! {
    /// The response to `Alter` and `Drop` waits until the partitions have confirmed them.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum ShareChange {
        /// Starts delivery in the partitions that have no state yet.
        Initialize { topics: Vec<SeenTopic>, start: Start } = 1,
        /// Sets start offsets. It creates a missing group.
        Alter(Vec<(SeenTopic, Vec<(PartitionIndex, Offset)>)>) = 2,
        Drop(Vec<TopicId>) = 3,
        Confirm(Vec<Confirmation>) = 4,
        /// The topics were deleted.
        Forget(Vec<TopicId>) = 5,
    }
}

impl ShareChange {
    pub(super) fn apply(
        self,
        state: &mut GroupsState,
        name: &GroupName,
        at: ApplyContext,
        out: &mut Replies,
    ) -> CommandResult {
        let known = state.get(name).map(|group| group.share().ok_or(Refusal::OtherType)).transpose()?;
        let has_members = state.get(name).is_some_and(|group| group.member_count() > 0);
        let growth = match &self {
            Self::Alter(_) | Self::Drop(_) if has_members => return Err(Refusal::NotEmpty),
            // An administrator may have deleted the offsets since the last member left.
            Self::Initialize { .. } if !has_members => return Ok(Some(GroupReply::Done)),
            Self::Initialize { topics, .. } => ShareGroup::growth(known, topics.iter()),
            Self::Alter(topics) => {
                let creation = if known.is_none() { ShareGroup::empty(at.index).bytes() } else { 0 };
                creation + ShareGroup::growth(known, topics.iter().map(|(topic, _)| topic))
            }
            Self::Drop(_) | Self::Confirm(_) | Self::Forget(_) => 0,
        };
        if !state.members_may_grow(name, at.user, growth, GROUP_MEMBERS_BYTES_MAX) {
            return Err(Refusal::GroupFull);
        }
        if known.is_none() && matches!(self, Self::Alter(_)) {
            state.group_or_new(name, at.user).kind = Kind::Share(ShareGroup::empty(at.index));
        }
        let group = state.group_mut(name).and_then(Group::share_mut).ok_or(Refusal::GroupNotFound)?;
        let is_held = matches!(self, Self::Alter(_) | Self::Drop(_));
        match self {
            Self::Initialize { topics, start } => topics.into_iter().for_each(|it| group.initialize(it, start, at.now)),
            Self::Alter(topics) => topics.into_iter().for_each(|(topic, starts)| group.alter(topic, &starts, at.now)),
            Self::Drop(topics) => topics.into_iter().for_each(|topic| group.drop_topic(topic, at.now)),
            Self::Confirm(confirmations) => group.confirm(&confirmations, at.now, out),
            Self::Forget(topics) => topics.into_iter().for_each(|topic| group.forget(topic)),
        }
        if is_held {
            group.hold(at.waiter, out);
        }
        group.finish_changes(out);
        if group.is_gone() {
            state.remove(name);
        }
        Ok((!is_held).then_some(GroupReply::Done))
    }
}
