//! The host for tokio: sockets, clocks, one task for each driver, and the process's environment.
//!
//! Invariant: this module has no Kafka logic. It only passes bytes, time and wake-ups to and from drivers.

mod clock;
mod environment;
pub(crate) mod simulated;
mod socket;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
mod tls;
#[cfg(feature = "tls")]
mod verifier;

use std::{future::poll_fn, sync::Arc};

use ::tokio::{
    runtime::Handle,
    sync::{Notify, mpsc},
};

use self::{
    clock::Clock,
    socket::{INPUTS_MAX, Sockets},
};
use crate::{
    Builder, Client, Error, Result,
    driver::{Driver, Host},
    io::{Effects, Input, Now},
    security::{AccessError, Secret, Tls},
};

/// How many inputs are taken in one turn.
const INPUTS_PER_TURN: usize = 64;

/// Connects to a cluster with the default settings; [`Client::builder`] has the others.
///
/// `bootstrap` is one or more `host:port`, separated by commas. See [`Builder::connect`] for cancel safety.
///
/// # Errors
/// As [`Builder::connect`].
pub async fn connect(bootstrap: impl AsRef<str>) -> Result<Client> {
    Client::builder(bootstrap).connect().await
}

impl Builder {
    /// Connects on the current tokio runtime, which needs I/O and time enabled. The client stops with the runtime.
    ///
    /// # Errors
    /// Fails as soon as every bootstrap address has failed once, unless [`Builder::retry_for`] is set. It also fails if
    /// no broker responds at the address that it advertises, and if a login or certificate is refused.
    ///
    /// # Cancel safety
    /// Dropping the future closes its connections.
    pub async fn connect(self) -> Result<Client> {
        if let Some(host) = simulated::host() {
            return self.without_credentials().connect_on(host).await;
        }
        let host = self.host()?;
        self.connect_on(host).await
    }

    /// Returns a client at once, which connects when it is first used.
    ///
    /// # Errors
    /// As [`Builder::connect_lazy_on`] and [`Tls::check`], and [`Error::Config`] outside of a tokio runtime.
    pub fn connect_lazy(self) -> Result<Client> {
        if let Some(host) = simulated::host() {
            return self.without_credentials().connect_lazy_on(host);
        }
        let host = self.host()?;
        self.connect_lazy_on(host)
    }

    fn host(&self) -> Result<Tokio> {
        self.tls_config().map(Tls::check).transpose()?;
        let outside = |_| Error::Config("there is no tokio runtime; connect within #[tokio::main]".to_owned());
        Ok(Tokio { runtime: Handle::try_current().map_err(outside)?, clock: Clock::start() })
    }
}

impl Tls {
    /// Finds malformed certificates and keys without a connection.
    ///
    /// # Errors
    /// [`AccessError::TlsConfig`] with the first mistake, or if the feature `tls` is off.
    pub fn check(&self) -> Result<(), AccessError> {
        tls::Connector::new(self).map(drop)
    }
}

struct Tokio {
    runtime: Handle,
    clock: Clock,
}

impl Host for Tokio {
    fn now(&self) -> Now {
        self.clock.now()
    }

    fn spawn(&self, driver: Driver) {
        self.runtime.spawn(drive(driver, self.clock));
    }
}

async fn drive(mut driver: Driver, clock: Clock) {
    let (sender, mut inputs) = mpsc::channel(INPUTS_MAX);
    let room = Arc::new(Notify::new());
    let mut sockets = Sockets::new(sender, Arc::clone(&room), driver.tls());
    let mut effects = Effects::default();
    let mut seed = vec![0; 32];
    // Only SCRAM needs the seed, and reports an error without it.
    let mut first = getrandom::getrandom(&mut seed).is_ok().then(|| Input::Random(Secret::new(seed)));
    loop {
        let arrived = first.take().into_iter().chain(std::iter::from_fn(|| inputs.try_recv().ok()));
        for input in arrived.take(INPUTS_PER_TURN) {
            if let Input::Closed(connection)
            | Input::Oversized(connection)
            | Input::Unreachable(connection, _)
            | Input::Rejected(connection, _) = input
            {
                sockets.forget(connection);
            }
            driver.handle(input);
        }
        // Under backpressure, skip the poll until `room` is notified.
        let mut deadline = None;
        if sockets.have_room() || !driver.needs_backpressure() {
            driver.poll(&mut effects);
            sockets.apply(&mut effects);
            deadline = driver.next_deadline();
        }
        if driver.is_done() {
            break;
        }
        ::tokio::select! {
            input = inputs.recv() => first = input,
            () = poll_fn(|context| driver.poll_changed(context)) => {}
            () = room.notified() => {}
            () = clock.sleep_until(deadline) => {}
        }
    }
    sockets.finish().await;
}
