//! Thread-local context of the running instance, for the SDK, outside calls and the replaced libc functions.
//!
//! Invariant: the SDK drivers and outside calls that an instance starts are collected before another instance runs.

use std::cell::{Cell, RefCell};

use kauri_client::sans_io::{Driver, Host, Monotonic, Now};
use kauri_sim_client::time::{Instant, true_wall};

use crate::{outside::Call, watchdog};

/// The running instance and the current virtual time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Turn {
    pub(crate) instance: &'static str,
    pub(crate) now: Instant,
}

/// The SDK drivers and outside calls that an instance has started, for its machine to run.
#[derive(Default)]
pub(crate) struct Started {
    pub(crate) drivers: Vec<Driver>,
    pub(crate) calls: Vec<Call>,
}

thread_local! {
    // A plain `Cell`, because the replaced `clock_gettime` reads it, and an allocator may call that at any moment.
    static TURN: Cell<Option<Turn>> = const { Cell::new(None) };
    static IS_KILLED: Cell<bool> = const { Cell::new(false) };
    static STARTED: RefCell<Started> = RefCell::default();
}

pub(crate) fn turn() -> Option<Turn> {
    TURN.get()
}

pub(crate) fn set_turn(turn: Option<Turn>) {
    TURN.set(turn);
    watchdog::watch(turn);
}

pub(crate) fn call(call: Call) {
    STARTED.with_borrow_mut(|started| started.calls.push(call));
}

pub(crate) fn take_started() -> Started {
    STARTED.take()
}

/// Drops a killed process. Its destructors have no effect, because in production they would not run.
pub(crate) fn kill(drop_process: impl FnOnce()) {
    IS_KILLED.set(true);
    drop(std::panic::catch_unwind(std::panic::AssertUnwindSafe(drop_process)));
    drop(take_started());
    IS_KILLED.set(false);
}

pub(crate) fn is_killed() -> bool {
    IS_KILLED.get()
}

/// Replaces tokio as the SDK's runtime.
pub(crate) struct Sdk;

impl Host for Sdk {
    fn now(&self) -> Now {
        let now = turn().expect("only a service can use a client; a check reads topics from its `Run`").now;
        Now { monotonic: Monotonic(now.0), wall_ms: true_wall(now) }
    }

    fn spawn(&self, driver: Driver) {
        STARTED.with_borrow_mut(|started| started.drivers.push(driver));
    }
}
