//! What a task commits as the metadata of each input's offset, and what it learns from the commits of other tasks.
//!
//! The metadata consists of words of the form `name=value`. A tool that sets offsets leaves none.
//!
//! | Name | Value |
//! |---|---|
//! | `streams` | [`FORMAT`] |
//! | `<store>/changelog` | the least end of the store's changelog |
//! | `<store>/<number>` | when a timer of the wall clock has last fired |
//! | `watermark`, `held-by`, `seen` | see [`Mark`] |
//! | `time`, `floor` | of a source: its largest timestamp, and the least time of its next records |
//! | `partitioners` | of a source: the [`Partitioners`](super::Partitioners) that explain its keys |
//! | `next` | of a repartition topic: how far each writer's next record lies beyond the offset, in hexadecimal |

use std::collections::BTreeMap;

use kauri_client::{CommittedOffset, Str};

use super::{Position, TaskId};
use crate::{Error, Result, record::TIME_MAX, topology::Graph};

/// The format of this metadata, and of all records that a task writes to internal topics in the same transaction.
pub(super) const FORMAT: u32 = 2;

/// Refuses what a later release has written. `found` is the number of its format, as text.
pub(crate) fn check_format(found: Option<&str>, place: &str) -> Result<()> {
    match found.and_then(|found| found.parse::<u32>().ok()) {
        Some(found) if found > FORMAT => Err(Error::Upgrade(format!(
            "{place} has a newer format ({found}) than this build knows ({FORMAT}); upgrade its kauri-streams"
        ))),
        _ => Ok(()),
    }
}

/// The metadata of one offset. Text of other programs is ignored.
#[derive(Clone, Copy, Default)]
pub(crate) struct Words<'a>(&'a str);

impl<'a> Words<'a> {
    pub(crate) fn of(committed: Option<&'a CommittedOffset>) -> Self {
        Self(committed.map_or("", |committed| committed.metadata.as_str()))
    }

    /// Refuses the commits of a later release. Call it before their words are read.
    pub(crate) fn check(commits: impl IntoIterator<Item = &'a CommittedOffset>) -> Result<()> {
        commits
            .into_iter()
            .try_for_each(|it| check_format(Self::of(Some(it)).get("streams"), "the application's state"))
    }

    pub(crate) fn is_from_task(self) -> bool {
        self.get("streams").is_some()
    }

    pub(crate) fn changelog_end(self, store: &str) -> Option<i64> {
        self.get(&format!("{store}/changelog"))?.parse().ok()
    }

    pub(super) fn get(self, name: &str) -> Option<&'a str> {
        self.0.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn time(self, name: &str) -> Option<i64> {
        self.get(name)?.parse().ok().filter(|time| (0..=2 * TIME_MAX).contains(time))
    }
}

/// How far a task has come in time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mark {
    /// No further output of the task has a lesser position.
    pub(crate) watermark: Position,
    /// The source partition that the watermark waits for.
    pub(crate) held_by: (Str, i32),
    /// The largest time of a record that the task's sources have; -1 if there is none.
    pub(crate) seen: i64,
}

impl Mark {
    pub(super) fn parse(words: Words<'_>) -> Option<Self> {
        let (topic, partition) = words.get("held-by")?.split_once('/')?;
        let (watermark, seen) = (Position::parse(words.get("watermark")?)?, words.time("seen").unwrap_or(-1));
        Some(Self { watermark, held_by: (topic.into(), partition.parse().ok()?), seen })
    }

    pub(super) fn words(&self) -> String {
        let Self { watermark, held_by: (topic, partition), seen } = self;
        format!(" watermark={watermark} held-by={topic}/{partition} seen={seen}")
    }
}

/// The committed marks of all tasks, and the ends of some partitions.
///
/// Invariant: the ends were read after the marks. So all records that a task has written before its watermark lie
/// below them.
#[derive(Default)]
pub(crate) struct Survey {
    /// A time before the ends were read, by the clock of [`Now::steady`](super::Now::steady).
    pub(super) began: i64,
    pub(super) marks: BTreeMap<TaskId, Mark>,
    /// The largest time that was seen, by [component](crate::topology::Subtopology::component).
    pub(super) seen: BTreeMap<usize, i64>,
    /// High watermarks. A last stable offset would let one writer's open transaction hide another's committed record.
    pub(super) ends: BTreeMap<(Str, i32), i64>,
}

impl Survey {
    pub(crate) fn new(
        graph: &Graph,
        began: i64,
        commits: &BTreeMap<(Str, i32), CommittedOffset>,
        ends: BTreeMap<(Str, i32), i64>,
    ) -> Self {
        let mut survey = Self { began, ends, ..Self::default() };
        for ((topic, partition), committed) in commits {
            let Some(subtopology) = graph.subtopology_of(topic) else { continue };
            let Some(mark) = Mark::parse(Words::of(Some(committed))) else { continue };
            let seen = survey.seen.entry(graph.subtopologies[subtopology].component).or_insert(-1);
            *seen = mark.seen.max(*seen);
            // The inputs of a task differ only after an upgrade has connected them.
            let id = TaskId { partition: *partition, subtopology };
            if survey.marks.get(&id).is_none_or(|known| mark < *known) {
                survey.marks.insert(id, mark);
            }
        }
        survey
    }

    pub(crate) fn has_marks_of(&self, other: &Self) -> bool {
        self.marks == other.marks
    }
}
