//! The memory that the groups of all coordinator partitions take on one node.
//!
//! The size limit of a partition keeps its snapshot small. It does not protect a node, which has many partitions, and
//! holds a group in many times its encoded size. Invariant: a leader proposes no growth beyond its own node's budget.
//! Apply does not check it, because replicas may have different budgets.

use kauri_base::{config::NodeConfig, ids::UserId};

use super::{
    GROUPS_TOPIC,
    any_group::Group,
    state::{GROWTH_FACTOR, GroupsState},
};
use crate::{coordinator::LocalReplicas, metadata::MetadataImage};

/// Bytes of memory, as tests/simulated/cluster/costs checks them. A B-tree allocates room for eleven entries at once.
const PER_ENCODED_BYTE: usize = 3;
const GROUP_BYTES: usize = 1 << 10;
const FIRST_MEMBER_BYTES: usize = 4 << 10;
const MANAGED_MEMBER_BYTES: usize = 1 << 10;
const NAME_BYTES: usize = 48;
const OFFSETS_OF_TOPIC_BYTES: usize = 944;
/// A target takes more room in its group than in its command.
const PER_PROPOSED_BYTE: usize = 8;

/// One node's budget for groups, as one owner sees it. The rule is that of [`kauri_base::shares`].
#[derive(Clone, Copy, Debug)]
pub struct GroupMemory {
    budget: usize,
    total: usize,
    own: usize,
    /// The bytes of commands that are not applied yet.
    proposed: usize,
}

impl GroupMemory {
    pub fn of(owner: Option<UserId>, config: &NodeConfig, image: &MetadataImage, replicas: &dyn LocalReplicas) -> Self {
        let mut memory = Self { budget: config.resources.group_bytes, total: 0, own: 0, proposed: 0 };
        for partition in image.topic_by_name(GROUPS_TOPIC).into_iter().flat_map(|topic| &topic.partitions) {
            if let Some(shares) = replicas.groups(partition.group).map(GroupsState::memory) {
                memory.total += shares.total();
                memory.own += shares.of(owner);
                memory.proposed += replicas.unapplied_bytes(partition.group);
            }
        }
        memory
    }

    /// In bytes, of all owners.
    pub fn total(self) -> usize {
        self.total
    }

    /// Whether new members and offsets are refused. That leaves room for the existing ones to grow.
    pub fn is_full(self) -> bool {
        self.total + self.own.max(self.budget / 8) >= self.budget
    }

    /// Whether existing members and offsets may grow.
    pub fn may_grow(self) -> bool {
        self.has_room(0)
    }

    /// Whether the leader may propose a command of its own that adds so many encoded bytes. It can try again, so
    /// commands in flight count too.
    pub(in crate::coordinator) fn admits(self, bytes: usize) -> bool {
        bytes == 0 || self.has_room(bytes * PER_ENCODED_BYTE + self.proposed * PER_PROPOSED_BYTE)
    }

    fn has_room(self, growth: usize) -> bool {
        self.budget.checked_sub(self.total + growth).is_some_and(|free| self.own <= GROWTH_FACTOR * free)
    }
}

/// The memory of a group that is charged for so many encoded bytes.
pub(super) fn estimate(group: &Group, bytes: usize) -> usize {
    let managed = group.managed().map_or(0, |it| it.members().len() * MANAGED_MEMBER_BYTES + it.names() * NAME_BYTES);
    let members = if group.member_count() == 0 { 0 } else { FIRST_MEMBER_BYTES + managed };
    GROUP_BYTES + members + group.offsets().topic_count() * OFFSETS_OF_TOPIC_BYTES + bytes * PER_ENCODED_BYTE
}
