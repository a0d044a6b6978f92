//! What a node is told at its start: who it is, who its peers are, and the few values an operator may choose.
//!
//! Invariant: a [`NodeConfig`] that passed [`NodeConfig::check`] needs no further check anywhere. Does not own where
//! the values come from (a file, the environment, a simulator), nor anything that replicas must agree on: that is
//! proposed to the group and becomes its state.

use std::{collections::BTreeSet, fmt, num::NonZeroU32, str::FromStr, time::Duration};

use bytes::Bytes;

use crate::{
    ids::{FeatureLevel, NodeId},
    limits,
    resources::{Machine, Resources},
    security::{Mode, SecurityConfig},
};

/// A host and a port, as clients and peers dial it. An IPv6 address is kept without its brackets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    pub host: String,
    pub port: u16,
}

/// One node named in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    pub node: NodeId,
    /// `host:port` of its listener for peers. May change from one start to the next.
    pub address: String,
    /// Whether it votes in the metadata group when the cluster forms; the others learn.
    pub voter: bool,
}

/// What the controller does about an uneven cluster. In every mode it empties the nodes that leave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BalanceMode {
    /// It plans moves and starts them.
    #[default]
    Auto,
    /// It plans moves, and starts none.
    Suggest,
    Off,
}

/// Why a text is not a [`BalanceMode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be auto, suggest or off")]
pub struct BalanceModeError;

/// The configuration of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    pub node: NodeId,
    /// The nodes that form the cluster, this one included. Later the metadata names the nodes, and an address here only
    /// overrides the registered one.
    pub peers: Vec<PeerConfig>,
    /// Peer addresses (`host:port`) of nodes of a cluster that exists. A node that has any never forms a cluster, and needs
    /// only itself in `peers`.
    pub join: Vec<String>,
    /// An empty node waits this long before it forms a cluster. The cluster that it formed alone may have grown, and dials it.
    pub formation_delay: Duration,
    /// The nodes of the cluster that do not leave. It is the number of `peers` until the metadata is known.
    pub cluster_nodes: usize,
    /// The controller's value counts.
    pub balance: BalanceMode,
    /// The controller replaces the replicas of a node that is down for this long. After a third of it, it cancels its own
    /// moves to the node and gives its vote in the metadata group to another node.
    pub replace_down_after: Duration,
    /// The controller measures traffic for this long before it moves partitions for it.
    pub traffic_window: Duration,
    /// Bytes per second up to which a node of the default capacity is never overloaded.
    pub traffic_floor: u64,
    /// The traffic that this node can carry, relative to other nodes. `None`: [`limits::DEFAULT_CAPACITY`].
    pub capacity: Option<NonZeroU32>,
    /// The node behaves as a build that knows no higher level.
    pub newest_level: FeatureLevel,
    /// Bytes per second that this node fetches for all moves together (Kafka's follower.replication.throttled.rate).
    pub move_bytes_per_second: Option<u64>,
    /// The most that this node sends for all moves together.
    pub move_serving_bytes_per_second: Option<u64>,
    /// Where clients are told to connect to.
    pub advertised: Endpoint,
    /// Kafka's broker.rack.
    pub rack: Option<String>,
    /// What clients are told of where the data lie; nothing else depends on it.
    pub directory: String,
    /// The source of every random stream of this start. Drivers draw it from the system, simulators choose it.
    pub seed: u64,
    /// The limits that depend on the machine.
    pub resources: Resources,
    /// Connections that clients of one address may have (Kafka's max.connections.per.ip).
    pub connections_per_address: NonZeroU32,
    /// Kafka's auto.create.topics.enable.
    pub auto_create_topics: bool,
    /// Kafka's num.partitions.
    pub default_partitions: i32,
    /// Kafka's default.replication.factor; see [`NodeConfig::replication_factor`].
    pub default_replication_factor: Option<i16>,
    /// Kafka's offsets.topic.num.partitions and transaction.state.log.num.partitions, when those topics are created.
    pub coordinator_partitions: i32,
    /// Kafka's group.initial.rebalance.delay.ms.
    pub group_initial_delay: Duration,
    /// Kafka's group.max.size. At least 1.
    pub group_members_max: u32,
    /// Kafka's group.min.session.timeout.ms and group.max.session.timeout.ms.
    pub group_session_min: Duration,
    pub group_session_max: Duration,
    /// Kafka's offsets.retention.minutes: offsets of a group that has no members go after this time.
    pub offsets_retention: Duration,
    /// How often coordinators look for what is no longer needed (Kafka's offsets.retention.check.interval.ms).
    pub offsets_retention_check: Duration,
    /// How often leaders look for records that topics no longer keep (Kafka's log.retention.check.interval.ms).
    pub retention_check: Duration,
    /// Kafka's producer.id.expiration.ms: partitions forget idempotent producers that wrote nothing for this time.
    pub producer_id_expiration: Duration,
    /// How often leaders look for such producers (Kafka's producer.id.expiration.check.interval.ms).
    pub producer_id_expiration_check: Duration,
    /// Kafka's transaction.max.timeout.ms.
    pub transaction_max_timeout: Duration,
    /// How often leaders look for what is to be compacted (Kafka's log.cleaner.backoff.ms).
    pub compaction_check: Duration,
    /// The most that all passes together read and write.
    pub compaction_bytes_per_second: Option<u64>,
    /// How long the preferred leader of a partition must have been able to lead until it does again.
    pub preferred_leader_after: Duration,
    /// Size of one WAL file.
    pub wal_file_bytes: u64,
    /// What all WAL files may take. At least [`limits::WAL_FILES_MIN`] files.
    pub wal_budget_bytes: u64,
    /// How much the WAL grows until a checkpoint is taken; `None`: an eighth of its budget.
    pub checkpoint_bytes: Option<u64>,
    /// A checkpoint is taken after this time if anything changed.
    pub checkpoint_interval: Duration,
    /// Applied batches that a checkpoint may carry because they are not in segments yet: with more, the largest are
    /// written to segments first.
    pub checkpoint_tail_bytes: u64,
    /// Kafka's log.segment.bytes: the size at which a segment is finished.
    pub segment_bytes: u64,
    /// How fast files are read to find damage; zero: not at all.
    pub scrub_bytes_per_second: u64,
    /// Time between two rounds of that.
    pub scrub_interval: Duration,
    /// `None`: nobody is asked to log in, and everybody may do everything.
    pub security: Option<SecurityConfig>,
    /// Names this build. An entry that a build could not apply is tried again by a build of another name.
    pub build: String,
    /// This build panics when it applies a command that holds these bytes. Set by simulations and tests only: they show
    /// what becomes of the replica then.
    pub poison: Option<Bytes>,
}

/// Why a configuration is refused. Each is a sentence an operator can act on; they name the thing, and whoever read
/// the configuration adds where it came from.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("node ids start at 0, and {0} is below")]
    NegativeNode(NodeId),
    #[error("node {0} is configured twice")]
    DuplicateNode(NodeId),
    #[error("the list of nodes does not name this node, {0}")]
    SelfMissing(NodeId),
    #[error("no node is a voter: at least one must be")]
    NoVoter,
    #[error("{0} nodes are voters, but the metadata group has at most {max}", max = limits::METADATA_VOTERS_MAX)]
    TooManyVoters(usize),
    #[error("the default number of partitions is {0}, but must lie between 1 and {max}", max = limits::TOPIC_PARTITIONS_MAX)]
    Partitions(i32),
    #[error("the default replication factor is {factor}, but must lie between 1 and {max}")]
    ReplicationFactor { factor: i16, max: usize },
    #[error(
        "a WAL file of {0} bytes is too small or not a multiple of {block}: use a multiple of at least {min}",
        block = limits::WAL_BLOCK_BYTES,
        min = NodeConfig::WAL_FILE_BYTES_MIN
    )]
    WalFileBytes(u64),
    #[error("a WAL budget of {budget} bytes is too small: {files} files of {file} bytes are the least", files = limits::WAL_FILES_MIN)]
    WalBudgetBytes { budget: u64, file: u64 },
    #[error("groups of 0 members are none: use at least 1")]
    GroupMembers,
    #[error("offsets cannot be kept for no time at all: use at least one minute")]
    OffsetsRetention,
    #[error("partitions cannot be looked at without a pause: use an interval of at least 1 ms")]
    RetentionCheck,
    #[error("producers cannot be forgotten as soon as they pause: use an expiration of at least 1 ms")]
    ProducerIdExpiration,
    #[error("sessions of members cannot last at least {min:?} and at most {max:?}")]
    GroupSession { min: Duration, max: Duration },
    #[error("a segment of {0} bytes is out of range: use {min} to {max}", min = NodeConfig::SEGMENT_BYTES_MIN, max = NodeConfig::SEGMENT_BYTES_MAX)]
    SegmentBytes(u64),
}

/// Why a text is not an [`Endpoint`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not HOST:PORT")]
pub struct EndpointError(pub String);

impl NodeConfig {
    /// The name of the one listener for clients.
    pub const LISTENER: &'static str = "PLAINTEXT";
    /// What this build calls itself.
    pub const BUILD: &'static str = concat!("kauri ", env!("CARGO_PKG_VERSION"));
    /// All of them, because thousands of clients may share the address of a proxy.
    pub const CONNECTIONS_PER_ADDRESS: NonZeroU32 = NonZeroU32::new(i32::MAX as u32).expect("it is not zero");
    /// Holds the largest snapshot and two full writes. A batch that is larger than a file extends it.
    pub const WAL_FILE_BYTES_MIN: u64 = 40 << 20;
    /// Kafka's lower bound is 1 MiB as well.
    pub const SEGMENT_BYTES_MIN: u64 = 1 << 20;
    /// Positions within a segment are 32 bits wide and signed in Kafka's tools.
    pub const SEGMENT_BYTES_MAX: u64 = i32::MAX as u64;

    /// The defaults for a node among `peers`.
    pub fn new(node: NodeId, peers: Vec<PeerConfig>, advertised: Endpoint, seed: u64) -> Self {
        Self {
            node,
            cluster_nodes: peers.len(),
            peers,
            join: Vec::new(),
            formation_delay: Duration::ZERO,
            balance: BalanceMode::Auto,
            replace_down_after: limits::REPLACE_DOWN_AFTER,
            traffic_window: limits::TRAFFIC_WINDOW,
            traffic_floor: limits::TRAFFIC_FLOOR,
            capacity: None,
            newest_level: FeatureLevel::NEWEST,
            move_bytes_per_second: None,
            move_serving_bytes_per_second: None,
            advertised,
            rack: None,
            directory: String::new(),
            seed,
            resources: Resources::REFERENCE,
            connections_per_address: Self::CONNECTIONS_PER_ADDRESS,
            auto_create_topics: true,
            default_partitions: 1,
            default_replication_factor: None,
            coordinator_partitions: 50,
            group_initial_delay: Duration::from_secs(3),
            group_members_max: i32::MAX.unsigned_abs(),
            group_session_min: limits::GROUP_SESSION_MIN,
            group_session_max: limits::GROUP_SESSION_MAX,
            offsets_retention: limits::OFFSETS_RETENTION,
            offsets_retention_check: limits::OFFSETS_RETENTION_CHECK,
            retention_check: limits::RETENTION_CHECK,
            transaction_max_timeout: limits::TRANSACTION_MAX_TIMEOUT,
            producer_id_expiration: limits::PRODUCER_ID_EXPIRATION,
            producer_id_expiration_check: limits::PRODUCER_ID_EXPIRATION_CHECK,
            compaction_check: limits::COMPACTION_CHECK,
            compaction_bytes_per_second: None,
            preferred_leader_after: limits::PREFERRED_LEADER_AFTER,
            wal_file_bytes: limits::WAL_FILE_BYTES,
            wal_budget_bytes: limits::WAL_BUDGET_BYTES,
            checkpoint_bytes: None,
            checkpoint_interval: limits::CHECKPOINT_INTERVAL,
            checkpoint_tail_bytes: Resources::REFERENCE.checkpoint_tail_bytes(),
            segment_bytes: limits::SEGMENT_BYTES_DEFAULT,
            scrub_bytes_per_second: limits::SCRUB_BYTES_PER_SECOND,
            scrub_interval: limits::SCRUB_INTERVAL,
            build: Self::BUILD.to_owned(),
            poison: None,
            security: None,
        }
    }

    /// Sets every default that depends on the machine.
    pub fn fit_to(&mut self, machine: Machine) {
        self.resources = Resources::of(machine);
        self.checkpoint_tail_bytes = self.resources.checkpoint_tail_bytes();
        self.scrub_bytes_per_second = self.resources.background_bytes_per_second / 2;
    }

    /// Sets Kafka's max.connections, as far as the file limit allows.
    pub fn limit_connections(&mut self, connections: usize) {
        self.resources.connections = connections.min(Resources::connections_max(self.resources.machine));
    }

    /// Of a topic whose creator names none: the configured one, or else 3, or fewer while the cluster has fewer nodes.
    pub fn replication_factor(&self) -> i16 {
        self.default_replication_factor.unwrap_or(i16::try_from(self.cluster_nodes.clamp(1, 3)).expect("at most 3"))
    }

    /// Whether security is on, and not only rehearsed.
    pub fn requires_login(&self) -> bool {
        self.security.as_ref().is_some_and(|security| security.mode == Mode::On)
    }

    /// The growth of the WAL after which a checkpoint is due.
    pub fn checkpoint_after_bytes(&self) -> u64 {
        self.checkpoint_bytes.unwrap_or(self.wal_budget_bytes / 8)
    }

    /// Checks the values that can change at run time.
    pub fn check_dynamic(&self) -> Result<(), ConfigError> {
        if !(1..=limits::TOPIC_PARTITIONS_MAX).contains(&self.default_partitions) {
            return Err(ConfigError::Partitions(self.default_partitions));
        }
        // A node that joins does not know at its start how many there are.
        let max =
            if self.join.is_empty() { limits::REPLICAS_MAX.min(self.cluster_nodes) } else { limits::REPLICAS_MAX };
        let factor = self.replication_factor();
        if !usize::try_from(factor).is_ok_and(|factor| (1..=max).contains(&factor)) {
            return Err(ConfigError::ReplicationFactor { factor, max });
        }
        if self.group_members_max == 0 {
            return Err(ConfigError::GroupMembers);
        }
        if self.offsets_retention.is_zero() {
            return Err(ConfigError::OffsetsRetention);
        }
        if self.retention_check.is_zero() || self.compaction_check.is_zero() {
            return Err(ConfigError::RetentionCheck);
        }
        if self.producer_id_expiration.is_zero() {
            return Err(ConfigError::ProducerIdExpiration);
        }
        if self.group_session_min > self.group_session_max {
            return Err(ConfigError::GroupSession { min: self.group_session_min, max: self.group_session_max });
        }
        Ok(())
    }

    /// The first thing wrong with this configuration, if anything is.
    pub fn check(&self) -> Result<(), ConfigError> {
        let mut nodes = BTreeSet::new();
        for peer in &self.peers {
            if peer.node.0 < 0 {
                return Err(ConfigError::NegativeNode(peer.node));
            }
            if !nodes.insert(peer.node) {
                return Err(ConfigError::DuplicateNode(peer.node));
            }
        }
        if !nodes.contains(&self.node) {
            return Err(ConfigError::SelfMissing(self.node));
        }
        match self.peers.iter().filter(|peer| peer.voter).count() {
            0 if self.join.is_empty() => return Err(ConfigError::NoVoter),
            voters if voters > limits::METADATA_VOTERS_MAX => return Err(ConfigError::TooManyVoters(voters)),
            _ => {}
        }
        self.check_dynamic()?;
        if self.wal_file_bytes < Self::WAL_FILE_BYTES_MIN
            || !self.wal_file_bytes.is_multiple_of(limits::WAL_BLOCK_BYTES as u64)
        {
            return Err(ConfigError::WalFileBytes(self.wal_file_bytes));
        }
        if self.wal_budget_bytes / limits::WAL_FILES_MIN < self.wal_file_bytes {
            return Err(ConfigError::WalBudgetBytes { budget: self.wal_budget_bytes, file: self.wal_file_bytes });
        }
        if !(Self::SEGMENT_BYTES_MIN..=Self::SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            return Err(ConfigError::SegmentBytes(self.segment_bytes));
        }
        Ok(())
    }
}

impl BalanceMode {
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Suggest => "suggest",
            Self::Off => "off",
        }
    }
}

impl FromStr for BalanceMode {
    type Err = BalanceModeError;

    fn from_str(text: &str) -> Result<Self, BalanceModeError> {
        [Self::Auto, Self::Suggest, Self::Off].into_iter().find(|mode| mode.name() == text).ok_or(BalanceModeError)
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let error = || EndpointError(text.to_owned());
        let (host, port) = text.rsplit_once(':').ok_or_else(error)?;
        let port = port.parse().map_err(|_| error())?;
        let host = match host.strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']').ok_or_else(error)?,
            // More than one colon without brackets: where the address ends is a guess, and guesses are refused.
            None if host.contains([':', ']']) => return Err(error()),
            None => host,
        };
        if host.is_empty() {
            return Err(error());
        }
        Ok(Self { host: host.to_owned(), port })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

const _: () = assert!(
    (limits::WAL_FILES_MIN - limits::WAL_RESERVED_FILES) * NodeConfig::WAL_FILE_BYTES_MIN
        >= 2 * limits::BATCH_BYTES_MAX as u64,
    "checkpoints free half of the smallest WAL, and then a follower has room for the largest batch"
);
const _: () = assert!(NodeConfig::WAL_FILE_BYTES_MIN > limits::WAL_WRITE_BYTES_MAX as u64 * 2);

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(node: i32) -> PeerConfig {
        PeerConfig { node: NodeId(node), address: format!("127.0.0.1:{}", 9192 + node), voter: true }
    }

    fn three() -> NodeConfig {
        NodeConfig::new(NodeId(1), vec![peer(1), peer(2), peer(3)], "localhost:9092".parse().unwrap(), 7)
    }

    #[test]
    fn the_defaults_are_accepted() {
        assert_eq!(three().check(), Ok(()));
        assert_eq!(three().replication_factor(), 3);
        let alone = NodeConfig::new(NodeId(0), vec![peer(0)], "localhost:9092".parse().unwrap(), 7);
        assert_eq!(alone.check(), Ok(()));
        assert_eq!(alone.replication_factor(), 1);
    }

    #[test]
    fn each_mistake_is_named() {
        let check = |change: fn(&mut NodeConfig), sentence: &str| {
            let mut config = three();
            change(&mut config);
            assert_eq!(config.check().unwrap_err().to_string(), sentence);
        };
        check(|c| c.peers[2].node = NodeId(-3), "node ids start at 0, and -3 is below");
        check(|c| c.peers[2].node = NodeId(2), "node 2 is configured twice");
        check(|c| c.node = NodeId(4), "the list of nodes does not name this node, 4");
        check(|c| c.peers.iter_mut().for_each(|p| p.voter = false), "no node is a voter: at least one must be");
        check(
            |c| c.peers.extend([peer(4), peer(5), peer(6)]),
            "6 nodes are voters, but the metadata group has at most 5",
        );
        check(|c| c.default_partitions = 0, "the default number of partitions is 0, but must lie between 1 and 10000");
        check(
            |c| c.default_replication_factor = Some(4),
            "the default replication factor is 4, but must lie between 1 and 3",
        );
        check(
            |c| c.wal_file_bytes = 4096,
            "a WAL file of 4096 bytes is too small or not a multiple of 4096: use a multiple of at least 41943040",
        );
        check(
            |c| c.wal_budget_bytes = 8 * c.wal_file_bytes - 1,
            "a WAL budget of 536870911 bytes is too small: 8 files of 67108864 bytes are the least",
        );
        check(
            |c| c.producer_id_expiration = Duration::ZERO,
            "producers cannot be forgotten as soon as they pause: use an expiration of at least 1 ms",
        );
        check(|c| c.segment_bytes = 5, "a segment of 5 bytes is out of range: use 1048576 to 2147483647");
    }

    #[test]
    fn an_endpoint_is_a_host_and_a_port() {
        let ok = |text: &str, host: &str, port| {
            assert_eq!(text.parse(), Ok(Endpoint { host: host.to_owned(), port }));
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), text);
        };
        ok("localhost:9092", "localhost", 9092);
        ok("10.0.0.1:1", "10.0.0.1", 1);
        ok("[::1]:9092", "::1", 9092);
        for text in ["", "localhost", ":9092", "localhost:", "localhost:65536", "::1:9092", "[::1:9092", "[]:1"] {
            assert_eq!(text.parse::<Endpoint>(), Err(EndpointError(text.to_owned())), "{text}");
        }
    }
}
