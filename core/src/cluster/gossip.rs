//! Announces the leaders of this node with their in-sync replicas, and learns those of other nodes.
//!
//! Invariant: nothing here affects safety. A leader is announced only when it serves.

use std::collections::BTreeSet;

use super::{Cluster, Host};
use crate::{
    ids::{GroupId, NodeId, ReplicaId, Term, TopicId},
    network::{Decoded, Network, PeerMessage},
    replicas::{Replica, in_sync},
    time::Now,
};

impl Cluster {
    pub(crate) fn announce_in_sync(&mut self, host: &mut Host<'_>, now: Now) {
        for (id, replica) in host.replicas.active() {
            if replica.is_serving() {
                self.announce(host.network, now, *id, replica);
            }
        }
    }

    /// Announces that a local leader has begun to serve, so that all nodes can send clients to it.
    pub(crate) fn announce_leader(&mut self, host: &mut Host<'_>, now: Now, id: GroupId) {
        let Some(replica) = host.replicas.get(&id) else { return };
        self.announce(host.network, now, id, replica);
        self.reveal_partition(host, now, id);
    }

    /// The highest term of the topic's partitions that this node knows.
    pub(crate) fn last_term_of(&self, topic: TopicId) -> Term {
        let partitions = self.image.topic(topic).into_iter().flat_map(|topic| &topic.partitions);
        partitions
            .filter_map(|partition| self.leaders.record(partition.group))
            .map(|known| known.term)
            .max()
            .unwrap_or_default()
    }

    fn announce(&mut self, network: &Network, now: Now, id: GroupId, replica: &Replica) {
        let in_sync = in_sync(network, replica, now);
        self.leaders.announce(id, replica.creation.origin(), replica.group.term(), in_sync, voters(replica));
    }

    /// Withdraws the announcement of a removed replica that led the group in `term`.
    pub(crate) fn withdraw_leader(&mut self, id: GroupId, term: Term) {
        self.leaders.withdraw(id, term);
    }

    /// Withdraws this node's announcement, if any, for a group that it does not lead.
    pub(crate) fn on_follower(&mut self, id: GroupId) {
        if let Some(known) = self.leaders.leader(id).filter(|known| known.node == self.node) {
            self.withdraw_leader(id, known.term);
        }
    }

    pub(crate) fn forget_leaders(&mut self, deleted: BTreeSet<GroupId>) {
        self.leaders.forget(deleted);
    }

    /// Sends the changes. A node that is not connected gets all leaders when it connects.
    pub(crate) fn send_gossip(&mut self, network: &mut Network, now: Now) {
        for bytes in self.leaders.take_delta() {
            network.broadcast(now, PeerMessage::Leaders, &bytes);
        }
    }

    pub(crate) fn send_all_leaders(&self, network: &mut Network, now: Now, node: NodeId) {
        network.drop_gossip(node);
        for bytes in self.leaders.digest() {
            network.send(now, node, PeerMessage::Leaders, bytes);
        }
    }

    pub(crate) fn on_gossip(&mut self, host: &mut Host<'_>, now: Now, from: NodeId, bytes: &[u8]) -> Decoded {
        // Requests that created a topic wait for its leaders.
        for group in self.leaders.merge(from, bytes, &self.image)? {
            self.reveal_partition(host, now, group);
            host.waits.wake(group);
        }
        Ok(())
    }
}

/// The group's voters. While a membership change is unapplied, learners count too, since it may promote them.
fn voters(replica: &Replica) -> Vec<ReplicaId> {
    let membership = replica.group.membership();
    Vec::from_iter(if replica.group.is_changing() { membership.members() } else { membership.voters.clone() })
}
