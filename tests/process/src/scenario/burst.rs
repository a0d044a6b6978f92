//! Thousands of clients connect to one node within a second. Its peers must not declare it dead.

use std::time::{Duration, Instant};

use kauri_protocol::{header::request_frame, messages::MetadataRequest};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    runtime::Builder,
    task::JoinSet,
    time::timeout,
};

use super::Extent;
use crate::{
    cluster::{Cluster, Node},
    kafka::Client,
};

const TOPIC: &str = "burst";
const TIMEOUT: Duration = Duration::from_secs(60);
/// The log message of a node that declares a peer dead.
const PEER_DOWN: &str = "a node cannot be reached";

pub(super) fn run(extent: Extent) {
    let (clients, rounds) = match extent {
        Extent::Quick => (3_000, 1),
        Extent::Full => (10_000, 5),
    };
    let mut cluster = Cluster::start(3);
    Client::new(&cluster.bootstrap(), TIMEOUT).create_topic(TOPIC, 30, 3);
    let before = down_reports(&cluster.nodes);
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime can be made");
    for round in 0..rounds {
        let node = &cluster.nodes[round % cluster.nodes.len()];
        let begun = Instant::now();
        let (connected, responded) = runtime.block_on(connect_all(&node.address, clients));
        println!(
            "{clients} clients came to node {} and were connected after {} ms; {responded} were answered, the others closed, after {} ms",
            node.id,
            connected.as_millis(),
            begun.elapsed().as_millis()
        );
        assert!(responded > 0, "no client got a response");
        assert_eq!(down_reports(&cluster.nodes), before, "the burst of clients marked a node down");
    }
    cluster.assert_all_running();
}

/// Each client connects and sends a request. Returns the time of the last connect, and the number of responses.
async fn connect_all(address: &str, clients: usize) -> (Duration, usize) {
    let request = request_frame(&MetadataRequest::default(), 12, 1, Some("burst".into())).expect("the request encodes");
    let request = request.concat();
    let begun = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..clients {
        let (address, request) = (address.to_owned(), request.clone());
        tasks.spawn(async move {
            let mut stream = TcpStream::connect(address).await.ok()?;
            let connected = begun.elapsed();
            let exchange = async {
                stream.write_all(&request).await?;
                let length = stream.read_u32().await?;
                stream.read_exact(&mut vec![0; length as usize]).await
            };
            let responded = timeout(TIMEOUT, exchange).await.expect("a client gets a response or is closed").is_ok();
            // Keep the connection open until all clients are done.
            Some((connected, responded, stream))
        });
    }
    let all: Vec<_> = tasks.join_all().await.into_iter().flatten().collect();
    let last = all.iter().map(|(connected, ..)| *connected).max().unwrap_or_default();
    (last, all.iter().filter(|(_, responded, _)| *responded).count())
}

/// How often each node has declared a peer dead.
fn down_reports(nodes: &[Node]) -> Vec<usize> {
    nodes.iter().map(|node| node.read_log().matches(PEER_DOWN).count()).collect()
}
