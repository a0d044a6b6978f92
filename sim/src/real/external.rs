//! An external cluster, which the simulator did not start.
//!
//! Invariant: a run changes only its own topics and groups, and gives them unique names, because other users and runs
//! may share the cluster.

use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream, ToSocketAddrs as _},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kauri_protocol::{
    Message as _, Reader, RequestMessage, ResponseHeader,
    header::request_frame,
    messages::{MetadataRequest, MetadataResponse, metadata::MetadataRequestTopic},
};

use super::{RealError, clock::Clock, names::Names};
use crate::{
    history::{History, SearchTarget},
    plan::{ClientKind, Plan, TopicPlan},
    workload::{admin, retention::Dated},
};

const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// All current brokers support this version of Metadata and CreateTopics, and it can disable topic auto-creation.
const VERSION: i16 = 4;
/// A response that lists only brokers and the topics of a plan is small.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The workloads that change only their own topics and groups, and expect no more than Apache Kafka promises.
const ALLOWED_WORKLOADS: [&str; 8] =
    ["producer", "consumer", "probe", "retention", "compaction", "member", "offset_commits", "transactions"];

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
        // The raw client expects that neither a late request nor an operator's abort can tear a transaction. In Kafka
        // both can (KAFKA-17754, KIP-664).
        plan.workload.transactions.iter_mut().for_each(|line| line.client = ClientKind::Sdk);
        let mut left_out = plan.workload.retain(|kind| ALLOWED_WORKLOADS.contains(&kind.word));
        // An elastic plan would remove nodes, and reassign the partitions of all topics.
        left_out.extend(plan.elastic.take().map(|_| "elastic"));
        Ok(left_out)
    }

    /// Returns when every broker knows the topics. Kafka's brokers learn of a topic one by one, and the clients would
    /// take a broker that lags for one that has lost it.
    #[expect(clippy::disallowed_methods, reason = "it polls real brokers before any client starts")]
    pub(super) fn create_topics(&self, topics: &[TopicPlan]) -> io::Result<()> {
        let first = self.names.addresses().next().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let created = call(first, &admin::create_topics(topics))?.topics;
        if let Some(refused) = created.iter().find(|it| !it.error_code.is_ok() && !it.error_code.is_retriable()) {
            return Err(io::Error::other(format!("{}: {}", refused.name, refused.error_code)));
        }
        let deadline = Instant::now() + TIMEOUT;
        for broker in self.names.addresses() {
            while !metadata(broker, topics)?.topics.iter().all(|topic| topic.error_code.is_ok()) {
                if Instant::now() > deadline {
                    return Err(io::Error::other(format!("the broker at {broker} does not list them")));
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Ignores two harmless responses that Apache Kafka gives and Kauri must not.
    pub(super) fn ignore_known_differences(history: &mut History) {
        // `Partition.readRecords` takes the high watermark before it reads, so the records may go beyond it.
        history.ignore_high_watermarks(|read| read.records.last().map(|(offset, _)| *offset) >= read.high_watermark);
        // A query for the maximum timestamp (KIP-734) finds nothing while the matching record is uncommitted.
        history.ignore_searches(|search| {
            search.sought == SearchTarget::Latest && matches!(search.response, Some((_, None)))
        });
    }
}

fn call<M: RequestMessage>(broker: SocketAddr, request: &M) -> io::Result<M::Response> {
    let mut stream = TcpStream::connect_timeout(&broker, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let frame = request_frame(request, VERSION, 1, Some("kauri-sim".into())).map_err(io::Error::other)?;
    stream.write_all(&frame.concat())?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = usize::try_from(i32::from_be_bytes(length)).ok().filter(|length| *length <= RESPONSE_BYTES_MAX);
    let mut response = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
    stream.read_exact(&mut response)?;
    let mut reader = Reader::new(Bytes::from(response));
    ResponseHeader::decode(&mut reader, M::API.key, VERSION).map_err(io::Error::other)?;
    M::Response::decode(&mut reader, VERSION).map_err(io::Error::other)
}

fn metadata(broker: SocketAddr, topics: &[TopicPlan]) -> io::Result<MetadataResponse> {
    let topics =
        topics.iter().map(|it| MetadataRequestTopic { name: Some(it.name.clone().into()), ..Default::default() });
    let topics = Some(topics.collect());
    call(broker, &MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() })
}

fn request_brokers(bootstrap: &str) -> io::Result<Vec<((String, i32), SocketAddr)>> {
    let mut response = metadata(resolve(bootstrap)?, &[])?;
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
