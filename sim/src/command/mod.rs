//! The commands of the binary, one file each.
//!
//! Invariant: exit code 0 means that all checks passed, 1 that a check failed, 2 that the command line was wrong.
//! Commands that examine a failed run are the exception: see [`AFTER_HELP`].

mod arguments;
mod bench;
mod disks;
mod experiment;
mod history;
mod html;
mod mutants;
mod mutate;
mod mutation;
mod new;
mod plan;
mod print;
mod progress;
mod real;
mod run;
mod services;
mod shrink;
mod source;
mod trace;
mod verdict;
mod why;
mod with_parent;

use std::{process::ExitCode, time::Instant};

use clap::{CommandFactory as _, Parser};
use kauri_manual::{Completions, Man};

const AFTER_HELP: &str = "\
Examples:
  kauri-sim plan --example > my.plan && kauri-sim run my.plan
  kauri-sim run 0..500 --junit report.xml
  kauri-sim shrink 4711 --out small.plan && kauri-sim html small.plan
  kauri-sim why 3 --record topic-0-0@5
  kauri-sim plan --example detector > detector.plan && kauri-sim experiment detector.plan --plot outage.svg
  kauri-sim real --seeds 0..6 --nodes 3
  kauri-sim new my-tests && cd my-tests && cargo test

Exit code: 0 if all checks passed, 1 if one failed, 2 if the command line was wrong. why, html and disks exit with \
0 whatever they show, and shrink with 1 if there is nothing that fails.";

/// Deterministic simulation of complete Kauri clusters
#[derive(Parser)]
#[command(name = "kauri-sim", version, after_help = AFTER_HELP)]
enum Cli {
    Run(run::Options),
    Plan(plan::Options),
    Shrink(shrink::Options),
    Html(html::Options),
    Trace(trace::Options),
    Why(why::Options),
    Disks(disks::Options),
    History(history::Options),
    Experiment(experiment::Options),
    Real(real::Options),
    Mutants(mutants::Options),
    Mutate(mutate::Options),
    Bench(bench::Options),
    New(new::Options),
    #[command(after_help = Completions::examples("kauri-sim"))]
    Completions(Completions),
    #[command(after_help = Man::examples("kauri-sim"))]
    Man(Man),
    #[command(name = kauri_sim_client::pipe::COMMAND, hide = true)]
    Services,
    #[command(name = with_parent::NAME, hide = true)]
    WithParent(with_parent::Options),
}

#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error("{0}; see kauri-sim --help")]
    Usage(String),
    /// A failure that has already been printed.
    #[error("a check failed")]
    Verdict,
}

pub(crate) fn run() -> ExitCode {
    let result = match Cli::parse() {
        _ if std::env::var_os(mutation::VARIABLE).is_some() && !mutation::is_a_copy() => Err(Failed::Usage(format!(
            "{} is set, but this build has no mutants: `kauri-sim mutants` makes one that has",
            mutation::VARIABLE
        ))),
        Cli::Run(options) => run::run(options),
        Cli::Experiment(options) => experiment::run(options),
        Cli::Mutants(options) => mutants::run(options),
        Cli::Mutate(options) => mutate::run(options),
        Cli::Bench(options) => bench::run(options),
        Cli::Real(options) => real::run(options),
        Cli::Plan(options) => plan::run(options),
        Cli::Shrink(options) => shrink::run(options),
        Cli::Trace(options) => trace::run(options),
        Cli::History(options) => history::run(options),
        Cli::Why(options) => why::run(options),
        Cli::Html(options) => html::run(options),
        Cli::Disks(options) => disks::run(options),
        Cli::New(options) => new::run(options),
        Cli::Completions(completions) => {
            let script = completions.script(Cli::command());
            print::say!("{script}");
            Ok(())
        }
        Cli::Man(man) => man
            .write(Cli::command())
            .map_err(|error| Failed::Usage(format!("cannot write into {}: {error}", man.directory.display()))),
        Cli::Services => services::run(),
        Cli::WithParent(options) => with_parent::run(options),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failed::Verdict) => ExitCode::from(1),
        Err(usage) => {
            eprintln!("kauri-sim: {usage}");
            ExitCode::from(2)
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "commands measure and limit real time, outside of any simulated world")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_an_example_that_parses() {
        let cli = Cli::command();
        for command in cli.get_subcommands().filter(|command| !command.is_hide_set()).chain([&cli]) {
            let help = command.get_after_help().expect("every command has an example").to_string();
            for example in help.split(['\n', '&', '>']).filter(|line| line.trim().starts_with("kauri-sim")) {
                assert!(Cli::try_parse_from(example.split_whitespace()).is_ok(), "{example}");
            }
        }
    }
}
