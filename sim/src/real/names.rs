//! Translates between real broker addresses and the simulator's host names.
//!
//! The simulator's clients dial nodes by the names that [`host`] gives. This module replaces the hosts in Metadata,
//! FindCoordinator, Produce and Fetch responses with those names, and changes nothing else.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use kauri_protocol::{
    ApiKey, Message, Reader, ResponseHeader, Str,
    header::response_frame,
    messages::{FetchResponse, FindCoordinatorResponse, MetadataResponse, ProduceResponse},
};

use crate::client::{host, node_of};

/// Each node's advertised host and port, and the resolved address.
#[derive(Clone, Debug)]
pub(super) struct Names(Arc<Vec<((String, i32), SocketAddr)>>);

impl Names {
    pub(super) fn new(nodes: Vec<((String, i32), SocketAddr)>) -> Self {
        Self(Arc::new(nodes))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.iter().map(|(_, address)| *address)
    }

    /// The index and address of the node with this host name.
    pub(super) fn address(&self, name: &str) -> Option<(usize, SocketAddr)> {
        let node = node_of(name)?;
        Some((node, self.0.get(node)?.1))
    }

    /// Rewrites the hosts in a response. A malformed response passes unchanged.
    pub(super) fn rewrite(&self, response: Bytes, api: ApiKey, version: i16) -> Bytes {
        let named = match api {
            ApiKey::Metadata => self.named::<MetadataResponse>(response.clone(), version),
            ApiKey::FindCoordinator => self.named::<FindCoordinatorResponse>(response.clone(), version),
            ApiKey::Produce => self.named::<ProduceResponse>(response.clone(), version),
            ApiKey::Fetch => self.named::<FetchResponse>(response.clone(), version),
            _ => None,
        };
        named.unwrap_or(response)
    }

    /// Rewrites the hosts in a response of type `M`. `None` if nothing changes.
    fn named<M: HasBrokerAddresses>(&self, response: Bytes, version: i16) -> Option<Bytes> {
        let mut reader = Reader::new(response);
        let header = ResponseHeader::decode(&mut reader, M::API.key, version).ok()?;
        let mut body = M::decode(&mut reader, version).ok()?;
        let mut is_changed = false;
        for (name, port) in body.addresses() {
            let is_match =
                |((own, own_port), _): &((String, i32), SocketAddr)| own == name.as_str() && *own_port == port;
            if let Some(node) = self.0.iter().position(is_match) {
                *name = host(node).into();
                is_changed = true;
            }
        }
        if !is_changed {
            return None;
        }
        let frame = response_frame(&body, version, header.correlation_id).ok()?.concat();
        Some(Bytes::from(frame).slice(size_of::<i32>()..))
    }
}

trait HasBrokerAddresses: Message {
    /// Hosts and ports.
    fn addresses(&mut self) -> Vec<(&mut Str, i32)>;
}

impl HasBrokerAddresses for MetadataResponse {
    fn addresses(&mut self) -> Vec<(&mut Str, i32)> {
        self.brokers.iter_mut().map(|broker| (&mut broker.host, broker.port)).collect()
    }
}

impl HasBrokerAddresses for FindCoordinatorResponse {
    fn addresses(&mut self) -> Vec<(&mut Str, i32)> {
        let listed = self.coordinators.iter_mut().map(|coordinator| (&mut coordinator.host, coordinator.port));
        [(&mut self.host, self.port)].into_iter().chain(listed).collect()
    }
}

impl HasBrokerAddresses for ProduceResponse {
    fn addresses(&mut self) -> Vec<(&mut Str, i32)> {
        self.node_endpoints.iter_mut().map(|node| (&mut node.host, node.port)).collect()
    }
}

impl HasBrokerAddresses for FetchResponse {
    fn addresses(&mut self) -> Vec<(&mut Str, i32)> {
        self.node_endpoints.iter_mut().map(|node| (&mut node.host, node.port)).collect()
    }
}

#[cfg(test)]
mod tests {
    use kauri_protocol::messages::{
        find_coordinator::Coordinator, leader::NodeEndpoint, metadata::MetadataResponseBroker,
    };

    use super::*;

    fn names() -> Names {
        Names::new(vec![
            (("localhost".to_owned(), 9092), ([127, 0, 0, 1], 9092).into()),
            (("localhost".to_owned(), 9093), ([127, 0, 0, 1], 9093).into()),
        ])
    }

    /// The hosts that a client sees in a rewritten response.
    #[track_caller]
    fn advertised_hosts<M: HasBrokerAddresses>(response: &M, version: i16) -> Vec<String> {
        let frame = Bytes::from(response_frame(response, version, 5).unwrap().concat()).slice(4..);
        let mut reader = Reader::new(names().rewrite(frame, M::API.key, version));
        assert_eq!(ResponseHeader::decode(&mut reader, M::API.key, version).unwrap().correlation_id, 5);
        M::decode(&mut reader, version).unwrap().addresses().into_iter().map(|(host, _)| host.to_string()).collect()
    }

    #[test]
    fn broker_hosts_are_rewritten() {
        let broker = |port| MetadataResponseBroker { host: "localhost".into(), port, ..Default::default() };
        let response = MetadataResponse { brokers: vec![broker(9093), broker(7)], ..Default::default() };
        for version in [0, 12] {
            assert_eq!(advertised_hosts(&response, version), ["node-1", "localhost"]);
        }
        assert_eq!(names().address("node-1").map(|(node, _)| node), Some(1));
        assert_eq!(names().address("node-2"), None);
    }

    #[test]
    fn coordinator_and_new_leader_hosts_are_rewritten() {
        let one = FindCoordinatorResponse { host: "localhost".into(), port: 9092, ..Default::default() };
        assert_eq!(advertised_hosts(&one, 3), ["node-0"]);
        let coordinator = Coordinator { host: "localhost".into(), port: 9093, ..Default::default() };
        let listed = FindCoordinatorResponse { coordinators: vec![coordinator], ..Default::default() };
        assert_eq!(advertised_hosts(&listed, 4), ["", "node-1"]);
        let node = NodeEndpoint { host: "localhost".into(), port: 9093, ..Default::default() };
        assert_eq!(
            advertised_hosts(&ProduceResponse { node_endpoints: vec![node.clone()], ..Default::default() }, 10),
            ["node-1"]
        );
        assert_eq!(
            advertised_hosts(&FetchResponse { node_endpoints: vec![node], ..Default::default() }, 16),
            ["node-1"]
        );
    }
}
