//! Logins on the cluster's connections, and rejections and throttling by brokers.
//!
//! Invariant: no call is sent on a connection during a login, or once re-authentication is due. A rejection is cached
//! for one backoff period: calls to that broker fail at once until then, and the next connection tries again.

use std::time::Duration;

use kauri_protocol::{error::ErrorCode, messages::Response};

use super::{BrokerConnection, CallState, Cluster, Endpoint, Route, Target};
use crate::{
    io::{ConnectionId, Monotonic, Now},
    login::Step,
    security::AccessError,
};

/// How long a topic's authorization error is cached, so that a permission granted later takes effect.
const DENIAL_AGE_MAX: Duration = Duration::from_secs(1);
/// The longest pause that a broker can impose with one response.
const THROTTLE_MAX: Duration = Duration::from_secs(300);

impl BrokerConnection {
    pub(super) fn accepts_calls(&self, now: Monotonic) -> bool {
        self.connect_deadline.is_none() && self.exchange.is_none() && self.login_due.is_none_or(|at| now < at)
    }

    /// Starts the login's timeout once all earlier calls have responses. Those calls have their own deadlines.
    pub(super) fn start_login_timeout(&mut self, deadline: Monotonic) {
        self.login_deadline = (self.exchange.is_some() && self.connection.oldest().is_none()).then_some(deadline);
    }
}

impl Cluster {
    /// The access error, if a broker has just rejected this client and no other broker is connected.
    pub fn rejection(&self) -> Option<&AccessError> {
        let rejection = self.retries.keys().find_map(|endpoint| self.rejection_at(*endpoint))?;
        self.links.values().all(|link| link.connect_deadline.is_some()).then_some(rejection)
    }

    pub(super) fn rejection_at(&self, endpoint: Endpoint) -> Option<&AccessError> {
        self.retries.get(&endpoint).filter(|retry| retry.not_before > self.polled)?.rejection.as_ref()
    }

    pub(super) fn rejection_of(&self, route: Route) -> Option<&AccessError> {
        match route {
            Route::To(endpoint) if endpoint.node().is_none_or(|id| self.metadata.nodes.contains_key(&id)) => {
                self.rejection_at(endpoint)
            }
            Route::To(_) | Route::Any => self.rejection(),
        }
    }

    pub(crate) fn is_rejected_by(&self, target: Target) -> bool {
        self.rejection_of(target.into()).is_some()
    }

    /// Whether fresh metadata says that this client may not use the topic.
    pub(crate) fn is_denied(&self, topic: &str) -> bool {
        self.refresh.done_at.is_some_and(|at| self.polled.since(at) < DENIAL_AGE_MAX)
            && self.metadata.topics.get(topic).is_some_and(|topic| topic.error == ErrorCode::TopicAuthorizationFailed)
    }

    /// Whether the broker would hold a Produce or Fetch, because this client is over its quota (KIP-219).
    pub(crate) fn is_throttled(&self, node: i32) -> bool {
        self.throttles.get(&node).is_some_and(|until| *until > self.polled)
    }

    /// Records a throttle, and extends the deadlines of the calls in flight on the connection, which the broker delays.
    pub(super) fn note_throttle(&mut self, now: Now, id: ConnectionId, response: &Response) {
        let pause = throttle(response);
        if pause.is_zero() || !matches!(response, Response::Produce(_) | Response::Fetch(_) | Response::ShareFetch(_)) {
            return;
        }
        self.throttles.extend(self.links[&id].endpoint.node().map(|node| (node, now.monotonic + pause)));
        for (&call_id, call) in &mut self.calls {
            if matches!(call.state, CallState::Sent(on) if on == id) && self.refresh.call != Some(call_id) {
                self.deadlines.remove(&(call.deadline, call_id));
                call.deadline = call.deadline + pause;
                self.deadlines.insert((call.deadline, call_id));
            }
        }
    }

    /// Whether the connection can take calls. Starts re-authentication if that is due.
    pub(super) fn is_logged_in(&mut self, now: Now, id: ConnectionId) -> bool {
        let link = &self.links[&id];
        if link.accepts_calls(now.monotonic) {
            return true;
        }
        if link.connect_deadline.is_none() && link.exchange.is_none() {
            self.log_in(now, id);
        }
        false
    }

    /// Begins a login. Without configured credentials the connection is ready at once.
    pub(super) fn log_in(&mut self, now: Now, id: ConnectionId) {
        let step = self.authenticator.as_ref().map_or(Step::Done(None), |authenticator| authenticator.start());
        self.apply_login_step(now, id, step);
    }

    pub(super) fn continue_login(&mut self, now: Now, id: ConnectionId, response: Response) {
        let exchange = self.links.get_mut(&id).and_then(|link| link.exchange.take());
        let (Some(authenticator), Some(exchange)) = (&mut self.authenticator, exchange) else {
            unreachable!("a SASL response without a registered call belongs to a login in progress")
        };
        match authenticator.advance(exchange, response) {
            Ok(step) => self.apply_login_step(now, id, step),
            Err(error) => {
                self.closes.push(id);
                self.reject(now, id, error);
            }
        }
    }

    fn apply_login_step(&mut self, now: Now, id: ConnectionId, step: Step) {
        let link = self.links.get_mut(&id).expect("a connection exists while its login advances");
        link.before_request(now.monotonic);
        match step {
            Step::Send(exchange, request) => match link.connection.send_login(&request) {
                Ok(frame) => {
                    link.exchange = Some(exchange);
                    link.start_login_timeout(now.monotonic + self.config.connect_timeout);
                    self.control_frames.push((id, frame));
                }
                Err(_) => {
                    let error = self.authenticator.as_ref().expect("SASL is configured").not_offered(Vec::new());
                    self.closes.push(id);
                    self.reject(now, id, error);
                }
            },
            Step::Done(due) => {
                (link.connect_deadline, link.login_deadline) = (None, None);
                link.login_due = due.map(|due| now.monotonic + due);
                self.retries.remove(&link.endpoint);
                if link.retired {
                    self.links.remove(&id);
                    self.closes.push(id);
                }
            }
            Step::Unavailable(error) => {
                self.closes.push(id);
                self.lose(now, id, &format!("the login failed: {error}"));
            }
        }
    }

    /// Handles a connection closed by the broker. That is the only symptom of missing TLS or a missing login.
    pub(super) fn handle_broker_close(&mut self, now: Now, id: ConnectionId) {
        let link = self.links.get(&id).filter(|link| !self.has_had_response && link.connection.in_flight() > 0);
        match link.map(|link| link.connection.is_ready()) {
            Some(false) if self.config.tls.is_none() => self.reject(now, id, AccessError::MayExpectTls),
            Some(true) if self.config.login.is_none() => self.reject(now, id, AccessError::MayExpectLogin),
            Some(_) | None => self.lose(now, id, "the connection was closed or refused"),
        }
    }

    pub(super) fn reject(&mut self, now: Now, id: ConnectionId, error: AccessError) {
        let Some(endpoint) = self.links.get(&id).map(|link| link.endpoint) else { return };
        self.lose(now, id, &error.to_string());
        if error.is_guess() {
            let waited = now.monotonic.since(*self.first_hang_up.get_or_insert(now.monotonic));
            if self.has_had_response || self.config.hang_up_timeout.is_none_or(|wait_max| waited < wait_max) {
                return;
            }
        }
        self.hold_rejection(now, endpoint, error);
    }

    pub(super) fn hold_rejection(&mut self, now: Now, endpoint: Endpoint, error: AccessError) {
        let retry = self.retries.entry(endpoint).or_default();
        retry.not_before = now.monotonic + self.config.reconnect_pause_max.max(Duration::from_millis(1));
        retry.rejection = Some(error);
    }
}

/// The throttle time of a response, for the APIs that have quotas.
pub(crate) fn throttle(response: &Response) -> Duration {
    let milliseconds = match response {
        Response::Produce(response) => response.throttle_time_ms,
        Response::Fetch(response) => response.throttle_time_ms,
        Response::ShareFetch(response) => response.throttle_time_ms,
        Response::CreateTopics(response) => response.throttle_time_ms,
        Response::DeleteTopics(response) => response.throttle_time_ms,
        Response::CreatePartitions(response) => response.throttle_time_ms,
        _ => 0,
    };
    Duration::from_millis(milliseconds.try_into().unwrap_or(0)).min(THROTTLE_MAX)
}
