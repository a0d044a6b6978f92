//! Measures how busy the core's thread is, which limits a node before the machine's cores do.
//!
//! Invariant: the core's thread only adds to a counter. Another task reads the system's figures.

use std::{
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use kauri_core::{
    io::{Input, ShardLoad},
    metrics::{Family, Kind},
};
use tokio::time::{Instant, sleep};

use super::event::{Events, send_input};
use crate::os;

const INTERVAL: Duration = Duration::from_secs(30);

/// The nanoseconds in which the core's thread was not waiting for an event.
#[derive(Clone, Debug, Default)]
pub(crate) struct BusyTime(Arc<AtomicU64>);

impl BusyTime {
    pub(super) fn add(&self, time: Duration) {
        self.0.fetch_add(time.as_nanos() as u64, Relaxed);
    }

    fn total(&self) -> Duration {
        Duration::from_nanos(self.0.load(Relaxed))
    }

    pub(super) fn measure(&self) -> Family {
        let help = "Time in which the one thread for all partitions had work. At a rate of 1 it limits the node.";
        Family::single(Kind::Counter, "kauri_shard_busy_seconds_total", help, self.total().as_secs_f64())
    }
}

/// Totals at one moment.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    busy: Duration,
    process: Duration,
    idle: Duration,
}

impl Sample {
    fn take(busy: &BusyTime) -> Self {
        Self {
            at: Instant::now(),
            busy: busy.total(),
            process: os::processor_time().unwrap_or_default(),
            idle: os::idle_time().unwrap_or_default(),
        }
    }

    fn load_since(self, before: Self, cores: usize) -> ShardLoad {
        let rate = |now: Duration, earlier: Duration| now.saturating_sub(earlier).div_duration_f64(self.at - before.at);
        // A container cannot use all idle cores of its machine.
        let idle_cores = rate(self.idle, before.idle).min(cores as f64 - rate(self.process, before.process));
        ShardLoad {
            busy_percent: (100.0 * rate(self.busy, before.busy)).min(100.0) as u8,
            idle_cores: idle_cores as u16,
        }
    }
}

/// Reports the load until the task is aborted.
pub(super) async fn report(busy: BusyTime, events: Events) {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let mut before = Sample::take(&busy);
    loop {
        sleep(INTERVAL).await;
        let now = Sample::take(&busy);
        send_input(&events, Input::ShardLoad(now.load_since(before, cores)));
        before = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cores_that_the_process_may_use_count_as_idle() {
        let before = Sample::take(&BusyTime::default());
        let now = Sample {
            at: before.at + INTERVAL,
            busy: INTERVAL * 9 / 10,
            process: before.process + INTERVAL * 7 / 2,
            idle: before.idle + INTERVAL * 12,
        };
        assert_eq!(now.load_since(before, 16), ShardLoad { busy_percent: 90, idle_cores: 12 });
        assert_eq!(now.load_since(before, 4).idle_cores, 0);
    }
}
