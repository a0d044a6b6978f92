//! Clusters of Apache Kafka, whose brokers can be killed and started again.
//!
//! Each node is a combined broker and controller, with its files in one temporary directory. The directory is removed
//! at the end, unless the thread panics.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{READY_TIMEOUT, free_ports};
use crate::{
    kafka::{self, Connection},
    polling::until,
    process::Process,
};

/// Any 16 bytes, in base 64.
const CLUSTER_ID: &str = "a2F1cmkta2Fma2EtdGVzdA";
/// The brokers of tests are short-lived, so the optimising JIT compiler would only waste CPU time.
const JVM_OPTIONS: &str = "-Xmx512m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC";

/// Nodes with the ids 1, 2, and so on.
#[derive(Debug)]
pub struct ApacheKafka {
    jars: PathBuf,
    jvm_options: String,
    addresses: Vec<String>,
    processes: Vec<Option<Process>>,
    directory: TempDir,
}

impl ApacheKafka {
    /// Starts the brokers and waits until they know each other. `jars` is the directory that
    /// `tests/clients/apache-kafka/fetch` has filled. `properties` are further lines for each broker, which override
    /// the defaults. In them, `{listeners}` is replaced by the broker's default listeners.
    pub fn start(jars: &Path, nodes: usize, properties: &str) -> Self {
        Self::start_with(jars, nodes, properties, None)
    }

    /// Like [`Self::start`]. `jvm_options` are separated by spaces, and replace the options for short-lived brokers.
    pub fn start_with(jars: &Path, nodes: usize, properties: &str, jvm_options: Option<&str>) -> Self {
        let addresses: Vec<String> = free_ports(2 * nodes).iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let (clients, controllers) = addresses.split_at(nodes);
        let voters: Vec<String> = (1..).zip(controllers).map(|(id, address)| format!("{id}@{address}")).collect();
        let directory = TempDir::with_prefix("kauri-tests-kafka-").expect("a temporary directory can be made");
        let mut cluster = Self {
            jars: jars.to_owned(),
            jvm_options: jvm_options.unwrap_or(JVM_OPTIONS).to_owned(),
            addresses: clients.to_vec(),
            processes: Vec::new(),
            directory,
        };
        let (voters, majority) = (voters.join(","), nodes / 2 + 1);
        for (id, (client, controller)) in (1..).zip(clients.iter().zip(controllers)) {
            let listeners = format!("PLAINTEXT://{client},CONTROLLER://{controller}");
            let properties = properties.replace("{listeners}", &listeners);
            let text = format!(
                "process.roles=broker,controller\nnode.id={id}\ncontroller.quorum.voters={voters}\n\
                 listeners={listeners}\ncontroller.listener.names=CONTROLLER\n\
                 log.dirs={}\ndefault.replication.factor={nodes}\nmin.insync.replicas={majority}\n\
                 offsets.topic.replication.factor={nodes}\ntransaction.state.log.replication.factor={nodes}\n\
                 transaction.state.log.min.isr={majority}\nshare.coordinator.state.topic.replication.factor={nodes}\n\
                 share.coordinator.state.topic.min.isr={majority}\n{properties}\n",
                cluster.file(id, "data").display()
            );
            fs::write(cluster.file(id, "properties"), text).expect("the temporary directory is writable");
            let mut format = cluster.java("kafka.tools.StorageTool");
            format.args(["format", "--cluster-id", CLUSTER_ID, "--config"]).arg(cluster.file(id, "properties"));
            cluster.processes.push(Some(Process::spawn_logged(&mut format, &cluster.file(id, "log"))));
        }
        for id in 1..=cluster.processes.len() as i32 {
            let status = cluster.process(id).take().expect("the process was started").wait();
            assert!(status.success(), "the storage of broker {id} cannot be formatted");
            cluster.restart(id);
        }
        cluster.wait_until_ready();
        cluster
    }

    /// The client addresses, separated by commas.
    pub fn bootstrap(&self) -> String {
        self.addresses.join(",")
    }

    /// An array with the `pid`, `address`, `data_directory` and `log` of each broker. A killed broker's `pid` is null.
    pub fn describe(&self) -> Value {
        let brokers = (1..).zip(&self.addresses).zip(&self.processes).map(|((id, address), process)| {
            json!({
                "pid": process.as_ref().map(Process::id),
                "address": address,
                "data_directory": self.file(id, "data"),
                "log": self.file(id, "log"),
            })
        });
        brokers.collect()
    }

    /// kill -9.
    pub fn kill(&mut self, id: i32) {
        self.process(id).take().expect("the broker to kill is running").kill();
    }

    /// Starts a broker that does not run, and does not wait for it.
    pub fn restart(&mut self, id: i32) {
        let process =
            Process::spawn_logged(self.java("kafka.Kafka").arg(self.file(id, "properties")), &self.file(id, "log"));
        assert!(self.process(id).replace(process).is_none(), "broker {id} runs already");
    }

    fn wait_until_ready(&mut self) {
        let knows_all = |address: &String| {
            Connection::open(address)
                .and_then(|mut connection| kafka::metadata(&mut connection, &[]))
                .is_ok_and(|metadata| metadata.brokers.len() == self.addresses.len())
        };
        until("Apache Kafka serves", 3 * READY_TIMEOUT, || {
            for process in self.processes.iter_mut().flatten() {
                assert_eq!(process.ended(), None, "a broker has ended");
            }
            self.addresses.iter().all(knows_all).then_some(())
        });
    }

    fn java(&self, class: &str) -> Command {
        let mut command = Command::new("java");
        command.args(self.jvm_options.split_whitespace());
        command.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp"]).arg(self.jars.join("*")).arg(class);
        command
    }

    fn process(&mut self, id: i32) -> &mut Option<Process> {
        &mut self.processes[id as usize - 1]
    }

    fn file(&self, id: i32, extension: &str) -> PathBuf {
        self.directory.path().join(format!("broker-{id}.{extension}"))
    }
}

impl Drop for ApacheKafka {
    fn drop(&mut self) {
        self.processes.clear();
        if std::thread::panicking() {
            self.directory.disable_cleanup(true);
            eprintln!("data and logs of Apache Kafka are kept in {}", self.directory.path().display());
        }
    }
}
