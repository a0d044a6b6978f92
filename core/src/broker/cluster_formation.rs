//! Starts this node's replica of the metadata group when the cluster has formed.

use slog::info;

use super::Broker;
use crate::{
    ids::{GroupId, NodeId},
    io::Effects,
    replication::group::Role,
    time::Now,
};

impl Broker {
    pub(super) fn advance_formation(&mut self, now: Now, effects: &mut Effects) {
        self.keeper.poll(effects, &mut self.ids);
        if self.joining.take_formed(&self.keeper) {
            self.identity = self.keeper.identity().expect("it was durable since the start").clone();
            let cluster = self.identity.cluster.expect("it was just set");
            info!(self.logger, "the cluster is formed"; "cluster" => %cluster);
            self.peers.set_cluster(cluster);
            self.join_metadata(now);
        }
        self.joining.poll(now, &self.config, &mut self.keeper, &mut self.peers);
        self.keeper.poll(effects, &mut self.ids);
    }

    /// The node that forms the cluster campaigns before the others have the metadata group, and they drop its request. It
    /// campaigns again when all have the group, so that the first election does not wait for the next voter's turn.
    pub(super) fn receive_formation_message(&mut self, now: Now, from: NodeId, bytes: &[u8]) {
        if self.joining.on_formation(from, bytes)
            && let Some(replica) = self.replicas.get_mut(&GroupId::METADATA)
            && replica.group.role() == Role::PreCandidate
        {
            replica.campaign = None;
            self.on_leader_lost(now, GroupId::METADATA, false);
        }
    }

    /// This node's replica of the metadata group begins, if the cluster was formed with this directory. Any other is
    /// told its replica when it registers.
    pub(super) fn join_metadata(&mut self, now: Now) {
        if self.replicas.contains_key(&GroupId::METADATA) {
            return;
        }
        if let Some(creation) = self.joining.creation()
            && let Some(replica) = creation.replica_on(self.config.node, self.identity.directory)
            && !self.creations.was_destroyed(GroupId::METADATA, replica)
        {
            self.create_group(now, creation, replica);
        }
    }
}
