//! Starts this node's replica of the metadata group when the cluster has formed.

use super::{Cluster, Host};
use crate::{
    ids::{GroupId, NodeId},
    io::Effects,
    time::Now,
};

impl Cluster {
    pub(crate) fn advance_formation(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        host.process.save_identity(host.ids, effects);
        if self.joining.take_formed(host.process.keeper()) {
            host.process.on_cluster_formed(host.network);
            self.join_metadata(host, now);
        }
        self.joining.poll(now, host.config, host.process.keeper_mut(), host.network);
        host.process.save_identity(host.ids, effects);
    }

    /// Handles a formation message. The node that forms the cluster campaigns before the others have the metadata
    /// group, so they drop its vote requests. It campaigns again once all have the group, to speed up the first
    /// election.
    pub(crate) fn on_formation(&mut self, host: &mut Host<'_>, now: Now, from: NodeId, bytes: &[u8]) {
        if self.joining.on_formation(from, bytes) {
            host.replicas.repeat_pre_vote(host.network, host.process, now, GroupId::METADATA);
        }
    }

    /// Creates this node's metadata replica if the cluster was formed with this directory. Other directories get their
    /// replica id when they register.
    pub(crate) fn join_metadata(&mut self, host: &mut Host<'_>, now: Now) {
        if host.replicas.contains_key(&GroupId::METADATA) {
            return;
        }
        if let Some(creation) = self.joining.creation()
            && let Some(replica) = creation.replica_on(self.node, host.process.identity().directory)
            && !host.replicas.was_destroyed(GroupId::METADATA, replica)
        {
            host.replicas.create_group(host.config, &self.image, host.network, host.process, now, (creation, replica));
        }
    }
}
