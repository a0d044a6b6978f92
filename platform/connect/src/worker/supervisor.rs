//! Makes the tasks on this worker those that the placement gives it, and publishes their status.
//!
//! Invariant: on one worker, a task starts only after its predecessor has ended.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    Status, Target, Task, Worker,
    plan::{Connector, Generation, TaskId, assign},
    table::row,
};
use crate::Config;

/// How long a task that is told to stop may finish its write or its transaction. Then it is dropped, as by a crash.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Runs tasks until `shutdown`, and then stops them.
pub(super) async fn supervise(worker: &Worker, shutdown: impl Future<Output = ()>) {
    let inner = &*worker.0;
    let mut configs = inner.configs.changes();
    let mut members = inner.members.subscribe();
    let mut running = JoinSet::new();
    tokio::pin!(shutdown);
    loop {
        let mut wanted = wanted(worker);
        inner.tasks.send_modify(|tasks| {
            for (id, task) in &*tasks {
                if wanted.remove(id).is_none_or(|(generation, _)| generation != task.generation) {
                    task.stop();
                }
            }
            for (id, (generation, config)) in wanted {
                let task = Task::new(worker, id.clone(), generation, config);
                running.spawn(run(Arc::clone(&task)));
                tasks.insert(id, task);
            }
        });
        worker.report_soon();
        tokio::select! {
            () = &mut shutdown => break,
            _ = configs.changed() => {}
            _ = members.changed() => {}
            Some(ended) = running.join_next() => {
                let id = ended.expect("a task catches the panics of its connector");
                inner.tasks.send_modify(|tasks| _ = tasks.remove(&id));
            }
        }
    }
    inner.tasks.send_replace(BTreeMap::new()).values().for_each(|task| task.stop());
    running.join_all().await;
}

/// The tasks of this worker, with their configurations unless they are paused.
fn wanted(worker: &Worker) -> BTreeMap<TaskId, (Generation, Option<Config>)> {
    let rows = worker.0.configs.rows();
    let connectors = Connector::read_all(&rows);
    let owners = assign(&connectors, &worker.0.members.borrow());
    let mut wanted = BTreeMap::new();
    for connector in &connectors {
        for id in connector.tasks().filter(|id| owners.get(id).is_some_and(|name| name == worker.name())) {
            let config = (connector.target == Target::Running).then(|| connector.config.clone());
            wanted.insert(id.clone(), (Generation::of(&rows, &id), config));
        }
    }
    wanted
}

async fn run(task: Arc<Task>) -> TaskId {
    tracing::info!(task = %task.id, "a task starts");
    let overdue = async {
        task.stopping().await;
        sleep(STOP_TIMEOUT).await;
    };
    tokio::select! {
        () = task.run() => tracing::info!(task = %task.id, "a task has stopped"),
        () = overdue => tracing::warn!(task = %task.id, "a task did not stop in time, and was dropped"),
    }
    task.id.clone()
}

/// Writes each status that the topic does not have. That also repairs a late write of the task's previous worker.
pub(super) async fn report(worker: Worker) {
    let inner = &*worker.0;
    loop {
        timeout(REPORT_INTERVAL, inner.status_changed.notified()).await.ok();
        let mut changed = Vec::new();
        for (id, task) in worker.tasks().iter().filter(|(_, task)| !task.is_stopping()) {
            let key = id.to_string();
            let status = task.status();
            if inner.statuses.rows().get::<Status>(&key).as_ref() != Some(&status) {
                changed.push(row(key, &status));
            }
        }
        if !changed.is_empty()
            && let Err(error) = inner.statuses.write(changed).await
        {
            tracing::warn!(%error, "cannot publish the status of tasks");
        }
    }
}
