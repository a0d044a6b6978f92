//! Follows the nodes of the cluster: which there are, their addresses and their data directories.
//!
//! A node that joins, or has a new directory, asks the metadata group to be taken in. It starts its replica of that group
//! empty, under the id that the response names. Nodes tell each other the members of the metadata group by the newest metadata
//! they know, because a node that is behind could not find a new leader otherwise. A node that hears from a directory which
//! was replaced or removed tells it so.
//!
//! Invariant: such a directory does not run: it ends when its own metadata, or a node that saw newer metadata, says so.

use slog::{info, warn};

use super::{
    Broker,
    controller_client::{
        addresses::Addresses,
        joining::{MEMBERS, REPLACED, decode_replaced, encode_replaced},
    },
    replica_assignment::ReplicaAssignment,
};
use crate::{
    ids::{AssignmentNumber, DirectoryId, GroupId, ImageVersion, NodeId, ReplicaId},
    io::Exit,
    metadata::{GroupMember, Refusal},
    time::Now,
};

impl Broker {
    /// The nodes of the cluster, or what is known of them, changed.
    pub(super) fn follow_nodes(&mut self, now: Now) {
        let own = self.config.node;
        if self.image.node(own).is_some_and(|node| node.replaced.contains(&self.identity.directory)) {
            self.end_replaced();
            return;
        }
        if self.image.removed_directories().contains_key(&self.identity.directory) {
            self.end_removed();
            return;
        }
        if self.image.cluster().is_none() {
            return;
        }
        let addresses =
            self.joining.addresses.follow(&self.image, self.controller_client.is_registered(), &mut self.keeper);
        let before = (self.joining.members().to_vec(), self.joining.member_addresses());
        self.joining.set_members(self.image.version(), self.image.metadata_members(), addresses);
        self.place_metadata_members(now);
        self.peers.set_removed(self.image.removed_directories().keys().copied());
        self.peers.set_directories(
            now,
            self.image.nodes().map(|node| (node.id, node.directory, node.replaced.iter().copied().collect())),
        );
        if self.joining.addresses.take_news()
            || before.0 != self.joining.members()
            || before.1 != self.joining.member_addresses()
        {
            let others: Vec<NodeId> = self.other_nodes().collect();
            for node in others {
                self.tell_metadata_members(now, node);
            }
        }
    }

    /// Uses the addresses that peers have confirmed meanwhile. Called periodically.
    pub(super) fn follow_confirmed_addresses(&mut self, now: Now) {
        if self.joining.addresses.trusts_metadata() {
            return;
        }
        self.follow_nodes(now);
        if let Some(nodes) = self.joining.addresses.due_warning(now.monotonic, &self.image) {
            warn!(self.logger, "this data directory is new at this address, and does not use the stored addresses of some nodes: \
                if it has moved, name a running node in `join` here, or this node in `join` there; \
                if it is a copy, see `kauri cluster new-id --help`"; "nodes" => nodes);
        }
    }

    fn place_metadata_members(&mut self, now: Now) {
        self.peers.set_peers(now, &self.joining.member_addresses());
        if let Some(replica) = self.replicas.get_mut(&GroupId::METADATA) {
            let has_moved = self.image.metadata_assignment() != AssignmentNumber(0);
            replica.place(ReplicaAssignment::of_members(self.joining.members()), has_moved);
        }
    }

    pub(super) fn tell_metadata_members(&mut self, now: Now, node: NodeId) {
        if let Some(bytes) = self.joining.members_message() {
            self.outbox.send(now, &mut self.peers, node, MEMBERS, bytes);
        }
    }

    pub(super) fn heard_metadata_members(&mut self, now: Now, from: NodeId, bytes: &[u8]) {
        if self.joining.on_members(from, bytes) {
            self.place_metadata_members(now);
        }
        self.follow_confirmed_addresses(now);
    }

    /// The metadata group has this node with its directory, as of metadata of this version.
    pub(super) fn on_registered(&mut self, now: Now, version: ImageVersion, own: ReplicaId, members: Vec<GroupMember>) {
        let directory = self.identity.directory;
        // Whoever had this node id before may have asked as well, and its replica is not ours.
        let is_own = |member: &GroupMember| (member.replica, member.directory) == (own, directory);
        if self.replicas.contains_key(&GroupId::METADATA)
            || self.divergences.must_restart()
            || !members.iter().any(is_own)
        {
            return;
        }
        let Some(creation) = self.joining.creation() else { return };
        sometimes!(DirectoryReplaced);
        info!(self.logger, "the cluster has admitted this data directory: copying the metadata from other nodes";
            "metadata_replica" => own.0);
        self.create_group(now, creation, own);
        self.keeper.forget_before();
        self.joining.set_members(version, members, Addresses::new());
        self.place_metadata_members(now);
    }

    /// A node speaks from a directory that was replaced: it cannot hear that from anybody else.
    pub(super) fn heard_replaced_directory(&mut self, now: Now, from: NodeId, directory: DirectoryId) {
        let is_removed = self.image.removed_directories().contains_key(&directory);
        // Told again at its next attempt.
        let _ = self.peers.send_control(now, from, REPLACED, encode_replaced(directory, is_removed));
    }

    pub(super) fn told_replaced(&mut self, from: NodeId, bytes: &[u8]) {
        match decode_replaced(bytes) {
            Ok((directory, true)) if directory == self.identity.directory => self.end_removed(),
            Ok((directory, false)) if directory == self.identity.directory => self.end_replaced(),
            // Said to whoever had this node id before.
            Ok(_) => {}
            Err(error) => {
                warn!(self.logger, "malformed directory message"; "from" => from.0, "reason" => %error);
            }
        }
    }

    /// Ends this node, unless the cluster has admitted it before. In that case the sender has outdated metadata.
    pub(super) fn told_id_in_use(&mut self, address: &str) {
        if !self.replicas.contains_key(&GroupId::METADATA) {
            warn!(self.logger, "a member has the id of this node"; "peer_address" => %address.escape_debug());
            self.exit.get_or_insert(Exit::Refused(Refusal::NodeIdTaken(self.config.node).to_string()));
        }
    }

    fn end_removed(&mut self) {
        self.exit.get_or_insert(Exit::Refused(Refusal::NodeRemoved(self.config.node).to_string()));
    }

    fn end_replaced(&mut self) {
        self.exit.get_or_insert(Exit::Refused(format!(
            "data directory {} of node {} was replaced by another one, which has its place in the cluster for good; \
             remove this directory, or start the node with the one that replaced it",
            self.identity.directory, self.config.node
        )));
    }
}
