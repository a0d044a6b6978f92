//! Measures thousands of partitions with three replicas on three nodes: creation, idle cost, failover and catch-up.
//!
//! A partition counts as available when its leader serves its end offset, which needs a majority.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread,
    time::{Duration, Instant},
};

use kauri_protocol::{
    ErrorCode,
    messages::{
        ListOffsetsRequest, MetadataResponse,
        list_offsets::{LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsTopic},
    },
};

use super::Extent;
use crate::{
    cluster::{Cluster, Node},
    kafka::{Client, Connection, metadata},
    polling::until,
};

const TIMEOUT: Duration = Duration::from_secs(180);
/// The maximum partitions per topic. Larger counts are split over several topics, as in real clusters.
const TOPIC_PARTITIONS: i32 = 1_000;
/// The time after a change until the nodes count as idle.
const SETTLE: Duration = Duration::from_secs(10);
/// Limits on the idle CPU use of all nodes together, in percent of one core: for up to 1,000 partitions, and for more.
/// They are at least twice the design goals, because machines differ. Without hibernation, use is 10 % and 75 %.
const IDLE_PERCENT_MAX: [f64; 2] = [5.0, 20.0];
/// How long a killed node's partitions may stay leaderless. Its peers detect the failure within a second.
const FAILOVER_MAX: Duration = Duration::from_secs(10);

pub(super) fn run(extent: Extent) {
    let (counts, idle): (&[i32], _) = match extent {
        Extent::Quick => (&[300], Duration::from_secs(3)),
        Extent::Full => (&[1_000, 10_000], Duration::from_secs(20)),
    };
    for partitions in counts {
        measure(*partitions, idle);
    }
}

fn measure(partitions: i32, idle: Duration) {
    let mut cluster = Cluster::start(3);
    let began = Instant::now();
    let mut client = Client::new(&cluster.bootstrap(), TIMEOUT);
    let topics: Vec<(String, i32)> = (0..partitions)
        .step_by(TOPIC_PARTITIONS as usize)
        .map(|first| (format!("topic-{first}"), TOPIC_PARTITIONS.min(partitions - first)))
        .collect();
    for (topic, count) in &topics {
        client.create_topic(topic, *count, 3);
    }
    serve(&cluster, &topics);
    println!("{partitions} partitions with 3 replicas created after {:.2} s", began.elapsed().as_secs_f64());

    thread::sleep(SETTLE);
    let used = |cluster: &Cluster| cluster.nodes.iter().map(Node::processor_time).sum::<Duration>();
    let (before, sampled_at) = (used(&cluster), Instant::now());
    thread::sleep(idle);
    let percent = (used(&cluster) - before).as_secs_f64() / sampled_at.elapsed().as_secs_f64() * 100.0;
    let memory: Vec<String> = cluster.nodes.iter().map(|node| (node.memory_bytes() >> 20).to_string()).collect();
    println!("idle: {percent:.1} % of a processor for all nodes; memory: {} MiB", memory.join(", "));
    let most = IDLE_PERCENT_MAX[usize::from(partitions > TOPIC_PARTITIONS)];
    assert!(percent <= most, "idle nodes need more than {most} % of a processor");

    cluster.nodes[0].kill();
    let killed = Instant::now();
    serve(&cluster, &topics);
    let failover = killed.elapsed();
    println!("kill -9 of a node: all partitions are led by others after {:.2} s", failover.as_secs_f64());
    assert!(failover <= FAILOVER_MAX, "the failover takes more than {FAILOVER_MAX:?}");

    cluster.nodes[0].start();
    let started = Instant::now();
    until("all replicas in sync", TIMEOUT, || {
        let names: Vec<&str> = topics.iter().map(|(topic, _)| topic.as_str()).collect();
        let result = fetch_metadata(&cluster, &names)?;
        let mut partitions = result.topics.iter().flat_map(|topic| &topic.partitions);
        partitions.all(|partition| partition.isr_nodes.len() == 3).then_some(())
    });
    println!("its replicas are in sync {:.2} s after its start", started.elapsed().as_secs_f64());
}

/// Metadata from the last node, which is never killed.
fn fetch_metadata(cluster: &Cluster, topics: &[&str]) -> Option<MetadataResponse> {
    let node = cluster.nodes.last().expect("a cluster has nodes");
    metadata(&mut Connection::open(&node.address).ok()?, topics).ok()
}

/// Waits until the leaders of all partitions serve their end offsets.
fn serve(cluster: &Cluster, topics: &[(String, i32)]) {
    let all = topics.iter().flat_map(|(topic, count)| (0..*count).map(|index| (topic.clone(), index)));
    let mut missing: BTreeSet<(String, i32)> = all.collect();
    until("the ends of all partitions", TIMEOUT, || {
        let names: BTreeSet<&str> = missing.iter().map(|(topic, _)| topic.as_str()).collect();
        let result = fetch_metadata(cluster, &names.into_iter().collect::<Vec<_>>())?;
        let mut by_leader: BTreeMap<i32, BTreeMap<String, Vec<i32>>> = BTreeMap::new();
        for topic in &result.topics {
            let name = topic.name.as_ref()?.to_string();
            for partition in &topic.partitions {
                if missing.contains(&(name.clone(), partition.partition_index)) {
                    let topics = by_leader.entry(partition.leader_id).or_default();
                    topics.entry(name.clone()).or_default().push(partition.partition_index);
                }
            }
        }
        for (leader, topics) in by_leader {
            let Some(node) = cluster.nodes.iter().find(|node| node.id == leader) else { continue };
            for (topic, index) in ends(node, topics).unwrap_or_default() {
                missing.remove(&(topic, index));
            }
        }
        missing.is_empty().then_some(())
    });
}

/// The partitions whose end offset the node serves, or `None` if it does not respond.
fn ends(node: &Node, topics: BTreeMap<String, Vec<i32>>) -> Option<Vec<(String, i32)>> {
    let requested =
        |partition_index| ListOffsetsPartition { partition_index, timestamp: LATEST_TIMESTAMP, ..Default::default() };
    let topics = topics.into_iter().map(|(topic, indexes)| ListOffsetsTopic {
        name: topic.as_str().into(),
        partitions: indexes.into_iter().map(requested).collect(),
    });
    let request = ListOffsetsRequest { topics: topics.collect(), ..Default::default() };
    let response = Connection::open(&node.address).ok()?.call(&request, 6).ok()?;
    let result = response.topics.iter().flat_map(|topic| {
        let led = topic.partitions.iter().filter(|partition| partition.error_code == ErrorCode::None);
        led.map(|partition| (topic.name.to_string(), partition.partition_index))
    });
    Some(result.collect())
}
