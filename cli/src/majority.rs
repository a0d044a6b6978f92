//! Whether a Raft group has a majority, now and after the loss of a rack or a host.
//!
//! Invariant: the voters come from the group's own reports, because during a move the metadata lists more replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use futures_util::future::join_all;
use kauri_client::admin::{Balance, ClusterDescription, NodeStatus};
use kauri_protocol::messages::describe_replicas::{ReplicaReport, VoterReport};
use tokio::{net::lookup_host, time::timeout};

/// With fewer racks, one of them always has half of the voters.
const RACKS_MIN: usize = 3;

/// The default replication factor of a cluster with enough hosts.
pub(super) const USUAL_FACTOR: usize = 3;

/// A node without a `host` is its own.
pub(super) fn count_hosts<'a>(nodes: impl IntoIterator<Item = (&'a i32, &'a NodeStatus)>) -> usize {
    nodes.into_iter().map(|(id, node)| node.host.as_ref().ok_or(id)).collect::<BTreeSet<_>>().len()
}

/// Whether a majority of the voters passes a test, in both halves of a joint configuration.
pub(super) fn has_majority(report: &ReplicaReport, predicate: impl Fn(&VoterReport) -> bool) -> bool {
    [&report.voters, &report.outgoing_voters]
        .into_iter()
        .all(|voters| voters.is_empty() || 2 * voters.iter().filter(|voter| predicate(voter)).count() > voters.len())
}

/// The hosts with several voters in one half of the group's configuration.
pub(super) fn shared_hosts<'a>(balance: &'a Balance, report: &ReplicaReport) -> BTreeSet<&'a str> {
    let mut shared = BTreeSet::new();
    for voters in [&report.voters, &report.outgoing_voters] {
        let mut seen = BTreeSet::new();
        let hosts = voters
            .iter()
            .filter(|voter| !voter.is_lost)
            .filter_map(|voter| balance.nodes.get(&voter.node_id)?.host.as_deref());
        shared.extend(hosts.filter(|host| !seen.insert(*host)));
    }
    shared
}

/// The running nodes that share a peer IP address other than loopback, but not one `host`. A name that this
/// machine does not resolve within `wait` is left out.
pub(super) async fn unnamed_hosts(balance: &Balance, wait: Duration) -> BTreeMap<IpAddr, Vec<i32>> {
    let running = balance.nodes.iter().filter(|(_, node)| node.down_for.is_none());
    let lookups = running.map(|(id, node)| (*id, node.peer_address.clone())).collect::<Vec<_>>().into_iter().map(
        |(id, address)| async move {
            let addresses = timeout(wait, lookup_host(address)).await.ok()?.ok()?;
            Some((addresses.map(|address| address.ip()).min()?, id))
        },
    );
    let mut nodes: BTreeMap<IpAddr, Vec<i32>> = BTreeMap::new();
    for (address, id) in join_all(lookups).await.into_iter().flatten().filter(|(address, _)| !address.is_loopback()) {
        nodes.entry(address).or_default().push(id);
    }
    nodes.retain(|_, ids| count_hosts(ids.iter().map(|id| (id, &balance.nodes[id]))) > 1);
    nodes
}

/// The running nodes of each rack.
#[derive(Debug, Default)]
pub(super) struct Racks(BTreeMap<String, BTreeSet<i32>>);

impl Racks {
    pub(super) fn of(cluster: &ClusterDescription) -> Self {
        let mut racks = Self::default();
        for (id, rack) in cluster.nodes.values().filter_map(|node| Some((node.id, node.rack.as_ref()?))) {
            racks.0.entry(rack.to_string()).or_default().insert(id);
        }
        racks
    }

    /// The racks without which the group has no majority. None if the cluster has too few racks to avoid that.
    pub(super) fn needed_by(&self, report: &ReplicaReport) -> impl Iterator<Item = &String> {
        let is_needed = |nodes: &BTreeSet<i32>| !has_majority(report, |voter| !nodes.contains(&voter.node_id));
        self.0.iter().filter(move |(_, nodes)| self.0.len() >= RACKS_MIN && is_needed(nodes)).map(|(rack, _)| rack)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nodes_at_one_address_must_name_one_host() {
        let mut balance = Balance::default();
        let hosts = [(1, Some("a")), (1, Some("a")), (2, Some("b")), (2, Some("B")), (3, None), (3, None), (4, None)];
        for (id, (machine, host)) in (1..).zip(hosts) {
            let node = balance.nodes.entry(id).or_default();
            (node.peer_address, node.host) = (format!("10.0.0.{machine}:919{id}"), host.map(str::to_owned));
        }
        let found = unnamed_hosts(&balance, Duration::from_secs(1)).await;
        assert_eq!(Vec::from_iter(found.into_values()), [[3, 4], [5, 6]]);
    }
}
