//! Runs the transforms and converters of a configuration on records with the real schemas, before it is accepted.
//!
//! Invariant: a trial changes nothing, also not in the registry. It refuses a table only if all its samples fail, so
//! one invented value refuses nothing, or if a new connector would stop at a real row.

use std::time::Duration;

use tokio::time::timeout;

use crate::{
    Data, Error, Record, Rejected, Result, Sample,
    config::{CHECK_TIMEOUT, Checked},
    data::{Budget, Converter},
    worker::{guarded, topic_filter},
};

/// A source that is down must not hold up the validation of a sink.
const OTHER_SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a connector has run before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    New,
    /// One table that cannot be sent must not keep it from being changed, or from starting again.
    MayHaveRun,
}

/// Gathers the outcomes of the tables.
#[derive(Default)]
struct Outcomes {
    first_failure: Option<String>,
    has_success: bool,
}

impl Outcomes {
    /// Takes the results of one table's samples.
    fn add(&mut self, topic: &str, results: Vec<Result<(), String>>) {
        if results.iter().any(Result::is_ok) {
            self.has_success = true;
        } else if let Some(Err(why)) = results.into_iter().next() {
            self.first_failure.get_or_insert(format!("the records of {topic} would be rejected: {why}"));
        }
    }

    fn verdict(self, age: Age) -> Result<()> {
        let failure = self.first_failure.filter(|_| age == Age::New || !self.has_success);
        failure.map_or(Ok(()), |failure| Err(Error::fatal(failure)))
    }
}

pub(crate) async fn try_source(source: &mut Checked, age: Age) -> Result<()> {
    let mut outcomes = Outcomes::default();
    for sample in samples(source, CHECK_TIMEOUT).await {
        match sample {
            Sample::Omission(why) if age == Age::New => return Err(Error::fatal(why)),
            Sample::Omission(_) => {}
            Sample::Inserts(records) => {
                let Some(topic) = records.first().map(|record| record.topic.clone()) else { continue };
                let mut results = Vec::new();
                for record in records {
                    if !results.iter().any(Result::is_ok) {
                        results.push(try_record(source, record, age).await);
                    }
                }
                outcomes.add(&topic, results);
            }
            // It is a real row, so the connector would stop at once.
            Sample::SnapshotRow(record) if age == Age::New && source.dead_letters().is_none() => {
                let topic = record.topic.clone();
                outcomes.add(&topic, vec![try_record(source, record, age).await]);
            }
            Sample::SnapshotRow(_) => {}
        }
    }
    outcomes.verdict(age)
}

/// Tries a sink on what a source sends to its topics.
pub(crate) async fn try_sink(sink: &mut Checked, source: &mut Checked, age: Age) -> Result<()> {
    let settings = sink.settings.clone();
    let is_read = topic_filter(&settings)?;
    // Each sample has a range of the results. The offset of a received record is the index of its result.
    let mut ranges = Vec::new();
    let mut results = Vec::new();
    let mut received = Vec::new();
    for sample in samples(source, OTHER_SOURCE_TIMEOUT).await {
        let records = match sample {
            Sample::Inserts(records) => records,
            // It is a real row, so the sink would stop at it.
            Sample::SnapshotRow(record) if age == Age::New && sink.dead_letters().is_none() => vec![record],
            Sample::SnapshotRow(_) | Sample::Omission(_) => continue,
        };
        let sent =
            records.into_iter().filter_map(|it| source.transforms.apply(it, None, &mut Budget::default()).ok()?);
        // A value without a schema has come out of a column, so a sample says nothing about its fields.
        let read = Vec::from_iter(
            sent.filter(|it| is_read(&it.topic) && it.value.schema.as_ref().is_some_and(|it| !it.fields().is_empty())),
        );
        let Some(topic) = read.first().map(|record| record.topic.clone()) else { continue };
        ranges.push((topic, results.len()..results.len() + read.len()));
        for record in read {
            let record = Record { offset: results.len() as i64, timestamp: Some(0), ..record };
            results.push(receive(sink, source, record).map(|record| received.extend(record)));
        }
    }
    // If a value chooses the topic, a sample may go to a table that no real record goes to.
    let is_routed_by_value = source.transforms.splits_topics() || sink.transforms.splits_topics();
    // A sink that has run must start again while its table waits for a column.
    if age == Age::New && !is_routed_by_value && !received.is_empty() {
        // As with samples, a system that is too slow refuses nothing.
        let checked = timeout(CHECK_TIMEOUT, (sink.plugin.check_samples)(&settings, &received)).await;
        for Rejected { offset, reason, .. } in checked.unwrap_or(Ok(Vec::new()))? {
            results[offset as usize] = Err(reason);
        }
    }
    let mut outcomes = Outcomes::default();
    for (topic, range) in ranges {
        outcomes.add(&topic, results[range].to_vec());
    }
    outcomes.verdict(age)
}

/// What a sink is given of a record that the source has sent. `None` if a transform drops it.
fn receive(sink: &mut Checked, source: &mut Checked, record: Record) -> Result<Option<Record>, String> {
    let key = carry(record.key, &mut source.keys, &mut sink.keys).map_err(|why| format!("key.converter: {why}"))?;
    let value =
        carry(record.value, &mut source.values, &mut sink.values).map_err(|why| format!("value.converter: {why}"))?;
    sink.transforms.apply(Record { key, value, ..record }, Some(0), &mut Budget::default())
}

/// There are none if the other system does not provide them in time. The source's own check reports its errors.
async fn samples(source: &Checked, limit: Duration) -> Vec<Sample> {
    let samples = guarded(&source.settings, (source.plugin.samples)(&source.settings));
    timeout(limit, samples).await.ok().and_then(Result::ok).unwrap_or_default()
}

async fn try_record(source: &mut Checked, record: Record, age: Age) -> Result<(), String> {
    let Some(record) = source.transforms.apply(record, None, &mut Budget::default())? else { return Ok(()) };
    // If a value chooses the topic, the sample's subject means nothing. And a running source waits for its registry.
    let topic = (age == Age::New && !source.transforms.splits_topics()).then_some(&*record.topic);
    source.keys.try_encode(topic, record.key).await.map_err(|why| format!("key.converter: {why}"))?;
    source.values.try_encode(topic, record.value).await.map_err(|why| format!("value.converter: {why}"))
}

/// What one converter reads of the data that another has written.
fn carry(data: Data, writer: &mut Converter, reader: &mut Converter) -> Result<Data, String> {
    match (&*writer, &*reader) {
        _ if data.value.is_null() => Ok(Data::NULL),
        // The real bytes would need a registered schema.
        (Converter::Registry(_), Converter::Registry(_) | Converter::Bytes | Converter::String) => Ok(data),
        (Converter::Registry(_), _) => Err("the source writes Avro; use `avro`".to_owned()),
        (_, Converter::Registry(_)) => Err("the source uses no registry".to_owned()),
        _ => reader.decode(writer.encode(data)?.as_ref(), &mut Budget::default()),
    }
}
