//! What an application publishes about the way of its records, so that a reader can tell its backlog from silence.
//!
//! Invariant: once each stage of an output, one after the other, has processed what it had and fired the timers that
//! were due, the output has the results of all input from before the first.

use std::collections::BTreeSet;

use kauri_client::Str;
use serde::{Deserialize, Serialize};

use crate::task::{Commits, Ends, OffsetMetadata};

/// One subtopology on the way to an output topic. All `commits` are those of its application.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stage {
    pub(crate) inputs: BTreeSet<String>,
    /// If its timers send records on that way: the input topics whose time fires them.
    pub(super) timed_by: BTreeSet<String>,
}

impl Stage {
    /// The first of its input partitions that is not processed up to its end.
    pub(crate) fn unprocessed<'a>(&self, commits: &Commits, ends: &'a Ends) -> Option<&'a (Str, i32)> {
        let mut own = ends.keys().filter(|(topic, _)| self.inputs.contains(topic.as_str()));
        own.find(|partition| commits.get(*partition).map_or(0, |it| it.offset) < ends[*partition])
    }

    /// The time up to which its timers fire without further input. `None` if they do not matter.
    pub(crate) fn time(&self, commits: &Commits) -> Option<i64> {
        metadata_of(&self.timed_by, commits).filter_map(OffsetMetadata::seen).max()
    }

    pub(crate) fn has_timer_due(&self, commits: &Commits, time: i64) -> bool {
        metadata_of(&self.inputs, commits).filter_map(OffsetMetadata::due).any(|due| due <= time)
    }
}

fn metadata_of<'a>(topics: &BTreeSet<String>, commits: &'a Commits) -> impl Iterator<Item = OffsetMetadata<'a>> {
    let chosen = commits.iter().filter(|((topic, _), _)| topics.contains(topic.as_str()));
    chosen.map(|(_, committed)| OffsetMetadata::of(Some(committed)))
}
