//! A transaction sends offsets, and its marker commits or drops them.

use kauri_base::time::Wall;
use kauri_replication::command::TransactionTag;

use super::{ApplyContext, CommandResult, CommitOffsets};
use crate::{
    coordinator::group::{
        names::GroupName,
        offsets::Offsets,
        pending_offsets::TransactionOffsets,
        reply::{GroupReply, Refusal},
        state::GroupsState,
    },
    participant::{Marker, OpenTransaction, ProducerIdentity},
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CommitInTransaction {
        pub producer: ProducerIdentity,
        pub tag: TransactionTag,
        pub commit: CommitOffsets,
    }
}

impl CommitInTransaction {
    pub(super) fn apply(self, state: &mut GroupsState, name: &GroupName, at: ApplyContext) -> CommandResult {
        let Self { producer, tag, commit } = self;
        let transaction = OpenTransaction { producer, tag, since: at.now, written: () };
        state.pending.check(&transaction, at.user, name.as_str().len() + Offsets::bytes_of(&commit.topics))?;
        let group = state.group_or_new(name, at.user);
        // Before KIP-447 clients name no member: only the transactional id fences them.
        match &commit.member {
            _ if commit.generation < 0 && group.member_count() == 0 => {}
            Some(member) => commit.check_member(group, member)?,
            None if commit.generation >= 0 => return Err(Refusal::UnknownMember),
            None => {}
        }
        state.pending.write(&transaction, at.user, name, |offsets| commit.store(offsets, at));
        Ok(Some(GroupReply::Done))
    }
}

pub(super) fn end(state: &mut GroupsState, marker: Marker, now: Wall) {
    let TransactionOffsets { owner, groups } = state.pending.end(marker, now);
    for (name, pending) in groups {
        let before = state.size_of(&name, false);
        let offsets = &mut state.group_or_new(&name, owner).offsets;
        for (topic, partition, sent) in pending.iter() {
            if offsets.get(topic, partition).is_none_or(|known| known.committed <= sent.committed) {
                offsets.commit(topic.into(), partition, sent.clone());
            }
        }
        state.resized(before, state.size_of(&name, false));
    }
}
