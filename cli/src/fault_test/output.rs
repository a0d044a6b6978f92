//! The output of a run, as a consumer with `read_committed` sees it, and its comparison with the expected output.
//!
//! Invariant: the expected output of a topic is not empty and its records are distinct, so no duplicate hides a loss.

use std::{collections::BTreeMap, str::FromStr};

use kauri_client::{Client, Headers, OffsetReset, Record};
use serde_json::Value;

use super::{Error, FaultTest};

/// The most characters of a record in a message.
const SHOWN_MAX: usize = 100;

/// The part of a record by which runs are compared.
#[derive(Clone, Debug)]
pub(super) enum Identify {
    Record,
    Key,
    Value,
    Header(String),
    Pointer(String),
}

/// For each checked topic, how often it has each identity.
#[derive(Default)]
pub(super) struct Output(BTreeMap<String, BTreeMap<String, usize>>);

/// What the service did wrong in a run.
pub(super) struct Problem {
    pub(super) text: String,
    /// The identity of the record that the text names.
    pub(super) record: Option<String>,
}

impl From<String> for Problem {
    fn from(text: String) -> Self {
        Self { text, record: None }
    }
}

impl FromStr for Identify {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "record" => Ok(Self::Record),
            "key" => Ok(Self::Key),
            "value" => Ok(Self::Value),
            _ if text.starts_with('/') => Ok(Self::Pointer(text.to_owned())),
            _ => match text.strip_prefix("header:") {
                Some(name) => Ok(Self::Header(name.to_owned())),
                None => Err("must be record, key, value, header:NAME, or a JSON pointer such as /order/id"),
            },
        }
    }
}

impl Identify {
    /// A record that lacks the part is identified by its key and value.
    pub(super) fn identity(&self, key: Option<&[u8]>, value: Option<&[u8]>, headers: &Headers) -> String {
        let part = match self {
            Self::Record => None,
            Self::Key => key.map(|key| format!("key {}", quoted(key))),
            Self::Value => value.map(quoted),
            Self::Header(name) => {
                let header = headers.iter().filter(|header| header.key == name.as_str()).last();
                header.and_then(|header| header.value).map(|value| format!("{name}={}", quoted(&value)))
            }
            Self::Pointer(pointer) => {
                let json = value.and_then(|value| serde_json::from_slice::<Value>(value).ok());
                json.and_then(|json| Some(format!("{pointer}={}", json.pointer(pointer)?)))
            }
        };
        part.unwrap_or_else(|| {
            let key = key.map(|key| format!(" with key {}", quoted(key))).unwrap_or_default();
            value.map_or_else(|| "a tombstone".to_owned(), quoted) + &key
        })
    }
}

impl Output {
    pub(super) fn insert(&mut self, topic: &str, records: &[Record], identify: &Identify) {
        let mut counts = BTreeMap::new();
        for record in records {
            let identity = identify.identity(record.key.as_deref(), record.value.as_deref(), &record.headers);
            *counts.entry(identity).or_default() += 1;
        }
        self.0.insert(topic.to_owned(), counts);
    }

    /// The number of distinct records in each topic.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (&String, usize)> {
        self.0.iter().map(|(topic, counts)| (topic, counts.len()))
    }

    /// Checks that two runs without faults define an expected output.
    pub(super) fn confirm(&self, other: &Self, test: &FaultTest) -> Result<(), Error> {
        for (topic, record) in self.records().chain(other.records()) {
            let counts = [self.count(topic, record), other.count(topic, record)];
            if counts.contains(&0) {
                return Err(Error::OutputsDiffer { topic: topic.clone(), record: shortened(record) });
            }
            // With at-least-once, a rebalance may cause a duplicate in one of the runs.
            if !counts.contains(&1) || test.exactly_once.contains(topic) && counts != [1, 1] {
                return Err(Error::Ambiguous { topic: topic.clone(), record: shortened(record) });
            }
        }
        Ok(())
    }

    pub(super) fn empty_topic(&self) -> Option<Problem> {
        let (topic, _) = self.sizes().find(|(_, size)| *size == 0)?;
        let advice = "check the topic's name, and that the input makes the service write and commit records";
        Some(format!("the service wrote nothing to {topic}: {advice}").into())
    }

    pub(super) fn missing(&self, expected: &Self) -> Option<Problem> {
        let missing = expected.records().filter(|(topic, record)| self.count(topic, record) == 0);
        first_problem(missing.map(|(topic, record)| (record, format!("is missing from {topic}"))))
    }

    /// Duplicates and unexpected records in these topics.
    pub(super) fn surplus(&self, expected: &Self, topics: &[String]) -> Option<Problem> {
        first_problem(self.records().filter(|(topic, _)| topics.contains(topic)).filter_map(|(topic, record)| {
            let what = match self.count(topic, record) {
                _ if expected.count(topic, record) == 0 => format!("is in {topic}, but not in a run without faults"),
                1 => return None,
                2 => format!("is stored twice in {topic}"),
                count => format!("is stored {count} times in {topic}"),
            };
            Some((record, what))
        }))
    }

    fn records(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().flat_map(|(topic, counts)| counts.keys().map(move |record| (topic, record)))
    }

    fn count(&self, topic: &str, record: &str) -> usize {
        self.0.get(topic).and_then(|counts| counts.get(record)).copied().unwrap_or(0)
    }
}

/// All committed records of a topic. `None` while an open transaction hides some.
pub(super) async fn read_topic(client: &Client, topic: &str) -> Result<Option<Vec<Record>>, Error> {
    let offsets = client.admin().offsets(topic).await?;
    // Kafka Streams deletes the records of its repartition topics while they are read here.
    let mut subscription = client.subscribe(topic).reset(OffsetReset::Earliest).await?;
    let mut ends = Vec::new();
    for (partition, range) in offsets.into_iter().filter(|(_, range)| !range.is_empty()) {
        if subscription.end_offset(topic, partition).await? < range.end {
            return Ok(None);
        }
        ends.push((topic, partition, range.end));
    }
    let mut records = Vec::new();
    while let Some(record) = subscription.next_until(&ends).await? {
        records.push(record);
    }
    Ok(Some(records))
}

pub(super) fn shortened(identity: &str) -> String {
    match identity.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => format!("{}...", &identity[..end]),
        None => identity.to_owned(),
    }
}

fn first_problem<'a>(mut wrong: impl Iterator<Item = (&'a String, String)>) -> Option<Problem> {
    let (record, what) = wrong.next()?;
    let others = match wrong.count() {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    };
    Some(Problem { text: format!("{} {what}{others}", shortened(record)), record: Some(record.clone()) })
}

/// Different bytes give different texts. JSON objects stay readable.
fn quoted(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if text.starts_with('{') && text.ends_with('}') && !text.contains(char::is_control) => text.to_owned(),
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", bytes.escape_ascii()),
    }
}
