//! `kauri-sim history`: the operations of a run's clients, for other checkers.

use kauri_sim::report::jepsen;

use super::{Failed, print::say, source::Source};

/// Prints what clients did and saw, as a history of Jepsen's Kafka workload in EDN
///
/// If the run fails a check, the history ends there, and the exit code is 1. With `--checks client` a run goes on to
/// its end.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  kauri-sim history 7 > history.edn\n  kauri-sim history my.plan --checks client --json"
)]
pub(super) struct Options {
    #[command(flatten)]
    source: Source,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(Options { source, json }: Options) -> Result<(), Failed> {
    let (outcome, entries) = jepsen::record(&source.plan()?);
    for (index, entry) in entries.iter().enumerate() {
        say!("{}", if json { entry.json(index).to_string() } else { entry.edn(index) });
    }
    source.verdict(&outcome)
}
