//! A member whose partitions the coordinator assigns, and the steps by which it reaches its target (KIP-848).
//!
//! Invariant: a member's epoch rises whenever a partition of it becomes free, so that its earlier commits are refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kauri_base::{
    codec::Codec,
    ids::{LogIndex, PartitionIndex, TopicId},
};

use super::assignors::Assignor;
use crate::coordinator::group::{member::Profile, names::MemberId, reply::Waiter};

pub type Partition = (TopicId, PartitionIndex);
pub type Partitions = BTreeSet<Partition>;

/// The encoded size of a partition with its epoch.
pub(super) const HELD_PARTITION_BYTES: usize = <(Partition, i32)>::BYTES_MIN;
const NAME_NANOS: usize = 300;
const BYTE_NANOS: usize = 4;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Member {
        pub settings: Settings,
        /// The epoch of the last target that the member has nothing to revoke for; 0 before its first response.
        pub epoch: i32,
        /// The epoch that the member knew before `epoch`. It sends that again if a response was lost.
        pub previous_epoch: i32,
        /// A static member has left, and its successor will get its partitions.
        pub is_away: bool,
        /// The partitions that the assignor gave it.
        pub target: Partitions,
        /// The partitions that it may use, each with the epoch since which it has held it (KIP-1251).
        pub assigned: BTreeMap<Partition, i32>,
        /// The partitions that it was told to give up and may still own, with the same epochs.
        pub revoking: BTreeMap<Partition, i32>,
        pub deferred_join: Option<DeferredJoin>,
        /// The index of the member's last command. An expiry based on an older index is ignored.
        pub active: LogIndex,
        /// How long the member had gone without a heartbeat, as last replicated by the coordinator.
        pub silent_ms: u32,
    }

    /// What a member has said about itself.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Settings {
        /// Has protocols exactly if the member uses JoinGroup and SyncGroup.
        pub profile: Profile,
        pub rack: Option<Box<str>>,
        pub subscription: Arc<Subscription>,
        pub assignor: Option<Assignor>,
    }

    #[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub struct Subscription {
        pub names: BTreeSet<Box<str>>,
        pub regex: Option<Box<str>>,
    }

    /// A join whose response waits for a target that includes the member. The member owns nothing meanwhile.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct DeferredJoin {
        pub waiter: Waiter,
        /// The group epoch after the join.
        pub epoch: i32,
    }
}

impl Settings {
    /// The estimated processor time of a command that compares, copies and encodes them.
    pub(in crate::coordinator::group) fn nanos(&self) -> usize {
        let texts = self.subscription.names.iter().chain(&self.subscription.regex).chain(&self.rack);
        texts.map(|text| NAME_NANOS + BYTE_NANOS * text.len()).sum::<usize>() + BYTE_NANOS * self.profile.bytes()
    }

    /// The encoded size of a member with these settings and no partitions.
    pub(in crate::coordinator::group) fn bytes(&self, id: &MemberId) -> usize {
        MemberId::BYTES_MIN + id.as_str().len() + Member::BYTES_MIN - Self::BYTES_MIN + self.to_bytes().len()
    }

    /// Whether the assignor gets the same input from both.
    pub(in crate::coordinator::group) fn has_same_assignor_input(&self, other: &Self) -> bool {
        // A static member may come back at another address without a rebalance. The leader checks its target again.
        let [own, others] = [self, other].map(|it| it.profile.viewer.as_ref().map(|viewer| &viewer.user));
        self.subscription == other.subscription && own == others && self.assignor == other.assignor
    }
}

impl Member {
    pub(in crate::coordinator::group) fn new(settings: Settings, active: LogIndex) -> Self {
        Self {
            settings,
            epoch: 0,
            previous_epoch: 0,
            is_away: false,
            target: Partitions::new(),
            assigned: BTreeMap::new(),
            revoking: BTreeMap::new(),
            deferred_join: None,
            active,
            silent_ms: 0,
        }
    }

    /// Whether the member uses JoinGroup and SyncGroup.
    pub fn is_classic(&self) -> bool {
        !self.settings.profile.protocols.is_empty()
    }

    pub fn assignment(&self) -> Partitions {
        self.assigned.keys().copied().collect()
    }

    /// Whether the member may own the partition, so that no other member gets it.
    pub fn holds(&self, partition: &Partition) -> bool {
        self.assigned.contains_key(partition) || self.revoking.contains_key(partition)
    }

    /// Every partition that the member may own, with the epoch since which it has held it.
    pub(super) fn held(&self) -> impl Iterator<Item = (&Partition, &i32)> {
        self.assigned.iter().chain(&self.revoking)
    }

    /// The partitions of its target that it does not have yet.
    pub(super) fn missing(&self) -> impl Iterator<Item = &Partition> {
        self.target.iter().filter(|partition| !self.assigned.contains_key(partition))
    }

    /// Whether the member has exactly its partitions of the target with this epoch.
    pub(super) fn has_reached(&self, target_epoch: i32) -> bool {
        self.epoch == target_epoch && self.revoking.is_empty() && self.assigned.len() == self.target.len()
    }

    /// Whether the member may still own a partition that it must revoke. `owned` is `None` if it did not say.
    pub(super) fn is_revoking(&self, owned: Option<&Partitions>) -> bool {
        self.revoking.keys().any(|partition| owned.is_none_or(|owned| owned.contains(partition)))
    }

    /// Moves the member as far towards its target as is safe: it revokes first, then gets each partition that is free.
    pub(super) fn reconcile(
        &mut self,
        target_epoch: i32,
        owned: Option<&Partitions>,
        is_free: impl Fn(&Partition) -> bool,
    ) {
        if self.is_revoking(owned) {
            return;
        }
        let has_revoked = !self.revoking.is_empty();
        let is_kept = |(partition, _): &(Partition, i32)| self.target.contains(partition);
        (self.assigned, self.revoking) = std::mem::take(&mut self.assigned).into_iter().partition(is_kept);
        if self.is_revoking(owned) {
            if has_revoked && self.epoch < target_epoch {
                self.epoch += 1;
            }
            return;
        }
        self.revoking.clear();
        self.epoch = target_epoch;
        let free: Vec<Partition> = self.missing().copied().filter(is_free).collect();
        self.assigned.extend(free.into_iter().map(|partition| (partition, target_epoch)));
    }

    /// The bytes of its partitions and its held join. They include room to reach its target, so that is never refused.
    pub(super) fn bytes_without_settings(&self) -> usize {
        let held = self.assigned.len() + self.revoking.len() + self.missing().count();
        self.target.len() * Partition::BYTES_MIN
            + held * HELD_PARTITION_BYTES
            + self.deferred_join.map_or(0, |_| DeferredJoin::BYTES_MIN)
    }
}
