//! Builds and runs the test that a mutant names.
//!
//! Invariant: a mutant counts as found only if exactly one test has that name, and it passes without the mutant.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value as Json, json};

use super::{Failed, Limits, Mutant, Search, SourceCopy, VARIABLE, failed_on, trial};

/// Sets the seeds of a test that uses `kauri-sim-services`.
const SEEDS_VARIABLE: &str = "KAURI_SIM_SEEDS";
/// Would make such a test use another `kauri-sim` than the one with the mutants.
const PROGRAM_VARIABLE: &str = "KAURI_SIM_PROGRAM";

/// An integration test, or a unit test if its name starts with `tests::`. It has no path, so that its files can move.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command) struct TestName {
    pub(super) package: String,
    /// The function, after as many of its modules as make it unique in the package.
    pub(super) function: String,
}

/// A test in a compiled test program.
#[derive(Clone)]
pub(in crate::command) struct Test {
    pub(super) program: PathBuf,
    /// The package's directory, where Cargo would run the test.
    pub(super) directory: PathBuf,
    pub(super) full_name: String,
}

impl Test {
    /// Builds the package's tests in the copy. Fails unless exactly one of them has the name.
    pub(in crate::command) fn build(
        name: &TestName,
        copy: &SourceCopy,
        mutants: &[Mutant],
        work: &Path,
    ) -> Result<Self, Failed> {
        // Unlike `--tests`, the pattern also selects programs with `test = false`.
        let targets = if name.function.starts_with("tests::") { "--tests" } else { "--test=*" };
        let arguments = ["--package", &name.package, targets];
        let artifacts = copy.cargo_build(&arguments, mutants, work)?.map_err(|error| error.report())?;
        // Simulated services run their world in the `kauri-sim` of the same build directory.
        if artifacts.contains("kauri_sim_services") {
            copy.build(mutants, work)?.map_err(|error| error.report())?;
        }
        Self::find(name, Self::all(&artifacts)?)
    }

    /// The tests of the programs among Cargo's artifacts.
    pub(in crate::command) fn all(artifacts: &str) -> Result<Vec<Self>, Failed> {
        Self::list(artifacts.lines().filter_map(|line| {
            let artifact = serde_json::from_str::<Json>(line).ok().filter(|it| it["profile"]["test"] == true)?;
            let directory = Path::new(artifact["manifest_path"].as_str()?).parent()?;
            Some((artifact["executable"].as_str()?.into(), directory.into()))
        }))
    }

    /// The tests of these programs, each given with its working directory.
    pub(super) fn list(programs: impl IntoIterator<Item = (PathBuf, PathBuf)>) -> Result<Vec<Self>, Failed> {
        let mut tests = Vec::new();
        for (program, directory) in programs {
            let list = Command::new(&program).arg("--list").output().map_err(failed_on(&program))?;
            for name in String::from_utf8_lossy(&list.stdout).lines().filter_map(|line| line.strip_suffix(": test")) {
                tests.push(Self { program: program.clone(), directory: directory.clone(), full_name: name.into() });
            }
        }
        Ok(tests)
    }

    fn find(TestName { package, function }: &TestName, mut tests: Vec<Self>) -> Result<Self, Failed> {
        tests.retain(|test| test.full_name == *function || test.full_name.ends_with(&format!("::{function}")));
        match tests.len() {
            1 => Ok(tests.remove(0)),
            count => Err(Failed::Usage(format!(
                "{package} has {count} integration tests named {function}, but a mutant's `test:` must name exactly one"
            ))),
        }
    }

    /// Runs the test without a mutant and then with each, prints their results, and returns the number found.
    pub(in crate::command) fn search(
        &self,
        mutants: &[Mutant],
        seeds: &Range<u64>,
        limits: &Limits,
        json: bool,
    ) -> Result<usize, Failed> {
        let (program, test) = (self.program.display(), &self.full_name);
        if let Some(output) = self.run(None, seeds, limits)? {
            eprintln!("{output}\nkauri-sim: {test} fails without a mutant, so it cannot find one");
            return Err(Failed::Verdict);
        }
        let mut count = 0;
        for mutant in mutants {
            let (name, expected) = (&mutant.name, mutant.fails_with.as_deref().unwrap_or("panicked at"));
            let found = self.run(Some(name), seeds, limits)?.and_then(|output| {
                let lines: Vec<_> = output.lines().skip_while(|line| !line.contains(expected)).take(2).collect();
                if lines.is_empty() {
                    eprintln!("{output}\n{test} fails with {name}, but does not print \"{expected}\"");
                    return None;
                }
                let command = format!("{VARIABLE}={name} {SEEDS_VARIABLE}={seeds:?} {program} --exact {test}");
                Some((command, json!({ "checker": test, "explanation": format!("{:.300}", lines.join(" ")) })))
            });
            count += usize::from(found.is_some());
            Search { tried: 1, found, ..Search::default() }.print(mutant, "test", json);
        }
        Ok(count)
    }

    /// Returns the test's output if it fails.
    fn run(&self, mutant: Option<&str>, seeds: &Range<u64>, limits: &Limits) -> Result<Option<String>, Failed> {
        eprintln!("running {} with {}", self.full_name, mutant.unwrap_or("no mutant"));
        let mut command = trial::limited(&self.program, limits.time_limit);
        command.args(["--exact", &self.full_name, "--include-ignored"]).current_dir(&self.directory);
        command.env(SEEDS_VARIABLE, format!("{seeds:?}")).env_remove(VARIABLE).envs(mutant.map(|it| (VARIABLE, it)));
        let output = command.env_remove(PROGRAM_VARIABLE).output().map_err(failed_on(&self.program))?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        Ok((!output.status.success()).then(|| format!("{stdout}{stderr}{}", output.status)))
    }
}

#[cfg(test)]
mod tests {
    use std::env;

    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    fn find(function: &str, programs: usize) -> Result<Test, Failed> {
        let name = TestName { package: "kauri-sim".into(), function: function.into() };
        Test::find(&name, Test::list(vec![(env::current_exe().unwrap(), PathBuf::from(".")); programs])?)
    }

    /// The other tests run this one in a child process.
    #[test]
    fn example_subject() {
        assert!(env::var(VARIABLE).as_deref() != Ok("harmful"), "wrong sum");
        assert!(env::var(SEEDS_VARIABLE).as_deref() != Ok("4711..4712"), "wrong sum");
    }

    #[test]
    fn a_name_must_match_exactly_one_test() {
        assert!(find("example_subject", 1).is_ok() && find("tests::example_subject", 1).is_ok());
        assert!(find("subject", 1).is_err() && find("example_subject", 2).is_err());
    }

    #[test]
    fn a_test_must_pass_without_the_mutant_and_fail_as_expected_with_it() {
        let matches = Limits::augment_args(clap::Command::new("test")).get_matches_from(["test"]);
        let (test, limits) = (find("example_subject", 1).unwrap(), Limits::from_arg_matches(&matches).unwrap());
        let search = |name: &str, expected: &str, seeds: Range<u64>| {
            let file = format!("A bug.\ntest: a b\nfails with: {expected}\n@@ a.rs\n1\n=>\nplanted!()");
            test.search(&[Mutant::parse(name, &file).unwrap()], &seeds, &limits, false).ok()
        };
        assert_eq!(search("harmful", "wrong sum", 0..1), Some(1));
        assert_eq!(search("harmful", "wrong order", 0..1), Some(0));
        assert_eq!(search("harmless", "wrong sum", 0..1), Some(0));
        assert_eq!(search("harmful", "wrong sum", 4711..4712), None);
    }
}
