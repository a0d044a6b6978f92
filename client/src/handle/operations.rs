//! Every administrative operation as a future, with a result for each topic or partition.
//!
//! Owns who waits for which operation. Invariant: each waiter gets the result of its own operation, or `Closed`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_channel::oneshot;
use kauri_protocol::{messages::DescribeReplicasResponse, wire::Str};

use crate::{
    admin::{
        Acl, AclFilter, Admin, AdminAnswer, AdminError, Balance, Changed, ClusterDescription, ConfigEntry,
        ConfigResource, CreatedTopic, GroupDescription, GroupListing, GroupOffsets, LogDirectory, NewTopic, NodeChange,
        OperationId, Outage, QuotaTarget, Quotas, Reassigned, Reassignments, ScramCredential, TopicDescription,
        TransactionDescription, TransactionListing, Users,
    },
    cluster::ClusterConfig,
    driver::{Machine, Owner},
    io::{Effects, Input, Monotonic, Now},
    offsets::{OffsetAt, SearchResult},
    security::Hash,
};

#[derive(Debug)]
pub(super) struct AdminTask {
    admin: Admin,
    waiting: BTreeMap<OperationId, oneshot::Sender<Result<AdminAnswer, AdminError>>>,
}

impl AdminTask {
    pub(super) fn new(cluster: ClusterConfig) -> Self {
        Self { admin: Admin::new(cluster), waiting: BTreeMap::new() }
    }
}

impl Machine for AdminTask {
    fn handle(&mut self, now: Now, input: Input) {
        self.admin.handle(now, input);
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.admin.poll(now, effects);
        while let Some((id, result)) = self.admin.next_result() {
            if let Some(waiter) = self.waiting.remove(&id) {
                // Whoever dropped the future does not want to know.
                let _ = waiter.send(result);
            }
        }
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.admin.next_deadline()
    }

    fn is_done(&self) -> bool {
        self.waiting.values().all(oneshot::Sender::is_canceled)
    }

    fn end(&mut self, _is_intact: bool) {
        self.waiting.clear();
    }
}

/// Every administrative operation, for tools: many topics at once, access rules, users, quotas, moves and nodes.
///
/// [`crate::Admin::operations`] returns it. Its errors name the topic or partition that they belong to, and `?` turns them
/// into [`Error`](crate::Error). Each call ends after the timeout of that handle at the latest.
///
/// # Cancel safety
/// An operation begins when its future is first polled. If the future is dropped later, the operation may still take effect.
#[derive(Clone, Debug)]
pub struct Operations {
    pub(super) task: Arc<Owner<AdminTask>>,
    pub(super) timeout: Duration,
}

/// What each topic's result is.
pub type TopicResults<T> = BTreeMap<Str, Result<T, AdminError>>;

impl Operations {
    /// See [`Admin::create_topics`].
    pub async fn create_topics(
        &self,
        topics: impl IntoIterator<Item = NewTopic>,
        validate_only: bool,
    ) -> Result<TopicResults<CreatedTopic>, AdminError> {
        match self.run(|admin, now, timeout| admin.create_topics(now, topics, validate_only, timeout)).await? {
            AdminAnswer::Created(created) => Ok(created),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::delete_topics`].
    pub async fn delete_topics<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<TopicResults<()>, AdminError> {
        match self.run(|admin, now, timeout| admin.delete_topics(now, names, timeout)).await? {
            AdminAnswer::Deleted(deleted) => Ok(deleted),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::list_topics`].
    pub async fn list_topics(&self) -> Result<TopicResults<TopicDescription>, AdminError> {
        match self.run(|admin, now, timeout| admin.list_topics(now, timeout)).await? {
            AdminAnswer::Topics(topics) => Ok(topics),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_topics`].
    pub async fn describe_topics<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<TopicResults<TopicDescription>, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_topics(now, names, timeout)).await? {
            AdminAnswer::Topics(topics) => Ok(topics),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_configs`].
    pub async fn describe_configs(&self, resource: ConfigResource) -> Result<BTreeMap<Str, ConfigEntry>, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_configs(now, resource, timeout)).await? {
            AdminAnswer::Configs(configs) => Ok(configs),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::alter_configs`].
    pub async fn alter_configs<'a>(
        &self,
        resource: ConfigResource,
        changes: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Result<(), AdminError> {
        match self.run(|admin, now, timeout| admin.alter_configs(now, resource, changes, timeout)).await? {
            AdminAnswer::ConfigsAltered => Ok(()),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::add_partitions`].
    pub async fn add_partitions(&self, topic: &str, count: i32) -> Result<(), AdminError> {
        match self.run(|admin, now, timeout| admin.add_partitions(now, topic, count, timeout)).await? {
            AdminAnswer::PartitionsAdded => Ok(()),
            other => unexpected(&other),
        }
    }

    /// The first offset that is left; see [`Admin::delete_records`].
    pub async fn delete_records(&self, topic: &str, partition: i32, before: i64) -> Result<i64, AdminError> {
        match self.run(|admin, now, timeout| admin.delete_records(now, topic, partition, before, timeout)).await? {
            AdminAnswer::RecordsDeleted(offset) => Ok(offset),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_cluster`].
    pub async fn describe_cluster(&self) -> Result<ClusterDescription, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_cluster(now, timeout)).await? {
            AdminAnswer::Cluster(cluster) => Ok(cluster),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::list_offsets`].
    pub async fn list_offsets<'a>(
        &self,
        partitions: impl IntoIterator<Item = (&'a str, i32, OffsetAt)>,
    ) -> Result<BTreeMap<(Str, i32), SearchResult>, AdminError> {
        match self.run(|admin, now, timeout| admin.list_offsets(now, partitions, timeout)).await? {
            AdminAnswer::Offsets(offsets) => Ok(offsets),
            other => unexpected(&other),
        }
    }

    /// The groups that one broker coordinates; see [`Admin::list_groups`].
    pub async fn list_groups(&self, node: i32) -> Result<Vec<GroupListing>, AdminError> {
        match self.run(|admin, now, timeout| admin.list_groups(now, node, timeout)).await? {
            AdminAnswer::Groups(groups) => Ok(groups),
            other => unexpected(&other),
        }
    }

    /// The directories of one broker; see [`Admin::describe_log_dirs`].
    pub async fn describe_log_dirs(&self, node: i32) -> Result<Vec<LogDirectory>, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_log_dirs(now, node, timeout)).await? {
            AdminAnswer::LogDirectories(directories) => Ok(directories),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_replicas`].
    pub async fn describe_replicas(
        &self,
        node: i32,
        topic: Option<&str>,
    ) -> Result<DescribeReplicasResponse, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_replicas(now, node, topic, timeout)).await? {
            AdminAnswer::Replicas(replicas) => Ok(replicas),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_group`].
    pub async fn describe_group(&self, group: &str) -> Result<GroupDescription, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_group(now, group, timeout)).await? {
            AdminAnswer::Group(group) => Ok(group),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::delete_group`].
    pub async fn delete_group(&self, group: &str) -> Result<(), AdminError> {
        match self.run(|admin, now, timeout| admin.delete_group(now, group, timeout)).await? {
            AdminAnswer::GroupDeleted => Ok(()),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::group_offsets`].
    pub async fn group_offsets(&self, group: &str) -> Result<GroupOffsets, AdminError> {
        match self.run(|admin, now, timeout| admin.group_offsets(now, group, timeout)).await? {
            AdminAnswer::GroupOffsets(offsets) => Ok(offsets),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::set_group_offsets`].
    pub async fn set_group_offsets(&self, group: &str, offsets: GroupOffsets) -> Result<(), AdminError> {
        match self.run(|admin, now, timeout| admin.set_group_offsets(now, group, offsets, timeout)).await? {
            AdminAnswer::GroupOffsetsSet => Ok(()),
            other => unexpected(&other),
        }
    }

    /// The transactional ids that one broker coordinates; see [`Admin::list_transactions`].
    pub async fn list_transactions(&self, node: i32, states: &[&str]) -> Result<Vec<TransactionListing>, AdminError> {
        match self.run(|admin, now, timeout| admin.list_transactions(now, node, states, timeout)).await? {
            AdminAnswer::Transactions(transactions) => Ok(transactions),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_transaction`].
    pub async fn describe_transaction(&self, id: &str) -> Result<TransactionDescription, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_transaction(now, id, timeout)).await? {
            AdminAnswer::Transaction(transaction) => Ok(transaction),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::fence_producer`].
    pub async fn fence_producer(&self, id: &str) -> Result<(), AdminError> {
        match self.run(|admin, now, timeout| admin.fence_producer(now, id, timeout)).await? {
            AdminAnswer::ProducerFenced => Ok(()),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::create_acls`].
    pub async fn create_acls(&self, rules: impl IntoIterator<Item = Acl>) -> Result<Changed, AdminError> {
        match self.run(|admin, now, timeout| admin.create_acls(now, rules, timeout)).await? {
            AdminAnswer::Changed(changed) => Ok(changed),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_acls`].
    pub async fn describe_acls(&self, filter: AclFilter) -> Result<Vec<Acl>, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_acls(now, filter, timeout)).await? {
            AdminAnswer::Acls(rules) => Ok(rules),
            other => unexpected(&other),
        }
    }

    /// The rules that were deleted. See [`Admin::delete_acls`].
    pub async fn delete_acls(
        &self,
        filters: impl IntoIterator<Item = AclFilter>,
    ) -> Result<(Vec<Acl>, Changed), AdminError> {
        match self.run(|admin, now, timeout| admin.delete_acls(now, filters, timeout)).await? {
            AdminAnswer::AclsDeleted(rules, changed) => Ok((rules, changed)),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::set_user`].
    pub async fn set_user(&self, name: &str, credentials: &[ScramCredential]) -> Result<Changed, AdminError> {
        match self.run(|admin, now, timeout| admin.set_user(now, name, credentials, timeout)).await? {
            AdminAnswer::Changed(changed) => Ok(changed),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::delete_user`].
    pub async fn delete_user(&self, name: &str, hashes: &[Hash]) -> Result<Changed, AdminError> {
        match self.run(|admin, now, timeout| admin.delete_user(now, name, hashes, timeout)).await? {
            AdminAnswer::Changed(changed) => Ok(changed),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_users`].
    pub async fn describe_users(&self) -> Result<Users, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_users(now, timeout)).await? {
            AdminAnswer::Users(users) => Ok(users),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::alter_quotas`].
    pub async fn alter_quotas<'a>(
        &self,
        target: QuotaTarget,
        changes: impl IntoIterator<Item = (&'a str, Option<f64>)>,
    ) -> Result<Changed, AdminError> {
        match self.run(|admin, now, timeout| admin.alter_quotas(now, target, changes, timeout)).await? {
            AdminAnswer::Changed(changed) => Ok(changed),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_quotas`].
    pub async fn describe_quotas(&self) -> Result<Quotas, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_quotas(now, timeout)).await? {
            AdminAnswer::Quotas(quotas) => Ok(quotas),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::reassign_partitions`].
    pub async fn reassign_partitions<'a>(
        &self,
        targets: impl IntoIterator<Item = (&'a str, i32, Option<Vec<i32>>)>,
    ) -> Result<Reassigned, AdminError> {
        match self.run(|admin, now, timeout| admin.reassign_partitions(now, targets, timeout)).await? {
            AdminAnswer::Reassigned(results) => Ok(results),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::list_reassignments`].
    pub async fn list_reassignments(&self) -> Result<Reassignments, AdminError> {
        match self.run(|admin, now, timeout| admin.list_reassignments(now, timeout)).await? {
            AdminAnswer::Reassignments(moves) => Ok(moves),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::unpin_partitions`].
    pub async fn unpin_partitions(&self, topics: Option<&[&str]>) -> Result<u64, AdminError> {
        match self.run(|admin, now, timeout| admin.unpin_partitions(now, topics, timeout)).await? {
            AdminAnswer::Unpinned(count) => Ok(count),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::alter_nodes`].
    pub async fn alter_nodes(&self, change: NodeChange) -> Result<(), AdminError> {
        match self.run(|admin, now, timeout| admin.alter_nodes(now, change, timeout)).await? {
            AdminAnswer::NodesAltered => Ok(()),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::finalize_feature`].
    pub async fn finalize_feature(&self, feature: &str, level: i16) -> Result<(), AdminError> {
        match self.run(|admin, now, timeout| admin.finalize_feature(now, feature, level, timeout)).await? {
            AdminAnswer::FeatureFinalized => Ok(()),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::check_stop`].
    pub async fn check_stop(&self, nodes: &[i32]) -> Result<Outage, AdminError> {
        match self.run(|admin, now, timeout| admin.check_stop(now, nodes, timeout)).await? {
            AdminAnswer::Outage(outage) => Ok(outage),
            other => unexpected(&other),
        }
    }

    /// See [`Admin::describe_balance`].
    pub async fn describe_balance(&self, assume_leaving: &[i32]) -> Result<Balance, AdminError> {
        match self.run(|admin, now, timeout| admin.describe_balance(now, assume_leaving, timeout)).await? {
            AdminAnswer::Balance(balance) => Ok(balance),
            other => unexpected(&other),
        }
    }

    pub(super) async fn wait_for_topics<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
        creates: bool,
    ) -> Result<TopicResults<TopicDescription>, AdminError> {
        match self.run(|admin, now, timeout| admin.wait_for_topics(now, names, creates, timeout)).await? {
            AdminAnswer::Topics(topics) => Ok(topics),
            other => unexpected(&other),
        }
    }

    async fn run(
        &self,
        start: impl FnOnce(&mut Admin, Now, Duration) -> OperationId,
    ) -> Result<AdminAnswer, AdminError> {
        let (sender, receiver) = oneshot::channel();
        self.task.with(|state| {
            if state.is_open() {
                let id = start(&mut state.machine.admin, self.task.now(), self.timeout);
                state.machine.waiting.insert(id, sender);
                state.wake_driver();
            }
        });
        receiver.await.unwrap_or(Err(AdminError::Closed))
    }
}

fn unexpected(answer: &AdminAnswer) -> ! {
    unreachable!("an operation ends with its own kind of answer, not with {answer:?}")
}
