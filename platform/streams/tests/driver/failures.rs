//! Errors name the record or window that has failed, and there is a way past it.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use kauri_streams::{
    BoxError, Codec, Error, Json, MINUTE, Record, Store, Subject, TestDriver, Topic, Topology, Tumbling, Windowed,
    Within,
};

const A: Topic<String, u64> = Topic::new("a");
const B: Topic<String, u64> = Topic::new("b");
const OUT: Topic<String, u64> = Topic::new("out");
const WINDOWS: Store<Windowed<String>, u64> = Store::new("windows");
const TABLE: Store<String, u64> = Store::new("table");

fn pairs<K>(records: Vec<Record<K, u64>>) -> Vec<(K, u64)> {
    records.into_iter().map(|record| (record.key, record.value)).collect()
}

#[test]
fn the_dead_letter_of_an_unmatched_record_is_that_record() {
    let mut test = TestDriver::new(|t| {
        let within = Within::of(MINUTE).grace(Duration::ZERO);
        let stores = (TABLE, Store::<String, u64>::new("right"));
        let paid = t.stream(A).left_join_within(t.stream(B), within, stores, |_, paid| paid.copied().ok_or("unpaid"));
        paid.or_dead_letter("unpaid").to(OUT);
    });
    test.send(A, "one", 1).send(A, "two", 2).at(70_000).send(A, "three", 3).send(B, "three", 3);
    assert_eq!(pairs(test.receive(Topic::<String, u64>::new("unpaid"))), [("one".into(), 1), ("two".into(), 2)]);
}

#[test]
fn a_window_that_fails_is_named_and_can_be_left_out_alone() {
    let run = |rule: &dyn Fn(&Topology)| {
        let mut test = TestDriver::new(|t| {
            rule(t);
            let sums = t
                .stream(A)
                .window(Tumbling::of(MINUTE).grace(Duration::ZERO))
                .reduce(WINDOWS, |sum, value| sum + value);
            sums.on_close().map(|window, sum| (window.key, 100 / sum)).to(OUT);
        })
        .schedule(0);
        test.send(A, "bad", 0).send(A, "fine", 50).at(60_000).send(A, "good", 5).at(120_000).send(A, "good", 5);
        test.run().map(|()| test)
    };
    let Err(Error::Timer { store, what, id, .. }) = run(&|_| {}) else { panic!("the division by zero passes") };
    assert_eq!((&*store, &*what), ("windows", "the window from 0 to 60000 of key \"bad\""));
    let expected = [("fine".to_owned(), 2), ("good".to_owned(), 20)];
    assert_eq!(pairs(run(&|t| t.skip(&id)).unwrap().receive(OUT)), expected);
    let mut test = run(&|t| t.or_dead_letter("failed")).unwrap();
    assert_eq!(pairs(test.receive(OUT)), expected);
    let window = Windowed { key: "bad".to_owned(), start: 0, end: 60_000 };
    assert_eq!(pairs(test.receive(Topic::<Windowed<String>, u64>::new("failed"))), [(window, 0)]);
}

#[test]
fn an_entry_that_outgrows_a_record_follows_the_rule_of_the_topology() {
    const TEXTS: Topic<String, String> = Topic::new("texts");
    let mut test = TestDriver::new(|t| {
        t.or_dead_letter("failed");
        drop(t.stream(TEXTS).reduce(Store::<String, String>::new("all"), |all, text| all + &text));
    });
    for _ in 0..3 {
        test.send(TEXTS, "k", "x".repeat(500_000));
    }
    assert_eq!((test.metrics().processed, test.metrics().dead_letters), (3, 1));
}

#[test]
fn two_branches_of_one_table_meet_in_one_change() {
    let mut test = TestDriver::new(|t| {
        let net = t.table(A, TABLE);
        let gross = net.clone().join(net.map_values(|net| net / 10), |net, tax| net + tax);
        let groups = gross.group_by::<String, u64>("all", |_, gross| ("all".to_owned(), gross));
        let sum = Store::<String, u64>::new("sum");
        groups.aggregate(sum, 0, |sum, _, it| sum + it, |sum, _, it| sum - it).updates().to(OUT);
    });
    test.send(A, "k", 100).delete(A, "k");
    assert_eq!(pairs(test.receive(OUT)), [("all".into(), 110), ("all".into(), 0)]);
}

#[test]
fn a_key_in_another_partition_stops_a_join_unless_the_partitioner_is_declared() {
    let send = |table| {
        let mut test = TestDriver::new(|t| t.stream(A).join(t.table(table, TABLE), |a, _| a).to(OUT)).partitions(2);
        test.in_partition(1 - kauri_client::partition_of_key(b"k", 2)).try_send(B, Record::new("k".into(), 1, 0))
    };
    assert!(send(B).unwrap_err().to_string().starts_with("topic b is joined by key, but"));
    assert_eq!(send(B.own_partitioner()), Ok(()));
}

#[test]
fn a_key_in_two_partitions_stops_its_store() {
    let mut test = TestDriver::new(|t| drop(t.table(B, TABLE))).partitions(2);
    let mut send = |key: u32| test.in_partition(0).try_send(B, Record::new(key.to_string(), 1, 0));
    let error = (0..40).find_map(|key| send(key).err()).unwrap().to_string();
    assert!(error.starts_with("topic b has state by key, but none of the usual partitioners"), "{error}");
}

#[test]
fn a_topic_with_its_own_partitioner_is_not_joined_with_a_repartition() {
    let joined = |t: &Topology| {
        t.stream(A).repartition::<String, u64>("a").join(t.table(B.own_partitioner(), TABLE), |a, _| a).to(OUT);
    };
    assert!(Topology::describe(joined).contains("b has its own partitioner, and would miss its matches"));
}

#[test]
fn a_change_of_a_table_that_fails_in_its_group_is_no_dead_letter() {
    let mut test = TestDriver::new(|t| {
        t.or_dead_letter("dead");
        let groups = t.table(B, TABLE).group_by::<u8, u64>("all", |_, value| (0, value));
        drop(groups.aggregate(
            Store::<u8, u64>::new("sum"),
            0,
            |sum, _, it| sum + 100 / it,
            |sum, _, it| sum - 100 / it,
        ));
    });
    assert!(matches!(test.try_send(B, Record::new("k".into(), 0, 0)), Err(Error::Record { .. })));
}

#[test]
fn json_keeps_floats_exactly_and_refuses_those_that_it_lacks() {
    const FLOATS: Topic<u64, f64> = Topic::new("floats");
    const STORED: Store<u64, Json<Vec<Option<f64>>>> = Store::new("stored");
    let mut test = TestDriver::new(|t| drop(t.stream(FLOATS).map_values(|it| vec![Some(it)]).table(STORED)));
    for (key, value) in (1..=1000).map(|key| (key, key as f64 / 7.0 * 1.1)) {
        assert_eq!(test.send(FLOATS, key, value).view(STORED).get(&key), Ok(Some(vec![Some(value)])));
    }
    let error = test.try_send(FLOATS, Record::new(1, f64::NAN, 0)).unwrap_err();
    assert!(error.to_string().contains("JSON has no number NaN"), "{error}");
}

/// The first byte of a value, once its registry is up.
struct FirstByte(&'static AtomicBool);

impl Codec for FirstByte {
    type Item = u64;

    fn encode(&self, _: Subject<'_>, _: &u64, _: &mut Vec<u8>) -> Result<(), BoxError> {
        Err("it only reads".into())
    }

    fn decode(&self, subject: Subject<'_>, bytes: &[u8]) -> Result<u64, BoxError> {
        let down = || Error::Retry(format!("no schema for {} yet", subject.topic));
        if self.0.load(Ordering::Relaxed) { Ok(bytes[0].into()) } else { Err(down().into()) }
    }
}

#[test]
fn a_codec_that_waits_skips_nothing_and_one_that_panics_has_met_a_malformed_record() {
    static IS_UP: AtomicBool = AtomicBool::new(false);
    let topic = Topic::<String, FirstByte>::new("a").or_skip();
    assert!(Topology::describe(|t| t.stream(topic).to(OUT)).contains("the codec FirstByte for a has no value"));
    for topic in [topic, topic.timestamp_by(|_| 0)] {
        IS_UP.store(false, Ordering::Relaxed);
        let mut test = TestDriver::new(|t| t.stream(topic.values(FirstByte(&IS_UP))).to(OUT));
        test.send(Topic::<String, String>::new("a"), "k", "").send(Topic::<String, String>::new("a"), "k", "A");
        assert_eq!((test.receive(OUT), test.metrics().retrying), (vec![], Some("no schema for a yet".into())));
        IS_UP.store(true, Ordering::Relaxed);
        assert_eq!((pairs(test.receive(OUT)), test.metrics().skipped), (vec![("k".into(), 65)], 1));
    }
}

#[test]
fn process_has_several_stores_and_knows_its_record() {
    const OFFSETS: Store<(String, bool), i64> = Store::new("offsets");
    let mut test = TestDriver::new(|t| {
        let noted = t.stream(A).process(TABLE, |context, key, _| {
            let offset = context.origin().ok_or("a record has an origin")?.offset;
            Ok(context.store(OFFSETS)?.put(&(key, true), &offset)?)
        });
        noted.with_store(OFFSETS).without_outputs();
        t.stream(A).with_metadata().map_values(|(_, metadata)| metadata.timestamp as u64).to(OUT);
    });
    test.send(A, "k", 0).at(9).send(A, "k", 0);
    assert_eq!(test.view(OFFSETS).get(&("k".into(), true)), Ok(Some(1)));
    assert_eq!(pairs(test.receive(OUT)), [("k".into(), 0), ("k".into(), 9)]);
}

#[test]
fn a_key_in_another_spelling_of_json_stops_a_join_unless_it_is_repartitioned() {
    type Key = Json<(u64, u64)>;
    const PRICES: Topic<Key, u64> = Topic::new("b");
    let matches = |is_repartitioned: bool| {
        let mut test = TestDriver::new(|t| {
            let prices =
                if is_repartitioned { t.stream(PRICES).repartition::<Key, u64>("b") } else { t.stream(PRICES) };
            let sales = t.stream(A).rekey(|_, item| (1, *item)).repartition::<Key, u64>("a");
            let sales = sales.left_join(prices.table(Store::<Key, u64>::new("prices")), |_, it| it.unwrap_or(0));
            sales.rekey(|_, _| String::new()).to(OUT);
        })
        .partitions(4);
        for item in 0..20 {
            test.try_send(B, Record::new(format!("[1, {item}]"), 1, 0))?;
            test.send(A, "shop", item);
        }
        Ok::<u64, Error>(test.receive(OUT).iter().map(|record| record.value).sum())
    };
    assert!(matches(false).unwrap_err().to_string().starts_with("topic b is joined by key, but"));
    assert_eq!(matches(true), Ok(20));
}

#[test]
fn a_key_in_another_spelling_of_json_stops_any_store_also_within_another_codec() {
    fn stops<K: Codec>(key: fn(String) -> K::Item, topology: fn(&Topology)) {
        for space in ["", " "] {
            let mut test = TestDriver::new(topology).partitions(4);
            let record = |number| Record::new(key(format!("{space}{number}")), 1, 0);
            let sent = (0..20).try_for_each(|number| test.try_send(Topic::<K, u64>::new("a"), record(number)));
            assert_eq!(sent.is_err_and(|error| error.to_string().contains("spell JSON keys")), space == " ");
        }
    }
    stops::<String>(
        |key| key,
        |t| {
            let keys = t.stream(Topic::<Option<Json<u64>>, u64>::new("a")).skip_null_keys();
            drop(keys.count(Store::<u64, u64>::new("counts")));
        },
    );
    stops::<(u8, String)>(
        |key| (0, key),
        |t| drop(t.stream(Topic::<(u8, Json<u64>), u64>::new("a")).count(Store::<(u8, u64), u64>::new("counts"))),
    );
}

/// A codec that cannot read what it has written, as after a change of its type.
struct Forgetful;

impl Codec for Forgetful {
    type Item = u8;

    fn standard() -> Option<Self> {
        Some(Self)
    }

    fn encode(&self, _: Subject<'_>, _: &u8, _: &mut Vec<u8>) -> Result<(), BoxError> {
        Ok(())
    }

    fn decode(&self, _: Subject<'_>, _: &[u8]) -> Result<u8, BoxError> {
        Err("a field is missing".into())
    }
}

#[test]
fn unreadable_state_is_no_fault_of_a_record_whatever_a_function_makes_of_it() {
    const NUMBERS: Topic<u8, u8> = Topic::new("numbers");
    const STATE: Store<u8, Forgetful> = Store::new("state");
    let topologies: [fn(&Topology); 3] = [
        |t| drop(t.stream(NUMBERS).reduce(STATE, u8::max)),
        |t| drop(t.stream(NUMBERS).filter(|_, number| *number > 1).repartition::<u8, Forgetful>("moved")),
        |t| {
            let sums = t.stream(NUMBERS).process(STATE, |context, key, number| {
                let sum = context.get(&key).ok().flatten().unwrap_or(0);
                Ok(context.put(&key, &(sum + number))?)
            });
            sums.without_outputs();
        },
    ];
    for topology in topologies {
        let mut test = TestDriver::new(|t| {
            t.or_dead_letter("letters");
            topology(t);
        });
        let error = test.send(NUMBERS, 0, 1).try_send(NUMBERS, Record::new(0, 2, 0)).unwrap_err();
        assert!(matches!(&error, Error::Upgrade(text) if text.contains("a field is missing")), "{error}");
        assert_eq!(test.metrics().dead_letters, 0);
    }
}

#[test]
fn json_that_is_too_deep_to_be_read_is_not_stored() {
    const DEPTHS: Topic<u64, u64> = Topic::new("depths");
    const STORED: Store<u64, Json<serde_json::Value>> = Store::new("stored");
    let nested = |depth: u64| (0..depth).fold(serde_json::json!("\"[{"), |inner, _| serde_json::json!(["]", inner]));
    let mut test = TestDriver::new(|t| drop(t.stream(DEPTHS).map_values(nested).table(STORED)));
    assert_eq!(test.send(DEPTHS, 1, 127).view(STORED).get(&1), Ok(Some(nested(127))));
    let error = test.try_send(DEPTHS, Record::new(1, 128, 0)).unwrap_err();
    assert!(error.to_string().contains("more than 127 levels"), "{error}");
}
