//! What an operator must know about tiered storage on this node, for metrics and `kauri doctor`.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use super::{Tier, ownership::Claims, store::Failure};
use crate::{
    config::NodeConfig,
    ids::{ClusterId, GroupId, NodeId, Offset},
    metadata::MetadataImage,
    replicas::Replicas,
    time::Monotonic,
};

/// Reads that fail for a shorter time only delay their consumers.
const UNREADABLE_AFTER: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TierProblem {
    #[error("the node has no remote_storage, so it cannot serve tiered records: give it that of the other nodes")]
    NoStore,
    #[error(
        "the node's remote_storage does not hold the cluster's tier: give all nodes the same bucket, or a directory \
         that they share"
    )]
    OtherStore,
    #[error(
        "no node finds the cluster's claim in remote storage, so nothing is uploaded: check the location and the mount. \
         If the claim was deleted, as by a lifecycle rule, remove that rule and run `kauri storage adopt --yes`"
    )]
    NoClaim,
    #[error(
        "tiered records cannot be read, but are not known to be lost: repair the store, or the nodes' access to its \
         objects. The reason: {reason}"
    )]
    Unreadable { lasting: Duration, reason: String },
    #[error(
        "the tier is read-only, because `kauri recover` has rewritten the metadata: if this cluster replaces the \
         original, run `kauri storage adopt`"
    )]
    Recovered,
    #[error("the tier is read-only, because it belongs to cluster {0}, of which this one is a copy")]
    OtherCluster(ClusterId),
    #[error(
        "the tier is read-only, because another cluster has adopted it: stop this cluster, or stop that one and run \
         `kauri storage adopt`"
    )]
    Superseded,
    #[error(
        "node {node} does not find in its remote_storage what this node has in its own, so no records leave the disks: \
         give both the same location, and check their mounts. Keep both stores until `kauri storage verify` is sound"
    )]
    StoresDiffer { node: NodeId, lasting: Duration },
    #[error("{what} failed for {} s: {reason}", .lasting.as_secs())]
    Failing { what: &'static str, lasting: Duration, reason: String },
    #[error(
        "nothing is uploaded, because the records before offset {until} were compacted: copy the topic into a new \
         tiered one. Otherwise uploads begin once retention or `kauri topic delete-records` has deleted them for good"
    )]
    Compacted { until: Offset, lasting: Duration },
    #[error(
        "the offsets {first} to {last} cannot be read, because {name} is missing or damaged: check this node's mount, or \
         put the object back, also from the old location if the store has moved. The last resort is `kauri storage \
         give-up TOPIC --partition PARTITION --offsets {first}-{last}`, after which readers skip them", first = .offsets.start, last = .offsets.end.0 - 1
    )]
    Lost { name: String, offsets: Range<Offset> },
}

impl Tier {
    /// The problems of the node, and those of the partitions that it leads.
    pub(crate) fn problems(
        &self,
        config: &NodeConfig,
        image: &MetadataImage,
        replicas: &Replicas,
        cluster: Option<ClusterId>,
        now: Monotonic,
    ) -> Vec<(Option<GroupId>, TierProblem)> {
        let failing = |what, failure: Option<&Failure>| {
            failure.map(|it| TierProblem::Failing { what, lasting: now.since(it.since), reason: it.reason.clone() })
        };
        let ownership = image.tier().and_then(|tier| match self.ownership.claims(tier) {
            _ if config.remote_storage.is_none() => tier.is_used.then_some(TierProblem::NoStore),
            Claims::Absent if tier.is_used && image.nodes_with_tier().all(|node| node == config.node) => {
                Some(TierProblem::NoClaim)
            }
            Claims::Absent => Some(TierProblem::OtherStore),
            _ if !tier.is_used => None,
            _ if cluster != Some(tier.owner) => Some(TierProblem::OtherCluster(tier.owner)),
            _ if tier.is_recovered => Some(TierProblem::Recovered),
            Claims::Highest(highest) if highest > tier.claim => Some(TierProblem::Superseded),
            Claims::Highest(highest) if highest < tier.claim => Some(TierProblem::OtherStore),
            Claims::Highest(_) | Claims::NotListed => None,
        });
        let requests = failing("requests to remote storage have", self.ownership.failure());
        let descriptions = failing("uploads of descriptions have", self.descriptions.failure());
        let of_node = [ownership, requests, descriptions, failing("deletions have", self.deletions.failure())];
        let of_uploads = self.led.keys().filter_map(|group| {
            let failure = self.uploads.failure(*group).or(self.local_starts.failure(*group));
            let compacted = self.uploads.compacted(*group);
            let compacted =
                compacted.map(|it| TierProblem::Compacted { until: it.until, lasting: now.since(it.since) });
            let differing = self.local_starts.difference(*group);
            let differing =
                differing.map(|it| TierProblem::StoresDiffer { node: it.node, lasting: now.since(it.since) });
            Some((Some(*group), compacted.or(differing).or(failing("uploads have", failure))?))
        });
        let of_reads = self.losses(replicas).into_iter().chain(self.failed_reads(now));
        let of_reads = of_reads.map(|(group, problem)| (Some(group), problem));
        of_node.into_iter().flatten().map(|problem| (None, problem)).chain(of_reads).chain(of_uploads).collect()
    }

    /// The recorded losses, and those that only this leader knows, at feature level 1.
    fn losses(&self, replicas: &Replicas) -> Vec<(GroupId, TierProblem)> {
        let mut problems = Vec::new();
        for (group, replica) in replicas.iter().filter(|(_, replica)| replica.is_serving()) {
            for loss in replica.partition().into_iter().flat_map(|partition| partition.state.losses().iter()) {
                problems.push((
                    *group,
                    TierProblem::Lost { name: loss.name.clone(), offsets: loss.row.start..loss.row.end },
                ));
            }
        }
        for (group, part) in self.findings.lost() {
            if replicas.partition_state(group).is_some_and(|it| it.needs(&part.row) && !it.losses().contains(&part.row))
            {
                problems.push((
                    group,
                    TierProblem::Lost { name: part.name.to_string(), offsets: part.row.start..part.row.end },
                ));
            }
        }
        problems
    }

    /// All partitions get the reason of the oldest failure, so that an outage is one finding and not thousands.
    fn failed_reads(&self, now: Monotonic) -> Vec<(GroupId, TierProblem)> {
        let failures = || self.findings.failures();
        let Some((_, oldest)) = failures().min_by_key(|(_, failure)| failure.since) else { return Vec::new() };
        if failures().all(|(_, failure)| failure.last.since(oldest.since) < UNREADABLE_AFTER) {
            return Vec::new();
        }
        let problem = TierProblem::Unreadable { lasting: now.since(oldest.since), reason: oldest.reason.clone() };
        let groups = BTreeSet::from_iter(failures().map(|(group, _)| group));
        groups.into_iter().map(|group| (group, problem.clone())).collect()
    }
}
