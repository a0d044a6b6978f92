//! The work and the events that a group returns to its caller.

use kauri_base::ids::{LogIndex, ReplicaId, Term};
use kauri_log::record::{EntryLocation, WalRecord};
use raft::{StateRole, prelude::Message};

use super::{Membership, ReadToken, SnapshotOffer};

/// Filled by [`super::Group::poll`]; the caller empties and reuses it.
#[derive(Debug, Default)]
pub struct GroupOutput {
    /// Messages to send now. Ordered by receiver, and for one receiver in the order they have to be sent in.
    pub messages: Vec<Message>,
    /// Records to append to the WAL, in this order. The caller reports each with [`super::Group::wrote`] at once.
    pub writes: Vec<Write>,
    /// Entries to read from disk; the caller completes each with [`super::Group::fetched`].
    pub fetches: Vec<Fetch>,
    /// Reads that may be served from the applied state: everything up to the named index is applied.
    pub reads_ready: Vec<(ReadToken, LogIndex)>,
    /// Reads that will never be confirmed, because the role or the term changed.
    pub reads_failed: Vec<ReadToken>,
    /// Membership changes that were applied.
    pub memberships: Vec<MembershipApplied>,
    /// A leader offers a snapshot, because it has compacted entries that this replica lacks.
    pub snapshot_offer: Option<SnapshotOffer>,
    /// Members that need a snapshot of ours: see [`super::Group::provide_snapshot`].
    pub snapshots_wanted: Vec<ReplicaId>,
    /// Set if term, role or leader changed since the last poll. The caller fails the proposals of an ended leadership.
    pub role: Option<RoleChange>,
}

impl GroupOutput {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.writes.is_empty()
            && self.fetches.is_empty()
            && self.reads_ready.is_empty()
            && self.reads_failed.is_empty()
            && self.memberships.is_empty()
            && self.snapshot_offer.is_none()
            && self.snapshots_wanted.is_empty()
            && self.role.is_none()
    }

    pub fn clear(&mut self) {
        self.messages.clear();
        self.writes.clear();
        self.fetches.clear();
        self.reads_ready.clear();
        self.reads_failed.clear();
        self.memberships.clear();
        self.snapshot_offer = None;
        self.snapshots_wanted.clear();
        self.role = None;
    }
}

/// Names one [`Write`] of a group, counted from 1 since the group was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadyNumber(pub u64);

/// Records that go into one write of the WAL, all or none.
#[derive(Debug)]
pub struct Write {
    pub number: ReadyNumber,
    /// Entries in the order of the log, then the hard state. Never empty.
    pub records: Vec<WalRecord>,
}

/// Entries to read from disk, with contiguous indexes from `first`. Each has a term and a location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetch {
    pub first: LogIndex,
    pub terms: Vec<Term>,
    pub locations: Vec<EntryLocation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Follower,
    /// Runs a pre-vote, which does not raise the term.
    PreCandidate,
    Candidate,
    Leader,
}

impl From<StateRole> for Role {
    fn from(role: StateRole) -> Self {
        match role {
            StateRole::Follower => Self::Follower,
            StateRole::PreCandidate => Self::PreCandidate,
            StateRole::Candidate => Self::Candidate,
            StateRole::Leader => Self::Leader,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoleChange {
    pub term: Term,
    pub role: Role,
    /// The leader of this term, as far as this replica knows.
    pub leader: Option<ReplicaId>,
}

/// A membership that has come into force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipApplied {
    /// The entry that changed it.
    pub index: LogIndex,
    pub term: Term,
    pub membership: Membership,
    /// This replica is no longer a member: its caller destroys it.
    pub removed: bool,
}
