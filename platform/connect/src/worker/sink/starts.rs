//! Where each sink began in each partition, as the row `starts/<connector>/<topic>/<partition>` of the offsets topic.
//!
//! The offsets of a group expire or go with their topic, and the other system's position may be lost in a restore.
//! Invariant: the row is written before the sink gets a record of that topic.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    Partition, Result, Sink,
    worker::{Task, Worker, plan::Generation, table::row},
};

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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) finding: Option<Finding>,
}

/// A [`Review::Wrong`](crate::Review::Wrong), and the tasks that got it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Finding {
    pub(super) generation: Generation,
    pub(super) message: String,
}

/// Where a sink is about to begin in a partition.
pub(super) struct Beginning {
    pub(super) offset: i64,
    /// The offset that the sink's group has in the partition.
    pub(super) committed: Option<i64>,
    pub(super) is_late: bool,
}

/// The partition as the sink sees it, with what its row says about earlier topics of this name.
pub(super) fn partition(task: &Task, topic: &str, index: i32, topic_id: Option<String>) -> Partition {
    let mut partition = Partition {
        topic: topic.to_owned(),
        topic_id,
        generation: 0,
        restored_at: None,
        earlier_topic_ids: Vec::new(),
        index,
    };
    if let Some(start) = get(task, &partition) {
        partition.generation = start.generation;
        partition.restored_at = start.restored_at;
        partition.earlier_topic_ids = start.earlier_topic_ids;
    }
    partition
}

/// The start in a partition of this very topic, as far as the worker has read.
pub(super) fn get(task: &Task, partition: &Partition) -> Option<Start> {
    let start = task.worker.0.offsets.rows().get::<Start>(&row_key(task, partition));
    start.filter(|start| start.topic_id == partition.topic_id && start.offset.is_some())
}

/// The sink's own position, if it keeps one. Before its first write, that is where it began.
pub(super) async fn position<S: Sink>(task: &Task, sink: &mut S, partition: &Partition) -> Result<Option<i64>> {
    let began = get(task, partition).and_then(|start| start.offset).unwrap_or(0);
    Ok(sink.position(partition).await?.map(|stored| stored.max(began)))
}

/// What the tasks of this generation have found in the partition.
pub(super) fn warnings(task: &Task, partition: &Partition, has_position: bool) -> Vec<String> {
    let Some(start) = get(task, partition) else { return Vec::new() };
    let Partition { topic, index, .. } = partition;
    let current = Some(task.generation);
    let mut warnings = Vec::new();
    if start.lost_for == current {
        warnings.push(format!(
            "the other system no longer has what was written of {topic}-{index}. If that is not intended, empty it, \
             stop the connector and delete its offsets"
        ));
    }
    if start.late_for == current {
        warnings.push(format!(
            "the first records of {topic} were deleted before the sink began, so its copy may lack rows: set \
             snapshot.request of its source to a new value"
        ));
    }
    // A sink with a position can tell whether that has done harm.
    if start.replaced_for == current && !has_position {
        warnings.push(format!(
            "{topic} was restored or created again, so the other system may have records that the topic lacks, or get \
             some twice"
        ));
    }
    if start.repeated_for == current {
        warnings.push(format!(
            "the sink's offsets in {topic} were deleted or have expired, or its first commit has failed, so the other \
             system may get records twice"
        ));
    }
    warnings.extend(start.finding.filter(|it| it.generation == task.generation).map(|it| it.message));
    warnings.into_iter().map(|warning| warning + ". A restart of the connector ends this warning").collect()
}

/// Stores the start of a partition with this id of its topic, unless there is one.
pub(super) async fn begin(task: &Task, partition: &Partition, beginning: Beginning) -> Result<()> {
    let worker = &task.worker;
    let connector = &task.id.connector;
    let Partition { topic, topic_id, index, .. } = partition.clone();
    let Beginning { offset, committed, is_late } = beginning;
    worker.0.offsets.catch_up().await?;
    if get(task, partition).is_some() {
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
        finding: None,
    };
    put(task, partition, &start).await
}

/// Applies `change` to the partition's [`Start`] row, if one exists. Writes the row only if it has changed.
pub(super) async fn update(task: &Task, partition: &Partition, change: impl FnOnce(&mut Start)) -> Result<()> {
    let Some(old) = get(task, partition) else { return Ok(()) };
    let mut new = old.clone();
    change(&mut new);
    if new == old { Ok(()) } else { put(task, partition, &new).await }
}

async fn put(task: &Task, partition: &Partition, start: &Start) -> Result<()> {
    task.worker.0.offsets.write(vec![row(row_key(task, partition), start)]).await
}

fn row_key(task: &Task, partition: &Partition) -> String {
    format!("starts/{}/{}/{}", task.id.connector, partition.topic, partition.index)
}

/// Lets the sink begin anew. Its generations stay, because the other system may remember them.
pub(in crate::worker) async fn forget(worker: &Worker, connector: &str) -> Result<()> {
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
