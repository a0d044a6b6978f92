//! Writes random records, and measures the time until each is acknowledged.

use std::{sync::Arc, time::Duration};

use futures_util::future::LocalBoxFuture;
use kauri_client::{Client, Delivery};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::{Outcome, Run, lock, report::Meter};
use crate::produce::WriteError;

/// The size of the random buffer that values are sliced from, so that they differ and compress poorly.
const RANDOM_BYTES: usize = 1 << 20;

/// What `kauri bench produce` writes.
pub struct WriteLoad {
    pub topic: String,
    pub partitions: usize,
    /// The bytes of each value. It must be below 1 MiB.
    pub size: u32,
    pub batch_bytes: usize,
    /// Records per second. `None` writes as fast as possible.
    pub rate: Option<u32>,
    pub duration: Duration,
    /// Replaces `duration` as the limit.
    pub records: Option<u64>,
}

impl WriteLoad {
    /// Writes until the limit is reached, and awaits all results.
    #[inline(never)]
    pub fn measure(self, producer: &Client) -> LocalBoxFuture<'_, Result<Outcome, WriteError>> {
        Box::pin(self.write(producer))
    }

    async fn write(self, producer: &Client) -> Result<Outcome, WriteError> {
        let random = random_bytes();
        let size = self.size as usize;
        // Send a full batch's worth of records to one partition before moving on to the next.
        let turn = (self.batch_bytes / size.max(1)).max(1) as u64;
        let run = Run::start();
        let collectors: Vec<Collector> = (0..self.partitions).map(|_| Collector::start(&run, self.size)).collect();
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
            let partition = (number / turn % self.partitions as u64) as usize;
            let at = number as usize * 7919 % (random.len() - size);
            let record = producer.send(&self.topic, &random[at..at + size]);
            let record = record.partition(i32::try_from(partition).expect("there are at most 2^31 partitions"));
            let sent = due.unwrap_or_else(Instant::now);
            let delivery = record.enqueue().await.map_err(|error| WriteError::Record { number: number + 1, error })?;
            collectors[partition].collect(sent, delivery);
            number += 1;
        }
        // The collectors count the failures.
        drop(producer.flush().await);
        for collector in collectors {
            collector.end().await;
        }
        Ok(run.finish())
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
