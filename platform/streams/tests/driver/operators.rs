//! What the batch oracle does not judge: bad input, wrong topologies, idleness, timers, views and large windows.

use std::{ops::RangeBounds, time::Duration};

use kauri_streams::{
    Bytes, Codec, Error, HOUR, Hopping, Json, MINUTE, Record, SECOND, Session, Store, TestDriver, Timer, Topic,
    Topology, Tumbling, Windowed, Within,
};

type RawTopic = Topic<Option<Bytes>, Option<Bytes>>;
type RawRecord = Record<Option<Bytes>, Option<Bytes>>;

const IN: Topic<String, u64> = Topic::new("in");
const OTHER: Topic<String, u64> = Topic::new("other");
const OUT: Topic<String, u64> = Topic::new("out");
const CLOSED: Topic<Windowed<String>, u64> = Topic::new("closed");
const SUMS: Store<String, u64> = Store::new("sums");
const WINDOWS: Store<Windowed<String>, u64> = Store::new("windows");

fn values<K>(records: Vec<Record<K, u64>>) -> Vec<u64> {
    records.into_iter().map(|record| record.value).collect()
}

fn raw(key: Option<&'static [u8]>, value: Option<&'static [u8]>, timestamp: i64) -> RawRecord {
    Record::new(key.map(Bytes::from), value.map(Bytes::from), timestamp)
}

fn malformed() -> [(RawRecord, &'static str); 6] {
    [
        (raw(Some(b"k"), Some(b"short"), 0), "the value is malformed: it has 5 bytes"),
        (raw(Some(b"k"), None, 0), "the value is malformed: it is null"),
        (raw(None, Some(&[0; 8]), 0), "the key is malformed: it is null"),
        (raw(Some(&[0xff]), Some(&[0; 8]), 0), "the key is malformed: invalid utf-8"),
        (raw(Some(b"k"), Some(&[0; 8]), -1), "the timestamp -1 is not"),
        (raw(Some(b"k"), Some(&[0; 8]), i64::MAX), "the timestamp 9223372036854775807 is not"),
    ]
}

#[test]
fn a_malformed_record_stops_the_application_and_is_named() {
    let mut test = TestDriver::new(|t| t.stream(IN).to(OUT));
    for (number, (record, expected)) in (0..).zip(malformed()) {
        let Err(Error::Record { topic, partition: 0, offset, reason }) = test.try_send(RawTopic::new("in"), record)
        else {
            panic!("{expected}");
        };
        assert_eq!((&*topic, offset), ("in", number));
        assert!(reason.starts_with(expected) && reason.ends_with("Topic::or_dead_letter"), "{reason}");
    }
    assert_eq!(test.receive(OUT), []);
}

#[test]
fn malformed_records_follow_the_rule_of_their_topic_and_are_counted() {
    let mut test = TestDriver::new(|t| t.stream(IN.or_dead_letter("bad")).merge(t.stream(OTHER.or_skip())).to(OUT));
    for (offset, (mut record, expected)) in malformed().into_iter().enumerate() {
        record.headers.push(("trace".into(), Some("7".into())));
        test.try_send(RawTopic::new("in"), record.clone()).unwrap();
        test.try_send(RawTopic::new("other"), record.clone()).unwrap();
        let [letter] = &test.receive(RawTopic::new("bad"))[..] else { panic!("{expected}") };
        assert_eq!((&letter.key, &letter.value), (&record.key, &record.value));
        let headers =
            letter.headers.iter().map(|(name, value)| (name, str::from_utf8(value.as_ref().unwrap()).unwrap()));
        let headers: Vec<String> = headers.map(|(name, value)| format!("{name}={value}")).collect();
        assert!(headers[0] == "trace=7" && headers[1].starts_with(&format!("__streams.errors.message={expected}")));
        let origin_headers =
            ["topic=in", "partition=0", &format!("offset={offset}")].map(|it| format!("__streams.errors.{it}"));
        assert_eq!(headers[2..], origin_headers);
    }
    assert_eq!(values(test.send(IN, "k", 1).receive(OUT)), [1]);
    let metrics = test.metrics();
    assert_eq!((metrics.processed, metrics.skipped, metrics.dead_letters), (13, 6, 6));
}

#[test]
fn errors_of_functions_follow_the_rule_of_their_stream() {
    let mut test = TestDriver::new(|t| {
        let halves = t.stream(IN).map_values(|it| if it % 2 == 0 { Ok(it / 2) } else { Err("it is odd") });
        halves.clone().or_skip().to(OUT);
        halves.or_dead_letter("bad").to(OTHER);
    });
    test.send(IN, "k", 3).send(IN, "k", 4);
    assert_eq!((values(test.receive(OUT)), values(test.receive(OTHER))), (vec![2], vec![2]));
    assert_eq!(values(test.receive(Topic::<String, u64>::new("bad"))), [3]);
    assert_eq!((test.metrics().skipped, test.metrics().dead_letters), (1, 1));
}

#[test]
fn a_record_that_fails_or_panics_leaves_no_trace() {
    let mut test = TestDriver::new(|t| {
        let input = t.stream(IN);
        input.clone().window(Tumbling::of(SECOND).grace(Duration::ZERO)).count(WINDOWS).on_close().to(CLOSED);
        let sums = input.reduce(SUMS, |sum, value| sum + value).updates();
        sums.clone().to(OUT);
        let checked = sums.inspect(|_, sum| assert!(*sum < 100, "far too much"));
        drop(checked.map_values(|sum| if sum < 10 { Ok(sum) } else { Err("too much") }).or_fail());
    });
    test.send(IN, "k", 1);
    for (value, expected) in [(10, "too much; to go on"), (100, "a function has panicked: far too much")] {
        let error = test.try_send(IN, Record::new("k".into(), value, 5_000)).unwrap_err().to_string();
        assert!(error.contains("in partition 0 of topic in: ") && error.contains(expected), "{error}");
    }
    test.at(5_000).send(IN, "k", 2).at(6_000).send(IN, "k", 3);
    assert_eq!((values(test.receive(OUT)), values(test.receive(CLOSED))), (vec![1, 3, 6], vec![1, 1]));
}

#[test]
fn a_panic_of_timestamp_by_names_the_record_also_when_inputs_are_compared() {
    let mut test = TestDriver::new(|t| t.stream(IN.timestamp_by(|_| panic!("no time"))).merge(t.stream(OTHER)).to(OUT));
    let error = test.try_send(IN, Record::new("k".into(), 1, 0)).unwrap_err().to_string();
    assert!(error.contains("of topic in: a function has panicked: no time;"), "{error}");
}

#[test]
fn a_key_that_no_storage_takes_is_an_error() {
    let mut test = TestDriver::new(|t| drop(t.stream(IN).count(SUMS)));
    let error = test.try_send(IN, Record::new("k".repeat(70_000), 1, 0)).unwrap_err();
    assert!(error.to_string().contains("store sums cannot be encoded: a key has 70000 bytes"), "{error}");
}

#[test]
fn whatever_an_operator_drops_is_counted() {
    const NULLS: Topic<Option<String>, Option<u64>> = Topic::new("nulls");
    let mut test = TestDriver::new(|t| {
        drop(t.stream(NULLS).skip_null_keys().count(SUMS));
        t.stream(IN).join(t.table(OTHER, Store::<String, u64>::new("table")), |a, b| a + b).to(OUT);
        let hopping =
            t.stream(IN)
                .window(Hopping::of(SECOND * 2, SECOND).grace(Duration::ZERO))
                .late_to(Topic::<String, u64>::new("late"));
        drop(hopping.count(WINDOWS));
    });
    test.send(NULLS, None, Some(1)).send(NULLS, "k", None);
    test.send(OTHER, "k", 10)
        .at(5_000)
        .send(IN, "k", 1)
        .delete(OTHER, "k")
        .at(4_999)
        .send(IN, "k", 2)
        .at(0)
        .send(IN, "k", 3);
    assert_eq!(values(test.receive(OUT)), [11]);
    assert_eq!(values(test.receive(Topic::<String, u64>::new("late"))), [2, 3], "record 2 is late for one window");
    let metrics = test.metrics();
    assert_eq!((metrics.skipped, metrics.unmatched, metrics.late), (2, 2, 2));
    assert_eq!(metrics.stragglers, 2, "both also miss a deleted row");
}

#[test]
fn all_mistakes_of_a_topology_are_reported_by_name() {
    let text =
        Topology::describe(|t| {
            drop(t.stream(IN).count(SUMS));
            drop(t.stream(IN).repartition::<String, u64>("twice").repartition::<String, u64>("twice").count(SUMS));
            drop(t.stream(IN).window(Hopping::of(SECOND, MINUTE).grace(Duration::ZERO)).count(WINDOWS));
            drop(t.stream(IN).window(Session::with_gap(Duration::ZERO).grace(Duration::ZERO)).count(Store::<
                Windowed<String>,
                u64,
            >::new(
                "a b"
            )));
        });
    for part in [
        "the store sums",
        "write app-twice-repartition",
        "windows of windows",
        "sessions of a b",
        "\"app-a b-changelog\"",
    ] {
        assert!(text.contains(part), "{text}");
    }
    assert!(Topology::describe(|_| {}).contains("it reads no topic"));
}

#[test]
fn a_description_shows_subtopologies_topics_and_stores() {
    let text = Topology::describe(|t| {
        let table = t.table(OTHER, SUMS);
        t.stream(IN).rekey(|_, it| it.to_string()).repartition::<String, u64>("by").join(table, |a, _| a).to(OUT);
    });
    let expected = "subtopology 0\n  0: from other\n  1: table [store sums] <- 0\n  5: from app-by-repartition\n  \
                    6: join <- 5, 1\n  7: to out <- 6\nsubtopology 1\n  2: from in\n  3: rekey <- 2\n  \
                    4: to app-by-repartition <- 3\n";
    assert_eq!(text, expected);
}

#[test]
fn event_time_and_headers_pass_through_a_repartition() {
    const TIMED: Topic<String, Json<(i64, u64)>> = Topic::new("timed").timestamp_by(|(at, _): &(i64, u64)| *at);
    let mut test = TestDriver::new(|t| {
        t.stream(TIMED).map(|key, (_, it)| (key, it)).repartition::<String, u64>("r").count(SUMS).updates().to(OUT);
    });
    let headers = vec![("trace".to_owned(), None)];
    test.try_send(TIMED, Record { key: "k".into(), value: (42, 7), timestamp: 1, headers: headers.clone() }).unwrap();
    assert_eq!(test.receive(OUT), [Record { key: "k".into(), value: 1, timestamp: 42, headers }]);
}

#[test]
fn silence_closes_windows_and_joins_only_with_idle_after() {
    let topology = |t: &Topology| {
        t.stream(IN).window(Tumbling::of(MINUTE).grace(Duration::ZERO)).count(WINDOWS).on_close().to(CLOSED);
        let stores = (SUMS, Store::<String, u64>::new("right"));
        t.stream(IN)
            .left_join_within(t.stream(OTHER), Within::of(SECOND * 5).grace(Duration::ZERO), stores, |left, _| *left)
            .to(OUT);
    };
    let mut test = TestDriver::new(topology);
    test.at(50_000).send(IN, "k", 7).advance_wall_clock(HOUR);
    assert_eq!((test.receive(CLOSED), test.receive(OUT)), (vec![], vec![]));

    let mut test = TestDriver::new(topology).idle_after(SECOND * 8);
    let after = |test: &mut TestDriver, seconds| {
        test.advance_wall_clock(SECOND * seconds);
        (values(test.receive(OUT)), values(test.receive(CLOSED)))
    };
    test.at(50_000).send(IN, "k", 7);
    assert_eq!(after(&mut test, 7), (vec![], vec![]));
    assert_eq!(after(&mut test, 1), (vec![7], vec![]));
    assert_eq!(after(&mut test, 1), (vec![], vec![]));
    assert_eq!(after(&mut test, 1), (vec![], vec![1]));
    assert_eq!(test.restart().send(IN, "k", 8).metrics().late, 2, "it is late for the window and for the join");
}

#[test]
fn a_timer_of_the_wall_clock_fires_once_in_an_interval_across_restarts() {
    let mut test = TestDriver::new(|t| {
        let process = t.stream(IN).process(SUMS, |_, _, _| Ok(()));
        let ticks = process.every(Timer::WallClock(MINUTE), |context| {
            context.send("tick".to_owned(), context.timestamp() as u64 / 1000);
            Ok(())
        });
        ticks.outputs().to(OUT);
    });
    for seconds in [59, 1, 30, 29, 200, 1] {
        test.advance_wall_clock(SECOND * seconds).restart();
    }
    assert_eq!(values(test.receive(OUT)), [60, 319]);
}

#[test]
fn a_timer_of_event_time_fires_at_the_end_of_each_interval_that_had_a_record() {
    let mut test = TestDriver::new(|t| {
        let process = t.stream(IN).process(SUMS, |_, _, _| Ok(()));
        let ticks = process.every(Timer::StreamTime(SECOND), |context| {
            context.send("tick".to_owned(), context.timestamp() as u64);
            Ok(())
        });
        ticks.outputs().to(OUT);
    });
    for time in [0, 999, 1_000, 7_500, 9_000] {
        test.at(time).send(IN, "k", 0).restart();
    }
    assert_eq!(values(test.receive(OUT)), [1_000, 2_000, 8_000]);
}

#[test]
fn a_record_between_two_sessions_retracts_both() {
    const SESSIONS: Topic<Windowed<String>, Option<u64>> = Topic::new("sessions");
    let sessions = Session::with_gap(SECOND).grace(MINUTE);
    let mut test = TestDriver::new(|t| t.stream(IN).window(sessions).count(WINDOWS).updates().to(SESSIONS));
    test.send(IN, "k", 0).at(2_000).send(IN, "k", 0).at(1_000).send(IN, "k", 0);
    let updates = test.receive(SESSIONS).into_iter().map(|it| (it.key.start, it.key.end, it.value));
    let expected = [(0, 0, Some(1)), (2_000, 2_000, Some(1)), (0, 0, None), (2_000, 2_000, None), (0, 2_000, Some(3))];
    assert_eq!(Vec::from_iter(updates), expected);
}

#[test]
fn a_record_near_a_closed_session_is_late() {
    let mut test = TestDriver::new(|t| {
        t.stream(IN).window(Session::with_gap(SECOND).grace(Duration::ZERO)).count(WINDOWS).on_close().to(CLOSED);
    });
    // Bob's first record is as far out of order as Ann's second, and has no closed session near it.
    for (key, timestamp) in [("ann", 0), ("eve", 1_500), ("ann", 900), ("bob", 900), ("eve", 9_000)] {
        test.at(timestamp).send(IN, key, 1u64);
    }
    let closed = test.receive(CLOSED).into_iter().map(|it| (it.key.key, it.key.start));
    assert_eq!(Vec::from_iter(closed), [("ann", 0), ("bob", 900), ("eve", 1_500)].map(|(key, it)| (key.into(), it)));
    assert_eq!(test.metrics().late, 1);
}

#[test]
fn windows_aggregate_null_values_and_joins_count_them_as_skipped() {
    const LEFT: Topic<String, Option<u64>> = Topic::new("left");
    let mut test = TestDriver::new(|t| {
        t.stream(LEFT).window(Tumbling::of(SECOND).grace(Duration::ZERO)).count(WINDOWS).on_close().to(CLOSED);
        let stores = (Store::<String, Option<u64>>::new("lefts"), Store::<String, u64>::new("rights"));
        t.stream(LEFT)
            .join_within(t.stream(IN), Within::of(SECOND).grace(Duration::ZERO), stores, |l, r| l.unwrap_or(100) + r)
            .to(OUT);
    });
    test.at(0).send(IN, "k", 1u64);
    for (timestamp, value) in [(1, None), (2, Some(5)), (5_000, Some(0))] {
        test.at(timestamp).send(LEFT, "k", value);
    }
    assert_eq!((values(test.receive(CLOSED)), values(test.receive(OUT))), (vec![2], vec![6]));
    assert_eq!(test.metrics().skipped, 1);
}

#[test]
fn a_table_joins_itself_by_a_foreign_key() {
    const BOSSES: Topic<u64, Option<u64>> = Topic::new("bosses");
    const SECOND_BOSSES: Store<u64, Option<u64>> = Store::new("second-bosses");
    let mut test = TestDriver::new(|t| {
        let bosses = t.table(BOSSES, Store::<u64, u64>::new("all"));
        let stores = (Store::<u64, u64>::new("by-boss"), SECOND_BOSSES);
        drop(bosses.clone().left_join_by(bosses, |_, boss| Some(*boss), stores, |_, above| above.copied()));
    })
    .partitions(3);
    test.send(BOSSES, 1, Some(2)).send(BOSSES, 2, Some(3)).send(BOSSES, 3, Some(4)).send(BOSSES, 4, Some(5));
    test.send(BOSSES, 2, Some(4)).delete(BOSSES, 3).check_schedules(0..3);
    let found = Vec::from_iter(test.view(SECOND_BOSSES).range(..).map(Result::unwrap));
    assert_eq!(found, [(1, Some(4)), (2, Some(5)), (4, None)]);
}

#[test]
fn many_windows_close_in_order_and_leave_the_view() {
    const KEYS: usize = 2_500;
    let mut test = TestDriver::new(|t| {
        t.stream(IN).window(Session::with_gap(SECOND).grace(Duration::ZERO)).count(WINDOWS).on_close().to(CLOSED);
    });
    let window = |number: usize| Windowed { key: format!("{number:04}"), start: 0, end: 0 };
    for number in (0..KEYS).rev() {
        test.send(IN, window(number).key, 1);
    }
    let view = test.view(WINDOWS);
    assert!(view.range(..).map(Result::unwrap).eq((0..KEYS).map(|number| (window(number), 1))));
    assert_eq!((view.range(window(5)..=window(9)).count(), view.range(window(9)..window(5)).count()), (5, 0));
    assert_eq!(view.get(&window(7)), Ok(Some(1)));

    test.at(1_001).send(IN, "later", 1);
    assert!(test.receive(CLOSED).into_iter().map(|record| record.key).eq((0..KEYS).map(window)));
    assert_eq!((view.get(&window(7)), view.range(..).count()), (Ok(None), 1));
    assert_eq!(test.view(SUMS).get(&String::new()), Err(Error::Config("the topology has no store sums".into())));
}

#[test]
fn a_window_whose_aggregate_is_none_stays() {
    const NULLS: Topic<String, Option<u64>> = Topic::new("nulls");
    const RESULTS: Topic<Windowed<String>, Option<u64>> = Topic::new("results");
    let mut test = TestDriver::new(|t| {
        let store = Store::<Windowed<String>, Option<u64>>::new;
        let sum = |a: Option<u64>, b: Option<u64>| Some(a? + b?);
        t.stream(NULLS)
            .window(Tumbling::of(SECOND).grace(Duration::ZERO))
            .reduce(store("seconds"), sum)
            .on_close()
            .to(RESULTS);
        t.stream(NULLS)
            .window(Session::with_gap(SECOND).grace(Duration::ZERO))
            .reduce(store("sessions"), sum)
            .on_close()
            .to(RESULTS);
    });
    for (timestamp, value) in [(1, Some(1)), (2, None), (3, Some(5)), (5_000, None)] {
        test.at(timestamp).send(NULLS, "k", value);
    }
    let results = test.receive(RESULTS).into_iter().map(|it| (it.key.start, it.key.end, it.value));
    assert_eq!(Vec::from_iter(results), [(0, 1_000, None), (1, 3, None)]);
}

#[test]
fn none_of_a_function_is_a_value_also_behind_a_repartition() {
    let mut test = TestDriver::new(|t| {
        let called = t.stream(IN).map_async(Topic::<String, Option<u64>>::new("called"), 1, |_, _| async { None });
        called.repartition::<String, Option<u64>>("again").count(SUMS).updates().to(OUT);
    });
    assert_eq!(values(test.send(IN, "k", 1).receive(OUT)), [1]);
}

#[test]
fn null_deletes_from_a_table_whose_store_admits_it() {
    const ROWS: Store<String, Option<u64>> = Store::new("rows");
    let mut test = TestDriver::new(|t| {
        let rows = t.stream(Topic::<String, Option<u64>>::new("in")).repartition::<String, Option<u64>>("rows");
        drop(rows.table(ROWS));
    });
    assert_eq!(test.send(IN, "k", 1).delete(IN, "k").view(ROWS).get(&"k".into()), Ok(None));
}

#[test]
fn a_session_begins_with_its_initial_value_once() {
    let mut test = TestDriver::new(|t| {
        let sessions = t.stream(IN).window(Session::with_gap(SECOND).grace(Duration::ZERO));
        sessions.aggregate(WINDOWS, 100, |fee, _, it| fee + it, |one, other| one + other).on_close().to(CLOSED);
    });
    test.send(IN, "k", 1).at(1).send(IN, "k", 2).at(5_000).send(IN, "k", 0);
    assert_eq!(values(test.receive(CLOSED)), [103]);
}

#[test]
fn a_range_has_exactly_its_keys_or_is_refused() {
    fn is_read<K: Codec<Item: Clone + PartialOrd>>(keys: &[K::Item], range: impl RangeBounds<K::Item>) -> bool {
        let topic = Topic::<K, u64>::new("in");
        let store = Store::<K, u64>::new("counts");
        let mut test = TestDriver::new(|t| drop(t.stream(topic).count(store)));
        for key in keys {
            test.send(topic, key.clone(), 1);
        }
        let expected = Vec::from_iter(keys.iter().filter(|key| range.contains(key)).map(|key| (key.clone(), 1)));
        let found: Result<Vec<_>, _> = test.view(store).range(range).collect();
        assert!(found == Ok(expected) || matches!(found, Err(Error::Config(_))));
        found.is_ok()
    }
    let keys = [-7, -1, 0, 3, 10];
    assert!(is_read::<i64>(&keys, 0..=3) && is_read::<i64>(&keys, -9..-1));
    assert!(!is_read::<i64>(&keys, -5..5) && !is_read::<i64>(&keys, 0..) && !is_read::<Json<i64>>(&keys, 0..5));
    let key = |name: &str, number| (name.to_owned(), number);
    let keys = [key("ann", -1), key("ann", 2), key("b", 1)];
    assert!(is_read::<(String, i64)>(&keys, key("ann", 0)..key("ann", 9)));
    assert!(!is_read::<(String, i64)>(&keys, key("a", 0)..key("c", 0)));
}
