//! A broker is killed and restarted while a producer writes, and three consumer groups copy the topic in transactions.
//!
//! The topic has a leader on each broker. The ids of the three copying clients have consecutive hashes, so on Apache
//! Kafka each broker coordinates one group and one transactional id. Invariant: no record fails, and the topic and each
//! copy hold every record once and in order.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use kauri_client::{Client, NewTopic, Result};
use tokio::{task::JoinSet, time::sleep};

use super::{Brokers, await_value, next, with_topic};

const TOPIC: &str = "numbers";
const PARTITIONS: u64 = 3;
const COPIES: [&str; 3] = ["copy-0", "copy-1", "copy-2"];
/// The value of each partition's last record.
const LAST: &str = "last";

pub(super) async fn run(brokers: &mut impl Brokers) -> Result<()> {
    let client = with_topic(&brokers.bootstrap(), TOPIC, PARTITIONS as i32).await?;
    let (sent, stops) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let mut tasks = JoinSet::new();
    let mut copied = Vec::new();
    for name in COPIES {
        client.admin().create_topic(NewTopic::new(name).partitions(PARTITIONS as i32)).await?;
        copied.push(Arc::new(AtomicU64::new(0)));
        tasks.spawn(copy(client.clone(), name, Arc::clone(&copied[copied.len() - 1])));
    }
    tasks.spawn(write(client.clone(), Arc::clone(&sent), Arc::clone(&stops)));
    let mut make_progress = async || {
        let goal = sent.load(Relaxed) + 100 * PARTITIONS;
        while copied.iter().any(|copied| copied.load(Relaxed) < goal) {
            if let Some(ended) = tasks.try_join_next() {
                panic!("a task ended early: {ended:?}");
            }
            sleep(Duration::from_millis(10)).await;
        }
    };

    make_progress().await;
    let victim = client.admin().describe_topic(TOPIC).await?.partitions[&0].leader.expect("the partition has a leader");
    brokers.kill(victim);
    make_progress().await;
    brokers.restart(victim);
    let in_sync = async || Ok(client.admin().describe_topic(TOPIC).await?.partitions[&0].in_sync.contains(&victim));
    await_value(true, in_sync).await;
    make_progress().await;
    stops.store(true, Relaxed);
    tasks.join_all().await.into_iter().collect::<Result<()>>()?;

    for topic in COPIES.into_iter().chain([TOPIC]) {
        for partition in 0..PARTITIONS {
            let mut records = client.subscribe(topic).partitions([partition as i32]).await?;
            let numbers = (partition..sent.load(Relaxed)).step_by(PARTITIONS as usize).map(|number| number.to_string());
            for expected in numbers.chain([LAST.to_owned()]) {
                assert_eq!(next(&mut records).await?.text()?, expected, "partition {partition} of {topic}");
            }
        }
    }
    client.close().await
}

/// Does not wait for acknowledgements, so that requests are in flight when the broker dies.
async fn write(client: Client, sent: Arc<AtomicU64>, stops: Arc<AtomicBool>) -> Result<()> {
    while !stops.load(Relaxed) {
        let number = sent.fetch_add(1, Relaxed);
        client.send(TOPIC, number.to_string()).partition((number % PARTITIONS) as i32).enqueue().await?;
        sleep(Duration::from_millis(2)).await;
    }
    for partition in 0..PARTITIONS {
        client.send(TOPIC, LAST).partition(partition as i32).enqueue().await?;
    }
    client.flush().await
}

/// `name` is the group id, the transactional id and the output topic.
async fn copy(client: Client, name: &'static str, copied: Arc<AtomicU64>) -> Result<()> {
    let mut transactions = client.transactions(name).await?;
    let mut records = client.subscribe(TOPIC).group(name).transactional().await?;
    let mut ended = 0;
    while ended < PARTITIONS as usize {
        let batch = records.next_batch(1000).await.expect("the subscription is open")?;
        let mut transaction = transactions.begin_with(&records).await?;
        let committed = async {
            for record in &batch {
                transaction.send(name, record.bytes()).partition(record.partition).await?;
            }
            transaction.commit().await
        };
        match committed.await {
            Ok(()) => {
                copied.fetch_add(batch.len() as u64, Relaxed);
                ended += batch.iter().filter(|record| record.bytes() == LAST.as_bytes()).count();
            }
            Err(error) if error.is_retriable() => println!("         {name} repeats a transaction: {error}"),
            Err(error) => return Err(error),
        }
    }
    records.close().await
}
