//! The state machine behind [`Admin`](super::Admin): it finds the broker for each attempt and sends the request once.
//!
//! Owns the connections, the attempts and the offset searches in progress. Invariant: an attempt or search ends by its
//! deadline even if its future is not polled, so an idle future cannot keep the client from closing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_channel::oneshot::{self, Receiver, Sender};
use kauri_protocol::{
    error::ErrorCode,
    messages::{Request, Response},
    wire::Str,
};

use super::AdminError;
use crate::{
    cluster::{CallError, CallId, Cluster, ClusterConfig, Target},
    connection::RequestError,
    driver::Machine,
    group::{Coordinator, GroupError},
    io::{Effects, Input, Monotonic, Now, milliseconds},
    offsets::{OffsetAt, Offsets, SearchId, SearchResult},
};

/// The pause after a retriable error.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The broker that gets a request. Each attempt looks it up again.
#[derive(Clone)]
pub(super) enum Route {
    Any,
    Node(i32),
    Controller,
    /// The leader of this topic and partition.
    Leader(Str, i32),
    Coordinator(Box<Coordinator>),
}

impl Route {
    pub(super) fn group(group: &str) -> Self {
        Self::Coordinator(Box::new(Coordinator::new(group.into())))
    }

    pub(super) fn transaction(id: &str) -> Self {
        Self::Coordinator(Box::new(Coordinator::of_transaction(id.into())))
    }
}

/// Gets the outcome of the request, or an error if no broker was found for it. Sending fails if the future was dropped.
type Reply = Sender<Result<(CallId, Result<Response, CallError>), AdminError>>;

/// A request that waits for its broker. It has no `Debug`, because the request may hold a salted password.
pub(super) struct Attempt {
    pub(super) route: Route,
    pub(super) request: Request,
    pub(super) not_before: Monotonic,
    pub(super) deadline: Monotonic,
    /// See [`Admin::fail_fast`](super::Admin::fail_fast).
    pub(super) fails_fast: bool,
    /// The latest failure, for the error message if the attempt times out.
    pub(super) last_failure: String,
    pub(super) reply: Reply,
}

pub(super) struct Dispatcher {
    cluster: Cluster,
    offsets: Offsets,
    unsent: Vec<Attempt>,
    sent: BTreeMap<CallId, Reply>,
    searches: BTreeMap<SearchId, Sender<SearchResult>>,
    polled: Monotonic,
}

impl Dispatcher {
    pub(super) fn new(cluster: ClusterConfig) -> Self {
        Self {
            cluster: Cluster::new(cluster),
            offsets: Offsets::new(false),
            unsent: Vec::new(),
            sent: BTreeMap::new(),
            searches: BTreeMap::new(),
            polled: Monotonic::default(),
        }
    }

    pub(super) fn submit(&mut self, attempt: Attempt) {
        self.unsent.push(attempt);
    }

    pub(super) fn search(
        &mut self,
        now: Now,
        topic: &Str,
        partition: i32,
        at: OffsetAt,
        timeout: Duration,
    ) -> Receiver<SearchResult> {
        let (reply, result) = oneshot::channel();
        self.searches.insert(self.offsets.search(now, topic, partition, at, Some(timeout)), reply);
        result
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Schedules a refresh of the metadata with these topics. Returns the metadata generation before it.
    pub(super) fn refresh(&mut self, topics: &BTreeSet<Str>) -> u64 {
        topics.iter().for_each(|topic| self.cluster.want_topic(topic));
        self.cluster.refresh_metadata();
        self.cluster.metadata_generation()
    }

    pub(super) fn avoid_broker_of(&mut self, call: CallId) {
        self.cluster.avoid_broker_of(call);
    }

    fn send_attempts(&mut self, now: Now) {
        self.unsent.retain(|attempt| !attempt.reply.is_canceled());
        for mut attempt in std::mem::take(&mut self.unsent) {
            match attempt.target(now, &mut self.cluster) {
                Ok(Some(target)) => {
                    let left = attempt.deadline.since(now.monotonic);
                    set_timeout(&mut attempt.request, left);
                    let timeout = left.min(self.cluster.config().request_timeout);
                    self.sent.insert(self.cluster.call_within(now, target, attempt.request, timeout), attempt.reply);
                }
                Ok(None) => self.unsent.push(attempt),
                Err(error) => drop(attempt.reply.send(Err(error))),
            }
        }
    }

    fn process_responses(&mut self, now: Now) {
        while let Some((call, outcome)) = self.cluster.next_response() {
            if let Some(reply) = self.sent.remove(&call) {
                drop(reply.send(Ok((call, outcome))));
            } else if let Some(outcome) = self.offsets.handle_response(now, &mut self.cluster, call, outcome) {
                self.handle_coordinator_response(now, call, outcome);
            }
        }
        while let Some((search, result)) = self.offsets.next_result() {
            drop(self.searches.remove(&search).expect("every offset lookup has a waiter").send(result));
        }
    }

    /// Handles the outcome of FindCoordinator, unless its attempt has ended.
    fn handle_coordinator_response(&mut self, now: Now, call: CallId, outcome: Result<Response, CallError>) {
        let found = self.unsent.iter_mut().enumerate().find_map(|(index, attempt)| match &mut attempt.route {
            Route::Coordinator(coordinator) if coordinator.awaits(call) => Some((index, coordinator)),
            _ => None,
        });
        let Some((index, coordinator)) = found else { return };
        let error = match coordinator.handle_response(now, &mut self.cluster, outcome) {
            Ok(()) => return,
            Err(GroupError::Refused(error)) => AdminError::Refused { error, message: None },
            Err(GroupError::Unsendable(error)) => error.into(),
            Err(GroupError::Fenced | GroupError::RefusedWithMessage { .. } | GroupError::Incompatible(_)) => {
                unreachable!("FindCoordinator never fails with an error of group membership")
            }
        };
        drop(self.unsent.remove(index).reply.send(Err(error)));
    }
}

impl Machine for Dispatcher {
    fn handle(&mut self, now: Now, input: Input) {
        self.cluster.handle(now, input);
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.polled = now.monotonic;
        self.cluster.poll(now, effects);
        self.process_responses(now);
        self.offsets.poll(now, &mut self.cluster);
        self.send_attempts(now);
        self.cluster.poll(now, effects);
        self.process_responses(now);
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        let attempts = self.unsent.iter().flat_map(|it| {
            [Some(it.deadline), Some(it.not_before), it.coordinator().and_then(Coordinator::next_deadline)]
        });
        let attempts = attempts.flatten().filter(|at| *at > self.polled);
        attempts.chain(self.cluster.next_deadline()).chain(self.offsets.next_deadline()).min()
    }

    fn is_done(&self) -> bool {
        self.unsent.is_empty()
            && self.sent.values().all(Sender::is_canceled)
            && self.searches.values().all(Sender::is_canceled)
    }

    fn end(&mut self, _is_intact: bool) {
        self.unsent.clear();
        self.sent.clear();
        self.searches.clear();
    }
}

impl Attempt {
    fn coordinator(&self) -> Option<&Coordinator> {
        if let Route::Coordinator(coordinator) = &self.route { Some(coordinator) } else { None }
    }

    /// The broker to send to, or `None` to wait. A controller, leader or coordinator is chosen only once it is
    /// connected, so that a waiting attempt can switch brokers if the role moves.
    fn target(&mut self, now: Now, cluster: &mut Cluster) -> Result<Option<Target>, AdminError> {
        if self.deadline <= now.monotonic {
            let last = self.coordinator().and_then(Coordinator::last_failure).unwrap_or(&self.last_failure);
            return Err(AdminError::TimedOut { last: last.to_owned() });
        }
        if self.not_before > now.monotonic {
            return Ok(None);
        }
        Ok(match &mut self.route {
            Route::Any => Some(Target::Any),
            Route::Node(node) if self.fails_fast && !cluster.prepare(*node) => match cluster.unreachable(now, *node) {
                Some(last) => return Err(AdminError::TimedOut { last: last.to_owned() }),
                None => None,
            },
            Route::Node(node) => Some(Target::Node(*node)),
            Route::Controller => match cluster.metadata().controller {
                Some(node) => {
                    let (target, is_connected) = (Target::Node(node), cluster.prepare(node));
                    if !is_connected {
                        let failure = cluster.failure_of(target);
                        self.last_failure = format!("the controller, node {node}, is unreachable: {failure}");
                    }
                    is_connected.then_some(target)
                }
                // The metadata names no controller. Try any broker, which may know one.
                None => Some(Target::Any),
            },
            Route::Coordinator(coordinator) => coordinator.ready_target(now, cluster),
            Route::Leader(topic, partition) => {
                cluster.want_topic(topic);
                if let Some(leader) = cluster.metadata().leader(topic, *partition) {
                    if let Some(failure) = cluster.unreachable_leader(topic, *partition) {
                        self.last_failure = failure;
                    }
                    return Ok(cluster.prepare(leader).then_some(Target::Node(leader)));
                }
                if cluster.is_denied(topic) {
                    return Err(AdminError::Refused { error: ErrorCode::TopicAuthorizationFailed, message: None });
                }
                if let Some(error) = cluster.rejection() {
                    return Err(RequestError::from(error.clone()).into());
                }
                self.last_failure = "the partition's leader is not known".to_owned();
                self.not_before = now.monotonic + RETRY_PAUSE;
                cluster.refresh_metadata();
                None
            }
        })
    }
}

/// Tells the broker how much time the call has left.
fn set_timeout(request: &mut Request, left: Duration) {
    let timeout_ms = match request {
        Request::CreateTopics(request) => &mut request.timeout_ms,
        Request::DeleteTopics(request) => &mut request.timeout_ms,
        Request::CreatePartitions(request) => &mut request.timeout_ms,
        Request::DeleteRecords(request) => &mut request.timeout_ms,
        _ => return,
    };
    *timeout_ms = milliseconds(left);
}
