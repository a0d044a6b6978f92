//! Runs the seeds of a test, checks that they are deterministic, and shrinks the first one that fails.
//!
//! Invariant: the result does not depend on how many runs happen at a time.

use std::{
    cell::Cell,
    env, fmt, fs,
    ops::Range,
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use kauri_sim_client::{
    pipe::{Drawn, ListedFault, Setup, Target},
    time::Span,
};

use crate::{
    Simulation,
    child::{self, Case, FAULTS_VARIABLE, Report},
    simulator::{self, Simulator},
    watchdog,
};

const SEEDS_VARIABLE: &str = "KAURI_SIM_SEEDS";
const TWICE_VARIABLE: &str = "KAURI_SIM_TWICE";
/// One in this many passing seeds runs twice, starting with the first.
const TWICE_EVERY: usize = 16;
/// The maximum number of concurrent runs, which bounds a test's memory.
const JOBS_MAX: usize = 8;
const NONDETERMINISTIC: &str = "the run is not deterministic";
const USUAL_CAUSES: &str = "The usual causes are files, the process id, memory addresses, the time during the test's setup, and \
                            random numbers from /dev/urandom or getrandom 0.2 (rand 0.8). Use rand 0.9 or later, and \
                            model files with Outside.";

/// A failing seed, with the faults that remain after shrinking. `Display` prints the whole report.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    pub seed: u64,
    pub message: String,
    /// The remaining faults, each with its virtual time in seconds.
    pub faults: Vec<String>,
    /// The shell command that repeats the run.
    pub replay: String,
    /// A text file with the events of brokers and services, and the services' output.
    pub trace: PathBuf,
    /// The run's HTML timeline. `None` if its process exited early.
    pub page: Option<PathBuf>,
}

struct Search {
    test: String,
    duration: Span,
    instances: Vec<String>,
    /// The faults that the user has chosen for a replay.
    replay: Option<String>,
}

pub(crate) fn first_failure(simulation: &Simulation) -> Option<Failure> {
    let search = Search {
        test: test_name(),
        duration: simulation.duration,
        instances: simulation.instance_names(),
        replay: env::var(FAULTS_VARIABLE).ok(),
    };
    let seeds = env::var(SEEDS_VARIABLE).map_or(simulation.seeds.clone(), |text| {
        parse_seeds(&text).unwrap_or_else(|| panic!("{SEEDS_VARIABLE} is `{text}`; set it to 7 or 0..100, for example"))
    });
    assert!(!seeds.is_empty(), "the range of seeds {seeds:?} is empty");
    simulator::check().unwrap_or_else(|error| panic!("{error}"));
    if search.replay.is_some() {
        return seeds.into_iter().find_map(|seed| search.record(search.case(seed), None));
    }
    let twice_every = if env::var_os(TWICE_VARIABLE).is_some() { 1 } else { TWICE_EVERY };
    let (case, report) = find_first((seeds.end - seeds.start) as usize, |index| {
        let case = search.case(seeds.start + index as u64);
        let mut report = search.run(&case);
        if report.failure.is_some() || index.is_multiple_of(twice_every) {
            search.check_determinism(&case, &mut report);
        }
        if let (None, Some(hash)) = (&report.failure, &report.hash) {
            println!("seed {} passes with {} faults and hash {hash}", case.seed, case.faults.len());
        }
        report.failure.is_some().then_some((case, report))
    })?;
    let (case, report) = search.shrink(case, report);
    search.record(case, Some(report))
}

impl Search {
    fn faults(&self, seed: u64) -> Vec<ListedFault> {
        let mut simulator = Simulator::start().unwrap_or_else(|error| panic!("{error}"));
        let drawn = simulator.pipe.exchange::<Drawn>(&Setup {
            seed,
            duration: self.duration,
            instances: self.instances.clone(),
        });
        drawn.unwrap_or_else(|error| panic!("kauri-sim did not list the faults of seed {seed}: {error}")).faults
    }

    fn case(&self, seed: u64) -> Case {
        let count = self.faults(seed).len();
        let faults = match self.replay.as_deref() {
            None | Some("all") => (0..count).collect(),
            Some(text) => child::parse_faults(text)
                .filter(|faults| faults.is_sorted() && faults.iter().all(|position| *position < count))
                .unwrap_or_else(|| {
                    panic!("{FAULTS_VARIABLE} is `{text}`; use all, none or ascending numbers below {count}")
                }),
        };
        Case { seed, faults, page: None }
    }

    fn run(&self, case: &Case) -> Report {
        case.run(&self.test).unwrap_or_else(|error| panic!("cannot run the test in a child process: {error}"))
    }

    /// Runs the case again, and replaces the report's result if the two runs differ.
    fn check_determinism(&self, case: &Case, report: &mut Report) {
        // The watchdog fires at a nondeterministic point, so such runs cannot be compared.
        if report.headline() == Some(watchdog::HEADLINE) {
            return;
        }
        let again = self.run(case);
        let difference = report.steps().zip(again.steps()).find(|(first, second)| first != second);
        if let Some((first, second)) = difference {
            report.failure = Some(format!(
                "{NONDETERMINISTIC}\nThe first difference:\n  one run: {first}\n  another: {second}\n{USUAL_CAUSES}"
            ));
        }
    }

    /// Removes faults while the run fails in the same way, until no single one can be removed.
    fn shrink(&self, mut case: Case, mut report: Report) -> (Case, Report) {
        if matches!(report.headline(), Some(NONDETERMINISTIC | watchdog::HEADLINE)) {
            return (case, report);
        }
        let all = self.faults(case.seed);
        // Most service bugs need no cluster fault, so try without those first.
        let own = case.faults.iter().copied().filter(|position| !matches!(all[*position].target, Target::Cluster));
        let mut candidates = vec![Vec::new(), own.collect()];
        let mut chunk = usize::MAX;
        loop {
            candidates.retain(|faults| *faults != case.faults);
            let smaller = find_first(candidates.len(), |index| {
                let smaller = Case { faults: candidates[index].clone(), ..case.clone() };
                let found = self.run(&smaller);
                (found.headline() == report.headline()).then_some((smaller, found))
            });
            match smaller {
                Some(smaller) => (case, report) = smaller,
                None => chunk /= 2,
            }
            chunk = chunk.min(case.faults.len() / 2);
            if chunk == 0 {
                return (case, report);
            }
            let without = |removed: &[usize]| case.faults.iter().copied().filter(|it| !removed.contains(it)).collect();
            candidates = case.faults.chunks(chunk).map(without).collect();
        }
    }

    /// Writes a case's trace and HTML timeline. `known` is the report of an earlier run of the case.
    fn record(&self, case: Case, known: Option<Report>) -> Option<Failure> {
        let program = env::current_exe().expect("the test executable has a path");
        let profile = simulator::profile_directory();
        let directory = profile.join("simulations").join(self.test.replace("::", "."));
        let [trace, page] = ["txt", "html"].map(|extension| directory.join(format!("seed-{}.{extension}", case.seed)));
        fs::create_dir_all(&directory).unwrap_or_else(|error| panic!("cannot create {}: {error}", directory.display()));

        let mut report = known.unwrap_or_else(|| self.run(&case));
        self.check_determinism(&Case { page: Some(page.clone()), ..case.clone() }, &mut report);
        fs::write(&trace, &report.trace).unwrap_or_else(|error| panic!("cannot write {}: {error}", trace.display()));
        let page = report.hash.map(|_| page);
        if self.replay.is_some() {
            println!("{}The trace and the page are in {}", report.trace, directory.display());
        }
        let (seed, all) = (case.seed, self.faults(case.seed));
        let faults = case.faults.iter().map(|position| &all[*position]);
        let faults = faults.map(|fault| format!("{} {}", fault.at, fault.description)).collect();
        let replay = format!(
            "{SEEDS_VARIABLE}={seed} {FAULTS_VARIABLE}={} {} -- --exact {} --nocapture",
            case.faults_text(),
            cargo_command(&program, &profile),
            self.test
        );
        Some(Failure { seed, message: report.failure?, faults, replay, trace, page })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {} fails: {}", self.seed, self.message.replace('\n', "\n  "))?;
        writeln!(f, "faults: {}", self.faults.len())?;
        self.faults.iter().try_for_each(|fault| writeln!(f, "  {fault}"))?;
        write!(f, "replay: {}\ntrace:  {}", self.replay, self.trace.display())?;
        self.page.iter().try_for_each(|page| write!(f, "\npage:   {}", page.display()))
    }
}

fn test_name() -> String {
    thread_local! {
        static HAS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    }
    assert!(!HAS_SIMULATED.replace(true), "a test runs one simulation; move this one into a #[test] of its own");
    assert!(tokio::runtime::Handle::try_current().is_err(), "a simulation needs #[test] instead of #[tokio::test]");
    // Rust's test harness names the thread after the test.
    let name = thread::current().name().filter(|name| *name != "main").map(str::to_owned);
    name.expect("a simulation runs on the thread of a #[test] function")
}

fn cargo_command(program: &Path, profile: &Path) -> String {
    let mut command = format!("cargo test{}", simulator::profile_option(profile));
    if let Ok(package) = env::var("CARGO_PKG_NAME") {
        command += &format!(" -p {package}");
    }
    // Cargo runs tests in their package's directory.
    if let Some((target, _hash)) = program.file_name().and_then(|name| name.to_str()?.rsplit_once('-'))
        && Path::new(&format!("tests/{target}.rs")).exists()
    {
        command += &format!(" --test {target}");
    }
    command
}

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    match text.split_once("..") {
        Some((start, end)) => Some(start.parse().ok()?..end.parse().ok()?),
        None => text.parse().ok().and_then(|seed: u64| Some(seed..seed.checked_add(1)?)),
    }
}

/// `(0..count).find_map(attempt)` on several threads.
fn find_first<T: Send>(count: usize, attempt: impl Fn(usize) -> Option<T> + Sync) -> Option<T> {
    let (next, end) = (AtomicUsize::new(0), AtomicUsize::new(count));
    let work = || {
        let indexes = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let mut indexes = indexes.take_while(|index| *index < end.load(Ordering::Relaxed));
        let (index, found) = indexes.find_map(|index| Some((index, attempt(index)?)))?;
        end.fetch_min(index, Ordering::Relaxed);
        Some((index, found))
    };
    let jobs = thread::available_parallelism().map_or(1, usize::from).min(JOBS_MAX);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        let found = workers.into_iter().filter_map(|worker| worker.join().expect("every run can be started"));
        found.min_by_key(|(index, _)| *index).map(|(_, found)| found)
    })
}
