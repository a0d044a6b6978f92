//! Warnings about peer links that this node has closed.
//!
//! Invariant: the same warning is logged once a minute at most, because a refused peer dials again every second.

use std::time::Duration;

use crate::{ids::NodeId, replication::peer::Rejection, time::Monotonic};

const PAUSE: Duration = Duration::from_secs(60);
/// The most distinct warnings per `PAUSE`.
const WARNINGS_MAX: usize = 100;

/// The warnings logged within the last `PAUSE`.
#[derive(Debug, Default)]
pub(super) struct ClosedLinks(Vec<(Monotonic, Option<NodeId>, Rejection)>);

impl ClosedLinks {
    /// Whether to log this warning. If so, it counts as logged.
    pub(super) fn should_warn(&mut self, now: Monotonic, from: Option<NodeId>, reason: &Rejection) -> bool {
        self.0.retain(|(at, ..)| now.since(*at) < PAUSE);
        let is_new =
            self.0.len() < WARNINGS_MAX && self.0.iter().all(|(_, node, known)| (*node, known) != (from, reason));
        if is_new {
            self.0.push((now, from, reason.clone()));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_repeated_after_a_minute_and_others_are_not_held_back() {
        let mut links = ClosedLinks::default();
        let mut warns = |seconds, from, to| {
            let now = Monotonic(0) + Duration::from_secs(seconds);
            links.should_warn(now, Some(NodeId(from)), &Rejection::WrongReceiver(NodeId(to)))
        };
        assert_eq!([warns(0, 1, 4), warns(1, 1, 4), warns(1, 2, 4), warns(1, 1, 5)], [true, false, true, true]);
        assert_eq!([warns(59, 1, 4), warns(60, 1, 4)], [false, true]);
        assert_eq!((0..1000).filter(|to| warns(200, 1, *to)).count(), WARNINGS_MAX);
    }
}
