//! `kauri fault-test`: runs a service in any language, injects faults at its requests, and checks its output.
//!
//! This module owns the command line and the order of the runs: two without faults, then one for each case.
//!
//! Invariant: the command succeeds only if it had a case, every case's fault fired, and every check had something to see.

mod case;
mod error;
mod groups;
mod input;
mod output;
mod report;
mod requests;
mod run;
mod service;
mod timeline;
mod traffic;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, builder::NonEmptyStringValueParser, value_parser};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::Instant,
};

use self::{
    case::{Case, Fault, Selection, Target, topic_name},
    error::Error,
    input::InputFile,
    output::{Identify, Output},
    report::{Report, Verdict},
    run::{Outcome, Plan, Run},
};
use super::{cluster::block_on, failure::Failure, running::Signals, time};

/// How often a failed case is run again. Runs are not deterministic, so the count tells how well the failure repeats.
const REPEATS: usize = 3;
/// A service whose commits are never closer than this commits by a timer.
const PERIOD_MIN: Duration = Duration::from_millis(200);
/// The clients' default for `auto.commit.interval.ms`, assumed for a service that commits only once in a run.
const DEFAULT_PERIOD: Duration = Duration::from_secs(5);

/// Tests a service in any language: injects faults at its requests, and checks its output
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("checks").required(true).multiple(true),
    after_help = "Each run has a new cluster of three nodes. Two runs without faults define the expected output. Then \
        each kind of write and commit meets each fault: kill-before, kill-after, lose-response, pause and kill-node. \
        Periodic commits also meet kill-busy.\n\n\
        These are replaced in COMMAND, --setup and --check, and set in their environment:\n  \
        {bootstrap}  KAURI_BOOTSTRAP  the value for bootstrap.servers\n  \
        {instance}   KAURI_INSTANCE   1, 2, ...; the same after a restart\n  \
        {directory}  KAURI_DIRECTORY  a directory that is empty at the start of each run\n\n\
        Examples:\n  \
        kauri fault-test --input orders=orders.jsonl --exactly-once invoices -- python billing.py\n  \
        kauri fault-test --input in=in.txt --at-least-once out -- java -jar app.jar {bootstrap}\n  \
        kauri fault-test --input orders=orders.jsonl --setup ./reset-db --check ./check-db -- ./charge"
)]
pub(super) struct FaultTest {
    /// Write each line of the file to the topic, as a record's value; may be repeated
    #[arg(long, value_name = "TOPIC=FILE", value_parser = input::topic_and_path)]
    input: Vec<(String, PathBuf)>,
    /// The separator between key and value in each line of input
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new(), requires = "input")]
    key_separator: Option<String>,
    /// Each line of input is a whole record, as `kauri consume --json` prints it
    #[arg(long, conflicts_with = "key_separator", requires = "input")]
    whole_records: bool,
    /// This topic must have each expected record once, and no other; may be repeated
    #[arg(long, value_name = "TOPIC", value_parser = topic_name, group = "checks")]
    exactly_once: Vec<String>,
    /// This topic must have each expected record; may be repeated
    #[arg(long, value_name = "TOPIC", value_parser = topic_name, group = "checks")]
    at_least_once: Vec<String>,
    /// What identifies a record of output: record (key and value), key, value, header:NAME, or a JSON pointer such as /id
    #[arg(long, value_name = "PART", default_value = "record")]
    identify: Identify,
    /// A shell command that runs before each run, for example to reset a database
    #[arg(long, value_name = "COMMAND")]
    setup: Option<String>,
    /// A shell command that must succeed after each run, and fail before the service has worked
    #[arg(long, value_name = "COMMAND", group = "checks")]
    check: Option<String>,
    /// Run only this case, such as kill-after:Produce:invoices:3 or pause:EndTxn; may be repeated
    #[arg(long, value_name = "CASE")]
    only: Vec<Selection>,
    /// Chooses which request of each kind meets the fault
    #[arg(long, value_name = "N", default_value_t = 0)]
    seed: u64,
    /// Run the remaining cases after a failure
    #[arg(long)]
    keep_going: bool,
    /// How many instances of the service run at once
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u8).range(1..=5))]
    instances: u8,
    /// The partitions of each topic that --setup does not create
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(i32).range(1..=100))]
    partitions: i32,
    /// How long the service may take to start or to commit more input, and --setup and --check to end
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = time::seconds)]
    timeout: Duration,
    /// A run ends when all input is committed, and the service has written nothing for this long
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = time::seconds)]
    settle: Duration,
    /// Where to write junit.xml, and the timeline and the logs of each run
    #[arg(long, value_name = "DIR", default_value = "fault-test-report")]
    report: PathBuf,
    /// Print a JSON object for each case, and one with the totals
    #[arg(long)]
    json: bool,
    /// The command that starts one instance of the service
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// What the service does without faults.
struct Baseline {
    output: Output,
    /// The requests that occurred in both runs, with the lower of their counts.
    requests: BTreeMap<Target, u64>,
    /// Set if the service commits its offsets by a timer.
    commit_period: Option<Duration>,
}

impl FaultTest {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            let mut signals = Signals::new().map_err(Failure::System)?;
            let mut hangup = signal(SignalKind::hangup()).map_err(Failure::System)?;
            let mut report = Report::new(&self)?;
            // Dropping a run ends its processes and its nodes.
            let result = tokio::select! {
                result = self.run_cases(&mut report) => result,
                () = signals.next() => Err(Error::Interrupted),
                _ = hangup.recv() => Err(Error::Interrupted),
            };
            Ok(report.finish(result)?)
        })
    }

    /// The topics that are checked.
    fn outputs(&self) -> impl Iterator<Item = &String> {
        self.exactly_once.iter().chain(&self.at_least_once)
    }

    async fn run_cases(&self, report: &mut Report<'_>) -> Result<(), Error> {
        if let Some(topic) = self.outputs().find(|topic| self.input.iter().any(|(input, _)| input == *topic)) {
            return Err(Error::InputIsOutput(topic.clone()));
        }
        let inputs = &InputFile::read_all(self)?;
        let baseline = self.baseline(inputs, report).await?;
        let selections = self.selections(&baseline)?;
        for (number, selection) in (1..).zip(&selections) {
            let started = Instant::now();
            let mut case = selection.case(self.seed, baseline.requests[&selection.target]);
            if report.has_failure() && !self.keep_going {
                report.add(case, Verdict::NotRun, Duration::ZERO)?;
                continue;
            }
            let run = async |case: &Case, suffix: &str| {
                // Some CI systems refuse artifacts with colons in their names.
                let logs = self.report.join(format!("{case}{suffix}").replace(':', "-"));
                let title = format!("[{number}/{}] {case}{suffix}", selections.len());
                Run::execute(Plan { test: self, inputs, case: Some((case, &baseline)), logs, title }).await
            };
            let mut outcome = run(&case, "").await?;
            if !outcome.has_fired && outcome.problem.is_none() && selection.occurrence.is_none() && case.occurrence > 1
            {
                // The service made larger batches this time, and so fewer requests.
                case.occurrence = 1;
                outcome = run(&case, "").await?;
            }
            let verdict = match outcome.problem {
                Some(problem) => {
                    let mut repeated = 0;
                    for repeat in 1..=REPEATS {
                        repeated += usize::from(run(&case, &format!(".repeat-{repeat}")).await?.problem.is_some());
                    }
                    let cause = if outcome.has_fired { case.describe() } else { "before any fault".to_owned() };
                    let message = format!("{cause}: {}", problem.text);
                    Verdict::Failed { message, timeline: outcome.excerpt, logs: outcome.logs, repeated }
                }
                None if outcome.has_fired => Verdict::Passed,
                None => Verdict::NotReached,
            };
            report.add(case, verdict, started.elapsed())?;
        }
        Ok(())
    }

    async fn baseline(&self, inputs: &[InputFile], report: &mut Report<'_>) -> Result<Baseline, Error> {
        let first = self.run_without_faults(inputs, 1).await?;
        let second = self.run_without_faults(inputs, 2).await?;
        first.output.confirm(&second.output, self)?;
        if first.crashes + second.crashes > 0 {
            report.warn(format!("the service crashed without any fault; see {}/no-faults-*", self.report.display()));
        }
        let mut requests = BTreeMap::new();
        for target in first.requests.keys().chain(second.requests.keys()) {
            if let Some(count) = first.requests.get(target).min(second.requests.get(target)) {
                requests.insert(target.clone(), *count);
            } else {
                report.warn(format!("{target} is not tested, because only one of two runs without faults sent it"));
            }
        }
        let written = requests.keys().filter_map(Target::topic);
        let unchecked = Vec::from_iter(written.filter(|topic| self.outputs().all(|it| it != *topic)).cloned());
        if !unchecked.is_empty() {
            let topics = unchecked.join(", ");
            report.warn(format!("the service also writes {topics}, which no --exactly-once or --at-least-once checks"));
        }
        let gap = first.commit_gap.into_iter().chain(second.commit_gap).min().unwrap_or(DEFAULT_PERIOD);
        let commit_period = Some(gap).filter(|gap| *gap >= PERIOD_MIN && !inputs.is_empty());
        let baseline = Baseline { output: first.output, requests, commit_period };
        report.show_baseline(&baseline);
        Ok(baseline)
    }

    async fn run_without_faults(&self, inputs: &[InputFile], number: usize) -> Result<Outcome, Error> {
        let logs = self.report.join(format!("no-faults-{number}"));
        let title = format!("run {number} of 2 without faults");
        let outcome = Run::execute(Plan { test: self, inputs, case: None, logs, title }).await?;
        match outcome.problem {
            Some(problem) => Err(Error::WithoutFaults { problem: problem.text, logs: outcome.logs }),
            None => Ok(outcome),
        }
    }

    fn selections(&self, baseline: &Baseline) -> Result<Vec<Selection>, Error> {
        if baseline.requests.is_empty() {
            return Err(Error::NoRequests);
        }
        if let Some(unknown) = self.only.iter().find(|only| !baseline.requests.contains_key(&only.target)) {
            let sent = baseline.requests.keys().map(Target::to_string).collect();
            return Err(Error::NotSent { request: unknown.target.to_string(), sent });
        }
        if !self.only.is_empty() {
            return Ok(self.only.clone());
        }
        let at_each_request = |fault| {
            baseline.requests.keys().map(move |target| Selection { fault, target: target.clone(), occurrence: None })
        };
        let applies = |it: &Selection| {
            it.fault != Fault::KillBusy || it.target == Target::OffsetCommit && baseline.commit_period.is_some()
        };
        Ok(Fault::ALL.into_iter().flat_map(at_each_request).filter(applies).collect())
    }
}
