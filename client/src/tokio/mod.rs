//! The client's state machines on tokio: sockets, clocks and waiting tasks.
//!
//! Every handle shares one state machine with one task that drives it. Invariant: no decision about Kafka is made
//! here; bytes, times and wake-ups are carried between the machines and the world.

pub mod admin;
mod clock;
pub mod consumer;
mod driver;
pub mod group;
pub mod producer;
mod socket;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
mod tls;
pub mod transaction;

use crate::security::{AccessError, Tls};

/// Finds malformed certificates and keys now. Otherwise the first connection reports them.
pub fn check_tls(tls: &Tls) -> Result<(), AccessError> {
    tls::Connector::new(tls).map(drop)
}
