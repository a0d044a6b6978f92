//! `kauri produce`: writes lines of standard input as records.

use std::{
    collections::VecDeque,
    io::{self, BufRead},
    thread::Builder,
    time::Duration,
};

use clap::Args;
use kauri_client::{
    Acks, Client, Delivery, Error, NewRecord, ProducerConfig,
    error::{ProduceFailure, SendError},
};
use kauri_protocol::records::Compression;
use tokio::sync::mpsc;

use super::{
    cluster::{Cluster, block_on},
    failure::{CommandError, ExitStatus, Failure},
    lines::{Line, LineError, name_and_value},
    schema::Encoding,
    time,
};

/// The maximum number of records that await their results.
const WAITING_MAX: usize = 50_000;
/// How many groups of lines are read ahead from standard input.
const GROUPS_MAX: usize = 16;
const GROUP_LINES_MAX: usize = 512;
const GROUP_BYTES_MAX: usize = 256 << 10;

/// Writes each line of standard input as a record
#[derive(Debug, Args)]
#[command(after_help = "A line is a record's value; with --key-separator the key precedes it. With --json it is an \
                        object:\n  \
                        {\"key\": \"k\", \"value\": \"v\", \"headers\": {\"h\": \"1\"}, \"partition\": 0, \"timestamp\": 1700000000000}\n\
                        All members are optional; binary data is written as {\"base64\": \"AP8=\"}. What `kauri \
                        consume --json`\n\
                        prints can be written again. Exits when all input is written, or at the first record that fails.\n\n\
                        Examples:\n  \
                        echo hello | kauri produce greetings\n  \
                        printf 'k1:a\\nk2:b\\n' | kauri produce orders --key-separator : --header source=shell\n  \
                        echo '{\"id\": 7}' | kauri produce orders --schema\n  \
                        kauri consume orders --json --exit | kauri produce copy --json --compression zstd")]
pub(super) struct Produce {
    topic: String,
    /// Write to this partition instead of the one that the key chooses
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// The separator between key and value in each line
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    key_separator: Option<String>,
    /// A header for every record; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value)]
    header: Vec<(String, String)>,
    /// Each line is a JSON object
    #[arg(long, conflicts_with = "key_separator")]
    json: bool,
    #[command(flatten)]
    sending: Sending,
    #[command(flatten)]
    encoding: Encoding,
    #[command(flatten)]
    cluster: Cluster,
}

/// How records are sent; `kauri bench produce` has the same flags.
#[derive(Clone, Debug, Args)]
pub(super) struct Sending {
    /// all, 1 or 0; with all and with 1, Kauri acknowledges a record once a majority has it on disk
    #[arg(long, value_name = "ACKS", default_value = "all", value_parser = acks)]
    acks: Acks,
    /// none, gzip, snappy, lz4 or zstd
    #[arg(long, value_name = "NAME", default_value = "none", value_parser = compression)]
    compression: Compression,
    /// How long a batch waits for more records; a plain number is milliseconds
    #[arg(long, visible_alias = "linger-ms", value_name = "DURATION", value_parser = time::milliseconds,
          default_value = time::exact(ProducerConfig::default().linger))]
    linger: Duration,
    /// How large a batch gets, before compression. A record above 1 MiB needs a batch that holds it, here and in the
    /// topic's max.message.bytes
    #[arg(long, value_name = "BYTES", default_value_t = ProducerConfig::default().batch_bytes)]
    batch_bytes: usize,
}

/// Why `kauri produce` fails.
#[derive(Debug, thiserror::Error)]
enum ProduceError {
    #[error("standard input cannot be read: {0}")]
    Input(io::Error),
    #[error("line {number}: {error}")]
    Line { number: u64, error: LineError },
    #[error("record {number} was not sent: {error}{}", if matches!(.error, SendError::RecordTooLarge { .. }) { "; --batch-bytes allows more" } else { "" })]
    NotSent { number: u64, error: SendError },
    #[error("record {number} was not written: {error}")]
    NotWritten { number: u64, error: ProduceFailure },
}

impl CommandError for ProduceError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }

    fn client_error(&self) -> Option<Error> {
        match self {
            Self::NotWritten { error, .. } => Some(error.clone().into()),
            Self::Input(_) | Self::Line { .. } | Self::NotSent { .. } => None,
        }
    }
}

impl Sending {
    pub(super) fn connect(&self, cluster: &Cluster) -> Result<Client, Failure> {
        let builder = cluster.builder()?.compression(self.compression).linger(self.linger);
        let builder = builder.delivery_timeout(cluster.timeout()).producer_config(|config| {
            (config.acks, config.batch_bytes) = (self.acks, self.batch_bytes);
            config.request_bytes = config.request_bytes.max(self.batch_bytes);
        });
        Ok(builder.connect_lazy()?)
    }

    pub(super) fn batch_bytes(&self) -> usize {
        self.batch_bytes
    }
}

impl Produce {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(self.produce())
    }

    async fn produce(mut self) -> Result<(), Failure> {
        self.encoding.load(&self.cluster, &self.topic).await?;
        let producer = self.sending.connect(&self.cluster)?;
        let mut groups = standard_input()?;
        let mut number = 0;
        let mut partitions = 0;
        let mut waiting = VecDeque::new();
        while let Some(group) = groups.recv().await {
            for line in group.map_err(ProduceError::Input)? {
                number += 1;
                match self.send(&producer, &mut partitions, number, &line).await {
                    Ok(delivery) => waiting.push_back((number, delivery)),
                    // Whoever goes on from this line relies on those before it.
                    Err(failure) => return confirm_all(&producer, &mut waiting).await.and(Err(failure)),
                }
                if waiting.len() > WAITING_MAX {
                    confirm(&mut waiting).await?;
                }
            }
        }
        confirm_all(&producer, &mut waiting).await
    }

    /// `partitions` caches the topic's number of partitions.
    async fn send(
        &self,
        producer: &Client,
        partitions: &mut usize,
        number: u64,
        line: &[u8],
    ) -> Result<Delivery, Failure> {
        let parsed = if self.json {
            Line::from_json(line, self.encoding.parts())
        } else {
            Line::from_text(line, self.key_separator.as_deref())
        };
        let mut record = parsed.map_err(|error| ProduceError::Line { number, error })?;
        let encoded = self.encoding.encode([&mut record.key, &mut record.value]);
        encoded.map_err(|error| ProduceError::Line { number, error: error.into() })?;
        let mut new = NewRecord::new(record.value.as_deref()).key(record.key.as_deref());
        for (name, value) in &record.headers {
            new = new.header(name, value.as_deref());
        }
        for (name, value) in &self.header {
            new = new.header(name, value.as_bytes());
        }
        if let Some(timestamp) = record.timestamp {
            new = new.timestamp(timestamp);
        }
        if let Some(partition) = self.partition.or(record.partition) {
            self.check(partition, partitions).await?;
            new = new.partition(partition);
        }
        producer.send(&self.topic, new).enqueue().await.map_err(|error| record_failure(number, error))
    }

    /// Refuses a partition that the topic does not have: the producer would wait for somebody to add it.
    async fn check(&self, partition: i32, partitions: &mut usize) -> Result<(), Failure> {
        let is_known = |partitions: usize| usize::try_from(partition).is_ok_and(|partition| partition < partitions);
        if is_known(*partitions) {
            return Ok(());
        }
        *partitions = match self.cluster.topic(&self.topic).await {
            Ok(topic) => topic.partitions.len(),
            // The write creates the topic, and the producer reports if it has too few partitions.
            Err(Failure::NoTopic(_)) => return Ok(()),
            Err(failure) => return Err(failure),
        };
        if is_known(*partitions) {
            return Ok(());
        }
        Err(Failure::NoPartition { topic: self.topic.clone(), partition, partitions: *partitions })
    }
}

async fn confirm_all(producer: &Client, waiting: &mut VecDeque<(u64, Delivery)>) -> Result<(), Failure> {
    // Ignore the flush error: the per-record results below identify the record that failed.
    drop(producer.flush().await);
    while !waiting.is_empty() {
        confirm(waiting).await?;
    }
    Ok(())
}

/// Waits for the oldest record.
async fn confirm(waiting: &mut VecDeque<(u64, Delivery)>) -> Result<(), Failure> {
    let Some((number, delivery)) = waiting.pop_front() else { return Ok(()) };
    delivery.await.map(drop).map_err(|error| record_failure(number, error))
}

/// The lines of standard input, without their newlines, read ahead by a thread of their own.
fn standard_input() -> Result<mpsc::Receiver<io::Result<Vec<Vec<u8>>>>, Failure> {
    let (sender, receiver) = mpsc::channel(GROUPS_MAX);
    let read = move || {
        let mut input = io::BufReader::with_capacity(GROUP_BYTES_MAX, io::stdin().lock());
        loop {
            let group = read_group(&mut input);
            let (at_end, failed) = (matches!(&group, Ok(lines) if lines.is_empty()), group.is_err());
            if at_end || sender.blocking_send(group).is_err() || failed {
                return;
            }
        }
    };
    Builder::new().name("input".to_owned()).spawn(read).map_err(Failure::System)?;
    Ok(receiver)
}

/// Reads one line, plus a bounded number of lines that are already buffered. Empty at the end of the input.
fn read_group(input: &mut io::BufReader<impl io::Read>) -> io::Result<Vec<Vec<u8>>> {
    let mut lines = Vec::new();
    let mut bytes = 0;
    loop {
        let mut line = Vec::new();
        if input.read_until(b'\n', &mut line)? == 0 {
            return Ok(lines);
        }
        if line.last() == Some(&b'\n') {
            line.pop();
        }
        bytes += line.len();
        lines.push(line);
        let more = input.buffer().contains(&b'\n');
        if !more || lines.len() >= GROUP_LINES_MAX || bytes >= GROUP_BYTES_MAX {
            return Ok(lines);
        }
    }
}

/// The failure of the record with this number, counted from 1.
pub(super) fn record_failure(number: u64, error: Error) -> Failure {
    match error {
        Error::Send(error) => ProduceError::NotSent { number, error }.into(),
        Error::Produce(error) => ProduceError::NotWritten { number, error }.into(),
        error => error.into(),
    }
}

fn acks(text: &str) -> Result<Acks, &'static str> {
    match text {
        "all" | "-1" => Ok(Acks::All),
        "1" => Ok(Acks::Leader),
        "0" => Ok(Acks::None),
        _ => Err("must be all, 1 or 0"),
    }
}

fn compression(text: &str) -> Result<Compression, &'static str> {
    let named = Compression::ALL.into_iter().find(|compression| compression.name() == text);
    named.ok_or("must be none, gzip, snappy, lz4 or zstd")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_and_a_last_line_without_newline_are_read() {
        let read = |text: &[u8]| {
            let mut input = io::BufReader::with_capacity(8, text);
            let mut lines = Vec::new();
            loop {
                let group = read_group(&mut input).unwrap();
                if group.is_empty() {
                    return lines;
                }
                lines.extend(group);
            }
        };
        assert_eq!(read(b""), Vec::<Vec<u8>>::new());
        assert_eq!(read(b"a\n\nbc\r\n"), [&b"a"[..], b"", b"bc\r"]);
        assert_eq!(
            read(b"a line that is longer than the buffer\nx"),
            [&b"a line that is longer than the buffer"[..], b"x"]
        );
    }
}
