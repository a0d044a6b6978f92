//! The client that creates the topics, and gives some of them more partitions.

use kauri_protocol::{
    ErrorCode, Message as _, Str,
    messages::{
        CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
        create_partitions::CreatePartitionsTopic,
        create_topics::{CreatableTopic, CreatableTopicConfig},
    },
};

use super::raw::{
    kafka::{Kafka, version},
    wire::{self, RequestResult},
};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::History,
    plan::{Plan, TopicPlan},
    rng::Rng,
    time::{Instant, Span},
};

const RETRY: Span = Span::milliseconds(250);

/// The request that creates these topics with their first partitions.
pub(crate) fn create_topics(topics: &[TopicPlan]) -> CreateTopicsRequest {
    let topics = topics.iter().map(|topic| CreatableTopic {
        name: topic.name.clone().into(),
        num_partitions: i32::try_from(topic.first).expect("a plan's partition count fits in 31 bits"),
        replication_factor: i16::try_from(topic.replicas).expect("a replication factor fits in an i16"),
        configs: vec![unlimited_retention()],
        ..Default::default()
    });
    CreateTopicsRequest { topics: topics.collect(), timeout_ms: 5_000, validate_only: false }
}

/// Disables time-based retention, for records with artificial timestamps.
pub(super) fn unlimited_retention() -> CreatableTopicConfig {
    CreatableTopicConfig { name: Str::from_static("retention.ms"), value: Some(Str::from_static("-1")) }
}

#[derive(Clone, Copy, Debug)]
enum RequestKind {
    Topics,
    Partitions,
}

/// Retries until all topics exist with all their partitions.
pub(super) struct Admin {
    kafka: Kafka<RequestKind>,
    missing: Vec<TopicPlan>,
    /// Topics that lack partitions.
    growing: Vec<TopicPlan>,
    version: i16,
    is_in_flight: bool,
    send_at: Instant,
    last_error: Option<ErrorCode>,
}

impl Admin {
    pub(super) fn new(plan: &Plan) -> Self {
        let mut rng = Rng::new(plan.seed, "admin", 0, 0);
        let version = version(&mut rng, CreateTopicsRequest::API);
        Self {
            kafka: Kafka::new("admin".to_owned(), plan, rng),
            missing: plan.workload.topics.clone(),
            growing: Vec::new(),
            version,
            is_in_flight: false,
            send_at: Instant::default() + RETRY,
            last_error: None,
        }
    }

    fn is_busy(&self) -> bool {
        !(self.missing.is_empty() && self.growing.is_empty())
    }

    fn on_response(&mut self, response: &CreateTopicsResponse) {
        for topic in &response.topics {
            match topic.error_code {
                ErrorCode::None | ErrorCode::TopicAlreadyExists => {
                    let created = self.missing.extract_if(.., |missing| missing.name == topic.name.as_str());
                    self.growing.extend(created.filter(|topic| topic.first < topic.partitions));
                }
                error => self.last_error = Some(error),
            }
        }
    }

    fn on_partitions_created(&mut self, response: &CreatePartitionsResponse) {
        for topic in &response.results {
            match topic.error_code {
                // An earlier request whose response was lost may have added the partitions.
                ErrorCode::None | ErrorCode::InvalidPartitions => {
                    self.growing.retain(|growing| growing.name != topic.name.as_str());
                }
                error => self.last_error = Some(error),
            }
        }
    }

    fn create(&mut self, now: Instant) {
        let request = create_topics(&self.missing);
        let node = self.kafka.any_node();
        self.kafka.request(now, node, &request, self.version, RequestKind::Topics);
    }

    fn create_partitions(&mut self, now: Instant) {
        let topics = self.growing.iter().map(|topic| CreatePartitionsTopic {
            name: topic.name.clone().into(),
            count: i32::try_from(topic.partitions).expect("a plan's partition count fits in 31 bits"),
            assignments: None,
        });
        let request = CreatePartitionsRequest { topics: topics.collect(), timeout_ms: 5_000, validate_only: false };
        let node = self.kafka.any_node();
        self.kafka.request(now, node, &request, CreatePartitionsRequest::API.supported.max, RequestKind::Partitions);
    }
}

impl Client for Admin {
    fn handle(&mut self, _now: Instant, input: ClientInput, history: &mut History) {
        self.kafka.handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        while let Some(result) = self.kafka.next(now, history) {
            self.is_in_flight = false;
            self.send_at = now + RETRY;
            let RequestResult::Response { context, version, mut body } = result else { continue };
            let read = match context {
                RequestKind::Topics => wire::read(&mut body, version).map(|response| self.on_response(&response)),
                RequestKind::Partitions => {
                    wire::read(&mut body, version).map(|response| self.on_partitions_created(&response))
                }
            };
            if let Err(error) = read {
                history.refuse(format!("admin: {error}"));
            }
        }
        if !self.is_in_flight && now >= self.send_at && self.is_busy() {
            self.is_in_flight = true;
            if self.missing.is_empty() {
                self.create_partitions(now);
            } else {
                self.create(now);
            }
        }
        self.kafka.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let send_at = (!self.is_in_flight && self.is_busy()).then_some(self.send_at);
        [send_at, self.kafka.next_deadline()].into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        !self.is_busy()
    }

    fn waits_for(&self, _history: &History) -> String {
        let names = |topics: &[TopicPlan]| {
            let names: Vec<&str> = topics.iter().map(|topic| topic.name.as_str()).collect();
            names.join(", ")
        };
        let (missing, growing) = (names(&self.missing), names(&self.growing));
        format!("topics [{missing}] were not created, [{growing}] lack partitions; last error: {:?}", self.last_error)
    }
}
