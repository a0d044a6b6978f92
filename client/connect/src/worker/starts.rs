//! Where each sink began in each partition, as the row `starts/<connector>/<topic>/<partition>` of the offsets topic.
//!
//! The offsets of a group go with their topic, and the other system's position may be lost in a restore. Invariant: the
//! row is written before the sink gets a record of that topic.

use serde::{Deserialize, Serialize};

use super::{Worker, plan::Generation, table::row};
use crate::Result;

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
}

/// The start in a partition of this topic, as far as the worker has read.
pub(super) fn get(worker: &Worker, connector: &str, (topic, index): (&str, i32), id: Option<&str>) -> Option<Start> {
    let start = worker.0.offsets.rows().get::<Start>(&format!("starts/{connector}/{topic}/{index}"));
    start.filter(|start| start.topic_id.as_deref() == id && start.offset.is_some())
}

/// Stores the start of a partition with this id of its topic, unless there is one.
pub(super) async fn begin(
    worker: &Worker,
    connector: &str,
    ((topic, index), topic_id, offset): ((&str, i32), Option<String>, i64),
    late_for: Option<Generation>,
) -> Result<()> {
    worker.0.offsets.catch_up().await?;
    if get(worker, connector, (topic, index), topic_id.as_deref()).is_some() {
        return Ok(());
    }
    let prefix = format!("starts/{connector}/{topic}/");
    // The keys of a new topic may be in other partitions, so all of those must agree.
    let generation = {
        let rows = worker.0.offsets.rows();
        let starts = rows.keys().filter(|key| key.starts_with(&prefix)).filter_map(|key| rows.get::<Start>(key));
        starts.map(|it| it.generation.saturating_add(u16::from(it.topic_id != topic_id))).max().unwrap_or(0)
    };
    worker
        .0
        .offsets
        .write(vec![row(
            format!("{prefix}{index}"),
            &Start { topic_id, generation, offset: Some(offset), receipt: String::new(), lost_for: None, late_for },
        )])
        .await
}

pub(super) async fn put(worker: &Worker, connector: &str, (topic, index): (&str, i32), start: &Start) -> Result<()> {
    worker.0.offsets.write(vec![row(format!("starts/{connector}/{topic}/{index}"), start)]).await
}

/// Lets the sink begin anew. Its generations stay, because the other system may remember them.
pub(super) async fn forget(worker: &Worker, connector: &str) -> Result<()> {
    worker.0.offsets.catch_up().await?;
    let (prefix, table) = (format!("starts/{connector}/"), &worker.0.offsets);
    let rows = {
        let rows = table.rows();
        let forgotten = |key: &str| Some(row(key.to_owned(), &Start { offset: None, ..rows.get(key)? }));
        rows.keys().filter(|key| key.starts_with(&prefix)).filter_map(forgotten).collect()
    };
    table.write(rows).await
}
