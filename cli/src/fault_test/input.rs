//! The input of the service: its files, and how much of them a run has written.
//!
//! Invariant: a record has the same partition and offset in every run.

use std::{collections::BTreeMap, fs, path::PathBuf};

use kauri_cli_records::lines::Line;
use kauri_client::{Client, NewRecord, partition_of_key};

use super::{
    Error, FaultTest,
    case::topic_name,
    groups::{Offsets, Partition},
};

/// Input that arrives at once would be handled with one request of each kind, and leave no work for after a fault.
const PORTIONS: usize = 6;

pub(super) struct InputFile {
    pub(super) topic: String,
    records: Vec<Line>,
}

/// Writes the input of one run.
pub(super) struct Feed<'a> {
    /// The portions that are not written yet, by their number.
    portions: BTreeMap<usize, Vec<(Partition, &'a Line)>>,
    ends: Offsets,
}

impl InputFile {
    pub(super) fn read_all(test: &FaultTest) -> Result<Vec<Self>, Error> {
        let mut files = Vec::new();
        for (topic, path) in &test.input {
            let bytes = fs::read(path).map_err(|error| Error::Input { path: path.clone(), error })?;
            let lines = bytes.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
            let mut records = Vec::new();
            for (number, line) in (1..).zip(lines).filter(|(_, line)| !line.is_empty()) {
                let record = if test.whole_records {
                    Line::from_json(line, [false; 2])
                } else {
                    Line::from_text(line, test.key_separator.as_deref())
                };
                records.push(record.map_err(|error| Error::Line { path: path.clone(), number, error })?);
            }
            if records.is_empty() {
                return Err(Error::EmptyInput(path.clone()));
            }
            files.push(Self { topic: topic.clone(), records });
        }
        Ok(files)
    }
}

impl<'a> Feed<'a> {
    pub(super) async fn new(client: &Client, files: &'a [InputFile]) -> Result<Self, Error> {
        let mut portions: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for InputFile { topic, records } in files {
            let count = client.admin().describe_topic(topic).await?.partitions.len() as i32;
            for (position, (record, in_turn)) in records.iter().zip((0..count).cycle()).enumerate() {
                let by_key = record.key.as_ref().map(|key| partition_of_key(key, count));
                let partition = record.partition.or(by_key).unwrap_or(in_turn);
                if partition >= count {
                    return Err(Error::NoPartition { topic: topic.clone(), partition });
                }
                let portion = portions.entry(position * PORTIONS / records.len()).or_default();
                portion.push(((topic.into(), partition), record));
            }
        }
        Ok(Self { portions, ends: Offsets::new() })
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

    async fn write(&mut self, client: &Client, portion: Vec<(Partition, &'a Line)>) -> Result<(), Error> {
        let refused = |topic: &str, error| Error::InputRefused { topic: topic.to_owned(), error };
        let mut deliveries = Vec::new();
        for ((topic, partition), line) in &portion {
            let mut record = NewRecord::new(line.value.as_deref()).key(line.key.as_deref()).partition(*partition);
            for (name, value) in &line.headers {
                record = record.header(name, value.as_deref());
            }
            if let Some(timestamp) = line.timestamp {
                record = record.timestamp(timestamp);
            }
            deliveries.push(client.send(topic, record).enqueue().await.map_err(|error| refused(topic, error))?);
        }
        for ((partition, _), delivery) in portion.into_iter().zip(deliveries) {
            let delivered = delivery.await.map_err(|error| refused(&partition.0, error))?;
            let end = self.ends.entry(partition).or_default();
            *end = delivered.offset.unwrap_or(*end) + 1;
        }
        Ok(())
    }
}

pub(super) fn topic_and_path(text: &str) -> Result<(String, PathBuf), String> {
    let (topic, path) = text.split_once('=').ok_or("must be TOPIC=FILE, such as orders=orders.jsonl")?;
    Ok((topic_name(topic)?, path.into()))
}
