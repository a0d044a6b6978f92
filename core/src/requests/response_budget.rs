//! How much of the node's memory answers may hold: what sockets have not taken, and what is read for more.
//!
//! A fetch takes at most a quarter of what is free, so that a few clients that do not read leave something to the
//! others. When nothing is free there is a reserve for answers of small batches; whoever wants more waits, and is woken
//! when something was freed. Clients that read nothing meanwhile are closed (see [`crate::session`]).
//!
//! A user's own answers count twice against it, so that it leaves half of the memory to other users.
//!
//! Invariant: what is counted here reaches the limit plus the reserve, plus one batch: the first batch of an answer may
//! be larger than what is free.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    ids::{RequestId, UserId},
    limits::{RESPONSE_RESERVE_BYTES, RESPONSE_SMALL_BYTES},
    resources::Resources,
    session::{Client, UnsentBytes},
    shares::Shares,
    storage::Storage,
    waits::{Event, Waits},
};

#[derive(Debug, Default)]
pub(crate) struct ResponseBudget {
    bytes_max: usize,
    /// In the waiting fetches of users who have logged in. A user beyond its share gets its responses at once.
    partitions_max: usize,
    /// Whose request is being handled.
    user: Option<UserId>,
    /// Complete answers that sockets have not taken, as they count for that user.
    unsent_bytes: usize,
    /// What the answers that wait for the disk will hold.
    expected: Held,
    /// The partitions of fetches. Each has a place in an answer while its fetch waits.
    partitions: Held,
    /// Parts of answers that wait for other parts.
    parts: BTreeMap<RequestId, usize>,
    parts_bytes: usize,
    /// Fetches that found too little room.
    starved: BTreeMap<Option<UserId>, BTreeSet<RequestId>>,
}

/// What requests hold, and so their users.
#[derive(Debug, Default)]
struct Held {
    by_request: BTreeMap<RequestId, (Option<UserId>, usize)>,
    shares: Shares,
}

impl Held {
    fn set(&mut self, request: RequestId, user: Option<UserId>, amount: usize) {
        if user.is_some() {
            let before = self.by_request.insert(request, (user, amount)).unwrap_or_default();
            self.shares.replace(before, (user, amount));
        }
    }

    fn remove(&mut self, request: RequestId) {
        if let Some((user, amount)) = self.by_request.remove(&request) {
            self.shares.resize(user, amount, 0);
        }
    }
}

/// What an answer may have now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Room {
    /// Bytes of whole batches.
    pub(crate) bytes: usize,
    /// Memory that they, and reads for them, may keep alive. A small batch may be a part of a large allocation.
    pub(crate) held_bytes: usize,
    /// Whether the first batch may be larger.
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

    /// The following calls are about a request of this user.
    pub(super) fn serve(&mut self, user: Option<UserId>, unsent_bytes: usize) {
        (self.user, self.unsent_bytes) = (user, unsent_bytes);
    }

    /// The request waits for the disk, and its answer will hold so much.
    pub(crate) fn expect(&mut self, request: RequestId, bytes: usize) {
        self.expected.set(request, self.user, bytes);
    }

    /// Whether a fetch of so many partitions may wait.
    pub(crate) fn may_wait(&mut self, request: RequestId, partitions: usize) -> bool {
        self.partitions.set(request, self.user, partitions);
        self.user.is_none() || self.partitions.shares.has_room(self.user, 0, self.partitions_max)
    }

    /// `read_bytes` are on their way from the disk.
    pub(crate) fn room(&self, read_bytes: usize) -> Room {
        let used = self.unsent_bytes + self.parts_bytes + read_bytes + self.expected.shares.of(self.user);
        match self.bytes_max.saturating_sub(used) {
            0 if used < self.bytes_max + RESPONSE_RESERVE_BYTES => {
                Room { bytes: RESPONSE_SMALL_BYTES, held_bytes: RESPONSE_SMALL_BYTES, at_least_one: false }
            }
            0 => Room { bytes: 0, held_bytes: 0, at_least_one: false },
            free => Room { bytes: (free / 4).max(RESPONSE_SMALL_BYTES), held_bytes: free, at_least_one: true },
        }
    }

    /// A part of an answer is there, and waits for the others.
    pub(crate) fn keep(&mut self, request: RequestId, bytes: usize) {
        if bytes > 0 {
            *self.parts.entry(request).or_default() += bytes;
            self.parts_bytes += bytes;
        }
    }

    /// The request would have more if there were room. It holds no records while it waits.
    pub(crate) fn starve(&mut self, request: RequestId) {
        self.parts_bytes -= self.parts.remove(&request).unwrap_or(0);
        self.expected.remove(request);
        self.starved.entry(self.user).or_default().insert(request);
    }

    /// Whether somebody waits for room.
    pub(crate) fn has_starved(&self) -> bool {
        !self.starved.is_empty()
    }

    /// The requests that have waited for room, and have it now. [`ResponseBudget::serve`] has to follow.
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

    /// The request is answered, or nobody wants its answer any more.
    pub(crate) fn remove(&mut self, request: RequestId) {
        self.parts_bytes -= self.parts.remove(&request).unwrap_or(0);
        self.expected.remove(request);
        self.partitions.remove(request);
        self.starved.retain(|_, requests| {
            requests.remove(&request);
            !requests.is_empty()
        });
    }

    /// Wakes the requests whose answers have room now.
    pub(crate) fn wake_starved(&mut self, waits: &mut Waits, storage: &Storage, unsent: &UnsentBytes) {
        let read_bytes = storage.reads().fetch_bytes();
        for request in self.take_starved(read_bytes, |user| unsent.counted_for(user)) {
            waits.notify(request, Event::Woken);
        }
    }

    /// A request of this client starts or goes on.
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
    fn what_waits_for_other_parts_counts_until_its_request_is_over() {
        let request = |sequence| RequestId { connection: ConnectionId(1), sequence };
        let mut answers = ResponseBudget::new(&Resources::REFERENCE);
        let free = answers.room(0);
        assert_eq!(free, Room { bytes: BUDGET / 4, held_bytes: BUDGET, at_least_one: true });
        answers.keep(request(1), 1000);
        answers.keep(request(1), 200);
        answers.keep(request(2), BUDGET / 2);
        answers.serve(None, BUDGET / 2);
        assert_eq!((answers.room(0).bytes, answers.room(0).at_least_one), (RESPONSE_SMALL_BYTES, false));
        assert_eq!(answers.room(RESPONSE_RESERVE_BYTES).bytes, 0);
        answers.remove(request(1));
        answers.remove(request(2));
        answers.serve(None, 0);
        assert_eq!(answers.room(0), free);
    }

    #[test]
    fn who_is_answered_is_not_woken() {
        let request = |sequence| RequestId { connection: ConnectionId(1), sequence };
        let mut answers = ResponseBudget::new(&Resources::REFERENCE);
        answers.starve(request(1));
        answers.starve(request(2));
        answers.remove(request(1));
        assert_eq!(answers.take_starved(0, |_| 0), [request(2)]);
        assert!(answers.take_starved(0, |_| 0).is_empty());
    }
}
