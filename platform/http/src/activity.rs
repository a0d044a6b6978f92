//! Whether a connection waits for its client or for the server.
//!
//! Invariant: a client that sends its body byte by byte has kept the server waiting since that was first read.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use tokio::time::Instant;

#[derive(Clone)]
pub(crate) struct Activity(Arc<Mutex<Turn>>);

#[derive(Clone, Copy)]
enum Turn {
    Client { since: Instant },
    Server,
}

/// The body of a request. It is the client's turn while the server waits for more of it.
pub(crate) struct WatchedBody {
    body: Incoming,
    activity: Activity,
    first_read_at: Option<Instant>,
}

impl Activity {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(Turn::Client { since: Instant::now() })))
    }

    pub(crate) fn work(&self) {
        self.set(Turn::Server);
    }

    pub(crate) fn wait_for_client(&self) {
        self.set(Turn::Client { since: Instant::now() });
    }

    /// How long the server has been waiting for the client.
    pub(crate) fn waited(&self) -> Duration {
        match *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Turn::Client { since } => since.elapsed(),
            Turn::Server => Duration::ZERO,
        }
    }

    fn set(&self, turn: Turn) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = turn;
    }
}

impl WatchedBody {
    pub(crate) fn new(body: Incoming, activity: Activity) -> Self {
        Self { body, activity, first_read_at: None }
    }
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let since = *self.first_read_at.get_or_insert_with(Instant::now);
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.activity.set(if frame.is_pending() { Turn::Client { since } } else { Turn::Server });
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
