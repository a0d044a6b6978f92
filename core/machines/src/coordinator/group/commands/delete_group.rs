//! An administrator deletes a group that has no members, with its offsets.

use super::Verdict;
use crate::coordinator::group::{
    names::GroupName,
    reply::{GroupReply, Refusal},
    state::GroupsState,
};

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct DeleteGroup;
}

pub(super) fn apply(state: &mut GroupsState, name: &GroupName) -> Verdict {
    let group = state.group_mut(name).ok_or(Refusal::GroupNotFound)?;
    if group.member_count() > 0 {
        return Err(Refusal::NotEmpty);
    }
    state.remove(name);
    state.pending.forget_group(name);
    Ok(Some(GroupReply::Done))
}
