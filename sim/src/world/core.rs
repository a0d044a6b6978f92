//! What the simulator drives, and what it may look at from the inside.
//!
//! Invariant: a core is reached through the same four calls that the real driver makes, and looking changes nothing.

use std::collections::BTreeSet;

use kauri_core::{
    config::NodeConfig,
    ids::{GroupId, LogIndex, Offset, ReplicaId, Term},
    io::{Effects, Input, Urgency},
    metadata::MetadataImage,
    status::{AwaitedMarker, Inspection, NotReady, PlacementCounts},
    time::{Monotonic, Now},
};
use slog::Logger;

/// A broker as a state machine: [`kauri_core::shard::Shard`], or something smaller in a test of the simulator itself.
pub trait Core: Sized {
    fn start(config: NodeConfig, logger: Logger) -> Self;
    /// Whether a poll has to follow.
    fn handle(&mut self, now: Now, input: Input) -> Urgency;
    fn poll(&mut self, now: Now, effects: &mut Effects);
    fn next_deadline(&self) -> Option<Monotonic>;
    /// What the checks see, into a value that is used again and again. A shallow look is taken after many turns, so it
    /// must cost less than a turn; a deep one may hash whole states.
    fn view(&self, depth: Depth, view: &mut NodeView);
    /// [`NodeView::states_received`] alone, for a look after every turn.
    fn states_received(&self) -> u64;
    /// Topic, index and group of each partition that the node knows.
    fn partitions(&self) -> Vec<(String, i32, GroupId)>;
    /// The replicas of the node, and who belongs to their groups as far as they know.
    fn members(&self) -> Vec<Members>;
    /// What the node responds to a readiness probe.
    fn readiness(&self) -> Result<(), NotReady> {
        Ok(())
    }
    /// The metadata that the node has applied.
    fn image(&self) -> Option<&MetadataImage> {
        None
    }
    /// For a look after every turn: [`Core::placement`] shows something new when they change.
    fn placement_counts(&self) -> PlacementCounts {
        PlacementCounts::default()
    }
    /// The node with all its memberships and load reports.
    fn placement(&self) -> Option<Inspection> {
        None
    }
}

/// What a replica knows of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub voters: BTreeSet<ReplicaId>,
    pub learners: BTreeSet<ReplicaId>,
    /// A change of the voters has not ended.
    pub is_joint: bool,
}

/// How closely a check looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Without hashes of states.
    Shallow,
    Deep,
}

/// One node from the inside.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeView {
    /// Sorted by group.
    pub groups: Vec<GroupView>,
    /// Bytes in buffers and caches, by the node's own account.
    pub buffered_bytes: usize,
    /// Replicas that fetched a state which they missed, since the start of the process.
    pub states_received: u64,
    /// Entries that were lost on its disk and replaced by another node's, since the start of the process.
    pub entries_repaired: u64,
    /// Replicas that are held before an entry that the build cannot apply.
    pub held: u64,
    /// Groups of which the node says that an entry is nowhere any more.
    pub lost: Vec<GroupId>,
    /// Groups in which the node has given up a replica, or that have stopped, because histories differ.
    pub diverged: Vec<GroupId>,
    /// Partitions whose segments are damaged, as far as it knows: whoever reads what is gone gets an error.
    pub damaged: usize,
    /// Segments whose files were gone when the process started.
    pub missing_segments: usize,
    /// Groups that the node leads.
    pub led: Vec<Led>,
    /// Markers that only this node has to act on.
    pub awaited_markers: Vec<AwaitedMarker>,
}

/// One replica from the inside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupView {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub term: Term,
    pub is_leader: bool,
    /// A leader that answers clients.
    pub serves: bool,
    pub commit: LogIndex,
    pub applied: LogIndex,
    /// Where the log ends.
    pub last: LogIndex,
    /// The first entry that was lost on the disk and is not repaired.
    pub faulty: Option<LogIndex>,
    /// Equal on all replicas that applied the same index.
    pub state_hash: Option<u64>,
    /// None for the metadata group.
    pub partition: Option<PartitionView>,
}

/// What the leader of a group knows of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Led {
    pub group: GroupId,
    /// As of what it applied.
    pub voters: BTreeSet<ReplicaId>,
    /// A change is proposed and not in force, or joint.
    pub is_changing: bool,
}

/// What a replica of a partition holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionView {
    pub log_start: Offset,
    /// Everything before is compacted.
    pub compacted_until: Offset,
    pub next_offset: Offset,
}
