//! Compares this replica's history with that of every replica that it talks to.
//!
//! Each message carries an *anchor*: an index of the sender's log, and the [running hash](super::history) there. A
//! leader uses the entry that its message expects in the follower's log. Responses and votes use the sender's commit
//! index.
//!
//! A state transfer stores record batches from entries that the receiver's log lacks. Their [`BatchOrigin`] is the
//! sender's applied entry. The receiver uses that entry as its anchor until its own commit index reaches it. The
//! receiver cannot check an entry that it lacks, so each new leader has to confirm that it has the entry.
//!
//! Invariants: a follower appends only if its history matches the leader's. A vote or response counts only if the
//! receiver's log holds everything that the sender has committed. Raft guarantees both unless disks were rolled back,
//! and dropping a message is always safe. Only reports replicas that differ from the majority.

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_base::ids::{LogIndex, ReplicaId, Term};
use kauri_log::{
    record::{BatchOrigin, WalRecord},
    wal::entry_crc,
};
use raft::prelude::{Message, MessageType};
use raft_proto::eraftpb::Anchor;

use super::{Group, Refused};
use crate::{is_from_leader, peer::campaign::majority_up};

/// The context of a message that is anchored at a [`BatchOrigin`]: a vote, a heartbeat response that requests a
/// confirmation, or the heartbeat that confirms.
const FETCHED: &[u8] = b"fetched";

#[derive(Debug, Default)]
pub(super) struct Divergence {
    /// The last log index when this replica started. Only entries up to it can predate a disk rollback.
    last_at_start: LogIndex,
    commit_at_start: LogIndex,
    is_confirmed: bool,
    /// A term whose leader has a conflicting entry, and the index of that entry.
    disputed: Option<(Term, LogIndex)>,
    /// The members whose logs diverged from this leader's, and the term in which that was found.
    differing: (Term, BTreeSet<ReplicaId>),
    /// A conflicting history was seen since the group last had an established leader.
    has_conflict: bool,
    fetched: Option<BatchOrigin>,
    /// The term whose leader confirmed having the entry `fetched`. Not persisted: terms can repeat after a restore.
    fetched_confirmed_in: Option<Term>,
}

/// The result of comparing an anchor with the local log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Same,
    /// The local log differs at that index, and Raft would keep the entry: it is committed, or has the same term.
    Conflict,
    /// The local log ends before that index, or has an entry there that a leader may overwrite.
    Missing,
    /// No local hash to compare: the entry has the same term but is not hashed yet, or was compacted too long ago.
    Unknown,
}

impl Divergence {
    pub(super) fn new(commit_at_start: LogIndex, last_at_start: LogIndex, fetched: Option<BatchOrigin>) -> Self {
        Self { last_at_start, commit_at_start, fetched, ..Self::default() }
    }
}

impl Group {
    /// Whether this replica's log hash has matched a leader's since startup. Until then a follower serves no reads.
    pub fn is_history_confirmed(&self) -> bool {
        self.divergence.is_confirmed
    }

    /// Whether this leader, which has applied its empty first entry, must apply a command before it serves.
    ///
    /// After a disk rollback, the first leader may reuse a lost term, and its empty entry would equal the lost one.
    /// Followers only protect entries that they know are committed. A command carries a timestamp, so committing one
    /// distinguishes the two histories.
    pub fn needs_distinct_entry(&self) -> bool {
        !self.divergence.is_confirmed
            && self.divergence.commit_at_start > LogIndex::TRUNCATED_AT_CREATION
            && !self.is_single_voter()
            && !self.log().hashes().has_command_in_term(self.applied)
    }

    /// Whether this replica has seen a log that diverges from its own, and knows no leader that a majority follows.
    pub fn has_unresolved_conflict(&self) -> bool {
        self.divergence.has_conflict && !self.has_established_leader()
    }

    /// Whether this leader has found that the member's log diverges from its own.
    pub fn differs(&self, member: ReplicaId) -> bool {
        let (term, members) = &self.divergence.differing;
        members.contains(&member) && *term == self.term()
    }

    /// The members whose logs diverge from this leader's. Empty unless a majority of voters is up and matches it.
    pub fn outvoted(&self, is_up: impl Fn(ReplicaId) -> bool) -> Vec<ReplicaId> {
        let (term, members) = &self.divergence.differing;
        if members.is_empty() || *term != self.term() || !self.is_leader() || !self.commit_is_current_term() {
            return Vec::new();
        }
        let has_this_term = |index: LogIndex| self.node.raft.raft_log.match_term(index.0, term.0);
        let agrees = |voter: ReplicaId| {
            let follows = self.progress_of(voter).is_some_and(|progress| has_this_term(progress.matched));
            follows && !members.contains(&voter) && is_up(voter)
        };
        let has_majority = self.is_quorum(agrees);
        members.iter().copied().filter(|member| has_majority && self.membership.contains(*member)).collect()
    }

    /// The position and hash of the applied entry, which identify the history of batches sent in a state transfer.
    pub fn batch_origin(&self) -> BatchOrigin {
        self.fingerprint_at(self.applied)
    }

    /// The sender's log position for the batches stored by a state transfer, while it is beyond the applied index.
    pub fn fetched_origin(&self) -> Option<BatchOrigin> {
        self.divergence.fetched.filter(|origin| origin.index > self.applied)
    }

    /// Call before storing a state transfer's batches. Returns a WAL record of `origin`, unless already covered.
    #[must_use]
    pub fn note_fetched(&mut self, origin: BatchOrigin) -> Option<WalRecord> {
        (origin.index > self.fetched_origin().map_or(self.applied, |known| known.index)).then(|| {
            self.divergence.fetched = Some(origin);
            self.divergence.fetched_confirmed_in = Some(origin.sender_term);
            WalRecord::Fetched { group: self.group, replica: self.replica, origin }
        })
    }

    /// Whether a state transfer may continue: the current leader's history has the batches that were fetched so far.
    pub fn may_fetch_from_leader(&self) -> bool {
        self.unconfirmed_origin(self.term()).is_none()
    }

    /// Carries the leader's confirmation of fetched batches across a snapshot install, or appends would be dropped.
    pub fn inherit_confirmation(&mut self, replaced: &Self) {
        self.divergence.fetched_confirmed_in = replaced.divergence.fetched_confirmed_in;
    }

    /// Attaches an anchor, a log index and the running hash there, to each outgoing message.
    pub(super) fn anchor_messages(&mut self) {
        let mut outbox = std::mem::take(&mut self.outbox);
        let at = |index: LogIndex| self.fingerprint_at(index.min(self.last_hashed()).max(self.log().truncated_index()));
        for message in outbox.iter_mut().filter(|message| message.anchor.is_none()) {
            let origin = match (self.disputed(), self.uncommitted_origin()) {
                _ if is_from_leader(message) => at(previous_index(message)),
                (None, Some(origin)) => {
                    if is_vote(message) {
                        message.context = Bytes::from_static(FETCHED);
                    }
                    BatchOrigin { sender_term: origin.sender_term.max(self.term()), ..origin }
                }
                (disputed, _) => at(self.commit_index().max(disputed.unwrap_or_default())),
            };
            message.anchor = Some(anchor_of(origin));
        }
        self.outbox = outbox;
    }

    /// Checks the sender's log hash in a validated message against the local log, before raft-rs gets the message.
    pub(super) fn check_history(&mut self, message: &mut Message) -> Result<(), Refused> {
        let Some(anchor) = message.anchor else { return Ok(()) };
        let result = match is_from_leader(message) {
            true if message.term < self.term().0 => Ok(()),
            true => self.check_leader(message, &anchor),
            false => self.check_member(message, &anchor),
        };
        self.divergence.has_conflict = result == Err(Refused::OtherHistory) || self.has_unresolved_conflict();
        result
    }

    fn check_leader(&mut self, message: &mut Message, anchor: &Anchor) -> Result<(), Refused> {
        let (comparison, index) = (self.compare(anchor), LogIndex(anchor.index));
        let conflict =
            if comparison == Comparison::Conflict { Some(index) } else { self.first_conflicting_entry(message) };
        if let Some(index) = conflict {
            self.divergence.disputed = Some((Term(message.term), index));
        }
        if self.divergence.disputed.is_some_and(|(term, _)| term.0 == message.term) {
            self.divergence.is_confirmed = false;
            // Trigger a heartbeat response, whose log hash shows the conflict to the leader.
            self.step_checked(heartbeat(message.from, message.to, message.term, b""))?;
            return Err(Refused::OtherHistory);
        }
        let unconfirmed = self.unconfirmed_origin(Term(message.term));
        if message.context == FETCHED {
            if unconfirmed.is_some_and(|origin| (origin.index, origin.hash) == (index, anchor.hash)) {
                self.divergence.fetched_confirmed_in = Some(Term(message.term));
            }
            // raft-rs repeats the context in its response, which would request another confirmation.
            message.context.clear();
        }
        if self.unconfirmed_origin(Term(message.term)).is_some() {
            self.step_checked(heartbeat(message.from, message.to, message.term, FETCHED))?;
            return Err(Refused::NotComparable);
        }
        // The leader has not yet hashed the entry that this message expects here. Drop the message; the leader retries.
        if index < previous_index(message).min(self.divergence.last_at_start) {
            return Err(Refused::NotComparable);
        }
        self.divergence.is_confirmed |= comparison == Comparison::Same && index >= self.divergence.commit_at_start;
        Ok(())
    }

    /// The first entry of an append that this log has under the same index and term, but with other bytes.
    fn first_conflicting_entry(&self, message: &Message) -> Option<LogIndex> {
        let (log, last) = (self.log(), self.divergence.last_at_start.min(self.last_hashed()));
        message.entries.iter().take_while(|entry| entry.index <= last.0).find_map(|entry| {
            let (index, term) = (LogIndex(entry.index), Term(entry.term));
            let is_here = index > log.truncated_index() && log.log_term(index) == term;
            let own = is_here.then(|| log.location(index))??;
            (own.crc != entry_crc(self.group, index, term, &entry.context, &entry.data)).then_some(index)
        })
    }

    fn check_member(&mut self, message: &Message, anchor: &Anchor) -> Result<(), Refused> {
        let (sender, term) = (ReplicaId(message.from), self.term());
        let (is_vote, is_fetched) = (is_vote(message) && !self.is_leader(), message.context == FETCHED);
        // Lagging replicas may vote for each other, so a missing entry shows a conflict only once the votes are a
        // quorum.
        let has_voted = |voter: ReplicaId| voter == sender || self.node.raft.prs().votes().get(&voter.0) == Some(&true);
        let elects = is_vote && self.is_quorum(has_voted);
        let is_missing =
            |origin| matches!(self.compare(&anchor_of(origin)), Comparison::Missing | Comparison::Conflict);
        if elects && self.uncommitted_origin().is_some_and(is_missing) {
            return Err(Refused::OtherHistory);
        }
        let is_response = self.is_leader() && message.term == term.0;
        let differs = match self.compare(anchor) {
            Comparison::Conflict => true,
            // A leader has every entry committed up to its term, so a missing one means that the logs have diverged.
            Comparison::Missing if self.is_leader() && anchor.sender_term <= term.0 => true,
            Comparison::Missing if is_response || is_vote && is_fetched && !elects => {
                return Err(Refused::NotComparable);
            }
            Comparison::Missing => is_vote,
            Comparison::Unknown if is_response && anchor.index > self.commit_index().0 => {
                return Err(Refused::NotComparable);
            }
            Comparison::Same | Comparison::Unknown => is_response && self.differs(sender),
        };
        if !differs {
            if is_response && is_fetched {
                self.outbox
                    .push(Message { anchor: Some(*anchor), ..heartbeat(message.to, message.from, term.0, FETCHED) });
            }
            return Ok(());
        }
        if self.is_leader() {
            if self.divergence.differing.0 != term {
                self.divergence.differing = (term, BTreeSet::new());
            }
            self.divergence.differing.1.insert(sender);
        }
        Err(Refused::OtherHistory)
    }

    fn compare(&self, anchor: &Anchor) -> Comparison {
        let (index, hashes) = (LogIndex(anchor.index), self.log().hashes());
        if index < self.log().truncated_index() {
            return match hashes.milestone_at(index) {
                Some(hash) if hash == anchor.milestone => Comparison::Same,
                Some(_) => Comparison::Conflict,
                None => Comparison::Unknown,
            };
        }
        let has_term = || index <= self.last_index() && self.node.raft.raft_log.match_term(anchor.index, anchor.term);
        match hashes.at(index).filter(|_| index <= self.last_hashed()) {
            Some(hash) if hash == anchor.hash => Comparison::Same,
            Some(_) if has_term() => Comparison::Conflict,
            None if has_term() => Comparison::Unknown,
            Some(_) | None if index <= self.commit_index() => Comparison::Conflict,
            Some(_) | None => Comparison::Missing,
        }
    }

    /// The last index with a valid hash. Later entries have no checksum yet, or were overwritten in this turn.
    fn last_hashed(&self) -> LogIndex {
        self.log().hashes().last().min(LogIndex(self.node.raft.raft_log.unstable.offset - 1))
    }

    fn fingerprint_at(&self, index: LogIndex) -> BatchOrigin {
        let log = self.log();
        BatchOrigin {
            index,
            term: log.log_term(index),
            hash: log.hashes().at(index).expect("the index is within the hashed part of the log"),
            milestone: log.hashes().milestone_at(index).unwrap_or_default(),
            sender_term: self.term(),
        }
    }

    /// The origin of a state transfer's batches, while above the commit index. Later the commit's hash covers it.
    fn uncommitted_origin(&self) -> Option<BatchOrigin> {
        self.divergence.fetched.filter(|origin| origin.index > self.commit_index())
    }

    fn unconfirmed_origin(&self, term: Term) -> Option<BatchOrigin> {
        self.uncommitted_origin().filter(|_| self.divergence.fetched_confirmed_in != Some(term))
    }

    fn is_quorum(&self, contains: impl Fn(ReplicaId) -> bool) -> bool {
        let halves = [&self.membership.voters, &self.membership.voters_outgoing];
        halves.into_iter().all(|voters| majority_up(voters.iter().copied(), &contains))
    }

    fn disputed(&self) -> Option<LogIndex> {
        self.divergence.disputed.filter(|(term, _)| *term == self.term()).map(|(_, index)| index)
    }

    fn has_established_leader(&self) -> bool {
        self.leader().is_some() && self.commit_is_current_term() && self.disputed().is_none()
    }
}

fn anchor_of(BatchOrigin { index, term, hash, milestone, sender_term }: BatchOrigin) -> Anchor {
    Anchor { index: index.0, term: term.0, hash, milestone, sender_term: sender_term.0 }
}

fn heartbeat(from: u64, to: u64, term: u64, context: &'static [u8]) -> Message {
    let (msg_type, context) = (MessageType::MsgHeartbeat as i32, Bytes::from_static(context));
    Message { msg_type, from, to, term, context, ..Message::default() }
}

fn is_vote(message: &Message) -> bool {
    let votes = [MessageType::MsgRequestVoteResponse as i32, MessageType::MsgRequestPreVoteResponse as i32];
    votes.contains(&message.msg_type) && !message.reject
}

/// The entry that a leader's message expects in the follower's log.
fn previous_index(message: &Message) -> LogIndex {
    LogIndex(match &message.snapshot {
        Some(snapshot) => snapshot.get_metadata().index,
        None if message.msg_type == MessageType::MsgAppend as i32 => message.index,
        None => message.commit,
    })
}
