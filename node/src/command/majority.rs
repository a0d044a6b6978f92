//! Whether a Raft group has a majority, now and after the loss of a rack.
//!
//! Invariant: the voters come from the group's own reports, because during a move the metadata lists more replicas.

use std::collections::{BTreeMap, BTreeSet};

use kauri_client::admin::ClusterDescription;
use kauri_protocol::messages::describe_replicas::{ReplicaReport, VoterReport};

/// With fewer racks, one of them always has half of the voters.
const RACKS_MIN: usize = 3;

/// Whether a majority of the voters passes a test, in both halves of a joint configuration.
pub(super) fn has_majority(report: &ReplicaReport, predicate: impl Fn(&VoterReport) -> bool) -> bool {
    [&report.voters, &report.outgoing_voters]
        .into_iter()
        .all(|voters| voters.is_empty() || 2 * voters.iter().filter(|voter| predicate(voter)).count() > voters.len())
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
