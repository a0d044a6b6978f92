//! `kauri bench`: measures what a cluster can do, with the same client that applications use.

mod consume;
mod histogram;
mod produce;
mod report;

use std::{
    io::Write,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use clap::{Args, Subcommand};
use tokio::{
    task::JoinHandle,
    time::{Instant, interval_at},
};

use self::report::Meter;
use super::{
    cluster::block_on,
    failure::{CommandError, ExitStatus, Failure},
    say,
};

/// Measures how fast records are written and read
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri bench produce --size 100 --duration 30s\n  \
                        kauri bench consume --json")]
pub(super) struct Bench {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Produce(produce::Produce),
    Consume(consume::Consume),
}

/// Why a benchmark fails.
#[derive(Debug, thiserror::Error)]
enum BenchError {
    #[error("{0} records were not written")]
    BenchFailures(u64),
}

impl CommandError for BenchError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl Bench {
    pub(super) fn run(self) -> Result<(), Failure> {
        if cfg!(debug_assertions) {
            eprintln!("kauri: this build is not optimised: measure with `cargo build --release -p kauri-cli`");
        }
        block_on(async {
            match self.action {
                Action::Produce(produce) => produce.run().await,
                Action::Consume(consume) => consume.run().await,
            }
        })
    }
}

/// A benchmark in progress: counts, and a line on standard error each second.
struct Run {
    start: Instant,
    meter: Arc<Mutex<Meter>>,
    lines: JoinHandle<()>,
}

impl Run {
    fn start() -> Self {
        const LINE_INTERVAL: Duration = Duration::from_secs(1);
        let start = Instant::now();
        let meter = Arc::new(Mutex::new(Meter::new()));
        let lines = tokio::spawn({
            let meter = Arc::clone(&meter);
            async move {
                let mut interval = interval_at(start + LINE_INTERVAL, LINE_INTERVAL);
                loop {
                    interval.tick().await;
                    let line = lock(&meter).progress(start.elapsed());
                    // A closed standard error does not stop the benchmark.
                    drop(std::io::stderr().write_all(line.as_bytes()));
                }
            }
        });
        Self { start, meter, lines }
    }

    fn meter(&self) -> MutexGuard<'_, Meter> {
        lock(&self.meter)
    }

    fn finish(self, json: bool) -> Result<(), Failure> {
        let elapsed = self.start.elapsed();
        self.lines.abort();
        let meter = self.meter();
        say(&if json { meter.json(elapsed) } else { meter.summary(elapsed) })?;
        match meter.failures() {
            0 => Ok(()),
            failures => Err(BenchError::BenchFailures(failures).into()),
        }
    }
}

fn lock(meter: &Mutex<Meter>) -> MutexGuard<'_, Meter> {
    // A panic cannot leave these plain counters inconsistent.
    meter.lock().unwrap_or_else(PoisonError::into_inner)
}
