//! The stored position of a capture, in which single tables can be at other places of the log than the stream.
//!
//! A table whose records cannot be sent is held: it stays behind, and the stream goes on without it. When it is
//! released, the stream goes back to its place. All other tables are then ahead, and wait for the stream.
//!
//! Invariant: each table that has not stopped gets each of its changes once. The stream is never beyond the place of a
//! table that is not held.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::tables::State;
use crate::{HeldTable, connector::database::TableName};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::connector::database) struct Stored<P> {
    #[serde(flatten)]
    pub(super) log: P,
    /// Whether a snapshot of any table is still to be completed.
    pub(super) snapshot: bool,
    /// The last attempt has ended with [`changes_lost`](super::changes_lost).
    pub(super) is_lost: bool,
    /// The last value of `warnings.clear`.
    pub(super) cleared: Option<String>,
    /// The last value of `snapshot.request`.
    pub(super) request: Option<String>,
    /// The last value of `topic.prefix`.
    pub(super) prefix: Option<String>,
    /// The last lists of included, excluded and masked columns.
    pub(super) column_lists: Option<[Vec<String>; 3]>,
    pub(super) tables: BTreeMap<String, State>,
    /// The tables that were captured once, and are not selected now.
    pub(super) left: BTreeSet<String>,
    /// See [`Tables::expects`](super::Tables::expects).
    pub(super) expected: Option<BTreeSet<String>>,
    #[serde(default = "BTreeMap::new", skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) waiting: BTreeMap<String, Waiting<P>>,
}

/// A table that is not where the stream is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Waiting<P> {
    /// Its topic has its changes up to here.
    pub(super) at: P,
    /// Why it is held. Without that it is ahead of the stream.
    pub(super) held: Option<String>,
}

/// The order of the positions in one log.
pub(in crate::connector::database) trait Place: Clone + PartialEq {
    fn is_before(&self, other: &Self) -> bool;
}

impl<P: Place> Stored<P> {
    /// The topic of a table, before transforms.
    pub(super) fn topic_of(&self, table: &str) -> Option<String> {
        Some(TableName::parse(table)?.topic(self.prefix.as_deref()?))
    }

    fn table_of(&self, topic: &str) -> Option<String> {
        self.tables.keys().find(|table| self.topic_of(table).as_deref() == Some(topic)).cloned()
    }

    pub(super) fn held(&self) -> Vec<HeldTable> {
        let held = |(table, waiting): (&String, &Waiting<P>)| {
            let failure = format!(
                "the table {table} waits, because {}. It then goes on by itself; if you have changed a row that \
                 a snapshot has read, restart the connector. The database must keep its log until then",
                waiting.held.as_ref()?
            );
            Some(HeldTable { topic: self.topic_of(table)?, failure })
        };
        self.waiting.iter().filter_map(held).collect()
    }

    /// Holds the table of this topic for a reason, or releases it without one. Returns whether there is such a table.
    pub(super) fn set_held(&mut self, topic: &str, reason: Option<&str>) -> bool {
        self.park_all();
        let waiting = self.table_of(topic).and_then(|table| self.waiting.get_mut(&table));
        let is_found = waiting.map(|waiting| waiting.held = reason.map(str::to_owned)).is_some();
        self.move_stream();
        is_found
    }

    /// The log no longer has the stream's place. If the stream had only gone back for some tables, this stops those and
    /// returns `true`, so that the others go on.
    pub(super) fn give_up_released(&mut self) -> bool {
        if self.waiting.values().all(|waiting| waiting.held.is_some()) {
            return false;
        }
        for state in self.tables.values_mut() {
            state.stopped.get_or_insert("was held for longer than the database has kept its log".to_owned());
        }
        self.move_stream();
        true
    }

    /// Gives each table that follows the stream a place of its own.
    fn park_all(&mut self) {
        for (table, state) in self.tables.iter_mut().filter(|(_, state)| state.stopped.is_none()) {
            state.wait();
            self.waiting.insert(table.clone(), Waiting { at: self.log.clone(), held: None });
        }
    }

    /// Takes the stream to the earliest table that is not held. The tables at that place follow it again.
    fn move_stream(&mut self) {
        let places = self.waiting.values().filter(|it| it.held.is_none()).map(|it| &it.at);
        if let Some(earliest) = places.reduce(|earliest, at| if at.is_before(earliest) { at } else { earliest }) {
            self.log = earliest.clone();
        }
        for (table, state) in &mut self.tables {
            if self.waiting.get(table).is_some_and(|it| it.held.is_none() && it.at == self.log) {
                self.waiting.remove(table);
                state.resume();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use serde_json::json;

    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Count {
        changes: u32,
    }

    impl Place for Count {
        fn is_before(&self, other: &Self) -> bool {
            self.changes < other.changes
        }
    }

    proptest! {
        #[test]
        fn holds_and_releases_neither_skip_nor_repeat_a_change(steps in vec((0..3, any::<bool>(), 0..4), 0..30)) {
            // As 0.1.0 has stored it.
            let tables = json!({"s.0": {}, "s.1": {}, "s.2": {}});
            let first = json!({"changes": 0, "snapshot": false, "is_lost": false, "prefix": "p", "tables": tables, "left": []});
            let mut stored: Stored<Count> = serde_json::from_value(first).unwrap();
            let mut sent = [0; 3];
            let releases = [(0, false, 0), (1, false, 0), (2, false, 100)];
            for (table, holds, changes) in steps.into_iter().chain(releases) {
                assert!(stored.set_held(&format!("p.s.{table}"), holds.then_some("it fails")));
                stored = serde_json::from_value(json!(stored)).unwrap();
                for _ in 0..changes {
                    for ((table, state), sent) in stored.tables.iter_mut().zip(&mut sent) {
                        if stored.waiting.get(table).is_some_and(|it| it.held.is_none() && it.at == stored.log) {
                            stored.waiting.remove(table);
                            state.resume();
                        }
                        if state.stopped.is_none() {
                            prop_assert_eq!(*sent, stored.log.changes);
                            *sent += 1;
                        }
                    }
                    stored.log.changes += 1;
                }
            }
            prop_assert_eq!(sent, [stored.log.changes; 3]);
        }
    }
}
