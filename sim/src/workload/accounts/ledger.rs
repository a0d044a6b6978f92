//! Compares what the writers of accounts have sent and were told with what is stored.
//!
//! Invariants: no stored record's condition is false, with open and aborted records counted. No version of an account
//! is committed twice. A record that was reported as refused is never stored, and an acknowledged one is. No record
//! keeps its condition. After the faults every writer succeeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use kauri_client::Record;

use super::program::Role;

/// The number of an account, which is its key.
pub(super) type Account = u8;

/// The index of an [`Attempt`], which is the value of its record.
pub(super) type AttemptId = usize;

/// One record that a writer has sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) account: Account,
    /// `None` for a record that changes no balance.
    pub(super) version: Option<u32>,
    pub(super) condition: Condition,
}

/// When an attempt may be stored.
#[derive(Clone, Copy, Debug)]
pub(super) enum Condition {
    NoHeader,
    Always,
    KeyUnchanged(i64),
    PartitionUnchanged(i64),
}

/// What all processes of the workload have seen.
#[derive(Default)]
pub(super) struct Ledger {
    is_compacted: bool,
    is_healing: bool,
    attempts: Vec<Attempt>,
    refused: BTreeSet<AttemptId>,
    stored: BTreeSet<AttemptId>,
    /// Acknowledged, and not read by the auditor yet.
    unread: BTreeSet<AttemptId>,
    last_offsets: BTreeMap<Account, i64>,
    /// The offset of each committed version.
    versions: BTreeMap<Account, BTreeMap<u32, i64>>,
    finished: BTreeSet<Role>,
    last_errors: BTreeMap<Role, String>,
    violation: Option<String>,
}

impl Ledger {
    pub(super) fn new(is_compacted: bool) -> Self {
        Self { is_compacted, ..Self::default() }
    }

    pub(super) fn heal(&mut self) {
        self.is_healing = true;
    }

    pub(super) fn is_healing(&self) -> bool {
        self.is_healing
    }

    pub(super) fn add(&mut self, attempt: Attempt) -> AttemptId {
        self.attempts.push(attempt);
        self.attempts.len() - 1
    }

    pub(super) fn acknowledged(&mut self, id: AttemptId) {
        // Compaction may remove it before the auditor gets there.
        if !self.is_compacted && !self.stored.contains(&id) {
            self.unread.insert(id);
        }
    }

    pub(super) fn refused(&mut self, id: AttemptId) {
        self.refused.insert(id);
        self.require(!self.stored.contains(&id), id, "is stored, and was then reported as refused");
    }

    /// Takes the records of a read_uncommitted consumer, in the order of their partition.
    pub(super) fn audit(&mut self, record: &Record) {
        let id = id_of(record);
        let Attempt { account, condition, .. } = self.attempts[id];
        let previous = self.last_offsets.get(&account).copied();
        if previous >= Some(record.offset) {
            // The auditor has started again.
            return;
        }
        self.last_offsets.insert(account, record.offset);
        self.stored.insert(id);
        self.unread.remove(&id);
        let holds = match condition {
            Condition::NoHeader | Condition::Always => true,
            Condition::KeyUnchanged(since) => previous < Some(since),
            Condition::PartitionUnchanged(since) => record.offset == since,
        };
        self.require(holds, id, "is stored, although its condition is false");
        self.require(!self.refused.contains(&id), id, "was reported as refused, and is stored");
        self.require(record.headers.is_empty(), id, "is stored with its condition");
    }

    /// Takes a record of a read_committed consumer.
    pub(super) fn committed(&mut self, record: &Record) -> Attempt {
        let id = id_of(record);
        let attempt = self.attempts[id];
        if let Some(version) = attempt.version {
            let first = *self.versions.entry(attempt.account).or_default().entry(version).or_insert(record.offset);
            self.require(first == record.offset, id, "has a version that is committed twice");
        }
        attempt
    }

    pub(super) fn failed(&mut self, role: Role, error: String, is_explained: bool) {
        if !is_explained {
            self.violation.get_or_insert(format!("{role:?}: {error}"));
        }
        self.last_errors.insert(role, error);
    }

    pub(super) fn finish(&mut self, role: Role) {
        self.finished.insert(role);
    }

    pub(super) fn is_complete(&self) -> bool {
        self.unread.is_empty() && Role::ALL.iter().all(|role| *role == Role::Auditor || self.finished.contains(role))
    }

    pub(super) fn take_violation(&mut self) -> Option<String> {
        self.violation.take()
    }

    fn require(&mut self, holds: bool, id: AttemptId, otherwise: &str) {
        if !holds {
            self.violation.get_or_insert(format!("record {id}, {:?}, {otherwise}", self.attempts[id]));
        }
    }
}

impl fmt::Display for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { finished, unread, last_errors, .. } = self;
        write!(f, "{finished:?} have finished, {unread:?} are acknowledged and not read; last errors: {last_errors:?}")
    }
}

fn id_of(record: &Record) -> AttemptId {
    record.text().ok().and_then(|text| text.parse().ok()).expect("the value of a record is the number of its attempt")
}
