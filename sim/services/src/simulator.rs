//! The program `kauri-sim` as a child process: where it is, whether it fits this crate, and the pipe to it.
//!
//! Invariant: the process ends when its [`Simulator`] is dropped, or else with the thread that started it.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use kauri_sim_client::pipe::{self, Pipe};

const PROGRAM: &str = "kauri-sim";
const PROGRAM_VARIABLE: &str = "KAURI_SIM_PROGRAM";
/// Kauri's own tests use the program of their checkout, and never an installed one.
const IS_IN_WORKSPACE: bool = cfg!(feature = "workspace");

pub(crate) struct Simulator {
    process: Child,
    pub(crate) pipe: Pipe,
}

impl Simulator {
    /// The error says how to get the right program.
    pub(crate) fn start() -> Result<Self, String> {
        let program = program();
        let mut process = Command::new(&program)
            .arg(pipe::COMMAND)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| with_advice(&format!("cannot be started: {error}")))?;
        let (input, output) = process.stdout.take().zip(process.stdin.take()).expect("both are piped");
        let mut simulator = Self { process, pipe: Pipe::new(input, output) };
        let (found, needed) = (simulator.pipe.receive_greeting(), pipe::greeting());
        if found.as_ref() != Some(&needed) {
            let found = found.as_deref().unwrap_or("of an unknown version");
            return Err(with_advice(&format!("is {found}, but this test needs {needed}")));
        }
        Ok(simulator)
    }
}

impl Drop for Simulator {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Fails unless runs can use the program.
pub(crate) fn check() -> Result<(), String> {
    // Cargo does not rebuild a program for the tests of another package.
    if IS_IN_WORKSPACE && let Some(source) = newer_source(&program()) {
        return Err(with_advice(&format!("is older than {source}")));
    }
    Simulator::start().map(drop)
}

/// The directory target/PROFILE of this test. Cargo's test programs are target/PROFILE/deps/NAME-HASH.
pub(crate) fn profile_directory() -> PathBuf {
    let test = env::current_exe().expect("the test executable has a path");
    test.ancestors().nth(2).unwrap_or(Path::new(".")).to_owned()
}

/// The option that makes Cargo build into target/PROFILE, after a space. Empty for the default profile.
pub(crate) fn profile_option(directory: &Path) -> String {
    match directory.file_name().and_then(|name| name.to_str()) {
        None | Some("debug") => String::new(),
        Some("release") => " --release".to_owned(),
        Some(profile) => format!(" --profile {profile}"),
    }
}

fn program() -> PathBuf {
    match env::var_os(PROGRAM_VARIABLE) {
        Some(path) => path.into(),
        None if IS_IN_WORKSPACE => profile_directory().join(PROGRAM),
        None => PROGRAM.into(),
    }
}

/// A source file that changed after the program was built. `cargo build` lists the sources in PROGRAM.d.
fn newer_source(program: &Path) -> Option<String> {
    let modified = |path: &Path| fs::metadata(path).ok()?.modified().ok();
    let (built, rule) = (modified(program)?, fs::read_to_string(program.with_extension("d")).ok()?);
    let mut sources = rule.split_once(": ")?.1.split_whitespace();
    sources.find(|source| modified(Path::new(source)) > Some(built)).map(str::to_owned)
}

fn with_advice(problem: &str) -> String {
    let program = program();
    let command = if IS_IN_WORKSPACE {
        // A program that lies elsewhere has no profile in its path.
        let own = profile_directory();
        let directory = program.parent().filter(|directory| directory.parent() == own.parent());
        let profile = directory.map(profile_option).unwrap_or_default();
        format!("cargo build{profile} --bin {PROGRAM}")
    } else {
        // The source that this crate was built from always fits, also if Cargo fetched it with git.
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is in Kauri's sim directory");
        format!("cargo install --locked --force --path '{}'", source.display())
    };
    format!(
        "{} {problem}\nThat program runs the simulated cluster. Get it with:\n  {command}\n\
         If the right one is elsewhere, set {PROGRAM_VARIABLE} to its path.",
        program.display()
    )
}
