//! Producer ids of this node: blocks from the metadata group, handed out one by one.
//!
//! Invariant: no id is issued twice in a cluster. A stopping node discards the rest of its block; there are 2^63 ids.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use crate::{
    ids::{ProducerId, RequestId},
    time::Monotonic,
};

pub(super) const BLOCK: u32 = 1000;
/// The next block is requested when fewer ids than this are left.
const REFILL_BELOW: i64 = 100;
/// After a failure the next attempt waits for this long.
const RETRY: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct ProducerIds {
    /// The unused ids of each block, as a half-open range.
    blocks: VecDeque<(i64, i64)>,
    is_requested: bool,
    /// When to retry after a failed allocation.
    pub(super) retry_at: Option<Monotonic>,
    waiting: BTreeSet<RequestId>,
}

impl ProducerIds {
    pub(super) fn take(&mut self) -> Option<ProducerId> {
        let (next, end) = self.blocks.front_mut()?;
        let id = ProducerId(*next);
        *next += 1;
        if next == end {
            self.blocks.pop_front();
        }
        Some(id)
    }

    pub(super) fn wait(&mut self, request: RequestId) {
        self.waiting.insert(request);
    }

    pub(super) fn forget(&mut self, request: RequestId) {
        self.waiting.remove(&request);
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Whether to request a block now. If so, the caller must report the result with `arrived` or `failed`.
    pub(super) fn should_request(&mut self, now: Monotonic) -> bool {
        let left: i64 = self.blocks.iter().map(|(next, end)| end - next).sum();
        self.retry_at.take_if(|at| *at <= now);
        let needs_block = !self.is_requested && left < REFILL_BELOW && self.retry_at.is_none();
        self.is_requested |= needs_block;
        needs_block
    }

    /// Adds a block and returns the requests to resume. An empty or invalid block counts as a failure.
    pub(super) fn arrived(&mut self, now: Monotonic, first: ProducerId, count: u32) -> BTreeSet<RequestId> {
        match first.0.checked_add(i64::from(count)) {
            Some(end) if first.0 >= 0 && end > first.0 => {
                self.is_requested = false;
                self.blocks.push_back((first.0, end));
                std::mem::take(&mut self.waiting)
            }
            Some(_) | None => {
                self.failed(now);
                BTreeSet::new()
            }
        }
    }

    /// Schedules a retry of the allocation.
    pub(super) fn failed(&mut self, now: Monotonic) {
        self.is_requested = false;
        self.retry_at = Some(now + RETRY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_blocks_are_handed_out_once_each() {
        let mut ids = ProducerIds::default();
        assert_eq!(ids.take(), None);
        let now = Monotonic(1);
        assert!(ids.should_request(now));
        assert!(!ids.should_request(now), "only one producer id block is requested at a time");
        ids.failed(now);
        assert!(!ids.should_request(now), "a failed request for producer ids is not retried at once");
        let now = now + RETRY;
        assert!(ids.should_request(now));
        ids.arrived(now, ProducerId(5000), BLOCK);
        let mut taken = BTreeSet::new();
        for _ in 0..BLOCK {
            assert!(taken.insert(ids.take().unwrap()));
            if ids.should_request(now) {
                ids.arrived(now, ProducerId(9000), BLOCK);
            }
        }
        assert_eq!(taken.first(), Some(&ProducerId(5000)));
        assert_eq!(taken.last(), Some(&ProducerId(5999)));
        assert_eq!(ids.take(), Some(ProducerId(9000)));
    }
}
