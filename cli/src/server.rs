//! `kauri server`: one node of a cluster.

use std::{
    net::{IpAddr, ToSocketAddrs},
    path::PathBuf,
};

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use kauri::{
    driver::{DataDirectory, NodeSetup, share_of_machine},
    logging::Log,
    settings::{Key, Layer, ServerSettings, SettingsError, suggested_key},
    store::Store,
};
use kauri_core::{
    config::{ConfigKind, Endpoint, Listener, NodeConfig, SecurityProtocol},
    security::Mode,
};
use slog::{info, o, warn};

use super::{
    console::Console,
    failure::{CommandError, ExitStatus, Failure},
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
        let mut settings = self.settings()?;
        let security = settings.security.as_ref().map(|security| security.load(&mut settings.config)).transpose()?;
        let store = Store::of_node(&mut settings.config).map_err(Failure::RemoteStorage)?;
        refuse_open_listeners(&settings)?;
        refuse_unencrypted_listeners(&settings)?;
        refuse_joining_from_loopback(&settings.config)?;
        delay_formation_if_alone(&mut settings.config);
        let console =
            Console::new(settings.console.clone(), std::slice::from_ref(&settings.config), settings.security.as_ref())?;
        if check_only {
            DataDirectory::check(&settings.data_directory)?;
            return say(&summary(&settings));
        }
        let ServerSettings {
            config,
            data_directory,
            listeners_key,
            peer_listen,
            metrics_listen,
            console: _,
            log_format,
            log_level,
            security: files,
            insecure,
        } = settings;
        let data_directory = DataDirectory::open(&data_directory)?;
        let client_listeners = config.protocols().map(|(listener, protocol)| {
            let flag = if listeners_key == Key::Listen { "--listen" } else { "--listeners" };
            Ok((running::listen(flag, &listener.listen)?, protocol))
        });
        let client_listeners = client_listeners.collect::<Result<_, Failure>>()?;
        let peer_listener = running::listen("--peer-listen", &peer_listen)?;
        let metrics_listener = metrics_listen.map(|listen| running::listen("--metrics-listen", &listen)).transpose()?;

        let mut log = Log::to_standard_error(log_format, log_level).map_err(Failure::System)?;
        if let Some(path) = files.and_then(|files| files.audit_log) {
            log = log.with_audit(&path).map_err(|error| Failure::Write { path, error })?;
        }
        let logger = log.logger.new(o!("broker" => config.node.0));
        info!(logger, "starting"; "version" => super::version(), "clients" => client_addresses(&config), "peers" => %peer_listen,
            "data_dir" => %data_directory.path().display());
        let machine = config.resources.machine;
        info!(logger, "limits derive from the machine"; "memory_mib" => machine.memory_bytes >> 20, "cores" => machine.cores,
            "open_files" => machine.open_files, "max_connections" => config.resources.connections);
        match config.security.as_ref().map(|security| security.mode) {
            None if insecure => warn!(logger, "security is off: anyone who reaches a port may do everything"),
            Some(Mode::Migrate) => {
                warn!(logger, "security is in migration mode: anyone who reaches a port may still do everything");
            }
            None | Some(Mode::On) => {}
        }
        for (listener, _) in config.protocols().filter(|(_, it)| config.security.is_some() && !it.has_tls()) {
            warn!(logger, "a listener is not encrypted: its traffic can be read and changed"; "listener" => &listener.name);
        }
        if let Some(url) = console.start("--console-listen", None, &logger)? {
            info!(logger, "the console listens"; "url" => url);
        }
        let mut running = Running::new(logger.clone());
        let name = format!("node-{}", config.node);
        let setup = NodeSetup {
            name,
            data_directory,
            client_listeners,
            peer_listener,
            metrics_listener,
            security,
            store,
            resources: config.resources,
            logger: logger.clone(),
        };
        running.start(config, setup)?;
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

    fn settings(self) -> Result<ServerSettings, Failure> {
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
        Ok(ServerSettings::new([file, environment, self.flags.0], share_of_machine(1), running::seed()?)?)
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

fn summary(settings: &ServerSettings) -> String {
    let voters = settings.config.peers.iter().filter(|peer| peer.voter).count();
    let cluster = match &settings.config.join[..] {
        [] => format!("of {} ({voters} voting)", settings.config.peers.len()),
        join => format!("of the cluster at {}", join.join(",")),
    };
    format!(
        "The configuration is fine: node {} {cluster}, data in {}, clients at {}, peers at {}.\n",
        settings.config.node,
        settings.data_directory.display(),
        client_addresses(&settings.config),
        settings.peer_listen,
    )
}
