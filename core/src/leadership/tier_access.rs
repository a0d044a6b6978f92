//! Moves tiered partitions away from a node that does not reach remote storage. It could neither upload their records
//! nor serve the old ones.
//!
//! Invariant: a partition goes only to a node that reports access, so it always keeps a leader.

use std::{collections::BTreeSet, time::Duration};

use super::{Host, Leadership};
use crate::{ids::GroupId, time::Now};

/// Nodes notice the start and the end of an outage up to 30 s apart. That alone should move nothing.
const CUT_OFF_MAX: Duration = Duration::from_secs(40);
/// Longer than a transfer lasts.
const RETRY_AFTER: Duration = Duration::from_secs(5);

impl Leadership {
    /// A partition that hibernates would not go back to its preferred leader.
    pub(super) fn wake_for_regained_access(&mut self, host: &mut Host<'_>) {
        let nodes = BTreeSet::from_iter(host.cluster.image().nodes_with_tier());
        for node in nodes.difference(&self.nodes_with_tier) {
            host.replicas.wake_groups_of(*node);
        }
        self.nodes_with_tier = nodes;
    }

    pub(super) fn hand_over_tiered(&mut self, host: &mut Host<'_>, now: Now) {
        let image = host.cluster.image();
        if image.reaches_tier(host.config.node) || image.nodes_with_tier().next().is_none() {
            self.tiered_handover_at = None;
            return;
        }
        if now.monotonic < *self.tiered_handover_at.get_or_insert(now.monotonic + CUT_OFF_MAX) {
            return;
        }
        self.tiered_handover_at = Some(now.monotonic + RETRY_AFTER);
        let ineligible = host.cluster.ineligible_leaders(host.replicas);
        let successors = BTreeSet::from_iter(image.nodes_with_tier().filter(|node| !ineligible.contains(node)));
        let led = host.replicas.iter().filter(|(_, replica)| replica.is_serving()).map(|(id, _)| *id);
        let tiered: BTreeSet<GroupId> = led.filter(|id| host.cluster.lacks_tier_for(*id, host.config.node)).collect();
        self.handing_over.retain(|id| !tiered.contains(id));
        self.hand_over(host, |id, _| tiered.contains(&id), |node| successors.contains(&node));
    }
}
