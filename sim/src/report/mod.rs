//! Reports of runs: traces, summaries, the HTML timeline and the history of one record.
//!
//! Invariant: a report never changes a run or its hash.

pub mod jepsen;
pub mod junit;
pub mod names;
pub(crate) mod observer;
pub mod page;
pub mod summary;
pub mod trace;
pub mod trace_groups;
mod trace_json;
pub mod why;

/// The version of docs/simulator/simulation-json.md. Within one version, fields keep their names and meanings.
const SCHEMA: u32 = 2;

/// Adds the schema version to a JSON object that a command prints.
pub fn with_schema(mut object: serde_json::Value) -> serde_json::Value {
    object["schema"] = SCHEMA.into();
    object
}
