//! The memory of the console's views, whatever clients have claimed. tests/system/console checks what they show.
//!
//! The console runs on the test's thread, whose allocations are counted. The node has threads of its own.

#[path = "../../../core/protocol/tests/integration/counting.rs"]
mod counting;

use std::net::SocketAddr;

use kauri::testing::Cluster;
use kauri_client::{Client, Error, ErrorCode, NewTopic, connect, sans_io::RawAdmin};
use kauri_console::{Setup, view_paths};
use kauri_protocol::messages::{
    JoinGroupRequest, SyncGroupRequest, join_group::JoinGroupRequestProtocol, sync_group::SyncGroupRequestAssignment,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    net::{TcpListener, TcpStream},
    runtime::Builder,
};

const VIEW_BYTES_MAX: usize = 48 << 20;

/// Serves a console without a doctor, which belongs to the `kauri` command.
async fn console(cluster: &Cluster) -> SocketAddr {
    let doctor: kauri_console::Doctor = |_, _| Box::pin(async { Err(Error::Closed) });
    let setup = Setup {
        bootstrap: cluster.bootstrap(),
        hosts: Vec::new(),
        security: None,
        registry: None,
        connect: Vec::new(),
        doctor,
        dev: None,
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(kauri_console::serve(listener, setup));
    address
}

/// The start of a response, with its status line.
async fn get(console: SocketAddr, path: &str) -> String {
    let (mut stream, mut start) = (TcpStream::connect(console).await.unwrap(), Vec::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\nhost: localhost\r\n\r\n").as_bytes()).await.unwrap();
    (&mut stream).take(8192).read_to_end(&mut start).await.unwrap();
    copy(&mut stream, &mut sink()).await.unwrap();
    String::from_utf8_lossy(&start).into_owned()
}

/// Joins a classic group with a long client id, and claims this many subscriptions and partitions of a topic.
async fn claim(cluster: &Cluster, group: &str, topic: &str, count: i32) {
    let admin = Client::builder(cluster.bootstrap()).client_id(&"\"".repeat(32_000)).connect().await.unwrap().admin();
    let metadata = [&[0, 0][..], &count.to_be_bytes(), &vec![0; 2 * count as usize + 4]].concat().into();
    let join = JoinGroupRequest {
        group_id: group.into(),
        group_instance_id: Some("only".into()),
        session_timeout_ms: 300_000,
        rebalance_timeout_ms: 300_000,
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata }],
        ..Default::default()
    };
    let check = |code: ErrorCode| code.is_ok().then_some(()).ok_or(code);
    let joined = admin.request(Some(group), join, |it| check(it.error_code).map(|()| it)).await.unwrap();
    let mut assignment = [&[0, 0, 0, 0, 0, 1][..], &(topic.len() as i16).to_be_bytes(), topic.as_bytes()].concat();
    assignment.extend([count].into_iter().chain(0..count).flat_map(i32::to_be_bytes));
    let sync = SyncGroupRequest {
        group_id: group.into(),
        generation_id: joined.generation_id,
        member_id: joined.member_id.clone(),
        assignments: vec![SyncGroupRequestAssignment { member_id: joined.member_id, assignment: assignment.into() }],
        ..Default::default()
    };
    admin.request(Some(group), sync, |it| check(it.error_code)).await.unwrap();
}

#[test]
fn client_supplied_sizes_cannot_inflate_the_memory_of_a_view() {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let (_cluster, console) = runtime.block_on(async {
        let cluster = Cluster::builder().nodes(1).set("group_initial_rebalance_delay_ms", 0).start().await.unwrap();
        let client = connect(cluster.bootstrap()).await.unwrap();
        client.admin().create_topic(NewTopic::new("t").partitions(1)).await.unwrap();
        // Each pair of brackets is a node of a tree.
        let value = format!("[{}0]", "[[[[[[[[[0]]]]]]]]],".repeat(49));
        client.send_all("t", vec![value; 1000]).await.unwrap();
        claim(&cluster, "long-id", "t", 5000).await;
        claim(&cluster, "long-topic", &"t".repeat(32_000), 5000).await;
        claim(&cluster, "many", "t", 800_000).await;
        let console = console(&cluster).await;
        (cluster, console)
    });
    for path in view_paths() {
        let query = if path.ends_with("/reset") { "to=latest&topic=t" } else { "limit=1000&per_page=1000" };
        let path =
            format!("{path}?{query}").replace("{topic}", "t").replace("{group}", "long-id").replace(['{', '}'], "");
        let (response, peak) = counting::peak_of(|| runtime.block_on(get(console, &path)));
        assert!(response.starts_with("HTTP/1.0 200"), "{path}: {response}");
        assert!(peak < VIEW_BYTES_MAX, "{path} takes {peak} bytes");
        if path.starts_with("/api/groups?") {
            assert!(response.contains(r#""total":3"#) && response.contains("assignments of 1 group"), "{response}");
        }
    }
}

#[tokio::test]
async fn a_response_beyond_the_limit_fails_only_its_own_call() {
    let cluster = Cluster::start(1).await.unwrap();
    let builder = Client::builder(cluster.bootstrap()).cluster_config(|config| config.response_bytes_max = 2000);
    let admin = builder.connect().await.unwrap().admin();
    let error = admin.describe_topics(["a".repeat(3000).as_str()]).await.unwrap_err();
    assert!(error.to_string().contains("limit of 2000 bytes"), "{error}");
    admin.describe_cluster().await.unwrap();
}

#[tokio::test]
async fn a_group_has_caught_up_only_at_the_end_of_every_partition() {
    let cluster = Cluster::start(1).await.unwrap();
    let (client, console) = (connect(cluster.bootstrap()).await.unwrap(), console(&cluster).await);
    client.admin().create_topic(NewTopic::new("t").partitions(2)).await.unwrap();
    for partition in 0..2 {
        client.send("t", "value").partition(partition).await.unwrap();
    }
    for (partition, offset, verdict) in
        [(0, 1, "no offset in 1 partition"), (1, 9, "beyond the end"), (1, 1, "has caught up")]
    {
        client.admin().set_group_offsets("g", [("t", partition, offset)]).await.unwrap();
        let page = get(console, "/groups/g").await;
        assert!(page.contains(verdict), "{page}");
    }
}
