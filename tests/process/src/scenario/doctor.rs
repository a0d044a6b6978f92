//! Checks `kauri doctor` on a cluster that is healthy, lacks a node, and lacks a majority temporarily or for good.

use std::{
    process::{Command, Output},
    time::Duration,
};

use crate::{
    cluster::{Cluster, binary},
    kafka::Client,
    polling::until,
};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn run() {
    let mut cluster = Cluster::start(3);
    Client::new(&cluster.bootstrap(), TIMEOUT).create_topic("orders", 3, 3);
    await_finding(&cluster, 0, "3 partitions on 3 nodes can be written");

    cluster.nodes[1..].iter().for_each(crate::cluster::Node::pause);
    assert_eq!(run_doctor(&cluster).status.code(), Some(1), "kauri doctor exits with 1 when the followers hang");
    cluster.nodes[1..].iter().for_each(crate::cluster::Node::resume);
    await_finding(&cluster, 0, "3 partitions on 3 nodes can be written");

    cluster.nodes[0].kill();
    let text = await_finding(&cluster, 0, "not-in-sync: orders-0, orders-1, orders-2");
    assert!(text.contains("the replicas on the nodes 1 are down or behind"), "{text}");

    cluster.nodes[1].kill();
    let text = await_finding(&cluster, 1, "no-majority: orders-0, orders-1, orders-2");
    assert!(text.contains("of the 3 nodes that hold them, 2 do not answer: 1, 2"), "{text}");
    assert!(text.contains("3 of 3 partitions cannot be written"), "{text}");

    cluster.nodes[2].kill();
    let Output { status, stderr, .. } = run_doctor(&cluster);
    assert_eq!(status.code(), Some(1), "{}", String::from_utf8_lossy(&stderr));

    cluster.nodes.iter_mut().for_each(crate::cluster::Node::start);
    cluster.wait_until_ready();
    await_finding(&cluster, 0, "3 partitions on 3 nodes can be written");

    cluster.nodes[1..].iter_mut().for_each(crate::cluster::Node::kill);
    for node in &mut cluster.nodes[1..] {
        std::fs::remove_dir_all(&node.data_directory).expect("the node has a directory");
        node.start();
    }
    let text = await_finding(&cluster, 1, "majority-lost: orders-0, orders-1, orders-2");
    assert!(text.contains("run `kauri recover`"), "{text}");
}

/// Polls until the output contains `what`, because failure detection takes a moment. Then checks the exit code.
fn await_finding(cluster: &Cluster, code: i32, what: &str) -> String {
    until(&format!("\"{what}\" from the doctor"), TIMEOUT, || {
        let Output { status, stdout, .. } = run_doctor(cluster);
        let text = String::from_utf8(stdout).expect("the output is UTF-8");
        let is_reported = text.contains(what);
        assert!(!is_reported || status.code() == Some(code), "{status}: {text}");
        is_reported.then_some(text)
    })
}

fn run_doctor(cluster: &Cluster) -> Output {
    let mut command = Command::new(binary());
    command.args(["doctor", "--timeout", "5", "--bootstrap", &cluster.bootstrap()]);
    command.output().expect("kauri can be run")
}
