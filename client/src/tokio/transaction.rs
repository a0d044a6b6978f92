//! A transactional producer for tokio.

use std::sync::Arc;

use ::tokio::sync::Notify;

use super::driver::{Machine, Owner, Shared, after_turns};
use crate::{
    cluster::ClusterConfig,
    consumer::ConsumedRecord,
    group::GroupMetadata,
    io::{Effects, Input, Monotonic, Now},
    producer::{ProducerRecord, SendError, TransactionConfig, TransactionError, TransactionalProducer},
};

/// How long a producer without a handle tries to end its transaction. The coordinator's timeout does it otherwise.
const CLOSE_MAX: std::time::Duration = std::time::Duration::from_secs(15);

#[derive(Debug)]
struct TransactionTask {
    producer: TransactionalProducer,
    /// Told after every turn.
    turns: Arc<Notify>,
    closed_until: Option<Monotonic>,
    has_ended: bool,
}

impl Machine for TransactionTask {
    fn handle(&mut self, now: Now, input: Input) {
        self.producer.handle(now, input);
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.producer.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.producer.next_deadline().into_iter().chain(self.closed_until).min()
    }

    fn wake_waiters(&mut self) {
        // The commit speaks for all records.
        while self.producer.next_result().is_some() {}
        self.turns.notify_waiters();
    }

    fn end(&mut self) {
        self.has_ended = true;
        self.turns.notify_waiters();
    }

    fn close(&mut self, now: Now) {
        self.has_ended |= *self.closed_until.get_or_insert(now.monotonic + CLOSE_MAX) <= now.monotonic;
    }

    fn is_done(&self) -> bool {
        self.has_ended || !self.producer.is_in_transaction()
    }
}

/// Runs one transaction after the other; see [`TransactionalProducer`].
///
/// ```no_run
/// # async fn example(cluster: kauri_client::cluster::ClusterConfig) -> Result<(), Box<dyn std::error::Error>> {
/// use kauri_client::{producer::{ProducerRecord, TransactionConfig}, tokio::transaction};
///
/// let mut producer = transaction::Handle::start(cluster, TransactionConfig::new("transfers-1"));
/// let transaction = producer.begin().await?;
/// transaction.send(ProducerRecord { topic: "debits", value: Some(b"5"), ..Default::default() }).await?;
/// transaction.send(ProducerRecord { topic: "credits", value: Some(b"5"), ..Default::default() }).await?;
/// transaction.commit().await?;
/// # Ok(())
/// # }
/// ```
///
/// Every future may be dropped. They wait for as long as the cluster is unreachable, so give them a timeout of your own.
#[derive(Debug)]
pub struct Handle {
    task: Owner<TransactionTask>,
    turns: Arc<Notify>,
}

/// An open transaction. It aborts if it is dropped.
#[derive(Debug)]
#[must_use = "a transaction that is dropped aborts"]
pub struct Transaction<'a>(&'a Handle);

impl Handle {
    /// Starts a producer on the current runtime; panics outside of one.
    #[must_use]
    pub fn start(cluster: ClusterConfig, config: TransactionConfig) -> Self {
        let tls = cluster.tls.clone();
        let (producer, turns) = (TransactionalProducer::new(cluster, config), Arc::new(Notify::new()));
        let task = TransactionTask { producer, turns: Arc::clone(&turns), closed_until: None, has_ended: false };
        Self { task: Shared::start(task, tls), turns }
    }

    /// Begins a transaction, once the producer has started and the last transaction has ended. Errors are fatal.
    pub async fn begin(&mut self) -> Result<Transaction<'_>, TransactionError> {
        self.until(|producer| producer.begin().map(|has_begun| has_begun.then_some(())).transpose()).await?;
        Ok(Transaction(self))
    }

    /// How the last transaction ended, for a caller that dropped the future of its commit. `Ok` if there was none.
    pub async fn last_result(&mut self) -> Result<(), TransactionError> {
        self.ended().await
    }

    async fn ended(&self) -> Result<(), TransactionError> {
        self.until(|producer| (!producer.is_in_transaction()).then(|| producer.ended().cloned().unwrap_or(Ok(()))))
            .await
    }

    async fn until(
        &self,
        look: impl Fn(&mut TransactionalProducer) -> Option<Result<(), TransactionError>>,
    ) -> Result<(), TransactionError> {
        let look = |task: &mut TransactionTask, _| {
            look(&mut task.producer).or(task.has_ended.then_some(Err(TransactionError::Closed)))
        };
        after_turns(&self.turns, || self.task.with(look)).await
    }
}

impl Transaction<'_> {
    /// Adds a record, after there is room for it. [`SendError::NoTransaction`]: the transaction has failed, and
    /// [`Transaction::commit`] says why.
    pub async fn send(&self, record: ProducerRecord<'_>) -> Result<(), SendError> {
        let send = |task: &mut TransactionTask, now| match task.producer.send(now, record) {
            Err(SendError::QueueFull) => task.has_ended.then_some(Err(SendError::NoTransaction)),
            sent => Some(sent.map(|_| task.producer.wants_poll())),
        };
        if after_turns(&self.0.turns, || self.0.task.with(send)).await? {
            self.0.task.wake();
        }
        Ok(())
    }

    /// The group goes on behind this record if the transaction commits; see [`TransactionalProducer::add_offset`].
    pub fn consumed(&self, member: &GroupMetadata, record: &ConsumedRecord) {
        let ConsumedRecord { topic, partition, offset, .. } = record;
        self.0
            .task
            .with(|task, now| task.producer.add_offset(now, member, topic, *partition, offset.saturating_add(1)));
    }

    /// Commits. That begins with this call, and goes on if the future is dropped: see [`Handle::last_result`].
    /// After an error that is not [fatal](TransactionError::is_fatal) the transaction is aborted.
    pub fn commit(self) -> impl Future<Output = Result<(), TransactionError>> {
        self.0.task.with(|task, now| task.producer.commit(now));
        self.0.ended()
    }

    /// Aborts, and waits for the coordinator. Errors are fatal.
    pub async fn abort(self) -> Result<(), TransactionError> {
        let handle = self.0;
        drop(self);
        handle.ended().await.or_else(|error| if error.is_fatal() { Err(error) } else { Ok(()) })
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        self.0.task.with(|task, _| task.producer.abort());
        self.0.task.wake();
    }
}
