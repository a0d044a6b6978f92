//! The operators, each with the method that adds it to a topology.
//!
//! Invariant: an operator is an immutable closure, and keeps all that changes in the task's [`State`]. It knows time
//! only as [`State::time`], so its results depend only on the order of positions.

pub(crate) mod foreign_key;
pub(crate) mod join;
pub(crate) mod lookup;
pub(crate) mod process;
pub(crate) mod repartition;
mod sort;
mod stored;
pub(crate) mod stream;
pub(crate) mod table;
pub(crate) mod window;

use crate::{Error, Topology, task::State, topic::OnError, topology::Handler};

/// The length of a time in an internal key.
const TIME_BYTES: usize = size_of::<i64>();

/// Makes the function that applies a rule to the cause of the running step. `owner` is the type that has the rules.
pub(crate) fn on_error(topology: &Topology, rule: OnError, owner: &'static str) -> Handler {
    let sink = if let OnError::DeadLetter(topic) = rule { Some(topology.builder().add_sink(topic)) } else { None };
    Box::new(move |state: &mut State, reason| {
        match (rule, sink) {
            (OnError::Fail, _) => {
                let advice = format!("to go on without such records, use {owner}::or_skip or {owner}::or_dead_letter");
                return Err(Error::Function(format!("{reason}; {advice}")));
            }
            (_, Some(sink)) => state.send_dead_letter(sink, reason),
            (_, None) => state.skip(reason),
        }
        Ok(())
    })
}

/// The kinds of aggregates.
#[derive(Clone, Copy)]
enum Fold {
    Count,
    Reduce,
    Aggregate,
    /// Those of a table's groups, which also subtract.
    GroupCount,
    GroupAggregate,
}

impl Fold {
    /// It is part of the store's format.
    fn label(self) -> &'static str {
        match self {
            Self::Count => "count",
            Self::Reduce => "reduce",
            Self::Aggregate => "aggregate",
            Self::GroupCount => "group_by with count",
            Self::GroupAggregate => "group_by",
        }
    }

    /// Whether the result may depend on the order of the records.
    fn needs_order(self) -> bool {
        match self {
            Self::Reduce | Self::Aggregate => true,
            Self::Count | Self::GroupCount | Self::GroupAggregate => false,
        }
    }
}

/// One step of a `reduce`: the first value is the first result.
fn reduce<V>(accumulator: Option<V>, value: V, combine: impl Fn(V, V) -> V) -> V {
    match accumulator {
        Some(accumulator) => combine(accumulator, value),
        None => value,
    }
}

/// The big-endian time at this index of an internal key, for messages.
fn time_at(key: &[u8], index: usize) -> i64 {
    key.get(index..).and_then(<[u8]>::first_chunk).map_or(-1, |bytes| i64::from_be_bytes(*bytes))
}

/// Names an encoded key in a message.
fn key_text(key: Option<&[u8]>) -> String {
    let key = key.unwrap_or_default();
    format!("key \"{}\"{}", key[..key.len().min(100)].escape_ascii(), if key.len() > 100 { "..." } else { "" })
}

/// The start of internal keys that belong to one key of the application, and to no longer one.
fn key_prefix(tag: &[u8], key: &[u8]) -> Vec<u8> {
    let length = u16::try_from(key.len()).expect("the store's limit on keys keeps their length within its field");
    [tag, &length.to_be_bytes(), key].concat()
}

/// Splits bytes that begin as [`key_prefix`] does after its tag: into the application's key, and the rest.
fn split_key(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u16::from_be_bytes(*length).into())
}
