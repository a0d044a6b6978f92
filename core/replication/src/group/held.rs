//! Support for quarantine, when this replica cannot apply an entry.
//!
//! Owns stepping down, and the log access that the caller needs to apply entries again. Invariant: log and hard state
//! are kept, so a later start continues as after a crash.

use kauri_base::ids::{LogIndex, Term};
use kauri_log::{
    read::EntryRead,
    record::{EntryKind, EntryLocation},
};
use raft::INVALID_ID;

use super::{Group, Payload};

/// Where the payload of a log entry can be found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PayloadSource {
    /// An empty entry or a membership change.
    NoCommand,
    InMemory(Payload),
    /// The disk reads for a bounded number of consecutive uncached payloads, starting at the requested index.
    OnDisk(Vec<EntryRead>),
    /// The entry is compacted or damaged.
    Gone,
}

impl Group {
    /// Becomes a follower without a leader, in the same term and with the same vote. Messages that wait are dropped.
    /// From now on the caller neither ticks nor steps this group.
    pub fn suspend_as_follower(&mut self) {
        self.raft(|node| {
            let term = node.raft.term;
            node.raft.become_follower(term, INVALID_ID);
        });
        self.outbox.clear();
    }

    /// Locates the payload at `index`, which must not be past the log. Reads cover up to `bytes`, or one larger entry.
    pub fn stored(&self, index: LogIndex, bytes: u64) -> PayloadSource {
        let log = self.log();
        if index <= log.truncated_index() {
            return PayloadSource::Gone;
        }
        if log.kind(index) != EntryKind::Normal || log.entry_bytes(index) == 0 {
            return PayloadSource::NoCommand;
        }
        if let Some(payload) = log.payload(index) {
            return PayloadSource::InMemory(payload);
        }
        let read = |(index, location): (LogIndex, EntryLocation)| {
            let term: Term = log.log_term(index);
            EntryRead { group: self.group, index, term, location }
        };
        let reads: Vec<EntryRead> = (index.0..).map(LogIndex).zip(log.locations(index, bytes)).map(read).collect();
        if reads.is_empty() { PayloadSource::Gone } else { PayloadSource::OnDisk(reads) }
    }

    /// The next entry after `index` that is on disk only.
    pub fn next_on_disk(&self, index: LogIndex) -> Option<LogIndex> {
        let log = self.log();
        (index.0.max(log.truncated_index().0) + 1..=log.last_log_index().0)
            .map(LogIndex)
            .find(|index| !log.is_faulty(*index) && log.payload(*index).is_none())
    }
}
