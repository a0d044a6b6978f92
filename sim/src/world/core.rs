//! The interface through which the simulator drives and inspects a broker.
//!
//! Invariant: the simulator drives a core through the same four calls as the real driver, and inspection is read-only.

use std::collections::BTreeSet;

use kauri_core::{
    config::NodeConfig,
    ids::{GroupId, LogIndex, Offset, ReplicaId, Term},
    io::{Effects, Input, Urgency},
    log::segment::PartitionLog,
    metadata::{Leaders, MetadataImage},
    status::{AwaitedMarker, Inspection, MachineState, NotReady, PlacementCounts},
    time::{Monotonic, Now},
};
use slog::Logger;

/// A broker as a state machine: [`kauri_core::shard::Shard`], or something smaller in a test of the simulator itself.
pub trait Core: Sized {
    fn start(config: NodeConfig, logger: Logger) -> Self;
    /// Handles an input. Returns whether a poll must follow.
    fn handle(&mut self, now: Now, input: Input) -> Urgency;
    fn poll(&mut self, now: Now, effects: &mut Effects);
    fn next_deadline(&self) -> Option<Monotonic>;
    /// Fills `view` for the checks. A shallow view must be cheaper than a poll; a deep view may hash all state.
    fn view(&self, depth: Depth, view: &mut NodeView);
    /// Only [`NodeView::states_received`], cheap enough to read after every turn.
    fn states_received(&self) -> u64;
    /// Topic, index and group of each partition that the node knows.
    fn partitions(&self) -> Vec<(String, i32, GroupId)>;
    /// The node's replicas, each with its view of the group's membership.
    fn members(&self) -> Vec<Members>;
    /// The node's response to a readiness probe.
    fn readiness(&self) -> Result<(), NotReady> {
        Ok(())
    }
    /// The metadata that the node has applied.
    fn image(&self) -> Option<&MetadataImage> {
        None
    }
    /// The leaders that the node names to clients.
    fn leaders(&self) -> Option<&Leaders> {
        None
    }
    /// The state machines of the node's replicas.
    fn states(&self) -> Vec<(GroupId, MachineState<'_>)> {
        Vec::new()
    }
    /// The logs of the node's partitions.
    fn logs(&self) -> Vec<&PartitionLog> {
        Vec::new()
    }

    /// Counters that change whenever [`Core::placement`] does, cheap enough to read after every turn.
    fn placement_counts(&self) -> PlacementCounts {
        PlacementCounts::default()
    }
    /// A snapshot of the node's state, including its groups' memberships and its load reports.
    fn placement(&self) -> Option<Inspection> {
        None
    }
}

/// A replica's view of its group's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub voters: BTreeSet<ReplicaId>,
    pub learners: BTreeSet<ReplicaId>,
    /// Whether the group is in a joint configuration.
    pub is_joint: bool,
}

/// The level of detail of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Without state hashes.
    Shallow,
    Deep,
}

/// A node's internal state, for the checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeView {
    /// Sorted by group.
    pub groups: Vec<GroupView>,
    /// Bytes in buffers and caches, as the node reports them.
    pub buffered_bytes: usize,
    /// Snapshots installed since the process started.
    pub states_received: u64,
    /// Damaged entries repaired from other nodes since the process started.
    pub entries_repaired: u64,
    /// Replicas that are stopped at an entry that this build cannot apply.
    pub held: u64,
    /// Groups for which the node reports an entry with no intact copy on any replica.
    pub lost: Vec<GroupId>,
    /// Groups that have stopped, or whose local replica was abandoned, because logs diverged.
    pub diverged: Vec<GroupId>,
    /// Partitions with known segment damage. Fetches of the damaged range fail.
    pub damaged: usize,
    /// Segments whose files were gone when the process started.
    pub missing_segments: usize,
    /// Groups that the node leads.
    pub led: Vec<LeaderView>,
    /// Pending transaction markers for which this node is both the coordinator and the partition leader.
    pub awaited_markers: Vec<AwaitedMarker>,
}

/// A replica's internal state, for the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupView {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub term: Term,
    pub is_leader: bool,
    /// Whether the replica is a leader that serves clients.
    pub serves: bool,
    pub commit: LogIndex,
    pub applied: LogIndex,
    /// The last index of the log.
    pub last: LogIndex,
    /// The first damaged entry that is not repaired yet.
    pub faulty: Option<LogIndex>,
    /// A hash of the state machine. It must be equal on all replicas with the same applied index.
    pub state_hash: Option<u64>,
    /// None for the metadata group.
    pub partition: Option<PartitionView>,
}

/// A leader's view of its group's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderView {
    pub group: GroupId,
    /// The voters as of the leader's applied index.
    pub voters: BTreeSet<ReplicaId>,
    /// Whether a membership change is pending or the configuration is joint.
    pub is_changing: bool,
}

/// The offsets of a partition replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionView {
    pub log_start: Offset,
    /// All records before this offset are compacted.
    pub compacted_until: Offset,
    pub next_offset: Offset,
}
