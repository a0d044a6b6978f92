//! Three instances under crashes, pauses, restarts and broker faults. Their results must equal a model's.
//!
//! Input topics have text keys and numbers as values. The value of an event is its number and its time.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    sync::OnceLock,
    time::Duration,
};

use kauri_client::{NewRecord, NewTopic};
use kauri_sim_services::{Outside, Run, Simulation};
use kauri_streams::{
    App, BoxError, Bytes, Codec, Entry, HOUR, Json, SECOND, Storage, Store, Timer, Topic, Topology, Tumbling, Windowed,
    Within, Write,
};
use tokio::time::{Instant, sleep};

type Event = (u64, i64);

const DURATION: Duration = Duration::from_secs(60);
const EVENT_COUNT: u64 = 300;
const ORDER_COUNT: u64 = 60;
const WINDOW: i64 = 20;
const GRACE: i64 = 5;

const EVENTS: Topic<String, Json<Event>> = Topic::new("events").timestamp_by(|(_, time): &Event| *time);
const ORDERS: Topic<String, Json<u64>> = Topic::new("orders");
const PAYMENTS: Topic<String, Json<u64>> = Topic::new("payments");

const COUNTS: Topic<String, Json<u64>> = Topic::new("counts");
const UPDATES: Topic<Json<Windowed<String>>, Json<u64>> = Topic::new("updates");
const CLOSED: Topic<Json<Windowed<String>>, Json<u64>> = Topic::new("closed");
const LATE: Topic<String, Json<Event>> = Topic::new("late");
const PAID: Topic<String, Json<(u64, u64)>> = Topic::new("paid");
const FLUSHED: Topic<String, Json<u64>> = Topic::new("flushed");

fn topology(t: &Topology) {
    let by_group = t.stream(EVENTS).map(|_, (number, _)| (group(number), number)).repartition::<String, u64>("groups");
    by_group.count(Store::<String, u64>::new("counts")).updates().to(COUNTS);

    let millis = |time| Duration::from_millis(time as u64);
    let windows = t.stream(EVENTS).window(Tumbling::of(millis(WINDOW)).grace(millis(GRACE))).late_to(LATE);
    let windows = windows.count(Store::<Windowed<String>, u64>::new("windows"));
    windows.clone().updates().to(UPDATES);
    windows.on_close().to(CLOSED);

    // No record expires, so the pairs do not depend on the order of arrival.
    let stores = (Store::<String, u64>::new("orders"), Store::<String, u64>::new("payments"));
    t.stream(ORDERS).join_within(t.stream(PAYMENTS), Within::of(HOUR), stores, |one, other| (*one, *other)).to(PAID);

    // Only a timer sends these, so only unchanged offsets fence a stale worker.
    let gather = t
        .stream(ORDERS)
        .process(Store::<u64, String>::new("waiting"), |context, key, order| Ok(context.put(&order, &key)?));
    let flush = gather.every(Timer::WallClock(SECOND * 7), |context| {
        for (order, key) in context.range(..)? {
            context.delete(&order)?;
            context.send(key, order);
        }
        Ok(())
    });
    flush.outputs().to(FLUSHED);
}

fn group(number: u64) -> String {
    format!("group {}", number % 7)
}

fn key(number: u64, keys: u64) -> String {
    format!("key {}", number % keys)
}

/// Every third event is behind, by amounts on both sides of the grace.
fn events() -> impl Iterator<Item = NewRecord<'static>> {
    let time = |number: u64| number.saturating_sub(if number.is_multiple_of(3) { number * 7 % 40 } else { 0 });
    (0..EVENT_COUNT).map(move |number| NewRecord::new(format!("[{number},{}]", time(number))).key(key(number, 11)))
}

/// Two for each key, so each key has four pairs.
fn numbers() -> impl Iterator<Item = NewRecord<'static>> {
    (0..ORDER_COUNT).map(|number| NewRecord::new(number.to_string()).key(key(number, ORDER_COUNT / 2)))
}

/// The records of a topic, by partition and offset.
fn read<K: Codec, V: Codec>(run: &Run, topic: Topic<K, V>) -> Vec<(i32, K::Item, V::Item)> {
    let decode = |record: &kauri_client::Record| {
        (record.partition, K::decode(record.key.as_ref().unwrap()).unwrap(), V::decode(record.bytes()).unwrap())
    };
    run.records(topic.name()).iter().map(decode).collect()
}

/// The values of each key, in their order.
fn by_key<K: Codec<Item: Ord>, V: Codec>(run: &Run, topic: Topic<K, V>) -> BTreeMap<K::Item, Vec<V::Item>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    read(run, topic).into_iter().for_each(|(_, key, value)| all.entry(key).or_default().push(value));
    all
}

/// Also gives up after 90 seconds, because the check tells better than a timeout what is missing.
fn is_done(run: &Run) -> bool {
    static FIRST_LOOK: OnceLock<Instant> = OnceLock::new();
    if FIRST_LOOK.get_or_init(Instant::now).elapsed() > SECOND * 90 {
        return true;
    }
    let count = |topic: &str| run.records(topic).len() as u64;
    count("counts") >= EVENT_COUNT
        && count("updates") + count("late") >= EVENT_COUNT
        && count("paid") >= 2 * ORDER_COUNT
        && count("flushed") >= ORDER_COUNT
}

fn check(run: &Run) {
    let (mut counts, mut updates) = (BTreeMap::<_, Vec<u64>>::new(), BTreeMap::<_, Vec<u64>>::new());
    let (mut late, mut times, mut partitions) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
    let count = |counts: &mut Vec<u64>| counts.push(counts.len() as u64 + 1);
    for (partition, key, (number, time)) in read(run, EVENTS) {
        count(counts.entry(group(number)).or_default());
        let stream_time = *times.entry(partition).and_modify(|it| *it = time.max(*it)).or_insert(time);
        let start = time / WINDOW * WINDOW;
        partitions.insert(key.clone(), partition);
        if start + WINDOW > stream_time - GRACE {
            count(updates.entry(Windowed { key, start, end: start + WINDOW }).or_default());
        } else {
            late.push(format!("[{number},{time}]"));
        }
    }
    let is_closed = |(window, _): &(&Windowed<String>, _)| window.end + GRACE <= times[&partitions[&window.key]];
    let closed = updates.iter().filter(is_closed).map(|(window, counts)| (window.clone(), vec![counts.len() as u64]));
    assert!(late.len() > 10, "the input has late records");

    assert_eq!(by_key(run, COUNTS), counts, "wrong counts");
    assert_eq!(by_key(run, UPDATES), updates, "wrong updates of windows");
    assert_eq!(by_key(run, CLOSED), closed.collect(), "wrong results of windows");
    run.assert_exactly_once("late", late);
    let pairs =
        (0..ORDER_COUNT).flat_map(|order| [order, (order + ORDER_COUNT / 2) % ORDER_COUNT].map(|it| (order, it)));
    run.assert_exactly_once("paid", pairs.map(|(order, payment)| format!("[{order},{payment}]")));
    run.assert_exactly_once("flushed", (0..ORDER_COUNT).map(|order| order.to_string()));
    assert!(run.table("app-waiting-changelog").is_empty(), "the changelog keeps flushed orders");
}

/// A number below `bound`, which the seed determines.
fn random(bound: usize) -> usize {
    RandomState::new().hash_one(0) as usize % bound
}

/// An instance's storage. A crash takes it back to any earlier commit, and it is damaged now and then.
#[derive(Clone, Copy)]
struct Disk(Outside<Commits>);

#[derive(Default)]
struct Commits {
    all: Vec<Vec<Write>>,
    entries: BTreeMap<Vec<u8>, Bytes>,
    is_damaged: bool,
}

impl Commits {
    fn add(&mut self, writes: Vec<Write>) {
        for (key, value) in writes.clone() {
            match value {
                Some(value) => self.entries.insert(key, value),
                None => self.entries.remove(&key),
            };
        }
        self.all.push(writes);
    }

    fn crash(&mut self) {
        let all = std::mem::take(self).all;
        let lost = random([1, 4, all.len() + 1][random(3)]);
        all[..all.len().saturating_sub(lost)].iter().for_each(|writes| self.add(writes.clone()));
    }
}

impl Storage for Disk {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BoxError> {
        let mut disk = self.0.lock();
        disk.is_damaged |= random(3000) == 0;
        if disk.is_damaged { Err("a block is damaged".into()) } else { Ok(disk.entries.get(key).cloned()) }
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Entry>, BoxError> {
        let entries = &self.0.lock().entries;
        Ok(entries.range(from.to_vec()..to.to_vec()).take(limit).map(|(key, it)| (key.clone(), it.clone())).collect())
    }

    fn commit(&self, writes: Vec<Write>) -> Result<(), BoxError> {
        Ok(self.0.call_sync(|disk| disk.add(writes))?)
    }

    fn clear(&self) -> Result<(), BoxError> {
        Ok(self.0.call_sync(|disk| *disk = Commits::default())?)
    }
}

/// An instance. Some are also stopped and started again, as in a rolling upgrade.
async fn instance(disk: Disk) -> kauri_streams::Result<()> {
    static BEGAN: OnceLock<Instant> = OnceLock::new();
    let began = *BEGAN.get_or_init(Instant::now);
    disk.0.lock().crash();
    let kauri = kauri_client::connect("kauri:9092").await?;
    let (workers, timeout) = (1 + usize::from(random(4) == 0), SECOND * [10, 10, 30][random(3)]);
    loop {
        let app = App::new("app", topology).storage(disk).workers(workers).transaction_timeout(timeout);
        let app = app.start(&kauri).await?;
        let life = SECOND * (3 + random(60) as u32);
        tokio::select! {
            error = app.failed() => {
                assert!(matches!(error, kauri_streams::Error::Storage(_)), "the instance has stopped: {error}");
                return Err(error);
            }
            () = sleep(life), if began.elapsed() + life < DURATION => app.close().await?,
        }
    }
}

/// This test must find the planted bugs whose names begin with `streams-`.
#[test]
fn results_equal_the_model() {
    let disks = [(); 3].map(|()| Disk(Outside::new(Commits::default())));
    // The events are from 1970, so retention would delete their results at once.
    let output = |name| NewTopic::new(name).config("retention.ms", "-1");
    let outputs = ["counts", "updates", "closed", "late", "paid", "flushed"].into_iter().map(output);
    outputs
        .fold(Simulation::new().seeds(0..200).duration(DURATION), |simulation, topic| simulation.topic(topic, 1))
        .topic("events", 3)
        .topic("orders", 2)
        .topic("payments", 2)
        .input("events", events())
        .input("orders", numbers())
        .input("payments", numbers())
        .service("streams", 3, async move |process| instance(disks[process.index()]).await)
        .until(is_done)
        .check(check);
}
