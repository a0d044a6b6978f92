//! Creates and removes this node's replicas as the metadata changes.
//!
//! Invariant: a replica is created only by a creation record that names this node and data directory, and that record
//! precedes all its other WAL records. It is removed only on proof: its topic is deleted, or its leader has reported
//! its removal. Absence from an image proves nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use slog::{error, info};

use super::{Replicas, assignment::ReplicaAssignment, in_sync::is_quorum, machine::State, replica::Replica};
use crate::{
    config::NodeConfig,
    ids::{AssignmentNumber, GroupId, ImageVersion, Offset, ReplicaId, WriteNumber},
    io::Exit,
    limits::SEGMENT_PENDING_CHECKSUMS_MAX,
    log::{
        record::WalRecord,
        segment::{LogSettings, PartitionLog},
    },
    metadata::{self, GroupCreation, GroupMember, MetadataDelta, MetadataImage, Partition, TopicConfigs},
    network::Network,
    process::Process,
    replication::group::{Group, GroupStart, Membership},
    rng::Rng,
    time::Now,
};

impl Replicas {
    /// Creates a local replica, either as an initial member of its group or as one that joins later.
    pub(crate) fn create_group(
        &mut self,
        config: &NodeConfig,
        image: &MetadataImage,
        network: &Network,
        process: &mut Process,
        now: Now,
        (creation, replica): (GroupCreation, ReplicaId),
    ) {
        let id = creation.group;
        let state = match State::empty(creation.machine) {
            Ok(state) => state,
            Err(error) => {
                process.end(Exit::Refused(format!("group {id}: {error}; start a newer build")));
                return;
            }
        };
        self.wal.append([WalRecord::Create { group: id, replica, creation: Bytes::from(creation.encode()) }]);
        self.has_changes = true;
        let start = first_start(&creation, replica);
        let timeouts = Rng::new(config.seed, self.node, "election", id.0);
        let group = match Group::new(start, timeouts, &self.logger) {
            Ok(group) => group,
            Err(error) => {
                // Not expected: the topic's creation command has already validated this.
                error!(self.logger, "a group cannot be created"; "group" => id.0, "reason" => %error);
                return;
            }
        };
        let machine =
            state.with_log(creation.has_log().then(|| PartitionLog::new(settings(&creation, replica, config))));
        if !has_majority_without(group.membership(), replica) {
            process.set_needed(true);
        }
        self.replicas.insert(id, Replica::new(self.node, group, creation, machine));
        self.on_leader_lost(network, process, now, id, false);
        if let Some((from, envelope, message)) = self.early_votes.take(id) {
            self.step(image, from, envelope, message, false);
        }
        self.schedule.mark(id);
    }

    /// The groups that were deleted since the `earlier` image.
    pub(crate) fn deleted_groups(
        &self,
        image: &MetadataImage,
        earlier: &MetadataImage,
        delta: &MetadataDelta,
    ) -> BTreeSet<GroupId> {
        let mut deleted: BTreeSet<GroupId> = delta.deletions().collect();
        if earlier.version() == ImageVersion(0) || image.has_deletions_since(earlier) {
            // A topic created and deleted between two images is in no delta, but WAL replay may restore its replica.
            deleted.extend(self.replicas.keys().filter(|group| image.is_deleted(**group)));
        }
        deleted
    }

    pub(crate) fn forget_deleted(&mut self, image: &MetadataImage, has_files: impl Fn(GroupId) -> bool) {
        // Remember a removed replica while it has files, so that the next start deletes them. Replay may also still
        // find its entries in the WAL.
        self.creations.forget_destroyed(|group| image.is_deleted(group) && !has_files(group));
        // Keep buffered vote requests only for groups that may still be created here.
        let is_expected = |group| image.topic_of_group(group).is_none() || self.creations.is_pending(group);
        self.early_votes.retain(|group| !image.is_deleted(group) && is_expected(group));
    }

    /// Gives replicas their new assignment and configuration. Returns their groups.
    pub(crate) fn on_topics_changed(
        &mut self,
        config: &NodeConfig,
        earlier: &MetadataImage,
        delta: &MetadataDelta,
    ) -> Vec<GroupId> {
        let mut changed = Vec::new();
        // Visit changed groups: their leaders may have changes to propose, or may have been waiting for the image.
        for topic in delta.changed.iter().chain(&delta.created) {
            let before = earlier.topic(topic.id).filter(|before| before.configs_version == topic.configs_version);
            let is_new = |(index, partition): &(usize, &Partition)| {
                before.is_none_or(|before| before.partitions.get(*index) != Some(partition))
            };
            for (_, partition) in topic.partitions.iter().enumerate().filter(is_new) {
                if let Some(replica) = self.replicas.get_mut(&partition.group) {
                    replica.reassign(ReplicaAssignment::of_partition(partition), partition.has_moved());
                    if let Some(partition) = replica.machine.partition_mut() {
                        partition.log.limit_segments(segment_bytes(&topic.configs, config), topic.configs.segment_ms());
                    }
                    self.schedule.mark(partition.group);
                    changed.push(partition.group);
                }
            }
        }
        changed
    }

    pub(crate) fn assign_metadata_replica(&mut self, image: &MetadataImage, members: &[GroupMember]) {
        if let Some(replica) = self.replicas.get_mut(&GroupId::METADATA) {
            let has_moved = image.metadata_assignment() != AssignmentNumber(0);
            replica.reassign(ReplicaAssignment::of_members(members), has_moved);
        }
    }

    /// Whether the partition has moved away, and this node's replica may be removed.
    pub(crate) fn is_retired(&self, image: &MetadataImage, process: &Process, id: GroupId) -> bool {
        let (Some(replica), Some(partition)) = (self.replicas.get(&id), image.partition_of_group(id)) else {
            return false;
        };
        let (own, membership) = (replica.group.replica(), replica.group.membership());
        let here = metadata::Replica { id: own, node: self.node, directory: process.identity().directory };
        // After `kauri recover` this may be the last copy, whatever the metadata says.
        let is_alone = !membership.is_joint() && membership.voters.iter().eq([&own]);
        let is_kept = is_alone || replica.has_diverged;
        partition.has_retired(here) && !is_kept
    }

    /// Removes a replica that has no waiters. Returns it, and the WAL write with its removal record.
    pub(crate) fn remove(&mut self, id: GroupId, why: &str) -> (Replica, WriteNumber) {
        let replica = self.replicas.remove(&id).expect("the group to remove is hosted here");
        let own = replica.group.replica();
        info!(self.logger, "a replica is removed"; "group" => id.0, "replica" => own.0, "why" => why);
        let write = self.wal.append([WalRecord::Destroy { group: id, replica: own }]);
        self.has_changes = true;
        self.creations.replica_ended(id, own, write);
        self.proposed_bytes.report(id, 0);
        self.schedule.unmark(id);
        (replica, write)
    }
}

/// Whether a group keeps a majority of its voters if this replica is permanently lost.
pub(crate) fn has_majority_without(membership: &Membership, replica: ReplicaId) -> bool {
    is_quorum(membership, |voter| voter != replica)
}

/// How the log of a partition is stored on this node.
pub(crate) fn settings(creation: &GroupCreation, replica: ReplicaId, config: &NodeConfig) -> LogSettings {
    LogSettings {
        group: creation.group,
        replica,
        start: Offset(0),
        segment_bytes: segment_bytes(&creation.configs, config),
        segment_ms: creation.configs.segment_ms(),
        prove_chunks: SEGMENT_PENDING_CHECKSUMS_MAX,
    }
}

/// How large a segment of a topic may become on this node.
pub(crate) fn segment_bytes(configs: &TopicConfigs, config: &NodeConfig) -> u64 {
    /// Local retention drops whole segments.
    const TIERED_BYTES_MAX: u64 = 128 << 20;
    let bytes = configs.segment_bytes().unwrap_or(config.segment_bytes);
    if configs.is_tiered() { bytes.min(TIERED_BYTES_MAX) } else { bytes }
}

/// The Raft state of a new replica. An initial member starts with the initial membership. A later one starts without a
/// membership, and accepts messages from the initial members.
pub(crate) fn first_start(creation: &GroupCreation, replica: ReplicaId) -> GroupStart {
    if creation.member(replica).is_some() {
        GroupStart::created(creation.group, replica, membership(creation)).from_term(creation.first_term)
    } else {
        let introduced = creation.members.iter().map(|member| member.replica).collect();
        GroupStart::newcomer(creation.group, replica, introduced)
    }
}

/// The membership that the replicas of a creation record start with.
fn membership(creation: &GroupCreation) -> Membership {
    let of = |voter: bool| creation.members.iter().filter(move |member| member.voter == voter).map(|m| m.replica);
    Membership::new(of(true), of(false))
}
