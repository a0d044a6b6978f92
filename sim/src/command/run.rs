//! `kauri-sim run`: many seeds on all cores.
//!
//! Invariant: which seed ran on which core changes nothing but the order in which lines are printed.

use std::{
    fs::File,
    io::{IsTerminal, Read as _, Write as _},
    ops::Range,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{atomic::AtomicU64, mpsc},
    thread,
    time::{Duration, Instant},
};

use kauri_sim::{
    cluster,
    failure::Failure,
    plan::Plan,
    report::{
        junit::{self, Case},
        summary::{self, Summary},
    },
    run::Outcome,
    workload::Workload,
};

use super::{
    Failed,
    arguments::{self, ChecksOption, DiskFaults, Jobs},
    now,
    print::say,
};

/// Without `--twice`, one in this many seeds runs twice in this process and once in another.
const REPEAT_EVERY: u64 = 64;
/// The most failures printed as text. The rest are only counted.
const PRINTED_FAILURES_MAX: u64 = 10;
/// Above this many seeds, the progress line estimates the number of selected seeds instead of counting them.
const COUNTED_MAX: u64 = 10_000;

/// The name of the check that fails if two runs of a seed end with different hashes.
const DETERMINISM: &str = "determinism";

/// One seed's outcome, and whether its runs agreed.
struct Verdict {
    outcome: Outcome,
    repeated: bool,
    /// Real time for all runs of the seed.
    seconds: f64,
}

/// Runs many seeds on all cores and checks each
///
/// The first failures are printed with the command that replays them. Every 64th seed runs twice in this process
/// and once in another, and the hashes must be equal.
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim run --seeds 0..500 --junit report.xml")]
pub(super) struct Options {
    /// The seeds A to B-1
    #[arg(long, value_name = "A..B", value_parser = arguments::seeds)]
    seeds: Range<u64>,
    /// Run only the seeds whose clusters change their size, a quarter of all
    #[arg(long)]
    elastic: bool,
    /// Run only the seeds that have this workload, named by the first word of its line in a plan
    #[arg(long, value_name = "WORD", value_parser = workload)]
    with: Option<String>,
    /// Run every seed twice and compare the hashes
    #[arg(long)]
    twice: bool,
    /// Run every seed in another build of kauri-sim too, and compare the hashes
    #[arg(long, value_name = "PROGRAM")]
    against: Option<PathBuf>,
    /// Fail if no run reaches one of the expected states; a few hundred seeds reach them all
    #[arg(long)]
    reach_all: bool,
    /// Write a report that CI systems show as tests
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    #[command(flatten)]
    jobs: Jobs,
    #[command(flatten)]
    disk_faults: DiskFaults,
    #[command(flatten)]
    checks: ChecksOption,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

fn workload(word: &str) -> Result<String, &'static str> {
    Workload::default().has(word).map(|_| word.to_owned()).ok_or("no workload has this name; see `kauri-sim plan 1`")
}

impl Options {
    fn selects(&self, seed: u64) -> bool {
        (!self.elastic || Plan::is_elastic_seed(seed))
            && self.with.as_ref().is_none_or(|word| self.disk_faults.draw(seed).workload.has(word) == Some(true))
    }

    /// The options that determine a seed's plan, for another command, each with a leading space.
    fn words(&self) -> String {
        self.disk_faults.words() + &self.checks.words()
    }
}

pub(super) fn run(options: Options) -> Result<(), Failed> {
    if let Some(program) = &options.against {
        check_other_build(program, &options)?;
    }
    let unwritable = |error| {
        let file = options.junit.as_deref().unwrap_or(Path::new("")).display();
        Failed::Usage(format!("{file} cannot be written: {error}"))
    };
    // Create the file first, so that a bad path fails at once.
    let mut report = options.junit.as_ref().map(File::create).transpose().map_err(unwritable)?;
    let (summary, cases) = run_all(&options);
    if summary.seeds == 0 {
        return Err(Failed::Usage("no seed of this range was selected, so nothing ran: use more --seeds".to_owned()));
    }
    if options.json {
        say!("{}", summary.json());
    } else {
        say!("{}", summary.text());
    }
    if let Some(report) = &mut report {
        report.write_all(junit::report(cases).as_bytes()).map_err(unwritable)?;
    }
    let unreached = if options.reach_all { summary.unreached() } else { Vec::new() };
    for mark in &unreached {
        eprintln!("no run came to this: {} ({})", mark.description(), mark.name());
    }
    if summary.failures > 0 || !unreached.is_empty() { Err(Failed::Verdict) } else { Ok(()) }
}

fn run_all(options: &Options) -> (Summary, Vec<Case>) {
    let next = AtomicU64::new(options.seeds.start);
    let (verdicts, results) = mpsc::channel();
    let mut summary = Summary::default();
    let mut cases = Vec::new();
    // Counting the selected seeds of a huge range is too slow, so estimate them from its beginning.
    let all = options.seeds.end - options.seeds.start;
    let selected = options.seeds.clone().take(COUNTED_MAX as usize).filter(|seed| options.selects(*seed)).count();
    let total = (u128::from(all) * selected as u128 / u128::from(all.clamp(1, COUNTED_MAX))) as u64;
    let mut progress = Progress::new(total, "seeds");
    thread::scope(|scope| {
        for _ in 0..options.jobs.threads(&options.seeds) {
            let verdicts = verdicts.clone();
            let next = &next;
            scope.spawn(move || {
                while let Some(seed) = arguments::take_seed(next, options.seeds.end) {
                    if options.selects(seed) && verdicts.send(run_seed(seed, options)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(verdicts);
        for Verdict { outcome, repeated, seconds } in results {
            summary.add(&outcome);
            if options.junit.is_some() {
                let failure = outcome.failure.clone().map(|failure| {
                    let command = replay(outcome.seed, &failure, options);
                    (failure, command)
                });
                cases.push(Case { seed: outcome.seed, seconds, failure, not_checked: outcome.not_checked.clone() });
            }
            if !outcome.healed && outcome.failure.is_none() {
                progress.clear();
                outcome.not_checked.iter().for_each(|what| eprintln!("seed {} not checked: {what}", outcome.seed));
            }
            summary.repeated += u64::from(repeated);
            if let Some(failure) = &outcome.failure
                && (options.json || summary.failures <= PRINTED_FAILURES_MAX)
            {
                progress.clear();
                print_failure(&outcome, failure, options);
            }
            progress.show(&summary);
        }
    });
    progress.clear();
    (summary, cases)
}

/// Checks up front that `program` is a build of `kauri-sim` that can run these seeds.
fn check_other_build(program: &Path, options: &Options) -> Result<(), Failed> {
    let refused = |why: String| Failed::Usage(format!("--against {}: {why}", program.display()));
    let seed = options.seeds.start;
    let mut command = Command::new(program);
    command.args(["plan", &seed.to_string()]).args(options.words().split_whitespace());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().map_err(|error| refused(format!("it cannot be run: {error}")))?;
    let expected = format!("seed {seed}\n");
    let mut output = Vec::new();
    // Limit the read: an unrelated program might print forever.
    let read = child.stdout.take().expect("stdout is piped").take(expected.len() as u64).read_to_end(&mut output);
    // The child may have exited already.
    drop(child.kill());
    drop(child.wait());
    if read.is_err() || output != expected.as_bytes() {
        return Err(refused(format!("it is no kauri-sim, or knows less: it does not print the plan of seed {seed}")));
    }
    Ok(())
}

/// The command that reproduces a seed's failure.
fn replay(seed: u64, failure: &Failure, options: &Options) -> String {
    let words = options.words();
    if failure.checker != DETERMINISM {
        return format!("kauri-sim replay {seed}{words}");
    }
    // A single run cannot show nondeterminism, so repeat the comparison.
    let twice = if options.twice || seed.is_multiple_of(REPEAT_EVERY) { " --twice" } else { "" };
    let against = options.against.as_ref().map(|program| format!(" --against {}", program.display()));
    let against = against.unwrap_or_default();
    format!("kauri-sim run --seeds {seed}..{}{twice}{against}{words}", seed + 1)
}

fn run_seed(seed: u64, options: &Options) -> Verdict {
    let began = now();
    let plan = options.checks.apply(options.disk_faults.draw(seed));
    let mut outcome = cluster::run_quietly(&plan);
    let sampled = seed.is_multiple_of(REPEAT_EVERY);
    let mut repeated = false;
    if outcome.failure.is_none() && (options.twice || sampled) {
        outcome.failure = repeat(&plan, &outcome).err();
        repeated = outcome.failure.is_none();
        if repeated
            && sampled
            && let Err(explanation) = run_in_another_process(&outcome, options)
        {
            outcome.failure = Some(Failure::new(DETERMINISM, explanation));
        }
    }
    if outcome.failure.is_none()
        && let Some(program) = &options.against
    {
        match run_in(program, &outcome, options) {
            Ok(()) => repeated = true,
            Err(explanation) => outcome.failure = Some(Failure::new(DETERMINISM, explanation)),
        }
    }
    Verdict { outcome, repeated, seconds: began.elapsed().as_secs_f64() }
}

/// Runs a plan again, which must end with the same hash.
fn repeat(plan: &Plan, outcome: &Outcome) -> Result<(), Failure> {
    let again = cluster::run_quietly(plan);
    if again.digest == outcome.digest {
        return Ok(());
    }
    let explanation = format!("two runs ended with {:016x} and {:016x}", outcome.digest, again.digest);
    Err(Failure::new(DETERMINISM, explanation))
}

/// Runs the seed in a new process, to detect a dependence on addresses or hash seeds.
fn run_in_another_process(outcome: &Outcome, options: &Options) -> Result<(), String> {
    // This path works even if the executable has been replaced.
    let own_program = Path::new("/proc/self/exe");
    if own_program.exists() {
        return run_in(own_program, outcome, options);
    }
    let program = std::env::current_exe().map_err(|error| format!("this program is not found again: {error}"))?;
    run_in(&program, outcome, options)
}

fn run_in(program: &Path, outcome: &Outcome, options: &Options) -> Result<(), String> {
    let mut command = Command::new(program);
    command.args(["replay", &outcome.seed.to_string(), "--json"]);
    command.args(options.words().split_whitespace());
    let output = command.output().map_err(|error| format!("{} did not run: {error}", program.display()))?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let expected = format!("\"hash\":\"{:016x}\"", outcome.digest);
    if printed.contains(&expected) {
        Ok(())
    } else {
        Err(format!("expected {expected}, and {} ended with {}", program.display(), printed.trim()))
    }
}

fn print_failure(outcome: &Outcome, failure: &Failure, options: &Options) {
    if options.json {
        say!("{}", summary::outcome_json(outcome));
        return;
    }
    say!("seed {} failed: {failure}", outcome.seed);
    say!("  replay with: {}", replay(outcome.seed, failure, options));
}

/// Shows progress: a line updated in place on a terminal, and periodic lines otherwise.
pub(super) struct Progress {
    total: u64,
    /// What is counted, in the plural.
    unit: &'static str,
    began: Instant,
    shown: Option<Instant>,
    is_terminal: bool,
}

impl Progress {
    pub(super) fn new(total: u64, unit: &'static str) -> Self {
        Self { total, unit, began: now(), shown: None, is_terminal: std::io::stderr().is_terminal() }
    }

    pub(super) fn show(&mut self, summary: &Summary) {
        let pause = if self.is_terminal { Duration::from_millis(200) } else { Duration::from_secs(20) };
        let elapsed = self.began.elapsed();
        if self.shown.is_some_and(|shown| shown.elapsed() < pause) && summary.seeds < self.total {
            return;
        }
        self.shown = Some(self.began + elapsed);
        let seconds = elapsed.as_secs_f64().max(0.001);
        let unit = self.unit;
        let line = format!(
            "{} of {} {unit}, {} failures, {:.0} {unit} per minute, {:.0} simulated seconds per second",
            summary.seeds,
            self.total,
            summary.failures,
            summary.seeds as f64 * 60.0 / seconds,
            summary.simulated_seconds as f64 / seconds
        );
        if self.is_terminal {
            eprint!("\r{line}\x1b[K");
        } else {
            eprintln!("{line}");
        }
        // Ignore errors: the progress line is optional.
        drop(std::io::stderr().flush());
    }

    pub(super) fn clear(&mut self) {
        if self.is_terminal {
            self.shown = None;
            eprint!("\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::command::Cli;

    fn options(words: &str) -> Options {
        let line = format!("kauri-sim run --seeds 1..100 {words}");
        let Ok(Cli::Run(options)) = Cli::try_parse_from(line.split_whitespace()) else { panic!("{line}") };
        options
    }

    #[test]
    fn the_printed_command_reproduces_the_failure() {
        let differs = Failure::new(DETERMINISM, "two runs ended with 1 and 2");
        let twice = options("--twice --disk-faults wipe");
        assert_eq!(replay(7, &differs, &twice), "kauri-sim run --seeds 7..8 --twice --disk-faults wipe");
        assert_eq!(replay(64, &differs, &options("")), "kauri-sim run --seeds 64..65 --twice");
        let against = options("--against old/kauri-sim");
        assert_eq!(replay(7, &differs, &against), "kauri-sim run --seeds 7..8 --against old/kauri-sim");
        assert_eq!(replay(7, &Failure::new("order", "x"), &twice), "kauri-sim replay 7 --disk-faults wipe");
    }

    #[test]
    fn against_refuses_programs_other_than_kauri_sim() {
        for program in ["/nonexistent", "/", "true", "yes"] {
            let error = check_other_build(Path::new(program), &options("")).expect_err(program).to_string();
            assert!(error.starts_with(&format!("--against {program}: it ")), "{error}");
        }
    }
}
