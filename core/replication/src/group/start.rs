//! The initial state of a group: from its creation, from recovery, or from a snapshot.

use std::collections::BTreeSet;

use kauri_base::ids::{GroupId, LogIndex, ReplicaId, Term};
use kauri_log::record::BatchOrigin;

use super::{LogView, Membership};

/// The term at a new group's truncated index, and the lowest term that its initial members start in. It must be equal
/// on all of them, or their logs would not match.
pub const TERM_AT_CREATION: Term = Term(1);

/// Raft's persistent state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: Term,
    /// Whom this replica voted for in `term`.
    pub vote: Option<ReplicaId>,
    /// A lower bound of what is committed.
    pub commit: LogIndex,
}

#[derive(Debug)]
pub struct GroupStart {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub hard_state: HardState,
    pub log: LogView,
    /// The last index that the caller's state machine has applied.
    pub applied: LogIndex,
    /// The membership as of `applied`. Empty for a newcomer, which learns it by state transfer.
    pub membership: Membership,
    /// Replicas that may send messages to this one although neither its membership nor its log names them yet.
    pub introduced: BTreeSet<ReplicaId>,
    /// Replicas that were members once. Their ids are never used again.
    pub removed: BTreeSet<ReplicaId>,
    /// The sender's log position and hash for the batches that a state transfer stored last.
    pub fetched: Option<BatchOrigin>,
}

/// Why the recovered state of a group is inconsistent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    #[error("the log ends at {last} and continues at {index}")]
    Gap { last: LogIndex, index: LogIndex },
    #[error("the entry at {index} has term {term}, the one before it {before}")]
    TermDecreases { index: LogIndex, term: Term, before: Term },
    #[error("entries up to {commit} were committed, but the log ends at {last}")]
    CommitBeyondLog { commit: LogIndex, last: LogIndex },
    #[error("entries up to {applied} were applied, but the log holds those behind {truncated} up to {last}")]
    AppliedOutsideLog { applied: LogIndex, truncated: LogIndex, last: LogIndex },
    #[error("the log ends in term {last}, but the hard state knows only term {term}")]
    TermBehindLog { term: Term, last: Term },
    #[error("the membership contradicts itself")]
    Membership,
    #[error("replica ids start at 1")]
    ReplicaZero,
}

impl GroupStart {
    /// An initial member of a new group. All of them start with the same state.
    pub fn created(group: GroupId, replica: ReplicaId, membership: Membership) -> Self {
        let commit = LogIndex::TRUNCATED_AT_CREATION;
        Self {
            group,
            replica,
            hard_state: HardState { term: TERM_AT_CREATION, vote: None, commit },
            log: LogView::at_creation(),
            applied: commit,
            membership,
            introduced: BTreeSet::new(),
            removed: BTreeSet::new(),
            fetched: None,
        }
    }

    /// Raises the starting term to at least `term`.
    #[must_use]
    pub fn from_term(mut self, term: Term) -> Self {
        self.hard_state.term = self.hard_state.term.max(term);
        self
    }

    /// A replica that was added to a group later. It is empty and cannot campaign; `introduced` may send it a snapshot.
    pub fn newcomer(group: GroupId, replica: ReplicaId, introduced: BTreeSet<ReplicaId>) -> Self {
        Self {
            group,
            replica,
            hard_state: HardState::default(),
            log: LogView::of_new_replica(),
            applied: LogIndex(0),
            membership: Membership::default(),
            introduced,
            removed: BTreeSet::new(),
            fetched: None,
        }
    }

    /// If the old `log`, which must be durable, holds the snapshot's last entry, keeps the later entries: they may have
    /// been acknowledged (Raft, section 7). Otherwise its entries are in the snapshot or were never committed.
    pub fn keep_suffix(&mut self, log: &LogView, commit: LogIndex) {
        let (index, term) = (self.log.truncated_index(), self.log.log_term(self.log.truncated_index()));
        if let Some(log) = log.suffix_after(index, term) {
            self.hard_state.commit = self.hard_state.commit.max(commit.min(log.last_log_index()));
            self.log = log;
        }
    }

    /// The first entry that is not applied and whose payload is lost.
    pub fn first_faulty(&self) -> Option<LogIndex> {
        self.log.faulty().find(|index| *index > self.applied)
    }

    /// The commit index to start with: a checkpoint may have applied more than the last hard state says.
    pub(super) fn commit(&self) -> LogIndex {
        self.hard_state.commit.max(self.applied).max(self.log.truncated_index())
    }

    pub(super) fn check(&self) -> Result<(), StartError> {
        let (truncated, last) = (self.log.truncated_index(), self.log.last_log_index());
        if self.replica == ReplicaId(0) {
            return Err(StartError::ReplicaZero);
        }
        if self.applied < truncated || self.applied > last {
            return Err(StartError::AppliedOutsideLog { applied: self.applied, truncated, last });
        }
        if self.commit() > last {
            return Err(StartError::CommitBeyondLog { commit: self.commit(), last });
        }
        let last_term = self.log.log_term(last);
        if last_term > self.hard_state.term {
            return Err(StartError::TermBehindLog { term: self.hard_state.term, last: last_term });
        }
        match Membership::from_conf_state(&self.membership.to_conf_state()) {
            Some(_) => Ok(()),
            None => Err(StartError::Membership),
        }
    }
}
