//! Runs a topology without a broker or a runtime.
//!
//! Invariant: it runs the same tasks as a worker does. Without a schedule, it knows after each call that no record is
//! on its way, so nothing waits for a watermark.

mod cluster;
#[cfg(test)]
mod live;
mod schedule;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use kauri_client::{Bytes, Str};

use self::{
    cluster::{Cluster, Partition, Run},
    schedule::Schedule,
};
use crate::{
    Codec, Error, Metrics, Record, Result, Store, Topic, Topology, View,
    record::{Raw, TIME_MAX, milliseconds},
    store::{KeyRange, StorePartition},
    task::Now,
    topology::StoreKind,
};

/// The year 2100. Without [`TestDriver::at`], a later event time is taken for a wrong one.
const TIMESTAMP_MAX: i64 = 4_102_444_800_000;

/// Tests a topology: each record is processed completely before `send` returns.
///
/// ```
/// use kauri_streams::{Store, TestDriver, Topic};
///
/// const DEPOSITS: Topic<String, u64> = Topic::new("deposits");
/// const BALANCES: Store<String, u64> = Store::new("balances");
///
/// let mut test = TestDriver::new(|t| drop(t.stream(DEPOSITS).reduce(BALANCES, |sum, amount| sum + amount)));
/// test.send(DEPOSITS, "ann", 5).send(DEPOSITS, "ann", 7);
/// assert_eq!(test.view(BALANCES).get(&"ann".to_owned()), Ok(Some(12)));
/// ```
///
/// Topics have one partition, unless [`TestDriver::partitions`] gives them more. Timestamps and the wall clock begin
/// at 0. To test under backlogs, slow tasks and crashes, see [`TestDriver::check_schedules`].
///
/// # Panics
/// Where an application would stop, with its error. Use [`TestDriver::try_send`] to test that.
pub struct TestDriver {
    cluster: Cluster,
    schedule: Option<Schedule>,
    /// All records that were sent, for replays.
    sent: Vec<Sent>,
    /// How many records of each output topic were received.
    received: BTreeMap<&'static str, usize>,
    timestamp: Option<i64>,
    partition: Option<i32>,
    /// How far the wall clock has moved since the last record, in milliseconds.
    silence: i64,
}

struct Sent {
    partition: Partition,
    record: Raw,
}

/// A key or value for [`TestDriver::send`]: the item itself, or `&str` for text.
pub trait IntoItem<T> {
    /// Converts a test's literal to the codec's item, such as `&str` to `String`.
    fn into_item(self) -> T;
}

impl<T> IntoItem<T> for T {
    fn into_item(self) -> T {
        self
    }
}

impl IntoItem<String> for &str {
    fn into_item(self) -> String {
        self.to_owned()
    }
}

impl IntoItem<Option<String>> for &str {
    fn into_item(self) -> Option<String> {
        Some(self.to_owned())
    }
}

impl TestDriver {
    /// Builds the topology with empty stores in memory, and both clocks at 0. Panics if the topology is invalid.
    #[track_caller]
    pub fn new(topology: impl FnOnce(&Topology)) -> Self {
        let graph = Arc::new(or_panic(Topology::build("test", topology)));
        let cluster = Cluster::new(&graph, 1, Now { patience: 1, room: usize::MAX, ..Now::default() });
        Self {
            cluster,
            schedule: None,
            sent: Vec::new(),
            received: BTreeMap::new(),
            timestamp: None,
            partition: None,
            silence: 0,
        }
    }

    /// Gives every topic this many partitions. Call it before the first record.
    #[must_use]
    #[track_caller]
    pub fn partitions(self, count: i32) -> Self {
        assert!(count > 0 && self.sent.is_empty(), "give at least one partition, before the first record");
        Self { cluster: Cluster::new(&self.cluster.graph, count, self.cluster.now), ..self }
    }

    /// Lets `send` only write records. [`TestDriver::run`] and [`TestDriver::receive`] then process them as a cluster
    /// might: live or as a backlog, with tasks that are slow or crash. The seed chooses all that.
    #[must_use]
    pub fn schedule(self, seed: u64) -> Self {
        Self { schedule: Some(Schedule::new(seed)), ..self }
    }

    /// As [`App::idle_after`](crate::App::idle_after); see [`TestDriver::advance_wall_clock`].
    #[must_use]
    pub fn idle_after(mut self, silence: Duration) -> Self {
        self.cluster.now.idle_after = Some(milliseconds(silence));
        self
    }

    /// Sets the Kafka timestamp of the records that are sent from now on, in milliseconds since 1970. Before the first
    /// call it is 0, or the time that [`Topic::timestamp_by`] finds.
    pub fn at(&mut self, timestamp: i64) -> &mut Self {
        self.timestamp = Some(timestamp);
        self
    }

    /// Sends the records from now on to this partition, or with `None` to that of their key.
    pub fn in_partition(&mut self, partition: impl Into<Option<i32>>) -> &mut Self {
        self.partition = partition.into();
        self
    }

    /// Processes a record.
    #[track_caller]
    pub fn send<K: Codec, V: Codec>(
        &mut self,
        topic: Topic<K, V>,
        key: impl IntoItem<K::Item>,
        value: impl IntoItem<V::Item>,
    ) -> &mut Self {
        let value = value.into_item();
        let own = || topic.format("").timestamp_by.map(|of| of(&value)).filter(|it| (0..TIMESTAMP_MAX).contains(it));
        let timestamp = self.timestamp.or_else(own).unwrap_or(0);
        or_panic(self.try_send(topic, Record::new(key.into_item(), value, timestamp)));
        self
    }

    /// Processes a record with a null value, which deletes its key from a table.
    #[track_caller]
    pub fn delete<K: Codec, V: Codec>(&mut self, topic: Topic<K, V>, key: impl IntoItem<K::Item>) -> &mut Self {
        self.send(topic.with_raw_values(), key, None)
    }

    /// Processes a record with its own timestamp and headers. For a malformed one, name the topic with other codecs.
    ///
    /// # Errors
    /// The error that would stop an application. The driver goes on with the next record.
    pub fn try_send<K: Codec, V: Codec>(&mut self, topic: Topic<K, V>, record: Record<K::Item, V::Item>) -> Result<()> {
        let name = Str::from(topic.name());
        let record = topic.format(topic.name()).encode(record)?;
        let partition = self.partition.unwrap_or_else(|| self.cluster.partition_of(record.key.as_ref()));
        if !self.cluster.graph.sources().any(|input| input.topic == name) {
            return Err(Error::Config(format!("the topology does not read the topic {name}")));
        } else if !(0..self.cluster.partitions).contains(&partition) {
            return Err(Error::Config(format!("the topic {name} has no partition {partition}")));
        }
        self.append((name, partition), record);
        if self.schedule.is_some() { Ok(()) } else { self.run() }
    }

    /// Processes all records that were sent. Only a driver with a [schedule](TestDriver::schedule) needs this, before
    /// its views and metrics are read. Records that are sent afterwards find their partitions quiet.
    ///
    /// # Errors
    /// The first error that would stop an application.
    pub fn run(&mut self) -> Result<()> {
        if let Some(schedule) = &mut self.schedule {
            return schedule.run(&mut self.cluster);
        }
        let idles = self.cluster.now.idle_after.is_some_and(|idle_after| self.silence >= idle_after);
        let tasks = self.cluster.start();
        let silence = if idles { self.silence } else { 0 };
        let mut result = Ok(());
        let mut has_worked = true;
        while has_worked {
            has_worked = false;
            for task in 0..tasks {
                while let Err(error) = self.cluster.run(task, Run::ToEnd { silence }) {
                    if !self.cluster.task(task).skip_failed() {
                        return Err(error);
                    }
                    // The driver goes on with the next record, and returns the first error.
                    result = result.and(Err(error));
                }
                has_worked |= self.cluster.commit(task)?;
                // The tasks after this one would take its outputs for complete.
                if self.cluster.task(task).retrying().is_some() {
                    return result;
                }
            }
        }
        result
    }

    /// The records that were written to a topic since the last call.
    #[track_caller]
    pub fn receive<K: Codec, V: Codec>(&mut self, topic: Topic<K, V>) -> Vec<Record<K::Item, V::Item>> {
        or_panic(self.run());
        let Some(written) = self.cluster.outputs.get(topic.name()) else {
            panic!("the topology does not write the topic {}", topic.name());
        };
        let format = topic.format(topic.name());
        let mut records = Vec::new();
        let received = self.received.insert(topic.name(), written.len()).unwrap_or(0);
        for raw in &written[received..] {
            let value = or_panic(format.decode_value(raw.value.as_deref()));
            records.push(or_panic(format.with_key(raw, value, raw.timestamp)));
        }
        records
    }

    /// Replays all records that were sent so far, once under the [schedule](TestDriver::schedule) of each seed. It
    /// panics unless all replays end with the same stores, and with the same records for each key of each output topic.
    /// The driver's own run must have those results too, unless its wall clock has moved or it has yet to run.
    ///
    /// That fails for functions that are not deterministic, and for a topic that the topology writes and reads back.
    ///
    /// ```
    /// use kauri_streams::{MINUTE, Store, TestDriver, Topic, Tumbling, Windowed};
    ///
    /// const CLICKS: Topic<String, String> = Topic::new("clicks");
    ///
    /// let mut test = TestDriver::new(|t| {
    ///     let by_page = t.stream(CLICKS).map(|user, page| (page, user)).repartition::<String, String>("pages");
    ///     let counts = by_page.window(Tumbling::of(MINUTE)).count(Store::<Windowed<String>, u64>::new("counts"));
    ///     counts.on_close().to(Topic::<Windowed<String>, u64>::new("page-views"));
    /// })
    /// .partitions(4);
    /// for second in 0..300 {
    ///     test.at(second * 1000).send(CLICKS, format!("user-{}", second % 17), "/home");
    /// }
    /// test.check_schedules(0..10);
    /// ```
    #[track_caller]
    pub fn check_schedules(&self, seeds: impl IntoIterator<Item = u64>) {
        let mut seeds = seeds.into_iter();
        let first_seed = seeds.next().expect("give at least one seed");
        let replay = |seed| self.replay(seed).map_err(|error| format!("under the schedule of seed {seed}: {error}"));
        let first = or_panic(replay(first_seed));
        let expected = or_panic(first.results(|_| true));
        for seed in seeds {
            let results = or_panic(or_panic(replay(seed)).results(|_| true));
            if let Some(difference) = difference(&expected, &results) {
                panic!("the results depend on the schedule: with the seeds {first_seed} and {seed}, {difference}");
            }
        }
        // Internal stores number their records, which no result shows.
        let own = or_panic(self.results(StoreKind::has_own_keys));
        let replayed = or_panic(first.results(StoreKind::has_own_keys));
        let is_comparable = self.cluster.now.wall == 0 && self.schedule.as_ref().is_none_or(Schedule::has_run);
        if let Some(difference) = difference(&own, &replayed).filter(|_| is_comparable) {
            panic!(
                "the results depend on the schedule: in the driver's own run and in a replay, {difference}. A replay \
                 orders records by time, so send them with rising timestamps, or use TestDriver::schedule"
            );
        }
    }

    /// Lets time pass without records, which fires timers of the wall clock.
    #[track_caller]
    pub fn advance_wall_clock(&mut self, duration: Duration) -> &mut Self {
        // A timer of the wall clock begins when its task does.
        or_panic(self.run());
        for clock in [&mut self.cluster.now.wall, &mut self.cluster.now.steady, &mut self.silence] {
            *clock = (*clock + milliseconds(duration)).min(TIME_MAX);
        }
        or_panic(self.run());
        self
    }

    /// Starts all tasks anew from what they have committed, as after a crash.
    #[track_caller]
    pub fn restart(&mut self) -> &mut Self {
        or_panic(self.run());
        for task in 0..self.cluster.start() {
            self.cluster.crash(task);
        }
        or_panic(self.run());
        self
    }

    /// Reads a store, as [`Running::view`](crate::Running::view) does in production.
    pub fn view<K: Codec, V: Codec>(&self, store: Store<K, V>) -> View<K, V> {
        View::new(&self.cluster.local, &self.cluster.graph, |_| self.cluster.partitions, store)
    }

    /// The counts of records, and why a task waits. The other numbers are zero.
    pub fn metrics(&self) -> Metrics {
        self.cluster.metrics()
    }

    fn append(&mut self, partition: Partition, record: Raw) {
        if self.schedule.is_none() {
            // No table has records at the start.
            self.cluster.start();
        }
        let offset = self.cluster.append(&partition, &record).expect("the topology reads the topic");
        match &mut self.schedule {
            Some(schedule) => schedule.hide(partition.clone(), offset),
            None => self.cluster.reveal(&partition, offset),
        }
        self.sent.push(Sent { partition, record });
        self.silence = 0;
    }

    fn replay(&self, seed: u64) -> Result<Self> {
        let Cluster { graph, partitions, .. } = &self.cluster;
        let cluster = Cluster::new(graph, *partitions, Now { patience: 1, ..Now::default() });
        let mut replay =
            Self { cluster, schedule: Some(Schedule::new(seed)), sent: Vec::new(), received: BTreeMap::new(), ..*self };
        for Sent { partition, record } in &self.sent {
            replay.append(partition.clone(), record.clone());
        }
        replay.run()?;
        Ok(replay)
    }

    /// The sorted values and timestamps of each key, in the output topics and in the stores.
    fn results(&self, is_compared: fn(StoreKind) -> bool) -> Result<Results> {
        let Cluster { graph, partitions, outputs, storage, .. } = &self.cluster;
        let mut results = Results::new();
        for (topic, records) in outputs.iter().filter(|(topic, _)| graph.repartitioner(topic).is_none()) {
            for Raw { key, value, timestamp, .. } in records.iter().cloned() {
                let place = Place { holder: format!("topic {topic}"), key: key.unwrap_or_default() };
                results.entry(place).or_default().push((value, timestamp));
            }
        }
        let stores = graph.stores.iter().filter(|store| is_compared(store.kind));
        for (store, partition) in stores.flat_map(|store| (0..*partitions).map(move |it| (store.name, it))) {
            let entries = StorePartition::new(storage, store, partition);
            for (key, value) in entries.range(&KeyRange::default(), usize::MAX)? {
                let place = Place { holder: format!("store {store}"), key: key.into() };
                // A stored value has its timestamp in its bytes.
                results.entry(place).or_default().push((Some(value), 0));
            }
        }
        for values in results.values_mut() {
            values.sort();
        }
        Ok(results)
    }
}

/// A key in a topic or a store.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// The topic or the store, as a message names it.
    holder: String,
    key: Bytes,
}

type Results = BTreeMap<Place, Values>;
type Values = Vec<(Option<Bytes>, i64)>;

/// Describes the first key that has different values.
fn difference(one: &Results, other: &Results) -> Option<String> {
    let place = one.keys().chain(other.keys()).find(|it| one.get(*it) != other.get(*it))?;
    let one = one.get(place).cloned().unwrap_or_default();
    let other = other.get(place).cloned().unwrap_or_default();
    let only =
        |one: &Values, other: &Values| Vec::from_iter(one.iter().filter(|it| !other.contains(it)).take(3).cloned());
    Some(format!(
        "the key {:?} in {} has {} and {} values. Only the first has {:?}, and only the second {:?}, each as value and \
         timestamp",
        place.key,
        place.holder,
        one.len(),
        other.len(),
        only(&one, &other),
        only(&other, &one)
    ))
}

#[track_caller]
fn or_panic<T>(result: Result<T, impl fmt::Display>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}

impl fmt::Debug for TestDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestDriver").field("metrics", &self.cluster.metrics).finish_non_exhaustive()
    }
}
