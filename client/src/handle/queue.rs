//! A work queue: the settings of a share group's member, its stream of jobs, and their acknowledgements.
//!
//! Invariant: every job is acknowledged once, by the application or by being dropped, which releases it. An
//! acknowledgement that fails is reported by its future or, if nobody awaits that, by `flush` or `close`.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    ops::Deref,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_channel::oneshot;
use futures_core::{FusedStream, Stream};
use kauri_protocol::wire::Str;

use super::{BoxFuture, client::Inner, metrics::Counters};
use crate::{
    Error, Record, Result,
    admin::take_topic,
    consumer::ConsumerConfig,
    driver::{Budget, Machine, Owner, Shared},
    io::{Effects, Input, Monotonic, Now},
    share::{AcknowledgeId, AcknowledgeType, Receipt, ShareConfig, ShareConsumer, SharedRecord},
};

/// The settings of a [`Queue`]; made by [`Client::queue`](crate::Client::queue). Await it to join the share group.
///
/// It waits until the group has assigned partitions. A new group starts at the end of its topics, unless its
/// configuration `share.auto.offset.reset` is `earliest`; see [`Admin::set_group_config`](crate::Admin::set_group_config).
///
/// # Errors
/// A missing topic is created if the broker allows that. Otherwise [`Error::NoTopic`] is returned after about a second.
///
/// # Cancel safety
/// If the future is dropped, the member leaves the group in the background.
#[derive(Clone, Debug)]
#[must_use = "nothing is read until this is awaited"]
pub struct JoinQueue {
    client: Arc<Inner>,
    consumer: ConsumerConfig,
    share: ShareConfig,
}

impl JoinQueue {
    pub(super) fn new(client: Arc<Inner>, topic: &str, group: &str) -> Self {
        Self { consumer: client.settings.consumer.clone(), client, share: ShareConfig::new(group, [topic]) }
    }

    /// Takes jobs from this topic as well.
    pub fn topic(mut self, topic: &str) -> Self {
        self.share.topics.insert(topic.into());
        self
    }

    /// The most jobs that one fetch locks; 500 by default. The queue fetches fewer while the application is slow.
    pub fn jobs_max(mut self, count: usize) -> Self {
        self.share.records_max = count;
        self
    }

    /// The member leaves the group while the application has neither taken nor acknowledged a job for this long, so that
    /// others get its partitions. Default: five minutes.
    pub fn processing_time_max(mut self, time: Duration) -> Self {
        self.share.processing_time_max = time;
        self
    }

    fn check(&self) -> Result<()> {
        let wrong = if self.share.group.is_empty() {
            "the name of the share group is empty"
        } else if self.share.records_max == 0 {
            "`jobs_max` is zero; allow at least one"
        } else if self.consumer.wait_max >= self.client.settings.cluster.request_timeout {
            "`wait_max` must be shorter than `request_timeout`"
        } else {
            return Ok(());
        };
        Err(Error::Config(wrong.to_owned()))
    }

    async fn run(self) -> Result<Queue> {
        self.check()?;
        let Self { client, consumer, share } = self;
        let mut topics = client.admin().wait_for_topics(&share.topics, client.settings.producer.create_topics).await?;
        share.topics.iter().try_for_each(|name| take_topic(name, &mut topics).map(drop))?;
        let task = client.drivers.start(QueueTask {
            consumer: ShareConsumer::new(client.settings.cluster.clone(), consumer, share),
            waiters: BTreeMap::new(),
            unreported: None,
            counters: Arc::clone(&client.drivers.counters),
        });
        let deadline = task.now().monotonic + client.settings.timeout;
        task.wait_for(|state| {
            let consumer = &state.machine.consumer;
            if let Some(error) = consumer.failure() {
                return Some(Err(error.clone().into()));
            }
            if !state.is_open() {
                return Some(Err(Error::Closed));
            }
            if consumer.assignment().next().is_some() {
                return Some(Ok(()));
            }
            let last = consumer.last_failure().unwrap_or("the group has assigned no partition").to_owned();
            state.has_passed(task.now(), deadline).then_some(Err(Error::Start { last }))
        })
        .await?;
        Ok(Queue { task, budget: Budget::default(), is_terminated: false })
    }
}

impl IntoFuture for JoinQueue {
    type Output = Result<Queue>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// A stream of the jobs that a share group gives this member (KIP-932); made by [`Client::queue`](crate::Client::queue).
///
/// Any number of members share the records of a topic, in no fixed order. Each record is processed at least once, unless
/// it is rejected or uses up its attempts. A [`Job`] may move to another task, so adapters such as `for_each_concurrent`
/// are safe. Limit how many jobs run at once: the queue hands out as many as the application asks for.
///
/// # Errors
///
/// After [`Error::Partition`] the stream goes on, and tries the partition again. After any other error it ends. Failed
/// brokers are not errors. The stream ends without an error when the client is closed.
#[derive(Debug)]
pub struct Queue {
    task: Owner<QueueTask>,
    budget: Budget,
    is_terminated: bool,
}

impl Queue {
    /// Waits for the next job.
    ///
    /// # Cancel safety
    /// Cancel safe: a future that is dropped has taken no job.
    pub async fn next(&mut self) -> Option<Result<Job>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Waits for a job, and returns it with others that are fetched already, `count_max` at most. Batches grow
    /// towards that size while each takes less than five seconds.
    ///
    /// # Cancel safety
    /// Cancel safe: a future that is dropped has taken no job.
    pub async fn next_batch(&mut self, count_max: usize) -> Option<Result<Vec<Job>>> {
        self.task.with(|state| state.machine.consumer.set_batch_max(count_max));
        let first = match self.next().await? {
            Ok(job) => job,
            Err(error) => return Some(Err(error)),
        };
        let others: Vec<SharedRecord> = self.task.with(|state| {
            let (task, now) = (&mut state.machine, self.task.now());
            let fetched = std::iter::from_fn(|| task.consumer.next_fetched(now));
            fetched.take(count_max.saturating_sub(1)).inspect(|it| count(&task.counters, it)).collect()
        });
        self.budget.spend(others.len());
        Some(Ok([first].into_iter().chain(others.into_iter().map(|record| self.job(record))).collect()))
    }

    /// The topics and partitions that jobs come from at present. Other members may have them too.
    pub fn assignment(&self) -> Vec<(Str, i32)> {
        self.task.with(|state| state.machine.consumer.assignment().map(|(topic, at)| (topic.clone(), at)).collect())
    }

    /// Waits until all acknowledgements so far have their results.
    ///
    /// # Errors
    /// [`Error::Flush`] if acknowledgements have failed whose futures were dropped. Their jobs may come again.
    ///
    /// # Cancel safety
    /// Cancel safe: the next call reports the failures.
    pub async fn flush(&self) -> Result<()> {
        let last = self.task.with(|state| state.machine.waiters.keys().next_back().copied());
        self.task
            .wait_for(|state| {
                let first = state.machine.waiters.keys().next().copied();
                (first.is_none() || first > last).then(|| state.machine.report())
            })
            .await
    }

    /// Sends all acknowledgements, releases the jobs that have none, and leaves the group. So finish running jobs first.
    /// Dropping the queue does the same in the background.
    ///
    /// # Errors
    /// As [`Queue::flush`]. The queue is closed in any case.
    ///
    /// # Cancel safety
    /// Cancel safe: it goes on in the background.
    pub async fn close(self) -> Result<()> {
        let shared = Arc::clone(&self.task);
        drop(self);
        shared.wait_for(|state| state.has_ended.then(|| state.machine.report())).await
    }

    /// Must not be called under the lock, which a job takes when it is dropped.
    fn job(&self, SharedRecord { record, delivery_count, receipt }: SharedRecord) -> Job {
        Job { record, delivery_count, receipt, task: Arc::clone(&self.task), is_acknowledged: false }
    }
}

impl Stream for Queue {
    type Item = Result<Job>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_terminated {
            return Poll::Ready(None);
        }
        if self.budget.must_yield() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let next = ready!(self.task.poll_for(context, |state| {
            if !state.is_open() {
                return Some((!state.is_closing).then_some(Err(Error::Closed)));
            }
            let task = &mut state.machine;
            let error = task.consumer.next_error().map(Error::from);
            if let Some(error) = error.or_else(|| Some(task.consumer.failure()?.clone().into())) {
                return Some(Some(Err(error)));
            }
            let record = task.consumer.next_record(self.task.now()).inspect(|it| count(&task.counters, it));
            if task.consumer.wants_poll() {
                state.wake_driver();
            }
            record.map(|record| Some(Ok(record)))
        }));
        self.budget.spend(1);
        self.is_terminated = !matches!(next, Some(Ok(_) | Err(Error::Partition(_))));
        Poll::Ready(next.map(|next| next.map(|record| self.job(record))))
    }
}

impl FusedStream for Queue {
    fn is_terminated(&self) -> bool {
        self.is_terminated
    }
}

fn count(counters: &Counters, taken: &SharedRecord) {
    counters.records_received.add(1);
    counters.bytes_received.add(taken.record.payload_bytes());
}

/// A [`Record`] that is locked for this member, 30 seconds by default. Half of that time may have passed when the
/// application gets it. When the lock expires, the attempt has failed and any member may get the record.
///
/// Dropping a job, as `?` and panics do, releases it.
#[derive(Debug)]
pub struct Job {
    record: Record,
    delivery_count: u16,
    receipt: Receipt,
    task: Arc<Shared<QueueTask>>,
    is_acknowledged: bool,
}

impl Job {
    /// The number of this attempt, from 1. Attempts that ended with a broker's crash may not be counted.
    pub fn delivery_count(&self) -> u16 {
        self.delivery_count
    }

    /// Reports that the job is done. Once that is confirmed, the group never delivers it again.
    pub fn accept(self) -> Acknowledgement {
        self.finish(AcknowledgeType::Accept)
    }

    /// Reports that this attempt has failed. The job is delivered again, until `share.delivery.count.limit`.
    pub fn release(self) -> Acknowledgement {
        self.finish(AcknowledgeType::Release)
    }

    /// Reports that the job can never succeed. It becomes a dead letter if the group has a topic for those.
    pub fn reject(self) -> Acknowledgement {
        self.finish(AcknowledgeType::Reject)
    }

    /// Restarts the lock of a job that takes long (KIP-1222).
    pub fn renew(&self) -> Acknowledgement {
        self.acknowledge(AcknowledgeType::Renew)
    }

    fn finish(mut self, kind: AcknowledgeType) -> Acknowledgement {
        self.is_acknowledged = true;
        self.acknowledge(kind)
    }

    fn acknowledge(&self, kind: AcknowledgeType) -> Acknowledgement {
        let (sender, receiver) = oneshot::channel();
        self.submit(kind, Some(sender));
        Acknowledgement { receiver, task: Arc::clone(&self.task) }
    }

    fn submit(&self, kind: AcknowledgeType, waiter: Option<Waiter>) {
        self.task.with(|state| {
            if state.has_ended {
                return waiter.into_iter().for_each(|waiter| state.machine.complete(waiter, Err(Error::Closed)));
            }
            let id = state.machine.consumer.acknowledge(self.task.now(), self.receipt, kind);
            state.machine.waiters.extend(waiter.map(|waiter| (id, waiter)));
            if state.machine.consumer.wants_poll() {
                state.wake_driver();
            }
        });
    }
}

impl Deref for Job {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.record
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if !self.is_acknowledged {
            self.submit(AcknowledgeType::Release, None);
        }
    }
}

/// An acknowledgement that is on its way to the broker. Await it for the confirmation, or drop it to go on at once.
///
/// # Errors
/// [`Error::Acknowledge`]: the job may be delivered again. The queue goes on.
///
/// # Cancel safety
/// Cancel safe: the acknowledgement is sent in any case, and [`Queue::flush`] reports it if it fails.
#[derive(Debug)]
pub struct Acknowledgement {
    receiver: oneshot::Receiver<Result<()>>,
    task: Arc<Shared<QueueTask>>,
}

impl Future for Acknowledgement {
    type Output = Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.receiver).poll(context).map(|result| result.unwrap_or(Err(Error::Closed)))
    }
}

impl Drop for Acknowledgement {
    fn drop(&mut self) {
        self.receiver.close();
        if let Ok(Some(Err(error))) = self.receiver.try_recv() {
            self.task.with(|state| state.machine.note_unreported(error));
        }
    }
}

type Waiter = oneshot::Sender<Result<()>>;

#[derive(Debug)]
struct QueueTask {
    consumer: ShareConsumer,
    /// The application's acknowledgements that have no result yet.
    waiters: BTreeMap<AcknowledgeId, Waiter>,
    /// The number of failures that no future has returned, and the last of them.
    unreported: Option<(u64, Error)>,
    counters: Arc<Counters>,
}

impl QueueTask {
    fn complete(&mut self, waiter: Waiter, result: Result<()>) {
        match result {
            Ok(()) => self.counters.acknowledgements_confirmed.add(1),
            Err(_) => self.counters.acknowledgements_failed.add(1),
        }
        if let Err(Err(error)) = waiter.send(result) {
            self.note_unreported(error);
        }
    }

    fn note_unreported(&mut self, error: Error) {
        self.unreported = Some((self.unreported.as_ref().map_or(0, |(failed, _)| *failed) + 1, error));
    }

    fn report(&mut self) -> Result<()> {
        self.unreported.take().map_or(Ok(()), |(failed, last)| Err(Error::Flush { failed, last: Box::new(last) }))
    }
}

impl Machine for QueueTask {
    fn handle(&mut self, now: Now, input: Input) {
        self.consumer.handle(now, input);
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.consumer.poll(now, effects);
        while let Some((id, result)) = self.consumer.next_acknowledged() {
            if let Some(waiter) = self.waiters.remove(&id) {
                self.complete(waiter, result.map_err(Error::from));
            }
        }
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.consumer.next_deadline()
    }

    fn close(&mut self, now: Now) {
        self.consumer.close(now);
    }

    fn is_done(&self) -> bool {
        self.consumer.is_closed()
    }

    fn end(&mut self, _is_intact: bool) {
        for waiter in std::mem::take(&mut self.waiters).into_values() {
            self.complete(waiter, Err(Error::Closed));
        }
    }
}
