//! Moves the offsets of a sink's group: at once after a durable write, or after the sink has committed its stage.
//!
//! Invariant: whenever the sink is dropped, each partition with staged records is read again from the first of them.

use std::{collections::BTreeMap, ops::ControlFlow};

use tokio::time::Instant;

use super::{Key, Running, TICK, starts};
use crate::{
    Partition, Result, Sink, Staged,
    worker::{cluster_error, task::printable_error},
};

/// A range of a partition that the sink has taken.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) first: i64,
    /// The offset after the range.
    pub(super) next: i64,
    /// How many of its records the sink has stored.
    pub(super) records: usize,
}

/// Whether the rest of a batch is to be written. After `Break` the partition is read again, or has moved.
pub(super) type Flow = ControlFlow<()>;

impl<S: Sink> Running<'_, S> {
    /// Commits a range now, or adds it to what is staged.
    pub(super) async fn progress(&mut self, key: &Key, progress: Progress) -> Result<Flow> {
        let stage = self.sink.as_ref().map_or(Staged::Nothing, S::staged);
        let partition = self.assigned(key);
        partition.stall.take_if(|stall| stall.offset < progress.next);
        if stage == Staged::Nothing && partition.staged.is_none() {
            self.commit_offsets(BTreeMap::from([(key.clone(), progress)])).await?;
            return Ok(Flow::Continue(()));
        }
        let staged = partition.staged.get_or_insert(Progress { records: 0, ..progress });
        staged.next = progress.next;
        staged.records += progress.records;
        if stage == Staged::Full {
            return self.commit_before(key, progress.next).await;
        }
        Ok(Flow::Continue(()))
    }

    /// Takes the sink and the group past a range that has no record for the sink.
    pub(super) async fn advance(&mut self, key: &Key, first: i64, next: i64) -> Result<Flow> {
        let advance = async |sink: &mut S, partition: &Partition| sink.advance(partition, next).await;
        match self.call(key, Some(first), advance).await? {
            Some(()) => self.progress(key, Progress { first, next, records: 0 }).await,
            None => Ok(Flow::Break(())),
        }
    }

    /// Makes sure that what is staged is committed by this time.
    pub(super) fn commit_by(&mut self, deadline: Instant) {
        if self.partitions.values().any(|it| it.staged.is_some()) {
            self.commit_at = Some(self.commit_at.map_or(deadline, |at| at.min(deadline)));
        }
    }

    pub(super) async fn commit_what_is_due(&mut self) -> Result<()> {
        if self.tick_at <= Instant::now() {
            for key in self.subscription.assignment() {
                let read = self.subscription.position(&key.0, key.1);
                // In a busy partition, the next write passes them.
                if std::mem::replace(&mut self.assigned(&key).read_at_tick, read) == read {
                    self.pass_markers(&key).await?;
                }
            }
            self.commit_by(Instant::now() + self.batches.linger());
            self.tick_at = Instant::now() + TICK;
        }
        if self.commit_at.is_some_and(|at| at <= Instant::now()) {
            // One commit takes all partitions, also those whose batches are not due yet.
            for key in self.subscription.assignment() {
                self.write(&key).await?;
                self.pass_markers(&key).await?;
            }
            self.commit_staged().await?;
        }
        Ok(())
    }

    /// Commits past the transaction markers and aborted records after a partition's last record. Otherwise a sink that
    /// has caught up would show a lag.
    async fn pass_markers(&mut self, key: &Key) -> Result<()> {
        // A task that stops drops the rest of its batch, and does not read it again.
        if self.task.is_stopping() || self.batches.due_at(key).is_some() || !self.topic_ids.contains_key(&key.0) {
            return Ok(());
        }
        let Some(read) = self.subscription.position(&key.0, key.1) else { return Ok(()) };
        let done = self.assigned(key).staged.map(|it| it.next).or(self.committed(key));
        if read > done.unwrap_or(0) && self.assigned(key).stall.as_ref().is_none_or(|it| it.offset < read) {
            self.begin(key, done.unwrap_or(read)).await?;
            _ = self.advance(key, done.unwrap_or(read), read).await?;
        }
        Ok(())
    }

    /// As [`Running::commit_staged`], in the middle of a batch that goes on at `offset`.
    pub(super) async fn commit_before(&mut self, key: &Key, offset: i64) -> Result<Flow> {
        if self.commit_staged().await? {
            return Ok(Flow::Continue(()));
        }
        self.rewind(key, offset);
        Ok(Flow::Break(()))
    }

    /// Lets the sink commit, and then commits the offsets. Returns `false` if the records are read again instead.
    pub(super) async fn commit_staged(&mut self) -> Result<bool> {
        self.commit_at = None;
        let staged = self.partitions.iter().filter_map(|(key, it)| Some((key.clone(), it.staged?)));
        let staged = BTreeMap::from_iter(staged);
        if staged.is_empty() {
            return Ok(true);
        }
        let sink = self.sink.as_mut().expect("nothing is staged once the sink is dropped");
        match sink.commit().await.map_err(|error| printable_error(&self.config.settings, error)) {
            Ok(()) => self.commit_offsets(staged).await.map(|()| true),
            Err(error) if error.is_retriable() => {
                self.drop_sink();
                self.retry_at = Some(Instant::now() + self.task.fail(error));
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    pub(super) fn drop_sink(&mut self) {
        self.sink = None;
        self.commit_at = None;
        for key in Vec::from_iter(self.partitions.keys().cloned()) {
            self.assigned(&key).is_checked = false;
            if let Some(staged) = self.assigned(&key).staged.take() {
                self.rewind(&key, staged.first);
            }
        }
    }

    async fn commit_offsets(&mut self, ranges: BTreeMap<Key, Progress>) -> Result<()> {
        for key in ranges.keys() {
            // Store the flag first. Otherwise a crash could leave an offset without it, and its expiry would go unnoticed.
            if self.assigned(key).committed.is_none() {
                starts::update(self.task, &self.partition(key), |start| start.has_committed = true).await?;
            }
        }
        self.check_topics()?;
        let offsets = Vec::from_iter(ranges.iter().map(|((topic, index), range)| (topic.as_str(), *index, range.next)));
        self.subscription.commit_offsets(offsets).await.map_err(cluster_error)?;
        for (key, range) in ranges {
            self.assigned(&key).committed = Some(range.next);
            self.assigned(&key).staged = None;
            self.task.committed(range.records);
        }
        Ok(())
    }
}
