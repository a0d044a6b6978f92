//! Checks that promtool accepts the nodes' metrics, and that their values are right.

use std::{
    io::{Read, Write},
    net::TcpStream,
    process::{Command, Stdio},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::records::{BatchBuilder, Compression, Producer};

use super::feed::{runtime, sdk_client};
use crate::{
    cluster::{Cluster, Node},
    kafka::Client,
    polling::until,
};

const TOPIC: &str = "measured";
const GROUP: &str = "readers \"of\" it";
const RECORDS: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn run() {
    let mut cluster = Cluster::start(3);
    let mut client = Client::new(&cluster.bootstrap(), TIMEOUT);
    client.create_topic(TOPIC, 2, 3);
    let now = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH).expect("after 1970");
    let now = i64::try_from(now.as_millis()).expect("the time fits an i64");
    let mut batch = BatchBuilder::new(Compression::None);
    for _ in 0..RECORDS {
        batch.append(now, None, Some(&Bytes::from_static(b"value")), &[]).expect("the record fits");
    }
    client.produce(TOPIC, 1, &batch.build(Producer::default()).expect("the batch has records"));
    let runtime = runtime();
    let admin = sdk_client(&runtime, &cluster).admin().timeout(TIMEOUT);
    runtime.block_on(admin.set_group_offsets(GROUP, [(TOPIC, 1, 3)])).expect("a group without members takes offsets");

    for node in &cluster.nodes {
        check(&get(node, "/metrics").1);
        assert_eq!(["/healthz", "/readyz/clients", "/other"].map(|path| get(node, path).0), [200, 200, 404]);
        until("the new partitions in sync", TIMEOUT, || (get(node, "/readyz").0 == 200).then_some(()));
        let [free, size] = ["kauri_disk_free_bytes", "kauri_disk_size_bytes"].map(|name| read(node, name, &[]));
        assert!(0.0 < free && free <= size, "{free} of {size} bytes are free");
    }
    let of_partition = [("topic", TOPIC), ("partition", "1")];
    assert_eq!(sum(&cluster, "kauri_partition_end_offset", &of_partition), 10.0);
    let of_group = [("group", r#"readers \"of\" it"#), ("topic", TOPIC), ("partition", "1")];
    assert_eq!(sum(&cluster, "kauri_group_committed_offset", &of_group), 3.0);
    assert!(sum(&cluster, "kauri_request_seconds_count", &[("api", "Produce")]) >= 1.0);
    assert!(sum(&cluster, "kauri_wal_write_seconds_count", &[]) >= 10.0);
    // Leaders may move between the scrapes of two nodes, so poll until the sums settle.
    let all = read(&cluster.nodes[1], "kauri_replicas", &[]);
    assert!(all >= 3.0, "kauri_replicas is {all}, expected at least 3: two partitions and the metadata");
    await_sums("all partitions led, and in sync", &cluster.nodes, [all, 0.0, 0.0]);

    cluster.nodes[0].kill();
    await_sums("all partitions led by two nodes, and not in sync", &cluster.nodes[1..], [all, all, 0.0]);
    until("node 2 missing only node 1", TIMEOUT, || {
        (["1", "3"].map(|peer| read(&cluster.nodes[1], "kauri_peer_up", &[("peer", peer)])) == [0.0, 1.0]).then_some(())
    });
    cluster.nodes[0].start();
    cluster.wait_until_ready();
    until("everything in sync", TIMEOUT, || {
        (sum(&cluster, "kauri_under_replicated_partitions", &[]) == 0.0).then_some(())
    });
    cluster.assert_all_running();
}

/// Waits until the nodes' sums of led, under-replicated and leaderless partitions equal `expected`.
fn await_sums(what: &str, nodes: &[Node], expected: [f64; 3]) {
    let names = ["kauri_led_partitions", "kauri_under_replicated_partitions", "kauri_leaderless_partitions"];
    until(&format!("{what}: {expected:?} of {names:?}"), TIMEOUT, || {
        let found = names.map(|name| nodes.iter().map(|node| read(node, name, &[])).sum::<f64>());
        (found == expected).then_some(())
    });
}

/// Checks format, names and units with promtool.
fn check(text: &str) {
    let mut promtool = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .spawn()
        .expect("promtool can be run: it is in Debian's package prometheus");
    promtool.stdin.take().expect("stdin is piped").write_all(text.as_bytes()).expect("promtool reads its input");
    assert!(promtool.wait().expect("a child can be waited for").success(), "promtool complains about\n{text}");
}

fn sum(cluster: &Cluster, name: &str, labels: &[(&str, &str)]) -> f64 {
    cluster.nodes.iter().map(|node| read(node, name, labels)).sum()
}

/// The sum of the metric's samples with these labels.
pub(super) fn read(node: &Node, name: &str, labels: &[(&str, &str)]) -> f64 {
    let (_, text) = get(node, "/metrics");
    let samples = text.lines().filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let (found, has) = series.split_once('{').unwrap_or((series, ""));
        let is_match = found == name && labels.iter().all(|(name, value)| has.contains(&format!("{name}=\"{value}\"")));
        is_match.then(|| value.parse::<f64>().expect("a sample has a number"))
    });
    samples.sum()
}

/// Sends an HTTP GET, and returns status and body.
fn get(node: &Node, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(&node.metrics).expect("a running node serves metrics");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket has a timeout");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", node.metrics)
        .expect("the request can be sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("the response is UTF-8");
    let (head, body) = response.split_once("\r\n\r\n").expect("the response has a header");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("the response has a status");
    (status, body.to_owned())
}
