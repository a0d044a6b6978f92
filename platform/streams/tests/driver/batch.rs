//! Random topologies under random schedules, against a batch computation over the whole input.
//!
//! The oracle runs one operator after the other over whole lists. It has no tasks, topics, stores or watermarks.
//! TEST_EXHAUSTIVE=1 runs 200 topologies under 10 schedules each.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_client::partition_of_key;
use kauri_streams::{Hopping, Session, Store, Stream, TestDriver, Topic, Topology, Windowed, Within};

const KEYS: u64 = 6;
const PARTITIONS: i32 = 3;
/// The last timestamp of every input.
const END: i64 = 150;
const INPUTS: [&str; 3] = ["a", "b", "table"];

/// An operator, with the indexes of its parents. In a table, a multiple of 7 deletes.
#[derive(Clone, Copy, Debug)]
enum Node {
    Source(usize),
    Rekey(usize),
    Fold(usize),
    Merge(usize, usize),
    Hopping {
        from: usize,
        size: i64,
        step: i64,
        grace: i64,
    },
    Session {
        from: usize,
        gap: i64,
        grace: i64,
    },
    Join {
        left: usize,
        right: usize,
        difference: i64,
        grace: i64,
        is_left: bool,
    },
    /// Without a parent for the table, it is the input of that name.
    Lookup(usize, Option<usize>),
    Global(usize),
    /// Sends each key's latest value some time after its first.
    Timer(usize, i64),
    /// With its grace.
    Sort(usize, i64),
    /// These two are judged by their final tables, and have no children.
    Foreign(usize, usize),
    SumOfJoin(usize, usize),
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    fn pick(&mut self, choices: &[i64]) -> i64 {
        choices[self.below(choices.len())]
    }
}

fn mix(one: u64, other: u64) -> u64 {
    (one * 31 + other * 17 + 5) % 999_983
}

fn key_of(value: u64) -> u8 {
    (value % KEYS) as u8
}

fn row(value: u64) -> Option<u64> {
    Some(value).filter(|value| !value.is_multiple_of(7))
}

fn random_nodes(random: &mut Random) -> Vec<Node> {
    let mut nodes = vec![Node::Source(0), Node::Source(1), Node::Rekey(0)];
    for _ in 0..2 + random.below(4) {
        let from = nodes.len() - 1 - random.below(2);
        let other = random.below(nodes.len());
        let size = random.pick(&[1, 4, 10]);
        let grace = random.pick(&[0, 0, 3]);
        nodes.push(match random.below(12) {
            0 => Node::Rekey(from),
            1 => Node::Fold(from),
            2 => Node::Merge(from, other),
            3 | 4 => Node::Hopping { from, size, step: random.pick(&[size, (size + 1) / 2]), grace },
            5 => Node::Session { from, gap: size, grace },
            6 => Node::Join { left: from, right: other, difference: size / 2, grace, is_left: random.below(3) > 0 },
            7 => Node::Join { left: other, right: from, difference: size / 2, grace, is_left: true },
            8 => Node::Lookup(from, Some(other)),
            9 => Node::Lookup(from, None),
            10 => Node::Global(from),
            _ => Node::Timer(from, size),
        });
        // Without a sort, most operators are refused behind these.
        if matches!(nodes.last(), Some(Node::Join { .. } | Node::Merge(..))) && random.below(3) > 0 {
            nodes.push(Node::Sort(nodes.len() - 1, grace));
        }
    }
    let last = nodes.len() - 1;
    let other = random.below(nodes.len());
    nodes.push(
        [Node::Fold(last), Node::Foreign(other, last), Node::Foreign(last, other), Node::SumOfJoin(last, other)]
            [random.below(4)],
    );
    nodes
}

/// Topic, key, value and timestamp. Half of the inputs are out of order, and some keys and so partitions are quiet.
fn random_input(random: &mut Random) -> Vec<(usize, u8, u64, i64)> {
    let disorder = random.pick(&[1, 8]) as usize;
    let mut records = Vec::new();
    for topic in 0..INPUTS.len() {
        let keys = 1 + random.below(KEYS as usize);
        let mut time = 0;
        while time < END {
            let timestamp = (time - random.below(disorder) as i64).max(0);
            records.push((topic, random.below(keys) as u8, random.below(1000) as u64, timestamp));
            time += random.pick(&[0, 0, 1, 2, 5, 25]);
        }
        records.push((topic, 0, 1, END));
    }
    records
}

fn output(node: usize) -> Topic<u8, Option<u64>> {
    Topic::named(format!("out-{node}"))
}

fn build(t: &Topology, nodes: &[Node]) {
    let millis = |time: i64| Duration::from_millis(time as u64);
    let mut streams = Vec::<Stream<u8, u64>>::new();
    for (index, node) in nodes.iter().enumerate() {
        let name = format!("n{index}");
        let of = |parent: usize| streams[parent].clone();
        let store = |suffix: &str| Store::<u8, u64>::named(format!("{name}{suffix}"));
        let table = |parent, suffix| of(parent).map_values(row).table(store(suffix));
        let input = || Topic::<u8, u64>::new("table");
        let windows = Store::<Windowed<u8>, u64>::named(&name);
        let stream = match *node {
            Node::Source(topic) => t.stream(Topic::<u8, u64>::new(INPUTS[topic])),
            Node::Rekey(from) => of(from).rekey(|_, value| key_of(*value)).repartition::<u8, u64>(&name),
            Node::Fold(from) => of(from).aggregate(store(""), 0, |sum, _, value| mix(sum, *value)).updates(),
            Node::Sort(from, grace) => of(from).sort_by_time(store(""), millis(grace)),
            Node::Merge(one, other) => of(one).merge(of(other)),
            Node::Hopping { from, size, step, grace } => {
                let windowed = of(from).window(Hopping::of(millis(size), millis(step)).grace(millis(grace)));
                let closed = windowed.aggregate(windows, 0, |sum, _, value| mix(sum, *value)).on_close();
                closed.rekey(|window, _| window.key).repartition::<u8, u64>(&name)
            }
            Node::Session { from, gap, grace } => {
                let windowed = of(from).window(Session::with_gap(millis(gap)).grace(millis(grace)));
                let closed = windowed.reduce(windows, |sum, value| sum + value).on_close();
                closed.rekey(|window, _| window.key).repartition::<u8, u64>(&name)
            }
            Node::Join { left, right, difference, grace, is_left } => {
                let within = Within::of(millis(difference)).grace(millis(grace));
                let stores = (store("l"), store("r"));
                match is_left {
                    true => {
                        of(left).left_join_within(of(right), within, stores, |l, r| mix(*l, r.map_or(0, |r| r + 1)))
                    }
                    false => of(left).join_within(of(right), within, stores, |l, r| mix(*l, r + 1)),
                }
            }
            Node::Lookup(from, other) => {
                let rows = other.map_or_else(|| t.table(input(), store("")), |other| table(other, ""));
                of(from).left_join(rows, |value, found| mix(value, found.unwrap_or(0)))
            }
            Node::Global(from) => {
                let rows = t.global_table(input(), store(""));
                of(from).left_join_global(
                    rows,
                    |_, value| key_of(*value),
                    |value, found| mix(value, found.unwrap_or(0)),
                )
            }
            Node::Timer(from, wait) => {
                let gather = of(from).process_values(store(""), move |context, key, value| {
                    if context.get(&key)?.is_none() {
                        context.set_timer(context.timestamp() + wait)?;
                    }
                    Ok(context.put(&key, &value)?)
                });
                let flush = gather.on_timer(|context, key| {
                    let latest = context.get(&key)?.ok_or("a timer has fired twice")?;
                    context.send(latest);
                    Ok(context.delete(&key)?)
                });
                flush.outputs()
            }
            Node::Foreign(left, right) => {
                let foreign_key = |_: &u8, value: &u64| Some(key_of(*value)).filter(|_| !value.is_multiple_of(5));
                let left = table(left, "l");
                let right = table(right, "r");
                let stores = (store("rows"), store("results"));
                return left.join_by(right, foreign_key, stores, |l, r| mix(*l, *r)).updates().to(output(index));
            }
            Node::SumOfJoin(left, right) => {
                let left = table(left, "l");
                let right = table(right, "r");
                let joined = left.clone().join(right, |l, r| mix(*l, *r)).left_join(left, |it, l| it + l.unwrap_or(&0));
                let groups = joined.group_by::<u8, u64>(&name, |_, value| (key_of(value), value));
                let sums = groups.aggregate(store(""), 0, |sum, _, it| sum + it, |sum, _, it| sum - it);
                return sums.updates().map_values(|sum| Some(sum).filter(|sum| *sum > 0)).to(output(index));
            }
        };
        stream.clone().map_values(Some).to(output(index));
        streams.push(stream);
    }
}

/// Its position begins with its time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    at: Vec<i64>,
    key: u8,
    value: u64,
    timestamp: i64,
}

fn partition(key: u8) -> i64 {
    partition_of_key(&[key], PARTITIONS).into()
}

/// The most lookups that a path from a node enters through their table.
fn later_lookups(nodes: &[Node], node: usize) -> i64 {
    let through = |child: usize| {
        let (one, other) = match nodes[child] {
            Node::Source(_) => return None,
            Node::Lookup(_, Some(table)) if table == node => return Some(1 + later_lookups(nodes, child)),
            Node::Rekey(from) | Node::Fold(from) | Node::Global(from) | Node::Timer(from, _) | Node::Sort(from, _) => {
                (from, from)
            }
            Node::Hopping { from, .. } | Node::Session { from, .. } | Node::Lookup(from, _) => (from, from),
            Node::Merge(one, other) | Node::Foreign(one, other) | Node::SumOfJoin(one, other) => (one, other),
            Node::Join { left, right, .. } => (left, right),
        };
        (one == node || other == node).then(|| later_lookups(nodes, child))
    };
    (0..nodes.len()).filter_map(through).max().unwrap_or(0)
}

/// The rows of each node, in the order of positions.
fn oracle(nodes: &[Node], input: &[(usize, u8, u64, i64)]) -> Vec<Vec<Row>> {
    let rank = |node: usize| node as i64 - 100 * later_lookups(nodes, node);
    let source = |topic: usize| {
        let mut times = BTreeMap::new();
        let rank = if INPUTS[topic] == "table" { 1000 } else { 2000 + rank(topic) };
        let records = (0..).zip(input).filter(|(_, record)| record.0 == topic);
        let mut rows = Vec::from_iter(records.map(|(offset, &(_, key, value, timestamp))| {
            let time = times.entry(partition(key)).and_modify(|time| *time = timestamp.max(*time)).or_insert(timestamp);
            Row { at: vec![*time, rank, partition(key), offset, 0, 0], key, value, timestamp }
        }));
        rows.sort();
        rows
    };
    let mut lists = Vec::<Vec<Row>>::new();
    let mut delays = Vec::<i64>::new();
    for (index, node) in (0..).zip(nodes) {
        let of = |parent: usize, side: i64| {
            Vec::from_iter(lists[parent].iter().map(|row| Row { at: [&row.at[..], &[index, side]].concat(), ..*row }))
        };
        let fired = |due: i64, key: u8, order: [i64; 3], value: u64, timestamp: i64| Row {
            at: [&[due, rank(index as usize), partition(key)][..], &order].concat(),
            key,
            value,
            timestamp,
        };
        let look_up = |from: usize, table: &[Row], delay: i64, deletes: bool, key_of: fn(&Row) -> u8| {
            let joined = |it: Row| {
                let time = |row: &Row, delay: i64| row.timestamp.max(row.at[0] - delay);
                let is_seen = |row: &&Row| row.at < it.at && time(row, delay) <= time(&it, delays[from]);
                let found =
                    table.iter().filter(|row| row.key == key_of(&it)).take_while(is_seen).last().map(|row| row.value);
                Row { value: mix(it.value, found.filter(|it| !deletes || row(*it).is_some()).unwrap_or(0)), ..it }
            };
            Vec::from_iter(of(from, 1).into_iter().map(joined))
        };
        let last = |parent: usize| {
            let last: BTreeMap<_, _> = lists[parent].iter().map(|row| (row.key, row.value)).collect();
            BTreeMap::from_iter(last.into_iter().filter_map(|(key, value)| Some((key, row(value)?))))
        };
        let final_row = |(key, value)| Row { at: vec![0], key, value, timestamp: 0 };
        let (mut rows, delay): (Vec<Row>, i64) = match *node {
            Node::Source(topic) => (source(topic), 0),
            Node::Rekey(from) => {
                (of(from, 0).into_iter().map(|it| Row { key: key_of(it.value), ..it }).collect(), delays[from])
            }
            Node::Merge(one, other) => ([of(one, 0), of(other, 1)].concat(), delays[one].max(delays[other])),
            Node::Sort(from, grace) => {
                let wait = delays[from] + grace + 1;
                let sort = |(number, row): (i64, Row)| match row.timestamp + wait {
                    due if due <= row.at[0] => row,
                    due => fired(due, row.key, [number, 0, 0], row.value, row.timestamp),
                };
                ((0..).zip(of(from, 0)).map(sort).collect(), wait)
            }
            Node::Fold(from) => {
                let mut sums = BTreeMap::new();
                let add = |row: Row| {
                    let (sum, timestamp) = sums.entry(row.key).or_insert((0, 0));
                    *sum = mix(*sum, row.value);
                    *timestamp = row.timestamp.max(*timestamp);
                    Row { value: *sum, timestamp: *timestamp, ..row }
                };
                (of(from, 0).into_iter().map(add).collect(), delays[from])
            }
            Node::Hopping { from, size, step, grace } => {
                let wait = grace + delays[from];
                let mut windows = BTreeMap::new();
                for row in of(from, 0) {
                    let is_open = |start: &i64| row.timestamp < start + size && row.at[0] < start + size + wait;
                    for start in (0..=row.timestamp).step_by(step as usize).filter(is_open) {
                        let sum = windows.entry((row.key, start + size)).or_insert(0);
                        *sum = mix(*sum, row.value);
                    }
                }
                let close =
                    |((key, end), sum): ((u8, i64), u64)| fired(end + wait, key, [key.into(), 0, 0], sum, end - 1);
                (windows.into_iter().map(close).collect(), wait + 1)
            }
            Node::Session { from, gap, grace } => {
                let wait = gap + grace + delays[from] + 1;
                let mut sessions = Vec::<(u8, i64, i64, u64)>::new();
                for Row { at, key, value, timestamp } in of(from, 0) {
                    let is_near =
                        |it: &(u8, i64, i64, u64)| it.0 == key && (it.1 - gap..=it.2 + gap).contains(&timestamp);
                    let is_inside = sessions.iter().any(|it| is_near(it) && it.1 <= timestamp);
                    if sessions.iter().any(|it| is_near(it) && it.2 + wait <= at[0])
                        || timestamp + wait <= at[0] && !is_inside
                    {
                        continue;
                    }
                    let merge = |all: (u8, i64, i64, u64), it: (u8, i64, i64, u64)| {
                        (key, all.1.min(it.1), all.2.max(it.2), all.3 + it.3)
                    };
                    let merged =
                        sessions.extract_if(.., |it| is_near(it)).fold((key, timestamp, timestamp, value), merge);
                    sessions.push(merged);
                }
                let close =
                    |(key, start, end, sum): (u8, _, _, _)| fired(end + wait, key, [start, key.into(), 0], sum, end);
                (sessions.into_iter().map(close).collect(), wait)
            }
            Node::Join { left, right, difference, grace, is_left } => {
                let wait = difference + grace + delays[left].max(delays[right]);
                let lefts = of(left, 0);
                let rights = of(right, 1);
                let mut rows = Vec::new();
                for (number, l) in (0..).zip(&lefts) {
                    let before = rows.len();
                    for r in rights.iter().filter(|r| r.key == l.key && (r.timestamp - l.timestamp).abs() <= difference)
                    {
                        let first = l.min(r);
                        let second = l.max(r);
                        if second.at[0] <= first.timestamp + wait {
                            let at = [&second.at[..], &[first.timestamp], &first.at, &[-1]].concat();
                            let timestamp = l.timestamp.max(r.timestamp);
                            rows.push(Row { at, key: l.key, value: mix(l.value, r.value + 1), timestamp });
                        }
                    }
                    if is_left && rows.len() == before {
                        let order = [l.key.into(), number, 0];
                        let unmatched = fired(l.timestamp + wait + 1, l.key, order, mix(l.value, 0), l.timestamp);
                        let at = if l.at[0] > l.timestamp + wait { l.at.clone() } else { unmatched.at.clone() };
                        rows.push(Row { at, ..unmatched });
                    }
                }
                (rows, if is_left { wait + 1 } else { wait - difference - grace })
            }
            Node::Lookup(from, Some(table)) => {
                (look_up(from, &of(table, 0), delays[table], true, |row| row.key), delays[from].max(delays[table]))
            }
            Node::Lookup(from, None) => (look_up(from, &source(2), 0, false, |row| row.key), delays[from]),
            Node::Global(from) => (look_up(from, &source(2), 0, false, |row| key_of(row.value)), delays[from]),
            Node::Timer(from, wait) => {
                let mut rows = Vec::<Row>::new();
                for Row { at, key, value, timestamp } in of(from, 0) {
                    let time = (timestamp + wait).max(at[0] + 1 - delays[from]);
                    match rows.iter_mut().find(|row| row.key == key && row.at > at) {
                        Some(waiting) => waiting.value = value,
                        None => rows.push(fired(time + delays[from], key, [key.into(), 0, 0], value, time)),
                    }
                }
                (rows, delays[from])
            }
            Node::Foreign(left, right) => {
                let rows = last(left).into_iter().filter(|(_, value)| !value.is_multiple_of(5));
                let joined = rows.filter_map(|(key, value)| Some((key, mix(value, *last(right).get(&key_of(value))?))));
                (joined.map(final_row).collect(), 0)
            }
            Node::SumOfJoin(left, right) => {
                let mut sums = BTreeMap::new();
                for value in last(left).into_iter().filter_map(|(key, l)| Some(mix(l, *last(right).get(&key)?) + l)) {
                    *sums.entry(key_of(value)).or_default() += value;
                }
                (sums.into_iter().map(final_row).collect(), 0)
            }
        };
        rows.retain(|row| row.at[0] <= END);
        rows.sort();
        lists.push(rows);
        delays.push(delay);
    }
    lists
}

fn check(nodes: &[Node], input: &[(usize, u8, u64, i64)], expected: &[Vec<Row>], schedule: u64) -> Result<(), String> {
    let mut test = TestDriver::new(|t| build(t, nodes)).partitions(PARTITIONS).schedule(schedule);
    let has_table = nodes.iter().any(|node| matches!(node, Node::Global(_) | Node::Lookup(_, None)));
    for &(topic, key, value, timestamp) in input.iter().filter(|record| has_table || INPUTS[record.0] != "table") {
        test.at(timestamp).send(Topic::<u8, u64>::new(INPUTS[topic]), key, value);
    }
    test.run().map_err(|error| error.to_string())?;
    for (index, (node, expected)) in nodes.iter().zip(expected).enumerate() {
        let mut found =
            Vec::from_iter(test.receive(output(index)).into_iter().map(|it| (it.key, it.value, it.timestamp)));
        let mut expected = Vec::from_iter(expected.iter().map(|row| (row.key, Some(row.value), row.timestamp)));
        match node {
            Node::Foreign(..) | Node::SumOfJoin(..) => {
                let last = BTreeMap::from_iter(found.iter().map(|(key, value, _)| (*key, *value)));
                found = last.into_iter().filter(|(_, value)| value.is_some()).map(|(key, it)| (key, it, 0)).collect();
            }
            // Without state after them, these take records as they come.
            Node::Rekey(_) | Node::Merge(..) => [&mut found, &mut expected].into_iter().for_each(|it| it.sort()),
            _ => [&mut found, &mut expected].into_iter().for_each(|it| it.sort_by_key(|(key, ..)| *key)),
        }
        if let Some(at) = (0..found.len().max(expected.len())).find(|at| found.get(*at) != expected.get(*at)) {
            return Err(format!("node {index} gives {:?} in place of {:?}", found.get(at), expected.get(at)));
        }
    }
    // These count the records that are out of order within their partition.
    let counts_disorder = nodes.iter().any(|node| matches!(node, Node::Lookup(..) | Node::Global(_) | Node::Sort(..)));
    let may_have_stragglers =
        counts_disorder && !input.is_sorted_by_key(|&(topic, _, _, timestamp)| (topic, timestamp));
    if test.metrics().stragglers > 0 && !may_have_stragglers {
        Err("a complete backlog has stragglers".to_owned())
    } else {
        Ok(())
    }
}

/// This test must find the planted bugs whose names begin with `watermark-`.
#[test]
fn results_equal_the_batch_oracle_under_every_schedule() {
    let (topologies, schedules) = if std::env::var_os("TEST_EXHAUSTIVE").is_some() { (200, 10) } else { (30, 1) };
    let cases = (0..)
        .map(|seed| (seed, Random(seed)))
        .map(|(seed, mut it)| (seed, random_nodes(&mut it), random_input(&mut it)));
    // A merge or a lookup with a stream's own repartition is refused, and so is a missing sort.
    let is_refused = |text: String| text.contains("would wait for the other") || text.contains("call `sort_by_time`");
    let cases = cases.filter(|(_, nodes, _)| !is_refused(Topology::describe(|t| build(t, nodes))));
    let mut results = 0;
    let mut kinds = BTreeSet::new();
    for (seed, nodes, input) in cases.take(topologies) {
        let expected = oracle(&nodes, &input);
        for schedule in (0..schedules).map(|number| seed * 100 + number) {
            if let Err(problem) = check(&nodes, &input, &expected, schedule) {
                panic!("schedule {schedule}: {problem}\n{nodes:?}\n{}", Topology::describe(|t| build(t, &nodes)));
            }
        }
        results += expected.iter().map(Vec::len).sum::<usize>();
        kinds.extend(nodes.iter().map(|node| format!("{node:?}").split(['(', ' ']).next().map(str::to_owned)));
    }
    assert!(results > 100 * topologies && kinds.len() == 13, "{results} results of {kinds:?}");
    println!("{topologies} topologies gave {results} equal results under {schedules} schedules each");
}
