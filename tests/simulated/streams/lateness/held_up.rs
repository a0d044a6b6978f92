//! Three producers write to all partitions under windows, a left join and a lookup. A history notes what really
//! happens to each record, so that the oracle can tell which ones the guarantee covers.

use std::{collections::BTreeSet, time::Duration};

use kauri_client::{Client, partition_of_key};
use kauri_sim_services::Outside;
use kauri_streams::{App, HOUR, Json, MINUTE, Metrics, Result, SECOND, Store, Topic, Topology, Within};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::sleep};

use super::{Faults, GRACE, Numbers, WindowedCount, check, held_up_oracle, millis, now, pick, random_duration};
use crate::{group, random};

const PRODUCERS: usize = 3;
/// The producer whose records are held up or whose clock is off.
const ODD_PRODUCER: usize = 0;
const PARTITIONS: i32 = 2;
const KEYS_PER_PARTITION: usize = 2;
const PRODUCTION: Duration = Duration::from_secs(22);
const BATCH_INTERVAL: Duration = Duration::from_secs(5);
/// Well below the second after which a partition is quiet.
const BUSY_INTERVAL: Duration = Duration::from_millis(400);
const WINDOW: Duration = Duration::from_secs(2);
pub(super) const JOIN_DIFFERENCE: Duration = Duration::from_secs(2);

pub(super) const ORDERS: Numbers = Topic::new("orders");
pub(super) const PAYMENTS: Numbers = Topic::new("payments");
pub(super) const PRICES: Numbers = Topic::new("prices");
pub(super) const PAID: Topic<String, Json<Joined>> = Topic::new("paid");
pub(super) const PRICED: Topic<String, Json<Joined>> = Topic::new("priced");
pub(super) const BY_KEY: WindowedCount = WindowedCount {
    size: WINDOW,
    store: Store::new("keys"),
    updates: Topic::new("key-updates"),
    closed: Topic::new("keys-closed"),
    late: Topic::new("keys-late"),
};
pub(super) const BY_GROUP: WindowedCount = WindowedCount {
    size: WINDOW,
    store: Store::new("groups"),
    updates: Topic::new("group-updates"),
    closed: Topic::new("groups-closed"),
    late: Topic::new("groups-late"),
};

/// An order with its payment or its price.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Joined {
    pub(super) order: u64,
    pub(super) other: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    Punctual,
    /// The producers send in turn, each every five seconds.
    Batches,
    /// The records of one producer are this old when it sends them. A slow clock has the same effect.
    HeldUp(Duration),
    FastClock(Duration),
    /// One producer keeps the table busy with old rows of other keys.
    OldRows,
    /// Orders keep arriving, with timestamps five minutes behind those of the other topics.
    StreamBehind,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Situation {
    pub(super) traffic: Traffic,
    pub(super) faults: Faults,
    /// By how many milliseconds the application's clock is ahead. Services share one clock, so all producers subtract
    /// this. If it exceeds the grace, the last order closes all windows without two minutes of waiting.
    application_ahead: i64,
}

impl Situation {
    fn draw() -> Self {
        let grace = Duration::from_millis(GRACE as u64);
        // Brokers refuse a timestamp that is an hour ahead of their own inexact clocks.
        let clock_error = pick(&[SECOND / 2, SECOND * 10, MINUTE * 4, MINUTE * 55]);
        let traffic = pick(&[
            Traffic::Punctual,
            Traffic::Punctual,
            Traffic::Batches,
            Traffic::HeldUp(grace - SECOND),
            Traffic::HeldUp(grace + pick(&[SECOND, SECOND * 5])),
            Traffic::HeldUp(clock_error),
            Traffic::FastClock(clock_error),
            Traffic::FastClock(clock_error),
            Traffic::OldRows,
            Traffic::StreamBehind,
        ]);
        let faults = match traffic {
            Traffic::Punctual => pick(&[Faults::HungBroker, Faults::HungBrokerAndRandom]),
            // Any fault would make the busy partitions quiet.
            Traffic::OldRows | Traffic::StreamBehind => Faults::None,
            _ => pick(&[Faults::None, Faults::None, Faults::HungBroker, Faults::Random, Faults::HungBrokerAndRandom]),
        };
        let application_ahead = match traffic {
            Traffic::FastClock(_) => 0,
            Traffic::OldRows | Traffic::StreamBehind => pick(&[0, millis(HOUR)]),
            _ => pick(&[-millis(clock_error), 0, millis(MINUTE * 3), millis(MINUTE * 3), millis(HOUR), millis(HOUR)]),
        };
        Self { traffic, faults, application_ahead }
    }

    /// The records that a producer creates now.
    fn create(self, producer: usize) -> Vec<Draft> {
        let clock = now() - self.application_ahead;
        let in_each_partition = |topic, prefix, age| {
            let timestamp = clock - millis(age);
            (0..PARTITIONS).map(|partition| Draft { topic, key: key_in(partition, prefix), timestamp }).collect()
        };
        let is_odd = producer == ODD_PRODUCER;
        let timestamp = match self.traffic {
            Traffic::OldRows if is_odd => return in_each_partition(PRICES, "old", HOUR),
            Traffic::StreamBehind if is_odd => return in_each_partition(ORDERS, "key", MINUTE * 5),
            Traffic::HeldUp(age) if is_odd => clock - millis(age),
            Traffic::FastClock(error) if is_odd => clock + millis(error),
            _ => clock,
        };
        let topic = match self.traffic {
            Traffic::StreamBehind => pick(&[PAYMENTS, PRICES]),
            // A new row would move the table's time, and hide that the old ones hold it back.
            Traffic::OldRows => pick(&[ORDERS, PAYMENTS]),
            _ => pick(&[ORDERS, ORDERS, ORDERS, PAYMENTS, PAYMENTS, PRICES]),
        };
        vec![Draft { topic, key: key_in(random(PARTITIONS as usize) as i32, "key"), timestamp }]
    }

    fn pause(self, producer: usize) -> Duration {
        match self.traffic {
            Traffic::OldRows | Traffic::StreamBehind if producer == ODD_PRODUCER => BUSY_INTERVAL,
            _ => random_duration(SECOND / 10..SECOND * 3 / 2),
        }
    }
}

fn key_in(partition: i32, prefix: &str) -> String {
    let keys = (0..u32::MAX).map(|number| format!("{prefix} {number}"));
    let mut keys = keys.filter(|key| partition_of_key(key.as_bytes(), PARTITIONS) == partition);
    keys.nth(random(KEYS_PER_PARTITION)).unwrap()
}

struct Draft {
    topic: Numbers,
    key: String,
    timestamp: i64,
}

/// The true times of one record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeline {
    pub(super) sent: i64,
    /// `None` if the producer has crashed or given up. The record may be stored nevertheless.
    pub(super) acknowledged: Option<i64>,
    /// When it last reached a window, the join or the end of the lookup.
    pub(super) processed: Option<i64>,
}

#[derive(Default)]
pub(super) struct History {
    /// By the number of the record.
    pub(super) timelines: Vec<Timeline>,
    /// The last metrics of each start of an instance. They may miss commits under faults.
    pub(super) metrics: Vec<Metrics>,
    /// When the first instance started.
    pub(super) started: Option<i64>,
    /// When the number of tasks of an instance last changed.
    pub(super) rebalanced: i64,
    production_end: Option<i64>,
    finished_producers: BTreeSet<usize>,
    pub(super) is_input_complete: bool,
}

fn topology(t: &Topology, history: Outside<History>) {
    let note = move |_: &String, number: &u64| history.lock().timelines[*number as usize].processed = Some(now());
    let orders = t.stream(ORDERS).inspect(note);
    BY_KEY.add_to(orders.clone());
    let groups = orders.clone().rekey(|_, number| group(*number)).repartition::<String, u64>("by-group");
    BY_GROUP.add_to(groups.inspect(note));

    let payments = t.stream(PAYMENTS).inspect(note);
    let stores = (Store::<String, u64>::new("orders"), Store::<String, u64>::new("payments"));
    let pair = |order: &u64, payment: Option<&u64>| Joined { order: *order, other: payment.copied() };
    orders.clone().left_join_within(payments, Within::of(JOIN_DIFFERENCE), stores, pair).to(PAID);

    let prices = t.table(PRICES, Store::<String, u64>::new("prices"));
    let priced = orders.left_join(prices, |order, other| Joined { order, other });
    priced.inspect(move |key, joined| note(key, &joined.order)).to(PRICED);
}

/// Enqueues a record, and returns the wait for its acknowledgement.
async fn send(
    kauri: &Client,
    history: Outside<History>,
    draft: Draft,
) -> Result<impl Future<Output = Result<()>> + use<>> {
    let number = history.lock().timelines.len();
    history.lock().timelines.push(Timeline { sent: now(), acknowledged: None, processed: None });
    let record = draft.topic.encode(draft.key, number as u64)?.timestamp(draft.timestamp);
    let delivery = kauri.send(draft.topic.name(), record).enqueue().await?;
    Ok(async move {
        delivery.await?;
        history.lock().timelines[number].acknowledged = Some(now());
        Ok(())
    })
}

/// Does not wait for acknowledgements, so records pile up for a hung broker while those for others pass.
async fn producer(index: usize, situation: Situation, history: Outside<History>) -> Result<()> {
    let kauri = kauri_client::connect("kauri:9092").await?;
    let end = *history.lock().production_end.get_or_insert(now() + millis(PRODUCTION));
    let mut next_batch = now() + millis(BATCH_INTERVAL) * index as i64 / PRODUCERS as i64;
    let mut drafts = Vec::new();
    let mut deliveries = JoinSet::new();
    while now() < end {
        drafts.extend(situation.create(index));
        if situation.traffic != Traffic::Batches || next_batch <= now() {
            next_batch += millis(BATCH_INTERVAL);
            for draft in drafts.drain(..) {
                deliveries.spawn(send(&kauri, history, draft).await?);
            }
        }
        sleep(situation.pause(index)).await;
    }
    deliveries.join_all().await.into_iter().collect::<Result<()>>()?;
    history.lock().finished_producers.insert(index);
    if history.lock().finished_producers.len() == PRODUCERS {
        // Only one partition gets the last order, so the others must follow it.
        let last = Draft { topic: ORDERS, key: "last".to_owned(), timestamp: now() };
        send(&kauri, history, last).await?.await?;
        history.lock().is_input_complete = true;
    }
    Ok(())
}

async fn instance(history: Outside<History>) -> Result<()> {
    let kauri = kauri_client::connect("kauri:9092").await?;
    // A busy stream must have begun, or it is quiet at first.
    sleep(SECOND).await;
    history.lock().started.get_or_insert(now());
    let app = App::new("app", move |t| topology(t, history)).start(&kauri).await?;
    let index = history.lock().metrics.len();
    history.lock().metrics.push(Metrics::default());
    loop {
        tokio::select! {
            error = app.failed() => panic!("the instance has stopped: {error}"),
            () = sleep(SECOND / 2) => {}
        }
        let metrics = app.metrics();
        let mut history = history.lock();
        if metrics.tasks != history.metrics[index].tasks {
            history.rebalanced = now();
        }
        history.metrics[index] = metrics;
    }
}

#[test]
fn held_up_records_equal_the_batch_oracle() {
    let situation = Situation::draw();
    let history = Outside::new(History::default());
    let simulation = BY_GROUP
        .create_topics(BY_KEY.create_topics(situation.faults.simulation()))
        .topic(ORDERS.name(), PARTITIONS)
        .topic(PAYMENTS.name(), PARTITIONS)
        .topic(PRICES.name(), PARTITIONS)
        .topic(PAID.name(), 1)
        .topic(PRICED.name(), 1)
        .service("producer", PRODUCERS, async move |process| producer(process.index(), situation, history).await)
        .service("streams", 2, async move |_| instance(history).await);
    check(simulation, situation, move |run| held_up_oracle::judge(run, situation, &history.lock()));
}
