//! The simulated machine of one service instance. It starts, pauses, kills and restarts the process.
//!
//! Invariant: faults strike only while every task is at an await point. A dead process's bytes may still arrive.

use std::{collections::VecDeque, rc::Rc};

use kauri_client::Bytes;
use kauri_sim_client::{
    connection::{self, ClientEffects, ClientInput},
    digest::Digest,
    drivers::Drivers,
    pipe::{CRASH_WITHIN, InstanceFault},
    rng::Rng,
    time::{Instant, Span},
};

use crate::{
    hang::Hang,
    host::{self, Turn},
    journal,
    observer::{self, Progress},
    outside::Link,
    process::{Process, Program},
};

const RESTART_AFTER_ERROR: Span = Span::seconds(1);
/// How often a machine checks whether its first process may start.
const START_CHECK: Span = Span::milliseconds(100);
/// A process that sends one of these requests uses a consumer group.
const GROUP_APIS: [&str; 5] = ["JoinGroup", "ConsumerGroupHeartbeat", "OffsetFetch", "OffsetCommit", "TxnOffsetCommit"];

enum State {
    Down { until: Instant },
    Running(Process),
    Finished,
}

/// A crash that is waiting for its trigger.
struct Crash {
    requests_left: usize,
    latest: Instant,
    down: Span,
}

pub(crate) struct Machine {
    name: &'static str,
    program: Program,
    progress: Rc<Progress>,
    state: State,
    drivers: Drivers,
    outside: Link,
    nodes: usize,
    /// Picks the node to dial when the service's bootstrap address names no simulated node.
    resolver: Rng,
    /// Sorted by time.
    faults: VecDeque<(Instant, InstanceFault)>,
    crash: Option<Crash>,
    paused_until: Option<Instant>,
    hang: Option<Hang>,
}

impl Machine {
    pub(crate) fn new(
        seed: u64,
        nodes: usize,
        name: &'static str,
        program: Program,
        progress: Rc<Progress>,
        faults: VecDeque<(Instant, InstanceFault)>,
    ) -> Self {
        Self {
            name,
            program,
            progress,
            state: State::Down { until: Instant::default() },
            drivers: Drivers::new(0, Rng::new(seed, &format!("randomness of {name}"), 0, 0)),
            outside: Link::new(Rng::new(seed, &format!("outside of {name}"), 0, 0)),
            nodes,
            resolver: Rng::new(seed, &format!("resolver of {name}"), 0, 0),
            faults,
            crash: None,
            paused_until: None,
            hang: None,
        }
    }

    pub(crate) fn with_hang(self, hang: Option<Hang>) -> Self {
        Self { hang, ..self }
    }

    fn begin_faults(&mut self, now: Instant) {
        while let Some(&(_, fault)) = self.faults.front().filter(|(at, _)| *at <= now) {
            self.faults.pop_front();
            journal::note(format_args!("fault: {fault}"));
            match fault {
                InstanceFault::Outage { lasting } => self.outside.begin_outage(now + lasting),
                _ if !matches!(self.state, State::Running(_)) => {}
                InstanceFault::Pause { lasting } => self.paused_until = self.paused_until.max(Some(now + lasting)),
                InstanceFault::Crash { requests, down } => {
                    self.crash = Some(Crash { requests_left: requests, latest: now + CRASH_WITHIN, down });
                }
            }
        }
    }

    fn start_or_resume(&mut self, now: Instant) {
        if self.paused_until.take_if(|until| *until <= now).is_some() {
            journal::note("resumes");
        }
        if matches!(self.state, State::Down { until } if until <= now) {
            self.state = if self.name == observer::NAME || self.progress.has_topics.get() {
                journal::note("starts");
                State::Running(Process::start(&self.program))
            } else {
                State::Down { until: now + START_CHECK }
            };
        }
    }

    /// Polls the tasks and the SDK's drivers in turn until all are idle. Returns the next state if the process ends.
    fn run(&mut self, now: Instant, effects: &mut ClientEffects) -> Option<State> {
        let State::Running(process) = &mut self.state else { return None };
        let mut is_active = self.paused_until.is_none();
        loop {
            if let Some(crash) = self.crash.take_if(|crash| crash.requests_left == 0 || crash.latest <= now) {
                journal::note("crashes");
                return Some(State::Down { until: now + crash.down });
            }
            if !is_active {
                return None;
            }
            let exit = process.step();
            let started = host::take_started();
            let (calls, sent_before) = (started.calls.len(), effects.sends.len());
            started.calls.into_iter().for_each(|call| self.outside.call(now, call));
            self.drivers.start(started.drivers);
            match exit {
                Some(Ok(())) => {
                    journal::note("finishes");
                    return Some(State::Finished);
                }
                Some(Err(error)) => {
                    journal::service_error(&error);
                    return Some(State::Down { until: now + RESTART_AFTER_ERROR });
                }
                None => is_active = self.drivers.poll(now, effects),
            }
            if let Some(crash) = &mut self.crash {
                crash.requests_left = crash.requests_left.saturating_sub(calls + effects.sends.len() - sent_before);
            }
        }
    }

    /// One turn of the machine, after an input or at its deadline.
    pub(crate) fn poll(&mut self, now: Instant, inputs: Vec<ClientInput>) -> ClientEffects {
        let mut effects = ClientEffects::default();
        inputs.into_iter().for_each(|input| self.drivers.handle(input));
        host::set_turn(Some(Turn { instance: self.name, now }));
        self.begin_faults(now);
        self.outside.poll(now);
        self.start_or_resume(now);
        if let Some(next) = self.run(now, &mut effects) {
            self.progress.set_awaited(self.name, !matches!(next, State::Finished));
            (self.crash, self.paused_until) = (None, None);
            let process = std::mem::replace(&mut self.state, next);
            host::kill(|| {
                self.drivers.kill(&mut effects);
                drop(process);
            });
        }
        for (_, host) in &mut effects.dials {
            if connection::node_of(host).is_none_or(|node| node >= self.nodes) {
                *host = connection::host(self.resolver.index(self.nodes));
            }
        }
        for (_, frame) in &effects.sends {
            let api = record_request(frame);
            if GROUP_APIS.contains(&api) && matches!(self.state, State::Running(_)) {
                self.progress.set_awaited(self.name, false);
            }
        }
        if let Some(hang) = &mut self.hang {
            hang.apply(now, &mut effects);
        }
        host::set_turn(None);
        effects
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let process = match &self.state {
            State::Down { until } => Some(*until),
            State::Running(_) if self.paused_until.is_some() => self.paused_until,
            State::Running(process) => process.next_deadline().into_iter().chain(self.drivers.next_deadline()).min(),
            State::Finished => None,
        };
        let (fault, crash) = (self.faults.front().map(|(at, _)| *at), self.crash.as_ref().map(|crash| crash.latest));
        let hang = self.hang.as_ref().and_then(Hang::next_deadline);
        [process, fault, crash, hang, self.outside.next_deadline()].into_iter().flatten().min()
    }
}

/// Returns the name of the request's API.
fn record_request(frame: &[Bytes]) -> &'static str {
    // The API key follows the length prefix.
    let key = frame.iter().flatten().skip(4).take(2).fold(0, |key, byte| key << 8 | i16::from(*byte));
    let api = kauri_protocol::api::name(key).unwrap_or("a request");
    let mut digest = Digest::default();
    digest.slices(frame);
    journal::action(format_args!("sends {api} with hash {:016x}", digest.value()));
    api
}
