//! The connections between the service and the nodes: counts their requests, and blocks the one that the case names.
//!
//! The nodes' threads call this module, so a request is blocked at an exact point. The run does the rest of the fault.
//!
//! Invariant: at most one fault fires in a run.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::{Buf, Bytes};
use kauri::{os::ProcessGroup, testing::Interceptor};
use kauri_core::io::{ClientSend, Effects, Input};
use kauri_protocol::{
    ApiKey, ErrorCode, Reader, RequestHeader, ResponseHeader,
    messages::{Request, Response},
};
use tokio::time::Instant;

use super::{
    FaultTest,
    case::{Case, Fault, Target},
    groups::Groups,
    requests::{Observations, Summary},
    run::STALL_TIME,
    service::Instance,
    timeline::Timeline,
};
use crate::fault::{ClusterFault, Fate, Route, Wire, can_fail, frames, usual_error};

/// Every member of a group gets these now and then.
const ROUTINE_ERRORS: [ErrorCode; 4] = [
    ErrorCode::MemberIdRequired,
    ErrorCode::RebalanceInProgress,
    ErrorCode::UnknownMemberId,
    ErrorCode::IllegalGeneration,
];

pub(super) struct SharedTraffic(Mutex<Traffic>);

pub(super) struct Traffic {
    pub(super) observed: Observations,
    pub(super) timeline: Timeline,
    case: Option<Case>,
    inputs: BTreeSet<String>,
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
    wire: Wire,
    /// Each completes "the nodes refused".
    refusals: BTreeSet<String>,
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

struct Pending {
    header: RequestHeader,
    /// With its position in the timeline. `None` for a request that is not there.
    summary: Option<(Summary, usize)>,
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
            inputs: test.input.iter().map(|(topic, _)| topic.clone()).collect(),
            outputs: test.outputs().cloned().collect(),
            connections: BTreeMap::new(),
            connects: BTreeMap::new(),
            pending: BTreeMap::new(),
            executed: BTreeMap::new(),
            candidates: 0,
            last_write: Instant::now(),
            hit: None,
            wire: Wire::default(),
            refusals: BTreeSet::new(),
        }))
    }

    /// The nodes stand still while the guard lives.
    pub(super) fn lock(&self) -> MutexGuard<'_, Traffic> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn groups(&self) -> Groups {
        self.lock().observed.groups.clone()
    }

    /// Adds an action of the test to the timeline, and returns its position.
    pub(super) fn note(&self, text: String) -> usize {
        self.lock().timeline.add(None, text, Vec::new())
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
            Input::ClientFrame { connection, ref mut frame } => self.lock().request(Route { node, connection }, frame),
            Input::ClientClosed { connection } => self.lock().forget(|route| route == Route { node, connection }),
            _ => {}
        }
        self.lock().wire.input(node, input)
    }

    fn released(&self, node: i32) -> Vec<Input> {
        self.lock().wire.released(node)
    }

    fn effects(&self, node: i32, effects: &mut Effects) {
        let mut traffic = self.lock();
        for send in &effects.client_sends {
            traffic.responses(node, send);
        }
        traffic.wire.effects(node, effects);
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

    /// A line for the end of a message, if the nodes have refused any request.
    pub(super) fn refusals(&self) -> Option<String> {
        let all = Vec::from_iter(self.refusals.iter().cloned()).join("; ");
        (!all.is_empty()).then(|| format!("\nThe nodes refused {all}"))
    }

    pub(super) fn connects(&self, instance: Instance) -> usize {
        self.connects.get(&instance).copied().unwrap_or(0)
    }

    pub(super) fn is_connected(&self, instance: Instance) -> bool {
        self.connections.values().any(|sender| *sender == instance)
    }

    /// Lets the delayed requests arrive in their node's next turn.
    pub(super) fn release(&mut self) {
        self.wire.release();
    }

    /// A killed node reports no closed connections, and uses their ids again after its restart.
    pub(super) fn node_killed(&mut self, node: i32) {
        self.forget(|route| route.node == node);
        self.wire.node_killed(node);
    }

    fn forget(&mut self, is_closed: impl Fn(Route) -> bool) {
        if let Some((route, _)) = self.stopped.take_if(|(route, _)| is_closed(*route)) {
            self.set_paused(route, false);
        }
        self.connections.retain(|route, _| !is_closed(*route));
        self.pending.retain(|(route, _), _| !is_closed(*route));
    }

    fn set_paused(&self, route: Route, is_paused: bool) {
        self.processes.get(&self.connections[&route]).into_iter().for_each(|group| group.set_paused(is_paused));
    }

    fn request(&mut self, route: Route, frame: &mut Bytes) {
        let Some(&sender) = self.connections.get(&route) else { return };
        let Some((header, request)) = decode(frame.clone()) else {
            return self.refusals.extend(describe_unsupported(frame.clone()));
        };
        let key = (route, header.correlation_id);
        let Some(mut summary) = self.observed.request(sender, &request) else {
            self.pending.insert(key, Pending { header, summary: None });
            return;
        };
        let records = summary.records.values().flatten().cloned().collect();
        let event = self.timeline.add(Some(sender), mem::take(&mut summary.text), records);
        self.note_write(&summary);
        if summary.targets.contains(&Target::OffsetCommit)
            && let Some(gap) = self.last_commits.insert(sender, Instant::now()).map(|last| last.elapsed())
        {
            self.commit_gap = Some(self.commit_gap.map_or(gap, |shortest| shortest.min(gap)));
        }
        match self.case_at(&summary) {
            Some(Case { fault: Fault::Cluster(ClusterFault::Fail), .. }) => {
                if let Some(error) = usual_error(header.api_key)
                    && can_fail(&request)
                    && self.aim(route, &summary, event)
                {
                    return self.wire.fail(route, frame, &header, &request, error);
                }
            }
            Some(case) if case.fault.precedes_execution() => _ = self.aim(route, &summary, event),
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
        for frame in frames(send) {
            let Some(Pending { header, summary }) = self.pending.remove(&(route, frame.correlation_id)) else {
                continue;
            };
            let mut reader = Reader::new(frame.content());
            let response = ResponseHeader::decode(&mut reader, header.api_key, header.api_version)
                .and_then(|_| Response::decode(header.api_key, &mut reader, header.api_version))
                .expect("the node's own response is well-formed");
            if let (Response::Produce(response), Some((summary, _))) = (&response, &summary) {
                self.observed.acknowledge_records(summary, response);
            }
            if let Some(topic) = self.observed.delivered(&response).iter().find(|it| self.inputs.contains(it.as_str()))
            {
                self.input_delivered(route, topic);
            }
            let error = self.observed.response(response);
            if let Some(error) = error.filter(|error| !error.is_retriable() && !ROUTINE_ERRORS.contains(error)) {
                self.refusals.insert(format!("{} with {}", header.api_key, error.name()));
            }
            let Some((summary, event)) = summary else { continue };
            self.timeline.add_result(event, error.map_or("ok", |error| error.name()));
            if error.is_none() {
                self.succeeded(route, &summary, event);
            } else if self.stopped.take_if(|stopped| *stopped == (route, event)).is_some() {
                self.set_paused(route, false);
            }
        }
    }

    /// Counts a fetch that brings input. A fault at it lets the response pass, so that the service has work in hand.
    fn input_delivered(&mut self, route: Route, topic: &str) {
        let count = self.executed.entry(Target::Fetch).or_default();
        *count += 1;
        if self
            .case
            .as_ref()
            .is_some_and(|it| it.target == Target::Fetch && it.fault != Fault::AbortInput && it.occurrence == *count)
        {
            let event = self.timeline.add(Some(self.connections[&route]), format!("Fetch {topic}"), Vec::new());
            self.fire(route, event, "FAULT: the instance has input in hand");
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

    /// Counts a request, and fires the fault if this is the one of the case. Returns whether it is.
    fn aim(&mut self, route: Route, request: &Summary, event: usize) -> bool {
        let Some(&Case { fault, occurrence, .. }) = self.case_at(request) else { return false };
        self.candidates += 1;
        if self.candidates != occurrence {
            return false;
        }
        let what = match fault {
            Fault::Cluster(ClusterFault::Fail) => "FAULT: the request fails",
            _ if fault.precedes_execution() => {
                self.wire.hold_requests(route);
                "FAULT: the request is held back"
            }
            Fault::Cluster(ClusterFault::Delay | ClusterFault::HangNode) => {
                self.wire.strike_now(route, Fate::Delay(STALL_TIME));
                "FAULT: the response is late"
            }
            _ => {
                let breaks = fault == Fault::Cluster(ClusterFault::LoseResponse);
                self.wire.strike_now(route, if breaks { Fate::Break } else { Fate::Silence });
                "FAULT: the response is lost"
            }
        };
        self.fire(route, event, what);
        true
    }

    fn fire(&mut self, route: Route, event: usize, what: &str) {
        self.timeline.add_result(event, what);
        let sender = self.connections[&route];
        self.hit = Some(Hit { sender, node: route.node, time: Instant::now(), event, is_overtaken: false });
    }
}

/// `None` for a request that the node does not take either.
fn decode(frame: Bytes) -> Option<(RequestHeader, Request)> {
    let mut reader = Reader::new(frame);
    let header = RequestHeader::decode(&mut reader).ok().filter(RequestHeader::version_is_supported)?;
    let request = Request::decode(header.api_key, &mut reader, header.api_version).ok()?;
    Some((header, request))
}

fn describe_unsupported(mut frame: Bytes) -> Option<String> {
    let key = frame.try_get_i16().ok()?;
    let version = frame.try_get_i16().ok()?;
    let name = kauri_protocol::api::name(key).map_or_else(|| format!("the request {key}"), str::to_owned);
    // A client tries its newest ApiVersions first, and gets a response in any case.
    (key != ApiKey::ApiVersions as i16)
        .then(|| format!("{name} version {version} as unsupported or malformed, and closed its connection"))
}
