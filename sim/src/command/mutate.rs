//! `kauri-sim mutate`: measures which share of randomly chosen mutants the simulator finds, and which the tests add.

use std::{collections::BTreeSet, ops::Range, path::PathBuf};

use kauri_sim::report::with_schema;
use serde_json::json;

use super::{
    Failed, arguments,
    mutation::{self, Directories, Input, Limits, Mutant, Runner, Search, SourceCopy, Test},
    print::say,
};

/// Draws random mutants of the source, builds one copy with all of them, and reports which ones the seeds find
///
/// A mutant changes a comparison, a condition or a constant, or drops a statement. It runs only on seeds that reach
/// it, and if it survives, on the unit and cluster tests that do. Needs cargo. The sample is kept in the work
/// directory, for `kauri-sim mutants --from`. Exits with 0 whatever the score is.
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  kauri-sim mutate --sample 7\n  \
    kauri-sim mutate --in core/log/src/wal --count 20 --json")]
pub(super) struct Options {
    /// The seed from which the mutants are drawn
    #[arg(long, value_name = "N", default_value_t = 1)]
    sample: u64,
    /// How many mutants to draw
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    count: u16,
    /// The directories or files to draw from, relative to the source
    #[arg(long = "in", value_name = "PATH[,...]", value_delimiter = ',')]
    #[arg(default_value = "core/log,core/replication,core/machines")]
    paths: Vec<String>,
    /// Also run the mutants in this directory, such as the survivors of an earlier sample; they count for no score
    #[arg(long, value_name = "DIRECTORY")]
    also: Option<PathBuf>,
    /// The seeds that run once without a mutant, to see which mutants they reach
    #[arg(long, value_name = "A..B", default_value = "0..300", value_parser = arguments::few_seeds)]
    seeds: Range<u64>,
    /// The processor time that seeds get for each mutant
    #[arg(long, value_name = "SECONDS", default_value_t = 20)]
    seed_seconds: u32,
    /// The processor time that tests get for each survivor; 0 runs no test
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    test_seconds: u32,
    #[command(flatten)]
    directories: Directories,
    #[command(flatten)]
    limits: Limits,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(options: Options) -> Result<(), Failed> {
    let Directories { source, work } = &options.directories;
    let (original, count) = (SourceCopy::read(source)?, usize::from(options.count));
    let earlier = options.also.as_deref().map(Mutant::read_all).transpose()?.unwrap_or_default();
    // The spare ones replace mutants that do not compile.
    let (drawn, candidates) =
        mutation::draw(&original, &options.paths, options.sample, count + count / 10 + 3, &earlier)?;
    if drawn.is_empty() {
        let paths = options.paths.join(", ");
        return Err(Failed::Usage(format!("there is nothing to mutate in {paths}; name a path such as core/log")));
    }
    let (compiled, mut invalid) = ([&earlier[..], &drawn].concat(), BTreeSet::new());
    let (copy, artifacts) = loop {
        let copy = original.with(&compiled, &invalid)?;
        match copy.build(&compiled, work)? {
            Ok(artifacts) => break (copy, artifacts),
            Err(error) if error.suspects.is_empty() => return Err(error.report()),
            Err(error) => {
                eprintln!("these mutants do not compile, and are replaced: {:?}", error.suspects);
                invalid.extend(error.suspects);
            }
        }
    };
    let is_valid = |mutant: &Mutant| !invalid.contains(&mutant.name);
    let sample = Vec::from_iter(drawn.into_iter().filter(is_valid).take(count));
    Mutant::write_all(&sample, &work.join("sample"))?;
    let mutants = Vec::from_iter(sample.iter().cloned().chain(earlier.into_iter().filter(is_valid)));

    let search = |mutants: &[Mutant], inputs, seconds: u32| {
        let runner = Runner::new(SourceCopy::program(work), &options.limits, inputs);
        runner.survey()?;
        runner.search(mutants, seconds.into())
    };
    let by_seeds = search(&mutants, options.seeds.clone().map(Input::Seed).collect(), options.seed_seconds)?;
    mutants.iter().zip(&by_seeds).for_each(|(mutant, search)| search.print(mutant, "seed", options.json));
    let survivors = mutants.iter().zip(&by_seeds).filter(|(_, search)| search.found.is_none());
    let survivors = Vec::from_iter(survivors.map(|(mutant, _)| mutant.clone()));

    let mut by_tests = Vec::new();
    if options.test_seconds > 0 && !survivors.is_empty() {
        let packages = copy.packages(&survivors).into_iter().flat_map(|package| ["--package", package]);
        let unit_tests = copy.cargo_build(&Vec::from_iter(packages.chain(["--tests"])), &compiled, work)?;
        let tests = Test::all(&(unit_tests.map_err(|error| error.report())? + &artifacts))?;
        by_tests = search(&survivors, tests.into_iter().map(Input::Test).collect(), options.test_seconds)?;
        survivors.iter().zip(&by_tests).for_each(|(mutant, search)| search.print(mutant, "test", options.json));
    }
    // The sample comes first in both lists.
    let by_seeds = &by_seeds[..sample.len()];
    by_tests.truncate(by_seeds.iter().filter(|search| search.found.is_none()).count());
    print_scores(by_seeds, &by_tests, candidates, options.json);
    Ok(())
}

fn print_scores(by_seeds: &[Search], by_tests: &[Search], places: usize, json: bool) {
    // The runs without a mutant do not count.
    let [(seeds, seeds_rate), (tests, tests_rate)] = [by_seeds, by_tests].map(|searches| {
        let found = searches.iter().filter(|search| search.found.is_some()).count();
        let minutes = searches.iter().map(|search| search.seconds).sum::<f64>() / 60.0;
        (found, if minutes > 0.0 { found as f64 / minutes } else { 0.0 })
    });
    let (drawn, both) = (by_seeds.len(), seeds + tests);
    if json {
        let scores = json!({
            "mutants": drawn, "missed": drawn - both, "places": places, "by_seeds": seeds, "by_tests": tests,
            "seed_kills_per_cpu_minute": seeds_rate, "test_kills_per_cpu_minute": tests_rate,
        });
        say!("{}", with_schema(scores));
        return;
    }
    say!("seeds find {seeds} of {drawn} mutants, {seeds_rate:.1} per CPU minute");
    if !by_tests.is_empty() {
        say!("seeds and tests find {both} of {drawn}; tests find {tests_rate:.1} per CPU minute");
    }
    say!("The mutants were drawn from {places} places. Some survivors may be equivalent or harmless.");
}
