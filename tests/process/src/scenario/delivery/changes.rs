//! Changes topics while producers write: alters, creates, grows and recreates them, and moves their leaders.
//!
//! Requests bypass the network faults, and are retried on the next node. Invariant: senders learn of a topic or
//! partition as soon as its creation is acknowledged. Topics are deleted by id, so that a request delayed in a paused
//! node cannot delete a recreated topic.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use kauri_protocol::{
    ErrorCode, RequestMessage,
    messages::{
        CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, ElectLeadersRequest,
        IncrementalAlterConfigsRequest,
        create_partitions::CreatePartitionsTopic,
        create_topics::CreatableTopic,
        delete_topics::DeleteTopicState,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
    },
};
use kauri_sim::{rng::Rng, time::Span};

use super::senders::SenderInputs;
use crate::kafka::{Connection, metadata};

/// The initial topic that the consumer groups read.
pub(super) const SHARED: &str = "orders";
const SHARED_PARTITIONS: i32 = 6;
const SHARED_PARTITIONS_MAX: i32 = 16;
/// The maximum number of new topics written to at once.
const NEW_TOPICS_MAX: usize = 4;
const NEW_PARTITIONS_MAX: i32 = 4;
const CREATED_AGAIN: [&str; 2] = ["again-0", "again-1"];
const PAUSE: Span = Span::milliseconds(300);
/// Short, because a paused node accepts connections and never responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than any period for which injected faults leave the cluster without a majority.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Changes the topics of one round.
pub(super) struct Changes {
    rng: Rng,
    nodes: Vec<SocketAddr>,
    next: usize,
    orders: SenderInputs,
    /// How many partitions each topic has.
    partitions: BTreeMap<String, i32>,
    /// The topics created during the round that producers still write to, oldest first.
    new: Vec<String>,
    done: ChangeCounts,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ChangeCounts {
    configurations: u32,
    topics: u32,
    partitions: u32,
    created_again: u32,
    elections: u32,
    unanswered: u32,
}

/// The topics whose records are checked.
pub(super) struct Topics {
    pub(super) partitions: BTreeMap<String, i32>,
    pub(super) created_again: BTreeSet<String>,
    pub(super) done: ChangeCounts,
}

/// No node responded in time, so the outcome is unknown.
struct Unanswered;

impl Changes {
    /// Creates the initial topics.
    pub(super) fn start(seed: u64, nodes: &[SocketAddr], orders: SenderInputs) -> Self {
        let mut changes = Self {
            rng: Rng::new(seed, "delivery changes", 0, 0),
            nodes: nodes.to_owned(),
            next: 0,
            orders,
            partitions: BTreeMap::new(),
            new: Vec::new(),
            done: ChangeCounts::default(),
        };
        for (topic, partitions) in [(SHARED, SHARED_PARTITIONS), (CREATED_AGAIN[0], 2), (CREATED_AGAIN[1], 2)] {
            assert!(changes.create(topic, partitions).is_ok(), "{topic} is not created within {TIMEOUT:?}");
        }
        changes
    }

    /// Makes random changes until `stops` is set.
    pub(super) fn run(mut self, stops: &AtomicBool) -> Topics {
        while !stops.load(Ordering::Acquire) {
            thread::sleep(Duration::from_nanos(self.rng.exponential(PAUSE).0));
            let done = match self.rng.below(11) {
                0..=4 => self.change_configuration(),
                5 | 6 => self.create_new(),
                7 | 8 => self.add_partition(),
                9 => self.create_again(),
                _ => self.elect_leaders(),
            };
            self.done.unanswered += u32::from(done.is_err());
        }
        let again = CREATED_AGAIN.iter().map(|topic| (*topic).to_owned());
        Topics { partitions: self.partitions, created_again: again.collect(), done: self.done }
    }

    fn change_configuration(&mut self) -> Result<(), Unanswered> {
        // Choose only among topics that still have producers.
        let mut topics = self.new.clone();
        topics.extend([SHARED, SHARED, CREATED_AGAIN[0]].map(str::to_owned));
        let topic = self.rng.pick(&topics).clone();
        // Long enough that retention deletes nothing.
        let value = 10_000_000_000 + self.rng.below(1_000_000);
        let config = ChangedConfig {
            name: "retention.ms".into(),
            config_operation: 0,
            value: Some(value.to_string().as_str().into()),
        };
        let resource =
            ChangedResource { resource_type: 2, resource_name: topic.as_str().into(), configs: vec![config] };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        self.call(&request, 1, |response| Some(response.responses.first()?.error_code))?;
        self.done.configurations += 1;
        Ok(())
    }

    fn create_new(&mut self) -> Result<(), Unanswered> {
        if self.new.len() == NEW_TOPICS_MAX {
            self.orders.write_to(&self.new.remove(0), 0);
        }
        let topic = format!("new-{}", self.done.topics);
        self.done.topics += 1;
        self.create(&topic, 1)?;
        self.new.push(topic);
        Ok(())
    }

    fn add_partition(&mut self) -> Result<(), Unanswered> {
        let mut topics = self.new.clone();
        topics.push(SHARED.to_owned());
        let topic = self.rng.pick(&topics).clone();
        let count = self.partitions[&topic] + 1;
        if count > if topic == SHARED { SHARED_PARTITIONS_MAX } else { NEW_PARTITIONS_MAX } {
            return Ok(());
        }
        let added = CreatePartitionsTopic { name: topic.as_str().into(), count, assignments: None };
        let request = CreatePartitionsRequest { topics: vec![added], timeout_ms: 10_000, ..Default::default() };
        // INVALID_PARTITIONS means that an earlier attempt has added the partition.
        self.call(&request, 3, |response| Some(response.results.first()?.error_code))?;
        self.orders.write_to(&topic, count);
        self.partitions.insert(topic, count);
        self.done.partitions += 1;
        Ok(())
    }

    fn create_again(&mut self) -> Result<(), Unanswered> {
        let topic = *self.rng.pick(&CREATED_AGAIN);
        let Some(partitions) = self.partitions.remove(topic) else { return Ok(()) };
        let found = self.retry(|connection| {
            let response = metadata(connection, &[topic]).ok()?;
            response.topics.into_iter().next().filter(|found| found.error_code.is_ok())
        })?;
        let id = found.topic_id;
        let state = DeleteTopicState { name: None, topic_id: id };
        let request = DeleteTopicsRequest { topics: vec![state], timeout_ms: 10_000, ..Default::default() };
        self.call(&request, 6, |response| Some(response.responses.first()?.error_code))?;
        self.create(topic, partitions)?;
        self.done.created_again += 1;
        Ok(())
    }

    /// Elects the preferred leaders.
    fn elect_leaders(&mut self) -> Result<(), Unanswered> {
        let request = ElectLeadersRequest { election_type: 0, topic_partitions: None, timeout_ms: 1_000 };
        // Ignore the errors of partitions whose preferred leader is down.
        self.retry(|connection| connection.call(&request, 2).ok())?;
        self.done.elections += 1;
        Ok(())
    }

    fn create(&mut self, topic: &str, partitions: i32) -> Result<(), Unanswered> {
        let created = CreatableTopic {
            name: topic.into(),
            num_partitions: partitions,
            replication_factor: 3,
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![created], timeout_ms: 10_000, ..Default::default() };
        self.call(&request, 7, |response| Some(response.topics.first()?.error_code))?;
        self.orders.write_to(topic, partitions);
        self.partitions.insert(topic.to_owned(), partitions);
        Ok(())
    }

    /// Retries until the request succeeds, or its error shows that an earlier attempt succeeded.
    fn call<M: RequestMessage>(
        &mut self,
        request: &M,
        version: i16,
        code: impl Fn(M::Response) -> Option<ErrorCode>,
    ) -> Result<(), Unanswered> {
        let done =
            [ErrorCode::None, ErrorCode::TopicAlreadyExists, ErrorCode::UnknownTopicId, ErrorCode::InvalidPartitions];
        self.retry(|connection| {
            let code = code(connection.call(request, version).ok()?)?;
            assert!(done.contains(&code) || code.is_retriable(), "{:?} is refused: {}", M::API.key, code.name());
            done.contains(&code).then_some(())
        })
    }

    /// Tries the nodes round-robin until one responds.
    fn retry<T>(&mut self, mut attempt: impl FnMut(&mut Connection) -> Option<T>) -> Result<T, Unanswered> {
        let began = Instant::now();
        while began.elapsed() < TIMEOUT {
            self.next = (self.next + 1) % self.nodes.len();
            let response = Connection::open(&self.nodes[self.next].to_string()).ok().and_then(|mut connection| {
                connection.stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()?;
                attempt(&mut connection)
            });
            match response {
                Some(response) => return Ok(response),
                None => thread::sleep(Duration::from_millis(20)),
            }
        }
        Err(Unanswered)
    }
}

impl ChangeCounts {
    pub(super) fn add(&mut self, other: Self) {
        self.configurations += other.configurations;
        self.topics += other.topics;
        self.partitions += other.partitions;
        self.created_again += other.created_again;
        self.elections += other.elections;
        self.unanswered += other.unanswered;
    }
}

impl fmt::Display for ChangeCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { configurations, topics, partitions, created_again, elections, unanswered } = self;
        write!(
            f,
            "{configurations} configurations changed, {topics} topics and {partitions} partitions created, {created_again} topics deleted and created again, {elections} elections"
        )?;
        if *unanswered > 0 { write!(f, ", {unanswered} changes not answered in time") } else { Ok(()) }
    }
}
