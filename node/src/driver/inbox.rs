//! Orders the events that wait for the core's thread.
//!
//! Invariant: events of peers and disks never wait behind those of clients. Otherwise a burst of clients would delay
//! heartbeats, and peers would consider this node down. Each of the two classes keeps its order.

use std::{collections::VecDeque, sync::mpsc, time::Duration};

use kauri_core::{io::Input, time::Monotonic};

use super::{clock::Clock, event::Event};

/// The most client events per turn. Turns must stay short: a heartbeat reply may wait for two of them, and peers
/// consider this node down after half a second.
const CLIENT_EVENTS_PER_TURN_MAX: usize = 256;
/// A turn takes no further request once it has this many bytes of them, because large ones take long too.
const CLIENT_BYTES_PER_TURN: usize = 2 << 20;
/// The most non-client events per turn, so that a steady stream of events cannot postpone the core's poll.
const EVENTS_PER_TURN_MAX: usize = 4096;

pub(crate) struct Inbox {
    queue: mpsc::Receiver<Event>,
    first: VecDeque<Event>,
    clients: VecDeque<Event>,
}

impl Inbox {
    pub(crate) fn new(queue: mpsc::Receiver<Event>) -> Self {
        Self { queue, first: VecDeque::new(), clients: VecDeque::new() }
    }

    /// Waits for an event; `false` if the deadline came first.
    pub(crate) fn wait(&mut self, deadline: Option<Monotonic>, clock: Clock) -> bool {
        self.classify();
        if !self.first.is_empty() || !self.clients.is_empty() {
            return true;
        }
        let event = match deadline {
            // The core's thread holds a sender, so the queue never closes.
            None => self.queue.recv().ok(),
            Some(deadline) => match deadline.since(clock.monotonic()) {
                Duration::ZERO => None,
                wait_max => self.queue.recv_timeout(wait_max).ok(),
            },
        };
        let has_event = event.is_some();
        event.into_iter().for_each(|event| self.put(event));
        self.classify();
        has_event
    }

    /// Queues an input from the core's own thread first, so that it precedes any queued `LinkDown` for the same link.
    pub(crate) fn put_first(&mut self, input: Input) {
        self.first.push_front(Event::Input(input));
    }

    /// The events of one turn.
    pub(crate) fn take_turn(&mut self) -> Vec<Event> {
        let first = self.first.len().min(EVENTS_PER_TURN_MAX);
        let mut clients = 0;
        let mut bytes = 0;
        for event in self.clients.iter().take(CLIENT_EVENTS_PER_TURN_MAX) {
            clients += 1;
            if let Event::Input(Input::ClientFrame { frame, .. }) = event {
                bytes += frame.len();
            }
            if bytes >= CLIENT_BYTES_PER_TURN {
                break;
            }
        }
        self.first.drain(..first).chain(self.clients.drain(..clients)).collect()
    }

    /// Moves arrived events into the two queues.
    fn classify(&mut self) {
        while let Ok(event) = self.queue.try_recv() {
            self.put(event);
        }
    }

    fn put(&mut self, event: Event) {
        let is_from_client = match &event {
            Event::ClientConnected { .. } => true,
            Event::Input(input) => match input {
                Input::ClientConnected { .. }
                | Input::ClientFrame { .. }
                | Input::ClientCredit { .. }
                | Input::ClientWritten { .. }
                | Input::Verified { .. }
                | Input::ClientClosed { .. } => true,
                Input::LinkUp { .. }
                | Input::LinkAccepted { .. }
                | Input::LinkFrame { .. }
                | Input::LinkWritten { .. }
                | Input::LinkDown { .. }
                | Input::Disk { .. }
                | Input::JobDone { .. }
                | Input::Store { .. }
                | Input::DiskSpace(_)
                | Input::ShardLoad(_)
                | Input::Shutdown => false,
            },
            Event::LinkAccepted { .. }
            | Event::LinkFrame(_)
            | Event::QueryReadiness(_)
            | Event::Measure(_)
            | Event::Panicked { .. }
            | Event::Abandon => false,
        };
        let queue = if is_from_client { &mut self.clients } else { &mut self.first };
        queue.push_back(event);
    }
}

#[cfg(test)]
mod tests {
    use kauri_core::ids::{ConnectionId, LinkId};

    use super::*;

    #[test]
    fn large_requests_are_spread_over_turns() {
        let mut inbox = Inbox::new(mpsc::channel().1);
        for mebibytes in [1, 1, 5, 1] {
            let frame = vec![0; mebibytes << 20].into();
            inbox.put(Event::Input(Input::ClientFrame { connection: ConnectionId(1), frame }));
        }
        for requests in [2, 1, 1, 0] {
            assert_eq!(inbox.take_turn().len(), requests);
        }
    }

    #[test]
    fn peers_do_not_wait_behind_clients() {
        let (events, queue) = mpsc::channel();
        let mut inbox = Inbox::new(queue);
        let clock = Clock::new();
        for number in 0..750 {
            let connection = ConnectionId(number);
            events.send(Event::Input(Input::ClientClosed { connection })).unwrap();
        }
        let mut seen = Vec::new();
        let mut links = 0;
        for turn in 0..4 {
            // The peer's event is sent last, and must be delivered first.
            events.send(Event::Input(Input::LinkDown { link: LinkId(turn) })).unwrap();
            assert!(inbox.wait(None, clock));
            for (position, event) in inbox.take_turn().into_iter().enumerate() {
                match event {
                    Event::Input(Input::LinkDown { link }) => {
                        assert_eq!((position, link), (0, LinkId(turn)));
                        links += 1;
                    }
                    Event::Input(Input::ClientClosed { connection }) => seen.push(connection.0),
                    _ => panic!("the inbox returned an event that was not sent"),
                }
            }
            assert!(seen.len() <= CLIENT_EVENTS_PER_TURN_MAX * (turn as usize + 1));
        }
        assert_eq!(links, 4);
        assert_eq!(seen, (0..750).collect::<Vec<_>>(), "clients keep their order, and none is forgotten");
        assert!(!inbox.wait(Some(clock.monotonic()), clock), "the inbox is empty");
    }
}
