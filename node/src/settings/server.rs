//! The settings of one server, read from its layers.

use std::{collections::BTreeMap, fmt, io, path::PathBuf, str::FromStr};

use kauri_core::{
    config::{ConfigError, Endpoint, Listener, NodeConfig, PeerConfig},
    ids::NodeId,
    resources::Machine,
};
use slog::Level;

use super::{
    Key,
    console::ConsoleSettings,
    layer::{Layer, Origin},
    listeners, literal,
    node_id::{self, NodeSetting},
    security::SecuritySettings,
};

/// What `kauri server` needs to start one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerSettings {
    pub config: NodeConfig,
    pub data_directory: PathBuf,
    /// The key that set the listeners for clients, to name in errors.
    pub listeners_key: Key,
    /// Where to listen for peers.
    pub peer_listen: Endpoint,
    /// Where to serve metrics and health checks.
    pub metrics_listen: Option<Endpoint>,
    pub console: ConsoleSettings,
    pub log_format: LogFormat,
    pub log_level: Level,
    /// `None` without a cluster key.
    pub security: Option<SecuritySettings>,
    /// The operator accepts that strangers may reach a node without a cluster key.
    pub insecure: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable lines.
    Human,
    /// One JSON object per line.
    Json,
}

/// An error in a configuration, as one sentence.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("--config: {path} cannot be read: {error}")]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("{origin}: {message}")]
    Syntax { origin: Origin, message: String },
    #[error("{origin}: there is no key \"{key}\"{}", did_you_mean(.nearest.as_deref()))]
    UnknownKey { origin: Origin, key: String, nearest: Option<String> },
    #[error("{origin}: {key} is not a [[nodes]] key: put it above the first [[nodes]]")]
    KeyBelowNodes { origin: Origin, key: String },
    #[error("{origin}: {key} must be {expected}, not {found}")]
    WrongType { origin: Origin, key: String, expected: &'static str, found: &'static str },
    #[error("{origin}: a node needs {key}")]
    NodeKeyMissing { origin: Origin, key: &'static str },
    #[error("{origin}: {key} must be {expected}, and \"{text}\" is not")]
    Value { origin: Origin, key: &'static str, expected: String, text: String },
    #[error("{origin}: {key} cannot be \"{text}\": {advice}")]
    NotLiteral { origin: Origin, key: &'static str, text: String, advice: &'static str },
    #[error("{key} is missing: set it in the configuration file, with {variable}, or with {flag}")]
    Missing { key: &'static str, variable: String, flag: String },
    #[error(
        "nodes is missing: set it in the configuration file, with KAURI_NODES, or with --nodes; a node for a cluster \
         that exists needs --join instead"
    )]
    NoCluster,
    #[error("node = \"auto\": [[nodes]] does not list this node's peer address {address}; add it there, or set join")]
    AutoWithoutJoin { address: Endpoint },
    #[error(
        "join: the nodes at {join} cannot reach this one at {own}; give --listen an address of this machine that they \
         reach, or set peer_listen and peer_advertised"
    )]
    JoinsFromLoopback { join: String, own: String },
    #[error(
        "advertised is missing: clients cannot connect to {listen}, so they must be told another address, \
         with advertised in the configuration file, KAURI_ADVERTISED, or --advertised"
    )]
    AdvertisedMissing { listen: Endpoint },
    #[error("{origin}: clients cannot connect to {endpoint}, so they cannot be told that address")]
    AdvertisedUnreachable { origin: Origin, endpoint: Endpoint },
    #[error("{origin}: {key}: {reason}")]
    Listeners { origin: Origin, key: &'static str, reason: String },
    #[error("{origin}: node {node} cannot be reached at {address}: port 0 is not valid")]
    PeerPort { origin: Origin, node: NodeId, address: String },
    #[error("{origin}: nodes {first} and {second} cannot both be at {address}")]
    DuplicatePeerAddress { origin: Origin, first: NodeId, second: NodeId, address: String },
    #[error("{first} {first_at} and {second} {second_at} are the same port: give each a port of its own")]
    OnePort { first: &'static str, first_at: Endpoint, second: &'static str, second_at: Endpoint },
    #[error("{origin}: {key} has no effect without {needs}: set that too, or remove it")]
    Needs { origin: Origin, key: &'static str, needs: &'static str },
    #[error("{key}: {reason}")]
    Unusable { key: &'static str, reason: String },
    #[error("{0}")]
    Config(#[from] ConfigError),
}

impl ServerSettings {
    /// The node of the first data directory.
    /// `layers` override each other in their order. `seed` is the source of the node's randomness.
    pub fn new(layers: impl IntoIterator<Item = Layer>, machine: Machine, seed: u64) -> Result<Self, SettingsError> {
        let mut layer = Layer::default();
        layers.into_iter().for_each(|upper| layer.overlay(upper));
        let values = Values(layer);

        let node = values.required(Key::Node, "a number from 0 to 2147483647, or auto")?;
        let mut peers: Vec<PeerConfig> = values.all(Key::Nodes, "ID=HOST:PORT or ID=HOST:PORT/learner")?;
        let join = values.all_with(Key::Join, DIALLED, dialled)?;
        if peers.is_empty() && join.is_empty() {
            return Err(SettingsError::NoCluster);
        }
        let directories: Vec<PathBuf> = values.all(Key::DataDirectory, "a path")?;
        let data_directory = directories.into_iter().next().ok_or_else(|| missing(Key::DataDirectory))?;
        let listeners = listeners::from_values(&values)?;
        let Listener { listen, advertised, .. } = listeners[0].clone();
        let node = match node {
            NodeSetting::Id(node) => node,
            NodeSetting::Auto => {
                let (_, address) = values.own_peer_endpoints(&listen, &advertised)?;
                match node_id::known_id(&data_directory, &address, &peers) {
                    Some(node) => node,
                    None if join.is_empty() => return Err(SettingsError::AutoWithoutJoin { address }),
                    None => node_id::derived_id(&address),
                }
            }
        };
        let peer_listen = values.resolve_own_peer(node, &mut peers, &listen, &advertised)?;

        let mut config = NodeConfig::new(node, peers, advertised, seed);
        config.listeners = listeners;
        config.join = join.iter().map(Endpoint::to_string).collect();
        config.directory = data_directory.display().to_string();
        config.fit_to(machine);
        for key in Key::ALL.into_iter().filter(|key| key.setting().has_field()) {
            if let Some(value) = values.checked::<String>(key)? {
                key.setting().store(&mut config, &value);
            }
        }
        config.check()?;
        values.check_addresses(&config.peers)?;
        let metrics_listen = values.optional(Key::MetricsListen, ENDPOINT)?;
        let listeners_key = if values.has(Key::Listeners) { Key::Listeners } else { Key::Listen };
        let clients = config.listeners.iter().map(|listener| (listeners_key, Some(&listener.listen)));
        let others = [(Key::PeerListen, Some(&peer_listen)), (Key::MetricsListen, metrics_listen.as_ref())];
        check_listeners(clients.chain(others))?;

        Ok(Self {
            security: SecuritySettings::from_values(&values, &config.listeners)?,
            insecure: values.checked(Key::Insecure)? == Some(true),
            config,
            data_directory,
            listeners_key,
            peer_listen,
            metrics_listen,
            console: ConsoleSettings::from_values(&values)?,
            log_format: values.required(Key::LogFormat, LogFormat::NAMES)?,
            log_level: values.required::<LogLevel>(Key::LogLevel, LogLevel::NAMES)?.0,
        })
    }
}

pub(super) const ENDPOINT: &str = "HOST:PORT";
const DIALLED: &str = "a HOST:PORT that can be connected to";
/// A joining node's default peer port is its client port plus this offset.
const PEER_PORT_OFFSET: u16 = 100;

pub(super) struct Values(pub(super) Layer);

impl Values {
    pub(super) fn all<T: Parse>(&self, key: Key, expected: &str) -> Result<Vec<T>, SettingsError> {
        self.all_with(key, expected, T::parse)
    }

    pub(super) fn has(&self, key: Key) -> bool {
        self.0.values.contains_key(&key)
    }

    /// An optional value with a custom parser.
    pub(super) fn with<T>(
        &self,
        key: Key,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, SettingsError> {
        Ok(self.all_with(key, expected, parse)?.pop())
    }

    pub(super) fn all_with<T>(
        &self,
        key: Key,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, SettingsError> {
        let values = self.0.values.get(&key).map_or(&[][..], Vec::as_slice);
        let parse = |(text, origin): &(String, Origin)| {
            if let Some(advice) = literal::syntax_hint(key, text) {
                return Err(SettingsError::NotLiteral {
                    origin: origin.clone(),
                    key: key.name(),
                    text: text.clone(),
                    advice,
                });
            }
            parse(text).ok_or_else(|| SettingsError::Value {
                origin: origin.clone(),
                key: key.name(),
                expected: expected.to_owned(),
                text: text.clone(),
            })
        };
        values.iter().map(parse).collect()
    }

    /// The origin of a key's value. Panics if the key is not set.
    pub(super) fn origin(&self, key: Key) -> Origin {
        let (_, origin) = self.0.values[&key].last().expect("a key that is set has a value");
        origin.clone()
    }

    /// Returns where the node listens for peers. A node that joins and is not among `peers` is added, as a learner.
    fn resolve_own_peer(
        &self,
        node: NodeId,
        peers: &mut Vec<PeerConfig>,
        listen: &Endpoint,
        advertised: &Endpoint,
    ) -> Result<Endpoint, SettingsError> {
        let peer_listen: Option<Endpoint> = self.optional(Key::PeerListen, ENDPOINT)?;
        let configured = self.with(Key::PeerAdvertised, DIALLED, dialled)?;
        if let Some(own) = peers.iter().find(|peer| peer.node == node) {
            if configured.is_some_and(|configured| configured.to_string() != own.address) {
                let reason =
                    format!("nodes says that node {node} is at {}: make them equal, or remove one", own.address);
                return Err(SettingsError::Unusable { key: Key::PeerAdvertised.name(), reason });
            }
            // A node usually listens where its peers dial it.
            return Ok(peer_listen.unwrap_or_else(|| own.address.parse().expect("peer addresses were validated")));
        }
        if !self.has(Key::Join) {
            return Err(ConfigError::SelfMissing(node).into());
        }
        let (peer_listen, address) = self.own_peer_endpoints(listen, advertised)?;
        peers.push(PeerConfig { node, address: address.to_string(), voter: false });
        Ok(peer_listen)
    }

    /// Returns where the node listens for peers and where they dial it, without regard to `nodes`.
    fn own_peer_endpoints(
        &self,
        listen: &Endpoint,
        advertised: &Endpoint,
    ) -> Result<(Endpoint, Endpoint), SettingsError> {
        let peer_listen: Option<Endpoint> = self.optional(Key::PeerListen, ENDPOINT)?;
        let configured = self.with(Key::PeerAdvertised, DIALLED, dialled)?;
        let from_client_address = || {
            let port = listen.port.checked_add(PEER_PORT_OFFSET).filter(|_| listen.port != 0)?;
            Some(Endpoint { host: listen.host.clone(), port })
        };
        let peer_listen = peer_listen.or_else(|| configured.clone()).or_else(from_client_address);
        let peer_listen = peer_listen.ok_or_else(|| missing(Key::PeerListen))?;
        let host = if is_wildcard(&peer_listen) { &advertised.host } else { &peer_listen.host };
        let address = configured.unwrap_or_else(|| Endpoint { host: host.clone(), port: peer_listen.port });
        if !can_be_dialled(&address) {
            return Err(missing(Key::PeerAdvertised));
        }
        Ok((peer_listen, address))
    }

    /// Checks that every node has a distinct peer address with a valid port.
    fn check_addresses(&self, peers: &[PeerConfig]) -> Result<(), SettingsError> {
        let mut nodes_by_address: BTreeMap<&str, NodeId> = BTreeMap::new();
        // `peers` is in the order of the values of `nodes`.
        for (peer, (_, origin)) in peers.iter().zip(self.0.values.get(&Key::Nodes).into_iter().flatten()) {
            let (node, address, origin) = (peer.node, peer.address.clone(), origin.clone());
            let endpoint: Endpoint = address.parse().expect("peer addresses were validated");
            if endpoint.port == 0 {
                return Err(SettingsError::PeerPort { origin, node, address });
            }
            if let Some(first) = nodes_by_address.insert(&peer.address, node) {
                return Err(SettingsError::DuplicatePeerAddress { origin, first, second: node, address });
            }
        }
        Ok(())
    }

    pub(super) fn optional<T: Parse>(&self, key: Key, expected: &str) -> Result<Option<T>, SettingsError> {
        Ok(self.all(key, expected)?.pop())
    }

    /// The value, or else the default from the settings table.
    pub(super) fn required<T: Parse>(&self, key: Key, expected: &str) -> Result<T, SettingsError> {
        let default = || T::parse(&key.setting().default_value()?);
        self.optional(key, expected)?.or_else(default).ok_or_else(|| missing(key))
    }

    /// An optional value, checked against its range in the settings table.
    pub(super) fn checked<T: Parse>(&self, key: Key) -> Result<Option<T>, SettingsError> {
        self.with(key, &key.setting().expected(), |text| T::parse(&key.setting().canonical(text)?))
    }
}

pub(super) trait Parse: Sized {
    fn parse(text: &str) -> Option<Self>;
}

macro_rules! parse_from_str {
    ($($type:ty),*) => {$(
        impl Parse for $type {
            fn parse(text: &str) -> Option<Self> {
                Self::from_str(text).ok()
            }
        }
    )*};
}

parse_from_str!(bool, u64, Endpoint, LogFormat, LogLevel);

impl Parse for String {
    fn parse(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| text.to_owned())
    }
}

impl Parse for PathBuf {
    fn parse(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| Self::from(text))
    }
}

impl Parse for PeerConfig {
    fn parse(text: &str) -> Option<Self> {
        let (id, address) = text.split_once('=')?;
        let (address, voter) = match address.strip_suffix("/learner") {
            Some(address) => (address, false),
            None => (address, true),
        };
        let endpoint = Endpoint::parse(address)?;
        Some(Self { node: NodeId(id.parse().ok()?), address: endpoint.to_string(), voter })
    }
}

/// A text is not one of the names that are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be {0}")]
pub struct UnknownName(&'static str);

/// How severe a record must be to be logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLevel(pub Level);

impl LogFormat {
    const NAMES: &str = "human or json";
}

impl FromStr for LogFormat {
    type Err = UnknownName;

    fn from_str(text: &str) -> Result<Self, UnknownName> {
        match text {
            "human" => Ok(Self::Human),
            "json" => Ok(Self::Json),
            _ => Err(UnknownName(Self::NAMES)),
        }
    }
}

impl LogLevel {
    const NAMES: &str = "error, warning, info or debug";
}

impl FromStr for LogLevel {
    type Err = UnknownName;

    fn from_str(text: &str) -> Result<Self, UnknownName> {
        match text {
            "error" => Ok(Self(Level::Error)),
            "warning" => Ok(Self(Level::Warning)),
            "info" => Ok(Self(Level::Info)),
            "debug" => Ok(Self(Level::Debug)),
            _ => Err(UnknownName(Self::NAMES)),
        }
    }
}

fn missing(key: Key) -> SettingsError {
    SettingsError::Missing { key: key.name(), variable: key.variable(), flag: key.flag() }
}

/// False for port 0 and wildcard addresses, which are only valid for listening.
pub fn can_be_dialled(endpoint: &Endpoint) -> bool {
    endpoint.port != 0 && !is_wildcard(endpoint)
}

fn dialled(text: &str) -> Option<Endpoint> {
    Endpoint::parse(text).filter(can_be_dialled)
}

fn is_wildcard(endpoint: &Endpoint) -> bool {
    matches!(endpoint.host.as_str(), "0.0.0.0" | "::" | "[::]" | "*")
}

/// Checks that no two listeners use the same port.
fn check_listeners<'a>(listeners: impl Iterator<Item = (Key, Option<&'a Endpoint>)>) -> Result<(), SettingsError> {
    let listeners: Vec<(&'static str, &Endpoint)> =
        listeners.filter_map(|(key, endpoint)| Some((key.name(), endpoint?))).collect();
    for (position, (second, second_at)) in listeners.iter().enumerate() {
        if let Some((first, first_at)) = listeners[..position].iter().find(|(_, first_at)| collide(first_at, second_at))
        {
            let (first_at, second_at) = ((*first_at).clone(), (*second_at).clone());
            return Err(SettingsError::OnePort { first, first_at, second, second_at });
        }
    }
    Ok(())
}

pub(super) fn collide(first: &Endpoint, second: &Endpoint) -> bool {
    // Port 0 picks a different free port each time.
    first.port != 0
        && first.port == second.port
        && (first.host == second.host || is_wildcard(first) || is_wildcard(second))
}

/// The end of an error message that suggests a name. Empty without one.
pub fn did_you_mean(nearest: Option<&str>) -> impl fmt::Display {
    nearest.map_or_else(String::new, |nearest| format!("; did you mean {nearest}?"))
}
