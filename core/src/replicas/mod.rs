//! The Raft groups of this node, their state machines, and the write-ahead log that they share.
//!
//! Only [`Replicas`] changes a Raft group: no `&mut Replica` leaves this directory, and each method that gives a group
//! work also schedules it. Other components may read every replica, and borrow its state machine or partition log.
//!
//! Invariants: the records of a group reach the WAL in the order in which the group produced them, and a group learns
//! of durability only from the WAL. Groups are visited in the order of their ids.

mod assignment;
mod backpressure;
mod campaigns;
mod creations;
mod early_votes;
mod full_disks;
mod in_sync;
mod lifecycle;
mod machine;
mod proposals;
mod raft;
mod recovery;
mod replica;
mod schedule;
mod serving;
mod wal;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
};

use slog::Logger;

use self::{
    backpressure::Backpressure, campaigns::Campaigns, creations::Creations, early_votes::EarlyVotes,
    full_disks::FullDisks, proposals::ProposedBytes, schedule::Schedule,
};
pub(crate) use self::{
    campaigns::is_electable,
    in_sync::{TRANSFERS_MAX, can_take_over, in_sync, is_moving, is_quorum, is_replicating, is_within_lag},
    lifecycle::{first_start, has_majority_without, settings},
    machine::{Applied, ApplyFailure, Machine, Partition, PoisonEntry, State, encode_image, entry_of, keep_data},
    proposals::Proposal,
    recovery::{QuarantineState, ReplayFailure, Transferred, end_of, log_bounds},
    replica::{ProposalOrigin, Replica},
};
use crate::{
    config::NodeConfig,
    coordinator::{Coordinator, LocalReplicas, group::state::GroupsState},
    ids::{GroupId, NodeId, ReplicaId, Term},
    log::{record::WalEvent, segment::PartitionLog, wal::Wal},
    metadata::MetadataImage,
    participant::Participant,
    partition::PartitionState,
    replication::group::Group,
    rng::Rng,
    time::{Monotonic, Now, earliest},
};

/// Dereferences to the map of replicas for reading.
pub struct Replicas {
    node: NodeId,
    logger: Logger,
    replicas: BTreeMap<GroupId, Replica>,
    schedule: Schedule,
    creations: Creations,
    campaigns: Campaigns,
    early_votes: EarlyVotes,
    proposed_bytes: ProposedBytes,
    /// For the moment of a cut, commands only queue.
    are_proposals_paused: bool,
    last_read_token: u64,
    /// Leader transfers that wait for share groups to drain, with their targets.
    wanted_transfers: BTreeMap<GroupId, ReplicaId>,
    wal: Wal,
    wal_events: Vec<WalEvent>,
    backpressure: Backpressure,
    full_disks: FullDisks,
    /// Some group has changed since the last checkpoint began.
    has_changes: bool,
    /// The state of the metadata group may be newer than the image that the node serves.
    image_changed: bool,
    /// Membership changes applied since the start.
    membership_changes: u64,
}

impl Deref for Replicas {
    type Target = BTreeMap<GroupId, Replica>;

    fn deref(&self) -> &Self::Target {
        &self.replicas
    }
}

impl Replicas {
    pub(crate) fn new(
        now: Now,
        (config, logger): (&NodeConfig, Logger),
        replicas: BTreeMap<GroupId, Replica>,
        destroyed: BTreeSet<(GroupId, ReplicaId)>,
        wal: Wal,
        jitter: Rng,
    ) -> Self {
        Self {
            node: config.node,
            logger,
            schedule: Schedule::new(now.monotonic, config.timeouts.tick(), replicas.keys().copied()),
            replicas,
            creations: Creations::new(destroyed),
            campaigns: Campaigns::new(jitter),
            early_votes: EarlyVotes::default(),
            proposed_bytes: ProposedBytes::default(),
            are_proposals_paused: false,
            last_read_token: 0,
            wanted_transfers: BTreeMap::new(),
            backpressure: Backpressure::new(now.monotonic, wal.is_full()),
            wal,
            wal_events: Vec::new(),
            full_disks: FullDisks::default(),
            has_changes: true,
            image_changed: true,
            membership_changes: 0,
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        self.schedule.has_marked() || !self.wal_events.is_empty()
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        earliest(Some(self.schedule.next_deadline()), self.campaigns.next_deadline())
    }

    pub(crate) fn machine_mut(&mut self, id: GroupId) -> Option<&mut Machine> {
        Some(&mut self.replicas.get_mut(&id)?.machine)
    }

    pub(crate) fn partition_mut(&mut self, id: GroupId) -> Option<&mut Partition> {
        self.machine_mut(id)?.partition_mut()
    }

    pub(crate) fn log_mut(&mut self, id: GroupId) -> Option<&mut PartitionLog> {
        Some(&mut self.partition_mut(id)?.log)
    }

    /// The partitions that store records (not coordinator state), starting at group id `from`.
    pub(crate) fn partitions_mut(&mut self, from: GroupId) -> impl Iterator<Item = (GroupId, &mut Partition)> {
        self.replicas.range_mut(from..).filter_map(|(id, replica)| Some((*id, replica.machine.partition_mut()?)))
    }

    /// Changes a Raft group and schedules it. `None`: it has no replica here.
    fn change<T>(&mut self, id: GroupId, change: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let result = change(&mut self.replicas.get_mut(&id)?.group);
        self.schedule.mark(id);
        Some(result)
    }

    pub(crate) fn has_newer_image(&self) -> bool {
        self.image_changed
    }

    pub(crate) fn take_image_changed(&mut self) -> bool {
        std::mem::take(&mut self.image_changed)
    }

    pub(crate) fn membership_changes(&self) -> u64 {
        self.membership_changes
    }

    /// The state of the metadata group as this node applied it.
    pub(crate) fn metadata_image(&self) -> Option<&MetadataImage> {
        // After a failed apply the replica has no state until it is rebuilt. The node keeps serving its last image.
        match &self.replicas.get(&GroupId::METADATA).filter(|replica| !replica.is_rebuilding())?.machine {
            Machine::Metadata(state) => Some(state.image()),
            Machine::Partition(_) | Machine::Coordinator(_) => None,
        }
    }

    pub(crate) fn leads_metadata(&self) -> bool {
        self.replicas.get(&GroupId::METADATA).is_some_and(Replica::is_serving)
    }

    /// The term in which this node leads the group.
    pub(crate) fn led_term(&self, group: GroupId) -> Option<Term> {
        self.replicas.get(&group).filter(|replica| replica.group.is_leader()).map(|replica| replica.group.term())
    }

    /// The applied state of a partition of records that has a replica here.
    pub(crate) fn partition_state(&self, group: GroupId) -> Option<&PartitionState> {
        Some(&self.replicas.get(&group)?.partition()?.state)
    }

    /// The applied state of a coordinator's partition.
    pub(crate) fn coordinator<C: Coordinator>(&self, partition: GroupId) -> Option<&C> {
        self.replicas.get(&partition)?.machine.coordinator()?.of()
    }

    /// The applied transactions of a partition or a group coordinator.
    pub(crate) fn participant(&self, group: GroupId) -> Option<&dyn Participant> {
        match &self.replicas.get(&group)?.machine {
            Machine::Partition(partition) => Some(partition.state.transactions()),
            Machine::Coordinator(state) => state.as_participant(),
            Machine::Metadata(_) => None,
        }
    }

    pub(crate) fn assert_invariants(&self) {
        for (id, replica) in &self.replicas {
            assert!(!self.was_destroyed(*id, replica.group.replica()), "no removed replica of group {id} runs");
            assert!(replica.campaign.is_none() || self.campaigns.groups.contains(id), "group {id} is set to campaign");
            let has_waiters = !(replica.queue.is_empty() && replica.proposed.is_empty());
            assert!(!has_waiters || self.may_lead(*id), "group {id} has pending proposals, so it must be led here");
        }
        let counted = self.proposed_bytes.by_group.iter().filter(|(id, _)| self.replicas.contains_key(id));
        assert_eq!(
            counted.map(|(_, bytes)| bytes).sum::<usize>(),
            self.proposed_bytes.total(),
            "the total of proposed bytes is the sum over all groups"
        );
    }

    pub(crate) fn backpressure(&self) -> &Backpressure {
        &self.backpressure
    }

    pub(crate) fn campaigns(&self) -> &Campaigns {
        &self.campaigns
    }

    pub(crate) fn proposed_bytes(&self) -> &ProposedBytes {
        &self.proposed_bytes
    }

    pub(crate) fn schedule(&self) -> &Schedule {
        &self.schedule
    }

    pub(crate) fn wal(&self) -> &Wal {
        &self.wal
    }
}

impl LocalReplicas for Replicas {
    fn groups(&self, partition: GroupId) -> Option<&GroupsState> {
        self.coordinator(partition)
    }

    fn unapplied_bytes(&self, partition: GroupId) -> usize {
        self.proposed_bytes().by_group.get(&partition).copied().unwrap_or(0)
    }
}
