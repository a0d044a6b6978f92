//! Re-executes the test in a child process for one run, and parses the child's output.
//!
//! A second run in one process would differ, because tokio mixes a global counter into its seeds and services have
//! statics. Invariant: a child that does not print its hash has failed.

use std::{
    env,
    ffi::CStr,
    fmt::Display,
    io::{self, Read, Seek},
    path::PathBuf,
    process::{Command, Stdio},
};

/// Set only in child processes.
pub(crate) const SEED_VARIABLE: &CStr = c"KAURI_SIM_CHILD_SEED";
const PAGE_VARIABLE: &str = "KAURI_SIM_CHILD_PAGE";
pub(crate) const FAULTS_VARIABLE: &str = "KAURI_SIM_FAULTS";
/// Delimits a [`ChildMessage`] in the child's output.
const SEPARATOR: &str = "\u{1e}kauri\u{1e}";

/// The inputs that determine a run.
#[derive(Clone)]
pub(crate) struct Case {
    pub(crate) seed: u64,
    /// The enabled faults, as ascending indexes into the seed's fault list.
    pub(crate) faults: Vec<usize>,
    /// Where to write the run's HTML timeline.
    pub(crate) page: Option<PathBuf>,
}

/// A kind of message from a child process to its parent. All other output is the trace.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChildMessage {
    Action,
    Failure,
    Hash,
}

#[derive(Default)]
pub(crate) struct Report {
    pub(crate) trace: String,
    /// The requests and outside calls before the failure.
    pub(crate) actions: Vec<String>,
    /// A headline, and details in further lines.
    pub(crate) failure: Option<String>,
    /// The hash of all simulated events.
    pub(crate) hash: Option<String>,
}

pub(crate) fn send_to_parent(message: ChildMessage, text: impl Display) {
    // Use a single write to stderr, because a blocked service may hold the stdout lock.
    let message = format!("{SEPARATOR}{message:?} {text}{SEPARATOR}");
    eprint!("{message}");
}

impl Case {
    pub(crate) fn of_this_process() -> Option<Self> {
        Some(Self {
            seed: env::var(&*SEED_VARIABLE.to_string_lossy()).ok()?.parse().ok()?,
            faults: parse_faults(&env::var(FAULTS_VARIABLE).ok()?)?,
            page: env::var_os(PAGE_VARIABLE).map(PathBuf::from),
        })
    }

    /// The inverse of [`parse_faults`].
    pub(crate) fn faults_text(&self) -> String {
        let positions: Vec<String> = self.faults.iter().map(usize::to_string).collect();
        if positions.is_empty() { "none".to_owned() } else { positions.join(",") }
    }

    pub(crate) fn run(&self, test: &str) -> io::Result<Report> {
        // Write to a file: a full pipe would block the child while the parent is descheduled, and trip the watchdog.
        let mut file = tempfile::tempfile()?;
        let mut command = Command::new(env::current_exe()?);
        command
            .args(["--exact", test, "--include-ignored", "--nocapture", "--quiet", "--test-threads=1"])
            .env(&*SEED_VARIABLE.to_string_lossy(), self.seed.to_string())
            .env(FAULTS_VARIABLE, self.faults_text())
            .envs(self.page.iter().map(|path| (PAGE_VARIABLE, path)));
        // Capture backtraces only in a replay, because one may take longer than the whole run.
        if env::var_os(FAULTS_VARIABLE).is_none() {
            command.env("RUST_LIB_BACKTRACE", "0");
        }
        let status = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?).status()?;
        let mut output = Vec::new();
        file.rewind()?;
        file.read_to_end(&mut output)?;
        let mut report = Report::parse(&String::from_utf8_lossy(&output));
        if report.hash.is_none() {
            let advice = "A service must return instead of calling exit. The trace ends with the last output.";
            report.failure.get_or_insert(format!("the process of the run ended early ({status})\n{advice}"));
        }
        Ok(report)
    }
}

pub(crate) fn parse_faults(text: &str) -> Option<Vec<usize>> {
    if text == "none" { Some(Vec::new()) } else { text.split(',').map(|position| position.parse().ok()).collect() }
}

impl Report {
    fn parse(output: &str) -> Self {
        let mut report = Self::default();
        let mut parts = output.trim_start().trim_start_matches("running 1 test\n").split(SEPARATOR);
        while let Some(trace) = parts.next() {
            report.trace += trace;
            match parts.next().and_then(|message| message.split_once(' ')) {
                Some(("Action", action)) if report.failure.is_none() => report.actions.push(action.to_owned()),
                Some(("Failure", failure)) if report.failure.is_none() => report.failure = Some(failure.to_owned()),
                Some(("Hash", hash)) => report.hash = Some(hash.to_owned()),
                _ => {}
            }
        }
        report
    }

    /// The failure's first line. Runs with equal headlines count as the same failure.
    pub(crate) fn headline(&self) -> Option<&str> {
        self.failure.as_deref()?.lines().next()
    }

    /// The run's actions, then its result. A deterministic case always yields the same sequence.
    pub(crate) fn steps(&self) -> impl Iterator<Item = &str> {
        let result = self.headline().or(self.hash.as_deref());
        self.actions.iter().map(String::as_str).chain(result)
    }
}
