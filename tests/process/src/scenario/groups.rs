//! Repeatedly kills the coordinator of a group of SDK consumers, and then one member.
//!
//! Measures how long commits stall. Checks that failover causes no rebalance, and that every record is processed.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{runtime::Runtime, task::JoinHandle};

use super::{
    Extent,
    feed::{Feed, runtime, sdk_client},
    kill::summary,
    members::ProcessedRecords,
};
use crate::{cluster::Cluster, kafka::Client, polling::until};

const TOPIC: &str = "shared";
const GROUP: &str = "workers";
const PARTITIONS: i32 = 12;
const MEMBERS: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(60);
/// A member commits the offsets that are multiples of this value.
const COMMIT_EVERY: i64 = 5;

pub(super) fn run(extent: Extent) {
    let rounds = if extent == Extent::Full { 20 } else { 3 };
    let mut cluster = Cluster::start(3);
    Client::new(&cluster.bootstrap(), TIMEOUT).create_topic(TOPIC, PARTITIONS, 3);
    let feed = Feed::start(&cluster, TOPIC, PARTITIONS);
    let work = ProcessedRecords::default();
    let mut members: Vec<Member> = (0..MEMBERS).map(|_| Member::start(&cluster, &work)).collect();
    let first = until("a group in which everybody has a part", TIMEOUT, || {
        let states: Vec<State> = members.iter().map(Member::state).collect();
        let generation = states[0].generation;
        let is_shared = states.iter().all(|state| state.generation == generation && state.partitions == 3);
        is_shared.then_some(generation)
    });
    println!("{MEMBERS} members share {PARTITIONS} partitions in generation {first}");

    let mut gaps = Vec::new();
    for round in 0..rounds {
        everybody_commits(&members, Instant::now());
        let coordinator = Client::new(&cluster.bootstrap(), TIMEOUT).coordinator_id(GROUP);
        let killed = Instant::now();
        cluster.node(coordinator).kill();
        let gap = everybody_commits(&members, killed);
        println!(
            "round {round}: node {coordinator} killed, which coordinated the group; all members commit again after {} ms",
            gap.as_millis()
        );
        gaps.push(gap);
        cluster.node(coordinator).start();
        cluster.wait_until_ready();
        let generations: Vec<i32> = members.iter().map(|member| member.state().generation).collect();
        assert_eq!(generations, [first; MEMBERS], "a coordinator that fails over needs no rebalance");
    }
    summary("time without commits", &gaps);

    let killed = Instant::now();
    members.pop().expect("there are members").kill();
    until("a group of those that are left", TIMEOUT, || {
        let all: usize = members.iter().map(|member| member.state().partitions).sum();
        (all == PARTITIONS as usize).then_some(())
    });
    println!("a member is killed; the others have its partitions after {} ms", killed.elapsed().as_millis());

    let written = feed.finish();
    until("the end of all partitions", TIMEOUT, || (work.records().len() == written).then_some(()));
    members.into_iter().for_each(Member::close);
    let again = work.records().values().filter(|times| **times > 1).count();
    println!("{written} records: each processed, {again} of them more than once");
    cluster.assert_all_running();
}

/// Waits until every member has completed an offset commit begun after `since`. Returns how long that took.
fn everybody_commits(members: &[Member], since: Instant) -> Duration {
    let last = members.iter().map(|member| {
        until("a commit of every member", TIMEOUT, || member.state().committed.filter(|(begun, _)| *begun > since)).1
    });
    last.max().expect("there are members").duration_since(since)
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    generation: i32,
    partitions: usize,
    /// When the last successful commit began and ended.
    committed: Option<(Instant, Instant)>,
}

/// A consumer with a runtime of its own, so that it can be killed like a process.
struct Member {
    runtime: Runtime,
    task: JoinHandle<()>,
    state: Arc<Mutex<State>>,
    stops: Arc<AtomicBool>,
}

impl Member {
    fn start(cluster: &Cluster, work: &ProcessedRecords) -> Self {
        let runtime = runtime();
        let (state, stops) = (Arc::new(Mutex::new(State::default())), Arc::new(AtomicBool::new(false)));
        let kauri = sdk_client(&runtime, cluster);
        let task = runtime.spawn(work_on(kauri, work.clone(), Arc::clone(&state), Arc::clone(&stops)));
        Self { runtime, task, state, stops }
    }

    fn state(&self) -> State {
        *self.state.lock().expect("no thread panics")
    }

    /// Drops the connections without leaving the group.
    fn kill(self) {
        self.runtime.shutdown_background();
    }

    fn close(self) {
        self.stops.store(true, Ordering::Release);
        self.runtime.block_on(self.task).expect("a member does not panic");
    }
}

async fn work_on(
    kauri: kauri_client::Client,
    work: ProcessedRecords,
    state: Arc<Mutex<State>>,
    stops: Arc<AtomicBool>,
) {
    let subscribe = kauri.subscribe(TOPIC).group(GROUP).manual_commits().session_timeout(Duration::from_secs(10));
    let mut consumer = subscribe.await.expect("the topic exists");
    while !stops.load(Ordering::Acquire) {
        let next = tokio::time::timeout(Duration::from_millis(100), consumer.next()).await;
        let (generation, partitions) =
            (consumer.membership().map(|(_, generation)| generation), consumer.assignment().len());
        {
            let mut state = state.lock().expect("no thread panics");
            state.partitions = partitions;
            state.generation = generation.unwrap_or(state.generation);
        }
        let Ok(record) = next else { continue };
        let record = record.expect("the client is open").expect("the consumer reports no partition error");
        *work.records().entry((record.partition, record.offset)).or_default() += 1;
        if record.offset % COMMIT_EVERY == 0 {
            let begun = Instant::now();
            if consumer.commit_record(&record).await.is_ok() {
                state.lock().expect("no thread panics").committed = Some((begun, Instant::now()));
            }
        }
    }
    consumer.close().await.expect("the consumer closes without an error");
}
