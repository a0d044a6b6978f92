//! `kauri bench consume`: reads records as fast as they come.

use std::{slice, time::Duration};

use clap::Args;
use kauri_cli_records::{bench::ReadLoad, consume::Reading};

use super::report;
use crate::{
    cluster::Cluster,
    consume::{ranges, topic_partitions},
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
        let records = client.subscribe(&self.topic).read_uncommitted().await?;
        let mut reading = Reading::new(records, None, self.cluster.admin()?, self.cluster.timeout());
        reading.stop_at(&ranges);
        let load = ReadLoad { records: self.records, duration: self.duration };
        report(&load.measure(&mut reading).await?, self.json)
    }
}
