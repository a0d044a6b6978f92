//! `kauri-sim run`: one plan, or many seeds on all cores.
//!
//! Invariant: which seed ran on which core changes nothing but the order in which lines are printed.

use std::{
    fs::File,
    io::{Read as _, Write as _},
    ops::Range,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{atomic::AtomicU64, mpsc},
    thread,
};

use kauri_sim::{
    cluster,
    failure::Failure,
    plan::{Fault, Focus, Plan},
    report::{
        junit::{self, Case},
        summary::{self, Summary},
        trace::{self, Kind, Trace},
    },
    run::Outcome,
    workload::Workload,
};
use slog::{Logger, o};

use super::{
    Failed,
    arguments::{self, Jobs},
    now,
    print::say,
    progress::Progress,
    source::{PlanOptions, Source},
    verdict,
};

/// In a range, one in this many seeds runs twice in this process and once in another.
const REPEAT_EVERY: u64 = 64;
/// The most failures printed as text. The rest are only counted.
const PRINTED_FAILURES_MAX: u64 = 10;
/// Above this many seeds, the progress line estimates the number of selected seeds instead of counting them.
const COUNTED_MAX: u64 = 10_000;
/// The kinds of events that `--trace` prints. `kauri-sim trace` supports all kinds.
const TRACED: &[Kind] = &[Kind::Process, Kind::Fault, Kind::Client];
/// The name of the check that fails if two runs of a plan end with different hashes.
const DETERMINISM: &str = "determinism";

/// Runs a seed, many seeds or a plan, and checks the result
///
/// A failure is printed with the rule that was broken, and the commands that examine it. In a range, every 64th seed
/// runs twice in this process and once in another, and the hashes must be equal.
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  kauri-sim run 7\n  kauri-sim run 0..500 --junit report.xml\n  \
    kauri-sim plan --example > my.plan && kauri-sim run my.plan --trace")]
pub(super) struct Options {
    /// A seed, the seeds A to B-1, or a file with a plan
    #[arg(value_name = "SEED|A..B|FILE", default_value = "0..10", value_parser = input)]
    input: Input,
    /// The spelling of the other commands
    #[arg(long, hide = true, conflicts_with = "input", value_parser = arguments::seeds)]
    seeds: Option<Range<u64>>,
    /// Print the counters too: records, fault effects, coverage points and the hash
    #[arg(long, short)]
    verbose: bool,
    /// Print what happens in a single run
    #[arg(long)]
    trace: bool,
    /// Print what the nodes log in a single run
    #[arg(long)]
    log: bool,
    /// Run only the seeds whose clusters change their size, a quarter of all
    #[arg(long)]
    elastic: bool,
    /// Run only the seeds with several nodes on one host, a quarter of all
    #[arg(long)]
    hosts: bool,
    /// Run only the seeds that have this workload, named by the first word of its line in a plan
    #[arg(long, value_name = "WORD", value_parser = workload)]
    with: Option<String>,
    /// Run only the seeds with a small plan of this focus, or with none
    #[arg(long, value_parser = [&Focus::ALL.map(Focus::name)[..], &["none"]].concat())]
    focus: Option<String>,
    /// Run everything twice and compare the hashes
    #[arg(long)]
    twice: bool,
    /// Run everything in another build of kauri-sim too, and compare the hashes
    #[arg(long, value_name = "PROGRAM")]
    against: Option<PathBuf>,
    /// Fail if no run reaches one of the coverage points; a few hundred seeds reach them all
    #[arg(long)]
    reach_all: bool,
    /// Write a report that CI systems show as tests
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    #[command(flatten)]
    jobs: Jobs,
    #[command(flatten)]
    plans: PlanOptions,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Clone)]
enum Input {
    /// A seed or a file.
    One(String),
    Seeds(Range<u64>),
}

/// The outcome of one plan, and whether its runs agreed.
struct Finished {
    source: Source,
    outcome: Outcome,
    repeated: bool,
    /// Real time for all its runs.
    seconds: f64,
    /// The command that shows nondeterminism again, which a single run cannot.
    comparison: Option<String>,
}

/// What is kept of all runs.
#[derive(Default)]
struct Results {
    summary: Summary,
    cases: Vec<Case>,
}

fn input(text: &str) -> Result<Input, &'static str> {
    if text.contains("..") && text.chars().all(|it| it.is_ascii_digit() || it == '.') {
        return arguments::seeds(text).map(Input::Seeds);
    }
    Ok(Input::One(text.to_owned()))
}

fn workload(word: &str) -> Result<String, &'static str> {
    Workload::default().has(word).map(|_| word.to_owned()).ok_or("no workload has this name; see `kauri-sim plan 1`")
}

pub(super) fn run(options: Options) -> Result<(), Failed> {
    let input = options.seeds.clone().map_or_else(|| options.input.clone(), Input::Seeds);
    if let Some(program) = &options.against {
        check_other_build(program, &options.plans)?;
    }
    let unwritable = |error| {
        let file = options.junit.as_deref().unwrap_or(Path::new("")).display();
        Failed::Usage(format!("{file} cannot be written: {error}"))
    };
    // Create the file first, so that a bad path fails at once.
    let report = options.junit.as_ref().map(File::create).transpose().map_err(unwritable)?;
    let Results { summary, cases } = match input {
        Input::One(plan) => options.run_one(options.plans.with(plan))?,
        Input::Seeds(seeds) => options.run_seeds(&seeds)?,
    };
    if options.verbose && !options.json {
        say!("{}", summary.counters());
    }
    if let Some(mut report) = report {
        report.write_all(junit::report(cases).as_bytes()).map_err(unwritable)?;
    }
    let unreached = if options.reach_all { summary.unreached() } else { Vec::new() };
    for point in &unreached {
        eprintln!("FAIL  no run reached the coverage point {}: {}", point.name(), point.description());
    }
    if summary.failures > 0 || !unreached.is_empty() { Err(Failed::Verdict) } else { Ok(()) }
}

impl Options {
    fn run_one(&self, source: Source) -> Result<Results, Failed> {
        if self.elastic || self.hosts || self.with.is_some() || self.focus.is_some() {
            return Err(Failed::Usage(
                "--elastic, --with and --focus choose among seeds: give a range A..B".to_owned(),
            ));
        }
        let finished = self.finish(&source.plan()?, source, false);
        let Finished { source, outcome, .. } = &finished;
        if self.json {
            say!("{}", summary::outcome_json(outcome));
        } else {
            say!("{}", finished.failure_text().unwrap_or_else(|| verdict::passed(source, outcome)));
            // A seed has dozens of faults, but the author of a plan meant each one.
            if outcome.failure.is_none() && source.name() == source.plan || self.verbose {
                outcome.idle.iter().for_each(|timed| say!("      changed nothing: {timed}"));
            }
            if outcome
                .idle
                .iter()
                .any(|timed| source.name() == source.plan && matches!(timed.fault, Fault::Disk { .. }))
            {
                say!("      a disk may lose data only with a line such as `budget disks=1`, or `budget over=true`");
            }
            if self.verbose {
                say!("hash: {:016x}", outcome.digest);
            }
        }
        let mut results = Results::default();
        results.add(&finished, self);
        Ok(results)
    }

    fn run_seeds(&self, seeds: &Range<u64>) -> Result<Results, Failed> {
        if self.trace || self.log {
            return Err(Failed::Usage("--trace and --log show a single run: give a seed or a file".to_owned()));
        }
        let next = AtomicU64::new(seeds.start);
        let (sender, receiver) = mpsc::channel();
        let mut results = Results::default();
        // Counting the selected seeds of a huge range is too slow, so estimate them from its beginning.
        let all = seeds.end - seeds.start;
        let selected = seeds.clone().take(COUNTED_MAX as usize).filter(|seed| self.selects(*seed)).count();
        let total = (u128::from(all) * selected as u128 / u128::from(all.clamp(1, COUNTED_MAX))) as u64;
        let mut progress = Progress::new(total, "seeds");
        thread::scope(|scope| {
            for sender in vec![sender; self.jobs.threads(seeds)] {
                let claimed = std::iter::from_fn(|| arguments::take_seed(&next, seeds.end));
                scope.spawn(move || {
                    claimed.filter(|seed| self.selects(*seed)).try_for_each(|seed| {
                        let is_sampled = seed.is_multiple_of(REPEAT_EVERY);
                        sender.send(self.finish(&self.plans.draw(seed), self.plans.with(seed), is_sampled)).ok()
                    })
                });
            }
            for finished in receiver {
                results.add(&finished, self);
                let Finished { source, outcome, .. } = &finished;
                progress.clear();
                match finished.failure_text() {
                    Some(_) if self.json => say!("{}", summary::outcome_json(outcome)),
                    Some(text) if results.summary.failures <= PRINTED_FAILURES_MAX => say!("{text}"),
                    None if !outcome.healed => eprintln!("{}", verdict::passed(source, outcome)),
                    _ => {}
                }
                progress.show(&results.summary);
            }
        });
        progress.clear();
        let summary = &results.summary;
        if summary.seeds == 0 {
            return Err(Failed::Usage("no seed of this range was selected, so nothing ran: use more seeds".to_owned()));
        } else if self.json {
            say!("{}", summary.json());
        } else {
            say!("{}", summary.verdict());
            if summary.partly_checked > 0 {
                say!("      {} passed without some checks, which `kauri-sim run SEED` names", summary.partly_checked);
            }
        }
        Ok(results)
    }

    fn selects(&self, seed: u64) -> bool {
        (!self.elastic || Plan::is_elastic_seed(seed))
            && (!self.hosts || self.plans.draw(seed).has_hosts())
            && self.with.as_ref().is_none_or(|word| self.plans.draw(seed).workload.has(word) == Some(true))
            && self.focus.as_ref().is_none_or(|name| self.plans.draw(seed).focus.map_or("none", Focus::name) == name)
    }

    /// Runs a plan, and repeats it as the options say. A sampled one also runs in another process.
    fn finish(&self, plan: &Plan, source: Source, is_sampled: bool) -> Finished {
        let began = now();
        let trace = if self.trace { Trace::to(TRACED, |traced| say!("{traced}")) } else { Trace::default() };
        let logger = if self.log { trace::printing_logger() } else { Logger::root(slog::Discard, o!()) };
        let mut outcome = cluster::run(plan, logger, trace);
        let is_twice = self.twice || is_sampled;
        let repeated = outcome.failure.is_none() && (is_twice || self.against.is_some());
        let compare = || {
            if is_twice {
                repeat(plan, &outcome)?;
            }
            if is_sampled {
                run_in_another_process(&outcome, &source)?;
            }
            self.against.iter().try_for_each(|program| run_in(program, &outcome, &source))
        };
        let difference = repeated.then(compare).and_then(Result::err);
        let comparison = difference.is_some().then(|| self.comparison(&source, is_sampled));
        outcome.failure = outcome.failure.or(difference.map(|explanation| Failure::new(DETERMINISM, explanation)));
        let repeated = repeated && comparison.is_none();
        Finished { source, outcome, repeated, seconds: began.elapsed().as_secs_f64(), comparison }
    }

    /// The command that compares the runs of a plan as [`Options::finish`] did.
    fn comparison(&self, source: &Source, is_sampled: bool) -> String {
        let sampled = source.plan.parse::<u64>().ok().filter(|_| is_sampled);
        let source = self.plans.with(sampled.map_or(source.plan.clone(), |seed| format!("{seed}..{}", seed + 1)));
        let against = self.against.as_ref().map(|program| format!(" --against {}", program.display()));
        format!("kauri-sim run {source}{}{}", if self.twice { " --twice" } else { "" }, against.unwrap_or_default())
    }
}

impl Finished {
    fn failure_text(&self) -> Option<String> {
        Some(verdict::failed(&self.source, self.outcome.failure.as_ref()?, self.comparison.as_deref()))
    }
}

impl Results {
    fn add(&mut self, Finished { source, outcome, repeated, seconds, comparison }: &Finished, options: &Options) {
        self.summary.add(outcome);
        self.summary.repeated += u64::from(*repeated);
        if options.junit.is_some() {
            let command = comparison.clone().unwrap_or_else(|| format!("kauri-sim run {source}"));
            self.cases.push(Case {
                seed: outcome.seed,
                name: source.name(),
                seconds: *seconds,
                failure: outcome.failure.clone().map(|failure| (failure, command)),
                not_checked: outcome.not_checked.clone(),
            });
        }
    }
}

/// Checks up front that `program` is a build of `kauri-sim` that can run these seeds.
fn check_other_build(program: &Path, options: &PlanOptions) -> Result<(), Failed> {
    let refused = |why: String| Failed::Usage(format!("--against {}: {why}", program.display()));
    let mut command = Command::new(program);
    command.args(["plan", "0"]).args(options.words().split_whitespace());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().map_err(|error| refused(format!("it cannot be run: {error}")))?;
    let expected = "seed 0\n";
    let mut output = Vec::new();
    // Limit the read: an unrelated program might print forever.
    let read = child.stdout.take().expect("stdout is piped").take(expected.len() as u64).read_to_end(&mut output);
    // The child may have exited already.
    drop(child.kill());
    drop(child.wait());
    if read.is_err() || output != expected.as_bytes() {
        return Err(refused("it is no kauri-sim, or knows less: it does not print the plan of seed 0".to_owned()));
    }
    Ok(())
}

/// Runs a plan again, which must end with the same hash.
fn repeat(plan: &Plan, outcome: &Outcome) -> Result<(), String> {
    let again = cluster::run_quietly(plan);
    if again.digest == outcome.digest {
        return Ok(());
    }
    Err(format!("two runs ended with {:016x} and {:016x}", outcome.digest, again.digest))
}

/// Runs the seed in a new process, to detect a dependence on addresses or hash seeds.
fn run_in_another_process(outcome: &Outcome, source: &Source) -> Result<(), String> {
    // This path works even if the executable has been replaced.
    let own_program = Path::new("/proc/self/exe");
    if own_program.exists() {
        return run_in(own_program, outcome, source);
    }
    let program = std::env::current_exe().map_err(|error| format!("this program is not found again: {error}"))?;
    run_in(&program, outcome, source)
}

fn run_in(program: &Path, outcome: &Outcome, source: &Source) -> Result<(), String> {
    let mut command = Command::new(program);
    command.args(["run", &source.plan, "--json"]);
    command.args(source.options.words().split_whitespace());
    let output = command.output().map_err(|error| format!("{} did not run: {error}", program.display()))?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let expected = format!("\"hash\":\"{:016x}\"", outcome.digest);
    if printed.contains(&expected) {
        Ok(())
    } else {
        Err(format!("expected {expected}, and {} ended with {}", program.display(), printed.trim()))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::command::Cli;

    fn options(words: &str) -> Options {
        let line = format!("kauri-sim run 1..100 {words}");
        let Ok(Cli::Run(options)) = Cli::try_parse_from(line.split_whitespace()) else { panic!("{line}") };
        options
    }

    #[test]
    fn the_printed_command_repeats_the_comparison() {
        let command = |words, seed, is_sampled| options(words).comparison(&options(words).plans.with(seed), is_sampled);
        assert_eq!(command("--twice --disk-faults wipe", 7, false), "kauri-sim run 7 --disk-faults wipe --twice");
        assert_eq!(command("", 64, true), "kauri-sim run 64..65");
        assert_eq!(command("--against old/kauri-sim", 7, false), "kauri-sim run 7 --against old/kauri-sim");
    }

    #[test]
    fn against_refuses_programs_other_than_kauri_sim() {
        for program in ["/nonexistent", "/", "true", "yes"] {
            let error = check_other_build(Path::new(program), &options("").plans).expect_err(program).to_string();
            assert!(error.starts_with(&format!("--against {program}: it ")), "{error}");
        }
    }
}
