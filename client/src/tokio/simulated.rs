//! Lets a simulator replace tokio's sockets, so that a simulated service calls `connect` as in production.
//!
//! Invariant: a simulated client disables both TLS and the login, so no secret is sent in plain text.

use std::cell::Cell;

use crate::{
    Builder,
    driver::{Driver, Host},
    io::Now,
};

thread_local! {
    static HOST: Cell<Option<&'static dyn Host>> = const { Cell::new(None) };
}

/// From now on, clients that connect on this thread run on `host`, without TLS and without a login.
pub fn simulate_thread(host: &'static dyn Host) {
    HOST.set(Some(host));
}

pub(super) fn host() -> Option<impl Host> {
    HOST.get().map(Simulated)
}

struct Simulated(&'static dyn Host);

impl Host for Simulated {
    fn now(&self) -> Now {
        self.0.now()
    }

    fn spawn(&self, driver: Driver) {
        self.0.spawn(driver);
    }
}

impl Builder {
    pub(super) fn without_credentials(self) -> Self {
        self.cluster_config(|config| (config.tls, config.login) = (None, None))
    }
}
