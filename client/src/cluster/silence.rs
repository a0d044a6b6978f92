//! Finds dead connections before their calls time out.
//!
//! A machine that loses power closes no connection, and a client that only waits for a response never finds that out.
//! So a silent connection gets an ApiVersions request, to which a restarted machine responds with a TCP reset. If the
//! machine stays down, other brokers report that its leaderships have moved. They are asked sooner if the response to
//! a Produce or Fetch request is overdue.
//!
//! Invariant: silence alone ends no call before its timeout: brokers may hold requests, and networks may be slow.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{api::ApiKey, messages::Request};

use super::{BrokerConnection, CallId, Cluster, Endpoint};
use crate::{
    connection::api_versions_request,
    io::{ConnectionId, Monotonic, Now},
    metadata::Metadata,
};

/// The interval between checks of a connection that waits for a response.
pub(crate) const SILENCE_CHECK: Duration = Duration::from_secs(2);
/// How long after its `max_wait_ms` the response to a Produce or Fetch request is overdue. A cluster needs at least
/// this long to notice a dead leader.
const OVERDUE_AFTER: Duration = Duration::from_millis(500);
/// From then until the first regular check, the interval of asking who leads.
const OVERDUE_CHECK: Duration = Duration::from_millis(200);

/// The state of a connection since its last received frame.
#[derive(Debug, Default)]
pub(super) struct Silence {
    since: Monotonic,
    checked: Option<Monotonic>,
    /// When other brokers were last asked because a response is overdue.
    asked: Option<Monotonic>,
    /// Other brokers have taken over this broker's partitions or coordinator role.
    is_replaced: bool,
}

impl Silence {
    pub(super) fn starting(now: Monotonic) -> Self {
        Self { since: now, ..Self::default() }
    }

    /// Whether a response is overdue, or the connection has been silent for [`SILENCE_CHECK`].
    pub(super) fn is_long(&self) -> bool {
        self.checked.or(self.asked).is_some()
    }
}

impl BrokerConnection {
    /// Restarts the silence timer of an idle connection.
    pub(super) fn before_request(&mut self, now: Monotonic) {
        if self.connection.in_flight() == 0 {
            self.silence = Silence::starting(now);
        }
    }

    pub(super) fn silence_deadline(&self) -> Option<Monotonic> {
        let waits = self.connect_deadline.is_none() && self.connection.in_flight() > 0;
        let regular = self.silence.checked.unwrap_or(self.silence.since) + SILENCE_CHECK;
        waits.then(|| self.overdue_deadline().map_or(regular, |at| at.min(regular)))
    }

    fn overdue_deadline(&self) -> Option<Monotonic> {
        let held_for = match self.connection.awaited_api().filter(|_| self.silence.checked.is_none())? {
            ApiKey::Produce => Duration::ZERO,
            ApiKey::Fetch | ApiKey::ShareFetch => self.fetch_wait,
            _ => return None,
        };
        Some(match self.silence.asked {
            None => self.silence.since + held_for + OVERDUE_AFTER,
            Some(asked) if self.silence.is_replaced => asked,
            Some(asked) => asked + OVERDUE_CHECK,
        })
    }

    /// Notes for how long the broker may hold the request.
    pub(super) fn note_wait(&mut self, request: &Request) {
        let milliseconds = match request {
            Request::Fetch(fetch) => fetch.max_wait_ms,
            Request::ShareFetch(fetch) => fetch.max_wait_ms,
            _ => return,
        };
        self.fetch_wait = Duration::from_millis(milliseconds.try_into().unwrap_or(0));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Leader,
    InSync,
}

/// The roles that each broker has in at least one known partition.
pub(super) struct Roles(BTreeSet<(i32, Role)>);

impl Roles {
    pub(super) fn of(metadata: &Metadata) -> Self {
        let mut roles = BTreeSet::new();
        for partition in metadata.topics.values().flat_map(|topic| topic.partitions.values()) {
            roles.extend(partition.leader.map(|node| (node, Role::Leader)));
            roles.extend(partition.in_sync.iter().map(|node| (*node, Role::InSync)));
        }
        Self(roles)
    }
}

impl Cluster {
    /// Notes that another broker has replaced `node` as the coordinator.
    pub(crate) fn replace_coordinator(&mut self, node: i32) {
        self.mark_replaced(Endpoint::Coordinator(node));
    }

    pub(super) fn note_lost_roles(&mut self, before: &Roles) {
        for (node, _) in before.0.difference(&Roles::of(&self.metadata).0) {
            self.mark_replaced(Endpoint::Node(*node));
        }
    }

    fn mark_replaced(&mut self, endpoint: Endpoint) {
        self.links
            .values_mut()
            .filter(|link| link.endpoint == endpoint)
            .for_each(|link| link.silence.is_replaced = true);
    }

    pub(super) fn check_silent_links(&mut self, now: Now) {
        let is_due = |link: &BrokerConnection| link.silence_deadline().is_some_and(|at| at <= now.monotonic);
        let due: Vec<ConnectionId> = self.links.iter().filter(|(_, link)| is_due(link)).map(|(id, _)| *id).collect();
        due.into_iter().for_each(|id| self.check_silent_link(now, id));
    }

    fn check_silent_link(&mut self, now: Now, id: ConnectionId) {
        let is_throttled = matches!(self.links[&id].endpoint, Endpoint::Node(node) if self.is_throttled(node));
        let link = self.links.get_mut(&id).expect("a connection exists while it is checked for silence");
        if is_throttled {
            link.silence = Silence { is_replaced: link.silence.is_replaced, ..Silence::starting(now.monotonic) };
            return;
        }
        if !link.silence.is_replaced && now.monotonic.since(link.silence.since) < SILENCE_CHECK {
            link.silence.asked = Some(now.monotonic);
            self.refresh.wanted = true;
            return;
        }
        link.silence.checked = Some(now.monotonic);
        // ApiVersions probes are not in `calls` and have no deadlines, so check their timeout here.
        let is_overdue = link.connection.oldest().is_some_and(|call| !self.calls.contains_key(&call))
            && now.monotonic.since(link.silence.since) >= self.config.request_timeout;
        if link.silence.is_replaced || is_overdue {
            self.closes.push(id);
            return self.lose(now, id, "the broker has stopped responding");
        }
        self.refresh.wanted |= matches!(link.endpoint, Endpoint::Node(_));
        if link.accepts_calls(now.monotonic) {
            let frame = link.connection.send(CallId(self.next_call), &api_versions_request().into(), true);
            self.next_call += 1;
            self.control_frames.extend(frame.ok().map(|frame| (id, frame)));
        }
    }
}
