//! Models state outside Kauri, such as a database, and the calls in flight to it.
//!
//! Invariant: a call takes effect at most once, even if its caller stops waiting. It fails only in an outage.

use std::{
    collections::BTreeMap,
    fmt,
    panic::Location,
    sync::{Mutex, MutexGuard},
};

use kauri_sim_client::{
    rng::Rng,
    time::{Instant, Span},
};
use tokio::sync::oneshot;

use crate::{host, journal};

/// The one-way latency of a call or reply: its minimum, its normal maximum, and its maximum in an outage.
const DELAY_MIN: Span = Span::milliseconds(1);
const DELAY_MAX: Span = Span::milliseconds(20);
const OUTAGE_DELAY_MAX: Span = Span::seconds(3);

/// A value that survives crashes: the model of a database or of another system. Copies share the value.
///
/// ```no_run
/// # use std::collections::BTreeSet;
/// # use kauri_sim_services::{Outside, Simulation};
/// let database = Outside::new(BTreeSet::new());
/// Simulation::new()
///     .service("writer", 2, async move |instance| {
///         database.call(move |names| names.insert(instance.name())).await.map(drop)
///     })
///     .check(|_| assert_eq!(database.lock().len(), 2));
/// ```
#[derive(Debug)]
pub struct Outside<T: 'static>(&'static Mutex<T>);

/// A call to an [`Outside`] got no reply. It may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unavailable;

impl<T> Outside<T> {
    /// Each run starts with its own value, which is never dropped.
    pub fn new(value: T) -> Self {
        Self(Box::leak(Box::new(Mutex::new(value))))
    }

    /// Applies `effect` atomically, like a transaction in a remote database. The call and its reply take virtual time.
    ///
    /// # Errors
    /// Fails during an outage, either before or after the effect is applied.
    ///
    /// # Cancel safety
    /// Once polled, the call may take effect even if the future is dropped or the instance crashes.
    #[track_caller]
    pub fn call<R: 'static>(
        self,
        effect: impl FnOnce(&mut T) -> R + 'static,
    ) -> impl Future<Output = Result<R, Unavailable>> {
        let caller = Location::caller();
        async move {
            let (sender, reply) = oneshot::channel();
            journal::action(format_args!("calls outside at {caller}"));
            host::call(Box::new(move || {
                let result = effect(&mut self.lock());
                Box::new(move || drop(sender.send(result)))
            }));
            reply.await.map_err(|_| Unavailable)
        }
    }

    /// Applies `effect` at once, like a write to a local disk.
    ///
    /// # Errors
    /// Fails without effect if called from a destructor of a crashed instance.
    #[track_caller]
    pub fn call_sync<R>(self, effect: impl FnOnce(&mut T) -> R) -> Result<R, Unavailable> {
        if host::is_killed() {
            return Err(Unavailable);
        }
        journal::action(format_args!("calls outside at {}", Location::caller()));
        Ok(effect(&mut self.lock()))
    }

    /// Locks the value, for `check` and `until`. A service may hold the guard while nothing else uses the value, but
    /// then its destructors can change the value after a crash.
    ///
    /// # Panics
    /// If an earlier guard is still alive.
    #[track_caller]
    pub fn lock(self) -> MutexGuard<'static, T> {
        self.0.try_lock().expect("drop the guard of Outside::lock before you lock it again")
    }
}

impl<T> Clone for Outside<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Outside<T> {}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an outside call got no reply; it may have taken effect")
    }
}

impl std::error::Error for Unavailable {}

/// A pending effect. The caller gets [`Unavailable`] if the call or its reply is dropped.
pub(crate) type Call = Box<dyn FnOnce() -> Reply>;
type Reply = Box<dyn FnOnce()>;

enum Message {
    Call(Call),
    Reply(Reply),
}

/// The simulated network link between one machine and all [`Outside`] values.
pub(crate) struct Link {
    rng: Rng,
    in_flight: BTreeMap<Instant, Vec<Message>>,
    outage_ends: Instant,
}

impl Link {
    pub(crate) fn new(rng: Rng) -> Self {
        Self { rng, in_flight: BTreeMap::new(), outage_ends: Instant::default() }
    }

    /// Starts an outage, during which messages are slow and a third of them are lost.
    pub(crate) fn begin_outage(&mut self, until: Instant) {
        self.outage_ends = self.outage_ends.max(until);
    }

    pub(crate) fn call(&mut self, now: Instant, call: Call) {
        self.send(now, Message::Call(call));
    }

    pub(crate) fn poll(&mut self, now: Instant) {
        while let Some(due) = self.in_flight.first_entry().filter(|first| *first.key() <= now) {
            for message in due.remove() {
                let is_lost = now < self.outage_ends && self.rng.below(3) == 0;
                match message {
                    Message::Call(_) if is_lost => journal::note("an outside call fails before its effect"),
                    Message::Reply(_) if is_lost => journal::note("an outside call fails after its effect"),
                    Message::Call(call) => self.send(now, Message::Reply(call())),
                    Message::Reply(reply) => reply(),
                }
            }
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.in_flight.keys().next().copied()
    }

    fn send(&mut self, now: Instant, message: Message) {
        let most = if now < self.outage_ends && self.rng.coin() { OUTAGE_DELAY_MAX } else { DELAY_MAX };
        self.in_flight.entry(now + self.rng.span(DELAY_MIN, most)).or_default().push(message);
    }
}
