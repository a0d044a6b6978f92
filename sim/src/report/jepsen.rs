//! A run's history as the operations of `jepsen.tests.kafka`, in EDN or JSON, for checkers other than ours.
//!
//! Invariant: an operation's interval contains the moment at which it took effect, and a process has one operation at
//! a time. An operation without a definite result ends as `info` after all others, and its process is not used again.

use std::collections::BTreeMap;

use kauri_core::shard::Shard;
use serde_json::{Value as Json, json};

use crate::{
    history::{History, Outcome, Read, Value},
    plan::Plan,
    report::{
        trace::{Event, Events, Kind, Trace},
        with_schema,
    },
    run,
    time::{Instant, Span},
    workload,
    world::World,
};

/// The invocation or the completion of an operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    time: Instant,
    /// `None` is the nemesis.
    process: Option<usize>,
    /// `invoke`, `ok`, `fail` or `info`.
    kind: &'static str,
    function: &'static str,
    value: Data,
}

/// The part of EDN that histories use.
#[derive(Clone, Debug, PartialEq)]
enum Data {
    Nil,
    Number(i64),
    Keyword(&'static str),
    Text(String),
    Vector(Vec<Self>),
    /// Its keys are partitions.
    Map(BTreeMap<u32, Vec<Self>>),
}

fn vector<const N: usize>(items: [Data; N]) -> Data {
    Data::Vector(items.into())
}

impl Data {
    fn edn(&self) -> String {
        let list = |items: &[Self]| format!("[{}]", items.iter().map(Self::edn).collect::<Vec<_>>().join(" "));
        match self {
            Self::Nil => "nil".to_owned(),
            Self::Keyword(word) => format!(":{word}"),
            Self::Number(_) | Self::Text(_) => self.json().to_string(),
            Self::Vector(items) => list(items),
            Self::Map(map) => {
                let pairs: Vec<String> = map.iter().map(|(key, items)| format!("{key} {}", list(items))).collect();
                format!("{{{}}}", pairs.join(", "))
            }
        }
    }

    fn json(&self) -> Json {
        let list = |items: &[Self]| items.iter().map(Self::json).collect::<Json>();
        match self {
            Self::Nil => Json::Null,
            Self::Number(number) => (*number).into(),
            Self::Keyword(word) => (*word).into(),
            Self::Text(text) => text.as_str().into(),
            Self::Vector(items) => list(items),
            Self::Map(map) => map.iter().map(|(key, items)| (key.to_string(), list(items))).collect(),
        }
    }
}

impl Entry {
    fn process(&self) -> Data {
        self.process.map_or(Data::Keyword("nemesis"), |process| Data::Number(process as i64))
    }

    /// `index` is the entry's position in its history.
    pub fn edn(&self, index: usize) -> String {
        let Self { time: Instant(time), kind, function, value, .. } = self;
        let (process, value) = (self.process().edn(), value.edn());
        format!("{{:index {index}, :time {time}, :type :{kind}, :process {process}, :f :{function}, :value {value}}}")
    }

    pub fn json(&self, index: usize) -> Json {
        let Self { time: Instant(time), kind, function, value, .. } = self;
        let (process, value) = (self.process().json(), value.json());
        with_schema(
            json!({ "index": index, "time": time, "type": kind, "process": process, "f": function, "value": value }),
        )
    }
}

/// Runs and checks a plan. Returns its faults and the operations on its topics, in order.
pub fn record(plan: &Plan) -> (run::Outcome, Vec<Entry>) {
    let (trace, faults) = Trace::recording(&[Kind::Fault]);
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let mut world = World::<Shard>::new(plan.clone(), workload::clients(plan), logger, trace);
    let outcome = run::finish(&mut world);
    (outcome, entries(world.history(), plan.partitions(), &faults.take(), world.now()))
}

/// Collects entries, and gives each operation a process.
struct Builder {
    entries: Vec<Entry>,
    /// When the last operation of each process ends.
    busy_until: Vec<Instant>,
    /// The processes of each client that have no operation with an unknown result.
    usable: BTreeMap<Client, Vec<usize>>,
    end: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Client {
    Producer(u32),
    Consumer(u32),
    Probes,
}

/// When an operation ended, whether it is `ok` or `fail`, and its value then.
type Completion = (Instant, &'static str, Data);

impl Builder {
    /// Adds an operation. A client with several at a time gets several processes.
    fn add(
        &mut self,
        client: Client,
        function: &'static str,
        (time, value): (Instant, Data),
        done: Option<Completion>,
    ) {
        let usable = self.usable.entry(client).or_default();
        let idle = usable.iter().position(|process| self.busy_until[*process] < time);
        let process = idle.map_or(self.busy_until.len(), |position| usable.remove(position));
        if done.is_some() {
            usable.push(process);
        }
        let (ended, kind, result) = done.unwrap_or_else(|| (self.end, "info", value.clone()));
        self.busy_until.resize(self.busy_until.len().max(process + 1), ended);
        self.busy_until[process] = ended;
        self.entries.push(Entry { time, process: Some(process), kind: "invoke", function, value });
        self.entries.push(Entry { time: ended, process: Some(process), kind, function, value: result });
    }
}

fn entries(history: &History, partitions: u32, faults: &Events, end: Instant) -> Vec<Entry> {
    let mut builder = Builder { entries: Vec::new(), busy_until: Vec::new(), usable: BTreeMap::new(), end };
    // Jepsen's values are integers. A record that nobody sent gets a number too.
    let mut numbers = BTreeMap::<Value, i64>::new();
    let mut number = |value| {
        let next = numbers.len() as i64;
        Data::Number(*numbers.entry(value).or_insert(next))
    };

    for send in history.sends().iter().filter(|send| send.partition.0 < partitions) {
        let sent = |value| vector([vector([Data::Keyword("send"), Data::Number(send.partition.0.into()), value])]);
        let value = number(send.value);
        let done = match send.outcome {
            Outcome::Acknowledged { offset, at } => {
                Some((at, "ok", sent(vector([Data::Number(offset.0), value.clone()]))))
            }
            Outcome::Failed { at } => Some((at, "fail", sent(value.clone()))),
            Outcome::Unknown | Outcome::Delivered | Outcome::Deleted => None,
        };
        builder.add(Client::Producer(send.value.producer), "send", (send.invoked, sent(value)), done);
    }

    let mut polls = BTreeMap::<(u32, Instant), BTreeMap<u32, Vec<Data>>>::new();
    for Read { consumer, partition, at, records, .. } in history.reads() {
        for (offset, value) in records.iter().filter(|_| partition.0 < partitions) {
            let records = polls.entry((*consumer, *at)).or_default().entry(partition.0).or_default();
            records.push(vector([Data::Number(offset.0), number(*value)]));
        }
    }
    // Consumers poll without a pause, so each poll begins just after the one before.
    let mut polled = BTreeMap::new();
    for ((consumer, at), records) in polls {
        let client = Client::Consumer(consumer);
        let before = polled.insert(consumer, at).unwrap_or_else(|| {
            let (start, all) = (Instant::default(), (0..partitions).map(|key| Data::Number(key.into())));
            let all = Data::Vector(all.collect());
            builder.add(client, "assign", (start, all.clone()), Some((start, "ok", all)));
            start
        });
        let poll = Data::Keyword("poll");
        let done = (at, "ok", vector([vector([poll.clone(), Data::Map(records)])]));
        builder.add(client, "poll", (before + Span(1), vector([vector([poll])])), Some(done));
    }

    for probe in history.probes().iter().filter(|probe| probe.partition.0 < partitions) {
        let value = |offset| vector([Data::Number(probe.partition.0.into()), offset]);
        let done = probe.response.map(|(at, offset)| (at, "ok", value(Data::Number(offset.0))));
        builder.add(Client::Probes, "end-offset", (probe.invoked, value(Data::Nil)), done);
    }

    let mut entries = builder.entries;
    for (time, event) in faults {
        let Event::FaultBegan { injected, .. } = event else { continue };
        for fault in injected {
            let value = Data::Text(fault.to_string());
            entries.push(Entry { time: *time, process: None, kind: "info", function: fault.name(), value });
        }
    }
    // Operations that touch in one instant count as concurrent.
    entries.sort_by_key(|entry| (entry.time, entry.kind != "invoke"));
    entries
}

#[cfg(test)]
mod tests {
    use kauri_core::ids::Offset;

    use super::*;
    use crate::history::{Partition, Source};

    #[test]
    fn operations_have_the_shapes_of_jepsens_kafka_workload() {
        let (mut history, partition) = (History::default(), Partition(0));
        let value = |number| Value { producer: 7, number };
        let first = history.send(partition, value(0), Instant(10));
        history.send(partition, value(1), Instant(11));
        history.acknowledge(first, Offset(0), Instant(12));
        let third = history.send(partition, value(2), Instant(13));
        history.fail(third, Instant(14));
        history.send(Partition(1), value(3), Instant(15));
        let records = vec![(Offset(0), value(0)), (Offset(1), value(1))];
        let source = Source::Followed;
        history.read(Read { consumer: 0, partition, at: Instant(20), records, high_watermark: None, source });
        let entries = entries(&history, 1, &Vec::new(), Instant(99));
        let lines: Vec<String> = entries.iter().enumerate().map(|(index, entry)| entry.edn(index)).collect();
        let expected = [
            "{:index 0, :time 0, :type :invoke, :process 2, :f :assign, :value [0]}",
            "{:index 1, :time 0, :type :ok, :process 2, :f :assign, :value [0]}",
            "{:index 2, :time 1, :type :invoke, :process 2, :f :poll, :value [[:poll]]}",
            "{:index 3, :time 10, :type :invoke, :process 0, :f :send, :value [[:send 0 0]]}",
            "{:index 4, :time 11, :type :invoke, :process 1, :f :send, :value [[:send 0 1]]}",
            "{:index 5, :time 12, :type :ok, :process 0, :f :send, :value [[:send 0 [0 0]]]}",
            "{:index 6, :time 13, :type :invoke, :process 0, :f :send, :value [[:send 0 2]]}",
            "{:index 7, :time 14, :type :fail, :process 0, :f :send, :value [[:send 0 2]]}",
            "{:index 8, :time 20, :type :ok, :process 2, :f :poll, :value [[:poll {0 [[0 0] [1 1]]}]]}",
            "{:index 9, :time 99, :type :info, :process 1, :f :send, :value [[:send 0 1]]}",
        ];
        assert_eq!(lines, expected);
        assert_eq!(entries[8].json(8)["value"], json!([["poll", { "0": [[0, 0], [1, 1]] }]]));
    }
}
