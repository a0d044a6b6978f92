//! Tests of the rules that need a clock, which the driver itself lacks: tasks run as a worker runs them, ten times a second.

use std::{sync::Arc, time::Duration};

use super::cluster::{Cluster, Run};
use crate::{
    MINUTE, SECOND, Store, Stream, Topic, Topology, Tumbling, Windowed, Within,
    record::Raw,
    task::{Lateness, Now},
};

const START: i64 = 1_800_000_000_000;
const TICK: i64 = 100;
const DAY: i64 = 86_400_000;
const EVENTS: Topic<String, String> = Topic::new("events").own_partitioner();
const ROWS: Topic<String, String> = Topic::new("rows").own_partitioner();
const OUT: Topic<String, String> = Topic::new("out");

/// Two partitions.
struct Live {
    cluster: Cluster,
    lateness: Lateness,
}

impl Live {
    fn new(topology: fn(&Topology)) -> Self {
        let graph = Arc::new(Topology::build("test", topology).unwrap());
        let now = Now { wall: START, patience: 1000, room: 1 << 20, ..Now::default() };
        Self { cluster: Cluster::new(&graph, 2, now), lateness: Lateness::default() }
    }

    /// Appends a record whose timestamp is this far ahead of the clock.
    fn send(&mut self, topic: &str, partition: i32, ahead: i64) {
        let record = Raw::new(Some("key".into()), Some("value".into()), self.cluster.now.wall + ahead);
        let offset = self.cluster.append(&(topic.into(), partition), &record).unwrap();
        self.cluster.reveal(&(topic.into(), partition), offset);
    }

    fn pass(&mut self, milliseconds: i64) {
        for _ in 0..milliseconds / TICK {
            self.cluster.now.wall += TICK;
            self.cluster.now.steady += TICK;
            self.cluster.now.clock_limit = Some(self.cluster.now.wall);
            for task in 0..self.cluster.start() {
                let survey = self.cluster.survey();
                self.cluster.observe(task, &survey);
                self.cluster.run(task, Run::UntilBlocked).unwrap();
                let lateness = self.cluster.task(task).take_lateness();
                self.lateness.dropped.merge(lateness.dropped);
                self.lateness.ahead.merge(lateness.ahead);
                self.cluster.commit(task).unwrap();
            }
        }
    }

    fn results(&self) -> usize {
        self.cluster.outputs["out"].len()
    }
}

fn windows(t: &Topology) {
    let moved = t.stream(EVENTS).repartition::<String, String>("moved");
    let counts = moved.window(Tumbling::of(SECOND)).count(Store::<Windowed<String>, u64>::new("counts"));
    counts.updates().map(|window, count| (window.key, count.to_string())).to(OUT);
}

fn pairs(t: &Topology) {
    let stores = (Store::<String, String>::new("left"), Store::<String, String>::new("right"));
    t.stream(EVENTS).join_within(t.stream(ROWS), Within::of(SECOND), stores, |left, _| left.clone()).to(OUT);
}

#[test]
fn a_window_takes_a_record_for_two_minutes_and_names_a_later_one() {
    let mut live = Live::new(windows);
    live.send("events", 0, 0);
    live.pass(1_500);
    assert_eq!(live.results(), 1, "an update waits beside a quiet partition");
    live.send("events", 1, -1_500 - 119_999);
    live.send("events", 1, -1_500 - 125_000);
    live.pass(1_500);
    assert_eq!(live.results(), 2, "a record within the grace is lost");
    assert_eq!((live.cluster.metrics.late, live.cluster.metrics.stragglers), (1, 2), "wrong counts");
    let text = live.lateness.dropped.describe().unwrap();
    assert!(text.starts_with("offset 1 in partition 1 of topic events has the timestamp"), "{text}");
    assert!(text.contains("by offset 0 in partition 0 of topic events. A grace of 125001 ms"), "{text}");
}

#[test]
fn a_join_takes_a_record_for_two_minutes() {
    let mut live = Live::new(pairs);
    live.send("events", 0, -119_000);
    live.send("events", 0, 0);
    live.pass(1_500);
    live.send("rows", 0, -1_500 - 119_000);
    live.pass(1_500);
    assert_eq!((live.results(), live.cluster.metrics.late), (1, 0), "a record within the grace is lost");
}

#[test]
fn a_fast_clock_holds_nothing_back_and_makes_nothing_late() {
    let mut live = Live::new(windows);
    live.send("events", 0, 10 * MINUTE.as_millis() as i64);
    for _ in 0..30 {
        live.send("events", 0, 0);
        live.send("events", 1, 0);
        live.pass(TICK);
    }
    live.pass(1_500);
    assert_eq!(live.results(), 61, "a fast clock has cost records");
    assert_eq!(live.cluster.metrics.stragglers, 1, "wrong counts");
}

#[test]
fn an_event_time_far_ahead_of_its_kafka_timestamp_is_reported_if_timers_wait_for_it() {
    fn timed(t: &Topology) -> Stream<String, String> {
        t.stream(EVENTS.timestamp_by(|_| START)).repartition::<String, String>("moved")
    }
    let report = |topology: fn(&Topology), ahead: i64| {
        let mut live = Live::new(topology);
        live.send("events", 0, -ahead);
        live.pass(3_000);
        live.lateness.ahead.describe()
    };
    let windowed: fn(&Topology) =
        |t| drop(timed(t).window(Tumbling::of(SECOND)).count(Store::<Windowed<String>, u64>::new("counts")));
    let text = report(windowed, DAY).unwrap();
    assert!(text.starts_with("offset 0 in partition 0 of topic events has the event time 1800000000000"), "{text}");
    assert_eq!(report(windowed, 120_000), None);
    assert_eq!(report(|t| drop(timed(t).count(Store::<String, u64>::new("counts"))), DAY), None);
}

#[test]
fn busy_partitions_take_turns_after_the_clock_of_the_application_was_set_back() {
    let mut live = Live::new(windows);
    live.send("events", 0, 0);
    live.pass(1_500);
    live.cluster.now.wall -= DAY;
    for _ in 0..100 {
        live.send("events", 0, DAY);
        live.send("events", 1, DAY);
        live.pass(TICK);
    }
    assert!(live.results() > 150, "{} of 201 results", live.results());
}

#[test]
fn a_table_that_is_busy_with_old_rows_holds_no_lookup_back() {
    let mut live = Live::new(|t| {
        t.stream(EVENTS).left_join(t.table(ROWS, Store::<String, String>::new("rows")), |event, _| event).to(OUT);
    });
    for events in 1..5 {
        live.send("events", 0, 0);
        for _ in 0..25 {
            live.send("rows", 0, -DAY);
            live.pass(TICK);
        }
        assert_eq!(live.results(), events, "an event waits for old rows");
    }
}

#[test]
fn a_busy_stream_that_is_far_behind_holds_time_back() {
    let mut live = Live::new(windows);
    for _ in 0..50 {
        live.send("events", 0, 0);
        live.send("events", 1, -DAY);
        live.pass(TICK);
    }
    live.pass(1_500);
    assert_eq!(live.results(), 100, "old events are lost");
}

#[test]
fn a_join_matches_nothing_that_it_has_sent_as_unmatched_before_its_input_got_a_longer_delay() {
    fn chain(t: &Topology, first: Within) {
        let stores = |left, right| (Store::<String, String>::new(left), Store::<String, String>::new(right));
        let quiet = t.stream(Topic::<String, String>::new("quiet").own_partitioner());
        let delayed = t.stream(EVENTS).left_join_within(quiet, first, stores("a", "b"), |left, _| left.clone());
        let second = Within::of(SECOND).grace(Duration::ZERO);
        delayed.left_join_within(t.stream(ROWS), second, stores("c", "d"), |left, _| left.clone()).to(OUT);
    }
    let mut live = Live::new(|t| chain(t, Within::of(SECOND).grace(Duration::ZERO)));
    live.send("events", 0, -2_100);
    live.send("events", 1, 0);
    live.pass(3_000);
    assert_eq!(live.results(), 1);

    live.cluster.graph = Arc::new(Topology::build("test", |t| chain(t, Within::of(SECOND))).unwrap());
    for task in 0..live.cluster.start() {
        live.cluster.crash(task);
    }
    live.send("rows", 0, -3_000 - 2_100);
    live.pass(3_000);
    assert_eq!(live.results(), 1, "an unmatched record is joined too");
    assert_eq!(live.cluster.metrics.late, 1);
}
