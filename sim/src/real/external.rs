//! An external cluster, which the simulator did not start.
//!
//! Invariant: a run changes only its own topics and groups, and gives them unique names, because other users and runs
//! may share the cluster.

use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream, ToSocketAddrs as _},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::{
    Message as _, Reader, ResponseHeader,
    header::request_frame,
    messages::{MetadataRequest, MetadataResponse},
};

use super::{RealError, clock::Clock, names::Names};
use crate::{
    history::{History, SearchTarget},
    plan::Plan,
    workload::retention::Dated,
};

const TIMEOUT: Duration = Duration::from_secs(10);
/// All current brokers support this version, and it can disable topic auto-creation.
const METADATA_VERSION: i16 = 4;
/// A response that lists only brokers is small.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The workloads that change only their own topics and groups, and expect no more than Apache Kafka promises.
const ALLOWED_WORKLOADS: [&str; 9] = [
    "producer",
    "consumer",
    "probe",
    "retention",
    "compaction",
    "member",
    "offset_commits",
    "pipelined",
    "transactions",
];

pub(super) struct ExternalCluster {
    pub(super) names: Names,
}

impl ExternalCluster {
    /// Fetches the list of brokers from `bootstrap`.
    pub(super) fn discover(bootstrap: &str) -> Result<Self, RealError> {
        let nodes = request_brokers(bootstrap)
            .map_err(|error| RealError::NoCluster(bootstrap.to_owned(), error.to_string()))?;
        Ok(Self { names: Names::new(nodes) })
    }

    /// The unique suffix of a run's topic and group names.
    pub(super) fn suffix(clock: Clock) -> String {
        format!("-{}", clock.began().0 / 1_000_000)
    }

    /// Adapts a plan to this cluster. Returns the kinds of clients that it removed.
    pub(super) fn adapt(&self, plan: &mut Plan, suffix: &str) -> Result<Vec<&'static str>, RealError> {
        let (brokers, nodes) = (self.names.len(), plan.nodes.len());
        if brokers != nodes {
            return Err(RealError::Nodes { brokers, nodes });
        }
        for topic in &mut plan.workload.topics {
            topic.name += suffix;
        }
        // Kafka checks retention only every five minutes, which is longer than a run.
        plan.workload.retention.iter_mut().for_each(|line| line.dated = Dated::Never);
        let mut left_out = plan.workload.retain(|kind| ALLOWED_WORKLOADS.contains(&kind.word));
        // Its operator removes nodes, and moves the partitions of all topics.
        left_out.extend(plan.elastic.take().map(|_| "elastic"));
        Ok(left_out)
    }

    /// Ignores empty responses to maximum-timestamp queries (KIP-734). Apache Kafka 4.3 sends them while the matching
    /// record is uncommitted, and clients must retry.
    pub(super) fn ignore_known_differences(history: &mut History) {
        history.ignore_searches(|search| {
            search.sought == SearchTarget::Latest && matches!(search.response, Some((_, None)))
        });
    }
}

fn request_brokers(bootstrap: &str) -> io::Result<Vec<((String, i32), SocketAddr)>> {
    let mut stream = TcpStream::connect_timeout(&resolve(bootstrap)?, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let request = MetadataRequest { topics: Some(Vec::new()), allow_auto_topic_creation: false, ..Default::default() };
    let frame = request_frame(&request, METADATA_VERSION, 1, Some("kauri-sim".into())).map_err(io::Error::other)?;
    stream.write_all(&frame.concat())?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = usize::try_from(i32::from_be_bytes(length)).ok().filter(|length| *length <= RESPONSE_BYTES_MAX);
    let mut response = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
    stream.read_exact(&mut response)?;
    let mut reader = Reader::new(Bytes::from(response));
    ResponseHeader::decode(&mut reader, kauri_protocol::ApiKey::Metadata, METADATA_VERSION)
        .map_err(io::Error::other)?;
    let mut response = MetadataResponse::decode(&mut reader, METADATA_VERSION).map_err(io::Error::other)?;
    response.brokers.sort_by_key(|broker| broker.node_id);
    let named = response.brokers.iter().map(|broker| {
        let (host, port) = (broker.host.to_string(), broker.port);
        let address = resolve(&format!("{host}:{port}"))?;
        Ok(((host, port), address))
    });
    named.collect()
}

fn resolve(address: &str) -> io::Result<SocketAddr> {
    address.to_socket_addrs()?.next().ok_or_else(|| io::ErrorKind::AddrNotAvailable.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_plan_changes_the_nodes_or_the_other_topics_of_an_external_cluster() {
        let address = (("localhost".to_owned(), 9092), ([127, 0, 0, 1], 9092).into());
        let mut left_out = Vec::new();
        let forbidden = ["administration", "compression", "config_changes", "elastic", "hostile", "queue", "tiering"];
        for mut plan in (0..100).map(|seed| Plan::of_seed(seed, &Default::default())) {
            let cluster = ExternalCluster { names: Names::new(vec![address.clone(); plan.nodes.len()]) };
            let before = plan.workload.clone();
            left_out.extend(cluster.adapt(&mut plan, "-7").unwrap());
            for line in plan.to_string().lines() {
                assert!(!forbidden.iter().any(|word| line.starts_with(word)), "seed {}: {line}", plan.seed);
            }
            assert_eq!(plan.workload.topics[0].name, format!("{}-7", before.topics[0].name));
            assert_eq!(plan.workload.producers, before.producers);
        }
        assert!(forbidden.iter().all(|word| left_out.contains(word)), "only these were reported: {left_out:?}");
        assert!(ALLOWED_WORKLOADS.iter().all(|word| Plan::draw(0).workload.has(word).is_some()));
    }
}
