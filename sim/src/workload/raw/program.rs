//! Runs a sequential client as an async program in virtual time.
//!
//! Invariant: a program awaits only its [`AsyncKafka`], and has at most one request in flight. So it needs no waker:
//! it continues when that request has ended, or when its pause is over.

use std::{
    cell::{RefCell, RefMut},
    collections::BTreeMap,
    future::poll_fn,
    mem,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use kauri_protocol::{ErrorCode, RequestMessage, Str, api::ApiKey};

use super::{
    kafka::{Kafka, PRODUCE_BY_NAME_MAX, version},
    wire::{self, RequestResult},
};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::History,
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
};

/// Why an operation did not succeed.
#[derive(Debug)]
pub(crate) enum CallError {
    /// No response arrived. The request may have been executed, or may still be.
    Lost,
    /// The response has this error. [`ErrorCode::None`] if it has none, but lacks the result, such as a leader.
    Code(ErrorCode),
    /// A correct cluster could not have sent the response.
    Violation(String),
}

impl<T: Into<String>> From<T> for CallError {
    fn from(violation: T) -> Self {
        Self::Violation(violation.into())
    }
}

/// Fails unless `error` is [`ErrorCode::None`].
pub(crate) fn check(error: ErrorCode) -> Result<(), CallError> {
    if error.is_ok() { Ok(()) } else { Err(CallError::Code(error)) }
}

/// How long a client waits between a response and its next request.
#[derive(Clone, Copy)]
pub(crate) struct Pacing {
    /// The mean of the random pause.
    pub(crate) pause: Span,
    /// The cap on that mean after the chaos, so that clients with many steps finish in time.
    pub(crate) healed_pause_max: Span,
    /// The pause after a failure.
    pub(crate) backoff: Span,
}

impl Pacing {
    pub(crate) fn new(pause: Span, backoff: Span) -> Self {
        Self { pause, healed_pause_max: Span::milliseconds(50), backoff }
    }
}

/// A program's handle to its connections and its clock. Clones share them.
#[derive(Clone)]
pub(crate) struct AsyncKafka(Rc<RefCell<State>>);

struct State {
    kafka: Kafka<()>,
    pacing: Pacing,
    versions: BTreeMap<ApiKey, i16>,
    now: Instant,
    /// The end of the current pause. `None` while a request is in flight.
    resume_at: Option<Instant>,
    result: Option<RequestResult<()>>,
    /// The run's history, which is moved here while the program runs.
    history: History,
    is_healed: bool,
    is_done: bool,
    /// These three describe a client that does not finish.
    last_request: Option<ApiKey>,
    last_error: Option<ErrorCode>,
    status: String,
}

impl AsyncKafka {
    /// Returns the handle, and a random stream for the program's own choices. `name` is the client id.
    pub(crate) fn new(name: String, plan: &Plan, pacing: Pacing) -> (Self, Rng) {
        let [own_rng, program_rng] = [0, 1].map(|stream| Rng::new(plan.seed, &name, 0, stream));
        let state = State {
            kafka: Kafka::new(name, plan, own_rng),
            pacing,
            versions: BTreeMap::new(),
            now: Instant::default(),
            resume_at: Some(Instant::default() + Span::seconds(3)),
            result: None,
            history: History::default(),
            is_healed: false,
            is_done: false,
            last_request: None,
            last_error: None,
            status: String::new(),
        };
        (Self(Rc::new(RefCell::new(state))), program_rng)
    }

    /// `main` must return or call [`Self::mark_done`] after the chaos. Its error fails the run.
    pub(crate) fn spawn(self, main: impl Future<Output = Result<(), String>> + 'static) -> Box<dyn Client> {
        Box::new(Program { kafka: self, main: Some(Box::pin(main)) })
    }

    /// Waits for the end of the current pause, and sends a request once, in the client's [version](Self::version).
    pub(crate) async fn call<M: RequestMessage>(&self, node: usize, request: &M) -> Result<M::Response, CallError> {
        self.call_version(node, request, self.version::<M>()).await
    }

    /// Like [`Self::call`], in the given version.
    pub(crate) async fn call_version<M: RequestMessage>(
        &self,
        node: usize,
        request: &M,
        version: i16,
    ) -> Result<M::Response, CallError> {
        let now = self.pause().await;
        self.connections().request(now, node, request, version, ());
        self.state().resume_at = None;
        self.state().last_request = Some(M::API.key);
        let result = poll_fn(|_| self.state().result.take().map_or(Poll::Pending, Poll::Ready)).await;
        let RequestResult::Response { mut body, .. } = result else { return Err(CallError::Lost) };
        Ok(wire::read(&mut body, version)?)
    }

    /// The client's version of an API, which is drawn on first use.
    pub(crate) fn version<M: RequestMessage>(&self) -> i16 {
        let State { versions, kafka, .. } = &mut *self.state();
        let drawn = *versions.entry(M::API.key).or_insert_with(|| version(&mut kafka.rng, M::API));
        match M::API.key {
            // Older versions cannot disable automatic topic creation.
            ApiKey::Metadata => drawn.max(4),
            // Version 0 returns a list of offsets.
            ApiKey::ListOffsets => drawn.max(1),
            ApiKey::Produce => drawn.min(PRODUCE_BY_NAME_MAX),
            _ => drawn,
        }
    }

    /// Backs off and returns `None` after a lost request or a retriable error. Any other error is a violation.
    pub(crate) fn tolerate<T>(&self, result: Result<T, CallError>) -> Result<Option<T>, String> {
        match result {
            Ok(value) => return Ok(Some(value)),
            Err(CallError::Lost) => self.back_off(None),
            Err(CallError::Code(error)) if error.is_retriable() || error.is_ok() => self.back_off(Some(error)),
            Err(CallError::Code(error)) => return Err(self.unexpected(error)),
            Err(CallError::Violation(violation)) => return Err(violation),
        }
        Ok(None)
    }

    /// Describes an error that the last request must not get.
    pub(crate) fn unexpected(&self, error: ErrorCode) -> String {
        format!("{} got {error}", self.state().last_request.expect("an error code follows a request"))
    }

    /// Replaces the current pause with the backoff.
    pub(crate) fn back_off(&self, error: Option<ErrorCode>) {
        let state = &mut *self.state();
        (state.resume_at, state.last_error) = (Some(state.now + state.pacing.backoff), error.or(state.last_error));
    }

    /// Replaces the current pause.
    pub(crate) fn set_pause(&self, pause: Span) {
        let state = &mut *self.state();
        state.resume_at = Some(state.now + pause);
    }

    /// Waits for the end of the current pause, or of the chaos. Returns the time, at which a following call is sent.
    pub(crate) async fn pause(&self) -> Instant {
        poll_fn(|_| if self.is_due() { Poll::Ready(self.now()) } else { Poll::Pending }).await
    }

    /// Whether the chaos is over.
    pub(crate) fn is_healed(&self) -> bool {
        self.state().is_healed
    }

    /// Reports that the work after the chaos has succeeded, for a program that keeps running.
    pub(crate) fn mark_done(&self) {
        self.state().is_done = true;
    }

    /// Says what the program works on, for the message of a run in which it does not finish.
    pub(crate) fn set_status(&self, status: String) {
        self.state().status = status;
    }

    pub(crate) fn name(&self) -> Str {
        Str::from(&self.connections().name)
    }

    pub(crate) fn now(&self) -> Instant {
        self.state().now
    }

    pub(crate) fn any_node(&self) -> usize {
        self.connections().any_node()
    }

    /// Drop the result before any other use of this handle.
    pub(crate) fn connections(&self) -> RefMut<'_, Kafka<()>> {
        RefMut::map(self.state(), |state| &mut state.kafka)
    }

    /// Drop the result before any other use of this handle.
    pub(crate) fn history(&self) -> RefMut<'_, History> {
        RefMut::map(self.state(), |state| &mut state.history)
    }

    fn is_due(&self) -> bool {
        let state = self.state();
        state.resume_at.is_some_and(|at| at <= state.now)
    }

    fn state(&self) -> RefMut<'_, State> {
        self.0.borrow_mut()
    }
}

type Main = Pin<Box<dyn Future<Output = Result<(), String>>>>;

struct Program {
    kafka: AsyncKafka,
    /// `None` once it has returned.
    main: Option<Main>,
}

impl Program {
    fn resume(&mut self, history: &mut History) {
        let Some(main) = &mut self.main else { return };
        mem::swap(history, &mut self.kafka.state().history);
        let poll = main.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        mem::swap(history, &mut self.kafka.state().history);
        let Poll::Ready(result) = poll else { return };
        self.main = None;
        self.kafka.mark_done();
        if let Err(violation) = result {
            history.refuse(format!("{}: {violation}", self.kafka.name()));
        }
    }
}

impl Client for Program {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        let state = &mut *self.kafka.state();
        if matches!(input, ClientInput::Heal) {
            state.is_healed = true;
            state.pacing.pause = state.pacing.pause.min(state.pacing.healed_pause_max);
            state.resume_at = state.resume_at.map(|at| at.min(now));
        }
        state.kafka.handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        let has_result = {
            let state = &mut *self.kafka.state();
            state.now = now;
            while let Some(result) = state.kafka.next(now, history) {
                state.result = Some(result);
                state.resume_at = Some(now + state.kafka.rng.exponential(state.pacing.pause));
            }
            state.result.is_some()
        };
        if has_result || self.kafka.is_due() {
            self.resume(history);
        }
        self.kafka.connections().poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let state = self.kafka.state();
        state.resume_at.filter(|_| self.main.is_some()).into_iter().chain(state.kafka.next_deadline()).min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.kafka.state().is_done
    }

    fn waits_for(&self, _history: &History) -> String {
        let State { kafka, status, last_request, last_error, .. } = &*self.kafka.state();
        let summary = format!("{} has not finished {status}", kafka.name);
        format!("{}; its last request was {last_request:?}, its last error {last_error:?}", summary.trim_end())
    }
}
