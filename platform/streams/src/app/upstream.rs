//! Follows another application whose output this one reads, to tell its backlog from silence.
//!
//! Its topology topic names the [stages](Stage) on the way to that output, and its group's offsets show how far each has
//! come. Invariant: an instant is reported only when all stages, one after the other, have processed what they had then;
//! or when nothing can be waited for, because the application is gone, is hidden from this one, or waits for this one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kauri_client::{Client, ErrorKind, Str, admin::OffsetAt};
use tokio::time::{Instant, sleep};

use super::{
    history::History,
    instance::{Instance, RETRY_PAUSE},
    layout::has_records,
    upgrade::{group_commits, has_members},
};
use crate::{
    Error, Result, report,
    task::{Commits, Ends, OffsetMetadata, Upstream},
    topology::{Stage, topology_topic},
};

/// How often the other application's offsets are fetched. It commits every 100 ms by default.
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// How often its stages are looked up again. It may be upgraded, be reset, or begin to wait for this one.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);
/// A stopped application is reported after this long, which a restart does not take, and then at this interval.
const STOPPED_INTERVAL: Duration = Duration::from_secs(30);

/// A stage of the followed application, or of one that it waits for in turn.
#[derive(Clone, PartialEq)]
struct Leg {
    app: Str,
    stage: Stage,
}

#[derive(PartialEq)]
enum Outcome {
    Passed,
    OtherPlan,
}

pub(super) struct Follower {
    instance: Arc<Instance>,
    upstream: Upstream,
    /// In the order in which records pass them.
    plan: Vec<Leg>,
    planned_at: Option<Instant>,
    /// By application.
    histories: BTreeMap<Str, History>,
    has_warned: bool,
}

impl Follower {
    pub(super) fn new(instance: &Arc<Instance>, upstream: Upstream) -> Self {
        let instance = Arc::clone(instance);
        Self { instance, upstream, plan: Vec::new(), planned_at: None, histories: BTreeMap::new(), has_warned: false }
    }

    /// Waits until the application has caught up with some instant of the steady clock from now on, and returns that.
    pub(super) async fn catch_up(&mut self) -> i64 {
        loop {
            sleep(POLL_PAUSE).await;
            let began = self.instance.steady_clock();
            match self.pass_all().await {
                Ok(Outcome::Passed) => return began,
                Ok(Outcome::OtherPlan) => {}
                Err(error) if error.is_retriable() => {
                    tracing::warn!(writer = %self.upstream.app, %error, "the progress of a writer cannot be read");
                    sleep(RETRY_PAUSE).await;
                }
                Err(error) => {
                    self.give_up(&error);
                    return began;
                }
            }
        }
    }

    async fn pass_all(&mut self) -> Result<Outcome> {
        self.update_plan().await?;
        let plan = self.plan.clone();
        for leg in &plan {
            if self.pass(leg, &plan).await? == Outcome::OtherPlan {
                return Ok(Outcome::OtherPlan);
            }
        }
        Ok(Outcome::Passed)
    }

    /// Waits until a stage has processed the input that it has now, and has fired the timers that this makes due.
    async fn pass(&mut self, Leg { app, stage }: &Leg, plan: &[Leg]) -> Result<Outcome> {
        let kauri = self.instance.kauri.clone();
        let mut ends = high_watermarks(&kauri, &stage.inputs).await?;
        let mut time = None;
        let mut checked_at = Instant::now();
        let mut reported_at = Instant::now();
        while self.plan == plan {
            let commits = group_commits(&kauri, app).await?;
            let unprocessed = stage.unprocessed(&commits, &ends).cloned();
            if unprocessed.is_none() {
                // It is noted once, because a busy application always has a later one.
                time = time.or_else(|| stage.time(&commits));
                if time.is_none_or(|time| !stage.has_timer_due(&commits, time)) {
                    return Ok(Outcome::Passed);
                }
            }
            if checked_at.elapsed() >= PLAN_INTERVAL {
                checked_at = Instant::now();
                if has_members(&kauri, app).await? {
                    reported_at = Instant::now();
                } else if reported_at.elapsed() >= STOPPED_INTERVAL {
                    reported_at = Instant::now();
                    self.report_stopped(app, unprocessed.as_ref());
                } else {
                    forget_markers(&kauri, stage, &commits, &mut ends).await;
                }
                // An input that was created again may never reach its old ends.
                let present = high_watermarks(&kauri, &stage.inputs).await?;
                for (partition, end) in &mut ends {
                    *end = present.get(partition).copied().unwrap_or(0).min(*end);
                }
            }
            sleep(POLL_PAUSE).await;
            self.update_plan().await?;
        }
        Ok(Outcome::OtherPlan)
    }

    async fn update_plan(&mut self) -> Result<()> {
        if self.planned_at.is_some_and(|at| at.elapsed() < PLAN_INTERVAL) {
            return Ok(());
        }
        let mut plan = Vec::new();
        self.add_legs(self.upstream.clone(), &mut BTreeSet::new(), &mut plan).await?;
        let is_reader =
            |leg: &Leg| leg.app == self.instance.graph.app.as_str() && leg.stage.inputs.contains(&*self.upstream.topic);
        if plan.iter().any(is_reader) {
            // In a cycle of applications, each would wait for the other for ever.
            plan.clear();
        }
        self.plan = plan;
        self.planned_at = Some(Instant::now());
        Ok(())
    }

    /// Adds the stages before an output, each after those of the applications that it waits for.
    async fn add_legs(
        &mut self,
        output: Upstream,
        visited: &mut BTreeSet<Upstream>,
        plan: &mut Vec<Leg>,
    ) -> Result<()> {
        if !visited.insert(output.clone()) {
            return Ok(());
        }
        let kauri = &self.instance.kauri;
        let commits = group_commits(kauri, &output.app).await?;
        // A first transaction's records may be visible before its offsets, so this also waits for pending offsets.
        if commits.is_empty() && kauri.admin().stable_group_offsets(&output.app).await?.is_empty() {
            return Ok(());
        }
        let history = self.histories.entry(output.app.clone()).or_default();
        history.update(kauri, &topology_topic(&output.app)).await?;
        for stage in history.newest.outputs.get(&*output.topic).cloned().unwrap_or_default() {
            for earlier in awaited_by(&stage, &commits) {
                Box::pin(self.add_legs(earlier, visited, plan)).await?;
            }
            plan.push(Leg { app: output.app.clone(), stage });
        }
        Ok(())
    }

    /// Stops waiting for the application until the next plan. Its output counts as quiet after a second of silence.
    fn give_up(&mut self, error: &Error) {
        self.plan.clear();
        self.planned_at = Some(Instant::now());
        if std::mem::replace(&mut self.has_warned, true) {
            return;
        }
        let Upstream { app, topic } = &self.upstream;
        let mut details = format!("{app} writes topic {topic}, but its progress cannot be read: {error}");
        if matches!(error, Error::Client(error) if error.kind() == ErrorKind::AccessDenied) {
            details += &format!(
                ". That needs Describe on its group, its inputs and its repartition topics, and Read on {}; the same \
                 for each application that it waits for",
                topology_topic(app)
            );
        }
        report::warn(&self.instance.graph.app, "the backlog of another application may arrive too late", &details);
    }

    fn report_stopped(&self, app: &str, unprocessed: Option<&(Str, i32)>) {
        let work = match unprocessed {
            Some((topic, partition)) => format!("has not read partition {partition} of topic {topic} to its end"),
            None => "has results that are due".to_owned(),
        };
        let details = format!(
            "topic {} depends on {app}, which {work}. Start it, or if it is retired for good, run `kauri group delete {app}`",
            self.upstream.topic
        );
        report::warn(&self.instance.graph.app, "time waits for an application that does not run", &details);
    }
}

/// Removes the ends before which a stopped application has left only transaction markers and aborted records.
async fn forget_markers(kauri: &Client, stage: &Stage, commits: &Commits, ends: &mut Ends) {
    while let Some(key) = stage.unprocessed(commits, ends).cloned() {
        let (topic, partition) = &key;
        let committed = commits.get(&key).map_or(0, |it| it.offset);
        let from = |other| if other == *partition { committed } else { i64::MAX };
        // Without the right to read the topic, it may have records.
        if has_records(kauri, topic, from).await != Ok(false) {
            return;
        }
        ends.remove(&key);
    }
}

/// The applications whose lanes a stage's tasks have.
fn awaited_by(stage: &Stage, commits: &Commits) -> BTreeSet<Upstream> {
    let mut awaited = BTreeSet::new();
    for ((topic, _), committed) in commits.iter().filter(|((topic, _), _)| stage.inputs.contains(topic.as_str())) {
        let writers = OffsetMetadata::of(Some(committed)).writers();
        awaited.extend(writers.into_iter().map(|app| Upstream { app, topic: topic.clone() }));
    }
    awaited
}

async fn high_watermarks(kauri: &Client, topics: &BTreeSet<String>) -> Result<Ends> {
    let admin = kauri.admin();
    let described = admin.wait_for_topics(&topics.iter().map(|topic| topic.as_str().into()).collect(), false).await?;
    let mut wanted = Vec::new();
    for (name, topic) in &described {
        let partitions = topic.as_ref().map_err(Clone::clone)?.partitions.keys();
        wanted.extend(partitions.map(|partition| (name.as_str(), *partition, OffsetAt::Latest)));
    }
    let mut ends = Ends::new();
    for (partition, end) in admin.list_offsets(wanted).await? {
        ends.insert(partition, end.map_err(kauri_client::Error::from)?.map_or(0, |end| end.offset));
    }
    Ok(ends)
}
