//! Decides how to recover one group from its remaining copies.
//!
//! A pure function. Invariants: a group with a usable majority of voters is left unchanged, because Raft then loses
//! nothing. Otherwise the copy with the most up-to-date intact log, by term and then index, becomes the sole voter; its
//! log is truncated only at a payload that no copy has. Directories restored from disk snapshots have lost acknowledged
//! entries, so their majorities do not count: see [`decide_restored`].

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    ids::{GroupId, LogIndex, ReplicaId, Term},
    log::record::EntryLocation,
    replication::group::{GroupStart, Membership},
};

/// How far a rebuilt group's term exceeds all known terms. Missing replicas may have held more elections, and clients
/// reject a leader epoch below one that they have seen.
pub const TERMS_SKIPPED: u64 = 1000;
/// Kafka's leader epochs have 31 bits.
const TERM_MAX: u64 = i32::MAX as u64;

/// A replica of a group as one data directory has it.
#[derive(Debug)]
pub struct Copy<'a> {
    /// The index of the directory in the given list.
    pub directory: usize,
    /// The cluster would still admit this directory: it has not been replaced.
    pub is_admitted: bool,
    pub start: &'a GroupStart,
    /// The membership as of the commit index that this copy knows.
    pub membership: Membership,
    /// The replicas named in the copy's log or creation record.
    pub named: BTreeSet<ReplicaId>,
    /// A snapshot transfer was in progress, so the batches do not match the state.
    pub unfinished: bool,
    /// The WAL was truncated at damage, so votes or acknowledgements may be lost.
    pub is_cut: bool,
}

/// One member of a group, and the copy found for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub replica: ReplicaId,
    pub votes: bool,
    /// `None` if no directory has the member.
    pub copy: Option<CopyFinding>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyFinding {
    pub directory: usize,
    pub term: Term,
    pub last: LogIndex,
    pub commit: LogIndex,
    pub applied: LogIndex,
    /// Entries that are not applied and whose payload is damaged here.
    pub damaged: Vec<LogIndex>,
    /// The damaged entries that no other directory has.
    pub lost: Vec<LogIndex>,
}

/// The recovery plan for one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupPlan {
    pub group: GroupId,
    /// The members of the newest membership that any copy knows, in id order.
    pub members: Vec<Member>,
    /// The highest index known to be committed.
    pub commit: LogIndex,
    pub verdict: Verdict,
    /// The copies cannot come from a cluster that simply stopped: some disks were rolled back.
    pub is_rolled_back: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "an offline command makes one for each group")]
pub enum Verdict {
    /// A majority is intact, so the group needs no recovery.
    Healthy,
    /// No usable copy exists.
    NoCopy,
    SoleVoter(SoleVoter),
}

/// The plan to make one replica the group's sole voter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SoleVoter {
    pub directory: usize,
    pub replica: ReplicaId,
    /// The last entry that is kept, and its term.
    pub end: (LogIndex, Term),
    /// The first and last index of this copy's discarded entries, if any.
    pub dropped: Option<(LogIndex, LogIndex)>,
    /// Every member's copy was found, and none has a truncated WAL, so together they hold every acknowledged entry.
    pub has_all_copies: bool,
    /// Payloads that come from other directories.
    pub fills: BTreeMap<LogIndex, (usize, EntryLocation)>,
    /// The rebuilt group's term.
    pub term: Term,
    /// Replicas that must never rejoin.
    pub removed: BTreeSet<ReplicaId>,
    /// Directories whose committed entries are all kept. Their replicas can rejoin and catch up.
    pub followers: Vec<usize>,
    /// Directories whose copies of the group are discarded.
    pub given_up: Vec<usize>,
    /// Directories whose copies have diverged. Their nodes replace those replicas, and keep the old files.
    pub diverged: Vec<usize>,
    /// Directories whose copies become learners, so that they cannot elect a leader among themselves.
    pub demoted: Vec<usize>,
}

impl Copy<'_> {
    fn last(&self) -> LogIndex {
        self.start.log.last_log_index()
    }

    /// The term of an index, which must be in the log.
    fn term_of(&self, index: LogIndex) -> Term {
        self.start.log.log_term(index)
    }

    fn commit(&self) -> LogIndex {
        self.start.hard_state.commit.max(self.start.applied).min(self.last())
    }

    /// False for a new replica that has received nothing yet, and so knows no voters.
    fn knows_voters(&self) -> bool {
        !self.membership.voters.is_empty()
    }

    fn can_start(&self) -> bool {
        self.is_admitted && !self.unfinished && !self.is_cut
    }

    /// Whether this copy can follow `best` truncated at `end`, which requires that all its committed entries are kept.
    fn can_follow(&self, best: &Self, end: LogIndex) -> bool {
        let commit = self.commit();
        let has_later_batches = self.start.fetched.is_some_and(|origin| origin.index > end);
        self.can_start() && commit <= end && !has_later_batches && !self.differs_from(best, commit)
    }

    /// Whether the two logs are known to have different entries at or before `index`. Terms can repeat after a restore.
    fn differs_from(&self, other: &Self, index: LogIndex) -> bool {
        !self.start.log.shares_history(&other.start.log, index.min(self.last()).min(other.last()))
    }

    /// Whether these copies have enough votes to elect this one.
    fn can_be_elected_by(&self, copies: &[&Self]) -> bool {
        let has_majority = |voters: &BTreeSet<ReplicaId>| {
            voters.is_empty()
                || 2 * copies.iter().filter(|copy| voters.contains(&copy.start.replica)).count() > voters.len()
        };
        self.membership.is_voter(self.start.replica)
            && !self.unfinished
            && has_majority(&self.membership.voters)
            && has_majority(&self.membership.voters_outgoing)
    }

    fn damaged(&self) -> impl Iterator<Item = LogIndex> + '_ {
        self.start.log.faulty().filter(|index| *index > self.start.applied)
    }

    /// The location of an intact local payload for the entry that `other` has at `index`.
    fn payload_for(&self, other: &Self, index: LogIndex) -> Option<EntryLocation> {
        let (log, wanted) = (&self.start.log, other.start.log.location(index)?);
        let is_here = log.truncated_index() < index
            && index <= log.last_log_index()
            && log.log_term(index) == other.term_of(index)
            && !log.is_faulty(index);
        let location = is_here.then(|| log.location(index)).flatten()?;
        let key = |location: EntryLocation| (location.context_length, location.data_length, location.crc);
        (key(location) == key(wanted)).then_some(location)
    }
}

/// The usable prefix of a copy's log.
#[derive(Clone, Debug)]
struct Usable {
    end: LogIndex,
    term: Term,
    fills: BTreeMap<LogIndex, (usize, EntryLocation)>,
}

fn usable(copy: &Copy<'_>, copies: &[Copy<'_>]) -> Usable {
    let mut fills = BTreeMap::new();
    let mut end = copy.last();
    for index in copy.damaged() {
        let source = copies.iter().find_map(|other| Some((other.directory, other.payload_for(copy, index)?)));
        match source {
            Some(source) => drop(fills.insert(index, source)),
            None => {
                end = LogIndex(index.0 - 1);
                break;
            }
        }
    }
    Usable { end, term: copy.term_of(end), fills }
}

fn finding(copy: &Copy<'_>, copies: &[Copy<'_>]) -> CopyFinding {
    let damaged: Vec<LogIndex> = copy.damaged().collect();
    let is_lost = |index: &LogIndex| copies.iter().all(|other| other.payload_for(copy, *index).is_none());
    CopyFinding {
        directory: copy.directory,
        term: copy.start.hard_state.term,
        last: copy.last(),
        commit: copy.commit(),
        applied: copy.start.applied,
        lost: damaged.iter().copied().filter(is_lost).collect(),
        damaged,
    }
}

/// Whether copies committed different entries, or could elect a leader that lacks an entry committed by `newest`.
fn is_rolled_back(newest: &Copy<'_>, copies: &[Copy<'_>]) -> bool {
    let whole = copies.iter().filter(|copy| copy.is_admitted && !copy.is_cut && copy.knows_voters());
    let committed = (newest.term_of(newest.commit()), newest.commit());
    let behind: Vec<&Copy<'_>> =
        whole.clone().filter(|copy| (copy.term_of(copy.last()), copy.last()) < committed).collect();
    let mut members = whole.filter(|copy| newest.membership.contains(copy.start.replica));
    // A replica that lags because its partition moved away is no sign of a rollback, so ignore it. A replica that an
    // interrupted recovery left behind does count.
    let counts = |copy: &Copy<'_>| {
        copy.membership == newest.membership || copy.term_of(copy.last()).0 + TERMS_SKIPPED <= committed.0.0
    };
    behind.iter().any(|copy| counts(copy) && copy.can_be_elected_by(&behind))
        || members.any(|copy| copy.differs_from(newest, copy.commit().min(newest.commit())))
}

/// Plans a group's recovery. `copies` are all its readable copies, at least one.
pub fn decide(group: GroupId, copies: &[Copy<'_>]) -> GroupPlan {
    decide_group(group, copies, false)
}

/// Plans a restore from disk snapshots: the newest copy becomes the sole voter even if a majority is present.
pub fn decide_restored(group: GroupId, copies: &[Copy<'_>]) -> GroupPlan {
    decide_group(group, copies, true)
}

fn decide_group(group: GroupId, copies: &[Copy<'_>], is_restore: bool) -> GroupPlan {
    let newest = copies
        .iter()
        .filter(|copy| copy.knows_voters())
        .max_by_key(|copy| (copy.term_of(copy.commit()), copy.commit(), std::cmp::Reverse(copy.directory)));
    let membership = newest.map(|copy| copy.membership.clone()).unwrap_or_default();
    let commit = copies.iter().map(Copy::commit).max().unwrap_or_default();
    // If two directories have the same replica, take the newer; the other is an old disk or a backup.
    let copy_of = |replica: ReplicaId| {
        let same = copies.iter().filter(|copy| copy.start.replica == replica && copy.knows_voters());
        same.max_by_key(|copy| (copy.is_admitted, copy.start.hard_state.term, copy.last()))
    };
    let members: Vec<Member> = membership
        .members()
        .into_iter()
        .map(|replica| Member {
            replica,
            votes: membership.is_voter(replica),
            copy: copy_of(replica).map(|copy| finding(copy, copies)),
        })
        .collect();
    // Running nodes cannot fetch payloads from a directory that is no longer in the cluster.
    let others: Vec<&Copy<'_>> =
        membership.members().into_iter().filter_map(copy_of).filter(|copy| copy.is_admitted).collect();
    let is_intact = |replica: &ReplicaId| {
        let is_whole = |copy: &Copy<'_>| {
            copy.damaged().all(|index| others.iter().any(|other| other.payload_for(copy, index).is_some()))
        };
        copy_of(*replica).is_some_and(|copy| copy.is_admitted && !copy.is_cut && is_whole(copy))
    };
    let has_majority =
        |voters: &BTreeSet<ReplicaId>| voters.iter().filter(|replica| is_intact(replica)).count() > voters.len() / 2;
    let has_quorum = has_majority(&membership.voters)
        && (membership.voters_outgoing.is_empty() || has_majority(&membership.voters_outgoing));
    let verdict = if has_quorum && !is_restore {
        Verdict::Healthy
    } else {
        let candidates = membership.members().into_iter().filter_map(copy_of);
        let candidates = candidates.filter(|copy| copy.is_admitted && !copy.unfinished);
        let candidates = candidates.map(|copy| (copy, usable(copy, copies)));
        let best = candidates.max_by_key(|(copy, usable)| {
            let votes = membership.is_voter(copy.start.replica);
            let fewest_fills = std::cmp::Reverse(usable.fills.len());
            (usable.term, usable.end, fewest_fills, votes, std::cmp::Reverse(copy.directory))
        });
        match best {
            Some((copy, usable)) => {
                // An interrupted restore leaves the followers out of the membership, so consider every copy that is not
                // recorded as removed.
                let others: Vec<&Copy<'_>> = if is_restore {
                    copies.iter().filter(|other| !copy.start.removed.contains(&other.start.replica)).collect()
                } else {
                    others
                };
                // A diverged copy can stay: the leader detects it, and its node keeps the files and gets a new replica.
                let has_diverged = |other: &Copy<'_>| {
                    is_restore && other.can_start() && other.differs_from(copy, other.commit().min(usable.end))
                };
                let stays = |other: &&Copy<'_>| {
                    other.start.replica != copy.start.replica
                        && (other.can_follow(copy, usable.end) || has_diverged(other))
                };
                let staying: Vec<&Copy<'_>> = others.into_iter().filter(stays).collect();
                let mut sole = sole(copy, &usable, copies, &members, &staying);
                sole.diverged =
                    staying.iter().filter(|other| has_diverged(other)).map(|other| other.directory).collect();
                sole.followers.retain(|directory| !sole.diverged.contains(directory));
                Verdict::SoleVoter(sole)
            }
            None => Verdict::NoCopy,
        }
    };
    let is_rolled_back = newest.is_some_and(|newest| is_rolled_back(newest, copies));
    GroupPlan { group, members, commit, verdict, is_rolled_back }
}

fn sole(
    copy: &Copy<'_>,
    usable: &Usable,
    copies: &[Copy<'_>],
    members: &[Member],
    followers: &[&Copy<'_>],
) -> SoleVoter {
    let own = copy.start.replica;
    let term = copies.iter().map(|copy| copy.start.hard_state.term.0).max().unwrap_or(0) + TERMS_SKIPPED;
    let mut removed: BTreeSet<ReplicaId> = members.iter().map(|member| member.replica).collect();
    for other in copies {
        removed.extend(&other.start.removed);
        removed.extend(&other.named);
        removed.extend(other.membership.members());
    }
    removed.remove(&own);
    removed.retain(|replica| followers.iter().all(|follower| follower.start.replica != *replica));
    let followers: Vec<usize> = followers.iter().map(|follower| follower.directory).collect();
    let is_given_up = |other: &&Copy<'_>| {
        other.directory != copy.directory && other.knows_voters() && !followers.contains(&other.directory)
    };
    let given_up = copies.iter().filter(is_given_up).map(|other| other.directory).collect();
    let others: Vec<&Copy<'_>> =
        copies.iter().filter(|other| other.directory != copy.directory && other.is_admitted && !other.is_cut).collect();
    // If there are several followers, make them learners too. They rejoin one by one, and each would treat the old
    // members that its snapshot does not list as removed.
    let is_one_of_several =
        |other: &Copy<'_>| followers.len() > 1 && followers.contains(&other.directory) && other.knows_voters();
    let demoted = others.iter().filter(|other| other.can_be_elected_by(&others) || is_one_of_several(other));
    let demoted = demoted.map(|other| other.directory).collect();
    SoleVoter {
        directory: copy.directory,
        replica: own,
        end: (usable.end, usable.term),
        dropped: (usable.end < copy.last()).then(|| (usable.end.next(), copy.last())),
        has_all_copies: members.iter().all(|member| member.copy.is_some()) && !copies.iter().any(|copy| copy.is_cut),
        fills: usable.fills.clone(),
        term: Term(term.min(TERM_MAX)),
        removed,
        followers,
        given_up,
        diverged: Vec::new(),
        demoted,
    }
}
