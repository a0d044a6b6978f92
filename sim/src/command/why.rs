//! `kauri-sim why`: prints the events in the history of one record.

use kauri_core::ids::Offset;
use kauri_sim::{cluster, history::Value, report::why, time::Instant, workload};

use super::{Failed, print::say, source::Source};

/// Shows who sent a record, which disks hold it since when, who committed it and who read it
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim why 3 --record topic-0-0@5")]
pub(super) struct Options {
    #[command(flatten)]
    source: Source,
    /// The record, or its value as in traces (p0-17)
    #[arg(long, value_name = "TOPIC-INDEX@OFFSET")]
    record: String,
}

pub(super) fn run(Options { source, record }: Options) -> Result<(), Failed> {
    let plan = source.plan()?;
    let refused = || {
        let topics = Vec::from_iter(plan.workload.topics.iter().map(|topic| topic.name.as_str())).join(", ");
        Failed::Usage(format!(
            "\"{record}\" names no record: use TOPIC-INDEX@OFFSET or a value such as p1-40; the topics are {topics}"
        ))
    };
    let position = || {
        let (partition, offset) = record.split_once('@')?;
        let (topic, index) = partition.rsplit_once('-')?;
        Some((workload::partition(&plan, topic, index.parse().ok()?)?, Offset(offset.parse().ok()?)))
    };
    let position = position();
    let value = Value::from_name(&record);
    if position.is_none() && value.is_none() {
        return Err(refused());
    }
    let (outcome, events) = cluster::record(&plan, why::KINDS);
    let observed = position.map(|(partition, offset)| why::values_at(&events, partition, offset)).unwrap_or_default();
    let values: Vec<Value> = observed.into_iter().chain(value).collect();
    let timelines: Vec<_> = values.iter().map(|value| (value, why::timeline(&events, *value))).collect();
    if timelines.iter().all(|(_, steps)| steps.is_empty()) {
        return Err(Failed::Usage(format!("{record}: nobody was told of such a record")));
    }
    for (value, steps) in &timelines {
        if timelines.len() > 1 {
            say!("--- {value}");
        }
        let mut before: Option<Instant> = None;
        for step in steps {
            let since =
                before.map(|before| format!("+{:.3} ms", step.at.since(before).0 as f64 / 1e6)).unwrap_or_default();
            say!("{} {since:>14}  {}", step.at, outcome.names.apply(&step.text));
            before = Some(step.at);
        }
    }
    if let Some(failure) = outcome.failure {
        say!("{source} fails: {failure}");
    }
    Ok(())
}
