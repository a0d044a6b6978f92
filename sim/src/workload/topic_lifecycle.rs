//! A client that repeatedly creates a topic, writes its first record, sometimes reconfigures it, and deletes it.
//!
//! No other client uses its topic names, and it abandons a name once a request's outcome is unknown. So it always knows
//! whether its topic exists, and reports any response that disagrees.

use kauri_protocol::{
    ErrorCode, Str,
    messages::{DeleteTopicsRequest, ProduceRequest, delete_topics::DeleteTopicState},
    records::{BatchBuilder, Compression, Producer},
};

use super::{
    ClientPlan, WorkloadKind,
    raw::{
        operations::{first, leader_of},
        program::{AsyncKafka, CallError, Pacing, check},
        requests::{self, TOPIC_RESOURCE},
    },
};
use crate::{
    client::Client,
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
};

const RETRY: Span = Span::milliseconds(200);

plan_line! {
    pub struct TopicLifecyclePlan {
        /// The mean pause between topics.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(300)),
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
        let (kafka, rng) = AsyncKafka::new(format!("topic_lifecycle-{number}"), plan, Pacing::new(Span::ZERO, RETRY));
        kafka.clone().spawn(run(kafka, rng, self.pause, plan.replication_factor()))
    }
}

async fn run(kafka: AsyncKafka, mut rng: Rng, pause: Span, replicas: i16) -> Result<(), String> {
    for number in 0..u64::MAX {
        let name = Str::from(format!("{}-{number}", kafka.name()));
        kafka.set_status(format!("with {name}"));
        let mut topic = Lifecycle { kafka: &kafka, name, is_unwritten: true, is_limited: false, is_final: false };
        // After a failure, the topic may be left behind.
        while kafka.tolerate(topic.run(&mut rng, replicas).await)?.is_some() {
            if topic.is_final {
                return Ok(());
            }
            kafka.set_pause(rng.exponential(pause));
            // Never reuse a size-limited topic's name: a lagging node would still apply the old limit.
            if topic.is_limited || rng.coin() {
                break;
            }
        }
    }
    unreachable!("a run uses fewer than 2^64 topic names")
}

/// The topics that have one name, one after the other.
struct Lifecycle<'a> {
    kafka: &'a AsyncKafka,
    name: Str,
    /// Nothing can have been written to a topic of this name.
    is_unwritten: bool,
    /// Whether the size limit may be set. The leader refuses records once it has applied the change.
    is_limited: bool,
    /// Whether the topic was created after the chaos, so that every step must succeed.
    is_final: bool,
}

impl Lifecycle<'_> {
    async fn run(&mut self, rng: &mut Rng, replicas: i16) -> Result<(), CallError> {
        self.create(rng.range(1, 3) as i32, replicas).await?;
        self.kafka.set_pause(RETRY);
        if self.write().await? && rng.coin() && self.limit_size().await? {
            // The leader may not have applied the limit yet. After the chaos it must.
            while self.write().await? && self.is_final {
                self.kafka.set_pause(RETRY);
            }
        }
        self.delete().await
    }

    async fn create(&mut self, partitions: i32, replicas: i16) -> Result<(), CallError> {
        let request = requests::create_topic(self.name.clone(), partitions, replicas, Vec::new());
        loop {
            self.kafka.pause().await;
            self.is_final = self.kafka.is_healed();
            match first(self.kafka.call(self.kafka.any_node(), &request).await?.topics)?.error_code {
                ErrorCode::TopicAlreadyExists => {
                    return Err(format!("CreateTopics reports the absent topic {} as existing", self.name).into());
                }
                error if had_no_effect(error) => self.kafka.back_off(Some(error)),
                error => return check(error),
            }
        }
    }

    /// Retries until a record is acknowledged. Returns false if the size limit refuses it, or the topic is abandoned.
    async fn write(&mut self) -> Result<bool, CallError> {
        let (kafka, mut builder) = (self.kafka, BatchBuilder::new(Compression::None));
        // Use a timestamp that no broker's clock, however wrong, sees as in the future.
        builder.append(0, None, Some(b"first"), &[]).expect("a small record fits in a batch");
        let batch = builder.build(Producer::default()).expect("a small batch can be built");
        let request = requests::produce(self.name.clone(), 0, Some(batch));
        while !self.is_abandoned() {
            let metadata = kafka.call(kafka.any_node(), &requests::metadata(self.name.clone())).await;
            let leader = self.require_topic(metadata.and_then(|response| leader_of(&response, 0)));
            let Some(leader) = kafka.tolerate(leader)?.filter(|_| !self.is_abandoned()) else { continue };
            let is_first = std::mem::take(&mut self.is_unwritten);
            match kafka.produce(leader, &request, kafka.version::<ProduceRequest>()).await {
                Ok(offset) if is_first && offset != 0 => {
                    return Err(format!("the first record of {} has offset {offset}", self.name).into());
                }
                Ok(_) => return Ok(true),
                Err(CallError::Code(ErrorCode::MessageTooLarge)) if self.is_limited => break,
                failure => kafka.tolerate(failure)?,
            };
        }
        Ok(false)
    }

    /// Sets `max.message.bytes` so low that every record is refused. Returns whether that was acknowledged.
    async fn limit_size(&mut self) -> Result<bool, CallError> {
        let limit = requests::config("max.message.bytes", 1);
        let request = requests::set_configs(TOPIC_RESOURCE, self.name.clone(), [limit]);
        self.is_limited = true;
        while !self.is_abandoned() {
            let result = self.require_topic(self.kafka.alter_configs(&request).await);
            let retries = self.is_final || matches!(result, Err(CallError::Lost));
            let is_set = self.kafka.tolerate(result)?.is_some();
            if is_set || !retries {
                return Ok(is_set);
            }
        }
        Ok(false)
    }

    async fn delete(&self) -> Result<(), CallError> {
        let mut request = DeleteTopicsRequest { timeout_ms: 5_000, ..Default::default() };
        if self.kafka.version::<DeleteTopicsRequest>() < 6 {
            request.topic_names.push(self.name.clone());
        } else {
            request.topics.push(DeleteTopicState { name: Some(self.name.clone()), ..Default::default() });
        }
        loop {
            match first(self.kafka.call(self.kafka.any_node(), &request).await?.responses)?.error_code {
                error if had_no_effect(error) => self.kafka.back_off(Some(error)),
                error => return self.require_topic(check(error)),
            }
        }
    }

    /// A topic that outlives the chaos is only deleted, because it may be damaged beyond repair.
    fn is_abandoned(&self) -> bool {
        self.kafka.is_healed() && !self.is_final
    }

    /// Makes UNKNOWN_TOPIC_OR_PARTITION a violation.
    fn require_topic<T>(&self, result: Result<T, CallError>) -> Result<T, CallError> {
        let is_unknown = matches!(result, Err(CallError::Code(ErrorCode::UnknownTopicOrPartition)));
        if is_unknown { Err(format!("the existing topic {} is reported as unknown", self.name).into()) } else { result }
    }
}

/// Whether a request was refused for lack of nodes or of a controller.
fn had_no_effect(error: ErrorCode) -> bool {
    matches!(error, ErrorCode::InvalidReplicationFactor | ErrorCode::NotController)
}
