//! Passwords and tokens that wait for the driver to verify them.
//!
//! Invariant: the driver gets a few verifications per thread at a time, round-robin by address. So a flood from one
//! address delays other logins only briefly.

use std::collections::{BTreeMap, VecDeque};

use core::net::IpAddr;

use crate::{
    ids::RequestId,
    io::Effects,
    security::{Proof, Verification},
};

#[derive(Debug, Default)]
pub(crate) struct Verifications {
    /// The queued verifications, at most one per connection.
    waiting: BTreeMap<RequestId, (IpAddr, Proof)>,
    /// The waiting requests of each address. No queue is empty.
    queues: BTreeMap<IpAddr, VecDeque<RequestId>>,
    last: Option<IpAddr>,
    running: usize,
    running_max: usize,
}

impl Verifications {
    pub(super) fn new(crypto_threads: usize) -> Self {
        Self { running_max: 4 * crypto_threads, ..Self::default() }
    }

    /// Queues a proof for verification. The request later gets an [`Event::Verified`](crate::waits::Event::Verified).
    pub(crate) fn start(&mut self, request: RequestId, address: IpAddr, proof: Proof) {
        self.waiting.insert(request, (address, proof));
        self.queues.entry(address).or_default().push_back(request);
    }

    pub(in crate::requests) fn ended(&mut self) {
        self.running -= 1;
    }

    pub(super) fn forget(&mut self, request: RequestId) {
        self.take(request);
    }

    pub(super) fn poll(&mut self, effects: &mut Effects) {
        while self.running < self.running_max {
            let next = self.queues.iter().find(|(address, _)| Some(**address) > self.last);
            let Some((address, queue)) = next.or_else(|| self.queues.first_key_value()) else { return };
            let request = queue[0];
            (self.last, self.running) = (Some(*address), self.running + 1);
            effects.verifications.push(Verification {
                request,
                proof: self.take(request).expect("a queued verification has credentials"),
            });
        }
    }

    fn take(&mut self, request: RequestId) -> Option<Proof> {
        let (address, proof) = self.waiting.remove(&request)?;
        let queue = self.queues.get_mut(&address).expect("a waiting login is in its address's queue");
        queue.retain(|other| *other != request);
        if queue.is_empty() {
            self.queues.remove(&address);
        }
        Some(proof)
    }
}
