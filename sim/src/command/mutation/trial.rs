//! Runs mutants: each seed, plan or test is a process of its own, because a mutant may loop or allocate for ever.
//!
//! Invariant: a mutant counts as found only by an input that passes without it. The first such input is reported,
//! whatever the number of cores. Limits are in processor time, so a busy machine finds no more mutants than an idle one.

use std::{
    collections::BTreeSet,
    fmt,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use kauri_sim::report::with_schema;
use rustix::process::Signal;
use serde_json::{Value as Json, json};

use super::{
    Failed, Mutant, Test,
    copy::{REACHED, SURVEY, VARIABLE},
    failed_on,
};
use crate::command::{arguments::Jobs, print::say};

/// The memory of one run, many times what any seed needs.
const MEMORY_KIB_MAX: u64 = 4 << 20;
/// The exit code after a panic, and what a shell adds to the signal that has ended a command.
const PANICKED: i32 = 101;
const SIGNALLED: i32 = 128;

#[derive(clap::Args)]
pub(in crate::command) struct Limits {
    /// Processor time of one run; a mutant that makes a run exceed it is found
    #[arg(long, value_name = "SECONDS", default_value_t = 90, value_parser = clap::value_parser!(u32).range(3..))]
    pub(super) time_limit: u32,
    #[command(flatten)]
    jobs: Jobs,
}

#[derive(Clone)]
pub(in crate::command) enum Input {
    Seed(u64),
    Plan(PathBuf),
    Test(Test),
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Seed(seed) => write!(f, "seed {seed}"),
            Self::Plan(file) => write!(f, "{}", file.display()),
            Self::Test(test) => f.write_str(&test.full_name),
        }
    }
}

/// What the runs of one mutant have shown.
#[derive(Default)]
pub(in crate::command) struct Search {
    pub(super) tried: usize,
    /// The command that repeats the first failure, and that failure.
    pub(in crate::command) found: Option<(String, Json)>,
    /// How many inputs reach the mutant, if they were surveyed.
    pub(super) reached_by: Option<usize>,
    /// The processor time of its runs.
    pub(in crate::command) seconds: f64,
}

/// The result of one process.
struct Run {
    hash: Json,
    /// An object with `checker` and `explanation`, or null.
    failure: Json,
    reached: BTreeSet<String>,
    seconds: f64,
}

/// Runs inputs with and without mutants.
pub(in crate::command) struct Runner<'a> {
    program: PathBuf,
    limits: &'a Limits,
    inputs: Vec<Input>,
    /// Each input's run without a mutant, made when it is first needed.
    controls: Vec<OnceLock<Run>>,
}

impl<'a> Runner<'a> {
    pub(in crate::command) fn new(program: PathBuf, limits: &'a Limits, inputs: Vec<Input>) -> Self {
        Self { program, limits, controls: inputs.iter().map(|_| OnceLock::new()).collect(), inputs }
    }

    /// Runs every input without a mutant. Afterwards, mutants run only on inputs that reach them.
    pub(in crate::command) fn survey(&self) -> Result<(), Failed> {
        let count = self.inputs.len();
        self.in_parallel(count, |input| {
            if input.is_multiple_of(count.div_ceil(10)) {
                eprintln!("{input} of {count} have run without a mutant");
            }
            self.control(input).map(drop)
        })
    }

    /// Runs each mutant until it is found, or has had `seconds_max` of processor time. No run is cut short for that.
    pub(in crate::command) fn search(&self, mutants: &[Mutant], seconds_max: f64) -> Result<Vec<Search>, Failed> {
        let inputs = Vec::from_iter(mutants.iter().map(|mutant| self.inputs_for(mutant)));
        let is_surveyed = self.controls.iter().all(|control| control.get().is_some());
        let begin = |inputs: &Vec<_>| Search { reached_by: is_surveyed.then_some(inputs.len()), ..Search::default() };
        let searches = Vec::from_iter(inputs.iter().map(begin).map(Mutex::new));
        let search = |number: usize| searches[number].lock().expect("the lock is not poisoned");
        let found = || (0..mutants.len()).filter(|number| search(*number).found.is_some()).count();
        let rounds = inputs.iter().map(Vec::len).max().unwrap_or(0);
        // In each round every remaining mutant gets one run, so that hard mutants do not delay the others.
        self.in_parallel(rounds * mutants.len(), |task| {
            let (round, number) = (task / mutants.len(), task % mutants.len());
            let (name, is_open) = (&mutants[number].name, |it: &Search| it.found.is_none() && it.seconds < seconds_max);
            let Some(&input) = inputs[number].get(round).filter(|_| is_open(&search(number))) else { return Ok(()) };
            if round > 0 && round.is_multiple_of(10) {
                eprintln!("run {round} of {name}; {} of {} mutants found", found(), mutants.len());
            }
            let (failure, seconds) = self.try_mutant(name, input, round == 0)?;
            let mut search = search(number);
            search.seconds += seconds;
            if search.found.is_none() || round < search.tried {
                if let Some(failure) = failure {
                    eprintln!("{name} is found by {}", self.inputs[input]);
                    let command = format!("{VARIABLE}={name} {}", self.words(input).join(" "));
                    (search.tried, search.found) = (round + 1, Some((command, failure)));
                } else if search.found.is_none() {
                    search.tried = search.tried.max(round + 1);
                }
            }
            Ok(())
        })?;
        Ok(searches.into_iter().map(|search| search.into_inner().expect("the lock is not poisoned")).collect())
    }

    /// The inputs that may find a mutant. Tests have no order of their own, so the shortest come first.
    fn inputs_for(&self, mutant: &Mutant) -> Vec<usize> {
        let is_useful = |control: &Run| control.failure.is_null() && control.reached.contains(&mutant.name);
        let mut inputs =
            Vec::from_iter((0..self.inputs.len()).filter(|it| self.controls[*it].get().is_none_or(is_useful)));
        inputs.sort_by_key(|input| match (&self.inputs[*input], self.controls[*input].get()) {
            (Input::Test(_), Some(control)) => (control.seconds * 1e3) as u64,
            _ => 0,
        });
        inputs
    }

    /// The failure that the mutant causes, and the processor time. With `twice`, nondeterminism is a failure too.
    fn try_mutant(&self, name: &str, input: usize, twice: bool) -> Result<(Option<Json>, f64), Failed> {
        let run = || self.run(name, input, self.limits.time_limit);
        let Run { hash, mut failure, mut seconds, .. } = run()?;
        let equals_control = || self.controls[input].get().is_some_and(|control| control.hash == hash);
        if failure.is_null() && twice && !equals_control() {
            let again = run()?;
            seconds += again.seconds;
            if again.hash != hash {
                failure = json!({ "checker": "determinism", "explanation": "two runs ended with different hashes" });
            }
        }
        Ok(((!failure.is_null() && self.control(input)?.failure.is_null()).then_some(failure), seconds))
    }

    /// The program that runs an input, and its arguments.
    fn words(&self, input: usize) -> Vec<String> {
        let run = |source: String| vec![self.program.display().to_string(), "run".to_owned(), source];
        match &self.inputs[input] {
            Input::Seed(seed) => run(seed.to_string()),
            Input::Plan(file) => run(file.display().to_string()),
            Input::Test(test) => vec![test.program.display().to_string(), "--exact".to_owned(), test.full_name.clone()],
        }
    }

    fn control(&self, input: usize) -> Result<&Run, Failed> {
        if let Some(run) = self.controls[input].get() {
            return Ok(run);
        }
        // An input that comes close to the limit by itself would blame any mutant that slows it a little.
        let run = self.run(SURVEY, input, self.limits.time_limit / 3)?;
        if !run.failure.is_null() {
            eprintln!("{} fails without a mutant, and is left out: {}", self.inputs[input], describe(&run.failure));
        }
        Ok(self.controls[input].get_or_init(|| run))
    }

    fn run(&self, selected: &str, input: usize, seconds: u32) -> Result<Run, Failed> {
        let words = self.words(input);
        let mut command = limited(Path::new(&words[0]), seconds);
        command.env(VARIABLE, selected).args(&words[1..]);
        match &self.inputs[input] {
            Input::Test(test) => command.arg("--nocapture").current_dir(&test.directory),
            Input::Seed(_) | Input::Plan(_) => command.arg("--json"),
        };
        let output = command.output().map_err(failed_on(Path::new("sh")))?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let reached = errors.lines().filter_map(|line| Some(line.split_once(REACHED)?.1.to_owned())).collect();
        let mut lines = Vec::from_iter(errors.lines().filter(|line| !line.contains(REACHED)));
        let times = lines.split_off(lines.len().saturating_sub(2));
        let panic = lines.iter().position(|line| line.contains("panicked at"));
        let last_error = format!("{:.300}", lines[panic.unwrap_or(lines.len().saturating_sub(2))..].join(" "));
        let code = output.status.code().unwrap_or_default();
        let is = |signal: Signal| code == SIGNALLED + signal.as_raw();
        let failure = |checker: &str, explanation| json!({ "checker": checker, "explanation": explanation });
        let (hash, failure) = match (serde_json::from_slice::<Json>(&output.stdout), &self.inputs[input]) {
            (Ok(mut outcome), _) => (outcome["hash"].take(), outcome["failure"].take()),
            (_, Input::Test(_)) if output.status.success() => Default::default(),
            _ if is(Signal::XCPU) => (Json::Null, failure("time_limit", format!("the run took more than {seconds} s"))),
            (_, Input::Test(test)) if code == PANICKED => (Json::Null, failure(&test.full_name, last_error)),
            _ if is(Signal::ABORT) || code == PANICKED => (Json::Null, failure("crash", last_error)),
            // Something other than the mutant ended the process.
            _ => return Err(Failed::Usage(format!("{} ended with {}: {last_error}", words.join(" "), output.status))),
        };
        Ok(Run { hash, failure, reached, seconds: times.last().map_or(0.0, |children| processor_seconds(children)) })
    }

    /// Starts the tasks `0..count` in order, and stops at the first error.
    fn in_parallel(&self, count: usize, task: impl Fn(usize) -> Result<(), Failed> + Sync) -> Result<(), Failed> {
        let next = AtomicUsize::new(0);
        let work = || {
            let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            let result = numbers.take_while(|number| *number < count).try_for_each(&task);
            result.inspect_err(|_| next.store(count, Ordering::Relaxed))
        };
        thread::scope(|scope| {
            let jobs: Vec<_> = (0..self.limits.jobs.count()).map(|_| scope.spawn(work)).collect();
            jobs.into_iter().try_for_each(|job| job.join().expect("no job panics"))
        })
    }
}

/// A command for `program` with limits on memory and on processor time. Each child process has the same limits.
/// Its standard error ends with the two lines of the shell's `times`.
pub(super) fn limited(program: &Path, seconds: u32) -> Command {
    // The shell sets the limits between fork and exec, which would take unsafe code here.
    let script = format!(
        "ulimit -c 0; ulimit -S -t {seconds}; ulimit -d {MEMORY_KIB_MAX}; \"$@\"; code=$?; times >&2; exit $code"
    );
    let mut command = Command::new("sh");
    command.args(["-c", &script, "sh"]).arg(program);
    command
}

/// Adds up a line such as `0m1.25s 0m0.04s`.
fn processor_seconds(times: &str) -> f64 {
    let parts = times.split_whitespace().filter_map(|time| time.strip_suffix('s')?.split_once('m'));
    let number = |text: &str| text.replace(',', ".").parse::<f64>().unwrap_or_default();
    parts.map(|(minutes, seconds)| 60.0 * number(minutes) + number(seconds)).sum()
}

impl Search {
    /// `by` names the kind of input: `seed` or `test`.
    pub(in crate::command) fn print(&self, Mutant { name, description, .. }: &Mutant, by: &str, json: bool) {
        let Self { tried, found, reached_by, seconds } = self;
        match found {
            _ if json => {
                let object = json!({
                    "mutant": name,
                    "says": description,
                    "by": by,
                    "found": found.is_some(),
                    "runs": tried,
                    "seconds": seconds,
                    "reached_by": reached_by,
                    "command": found.as_ref().map(|(command, _)| command),
                    "failure": found.as_ref().map(|(_, failure)| failure),
                });
                say!("{}", with_schema(object));
            }
            Some((command, failure)) => {
                say!("{name}: {description}\n  found by a {by} in run {tried}: {}\n  {command}", describe(failure));
            }
            None if *tried == 0 => say!("{name}: {description}\n  NOT REACHED by any {by}"),
            None => say!("{name}: {description}\n  NOT FOUND by a {by} in {tried} runs"),
        }
    }
}

fn describe(failure: &Json) -> String {
    ["checker", "explanation"].map(|key| failure[key].as_str().unwrap_or_default()).join(": ")
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    /// The other test runs this one in a child process, where it behaves like a test in a copy.
    #[test]
    fn reaches_two_mutants() {
        match std::env::var(VARIABLE).as_deref() {
            Ok(SURVEY) => eprintln!("{REACHED}harmful\n{REACHED}harmless"),
            Ok(name) => assert_eq!(name, "harmless"),
            Err(_) => {}
        }
    }

    #[test]
    fn a_mutant_runs_only_on_the_tests_that_reach_it() {
        let matches = Limits::augment_args(clap::Command::new("test")).get_matches_from(["test"]);
        let limits = Limits::from_arg_matches(&matches).unwrap();
        let mut tests = Test::list([(std::env::current_exe().unwrap(), ".".into())]).unwrap();
        tests.retain(|test| test.full_name.ends_with("::reaches_two_mutants"));
        let runner = Runner::new(PathBuf::new(), &limits, tests.into_iter().map(Input::Test).collect());
        runner.survey().unwrap();
        let mutant = |name| Mutant::parse(name, "A bug.\n@@ a.rs\n1\n=>\nplanted!()").unwrap();
        let mutants = ["harmful", "harmless", "unreached"].map(mutant);
        let searches = runner.search(&mutants, 9.0).unwrap();
        let results = Vec::from_iter(searches.iter().map(|search| (search.tried, search.found.is_some())));
        assert_eq!(results, [(1, true), (1, false), (0, false)]);
        assert_eq!(processor_seconds("1m1.25s 0m0,5s"), 61.75);
    }
}
