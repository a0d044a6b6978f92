//! Copies a topic to another one exactly once, in upper case. Start as many copies as you like, each with its own id:
//!
//! ```sh
//! cargo run -p kauri-client --example copy -- 127.0.0.1:9092 input output copier-1
//! ```

use std::{error::Error, time::Duration};

use kauri_client::{
    cluster::ClusterConfig,
    consumer::ConsumerConfig,
    group::{CommitMode, GroupConfig},
    producer::{ProducerRecord, SendError, TransactionConfig},
    tokio::{group, transaction},
};
use tokio::time::{Instant, timeout_at};

/// Consumers of the output see records this much later.
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [bootstrap, input, output, id] = &arguments[..] else {
        return Err("usage: copy HOST:PORT,... INPUT OUTPUT ID".into());
    };
    let nodes = bootstrap
        .split(',')
        .map(|node| node.rsplit_once(':').and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?))));
    let cluster = ClusterConfig::new(nodes.collect::<Option<_>>().ok_or("an address is HOST:PORT")?, id);

    let mut producer = transaction::Handle::start(cluster.clone(), TransactionConfig::new(id));
    // Only transactions commit the group's offsets. With read_committed, a member waits for those of its predecessor.
    let reading = ConsumerConfig { read_committed: true, ..ConsumerConfig::default() };
    let group = GroupConfig::new(&format!("copy-{input}-{output}"), [input.as_str()]);
    let group = GroupConfig { commits: CommitMode::Manual, session_timeout: Duration::from_secs(10), ..group };
    let mut consumer = group::Handle::start(cluster, reading, group);

    loop {
        let transaction = producer.begin().await?;
        let mut record = consumer.next().await?;
        let commit_at = Instant::now() + COMMIT_INTERVAL;
        loop {
            let value = record.value.as_ref().map(|value| value.to_ascii_uppercase());
            let copy = ProducerRecord {
                topic: output,
                key: record.key.as_deref(),
                value: value.as_deref(),
                ..Default::default()
            };
            match transaction.send(copy).await {
                Ok(()) => transaction.consumed(&consumer.group_metadata(), &record),
                // The commit says why.
                Err(SendError::NoTransaction) => break,
                Err(error) => return Err(error.into()),
            }
            if Instant::now() >= commit_at {
                break;
            }
            let Ok(next) = timeout_at(commit_at, consumer.next()).await else { break };
            record = next?;
        }
        match transaction.commit().await {
            Ok(()) => {}
            Err(error) if error.is_fatal() => return Err(error.into()),
            Err(error) => {
                eprintln!("{error}; copying its records again");
                consumer.rewind();
            }
        }
    }
}
