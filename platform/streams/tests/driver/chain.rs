//! A topic that one part of a topology writes and another reads, as a second application would, on a backlog of hours.

use std::{collections::BTreeMap, time::Duration};

use kauri_streams::{
    HOUR, MINUTE, Record, Rekeyed, SECOND, Store, Stream, TestDriver, Topic, Topology, Tumbling, Windowed,
};

const CLICKS: Topic<u8, u8> = Topic::new("clicks");
const MORE_CLICKS: Topic<u8, u8> = Topic::new("more-clicks");
const PAGES: Topic<u8, u64> = Topic::new("pages");
const SUMS: Topic<Windowed<u8>, u64> = Topic::new("sums");
const CLICK_COUNT: i64 = 240;
/// Between two clicks, in milliseconds.
const PAUSE: i64 = 45_000;

fn by_page(clicks: Stream<u8, u8>) -> Stream<u8, u64, Rekeyed> {
    clicks.map(|_, page| (page, 1))
}

/// Sums the pages by the hour, under many schedules. Some users click only at first.
fn check(inputs: &[Topic<u8, u8>], first: fn(&Topology)) {
    // In the schedule 54, a writer stalls between its last record and its last window.
    let schedules = if std::env::var_os("TEST_EXHAUSTIVE").is_some() { 0..200 } else { 50..56 };
    for seed in schedules {
        let mut test = TestDriver::new(|t| {
            first(t);
            let hours = t.stream(PAGES).window(Tumbling::of(HOUR));
            hours.reduce(Store::<Windowed<u8>, u64>::new("sums"), |sum, count| sum + count).updates().to(SUMS);
        })
        .partitions(3)
        .schedule(seed);
        let mut expected = BTreeMap::<_, u64>::new();
        for (number, input) in (0..CLICK_COUNT).zip(inputs.iter().cycle()) {
            let user = (number % if number < CLICK_COUNT / 2 { 7 } else { 1 }) as u8;
            let page = if seed % 2 == 0 { (number % 5) as u8 } else { user };
            test.at(number * PAUSE).send(*input, user, page);
            *expected.entry((page, number * PAUSE / 3_600_000)).or_default() += 1;
        }
        // It closes the windows of a first part.
        test.at(2 * CLICK_COUNT * PAUSE).send(CLICKS, 0, u8::MAX);
        let sums = test.receive(SUMS).into_iter().filter(|it| it.key.key != u8::MAX);
        let sums = BTreeMap::from_iter(sums.map(|it| ((it.key.key, it.key.start / 3_600_000), it.value)));
        assert_eq!(sums, expected, "wrong sums under the schedule {seed}");
        assert_eq!(test.metrics().stragglers, 0, "wrong order under the schedule {seed}");
    }
}

#[test]
fn a_chain_is_right_behind_a_changed_key() {
    check(&[CLICKS], |t| by_page(t.stream(CLICKS)).to(PAGES));
}

#[test]
fn a_chain_is_right_behind_a_repartition_without_state() {
    check(&[CLICKS], |t| by_page(t.stream(CLICKS)).repartition::<u8, u64>("moved").to(PAGES));
}

#[test]
fn a_chain_is_right_behind_a_merge_and_behind_two_subtopologies() {
    check(&[CLICKS, MORE_CLICKS], |t| by_page(t.stream(CLICKS).merge(t.stream(MORE_CLICKS))).to(PAGES));
    check(&[CLICKS, MORE_CLICKS], |t| {
        by_page(t.stream(CLICKS)).to(PAGES);
        by_page(t.stream(MORE_CLICKS)).to(PAGES);
    });
}

#[test]
fn a_chain_is_right_behind_final_results() {
    check(&[CLICKS], |t| {
        let pages =
            t.stream(CLICKS).window(Tumbling::of(SECOND)).reduce(Store::<Windowed<u8>, u8>::new("last"), u8::max);
        pages.on_close().map(|_, page| (page, 1)).to(PAGES);
    });
}

#[test]
fn a_cycle_does_not_wait_for_itself() {
    let mut test = TestDriver::new(|t| {
        drop(t.stream(CLICKS).window(Tumbling::of(MINUTE)).count(Store::<Windowed<u8>, u64>::new("counts")));
        t.stream(CLICKS).filter(|_, left| *left > 0).map(|_, left| (left, left - 1)).to(CLICKS);
    })
    .partitions(3)
    .schedule(0);
    assert_eq!(test.at(1_000).send(CLICKS, 0, 9).receive(CLICKS).len(), 9);
}

#[test]
fn a_table_keeps_the_order_of_the_log_and_no_result_inherits_a_writer() {
    let mut test = TestDriver::new(|t| {
        let rows = t.table(CLICKS, Store::<u8, u8>::new("rows").expire_after(HOUR));
        rows.updates().flat_map_values(|row| row).to(MORE_CLICKS);
    })
    .schedule(0);
    let rows = [Record::new(0, 0, 9), Record::new(0, 1, 5)];
    for row in rows.clone() {
        let headers = vec![("__writer".to_owned(), Some(format!("first/clicks/{}/2", row.value).into()))];
        test.try_send(CLICKS, Record { headers, ..row }).unwrap();
    }
    assert_eq!(test.receive(MORE_CLICKS), rows);
}

#[test]
fn a_sort_without_a_grace_gives_a_table_the_rows_of_a_backlog_in_time() {
    for seed in 0..3 {
        let mut test = TestDriver::new(|t| {
            by_page(t.stream(CLICKS)).to(PAGES);
            let rows = t.stream(PAGES).sort_by_time(Store::<u8, u64>::new("sorted-rows"), Duration::ZERO);
            let events = t.stream(MORE_CLICKS).sort_by_time(Store::<u8, u8>::new("sorted-events"), Duration::ZERO);
            drop(events.join(rows.table(Store::<u8, u64>::new("rows")), |_, row| row));
        })
        .partitions(3)
        .schedule(seed);
        // The reader learns of the writer.
        test.send(CLICKS, 0, 0).run().unwrap();
        for page in 1..100 {
            test.at(i64::from(page) * PAUSE).send(CLICKS, page % 7, page).send(MORE_CLICKS, page, 0);
        }
        test.run().unwrap();
        let metrics = test.metrics();
        assert_eq!((metrics.processed, metrics.unmatched, metrics.stragglers), (299, 0, 0));
    }
}
