//! A cluster of processes under the faults of a plan, for clients that are not the simulator's.
//!
//! Every node advertises the address of a proxy, so any client is subject to the plan's delays, losses, cuts and
//! resets. All clients share the same paths. Invariant: no process outlives the [`FaultyCluster`].

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use tokio::runtime::Runtime;

use super::{
    RealError,
    clock::Clock,
    failed,
    nemesis::Nemesis,
    network::Network,
    processes::{Nodes, Program},
};
use crate::{failure::Failure, plan::Plan, time::Span};

pub struct FaultyCluster {
    nemesis: Nemesis,
    clock: Clock,
    advertised: Vec<SocketAddr>,
    listening: Vec<SocketAddr>,
    /// Dropped last, because it runs the proxies.
    _runtime: Runtime,
}

impl FaultyCluster {
    /// Starts the nodes; the plan's time begins now. `command` is how a binary is started, as in
    /// [`Target::Kauri`](super::Target::Kauri).
    pub fn start(
        plan: &Plan,
        binary: PathBuf,
        directory: &Path,
        command: fn(&Path) -> Command,
    ) -> Result<Self, RealError> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(failed("threads for the network cannot be started"))?;
        let clock = Clock::start();
        let network = Arc::new(Network::new(plan, clock));
        let program = Program { binary, command };
        let nodes = Nodes::start_for_external_clients(plan, &program, directory, &network, runtime.handle())?;
        let (advertised, listening) = (nodes.advertised(), nodes.listening());
        let nemesis = Nemesis::new(plan, clock, network, Some(nodes));
        Ok(Self { nemesis, clock, advertised, listening, _runtime: runtime })
    }

    /// The nodes' proxy addresses, which are subject to network faults.
    pub fn advertised(&self) -> &[SocketAddr] {
        &self.advertised
    }

    /// The nodes' own addresses, which bypass network faults.
    pub fn listening(&self) -> &[SocketAddr] {
        &self.listening
    }

    pub fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.clock.elapsed().0)
    }

    /// Injects the faults that are due, and fails if a process exited unexpectedly. Call this in a loop.
    pub fn act(&mut self) -> Result<Result<(), Failure>, RealError> {
        self.nemesis.act()
    }

    /// The time until the next action is due, capped at `most`.
    pub fn pause(&self, most: Duration) -> Duration {
        self.clock.until(self.nemesis.next().min(self.clock.now() + Span(most.as_nanos() as u64)))
    }

    /// Whether all faults are over and every node runs again.
    pub fn is_healed(&self) -> bool {
        self.nemesis.is_over()
    }

    /// Whether a majority of the nodes is running, with fault-free paths to each other and to clients.
    pub fn has_majority(&self) -> bool {
        self.nemesis.has_majority()
    }

    /// The number of injected faults of each kind.
    pub fn faults(&self) -> Vec<(String, u32)> {
        self.nemesis.faults().into_iter().map(|(kind, (began, _))| (kind, began)).filter(|(_, n)| *n > 0).collect()
    }

    /// Stops the nodes, and has `kauri log verify` read their files.
    pub fn verify_logs(&mut self) -> Result<Result<(), Failure>, RealError> {
        self.nemesis.verify_logs()
    }
}
