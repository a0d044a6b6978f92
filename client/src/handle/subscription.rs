//! The stream of records that an application reads.
//!
//! Invariant: a record counts as processed only if the application asked for more after it, committed it, or closed the
//! subscription by `close`. Dropping a future or the subscription never loses a record or marks one as processed.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_channel::oneshot;
use futures_core::{FusedStream, Stream};
use kauri_protocol::wire::{Str, Uuid};

use super::reader::{ReaderTask, Source};
use crate::{
    Error, Rebalance, Record, Result, Start,
    consumer::{Consumer, Head, Read},
    driver::{Budget, Owner},
    group::{CommitId, CommitMode, CommittedOffset, GroupConsumer, Position},
    io::Now,
    offsets::OffsetAt,
};

/// A stream of the records of some partitions; made by [`Client::subscribe`](crate::Client::subscribe).
///
/// Each partition's records arrive in offset order. Fetching, heartbeats and commits run in the background.
///
/// # What is committed
///
/// In a group every record is processed at least once. Unless commits are manual or transactional:
///
/// | The application | The last record or batch |
/// |---|---|
/// | asks for the next one | counts as processed, and is committed at the next interval |
/// | calls [`Subscription::close`] or [`Subscription::commit`] | is committed at once |
/// | drops the subscription, as `?` and panics do | comes again; those before it are committed while the runtime lives |
/// | is killed | comes again, with all others since the last commit |
///
/// So finish a record, including the acknowledgements of any records that you sent for it, before you ask for the next
/// one. For concurrent work use [`Subscription::next_batch`] and finish the batch, or commit manually.
///
/// It is a [`Stream`] only without a group or with [manual commits](crate::Subscribe::manual_commits). Otherwise the
/// stream's first item is [`Error::Config`], because adapters such as `buffered` ask before the work is done.
///
/// # Errors
///
/// [`Error::Partition`] stops one partition until [`Subscription::seek`]; the others go on. After any other error the
/// stream ends. Failed brokers and rebalances are not errors: the subscription retries, and [`Subscription::stalled`]
/// tells why it waits. The stream ends without an error when the client is closed.
#[derive(Debug)]
pub struct Subscription {
    pub(super) task: Owner<ReaderTask>,
    timeout: Duration,
    budget: Budget,
    is_terminated: bool,
}

/// A record, or a change of the partitions that records come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// What [`Subscription::next`] would have returned.
    Record(Record),
    /// The group has changed this member's assignment.
    Rebalance(Rebalance),
}

impl Subscription {
    pub(super) fn new(task: Owner<ReaderTask>, timeout: Duration) -> Self {
        Self { task, timeout, budget: Budget::default(), is_terminated: false }
    }

    /// Waits for the next record. The records before it count as processed once this is polled.
    ///
    /// # Cancel safety
    /// Cancel safe: a future that is dropped has taken no record.
    pub async fn next(&mut self) -> Option<Result<Record>> {
        poll_fn(|context| self.poll_take(context, ReaderTask::next_record)).await
    }

    /// Waits for a record, and returns it with other prefetched records, `count_max` at most. The records before them
    /// count as processed once this is polled.
    ///
    /// # Cancel safety
    /// Cancel safe: a future that is dropped has taken no record.
    pub async fn next_batch(&mut self, count_max: usize) -> Option<Result<Vec<Record>>> {
        let batch = poll_fn(|context| self.poll_take(context, |task| task.next_records(count_max.max(1)))).await;
        self.budget.spend(batch.iter().flatten().map(Vec::len).sum());
        batch
    }

    /// As [`Subscription::next`], and also tells when the group assigns or revokes partitions. After
    /// [`Rebalance::Revoking`] the group waits until the application asks again, so that it can commit first.
    ///
    /// # Cancel safety
    /// Cancel safe: a future that is dropped has taken no event.
    pub async fn next_event(&mut self) -> Option<Result<Event>> {
        let next = |task: &mut ReaderTask| {
            task.next_rebalance().map(Event::Rebalance).or_else(|| task.next_record().map(Event::Record))
        };
        poll_fn(|context| self.poll_take(context, next)).await
    }

    /// As [`Subscription::next`], but returns `None` once the subscription has caught up: its position has reached each
    /// of these offsets, given as topic, partition and offset. That may happen without a record, because transaction
    /// markers take offsets, too. Until then, records beyond the offsets may come. If a listed partition is not
    /// assigned, the call waits until it is.
    ///
    /// # Errors
    /// The errors of the stream, and [`Error::Closed`] if it has ended.
    ///
    /// # Cancel safety
    /// Cancel safe: a future that is dropped has taken no record.
    pub async fn next_until(&mut self, ends: &[(&str, i32, i64)]) -> Result<Option<Record>> {
        let caught_up = |task: &mut ReaderTask| {
            let consumer = task.consumer();
            let is_reached = |&(topic, partition, end)| consumer.position(topic, partition) >= Some(end);
            ends.iter().all(is_reached).then_some(None)
        };
        let next = |task: &mut ReaderTask| {
            caught_up(task).or_else(|| task.next_record().map(Some)).or_else(|| caught_up(task))
        };
        poll_fn(|context| self.poll_take(context, next)).await.ok_or(Error::Closed)?
    }

    /// Takes the next record of one partition without waiting, for applications that choose the order of partitions.
    ///
    /// A partition that had no record is fetched even while the records of others fill the prefetch buffer. Call
    /// [`Subscription::changed`] regularly: it reports errors, and until it has reported a rebalance every partition is
    /// [`Head::Pending`]. So is a partition that is not assigned.
    pub fn take_from(&mut self, topic: &Str, partition: i32) -> Head {
        self.read(topic, partition, Read::Take)
    }

    /// As [`Subscription::take_from`], but the record stays the next one.
    pub fn peek_from(&self, topic: &Str, partition: i32) -> Head {
        self.read(topic, partition, Read::Peek)
    }

    /// Waits for a rebalance, which it returns, or until [`Subscription::take_from`] may have another result for a partition
    /// that had no record. The records taken so far count as processed once this is polled.
    ///
    /// # Errors
    /// The errors of the stream, and [`Error::Closed`] if it has ended.
    ///
    /// # Cancel safety
    /// Cancel safe: a future that is dropped has taken no event.
    pub async fn changed(&mut self) -> Result<Option<Rebalance>> {
        let next = |task: &mut ReaderTask| {
            task.next_rebalance().map(Some).or_else(|| task.consumer().take_head_change().then_some(None))
        };
        poll_fn(|context| self.poll_take(context, next)).await.ok_or(Error::Closed)?
    }

    /// Returns to the committed offsets in all partitions, and reports them as [`Rebalance::Assigned`] again. An
    /// aborted transaction does this only for its own partitions. Without a group it does nothing.
    ///
    /// An open transaction that has taken records aborts, because it would get them twice.
    pub fn rewind(&mut self) {
        self.task.with(|state| {
            state.machine.rewind();
            state.wake_driver();
        });
    }

    /// Begins a rebalance, so that a [`CustomAssignor`](crate::CustomAssignor) gets this member's new user data. It does
    /// nothing without a classic group, or while a join is in flight.
    pub fn rejoin(&self) {
        self.task.with(|state| {
            state.machine.member().into_iter().for_each(GroupConsumer::rejoin);
            state.wake_driver();
        });
    }

    /// Commits all records that were handed out, including the last one.
    ///
    /// # Errors
    /// [`ErrorKind::NotAssigned`](crate::ErrorKind::NotAssigned) if the member was removed. Reading can continue.
    /// An offset in a deleted topic is refused, also if a new topic has its name. That one is read from its start.
    ///
    /// # Cancel safety
    /// Once polled, the commit goes on in the background. Committing again is harmless.
    pub async fn commit(&self) -> Result<()> {
        self.wait_for_commit(|member, now| member.commit(now, self.timeout)).await
    }

    /// Commits a partition up to and including this record. It is as cancel safe as [`Subscription::commit`].
    ///
    /// # Errors
    /// As [`Subscription::commit`].
    pub async fn commit_record(&self, record: &Record) -> Result<()> {
        let position = Position { topic_id: record.topic_id, offset: record.offset.saturating_add(1) };
        let offsets = [((record.topic.clone(), record.partition), position)].into();
        self.wait_for_commit(|member, now| member.commit_positions(now, offsets, self.timeout)).await
    }

    /// Commits positions: topic, partition, and the offset of the next record to be processed. It is as cancel safe as
    /// [`Subscription::commit`].
    ///
    /// # Errors
    /// As [`Subscription::commit`].
    pub async fn commit_offsets<'a>(&self, offsets: impl IntoIterator<Item = (&'a str, i32, i64)>) -> Result<()> {
        // The caller's iterator may use this subscription, so it does not run under the lock.
        let offsets: Vec<_> = offsets.into_iter().collect();
        self.wait_for_commit(|member, now| member.commit_offsets(now, offsets, self.timeout)).await
    }

    /// Sets a partition's position, which automatic commits then store. So seeking back to a failed record keeps it
    /// uncommitted, even if the partition was revoked during its processing.
    ///
    /// # Errors
    /// [`Error::NotAssigned`] for any other partition that is not assigned.
    pub fn seek(&self, topic: &str, partition: i32, start: Start) -> Result<()> {
        self.change(topic, partition, |source| match source {
            Source::Group(member) => member.seek(topic, partition, start),
            Source::Standalone { consumer, .. } => consumer.seek(topic, partition, start),
        })
    }

    /// Stops returning a partition's records until it is resumed or reassigned.
    ///
    /// # Errors
    /// [`Error::NotAssigned`] if the partition is not assigned.
    pub fn pause(&self, topic: &str, partition: i32) -> Result<()> {
        self.change(topic, partition, |source| match source {
            Source::Group(member) => member.pause(topic, partition),
            Source::Standalone { consumer, .. } => consumer.pause(topic, partition),
        })
    }

    /// Undoes [`Subscription::pause`].
    ///
    /// # Errors
    /// [`Error::NotAssigned`] if the partition is not assigned.
    pub fn resume(&self, topic: &str, partition: i32) -> Result<()> {
        self.change(topic, partition, |source| match source {
            Source::Group(member) => member.resume(topic, partition),
            Source::Standalone { consumer, .. } => consumer.resume(topic, partition),
        })
    }

    /// The topics and partitions that are read at present.
    pub fn assignment(&self) -> Vec<(Str, i32)> {
        self.inspect(|consumer| consumer.assignment().map(|(topic, partition)| (topic.clone(), partition)).collect())
    }

    /// The id under which a topic is being read, if it is known. It changes when the topic is deleted and created again,
    /// and the new topic is then read from its start.
    pub fn topic_id(&self, topic: &Str) -> Option<Uuid> {
        let id = self.inspect(|consumer| Some(consumer.cluster().metadata().topics.get(topic)?.id));
        id.filter(|id| *id != Uuid::ZERO)
    }

    /// The member id and its generation or epoch, while this is a member of a group.
    pub fn membership(&self) -> Option<(Str, i32)> {
        self.task.with(|state| state.machine.member()?.membership().map(|(id, generation)| (id.clone(), generation)))
    }

    /// The offset after the last returned record. `None` if the partition is unassigned or its start is unknown.
    pub fn position(&self, topic: &str, partition: i32) -> Option<i64> {
        self.inspect(|consumer| consumer.position(topic, partition))
    }

    /// The offset that the group is known to have committed for an assigned partition.
    pub fn committed(&self, topic: &str, partition: i32) -> Option<i64> {
        self.task.with(|state| state.machine.member()?.committed(topic, partition))
    }

    /// What the group had committed when the partition was last assigned; `None` if it had nothing.
    ///
    /// # Errors
    /// [`Error::NotAssigned`] if the partition is not assigned, or the subscription has no group.
    pub fn assigned_at(&self, topic: &str, partition: i32) -> Result<Option<CommittedOffset>> {
        let key = (Str::from(topic), partition);
        let committed = self.task.with(|state| Some(state.machine.member()?.started_at(&key)?.cloned()));
        committed.ok_or(Error::NotAssigned { topic: key.0, partition })
    }

    /// The total lag of the assigned partitions, in offsets, as of the last fetches. `None` while no partition is
    /// assigned, or until each has been fetched.
    pub fn lag(&self) -> Option<u64> {
        self.inspect(|consumer| {
            let lag = |(topic, partition): (&Str, i32)| {
                let stable = consumer.last_stable_offset(topic, partition).filter(|_| consumer.config().read_committed);
                let end = stable.or(consumer.high_watermark(topic, partition))?;
                Some(u64::try_from(end.saturating_sub(consumer.position(topic, partition)?)).unwrap_or(0))
            };
            consumer.assignment().map(lag).reduce(|sum, lag| Some(sum?.saturating_add(lag?)))?
        })
    }

    /// For how long the requests for an assigned partition have been failing, and why the last one did.
    pub fn stalled(&self, topic: &str, partition: i32) -> Option<(Duration, String)> {
        let failing = self.inspect(|consumer| consumer.failing(topic, partition))?;
        Some((self.task.now().monotonic.since(failing.since), failing.last))
    }

    /// Fetches the offset up to which this subscription could read now: the last stable offset, or the high watermark
    /// if it reads uncommitted records. [`Admin::offsets`](crate::Admin::offsets) always returns the high watermark.
    /// [`Subscription::next_until`] can read up to either offset.
    ///
    /// # Errors
    /// [`Error::Offset`] if the leader refuses or does not respond in time. [`Error::Closed`] if the client is closed.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn end_offset(&self, topic: &str, partition: i32) -> Result<i64> {
        let (sender, receiver) = oneshot::channel();
        self.task.with(|state| {
            if state.is_open() {
                let task = &mut state.machine;
                let id = task.consumer().find_offset(self.task.now(), topic, partition, OffsetAt::Latest, self.timeout);
                task.searches.insert(id, sender);
                state.wake_driver();
            }
        });
        Ok(receiver.await.map_err(|_| Error::Closed)??.map_or(0, |found| found.offset))
    }

    /// Marks all returned records as processed, commits them if commits are automatic, and leaves the group. If the
    /// last record has failed, use [`Subscription::abandon`] instead.
    ///
    /// # Errors
    /// The final commit failed, or the subscription had already ended without one, so some records will be delivered
    /// again. The subscription is closed in any case.
    ///
    /// # Cancel safety
    /// Once polled, closing goes on in the background. Before that, dropping the future drops the subscription.
    pub async fn close(self) -> Result<()> {
        let (sender, mut receiver) = oneshot::channel();
        let shared = Arc::clone(&self.task);
        shared.with(|state| {
            if state.is_open()
                && let Some(member) = state.machine.member().filter(|member| !member.is_closed())
            {
                let id = is_automatic(member).then(|| member.commit(shared.now(), self.timeout));
                member.close(true);
                state.machine.commits.extend(id.map(|id| (id, sender)));
            }
        });
        self.abandon().await;
        if let Ok(Some(committed)) = receiver.try_recv() {
            return Ok(committed?);
        }
        // The subscription had ended already, or has nothing to commit.
        shared.with(|state| match state.machine.member() {
            Some(member) if is_automatic(member) && !member.has_closed_cleanly() => {
                Err(member.failure().cloned().map_or(Error::Closed, Error::from))
            }
            Some(_) | None => Ok(()),
        })
    }

    /// Drops the subscription and waits up to 15 seconds until it has left the group. With automatic commits, it
    /// commits all returned records except the last record or batch.
    ///
    /// # Cancel safety
    /// Cancel safe: it goes on in the background.
    pub async fn abandon(self) {
        let shared = Arc::clone(&self.task);
        drop(self);
        shared.wait_for(|state| state.has_ended.then_some(())).await;
    }

    fn read(&self, topic: &Str, partition: i32, read: Read) -> Head {
        self.task.with(|state| {
            if !state.is_open() {
                return Head::Pending;
            }
            let head = state.machine.read(&(topic.clone(), partition), read);
            if state.machine.wants_poll() {
                state.wake_driver();
            }
            head
        })
    }

    fn poll_take<T>(
        &mut self,
        context: &mut Context<'_>,
        take: impl FnOnce(&mut ReaderTask) -> Option<T>,
    ) -> Poll<Option<Result<T>>> {
        if self.is_terminated {
            return Poll::Ready(None);
        }
        if self.budget.must_yield() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let next = std::task::ready!(self.task.poll_for(context, |state| {
            if !state.is_open() {
                return Some((!state.is_closing).then_some(Err(Error::Closed)));
            }
            let task = &mut state.machine;
            if task.holds > 0 {
                return None;
            }
            let next = task.next_error().map(|error| Err(error.into())).or_else(|| take(task).map(Ok));
            // Check for errors again: trying to take a record may have revealed a damaged batch.
            let next = next.or_else(|| task.next_error().map(|error| Err(error.into())));
            let next = next.or_else(|| Some(Err(task.member()?.failure()?.clone().into())));
            if task.wants_poll() {
                state.wake_driver();
            }
            next.map(Some)
        }));
        self.budget.spend(1);
        self.is_terminated = !matches!(next, Some(Ok(_) | Err(Error::Partition(_))));
        Poll::Ready(next)
    }

    async fn wait_for_commit(&self, begin: impl FnOnce(&mut GroupConsumer, Now) -> CommitId) -> Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.task.with(|state| {
            if !state.is_open() {
                return Err(Error::Closed);
            }
            if state.machine.is_transactional {
                return Err(Error::Config("a transactional subscription commits by Transaction::commit".to_owned()));
            }
            let no_group = || Error::Config("only a consumer group stores offsets; subscribe with `group`".to_owned());
            let id = begin(state.machine.member().ok_or_else(no_group)?, self.task.now());
            state.machine.commits.insert(id, sender);
            state.wake_driver();
            Ok(())
        })?;
        Ok(receiver.await.map_err(|_| Error::Closed)??)
    }

    fn inspect<R>(&self, inspect: impl FnOnce(&Consumer) -> R) -> R {
        self.task.with(|state| inspect(state.machine.consumer()))
    }

    fn change(&self, topic: &str, partition: i32, action: impl FnOnce(&mut Source) -> bool) -> Result<()> {
        let is_assigned = self.task.with(|state| {
            state.wake_driver();
            action(&mut state.machine.source)
        });
        if is_assigned { Ok(()) } else { Err(Error::NotAssigned { topic: topic.into(), partition }) }
    }
}

fn is_automatic(member: &GroupConsumer) -> bool {
    member.config().commits != CommitMode::Manual
}

impl Stream for Subscription {
    type Item = Result<Record>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let commits = |task: &mut ReaderTask| task.is_transactional || task.member().is_some_and(|it| is_automatic(it));
        if !self.is_terminated && self.task.with(|state| commits(&mut state.machine)) {
            self.is_terminated = true;
            let problem = "a Stream adapter may read ahead, and this subscription would commit the unfinished records; \
                           loop over `next` or `next_batch`, or subscribe with `manual_commits`";
            return Poll::Ready(Some(Err(Error::Config(problem.to_owned()))));
        }
        self.poll_take(context, ReaderTask::next_record)
    }
}

impl FusedStream for Subscription {
    fn is_terminated(&self) -> bool {
        self.is_terminated
    }
}
