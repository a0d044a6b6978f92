//! What a worker reads for the watermarks of its tasks: the commits of all tasks, the progress of the applications
//! before this one, the ends of its own partitions, and the last records of a backlog.
//!
//! Invariant: a finding stays true, so it may reach a task at any later time.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use kauri_client::{Start, Str, Subscription, admin::OffsetAt};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    instance::{Instance, RETRY_PAUSE, wall_clock},
    upstream::Follower,
};
use crate::{
    Result,
    record::Raw,
    task::{CaughtUp, OffsetMetadata, Survey, TaskId, Unread, Upstream, event_time, time_limit},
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
    pub(super) upstreams: BTreeSet<Upstream>,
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
    /// Those that have a reader.
    followed: BTreeSet<Upstream>,
    caught_up: watch::Sender<CaughtUp>,
}

impl Surveyor {
    pub(super) fn new(instance: &Arc<Instance>) -> Self {
        let wanted = watch::Sender::default();
        let (found, findings) = mpsc::channel(2);
        let caught_up = watch::Sender::default();
        let mut readers = JoinSet::new();
        if instance.graph.subtopologies.iter().any(|subtopology| subtopology.is_ordered) {
            readers.spawn(run_surveys(Arc::clone(instance), wanted.subscribe(), caught_up.subscribe(), found.clone()));
            readers.spawn(read_tails(Arc::clone(instance), wanted.subscribe(), found));
        }
        Self { wanted, findings, readers, followed: BTreeSet::new(), caught_up }
    }

    /// Waits until the readers have ended, because they keep the state directory locked.
    pub(super) async fn shutdown(&mut self) {
        self.readers.shutdown().await;
    }

    pub(super) fn want(&mut self, instance: &Arc<Instance>, wanted: Wanted) {
        for upstream in &wanted.upstreams {
            if self.followed.insert(upstream.clone()) {
                self.readers.spawn(follow(
                    Arc::clone(instance),
                    upstream.clone(),
                    self.wanted.subscribe(),
                    self.caught_up.clone(),
                ));
            }
        }
        self.wanted.send_replace(wanted);
    }

    /// `None` if no task waits for watermarks. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Result<Finding>> {
        self.findings.recv().await
    }
}

async fn follow(
    instance: Arc<Instance>,
    upstream: Upstream,
    mut wanted: watch::Receiver<Wanted>,
    caught_up: watch::Sender<CaughtUp>,
) {
    let mut follower = Follower::new(&instance, upstream.clone());
    while wanted.wait_for(|it| it.upstreams.contains(&upstream)).await.is_ok() {
        let instant = follower.catch_up().await;
        caught_up.send_modify(|all| {
            all.insert(upstream.clone(), instant);
        });
    }
}

async fn run_surveys(
    instance: Arc<Instance>,
    mut wanted: watch::Receiver<Wanted>,
    caught_up: watch::Receiver<CaughtUp>,
    found: mpsc::Sender<Result<Finding>>,
) {
    let mut last = Arc::new(Survey::default());
    let mut changed_at = Instant::now();
    while let Ok(partitions) = wanted.wait_for(|it| !it.partitions.is_empty()).await.map(|it| it.partitions.clone()) {
        let finding = match survey(&instance, &partitions, &caught_up).await {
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

async fn survey(
    instance: &Instance,
    partitions: &[(Str, i32)],
    caught_up: &watch::Receiver<CaughtUp>,
) -> Result<Survey> {
    let admin = instance.kauri.admin().timeout(TIMEOUT);
    let commits = admin.group_commits(&instance.graph.app).await?;
    OffsetMetadata::check(commits.values())?;
    // Before the ends, which must include what those applications have written.
    let caught_up = caught_up.borrow().clone();
    let began = instance.steady_clock();
    let wanted = Vec::from_iter(partitions.iter().map(|(topic, at)| (topic.as_str(), *at, OffsetAt::Latest)));
    // The subscription reports a partition that fails for good.
    let ends = admin.list_offsets(wanted).await?.into_iter().filter_map(|(key, end)| Some((key, end.ok()??.offset)));
    Ok(Survey::new(&instance.graph, &commits, caught_up, began, ends.collect()))
}

/// Without the end of a backlog, a quiet partition beside it would let only one queue pass in each second.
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
    searched: BTreeMap<(Str, i32), Searched>,
}

/// The records before `end` have no later time than `newest`.
#[derive(Clone, Copy)]
struct Searched {
    end: i64,
    newest: i64,
}

impl Tails {
    /// The largest time among the last records. It goes back until that exceeds what the task has seen.
    async fn newest(&mut self, instance: &Instance, id: TaskId, unread: &Unread) -> Result<i64> {
        let Unread { topic, from, seen } = unread;
        let partition = id.partition;
        let inputs = &instance.graph.subtopologies[id.subtopology].inputs;
        let input = inputs.iter().find(|input| input.topic == *topic).expect("a task names its own inputs");
        let records = match self.readers.entry(topic.clone()) {
            Entry::Occupied(records) => records.into_mut(),
            Entry::Vacant(free) => {
                let subscribe =
                    instance.kauri.subscribe(topic).existing_topics_only().start(Start::Latest).consumer_config(
                        |config| {
                            config.wait_max = PAUSE_MIN;
                            config.prefetch_bytes = 1 << 20;
                            config.read_committed = true;
                        },
                    );
                let records = free.insert(subscribe.await?);
                records.assignment().iter().try_for_each(|(topic, partition)| records.pause(topic, *partition))?;
                records
            }
        };
        let searched = self.searched.get(&(topic.clone(), partition)).copied();
        let mut newest = searched.map_or(-1, |it| it.newest);
        let from = searched.map_or(0, |it| it.end).max(*from);
        let last = records.end_offset(topic, partition).await?;
        let mut end = last;
        let mut length = TAIL_OFFSETS;
        while end > from && newest <= *seen {
            let start = (end - length).max(from);
            records.seek(topic, partition, Start::Offset(start))?;
            records.resume(topic, partition)?;
            while let Some(record) = records.next_until(&[(topic, partition, end)]).await? {
                let time = event_time(input, &Raw::of(record))?.unwrap_or(-1);
                newest = newest.max(time.min(time_limit(Some(wall_clock()))));
            }
            records.pause(topic, partition)?;
            end = start;
            length = length.saturating_mul(16);
        }
        if end <= from {
            self.searched.insert((topic.clone(), partition), Searched { end: last, newest });
        }
        Ok(newest)
    }
}
