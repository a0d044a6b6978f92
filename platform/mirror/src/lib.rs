//! Copies topics so that every committed batch keeps its offsets and its bytes. Aborted records become gaps.
//!
//! A [`Source`] reads a cluster, Apache Kafka or Kauri, and never writes to it. A [`Destination`] writes to the mirror
//! topics of a Kauri cluster. A [`Mirror`] joins the two. docs/design/mirroring.md explains the decisions.
//!
//! Invariant: a copy keeps no state of its own. Its position is stored with the copied records, so it can be killed at
//! any time and started again. The futures here use only the clock and the sockets of the SDK's host, so the simulator
//! runs them.
//!
//! The large operations are boxed futures, which functions without type parameters create. A plain `async fn` would be
//! compiled again in each crate that calls it, with that crate's optimisation level.
#![forbid(unsafe_code)]

pub mod backup;
mod destination;
mod error;
mod group_configs;
mod groups;
mod link;
pub mod mirror;
mod position;
mod security;
mod share_groups;
mod source;
mod topic;

pub use self::{
    destination::{Destination, DestinationState, Prepared, Writer, mirrors_of},
    error::{Error, Result, Stop},
    group_configs::GroupConfigs,
    groups::{Committed, GroupOffsets, Groups},
    mirror::Mirror,
    position::{Chunk, Position},
    security::{Difference, Security},
    share_groups::ShareOffsets,
    source::{Ends, Reader, Source, SourceOptions},
    topic::{Pattern, Topic, TopicPartition},
};
