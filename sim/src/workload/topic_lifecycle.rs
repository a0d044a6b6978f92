//! A client that repeatedly creates a topic, writes its first record, sometimes reconfigures it, and deletes it.
//!
//! No other client uses its topic names, and it abandons a name once a request's outcome is unknown. So it always knows
//! whether its topic exists, and reports any response that disagrees.

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode, Message, Reader, Str,
    messages::{
        CreateTopicsRequest, CreateTopicsResponse, DeleteTopicsRequest, DeleteTopicsResponse,
        IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, MetadataRequest, MetadataResponse,
        ProduceRequest, ProduceResponse,
        delete_topics::DeleteTopicState,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
    },
    records::{BatchBuilder, Compression, Producer},
};

use super::{
    ClientPlan, WorkloadKind,
    plain::{
        kafka::{Kafka, PRODUCE_BY_NAME, version},
        requests,
        wire::{self, RequestResult},
    },
};
use crate::{
    client::{Client, ClientEffects, ClientInput, node_of},
    history::History,
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
};

const RETRY: Span = Span::milliseconds(200);

plan_line! {
    pub struct TopicLifecyclePlan {
        /// The mean pause between topics.
        pub pause: Span [PAUSES],
    }
}

impl ClientPlan for TopicLifecyclePlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { drawn_before_faults: true, owns_topics: true, ..WorkloadKind::named("topic_lifecycle") }
    }

    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan keepers", 0, 0);
        let pauses = [Span::milliseconds(200), Span::seconds(2), Span::seconds(5)];
        (0..rng.below(2)).map(|_| Self { pause: *rng.pick(&pauses) }).collect()
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn client(&self, plan: &Plan, number: usize, _: &str) -> Box<dyn Client> {
        Box::new(TopicLifecycleClient::new(plan, number, self))
    }
}

/// The next request, or the one in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    /// Looks up the leader of the topic's first partition.
    Find,
    Write {
        leader: usize,
    },
    /// Sets `max.message.bytes` so low that every record is refused.
    Limit,
    Delete,
}

struct TopicLifecycleClient {
    kafka: Kafka<Step>,
    pause: Span,
    replicas: i16,
    create_version: i16,
    delete_version: i16,
    metadata_version: i16,
    produce_version: i16,
    alter_version: i16,
    /// The number in the current topic's name.
    number: u32,
    /// Nothing can have been written to a topic of this name.
    is_fresh: bool,
    /// Whether the size limit may be set. The leader refuses records once it has applied the change.
    is_limited: bool,
    step: Step,
    asked: bool,
    act_at: Instant,
    healing: bool,
    /// Delete the current topic next, because the chaos may have damaged it beyond repair.
    gives_up: bool,
    /// Whether the topic was created after the chaos, so that every step must succeed.
    counts: bool,
    healed: bool,
    last_error: Option<ErrorCode>,
}

impl TopicLifecycleClient {
    fn new(plan: &Plan, number: usize, line: &TopicLifecyclePlan) -> Self {
        let mut rng = Rng::new(plan.seed, "topic_lifecycle", number, 0);
        let create_version = version(&mut rng, CreateTopicsRequest::API);
        let delete_version = version(&mut rng, DeleteTopicsRequest::API);
        // Metadata requests before version 4 would auto-create the topic.
        let metadata_version = version(&mut rng, MetadataRequest::API).max(4);
        let produce_version = version(&mut rng, ProduceRequest::API).min(PRODUCE_BY_NAME);
        let alter_version = version(&mut rng, IncrementalAlterConfigsRequest::API);
        Self {
            kafka: Kafka::new(format!("topic_lifecycle-{number}"), plan, rng),
            pause: line.pause,
            // With fewer replicas, one lost disk could lose the topic.
            replicas: plan.replication_factor(),
            create_version,
            delete_version,
            metadata_version,
            produce_version,
            alter_version,
            number: 0,
            is_fresh: true,
            is_limited: false,
            step: Step::Create,
            asked: false,
            act_at: Instant::default() + Span::seconds(3),
            healing: false,
            gives_up: false,
            counts: false,
            healed: false,
            last_error: None,
        }
    }

    fn topic(&self) -> Str {
        Str::from(format!("{}-{}", self.kafka.name, self.number))
    }

    /// Switches to an unused topic name. The old topic may be left behind if a request's outcome is unknown.
    fn take_new_name(&mut self) {
        self.number += 1;
        self.is_fresh = true;
        self.is_limited = false;
        self.step = Step::Create;
    }

    fn ask(&mut self, now: Instant) {
        self.asked = true;
        let (name, step) = (self.topic(), self.step);
        match step {
            Step::Create => {
                let partitions = i32::try_from(self.kafka.rng.range(1, 3)).expect("few");
                let request = requests::create_topic(name, partitions, self.replicas, Vec::new());
                self.request(now, &request, self.create_version);
            }
            Step::Find => {
                let request = requests::metadata(name);
                self.request(now, &request, self.metadata_version);
            }
            Step::Write { leader } => {
                let mut builder = BatchBuilder::new(Compression::None);
                // Use a timestamp that no broker's clock, however wrong, sees as in the future.
                builder.append(0, None, Some(&Bytes::from_static(b"first")), &[]).expect("a small record fits");
                let records = Some(builder.build(Producer::default()).expect("a small batch can be built"));
                let request = requests::produce(name, 0, records);
                self.kafka.request(now, leader, &request, self.produce_version, step);
            }
            Step::Limit => {
                let config = ChangedConfig {
                    name: Str::from_static("max.message.bytes"),
                    config_operation: 0,
                    value: Some(Str::from_static("1")),
                };
                let resource = ChangedResource { resource_type: 2, resource_name: name, configs: vec![config] };
                let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
                self.request(now, &request, self.alter_version);
            }
            Step::Delete => {
                let topic = DeleteTopicState { name: Some(name.clone()), ..Default::default() };
                let (topics, topic_names) =
                    if self.delete_version < 6 { (Vec::new(), vec![name]) } else { (vec![topic], Vec::new()) };
                let request = DeleteTopicsRequest { topics, topic_names, timeout_ms: 5_000 };
                self.request(now, &request, self.delete_version);
            }
        }
    }

    fn request<M: kauri_protocol::RequestMessage>(&mut self, now: Instant, request: &M, version: i16) {
        let node = self.kafka.any_node();
        self.kafka.request(now, node, request, version, self.step);
    }

    fn on_response(&mut self, now: Instant, version: i16, body: &mut Reader) -> Result<(), String> {
        let name = self.topic();
        match self.step {
            Step::Create => {
                let response: CreateTopicsResponse = wire::read(body, version)?;
                let error = response.topics.first().ok_or("it names no topic")?.error_code;
                match error {
                    ErrorCode::None => {
                        self.step = Step::Find;
                        self.counts = self.healing;
                    }
                    ErrorCode::TopicAlreadyExists => return Err(format!("{name} is said to exist, and does not")),
                    _ => self.changed_nothing_or_unknown(error)?,
                }
            }
            Step::Find => {
                let response: MetadataResponse = wire::read(body, version)?;
                let topic = response.topics.first().ok_or("it names no topic")?;
                if topic.error_code == ErrorCode::UnknownTopicOrPartition {
                    return Err(format!("{name} is said not to exist, and does"));
                }
                let first = topic.partitions.iter().find(|partition| partition.partition_index == 0);
                let leader =
                    response.brokers.iter().find(|broker| Some(broker.node_id) == first.map(|first| first.leader_id));
                if let Some(leader) = leader.and_then(|leader| node_of(&leader.host)) {
                    self.step = Step::Write { leader };
                    return Ok(());
                }
                self.last_error = Some(topic.error_code);
            }
            Step::Write { .. } => {
                let response: ProduceResponse = wire::read(body, version)?;
                let partition = response.responses.first().and_then(|topic| topic.partition_responses.first());
                let partition = partition.ok_or("it names no partition")?;
                let is_fresh = std::mem::replace(&mut self.is_fresh, false);
                if self.is_limited && partition.error_code == ErrorCode::MessageTooLarge {
                    self.step = Step::Delete;
                    return Ok(());
                }
                if partition.error_code != ErrorCode::None {
                    self.last_error = Some(partition.error_code);
                    self.step = Step::Find;
                    self.act_at = now + RETRY;
                    return if partition.error_code.is_retriable() {
                        Ok(())
                    } else {
                        Err(format!("a record for {name} got {}", partition.error_code))
                    };
                }
                if is_fresh && partition.base_offset != 0 {
                    return Err(format!("the first record of {name} has offset {}", partition.base_offset));
                }
                self.step = match self.is_limited {
                    // The leader has not applied the limit yet. After the chaos it must, so retry.
                    true if self.counts => Step::Find,
                    false if self.kafka.rng.coin() => Step::Limit,
                    true | false => Step::Delete,
                };
                if self.step != Step::Find {
                    return Ok(());
                }
            }
            Step::Limit => {
                let response: IncrementalAlterConfigsResponse = wire::read(body, version)?;
                let error = response.responses.first().ok_or("it names no topic")?.error_code;
                match error {
                    ErrorCode::None => {
                        self.is_limited = true;
                        self.step = Step::Find;
                        return Ok(());
                    }
                    _ if error.is_retriable() && error != ErrorCode::UnknownTopicOrPartition => {
                        self.last_error = Some(error);
                        // The size limit may have been set despite the error. The topic can be deleted either way.
                        self.is_limited = true;
                        self.step = if self.counts { Step::Limit } else { Step::Delete };
                    }
                    _ => return Err(format!("the configuration of {name} got {error}")),
                }
            }
            Step::Delete => {
                let response: DeleteTopicsResponse = wire::read(body, version)?;
                let error = response.responses.first().ok_or("it names no topic")?.error_code;
                match error {
                    ErrorCode::None => {
                        self.healed |= self.counts;
                        self.step = Step::Create;
                        // Never reuse a size-limited topic's name: a lagging node would still apply the old limit.
                        let was_limited = std::mem::take(&mut self.is_limited);
                        if self.kafka.rng.coin() || was_limited {
                            self.take_new_name();
                        }
                        self.act_at = now + self.kafka.rng.exponential(self.pause);
                        return Ok(());
                    }
                    ErrorCode::UnknownTopicOrPartition => {
                        return Err(format!("{name} is said not to exist, and does"));
                    }
                    _ => self.changed_nothing_or_unknown(error)?,
                }
            }
        }
        self.act_at = now + RETRY;
        Ok(())
    }

    /// Handles an error from CreateTopics or DeleteTopics.
    fn changed_nothing_or_unknown(&mut self, error: ErrorCode) -> Result<(), String> {
        self.last_error = Some(error);
        match error {
            // Too few nodes or no controller: the request had no effect.
            ErrorCode::InvalidReplicationFactor | ErrorCode::NotController => Ok(()),
            _ if error.is_retriable() => {
                self.take_new_name();
                Ok(())
            }
            _ => Err(format!("{} got {error}", self.topic())),
        }
    }
}

impl Client for TopicLifecycleClient {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        if matches!(input, ClientInput::Heal) {
            self.healing = true;
            self.act_at = self.act_at.min(now);
            self.gives_up = true;
        }
        self.kafka.handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        while let Some(told) = self.kafka.next(now, history) {
            self.asked = false;
            match told {
                RequestResult::Response { version, mut body, .. } => {
                    if let Err(error) = self.on_response(now, version, &mut body) {
                        history.refuse(format!("{}: {error}", self.kafka.name));
                        self.take_new_name();
                    }
                }
                RequestResult::Lost { what: Step::Create | Step::Delete } => self.take_new_name(),
                RequestResult::Lost { what: Step::Find } => {}
                RequestResult::Lost { what: Step::Limit } => self.is_limited = true,
                RequestResult::Lost { what: Step::Write { .. } } => {
                    self.is_fresh = false;
                    self.step = Step::Find;
                }
            }
        }
        if !self.asked
            && std::mem::take(&mut self.gives_up)
            && matches!(self.step, Step::Find | Step::Write { .. } | Step::Limit)
        {
            self.step = Step::Delete;
            self.counts = false;
        }
        if !self.asked && !self.healed && now >= self.act_at {
            self.ask(now);
        }
        self.kafka.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let act = (!self.asked && !self.healed).then_some(self.act_at);
        [act, self.kafka.next_deadline()].into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.healed
    }

    fn waits_for(&self, _history: &History) -> String {
        let (name, step, error) = (self.topic(), self.step, self.last_error);
        format!("{} could not do this with {name}: {step:?}; the last error was {error:?}", self.kafka.name)
    }
}
