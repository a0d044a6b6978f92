//! The interface between the simulated world and a client process.
//!
//! Invariant: clients reach the cluster only through connections, and record their operations in the history. Their
//! clocks are always correct.

use std::net::{IpAddr, Ipv4Addr};

pub use kauri_sim_client::connection::{ClientEffects, ClientInput, ClientSocket, host, node_of};

use crate::{
    history::{History, Partition},
    time::Instant,
};

/// A client's process.
pub trait Client {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History);
    /// Call after [`Client::handle`] and at the deadline.
    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History);
    fn next_deadline(&self) -> Option<Instant>;
    /// Whether the client has finished all work that must succeed after the chaos.
    fn has_healed(&self, history: &History) -> bool;
    /// The partitions that block the client. Empty if it waits for something else.
    fn stuck(&self, _history: &History) -> Vec<Partition> {
        Vec::new()
    }
    /// Describes what the client is waiting for, for the failure message.
    fn waits_for(&self, history: &History) -> String;
    /// Whether the client uses SASL when security is on. Other clients present a super user's certificate.
    fn logs_in(&self) -> bool {
        false
    }
}

/// The source address of clients that do not use SASL.
pub(crate) const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The names of every node's listeners. Clients take turns, so every run with two clients uses both.
pub(crate) const LISTENERS: [&str; 2] = ["INSIDE", "OUTSIDE"];

/// The position of the listener that this client connects to.
pub(crate) fn listener_of(client: usize) -> usize {
    client % LISTENERS.len()
}

/// The host that a node advertises on a listener. Only the clients of that listener can resolve it.
pub(crate) fn advertised_host(node: usize, listener: &str) -> String {
    format!("{}.{listener}", host(node))
}
