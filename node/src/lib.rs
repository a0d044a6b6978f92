//! A Kauri node: the thin driver that plugs [`kauri_core`]'s state machine into sockets, files, threads and clocks,
//! and everything around it that only a process needs: settings, logging, the command line.
//!
//! [`testing`] runs a cluster inside the process of a test.
//!
//! Invariant: the driver knows neither Kafka's requests nor Raft. The core decides, and this crate carries out its effects.
#![forbid(unsafe_code)]

#[cfg(feature = "cli")]
pub mod command;
pub mod driver;
mod identity_file;
pub mod logging;
#[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the commands use some of its calls"))]
mod os;
pub mod security;
pub mod settings;
pub mod store;
pub mod testing;
