//! Transactions without faults of brokers.

use std::time::Duration;

use kauri_client::{ErrorKind, Result, Start};
use tokio::time::timeout;

use super::{await_value, next, texts, with_topic};

pub(super) async fn isolation(bootstrap: &str) -> Result<()> {
    const NAME: &str = "isolation";
    let client = with_topic(bootstrap, NAME, 1).await?;
    client.admin().create_topic("isolation-too").await?;
    let mut all = client.subscribe(NAME).read_uncommitted().await?;
    let mut committed = client.subscribe(NAME).await?;
    let mut transactions = client.transactions(NAME).await?;

    let mut transaction = transactions.begin().await?;
    transaction.send(NAME, "aborted").await?;
    assert_eq!(next(&mut all).await?.text()?, "aborted");
    let described = client.admin().describe_transaction(NAME).await?;
    assert_eq!((described.state.as_str(), described.partitions.len()), ("Ongoing", 1));
    transaction.abort().await?;

    let mut transaction = transactions.begin().await?;
    transaction.send(NAME, "committed").await?;
    transaction.send("isolation-too", "committed").await?;
    assert_eq!(next(&mut all).await?.text()?, "committed");
    assert!(timeout(Duration::from_millis(200), committed.next()).await.is_err(), "the transaction is open");
    transaction.commit().await?;
    assert_eq!(next(&mut committed).await?.text()?, "committed");
    assert_eq!(next(&mut client.subscribe("isolation-too").await?).await?.text()?, "committed");

    // Each transaction may begin while the previous one's markers are still being written.
    transactions.begin().await?.commit().await?;
    for number in 0..10 {
        let mut transaction = transactions.begin().await?;
        transaction.send(NAME, number.to_string()).await?;
        if number % 2 == 0 { transaction.commit().await? } else { transaction.abort().await? }
    }
    assert_eq!(texts(&mut committed, 5).await?, ["0", "2", "4", "6", "8"]);
    client.close().await
}

pub(super) async fn fencing(bootstrap: &str) -> Result<()> {
    const NAME: &str = "fencing";
    let client = with_topic(bootstrap, NAME, 1).await?;
    let mut old = client.transactions(NAME).await?;
    let mut open = old.begin().await?;
    open.send(NAME, "of the old one").await?;
    next(&mut client.subscribe(NAME).read_uncommitted().await?).await?;

    let mut new = client.transactions(NAME).await?;
    let error = open.commit().await.expect_err("a new producer took over the transactional id");
    assert_eq!(error.kind(), ErrorKind::Fenced, "{error}");
    let mut transaction = new.begin().await?;
    transaction.send(NAME, "of the new one").await?;
    transaction.commit().await?;
    assert_eq!(next(&mut client.subscribe(NAME).await?).await?.text()?, "of the new one");
    client.close().await
}

pub(super) async fn offsets(bootstrap: &str) -> Result<()> {
    const NAME: &str = "offsets";
    let client = with_topic(bootstrap, NAME, 1).await?;
    client.admin().create_topic("copies").await?;
    client.send_all(NAME, ["a", "b"]).await?;
    let mut transactions = client.transactions(NAME).await?;
    let mut records = client.subscribe(NAME).group(NAME).transactional().await?;
    for (expected, commits) in [("a", false), ("a", true), ("b", false), ("b", true)] {
        let record = next(&mut records).await?;
        assert_eq!(record.text()?, expected, "the record of an aborted transaction comes again");
        let mut transaction = transactions.begin_with(&records).await?;
        transaction.send("copies", record.bytes()).await?;
        if commits { transaction.commit().await? } else { transaction.abort().await? }
    }
    assert_eq!(texts(&mut client.subscribe("copies").await?, 2).await?, ["a", "b"]);
    await_value(vec![2], async || Ok(client.admin().group_offsets(NAME).await?.into_values().collect())).await;
    client.close().await
}

pub(super) async fn aborts(bootstrap: &str) -> Result<()> {
    const NAME: &str = "aborts";
    let client = with_topic(bootstrap, NAME, 1).await?;
    client.admin().create_topic("aborts-out").await?;
    let mut transactions = client.transactions(NAME).await?;
    let mut records = client.subscribe(NAME).group(NAME).start(Start::Latest).transactional().await?;
    await_value(Some(0), async || Ok(records.position(NAME, 0))).await;
    client.send(NAME, "a").await?;
    let record = next(&mut records).await?;
    transactions.begin_with(&records).await?.abort().await?;

    let mut repeated = transactions.begin_with(&records).await?;
    repeated.send("aborts-out", record.bytes()).await?;
    assert_eq!(repeated.commit().await.map_err(|error| error.kind()), Err(ErrorKind::Config));
    assert_eq!(next(&mut records).await?, record, "the record is redelivered without a committed offset");

    let mut transaction = transactions.begin_with(&records).await?;
    transaction.send("no such name", "a").await?;
    let error = transaction.commit().await.expect_err("the name is invalid");
    assert!(!error.is_retriable(), "a loop would repeat this for ever: {error:?}");
    client.close().await
}
