//! `kauri-sim real`: runs the simulator's clients, faults and checks against real broker processes.

use std::{
    env, fs,
    ops::Range,
    path::{Path, PathBuf},
    process,
};

use kauri_sim::{
    plan::Plan,
    real::{self, RealError, Report, Target},
    report::{summary::failure_json, with_schema},
    time::Span,
};
use serde_json::json;

use super::{Failed, arguments, print::say, source, with_parent};

/// The interval between progress reports.
const PROGRESS_INTERVAL: Span = Span::seconds(20);

/// Runs the same clients, checks and faults on real processes, one seed after the other
///
/// Processes are killed, stopped and paused, and their traffic is delayed, held back and reset. The nodes are
/// `kauri server` processes, with data in a temporary directory that is kept after a failure. They end with this
/// command, whatever ends it.
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim real --seeds 0..6 --nodes 3")]
pub(super) struct Options {
    /// A plan to run instead of seeds
    #[arg(required_unless_present = "seeds", conflicts_with_all = ["seeds", "nodes"])]
    file: Option<String>,
    /// The seeds A to B-1
    #[arg(long, value_name = "A..B", value_parser = arguments::seeds)]
    seeds: Option<Range<u64>>,
    /// The size of the cluster [default: drawn from the seed]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Option<u8>,
    /// The broker [default: the one beside this program]
    #[arg(long, value_name = "PROGRAM")]
    kauri: Option<PathBuf>,
    /// Use a running cluster that speaks Kafka's protocol
    ///
    /// Faults then affect only client traffic, no client violates the protocol, and topics and groups get new names.
    #[arg(long, value_name = "HOST:PORT")]
    bootstrap: Option<String>,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(Options { file, seeds, nodes, kauri, bootstrap, json }: Options) -> Result<(), Failed> {
    let drawn = seeds.into_iter().flatten().map(|seed| Plan::draw_real(seed, nodes.map(usize::from)));
    let plans = drawn.chain(file.as_deref().map(source::read).transpose()?);
    let mut failures = 0;
    for plan in plans {
        let directory = env::temp_dir().join(format!("kauri-sim-real-{}-{}", process::id(), plan.seed));
        let target = match &bootstrap {
            Some(bootstrap) => Target::Cluster { bootstrap: bootstrap.clone() },
            None => Target::Kauri {
                binary: find(kauri.as_deref())?,
                directory: directory.clone(),
                command: with_parent::command,
            },
        };
        fs::create_dir_all(&directory).map_err(|error| Failed::Usage(format!("{}: {error}", directory.display())))?;
        if bootstrap.is_none() {
            // Print the directory first, in case the run is interrupted.
            eprintln!("seed {}: data and logs of its nodes are in {}", plan.seed, directory.display());
        }
        let report = run_one(&plan, &target).map_err(|error| Failed::Usage(error.to_string()))?;
        if report.failure.is_none() || bootstrap.is_some() {
            // The directory may already be gone.
            drop(fs::remove_dir_all(&directory));
        }
        failures += u32::from(report.failure.is_some());
        print_report(&report, json);
        if report.failure.is_some() && bootstrap.is_none() {
            eprintln!("seed {}: they are kept there", plan.seed);
        }
    }
    if failures > 0 { Err(Failed::Verdict) } else { Ok(()) }
}

/// The `kauri` binary that was named, or the one beside this program.
fn find(named: Option<&Path>) -> Result<PathBuf, Failed> {
    let program =
        env::current_exe().map_err(|error| Failed::Usage(format!("this program is not found again: {error}")))?;
    let binary = named.map_or_else(|| real::binary_beside(&program), Path::to_owned);
    if binary.is_file() {
        Ok(binary)
    } else {
        Err(Failed::Usage(format!(
            "{} does not exist: build it with `cargo build --release -p kauri-cli`, or name one with --kauri",
            binary.display()
        )))
    }
}

fn run_one(plan: &Plan, target: &Target) -> Result<Report, RealError> {
    let mut reported_at = Span::ZERO;
    real::run(plan, target, &mut |elapsed, history| {
        if elapsed >= reported_at + PROGRESS_INTERVAL {
            reported_at = elapsed;
            let acknowledged = history.written();
            let (seed, seconds) = (plan.seed, elapsed.0 / 1_000_000_000);
            eprintln!("seed {seed}: {seconds} s of about {}, {acknowledged} records", plan.chaos);
        }
    })
}

fn print_report(report: &Report, json: bool) {
    let Report { seed, failure, lasted, acknowledged, failed, unknown, assignments, healed, faults, left_out, .. } =
        report;
    let seconds = lasted.0 / 1_000_000_000;
    let impossible: Vec<&str> =
        faults.iter().filter(|(_, (_, impossible))| *impossible > 0).map(|(kind, _)| kind.as_str()).collect();
    if json {
        let object = json!({
            "seed": seed,
            "seconds": seconds,
            "acknowledged": acknowledged,
            "failed": failed,
            "unknown": unknown,
            "assignments": assignments,
            "healed": healed,
            "faults": faults.iter().map(|(kind, (began, _))| (kind, *began)).collect::<serde_json::Value>(),
            "not_injected": impossible,
            "left_out": left_out,
            "failure": failure.as_ref().map(failure_json),
        });
        say!("{}", with_schema(object));
        return;
    }
    let began: Vec<String> = faults
        .iter()
        .filter(|(_, (began, _))| *began > 0)
        .map(|(kind, (began, _))| format!("{kind} {began}"))
        .collect();
    say!("seed {seed}: {seconds} s; records: {acknowledged} acknowledged, {failed} failed, {unknown} unknown");
    if *assignments > 0 {
        say!("  groups: {assignments} times a member got its partitions");
    }
    say!("  faults: {}", if began.is_empty() { "none".to_owned() } else { began.join(", ") });
    if !impossible.is_empty() {
        say!("  only simulated nodes can have: {}", impossible.join(", "));
    }
    if !left_out.is_empty() {
        say!("  clients left out, because they cannot run on this cluster: {}", left_out.join(", "));
    }
    match failure {
        Some(failure) => say!("  failed: {failure}"),
        None => say!("  everything held"),
    }
}
