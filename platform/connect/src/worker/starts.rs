//! Where each sink began in each partition, as the row `starts/<connector>/<topic>/<partition>` of the offsets topic.
//!
//! The offsets of a group expire or go with their topic, and the other system's position may be lost in a restore.
//! Invariant: the row is written before the sink gets a record of that topic.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Task, Worker, plan::Generation, table::row};
use crate::{Partition, Result};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Start {
    topic_id: Option<String>,
    /// See [`Partition::generation`](crate::Partition::generation).
    pub(super) generation: u16,
    /// The offset of the first record. `None` after the connector's offsets were deleted.
    pub(super) offset: Option<i64>,
    /// See [`Sink::review`](crate::Sink::review).
    pub(super) receipt: String,
    /// The tasks for which the other system was found to have lost records.
    pub(super) lost_for: Option<Generation>,
    /// The tasks that began a copy after the partition's first records were deleted.
    pub(super) late_for: Option<Generation>,
    /// The tasks that found this topic in place of one that the sink had read.
    pub(super) replaced_for: Option<Generation>,
    /// See [`Partition::restored_at`](crate::Partition::restored_at).
    pub(super) restored_at: Option<i64>,
    /// See [`Partition::earlier_topic_ids`](crate::Partition::earlier_topic_ids).
    #[serde(default)]
    pub(super) earlier_topic_ids: Vec<String>,
    /// Whether the sink's group may have had an offset in the partition. Set before the first commit.
    #[serde(default)]
    pub(super) has_committed: bool,
    /// The task generation that sent records again, because the group's offset was deleted or had expired.
    pub(super) repeated_for: Option<Generation>,
}

/// Where a sink is about to begin in a partition.
pub(super) struct Beginning {
    pub(super) topic_id: Option<String>,
    pub(super) offset: i64,
    /// The offset that the sink's group has in the partition.
    pub(super) committed: Option<i64>,
    pub(super) is_late: bool,
}

/// The start in a partition of this topic, as far as the worker has read.
pub(super) fn get(worker: &Worker, connector: &str, (topic, index): (&str, i32), id: Option<&str>) -> Option<Start> {
    let start = worker.0.offsets.rows().get::<Start>(&format!("starts/{connector}/{topic}/{index}"));
    start.filter(|start| start.topic_id.as_deref() == id && start.offset.is_some())
}

/// Stores the start of a partition with this id of its topic, unless there is one.
pub(super) async fn begin(task: &Task, (topic, index): (&str, i32), beginning: Beginning) -> Result<()> {
    let worker = &task.worker;
    let connector = &task.id.connector;
    let Beginning { topic_id, offset, committed, is_late } = beginning;
    worker.0.offsets.catch_up().await?;
    if get(worker, connector, (topic, index), topic_id.as_deref()).is_some() {
        return Ok(());
    }
    let prefix = format!("starts/{connector}/{topic}/");
    let (all, earlier) = {
        let rows = worker.0.offsets.rows();
        let all = rows.keys().filter(|key| key.starts_with(&prefix)).filter_map(|key| rows.get::<Start>(key));
        (Vec::from_iter(all), rows.get::<Start>(&format!("{prefix}{index}")).and_then(|earlier| earlier.offset))
    };
    // The keys of a new topic may be in other partitions, so all of those must agree.
    let generation = all.iter().map(|it| it.generation.saturating_add(u16::from(it.topic_id != topic_id))).max();
    let is_replaced = all.iter().any(|it| it.topic_id != topic_id && it.offset.is_some());
    // Offsets are deleted with their topic, so one in a new topic has come with a restore or a mirror.
    let restored_at = earlier.and(committed);
    let ids = BTreeSet::from_iter(all.iter().flat_map(|it| it.earlier_topic_ids.iter().chain(&it.topic_id)));
    let start = Start {
        earlier_topic_ids: ids.into_iter().filter(|id| Some(*id) != topic_id.as_ref()).cloned().collect(),
        topic_id,
        generation: generation.unwrap_or(0),
        offset: Some(restored_at.and(earlier).unwrap_or(offset).min(offset)),
        receipt: String::new(),
        lost_for: None,
        late_for: is_late.then_some(task.generation),
        replaced_for: is_replaced.then_some(task.generation),
        restored_at,
        has_committed: committed.is_some(),
        repeated_for: None,
    };
    put(worker, connector, (topic, index), &start).await
}

/// Applies `change` to the partition's [`Start`] row, if one exists. Writes the row only if it has changed.
pub(super) async fn update(task: &Task, partition: &Partition, change: impl FnOnce(&mut Start)) -> Result<()> {
    let worker = &task.worker;
    let connector = &task.id.connector;
    let key = (partition.topic.as_str(), partition.index);
    let Some(old) = get(worker, connector, key, partition.topic_id.as_deref()) else { return Ok(()) };
    let mut new = old.clone();
    change(&mut new);
    if new == old { Ok(()) } else { put(worker, connector, key, &new).await }
}

async fn put(worker: &Worker, connector: &str, (topic, index): (&str, i32), start: &Start) -> Result<()> {
    worker.0.offsets.write(vec![row(format!("starts/{connector}/{topic}/{index}"), start)]).await
}

/// Lets the sink begin anew. Its generations stay, because the other system may remember them.
pub(super) async fn forget(worker: &Worker, connector: &str) -> Result<()> {
    worker.0.offsets.catch_up().await?;
    let prefix = format!("starts/{connector}/");
    let table = &worker.0.offsets;
    let rows = {
        let rows = table.rows();
        let forgotten = |key: &str| Some(row(key.to_owned(), &Start { offset: None, ..rows.get(key)? }));
        rows.keys().filter(|key| key.starts_with(&prefix)).filter_map(forgotten).collect()
    };
    table.write(rows).await
}
