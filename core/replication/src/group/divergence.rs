//! Compares this replica's history with that of every replica that it talks to.
//!
//! Each message carries an *anchor*: an index of the sender's log, and the [running hash](super::history) there. A leader
//! anchors a message at the entry that it builds on. Responses and votes are anchored at the sender's commit index.
//!
//! Invariants: a follower appends only to the leader's own history. A candidate counts a vote, and a leader a response, only if
//! its log holds everything that the sender has committed. Raft guarantees both unless disks were rolled back, and dropping a
//! message is always safe. Does not replace a replica: it names those that a majority contradicts.

use std::collections::BTreeSet;

use kauri_base::ids::{LogIndex, ReplicaId, Term};
use kauri_log::wal::entry_crc;
use raft::prelude::{Message, MessageType};
use raft_proto::eraftpb::Anchor;

use super::{Group, Refused};
use crate::{is_from_leader, peer::campaign::majority_up};

#[derive(Debug, Default)]
pub(super) struct Divergence {
    /// Where the log ended when this replica started. Only these entries can be from before a rollback.
    last_at_start: LogIndex,
    commit_at_start: LogIndex,
    is_confirmed: bool,
    /// The leader of this term has another entry under the index and term of this one.
    disputed: Option<(Term, LogIndex)>,
    /// Replicas that have another history, and the term in which this replica found that as their leader.
    differing: (Term, BTreeSet<ReplicaId>),
    /// Another history was met since a leader last committed.
    has_conflict: bool,
}

/// What this log says about an anchor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Same,
    /// This log has another entry there that Raft would keep: it is committed, or it has the same term.
    Conflict,
    /// This log ends before, or has an entry there that a leader may overwrite.
    Missing,
    /// The entry here has the same term and no checksum yet, or is older than all milestones.
    Unknown,
}

impl Divergence {
    pub(super) fn new(commit_at_start: LogIndex, last_at_start: LogIndex) -> Self {
        Self { last_at_start, commit_at_start, ..Self::default() }
    }
}

impl Group {
    /// Whether a leader has shown since the start that it has what this replica has applied. Only then may a follower serve it.
    pub fn is_history_confirmed(&self) -> bool {
        self.divergence.is_confirmed
    }

    /// Whether this leader, which has applied its empty first entry, must apply a command before it serves.
    ///
    /// The first leader after a full stop may repeat a term of a lost history, and the empty entries are equal then. Followers
    /// defend only what they know to be committed. A command carries the time, so no other history has it.
    pub fn needs_distinct_entry(&self) -> bool {
        !self.divergence.is_confirmed
            && self.divergence.commit_at_start > LogIndex::TRUNCATED_AT_CREATION
            && !self.is_single_voter()
            && !self.log().hashes().has_command_in_term(self.applied)
    }

    /// Whether this replica has met another history, and knows no leader that a majority follows.
    pub fn has_unresolved_conflict(&self) -> bool {
        self.divergence.has_conflict && !self.has_established_leader()
    }

    /// Whether this leader has found that the member has another history.
    pub fn differs(&self, member: ReplicaId) -> bool {
        let (term, members) = &self.divergence.differing;
        members.contains(&member) && *term == self.term()
    }

    /// The members whose history differs from the one that this leader shares with a majority of running voters.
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
        let halves = [&self.membership.voters, &self.membership.voters_outgoing];
        let has_majority = halves.into_iter().all(|voters| majority_up(voters.iter().copied(), agrees));
        members.iter().copied().filter(|member| has_majority && self.membership.contains(*member)).collect()
    }

    /// Gives each outgoing message its anchor.
    pub(super) fn anchor_messages(&mut self) {
        let mut outbox = std::mem::take(&mut self.outbox);
        for message in &mut outbox {
            let index = match is_from_leader(message) {
                true => built_on(message),
                false => self.commit_index().max(self.disputed().unwrap_or_default()),
            };
            let log = self.log();
            let index = index.min(self.last_hashed()).max(log.truncated_index());
            message.anchor = Some(Anchor {
                index: index.0,
                term: log.log_term(index).0,
                hash: log.hashes().at(index).expect("it lies between the first and the last hash"),
                milestone: log.hashes().milestone_at(index).unwrap_or_default(),
                sender_term: self.term().0,
            });
        }
        self.outbox = outbox;
    }

    /// Sees a valid message before raft-rs does.
    pub(super) fn check_history(&mut self, message: &Message) -> Result<(), Refused> {
        let Some(anchor) = &message.anchor else { return Ok(()) };
        let result = match is_from_leader(message) {
            true if message.term < self.term().0 => Ok(()),
            true => self.check_leader(message, anchor),
            false => self.check_member(message, anchor),
        };
        self.divergence.has_conflict = result == Err(Refused::OtherHistory) || self.has_unresolved_conflict();
        result
    }

    fn check_leader(&mut self, message: &Message, anchor: &Anchor) -> Result<(), Refused> {
        let (comparison, index) = (self.compare(anchor), LogIndex(anchor.index));
        let conflict = if comparison == Comparison::Conflict { Some(index) } else { self.first_namesake(message) };
        if let Some(index) = conflict {
            self.divergence.disputed = Some((Term(message.term), index));
        }
        if self.divergence.disputed.is_some_and(|(term, _)| term.0 == message.term) {
            self.divergence.is_confirmed = false;
            // The anchor of the response shows the conflict to the leader.
            let mut heartbeat =
                Message { from: message.from, to: message.to, term: message.term, ..Message::default() };
            heartbeat.set_msg_type(MessageType::MsgHeartbeat);
            self.step_checked(heartbeat)?;
            return Err(Refused::OtherHistory);
        }
        // A leader has no hash of entries that it has not begun to write. It sends the message again.
        if index < built_on(message).min(self.divergence.last_at_start) {
            return Err(Refused::NotComparable);
        }
        self.divergence.is_confirmed |= comparison == Comparison::Same && index >= self.divergence.commit_at_start;
        Ok(())
    }

    /// The first entry of an append that this log has under the same index and term, but with other bytes.
    fn first_namesake(&self, message: &Message) -> Option<LogIndex> {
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
        let votes = [MessageType::MsgRequestVoteResponse as i32, MessageType::MsgRequestPreVoteResponse as i32];
        let is_vote = votes.contains(&message.msg_type) && !message.reject;
        let is_response = self.is_leader() && message.term == term.0;
        let differs = match self.compare(anchor) {
            Comparison::Conflict => true,
            // A leader has everything that was committed up to its term.
            Comparison::Missing if self.is_leader() && anchor.sender_term <= term.0 => true,
            Comparison::Missing if is_response => return Err(Refused::NotComparable),
            Comparison::Missing => is_vote && !self.is_leader(),
            Comparison::Unknown if is_response && anchor.index > self.commit_index().0 => {
                return Err(Refused::NotComparable);
            }
            Comparison::Same | Comparison::Unknown => is_response && self.differs(sender),
        };
        if !differs {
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

    /// Later entries have no checksum yet, or a message of this turn has overwritten them.
    fn last_hashed(&self) -> LogIndex {
        self.log().hashes().last().min(LogIndex(self.node.raft.raft_log.unstable.offset - 1))
    }

    fn disputed(&self) -> Option<LogIndex> {
        self.divergence.disputed.filter(|(term, _)| *term == self.term()).map(|(_, index)| index)
    }

    fn has_established_leader(&self) -> bool {
        self.leader().is_some() && self.commit_is_current_term() && self.disputed().is_none()
    }
}

/// The entry that a leader's message expects in the follower's log.
fn built_on(message: &Message) -> LogIndex {
    LogIndex(match &message.snapshot {
        Some(snapshot) => snapshot.get_metadata().index,
        None if message.msg_type == MessageType::MsgAppend as i32 => message.index,
        None => message.commit,
    })
}
