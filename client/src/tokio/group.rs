//! A member of a group for tokio.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ::tokio::sync::{Notify, oneshot};

use super::driver::{Machine, Owner, Shared, after_turns};
use crate::{
    cluster::ClusterConfig,
    consumer::{ConsumedBatch, ConsumedRecord, ConsumerConfig, PartitionError, Start},
    group::{CommitError, CommitId, GroupConfig, GroupConsumer, GroupError, GroupMetadata, Rebalance},
    io::{Effects, Input, Monotonic, Now},
};

/// What comes next: a record, or news about the partitions that records come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupEvent {
    Record(ConsumedRecord),
    Rebalance(Rebalance),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NextError {
    /// About one partition or topic; the others go on.
    #[error(transparent)]
    Partition(#[from] PartitionError),
    /// Nothing more will come.
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error("the consumer is closed")]
    Closed,
}

#[derive(Debug)]
struct GroupTask {
    consumer: GroupConsumer,
    commits: BTreeMap<CommitId, oneshot::Sender<Result<(), CommitError>>>,
    /// Told after every turn.
    turns: Arc<Notify>,
    has_ended: bool,
}

impl Machine for GroupTask {
    fn handle(&mut self, now: Now, input: Input) {
        self.consumer.handle(now, input);
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.consumer.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.consumer.next_deadline()
    }

    fn wake_waiters(&mut self) {
        while let Some((id, result)) = self.consumer.next_committed() {
            if let Some(waiter) = self.commits.remove(&id) {
                // Whoever dropped the future does not want to know.
                let _ = waiter.send(result);
            }
        }
        self.turns.notify_waiters();
    }

    fn end(&mut self) {
        self.has_ended = true;
        self.commits.clear();
        self.turns.notify_waiters();
    }

    fn close(&mut self, _: Now) {
        self.consumer.close(false);
    }

    fn is_done(&self) -> bool {
        self.consumer.is_closed()
    }
}

/// Reads what its group gives it; see [`GroupConsumer`] for what the methods mean.
///
/// Whoever asks for the next record has processed the one before: hence one task asks, and what it hands on to others it
/// commits by itself, see [`CommitMode::Manual`](crate::group::CommitMode::Manual). A handle that is dropped leaves the
/// group, and its last record is given to somebody else; after [`Handle::close`] it is not.
#[derive(Debug)]
pub struct Handle {
    task: Owner<GroupTask>,
    turns: Arc<Notify>,
}

impl Handle {
    /// Starts a member on the current runtime; panics outside of one.
    #[must_use]
    pub fn start(cluster: ClusterConfig, consumer: ConsumerConfig, config: GroupConfig) -> Self {
        let tls = cluster.tls.clone();
        let turns = Arc::new(Notify::new());
        let task = GroupTask {
            consumer: GroupConsumer::new(cluster, consumer, config),
            commits: BTreeMap::new(),
            turns: Arc::clone(&turns),
            has_ended: false,
        };
        Self { task: Shared::start(task, tls), turns }
    }

    /// The next record of any partition, as soon as there is one. Nothing is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<ConsumedRecord, NextError> {
        self.take(GroupConsumer::next_record).await
    }

    /// The next batch of any partition, as soon as there is one; see [`GroupConsumer::next_batch`].
    pub async fn next_batch(&mut self) -> Result<ConsumedBatch, NextError> {
        self.take(GroupConsumer::next_batch).await
    }

    /// The next record, or what happens to partitions: for applications that have something to do then.
    pub async fn next_event(&mut self) -> Result<GroupEvent, NextError> {
        let next = |consumer: &mut GroupConsumer| match consumer.next_rebalance() {
            Some(rebalance) => Some(GroupEvent::Rebalance(rebalance)),
            None => consumer.next_record().map(GroupEvent::Record),
        };
        self.take(next).await
    }

    /// Commits everything up to and including the last record; see [`GroupConsumer::commit`].
    pub async fn commit(&self, timeout: Duration) -> Result<(), CommitError> {
        self.wait_for_commit(|consumer, now| consumer.commit(now, timeout)).await
    }

    /// See [`GroupConsumer::commit_offsets`].
    pub async fn commit_offsets<'a>(
        &self,
        offsets: impl IntoIterator<Item = (&'a str, i32, i64)>,
        timeout: Duration,
    ) -> Result<(), CommitError> {
        self.wait_for_commit(|consumer, now| consumer.commit_offsets(now, offsets, timeout)).await
    }

    /// See [`GroupConsumer::group_metadata`].
    #[must_use]
    pub fn group_metadata(&self) -> GroupMetadata {
        self.with(|consumer| consumer.group_metadata().clone())
    }

    /// See [`GroupConsumer::rewind`].
    pub fn rewind(&self) {
        self.change(GroupConsumer::rewind);
    }

    /// See [`GroupConsumer::subscribe`].
    pub fn subscribe<'a>(&self, topics: impl IntoIterator<Item = &'a str>) {
        self.change(|consumer| consumer.subscribe(topics));
    }

    /// See [`Consumer::seek`](crate::consumer::Consumer::seek).
    pub fn seek(&self, topic: &str, partition: i32, start: Start) -> bool {
        self.change(|consumer| consumer.seek(topic, partition, start))
    }

    /// See [`Consumer::pause`](crate::consumer::Consumer::pause).
    pub fn pause(&self, topic: &str, partition: i32) -> bool {
        self.change(|consumer| consumer.pause(topic, partition))
    }

    /// See [`Consumer::resume`](crate::consumer::Consumer::resume).
    pub fn resume(&self, topic: &str, partition: i32) -> bool {
        self.change(|consumer| consumer.resume(topic, partition))
    }

    /// Looks at the state machine: its assignment, positions, membership, and what is failing.
    pub fn with<R>(&self, look: impl FnOnce(&GroupConsumer) -> R) -> R {
        self.task.with(|task, _| look(&task.consumer))
    }

    /// Leaves the group, after what was processed is committed if the consumer does that; the last record counts.
    pub async fn close(self) {
        self.change(|consumer| consumer.close(true));
        let is_over = || self.task.with(|task, _| task.has_ended || task.consumer.is_closed());
        after_turns(&self.turns, || is_over().then_some(())).await;
    }

    async fn wait_for_commit(
        &self,
        begin: impl FnOnce(&mut GroupConsumer, Now) -> CommitId,
    ) -> Result<(), CommitError> {
        let (sender, receiver) = oneshot::channel();
        self.task.with(|task, now| {
            let id = begin(&mut task.consumer, now);
            task.commits.insert(id, sender);
        });
        self.task.wake();
        receiver.await.unwrap_or(Err(CommitError::Lost))
    }

    fn change<R>(&self, act: impl FnOnce(&mut GroupConsumer) -> R) -> R {
        let result = self.task.with(|task, _| act(&mut task.consumer));
        self.task.wake();
        result
    }

    fn try_take<T>(&self, take: impl Fn(&mut GroupConsumer) -> Option<T>) -> Option<Result<T, NextError>> {
        let (taken, wants_poll) = self.task.with(|task, _| {
            let taken = match task.consumer.next_error() {
                Some(error) => Some(Err(error.into())),
                None => take(&mut task.consumer).map(Ok),
            };
            // A damaged batch is found when it is opened.
            let taken = taken.or_else(|| task.consumer.next_error().map(|error| Err(error.into())));
            let taken = taken.or_else(|| match task.consumer.failure() {
                Some(error) => Some(Err(error.clone().into())),
                None => (task.has_ended || task.consumer.is_closed()).then_some(Err(NextError::Closed)),
            });
            (taken, task.consumer.wants_poll())
        });
        if wants_poll {
            self.task.wake();
        }
        taken
    }

    async fn take<T>(&mut self, take: impl Fn(&mut GroupConsumer) -> Option<T>) -> Result<T, NextError> {
        after_turns(&self.turns, || self.try_take(&take)).await
    }
}
