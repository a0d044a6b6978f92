//! A run as data: topology, configuration, workload and every fault, drawn from a seed or read from a text.
//!
//! Invariant: a plan and its seed decide a run completely, and the text of a plan read back is the same plan. Each fault
//! is one entry that both begins and ends it, so that an entry can be removed and the rest still makes sense.

mod check;
mod clocks;
mod disaster;
mod disk_fault;
pub(crate) mod draw;
#[cfg(test)]
mod edit_tests;
mod elastic;
mod fault;
pub(crate) mod limits;
pub(crate) mod line;
mod media;
mod services;
pub mod shrink;
mod smaller;
mod text;
mod value;

use kauri_core::{
    limits::{PREFERRED_LEADER_AFTER_MAX, REPLICAS_MAX, SEGMENT_BYTES_MAX},
    marks::RareSites,
    resources::Resources,
};

use self::{
    limits::{CLOCK_MILLISECONDS, CLOCK_PPM, DISK_BYTES_MAX, FILE_BYTES_MAX, PARTITIONS_MAX, TIME_MAX, TURN_MAX},
    line::{named_enum, plan_line},
};
use crate::{
    time::Span,
    workload::Workload,
    world::{
        disk::{PowerMode, queue::DiskSpeed},
        network::{Delay, PathQuality, SocketLimits},
    },
};

pub use check::PlanError;
pub use disk_fault::{DiskFault, Place};
pub use elastic::{Elastic, Operation, PartitionChoice};
pub use fault::{CrashKind, Fault, Moment, TimedFault};
pub use line::{LineError, OutOfRange};
pub use media::{DiskBudget, MediaKind, Swarm, UnknownKind};

/// Everything that decides a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub seed: u64,
    pub nodes: Vec<NodePlan>,
    pub configuration: Configuration,
    pub elastic: Option<Elastic>,
    pub network: NetworkPlan,
    pub workload: Workload,
    pub budget: DiskBudget,
    /// Branches of the core that are hardly ever taken, and are in this run.
    pub rare: RareSites,
    /// Faults begin within this time.
    pub chaos: Span,
    /// Progress must be made within this time after the chaos.
    pub heal: Span,
    /// Sorted by time.
    pub faults: Vec<TimedFault>,
}

plan_line! {
    /// One node and its machine.
    pub struct NodePlan {
        /// Votes in the metadata group.
        pub voter: bool,
        pub disk: DiskSpeed,
        pub power: PowerMode,
        pub wall_offset_milliseconds: i64 as "wall" [CLOCK_MILLISECONDS],
        pub wall_drift_ppm: i64 as "drift" [CLOCK_PPM],
        pub monotonic_rate_ppm: i64 as "rate" [CLOCK_PPM],
        pub turns: TurnCost,
        /// It does not form the cluster: it starts at this time, and joins.
        pub joins: Option<Span>,
        /// If it is removed, it joins again with an empty disk so long after its process has ended.
        pub returns: Option<Span>,
    }
}

plan_line! {
    /// The simulated processor of a node.
    pub struct TurnCost {
        /// Never zero: turns could repeat for ever at one instant.
        pub turn: Span [Span::microseconds(1)..=TURN_MAX],
        pub input: Span [Span::ZERO..=TURN_MAX],
        /// Inputs of one turn: some turns take only a few, so that what is left must wait.
        pub inputs_max: u64 [1..=1_000_000],
    }
}

plan_line! {
    /// What all nodes are configured with.
    pub struct Configuration {
        pub wal_file_bytes: u64 [0..=FILE_BYTES_MAX],
        /// What all WAL files may take.
        pub wal_budget_bytes: u64 [0..=DISK_BYTES_MAX],
        /// A checkpoint is taken after this time if anything changed.
        pub checkpoint_interval: Span [Span::milliseconds(10)..=TIME_MAX],
        /// Applied batches that a checkpoint may carry instead of having them written to segments.
        pub checkpoint_tail_bytes: u64 [0..=Resources::REFERENCE.tail_bytes as u64]
            = Default(Resources::REFERENCE.checkpoint_tail_bytes()),
        pub segment_bytes: u64 [0..=SEGMENT_BYTES_MAX],
        /// How long preferred leaders wait until they lead again.
        pub preferred_leader_after: Span [Span::ZERO..=Span::seconds(PREFERRED_LEADER_AFTER_MAX.as_secs())]
            = Default(Span::seconds(2)),
        /// The memory that connections share for requests. `None`: the default.
        pub request_bytes: Option<usize> [2 << 20..=1 << 30],
        /// Partitions forget idempotent producers that are idle for so long. `None`: nobody is within a run.
        /// The lower limit is the longest time that a batch is in flight.
        pub producers_expire: Option<Span> [Span::seconds(30)..=TIME_MAX],
        /// The SDK and the coordinators keep their default timeouts and intervals. Short ones hide waits on dead connections.
        pub default_timeouts: bool = Implied(false),
        /// Consumer groups without members lose offsets that are so old. `None`: none is within a run.
        pub offsets_expire: Option<Span> [Span::seconds(1)..=TIME_MAX],
        /// Nodes have a cluster key: clients need a certificate or a login, and ACLs are enforced.
        pub security: bool = Implied(false),
        /// Nodes are in so many racks, in turn, and readers fetch from followers in theirs. 0: nobody has a rack.
        pub racks: usize = Implied(0),
    }
}

impl Configuration {
    pub fn rack_of(&self, node: usize) -> Option<String> {
        node.checked_rem(self.racks).map(|rack| format!("rack-{rack}"))
    }
}

plan_line! {
    /// One direction between two sites that has a delay of its own.
    #[derive(Copy)]
    pub struct SlowPath {
        pub way: (usize, usize),
        pub delay: Delay,
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkPlan {
    /// Between nodes, and between nodes and clients.
    pub quality: PathQuality,
    /// Paths that differ, one direction each; sites are nodes first, then clients.
    pub delays: Vec<SlowPath>,
    pub sockets: SocketLimits,
}

impl NetworkPlan {
    /// Whether two late messages in a row can make a healthy node count as down. Delays go on after the chaos.
    pub(crate) fn may_silence_nodes(&self) -> bool {
        let silence = kauri_core::limits::PEER_DOWN_AFTER - kauri_core::limits::PING_INTERVAL;
        let is_long = |delay: Delay| match delay {
            Delay::HeavyTail { most: late, .. } | Delay::Bimodal { slow: late, .. } => {
                2 * u128::from(late.0) >= silence.as_nanos()
            }
            Delay::Constant(_) | Delay::Exponential { .. } => false,
        };
        is_long(self.quality.delay) || self.delays.iter().any(|path| is_long(path.delay))
    }
}

plan_line! {
    pub struct TopicPlan {
        pub name: String,
        pub partitions: u32 [1..=PARTITIONS_MAX],
        pub replicas: u32 [1..=REPLICAS_MAX as u32],
        /// So many of them come with the topic, and the others are added to it.
        pub first: u32 [1..=partitions] = Implied(partitions),
    }
}

named_enum! {
    /// Which code a client runs.
    pub enum ClientKind {
        /// Kauri's SDK, with the newest versions of everything.
        Sdk = "sdk",
        /// The simulator's own, in versions drawn from all there are.
        Plain = "plain",
    }
}

impl Plan {
    pub fn sites(&self) -> usize {
        self.nodes.len() + self.clients()
    }

    pub fn clients(&self) -> usize {
        // One that creates the topics, and the operator.
        let administrators = 1 + usize::from(self.elastic.is_some());
        administrators + self.workload.lines().count()
    }

    /// Whether it is as large as what seeds draw: smaller ones were written or cut down by somebody, and prove what they are
    /// for.
    pub fn is_full(&self) -> bool {
        u64::from(self.partitions()) + 1 >= draw::GROUPS_MIN
            && self.workload.producers.len() >= 2
            && self.chaos >= draw::CHAOS
    }

    pub fn partitions(&self) -> u32 {
        self.workload.topics.iter().map(|topic| topic.partitions).sum()
    }

    pub fn quality(&self, from: usize, to: usize) -> PathQuality {
        let mut quality = self.network.quality.clone();
        if let Some(path) = self.network.delays.iter().find(|path| path.way == (from, to)) {
            quality.delay = path.delay;
        }
        quality
    }
}
