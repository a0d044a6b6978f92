//! `kauri fault-test`: runs a service in any language, injects faults at its requests, and checks its output.
//!
//! This module owns the command line and the order of the runs: two without faults, then one for each case.
//!
//! Invariant: the command succeeds only if it had a case, every case's fault fired, and every check had something to see.

mod case;
mod commits;
mod error;
mod expected;
mod groups;
mod input;
mod output;
mod report;
mod requests;
mod run;
mod schemas;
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
    commits::Commits,
    error::Error,
    expected::Expected,
    input::InputFile,
    output::{Identify, Output},
    report::{Report, Verdict},
    run::{Outcome, Plan, Run},
};
use super::{cluster::block_on, failure::Failure, fault::ClusterFault, running::Signals, time};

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
        Periodic commits also meet kill-busy. terminate sends SIGTERM, and abort-input adds aborted records. With --only, a \
        request can also meet hang-node, cut-off, move-leader, fail and delay.\n\n\
        These are replaced in COMMAND, --setup and --check, and set in their environment:\n  \
        {bootstrap}  KAURI_BOOTSTRAP  the value for bootstrap.servers\n  \
        {registry}   KAURI_REGISTRY   the URL of the schema registry\n  \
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
    /// Register this .avsc, .proto or .json file for an input's values, and write their JSON with it; may be repeated
    #[arg(long, value_name = "TOPIC=FILE", value_parser = input::topic_and_path)]
    schema: Vec<(String, PathBuf)>,
    /// The same for an input's keys
    #[arg(long, value_name = "TOPIC=FILE", value_parser = input::topic_and_path)]
    key_schema: Vec<(String, PathBuf)>,
    /// This topic must have each expected record once, and no other; may be repeated
    #[arg(long, value_name = "TOPIC", value_parser = topic_name, group = "checks")]
    exactly_once: Vec<String>,
    /// This topic must have each expected record; may be repeated
    #[arg(long, value_name = "TOPIC", value_parser = topic_name, group = "checks")]
    at_least_once: Vec<String>,
    /// The expected output of a topic, in any order: each line is a value, or the part that --identify names
    #[arg(long, value_name = "TOPIC=FILE", value_parser = input::topic_and_path)]
    expect: Vec<(String, PathBuf)>,
    /// How many different records a topic must get
    #[arg(long, value_name = "TOPIC=N", value_parser = expected::topic_and_count)]
    expect_count: Vec<(String, usize)>,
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
    /// Leave out the cases of this fault, such as abort-input; may be repeated
    #[arg(long, value_name = "FAULT")]
    skip: Vec<Fault>,
    /// How often a failed case runs again at the end. Runs are not deterministic, so that tells how well it repeats
    #[arg(long, value_name = "N", default_value_t = 3)]
    repeats: u8,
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
    /// A run ends when all input is committed (or fetched, if it never is), and the service has written nothing for this long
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
    commits: Commits,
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

    /// Refuses flags that name the wrong topics.
    fn check_topics(&self) -> Result<(), Error> {
        let is_input = |topic: &String| self.input.iter().any(|(input, _)| input == topic);
        if let Some(topic) = self.outputs().find(|topic| is_input(topic)) {
            return Err(Error::InputIsOutput(topic.clone()));
        }
        if let Some((topic, _)) = self.schema.iter().chain(&self.key_schema).find(|(topic, _)| !is_input(topic)) {
            return Err(Error::UnusedTopic { flag: "a schema", other: "--input", topic: topic.clone() });
        }
        let mut stated =
            self.expect.iter().map(|(topic, _)| topic).chain(self.expect_count.iter().map(|(topic, _)| topic));
        match stated.find(|topic| self.outputs().all(|output| output != *topic)) {
            Some(topic) => Err(Error::UnusedTopic {
                flag: "an expected output",
                other: "--exactly-once or --at-least-once",
                topic: topic.clone(),
            }),
            None => Ok(()),
        }
    }

    async fn run_cases(&self, report: &mut Report<'_>) -> Result<(), Error> {
        self.check_topics()?;
        let inputs = &InputFile::read_all(self)?;
        let expected = &Expected::read(self)?;
        let baseline = self.baseline(inputs, expected, report).await?;
        let selections = self.selections(&baseline)?;
        let run = async |case: &Case, progress: String, suffix: &str| {
            // Some CI systems refuse artifacts with colons in their names.
            let logs = self.report.join(format!("{case}{suffix}").replace(':', "-"));
            let title = format!("[{progress}] {case}");
            let commits = &baseline.commits;
            Run::execute(Plan { test: self, inputs, expected, commits, case: Some((case, &baseline)), logs, title })
                .await
        };
        let mut failures = Vec::new();
        for (number, selection) in (1..).zip(&selections) {
            let started = Instant::now();
            let mut case = selection.case(self.seed, baseline.requests[&selection.target]);
            if !failures.is_empty() && !self.keep_going {
                report.add(case, Verdict::NotRun, Duration::ZERO)?;
                continue;
            }
            let progress = || format!("{number}/{}", selections.len());
            let mut outcome = run(&case, progress(), "").await?;
            if !outcome.has_fired && outcome.problem.is_none() && selection.occurrence.is_none() && case.occurrence > 1
            {
                // The service made larger batches this time, and so fewer requests.
                case.occurrence = 1;
                outcome = run(&case, progress(), "").await?;
            }
            let verdict = match outcome.problem {
                Some(problem) => {
                    failures.push(case.clone());
                    let cause = if outcome.has_fired { case.describe() } else { "before any fault".to_owned() };
                    Verdict::Failed {
                        message: format!("{cause}: {}", problem.text),
                        timeline: outcome.excerpt,
                        logs: outcome.logs,
                    }
                }
                None if outcome.has_fired => Verdict::Passed,
                None => Verdict::NotReached,
            };
            report.add(case, verdict, started.elapsed())?;
        }
        // All verdicts are out, so whoever does not need these counts can stop here.
        for case in failures.iter().filter(|_| self.repeats > 0) {
            let mut failed = 0;
            for repeat in 1..=self.repeats {
                let outcome =
                    run(case, format!("repeat {repeat}/{}", self.repeats), &format!(".repeat-{repeat}")).await?;
                failed += usize::from(outcome.problem.is_some());
            }
            report.add_repeats(case, failed)?;
        }
        Ok(())
    }

    async fn baseline(
        &self,
        inputs: &[InputFile],
        expected: &Expected<'_>,
        report: &mut Report<'_>,
    ) -> Result<Baseline, Error> {
        let first = self.run_without_faults(inputs, expected, &Commits::default(), 1).await?;
        let second = self.run_without_faults(inputs, expected, &first.commits, 2).await?;
        first.output.confirm(&second.output, self)?;
        if first.crashes + second.crashes > 0 {
            report.warn(format!("the service crashed without any fault; see {}/no-faults-*", self.report.display()));
        }
        for topic in second.commits.uncommitted_inputs() {
            report.warn(format!(
                "the service has not committed {topic}, so a run ends once it has fetched all and is quiet. Raise \
                 --settle if it writes later than that, and --timeout if it commits rarely"
            ));
        }
        if let Some(topic) = first.read_uncommitted.as_ref().filter(|_| !self.skip.contains(&Fault::AbortInput)) {
            report.warn(format!(
                "the service reads {topic} with read_uncommitted, so it also works on aborted records. Set \
                 isolation.level=read_committed, or give --skip abort-input if no transaction writes that topic"
            ));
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
        let baseline = Baseline { output: first.output, requests, commit_period, commits: second.commits };
        report.show_baseline(&baseline);
        Ok(baseline)
    }

    async fn run_without_faults(
        &self,
        inputs: &[InputFile],
        expected: &Expected<'_>,
        commits: &Commits,
        number: usize,
    ) -> Result<Outcome, Error> {
        let logs = self.report.join(format!("no-faults-{number}"));
        let title = format!("run {number} of 2 without faults");
        let outcome = Run::execute(Plan { test: self, inputs, expected, commits, case: None, logs, title }).await?;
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
        let applies = |Selection { fault, target, .. }: &Selection| match fault {
            _ if !fault.can_meet(target) || self.skip.contains(fault) => false,
            // A service that writes only to a database has no other request.
            Fault::KillAfter if *target == Target::Fetch => baseline.requests.len() == 1,
            Fault::KillBusy => baseline.commit_period.is_some(),
            // These are the moments at which it has work in hand.
            Fault::Terminate => *target == Target::Fetch || target.topic().is_some(),
            // Client libraries hide the others from the service, and they take long.
            Fault::Cluster(fault) => matches!(fault, ClusterFault::LoseResponse | ClusterFault::KillNode),
            Fault::KillAfter | Fault::KillBefore | Fault::Pause | Fault::AbortInput => true,
        };
        let selections = Vec::from_iter(Fault::all().flat_map(at_each_request).filter(applies));
        if selections.is_empty() { Err(Error::NoCases) } else { Ok(selections) }
    }
}
