//! The state of one transactional id, and the rules by which commands change it.
//!
//! Invariant: epoch and transaction number only grow. The highest epoch is reserved for markers that fence a producer.
//! A restored coordinator may reuse an epoch, but never a transaction number, unless clocks go back.

use std::collections::BTreeSet;

use kauri_base::{
    ids::{GroupId, LogIndex, ProducerEpoch, ProducerId, UserId},
    time::Wall,
};

use super::{Refusal, Reply};
use crate::participant::{Marker, ProducerIdentity};

/// The highest epoch that a producer gets. The next epoch bump gives it a new producer id instead.
pub const LAST_EPOCH: ProducerEpoch = ProducerEpoch(i16::MAX - 1);

/// Transaction numbers that a new term skips per elapsed millisecond: more than one id can use in that time.
const NUMBERS_PER_MS: u64 = 64;
/// Caps the elapsed time in `skip_numbers` at 139 years, so a broken clock cannot exhaust the transaction numbers.
const SKIPPED_MS_MAX: u64 = 1 << 42;
const EARLIER_TERMS_MAX: usize = 3;

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Phase {
        /// No transaction since the producer started.
        Empty = 0,
        Open = 1,
        /// Decided. Some participants may lack the marker.
        Ending(Marker) = 2,
        Complete { is_commit: bool } = 3,
    }

    /// A transactional id with its current or last transaction.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Transaction {
        pub producer: ProducerIdentity,
        /// The previous producer id and epoch, still accepted to retry an epoch bump or to resume after a timeout
        /// (KIP-360).
        previous: Option<ProducerIdentity>,
        pub timeout_ms: u32,
        /// The number of the current or last transaction; 0 before the first.
        pub number: u64,
        /// Bit `i`: transaction `number - i` committed.
        commits: u64,
        /// The coordinator's term when the last transaction began. Numbers are consecutive only within a term.
        term: i32,
        /// The final `number` and `commits` of the last few terms in which a transaction committed, newest first.
        earlier_commits: Vec<(u64, u64)>,
        /// A transaction has ended within the current epoch, so the epoch does not fence its late requests.
        pub shares_epoch: bool,
        pub phase: Phase,
        pub participants: BTreeSet<GroupId>,
        pub started: Wall,
        /// The open transaction is at least this old, by the monotonic clocks of its coordinators.
        pub(super) age_ms: u32,
        /// The last command that changed the id.
        pub(super) changed: (LogIndex, Wall),
        /// The user whose share of the coordinator is charged for this id.
        pub(super) owner: Option<UserId>,
    }
}

impl Phase {
    /// Kafka's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Open => "Ongoing",
            Self::Ending(Marker { is_commit: true, .. }) => "PrepareCommit",
            Self::Ending(_) => "PrepareAbort",
            Self::Complete { is_commit: true } => "CompleteCommit",
            Self::Complete { is_commit: false } => "CompleteAbort",
        }
    }

    /// Whether a transaction may hold a last stable offset back.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Open | Self::Ending(_))
    }

    fn decision(self) -> Option<bool> {
        match self {
            Self::Ending(Marker { is_commit, .. }) | Self::Complete { is_commit } => Some(is_commit),
            Self::Empty | Self::Open => None,
        }
    }
}

impl Transaction {
    /// The largest encoded size, without the id's text, its owner and the participants.
    pub(super) const BYTES: usize = 109 + 16 * EARLIER_TERMS_MAX;

    pub(super) fn new(producer: ProducerIdentity, timeout_ms: u32) -> Self {
        Self {
            producer,
            previous: None,
            timeout_ms,
            number: 0,
            commits: 0,
            term: 0,
            earlier_commits: Vec::new(),
            shares_epoch: false,
            phase: Phase::Empty,
            participants: BTreeSet::new(),
            started: Wall(0),
            age_ms: 0,
            changed: Default::default(),
            owner: None,
        }
    }

    pub(super) fn init(
        &mut self,
        expected: Option<ProducerIdentity>,
        timeout_ms: u32,
        spare: ProducerId,
        term: i32,
    ) -> Result<Reply, Refusal> {
        let is_repeated = expected.is_some() && expected == self.previous;
        if !is_repeated && expected.is_some_and(|expected| expected != self.producer) {
            return Err(Refusal::Fenced);
        }
        match self.phase {
            Phase::Ending(_) => return Err(Refusal::Ending),
            // The producer already opened a transaction in its new epoch, so this request is a delayed duplicate.
            Phase::Open if is_repeated => return Ok(Reply::Producer(self.producer)),
            Phase::Open => {
                self.decide(false, true, term);
                self.previous = expected;
                return Err(Refusal::Ending);
            }
            Phase::Empty | Phase::Complete { .. } => {}
        }
        if !is_repeated {
            self.raise_epoch();
            self.previous = expected;
        }
        (self.phase, self.timeout_ms) = (Phase::Empty, timeout_ms);
        Ok(self.issue_producer(spare))
    }

    /// The number of the open transaction, if it is this producer's and has all these participants.
    pub fn number_with(&self, producer: ProducerIdentity, participants: &[GroupId]) -> Option<u64> {
        let has_all = participants.iter().all(|group| self.participants.contains(group));
        (self.check(producer).is_ok() && self.phase == Phase::Open && has_all).then_some(self.number)
    }

    pub(super) fn join(
        &mut self,
        producer: ProducerIdentity,
        participants: &[GroupId],
        adds: bool,
        now: Wall,
        term: i32,
    ) -> Result<Reply, Refusal> {
        self.check(producer)?;
        if !adds {
            return self.number_with(producer, participants).map(Reply::Joined).ok_or(Refusal::InvalidState);
        }
        match self.phase {
            Phase::Ending(_) => return Err(Refusal::Ending),
            Phase::Open => {}
            Phase::Empty | Phase::Complete { .. } => {
                if self.term != term {
                    self.skip_numbers(now, term);
                }
                (self.phase, self.started, self.age_ms) = (Phase::Open, now, 0);
                (self.number, self.commits) = (self.number + 1, self.commits << 1);
                self.participants.clear();
            }
        }
        self.participants.extend(participants);
        Ok(Reply::Joined(self.number))
    }

    pub(super) fn end(
        &mut self,
        producer: ProducerIdentity,
        is_commit: bool,
        spare: Option<ProducerId>,
        term: i32,
    ) -> Result<Reply, Refusal> {
        if self.previous == Some(producer) {
            return match (self.phase.decision(), spare) {
                (Some(decision), Some(spare)) if decision == is_commit => Ok(self.issue_producer(spare)),
                // Flink repeats a commit from a new process, which may speak an older version.
                (Some(true), None) if is_commit => Ok(Reply::Done),
                (Some(true), Some(_)) => Err(Refusal::InvalidState),
                // Not INVALID_TXN_STATE for a commit after a timeout: Kafka Streams would stop (KAFKA-20785).
                _ => Err(Refusal::Fenced),
            };
        }
        self.check(producer)?;
        let Some(spare) = spare else {
            if self.phase == Phase::Open {
                self.decide(is_commit, false, term);
            }
            return if self.phase.decision() == Some(is_commit) { Ok(Reply::Done) } else { Err(Refusal::InvalidState) };
        };
        match self.phase {
            Phase::Open => self.decide(is_commit, true, term),
            Phase::Empty | Phase::Complete { .. } | Phase::Ending(_) if is_commit => return Err(Refusal::InvalidState),
            Phase::Ending(_) => return Err(Refusal::Ending),
            // Accept an abort with no open transaction: a batch in flight could still open one. The new epoch fences
            // it.
            Phase::Empty | Phase::Complete { .. } => {
                self.raise_epoch();
                self.phase = Phase::Complete { is_commit };
            }
        }
        Ok(self.issue_producer(spare))
    }

    pub(super) fn expire(&mut self, number: u64, term: i32) {
        if self.phase == Phase::Open && self.number == number {
            sometimes!(TransactionTimedOut);
            self.decide(false, true, term);
        }
    }

    pub(super) fn record_age(&mut self, number: u64, age_ms: u32) {
        if self.number == number {
            self.age_ms = self.age_ms.max(age_ms);
        }
    }

    pub(super) fn complete(&mut self, number: u64) {
        if let Phase::Ending(Marker { is_commit, .. }) = self.phase
            && self.number == number
        {
            sometimes!(TransactionCompleted);
            self.phase = Phase::Complete { is_commit };
            self.participants.clear();
        }
    }

    /// Whether `id` is the current producer id, or the one in the marker that is being sent.
    pub(super) fn has_producer(&self, id: ProducerId) -> bool {
        self.producer.id == id || matches!(self.phase, Phase::Ending(marker) if marker.producer.id == id)
    }

    /// How transaction `number` ended; [`Reply::Done`] if its marker is still to come. Unknown ones count as aborted.
    pub(super) fn result_of(&self, number: u64) -> Reply {
        if number == self.number && self.phase.is_running() {
            return Reply::Done;
        }
        let covers_number = |&(last, commits): &(u64, u64)| {
            last.checked_sub(number).is_some_and(|age| age < u64::BITS.into() && commits >> age & 1 == 1)
        };
        Reply::Ended {
            is_commit: covers_number(&(self.number, self.commits)) || self.earlier_commits.iter().any(covers_number),
        }
    }

    /// Fences the producer, and makes sure that its producer id is not used again.
    pub(super) fn retire_producer(&mut self) {
        (self.producer.epoch, self.previous) = (ProducerEpoch(i16::MAX), None);
    }

    /// Skips the transaction numbers that log entries lost in a restore may have used since the last transaction began.
    /// Called for every new term, because any term may follow a restore.
    fn skip_numbers(&mut self, now: Wall, term: i32) {
        if self.commits != 0 {
            self.earlier_commits.insert(0, (self.number, self.commits));
            self.earlier_commits.truncate(EARLIER_TERMS_MAX);
        }
        // Stop skipping at 2^63, so that repeated clock jumps cannot overflow the transaction number.
        if self.number < 1 << 63 {
            self.number += now.0.abs_diff(self.started.0).min(SKIPPED_MS_MAX) * NUMBERS_PER_MS;
        }
        (self.commits, self.term) = (0, term);
    }

    fn check(&self, producer: ProducerIdentity) -> Result<(), Refusal> {
        if producer == self.producer && producer.epoch <= LAST_EPOCH {
            Ok(())
        } else if producer.id == self.producer.id || self.previous.is_some_and(|previous| previous.id == producer.id) {
            Err(Refusal::Fenced)
        } else {
            Err(Refusal::UnknownProducer)
        }
    }

    fn decide(&mut self, is_commit: bool, fences: bool, coordinator_epoch: i32) {
        sometimes!(TransactionDecided);
        if fences {
            self.raise_epoch();
        }
        self.shares_epoch = !fences;
        self.commits |= u64::from(is_commit);
        let marker = Marker { producer: self.producer, fences, number: self.number, is_commit, coordinator_epoch };
        self.phase = Phase::Ending(marker);
    }

    fn raise_epoch(&mut self) {
        (self.previous, self.shares_epoch) = (Some(self.producer), false);
        self.producer.epoch.0 = self.producer.epoch.0.saturating_add(1);
    }

    fn issue_producer(&mut self, spare: ProducerId) -> Reply {
        if self.producer.epoch > LAST_EPOCH {
            self.producer = ProducerIdentity { id: spare, epoch: ProducerEpoch(0) };
        }
        Reply::Producer(self.producer)
    }
}
