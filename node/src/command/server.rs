//! `kauri server`: one node of a cluster.

use std::{
    net::{IpAddr, ToSocketAddrs},
    path::PathBuf,
};

use clap::Args;
use kauri_core::{
    config::{Endpoint, NodeConfig},
    security::Mode,
};
use slog::{Logger, info, o, warn};

use super::{
    failure::Failure,
    running::{self, Running},
    say,
};
use crate::{
    driver::{Core, DataDirectory, NodeSetup, share_of_machine},
    logging::Log,
    settings::{Key, Layer, ServerSettings, SettingsError},
};

/// Runs one node of a cluster until it is asked to stop
#[derive(Debug, Args)]
#[command(after_help = "Every flag can also be set in the file (--data-dir as data_dir) or in the environment \
                        (KAURI_DATA_DIR); flags override the environment, which overrides the file.\n\n\
                        Examples:\n  \
                        kauri server --config /etc/kauri.toml\n  \
                        kauri server --config /etc/kauri.toml --check-config\n  \
                        kauri server --node 1 --nodes 1=127.0.0.1:9192 --data-dir /var/lib/kauri\n  \
                        kauri server --node 4 --data-dir /var/lib/kauri --listen four:9092 --join one:9192 --cluster-key cluster.key")]
pub(super) struct Server {
    /// The configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Only check the configuration and print a summary
    #[arg(long)]
    check_config: bool,
    /// The id of this node, or auto: the id in its data directory or in --nodes, or else one made from its peer address
    #[arg(long, value_name = "ID")]
    node: Option<String>,
    /// Where this node keeps its data
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// The nodes that form a new cluster and where their peers reach them, with /learner behind those that do not vote
    #[arg(long, value_name = "ID=HOST:PORT,...")]
    nodes: Option<String>,
    /// Peer addresses of nodes of a cluster that exists; one that answers is enough. This node joins that cluster
    #[arg(long, value_name = "HOST:PORT,...")]
    join: Option<String>,
    /// Where to listen for clients [default: 127.0.0.1:9092]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Where to listen for peers [default: this node's address in --nodes, or --peer-advertised, or 100 ports above --listen]
    #[arg(long, value_name = "HOST:PORT")]
    peer_listen: Option<String>,
    /// Where peers reach a node that joins [default: that of --peer-listen, with the host of --advertised for 0.0.0.0]
    #[arg(long, value_name = "HOST:PORT")]
    peer_advertised: Option<String>,
    /// The address advertised to clients [default: that of --listen]
    #[arg(long, value_name = "HOST:PORT")]
    advertised: Option<String>,
    /// Where to serve /metrics, /healthz and /readyz by HTTP [default: nowhere]
    #[arg(long, value_name = "HOST:PORT")]
    metrics_listen: Option<String>,
    /// Memory of this node, such as 4GiB; its budgets derive from it [default: a quarter of the machine's, at most half of the container's]
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// Connections of clients [default: one for each 64 KiB of memory, within the file limit]
    #[arg(long, value_name = "N")]
    max_connections: Option<String>,
    /// Fetch sessions [default: as many as connections by default, at least 1000]
    #[arg(long, value_name = "N")]
    max_incremental_fetch_session_cache_slots: Option<String>,
    /// Memory that connections share for requests [default: an eighth of the memory, at least 128MiB]
    #[arg(long, value_name = "SIZE")]
    queued_max_request_bytes: Option<String>,
    /// Threads for the sockets of clients [default: half of the cores, 2 to 8]
    #[arg(long, value_name = "N")]
    num_network_threads: Option<String>,
    /// Threads for disk operations [default: the cores, 4 to 32]
    #[arg(long, value_name = "N")]
    num_io_threads: Option<String>,
    /// Connections that clients of one address may have [default: all]
    #[arg(long, value_name = "N")]
    max_connections_per_address: Option<String>,
    /// The rack of this node
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
    /// auto: the controller moves replicas to even out the cluster; suggest: it only plans; off [default: auto]
    #[arg(long, value_name = "MODE")]
    balance: Option<String>,
    /// How long a node may be down before other nodes get its replicas [default: 1800000]
    #[arg(long, value_name = "MS")]
    replace_down_after_ms: Option<String>,
    /// The traffic that this node can carry, relative to other nodes [default: 100]
    #[arg(long, value_name = "N")]
    capacity: Option<String>,
    /// How long traffic is measured before partitions move for it [default: 600000]
    #[arg(long, value_name = "MS")]
    traffic_window_ms: Option<String>,
    /// No partition moves to relieve a node with less traffic [default: 10485760]
    #[arg(long, value_name = "BYTES")]
    traffic_floor_bytes_per_second: Option<String>,
    /// The highest feature level to offer; 2 is artificial, to rehearse an upgrade on a test cluster [default: 1]
    #[arg(long, value_name = "LEVEL")]
    newest_feature_level: Option<String>,
    /// The most that this node fetches for all moves together [default: it adapts to the disk]
    #[arg(long, value_name = "BYTES")]
    move_bytes_per_second: Option<String>,
    /// Whether topics are created when clients first use them [default: true]
    #[arg(long, value_name = "BOOL")]
    auto_create_topics: Option<String>,
    /// Partitions of topics created without a number [default: 1]
    #[arg(long, value_name = "N")]
    default_partitions: Option<String>,
    /// Replicas of topics created without a number [default: 3, or fewer with fewer nodes]
    #[arg(long, value_name = "N")]
    default_replication_factor: Option<String>,
    /// Size of one file of the write-ahead log [default: 67108864]
    #[arg(long, value_name = "BYTES")]
    wal_file_bytes: Option<String>,
    /// Maximum total size of the write-ahead log [default: 4294967296]
    #[arg(long, value_name = "BYTES")]
    wal_budget_bytes: Option<String>,
    /// Size of one file of a partition's log [default: 1073741824]
    #[arg(long, value_name = "BYTES")]
    segment_bytes: Option<String>,
    /// How fast files are read to find damage; 0: not at all [default: 8388608]
    #[arg(long, value_name = "BYTES")]
    scrub_bytes_per_second: Option<String>,
    /// Members that a consumer group may have [default: 2147483647]
    #[arg(long, value_name = "N")]
    group_max_size: Option<String>,
    /// How long a new consumer group waits for more members [default: 3000]
    #[arg(long, value_name = "MS")]
    group_initial_rebalance_delay_ms: Option<String>,
    /// The shortest session that a member of a group may ask for [default: 6000]
    #[arg(long, value_name = "MS")]
    group_min_session_timeout_ms: Option<String>,
    /// The longest session that a member of a group may ask for [default: 1800000]
    #[arg(long, value_name = "MS")]
    group_max_session_timeout_ms: Option<String>,
    /// How long the offsets of a group without members are kept [default: 10080]
    #[arg(long, value_name = "MINUTES")]
    offsets_retention_minutes: Option<String>,
    /// How often retention checks for records to delete [default: 300000]
    #[arg(long, value_name = "MS")]
    retention_check_interval_ms: Option<String>,
    /// How long partitions remember idempotent producers that write nothing [default: 86400000]
    #[arg(long, value_name = "MS")]
    producer_id_expiration_ms: Option<String>,
    /// The longest transaction.timeout.ms that a producer may have [default: 900000]
    #[arg(long, value_name = "MS")]
    transaction_max_timeout_ms: Option<String>,
    /// How often compaction checks for work [default: 15000]
    #[arg(long, value_name = "MS")]
    compaction_check_interval_ms: Option<String>,
    /// human or json [default: human]
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    /// error, warning, info or debug [default: info]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// The file that switches TLS, logins and access rules on; see `kauri key new`
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    cluster_key: Option<String>,
    /// on, or migrate: serve plaintext and clients without a login too, and log what on would refuse [default: on]
    #[arg(long, value_name = "MODE", help_heading = "Security")]
    security: Option<String>,
    /// Listen beyond loopback without a cluster key [default: false]
    #[arg(long, value_name = "BOOL", help_heading = "Security")]
    insecure: Option<String>,
    /// Certificate chains for clients (PEM); the first is the default [default: signed with the cluster key]
    #[arg(long, value_name = "FILE,...", help_heading = "Security")]
    certificate: Option<String>,
    /// Their private keys (PEM)
    #[arg(long, value_name = "FILE,...", help_heading = "Security")]
    certificate_key: Option<String>,
    /// Names beside the advertised one for the certificate that the cluster key signs
    #[arg(long, value_name = "HOST,...", help_heading = "Security")]
    certificate_names: Option<String>,
    /// The authorities whose client certificates are a login (PEM)
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    client_ca: Option<String>,
    /// off, accept or require [default: accept with --client-ca]
    #[arg(long, value_name = "MODE", help_heading = "Security")]
    client_certificate: Option<String>,
    /// Kafka's ssl.principal.mapping.rules [default: DEFAULT]
    #[arg(long, value_name = "RULES", help_heading = "Security")]
    principal_mapping_rules: Option<String>,
    /// Users that no access rule applies to, beside those of `kauri user add --super`
    #[arg(long, value_name = "User:NAME;...", help_heading = "Security")]
    super_users: Option<String>,
    /// Every user may do everything to a resource that has no access rule [default: false]
    #[arg(long, value_name = "BOOL", help_heading = "Security")]
    allow_without_acl: Option<String>,
    /// How long a SASL login lasts; at least 60000 [default: 3600000]
    #[arg(long, value_name = "MS", help_heading = "Security")]
    reauthenticate_after_ms: Option<String>,
    /// The keys of the OAuth provider
    #[arg(long, value_name = "URL|FILE", help_heading = "Security")]
    oauth_jwks: Option<String>,
    /// What the claim iss of every token must be
    #[arg(long, value_name = "ISSUER", help_heading = "Security")]
    oauth_issuer: Option<String>,
    /// What the claim aud of every token must name
    #[arg(long, value_name = "AUDIENCE", help_heading = "Security")]
    oauth_audience: Option<String>,
    /// Append logins, refusals and administrative commands to this file, as JSON lines
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    audit_log: Option<String>,
    /// Add the reads and writes that were allowed [default: false]
    #[arg(long, value_name = "BOOL", help_heading = "Security")]
    audit_all: Option<String>,
}

impl Server {
    pub(super) fn run<C: Core>(
        self,
        new_core: impl FnOnce(NodeConfig, Logger) -> C + Send + 'static,
    ) -> Result<(), Failure> {
        let check_only = self.check_config;
        let mut settings = self.settings()?;
        let security = settings.security.as_ref().map(|security| security.load(&mut settings.config)).transpose()?;
        refuse_open_listeners(&settings)?;
        refuse_joining_from_loopback(&settings.config)?;
        delay_formation_if_alone(&mut settings.config);
        if check_only {
            DataDirectory::check(&settings.data_directory)?;
            return say(&summary(&settings));
        }
        let ServerSettings {
            config,
            data_directory,
            listen,
            peer_listen,
            metrics_listen,
            log_format,
            log_level,
            security: files,
            insecure,
        } = settings;
        let data_directory = DataDirectory::open(&data_directory)?;
        let client_listener = running::listen("--listen", &listen)?;
        let peer_listener = running::listen("--peer-listen", &peer_listen)?;
        let metrics_listener = metrics_listen.map(|listen| running::listen("--metrics-listen", &listen)).transpose()?;

        let mut log = Log::to_standard_error(log_format, log_level).map_err(Failure::System)?;
        if let Some(path) = files.and_then(|files| files.audit_log) {
            log = log.with_audit(&path).map_err(|error| Failure::Write { path, error })?;
        }
        let logger = log.logger.new(o!("broker" => config.node.0));
        info!(logger, "starting"; "version" => super::version(), "clients" => %listen, "peers" => %peer_listen,
            "data_dir" => %data_directory.path().display());
        let machine = config.resources.machine;
        info!(logger, "limits derive from the machine"; "memory_mib" => machine.memory_bytes >> 20, "cores" => machine.cores,
            "open_files" => machine.open_files, "max_connections" => config.resources.connections);
        match config.security.as_ref().map(|security| security.mode) {
            None if insecure => warn!(logger, "security is off: whoever reaches a port may do everything"),
            Some(Mode::Migrate) => {
                warn!(logger, "security is rehearsed: whoever reaches a port may still do everything");
            }
            None | Some(Mode::On) => {}
        }
        let mut running = Running::new(logger.clone());
        let name = format!("node-{}", config.node);
        let logger_of_node = logger.clone();
        let setup = NodeSetup {
            name,
            data_directory,
            client_listener,
            peer_listener,
            metrics_listener,
            security,
            resources: config.resources,
            logger: logger_of_node,
        };
        running.start(config, setup, new_core)?;
        let result = running.run(
            |_| {
                info!(logger, "serving");
                Ok(())
            },
            |_| {
                info!(
                    logger,
                    "not serving yet: this node and a majority of the voters must reach each other at their peer \
                     addresses, and a new cluster needs all nodes"
                );
            },
        );
        log.flush();
        result
    }

    fn settings(self) -> Result<ServerSettings, Failure> {
        let file = match &self.config {
            Some(path) => Layer::from_file(path)?,
            None => Layer::default(),
        };
        // Variables that are no text cannot be ours.
        let variables = std::env::vars_os();
        let variables =
            variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let environment = Layer::from_environment(variables)?;
        Ok(ServerSettings::new([file, environment, self.flags()], share_of_machine(1), running::seed()?)?)
    }

    fn flags(self) -> Layer {
        Layer::default()
            .with_flag(Key::Node, self.node)
            .with_flag(Key::DataDirectory, self.data_dir)
            .with_flag(Key::Nodes, self.nodes)
            .with_flag(Key::Join, self.join)
            .with_flag(Key::PeerAdvertised, self.peer_advertised)
            .with_flag(Key::Balance, self.balance)
            .with_flag(Key::ReplaceDownAfter, self.replace_down_after_ms)
            .with_flag(Key::Capacity, self.capacity)
            .with_flag(Key::TrafficWindow, self.traffic_window_ms)
            .with_flag(Key::TrafficFloor, self.traffic_floor_bytes_per_second)
            .with_flag(Key::NewestFeatureLevel, self.newest_feature_level)
            .with_flag(Key::MoveBytesPerSecond, self.move_bytes_per_second)
            .with_flag(Key::Listen, self.listen)
            .with_flag(Key::PeerListen, self.peer_listen)
            .with_flag(Key::Advertised, self.advertised)
            .with_flag(Key::MetricsListen, self.metrics_listen)
            .with_flag(Key::Memory, self.memory)
            .with_flag(Key::MaxConnections, self.max_connections)
            .with_flag(Key::FetchSessions, self.max_incremental_fetch_session_cache_slots)
            .with_flag(Key::QueuedMaxRequestBytes, self.queued_max_request_bytes)
            .with_flag(Key::NetworkThreads, self.num_network_threads)
            .with_flag(Key::IoThreads, self.num_io_threads)
            .with_flag(Key::MaxConnectionsPerAddress, self.max_connections_per_address)
            .with_flag(Key::Rack, self.rack)
            .with_flag(Key::AutoCreateTopics, self.auto_create_topics)
            .with_flag(Key::DefaultPartitions, self.default_partitions)
            .with_flag(Key::DefaultReplicationFactor, self.default_replication_factor)
            .with_flag(Key::WalFileBytes, self.wal_file_bytes)
            .with_flag(Key::WalBudgetBytes, self.wal_budget_bytes)
            .with_flag(Key::SegmentBytes, self.segment_bytes)
            .with_flag(Key::ScrubBytesPerSecond, self.scrub_bytes_per_second)
            .with_flag(Key::GroupMaxSize, self.group_max_size)
            .with_flag(Key::GroupInitialRebalanceDelay, self.group_initial_rebalance_delay_ms)
            .with_flag(Key::GroupMinSessionTimeout, self.group_min_session_timeout_ms)
            .with_flag(Key::GroupMaxSessionTimeout, self.group_max_session_timeout_ms)
            .with_flag(Key::OffsetsRetention, self.offsets_retention_minutes)
            .with_flag(Key::RetentionCheckInterval, self.retention_check_interval_ms)
            .with_flag(Key::ProducerIdExpiration, self.producer_id_expiration_ms)
            .with_flag(Key::TransactionMaxTimeout, self.transaction_max_timeout_ms)
            .with_flag(Key::CompactionCheckInterval, self.compaction_check_interval_ms)
            .with_flag(Key::LogFormat, self.log_format)
            .with_flag(Key::LogLevel, self.log_level)
            .with_flag(Key::ClusterKey, self.cluster_key)
            .with_flag(Key::Security, self.security)
            .with_flag(Key::Insecure, self.insecure)
            .with_flag(Key::Certificate, self.certificate)
            .with_flag(Key::CertificateKey, self.certificate_key)
            .with_flag(Key::CertificateNames, self.certificate_names)
            .with_flag(Key::ClientCa, self.client_ca)
            .with_flag(Key::ClientCertificate, self.client_certificate)
            .with_flag(Key::PrincipalMappingRules, self.principal_mapping_rules)
            .with_flag(Key::SuperUsers, self.super_users)
            .with_flag(Key::AllowWithoutAcl, self.allow_without_acl)
            .with_flag(Key::ReauthenticateAfter, self.reauthenticate_after_ms)
            .with_flag(Key::OAuthJwks, self.oauth_jwks)
            .with_flag(Key::OAuthIssuer, self.oauth_issuer)
            .with_flag(Key::OAuthAudience, self.oauth_audience)
            .with_flag(Key::AuditLog, self.audit_log)
            .with_flag(Key::AuditAll, self.audit_all)
    }
}

/// Without a cluster key, whoever reaches the peer port can replace a node, and whoever reaches the client port can delete
/// every topic.
fn refuse_open_listeners(settings: &ServerSettings) -> Result<(), Failure> {
    if settings.security.is_some() || settings.insecure {
        return Ok(());
    }
    let listeners = [(Key::Listen, settings.listen.clone()), (Key::PeerListen, settings.peer_listen.clone())];
    let mut endpoints = listeners.into_iter().chain(join_addresses(&settings.config).map(|it| (Key::Join, it)));
    match endpoints.find(|(_, endpoint)| is_beyond_loopback(endpoint)) {
        Some((key, endpoint)) => Err(Failure::Insecure { key: key.name(), endpoint }),
        None => Ok(()),
    }
}

/// Only a node that other machines can reach may have formed a cluster that has grown since.
fn delay_formation_if_alone(config: &mut NodeConfig) {
    if let [own] = &config.peers[..]
        && is_beyond_loopback(&own.address.parse().expect("addresses of nodes were parsed"))
    {
        config.formation_delay = kauri_core::limits::FORMATION_DELAY;
    }
}

/// The cluster would get a member that no other node reaches.
fn refuse_joining_from_loopback(config: &NodeConfig) -> Result<(), SettingsError> {
    let own =
        &config.peers.iter().find(|peer| peer.node == config.node).expect("the configuration was checked").address;
    let Endpoint { host, .. } = own.parse().expect("addresses of nodes were parsed");
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    if is_loopback && !config.join.is_empty() && join_addresses(config).all(|it| is_beyond_loopback(&it)) {
        return Err(SettingsError::JoinsFromLoopback { join: config.join.join(","), own: own.clone() });
    }
    Ok(())
}

fn join_addresses(config: &NodeConfig) -> impl Iterator<Item = Endpoint> {
    config.join.iter().map(|address| address.parse().expect("addresses to join were parsed"))
}

/// A name without an address is not: it fails when the node listens or dials.
fn is_beyond_loopback(endpoint: &Endpoint) -> bool {
    let mut addresses = (endpoint.host.as_str(), endpoint.port).to_socket_addrs().into_iter().flatten();
    addresses.any(|address| !address.ip().is_loopback())
}

fn summary(settings: &ServerSettings) -> String {
    let voters = settings.config.peers.iter().filter(|peer| peer.voter).count();
    let cluster = match &settings.config.join[..] {
        [] => format!("of {} ({voters} voting)", settings.config.peers.len()),
        join => format!("of the cluster at {}", join.join(",")),
    };
    format!(
        "The configuration is fine: node {} {cluster}, data in {}, clients at {} (told {}), peers at {}.\n",
        settings.config.node,
        settings.data_directory.display(),
        settings.listen,
        settings.config.advertised,
        settings.peer_listen,
    )
}
