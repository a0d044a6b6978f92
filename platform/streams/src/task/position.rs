//! The place of a step in the one order that the input defines.
//!
//! Invariant: positions depend only on the input, except for those of stragglers. See docs/design/watermarks.md.

use std::fmt::{self, Write};

use kauri_client::Bytes;

use crate::{
    Origin,
    record::{Raw, TIME_MAX},
    topology::Graph,
};

/// The last header of a record in a repartition topic: its writer's partition number, a colon, and its position.
pub(crate) const POSITION_HEADER: &str = "__position";

/// Marks the path of a step that was moved up to its task's watermark. Its offset then belongs to another record.
const BORROWED: u32 = u32::MAX;

/// Compares by its fields, in their order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// The largest timestamp in the source partition so far, or the time of a timer. -1 while a table is loaded.
    pub(crate) time: i64,
    /// The timers of operators, and then the topics from [`Position::FIRST_TOPIC`] on.
    pub(crate) rank: u32,
    pub(crate) partition: i32,
    /// For a timer: how many of this time, rank and partition have fired before.
    pub(crate) offset: i64,
    /// For each repartition on the way: the record's number among the outputs of its step.
    pub(crate) path: Vec<u32>,
}

impl Position {
    pub(crate) const FIRST_TOPIC: u32 = 1000;
    pub(crate) const LEAST: Self = Self::new(-1, 0, 0, 0);

    pub(crate) const fn new(time: i64, rank: u32, partition: i32, offset: i64) -> Self {
        Self { time, rank, partition, offset, path: Vec::new() }
    }

    /// Greater than all other positions of this time.
    pub(crate) const fn after(time: i64) -> Self {
        Self::new(time, u32::MAX, 0, 0)
    }

    /// Raises this position to at least `to`.
    pub(crate) fn raise(&mut self, to: &Self) {
        if *to > *self {
            self.time = to.time;
            self.rank = to.rank;
            self.partition = to.partition;
            self.offset = to.offset;
            // This keeps the memory of the path.
            self.path.clone_from(&to.path);
        }
    }

    /// The position of a step that runs at this watermark because its own is behind.
    pub(super) fn borrowed(&self) -> Self {
        let mut borrowed = self.clone();
        borrowed.path.push(BORROWED);
        borrowed
    }

    /// The input record that this position comes from. `None` for that of a timer.
    pub(super) fn origin(&self, graph: &Graph) -> Option<Origin> {
        let input = graph.sources().find(|input| input.rank == self.rank)?;
        let origin = Origin { topic: input.topic.clone(), partition: self.partition, offset: self.offset };
        (!self.path.contains(&BORROWED)).then_some(origin)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let time = parts.next()?.parse().ok().filter(|time| (-1..=8 * TIME_MAX).contains(time))?;
        let rank = parts.next()?.parse().ok()?;
        let partition = parts.next()?.parse().ok()?;
        let offset = parts.next()?.parse().ok().filter(|offset| *offset < i64::MAX)?;
        Some(Self { time, rank, partition, offset, path: parts.map(|it| it.parse().ok()).collect::<Option<_>>()? })
    }

    /// The value of the header for an output of the step at this position.
    pub(crate) fn header(&self, writer: i32, output: u32) -> Bytes {
        let mut text = String::with_capacity(48);
        write!(text, "{writer}:{self}.{output}").expect("a string takes any text");
        text.into()
    }

    /// Removes the header from a record, and returns its writer and position.
    pub(crate) fn take_header(record: &mut Raw) -> Option<(u16, Self)> {
        let (_, value) = record.headers.pop_if(|(name, _)| name == POSITION_HEADER)?;
        let (writer, position) = str::from_utf8(value.as_deref()?).ok()?.split_once(':')?;
        Some((writer.parse().ok()?, Self::parse(position)?))
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}.{}", self.time, self.rank, self.partition, self.offset)?;
        self.path.iter().try_for_each(|output| write!(f, ".{output}"))
    }
}
