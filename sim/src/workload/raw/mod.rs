//! Clients that speak Kafka's protocol directly, in random API versions, including old ones that the SDK never sends.

pub(super) mod kafka;
pub(super) mod operations;
pub(super) mod program;
pub(super) mod requests;
pub(super) mod routes;
pub(super) mod wire;
