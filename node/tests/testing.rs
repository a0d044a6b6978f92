//! Tests `kauri::testing::Cluster` in the way that an application's tests use it.

use std::{io::ErrorKind, net::TcpStream, process::Command, time::Duration};

use kauri::testing::{Cluster, Error};
use kauri_client::{Client, connect};
use tokio::{sync::RwLock, task::JoinSet, time::timeout};

const TOPIC: &str = "orders";
/// Longer than any election.
const SILENCE: Duration = Duration::from_millis(1500);

/// Tests that inspect the whole process hold the write lock.
static PROCESS: RwLock<()> = RwLock::const_new(());

/// Produces one record and returns its offset.
async fn send(bootstrap: &str, value: &str) -> i64 {
    let client = connect(bootstrap).await.expect("a node responds");
    client.send(TOPIC, value).await.expect("the record is delivered").offset.expect("the record has an offset")
}

/// All values of partition 0.
async fn values(bootstrap: &str) -> Vec<String> {
    let mut records =
        connect(bootstrap).await.expect("a node responds").subscribe(TOPIC).await.expect("the topic exists");
    let mut values = Vec::new();
    for _ in 0..records.end_offset(TOPIC, 0).await.expect("the partition has a leader") {
        let record = records.next().await.expect("the subscription is open").expect("the fetch succeeds");
        values.push(String::from_utf8_lossy(record.bytes()).into_owned());
    }
    values
}

async fn responds(address: &str, within: Duration) -> bool {
    let client = Client::builder(address).timeout(within).connect_lazy().expect("the address is valid");
    client.admin().list_topics().await.is_ok()
}

/// The address of another node.
fn beside(cluster: &Cluster, node: i32) -> String {
    cluster.address(node % 3 + 1)
}

#[tokio::test]
async fn clusters_of_any_size_replicate_to_three_nodes_or_all() {
    let _shared = PROCESS.read().await;
    for nodes in [1, 2, 4, 7] {
        let cluster = Cluster::start(nodes).await.unwrap();
        assert_eq!(cluster.bootstrap().split(',').count(), nodes);
        send(&cluster.bootstrap(), "one").await;
        let topic = connect(cluster.bootstrap()).await.unwrap().admin().describe_topic(TOPIC).await.unwrap();
        assert_eq!(topic.partitions[&0].replicas.len(), nodes.min(3));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_in_parallel_restart_on_their_ports_and_keep_their_own_records() {
    let _shared = PROCESS.read().await;
    let mut tests = JoinSet::new();
    for number in 0..16 {
        tests.spawn(async move {
            let cluster = Cluster::start(3).await.unwrap();
            send(&cluster.bootstrap(), &number.to_string()).await;
            cluster.restart(number % 3 + 1).await.unwrap();
            assert_eq!(values(&cluster.bootstrap()).await, [number.to_string()]);
        });
    }
    tests.join_all().await;
}

#[tokio::test]
async fn a_killed_leader_is_replaced_and_returns_with_its_records() {
    let _shared = PROCESS.read().await;
    let cluster = Cluster::start(3).await.unwrap();
    send(&cluster.bootstrap(), "before").await;
    let leader = cluster.leader(TOPIC, 0).await.unwrap();
    let address = cluster.address(leader);

    cluster.kill(leader);
    assert_eq!(TcpStream::connect(&address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    if cfg!(target_os = "linux") {
        let outsider = tokio::net::TcpSocket::new_v4().unwrap().bind(address.parse().unwrap());
        assert_eq!(outsider.unwrap_err().kind(), ErrorKind::AddrInUse, "the port stays reserved");
    }
    assert_ne!(cluster.leader(TOPIC, 0).await.unwrap(), leader);
    send(&cluster.bootstrap(), "after").await;

    cluster.restart(leader).await.unwrap();
    // Kill a second node, so that a majority must include the restarted one.
    cluster.kill(leader % 3 + 1);
    send(&address, "last").await;
    assert_eq!(values(&address).await, ["before", "after", "last"]);
}

#[tokio::test]
async fn records_survive_the_death_of_all_nodes() {
    let _shared = PROCESS.read().await;
    let cluster = Cluster::start(3).await.unwrap();
    send(&cluster.bootstrap(), "kept").await;
    cluster.nodes().into_iter().for_each(|node| cluster.kill(node));
    for node in cluster.nodes() {
        cluster.restart(node).await.unwrap();
    }
    assert_eq!(values(&cluster.bootstrap()).await, ["kept"]);
}

#[tokio::test]
async fn a_paused_node_accepts_connections_and_responds_when_it_resumes() {
    let _shared = PROCESS.read().await;
    let cluster = Cluster::start(3).await.unwrap();
    send(&cluster.bootstrap(), "before").await;
    let leader = cluster.leader(TOPIC, 0).await.unwrap();
    let address = cluster.address(leader);

    cluster.pause(leader);
    TcpStream::connect(&address).unwrap();
    assert!(!responds(&address, SILENCE).await);
    assert_ne!(cluster.leader(TOPIC, 0).await.unwrap(), leader);
    send(&beside(&cluster, leader), "during").await;

    cluster.resume(leader);
    cluster.kill(leader % 3 + 1);
    send(&address, "after").await;
    assert_eq!(values(&address).await, ["before", "during", "after"]);
}

#[tokio::test]
async fn a_node_that_is_cut_off_responds_to_clients_and_catches_up_when_it_is_healed() {
    let _shared = PROCESS.read().await;
    let cluster = Cluster::start(3).await.unwrap();
    send(&cluster.bootstrap(), "before").await;
    let leader = cluster.leader(TOPIC, 0).await.unwrap();
    let address = cluster.address(leader);

    cluster.cut_off(leader);
    let successor = cluster.leader(TOPIC, 0).await.unwrap();
    assert_ne!(successor, leader);
    assert!(responds(&address, SILENCE * 20).await);
    send(&cluster.address(successor), "during").await;

    cluster.kill(6 - leader - successor);
    let bootstrap = cluster.address(successor);
    let mut sent = std::pin::pin!(send(&bootstrap, "after"));
    assert!(timeout(SILENCE, &mut sent).await.is_err(), "no majority is connected");
    cluster.heal(leader);
    sent.await;
    assert_eq!(values(&address).await, ["before", "during", "after"]);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_dropped_cluster_leaves_nothing_whatever_state_its_nodes_are_in() {
    let _alone = PROCESS.write().await;
    let cluster = Cluster::start(4).await.unwrap();
    send(&cluster.bootstrap(), "gone").await;
    let (directory, bootstrap) = (cluster.directory().to_owned(), cluster.bootstrap());
    let _idle_client = TcpStream::connect(cluster.address(4)).unwrap();
    cluster.pause(1);
    cluster.cut_off(2);
    cluster.kill(3);
    assert!(node_threads() > 0 && directory.join("node-3/identity").exists());

    drop(cluster);
    assert_eq!(node_threads(), 0);
    assert!(!directory.exists());
    for address in bootstrap.split(',') {
        std::net::TcpListener::bind(address).unwrap();
    }

    assert!(timeout(Duration::ZERO, Cluster::start(7)).await.is_err());
    assert_eq!(node_threads(), 0, "a start that is cancelled ends its nodes");
}

/// Counts node threads, except those flagged PF_EXITING: Linux briefly lists a thread even after it is joined.
#[cfg(target_os = "linux")]
fn node_threads() -> usize {
    const EXITING: u64 = 4;
    let tasks = std::fs::read_dir("/proc/self/task").expect("the system lists threads").flatten();
    let states = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("stat")).ok());
    let flags = |state: &str| state.rsplit_once(')')?.1.split_whitespace().nth(6)?.parse::<u64>().ok();
    states.filter(|state| state.contains("(node-") && flags(state).is_some_and(|flags| flags & EXITING == 0)).count()
}

#[tokio::test]
async fn settings_reach_the_nodes() {
    let _shared = PROCESS.read().await;
    let cluster = Cluster::builder().nodes(1).set("default_partitions", 4).start().await.unwrap();
    send(&cluster.bootstrap(), "one").await;
    assert_eq!(cluster.leader(TOPIC, 3).await.unwrap(), 1);
    let error = cluster.leader(TOPIC, 4).await.unwrap_err();
    assert_eq!(error.to_string(), "topic orders has no partition 4: it has 4, counted from 0");
    assert!(matches!(cluster.leader("missing", 0).await, Err(Error::Client(kauri_client::Error::NoTopic(_)))));
}

#[tokio::test]
async fn wrong_settings_are_named() {
    let refusal = async |key, value| Cluster::builder().set(key, value).start().await.unwrap_err().to_string();
    assert_eq!(
        refusal("default_partition", "4").await,
        "Builder::set: there is no key \"default_partition\"; did you mean default_partitions?"
    );
    assert_eq!(
        refusal("auto_create_topics", "no").await,
        "Builder::set: auto_create_topics must be true or false, and \"no\" is not"
    );
    assert!(refusal("listen", "127.0.0.1:9092").await.starts_with("listen cannot be set in a test cluster"));
    assert!(matches!(Cluster::start(0).await, Err(Error::Nodes(0))));
}

/// Re-executes this test in a child process to capture the test harness's output.
#[tokio::test]
async fn the_log_is_shown_only_for_a_test_that_fails() {
    const OUTCOME: &str = "TEST_OUTCOME";
    let _alone = PROCESS.write().await;
    if let Ok(outcome) = std::env::var(OUTCOME) {
        let _cluster = Cluster::start(1).await.unwrap();
        assert_eq!(outcome, "passes");
        return;
    }
    for (outcome, fails) in [("passes", false), ("fails", true)] {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg("the_log_is_shown_only").env(OUTCOME, outcome).env_remove("RUST_TEST_NOCAPTURE");
        let output = command.output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.success(), !fails, "{printed}");
        assert_eq!(printed.contains("the cluster is formed broker=1"), fails, "{printed}");
    }
}
