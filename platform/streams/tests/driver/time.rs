//! Results behind repartitions and delays, against plain expectations; quiet partitions, stragglers and wrong times.

use std::time::Duration;

use kauri_streams::{
    Error, HOUR, Json, MINUTE, Record, SECOND, Session, Store, Stream, TestDriver, Timer, Topic, Topology, Tumbling,
    Windowed, Within,
};

const A: Topic<String, String> = Topic::new("a");
const B: Topic<String, String> = Topic::new("b");
const OUT: Topic<String, String> = Topic::new("out");
const COUNTS: Topic<Windowed<String>, u64> = Topic::new("counts");
const WINDOWS: Store<Windowed<String>, u64> = Store::new("windows");
const TABLE: Store<String, String> = Store::new("table");
const SORTED: Store<String, String> = Store::new("sorted");
const SIDES: (Store<String, String>, Store<String, String>) = (Store::new("left"), Store::new("right"));

fn moved(t: &Topology) -> Stream<String, String> {
    t.stream(A).map(|key, value| (value, key)).repartition::<String, String>("moved")
}

/// Four partitions under each of some schedules.
fn drivers(topology: impl Fn(&Topology)) -> impl Iterator<Item = TestDriver> {
    (0..3).map(move |seed| TestDriver::new(&topology).partitions(4).schedule(seed))
}

fn values(test: &mut TestDriver) -> Vec<String> {
    test.receive(OUT).into_iter().map(|record| record.value).collect()
}

#[test]
fn a_window_behind_a_repartition_counts_a_whole_backlog() {
    for mut test in
        drivers(|t| moved(t).window(Tumbling::of(MINUTE).grace(Duration::ZERO)).count(WINDOWS).on_close().to(COUNTS))
    {
        for number in 0..=1_200 {
            test.at(number * 500).send(A, format!("user {number}"), format!("page {}", number % 9));
        }
        assert_eq!(test.receive(COUNTS).iter().map(|record| record.value).sum::<u64>(), 1_200);
        assert_eq!((test.metrics().late, test.metrics().stragglers), (0, 0));
    }
}

#[test]
fn a_sale_gets_the_price_of_its_time_whichever_side_is_repartitioned() {
    let pair = |round: String, price: Option<String>| format!("{}", Some(round) == price);
    let stream = |t: &Topology| {
        let sales = t.stream(A).repartition::<String, String>("sales");
        sales.left_join(t.table(B, TABLE), pair).to(OUT);
    };
    let table = |t: &Topology| {
        let prices = t.stream(B).repartition::<String, String>("prices").table(TABLE);
        t.stream(A).left_join(prices, pair).to(OUT);
    };
    for mut test in drivers(stream).chain(drivers(table)) {
        for (round, item) in (0..20).flat_map(|round| (0..10).map(move |item| (round, item.to_string()))) {
            test.at(round * 1000).send(B, &*item, round.to_string()).at(round * 1000 + 500).send(
                A,
                item,
                round.to_string(),
            );
        }
        assert_eq!(values(&mut test), ["true"; 200]);
    }
}

#[test]
fn a_paid_order_behind_a_repartition_is_not_reported_as_unpaid() {
    let paid = |_: &String, payment: Option<&String>| payment.is_some().to_string();
    for mut test in drivers(|t| {
        moved(t).left_join_within(t.stream(B), Within::of(MINUTE).grace(Duration::ZERO), SIDES, paid).to(OUT);
    }) {
        for order in 0..300 {
            test.at(order * 1800).send(A, format!("shop {order}"), order.to_string());
            test.at(order * 1800 + 1000).send(B, order.to_string(), "paid");
        }
        assert_eq!(values(&mut test), ["true"; 300]);
    }
}

#[test]
fn a_window_and_a_table_wait_for_the_unmatched_records_of_a_join() {
    const PRICES: Topic<String, String> = Topic::new("prices");
    let mut test = TestDriver::new(|t| {
        let orders = t.stream(A).left_join_within(
            t.stream(B),
            Within::of(MINUTE * 5).grace(Duration::ZERO),
            SIDES,
            |order, _| order.clone(),
        );
        orders.clone().window(Tumbling::of(MINUTE).grace(Duration::ZERO)).count(WINDOWS).on_close().to(COUNTS);
        orders.join(t.table(PRICES, TABLE), |order, price| (order == price).to_string()).to(OUT);
    });
    for order in 0..600 {
        let key = (order % 100).to_string();
        test.at(order * 6_000).send(PRICES, &*key, order.to_string()).send(A, &*key, order.to_string());
        if order % 2 == 0 {
            test.at(order * 6_000 + 1).send(B, &*key, "paid");
        } else {
            test.at(order * 6_000 + 1).send(PRICES, &*key, "a later price");
        }
    }
    test.at(10_000_000).send(B, "end", "");
    assert_eq!(test.receive(COUNTS).iter().map(|record| record.value).sum::<u64>(), 600);
    assert_eq!((values(&mut test), test.metrics().late), (vec!["true".to_owned(); 600], 0));
}

#[test]
fn a_record_after_a_long_silence_is_counted_as_a_straggler_also_after_a_restart() {
    let topology =
        |t: &Topology| moved(t).window(Tumbling::of(SECOND).grace(Duration::ZERO)).count(WINDOWS).on_close().to(COUNTS);
    let mut test = TestDriver::new(topology).partitions(2).schedule(1);
    test.in_partition(0).at(100).send(A, "ann", "page").at(5_000).send(A, "ann", "page");
    assert_eq!(test.receive(COUNTS).len(), 1, "the quiet partition follows the other");
    test.restart().in_partition(1).at(200).send(A, "bob", "page");
    assert_eq!(test.receive(COUNTS), []);
    assert_eq!((test.metrics().stragglers, test.metrics().late), (1, 1));
}

#[test]
fn metrics_name_the_source_partition_that_holds_time_back() {
    let mut test = TestDriver::new(|t| {
        let waiting = t.stream(A).process_values(TABLE, |context, _, value| {
            context.send(value);
            if context.timestamp() > 0 { Err(Error::Retry("the registry is down".into()).into()) } else { Ok(()) }
        });
        drop(
            waiting
                .outputs()
                .repartition::<String, String>("again")
                .window(Tumbling::of(SECOND).grace(Duration::ZERO))
                .count(WINDOWS),
        );
    })
    .partitions(3)
    .schedule(0);
    test.in_partition(0).at(0).send(A, "ann", "").in_partition(2).at(7).send(A, "bob", "").run().unwrap();
    let metrics = test.metrics();
    let watermark = test.metrics().watermark.unwrap();
    assert_eq!((&*watermark.topic, watermark.partition, watermark.time), ("a", 2, 7));
    assert_eq!(metrics.retrying.as_deref(), Some("the registry is down"));
}

#[test]
fn a_time_far_ahead_of_the_kafka_timestamp_enters_its_own_window_and_closes_no_other() {
    const TIMED: Topic<String, Json<i64>> = Topic::new("timed").timestamp_by(|time: &i64| *time);
    const NOW: i64 = 1_800_000_000_000;
    let mut test =
        TestDriver::new(|t| t.stream(TIMED).window(Tumbling::of(MINUTE)).count(WINDOWS).updates().to(COUNTS));
    test.at(NOW).send(TIMED, "k", NOW).send(TIMED, "k", NOW * 1000).send(TIMED, "k", NOW + 1);
    let counts = Vec::from_iter(test.receive(COUNTS).iter().map(|it| (it.key.start, it.value)));
    assert_eq!(counts, [(NOW, 1), (NOW * 1000, 1), (NOW, 2)]);
    assert_eq!((test.metrics().late, test.metrics().stragglers), (0, 0));
}

#[test]
fn a_pipeline_waits_for_the_default_grace_once() {
    type Before = fn(&Topology) -> Stream<String, String>;
    let plain: Before = |t| t.stream(B);
    let sorted: Before = |t| t.stream(B).sort_by_time(SORTED, SECOND);
    // After `on_close` the default grace is zero, because the results of closed windows cannot be late.
    for (before, closes_at) in [(plain, 180_000), (sorted, 180_000), (closed, 60_501)] {
        let counts = Store::<Windowed<String>, u64>::new("counts");
        let mut test = TestDriver::new(|t| before(t).window(Tumbling::of(MINUTE)).count(counts).on_close().to(COUNTS));
        assert_eq!(test.at(0).send(B, "k", "").at(closes_at - 1).send(B, "k", "").receive(COUNTS), []);
        assert_eq!(test.at(closes_at).send(B, "k", "").receive(COUNTS).len(), 1);
    }
}

#[test]
fn an_update_that_a_deletion_without_event_time_has_passed_is_a_straggler() {
    const PRICES: Topic<String, String> = B.timestamp_by(|value: &String| value.parse().unwrap());
    let mut test = TestDriver::new(|t| t.stream(A).join(t.table(PRICES, TABLE), |_, price| price).to(OUT));
    test.at(9_000).send(PRICES, "k", "1").delete(PRICES, "other").send(PRICES, "k", "2");
    assert_eq!(test.metrics().stragglers, 1);
}

#[test]
fn a_table_behind_a_repartition_precedes_the_records_of_its_millisecond() {
    let prices = |t: &Topology| t.stream(B).repartition::<String, String>("prices").table(TABLE);
    for mut test in drivers(|t| t.stream(A).join(prices(t), |_, price| price).to(OUT)) {
        test.at(5).send(A, "k", "sale").send(B, "k", "price");
        assert_eq!(values(&mut test), ["price"]);
    }
}

#[test]
fn cancelling_a_timer_that_has_fired_leaves_another_overdue_one() {
    let mut test = TestDriver::new(|t| {
        let process = t.stream(A).process_values(TABLE, |context, _, _| {
            context.set_timer(20)?;
            Ok(context.cancel_timer(10)?)
        });
        let fired = process.on_timer(|context, key| {
            context.send(key);
            Ok(())
        });
        fired.outputs().to(OUT);
    });
    test.at(100).send(A, "k", "").at(200).send(A, "other", "");
    assert_eq!(values(&mut test), ["k"]);
}

#[test]
fn a_table_that_is_loaded_first_precedes_older_events() {
    for mut test in drivers(|t| t.stream(A).join(t.table(B.load_first(), TABLE), |_, row| row).to(OUT)) {
        for key in (0..100).map(|key| key.to_string()) {
            test.at(9_000_000).send(B, &*key, "row").delete(B, "gone").at(5).send(A, key, "event");
        }
        assert_eq!((values(&mut test).len(), test.metrics().stragglers), (100, 0));
    }
}

#[test]
fn an_entry_expires_after_its_last_write_and_leaves_its_group() {
    const TOTAL: Topic<String, u64> = Topic::new("total");
    let mut test = TestDriver::new(|t| {
        let online = t.table(A, TABLE.expire_after(HOUR));
        let groups = online.group_by::<String, bool>("all", |_, _| ("all".to_owned(), true));
        groups.count(Store::<String, u64>::new("count")).updates().to(TOTAL);
    });
    let hours = |hours: f64| (hours * 3_600_000.0) as i64;
    test.send(A, "ann", "").send(A, "bob", "").at(hours(0.5)).send(A, "ann", "").restart();
    test.at(hours(1.2)).send(A, "cat", "").at(hours(1.5)).send(A, "cat", "");
    assert_eq!(Vec::from_iter(test.receive(TOTAL).iter().map(|record| record.value)), [1, 2, 2, 1, 2, 1, 1]);
    assert_eq!(test.view(TABLE).range(..).count(), 1);
}

#[test]
#[should_panic(expected = "the results depend on the schedule")]
fn a_function_with_hidden_state_fails_the_check_of_schedules() {
    let calls = std::sync::atomic::AtomicU64::new(0);
    let number = move |_| calls.fetch_add(1, std::sync::atomic::Ordering::Relaxed).to_string();
    let mut test = TestDriver::new(|t| moved(t).map_values(number).to(OUT)).partitions(2);
    test.send(A, "ann", "page").check_schedules(0..2);
}

#[test]
fn a_timer_cancels_another_of_the_same_millisecond() {
    let mut test = TestDriver::new(|t| {
        let process = t.stream(A).process(TABLE, |context, key, _| Ok(context.set_timer(&key, 10)?));
        let fired = process.on_timer(|context, key| {
            context.send(key.clone(), key);
            Ok(context.cancel_timer(&"bob".to_owned(), 10)?)
        });
        fired.outputs().to(OUT);
    });
    test.send(A, "ann", "").send(A, "bob", "").at(20).send(A, "end", "");
    assert_eq!(values(&mut test), ["ann"]);
}

#[test]
fn an_interval_behind_a_left_join_is_that_of_its_record() {
    let mut test = TestDriver::new(|t| {
        let orders =
            t.stream(A).left_join_within(t.stream(B), Within::of(MINUTE).grace(Duration::ZERO), SIDES, |order, _| {
                order.clone()
            });
        let ticks = orders.sort_by_time(SORTED, Duration::ZERO).process(TABLE, |_, _, _| Ok(())).every(
            Timer::StreamTime(SECOND),
            |context| {
                context.send(String::new(), context.timestamp().to_string());
                Ok(())
            },
        );
        ticks.outputs().to(OUT);
    });
    test.at(90_500).send(A, "unpaid", "").at(100_500).send(A, "paid", "").send(B, "paid", "");
    test.at(900_000).send(B, "end", "");
    assert_eq!(values(&mut test), ["91000", "101000"]);
}

#[test]
fn a_final_result_finds_that_of_the_same_window_in_a_table() {
    for grace in [SECOND, MINUTE * 3] {
        let topology = |t: &Topology| {
            let counts = |topic: Topic<String, String>, grace| {
                let windows = t.stream(topic).window(Tumbling::of(MINUTE).grace(grace));
                let closed = windows.count(Store::<Windowed<String>, u64>::named(topic.name())).on_close();
                closed.map(|window, count| (window.key, count.to_string())).repartition::<String, String>(topic.name())
            };
            let share = |errors, all: Option<String>| format!("{errors} of {}", all.unwrap_or_default());
            counts(A, grace).left_join(counts(B, SECOND).table(TABLE), share).to(OUT);
        };
        for mut test in drivers(topology) {
            for (topic, time) in [(A, 0), (B, 0), (B, 1), (A, 60_000), (B, 60_000), (B, 900_000)] {
                test.at(time).send(topic, "k", "");
            }
            assert_eq!(values(&mut test), ["1 of 2", "1 of 1"]);
        }
    }
}

#[test]
fn an_aggregate_that_is_looked_up_precedes_the_records_of_its_millisecond() {
    for mut test in drivers(|t| t.stream(A).join(t.stream(B).reduce(TABLE, String::max), |_, bid| bid).to(OUT)) {
        test.at(4).send(B, "k", "1").at(5).send(B, "k", "2").send(A, "k", "sale");
        assert_eq!(values(&mut test), ["2"]);
    }
}

#[test]
fn each_overdue_timer_of_a_key_fires_with_its_own_time() {
    let mut test = TestDriver::new(|t| {
        let process = t.stream(A).process_values(TABLE, |context, _, _| {
            Ok([20, 101, 10, 30].into_iter().try_for_each(|time| context.set_timer(time))?)
        });
        let fired = process.on_timer(|context, _| {
            context.send(context.timestamp().to_string());
            Ok(context.cancel_timer(30)?)
        });
        fired.outputs().to(OUT);
    });
    test.at(100).send(A, "k", "").at(200).send(A, "other", "").check_schedules(0..3);
    assert_eq!(values(&mut test), ["10", "20", "101"]);
}

#[test]
fn the_readers_with_state_decide_the_time_of_a_topic_and_must_agree() {
    let timed = A.timestamp_by(|value: &String| value.parse().unwrap());
    let count = |t: &Topology| {
        t.stream(A).window(Tumbling::of(SECOND).grace(Duration::ZERO)).count(WINDOWS).on_close().to(COUNTS);
    };
    let mut test = TestDriver::new(|t| {
        t.stream(timed).to(OUT);
        count(t);
    });
    assert_eq!(test.at(0).send(A, "k", "0").at(1_000).send(A, "k", "0").receive(COUNTS).len(), 1);
    let mut test = TestDriver::new(|t| {
        drop(t.table(timed, TABLE));
        count(t);
    });
    let error = test.at(1).send(A, "k", "1").try_send(A, Record::new("k".into(), "2".into(), 3)).unwrap_err();
    assert!(error.to_string().contains("one record has the times 2 and 3"), "{error}");
}

#[test]
fn disorder_that_changes_a_lookup_is_counted() {
    let mut test = TestDriver::new(|t| t.stream(A).join(t.table(B, TABLE), |_, price| price).to(OUT));
    test.at(1).send(B, "same", "1").send(B, "changed", "1").send(B, "deleted", "1");
    test.at(8).send(B, "changed", "2").delete(B, "deleted").at(9).send(A, "missed", "").send(B, "other", "1");
    for (topic, key, stragglers) in
        [(A, "same", 0), (A, "none", 0), (B, "new", 0), (A, "changed", 1), (A, "deleted", 2), (B, "missed", 3)]
    {
        assert_eq!(test.at(5).send(topic, key, "").metrics().stragglers, stragglers, "{key}");
    }
    assert_eq!(test.restart().send(A, "deleted", "").metrics().stragglers, 4);
    assert_eq!(test.metrics().late, 0);
}

#[test]
fn a_sorted_record_keeps_its_headers_and_sees_the_row_of_its_timestamp() {
    for mut test in drivers(|t| t.stream(A).sort_by_time(SORTED, SECOND).join(t.table(B, TABLE), |_, it| it).to(OUT)) {
        let headers = vec![("trace".to_owned(), Some("7".into())), (String::new(), None)];
        let old = Record { key: "k".to_owned(), value: "old".to_owned(), timestamp: 5, headers };
        test.at(5).send(B, "k", "old").at(6).send(B, "k", "new").at(1_005).send(A, "k", "");
        test.try_send(A, old.clone()).unwrap();
        test.at(9_000).send(A, "k", "").at(7).send(A, "k", "late");
        let new = |timestamp| Record::new("k".into(), "new".into(), timestamp);
        assert_eq!(test.receive(OUT), [old, new(1_005), new(7)]);
        assert_eq!((test.metrics().stragglers, test.metrics().late), (1, 0));
    }
}

type Order = fn(Stream<String, String>) -> Stream<String, String>;

/// The topology is refused as it is. `expected` has its results when it is sorted.
fn needs_order(topology: fn(&Topology, Order), input: &[(Topic<String, String>, &str, i64)], expected: &[&str]) {
    let refusal = Topology::describe(|t| topology(t, |it| it));
    assert!(refusal.contains("call `sort_by_time`"), "{refusal}");
    for mut test in drivers(|t| topology(t, |it| it.sort_by_time(SORTED, SECOND))) {
        for &(topic, key, time) in input {
            test.at(time).send(topic, key, time.to_string());
        }
        assert_eq!(values(&mut test), expected);
        assert_eq!((test.metrics().stragglers, test.metrics().late), (0, 0));
    }
}

/// The final counts of all keys of `B`, under the key `k`.
fn closed(t: &Topology) -> Stream<String, String> {
    let counts = t.stream(B).window(Tumbling::of(MINUTE).grace(SECOND / 2)).count(WINDOWS).on_close();
    counts.map(|_, count| ("k".to_owned(), count.to_string())).repartition::<String, String>("closed")
}

#[test]
fn a_lookup_must_wait_for_a_slower_table() {
    needs_order(
        |t, order| order(t.stream(A)).join(closed(t).table(TABLE), |_, count| count).to(OUT),
        &[(B, "k", 0), (B, "k", 60_000), (B, "k", 60_001), (A, "k", 120_000), (B, "end", 900_000)],
        &["2"],
    );
}

#[test]
fn a_lookup_must_wait_for_the_other_results_of_its_window() {
    needs_order(
        |t, order| {
            let counts = closed(t);
            let all = counts.clone().reduce(TABLE, |all, count| all + &count);
            order(counts).join(all, |_, all| all).to(OUT);
        },
        &[(B, "ann", 0), (B, "bob", 0), (B, "end", 900_000)],
        &["11", "11"],
    );
}

#[test]
fn one_of_two_streams_that_look_each_other_up_must_wait() {
    needs_order(
        |t, order| {
            t.stream(A).join(t.table(B, SIDES.0), |_, _| "b".to_owned()).to(OUT);
            order(t.stream(B)).join(t.table(A, SIDES.1), |_, _| "a".to_owned()).to(OUT);
        },
        &[(A, "k", 5), (B, "k", 5), (B, "end", 900_000)],
        &["b", "a"],
    );
}

#[test]
fn a_table_an_aggregate_and_a_process_must_wait_for_unmatched_records() {
    fn orders(t: &Topology) -> Stream<String, String> {
        t.stream(A).left_join_within(t.stream(B), Within::of(SECOND).grace(MINUTE), SIDES, |order, _| order.clone())
    }
    needs_order(
        |t, order| order(orders(t)).table(TABLE).updates().flat_map_values(|it| it).to(OUT),
        &[(A, "k", 0), (A, "k", 5_000), (B, "k", 5_000), (B, "end", 900_000)],
        &["0", "5000"],
    );
    needs_order(
        |t, order| order(orders(t)).reduce(TABLE, |_, latest| latest).updates().to(OUT),
        &[(A, "k", 0), (A, "k", 5_000), (B, "k", 5_000), (B, "end", 900_000)],
        &["0", "5000"],
    );
    for stream in [orders, |t: &Topology| closed(t).merge(t.stream(A))] {
        let windows = Store::<Windowed<String>, String>::new("latest");
        let refusal = Topology::describe(|t| {
            drop(stream(t).window(Tumbling::of(MINUTE).grace(Duration::ZERO)).reduce(windows, |_, it| it));
        });
        assert!(refusal.contains("the reduce of latest would get older records after newer ones"), "{refusal}");
        let refusal = Topology::describe(|t| stream(t).process(TABLE, |_, _, _| Ok(())).without_outputs());
        assert!(refusal.contains("the process of table would get older records after newer ones"), "{refusal}");
    }
}

#[test]
fn a_row_precedes_a_record_of_its_millisecond_whose_topic_is_looked_up_too() {
    for mut test in drivers(|t| {
        t.stream(A).join(t.table(B, SIDES.0), |_, price| price).to(OUT);
        drop(t.stream(Topic::<String, String>::new("c")).join(t.table(A, SIDES.1), |_, _| ()));
    }) {
        assert_eq!(values(test.at(5).send(A, "k", "sale").send(B, "k", "price")), ["price"]);
    }
}

#[test]
fn a_topic_that_feeds_both_sides_of_a_lookup_keeps_its_order() {
    for mut test in drivers(|t| t.stream(A).join(t.table(A, TABLE), |new, old| old + &new).to(OUT)) {
        assert_eq!(values(test.send(A, "k", "1").send(A, "k", "2").send(A, "k", "3")), ["12", "23"]);
    }
}

#[test]
#[should_panic(expected = "in the driver's own run and in a replay")]
fn results_that_no_replay_gives_fail_the_check_of_schedules() {
    let mut test = TestDriver::new(|t| t.stream(A).join(t.table(B, TABLE), |_, price| price).to(OUT));
    assert_eq!(values(test.send(B, "k", "old").send(A, "k", "sale").send(B, "k", "new")), ["old"]);
    test.check_schedules(0..2);
}

/// Topics whose values are their event times.
const TIMED_A: Topic<String, String> = A.timestamp_by(|value: &String| value.parse().unwrap());
const TIMED_B: Topic<String, String> = B.timestamp_by(|value: &String| value.parse().unwrap());

fn timestamps(test: &mut TestDriver) -> Vec<i64> {
    test.receive(OUT).into_iter().map(|record| record.timestamp).collect()
}

#[test]
fn an_aggregate_inherits_no_timestamp_from_the_future() {
    const LAST: Store<Windowed<String>, String> = Store::new("last");
    let topologies: [fn(&Topology); 5] = [
        |t| t.stream(TIMED_A).reduce(TABLE, |_, last| last).updates().to(OUT),
        |t| t.stream(TIMED_A).repartition::<String, String>("moved").reduce(TABLE, |_, last| last).updates().to(OUT),
        |t| {
            let groups = t.table(TIMED_A, TABLE).group_by::<String, String>("groups", |key, row| (key.clone(), row));
            groups.count(Store::<String, u64>::new("counts")).updates().map_values(|it| it.to_string()).to(OUT);
        },
        |t| {
            let windows = t.stream(TIMED_A).window(Tumbling::of(HOUR)).reduce(LAST, |_, last| last);
            windows.updates().map(|window, last| (window.key, last)).to(OUT);
        },
        |t| {
            let sessions = t.stream(TIMED_A).window(Session::with_gap(HOUR)).reduce(LAST, |_, last| last);
            sessions.updates().flat_map_values(|last| last).map(|window, last| (window.key, last)).to(OUT);
        },
    ];
    for (number, topology) in topologies.into_iter().enumerate() {
        let mut test = TestDriver::new(topology);
        test.at(1_000).send(TIMED_A, "k", "600000").send(TIMED_A, "k", "1000");
        // A record that is only out of order still takes the timestamp of its key.
        test.at(5_000).send(TIMED_A, "k", "5000").restart().send(TIMED_A, "k", "4000");
        let found = timestamps(&mut test);
        assert_eq!(found[..3], [600_000, 1_000, 5_000], "topology {number}");
        assert_eq!(found[3..], [5_000], "topology {number}");
    }
}

#[test]
fn a_join_of_tables_inherits_no_timestamp_from_the_future() {
    const OTHER: Store<String, String> = Store::new("other");
    let by_key: fn(&Topology) = |t| {
        let joined = t.table(TIMED_A, TABLE).join(t.table(TIMED_B, OTHER), |row, _| row.clone());
        joined.updates().map_values(Option::unwrap_or_default).to(OUT);
    };
    let by_foreign_key: fn(&Topology) = |t| {
        let other = t.table(TIMED_B, OTHER);
        let joined = t.table(TIMED_A, TABLE).join_by(other, |key, _| Some(key.clone()), SIDES, |row, _| row.clone());
        joined.updates().map_values(Option::unwrap_or_default).to(OUT);
    };
    for topology in [by_key, by_foreign_key] {
        for (wrong, right) in [(TIMED_A, TIMED_B), (TIMED_B, TIMED_A)] {
            let mut test = TestDriver::new(topology);
            test.at(0).send(right, "k", "0").at(1_000).send(wrong, "k", "600000");
            test.at(5_000).send(right, "k", "5000");
            assert_eq!(timestamps(&mut test), [600_000, 5_000]);
            test.check_schedules(0..3);
        }
    }
}

#[test]
fn an_entry_expires_although_an_earlier_write_was_from_the_future() {
    const EXPIRING: Store<String, String> = TABLE.expire_after(MINUTE);
    let topologies: [fn(&Topology); 3] = [
        |t| drop(t.table(TIMED_A, EXPIRING)),
        |t| drop(t.stream(TIMED_A).reduce(EXPIRING, |_, last| last)),
        |t| {
            t.stream(TIMED_A)
                .process_values(EXPIRING, |context, key, value| Ok(context.put(&key, &value)?))
                .outputs()
                .to(OUT);
        },
    ];
    for topology in topologies {
        let mut test = TestDriver::new(topology);
        test.at(1_000).send(TIMED_A, "k", "600000").at(5_000).send(TIMED_A, "k", "5000");
        test.at(64_999).send(TIMED_A, "other", "64999");
        assert_eq!(test.view(EXPIRING).get(&"k".to_owned()), Ok(Some("5000".to_owned())));
        test.at(65_000).send(TIMED_A, "other", "65000");
        assert_eq!(test.view(EXPIRING).get(&"k".to_owned()), Ok(None));
    }
}
