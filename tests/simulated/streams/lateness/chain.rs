//! A first application changes the keys of hours of events, and a second one counts its output in windows.
//!
//! Every run is inside the guarantee. The events are committed in the order of their timestamps, so all disorder comes
//! from the first application. The second has no other input that could move its time before it knows the writer.

use std::{collections::BTreeSet, time::Duration};

use kauri_client::Client;
use kauri_sim_services::{Outside, Run};
use kauri_streams::{App, BoxError, HOUR, MINUTE, Record, Result, SECOND, Store, Topic, Topology, Tumbling, Windowed};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    DURATION, Faults, Numbers, Verdict, WindowedCount, check, decoded, millis, now, pick, random_duration, window_of,
};
use crate::{group, key};

const FIRST: &str = "first";
const EVENT_COUNT: u64 = 120;
const KEY_COUNT: u64 = 11;
/// More than the grace, so each event closes the first application's window of the one before it.
const EVENT_INTERVAL: Duration = Duration::from_secs(200);

const EVENTS: Numbers = Topic::new("events");
const MIDDLE: Numbers = Topic::new("middle");
const COUNT: WindowedCount = WindowedCount {
    size: Duration::from_secs(1800),
    store: Store::new("counts"),
    updates: Topic::new("updates"),
    closed: Topic::new("closed"),
    late: Topic::new("late"),
};

/// What the first application does before it changes the keys. Each passes on the numbers of the events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    None,
    Repartition,
    RepartitionAndReduce,
    ClosedWindows,
}

/// What happens to the first instance of the first application, beside the faults of the simulator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Interruption {
    None,
    /// Its tasks stall while those of the other instance go on.
    Crash,
    Restart,
}

#[derive(Clone, Copy, Debug)]
struct Situation {
    operator: Operator,
    interruption: Interruption,
    faults: Faults,
    /// One commit would process a backlog this small. It comes in parts, so that a stalled task falls hours behind.
    events_per_transaction: usize,
    /// Up to this event all output has one key, so a task of the second application sees no record of the writer.
    one_key_until: u64,
    /// Whether the first application stops when it has processed everything.
    first_ends: bool,
    second_starts_after: Duration,
}

impl Situation {
    fn draw() -> Self {
        Self {
            operator: pick(&[
                Operator::None,
                Operator::Repartition,
                Operator::RepartitionAndReduce,
                Operator::ClosedWindows,
            ]),
            interruption: pick(&[Interruption::None, Interruption::Crash, Interruption::Crash, Interruption::Restart]),
            faults: pick(&[Faults::None, Faults::HungBroker, Faults::Random, Faults::Random]),
            events_per_transaction: pick(&[12, 12, 20, EVENT_COUNT as usize]),
            one_key_until: pick(&[0, EVENT_COUNT / 2]),
            first_ends: pick(&[false, true]),
            second_starts_after: pick(&[Duration::ZERO, Duration::ZERO, DURATION / 2, DURATION]),
        }
    }

    fn output_count(self) -> u64 {
        // The window of the last event stays open.
        EVENT_COUNT - u64::from(self.operator == Operator::ClosedWindows)
    }

    fn output_key(self, number: u64) -> String {
        group(number.saturating_sub(self.one_key_until))
    }
}

#[derive(Default)]
struct History {
    first_timestamp: Option<i64>,
    first_resumes: Option<Instant>,
    second_starts: Option<Instant>,
}

fn first_topology(t: &Topology, situation: Situation) {
    let events = t.stream(EVENTS);
    let repartitioned = || events.clone().rekey(|_, number| key(*number, 5)).repartition::<String, u64>("spread");
    let output_key = move |_: &String, number: &u64| situation.output_key(*number);
    match situation.operator {
        Operator::None => events.rekey(output_key).to(MIDDLE),
        Operator::Repartition => repartitioned().rekey(output_key).to(MIDDLE),
        Operator::RepartitionAndReduce => {
            let newest = repartitioned().reduce(Store::<String, u64>::new("newest"), |_, number| number);
            newest.updates().rekey(output_key).to(MIDDLE);
        }
        Operator::ClosedWindows => {
            let store = Store::<Windowed<String>, u64>::new("minutes");
            let minutes = events.window(Tumbling::of(MINUTE)).aggregate(store, 0, |_, _, number| *number);
            minutes.on_close().rekey(move |_, number| situation.output_key(*number)).to(MIDDLE);
        }
    }
}

/// The committed records that a topic has now.
async fn read(kauri: &Client, topic: Numbers) -> Result<Vec<kauri_client::Record>> {
    let offsets = kauri.admin().offsets(topic.name()).await?;
    let ends = Vec::from_iter(offsets.into_iter().map(|(partition, range)| (topic.name(), partition, range.end)));
    let mut subscription = kauri.subscribe(topic.name()).await?;
    let mut records = Vec::new();
    while let Some(record) = subscription.next_until(&ends).await? {
        records.push(record);
    }
    Ok(records)
}

/// Writes the events that the topic lacks.
async fn loader(situation: Situation, history: Outside<History>) -> Result<()> {
    let kauri = kauri_client::connect("kauri:9092").await?;
    let first_timestamp = *history.lock().first_timestamp.get_or_insert(now() - millis(HOUR * 8));
    let mut transactions = kauri.transactions("loader").timeout(SECOND * 10).await?;
    let missing = Vec::from_iter(read(&kauri, EVENTS).await?.len() as u64..EVENT_COUNT);
    for part in missing.chunks(situation.events_per_transaction) {
        let mut transaction = transactions.begin().await?;
        for &number in part {
            let timestamp = first_timestamp + number as i64 * millis(EVENT_INTERVAL);
            let record = EVENTS.encode(key(number, KEY_COUNT), number)?.timestamp(timestamp);
            transaction.send(EVENTS.name(), record).await?;
        }
        transaction.commit().await?;
        sleep(random_duration(SECOND..SECOND * 3)).await;
    }
    Ok(())
}

/// Waits until the first application has no work left. If it stopped earlier, the second would rightly wait for it.
async fn first_is_done(kauri: &Client, situation: Situation) -> Result<()> {
    let mut output = kauri.subscribe(MIDDLE.name()).await?;
    for _ in 0..situation.output_count() {
        output.next().await.expect("a subscription does not end")?;
    }
    let events = read(kauri, EVENTS).await?;
    loop {
        let offsets = kauri.admin().stable_group_offsets(FIRST).await?;
        let committed = |event: &kauri_client::Record| offsets.get(&(event.topic.clone(), event.partition)).copied();
        if events.iter().all(|event| committed(event) > Some(event.offset)) {
            return Ok(());
        }
        sleep(SECOND).await;
    }
}

async fn first(index: usize, situation: Situation, history: Outside<History>) -> std::result::Result<(), BoxError> {
    let resumes = history.lock().first_resumes.filter(|_| index == 0);
    sleep_until(resumes.unwrap_or_else(Instant::now)).await;
    let kauri = kauri_client::connect("kauri:9092").await?;
    let app = App::new(FIRST, move |t| first_topology(t, situation)).start(&kauri).await?;
    let is_interrupted = index == 0 && resumes.is_none() && situation.interruption != Interruption::None;
    tokio::select! {
        error = app.failed() => panic!("the first application has stopped: {error}"),
        done = first_is_done(&kauri, situation), if situation.first_ends => {
            done?;
            Ok(app.close().await?)
        }
        () = sleep(random_duration(SECOND * 4..SECOND * 14)), if is_interrupted => {
            history.lock().first_resumes = Some(Instant::now() + random_duration(SECOND..SECOND * 12));
            if situation.interruption == Interruption::Restart {
                app.close().await?;
            }
            // An error ends the process at once, so without `close` it does not leave its group.
            Err("interrupted by the test".into())
        }
    }
}

async fn second(situation: Situation, history: Outside<History>) -> Result<()> {
    let start = *history.lock().second_starts.get_or_insert(Instant::now() + situation.second_starts_after);
    sleep_until(start).await;
    let kauri = kauri_client::connect("kauri:9092").await?;
    let app = App::new("second", |t| COUNT.add_to(t.stream(MIDDLE))).start(&kauri).await?;
    panic!("the second application has stopped: {}", app.failed().await)
}

fn judge(run: &Run, situation: Situation) -> Verdict {
    let events = decoded(run, EVENTS);
    ensure!(events.len() as u64 == EVENT_COUNT, "the loader has written {} events", events.len());
    let passed_on = run.records(MIDDLE.name()).len() as u64;
    ensure!(passed_on == situation.output_count(), "the first application has written {passed_on} records");
    let mut expected = Vec::new();
    for event in events.iter().filter(|event| event.value < passed_on) {
        let timestamp = match situation.operator {
            Operator::ClosedWindows => window_of(event, MINUTE).start,
            _ => event.timestamp,
        };
        expected.push(Record::new(situation.output_key(event.value), event.value, timestamp));
    }
    let time = expected.iter().map(|record| record.timestamp).max().unwrap_or(0);
    COUNT.judge(run, &expected, &BTreeSet::new(), time)
}

#[test]
fn a_chain_equals_the_batch_oracle() {
    let situation = Situation::draw();
    let history = Outside::new(History::default());
    let simulation = COUNT
        .create_topics(situation.faults.simulation())
        .topic(EVENTS.name(), 3)
        .topic(MIDDLE.name(), 2)
        .service("loader", 1, async move |_| loader(situation, history).await)
        .service(FIRST, 2, async move |process| first(process.index(), situation, history).await)
        .service("second", 2, async move |_| second(situation, history).await);
    check(simulation, situation, move |run| judge(run, situation));
}
