//! A run as data: topology, configuration, workload and every fault, drawn from a seed or read from a text.
//!
//! Invariant: a plan and its seed fully determine a run, and a plan round-trips through its text. Each fault is one
//! entry that both begins and ends it, so any entry can be removed on its own.

mod behaviour;
mod check;
mod clocks;
mod disaster;
mod disk_fault;
mod disk_fault_kinds;
pub(crate) mod draw;
#[cfg(test)]
mod edit_tests;
mod elastic;
mod examples;
mod fault;
mod focus;
mod format;
mod hosts;
pub(crate) mod limits;
pub(crate) mod line;
mod message;
mod rate;
mod role;
mod services;
pub mod shrink;
mod smaller;
mod template;
mod text;
mod tiering;
mod value;
mod write_once;

use kauri_core::{
    coverage::{RareSites, SmallLimits},
    limits::{PREFERRED_LEADER_AFTER_MAX, REPLICAS_MAX, SEGMENT_BYTES_MAX},
    resources::Resources,
    time::Timeouts,
};

use self::{
    limits::{CLOCK_MILLISECONDS, CLOCK_PPM, DISK_BYTES_MAX, FILE_BYTES_MAX, PARTITIONS_MAX, TIME_MAX, TURN_MAX},
    line::{named_enum, plan_line},
};
use crate::{
    failure::Failure,
    time::Span,
    workload::Workload,
    world::{
        disk::{PowerMode, queue::DiskSpeed},
        network::{Delay, PathQuality, SocketLimits},
    },
};

pub use behaviour::Behaviour;
pub use check::PlanError;
pub use disk_fault::{DiskFault, DiskRegion};
pub use disk_fault_kinds::{DiskBudget, DiskFaultKind, Swarm, UnknownKind};
pub use elastic::{Elastic, Operation, PartitionChoice};
pub use examples::EXAMPLES;
pub use fault::{Aim, CrashKind, Fault, Moment, StoreFault, TimedFault};
pub use focus::Focus;
pub use format::Format;
pub use line::{LineError, OutOfRange};
pub use message::{MessageAction, MessageKind};
pub use role::{ByRole, GroupName, Role};
pub use template::{Parameter, Template};

/// All inputs that determine a run. Nodes are named by their indexes in `nodes`; text counts them from 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub seed: u64,
    pub nodes: Vec<NodePlan>,
    pub configuration: Configuration,
    pub elastic: Option<Elastic>,
    pub network: NetworkPlan,
    pub workload: Workload,
    pub behaviour: Behaviour,
    pub checks: Checks,
    pub budget: DiskBudget,
    /// Rarely taken branches of the core that this run enables.
    pub rare: RareSites,
    /// Sizes in the core that are far below their real values in this run.
    pub small: SmallLimits,
    /// A plan with a focus ends as soon as the cluster rests.
    pub focus: Option<Focus>,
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
        pub voter: bool = Default(true),
        pub disk: DiskSpeed,
        pub power: PowerMode = Default(PowerMode::ALL[0]),
        pub wall_offset_milliseconds: i64 as "wall" [CLOCK_MILLISECONDS] = Default(0),
        pub wall_drift_ppm: i64 as "drift" [CLOCK_PPM] = Default(0),
        pub monotonic_rate_ppm: i64 as "rate" [CLOCK_PPM] = Default(0),
        pub turns: TurnCost,
        /// If set, the node is not in the initial cluster; it starts at this time and joins.
        pub joins: Option<Span>,
        /// If set, a removed node rejoins with an empty disk, this long after its process exits.
        pub returns: Option<Span>,
        /// The number of its host. Faults name nodes, so one that hits a whole host must list them all.
        pub host: Option<usize>,
    }
}

plan_line! {
    /// The simulated processor of a node.
    pub struct TurnCost {
        /// The base cost of an event loop turn. Never zero, or turns could repeat forever at one instant.
        pub turn: Span [Span::microseconds(1)..=TURN_MAX] = Default(Span::microseconds(10)),
        pub input: Span [Span::ZERO..=TURN_MAX] = Default(Span::microseconds(1)),
        /// The maximum inputs per turn. Some turns take only a few, so that the rest must wait.
        pub inputs_max: u64 [1..=1_000_000] = Default(1_000),
    }
}

plan_line! {
    /// The settings shared by all nodes.
    pub struct Configuration {
        pub wal_file_bytes: u64 [0..=FILE_BYTES_MAX] = Default(256 << 10),
        /// The limit on the total size of the WAL files.
        pub wal_budget_bytes: u64 [0..=DISK_BYTES_MAX] = Default(u64::saturating_mul(wal_file_bytes, 8)),
        /// A checkpoint is taken after this time if anything changed.
        pub checkpoint_interval: Span [Span::milliseconds(10)..=TIME_MAX] = Default(Span::seconds(10)),
        /// The bytes of applied batches that a checkpoint may store itself instead of flushing them to segments.
        pub checkpoint_tail_bytes: u64 [0..=Resources::REFERENCE.tail_bytes as u64]
            = Default(Resources::REFERENCE.checkpoint_tail_bytes()),
        pub segment_bytes: u64 [0..=SEGMENT_BYTES_MAX] = Default(1 << 20),
        /// The delay before a preferred leader takes its leadership back.
        pub preferred_leader_after: Span [Span::ZERO..=Span::seconds(PREFERRED_LEADER_AFTER_MAX.as_secs())]
            = Default(Span::seconds(2)),
        /// The memory that connections share for requests. `None`: the default.
        pub request_bytes: Option<usize> [2 << 20..=1 << 30],
        /// The idle time after which partitions expire a producer. `None`: no producer expires within a run. The lower
        /// limit is the longest time that a batch is in flight.
        pub producers_expire: Option<Span> [Span::seconds(30)..=TIME_MAX],
        /// Keeps the default SDK and coordinator timeouts and intervals. Short ones hide waits on dead connections.
        pub default_timeouts: bool = Implied(false),
        /// The offset retention of empty consumer groups. `None`: no offset expires within a run.
        pub offsets_expire: Option<Span> [Span::seconds(1)..=TIME_MAX],
        /// Nodes have a cluster key: clients need a certificate or a login, and ACLs are enforced.
        pub security: bool = Implied(false),
        /// The number of racks, assigned round-robin to nodes, or hosts; 0 for none. Consumers fetch from their own
        /// rack.
        pub racks: usize = Implied(0),
        /// During the chaos, nodes also get forged peer frames, which they must refuse.
        pub intruder: bool = Implied(false),
        /// The network and the disks are fast, and at most one node fails, so the check `calm` applies.
        pub calm: bool = Implied(false),
        /// Raft's election timeout. The interval of heartbeats is a fifth of it.
        pub election_timeout: Span [Span::milliseconds(500)..=Span::seconds(10)] = Implied(Self::ELECTION_TIMEOUT),
        /// The failure detector's timeout. It must exceed the interval of pings.
        pub peer_down_after: Span [Span::milliseconds(150)..=election_timeout] = Implied(Self::PEER_DOWN_AFTER),
    }
}

named_enum! {
    /// Which properties decide whether a run fails.
    pub enum Checks {
        All = "all",
        /// Only the history of the clients, and their progress after the chaos.
        Client = "client",
    }
}

impl Checks {
    /// Filters the result of a check that looks into nodes or disks.
    pub(crate) fn inside(self, result: Result<(), Failure>) -> Result<(), Failure> {
        if self == Self::All { result } else { Ok(()) }
    }
}

impl Configuration {
    const ELECTION_TIMEOUT: Span = Span(Timeouts::DEFAULT.election.as_nanos() as u64);
    const PEER_DOWN_AFTER: Span = Span(Timeouts::DEFAULT.peer_down.as_nanos() as u64);
}

plan_line! {
    /// A one-way path between two sites with its own delay.
    #[derive(Copy)]
    pub struct SlowPath {
        pub way: (usize, usize),
        pub delay: Delay,
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkPlan {
    /// The default quality of all paths.
    pub quality: PathQuality,
    /// One-way paths with their own delay. Sites are numbered nodes first, then clients.
    pub delays: Vec<SlowPath>,
    pub sockets: SocketLimits,
}

impl NetworkPlan {
    /// Whether two late messages in a row can make a healthy node count as down. Delays continue after the chaos.
    pub(crate) fn may_silence_nodes(&self, down_after: Span) -> bool {
        let silence = std::time::Duration::from_nanos(down_after.0) - kauri_core::limits::PING_INTERVAL;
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
        pub partitions: u32 [1..=PARTITIONS_MAX] = Default(3),
        pub replicas: u32 [1..=REPLICAS_MAX as u32] = Default(3),
        /// The number of partitions at creation. The rest are added later.
        pub first: u32 [1..=partitions] = Implied(partitions),
    }
}

named_enum! {
    /// Which code a client runs.
    pub enum ClientKind {
        /// Kauri's SDK, with the newest API versions.
        Sdk = "sdk",
        /// The simulator's own client, with randomly chosen API versions.
        Raw = "raw",
    }
}

impl Plan {
    pub fn sites(&self) -> usize {
        self.nodes.len() + self.clients()
    }

    pub fn clients(&self) -> usize {
        // The client that creates the topics, and the operator.
        let administrators = 1 + usize::from(self.elastic.is_some());
        administrators + self.workload.lines().count()
    }

    /// Whether the plan is as large as a generated one. Only such plans must pass the minimum-work check.
    pub fn is_full(&self) -> bool {
        self.focus.is_none()
            && u64::from(self.partitions()) + 1 >= draw::GROUPS_MIN
            && self.workload.producers.len() >= 2
            && self.chaos >= draw::CHAOS
    }

    /// The nodes that stay down beyond the chaos.
    pub(crate) fn staying_down(&self) -> Vec<usize> {
        let faults = self.faults.iter().filter(|timed| matches!(timed.fault, Fault::StaysDown { .. }));
        faults.flat_map(|timed| timed.fault.sites()).collect()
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
