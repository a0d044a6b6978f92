//! The futures of records that are sent outside of transactions.
//!
//! Owns the waiters and the queue for buffer space. Invariant: records enter the send buffer in the order of their
//! futures' first polls. The driver advances the queue, so an idle future blocks no other record.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_channel::oneshot;

use super::{client::Settings, metrics::Counters, record::record_methods};
use crate::{
    Delivered, Error, NewRecord, Result,
    driver::{Budget, Machine, Shared},
    io::{Effects, Input, Monotonic, Now},
    producer::{Acks, FailureReason, Outcome, ProduceFailure, Producer, SendError, SendId},
};

/// A record to be sent; made by [`Client::send`](crate::Client::send). Nothing happens until it is awaited or enqueued.
///
/// As a future it ends when the record is acknowledged: on Kauri it is then on the disks of a majority. The client
/// retries until the delivery timeout, and the record is in the log once however often it was sent. Acknowledged
/// records of a partition are in the order in which their futures were first polled, also under `join_all` or
/// `buffered`.
///
/// # Errors
/// [`Error::may_have_succeeded`] tells whether the record may be in the log. A failure does not stop later records. A
/// topic that is missing and that the broker does not create fails after about a second.
///
/// # Cancel safety
/// A future that was never polled sends nothing. One that is dropped while it waits for room in the send buffer
/// withdraws its record. Otherwise the record is still sent, and [`Client::flush`](crate::Client::flush) reports a
/// failure. So it is written once or not at all, and sending it again may write a duplicate.
#[derive(Debug)]
#[must_use = "a record is sent only when this is awaited or enqueued"]
pub struct Sending<'a> {
    task: &'a Shared<ProducerTask>,
    topic: &'a str,
    /// `None` after the first poll.
    record: Option<NewRecord<'a>>,
    taken: Option<Taken<'a>>,
}

/// The acknowledgement of a record that is in the send buffer.
///
/// # Cancel safety
/// It can be awaited now, later or never: the record is sent in any case.
#[derive(Debug)]
pub struct Delivery(oneshot::Receiver<Result<Delivered>>);

#[derive(Debug)]
struct Taken<'a> {
    delivery: Delivery,
    ticket: Option<Ticket<'a>>,
    must_yield: bool,
}

/// The acknowledgements of awaited records. On drop, unread failures are left for `flush` to report.
pub(super) struct Deliveries<'a> {
    pub(super) task: &'a Shared<ProducerTask>,
    pub(super) all: Vec<Delivery>,
}

/// A position in the queue for buffer space. Dropping it withdraws the record if it is still queued.
#[derive(Debug)]
struct Ticket<'a> {
    task: &'a Shared<ProducerTask>,
    number: u64,
    entered: oneshot::Receiver<Result<()>>,
}

impl<'a> Sending<'a> {
    pub(super) fn new(task: &'a Shared<ProducerTask>, topic: &'a str, record: NewRecord<'a>) -> Self {
        Self { task, topic, record: Some(record), taken: None }
    }

    record_methods!();

    /// Waits only for room in the send buffer, so that many records are in flight. The result may be dropped:
    /// [`Client::flush`](crate::Client::flush) and [`Client::close`](crate::Client::close) report a failure in any
    /// case.
    ///
    /// # Errors
    /// [`Error::Encode`] or [`Error::Send`] if the record is invalid or too large, and [`Error::Closed`] if the client
    /// is closed. [`Delivery`] reports later failures.
    ///
    /// # Cancel safety
    /// A dropped future writes the record once or not at all. [`Sending::try_enqueue`] reports if it was buffered.
    pub async fn enqueue(self) -> Result<Delivery> {
        self.enter(true).await
    }

    /// As [`Sending::enqueue`], but fails with [`ErrorKind::BufferFull`](crate::ErrorKind::BufferFull) instead of
    /// waiting. It can be called outside of async code.
    ///
    /// # Errors
    /// As [`Sending::enqueue`], and `BufferFull`. The record is not sent then.
    ///
    /// # Panics
    /// If this future was polled before.
    pub fn try_enqueue(mut self) -> Result<Delivery> {
        Ok(self.take(true, false)?.delivery)
    }

    pub(super) async fn enter(mut self, is_enqueued: bool) -> Result<Delivery> {
        let mut taken = self.taken.take().map_or_else(|| self.take(is_enqueued, true), Ok)?;
        if let Some(ticket) = &mut taken.ticket {
            (&mut ticket.entered).await.unwrap_or(Err(Error::Closed))?;
        }
        poll_fn(|context| {
            if !std::mem::take(&mut taken.must_yield) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        Ok(taken.delivery)
    }

    fn take(&mut self, is_enqueued: bool, may_wait: bool) -> Result<Taken<'a>> {
        let (shared, topic) = (self.task, self.topic);
        let record = self.record.take().expect("a send future submits its record only once");
        let (result, receiver) = oneshot::channel();
        let (waiter, delivery) = (Waiter { result, is_enqueued }, Delivery(receiver));
        shared.with(|state| {
            if !state.is_open() {
                return Err(Error::Closed);
            }
            let task = &mut state.machine;
            let id = if task.line.is_empty() { task.offer(shared.now(), topic, &record)? } else { None };
            let Some(id) = id else {
                if !may_wait {
                    return Err(SendError::QueueFull.into());
                }
                let ((entered_sender, entered), number) = (oneshot::channel(), task.next_ticket);
                task.next_ticket += 1;
                task.counters.records_delayed.add(1);
                task.line.insert(
                    number,
                    Queued { topic: topic.to_owned(), record: record.into_owned(), waiter, entered_sender },
                );
                return Ok(Taken {
                    delivery,
                    ticket: Some(Ticket { task: shared, number, entered }),
                    must_yield: false,
                });
            };
            task.waiting.insert(id, waiter);
            task.budget.spend(1);
            let must_yield = task.budget.must_yield();
            if task.producer.wants_poll() {
                state.wake_driver();
            }
            Ok(Taken { delivery, ticket: None, must_yield })
        })
    }
}

impl Future for Sending<'_> {
    type Output = Result<Delivered>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if self.taken.is_none() {
            self.taken = Some(self.take(false, true)?);
        }
        let taken = self.taken.as_mut().expect("a polled send future has submitted its record");
        if let Some(ticket) = &mut taken.ticket {
            std::task::ready!(Pin::new(&mut ticket.entered).poll(context)).unwrap_or(Err(Error::Closed))?;
            taken.ticket = None;
        }
        Pin::new(&mut taken.delivery).poll(context)
    }
}

impl Future for Delivery {
    type Output = Result<Delivered>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|result| result.unwrap_or_else(|_| Err(lost())))
    }
}

impl Delivery {
    /// Gives up on the result, so that `flush` reports a failure instead.
    fn abandon(&mut self, task: &Shared<ProducerTask>) {
        self.0.close();
        if let Ok(Some(Err(error))) = self.0.try_recv() {
            task.with(|state| state.machine.note_failure(error));
        }
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.taken.iter_mut().for_each(|taken| taken.delivery.abandon(self.task));
    }
}

impl Drop for Deliveries<'_> {
    fn drop(&mut self) {
        self.all.iter_mut().for_each(|delivery| delivery.abandon(self.task));
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.task.with(|state| {
            // Wake the driver: the next queued record may be small enough to fit into the send buffer.
            if state.machine.line.remove(&self.number).is_some() {
                state.wake_driver();
            }
        });
    }
}

fn lost() -> Error {
    ProduceFailure { outcome: Outcome::Unknown, reason: FailureReason::Closed }.into()
}

#[derive(Debug)]
struct Waiter {
    result: oneshot::Sender<Result<Delivered>>,
    /// The record came from `enqueue`, so its delivery may never be awaited.
    is_enqueued: bool,
}

#[derive(Debug)]
struct Queued {
    topic: String,
    record: NewRecord<'static>,
    waiter: Waiter,
    entered_sender: oneshot::Sender<Result<()>>,
}

#[derive(Debug)]
pub(super) struct ProducerTask {
    producer: Producer,
    /// Every record in the send buffer.
    waiting: BTreeMap<SendId, Waiter>,
    /// Records that wait for room, by ticket.
    line: BTreeMap<u64, Queued>,
    next_ticket: u64,
    /// The total number of failed records that `flush` must report, and the last failure.
    failures: Option<(u64, Error)>,
    /// The number of failures not logged yet, and the last of them, for the next `tracing` event.
    unlogged: Option<(usize, Error)>,
    is_closing: bool,
    budget: Budget,
    counters: Arc<Counters>,
}

impl Shared<ProducerTask> {
    /// Sends open batches without lingering. Returns the id of the next record.
    pub(super) fn stop_lingering(&self) -> SendId {
        self.with(|state| {
            if !state.has_ended {
                state.machine.producer.flush(self.now());
                state.wake_driver();
            }
            state.machine.producer.next_id()
        })
    }

    /// Returns how many records have ever failed, and the last failure.
    pub(super) async fn flush(&self) -> Option<(u64, Error)> {
        let end = self.stop_lingering();
        self.wait_for(|state| {
            state.machine.waiting.range(..end).next().is_none().then(|| state.machine.failures.clone())
        })
        .await
    }
}

impl ProducerTask {
    pub(super) fn new(settings: &Settings, counters: Arc<Counters>) -> Self {
        Self {
            producer: Producer::new(settings.cluster.clone(), settings.producer.clone()),
            waiting: BTreeMap::new(),
            line: BTreeMap::new(),
            next_ticket: 0,
            failures: None,
            unlogged: None,
            is_closing: false,
            budget: Budget::default(),
            counters,
        }
    }

    /// Adds a record to the send buffer; `None` if the buffer is full.
    fn offer(&mut self, now: Now, topic: &str, record: &NewRecord<'_>) -> Result<Option<SendId>> {
        match record.offer(topic, |record| self.producer.send(now, record))? {
            (Ok(id), bytes) => {
                self.counters.records_sent.add(1);
                self.counters.bytes_sent.add(bytes);
                Ok(Some(id))
            }
            (Err(SendError::QueueFull), _) => Ok(None),
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Returns whether a record has entered the send buffer.
    fn advance_queue(&mut self, now: Now) -> bool {
        let mut any = false;
        while let Some((number, first)) = self.line.pop_first() {
            let Some(entered) = self.offer(now, &first.topic, &first.record).transpose() else {
                self.line.insert(number, first);
                break;
            };
            any |= entered.is_ok();
            let entered = entered.map(|id| drop(self.waiting.insert(id, first.waiter)));
            // The receiver still exists: dropping its `Ticket` would have removed the record from the queue.
            let _ = first.entered_sender.send(entered);
        }
        any
    }

    fn deliver(&mut self) {
        let (mut acknowledged, mut failed, mut last) = (0, 0, None);
        while let Some((id, result)) = self.producer.next_result() {
            let waiter = self.waiting.remove(&id).expect("a record has one result");
            let result = result.map_err(Error::from);
            let failure = result.as_ref().err().cloned();
            let is_reported = waiter.result.send(result).is_ok() && !waiter.is_enqueued;
            match failure {
                None => acknowledged += 1,
                Some(error) => {
                    failed += 1;
                    if !is_reported {
                        self.note_failure(error.clone());
                    }
                    last = Some(error);
                }
            }
        }
        self.counters.records_acknowledged.add(acknowledged);
        if let Some(error) = last {
            self.counters.records_failed.add(failed);
            self.unlogged = Some((self.unlogged.take().map_or(0, |(count, _)| count) + failed, error));
        }
    }

    fn note_failure(&mut self, error: Error) {
        self.failures = Some((self.failures.take().map_or(0, |(count, _)| count) + 1, error));
    }
}

impl Machine for ProducerTask {
    fn handle(&mut self, now: Now, input: Input) {
        self.producer.handle(now, input);
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        loop {
            self.producer.poll(now, effects);
            self.deliver();
            if !self.advance_queue(now) {
                break;
            }
            if self.is_closing {
                self.producer.flush(now);
            }
        }
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.producer.next_deadline()
    }

    fn take_event(&mut self) -> Option<Box<dyn FnOnce()>> {
        let (records, error) = self.unlogged.take()?;
        Some(Box::new(move || tracing::warn!(records, %error, "records failed")))
    }

    fn needs_backpressure(&self) -> bool {
        self.producer.config().acks == Acks::None
    }

    fn close(&mut self, now: Now) {
        if !std::mem::replace(&mut self.is_closing, true) {
            self.producer.flush(now);
        }
    }

    fn is_done(&self) -> bool {
        self.waiting.is_empty() && self.line.is_empty()
    }

    fn end(&mut self, is_intact: bool) {
        self.line.clear();
        if is_intact {
            self.producer.abort();
            self.deliver();
        }
        for _ in std::mem::take(&mut self.waiting) {
            self.note_failure(lost());
        }
    }
}
