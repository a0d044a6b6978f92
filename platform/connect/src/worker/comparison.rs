//! The comparisons of a sink's copy with its sources, which the sink's first task runs in the background.
//!
//! One loop compares all tables slowly, and finds what no log has, such as a row that was changed by hand. Another
//! compares a table as soon as its source has a [suspicion](super::suspicions).
//!
//! Invariant: a difference stays a warning until its table is found equal, or is no longer copied. No value of a row
//! gets into a status.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::pending,
    time::Duration,
};

use bytes::Bytes;
use kauri_client::ErrorKind;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Status, Target, Task, cluster_error, group_of, guarded, histories,
    suspicions::{Ids, Outcome, ROW_PREFIX},
    table::row,
};
use crate::{
    BoxFuture, Config, Error, Result, Role, Settings, Verdict,
    connector::database::verify::{Background, Ends, Event, Pipeline, PositionTest, Report, Verification},
};

/// How many tables a warning or the summary names.
const NAMED_MAX: usize = 10;
/// How often the sources are asked for suspicions.
const SUSPICION_INTERVAL: Duration = Duration::from_secs(2);
/// A suspected table is compared with this many times `verify.load.percent`.
const SUSPICION_LOAD_FACTOR: u32 = 10;
/// How long a comparison waits for a backlog, beyond the sink's `linger.ms`. Then the table counts as not compared.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const CATCH_UP_POLL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

struct Comparisons<'a> {
    task: &'a Task,
    config: &'a Config,
    settings: Settings,
    outcome: watch::Sender<Outcome>,
}

/// What a pass over all tables says in the status.
#[derive(Default)]
struct Summary {
    equal: usize,
    skipped: BTreeSet<String>,
}

pub(super) async fn run(task: &Task, config: &Config) -> Infallible {
    let settings = loop {
        match task.worker.setup().resolve(config) {
            Ok(sink) if task.id.index != 0 || (sink.plugin.role)(&sink.settings) == Role::Archive => {
                return pending().await;
            }
            Ok(sink) if task.worker.0.offsets.catch_up().await.is_ok() => break sink.settings,
            _ => sleep(RETRY_INTERVAL).await,
        }
    };
    if settings.integer::<u32>("verify.load.percent") == 0 {
        task.set_verification("off, because verify.load.percent is 0".to_owned());
        return pending().await;
    }
    task.set_verification("not yet complete".to_owned());
    let key = format!("{ROW_PREFIX}{}", task.id.connector);
    let outcome = watch::Sender::new(task.worker.0.offsets.rows().get(&key).unwrap_or_default());
    let comparisons = Comparisons { task, config, settings, outcome };
    tokio::select! {
        biased;
        never = comparisons.publish(key) => never,
        never = comparisons.follow_suspicions() => never,
        never = comparisons.repeat_passes() => never,
    }
}

impl Comparisons<'_> {
    /// Keeps the task's warnings and the sink's row equal to the outcome.
    async fn publish(&self, key: String) -> Infallible {
        let offsets = &self.task.worker.0.offsets;
        let mut changes = self.outcome.subscribe();
        loop {
            let outcome = changes.borrow_and_update().clone();
            let warnings = outcome.different.iter().filter(|(_, tables)| !tables.is_empty()).map(|(source, tables)| {
                format!(
                    "the copy of {} differs from the source {source}. `kauri-connect verify` names the rows. To mend \
                     them, set the source's snapshot.request to a new value. If the copy has rows that are gone, add \
                     snapshot.request.truncate=true. If the difference is intended, set verify.load.percent=0",
                    listed(tables)
                )
            });
            self.task.set_differences(warnings.collect());
            let is_stored = offsets.rows().get::<Outcome>(&key).unwrap_or_default() == outcome;
            if is_stored || offsets.write(vec![row(key.clone(), &outcome)]).await.is_ok() {
                changes.changed().await.expect("the sender outlives this loop");
            } else {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Compares a table once for each new suspicion. If that gives no verdict, the passes try again.
    async fn follow_suspicions(&self) -> Infallible {
        let mut tried = BTreeMap::<String, Ids>::new();
        loop {
            sleep(SUSPICION_INTERVAL).await;
            for source in self.sources() {
                let Ok(status) = self.status_of(&source) else { continue };
                let earlier = tried.insert(source.clone(), status.suspicions.clone()).unwrap_or_default();
                let new = status
                    .suspicions
                    .iter()
                    .filter(|(topic, ids)| earlier.get(*topic).is_none_or(|it| !ids.is_subset(it)));
                let origins = BTreeSet::from_iter(new.map(|(topic, _)| topic.clone()));
                if !origins.is_empty() {
                    self.compare(&source, Some(&origins)).await.ok();
                }
            }
        }
    }

    async fn repeat_passes(&self) -> Infallible {
        loop {
            sleep(self.wait()).await;
            let mut summary = Summary::default();
            let writers = histories::writers(&self.task.worker, &self.settings);
            for topic in self.task.worker.statuses(self.settings.name()).into_iter().flat_map(|it| it.topics) {
                if !writers.contains_key(&topic) {
                    summary.skipped.insert(format!("{topic} (no source of these workers writes it)"));
                }
            }
            let sources = self.sources();
            for source in &sources {
                match self.compare(source, None).await {
                    Ok(reports) => {
                        self.forget_other_tables(source, &reports);
                        reports.iter().for_each(|report| summary.add(report));
                    }
                    Err(why) => _ = summary.skipped.insert(format!("the source {source} ({why})")),
                }
            }
            self.outcome.send_modify(|outcome| {
                outcome.different.retain(|source, _| sources.contains(source));
                outcome.verdicts.retain(|source, _| sources.contains(source));
            });
            self.task.set_verification(summary.text());
        }
    }

    /// Compares all tables of a source, or those with these topics before transforms. Each result is published at once.
    async fn compare(&self, name: &str, origins: Option<&BTreeSet<String>>) -> Result<Vec<Report>> {
        let worker = &self.task.worker;
        let suspicions = self.status_of(name)?.suspicions;
        let source = worker.connector(name).ok_or_else(|| Error::fatal("it was deleted"))?;
        let source = worker.setup().resolve(&source.config)?;
        let sink = worker.setup().resolve(self.config)?;
        let source_settings = source.settings.clone();
        let sink_settings = sink.settings.clone();
        let mut reports = Vec::new();
        let mut tell = |event| {
            if let Event::Done(mut report) = event {
                self.take(name, &suspicions, &report);
                report.differences.truncate(1);
                reports.push(report);
            }
        };
        let factor = if origins.is_some() { SUSPICION_LOAD_FACTOR } else { 1 };
        let load_percent = (self.settings.integer::<u32>("verify.load.percent") * factor).min(100);
        let pipeline = &Connectors { sink: self, source: name };
        let background = Some(Background { load_percent, origins, pipeline });
        let verification = Verification { source, sink, tables: &[], wait: self.wait(), background, tell: &mut tell };
        guarded(&source_settings, guarded(&sink_settings, Box::pin(verification.run()))).await?;
        Ok(reports)
    }

    /// Adds the result of one table to the outcome. The source had these `suspicions` before it was compared.
    fn take(&self, source: &str, suspicions: &Ids, report: &Report) {
        let verdict = match report.error {
            _ if report.differs_only_in_values => Verdict::DifferentValues,
            _ if !report.differences.is_empty() => Verdict::Different,
            Some(_) => return,
            // A busy row does not count against that, because each of its changes replaces it whole.
            None => Verdict::Equal,
        };
        self.outcome.send_modify(|outcome| {
            let different = outcome.different.entry(source.to_owned()).or_default();
            match verdict {
                Verdict::Different | Verdict::DifferentValues => different.insert(report.table.clone()),
                Verdict::Equal => different.remove(&report.table),
            };
            // A copy that may keep deleted rows cannot show that the topic has all deletes.
            let is_conclusive = verdict != Verdict::Equal || !report.may_have_more;
            if let Some(ids) = suspicions.get(&report.origin).filter(|_| is_conclusive) {
                let verdicts = outcome.verdicts.entry(source.to_owned()).or_default();
                verdicts.insert(report.origin.clone(), ids.iter().map(|id| (*id, verdict)).collect());
            }
        });
    }

    /// Removes the tables that a whole pass has not met.
    fn forget_other_tables(&self, source: &str, reports: &[Report]) {
        self.outcome.send_modify(|outcome| {
            if let Some(tables) = outcome.different.get_mut(source) {
                tables.retain(|table| reports.iter().any(|it| it.table == *table));
            }
            if let Some(verdicts) = outcome.verdicts.get_mut(source) {
                verdicts.retain(|origin, _| reports.iter().any(|it| it.origin == *origin));
            }
        });
    }

    fn sources(&self) -> BTreeSet<String> {
        histories::writers(&self.task.worker, &self.settings).into_values().flatten().collect()
    }

    /// Fails if the source's tables cannot be compared now.
    fn status_of(&self, source: &str) -> Result<Status> {
        let worker = &self.task.worker;
        let is_running = worker.connector(source).is_some_and(|it| it.target == Target::Running);
        match worker.statuses(source).pop().filter(|_| is_running) {
            None => Err(Error::fatal("it does not run")),
            Some(status) if status.progress.is_some() => Err(Error::fatal("it takes a snapshot")),
            Some(status) => Ok(status),
        }
    }

    fn wait(&self) -> Duration {
        Duration::from_millis(self.settings.integer("verify.wait.ms"))
    }
}

/// The two connectors between a table and its copy.
struct Connectors<'a> {
    sink: &'a Comparisons<'a>,
    source: &'a str,
}

impl Connectors<'_> {
    async fn wait_for_both(&self, topic: &str, has_read: &PositionTest) -> Result<Ends> {
        let worker = &self.sink.task.worker;
        while !self.position().map_or(Ok(false), |position| has_read(&position))? {
            sleep(CATCH_UP_POLL).await;
        }
        let admin = worker.client().admin();
        let ends: Ends = match admin.offsets(topic).await {
            // A table gets its topic with its first record.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Ends::new()),
            offsets => offsets.map_err(cluster_error)?.into_iter().map(|(index, it)| (index, it.end)).collect(),
        };
        loop {
            let committed = admin.group_offsets(&group_of(self.sink.settings.name())).await.map_err(cluster_error)?;
            if ends.iter().all(|(index, end)| committed.get(&(topic.into(), *index)).unwrap_or(&0) >= end) {
                return Ok(ends);
            }
            sleep(CATCH_UP_POLL).await;
        }
    }
}

impl Pipeline for Connectors<'_> {
    fn catch_up<'a>(&'a self, topic: &'a str, has_read: &'a PositionTest) -> BoxFuture<'a, Ends> {
        Box::pin(async move {
            let limit = CATCH_UP_TIMEOUT + 2 * Duration::from_millis(self.sink.settings.integer("linger.ms"));
            timeout(limit, self.wait_for_both(topic, has_read))
                .await
                .map_err(|_| Error::retriable("its copy is behind"))?
        })
    }

    fn position(&self) -> Option<Bytes> {
        self.sink.task.worker.0.offsets.rows().bytes(self.source).cloned()
    }

    fn is_shared(&self, topic: &str) -> bool {
        histories::writers(&self.sink.task.worker, &self.sink.settings).get(topic).is_some_and(|it| it.len() > 1)
    }
}

impl Summary {
    fn add(&mut self, Report { table, differences, error, changing, may_have_more, .. }: &Report) {
        if !differences.is_empty() {
            return;
        }
        if let Some(why) = error {
            // What follows a colon may be the server's message, with a value in it.
            let why = why.split_once(": ").map_or(why.clone(), |(what, _)| format!("{what}: run `verify`"));
            self.skipped.insert(format!("{table} ({why:.200})"));
            return;
        }
        if *may_have_more {
            self.skipped.insert(format!("rows that only the copy of {table} has"));
        }
        if *changing > 0 {
            self.skipped.insert(format!("{changing} busy rows of {table}"));
        } else {
            self.equal += 1;
        }
    }

    fn text(&self) -> String {
        let equal = format!("{} tables were equal in the last pass", self.equal);
        if self.skipped.is_empty() { equal } else { format!("{equal}; not compared: {}", listed(&self.skipped)) }
    }
}

fn listed(items: &BTreeSet<String>) -> String {
    let more = (items.len() > NAMED_MAX).then(|| format!("{} more", items.len() - NAMED_MAX));
    Vec::from_iter(items.iter().take(NAMED_MAX).cloned().chain(more)).join(", ")
}
