//! Starts the nodes of `kauri dev`, and kills and restarts them when the console asks.
//!
//! Invariant: a node keeps its ports and its data directory, and at most one instance of it runs.

use std::{
    collections::BTreeMap,
    net::TcpListener,
    path::{Path, PathBuf},
    sync::Arc,
};

use kauri::{
    driver::{DataDirectory, NodeSetup},
    os,
    settings::SecuritySettings,
    store::Store,
    testing::{Switches, start_faulty},
};
use kauri_console::Switch;
use kauri_core::{
    config::{Endpoint, NodeConfig},
    ids::NodeId,
};
use slog::{Logger, o, warn};
use tokio::{net::TcpSocket, sync::watch};

use super::faults::{Handle, Injector};
use crate::{
    failure::Failure,
    running::{self, Running, Switchable},
};

pub(super) struct DevNodes {
    /// `None` without security.
    cluster_key: Option<PathBuf>,
    /// The data is removed after a command, so it is not synced, and the nodes need no shutdown.
    is_disposable: bool,
    injector: Arc<Injector>,
    logger: Logger,
    configs: BTreeMap<NodeId, NodeConfig>,
    /// Whether each node runs.
    states: watch::Sender<BTreeMap<i32, bool>>,
    /// Keeps the ports of killed nodes from being handed out as free ones.
    held_ports: BTreeMap<NodeId, Vec<TcpSocket>>,
}

impl DevNodes {
    pub(super) fn new(
        cluster_key: Option<PathBuf>,
        is_disposable: bool,
        injector: Arc<Injector>,
        logger: Logger,
    ) -> Self {
        Self {
            cluster_key,
            is_disposable,
            injector,
            logger,
            configs: BTreeMap::new(),
            states: watch::Sender::default(),
            held_ports: BTreeMap::new(),
        }
    }

    pub(super) fn states(&self) -> watch::Receiver<BTreeMap<i32, bool>> {
        self.states.subscribe()
    }

    pub(super) fn security(&self, config: &NodeConfig) -> Option<SecuritySettings> {
        self.cluster_key.clone().map(|key| SecuritySettings::new(key, &config.listeners))
    }

    /// `clients` has a socket for each of the configuration's listeners.
    pub(super) fn start(
        &mut self,
        running: &mut Running,
        mut config: NodeConfig,
        clients: Vec<TcpListener>,
        peer_listener: TcpListener,
    ) -> Result<(), Failure> {
        let node = config.node;
        self.configs.insert(node, config.clone());
        let open = if self.is_disposable { DataDirectory::open_temporary } else { DataDirectory::open };
        let data_directory = open(Path::new(&config.directory))?;
        let security = self.security(&config).map(|settings| settings.load(&mut config)).transpose()?;
        let setup = NodeSetup {
            name: format!("node-{node}"),
            data_directory,
            client_listeners: clients.into_iter().zip(config.protocols().map(|(_, protocol)| protocol)).collect(),
            peer_listener,
            metrics_listener: None,
            neighbours: Default::default(),
            security,
            store: Store::of_node(&mut config).map_err(Failure::RemoteStorage)?,
            resources: config.resources,
            logger: self.logger.new(o!("broker" => node.0)),
        };
        let address = config.advertised().to_string();
        let switches = Arc::<Switches>::default();
        let started = start_faulty(setup, config, Arc::clone(&switches), Some(self.injector.requests.clone()))
            .map_err(Failure::System)?;
        self.injector.node_started(node.0, Handle { address, switches, state: started.state() });
        running.add(node, started);
        self.set_state(node, true);
        Ok(())
    }

    fn kill(&mut self, running: &mut Running, node: NodeId) {
        warn!(self.logger, "the console kills a node"; "node" => node.0);
        self.injector.set(node.0, |faults| faults.is_killed = true);
        running.kill(node);
        self.injector.requests.node_killed(node.0);
        let config = &self.configs[&node];
        let endpoints = config.listeners.iter().map(|listener| listener.listen.clone()).chain([peer_endpoint(config)]);
        let held = endpoints.filter_map(|endpoint| os::hold_port(endpoint.to_string().parse().ok()?).ok()?.1);
        self.held_ports.insert(node, held.collect());
        self.set_state(node, false);
    }

    fn restart(&mut self, running: &mut Running, node: NodeId) -> Result<(), Failure> {
        let config = NodeConfig { seed: running::seed()?, ..self.configs[&node].clone() };
        let clients = config.listeners.iter().map(|listener| running::listen("--port", &listener.listen));
        let clients = clients.collect::<Result<_, _>>()?;
        let peer_listener = running::listen("the port for peers", &peer_endpoint(&config))?;
        self.held_ports.remove(&node);
        self.start(running, config, clients, peer_listener)
    }

    fn set_state(&self, node: NodeId, runs: bool) {
        self.states.send_modify(|states| states.extend([(node.0, runs)]));
    }
}

impl Switchable for DevNodes {
    fn apply_switch(&mut self, running: &mut Running, Switch { node, runs, done }: Switch) {
        let state = self.states.borrow().get(&node).copied();
        let node = NodeId(node);
        let result = match (state, runs) {
            (Some(true), false) => {
                self.kill(running, node);
                Ok(())
            }
            (Some(false), true) => self.restart(running, node).map_err(|failure| failure.to_string()),
            _ => Ok(()),
        };
        // The browser may have gone.
        drop(done.send(result));
    }

    fn prepare_stop(&mut self, running: &mut Running) {
        if !self.is_disposable {
            return self.configs.keys().for_each(|node| self.injector.heal(node.0));
        }
        // All stop first, so that none warns of the end of another.
        self.configs.keys().for_each(|node| self.injector.set(node.0, |faults| faults.is_killed = true));
        self.configs.keys().for_each(|node| running.kill(*node));
    }
}

fn peer_endpoint(config: &NodeConfig) -> Endpoint {
    let own = config.peers.iter().find(|peer| peer.node == config.node).expect("a node is among its peers");
    own.address.parse().expect("a generated peer address is a valid endpoint")
}
