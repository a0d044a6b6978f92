//! What nodes say and do about each other's data directories.
//!
//! A node with a new directory for a registered node id asks the metadata group to be taken in, and starts its replica of
//! that group empty, under the id that the answer names. Nodes tell each other where the replicas of the metadata group
//! are by the newest metadata they know, because a node that is behind could not tell a new one from a stranger otherwise.
//! A node that hears from a directory which was replaced tells it so.
//!
//! Invariant: a directory that was replaced does not run: it ends when its own metadata, or a node that saw newer ones,
//! say so.

use slog::{info, warn};

use super::{
    Broker,
    controller_client::joining::{MEMBERS, REPLACED, decode_replaced, encode_replaced},
    replica_assignment::ReplicaAssignment,
};
use crate::{
    ids::{DirectoryId, GroupId, ImageVersion, NodeId, ReplicaId},
    io::Exit,
    metadata::GroupMember,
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
        let others = self.image.nodes().filter(|node| node.id != own);
        self.peers.set_directories(
            now,
            others.map(|node| (node.id, node.directory, node.replaced.iter().copied().collect())),
        );
        let has_moved = self.image.nodes().any(|node| !node.replaced.is_empty());
        if let Some(replica) = self.replicas.get_mut(&GroupId::METADATA) {
            replica.has_moved = has_moved;
        }
        if self.image.cluster().is_some() {
            self.learn_metadata_members(self.image.version(), self.image.metadata_members());
        }
        if has_moved {
            let others: Vec<NodeId> = self.other_nodes().collect();
            for node in others {
                self.tell_metadata_members(now, node);
            }
        }
    }

    /// Where the replicas of the metadata group are by metadata of this version.
    fn learn_metadata_members(&mut self, version: ImageVersion, members: Vec<GroupMember>) {
        if self.joining.set_members(version, members) {
            self.place_metadata_members();
        }
    }

    fn place_metadata_members(&mut self) {
        if let Some(replica) = self.replicas.get_mut(&GroupId::METADATA) {
            replica.place(ReplicaAssignment::of_members(self.joining.members()), replica.has_moved);
        }
    }

    pub(super) fn tell_metadata_members(&mut self, now: Now, node: NodeId) {
        if let Some(bytes) = self.joining.members_message() {
            self.outbox.send(now, &mut self.peers, node, MEMBERS, bytes);
        }
    }

    pub(super) fn heard_metadata_members(&mut self, from: NodeId, bytes: &[u8]) {
        if self.joining.on_members(from, bytes) {
            self.place_metadata_members();
        }
    }

    /// The metadata group has this node with its directory, as of metadata of this version.
    pub(super) fn on_registered(&mut self, now: Now, version: ImageVersion, own: ReplicaId, members: Vec<GroupMember>) {
        let directory = self.identity.directory;
        // Whoever had this node id before may have asked as well, and its replica is not ours.
        let is_own = |member: &GroupMember| (member.replica, member.directory) == (own, directory);
        if self.replicas.contains_key(&GroupId::METADATA)
            || self.destroyed.contains(&(GroupId::METADATA, own))
            || !members.iter().any(is_own)
        {
            return;
        }
        let Some(creation) = self.joining.creation() else { return };
        sometimes!(DirectoryReplaced);
        info!(self.logger, "this directory replaces a lost one: copying its replicas from other nodes";
            "metadata_replica" => own.0);
        self.create_group(now, creation, own);
        self.keeper.forget_before();
        self.learn_metadata_members(version, members);
        if let Some(replica) = self.replicas.get_mut(&GroupId::METADATA) {
            replica.place(ReplicaAssignment::of_members(self.joining.members()), true);
        }
    }

    /// A node speaks from a directory that was replaced: it cannot hear that from anybody else.
    pub(super) fn heard_replaced_directory(&mut self, now: Now, from: NodeId, directory: DirectoryId) {
        // Told again at its next attempt.
        let _ = self.peers.send_control(now, from, REPLACED, encode_replaced(directory));
    }

    pub(super) fn told_replaced(&mut self, from: NodeId, bytes: &[u8]) {
        match decode_replaced(bytes) {
            Ok(directory) if directory == self.identity.directory => self.end_replaced(),
            // Said to whoever had this node id before.
            Ok(_) => {}
            Err(error) => {
                warn!(self.logger, "malformed directory message"; "from" => from.0, "reason" => %error);
            }
        }
    }

    fn end_replaced(&mut self) {
        self.exit.get_or_insert(Exit::Refused(format!(
            "data directory {} of node {} was replaced by another one, which has its place in the cluster for good; \
             remove this directory, or start the node with the one that replaced it",
            self.identity.directory, self.config.node
        )));
    }
}
