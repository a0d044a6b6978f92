//! Sending, and reading without a group.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kauri_client::{
    Acks, Bytes, Client, Compression, ErrorCode, ErrorKind, NewTopic, OffsetReset, Payload, Result, Start,
};

use super::{next, texts, with_topic};

/// The SDK reports a missing topic within about a second. Its other timeouts are 30 seconds and more.
const AT_ONCE: Duration = Duration::from_secs(10);

/// A recent timestamp, because brokers delete old records and reject future ones.
fn a_minute_ago() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_millis() as i64 - 60_000
}

pub(super) async fn fields(bootstrap: &str) -> Result<()> {
    let (client, time) = (with_topic(bootstrap, "fields", 1).await?, a_minute_ago());
    let sent = client.send("fields", "value").key("key").header("a", "1").header("null", Payload::NULL).timestamp(time);
    assert_eq!(sent.await?.offset, Some(0));
    assert_eq!(client.send("fields", Payload::NULL).key("key").await?.offset, Some(1));
    client.send("fields", vec![7; 900_000]).await?;

    let mut records = client.subscribe("fields").await?;
    let first = next(&mut records).await?;
    assert_eq!((first.key.clone(), first.text()?, first.timestamp), (Some("key".into()), "value", time));
    let headers: Vec<_> = first.headers.iter().map(|header| (header.key, header.value)).collect();
    assert_eq!(headers, [(Bytes::from("a"), Some(Bytes::from("1"))), ("null".into(), None)]);
    assert_eq!(next(&mut records).await?.value, None);
    assert!(next(&mut records).await?.bytes() == vec![7; 900_000]);

    let stamped = NewTopic::new("stamped").config("message.timestamp.type", "LogAppendTime");
    client.admin().create_topic(stamped).await?;
    let delivered = client.send("stamped", "value").timestamp(time).await?;
    assert!(delivered.timestamp > time, "the broker's time is reported");
    assert_eq!(next(&mut client.subscribe("stamped").await?).await?.timestamp, delivered.timestamp);
    client.close().await
}

/// Apache Kafka decodes each batch to validate it, and encodes it again if the topic names another compression.
pub(super) async fn compressions(bootstrap: &str) -> Result<()> {
    // Use enough data for a batch to span several snappy or LZ4 blocks.
    let values: Vec<String> = (0..2000).map(|number| format!("{number:0200}")).collect();
    let all = [
        ("uncompressed", Compression::None),
        ("gzip", Compression::Gzip),
        ("snappy", Compression::Snappy),
        ("lz4", Compression::Lz4),
        ("zstd", Compression::Zstd),
    ];
    let reader = with_topic(bootstrap, "as-sent", 1).await?;
    let mut as_sent = reader.subscribe("as-sent").await?;
    for (name, compression) in all {
        let writer = Client::builder(bootstrap).compression(compression).connect().await?;
        writer.send_all("as-sent", &values).await?;
        assert!(
            texts(&mut as_sent, values.len()).await? == values,
            "records compressed with {name} must arrive unchanged"
        );
        writer.close().await?;

        reader.admin().create_topic(NewTopic::new(name).config("compression.type", name)).await?;
        reader.send_all(name, &values).await?;
        assert!(texts(&mut reader.subscribe(name).await?, values.len()).await? == values, "{name} topic data differ");
    }
    reader.close().await
}

pub(super) async fn positions(bootstrap: &str) -> Result<()> {
    const TOPIC: &str = "positions";
    let (client, time) = (with_topic(bootstrap, TOPIC, 1).await?, a_minute_ago());
    for number in 0..10 {
        client.send(TOPIC, number.to_string()).timestamp(time + 10 * number).enqueue().await?;
    }
    client.flush().await?;
    let mut latest = client.subscribe(TOPIC).start(Start::Latest).await?;
    client.send(TOPIC, "10").await?;
    assert_eq!(next(&mut latest).await?.offset, 10);

    let mut records = client.subscribe(TOPIC).start(Start::Offset(7)).await?;
    assert_eq!(texts(&mut records, 2).await?, ["7", "8"]);
    records.seek(TOPIC, 0, Start::Timestamp(time + 25))?;
    assert_eq!(next(&mut records).await?.offset, 3);
    assert_eq!(records.end_offset(TOPIC, 0).await?, 11);

    assert_eq!(client.admin().delete_records(TOPIC, 0, 5).await?, 5);
    for offset in [2, 1000] {
        let mut records = client.subscribe(TOPIC).start(Start::Offset(offset)).await?;
        assert_eq!(next(&mut records).await.expect_err("the offset is out of range").kind(), ErrorKind::OutOfRange);
    }
    let mut records = client.subscribe(TOPIC).start(Start::Offset(2)).reset(OffsetReset::Earliest).await?;
    assert_eq!(next(&mut records).await?.offset, 5);
    client.close().await
}

pub(super) async fn refusals(bootstrap: &str) -> Result<()> {
    let client = with_topic(bootstrap, "acks", 1).await?;
    let mut records = client.subscribe("acks").await?;
    for (acks, offset) in [(Acks::Leader, Some(0)), (Acks::None, None)] {
        let writer = Client::builder(bootstrap).producer_config(|config| config.acks = acks).connect().await?;
        assert_eq!(writer.send("acks", format!("{acks:?}")).await?.offset, offset);
        assert_eq!(next(&mut records).await?.text()?, format!("{acks:?}"));
    }

    let table = NewTopic::new("table").config("cleanup.policy", "compact").config("max.message.bytes", "2000");
    client.admin().create_topic(table).await?;
    client.send("table", "before").key("a").await?;
    let too_large = client.send("table", vec![0; 3000]).key("b").await.expect_err("the record is too large");
    let keyless = client.send("table", "no key").await.expect_err("a compacted topic needs keys");
    for (error, code) in [(too_large, ErrorCode::MessageTooLarge), (keyless, ErrorCode::InvalidRecord)] {
        assert_eq!((error.code(), error.may_have_succeeded()), (Some(code), false), "{error}");
    }
    assert_eq!(client.send("table", "after").key("c").await?.offset, Some(1), "a send succeeds after the errors");
    let error = client.send("table", "value").key("d").partition(1).await.expect_err("partition 1 does not exist");
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    client.close().await
}

pub(super) async fn created_topics(bootstrap: &str) -> Result<()> {
    let client = kauri_client::connect(bootstrap).await?;
    assert_eq!(client.send("made-by-sending", "hello").await?.offset, Some(0));
    let mut records = client.subscribe("made-by-subscribing").group("makers").await?;
    client.send("made-by-subscribing", "hello").await?;
    assert_eq!(next(&mut records).await?.text()?, "hello");
    let error = client.send("no/name", "hello").await.expect_err("the name is not valid");
    assert_eq!(error.code(), Some(ErrorCode::InvalidTopicException), "{error}");
    client.close().await?;
    is_missing(Client::builder(bootstrap).create_topics(false).connect().await?).await
}

pub(super) async fn refused_topics(bootstrap: &str) -> Result<()> {
    is_missing(kauri_client::connect(bootstrap).await?).await
}

async fn is_missing(client: Client) -> Result<()> {
    let began = Instant::now();
    let sent = client.send("missing", "hello").await.expect_err("the topic is missing");
    assert!(!sent.may_have_succeeded(), "{sent}");
    let subscribed = client.subscribe("missing").group("waiting").await.expect_err("the topic is missing");
    for error in [sent, subscribed] {
        assert!(error.kind() == ErrorKind::NotFound && error.to_string().contains("missing"), "{error:?}");
    }
    assert!(began.elapsed() < AT_ONCE, "the errors took {:?}", began.elapsed());

    client.admin().create_topic("missing").await?;
    assert_eq!(client.send("missing", "hello").await?.offset, Some(0), "the same client finds the new topic");
    client.close().await
}
