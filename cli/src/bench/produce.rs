//! `kauri bench produce`: writes records as fast as the cluster accepts them, or at a given rate.

use std::time::Duration;

use clap::Args;
use kauri_cli_records::bench::WriteLoad;
use kauri_client::admin::NewTopic;

use super::report;
use crate::{
    cluster::Cluster,
    failure::Failure,
    produce::{Sending, write_failure},
};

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
        let load = WriteLoad {
            topic: self.topic.clone(),
            partitions,
            size: self.size,
            batch_bytes: self.sending.batch_bytes(),
            rate: self.rate,
            duration: self.duration,
            records: self.records,
        };
        let outcome = load.measure(&producer).await.map_err(|error| write_failure(&self.topic, error))?;
        report(&outcome, self.json)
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
