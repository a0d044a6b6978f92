//! What a client's command costs beyond its own size, which the leader asks before it proposes.
//!
//! Invariant: an estimate takes less time than the command that it is for.

use super::{Action, CommitInTransaction, ShareChange};
use crate::coordinator::group::{
    any_group::{Group, Kind},
    names::MemberId,
};

/// The cost of one member in the size and the timers of its group.
const MEMBER_NANOS: usize = 50;
/// The cost of one topic name or partition in a set that is built.
const ELEMENT_NANOS: usize = 200;
/// The cost of reading one byte of what classic members have said.
const CLAIM_BYTE_NANOS: usize = 30;

impl Action {
    /// The estimated processor time that the size of the group adds to the command.
    pub fn nanos(&self, group: &Group) -> usize {
        let member = |id: &MemberId| group.managed()?.members().get(id);
        let partitions = |id| member(id).map_or(0, |it| it.target.len() + it.assigned.len() + it.revoking.len());
        let whole = |id| partitions(id) * ELEMENT_NANOS + member(id).map_or(0, |it| it.settings.nanos());
        let own = match (self, group.kind()) {
            (Self::CommitOffsets(commit) | Self::CommitInTransaction(CommitInTransaction { commit, .. }), _) => {
                // Only a commit with an older epoch looks at the member's partitions.
                let stale =
                    commit.member.as_ref().filter(|id| member(id).is_some_and(|it| it.epoch != commit.generation));
                return stale.map_or(0, partitions) * ELEMENT_NANOS;
            }
            (Self::DeleteOffsets(_), Kind::Classic(_)) => group.claims_nanos(),
            (Self::DeleteOffsets(_), Kind::Consumer(group)) => (group.names() + group.topics().len()) * ELEMENT_NANOS,
            (Self::Heartbeat(beat), _) => whole(&beat.member),
            (Self::Join(join), _) => whole(&join.member),
            (Self::Sync(sync), _) => partitions(&sync.member) * ELEMENT_NANOS,
            _ => 0,
        };
        // After each command, the leader looks for partitions of a share group that have no state.
        let names = group.share().map_or(0, |share| share.members.names());
        own + names * ELEMENT_NANOS + group.member_count() * MEMBER_NANOS
    }

    /// Whether the command may need more memory for the group.
    pub fn needs_more_memory(&self, group: Option<&Group>) -> bool {
        match self {
            Self::Join(join) => join.growth(group) > 0,
            Self::Heartbeat(beat) => beat.needs_more_memory(group),
            Self::CommitOffsets(commit) => commit.needs_more_memory(group),
            Self::Sync(sync) => !sync.assignments.is_empty(),
            Self::Share(ShareChange::Alter(_)) => true,
            _ => false,
        }
    }
}

impl Group {
    /// The estimated processor time of reading the subscriptions and assignments of a classic group.
    pub fn claims_nanos(&self) -> usize {
        self.bytes_without_offsets() * CLAIM_BYTE_NANOS
    }
}
