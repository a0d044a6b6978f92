//! A schema registry with Confluent's API, whose state is in the topic [`TOPIC`].
//!
//! `kauri registry` runs [`serve`]. Tests use [`in_memory`], and simulated services [`in_topic`].
//!
//! Invariant: a change takes effect only if its writer had seen all earlier ones, so instances need no leader.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod api;
mod compatibility;
mod instance;
mod logins;
mod references;
mod refusal;
mod registration;
mod rights;
mod server;
mod state;
mod stored;

use std::sync::{Mutex, PoisonError};

use kauri_client::Client;
use kauri_schema::{Call, Registry, Transport};
use slog::{Discard, Logger, o};

pub use self::server::{Handshake, Setup, serve};
use self::{
    api::{Outcome, Request},
    instance::Instance,
    refusal::to_response,
    state::State,
};

/// It has one partition and unlimited retention. The first change creates it.
pub const TOPIC: &str = "_kauri_schemas";

/// An empty registry within this process, with all rules of the server. It needs no cluster and no runtime.
pub fn in_memory() -> Registry {
    Registry::with(InMemory(State::in_memory().into()))
}

/// An instance within this process. It shares its state with all others on that cluster, which may be simulated.
pub fn in_topic(client: &Client) -> Registry {
    Registry::with(Instance::new(client.clone(), None, Logger::root(Discard, o!())))
}

struct InMemory(Mutex<State>);

impl Transport for InMemory {
    fn call<'a>(&'a self, method: &'a str, path: &'a str, body: &'a str) -> Call<'a> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let outcome = Request::parse(method, path, body.as_bytes()).and_then(|request| request.decide(&state));
        let response = to_response(outcome.map(|Outcome { body, change }| {
            if let Some(change) = change {
                assert!(state.apply(change), "a change fits the state that it was made for");
            }
            body
        }));
        Box::pin(async { Ok(response) })
    }
}
