//! What an operator must know about tiered storage on this node, for metrics and `kauri doctor`.

use std::{ops::Range, time::Duration};

use super::{Tier, store::Failure};
use crate::{
    config::NodeConfig,
    ids::{ClusterId, GroupId, Offset},
    metadata::MetadataImage,
    time::Monotonic,
};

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
    #[error("{what} failed for {} s: {reason}", .lasting.as_secs())]
    Failing { what: &'static str, lasting: Duration, reason: String },
    #[error(
        "nothing is uploaded, because the records before offset {until} were compacted: uploads begin once retention or \
         `kauri topic delete-records` has deleted them"
    )]
    Compacted { until: Offset, lasting: Duration },
    #[error(
        "the offsets {} to {} cannot be read, because {name} is missing or damaged: put the object back, or delete \
         the records before {}", .offsets.start, .offsets.end.0 - 1, .offsets.end
    )]
    Lost { name: String, offsets: Range<Offset> },
}

impl Tier {
    /// The problems of the node, and those of the partitions that it leads.
    pub(crate) fn problems(
        &self,
        config: &NodeConfig,
        image: &MetadataImage,
        cluster: Option<ClusterId>,
        now: Monotonic,
    ) -> Vec<(Option<GroupId>, TierProblem)> {
        let failing = |what, failure: Option<&Failure>| {
            failure.map(|it| TierProblem::Failing { what, lasting: now.since(it.since), reason: it.reason.clone() })
        };
        let ownership = image.tier().and_then(|tier| match self.ownership.highest(tier) {
            _ if config.remote_storage.is_none() => tier.is_used.then_some(TierProblem::NoStore),
            Some(None) => Some(TierProblem::OtherStore),
            _ if !tier.is_used => None,
            _ if cluster != Some(tier.owner) => Some(TierProblem::OtherCluster(tier.owner)),
            _ if tier.is_recovered => Some(TierProblem::Recovered),
            Some(Some(highest)) if highest > tier.claim => Some(TierProblem::Superseded),
            Some(Some(highest)) if highest < tier.claim => Some(TierProblem::OtherStore),
            Some(Some(_)) | None => None,
        });
        let requests = failing("requests to remote storage have", self.ownership.failure());
        let of_node = [ownership, requests, failing("deletions have", self.deletions.failure())];
        let of_uploads = self.led.keys().filter_map(|group| {
            let failure = self.uploads.failure(*group).or(self.local_starts.failure(*group));
            let compacted = self.uploads.compacted(*group);
            let compacted = compacted.map(|(until, since)| TierProblem::Compacted { until, lasting: now.since(since) });
            Some((Some(*group), compacted.or(failing("uploads have", failure))?))
        });
        let lost = self.lost.iter().map(|((group, ..), part)| {
            (Some(*group), TierProblem::Lost { name: part.name.to_string(), offsets: part.row.start..part.row.end })
        });
        of_node.into_iter().flatten().map(|problem| (None, problem)).chain(lost).chain(of_uploads).collect()
    }
}
