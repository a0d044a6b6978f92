//! `kauri-sim mutants`: checks that every planted bug is found, by the simulator or by the test that it names.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::PathBuf,
};

use kauri_sim::{plan::Plan, report::with_schema};
use serde_json::json;

use super::{
    Failed, arguments,
    mutation::{self, Directories, Input, Limits, Mutant, Runner, SourceCopy, Test},
    print::say,
};

/// Builds a copy of the source with the planted bugs, and reports the first seed that finds each
///
/// If a bug names a test, that test runs instead: it must pass without the bug, and fail with it.
/// Fails if a bug is not found. Needs cargo. In the copy's programs, KAURI_MUTANT=NAME selects a bug.
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  kauri-sim mutants --only acknowledge-before-sync\n  \
    kauri-sim mutants --group transaction --seeds 0..500\n  \
    kauri-sim mutants --from target/mutants/sample --only 1-017 --seeds 200..1000")]
pub(super) struct Options {
    /// The seeds to try; a test gets them as KAURI_SIM_SEEDS
    #[arg(long, value_name = "A..B", default_value = "0..200", value_parser = arguments::few_seeds)]
    seeds: Range<u64>,
    /// Run only the seeds whose clusters change their size, a quarter of all
    #[arg(long)]
    elastic: bool,
    /// Try these plans after the seeds
    #[arg(long, value_name = "DIRECTORY")]
    plans: Option<PathBuf>,
    /// Search only for these bugs
    #[arg(long, value_name = "NAME[,...]", value_delimiter = ',')]
    only: Vec<String>,
    /// Search only for the bugs whose files have the line `group: NAME`
    #[arg(long, value_name = "NAME", conflicts_with = "only")]
    group: Option<String>,
    /// The files that describe the bugs [default: sim/mutants in the source]
    #[arg(long, value_name = "DIRECTORY")]
    from: Option<PathBuf>,
    /// First run every seed without a bug, to skip those that do not reach one; this pays if many bugs are rare
    #[arg(long)]
    survey: bool,
    /// Only write the copy and print its path, for example to build a node with the bugs
    #[arg(long)]
    copy_only: bool,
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
    let original = SourceCopy::read(source)?;
    let from = options.from.clone().unwrap_or_else(|| source.join("sim/mutants"));
    let mutants = Mutant::read_all(&from)?;
    if mutants.is_empty() {
        return Err(Failed::Usage(format!("{} has no file NAME.mutant", from.display())));
    }
    let selected = select(&mutants, &options)?;
    let seeds = options.seeds.clone().filter(|seed| !options.elastic || Plan::is_elastic_seed(*seed));
    let plans = options.plans.as_ref().map(|directory| mutation::files_of(directory, "plan")).transpose()?;
    if plans.as_ref().is_some_and(Vec::is_empty) {
        return Err(Failed::Usage("the directory of --plans has no file NAME.plan".to_owned()));
    }
    let inputs: Vec<_> = seeds.map(Input::Seed).chain(plans.into_iter().flatten().map(Input::Plan)).collect();

    // The copy has all bugs, so that another selection needs no new build.
    let copy = original.with(&mutants, &BTreeSet::new())?;
    if options.copy_only {
        say!("{}", copy.write(work)?.display());
        return Ok(());
    }
    let mut by_test: BTreeMap<_, Vec<Mutant>> = BTreeMap::new();
    for mutant in selected {
        by_test.entry(&mutant.test).or_default().push(mutant.clone());
    }
    let count: usize = by_test.values().map(Vec::len).sum();
    let mut missed = count;
    for (test, selected) in by_test {
        missed -= if let Some(test) = test {
            Test::build(test, &copy, &mutants, work)?.search(
                &selected,
                &options.seeds,
                &options.limits,
                options.json,
            )?
        } else {
            copy.build(&mutants, work)?.map_err(|error| error.report())?;
            let runner = Runner::new(SourceCopy::program(work), &options.limits, inputs.clone());
            if options.survey {
                runner.survey()?;
            }
            let searches = runner.search(&selected, f64::INFINITY)?;
            selected.iter().zip(&searches).for_each(|(mutant, search)| search.print(mutant, "seed", options.json));
            searches.iter().filter(|search| search.found.is_some()).count()
        };
    }
    if options.json {
        say!("{}", with_schema(json!({ "mutants": count, "missed": missed })));
    } else {
        say!("{count} planted bugs, {missed} not found");
    }
    if missed > 0 { Err(Failed::Verdict) } else { Ok(()) }
}

/// The bugs that `--group` or `--only` names, or else all.
fn select<'a>(mutants: &'a [Mutant], options: &Options) -> Result<Vec<&'a Mutant>, Failed> {
    if let Some(group) = options.group.as_deref() {
        let groups: BTreeSet<&str> = mutants.iter().filter_map(|mutant| mutant.group.as_deref()).collect();
        if !groups.contains(group) {
            let known = if groups.is_empty() { "none".to_owned() } else { Vec::from_iter(groups).join(", ") };
            return Err(Failed::Usage(format!("there is no group \"{group}\" of planted bugs; there are: {known}")));
        }
        return Ok(mutants.iter().filter(|mutant| mutant.group == options.group).collect());
    }
    let only = &options.only;
    let names: Vec<&str> = mutants.iter().map(|mutant| mutant.name.as_str()).collect();
    if let Some(unknown) = only.iter().find(|name| !names.contains(&name.as_str())) {
        return Err(Failed::Usage(format!("there is no planted bug \"{unknown}\"; there are: {}", names.join(", "))));
    }
    Ok(mutants.iter().filter(|mutant| only.is_empty() || only.contains(&mutant.name)).collect())
}
