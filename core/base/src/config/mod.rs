//! The configuration of a node: its identity, its peers and its settings. table.rs declares each setting once.
//!
//! Invariant: a [`NodeConfig`] that passed [`NodeConfig::check`] needs no further check anywhere. Does not own where
//! the values come from (a file, the environment, a simulator), nor anything that replicas must agree on: that is
//! proposed to the group and becomes its state.

mod broker_keys;
mod kind;
mod listener;
mod setting;
mod table;

use std::{collections::BTreeSet, fmt, net::IpAddr, str::FromStr, time::Duration};

pub use self::{
    broker_keys::{BROKER_KEYS, BrokerKey},
    kind::{ConfigKind, DescribedType},
    listener::{Listener, SecurityProtocol, advertised_hash},
    setting::{Setting, Syntax, parse_size},
    table::{Key, NodeConfig},
};
use crate::{
    ids::NodeId,
    limits,
    resources::{Machine, Resources},
    security::Mode,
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
    /// Whether the node is a voter or a learner of the metadata group when the cluster forms.
    pub voter: bool,
}

/// How the controller handles an unbalanced cluster. Every mode drains leaving nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BalanceMode {
    /// Plan moves and start them.
    #[default]
    Auto,
    /// Plan moves without starting them.
    Suggest,
    Off,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be auto, suggest or off")]
pub struct BalanceModeError;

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
    #[error("a node has 1 to {max} listeners for clients, not {0}", max = limits::LISTENERS_MAX)]
    ListenerCount(usize),
    #[error("two listeners have the name {0}")]
    DuplicateListener(String),
    #[error("the name and the advertised host of listener {0} must have at most {max} bytes", max = limits::NODE_TEXT_BYTES_MAX)]
    ListenerText(String),
    #[error(
        "host is \"{0}\", which other machines would have too: give this machine a name of its own, or set `listen` if you meant an address"
    )]
    AmbiguousHost(String),
    #[error("{} must be {}, and {value} is not", key.name(), key.setting().expected())]
    OutOfRange { key: Key, value: String },
    #[error("the default replication factor is {factor}, but must lie between 1 and {max}")]
    ReplicationFactor { factor: i16, max: usize },
    #[error("wal_file_bytes must be a multiple of {block}, and {0} is not", block = limits::WAL_BLOCK_BYTES)]
    WalFileBytes(u64),
    #[error("wal_budget_bytes must hold {files} files of {file} bytes, and {budget} does not", files = limits::WAL_FILES_MIN)]
    WalBudgetBytes { budget: u64, file: u64 },
    #[error("the minimum session timeout of consumer groups, {min:?}, is above the maximum, {max:?}")]
    GroupSession { min: Duration, max: Duration },
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not HOST:PORT")]
pub struct EndpointError(pub String);

impl NodeConfig {
    pub const BUILD: &'static str = concat!("kauri ", env!("CARGO_PKG_VERSION"));
    /// The smallest WAL file size. It fits the largest snapshot and two full writes; a larger batch extends the file.
    pub const WAL_FILE_BYTES_MIN: u64 = 40 << 20;
    /// Kafka's lower bound is 1 MiB as well.
    pub const SEGMENT_BYTES_MIN: u64 = 1 << 20;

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

    /// The default replication factor: the configured one, or else 3, or the number of hosts if there are fewer.
    pub fn replication_factor(&self) -> i16 {
        self.default_replication_factor
            .unwrap_or(i16::try_from(self.cluster_hosts.clamp(1, 3)).expect("a value clamped to 1..=3 fits an i16"))
    }

    /// The advertised address of the first listener, which the node's own tools use.
    pub fn advertised(&self) -> &Endpoint {
        &self.listeners[0].advertised
    }

    /// The name and the advertised address of each listener, as the node registers them.
    pub fn advertised_listeners(&self) -> Vec<(String, Endpoint)> {
        self.listeners.iter().map(|listener| (listener.name.clone(), listener.advertised.clone())).collect()
    }

    /// The security protocol of each listener. `security` must be set already.
    pub fn protocols(&self) -> impl Iterator<Item = (&Listener, SecurityProtocol)> {
        self.listeners.iter().map(|listener| (listener, listener.protocol(self.security.is_some())))
    }

    /// Whether security is on and not in migration mode.
    pub fn requires_login(&self) -> bool {
        self.security.as_ref().is_some_and(|security| security.mode == Mode::On)
    }

    /// The growth of the WAL after which a checkpoint is due.
    pub fn checkpoint_after_bytes(&self) -> u64 {
        self.checkpoint_bytes.unwrap_or(self.wal_budget_bytes / 8)
    }

    /// Checks the relations between values that can change at run time.
    pub fn check_dynamic(&self) -> Result<(), ConfigError> {
        // A joining node does not know the size of the cluster when it starts.
        let max =
            if self.join.is_empty() { limits::REPLICAS_MAX.min(self.cluster_hosts) } else { limits::REPLICAS_MAX };
        let factor = self.replication_factor();
        if !usize::try_from(factor).is_ok_and(|factor| (1..=max).contains(&factor)) {
            return Err(ConfigError::ReplicationFactor { factor, max });
        }
        if self.group_session_min > self.group_session_max {
            return Err(ConfigError::GroupSession { min: self.group_session_min, max: self.group_session_max });
        }
        Ok(())
    }

    /// Validates the configuration and returns the first error.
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
        if !(1..=limits::LISTENERS_MAX).contains(&self.listeners.len()) {
            return Err(ConfigError::ListenerCount(self.listeners.len()));
        }
        let mut names = BTreeSet::new();
        for Listener { name, advertised, .. } in &self.listeners {
            if !names.insert(name) {
                return Err(ConfigError::DuplicateListener(name.clone()));
            }
            if name.len().max(advertised.host.len()) > limits::NODE_TEXT_BYTES_MAX {
                return Err(ConfigError::ListenerText(name.clone()));
            }
        }
        for key in Key::ALL {
            if let Some(value) = key.setting().value(self).filter(|value| key.setting().canonical(value).is_none()) {
                return Err(ConfigError::OutOfRange { key, value });
            }
        }
        // Nodes with one name count as one host, so such a mistake would lower the default replication factor.
        let is_ambiguous = |host: &&String| {
            host.starts_with("localhost")
                || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified())
        };
        if let Some(host) = self.host.as_ref().filter(is_ambiguous) {
            return Err(ConfigError::AmbiguousHost(host.clone()));
        }
        self.check_dynamic()?;
        if !self.wal_file_bytes.is_multiple_of(limits::WAL_BLOCK_BYTES as u64) {
            return Err(ConfigError::WalFileBytes(self.wal_file_bytes));
        }
        if self.wal_budget_bytes / limits::WAL_FILES_MIN < self.wal_file_bytes {
            return Err(ConfigError::WalBudgetBytes { budget: self.wal_budget_bytes, file: self.wal_file_bytes });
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

impl fmt::Display for BalanceMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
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
            // An IPv6 address without brackets is ambiguous.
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
    fn each_invalid_config_gets_its_own_error() {
        let check = |change: fn(&mut NodeConfig), message: &str| {
            let mut config = three();
            change(&mut config);
            assert_eq!(config.check().unwrap_err().to_string(), message);
        };
        check(|c| c.peers[2].node = NodeId(-3), "node ids start at 0, and -3 is below");
        check(|c| c.peers[2].node = NodeId(2), "node 2 is configured twice");
        check(|c| c.node = NodeId(4), "the list of nodes does not name this node, 4");
        check(|c| c.peers.iter_mut().for_each(|p| p.voter = false), "no node is a voter: at least one must be");
        check(
            |c| c.peers.extend([peer(4), peer(5), peer(6)]),
            "6 nodes are voters, but the metadata group has at most 5",
        );
        check(|c| c.default_partitions = 0, "default_partitions must be a whole number from 1 to 10000, and 0 is not");
        check(
            |c| c.default_replication_factor = Some(4),
            "the default replication factor is 4, but must lie between 1 and 3",
        );
        check(
            |c| c.wal_file_bytes = 4096,
            "wal_file_bytes must be a whole number of at least 41943040, and 4096 is not",
        );
        check(|c| c.wal_file_bytes += 1, "wal_file_bytes must be a multiple of 4096, and 67108865 is not");
        check(
            |c| c.wal_budget_bytes = 8 * c.wal_file_bytes - 1,
            "wal_budget_bytes must hold 8 files of 67108864 bytes, and 536870911 does not",
        );
        check(
            |c| c.producer_id_expiration = Duration::ZERO,
            "producer_id_expiration_ms must be a whole number from 1 to 2147483647, and 0 is not",
        );
        check(|c| c.segment_bytes = 5, "segment_bytes must be a whole number from 1048576 to 2147483647, and 5 is not");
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
