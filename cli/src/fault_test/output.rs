//! The output of a run, as a consumer with `read_committed` sees it, and its comparison with the expected output.
//!
//! Invariant: the expected output of a topic is not empty and its records are distinct, so no duplicate hides a loss.

use std::{collections::BTreeMap, str::FromStr};

use bytes::Bytes;
use kauri_client::{Client, Headers, OffsetReset, Record};
use serde_json::Value;

use super::{Error, FaultTest, schemas::Schemas};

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

/// For each checked topic, its records by their identities.
#[derive(Default)]
pub(super) struct Output(BTreeMap<String, BTreeMap<String, Stored>>);

struct Stored {
    count: usize,
    /// See [`Identify::stated`].
    stated: String,
}

/// What a record has, in a request or in a topic.
#[derive(Clone)]
pub(super) struct Content {
    pub(super) key: Option<Bytes>,
    pub(super) value: Option<Bytes>,
    pub(super) headers: Headers,
}

/// The committed records of a topic.
pub(super) struct Contents {
    pub(super) records: Vec<Record>,
    /// Whether no open transaction hides any.
    pub(super) is_complete: bool,
}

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
    pub(super) fn identity(&self, record: &Content, schemas: &Schemas) -> String {
        let part = self.bytes(record, schemas).and_then(|bytes| match self {
            Self::Record => None,
            Self::Key => Some(format!("key {}", quoted(&bytes))),
            Self::Value => Some(quoted(&bytes)),
            Self::Header(name) => Some(format!("{name}={}", quoted(&bytes))),
            Self::Pointer(pointer) => {
                Some(format!("{pointer}={}", serde_json::from_slice::<Value>(&bytes).ok()?.pointer(pointer)?))
            }
        });
        part.unwrap_or_else(|| {
            let text = |bytes: &Bytes| quoted(&schemas.readable(bytes));
            let key = record.key.as_ref().map(|key| format!(" with key {}", text(key))).unwrap_or_default();
            record.value.as_ref().map_or_else(|| "a tombstone".to_owned(), text) + &key
        })
    }

    /// A line of `--expect`, or the part of a record that such a line stands for. JSON is equal in any layout.
    pub(super) fn stated(&self, bytes: &[u8]) -> String {
        let Ok(mut json) = serde_json::from_slice::<Value>(bytes) else { return quoted(bytes) };
        json.sort_all_objects();
        let part = if let Self::Pointer(pointer) = self { json.pointer(pointer) } else { None };
        part.unwrap_or(&json).to_string()
    }

    /// The key, the header, or else the value.
    fn bytes(&self, record: &Content, schemas: &Schemas) -> Option<Bytes> {
        match self {
            Self::Key => record.key.as_ref().map(|key| schemas.readable(key)),
            Self::Header(name) => record.headers.iter().filter(|header| header.key == name.as_str()).last()?.value,
            Self::Record | Self::Value | Self::Pointer(_) => record.value.as_ref().map(|value| schemas.readable(value)),
        }
    }
}

impl Output {
    /// Reads a topic anew. Returns `false` if an open transaction hides some of its records.
    pub(super) async fn read(
        &mut self,
        client: &Client,
        topic: &str,
        identify: &Identify,
        schemas: &mut Schemas,
    ) -> Result<bool, Error> {
        let Contents { records, is_complete } = read_topic(client, topic).await?;
        let mut found = BTreeMap::new();
        for Record { key, value, headers, .. } in records {
            for bytes in key.iter().chain(&value) {
                schemas.load(bytes).await?;
            }
            let record = Content { key, value, headers };
            let stated = identify.stated(identify.bytes(&record, schemas).as_deref().unwrap_or(b"null"));
            found.entry(identify.identity(&record, schemas)).or_insert(Stored { count: 0, stated }).count += 1;
        }
        self.0.insert(topic.to_owned(), found);
        Ok(is_complete)
    }

    /// The distinct records of a topic, as `--expect` would state them.
    pub(super) fn stated(&self, topic: &str) -> impl Iterator<Item = &String> {
        self.0.get(topic).into_iter().flat_map(|found| found.values().map(|it| &it.stated))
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
        self.0.get(topic).and_then(|counts| counts.get(record)).map_or(0, |it| it.count)
    }
}

pub(super) async fn read_topic(client: &Client, topic: &str) -> Result<Contents, Error> {
    let offsets = client.admin().offsets(topic).await?;
    // Kafka Streams deletes the records of its repartition topics while they are read here.
    let mut subscription = client.subscribe(topic).reset(OffsetReset::Earliest).await?;
    let mut ends = Vec::new();
    let mut is_complete = true;
    for (partition, range) in offsets.into_iter().filter(|(_, range)| !range.is_empty()) {
        let stable = subscription.end_offset(topic, partition).await?.min(range.end);
        is_complete &= stable == range.end;
        ends.push((topic, partition, stable));
    }
    let mut records = Vec::new();
    while let Some(record) = subscription.next_until(&ends).await? {
        records.push(record);
    }
    Ok(Contents { records, is_complete })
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
