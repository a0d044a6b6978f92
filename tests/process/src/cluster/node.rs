//! One `kauri server` process.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Output},
    time::Duration,
};

use rustix::process::Signal;

use super::{Setup, power::PowerDisk};
use crate::{kafka::Connection, polling::until, process::Process};

const STOP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Node {
    pub id: i32,
    /// The address of the client listener.
    pub address: String,
    /// The address of the peer listener.
    pub peer_address: String,
    /// The address of the metrics listener: the client port on another loopback address.
    pub metrics: String,
    pub data_directory: PathBuf,
    /// The output of the node, appended across restarts.
    pub log: PathBuf,
    /// The `kauri` of the next start.
    pub binary: PathBuf,
    config: PathBuf,
    environment: Vec<(String, String)>,
    process: Option<Process>,
    /// The disk of the data directory, if its power can be cut. Unmounted after the process has ended.
    disk: Option<PowerDisk>,
    _tmpfs: Option<Tmpfs>,
}

impl Node {
    /// Writes a node's configuration file. `peers` holds every node's id and peer port.
    pub(super) fn configure(directory: &Path, id: i32, client_port: u16, peers: &[(i32, u16)], setup: &Setup) -> Self {
        let data_directory = setup.data.as_deref().unwrap_or(directory).join(format!("node-{id}"));
        let address = format!("127.0.0.1:{client_port}");
        let metrics = format!("127.0.1.1:{client_port}");
        let mut text = format!(
            "node = {id}\ndata_dir = {data_directory:?}\n{}\n",
            setup.configuration.replace("{node}", &id.to_string()).replace("{port}", &client_port.to_string())
        );
        if !setup.configuration.lines().any(|line| line.starts_with("listeners")) {
            text += &format!("listen = \"{address}\"\n");
        }
        if let Some(advertised) = setup.advertised.get(id as usize - 1) {
            text += &format!("advertised = \"{advertised}\"\n");
        }
        if !setup.without_metrics {
            text += &format!("metrics_listen = \"{metrics}\"\n");
        }
        if let Some(host) = setup.hosts.get(id as usize - 1) {
            text += &format!("host = \"{host}\"\n");
        }
        if setup.racks {
            text += &format!("rack = \"rack-{id}\"\n");
        }
        for (peer, port) in peers {
            text += &format!("[[nodes]]\nid = {peer}\naddress = \"127.0.0.1:{port}\"\n");
            if setup.learners.contains(peer) {
                text += "voter = false\n";
            }
        }
        let config = directory.join(format!("node-{id}.toml"));
        fs::write(&config, text).expect("the temporary directory is writable");
        let own = peers.iter().find(|(peer, _)| *peer == id);
        Self {
            id,
            disk: setup.has_power_disks.then(|| PowerDisk::mount(&data_directory)),
            _tmpfs: setup.tmpfs_bytes.map(|bytes| Tmpfs::mount(&data_directory, bytes)),
            address,
            peer_address: own.map(|(_, port)| format!("127.0.0.1:{port}")).unwrap_or_default(),
            metrics,
            data_directory,
            log: directory.join(format!("node-{id}.log")),
            config,
            binary: setup.binary.clone().unwrap_or_else(super::binary),
            environment: setup.environment.clone(),
            process: None,
        }
    }

    /// Starts the process, which must not be running.
    pub fn start(&mut self) {
        self.start_with(&[]);
    }

    /// Starts the process with flags that override the configuration file.
    pub fn start_with(&mut self, flags: &[&str]) {
        assert!(self.process.is_none(), "node {} runs already", self.id);
        let mut command = Command::new(&self.binary);
        command
            .args(["server", "--config"])
            .arg(&self.config)
            .args(flags)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| name == "RUST_BACKTRACE"))
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        self.process = Some(Process::spawn_logged(&mut command, &self.log));
    }

    /// Whether the process is alive, even if it is paused.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.ended().is_none())
    }

    /// The exit status, if the process has exited by itself.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.ended()
    }

    /// kill -9.
    pub fn kill(&mut self) {
        self.process.take().expect("the node to kill is running").kill();
    }

    /// The disk of the data directory. Panics without [`Setup::has_power_disks`].
    pub fn disk(&self) -> &PowerDisk {
        self.disk.as_ref().expect("this cluster was started with disks whose power can be cut")
    }

    /// Sends SIGTERM and waits for the exit.
    pub fn terminate(&mut self) -> ExitStatus {
        self.process().signal(Signal::TERM);
        let mut process = self.process.take().expect("the signalled process exists");
        let what = format!("the end of node {} after SIGTERM", self.id);
        until(&what, STOP_TIMEOUT, || process.ended())
    }

    /// SIGSTOP.
    pub fn pause(&self) {
        self.process().signal(Signal::STOP);
    }

    /// SIGCONT.
    pub fn resume(&self) {
        self.process().signal(Signal::CONT);
    }

    /// The most memory the process ever had resident (VmHWM).
    pub fn peak_memory_bytes(&self) -> u64 {
        self.process().memory_bytes("VmHWM")
    }

    /// The memory the process has resident (VmRSS).
    pub fn memory_bytes(&self) -> u64 {
        self.process().memory_bytes("VmRSS")
    }

    /// The processor time that the process has used, of all its threads.
    pub fn processor_time(&self) -> Duration {
        self.process().processor_time()
    }

    pub fn connect(&self) -> Connection {
        Connection::open(&self.address).unwrap_or_else(|error| panic!("cannot connect to node {}: {error}", self.id))
    }

    pub fn pid(&self) -> u32 {
        self.process().id()
    }

    pub fn read_log(&self) -> String {
        fs::read_to_string(&self.log).expect("a node that was started has a log")
    }

    /// Runs `kauri ARGUMENTS --data-dir DIRECTORY` on this node's data directory.
    pub fn run_offline(&self, arguments: &[&str]) -> Output {
        self.offline(arguments).output().expect("kauri can be run")
    }

    fn offline(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(arguments).arg("--data-dir").arg(&self.data_directory).env_clear();
        command
    }

    /// Asserts that `kauri log verify` finds no damage. The node must be down.
    pub fn verify_log(&self) {
        // Tests of upgrades leave directories at the artificial level.
        let output = self.offline(&["log", "verify"]).env("KAURI_NEWEST_FEATURE_LEVEL", "3").output();
        let output = output.expect("kauri can be run");
        assert!(output.status.success(), "kauri log verify of node {}: {output:?}", self.id);
    }

    fn process(&self) -> &Process {
        self.process.as_ref().expect("the node runs")
    }
}

/// A mounted file system of a fixed size, in memory.
#[derive(Debug)]
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(path: &Path, bytes: u64) -> Self {
        fs::create_dir(path).expect("the temporary directory is writable");
        let options = ["-t", "tmpfs", "-o", &format!("size={bytes},mode=700"), "kauri-test"];
        assert!(Process::spawn(Command::new("mount").args(options).arg(path)).wait().success(), "mounting needs root");
        Self(path.to_owned())
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        Process::spawn(Command::new("umount").arg(&self.0)).wait();
    }
}
