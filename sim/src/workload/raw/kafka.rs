//! Connections and leader metadata for the raw clients, which speak Kafka's protocol without the SDK.

use kauri_protocol::{
    Message as _, RequestMessage, Str, Uuid,
    api::Api,
    messages::{MetadataRequest, MetadataResponse},
};

use super::{
    super::partitions::Partitions,
    routes::{Leader, Routes},
    wire::{self, RequestResult, Wire},
};
use crate::{
    client::{ClientEffects, ClientInput, ClientSocket},
    history::{History, Partition},
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
};

/// The last Produce version that identifies topics by name.
pub(crate) const PRODUCE_BY_NAME_MAX: i16 = 12;

/// The purpose of a request in flight.
#[derive(Debug)]
enum RequestKind<T> {
    Metadata,
    Own(T),
}

#[derive(Debug)]
pub(crate) struct Kafka<T> {
    pub(crate) name: String,
    pub(crate) partitions: Partitions,
    pub(crate) rng: Rng,
    nodes: usize,
    routes: Routes,
    tracks_leaders: bool,
    wire: Wire<RequestKind<T>>,
    metadata_version: i16,
    results: Vec<RequestResult<RequestKind<T>>>,
}

impl<T> Kafka<T> {
    pub(crate) fn new(name: String, plan: &Plan, mut rng: Rng) -> Self {
        let partitions = Partitions::of(&plan.workload);
        let timeout = *rng.pick(&[Span::seconds(2), Span::seconds(5), Span::seconds(15)]);
        // Before version 4, a Metadata request cannot disable automatic topic creation.
        let metadata_version = version(&mut rng, MetadataRequest::API).max(4);
        Self {
            nodes: plan.nodes.len(),
            routes: Routes::new(&partitions),
            tracks_leaders: true,
            wire: Wire::new(&name, plan.behaviour.request_timeout.unwrap_or(timeout)),
            metadata_version,
            name,
            partitions,
            rng,
            results: Vec::new(),
        }
    }

    /// Raises the request timeout to at least `least`.
    pub(crate) fn raise_timeout(&mut self, least: Span) {
        self.wire.timeout = self.wire.timeout.max(least);
    }

    /// Makes this one of several processes of a client, before its first request. Its sockets are numbered from
    /// `first_socket`, and it does not track the leaders of the plan's topics.
    pub(crate) fn share_site(&mut self, first_socket: ClientSocket, timeout: Span) {
        self.wire = Wire::new(&self.name, timeout).with_sockets_from(first_socket);
        self.tracks_leaders = false;
    }

    pub(crate) fn leader(&self, partition: Partition) -> Option<Leader> {
        self.routes.leader(partition)
    }

    /// The topic's id, if the client's Metadata version returns ids.
    pub(crate) fn id(&self, topic: &Str) -> Option<Uuid> {
        self.routes.id(topic)
    }

    /// Resolves a topic that a response identifies by name or by id.
    pub(crate) fn topic<'a>(&'a self, name: &'a Str, id: Uuid) -> Option<&'a Str> {
        if id == Uuid::ZERO { Some(name) } else { self.routes.topic(id) }
    }

    /// Marks the leader metadata as stale and schedules a refresh.
    pub(crate) fn mark_stale(&mut self, now: Instant) {
        self.routes.mark_stale(now);
    }

    pub(crate) fn any_node(&mut self) -> usize {
        self.rng.index(self.nodes)
    }

    pub(crate) fn request<M: RequestMessage>(
        &mut self,
        now: Instant,
        node: usize,
        request: &M,
        version: i16,
        context: T,
    ) {
        self.wire.request(now, node, request, version, RequestKind::Own(context));
    }

    /// See [`Wire::use_dedicated_connection`].
    pub(crate) fn use_dedicated_connection(&mut self, correlation: i32) {
        self.wire.use_dedicated_connection(correlation);
    }

    pub(crate) fn last_correlation(&self) -> i32 {
        self.wire.last_correlation()
    }

    pub(crate) fn handle(&mut self, input: ClientInput, history: &mut History) {
        if let Err(error) = self.wire.handle(input, &mut self.results) {
            history.refuse(format!("{}: {error}", self.name));
        }
    }

    /// Closes all connections, as a process that ends does.
    pub(crate) fn crash(&mut self) {
        self.wire.close_all(&mut self.results);
    }

    /// The next response or lost request, if any.
    pub(crate) fn next(&mut self, now: Instant, history: &mut History) -> Option<RequestResult<T>> {
        self.wire.expire_requests(now, &mut self.results);
        while !self.results.is_empty() {
            match self.results.remove(0) {
                RequestResult::Response { context: RequestKind::Own(context), version, body } => {
                    return Some(RequestResult::Response { context, version, body });
                }
                RequestResult::Lost { context: RequestKind::Own(context) } => {
                    self.routes.mark_stale(now);
                    return Some(RequestResult::Lost { context });
                }
                RequestResult::Lost { context: RequestKind::Metadata } => self.routes.lost(now),
                RequestResult::Response { context: RequestKind::Metadata, version, mut body } => {
                    match wire::read::<MetadataResponse>(&mut body, version) {
                        Ok(response) => {
                            if let Err(error) = self.routes.apply_metadata(now, &self.partitions, &response) {
                                history.refuse(format!("{}: {error}", self.name));
                            }
                        }
                        Err(error) => {
                            history.refuse(format!("{}: {error}", self.name));
                            self.routes.lost(now);
                        }
                    }
                }
            }
        }
        None
    }

    /// Refreshes metadata if due and emits the effects. Call last in a poll.
    pub(crate) fn poll(&mut self, now: Instant, effects: &mut ClientEffects) {
        if self.tracks_leaders && self.routes.start_refresh(now) {
            let node = self.any_node();
            let request = Routes::request(&self.partitions);
            self.wire.request(now, node, &request, self.metadata_version, RequestKind::Metadata);
        }
        self.wire.poll(effects);
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.wire.next_deadline().into_iter().chain(self.routes.next_deadline().filter(|_| self.tracks_leaders)).min()
    }
}

/// A random supported version of an API.
pub(crate) fn version(rng: &mut Rng, api: &Api) -> i16 {
    let (low, high) = (api.supported.min.max(0), api.supported.max);
    let drawn = rng.range(u64::from(low.unsigned_abs()), u64::from(high.unsigned_abs()));
    i16::try_from(drawn).expect("a supported version fits in an i16")
}
