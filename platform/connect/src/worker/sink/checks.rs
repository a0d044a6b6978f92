//! Notices that the other system, the topic or the group is no longer where the sink has left it.
//!
//! Invariant: a sink gets no record of a partition before it has told its position there.

use tokio::time::Instant;

use super::{
    CHECK_INTERVAL, Key, Running,
    commits::Flow,
    group_of,
    starts::{self, Beginning, Finding},
};
use crate::{Error, Partition, Result, Review, Role, Sink, Staged, worker::cluster_error};

impl<S: Sink> Running<'_, S> {
    /// Checks each partition every few seconds, also while it gets no records.
    pub(super) async fn check_positions(&mut self) -> Result<()> {
        if self.check_at > Instant::now() {
            return Ok(());
        }
        self.check_at = Instant::now() + CHECK_INTERVAL;
        for key in self.subscription.assignment() {
            self.assigned(&key).is_checked = false;
            // A restored partition may get no further record.
            if let Some(offset) = self.assigned_at(&key).filter(|_| self.topic_ids.contains_key(&key.0)) {
                self.begin(&key, offset).await?;
            }
            if starts::get(self.task, &self.partition(&key)).is_none() {
                continue;
            }
            self.publish_arrival(&key).await?;
            if self.has_read_all(&key) && self.assigned(&key).stall.is_none() {
                _ = self.review(&key, None, true).await?;
            } else {
                // A write that was not committed may have removed what the receipt names, so only the position counts.
                self.call(&key, None, async |_, _| Ok(())).await?;
            }
        }
        Ok(())
    }

    /// Whether no record of the partition waits in the topic or in a batch.
    pub(super) fn has_read_all(&self, key: &Key) -> bool {
        self.subscription.lag() == Some(0) && self.batches.due_at(key).is_none()
    }

    /// Lets the sink check and renew its receipt. `offset` is as for [`Running::call`].
    pub(super) async fn review(&mut self, key: &Key, offset: Option<i64>, is_at_end: bool) -> Result<Flow> {
        let partition = self.partition(key);
        let Some(start) = &starts::get(self.task, &partition) else { return Ok(Flow::Continue(())) };
        let review = async |sink: &mut S, partition: &Partition| {
            let mut receipt = start.receipt.clone();
            let review = match sink.staged() {
                Staged::Nothing => sink.review(partition, &mut receipt, is_at_end).await?,
                _ => Review::Intact,
            };
            Ok((review, receipt))
        };
        let Some((review, receipt)) = self.call(key, offset, review).await? else { return Ok(Flow::Break(())) };
        if review != Review::Intact {
            // The check renews the warnings.
            self.check_at = Instant::now();
        }
        let generation = self.task.generation;
        let change = |start: &mut starts::Start| {
            start.receipt = receipt;
            match review {
                Review::Intact => {}
                Review::Lost => start.lost_for = Some(generation),
                Review::Wrong(message) => start.finding = Some(Finding { generation, message }),
            }
        };
        starts::update(self.task, &partition, change).await.map(Flow::Continue)
    }

    /// The group's offset, as far as this task knows.
    pub(super) fn committed(&self, key: &Key) -> Option<i64> {
        self.partitions.get(key).and_then(|it| it.committed).or_else(|| self.assigned_at(key))
    }

    /// The group's offset when the partition was assigned.
    fn assigned_at(&self, (topic, index): &Key) -> Option<i64> {
        Some(self.subscription.assigned_at(topic, *index).ok()??.offset)
    }

    /// Stores that the sink begins at this offset, unless it has begun in the partition.
    pub(super) async fn begin(&mut self, key: &Key, offset: i64) -> Result<()> {
        let partition = self.partition(key);
        if starts::get(self.task, &partition).is_some() {
            return Ok(());
        }
        let committed = self.assigned_at(key);
        let is_new_copy = committed.is_none() && S::role(&self.config.settings) != Role::Archive;
        let is_late = is_new_copy && self.oldest_offset(key).await? > 0;
        starts::begin(self.task, &partition, Beginning { offset, committed, is_late }).await
    }

    async fn oldest_offset(&mut self, (topic, index): &Key) -> Result<i64> {
        let offsets = self.task.worker.client().admin().offsets(topic).await.map_err(cluster_error)?;
        Ok(offsets.get(index).map_or(0, |offsets| offsets.start))
    }

    /// The open sink, once it has confirmed its position. `None` if the partition is read again from an earlier one.
    pub(super) async fn checked_sink(
        &mut self,
        key: &Key,
        partition: &Partition,
        next: Option<i64>,
    ) -> Result<Option<&mut S>> {
        if self.sink.is_none() {
            // The password may have been replaced.
            self.config.settings = self.task.fresh_settings()?;
            self.sink = Some(S::open(&self.config.settings).await?);
        }
        if self.assigned(key).is_checked {
            return Ok(self.sink.as_mut());
        }
        let sink = self.sink.as_mut().expect("the sink was opened");
        let stored = starts::position(self.task, sink, partition).await?;
        match self.subscription.assigned_at(&key.0, key.1) {
            Ok(None) if self.committed(key).is_none() => self.check_without_offset(key, stored, next).await?,
            Ok(_) => starts::update(self.task, partition, |start| start.has_committed = true).await?,
            // The partition has moved.
            Err(_) => {}
        }
        self.assigned(key).is_checked = true;
        self.assigned(key).warnings = starts::warnings(self.task, partition, stored.is_some());
        let committed = self.committed(key);
        let Some(stored) = stored.filter(|stored| Some(*stored) < committed) else { return Ok(self.sink.as_mut()) };
        let Partition { topic, index, .. } = partition;
        let task = &self.task.id;
        tracing::warn!(%task, topic, partition = index, stored, committed, "the other system is behind, and gets its records again");
        // What is staged would leave a gap after that position.
        if self.assigned(key).staged.is_some() {
            self.drop_sink();
        }
        self.assigned(key).committed = Some(stored);
        self.rewind(key, stored);
        Ok(None)
    }

    /// Without an offset, the group reads from the oldest record. Fails if that may skip records, and warns if it
    /// repeats some. `stored` is the sink's own position, and `next` the offset that is about to be written.
    async fn check_without_offset(&mut self, key: &Key, stored: Option<i64>, next: Option<i64>) -> Result<()> {
        let task = self.task;
        let partition = self.partition(key);
        let Some(start) = starts::get(task, &partition) else { return Ok(()) };
        let needed = stored.or(start.offset).unwrap_or(0);
        if next.is_none_or(|next| next > needed) {
            let oldest = self.oldest_offset(key).await?;
            if oldest > needed {
                let (topic, index) = key;
                return Err(Error::fatal(format!(
                    "the group {} has no offset for {topic}-{index}, as after a long pause, and the records before \
                     offset {oldest} are deleted, so the sink may have missed some; to go on from the oldest, stop the \
                     connector and delete its offsets",
                    group_of(&task.id.connector)
                )));
            }
        }
        if stored.is_none() && start.has_committed {
            starts::update(task, &partition, |start| start.repeated_for = Some(task.generation)).await?;
        }
        Ok(())
    }
}
