//! Trace events of consumer group members.
//!
//! Invariant: all data that the consumer group checks use is here as structured fields, not only as text.

use std::{collections::BTreeSet, fmt};

use kauri_core::ids::Offset;
use serde_json::{Value as Json, json};

use super::trace_json::placed_record;
use crate::{
    history::{Partition, Value},
    time::Instant,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupEvent {
    /// A member sends a commit.
    CommitSent { partition: Partition, position: i64 },
    /// The commit sent at `requested_at` was accepted.
    Committed { partition: Partition, position: i64, requested_at: Instant },
    /// A member fetched the committed offset; -1 if there was none.
    CommitFetched { partition: Partition, position: i64, requested_at: Instant },
    /// A member received its assignment.
    Owned { group: String, generation: i32, member: String, partitions: BTreeSet<Partition> },
    /// A member asked to leave its consumer group.
    Left { member: String },
    /// A consumer group was first seen to have committed offsets.
    HasOffsets { group: String },
    /// A member's first commit was accepted.
    HasCommitted { group: String, member: String },
    /// A member processed a record.
    Processed { partition: Partition, offset: Offset, value: Value },
}

impl GroupEvent {
    /// The event's name in JSON.
    pub fn name(&self) -> &'static str {
        match self {
            Self::CommitSent { .. } => "commit-sent",
            Self::Committed { .. } => "committed",
            Self::CommitFetched { .. } => "commit-told",
            Self::Owned { .. } => "owned",
            Self::Left { .. } => "left",
            Self::HasOffsets { .. } => "lasts",
            Self::HasCommitted { .. } => "has-committed",
            Self::Processed { .. } => "processed",
        }
    }

    /// The event's own JSON fields, which follow the common ones.
    pub(crate) fn fields(&self) -> Json {
        match self {
            Self::CommitSent { partition, position } => json!({ "partition": partition.0, "position": position }),
            Self::Committed { partition, position, requested_at }
            | Self::CommitFetched { partition, position, requested_at } => {
                json!({ "partition": partition.0, "position": position, "asked": requested_at.0 })
            }
            Self::Owned { group, generation, member, partitions } => json!({
                "group": group,
                "generation": generation,
                "member": member,
                "partitions": partitions.iter().map(|partition| partition.0).collect::<Json>(),
            }),
            Self::Left { member } => json!({ "member": member }),
            Self::HasOffsets { group } => json!({ "group": group }),
            Self::HasCommitted { group, member } => json!({ "group": group, "member": member }),
            Self::Processed { partition, offset, value } => placed_record(&(*partition, *offset, *value)),
        }
    }
}

impl fmt::Display for GroupEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CommitSent { partition, position } => write!(f, "{position} is to be committed for {partition}"),
            Self::Committed { partition, position, .. } => write!(f, "{position} is committed for {partition}"),
            Self::CommitFetched { partition, position, .. } => write!(f, "{position} was committed for {partition}"),
            Self::Owned { group, generation, member, partitions } => {
                let numbers: Vec<String> = partitions.iter().map(Partition::to_string).collect();
                write!(f, "{member} owns [{}] in generation {generation} of {group}", numbers.join(", "))
            }
            Self::Left { member } => write!(f, "{member} leaves its group"),
            Self::HasOffsets { group } => write!(f, "group {group} has committed something"),
            Self::HasCommitted { group, member } => write!(f, "{member} has committed something for group {group}"),
            Self::Processed { partition, offset, value } => {
                write!(f, "{value} is processed, offset {offset} of {partition}")
            }
        }
    }
}
