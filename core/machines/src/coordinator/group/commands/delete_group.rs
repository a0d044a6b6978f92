//! An administrator deletes a group that has no members, with its offsets.

use super::{ApplyContext, CommandResult};
use crate::coordinator::group::{
    names::GroupName,
    reply::{GroupReply, Refusal, Replies},
    state::GroupsState,
};

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct DeleteGroup;
}

pub(super) fn apply(state: &mut GroupsState, name: &GroupName, at: ApplyContext, out: &mut Replies) -> CommandResult {
    let group = state.group_mut(name).ok_or(Refusal::GroupNotFound)?;
    if group.member_count() > 0 {
        return Err(Refusal::NotEmpty);
    }
    if let Some(share) = group.share_mut().filter(|share| !share.is_unused()) {
        // The group is removed, and the request answered, when its partitions have dropped their states.
        share.delete(at.now);
        share.hold(at.waiter, out);
        if share.is_gone() {
            state.remove(name);
        }
        return Ok(None);
    }
    state.remove(name);
    state.pending.forget_group(name);
    Ok(Some(GroupReply::Done))
}
