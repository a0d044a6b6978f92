//! The input of the service: its files, and how much of them a run has written.
//!
//! Invariant: a record has the same partition and offset in every run.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use kauri_cli_records::lines::Line;
use kauri_client::{Client, NewRecord, partition_of_key};
use tokio::time::{Instant, sleep};

use super::{
    Error, FaultTest,
    case::topic_name,
    groups::{Offsets, Partition},
    schemas::{Schemas, file_of},
};

/// Input that arrives at once would be handled with one request of each kind, and leave no work for after a fault.
const PORTIONS: usize = 6;
const ABORTED_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct InputFile {
    pub(super) topic: String,
    path: PathBuf,
    /// By the numbers of their lines.
    records: BTreeMap<usize, Line>,
}

/// Writes the input of one run.
pub(super) struct Feed {
    /// The portions that are not written yet, by their number.
    portions: BTreeMap<usize, Vec<(Partition, Line)>>,
    written: Vec<(Partition, Line)>,
    ends: Offsets,
}

impl InputFile {
    pub(super) fn read_all(test: &FaultTest) -> Result<Vec<Self>, Error> {
        let mut files = Vec::new();
        for (topic, path) in &test.input {
            let have_schemas = [&test.key_schema, &test.schema].map(|files| file_of(files, topic).is_some());
            let mut records = BTreeMap::new();
            for (number, line) in read_lines(path)? {
                let record = if test.whole_records {
                    Line::from_json(&line, have_schemas)
                } else {
                    Line::from_text(&line, test.key_separator.as_deref())
                };
                records.insert(number, record.map_err(|error| Error::Line { path: path.clone(), number, error })?);
            }

            files.push(Self { topic: topic.clone(), path: path.clone(), records });
        }
        Ok(files)
    }
}

impl Feed {
    pub(super) async fn new(
        client: &Client,
        test: &FaultTest,
        files: &[InputFile],
        schemas: &Schemas,
    ) -> Result<Self, Error> {
        let mut portions: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for InputFile { topic, path, records } in files {
            let encoder = schemas.encoder(test, topic).await?;
            let count = client.admin().describe_topic(topic).await?.partitions.len() as i32;
            for (position, ((&number, record), in_turn)) in records.iter().zip((0..count).cycle()).enumerate() {
                let mut record = record.clone();
                let encoded = encoder.encode([&mut record.key, &mut record.value]);
                encoded.map_err(|error| Error::Line { path: path.clone(), number, error: error.into() })?;
                let by_key = record.key.as_ref().map(|key| partition_of_key(key, count));
                let partition = record.partition.or(by_key).unwrap_or(in_turn);
                if partition >= count {
                    return Err(Error::NoPartition { topic: topic.clone(), partition });
                }
                let portion = portions.entry(position * PORTIONS / records.len()).or_default();
                portion.push(((topic.into(), partition), record));
            }
        }
        Ok(Self { portions, written: Vec::new(), ends: Offsets::new() })
    }

    pub(super) fn is_complete(&self) -> bool {
        self.portions.is_empty()
    }

    /// Writes all portions that are left except the last, which is work for after the fault. At least one, if it can.
    pub(super) async fn write_most(&mut self, client: &Client) -> Result<(), Error> {
        let last = if self.portions.len() > 1 { self.portions.pop_last() } else { None };
        let most = Vec::from_iter(std::mem::take(&mut self.portions).into_values().flatten());
        self.portions.extend(last);
        self.write(client, most).await
    }

    pub(super) fn portions_left(&self) -> usize {
        self.portions.len()
    }

    /// The partitions that will get more records.
    pub(super) fn remaining(&self) -> impl Iterator<Item = &Partition> {
        self.portions.values().flatten().map(|(partition, _)| partition)
    }

    /// The offset after the last written record of each partition.
    pub(super) fn ends(&self) -> &Offsets {
        &self.ends
    }

    pub(super) async fn write_portion(&mut self, client: &Client) -> Result<(), Error> {
        let portion = self.portions.pop_first().unwrap_or_default().1;
        self.write(client, portion).await
    }

    async fn write(&mut self, client: &Client, portion: Vec<(Partition, Line)>) -> Result<(), Error> {
        let refused = |topic: &str, error| Error::InputRefused { topic: topic.to_owned(), error };
        let mut deliveries = Vec::new();
        for ((topic, partition), line) in &portion {
            let record = new_record(line, *partition);
            deliveries.push(client.send(topic, record).enqueue().await.map_err(|error| refused(topic, error))?);
        }
        for ((partition, _), delivery) in portion.iter().zip(deliveries) {
            let delivered = delivery.await.map_err(|error| refused(&partition.0, error))?;
            let end = self.ends.entry(partition.clone()).or_default();
            *end = delivered.offset.unwrap_or(*end) + 1;
        }
        self.written.extend(portion);
        Ok(())
    }

    /// Writes all input again, and aborts that. It comes last, because a service may put offsets into its output.
    pub(super) async fn write_aborted(&self, client: &Client, transactional_id: &str) -> Result<(), Error> {
        let mut transactions = client.transactions(transactional_id).await?;
        let mut transaction = transactions.begin().await?;
        let mut ends = self.ends.clone();
        for (partition @ (topic, index), line) in &self.written {
            transaction.send(topic, new_record(line, *index)).await?;
            *ends.entry(partition.clone()).or_default() += 1;
        }
        // An abort drops the records that are not sent yet.
        let deadline = Instant::now() + ABORTED_WRITE_TIMEOUT;
        for ((topic, partition), end) in &ends {
            while client.admin().offsets(topic).await?.get(partition).is_none_or(|range| range.end < *end) {
                if Instant::now() > deadline {
                    return Err(Error::AbortedInput(topic.to_string()));
                }
                sleep(Duration::from_millis(10)).await;
            }
        }
        Ok(transaction.abort().await?)
    }
}

fn new_record(line: &Line, partition: i32) -> NewRecord<'_> {
    let mut record = NewRecord::new(line.value.as_deref()).key(line.key.as_deref()).partition(partition);
    for (name, value) in &line.headers {
        record = record.header(name, value.as_deref());
    }
    if let Some(timestamp) = line.timestamp {
        record = record.timestamp(timestamp);
    }
    record
}

/// The lines of a file that are not empty, by their numbers. There is at least one.
pub(super) fn read_lines(path: &Path) -> Result<BTreeMap<usize, Vec<u8>>, Error> {
    let bytes = fs::read(path).map_err(|error| Error::Input { path: path.to_owned(), error })?;
    let lines = bytes.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line).to_vec());
    let lines = BTreeMap::from_iter((1..).zip(lines).filter(|(_, line)| !line.is_empty()));
    if lines.is_empty() { Err(Error::EmptyInput(path.to_owned())) } else { Ok(lines) }
}

pub(super) fn topic_and_path(text: &str) -> Result<(String, PathBuf), String> {
    let (topic, path) = text.split_once('=').ok_or("must be TOPIC=FILE, such as orders=orders.jsonl")?;
    Ok((topic_name(topic)?, path.into()))
}
