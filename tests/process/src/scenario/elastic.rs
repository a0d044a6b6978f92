//! Nodes join, are drained and leave while an idempotent producer writes with acks=all. Everything is done with the
//! commands that an operator has. Afterwards every acknowledged record is in the log once and in order.
//!
//! With `--full`, the test has 300 partitions and adds upgrades, automatic node ids and traffic balancing. Other
//! scenarios here measure a large replica move, an already balanced cluster, and a cluster of thirty nodes.

use std::{
    collections::BTreeSet,
    fs,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use kauri_client::admin::{Balance, NodeIntent};

use super::{
    Extent,
    feed::{runtime, sdk_client},
    metrics,
    wipe::in_sync,
    writer::Writer,
};
use crate::{
    cluster::{self, Cluster, Setup},
    kafka::Client,
    polling::until,
};

const TOPIC: &str = "elastic";
const PARTITIONS: i32 = 4;
const TIMEOUT: Duration = Duration::from_secs(300);
const DRAIN_MAX: Duration = Duration::from_secs(5);
const RECORDS: u64 = 500;
/// The duration of one latency sample.
const SAMPLE_SECONDS: &str = "10";

pub(super) fn run(extent: Extent) {
    grow_drain_and_shrink(if extent == Extent::Full { 296 } else { 12 });
    join_with_a_cluster_key();
    if extent == Extent::Full {
        one_to_three_to_one();
        join_with_automatic_ids();
        upgrade_and_replace();
        spread_traffic();
    }
}

/// Balances traffic when replica counts are even, but node 1 leads all partitions that have producers.
fn spread_traffic() {
    let mut cluster = Cluster::start_with(3, "traffic_window_ms = 10000\ntraffic_floor_bytes_per_second = 100000");
    let mut client = Client::new(&cluster.bootstrap(), TIMEOUT);
    for (number, nodes) in ["1,2,3", "2,3,1", "3,1,2"].iter().cycle().take(9).enumerate() {
        client.create_topic(&format!("t{number}"), 1, 3);
        kauri(&cluster, &format!("topic reassign t{number} --partition 0 --to {nodes}"), 0);
    }
    kauri(&cluster, "balance --mode suggest", 0);
    kauri(&cluster, "balance --unpin", 0);
    let busy = ["t0", "t3", "t6"];
    let producers =
        busy.map(|topic| spawn(&cluster, &format!("bench produce --topic {topic} --rate 200 --seconds 30")));
    let traffic = |cluster: &Cluster| -> Vec<u64> {
        balance(cluster).nodes.values().filter_map(|node| Some(node.traffic? >> 10)).collect()
    };
    until("two suggestions", TIMEOUT, || (balance(&cluster).moves.len() >= 2).then_some(()));
    assert!(kauri(&cluster, "balance", 0).contains("a node has more traffic than the others"));
    let before = traffic(&cluster);
    kauri(&cluster, "balance --mode auto --watch", 0);
    let after = traffic(&cluster);
    until("a busy partition on each node", TIMEOUT, || {
        let mut client = Client::new(&cluster.bootstrap(), TIMEOUT);
        (BTreeSet::from(busy.map(|topic| client.leader_id(topic, 0))).len() == 3).then_some(())
    });
    producers.into_iter().for_each(|producer| drop(finish(producer, "bench produce", 0)));
    cluster.assert_all_running();
    println!("traffic of each node in KiB/s: {before:?} with even counts, {after:?} after balancing");
}

/// Tests a rolling upgrade. The "new" build is the same binary with the test-only feature level 3 enabled.
fn upgrade_and_replace() {
    let mut cluster = Cluster::start(3);
    kauri(&cluster, &format!("topic create {TOPIC} --partitions {PARTITIONS}"), 0);
    let mut writer = Writer::start(&cluster, TOPIC, PARTITIONS);
    let mut install = |cluster: &mut Cluster, id: i32, level: &str| {
        assert!(cluster.node(id).terminate().success());
        cluster.node(id).start_with(&["--newest-feature-level", level]);
        cluster.wait_until_ready();
        writer.wait_for(RECORDS, TIMEOUT);
    };
    (1..=3).for_each(|id| install(&mut cluster, id, "3"));
    assert!(kauri(&cluster, "upgrade status", 0).contains("every node knows level 3"));
    install(&mut cluster, 2, "2");
    assert!(kauri(&cluster, "upgrade status", 0).contains("upgrade node 2"));
    assert!(kauri(&cluster, "upgrade finalize", 3).contains("node 2"));
    install(&mut cluster, 2, "3");
    kauri(&cluster, "upgrade finalize", 0);
    writer.wait_for(RECORDS, TIMEOUT);
    assert!(cluster.node(2).terminate().success());
    cluster.node(2).start();
    assert_eq!(until("the end of the old build", TIMEOUT, || cluster.node(2).ended()).code(), Some(3));
    for words in [["log", "verify"], ["log", "dump"], ["recover", "--yes"]] {
        let output = cluster.node(2).run_offline(&words);
        let is_named = String::from_utf8_lossy(&output.stderr).contains("has feature level 3");
        assert!(output.status.code() == Some(3) && is_named, "{words:?} of the old build: {output:?}");
    }
    println!("three nodes were upgraded one by one; one went back before the finalization, and could not afterwards");

    kauri(&cluster, "node replace 2 --with 2", 2);
    assert!(kauri(&cluster, &format!("topic reassign {TOPIC} --partition 0 --to 1,9,3"), 1).contains("node 9"));
    let replacement = spawn(&cluster, "node replace 2 --with 4");
    until("a successor", TIMEOUT, || balance(&cluster).nodes[&2].successor);
    cluster.nodes.retain(|node| node.id != 2);
    cluster.join_unchecked("newest_feature_level = 3");
    finish(replacement, "node replace 2 --with 4", 0);
    assert!(balance(&cluster).nodes.keys().eq(&[1, 3, 4]));
    println!("a node that is down was replaced");
    verify(&mut cluster, writer);
}

/// Checks that no replica moves for an hour after a fourth node has received its share of 300 partitions.
pub(super) fn rest(extent: Extent) {
    let mut cluster = Cluster::start(3);
    kauri(&cluster, "topic create many --partitions 300", 0);
    kauri(&cluster, "bench produce --topic many --records 300000", 0);
    cluster.join("");
    kauri(&cluster, "balance --watch", 0);
    let shares = |cluster: &Cluster| -> Vec<_> {
        balance(cluster).nodes.values().map(|node| (node.replicas, node.bytes >> 20)).collect()
    };
    println!("replicas and MiB of each node: {:?}", shares(&cluster));
    let placement = |cluster: &Cluster| -> Vec<Vec<i32>> {
        let runtime = runtime();
        let topics = runtime.block_on(sdk_client(&runtime, cluster).admin().describe_all_topics());
        let topics = topics.expect("the cluster responds").into_values().filter_map(Result::ok);
        topics.flat_map(|topic| topic.partitions.into_values()).map(|partition| partition.replicas).collect()
    };
    let (before, started) = (placement(&cluster), Instant::now());
    while started.elapsed() < Duration::from_secs(if extent == Extent::Full { 3600 } else { 20 }) {
        kauri(&cluster, "bench produce --topic many --rate 100 --seconds 10", 0);
        assert_eq!(balance(&cluster).moves, [], "after {:?}", started.elapsed());
        assert_eq!(placement(&cluster), before, "after {:?}", started.elapsed());
    }
    println!("no move for {} s beside a producer: {:?}", started.elapsed().as_secs(), shares(&cluster));
    cluster.assert_all_running();
}

/// Grows a cluster from one node to thirty and back to one, and measures the resource use of idle nodes.
pub(super) fn thirty_nodes(extent: Extent) {
    const IDLE: Duration = Duration::from_secs(20);
    let mut cluster = Cluster::start(1);
    kauri(&cluster, &format!("topic create {TOPIC} --partitions 100"), 0);
    kauri(&cluster, &format!("bench produce --topic {TOPIC} --records 10000"), 0);
    let records = |cluster: &Cluster| {
        let mut lines: Vec<String> = kauri(cluster, &format!("consume {TOPIC} --offset earliest --exit --json"), 0)
            .lines()
            .map(str::to_owned)
            .collect();
        lines.sort();
        lines
    };
    let before = records(&cluster);
    assert!(before.len() >= 10_000);
    let most = if extent == Extent::Full { 30 } else { 7 };
    for nodes in [3, most] {
        let started = Instant::now();
        (cluster.nodes.len()..nodes).for_each(|_| cluster.join(""));
        kauri(&cluster, "balance --watch", 0);
        let (took, balance) = (started.elapsed().as_secs(), balance(&cluster));
        let replicas: BTreeSet<u64> = balance.nodes.values().map(|node| node.replicas).collect();
        assert!(replicas.last() <= replicas.first().map(|least| least + 1).as_ref(), "{replicas:?}");
        let voters = balance.nodes.values().filter(|node| node.is_voter).count();
        let used = |cluster: &Cluster| cluster.nodes.iter().map(cluster::Node::processor_time).sum::<Duration>();
        let busy = used(&cluster);
        thread::sleep(IDLE);
        let percent = 100.0 * (used(&cluster) - busy).as_secs_f64() / IDLE.as_secs_f64() / nodes as f64;
        println!(
            "{nodes} nodes after {took} s: {replicas:?} replicas each, {voters} voters, idle {percent:.2} % of a processor each"
        );
    }
    let started = Instant::now();
    let leaving: Vec<i32> = cluster.nodes.iter().skip(1).map(|node| node.id).collect();
    let ids: Vec<String> = leaving.iter().map(i32::to_string).collect();
    kauri(&cluster, &format!("node remove {} --lower-replicas", ids.join(" ")), 0);
    leaving.into_iter().for_each(|id| await_end(&mut cluster, id));
    assert!(records(&cluster) == before, "the records have changed");
    println!("1 node after {} s, with all records", started.elapsed().as_secs());
}

fn grow_drain_and_shrink(idle_partitions: i32) {
    let mut cluster = Cluster::start(3);
    let mut client = Client::new(&cluster.bootstrap(), TIMEOUT);
    client.create_topic(TOPIC, PARTITIONS, 3);
    client.create_topic("idle", idle_partitions, 3);
    let mut writer = Writer::start(&cluster, TOPIC, PARTITIONS);
    writer.wait_for(RECORDS, TIMEOUT);

    let started = Instant::now();
    cluster.join("");
    kauri(&cluster, "balance --watch", 0);
    let replicas: Vec<u64> = balance(&cluster).nodes.values().map(|node| node.replicas).collect();
    let even = 3 * u64::from((PARTITIONS + idle_partitions).unsigned_abs()) / 4;
    assert_eq!(replicas, [even; 4], "replicas are spread evenly over the nodes");
    println!("a fourth node joined: {replicas:?} replicas after {} ms", started.elapsed().as_millis());

    let leader = client.leader_id(TOPIC, 0);
    writer.report();
    let started = Instant::now();
    kauri(&cluster, &format!("node maintenance {leader}"), 0);
    until("no leader on the node in maintenance", DRAIN_MAX, || {
        let has_moved = (0..PARTITIONS).all(|partition| client.leader_id(TOPIC, partition) != leader);
        (has_moved && balance(&cluster).nodes[&leader].leaders == 0).then_some(())
    });
    let drained = started.elapsed();
    assert!(drained <= DRAIN_MAX, "node {leader} led partitions for {drained:?}");
    assert!(kauri(&cluster, "doctor", 0).contains("node-in-maintenance"));
    assert!(cluster.node(leader).terminate().success());
    let gap = writer.wait_for(RECORDS, TIMEOUT).into_iter().max().unwrap_or_default();
    cluster.node(leader).start();
    cluster.wait_until_ready();
    assert_eq!(balance(&cluster).nodes[&leader].intent, Some(NodeIntent::Active), "a start ends the maintenance");
    println!(
        "maintenance: no leader after {} ms; longest wait of a producer {} ms",
        drained.as_millis(),
        gap.as_millis()
    );

    assert!(kauri(&cluster, "node remove 1 2", 3).contains("--lower-replicas"));
    assert!(kauri(&cluster, "node remove 1 --dry-run", 0).contains("a node leaves"));
    assert_eq!(balance(&cluster).nodes[&1].intent, Some(NodeIntent::Active));

    // Throttle the moves, so that they are still running when nodes are killed.
    kauri(&cluster, "balance --rate 1000", 0);
    let started = Instant::now();
    let removal = spawn(&cluster, "node remove 1");
    for id in 1..=4 {
        until("a move under way", TIMEOUT, || balance(&cluster).moves.iter().find_map(|it| it.running_for));
        cluster.node(id).kill();
        writer.wait_for(RECORDS, TIMEOUT);
        cluster.node(id).start();
        cluster.wait_until_ready();
    }
    kauri(&cluster, "balance --rate 0", 0);
    finish(removal, "node remove 1", 0);
    await_end(&mut cluster, 1);
    println!("node 1 removed after {} ms, with kill -9 of each node in turn", started.elapsed().as_millis());
    verify(&mut cluster, writer);
}

fn one_to_three_to_one() {
    let mut cluster = Cluster::start(1);
    kauri(&cluster, &format!("topic create {TOPIC} --partitions {PARTITIONS}"), 0);
    let mut writer = Writer::start(&cluster, TOPIC, PARTITIONS);
    writer.wait_for(RECORDS, TIMEOUT);
    let started = Instant::now();
    cluster.join("");
    cluster.join("");
    until("three replicas and three voters", TIMEOUT, || {
        let balance = balance(&cluster);
        let all = u64::from(PARTITIONS.unsigned_abs());
        (balance.moves.is_empty() && balance.nodes.values().all(|node| node.is_voter && node.replicas == all))
            .then_some(())
    });
    let grown = started.elapsed();
    writer.wait_for(RECORDS, TIMEOUT);
    refuse_unsafe_stops(&mut cluster);
    let started = Instant::now();
    // Remove the original node 1 too, so that verification reads only data that was copied to a new node.
    kauri(&cluster, "node remove 1 2 --lower-replicas", 0);
    await_end(&mut cluster, 1);
    await_end(&mut cluster, 2);
    println!("1 -> 3 nodes in {} ms, 3 -> 1 in {} ms", grown.as_millis(), started.elapsed().as_millis());
    verify(&mut cluster, writer);
    // Restart node 3 only now: a running writer would lose its last connection and fall back to the removed node 1.
    cluster.node(3).start();
    kauri(&cluster, &format!("bench produce --topic {TOPIC} --records {RECORDS}"), 0);
}

/// Checks that `node maintenance` lets only one of three nodes stop at a time, and none during a node removal.
fn refuse_unsafe_stops(cluster: &mut Cluster) {
    let in_maintenance = |cluster: &Cluster| -> Vec<i32> {
        balance(cluster).nodes.into_iter().filter(|(_, node)| node.is_in_maintenance).map(|(id, _)| id).collect()
    };
    assert!(kauri(cluster, "node maintenance 2 3", 3).contains("the metadata group and 4 partitions (elastic-0"));
    assert!(kauri(cluster, "node cordon 3", 0).contains("warning"));
    assert!(kauri(cluster, "topic create refused", 1).contains("kauri node activate 3"));
    kauri(cluster, "node maintenance 3 --timeout 300", 0);
    assert!(kauri(cluster, "node maintenance 2 --timeout 5", 3).contains("node 3 is down, behind or in maintenance"));
    assert_eq!(in_maintenance(cluster), [3]);

    assert!(cluster.node(3).terminate().success());
    let next = spawn(cluster, "node maintenance 2 --timeout 300");
    cluster.node(3).start();
    finish(next, "node maintenance 2", 0);
    assert_eq!(in_maintenance(cluster), [2], "the command has waited for the restart of node 3");
    assert_eq!(balance(cluster).nodes[&3].intent, Some(NodeIntent::Cordoned));
    assert!(kauri(cluster, "node maintenance 3 --allow-unavailable", 0).contains("warning"));
    kauri(cluster, "node activate 2 3", 0);

    // Partitions lose their third replica and regain it.
    kauri(cluster, "balance --mode off", 0);
    kauri(cluster, "node remove 3 --lower-replicas --no-wait", 0);
    assert!(kauri(cluster, "node maintenance 1", 3).contains("(elastic-"));
    let emptied = cluster.node(3).data_directory.clone();
    await_end(cluster, 3);
    fs::remove_dir_all(emptied).expect("a data directory can be removed");
    cluster.join("");
    until("the third replicas", TIMEOUT, || {
        let balance = balance(cluster);
        (balance.moves.is_empty() && balance.nodes.values().all(|node| node.replicas == 4)).then_some(())
    });
    kauri(cluster, "balance --mode auto", 0);
}

/// Three nodes start together with `--node auto`. The harness keeps calling them 4, 5 and 6.
fn join_with_automatic_ids() {
    const AUTO: [&str; 2] = ["--node", "auto"];
    let mut cluster = Cluster::start(3);
    kauri(&cluster, &format!("topic create {TOPIC} --partitions {PARTITIONS}"), 0);
    let mut writer = Writer::start(&cluster, TOPIC, PARTITIONS);
    writer.wait_for(RECORDS, TIMEOUT);
    (4..=6).for_each(|_| cluster.configure_joining(Setup::default()).start_with(&AUTO));
    let settled_ids = |cluster: &mut Cluster| -> Vec<i32> {
        cluster.wait_until_ready();
        kauri(cluster, "balance --watch", 0);
        let nodes = balance(cluster).nodes;
        assert!(nodes.values().all(|node| node.replicas == 2 && node.down_for.is_none()), "{nodes:?}");
        nodes.into_keys().collect()
    };
    let ids = settled_ids(&mut cluster);
    assert_eq!(ids.len(), 6);

    // Node 1 and node 4 lose their disks, one after the other. Node 5 gets another peer address.
    for id in [1, 4] {
        cluster.node(id).kill();
        fs::remove_dir_all(&cluster.node(id).data_directory).expect("a data directory can be removed");
        let peer_address = cluster.node(id).peer_address.clone();
        cluster.node(id).start_with(&[&AUTO[..], &["--peer-listen", &peer_address]].concat());
        assert_eq!(settled_ids(&mut cluster), ids, "node {id} is the same node with a new disk");
        let address = &cluster.node(id).address;
        until("all replicas in sync", TIMEOUT, || {
            (ids.iter().map(|id| in_sync(address, TOPIC, *id)).sum::<usize>() == 12).then_some(())
        });
        writer.wait_for(RECORDS, TIMEOUT);
    }
    assert!(cluster.node(5).terminate().success());
    let elsewhere = format!("127.0.0.1:{}", cluster::free_ports(1)[0]);
    cluster.node(5).start_with(&[&AUTO[..], &["--peer-listen", &elsewhere]].concat());
    assert_eq!(settled_ids(&mut cluster), ids, "the data directory keeps its id");

    // A new node at node 5's old address must be refused: it derives the same automatic id as node 5.
    let vacant = cluster.node(5).peer_address.clone();
    cluster.configure_joining(Setup::default()).start_with(&[&AUTO[..], &["--peer-listen", &vacant]].concat());
    let refused = cluster.node(7).data_directory.clone();
    await_end(&mut cluster, 7);
    fs::remove_dir_all(refused).expect("a data directory can be removed");

    kauri(&cluster, "node remove 1 2 3", 0);
    (1..=3).for_each(|id| await_end(&mut cluster, id));
    println!("nodes {:?} joined together with automatic ids, kept them, and took over", &ids[3..]);

    // A node with an explicit id joins at the address of a member that is down.
    let taken = cluster.node(6).peer_address.clone();
    assert!(cluster.node(6).terminate().success());
    cluster.configure_joining(Setup::default()).start_with(&["--peer-listen", &taken]);
    cluster.nodes.retain(|node| node.id != 6);
    cluster.wait_until_ready();
    assert!(kauri(&cluster, "doctor", 0).contains(&format!("node 7 has its peer address {taken}")));
    let old = balance(&cluster).nodes.into_iter().find(|(_, node)| node.down_for.is_some()).expect("a node is down").0;
    kauri(&cluster, &format!("node replace {old} --with 7"), 0);
    verify(&mut cluster, writer);
}

fn join_with_a_cluster_key() {
    let keys = tempfile::tempdir().expect("a temporary directory can be made");
    let [key, other] = ["cluster.key", "other.key"].map(|name| {
        let path = keys.path().join(name).display().to_string();
        let made = Command::new(cluster::binary()).args(["key", "new", &path]).output().expect("the binary can be run");
        assert!(made.status.success(), "kauri key new: {made:?}");
        path
    });
    let mut cluster = Cluster::start_unchecked(1, &Setup::with(&format!("cluster_key = {key:?}")));
    let admin = |cluster: &Cluster, words: &str| kauri(cluster, &format!("{words} --cluster-key {key}"), 0);
    admin(&cluster, "topic create secret");
    admin(&cluster, "bench produce --topic secret --records 100");
    cluster.join_unchecked(&format!("cluster_key = {other:?}"));
    cluster.join_unchecked(&format!("cluster_key = {key:?}"));
    // The node with the wrong key keeps running, but must not be a bootstrap address.
    let _stranger = cluster.nodes.remove(1);
    let ids = |cluster: &Cluster| -> Vec<String> {
        admin(cluster, "node list").lines().skip(1).map(|line| line[..1].to_owned()).collect()
    };
    until("node 3 in the cluster", TIMEOUT, || (ids(&cluster).len() > 1).then_some(()));
    admin(&cluster, "node remove 1 --lower-replicas");
    await_end(&mut cluster, 1);
    assert_eq!(ids(&cluster), ["3"], "node 2 has another key");
    admin(&cluster, "consume secret --offset earliest --count 100");
    println!("with a cluster key: a node joined and took over, and one with another key did not");
}

/// Measures moving replicas to a fourth node while producers write at half of their maximum throughput.
pub(super) fn measure_a_move(extent: Extent) {
    // Three quarters of the data move. With `--full`, this needs 50 GiB of disk.
    let gib: u64 = if extent == Extent::Full { 14 } else { 2 };
    let mut cluster = Cluster::start_with(3, "balance = \"suggest\"\nretention_check_interval_ms = 1000");
    let mut client = Client::new(&cluster.bootstrap(), TIMEOUT);
    client.create_topic("bulk", 12, 3);
    client.create_topic_with("load", 3, 3, &[("retention.bytes", "100000000"), ("segment.bytes", "33554432")]);
    // Pin these partitions, so that the fourth node gets only partitions that do not grow.
    for (partition, nodes) in ["1,2,3", "2,3,1", "3,1,2"].iter().enumerate() {
        kauri(&cluster, &format!("topic reassign load --partition {partition} --to {nodes}"), 0);
    }
    let filled = kauri(&cluster, &format!("bench produce --topic bulk --records {} --json", gib << 20), 0);
    let rate = number(&filled, "/records_per_second") / 2.0;
    let load = format!("bench produce --topic load --rate {rate:.0} --seconds {SAMPLE_SECONDS} --json");
    let p99 = |cluster: &Cluster| number(&kauri(cluster, &load, 0), "/latency_ms/p99");
    let mut before: Vec<f64> = (0..if extent == Extent::Full { 6 } else { 3 }).map(|_| p99(&cluster)).collect();

    cluster.join("balance = \"suggest\"");
    until("a plan", TIMEOUT, || (!balance(&cluster).moves.is_empty()).then_some(()));
    let (started, mut during) = (Instant::now(), Vec::new());
    let mut moves = spawn(&cluster, "balance --mode auto --watch");
    let took = thread::scope(|scope| {
        let watcher = scope.spawn(|| (moves.wait().expect("a child can be waited for"), started.elapsed()));
        while !watcher.is_finished() {
            during.push(p99(&cluster));
        }
        let (status, took) = watcher.join().expect("waiting does not panic");
        assert!(status.success(), "kauri balance --watch ended with {status}");
        took.as_secs_f64()
    });
    let moved = metrics::read(cluster.node(4), "kauri_moved_bytes_total", &[]);
    // Use node 4's final size: above 75 % disk usage, the balancer's first plan covers only some of the moves.
    let (needed, in_gib) = (balance(&cluster).nodes[&4].bytes as f64, f64::from(1 << 30));
    println!("{:.2} GiB moved in {took:.0} s", needed / in_gib);
    println!(
        "p99 of produce at {rate:.0} records/s in ms, each of {SAMPLE_SECONDS} s: before {before:.1?}, during {during:.1?}"
    );
    for samples in [&mut before, &mut during] {
        samples.sort_by(f64::total_cmp);
    }
    for (name, percent) in [("median", 50), ("worst", 100)] {
        let [before, during] = [&before, &during].map(|samples| samples[(samples.len() - 1) * percent / 100]);
        println!("{name} sample: {before:.1} ms before, {during:.1} ms during; the goal is {:.1}", 1.5 * before + 5.0);
    }
    println!("bytes fetched: {:.3} times those needed", moved / needed);
    assert!(moved <= 1.05 * needed, "{moved} bytes were fetched, and {needed} needed");
    cluster.assert_all_running();
}

/// A number in the report of `kauri bench --json`, by its JSON pointer.
fn number(output: &str, pointer: &str) -> f64 {
    let report = output.lines().find_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    report.and_then(|report| report.pointer(pointer)?.as_f64()).unwrap_or_else(|| panic!("no {pointer} in {output}"))
}

/// Waits until a removed or refused node exits by itself, and drops it from `cluster`.
fn await_end(cluster: &mut Cluster, id: i32) {
    let status = until(&format!("the end of node {id}"), TIMEOUT, || cluster.node(id).ended());
    assert_eq!(status.code(), Some(3), "node {id} was removed or refused");
    cluster.nodes.retain(|node| node.id != id);
}

fn verify(cluster: &mut Cluster, mut writer: Writer) {
    writer.wait_for(RECORDS, TIMEOUT);
    let verified = writer.verify(cluster, TOPIC, PARTITIONS);
    cluster.stop_and_verify();
    println!("{} records, {} acknowledged: each once and in order", verified.records, verified.acknowledged);
}

fn balance(cluster: &Cluster) -> Balance {
    let runtime = runtime();
    let admin = sdk_client(&runtime, cluster).admin().timeout(TIMEOUT);
    runtime.block_on(admin.describe_balance(&[])).expect("the cluster has a controller")
}

/// Runs a command, which must end with this code. Returns standard output, followed by standard error.
fn kauri(cluster: &Cluster, words: &str, code: i32) -> String {
    finish(spawn(cluster, words), words, code)
}

fn spawn(cluster: &Cluster, words: &str) -> Child {
    let mut command = Command::new("timeout");
    command.arg((4 * TIMEOUT).as_secs().to_string()).arg(cluster::binary()).args(words.split(' '));
    command.args(["--bootstrap", &cluster.bootstrap()]).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("the binary can be run")
}

fn finish(command: Child, words: &str, code: i32) -> String {
    let output = command.wait_with_output().expect("a child can be waited for");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "kauri {words}:\n{text}");
    text
}
