//! What the workers of one process share, and the supervisor that runs them.
//!
//! Invariant: a task's local state changes only under its [`Lease`]. So a worker that has lost a task without knowing
//! it cannot write over the state of another worker in the same process.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime},
};

use kauri_client::{Client, Str};
use tokio::{
    sync::{OwnedMutexGuard, Semaphore, watch},
    task::{JoinError, JoinSet},
    time::{Instant, sleep},
};

use super::{
    Settings,
    layout::Layout,
    version::{Successor, Version},
    worker,
};
use crate::{
    Error, Metrics, Result, Watermark,
    record::milliseconds,
    report::LateLog,
    store::{Storage, StorePartition, instance_id},
    task::TaskId,
    topology::Graph,
    view::Local,
};

/// How often topics are checked for changes. The records of a new partition are stragglers until it is known.
const LAYOUT_INTERVAL: Duration = Duration::from_secs(1);
/// How often repartition topics and unused state are cleaned.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
/// The state of a task that has moved away is kept this long, because the task may come back.
const UNUSED_STATE_KEPT: Duration = Duration::from_secs(600);
/// Each restore has its own connections and fetch buffer.
const RESTORES_MAX: usize = 4;
/// A storage that fails again this soon after it was cleared has no damage that clearing cures.
const REBUILD_INTERVAL_MIN: Duration = Duration::from_secs(3600);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(250);

pub(super) struct Instance {
    pub(super) kauri: Client,
    pub(super) graph: Arc<Graph>,
    pub(super) version: Version,
    pub(super) settings: Settings,
    pub(super) storage: Arc<dyn Storage>,
    pub(super) local: Arc<Local>,
    pub(super) restores: Semaphore,
    started: Instant,
    is_closing: watch::Sender<bool>,
    leases: Mutex<BTreeMap<TaskId, Arc<tokio::sync::Mutex<()>>>>,
    progress: Mutex<Progress>,
    late_log: Mutex<LateLog>,
}

/// What workers and restores report.
#[derive(Default)]
pub(super) struct Progress {
    /// Only the counters.
    pub(super) counters: Metrics,
    /// The workers that are members of the group.
    pub(super) workers: BTreeMap<usize, WorkerProgress>,
    /// An entry ends with the task's lease.
    pub(super) left_to_restore: BTreeMap<TaskId, u64>,
    /// Why a codec cannot check the restored entries yet. An entry ends with the task's lease.
    pub(super) retrying: BTreeMap<TaskId, String>,
    /// The committed offsets of repartition topics, before which records have yet to be deleted.
    pub(super) consumed: BTreeMap<(Str, i32), i64>,
}

pub(super) struct WorkerProgress {
    pub(super) restoring_tasks: u64,
    pub(super) lag: Option<u64>,
    pub(super) watermark: Option<Watermark>,
    pub(super) retrying: Option<String>,
}

/// The right to change the local state of one task.
pub(super) struct Lease {
    instance: Arc<Instance>,
    task: TaskId,
    _guard: OwnedMutexGuard<()>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.instance.local.running_mut().remove(&self.task);
        self.instance.progress().left_to_restore.remove(&self.task);
        self.instance.progress().retrying.remove(&self.task);
    }
}

impl Instance {
    pub(super) fn new(
        kauri: Client,
        graph: Arc<Graph>,
        version: Version,
        settings: Settings,
        storage: Arc<dyn Storage>,
    ) -> Arc<Self> {
        Arc::new(Self {
            late_log: Mutex::new(LateLog::new(&graph.app)),
            kauri,
            graph,
            version,
            settings,
            started: Instant::now(),
            local: Local::new(&storage),
            storage,
            restores: Semaphore::new(RESTORES_MAX),
            is_closing: watch::Sender::new(false),
            leases: Mutex::default(),
            progress: Mutex::default(),
        })
    }

    pub(super) fn close(&self) {
        self.is_closing.send_replace(true);
    }

    pub(super) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("the lock is never poisoned")
    }

    pub(super) fn late_log(&self) -> MutexGuard<'_, LateLog> {
        self.late_log.lock().expect("the lock is never poisoned")
    }

    pub(super) fn metrics(&self) -> Metrics {
        let tasks = self.local.running().len() as u64;
        let progress = self.progress();
        let lag: Option<u64> = progress.workers.values().map(|worker| worker.lag).sum();
        Metrics {
            tasks,
            restoring_tasks: progress.workers.values().map(|worker| worker.restoring_tasks).sum(),
            left_to_restore: progress.left_to_restore.values().sum(),
            lag: lag.filter(|_| progress.workers.len() == self.settings.workers),
            watermark: progress.workers.values().filter_map(|worker| worker.watermark.clone()).min(),
            retrying: progress
                .workers
                .values()
                .flat_map(|it| &it.retrying)
                .chain(progress.retrying.values())
                .next()
                .cloned(),
            ..progress.counters.clone()
        }
    }

    /// Milliseconds since the start.
    pub(super) fn steady_clock(&self) -> i64 {
        milliseconds(self.started.elapsed())
    }

    /// `None` if another worker of this process has the task.
    pub(super) fn try_lease(self: &Arc<Self>, task: TaskId) -> Option<Lease> {
        let guard = self.lock_of(task).try_lock_owned().ok()?;
        Some(Lease { instance: Arc::clone(self), task, _guard: guard })
    }

    /// Waits until no other worker of this process has the task.
    pub(super) async fn lease(self: &Arc<Self>, task: TaskId) -> Lease {
        let guard = self.lock_of(task).lock_owned().await;
        Lease { instance: Arc::clone(self), task, _guard: guard }
    }

    /// Runs the workers until the instance closes or fails. Starts them anew if topics change or the state is damaged.
    pub(super) async fn supervise(self: Arc<Self>, mut layout: Arc<Layout>) -> Result<()> {
        let mut rebuilt_at: Option<Instant> = None;
        loop {
            match self.run_workers(&layout).await {
                Err(Error::Storage(error)) if rebuilt_at.is_none_or(|at| at.elapsed() > REBUILD_INTERVAL_MIN) => {
                    tracing::warn!(error, "damaged local state is rebuilt");
                    self.storage.clear().map_err(|_| Error::Storage(error))?;
                    rebuilt_at = Some(Instant::now());
                }
                result => result?,
            }
            let mut is_closing = self.is_closing.subscribe();
            layout = tokio::select! {
                biased;
                _ = is_closing.wait_for(|is_closing| *is_closing) => return Ok(()),
                layout = retry(|| Layout::prepare(&self.kauri, &self.graph)) => Arc::new(layout?),
            };
            retry(|| self.version.check_again(&self.kauri, &self.graph)).await?;
        }
    }

    /// Stops all workers as soon as one ends, the topics change or the instance closes.
    async fn run_workers(self: &Arc<Self>, layout: &Arc<Layout>) -> Result<()> {
        let id = instance_id(&*self.storage)?;
        let stop = watch::Sender::new(false);
        let mut is_closing = self.is_closing.subscribe();
        let mut workers = JoinSet::new();
        for number in 0..self.settings.workers {
            workers.spawn(worker::run(Arc::clone(self), Arc::clone(layout), id.clone(), number, stop.subscribe()));
        }
        let mut result = tokio::select! {
            Some(ended) = workers.join_next() => joined(ended),
            () = self.until_changed(layout) => Ok(()),
            result = self.run_maintenance() => result,
            _ = is_closing.wait_for(|is_closing| *is_closing) => Ok(()),
        };
        stop.send_replace(true);
        while let Some(ended) = workers.join_next().await {
            result = result.and(joined(ended));
        }
        self.delete_consumed_records().await;
        result
    }

    async fn until_changed(&self, layout: &Layout) {
        loop {
            sleep(LAYOUT_INTERVAL).await;
            if layout.has_changed(&self.kauri.admin()).await {
                return;
            }
        }
    }

    /// Returns only an error.
    async fn run_maintenance(&self) -> Result<()> {
        let mut unused_since = BTreeMap::new();
        loop {
            sleep(MAINTENANCE_INTERVAL).await;
            match self.version.successor(&self.kauri, &self.graph).await {
                Ok(Some(Successor::Version(_))) => {
                    tracing::warn!("a newer version of the topology has taken over, so this instance gets no tasks");
                }
                Ok(Some(Successor::Deleted)) => {
                    tracing::warn!("the topology topic was deleted or emptied, so this instance starts no more tasks");
                }
                Ok(None) | Err(_) => {}
            }
            self.delete_consumed_records().await;
            self.delete_unused_state(&mut unused_since).await?;
        }
    }

    async fn delete_consumed_records(&self) {
        let consumed = std::mem::take(&mut self.progress().consumed);
        for ((topic, partition), offset) in consumed {
            let admin = self.kauri.admin().timeout(MAINTENANCE_INTERVAL);
            if let Err(error) = admin.delete_records(&topic, partition, offset).await {
                // The next commit in this partition causes another attempt.
                tracing::warn!(%topic, partition, %error, "the records of a repartition topic cannot be deleted");
                if error.is_retriable() {
                    return;
                }
            }
        }
    }

    async fn delete_unused_state(&self, unused_since: &mut BTreeMap<(String, i32), Instant>) -> Result<()> {
        let before = std::mem::take(unused_since);
        // Outside of the group no task is here, although none has moved.
        if self.progress().workers.len() < self.settings.workers {
            return Ok(());
        }
        for held in StorePartition::list(&*self.storage)? {
            let task = self.graph.store(&held.0).map(|it| TaskId { partition: held.1, subtopology: it.subtopology });
            let Ok(_guard) = task.map(|task| self.lock_of(task).try_lock_owned()).transpose() else { continue };
            let since = before.get(&held).copied().unwrap_or_else(Instant::now);
            if since.elapsed() < UNUSED_STATE_KEPT {
                unused_since.insert(held, since);
            } else {
                tracing::info!(store = held.0, partition = held.1, "unused local state is deleted");
                StorePartition::new(&self.storage, &held.0, held.1).delete().await?;
            }
        }
        Ok(())
    }

    fn lock_of(&self, task: TaskId) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.leases.lock().expect("the lock is never poisoned").entry(task).or_default())
    }
}

/// Repeats an operation for as long as the cluster is unavailable.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(mut attempt: impl FnMut() -> F) -> Result<T> {
    loop {
        match attempt().await {
            Err(error) if error.is_retriable() => tracing::warn!(%error, "the cluster is unavailable"),
            result => return result,
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// The result of a tokio task. Its panic continues in the caller.
pub(super) fn joined<T>(ended: Result<Result<T>, JoinError>) -> Result<T> {
    ended.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(kauri_client::Error::Closed.into()),
    })
}

/// Milliseconds since 1970.
#[expect(clippy::disallowed_methods, reason = "a worker is a service, for which the simulator replaces the clock")]
pub(super) fn wall_clock() -> i64 {
    milliseconds(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}
