//! The thread that owns a node's core: passes events to it and carries out its effects.
//!
//! Invariant: it blocks only to wait for the next event or deadline. It reads the clocks once after each wait, so the
//! inputs and the following poll see the same time.

use std::{
    collections::BTreeMap,
    sync::{Arc, mpsc},
};

use kauri_core::{
    ids::{ConnectionId, LinkId},
    io::{ClientSend, Effects, Input, Notice, Urgency},
    time::Now,
};
use slog::Logger;
use tokio::{runtime::Handle, sync::watch, task::AbortHandle};

use super::{
    clients::Client,
    clock::Clock,
    core::Core,
    crypto::Crypto,
    disk_threads::DiskQueues,
    event::{Event, Events},
    inbox::Inbox,
    job_threads::JobThreads,
    keepalives::Keepalives,
    links::{Link, LinkFrame},
    node::{NodeEnd, NodeState},
    shard_load::BusyTime,
    socket::FAST_WRITE_BYTES_MAX,
    store::StoreTasks,
};

/// A turn with more responses leaves all of them to the sockets' threads, because this thread limits a busy node.
const CLIENT_FAST_WRITES_MAX: usize = 2;

/// The resources that the core's effects act on.
pub(crate) struct Drivers {
    pub(crate) events: Events,
    pub(crate) disk: DiskQueues,
    pub(crate) jobs: JobThreads,
    pub(crate) busy: BusyTime,
    /// `None` without remote storage.
    pub(crate) store: Option<StoreTasks>,
    /// The runtime for peer links.
    pub(crate) links_runtime: Handle,
    /// `None` without a cluster key.
    pub(crate) crypto: Option<Arc<Crypto>>,
    pub(crate) state: watch::Sender<NodeState>,
    pub(crate) clients: BTreeMap<ConnectionId, Client>,
    pub(crate) links: BTreeMap<LinkId, Link>,
    pub(crate) keepalives: Keepalives,
    pub(crate) logger: Logger,
    /// Stops the listeners when the core ends.
    pub(crate) _listeners: Vec<AbortOnDrop>,
}

pub(crate) struct AbortOnDrop(pub(crate) AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs until the core exits or the node is abandoned.
pub(crate) fn run(mut core: impl Core, queue: mpsc::Receiver<Event>, mut drivers: Drivers) -> NodeEnd {
    let mut inbox = Inbox::new(queue);
    let clock = Clock::new();
    let mut effects = Effects::default();
    let mut now = clock.now();
    loop {
        core.poll(now, &mut effects);
        if let Some(end) = drivers.execute(&mut effects, &mut inbox) {
            return end;
        }
        drivers.keepalives.turn_ended();
        now = match drivers.handle_events(&mut core, &mut inbox, clock, now) {
            Ok(now) => now,
            Err(end) => return end,
        };
    }
}

impl Drivers {
    /// Passes events to the core until a poll is due, and returns the time for that poll. `now` is that of the last one.
    fn handle_events(
        &mut self,
        core: &mut impl Core,
        inbox: &mut Inbox,
        clock: Clock,
        mut now: Now,
    ) -> Result<Now, NodeEnd> {
        loop {
            let deadline = core.next_deadline();
            self.busy.add(clock.now().monotonic.since(now.monotonic));
            let has_event = inbox.wait(deadline, clock);
            now = clock.now();
            let is_due = !has_event || deadline.is_some_and(|at| at <= now.monotonic);
            let mut urgency = if is_due { Urgency::Now } else { Urgency::CanWait };
            for event in inbox.take_turn() {
                urgency = urgency.max(self.handle_event(core, now, event)?);
            }
            if urgency == Urgency::Now {
                return Ok(now);
            }
        }
    }

    fn handle_event(&mut self, core: &mut impl Core, now: Now, event: Event) -> Result<Urgency, NodeEnd> {
        let input = match event {
            Event::Input(input) => {
                self.forget(&input);
                input
            }
            Event::ClientConnected { connection, listener, address, transport, client } => {
                self.clients.insert(connection, client);
                Input::ClientConnected { connection, listener, address, transport }
            }
            Event::LinkAccepted { id, link } => {
                self.links.insert(id, link);
                Input::LinkAccepted { link: id }
            }
            Event::LinkFrame(LinkFrame { link, frame, _permit }) => Input::LinkFrame { link, frame },
            // The requester may have timed out.
            Event::QueryReadiness(reply) => {
                let _ = reply.send(core.readiness());
                return Ok(Urgency::CanWait);
            }
            Event::Measure(reply) => {
                if !reply.is_closed() {
                    let mut families = core.measure(now);
                    families.push(self.busy.measure());
                    self.crypto.iter().for_each(|crypto| crypto.measure(&mut families));
                    drop(reply.send(families));
                }
                return Ok(Urgency::CanWait);
            }
            Event::Panicked { thread } => return Err(NodeEnd::Panicked { thread }),
            Event::Abandon => return Err(NodeEnd::Abandoned),
        };
        Ok(core.handle(now, input))
    }

    /// Releases the driver's state for a connection, link or job that has ended.
    fn forget(&mut self, input: &Input) {
        match input {
            Input::ClientClosed { connection } => drop(self.clients.remove(connection)),
            Input::LinkDown { link } => drop(self.links.remove(link)),
            Input::JobDone { .. } => self.jobs.ended(),
            Input::ClientConnected { .. }
            | Input::ClientFrame { .. }
            | Input::ClientCredit { .. }
            | Input::ClientWritten { .. }
            | Input::Verified { .. }
            | Input::LinkUp { .. }
            | Input::LinkAccepted { .. }
            | Input::LinkFrame { .. }
            | Input::LinkWritten { .. }
            | Input::Disk { .. }
            | Input::Store { .. }
            | Input::DiskSpace(_)
            | Input::ShardLoad(_)
            | Input::Shutdown => {}
        }
    }

    /// Drains `effects`. Drops those for closed connections and links, whose close events are already queued.
    fn execute(&mut self, effects: &mut Effects, inbox: &mut Inbox) -> Option<NodeEnd> {
        if let Some(exit) = effects.exit.take() {
            return Some(NodeEnd::Exit(exit));
        }
        if !effects.wal.is_empty() && self.disk.wal.send(std::mem::take(&mut effects.wal)).is_err() {
            return Some(NodeEnd::Panicked { thread: "wal".to_owned() });
        }
        effects.served.drain(..).for_each(|group| self.disk.served(group));
        for operation in effects.disk.drain(..) {
            if self.disk.send(operation).is_err() {
                return Some(NodeEnd::Panicked { thread: "disk".to_owned() });
            }
        }
        for connection in effects.client_logins.drain(..) {
            if let Some(client) = self.clients.get(&connection) {
                client.logged_in();
            }
        }
        for verification in effects.verifications.drain(..) {
            self.crypto
                .as_ref()
                .expect("clients log in only with a cluster key")
                .verify(verification, self.events.clone());
        }
        let bytes_max = if effects.client_sends.len() <= CLIENT_FAST_WRITES_MAX { FAST_WRITE_BYTES_MAX } else { 0 };
        for ClientSend { connection, slices } in effects.client_sends.drain(..) {
            let bytes = self.clients.get(&connection).map_or(0, |client| client.send(slices, bytes_max));
            if bytes > 0 {
                inbox.put_first(Input::ClientWritten { connection, bytes });
            }
        }
        for (connection, bytes) in effects.client_credits.drain(..) {
            if let Some(client) = self.clients.get(&connection) {
                client.credit(bytes);
            }
        }
        for (connection, bytes) in effects.client_recalls.drain(..) {
            if let Some(client) = self.clients.get(&connection) {
                client.recall(bytes);
            }
        }
        for connection in effects.client_closes.drain(..) {
            if let Some(client) = self.clients.get_mut(&connection) {
                client.close();
            }
        }
        for connection in effects.client_aborts.drain(..) {
            if let Some(client) = self.clients.get(&connection) {
                client.abort();
            }
        }
        for job in effects.jobs.drain(..) {
            self.jobs.start(job, &self.events);
        }
        for operation in effects.store.drain(..) {
            self.store.as_ref().expect("only a node with remote storage uses it").start(operation, self.events.clone());
        }
        for dial in effects.peer_dials.drain(..) {
            let id = dial.link;
            let link = Link::dial(dial, self.crypto.clone(), self.events.clone(), &self.links_runtime, &self.logger);
            self.links.insert(id, link);
        }
        for send in effects.peer_sends.drain(..) {
            if let Some(link) = self.links.get_mut(&send.link) {
                let bytes = link.send(send.slices);
                if send.keeps_alive {
                    link.keep_alive(&self.keepalives);
                }
                if bytes > 0 {
                    inbox.put_first(Input::LinkWritten { link: send.link, bytes });
                }
            }
        }
        for link in effects.peer_closes.drain(..) {
            self.links.remove(&link);
        }
        for notice in effects.notices.drain(..) {
            self.state.send_modify(|state| match notice {
                // Nothing to do: the core has already logged the new incarnation.
                Notice::IncarnationBegan => {}
                Notice::Recovered => state.recovered = true,
                Notice::Serving => state.serving = true,
            });
        }
        None
    }
}
