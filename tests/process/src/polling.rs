//! Polling for conditions in other processes.

use std::{
    thread,
    time::{Duration, Instant},
};

const PAUSE: Duration = Duration::from_millis(10);

/// Polls until the closure returns a value. Panics after the timeout.
pub fn until<T>(what: &str, wait_max: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(response) = probe() {
            return response;
        }
        assert!(start.elapsed() < wait_max, "{what} did not happen within {wait_max:?}");
        thread::sleep(PAUSE);
    }
}
