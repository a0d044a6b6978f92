//! The two requests that Java's API lacks, for monitors such as the console: `/overview`, and the lag of a sink.
//!
//! Invariant: a value that this worker does not know is null or an error, never zero. Of a configuration, a response has
//! only the class and the topic for dead letters.

use axum::{Json, extract::State};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{FRESHNESS_TIMEOUT, Refusal, Reply, connectors::Named};
use crate::{
    Status, Worker,
    config::DEAD_LETTER_TOPIC,
    connector::Direction,
    worker::{Connector, TaskId, Topics, cluster_error, group_of, total_lag},
};

pub(super) async fn show(State(worker): State<Worker>) -> Json<Value> {
    let is_current = matches!(timeout(FRESHNESS_TIMEOUT, worker.refresh_statuses()).await, Ok(Ok(())));
    let own = worker.tasks();
    let task = |(id, status): (TaskId, Status)| {
        let Status { state, worker, trace, warnings, notes, progress, verification, .. } = status;
        // It changes all the time, so it is not in the status topic, and only the task's worker knows it.
        let lag_ms = own.get(&id).and_then(|task| task.source_lag()).map(|lag| lag.as_millis() as u64);
        json!({
            "id": id.index, "state": state, "worker": worker, "error": trace, "warnings": warnings,
            "notes": notes, "progress": progress, "verification": verification, "lag_ms": lag_ms,
        })
    };
    let connector = |it: &Connector| {
        json!({
            "name": it.name, "type": it.direction, "class": it.config.get("connector.class"), "target": it.target,
            "dead_letter_topic": it.config.get(DEAD_LETTER_TOPIC).filter(|topic| !topic.is_empty()),
            "tasks": it.tasks().zip(worker.statuses(&it.name)).map(task).collect::<Value>(),
        })
    };
    Json(json!({
        "worker": worker.name(), "group": worker.group(), "standalone": worker.is_standalone(),
        "current": is_current && worker.member_count() > 0,
        "connectors": worker.connectors().iter().map(connector).collect::<Value>(),
    }))
}

/// It follows from the configuration and the committed offsets, so it also holds for a sink that has never run.
pub(super) async fn lag(State(worker): State<Worker>, Named(connector, _): Named) -> Reply<Json<Value>> {
    if connector.direction == Direction::Source {
        return Err(Refusal::bad_request("the lag of a source is in /overview of the worker that runs it"));
    }
    let admin = worker.client().admin();
    let topics = Topics::find(&worker, &worker.setup().resolve(&connector.config)?).await?.names;
    let committed = admin.group_offsets(&group_of(&connector.name)).await.map_err(cluster_error)?;
    let logs = try_join_all(topics.iter().map(|topic| admin.offsets(topic))).await.map_err(cluster_error)?;
    let lags = topics.iter().zip(logs).map(|(topic, logs)| {
        let partitions =
            logs.iter().map(|(index, log)| (log.clone(), committed.get(&(topic.clone(), *index)).copied()));
        json!({"topic": **topic, "partitions": logs.len(), "lag": total_lag(partitions)})
    });
    Ok(Json(lags.collect()))
}
