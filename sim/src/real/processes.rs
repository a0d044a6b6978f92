//! The nodes of a plan as `kauri server` processes.
//!
//! Each has a directory with its configuration, its data and its log. A node reaches each peer through a separate proxy
//! address. Invariant: no process outlives [`Nodes`].

use std::{
    fs::{self, File, OpenOptions},
    io,
    net::SocketAddr,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
};

use kauri_core::config::NodeConfig;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{net::TcpListener, runtime::Handle};

use super::{RealError, failed, names::Names, network::Network, ports};
use crate::{plan::Plan, world::node::node_id};

/// The smallest WAL file size that a real node accepts.
const WAL_FILE_BYTES: u64 = 40 << 20;

pub(super) struct Nodes {
    nodes: Vec<Node>,
}

/// The node binary, and how to start it.
#[derive(Clone, Debug)]
pub(super) struct Program {
    pub(super) binary: PathBuf,
    pub(super) command: fn(&Path) -> Command,
}

pub(super) struct Node {
    program: Program,
    config: PathBuf,
    data: PathBuf,
    log: PathBuf,
    address: SocketAddr,
    /// The address given to clients. It differs from `address` if they connect through a proxy.
    advertised: SocketAddr,
    process: Option<Child>,
}

impl Nodes {
    /// Starts all nodes for the simulator's clients, which need no proxy address. If a port was taken meanwhile, its
    /// node exits and the run reports that.
    pub(super) fn start(
        plan: &Plan,
        program: &Program,
        directory: &Path,
        network: &Arc<Network>,
        runtime: &Handle,
    ) -> Result<Self, RealError> {
        Self::start_with(plan, program, directory, network, runtime, "", |_, address| Ok(address))
    }

    /// Starts all nodes for external clients. Each advertises a proxy that applies the first client's network faults.
    pub(super) fn start_for_external_clients(
        plan: &Plan,
        program: &Program,
        directory: &Path,
        network: &Arc<Network>,
        runtime: &Handle,
    ) -> Result<Self, RealError> {
        let advertise = |node, address| path(network, runtime, network.client(0), node, address);
        // Otherwise a producer's next request would recreate a deleted topic.
        let configuration = "auto_create_topics = false\n";
        Self::start_with(plan, program, directory, network, runtime, configuration, advertise)
    }

    fn start_with(
        plan: &Plan,
        program: &Program,
        directory: &Path,
        network: &Arc<Network>,
        runtime: &Handle,
        configuration: &str,
        advertise: impl Fn(usize, SocketAddr) -> Result<SocketAddr, RealError>,
    ) -> Result<Self, RealError> {
        let count = plan.nodes.len();
        let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let ports: Vec<SocketAddr> = ports::free(2 * count).into_iter().map(local).collect();
        let (clients, peers) = ports.split_at(count);
        let mut nodes = Vec::new();
        for node in 0..count {
            let id = node_id(node);
            let advertised = advertise(node, clients[node])?;
            let mut text = format!(
                "node = {id}\ndata_dir = {:?}\nlisten = \"{}\"\nadvertised = \"{advertised}\"\npeer_listen = \"{}\"\nwal_file_bytes = {WAL_FILE_BYTES}\n\
                 wal_budget_bytes = {}\nsegment_bytes = {}\nretention_check_interval_ms = 1000\nbalance = \"off\"\n{configuration}",
                directory.join(format!("node-{id}")),
                clients[node],
                peers[node],
                8 * WAL_FILE_BYTES,
                // A server enforces Kafka's minimum segment size.
                plan.configuration.segment_bytes.max(NodeConfig::SEGMENT_BYTES_MIN),
            );
            for (other, peer) in peers.iter().enumerate() {
                let address = if other == node { *peer } else { path(network, runtime, node, other, *peer)? };
                let voter = plan.nodes[other].voter;
                text += &format!("[[nodes]]\nid = {}\naddress = \"{address}\"\nvoter = {voter}\n", node_id(other));
            }
            let config = directory.join(format!("node-{id}.toml"));
            fs::write(&config, text).map_err(failed(config.display().to_string()))?;
            nodes.push(Node {
                program: program.clone(),
                config,
                data: directory.join(format!("node-{id}")),
                log: directory.join(format!("node-{id}.log")),
                address: clients[node],
                advertised,
                process: None,
            });
        }
        let mut nodes = Self { nodes };
        (0..count).try_for_each(|node| nodes.node(node).start())?;
        Ok(nodes)
    }

    pub(super) fn names(&self) -> Names {
        let named = |node: &Node| ((node.address.ip().to_string(), i32::from(node.address.port())), node.address);
        Names::new(self.nodes.iter().map(named).collect())
    }

    pub(super) fn advertised(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.advertised).collect()
    }

    pub(super) fn listening(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.address).collect()
    }

    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn runs(&self, node: usize) -> bool {
        self.nodes[node].runs()
    }

    pub(super) fn node(&mut self, node: usize) -> &mut Node {
        &mut self.nodes[node]
    }
}

/// Starts a proxy for the path from one site to another, and returns its address.
fn path(
    network: &Arc<Network>,
    runtime: &Handle,
    from: usize,
    to: usize,
    address: SocketAddr,
) -> Result<SocketAddr, RealError> {
    let listener = runtime.block_on(TcpListener::bind(("127.0.0.1", 0))).map_err(failed("a port cannot be had"))?;
    let own = listener.local_addr().map_err(failed("a port cannot be had"))?;
    runtime.spawn(Arc::clone(network).accept(from, to, listener, address));
    Ok(own)
}

impl Program {
    fn command(&self) -> Command {
        (self.command)(&self.binary)
    }
}

impl Node {
    /// Starts the process, unless it runs.
    pub(super) fn start(&mut self) -> Result<(), RealError> {
        if self.process.is_some() {
            return Ok(());
        }
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        let pipes = log.and_then(|log| Ok((log.try_clone()?, log)));
        let (out, errors): (File, File) = pipes.map_err(failed(self.log.display().to_string()))?;
        let mut command = self.program.command();
        command.args(["server", "--config"]).arg(&self.config);
        command.stdin(Stdio::null()).stdout(out).stderr(errors);
        // Use a new process group: a stopped process gets SIGHUP if it shares a group with a shell that exits.
        command.process_group(0);
        self.process = Some(command.spawn().map_err(failed(self.program.binary.display().to_string()))?);
        Ok(())
    }

    pub(super) fn runs(&self) -> bool {
        self.process.is_some()
    }

    /// Whether the process has not installed its SIGTERM handler yet.
    pub(super) fn lacks_signal_handler(&self) -> bool {
        let caught = self.process.as_ref().and_then(|process| {
            let status = fs::read_to_string(format!("/proc/{}/status", process.id())).ok()?;
            u64::from_str_radix(status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?.trim(), 16).ok()
        });
        caught.is_some_and(|signals| signals & (1 << (Signal::TERM.as_raw() - 1)) == 0)
    }

    /// The exit status, if the process has exited.
    pub(super) fn ended(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait().expect("a child can be waited for")?;
        self.process = None;
        Some(status)
    }

    /// SIGKILL. Nothing happens to a node that is down.
    pub(super) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // The process may have just exited.
            drop(process.kill());
            process.wait().expect("a child can be waited for");
        }
    }

    pub(super) fn signal(&self, signal: Signal) {
        if let Some(process) = &self.process {
            // The process may have just exited.
            kill_process(Pid::from_child(process), signal).ok();
        }
    }

    pub(super) fn log_tail(&self) -> String {
        const LINES: usize = 3;
        let text = String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LINES)..].join("\n")
    }

    /// Runs `kauri log verify` on the directory of a stopped node.
    pub(super) fn verify_log(&self) -> io::Result<Result<(), String>> {
        let output = self.program.command().args(["log", "verify", "--data-dir"]).arg(&self.data).output()?;
        let report = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        Ok(if output.status.success() { Ok(()) } else { Err(report) })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}
