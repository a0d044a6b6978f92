//! Creates, deletes, grows and describes topics.
//!
//! Invariant: a retry of a change names only the topics that have no result yet.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, MetadataRequest, MetadataResponse,
        create_partitions::CreatePartitionsTopic,
        create_topics::{CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreatableTopicResult},
        delete_topics::DeleteTopicState,
        metadata::{AUTHORIZED_OPERATIONS_OMITTED, MetadataRequestTopic, MetadataResponseTopic},
    },
    wire::{Str, Uuid},
};

use super::{
    Admin, AdminError, Operation,
    call::{Call, Failure, check, only, to_result},
    dispatcher::Route,
};
use crate::{Error, Result};

/// Attempts to describe a topic that Kafka may still be creating. Together they take about a second.
const CREATION_ATTEMPTS: u8 = 10;

/// A result for each topic.
pub type TopicResults<T> = BTreeMap<Str, Result<T>>;

/// A topic to be created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewTopic {
    /// Up to 249 ASCII letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// The broker's default if not given.
    pub partitions: Option<i32>,
    /// The broker's default if not given.
    pub replication_factor: Option<i16>,
    /// The replicas of each partition, instead of `partitions` and `replication_factor`. If empty, the broker chooses.
    pub assignments: BTreeMap<i32, Vec<i32>>,
    /// The keys that differ from the broker's defaults, such as `retention.ms`.
    pub configs: BTreeMap<String, String>,
}

impl NewTopic {
    /// A topic with the broker's defaults for partitions, replicas and configuration.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Sets the number of partitions, which can [grow](Admin::grow_topic) later but never shrink.
    #[must_use]
    pub fn partitions(self, count: i32) -> Self {
        Self { partitions: Some(count), ..self }
    }

    /// Sets the number of replicas of each partition, the leader included.
    #[must_use]
    pub fn replication_factor(self, replicas: i16) -> Self {
        Self { replication_factor: Some(replicas), ..self }
    }

    /// Sets a key of the topic's configuration, such as `cleanup.policy`.
    #[must_use]
    pub fn config(mut self, key: &str, value: &str) -> Self {
        self.configs.insert(key.to_owned(), value.to_owned());
        self
    }
}

impl From<&str> for NewTopic {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

/// What the broker made of a [`NewTopic`], with its defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CreatedTopic {
    /// As in [`NewTopic::name`].
    pub name: Str,
    /// Zero if the broker does not report topic ids.
    pub id: Uuid,
    /// Their number; `None` if the broker does not report it.
    pub partitions: Option<i32>,
    /// Replicas per partition; `None` if the broker does not report it.
    pub replication_factor: Option<i16>,
}

/// One broker's view of a topic, from [`Admin::describe_topic`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicDescription {
    /// A later topic may have the same name, but has another `id`.
    pub name: Str,
    /// Zero if the broker does not report topic ids.
    pub id: Uuid,
    /// Whether brokers keep their own state in it, as in `__consumer_offsets`.
    pub is_internal: bool,
    /// By index, counted from 0.
    pub partitions: BTreeMap<i32, PartitionDescription>,
}

/// The node ids of a partition's replicas, by role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionDescription {
    /// `None` while the broker knows no leader, as during an election.
    pub leader: Option<i32>,
    /// -1 if the broker does not report leader epochs.
    pub leader_epoch: i32,
    /// All replicas, the preferred leader first.
    pub replicas: Vec<i32>,
    /// The replicas that keep up with the leader, and the leader itself (Kafka's ISR).
    pub in_sync: Vec<i32>,
    /// The replicas whose node or disk is down.
    pub offline: Vec<i32>,
}

impl Admin {
    /// Creates a topic from a name or a [`NewTopic`].
    ///
    /// # Errors
    /// `AlreadyExists` if the name is taken. `Refused` if the name or a setting is invalid. `AccessDenied` without
    /// `Create` on the topic or the cluster.
    pub async fn create_topic(&self, topic: impl Into<NewTopic>) -> Result<()> {
        let topic = topic.into();
        let name = topic.name.clone();
        take_topic(&name, &mut self.create_topics([topic], false).await?).map(drop)
    }

    /// Creates a topic unless it exists. An existing topic keeps its settings.
    ///
    /// # Errors
    /// As [`Admin::create_topic`], except `AlreadyExists`.
    pub async fn ensure_topic(&self, topic: impl Into<NewTopic>) -> Result<()> {
        match self.create_topic(topic).await {
            Err(error) if error.code() == Some(ErrorCode::TopicAlreadyExists) => Ok(()),
            result => result,
        }
    }

    /// Deletes a topic with all its records.
    ///
    /// # Errors
    /// `NotFound` if the topic does not exist. `AccessDenied` without `Delete` on the topic.
    pub async fn delete_topic(&self, topic: &str) -> Result<()> {
        take_topic(topic, &mut self.delete_topics([topic]).await?)
    }

    /// The names of all topics that this client may see, sorted; internal ones are left out.
    ///
    /// # Errors
    /// Only the [common errors](Admin#errors).
    pub async fn list_topics(&self) -> Result<Vec<Str>> {
        let topics = self.describe_all_topics().await?.into_iter();
        Ok(topics.filter(|(_, topic)| !topic.as_ref().is_ok_and(|it| it.is_internal)).map(|(name, _)| name).collect())
    }

    /// A topic's partitions, with their leaders and replicas.
    ///
    /// # Errors
    /// `NotFound` if the topic does not exist. `AccessDenied` without `Describe` on the topic.
    pub async fn describe_topic(&self, topic: &str) -> Result<TopicDescription> {
        take_topic(topic, &mut self.describe_topics([topic]).await?)
    }

    /// Adds partitions until the topic has `count`. Keys then map to other partitions than before.
    ///
    /// # Errors
    /// `NotFound` if the topic does not exist. INVALID_PARTITIONS if it has `count` partitions or more. `AccessDenied`
    /// without `Alter` on the topic.
    pub async fn grow_topic(&self, topic: &str, count: i32) -> Result<()> {
        let topics = vec![CreatePartitionsTopic { name: topic.into(), count, assignments: None }];
        let request = CreatePartitionsRequest { topics, ..Default::default() };
        let grown = self.call_with(Route::Controller, request, |response, _, call| {
            let result = only(response.results)?;
            call.check_repeat(result.error_code, ErrorCode::InvalidPartitions, "added them")?;
            check(result.error_code, result.error_message.as_ref())
        });
        grown.await.map_err(|error| topic_error(topic, error))
    }

    /// Creates topics in one request, or only checks them with `validate_only`.
    ///
    /// # Errors
    /// Fails as a whole if the request cannot be sent. Timeouts and the errors of [`Admin::create_topic`] are reported
    /// per topic.
    pub async fn create_topics(
        &self,
        topics: impl IntoIterator<Item = NewTopic>,
        validate_only: bool,
    ) -> Result<TopicResults<CreatedTopic>> {
        let topics: BTreeMap<_, _> =
            topics.into_iter().map(|topic| (Str::from(&topic.name), creatable(topic))).collect();
        let mut progress = Progress { open: topics.keys().cloned().collect(), done: BTreeMap::new() };
        let request =
            CreateTopicsRequest { topics: topics.into_values().collect(), validate_only, ..Default::default() };
        let call = self.call_with(Route::Controller, request, |response, request, call| {
            let outcome = progress.record(response.topics.iter().map(|topic| (&topic.name, created(topic, call))));
            request.topics.retain(|topic| progress.open.contains(&topic.name));
            outcome
        });
        let outcome = call.await;
        progress.finish(outcome)
    }

    /// Deletes several topics in one request.
    ///
    /// # Errors
    /// Fails as a whole if the request cannot be sent. Timeouts and the errors of [`Admin::delete_topic`] are reported
    /// per topic.
    pub async fn delete_topics<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Result<TopicResults<()>> {
        let mut progress = Progress { open: names.into_iter().map(Str::from).collect(), done: BTreeMap::new() };
        let topic = |name: &Str| DeleteTopicState { name: Some(name.clone()), ..Default::default() };
        let request = DeleteTopicsRequest { topics: progress.open.iter().map(topic).collect(), ..Default::default() };
        let call = self.call_with(Route::Controller, request, |response, request, call| {
            let outcome = progress.record(response.responses.iter().filter_map(|it| {
                let repeat = call.check_repeat(it.error_code, ErrorCode::UnknownTopicOrPartition, "deleted it");
                Some((it.name.as_ref()?, repeat.and(check(it.error_code, it.error_message.as_ref()))))
            }));
            request.topics = progress.open.iter().map(topic).collect();
            outcome
        });
        let outcome = call.await;
        progress.finish(outcome)
    }

    /// Describes all topics that this client may see, internal ones included.
    ///
    /// # Errors
    /// Only the [common errors](Admin#errors).
    pub async fn describe_all_topics(&self) -> Result<TopicResults<TopicDescription>> {
        self.describe_all_topics_on(None).await
    }

    /// As [`Admin::describe_all_topics`], from this broker or from any.
    ///
    /// # Errors
    /// `Unavailable` if that broker is down.
    pub async fn describe_all_topics_on(&self, node: Option<i32>) -> Result<TopicResults<TopicDescription>> {
        let request = MetadataRequest { topics: None, allow_auto_topic_creation: false, ..Default::default() };
        self.call(node.map_or(Route::Any, Route::Node), request, |response| Ok(descriptions(response))).await
    }

    /// Describes several topics in one request.
    ///
    /// # Errors
    /// Only the [common errors](Admin#errors). Those of [`Admin::describe_topic`] are reported per topic.
    pub async fn describe_topics<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<TopicResults<TopicDescription>> {
        let names = names.into_iter().map(Str::from).collect();
        self.find_topics(&names, false, 1).await
    }

    /// Those of these topics on which the ACLs refuse this client the operation (KIP-430). It needs no right.
    ///
    /// A topic that is missing, or whose broker does not report operations, counts only if it may not be described.
    ///
    /// # Errors
    /// The [common errors](Admin#errors).
    pub async fn denied_topics(&self, operation: Operation, names: &[&str]) -> Result<BTreeSet<Str>> {
        let topic = |name: &&str| MetadataRequestTopic { name: Some((*name).into()), ..Default::default() };
        let request = MetadataRequest {
            topics: Some(names.iter().map(topic).collect()),
            allow_auto_topic_creation: false,
            include_topic_authorized_operations: true,
            ..Default::default()
        };
        let is_denied = |topic: &MetadataResponseTopic| match (topic.error_code, topic.topic_authorized_operations) {
            (ErrorCode::TopicAuthorizationFailed, _) => true,
            (_, AUTHORIZED_OPERATIONS_OMITTED) => false,
            (error, allowed) => error.is_ok() && allowed & (1 << operation as u8) == 0,
        };
        self.call(Route::Any, request, |response| {
            Ok(response.topics.into_iter().filter(is_denied).filter_map(|topic| topic.name).collect())
        })
        .await
    }

    /// As [`Admin::describe_topics`], but retries missing topics for about a second, because a broker may lag behind
    /// their creation. With `creates`, the broker creates them if it is configured to.
    ///
    /// # Errors
    /// As [`Admin::describe_topics`].
    pub async fn wait_for_topics(
        &self,
        names: &BTreeSet<Str>,
        creates: bool,
    ) -> Result<TopicResults<TopicDescription>> {
        self.find_topics(names, creates, CREATION_ATTEMPTS).await
    }

    async fn find_topics(
        &self,
        names: &BTreeSet<Str>,
        creates: bool,
        mut attempts: u8,
    ) -> Result<TopicResults<TopicDescription>> {
        let topic = |name: &Str| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() };
        let topics = Some(names.iter().map(topic).collect());
        let request = MetadataRequest { topics, allow_auto_topic_creation: creates, ..Default::default() };
        self.call(Route::Any, request, |response| {
            attempts = attempts.saturating_sub(1);
            for error in response.topics.iter().map(|topic| topic.error_code) {
                if error.is_retriable() && (error != ErrorCode::UnknownTopicOrPartition || attempts > 0) {
                    return Err(Failure::Retriable(error));
                }
            }
            Ok(descriptions(response))
        })
        .await
    }
}

/// The results of a change to several topics, collected over its attempts.
struct Progress<T> {
    open: BTreeSet<Str>,
    done: TopicResults<T>,
}

impl<T> Progress<T> {
    /// Stores the final results, and requests a retry while any topic has none.
    fn record<'a>(&mut self, results: impl Iterator<Item = (&'a Str, Result<T, Failure>)>) -> Result<(), Failure> {
        let mut retry = Failure::Incomplete;
        for (name, result) in results {
            match result {
                Ok(value) => self.done.extend(self.open.take(name).zip(Some(Ok(value)))),
                Err(Failure::Final(error)) => self.done.extend(self.open.take(name).zip(Some(Err(error.into())))),
                // Keep another topic's timeout as the retry reason: it shows that this attempt may still take effect.
                Err(_) if matches!(retry, Failure::Retriable(ErrorCode::RequestTimedOut)) => {}
                Err(failure) => retry = failure,
            }
        }
        if self.open.is_empty() { Ok(()) } else { Err(retry) }
    }

    fn finish(mut self, outcome: Result<()>) -> Result<TopicResults<T>> {
        match outcome {
            Err(error @ Error::Admin(AdminError::TimedOut { .. })) => {
                self.done.extend(self.open.into_iter().map(|name| (name, Err(error.clone()))));
            }
            outcome => outcome?,
        }
        Ok(self.done)
    }
}

fn creatable(topic: NewTopic) -> CreatableTopic {
    let assignment = |(partition_index, broker_ids)| CreatableReplicaAssignment { partition_index, broker_ids };
    let config = |(name, value)| CreatableTopicConfig { name: Str::from(name), value: Some(Str::from(value)) };
    CreatableTopic {
        name: topic.name.into(),
        num_partitions: topic.partitions.unwrap_or(-1),
        replication_factor: topic.replication_factor.unwrap_or(-1),
        assignments: topic.assignments.into_iter().map(assignment).collect(),
        configs: topic.configs.into_iter().map(config).collect(),
    }
}

fn created(topic: &CreatableTopicResult, call: &Call) -> Result<CreatedTopic, Failure> {
    call.check_repeat(topic.error_code, ErrorCode::TopicAlreadyExists, "created it")?;
    check(topic.error_code, topic.error_message.as_ref())?;
    Ok(CreatedTopic {
        name: topic.name.detached(),
        id: topic.topic_id,
        partitions: Some(topic.num_partitions).filter(|count| *count >= 0),
        replication_factor: Some(topic.replication_factor).filter(|count| *count >= 0),
    })
}

fn descriptions(response: MetadataResponse) -> TopicResults<TopicDescription> {
    let named = response.topics.into_iter().filter_map(|topic| Some((topic.name.as_ref()?.detached(), topic)));
    named.map(|(name, topic)| (name.clone(), description(name, topic))).collect()
}

fn description(name: Str, topic: MetadataResponseTopic) -> Result<TopicDescription> {
    to_result(topic.error_code, None)?;
    let partitions = topic.partitions.into_iter().map(|partition| {
        let description = PartitionDescription {
            leader: Some(partition.leader_id).filter(|id| *id >= 0),
            leader_epoch: partition.leader_epoch,
            replicas: partition.replica_nodes,
            in_sync: partition.isr_nodes,
            offline: partition.offline_replicas,
        };
        (partition.partition_index, description)
    });
    Ok(TopicDescription { name, id: topic.topic_id, is_internal: topic.is_internal, partitions: partitions.collect() })
}

pub(crate) fn take_topic<T>(topic: &str, results: &mut TopicResults<T>) -> Result<T> {
    results.remove(topic).ok_or_else(|| Error::NoTopic(topic.into()))?.map_err(|error| topic_error(topic, error))
}

/// Adds the topic's name to an error.
pub(super) fn topic_error(topic: &str, error: Error) -> Error {
    match error {
        error if error.code() == Some(ErrorCode::UnknownTopicOrPartition) => Error::NoTopic(topic.into()),
        Error::Admin(AdminError::Refused { error, message: None }) => {
            AdminError::Refused { error, message: Some(format!("topic {topic}: {}", error.message()).into()) }.into()
        }
        error => error,
    }
}
