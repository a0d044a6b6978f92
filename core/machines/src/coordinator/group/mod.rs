//! Consumer groups, and of whatever else shares work through them (Kafka Connect, Kafka Streams).
//!
//! Owns the classic protocol (KIP-62, KIP-345, KIP-394, KIP-814) and committed offsets as a replicated state machine.
//! Joining, asking for an assignment, committing and leaving are commands, so that a new coordinator knows all that the
//! old one knew, and a failover needs no rebalance. Heartbeats are not: they change nothing.
//!
//! Does not own time. Whoever leads the Raft group measures how long members are silent and rebalances last, and
//! proposes [`ExpireMember`](commands::ExpireMember), [`CompleteJoin`](commands::CompleteJoin) and
//! [`ExpireSync`](commands::ExpireSync); each names what it has seen, and does nothing if that is no longer so.
//!
//! What says "group" here is a group of Kafka's clients; a Raft group has a [`GroupId`](kauri_base::ids::GroupId).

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
