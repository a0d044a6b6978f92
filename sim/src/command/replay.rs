//! `kauri-sim replay` and `kauri-sim scenario`: runs and checks one plan.

use kauri_sim::{
    cluster,
    plan::Plan,
    report::{
        summary,
        trace::{self, Kind, Trace},
    },
};
use slog::{Logger, o};

use super::{
    Failed,
    arguments::{ChecksOption, DiskFaults},
    print::say,
    source,
};

/// The kinds of events that `--trace` prints. `kauri-sim trace` supports all kinds.
const TRACED: &[Kind] = &[Kind::Process, Kind::Fault, Kind::Client];

/// Runs one seed and checks the result
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim replay 4711 --trace")]
pub(super) struct Replay {
    /// The seed
    seed: u64,
    #[command(flatten)]
    disk_faults: DiskFaults,
    #[command(flatten)]
    options: Options,
}

/// Runs the plan in a file and checks the result
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim scenario sim/scenarios/bridge.plan")]
pub(super) struct Scenario {
    /// A plan, as `kauri-sim plan` prints it
    file: String,
    #[command(flatten)]
    options: Options,
}

#[derive(clap::Args)]
struct Options {
    #[command(flatten)]
    checks: ChecksOption,
    /// Print what happens
    #[arg(long)]
    trace: bool,
    /// Print what the nodes log
    #[arg(long)]
    log: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(Replay { seed, disk_faults, options }: Replay) -> Result<(), Failed> {
    replay(disk_faults.draw(seed), &format!("replay {seed}{}", disk_faults.words()), &options)
}

pub(super) fn scenario(Scenario { file, options }: Scenario) -> Result<(), Failed> {
    replay(source::read(&file)?, &format!("scenario {file}"), &options)
}

fn replay(plan: Plan, words: &str, options: &Options) -> Result<(), Failed> {
    let trace = if options.trace { Trace::to(TRACED, |at, event| say!("{at} {event}")) } else { Trace::default() };
    let logger = if options.log { trace::printing_logger() } else { Logger::root(slog::Discard, o!()) };
    let outcome = cluster::run(&options.checks.apply(plan), logger, trace);
    if options.json {
        say!("{}", summary::outcome_json(&outcome));
    } else {
        let mut totals = summary::Summary::default();
        totals.add(&outcome);
        say!("{}", totals.text().trim_end());
        for timed in &outcome.idle {
            say!("changed nothing: {timed}");
        }
        for what in &outcome.not_checked {
            say!("not checked: {what}");
        }
        say!("hash {:016x}", outcome.digest);
        if let Some(failure) = &outcome.failure {
            say!("seed {}: {failure}\nreplay: kauri-sim {words}{}", outcome.seed, options.checks.words());
        }
    }
    if outcome.failure.is_some() { Err(Failed::Verdict) } else { Ok(()) }
}
