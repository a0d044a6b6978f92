//! Tracks the cluster's nodes, their addresses and their data directories.
//!
//! A node that joins, or has a new directory, registers with the controller and starts an empty metadata replica under
//! the id in the response. Nodes gossip the newest known members of the metadata group, so that a lagging node can find
//! a new leader. A peer that connects with a replaced or removed directory is notified.
//!
//! Invariant: a node with a replaced or removed directory exits as soon as its own metadata or a peer shows that.

use std::collections::BTreeMap;

use slog::{info, warn};

use super::{
    Cluster, Host,
    controller_client::{
        addresses::Addresses,
        joining::{decode_replaced, encode_replaced},
    },
};
use crate::{
    ids::{DirectoryId, GroupId, ImageVersion, NodeId, ReplicaId},
    io::Exit,
    metadata::{GroupMember, HostId, Refusal, count_hosts},
    network::{Decoded, Network, PeerMessage},
    process::Process,
    time::Now,
};

impl Cluster {
    /// For each registered node, the first node on its host. Empty if no node names a host.
    fn first_nodes_of_hosts(&self) -> BTreeMap<NodeId, NodeId> {
        let has_names = self.image.nodes().any(|node| matches!(node.host(), HostId::Named(_)));
        let mut first = BTreeMap::new();
        let registered = self.image.nodes().filter(|node| has_names && node.registration.is_some());
        registered.map(|node| (node.id, *first.entry(node.host()).or_insert(node.id))).collect()
    }

    /// Updates peers and metadata members after the cluster's nodes or their addresses changed.
    pub(super) fn on_nodes_changed(&mut self, host: &mut Host<'_>, now: Now) {
        let own = self.node;
        if self.image.node(own).is_some_and(|node| node.replaced.contains(&host.process.identity().directory)) {
            self.end_replaced(host.process);
            return;
        }
        if self.image.removed_directories().contains_key(&host.process.identity().directory) {
            self.end_removed(host.process);
            return;
        }
        if self.image.cluster().is_none() {
            return;
        }
        let addresses = self.joining.addresses.follow(
            &self.image,
            self.controller_client.is_registered(),
            host.process.keeper_mut(),
        );
        let before = (self.joining.members().to_vec(), self.joining.member_addresses());
        self.joining.set_members(self.image.version(), self.image.metadata_members(), addresses);
        self.assign_metadata_members(host, now);
        host.network.peers_mut().set_removed(self.image.removed_directories().keys().copied());
        host.network.peers_mut().set_directories(
            now,
            self.image.nodes().map(|node| (node.id, node.directory, node.replaced.iter().copied().collect())),
        );
        let hosts = count_hosts(self.image.nodes());
        if host.network.peers_mut().set_hosts(self.first_nodes_of_hosts()) && hosts < self.image.nodes().len().min(3) {
            warn!(self.logger, "the nodes are on fewer than three hosts, so topics get fewer than three replicas"; "hosts" => hosts);
        }
        if self.joining.addresses.take_changed()
            || before.0 != self.joining.members()
            || before.1 != self.joining.member_addresses()
        {
            let others: Vec<NodeId> = host.network.others().collect();
            for node in others {
                self.send_members(host.network, now, node);
            }
        }
    }

    /// Uses the addresses that peers have confirmed meanwhile. Called periodically.
    pub(crate) fn adopt_confirmed_addresses(&mut self, host: &mut Host<'_>, now: Now) {
        if self.joining.addresses.trusts_metadata() {
            return;
        }
        self.on_nodes_changed(host, now);
        if let Some(nodes) = self.joining.addresses.due_warning(now.monotonic, &self.image) {
            warn!(self.logger, "this data directory is new at this address, and does not use the stored addresses of some nodes: \
                if it has moved, name a running node in `join` here, or this node in `join` there; \
                if it is a copy, see `kauri cluster new-id --help`"; "nodes" => nodes);
        }
    }

    fn assign_metadata_members(&mut self, host: &mut Host<'_>, now: Now) {
        host.network.peers_mut().set_peers(now, &self.joining.member_addresses());
        host.replicas.assign_metadata_replica(&self.image, self.joining.members());
    }

    pub(crate) fn send_members(&mut self, network: &mut Network, now: Now, node: NodeId) {
        if let Some(bytes) = self.joining.members_message() {
            network.send(now, node, PeerMessage::Members, bytes);
        }
    }

    pub(crate) fn on_members(&mut self, host: &mut Host<'_>, now: Now, from: NodeId, bytes: &[u8]) {
        if self.joining.on_members(from, bytes) {
            self.assign_metadata_members(host, now);
        }
        self.adopt_confirmed_addresses(host, now);
    }

    /// Creates this node's metadata replica after the controller has admitted its directory at `version`.
    pub(super) fn on_registered(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        version: ImageVersion,
        own: ReplicaId,
        members: Vec<GroupMember>,
    ) {
        let directory = host.process.identity().directory;
        // A previous directory with this node id may have registered too; do not adopt its replica.
        let is_own = |member: &GroupMember| (member.replica, member.directory) == (own, directory);
        if host.replicas.contains_key(&GroupId::METADATA) || host.process.must_restart() || !members.iter().any(is_own)
        {
            return;
        }
        let Some(creation) = self.joining.creation() else { return };
        sometimes!(DirectoryReplaced);
        info!(self.logger, "the cluster has admitted this data directory: copying the metadata from other nodes";
            "metadata_replica" => own.0);
        host.replicas.create_group(host.config, &self.image, host.network, host.process, now, (creation, own));
        host.process.keeper_mut().forget_before();
        self.joining.set_members(version, members, Addresses::new());
        self.assign_metadata_members(host, now);
    }

    /// Notifies a peer that its directory was replaced or removed. It has no other way to find out.
    pub(crate) fn send_replaced(&mut self, network: &mut Network, now: Now, from: NodeId, directory: DirectoryId) {
        let is_removed = self.image.removed_directories().contains_key(&directory);
        // A lost message is sent again when the peer reconnects.
        let _ = network.try_send(now, from, PeerMessage::Replaced, encode_replaced(directory, is_removed));
    }

    pub(crate) fn on_replaced(&mut self, process: &mut Process, bytes: &[u8]) -> Decoded {
        match decode_replaced(bytes)? {
            (directory, true) if directory == process.identity().directory => self.end_removed(process),
            (directory, false) if directory == process.identity().directory => self.end_replaced(process),
            // The message is for a previous directory with this node id.
            _ => {}
        }
        Ok(())
    }

    /// Exits because a peer reports that another cluster member has this node's id. If this node is already admitted,
    /// the report comes from stale metadata and is ignored.
    pub(crate) fn on_id_in_use(&mut self, host: &mut Host<'_>, address: &str) {
        if !host.replicas.contains_key(&GroupId::METADATA) {
            warn!(self.logger, "a member has the id of this node"; "peer_address" => %address.escape_debug());
            host.process.end(Exit::Refused(Refusal::NodeIdTaken(self.node).to_string()));
        }
    }

    fn end_removed(&mut self, process: &mut Process) {
        process.end(Exit::Removed(Refusal::NodeRemoved(self.node).to_string()));
    }

    fn end_replaced(&mut self, process: &mut Process) {
        process.end(Exit::Refused(format!(
            "data directory {} of node {} was replaced by another one, which has its place in the cluster for good; \
             start the node with that one. If it is lost, start with an empty directory, and keep this one for \
             `kauri recover` until all replicas are in sync",
            process.identity().directory,
            self.node
        )));
    }
}
