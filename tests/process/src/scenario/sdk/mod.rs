//! Checks of the SDK, on Kauri and on Apache Kafka.
//!
//! Invariant: the same checks run on Kauri and on Apache Kafka. They retry a call only where the SDK's documentation
//! says that a broker's metadata may lag behind a change, or that a transaction may abort.

mod admin;
mod consumer_protocol;
mod groups;
mod queues;
mod records;
mod restart;
mod transactions;

use std::{
    fmt::Debug,
    path::Path,
    time::{Duration, Instant},
};

use kauri_client::{Client, NewTopic, Record, Result, Subscription};
use tokio::{
    runtime::Builder,
    time::{sleep, timeout},
};

use crate::cluster::{ApacheKafka, Cluster};

/// Timeout of one check, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout for receiving one record, or for an admin describe call to reflect a change.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// With three partitions of each internal topic, every broker is a coordinator. The other lines shorten waits.
const KAFKA_PROPERTIES: &str = "offsets.topic.num.partitions=3\ntransaction.state.log.num.partitions=3\n\
                                group.initial.rebalance.delay.ms=0\nbroker.heartbeat.interval.ms=500\n\
                                broker.session.timeout.ms=6000\nshare.coordinator.state.topic.num.partitions=3\n\
                                group.consumer.min.heartbeat.interval.ms=200\ngroup.consumer.heartbeat.interval.ms=200\n\
                                group.share.min.heartbeat.interval.ms=200\ngroup.share.heartbeat.interval.ms=200\n\
                                group.share.min.record.lock.duration.ms=1000";

/// A cluster of Kauri or of Apache Kafka.
trait Brokers {
    fn bootstrap(&self) -> String;
    fn kill(&mut self, id: i32);
    fn restart(&mut self, id: i32);
}

pub(super) fn on_kauri() {
    run(|nodes, creates| {
        Cluster::start_with(nodes, &format!("auto_create_topics = {creates}\ngroup_initial_rebalance_delay_ms = 0"))
    });
}

pub(super) fn on_apache_kafka(jars: &Path) {
    run(|nodes, creates| {
        ApacheKafka::start(jars, nodes, &format!("{KAFKA_PROPERTIES}\nauto.create.topics.enable={creates}"))
    });
}

/// `start` takes the number of brokers, and whether they create missing topics.
fn run<B: Brokers>(start: impl Fn(usize, bool) -> B) {
    let mut brokers = start(3, true);
    let bootstrap = &brokers.bootstrap();
    check("keys, headers, timestamps and tombstones", records::fields(bootstrap));
    check("all compressions, written and read", records::compressions(bootstrap));
    check("starts, seeks and offsets out of range", records::positions(bootstrap));
    check("acknowledgements and refused records", records::refusals(bootstrap));
    check("missing topics, where brokers create them", records::created_topics(bootstrap));
    check("topics and their configuration", admin::topics(bootstrap));
    check("commits and their administration", groups::commits(bootstrap));
    check("rebalances with all assignors", groups::rebalances(bootstrap));
    check("static members", groups::static_members(bootstrap));
    check("commit, abort and isolation", transactions::isolation(bootstrap));
    check("fenced producers", transactions::fencing(bootstrap));
    check("offsets in transactions", transactions::offsets(bootstrap));
    check("what follows an abort", transactions::aborts(bootstrap));
    check("migration to the new consumer protocol and back", consumer_protocol::migration(bootstrap));
    check("regular expressions", consumer_protocol::regular_expressions(bootstrap));
    check("static members of the new protocol", consumer_protocol::static_members(bootstrap));
    check("transactions in a group of the new protocol", consumer_protocol::transactions(bootstrap));
    check("acknowledgements of jobs, and their administration", queues::acknowledgements(bootstrap));
    check("renewed and expired locks", queues::locks(bootstrap));
    check("a slow worker locks one job", queues::slow_worker(bootstrap));
    check("more workers than partitions", queues::workers(bootstrap));
    check("exactly once while a broker is killed and restarted", restart::run(&mut brokers));
    drop(brokers);
    let brokers = start(1, false);
    check("missing topics, where brokers refuse them", records::refused_topics(&brokers.bootstrap()));
}

fn check(name: &str, steps: impl Future<Output = Result<()>>) {
    let began = Instant::now();
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime can be made");
    match runtime.block_on(async { timeout(TIMEOUT, steps).await }) {
        Ok(Ok(())) => println!("{:5.1} s  {name}", began.elapsed().as_secs_f64()),
        Ok(Err(error)) => panic!("{name}: {error:?}"),
        Err(_) => panic!("{name}: no end within {TIMEOUT:?}"),
    }
}

/// Creates a topic and returns a client with topic auto-creation off. Some brokers may not know the topic yet.
async fn with_topic(bootstrap: &str, topic: &str, partitions: i32) -> Result<Client> {
    let client = Client::builder(bootstrap).create_topics(false).connect().await?;
    client.admin().create_topic(NewTopic::new(topic).partitions(partitions)).await?;
    Ok(client)
}

async fn next(records: &mut Subscription) -> Result<Record> {
    let Ok(next) = timeout(STEP_TIMEOUT, records.next()).await else {
        let assignment = records.assignment();
        let stalls: Vec<_> = assignment.iter().map(|(topic, partition)| records.stalled(topic, *partition)).collect();
        panic!("no record came from {assignment:?}: {stalls:?}");
    };
    next.expect("the subscription is open")
}

/// The values of the next records.
async fn texts(records: &mut Subscription, count: usize) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for _ in 0..count {
        texts.push(next(records).await?.text()?.to_owned());
    }
    Ok(texts)
}

/// Polls `describe` until it returns `expected`.
async fn await_value<T: Debug + PartialEq>(expected: T, describe: impl AsyncFn() -> Result<T>) {
    let began = Instant::now();
    loop {
        let found = describe().await;
        if found.as_ref() == Ok(&expected) {
            return;
        }
        assert!(began.elapsed() < STEP_TIMEOUT, "expected {expected:?}, and found {found:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

impl Brokers for Cluster {
    fn bootstrap(&self) -> String {
        Self::bootstrap(self)
    }

    fn kill(&mut self, id: i32) {
        self.node(id).kill();
    }

    fn restart(&mut self, id: i32) {
        self.node(id).start();
    }
}

impl Brokers for ApacheKafka {
    fn bootstrap(&self) -> String {
        Self::bootstrap(self)
    }

    fn kill(&mut self, id: i32) {
        Self::kill(self, id);
    }

    fn restart(&mut self, id: i32) {
        Self::restart(self, id);
    }
}
