//! Transactions as applications run them, with the offsets of a subscription.
//!
//! Invariant: a subscription hands out no record while a transaction with its offsets ends, and rewinds to the
//! committed offsets unless the transaction commits. The driver does both, so no dropped future skips or repeats a
//! record. Lock order: the producer first, then the subscription.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use kauri_protocol::wire::Str;

use super::{
    BoxFuture,
    client::Inner,
    metrics::Counters,
    reader::{Consumed, ReaderTask},
    record::record_methods,
};
use crate::{
    Delivered, Error, NewRecord, Result, Subscription,
    driver::{Machine, Owner, Shared, State},
    group::CommittedOffset,
    io::{Effects, Input, Monotonic, Now, earliest},
    producer::{SendError, TransactionConfig, TransactionError, TransactionalProducer},
};

/// How long a closing producer tries to end its transaction. After that, the coordinator's timeout aborts it.
const CLOSE_MAX: Duration = Duration::from_secs(15);

/// The settings of [`Transactions`]; made by [`Client::transactions`](crate::Client::transactions). Await it to start.
///
/// # Cancel safety
/// If the future is dropped, the previous owner of the id may be fenced nevertheless.
#[derive(Clone, Debug)]
#[must_use = "the producer starts only when this is awaited"]
pub struct StartTransactions {
    client: Arc<Inner>,
    config: TransactionConfig,
}

impl StartTransactions {
    pub(super) fn new(client: Arc<Inner>, id: &str) -> Self {
        Self {
            config: TransactionConfig { producer: client.settings.producer.clone(), ..TransactionConfig::new(id) },
            client,
        }
    }

    /// A transaction is aborted after this time; while open, it blocks read_committed consumers. Default: one minute.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.config.timeout = timeout;
        self
    }

    async fn run(self) -> Result<Transactions> {
        let Self { client, config } = self;
        let task = client.drivers.start(TransactionTask {
            producer: TransactionalProducer::new(client.settings.cluster.clone(), config),
            ending: None,
            written: BTreeMap::new(),
            is_repeated: false,
            close_deadline: None,
            is_abandoned: false,
            counters: Arc::clone(&client.drivers.counters),
        });
        let deadline = task.now().monotonic + client.settings.timeout;
        task.wait_for(|state| match state.machine.producer.has_started() {
            _ if !state.is_open() => Some(Err(Error::Closed)),
            Ok(true) => Some(Ok(())),
            Ok(false) => state.has_passed(task.now(), deadline).then(|| {
                let last =
                    state.machine.producer.last_failure().unwrap_or("the transaction coordinator does not respond");
                Err(Error::Start { last: last.to_owned() })
            }),
            Err(error) => Some(Err(error.into())),
        })
        .await?;
        Ok(Transactions { task })
    }
}

impl IntoFuture for StartTransactions {
    type Output = Result<Transactions>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// A transactional producer, which runs one transaction after the other. Needs Kauri, or Apache Kafka 4.0 or newer.
///
/// ```no_run
/// # async fn example(kauri: kauri_client::Client) -> kauri_client::Result<()> {
/// let mut transactions = kauri.transactions("transfers-1").await?;
/// let mut transaction = transactions.begin().await?;
/// transaction.send("debits", "5").key("alice").await?;
/// transaction.send("credits", "5").key("bob").await?;
/// transaction.commit().await?;
/// # Ok(()) }
/// ```
///
/// After an error that [is retriable](Error::is_retriable), begin another transaction; with a subscription, read the
/// records again for it. Ending a transaction waits for as long as the coordinator is unreachable, because only the
/// coordinator knows the result.
#[derive(Debug)]
pub struct Transactions {
    task: Owner<TransactionTask>,
}

/// An open transaction. It aborts if it is dropped.
#[derive(Debug)]
#[must_use = "a transaction that is dropped aborts"]
pub struct Transaction<'a> {
    task: &'a Shared<TransactionTask>,
    reader: Option<Arc<Shared<ReaderTask>>>,
    /// The subscription's count of rewinds when this transaction began.
    rewinds: u64,
    has_records: bool,
    commits: bool,
}

/// A record to be added to a transaction; made by [`Transaction::send`].
///
/// As a future it ends when the record is in the send buffer. The commit waits for the acknowledgements of all records.
///
/// # Errors
/// If the transaction has failed, the error says why.
///
/// # Cancel safety
/// Cancel safe: a future that is dropped has not added its record.
#[derive(Debug)]
#[must_use = "a record is added only when this is awaited"]
pub struct TransactionSending<'a> {
    task: &'a Shared<TransactionTask>,
    topic: &'a str,
    record: Option<NewRecord<'a>>,
}

impl Transactions {
    /// Begins a transaction, once the last one has ended. After an error this producer is of no further use.
    ///
    /// # Errors
    /// [`Error::Closed`], or a [fatal](TransactionError::is_fatal) [`Error::Transaction`], as when it is fenced.
    ///
    /// # Cancel safety
    /// Cancel safe: a future that is dropped has begun nothing.
    pub async fn begin(&mut self) -> Result<Transaction<'_>> {
        self.task
            .wait_for(|state| match state.is_open() {
                false => Some(Err(Error::Closed)),
                true if state.machine.ending.is_some() => None,
                true => state
                    .machine
                    .producer
                    .begin()
                    .map(|has_begun| has_begun.then_some(()))
                    .map_err(Error::from)
                    .transpose(),
            })
            .await?;
        self.task.with(|state| {
            state.machine.is_repeated = false;
            state.machine.written.clear();
        });
        Ok(Transaction { task: &self.task, reader: None, rewinds: 0, has_records: false, commits: false })
    }

    /// Begins a transaction that also commits the offsets of a [transactional](crate::Subscribe::transactional)
    /// subscription: those of all records that it has handed out since its last transaction ended. If the transaction
    /// does not commit, the subscription goes back to the committed offsets of their partitions and hands them out
    /// again. So each record takes effect exactly once. Do not send the old records again: such a commit fails with
    /// [`Error::Config`].
    ///
    /// ```no_run
    /// # async fn example(kauri: kauri_client::Client) -> kauri_client::Result<()> {
    /// let mut transactions = kauri.transactions("shouter-1").await?;
    /// let mut records = kauri.subscribe("words").group("shouters").transactional().await?;
    /// while let Some(batch) = records.next_batch(1000).await {
    ///     let batch = batch?;
    ///     let mut transaction = transactions.begin_with(&records).await?;
    ///     let copied = async {
    ///         for record in batch {
    ///             transaction.send("shouts", record.bytes().to_ascii_uppercase()).await?;
    ///         }
    ///         transaction.commit().await
    ///     };
    ///     match copied.await {
    ///         Err(error) if !error.is_retriable() => return Err(error),
    ///         Ok(()) | Err(_) => {}
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Transactions::begin`], and [`Error::Config`] if the subscription is not transactional.
    ///
    /// # Cancel safety
    /// Cancel safe: a dropped future has begun nothing. Records already returned belong to the next transaction.
    pub async fn begin_with(&mut self, records: &Subscription) -> Result<Transaction<'_>> {
        let reader = Arc::clone(&records.task);
        if !reader.with(|state| state.machine.is_transactional) {
            return Err(Error::Config(
                "a transaction commits offsets only of a `transactional` subscription".to_owned(),
            ));
        }
        let mut transaction = self.begin().await.inspect_err(|_| {
            reader.release(reader.hold(), false);
        })?;
        transaction.rewinds = reader.with(|state| state.machine.rewinds);
        transaction.reader = Some(reader);
        Ok(transaction)
    }

    /// How the last transaction ended, for a caller that dropped the future of its commit. `Ok` if there was none.
    ///
    /// # Errors
    /// Why that transaction did not commit; see [`Transaction::commit`].
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn last_result(&mut self) -> Result<()> {
        self.task.wait_for(result).await
    }

    /// The offset of the last record that the last transaction wrote to a partition, if it has committed.
    ///
    /// `None` if it wrote none there. The offset may be too low or missing if the broker has recognised a repeated
    /// batch without knowing its offset any more.
    pub fn last_offset(&self, topic: &str, partition: i32) -> Option<i64> {
        self.task.with(|state| {
            let has_committed = state.machine.producer.ended() == Some(&Ok(()));
            state.machine.written.get(&(topic.into(), partition)).copied().filter(|_| has_committed)
        })
    }
}

impl<'t> Transaction<'t> {
    /// Adds a record. Await the result, after adding a key or headers if needed.
    pub fn send<'a>(&'a mut self, topic: &'a str, value: impl Into<NewRecord<'a>>) -> TransactionSending<'a> {
        self.has_records = true;
        TransactionSending { task: self.task, topic, record: Some(value.into()) }
    }

    /// Commits this offset of the next record to process, with metadata, in place of the subscription's position. Call
    /// it after the last record was taken from the partition. It also works if none was.
    ///
    /// The group refuses the offsets of a member that it has replaced. So this also fences output that no input record
    /// has caused, such as a timer's. [`Subscription::assigned_at`] returns the metadata to the partition's next owner.
    /// Brokers allow 4 KiB by default.
    ///
    /// A rebalance before this call does not abort the transaction, if the member has kept all its partitions in it.
    ///
    /// # Errors
    /// [`Error::NotAssigned`] if the partition was lost or has no position yet: abort the transaction.
    /// [`Error::Config`] if the transaction was not begun by [`Transactions::begin_with`].
    pub fn add_offset(&mut self, topic: &str, partition: i32, offset: i64, metadata: &str) -> Result<()> {
        let alone = || Error::Config("only a transaction of `begin_with` commits offsets".to_owned());
        let reader = self.reader.as_ref().ok_or_else(alone)?;
        let is_added =
            reader.with(|state| state.machine.add_offset((topic.into(), partition), offset, metadata.into()));
        is_added.then_some(()).ok_or_else(|| Error::NotAssigned { topic: topic.into(), partition })
    }

    /// Commits, after all records are acknowledged.
    ///
    /// # Errors
    /// An error means that the transaction has aborted, unless [`Error::may_have_succeeded`] is true. In that case this
    /// producer is unusable, and the next producer with the same id completes the transaction.
    ///
    /// # Cancel safety
    /// The commit begins with this call and continues if the future is dropped; see [`Transactions::last_result`].
    pub fn commit(mut self) -> impl Future<Output = Result<()>> + use<'t> {
        self.commits = true;
        self.task.wait_for(result)
    }

    /// Aborts, and waits for the coordinator. After an error this producer is of no further use.
    ///
    /// # Errors
    /// Only [fatal](TransactionError::is_fatal) errors. A transaction that had aborted already is no error.
    ///
    /// # Cancel safety
    /// Cancel safe: the transaction aborts in any case.
    pub async fn abort(self) -> Result<()> {
        let task = self.task;
        drop(self);
        task.wait_for(result).await.or_else(|error| if error.may_have_succeeded() { Err(error) } else { Ok(()) })
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        self.task.with(|state| {
            let (task, now) = (&mut state.machine, self.task.now());
            let consumed = self.reader.as_ref().and_then(|reader| reader.hold());
            let is_rewound = self.reader.as_ref().is_some_and(|reader| reader.with(|state| state.machine.is_rewound));
            task.is_repeated = self.commits && self.has_records && is_rewound;
            self.commits &=
                self.reader.as_ref().is_none_or(|it| it.with(|state| state.machine.rewinds) == self.rewinds);
            let ending = task.ending.insert(Ending { reader: self.reader.take(), consumed });
            if state.has_ended {
                return task.settle();
            }
            if self.commits && !task.is_repeated {
                for consumed in ending.consumed.iter() {
                    for (partition, offsets) in &consumed.offsets {
                        let metadata = consumed.metadata.get(partition).cloned().unwrap_or_default();
                        let offset = CommittedOffset { offset: offsets.end, metadata };
                        task.producer.add_offset(
                            now,
                            &consumed.member,
                            (&partition.0, offsets.start.topic_id),
                            partition.1,
                            offset,
                        );
                    }
                }
                task.producer.commit(now);
            } else {
                task.producer.abort();
            }
            state.wake_driver();
        });
    }
}

impl<'a> TransactionSending<'a> {
    record_methods!();
}

impl Future for TransactionSending<'_> {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let record = self.record.as_ref().expect("a send future submits its record only once");
        let sent = std::task::ready!(self.task.poll_for(context, |state| {
            if !state.is_open() {
                return Some(Err(Error::Closed));
            }
            let task = &mut state.machine;
            match record.offer(self.topic, |record| task.producer.send(self.task.now(), record)) {
                Ok((Ok(_), bytes)) => {
                    task.counters.records_sent.add(1);
                    task.counters.bytes_sent.add(bytes);
                    // The first record also starts the transaction's timeout.
                    if task.producer.wants_poll() {
                        state.wake_driver();
                    }
                    Some(Ok(()))
                }
                Ok((Err(SendError::QueueFull), _)) => None,
                Ok((Err(SendError::NoTransaction), _)) => result(state),
                Ok((Err(error), _)) => Some(Err(error.into())),
                Err(error) => Some(Err(error)),
            }
        }));
        self.get_mut().record = None;
        Poll::Ready(sent)
    }
}

/// How the last transaction ended, once it has.
fn result(state: &mut State<TransactionTask>) -> Option<Result<()>> {
    let task = &state.machine;
    if task.producer.is_in_transaction() {
        return state.has_ended.then(|| Err(TransactionError::Closed.into()));
    }
    task.ending.is_none().then(|| match task.producer.ended() {
        Some(Err(TransactionError::Aborted)) if task.is_repeated => Err(Error::Config(
            "the transaction was aborted, because it would repeat the records of an aborted one; read them from the \
             subscription again, or use Transactions::begin for records that do not come from it"
                .to_owned(),
        )),
        ended => Ok(ended.cloned().unwrap_or(Ok(()))?),
    })
}

/// A transaction that the application has committed or dropped.
#[derive(Debug)]
struct Ending {
    reader: Option<Arc<Shared<ReaderTask>>>,
    consumed: Option<Consumed>,
}

#[derive(Debug)]
struct TransactionTask {
    producer: TransactionalProducer,
    ending: Option<Ending>,
    /// The highest offset that the open or last transaction wrote to each partition.
    written: BTreeMap<(Str, i32), i64>,
    /// The last commit was refused: after an abort, the application resent its output without rereading the input.
    is_repeated: bool,
    close_deadline: Option<Monotonic>,
    is_abandoned: bool,
    counters: Arc<Counters>,
}

impl TransactionTask {
    /// Releases the subscription once the transaction has ended or the driver has stopped.
    fn settle(&mut self) {
        let Some(Ending { reader, consumed }) = self.ending.take() else { return };
        let result = self.producer.ended().unwrap_or(&Err(TransactionError::Closed));
        match result {
            Ok(()) => self.counters.transactions_committed.add(1),
            Err(error) => {
                self.counters.transactions_failed.add(1);
                tracing::info!(%error, "a transaction did not commit");
            }
        }
        if let Some(reader) = reader {
            reader.release(consumed, result.is_ok());
        }
    }
}

impl Machine for TransactionTask {
    fn handle(&mut self, now: Now, input: Input) {
        self.producer.handle(now, input);
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.producer.poll(now, effects);
        // Failures are only counted, because the commit reports them.
        while let Some((_, result)) = self.producer.next_result() {
            if result.is_ok() { &self.counters.records_acknowledged } else { &self.counters.records_failed }.add(1);
            if let Ok(Delivered { topic, partition, offset: Some(offset), .. }) = result {
                let last = self.written.entry((topic, partition)).or_default();
                *last = offset.max(*last);
            }
        }
        if !self.producer.is_in_transaction() {
            self.settle();
        }
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        earliest(self.producer.next_deadline(), self.close_deadline)
    }

    fn close(&mut self, now: Now) {
        self.producer.abort();
        self.is_abandoned = *self.close_deadline.get_or_insert(now.monotonic + CLOSE_MAX) <= now.monotonic;
    }

    fn is_done(&self) -> bool {
        self.is_abandoned || !self.producer.is_in_transaction()
    }

    fn end(&mut self, _is_intact: bool) {
        self.settle();
    }
}
