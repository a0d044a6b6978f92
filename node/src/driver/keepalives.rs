//! Sends keepalives to peers while the core's thread is in a long turn, or waits for a processor.
//!
//! Invariant: only links that the core has named get them, and only while it ends no turn. So a core that has chosen to
//! be silent stays so. The receiver's failure detector decides for how long keepalives can stand in for pings.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use kauri_core::limits::{KEEPALIVE_AFTER, PING_INTERVAL};
use tokio::time::{Instant, sleep_until};

use super::links::LinkWriter;

/// Shared by the core's thread and the task that sends the keepalives.
#[derive(Clone)]
pub(crate) struct Keepalives(Arc<Mutex<State>>);

struct State {
    due: Instant,
    links: Vec<Weak<LinkWriter>>,
}

impl Keepalives {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(State { due: Instant::now(), links: Vec::new() })))
    }

    /// The link gets keepalives until it is dropped.
    pub(super) fn add(&self, link: &Arc<LinkWriter>) {
        let mut state = self.lock();
        state.links.retain(|link| link.strong_count() > 0);
        state.links.push(Arc::downgrade(link));
    }

    pub(super) fn turn_ended(&self) {
        let due = Instant::now() + KEEPALIVE_AFTER;
        self.lock().due = due;
    }

    /// Runs until it is aborted.
    pub(crate) async fn run(self) {
        loop {
            sleep_until(self.send_if_due()).await;
        }
    }

    /// Returns when the next ones are due.
    fn send_if_due(&self) -> Instant {
        let now = Instant::now();
        let mut state = self.lock();
        if state.due <= now {
            state.due = now + PING_INTERVAL;
            for link in state.links.iter().filter_map(Weak::upgrade) {
                link.send_keepalive();
            }
        }
        state.due
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic ends the node anyway.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
