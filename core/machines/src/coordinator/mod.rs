//! Coordinators: the replicated state machines of internal topics, such as `__consumer_offsets`.
//!
//! Each partition of such a topic is a Raft group whose entries are batches of commands. It has no segments. A
//! coordinator is one directory with an implementation of [`Coordinator`], and one line in [`REGISTRY`]. The broker
//! then creates, checkpoints, transfers and recovers its replicas, and the [`runtime`] runs it on leaders.
//!
//! Does not know connections or Kafka's messages: see `api/`.

mod any_coordinator;
pub mod batch;
pub mod group;
mod pace;
pub mod runtime;
pub mod transaction;

use std::{fmt::Debug, time::Duration};

pub use any_coordinator::{AnyOutput, AnyReply, AnyState, Registered};
use kauri_base::{
    codec::Codec,
    config::NodeConfig,
    ids::{GroupId, MachineKind, PartitionIndex, Term, UserId},
    time::{Monotonic, Now, Wall},
};
use kauri_protocol::ErrorCode;
use kauri_replication::command::StateMachine;
pub use pace::Pace;

use crate::{metadata::MetadataImage, participant::Participant};

const FIRST_EXPIRY_CHECK: Duration = Duration::from_secs(5);

/// Every coordinator of this build.
pub static REGISTRY: &[Registered] =
    &[Registered::of::<group::state::GroupsState>(), Registered::of::<transaction::TransactionsState>()];

/// The state of one partition of an internal topic.
pub trait Coordinator:
    StateMachine<Response = Result<Self::Reply, Self::Refusal>, Intent: 'static> + Debug + Send + 'static
{
    /// Stored in the creation record of its Raft groups, and never changes.
    const KIND: MachineKind;
    /// The name of its internal topic.
    const TOPIC: &'static str;

    type Command: Codec;
    type Reply: Send + 'static;
    type Refusal: Into<ErrorCode>;
    type Leader: Leader<Self>;

    /// The open transactions, if transactions can write to this coordinator.
    fn participant(&self) -> Option<&dyn Participant> {
        None
    }

    /// Called when `kauri recover` continues from this state. Later commands may have been lost.
    fn recover(&mut self) {}
}

/// The unreplicated state of a partition's leader, such as timers. It is dropped when the leadership ends.
pub trait Leader<C: Coordinator>: Debug + Send + 'static {
    fn new(context: &LeaderContext<'_>, term: Term) -> Self;

    /// Handles an intent: work for the leader, emitted by [`StateMachine::on_leader`] or by an applied command.
    fn handle(&mut self, now: Monotonic, intent: C::Intent);

    /// Called when topics were created, deleted or enlarged, or ACLs have changed.
    fn on_topics_changed(&mut self, _now: Monotonic) {}

    /// The commands that are due.
    fn poll(&mut self, context: &LeaderContext<'_>, state: &C) -> Vec<C::Command>;

    fn next_deadline(&self) -> Option<Monotonic>;
}

/// Node-local inputs that a leader may use and apply must not.
#[derive(Clone, Copy)]
pub struct LeaderContext<'a> {
    pub now: Now,
    /// The time that a majority of the nodes agrees on. While it is `None`, nothing may expire by age.
    pub agreed_wall: Option<Wall>,
    pub config: &'a NodeConfig,
    pub image: &'a MetadataImage,
    /// The image is known to have every change that was committed before this time.
    pub image_as_of: Option<Monotonic>,
    pub has_full_disk: bool,
    pub replicas: &'a dyn LocalReplicas,
    pub pace: &'a Pace,
}

/// The coordinator partitions of a node, which share its memory.
pub trait LocalReplicas {
    fn groups(&self, partition: GroupId) -> Option<&group::state::GroupsState>;

    /// The bytes that this node has queued or proposed for the partition, and not applied.
    fn unapplied_bytes(&self, partition: GroupId) -> usize;
}

impl LeaderContext<'_> {
    /// Whether the node has the memory for so many more encoded bytes in a group of this owner.
    fn has_memory(&self, owner: Option<UserId>, bytes: usize) -> bool {
        group::memory::GroupMemory::of(owner, self.config, self.image, self.replicas).admits(bytes)
    }

    /// The time of a new leader's first expiry check. It is early, so that frequent elections cannot prevent expiry.
    fn first_expiry_check(&self) -> Monotonic {
        self.now.monotonic + self.config.offsets_retention_check.min(FIRST_EXPIRY_CHECK)
    }
}

/// The kind of machine that a new topic with this name gets.
pub fn kind_for_topic(name: &str) -> MachineKind {
    REGISTRY.iter().find(|known| known.topic == name).map_or(MachineKind::PARTITION, |known| known.kind)
}

/// The Raft group that holds a key, such as the id of a consumer group. `None` until the internal topic exists.
pub fn partition_for<C: Coordinator>(image: &MetadataImage, key: &str) -> Option<GroupId> {
    partition_in(image, C::TOPIC, key)
}

/// Like [`partition_for`], by the name of the internal topic.
pub fn partition_in(image: &MetadataImage, topic: &str, key: &str) -> Option<GroupId> {
    let topic = image.topic_by_name(topic)?;
    topic.partition(partition_of(key, topic.partitions.len())).map(|partition| partition.group)
}

/// Kafka's partition for a key: Java's hash of it, without the sign, modulo the number of partitions.
fn partition_of(key: &str, partitions: usize) -> PartitionIndex {
    let hash = key.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()));
    let hash = if hash == i32::MIN { 0 } else { hash.abs() };
    let partitions = i32::try_from(partitions).expect("a partition count fits 31 bits");
    PartitionIndex(hash % partitions)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are Java's `Math.abs("...".hashCode()) % 50`. The last name hashes to `i32::MIN`.
    #[test]
    fn groups_map_to_the_same_partitions_as_in_kafka() {
        for (group, partition) in [("", 0), ("a", 47), ("test", 48), ("group-1", 49), ("polygenelubricants", 0)] {
            assert_eq!(partition_of(group, 50), PartitionIndex(partition), "{group}");
        }
    }

    #[test]
    fn kinds_and_topics_are_unique() {
        assert!(REGISTRY.is_sorted_by(|one, next| one.kind < next.kind) && REGISTRY[0].kind > MachineKind::PARTITION);
        assert!(REGISTRY.iter().all(|known| kind_for_topic(known.topic) == known.kind));
    }
}
