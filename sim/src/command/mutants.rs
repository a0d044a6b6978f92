//! `kauri-sim mutants`: checks that every planted bug is found, and measures how soon.
//!
//! Invariant: the reported seed is the lowest in its range that finds the bug, regardless of the core count. Searches
//! run round-robin in time slices, so that hard bugs do not starve the others. If no seed finds a bug, the saved plans
//! are tried, because they reproduce rare states.

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    ops::Range,
    sync::{Mutex, atomic::AtomicU64},
    thread,
    time::Duration,
};

use kauri_sim::{
    cluster,
    failure::Failure,
    fault::mutant,
    plan::Plan,
    report::{summary::failure_json, with_schema},
};
use serde_json::json;

use super::{
    Failed,
    arguments::{self, Jobs, Media},
    now,
    print::say,
    run::repeat,
    source,
};

/// Caps `--budget` at one year, so that the deadline cannot overflow.
const BUDGET_SECONDS_MAX: u64 = 365 * 86_400;
/// Caps `--campaigns` to bound memory: each campaign allocates one `Search` per bug up front.
const CAMPAIGNS_MAX: u64 = 10_000;
/// The time slice of one search.
const TURN: Duration = Duration::from_secs(20);

/// A plan from a file.
struct SavedPlan {
    file: String,
    plan: Plan,
}

/// The failure with which a saved plan exposed a bug that the seeds missed.
struct FoundByPlan<'a> {
    file: &'a str,
    seconds: f64,
    failure: Failure,
}

/// The search for one planted bug in one range of seeds.
struct Search {
    bug: &'static str,
    first: u64,
    /// The seeds not tried yet.
    seeds: Range<u64>,
    /// Real time spent so far.
    seconds: f64,
    found: Option<(u64, Failure)>,
}

/// Plants each known bug and reports the first seed that finds it
///
/// Fails if a bug is not found.
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim mutants --only acknowledge-before-sync")]
pub(super) struct Options {
    /// The seeds of the first campaign
    #[arg(long, value_name = "A..B", default_value = "0..200", value_parser = arguments::seeds)]
    seeds: Range<u64>,
    /// Plant only these bugs
    #[arg(long, value_name = "NAME[,...]")]
    only: Option<String>,
    /// Try these plans on bugs that no seed finds
    #[arg(long, value_name = "DIRECTORY")]
    plans: Option<String>,
    /// Real time for all bugs together
    #[arg(long, value_name = "SECONDS", default_value_t = 20 * 60)]
    budget: u64,
    /// Repeat with new seeds, to give a mean and a 90th percentile
    #[arg(long, value_name = "N", default_value_t = 1)]
    campaigns: u64,
    #[command(flatten)]
    jobs: Jobs,
    #[command(flatten)]
    media: Media,
    /// Run only the seeds whose clusters change their size, a quarter of all
    #[arg(long)]
    elastic: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(options: Options) -> Result<(), Failed> {
    let Options { ref seeds, budget, campaigns, json, .. } = options;
    let plans = options.plans.as_deref().map(kept_plans).transpose()?.unwrap_or_default();
    let count = seeds.end - seeds.start;
    if !(1..=CAMPAIGNS_MAX).contains(&campaigns) || seeds.end.checked_add(campaigns.saturating_mul(count)).is_none() {
        return Err(Failed::Usage(format!(
            "--campaigns must be from 1 to {CAMPAIGNS_MAX}, and each has as many seeds of its own as --seeds names"
        )));
    }
    let mut names = mutant::names();
    if let Some(only) = &options.only {
        for name in only.split(',') {
            mutant::plant(name).map_err(|error| Failed::Usage(error.to_string()))?;
        }
        names.retain(|name| only.split(',').any(|wanted| wanted == *name));
    }
    let begins = (0..campaigns).map(|campaign| seeds.start + campaign * count);
    let searches = begins.flat_map(|first| names.iter().map(move |bug| Search::new(bug, first..first + count)));
    let mut waiting: VecDeque<Search> = searches.collect();
    let mut over: BTreeMap<&str, Vec<Search>> = BTreeMap::new();
    let mut missed = 0;
    let end = now() + Duration::from_secs(budget.min(BUDGET_SECONDS_MAX));
    while let Some(mut search) = waiting.pop_front() {
        let left = end.saturating_duration_since(now());
        if !left.is_zero() {
            search.go_on(&options, left.min(TURN));
            if search.found.is_none() && !search.seeds.is_empty() {
                waiting.push_back(search);
                continue;
            }
        }
        let bug = search.bug;
        let searches = over.entry(bug).or_default();
        searches.push(search);
        if searches.len() as u64 == campaigns {
            let is_missed = searches.iter().any(|search| search.found.is_none());
            let by_plan = if is_missed { try_plans(bug, &plans) } else { None };
            missed += u32::from(is_missed && by_plan.is_none());
            tell(bug, searches, by_plan.as_ref(), json);
        }
    }
    if json {
        say!("{}", with_schema(json!({ "mutants": names.len(), "missed": missed })));
    } else {
        say!("{} planted bugs, {missed} not found", names.len());
    }
    if missed > 0 { Err(Failed::Verdict) } else { Ok(()) }
}

/// The plans of a directory, in the order of their names.
fn kept_plans(directory: &str) -> Result<Vec<SavedPlan>, Failed> {
    let unreadable = |error| Failed::Usage(format!("{directory} cannot be read: {error}"));
    let entries = fs::read_dir(directory).map_err(unreadable)?.collect::<Result<Vec<_>, _>>().map_err(unreadable)?;
    let files = entries.iter().map(|entry| entry.path().display().to_string());
    let mut files: Vec<String> = files.filter(|file| file.ends_with(".plan")).collect();
    files.sort();
    files.into_iter().map(|file| Ok(SavedPlan { plan: source::read(&file)?, file })).collect()
}

fn try_plans<'a>(bug: &str, plans: &'a [SavedPlan]) -> Option<FoundByPlan<'a>> {
    mutant::plant(bug).expect("its name is known");
    let began = now();
    plans.iter().find_map(|SavedPlan { file, plan }| {
        let failure = cluster::run_quietly(plan).failure?;
        Some(FoundByPlan { file, seconds: began.elapsed().as_secs_f64(), failure })
    })
}

impl Search {
    fn new(bug: &'static str, seeds: Range<u64>) -> Self {
        Self { bug, first: seeds.start, seeds, seconds: 0.0, found: None }
    }

    /// Seeds that were tried, up to the one that found the bug.
    fn tried(&self) -> u64 {
        self.found.as_ref().map_or(self.seeds.start, |(seed, _)| seed + 1) - self.first
    }

    /// Tries more seeds for a while.
    fn go_on(&mut self, options: &Options, time: Duration) {
        mutant::plant(self.bug).expect("its name is known");
        // A bug that only causes nondeterminism is detected by running each seed twice.
        let repeats = mutant::is_about_determinism(self.bug);
        let began = now();
        let next = AtomicU64::new(self.seeds.start);
        let found: Mutex<Option<(u64, Failure)>> = Mutex::new(None);
        let lock = || found.lock().expect("no job panics while it holds this");
        thread::scope(|scope| {
            for _ in 0..options.jobs.threads(&self.seeds) {
                scope.spawn(|| {
                    while began.elapsed() < time {
                        let Some(seed) = arguments::take_seed(&next, self.seeds.end) else { return };
                        // Seeds below a failing one still run, because the lowest is reported.
                        if lock().as_ref().is_some_and(|(known, _)| *known < seed) {
                            return;
                        }
                        if options.elastic && !Plan::is_elastic_seed(seed) {
                            continue;
                        }
                        let plan = options.media.draw(seed);
                        let mut outcome = cluster::run_quietly(&plan);
                        if repeats && outcome.failure.is_none() {
                            outcome.failure = repeat(&plan, &outcome).err();
                        }
                        let mut first = lock();
                        if let Some(failure) = outcome.failure
                            && first.as_ref().is_none_or(|(known, _)| seed < *known)
                        {
                            *first = Some((seed, failure));
                        }
                    }
                });
            }
        });
        self.seconds += began.elapsed().as_secs_f64();
        self.seeds.start = next.into_inner();
        self.found = found.into_inner().expect("no job panics while it holds this");
    }
}

fn mean_and_p90(values: impl Iterator<Item = f64>) -> (f64, f64) {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    (mean, values[(values.len() * 9).div_ceil(10) - 1])
}

fn tell(bug: &str, searches: &[Search], by_plan: Option<&FoundByPlan<'_>>, json: bool) {
    let found_by = searches.iter().filter(|search| search.found.is_some()).count();
    let first = searches.iter().find_map(|search| search.found.as_ref());
    let (seeds, seeds_most) = mean_and_p90(searches.iter().map(|search| search.tried() as f64));
    let (seconds, seconds_most) = mean_and_p90(searches.iter().map(|search| search.seconds));
    if json {
        let failure = first.map(|(_, failure)| failure).or(by_plan.map(|found| &found.failure));
        let object = json!({
            "mutant": bug,
            "says": mutant::says(bug),
            "found": found_by == searches.len() || by_plan.is_some(),
            "seed": first.map(|(seed, _)| seed),
            "campaigns": searches.len(),
            "found_by": found_by,
            "seeds": seeds,
            "seeds_90": seeds_most as u64,
            "seconds": seconds,
            "seconds_90": seconds_most,
            "plan": by_plan.map(|found| found.file),
            "map": failure.map(failure_json),
        });
        say!("{}", with_schema(object));
        return;
    }
    match (first, searches) {
        (None, _) => {
            let tried: u64 = searches.iter().map(Search::tried).sum();
            match by_plan {
                Some(FoundByPlan { file, seconds, failure }) => {
                    say!("{bug}: not found by {tried} seeds, but by {file} after {seconds:.0} s: {failure}");
                }
                None => say!("{bug}: not found by {tried} seeds"),
            }
        }
        (Some((seed, failure)), [_]) => {
            say!("{bug}: found by seed {seed} after {seconds:.0} s: {failure}");
        }
        (Some((seed, failure)), _) => say!(
            "{bug}: found by {found_by} of {} campaigns, after {seeds:.1} seeds and {seconds:.0} s on average, and \
             nine in ten within {seeds_most:.0} seeds and {seconds_most:.0} s; first by seed {seed}: {failure}",
            searches.len()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mean_and_90th_percentile_are_computed() {
        assert_eq!(mean_and_p90([3.0].into_iter()), (3.0, 3.0));
        assert_eq!(mean_and_p90((1..=10).map(f64::from)), (5.5, 9.0));
        assert_eq!(mean_and_p90((1..=20).rev().map(f64::from)), (10.5, 18.0));
    }
}
