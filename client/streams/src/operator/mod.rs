//! The operators, each with the method that adds it to a topology.
//!
//! Invariant: an operator is an immutable closure, and keeps all that changes in the task's [`State`]. Results equal
//! those of Kafka Streams 4.4 without its cache; docs/design/streams.md lists the differences.

pub(crate) mod join;
pub(crate) mod process;
pub(crate) mod stream;
pub(crate) mod table;
pub(crate) mod window;

use crate::{Error, Result, Topology, task::State, topic::OnError};

/// Makes the function that applies a rule to the current input record. `owner` is the type that has the rules.
pub(crate) fn on_error(
    topology: &Topology,
    rule: OnError,
    owner: &'static str,
) -> impl Fn(&mut State, &str) -> Result<()> + use<> {
    let sink = if let OnError::DeadLetter(topic) = rule { Some(topology.graph().add_sink(topic)) } else { None };
    move |state, reason| {
        match (rule, sink) {
            (OnError::Fail, _) => {
                let advice = format!("to go on without such records, use {owner}::or_skip or {owner}::or_dead_letter");
                return Err(Error::Function(format!("{reason}; {advice}")));
            }
            (_, Some(sink)) => state.send_dead_letter(sink, reason),
            (_, None) => state.skip(reason),
        }
        Ok(())
    }
}

/// One step of a `reduce`: the first value is the first result.
fn reduce<V>(accumulator: Option<V>, value: V, combine: impl Fn(V, V) -> V) -> V {
    match accumulator {
        Some(accumulator) => combine(accumulator, value),
        None => value,
    }
}
