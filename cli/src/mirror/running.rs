//! What `kauri mirror run` shows while it runs: warnings, a progress line or JSON lines, and metrics.

use std::collections::BTreeMap;

use kauri::driver::serve_metrics;
use kauri_core::{
    config::Endpoint,
    metrics::{Family, Kind},
};
use kauri_mirror::{
    Mirror, Stop, TopicPartition,
    mirror::{Event, PartitionProgress},
};
use serde_json::json;
use tokio::{net::TcpListener, sync::watch, time::Instant};

use crate::{
    failure::Failure,
    moves::{count, note, size},
    progress::ProgressLine,
    running::{Signals, listen},
    say,
};

/// Sums over partitions.
#[derive(Clone, Copy, Default)]
struct Totals {
    partitions: usize,
    lag: i64,
    stopped: usize,
    failing: usize,
}

impl Totals {
    fn add(&mut self, partition: &PartitionProgress) {
        self.partitions += 1;
        self.lag = self.lag.saturating_add(partition.lag());
        self.stopped += usize::from(partition.stop.as_ref().is_some_and(|stop| *stop != Stop::Promoted));
        self.failing += usize::from(partition.failure.is_some());
    }
}

/// Runs until all topics are promoted, or until a signal.
pub(super) async fn run(mirror: &Mirror, metrics_listen: Option<&Endpoint>, is_json: bool) -> Result<(), Failure> {
    let mut signals = Signals::new().map_err(Failure::System)?;
    let (metrics, latest) = watch::channel(Vec::new());
    if let Some(endpoint) = metrics_listen {
        let listener = listen("--metrics-listen", endpoint)?;
        let listener = listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener));
        tokio::spawn(serve_metrics(listener.map_err(Failure::System)?, latest));
    }
    let (mut line, mut before) = (ProgressLine::new(), (Instant::now(), 0));
    let running = mirror.run(|event| match event {
        // A closed standard output must not end the copy.
        Event::Warning(warning) if is_json => drop(say(&format!("{}\n", json!({ "warning": warning })))),
        Event::Warning(warning) => line.note(&format!("warning: {warning}")),
        Event::Progress { bytes, partitions: all } => {
            metrics.send_replace(families(bytes, all));
            let mut totals = Totals::default();
            all.values().for_each(|partition| totals.add(partition));
            let Totals { partitions, lag, stopped, failing } = totals;
            let (since, bytes_before) = std::mem::replace(&mut before, (Instant::now(), bytes));
            if is_json {
                let progress =
                    json!({ "partitions": partitions, "bytes": bytes, "lag": lag, "stopped": stopped, "failing": failing });
                return drop(say(&format!("{progress}\n")));
            }
            let rate = size(((bytes - bytes_before) as f64 / since.elapsed().as_secs_f64()) as u64);
            let mut text = format!("{}: copied {}, {rate}/s, lag {lag}", count(partitions, "partition"), size(bytes));
            for (number, state) in [(stopped, "stopped"), (failing, "failing")].into_iter().filter(|it| it.0 > 0) {
                text.push_str(&format!(", {number} {state}"));
            }
            line.show(&text);
        }
    });
    let ending = tokio::select! {
        result = running => result.map(|()| "all topics are promoted; nothing is left to mirror")?,
        () = signals.next() => "stopped; the same command goes on from here",
    };
    drop(line);
    note(ending);
    Ok(())
}

fn families(bytes: u64, partitions: &BTreeMap<TopicPartition, PartitionProgress>) -> Vec<Family> {
    let mut topics: BTreeMap<&str, Totals> = BTreeMap::new();
    partitions.iter().for_each(|((topic, _), partition)| topics.entry(topic).or_default().add(partition));
    let gauge = |name, help, value: fn(&Totals) -> f64| {
        let mut family = Family::new(Kind::Gauge, name, help);
        topics.iter().for_each(|(topic, totals)| family.add([("topic", (*topic).to_owned().into())], value(totals)));
        family
    };
    vec![
        Family::single(Kind::Counter, "kauri_mirror_bytes_total", "Bytes of imported batches.", bytes as f64),
        gauge("kauri_mirror_lag", "Offsets that the source had at its last response and the copy lacks.", |it| {
            it.lag as f64
        }),
        gauge("kauri_mirror_stopped_partitions", "Partitions that need an operator.", |it| it.stopped as f64),
        gauge("kauri_mirror_failing_partitions", "Partitions whose requests are being retried.", |it| {
            it.failing as f64
        }),
    ]
}
