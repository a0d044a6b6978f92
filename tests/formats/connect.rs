//! The topics of Connect: configurations, a paused connector, and the positions of a source and a sink.
//!
//! The connectors are the test's own, because the positions of the built-in ones name inodes and database servers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use kauri_connect::{
    Class, Connectors, Data, Field, Partition, Record, Result, Schema, Settings, Setup, Sink, Source, State, Target,
    Type, Value, Worker, Written,
};

use crate::site::{Site, read, until, values};

const BEFORE: i64 = 3;
const AFTER: i64 = 5;

/// The offsets that the sinks have got at least once, by the id of their topic.
static RECEIVED: Mutex<BTreeMap<String, BTreeSet<i64>>> = Mutex::new(BTreeMap::new());

/// Updates one row until its value is `END`. Its key gets a wider type after the sample is written.
struct Counter<const END: i64>(i64);

impl<const END: i64> Source for Counter<END> {
    const CLASS: Class = Class { name: "counter", description: "", settings: &[], defaults: &[] };

    type Position = i64;

    async fn open(_: &Settings, position: Option<i64>) -> Result<Self> {
        Ok(Self(position.unwrap_or(0)))
    }

    async fn read(&mut self) -> Result<(Vec<Record>, i64)> {
        if self.0 >= END {
            return std::future::pending().await;
        }
        self.0 += 1;
        let id = Field::new("id", Schema::required(if END == BEFORE { Type::Int32 } else { Type::Int64 }));
        let schema = Arc::new(Schema::required(Type::Struct(vec![id])));
        let key = Data::new(Value::Struct(vec![("id".into(), 7.into())]), &schema);
        Ok((vec![Record::new("rows", key, self.0)], self.0))
    }
}

struct Receiver;

impl Sink for Receiver {
    const CLASS: Class = Class { name: "receiver", description: "", settings: &[], defaults: &[] };

    async fn open(_: &Settings) -> Result<Self> {
        Ok(Self)
    }

    async fn write(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        let id = partition.topic_id.clone().unwrap();
        RECEIVED.lock().unwrap().entry(id).or_default().extend(records.iter().map(|record| record.offset));
        Ok(Written::through(&records[records.len() - 1]))
    }
}

pub(crate) async fn worker<const END: i64>(site: &Site, group: &str) -> Result<Worker> {
    // The name differs from that in the stored statuses, so those do not count.
    let setup = Setup::new(Connectors::default().source::<Counter<END>>().sink::<Receiver>());
    setup.distributed(site.builder(), group, &format!("worker-{END}")).await
}

pub(crate) async fn write(site: &Site) {
    site.kauri("topic create rows");
    let worker = worker::<BEFORE>(site, "pipelines").await.unwrap();
    for (name, class, setting, target) in [
        ("source", "counter", ("key.converter.schemas.enable", "true"), Target::Running),
        ("sink", "receiver", ("topics", "rows"), Target::Running),
        ("paused", "receiver", ("topics", "rows"), Target::Paused),
        ("deleted", "receiver", ("topics", "rows"), Target::Running),
    ] {
        let config = [("name", name), ("connector.class", class), setting];
        worker.put(config.map(|(key, value)| (key.to_owned(), value.to_owned())).into(), Some(target)).await.unwrap();
    }
    worker.delete("deleted").await.unwrap();
    worker.restart("sink", [0]).await.unwrap();
    run(site, &worker, 0, BEFORE).await;
}

pub(crate) async fn check(site: &Site) {
    run(site, &worker::<AFTER>(site, "pipelines").await.unwrap(), BEFORE as usize, AFTER).await;
}

/// Runs the worker until the topic has each value up to `end` once, and the sink has got all but the first `known`.
async fn run(site: &Site, worker: &Worker, known: usize, end: i64) {
    let kauri = site.client().await;
    let id = kauri.admin().describe_topic("rows").await.unwrap().id.to_string();
    let checks = async {
        until(Vec::from_iter((1..=end).map(|it| it.to_string())), async || values(&kauri, "rows").await).await;
        let rows = read(&kauri, "rows").await;
        assert!(rows.iter().all(|row| row.key == rows[0].key), "the row keeps its key");
        let offsets = BTreeSet::from_iter(rows[known..].iter().map(|row| row.offset));
        until(Some(offsets), async || RECEIVED.lock().unwrap().get(&id).cloned()).await;
        let state = |name| worker.statuses(name).first().map(|status| status.state);
        let expected = [Some(State::Running), Some(State::Running), Some(State::Paused), None];
        until(expected, async || ["source", "sink", "paused", "deleted"].map(state)).await;
    };
    worker.run(checks).await.unwrap();
    RECEIVED.lock().unwrap().remove(&id);
}
