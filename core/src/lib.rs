//! Kauri's broker as a state machine.
//!
//! Owns every decision of the product: sessions, Kafka APIs, partitions, metadata, replication, the format of the
//! log. Does not own a clock, a socket, a file, a thread or OS randomness: those belong to a driver (the node or the
//! simulator), which talks to [`shard::Shard`] through [`io::Input`] and [`io::Effects`] only.
#![forbid(unsafe_code)]

#[macro_use]
extern crate kauri_base;

pub mod api;
pub mod broker;
mod cluster;
mod controller;
mod coordinators;
mod cuts;
pub mod disaster_recovery;
mod leadership;
mod network;
mod process;
mod repair;
mod replicas;
mod requests;
pub mod session;
pub mod shard;
mod share_groups;
mod startup;
pub mod status;
mod storage;
mod waits;

// The lower layers are crates of their own, so that they compile in parallel and an edit recompiles little.
pub use kauri_base::{codec, config, fair_limits, ids, io, limits, metrics, resources, rng, security, time};
#[cfg(feature = "simulation")]
pub use kauri_base::{coverage, testing};
pub use kauri_log as log;
pub use kauri_machines::{coordinator, metadata, participant, partition, pattern};
pub use kauri_replication as replication;
pub use kauri_replication::command;
