//! An operator cordons a node, begins its maintenance or its removal, or makes it active again.

use kauri_base::ids::{ImageVersion, NodeId};

use super::MetadataOutcome;
use crate::metadata::{MetadataImage, NodeIntent, count_hosts, refusal::Refusal, state::MetadataState};

record! {
    /// Sets the intent of all these nodes atomically, so that no replica moves from one leaving node to another.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SetNodeIntent {
        pub nodes: Vec<NodeId>,
        pub intent: NodeIntent,
        /// Allows the removal even if it lowers the replication factor of some partitions.
        pub lowers_replicas: bool,
    }
}

impl SetNodeIntent {
    /// Validates the command. Also used for dry runs.
    pub fn check(&self, image: &MetadataImage) -> Result<(), Refusal> {
        if let Some(unknown) = self.nodes.iter().find(|node| image.node(**node).is_none()) {
            return Err(Refusal::UnknownNode(*unknown));
        }
        if self.intent != NodeIntent::Leaving {
            return Ok(());
        }
        let staying = || image.staying_nodes().filter(|node| !self.nodes.contains(&node.id));
        let (nodes, hosts) = (staying().count(), count_hosts(staying()));
        if nodes == 0 {
            return Err(Refusal::LastNode);
        }
        let factors = image.topics().filter_map(|topic| {
            Some((topic.partitions.iter().map(|partition| partition.replicas.len()).max()?, &topic.name))
        });
        match factors.max_by_key(|(replicas, _)| *replicas) {
            Some((replicas, topic)) if replicas > hosts && !self.lowers_replicas => {
                let small = |number| u8::try_from(number).expect("a replication factor is at most REPLICAS_MAX");
                let (topic, replicas) = (topic.to_string(), small(replicas));
                Err(match nodes == hosts {
                    true => Refusal::TooFewNodes { topic, replicas, nodes: small(nodes) },
                    false => Refusal::TooFewHosts { topic, replicas, hosts: small(hosts) },
                })
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        self.check(&state.image)?;
        for node in self.nodes {
            // If the removal is undone, the rules for a grown cluster restore the voter count and replication factors.
            state.image.has_resized |= self.intent == NodeIntent::Leaving;
            state.change_node(node, version, |node| {
                node.add_intent(self.intent);
                // A removal without a successor supersedes a replacement.
                node.successor.take_if(|_| self.intent == NodeIntent::Leaving);
            });
        }
        Ok(MetadataOutcome::NodesChanged)
    }
}
