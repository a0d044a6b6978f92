//! The creation record of a Raft group, from which each of its replicas starts.
//!
//! It is durable in the WAL before the replica does anything, and it is the only source of an initial membership: the
//! replicas it names start with exactly that membership, and all others start empty. It names directory ids, so that a
//! node whose disk was replaced does not take the place of the replica it lost.

use kauri_base::{
    codec::{Codec, CodecError},
    ids::{DirectoryId, GroupId, MachineKind, NodeId, PartitionIndex, ReplicaId, Term, TopicId},
};

use super::topic_config::TopicConfigs;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct GroupCreation {
        pub machine: MachineKind,
        pub group: GroupId,
        /// `None` for the metadata group.
        pub topic: Option<(TopicId, PartitionIndex)>,
        /// The initial term. It exceeds the leader epochs of deleted topics, because clients that knew a topic of the
        /// same name ignore lower epochs.
        pub first_term: Term,
        /// Ordered by preference: the first voter is the preferred leader.
        pub members: Vec<GroupMember>,
        /// The topic's configuration at creation. Used only for local settings, such as the segment size, until the
        /// node has an image. Settings that affect apply arrive as a command.
        pub configs: TopicConfigs,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct GroupMember {
        pub replica: ReplicaId,
        pub node: NodeId,
        pub directory: DirectoryId,
        /// False for a learner.
        pub voter: bool,
    }
}

const VERSION: u8 = 1;

impl GroupCreation {
    /// Whether its replicas store record batches.
    pub fn has_log(&self) -> bool {
        self.machine == MachineKind::PARTITION
    }

    /// This node's replica, if the record names it with this data directory.
    pub fn replica_on(&self, node: NodeId, directory: DirectoryId) -> Option<ReplicaId> {
        self.members.iter().find(|member| member.node == node && member.directory == directory).map(|m| m.replica)
    }

    pub fn member(&self, replica: ReplicaId) -> Option<&GroupMember> {
        self.members.iter().find(|member| member.replica == replica)
    }

    /// The lowest initial replica id. If a metadata rollback reuses a group id, the newer group's origin is higher.
    pub fn origin(&self) -> ReplicaId {
        self.members.iter().map(|member| member.replica).min().unwrap_or_default()
    }

    pub fn encode(&self) -> Vec<u8> {
        self.to_versioned(VERSION)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Self::from_versioned(bytes, "a creation record", VERSION)
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::ids::Uuid;

    use super::*;

    fn creation() -> GroupCreation {
        let member = |number: u8, voter| GroupMember {
            replica: ReplicaId(u64::from(number) + 10),
            node: NodeId(i32::from(number)),
            directory: DirectoryId(Uuid([number; 16])),
            voter,
        };
        GroupCreation {
            group: GroupId(7),
            topic: Some((TopicId(Uuid([9; 16])), PartitionIndex(3))),
            machine: MachineKind::PARTITION,
            first_term: Term(17),
            members: vec![member(2, false), member(1, true)],
            configs: TopicConfigs::new([("segment.bytes", "1048576")]).unwrap(),
        }
    }

    /// These bytes are in the WAL of every node: a change of the format needs a new version.
    #[test]
    fn golden_bytes() {
        #[rustfmt::skip]
        let golden = [
            &[1, 1][..], &[0, 0, 0, 0, 0, 0, 0, 7], &[1], &[9; 16], &[0, 0, 0, 3],
            &[0, 0, 0, 0, 0, 0, 0, 17], &[0, 0, 0, 2],
            &[0, 0, 0, 0, 0, 0, 0, 12], &[0, 0, 0, 2], &[2; 16], &[0],
            &[0, 0, 0, 0, 0, 0, 0, 11], &[0, 0, 0, 1], &[1; 16], &[1],
            &[0, 0, 0, 1], &[0, 13], b"segment.bytes", &[0, 7], b"1048576",
        ]
        .concat();
        assert_eq!(creation().encode(), golden);
        assert_eq!(GroupCreation::decode(&golden), Ok(creation()));
        let coordinator = [&[1, 2], &golden[2..]].concat();
        assert_eq!(GroupCreation::decode(&coordinator), Ok(GroupCreation { machine: MachineKind(2), ..creation() }));
        assert_eq!(GroupCreation { machine: MachineKind(2), ..creation() }.encode(), coordinator);
    }

    #[test]
    fn a_replica_is_named_with_its_directory() {
        let creation = creation();
        let directory = DirectoryId(Uuid([1; 16]));
        assert_eq!(creation.replica_on(NodeId(1), directory), Some(ReplicaId(11)));
        assert_eq!(creation.replica_on(NodeId(1), DirectoryId(Uuid([8; 16]))), None, "the directory was replaced");
        assert_eq!(creation.replica_on(NodeId(2), directory), None);
    }

    #[test]
    fn a_truncated_record_is_rejected() {
        let bytes = creation().encode();
        for end in 0..bytes.len() {
            assert!(GroupCreation::decode(&bytes[..end]).is_err());
        }
    }
}
