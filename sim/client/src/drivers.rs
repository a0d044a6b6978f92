//! The SDK's drivers in one simulated process, with their sockets.
//!
//! Invariant: as on tokio, a driver is polled only after a wake-up, an input or its deadline.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
};

use kauri_client::{
    Secret,
    sans_io::{Driver, Input},
};

use crate::{
    connection::{ClientEffects, ClientInput},
    rng::Rng,
    sockets::{Sockets, instant},
    time::Instant,
};

/// The waker of one task. A new task is polled once.
pub struct Woken(AtomicBool);

impl Woken {
    pub fn new() -> Arc<Self> {
        Arc::new(Self(true.into()))
    }

    pub fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Running {
    driver: Driver,
    sockets: Sockets,
    woken: Arc<Woken>,
}

/// Runs the drivers that a [`Host`](kauri_client::sans_io::Host) was given.
pub struct Drivers {
    running: Vec<Running>,
    /// Allocates a range of socket ids for each new driver.
    sockets: Sockets,
    inputs: Vec<ClientInput>,
    random: Rng,
}

impl Drivers {
    /// `process` must be unique among the processes of one client. `random` replaces the system's randomness.
    pub fn new(process: u32, random: Rng) -> Self {
        Self { running: Vec::new(), sockets: Sockets::of_process(process), inputs: Vec::new(), random }
    }

    pub fn start(&mut self, drivers: Vec<Driver>) {
        for mut driver in drivers {
            driver.handle(Input::Random(Secret::new(self.random.next_u64().to_be_bytes())));
            self.running.push(Running { driver, sockets: self.sockets.another(), woken: Woken::new() });
        }
    }

    pub fn has(&self, input: &ClientInput) -> bool {
        self.running.iter().any(|running| running.sockets.has(input))
    }

    /// Keeps the input for the next poll.
    pub fn handle(&mut self, input: ClientInput) {
        self.inputs.push(input);
    }

    /// Polls the drivers that are due, and returns whether there were any.
    pub fn poll(&mut self, at: Instant, effects: &mut ClientEffects) -> bool {
        for input in std::mem::take(&mut self.inputs) {
            if let Some(running) = self.running.iter_mut().find(|running| running.sockets.has(&input)) {
                running.sockets.input(input).into_iter().for_each(|input| running.driver.handle(input));
                Arc::clone(&running.woken).wake();
            }
        }
        let mut was_due = false;
        self.running.retain_mut(|Running { driver, sockets, woken }| {
            if woken.take() || driver.next_deadline().is_some_and(|deadline| instant(deadline) <= at) {
                was_due = true;
                sockets.poll(effects, |effects| driver.poll(effects));
                let waker = Waker::from(Arc::clone(woken));
                if driver.poll_changed(&mut Context::from_waker(&waker)).is_ready() {
                    waker.wake();
                }
            }
            if driver.is_done() {
                sockets.restart(effects);
            }
            !driver.is_done()
        });
        was_due
    }

    pub fn next_deadline(&self) -> Option<Instant> {
        self.running.iter().filter_map(|running| running.driver.next_deadline().map(instant)).min()
    }

    /// Drops all drivers and closes their connections, as the end of a process does.
    pub fn kill(&mut self, effects: &mut ClientEffects) {
        self.running.drain(..).for_each(|mut running| running.sockets.restart(effects));
    }
}
