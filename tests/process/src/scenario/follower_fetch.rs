//! Third-party consumers read from the follower in their rack, and from leaders once it stops or is killed.
//!
//! Each node has its own rack with one consumer, so all bytes that it serves as a follower go to that consumer. A
//! consumer is a group member (tests/clients/README.md) that takes its rack from `KAURI_CLIENT_RACK`.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kauri_protocol::{
    messages::{
        FetchRequest,
        fetch::{FetchPartition, FetchTopic},
    },
    records::{BatchBuilder, Compression, Producer},
};

use super::{
    members::{Member, ProcessedRecords},
    metrics,
};
use crate::{
    cluster::{Cluster, Node, Setup},
    kafka::{Client, Connection},
    polling::until,
};

const TOPIC: &str = "racked";
const NODES: usize = 3;
const PARTITIONS: i32 = 3;
const RECORDS: usize = 10;
/// Less than five minutes, after which a client would stop using its preferred read replica anyway.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn run(commands: &[String]) {
    for is_killed in [false, true] {
        lose_a_follower(commands, is_killed);
    }
}

fn lose_a_follower(commands: &[String], is_killed: bool) {
    let configuration = "group_initial_rebalance_delay_ms = 0".to_owned();
    let mut cluster = Cluster::start_as(NODES, &Setup { configuration, racks: true, ..Setup::default() });
    let bootstrap = cluster.bootstrap();
    let mut client = Client::new(&bootstrap, TIMEOUT);
    client.create_topic(TOPIC, PARTITIONS, 3);
    let mut builder = BatchBuilder::new(Compression::None);
    for _ in 0..RECORDS {
        builder.append(-1, None, Some(&Bytes::from_static(b"value")), &[]).expect("the record fits");
    }
    let batch = builder.build(Producer::default()).expect("the batch has records");
    let works: [ProcessedRecords; NODES] = Default::default();
    let mut written = 0;
    let mut write = |client: &mut Client| {
        for partition in 0..PARTITIONS {
            client.produce(TOPIC, partition, &batch);
            written += RECORDS;
        }
        written
    };
    let await_consumers = |written: usize| {
        for (work, command) in works.iter().zip(commands) {
            let what = format!("{written} records from {command}");
            until(&what, TIMEOUT, || (work.records().len() == written).then_some(()));
        }
    };

    // Write some records before the consumers start, to test reading a backlog as well as waiting for new records.
    let backlog = write(&mut client);
    // Leaders do not redirect consumers until the followers of a new partition have responded.
    let first_leaders = until("a leader on each node that redirects to both followers", TIMEOUT, || {
        let leaders = leaders(&bootstrap);
        let is_ready = |node: &Node| {
            let Some((partition, _)) = (0..).zip(&leaders).find(|(_, leader)| **leader == node.id) else {
                return false;
            };
            leaders.iter().all(|other| *other == node.id || redirect(node, partition, *other) == Some(*other))
        };
        cluster.nodes.iter().all(is_ready).then_some(leaders)
    });
    let start = |(node, (command, work)): (usize, (&String, &ProcessedRecords))| {
        let command = format!("env KAURI_CLIENT_RACK=rack-{node} {command}");
        Member::start(&command, &bootstrap, TOPIC, &format!("rack-{node}"), work)
    };
    let members: Vec<Member> = (1..).zip(commands.iter().zip(&works)).map(start).collect();
    await_consumers(backlog);
    await_consumers(write(&mut client));
    let last_leaders = leaders(&bootstrap);
    for node in &cluster.nodes {
        let both = first_leaders.iter().zip(&last_leaders);
        let followed = both.filter(|(first, last)| first == last && **last != node.id).count();
        let served = metrics::read(node, "kauri_follower_fetch_bytes_total", &[]);
        println!("node {} follows {followed} partitions and has served {served} bytes of them", node.id);
        assert!(
            followed > 0 && served >= (2 * followed * batch.len()) as f64,
            "leaders have served some records: they were {first_leaders:?} and {last_leaders:?}, and node {} has sent {} consumers back",
            node.id,
            metrics::read(node, "kauri_follower_fetch_refusals_total", &[])
        );
    }
    // Check for duplicates before stopping a node: that may end a member's session and make it re-read records.
    assert!(works.iter().all(|work| work.records().values().all(|times| *times == 1)), "each record is read once");
    cluster.assert_all_running();

    let began = Instant::now();
    let how = if is_killed {
        cluster.nodes[NODES - 1].kill();
        "killed"
    } else {
        assert!(cluster.nodes[NODES - 1].terminate().success(), "the last node exits cleanly on SIGTERM");
        "stopped"
    };
    await_consumers(write(&mut Client::new(&bootstrap, TIMEOUT)));
    println!("node {NODES} is {how}: all consumers have new records after {:.1} s", began.elapsed().as_secs_f64());
    members.into_iter().for_each(Member::end);
}

fn leaders(bootstrap: &str) -> Vec<i32> {
    let mut client = Client::new(bootstrap, TIMEOUT);
    (0..PARTITIONS).map(|partition| client.leader_id(TOPIC, partition)).collect()
}

/// The preferred read replica that a leader names for the rack with this number.
fn redirect(leader: &Node, partition: i32, rack: i32) -> Option<i32> {
    let partitions = vec![FetchPartition { partition, ..Default::default() }];
    let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
    let request = FetchRequest { topics, rack_id: format!("rack-{rack}").into(), ..Default::default() };
    let response = Connection::open(&leader.address).ok()?.call(&request, 12).ok()?;
    Some(response.responses.first()?.partitions.first()?.preferred_read_replica)
}
