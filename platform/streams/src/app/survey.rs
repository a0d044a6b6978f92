//! What a worker reads for the watermarks of its tasks: the commits of all tasks, the ends of its own partitions, and
//! the last records of a backlog.
//!
//! Invariant: a finding stays true, so it may reach a task at any later time.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use kauri_client::{Start, Str, Subscription, admin::OffsetAt};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep},
};

use super::instance::{Instance, RETRY_PAUSE, wall_clock};
use crate::{
    Error, Result,
    record::Raw,
    task::{Survey, TaskId, Unread, Words, event_time},
};

/// Surveys follow each other at a quarter of the commit interval, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// After this long without a change, surveys follow at the longest pause.
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// One partition without a leader delays the survey of the others this long.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How many offsets at the end of a backlog are read first. It grows while they have no later time.
const TAIL_OFFSETS: i64 = 64;

/// What the tasks of a worker need to know.
#[derive(Clone, Default)]
pub(super) struct Wanted {
    /// The inputs of the ordered tasks.
    pub(super) partitions: Vec<(Str, i32)>,
    pub(super) unread: Vec<(TaskId, Unread)>,
}

pub(super) enum Finding {
    Survey(Arc<Survey>),
    /// A source of the task has a record of this time.
    Time(TaskId, i64),
}

/// It reads in the background until it is dropped.
pub(super) struct Surveyor {
    wanted: watch::Sender<Wanted>,
    findings: mpsc::Receiver<Result<Finding>>,
    readers: JoinSet<()>,
}

impl Surveyor {
    pub(super) fn new(instance: &Arc<Instance>) -> Self {
        let (wanted, (found, findings)) = (watch::Sender::default(), mpsc::channel(2));
        let mut readers = JoinSet::new();
        if instance.graph.subtopologies.iter().any(|subtopology| subtopology.is_ordered) {
            readers.spawn(run_surveys(Arc::clone(instance), wanted.subscribe(), found.clone()));
            readers.spawn(read_tails(Arc::clone(instance), wanted.subscribe(), found));
        }
        Self { wanted, findings, readers }
    }

    /// Waits until the readers have ended, because they keep the state directory locked.
    pub(super) async fn shutdown(&mut self) {
        self.readers.shutdown().await;
    }

    pub(super) fn want(&self, wanted: Wanted) {
        self.wanted.send_replace(wanted);
    }

    /// `None` if no task waits for watermarks. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Result<Finding>> {
        self.findings.recv().await
    }
}

async fn run_surveys(
    instance: Arc<Instance>,
    mut wanted: watch::Receiver<Wanted>,
    found: mpsc::Sender<Result<Finding>>,
) {
    let (mut last, mut changed_at) = (Arc::new(Survey::default()), Instant::now());
    while let Ok(partitions) = wanted.wait_for(|it| !it.partitions.is_empty()).await.map(|it| it.partitions.clone()) {
        let finding = match survey(&instance, &partitions).await {
            Ok(survey) => {
                changed_at = if survey.has_marks_of(&last) { changed_at } else { Instant::now() };
                last = Arc::new(survey);
                Ok(Finding::Survey(Arc::clone(&last)))
            }
            Err(error) if error.is_retriable() => {
                tracing::warn!(%error, "the watermarks of other tasks cannot be read");
                sleep(RETRY_PAUSE).await;
                continue;
            }
            Err(error) => Err(error),
        };
        // It fails only if the worker is gone, which also ends this task.
        let _ = found.send(finding).await;
        let pause = (instance.settings.commit_interval / 4).clamp(PAUSE_MIN, PAUSE_MAX);
        sleep(if changed_at.elapsed() < IDLE_AFTER { pause } else { PAUSE_MAX }).await;
    }
}

async fn survey(instance: &Instance, partitions: &[(Str, i32)]) -> Result<Survey> {
    let admin = instance.kauri.admin().timeout(TIMEOUT);
    let commits = admin.group_commits(&instance.graph.app).await?;
    Words::check(commits.values())?;
    let began = instance.steady_clock();
    let wanted = Vec::from_iter(partitions.iter().map(|(topic, at)| (topic.as_str(), *at, OffsetAt::Latest)));
    // The subscription reports a partition that fails for good.
    let ends = admin.list_offsets(wanted).await?.into_iter().filter_map(|(key, end)| Some((key, end.ok()??.offset)));
    Ok(Survey::new(&instance.graph, began, &commits, ends.collect()))
}

/// Without the end of a backlog, a quiet partition beside it would let only one queue pass in each `patience`.
async fn read_tails(
    instance: Arc<Instance>,
    mut wanted: watch::Receiver<Wanted>,
    found: mpsc::Sender<Result<Finding>>,
) {
    let mut tails = Tails::default();
    while let Ok(unread) = wanted.wait_for(|it| !it.unread.is_empty()).await.map(|it| it.unread.clone()) {
        for (id, unread) in unread {
            match tails.newest(&instance, id, &unread).await {
                Ok(time) => drop(found.send(Ok(Finding::Time(id, time))).await),
                // The worker meets any lasting error too.
                Err(error) => {
                    tracing::info!(topic = %unread.topic, id.partition, %error, "the end of a backlog cannot be read");
                    tails.readers.remove(&unread.topic);
                }
            }
        }
        sleep(RETRY_PAUSE).await;
    }
}

#[derive(Default)]
struct Tails {
    /// All their partitions are paused between two searches.
    readers: BTreeMap<Str, Subscription>,
    /// The records before these offsets have no later time than was reported.
    searched: BTreeMap<(Str, i32), (i64, i64)>,
}

impl Tails {
    /// The largest time among the last records. It goes back until that exceeds what the task has seen.
    async fn newest(&mut self, instance: &Instance, id: TaskId, unread: &Unread) -> Result<i64> {
        let (Unread { topic, from, seen }, partition) = (unread, id.partition);
        let inputs = &instance.graph.subtopologies[id.subtopology].inputs;
        let input = inputs.iter().find(|input| input.topic == *topic).expect("a task names its own inputs");
        let records = match self.readers.entry(topic.clone()) {
            Entry::Occupied(records) => records.into_mut(),
            Entry::Vacant(free) => {
                let subscribe = instance.kauri.subscribe(topic).start(Start::Latest).consumer_config(|config| {
                    (config.wait_max, config.prefetch_bytes, config.read_committed) = (PAUSE_MIN, 1 << 20, true);
                });
                let records = free.insert(subscribe.await?);
                records.assignment().iter().try_for_each(|(topic, partition)| records.pause(topic, *partition))?;
                records
            }
        };
        let (searched, mut newest) = self.searched.get(&(topic.clone(), partition)).copied().unwrap_or((0, -1));
        let (from, last) = (searched.max(*from), records.end_offset(topic, partition).await?);
        let (mut end, mut length) = (last, TAIL_OFFSETS);
        while end > from && newest <= *seen {
            let start = (end - length).max(from);
            records.seek(topic, partition, Start::Offset(start))?;
            records.resume(topic, partition)?;
            while let Some(record) = records.next_until(&[(topic, partition, end)]).await? {
                match event_time(input, &Raw::of(record), Some(wall_clock())) {
                    Err(retry @ Error::Retry(_)) => return Err(retry),
                    time => newest = newest.max(time.ok().flatten().unwrap_or(-1)),
                }
            }
            records.pause(topic, partition)?;
            (end, length) = (start, length.saturating_mul(16));
        }
        if end <= from {
            self.searched.insert((topic.clone(), partition), (last, newest));
        }
        Ok(newest)
    }
}
