//! The comparison of a SQL sink's tables with those of its sources, which its first task repeats in the background.
//!
//! It finds what no log has, such as a row of the copy that was changed by hand. The result is the row
//! `comparisons/<sink>` of the offsets topic. Invariant: a difference stays a warning until its table is found equal,
//! or is no longer copied. No value of a row gets into a status.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::pending,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::sleep};

use super::{Target, Task, guarded, histories, table::row};
use crate::{
    Config, Error, Result, Settings,
    connector::database::verify::{Event, Verification, topic_filter},
};

/// How many tables a warning or the summary names.
const NAMED_MAX: usize = 10;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Outcome {
    /// The tables that differ, by their source.
    different: BTreeMap<String, BTreeSet<String>>,
    /// Describes the last complete pass of this task. Its configuration may differ from that of an earlier one.
    #[serde(skip)]
    summary: Option<String>,
}

pub(super) async fn run(task: &Task, config: &Config) -> Infallible {
    let settings = loop {
        match task.worker.setup().resolve(config) {
            Ok(sink) if sink.plugin.class.name != "sql-sink" || task.id.index != 0 => return pending().await,
            Ok(sink) if task.worker.0.offsets.catch_up().await.is_ok() => break sink.settings,
            _ => sleep(Duration::from_secs(5)).await,
        }
    };
    if settings.text("insert.mode") != "upsert" || settings.integer::<u32>("verify.load.percent") == 0 {
        task.set_verification("off: it needs insert.mode=upsert, and verify.load.percent above 0".into(), Vec::new());
        return pending().await;
    }
    let key = format!("comparisons/{}", task.id.connector);
    let wait = Duration::from_millis(settings.integer("verify.wait.ms"));
    let (outcome, mut changes) = watch::channel(task.worker.0.offsets.rows().get::<Outcome>(&key).unwrap_or_default());
    let compare = async {
        loop {
            sleep(wait).await;
            pass(task, (config, &settings), wait, &outcome).await;
        }
    };
    let publish = async {
        loop {
            let Outcome { different, summary } = changes.borrow().clone();
            let warnings = different.iter().filter(|(_, tables)| !tables.is_empty()).map(|(source, tables)| {
                format!(
                    "the copy of {} differs from the source {source}, or was more than {wait:?} behind. `kauri-connect \
                     verify` names the rows. To mend them, set the source's snapshot.request to a new value, with \
                     snapshot.request.truncate=true. If the difference is intended, set verify.load.percent=0",
                    listed(tables)
                )
            });
            task.set_verification(summary.unwrap_or_else(|| "not yet complete".into()), warnings.collect());
            changes.changed().await.expect("the sender outlives this loop");
            let record = row(key.clone(), &*changes.borrow());
            // The end of the next pass writes it again.
            task.worker.0.offsets.write(vec![record]).await.ok();
        }
    };
    tokio::select! { never = compare => never, never = publish => never }
}

fn listed(items: &BTreeSet<String>) -> String {
    let more = (items.len() > NAMED_MAX).then(|| format!("{} more", items.len() - NAMED_MAX));
    Vec::from_iter(items.iter().take(NAMED_MAX).cloned().chain(more)).join(", ")
}

/// Compares each table once.
async fn pass(task: &Task, (config, sink): (&Config, &Settings), wait: Duration, outcome: &watch::Sender<Outcome>) {
    // The task fails for a malformed pattern.
    let Ok(is_read) = topic_filter(sink) else { return };
    let mut writers = histories::writers(task);
    writers.retain(|(source, topic)| is_read(topic) && task.worker.connector(source).is_some());
    let sources = BTreeSet::from_iter(writers.iter().map(|(source, _)| source.clone()));
    let mut foreign = BTreeSet::from_iter(task.worker.statuses(sink.name()).into_iter().flat_map(|it| it.topics));
    foreign.retain(|topic| writers.iter().all(|(_, own)| own != topic));
    let may_have_more = !sink.boolean("delete.enabled") || !sink.boolean("truncate.enabled");
    let mut skipped =
        BTreeSet::from_iter(foreign.iter().map(|it| format!("{it} (no source of these workers writes it)")));
    let mut equal = 0;
    for name in &sources {
        let mut seen = BTreeSet::new();
        let mut tell = |event| {
            let Event::Done(report) = event else { return };
            seen.insert(report.table.clone());
            outcome.send_if_modified(|outcome| {
                let different = outcome.different.entry(name.clone()).or_default();
                if !report.differences.is_empty() {
                    return different.insert(report.table);
                } else if let Some(why) = report.error {
                    // What follows a colon may be the server's message, with a value in it.
                    let why = why.split_once(": ").map_or(why.clone(), |(what, _)| format!("{what}: run `verify`"));
                    skipped.insert(format!("{} ({why:.200})", report.table));
                    return false;
                }
                skipped
                    .extend(report.may_have_more.then(|| format!("rows that only the copy of {} has", report.table)));
                if report.changing > 0 {
                    skipped.insert(format!("{} busy rows of {}", report.changing, report.table));
                    return false;
                }
                equal += 1;
                different.remove(&report.table)
            });
        };
        let compared: Result<()> = async {
            let source = task.worker.connector(name).filter(|it| it.target == Target::Running);
            let source = task.worker.setup().resolve(&source.ok_or_else(|| Error::fatal("it does not run"))?.config)?;
            if task.worker.statuses(name).iter().any(|status| status.progress.is_some()) {
                return Err(Error::fatal("it takes a snapshot"));
            }
            let load_percent = Some(sink.integer("verify.load.percent"));
            let sink = task.worker.setup().resolve(config)?;
            let secrets = (source.settings.clone(), sink.settings.clone());
            let verification =
                Verification { source, sink, tables: &[], wait, load_percent, may_have_more, tell: &mut tell };
            guarded(&secrets.0, guarded(&secrets.1, verification.run())).await
        }
        .await;
        match compared {
            Ok(()) => {
                outcome.send_modify(|it| it.different.entry(name.clone()).or_default().retain(|it| seen.contains(it)));
            }
            Err(why) => _ = skipped.insert(format!("the source {name} ({why})")),
        }
    }
    let skipped = if skipped.is_empty() { String::new() } else { format!("; not compared: {}", listed(&skipped)) };
    outcome.send_modify(|outcome| {
        outcome.different.retain(|source, _| sources.contains(source));
        outcome.summary = Some(format!("{equal} tables were equal in the last pass{skipped}"));
    });
}
