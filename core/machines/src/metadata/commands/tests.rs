//! The encodings: golden bytes of every command, and hostile bytes.

use kauri_base::{
    config::Endpoint,
    ids::{BootNumber, ClusterId, DirectoryId, MachineKind, NodeId, ReplicaId, Term, Uuid},
};
use proptest::prelude::*;

use kauri_base::{
    ids::{AssignmentNumber, GroupId},
    time::Wall,
};

use super::*;
use crate::metadata::{MoveCause, NodeIntent};
use crate::metadata::{
    config_change::{ConfigChange, ConfigOperation},
    creation::GroupMember,
    node::Registration,
};

fn check(command: MetadataCommand, kind: u8, golden: &[&[u8]]) {
    let golden = golden.concat();
    assert_eq!(command.kind(), kind);
    assert_eq!(&command.encode()[..], &golden[..]);
    assert_eq!(MetadataCommand::decode(kind, &golden).as_ref(), Ok(&command));
    for end in 0..golden.len() {
        assert!(MetadataCommand::decode(kind, &golden[..end]).is_err(), "a truncated command is rejected");
    }
    let longer = [&golden[..], &[0]].concat();
    assert_eq!(MetadataCommand::decode(kind, &longer), Err(CodecError::Trailing(1)));
}

/// Logs on disk hold these bytes: after a release, a change needs a new feature level.
#[test]
fn golden_bytes() {
    let member =
        GroupMember { replica: ReplicaId(2), node: NodeId(1), directory: DirectoryId(Uuid([7; 16])), voter: true };
    check(
        MetadataCommand::FormCluster(FormCluster { cluster: ClusterId(Uuid([9; 16])), members: vec![member] }),
        1,
        &[&[9; 16], &[0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 2], &[0, 0, 0, 1], &[7; 16], &[1]],
    );
    let (id, claim) = (kauri_base::ids::TierId(Uuid([4; 16])), crate::metadata::tier::Claim { number: 1, random: 2 });
    check(
        MetadataCommand::ClaimTier(ClaimTier { id, owner: ClusterId(Uuid([9; 16])), claim }),
        23,
        &[&[4; 16], &[9; 16], &[0, 0, 0, 0, 0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 2]],
    );
    check(
        MetadataCommand::ReportTierAccess(ReportTierAccess { node: NodeId(1), tier: Some(id), has_access: true }),
        24,
        &[&[0, 0, 0, 1], &[1], &[4; 16], &[1]],
    );
    let registered = b"\0\0\0\x01\0\x06CLIENT\0\x05kauri\x23\x84\0\x02r1\0\x02h1\0\x03p:1";
    let registration = Registration::new(
        BootNumber(3),
        Endpoint { host: "kauri".to_owned(), port: 9092 },
        Some("r1".to_owned()),
        "p:1",
    );
    let registration = Registration { host: Some("h1".to_owned()), ..registration };
    check(
        MetadataCommand::RegisterNode(RegisterNode {
            node: NodeId(1),
            directory: DirectoryId(Uuid([7; 16])),
            registration: registration.clone(),
        }),
        2,
        &[&[0, 0, 0, 1], &[7; 16], &[0, 0, 0, 0, 0, 0, 0, 3], registered, &[0; 12], &[0xff; 4], &[1, 2, 2, 0]],
    );
    check(
        MetadataCommand::ReplaceNode(ReplaceNode(RegisterNode {
            node: NodeId(1),
            directory: DirectoryId(Uuid([8; 16])),
            registration,
        })),
        7,
        &[&[0, 0, 0, 1], &[8; 16], &[0, 0, 0, 0, 0, 0, 0, 3], registered, &[0; 12], &[0xff; 4], &[1, 2, 2, 0]],
    );
    check(
        MetadataCommand::CreateTopic(CreateTopic {
            machine: MachineKind::PARTITION,
            name: "t".to_owned(),
            topic: TopicId(Uuid([5; 16])),
            partitions: vec![vec![NodeId(2), NodeId(1)]],
            chosen: Specified::Nodes,
            configs: vec![("retention.ms".to_owned(), "-1".to_owned())],
            owner: None,
        }),
        3,
        &[
            &[0, 1],
            b"t",
            &[5; 16],
            &[1],
            &[0, 0, 0, 1],
            &[0, 0, 0, 2],
            &[0, 0, 0, 2],
            &[0, 0, 0, 1],
            &[2],
            &[0, 0, 0, 1],
            &[0, 12],
            b"retention.ms",
            &[0, 2],
            b"-1",
            &[0],
        ],
    );
    check(
        MetadataCommand::DeleteTopic(DeleteTopic { topic: TopicId(Uuid([5; 16])), last_term: Term(7) }),
        4,
        &[&[5; 16], &[0, 0, 0, 0, 0, 0, 0, 7]],
    );
    check(
        MetadataCommand::AllocateProducerIds(AllocateProducerIds { node: NodeId(1), count: 1000 }),
        5,
        &[&[0, 0, 0, 1], &[0, 0, 3, 0xe8]],
    );
    check(
        MetadataCommand::SetNodeLiveness(SetNodeLiveness { node: NodeId(1), boot: BootNumber(3), up: false }),
        6,
        &[&[0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 3], &[0]],
    );
    let change = |operation| ConfigChange { name: "a".to_owned(), operation };
    let value = || "bc".to_owned();
    check(
        MetadataCommand::AlterTopicConfigs(AlterTopicConfigs {
            topic: TopicId(Uuid([5; 16])),
            replaces: true,
            changes: vec![
                change(ConfigOperation::Set(value())),
                change(ConfigOperation::Delete),
                change(ConfigOperation::Append(value())),
                change(ConfigOperation::Subtract(value())),
            ],
            user: None,
        }),
        8,
        &[
            &[5; 16],
            &[1],
            &[0, 0, 0, 4],
            &[0, 1, b'a', 0, 0, 2, b'b', b'c'],
            &[0, 1, b'a', 1, 0, 0],
            &[0, 1, b'a', 2, 0, 2, b'b', b'c'],
            &[0, 1, b'a', 3, 0, 2, b'b', b'c'],
            &[0],
        ],
    );
    check(
        MetadataCommand::AddPartitions(AddPartitions {
            topic: TopicId(Uuid([5; 16])),
            to: 3,
            partitions: vec![vec![NodeId(2), NodeId(1)]],
            are_pinned: true,
            user: None,
        }),
        9,
        &[&[5; 16], &[0, 0, 0, 3], &[0, 0, 0, 1], &[0, 0, 0, 2], &[0, 0, 0, 2], &[0, 0, 0, 1], &[1], &[0]],
    );
}

#[test]
fn golden_bytes_of_nodes_and_moves() {
    let successor = SetSuccessor { node: NodeId(4), successor: NodeId(7) };
    check(MetadataCommand::SetSuccessor(successor), 19, &[&[0, 0, 0, 4, 0, 0, 0, 7]]);
    check(MetadataCommand::FinalizeLevel(FinalizeLevel(kauri_base::ids::FeatureLevel(2))), 18, &[&[2]]);
    let (one_node, group): (&[u8], &[u8]) = (&[0, 0, 0, 1, 0, 0, 0, 4], &[0, 0, 0, 0, 0, 0, 0, 7]);
    let intent = SetNodeIntent { nodes: vec![NodeId(4)], intent: NodeIntent::Leaving, lowers_replicas: true };
    check(MetadataCommand::SetNodeIntent(intent), 13, &[one_node, &[3, 1]]);
    check(MetadataCommand::SetVoters(SetVoters(vec![NodeId(4)])), 14, &[one_node]);
    check(MetadataCommand::RemoveNode(RemoveNode(NodeId(4))), 15, &[&[0, 0, 0, 4]]);
    let change = |change, planned_from| Reassignment { group: GroupId(7), change, planned_from };
    let partitions = vec![
        change(Change::To(vec![NodeId(4)], MoveCause::Disk), Some(AssignmentNumber(7))),
        change(Change::Cancel, None),
        change(Change::Unpin, None),
    ];
    check(
        MetadataCommand::Reassign(Reassign { at: Wall(7), partitions }),
        16,
        &[group, &[0, 0, 0, 3], group, &[1], group, &[0], one_node, &[6], group, &[0, 1], group, &[0, 2]],
    );
    let reports = [MoveReport::Reached(AssignmentNumber(7)), MoveReport::Retired(ReplicaId(7))];
    check(
        MetadataCommand::ReportMoves(ReportMoves(reports.map(|report| (GroupId(7), report)).into())),
        17,
        &[&[0, 0, 0, 2], group, &[1], group, group, &[0], group],
    );
}

#[test]
fn golden_bytes_of_mirrors() {
    use crate::metadata::topic::{MirrorSource, MirrorState};
    let command = AlterMirror {
        name: "t".to_owned(),
        source: MirrorSource { cluster: "c".into(), topic: TopicId(Uuid([4; 16])) },
        topic: TopicId(Uuid([5; 16])),
        state: Some(MirrorState::Promoting),
        first_index: 3,
        partitions: vec![vec![NodeId(2)]],
        source_epoch: 7,
        configs: None,
    };
    let partitions = [0, 0, 0, 3, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 2];
    check(
        MetadataCommand::AlterMirror(command),
        21,
        &[&[0, 1, b't', 0, 1, b'c'], &[4; 16], &[5; 16], &[1, 2], &partitions, &[0, 0, 0, 7, 0]],
    );
    check(MetadataCommand::ImportSecurity(AlterSecurity(Vec::new())), 22, &[&[0; 4]]);
}

#[test]
fn every_response_round_trips() {
    let topic = TopicId(Uuid([5; 16]));
    let member =
        GroupMember { replica: ReplicaId(7), node: NodeId(1), directory: DirectoryId(Uuid([7; 16])), voter: true };
    let results = [
        Ok(MetadataOutcome::ClusterFormed),
        Ok(MetadataOutcome::NodeRegistered { replica: ReplicaId(7), members: vec![member, member] }),
        Ok(MetadataOutcome::TopicCreated(topic)),
        Ok(MetadataOutcome::TopicDeleted(topic)),
        Ok(MetadataOutcome::ProducerIds { first: ProducerId(4000), count: 1000 }),
        Ok(MetadataOutcome::LivenessSet),
        Ok(MetadataOutcome::ConfigsAltered),
        Ok(MetadataOutcome::PartitionsAdded(topic)),
        Ok(MetadataOutcome::NodesChanged),
        Ok(MetadataOutcome::Reassigned(vec![(3, Refusal::NoReassignment)])),
        Ok(MetadataOutcome::MovesReported),
        Ok(MetadataOutcome::MirrorAltered(topic)),
        Err(Refusal::UnknownTopic(topic)),
    ];
    for result in results {
        let response = MetadataResponse { version: ImageVersion(17), result };
        assert_eq!(MetadataResponse::decode(&response.encode()).as_ref(), Ok(&response));
    }
}

proptest! {
    #[test]
    fn hostile_bytes_are_errors(kind: u8, bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(command) = MetadataCommand::decode(kind, &bytes) {
            prop_assert_eq!(&command.encode()[..], &bytes[..], "a decoded command encodes to the same bytes");
        }
        let _ = MetadataResponse::decode(&bytes);
    }
}
