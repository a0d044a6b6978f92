//! The interface between a [`Client`](crate::Client) and its runtime: a clock, and a way to run drivers.
//!
//! Applications do not need this module: the crate has a [`Host`] for tokio. Kauri's simulator is another host, and
//! polls the same futures in virtual time. A handle shares a state machine with a [`Driver`]; they signal each other
//! only through wakers. Invariant: the state machine is locked for short, synchronous steps, never across an await.

use std::{
    collections::BTreeMap,
    fmt,
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    task::{Context, Poll, Waker},
};

use crate::{
    handle::metrics::Counters,
    io::{ConnectionId, Effects, Input, Monotonic, Now, earliest},
    security::Tls,
};

/// Runs the drivers of a client; see [`Builder::connect_on`](crate::Builder::connect_on).
pub trait Host: Send + Sync + 'static {
    /// The monotonic clock never goes back. Called while a state machine is locked.
    fn now(&self) -> Now;

    /// Runs the driver until it is done.
    fn spawn(&self, driver: Driver);
}

/// One state machine of a client, with connections of its own. A host runs this loop:
///
/// 1. Pass the events of its connections to [`Driver::handle`]. The first input is [`Input::Random`].
/// 2. Call [`Driver::poll`] and carry out the effects.
/// 3. If [`Driver::is_done`], write what is left, close the connections and drop the driver.
/// 4. Wait for an input, for [`Driver::next_deadline`] or for [`Driver::poll_changed`].
///
/// When a driver is dropped, the futures that wait for it fail with [`ErrorKind::Closed`](crate::ErrorKind::Closed).
pub struct Driver {
    shared: Arc<dyn AnyShared>,
    tls: Option<Tls>,
    counters: Arc<Counters>,
    /// The addresses of open connections, for `tracing` events.
    addresses: BTreeMap<ConnectionId, (String, u16)>,
    deadline: Option<Monotonic>,
    is_done: bool,
    needs_backpressure: bool,
}

impl Driver {
    /// The TLS settings that the host must apply to all connections. They protect passwords and tokens.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Takes one event from the host. Call `poll` after the last event of a turn.
    pub fn handle(&mut self, input: Input) {
        match &input {
            Input::Connected(id) => {
                if let Some((host, port)) = self.addresses.get(id) {
                    self.counters.connections_opened.add(1);
                    tracing::debug!(host, port, "connected to a broker");
                }
            }
            Input::Closed(id) => self.lose(*id, &"the connection was closed"),
            Input::Unreachable(id, reason) => self.lose(*id, reason),
            Input::Oversized(id) => self.lose(*id, &"a response is too long"),
            Input::Rejected(id, error) => self.lose(*id, error),
            Input::Frame(..) | Input::Random(_) => {}
        }
        self.shared.handle(input);
    }

    /// Appends to `effects`, and wakes the futures that can go on.
    pub fn poll(&mut self, effects: &mut Effects) {
        let (dials, closes) = (effects.dials.len(), effects.closes.len());
        (self.deadline, self.is_done) = self.shared.poll(effects);
        self.addresses.extend(effects.dials[dials..].iter().map(|it| (it.connection, (it.host.clone(), it.port))));
        for connection in &effects.closes[closes..] {
            if let Some((host, port)) = self.addresses.remove(connection) {
                tracing::debug!(host, port, "closed a connection to a broker");
            }
        }
    }

    /// When to poll again, as of the last poll.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.deadline
    }

    /// Whether the driver's handles were closed or dropped and no work is left, as of the last poll.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Whether this driver sends requests without responses (`acks=0`). The host must then not poll it while its write
    /// buffers are full. Other drivers must still be polled, or their timeouts never fire.
    pub fn needs_backpressure(&self) -> bool {
        self.needs_backpressure
    }

    /// Returns `Ready` if a handle has changed the state machine since the last `Ready`, so that it needs a poll.
    pub fn poll_changed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.shared.poll_changed(context)
    }

    fn lose(&mut self, id: ConnectionId, reason: &dyn fmt::Display) {
        if let Some((host, port)) = self.addresses.remove(&id) {
            self.counters.connections_failed.add(1);
            tracing::info!(host, port, %reason, "a connection to a broker failed");
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.shared.end();
    }
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// A state machine together with the futures that wait for its results.
pub(crate) trait Machine: Send + 'static {
    fn handle(&mut self, now: Now, input: Input);
    fn poll(&mut self, now: Now, effects: &mut Effects);
    fn next_deadline(&self) -> Option<Monotonic>;
    /// Takes the last poll's `tracing` event. Emit it after unlocking: a log subscriber may use this client.
    fn take_event(&mut self) -> Option<Box<dyn FnOnce()>> {
        None
    }
    /// See [`Driver::needs_backpressure`].
    fn needs_backpressure(&self) -> bool {
        false
    }
    /// Signals that no more work will be submitted. Once closing has begun, it is called before every poll.
    fn close(&mut self, _now: Now) {}
    /// Whether nothing is left to do after `close`.
    fn is_done(&self) -> bool;
    /// Called when the driver is dropped. `_is_intact` is false if the state machine has panicked.
    fn end(&mut self, _is_intact: bool) {}
}

/// A type-erased [`Shared`].
trait AnyShared: Send + Sync {
    fn handle(&self, input: Input);
    /// Returns the next deadline, and whether the machine is done.
    fn poll(&self, effects: &mut Effects) -> (Option<Monotonic>, bool);
    fn poll_changed(&self, context: &mut Context<'_>) -> Poll<()>;
    fn close(&self);
    fn end(&self);
    fn poll_ended(&self, context: &mut Context<'_>) -> Poll<()>;
}

/// Starts the drivers of one client, and closes them.
pub(crate) struct Drivers {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) counters: Arc<Counters>,
    tls: Option<Tls>,
    started: Mutex<Started>,
}

#[derive(Default)]
struct Started {
    all: Vec<Weak<dyn AnyShared>>,
    is_closed: bool,
}

impl Drivers {
    pub(crate) fn new(host: Arc<dyn Host>, tls: Option<Tls>) -> Self {
        Self { host, counters: Arc::default(), tls, started: Mutex::default() }
    }

    pub(crate) fn start<M: Machine>(&self, machine: M) -> Owner<M> {
        let needs_backpressure = machine.needs_backpressure();
        let mut started = lock(&self.started);
        let state = State {
            machine,
            is_closing: started.is_closed,
            has_ended: false,
            has_changed: false,
            driver: None,
            waiters: Vec::new(),
            wake_at: None,
        };
        let shared = Arc::new(Shared { state: Mutex::new(state), host: Arc::clone(&self.host) });
        let type_erased: Arc<dyn AnyShared> = shared.clone();
        started.all.retain(|it| it.strong_count() > 0);
        started.all.push(Arc::downgrade(&type_erased));
        drop(started);
        self.host.spawn(Driver {
            shared: type_erased,
            tls: self.tls.clone(),
            counters: Arc::clone(&self.counters),
            addresses: BTreeMap::new(),
            deadline: None,
            is_done: false,
            needs_backpressure,
        });
        Owner(shared)
    }

    /// Closes all drivers, including any that start later, and waits until they have ended.
    pub(crate) async fn close(&self) {
        let all: Vec<_> = {
            let mut started = lock(&self.started);
            started.is_closed = true;
            started.all.iter().filter_map(Weak::upgrade).collect()
        };
        all.iter().for_each(|it| it.close());
        for it in all {
            poll_fn(|context| it.poll_ended(context)).await;
        }
    }
}

/// Ignores poisoning, so that handles can still see that a panic has ended the driver.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Shared<M> {
    state: Mutex<State<M>>,
    host: Arc<dyn Host>,
}

pub(crate) struct State<M> {
    pub(crate) machine: M,
    pub(crate) is_closing: bool,
    pub(crate) has_ended: bool,
    has_changed: bool,
    driver: Option<Waker>,
    /// Woken after the next poll.
    waiters: Vec<Waker>,
    /// A waiter needs a poll at this time.
    wake_at: Option<Monotonic>,
}

impl<M> State<M> {
    /// Whether the machine accepts more work.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_closing && !self.has_ended
    }

    /// Requests a poll of the machine.
    pub(crate) fn wake_driver(&mut self) {
        self.has_changed = true;
    }

    /// Whether `deadline` has passed. If not, sets an alarm that wakes the waiting futures by the deadline.
    pub(crate) fn has_passed(&mut self, now: Now, deadline: Monotonic) -> bool {
        if now.monotonic < deadline && self.wake_at.is_none_or(|wake_at| deadline < wake_at) {
            self.wake_at = Some(deadline);
            self.wake_driver();
        }
        deadline <= now.monotonic
    }
}

impl<M> Shared<M> {
    /// The current time. Read it inside [`Shared::with`], so that the state machine never sees time go back.
    pub(crate) fn now(&self) -> Now {
        self.host.now()
    }

    pub(crate) fn with<R>(&self, action: impl FnOnce(&mut State<M>) -> R) -> R {
        let mut state = lock(&self.state);
        let result = action(&mut state);
        let driver = if state.has_changed { state.driver.take() } else { None };
        drop(state);
        driver.into_iter().for_each(Waker::wake);
        result
    }

    /// If `condition` returns `None`, waits for the driver's next poll. After the driver ends, `condition` must return `Some`.
    pub(crate) fn poll_for<T>(
        &self,
        context: &mut Context<'_>,
        condition: impl FnOnce(&mut State<M>) -> Option<T>,
    ) -> Poll<T> {
        self.with(|state| {
            let found = condition(state);
            if found.is_none() && !state.waiters.iter().any(|waiter| waiter.will_wake(context.waker())) {
                state.waiters.push(context.waker().clone());
            }
            found.map_or(Poll::Pending, Poll::Ready)
        })
    }

    pub(crate) async fn wait_for<T>(&self, mut condition: impl FnMut(&mut State<M>) -> Option<T>) -> T {
        poll_fn(|context| self.poll_for(context, &mut condition)).await
    }

    fn begin_to_close(&self) {
        self.with(|state| {
            state.is_closing = true;
            state.wake_driver();
        });
    }

    fn with_then_wake<R>(&self, action: impl FnOnce(&mut State<M>) -> R) -> R {
        let (result, waiters) = self.with(|state| (action(state), std::mem::take(&mut state.waiters)));
        waiters.into_iter().for_each(Waker::wake);
        result
    }
}

impl<M: Machine> AnyShared for Shared<M> {
    fn handle(&self, input: Input) {
        self.with(|state| state.machine.handle(self.now(), input));
    }

    fn poll(&self, effects: &mut Effects) -> (Option<Monotonic>, bool) {
        let (polled, event) = self.with_then_wake(|state| {
            let now = self.now();
            state.has_changed = false;
            state.wake_at.take_if(|wake_at| *wake_at <= now.monotonic);
            if state.is_closing {
                state.machine.close(now);
            }
            state.machine.poll(now, effects);
            let deadline = earliest(state.machine.next_deadline(), state.wake_at);
            ((deadline, state.is_closing && state.machine.is_done()), state.machine.take_event())
        });
        event.into_iter().for_each(|emit| emit());
        polled
    }

    fn poll_changed(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = lock(&self.state);
        if std::mem::take(&mut state.has_changed) {
            return Poll::Ready(());
        }
        state.driver = Some(context.waker().clone());
        Poll::Pending
    }

    fn close(&self) {
        self.begin_to_close();
    }

    fn end(&self) {
        self.with_then_wake(|state| {
            state.has_ended = true;
            state.machine.end(!self.state.is_poisoned());
        });
    }

    fn poll_ended(&self, context: &mut Context<'_>) -> Poll<()> {
        self.poll_for(context, |state| state.has_ended.then_some(()))
    }
}

impl<M> fmt::Debug for Shared<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

/// A handle's reference to its machine. When it is dropped, the machine finishes its work and the driver ends.
#[derive(Debug)]
pub(crate) struct Owner<M>(Arc<Shared<M>>);

impl<M> Drop for Owner<M> {
    fn drop(&mut self) {
        self.0.begin_to_close();
    }
}

impl<M> std::ops::Deref for Owner<M> {
    type Target = Arc<Shared<M>>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// Forces an always-ready handle to yield periodically, so that its driver also runs on a single-threaded runtime.
#[derive(Debug, Default)]
pub(crate) struct Budget(usize);

impl Budget {
    /// Equals tokio's cooperative budget per task.
    const RECORDS: usize = 128;

    pub(crate) fn spend(&mut self, records: usize) {
        self.0 += records;
    }

    /// If this is true, the caller wakes itself and returns `Pending`.
    pub(crate) fn must_yield(&mut self) -> bool {
        let is_spent = self.0 >= Self::RECORDS;
        if is_spent {
            self.0 = 0;
        }
        is_spent
    }
}
