//! Checks that tables, aggregates, `process` and lookups get their input in the order of time, and ranks equal times.
//!
//! Invariant: only input that is out of order reaches them out of order.

use std::collections::BTreeSet;

use super::{Builder, Node, NodeId};
use crate::record::DEFAULT_GRACE_MS;

/// When an operator sends its records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timing {
    /// As it gets them.
    Kept,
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

impl Timing {
    pub(super) fn sends_by_timers(self) -> bool {
        match self {
            Self::Kept | Self::Merged => false,
            Self::Mixed | Self::WithTimers | Self::Sorted | Self::Closed => true,
        }
    }
}

/// At equal times, the topic or the timers of the first node must precede those of the second.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tie {
    first: NodeId,
    second: NodeId,
}

pub(super) type Ties = BTreeSet<Tie>;

impl Builder {
    pub(crate) fn set_timing(&mut self, node: NodeId, timing: Timing) {
        self.nodes[node.0].timing = timing;
    }

    /// The grace, in milliseconds, with which an operator that gets the records of `node` waits two minutes in all.
    pub(crate) fn default_grace(&self, node: NodeId) -> i64 {
        let before = self.ancestors(node, |it| if it.timing == Timing::Closed { Vec::new() } else { self.feeders(it) });
        let is_source = |node: &Node| node.topic.is_some() && self.writer_of(node).is_none();
        if !before.iter().any(|id| is_source(&self.nodes[id.0])) {
            // It gets only the final results of windows, which no producer can hold up.
            return 0;
        }
        (DEFAULT_GRACE_MS - self.delay(node)).max(0)
    }

    /// Refuses a stream in which an operator lets newer records pass older ones.
    pub(crate) fn require_order(&mut self, stream: NodeId, receiver: &str) {
        let before = self.ancestors_since_sort(stream);
        // A result with a delay of 1 ms precedes all newer records.
        let has_two_delays = |node: &Node| node.parents.iter().any(|parent| self.delay(*parent).max(1) < node.delay);
        let mixes =
            |node: &&Node| node.timing == Timing::Mixed || node.timing == Timing::Merged && has_two_delays(node);
        if let Some(Node { label, .. }) = before.iter().map(|id| &self.nodes[id.0]).find(mixes) {
            self.mistakes.insert(format!(
                "{receiver} would get older records after newer ones, because only some of those from the {label} are \
                 delayed; call `sort_by_time` after that"
            ));
        }
    }

    /// Refuses the lookups that would miss rows of their time in any order of topics and timers.
    pub(super) fn check_lookups(&mut self) -> Ties {
        let mut ties = Ties::new();
        for (node, _) in &self.timers {
            // What a timer sends must reach later operators before their timers of the same time fire.
            ties.extend(self.descendants(*node).into_iter().skip(1).map(|second| Tie { first: *node, second }));
        }
        for id in self.ids() {
            if self.nodes[id.0].is_lookup {
                self.check_lookup(id, &mut ties);
            }
        }
        ties
    }

    /// Compares each cause of the table's rows with each cause of the stream's records.
    fn check_lookup(&mut self, node: NodeId, ties: &mut Ties) {
        let Node { parents, label, .. } = &self.nodes[node.0];
        let stream = parents[0];
        let table = parents[1];
        let lookup = format!("the {label} with {}", self.table_name(table));
        self.require_order(table, &format!("the table of {lookup}"));
        let grace = (self.delay(table) - self.delay(stream)).max(0);
        let rows = self.causes(table);
        let records = self.causes(stream);
        for &row in &rows {
            for &record in &records {
                let first = self.ranked(row);
                let second = self.ranked(record);
                // One sequence of events that feeds both sides keeps its order.
                let is_shared =
                    records.contains(&row) && rows.contains(&record) || self.descendants(second).contains(&first);
                if self.is_held_back(row, record) {
                    self.mistakes.insert(format!(
                        "{lookup} would miss rows that a window, join or sort still holds back; directly before it, \
                         call `sort_by_time` with a grace of {grace} ms"
                    ));
                } else if self.delay(row) == self.delay(record) && !is_shared {
                    ties.insert(Tie { first, second });
                }
            }
        }
    }

    /// Whether a row of the first cause can follow a record of the second that needs it, whatever their ranks are.
    fn is_held_back(&self, row: NodeId, record: NodeId) -> bool {
        let timing = self.nodes[row.0].timing;
        // Without a grace, `on_close` has a delay of 1 ms, and its results precede all records after their window.
        let harmless_delay = if timing == Timing::Sorted { 0 } else { 1 };
        let is_behind = self.delay(row) > self.delay(record).max(harmless_delay);
        let is_same_window = timing == Timing::Closed && self.ranked(row) == self.ranked(record);
        is_behind || is_same_window
    }

    /// Messages name a table by the last store before it.
    fn table_name(&self, table: NodeId) -> &'static str {
        let before = self.ancestors(table, |node| self.feeders(node));
        let mut stores = self.store_nodes.iter().zip(&self.graph.stores);
        let last = stores.rfind(|(node, store)| before.contains(node) && store.kind.has_own_keys());
        let (_, store) = last.expect("a table has a store");
        store.name
    }

    /// A node and those before it, back to the operators that send all their records in the order of time.
    fn ancestors_since_sort(&self, node: NodeId) -> BTreeSet<NodeId> {
        self.ancestors(node, |node| match node.timing {
            Timing::Sorted | Timing::Closed => Vec::new(),
            _ => self.feeders(node),
        })
    }

    /// Moves topics or timers only as far as the ties require.
    pub(super) fn break_ties<T>(&mut self, items: &mut [T], ties: &Ties, node_of: fn(&Self, &T) -> NodeId) {
        for start in 0..items.len() {
            let rest = Vec::from_iter(items[start..].iter().map(|item| node_of(self, item)));
            let must_wait = |second| rest.iter().any(|&first| ties.contains(&Tie { first, second }));
            let Some(next) = rest.iter().position(|node| !must_wait(*node)) else {
                // The ties form a cycle.
                let labels = Vec::from_iter(rest.iter().map(|node| &*self.nodes[node.0].label)).join(", ");
                self.mistakes.insert(format!(
                    "streams look each other up ({labels}), so one would miss the rows of its own millisecond; \
                     directly before one lookup, call `sort_by_time`"
                ));
                return;
            };
            items[start..=start + next].rotate_right(1);
        }
    }

    /// The sources, and the operators with timers, in whose steps a node gets records.
    fn causes(&self, node: NodeId) -> BTreeSet<NodeId> {
        let before = self.ancestors_since_sort(node);
        let cause = |id: NodeId| match &self.nodes[id.0] {
            Node { topic: Some(topic), .. } => (!self.writers.contains_key(topic)).then(|| self.source_of(topic)),
            Node { timing, .. } => timing.sends_by_timers().then_some(id),
        };
        before.into_iter().filter_map(cause).collect()
    }

    /// The node that has the rank of a cause.
    fn ranked(&self, cause: NodeId) -> NodeId {
        let node = &self.nodes[cause.0];
        if node.timing == Timing::Closed { node.parents[0] } else { cause }
    }
}
