//! Which groups are on this node: what the metadata says comes to be, and what it proves deleted goes.
//!
//! Invariant: a replica comes to be only by a creation record that names this node with this data directory, and that
//! record is in the WAL before anything of the replica is. It goes only on proof: its topic is deleted, or its leader
//! has reported that the group removed it. An image that does not list a group, or a replica, proves nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_protocol::ErrorCode;
use slog::{error, info};

use super::{Broker, Machine, Replica, State, replica_assignment::ReplicaAssignment};
use crate::{
    ids::{GroupId, ImageVersion, NodeId, ReplicaId},
    io::Exit,
    log::{record::WalRecord, segment::PartitionLog},
    metadata::{self, GroupCreation, Partition},
    replication::group::Group,
    rng::Stream,
    startup::{first_start, segment_bytes, settings},
    time::Now,
};

impl Broker {
    /// Takes over what the metadata group's state shows now.
    pub(super) fn follow_image(&mut self, now: Now) {
        let Some(image) = self.metadata_image().cloned() else { return };
        if !self.follow_level(image.level()) {
            return;
        }
        let first = self.image.version() == ImageVersion(0);
        let delta = image.changes_since(&self.image);
        let has_deletions = image.has_deletions_since(&self.image);
        let nodes = Some(image.staying_nodes().count()).filter(|nodes| *nodes > 0).unwrap_or(self.config.cluster_nodes);
        if image.dynamic_configs() != self.image.dynamic_configs() || nodes != self.config.cluster_nodes {
            self.static_config.cluster_nodes = nodes;
            self.config = image.dynamic_configs().applied_to(&self.static_config);
            self.transfers.moves.configure(&self.config);
            self.logs.reconfigure(now.monotonic, &self.config);
        }
        self.security.follow(self.image.security(), image.security());
        // Hibernating leaders have to notice that a preferred leader may lead again.
        let is_back =
            |node: &NodeId| image.node(*node).map(|node| node.intent) != self.image.node(*node).map(|node| node.intent);
        for node in delta.nodes.iter().copied().filter(is_back).collect::<Vec<_>>() {
            self.wake_groups_of(node);
        }
        let earlier = std::mem::replace(&mut self.image, image);
        self.balancing.follow(&delta, &self.image);
        self.new_partitions.follow(now, &delta, first || !self.takes_requests());
        if first || !delta.nodes.is_empty() {
            self.follow_nodes(now);
        }
        let partitions = delta.changed.iter().chain(&delta.created).flat_map(|topic| {
            topic.partitions.iter().skip(earlier.topic(topic.id).map_or(0, |before| before.partitions.len()))
        });
        self.give_up_orphans(now, partitions.map(|partition| partition.group).collect());
        let placed = delta.creations(self.config.node, self.identity.directory).map(|(creation, _)| creation.group);
        self.creations.add(placed.filter(|group| !self.replicas.contains_key(group)));
        self.create_replicas(now);
        let mut deleted: BTreeSet<GroupId> = delta.deletions().collect();
        if first || has_deletions {
            // A topic that came and went between two images is in no difference, and may have a replica here all the same:
            // its creation stands in the log that this node was started from.
            deleted.extend(self.replicas.keys().filter(|group| self.image.is_deleted(**group)));
        }
        for group in &deleted {
            assert!(self.image.is_deleted(*group), "a group goes only on proof");
            self.remove_group(*group, "its topic is deleted");
            // Whoever created it may still wait for its leaders.
            self.waits.wake(*group);
        }
        self.leaders.forget(deleted);
        self.reveal_partitions(now);
        // While files are left, a checkpoint has to name their group: the next start removes them. And a log that is read
        // from the middle of a write may still hold entries of it.
        self.creations.forget_destroyed(|group| self.image.is_deleted(group) && !self.logs.removals().contains(group));
        // Whoever is not in the image by now asked for another node's vote, or is yet to come.
        let (image, creations) = (&self.image, &self.creations);
        let may_come = |group| image.topic_of_group(group).is_none() || creations.is_pending(group);
        self.early_votes.retain(|group| !image.is_deleted(group) && may_come(group));
        // Leaders propose what changed for their groups, or could not be prepared without the image.
        for topic in delta.changed.iter().chain(&delta.created) {
            let before = earlier.topic(topic.id).filter(|before| before.configs_version == topic.configs_version);
            let is_new = |(index, partition): &(usize, &Partition)| {
                before.is_none_or(|before| before.partitions.get(*index) != Some(partition))
            };
            for (_, partition) in topic.partitions.iter().enumerate().filter(is_new) {
                if let Some(replica) = self.replicas.get_mut(&partition.group) {
                    replica.place(ReplicaAssignment::of_partition(partition), partition.has_moved());
                    if let Some(partition) = replica.partition_mut() {
                        partition
                            .log
                            .limit_segments(segment_bytes(&topic.configs, &self.config), topic.configs.segment_ms());
                    }
                    self.schedule.mark(partition.group);
                    self.remove_if_retired(partition.group);
                }
            }
        }
    }

    /// Removes this node's replica of a partition that has moved away.
    pub(super) fn remove_if_retired(&mut self, id: GroupId) {
        let (Some(replica), Some(partition)) = (self.replicas.get(&id), self.image.partition_of_group(id)) else {
            return;
        };
        let (own, membership) = (replica.group.replica(), replica.group.membership());
        let here = metadata::Replica { id: own, node: self.config.node, directory: self.identity.directory };
        // After `kauri recover` this may be the last copy, whatever the metadata says.
        let is_alone = !membership.is_joint() && membership.voters.iter().eq([&own]);
        if !partition.has_retired(here)
            || is_alone
            || replica.has_diverged
            || planted!(RemovalUnheard) && membership.contains(own)
        {
            return;
        }
        sometimes!(ReplicaMovedAway);
        self.remove_group(id, "the partition has moved away");
        // The node may have a newer replica of the group by now.
        self.creations.add([id].into_iter());
    }

    /// A replica of this node begins to exist: one that the creation of its group names, or one that joins later.
    pub(super) fn create_group(&mut self, now: Now, creation: GroupCreation, replica: ReplicaId) {
        let id = creation.group;
        let state = match State::empty(creation.machine) {
            Ok(state) => state,
            Err(error) => {
                self.exit.get_or_insert(Exit::Refused(format!("group {id}: {error}; start a newer build")));
                return;
            }
        };
        self.wal.append([WalRecord::Create { group: id, replica, creation: Bytes::from(creation.encode()) }]);
        self.checkpoints.changed = true;
        let start = first_start(&creation, replica);
        let timeouts = Stream::new(self.config.seed, self.config.node, "election", id.0);
        let group = match Group::new(start, timeouts, &self.logger) {
            Ok(group) => group,
            Err(error) => {
                // The command that made the topic checks what this would refuse.
                error!(self.logger, "a group cannot be created"; "group" => id.0, "reason" => %error);
                return;
            }
        };
        let machine =
            state.with_log(creation.has_log().then(|| PartitionLog::new(settings(&creation, replica, &self.config))));
        self.replicas.insert(id, Replica::new(self.config.node, group, creation, machine));
        self.note_if_needed(id);
        self.on_leader_lost(now, id, false);
        self.deliver_vote_request(id);
        self.schedule.mark(id);
    }

    /// It is proven that the replica is not needed any more: it ends, and its files go.
    pub(super) fn remove_group(&mut self, id: GroupId, why: &str) {
        let Some(mut replica) = self.replicas.remove(&id) else { return };
        let own = replica.group.replica();
        info!(self.logger, "a replica is removed"; "group" => id.0, "replica" => own.0, "why" => why);
        let write = self.wal.append([WalRecord::Destroy { group: id, replica: own }]);
        self.checkpoints.changed = true;
        self.checkpoints.replica_removed(id, own);
        self.creations.replica_ended(id, own, write);
        for (owner, never_proposed) in replica.take_all() {
            self.fail_proposal(owner, never_proposed);
        }
        for (_, waiter) in std::mem::take(&mut replica.confirming) {
            let is_deleted = self.image.is_deleted(id);
            let result =
                Err(if is_deleted { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::NotLeaderOrFollower });
            self.waits.notify(waiter.request, super::Event::Confirmed { part: waiter.part, result });
        }
        if replica.group.is_leader() {
            self.leaders.withdraw(id, replica.group.term());
        }
        self.tell_coordinators(|runtime| runtime.resign(id));
        self.waits.wake(id);
        self.report_proposed(id);
        self.schedule.unmark(id);
        self.logs.forget(id);
        self.transfers.forget(id);
        self.repairs.forget(id);
        self.quarantines.forget(id);
        self.divergences.forget(id);
        if let Machine::Partition(partition) = replica.machine {
            self.logs.removals().add(write, partition.log.remove());
        }
    }
}
