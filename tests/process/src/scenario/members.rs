//! Kills, pauses and replaces third-party members of a consumer group, and kills nodes.
//!
//! A member is any command that prints partition and offset of each record when it has processed it, and that leaves
//! after SIGTERM (tests/clients/README.md). In the end every record was processed, each member had an equal share, and
//! the group has committed the end of every partition.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use kauri_client::admin::{GroupDescription, GroupOffsets};
use kauri_protocol::messages::ElectLeadersRequest;
use rustix::process::Signal;
use tokio::runtime::Runtime;

use super::{
    Extent,
    feed::{Feed, runtime, sdk_client},
};
use crate::{
    cluster::Cluster,
    kafka::{Client, Connection},
    polling::until,
    process::Process,
};

pub(super) const TOPIC: &str = "shared";
pub(super) const GROUP: &str = "members";
const PARTITIONS: i32 = 6;
const MEMBERS: usize = 3;
/// Clients wait for seconds between their attempts, and the machine may be busy.
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);

pub(super) fn run(extent: Extent, command: &str) {
    let rounds = if extent == Extent::Full { 5 } else { 1 };
    let mut cluster = Cluster::start(3);
    Client::new(&cluster.bootstrap(), TIMEOUT).create_topic(TOPIC, PARTITIONS, 3);
    let feed = Feed::start(&cluster, TOPIC, PARTITIONS);
    let work = ProcessedRecords::default();
    let observer = Observer::new(&cluster);
    let bootstrap = cluster.bootstrap();
    let start = || Member::start(command, &bootstrap, TOPIC, GROUP, &work);
    let mut members: Vec<Member> = (0..MEMBERS).map(|_| start()).collect();
    observer.until_shared_by(MEMBERS, PARTITIONS, &mut members);

    for round in 0..rounds {
        work.until_all_progress(PARTITIONS);
        let began = Instant::now();
        // Kill one member, pause another beyond its session timeout, and kill the coordinator.
        members.remove(0).kill();
        members[0].process.signal(Signal::STOP);
        let coordinator = Client::new(&cluster.bootstrap(), TIMEOUT).coordinator_id(GROUP);
        cluster.node(coordinator).kill();
        observer.until_shared_by(1, PARTITIONS, &mut members);
        let alone = began.elapsed();
        cluster.node(coordinator).start();
        cluster.wait_until_ready();
        members[0].process.signal(Signal::CONT);
        members.push(start());
        observer.until_shared_by(MEMBERS, PARTITIONS, &mut members);
        work.until_all_progress(PARTITIONS);
        println!(
            "round {round}: one of {MEMBERS} members killed, one paused, node {coordinator} killed; the last one has everything after {:.1} s, and all share it again after {:.1} s",
            alone.as_secs_f64(),
            began.elapsed().as_secs_f64()
        );
    }
    observer.until_all_is_committed(&cluster, feed, &work, members, PARTITIONS);
    cluster.assert_all_running();
}

/// Inspects the group through the admin API.
pub(super) struct Observer {
    runtime: Runtime,
    admin: kauri_client::Admin,
}

impl Observer {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let runtime = runtime();
        let admin = sdk_client(&runtime, cluster).admin().timeout(TIMEOUT);
        Self { runtime, admin }
    }

    fn group(&self) -> Option<GroupDescription> {
        self.runtime.block_on(self.admin.describe_group(GROUP)).ok()
    }

    fn committed(&self) -> GroupOffsets {
        self.runtime.block_on(self.admin.group_offsets(GROUP)).expect("the group's offsets can be fetched")
    }

    /// Ends the feed and then the members, which must have processed and committed every record.
    pub(super) fn until_all_is_committed(
        &self,
        cluster: &Cluster,
        feed: Feed,
        work: &ProcessedRecords,
        members: Vec<Member>,
        partitions: i32,
    ) {
        // The Java client commits nothing for a partition while it validates its position with a new leader (KIP-320). So
        // leadership must have returned to the restarted node before the members leave.
        self.elect_preferred_leaders(cluster);
        work.until_all_progress(partitions);
        let written = feed.finish();
        until("the end of all partitions", TIMEOUT, || (work.records().len() == written).then_some(()));
        members.into_iter().for_each(Member::end);
        let committed: i64 = self.committed().values().sum();
        assert_eq!(usize::try_from(committed), Ok(written), "members that leave commit what they processed");
        let again = work.records().values().filter(|times| **times > 1).count();
        println!("{written} records: each processed, {again} of them more than once; all committed");
    }

    fn elect_preferred_leaders(&self, cluster: &Cluster) {
        let request = ElectLeadersRequest { election_type: 0, topic_partitions: None, timeout_ms: 5_000 };
        until("partitions led by their preferred replicas", TIMEOUT, || {
            Connection::open(&cluster.nodes[0].address).ok()?.call(&request, 2).ok()?;
            let partitions = self.runtime.block_on(self.admin.describe_topic(TOPIC)).ok()?.partitions;
            partitions.values().all(|partition| partition.leader.as_ref() == partition.replicas.first()).then_some(())
        });
    }

    /// Waits until the group has `members` members with the same number of partitions each.
    pub(super) fn until_shared_by(
        &self,
        members: usize,
        partitions: i32,
        processes: &mut [Member],
    ) -> GroupDescription {
        let what = format!("a group in which {members} members share the partitions evenly");
        until(&what, TIMEOUT, || {
            processes.iter_mut().for_each(Member::assert_running);
            let group = self.group()?;
            let shares: Vec<usize> = group.members.iter().map(|member| member.assignment.len()).collect();
            (group.state == "Stable" && shares == vec![partitions as usize / members; members]).then_some(group)
        })
    }
}

/// What the members have printed.
#[derive(Clone, Debug, Default)]
pub(super) struct ProcessedRecords {
    times: Arc<Mutex<BTreeMap<(i32, i64), u32>>>,
    losses: Arc<AtomicUsize>,
}

impl ProcessedRecords {
    /// How often each record was processed, by partition and offset.
    pub(super) fn records(&self) -> MutexGuard<'_, BTreeMap<(i32, i64), u32>> {
        self.times.lock().expect("no thread panics")
    }

    /// How often a member has lost partitions without a revocation.
    pub(super) fn losses(&self) -> usize {
        self.losses.load(Ordering::Relaxed)
    }

    fn ends(&self) -> BTreeMap<i32, i64> {
        // The keys are sorted, so the highest offset of each partition wins.
        self.records().keys().copied().collect()
    }

    /// Waits until new records of every partition are processed.
    pub(super) fn until_all_progress(&self, partitions: i32) {
        let before = self.ends();
        until("progress in all partitions", TIMEOUT, || {
            let now = self.ends();
            let is_ahead = |partition| now.get(&partition) > before.get(&partition);
            (0..partitions).all(is_ahead).then_some(())
        });
    }
}

pub(super) struct Member {
    process: Process,
    reader: JoinHandle<()>,
}

impl Member {
    pub(super) fn start(command: &str, bootstrap: &str, topic: &str, group: &str, work: &ProcessedRecords) -> Self {
        let work = work.clone();
        Self::start_with(command, bootstrap, topic, group, move |line| {
            work.losses.fetch_add(usize::from(line == "lost"), Ordering::Relaxed);
            // The last line of a process that was killed may not be whole.
            if let Some(record) = numbers(line) {
                *work.records().entry(record).or_default() += 1;
            }
        })
    }

    /// Calls `read` with each line that the member prints.
    pub(super) fn start_with(
        command: &str,
        bootstrap: &str,
        topic: &str,
        group: &str,
        read: impl Fn(&str) + Send + 'static,
    ) -> Self {
        let mut process = Process::spawn(
            Command::new("sh")
                .args(["-c", &format!("exec {command}")])
                .env("KAURI_BOOTSTRAP", bootstrap)
                .env("KAURI_TOPIC", topic)
                .env("KAURI_GROUP", group)
                .stdin(Stdio::null())
                .stdout(Stdio::piped()),
        );
        let lines = BufReader::new(process.take_stdout()).lines();
        let reader = thread::spawn(move || lines.map_while(Result::ok).for_each(|line| read(&line)));
        Self { process, reader }
    }

    pub(super) fn assert_running(&mut self) {
        let ended = self.process.ended();
        assert_eq!(ended, None, "a member ended by itself");
    }

    fn kill(mut self) {
        self.process.kill();
        self.reader.join().expect("the reader does not panic");
    }

    /// Sends SIGTERM, and waits until the member has left and exited.
    pub(super) fn end(mut self) {
        self.process.signal(Signal::TERM);
        until("the end of a member", TIMEOUT, || self.process.ended());
        self.reader.join().expect("the reader does not panic");
    }
}

/// The first two numbers in a line: partition and offset.
pub(super) fn numbers(line: &str) -> Option<(i32, i64)> {
    let mut numbers = line.split(|c: char| !c.is_ascii_digit()).filter(|word| !word.is_empty());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
