//! `/metrics`: the tasks of this worker and the SDK's counters, in Prometheus's text format.

use std::fmt::Write;

use axum::extract::State;

use crate::{Status, Worker, worker::Counters};

/// The name after `kauri_connect_task_`, the help, and the value. A name that ends in `_total` is a counter.
type Metric = (&'static str, &'static str, fn(&Status, &Counters) -> u64);

const OF_TASKS: &[Metric] = &[
    ("records_total", "Records that the task has committed.", |_, counters| counters.records),
    ("dead_letters_total", "Dead letters that the task has written.", |_, counters| counters.dead_letters),
    ("errors_total", "Failures of the task, retried ones included.", |_, counters| counters.errors),
    ("lag", "Offsets that a sink's task has not read, as of its last fetch.", |_, counters| counters.lag),
    ("lag_milliseconds", "The age of the oldest change that a source has not read.", |_, counters| counters.lag_ms),
    ("warnings", "The warnings in the task's status.", |status, _| status.warnings.len() as u64),
    ("failed", "1 if the task needs an operator.", |status, _| (status.state == crate::State::Failed).into()),
    ("failing", "1 if the task has failed or is retrying.", |status, _| status.trace.is_some().into()),
];

pub(super) async fn render(State(worker): State<Worker>) -> String {
    let tasks: Vec<_> = worker.tasks().into_iter().map(|(id, task)| (id, task.status(), task.counters())).collect();
    let mut text = worker.client().metrics().to_string();
    let mut family = |name: &str, help: &str, samples: Vec<(String, u64)>| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let name = format!("kauri_connect_{name}");
        writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}").ok();
        for (labels, value) in samples {
            writeln!(text, "{name}{labels} {value}").ok();
        }
    };
    family("workers", "Live workers, as this one sees them.", vec![(String::new(), worker.member_count() as u64)]);
    for (name, help, value) in OF_TASKS {
        let samples = tasks.iter().map(|(id, status, counters)| {
            (format!(r#"{{connector="{}",task="{}"}}"#, id.connector, id.index), value(status, counters))
        });
        family(&format!("task_{name}"), help, samples.collect());
    }
    text
}
