//! The faults of `kauri dev` that wait for requests. The nodes' threads call this module for each frame of a client.
//!
//! Invariant: a request meets at most one fault, the oldest that fits. The console and the registry meet none.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use kauri::testing::Interceptor;
use kauri_core::io::{Effects, Input};
use kauri_protocol::{ApiKey, ErrorCode, Reader, RequestHeader, Uuid, messages::Request};

use crate::fault::{Fate, Route, Wire, can_fail};

/// The client ids of the parts of `kauri dev` itself.
const REGISTRY_CLIENT: &str = "kauri-registry";
pub(super) const CONSOLE_CLIENT: &str = "kauri-console";
/// The requests that can be selected by a topic.
pub(super) const WITH_TOPICS: [ApiKey; 4] =
    [ApiKey::Produce, ApiKey::Fetch, ApiKey::OffsetCommit, ApiKey::TxnOffsetCommit];

#[derive(Default)]
pub(super) struct RequestFaults(Mutex<State>);

#[derive(Default)]
struct State {
    /// By the id of the fault.
    traps: BTreeMap<u64, Trap>,
    wire: Wire,
}

/// A fault, and the requests that it waits for.
pub(super) struct Trap {
    pub(super) action: Action,
    pub(super) kind: ApiKey,
    pub(super) topic: Option<Topic>,
    pub(super) client: Option<String>,
    pub(super) node: Option<i32>,
    pub(super) count: u32,
    pub(super) fired: u32,
}

/// Newer versions of a request have the id instead of the name.
pub(super) struct Topic {
    pub(super) name: String,
    pub(super) id: Uuid,
}

#[derive(Clone, Copy)]
pub(super) enum Action {
    Fail(ErrorCode),
    Strike(Fate),
}

impl RequestFaults {
    pub(super) fn set(&self, id: u64, trap: Trap) {
        self.lock().traps.insert(id, trap);
    }

    /// How many requests have met this fault. `None` if it is not about requests.
    pub(super) fn fired(&self, id: u64) -> Option<u32> {
        self.lock().traps.get(&id).map(|trap| trap.fired)
    }

    pub(super) fn clear(&self) {
        let mut state = self.lock();
        state.traps.clear();
        state.wire.release();
    }

    pub(super) fn node_killed(&self, node: i32) {
        self.lock().wire.node_killed(node);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Interceptor for RequestFaults {
    fn input(&self, node: i32, mut input: Input) -> Option<Input> {
        let mut state = self.lock();
        if let Input::ClientFrame { connection, frame } = &mut input {
            state.request(Route { node, connection: *connection }, frame);
        }
        state.wire.input(node, input)
    }

    fn released(&self, node: i32) -> Vec<Input> {
        self.lock().wire.released(node)
    }

    fn effects(&self, node: i32, effects: &mut Effects) {
        self.lock().wire.effects(node, effects);
    }
}

impl State {
    /// Ignores a malformed request, which the node refuses.
    fn request(&mut self, route: Route, frame: &mut Bytes) {
        if self.traps.values().all(|trap| trap.fired == trap.count) {
            return;
        }
        let mut reader = Reader::new(frame.clone());
        let Ok(header) = RequestHeader::decode(&mut reader) else { return };
        if !header.version_is_supported()
            || matches!(header.client_id.as_deref(), Some(REGISTRY_CLIENT | CONSOLE_CLIENT))
        {
            return;
        }
        let Ok(request) = Request::decode(header.api_key, &mut reader, header.api_version) else { return };
        let Some(trap) = self.traps.values_mut().find(|trap| trap.fits(route.node, &header, &request)) else { return };
        trap.fired += 1;
        match trap.action {
            Action::Fail(error) => self.wire.fail(route, frame, &header, &request, error),
            Action::Strike(fate) => self.wire.strike_response(route, &header, fate),
        }
    }
}

impl Trap {
    fn fits(&self, node: i32, header: &RequestHeader, request: &Request) -> bool {
        let has_response = header.api_key != ApiKey::Produce || can_fail(request);
        self.fired < self.count
            && self.kind == header.api_key
            && has_response
            && self.node.is_none_or(|wanted| wanted == node)
            && self.client.as_deref().is_none_or(|client| header.client_id.as_deref() == Some(client))
            && self.topic.as_ref().is_none_or(|topic| topic.is_in(request))
    }
}

impl Topic {
    fn is_in(&self, request: &Request) -> bool {
        let is_it = |name: &str, id| name == self.name || id == self.id;
        match request {
            Request::Produce(request) => request.topic_data.iter().any(|it| is_it(&it.name, it.topic_id)),
            Request::Fetch(request) => request.topics.iter().any(|it| is_it(&it.topic, it.topic_id)),
            Request::OffsetCommit(request) => request.topics.iter().any(|it| is_it(&it.name, it.topic_id)),
            Request::TxnOffsetCommit(request) => request.topics.iter().any(|it| is_it(&it.name, it.topic_id)),
            _ => false,
        }
    }
}
