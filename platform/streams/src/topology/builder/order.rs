//! Checks that tables, aggregates, `process` and lookups get their input in the order of time, and ranks equal times.
//!
//! Invariant: only input that is out of order reaches them out of order, unless the application has accepted that.

use std::collections::BTreeSet;

use super::{Builder, Node, NodeId};

/// When an operator sends its records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timing {
    /// As it gets them.
    Kept,
    /// As `Kept`, and the application accepts that order.
    Accepted,
    /// As it gets them from two streams, whose delays may differ.
    Merged,
    /// Some at once, and others by its timers.
    Mixed,
    /// As it gets them, and by its timers. Both have the delay of its input.
    WithTimers,
    /// By its timers.
    Sorted,
    /// By the timers of the windows that are its parent.
    Closed,
}

/// At equal times, the topic or the timers of the first node must precede those of the second.
type Ties = BTreeSet<(NodeId, NodeId)>;

impl Builder {
    pub(crate) fn set_timing(&mut self, node: NodeId, timing: Timing) {
        self.nodes[node.0].timing = timing;
    }

    /// Refuses a stream in which an operator lets newer records pass older ones.
    pub(crate) fn require_order(&mut self, stream: NodeId, receiver: &str) {
        let before = self.ancestors(stream, |node| match node.timing {
            Timing::Accepted | Timing::Sorted | Timing::Closed => Vec::new(),
            _ => self.feeders(node),
        });
        // A result with a delay of 1 ms precedes all newer records.
        let has_two_delays = |node: &Node| node.parents.iter().any(|parent| self.delay(*parent).max(1) < node.delay);
        let mixes =
            |node: &&Node| node.timing == Timing::Mixed || node.timing == Timing::Merged && has_two_delays(node);
        if let Some(Node { label, .. }) = before.iter().map(|id| &self.nodes[id.0]).find(mixes) {
            self.mistakes.insert(format!(
                "{receiver} would get older records after newer ones, because only some of those from the {label} are \
                 delayed; call `sort_by_time` after that, or `in_arrival_order` if the order does not matter"
            ));
        }
    }

    /// Refuses the lookups that would miss rows of their time in any order of topics and timers.
    pub(super) fn check_lookups(&mut self) -> Ties {
        let mut ties = Ties::new();
        for (node, _) in &self.timers {
            ties.extend(self.descendants(*node).into_iter().skip(1).map(|later| (*node, later)));
        }
        for id in self.ids() {
            let Node { is_lookup: true, parents, label, .. } = &self.nodes[id.0] else { continue };
            let (stream, table) = (parents[0], parents[1]);
            if self.nodes[stream.0].timing == Timing::Accepted {
                continue;
            }
            let before = self.ancestors(table, |node| self.feeders(node));
            let mut stores = self.store_nodes.iter().zip(&self.graph.stores);
            let store = stores.rfind(|(node, store)| before.contains(node) && store.kind.has_own_keys());
            let lookup = format!("the {label} with {}", store.expect("a table has a store").1.name);
            self.require_order(table, &format!("the table of {lookup}"));
            let grace = (self.delay(table) - self.delay(stream)).max(0);
            let (rows, records) = (self.causes(table), self.causes(stream));
            for (&row, &record) in rows.iter().flat_map(|row| records.iter().map(move |record| (row, record))) {
                let (Node { delay, timing, .. }, first, second) =
                    (&self.nodes[row.0], self.ranked(row), self.ranked(record));
                // Without a grace, `on_close` has a delay of 1 ms, and its results precede all records after their window.
                let is_behind = *delay > self.delay(record).max(i64::from(*timing != Timing::Sorted));
                let is_same_window = first == second && *timing == Timing::Closed;
                // One sequence of events that feeds both sides keeps its order.
                let is_shared =
                    records.contains(&row) && rows.contains(&record) || self.descendants(second).contains(&first);
                if is_behind || is_same_window {
                    self.mistakes.insert(format!(
                        "{lookup} would miss rows that a window, join or sort still holds back; directly before it, \
                         call `sort_by_time` with a grace of {grace} ms, or `in_arrival_order` to accept older rows"
                    ));
                } else if *delay == self.delay(record) && !is_shared {
                    ties.insert((first, second));
                }
            }
        }
        ties
    }

    /// Moves topics or timers only as far as the ties require.
    pub(super) fn break_ties<T>(&mut self, items: &mut [T], ties: &Ties, node_of: fn(&Self, &T) -> NodeId) {
        for start in 0..items.len() {
            let rest = Vec::from_iter(items[start..].iter().map(|item| node_of(self, item)));
            let Some(next) = rest.iter().position(|node| !rest.iter().any(|other| ties.contains(&(*other, *node))))
            else {
                let labels = Vec::from_iter(rest.iter().map(|node| &*self.nodes[node.0].label)).join(", ");
                self.mistakes.insert(format!(
                    "streams look each other up ({labels}), so one would miss the rows of its own millisecond; \
                     directly before one lookup, call `sort_by_time`, or `in_arrival_order` to accept that"
                ));
                return;
            };
            items[start..=start + next].rotate_right(1);
        }
    }

    /// The sources, and the operators with timers, in whose steps a node gets records.
    fn causes(&self, node: NodeId) -> BTreeSet<NodeId> {
        let before = self.ancestors(node, |node| match node.timing {
            Timing::Sorted | Timing::Closed => Vec::new(),
            _ => self.feeders(node),
        });
        let cause = |id: NodeId| match &self.nodes[id.0] {
            Node { topic: Some(topic), .. } => (!self.writers.contains_key(topic)).then(|| self.source_of(topic)),
            Node { timing: Timing::Kept | Timing::Accepted | Timing::Merged, .. } => None,
            _ => Some(id),
        };
        before.into_iter().filter_map(cause).collect()
    }

    /// The node that has the rank of a cause.
    fn ranked(&self, cause: NodeId) -> NodeId {
        let node = &self.nodes[cause.0];
        if node.timing == Timing::Closed { node.parents[0] } else { cause }
    }
}
