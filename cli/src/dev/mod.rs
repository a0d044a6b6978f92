//! `kauri dev`: a whole cluster in one process, for trying things out and for tests.
//!
//! Each node has its own listeners, data directory and threads; they talk through real sockets.

mod command;
mod faults;
mod nodes;
mod requests;
mod scratch;

use std::{
    cell::OnceCell,
    collections::BTreeSet,
    fs,
    net::{IpAddr, TcpListener},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use clap::Args;
use kauri::{
    driver::{DataDirectoryError, share_of_machine},
    logging::Log,
    security::{ClusterKey, single_certificate},
    settings::{ConsoleListen, ConsoleSettings, LogFormat, LogLevel, can_be_dialled, local_cluster},
};
use kauri_core::{
    config::{Endpoint, Listener, NodeConfig, PeerConfig},
    ids::NodeId,
    limits::NODE_TEXT_BYTES_MAX,
    security::ADMIN,
};
use serde_json::json;
use slog::Logger;
use tokio::sync::mpsc;

use self::{faults::Injector, nodes::DevNodes, scratch::Scratch};
use super::{
    access::Access,
    cluster::{block_on, cluster_config},
    console::Console,
    failure::{CommandError, ExitStatus, Failure},
    key, print_failure, registry,
    running::{self, Running, Switches},
    say,
    server::is_beyond_loopback,
};

const HOST: &str = "127.0.0.1";
/// The name of the listener of `--external`.
const EXTERNAL: &str = "EXTERNAL";
const KEY_FILE: &str = "cluster.key";
const CA_FILE: &str = "ca.pem";
const PORT: u16 = 9092;
const NODES_DEFAULT: u16 = 3;

/// Runs a whole cluster in this process until Ctrl-C, or beside a command
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri dev                                three nodes on 127.0.0.1:9092 to 9094\n  \
                        kauri dev -- pytest                      an empty cluster for one run of a test suite\n  \
                        kauri dev --nodes 1 --port 19092         one node on another port\n  \
                        kauri dev --nodes 5                      adds nodes to the cluster of the last start\n  \
                        kauri dev --ephemeral                    forget everything at the end\n  \
                        kauri dev --remote-storage ./tier        topics may keep old records there\n  \
                        kauri dev --secure                       with TLS, logins and access rules\n  \
                        kauri dev --insecure --external host.docker.internal:19092     also for containers\n\n\
                        COMMAND gets KAURI_BOOTSTRAP, KAURI_REGISTRY and KAURI_CONSOLE, and `kauri` exits with its code: \
                        127 if it does not exist, and 125 if the cluster fails.")]
pub(super) struct Dev {
    /// The number of nodes; a higher number than before grows the cluster [default: 3, or as many as the data directory
    /// holds]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    nodes: Option<u16>,
    /// The first node's port on 127.0.0.1; the other nodes use the following ports, and 0 picks free ports
    /// [default: 9092, or 0 with a command]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Where to keep the data of all nodes [default: kauri/dev in the user's state directory]
    #[arg(long, value_name = "DIR", value_parser = one_directory)]
    data_dir: Option<PathBuf>,
    /// Keep the data in a temporary directory and remove it at the end
    #[arg(long, conflicts_with = "data_dir")]
    ephemeral: bool,
    /// Where topics with remote.storage.enable=true keep old records: a directory, or s3://BUCKET/PREFIX (gs:// and az:// were never run)
    #[arg(long, value_name = "LOCATION")]
    remote_storage: Option<String>,
    /// Require TLS and a login, with a cluster key in the data directory
    #[arg(long)]
    secure: bool,
    /// Serve other machines and containers too, on this port and the following ones, and tell them this host; needs
    /// --secure or --insecure
    #[arg(long, value_name = "HOST:PORT", value_parser = external_address)]
    external: Option<Endpoint>,
    /// The interface of --external
    #[arg(long, value_name = "IP", default_value = "0.0.0.0", requires = "external")]
    external_listen: IpAddr,
    /// Where to serve the console, or off; beyond loopback it needs --secure or --insecure [default: the first free port
    /// of 127.0.0.1:9080 to 9089, or any with --port 0]
    #[arg(long, value_name = "HOST:PORT", value_parser = |text: &str| ConsoleListen::parse(text).ok_or("write HOST:PORT or off"))]
    console: Option<ConsoleListen>,
    /// Where to serve the schema registry, or off; beyond loopback it needs --secure or --insecure [default:
    /// 127.0.0.1:8081 beside the default --port, and otherwise a free port]
    #[arg(long, value_name = "HOST:PORT", value_parser = |text: &str| ConsoleListen::parse(text).ok_or("write HOST:PORT or off"))]
    registry: Option<ConsoleListen>,
    /// The workers of Kauri Connect whose connectors the console shows, as in the setting console_connect
    #[arg(long, value_name = "URL,...")]
    connect: Option<String>,
    /// Let anyone who reaches a port of --external, --console or --registry do everything
    #[arg(long, conflicts_with = "secure")]
    insecure: bool,
    /// The minimum log level: error, warning, info or debug
    #[arg(long, value_name = "LEVEL", default_value = "warning")]
    log_level: LogLevel,
    /// The log format: human or json
    #[arg(long, value_name = "FORMAT", default_value = "human")]
    log_format: LogFormat,
    /// Print the addresses as one line of JSON when the cluster is ready
    #[arg(long, conflicts_with = "command")]
    json: bool,
    /// Run this beside the cluster, which is empty unless --data-dir is given, and stop when it ends
    #[arg(last = true)]
    command: Vec<String>,
}

/// How a cluster that serves is reached.
struct Addresses {
    bootstrap: Vec<String>,
    external: Vec<String>,
    console: Option<String>,
    registry: Option<String>,
    /// The path of its file.
    cluster_key: Option<String>,
}

/// Why `kauri dev` does not start.
#[derive(Debug, thiserror::Error)]
enum DevError {
    #[error("{0} serves other machines: add --secure, or --insecure on a network that you trust")]
    OpenPort(&'static str),
    #[error("--data-dir is needed: neither XDG_STATE_HOME nor HOME says where to keep data")]
    NoHome,
    #[error(
        "--nodes {nodes}: {directory} holds a cluster of {found}; use --nodes {found} and shrink it with `kauri node remove`, \
         or use another --data-dir"
    )]
    OtherCluster { nodes: usize, directory: PathBuf, found: usize },
    #[error("--data-dir: {directory} belongs to a `kauri server`; give `kauri dev` another directory")]
    ServerDirectory { directory: PathBuf },
    #[error("{flag} {first}: {nodes} nodes need the ports up to {last}, and there are none above 65535")]
    Ports { flag: &'static str, first: u16, nodes: usize, last: usize },
}

impl CommandError for DevError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::NoHome | Self::OtherCluster { .. } | Self::Ports { .. } => ExitStatus::Usage,
            Self::OpenPort(_) | Self::ServerDirectory { .. } => ExitStatus::Refused,
        }
    }
}

impl Dev {
    pub(super) fn has_command(&self) -> bool {
        !self.command.is_empty()
    }

    pub(super) fn run(self) -> Result<(), Failure> {
        self.serve().map(drop)
    }

    pub(super) fn run_command(self) -> ExitCode {
        match self.serve() {
            Ok(Some(code)) => return code.into(),
            Ok(None) => eprintln!("kauri: interrupted before the command had started"),
            Err(failure) => print_failure(&failure),
        }
        command::CLUSTER_FAILED.into()
    }

    fn port(&self) -> u16 {
        self.port.unwrap_or(if self.has_command() { 0 } else { PORT })
    }

    /// Returns the exit code of the command, if one has run.
    fn serve(&self) -> Result<Option<u8>, Failure> {
        if self.external.is_some() && !self.secure && !self.insecure {
            return Err(DevError::OpenPort("--external").into());
        }
        let mut console = self.console_settings()?;
        let is_disposable = self.has_command() && self.data_dir.is_none();
        let directory = Directory::choose(self.data_dir.clone(), self.ephemeral || is_disposable)?;
        refuse_server_directory(directory.path())?;
        let ids = self.ids(directory.path())?;
        let nodes = u16::try_from(ids.len()).unwrap_or(u16::MAX);
        // Bind all ports first, so that a taken port does not leave a partial cluster.
        let client_listeners = bind_ports("--port", &endpoint(self.port()), nodes)?;
        let mut external_listeners = self.external_listeners(nodes)?.into_iter();
        let peer_listeners = peer_listeners(nodes)?;
        let is_formed = ids.iter().any(|node| has_cluster(&node_directory(directory.path(), *node)));
        let mut configs = configs(&ids, is_formed, &client_listeners, &peer_listeners)?;

        let key = self.secure.then(|| cluster_key(directory.path())).transpose()?;
        let log = Log::to_standard_error(self.log_format, self.log_level.0).map_err(Failure::System)?;
        if !self.secure && directory.path().join(KEY_FILE).exists() {
            slog::warn!(
                log.logger,
                "security is off, although this cluster has run with it; add --secure to keep it on"
            );
        }
        let mut running = Running::new(log.logger.clone());
        let removed = running.watch_removals();
        let (switches, requests) = mpsc::channel(1);
        let key_file = self.secure.then(|| directory.path().join(KEY_FILE));
        let tls = Access::of_key(key_file.clone()).load()?.tls;
        let injector = Arc::new(Injector::new(switches.clone(), tls));
        let mut members = DevNodes::new(key_file.clone(), is_disposable, Arc::clone(&injector), log.logger.clone());
        let mut sockets: Vec<Vec<TcpListener>> = client_listeners.into_iter().map(|socket| vec![socket]).collect();
        for (config, sockets) in configs.iter_mut().zip(&mut sockets) {
            if let Some((socket, listener)) = external_listeners.next() {
                sockets.push(socket);
                config.listeners.push(listener);
            }
            config.directory = node_directory(directory.path(), config.node).display().to_string();
            config.remote_storage.clone_from(&self.remote_storage);
        }

        let switchable = kauri_console::DevNodes { running: members.states(), switches, faults: injector };
        let registry = self.start_registry(&configs, directory.path(), key.as_ref(), &log.logger)?;
        console.registry.clone_from(&registry);
        let console = Console::new(console, &configs, members.security(&configs[0]).as_ref())?;
        let console = console.start("--console", Some(switchable), &log.logger)?;
        for ((config, sockets), peer_listener) in configs.iter().zip(sockets).zip(peer_listeners) {
            members.start(&mut running, config.clone(), sockets, peer_listener)?;
        }
        let addresses = OnceCell::new();
        let mut code = None;
        let command = self.has_command().then(|| {
            Box::pin(async {
                code = Some(command::run(&self.command, addresses.get().expect("the nodes serve")).await);
            }) as _
        });
        let result = running.run(
            Some(Switches { requests, nodes: &mut members, command }),
            // Print only serving nodes: a node that had not yet learned of its removal starts and then exits.
            |nodes| {
                let of_listener = |position: usize| -> Vec<String> {
                    let listeners = configs
                        .iter()
                        .filter(|it| nodes.contains(&it.node))
                        .filter_map(|it| it.listeners.get(position));
                    listeners.map(|listener| listener.advertised.to_string()).collect()
                };
                let addresses = addresses.get_or_init(|| Addresses {
                    bootstrap: of_listener(0),
                    external: of_listener(1),
                    console,
                    registry,
                    cluster_key: key_file.map(|path| path.display().to_string()),
                });
                if nodes.is_empty() || self.has_command() {
                    return Ok(());
                }
                say(&if self.json { directory.json(addresses) } else { directory.greeting(addresses, key.as_ref()) })
            },
            |nodes| {
                let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
                slog::warn!(log.logger, "still waiting for nodes to serve"; "nodes" => nodes.join(","));
            },
        );
        log.flush();
        // The directories of removed nodes hold no records, and the cluster would refuse them.
        for node in removed.try_iter().collect::<BTreeSet<_>>() {
            let path = node_directory(directory.path(), node);
            fs::remove_dir_all(&path).map_err(|error| Failure::Write { path, error })?;
        }
        result?;
        code.transpose().map_err(Failure::System)
    }

    /// Serves the registry on a thread of its own, and returns its address.
    fn start_registry(
        &self,
        nodes: &[NodeConfig],
        directory: &Path,
        key: Option<&ClusterKey>,
        logger: &Logger,
    ) -> Result<Option<String>, Failure> {
        let listen = |endpoint: &Endpoint| running::listen("--registry", endpoint);
        let listener = match &self.registry {
            Some(ConsoleListen::Off) => return Ok(None),
            Some(ConsoleListen::At(at)) if is_beyond_loopback(at) && !self.secure && !self.insecure => {
                return Err(DevError::OpenPort("--registry").into());
            }
            Some(ConsoleListen::At(at)) => listen(at)?,
            // Commands take the default registry for that of the default cluster.
            None => listen(&endpoint(if self.port() == PORT { registry::PORT } else { 0 })).or_else(|_| {
                slog::warn!(
                    logger,
                    "the schema registry has another port, because its default is taken; give commands --registry"
                );
                listen(&endpoint(0))
            })?,
        };
        let own =
            [HOST.to_owned(), "localhost".to_owned(), listener.local_addr().map_err(Failure::System)?.ip().to_string()];
        let hosts = Vec::from_iter(own.into_iter().chain(self.external.as_ref().map(|it| it.host.clone())));
        let bootstrap = Vec::from_iter(nodes.iter().map(|node| node.advertised().clone()));
        let cluster = cluster_config(&bootstrap, Access::of_key(key.map(|_| directory.join(KEY_FILE))).load()?);
        let setup = kauri_registry::Setup {
            cluster,
            tls: single_certificate(None, key, &hosts)?.map(registry::handshake),
            logger: logger.clone(),
            hosts,
        };
        let (url, logger) = (registry::url(&listener, &setup)?.replace("//0.0.0.0", "//127.0.0.1"), logger.clone());
        let serve = move || {
            if let Err(failure) = block_on(registry::serve(listener, setup)) {
                slog::error!(logger, "the schema registry has stopped"; "error" => %failure);
            }
        };
        std::thread::Builder::new().name("registry".to_owned()).spawn(serve).map_err(Failure::System)?;
        Ok(Some(url))
    }

    fn console_settings(&self) -> Result<ConsoleSettings, Failure> {
        let free_port = (self.port() == 0).then(|| ConsoleListen::At(endpoint(0)));
        let settings = ConsoleSettings {
            listen: self.console.clone().or(free_port),
            connect: self.connect.clone(),
            ..ConsoleSettings::default()
        };
        match settings.endpoint() {
            Some(endpoint) if is_beyond_loopback(endpoint) && !self.secure && !self.insecure => {
                Err(DevError::OpenPort("--console").into())
            }
            Some(_) | None => Ok(settings),
        }
    }

    /// The nodes to start: the existing ones, and new ones with higher ids.
    fn ids(&self, directory: &Path) -> Result<Vec<NodeId>, Failure> {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir());
        let id = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_prefix("node-")?.parse::<u16>().ok();
        let found: BTreeSet<i32> = entries.filter_map(id).map(i32::from).collect();
        let default = if found.is_empty() { NODES_DEFAULT.into() } else { found.len() };
        let nodes = self.nodes.map_or(default, usize::from);
        if nodes < found.len() {
            return Err(DevError::OtherCluster { nodes, directory: directory.to_owned(), found: found.len() }.into());
        }
        let new = found.last().map_or(1, |last| last + 1)..;
        Ok(found.into_iter().chain(new).take(nodes).map(NodeId).collect())
    }

    /// Each node's second listener. Empty without `--external`.
    fn external_listeners(&self, nodes: u16) -> Result<Vec<(TcpListener, Listener)>, Failure> {
        let Some(external) = &self.external else { return Ok(Vec::new()) };
        let first = Endpoint { host: self.external_listen.to_string(), port: external.port };
        let describe = |socket| {
            let port = port(&socket)?;
            let listener = Listener::new(EXTERNAL, Endpoint { port, ..external.clone() });
            Ok((socket, Listener { listen: Endpoint { port, ..first.clone() }, ..listener }))
        };
        bind_ports("--external", &first, nodes)?.into_iter().map(describe).collect()
    }
}

/// Binds one port for each node, from `first` on. Port 0 picks free ports.
fn bind_ports(flag: &'static str, first: &Endpoint, nodes: u16) -> Result<Vec<TcpListener>, Failure> {
    let port = |node: u16| match first.port {
        0 => Some(0),
        first => first.checked_add(node),
    };
    let ports: Option<Vec<u16>> = (0..nodes).map(port).collect();
    let ports = ports.ok_or_else(|| DevError::Ports {
        flag,
        first: first.port,
        nodes: nodes.into(),
        last: usize::from(first.port) + usize::from(nodes) - 1,
    })?;
    ports.into_iter().map(|port| running::listen(flag, &Endpoint { port, ..first.clone() })).collect()
}

fn external_address(text: &str) -> Result<Endpoint, &'static str> {
    let is_usable =
        |it: &Endpoint| it.host.len() <= NODE_TEXT_BYTES_MAX && can_be_dialled(&Endpoint { port: 1, ..it.clone() });
    text.parse().ok().filter(is_usable).ok_or("write HOST:PORT, with the host by which the clients reach this machine")
}

fn one_directory(text: &str) -> Result<PathBuf, &'static str> {
    use kauri::settings::{Key, literal::syntax_hint};
    syntax_hint(Key::DataDirectory, text)
        .or(text.is_empty().then_some("name a directory"))
        .map_or_else(|| Ok(text.into()), Err)
}

fn node_directory(directory: &Path, node: NodeId) -> PathBuf {
    directory.join(format!("node-{node}"))
}

/// Whether the data directory of a node belongs to a cluster. The node itself reports a damaged identity file.
fn has_cluster(directory: &Path) -> bool {
    kauri::identity_file::read(directory).is_ok_and(|identity| identity.cluster.is_some())
}

/// Reads or creates the cluster key in the directory, and writes its CA next to it.
fn cluster_key(directory: &Path) -> Result<ClusterKey, Failure> {
    let (path, ca) = (directory.join(KEY_FILE), directory.join(CA_FILE));
    fs::create_dir_all(directory).map_err(|error| Failure::Write { path: directory.to_owned(), error })?;
    if !path.exists() {
        key::create(&path)?;
    }
    let key = ClusterKey::read(&path)?;
    fs::write(&ca, key.ca_pem()).map_err(|error| Failure::Write { path: ca, error })?;
    Ok(key)
}

/// Refuses the data directory of a `kauri server`. With `node-N` directories in it, that server would not start again.
fn refuse_server_directory(directory: &Path) -> Result<(), Failure> {
    match ["identity", "wal"].iter().any(|name| directory.join(name).exists()) {
        true => Err(DevError::ServerDirectory { directory: directory.to_owned() }.into()),
        false => Ok(()),
    }
}

/// Binds free ports for peers. They may change between runs, because configured addresses override stored ones.
fn peer_listeners(nodes: u16) -> Result<Vec<TcpListener>, Failure> {
    (0..nodes).map(|_| TcpListener::bind((HOST, 0)).map_err(Failure::System)).collect()
}

/// Builds the node configurations. If `is_formed`, the cluster already exists and empty nodes join it.
fn configs(
    ids: &[NodeId],
    is_formed: bool,
    client_listeners: &[TcpListener],
    peer_listeners: &[TcpListener],
) -> Result<Vec<NodeConfig>, Failure> {
    let count = peer_listeners.len();
    let voters = local_cluster::voters(count);
    let mut peers = Vec::with_capacity(count);
    for (position, listener) in peer_listeners.iter().enumerate() {
        let address = endpoint(port(listener)?).to_string();
        peers.push(PeerConfig { node: ids[position], address, voter: position < voters });
    }
    let mut configs = Vec::with_capacity(count);
    for (position, listener) in client_listeners.iter().enumerate() {
        let advertised = endpoint(port(listener)?);
        let mut config = NodeConfig::new(ids[position], peers.clone(), advertised, running::seed()?);
        let others = peers.iter().filter(|peer| is_formed && peer.node != config.node);
        config.join = others.map(|peer| peer.address.clone()).collect();
        config.fit_to(share_of_machine(count));
        for (key, value) in local_cluster::SETTINGS {
            key.setting().store(&mut config, &value.to_string());
        }
        configs.push(config);
    }
    configs.iter().for_each(|config| config.check().expect("the generated configuration is valid"));
    Ok(configs)
}

fn endpoint(port: u16) -> Endpoint {
    Endpoint { host: HOST.to_owned(), port }
}

fn port(listener: &TcpListener) -> Result<u16, Failure> {
    Ok(listener.local_addr().map_err(Failure::System)?.port())
}

/// Where the nodes' data directories are.
enum Directory {
    Kept(PathBuf),
    /// Removed at the end.
    Ephemeral(Scratch),
}

impl Directory {
    fn choose(named: Option<PathBuf>, ephemeral: bool) -> Result<Self, Failure> {
        if ephemeral {
            let unusable = |error| DataDirectoryError::Unusable { path: std::env::temp_dir(), error };
            return Ok(Self::Ephemeral(Scratch::new().map_err(unusable)?));
        }
        let path = match named {
            Some(path) => path,
            None => default_directory(|name| std::env::var_os(name).map(PathBuf::from)).ok_or(DevError::NoHome)?,
        };
        // The greeting prints an absolute path.
        Ok(Self::Kept(std::path::absolute(&path).map_err(|error| DataDirectoryError::Unusable { path, error })?))
    }

    fn path(&self) -> &Path {
        match self {
            Self::Kept(path) => path,
            Self::Ephemeral(directory) => directory.path(),
        }
    }

    fn json(&self, Addresses { bootstrap, external, console, registry, cluster_key }: &Addresses) -> String {
        let line = json!({
            "bootstrap": bootstrap.join(","),
            "external": (!external.is_empty()).then(|| external.join(",")),
            "console": console,
            "registry": registry,
            "data_dir": self.path().display().to_string(),
            "cluster_key": cluster_key,
        });
        format!("{line}\n")
    }

    fn greeting(&self, addresses: &Addresses, key: Option<&ClusterKey>) -> String {
        let Addresses { bootstrap, external, console, registry, .. } = addresses;
        let servers = [("console", console), ("schema registry", registry)];
        let count = bootstrap.len();
        let all = bootstrap.join(",");
        let one = &bootstrap[0];
        let nodes = if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
        let data = match self {
            Self::Kept(path) => format!("{} (used again at the next start)", path.display()),
            Self::Ephemeral(_) => format!("{} (removed at the end)", self.path().display()),
        };
        let external =
            if external.is_empty() { String::new() } else { format!("  from elsewhere     {}\n", external.join(",")) };
        let servers: String =
            servers.iter().filter_map(|(name, url)| Some(format!("  {name:19}{}\n", url.as_ref()?))).collect();
        let examples = key.map_or_else(|| open_examples(one), |key| secure_examples(one, self.path(), key));
        let version = env!("CARGO_PKG_VERSION");
        let build = if cfg!(debug_assertions) { " This build is not optimised; measure with --release." } else { "" };
        format!(
            "Kauri {version} is ready: {nodes}.{build}\n\n  bootstrap servers  {all}\n{external}{servers}  data               {data}\n\n{examples}\nCtrl-C stops it.\n"
        )
    }
}

fn open_examples(one: &str) -> String {
    format!(
        r#"Try it with kcat:
  echo hello | kcat -P -b {one} -t greetings
  kcat -C -b {one} -t greetings -e

with Python (pip install kafka-python):
  python3 -c 'from kafka import KafkaProducer as P; p = P(bootstrap_servers="{one}"); p.send("greetings", b"hello").get(10)'
  python3 -c 'from kafka import KafkaConsumer as C; c = C("greetings", bootstrap_servers="{one}", group_id=None, auto_offset_reset="earliest", consumer_timeout_ms=3000); [print(r.value) for r in c]'

with Python (pip install confluent-kafka):
  python3 -c 'from confluent_kafka import Producer as P; p = P({{"bootstrap.servers": "{one}"}}); p.produce("greetings", b"hello"); p.flush(10)'
"#
    )
}

fn secure_examples(one: &str, directory: &Path, key: &ClusterKey) -> String {
    let (path, ca, password) = (directory.join(KEY_FILE), directory.join(CA_FILE), key.admin_password());
    let (path, ca, password) = (path.display(), ca.display(), String::from_utf8_lossy(password.expose()));
    format!(
        r#"Clients need TLS and a login. kauri-admin may do everything, and others need rules:
  export KAURI_CLUSTER_KEY='{path}'
  kauri user add bob --bootstrap {one}
  kauri acl allow bob --produce greetings --bootstrap {one}

Try it with kcat:
  echo hello | kcat -P -b {one} -t greetings -X security.protocol=SASL_SSL -X ssl.ca.location='{ca}' -X sasl.mechanism=SCRAM-SHA-256 -X sasl.username={ADMIN} -X sasl.password={password}

with Python (pip install kafka-python):
  python3 -c 'from kafka import KafkaProducer as P; p = P(bootstrap_servers="{one}", security_protocol="SASL_SSL", ssl_cafile="{ca}", sasl_mechanism="SCRAM-SHA-256", sasl_plain_username="{ADMIN}", sasl_plain_password="{password}"); p.send("greetings", b"hello").get(10)'

with Java (client.properties):
  bootstrap.servers={one}
  security.protocol=SASL_SSL
  ssl.truststore.type=PEM
  ssl.truststore.location={ca}
  sasl.mechanism=SCRAM-SHA-256
  sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required username="{ADMIN}" password="{password}";
"#
    )
}

/// The user's state directory, according to the XDG base directory specification.
fn default_directory(variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    let absolute = |name| variable(name).filter(|path| path.is_absolute());
    let state = absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")))?;
    Some(state.join("kauri/dev"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_directory_follows_xdg() {
        let directory = |variables: &[(&str, &str)]| {
            default_directory(|name| {
                variables.iter().find(|(known, _)| *known == name).map(|(_, value)| PathBuf::from(value))
            })
        };
        assert_eq!(directory(&[("HOME", "/home/a")]), Some("/home/a/.local/state/kauri/dev".into()));
        assert_eq!(directory(&[("HOME", "/home/a"), ("XDG_STATE_HOME", "/x")]), Some("/x/kauri/dev".into()));
        assert_eq!(directory(&[("HOME", "/home/a"), ("XDG_STATE_HOME", "x")]), directory(&[("HOME", "/home/a")]));
        assert_eq!(directory(&[]), None);
    }

    #[test]
    fn a_cluster_of_any_size_is_configured() {
        for (nodes, voters) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (9, 5)] {
            let ids: Vec<NodeId> = (1..=nodes.into()).map(NodeId).collect();
            let configs =
                configs(&ids, false, &peer_listeners(nodes).unwrap(), &peer_listeners(nodes).unwrap()).unwrap();
            assert_eq!(configs.len(), usize::from(nodes));
            assert_eq!(configs[0].peers.iter().filter(|peer| peer.voter).count(), voters);
            assert!(configs.iter().all(|config| config.group_initial_delay.as_millis() <= 100));
            assert_ne!(configs[0].seed, configs.last().unwrap().seed + u64::from(nodes == 1));
        }
    }
}
