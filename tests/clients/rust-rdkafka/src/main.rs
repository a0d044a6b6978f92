//! The client compatibility scenario for rdkafka, the Rust binding of librdkafka.

use std::{
    sync::LazyLock,
    time::{Duration, Instant, SystemTime},
};

use rdkafka::{
    ClientConfig, Message, Offset, TopicPartitionList,
    admin::{AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication},
    client::DefaultClientContext,
    consumer::{BaseConsumer, Consumer},
    error::KafkaError,
    message::{BorrowedMessage, Header, Headers, OwnedHeaders},
    producer::{FutureProducer, FutureRecord, Producer},
    util::{Timeout, get_rdkafka_version},
};

const PARTITIONS: i32 = 3;
const RECORDS: usize = 60;
/// The first timestamp: one hour ago, because retention may delete older records.
static START_MS: LazyLock<i64> = LazyLock::new(|| {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("the system clock is after 1970");
    i64::try_from(now.as_millis()).expect("the time in milliseconds fits an i64") - 3_600_000
});
const STEP_MS: i64 = 1_000;
const WAIT_MAX: Duration = Duration::from_secs(30);

struct Way {
    name: &'static str,
    compression: &'static str,
    acks: &'static str,
    idempotent: bool,
}

const fn way(name: &'static str, compression: &'static str, acks: &'static str, idempotent: bool) -> Way {
    Way { name, compression, acks, idempotent }
}

const WAYS: [Way; 8] = [
    way("none", "none", "all", false),
    way("gzip", "gzip", "all", false),
    way("snappy", "snappy", "all", false),
    way("lz4", "lz4", "all", false),
    way("zstd", "zstd", "all", false),
    way("acks-0", "none", "0", false),
    way("acks-1", "none", "1", false),
    way("idempotent", "lz4", "all", true),
];

/// A record, apart from its partition and offset.
#[derive(Debug, PartialEq)]
struct Record {
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
    timestamp: i64,
}

/// Returns the records for producer configuration `number`, in order. Timestamps increase across configurations.
fn records(number: usize, partition: i32) -> Vec<Record> {
    let way = WAYS[number].name;
    let record = |i: usize| Record {
        key: (i % 7 != 3).then(|| format!("{way}/{partition}/{i}").into_bytes()),
        value: match i % 11 {
            5 => None,
            6 => Some(Vec::new()),
            _ => Some(format!("{way} {partition} {i} ").repeat(1 + i * 5 % 97).into_bytes()),
        },
        headers: if i % 3 == 0 {
            let text = |text: &str| Some(text.as_bytes().to_vec());
            [("way", text(way)), ("number", text(&i.to_string())), ("way", text("again")), ("nothing", None)]
                .map(|(key, value)| (key.to_owned(), value))
                .to_vec()
        } else {
            Vec::new()
        },
        timestamp: *START_MS + (number * RECORDS + i) as i64 * STEP_MS,
    };
    (0..RECORDS).map(record).collect()
}

#[tokio::main]
async fn main() {
    let bootstrap = std::env::var("KAURI_BOOTSTRAP").expect("KAURI_BOOTSTRAP has the addresses of a cluster");
    let started = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("the system clock is after 1970");
    let topic = format!("rdkafka-{}", started.as_nanos());
    let admin: AdminClient<DefaultClientContext> = config(&bootstrap).create().expect("the admin config is valid");
    let options = AdminOptions::new().request_timeout(Some(WAIT_MAX));
    let new_topic = NewTopic::new(&topic, PARTITIONS, TopicReplication::Fixed(3));
    let created = admin.create_topics([&new_topic], &options).await.expect("CreateTopics gets a response");
    assert_eq!(created, [Ok(topic.clone())]);

    for number in 0..WAYS.len() {
        produce(&bootstrap, &topic, number).await;
    }

    let total = (RECORDS * WAYS.len()) as i64;
    for partition in 0..PARTITIONS {
        let found = read(&bootstrap, &topic, partition, Offset::Beginning);
        let expected: Vec<Record> = (0..WAYS.len()).flat_map(|number| records(number, partition)).collect();
        assert_eq!(found.len(), expected.len());
        for ((offset, record), (number, expected)) in found.iter().zip((0..).zip(&expected)) {
            assert_eq!((*offset, record), (number, expected));
        }
        let middle = total / 2 + 3;
        let offsets: Vec<i64> =
            read(&bootstrap, &topic, partition, Offset::Offset(middle)).iter().map(|(offset, _)| *offset).collect();
        assert_eq!(offsets, (middle..total).collect::<Vec<_>>());
    }

    let consumer = consumer(&bootstrap);
    for wanted in [0, 1, total / 2, total - 1] {
        let mut times = TopicPartitionList::new();
        for partition in 0..PARTITIONS {
            let time = Offset::Offset(*START_MS + wanted * STEP_MS - STEP_MS / 2);
            times.add_partition_offset(&topic, partition, time).expect("the timestamp to look up is valid");
        }
        for found in consumer.offsets_for_times(times, WAIT_MAX).expect("ListOffsets by time succeeds").elements() {
            assert_eq!(found.offset(), Offset::Offset(wanted));
        }
    }
    assert_eq!(consumer.fetch_watermarks(&topic, 2, WAIT_MAX).expect("watermarks can be fetched"), (0, total));

    let metadata = consumer.fetch_metadata(Some(&topic), WAIT_MAX).expect("metadata");
    assert_eq!(metadata.brokers().len(), 3);
    let described = &metadata.topics()[0];
    assert_eq!(described.partitions().len(), PARTITIONS as usize);
    assert!(described.partitions().iter().all(|partition| partition.replicas().len() == 3));
    let configs = admin.describe_configs([&ResourceSpecifier::Topic(&topic)], &options).await.expect("configs load");
    assert!(configs[0].as_ref().expect("configs").get("max.message.bytes").is_some());

    assert_eq!(admin.delete_topics(&[&topic], &options).await.expect("DeleteTopics completes"), [Ok(topic.clone())]);
    let start = Instant::now();
    while consumer.fetch_metadata(None, WAIT_MAX).expect("metadata").topics().iter().any(|found| found.name() == topic)
    {
        assert!(start.elapsed() < WAIT_MAX, "the topic is still listed");
    }
    println!("did: create topics, describe topics, list topics, delete topics, describe configs, describe cluster");
    println!(
        "did: produce, compression, acks 0 and 1, idempotence, read by partition, read from an offset, offsets by time, ends"
    );
    println!("ok rdkafka, librdkafka {}", get_rdkafka_version().1);
}

fn config(bootstrap: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", bootstrap);
    config
}

async fn produce(bootstrap: &str, topic: &str, number: usize) {
    let way = &WAYS[number];
    let producer: FutureProducer = config(bootstrap)
        .set("compression.type", way.compression)
        .set("acks", way.acks)
        .set("enable.idempotence", way.idempotent.to_string())
        .set("linger.ms", "20")
        .set("batch.num.messages", "25")
        .create()
        .expect("the producer configuration is valid");
    let mut sent = Vec::new();
    for partition in 0..PARTITIONS {
        for record in records(number, partition) {
            let headers = record.headers.iter().fold(OwnedHeaders::new(), |headers, (key, value)| {
                headers.insert(Header { key, value: value.as_deref() })
            });
            let message: FutureRecord<'_, [u8], [u8]> = FutureRecord {
                topic,
                partition: Some(partition),
                payload: record.value.as_deref(),
                key: record.key.as_deref(),
                timestamp: Some(record.timestamp),
                headers: Some(headers),
            };
            sent.push(producer.send_result(message).map_err(|(error, _)| error).expect("the send queue has room"));
        }
    }
    producer.flush(Timeout::After(WAIT_MAX)).expect("the producer flushes in time");
    for delivery in sent {
        delivery.await.expect("each record gets a delivery report").map_err(|(error, _)| error).expect(way.name);
    }
}

fn consumer(bootstrap: &str) -> BaseConsumer {
    // The library requires a group id, although nothing is committed.
    config(bootstrap)
        .set("group.id", "unused")
        .set("enable.auto.commit", "false")
        .set("enable.partition.eof", "true")
        .create()
        .expect("the consumer configuration is valid")
}

fn read(bootstrap: &str, topic: &str, partition: i32, from: Offset) -> Vec<(i64, Record)> {
    let consumer = consumer(bootstrap);
    let mut assignment = TopicPartitionList::new();
    assignment.add_partition_offset(topic, partition, from).expect("the start offset is valid");
    consumer.assign(&assignment).expect("the partition can be assigned");
    let mut found = Vec::new();
    loop {
        match consumer.poll(WAIT_MAX).expect("poll returns before its timeout") {
            Ok(message) => found.push((message.offset(), record(&message))),
            Err(KafkaError::PartitionEOF(_)) => return found,
            Err(error) => panic!("{error}"),
        }
    }
}

fn record(message: &BorrowedMessage<'_>) -> Record {
    let headers = message.headers().map(|headers| {
        headers.iter().map(|header| (header.key.to_owned(), header.value.map(<[u8]>::to_vec))).collect()
    });
    Record {
        key: message.key().map(<[u8]>::to_vec),
        value: message.payload().map(<[u8]>::to_vec),
        headers: headers.unwrap_or_default(),
        timestamp: message.timestamp().to_millis().expect("every record has a timestamp"),
    }
}
