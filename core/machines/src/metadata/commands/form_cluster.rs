//! The first command of every cluster, which sets its id and its members.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kauri_base::{
    ids::{ClusterId, ImageVersion},
    limits::{CLUSTER_NODES_MAX, METADATA_VOTERS_MAX},
};

use super::MetadataOutcome;
use crate::metadata::{creation::GroupMember, node::Node, refusal::Refusal, state::MetadataState};

record! {
    /// The controller proposes this from the formation record. It is idempotent, so a new leader may propose it again.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct FormCluster {
        pub cluster: ClusterId,
        /// The replicas of group 0: every configured node.
        pub members: Vec<GroupMember>,
    }
}

impl FormCluster {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        if let Some(cluster) = state.image.cluster {
            return if cluster == self.cluster {
                Ok(MetadataOutcome::ClusterFormed)
            } else {
                Err(Refusal::AlreadyFormed(cluster))
            };
        }
        if !self.is_consistent() {
            return Err(Refusal::InvalidMembers);
        }
        let nodes = self.members.iter().map(|member| (member.node, Arc::new(Node::new(*member))));
        state.image.nodes = Arc::new(nodes.collect::<BTreeMap<_, _>>());
        state.image.cluster = Some(self.cluster);
        state.image.version = version;
        let last = self.members.iter().map(|member| member.replica.0).max();
        state.next_replica = last.expect("a validated cluster has at least one member") + 1;
        Ok(MetadataOutcome::ClusterFormed)
    }

    /// Whether nodes, directories and replicas are unique, and the number of voters is valid.
    fn is_consistent(&self) -> bool {
        let nodes: BTreeSet<_> = self.members.iter().map(|member| member.node).collect();
        let directories: BTreeSet<_> = self.members.iter().map(|member| member.directory).collect();
        let replicas: BTreeSet<_> = self.members.iter().map(|member| member.replica).collect();
        let voters = self.members.iter().filter(|member| member.voter).count();
        nodes.len() == self.members.len()
            && directories.len() == self.members.len()
            && replicas.len() == self.members.len()
            && self.members.iter().all(|member| member.node.0 >= 0 && (1..u64::MAX).contains(&member.replica.0))
            && (1..=METADATA_VOTERS_MAX).contains(&voters)
            && self.members.len() <= CLUSTER_NODES_MAX
            && self.cluster != ClusterId::default()
    }
}
