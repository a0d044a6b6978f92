//! A driver for sequential clients: send a request, wait for its result, pause, repeat.
//!
//! The driver times the requests, and stops once the client has finished its work after the chaos. The
//! [`SequentialClient`] builds the requests and checks the responses.

use std::fmt;

use kauri_protocol::{ErrorCode, Reader};

use super::{kafka::Kafka, wire::RequestResult};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::History,
    time::{Instant, Span},
};

/// The cap on the mean pause after the chaos, so that clients with many steps finish in time.
const HEAL_PAUSE: Span = Span::milliseconds(50);

/// A client that sends one request at a time.
pub(crate) trait SequentialClient {
    type Step: Copy + fmt::Debug;
    /// The backoff while the target node is unknown.
    const RETRY: Span;

    fn kafka(&self) -> &Kafka<Self::Step>;

    fn kafka_mut(&mut self) -> &mut Kafka<Self::Step>;

    /// Sends the next request and returns its step.
    fn ask(&mut self, now: Instant) -> Self::Step;

    /// Handles the response to the last request. Fails if a correct cluster could not have sent it.
    fn on_response(&mut self, now: Instant, step: Self::Step, version: i16, body: &mut Reader) -> Result<(), String>;

    /// Handles a request whose outcome is unknown.
    fn lost(&mut self, step: Self::Step);

    /// Whether the leader or coordinator for the next request is known.
    fn knows_target(&self) -> bool;

    /// Whether the next request follows the last response without a pause.
    fn is_urgent(&self) -> bool {
        false
    }

    /// Called when the chaos ends: each kind of step must now succeed once more.
    fn heal(&mut self);

    fn has_done_everything(&self) -> bool;

    fn last_error(&self) -> Option<ErrorCode>;
}

pub(crate) struct SequentialDriver<E: SequentialClient> {
    errand: E,
    name: String,
    pause: Span,
    /// The step of the last request.
    step: Option<E::Step>,
    asked: bool,
    act_at: Instant,
}

impl<E: SequentialClient> SequentialDriver<E> {
    /// `pause` is the mean time between requests.
    pub(crate) fn new(errand: E, pause: Span) -> Self {
        let name = errand.kafka().name.clone();
        Self { errand, name, pause, step: None, asked: false, act_at: Instant::default() + Span::seconds(3) }
    }
}

impl<E: SequentialClient> Client for SequentialDriver<E> {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        if matches!(input, ClientInput::Heal) {
            self.errand.heal();
            self.pause = self.pause.min(HEAL_PAUSE);
            self.act_at = self.act_at.min(now);
        }
        self.errand.kafka_mut().handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        while let Some(told) = self.errand.kafka_mut().next(now, history) {
            self.asked = false;
            let pause = self.errand.kafka_mut().rng.exponential(self.pause);
            self.act_at = now + pause;
            match told {
                RequestResult::Response { what, version, mut body } => {
                    if let Err(error) = self.errand.on_response(now, what, version, &mut body) {
                        history.refuse(format!("{}: {error}", self.name));
                    }
                }
                RequestResult::Lost { what } => self.errand.lost(what),
            }
            if !self.errand.knows_target() {
                self.act_at = now + E::RETRY;
            } else if self.errand.is_urgent() {
                self.act_at = now;
            }
        }
        if !self.asked && !self.errand.has_done_everything() && now >= self.act_at {
            self.step = Some(self.errand.ask(now));
            self.asked = true;
        }
        self.errand.kafka_mut().poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let act = (!self.asked && !self.errand.has_done_everything()).then_some(self.act_at);
        [act, self.errand.kafka().next_deadline()].into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.errand.has_done_everything()
    }

    fn waits_for(&self, _history: &History) -> String {
        let (name, step, error) = (&self.name, self.step, self.errand.last_error());
        format!("{name} could not do this since the chaos is over: {step:?}; the last error was {error:?}")
    }
}
