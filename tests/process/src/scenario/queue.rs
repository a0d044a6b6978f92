//! Workers of several clients share a queue, while nodes are killed and then, in the full form, restarted in order.
//!
//! In the end every record was accepted or is a dead letter, and none was accepted twice. The orderly restarts have
//! delivered no record again. tests/clients/README.md specifies the workers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};

use kauri_client::Admin;
use tokio::runtime::Runtime;

use super::{
    Extent,
    feed::{Feed, runtime, sdk_client},
    members::{Member, TIMEOUT, numbers},
};
use crate::{cluster::Cluster, kafka::Client, polling::until};

const TOPIC: &str = "jobs";
const DEAD_LETTERS: &str = "dlq.jobs";
const GROUP: &str = "workers";
/// Fewer than there may be workers, so that those share partitions.
const PARTITIONS: i32 = 3;
/// Records per millisecond at most.
const BURST: usize = 10;
/// Workers reject the offsets that this divides.
pub(super) const REJECTED_EVERY: i64 = 100;

#[derive(clap::Args)]
pub struct Options {
    /// The least number of records that are processed while nodes are killed
    records: usize,
    kills: usize,
    /// The shell command of each worker
    #[arg(required = true)]
    workers: Vec<String>,
}

type RecordId = (i32, i64);

/// What the workers have printed about one record.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    deliveries: u32,
    confirmed_accepts: u32,
}

#[derive(Default)]
struct Ledger {
    records: BTreeMap<RecordId, Seen>,
    /// Confirmed accepts, by worker.
    work: BTreeMap<usize, usize>,
}

struct Observer {
    runtime: Runtime,
    admin: Admin,
    ledger: Arc<Mutex<Ledger>>,
    workers: Vec<Member>,
}

pub(super) fn run(extent: Extent, Options { records, kills, workers }: Options) {
    let mut cluster = Cluster::start(3);
    let mut observer = Observer::start(&cluster, &workers);
    let feed = Feed::in_bursts(&cluster, TOPIC, PARTITIONS, BURST);
    let share = records / (2 * kills + 1);
    observer.until_progress(share);
    for kill in 0..kills {
        let mut client = Client::new(&cluster.bootstrap(), TIMEOUT);
        let node = if kill.is_multiple_of(2) {
            client.leader_id(TOPIC, kill as i32 % PARTITIONS)
        } else {
            client.coordinator_id(GROUP)
        };
        cluster.node(node).kill();
        observer.until_progress(share);
        cluster.node(node).start();
        cluster.wait_until_ready();
        observer.until_progress(share);
    }
    let written = feed.finish();
    let under_kills = observer.until_finished(written);
    let again = under_kills.values().filter(|seen| seen.deliveries > 1).count();
    println!("{kills} kills: {written} records, {again} of them delivered again");

    // A worker that an overloaded machine holds up for two seconds gets records again, so CI leaves this out.
    let more = if extent == Extent::Full { restart_in_order(&mut cluster, &mut observer) } else { 0 };
    let all = observer.until_finished(written + more);
    observer.workers.drain(..).for_each(Member::end);
    let failing = |is_wrong: &dyn Fn(&RecordId, &Seen) -> bool| {
        all.iter().filter(|(id, seen)| is_wrong(id, seen)).take(10).collect::<Vec<_>>()
    };
    let twice = failing(&|_, seen| seen.confirmed_accepts > 1);
    assert!(twice.is_empty(), "delivered after a confirmed accept: {twice:?}");
    let repeated = failing(&|id, seen| seen.deliveries > 1 && !under_kills.contains_key(id));
    assert!(repeated.is_empty(), "delivered again by an orderly restart: {repeated:?}");
    if more > 0 {
        println!("a rolling restart: {more} records, none delivered again");
    }

    let letters = observer.dead_letters(&cluster);
    let wrong = failing(&|id, _| letters.contains(id) != (id.1 % REJECTED_EVERY == 0));
    assert!(wrong.is_empty(), "exactly the rejected records are dead letters: {wrong:?}");
    println!("{} dead letters; accepted by each worker: {:?}", letters.len(), observer.ledger().work.values());
    cluster.assert_all_running();
}

/// Returns how many records were written meanwhile.
fn restart_in_order(cluster: &mut Cluster, observer: &mut Observer) -> usize {
    let feed = Feed::start(cluster, TOPIC, PARTITIONS);
    for node in 1..=3 {
        observer.until_progress(100);
        assert!(cluster.node(node).terminate().success());
        observer.until_progress(100);
        cluster.node(node).start();
        cluster.wait_until_ready();
    }
    feed.finish()
}

impl Observer {
    fn start(cluster: &Cluster, commands: &[String]) -> Self {
        let mut client = Client::new(&cluster.bootstrap(), TIMEOUT);
        client.create_topic(TOPIC, PARTITIONS, 3);
        client.create_topic_with(DEAD_LETTERS, 1, 3, &[("errors.deadletterqueue.group.enable", "true")]);
        let (runtime, ledger) = (runtime(), Arc::<Mutex<Ledger>>::default());
        let admin = sdk_client(&runtime, cluster).admin().timeout(TIMEOUT);
        for (key, value) in
            [("share.auto.offset.reset", "earliest"), ("errors.deadletterqueue.topic.name", DEAD_LETTERS)]
        {
            runtime.block_on(admin.set_group_config(GROUP, key, Some(value))).expect("a group can be configured");
        }
        let workers = commands.iter().enumerate().map(|(worker, command)| {
            let ledger = Arc::clone(&ledger);
            Member::start_with(command, &cluster.bootstrap(), TOPIC, GROUP, move |line| {
                let (Some(id), mut ledger) = (numbers(line), ledger.lock().expect("no thread panics")) else {
                    return;
                };
                if line.starts_with("accepted") {
                    ledger.records.entry(id).or_default().confirmed_accepts += 1;
                    *ledger.work.entry(worker).or_default() += 1;
                } else {
                    ledger.records.entry(id).or_default().deliveries += 1;
                }
            })
        });
        let observer = Self { workers: workers.collect(), runtime, admin, ledger };
        until("a group in which every worker has a partition", TIMEOUT, || {
            let members = observer.runtime.block_on(observer.admin.describe_group(GROUP)).ok()?.members;
            (members.iter().filter(|member| !member.assignment.is_empty()).count() == commands.len()).then_some(())
        });
        observer
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no thread panics")
    }

    /// Waits until `count` more records were delivered, and every worker has accepted more.
    fn until_progress(&mut self, count: usize) {
        let (records, work) = {
            let ledger = self.ledger();
            (ledger.records.len(), ledger.work.clone())
        };
        until("progress of all workers", TIMEOUT, || {
            self.workers.iter_mut().for_each(Member::assert_running);
            let ledger = self.ledger();
            let all_work = (0..self.workers.len()).all(|worker| ledger.work.get(&worker) > work.get(&worker));
            (all_work && ledger.records.len() >= records + count).then_some(())
        });
    }

    /// Waits until all records were delivered and the group has no lag.
    fn until_finished(&self, written: usize) -> BTreeMap<RecordId, Seen> {
        until("the delivery of all records", TIMEOUT, || (self.ledger().records.len() >= written).then_some(()));
        until("the end of the lag", TIMEOUT, || {
            let offsets = self.runtime.block_on(self.admin.share_group_offsets(GROUP)).ok()?;
            let finished = offsets.values().map(|it| it.start.filter(|_| it.lag == Some(0))).sum::<Option<i64>>()?;
            (usize::try_from(finished) == Ok(written)).then_some(())
        });
        self.ledger().records.clone()
    }

    fn dead_letters(&self, cluster: &Cluster) -> BTreeSet<RecordId> {
        let ends = [(DEAD_LETTERS, 0, Client::new(&cluster.bootstrap(), TIMEOUT).end_offset(DEAD_LETTERS, 0))];
        let kauri = sdk_client(&self.runtime, cluster);
        self.runtime.block_on(async {
            let mut letters = kauri.subscribe(DEAD_LETTERS).await.expect("the topic exists");
            let mut ids = BTreeSet::new();
            while let Some(letter) = letters.next_until(&ends).await.expect("the topic can be read") {
                let header = |name| letter.header(&format!("__dlq.errors.{name}")).expect("the DLQ header exists");
                let text = ["partition", "offset"].map(|name| String::from_utf8_lossy(&header(name)).into_owned());
                ids.extend(numbers(&text.join(" ")));
            }
            ids
        })
    }
}
