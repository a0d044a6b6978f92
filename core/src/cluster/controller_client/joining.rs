//! How a node finds the metadata group before it can call the controller: cluster formation, and the group's members.
//!
//! Executes the steps of [`Formation`]. Invariants: the formation is durable before another node learns of it, and the
//! known members never go back to an older metadata version. Creates no replica.

use std::cmp::Ordering;

use bytes::Bytes;
use slog::{Logger, warn};

use super::{
    Admission,
    addresses::{AddressBook, Addresses},
};
use crate::{
    codec::{Codec, CodecError},
    config::NodeConfig,
    ids::{DirectoryId, ImageVersion, NodeId},
    log::identity::IdentityKeeper,
    metadata::{
        GroupCreation, GroupMember,
        formation::{Formation, Step},
    },
    network::{Network, PeerMessage},
    replication::peer::{Hello, Peers},
    time::{Monotonic, Now},
};

const VERSION: u8 = 1;

fn encode_members(version: ImageVersion, members: &[GroupMember], addresses: &Addresses) -> Bytes {
    let address = |node| addresses.get(&node).cloned().unwrap_or_default();
    let members: Vec<_> = members.iter().map(|member| (*member, address(member.node))).collect();
    (version, members).to_versioned(VERSION).into()
}

fn decode_members(bytes: &[u8]) -> Result<(ImageVersion, Vec<GroupMember>, Addresses), CodecError> {
    let (version, members): (_, Vec<(GroupMember, String)>) =
        Codec::from_versioned(bytes, "the members of the metadata group", VERSION)?;
    let known = members.iter().filter(|(_, address)| !address.is_empty());
    let addresses = known.map(|(member, address)| (member.node, address.clone())).collect();
    Ok((version, members.into_iter().map(|(member, _)| member).collect(), addresses))
}

pub(in crate::cluster) fn encode_replaced(directory: DirectoryId, is_removed: bool) -> Bytes {
    (directory, is_removed).to_versioned(VERSION).into()
}

pub(in crate::cluster) fn decode_replaced(bytes: &[u8]) -> Result<(DirectoryId, bool), CodecError> {
    Codec::from_versioned(bytes, "a message about a directory", VERSION)
}

/// The state of cluster formation, and the known members of the metadata group.
pub(crate) struct Joining {
    logger: Logger,
    formation: Formation,
    /// The formation is being written to the identity file.
    is_saving: bool,
    members: Vec<GroupMember>,
    members_version: ImageVersion,
    pub(in crate::cluster) addresses: AddressBook,
}

impl Joining {
    pub(in crate::cluster) fn new(logger: Logger, formation: Formation, addresses: AddressBook) -> Self {
        Self { logger, formation, is_saving: false, members: Vec::new(), members_version: ImageVersion(0), addresses }
    }

    pub(in crate::cluster) fn on_hello(&mut self, from: NodeId, hello: &Hello) {
        self.formation.hello(from, hello.configuration, hello.empty);
        self.addresses.confirm(from, &hello.address, Some(hello.advertised));
    }

    pub(in crate::cluster) fn on_peer_up(&mut self, node: NodeId) {
        self.formation.peer_up(node);
    }

    /// Returns true once, on the node that formed the cluster, when all nodes have joined it.
    pub(in crate::cluster) fn on_formation(&mut self, from: NodeId, bytes: &[u8]) -> bool {
        self.formation.message(from, bytes).unwrap_or_else(|error| {
            warn!(self.logger, "malformed cluster formation message"; "from" => from.0, "reason" => %error);
            false
        })
    }

    /// Returns true once, when the formation has become durable.
    pub(in crate::cluster) fn take_formed(&mut self, keeper: &IdentityKeeper) -> bool {
        let is_formed = self.is_saving && keeper.is_durable();
        if is_formed {
            self.is_saving = false;
            self.formation.durable();
        }
        is_formed
    }

    /// Continues the formation.
    pub(crate) fn poll(&mut self, now: Now, config: &NodeConfig, keeper: &mut IdentityKeeper, network: &mut Network) {
        for step in self.formation.poll(now) {
            match step {
                Step::MakeDurable(record) => {
                    keeper.set_cluster(record.cluster, record.encode());
                    // The cluster begins with this directory, so its metadata has no addresses from elsewhere.
                    if keeper.identity().is_some_and(|own| record.names(own.node, own.directory)) {
                        self.addresses.settle(keeper);
                    }
                    self.is_saving = true;
                }
                Step::Send { to, bytes } => {
                    // Lost messages are requested again.
                    let _ = network.try_send(now, to, PeerMessage::Formation, bytes);
                }
                Step::Warn(warning) => warn!(self.logger, "{}", warning),
                Step::StillWaiting => self.log_missing_nodes(config, network),
            }
        }
    }

    /// Warns about unreachable nodes: formation needs all of them, not just a majority as operators may expect.
    fn log_missing_nodes(&self, config: &NodeConfig, peers: &Peers) {
        let others = config.peers.iter().map(|peer| peer.node).filter(|node| *node != config.node);
        let missing: Vec<String> = others.filter(|node| !peers.is_up(*node)).map(|node| node.to_string()).collect();
        if !config.join.is_empty() {
            warn!(self.logger, "this node is in no cluster yet: check that the addresses to join are peer addresses, that \
                the other nodes can reach this one, and that all have the same cluster key"; "join" => config.join.join(","));
        } else if !missing.is_empty() {
            warn!(self.logger, "this node is in no cluster yet: one forms when all configured nodes can be reached";
                "missing" => missing.join(","));
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        self.formation.next_deadline()
    }

    /// The creation record of the metadata group, once the cluster has formed.
    pub(crate) fn creation(&self) -> Option<GroupCreation> {
        self.formation.record().map(|record| record.creation())
    }

    pub(crate) fn admission(&self, config: &NodeConfig) -> Admission {
        match (self.formation.is_late_joiner(), config.join.is_empty()) {
            (false, _) => Admission::Formation,
            (true, true) => Admission::Replacement,
            (true, false) => Admission::Join,
        }
    }

    /// The known addresses of the members. Other members report theirs when they dial this node.
    pub(in crate::cluster) fn member_addresses(&self) -> Addresses {
        self.members.iter().filter_map(|member| Some((member.node, self.addresses.get(member.node)?.clone()))).collect()
    }

    /// The newest known members of the metadata group.
    pub(crate) fn members(&self) -> &[GroupMember] {
        &self.members
    }

    /// Whether `members` is newer or older than the known member list. If a member's replica id differs, the higher id
    /// wins regardless of `version`: a diverged node may have announced a version that the cluster has not reached.
    fn compare(&self, version: ImageVersion, members: &[GroupMember]) -> Ordering {
        let replaced = members.iter().filter_map(|member| {
            let known =
                self.members.iter().find(|known| (known.node, known.directory) == (member.node, member.directory))?;
            (known.replica != member.replica).then_some((member.replica, known.replica))
        });
        let newest = replaced.max_by_key(|(offered, known)| *offered.max(known));
        newest.map_or(version.cmp(&self.members_version), |(offered, known)| offered.cmp(&known))
    }

    /// Replaces the known members. Returns false, and changes nothing, if newer ones are known.
    pub(in crate::cluster) fn set_members(
        &mut self,
        version: ImageVersion,
        members: Vec<GroupMember>,
        addresses: Addresses,
    ) -> bool {
        let is_current = self.compare(version, &members).is_ge();
        if is_current {
            (self.members_version, self.members) = (version, members);
            self.addresses.update(addresses);
        }
        is_current
    }

    /// The [`PeerMessage::Members`] message for other nodes.
    pub(in crate::cluster) fn members_message(&self) -> Option<Bytes> {
        (!self.members.is_empty())
            .then(|| encode_members(self.members_version, &self.members, &self.addresses.for_peers()))
    }

    /// Returns whether the message had newer members.
    pub(in crate::cluster) fn on_members(&mut self, from: NodeId, bytes: &[u8]) -> bool {
        match decode_members(bytes) {
            Ok((version, members, addresses)) => {
                for (node, address) in &addresses {
                    self.addresses.confirm(*node, address, None);
                }
                self.compare(version, &members).is_gt() && self.set_members(version, members, addresses)
            }
            Err(error) => {
                warn!(self.logger, "malformed metadata membership message"; "from" => from.0, "reason" => %error);
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ReplicaId, Uuid};

    /// Nodes of other builds read these bytes: a change of the format needs a new version.
    #[test]
    fn golden_bytes() {
        let directory = DirectoryId(Uuid([7; 16]));
        let member = GroupMember { replica: ReplicaId(9), node: NodeId(3), directory, voter: true };
        let golden = [
            &[1][..],
            &[0, 0, 0, 0, 0, 0, 0, 5],
            &[0, 0, 0, 1],
            &[0, 0, 0, 0, 0, 0, 0, 9],
            &[0, 0, 0, 3],
            &[7; 16],
            &[1],
            &[0, 3],
            b"c:1",
        ]
        .concat();
        let addresses = Addresses::from([(NodeId(3), "c:1".to_owned())]);
        assert_eq!(encode_members(ImageVersion(5), &[member], &addresses), golden);
        assert_eq!(decode_members(&golden), Ok((ImageVersion(5), vec![member], addresses)));
        let replaced = [&[1][..], &[7; 16], &[1]].concat();
        assert_eq!(encode_replaced(directory, true), replaced);
        assert_eq!(decode_replaced(&replaced), Ok((directory, true)));
        for end in 0..golden.len() {
            assert!(decode_members(&golden[..end]).is_err());
            assert!(decode_replaced(&golden[..end.min(replaced.len() - 1)]).is_err());
        }
    }
}
