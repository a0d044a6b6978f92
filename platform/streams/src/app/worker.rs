//! One member of the group: it runs its tasks, and commits their output, state and offsets in transactions.
//!
//! Invariant: a task lives from the assignment of all its inputs to the next abort or revocation, and each transaction
//! carries the offsets of every task that has worked in it. So the group refuses whatever a replaced worker has done.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kauri_client::{
    ErrorKind, Head, OffsetReset, Rebalance, Start, Str, Subscription, Transaction, Transactions,
    error::{ConsumeError, PartitionError, TransactionError},
};
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet, yield_now},
    time::{Instant, sleep, sleep_until},
};

use super::{
    assignor::TaskAssignor,
    history::FirstCommit,
    instance::{Instance, Lease, RETRY_PAUSE, WorkerProgress, joined, retry, wall_clock},
    layout::Layout,
    outbox::Outbox,
    restore::{restore, warm_up},
    survey::{Finding, Surveyor, Wanted},
};
use crate::{
    Error, Result,
    record::Raw,
    report,
    store::new_instance_id,
    task::{Fetched, InputCommit, Now, Partitions, Task, TaskId},
};

/// A worker yields to the runtime after this many steps.
const STEPS_PER_TURN: usize = 1000;
/// Tasks run by their watermarks, so that the writers of a repartition stay in step. One turn in this many goes round
/// instead, so that no backlog starves another task.
const FAIR_TURN: usize = 4;
/// How often timers are checked and metrics reported.
const TICK: Duration = Duration::from_millis(100);
/// A lane follows the others after this many milliseconds without a record. That decides only how long results wait
/// beside a quiet partition; the grace decides what is dropped.
const PATIENCE_MS: i64 = 1000;
/// The memory for records that wait for their time: that of a worker, and the limits for one partition.
const ROOM_BYTES: usize = 64 << 20;
const PARTITION_ROOM_BYTES_MIN: usize = 64 << 10;
const PARTITION_ROOM_BYTES_MAX: usize = 8 << 20;
/// The default of the brokers' `transaction.max.timeout.ms`.
const TIMEOUT_MAX: Duration = Duration::from_secs(900);
/// Stragglers are logged at most this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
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
    let mut worker = None::<Worker>;
    let mut stopping = stop.clone();
    let result = loop {
        // The producer starts first, which aborts the transaction that a crash has left open.
        let open = async {
            let timeout = worker.as_ref().map_or(instance.settings.transaction_timeout, |worker| worker.timeout);
            let transactions = retry(|| open_producer(&instance, &id, number, timeout)).await?;
            if worker.is_none() {
                let assignor = TaskAssignor::new(&instance);
                let records = retry(|| subscribe(&instance, assignor.clone())).await?;
                worker = Some(Worker::new(&instance, &layout, number, records, assignor, stop.clone()));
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
                Ok(Exit::OtherTimeout) => {}
                result => break result.map(drop),
            },
            (result, _) => break result.map(drop),
        }
        sleep(RETRY_PAUSE).await;
    };
    if let Some(mut worker) = worker {
        worker.tasks.clear();
        worker.restores.shutdown().await;
        worker.warm_ups.shutdown().await;
        worker.surveyor.shutdown().await;
        worker.records.abandon().await;
    }
    instance.progress().workers.remove(&number);
    result
}

/// Whether the producer has lost its id or epoch, as after a long pause.
fn needs_new_producer(error: &kauri_client::Error) -> bool {
    error.may_have_succeeded() && matches!(error.kind(), ErrorKind::Fenced | ErrorKind::Refused)
}

async fn open_producer(instance: &Instance, id: &str, number: usize, timeout: Duration) -> Result<Transactions> {
    let transactions = instance.kauri.transactions(&format!("{}-{id}-{number}", instance.graph.app));
    Ok(transactions.timeout(timeout).await?)
}

async fn subscribe(instance: &Instance, assignor: TaskAssignor) -> Result<Subscription> {
    let Instance { kauri, graph, settings, .. } = instance;
    let mut topics = graph.inputs().map(|(input, _)| input.topic.as_str());
    // An input that was just deleted must not come back with the default settings.
    let first = kauri.subscribe(topics.next().expect("a topology has an input")).existing_topics_only();
    let subscribe = topics.fold(first, |subscribe, topic| subscribe.topic(topic)).group(&graph.app).transactional();
    let subscribe = subscribe.assignor(assignor).group_config(|config| config.heartbeat_interval = HEARTBEAT_INTERVAL);
    let subscribe =
        subscribe.session_timeout(settings.session_timeout).reset(OffsetReset::Fail).consumer_config(|it| {
            // A broker has one fetch at a time, so a long wait for an idle partition would hold up a busy one.
            it.wait_max = it.wait_max.min(TICK);
            it.prefetch_bytes = it.prefetch_bytes.min(PREFETCH_BYTES);
            it.read_committed = true;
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
    assignor: TaskAssignor,
    warm_ups: JoinSet<(TaskId, Result<()>)>,
    warming: BTreeMap<TaskId, AbortHandle>,
    tasks: BTreeMap<TaskId, Active>,
    surveyor: Surveyor,
    outbox: Outbox,
    turns: usize,
    /// The task that had the last fair turn.
    last_fair: TaskId,
    ticked: Instant,
    /// The steps of the open transaction, and their limit, which falls when transactions fail for their content.
    steps: usize,
    steps_max: usize,
    /// The task of the last step.
    last_task: Option<TaskId>,
    /// That of the transactions. It is longer than the setting while a single step needs that.
    timeout: Duration,
    warned: Option<Instant>,
    /// The last offset of each partition that was not in its log.
    out_of_range: BTreeMap<(Str, i32), i64>,
}

struct Active {
    task: Task,
    /// All inputs have a position, without which the task could not commit.
    has_positions: bool,
    /// Whether the task has added offsets to a transaction. Never reset, because an abort drops the task.
    has_added_offsets: bool,
    _lease: Lease,
}

impl Active {
    fn has_work(&self) -> bool {
        self.has_positions && self.task.has_work()
    }
}

/// Why a worker needs no more of its producer.
enum Exit {
    Stopped,
    OtherTimeout,
}

/// How far the open transaction has come.
#[derive(Clone, Copy)]
enum Phase {
    /// No task has anything to commit.
    Empty,
    /// It takes steps until this time, and beyond it only to fill a round of calls.
    Gathering(Instant),
    /// It only waits for its calls.
    Draining,
}

/// How the tasks' turn has ended.
enum Turn {
    /// They may have more to do.
    Busy,
    /// All wait.
    Idle,
    /// A step has failed, and has left no trace.
    Failed(Error),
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
        assignor: TaskAssignor,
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
            assignor,
            warm_ups: JoinSet::new(),
            warming: BTreeMap::new(),
            surveyor: Surveyor::new(instance),
            outbox: Outbox::new(&instance.graph),
            turns: 0,
            last_fair: TaskId::default(),
            ticked: Instant::now(),
            steps: 0,
            steps_max: usize::MAX,
            last_task: None,
            timeout: instance.settings.transaction_timeout,
            warned: None,
            out_of_range: BTreeMap::new(),
        }
    }

    /// Runs one transaction after the other.
    async fn run(&mut self, mut transactions: Transactions) -> Result<Exit> {
        let timeout = self.timeout;
        while self.timeout == timeout {
            self.steps = 0;
            self.last_task = None;
            self.outbox = Outbox::new(&self.instance.graph);
            let (end, committed) = match transactions.begin_with(&self.records).await {
                Ok(transaction) => self.transact(transaction).await,
                Err(error) => (End::Due, Err(error.into())),
            };
            let retried = match committed {
                Ok(()) => Ok(self.apply(&transactions)?),
                Err(error) => {
                    tracing::info!(%error, "a transaction has aborted, and its work is repeated");
                    if matches!(&error, Error::Client(error) if error.may_have_succeeded()) {
                        self.report_uncertain_drops();
                    }
                    let must_wait = matches!(error, Error::Retry(_));
                    let retried = self.prepare_retry(error);
                    self.roll_back();
                    if must_wait {
                        sleep(RETRY_PAUSE).await;
                    }
                    retried
                }
            };
            match end {
                End::Stop(result) => return result.map(|()| Exit::Stopped),
                End::Revoking(partitions) => self.revoke(&partitions),
                End::Due | End::Lost => {}
            }
            retried?;
        }
        Ok(Exit::OtherTimeout)
    }

    /// Returns the error of an aborted transaction unless repeating its work may help.
    fn prepare_retry(&mut self, error: Error) -> Result<()> {
        use kauri_client::Error::{Partition, Transaction};
        match error {
            Error::Client(Transaction(TransactionError::TimedOut)) => {
                if self.outbox.is_large_for(self.steps) {
                    if self.timeout >= TIMEOUT_MAX && self.steps <= 1 {
                        return Err(self.failure(format!("it outlasts a transaction of {:?}", self.timeout)));
                    }
                    self.timeout = (2 * self.timeout).min(TIMEOUT_MAX).max(self.timeout);
                }
                self.steps_max = (self.steps / 2).max(1);
                tracing::warn!(self.steps_max, ?self.timeout, "a transaction has timed out, so the next ones get these limits");
                Ok(())
            }
            Error::Client(error @ Transaction(_)) if error.kind() == ErrorKind::InvalidRecord => {
                self.bisect_failure(&format!("its output or state cannot be written: {error}"))
            }
            Error::Function(reason) => self.bisect_failure(&reason),
            Error::Client(Partition(PartitionError {
                topic,
                partition,
                error: ConsumeError::OutOfRange { offset },
                ..
            })) => self.tolerate_deleted_records(&topic, partition, offset),
            Error::Client(error) if error.is_retriable() || error.kind() == ErrorKind::NotAssigned => Ok(()),
            Error::Retry(_) => Ok(()),
            error => Err(error),
        }
    }

    /// Finds the step whose call fails or whose output cannot be written, by halving the transactions. So all before it commit.
    fn bisect_failure(&mut self, error: &str) -> Result<()> {
        self.steps_max = self.steps / 2;
        if self.steps > 1 { Ok(()) } else { Err(self.failure(error.to_owned())) }
    }

    /// Names the record or timer of the last step.
    fn failure(&self, reason: String) -> Error {
        match self.last_task.and_then(|id| self.tasks.get(&id)) {
            Some(Active { task, .. }) => task.failure(reason),
            None => Error::Function(reason),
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
             {topic} --partition {partition} --to earliest --yes`",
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
        let mut inputs = self.instance.graph.inputs().map(|(input, _)| &input.topic);
        inputs.any(|topic| self.records.topic_id(topic).is_some_and(|id| id.0 != self.layout.topic(topic).id))
    }

    /// Processes records and events until the transaction must end.
    async fn work(&mut self, transaction: &mut Transaction<'_>) -> Result<End> {
        let mut phase = Phase::Empty;
        let mut is_busy = true;
        loop {
            let wake = match phase {
                Phase::Gathering(due) if due > Instant::now() || !self.outbox.has_calls() => {
                    due.min(self.ticked + TICK)
                }
                Phase::Empty | Phase::Gathering(_) | Phase::Draining => self.ticked + TICK,
            };
            let pause = async { if is_busy { yield_now().await } else { sleep_until(wake).await } };
            tokio::select! {
                biased;
                () = stopped(&mut self.stop) => return Ok(End::Stop(Ok(()))),
                Some(restored) = self.restores.join_next_with_id() => self.start(restored)?,
                Some(warmed) = self.warm_ups.join_next() => self.note_warm(warmed)?,
                Some(finding) = self.surveyor.next() => self.observe(&finding?),
                ended = self.outbox.run_calls(), if self.outbox.has_calls() => ended?,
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
            for Active { task, has_positions, .. } in self.tasks.values_mut() {
                *has_positions = *has_positions || task.start(&self.records);
            }
            if self.ticked.elapsed() >= TICK {
                self.tick();
            }
            let due = match phase {
                Phase::Empty => Instant::now() + self.instance.settings.commit_interval,
                Phase::Gathering(due) => due,
                Phase::Draining if self.outbox.has_calls() => continue,
                Phase::Draining => return Ok(End::Due),
            };
            is_busy = match self.process(transaction, due).await? {
                Turn::Busy => true,
                Turn::Idle => false,
                Turn::Failed(error @ Error::Storage(_)) => return Err(error),
                // All that came before the failed step commits.
                Turn::Failed(error) => return Ok(End::Stop(Err(error))),
            };
            if !self.tasks.values().any(Active::has_work) {
                continue;
            }
            let fills_round = self.outbox.wants_calls() && (is_busy || self.outbox.is_saturated());
            if !self.is_full() && (Instant::now() < due || fills_round) {
                phase = Phase::Gathering(due);
            } else if self.outbox.has_calls() {
                // The loop goes on, because the group removes a member that stops reading its events.
                phase = Phase::Draining;
                is_busy = false;
            } else {
                return Ok(End::Due);
            }
        }
    }

    /// Whether the transaction must commit before its time.
    fn is_full(&self) -> bool {
        let bytes: usize = self.tasks.values().map(|active| active.task.overlay_bytes()).sum();
        bytes >= OVERLAY_BYTES_MAX || self.steps >= self.steps_max || self.outbox.is_full()
    }

    /// Gives the tasks one turn. After an error the transaction must abort.
    async fn process(&mut self, transaction: &mut Transaction<'_>, due: Instant) -> Result<Turn> {
        let now = self.now();
        let is_fair = self.turns.is_multiple_of(FAIR_TURN);
        // A turn in which no call can begin must not use up the fair one of a task with calls.
        let is_counted = !self.outbox.is_saturated();
        self.turns += usize::from(is_counted);
        let mut order = Vec::from_iter(self.tasks.iter_mut().filter(|(_, active)| active.has_positions));
        if is_fair {
            order.sort_by_key(|(id, _)| **id <= self.last_fair);
        } else {
            order.sort_by_key(|(_, active)| active.task.watermark().time);
        }
        let mut steps = 0;
        for (id, Active { task, .. }) in order {
            if is_fair && !self.outbox.is_saturated() {
                self.last_fair = *id;
            }
            let has_calls = self.instance.graph.subtopologies[id.subtopology].has_calls;
            while !(has_calls && self.outbox.is_saturated()) {
                match task.step(&mut self.records, now) {
                    Ok(true) => steps += 1,
                    Ok(false) => break,
                    Err(error) => return Ok(Turn::Failed(error)),
                }
                // A timer of the wall clock may have done nothing.
                if task.has_work() {
                    self.steps += 1;
                    self.last_task = Some(*id);
                }
                self.outbox.add_outputs(task, transaction).await?;
                if steps == STEPS_PER_TURN
                    || self.steps >= self.steps_max
                    || self.outbox.is_full()
                    || due <= Instant::now()
                {
                    return Ok(Turn::Busy);
                }
            }
        }
        Ok(Turn::Idle)
    }

    fn now(&self) -> Now {
        let wall = wall_clock();

        Now {
            wall,
            steady: self.instance.steady_clock(),
            clock_limit: Some(wall),
            patience: PATIENCE_MS,
            idle_after: self.instance.settings.idle_after,
            room: (ROOM_BYTES / self.assigned.len().max(1)).clamp(PARTITION_ROOM_BYTES_MIN, PARTITION_ROOM_BYTES_MAX),
            complete_until: None,
        }
    }

    fn tick(&mut self) {
        self.ticked = Instant::now();
        // First, because a task forgets at its tick why it retries.
        self.report();
        let mut wanted = Wanted::default();
        let now = self.now();
        for (id, Active { task, .. }) in &mut self.tasks {
            task.tick();
            if self.instance.graph.subtopologies[id.subtopology].is_ordered {
                wanted.partitions.extend(task.offsets().map(|(topic, _)| (topic.clone(), id.partition)));
                wanted.unread.extend(task.unread(now.room).map(|unread| (*id, unread)));
                wanted.upstreams.extend(task.awaited(now));
            }
        }
        self.surveyor.want(&self.instance, wanted);
        self.instance.late_log().poll(now.steady);
        self.run_warm_ups();
    }

    fn observe(&mut self, finding: &Finding) {
        let now = self.now();
        for (id, Active { task, .. }) in self.tasks.iter_mut().filter(|(_, active)| active.has_positions) {
            match finding {
                Finding::Survey(survey) => task.observe(survey, now),
                Finding::Time(own, time) if own == id => task.see(*time),
                Finding::Time(..) => {}
            }
        }
    }

    /// Restores the tasks that the leader plans for this member, and asks for them once all are warm.
    fn run_warm_ups(&mut self) {
        let mut shared = self.assignor.warm_ups();
        let exists = |id: &&TaskId| id.subtopology < self.instance.graph.subtopologies.len();
        let cold = BTreeSet::from_iter(shared.wanted.difference(&shared.warm).filter(exists).copied());
        let must_rejoin =
            cold.is_empty() && !shared.warm.is_empty() && !std::mem::replace(&mut shared.has_rejoined, true);
        drop(shared);
        self.warming.iter().filter(|(id, _)| !cold.contains(id)).for_each(|(_, warm_up)| warm_up.abort());
        self.warming.retain(|id, _| cold.contains(id));
        for id in cold {
            let warm_up = warm_up(Arc::clone(&self.instance), Arc::clone(&self.layout), id);
            self.warming.entry(id).or_insert_with(|| self.warm_ups.spawn(async move { (id, warm_up.await) }));
        }
        if must_rejoin {
            self.records.rejoin();
        }
    }

    fn note_warm(&mut self, ended: Result<(TaskId, Result<()>), tokio::task::JoinError>) -> Result<()> {
        if ended.as_ref().is_err_and(tokio::task::JoinError::is_cancelled) {
            return Ok(());
        }
        let id = joined(ended.map(|(id, result)| result.map(|()| id)))?;
        self.warming.remove(&id);
        let mut shared = self.assignor.warm_ups();
        if shared.wanted.contains(&id) {
            shared.warm.insert(id);
        }
        Ok(())
    }

    /// Adds the results of calls, and the changelog records and the offsets of the tasks that have worked.
    async fn add_state(&mut self, transaction: &mut Transaction<'_>) -> Result<()> {
        self.outbox.drain(transaction).await?;
        let Instance { graph, version, .. } = &*self.instance;
        for (id, Active { task, has_added_offsets, .. }) in self.tasks.iter_mut().filter(|(_, it)| it.has_work()) {
            self.outbox.send_state(task, id.partition, transaction).await?;
            if !std::mem::replace(has_added_offsets, true) {
                let commits =
                    task.offsets().map(|(topic, _)| FirstCommit::new(graph, &self.layout, topic, id.partition));
                for commit in Vec::from_iter(commits.filter(|commit| !version.has_recorded(commit))) {
                    transaction.send(&graph.topology_topic(), commit.record()).await?;
                }
            }
            for InputCommit { topic, offset, metadata } in task.commits()? {
                transaction.add_offset(&topic, id.partition, offset, &metadata)?;
            }
        }
        Ok(())
    }

    /// Moves the writes of the committed transaction into the storage.
    fn apply(&mut self, transactions: &Transactions) -> Result<()> {
        // First, because the storage may fail.
        for Active { task, .. } in self.tasks.values_mut() {
            self.instance.late_log().add(task.take_lateness());
        }
        self.instance.late_log().poll(self.instance.steady_clock());
        let mut commits = 0;
        for (id, Active { task, .. }) in self.tasks.iter_mut().filter(|(_, active)| active.has_work()) {
            let counts = task.commit(|changelog| transactions.last_offset(changelog, id.partition), wall_clock())?;
            let repartitions = task.offsets().filter(|(topic, _)| self.instance.graph.repartitioner(topic).is_some());
            let mut progress = self.instance.progress();
            progress.counters.add(counts);
            progress.consumed.extend(repartitions.map(|(topic, offset)| ((topic.clone(), id.partition), offset)));
            if counts.stragglers > 0 && self.warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                let stragglers = progress.counters.stragglers;
                let inputs = Vec::from_iter(task.offsets());
                let time = task.watermark().time;
                tracing::warn!(
                    ?inputs,
                    id.partition,
                    time,
                    stragglers,
                    "records are processed out of the order of time"
                );
                self.warned = Some(Instant::now());
            }
            commits = 1;
        }
        self.instance.progress().counters.commits += commits;
        self.steps_max = self.steps_max.saturating_add(self.steps_max / 16 + 1);
        if self.outbox.is_large_for(self.steps) {
            self.timeout = self.instance.settings.transaction_timeout;
        }
        Ok(())
    }

    /// The outcome of the transaction is unknown. If it has committed, no task meets its late records again.
    fn report_uncertain_drops(&mut self) {
        for Active { task, .. } in self.tasks.values_mut() {
            if let Some(details) = task.take_lateness().dropped.describe() {
                report::error(
                    &self.instance.graph.app,
                    "late records are dropped, unless their transaction has aborted",
                    &details,
                );
            }
        }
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
        self.tasks.insert(id, Active { task, has_positions: false, has_added_offsets: false, _lease: lease });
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
        let tasks =
            || self.tasks.iter().filter(|(_, active)| active.has_positions).map(|(id, active)| (id, &active.task));
        // The subscription counts the records in the tasks' queues as read.
        let queued = tasks().flat_map(|(id, task)| {
            task.offsets().filter_map(|(topic, offset)| Some(self.records.position(topic, id.partition)? - offset))
        });
        let lag = if self.assigned.is_empty() { Some(0) } else { self.records.lag() };
        // The subscription's lag ends at the first open transaction.
        let surveyed = tasks().map(|(_, task)| task.lag()).sum();
        let progress = WorkerProgress {
            restoring_tasks: (self.restoring.len() + self.warming.len()) as u64,
            lag: lag.map(|lag| lag.saturating_add_signed(queued.sum()).max(surveyed)),
            watermark: tasks().filter_map(|(_, task)| task.waits_at()).min(),
            retrying: tasks().find_map(|(_, task)| task.retrying()).map(str::to_owned),
        };
        let workers = &mut self.instance.progress().workers;
        match is_member {
            true => workers.insert(self.number, progress),
            false => workers.remove(&self.number),
        };
    }
}

async fn stopped(stop: &mut watch::Receiver<bool>) {
    // Without a sender the supervisor is gone, which also stops the worker.
    let _ = stop.wait_for(|stop| *stop).await;
}

impl Partitions for Subscription {
    fn take(&mut self, topic: &Str, partition: i32) -> Head<Fetched> {
        self.take_from(topic, partition).map(|record| Fetched { offset: record.offset, record: Raw::of(record) })
    }

    fn position(&self, topic: &Str, partition: i32) -> Option<i64> {
        self.position(topic, partition)
    }

    fn seek(&mut self, topic: &Str, partition: i32, offset: i64) {
        // It fails only for a partition that is revoked or rewound, whose task reads nothing more.
        let _ = Self::seek(self, topic, partition, Start::Offset(offset));
    }
}
