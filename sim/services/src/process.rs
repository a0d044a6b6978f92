//! One incarnation of a service instance: a tokio runtime that runs in steps.
//!
//! Invariant: a step ends exactly when tokio would put its thread to sleep, and takes no virtual time.

use std::{
    cell::Cell,
    future::poll_fn,
    pin::Pin,
    task::{Poll, Waker},
};

use kauri_sim_client::time::Instant;
use tokio::runtime::{Builder, Runtime};

/// The result of a service's main function.
pub(crate) type Exit = Result<(), String>;
type Main = Pin<Box<dyn Future<Output = Exit>>>;
pub(crate) type Program = Box<dyn Fn() -> Main>;

struct Idle {
    next_timer: Option<Instant>,
}

thread_local! {
    /// Wakes the `block_on` of the current step.
    static STEP: Cell<Option<Waker>> = const { Cell::new(None) };
    static IDLE: Cell<Option<Idle>> = const { Cell::new(None) };
}

/// Ends the current step, because no task is ready.
pub(crate) fn become_idle(next_timer: Option<Instant>) {
    if let Some(step) = STEP.take() {
        IDLE.set(Some(Idle { next_timer }));
        step.wake();
    }
}

pub(crate) struct Process {
    runtime: Runtime,
    main: Main,
    next_timer: Option<Instant>,
}

impl Process {
    pub(crate) fn start(program: &Program) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a tokio runtime can be built");
        Self { runtime, main: program(), next_timer: None }
    }

    /// Runs all tasks until they wait, or until the main function returns.
    pub(crate) fn step(&mut self) -> Option<Exit> {
        self.runtime.block_on(poll_fn(|context| {
            if let Some(Idle { next_timer }) = IDLE.take() {
                self.next_timer = next_timer;
                return Poll::Ready(None);
            }
            STEP.set(Some(context.waker().clone()));
            self.main.as_mut().poll(context).map(Some)
        }))
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.next_timer
    }
}

impl Drop for Process {
    /// Destructors may spawn tasks, which needs a current runtime.
    fn drop(&mut self) {
        let _runtime = self.runtime.enter();
        self.main = Box::pin(std::future::pending());
    }
}
