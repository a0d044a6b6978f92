//! Learns which topics the service commits. It may never commit a changelog, a table, or even its input.
//!
//! Invariant: a run waits for every commit that the first run without faults has seen. Otherwise a service that hangs
//! after a fault would look as if it had finished.

use std::{collections::BTreeMap, time::Duration};

use kauri_client::Str;

/// How long a quiet service may take for its first commit. Clients commit every five seconds by default.
pub(super) const PATIENCE: Duration = Duration::from_secs(6);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reading {
    /// A topic of `--input`, in any group.
    Input(Str),
    Assigned {
        group: Str,
        topic: Str,
    },
}

/// Whether each reading is committed, as far as that is known.
#[derive(Clone, Default)]
pub(super) struct Commits(BTreeMap<Reading, bool>);

impl Commits {
    /// Takes what the run sees now, and returns whether it must wait for commits of this reading.
    pub(super) fn expects(&mut self, reading: Reading, has_commit: bool, is_overdue: bool) -> bool {
        match self.0.get(&reading) {
            // A service that commits only when it shuts down does not begin to commit after a SIGTERM.
            Some(commits) => *commits,
            None if has_commit || is_overdue => *self.0.entry(reading).or_insert(has_commit),
            None => true,
        }
    }

    pub(super) fn uncommitted_inputs(&self) -> impl Iterator<Item = &Str> {
        self.0.iter().filter_map(|(reading, commits)| match reading {
            Reading::Input(topic) if !commits => Some(topic),
            _ => None,
        })
    }
}
