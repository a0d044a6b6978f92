//! Programs copy a topic exactly once, while they and the nodes are killed.
//!
//! In the end a read_committed consumer sees each input record once, and no transaction is open.
//! tests/clients/README.md specifies the copiers.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::Stdio,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use super::proxy::Proxy;
use crate::{
    cluster::{Cluster, Setup, binary, with_parent},
    kafka::Client,
    polling::until,
    process::Process,
};

pub(super) const INPUT: &str = "input";
pub(super) const OUTPUT: &str = "output";
const TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between two input records.
const PAUSE: Duration = Duration::from_millis(2);
/// A longer pause between input records, so that the copiers keep up behind the proxy. It closes a connection in most
/// transactions, which costs up to a second, and a transaction copies at most 500 records.
const PAUSE_WITH_PROXY: Duration = Duration::from_millis(20);
/// Copiers that also count records use this many counters. Record N increments counter `N % COUNTERS`.
const COUNTERS: u64 = 7;

#[derive(clap::Args)]
pub struct Options {
    /// How many copiers run at a time
    copies: usize,
    /// How often a node and a copier are killed
    rounds: usize,
    /// Deliver some transactional requests late
    #[arg(long = "proxy")]
    has_proxy: bool,
    /// Restart each copier with the other group protocol
    #[arg(long = "migrate")]
    migrates: bool,
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

pub(super) struct Copiers {
    command: Vec<String>,
    bootstrap: String,
    directory: PathBuf,
    /// It ends when the sender is dropped, and returns how many records it has written.
    writer: Option<(mpsc::Sender<()>, thread::JoinHandle<u64>)>,
    processes: Vec<Process>,
    /// Whether each copier uses the consumer protocol. Empty if they keep their own default.
    uses_consumer_protocol: Vec<bool>,
    /// Copiers that ended by themselves, as after being fenced, and were started again.
    exits: usize,
}

pub(super) fn run(Options { copies, rounds, has_proxy, migrates, command }: Options) {
    let proxy = has_proxy.then(|| Proxy::bind(3));
    let setup = Setup {
        configuration: "group_initial_rebalance_delay_ms = 500\n".to_owned(),
        advertised: proxy.iter().flat_map(Proxy::addresses).collect(),
        ..Setup::default()
    };
    let mut cluster = Cluster::start_as(3, &setup);
    let mut bootstrap = cluster.bootstrap();
    if let Some(proxy) = &proxy {
        proxy.serve(cluster.nodes.iter().map(|node| node.address.clone()));
        bootstrap = setup.advertised.join(",");
    }
    for topic in [INPUT, OUTPUT] {
        Client::new(&bootstrap, TIMEOUT).create_topic(topic, 6, 3);
    }
    if migrates {
        // The group waits for a killed member as long as it does for a classic one.
        kauri(&bootstrap, &["group", "configure", "copiers", "--set", "consumer.session.timeout.ms=6000"])
            .expect("a group can be configured");
    }
    let pause = if has_proxy { PAUSE_WITH_PROXY } else { PAUSE };
    let mut copiers = Copiers::new(&cluster, &bootstrap, command, pause, copies, migrates);
    for round in 0..rounds {
        let node = (round % 3 + 1) as i32;
        cluster.node(node).kill();
        let after_node = copiers.catch_up();
        cluster.node(node).start();
        let number = round % copies;
        copiers.processes[number].kill();
        if let Some(uses) = copiers.uses_consumer_protocol.get_mut(number) {
            *uses = !*uses;
        }
        copiers.processes[number] = copiers.start(number);
        let after_copier = copiers.catch_up();
        println!(
            "round {round}: caught up {after_node:.1?} after node {node} was killed, and {after_copier:.1?} after a copier was"
        );
        cluster.wait_until_ready();
    }
    copiers.verify();
    proxy.iter().for_each(Proxy::report);
    cluster.assert_all_running();
}

/// Asserts that each input number was copied exactly once, and each counter took the values 1, 2, ... exactly once.
fn check(written: u64, output: &[Vec<u64>]) {
    let mut numbers: Vec<u64> = output.iter().map(|value| value[0]).collect();
    numbers.sort_unstable();
    let wrong = (0..).zip(&numbers).find(|(expected, number)| expected != *number);
    assert_eq!((wrong, numbers.len() as u64), (None, written), "each input number is copied exactly once");
    let mut counts: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    output.iter().for_each(|value| counts.entry(value[0] % COUNTERS).or_default().extend(value.get(1)));
    for (counter, mut counts) in counts {
        counts.sort_unstable();
        assert!(
            (1..).zip(&counts).all(|(expected, count)| expected == *count),
            "counter {counter} has skipped or repeated a value"
        );
    }
}

/// The output of a command that succeeds.
fn kauri(bootstrap: &str, arguments: &[&str]) -> Option<String> {
    let output =
        with_parent(&binary()).args(arguments).args(["--bootstrap", bootstrap]).output().expect("kauri can be run");
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The numbers in each value of a topic.
pub(super) fn values(bootstrap: &str, topic: &str, read_committed: bool) -> Option<Vec<Vec<u64>>> {
    let arguments = ["consume", topic, "--exit", "--read-committed"];
    let lines = kauri(bootstrap, &arguments[..3 + usize::from(read_committed)])?;
    let numbers = |line: &str| {
        let value = line.rsplit('\t').next().unwrap_or_default();
        value
            .split(' ')
            .map(|word| word.parse().unwrap_or_else(|_| panic!("{topic} has the record {line:?}")))
            .collect()
    };
    Some(lines.lines().map(numbers).collect())
}

impl Copiers {
    /// Starts the copiers, and a writer of their input that waits for `pause` after each record.
    pub(super) fn new(
        cluster: &Cluster,
        bootstrap: &str,
        command: Vec<String>,
        pause: Duration,
        copies: usize,
        migrates: bool,
    ) -> Self {
        let (stop, stopped) = mpsc::channel::<()>();
        let mut writer = with_parent(&binary());
        writer.args(["produce", INPUT, "--key-separator", " ", "--timeout", "120", "--bootstrap", bootstrap]);
        let mut writer = Process::spawn(writer.stdin(Stdio::piped()));
        let writer = thread::spawn(move || {
            let (mut input, mut written) = (writer.take_stdin(), 0);
            while stopped.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
                writeln!(input, "{written} {written}").expect("the writer runs");
                written += 1;
            }
            drop(input);
            assert!(writer.wait().success(), "the input was not written");
            written
        });
        let uses_consumer_protocol = vec![false; if migrates { copies } else { 0 }];
        let mut copiers = Self {
            command,
            bootstrap: bootstrap.to_owned(),
            directory: cluster.directory().to_owned(),
            writer: Some((stop, writer)),
            processes: Vec::new(),
            uses_consumer_protocol,
            exits: 0,
        };
        copiers.processes = (0..copies).map(|number| copiers.start(number)).collect();
        copiers.catch_up();
        copiers
    }

    /// Ends the input, checks its copy, and returns the number of its records.
    pub(super) fn verify(mut self) -> u64 {
        let (stop, writer) = self.writer.take().expect("the writer runs until now");
        drop(stop);
        let written = writer.join().expect("the writer does not panic");
        self.catch_up();
        until("the end of all transactions", TIMEOUT, || {
            kauri(&self.bootstrap, &["transaction", "list", "--open"])?.is_empty().then_some(())
        });
        let output = until("the output", TIMEOUT, || values(&self.bootstrap, OUTPUT, true));
        check(written, &output);
        let aborted = until("the output", TIMEOUT, || values(&self.bootstrap, OUTPUT, false)).len() - output.len();
        println!(
            "{written} records in, {} out, each once; {aborted} aborted records are hidden; {} copiers exited by themselves",
            output.len(),
            self.exits
        );
        written
    }

    fn log(&self, number: usize) -> PathBuf {
        self.directory.join(format!("copier-{number}.log"))
    }

    fn start(&self, number: usize) -> Process {
        let log = File::options().create(true).append(true).open(self.log(number)).expect("a log can be opened");
        let mut command = with_parent(Path::new(&self.command[0]));
        command.args(&self.command[1..]).args([&self.bootstrap, INPUT, OUTPUT, &format!("copier-{number}")]);
        command.envs(std::env::vars_os());
        let protocol = self.uses_consumer_protocol.get(number).map(|uses| if *uses { "consumer" } else { "classic" });
        command.envs(protocol.map(|protocol| ("KAURI_PROTOCOL", protocol)));
        command.env("KAURI_STATE", self.directory.join(format!("copier-{number}"))).stdin(Stdio::null());
        Process::spawn(command.stdout(Stdio::null()).stderr(log))
    }

    /// Waits until the committed output has as many records as the input has now.
    pub(super) fn catch_up(&mut self) -> Duration {
        let began = Instant::now();
        let wanted =
            until("the input", TIMEOUT, || values(&self.bootstrap, INPUT, false).filter(|all| !all.is_empty())).len();
        until("the copy of the input so far", TIMEOUT, || {
            for number in 0..self.processes.len() {
                if self.processes[number].ended().is_some() {
                    self.exits += 1;
                    assert!(self.exits <= 20, "the copiers keep exiting");
                    self.processes[number] = self.start(number);
                }
            }
            // Each poll reads the whole topic, so pause to leave the copiers some CPU time.
            thread::sleep(Duration::from_millis(300));
            (values(&self.bootstrap, OUTPUT, true)?.len() >= wanted).then_some(())
        });
        began.elapsed()
    }
}

impl Drop for Copiers {
    fn drop(&mut self) {
        for number in 0..self.processes.len() {
            self.processes[number].kill();
            if thread::panicking() || self.exits > 0 {
                let log = fs::read_to_string(self.log(number)).unwrap_or_default();
                let lines: Vec<&str> = log.lines().filter(|line| !line.starts_with('\t')).collect();
                eprintln!(
                    "the end of the log of copier {number}:\n{}",
                    lines[lines.len().saturating_sub(12)..].join("\n")
                );
            }
        }
    }
}
