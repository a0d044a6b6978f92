//! The results of the cases, as text, JSON lines and JUnit.
//!
//! Invariant: junit.xml has a failure or an error unless the command succeeds, even if the command is killed.

use std::{
    env, fs,
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Baseline, Error, FaultTest, case::Case};
use crate::{LAYOUT, escaped, progress::ProgressLine};

const NOT_REACHED: &str = "the service did not send that request, so the fault never fired; \
                           choose an earlier request with --only, or give more input";

pub(super) enum Verdict {
    Passed,
    Failed {
        message: String,
        timeline: Vec<String>,
        logs: PathBuf,
    },
    NotReached,
    /// An earlier case has failed.
    NotRun,
}

pub(super) struct Report<'a> {
    test: &'a FaultTest,
    started: Instant,
    totals: Totals,
    warnings: Vec<String>,
    repeats: Vec<Value>,
    /// The `testcase` elements so far.
    elements: Vec<String>,
}

#[derive(Clone, Copy, Default)]
struct Totals {
    passed: usize,
    failed: usize,
    not_reached: usize,
    not_run: usize,
}

impl<'a> Report<'a> {
    pub(super) fn new(test: &'a FaultTest) -> Result<Self, Error> {
        fs::create_dir_all(&test.report).map_err(Error::writing(&test.report))?;
        let report = Self {
            test,
            started: Instant::now(),
            totals: Totals::default(),
            warnings: Vec::new(),
            repeats: Vec::new(),
            elements: Vec::new(),
        };
        report.write_junit(Some(&Error::Interrupted))?;
        Ok(report)
    }

    pub(super) fn warn(&mut self, warning: String) {
        ProgressLine::new().note(&format!("warning: {warning}"));
        self.warnings.push(warning);
    }

    pub(super) fn show_baseline(&self, baseline: &Baseline) {
        let records = baseline.output.sizes().map(|(topic, size)| format!("{size} records in {topic}"));
        let requests = baseline.requests.iter().map(|(target, count)| format!("{count} times {target}"));
        ProgressLine::new().note(&format!("without faults: {}", Vec::from_iter(records.chain(requests)).join(", ")));
    }

    pub(super) fn add(&mut self, case: Case, verdict: Verdict, time: Duration) -> Result<(), Error> {
        let mut text = String::new();
        let mut junit = String::new();
        let mut object = match verdict {
            Verdict::Passed => {
                self.totals.passed += 1;
                text = format!("ok    {} ({:.1} s)\n", case.describe(), time.as_secs_f64());
                json!({"result": "passed"})
            }
            Verdict::Failed { message, timeline, logs } => {
                self.totals.failed += 1;
                let command = repeat_command(&case);
                let logs = logs.display().to_string();
                text = format!("FAIL  {message}\n");
                text.extend(timeline.iter().map(|line| format!("      {line}\n")));
                text += &format!("      timeline and logs: {logs}\n");
                text += &format!("      repeat with: {command}\n");
                junit = format!("<failure message=\"{}\">{}</failure>", xml(&message), xml(&text));
                json!({
                    "result": "failed", "message": message, "timeline": timeline, "logs": logs,
                    "command": command,
                })
            }
            Verdict::NotReached => {
                self.totals.not_reached += 1;
                text = format!("NOT REACHED  {case}: {NOT_REACHED}\n");
                junit = format!("<error message=\"not reached: {NOT_REACHED}\"/>");
                json!({"result": "not_reached", "message": NOT_REACHED})
            }
            Verdict::NotRun => {
                self.totals.not_run += 1;
                junit += "<skipped message=\"an earlier case has failed\"/>";
                json!({"result": "not_run"})
            }
        };
        object["case"] = case.to_string().into();
        object["seconds"] = time.as_secs_f64().into();
        self.elements.push(test_case(&case.to_string(), time, &junit));
        self.write_junit(Some(&Error::Interrupted))?;
        self.print(&text, &object)
    }

    /// A failed case has run again.
    pub(super) fn add_repeats(&mut self, case: &Case, failed: usize) -> Result<(), Error> {
        let runs = self.test.repeats;
        self.repeats.push(json!({"case": case.to_string(), "runs": runs, "failed": failed}));
        if !self.test.json {
            writeln!(io::stdout(), "{case} failed again in {failed} of {runs} runs")?;
        }
        Ok(())
    }

    /// Turns the end of the test into the result of the command.
    pub(super) fn finish(self, result: Result<(), Error>) -> Result<(), Error> {
        let error = result.as_ref().err();
        self.write_junit(error)?;
        let Totals { passed, failed, not_reached, not_run } = self.totals;
        let seconds = self.started.elapsed().as_secs_f64();
        let mut text = format!("{passed} passed, {failed} failed, {not_reached} not reached in {seconds:.0} s");
        if not_run > 0 {
            text += &format!("; --keep-going runs the other {not_run}");
        }
        if passed > 0 && failed == 0 {
            text += "\nEach case met one request of its kind. Another --seed chooses others";
            // The test cannot see which records a database has stored.
            text += if self.test.check.is_some() {
                ". --check notices a lost record only if each record of the input changes what it checks."
            } else {
                "."
            };
        }
        text.push('\n');
        let object = json!({
            "passed": passed, "failed": failed, "not_reached": not_reached, "not_run": not_run,
            "seconds": seconds, "warnings": self.warnings, "repeats": self.repeats, "error": error.map(Error::to_string),
        });
        self.print(if error.is_some() { "" } else { &text }, &object)?;
        result?;
        if failed + not_reached > 0 { Err(Error::NotPassed(self.test.report.clone())) } else { Ok(()) }
    }

    /// Unlike in other commands, a closed pipe is an error, because exit code 0 would say that the service has passed.
    fn print(&self, text: &str, object: &Value) -> Result<(), Error> {
        let text = if self.test.json { &format!("{object}\n") } else { text };
        Ok(io::stdout().write_all(escaped(text, LAYOUT).as_bytes())?)
    }

    fn write_junit(&self, error: Option<&Error>) -> Result<(), Error> {
        let mut elements = self.elements.clone();
        if let Some(error) = error {
            let content = format!("<error message=\"{}\"/>", xml(&error.to_string()));
            elements.push(test_case("the test runs to its end", Duration::ZERO, &content));
        }
        let text = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
             <testsuite name=\"kauri fault-test\" tests=\"{}\" failures=\"{}\" errors=\"{}\" skipped=\"{}\" \
             time=\"{:.3}\">\n{}</testsuite>\n",
            elements.len(),
            self.totals.failed,
            self.totals.not_reached + usize::from(error.is_some()),
            self.totals.not_run,
            self.started.elapsed().as_secs_f64(),
            elements.concat(),
        );
        let path = self.test.report.join("junit.xml");
        fs::write(&path, text).map_err(Error::writing(&path))
    }
}

fn test_case(name: &str, time: Duration, content: &str) -> String {
    let attributes = format!("classname=\"fault-test\" name=\"{}\" time=\"{:.3}\"", xml(name), time.as_secs_f64());
    format!("  <testcase {attributes}>{content}</testcase>\n")
}

fn xml(text: &str) -> String {
    // XML has no way to write control characters and these two.
    let legal = escaped(text, LAYOUT).replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}");
    legal.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// This process's command line for a shell, with `case` as its only case.
fn repeat_command(case: &Case) -> String {
    let mut arguments = env::args_os().map(|word| word.to_string_lossy().into_owned());
    let mut words = Vec::new();
    while let Some(word) = arguments.next().filter(|word| word != "--") {
        if word == "--only" {
            arguments.next();
        } else if !word.starts_with("--only=") {
            words.push(word);
        }
    }
    words.extend(["--only".to_owned(), case.to_string(), "--".to_owned()]);
    let quote = |word: String| {
        let is_plain = !word.is_empty() && word.chars().all(|it| it.is_ascii_alphanumeric() || "-_=:/.,".contains(it));
        if is_plain { word } else { format!("'{}'", word.replace('\'', "'\\''")) }
    };
    words.into_iter().chain(arguments).map(quote).collect::<Vec<_>>().join(" ")
}
