//! Replaces an older build by this one, node by node and under load, goes back, and upgrades for good.
//!
//! An idempotent producer writes a tiered topic. Transactions copy a compacted topic, which a share group reads too.
//! Nothing that was acknowledged is lost or doubled, and no node fails to understand another.

use std::{collections::BTreeSet, fs, path::Path, process::Command, time::Duration};

use tokio::{runtime::Runtime, time::timeout};

use super::{
    copiers::{Copiers, INPUT, OUTPUT},
    kill::settle,
    writer::Writer,
};
use crate::{
    cluster::{Cluster, Setup, binary},
    polling::until,
};

const TIERED: &str = "tiered";
const PARTITIONS: i32 = 3;
const TIMEOUT: Duration = Duration::from_secs(180);
/// Between two records for the copiers.
const PAUSE: Duration = Duration::from_millis(10);
/// Accepted after each restart.
const JOBS: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stop {
    /// As docs/operations/upgrading.md says. The next build reads a checkpoint.
    Maintenance,
    /// The next build replays the WAL.
    Kill,
    /// The other nodes, which all run the other build, fill an empty directory.
    Wipe,
}

pub(super) fn run(old: &Path, copier: Vec<String>) {
    let (new, tier) = (binary(), tempfile::tempdir().expect("a temporary directory can be made"));
    let configuration = format!(
        "remote_storage = {:?}\nretention_check_interval_ms = 1000\ncompaction_check_interval_ms = 1000\n\
         group_initial_rebalance_delay_ms = 500",
        tier.path()
    );
    let mut cluster = Cluster::start_as(3, &Setup { binary: Some(old.to_owned()), ..Setup::with(&configuration) });
    let bootstrap = cluster.bootstrap();
    let kauri = |binary: &Path, words: &str| {
        let output =
            Command::new(binary).args(words.split(' ')).env_clear().env("KAURI_BOOTSTRAP", &bootstrap).output();
        let output = output.expect("kauri can be run");
        assert!(output.status.success(), "kauri {words}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    for (topic, configs) in [
        (INPUT, "cleanup.policy=compact --config segment.ms=3000"),
        (OUTPUT, "segment.ms=3000"),
        (TIERED, "remote.storage.enable=true --config segment.bytes=1048576 --config local.retention.bytes=2097152"),
    ] {
        kauri(old, &format!("topic create {topic} --partitions {PARTITIONS} --config {configs}"));
    }
    kauri(old, "group configure workers --set share.auto.offset.reset=earliest");
    let mut writer = Writer::start(&cluster, TIERED, PARTITIONS);
    let mut copiers = Copiers::new(&cluster, &bootstrap, copier, PAUSE, 2, false);
    let mut worker = Worker::default();

    let (up, down) = ([Stop::Maintenance, Stop::Kill, Stop::Maintenance], [Stop::Kill, Stop::Maintenance, Stop::Kill]);
    for (name, build, stops) in [("new", &*new, up), ("old", old, down), ("new", &*new, down)] {
        for (id, stop) in [(1, stops[0]), (1, Stop::Wipe), (2, stops[1]), (3, stops[2])] {
            settle(&cluster, &mut writer, TIERED, PARTITIONS);
            until("all replicas in sync", TIMEOUT, || {
                kauri(old, "cluster status").contains("all replicas are in sync").then_some(())
            });
            let node = cluster.node(id);
            if stop == Stop::Maintenance {
                kauri(old, &format!("node maintenance {id}"));
                assert!(node.terminate().success(), "node {id} stops cleanly");
            } else {
                node.kill();
            }
            if stop == Stop::Wipe {
                fs::remove_dir_all(&node.data_directory).expect("a data directory can be removed");
            }
            build.clone_into(&mut node.binary);
            node.start();
            cluster.wait_until_ready();
            let lag = copiers.catch_up();
            worker.accept(&bootstrap, worker.delivered.len() + JOBS);
            println!("{stop:?}: node {id} runs the {name} build, and the copiers caught up after {lag:.1?}");
        }
    }
    kauri(&new, "upgrade finalize");
    settle(&cluster, &mut writer, TIERED, PARTITIONS);

    let verified = writer.verify(&cluster, TIERED, PARTITIONS);
    println!("{} records, {} acknowledged: each once and in order", verified.records, verified.acknowledged);
    let written = copiers.verify();
    worker.accept(&bootstrap, written as usize);
    println!("{written} jobs were delivered, and none again after its acceptance");
    print!("{}", kauri(&new, "storage verify --read"));
    cluster.stop_and_verify();
    // The cluster survives these, so its clients would not show them.
    for node in &cluster.nodes {
        let log = node.read_log();
        let line = log
            .lines()
            .find(|line| ["malformed", "quarantine", "diverge", "damage"].iter().any(|it| line.contains(it)));
        assert_eq!(line, None, "in the log of node {}", node.id);
    }
}

/// A member of the share group. A leader may move while it acknowledges, and the job may then come again.
#[derive(Default)]
struct Worker {
    delivered: BTreeSet<(i32, i64)>,
    accepted: BTreeSet<(i32, i64)>,
}

impl Worker {
    /// Accepts jobs until it has seen `count` different ones. None comes again after its acceptance was confirmed.
    fn accept(&mut self, bootstrap: &str, count: usize) {
        let work = async {
            let kauri = kauri_client::connect(bootstrap).await?;
            let mut queue = kauri.queue(INPUT, "workers").jobs_max(JOBS).await?;
            while self.delivered.len() < count {
                let jobs = timeout(TIMEOUT, queue.next_batch(usize::MAX)).await.expect("no job is lost");
                let jobs = jobs.expect("the queue is open")?.into_iter();
                for (job, acceptance) in Vec::from_iter(jobs.map(|job| ((job.partition, job.offset), job.accept()))) {
                    assert!(!self.accepted.contains(&job), "the job {job:?} came again after it was accepted");
                    self.delivered.insert(job);
                    self.accepted.extend(acceptance.await.map(|()| job));
                }
            }
            queue.close().await
        };
        Runtime::new().expect("a runtime can be made").block_on(work).expect("the queue works");
    }
}
