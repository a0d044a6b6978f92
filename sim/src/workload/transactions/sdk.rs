//! Processes that use the SDK's async API, as applications do.
//!
//! A writer sends numbered records to an input topic. A worker processes them at least once, with automatic commits.
//! Two copiers copy them to an output topic exactly once, and a reader checks the output. In some plans two takers
//! share the input as a queue, and a reader checks its dead letters. All drop futures at random times; they also close,
//! fail, crash and pause beyond their session timeouts. The invariants are those of the [`Ledger`].

use std::{cell::RefCell, rc::Rc, time::Duration};

use kauri_client::{
    Assignor, Builder, ClusterConfig, Error, ErrorKind, GroupProtocol, Job, NewTopic, Record, Result, Subscribe,
    Subscription, Transaction, Transactions, admin::ConfigResource,
};
use kauri_core::limits::OFFSETS_RETENTION;
use kauri_protocol::ErrorCode;

use super::sdk_ledger::{ATTEMPTS_MAX, INPUTS, Ledger};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::History,
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
    workload::{
        racks::Racks,
        sdk::{
            ClusterConfigs, draw_protocols,
            process::{Process, Runtime},
        },
    },
};

/// How long a transaction waits for more records.
const LINGER: Span = Span::milliseconds(150);
/// The delay before a program reconnects.
const RESTART: Span = Span::milliseconds(200);

pub(crate) struct Services {
    common: Rc<Shared>,
    processes: Vec<Process>,
}

struct Shared {
    /// The name of the client and of its input topic.
    name: String,
    output: String,
    dead_letters: String,
    cluster: ClusterConfig,
    default_timeouts: bool,
    rack: Option<String>,
    pause: Span,
    producers_expire: Option<Span>,
    replicas: i16,
    assignor: Assignor,
    /// Each start of a member draws one of these.
    protocols: &'static [GroupProtocol],
    has_queue: bool,
    rng: RefCell<Rng>,
    ledger: RefCell<Ledger>,
}

#[derive(Clone, Copy, Debug)]
enum Role {
    Writer,
    Worker,
    Copier(u8),
    Reader,
    ShareConsumer,
    DeadLetterReader,
}

/// The program of one process.
struct Program {
    common: Rc<Shared>,
    runtime: Runtime,
    role: Role,
}

impl Services {
    pub(crate) fn new(plan: &Plan, number: usize, pause: Span, suffix: &str) -> Self {
        let (name, mut rng) = (format!("transactions-{number}{suffix}"), Rng::new(plan.seed, "copiers", number, 0));
        let mut cluster = ClusterConfigs::of(plan).draw(&mut rng, &name);
        let default_timeouts = plan.configuration.default_timeouts;
        if !default_timeouts {
            // Cap the timeout, so that an unreachable coordinator does not use up the healing phase.
            cluster.request_timeout = cluster.request_timeout.min(Duration::from_secs(5));
        }
        let mut groups = Rng::new(plan.seed, "groups of copiers", number, 0);
        let has_queue = groups.coin();
        let common = Rc::new(Shared {
            dead_letters: format!("dlq.{name}"),
            protocols: draw_protocols(&mut groups),
            has_queue,
            output: format!("{name}-out"),
            name,
            cluster,
            default_timeouts,
            rack: Racks::new(plan, "copiers", number).draw(),
            pause,
            producers_expire: plan.configuration.producers_expire,
            replicas: plan.replication_factor(),
            assignor: *rng.pick(&[Assignor::Range, Assignor::CooperativeSticky]),
            rng: rng.into(),
            ledger: Ledger::new(plan.agreed_time().may_leap(OFFSETS_RETENTION), has_queue).into(),
        });
        let process = |(process, role)| {
            let random = Rng::new(plan.seed, "randomness of copiers", number, process as usize);
            let common = Rc::clone(&common);
            Process::new(process, random, move |runtime| Program { common: Rc::clone(&common), runtime, role }.main())
        };
        let roles = [Role::Writer, Role::Worker, Role::Copier(0), Role::Copier(1), Role::Reader];
        let of_queue =
            [Role::ShareConsumer, Role::ShareConsumer, Role::DeadLetterReader].into_iter().filter(|_| has_queue);
        Self { processes: (0..).zip(roles.into_iter().chain(of_queue)).map(process).collect(), common }
    }
}

impl Program {
    async fn main(self) {
        loop {
            self.runtime.sleep(RESTART).await;
            let result = match self.role {
                Role::Writer => self.write().await,
                _ if !self.ledger().has_topics => continue,
                Role::Worker => self.work().await,
                Role::Copier(number) => self.copy(number).await,
                Role::Reader => self.read(&self.common.output, Ledger::read_copy).await,
                Role::ShareConsumer => self.take_jobs().await,
                Role::DeadLetterReader => self.read(&self.common.dead_letters, Ledger::read_dead_letter).await,
            };
            match result {
                Ok(()) if matches!(self.role, Role::Writer) && self.ledger().is_written => return,
                Ok(()) => {}
                Err(error) => self.check_error(&error),
            }
        }
    }

    /// Records an SDK error. It fails the run unless injected faults can explain it.
    fn check_error(&self, error: &Error) {
        let mut ledger = self.ledger();
        let is_explained = match error.kind() {
            ErrorKind::Unavailable | ErrorKind::Aborted => true,
            // A late InitProducerId of an earlier process can fence a copier.
            ErrorKind::Fenced => matches!(self.role, Role::Copier(_)),
            // The group rebalanced while a commit was pending, or a lock has ended.
            ErrorKind::NotAssigned => matches!(self.role, Role::Worker | Role::ShareConsumer),
            _ => ledger.may_expire && error.code() == Some(ErrorCode::InvalidProducerIdMapping),
        };
        ledger.report(is_explained, format!("{:?}: {error:?}", self.role));
    }

    async fn write(&self) -> Result<()> {
        let kauri = self.connect()?;
        if !self.ledger().has_topics {
            self.runtime.sleep(Span::seconds(3)).await;
            // The nodes may not be registered yet.
            if self.set_up(&kauri).await.is_err() {
                return Ok(());
            }
            self.ledger().has_topics = true;
        }
        let mut enqueued = Vec::new();
        while !self.ledger().is_healing && !self.one_in(100) {
            self.runtime.sleep(self.random_span(self.common.pause)).await;
            let (number, partition) = (self.ledger().next_number(), self.below(INPUTS as u64) as i32);
            let sending = kauri.send(&self.common.name, number.to_be_bytes().to_vec()).partition(partition);
            if self.one_in(2) {
                sending.enqueue().await?;
                enqueued.push(number);
            } else if let Some(result) = self.runtime.within(self.cancel_after(), sending).await {
                self.ledger().sent(number, &result);
                result.err().inspect(|error| self.check_error(error));
            }
            if self.one_in(20)
                && let Some(flushed) = self.runtime.within(self.cancel_after(), kauri.flush()).await
            {
                flushed?;
                self.ledger().flushed(enqueued.drain(..));
            }
        }
        if self.one_in(2) {
            self.runtime.within(self.cancel_after(), kauri.close()).await.transpose()?;
        }
        kauri.close().await?;
        let mut ledger = self.ledger();
        ledger.flushed(enqueued);
        ledger.is_written = ledger.is_healing;
        Ok(())
    }

    /// Creates the topics, and configures the groups.
    async fn set_up(&self, kauri: &kauri_client::Client) -> Result<()> {
        let (admin, common) = (kauri.admin(), &*self.common);
        let topic = |name: &String, partitions| {
            NewTopic::new(name).partitions(partitions).replication_factor(common.replicas).config("retention.ms", "-1")
        };
        admin.ensure_topic(topic(&common.name, INPUTS as i32)).await?;
        admin.ensure_topic(topic(&common.output, 1)).await?;
        let mut timeouts = Vec::new();
        if common.protocols.contains(&GroupProtocol::Consumer) {
            timeouts.extend(["workers", "copiers"].map(|group| (group, "consumer.session.timeout.ms", "6000")));
        }
        if common.has_queue {
            admin
                .ensure_topic(topic(&common.dead_letters, 1).config("errors.deadletterqueue.group.enable", "true"))
                .await?;
            let attempts = ATTEMPTS_MAX.to_string();
            let settings = [
                ("share.auto.offset.reset", Some("earliest")),
                ("share.delivery.count.limit", Some(&*attempts)),
                ("errors.deadletterqueue.topic.name", Some(&*common.dead_letters)),
            ];
            admin.alter_configs(ConfigResource::Group(self.group("takers")), settings).await?;
            timeouts.push(("takers", "share.session.timeout.ms", "6000"));
            timeouts.push(("takers", "share.record.lock.duration.ms", "2000"));
        }
        for (group, key, value) in timeouts.into_iter().filter(|_| !common.default_timeouts) {
            match admin.set_group_config(&self.group(group), key, Some(value)).await {
                // Apache Kafka has higher minima.
                Err(error) if error.code() == Some(ErrorCode::InvalidConfig) => {}
                result => result?,
            }
        }
        Ok(())
    }

    async fn take_jobs(&self) -> Result<()> {
        let kauri = self.connect()?;
        let mut jobs = kauri.queue(&self.common.name, &self.group("takers")).await?;
        while !self.one_in(100) {
            let Some(batch) = self.runtime.within(self.cancel_after(), jobs.next_batch(10)).await else { continue };
            for job in batch.ok_or(Error::Closed)?? {
                self.do_job(job).await.err().inspect(|error| self.check_error(error));
            }
            if self.one_in(20) {
                self.runtime.within(self.cancel_after(), jobs.flush()).await.transpose()?;
            }
        }
        match self.below(3) {
            0 => self.runtime.crash().await,
            1 => kauri.close().await,
            _ => self.runtime.within(self.cancel_after(), jobs.close()).await.unwrap_or(Ok(())),
        }
    }

    async fn do_job(&self, job: Job) -> Result<()> {
        let (position, attempt) = ((job.partition, job.offset), job.delivery_count());
        self.ledger().take_job(position, attempt);
        if self.one_in(10) {
            self.runtime.sleep(self.random_span(self.common.pause)).await;
            if self.one_in(2) {
                self.runtime.within(self.cancel_after(), job.renew()).await.transpose()?;
            }
        } else if self.one_in(200) {
            self.runtime.pause(Span::seconds(7)).await;
        }
        if self.one_in(10) {
            return if self.one_in(2) { job.release().await } else { Ok(()) };
        }
        let accepts = self.ledger().finish_job(position);
        let acknowledgement = if accepts { job.accept() } else { job.reject() };
        if let Some(result) = self.runtime.within(self.cancel_after(), acknowledgement).await {
            result?;
            self.ledger().confirm_job(position, attempt);
        }
        Ok(())
    }

    async fn work(&self) -> Result<()> {
        let kauri = self.connect()?;
        let interval = Duration::from_millis(if self.below(2) == 0 { 200 } else { 5_000 });
        let mut records = self.subscribe(&kauri, "workers").commit_interval(interval).await?;
        loop {
            for record in self.next_batch(&mut records).await? {
                if self.one_in(10) {
                    self.runtime.sleep(self.random_span(self.common.pause)).await;
                }
                // Simulate an application failure that leaves the rest of the batch unprocessed.
                if self.one_in(100) {
                    match self.below(4) {
                        0 => self.runtime.crash().await,
                        1 => records.abandon().await,
                        2 => kauri.close().await?,
                        _ => {}
                    }
                    return Ok(());
                }
                self.ledger().process(&record);
            }
            if self.one_in(20) {
                self.runtime.within(self.cancel_after(), records.commit()).await.transpose()?;
            } else if self.one_in(200) {
                return self.runtime.within(self.cancel_after(), records.close()).await.unwrap_or(Ok(()));
            }
        }
    }

    async fn copy(&self, number: u8) -> Result<()> {
        let kauri = self.connect()?;
        let id = format!("{}-{number}", self.common.name);
        let mut transactions = match self.common.default_timeouts {
            true => kauri.transactions(&id).await?,
            false => kauri.transactions(&id).timeout(Duration::from_secs(8)).await?,
        };
        let mut records = self.subscribe(&kauri, "copiers").transactional().await?;
        while !self.one_in(200) {
            match self.copy_some(&mut transactions, &mut records).await {
                Err(error) if error.is_retriable() => self.check_error(&error),
                result => result?,
            }
        }
        // Close or just drop the client, possibly while its last commit or abort is still in progress.
        if self.one_in(2) { kauri.close().await } else { Ok(()) }
    }

    /// One transaction, which commits, aborts or is dropped.
    async fn copy_some(&self, transactions: &mut Transactions, records: &mut Subscription) -> Result<()> {
        let batch = self.next_batch(records).await?;
        let mut transaction = loop {
            if let Some(begun) = self.runtime.within(self.cancel_after(), transactions.begin_with(records)).await {
                break begun?;
            }
        };
        self.add(&mut transaction, batch).await?;
        while !self.ledger().is_healing
            && self.below(4) != 0
            && let Some(batch) = self.runtime.within(LINGER, records.next_batch(100)).await
        {
            self.add(&mut transaction, batch.ok_or(Error::Closed)??).await?;
        }
        if self.one_in(10) {
            return Ok(());
        } else if self.one_in(10) {
            return self.runtime.within(self.cancel_after(), transaction.abort()).await.unwrap_or(Ok(()));
        }
        let commit = transaction.commit();
        if self.one_in(40) {
            self.runtime.pause(Span::seconds(if self.below(2) == 0 { 7 } else { 12 })).await;
        }
        let result = self.runtime.within(self.cancel_after(), commit).await;
        if self.one_in(40) {
            return self.runtime.crash().await;
        }
        match result {
            Some(result) => result,
            None if self.one_in(2) => transactions.last_result().await,
            None => Ok(()),
        }
    }

    async fn add(&self, transaction: &mut Transaction<'_>, batch: Vec<Record>) -> Result<()> {
        for record in batch {
            let (key, value) = (vec![record.partition as u8], record.offset.to_be_bytes().to_vec());
            transaction.send(&self.common.output, value).key(key).await?;
        }
        Ok(())
    }

    async fn read(&self, topic: &str, check: fn(&mut Ledger, &Record)) -> Result<()> {
        let mut records = self.connect()?.subscribe(topic).await?;
        loop {
            // The reader cannot restart without re-reading records, so any error is a failure.
            match self.next_batch(&mut records).await {
                Ok(batch) => batch.iter().for_each(|record| check(&mut self.ledger(), record)),
                Err(error) => {
                    self.ledger().report(false, format!("the reader: {error:?}"));
                    return Err(error);
                }
            }
        }
    }

    /// Receives one or more records, cancelling and retrying the future at random.
    async fn next_batch(&self, records: &mut Subscription) -> Result<Vec<Record>> {
        loop {
            let cancel_after = self.cancel_after();
            let next = match self.below(2) {
                0 => self.runtime.within(cancel_after, records.next_batch(100)).await,
                _ => self.runtime.within(cancel_after, async { Some(records.next().await?.map(|it| vec![it])) }).await,
            };
            if let Some(next) = next {
                return next.ok_or(Error::Closed)?;
            }
        }
    }

    fn connect(&self) -> Result<kauri_client::Client> {
        let mut builder = Builder::from(self.common.cluster.clone());
        if !self.common.default_timeouts {
            builder = builder.timeout(Duration::from_secs(5));
        }
        builder
            .create_topics(false)
            .producer_config(|config| {
                // Stop retrying before the producer expires, or retries are duplicated
                // (docs/reference/compatibility.md).
                if let Some(after) = self.common.producers_expire {
                    config.delivery_timeout = Duration::from_nanos(after.0 / 2);
                }
            })
            .consumer_config(|config| config.rack.clone_from(&self.common.rack))
            .connect_lazy_on(self.runtime.clone())
    }

    fn group(&self, role: &str) -> String {
        format!("{}-{role}", self.common.name)
    }

    fn subscribe(&self, kauri: &kauri_client::Client, group: &str) -> Subscribe {
        let protocol = match self.common.protocols {
            [only] => *only,
            several => *self.common.rng.borrow_mut().pick(several),
        };
        kauri.subscribe(&self.common.name).group(&self.group(group)).protocol(protocol).group_config(|config| {
            config.assignors = vec![self.common.assignor];
            if !self.common.default_timeouts {
                config.session_timeout = Duration::from_secs(6);
                config.processing_time_max = Duration::from_secs(10);
                config.heartbeat_interval = Duration::from_secs(1);
            }
        })
    }

    /// How long a future is polled before it is dropped.
    fn cancel_after(&self) -> Span {
        match self.below(8) {
            0 => Span::ZERO,
            1 | 2 => self.random_span(Span::milliseconds(10)),
            3 => self.random_span(Span::milliseconds(300)),
            _ => Span::seconds(600),
        }
    }

    /// True with a chance of one in `times` during the chaos, and never afterwards.
    fn one_in(&self, times: u64) -> bool {
        !self.ledger().is_healing && self.below(times) == 0
    }

    fn below(&self, end: u64) -> u64 {
        self.common.rng.borrow_mut().below(end)
    }

    fn random_span(&self, mean: Span) -> Span {
        self.common.rng.borrow_mut().exponential(mean)
    }

    fn ledger(&self) -> std::cell::RefMut<'_, Ledger> {
        self.common.ledger.borrow_mut()
    }
}

impl Client for Services {
    fn handle(&mut self, _: Instant, input: ClientInput, _: &mut History) {
        self.common.ledger.borrow_mut().is_healing |= matches!(input, ClientInput::Heal);
        if let Some(process) = self.processes.iter_mut().find(|process| process.has(&input)) {
            process.handle(input);
        }
    }

    fn poll(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        self.processes.iter_mut().for_each(|process| process.poll(at, effects));
        self.common.ledger.borrow_mut().flush_reports(&self.common.name, history);
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.processes.iter().filter_map(Process::next_deadline).min()
    }

    fn has_healed(&self, _: &History) -> bool {
        self.common.ledger.borrow().is_complete()
    }

    fn waits_for(&self, _: &History) -> String {
        format!("{}: {}", self.common.name, self.common.ledger.borrow())
    }
}
