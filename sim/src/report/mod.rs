//! Reports of runs: traces, summaries, the HTML timeline and the history of one record.
//!
//! Invariant: a report never changes a run or its hash.

pub mod junit;
pub(crate) mod observer;
pub mod page;
pub mod summary;
pub mod trace;
pub mod trace_groups;
mod trace_json;
pub mod why;
