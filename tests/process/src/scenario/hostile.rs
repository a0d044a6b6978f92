//! Sends malformed and abusive requests beside a well-behaved client.
//!
//! The well-behaved client must keep writing and reading, and the nodes must stay within the memory limit of a normal
//! load.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpStream},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode,
    header::request_frame,
    messages::{
        FetchRequest, ListOffsetsRequest, MetadataRequest, ProduceRequest,
        fetch::{FetchPartition, FetchTopic},
        list_offsets::{ListOffsetsPartition, ListOffsetsTopic},
        produce::{PartitionProduceData, TopicProduceData},
    },
    records::{BatchBuilder, Compression, NO_PRODUCER},
};
use tokio::{io::AsyncReadExt as _, net::TcpSocket, runtime::Builder, task::JoinSet};

use super::{
    Extent,
    memory::{MEMORY, assert_memory},
};
use crate::{
    cluster::Cluster,
    kafka::{Client, Connection},
    polling::until,
};

const TOPIC: &str = "hostile";
const TIMEOUT: Duration = Duration::from_secs(60);
/// The nodes' connection limit. Only `flood` exceeds it.
const CONNECTIONS_PER_ADDRESS: usize = 600;
/// The longest that the well-behaved client may wait for one write and one read.
const LATENCY_MAX: Duration = Duration::from_secs(5);

pub(super) fn run(extent: Extent) {
    let scale = match extent {
        Extent::Quick => 1,
        Extent::Full => 10,
    };
    let mut cluster =
        Cluster::start_with(3, &format!("{MEMORY}max_connections_per_address = {CONNECTIONS_PER_ADDRESS}\n"));
    let bootstrap = cluster.bootstrap();
    Client::new(&bootstrap, TIMEOUT).create_topic(TOPIC, 3, 3);
    let attacks: [(&str, Attack); 10] = [
        ("arrays of 2^31-1 elements", arrays),
        ("lengths that no frame has", lengths),
        ("truncated frames", truncated),
        ("random frames", random),
        ("damaged batches", damaged_batches),
        ("decompression bombs", bombs),
        ("connections that trickle", slow_loris),
        ("large frames that never end", unfinished),
        ("clients that never read", never_read),
        ("a flood of connections from one address", flood),
    ];
    let over = AtomicBool::new(false);
    let slowest = AtomicU64::new(0);
    thread::scope(|scope| {
        let client = scope.spawn(|| run_normal_client(&bootstrap, &over, &slowest));
        // Attack from a separate thread, so that this thread can stop the well-behaved client even if an attack panics.
        let attacks = scope.spawn(|| {
            for (name, attack) in attacks {
                let start = Instant::now();
                for node in &cluster.nodes {
                    attack(&Target { address: node.address.clone(), bootstrap: bootstrap.clone() }, scale);
                }
                let memory: Vec<String> =
                    cluster.nodes.iter().map(|node| format!("{}", node.memory_bytes() >> 20)).collect();
                println!(
                    "{name}: {} ms; the well-behaved client waited {} ms at most; memory now {} MiB",
                    start.elapsed().as_millis(),
                    slowest.swap(0, Ordering::Relaxed),
                    memory.join(", ")
                );
                for node in &mut cluster.nodes {
                    assert!(node.is_running(), "node {} ended", node.id);
                }
            }
        });
        let attacked = attacks.join();
        over.store(true, Ordering::Relaxed);
        attacked.expect("the nodes withstood every attack");
        let served = client.join().expect("the well-behaved client was served");
        println!(
            "the well-behaved client wrote and read {} batches, the slowest took {} ms",
            served.batches,
            served.slowest.as_millis()
        );
        assert!(served.slowest <= LATENCY_MAX, "the well-behaved client waited too long");
    });
    cluster.assert_all_running();
    assert_memory(&cluster);
}

/// Attacks one node. The second argument multiplies the attack's duration, and is 1 without `--full`.
type Attack = fn(&Target, usize);

struct Target {
    address: String,
    bootstrap: String,
}

impl Target {
    fn connect(&self) -> Connection {
        // A listener's queue may be full for a moment.
        until("a connection", TIMEOUT, || Connection::open(&self.address).ok())
    }

    fn open(&self) -> TcpStream {
        self.connect().stream
    }

    /// Sends bytes, and discards responses until the node closes the connection.
    fn send_until_closed(&self, bytes: &[u8]) {
        let mut stream = self.open();
        // The node may close the connection before it has read all bytes.
        drop(stream.write_all(bytes));
        assert!(drain(&mut stream), "a connection with malformed input stays open");
    }
}

struct Served {
    batches: usize,
    slowest: Duration,
}

/// Writes and reads a batch, over and over.
fn run_normal_client(bootstrap: &str, over: &AtomicBool, slowest_ms: &AtomicU64) -> Served {
    let mut client = Client::new(bootstrap, TIMEOUT);
    let mut served = Served { batches: 0, slowest: Duration::ZERO };
    while !over.load(Ordering::Relaxed) {
        let start = Instant::now();
        let partition = (served.batches % 3) as i32;
        let value = format!("batch {}", served.batches).repeat(500);
        let mut builder = BatchBuilder::new(Compression::Lz4);
        builder.append(served.batches as i64, None, Some(value.as_bytes()), &[]).expect("a small record fits");
        let batch = builder.build(NO_PRODUCER).expect("a small batch fits");
        let offset = client.produce(TOPIC, partition, &batch);
        let found = client.fetch(TOPIC, partition, offset, 1 << 20);
        // Skip the first 16 bytes, where the broker sets the base offset and leader epoch.
        assert_eq!(found.get(16..batch.len()), batch.get(16..), "the fetched batch equals the produced batch");
        let elapsed = start.elapsed();
        slowest_ms.fetch_max(elapsed.as_millis() as u64, Ordering::Relaxed);
        served.slowest = served.slowest.max(elapsed);
        served.batches += 1;
    }
    served
}

/// Reads until the node closes the connection. Returns false on a timeout.
fn drain(stream: &mut TcpStream) -> bool {
    let mut buffer = vec![0; 1 << 16];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(error) => return error.kind() != io::ErrorKind::WouldBlock && error.kind() != io::ErrorKind::TimedOut,
        }
    }
}

/// A frame with its length in front.
fn frame(parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let mut frame = u32::try_from(body.len()).expect("the frame's length fits a u32").to_be_bytes().to_vec();
    frame.extend_from_slice(&body);
    frame
}

/// Header of a request: key, version, correlation 7, no client id.
fn header(key: i16, version: i16) -> Vec<u8> {
    [&key.to_be_bytes()[..], &version.to_be_bytes(), &7i32.to_be_bytes(), &(-1i16).to_be_bytes()].concat()
}

/// A deterministic random number generator.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        // xorshift64*
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }

    fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.next() as u8).collect()
    }
}

/// Tiny requests whose array length claims two billion elements, in both encodings.
fn arrays(target: &Target, scale: usize) {
    const PLAIN: [u8; 4] = i32::MAX.to_be_bytes();
    // The unsigned varint of 2^31, which stands for 2^31-1 elements.
    const COMPACT: [u8; 5] = [0x80, 0x80, 0x80, 0x80, 0x08];
    for _ in 0..20 * scale {
        for version in 0..=8 {
            target.send_until_closed(&frame(&[&header(3, version), &PLAIN]));
        }
        for version in 9..=12 {
            target.send_until_closed(&frame(&[&header(3, version), &[0], &COMPACT]));
        }
        // CreateTopics, DeleteTopics and ListOffsets, with the fields that precede the array.
        target.send_until_closed(&frame(&[&header(19, 2), &PLAIN]));
        target.send_until_closed(&frame(&[&header(20, 1), &PLAIN]));
        target.send_until_closed(&frame(&[&header(2, 1), &[0xff; 4], &PLAIN]));
    }
}

fn lengths(target: &Target, scale: usize) {
    for _ in 0..10 * scale {
        for length in [-1, i32::MIN, i32::MAX, (100 << 20) + 1, 0, 1, 7] {
            let mut bytes = length.to_be_bytes().to_vec();
            // Metadata has a much lower size limit than Produce.
            bytes.extend_from_slice(&header(3, 9));
            let mut stream = target.open();
            drop(stream.write_all(&bytes));
            drop(stream.shutdown(Shutdown::Write));
            assert!(drain(&mut stream), "the connection stays open after a frame of length {length}");
        }
        // A 64 MiB Metadata request is rejected by its header, without waiting for the body.
        let mut bytes = (64i32 << 20).to_be_bytes().to_vec();
        bytes.extend_from_slice(&header(3, 9));
        target.send_until_closed(&bytes);
    }
}

/// Valid requests, truncated at every position.
fn truncated(target: &Target, scale: usize) {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.append(0, Some(b"key"), Some(&[7; 100]), &[(b"header", Some(b"value"))]).expect("a small record fits");
    let produce = produce_frame(builder.build(NO_PRODUCER).expect("a small batch fits"));
    let metadata = request_frame(&MetadataRequest::default(), 12, 1, Some("truncated".into()))
        .expect("the request encodes")
        .concat();
    for _ in 0..scale {
        for whole in [&produce[..], &metadata] {
            for length in 0..whole.len() {
                // Bytes are missing, then the connection ends.
                let mut stream = target.open();
                stream.write_all(&whole[..length]).expect("the node accepts a partial frame");
                drop(stream.shutdown(Shutdown::Write));
                assert!(drain(&mut stream), "half a frame keeps a connection open");
            }
            for length in 8..whole.len() - 4 {
                // Send the truncated request with a matching length prefix. It may happen to be a valid request.
                let mut stream = target.open();
                stream.write_all(&frame(&[&whole[4..length]])).expect("a node reads a frame");
                drop(stream.shutdown(Shutdown::Write));
                assert!(drain(&mut stream), "half a request keeps a connection open");
            }
        }
    }
}

fn random(target: &Target, scale: usize) {
    let mut rng = Rng(0x6b61_7572_6921);
    for _ in 0..1_000 * scale {
        let length = rng.below(300);
        let noise = rng.bytes(length);
        let bytes = match rng.below(3) {
            0 => noise,
            1 => frame(&[&noise]),
            _ => {
                let key = [0, 1, 2, 3, 10, 18, 19, 20, 22, 32, 60][rng.below(11)];
                frame(&[&header(key, rng.below(14) as i16), &noise])
            }
        };
        let mut stream = target.open();
        drop(stream.write_all(&bytes));
        drop(stream.shutdown(Shutdown::Write));
        assert!(drain(&mut stream), "noise keeps a connection open");
    }
}

fn produce_frame(batch: Bytes) -> Vec<u8> {
    let data = PartitionProduceData { index: 0, records: Some(batch) };
    let request = ProduceRequest {
        acks: -1,
        timeout_ms: 1_000,
        topic_data: vec![TopicProduceData { name: TOPIC.into(), partition_data: vec![data], ..Default::default() }],
        ..ProduceRequest::default()
    };
    request_frame(&request, 9, 1, None).expect("a small request fits").concat()
}

/// Batches with one corrupted byte, at every position. Each must get a response.
fn damaged_batches(target: &Target, scale: usize) {
    let mut builder = BatchBuilder::new(Compression::None);
    for number in 0..3 {
        builder.append(number, None, Some(b"value"), &[]).expect("a small record fits");
    }
    let batch = builder.build(NO_PRODUCER).expect("a small batch fits");
    let mut rng = Rng(0x6b61_7572_6922);
    for _ in 0..scale {
        for position in 0..batch.len() {
            let mut bytes = batch.to_vec();
            bytes[position] ^= 1 + rng.below(255) as u8;
            let mut connection = target.connect();
            connection.stream.write_all(&produce_frame(Bytes::from(bytes))).expect("a node reads a frame");
            connection.read_frame().expect("a damaged batch gets a response");
        }
    }
}

/// Batches of up to 1 MiB that decompress to as much as 256 MiB, and timestamp searches that must decompress them.
fn bombs(target: &Target, scale: usize) {
    const TOPIC: &str = "bombs";
    let mut client = Client::new(&target.bootstrap, TIMEOUT);
    client.create_topic(TOPIC, 1, 3);
    for (time, (compression, too_large)) in (1i64..).zip([
        (Compression::Gzip, Some(256)),
        (Compression::Zstd, Some(256)),
        (Compression::Lz4, Some(128)),
        // Snappy cannot compress well enough to exceed the broker's decompression limit.
        (Compression::Snappy, None),
    ]) {
        let bomb = |mebibytes: usize| {
            let zeros = vec![0; mebibytes << 20];
            let mut builder = BatchBuilder::new(compression);
            builder.append(time * 10, None, Some(&zeros), &[]).expect("the record is below 2 GiB");
            builder.append(time * 10 + 5, None, Some(b"behind it"), &[]).expect("the record is below 2 GiB");
            drop(zeros);
            let batch = builder.build(NO_PRODUCER).expect("the compressed batch fits");
            assert!(batch.len() < 1 << 20, "the {compression:?} batch has {} bytes", batch.len());
            batch
        };
        if let Some(mebibytes) = too_large {
            assert_eq!(
                client.try_produce(TOPIC, 0, &bomb(mebibytes)),
                Err(ErrorCode::MessageTooLarge),
                "{compression:?}"
            );
        }
        client.produce(TOPIC, 0, &bomb(16));
        thread::scope(|scope| {
            for _ in 0..4 * scale.min(4) {
                scope.spawn(|| {
                    let requested = ListOffsetsPartition { timestamp: time * 10 + 3, ..Default::default() };
                    let request = ListOffsetsRequest {
                        topics: vec![ListOffsetsTopic { name: TOPIC.into(), partitions: vec![requested] }],
                        ..ListOffsetsRequest::default()
                    };
                    // Any response is fine, including an error.
                    target.connect().call(&request, 6).expect("ListOffsets gets a response");
                });
            }
        });
    }
}

/// Keeps the connections open for `scale` seconds, and calls `meanwhile` on each every 100 ms.
fn hold(connections: Vec<TcpStream>, scale: usize, mut meanwhile: impl FnMut(&mut TcpStream)) {
    let mut connections = connections;
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(1) * scale as u32 {
        connections.iter_mut().for_each(&mut meanwhile);
        thread::sleep(Duration::from_millis(100));
    }
}

/// Many connections on each of which a byte arrives now and then, or none at all.
fn slow_loris(target: &Target, scale: usize) {
    let connections: Vec<TcpStream> = (0..300).map(|_| target.open()).collect();
    let bytes = frame(&[&header(3, 9), &[0; 500]]);
    let mut turn = 0;
    hold(connections, scale, |connection| {
        turn += 1;
        if turn % 3 != 0 {
            drop(connection.write(&bytes[turn / 300 % bytes.len()..][..1]));
        }
    });
}

/// Large produce requests that are never completed.
fn unfinished(target: &Target, scale: usize) {
    let part = vec![0; 8 << 20];
    let connections = (0..24).map(|_| {
        let mut stream = target.open();
        let length = (90u32 << 20).to_be_bytes();
        stream.write_all(&[&length, &header(0, 9)[..]].concat()).expect("a node reads the beginning of a frame");
        // The node stops reading when its memory budget is used up.
        stream.set_write_timeout(Some(Duration::from_millis(50))).expect("the timeout is not zero");
        drop(stream.write_all(&part));
        stream
    });
    hold(connections.collect(), scale, |_| {});
}

/// Exceeds the connection limit from another address. The node must close the excess connections.
fn flood(target: &Target, scale: usize) {
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime can be made");
    for _ in 0..scale {
        runtime.block_on(async {
            let mut open = Vec::new();
            for _ in 0..CONNECTIONS_PER_ADDRESS + 50 {
                let socket = TcpSocket::new_v4().expect("a socket can be made");
                socket
                    .bind("127.0.0.2:0".parse().expect("the address is valid"))
                    .expect("all of 127.0.0.0/8 is this machine");
                let address = target.address.parse().expect("a node has an address");
                match socket.connect(address).await {
                    // The node has closed an excess connection before this side saw it established.
                    Err(error)
                        if error.kind() == io::ErrorKind::ConnectionReset && open.len() >= CONNECTIONS_PER_ADDRESS => {}
                    result => open.push(result.expect("a listener takes connections")),
                }
            }
            // The node may see connections in another order than they were made in.
            let reads = open.into_iter().map(|mut stream| async move { stream.read(&mut [0]).await });
            let mut reads: JoinSet<_> = reads.collect();
            while reads.len() > CONNECTIONS_PER_ADDRESS {
                let end = tokio::time::timeout(TIMEOUT, reads.join_next()).await;
                assert!(matches!(end, Ok(Some(Ok(Ok(0) | Err(_))))), "a connection over the limit stays open");
            }
            reads.shutdown().await;
        });
    }
}

/// Connections that send large fetches and never read the responses.
fn never_read(target: &Target, scale: usize) {
    const TOPIC: &str = "deaf";
    let mut client = Client::new(&target.bootstrap, TIMEOUT);
    client.create_topic(TOPIC, 1, 3);
    while client.end_offset(TOPIC, 0) < 32 {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(0, None, Some(&[7; 1_000_000]), &[]).expect("1 MB fits");
        client.produce(TOPIC, 0, &builder.build(NO_PRODUCER).expect("1 MB fits"));
    }
    let connections = (0..200usize).map(|number| {
        let mut stream = target.open();
        stream.set_write_timeout(Some(Duration::from_millis(50))).expect("the timeout is not zero");
        for turn in 0..16 {
            let request = FetchRequest {
                topics: vec![FetchTopic {
                    topic: TOPIC.into(),
                    partitions: vec![FetchPartition {
                        fetch_offset: ((number + turn) % 32) as i64,
                        partition_max_bytes: 1 << 20,
                        ..Default::default()
                    }],
                    ..Default::default()
                }],
                ..FetchRequest::default()
            };
            drop(stream.write_all(&request_frame(&request, 11, 1, None).expect("a small request fits").concat()));
        }
        stream
    });
    hold(connections.collect(), scale, |_| {});
}
