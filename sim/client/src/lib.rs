//! What a client of the simulated world needs: time, randomness, connections, and the pipe to `kauri-sim`.
//!
//! `kauri-sim` and `kauri-sim-services` share it. Invariant: it depends on no crate of the broker.
#![forbid(unsafe_code)]

pub mod connection;
pub mod digest;
pub mod drivers;
pub mod pipe;
pub mod rng;
pub mod sockets;
pub mod time;
