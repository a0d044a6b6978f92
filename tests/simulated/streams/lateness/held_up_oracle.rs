//! Judges a run with held-up records.
//!
//! The guarantee is decided for each record, from the stored input and the true times. So a record outside it excuses
//! only the results that depend on that record.

use std::collections::{BTreeMap, BTreeSet};

use kauri_sim_services::Run;
use kauri_streams::{Json, Record, SECOND, Topic};

use super::{
    Faults, GRACE, Numbers, TIME_SLACK, Verdict, decoded,
    held_up::{
        BY_GROUP, BY_KEY, History, JOIN_DIFFERENCE, Joined, ORDERS, PAID, PAYMENTS, PRICED, PRICES, Situation,
        Timeline, Traffic,
    },
    millis,
};
use crate::group;

/// How far a timestamp can move time past the application's clock.
const AHEAD_MAX: i64 = millis(SECOND);
/// A silence that is too short to make a partition quiet, with room for the delay of a fetch.
const SHORT_SILENCE: i64 = 750;
/// The wait for an update or a lookup: for a fast clock, a quiet partition, and the commits of a repartition.
const WAIT_MAX: i64 = millis(SECOND) * 5;
/// The writes that a slow world adds to that wait.
const WRITES_PER_WAIT: i64 = 20;

/// An input record in its topic.
#[derive(Debug)]
struct Stored {
    topic: &'static str,
    partition: i32,
    offset: i64,
    key: String,
    number: u64,
    timestamp: i64,
    timeline: Timeline,
}

impl Stored {
    /// The latest time at which it can have reached its partition.
    fn arrival(&self) -> i64 {
        self.timeline.acknowledged.unwrap_or(i64::MAX)
    }

    fn precedes(&self, other: &Self) -> bool {
        self.topic == other.topic && self.partition == other.partition && self.offset < other.offset
    }
}

struct Oracle<'a> {
    run: &'a Run,
    situation: Situation,
    history: &'a History,
    /// By topic, partition and offset.
    input: Vec<Stored>,
}

pub(super) fn judge(run: &Run, situation: Situation, history: &History) -> Verdict {
    ensure!(history.is_input_complete, "the producers have not finished");
    let mut input = Vec::new();
    for topic in [ORDERS, PAYMENTS, PRICES] {
        for record in run.records(topic.name()) {
            let Record { key, value: number, timestamp, .. } = topic.decode(record).unwrap();
            input.push(Stored {
                topic: topic.name(),
                partition: record.partition,
                offset: record.offset,
                key,
                number,
                timestamp,
                timeline: history.timelines[number as usize],
            });
        }
    }
    let oracle = Oracle { run, situation, history, input };
    let streams = oracle.records(ORDERS).chain(oracle.records(PAYMENTS));
    let may_be_late = streams.filter(|record| oracle.may_be_late(record)).map(|record| record.number).collect();
    println!("{} input records; outside the guarantee: {may_be_late:?}", oracle.input.len());
    oracle.judge_windows(&may_be_late)?;
    oracle.judge_join(&may_be_late)?;
    oracle.judge_lookup()?;
    oracle.judge_late_count(&may_be_late)?;
    oracle.judge_waits()
}

impl Oracle<'_> {
    fn records(&self, topic: Numbers) -> impl Iterator<Item = &Stored> {
        self.input.iter().filter(move |record| record.topic == topic.name())
    }

    /// Only then are the metrics complete, and records are read when they arrive.
    fn is_calm(&self) -> bool {
        self.situation.faults == Faults::None
    }

    /// The event time that the application must reach.
    fn final_time(&self) -> i64 {
        self.records(ORDERS).map(|order| order.timestamp.min(order.timeline.sent)).max().unwrap_or(0)
    }

    /// Whether its partition cannot have been quiet before this record.
    fn follows_no_silence(&self, record: &Stored) -> bool {
        let mut since = self.history.started.unwrap_or(0);
        for next in self.input.iter().filter(|other| other.precedes(record)).chain([record]) {
            if next.arrival() > since + SHORT_SILENCE {
                return false;
            }
            since = since.max(next.timeline.sent);
        }
        self.is_calm()
    }

    /// Whether records that were sent before this one arrived can have moved time past its grace.
    fn may_be_late(&self, record: &Stored) -> bool {
        let is_busy = self.follows_no_silence(record);
        let moves_time =
            |other: &&Stored| if is_busy { other.precedes(record) } else { other.timeline.sent < record.arrival() };
        let newest = self.input.iter().filter(moves_time).map(|other| other.timestamp).max().unwrap_or(0);
        let cap = record.timeline.processed.map_or(i64::MAX, |clock| clock + AHEAD_MAX);
        newest.min(cap) + TIME_SLACK > record.timestamp + GRACE
    }

    /// Whether the record may be processed at another time than its timestamp.
    fn may_straggle(&self, record: &Stored) -> bool {
        let mut newer = self.input.iter().filter(|other| other.timestamp + TIME_SLACK > record.timestamp);
        record.timestamp > record.timeline.sent + AHEAD_MAX
            || newer.any(|other| other.precedes(record) || other.timeline.sent + SHORT_SILENCE < record.arrival())
    }

    fn counted_late(&self) -> usize {
        self.history.metrics.iter().map(|metrics| metrics.late as usize).sum()
    }

    fn late_in_windows(&self) -> usize {
        self.run.records(BY_KEY.late.name()).len() + self.run.records(BY_GROUP.late.name()).len()
    }

    fn may_have_counted_join_drop(&self) -> bool {
        !self.is_calm() || self.counted_late() > self.late_in_windows()
    }

    fn may_have_counted_straggler(&self) -> bool {
        !self.is_calm() || self.history.metrics.iter().any(|metrics| metrics.stragglers > 0)
    }

    /// What each order was joined with.
    fn results(&self, topic: Topic<String, Json<Joined>>) -> BTreeMap<u64, Vec<Option<u64>>> {
        let mut results = BTreeMap::<_, Vec<_>>::new();
        for record in decoded(self.run, topic) {
            results.entry(record.value.order).or_default().push(record.value.other);
        }
        results
    }

    fn judge_windows(&self, may_be_late: &BTreeSet<u64>) -> Verdict {
        let mut orders = decoded(self.run, ORDERS);
        BY_KEY.judge(self.run, &orders, may_be_late, self.final_time())?;
        for order in &mut orders {
            order.key = group(order.value);
        }
        BY_GROUP.judge(self.run, &orders, may_be_late, self.final_time())
    }

    fn judge_join(&self, may_be_late: &BTreeSet<u64>) -> Verdict {
        let difference = millis(JOIN_DIFFERENCE);
        let mut results = self.results(PAID);
        for order in self.records(ORDERS) {
            let all = results.remove(&order.number).unwrap_or_default();
            let found = BTreeSet::from_iter(all.iter().copied());
            let payments = self.records(PAYMENTS).filter(|payment| payment.key == order.key);
            let payments = payments.filter(|payment| (payment.timestamp - order.timestamp).abs() <= difference);
            let mut expected = BTreeSet::from_iter(payments.map(|payment| Some(payment.number)));
            let is_due = order.timestamp + difference + GRACE + TIME_SLACK <= self.final_time();
            if expected.is_empty() && (is_due || !found.is_empty()) {
                expected.insert(None);
            }
            let wrong = format!("paid: found {all:?}, expected {expected:?} for {order:?}");
            ensure!(found.len() == all.len(), "{wrong}");
            if found == expected {
                continue;
            }
            let is_excused = |payment: &Option<u64>| {
                may_be_late.contains(&order.number) || payment.is_some_and(|number| may_be_late.contains(&number))
            };
            ensure!(expected.difference(&found).all(is_excused), "{wrong}");
            // An order may be called unpaid if none of its payments had to be found.
            let may_be_unpaid = expected.iter().all(is_excused);
            ensure!(found.difference(&expected).all(|extra| extra.is_none() && may_be_unpaid), "{wrong}");
            let is_dropped = is_due && found.is_empty();
            let is_told = self.may_have_counted_join_drop() || (!is_dropped && self.may_have_counted_straggler());
            ensure!(is_told, "{wrong}, and no metric tells so");
        }
        ensure!(results.is_empty(), "paid: results without an order: {results:?}");
        Ok(())
    }

    fn judge_lookup(&self) -> Verdict {
        let mut results = self.results(PRICED);
        for order in self.records(ORDERS) {
            let found = results.remove(&order.number).unwrap_or_default();
            let rows = || self.records(PRICES).filter(|row| row.key == order.key);
            let newest = rows().filter(|row| row.timestamp <= order.timestamp).max_by_key(|row| row.timestamp);
            let expected = newest.map(|row| row.number);
            if found == [expected] {
                continue;
            }
            let wrong = format!("priced: found {found:?}, expected {expected:?} for {order:?}");
            ensure!(found.len() == 1, "{wrong}");
            let used = rows().find(|row| Some(row.number) == found[0]);
            let mut involved = [Some(order), newest, used].into_iter().flatten();
            ensure!(involved.any(|record| self.may_straggle(record)), "{wrong}");
            ensure!(self.may_have_counted_straggler(), "{wrong}, and no straggler is counted");
        }
        ensure!(results.is_empty(), "priced: results without an order: {results:?}");
        Ok(())
    }

    fn judge_late_count(&self, may_be_late: &BTreeSet<u64>) -> Verdict {
        let counted = self.counted_late();
        let least = if self.is_calm() { self.late_in_windows() } else { 0 };
        // The join has no topic of late records.
        let most = self.late_in_windows() + may_be_late.len();
        ensure!((least..=most).contains(&counted), "{counted} records are counted as late, expected {least} to {most}");
        Ok(())
    }

    fn judge_waits(&self) -> Verdict {
        // A stream that is busy with old records holds time back by design.
        if !self.is_calm() || matches!(self.situation.traffic, Traffic::StreamBehind | Traffic::HeldUp(_)) {
            return Ok(());
        }
        let mut writes = Vec::from_iter(self.input.iter().map(|record| record.arrival() - record.timeline.sent));
        writes.sort_unstable();
        let limit = WAIT_MAX + WRITES_PER_WAIT * writes[writes.len() / 2];
        for order in self.records(ORDERS) {
            let wait = order.timeline.processed.unwrap_or(i64::MAX) - order.arrival().max(self.history.rebalanced);
            ensure!(wait <= limit, "an update or a lookup has waited {wait} ms, more than {limit}, for {order:?}");
        }
        Ok(())
    }
}
