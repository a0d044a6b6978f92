//! Corrupts sectors in the WALs and segments of two of three nodes while all are stopped.
//!
//! Each damaged sector is intact on another node. Afterwards all records are served, no node has needed a snapshot, and
//! all disks are repaired.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io::{Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

use super::Extent;
use crate::{
    cluster::{self, Cluster, Node},
    kafka::Client,
    polling::until,
};

const TOPIC: &str = "flipped";
const PARTITIONS: i32 = 6;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The scrubber begins a minute after a start.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(180);
const SECTOR_BYTES: u64 = 512;
/// The unit of segment repair.
const CHUNK_BYTES: u64 = 64 << 10;
/// Fast scrubbing, to find damage in unread data soon, and small segments, so that the test fills some.
const CONFIGURATION: &str = "scrub_bytes_per_second = 67108864\nsegment_bytes = 1048576\n";

/// The location of an entry's payload in a node's WAL.
#[derive(Clone, Debug)]
struct Payload {
    file: PathBuf,
    offset: u64,
    bytes: u64,
}

pub(super) fn run(extent: Extent) {
    let (rounds, records, rounds_of_segments) = match extent {
        Extent::Quick => (2, 20_000, 1),
        Extent::Full => (10, 50_000, 4),
    };
    let mut cluster = Cluster::start_with(3, CONFIGURATION);
    Client::new(&cluster.bootstrap(), TIMEOUT).create_topic(TOPIC, PARTITIONS, 3);
    let mut written = Vec::new();
    let mut seen = BTreeMap::from([(2, 0), (3, 0)]);
    for round in 0..rounds {
        let values: Vec<String> =
            (0..records).map(|record: usize| format!("{round}-{record}-{}", "x".repeat(200))).collect();
        // Each command writes at least one batch, and so one entry, to each partition.
        for part in values.chunks(records / 5) {
            let mut lines = part.join("\n");
            lines.push('\n');
            kauri(&cluster, TOPIC, &["produce"], lines.into_bytes());
        }
        written.extend(values);
        cluster.nodes.iter_mut().for_each(Node::kill);

        let mut flipped = Vec::new();
        for (id, remainder) in [(2, 0), (3, 1)] {
            let (payloads, last) = payloads(cluster.node(id), seen[&id]);
            seen.insert(id, last);
            let hit: Vec<&Payload> =
                payloads.iter().filter(|((_, index), _)| index % 3 == remainder).map(|(_, payload)| payload).collect();
            hit.iter().for_each(|payload| flip(payload));
            assert!(
                !cluster.node(id).run_offline(&["log", "verify"]).status.success(),
                "node {id} has damage that is not found"
            );
            flipped.push(hit.len());
        }
        let logged = [2, 3].map(|id| count_log_lines(cluster.node(id), IS_WHOLE));
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster.wait_until_ready();
        check_records(&cluster, TOPIC, &written);
        for (id, logged) in [2, 3].into_iter().zip(logged) {
            let node = cluster.node(id);
            let damaged = count_log_lines(node, IS_DAMAGED);
            until("repaired logs", TIMEOUT, || (count_log_lines(node, IS_WHOLE) == damaged).then_some(()));
            assert!(count_log_lines(node, IS_WHOLE) > logged, "node {id} lost something and repaired nothing");
            assert_eq!(count_log_lines(node, SWITCHED), 0, "node {id} needed a snapshot");
        }
        let [first, second] = flipped[..] else { panic!("the test must damage exactly two nodes") };
        println!("round {round}: {first} and {second} payloads flipped on two nodes, {} records read", written.len());
    }
    for round in 0..rounds_of_segments {
        flip_segments(&mut cluster, round, &written);
    }
    cluster.assert_all_running();
    for node in &mut cluster.nodes {
        node.kill();
        node.verify_log();
    }
}

/// Stops all nodes cleanly, so that checkpoints cover the segments, and corrupts segments on two nodes. Fetches find
/// the damage on leaders, and the scrubber finds the rest.
fn flip_segments(cluster: &mut Cluster, round: u64, written: &[String]) {
    cluster.stop();
    let nodes = [(2, round), (3, round + 1)];
    let repaired = nodes.map(|(id, _)| chunks_repaired(cluster.node(id)));
    nodes.iter().for_each(|(id, chunk)| flip_chunks(cluster.node(*id), *chunk));
    // Bytes beyond the checkpoint do not count as damage: a start rewrites them from the WAL.
    let flipped = nodes.map(|(id, _)| damaged_chunks(&cluster.node(id).run_offline(&["log", "verify"])));
    assert!(flipped.iter().all(|chunks| *chunks > 0), "nothing in segments is damaged: {flipped:?}");
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.wait_until_ready();
    check_records(cluster, TOPIC, written);
    for (position, (id, _)) in nodes.into_iter().enumerate() {
        let node = cluster.node(id);
        until("repaired segments", SCRUB_TIMEOUT, || {
            (chunks_repaired(node) >= repaired[position] + flipped[position]).then_some(())
        });
        assert_eq!(count_log_lines(node, SWITCHED), 0, "node {id} needed a snapshot");
    }
    let [first, second] = flipped;
    println!(
        "segments, round {round}: {first} and {second} chunks flipped on two nodes, {} records read",
        written.len()
    );
}

/// Asserts that the topic holds each written record once.
pub(super) fn check_records(cluster: &Cluster, topic: &str, written: &[String]) {
    let read = kauri(cluster, topic, &["consume", "--exit"], Vec::new());
    let mut read: Vec<String> =
        String::from_utf8(read.stdout).expect("text was written").lines().map(str::to_owned).collect();
    let mut expected = written.to_vec();
    read.sort_unstable();
    expected.sort_unstable();
    assert!(read == expected, "{} records were written and {} read", expected.len(), read.len());
}

const IS_DAMAGED: &str = "payloads of the write-ahead log are damaged";
const IS_WHOLE: &str = "all lost entries of a replica are repaired";
const SWITCHED: &str = "installed a snapshot";

/// The number of log lines that contain `what`.
fn count_log_lines(node: &Node, what: &str) -> usize {
    let log = node.read_log();
    log.lines().filter(|line| line.contains(what)).count()
}

/// The number of segment chunks that the node has logged as repaired.
fn chunks_repaired(node: &Node) -> u64 {
    let log = node.read_log();
    let logged = log.lines().filter(|line| line.contains("damage of a segment is repaired"));
    logged
        .map(|line| {
            let chunks = line.split(' ').find_map(|field| field.strip_prefix("chunks="));
            chunks.and_then(|number| number.parse::<u64>().ok()).unwrap_or_else(|| panic!("{line}: there is no number"))
        })
        .sum()
}

fn damaged_chunks(verified: &Output) -> u64 {
    let text = String::from_utf8_lossy(&verified.stdout);
    text.lines().filter(|line| line.contains(".log is damaged at byte")).count() as u64
}

/// Corrupts a sector in this chunk of each segment that is long enough.
fn flip_chunks(node: &Node, chunk: u64) {
    let entries = |directory: &Path| {
        let entries = fs::read_dir(directory).expect("a stopped node has its directories");
        entries.map(|entry| entry.expect("the listed file exists").path()).collect::<Vec<_>>()
    };
    let groups = entries(&node.data_directory.join("groups"));
    let files = groups.iter().flat_map(|group| entries(group));
    let logs = files.filter(|file| file.extension().is_some_and(|extension| extension == "log"));
    let long = logs.filter(|log| fs::metadata(log).expect("the listed file exists").len() > (chunk + 2) * CHUNK_BYTES);
    let offset = chunk * CHUNK_BYTES + 7 * SECTOR_BYTES;
    long.for_each(|file| flip(&Payload { file, offset, bytes: SECTOR_BYTES }));
}

/// Runs a `kauri` client command on a topic.
pub(super) fn kauri(cluster: &Cluster, topic: &str, arguments: &[&str], input: Vec<u8>) -> Output {
    let mut process = Command::new(cluster::binary())
        .args(arguments)
        .args(["--bootstrap", &cluster.bootstrap(), topic])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("kauri can be run");
    let mut stdin = process.stdin.take().expect("stdin is piped");
    stdin.write_all(&input).expect("the command reads its input");
    drop(stdin);
    let output = process.wait_with_output().expect("a child can be waited for");
    assert!(output.status.success(), "kauri {arguments:?} failed");
    output
}

/// Returns the newest location of each entry's payload by group and index, and the number of the last WAL write. Skips
/// writes up to `after`, which a checkpoint may cover, and the last write, where damage looks like a torn write.
fn payloads(node: &Node, after: u64) -> (BTreeMap<(u64, u64), Payload>, u64) {
    let dump = node.run_offline(&["log", "dump"]);
    assert!(dump.status.success(), "the log of node {} cannot be printed", node.id);
    let mut payloads = BTreeMap::new();
    let mut last = 0;
    for line in String::from_utf8(dump.stdout).expect("the dump is text").lines() {
        let fields: Vec<&str> = line.split("  ").collect();
        let [file, position, write, "entry", group, index, _, bytes] = fields[..] else { continue };
        let number = |field: &str, name: &str| {
            let text = field.strip_prefix(name).unwrap_or_else(|| panic!("{line}: there is no {name}"));
            text.trim().parse::<u64>().unwrap_or_else(|_| panic!("{line}: {name} is no number"))
        };
        let bytes = number(bytes.strip_suffix("bytes").unwrap_or_else(|| panic!("{line}: there is no size")), "");
        let payload = Payload { file: file.into(), offset: number(position, "byte "), bytes };
        // Skip the metadata group, whose applied index the test does not know.
        if bytes > 0 && number(group, "group ") > 0 {
            let write = number(write, "write ");
            last = last.max(write);
            payloads.insert((number(group, "group "), number(index, "index ")), (write, payload));
        }
    }
    payloads.retain(|_, (write, _)| after < *write && *write < last);
    (payloads.into_iter().map(|(entry, (_, payload))| (entry, payload)).collect(), last)
}

/// Inverts one sector of the payload, or the whole payload if it covers no full sector.
fn flip(payload: &Payload) {
    let end = payload.offset + payload.bytes;
    let sector = payload.offset.next_multiple_of(SECTOR_BYTES);
    let (from, to) = if sector + SECTOR_BYTES <= end { (sector, sector + SECTOR_BYTES) } else { (payload.offset, end) };
    let file = OpenOptions::new().read(true).write(true).open(&payload.file);
    let mut file = file.expect("a file of a stopped node can be opened");
    let mut bytes = vec![0; usize::try_from(to - from).expect("a payload's length fits a usize")];
    file.seek(SeekFrom::Start(from)).expect("the file is seekable");
    file.read_exact(&mut bytes).expect("the dumped range is within the file");
    bytes.iter_mut().for_each(|byte| *byte = !*byte);
    file.seek(SeekFrom::Start(from)).expect("the file is seekable");
    file.write_all(&bytes).expect("a file of a stopped node can be written");
}
