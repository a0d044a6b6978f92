//! The connections between the service and the nodes: counts their requests, and blocks the one that the case names.
//!
//! The nodes' threads call this module, so a request is blocked at an exact point. The run does the rest of the fault.
//!
//! Invariant: as with TCP, a connection has no gaps. After a delayed request all later ones wait, and after a dropped
//! response no other arrives. At most one fault fires in a run.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::{Buf, Bytes};
use kauri::{os::ProcessGroup, testing::Interceptor};
use kauri_core::{
    ids::ConnectionId,
    io::{ClientSend, Effects, Input},
};
use kauri_protocol::{
    ApiKey, Reader, RequestHeader, ResponseHeader,
    messages::{Request, Response},
};
use tokio::time::Instant;

use super::{
    FaultTest,
    case::{Case, Fault, Target},
    groups::Groups,
    output::Identify,
    requests::{Observations, Summary},
    service::Instance,
    timeline::Timeline,
};

pub(super) struct SharedTraffic(Mutex<Traffic>);

pub(super) struct Traffic {
    pub(super) observed: Observations,
    pub(super) timeline: Timeline,
    case: Option<Case>,
    identify: Identify,
    outputs: Vec<String>,
    /// The open connections of the service.
    connections: BTreeMap<Route, Instance>,
    /// The number of connections that each instance has opened.
    connects: BTreeMap<Instance, usize>,
    /// By connection and correlation id.
    pending: BTreeMap<(Route, i32), Pending>,
    executed: BTreeMap<Target, u64>,
    /// The requests so far that the case could have hit.
    candidates: u64,
    /// The case hits no request while the run prepares its moment.
    is_preparing: bool,
    processes: BTreeMap<Instance, ProcessGroup>,
    /// The request whose sender is stopped until its response shows whether it is the hit, by connection and event.
    stopped: Option<(Route, usize)>,
    /// When each instance last sent a new offset outside of a transaction.
    last_commits: BTreeMap<Instance, Instant>,
    /// The shortest time between two of those from one instance.
    commit_gap: Option<Duration>,
    last_write: Instant,
    hit: Option<Hit>,
    blocked: Option<(Route, Block)>,
}

/// The request at which the fault has fired.
#[derive(Clone, Copy)]
pub(super) struct Hit {
    pub(super) sender: Instance,
    pub(super) node: i32,
    pub(super) time: Instant,
    /// Its position in the timeline.
    pub(super) event: usize,
    /// Whether the sender has committed input since, outside of a transaction.
    pub(super) is_overtaken: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    node: i32,
    connection: ConnectionId,
}

struct Pending {
    header: RequestHeader,
    /// With its position in the timeline. `None` for Metadata.
    summary: Option<(Summary, usize)>,
}

enum Block {
    Requests { held: Vec<Input>, is_released: bool },
    Responses { must_close: bool },
}

impl SharedTraffic {
    pub(super) fn new(test: &FaultTest, case: Option<Case>) -> Self {
        Self(Mutex::new(Traffic {
            observed: Observations::default(),
            timeline: Timeline::new(),
            is_preparing: case.as_ref().is_some_and(|case| case.fault == Fault::KillBusy),
            processes: BTreeMap::new(),
            stopped: None,
            last_commits: BTreeMap::new(),
            commit_gap: None,
            case,
            identify: test.identify.clone(),
            outputs: test.outputs().cloned().collect(),
            connections: BTreeMap::new(),
            connects: BTreeMap::new(),
            pending: BTreeMap::new(),
            executed: BTreeMap::new(),
            candidates: 0,
            last_write: Instant::now(),
            hit: None,
            blocked: None,
        }))
    }

    /// The nodes stand still while the guard lives.
    pub(super) fn lock(&self) -> MutexGuard<'_, Traffic> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn groups(&self) -> Groups {
        self.lock().observed.groups.clone()
    }

    /// Adds an action of the test to the timeline.
    pub(super) fn note(&self, text: String) {
        self.lock().timeline.add(None, text, Vec::new());
    }
}

impl Interceptor for SharedTraffic {
    fn input(&self, node: i32, mut input: Input) -> Option<Input> {
        match input {
            // The first listener serves the test itself, --setup and --check.
            Input::ClientConnected { connection, listener: listener @ 1.., ref mut address, .. } => {
                let instance = Instance(listener);
                *address = instance.address();
                let mut traffic = self.lock();
                traffic.connections.insert(Route { node, connection }, instance);
                *traffic.connects.entry(instance).or_default() += 1;
            }
            Input::ClientFrame { connection, ref frame } => {
                let mut traffic = self.lock();
                traffic.request(Route { node, connection }, frame.clone());
                return traffic.unless_held(Route { node, connection }, input);
            }
            Input::ClientCredit { connection, .. } => {
                return self.lock().unless_held(Route { node, connection }, input);
            }
            Input::ClientClosed { connection } => self.lock().forget(|route| route == Route { node, connection }),
            _ => {}
        }
        Some(input)
    }

    fn released(&self, node: i32) -> Vec<Input> {
        match &mut self.lock().blocked {
            Some((route, Block::Requests { held, is_released: true })) if route.node == node => mem::take(held),
            _ => Vec::new(),
        }
    }

    fn effects(&self, node: i32, effects: &mut Effects) {
        let mut traffic = self.lock();
        for send in &effects.client_sends {
            traffic.responses(node, send);
        }
        if let Some((route, Block::Responses { must_close })) = &mut traffic.blocked
            && route.node == node
        {
            effects.client_sends.retain(|send| send.connection != route.connection);
            if mem::take(must_close) {
                effects.client_aborts.push(route.connection);
            }
        }
    }
}

impl Traffic {
    pub(super) fn hit(&self) -> Option<Hit> {
        self.hit
    }

    /// How many requests of each kind have succeeded.
    pub(super) fn executed(&self) -> &BTreeMap<Target, u64> {
        &self.executed
    }

    /// When the service last wrote to a checked topic, or committed something new.
    pub(super) fn last_write(&self) -> Instant {
        self.last_write
    }

    pub(super) fn last_commit(&self) -> Option<Instant> {
        self.last_commits.values().max().copied()
    }

    /// `None` if no instance has committed twice.
    pub(super) fn commit_gap(&self) -> Option<Duration> {
        self.commit_gap
    }

    pub(super) fn is_preparing(&self) -> bool {
        self.is_preparing
    }

    /// The case may hit from now on.
    pub(super) fn end_preparation(&mut self) {
        self.is_preparing = false;
    }

    /// `None` before the instance's processes end, so that no signal goes to a stranger with their id.
    pub(super) fn set_processes(&mut self, instance: Instance, group: Option<ProcessGroup>) {
        self.processes.remove(&instance);
        self.processes.extend(group.map(|group| (instance, group)));
    }

    pub(super) fn connects(&self, instance: Instance) -> usize {
        self.connects.get(&instance).copied().unwrap_or(0)
    }

    pub(super) fn is_connected(&self, instance: Instance) -> bool {
        self.connections.values().any(|sender| *sender == instance)
    }

    /// Lets the delayed requests arrive in their node's next turn.
    pub(super) fn release(&mut self) {
        if let Some((_, Block::Requests { is_released, .. })) = &mut self.blocked {
            *is_released = true;
        }
    }

    /// A killed node reports no closed connections, and uses their ids again after its restart.
    pub(super) fn node_killed(&mut self, node: i32) {
        self.forget(|route| route.node == node);
    }

    fn forget(&mut self, is_closed: impl Fn(Route) -> bool) {
        if let Some((route, _)) = self.stopped.take_if(|(route, _)| is_closed(*route)) {
            self.set_paused(route, false);
        }
        self.connections.retain(|route, _| !is_closed(*route));
        self.pending.retain(|(route, _), _| !is_closed(*route));
        self.blocked.take_if(|(route, _)| is_closed(*route));
    }

    fn set_paused(&self, route: Route, is_paused: bool) {
        self.processes.get(&self.connections[&route]).into_iter().for_each(|group| group.set_paused(is_paused));
    }

    fn unless_held(&mut self, route: Route, input: Input) -> Option<Input> {
        if let Some((blocked, Block::Requests { held, is_released })) = &mut self.blocked
            && *blocked == route
            && (!*is_released || !held.is_empty())
        {
            held.push(input);
            return None;
        }
        Some(input)
    }

    /// Ignores a malformed request, which the node refuses.
    fn request(&mut self, route: Route, frame: Bytes) {
        let Some(&sender) = self.connections.get(&route) else { return };
        let mut reader = Reader::new(frame);
        let Ok(header) = RequestHeader::decode(&mut reader) else { return };
        let Ok(request) = Request::decode(header.api_key, &mut reader, header.api_version) else { return };
        let key = (route, header.correlation_id);
        let Some(mut summary) = self.observed.request(sender, &request, &self.identify) else {
            if header.api_key == ApiKey::Metadata {
                self.pending.insert(key, Pending { header, summary: None });
            }
            return;
        };
        let event = self.timeline.add(Some(sender), mem::take(&mut summary.text), mem::take(&mut summary.records));
        self.note_write(&summary);
        if summary.targets.contains(&Target::OffsetCommit)
            && let Some(gap) = self.last_commits.insert(sender, Instant::now()).map(|last| last.elapsed())
        {
            self.commit_gap = Some(self.commit_gap.map_or(gap, |shortest| shortest.min(gap)));
        }
        match self.case_at(&summary) {
            Some(case) if case.fault.precedes_execution() => self.aim(route, &summary, event),
            // A service that does not wait for the response would finish its work before the kill.
            Some(case) if case.fault.kills_after_execution() && case.occurrence == self.candidates + 1 => {
                self.stopped = Some((route, event));
                self.set_paused(route, true);
            }
            _ => {}
        }
        if matches!(request, Request::Produce(produce) if produce.acks == 0) {
            // No response will tell whether it has succeeded.
            self.succeeded(route, &summary, event);
        } else {
            self.pending.insert(key, Pending { header, summary: Some((summary, event)) });
        }
    }

    fn responses(&mut self, node: i32, send: &ClientSend) {
        let route = Route { node, connection: send.connection };
        if !self.connections.contains_key(&route) {
            return;
        }
        let mut frames = Bytes::from(send.slices.concat());
        while let Ok(length) = frames.try_get_u32() {
            let frame = frames.split_to(length as usize);
            let Ok(correlation_id) = frame.clone().try_get_i32() else { continue };
            let Some(Pending { header, summary }) = self.pending.remove(&(route, correlation_id)) else { continue };
            let mut reader = Reader::new(frame);
            let response = ResponseHeader::decode(&mut reader, header.api_key, header.api_version)
                .and_then(|_| Response::decode(header.api_key, &mut reader, header.api_version));
            let error = self.observed.response(response.expect("the node's own response is well-formed"));
            let Some((summary, event)) = summary else { continue };
            self.timeline.add_result(event, error.map_or("ok", |error| error.name()));
            if error.is_none() {
                self.succeeded(route, &summary, event);
            } else if self.stopped.take_if(|stopped| *stopped == (route, event)).is_some() {
                self.set_paused(route, false);
            }
        }
    }

    fn succeeded(&mut self, route: Route, request: &Summary, event: usize) {
        self.observed.executed(request);
        self.note_write(request);
        for target in &request.targets {
            *self.executed.entry(target.clone()).or_default() += 1;
        }
        if let Some(hit) = &mut self.hit
            && hit.sender == self.connections[&route]
            && event > hit.event
        {
            hit.is_overtaken |= request.targets.iter().any(Target::commits_without_transaction);
        }
        self.stopped.take_if(|stopped| *stopped == (route, event));
        if self.case_at(request).is_some_and(|case| !case.fault.precedes_execution()) {
            self.aim(route, request, event);
        }
    }

    fn note_write(&mut self, request: &Summary) {
        // A service may write its metrics to another topic for ever.
        let is_unchecked = |target: &Target| matches!(target, Target::Produce(topic) if !self.outputs.contains(topic));
        if !request.targets.iter().all(is_unchecked) {
            self.last_write = Instant::now();
        }
    }

    /// The case, if it counts this request.
    fn case_at(&self, request: &Summary) -> Option<&Case> {
        let is_counting = !self.is_preparing && self.stopped.is_none();
        self.case.as_ref().filter(|case| is_counting && request.targets.contains(&case.target))
    }

    /// Counts a request, and fires the fault if this is the one of the case.
    fn aim(&mut self, route: Route, request: &Summary, event: usize) {
        let Some(&Case { fault, occurrence, .. }) = self.case_at(request) else { return };
        self.candidates += 1;
        if self.candidates != occurrence {
            return;
        }
        let block = if fault.precedes_execution() {
            self.timeline.add_result(event, "FAULT: the request is held back");
            Block::Requests { held: Vec::new(), is_released: false }
        } else {
            self.timeline.add_result(event, "FAULT: the response is lost");
            Block::Responses { must_close: fault == Fault::LoseResponse }
        };
        self.blocked = Some((route, block));
        let sender = self.connections[&route];
        self.hit = Some(Hit { sender, node: route.node, time: Instant::now(), event, is_overtaken: false });
    }
}
