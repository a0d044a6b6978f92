//! The line `clients`: settings of clients that a plan fixes, where the seed would choose them.
//!
//! Invariant: a client draws its own value even if the plan replaces it, so fixing one setting changes no other.

use std::ops::RangeInclusive;

use super::{limits::TIME_MAX, line::plan_line};
use crate::{rng::Chance, time::Span};

const TIMEOUTS: RangeInclusive<Span> = Span::milliseconds(100)..=TIME_MAX;

plan_line! {
    /// The seed chooses each absent setting, for each client on its own.
    #[derive(Copy, Default)]
    pub struct Behaviour {
        /// Of the SDK's clients, and of the raw clients that follow partition leaders.
        pub request_timeout: Option<Span> [TIMEOUTS],
        /// Of the SDK's clients.
        pub connect_timeout: Option<Span> [TIMEOUTS],
        /// The SDK's clients refresh their metadata at this age, even without an error.
        pub metadata_age: Option<Span> [TIMEOUTS],
        /// Of the SDK's producers.
        pub delivery_timeout: Option<Span> [TIMEOUTS],
        pub linger: Option<Span> [Span::ZERO..=Span::seconds(1)],
        pub in_flight: Option<usize> [1..=5],
        /// The chance that a producer's process restarts instead of sending.
        pub restarts: Option<Chance>,
        /// The chance that a raw producer drops its batches and raises its epoch after a lost response.
        pub gives_up: Option<Chance>,
        /// The chance that a raw producer sends a batch ahead of its predecessor.
        pub overtakes: Option<Chance>,
        /// Whether the SDK's consumers pause for some seconds now and then. They do unless this is false.
        pub consumers_pause: Option<bool>,
    }
}
