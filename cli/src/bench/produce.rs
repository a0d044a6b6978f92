//! `kauri bench produce`: writes records as fast as the cluster accepts them, or at a given rate.

use std::{sync::Arc, time::Duration};

use clap::Args;
use kauri_client::{Delivery, admin::NewTopic};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::{Run, lock, report::Meter};
use crate::{
    cluster::Cluster,
    failure::Failure,
    produce::{Sending, record_failure},
};

/// The size of the random buffer that values are sliced from, so that they differ and compress poorly.
const RANDOM_BYTES: usize = 1 << 20;

/// Measures how fast records are written
#[derive(Debug, Args)]
#[command(
    after_help = "Every record is acknowledged before it counts. Its latency runs from handing it to the client to its\n\
                        acknowledgement, waiting for its batch included. With --rate it starts when the record is due.\n\n\
                        Examples:\n  \
                        kauri bench produce\n  \
                        kauri bench produce --size 100 --partitions 6 --duration 30s --json\n  \
                        kauri bench produce --rate 1000 --linger 0"
)]
pub(super) struct Produce {
    /// The topic; it is created if it does not exist
    #[arg(long, value_name = "NAME", default_value = "kauri-bench")]
    topic: String,
    /// Partitions of the topic if it is created
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
    /// Replicas of the topic if it is created [default: what the cluster is configured for]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    /// How long to write, such as 30s or 5m
    #[arg(long, visible_alias = "seconds", value_name = "DURATION", default_value = "10s", value_parser = crate::time::seconds)]
    duration: Duration,
    /// Write this many records instead
    #[arg(long, value_name = "N", conflicts_with = "duration")]
    records: Option<u64>,
    /// How large each record's value is
    #[arg(long, value_name = "BYTES", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    size: u32,
    /// Write this many records per second, not as many as possible
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Print the result as a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    sending: Sending,
    #[command(flatten)]
    cluster: Cluster,
}

impl Produce {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let partitions = self.create_topic().await?;
        let producer = self.sending.connect(&self.cluster)?;
        let random = random_bytes();
        let size = self.size as usize;
        // Send a full batch's worth of records to one partition before moving on to the next.
        let turn = (self.sending.batch_bytes() / size.max(1)).max(1) as u64;
        let run = Run::start();
        let collectors: Vec<Collector> = (0..partitions).map(|_| Collector::start(&run, self.size)).collect();
        let deadline = run.start + self.duration;
        let mut number = 0;
        loop {
            let due = self.rate.map(|rate| run.start + Duration::from_secs_f64(number as f64 / f64::from(rate)));
            let is_done = match self.records {
                Some(records) => number >= records,
                None => due.unwrap_or_else(Instant::now) >= deadline,
            };
            if is_done {
                break;
            }
            if let Some(due) = due {
                sleep_until(due).await;
            }
            let partition = (number / turn % partitions as u64) as usize;
            let at = number as usize * 7919 % (random.len() - size);
            let record = producer.send(&self.topic, &random[at..at + size]);
            let record = record.partition(i32::try_from(partition).expect("there are at most 2^31 partitions"));
            let sent = due.unwrap_or_else(Instant::now);
            let delivery = record.enqueue().await.map_err(|error| record_failure(number + 1, error))?;
            collectors[partition].collect(sent, delivery);
            number += 1;
        }
        // The collectors count the failures.
        drop(producer.flush().await);
        for collector in collectors {
            collector.end().await;
        }
        run.finish(self.json)
    }

    /// Creates the topic unless it exists, and returns its number of partitions.
    async fn create_topic(&self) -> Result<usize, Failure> {
        let failure = |error| Failure::Topic { action: "created", topic: self.topic.clone(), error };
        let mut topic = NewTopic::new(&self.topic);
        topic.partitions = Some(self.partitions);
        topic.replication_factor = self.replication_factor;
        self.cluster.admin()?.ensure_topic(topic).await.map_err(failure)?;
        Ok(self.cluster.topic(&self.topic).await?.partitions.len())
    }
}

/// Awaits the deliveries of one partition, which complete in order.
struct Collector {
    sent: mpsc::UnboundedSender<(Instant, Delivery)>,
    task: tokio::task::JoinHandle<()>,
}

impl Collector {
    fn start(run: &Run, size: u32) -> Self {
        let (sent, mut deliveries) = mpsc::unbounded_channel::<(Instant, Delivery)>();
        let meter: Arc<std::sync::Mutex<Meter>> = Arc::clone(&run.meter);
        let task = tokio::spawn(async move {
            while let Some((sent, delivery)) = deliveries.recv().await {
                let result = delivery.await;
                let mut meter = lock(&meter);
                match result {
                    Ok(_) => meter.done(1, size.into(), sent.elapsed()),
                    Err(_) => meter.failed(),
                }
            }
        });
        Self { sent, task }
    }

    /// Queues a delivery to be awaited. The channel needs no bound, because the producer's buffer already limits it.
    fn collect(&self, sent: Instant, delivery: Delivery) {
        // This cannot fail: the task runs until the sender is dropped.
        drop(self.sent.send((sent, delivery)));
    }

    async fn end(self) {
        drop(self.sent);
        drop(self.task.await);
    }
}

/// Pseudo-random bytes from xorshift, equal in every run.
fn random_bytes() -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    std::iter::repeat_with(next).flatten().take(RANDOM_BYTES).collect()
}
