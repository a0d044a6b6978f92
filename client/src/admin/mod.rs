//! Administration: topics, configurations, the cluster, moves, offsets, consumer groups, transactions, access rules, users, quotas.
//!
//! Owns the operations in progress. Invariant: every operation ends exactly once, at its deadline at the latest. An
//! operation is tried again after an error that may pass; that is safe for all of them, but what an attempt without an
//! answer did shows as "exists already" or "does not exist", and the message then says so.

mod add_partitions;
mod alter_configs;
mod balance;
mod create_topics;
mod delete_records;
mod delete_topics;
mod describe_cluster;
mod describe_configs;
mod describe_log_dirs;
mod describe_topics;
mod groups;
mod security;
mod transactions;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeClusterRequest, DescribeLogDirsRequest, DescribeReplicasRequest, DescribeReplicasResponse,
        ListGroupsRequest, ListTransactionsRequest, Request, Response,
    },
    wire::Str,
};

use self::{
    add_partitions::AddPartitions,
    alter_configs::AlterConfigs,
    balance::DescribeBalance,
    create_topics::CreateTopics,
    delete_records::DeleteRecords,
    delete_topics::DeleteTopics,
    describe_configs::DescribeConfigs,
    describe_topics::DescribeTopics,
    groups::{GroupAction, GroupTask},
    security::AnyBroker,
};
pub use self::{
    balance::{Balance, Move, NodeChange, NodeIntent, NodeStatus, Outage, Reassigned, Reassignment, Reassignments},
    create_topics::{CreatedTopic, NewTopic},
    describe_cluster::ClusterDescription,
    describe_configs::{ConfigEntry, ConfigResource},
    describe_log_dirs::LogDirectory,
    describe_topics::{PartitionDescription, TopicDescription},
    groups::{GroupDescription, GroupListing, GroupMember, GroupOffsets},
    security::{Acl, AclFilter, Changed, QuotaName, QuotaTarget, Quotas, ScramCredential, Users},
    transactions::{TransactionDescription, TransactionListing},
};
pub use crate::handle::operations::{Operations, TopicResults};
use crate::{
    cluster::{CallError, CallId, Cluster, ClusterConfig, Target, throttle},
    connection::SendError,
    group::{GroupError, Misunderstood},
    io::{Effects, Input, Monotonic, Now},
    offsets::{OffsetAt, Offsets, SearchId, SearchResult},
};

/// How long to wait after an error that may pass.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Kafka's brokers call a topic unknown while they create it. It is missing if they do so for a second.
const CREATION_ATTEMPTS: u8 = 10;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The broker's own sentence says more than the one that every error of its code has.
    #[error("{}", match .message { Some(message) => format!("{} ({}): {message}", error.name(), error.code()), None => error.to_string() })]
    Refused { error: ErrorCode, message: Option<Str> },
    #[error("not done in time: {last}")]
    TimedOut { last: String },
    #[error(transparent)]
    Unsendable(#[from] SendError),
    #[error("the client is closed")]
    Closed,
}

/// An operation in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(pub u64);

/// What an operation came to.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminAnswer {
    Created(BTreeMap<Str, Result<CreatedTopic, AdminError>>),
    Deleted(BTreeMap<Str, Result<(), AdminError>>),
    Topics(BTreeMap<Str, Result<TopicDescription, AdminError>>),
    Configs(BTreeMap<Str, ConfigEntry>),
    ConfigsAltered,
    Cluster(ClusterDescription),
    Offsets(BTreeMap<(Str, i32), SearchResult>),
    Groups(Vec<GroupListing>),
    Group(GroupDescription),
    GroupDeleted,
    GroupOffsets(GroupOffsets),
    GroupOffsetsSet,
    PartitionsAdded,
    /// The first offset that is left.
    RecordsDeleted(i64),
    LogDirectories(Vec<LogDirectory>),
    Transactions(Vec<TransactionListing>),
    Transaction(TransactionDescription),
    ProducerFenced,
    Changed(Changed),
    Acls(Vec<Acl>),
    AclsDeleted(Vec<Acl>, Changed),
    Users(Users),
    Quotas(Quotas),
    Reassigned(Reassigned),
    Reassignments(Reassignments),
    /// How many partitions were pinned.
    Unpinned(u64),
    NodesAltered,
    FeatureFinalized,
    Balance(Balance),
    Outage(Outage),
    Replicas(DescribeReplicasResponse),
}

#[derive(Debug)]
struct Operation {
    task: Task,
    deadline: Monotonic,
    not_before: Monotonic,
    call: Option<CallId>,
    last: String,
}

#[derive(Debug)]
enum Task {
    CreateTopics(CreateTopics),
    DeleteTopics(DeleteTopics),
    DescribeTopics(DescribeTopics),
    DescribeConfigs(DescribeConfigs),
    AlterConfigs(AlterConfigs),
    DescribeCluster,
    ListOffsets { open: BTreeMap<SearchId, (Str, i32)>, done: BTreeMap<(Str, i32), SearchResult> },
    ListGroups { node: i32 },
    ListTransactions { node: i32, states: Vec<Str> },
    DescribeLogDirs { node: i32 },
    DescribeReplicas { node: i32, topic: Option<Str> },
    Group(Box<GroupTask>),
    AddPartitions(AddPartitions),
    DeleteRecords(DeleteRecords),
    AnyBroker(AnyBroker),
    DescribeBalance(DescribeBalance),
}

/// What an answer means for its operation.
enum Progress {
    Done(Result<AdminAnswer, AdminError>),
    Again(String),
}

/// See the module head.
#[derive(Debug)]
pub struct Admin {
    cluster: Cluster,
    offsets: Offsets,
    operations: BTreeMap<OperationId, Operation>,
    results: VecDeque<(OperationId, Result<AdminAnswer, AdminError>)>,
    next_id: u64,
    polled: Monotonic,
}

impl Admin {
    pub fn new(cluster: ClusterConfig) -> Self {
        Self {
            cluster: Cluster::new(cluster),
            offsets: Offsets::new(false),
            operations: BTreeMap::new(),
            results: VecDeque::new(),
            next_id: 0,
            polled: Monotonic::default(),
        }
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Ends with [`AdminAnswer::Created`], a result for each topic. With `validate_only` nothing is created.
    pub fn create_topics(
        &mut self,
        now: Now,
        topics: impl IntoIterator<Item = NewTopic>,
        validate_only: bool,
        timeout: Duration,
    ) -> OperationId {
        let open = topics.into_iter().map(|topic| (Str::from(&topic.name), topic)).collect();
        let task = CreateTopics { validate_only, open, done: BTreeMap::new(), uncertain: BTreeSet::new() };
        self.start(now, Task::CreateTopics(task), timeout)
    }

    /// Ends with [`AdminAnswer::Deleted`], a result for each topic.
    pub fn delete_topics<'a>(
        &mut self,
        now: Now,
        names: impl IntoIterator<Item = &'a str>,
        timeout: Duration,
    ) -> OperationId {
        let task = DeleteTopics {
            open: names.into_iter().map(Str::from).collect(),
            done: BTreeMap::new(),
            uncertain: BTreeSet::new(),
            by_name_list: false,
        };
        self.start(now, Task::DeleteTopics(task), timeout)
    }

    /// Ends with [`AdminAnswer::Topics`], all topics.
    pub fn list_topics(&mut self, now: Now, timeout: Duration) -> OperationId {
        self.start(
            now,
            Task::DescribeTopics(DescribeTopics { names: None, creates: false, attempts: 0, done: BTreeMap::new() }),
            timeout,
        )
    }

    /// Ends with [`AdminAnswer::Topics`], the named ones.
    pub fn describe_topics<'a>(
        &mut self,
        now: Now,
        names: impl IntoIterator<Item = &'a str>,
        timeout: Duration,
    ) -> OperationId {
        let names = Some(names.into_iter().map(Str::from).collect());
        self.start(
            now,
            Task::DescribeTopics(DescribeTopics { names, creates: false, attempts: 0, done: BTreeMap::new() }),
            timeout,
        )
    }

    /// As [`Admin::describe_topics`], but asks for missing topics for about a second: a broker may lag behind their creation.
    /// With `creates`, the broker creates them if it is configured to.
    pub(crate) fn wait_for_topics<'a>(
        &mut self,
        now: Now,
        names: impl IntoIterator<Item = &'a str>,
        creates: bool,
        timeout: Duration,
    ) -> OperationId {
        let names = Some(names.into_iter().map(Str::from).collect());
        let task = DescribeTopics { names, creates, attempts: CREATION_ATTEMPTS, done: BTreeMap::new() };
        self.start(now, Task::DescribeTopics(task), timeout)
    }

    /// Ends with [`AdminAnswer::Configs`].
    pub fn describe_configs(&mut self, now: Now, resource: ConfigResource, timeout: Duration) -> OperationId {
        self.start(now, Task::DescribeConfigs(DescribeConfigs { resource }), timeout)
    }

    /// Ends with [`AdminAnswer::ConfigsAltered`]: each of these has the value that is named, or its default for `None`.
    /// Whatever is not named stays as it is.
    pub fn alter_configs<'a>(
        &mut self,
        now: Now,
        resource: ConfigResource,
        changes: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
        timeout: Duration,
    ) -> OperationId {
        let changes = changes.into_iter().map(|(name, value)| (Str::from(name), value.map(Str::from)));
        let task = AlterConfigs { resource, changes: changes.collect() };
        self.start(now, Task::AlterConfigs(task), timeout)
    }

    /// Ends with [`AdminAnswer::PartitionsAdded`] when the topic has so many partitions. It cannot have fewer than before.
    pub fn add_partitions(&mut self, now: Now, topic: &str, count: i32, timeout: Duration) -> OperationId {
        let task = AddPartitions { topic: topic.into(), count, uncertain: false };
        self.start(now, Task::AddPartitions(task), timeout)
    }

    /// Ends with [`AdminAnswer::RecordsDeleted`]. Deletes the records before an offset; [`Admin::list_offsets`] knows where
    /// the partition ends.
    ///
    /// # Panics
    /// If the offset is negative.
    pub fn delete_records(
        &mut self,
        now: Now,
        topic: &str,
        partition: i32,
        before: i64,
        timeout: Duration,
    ) -> OperationId {
        assert!(before >= 0, "an offset is no wish");
        let task = DeleteRecords { topic: topic.into(), partition, before };
        self.start(now, Task::DeleteRecords(task), timeout)
    }

    /// Ends with [`AdminAnswer::Cluster`].
    pub fn describe_cluster(&mut self, now: Now, timeout: Duration) -> OperationId {
        self.start(now, Task::DescribeCluster, timeout)
    }

    /// Ends with [`AdminAnswer::Offsets`], a result for each partition.
    pub fn list_offsets<'a>(
        &mut self,
        now: Now,
        partitions: impl IntoIterator<Item = (&'a str, i32, OffsetAt)>,
        timeout: Duration,
    ) -> OperationId {
        let open = partitions.into_iter().map(|(topic, partition, at)| {
            let topic = Str::from(topic);
            (self.offsets.search(now, &topic, partition, at, Some(timeout)), (topic, partition))
        });
        let open: BTreeMap<SearchId, (Str, i32)> = open.collect();
        let nothing = open.is_empty();
        let id = self.start(now, Task::ListOffsets { open, done: BTreeMap::new() }, timeout);
        if nothing {
            self.operations.remove(&id);
            self.results.push_back((id, Ok(AdminAnswer::Offsets(BTreeMap::new()))));
        }
        id
    }

    /// Ends with [`AdminAnswer::Groups`]: those that this broker coordinates.
    pub fn list_groups(&mut self, now: Now, node: i32, timeout: Duration) -> OperationId {
        self.start(now, Task::ListGroups { node }, timeout)
    }

    /// Ends with [`AdminAnswer::LogDirectories`]: those of this broker.
    pub fn describe_log_dirs(&mut self, now: Now, node: i32, timeout: Duration) -> OperationId {
        self.start(now, Task::DescribeLogDirs { node }, timeout)
    }

    /// Ends with [`AdminAnswer::Replicas`]: the Raft state of the replicas on one node, of one topic or of all. It needs
    /// `Describe` on the cluster, and ends with [`AdminError::Unsendable`] on brokers other than Kauri.
    pub fn describe_replicas(&mut self, now: Now, node: i32, topic: Option<&str>, timeout: Duration) -> OperationId {
        self.start(now, Task::DescribeReplicas { node, topic: topic.map(Str::from) }, timeout)
    }

    /// Ends with [`AdminAnswer::Group`].
    pub fn describe_group(&mut self, now: Now, group: &str, timeout: Duration) -> OperationId {
        self.start_group(now, group, GroupAction::Describe, timeout)
    }

    /// Ends with [`AdminAnswer::GroupDeleted`]. A group that has members is not deleted.
    pub fn delete_group(&mut self, now: Now, group: &str, timeout: Duration) -> OperationId {
        self.start_group(now, group, GroupAction::Delete, timeout)
    }

    /// Ends with [`AdminAnswer::GroupOffsets`]: all that the group has committed.
    pub fn group_offsets(&mut self, now: Now, group: &str, timeout: Duration) -> OperationId {
        self.start_group(
            now,
            group,
            GroupAction::Offsets { by_group: false, misunderstood: Misunderstood::default() },
            timeout,
        )
    }

    /// Ends with [`AdminAnswer::GroupOffsetsSet`]. Refused for a group that has members.
    pub fn set_group_offsets(
        &mut self,
        now: Now,
        group: &str,
        offsets: GroupOffsets,
        timeout: Duration,
    ) -> OperationId {
        self.start_group(now, group, GroupAction::Commit(offsets), timeout)
    }

    /// Ends with [`AdminAnswer::Transactions`]: the ids that this broker coordinates, in these states or in any.
    pub fn list_transactions(&mut self, now: Now, node: i32, states: &[&str], timeout: Duration) -> OperationId {
        self.start(
            now,
            Task::ListTransactions { node, states: states.iter().copied().map(Str::from).collect() },
            timeout,
        )
    }

    /// Ends with [`AdminAnswer::Transaction`].
    pub fn describe_transaction(&mut self, now: Now, id: &str, timeout: Duration) -> OperationId {
        self.start_group(now, id, GroupAction::DescribeTransaction, timeout)
    }

    /// Ends with [`AdminAnswer::ProducerFenced`]. The producer with this transactional id can write nothing more, and its
    /// transaction is aborted unless its commit was decided.
    pub fn fence_producer(&mut self, now: Now, id: &str, timeout: Duration) -> OperationId {
        self.start_group(now, id, GroupAction::FenceProducer, timeout)
    }

    fn start_group(&mut self, now: Now, group: &str, action: GroupAction, timeout: Duration) -> OperationId {
        self.start(now, Task::Group(Box::new(GroupTask::new(group, action))), timeout)
    }

    /// An operation that ended.
    pub fn next_result(&mut self) -> Option<(OperationId, Result<AdminAnswer, AdminError>)> {
        self.results.pop_front()
    }

    pub fn handle(&mut self, now: Now, input: Input) {
        self.cluster.handle(now, input);
    }

    /// To be called after every other call that changes something, and at [`Admin::next_deadline`].
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.polled = now.monotonic;
        self.cluster.poll(now, effects);
        self.take_answers(now);
        self.offsets.poll(now, &mut self.cluster);
        self.take_found();
        let ids: Vec<OperationId> = self.operations.keys().copied().collect();
        for id in ids {
            self.advance(now, id);
        }
        self.cluster.poll(now, effects);
        self.take_answers(now);
    }

    pub fn next_deadline(&self) -> Option<Monotonic> {
        let of = |operation: &Operation| {
            let pause = operation.call.is_none().then_some(operation.not_before);
            let search = if let Task::Group(task) = &operation.task { task.coordinator.next_deadline() } else { None };
            let next = [pause, search].into_iter().flatten().filter(|at| *at > self.polled).min();
            next.map_or(operation.deadline, |next| next.min(operation.deadline))
        };
        let operations = self.operations.values().map(of).min();
        [self.cluster.next_deadline(), self.offsets.next_deadline(), operations].into_iter().flatten().min()
    }

    fn start(&mut self, now: Now, task: Task, timeout: Duration) -> OperationId {
        let id = OperationId(self.next_id);
        self.next_id += 1;
        let operation = Operation {
            task,
            deadline: now.monotonic + timeout,
            not_before: Monotonic::default(),
            call: None,
            last: "no broker answered".to_owned(),
        };
        self.operations.insert(id, operation);
        id
    }

    fn finish(&mut self, id: OperationId, result: Result<AdminAnswer, AdminError>) {
        self.operations.remove(&id);
        self.results.push_back((id, result));
    }

    /// Makes the operation's next call, or ends it if its time is over.
    fn advance(&mut self, now: Now, id: OperationId) {
        let operation = self.operations.get_mut(&id).expect("the caller took it from there");
        if operation.deadline <= now.monotonic {
            let operation = self.operations.remove(&id).expect("it was just there");
            self.results.push_back((id, operation.time_out()));
            return;
        }
        if operation.call.is_some() || operation.not_before > now.monotonic {
            return;
        }
        let left = operation.deadline.since(now.monotonic);
        let (target, request): (Target, Request) = match &mut operation.task {
            Task::CreateTopics(task) => match controller(&mut self.cluster) {
                Some(target) => (target, task.request(left).into()),
                None => return,
            },
            Task::DeleteTopics(task) => match controller(&mut self.cluster) {
                Some(target) => (target, task.request(left).into()),
                None => return,
            },
            Task::DescribeTopics(task) => (Target::Any, task.request().into()),
            Task::DescribeConfigs(task) => match task.resource {
                ConfigResource::Topic(_) | ConfigResource::AllBrokers => (Target::Any, task.request().into()),
                ConfigResource::Broker(node) => (Target::Node(node), task.request().into()),
            },
            Task::AlterConfigs(task) => match task.resource {
                ConfigResource::Topic(_) | ConfigResource::AllBrokers => match controller(&mut self.cluster) {
                    Some(target) => (target, task.request().into()),
                    None => return,
                },
                ConfigResource::Broker(node) => (Target::Node(node), task.request().into()),
            },
            Task::DescribeCluster => (Target::Any, DescribeClusterRequest::default().into()),
            Task::AnyBroker(task) => (Target::Any, (*task.request).clone()),
            // Whoever was named is asked once: it may be gone.
            Task::DescribeBalance(task) => {
                (task.controller.take().map_or(Target::Any, Target::Node), task.request.clone().into())
            }
            Task::ListOffsets { .. } => return,
            Task::ListGroups { node } => (Target::Node(*node), ListGroupsRequest::default().into()),
            Task::ListTransactions { node, states } => (
                Target::Node(*node),
                ListTransactionsRequest { state_filters: states.clone(), ..Default::default() }.into(),
            ),
            Task::DescribeReplicas { node, topic } => {
                (Target::Node(*node), DescribeReplicasRequest { topic: topic.clone() }.into())
            }
            Task::DescribeLogDirs { node } => (Target::Node(*node), DescribeLogDirsRequest { topics: None }.into()),
            Task::Group(task) => match task.coordinator.reach(now, &mut self.cluster) {
                Some(target) => (target, task.request()),
                None => return,
            },
            Task::AddPartitions(task) => match controller(&mut self.cluster) {
                Some(target) => (target, task.request(left).into()),
                None => return,
            },
            Task::DeleteRecords(task) => {
                self.cluster.want_topic(&task.topic);
                match self.cluster.metadata().leader(&task.topic, task.partition) {
                    Some(leader) if self.cluster.prepare(leader) => (Target::Node(leader), task.request(left).into()),
                    Some(_) => return,
                    None if self.cluster.is_denied(&task.topic) => {
                        let error = ErrorCode::TopicAuthorizationFailed;
                        return self.finish(id, Err(AdminError::Refused { error, message: None }));
                    }
                    None => {
                        if let Some(error) = self.cluster.rejection().cloned() {
                            return self.finish(id, Err(SendError::from(error).into()));
                        }
                        operation.last = "the partition's leader is not known".to_owned();
                        operation.not_before = now.monotonic + RETRY_PAUSE;
                        self.cluster.refresh_metadata();
                        return;
                    }
                }
            }
        };
        let timeout = left.min(self.cluster.config().request_timeout);
        operation.call = Some(self.cluster.call_within(now, target, request, timeout));
    }

    fn take_found(&mut self) {
        while let Some((search, result)) = self.offsets.next_result() {
            let mut ended = None;
            for (&id, operation) in &mut self.operations {
                if let Task::ListOffsets { open, done } = &mut operation.task
                    && let Some(place) = open.remove(&search)
                {
                    done.insert(place, result.clone());
                    if open.is_empty() {
                        ended = Some((id, std::mem::take(done)));
                    }
                    break;
                }
            }
            if let Some((id, offsets)) = ended {
                self.operations.remove(&id);
                self.results.push_back((id, Ok(AdminAnswer::Offsets(offsets))));
            }
        }
    }

    fn take_answers(&mut self, now: Now) {
        while let Some((call, answer)) = self.cluster.next_answer() {
            let Some(answer) = self.offsets.take_answer(now, &mut self.cluster, call, answer) else { continue };
            let Some(answer) = self.take_coordinator(now, call, answer) else { continue };
            let asked = self.operations.iter_mut().find(|(_, operation)| operation.call == Some(call));
            // Its time may be over.
            let Some((&id, operation)) = asked else { continue };
            operation.call = None;
            let pause = answer.as_ref().map_or(Duration::ZERO, throttle).max(RETRY_PAUSE);
            match operation.take(answer) {
                Progress::Done(result) => self.finish(id, result),
                Progress::Again(last) => {
                    operation.last = last;
                    operation.not_before = now.monotonic + pause;
                    self.cluster.avoid_broker_of(call);
                }
            }
        }
        self.take_found();
    }

    /// Takes an answer about who coordinates a group, or gives it back.
    fn take_coordinator(
        &mut self,
        now: Now,
        call: CallId,
        answer: Result<Response, CallError>,
    ) -> Option<Result<Response, CallError>> {
        let found = self.operations.iter_mut().find_map(|(id, operation)| match &mut operation.task {
            Task::Group(task) if task.coordinator.is_asked_by(call) => Some((*id, task)),
            _ => None,
        });
        let Some((id, task)) = found else { return Some(answer) };
        if let Err(error) = task.coordinator.take_answer(now, &mut self.cluster, answer) {
            let error = match error {
                GroupError::Refused(error) => AdminError::Refused { error, message: None },
                GroupError::Unsendable(error) => error.into(),
                GroupError::Fenced | GroupError::Confused(_) => unreachable!("only members hear that"),
            };
            self.operations.remove(&id);
            self.results.push_back((id, Err(error)));
        }
        None
    }
}

/// Whom to ask for changes: the controller, once it is known and connected.
fn controller(cluster: &mut Cluster) -> Option<Target> {
    match cluster.metadata().controller {
        Some(node) => cluster.prepare(node).then_some(Target::Node(node)),
        // Metadata without a controller: any broker knows better than this client.
        None => Some(Target::Any),
    }
}

impl Operation {
    fn take(&mut self, answer: Result<Response, CallError>) -> Progress {
        let response = match answer {
            Ok(response) => response,
            Err(error) => return self.take_error(error),
        };
        match (&mut self.task, response) {
            (Task::CreateTopics(task), Response::CreateTopics(response)) => match task.take(response) {
                None if task.open.is_empty() => {
                    Progress::Done(Ok(AdminAnswer::Created(std::mem::take(&mut task.done))))
                }
                last => again(last),
            },
            (Task::DeleteTopics(task), Response::DeleteTopics(response)) => match task.take(response) {
                None if task.open.is_empty() => {
                    Progress::Done(Ok(AdminAnswer::Deleted(std::mem::take(&mut task.done))))
                }
                last => again(last),
            },
            (Task::DescribeTopics(task), Response::Metadata(response)) => match task.take(response) {
                Some(last) if task.names.is_some() => again(Some(last)),
                Some(_) | None => Progress::Done(Ok(AdminAnswer::Topics(std::mem::take(&mut task.done)))),
            },
            (Task::DescribeConfigs(task), Response::DescribeConfigs(response)) => match task.take(response) {
                None => again(None),
                Some(Ok(entries)) => Progress::Done(Ok(AdminAnswer::Configs(entries))),
                Some(Err(error)) => done_or_again(error),
            },
            (Task::AlterConfigs(_), Response::IncrementalAlterConfigs(response)) => {
                match AlterConfigs::take(response) {
                    None => again(None),
                    Some(Ok(())) => Progress::Done(Ok(AdminAnswer::ConfigsAltered)),
                    Some(Err(error)) => done_or_again(error),
                }
            }
            (Task::DescribeCluster, Response::DescribeCluster(response)) => match describe_cluster::take(response) {
                Ok(description) => Progress::Done(Ok(AdminAnswer::Cluster(description))),
                Err(error) => done_or_again(error),
            },
            (Task::ListGroups { .. }, Response::ListGroups(response)) => groups::take_list(response),
            (Task::ListTransactions { .. }, Response::ListTransactions(response)) => transactions::take_list(response),
            (Task::DescribeLogDirs { .. }, Response::DescribeLogDirs(response)) => {
                match describe_log_dirs::take(response) {
                    Ok(directories) => Progress::Done(Ok(AdminAnswer::LogDirectories(directories))),
                    Err(error) => done_or_again(error),
                }
            }
            (Task::DescribeReplicas { .. }, Response::DescribeReplicas(response)) => match response.error_code {
                error if error.is_error() => done_or_again(AdminError::Refused { error, message: None }),
                _ => Progress::Done(Ok(AdminAnswer::Replicas(response))),
            },
            (Task::DescribeBalance(task), Response::DescribeBalance(response)) => {
                task.take(response).map_or_else(done_or_again, |it| Progress::Done(Ok(AdminAnswer::Balance(it))))
            }
            (Task::Group(task), response) => task.take(response),
            (Task::AnyBroker(task), response) => {
                (task.interpret)(response).map_or_else(done_or_again, |answer| Progress::Done(Ok(answer)))
            }
            (Task::AddPartitions(task), Response::CreatePartitions(response)) => match task.take(response) {
                None => again(None),
                Some(Ok(())) => Progress::Done(Ok(AdminAnswer::PartitionsAdded)),
                Some(Err(error)) => done_or_again(error),
            },
            (Task::DeleteRecords(_), Response::DeleteRecords(response)) => match DeleteRecords::take(response) {
                None => again(None),
                Some(Ok(offset)) => Progress::Done(Ok(AdminAnswer::RecordsDeleted(offset))),
                Some(Err(error)) => done_or_again(error),
            },
            (_, _) => unreachable!("a response is decoded as its request's API"),
        }
    }

    fn take_error(&mut self, error: CallError) -> Progress {
        if let Task::Group(task) = &mut self.task
            && task.take_error(&error)
        {
            return Progress::Again(error.to_string());
        }
        let sent = match &error {
            CallError::Send(error) => {
                if let (Task::DeleteTopics(task), SendError::Inexpressible(_)) = (&mut self.task, error)
                    && !task.by_name_list
                {
                    task.by_name_list = true;
                    return Progress::Again(error.to_string());
                }
                return Progress::Done(Err(error.clone().into()));
            }
            CallError::Disconnected | CallError::TimedOut => true,
            CallError::Unreachable(_) => false,
        };
        if sent {
            match &mut self.task {
                Task::CreateTopics(task) => task.uncertain.extend(task.open.keys().cloned()),
                Task::DeleteTopics(task) => task.uncertain.extend(task.open.iter().cloned()),
                Task::AddPartitions(task) => task.uncertain = true,
                Task::DescribeTopics(_)
                | Task::DescribeConfigs(_)
                | Task::AlterConfigs(_)
                | Task::DescribeCluster
                | Task::ListOffsets { .. }
                | Task::ListGroups { .. }
                | Task::ListTransactions { .. }
                | Task::DescribeLogDirs { .. }
                | Task::DescribeReplicas { .. }
                | Task::Group(_)
                | Task::AnyBroker(_)
                | Task::DescribeBalance(_)
                | Task::DeleteRecords(_) => {}
            }
        }
        Progress::Again(error.to_string())
    }

    /// What there is at the deadline.
    fn time_out(self) -> Result<AdminAnswer, AdminError> {
        let last = match &self.task {
            Task::Group(task) => task.coordinator.last_failure().map(str::to_owned),
            _ => None,
        };
        let error = AdminError::TimedOut { last: last.unwrap_or(self.last) };
        match self.task {
            Task::CreateTopics(mut task) => {
                task.done.extend(task.open.into_keys().map(|name| (name, Err(error.clone()))));
                Ok(AdminAnswer::Created(task.done))
            }
            Task::DeleteTopics(mut task) => {
                task.done.extend(task.open.into_iter().map(|name| (name, Err(error.clone()))));
                Ok(AdminAnswer::Deleted(task.done))
            }
            Task::DescribeTopics(_)
            | Task::DescribeConfigs(_)
            | Task::AlterConfigs(_)
            | Task::DescribeCluster
            | Task::ListOffsets { .. }
            | Task::ListGroups { .. }
            | Task::ListTransactions { .. }
            | Task::DescribeLogDirs { .. }
            | Task::DescribeReplicas { .. }
            | Task::Group(_)
            | Task::AddPartitions(_)
            | Task::AnyBroker(_)
            | Task::DescribeBalance(_)
            | Task::DeleteRecords(_) => Err(error),
        }
    }
}

fn again(last: Option<ErrorCode>) -> Progress {
    Progress::Again(last.map_or_else(|| "the broker's response is incomplete".to_owned(), |error| error.to_string()))
}

fn done_or_again(error: AdminError) -> Progress {
    match error {
        AdminError::Refused { error, .. } if error.is_retriable() && error != ErrorCode::UnknownTopicOrPartition => {
            Progress::Again(error.to_string())
        }
        AdminError::Refused { .. } | AdminError::TimedOut { .. } | AdminError::Unsendable(_) | AdminError::Closed => {
            Progress::Done(Err(error))
        }
    }
}

fn milliseconds(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}
