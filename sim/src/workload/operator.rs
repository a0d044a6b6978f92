//! The operator of an elastic cluster, which sends the plan's node, reassignment and feature level requests.
//!
//! Node intents are sent in order, and each is retried until it gets a result. A reassignment is sent once, without
//! waiting for the previous one. The cluster may refuse any of them with the matching Kafka error. Invariant: after the
//! chaos every node is active unless the plan removes it.

use std::collections::{BTreeSet, VecDeque};

use kauri_core::{ids::FeatureLevel, metadata::NodeIntent};
use kauri_protocol::{
    ErrorCode, Message as _, Reader, Str,
    messages::{
        AlterNodesRequest, AlterNodesResponse, AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
        CheckStopRequest, CheckStopResponse, DescribeBalanceRequest, DescribeBalanceResponse, MetadataRequest,
        MetadataResponse, UnpinPartitionsRequest, UnpinPartitionsResponse, UpdateFeaturesRequest,
        UpdateFeaturesResponse,
        alter_partition_reassignments::{ReassignablePartition, ReassignableTopic},
        update_features::{FeatureUpdateKey, KAURI_VERSION},
    },
};

use super::raw::{
    kafka::{Kafka, version},
    wire::{self, RequestResult},
};
use crate::{
    client::{Client, ClientEffects, ClientInput, node_of},
    history::History,
    plan::{Fault, Operation, PartitionChoice, Plan},
    rng::Rng,
    time::{Instant, Span},
    world::node::node_id,
};

const RETRY: Span = Span::milliseconds(200);
/// The interval between Metadata requests.
const POLL_INTERVAL: Span = Span::seconds(2);

#[derive(Clone, Copy, Debug)]
enum RequestKind {
    Metadata,
    Intent,
    Reassign,
    Unpin,
    Finalize,
    Describe,
    CheckStop,
}

#[derive(Clone, Debug)]
struct Intent {
    at: Instant,
    nodes: Vec<usize>,
    wanted: NodeIntent,
    lowers_replicas: bool,
    successor: Option<usize>,
}

pub(super) struct Operator {
    kafka: Kafka<RequestKind>,
    /// The pending node intents, sorted by time.
    intents: VecDeque<Intent>,
    moves: VecDeque<(Instant, Operation)>,
    /// Nodes that should end up active. They are reactivated after the chaos, in case an older request arrived late.
    active: BTreeSet<usize>,
    /// The earliest time of the next intent. `None` while one is in flight.
    intent_at: Option<Instant>,
    metadata_at: Option<Instant>,
    /// From the last Metadata response.
    brokers: Vec<usize>,
    partitions: Vec<(Str, i32)>,
    /// Whether the plan's topics exist. Intents wait until then, so that enough nodes remain to create them.
    has_topics: bool,
    is_healing: bool,
    last_error: Option<ErrorCode>,
}

impl Operator {
    pub(super) fn new(plan: &Plan) -> Self {
        let (mut intents, mut moves) = (Vec::new(), VecDeque::new());
        for (at, operation) in plan.operations() {
            let at = Instant::default() + at;
            let (wanted, lowers_replicas) = match operation {
                Operation::Cordon { .. } => (NodeIntent::Cordoned, false),
                Operation::Maintenance { .. } => (NodeIntent::Maintenance, false),
                Operation::Remove { lowers_replicas, .. } => (NodeIntent::Leaving, *lowers_replicas),
                Operation::Replace { nodes } => {
                    if let [node, successor] = nodes[..] {
                        let (wanted, successor) = (NodeIntent::Leaving, Some(successor));
                        intents.push(Intent { wanted, successor, ..Intent::activate(at, node) });
                    }
                    continue;
                }
                // Installs need no request: the world applies them when the node starts.
                Operation::Install { .. } => continue,
                Operation::Reassign { .. } | Operation::Cancel { .. } | Operation::Unpin | Operation::Finalize => {
                    moves.push_back((at, operation.clone()));
                    continue;
                }
            };
            intents.push(Intent { at, nodes: operation.nodes().to_vec(), wanted, lowers_replicas, successor: None });
            if let Some(lasting) = operation.lasting() {
                intents.extend(operation.nodes().iter().map(|node| Intent::activate(at + lasting, *node)));
            }
        }
        intents.sort_by_key(|intent| intent.at);
        let rng = Rng::new(plan.seed, "operator", 0, 0);
        Self {
            kafka: Kafka::new("operator".to_owned(), plan, rng),
            active: (0..plan.nodes.len()).filter(|node| ends_active(&intents, *node)).collect(),
            intents: intents.into(),
            moves,
            intent_at: Some(Instant::default()),
            metadata_at: Some(Instant::default() + POLL_INTERVAL),
            brokers: Vec::new(),
            partitions: Vec::new(),
            has_topics: false,
            is_healing: false,
            last_error: None,
        }
    }

    /// Picks a node for a request, usually from the last Metadata response.
    fn node(&mut self) -> usize {
        match self.brokers.is_empty() || self.kafka.rng.below(8) == 0 {
            true => self.kafka.any_node(),
            false => *self.kafka.rng.pick(&self.brokers),
        }
    }

    fn next_intent_at(&self) -> Option<Instant> {
        Some(self.intent_at?.max(self.intents.front()?.at)).filter(|_| self.has_topics)
    }

    fn next_metadata_at(&self) -> Option<Instant> {
        self.metadata_at.filter(|_| !self.is_healing || !self.intents.is_empty())
    }

    fn send_intent(&mut self, now: Instant, history: &mut History) {
        let (node, Intent { nodes, wanted, lowers_replicas, successor, .. }) = (self.node(), &self.intents[0]);
        history
            .note(|| format!("operator: asks node {} to make nodes {:?} {}", node_id(node), ids(nodes), wanted.name()));
        let request = AlterNodesRequest {
            node_ids: ids(nodes),
            intent: Str::from_static(wanted.name()),
            lower_replicas: *lowers_replicas,
            validate_only: false,
            successor_id: successor.map_or(-1, |node| node_id(node).0),
        };
        self.intent_at = None;
        self.kafka.request(now, node, &request, 1, RequestKind::Intent);
        self.kafka.request(
            now,
            node,
            &CheckStopRequest { node_ids: request.node_ids.clone() },
            0,
            RequestKind::CheckStop,
        );
        let node = self.node();
        self.kafka.request(
            now,
            node,
            &DescribeBalanceRequest { assume_leaving: request.node_ids },
            0,
            RequestKind::Describe,
        );
    }

    fn send_move(&mut self, now: Instant, operation: &Operation, history: &mut History) {
        let node = self.node();
        let (of, replicas) = match operation {
            Operation::Reassign { of, nodes } => (of, Some(ids(nodes))),
            Operation::Cancel { of } => (of, None),
            Operation::Finalize => {
                history.note(|| format!("operator: asks node {} to finalize the feature level", node_id(node)));
                let (feature, max_version_level) = (Str::from_static(KAURI_VERSION), FeatureLevel::ARTIFICIAL.0.into());
                let feature_updates = vec![FeatureUpdateKey { feature, max_version_level, ..Default::default() }];
                let request = UpdateFeaturesRequest { feature_updates, ..Default::default() };
                let version = version(&mut self.kafka.rng, UpdateFeaturesRequest::API);
                return self.kafka.request(now, node, &request, version, RequestKind::Finalize);
            }
            _ => return self.kafka.request(now, node, &UnpinPartitionsRequest { topics: None }, 0, RequestKind::Unpin),
        };
        let Some((name, partition_index)) = self.choose(of) else { return };
        history.note(|| {
            let entry = Fault::Operator(operation.clone());
            format!("operator: asks node {} for {entry}, which is {name}-{partition_index}", node_id(node))
        });
        let topic = ReassignableTopic { name, partitions: vec![ReassignablePartition { partition_index, replicas }] };
        let request = AlterPartitionReassignmentsRequest { topics: vec![topic], ..Default::default() };
        let version = version(&mut self.kafka.rng, AlterPartitionReassignmentsRequest::API);
        self.kafka.request(now, node, &request, version, RequestKind::Reassign);
    }

    fn choose(&self, PartitionChoice { topic, number }: &PartitionChoice) -> Option<(Str, i32)> {
        let matching: Vec<_> = self.partitions.iter().filter(|(name, _)| name.starts_with(topic.as_str())).collect();
        Some(matching[number.checked_rem(matching.len())?].clone())
    }

    fn on_metadata(&mut self, response: &MetadataResponse) {
        self.brokers = response.brokers.iter().filter_map(|broker| node_of(&broker.host)).collect();
        let topics = response.topics.iter().filter_map(|topic| Some((topic.name.as_ref()?, &topic.partitions)));
        let partitions = topics.flat_map(|(name, all)| all.iter().map(|it| (name.clone(), it.partition_index)));
        self.partitions = partitions.collect();
        self.partitions.sort();
        let planned = &self.kafka.partitions;
        let known = self.partitions.iter().filter_map(|(name, index)| planned.find(name, *index));
        self.has_topics |= known.count() == planned.all().count();
    }

    fn on_response(&mut self, context: RequestKind, version: i16, body: &mut Reader) -> Result<(), String> {
        let (error, refusals): (_, &[ErrorCode]) = match context {
            RequestKind::Metadata => return wire::read(body, version).map(|response| self.on_metadata(&response)),
            RequestKind::Intent => {
                let error = wire::read::<AlterNodesResponse>(body, version)?.error_code;
                if !error.is_retriable() {
                    self.intents.pop_front();
                }
                (
                    error,
                    &[
                        ErrorCode::BrokerIdNotRegistered,
                        ErrorCode::PolicyViolation,
                        ErrorCode::InvalidReplicaAssignment,
                    ],
                )
            }
            RequestKind::Reassign => {
                let response: AlterPartitionReassignmentsResponse = wire::read(body, version)?;
                let result = response.responses.first().and_then(|topic| topic.partitions.first());
                let error = result.map_or(response.error_code, |result| result.error_code);
                (error, &[ErrorCode::InvalidReplicaAssignment, ErrorCode::NoReassignmentInProgress])
            }
            RequestKind::Unpin => (wire::read::<UnpinPartitionsResponse>(body, version)?.error_code, &[]),
            RequestKind::Finalize => {
                (wire::read::<UpdateFeaturesResponse>(body, version)?.error_code, &[ErrorCode::InvalidUpdateVersion])
            }
            RequestKind::Describe => (wire::read::<DescribeBalanceResponse>(body, version)?.error_code, &[]),
            RequestKind::CheckStop => {
                (wire::read::<CheckStopResponse>(body, version)?.error_code, &[ErrorCode::BrokerIdNotRegistered])
            }
        };
        self.last_error = Some(error);
        match error == ErrorCode::None || error.is_retriable() || refusals.contains(&error) {
            true => Ok(()),
            false => Err(format!("{context:?} got {error}")),
        }
    }
}

impl Intent {
    fn activate(at: Instant, node: usize) -> Self {
        Self { at, nodes: vec![node], wanted: NodeIntent::Active, lowers_replicas: false, successor: None }
    }
}

fn ends_active(intents: &[Intent], node: usize) -> bool {
    intents.iter().rfind(|intent| intent.nodes.contains(&node)).is_some_and(|last| last.wanted == NodeIntent::Active)
}

fn ids(nodes: &[usize]) -> Vec<i32> {
    nodes.iter().map(|node| node_id(*node).0).collect()
}

impl Client for Operator {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        if matches!(input, ClientInput::Heal) {
            self.is_healing = true;
            // Of the overdue intents, keep only the activations.
            let late = self.intents.split_off(usize::from(self.intent_at.is_none()));
            self.intents.extend(late.into_iter().filter(|intent| intent.wanted == NodeIntent::Active));
            self.intents.extend(self.active.iter().map(|node| Intent::activate(now, *node)));
            self.moves.clear();
        }
        self.kafka.handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        while let Some(result) = self.kafka.next(now, history) {
            let (RequestResult::Response { context, .. } | RequestResult::Lost { context }) = result;
            if let RequestResult::Response { version, mut body, .. } = result {
                if let Err(error) = self.on_response(context, version, &mut body) {
                    history.refuse(format!("operator: {error}"));
                }
                if matches!(context, RequestKind::Intent | RequestKind::Reassign | RequestKind::Finalize) {
                    history.note(|| format!("operator: {context:?} got {:?}", self.last_error));
                }
            }
            match context {
                RequestKind::Metadata => {
                    self.metadata_at = Some(now + if self.has_topics { POLL_INTERVAL } else { RETRY });
                }
                RequestKind::Intent => self.intent_at = Some(now + RETRY),
                RequestKind::Reassign
                | RequestKind::Unpin
                | RequestKind::Finalize
                | RequestKind::Describe
                | RequestKind::CheckStop => {}
            }
        }
        if self.next_metadata_at().is_some_and(|at| at <= now) {
            let request = MetadataRequest { topics: None, allow_auto_topic_creation: false, ..Default::default() };
            let node = self.node();
            self.metadata_at = None;
            self.kafka.request(now, node, &request, MetadataRequest::API.supported.max, RequestKind::Metadata);
        }
        if self.next_intent_at().is_some_and(|at| at <= now) {
            self.send_intent(now, history);
        }
        while self.moves.front().is_some_and(|(at, _)| *at <= now) {
            let (_, operation) = self.moves.pop_front().expect("the queue has the operation that is due");
            self.send_move(now, &operation, history);
        }
        self.kafka.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let moves = self.moves.front().map(|(at, _)| *at);
        [self.next_metadata_at(), self.next_intent_at(), moves, self.kafka.next_deadline()].into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.is_healing && self.intents.is_empty()
    }

    fn waits_for(&self, _history: &History) -> String {
        let intent = self.intents.front().map(|intent| (ids(&intent.nodes), intent.wanted));
        format!("the operator could not set {intent:?}; the last error was {:?}", self.last_error)
    }
}
