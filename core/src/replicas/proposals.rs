//! Queues of commands that wait to be proposed.
//!
//! Also counts the bytes that local leaders have queued, or proposed but not applied. Above
//! [`SHARD_PROPOSED_BYTES_MAX`](crate::limits::SHARD_PROPOSED_BYTES_MAX) no Produce request starts. A leader that
//! cannot commit steps down and releases its share, so it delays other groups by at most an election timeout.
//!
//! Invariant: a queue's byte count is the size of its proposals; the node's total sums each group's latest count.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::replica::ProposalOrigin;
use crate::{
    command::{ImportTag, TransactionTag},
    ids::GroupId,
    limits::SHARD_PROPOSED_BYTES_MAX,
};

#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) kind: u8,
    pub(crate) data: Bytes,
    /// The CRC-32C of `data`, if it is known already.
    pub(crate) crc: Option<u32>,
    /// See [`CommandHeader::correction`](crate::command::CommandHeader::correction).
    pub(crate) correction: Option<i64>,
    pub(crate) transaction: Option<TransactionTag>,
    pub(crate) import: Option<ImportTag>,
    /// Unlike other commands, this one must not overtake throttled batches.
    pub(crate) is_barrier: bool,
    pub(crate) owner: ProposalOrigin,
}

impl Proposal {
    pub(crate) fn new(kind: u8, data: Bytes, owner: ProposalOrigin) -> Self {
        Self { kind, data, crc: None, correction: None, transaction: None, import: None, is_barrier: false, owner }
    }
}

/// Commands of one group that wait for budget, or for the group to be ready for them.
#[derive(Debug, Default)]
pub(crate) struct ProposalQueue {
    proposals: VecDeque<Proposal>,
    bytes: usize,
}

impl ProposalQueue {
    pub(super) fn push(&mut self, proposal: Proposal) {
        self.bytes += proposal.data.len();
        self.proposals.push_back(proposal);
    }

    pub(super) fn push_front(&mut self, proposal: Proposal) {
        self.bytes += proposal.data.len();
        self.proposals.push_front(proposal);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Proposal> {
        self.proposals.iter()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.proposals.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.proposals.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn take(&mut self, count: usize) -> impl Iterator<Item = Proposal> {
        let taken: VecDeque<Proposal> = self.proposals.drain(..count).collect();
        self.bytes -= taken.iter().map(|proposal| proposal.data.len()).sum::<usize>();
        taken.into_iter()
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Proposal> {
        self.take(self.proposals.len())
    }

    /// Moves the proposals that match `is_last` to the back, otherwise preserving the order.
    pub(super) fn put_last(&mut self, is_last: impl Fn(&Proposal) -> bool) {
        self.proposals.make_contiguous().sort_by_key(is_last);
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&Proposal) -> bool) {
        self.proposals.retain(keep);
        self.bytes = self.proposals.iter().map(|proposal| proposal.data.len()).sum();
    }
}

/// The bytes that local leaders have queued, or proposed but not applied.
#[derive(Debug, Default)]
pub(crate) struct ProposedBytes {
    pub(super) by_group: BTreeMap<GroupId, usize>,
    total: usize,
}

impl ProposedBytes {
    pub(super) fn report(&mut self, group: GroupId, bytes: usize) {
        let before = match bytes {
            0 => self.by_group.remove(&group),
            _ => self.by_group.insert(group, bytes),
        };
        self.total = self.total - before.unwrap_or(0) + bytes;
    }

    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn has_room(&self) -> bool {
        self.total < SHARD_PROPOSED_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_tracks_its_bytes() {
        let mut queue = ProposalQueue::default();
        for length in 1..=10 {
            let data = Bytes::from(vec![0; length.into()]);
            queue.push(Proposal::new(length, data, ProposalOrigin::Nobody));
        }
        assert_eq!((queue.len(), queue.bytes()), (10, 55));
        assert_eq!(queue.take(4).map(|proposal| proposal.data.len()).sum::<usize>(), 10);
        assert_eq!(queue.bytes(), 45);
        queue.put_last(|proposal| proposal.kind < 7);
        assert_eq!(queue.iter().map(|proposal| proposal.kind).collect::<Vec<_>>(), [7, 8, 9, 10, 5, 6]);
        queue.retain(|proposal| proposal.kind % 2 == 0);
        assert_eq!((queue.len(), queue.bytes()), (3, 24));
        assert_eq!(queue.take_all().count(), 3);
        assert_eq!((queue.is_empty(), queue.bytes()), (true, 0));
    }

    #[test]
    fn the_total_is_the_sum_of_the_last_reports() {
        let mut account = ProposedBytes::default();
        account.report(GroupId(1), SHARD_PROPOSED_BYTES_MAX - 1);
        assert!(account.has_room());
        account.report(GroupId(2), 1);
        assert!(!account.has_room());
        account.report(GroupId(1), 10);
        assert_eq!(account.total(), 11);
        account.report(GroupId(1), 0);
        account.report(GroupId(2), 0);
        assert_eq!(account.total(), 0);
        assert!(account.by_group.is_empty());
    }
}
