//! How soon a new cluster accepts its first record. The test needs an optimised build: `.ci/run startup`.
#![expect(clippy::disallowed_methods, reason = "this test runs real nodes, and measures real time")]

use std::time::{Duration, Instant};

use kauri::testing::Cluster;

/// Asserts on the fastest of several starts: machine load slows only some, but a delay in the code slows all.
#[tokio::test]
async fn the_first_record_is_delivered_within_200_ms() {
    let mut times = Vec::new();
    for _ in 0..21 {
        let began = Instant::now();
        let cluster = Cluster::start(3).await.unwrap();
        let ready = began.elapsed();
        let client = kauri_client::connect(cluster.bootstrap()).await.unwrap();
        assert_eq!(client.send("orders", "first").await.unwrap().offset, Some(0));
        times.push((began.elapsed(), ready));
    }
    times.sort();
    println!("(first record, ready): fastest {:?}, median {:?}, slowest {:?}", times[0], times[10], times[20]);
    assert!(times[0].0 < Duration::from_millis(200), "{times:?}");
}
