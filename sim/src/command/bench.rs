//! `kauri-sim bench`: measures the simulator's speed and memory use.
//!
//! Invariant: it does the same work as `run`, with all checks enabled. A failing run ends the measurement.

use std::{
    fs,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::Duration,
};

use kauri_sim::{cluster, plan::Plan, report::with_schema, time::Span, workload::producer::ProducerPlan};
use serde_json::json;

use super::{Failed, arguments::Jobs, now, print::say};

const NODES: usize = 5;

/// One result of the benchmark.
struct Figure {
    name: &'static str,
    description: &'static str,
    unit: &'static str,
    value: f64,
}

/// Measures the simulator's speed
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim bench --seconds 5")]
pub(super) struct Options {
    /// Seconds per figure
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    #[command(flatten)]
    jobs: Jobs,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(Options { seconds, jobs, json }: Options) -> Result<(), Failed> {
    let budget = Duration::from_secs(seconds);
    let of_five = |seed: &u64| Plan::draw(*seed).nodes.len() == NODES;
    let five = || (0..).filter(of_five).map(Plan::draw);
    // Measure memory first, because the system reports only the peak of the whole process.
    let before = memory();
    let full = simulate(five(), budget)?;
    let full_memory = memory().zip(before).map(|(after, before)| after.saturating_sub(before));
    let raft = simulate(five().map(small), budget)?;
    let seeds = seeds_per_minute(jobs.count(), budget)?;
    let figure = |name, value, unit, description| Figure { name, description, unit, value };
    let mut figures = vec![
        figure("raft", raft, "x", "five nodes, one partition, 50 records per second, all faults"),
        figure("full", full, "x", "five nodes, 12 groups and more, all faults and checks"),
        figure("seeds", seeds, "/min", "seeds of 120 simulated seconds and more, on all cores"),
    ];
    if let Some(bytes) = full_memory {
        let value = bytes as f64 / f64::from(1 << 20);
        figures.push(figure("memory", value, " MiB", "the most that one of those runs of five nodes took"));
    }
    for Figure { name, description, unit, value } in figures {
        if json {
            say!(
                "{}",
                with_schema(json!({ "figure": name, "says": description, "unit": unit.trim(), "value": value }))
            );
        } else {
            say!("{name:<7}{value:>8.0}{unit:<5} {description}");
        }
    }
    if !json {
        say!("x: simulated time by real time, on one core");
    }
    Ok(())
}

/// The same cluster with one partition, which one producer writes to.
fn small(mut plan: Plan) -> Plan {
    while let Some(smaller) = (1..plan.clients()).rev().find_map(|client| plan.without_client(client)) {
        plan = smaller;
    }
    while plan.workload.topics.len() > 1 {
        plan = plan.without_topic(1).expect("the plan keeps its first topic");
    }
    plan = plan.with_one_partition(0).unwrap_or(plan);
    for ProducerPlan { pause, records, value_bytes, .. } in &mut plan.workload.producers {
        (*pause, *records, *value_bytes) = (Span::milliseconds(20), 1, 100);
    }
    plan
}

/// Runs plans in sequence for `budget`. Returns simulated seconds per real second.
fn simulate(plans: impl Iterator<Item = Plan>, budget: Duration) -> Result<f64, Failed> {
    let began = now();
    let mut simulated = 0;
    for plan in plans {
        simulated += one(&plan)?.0;
        if began.elapsed() >= budget {
            break;
        }
    }
    Ok(simulated as f64 / 1e9 / began.elapsed().as_secs_f64())
}

fn seeds_per_minute(jobs: usize, budget: Duration) -> Result<f64, Failed> {
    let began = now();
    let next = AtomicU64::new(0);
    let work = || {
        let mut seconds = 0.0;
        let mut seeds = 0_u32;
        while began.elapsed() < budget {
            one(&Plan::draw(next.fetch_add(1, Ordering::Relaxed)))?;
            seeds += 1;
            seconds = began.elapsed().as_secs_f64();
        }
        Ok::<_, Failed>(60.0 * f64::from(seeds) / f64::max(seconds, 1e-3))
    };
    thread::scope(|scope| {
        let jobs: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        jobs.into_iter().map(|job| job.join().expect("runs do not panic")).sum()
    })
}

fn one(plan: &Plan) -> Result<Span, Failed> {
    let outcome = cluster::run_quietly(plan);
    match outcome.failure {
        None => Ok(outcome.simulated),
        Some(failure) => {
            eprintln!("seed {}: {failure}", plan.seed);
            Err(Failed::Verdict)
        }
    }
}

/// The peak resident memory of this process, if the system reports it.
fn memory() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}
