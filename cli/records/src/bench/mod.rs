//! The loops of `kauri bench`, and what they measure.

mod consume;
mod histogram;
mod produce;
mod report;

use std::{
    io::Write,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    task::JoinHandle,
    time::{Instant, interval_at},
};

use self::report::Meter;
pub use self::{consume::ReadLoad, produce::WriteLoad};

/// The result of a benchmark.
pub struct Outcome {
    pub text: String,
    pub json: String,
    /// How many records were not written.
    pub failures: u64,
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

    fn finish(self) -> Outcome {
        let elapsed = self.start.elapsed();
        self.lines.abort();
        let meter = self.meter();
        Outcome { text: meter.summary(elapsed), json: meter.json(elapsed), failures: meter.failures() }
    }
}

fn lock(meter: &Mutex<Meter>) -> MutexGuard<'_, Meter> {
    // A panic cannot leave these plain counters inconsistent.
    meter.lock().unwrap_or_else(PoisonError::into_inner)
}
