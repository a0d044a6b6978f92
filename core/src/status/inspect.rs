//! A read-only view of a node's internals, for the simulator's checks, metrics and tools. Never used for decisions.

use crate::{
    broker::Broker,
    controller::LoadInspection,
    coordinator::AnyState,
    ids::{
        BootNumber, CheckpointNumber, DirectoryId, FeatureLevel, GroupId, LogIndex, NodeId, Offset, PartitionIndex,
        ReplicaId, Term, TopicId,
    },
    log::segment::Content,
    metadata::MetadataState,
    partition::PartitionState,
    replicas::Machine,
    replication::group::{Membership, Role},
    storage::{RepairCounts, ScrubCounts},
};

#[derive(Clone, Debug)]
pub struct Inspection {
    pub node: NodeId,
    pub boot: BootNumber,
    pub directory: DirectoryId,
    pub groups: Vec<GroupInspection>,
    /// Groups that get ticks. The others hibernate.
    pub active_groups: usize,
    /// Payload bytes of Raft entries in memory.
    pub entry_bytes: usize,
    /// Bytes of applied batches in memory.
    pub tail_bytes: usize,
    /// Bytes of commands that groups led here have queued, or proposed and not applied.
    pub proposed_bytes: usize,
    /// Bytes that wait for the WAL.
    pub wal_queued_bytes: usize,
    /// The number of snapshots being received, and the number received since the start.
    pub receiving: usize,
    pub received: u64,
    /// Entries whose payload was lost on this node's disk and replaced by another replica's, since the start.
    pub repaired: u64,
    /// Groups that are stalled because, as far as this node knows, every replica has lost an entry.
    pub lost: Vec<GroupId>,
    /// Replicas that were discarded because their history differed.
    pub given_up: Vec<crate::io::DiscardedReplica>,
    /// Groups that have stopped because no majority shares a history.
    pub conflicting: Vec<GroupId>,
    /// The number of groups with unrepaired damage.
    pub damaged: usize,
    /// Segments whose files were missing at start-up, which means that the disk lost them.
    pub missing_segments: usize,
    pub repairs: RepairCounts,
    pub scrub: ScrubCounts,
    /// The newest valid checkpoint.
    pub checkpoint: Option<CheckpointNumber>,
    pub outstanding: Outstanding,
    /// The load reports that this node's balancer has received. Empty at [`Depth::Shallow`].
    pub loads: Vec<LoadInspection>,
}

/// Cheap counters that show when placement has changed and a full inspection is worthwhile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlacementCounts {
    /// Membership changes that replicas on this node have applied.
    pub memberships: u64,
    /// Commands that the balancer on this node has proposed to move partitions.
    pub plans: u64,
    /// The feature level at which the node writes.
    pub level: FeatureLevel,
}

/// Counts of pending work, by kind. All zero on an idle node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outstanding {
    /// Client requests that have started and have no response yet.
    pub requests: usize,
    /// Requests that watch a partition.
    pub watched: usize,
    pub deadlines: usize,
    /// Calls to the metadata group.
    pub calls: usize,
    /// Queued or proposed commands that await a result.
    pub commands: usize,
    /// Pending read index requests, for partitions and for the metadata.
    pub confirmations: usize,
    pub reads: usize,
    /// Requests that wait for producer ids.
    pub producer_ids: usize,
    /// Requests that wait for a coordinator.
    pub members: usize,
}

/// How much detail an inspection collects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Positions and roles: cheap enough for every turn.
    Shallow,
    /// All memberships and the load reports as well.
    Placement,
    /// Like `Placement`, plus a hash of every state machine and log. Computing the hashes is expensive.
    Deep,
}

#[derive(Clone, Debug)]
pub struct GroupInspection {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub topic: Option<(TopicId, PartitionIndex)>,
    pub role: Role,
    pub term: Term,
    pub leader: Option<ReplicaId>,
    /// The membership as of `applied`. At [`Depth::Shallow`], set only for a leader.
    pub membership: Option<Membership>,
    /// A membership change is pending, or the configuration is joint.
    pub changing: bool,
    /// A leader that has applied its own first entry.
    pub serving: bool,
    pub commit: LogIndex,
    pub applied: LogIndex,
    pub last: LogIndex,
    /// The first entry that was lost on this disk and is not repaired yet.
    pub faulty: Option<LogIndex>,
    /// The index at which the replica is quarantined, because this build cannot apply that entry.
    pub held: Option<LogIndex>,
    /// Equal on replicas that applied the same entries. Set only at [`Depth::Deep`].
    pub state_hash: Option<u64>,
    pub log_start: Offset,
    pub next_offset: Offset,
    /// This replica has compacted all records before this offset.
    pub compacted_until: Offset,
    /// Equal on replicas with the same next offset. Set only at [`Depth::Deep`].
    pub content: Option<Content>,
}

/// The replicated state of one replica.
#[derive(Clone, Copy, Debug)]
pub enum MachineState<'a> {
    Metadata(&'a MetadataState),
    Partition(&'a PartitionState),
    Coordinator(&'a dyn AnyState),
}

pub(crate) fn states(broker: &Broker) -> Vec<(GroupId, MachineState<'_>)> {
    let replicas = broker.replicas.iter().filter(|(_, replica)| replica.hold.is_none());
    let states = replicas.map(|(group, replica)| match &replica.machine {
        Machine::Metadata(state) => (*group, MachineState::Metadata(state)),
        Machine::Partition(partition) => (*group, MachineState::Partition(&partition.state)),
        Machine::Coordinator(state) => (*group, MachineState::Coordinator(&**state)),
    });
    states.collect()
}

pub(crate) fn placement_counts(broker: &Broker) -> PlacementCounts {
    PlacementCounts {
        level: broker.process.identity().level,
        plans: broker.controller.plans(),
        memberships: broker.replicas.membership_changes(),
    }
}

/// Inspects the node. `requests` is the number of client requests in progress.
pub(crate) fn inspect(broker: &Broker, depth: Depth, requests: usize) -> Inspection {
    let groups = broker.replicas.iter().map(|(id, replica)| {
        let group = &replica.group;
        let is_rebuilding = replica.is_rebuilding();
        let deep = depth == Depth::Deep;
        let of_state = deep && !is_rebuilding;
        let state_hash = of_state.then(|| crate::codec::hash(&replica.machine.image()));
        let (log_start, next_offset, content) = match replica.partition() {
            None => (Offset(0), Offset(0), None),
            Some(partition) => (
                partition.state.local_start(),
                if is_rebuilding { partition.log.applied_offset() } else { partition.state.next_offset() },
                deep.then(|| partition.log.content()),
            ),
        };
        GroupInspection {
            group: *id,
            replica: group.replica(),
            topic: replica.creation.topic,
            role: group.role(),
            term: group.term(),
            leader: group.leader(),
            membership: (depth != Depth::Shallow || group.is_leader()).then(|| group.membership().clone()),
            changing: group.is_changing(),
            serving: replica.is_serving(),
            commit: group.commit_index(),
            applied: group.applied(),
            last: group.last_index(),
            faulty: group.first_faulty(),
            held: replica.hold.as_ref().map(|hold| hold.index),
            state_hash,
            log_start,
            next_offset,
            compacted_until: replica.partition().map_or(Offset(0), |partition| partition.log.compacted_until()),
            content,
        }
    });
    let partitions = || broker.replicas.values().filter_map(|replica| replica.partition());
    let (calls, metadata_reads, producer_ids) = broker.cluster.controller_client().outstanding();
    Inspection {
        node: broker.config.node,
        boot: broker.process.identity().boot,
        directory: broker.process.identity().directory,
        loads: if depth == Depth::Shallow { Vec::new() } else { broker.controller.inspect_loads() },
        groups: groups.collect(),
        active_groups: broker.replicas.active().count(),
        entry_bytes: broker.replicas.values().map(|replica| replica.group.cached_bytes()).sum(),
        tail_bytes: partitions().map(|partition| partition.log.memory_bytes()).sum(),
        proposed_bytes: broker.replicas.proposed_bytes().total(),
        wal_queued_bytes: broker.replicas.wal().queued_bytes(),
        receiving: broker.repair.receiving(),
        received: broker.repair.states_received(),
        repaired: broker.repair.repairs().repaired,
        lost: broker.repair.repairs().lost().collect(),
        given_up: broker.repair.divergences().given_up().copied().collect(),
        conflicting: broker.repair.divergences().stopped().collect(),
        damaged: broker.storage.damaged_replicas(&broker.replicas),
        missing_segments: partitions().map(|partition| partition.log.missing_segments()).sum(),
        repairs: broker.storage.counts().repairs,
        scrub: broker.storage.counts().scrub,
        checkpoint: broker.storage.checkpoints().newest(),
        outstanding: Outstanding {
            requests,
            watched: broker.waits.watching(),
            deadlines: broker.waits.with_deadline(),
            calls,
            commands: broker.replicas.values().map(|replica| replica.queue.len() + replica.proposed.len()).sum(),
            confirmations: broker.replicas.values().map(|replica| replica.confirming.len()).sum::<usize>()
                + metadata_reads
                + broker.controller.open_reads(),
            reads: broker.storage.counts().open_reads,
            producer_ids,
            members: broker.coordinators.runtime().waiting(),
        },
    }
}
