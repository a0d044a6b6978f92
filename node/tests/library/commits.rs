//! The SDK commits no offset that would skip or repeat records after a partition has begun again.

use std::time::Duration;

use kauri::testing::Cluster;
use kauri_client::{Assignor, Client, Event, GroupProtocol, NewTopic, Rebalance, Record, Subscription, Transactions};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1).await.unwrap();
    let kauri = kauri_client::connect(cluster.bootstrap()).await.unwrap();
    create(&cluster, "old").await;
    (cluster, kauri)
}

/// Creates the input with three records, in place of an earlier one.
async fn create(cluster: &Cluster, value: &str) {
    let kauri = kauri_client::connect(cluster.bootstrap()).await.unwrap();
    kauri.admin().delete_topics(["in"]).await.unwrap();
    kauri.admin().create_topic(NewTopic::new("in").partitions(1)).await.unwrap();
    for _ in 0..3 {
        kauri.send("in", value).await.unwrap();
    }
}

async fn expect(records: &mut Subscription, value: &str, offset: i64) -> Record {
    let record = timeout(TIMEOUT, records.next()).await.unwrap().unwrap().unwrap();
    assert_eq!((record.text().unwrap(), record.offset), (value, offset));
    record
}

async fn committed(kauri: &Client) -> i64 {
    kauri.admin().group_offsets("g").await.unwrap().into_values().sum()
}

/// Asserts that nothing is committed, and that the next transaction gets and commits the first record.
async fn assert_restarts_at_zero(
    kauri: &Client,
    transactions: &mut Transactions,
    records: &mut Subscription,
    value: &str,
) {
    assert_eq!(committed(kauri).await, 0);
    expect(records, value, 0).await;
    transactions.begin_with(records).await.unwrap().commit().await.unwrap();
    records.rewind();
    expect(records, value, 1).await;
}

#[tokio::test]
async fn the_last_automatic_commit_does_not_apply_to_a_new_topic() {
    let (cluster, kauri) = start().await;
    let mut records = kauri.subscribe("in").group("g").await.unwrap();
    expect(&mut records, "old", 0).await;
    expect(&mut records, "old", 1).await;
    // Without fetches, only the broker can notice the new topic.
    records.pause("in", 0).unwrap();
    create(&cluster, "new").await;
    records.abandon().await;
    expect(&mut kauri.subscribe("in").group("g").await.unwrap(), "new", 0).await;
}

#[tokio::test]
async fn a_record_of_a_deleted_topic_is_not_committed() {
    let (cluster, kauri) = start().await;
    let mut records = kauri.subscribe("in").group("g").manual_commits().await.unwrap();
    expect(&mut records, "old", 0).await;
    records.commit().await.unwrap();
    expect(&mut records, "old", 1).await;
    let old = expect(&mut records, "old", 2).await;
    create(&cluster, "new").await;
    for _ in ["perhaps before the consumer has noticed", "after that"] {
        records.commit_offsets([("in", 0, 3)]).await.unwrap_err();
    }
    records.seek("in", 0, kauri_client::Start::Offset(old.offset)).unwrap();
    expect(&mut records, "new", 0).await;
    records.commit_record(&old).await.unwrap_err();
    assert_eq!(committed(&kauri).await, 0);
    records.commit().await.unwrap();
    assert_eq!(committed(&kauri).await, 1, "the same offset was committed in the old topic");
}

#[tokio::test]
async fn a_transaction_aborts_if_its_input_was_created_again() {
    for reads_both in [false, true] {
        let (cluster, kauri) = start().await;
        let mut transactions = kauri.transactions("t").await.unwrap();
        let mut records = kauri.subscribe("in").group("g").transactional().await.unwrap();
        assert_restarts_at_zero(&kauri, &mut transactions, &mut records, "old").await;
        let transaction = transactions.begin_with(&records).await.unwrap();
        records.pause("in", 0).unwrap();
        create(&cluster, "new").await;
        if reads_both {
            records.resume("in", 0).unwrap();
            expect(&mut records, "new", 0).await;
        }
        assert!(timeout(TIMEOUT, transaction.commit()).await.unwrap().unwrap_err().is_retriable());
        records.resume("in", 0).unwrap();
        assert_restarts_at_zero(&kauri, &mut transactions, &mut records, "new").await;
    }
}

#[tokio::test]
async fn a_transaction_aborts_if_its_subscription_is_rewound() {
    let (_cluster, kauri) = start().await;
    let mut transactions = kauri.transactions("t").await.unwrap();
    let mut records = kauri.subscribe("in").group("g").transactional().await.unwrap();
    let transaction = transactions.begin_with(&records).await.unwrap();
    expect(&mut records, "old", 0).await;
    records.rewind();
    expect(&mut records, "old", 0).await;
    assert!(transaction.commit().await.unwrap_err().is_retriable());
    assert_restarts_at_zero(&kauri, &mut transactions, &mut records, "old").await;
}

#[tokio::test]
async fn a_transaction_aborts_if_an_eager_member_of_a_migrating_group_reads_a_record_twice() {
    let (_cluster, kauri) = start().await;
    let mut transactions = kauri.transactions("t").await.unwrap();
    let eager = kauri.subscribe("in").group("g").protocol(GroupProtocol::Classic).transactional();
    let mut records = eager.group_config(|config| config.assignors = vec![Assignor::Range]).await.unwrap();
    let transaction = transactions.begin_with(&records).await.unwrap();
    expect(&mut records, "old", 0).await;

    kauri.admin().create_topic("other").await.unwrap();
    let _other = kauri.subscribe("other").group("g").protocol(GroupProtocol::Consumer).transactional().await.unwrap();
    let rejoin = async {
        while !matches!(records.next_event().await.unwrap().unwrap(), Event::Rebalance(Rebalance::Assigned(_))) {}
    };
    timeout(TIMEOUT, rejoin).await.unwrap();
    expect(&mut records, "old", 0).await;
    assert!(transaction.commit().await.unwrap_err().is_retriable());
    assert_restarts_at_zero(&kauri, &mut transactions, &mut records, "old").await;
}

#[tokio::test]
async fn a_committed_offset_is_not_used_in_a_topic_that_was_created_before_the_first_fetch() {
    let (cluster, kauri) = start().await;
    let mut records = kauri.subscribe("in").group("g").manual_commits().await.unwrap();
    expect(&mut records, "old", 0).await;
    records.commit().await.unwrap();
    records.pause("in", 0).unwrap();
    records.rewind();
    while !matches!(records.next_event().await.unwrap().unwrap(), Event::Rebalance(Rebalance::Assigned(_))) {}
    create(&cluster, "new").await;
    records.resume("in", 0).unwrap();
    expect(&mut records, "new", 0).await;
}
