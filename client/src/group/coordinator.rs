//! Finds the coordinator of a consumer group or transactional id.
//!
//! Repeats FindCoordinator on any broker until the coordinator is known and connected. Callers forget the coordinator
//! after NOT_COORDINATOR or a broken connection, because it has probably moved.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{FindCoordinatorRequest, FindCoordinatorResponse, Response, leader::NodeEndpoint},
    wire::Str,
};

use super::GroupError;
use crate::{
    cluster::{CallError, CallId, Cluster, Target},
    io::{Monotonic, Now},
};

const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The timeout of FindCoordinator.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) struct Coordinator {
    key: Str,
    key_type: i8,
    node: Option<i32>,
    call: Option<CallId>,
    not_before: Monotonic,
    pause: Duration,
    /// Whether a caller waits for the coordinator.
    is_wanted: bool,
    /// Why the coordinator is unknown or unreachable, for error messages.
    last: Option<String>,
}

impl Coordinator {
    pub(crate) fn new(group: Str) -> Self {
        Self {
            key: group,
            key_type: 0,
            node: None,
            call: None,
            not_before: Monotonic::default(),
            pause: PAUSE,
            is_wanted: false,
            last: None,
        }
    }

    pub(crate) fn of_transaction(id: Str) -> Self {
        Self { key_type: 1, ..Self::new(id) }
    }

    pub(crate) fn last_failure(&self) -> Option<&str> {
        self.last.as_deref()
    }

    pub(crate) fn node(&self) -> Option<i32> {
        self.node
    }

    /// The coordinator, if it is known and connected. Otherwise starts a lookup.
    pub(crate) fn ready_target(&mut self, now: Now, cluster: &mut Cluster) -> Option<Target> {
        self.target_via(now, cluster, Target::Coordinator)
    }

    /// As `ready_target`, but over the shared connection, because a pending JoinGroup blocks the coordinator connection.
    pub(super) fn target_on_shared_connection(&mut self, now: Now, cluster: &mut Cluster) -> Option<Target> {
        self.target_via(now, cluster, Target::Node)
    }

    fn target_via(&mut self, now: Now, cluster: &mut Cluster, make_target: fn(i32) -> Target) -> Option<Target> {
        self.is_wanted = true;
        if let Some(node) = self.node {
            let target = make_target(node);
            let is_connected = match target {
                Target::Coordinator(_) => cluster.prepare_coordinator(node),
                Target::Node(_) | Target::Any => cluster.prepare(node),
            };
            if is_connected {
                self.is_wanted = false;
                self.pause = PAUSE;
                self.last = None;
                return Some(target);
            }
            self.last = Some(format!("node {node} is unreachable: {}", cluster.failure_of(target)));
        }
        self.look_up(now, cluster);
        None
    }

    /// Sends FindCoordinator, unless one is in flight or the backoff has not expired.
    pub(crate) fn look_up(&mut self, now: Now, cluster: &mut Cluster) {
        if self.call.is_some() || self.not_before > now.monotonic {
            return;
        }
        let coordinator_keys = vec![self.key.clone()];
        let request = FindCoordinatorRequest { key_type: self.key_type, coordinator_keys, ..Default::default() };
        self.call = Some(cluster.call_within(now, Target::Any, request, TIMEOUT.min(cluster.config().request_timeout)));
    }

    /// Forgets a coordinator that has moved or does not respond.
    pub(crate) fn forget(&mut self, why: String) {
        self.node = None;
        self.last = Some(why);
    }

    /// When the next lookup is due.
    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        (self.is_wanted && self.call.is_none()).then_some(self.not_before)
    }

    pub(crate) fn awaits(&self, call: CallId) -> bool {
        self.call == Some(call)
    }

    /// Handles the outcome of FindCoordinator. A returned error is fatal.
    pub(crate) fn handle_response(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        outcome: Result<Response, CallError>,
    ) -> Result<(), GroupError> {
        let call = self.call.take().expect("a FindCoordinator response is handled only while its request is in flight");
        self.not_before = now.monotonic + self.pause;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        let response = match outcome {
            Ok(Response::FindCoordinator(response)) => response,
            Ok(_) => unreachable!("a response is decoded as its request's API"),
            Err(CallError::Send(error)) => return Err(error.into()),
            Err(error @ (CallError::Disconnected | CallError::TimedOut | CallError::Unreachable(_))) => {
                self.last = Some(error.to_string());
                return Ok(());
            }
        };
        let (error, endpoint) = Self::found(response);
        match error {
            ErrorCode::None => {
                if let Some(old) = self.node.replace(endpoint.node_id).filter(|old| *old != endpoint.node_id) {
                    cluster.replace_coordinator(old);
                }
                cluster.learn_node(endpoint);
                Ok(())
            }
            error if error.is_retriable() => {
                cluster.avoid_broker_of(call);
                self.last = Some(error.to_string());
                Ok(())
            }
            error => Err(GroupError::Refused(error)),
        }
    }

    fn found(response: FindCoordinatorResponse) -> (ErrorCode, NodeEndpoint) {
        // Versions before 4 have no list.
        if response.error_code.is_error() || !response.host.is_empty() {
            let FindCoordinatorResponse { error_code, node_id, host, port, .. } = response;
            return (error_code, NodeEndpoint { node_id, host, port, ..Default::default() });
        }
        match response.coordinators.into_iter().next() {
            Some(it) => (
                it.error_code,
                NodeEndpoint { node_id: it.node_id, host: it.host, port: it.port, ..Default::default() },
            ),
            None => (ErrorCode::CoordinatorNotAvailable, NodeEndpoint::default()),
        }
    }
}
