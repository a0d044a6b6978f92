//! `kauri bench consume`: reads records as fast as they come.

use std::{slice, time::Duration};

use clap::Args;
use tokio::time::Instant;

use super::Run;
use crate::{
    cluster::Cluster,
    consume::{Reading, ranges, topic_partitions},
    failure::Failure,
    time,
};

/// Measures how fast records are read
#[derive(Debug, Args)]
#[command(
    after_help = "Reads all partitions from their beginnings. The latency is how long the reader waited for each batch.\n\n\
                        Examples:\n  \
                        kauri bench consume\n  \
                        kauri bench consume --topic orders --records 1000000 --json"
)]
pub(super) struct Consume {
    #[arg(long, value_name = "NAME", default_value = "kauri-bench")]
    topic: String,
    /// Read at most this many records
    #[arg(long, value_name = "N")]
    records: Option<u64>,
    /// Stop after this time, such as 30s or 5m
    #[arg(long, visible_alias = "seconds", value_name = "DURATION", value_parser = time::seconds)]
    duration: Option<Duration>,
    /// Print the result as a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

impl Consume {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let topic_partitions = topic_partitions(&self.cluster, slice::from_ref(&self.topic), &[]).await?;
        let client = self.cluster.builder()?.create_topics(false).connect_lazy()?;
        let ranges = ranges(&self.cluster, &topic_partitions).await?;
        let mut reading = Reading::new(client.subscribe(&self.topic).read_uncommitted().await?, None, &self.cluster)?;
        reading.stop_at(&ranges);
        let run = Run::start();
        let deadline = self.duration.map(|duration| run.start + duration);
        loop {
            let requested_at = Instant::now();
            if deadline.is_some_and(|deadline| requested_at >= deadline)
                || self.records.is_some_and(|records| run.meter().records() >= records)
            {
                break;
            }
            let Some(batch) = reading.next_batch(u64::MAX).await? else { break };
            let waited = requested_at.elapsed();
            let (mut records, mut bytes) = (0, 0);
            for record in batch {
                records += 1;
                bytes += record.key.map_or(0, |key| key.len()) + record.value.map_or(0, |value| value.len());
            }
            run.meter().done(records, bytes as u64, waited);
        }
        run.finish(self.json)
    }
}
