//! The group coordinator, for consumers, Kafka Connect and Kafka Streams.
//!
//! Owns the classic protocol (KIP-62, KIP-345, KIP-394, KIP-814) and committed offsets. Joins, syncs, commits and
//! leaves are replicated commands, so a failover needs no rebalance. Heartbeats are not: they change nothing.
//!
//! The state has no timers. The Raft leader runs them and proposes [`ExpireMember`](commands::ExpireMember),
//! [`CompleteJoin`](commands::CompleteJoin) and [`ExpireSync`](commands::ExpireSync). Each is ignored if the state that
//! it was based on has changed.
//!
//! In this module "group" means consumer group; a Raft group has a [`GroupId`](kauri_base::ids::GroupId).

pub mod classic;
pub mod commands;
pub mod leader;
pub mod member;
pub mod names;
pub mod offsets;
pub mod pending_offsets;
pub mod reply;
pub mod state;
mod subscription;
#[cfg(test)]
mod tests;
pub mod timers;

/// The internal topic of consumer groups.
pub const GROUPS_TOPIC: &str = "__consumer_offsets";
