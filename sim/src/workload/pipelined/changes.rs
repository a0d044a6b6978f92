//! Changes a pipelined producer's topics while it writes: creates, grows, reconfigures, recreates and replaces them.
//!
//! Like an application's admin client, it has its own connections, because its requests block for long. Invariant: it
//! sends one request at a time, and each is safe to retry. Topics are deleted by id, so a late request cannot hit a
//! newer topic of the same name.

use std::collections::VecDeque;

use kauri_protocol::{
    ErrorCode, Message as _, Reader, Str, Uuid,
    messages::{
        CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
        DeleteTopicsRequest, DeleteTopicsResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
        MetadataRequest, MetadataResponse,
        create_partitions::CreatePartitionsTopic,
        create_topics::CreatableTopic,
        delete_topics::DeleteTopicState,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
    },
};

use super::topics::Topics;
use crate::{
    client::{ClientEffects, ClientInput, ClientSocket},
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
    workload::{
        admin::unlimited_retention,
        raw::{
            kafka::version,
            wire::{self, RequestResult, Wire},
        },
    },
};

const RETRY: Span = Span::milliseconds(200);
/// The client-side request timeout. It exceeds [`TIMEOUT_MS`], the broker-side timeout sent in requests.
const TIMEOUT: Span = Span::seconds(8);
const TIMEOUT_MS: i32 = 5_000;
/// The number of topics that exist at a time.
const TOPICS: u32 = 2;
/// The maximum partitions per topic.
const PARTITIONS_MAX: usize = 3;
/// How long Metadata is polled rapidly after a change.
const FAST_POLL_DURATION: Span = Span::seconds(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Changes a setting that does not affect this producer.
    Alter,
    Grow,
    Recreate,
    /// Deletes the topic and creates one with a new name.
    Replace,
}

/// The changes made after the chaos. Each waits until all earlier records are delivered.
const FINAL_CHANGES: [Kind; 4] = [Kind::Replace, Kind::Grow, Kind::Recreate, Kind::Alter];

#[derive(Clone, Debug)]
enum Step {
    Create {
        name: Str,
    },
    Alter {
        name: Str,
    },
    Grow {
        name: Str,
        count: usize,
    },
    Delete {
        name: Str,
        id: Uuid,
        is_replaced: bool,
    },
    /// Requests a new topic's metadata from the node that created it.
    Metadata {
        name: Str,
    },
}

/// A topic change that the producer must react to.
#[derive(Debug)]
pub(super) enum Change {
    /// The configuration of a topic is being changed.
    Altering { name: Str },
    /// A topic was deleted and will not be recreated.
    Removed { name: Str },
    /// A topic was created after the chaos. `metadata` is the same node's response right afterwards.
    Created { name: Str, metadata: MetadataResponse },
}

#[derive(Debug)]
struct Owned {
    name: Str,
    exists: bool,
}

/// A change that Metadata has yet to show.
#[derive(Debug)]
struct Expected {
    name: Str,
    count: usize,
    /// The topic's id before it was recreated.
    former: Option<Uuid>,
    fast_poll_until: Instant,
}

#[derive(Debug)]
pub(super) struct Changes {
    name: String,
    wire: Wire<(Step, usize)>,
    results: Vec<RequestResult<(Step, usize)>>,
    rng: Rng,
    nodes: usize,
    /// Whether nodes may be removed, so that retries must go to other nodes.
    may_lose_nodes: bool,
    replicas: i16,
    pause: Span,
    create_version: i16,
    alter_version: i16,
    topics: Vec<Owned>,
    /// The number in the next topic's name.
    number: u32,
    alterations: u32,
    steps: VecDeque<(usize, Step)>,
    is_in_flight: bool,
    /// Whether the last request was sent after the chaos.
    sent_after_chaos: bool,
    next_request_at: Instant,
    expected: Option<Expected>,
    /// After the chaos, how many of [`FINAL_CHANGES`] have started.
    last: Option<usize>,
    last_error: Option<ErrorCode>,
}

impl Changes {
    /// `sockets` is the first socket number to use.
    pub(super) fn new(name: &str, plan: &Plan, pause: Span, mut rng: Rng, sockets: ClientSocket) -> Self {
        let topic = |number| Owned { name: Str::from(format!("{name}-{number}")), exists: false };
        Self {
            wire: Wire::new(name, TIMEOUT).with_sockets_from(sockets),
            name: name.to_owned(),
            results: Vec::new(),
            nodes: plan.nodes.len(),
            may_lose_nodes: plan.elastic.is_some() || !plan.staying_down().is_empty(),
            replicas: plan.replication_factor(),
            pause,
            create_version: version(&mut rng, CreateTopicsRequest::API),
            alter_version: version(&mut rng, IncrementalAlterConfigsRequest::API),
            rng,
            topics: (0..TOPICS).map(topic).collect(),
            number: TOPICS,
            alterations: 0,
            steps: VecDeque::new(),
            is_in_flight: false,
            sent_after_chaos: false,
            next_request_at: Instant::default() + Span::seconds(2),
            expected: None,
            last: None,
            last_error: None,
        }
    }

    /// The topics that exist or are to be created.
    pub(super) fn topics(&self) -> impl Iterator<Item = Str> + '_ {
        self.topics.iter().map(|topic| topic.name.clone())
    }

    /// Ends the random changes and switches to the final sequence.
    pub(super) fn heal(&mut self, now: Instant) {
        self.last = Some(0);
        self.next_request_at = self.next_request_at.min(now);
    }

    pub(super) fn has_healed(&self) -> bool {
        self.last.is_some_and(|last| last >= FINAL_CHANGES.len())
    }

    /// Whether all started changes are complete and visible in Metadata.
    pub(super) fn is_settled(&self, topics: &Topics) -> bool {
        let is_present = |owned: &Owned| owned.exists && topics.count(&owned.name) > 0;
        self.steps.is_empty() && self.topics.iter().all(is_present) && self.shows(topics)
    }

    fn shows(&self, topics: &Topics) -> bool {
        let is_seen = |expected: &Expected| {
            topics.count(&expected.name) >= expected.count
                && topics.id(&expected.name).is_some_and(|id| Some(id) != expected.former)
        };
        self.expected.as_ref().is_none_or(is_seen)
    }

    /// Whether a recent change is not visible in Metadata yet.
    pub(super) fn is_awaited(&self, now: Instant, topics: &Topics) -> bool {
        self.expected.as_ref().is_some_and(|expected| now < expected.fast_poll_until) && !self.shows(topics)
    }

    pub(super) fn handle(&mut self, input: ClientInput) -> Result<(), String> {
        self.wire.handle(input, &mut self.results)
    }

    /// Handles responses and sends the next request. `is_quiet`: the producer has no undelivered records.
    pub(super) fn poll(&mut self, now: Instant, topics: &Topics, is_quiet: bool) -> Result<Vec<Change>, String> {
        let mut changes = Vec::new();
        self.wire.expire_requests(now, &mut self.results);
        for result in std::mem::take(&mut self.results) {
            self.is_in_flight = false;
            self.next_request_at = now + RETRY;
            if let RequestResult::Response { context: (step, node), version, body } = result {
                self.on_response(now, (step, node), version, body, &mut changes)?;
            } else if self.may_lose_nodes {
                self.steps[0].0 = self.rng.index(self.nodes);
            }
        }
        if self.is_in_flight {
            return Ok(changes);
        }
        if self.steps.is_empty() {
            self.begin(now, topics, is_quiet);
        }
        if now >= self.next_request_at
            && let Some((node, step)) = self.steps.front().cloned()
        {
            self.send_step(now, node, step, &mut changes);
        }
        Ok(changes)
    }

    /// Chooses the next change.
    fn begin(&mut self, now: Instant, topics: &Topics, is_quiet: bool) {
        if let Some(missing) = self.topics.iter().find(|topic| !topic.exists) {
            let step = Step::Create { name: missing.name.clone() };
            return self.push(step);
        }
        let kind = match self.last {
            None if now >= self.next_request_at => match self.rng.below(10) {
                0..=4 => Kind::Alter,
                5 | 6 => Kind::Grow,
                7 | 8 => Kind::Recreate,
                _ => Kind::Replace,
            },
            Some(last) if last < FINAL_CHANGES.len() && is_quiet && self.is_settled(topics) => {
                self.last = Some(last + 1);
                FINAL_CHANGES[last]
            }
            None | Some(_) => return,
        };
        // The final changes all target the newest topic.
        let position = if self.last.is_some() { self.topics.len() - 1 } else { self.rng.index(self.topics.len()) };
        let name = self.topics[position].name.clone();
        let count = topics.count(&name);
        match kind {
            Kind::Grow if count < PARTITIONS_MAX => self.push(Step::Grow { name, count: count + 1 }),
            Kind::Alter | Kind::Grow => self.push(Step::Alter { name }),
            Kind::Recreate | Kind::Replace => {
                // Metadata may not have shown the topic's id yet.
                let Some(id) = topics.id(&name) else {
                    self.next_request_at = now + RETRY;
                    return;
                };
                self.push(Step::Delete { name, id, is_replaced: kind == Kind::Replace });
            }
        }
    }

    fn push(&mut self, step: Step) {
        let node = self.rng.index(self.nodes);
        self.steps.push_back((node, step));
    }

    fn send_step(&mut self, now: Instant, node: usize, step: Step, changes: &mut Vec<Change>) {
        let context = (step.clone(), node);
        match step {
            Step::Create { name } => {
                if self.expected.as_ref().is_none_or(|expected| expected.name != name) {
                    self.expect(now, &name, 1, None);
                }
                let topic = CreatableTopic {
                    name,
                    num_partitions: i32::try_from(self.rng.range(1, 2))
                        .expect("a count of at most five fits in any integer"),
                    // With fewer replicas, one lost disk could lose the topic.
                    replication_factor: self.replicas,
                    configs: vec![unlimited_retention()],
                    ..Default::default()
                };
                let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: TIMEOUT_MS, validate_only: false };
                self.wire.request(now, node, &request, self.create_version, context);
            }
            Step::Alter { name } => {
                changes.push(Change::Altering { name: name.clone() });
                self.alterations += 1;
                // Every third change sets the cluster's default, which reaches the topics of all other clients, too.
                let (resource_type, resource_name, key, bytes) = match self.alterations % 3 {
                    0 => (4, Str::default(), "message.max.bytes", 1_048_588),
                    _ => (2, name, "max.message.bytes", 1_000_000),
                };
                let value = Some(Str::from((bytes + self.alterations % 2).to_string()));
                let configs = vec![ChangedConfig { name: Str::from_static(key), config_operation: 0, value }];
                let resource = ChangedResource { resource_type, resource_name, configs };
                let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
                self.wire.request(now, node, &request, self.alter_version, context);
            }
            Step::Grow { name, count } => {
                self.expect(now, &name, count, None);
                let count = i32::try_from(count).expect("a count of at most five fits in any integer");
                let topics = vec![CreatePartitionsTopic { name, count, assignments: None }];
                let request = CreatePartitionsRequest { topics, timeout_ms: TIMEOUT_MS, validate_only: false };
                self.wire.request(now, node, &request, CreatePartitionsRequest::API.supported.max, context);
            }
            Step::Delete { id: topic_id, .. } => {
                let request = DeleteTopicsRequest {
                    topics: vec![DeleteTopicState { name: None, topic_id }],
                    topic_names: Vec::new(),
                    timeout_ms: TIMEOUT_MS,
                };
                self.wire.request(now, node, &request, DeleteTopicsRequest::API.supported.max, context);
            }
            Step::Metadata { name } => {
                let request = Topics::request(std::iter::once(name));
                self.wire.request(now, node, &request, MetadataRequest::API.supported.max, context);
            }
        }
        (self.is_in_flight, self.sent_after_chaos) = (true, self.last.is_some());
    }

    fn expect(&mut self, now: Instant, name: &Str, count: usize, former: Option<Uuid>) {
        self.expected = Some(Expected { name: name.clone(), count, former, fast_poll_until: now + FAST_POLL_DURATION });
    }

    fn on_response(
        &mut self,
        now: Instant,
        (step, node): (Step, usize),
        version: i16,
        mut body: Reader,
        changes: &mut Vec<Change>,
    ) -> Result<(), String> {
        let (name, error) = match &step {
            Step::Create { name } => {
                let response: CreateTopicsResponse = wire::read(&mut body, version)?;
                (name, response.topics.first().ok_or("a response names no topic")?.error_code)
            }
            Step::Alter { name } => {
                let response: IncrementalAlterConfigsResponse = wire::read(&mut body, version)?;
                (name, response.responses.first().ok_or("a response names no topic")?.error_code)
            }
            Step::Grow { name, .. } => {
                let response: CreatePartitionsResponse = wire::read(&mut body, version)?;
                (name, response.results.first().ok_or("a response names no topic")?.error_code)
            }
            Step::Delete { name, .. } => {
                let response: DeleteTopicsResponse = wire::read(&mut body, version)?;
                (name, response.responses.first().ok_or("a response names no topic")?.error_code)
            }
            Step::Metadata { name } => {
                let metadata = wire::read(&mut body, version)?;
                changes.push(Change::Created { name: name.clone(), metadata });
                (name, ErrorCode::None)
            }
        };
        let is_done = match (&step, error) {
            (_, ErrorCode::None)
            // An earlier attempt succeeded, or the name now belongs to another topic.
            | (Step::Create { .. }, ErrorCode::TopicAlreadyExists)
            | (Step::Grow { .. }, ErrorCode::InvalidPartitions)
            | (Step::Delete { .. }, ErrorCode::UnknownTopicId | ErrorCode::UnknownTopicOrPartition) => true,
            // There are too few nodes just now.
            (_, ErrorCode::InvalidReplicationFactor) => false,
            _ if error.is_retriable() => false,
            _ => return Err(format!("{step:?} got {error}")),
        };
        if !is_done {
            self.last_error = Some(error);
            // Retry on a random node.
            self.steps[0].0 = self.rng.index(self.nodes);
            return Ok(());
        }
        self.steps.pop_front();
        self.next_request_at = now;
        let position =
            self.topics.iter().position(|topic| topic.name == *name).expect("only the client's own topics are changed");
        match &step {
            Step::Create { name } => {
                self.topics[position].exists = true;
                if self.sent_after_chaos && error == ErrorCode::None {
                    self.steps.push_front((node, Step::Metadata { name: name.clone() }));
                    return Ok(());
                }
            }
            Step::Delete { name, id, is_replaced } => {
                let mut topic = self.topics.remove(position);
                topic.exists = false;
                self.expect(now, name, 1, Some(*id));
                if *is_replaced {
                    self.expected = None;
                    changes.push(Change::Removed { name: topic.name });
                    topic.name = Str::from(format!("{}-{}", self.name, self.number));
                    self.number += 1;
                }
                self.topics.push(topic);
                return Ok(());
            }
            Step::Alter { .. } | Step::Grow { .. } | Step::Metadata { .. } => {}
        }
        if self.last.is_none() {
            self.next_request_at = now + self.rng.exponential(self.pause);
        }
        Ok(())
    }

    pub(super) fn send(&mut self, effects: &mut ClientEffects) {
        self.wire.poll(effects);
    }

    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let act = (!self.is_in_flight && self.next_request_at > now).then_some(self.next_request_at);
        [act, self.wire.next_deadline()].into_iter().flatten().min()
    }

    pub(super) fn waits_for(&self) -> String {
        format!("{:?} is to be done, the last error was {:?}", self.steps.front(), self.last_error)
    }
}
