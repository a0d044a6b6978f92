//! Events that a node's threads and tasks send to the core's thread.
//!
//! Invariant: [`SendOnDrop`] reports each connection's and link's end exactly once, even after an abort or a panic.

use std::{net::IpAddr, sync::mpsc};

use kauri_core::{
    ids::{ConnectionId, LinkId},
    io::Input,
    metrics::Family,
    security::Transport,
    status::NotReady,
};
use tokio::sync::oneshot;

use super::{
    clients::Client,
    links::{Link, LinkFrame},
};

/// The queue into the core's thread. The channel is unbounded, because the core limits each source of events.
pub(crate) type Events = mpsc::Sender<Event>;

pub(crate) enum Event {
    /// Passed to the core as it is.
    Input(Input),
    /// A client connected; becomes [`Input::ClientConnected`].
    ClientConnected { connection: ConnectionId, listener: usize, address: IpAddr, transport: Transport, client: Client },
    /// A peer opened a link; becomes [`Input::LinkAccepted`].
    LinkAccepted { id: LinkId, link: Link },
    /// Becomes [`Input::LinkFrame`].
    LinkFrame(LinkFrame),
    /// A request for the node's readiness.
    QueryReadiness(oneshot::Sender<Result<(), NotReady>>),
    /// A request for the node's metrics.
    Measure(oneshot::Sender<Vec<Family>>),
    /// A thread of the node has panicked, so the node must end.
    Panicked { thread: String },
    /// End the node without a graceful shutdown.
    Abandon,
}

/// Sends an input when it is dropped.
pub(crate) struct SendOnDrop {
    events: Events,
    input: Option<Input>,
}

impl SendOnDrop {
    pub(crate) fn new(events: Events, input: Input) -> Self {
        Self { events, input: Some(input) }
    }
}

impl Drop for SendOnDrop {
    fn drop(&mut self) {
        if let Some(input) = self.input.take() {
            send_input(&self.events, input);
        }
    }
}

/// Queues an input, or drops it if the core's thread has ended.
pub(crate) fn send_input(events: &Events, input: Input) {
    drop(events.send(Event::Input(input)));
}
