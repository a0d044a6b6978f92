//! `kauri bench`: measures what a cluster can do, with the same client that applications use.

mod consume;
mod produce;

use clap::{Args, Subcommand};
use kauri_cli_records::bench::Outcome;

use super::{
    cluster::block_on,
    failure::{CommandError, ExitStatus, Failure},
    say,
};

/// Measures how fast records are written and read
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri bench produce --size 100 --duration 30s\n  \
                        kauri bench consume --json")]
pub(super) struct Bench {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Produce(produce::Produce),
    Consume(consume::Consume),
}

/// Why a benchmark fails.
#[derive(Debug, thiserror::Error)]
enum BenchError {
    #[error("{0} records were not written")]
    BenchFailures(u64),
}

impl CommandError for BenchError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl Bench {
    pub(super) fn run(self) -> Result<(), Failure> {
        if cfg!(debug_assertions) {
            eprintln!("kauri: this build is not optimised: measure with `cargo build --release -p kauri-cli`");
        }
        block_on(async {
            match self.action {
                Action::Produce(produce) => produce.run().await,
                Action::Consume(consume) => consume.run().await,
            }
        })
    }
}

/// Prints the result, and fails if any record has failed.
fn report(outcome: &Outcome, is_json: bool) -> Result<(), Failure> {
    say(if is_json { &outcome.json } else { &outcome.text })?;
    match outcome.failures {
        0 => Ok(()),
        failures => Err(BenchError::BenchFailures(failures).into()),
    }
}
