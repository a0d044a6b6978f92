//! Black-box tests: clusters of real `kauri server` processes, real sockets, third-party clients.
//!
//! Owns the launcher of nodes and the scenarios that are written in Rust. Invariant: it signals only processes that it
//! has started. A failed check panics, and the data and logs of its cluster are then kept.
#![forbid(unsafe_code)]
#![expect(clippy::disallowed_methods, reason = "processes are watched in real time, from threads of our own")]

pub mod cluster;
pub mod kafka;
pub mod polling;
pub mod process;
pub mod rate;
pub mod scenario;
#[path = "../../docs/tables/mod.rs"]
pub mod tables;
#[cfg(test)]
#[path = "../../docs/tidy/mod.rs"]
mod tidy;
