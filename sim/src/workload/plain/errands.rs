//! The frame of clients that do one thing after the other: ask, wait for what becomes of it, pause, ask again.
//!
//! Owns when something is asked, and that a client comes to an end when it has done everything since the chaos is over. What
//! is asked, and what an answer may be, is the errand's to know.

use std::fmt;

use kauri_protocol::{ErrorCode, Reader};

use super::{kafka::Kafka, wire::Heard};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::History,
    time::{Instant, Span},
};

/// After the chaos whoever takes many steps has to come to an end in time.
const HEAL_PAUSE: Span = Span::milliseconds(50);

/// See the module head.
pub(crate) trait Errand {
    type Step: Copy + fmt::Debug;
    /// Pause before a question whose answer did not help.
    const RETRY: Span;

    fn kafka(&self) -> &Kafka<Self::Step>;

    fn kafka_mut(&mut self) -> &mut Kafka<Self::Step>;

    /// Asks for what is to be done next, and says what that is.
    fn ask(&mut self, now: Instant) -> Self::Step;

    /// Takes the answer to what was asked last. One that cannot be is an error.
    fn answered(&mut self, now: Instant, step: Self::Step, version: i16, body: &mut Reader) -> Result<(), String>;

    /// Nobody knows what became of it.
    fn lost(&mut self, step: Self::Step);

    /// Whether it is known whom to ask.
    fn knows_whom(&self) -> bool;

    /// Whether the next request follows the last response without a pause.
    fn is_urgent(&self) -> bool {
        false
    }

    /// The chaos is over: from now on everything has to be done once more.
    fn heal(&mut self);

    fn has_done_everything(&self) -> bool;

    /// What the last refusal said.
    fn last_error(&self) -> Option<ErrorCode>;
}

pub(crate) struct Errands<E: Errand> {
    errand: E,
    name: String,
    pause: Span,
    /// What was asked last.
    step: Option<E::Step>,
    asked: bool,
    act_at: Instant,
}

impl<E: Errand> Errands<E> {
    /// `pause`: between two questions on average.
    pub(crate) fn new(errand: E, pause: Span) -> Self {
        let name = errand.kafka().name.clone();
        Self { errand, name, pause, step: None, asked: false, act_at: Instant::default() + Span::seconds(3) }
    }
}

impl<E: Errand> Client for Errands<E> {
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
                Heard::Answer { what, version, mut body } => {
                    if let Err(error) = self.errand.answered(now, what, version, &mut body) {
                        history.refuse(format!("{}: {error}", self.name));
                    }
                }
                Heard::Lost { what } => self.errand.lost(what),
            }
            if !self.errand.knows_whom() {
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
