//! Three instances under crashes, pauses, restarts and broker faults. Their results must equal a model's.
//!
//! Input topics have text keys and numbers as values. The value of an event is its number and its time. One writer
//! commits the events one after the other, so their positions are in the order of their numbers under all faults.

mod lateness;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
    sync::OnceLock,
    time::Duration,
};

use kauri_client::{ErrorKind, NewRecord, NewTopic};
use kauri_sim_services::{Outside, Run, Simulation};
use kauri_streams::{
    App, BoxError, Bytes, Codec, HOUR, Json, SECOND, Store, Timer, Topic, Topology, Tumbling, Windowed, Within,
    simulated_disk::{Entry, Storage, Write},
};
use tokio::time::{Instant, sleep};

type Event = (u64, i64);

const DURATION: Duration = Duration::from_secs(60);
const EVENT_COUNT: u64 = 180;
const ORDER_COUNT: u64 = 60;
/// Times are multiples of ten, so a quiet partition that moves an event by a millisecond changes no result.
const WINDOW: i64 = 200;
const GRACE: i64 = 50;

const EVENTS: Topic<String, Json<Event>> = Topic::new("events").timestamp_by(|(_, time): &Event| *time);
const ORDERS: Topic<String, Json<u64>> = Topic::new("orders");
const PAYMENTS: Topic<String, Json<u64>> = Topic::new("payments");

const DIGESTS: Topic<String, Json<u64>> = Topic::new("digests");
const PRICED: Topic<String, Json<(u64, Option<u64>)>> = Topic::new("priced");
const GROUPS_CLOSED: Topic<Json<Windowed<String>>, Json<u64>> = Topic::new("groups-closed");
const UPDATES: Topic<Json<Windowed<String>>, Json<u64>> = Topic::new("updates");
const CLOSED: Topic<Json<Windowed<String>>, Json<u64>> = Topic::new("closed");
const LATE: Topic<String, Json<Event>> = Topic::new("late");
const PAID: Topic<String, Json<(u64, u64)>> = Topic::new("paid");
const FLUSHED: Topic<String, Json<u64>> = Topic::new("flushed");

fn topology(t: &Topology) {
    let by_group = t.stream(EVENTS).map(|_, (number, _)| (group(number), number)).repartition::<String, u64>("groups");
    let millis = |time| Duration::from_millis(time as u64);
    let tumbling = Tumbling::of(millis(WINDOW)).grace(millis(GRACE));
    let windows = by_group.clone().window(tumbling).count(Store::<Windowed<String>, u64>::new("group-windows"));
    windows.on_close().to(GROUPS_CLOSED);
    let prices = by_group.clone().filter(|_, number| is_price(*number)).table(Store::<String, u64>::new("prices"));
    by_group.reduce(Store::<String, u64>::new("digests"), digest).updates().to(DIGESTS);

    let sales = t.stream(EVENTS).filter(|_, (number, _)| !is_price(*number)).rekey(|_, (number, _)| group(*number));
    let call = async |number: u64| (sleep(Duration::from_millis(number * 37 % 150)).await, number).1;
    let sales = sales.map_async(Topic::<String, u64>::new("sales"), 4, move |_, (number, _)| call(number));
    sales.left_join(prices, |sale, price| (sale, price)).to(PRICED);

    let windows = t.stream(EVENTS).window(tumbling).late_to(LATE);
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

fn is_price(number: u64) -> bool {
    number.is_multiple_of(4)
}

/// Any change of order shows in it.
fn digest(digest: u64, number: u64) -> u64 {
    (digest * 31 + number) % 999_983
}

/// Every third event is behind the one before it, in the same partition, by amounts on both sides of the grace.
fn event(number: u64) -> (String, Event) {
    let (first, behind) = if number % 3 == 2 { (number - 1, 1 + number * 7 % 40) } else { (number, 0) };
    (key(first, 11), (number, 10 * number.saturating_sub(behind) as i64))
}

/// Writes the events that the topic lacks.
async fn writer() -> kauri_streams::Result<()> {
    let kauri = kauri_client::connect("kauri:9092").await?;
    let (mut transactions, mut written) = (kauri.transactions("writer").timeout(SECOND * 10).await?, 0);
    let ends =
        Vec::from_iter(kauri.admin().offsets("events").await?.into_iter().map(|(at, it)| ("events", at, it.end)));
    let mut records = kauri.subscribe("events").await?;
    while records.next_until(&ends).await?.is_some() {
        written += 1;
    }
    drop(records);
    for (key, event) in (written..EVENT_COUNT).map(event) {
        let (began, mut transaction) = (Instant::now(), transactions.begin().await?);
        transaction.send("events", EVENTS.encode(key, event)?).await?;
        transaction.commit().await?;
        // In a slow world, a transaction alone takes half a second.
        sleep(Duration::from_millis(random(300) as u64).saturating_sub(began.elapsed())).await;
    }
    Ok(())
}

/// Leaves transactions open in a changelog, as a replaced worker does. Committed state then lies behind the last stable
/// offset.
async fn zombie() -> kauri_streams::Result<()> {
    const CHANGELOG: &str = "app-digests-changelog";
    let kauri = kauri_client::connect("kauri:9092").await?;
    let mut transactions = kauri.transactions("zombie").timeout(SECOND * 10).await?;
    for _ in 0..8 {
        sleep(SECOND).await;
        let Ok(changelog) = kauri.admin().describe_topic(CHANGELOG).await else { continue };
        let mut transaction = transactions.begin().await?;
        for partition in changelog.partitions.into_keys() {
            transaction.send(CHANGELOG, NewRecord::new("aborted").key(group(0)).partition(partition)).await?;
        }
        sleep(SECOND * 5).await;
        transaction.abort().await?;
    }
    Ok(())
}

/// Two for each key, so each key has four pairs.
fn numbers() -> impl Iterator<Item = NewRecord<'static>> {
    (0..ORDER_COUNT).map(|number| NewRecord::new(number.to_string()).key(key(number, ORDER_COUNT / 2)))
}

/// The values of each key, in their order.
fn by_key<K: Codec<Item: Ord>, V: Codec>(run: &Run, topic: Topic<K, V>) -> BTreeMap<K::Item, Vec<V::Item>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for record in run.records(topic.name()).iter().map(|record| topic.decode(record).unwrap()) {
        all.entry(record.key).or_default().push(record.value);
    }
    all
}

/// The results of all events, computed in one pass.
#[derive(Default)]
struct Model {
    digests: BTreeMap<String, Vec<u64>>,
    priced: BTreeMap<String, Vec<(u64, Option<u64>)>>,
    updates: BTreeMap<Windowed<String>, Vec<u64>>,
    closed: BTreeMap<Windowed<String>, Vec<u64>>,
    groups_closed: BTreeMap<Windowed<String>, Vec<u64>>,
    late: Vec<String>,
}

fn model() -> Model {
    let (mut model, mut prices, mut newest) = (Model::default(), BTreeMap::new(), 0);
    for (key, (number, time)) in (0..EVENT_COUNT).map(event) {
        let digests = model.digests.entry(group(number)).or_default();
        digests.push(digest(digests.last().copied().unwrap_or(0), number));
        if is_price(number) {
            prices.insert(group(number), number);
        } else {
            model.priced.entry(group(number)).or_default().push((number, prices.get(&group(number)).copied()));
        }
        newest = time.max(newest);
        let (start, end) = (time / WINDOW * WINDOW, time / WINDOW * WINDOW + WINDOW);
        if end + GRACE <= newest {
            model.late.push(format!("[{number},{time}]"));
            continue;
        }
        let counts = model.updates.entry(Windowed { key: key.clone(), start, end }).or_default();
        counts.push(counts.len() as u64 + 1);
        model.closed.entry(Windowed { key, start, end }).or_insert(vec![0])[0] += 1;
        model.groups_closed.entry(Windowed { key: group(number), start, end }).or_insert(vec![0])[0] += 1;
    }
    for windows in [&mut model.closed, &mut model.groups_closed] {
        windows.retain(|window, _| window.end + GRACE <= newest);
    }
    model
}

/// Also gives up after 110 seconds, because the check tells better than a timeout what is missing.
fn is_done(run: &Run) -> bool {
    static FIRST_LOOK: OnceLock<Instant> = OnceLock::new();
    if FIRST_LOOK.get_or_init(Instant::now).elapsed() > SECOND * 110 {
        return true;
    }
    let count = |topic: &str| run.records(topic).len() as u64;
    let Model { closed, groups_closed, .. } = model();
    count("digests") >= EVENT_COUNT
        && count("priced") >= EVENT_COUNT * 3 / 4
        && count("closed") + count("groups-closed") >= (closed.len() + groups_closed.len()) as u64
        && count("updates") + count("late") >= EVENT_COUNT
        && count("paid") >= 2 * ORDER_COUNT
        && count("flushed") >= ORDER_COUNT
}

fn check(run: &Run) {
    let Model { digests, priced, updates, closed, groups_closed, late } = model();
    assert!(late.len() > 10, "the input has late records");
    assert_eq!(by_key(run, DIGESTS), digests, "wrong order behind the repartition");
    assert_eq!(by_key(run, PRICED), priced, "wrong prices");
    assert_eq!(by_key(run, UPDATES), updates, "wrong updates of windows");
    assert_eq!(by_key(run, CLOSED), closed, "wrong results of windows");
    assert_eq!(by_key(run, GROUPS_CLOSED), groups_closed, "wrong results of windows behind the repartition");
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
        let app = App::new("app", topology).simulated_disk(disk).workers(workers).transaction_timeout(timeout);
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

/// The tests of this file must find the planted bugs whose names begin with `streams-`.
#[test]
fn results_equal_the_model() {
    let disks = [(); 3].map(|()| Disk(Outside::new(Commits::default())));
    // The events are from 1970, so retention would delete their results at once.
    let output = |name| NewTopic::new(name).config("retention.ms", "-1");
    let outputs =
        ["digests", "priced", "updates", "closed", "groups-closed", "late", "paid", "flushed"].into_iter().map(output);
    outputs
        .fold(Simulation::new().seeds(0..200).duration(DURATION), |simulation, topic| simulation.topic(topic, 1))
        .topic("events", 3)
        .topic("orders", 2)
        .topic("payments", 2)
        .service("writer", 1, async |_| writer().await)
        .service("zombie", 1, async |_| zombie().await)
        .input("orders", numbers())
        .input("payments", numbers())
        .service("streams", 3, async move |process| instance(disks[process.index()]).await)
        .until(is_done)
        .check(check);
}

/// Restarts a stateless application until it reports lost offsets. Deleting its group simulates offset expiry.
async fn copy_without_offsets(had_offsets: Outside<bool>, has_reported: Outside<bool>) -> kauri_streams::Result<()> {
    let kauri = kauri_client::connect("kauri:9092").await?;
    loop {
        let offsets = kauri.admin().stable_group_offsets("copy").await?;
        *had_offsets.lock() |= !offsets.is_empty();
        if kauri.admin().delete_group("copy").await.is_err_and(|error| error.kind() != ErrorKind::NotFound) {
            sleep(SECOND).await;
            continue;
        }
        let app = App::new("copy", |t| t.stream(ORDERS).to(Topic::<String, Json<u64>>::new("copies")));
        let app = app.transaction_timeout(SECOND * 10).start(&kauri).await?;
        tokio::select! {
            error = app.failed() => {
                assert!(error.to_string().contains("was deleted or has expired"), "the instance has stopped: {error}");
                assert!(*had_offsets.lock(), "lost offsets were reported, but the group never had any");
                *has_reported.lock() = true;
                return Ok(());
            }
            () = sleep(Duration::from_millis(random(12_000) as u64)) => app.close().await?,
        }
    }
}

#[test]
fn lost_offsets_are_reported_and_repeat_no_output() {
    let (had_offsets, has_reported) = (Outside::new(false), Outside::new(false));
    Simulation::new()
        .seeds(0..200)
        .duration(SECOND * 20)
        .topic("orders", 2)
        .topic("copies", 1)
        .input("orders", numbers())
        .service("streams", 1, async move |_| copy_without_offsets(had_offsets, has_reported).await)
        .until(move |run| *has_reported.lock() || run.records("copies").len() as u64 > ORDER_COUNT)
        .check(|run| run.assert_exactly_once("copies", BTreeSet::from_iter(run.values("copies"))));
}
