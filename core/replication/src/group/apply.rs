//! Delivers committed entries in log order.
//!
//! Owns the delivered and applied indexes. Handles Raft's own entries: a new leader's empty entry is skipped, and a
//! membership change is applied after all earlier entries.

use kauri_base::ids::LogIndex;
use kauri_log::record::EntryKind;
use raft::prelude::EntryType;

use super::Group;
use crate::command::{CommandHeader, Entry, HeaderError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Committed {
    /// The caller applies these entries, then calls [`Group::applied_to`]. Never empty.
    Entries(Vec<Entry>),
    /// The next entry is being read from disk; see [`super::GroupOutput::fetches`].
    Reading,
    /// Nothing to apply yet: the next entry is not committed and durable, or waits for earlier ones to be applied.
    None,
}

/// Why an entry cannot be applied. The caller quarantines the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    #[error("the command at {index} is not understood: {error}")]
    Header { index: LogIndex, error: HeaderError },
}

impl Group {
    /// The next committed entries: at least one, otherwise at most `bytes` of payload. Only locally durable entries are
    /// returned, so an applied entry is never lost.
    pub fn next_committed(&mut self, bytes: usize) -> Result<Committed, ApplyError> {
        let end = self.commit_index().min(self.persisted_index());
        // Stop at the last hashed entry: a truncated and re-appended entry can count as durable before it is rehashed.
        let end = end.min(self.log().hashes().last());
        let mut entries = Vec::new();
        let mut size = 0;
        while self.delivered < end {
            let index = self.delivered.next();
            let log = self.node.store();
            if log.is_faulty(index) {
                break;
            }
            size += log.entry_bytes(index);
            if !entries.is_empty() && size > bytes {
                break;
            }
            let Some(payload) = log.payload(index) else {
                if entries.is_empty() {
                    self.fetch(index, None);
                    return Ok(Committed::Reading);
                }
                break;
            };
            let entry_type = match log.kind(index) {
                EntryKind::Normal if payload.bytes() == 0 => {
                    self.pass(index);
                    continue;
                }
                EntryKind::Normal => {
                    let header = match CommandHeader::decode(&payload.context) {
                        Ok(header) => header,
                        Err(_) if !entries.is_empty() => break,
                        Err(error) => return Err(ApplyError::Header { index, error }),
                    };
                    let term = log.log_term(index);
                    entries.push(Entry { index, term, header, data: payload.data });
                    self.delivered = index;
                    continue;
                }
                EntryKind::ConfChange => EntryType::EntryConfChange,
                EntryKind::ConfChangeV2 => EntryType::EntryConfChangeV2,
            };
            if self.applied < self.delivered {
                break;
            }
            self.apply_membership(index, entry_type, &payload.data);
            self.pass(index);
        }
        Ok(if entries.is_empty() { Committed::None } else { Committed::Entries(entries) })
    }

    /// Records that the delivered entries up to `index` are applied.
    pub fn applied_to(&mut self, index: LogIndex) {
        assert!(self.applied < index && index <= self.delivered, "only delivered entries are applied, in order");
        self.applied = index;
        // Empty entries that follow count as applied too.
        while self.applied < self.delivered {
            let next = self.applied.next();
            let log = self.node.store();
            if log.kind(next) != EntryKind::Normal || log.entry_bytes(next) > 0 {
                break;
            }
            self.applied = next;
        }
        self.note_applied();
    }

    /// Skips an entry that holds no command. It counts as applied once all earlier entries are.
    fn pass(&mut self, index: LogIndex) {
        let is_next = self.applied == self.delivered;
        self.delivered = index;
        if is_next {
            self.applied = index;
            self.note_applied();
        }
    }

    fn note_applied(&mut self) {
        let applied = self.applied;
        self.node.mut_store().apply_to(applied);
        self.raft(|node| node.advance_apply_to(applied.0));
    }
}
