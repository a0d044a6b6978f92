//! The running hash of a group's log.
//!
//! Raft identifies an entry by index and term. After a disk rollback, a term can be reused, so different entries can
//! share both. The hash at an index covers all entries up to there, so it tells such logs apart. It is computed from
//! the checksums that the WAL has anyway, and reads no payload.
//!
//! Compaction drops hashes with their entries, but keeps *milestones*: the hashes at the first entry and at the first
//! command of each term. A leader that restarts needs a new term, so two histories diverge at a milestone of one of
//! them. Milestones therefore identify the history of a replica that is far behind.
//!
//! Invariant: hashes and milestones depend on the entries alone. [`super::divergence`] acts on a difference.

use std::collections::VecDeque;

use bytes::Bytes;
use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::{LogIndex, Term},
};

/// The most hashes kept for compacted entries: two per term, for 64 terms. Every checkpoint stores them.
const MILESTONES_MAX: usize = 128;

/// The running hash at the first entry or the first command of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Milestone {
    pub index: LogIndex,
    pub term: Term,
    pub hash: u64,
    is_command: bool,
}

/// The running hash and the milestones up to an index. They outlive compaction. The default is for a new group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    hash: u64,
    /// In the order of the log.
    milestones: Vec<Milestone>,
}

impl History {
    /// The newest milestones, oldest first.
    pub fn milestones(&self) -> &[Milestone] {
        &self.milestones
    }

    /// The history after a snapshot that takes up a log index of its own, as written by `kauri recover`.
    #[must_use]
    pub fn followed_by_snapshot(mut self, index: LogIndex, term: Term) -> Self {
        self.hash = next_hash(self.hash, term, 0);
        self.milestones.push(Milestone { index, term, hash: self.hash, is_command: false });
        self
    }

    /// Encodes the hash, the number of milestones and the milestones, big-endian.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(12 + 25 * self.milestones.len());
        out.put_u64(self.hash);
        out.put_count(self.milestones.len());
        for milestone in &self.milestones {
            out.put_u64(milestone.index.0);
            out.put_u64(milestone.term.0);
            out.put_u64(milestone.hash);
            out.put_bool(milestone.is_command);
        }
        out.into()
    }

    /// # Errors
    ///
    /// Fails if the bytes are malformed, or the milestones are out of order or after `end`.
    pub fn decode(bytes: &[u8], end: LogIndex) -> Result<Self, CodecError> {
        let mut from = Decoder::new(bytes);
        let hash = from.u64()?;
        let milestones = from.list(25, |from| {
            let (index, term) = (LogIndex(from.u64()?), Term(from.u64()?));
            Ok(Milestone { index, term, hash: from.u64()?, is_command: from.bool()? })
        })?;
        from.finish()?;
        let is_ordered = milestones.is_sorted_by(|one, next| one.index < next.index);
        if !is_ordered || milestones.last().is_some_and(|last| last.index > end) {
            return Err(CodecError::Value("the milestones of a history"));
        }
        Ok(Self { hash, milestones })
    }
}

/// The hashes of a log, from its truncated index to the last entry whose checksum is known.
#[derive(Clone, Debug)]
pub(super) struct Hashes {
    first: LogIndex,
    /// `hashes[i]` covers the entries up to `first + i`. Never empty.
    hashes: VecDeque<u64>,
    milestones: Vec<Milestone>,
}

impl Hashes {
    pub(super) fn starting_at(first: LogIndex, history: History) -> Self {
        Self { first, hashes: [history.hash].into(), milestones: history.milestones }
    }

    pub(super) fn last(&self) -> LogIndex {
        LogIndex(self.first.0 + self.hashes.len() as u64 - 1)
    }

    pub(super) fn at(&self, index: LogIndex) -> Option<u64> {
        self.hashes.get(usize::try_from(index.0.checked_sub(self.first.0)?).ok()?).copied()
    }

    /// The hash of the last milestone at or before `index`, if that milestone is still kept.
    pub(super) fn milestone_at(&self, index: LogIndex) -> Option<u64> {
        self.milestones[..self.milestones_to(index)].last().map(|milestone| milestone.hash)
    }

    /// Whether the entry at `index`, or an earlier entry of the same term, is a command.
    pub(super) fn has_command_in_term(&self, index: LogIndex) -> bool {
        self.milestones[..self.milestones_to(index)].last().is_some_and(|milestone| milestone.is_command)
    }

    pub(super) fn history(&self, index: LogIndex) -> History {
        let end = self.milestones_to(index);
        let hash = self.at(index).expect("an entry that is on the disk has a hash");
        History { hash, milestones: self.milestones[end.saturating_sub(MILESTONES_MAX)..end].to_vec() }
    }

    /// Adds the entry after [`Hashes::last`].
    pub(super) fn push(&mut self, term: Term, crc: u32, is_command: bool) {
        let hash = next_hash(*self.hashes.back().expect("the hash chain always has its initial hash"), term, crc);
        self.hashes.push_back(hash);
        if self.milestones.last().is_none_or(|last| last.term != term || is_command && !last.is_command) {
            self.milestones.push(Milestone { index: self.last(), term, hash, is_command });
        }
    }

    /// Forgets the entries after `last`.
    pub(super) fn truncate(&mut self, last: LogIndex) {
        if last < self.last() {
            self.hashes.truncate(self.position(last) + 1);
            self.milestones.truncate(self.milestones_to(last));
        }
    }

    /// Forgets the hashes before `first`.
    pub(super) fn compact(&mut self, first: LogIndex) {
        assert!(first <= self.last(), "an entry that is applied is on the disk, and has a hash");
        self.hashes.drain(..self.position(first));
        self.first = first;
        self.milestones.drain(..self.milestones_to(first).saturating_sub(MILESTONES_MAX));
    }

    fn position(&self, index: LogIndex) -> usize {
        usize::try_from(index.0 - self.first.0).expect("a position in the log fits a usize")
    }

    fn milestones_to(&self, index: LogIndex) -> usize {
        self.milestones.partition_point(|milestone| milestone.index <= index)
    }
}

/// Bijective in `hash`, so two different hashes stay different when the same entries are appended to both logs.
fn next_hash(hash: u64, term: Term, crc: u32) -> u64 {
    (hash ^ (term.0 << 32) ^ u64::from(crc)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
}
