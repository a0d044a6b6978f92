//! Runs mutants: each run is a process of the copy's `kauri-sim`, because a mutant may loop or allocate for ever.
//!
//! Invariant: a mutant counts as found only by an input that passes without it. The first such input is reported,
//! whatever the number of cores. Limits are in processor time, so a busy machine finds no more mutants than an idle one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    os::unix::process::ExitStatusExt as _,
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
    Failed, Mutant,
    copy::{REACHED, SURVEY, VARIABLE},
    failed_on,
};
use crate::command::{arguments::Jobs, print::say};

/// The memory of one run, many times what any seed needs.
const MEMORY_KIB_MAX: u64 = 4 << 20;

#[derive(clap::Args)]
pub(in crate::command) struct Limits {
    /// Processor time of one run; a mutant that makes a run exceed it is found
    #[arg(long, value_name = "SECONDS", default_value_t = 90, value_parser = clap::value_parser!(u32).range(3..))]
    pub(super) time_limit: u32,
    #[command(flatten)]
    jobs: Jobs,
}

#[derive(Clone, Debug)]
pub(in crate::command) enum Input {
    Seed(u64),
    Plan(PathBuf),
}

/// Formats the input as the arguments that run it.
impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Seed(seed) => write!(f, "run {seed}"),
            Self::Plan(file) => write!(f, "run {}", file.display()),
        }
    }
}

/// The result of one process.
struct Run {
    hash: Json,
    /// An object with `checker` and `explanation`, or null.
    failure: Json,
    reached: BTreeSet<String>,
}

/// What the runs of one mutant have shown.
#[derive(Default)]
struct Verdict {
    tried: usize,
    /// The first input that fails, by its position, and its failure.
    found: Option<(usize, Json)>,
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
        self.in_parallel(self.inputs.len(), |input| {
            if input.is_multiple_of(20) {
                eprintln!("{input} of {} seeds have run without a mutant", self.inputs.len());
            }
            self.control(input).map(drop)
        })
    }

    /// Runs each mutant on up to `runs_max` inputs, prints its result, and returns the number of mutants found.
    pub(in crate::command) fn search(&self, mutants: &[Mutant], runs_max: usize, json: bool) -> Result<usize, Failed> {
        let useful = |mutant: &Mutant| -> Vec<usize> {
            let is_useful = |control: &Run| control.failure.is_null() && control.reached.contains(&mutant.name);
            (0..self.inputs.len()).filter(|input| self.controls[*input].get().is_none_or(is_useful)).collect()
        };
        let inputs: Vec<Vec<usize>> = mutants.iter().map(useful).collect();
        let verdicts: Vec<Mutex<Verdict>> = mutants.iter().map(|_| Mutex::default()).collect();
        let verdict = |number: usize| verdicts[number].lock().expect("the lock is not poisoned");
        let found = || (0..mutants.len()).filter(|number| verdict(*number).found.is_some()).count();
        let rounds = runs_max.min(self.inputs.len());
        // In each round every remaining mutant gets one run, so that hard mutants do not delay the others.
        self.in_parallel(rounds * mutants.len(), |task| {
            let (round, number) = (task / mutants.len(), task % mutants.len());
            if number == 0 && round > 0 && round.is_multiple_of(10) && found() < mutants.len() {
                eprintln!("round {round} of {rounds}: {} of {} mutants found", found(), mutants.len());
            }
            let Some(&input) = inputs[number].get(round).filter(|_| verdict(number).found.is_none()) else {
                return Ok(());
            };
            let failure = self.try_mutant(&mutants[number].name, input, round == 0)?;
            let mut verdict = verdict(number);
            if verdict.found.as_ref().is_none_or(|(first, _)| input < *first) {
                verdict.tried = if failure.is_some() { round + 1 } else { verdict.tried.max(round + 1) };
                if let Some(failure) = failure {
                    eprintln!("{} is found by {}", mutants[number].name, self.inputs[input]);
                    verdict.found = Some((input, failure));
                }
            }
            Ok(())
        })?;
        let is_surveyed = self.controls.iter().all(|control| control.get().is_some());
        for (number, mutant) in mutants.iter().enumerate() {
            let (verdict, program) = (verdict(number), self.program.display());
            let command = |input: usize| format!("{VARIABLE}={} {program} {}", mutant.name, self.inputs[input]);
            let found = verdict.found.clone().map(|(input, failure)| (command(input), failure));
            print(mutant, verdict.tried, found, is_surveyed.then(|| inputs[number].len()), json);
        }
        Ok(found())
    }

    /// The failure that the mutant causes. With `twice`, also one that only makes the run nondeterministic.
    fn try_mutant(&self, name: &str, input: usize, twice: bool) -> Result<Option<Json>, Failed> {
        let run = || self.run(name, input, self.limits.time_limit);
        let Run { hash, mut failure, .. } = run()?;
        let equals_control = || self.controls[input].get().is_some_and(|control| control.hash == hash);
        if failure.is_null() && twice && !equals_control() && run()?.hash != hash {
            failure = json!({ "checker": "determinism", "explanation": "two runs ended with different hashes" });
        }
        Ok((!failure.is_null() && self.control(input)?.failure.is_null()).then_some(failure))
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
        let mut command = limited(&self.program, seconds);
        command.env(VARIABLE, selected);
        match &self.inputs[input] {
            Input::Seed(seed) => command.args(["run", &seed.to_string()]),
            Input::Plan(file) => command.arg("run").arg(file),
        };
        let output = command.arg("--json").output().map_err(failed_on(Path::new("sh")))?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let reached = errors.lines().filter_map(|line| line.strip_prefix(REACHED)).map(str::to_owned).collect();
        let last_error = errors.lines().rfind(|line| !line.starts_with(REACHED)).unwrap_or_default();
        let mut outcome = match serde_json::from_slice::<BTreeMap<String, Json>>(&output.stdout) {
            Ok(outcome) => outcome,
            Err(_) => {
                let is = |signal: Signal| output.status.signal() == Some(signal.as_raw());
                let (checker, explanation) = if is(Signal::XCPU) {
                    ("time_limit", format!("the run took more than {seconds} s"))
                } else if is(Signal::ABORT) || output.status.code() == Some(101) {
                    ("crash", last_error.to_owned())
                } else {
                    // Something other than the mutant ended the process.
                    let what = format!("{} {}", self.program.display(), self.inputs[input]);
                    return Err(Failed::Usage(format!("{what} ended with {}: {last_error}", output.status)));
                };
                BTreeMap::from([("failure".to_owned(), json!({ "checker": checker, "explanation": explanation }))])
            }
        };
        let mut take = |key| outcome.remove(key).unwrap_or_default();
        Ok(Run { hash: take("hash"), failure: take("failure"), reached })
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
pub(super) fn limited(program: &Path, seconds: u32) -> Command {
    // The shell sets the limits between fork and exec, which would take unsafe code here.
    let script = format!("ulimit -c 0; ulimit -S -t {seconds}; ulimit -d {MEMORY_KIB_MAX}; exec \"$@\"");
    let mut command = Command::new("sh");
    command.args(["-c", &script, "sh"]).arg(program);
    command
}

/// Prints a mutant's result after `tried` runs. `found` has the command that repeats the failure, and the failure.
pub(super) fn print(
    mutant: &Mutant,
    tried: usize,
    found: Option<(String, Json)>,
    reached_by: Option<usize>,
    json: bool,
) {
    let (Mutant { name, description, .. }, found) = (mutant, found.as_ref());
    match found {
        _ if json => {
            let object = json!({
                "mutant": name,
                "says": description,
                "found": found.is_some(),
                "runs": tried,
                "reached_by": reached_by,
                "command": found.map(|(command, _)| command),
                "failure": found.map(|(_, failure)| failure),
            });
            say!("{}", with_schema(object));
        }
        Some((command, failure)) => {
            say!("{name}: {description}\n  found in run {tried}: {}\n  {command}", describe(failure));
        }
        None if tried == 0 => say!("{name}: {description}\n  NOT REACHED by any seed"),
        None => say!("{name}: {description}\n  NOT FOUND in {tried} runs"),
    }
}

fn describe(failure: &Json) -> String {
    ["checker", "explanation"].map(|key| failure[key].as_str().unwrap_or_default()).join(": ")
}
