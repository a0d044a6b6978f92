//! Starting the threads of a node so that none of them dies unnoticed.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    thread::{Builder, JoinHandle},
};

use super::event::{Event, Events};

/// Runs `body` on a new thread. A panic ends the node, because the core would wait forever for its results.
pub(crate) fn spawn(name: String, events: Events, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    Builder::new().name(name.clone()).spawn(move || {
        // Unwind safety does not matter, because the node ends.
        if catch_unwind(AssertUnwindSafe(body)).is_err() {
            drop(events.send(Event::Panicked { thread: name }));
        }
    })
}
