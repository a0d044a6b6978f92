//! Kauri's replicated state machines: the cluster's metadata, partitions of records, and coordinators.
//!
//! Invariant: apply is a pure function of state and entry. Does not replicate, store or respond: `kauri-core` does.
#![forbid(unsafe_code)]

#[macro_use]
extern crate kauri_base;

pub mod coordinator;
pub mod metadata;
pub mod participant;
pub mod partition;
pub mod pattern;
