//! The metadata group (group 0): topics, nodes, ids, placement.
//!
//! Owns the replicated state ([`state::MetadataState`]), its immutable image ([`image::MetadataImage`]), cluster
//! [`formation`], replica [`placement`], the [`balancer`], and the unreplicated table of [`leaders`]. Invariant: an
//! image never changes, and a later image never goes back to an older state. Does no replication or I/O.

pub mod balancer;
pub mod commands;
pub mod config_change;
pub mod creation;
pub mod dynamic_config;
pub mod formation;
pub mod group_config;
pub mod image;
pub mod leaders;
pub mod node;
pub mod outage;
pub mod partition;
pub mod placement;
pub mod refusal;
pub mod security;
pub mod state;
pub mod tier;
pub mod tier_description;
pub mod topic;
pub mod topic_config;
pub mod voters;

pub use commands::{MetadataCommand, MetadataOutcome, MetadataResponse};
pub use creation::{GroupCreation, GroupMember};
pub use image::{MetadataDelta, MetadataImage};
pub use leaders::{Leader, Leaders};
pub use node::{HostId, Node, NodeIntent, Registration, count_hosts};
pub use partition::{Move, MoveCause, Partition, Replica};
pub use refusal::Refusal;
pub use state::{MetadataState, Restore};
pub use topic::{Topic, TopicName};
pub use topic_config::TopicConfigs;
