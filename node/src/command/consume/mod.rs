//! `kauri consume`: prints records as lines.

use std::{collections::BTreeMap, time::Duration};

use clap::Args;
use kauri_client::{
    Error, Record, Start, Subscribe, Subscription,
    consumer::{ConsumeError, PartitionError},
    offsets::OffsetAt,
};
use tokio::time::{Instant, sleep_until};

use super::{
    cluster::{Cluster, block_on},
    failure::Failure,
    lines::{Line, Place},
    say_bytes,
};

/// How often `--exit` checks for the end. It must poll, because empty partitions deliver no records.
const END_CHECK: Duration = Duration::from_millis(20);
/// How often a consumer without `--exit` checks whether all its partitions are failing.
const STALL_CHECK: Duration = Duration::from_millis(250);

/// Records that are taken and printed at a time.
const BATCH_RECORDS_MAX: usize = 1000;

/// Prints the records of a topic
#[derive(Debug, Args)]
#[command(after_help = "Each record is printed as its key (if any), its value and its headers, separated\n\
                        by tabs. With --json each line is an object that `kauri produce --json` can read.\n\n\
                        Examples:\n  \
                        kauri consume greetings --exit\n  \
                        kauri consume orders --partition 0 --offset 42 --count 10 --json\n  \
                        kauri consume orders --offset @1700000000000")]
pub(super) struct Consume {
    topic: String,
    /// Read only this partition; may be repeated
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Vec<i32>,
    /// Where to start: earliest, latest, an offset, or @ and a time in milliseconds since 1970
    #[arg(long, value_name = "OFFSET", default_value = "earliest", value_parser = start)]
    offset: Start,
    /// Stop after this many records
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Stop at the end offsets that the topic has when the command starts
    #[arg(long)]
    exit: bool,
    /// Skip aborted transactions, and wait for open ones; --exit stops before those
    #[arg(long)]
    read_committed: bool,
    /// Read from replicas in this rack where there are any
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
    /// Print JSON objects
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

impl Consume {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(self.consume())
    }

    async fn consume(self) -> Result<(), Failure> {
        let assigned = self.cluster.partitions(&self.topic, &self.partition).await?;
        let subscribe = subscribe(&self.cluster, &self.topic, &assigned)?.start(self.offset);
        let subscribe = subscribe.consumer_config(|config| {
            (config.read_committed, config.rack) = (self.read_committed, self.rack.clone());
        });
        let records = subscribe.await.map_err(not_read)?;
        let ends = match (self.exit, self.read_committed) {
            (true, false) => Some(Ends::find(&self.cluster, &self.topic, &assigned).await?),
            (true, true) => Some(Ends::stable(&records, &self.topic, &assigned).await?),
            (false, _) => None,
        };
        let timeout = self.cluster.timeout();
        let mut reading = Reading { records, topic: &self.topic, partitions: &assigned, ends, timeout };
        let mut left = self.count.unwrap_or(u64::MAX);
        let mut text = Vec::new();
        while left > 0 {
            let batch = match reading.next_batch().await {
                Err(Failure::NotRead(error)) => return Err(self.explain(error).await),
                batch => batch?,
            };
            let Some(batch) = batch else { break };
            for record in batch {
                let end = reading.ends.as_ref().and_then(|ends| ends.of(record.partition));
                if left == 0 || end.is_some_and(|end| record.offset >= end) {
                    continue;
                }
                left -= 1;
                self.print(record, &mut text);
            }
            say_bytes(&text)?;
            text.clear();
        }
        Ok(())
    }

    /// Adds the valid range of offsets to an out-of-range error.
    async fn explain(&self, error: PartitionError) -> Failure {
        let ConsumeError::OutOfRange { offset } = error.error else { return Failure::NotRead(error) };
        let Ok(admin) = self.cluster.admin() else { return Failure::NotRead(error) };
        let partition = error.partition;
        let find = async |at| {
            let found = admin.list_offsets([(self.topic.as_str(), partition, at)]).await.ok()?;
            found.into_values().next()?.ok()?.map(|found| found.offset)
        };
        match (find(OffsetAt::Earliest).await, find(OffsetAt::Latest).await) {
            (Some(first), Some(end)) => Failure::NoOffset { topic: self.topic.clone(), partition, offset, first, end },
            _ => Failure::NotRead(error),
        }
    }

    fn print(&self, record: Record, text: &mut Vec<u8>) {
        let place = Place { partition: record.partition, offset: record.offset, timestamp: record.timestamp };
        let headers = record.headers.iter();
        let line = Line {
            key: record.key,
            value: record.value,
            // Header names are UTF-8 by convention. Others are converted lossily.
            headers: headers.map(|header| (String::from_utf8_lossy(&header.key).into_owned(), header.value)).collect(),
            partition: None,
            timestamp: None,
        };
        if self.json { line.print_json(&record.topic, place, text) } else { line.print(text) }
    }
}

/// Reads these partitions of a topic that exists.
pub(super) fn subscribe(cluster: &Cluster, topic: &str, partitions: &[i32]) -> Result<Subscribe, Failure> {
    let client = cluster.builder()?.create_topics(false).connect_lazy()?;
    Ok(client.subscribe(topic).partitions(partitions.iter().copied()))
}

fn not_read(error: Error) -> Failure {
    match error {
        Error::Partition(error) => Failure::NotRead(error),
        Error::Admin(_) => Failure::Cluster(error),
        error => error.into(),
    }
}

/// The end offset of each partition, at which the consumer stops.
pub(super) struct Ends(BTreeMap<i32, i64>);

impl Ends {
    /// The current end offsets of the partitions.
    pub(super) async fn find(cluster: &Cluster, topic: &str, partitions: &[i32]) -> Result<Self, Failure> {
        let wanted = partitions.iter().map(|partition| (topic, *partition, OffsetAt::Latest));
        let found = cluster.admin()?.list_offsets(wanted).await.map_err(Failure::Cluster)?;
        let mut ends = BTreeMap::new();
        for ((_, partition), result) in found {
            let end = result.map_err(|error| Failure::NoEnd { topic: topic.to_owned(), partition, error })?;
            ends.insert(partition, end.map_or(0, |found| found.offset));
        }
        Ok(Self(ends))
    }

    /// The last stable offsets of the partitions, which are the end offsets for a read_committed consumer.
    async fn stable(records: &Subscription, topic: &str, partitions: &[i32]) -> Result<Self, Failure> {
        let mut ends = BTreeMap::new();
        for &partition in partitions {
            let end = records.end_offset(topic, partition).await.map_err(|error| match error {
                Error::Offset(error) => Failure::NoEnd { topic: topic.to_owned(), partition, error },
                error => error.into(),
            });
            ends.insert(partition, end?);
        }
        Ok(Self(ends))
    }

    fn of(&self, partition: i32) -> Option<i64> {
        self.0.get(&partition).copied()
    }
}

/// Reads partitions of a topic, optionally up to fixed end offsets.
pub(super) struct Reading<'a> {
    pub(super) records: Subscription,
    pub(super) topic: &'a str,
    pub(super) partitions: &'a [i32],
    pub(super) ends: Option<Ends>,
    /// How long retriable errors are tolerated.
    pub(super) timeout: Duration,
}

impl Reading<'_> {
    /// The next batch, or `None` once all partitions are at their ends. Keeps waiting while any partition responds.
    pub(super) async fn next_batch(&mut self) -> Result<Option<Vec<Record>>, Failure> {
        let check = if self.ends.is_some() { END_CHECK } else { STALL_CHECK };
        loop {
            let unfinished: Vec<i32> = self.unfinished().collect();
            if unfinished.is_empty() {
                return Ok(None);
            }
            tokio::select! {
                biased;
                batch = self.records.next_batch(BATCH_RECORDS_MAX) => return batch.transpose().map_err(not_read),
                () = sleep_until(Instant::now() + check) => {}
            }
            let state = unfinished.into_iter().map(|at| (at, self.records.stalled(self.topic, at)));
            if let Some((partition, last)) = all_stalled(state, self.timeout) {
                let (topic, seconds) = (self.topic.to_owned(), self.timeout.as_secs());
                return Err(Failure::NotReadInTime { topic, partition, seconds, last });
            }
        }
    }

    /// The partitions that have not reached their end offset.
    fn unfinished(&self) -> impl Iterator<Item = i32> {
        self.partitions.iter().copied().filter(|partition| {
            let Some(ends) = &self.ends else { return true };
            let end = ends.of(*partition).unwrap_or(0);
            // An empty partition is finished.
            end > 0 && self.records.position(self.topic, *partition).is_none_or(|position| position < end)
        })
    }
}

/// If all partitions have been failing for `timeout`, returns the first one and its last error.
fn all_stalled(
    partitions: impl IntoIterator<Item = (i32, Option<(Duration, String)>)>,
    timeout: Duration,
) -> Option<(i32, String)> {
    let mut first = None;
    for (partition, failing) in partitions {
        let (_, last) = failing.filter(|(failing_for, _)| *failing_for >= timeout)?;
        first.get_or_insert((partition, last));
    }
    first
}

fn start(text: &str) -> Result<Start, &'static str> {
    const EXPECTED: &str = "must be earliest, latest, an offset, or @ and milliseconds since 1970";
    let number = |text: &str| text.parse().ok().filter(|&number: &i64| number >= 0).ok_or(EXPECTED);
    match (text, text.strip_prefix('@')) {
        ("earliest", _) => Ok(Start::Earliest),
        ("latest", _) => Ok(Start::Latest),
        (_, Some(timestamp)) => number(timestamp).map(Start::Timestamp),
        (_, None) => number(text).map(Start::Offset),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_fails_once_all_partitions_have_failed_for_the_timeout() {
        let timeout = Duration::from_secs(20);
        let failing = |seconds, last: &str| Some((Duration::from_secs(seconds), last.to_owned()));
        let all_stalled = |states: &[Option<(Duration, String)>]| all_stalled((0..).zip(states.to_vec()), timeout);
        assert_eq!(all_stalled(&[failing(20, "a"), failing(30, "b")]), Some((0, "a".to_owned())));
        assert_eq!(all_stalled(&[failing(20, "a"), failing(19, "b")]), None, "one of them may still come back");
        assert_eq!(all_stalled(&[None, failing(30, "b")]), None, "one of them answers");
    }

    #[test]
    fn a_start_is_a_word_an_offset_or_a_time() {
        assert_eq!(start("earliest"), Ok(Start::Earliest));
        assert_eq!(start("latest"), Ok(Start::Latest));
        assert_eq!(start("0"), Ok(Start::Offset(0)));
        assert_eq!(start("@1700000000000"), Ok(Start::Timestamp(1_700_000_000_000)));
        for text in ["", "-1", "@", "@-1", "end", "1.5"] {
            assert!(start(text).is_err(), "{text}");
        }
    }
}
