//! Clusters for checks that are written in other languages.
//!
//! This module starts and stops the nodes. A script finds them in `KAURI_BOOTSTRAP`, and fails with its exit code.

use std::{
    io,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use super::{name_and_value, writer::python};
use crate::{
    cluster::{ApacheKafka, Cluster, Setup, binary},
    process::Process,
};

const SMALL_WAL: &str = "wal_file_bytes = 41943040\nwal_budget_bytes = 335544320";

#[derive(clap::Args)]
pub struct ClusterOptions {
    nodes: usize,
    /// Start Apache Kafka from the jars in this directory; in --config, {listeners} are its default listeners
    #[arg(long, value_name = "JARS", conflicts_with_all = ["env", "data", "hosts", "learners", "no_metrics"])]
    apache_kafka: Option<PathBuf>,
    /// Lines for each configuration file; {node} is replaced by the node's id, and {port} by its client port
    #[arg(long, value_name = "LINES", default_value = "")]
    config: String,
    /// An environment variable for the nodes
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value)]
    env: Vec<(String, String)>,
    /// Keep the data directories `node-ID` in this directory; they may exist, and are not removed
    #[arg(long, value_name = "DIRECTORY")]
    data: Option<PathBuf>,
    /// The host of each node
    #[arg(long, value_name = "NAME[,...]", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Configure these nodes as learners
    #[arg(long, value_name = "ID[,...]", value_delimiter = ',')]
    learners: Vec<i32>,
    /// Start the nodes without a metrics listener
    #[arg(long)]
    no_metrics: bool,
    /// Options for the JVM of Apache Kafka, in place of those for short-lived brokers
    #[arg(long, value_name = "OPTIONS", requires = "apache_kafka", allow_hyphen_values = true)]
    jvm: Option<String>,
}

pub(super) fn with(nodes: usize, apache_kafka: Option<&Path>, words: &[String]) {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    if let Some(jars) = apache_kafka {
        let brokers = ApacheKafka::start(jars, nodes, "");
        return run(&mut command, &brokers.bootstrap());
    }
    let mut cluster = Cluster::start(nodes);
    run(&mut command, &cluster.bootstrap());
    cluster.stop();
}

/// Starts a cluster for the parent process, and keeps it until standard input closes.
pub(super) fn serve(options: ClusterOptions) {
    if let Some(jars) = &options.apache_kafka {
        return serve_apache_kafka(jars, &options);
    }
    let setup = Setup {
        configuration: options.config,
        environment: options.env,
        data: options.data,
        hosts: options.hosts,
        learners: options.learners,
        without_metrics: options.no_metrics,
        ..Setup::default()
    };
    serve_kauri(options.nodes, &setup);
}

/// Panics in the end if a node has exited by itself.
fn serve_kauri(nodes: usize, setup: &Setup) {
    let mut cluster = Cluster::start_unchecked(nodes, setup);
    let describe = |cluster: &mut Cluster| {
        let nodes = cluster.nodes.iter_mut().map(|node| {
            json!({
                "pid": node.is_running().then(|| node.pid()),
                "address": node.address,
                "peer_address": node.peer_address,
                "metrics": node.metrics,
                "data_directory": node.data_directory,
                "log": node.log,
            })
        });
        nodes.collect()
    };
    serve_commands(&mut cluster, describe, |it, id| it.node(id).kill(), |it, id, flags| it.node(id).start_with(flags));
    for node in &mut cluster.nodes {
        assert_eq!(node.ended(), None, "node {} exited by itself", node.id);
    }
}

fn serve_apache_kafka(jars: &Path, options: &ClusterOptions) {
    let mut brokers = ApacheKafka::start_with(jars, options.nodes, &options.config, options.jvm.as_deref());
    let start = |brokers: &mut ApacheKafka, id: i32, flags: &[&str]| {
        assert!(flags.is_empty(), "a broker of Apache Kafka takes no flags");
        brokers.restart(id);
    };
    serve_commands(&mut brokers, |it| it.describe(), ApacheKafka::kill, start);
}

/// Executes the lines of standard input. Prints the nodes at first, and after each line.
fn serve_commands<C>(
    cluster: &mut C,
    describe: fn(&mut C) -> Value,
    kill: fn(&mut C, i32),
    start: fn(&mut C, i32, &[&str]),
) {
    println!("{}", describe(cluster));
    for line in io::stdin().lines() {
        let line = line.expect("standard input can be read");
        let words: Vec<&str> = line.split_whitespace().collect();
        let parse = |id: &str| id.parse().expect("the id of a node is a number");
        match words.as_slice() {
            ["kill", id] => kill(cluster, parse(id)),
            ["start", id, flags @ ..] => start(cluster, parse(id), flags),
            _ => panic!("expected `kill ID` or `start ID [FLAG...]`, found `{line}`"),
        }
        println!("{}", describe(cluster));
    }
}

pub(super) fn reassign_tools(jars: &Path) {
    let mut cluster = Cluster::start(3);
    cluster.join("");
    run(Command::new("tests/clients/java/reassign-tools").arg(jars).arg(binary()), &cluster.bootstrap());
}

pub(super) fn feature_tool(jars: &Path) {
    let mut cluster = Cluster::start_with(1, "newest_feature_level = 1");
    let bootstrap = cluster.bootstrap();
    let check = |build| run(Command::new("tests/clients/java/feature-tool").arg(jars).arg(build), &bootstrap);
    check("old");
    cluster.stop();
    cluster.node(1).start_with(&["--newest-feature-level", "2"]);
    cluster.wait_until_ready();
    check("new");
}

pub(super) fn full_disk() {
    let configuration = format!("{SMALL_WAL}\nsegment_bytes = 16777216");
    let mut cluster = Cluster::start_as(3, &Setup { configuration, tmpfs_bytes: Some(600 << 20), ..Setup::default() });
    run(Command::new(python()).arg("tests/clients/python/full_disk.py").args(disks(&cluster)), &cluster.bootstrap());
    cluster.stop_and_verify();
}

pub(super) fn disk_balance() {
    let setup = Setup { tmpfs_bytes: Some(5 << 30), ..Setup::with(SMALL_WAL) };
    let run_step = |cluster: &Cluster, step| {
        run(
            Command::new("tests/process/disk-balance").arg(step).arg(binary()).args(disks(cluster)),
            &cluster.bootstrap(),
        );
    };
    let mut cluster = Cluster::start_as(3, &setup);
    run_step(&cluster, "fill");
    cluster.configure_joining(setup).start();
    cluster.wait_until_ready();
    run_step(&cluster, "check");
}

fn disks(cluster: &Cluster) -> impl Iterator<Item = &PathBuf> {
    cluster.nodes.iter().map(|node| &node.data_directory)
}

/// Panics if the script fails, which keeps the data and logs of the cluster.
fn run(script: &mut Command, bootstrap: &str) {
    let status = Process::spawn(script.env("KAURI_BOOTSTRAP", bootstrap)).wait();
    assert!(status.success(), "{script:?} failed with {status}");
}
