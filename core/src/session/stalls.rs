//! Tracks connections with unwritten responses, and how long each has made no progress.
//!
//! Invariant: a connection's time is that of its last write, or else of its first queued byte.

use std::collections::{BTreeMap, BTreeSet};

use crate::{ids::ConnectionId, time::Monotonic};

#[derive(Debug, Default)]
pub(super) struct Stalls {
    by_time: BTreeSet<(Monotonic, ConnectionId)>,
    by_connection: BTreeMap<ConnectionId, Monotonic>,
}

impl Stalls {
    /// Starts the timer when a connection gets bytes to send. A running timer is not reset.
    pub(super) fn start(&mut self, id: ConnectionId, at: Monotonic) {
        if let std::collections::btree_map::Entry::Vacant(entry) = self.by_connection.entry(id) {
            entry.insert(at);
            self.by_time.insert((at, id));
        }
    }

    /// Resets the timer after a partial write.
    pub(super) fn reset(&mut self, id: ConnectionId, at: Monotonic) {
        self.remove(id);
        self.start(id, at);
    }

    /// Stops the timer of a connection that is drained or closed.
    pub(super) fn remove(&mut self, id: ConnectionId) {
        if let Some(since) = self.by_connection.remove(&id) {
            self.by_time.remove(&(since, id));
        }
    }

    /// All tracked connections, the longest stalled first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Monotonic, ConnectionId)> {
        self.by_time.iter().copied()
    }

    /// The connection that has been stalled for longest.
    pub(super) fn first(&self) -> Option<(Monotonic, ConnectionId)> {
        self.by_time.first().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_written_bytes_reset_the_stall_timer() {
        let (one, other) = (ConnectionId(1), ConnectionId(2));
        let mut stalls = Stalls::default();
        stalls.start(one, Monotonic(10));
        stalls.start(other, Monotonic(20));
        stalls.start(one, Monotonic(30));
        assert_eq!(stalls.first(), Some((Monotonic(10), one)));
        stalls.reset(one, Monotonic(40));
        assert_eq!(stalls.first(), Some((Monotonic(20), other)));
        stalls.remove(other);
        assert_eq!(stalls.first(), Some((Monotonic(40), one)));
        stalls.remove(one);
        assert_eq!(stalls.first(), None);
        assert!(stalls.by_connection.is_empty());
    }
}
