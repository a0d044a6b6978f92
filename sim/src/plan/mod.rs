//! A run as data: topology, configuration, workload and every fault, drawn from a seed or read from a text.
//!
//! Invariant: a plan and its seed decide a run completely, and the text of a plan read back is the same plan. Each fault
//! is one entry that both begins and ends it, so that an entry can be removed and the rest still makes sense.

mod check;
mod clocks;
mod disaster;
mod disk_fault;
mod draw;
#[cfg(test)]
mod edit_tests;
mod elastic;
mod fields;
mod limits;
mod media;
pub mod shrink;
mod smaller;
mod text;
mod transactions;

use kauri_core::marks::RareSites;

use crate::{
    rng::Chance,
    time::Span,
    world::{
        disk::{PowerMode, queue::DiskSpeed},
        network::{Delay, PathQuality, SocketLimits},
    },
};

pub use disk_fault::{DiskFault, Place};
pub use elastic::{Elastic, Operation, PartitionChoice};
pub use fields::LineError;
pub use limits::OutOfRange;
pub use media::{DiskBudget, MediaKind, Swarm, UnknownKind};
pub use text::PlanError;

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

/// One node and its machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePlan {
    /// Votes in the metadata group.
    pub voter: bool,
    /// It does not form the cluster: it starts at this time, and joins.
    pub joins: Option<Span>,
    /// If it is removed, it joins again with an empty disk so long after its process has ended.
    pub returns: Option<Span>,
    pub disk: DiskSpeed,
    pub power: PowerMode,
    pub wall_offset_milliseconds: i64,
    pub wall_drift_ppm: i64,
    pub monotonic_rate_ppm: i64,
    pub turns: TurnCost,
}

/// The simulated processor of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnCost {
    pub turn: Span,
    pub input: Span,
    /// Inputs of one turn: some turns take only a few, so that what is left must wait.
    pub inputs_max: u64,
}

/// What all nodes are configured with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// The memory that connections share for requests. `None`: the default.
    pub request_bytes: Option<usize>,
    pub wal_file_bytes: u64,
    /// What all WAL files may take.
    pub wal_budget_bytes: u64,
    /// A checkpoint is taken after this time if anything changed.
    pub checkpoint_interval: Span,
    /// Applied batches that a checkpoint may carry instead of having them written to segments.
    pub checkpoint_tail_bytes: u64,
    pub segment_bytes: u64,
    /// How long preferred leaders wait until they lead again.
    pub preferred_leader_after: Span,
    /// Partitions forget idempotent producers that are idle for so long. `None`: nobody is within a run.
    pub producers_expire: Option<Span>,
    /// Consumer groups without members lose offsets that are so old. `None`: none is within a run.
    pub offsets_expire: Option<Span>,
    /// Nodes have a cluster key: clients need a certificate or a login, and ACLs are enforced.
    pub security: bool,
    /// Nodes are in so many racks, in turn, and readers fetch from followers in theirs. 0: nobody has a rack.
    pub racks: usize,
    /// The SDK and the coordinators keep their default timeouts and intervals. Short ones hide waits on dead connections.
    pub default_timeouts: bool,
}

impl Configuration {
    pub fn rack_of(&self, node: usize) -> Option<String> {
        node.checked_rem(self.racks).map(|rack| format!("rack-{rack}"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkPlan {
    /// Between nodes, and between nodes and clients.
    pub quality: PathQuality,
    /// Paths that differ, one direction each; sites are nodes first, then clients.
    pub delays: Vec<(usize, usize, Delay)>,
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
        is_long(self.quality.delay) || self.delays.iter().any(|(_, _, delay)| is_long(*delay))
    }
}

/// What clients do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    pub topics: Vec<TopicPlan>,
    pub producers: Vec<ProducerPlan>,
    pub consumers: Vec<ConsumerPlan>,
    /// Clients that ask where partitions end, and for records by their time.
    pub probes: Vec<ProbePlan>,
    /// Clients that create, use and delete topics of their own.
    pub keepers: Vec<KeeperPlan>,
    /// Clients that have the oldest records of topics of their own deleted.
    pub trimmers: Vec<TrimmerPlan>,
    /// Clients that keep values by their keys in compacted topics of their own.
    pub updaters: Vec<UpdaterPlan>,
    /// Clients that share the partitions as a group, one for each kind of client, and commit up to where they have come.
    pub members: Vec<MemberPlan>,
    /// Clients that keep their places in groups of their own, without being members.
    pub committers: Vec<CommitterPlan>,
    /// Producers that conclude from responses what real client libraries do, and whose topics change while they write.
    pub pipelined: Vec<PipelinedPlan>,
    /// Clients that write to topics of their own in transactions, and read them as read_committed consumers.
    pub transactors: Vec<TransactorPlan>,
    /// Clients that break the protocol.
    pub hostiles: Vec<HostilePlan>,
    /// The client that changes users, ACLs and quotas, and checks that nodes enforce them.
    pub auditor: Option<AuditorPlan>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicPlan {
    pub name: String,
    pub partitions: u32,
    /// So many of them come with the topic, and the others are added to it.
    pub first: u32,
    pub replicas: u32,
}

/// Which code a client runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientKind {
    /// Kauri's SDK, with the newest versions of everything.
    Sdk,
    /// The simulator's own, in versions drawn from all there are.
    Plain,
}

/// An idempotent producer with acks=all that writes to all partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerPlan {
    pub client: ClientKind,
    /// Between two times on average.
    pub pause: Span,
    /// So many at once; sometimes more.
    pub records: u64,
    pub value_bytes: usize,
}

/// Reads all partitions from the beginning and goes on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerPlan {
    pub client: ClientKind,
    pub fetch_bytes_max: u32,
    /// A plain one stays in the rack that the node with this number has, or would have.
    pub beside: Option<usize>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeeperPlan {
    /// Between two topics on average.
    pub pause: Span,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrimmerPlan {
    /// Between two requests on average.
    pub pause: Span,
    pub value_bytes: u64,
    /// The topic has a size beyond which its oldest records go by themselves.
    pub keeps_little: bool,
    pub dated: Dated,
}

/// Which time records bear, in a topic that keeps them for a year.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dated {
    /// None, and the topic keeps them whatever they bear.
    #[default]
    Never,
    /// The true one: they stay, unless most clocks are years ahead.
    Now,
    /// Two years ago: they go, once most clocks are right.
    Formerly,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdaterPlan {
    /// Between two requests on average.
    pub pause: Span,
    pub keys: u64,
    pub value_bytes: u64,
    /// That a key was deleted stays in the log for as long as the run lasts.
    pub remembers_deleted: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberPlan {
    pub client: ClientKind,
    /// Between two requests on average, or how long it works on some of the records.
    pub pause: Span,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitterPlan {
    /// Between two requests on average.
    pub pause: Span,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactorPlan {
    /// A plain one also crashes, times out and sends late requests. The SDK runs two copy loops in one consumer group.
    pub client: ClientKind,
    /// Between two requests, or two input records, on average.
    pub pause: Span,
}

/// A client library whose conclusions a client of the simulator draws.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientLibrary {
    Librdkafka,
    Java,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PipelinedPlan {
    pub library: ClientLibrary,
    /// Between two bursts of batches on average.
    pub pause: Span,
    /// Between two changes of its topics on average.
    pub changes: Span,
    pub value_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostilePlan {
    /// Between two attacks on average.
    pub pause: Span,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditorPlan {
    /// Between two changes, and between two requests of one connection, on average.
    pub pause: Span,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePlan {
    pub pause: Span,
}

/// A fault and when it begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedFault {
    pub at: Span,
    pub fault: Fault,
}

/// How a process ends against its will.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CrashKind {
    /// kill -9: the page cache survives.
    Process,
    /// The machine loses power, as its disk's mode says.
    Power,
}

/// A moment around an operation of the disk, at which a crash is worth aiming.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Moment {
    /// A write to a WAL file is done, and its sync is not.
    WalWritten,
    /// The sync of a WAL file is done, and the core does not know yet.
    WalSynced,
    /// As [`Moment::WalWritten`], of a write that records a new term or vote.
    VoteWritten,
    /// As [`Moment::WalSynced`], of a write that records a new term or vote.
    VoteSynced,
    /// Any other operation that changes the disk is done.
    OtherDone,
    /// Whichever operation that changes the disk is done.
    AnyDone,
    /// Whichever operation that changes the disk is under way: some of it may be done.
    AnyBegun,
}

/// One fault with its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Some nodes crash at once and start again after `down`.
    Crash {
        nodes: Vec<usize>,
        kind: CrashKind,
        down: Span,
    },
    /// A node crashes at the `count`-th such moment of its disk from now on, if that comes `within` a time.
    Aimed {
        node: usize,
        moment: Moment,
        count: u32,
        kind: CrashKind,
        down: Span,
        within: Span,
    },
    /// A node is asked to stop, and starts again `down` after it did.
    Shutdown {
        node: usize,
        down: Span,
    },
    /// A process does nothing for a while.
    Pause {
        node: usize,
        lasting: Span,
    },
    /// A processor takes `factor` times as long.
    SlowNode {
        node: usize,
        factor: u64,
        lasting: Span,
    },
    SlowDisk {
        node: usize,
        factor: u64,
        lasting: Span,
    },
    DiskStall {
        node: usize,
        lasting: Span,
    },
    /// Something else is wrong with a disk.
    Disk {
        node: usize,
        fault: DiskFault,
    },
    /// Nothing passes in these directions.
    Cut {
        ways: Vec<(usize, usize)>,
        lasting: Span,
    },
    /// Everything waits in these directions, and comes out in this order, one after the other.
    Clog {
        ways: Vec<(usize, usize)>,
        lasting: Span,
    },
    /// More segments are lost in these directions.
    Loss {
        ways: Vec<(usize, usize)>,
        loss: Chance,
        lasting: Span,
    },
    /// All connections between two sites are reset.
    Reset {
        a: usize,
        b: usize,
    },
    /// Some nodes are started anew with a build that cannot apply the records with this number, and at the end with one
    /// that can.
    Poison {
        nodes: Vec<usize>,
        number: u32,
        lasting: Span,
    },
    /// All nodes lose their power at once, and the disks of all but these are gone for good. `kauri recover` goes on with
    /// what is left, and the others start with empty disks.
    Disaster {
        left: Vec<usize>,
    },
    /// The disks of `copied` are copied in this order, `apart` from each other. As much later all nodes lose their power, and the
    /// copies replace the disks. The nodes start in the order of `started`, each `late` after the one before.
    Restore {
        copied: Vec<usize>,
        apart: Span,
        started: Vec<usize>,
        late: Span,
    },
    /// A wall clock jumps.
    ClockJump {
        node: usize,
        milliseconds: i64,
    },
    /// A file system reports so many free bytes at most, as if something else filled it. Writes still succeed.
    LowDisk {
        node: usize,
        free: u64,
        lasting: Span,
    },
    /// The operator of an elastic cluster sends a request.
    Operator(Operation),
}

impl Fault {
    /// From when it begins to when all of it is over.
    pub fn lasting(&self) -> Span {
        match self {
            Self::Crash { down, .. } | Self::Shutdown { down, .. } => *down,
            Self::Aimed { down, within, .. } => *down + *within,
            Self::Pause { lasting, .. }
            | Self::SlowNode { lasting, .. }
            | Self::SlowDisk { lasting, .. }
            | Self::DiskStall { lasting, .. }
            | Self::Cut { lasting, .. }
            | Self::Clog { lasting, .. }
            | Self::Loss { lasting, .. }
            | Self::LowDisk { lasting, .. }
            | Self::Poison { lasting, .. } => *lasting,
            Self::Operator(operation) => operation.lasting().unwrap_or_default(),
            Self::Disk { fault, .. } => fault.lasting(),
            Self::Disaster { .. } | Self::Reset { .. } | Self::ClockJump { .. } => Span::ZERO,
            Self::Restore { copied, apart, started, late } => {
                *apart * copied.len() as u64 + crate::fault::restore::DOWN + *late * started.len() as u64
            }
        }
    }

    /// Whether acknowledged records may be gone afterwards. A plan has at most one such fault.
    pub(crate) fn loses_records(&self) -> bool {
        matches!(self, Self::Disaster { .. } | Self::Restore { .. })
    }
}

impl Plan {
    pub fn sites(&self) -> usize {
        self.nodes.len() + self.clients()
    }

    pub fn clients(&self) -> usize {
        let Workload {
            topics: _,
            producers,
            consumers,
            probes,
            keepers,
            trimmers,
            updaters,
            members,
            committers,
            pipelined,
            transactors,
            hostiles,
            auditor,
        } = &self.workload;
        let with_records = producers.len() + consumers.len() + probes.len();
        let with_topics = keepers.len() + trimmers.len() + updaters.len() + transactors.len();
        let intruders = hostiles.len() + usize::from(auditor.is_some());
        // One that creates the topics, and the operator.
        let administrators = 1 + usize::from(self.elastic.is_some());
        administrators + with_records + with_topics + members.len() + committers.len() + pipelined.len() + intruders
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
        if let Some((_, _, delay)) = self.network.delays.iter().find(|(a, b, _)| (*a, *b) == (from, to)) {
            quality.delay = *delay;
        }
        quality
    }
}
