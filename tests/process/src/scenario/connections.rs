//! 15,000 consumers on one node with default settings. Each keeps its connection and session, and gets every record.
//!
//! The machine needs 4 GiB of memory and a hard file limit of 17,500.

use std::time::{Duration, Instant};

use kauri_protocol::{
    ErrorCode,
    messages::{
        FetchRequest,
        fetch::{FetchPartition, FetchTopic},
    },
    records::{BatchBuilder, Compression, NO_PRODUCER},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{Extent, memory::assert_memory};
use crate::{
    cluster::Cluster,
    kafka::{Client, Connection},
};

const TOPIC: &str = "connections";
const CONSUMERS: usize = 15_000;

pub(super) fn run(extent: Extent) {
    let limit = getrlimit(Resource::Nofile);
    assert!(limit.maximum.is_none_or(|files| files >= 17_500), "raise the hard file limit: ulimit -Hn 17500");
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).expect("the hard limit is allowed");
    let mut cluster = Cluster::start(1);
    let address = cluster.bootstrap();
    let mut producer = Client::new(&address, Duration::from_secs(60));
    producer.create_topic(TOPIC, 1, 1);
    let connect = |_| (Connection::open(&address).expect("the node accepts"), 0);
    let mut consumers: Vec<(Connection, i32)> = (0..CONSUMERS).map(connect).collect();
    for session_epoch in 0..if extent == Extent::Quick { 2 } else { 20 } {
        let begun = Instant::now();
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(0, None, Some(b"for everybody"), &[]).expect("a small record fits");
        let fetch_offset = producer.produce(TOPIC, 0, &builder.build(NO_PRODUCER).expect("a small batch fits"));
        for (connection, session_id) in &mut consumers {
            let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() }];
            let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
            let request = FetchRequest { session_id: *session_id, session_epoch, topics, ..Default::default() };
            let response = connection.call(&request, 11).expect("no connection is closed");
            assert_eq!(response.error_code, ErrorCode::None, "no session is evicted");
            assert_ne!(response.session_id, 0, "every consumer gets a session");
            assert!(response.responses[0].partitions[0].records.as_ref().is_some_and(|records| !records.is_empty()));
            *session_id = response.session_id;
        }
        println!("{CONSUMERS} consumers fetched one after the other in {} ms", begun.elapsed().as_millis());
    }
    cluster.assert_all_running();
    assert_memory(&cluster);
}
