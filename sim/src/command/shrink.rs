//! `kauri-sim shrink`: the smallest plan that still fails.

use std::time::Duration;

use kauri_sim::{
    cluster,
    plan::{
        Plan,
        shrink::{Failing, Shrinker},
    },
};

use super::{Failed, arguments::Jobs, now, print::say, source::Source};

/// Looks for the smallest plan that fails the same check
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim shrink 4711 --out small.plan")]
pub(super) struct Options {
    #[command(flatten)]
    source: Source,
    /// Write the plan here instead of printing it
    #[arg(long, value_name = "FILE")]
    out: Option<String>,
    /// How long to search
    #[arg(long, value_name = "N", default_value_t = 60)]
    seconds: u64,
    #[command(flatten)]
    jobs: Jobs,
}

pub(super) fn run(Options { source, out, seconds, jobs }: Options) -> Result<(), Failed> {
    let plan = source.plan()?;
    let run = |plan: &Plan| cluster::run_quietly(plan).failure;
    let Some(failure) = run(&plan) else {
        eprintln!("{source} does not fail: there is nothing to make smaller");
        return Err(Failed::Verdict);
    };
    eprintln!("{}\n  fails: {failure}", size(&plan));
    let began = now();
    let has_time = || began.elapsed() < Duration::from_secs(seconds);
    let mut progress = |found: &Failing| eprintln!("{:4} s: {}", began.elapsed().as_secs(), size(&found.plan));
    let shrinker = Shrinker { run: &run, jobs: jobs.count(), has_time: &has_time, progress: &mut progress };
    let Failing { plan, failure } = shrinker.shrink(Failing { plan, failure });
    eprintln!("  fails: {failure}");
    match out {
        None => say!("{plan}"),
        Some(file) => {
            if let Err(error) = std::fs::write(&file, plan.to_string()) {
                // Print the plan, so that the result of the search is not lost.
                say!("{plan}");
                return Err(Failed::Usage(format!("{file} cannot be written: {error}")));
            }
            eprintln!("run it with: kauri-sim run {file}");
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
