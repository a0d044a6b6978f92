//! Tracks which nodes have full disks.
//!
//! If a leader appends batches that its full followers cannot store, nothing after them commits, not even deletions
//! that free space. So nodes announce a full disk, leaders refuse batches unless a majority has room, and followers
//! keep a reserve for batches in flight ([`Wal::takes_appends`](crate::log::wal::Wal::takes_appends)). A leader that
//! still gets stuck yields to a replica without those batches, if one is electable; with two voters none is.
//!
//! Invariant: nothing here affects safety. The known status of another node may be stale.

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_protocol::ErrorCode;
use slog::{info, warn};

use super::{Replicas, in_sync::is_quorum, replica::Replica};
use crate::{
    codec::{Codec, CodecError},
    ids::{GroupId, NodeId, ReplicaId},
    network::{Decoded, Network, PeerMessage},
    time::{Monotonic, Now},
};

const VERSION: u8 = 1;

#[derive(Debug, Default)]
pub(super) struct FullDisks {
    /// The other nodes that have announced a full disk.
    others: BTreeSet<NodeId>,
    /// The status that this node last announced.
    own_is_full: bool,
    /// Storage has no room for segments.
    segments_full: bool,
}

impl Replicas {
    /// Announces a change of this node's disk status to all other nodes.
    pub(crate) fn broadcast_disk_status(&mut self, network: &mut Network, now: Now) {
        let is_full = self.has_full_disk();
        if self.full_disks.own_is_full != is_full {
            self.full_disks.own_is_full = is_full;
            network.broadcast(now, PeerMessage::FullDisk, &encode(is_full));
        }
    }

    /// Sends the current disk status to a node that may have missed it.
    pub(crate) fn send_disk_status(&mut self, network: &mut Network, now: Now, node: NodeId) {
        let bytes = encode(self.full_disks.own_is_full);
        network.send(now, node, PeerMessage::FullDisk, bytes);
    }

    pub(crate) fn on_disk_status(&mut self, from: NodeId, bytes: &[u8]) -> Decoded {
        match decode(bytes)? {
            true => {
                if self.full_disks.others.insert(from) {
                    info!(self.logger, "the disk of another node is full"; "node" => from.0);
                }
            }
            false => {
                if self.full_disks.others.remove(&from) {
                    info!(self.logger, "the disk of another node has room again"; "node" => from.0);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn is_full(&self, node: NodeId) -> bool {
        if node == self.node { self.has_full_disk() } else { self.full_disks.others.contains(&node) }
    }

    /// The other nodes whose disks are known to be full.
    pub(crate) fn full_nodes(&self) -> BTreeSet<NodeId> {
        self.full_disks.others.clone()
    }

    /// Whether a majority is up and has disk space. Always true while no disk is full: down nodes may return soon.
    pub(crate) fn majority_has_room(&self, network: &Network, replica: &Replica) -> bool {
        if self.full_disks.others.is_empty() && !self.has_full_disk() {
            return true;
        }
        let has_room =
            |member: ReplicaId| replica.node_of(member).is_some_and(|node| network.is_up(node) && !self.is_full(node));
        let membership = replica.group.membership();
        is_quorum(membership, has_room)
    }

    /// Whether the WAL or the segments have no room for produced batches.
    pub(crate) fn has_full_disk(&self) -> bool {
        self.backpressure.is_wal_full() || self.full_disks.segments_full
    }

    pub(crate) fn set_segments_full(&mut self, now: Monotonic, is_full: bool) {
        if is_full && !self.has_full_disk() {
            warn!(self.logger, "the disk is full: produce requests are refused until there is room for segments");
            self.backpressure.disk_became_full(now);
        }
        self.full_disks.segments_full = is_full;
    }

    /// The reason to refuse batches for lack of disk space, if any.
    pub(crate) fn lacks_room(&self, network: &Network, group: GroupId) -> Option<&'static str> {
        let replica = &self.replicas[&group];
        let is_empty = || replica.partition().is_some_and(|own| own.state.next_offset().0 == 0);
        if self.has_full_disk() || rare!(BatchRefused) || (is_empty() && rare!(FirstBatchRefused)) {
            Some("the disk of this broker is full")
        } else if !self.majority_has_room(network, replica) {
            Some("the disks of most replicas of this partition are full")
        } else {
            None
        }
    }

    /// As [`Self::lacks_room`]. After a refusal, the same producer's later batches in flight are refused too.
    pub(crate) fn refuses_batch(&mut self, network: &Network, group: GroupId, records: &Bytes) -> Option<&'static str> {
        let full = self.lacks_room(network, group);
        let refused = &mut self.replicas.get_mut(&group).expect("a led group is hosted here").refused_batches;
        let full = full.inspect(|_| refused.insert(records));
        let behind = "an earlier batch of this producer was refused, and must be sent again first";
        full.or_else(|| refused.holds_back(records).then_some(behind))
    }

    /// Remembers a batch that was refused with a retriable error for another reason than disk space.
    pub(crate) fn batch_refused(&mut self, group: GroupId, records: &Bytes) {
        self.replicas.get_mut(&group).expect("a led group is hosted here").refused_batches.insert(records);
    }

    pub(crate) fn check_coordinator_room(&self, network: &Network, partition: GroupId) -> Result<(), ErrorCode> {
        let has_room = !self.has_full_disk() && self.majority_has_room(network, &self.replicas[&partition]);
        if has_room { Ok(()) } else { Err(ErrorCode::CoordinatorNotAvailable) }
    }
}

fn encode(is_full: bool) -> Bytes {
    is_full.to_versioned(VERSION).into()
}

fn decode(bytes: &[u8]) -> Result<bool, CodecError> {
    Codec::from_versioned(bytes, "a message about a full disk", VERSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        assert_eq!(encode(true), Bytes::from_static(&[1, 1]));
        assert_eq!((decode(&encode(true)), decode(&encode(false))), (Ok(true), Ok(false)));
        assert!(decode(&[1]).is_err() && decode(&[2, 0]).is_err() && decode(&[1, 0, 0]).is_err());
    }
}
