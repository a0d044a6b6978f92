//! The launcher: starts clusters of separate processes for all scenarios and scripts.
//!
//! Each node is a `kauri server` with a configuration file, a data directory and a log in one temporary directory,
//! which is removed at the end, unless the thread panics.

mod apache_kafka;
mod node;
mod power;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

pub use kauri_sim::real::free_ports;
use tempfile::TempDir;

pub use self::{
    apache_kafka::ApacheKafka,
    node::Node,
    power::{Keep, PowerDisk},
};
use crate::{
    kafka::{self, Connection},
    polling::until,
};

/// Timeout for a cluster to start. It is generous because the machine may be busy.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of one readiness probe: another process may have taken the port, and never respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of attempts to start a cluster. If another process takes a port, the next attempt uses new ports.
const ATTEMPTS: usize = 5;

/// Options for the nodes of a cluster.
#[derive(Debug, Default)]
pub struct Setup {
    /// Further lines for each node's configuration file. `{node}` is replaced by the node's id, and `{port}` by its
    /// client port. A line that sets `listeners` replaces the default listener.
    pub configuration: String,
    /// The advertised addresses, in order of node id. If empty, nodes advertise their listeners.
    pub advertised: Vec<String>,
    /// Holds the data directories `node-N`, which may exist, in place of the temporary directory.
    pub data: Option<PathBuf>,
    /// Puts each data directory on a [`PowerDisk`].
    pub has_power_disks: bool,
    /// Puts each data directory on a tmpfs of this size.
    pub tmpfs_bytes: Option<u64>,
    /// Whether node N is in the rack `rack-N`.
    pub racks: bool,
    /// The hosts, in order of node id. If empty, nodes name no host.
    pub hosts: Vec<String>,
    /// The ids of the nodes that are configured as learners. The others are voters.
    pub learners: Vec<i32>,
    /// Leaves out the metrics listener.
    pub without_metrics: bool,
    /// Overrides [`binary`].
    pub binary: Option<PathBuf>,
    /// Environment variables of the nodes.
    pub environment: Vec<(String, String)>,
}

impl Setup {
    pub fn with(configuration: &str) -> Self {
        Self { configuration: configuration.to_owned(), ..Self::default() }
    }
}

#[derive(Debug)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    directory: Option<TempDir>,
}

impl Cluster {
    /// Starts the nodes and waits until they serve.
    pub fn start(nodes: usize) -> Self {
        Self::start_with(nodes, "")
    }

    /// Like [`Self::start`], with further lines for each node's configuration file.
    pub fn start_with(nodes: usize, configuration: &str) -> Self {
        Self::start_as(nodes, &Setup::with(configuration))
    }

    pub fn start_as(nodes: usize, setup: &Setup) -> Self {
        Self::start_on(nodes, setup, || free_ports(2 * nodes))
    }

    /// Starts the nodes without the readiness probe, which cannot log in to a secured cluster.
    pub fn start_unchecked(nodes: usize, setup: &Setup) -> Self {
        let mut cluster = Self::configure(nodes, setup, &free_ports(2 * nodes));
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster
    }

    /// Starts a node with the next id, which joins through the first node, and waits until all nodes know it.
    pub fn join(&mut self, configuration: &str) {
        self.join_unchecked(configuration);
        self.wait_until_ready();
    }

    pub fn join_unchecked(&mut self, configuration: &str) {
        self.configure_joining(Setup::with(configuration)).start();
    }

    /// Adds a node like [`Self::join`], and does not start it.
    pub fn configure_joining(&mut self, mut setup: Setup) -> &mut Node {
        let (id, ports) = (self.nodes.last().expect("a cluster has nodes").id + 1, free_ports(2));
        let (join, own) = (&self.nodes[0].peer_address, ports[1]);
        setup.configuration += &format!("\njoin = [\"{join}\"]\npeer_listen = \"127.0.0.1:{own}\"");
        let mut node = Node::configure(self.directory(), id, ports[0], &[], &setup);
        node.peer_address = format!("127.0.0.1:{own}");
        self.nodes.push(node);
        self.node(id)
    }

    /// Calls `propose` for the ports of each attempt: client ports first, then peer ports.
    fn start_on(nodes: usize, setup: &Setup, mut propose: impl FnMut() -> Vec<u16>) -> Self {
        for _ in 0..ATTEMPTS {
            let mut cluster = Self::configure(nodes, setup, &propose());
            cluster.nodes.iter_mut().for_each(Node::start);
            if cluster.becomes_ready() {
                return cluster;
            }
        }
        panic!("other processes took the chosen ports in every attempt");
    }

    fn configure(nodes: usize, setup: &Setup, ports: &[u16]) -> Self {
        let directory = TempDir::with_prefix("kauri-tests-").expect("a temporary directory can be made");
        let (clients, peers) = ports.split_at(nodes);
        let peers: Vec<(i32, u16)> = (1..).zip(peers.iter().copied()).collect();
        let nodes = peers.iter().zip(clients);
        let nodes =
            nodes.map(|((id, _), client)| Node::configure(directory.path(), *id, *client, &peers, setup)).collect();
        Self { nodes, directory: Some(directory) }
    }

    /// Whether all nodes serve; false if a port was taken before a node bound it.
    fn becomes_ready(&mut self) -> bool {
        until("a cluster that serves", READY_TIMEOUT, || {
            for node in &mut self.nodes {
                if let Some(status) = node.ended() {
                    let log = node.read_log();
                    if log.contains("Address already in use") {
                        return Some(false);
                    }
                    panic!("node {} ended while it should start, with {status}:\n{log}", node.id);
                }
            }
            self.serves().then_some(true)
        })
    }

    /// Waits until every node knows all nodes.
    pub fn wait_until_ready(&mut self) {
        assert!(self.becomes_ready(), "another process took the port of a restarted node");
    }

    fn serves(&self) -> bool {
        self.nodes.iter().all(|node| {
            let metadata = Connection::open(&node.address).and_then(|mut connection| {
                connection.stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
                kafka::metadata(&mut connection, &[])
            });
            metadata.is_ok_and(|metadata| metadata.brokers.len() == self.nodes.len() && metadata.controller_id >= 0)
        })
    }

    /// The client addresses, separated by commas.
    pub fn bootstrap(&self) -> String {
        let addresses: Vec<&str> = self.nodes.iter().map(|node| node.address.as_str()).collect();
        addresses.join(",")
    }

    pub fn directory(&self) -> &Path {
        self.directory.as_ref().expect("the directory exists until drop").path()
    }

    pub fn node(&mut self, id: i32) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.id == id).unwrap_or_else(|| panic!("the cluster has no node {id}"))
    }

    /// The peak resident memory of each node.
    pub fn peak_memory_bytes(&self) -> Vec<u64> {
        self.nodes.iter().map(Node::peak_memory_bytes).collect()
    }

    /// Sends SIGTERM to one node after the other. Each must still run, and must exit with 0.
    pub fn stop(&mut self) {
        self.assert_all_running();
        for node in &mut self.nodes {
            let status = node.terminate();
            assert!(status.success(), "node {} exited with {status} after SIGTERM", node.id);
        }
    }

    pub fn stop_and_verify(&mut self) {
        self.stop();
        self.nodes.iter().for_each(Node::verify_log);
    }

    pub fn assert_all_running(&mut self) {
        for node in &mut self.nodes {
            assert!(node.is_running(), "node {} ended: see {}", node.id, node.log.display());
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.clear();
        let directory = self.directory.take().expect("the directory exists until drop");
        if std::thread::panicking() {
            let kept = directory.keep();
            eprintln!("data and logs of the cluster are kept in {}", kept.display());
            for line in complaints(&kept) {
                eprintln!("{line}");
            }
        }
    }
}

/// The last warnings and errors in each log, for the output of a failed test.
fn complaints(directory: &Path) -> Vec<String> {
    const LINES: usize = 20;
    let Ok(entries) = fs::read_dir(directory) else { return Vec::new() };
    let mut logs: Vec<PathBuf> = entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    logs.sort();
    let mut lines = Vec::new();
    for log in logs {
        let text = String::from_utf8_lossy(&fs::read(&log).unwrap_or_default()).into_owned();
        // Lines without a log level are kept: they are panics or exit messages.
        let all: Vec<&str> =
            text.lines().filter(|line| !line.contains(" INFO ") && !line.contains(" DEBUG ")).collect();
        lines.push(format!("--- {}, {} warnings and errors", log.display(), all.len()));
        lines.extend(all[all.len().saturating_sub(LINES)..].iter().map(|line| (*line).to_owned()));
    }
    lines
}

/// The `kauri` binary: the one named by KAURI_BINARY, or else the one built with this program.
pub fn binary() -> PathBuf {
    match std::env::var_os("KAURI_BINARY") {
        Some(path) => PathBuf::from(path),
        None => beside_this_program("kauri", "build it with `cargo build --release -p kauri-cli`"),
    }
}

/// A command whose process the kernel kills when this process exits. Spawn it on the main thread.
pub fn with_parent(program: &Path) -> Command {
    let simulator = beside_this_program("kauri-sim", "build it with `cargo build --release -p kauri-sim`");
    let mut command = Command::new(simulator);
    command.arg("with-parent").arg(std::process::id().to_string()).arg(program);
    // A node would refuse the KAURI_ variables of the tests as unknown settings.
    command.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "RUST_BACKTRACE"));
    command
}

fn beside_this_program(name: &str, what_to_do: &str) -> PathBuf {
    let program = std::env::current_exe().expect("a running program has a path");
    let mut directory = program.parent().expect("a program lies in a directory");
    if directory.ends_with("deps") {
        directory = directory.parent().expect("deps lies in the directory of a profile");
    }
    let binary = directory.join(name);
    assert!(binary.is_file(), "{} does not exist: {what_to_do}", binary.display());
    binary
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_cluster_whose_ports_are_taken_starts_on_others() {
        for position in 0..2 {
            let taken: Vec<u16> = free_ports(2);
            let held = TcpListener::bind(("127.0.0.1", taken[position])).expect("the port is still free");
            let mut proposals = [taken].into_iter();
            let mut cluster =
                Cluster::start_on(1, &Setup::default(), || proposals.next().unwrap_or_else(|| free_ports(2)));
            assert_ne!(cluster.nodes[0].address, held.local_addr().expect("the socket is bound").to_string());
            assert!(proposals.next().is_none(), "the cluster tried the occupied ports first");
            cluster.assert_all_running();
        }
    }
}
