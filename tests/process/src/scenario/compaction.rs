//! A producer updates many keys in a compacted partition, a consumer keeps rereading it, and a node is killed.
//!
//! For each key, a read must find the last value acknowledged before the read began, or a later one. In the end the
//! disks hold little more than the latest values.

use std::{
    fs, io,
    path::Path,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use kauri_protocol::records::{BatchBuilder, Batches, Compression, NO_PRODUCER};

use super::Extent;
use crate::{cluster::Cluster, kafka::Client, polling::until, rate::Rate};

const TOPIC: &str = "table";
const TIMEOUT: Duration = Duration::from_secs(120);
const VALUE_BYTES: usize = 100;
const BATCH_RECORDS: u64 = 200;
const CONFIGS: [(&str, &str); 2] = [("cleanup.policy", "compact"), ("segment.bytes", "4194304")];
/// Allowance for record overhead and for active segments.
const SLACK_BYTES: u64 = 12 << 20;

pub(super) fn run(extent: Extent) {
    let (records, keys): (u64, usize) = match extent {
        Extent::Quick => (300_000, 2_000),
        Extent::Full => (10_000_000, 100_000),
    };
    let mut cluster = Cluster::start_with(3, "compaction_check_interval_ms = 500\n");
    let bootstrap = cluster.bootstrap();
    Client::new(&bootstrap, TIMEOUT).create_topic_with(TOPIC, 1, 3, &CONFIGS);

    // The number of the last value of each key; numbers only grow.
    let table = Mutex::new(vec![0; keys]);
    let is_over = AtomicBool::new(false);
    let writing = Rate::start();
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut reads = 0;
            while !is_over.load(Ordering::Relaxed) {
                let before = table.lock().expect("no thread panics").clone();
                let seen = read(&bootstrap, keys);
                let lost = before.iter().zip(&seen).position(|(before, seen)| seen < before);
                assert_eq!(lost, None, "the newest value of this key is gone");
                reads += 1;
            }
            reads
        });
        let writer = scope.spawn(|| write(&bootstrap, records, &table));
        // These sleeps set the length of the two phases. They wait for no condition.
        thread::sleep(Duration::from_secs(2));
        cluster.nodes[0].kill();
        thread::sleep(Duration::from_secs(2));
        cluster.nodes[0].start();
        let mut times = writer.join().expect("the writer does not panic");
        is_over.store(true, Ordering::Relaxed);
        let reads = reader.join().expect("the reader does not panic");
        times.sort_unstable();
        let of = |share: usize| times[times.len() * share / 1_000].as_secs_f64() * 1_000.0;
        println!("{records} values of {keys} keys written: {}", writing.stop(records * VALUE_BYTES as u64));
        println!("a batch took {:.1} ms, one in a hundred {:.1} ms", of(500), of(990));
        println!("the table was read {reads} times meanwhile, and was whole");
    });

    let began = Instant::now();
    // Allow twice the size of the live data, because compaction starts only when half of the log is dirty.
    let most = 2 * (keys * (VALUE_BYTES + 40)) as u64 + SLACK_BYTES;
    let left = until("the partition compacted on all nodes", TIMEOUT, || {
        let left: Vec<u64> = cluster.nodes.iter().map(|node| stored(&node.data_directory)).collect();
        left.iter().all(|bytes| *bytes <= most).then_some(left)
    });
    let left: Vec<String> = left.iter().map(|bytes| format!("{:.1}", *bytes as f64 / 1e6)).collect();
    let written = records as f64 * VALUE_BYTES as f64 / 1e6;
    println!("{:.1} s later the nodes hold {} MB of {written:.0} MB", began.elapsed().as_secs_f64(), left.join(", "));
    assert_eq!(read(&bootstrap, keys), *table.lock().expect("no thread panics"), "each key has its latest value");
    cluster.assert_all_running();
}

/// Updates random keys, and returns the latency of each batch.
fn write(bootstrap: &str, records: u64, table: &Mutex<Vec<u64>>) -> Vec<Duration> {
    let mut client = Client::new(bootstrap, TIMEOUT);
    let keys = table.lock().expect("no thread panics").len() as u64;
    let (mut random, mut number) = (1u64, 0u64);
    let batches = (0..records / BATCH_RECORDS).map(|_| {
        let mut builder = BatchBuilder::new(Compression::None);
        let mut written = Vec::new();
        for _ in 0..BATCH_RECORDS {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let key = (random >> 33) % keys;
            number += 1;
            let mut value = [0; VALUE_BYTES];
            value[..8].copy_from_slice(&number.to_le_bytes());
            builder.append(0, Some(&key.to_le_bytes()), Some(&value), &[]).expect("the record fits in the batch");
            written.push((key, number));
        }
        let batch = builder.build(NO_PRODUCER).expect("the batch can be built");
        let began = Instant::now();
        client.produce(TOPIC, 0, &batch);
        let took = began.elapsed();
        let mut table = table.lock().expect("no thread panics");
        written.into_iter().for_each(|(key, number)| table[key as usize] = number);
        took
    });
    batches.collect()
}

/// Reads the topic from the beginning, and returns the number in each key's last value.
fn read(bootstrap: &str, keys: usize) -> Vec<u64> {
    let mut client = Client::new(bootstrap, TIMEOUT);
    let end = client.end_offset(TOPIC, 0);
    let (mut table, mut next) = (vec![0; keys], 0);
    while next < end {
        for batch in Batches::new(client.fetch(TOPIC, 0, next, 4 << 20)) {
            let batch = batch.expect("a broker sends whole batches");
            batch.validate_crc().expect("the batch's checksum is valid");
            next = batch.header().next_offset();
            for record in batch.records(1 << 20).expect("the batch's records are readable") {
                let record = record.expect("the record is well-formed");
                let number = |bytes: Option<&[u8]>| {
                    u64::from_le_bytes(*bytes.and_then(|bytes| bytes.first_chunk()).expect("the field holds a u64"))
                };
                table[number(record.key.as_deref()) as usize] = number(record.value.as_deref());
            }
        }
    }
    table
}

/// Bytes of the files of all partitions below a data directory.
fn stored(directory: &Path) -> u64 {
    let sizes = || -> io::Result<u64> {
        let mut bytes = 0;
        for group in fs::read_dir(directory.join("groups"))? {
            for file in fs::read_dir(group?.path())? {
                bytes += file?.metadata()?.len();
            }
        }
        Ok(bytes)
    };
    // A file may be deleted during the scan. The caller then polls again.
    sizes().unwrap_or(u64::MAX)
}
