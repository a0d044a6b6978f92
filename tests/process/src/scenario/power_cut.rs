//! Power cuts of one, two and all nodes while an idempotent producer writes with acks=all.
//!
//! The data directories are on disks that drop unsynced data. Afterwards every acknowledged record is in the log once
//! and in order. As a control, a planted bug that acknowledges before the sync must lose records.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use super::{
    Extent,
    kill::{settle, summary},
    writer::{LossCounts, Writer},
};
use crate::{
    cluster::{Cluster, Keep, Node, PowerDisk, Setup},
    kafka::Client,
};

const TOPIC: &str = "cut";
const PARTITIONS: i32 = 6;
const NODES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
const RECORDS: u64 = 500;
/// Small files, so that power cuts also hit file creation.
const CONFIGURATION: &str = "wal_file_bytes = 41943040\nsegment_bytes = 4194304";

#[derive(Clone, Debug)]
struct Cut {
    number: usize,
    /// The indexes of the nodes that lose power.
    victims: Vec<usize>,
    keep: Keep,
}

impl Cut {
    /// Rotates through the number of victims, the victims, and the `Keep` modes.
    fn nth(number: usize) -> Self {
        let count = number % NODES + 1;
        let victims = (0..count).map(|victim| (number / NODES + victim) % NODES).collect();
        Self { number, victims, keep: Keep::ALL[(number + number / NODES) % Keep::ALL.len()] }
    }

    fn seed(&self, victim: usize) -> u64 {
        (self.number * NODES + victim) as u64
    }
}

pub(super) fn run(extent: Extent) {
    let cuts = match extent {
        Extent::Quick => 6,
        Extent::Full => 50,
    };
    let setup = Setup { configuration: CONFIGURATION.to_owned(), has_power_disks: true, ..Setup::default() };
    let mut cluster = Cluster::start_as(NODES, &setup);
    Client::new(&cluster.bootstrap(), TIMEOUT).create_topic(TOPIC, PARTITIONS, 3);
    let mut writer = Writer::start(&cluster, TOPIC, PARTITIONS);
    let mut until_ready = Vec::new();
    let mut until_acknowledgement = Vec::new();
    for cut in (0..cuts).map(Cut::nth) {
        settle(&cluster, &mut writer, TOPIC, PARTITIONS);
        // Vary the time between recovery and the next cut.
        writer.wait_for(RECORDS * (cut.number as u64 % 4), TIMEOUT);
        let what = cut_power(&mut cluster, &cut);
        let started = Instant::now();
        cut.victims.iter().for_each(|victim| cluster.nodes[*victim].start());
        cluster.wait_until_ready();
        let ready = started.elapsed();
        writer.wait_for(RECORDS, TIMEOUT);
        let acknowledged = started.elapsed();
        println!(
            "cut {}: {what}; all ready after {} ms, records acknowledged after {} ms",
            cut.number,
            ready.as_millis(),
            acknowledged.as_millis()
        );
        until_ready.push(ready);
        until_acknowledgement.push(acknowledged);
    }
    let verified = writer.verify(&cluster, TOPIC, PARTITIONS);
    cluster.assert_all_running();
    summary("start after the cut until all nodes are ready", &until_ready);
    summary("start after the cut until records are acknowledged", &until_acknowledgement);
    println!("{} records, {} acknowledged: each once and in order", verified.records, verified.acknowledged);
}

/// The control: cuts the power of all nodes, with and without a planted bug. The bug must lose acknowledged records, or
/// else the power cuts prove nothing.
pub(super) fn planted(extent: Extent) {
    let (intact, broken) = match extent {
        Extent::Quick => (2, 20),
        Extent::Full => (20, 20),
    };
    let without = count_losses(None, intact, |_| false);
    println!("without the bug: {} acknowledged records, {} lost", without.acknowledged, without.lost);
    assert_eq!(without.lost, 0, "acknowledged records are lost without a bug");
    // Without `--full`, stop as soon as a record is lost.
    let with = count_losses(Some("acknowledge-before-sync"), broken, |kept| extent == Extent::Quick && kept.lost > 0);
    println!("with acknowledgements before syncs: {} acknowledged records, {} lost", with.acknowledged, with.lost);
    assert!(with.lost > 0, "a Kauri that acknowledges before its sync lost nothing: power cuts are not noticed");
}

fn count_losses(bug: Option<&str>, cuts: usize, enough: impl Fn(&LossCounts) -> bool) -> LossCounts {
    let binary = std::env::var_os("KAURI_MUTANTS").map(PathBuf::from);
    let binary = binary.expect("KAURI_MUTANTS names a kauri built with the planted bugs, as `need planted` does");
    let setup = Setup {
        configuration: CONFIGURATION.to_owned(),
        has_power_disks: true,
        binary: Some(binary),
        environment: bug.iter().map(|bug| ("KAURI_MUTANT".to_owned(), (*bug).to_owned())).collect(),
        ..Setup::default()
    };
    let mut all = LossCounts::default();
    for number in 0..cuts {
        // Use a new cluster for each power cut, because the behaviour after data loss is not under test.
        let mut cluster = Cluster::start_as(NODES, &setup);
        Client::new(&cluster.bootstrap(), TIMEOUT).create_topic(TOPIC, PARTITIONS, 3);
        let mut writer = Writer::start(&cluster, TOPIC, PARTITIONS);
        settle(&cluster, &mut writer, TOPIC, PARTITIONS);
        let cut = Cut { number, victims: (0..NODES).collect(), keep: Keep::Nothing };
        let what = cut_power(&mut cluster, &cut);
        let acknowledged = writer.end();
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster.wait_until_ready();
        let kept = acknowledged.compare(&cluster, TOPIC, PARTITIONS);
        println!("cut {number}: {what}; {} acknowledged records, {} lost", kept.acknowledged, kept.lost);
        all.acknowledged += kept.acknowledged;
        all.lost += kept.lost;
        if enough(&all) {
            break;
        }
    }
    all
}

/// Cuts the power of all victims at once, kills them, and restores the power. Returns a description.
fn cut_power(cluster: &mut Cluster, cut: &Cut) -> String {
    // Cut the disks' power before killing the processes, to interrupt syncs in flight. All later I/O fails, so a record
    // that is acknowledged after the cut must have been durable before it.
    let victims = cut.victims.iter().map(|victim| &cluster.nodes[*victim]);
    let disks: Vec<(&PowerDisk, u64)> =
        victims.clone().zip(&cut.victims).map(|(node, victim)| (node.disk(), cut.seed(*victim))).collect();
    let reports = PowerDisk::switch_off(&disks, cut.keep);
    let reports: Vec<String> =
        victims.zip(reports).map(|(node, report)| format!("node {} ({report})", node.id)).collect();
    cut.victims.iter().for_each(|victim| cluster.nodes[*victim].kill());
    cut.victims.iter().for_each(|victim| cluster.nodes[*victim].disk().switch_on());
    format!("{} lost power, keeping {}", reports.join(", "), cut.keep.name())
}
