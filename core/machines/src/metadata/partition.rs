//! The replica assignment of a partition, and the move from one assignment to the next.
//!
//! Invariants: a node has at most one replica in `replicas` and `leaving` together. A replica drops out of both only if
//! it is lost with its disk, or if the group's leader has reported that the group will never need it again. Does not
//! know the group's membership.

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    ids::{AssignmentNumber, DirectoryId, GroupId, NodeId, ReplicaId, Term},
    time::Wall,
};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partition {
    pub group: GroupId,
    /// See [`GroupCreation`](super::GroupCreation).
    pub first_term: Term,
    /// The target assignment. The first replica is the preferred leader.
    pub replicas: Vec<Replica>,
    /// The version number of the target assignment.
    pub assignment: AssignmentNumber,
    /// The version number of the last target assignment that a move has completed.
    pub settled: AssignmentNumber,
    /// The group's initial replicas. Empty until the target first differs from them.
    pub created: Vec<Replica>,
    pub moving: Option<Box<Move>>,
    /// An operator chose the partition's nodes, so the balancer moves it only off leaving or dead nodes.
    pub is_pinned: bool,
    /// When the balancer last moved the partition to relieve a disk.
    pub moved_for_disk: Option<Wall>,
    /// When the balancer last moved the partition to reduce a node's traffic, and which node that was.
    pub moved_for_traffic: Option<(Wall, NodeId)>,
    /// The replication factor before a node removal lowered it. An operator's reassignment clears it.
    pub factor_before_removal: Option<u8>,
}

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Replica {
        pub id: ReplicaId,
        pub node: NodeId,
        pub directory: DirectoryId,
    }

    /// A reassignment in progress.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Move {
        pub cause: MoveCause,
        /// The nodes before the move. A cancellation makes them the target again.
        pub from: Vec<NodeId>,
        /// Whether the partition was pinned before the move.
        pub was_pinned: bool,
        /// Replicas of earlier targets that the group may still have.
        pub leaving: Vec<Replica>,
        pub since: Wall,
    }

    /// Why a partition moves. See [`MoveCause::is_urgent`] for those that come first.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum MoveCause {
        /// A node has been down for too long.
        Repair = 0,
        /// A node leaves the cluster.
        Removal = 1,
        Operator = 2,
        /// The partition returns to the nodes that it had before a move.
        Cancellation = 3,
        /// The topic uses the default replication factor, which grows with the cluster.
        Factor = 4,
        Racks = 5,
        Disk = 6,
        /// Nodes have different numbers of replicas.
        Replicas = 7,
        /// Nodes have different numbers of preferred leaders. No data moves.
        Leaders = 8,
        /// A node has much more traffic than others.
        Traffic = 9,
        /// Restores a replication factor that a node removal lowered.
        Restore = 10,
        /// A registration has put two replicas on one host.
        Hosts = 11,
    }
}

impl MoveCause {
    /// Whether such a move starts without waiting for moves with other causes.
    pub fn is_urgent(self) -> bool {
        matches!(self, Self::Repair | Self::Removal | Self::Hosts)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Repair => "repair",
            Self::Removal => "removal",
            Self::Operator => "operator",
            Self::Cancellation => "cancellation",
            Self::Factor => "factor",
            Self::Racks => "racks",
            Self::Disk => "disk",
            Self::Replicas => "replicas",
            Self::Leaders => "leaders",
            Self::Traffic => "traffic",
            Self::Restore => "restore",
            Self::Hosts => "hosts",
        }
    }
}

impl Partition {
    pub(super) fn new(group: GroupId, first_term: Term, replicas: Vec<Replica>, is_pinned: bool) -> Self {
        Self { group, first_term, replicas, is_pinned, ..Self::default() }
    }

    /// Whether the replication factor is still lowered by a node removal.
    pub fn is_lowered(&self) -> bool {
        self.factor_before_removal.is_some_and(|factor| self.replicas.len() < factor.into())
    }

    /// The group's initial replicas. Only they start with a membership; later replicas start empty.
    pub fn created_with(&self) -> &[Replica] {
        if self.created.is_empty() { &self.replicas } else { &self.created }
    }

    /// Whether the target has ever differed from the initial replicas.
    pub fn has_moved(&self) -> bool {
        !self.created.is_empty()
    }

    /// The nodes of the target assignment.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.replicas.iter().map(|replica| replica.node).collect()
    }

    pub fn leaving(&self) -> &[Replica] {
        self.moving.as_ref().map_or(&[], |moving| &moving.leaving)
    }

    /// The nodes that get a new replica in the running move.
    pub fn adding(&self) -> impl Iterator<Item = NodeId> {
        let is_new = |node: &NodeId| self.moving.as_ref().is_some_and(|moving| !moving.from.contains(node));
        self.replicas.iter().map(|replica| replica.node).filter(is_new)
    }

    /// Every replica that may belong to the group: the target, then those that leave.
    pub fn all_replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().chain(self.leaving())
    }

    /// Whether the target assignment includes the node.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.replicas.iter().any(|replica| replica.node == node)
    }

    /// The partition's replica on this node and data directory.
    pub fn replica_in(&self, node: NodeId, directory: DirectoryId) -> Option<ReplicaId> {
        let here = |replica: &&Replica| (replica.node, replica.directory) == (node, directory);
        self.all_replicas().find(here).map(|replica| replica.id)
    }

    /// Whether the group will never need this replica again. False if the metadata image is older than the replica.
    pub fn has_retired(&self, replica: Replica) -> bool {
        match self.replica_in(replica.node, replica.directory) {
            Some(assigned) => assigned > replica.id,
            None => replica.id.0 < self.settled.0,
        }
    }

    /// Sets the target assignment. The caller must update the assignment number.
    pub(super) fn assign(&mut self, replicas: Vec<Replica>) {
        let is_reorder =
            replicas.len() == self.replicas.len() && replicas.iter().all(|new| self.replicas.contains(new));
        if self.created.is_empty() && !is_reorder {
            self.created = self.replicas.clone();
        }
        let before = std::mem::replace(&mut self.replicas, replicas);
        if let Some(moving) = &mut self.moving {
            moving.leaving.extend(before);
            moving.leaving.retain(|old| self.replicas.iter().all(|new| new.node != old.node));
        }
    }

    /// In the target assignment, replaces the replica on the node of `new` with `new`.
    pub(super) fn replace(&mut self, new: Replica) {
        self.assign(self.replicas.iter().map(|old| if old.node == new.node { new } else { *old }).collect());
    }
}

impl Codec for Partition {
    const BYTES_MIN: usize = 25;

    fn encode(&self, out: &mut Vec<u8>) {
        self.group.encode(out);
        self.first_term.encode(out);
        self.replicas.encode(out);
        self.created.encode(out);
        // Omit the remaining fields if they are unset: a snapshot holds all partitions, and most never move.
        let is_plain =
            self.assignment == AssignmentNumber(0) && !self.is_pinned && self.factor_before_removal.is_none();
        out.put_bool(!is_plain);
        if is_plain {
            return;
        }
        out.put_u64(self.assignment.0);
        out.put_u64(self.settled.0);
        out.put_bool(self.is_pinned);
        out.put_u8(
            u8::from(self.moved_for_disk.is_some())
                | u8::from(self.moved_for_traffic.is_some()) << 1
                | u8::from(self.factor_before_removal.is_some()) << 2,
        );
        self.moved_for_disk.iter().for_each(|at| at.encode(out));
        self.moved_for_traffic.iter().for_each(|moved| moved.encode(out));
        out.extend(self.factor_before_removal);
        self.moving.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let plain = Self::new(GroupId(from.u64()?), Term(from.u64()?), from.read()?, false);
        let plain = Self { created: from.read()?, ..plain };
        if !from.bool()? {
            return Ok(plain);
        }
        let (assignment, settled) = (AssignmentNumber(from.u64()?), AssignmentNumber(from.u64()?));
        let (is_pinned, moved_for) = (from.bool()?, from.u8()?);
        if moved_for > 0b111 {
            return Err(CodecError::Value("the last moves of a partition"));
        }
        Ok(Self {
            assignment,
            settled,
            is_pinned,
            moved_for_disk: if moved_for & 1 != 0 { Some(Wall(from.i64()?)) } else { None },
            moved_for_traffic: if moved_for & 2 != 0 { Some((Wall(from.i64()?), NodeId(from.i32()?))) } else { None },
            factor_before_removal: if moved_for & 4 != 0 { Some(from.u8()?) } else { None },
            moving: from.read()?,
            ..plain
        })
    }
}
