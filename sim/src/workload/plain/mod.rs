//! Clients that speak Kafka's protocol directly, each in versions of its own choice: what the SDK never sends, because
//! it always takes the newest version, other clients do send.

pub(super) mod errands;
pub(super) mod kafka;
pub(super) mod requests;
pub(super) mod routes;
pub(super) mod wire;
