//! What a task commits as the metadata of each input's offset, and what it learns from the commits of other tasks.
//!
//! The metadata consists of words of the form `name=value`. A tool that sets offsets leaves none.
//!
//! | Name | Value |
//! |---|---|
//! | `streams` | [`FORMAT`], or [`FORMAT_WITHOUT_LANES`] |
//! | `<store>/changelog` | the least end of the store's changelog |
//! | `<store>/<number>` | when a timer of the wall clock has last fired |
//! | `watermark`, `held-by`, `held-for`, `seen` | see [`Mark`] |
//! | `due` | the time of the task's next timer |
//! | `newest` | of a source: see [`Newest`] |
//! | `writers`, `producers` | of a source: its [`Writers`], and whether it also has records without one |
//! | `key-schema` | of a source: the id of its keys' schema |
//! | `time`, `floor` | of a source: its largest timestamp, and the least time of its next records |
//! | `partitioners` | of a source: the [`Partitioners`](super::Partitioners) that explain its keys |
//! | `next` | of a repartition topic: how far each writer's next record lies beyond the offset, in hexadecimal |

use std::collections::BTreeMap;

use kauri_client::{CommittedOffset, Str};

use super::{Position, TaskId, writers::Writers};
use crate::{Error, Origin, Result, record::TIME_MAX, topology::Graph};

/// The format of this metadata, and of all records that a task writes to internal topics in the same transaction.
pub(super) const FORMAT: u32 = 3;
/// The format of 0.1.0, which reads an input topic as one lane. It is written whenever that would repeat no record.
pub(super) const FORMAT_WITHOUT_LANES: u32 = 2;

/// The committed offsets of a group, by topic and partition.
pub(crate) type Commits = BTreeMap<(Str, i32), CommittedOffset>;
/// High watermarks. A last stable offset would let one writer's open transaction hide another's committed record.
pub(crate) type Ends = BTreeMap<(Str, i32), i64>;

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
pub(crate) struct OffsetMetadata<'a>(&'a str);

impl<'a> OffsetMetadata<'a> {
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

    /// See [`Mark::seen`].
    pub(crate) fn seen(self) -> Option<i64> {
        self.time("seen")
    }

    /// The time of the task's next timer.
    pub(crate) fn due(self) -> Option<i64> {
        self.time("due")
    }

    /// The applications that the task waits for in this partition.
    pub(crate) fn writers(self) -> Vec<Str> {
        let (writers, _) = Writers::parse(self);
        writers.applications().map(|(name, _)| name.clone()).collect()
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
pub(super) struct Mark {
    /// No further output of the task has a lesser position.
    pub(super) watermark: Position,
    pub(super) held_by: Holder,
    /// The largest time of a record that the task's sources have; -1 if there is none.
    pub(super) seen: i64,
}

/// The input partition that a watermark waits for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    pub(super) topic: Str,
    pub(super) partition: i32,
    /// See [`Watermark::writer`](crate::Watermark::writer).
    pub(super) writer: Option<String>,
}

impl Holder {
    /// For a task that has not run yet.
    pub(super) fn first_of(graph: &Graph, id: TaskId) -> Self {
        Self { topic: graph.first_source(id.subtopology).clone(), partition: id.partition, writer: None }
    }
}

impl Mark {
    pub(super) fn parse(metadata: OffsetMetadata<'_>) -> Option<Self> {
        let (topic, partition) = metadata.get("held-by")?.split_once('/')?;
        let writer = metadata.get("held-for").map(str::to_owned);
        Some(Self {
            watermark: Position::parse(metadata.get("watermark")?)?,
            held_by: Holder { topic: topic.into(), partition: partition.parse().ok()?, writer },
            seen: metadata.seen().unwrap_or(-1),
        })
    }

    pub(super) fn words(&self) -> String {
        let Self { watermark, held_by: Holder { topic, partition, writer }, seen } = self;
        let mut words = format!(" watermark={watermark} held-by={topic}/{partition} seen={seen}");
        words.extend(writer.iter().map(|writer| format!(" held-for={writer}")));
        words
    }
}

/// The record that has brought the largest time to its partition. It serves only to explain late records.
#[derive(Clone, Copy)]
pub(super) struct Newest {
    pub(super) time: i64,
    pub(super) offset: i64,
}

impl Newest {
    pub(super) fn parse(metadata: OffsetMetadata<'_>) -> Option<Self> {
        let (time, offset) = metadata.get("newest")?.split_once('/')?;
        Some(Self { time: time.parse().ok()?, offset: offset.parse().ok()? })
    }

    pub(super) fn word(self) -> String {
        format!(" newest={}/{}", self.time, self.offset)
    }

    pub(super) fn in_partition(self, topic: &Str, partition: i32) -> Mover {
        Mover { time: self.time, origin: Origin { topic: topic.clone(), partition, offset: self.offset } }
    }
}

/// An input record that has moved time.
#[derive(Clone)]
pub(super) struct Mover {
    pub(super) time: i64,
    pub(super) origin: Origin,
}

/// An application, as the writer of a topic that this one reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Upstream {
    pub(crate) app: Str,
    pub(crate) topic: Str,
}

/// For each application an instant of [`Now::steady`](super::Now::steady). It has written the results of all input that
/// it had then.
pub(crate) type CaughtUp = BTreeMap<Upstream, i64>;

/// The committed marks of all tasks, the progress of other applications, and the ends of some partitions.
///
/// Invariant: the ends were read after the rest. So all records that a task has written before its watermark lie below
/// them.
#[derive(Default)]
pub(crate) struct Survey {
    began: i64,
    marks: BTreeMap<TaskId, Mark>,
    /// By [component](crate::topology::Subtopology::component), as is `newest`.
    seen: BTreeMap<usize, i64>,
    newest: BTreeMap<usize, Mover>,
    /// The largest number of writers that any task knows.
    writers: BTreeMap<Upstream, usize>,
    caught_up: CaughtUp,
    ends: Ends,
}

impl Survey {
    pub(crate) fn new(graph: &Graph, commits: &Commits, caught_up: CaughtUp, began: i64, ends: Ends) -> Self {
        let mut survey = Self { began, caught_up, ends, ..Self::default() };
        for ((topic, partition), committed) in commits {
            survey.add(graph, topic, *partition, OffsetMetadata::of(Some(committed)));
        }
        survey
    }

    pub(crate) fn has_marks_of(&self, other: &Self) -> bool {
        self.marks == other.marks
    }

    /// An instant of [`Now::steady`](super::Now::steady) before the ends were read.
    pub(super) fn began(&self) -> i64 {
        self.began
    }

    pub(super) fn end(&self, topic: &Str, partition: i32) -> Option<i64> {
        self.ends.get(&(topic.clone(), partition)).copied()
    }

    pub(super) fn mark(&self, task: TaskId) -> Option<&Mark> {
        self.marks.get(&task)
    }

    /// The largest time that a task of the component has seen; -1 if there is none.
    pub(super) fn seen(&self, component: usize) -> i64 {
        self.seen.get(&component).copied().unwrap_or(-1)
    }

    pub(super) fn newest(&self, component: usize) -> Option<&Mover> {
        self.newest.get(&component)
    }

    /// The applications that write any partition of a topic, with the numbers of their writers.
    pub(super) fn writers_of<'a>(&'a self, topic: &Str) -> impl Iterator<Item = (&'a Str, usize)> + use<'a> {
        let topic = topic.clone();
        self.writers.iter().filter(move |(it, _)| it.topic == topic).map(|(it, count)| (&it.app, *count))
    }

    /// See [`CaughtUp`]. Before all instants if nothing is known.
    pub(super) fn caught_up_at(&self, upstream: &Upstream) -> i64 {
        self.caught_up.get(upstream).copied().unwrap_or(i64::MIN)
    }

    fn add(&mut self, graph: &Graph, topic: &Str, partition: i32, metadata: OffsetMetadata<'_>) {
        let Some(subtopology) = graph.subtopology_of(topic) else { return };
        let Some(mark) = Mark::parse(metadata) else { return };
        let component = graph.subtopologies[subtopology].component;
        self.seen.insert(component, self.seen(component).max(mark.seen));
        if let Some(newest) = Newest::parse(metadata)
            && self.newest(component).is_none_or(|known| known.time < newest.time)
        {
            self.newest.insert(component, newest.in_partition(topic, partition));
        }
        let (writers, _) = Writers::parse(metadata);
        for (app, count) in writers.applications() {
            let known = self.writers.entry(Upstream { app: app.clone(), topic: topic.clone() }).or_default();
            *known = count.max(*known);
        }
        // The marks of a task's inputs differ only after an upgrade has connected them.
        let id = TaskId { partition, subtopology };
        if self.mark(id).is_none_or(|known| mark < *known) {
            self.marks.insert(id, mark);
        }
    }
}
