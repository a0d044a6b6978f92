//! `kauri server`: one node of a cluster, or one for each data directory.

use std::{
    net::{IpAddr, TcpListener, ToSocketAddrs},
    path::PathBuf,
    sync::Arc,
};

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use kauri::{
    driver::{DataDirectory, DataDirectoryError, Neighbours, Node, NodeSetup, share_of_machine},
    logging::Log,
    settings::{Key, Layer, ServerSettings, SettingsError, suggested_key},
    store::Store,
};
use kauri_core::{
    config::{ConfigKind, Endpoint, Listener, NodeConfig, SecurityProtocol},
    security::Mode,
};
use slog::{Logger, error, info, o, warn};

use super::{
    console::Console,
    failure::{CommandError, ExitStatus, Failure},
    restarts::{Restarts, name_of},
    running::{self, Running},
    say,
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
    #[command(flatten)]
    flags: Flags,
}

/// One flag for each [`Key`].
#[derive(Debug)]
struct Flags(Layer);

/// Why `kauri server` refuses to start.
#[derive(Debug, thiserror::Error)]
enum ServerError {
    #[error(
        "{key} {endpoint} can be reached from other machines, without a login: set cluster_key \
         (see `kauri key new --help`), or insecure = true on a network that you trust"
    )]
    Insecure { key: &'static str, endpoint: Endpoint },
    #[error(
        "listener {name} is {protocol}, so whoever is on its network can read and change its traffic: make it SASL_SSL, \
         or set allow_unencrypted = true"
    )]
    Unencrypted { name: String, protocol: &'static str },
}

impl CommandError for ServerError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Refused
    }
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        command.args(Key::ALL.map(|key| {
            let setting = key.setting();
            let mut help = setting.summary.trim_end_matches('.').to_owned();
            if let ConfigKind::Choice(words) = setting.kind {
                help += &format!(" [possible values: {}]", words.join(", "));
            }
            // Put the default only in the help text: a clap default would override the file and the environment.
            if let Some(default) = setting.default_value().as_deref().or(setting.derived) {
                help += &format!(" [default: {default}]");
            }
            let flag = Arg::new(key.name()).long(key.flag().trim_start_matches('-').to_owned());
            flag.value_name(setting.placeholder()).help(help).help_heading(setting.section).hide(key.is_hidden())
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let add = |layer: Layer, key: Key| layer.with_flag(key, matches.get_one(key.name()).cloned());
        Ok(Self(Key::ALL.into_iter().fold(Layer::default(), add)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|flags| self.0.overlay(flags.0))
    }
}

impl Server {
    pub(super) fn run(self) -> Result<(), Failure> {
        let check_only = self.check_config;
        let mut nodes = self.settings()?;
        let settings = &mut nodes[0];
        // Each start of a node loads these again. The other nodes differ only in ids, ports and directories.
        settings.security.as_ref().map(|security| security.load(&mut settings.config)).transpose()?;
        Store::of_node(&mut settings.config.clone()).map_err(Failure::RemoteStorage)?;
        refuse_open_listeners(settings)?;
        refuse_unencrypted_listeners(settings)?;
        refuse_joining_from_loopback(&settings.config)?;
        delay_formation_if_alone(&mut settings.config);
        let first = settings.clone();
        nodes.iter_mut().for_each(|node| node.config.security.clone_from(&first.config.security));
        let configs = Vec::from_iter(nodes.iter().map(|node| node.config.clone()));
        let console = Console::new(first.console.clone(), &configs, first.security.as_ref())?;
        if check_only {
            for node in &nodes {
                DataDirectory::check(&node.data_directory)?;
            }
            return say(&summary(&nodes));
        }

        let opened = open_all(&nodes)?;
        let mut log = Log::to_standard_error(first.log_format, first.log_level).map_err(Failure::System)?;
        if let Some(path) = first.security.as_ref().and_then(|files| files.audit_log.clone()) {
            log = log.with_audit(&path).map_err(|error| Failure::Write { path, error })?;
        }
        let logger = log.logger.new(o!("broker" => first.config.node.0));
        for node in &nodes {
            log_start(node, &log.logger.new(o!("broker" => node.config.node.0)));
        }
        if let Some(url) = console.start("--console-listen", None, &logger)? {
            info!(logger, "the console listens"; "url" => url);
        }
        let mut running = Running::new(logger.clone());
        start_all(&mut running, nodes, opened, &log.logger)?;
        let result = running.run(
            None,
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

    fn settings(self) -> Result<Vec<ServerSettings>, Failure> {
        let file = match &self.config {
            Some(path) => Layer::from_file(path)?,
            None => Layer::default(),
        };
        // Ignore variables that are not UTF-8.
        let variables = std::env::vars_os();
        let variables =
            variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        // Warn before the log is open, because the misspelling may be why the configuration is refused.
        let variables = variables.inspect(|(name, _)| {
            if let Some(key) = suggested_key(name) {
                eprintln!("kauri: warning: the variable {name} is ignored; did you mean {}?", key.variable());
            }
        });
        let environment = Layer::from_environment(variables);
        let layers = [file, environment, self.flags.0];
        Ok(ServerSettings::of_directories(layers, share_of_machine, &kauri::os::hostname(), running::seed()?)?)
    }
}

/// The directory and the ports of a node that is about to start.
struct Opened {
    data_directory: DataDirectory,
    client_listeners: Vec<(TcpListener, SecurityProtocol)>,
    peer_listener: TcpListener,
    metrics_listener: Option<TcpListener>,
}

impl Opened {
    fn listen(settings: &ServerSettings, data_directory: DataDirectory) -> Result<Self, Failure> {
        let flag = if settings.listeners_key == Key::Listen { "--listen" } else { "--listeners" };
        let clients =
            settings.config.protocols().map(|(it, protocol)| Ok((running::listen(flag, &it.listen)?, protocol)));
        Ok(Self {
            data_directory,
            client_listeners: clients.collect::<Result<_, Failure>>()?,
            peer_listener: running::listen("--peer-listen", &settings.peer_listen)?,
            metrics_listener: settings
                .metrics_listen
                .as_ref()
                .map(|it| running::listen("--metrics-listen", it))
                .transpose()?,
        })
    }

    fn start(self, settings: &ServerSettings, neighbours: &Neighbours, logger: &Logger) -> Result<Node, Failure> {
        let Self { data_directory, client_listeners, peer_listener, metrics_listener } = self;
        let mut config = NodeConfig { seed: running::seed()?, ..settings.config.clone() };
        let setup = NodeSetup {
            name: name_of(config.node),
            data_directory,
            client_listeners,
            peer_listener,
            metrics_listener,
            neighbours: neighbours.clone(),
            security: settings.security.as_ref().map(|security| security.load(&mut config)).transpose()?,
            store: Store::of_node(&mut config).map_err(Failure::RemoteStorage)?,
            resources: config.resources,
            logger: logger.new(o!("broker" => config.node.0)),
        };
        Node::start_shard(setup, config).map_err(Failure::System)
    }
}

/// A broken disk fails only its own node, unless all are broken. Any other error is a mistake, and fails the server.
fn open_all(nodes: &[ServerSettings]) -> Result<Vec<Result<Opened, DataDirectoryError>>, Failure> {
    let is_new = nodes.iter().all(|node| kauri::identity_file::read(&node.data_directory).is_err());
    let open = if is_new { DataDirectory::open } else { DataDirectory::open_existing };
    let mut opened = Vec::new();
    for node in nodes {
        let is_last_hope = opened.len() + 1 == nodes.len() && opened.iter().all(Result::is_err);
        match open(&node.data_directory) {
            Err(error @ DataDirectoryError::Unusable { .. }) if !is_last_hope => opened.push(Err(error)),
            directory => opened.push(Ok(Opened::listen(node, directory?)?)),
        }
    }
    Ok(opened)
}

fn start_all(
    running: &mut Running,
    nodes: Vec<ServerSettings>,
    opened: Vec<Result<Opened, DataDirectoryError>>,
    logger: &Logger,
) -> Result<(), Failure> {
    let neighbours = Neighbours::default();
    if nodes.len() > 1 {
        nodes.iter().for_each(|node| neighbours.expect(name_of(node.config.node)));
    }
    let mut down = Vec::new();
    for (settings, opened) in nodes.iter().zip(opened) {
        let id = settings.config.node;
        match opened.map_err(Failure::from).and_then(|opened| opened.start(settings, &neighbours, logger)) {
            Ok(node) => running.add(id, node),
            Err(failure) if down.len() + 1 == nodes.len() => return Err(failure),
            Err(failure) => {
                error!(logger, "a node cannot start"; "node" => id.0, "reason" => %failure);
                down.push(id);
            }
        }
    }
    if nodes.len() == 1 {
        return Ok(());
    }
    let start = {
        let neighbours = neighbours.clone();
        let logger = logger.clone();
        move |id| {
            let settings = nodes.iter().find(|node| node.config.node == id).expect("the node is one of this server");
            let directory = DataDirectory::open_existing(&settings.data_directory)?;
            Opened::listen(settings, directory)?.start(settings, &neighbours, &logger)
        }
    };
    let mut restarts = Restarts::new(Arc::new(start), neighbours, logger.clone());
    down.into_iter().try_for_each(|id| restarts.start_later(id, None))?;
    running.set_restarts(restarts);
    Ok(())
}

fn log_start(settings: &ServerSettings, logger: &Logger) {
    let config = &settings.config;
    info!(logger, "starting"; "version" => super::version(), "clients" => client_addresses(config),
        "peers" => %settings.peer_listen, "data_dir" => %settings.data_directory.display());
    let machine = config.resources.machine;
    info!(logger, "limits derive from the machine"; "memory_mib" => machine.memory_bytes >> 20, "cores" => machine.cores,
        "open_files" => machine.open_files, "max_connections" => config.resources.connections);
    match config.security.as_ref().map(|security| security.mode) {
        None if settings.insecure => warn!(logger, "security is off: anyone who reaches a port may do everything"),
        Some(Mode::Migrate) => {
            warn!(logger, "security is in migration mode: anyone who reaches a port may still do everything");
        }
        None | Some(Mode::On) => {}
    }
    for (listener, _) in config.protocols().filter(|(_, it)| config.security.is_some() && !it.has_tls()) {
        warn!(logger, "a listener is not encrypted: its traffic can be read and changed"; "listener" => &listener.name);
    }
}

/// Without a cluster key, anyone can replace a node through the peer port, or delete topics through the client port.
fn refuse_open_listeners(settings: &ServerSettings) -> Result<(), Failure> {
    if settings.security.is_some() || settings.insecure {
        return Ok(());
    }
    let clients = settings.config.listeners.iter().map(|listener| (settings.listeners_key, listener.listen.clone()));
    let listeners = clients.chain([(Key::PeerListen, settings.peer_listen.clone())]);
    let listeners = listeners.chain(settings.console.endpoint().map(|it| (Key::ConsoleListen, it.clone())));
    let mut endpoints = listeners.chain(join_addresses(&settings.config).map(|it| (Key::Join, it)));
    match endpoints.find(|(_, endpoint)| is_beyond_loopback(endpoint)) {
        Some((key, endpoint)) => Err(ServerError::Insecure { key: key.name(), endpoint }.into()),
        None => Ok(()),
    }
}

/// A listener that was copied from Kafka's configuration must not open a secured cluster unnoticed.
fn refuse_unencrypted_listeners(settings: &ServerSettings) -> Result<(), Failure> {
    if settings.security.as_ref().is_none_or(|security| security.allow_unencrypted) {
        return Ok(());
    }
    match settings.config.protocols().find(|(_, protocol)| !protocol.has_tls()) {
        Some((listener, protocol)) => {
            Err(ServerError::Unencrypted { name: listener.name.clone(), protocol: protocol.name() }.into())
        }
        None => Ok(()),
    }
}

/// Delays forming a new cluster on a lone node that other machines can reach. The node may belong to a cluster that has
/// since grown, and have lost its disk; the delay gives its old peers time to dial it.
fn delay_formation_if_alone(config: &mut NodeConfig) {
    if let [own] = &config.peers[..]
        && is_beyond_loopback(&own.address.parse().expect("peer addresses were validated"))
    {
        config.formation_delay = kauri_core::limits::FORMATION_DELAY;
    }
}

/// Refuses to join a remote cluster with a loopback peer address, which no other node could reach.
fn refuse_joining_from_loopback(config: &NodeConfig) -> Result<(), SettingsError> {
    let own = &config.peers.iter().find(|peer| peer.node == config.node).expect("a node is among its peers").address;
    let Endpoint { host, .. } = own.parse().expect("peer addresses were validated");
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    if is_loopback && !config.join.is_empty() && join_addresses(config).all(|it| is_beyond_loopback(&it)) {
        return Err(SettingsError::JoinsFromLoopback { join: config.join.join(","), own: own.clone() });
    }
    Ok(())
}

fn join_addresses(config: &NodeConfig) -> impl Iterator<Item = Endpoint> {
    config.join.iter().map(|address| address.parse().expect("join addresses were validated"))
}

/// Whether the endpoint resolves to a non-loopback address. A failed lookup is reported later, on listen or dial.
pub(super) fn is_beyond_loopback(endpoint: &Endpoint) -> bool {
    let mut addresses = (endpoint.host.as_str(), endpoint.port).to_socket_addrs().into_iter().flatten();
    addresses.any(|address| !address.ip().is_loopback())
}

fn client_addresses(config: &NodeConfig) -> String {
    let describe = |(Listener { name, listen, advertised, .. }, protocol): (&Listener, SecurityProtocol)| {
        format!("{name}://{listen} ({protocol}, advertised as {advertised})")
    };
    config.protocols().map(describe).collect::<Vec<_>>().join(" and ")
}

fn summary(nodes: &[ServerSettings]) -> String {
    let settings = &nodes[0];
    let voters = settings.config.peers.iter().filter(|peer| peer.voter).count();
    let cluster = match &settings.config.join[..] {
        [] => format!("of {} ({voters} voting)", settings.config.peers.len()),
        join => format!("of the cluster at {}", join.join(",")),
    };
    let places = |node: &ServerSettings| {
        let clients = client_addresses(&node.config);
        format!("data in {}, clients at {clients}, peers at {}", node.data_directory.display(), node.peer_listen)
    };
    let mut text =
        format!("The configuration is fine: node {} {cluster}, {}.\n", settings.config.node, places(settings));
    for node in &nodes[1..] {
        let host = node.config.host.as_deref().expect("the nodes of one server name their host");
        let metrics = node.metrics_listen.as_ref().map(|it| format!(", metrics at {it}")).unwrap_or_default();
        text += &format!("Also on host {host}: node {}, {}{metrics}.\n", node.config.node, places(node));
    }
    text
}
