//! One task on this worker: its restarts, its status and its counters.
//!
//! Invariant: a task ends only when it is told to. Errors and panics restart it, and no secret is in what it reports.

use std::{
    collections::BTreeSet,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    Worker,
    holds::Holds,
    plan::{Generation, TaskId},
    suspicions,
};
use crate::{Config, Error, Health, Result, Settings};

/// A task without work counts as recovered when it has been open for this long.
const RECOVERED_AFTER: Duration = Duration::from_secs(10);
/// A fatal failure after this long gets the shortest pause again.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// A source reports its health every second, unless it is stuck.
const HEALTH_AGE_MAX: Duration = Duration::from_secs(10);
/// Messages can quote responses of other systems, and go into records.
const MESSAGE_BYTES_MAX: usize = 4096;
/// How many failures and warnings a status lists.
const SENTENCES_MAX: usize = 20;

/// The state of a task, as in Java's REST API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum State {
    /// No worker has started it yet.
    Unassigned,
    /// It works, or retries after a failure that may pass.
    Running,
    /// It is assigned to a worker, and moves no records until its connector is resumed.
    Paused,
    /// It needs an operator. It is restarted meanwhile, or its other tables, files or partitions go on.
    Failed,
}

/// A record of the status topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// What the task does, which may lag behind its connector's [`Target`](crate::Target).
    pub state: State,
    /// The worker that the task is placed on.
    pub worker: Option<String>,
    /// The failure that it has not yet recovered from.
    pub trace: Option<String>,
    /// See [`Health::warnings`].
    pub warnings: Vec<String>,
    /// See [`Health::notes`].
    #[serde(default)]
    pub notes: Vec<String>,
    /// See [`Health::progress`].
    pub progress: Option<String>,
    /// For the first task of a sink that keeps a copy: which of its tables were compared with their sources.
    pub verification: Option<String>,
    /// The topics that it has written or read since it was started.
    pub topics: BTreeSet<String>,
    #[serde(default)]
    pub(super) suspicions: suspicions::Ids,
    pub(super) generation: Generation,
}

/// What a task has done on this worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) records: u64,
    pub(crate) dead_letters: u64,
    pub(crate) errors: u64,
    pub(crate) lag: u64,
    pub(crate) lag_ms: u64,
}

#[derive(Debug, Default)]
struct Report {
    has_started: bool,
    failure: Option<Error>,
    /// Retriable failures since the last progress.
    retries: u32,
    /// Fatal failures in a row. Progress does not end the row: a snapshot that fails near its
    /// end would otherwise repeat its records without a pause.
    restarts: u32,
    restarted_at: Option<Instant>,
    /// Set if the connector was opened after the last failure.
    opened_at: Option<Instant>,
    health: Health,
    health_at: Option<Instant>,
    verification: Option<String>,
    /// The warnings of the comparisons.
    differences: Vec<String>,
    /// Notes about the settings that have no effect.
    unused_settings: Vec<String>,
    topics: BTreeSet<String>,
    counters: Counters,
}

#[derive(Debug)]
pub(crate) struct Task {
    pub(super) worker: Worker,
    pub(super) id: TaskId,
    pub(super) generation: Generation,
    /// `None` while the connector is paused.
    config: Option<Config>,
    is_stopping: watch::Sender<bool>,
    report: Mutex<Report>,
    pub(super) holds: Holds,
}

impl Task {
    pub(super) fn new(worker: &Worker, id: TaskId, generation: Generation, config: Option<Config>) -> Arc<Self> {
        Arc::new(Self {
            worker: worker.clone(),
            id,
            generation,
            config,
            is_stopping: watch::Sender::new(false),
            report: Mutex::default(),
            holds: Holds::default(),
        })
    }

    /// Runs the connector until [`Task::stop`]. References are resolved at each start, so a new password takes effect.
    pub(super) async fn run(&self) {
        let Some(config) = &self.config else { return self.stopping().await };
        for warning in self.worker.setup().warnings(config) {
            tracing::warn!(task = %self.id, "{warning}");
            self.report().unused_settings.push(warning);
        }
        #[cfg(any(feature = "postgres", feature = "mysql"))]
        let comparison = super::comparison::run(self, config);
        #[cfg(not(any(feature = "postgres", feature = "mysql")))]
        let comparison = std::future::pending::<std::convert::Infallible>();
        tokio::select! {
            biased;
            () = self.run_with_restarts(config) => {}
            never = comparison => match never {},
        }
    }

    async fn run_with_restarts(&self, config: &Config) {
        loop {
            let result = match self.worker.setup().resolve(config) {
                Ok(mut checked) => {
                    let settings = checked.settings.clone();
                    guarded(&settings, (checked.plugin.run)(self, &mut checked)).await
                }
                Err(error) => Err(error),
            };
            let Err(error) = result else { return };
            tokio::select! {
                () = sleep(self.fail(error)) => {}
                () = self.stopping() => return,
            }
        }
    }

    /// The settings with the values that their references have now.
    pub(super) fn fresh_settings(&self) -> Result<Settings> {
        Ok(self.worker.setup().resolve(self.config.as_ref().expect("a running task has a configuration"))?.settings)
    }

    pub(super) fn stop(&self) {
        self.is_stopping.send_replace(true);
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    /// Waits until the task is told to stop. Cancel safe.
    pub(super) async fn stopping(&self) {
        self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await.ok();
    }

    /// Reports a failure whose message is redacted, and returns the pause before the next attempt.
    pub(super) fn fail(&self, error: Error) -> Duration {
        let mut report = self.report();
        let doubled = |count: u32, first: u64, max: u64| Duration::from_millis((first << (count - 1).min(10)).min(max));
        let pause = match &error {
            Error::Retriable { after, .. } => {
                report.retries = report.retries.saturating_add(1);
                doubled(report.retries, 100, 5000).max(*after)
            }
            Error::Fatal { .. } => {
                let is_recent = report.restarted_at.is_some_and(|at| at.elapsed() < FORGET_AFTER);
                report.restarts = if is_recent { report.restarts + 1 } else { 1 };
                report.restarted_at = Some(Instant::now());
                doubled(report.restarts, 1000, 60_000)
            }
        };
        if error.is_retriable() {
            tracing::warn!(task = %self.id, %error, ?pause, "a task will retry");
        } else {
            tracing::error!(task = %self.id, %error, ?pause, "a task has failed, and will restart");
        }
        report.has_started = true;
        report.failure = Some(error);
        report.opened_at = None;
        report.counters.errors += 1;
        self.worker.report_soon();
        pause
    }

    /// The connector is open.
    pub(super) fn opened(&self) {
        let mut report = self.report();
        report.has_started = true;
        report.opened_at = Some(Instant::now());
        self.worker.report_soon();
    }

    /// The task has committed something, so its failures are over.
    pub(super) fn committed(&self, records: usize) {
        let mut report = self.report();
        report.failure = None;
        report.retries = 0;
        report.counters.records += records as u64;
    }

    /// Replaces what is known of the parts of the task, and logs what is new.
    pub(super) fn set_health(&self, settings: &Settings, mut health: Health) {
        for suspicion in &health.suspicions {
            let sentences = if suspicion.is_confirmed { &mut health.warnings } else { &mut health.notes };
            sentences.push(suspicions::sentence(suspicion));
        }
        for sentences in [&mut health.failures, &mut health.warnings, &mut health.notes] {
            let more = sentences.len().saturating_sub(SENTENCES_MAX);
            *sentences = sentences.iter().take(SENTENCES_MAX).map(|it| printable(settings, it)).collect();
            sentences.extend((more > 0).then(|| format!("and {more} more")));
        }
        let mut report = self.report();
        report.counters.lag_ms = health.lag.unwrap_or_default().as_millis() as u64;
        report.health_at = Some(Instant::now());
        let old = std::mem::replace(&mut report.health, health);
        for failure in report.health.failures.iter().filter(|it| !old.failures.contains(it)) {
            tracing::error!(task = %self.id, "{failure}");
        }
        for warning in report.health.warnings.iter().filter(|it| !old.warnings.contains(it)) {
            tracing::warn!(task = %self.id, "{warning}");
        }
        for note in report.health.notes.iter().filter(|it| !old.notes.contains(it)) {
            tracing::info!(task = %self.id, "{note}");
        }
        if old.failures != report.health.failures {
            self.worker.report_soon();
        }
    }

    #[cfg(any(feature = "postgres", feature = "mysql"))]
    pub(super) fn set_verification(&self, summary: String) {
        self.report().verification = Some(summary);
    }

    /// Replaces the warnings of the comparisons.
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    pub(super) fn set_differences(&self, warnings: Vec<String>) {
        let mut report = self.report();
        for warning in warnings.iter().filter(|it| !report.differences.contains(it)) {
            tracing::warn!(task = %self.id, "{warning}");
        }
        report.differences = warnings;
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut Counters)) {
        change(&mut self.report().counters);
    }

    pub(super) fn uses_topic(&self, topic: &str) {
        self.report().topics.insert(topic.to_owned());
    }

    pub(crate) fn counters(&self) -> Counters {
        self.report().counters
    }

    /// [`Health::lag`], unless a failure, a snapshot or a stuck task holds back more than it counts.
    pub(crate) fn source_lag(&self) -> Option<Duration> {
        let report = self.report();
        let is_recent = report.health_at.is_some_and(|at| at.elapsed() < HEALTH_AGE_MAX);
        let Health { lag, failures, progress, .. } = &report.health;
        lag.filter(|_| is_recent && report.failure.is_none() && failures.is_empty() && progress.is_none())
    }

    pub(crate) fn status(&self) -> Status {
        let report = self.report();
        let state = match &report.failure {
            _ if self.config.is_none() => State::Paused,
            _ if !report.has_started => State::Unassigned,
            Some(Error::Fatal { .. }) => State::Failed,
            _ if !report.health.failures.is_empty() => State::Failed,
            Some(Error::Retriable { .. }) | None => State::Running,
        };
        let Health { failures, mut warnings, mut notes, progress, .. } = report.health.clone();
        warnings.extend(report.differences.iter().cloned());
        notes.extend(report.unused_settings.iter().cloned());
        let mut suspicions = suspicions::Ids::new();
        for suspicion in &report.health.suspicions {
            suspicions.entry(suspicion.topic.clone()).or_default().insert(suspicion.id);
        }
        let failures = Vec::from_iter(report.failure.iter().map(Error::to_string).chain(failures));
        let worker = Some(self.worker.name().to_owned());
        let trace = (!failures.is_empty()).then(|| failures.join("\n"));
        Status {
            state,
            worker,
            trace,
            warnings,
            notes,
            progress,
            suspicions,
            verification: report.verification.clone(),
            topics: report.topics.clone(),
            generation: self.generation,
        }
    }

    fn report(&self) -> MutexGuard<'_, Report> {
        let mut report = self.report.lock().expect("no thread panics while it holds the task's report lock");
        if report.opened_at.is_some_and(|opened_at| opened_at.elapsed() >= RECOVERED_AFTER) {
            report.failure = None;
        }
        report
    }
}

/// Runs a connector's code. A panic becomes an error, and an error loses its secrets.
pub(crate) async fn guarded<T>(settings: &Settings, work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(Error::fatal(format!("the connector panicked: {}", message.unwrap_or("without a message"))))
    });
    result.map_err(|error| printable_error(settings, error))
}

/// A message without secrets, and of bounded length.
pub(super) fn printable(settings: &Settings, message: &str) -> String {
    let mut message = settings.redact(message);
    let end = (0..=MESSAGE_BYTES_MAX).rev().find(|end| message.is_char_boundary(*end));
    message.truncate(end.unwrap_or_default());
    message
}

pub(super) fn printable_error(settings: &Settings, mut error: Error) -> Error {
    let (Error::Retriable { message, .. } | Error::Fatal { message, .. }) = &mut error;
    *message = printable(settings, message);
    error
}
