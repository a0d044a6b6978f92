//! The group coordinator, for consumers, Kafka Connect and Kafka Streams.
//!
//! Owns committed offsets and groups of every type: [`classic`] ones, whose members assign the partitions (KIP-62,
//! KIP-345, KIP-394, KIP-814), and [`managed`] ones, where the coordinator does (KIP-848, and
//! [`share`] groups). Every change is a replicated
//! command, so a failover needs no rebalance. A heartbeat that changes nothing writes nothing.
//!
//! The state has no timers. The Raft leader runs them and proposes [`ExpireMember`](commands::ExpireMember),
//! [`CompleteJoin`](commands::CompleteJoin) and [`ExpireSync`](commands::ExpireSync). Each is ignored if the state that
//! it was based on has changed.
//!
//! In this module "group" means consumer group; a Raft group has a [`GroupId`](kauri_base::ids::GroupId).

pub mod any_group;
pub mod classic;
pub mod commands;
pub mod leader;
pub mod managed;
pub mod member;
pub mod memory;
pub mod names;
pub mod offsets;
pub mod pending_offsets;
pub mod reply;
pub mod share;
pub mod state;
mod subscription;
#[cfg(test)]
mod tests;
pub mod timers;
pub mod viewer;

/// The internal topic of consumer groups.
pub const GROUPS_TOPIC: &str = "__consumer_offsets";
