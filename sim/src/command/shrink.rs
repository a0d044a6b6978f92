//! `kauri-sim shrink`: the smallest plan that still fails.

use std::time::{Duration, Instant};

use kauri_sim::{
    cluster,
    plan::{
        Plan,
        shrink::{Failing, Shrinker},
    },
    report::trace::Trace,
};
use slog::{Logger, o};

use super::{
    Failed,
    arguments::{self, Arguments, UsageError},
    print,
    replay::plant,
    source::Source,
};

const SECONDS: u64 = 60;

#[expect(clippy::disallowed_methods, reason = "how long to look is told in real time, outside of any world")]
pub(super) fn run(mut arguments: Arguments) -> Result<(), Failed> {
    let mutant = plant(&mut arguments)?;
    let jobs = arguments::jobs(&mut arguments)?;
    let seconds = arguments.number("--seconds")?.unwrap_or(SECONDS);
    let out = arguments.option("--out")?;
    let Source { plan, words } = Source::take(&mut arguments)?;
    arguments.end()?;
    let run = |plan: &Plan| cluster::run(plan, Logger::root(slog::Discard, o!()), Trace::default()).failure;
    let Some(failure) = run(&plan) else {
        eprintln!("{words} does not fail: there is nothing to make smaller");
        return Err(Failed::Verdict);
    };
    eprintln!("{}\n  fails: {failure}", size(&plan));
    let began = Instant::now();
    let goes_on = || began.elapsed() < Duration::from_secs(seconds);
    let mut progress = |found: &Failing| eprintln!("{:4} s: {}", began.elapsed().as_secs(), size(&found.plan));
    let shrinker = Shrinker { run: &run, jobs, goes_on: &goes_on, progress: &mut progress };
    let Failing { plan, failure } = shrinker.shrink(Failing { plan, failure });
    eprintln!("  fails: {failure}");
    match out {
        None => print::line(format_args!("{plan}")),
        Some(file) => {
            if let Err(error) = std::fs::write(&file, plan.to_string()) {
                // It took a while to find.
                print::line(format_args!("{plan}"));
                return Err(UsageError::Refused(format!("{file} cannot be written: {error}")).into());
            }
            let mutant = mutant.map(|name| format!(" --mutant {name}")).unwrap_or_default();
            eprintln!("run it with: kauri-sim scenario {file}{mutant}");
        }
    }
    Ok(())
}

fn size(plan: &Plan) -> String {
    let entries = plan.faults.len();
    format!(
        "{entries} faults, {} nodes, {} clients, {} partitions, {} of chaos",
        plan.nodes.len(),
        plan.clients(),
        plan.partitions(),
        plan.chaos
    )
}
