//! Applications at default settings get input that is held up. Their results must equal those of a batch oracle, which
//! groups and joins the whole stored input by timestamps.
//!
//! The value of an input record is its number. Each run draws its situation from the seed, and prints it in the trace.

/// Returns a message as the error unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}

mod chain;
mod held_up;
mod held_up_oracle;

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    ops::Range,
    time::{Duration, SystemTime},
};

use kauri_sim_services::{Run, Simulation};
use kauri_streams::{Codec, Json, MINUTE, Record, SECOND, Store, Stream, Topic, Tumbling, Windowed};
use tokio::time::Instant;

use crate::{by_key, random};

/// The default grace of windows and stream joins.
const GRACE: i64 = millis(MINUTE) * 2;
/// A quiet partition moves time a few milliseconds past the largest timestamp.
const TIME_SLACK: i64 = 50;
const DURATION: Duration = Duration::from_secs(30);
const BROKERS: usize = 3;

type Numbers = Topic<String, Json<u64>>;
type Counts = Topic<Json<Windowed<String>>, Json<u64>>;
/// The first difference from the oracle.
type Verdict = Result<(), String>;

const fn millis(duration: Duration) -> i64 {
    duration.as_millis() as i64
}

/// The true time, which is also the clock of the applications.
fn now() -> i64 {
    millis(SystemTime::UNIX_EPOCH.elapsed().unwrap())
}

fn pick<T: Copy>(choices: &[T]) -> T {
    choices[random(choices.len())]
}

fn random_duration(range: Range<Duration>) -> Duration {
    range.start + Duration::from_millis(random(millis(range.end - range.start) as usize) as u64)
}

fn decoded<K: Codec, V: Codec>(run: &Run, topic: Topic<K, V>) -> Vec<Record<K::Item, V::Item>> {
    run.records(topic.name()).iter().map(|record| topic.decode(record).unwrap()).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Faults {
    None,
    /// Random faults seldom stop a broker for long, and another one then takes over.
    HungBroker,
    Random,
    HungBrokerAndRandom,
}

impl Faults {
    fn simulation(self) -> Simulation {
        let simulation = Simulation::new().seeds(0..100).duration(DURATION);
        let start = random_duration(SECOND * 6..SECOND * 12);
        let hang = start..random_duration(start + SECOND * 15..DURATION);
        match self {
            Self::None => simulation.without_random_faults(),
            Self::HungBroker => simulation.without_random_faults().hang_broker(1 + random(BROKERS), hang),
            Self::Random => simulation,
            Self::HungBrokerAndRandom => simulation.hang_broker(1 + random(BROKERS), hang),
        }
    }
}

/// Runs until the results are right. Gives up before the simulator does, because a verdict tells more than a timeout.
fn check(simulation: Simulation, situation: impl Debug, judge: impl Fn(&Run) -> Verdict + Copy + 'static) {
    let first_look = OnceCell::new();
    let is_overdue = move || first_look.get_or_init(Instant::now).elapsed() > SECOND * 90;
    simulation.until(move |run| is_overdue() || judge(run).is_ok()).check(|run| {
        println!("{situation:?}");
        if let Err(difference) = judge(run) {
            panic!("{difference}\nin {situation:?}");
        }
    });
}

/// A count in tumbling windows with the default grace, and its output topics.
#[derive(Clone, Copy)]
struct WindowedCount {
    size: Duration,
    store: Store<Windowed<String>, u64>,
    updates: Counts,
    closed: Counts,
    late: Numbers,
}

impl WindowedCount {
    fn create_topics(self, simulation: Simulation) -> Simulation {
        simulation.topic(self.updates.name(), 1).topic(self.closed.name(), 1).topic(self.late.name(), 1)
    }

    fn add_to(self, stream: Stream<String, u64>) {
        let windows = stream.window(Tumbling::of(self.size)).late_to(self.late).count(self.store);
        windows.clone().updates().to(self.updates);
        windows.on_close().to(self.closed);
    }

    /// Each record must be counted, or be in `may_be_late` and reported. Unlike a metric, the topic of late records
    /// survives crashes, so this is exact under all faults. Event time must reach `time`.
    fn judge(self, run: &Run, input: &[Record<String, u64>], may_be_late: &BTreeSet<u64>, time: i64) -> Verdict {
        let late = BTreeSet::from_iter(decoded(run, self.late).iter().map(|record| record.value));
        let name = self.late.name();
        let dropped = Vec::from_iter(late.difference(may_be_late));
        let total = input.len();
        ensure!(dropped.is_empty(), "{name}: {} of {total} dropped inside the guarantee: {dropped:?}", dropped.len());
        ensure!(late.len() == run.records(name).len(), "{name}: a record is reported twice");

        let mut expected = BTreeMap::<_, u64>::new();
        for record in input.iter().filter(|record| !late.contains(&record.value)) {
            *expected.entry(window_of(record, self.size)).or_default() += 1;
        }
        let mut updates = by_key(run, self.updates);
        let mut closed = by_key(run, self.closed);
        for (window, count) in expected {
            let found = updates.remove(&window).unwrap_or_default();
            let name = self.updates.name();
            ensure!(found.iter().copied().eq(1..=count), "{name}: {window:?} has {found:?}, expected 1 to {count}");
            let found = closed.remove(&window).unwrap_or_default();
            let name = self.closed.name();
            let is_open = found.is_empty() && time < window.end + GRACE + TIME_SLACK;
            ensure!(is_open || found == [count], "{name}: {window:?} has {found:?}, expected [{count}]");
        }
        ensure!(updates.is_empty() && closed.is_empty(), "windows without input: {updates:?} {closed:?}");
        Ok(())
    }
}

fn window_of(record: &Record<String, u64>, size: Duration) -> Windowed<String> {
    let start = record.timestamp - record.timestamp % millis(size);
    Windowed { key: record.key.clone(), start, end: start + millis(size) }
}
