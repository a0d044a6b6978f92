//! Limits the memory of responses: unsent bytes, partial responses and pending reads.
//!
//! A fetch takes at most a quarter of the free memory, so that a few slow readers cannot use it all. When none is free,
//! a reserve serves small batches and larger fetches wait. Clients that read nothing meanwhile are disconnected.
//!
//! A user's own responses count twice against it, so that it leaves half of the memory to other users.
//!
//! Invariant: usage stays within limit plus reserve plus one batch; a response's first batch may exceed free memory.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    fair_limits::FairLimits,
    ids::{RequestId, UserId},
    limits::RESPONSE_RESERVE_BYTES,
    resources::Resources,
    session::{Client, UnsentBytes},
    storage::Storage,
    waits::{Event, Waits},
};

/// Bytes of batches in a response that uses the reserve.
const RESPONSE_SMALL_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
pub(crate) struct ResponseBudget {
    bytes_max: usize,
    /// Limits the partitions in logged-in users' waiting fetches. Fetches beyond a user's share return without waiting.
    partitions_max: usize,
    /// The user of the current request.
    user: Option<UserId>,
    /// Bytes of complete but unsent responses, as they count against the current user.
    unsent_bytes: usize,
    /// Memory reserved for responses that wait for the disk.
    expected: Usage,
    /// The partition counts of fetches. Each partition takes memory while its fetch waits.
    partitions: Usage,
    /// The bytes held by partially complete responses.
    parts: BTreeMap<RequestId, usize>,
    parts_bytes: usize,
    /// Fetches that found too little room.
    starved: BTreeMap<Option<UserId>, BTreeSet<RequestId>>,
}

#[derive(Debug, Default)]
struct Usage {
    by_request: BTreeMap<RequestId, (Option<UserId>, usize)>,
    limits: FairLimits,
}

impl Usage {
    fn set(&mut self, request: RequestId, user: Option<UserId>, amount: usize) {
        if user.is_some() {
            let before = self.by_request.insert(request, (user, amount)).unwrap_or_default();
            self.limits.replace(before, (user, amount));
        }
    }

    fn remove(&mut self, request: RequestId) {
        if let Some((user, amount)) = self.by_request.remove(&request) {
            self.limits.resize(user, amount, 0);
        }
    }
}

/// The memory available for a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Room {
    /// The most bytes of whole batches to return.
    pub(crate) bytes: usize,
    /// Memory that the batches and their reads may keep alive. A small batch may be a part of a large allocation.
    pub(crate) held_bytes: usize,
    /// Whether the first batch may exceed `bytes`.
    pub(crate) at_least_one: bool,
}

impl ResponseBudget {
    pub(crate) fn new(resources: &Resources) -> Self {
        Self {
            bytes_max: resources.response_bytes,
            partitions_max: 2 * resources.fetch_session_partitions,
            ..Self::default()
        }
    }

    /// Selects the user that the following calls apply to.
    pub(super) fn serve(&mut self, user: Option<UserId>, unsent_bytes: usize) {
        (self.user, self.unsent_bytes) = (user, unsent_bytes);
    }

    /// Reserves memory for the response of a request that waits for the disk.
    pub(crate) fn expect(&mut self, request: RequestId, bytes: usize) {
        self.expected.set(request, self.user, bytes);
    }

    /// Counts a fetch's partitions, and returns whether its user's share allows it to wait.
    pub(crate) fn may_wait(&mut self, request: RequestId, partitions: usize) -> bool {
        self.partitions.set(request, self.user, partitions);
        self.user.is_none() || self.partitions.limits.has_room(self.user, 0, self.partitions_max)
    }

    /// The memory available to the current user, given `read_bytes` of pending disk reads.
    pub(crate) fn room(&self, read_bytes: usize) -> Room {
        let used = self.unsent_bytes + self.parts_bytes + read_bytes + self.expected.limits.of(self.user);
        match self.bytes_max.saturating_sub(used) {
            0 if used < self.bytes_max + RESPONSE_RESERVE_BYTES => {
                Room { bytes: RESPONSE_SMALL_BYTES, held_bytes: RESPONSE_SMALL_BYTES, at_least_one: false }
            }
            0 => Room { bytes: 0, held_bytes: 0, at_least_one: false },
            free => Room { bytes: (free / 4).max(RESPONSE_SMALL_BYTES), held_bytes: free, at_least_one: true },
        }
    }

    /// Whether the current user has no room even for a small response.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.room(0).bytes == 0
    }

    /// Counts a finished part of a response while the other parts are pending.
    pub(crate) fn keep(&mut self, request: RequestId, bytes: usize) {
        if bytes > 0 {
            *self.parts.entry(request).or_default() += bytes;
            self.parts_bytes += bytes;
        }
    }

    /// As [`Self::keep`], for a part that was not expected. It counts twice for its user, which leaves room for others.
    pub(crate) fn keep_unreserved(&mut self, request: RequestId, bytes: usize) {
        self.keep(request, bytes);
        self.expect(request, self.parts.get(&request).copied().unwrap_or(0));
    }

    /// Makes a request wait for memory. It holds no records meanwhile.
    pub(crate) fn starve(&mut self, request: RequestId) {
        self.parts_bytes -= self.parts.remove(&request).unwrap_or(0);
        self.expected.remove(request);
        self.starved.entry(self.user).or_default().insert(request);
    }

    pub(crate) fn has_starved(&self) -> bool {
        !self.starved.is_empty()
    }

    /// Takes the waiting requests that now have room. Changes the current user, so call [`Self::serve`] afterwards.
    pub(super) fn take_starved(
        &mut self,
        read_bytes: usize,
        unsent_for: impl Fn(Option<UserId>) -> usize,
    ) -> Vec<RequestId> {
        let mut woken = Vec::new();
        for user in self.starved.keys().copied().collect::<Vec<_>>() {
            self.serve(user, unsent_for(user));
            if self.room(read_bytes).at_least_one {
                woken.extend(self.starved.remove(&user).unwrap_or_default());
            }
        }
        woken
    }

    /// Releases the memory of a finished or abandoned request.
    pub(crate) fn remove(&mut self, request: RequestId) {
        self.parts_bytes -= self.parts.remove(&request).unwrap_or(0);
        self.expected.remove(request);
        self.partitions.remove(request);
        self.starved.retain(|_, requests| {
            requests.remove(&request);
            !requests.is_empty()
        });
    }

    /// Wakes the requests whose responses now fit into the memory budget.
    pub(crate) fn wake_starved(&mut self, waits: &mut Waits, storage: &Storage, unsent: &UnsentBytes) {
        let read_bytes = storage.fetch_bytes();
        for request in self.take_starved(read_bytes, |user| unsent.counted_for(user)) {
            waits.notify(request, Event::Woken);
        }
    }

    /// Selects the client's share of the response budget before its request starts or resumes.
    pub(crate) fn serve_client(&mut self, client: &Client, unsent: &UnsentBytes) {
        let user = client.user_id();
        self.serve(user, unsent.counted_for(user));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ConnectionId;

    const BUDGET: usize = Resources::REFERENCE.response_bytes;

    #[test]
    fn partial_responses_count_until_their_request_ends() {
        let request = |sequence| RequestId { connection: ConnectionId(1), sequence };
        let mut responses = ResponseBudget::new(&Resources::REFERENCE);
        let free = responses.room(0);
        assert_eq!(free, Room { bytes: BUDGET / 4, held_bytes: BUDGET, at_least_one: true });
        responses.keep(request(1), 1000);
        responses.keep(request(1), 200);
        responses.keep(request(2), BUDGET / 2);
        responses.serve(None, BUDGET / 2);
        assert_eq!((responses.room(0).bytes, responses.room(0).at_least_one), (RESPONSE_SMALL_BYTES, false));
        assert_eq!(responses.room(RESPONSE_RESERVE_BYTES).bytes, 0);
        responses.remove(request(1));
        responses.remove(request(2));
        responses.serve(None, 0);
        assert_eq!(responses.room(0), free);
    }

    #[test]
    fn a_finished_request_is_not_woken() {
        let request = |sequence| RequestId { connection: ConnectionId(1), sequence };
        let mut responses = ResponseBudget::new(&Resources::REFERENCE);
        responses.starve(request(1));
        responses.starve(request(2));
        responses.remove(request(1));
        assert_eq!(responses.take_starved(0, |_| 0), [request(2)]);
        assert!(responses.take_starved(0, |_| 0).is_empty());
    }
}
