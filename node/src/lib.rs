//! A Kauri node: the thin driver that plugs [`kauri_core`]'s state machine into sockets, files, threads and clocks,
//! and what only a process needs: settings, keys, logging and object stores. The `kauri` command is in cli/.
//!
//! [`testing`] runs a cluster inside the process of a test.
//!
//! Invariant: the driver knows neither Kafka's requests nor Raft. The core decides, and this crate carries out its effects.
#![forbid(unsafe_code)]

pub mod driver;
pub mod identity_file;
pub mod logging;
pub mod os;
pub mod security;
pub mod settings;
pub mod store;
pub mod testing;
