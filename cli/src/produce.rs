//! `kauri produce`: writes lines of standard input as records.

use std::{io, time::Duration};

use clap::Args;
use kauri_cli_records::{
    lines::LineError,
    produce::{Syntax, WriteError, Writer},
};
use kauri_client::{
    Acks, Client, Error, ProducerConfig,
    error::{ProduceFailure, SendError},
};
use kauri_protocol::records::Compression;

use super::{
    cluster::{Cluster, block_on},
    configs::name_and_value,
    failure::{CommandError, ExitStatus, Failure},
    schema::Encoding,
    time,
};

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

    async fn produce(self) -> Result<(), Failure> {
        let encoder = self.encoding.load(&self.cluster, &self.topic).await?;
        let producer = self.sending.connect(&self.cluster)?;
        let builder = self.cluster.builder()?;
        let count_partitions = async || {
            let admin = builder.clone().connect_lazy()?.admin();
            Ok(admin.describe_topic(&self.topic).await?.partitions.len())
        };
        let writer = Writer {
            topic: &self.topic,
            partition: self.partition,
            headers: &self.header,
            syntax: if self.json { Syntax::Json } else { Syntax::Text { key_separator: self.key_separator } },
            encoder,
            count_partitions: &|| Box::pin(count_partitions()),
        };
        writer.write_standard_input(&producer).await.map_err(|error| write_failure(&self.topic, error))
    }
}

/// Chooses the message for records that were not written to `topic`.
pub(super) fn write_failure(topic: &str, error: WriteError) -> Failure {
    let topic = topic.to_owned();
    match error {
        WriteError::System(error) => Failure::System(error),
        WriteError::Input(error) => ProduceError::Input(error).into(),
        WriteError::Line { number, error } => ProduceError::Line { number, error }.into(),
        WriteError::Record { number, error } => match error {
            Error::Send(error) => ProduceError::NotSent { number, error }.into(),
            Error::Produce(error) | Error::Conflict(error) => ProduceError::NotWritten { number, error }.into(),
            error => error.into(),
        },
        WriteError::NotDescribed(error) => Failure::Topic { action: "found", topic, error },
        WriteError::NoPartition { partition, partitions } => Failure::NoPartition { topic, partition, partitions },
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
