//! Applies a truncation to a copy whose partitions are written by several tasks.
//!
//! Each partition stops at its record of the truncation, and publishes that record's offset as the row
//! `truncations/<connector>/<topic>/<partition>`. Partition 0 empties the table once all have stopped, and the others
//! go on once it has passed. The rows only say where a truncation is. How far a partition has come is always asked
//! anew, because the other system may have been restored.
//!
//! Invariant: a truncation removes exactly the rows that precede it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Key, Running, commits::Progress, group_of, starts};
use crate::{
    Barrier, Change, Partition, Record, Result, Sink, Written,
    worker::{Task, cluster_error, table::row},
};

/// The last truncation that a partition has come to.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Arrival {
    topic_id: Option<String>,
    /// See [`Barrier::id`].
    id: i64,
    offset: i64,
}

/// What a partition does at a truncation.
enum Step {
    /// It waits for the partition with this index.
    Wait(i32),
    Truncate,
    /// The table was emptied, or a later truncation will remove the same rows.
    Pass,
}

impl<S: Sink> Running<'_, S> {
    /// Handles a truncation in place of a write. `None` as for [`Running::call`].
    pub(super) async fn truncate(&mut self, key: &Key, record: &Record) -> Result<Option<Written>> {
        let Change::Truncation { barrier: Some(barrier) } = record.change() else {
            let reason = "its source's table was truncated, and its topic has other tables too, or does not say which \
                          rows preceded that. truncate.enabled=false skips that";
            return Ok(Some(Written::rejecting(record, reason)));
        };
        let offset = record.offset;
        let reach = async |sink: &mut S, partition: &Partition| sink.reach_truncation(partition, record).await;
        if self.call(key, Some(offset), reach).await?.is_none()
            || self.progress(key, Progress { first: offset, next: offset, records: 0 }).await?.is_break()
            || self.commit_before(key, offset).await?.is_break()
        {
            return Ok(None);
        }
        let partition = self.partition(key);
        // The truncation removes what the receipt names.
        starts::update(self.task, &partition, |start| start.receipt.clear()).await?;
        self.assigned(key).arrival = Some(Arrival { topic_id: partition.topic_id, id: barrier.id, offset });
        self.publish_arrival(key).await?;

        // One call decides and acts, so a new connection decides again.
        let task = self.task;
        let cross = async |sink: &mut S, partition: &Partition| cross(task, sink, partition, record, barrier).await;
        let written = self.call(key, Some(offset), cross).await;
        // The sink has told positions, and now relies on the worker to notice one that has gone back.
        for (_, partition) in self.partitions.iter_mut().filter(|((topic, _), _)| *topic == key.0) {
            partition.is_checked = false;
        }
        written
    }

    /// Writes the partition's row unless it is right. That also repairs a late write of an earlier task.
    pub(super) async fn publish_arrival(&mut self, key: &Key) -> Result<()> {
        let Some(arrival) = self.assigned(key).arrival.clone() else { return Ok(()) };
        let partition = self.partition(key);
        if arrival_of(self.task, &partition).as_ref() == Some(&arrival) {
            return Ok(());
        }
        self.task.worker.0.offsets.write(vec![row(row_key(self.task, &partition), &arrival)]).await
    }
}

async fn cross<S: Sink>(
    task: &Task,
    sink: &mut S,
    partition: &Partition,
    record: &Record,
    barrier: Barrier,
) -> Result<Written> {
    let step = match progress_of(task, sink, partition).await? {
        // Another task has been here.
        Some(own) if own > record.offset => return Ok(Written::until(own)),
        Some(own) if own == record.offset => decide(task, sink, partition, barrier).await?,
        // The other system has just gone back.
        _ => Step::Wait(partition.index),
    };
    if let Step::Wait(index) = step {
        let reason = format!("it empties its table unless truncate.enabled is false, and waits for partition {index}");
        return Ok(Written::postponing(record, reason, Duration::MAX));
    }
    // Another task may have created the table since the first call.
    sink.reach_truncation(partition, record).await?;
    if let Step::Truncate = step {
        return sink.truncate(partition, record).await;
    }
    sink.advance(partition, record.offset + 1).await?;
    Ok(Written::through(record))
}

async fn decide<S: Sink>(task: &Task, sink: &mut S, own: &Partition, barrier: Barrier) -> Result<Step> {
    let is_first = own.index == 0;
    for index in if is_first { 1..barrier.partitions } else { 0..1 } {
        let peer = starts::partition(task, &own.topic, index, own.topic_id.clone());
        let Some(arrival) = arrival_of(task, &peer).filter(|it| it.id >= barrier.id) else {
            return Ok(Step::Wait(index));
        };
        let progress = progress_of(task, sink, &peer).await?;
        if progress < Some(arrival.offset) {
            return Ok(Step::Wait(index));
        }
        // The peer has passed this truncation, or compaction has removed it there in favour of a later one.
        if progress > Some(arrival.offset) || arrival.id > barrier.id {
            return Ok(Step::Pass);
        }
    }
    Ok(if is_first { Step::Truncate } else { Step::Wait(0) })
}

/// The sink's own position, or else the group's offset.
async fn progress_of<S: Sink>(task: &Task, sink: &mut S, partition: &Partition) -> Result<Option<i64>> {
    if let Some(position) = starts::position(task, sink, partition).await? {
        return Ok(Some(position));
    }
    let offsets =
        task.worker.client().admin().group_offsets(&group_of(&task.id.connector)).await.map_err(cluster_error)?;
    Ok(offsets.get(&(partition.topic.as_str().into(), partition.index)).copied())
}

fn arrival_of(task: &Task, partition: &Partition) -> Option<Arrival> {
    let arrival = task.worker.0.offsets.rows().get::<Arrival>(&row_key(task, partition))?;
    // A restored topic has the earlier one's records below that offset.
    let is_restored = partition.restored_at > Some(arrival.offset);
    (arrival.topic_id == partition.topic_id || is_restored).then_some(arrival)
}

fn row_key(task: &Task, partition: &Partition) -> String {
    format!("truncations/{}/{}/{}", task.id.connector, partition.topic, partition.index)
}
