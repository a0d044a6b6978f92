//! Ends a run in which an instance never yields.
//!
//! Invariant: time spent waiting for a CPU does not count, so a busy machine fails no test.

use std::{fs, sync::Mutex, thread, time::Duration};

use crate::{
    child::{self, ChildMessage},
    host::Turn,
};

pub(crate) const HEADLINE: &str = "a service never waits, so virtual time stands still";
const ADVICE: &str = "It loops without waiting, or blocks its thread. Use tokio::time::sleep and the locks and channels of \
                      tokio::sync. For a long computation, raise Simulation::blocking_max.";
const INTERVAL: Duration = Duration::from_millis(50);

/// The current turn, and how much real time it has taken.
static WATCHED: Mutex<Option<(Turn, Duration)>> = Mutex::new(None);

pub(crate) fn watch(turn: Option<Turn>) {
    *WATCHED.lock().expect("the lock is not poisoned") = turn.map(|turn| (turn, Duration::ZERO));
}

/// Watches the turns of the calling thread.
#[expect(clippy::disallowed_methods, reason = "it measures real time, outside of the world")]
pub(crate) fn start(blocking_max: Duration) {
    let stat = fs::canonicalize("/proc/thread-self/stat").expect("/proc is mounted");
    let mut ticks_before = 0;
    thread::spawn(move || {
        loop {
            thread::sleep(INTERVAL);
            let Some((is_blocked, ticks)) = fs::read_to_string(&stat).ok().and_then(|stat| usage(&stat)) else {
                continue;
            };
            // Linux reports processor time in hundredths of a second.
            let computed = Duration::from_millis(10 * ticks.saturating_sub(ticks_before));
            ticks_before = ticks;
            if let Some((Turn { instance, now }, taken)) = &mut *WATCHED.lock().expect("the lock is not poisoned") {
                *taken += if is_blocked { INTERVAL } else { computed.min(INTERVAL) };
                if *taken > blocking_max {
                    child::send_to_parent(
                        ChildMessage::Failure,
                        format_args!("{HEADLINE}\n{now} {instance}: {ADVICE}"),
                    );
                    std::process::exit(1);
                }
            }
        }
    });
}

/// Whether a thread sleeps, and its user and system time: fields 3, 14 and 15 of proc_pid_stat(5).
fn usage(stat: &str) -> Option<(bool, u64)> {
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let ticks = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
    Some((fields[0] == "S", ticks(14)? + ticks(15)?))
}
