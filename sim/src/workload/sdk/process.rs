//! A process that runs an async program on the SDK's handles, in virtual time.
//!
//! Owns the program's future, its drivers and their sockets. Invariant: as on tokio, a future or driver is polled only
//! after a wake-up, an input or its deadline. So a lost wake-up in the SDK stalls the program until the next event.

use std::{
    future::{pending, poll_fn},
    pin::{Pin, pin},
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
};

use kauri_client::sans_io::{Driver, Host, Now};

use super::{
    drivers::{Drivers, Woken},
    now,
};
use crate::{
    client::{ClientEffects, ClientInput},
    rng::Rng,
    time::{Instant, Span},
};

/// More turns than this at one instant count as a busy loop.
const TURNS_MAX: usize = 100_000;

type Main = Pin<Box<dyn Future<Output = ()>>>;

/// The simulated async runtime that replaces tokio.
#[derive(Clone, Default)]
pub(crate) struct Runtime(Arc<Mutex<Requests>>);

#[derive(Default)]
struct Requests {
    now: Instant,
    spawned: Vec<Driver>,
    /// The end of the program's earliest sleep.
    alarm: Option<Instant>,
    paused_until: Option<Instant>,
    has_crashed: bool,
}

impl Runtime {
    pub(crate) async fn sleep(&self, span: Span) {
        let until = self.requests().now + span;
        poll_fn(|_| {
            let mut requests = self.requests();
            if until <= requests.now {
                return Poll::Ready(());
            }
            requests.alarm = Some(requests.alarm.map_or(until, |alarm| alarm.min(until)));
            Poll::Pending
        })
        .await;
    }

    /// Polls the future at least once, and drops it if it takes longer than `span`.
    pub(crate) async fn within<F: IntoFuture>(&self, span: Span, future: F) -> Option<F::Output> {
        let (mut future, mut sleep) = (pin!(future.into_future()), pin!(self.sleep(span)));
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => sleep.as_mut().poll(context).map(|()| None),
        })
        .await
    }

    /// Suspends the program and its drivers for `span`, as SIGSTOP does. Inputs are queued meanwhile.
    pub(crate) async fn pause(&self, span: Span) {
        let until = self.requests().now + span;
        self.requests().paused_until = Some(until);
        self.sleep(span).await;
    }

    /// Ends the process, as SIGKILL does. The program starts again.
    pub(crate) async fn crash<T>(&self) -> T {
        self.requests().has_crashed = true;
        pending().await
    }

    fn requests(&self) -> MutexGuard<'_, Requests> {
        self.0.lock().expect("the mutex is not poisoned, because a panic ends the run")
    }
}

impl Host for Runtime {
    fn now(&self) -> Now {
        now(self.requests().now)
    }

    fn spawn(&self, driver: Driver) {
        self.requests().spawned.push(driver);
    }
}

pub(crate) struct Process {
    runtime: Runtime,
    program: Box<dyn Fn(Runtime) -> Main>,
    main: Option<Main>,
    woken: Arc<Woken>,
    drivers: Drivers,
}

impl Process {
    /// `number` must be unique among the processes of one client.
    pub(crate) fn new<F: Future<Output = ()> + 'static>(
        number: u32,
        random: Rng,
        program: impl Fn(Runtime) -> F + 'static,
    ) -> Self {
        let runtime = Runtime::default();
        Self {
            main: Some(Box::pin(program(runtime.clone()))),
            program: Box::new(move |runtime| Box::pin(program(runtime))),
            runtime,
            woken: Woken::new(),
            drivers: Drivers::new(number, random),
        }
    }

    pub(crate) fn has(&self, input: &ClientInput) -> bool {
        self.drivers.has(input)
    }

    pub(crate) fn handle(&mut self, input: ClientInput) {
        self.drivers.handle(input);
    }

    /// Runs until nothing more can happen at this instant.
    pub(crate) fn poll(&mut self, at: Instant, effects: &mut ClientEffects) {
        self.runtime.requests().now = at;
        self.runtime.requests().paused_until.take_if(|until| *until <= at);
        for _ in 0..TURNS_MAX {
            if self.runtime.requests().paused_until.is_some() {
                return;
            }
            let spawned = std::mem::take(&mut self.runtime.requests().spawned);
            self.drivers.start(spawned);
            let has_driven = self.drivers.poll(at, effects);
            if !self.poll_program(at, effects) && !has_driven {
                return;
            }
        }
        panic!("the SDK is in a busy loop at {at}");
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let requests = self.runtime.requests();
        requests.paused_until.or_else(|| self.drivers.next_deadline().into_iter().chain(requests.alarm).min())
    }

    /// Polls the program if it was woken or its timer has expired. Returns whether it was polled.
    fn poll_program(&mut self, at: Instant, effects: &mut ClientEffects) -> bool {
        if !self.woken.take() && self.runtime.requests().alarm.is_none_or(|alarm| at < alarm) {
            return false;
        }
        self.runtime.requests().alarm = None;
        let waker = Waker::from(Arc::clone(&self.woken));
        self.main.take_if(|main| main.as_mut().poll(&mut Context::from_waker(&waker)).is_ready());
        if std::mem::take(&mut self.runtime.requests().has_crashed) {
            // Drop the drivers first, so that the program's destructors cannot send requests.
            let spawned = std::mem::take(&mut self.runtime.requests().spawned);
            drop(spawned);
            self.drivers.kill(effects);
            self.main = Some((self.program)(self.runtime.clone()));
            waker.wake();
        }
        true
    }
}

impl Drop for Process {
    /// Breaks the reference cycle between the runtime and its spawned drivers.
    fn drop(&mut self) {
        let spawned = self.runtime.0.lock().map(|mut requests| std::mem::take(&mut requests.spawned));
        drop(spawned.ok());
    }
}
