//! `kauri consume`: prints records as lines.
//!
//! Invariant: with `--group`, a record is committed only after it was written to standard output.

mod error;

use std::{fs::File, io, os::fd::AsFd as _, process, time::Duration};

use clap::{ArgGroup, Args};
use kauri_cli_records::{
    consume::{Format, Layout, Printer, Ranges, ReadError, Reading, TopicPartition},
    schema::Decoder,
};
use kauri_client::{
    Assignor, Start,
    admin::OffsetAt,
    error::{ConsumeError, PartitionError},
};
use kauri_schema::Notation;
use tokio::{sync::oneshot, time::Instant};

use self::error::ConsumeFailure;
use super::{
    cluster::{Cluster, block_on},
    failure::Failure,
    running::{SIGNAL_DEBOUNCE, Signals},
    schema::RegistryAddress,
    time,
};

/// How often a group commits. After `kill -9`, the records of this long are printed again.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a broker holds a fetch with `--last`. Each of its seeks waits for the fetch that is in flight.
const SEEKING_WAIT_MAX: Duration = Duration::from_millis(50);

/// Prints the records of topics
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("start"),
    after_help = "Each record is printed as its key (if any), its value and its headers, separated\n\
                  by tabs. With --json each line is an object that `kauri produce --json` can read.\n\
                  A key or a value with a schema in the registry is printed as JSON. --json keeps its\n\
                  bytes, and adds decoded_key and decoded_value.\n\n\
                  --format takes the fields of kcat, and %d. It adds no line break of its own:\n  \
                  %s value      %S its length, -1 if null    %R its length as 4 bytes, big-endian\n  \
                  %k key        %K its length, -1 if null    %h headers as NAME=VALUE,...\n  \
                  %t topic      %p partition                 %o offset\n  \
                  %d time       %T milliseconds since 1970   %% \\n \\r \\t \\\\ \\xNN\n\n\
                  Examples:\n  \
                  kauri consume greetings --exit\n  \
                  kauri consume orders payments --last 10 --format '%d %t/%p@%o %k: %s\\n'\n  \
                  kauri consume orders --group export --exit --json >> orders.jsonl\n  \
                  kauri consume orders --since 15m\n  \
                  kauri consume orders --partition 0 --offset 42 --count 10"
)]
pub(super) struct Consume {
    #[arg(required = true)]
    topics: Vec<String>,
    /// Read only this partition of each topic; may be repeated
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Vec<i32>,
    /// Join this consumer group, and commit what was printed. --offset and --since then apply only to partitions
    /// without a committed offset
    #[arg(long, value_name = "NAME", conflicts_with_all = ["partition", "last"],
          value_parser = clap::builder::NonEmptyStringValueParser::new())]
    group: Option<String>,
    /// Where to start: earliest, latest or an offset [default: earliest]
    #[arg(long, value_name = "OFFSET", group = "start", value_parser = start, allow_negative_numbers = true)]
    offset: Option<Start>,
    /// Start at this time: 2026-01-31T09:00:00Z, a local time, how long ago (15m, 2d), or milliseconds since 1970
    #[arg(long, value_name = "TIME", group = "start", value_parser = time::instant)]
    since: Option<i64>,
    /// Start with the newest N records of all partitions together, in the order of their timestamps
    #[arg(long, value_name = "N", group = "start")]
    last: Option<usize>,
    /// Stop after this many records
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Stop at the end offsets that the topics have when the command starts
    #[arg(long)]
    exit: bool,
    /// Skip aborted transactions, and wait for open ones; --exit stops before those
    #[arg(long)]
    read_committed: bool,
    /// Read from replicas in this rack where there are any
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
    /// Print each record in this format; see below
    #[arg(long, value_name = "FORMAT", conflicts_with = "json", value_parser = Format::parse)]
    format: Option<Format>,
    /// Print JSON objects
    #[arg(long)]
    json: bool,
    /// Do not decode records that have a schema
    #[arg(long)]
    raw: bool,
    /// Print Avro and Protobuf in the JSON of their specifications
    #[arg(long, conflicts_with = "raw")]
    standard_json: bool,
    #[command(flatten)]
    registry: RegistryAddress,
    #[command(flatten)]
    cluster: Cluster,
}

impl Consume {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(self.consume())
    }

    async fn consume(self) -> Result<(), Failure> {
        let topic_partitions = topic_partitions(&self.cluster, &self.topics, &self.partition).await?;
        let mut reading = self.subscribe().await?;
        match self.print_all(&mut reading, &topic_partitions).await {
            Ok(()) => Ok(reading.close().await?),
            Err(failure) => {
                reading.abandon().await;
                Err(match failure.downcast_ref() {
                    Some(ConsumeFailure::NotRead(error)) => self.explain(error.clone()).await,
                    _ => failure,
                })
            }
        }
    }

    async fn subscribe(&self) -> Result<Reading, Failure> {
        let client = self.cluster.builder()?.create_topics(false).connect_lazy()?;
        let start = self.offset.or(self.since.map(Start::Timestamp)).or(self.last.map(|_| Start::Latest));
        let mut subscribe = client.subscribe(&self.topics[0]).start(start.unwrap_or(Start::Earliest));
        subscribe = self.topics.iter().fold(subscribe, |subscribe, topic| subscribe.topic(topic));
        subscribe = subscribe.consumer_config(|config| {
            (config.read_committed, config.rack) = (self.read_committed, self.rack.clone());
            if self.last.is_some() {
                config.wait_max = SEEKING_WAIT_MAX;
            }
        });
        if !self.partition.is_empty() {
            subscribe = subscribe.partitions(self.partition.iter().copied());
        }
        if let Some(group) = &self.group {
            // With every assignor, the command can join a group of any other client.
            let assignors = vec![Assignor::Range, Assignor::RoundRobin, Assignor::CooperativeSticky, Assignor::Sticky];
            subscribe = subscribe.group(group).commit_interval(COMMIT_INTERVAL);
            subscribe = subscribe.group_config(|config| config.assignors = assignors);
        }
        let records = subscribe.await.map_err(ReadError::NotRead)?;
        Ok(Reading::new(records, self.group.clone(), self.cluster.admin()?, self.cluster.timeout()))
    }

    async fn print_all(&self, reading: &mut Reading, topic_partitions: &[TopicPartition]) -> Result<(), Failure> {
        // `io::stdout` reports success if its descriptor is not open for writing.
        let output = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(Failure::Output)?);
        let notation = if self.standard_json { Notation::Standard } else { Notation::Plain };
        let decoder =
            if self.raw { Decoder::default() } else { Decoder::new(self.cluster.registry(&self.registry)?, notation) };
        let layout = match &self.format {
            Some(format) => Layout::Format(format.clone()),
            None if self.json => Layout::Json,
            None => Layout::Tabs,
        };
        let mut printer = Printer { output, decoder, layout, left: self.count.unwrap_or(u64::MAX) };
        if self.exit || self.last.is_some() {
            let mut ranges = ranges(&self.cluster, topic_partitions).await?;
            if self.read_committed {
                reading.keep_stable(&mut ranges).await?;
            }
            if let Some(count) = self.last {
                printer.print_last(reading, &ranges, count).await?;
            }
            if self.exit {
                reading.stop_at(&ranges);
            }
        }
        // Without a group there is nothing to commit, so a signal keeps its usual effect.
        let signal = self.group.is_some().then(first_signal).transpose()?;
        Ok(printer.print_all(reading, signal).await?)
    }

    /// Adds the valid range of offsets to an out-of-range error.
    async fn explain(&self, error: PartitionError) -> Failure {
        let ConsumeError::OutOfRange { offset } = error.error else { return ConsumeFailure::NotRead(error).into() };
        let Ok(admin) = self.cluster.admin() else { return ConsumeFailure::NotRead(error).into() };
        let (topic, partition) = (error.topic.to_string(), error.partition);
        let find = async |at| {
            let found = admin.list_offsets([(topic.as_str(), partition, at)]).await.ok()?;
            found.into_values().next()?.ok()?.map(|found| found.offset)
        };
        let (Some(first), Some(end)) = (find(OffsetAt::Earliest).await, find(OffsetAt::Latest).await) else {
            return ConsumeFailure::NotRead(error).into();
        };
        let flag = if self.group.is_some() { "`kauri group reset-offsets --to-offset`" } else { "--offset" };
        ConsumeFailure::NoOffset { topic, partition, offset, flag, first, end }.into()
    }
}

/// The `named` partitions of each topic, or else all. Fails if a topic or a partition does not exist.
pub(super) async fn topic_partitions(
    cluster: &Cluster,
    topics: &[String],
    named: &[i32],
) -> Result<Vec<TopicPartition>, Failure> {
    let mut topic_partitions = Vec::new();
    for topic in topics {
        topic_partitions
            .extend(cluster.partitions(topic, named).await?.into_iter().map(|partition| (topic.into(), partition)));
    }
    Ok(topic_partitions)
}

/// The offsets that the partitions have now, up to their high watermarks.
pub(super) async fn ranges(cluster: &Cluster, topic_partitions: &[TopicPartition]) -> Result<Ranges, Failure> {
    let (admin, mut ranges) = (cluster.admin()?, Ranges::new());
    for at in [OffsetAt::Earliest, OffsetAt::Latest] {
        let wanted = topic_partitions.iter().map(|(topic, partition)| (topic.as_str(), *partition, at));
        for (key, found) in admin.list_offsets(wanted).await.map_err(Failure::Cluster)? {
            let offset = found
                .map_err(|error| Failure::NoEnd { topic: key.0.to_string(), partition: key.1, error })?
                .map_or(0, |found| found.offset);
            ranges.entry(key).or_insert(offset..offset).end = offset;
        }
    }
    ranges.retain(|_, range| !range.is_empty());
    Ok(ranges)
}

/// Reports Ctrl-C or SIGTERM. A second signal ends the process, which may be blocked on a full pipe.
fn first_signal() -> Result<oneshot::Receiver<()>, Failure> {
    let mut signals = Signals::new().map_err(Failure::System)?;
    let (sender, receiver) = oneshot::channel();
    tokio::spawn(async move {
        signals.next().await;
        let _ = sender.send(());
        let first = Instant::now();
        while first.elapsed() < SIGNAL_DEBOUNCE {
            signals.next().await;
        }
        process::exit(1);
    });
    Ok(receiver)
}

fn start(text: &str) -> Result<Start, &'static str> {
    match (text, text.parse()) {
        ("earliest", _) => Ok(Start::Earliest),
        ("latest", _) => Ok(Start::Latest),
        (_, Ok(offset @ 0..)) => Ok(Start::Offset(offset)),
        _ => Err("must be earliest, latest or an offset; --since takes a time, and --last a number of records"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_position_is_a_keyword_or_an_offset() {
        assert_eq!(start("earliest"), Ok(Start::Earliest));
        assert_eq!(start("latest"), Ok(Start::Latest));
        assert_eq!(start("0"), Ok(Start::Offset(0)));
        for text in ["", "-1", "@5", "end", "1.5"] {
            assert!(start(text).is_err(), "{text}");
        }
    }
}
