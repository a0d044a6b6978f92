//! One member of the group: it runs its tasks, and commits their output, state and offsets in transactions.
//!
//! Invariant: a task lives from the assignment of all its inputs to the next abort or revocation, and each transaction
//! carries the offsets of every task that has worked in it. So the group refuses whatever a replaced worker has done.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use kauri_client::{
    ErrorKind, Head, NewRecord, OffsetReset, Rebalance, Start, Str, Subscription, Transaction, Transactions,
    error::{ConsumeError, PartitionError, TransactionError},
};
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet, yield_now},
    time::{Instant, sleep, sleep_until},
};

use super::{
    assignor::TaskAssignor,
    instance::{Instance, Lease, RETRY_PAUSE, WorkerProgress, joined, retry, wall_clock},
    layout::Layout,
    restore::restore,
};
use crate::{
    Error, Result,
    record::{Raw, milliseconds},
    store::new_instance_id,
    task::{Partitions, Task, TaskId, Tick},
};

/// A worker yields to the runtime after this many steps.
const STEPS_PER_TURN: usize = 1000;
/// How often timers are checked and metrics reported.
const TICK: Duration = Duration::from_millis(100);
/// A longer time between two ticks counts as this much silence: a paused process has not seen its inputs meanwhile.
const SILENCE_PER_TICK_MAX: Duration = Duration::from_secs(1);
/// A transaction commits early when the writes to its stores take this much memory.
const OVERLAY_BYTES_MAX: usize = 64 << 20;
const PREFETCH_BYTES: usize = 16 << 20;
/// Other members learn of a rebalance by their heartbeats, and new tasks wait for all of them.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a worker until `stop` is set or the topics have grown. `id` is the instance's.
pub(super) async fn run(
    instance: Arc<Instance>,
    layout: Arc<Layout>,
    mut id: String,
    number: usize,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    let (mut worker, mut stopping) = (None, stop.clone());
    let result = loop {
        // The producer starts first, which aborts the transaction that a crash has left open.
        let open = async {
            let transactions = retry(|| open_producer(&instance, &id, number)).await?;
            if worker.is_none() {
                let records = retry(|| subscribe(&instance)).await?;
                worker = Some(Worker::new(&instance, &layout, number, records, stop.clone()));
            }
            Ok(transactions)
        };
        let transactions = tokio::select! {
            transactions = open => transactions,
            _ = stopping.wait_for(|stop| *stop) => break Ok(()),
        };
        match (transactions, &mut worker) {
            (Ok(transactions), Some(worker)) => match worker.run(transactions).await {
                Err(Error::Client(error)) if needs_new_producer(&error) => {
                    tracing::warn!(%error, "a worker replaces its transactional producer");
                    // A copy of the state directory has the same id, and the two must not fence each other forever.
                    if error.kind() == ErrorKind::Fenced {
                        id = new_instance_id();
                    }
                }
                result => break result,
            },
            (result, _) => break result.map(drop),
        }
        sleep(RETRY_PAUSE).await;
    };
    if let Some(mut worker) = worker {
        worker.tasks.clear();
        worker.restores.shutdown().await;
        worker.records.abandon().await;
    }
    instance.progress().workers.remove(&number);
    result
}

/// Whether the producer has lost its id or epoch, as after a long pause.
fn needs_new_producer(error: &kauri_client::Error) -> bool {
    error.may_have_succeeded() && matches!(error.kind(), ErrorKind::Fenced | ErrorKind::Refused)
}

async fn open_producer(instance: &Instance, id: &str, number: usize) -> Result<Transactions> {
    let transactions = instance.kauri.transactions(&format!("{}-{id}-{number}", instance.graph.app));
    Ok(transactions.timeout(instance.settings.transaction_timeout).await?)
}

async fn subscribe(instance: &Instance) -> Result<Subscription> {
    let Instance { kauri, graph, storage, settings, .. } = instance;
    let mut topics = graph.inputs().map(|(topic, _)| topic.as_str());
    let first = kauri.subscribe(topics.next().expect("a topology has an input"));
    let subscribe = topics.fold(first, |subscribe, topic| subscribe.topic(topic)).group(&graph.app).transactional();
    let subscribe = subscribe.assignor(TaskAssignor { graph: Arc::clone(graph), storage: Arc::downgrade(storage) });
    let subscribe = subscribe.group_config(|config| config.heartbeat_interval = HEARTBEAT_INTERVAL);
    let subscribe =
        subscribe.session_timeout(settings.session_timeout).reset(OffsetReset::Fail).consumer_config(|it| {
            // A broker has one fetch at a time, so a long wait for an idle partition would hold up a busy one.
            it.wait_max = it.wait_max.min(TICK);
            (it.prefetch_bytes, it.read_committed) = (it.prefetch_bytes.min(PREFETCH_BYTES), true);
        });
    Ok(subscribe.await?)
}

struct Worker {
    instance: Arc<Instance>,
    layout: Arc<Layout>,
    number: usize,
    stop: watch::Receiver<bool>,
    records: Subscription,
    /// The partitions that were reported as assigned since the last abort.
    assigned: BTreeSet<(Str, i32)>,
    restores: JoinSet<Result<(Task, Lease)>>,
    /// The restores whose results still count.
    restoring: BTreeMap<TaskId, AbortHandle>,
    tasks: BTreeMap<TaskId, Active>,
    /// The task that had the last turn.
    turn: TaskId,
    ticked: Instant,
    /// The steps of the open transaction, and their limit, which falls when transactions fail for their content.
    steps: usize,
    steps_max: usize,
    /// The record of the last step: topic, partition and offset.
    last_record: Option<(Str, i32, i64)>,
    /// The last offset of each partition that was not in its log.
    out_of_range: BTreeMap<(Str, i32), i64>,
}

struct Active {
    task: Task,
    /// All inputs have a position, without which the task could not commit.
    has_positions: bool,
    _lease: Lease,
}

/// Why a transaction ends.
enum End {
    Due,
    Revoking(BTreeSet<(Str, i32)>),
    /// The group has replaced this member, so the transaction cannot commit.
    Lost,
    /// The worker ends with this result, once the work before is committed.
    Stop(Result<()>),
}

impl Worker {
    fn new(
        instance: &Arc<Instance>,
        layout: &Arc<Layout>,
        number: usize,
        records: Subscription,
        stop: watch::Receiver<bool>,
    ) -> Self {
        Self {
            instance: Arc::clone(instance),
            layout: Arc::clone(layout),
            number,
            stop,
            records,
            assigned: BTreeSet::new(),
            restores: JoinSet::new(),
            restoring: BTreeMap::new(),
            tasks: BTreeMap::new(),
            turn: TaskId::default(),
            ticked: Instant::now(),
            steps: 0,
            steps_max: usize::MAX,
            last_record: None,
            out_of_range: BTreeMap::new(),
        }
    }

    /// Runs one transaction after the other.
    async fn run(&mut self, mut transactions: Transactions) -> Result<()> {
        loop {
            (self.steps, self.last_record) = (0, None);
            let (end, committed) = match transactions.begin_with(&self.records).await {
                Ok(transaction) => self.transact(transaction).await,
                Err(error) => (End::Due, Err(error.into())),
            };
            match &committed {
                Ok(()) => self.apply(&transactions)?,
                Err(error) => {
                    self.roll_back();
                    tracing::info!(%error, "a transaction has aborted, and its work is repeated");
                }
            }
            match (end, committed) {
                (End::Stop(result), _) => return result,
                (End::Revoking(partitions), Ok(())) => self.revoke(&partitions),
                (_, Ok(())) => self.steps_max = self.steps_max.saturating_add(self.steps_max / 16 + 1),
                (_, Err(error)) => self.prepare_retry(error)?,
            }
        }
    }

    /// Returns the error of an aborted transaction unless repeating its work may help.
    fn prepare_retry(&mut self, error: Error) -> Result<()> {
        use kauri_client::Error::{Partition, Transaction};
        match error {
            Error::Client(Transaction(TransactionError::TimedOut)) => {
                tracing::warn!(steps = self.steps, "a transaction has timed out, so the next ones are shorter");
                self.steps_max = (self.steps / 2).max(1);
                Ok(())
            }
            Error::Client(error @ Transaction(_)) if error.kind() == ErrorKind::InvalidRecord => {
                self.bisect_failure(&error)
            }
            Error::Function(unsendable) => self.bisect_failure(&unsendable),
            Error::Client(Partition(PartitionError {
                topic,
                partition,
                error: ConsumeError::OutOfRange { offset },
                ..
            })) => self.tolerate_deleted_records(&topic, partition, offset),
            Error::Client(error) if error.is_retriable() || error.kind() == ErrorKind::NotAssigned => Ok(()),
            error => Err(error),
        }
    }

    /// Finds the step whose output cannot be written, by halving the transactions. So all before it commit.
    fn bisect_failure(&mut self, error: &dyn fmt::Display) -> Result<()> {
        self.steps_max = self.steps / 2;
        match self.last_record.take() {
            _ if self.steps > 1 => Ok(()),
            Some((topic, partition, offset)) => {
                let reason = format!("its output or state cannot be written: {error}");
                Err(Error::Record { topic: topic.to_string(), partition, offset, reason })
            }
            None => Err(Error::Function(format!("the output of a timer or a window cannot be written: {error}"))),
        }
    }

    /// A replaced worker may read at an offset that its successor has committed and deleted. Records are lost only if
    /// the rewind leads to the same offset again.
    fn tolerate_deleted_records(&mut self, topic: &Str, partition: i32, offset: i64) -> Result<()> {
        if self.out_of_range.insert((topic.clone(), partition), offset) != Some(offset) {
            return Ok(());
        }
        Err(Error::Topics(format!(
            "the next offset to process, {offset}, is not in partition {partition} of topic {topic}: records were deleted \
             unread, or the topic was created again; to go on without them, run `kauri group reset-offsets {} --topic \
             {topic} --partition {partition} --to earliest`",
            self.instance.graph.app
        )))
    }

    /// Returns why the transaction has ended, and whether it has committed.
    async fn transact(&mut self, mut transaction: Transaction<'_>) -> (End, Result<()>) {
        let (end, filled) = match self.work(&mut transaction).await {
            Ok(End::Lost) => (End::Lost, Err(kauri_client::Error::from(kauri_client::error::CommitError::Lost).into())),
            Ok(_) if self.reads_other_topic() => {
                (End::Stop(Ok(())), Err(kauri_client::Error::Transaction(TransactionError::Aborted).into()))
            }
            Ok(end) => (end, self.add_state(&mut transaction).await),
            Err(error) => (End::Due, Err(error)),
        };
        match filled {
            Ok(()) => (end, transaction.commit().await.map_err(Error::from)),
            Err(error) => {
                // If the abort fails, so does the next `begin`.
                let _ = transaction.abort().await;
                (end, Err(error))
            }
        }
    }

    /// Whether an input was deleted and created again, so that the positions belong to another log.
    fn reads_other_topic(&self) -> bool {
        let mut inputs = self.instance.graph.inputs().map(|(topic, _)| topic);
        inputs.any(|topic| self.records.topic_id(topic).is_some_and(|id| id.0 != self.layout.topic(topic).id))
    }

    /// Processes records and events until the transaction must end.
    async fn work(&mut self, transaction: &mut Transaction<'_>) -> Result<End> {
        let (mut due, mut is_busy) = (None, true);
        loop {
            let wake = due.map_or(self.ticked + TICK, |due: Instant| due.min(self.ticked + TICK));
            let pause = async { if is_busy { yield_now().await } else { sleep_until(wake).await } };
            tokio::select! {
                biased;
                () = stopped(&mut self.stop) => return Ok(End::Stop(Ok(()))),
                Some(restored) = self.restores.join_next_with_id() => self.start(restored)?,
                change = self.records.changed() => match change? {
                    Some(Rebalance::Assigned(partitions)) => {
                        if partitions.iter().any(|(topic, at)| *at >= self.layout.topic(topic).partitions) {
                            return Ok(End::Stop(Ok(())));
                        }
                        self.assign(partitions);
                    }
                    Some(Rebalance::Revoking(partitions)) => return Ok(End::Revoking(partitions)),
                    Some(Rebalance::Lost(_)) => return Ok(End::Lost),
                    None => {}
                },
                () = pause => {}
            }
            let until = due.unwrap_or_else(|| Instant::now() + self.instance.settings.commit_interval);
            is_busy = match self.process(transaction, until).await? {
                Ok(is_busy) => is_busy,
                Err(error) => return self.fail(error),
            };
            if self.tasks.values().any(|active| active.task.has_work()) {
                let bytes: usize = self.tasks.values().map(|active| active.task.overlay_bytes()).sum();
                if until <= Instant::now() || bytes >= OVERLAY_BYTES_MAX || self.steps >= self.steps_max {
                    return Ok(End::Due);
                }
                due = Some(until);
            }
        }
    }

    /// Fires timers if a tick is due, and gives the tasks one turn. Returns whether they may have more to do.
    ///
    /// The inner error is that of a step, which has left no trace. After the outer one the transaction must abort.
    async fn process(&mut self, transaction: &mut Transaction<'_>, until: Instant) -> Result<Result<bool>> {
        let Self { instance, records, tasks, .. } = self;
        let tick = (self.ticked.elapsed() >= TICK).then(|| Tick {
            wall: wall_clock(),
            elapsed: milliseconds(self.ticked.elapsed().min(SILENCE_PER_TICK_MAX)),
            idle_after: instance.settings.idle_after,
        });
        for (id, Active { task, has_positions, .. }) in tasks.iter_mut() {
            *has_positions = *has_positions || task.topics().all(|it| records.position(it, id.partition).is_some());
            if let (Some(tick), true) = (tick, *has_positions) {
                let ticked = task.tick(tick, records);
                send_outputs(instance, task, transaction).await?;
                if let Err(error) = ticked {
                    return Ok(Err(error));
                }
            }
        }
        if tick.is_some() {
            self.ticked = Instant::now();
            self.report();
        }

        let (mut steps, last) = (0, self.turn);
        let mut order: Vec<_> = self.tasks.iter_mut().filter(|(_, active)| active.has_positions).collect();
        order.sort_by_key(|(id, _)| **id <= last);
        for (id, Active { task, .. }) in order {
            self.turn = *id;
            loop {
                match task.step(&mut self.records) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => return Ok(Err(error)),
                }
                steps += 1;
                if task.has_work() {
                    self.steps += 1;
                    self.last_record = task.last_record().map(|(topic, at)| (topic.clone(), id.partition, *at));
                }
                send_outputs(&self.instance, task, transaction).await?;
                if steps == STEPS_PER_TURN || self.steps >= self.steps_max || until <= Instant::now() {
                    return Ok(Ok(true));
                }
            }
        }
        Ok(Ok(false))
    }

    /// Ends the worker after a failed step, and commits all that came before it.
    fn fail(&self, error: Error) -> Result<End> {
        match &error {
            Error::Storage(_) => return Err(error),
            Error::Record { topic, partition, offset, .. } => {
                self.records.seek(topic, *partition, Start::Offset(*offset))?;
            }
            _ => {}
        }
        Ok(End::Stop(Err(error)))
    }

    /// Adds the changelog records and the offsets of the tasks that have worked.
    async fn add_state(&mut self, transaction: &mut Transaction<'_>) -> Result<()> {
        for (id, Active { task, .. }) in self.tasks.iter_mut().filter(|(_, active)| active.task.has_work()) {
            for (changelog, overlay) in task.stores() {
                for (key, value) in overlay.writes() {
                    send(transaction, changelog, NewRecord::new(value.as_ref()).key(key).partition(id.partition))
                        .await?;
                }
            }
            let metadata = task.metadata();
            task.topics().try_for_each(|topic| transaction.add_offset(topic, id.partition, &metadata))?;
        }
        Ok(())
    }

    /// Moves the writes of the committed transaction into the storage.
    fn apply(&mut self, transactions: &Transactions) -> Result<()> {
        let mut commits = 0;
        for (id, Active { task, .. }) in self.tasks.iter_mut().filter(|(_, active)| active.task.has_work()) {
            let counts = task.commit(|changelog| transactions.last_offset(changelog, id.partition), wall_clock())?;
            let repartitions = task.topics().filter(|topic| self.instance.graph.repartitioner(topic).is_some());
            let consumed = repartitions
                .filter_map(|it| Some(((it.clone(), id.partition), self.records.position(it, id.partition)?)));
            let consumed: Vec<_> = consumed.collect();
            let mut progress = self.instance.progress();
            progress.counters.add(counts);
            progress.consumed.extend(consumed);
            commits = 1;
        }
        self.instance.progress().counters.commits += commits;
        Ok(())
    }

    /// Drops all tasks. They start again when the subscription reports their partitions at the committed offsets.
    fn roll_back(&mut self) {
        self.instance.progress().counters.aborts += 1;
        self.revoke(&self.assigned.clone());
        self.records.rewind();
    }

    fn assign(&mut self, partitions: BTreeSet<(Str, i32)>) {
        let tasks: BTreeSet<TaskId> = partitions.iter().map(|partition| self.task_of(partition)).collect();
        self.assigned.extend(partitions);
        for id in tasks {
            assert!(!self.tasks.contains_key(&id), "a partition is revoked or rewound before it is assigned again");
            let inputs = self.instance.graph.subtopologies[id.subtopology].inputs.iter().map(|input| &input.topic);
            let inputs = inputs.filter(|topic| id.partition < self.layout.topic(topic).partitions).map(|topic| {
                let committed = self.records.assigned_at(topic, id.partition).ok()?;
                self.assigned.contains(&(topic.clone(), id.partition)).then(|| (topic.clone(), committed))
            });
            // If an input is missing, a later event reports its assignment or its loss.
            if let Some(inputs) = inputs.collect() {
                let restore = restore(Arc::clone(&self.instance), Arc::clone(&self.layout), id, inputs);
                self.restoring.insert(id, self.restores.spawn(restore));
            }
        }
    }

    fn start(
        &mut self,
        restored: Result<(tokio::task::Id, Result<(Task, Lease)>), tokio::task::JoinError>,
    ) -> Result<()> {
        let restore = restored.as_ref().map_or_else(|error| error.id(), |(restore, _)| *restore);
        let Some(id) = self.restoring.iter().find_map(|(id, it)| (it.id() == restore).then_some(*id)) else {
            return Ok(());
        };
        self.restoring.remove(&id);
        let (task, lease) = joined(restored.map(|(_, result)| result))?;
        tracing::info!(subtopology = id.subtopology, partition = id.partition, "a task has started");
        self.instance.local.running_mut().insert(id);
        self.tasks.insert(id, Active { task, has_positions: false, _lease: lease });
        Ok(())
    }

    fn revoke(&mut self, partitions: &BTreeSet<(Str, i32)>) {
        for partition in partitions {
            let id = self.task_of(partition);
            self.assigned.remove(partition);
            self.tasks.remove(&id);
            self.restoring.remove(&id).inspect(|restore| restore.abort());
        }
    }

    fn task_of(&self, (topic, partition): &(Str, i32)) -> TaskId {
        let subtopology = self.instance.graph.subtopology_of(topic).expect("only inputs are assigned");
        TaskId { partition: *partition, subtopology }
    }

    fn report(&self) {
        let is_member = self.records.membership().is_some();
        let lag = if self.assigned.is_empty() { Some(0) } else { self.records.lag() };
        let workers = &mut self.instance.progress().workers;
        match is_member {
            true => workers.insert(self.number, WorkerProgress { restoring_tasks: self.restoring.len() as u64, lag }),
            false => workers.remove(&self.number),
        };
    }
}

async fn stopped(stop: &mut watch::Receiver<bool>) {
    // Without a sender the supervisor is gone, which also stops the worker.
    let _ = stop.wait_for(|stop| *stop).await;
}

async fn send_outputs(instance: &Instance, task: &mut Task, transaction: &mut Transaction<'_>) -> Result<()> {
    for (sink, Raw { key, value, timestamp, headers }) in task.outputs() {
        let record = NewRecord::new(value).key(key);
        let record = if timestamp < 0 { record } else { record.timestamp(timestamp) };
        let record = headers.iter().fold(record, |record, (name, value)| record.header(name, value.as_ref()));
        send(transaction, &instance.graph.sinks[sink.0], record).await?;
    }
    Ok(())
}

async fn send(transaction: &mut Transaction<'_>, topic: &str, record: NewRecord<'_>) -> Result<()> {
    transaction.send(topic, record).await.map_err(|error| match error {
        kauri_client::Error::Send(_) => Error::Function(format!("a record for topic {topic} cannot be sent: {error}")),
        error => error.into(),
    })
}

impl Partitions for Subscription {
    fn peek(&mut self, topic: &Str, partition: i32) -> Head<(i64, Raw)> {
        self.peek_from(topic, partition).map(raw)
    }

    fn take(&mut self, topic: &Str, partition: i32) -> Head<(i64, Raw)> {
        self.take_from(topic, partition).map(raw)
    }
}

fn raw(kauri_client::Record { offset, key, value, timestamp, headers, .. }: kauri_client::Record) -> (i64, Raw) {
    let headers = headers.iter().map(|it| (String::from_utf8_lossy(&it.key).into_owned(), it.value)).collect();
    (offset, Raw { key, value, timestamp, headers })
}
