//! Storage: a shard's shared WAL, its recovery, checkpoints, partition segments and the directory's identity.
//!
//! Knows records, files and checksums; knows neither Raft's rules nor Kafka's APIs. Reaches the disk only through
//! [`kauri_base::io::Effects`], so that a simulated disk sees every operation in its real order.
#![forbid(unsafe_code)]

#[macro_use]
extern crate kauri_base;

pub mod checkpoint;
pub mod identity;
pub mod offline;
pub mod read;
pub mod record;
pub mod recovery;
pub mod segment;
pub mod wal;
mod window;

#[cfg(test)]
mod tests;
