//! One count in kauri-streams and in Kafka Streams, both exactly once and on disk, against the same broker.
//!
//! Both programs keep running, and take turns. A round measures from the commit of its input to the last count.

use std::{
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use kauri_tests::{cluster::Cluster, process::Process};

use crate::harness::Application;

const PARTITIONS: i32 = 4;
const KEYS: u64 = 100_000;
const ROUNDS: usize = 3;
/// A program is warm when a round is at most this much faster than its best one before.
const LEVEL: f64 = 1.05;
const WARM_UP_MAX: Duration = Duration::from_secs(240);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory with the jars of Kafka Streams and Throughput.class
    java: PathBuf,
    /// The records of a round
    #[arg(long, default_value_t = 2_000_000)]
    records: u64,
}

struct Side {
    process: Process,
    app: Application,
    written: u64,
}

impl Side {
    /// Returns the records per CPU second.
    fn round(&mut self, what: &str, records: u64) -> f64 {
        // The keys come in a scrambled order, and each equally often.
        let key = |number: u64| format!("user-{}", number * 48_271 % KEYS);
        self.app.write((0..records).map(|number| (key(number), format!("a purchase with the number {number}"))));
        self.written += records;
        let (began, before) = (Instant::now(), self.process.processor_time());
        let counts = self.app.read_counts(self.written, false);
        let (seconds, cpu) = (began.elapsed().as_secs_f64(), (self.process.processor_time() - before).as_secs_f64());
        assert!(counts.values().all(|count| *count == self.written / KEYS), "a count is wrong");
        let rate = records as f64 / cpu;
        println!(
            "{:5} {what}: {rate:7.0} records per CPU second, {seconds:.1} s, {} MiB",
            self.app.name,
            self.mebibytes()
        );
        rate
    }

    fn warm_up(&mut self, records: u64) {
        let (began, mut best) = (Instant::now(), 0.0);
        while began.elapsed() < WARM_UP_MAX {
            let rate = self.round("warm-up", records);
            if rate <= best * LEVEL {
                return;
            }
            best = rate;
        }
    }

    /// The peak of the resident memory.
    fn mebibytes(&self) -> u64 {
        self.process.memory_bytes("VmHWM") >> 20
    }
}

pub(crate) fn run(Options { java, records }: &Options) {
    assert!(records.is_multiple_of(KEYS), "--records must be a multiple of {KEYS}");
    let cluster = Cluster::start(1);
    let [ours, theirs] = ["rust", "java"].map(|name| Application::new(cluster.bootstrap(), name, PARTITIONS));
    let mut command = Command::new("java");
    command.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", &format!("{0}/*:{0}", java.display())]);
    let mut sides = [
        Side { process: ours.start(0, &[]), app: ours, written: 0 },
        Side { process: theirs.spawn(command.arg("Throughput"), 0), app: theirs, written: 0 },
    ];
    sides.iter_mut().for_each(|side| side.warm_up(*records));
    let rounds = [(); ROUNDS].map(|()| sides.each_mut().map(|side| side.round("measured", *records)));
    let [ours, theirs] = [0, 1].map(|side| {
        let mut rates = rounds.map(|round| round[side]);
        rates.sort_by(f64::total_cmp);
        (rates[ROUNDS / 2], sides[side].mebibytes() as f64)
    });
    let (speed, memory) = (ours.0 / theirs.0, ours.1 / theirs.1);
    println!("median records per CPU second: {:.0} against {:.0}, {speed:.2} times", ours.0, theirs.0);
    println!("peak memory: {} MiB against {} MiB, {memory:.2} times", ours.1, theirs.1);
    assert!(speed >= 2.0 && memory <= 0.25, "the goal of twice the throughput in a quarter of the memory is missed");
}
