//! Requests that wait in the broker, and the events that resume them.
//!
//! Owns their deadlines, the partitions that they watch, and the queue of events that [`crate::shard`] hands back to
//! them. Does not know what a request does with an event: [`crate::api::wait`] does.
//!
//! Invariant: events are delivered in order, and a request that is forgotten has no deadline and watches nothing.

mod deadlines;
mod event;
mod watch;

use std::collections::VecDeque;

pub(crate) use self::event::{ControllerError, Event, Found, LossVerdict, ReadOutcome, ShareOffsets};
use self::{deadlines::Deadlines, watch::Watch};
use crate::{
    ids::{GroupId, RequestId},
    time::Monotonic,
};

#[derive(Debug, Default)]
pub(crate) struct Waits {
    deadlines: Deadlines,
    watch: Watch,
    events: VecDeque<(RequestId, Event)>,
}

impl Waits {
    pub(crate) fn notify(&mut self, request: RequestId, event: Event) {
        self.events.push_back((request, event));
    }

    /// Replaces an earlier deadline of the request.
    pub(crate) fn set_deadline(&mut self, request: RequestId, at: Monotonic) {
        self.deadlines.set(request, at);
    }

    pub(crate) fn watch(&mut self, group: GroupId, request: RequestId) {
        self.watch.add(group, request);
    }

    /// Signals a new high watermark or leader. The group's watchers get one [`Event::Woken`] at the next poll.
    pub(crate) fn wake(&mut self, group: GroupId) {
        self.watch.wake(group);
    }

    /// Wakes one request, if it watches anything.
    pub(crate) fn wake_request(&mut self, request: RequestId) {
        self.watch.wake_request(request);
    }

    pub(crate) fn wake_all(&mut self) {
        self.watch.wake_all();
    }

    /// Queues the events of deadlines that have passed, and then those of woken requests.
    pub(crate) fn poll(&mut self, now: Monotonic) {
        while let Some(request) = self.deadlines.pop_due(now) {
            self.notify(request, Event::Deadline);
        }
        for request in self.watch.take_woken() {
            self.notify(request, Event::Woken);
        }
    }

    pub(crate) fn next_event(&mut self) -> Option<(RequestId, Event)> {
        self.events.pop_front()
    }

    /// The earliest deadline, or a time in the past if events are queued.
    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        if self.events.is_empty() { self.deadlines.next() } else { Some(Monotonic(0)) }
    }

    /// Removes the request's deadline and watches. Events that are queued already stay.
    pub(crate) fn forget(&mut self, request: RequestId) {
        self.deadlines.remove(request);
        self.watch.remove(request);
    }

    pub(crate) fn discard_events(&mut self, request: RequestId) {
        self.events.retain(|(waiting, _)| *waiting != request);
    }

    pub(crate) fn with_deadline(&self) -> usize {
        self.deadlines.len()
    }

    pub(crate) fn watching(&self) -> usize {
        self.watch.len()
    }

    pub(crate) fn assert_invariants(&self, open_requests: usize) {
        assert!(self.deadlines.len().max(self.watch.len()) <= open_requests, "only open requests have waits");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ConnectionId;

    fn request(sequence: u64) -> RequestId {
        RequestId { connection: ConnectionId(1), sequence }
    }

    #[test]
    fn a_queued_event_makes_the_next_turn_due_at_once() {
        let mut waits = Waits::default();
        waits.set_deadline(request(1), Monotonic(50));
        waits.watch(GroupId(7), request(1));
        waits.wake(GroupId(7));
        waits.poll(Monotonic(10));
        assert_eq!(waits.next_deadline(), Some(Monotonic(0)));
        assert!(matches!(waits.next_event(), Some((woken, Event::Woken)) if woken == request(1)));
        assert_eq!(waits.next_deadline(), Some(Monotonic(50)));
    }

    #[test]
    fn a_request_that_stops_waiting_gets_no_event_and_others_keep_theirs() {
        let mut waits = Waits::default();
        for sequence in [1, 2] {
            waits.set_deadline(request(sequence), Monotonic(50));
        }
        waits.watch(GroupId(7), request(1));
        waits.wake(GroupId(7));
        waits.notify(request(1), Event::Woken);
        waits.forget(request(1));
        waits.discard_events(request(1));
        waits.poll(Monotonic(50));
        assert!(matches!(waits.next_event(), Some((due, Event::Deadline)) if due == request(2)));
        assert!(waits.next_event().is_none());
        assert_eq!((waits.with_deadline(), waits.watching()), (0, 0));
    }
}
