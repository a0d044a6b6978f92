//! One node of a test cluster, across restarts.
//!
//! Invariant: its ports and its data directory stay the same, and at most one instance of it runs.

use std::{
    io, iter,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
};

use kauri_core::config::{Listener, NodeConfig, SecurityProtocol};
use slog::{Logger, error, info, o};

use super::{
    Error,
    builder::Interception,
    faults::{Faults, Interceptor, Switches, start_faulty},
    port::Port,
};
use crate::{
    driver::{DataDirectory, Node, NodeEnd, NodeSetup, NodeState, random_seed},
    store::Store,
};

pub(super) struct Member {
    config: NodeConfig,
    pub(super) client_port: Port,
    /// The ports of the listeners after the first.
    pub(super) extra_ports: Vec<Port>,
    peer_port: Port,
    interceptor: Option<Arc<dyn Interceptor>>,
    logger: Logger,
    running: Mutex<Option<Running>>,
}

struct Running {
    node: Node,
    switches: Arc<Switches>,
}

impl Member {
    pub(super) fn new(config: NodeConfig, client_port: Port, peer_port: Port, logger: Logger) -> Self {
        Self {
            config,
            client_port,
            extra_ports: Vec::new(),
            peer_port,
            interceptor: None,
            logger,
            running: Mutex::new(None),
        }
    }

    /// Call this before the first start.
    pub(super) fn intercept(&mut self, interception: &Interception) -> io::Result<()> {
        for number in 1..=interception.extra_listeners {
            let port = Port::reserve()?;
            let endpoint = port.address.to_string().parse().expect("a socket address is an endpoint");
            self.config.listeners.push(Listener::new(&format!("EXTRA{number}"), endpoint));
            self.extra_ports.push(port);
        }
        self.config.coordinator_partitions = interception.coordinator_partitions;
        self.interceptor = Some(Arc::clone(&interception.interceptor));
        self.logger = interception.logger.new(o!("broker" => self.id()));
        Ok(())
    }

    pub(super) fn id(&self) -> i32 {
        self.config.node.0
    }

    /// Starts the node, killing it first if it is running.
    pub(super) fn start(&self) -> Result<(), Error> {
        let mut running = self.lock();
        self.end(&mut running);
        let mut config = NodeConfig { seed: random_seed()?, ..self.config.clone() };
        let ports = iter::once(&self.client_port).chain(&self.extra_ports);
        let listeners = ports.map(|port| Ok((port.listen()?, SecurityProtocol::Plaintext)));
        let setup = NodeSetup {
            name: format!("node-{}", self.id()),
            data_directory: DataDirectory::open_temporary(config.directory.as_ref())?,
            client_listeners: listeners.collect::<io::Result<_>>()?,
            peer_listener: self.peer_port.listen()?,
            metrics_listener: None,
            neighbours: Default::default(),
            security: None,
            store: Store::of_node(&mut config).map_err(io::Error::other)?,
            resources: config.resources,
            logger: self.logger.clone(),
        };
        let switches = Arc::<Switches>::default();
        let interceptor = self.interceptor.clone();
        let node = outside_runtime(|| start_faulty(setup, config, Arc::clone(&switches), interceptor))?;
        *running = Some(Running { node, switches });
        Ok(())
    }

    pub(super) fn kill(&self) {
        self.end(&mut self.lock());
    }

    fn end(&self, running: &mut Option<Running>) {
        let Some(Running { node, switches }) = running.take() else { return };
        match node.state().borrow().end.as_ref() {
            Some(end) => error!(self.logger, "the node had ended by itself"; "reason" => %end),
            None => info!(self.logger, "the test kills the node"),
        }
        switches.set(|faults| faults.is_killed = true);
        outside_runtime(|| node.kill());
    }

    /// Changes the node's injected faults and logs `what`. Does nothing if the node is down.
    pub(super) fn set_faults(&self, what: &str, change: impl FnOnce(&mut Faults)) {
        if let Some(running) = &*self.lock() {
            info!(self.logger, "{}", what);
            running.switches.set(change);
        }
    }

    /// Whether the node is running with no injected fault.
    pub(super) fn is_healthy(&self) -> bool {
        self.lock().as_ref().is_some_and(|running| {
            running.switches.faults() == Faults::default() && running.node.state().borrow().end.is_none()
        })
    }

    /// Waits until the node's state satisfies `is_reached`.
    pub(super) async fn wait_for(&self, is_reached: impl Fn(&NodeState) -> bool) -> Result<(), Error> {
        let ended = |end: Option<NodeEnd>| Error::NodeEnded { node: self.id(), end: end.unwrap_or(NodeEnd::Abandoned) };
        let mut state = self.lock().as_ref().map(|running| running.node.state()).ok_or_else(|| ended(None))?;
        let state = state.wait_for(|state| is_reached(state) || state.end.is_some()).await.map_err(|_| ended(None))?;
        state.end.clone().map_or(Ok(()), |end| Err(ended(Some(end))))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A node owns tokio runtimes, and tokio panics when one is dropped on a thread that runs asynchronous code.
fn outside_runtime<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
