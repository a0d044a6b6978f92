//! Clients that speak Kafka's protocol directly, each in versions of its own choice: what the SDK never sends, because
//! it always takes the newest version, other clients do send.

pub(super) mod admin;
mod ages;
pub(super) mod auditor;
pub(super) mod committer;
pub(super) mod consumer;
pub(super) mod errands;
pub(super) mod hostile;
mod kafka;
pub(super) mod keeper;
pub(super) mod member;
pub(super) mod operator;
pub(super) mod pipelined;
pub(super) mod probe;
pub(super) mod producer;
mod routes;
pub(super) mod transactor;
pub(super) mod trimmer;
pub(super) mod updater;
mod wire;
