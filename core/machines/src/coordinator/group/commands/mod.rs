//! The commands of the group coordinator: one file each, with its fields and its apply function.
//!
//! All commands that reach a coordinator in one event loop turn form one entry, each with the token of its request.
//! Their encoding is on every node's disk: after a release, a change needs a new feature level.

mod commit_offsets;
mod complete_join;
mod cost;
mod delete_group;
mod delete_offsets;
mod expire_member;
mod expire_offsets;
mod expire_sync;
mod heartbeat;
mod join;
mod leave;
mod record_silence;
mod set_target;
mod share;
mod sync;
mod transaction;

pub use commit_offsets::CommitOffsets;
pub use complete_join::CompleteJoin;
pub use delete_group::DeleteGroup;
pub use delete_offsets::DeleteOffsets;
pub use expire_member::ExpireMember;
pub use expire_offsets::{ExpectedState, ExpireOffsets, ExpiredOffset};
pub use expire_sync::ExpireSync;
pub use heartbeat::{Heartbeat, TopicIds};
pub use join::Join;
use kauri_base::{
    codec::{Codec, CodecError, Decoder, Tagged},
    ids::{LogIndex, UserId},
    limits::{GROUP_MEMBERS_BYTES_MAX, SMALL_FRAME_BYTES_MAX},
    time::Wall,
};
pub use leave::{Leave, Leaving};
pub use record_silence::RecordSilence;
pub use set_target::{RespondToJoins, SetTarget};
pub use share::ShareChange;
pub use sync::Sync;
pub use transaction::CommitInTransaction;

use super::{
    any_group::{Group, Kind},
    classic::ClassicGroup,
    names::GroupName,
    reply::{GroupReply, Refusal, Replies, Waiter},
    state::{GroupsState, WatchGroup},
};
use crate::participant::Marker;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupCommand {
    pub group: GroupName,
    /// The user who sent the request.
    pub user: Option<UserId>,
    pub action: Action,
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Action {
        Join(Join) = 1,
        CompleteJoin(CompleteJoin) = 2,
        Sync(Sync) = 3,
        ExpireSync(ExpireSync) = 4,
        Leave(Leave) = 5,
        ExpireMember(ExpireMember) = 6,
        RecordSilence(RecordSilence) = 14,
        Heartbeat(Heartbeat) = 15,
        SetTarget(SetTarget) = 16,
        RespondToJoins(RespondToJoins) = 17,
        Share(ShareChange) = 24,
        CommitOffsets(CommitOffsets) = 7,
        DeleteOffsets(DeleteOffsets) = 8,
        ExpireOffsets(ExpireOffsets) = 9,
        DeleteGroup(DeleteGroup) = 10,
        CommitInTransaction(CommitInTransaction) = 11,
        /// Applies to all groups of the partition; the command's group name is ignored.
        EndTransaction(Marker) = 12,
    }
}

/// The inputs of apply besides the command itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApplyContext {
    pub(super) index: LogIndex,
    pub(super) now: Wall,
    /// The request that waits for this command.
    pub(super) waiter: Waiter,
    pub(super) user: Option<UserId>,
}

/// The immediate response; `Ok(None)` if the response is sent separately, perhaps by a later command.
type CommandResult = Result<Option<GroupReply>, Refusal>;

/// In an encoded command, this tag means that a user id precedes the action. No [`Action`] may use it.
const USER_TAG: u8 = 13;

impl Codec for GroupCommand {
    const BYTES_MIN: usize = GroupName::BYTES_MIN + Action::BYTES_MIN;

    fn encode(&self, out: &mut Vec<u8>) {
        self.group.encode(out);
        if let Some(user) = self.user {
            (USER_TAG, user).encode(out);
        }
        self.action.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let group = from.read()?;
        Ok(match from.u8()? {
            USER_TAG => Self { group, user: Some(from.read()?), action: from.read()? },
            tag => Self { group, user: None, action: Action::decode_fields(tag, from)? },
        })
    }
}

impl GroupCommand {
    pub(super) fn apply(self, state: &mut GroupsState, at: ApplyContext, out: &mut Replies) {
        let group = self.group;
        if !matches!(self.action, Action::CommitOffsets(_) | Action::CommitInTransaction(_) | Action::EndTransaction(_))
        {
            out.intents.push(WatchGroup(group.clone()));
        }
        let is_expiry = matches!(self.action, Action::ExpireOffsets(_));
        // Commits are by far the most frequent command and change only the offsets, so skip measuring the members.
        let stays = |group: &Group| !group.is_unused() && (group.owner.is_some() || at.user.is_none());
        let only_offsets = matches!(self.action, Action::CommitOffsets(_)) && state.get(&group).is_some_and(stays);
        let bytes = state.size_of(&group, only_offsets);
        let members_before = state.get(&group).map(Group::member_count);
        let verdict = match self.action {
            Action::CommitOffsets(_) | Action::CommitInTransaction(_) | Action::DeleteOffsets(_)
                if state.get(&group).is_some_and(|group| group.share().is_some()) =>
            {
                Err(Refusal::OtherType)
            }
            Action::CommitOffsets(ref commit) | Action::CommitInTransaction(CommitInTransaction { ref commit, .. })
                if !state.may_grow(&group, at.user, 1) && commit.needs_more_memory(state.get(&group)) =>
            {
                Err(Refusal::OffsetsFull)
            }
            ref action if !has_room(state, &group, at.user, action) => Err(Refusal::GroupFull),
            Action::Join(action) => action.apply(state.group_or_new(&group, at.user), at, out),
            Action::Heartbeat(action) => action.apply(state, &group, at, out),
            Action::SetTarget(action) => on_group(state, &group, |group| action.apply(group, at, out)),
            Action::RespondToJoins(action) => on_group(state, &group, |group| action.apply(group, out)),
            Action::CommitOffsets(action) => {
                action.without_rewinds(state, &group).apply(state.group_or_new(&group, at.user), at)
            }
            Action::CommitInTransaction(action) => action.apply(state, &group, at),
            Action::EndTransaction(marker) => {
                transaction::end(state, marker, at.now);
                return at.waiter.respond(Ok(GroupReply::Done), out);
            }
            Action::DeleteGroup(DeleteGroup) => delete_group::apply(state, &group, at, out),
            Action::Share(action) => action.apply(state, &group, at, out),
            Action::ExpireOffsets(action) => action.apply(state, &group),
            Action::CompleteJoin(action) => on_classic(state, &group, |group| action.apply(group, out)),
            Action::Sync(action) => on_group(state, &group, |group| action.apply(group, at, out)),
            Action::ExpireSync(action) => on_classic(state, &group, |group| action.apply(group, out)),
            Action::Leave(action) => match state.group_mut(&group) {
                Some(group) => action.apply(group, out),
                None => Ok(Some(GroupReply::Each(vec![Err(Refusal::UnknownMember); action.members.len()]))),
            },
            Action::ExpireMember(action) => on_group(state, &group, |group| action.apply(group, out)),
            Action::RecordSilence(action) => on_group(state, &group, |group| action.apply(group)),
            Action::DeleteOffsets(action) => {
                state.group_mut(&group).map_or(Err(Refusal::GroupNotFound), |group| action.apply(group))
            }
        };
        if let Some(group) = state.group_mut(&group) {
            group.downgrade_if_classic(out);
            if members_before > Some(0) && group.member_count() == 0 {
                group.empty_since = at.now;
            }
        }
        if is_expiry || verdict.is_err() && members_before.is_none() {
            state.drop_if_unused(&group);
        }
        state.resized(bytes, state.size_of(&group, only_offsets));
        if let Some(response) = verdict.transpose() {
            at.waiter.respond(response, out);
        }
    }
}

/// Whether the size limits admit the metadata of a join, or the assignments of a sync or a target.
fn has_room(state: &GroupsState, name: &GroupName, user: Option<UserId>, action: &Action) -> bool {
    let (growth, group_max) = match action {
        Action::Join(join) => (join.growth(state.get(name)), GROUP_MEMBERS_BYTES_MAX),
        // Allow one request's size beyond the limit, so that a full group can still store its assignments.
        Action::Sync(sync) => (
            sync.assignments.iter().map(|(_, assignment)| assignment.len()).sum(),
            GROUP_MEMBERS_BYTES_MAX + SMALL_FRAME_BYTES_MAX,
        ),
        Action::SetTarget(target) => return target.has_room(state, name),
        _ => return true,
    };
    state.members_may_grow(name, user, growth, group_max)
}

/// Applies a command to an existing group. Fails with `UnknownMember` if there is none.
fn on_group(
    state: &mut GroupsState,
    name: &GroupName,
    apply: impl FnOnce(&mut Group) -> CommandResult,
) -> CommandResult {
    state.group_mut(name).map_or(Err(Refusal::UnknownMember), apply)
}

/// Like [`on_group`], for a timer of the classic protocol. The group may have changed its type since that fired.
fn on_classic(
    state: &mut GroupsState,
    name: &GroupName,
    apply: impl FnOnce(&mut ClassicGroup) -> CommandResult,
) -> CommandResult {
    on_group(state, name, |group| {
        if let Kind::Classic(group) = &mut group.kind { apply(group) } else { Err(Refusal::OtherType) }
    })
}
