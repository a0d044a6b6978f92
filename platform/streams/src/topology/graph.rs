//! The untyped parts of a finished topology: its topics, stores and timers, and the subtopologies that they form.
//!
//! A subtopology is a set of operators that are connected without a topic in between. Invariant: each input topic,
//! store and timer belongs to exactly one subtopology, and repartitions connect subtopologies without a cycle.

use std::collections::{BTreeMap, BTreeSet};

use kauri_client::{Bytes, Str};

use super::Stage;
use crate::{
    Result,
    record::Raw,
    task::{Describe, Partitioners, State},
};

/// Runs the operators of one reader. Returns the timestamp that it has found in a record of an input topic.
pub(crate) type Step = Box<dyn Fn(&mut State) -> Result<Option<i64>> + Send + Sync>;
pub(crate) type Handler = Box<dyn Fn(&mut State, &str) -> Result<()> + Send + Sync>;
pub(crate) type Timestamp = Box<dyn Fn(&Raw) -> Result<i64> + Send + Sync>;
/// Gives the bytes that a repartition would write for a key, unless it is malformed.
pub(crate) type NormalKey = Box<dyn Fn(&[u8]) -> Option<Bytes> + Send + Sync>;
/// Gets the key and value of the timer's entry, which is deleted already.
type Fire = Box<dyn Fn(&mut State, &[u8], &[u8], Fate) -> Result<()> + Send + Sync>;
/// Gets the wall clock in milliseconds.
type Ring = Box<dyn Fn(&mut State, i64) -> Result<()> + Send + Sync>;

/// What becomes of the record or timer of a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Processed,
    /// It is only removed, without results.
    Skipped,
}

/// An operator. Its parents have lesser ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeId(pub(super) usize);
/// An index into [`Graph::sinks`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SinkId(pub(crate) usize);
/// An index into [`Graph::stores`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoreId(pub(crate) usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreKind {
    /// The last value of each key of its input. It is incomplete unless it has seen all of that input.
    Table,
    /// It subtracts the old values of a table, so it must have seen every change of exactly that table.
    Groups,
    /// The rows of a join by a foreign key. It follows a table as `Groups` does.
    ForeignRows,
    /// Any other state by key.
    KeyValue,
    Windows,
    /// The records of a join of streams or of a sort. Its keys are not those of the application.
    Internal,
    /// The timers of `process`. Its format lists their intervals, and may only grow.
    Timers,
    /// It serves another store, and follows any change of its timers' delay.
    Side,
}

impl StoreKind {
    /// Whether it depends on every change of the table before it.
    pub(crate) fn follows_table(self) -> bool {
        matches!(self, Self::Groups | Self::ForeignRows)
    }

    /// Whether it ends with other entries if it gets its input a second time.
    pub(crate) fn counts_repeats(self) -> bool {
        matches!(self, Self::KeyValue | Self::Windows | Self::Internal)
    }

    /// Whether its keys are those of the application's codec.
    pub(crate) fn has_own_keys(self) -> bool {
        matches!(self, Self::Table | Self::Groups | Self::KeyValue | Self::Windows)
    }
}

pub(crate) struct StoreSpec {
    pub(crate) name: &'static str,
    pub(crate) changelog: Str,
    pub(crate) kind: StoreKind,
    /// The operator, its settings and the codecs: all that gives the entries their meaning.
    pub(crate) format: String,
    /// The stores and the input topics that its records have passed or come from.
    pub(crate) earlier_stores: BTreeSet<&'static str>,
    pub(crate) sources: BTreeSet<Str>,
    /// The topics of its own subtopology among those, or repartition topics. They decide which task has a key.
    pub(crate) placed_by: BTreeSet<Str>,
    /// An index into [`Graph::subtopologies`].
    pub(crate) subtopology: usize,
    /// `None` if no entry has bytes of the application's codecs.
    pub(crate) check: Option<EntryCheck>,
    /// See [`Codec::fields`](crate::Codec::fields).
    pub(crate) fields: Vec<String>,
    /// For the left store of a join of streams: its grace plus the delay of its inputs, in milliseconds.
    pub(crate) join_wait: Option<i64>,
}

/// Gets a stored key and value, and fails unless the store's codecs read them.
pub(crate) type EntryCheck = Box<dyn Fn(&[u8], &[u8]) -> Result<()> + Send + Sync>;

pub(crate) struct Repartition {
    /// The codecs and the layout of its records.
    pub(crate) format: String,
    /// The count that the application has chosen.
    pub(crate) partitions: Option<i32>,
    /// Its records are changes of a table, so later ones depend on each.
    pub(crate) has_changes: bool,
    /// The subtopology that writes it.
    pub(crate) writer: usize,
    pub(crate) sides: Sides,
}

/// The labels of the operators around a repartition topic. The cluster keeps them as an array of two lists.
#[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(from = "[Vec<String>; 2]", into = "[Vec<String>; 2]")]
pub(crate) struct Sides {
    /// Those that its records have passed.
    pub(crate) before: Vec<String>,
    /// Those that they have yet to pass.
    pub(crate) after: Vec<String>,
}

impl From<[Vec<String>; 2]> for Sides {
    fn from([before, after]: [Vec<String>; 2]) -> Self {
        Self { before, after }
    }
}

impl From<Sides> for [Vec<String>; 2] {
    fn from(sides: Sides) -> Self {
        [sides.before, sides.after]
    }
}

/// What the records of an input are used for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Events,
    /// They fill a table.
    Rows,
    /// They only fill tables, whose changes reach no window and no join of streams. So none can be late.
    LookedUpRows,
}

/// The operators behind one `stream` or `table`.
pub(crate) struct Branch {
    pub(crate) read: Step,
    /// It leads to a store or a lookup.
    pub(crate) has_state: bool,
}

/// A topic that [`Stream::to`](crate::Stream::to) writes.
pub(crate) struct OutputTopic {
    /// Those that write it.
    pub(crate) subtopologies: BTreeSet<usize>,
    /// The way of its records, with each writer of a repartition before its reader.
    pub(crate) stages: Vec<Stage>,
}

pub(crate) struct Input {
    pub(crate) topic: Str,
    /// See [`Position::rank`](crate::task::Position::rank).
    pub(crate) rank: u32,
    pub(crate) role: Role,
    pub(crate) branches: Vec<Branch>,
    /// The event time, if it is not the record's timestamp.
    pub(crate) timestamp: Option<Timestamp>,
    pub(crate) is_loaded_first: bool,
    /// The partitioners that may have placed its keys. `None` if no state depends on that.
    pub(crate) partitioners: Option<Partitioners>,
    /// For a topic whose equal keys may have different bytes.
    pub(crate) normal_key: Option<NormalKey>,
    /// See [`Topic::own_partitioner`](crate::Topic::own_partitioner).
    pub(crate) has_own_partitioner: bool,
    /// Its keys begin with the id of their schema.
    pub(crate) has_key_schemas: bool,
    /// A failed step may not become a dead letter.
    pub(crate) is_essential: bool,
}

/// The entries of a store whose keys consist of `tag`, a time and more. Each is due `delay` milliseconds after its time.
pub(crate) struct TimerSpec {
    pub(crate) store: StoreId,
    pub(crate) tag: &'static [u8],
    pub(crate) delay: i64,
    /// See [`Position::rank`](crate::task::Position::rank).
    pub(crate) rank: u32,
    pub(crate) describe: Describe,
    pub(crate) fire: Fire,
}

/// A timer of the wall clock.
pub(crate) struct Clock {
    /// Names its last firing in the offsets' metadata.
    pub(crate) name: String,
    pub(crate) store: &'static str,
    /// In milliseconds.
    pub(crate) interval: i64,
    pub(crate) fire: Ring,
}

#[derive(Default)]
pub(crate) struct Subtopology {
    pub(crate) inputs: Vec<Input>,
    pub(crate) stores: Vec<StoreId>,
    pub(crate) timers: Vec<TimerSpec>,
    pub(crate) clocks: Vec<Clock>,
    /// Results in it or after it depend on the order of positions, so its tasks wait for that order.
    pub(crate) is_ordered: bool,
    /// An ordered subtopology reads one of its repartition topics.
    pub(crate) has_readers: bool,
    /// It has a `map_async`.
    pub(crate) has_calls: bool,
    /// The least index among the ordered subtopologies that repartitions connect with this one. They share their time.
    pub(crate) component: usize,
}

pub(crate) struct Graph {
    pub(crate) app: String,
    pub(crate) subtopologies: Vec<Subtopology>,
    pub(crate) stores: Vec<StoreSpec>,
    pub(crate) sinks: Vec<Str>,
    pub(crate) outputs: BTreeMap<Str, OutputTopic>,
    pub(crate) repartitions: BTreeMap<Str, Repartition>,
    /// See [`Topology::skip`](crate::Topology::skip).
    pub(crate) skipped: Vec<String>,
    /// See [`Topology::or_dead_letter`](crate::Topology::or_dead_letter).
    pub(crate) dead_letters: Option<SinkId>,
    /// How many calls of `map_async` may run at once.
    pub(crate) calls_max: usize,
    /// See [`Topology::describe`](crate::Topology::describe).
    pub(crate) text: String,
}

impl Graph {
    /// The input topics, with the index of their subtopology.
    pub(crate) fn inputs(&self) -> impl Iterator<Item = (&Input, usize)> {
        let all = self.subtopologies.iter().enumerate();
        all.flat_map(|(index, subtopology)| subtopology.inputs.iter().map(move |input| (input, index)))
    }

    /// The inputs that are no repartition topics.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &Input> {
        self.inputs().map(|(input, _)| input).filter(|input| !self.repartitions.contains_key(&input.topic))
    }

    pub(crate) fn subtopology_of(&self, topic: &Str) -> Option<usize> {
        self.inputs().find_map(|(input, index)| (input.topic == *topic).then_some(index))
    }

    pub(crate) fn store(&self, name: &str) -> Option<&StoreSpec> {
        self.stores.iter().find(|store| store.name == name)
    }

    /// The subtopology that writes this topic, if it is a repartition topic.
    pub(crate) fn repartitioner(&self, topic: &Str) -> Option<usize> {
        self.repartitions.get(topic).map(|repartition| repartition.writer)
    }

    /// An input of the application from which records reach this subtopology.
    pub(crate) fn first_source(&self, subtopology: usize) -> &Str {
        let topic = &self.subtopologies[subtopology].inputs[0].topic;
        self.repartitioner(topic).map_or(topic, |writer| self.first_source(writer))
    }

    /// The most repartitions on a way to this subtopology.
    pub(crate) fn depth(&self, subtopology: usize) -> usize {
        let writers = self.subtopologies[subtopology].inputs.iter().filter_map(|it| self.repartitioner(&it.topic));
        writers.map(|writer| 1 + self.depth(writer)).max().unwrap_or(0)
    }

    /// The repartition and changelog topics.
    pub(crate) fn internal_topics(&self) -> impl Iterator<Item = &Str> {
        self.repartitions.keys().chain(self.stores.iter().map(|store| &store.changelog))
    }

    pub(crate) fn changelog(&self, store: &str) -> Str {
        format!("{}-{store}-changelog", self.app).into()
    }

    pub(crate) fn repartition_topic(&self, name: &str) -> Str {
        format!("{}-{name}-repartition", self.app).into()
    }

    /// The topic that holds the descriptions of this topology and of earlier ones.
    pub(crate) fn topology_topic(&self) -> Str {
        topology_topic(&self.app)
    }
}

/// As [`Graph::topology_topic`], for any application.
pub(crate) fn topology_topic(app: &str) -> Str {
    format!("{app}-topology").into()
}
