//! Clusters for checks that are written in other languages.
//!
//! This module starts and stops the nodes. A script finds them in `KAURI_BOOTSTRAP`, and fails with its exit code.

use std::{
    io,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use super::writer::python;
use crate::{
    cluster::{ApacheKafka, Cluster, Setup, binary},
    process::Process,
};

const SMALL_WAL: &str = "wal_file_bytes = 41943040\nwal_budget_bytes = 335544320";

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
///
/// Panics in the end if a node has exited by itself.
pub(super) fn serve(nodes: usize, setup: &Setup) {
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
    serve_commands(&mut cluster, describe, |it, id| it.node(id).kill(), |it, id| it.node(id).start());
    for node in &mut cluster.nodes {
        assert_eq!(node.ended(), None, "node {} exited by itself", node.id);
    }
}

/// Like [`serve`], with brokers of Apache Kafka.
pub(super) fn serve_apache_kafka(jars: &Path, nodes: usize, properties: &str) {
    let mut brokers = ApacheKafka::start(jars, nodes, properties);
    serve_commands(&mut brokers, |it| it.describe(), ApacheKafka::kill, ApacheKafka::restart);
}

/// Executes the lines of standard input. Prints the nodes at first, and after each line.
fn serve_commands<C>(cluster: &mut C, describe: fn(&mut C) -> Value, kill: fn(&mut C, i32), start: fn(&mut C, i32)) {
    println!("{}", describe(cluster));
    for line in io::stdin().lines() {
        let line = line.expect("standard input can be read");
        match line.split_once(' ').map(|(verb, id)| (verb, id.parse())) {
            Some(("kill", Ok(id))) => kill(cluster, id),
            Some(("start", Ok(id))) => start(cluster, id),
            _ => panic!("expected `kill ID` or `start ID`, found `{line}`"),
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
    let mut cluster = Cluster::start(1);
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
