//! A node loses its data directory while an idempotent producer writes with acks=all: each node in turn, so that in the
//! end no original disk is left.
//!
//! After each loss the node is started on an empty directory, is refilled by the others, and `kauri topic describe`
//! shows it in sync again; partitions that it did not lead keep their leader's epoch all along. Afterwards every
//! acknowledged record is in the log once and in order, also with one of the other nodes gone, and `kauri log verify`
//! finds no damage.

use std::{
    collections::BTreeMap,
    fs,
    process::Command,
    time::{Duration, Instant},
};

use super::{
    Extent,
    kill::{settle, summary},
    writer::Writer,
};
use crate::{
    cluster::{self, Cluster},
    kafka::{Client, Connection, metadata},
    polling::until,
};

const TOPIC: &str = "wiped";
const PARTITIONS: i32 = 6;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Long, because the node copies the whole log while a producer writes at full speed.
const REFILL_TIMEOUT: Duration = Duration::from_secs(300);
const RECORDS: u64 = 500;

pub(super) fn run(extent: Extent) {
    let rounds = match extent {
        Extent::Quick => 1,
        Extent::Full => 12,
    };
    let mut cluster = Cluster::start(3);
    Client::new(&cluster.bootstrap(), TIMEOUT).create_topic(TOPIC, PARTITIONS, 3);
    let mut writer = Writer::start(&cluster, TOPIC, PARTITIONS);
    let mut until_refilled = Vec::new();
    for round in 0..rounds {
        let victim = 1 + round % 3;
        settle(&cluster, &mut writer, TOPIC, PARTITIONS);
        let witness = cluster.nodes.iter().find(|node| node.id != victim).expect("there are three nodes");
        let witness = witness.address.clone();
        let before = until("partitions led by their preferred replicas", TIMEOUT, || preferred_leaders(&witness));

        cluster.node(victim).kill();
        until("a node that is missed", TIMEOUT, || (in_sync(&witness, TOPIC, victim) == 0).then_some(()));
        let node = cluster.node(victim);
        fs::remove_dir_all(&node.data_directory).expect("a data directory can be removed");
        let started = Instant::now();
        node.start();
        let all = PARTITIONS as usize;
        until("a node that is refilled", REFILL_TIMEOUT, || (in_sync(&witness, TOPIC, victim) == all).then_some(()));
        let refilled = started.elapsed();
        let after = leaders(&witness);
        let mut kept = 0;
        for (partition, (leader, epoch)) in before.into_iter().filter(|(_, (leader, _))| *leader != victim) {
            assert_eq!(after[&partition], (leader, epoch), "{TOPIC}-{partition} was led by another node all along");
            kept += 1;
        }
        writer.wait_for(RECORDS, TIMEOUT);
        cluster.wait_until_ready();
        println!(
            "round {round}: node {victim} lost its disk; in sync again after {} ms; {kept} partitions kept leader and epoch",
            refilled.as_millis()
        );
        until_refilled.push(refilled);
    }
    settle(&cluster, &mut writer, TOPIC, PARTITIONS);
    // Kill one node, so that reads depend on a refilled disk.
    cluster.node(2).kill();
    let verified = writer.verify(&cluster, TOPIC, PARTITIONS);
    cluster.node(2).start();
    cluster.wait_until_ready();
    cluster.stop_and_verify();
    summary("from the start on an empty disk to in sync", &until_refilled);
    println!("{} records, {} acknowledged: each once and in order", verified.records, verified.acknowledged);
}

/// Like `leaders`, but `None` until all preferred replicas lead. After that no leadership transfer is due.
fn preferred_leaders(address: &str) -> Option<BTreeMap<i32, (i32, i32)>> {
    let mut connection = Connection::open(address).expect("a running node accepts connections");
    let response = metadata(&mut connection, &[TOPIC]).expect("a running node responds");
    let partitions = &response.topics.first().expect("the response has the topic").partitions;
    let is_preferred = partitions.iter().all(|found| found.replica_nodes.first() == Some(&found.leader_id));
    is_preferred.then(|| leaders(address))
}

/// The leader and leader epoch of each partition, from one node's metadata.
fn leaders(address: &str) -> BTreeMap<i32, (i32, i32)> {
    let mut connection = Connection::open(address).expect("a running node accepts connections");
    let response = metadata(&mut connection, &[TOPIC]).expect("a running node responds");
    let partitions = &response.topics.first().expect("the response has the topic").partitions;
    partitions.iter().map(|found| (found.partition_index, (found.leader_id, found.leader_epoch))).collect()
}

/// The number of partitions for which `kauri topic describe` shows the node in sync.
pub(super) fn in_sync(bootstrap: &str, topic: &str, node: i32) -> usize {
    let output = Command::new(cluster::binary())
        .args(["topic", "describe", topic, "--bootstrap", bootstrap])
        .env_clear()
        .output()
        .expect("the binary can be run");
    let text = String::from_utf8(output.stdout).expect("the output is UTF-8");
    assert!(output.status.success(), "kauri topic describe: {}", String::from_utf8_lossy(&output.stderr));
    let nodes = text.lines().filter_map(|line| Some(line.split_once("in sync ")?.1));
    nodes.filter(|nodes| nodes.split(',').any(|word| word.parse() == Ok(node))).count()
}
