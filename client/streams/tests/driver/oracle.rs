//! Replays what Kafka Streams has computed. tests/clients/kafka-streams/Oracle.java has the same topologies, and
//! writes the file.
//!
//! oracle.txt is the output of `Oracle 0 1 100`. STREAMS_ORACLE names another file.

use std::time::Duration;

use kauri_streams::{
    Hopping, Record, Rekeyed, Session, Store, Stream, Table, TestDriver, TimeWindows, Timer, Topic, Topology, Tumbling,
    Windowed, WindowedStream, Within,
};

type Nullable = Topic<Option<String>, Option<u64>>;
type Line = Record<Option<String>, Option<u64>>;

const OUT: Nullable = Topic::new("out");
const NUMBERS: Store<String, u64> = Store::new("numbers");
const OPTIONS: Store<String, Option<u64>> = Store::new("options");
const WINDOWS: Store<Windowed<String>, u64> = Store::new("windows");
const OPTION_WINDOWS: Store<Windowed<String>, Option<u64>> = Store::new("windows");

fn mix(one: impl Into<Option<u64>>, other: impl Into<Option<u64>>) -> u64 {
    (one.into().unwrap_or(3) * 31 + other.into().unwrap_or(7)) % 10007
}

fn pair(left: impl Into<Option<u64>>, right: impl Into<Option<u64>>) -> u64 {
    left.into().expect("the left value of a join is never null") * 1000 + right.into().unwrap_or(0)
}

fn out<V: Into<Option<u64>> + 'static, P>(results: Stream<String, V, P>) {
    results.map(|key, value| (Some(key), value.into())).to(OUT);
}

fn named<V: Into<Option<u64>> + 'static>(results: Stream<Windowed<String>, V, Rekeyed>) {
    out(results.rekey(|Windowed { key, start, end }, _| format!("{key}@{start}..{end}")));
}

fn regrouped(table: Table<String, u64>, counts: bool) {
    let groups = table.group_by::<String, u64>("groups", |_, value| (format!("g{}", value % 3), value));
    match counts {
        true => out(groups.count(NUMBERS).updates()),
        false => out(groups.aggregate(NUMBERS, 1, |_, it, sum| mix(sum, *it), |_, it, sum| mix(*it, sum)).updates()),
    }
}

fn topology(t: &Topology, name: &str, [size, step, grace]: [Duration; 3]) {
    let stream = |topic| t.stream(Nullable::new(topic)).skip_null_keys();
    let table = |topic| t.table(Topic::<String, u64>::new(topic).or_skip(), Store::<String, u64>::new(topic));
    let add = |_: &String, value: &Option<u64>, sum: u64| mix(sum, *value);
    let merge = |_: &String, one: u64, other: u64| mix(other, one);
    let combine = |one: Option<u64>, other: Option<u64>| Some(mix(one, other));
    let sessions = || stream("a").window(Session::with_gap(size).grace(grace));
    let (within, sides) = (Within::of(size).grace(grace), (OPTIONS, Store::<String, Option<u64>>::new("right")));
    let timed = |windows: WindowedStream<_, _, TimeWindows>| match name.split_once('-').unwrap().1 {
        "count" => named(windows.count(WINDOWS).updates()),
        "reduce" => named(windows.reduce(OPTION_WINDOWS, combine).updates()),
        "aggregate" => named(windows.aggregate(WINDOWS, 1, add).updates()),
        _ => named(windows.aggregate(WINDOWS, 1, add).on_close()),
    };
    match name {
        "count" => out(stream("a").count(NUMBERS).updates()),
        "reduce" => out(stream("a").reduce(OPTIONS, combine).updates()),
        "aggregate" => out(stream("a").aggregate(NUMBERS, 1, add).updates()),
        "repartition" => {
            let values = t.stream(Nullable::new("a")).flat_map_values(|it| it.into_iter().flat_map(|it| [it, it * 2]));
            let groups = values.rekey(|_, value| format!("g{}", value % 3)).repartition::<String, u64>("groups");
            out(groups.reduce(NUMBERS, mix).updates());
        }
        _ if name.starts_with("tumbling") => timed(stream("a").window(Tumbling::of(size).grace(grace))),
        _ if name.starts_with("hopping") => timed(stream("a").window(Hopping::of(size, step).grace(grace))),
        "session-count" => named(sessions().count(WINDOWS).updates()),
        "session-reduce" => named(sessions().reduce(OPTION_WINDOWS, combine).updates().map_values(Option::flatten)),
        "session-aggregate" => named(sessions().aggregate(WINDOWS, 1, add, merge).updates()),
        "session-close" => named(sessions().aggregate(WINDOWS, 1, add, merge).on_close()),
        "table" => out(table("a").updates()),
        "table-filter" => out(table("a").map_values(|value| value + 1).filter(|_, value| value % 2 == 0).updates()),
        "group-count" | "group-aggregate" => regrouped(table("a"), name == "group-count"),
        "stream-table-join" => out(stream("a").join(table("b"), pair)),
        "stream-table-left-join" => out(stream("a").left_join(table("b"), pair)),
        "table-join" => out(table("a").join(table("b"), |a, b| pair(*a, *b)).updates()),
        "table-left-join" => out(table("a").left_join(table("b"), |a, b| pair(*a, b.copied())).updates()),
        "table-join-chain" => {
            let counts = stream("b").count(Store::<String, u64>::new("counts"));
            let joined = table("a").filter(|_, value| value % 4 != 0).left_join(counts, |a, b| pair(*a, b.copied()));
            regrouped(joined.join(table("c"), |joined, c| mix(*joined, *c)), false);
        }
        "stream-join" => out(stream("a").join_within(stream("b"), within, sides, |a, b| pair(*a, *b))),
        "stream-left-join" => {
            out(stream("a").left_join_within(stream("b"), within, sides, |a, b| pair(*a, b.copied().flatten())));
        }
        "process" => {
            let gather = t.stream(Nullable::new("a")).process(NUMBERS, |context, key, value| {
                let key = key.unwrap_or("none".to_owned());
                let sum = mix(context.get(&key)?, value);
                Ok(context.put(&key, &sum)?)
            });
            let flush = gather.every(Timer::StreamTime(size), |context| {
                for (key, sum) in context.range(..)? {
                    context.delete(&key)?;
                    context.send(key, sum);
                }
                Ok(())
            });
            out(flush.outputs());
        }
        _ => panic!("there is no case {name}"),
    }
}

/// Replaces Java's unmatched records of a left join by those of our rule: one is sent when its window has closed.
#[derive(Default)]
struct Unmatched {
    time: i64,
    waiting: Vec<Line>,
}

impl Unmatched {
    fn expect(&mut self, is_left: bool, input: &Line, mut results: Vec<Line>, wait_ms: i64) -> Vec<Line> {
        if input.key.is_none() {
            return Vec::new();
        }
        results.retain(|result| result.value.unwrap() % 1000 != 0);
        self.time = self.time.max(input.timestamp);
        self.waiting.sort_by_key(|left| (left.timestamp, left.key.clone()));
        if is_left && input.value.is_some() && results.is_empty() {
            self.waiting.push(Record { value: Some(pair(input.value, None)), ..input.clone() });
        }
        let closed: Vec<_> = self.waiting.extract_if(.., |left| left.timestamp + wait_ms < self.time).collect();
        self.waiting.retain(|left| results.iter().all(|it| it.value.unwrap() / 1000 != left.value.unwrap() / 1000));
        [closed, results].concat()
    }
}

fn parse(text: &str) -> Line {
    let [key, value, timestamp] = text.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("{text} is no record")
    };
    Record::new((key != "-").then(|| key.to_owned()), value.parse().ok(), timestamp.parse().unwrap())
}

#[test]
fn results_equal_those_of_kafka_streams() {
    let other = std::env::var_os("STREAMS_ORACLE").map(|path| std::fs::read_to_string(path).unwrap());
    let (mut cases, mut results, mut differences) = (0, 0, Vec::new());
    for case in other.as_deref().unwrap_or(include_str!("oracle.txt")).split("case ").skip(1) {
        let mut steps = case.split("> ");
        let header = steps.next().unwrap().trim();
        let (name, numbers) = header.split_once(' ').unwrap();
        let numbers: [u64; 3] =
            numbers.split(' ').map(|it| it.parse().unwrap()).collect::<Vec<_>>().try_into().unwrap();
        let mut test = TestDriver::new(|t| topology(t, name, numbers.map(Duration::from_millis)));
        let mut unmatched = Unmatched::default();
        for (number, step) in steps.enumerate() {
            let (topic, lines) = step.split_at(1);
            let mut lines = lines.split("< ").map(parse);
            let (input, mut expected) = (lines.next().unwrap(), Vec::from_iter(lines));
            if name == "stream-left-join" {
                expected = unmatched.expect(topic == "a", &input, expected, (numbers[0] + numbers[2]) as i64);
            }
            // Java runs without restarts, which must not change our results.
            if number % 7 == 3 {
                test.restart();
            }
            let topic = ["a", "b", "c"].into_iter().find(|name| *name == topic).unwrap();
            test.try_send(Nullable::new(topic), input).unwrap();
            let found = test.receive(OUT);
            if found != expected {
                differences.push(format!("{header}, input {number}:\n{step}but ours are {found:?}"));
                break;
            }
            results += found.len();
        }
        cases += 1;
    }
    assert!(differences.is_empty(), "{} of {cases} cases differ:\n{}", differences.len(), differences.join("\n"));
    assert!(cases >= 28 && results > 50 * cases);
    println!("{cases} inputs gave {results} equal results");
}
