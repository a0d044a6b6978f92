//! A steady stream of records, written with the SDK.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kauri_client::Client;
use tokio::{
    runtime::{Builder, Runtime},
    task::JoinHandle,
};

use crate::cluster::Cluster;

/// The pause between two records: slow enough for any machine, yet no partition is idle.
const PAUSE: Duration = Duration::from_millis(1);

/// Writes to all partitions of a topic in turn until it is told to finish.
pub(super) struct Feed {
    runtime: Runtime,
    task: JoinHandle<usize>,
    stops: Arc<AtomicBool>,
}

impl Feed {
    pub(super) fn start(cluster: &Cluster, topic: &'static str, partitions: i32) -> Self {
        Self::in_bursts(cluster, topic, partitions, 1)
    }

    /// Writes `burst` records between two pauses.
    pub(super) fn in_bursts(cluster: &Cluster, topic: &'static str, partitions: i32, burst: usize) -> Self {
        let (runtime, stops) = (runtime(), Arc::new(AtomicBool::new(false)));
        let kauri = sdk_client(&runtime, cluster);
        let stop_flag = Arc::clone(&stops);
        let task = runtime.spawn(async move {
            let mut deliveries = Vec::new();
            for partition in (0..partitions).cycle() {
                if stop_flag.load(Ordering::Acquire) {
                    break;
                }
                let record = kauri.send(topic, "work").partition(partition);
                deliveries.push(record.enqueue().await.expect("the producer's buffer has room"));
                if deliveries.len().is_multiple_of(burst) {
                    tokio::time::sleep(PAUSE).await;
                }
            }
            for delivery in &mut deliveries {
                delivery.await.expect("every record is delivered while at most one node is down");
            }
            deliveries.len()
        });
        Self { runtime, task, stops }
    }

    /// Stops writing, and returns the number of records.
    pub(super) fn finish(self) -> usize {
        self.stops.store(true, Ordering::Release);
        self.runtime.block_on(self.task).expect("the feed does not panic")
    }
}

/// A client with its own connections, which waits for nodes that are down.
pub(super) fn sdk_client(runtime: &Runtime, cluster: &Cluster) -> Client {
    let addresses: Vec<&str> = cluster.nodes.iter().map(|node| node.address.as_str()).collect();
    let _within = runtime.enter();
    Client::builder(addresses.join(",")).client_id("kauri-tests").connect_lazy().expect("the addresses are well-formed")
}

pub(super) fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("threads can be started")
}
