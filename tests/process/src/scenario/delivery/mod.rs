//! Runs third-party producers and consumer groups under faults and topic changes, and checks their delivery reports.
//!
//! A round applies the faults of one seed (`kauri_sim::real`) to three processes, plus lost responses and paused
//! leaders, while [`changes`] alters topics. Then the cluster heals, all partitions are read, and [`verdict`] compares
//! their records with the delivery reports. A seed fixes the schedule of faults, but not the outcome.
//!
//! The checked guarantees:
//! - *Delivered*: the record is stored once, after all records that its producer sent to the partition earlier.
//! - *Failed*: the record is stored at most once.
//! - Each record is reported as delivered or failed, within the client's delivery timeout.
//!
//! Not checked: the offset in a report, because a client may infer delivery from a later response; and reports about
//! deleted topics. In a recreated topic, only records sent after the sender learned of it count. In addition, each
//! group must read every record, and no partition may stall producers for [`SILENCE_MAX`] while a majority of the nodes
//! is up.

mod changes;
mod senders;
mod verdict;

use std::{
    fs::{self, File},
    io::{BufWriter, Write},
    net::SocketAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use kauri_sim::{
    failure::Failure,
    plan::{Fault, Plan, TimedFault},
    real::FaultyCluster,
    rng::Rng,
    time::Span,
};
use tempfile::TempDir;

use self::{
    changes::{ChangeCounts, Changes, SHARED, Topics},
    verdict::{SenderReports, Stored, Verdict, evaluate},
};
use super::{
    members::{Member, ProcessedRecords},
    writer::values,
};
use crate::{
    cluster::{binary, with_parent},
    kafka::Client,
};

const NODES: usize = 3;
const MEMBERS: usize = 2;
/// The longest allowed producer stall. A client may hit its 10 s request timeout on two nodes before trying the third.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The timeout for delivery reports. Clients report each record as delivered or failed within 60 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout of all other waits after the faults have ended.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The polling interval for processes.
const STEP: Duration = Duration::from_millis(20);

/// A client's name and shell command.
#[derive(Clone)]
pub(super) struct Program {
    name: String,
    command: String,
}

fn program(text: &str) -> Result<Program, &'static str> {
    super::name_and_value(text).map(|(name, command)| Program { name, command })
}

#[derive(clap::Args)]
pub struct Options {
    /// Run as many rounds as fit into this time, and at least one
    #[arg(long, default_value_t = 2)]
    minutes: u32,
    /// The seed of the first round's faults
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// The shell command of a producer
    #[arg(long = "sender", value_name = "NAME=COMMAND", value_parser = program, required = true)]
    senders: Vec<Program>,
    /// The shell command of a group member
    #[arg(long = "member", value_name = "NAME=COMMAND", value_parser = program)]
    members: Vec<Program>,
}

/// The results of one round.
struct Round {
    verdicts: Vec<Verdict>,
    /// The number of unread records of each client's group.
    unread: Vec<(String, usize)>,
    faults: Vec<(String, u32)>,
    done: ChangeCounts,
}

pub(super) fn run(options: &Options) {
    let (began, whole) = (Instant::now(), Duration::from_secs(60) * options.minutes);
    let mut totals = vec![Verdict::default(); options.senders.len()];
    let (mut done, mut findings, mut rounds) = (ChangeCounts::default(), 0, 0);
    while rounds == 0 || began.elapsed() + began.elapsed() / rounds <= whole {
        let seed = options.seed + u64::from(rounds);
        rounds += 1;
        // The directory is kept if the test panics or is killed.
        let directory = TempDir::with_prefix("kauri-delivery-").expect("a temporary directory can be made").keep();
        eprintln!("seed {seed}: data and logs of its nodes are in {}", directory.display());
        let played = run_round(options, seed, &directory);
        let is_broken = played.is_err();
        let found = match played {
            Ok(round) => {
                done.add(round.done);
                let found = round.findings(options);
                round.verdicts.into_iter().zip(&mut totals).for_each(|(verdict, total)| total.add(verdict));
                let faults: Vec<String> = round.faults.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
                println!("seed {seed}: {} s; faults: {}; {}", began.elapsed().as_secs(), faults.join(", "), round.done);
                found
            }
            Err(failure) => vec![failure.to_string()],
        };
        found.iter().for_each(|finding| println!("  FOUND {finding}"));
        findings += found.len();
        if found.is_empty() {
            // The directory may have been removed already.
            drop(fs::remove_dir_all(&directory));
        } else {
            println!("  what was sent and stored, and the nodes' data and logs, are kept in {}", directory.display());
        }
        if is_broken {
            // Do not start another round: the failed round's clients may still be running.
            break;
        }
    }
    println!("\n{rounds} rounds in {} s: {done}\n", began.elapsed().as_secs());
    table(options, &totals);
    assert_eq!(findings, 0, "delivery checks failed; see the output lines with FOUND");
}

fn table(options: &Options, totals: &[Verdict]) {
    let head = ["sent", "delivered", "failed", "unreported", "missing", "twice", "out of order", "silence"];
    println!("{:16}{}", "client", head.map(|word| format!("{word:>13}")).concat());
    for (Program { name, .. }, total) in options.senders.iter().zip(totals) {
        let Verdict { sent, delivered, failed, unreported, missing, twice, out_of_order, silence, .. } = total;
        let counts = [sent, delivered, failed, unreported, missing, twice, out_of_order];
        let counts = counts.map(|count| format!("{count:>13}")).concat();
        println!("{name:16}{counts}{:>11.1} s", silence.as_secs_f64());
    }
    println!("\nsilence: the longest time in which a partition took nothing of what waited for it, with a majority up");
}

impl Round {
    fn findings(&self, options: &Options) -> Vec<String> {
        let mut found = Vec::new();
        for (Program { name, .. }, verdict) in options.senders.iter().zip(&self.verdicts) {
            let Verdict { unreported, missing, twice, out_of_order, silence, examples, .. } = verdict;
            if missing + twice + out_of_order > 0 {
                found.push(format!(
                    "{name}: {missing} missing, {twice} twice, {out_of_order} out of order: {}",
                    examples.join("; ")
                ));
            }
            if *unreported > 0 {
                found.push(format!("{name}: {unreported} records were never reported"));
            }
            if *silence > SILENCE_MAX {
                let seconds = silence.as_secs();
                found.push(format!(
                    "{name}: a partition took nothing for {seconds} s, with a majority up: {}",
                    verdict.silent
                ));
            }
        }
        let unread = self.unread.iter().filter(|(_, count)| *count > 0);
        found.extend(unread.map(|(name, count)| format!("the group of {name} did not get to read {count} records")));
        found
    }
}

/// Runs one round. Fails if a node exits unexpectedly, or fails to stop.
fn run_round(options: &Options, seed: u64, directory: &Path) -> Result<Round, Failure> {
    let mut plan = Plan::draw_for_others(seed, NODES);
    add_faults(&mut plan);
    let cluster = FaultyCluster::start(&plan, binary(), directory, with_parent);
    let cluster = cluster.unwrap_or_else(|error| panic!("{error}"));
    let mut watch = Watch { cluster, has_majority: false, majorities: Vec::new() };
    let addresses: Vec<String> = watch.cluster.advertised().iter().map(SocketAddr::to_string).collect();
    let bootstrap = addresses.join(",");
    let (mut senders, orders) = senders::start(&options.senders, &bootstrap, directory);
    let changes = Changes::start(seed, watch.cluster.listening(), orders.clone());
    let groups: Vec<Group> = options.members.iter().map(|program| Group::start(program, &bootstrap)).collect();

    let stops = Arc::new(AtomicBool::new(false));
    let stop_flag = Arc::clone(&stops);
    let changing = thread::spawn(move || changes.run(&stop_flag));
    let chaos = Duration::from_nanos(plan.chaos.0);
    watch.until(chaos + TIMEOUT, |cluster| cluster.elapsed() >= chaos)?;
    stops.store(true, Ordering::Release);
    let is_over = watch.until(TIMEOUT, |cluster| cluster.is_healed() && changing.is_finished())?;
    assert!(is_over, "the faults of seed {seed} do not end");
    let topics = changing.join().expect("the admin thread does not panic");
    orders.finish();
    watch.until(REPORT_TIMEOUT, |_| senders.iter_mut().all(senders::Sender::has_ended))?;
    let accounts: Vec<SenderReports> = senders.into_iter().map(senders::Sender::account).collect();

    let stored = read(&bootstrap, options, &topics, directory);
    let checked =
        accounts.iter().enumerate().map(|(index, account)| evaluate(index, account, &stored, &watch.majorities));
    let verdicts = checked.collect();
    let shared = stored.logs.iter().filter(|((topic, _), _)| topic == SHARED).map(|(_, log)| log.len()).sum();
    watch.until(TIMEOUT, |_| groups.iter().all(|group| group.unread(shared) == 0))?;
    let unread = groups.iter().map(|group| (group.name.clone(), group.unread(shared))).collect();
    groups.into_iter().flat_map(|group| group.members).for_each(Member::end);
    let faults = watch.cluster.faults();
    Ok(Round { verdicts, unread, faults, done: topics.done })
}

/// Adds faults that leave producers unsure whether a write succeeded.
fn add_faults(plan: &mut Plan) {
    const FIRST: Span = Span::seconds(8);
    let (nodes, clients, last) = (plan.nodes.len(), plan.nodes.len(), plan.chaos - Span::seconds(5));
    let mut rng = Rng::new(plan.seed, "delivery answers", 0, 0);
    let mut at = FIRST;
    while at < last {
        // Requests reach the node, but the responses are lost when the connections reset.
        let (node, lasting) = (rng.index(nodes), rng.span(Span::milliseconds(100), Span::milliseconds(400)));
        plan.faults.push(TimedFault { at, fault: Fault::Cut { ways: vec![(node, clients)], lasting } });
        let reset = at + lasting - Span::milliseconds(30);
        plan.faults.push(TimedFault { at: reset, fault: Fault::Reset { a: node, b: clients } });
        at += Span::seconds(1) + rng.exponential(Span::seconds(5));
    }
    let mut rng = Rng::new(plan.seed, "delivery leaders", 0, 0);
    let mut at = FIRST;
    while at < last {
        // Long enough to cause an election.
        let lasting = rng.span(Span::milliseconds(1_500), Span::milliseconds(2_500));
        plan.faults.push(TimedFault { at, fault: Fault::Pause { node: rng.index(nodes), lasting } });
        at += Span::seconds(5) + rng.exponential(Span::seconds(10));
    }
    plan.faults.sort_by_key(|fault| fault.at);
}

/// Injects faults when they are due, and records when a majority was up.
struct Watch {
    cluster: FaultyCluster,
    has_majority: bool,
    /// The intervals in which a majority was up.
    majorities: Vec<(Instant, Instant)>,
}

impl Watch {
    /// Injects faults until the condition holds. Returns false after the timeout.
    fn until(
        &mut self,
        wait_max: Duration,
        mut condition: impl FnMut(&FaultyCluster) -> bool,
    ) -> Result<bool, Failure> {
        let began = Instant::now();
        while !condition(&self.cluster) {
            if began.elapsed() > wait_max {
                return Ok(false);
            }
            self.cluster.act().unwrap_or_else(|error| panic!("{error}"))?;
            self.look_for_majority();
            thread::sleep(self.cluster.pause(STEP));
        }
        Ok(true)
    }

    fn look_for_majority(&mut self) {
        let (had, now) = (self.has_majority, Instant::now());
        self.has_majority = self.cluster.has_majority();
        match self.majorities.last_mut() {
            Some((_, until)) if had => *until = now,
            _ if self.has_majority => self.majorities.push((now, now)),
            _ => {}
        }
    }
}

/// The consumer group of one client library.
struct Group {
    name: String,
    members: Vec<Member>,
    work: ProcessedRecords,
}

impl Group {
    fn start(program: &Program, bootstrap: &str) -> Self {
        let work = ProcessedRecords::default();
        let member = |_| Member::start(&program.command, bootstrap, SHARED, &program.name, &work);
        Self { name: program.name.clone(), members: (0..MEMBERS).map(member).collect(), work }
    }

    /// How many of `records` no member has processed.
    fn unread(&self, records: usize) -> usize {
        records.saturating_sub(self.work.records().len())
    }
}

/// Reads all partitions, and saves their records in `directory` for debugging.
fn read(bootstrap: &str, options: &Options, topics: &Topics, directory: &Path) -> Stored {
    let copy = File::create(directory.join("stored")).expect("the temporary directory is writable");
    let mut copy = BufWriter::new(copy);
    let mut client = Client::new(bootstrap, TIMEOUT);
    let mut stored = Stored { created_again: topics.created_again.clone(), ..Stored::default() };
    let partitions = topics.partitions.iter().flat_map(|(topic, count)| (0..*count).map(move |index| (topic, index)));
    for (topic, partition) in partitions {
        let own = |value: String| {
            let (name, number) = value.split_once(' ')?;
            let sender = options.senders.iter().position(|program| program.name == name)?;
            Some((sender, number.parse().ok()?))
        };
        let values = values(&mut client, topic, partition);
        for (offset, value) in values.iter().enumerate() {
            writeln!(copy, "{topic} {partition} {offset} {value}").expect("the temporary directory is writable");
        }
        let log = values.into_iter().map(|value| own(value).expect("only senders write")).collect();
        stored.logs.insert((topic.clone(), partition), log);
    }
    stored
}
