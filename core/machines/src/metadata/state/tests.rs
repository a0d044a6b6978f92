//! Scenarios for a metadata group, and two replicas that apply the same log.

use kauri_base::{
    config::Endpoint,
    ids::{ClusterId, DirectoryId, LogIndex, MachineKind, PartitionIndex, ProducerId, ReplicaId, Term, Uuid},
    time::Wall,
};
use kauri_replication::command::{CommandHeader, Response, WaiterToken};
use proptest::prelude::*;

use super::{super::image::MetadataDelta, *};
use crate::metadata::{
    GroupCreation, MoveCause,
    commands::{
        AddPartitions, AllocateProducerIds, Change, CreateTopic, DeleteTopic, FormCluster, MetadataOutcome, MoveReport,
        Reassign, Reassignment, RegisterNode, ReplaceNode, ReportMoves, SetNodeLiveness, Specified,
    },
    creation::GroupMember,
    node::Registration,
};

const CLUSTER: ClusterId = ClusterId(Uuid([0xc1; 16]));

fn directory(node: i32) -> DirectoryId {
    DirectoryId(Uuid([node as u8; 16]))
}

pub(crate) fn topic_id(number: u8) -> TopicId {
    TopicId(Uuid([number; 16]))
}

fn form(nodes: i32) -> MetadataCommand {
    let member = |node: i32| GroupMember {
        replica: ReplicaId(node as u64),
        node: NodeId(node),
        directory: directory(node),
        voter: node <= 3,
    };
    MetadataCommand::FormCluster(FormCluster { cluster: CLUSTER, members: (1..=nodes).map(member).collect() })
}

fn register(node: i32, boot: u64) -> MetadataCommand {
    let advertised = Endpoint { host: format!("node{node}"), port: 9092 };
    let mut registration = Registration::new(BootNumber(boot), advertised, None, "p:1");
    // A level never falls, and the golden images need a cluster of each.
    registration.levels = FeatureLevel::FIRST..=FeatureLevel::FIRST;
    MetadataCommand::RegisterNode(RegisterNode { node: NodeId(node), directory: directory(node), registration })
}

fn replace(node: i32, directory_of: i32) -> MetadataCommand {
    let MetadataCommand::RegisterNode(command) = register(node, 1) else { unreachable!() };
    MetadataCommand::ReplaceNode(ReplaceNode(RegisterNode { directory: directory(directory_of), ..command }))
}

fn down(node: i32, boot: u64) -> MetadataCommand {
    let boot = BootNumber(boot);
    MetadataCommand::SetNodeLiveness(SetNodeLiveness { node: NodeId(node), boot, up: false })
}

pub(crate) fn create(name: &str, id: u8, partitions: &[&[i32]]) -> MetadataCommand {
    MetadataCommand::CreateTopic(CreateTopic {
        machine: MachineKind::PARTITION,
        name: name.to_owned(),
        topic: topic_id(id),
        partitions: partitions.iter().map(|nodes| nodes.iter().map(|node| NodeId(*node)).collect()).collect(),
        chosen: Specified::Factor,
        configs: Vec::new(),
        owner: None,
    })
}

pub(crate) fn add(id: u8, to: u32, partitions: &[&[i32]]) -> MetadataCommand {
    let MetadataCommand::CreateTopic(CreateTopic { partitions, .. }) = create("", 0, partitions) else {
        unreachable!()
    };
    MetadataCommand::AddPartitions(AddPartitions { topic: topic_id(id), to, partitions, are_pinned: false, user: None })
}

pub(crate) fn delete(id: u8) -> MetadataCommand {
    MetadataCommand::DeleteTopic(DeleteTopic { topic: topic_id(id), last_term: Term(5) })
}

#[test]
fn the_transaction_version_is_final_when_every_node_serves_it() {
    let old = |node, boot| {
        let MetadataCommand::RegisterNode(mut command) = register(node, boot) else { unreachable!() };
        command.registration.transaction_version = 1;
        MetadataCommand::RegisterNode(command)
    };
    let mut replica = Replica::new();
    let versions = [form(3), register(1, 1), register(2, 1), old(3, 1), register(3, 2)].map(|command| {
        replica.apply(command).unwrap();
        replica.state.image().transaction_version()
    });
    assert_eq!(versions, [0, 0, 0, 1, 2]);
    assert_eq!(replica.apply(old(3, 3)), Err(Refusal::OldBuild { transaction_version: 2 }));
}

pub(crate) struct Replica {
    state: MetadataState,
    index: u64,
    now: Wall,
}

impl Replica {
    fn new() -> Self {
        Self { state: MetadataState::new(), index: 1, now: Wall(0) }
    }

    pub(crate) fn formed(nodes: i32) -> Self {
        let mut replica = Self::new();
        replica.apply(form(nodes)).unwrap();
        replica
    }

    pub(crate) fn apply(&mut self, command: MetadataCommand) -> Result<MetadataOutcome, Refusal> {
        self.index += 1;
        let entry = Entry {
            index: LogIndex(self.index),
            term: Term(1),
            header: CommandHeader {
                kind: command.kind(),
                origin: ReplicaId(1),
                token: WaiterToken(self.index),
                stamp: self.now,
                ..CommandHeader::default()
            },
            data: command.encode(),
        };
        let mut out = ApplyOutput::default();
        self.state.apply(&entry, &mut out);
        let [Response { token, response, .. }] = &out.responses[..] else { panic!("every command has one response") };
        assert_eq!(*token, WaiterToken(self.index));
        assert_eq!(response.version, self.state.image.version);
        response.result.clone()
    }

    pub(crate) fn image(&self) -> MetadataImage {
        self.state.image().clone()
    }
}

#[test]
fn commands_are_refused_before_the_cluster_is_formed() {
    let mut replica = Replica::new();
    assert_eq!(replica.apply(register(1, 1)), Err(Refusal::NotFormed));
    assert_eq!(replica.apply(create("t", 1, &[&[1]])), Err(Refusal::NotFormed));
    assert_eq!(replica.image().version(), ImageVersion(0));
    assert_eq!(replica.apply(form(3)), Ok(MetadataOutcome::ClusterFormed));
    assert_eq!(replica.apply(form(3)), Ok(MetadataOutcome::ClusterFormed), "forming the same cluster is idempotent");
    let other = FormCluster { cluster: ClusterId(Uuid([1; 16])), members: Vec::new() };
    assert_eq!(replica.apply(MetadataCommand::FormCluster(other)), Err(Refusal::AlreadyFormed(CLUSTER)));
    assert_eq!(replica.image().cluster(), Some(CLUSTER));
}

#[test]
fn inconsistent_members_form_no_cluster() {
    let member = |replica, node, directory_of| GroupMember {
        replica: ReplicaId(replica),
        node: NodeId(node),
        directory: directory(directory_of),
        voter: true,
    };
    for members in [
        vec![],
        vec![member(1, 1, 1), member(1, 2, 2)],
        vec![member(1, 1, 1), member(2, 1, 2)],
        vec![member(1, 1, 1), member(2, 2, 1)],
        vec![member(0, 1, 1)],
        vec![member(1, -1, 1)],
        vec![GroupMember { voter: false, ..member(1, 1, 1) }],
        (1..=6).map(|node| member(node as u64, node, node)).collect(),
    ] {
        let mut replica = Replica::new();
        let command = FormCluster { cluster: CLUSTER, members };
        assert_eq!(replica.apply(MetadataCommand::FormCluster(command)), Err(Refusal::InvalidMembers));
    }
}

#[test]
fn a_replaced_directory_does_not_register() {
    let mut replica = Replica::formed(3);
    let outcome = replica.apply(register(1, 5)).unwrap();
    let members = replica.image().metadata_members();
    assert_eq!(outcome, MetadataOutcome::NodeRegistered { replica: ReplicaId(1), members });
    assert!(replica.image().is_live(NodeId(1)));
    let MetadataCommand::RegisterNode(mut command) = register(1, 1) else { unreachable!() };
    command.directory = directory(9);
    assert_eq!(
        replica.apply(MetadataCommand::RegisterNode(command)),
        Err(Refusal::UnknownDirectory { node: NodeId(1), registered: directory(1), offered: directory(9) })
    );
    assert_eq!(replica.apply(register(4, 1)), Err(Refusal::UnknownNode(NodeId(4))));
    assert_eq!(
        replica.apply(register(1, 4)),
        Err(Refusal::StaleBoot { node: NodeId(1), registered: BootNumber(5), offered: BootNumber(4) }),
        "a delayed registration of an earlier boot is refused"
    );
}

#[test]
fn a_wiped_node_gets_new_replicas_and_its_old_directory_never_comes_back() {
    let mut replica = Replica::formed(3);
    replica.apply(register(2, 5)).unwrap();
    replica.apply(create("a", 1, &[&[1, 2], &[2, 3], &[3, 1]])).unwrap();
    let before = replica.image();
    let in_use = |offered| Refusal::DirectoryInUse { node: NodeId(2), registered: directory(2), offered };
    assert_eq!(replica.apply(replace(2, 12)), Err(in_use(directory(12))), "two processes with one node id");
    replica.apply(down(2, 5)).unwrap();
    let outcome = replica.apply(replace(2, 12)).unwrap();
    let image = replica.image();
    assert_eq!(
        outcome,
        MetadataOutcome::NodeRegistered { replica: ReplicaId(10), members: image.metadata_members() },
        "the new replica id follows the three ids of group 0 and the six of the topic"
    );
    assert!(image.is_live(NodeId(2)), "a new directory restarts its boot numbers");
    assert_eq!(image.node(NodeId(2)).unwrap().directory, directory(12));

    let delta = image.changes_since(&before);
    let ids = |replicas: &[crate::metadata::Replica]| replicas.iter().map(|r| r.id.0).collect::<Vec<_>>();
    let partitions = &delta.changed[0].partitions;
    assert_eq!(partitions.iter().map(|p| ids(&p.replicas)).collect::<Vec<_>>(), [[4, 11], [12, 7], [8, 9]]);
    assert_eq!(partitions.iter().map(|p| ids(p.created_with())).collect::<Vec<_>>(), [[4, 5], [6, 7], [8, 9]]);
    let hosted = |directory| {
        delta.creations(NodeId(2), directory).map(|(creation, id)| (creation.group.0, id.0)).collect::<Vec<_>>()
    };
    assert_eq!(hosted(directory(12)), [(1, 11), (2, 12)]);
    assert!(hosted(directory(2)).is_empty());
    let (creation, own) = delta.creations(NodeId(2), directory(12)).next().unwrap();
    assert_eq!(creation.member(own), None, "a replacement replica is not an initial member");
    let members: Vec<u64> = creation.members.iter().map(|member| member.replica.0).collect();
    assert_eq!(members, [4, 5], "a replica that missed the topic's creation starts as the others did");

    let gone = Refusal::ReplacedDirectory { node: NodeId(2), registered: directory(12), offered: directory(2) };
    assert_eq!(replica.apply(register(2, 6)), Err(gone.clone()));
    assert_eq!(replica.apply(replace(2, 2)), Err(gone.clone()));
    replica.apply(down(2, 1)).unwrap();
    assert_eq!(replica.apply(replace(2, 2)), Err(gone));
    assert_eq!(replica.apply(replace(2, 12)), Ok(outcome), "a repeated replacement is idempotent");
    assert_eq!(ids(&replica.image().topic(topic_id(1)).unwrap().partitions[0].replicas), [4, 11]);

    // A second wipe leaves the group's initial replicas unchanged.
    replica.apply(down(2, 1)).unwrap();
    replica.apply(replace(2, 22)).unwrap();
    let partition = replica.image().topic(topic_id(1)).unwrap().partitions[0].clone();
    assert_eq!((ids(&partition.replicas), ids(&partition.created)), (vec![4, 15], vec![4, 5]));
    let mut image = Vec::new();
    replica.state.encode_image(&mut image);
    assert_eq!(MetadataState::restore_image(&image), Ok(replica.state));
}

#[test]
fn a_node_that_joins_takes_the_place_of_a_member_only_at_its_address() {
    let mut replica = Replica::formed(3);
    replica.apply(register(2, 1)).unwrap();
    replica.apply(down(2, 1)).unwrap();
    let join = |node, address: &str| {
        let MetadataCommand::ReplaceNode(ReplaceNode(mut command)) = replace(node, 10 + node) else { unreachable!() };
        command.registration.peer_address = address.to_owned();
        MetadataCommand::JoinNode(crate::metadata::commands::JoinNode(command))
    };
    assert_eq!(replica.apply(join(2, "elsewhere:1")), Err(Refusal::NodeIdTaken(NodeId(2))));
    replica.apply(join(2, "p:1")).unwrap();
    assert_eq!(replica.image().node(NodeId(2)).unwrap().replaced, [directory(2)]);
    let joined = replica.apply(join(4, "new:1")).unwrap();
    assert_eq!(replica.apply(join(4, "new:1")), Ok(joined));
    assert!(replica.image().is_live(NodeId(4)) && !replica.image().node(NodeId(4)).unwrap().voter);
}

#[test]
fn directory_replacements_are_bounded() {
    let mut replica = Replica::formed(1);
    let nodes = Arc::make_mut(&mut replica.state.image.nodes);
    let node = Arc::make_mut(nodes.get_mut(&NodeId(1)).unwrap());
    node.replaced = vec![directory(50); kauri_base::limits::NODE_REPLACEMENTS_MAX];
    assert_eq!(replica.apply(replace(1, 9)), Err(Refusal::TooManyReplacements(NodeId(1))));
}

#[test]
fn liveness_applies_to_one_boot() {
    let mut replica = Replica::formed(3);
    let set =
        |boot, up| MetadataCommand::SetNodeLiveness(SetNodeLiveness { node: NodeId(2), boot: BootNumber(boot), up });
    replica.apply(set(0, true)).unwrap();
    assert!(!replica.image().is_live(NodeId(2)), "a node that never registered cannot be up");
    replica.apply(register(2, 1)).unwrap();
    replica.apply(set(1, false)).unwrap();
    assert!(!replica.image().is_live(NodeId(2)));
    replica.apply(register(2, 2)).unwrap();
    assert!(replica.apply(set(1, false)).is_err(), "liveness of an earlier boot is refused");
    assert!(replica.image().is_live(NodeId(2)));
    let before = replica.image().version();
    replica.apply(set(2, true)).unwrap();
    assert_eq!(replica.image().version(), before, "nothing changed");
}

#[test]
fn group_and_replica_ids_are_never_reused() {
    let mut replica = Replica::formed(3);
    replica.apply(create("a", 1, &[&[1, 2], &[2, 3]])).unwrap();
    replica.apply(delete(1)).unwrap();
    replica.apply(create("a", 2, &[&[3, 1]])).unwrap();
    let image = replica.image();
    let topic = image.topic_by_name("a").unwrap();
    assert_eq!(topic.id, topic_id(2), "a recreated topic has a new id");
    assert_eq!(topic.partitions[0].group, GroupId(3));
    let ids: Vec<u64> = topic.partitions[0].replicas.iter().map(|replica| replica.id.0).collect();
    assert_eq!(ids, [8, 9], "new replica ids follow the three ids of group 0 and the four of the deleted topic");
    assert_eq!(image.topic_of_group(GroupId(3)).unwrap().1, PartitionIndex(0));
    assert!(image.topic_of_group(GroupId(1)).is_none());
    assert!(image.is_deleted(GroupId(1)) && image.is_deleted(GroupId(2)));
    assert!(!image.is_deleted(GroupId(3)) && !image.is_deleted(GroupId(4)), "an unknown group is not deleted");
    assert!(!image.is_deleted(GroupId::METADATA));
    assert_eq!(image.partition_count(), 1);
}

#[test]
fn invalid_topics_get_specific_refusals() {
    let mut replica = Replica::formed(3);
    replica.apply(create("a.b", 1, &[&[1]])).unwrap();
    assert_eq!(replica.apply(create("a.b", 2, &[&[1]])), Err(Refusal::TopicExists));
    assert_eq!(replica.apply(create("a_b", 2, &[&[1]])), Err(Refusal::TopicNameCollision("a.b".to_owned())));
    assert_eq!(replica.apply(create("..", 2, &[&[1]])), Err(Refusal::InvalidTopicName));
    assert_eq!(replica.apply(create("b", 1, &[&[1]])), Err(Refusal::TopicIdInUse(topic_id(1))));
    assert_eq!(replica.apply(create("b", 0, &[&[1]])), Err(Refusal::TopicIdInUse(topic_id(0))));
    assert_eq!(replica.apply(create("b", 2, &[])), Err(Refusal::InvalidPartitions));
    assert_eq!(replica.apply(create("b", 2, &[&[4]])), Err(Refusal::OutdatedPlan), "the node was removed meanwhile");
    for assignment in [&[&[][..]][..], &[&[1, 1]], &[&[1, 2], &[1]], &[&[1, 2, 3, 4, 5, 6]]] {
        assert_eq!(replica.apply(create("b", 2, assignment)), Err(Refusal::InvalidReplicaAssignment));
    }
    let MetadataCommand::CreateTopic(mut command) = create("b", 2, &[&[1]]) else { unreachable!() };
    command.configs = vec![("retention.ms".to_owned(), "long".to_owned())];
    assert_eq!(
        replica.apply(MetadataCommand::CreateTopic(command)),
        Err(Refusal::InvalidConfigValue("retention.ms".to_owned()))
    );
    assert_eq!(replica.apply(delete(2)), Err(Refusal::UnknownTopic(topic_id(2))));
    replica.apply(delete(1)).unwrap();
    replica.apply(create("a_b", 2, &[&[1]])).expect("the name that collided is gone");
}

#[test]
fn a_restored_backup_does_not_repeat_the_ids_that_were_handed_out_since() {
    let allocate = |replica: &mut Replica, seconds: i64| {
        replica.now = Wall(1_700_000_000_000 + 1_000 * seconds);
        match replica.apply(MetadataCommand::AllocateProducerIds(AllocateProducerIds { node: NodeId(1), count: 1000 }))
        {
            Ok(MetadataOutcome::ProducerIds { first, .. }) => first.0,
            other => panic!("expected producer ids, got {other:?}"),
        }
    };
    let [mut lost, mut restored] = [(); 2].map(|()| Replica::formed(1));
    assert_eq!([allocate(&mut lost, 0), allocate(&mut restored, 0)], [0, 0]);
    let last = (1..=10).map(|seconds| allocate(&mut lost, seconds)).max().unwrap();
    assert!(allocate(&mut restored, 20) >= last + 1000);
    assert!(restored.state.next_replica > lost.state.next_replica);
}

#[test]
fn producer_ids_are_handed_out_once() {
    let mut replica = Replica::formed(1);
    let allocate = |count| MetadataCommand::AllocateProducerIds(AllocateProducerIds { node: NodeId(1), count });
    let block = |first, count| Ok(MetadataOutcome::ProducerIds { first: ProducerId(first), count });
    assert_eq!(replica.apply(allocate(1000)), block(0, 1000));
    assert_eq!(replica.apply(allocate(1)), block(1000, 1));
    assert_eq!(replica.apply(allocate(1000)), block(1001, 1000));
    assert_eq!(replica.apply(allocate(0)), Err(Refusal::InvalidProducerIdBlock));
    assert_eq!(replica.apply(allocate(u32::MAX)), Err(Refusal::InvalidProducerIdBlock));
    replica.state.next_producer_id = i64::MAX - 5;
    assert_eq!(replica.apply(allocate(6)), Err(Refusal::ProducerIdsExhausted));
}

#[test]
fn the_delta_lists_created_and_deleted_groups() {
    let mut replica = Replica::formed(3);
    let empty = replica.image();
    replica.apply(create("a", 1, &[&[1, 2], &[2, 3], &[3, 1]])).unwrap();
    replica.apply(create("b", 2, &[&[3]])).unwrap();
    let both = replica.image();
    let hosted = |delta: &MetadataDelta, node| {
        let creations = delta.creations(NodeId(node), directory(node));
        creations.map(|(creation, _)| creation.group.0).collect::<Vec<_>>()
    };
    let delta = both.changes_since(&empty);
    assert_eq!(hosted(&delta, 1), [1, 3]);
    assert_eq!(hosted(&delta, 3), [2, 3, 4]);
    assert_eq!(delta.creations(NodeId(1), directory(9)).count(), 0, "replicas belong to a directory");
    let (creation, replica_here) = delta.creations(NodeId(1), directory(1)).nth(1).unwrap();
    assert_eq!(creation.replica_on(NodeId(1), directory(1)), Some(replica_here));
    assert_eq!(creation.topic, Some((topic_id(1), PartitionIndex(2))));
    assert_eq!(creation.members.iter().map(|member| member.node.0).collect::<Vec<_>>(), [3, 1]);
    assert_eq!(both.creation(creation.group), Some(creation));

    replica.apply(delete(1)).unwrap();
    let delta = replica.image().changes_since(&both);
    assert_eq!(delta.deletions().map(|group| group.0).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(hosted(&delta, 3), Vec::<u64>::new());
    assert_eq!(replica.image().changes_since(&replica.image()), MetadataDelta::default());
    assert_eq!(both.topic_by_name("a").unwrap().partitions.len(), 3, "an image never changes");
}

#[test]
fn a_topic_gets_more_partitions_and_keeps_those_it_has() {
    let mut replica = Replica::formed(3);
    replica.apply(create("a", 1, &[&[1, 2], &[2, 3]])).unwrap();
    replica.apply(create("b", 2, &[&[1, 2]])).unwrap();
    let before = replica.image();
    assert_eq!(replica.apply(add(1, 2, &[&[3, 1], &[1, 2]])), Ok(MetadataOutcome::PartitionsAdded(topic_id(1))));
    assert_eq!(replica.apply(add(1, 2, &[&[3, 1]])), Err(Refusal::HasPartitions(4)), "the partitions already exist");
    assert_eq!(replica.apply(add(2, 1, &[&[3]])), Err(Refusal::OutdatedPlan), "the replication factor must match");
    assert_eq!(replica.apply(add(7, 1, &[&[3]])), Err(Refusal::UnknownTopic(topic_id(7))));
    let image = replica.image();
    let groups = |image: &MetadataImage| {
        let topic = image.topic_by_name("a").unwrap().clone();
        topic.partitions.iter().map(|partition| partition.group.0).collect::<Vec<_>>()
    };
    assert_eq!((groups(&before), groups(&image)), (vec![1, 2], vec![1, 2, 4, 5]));
    let partitions: Vec<_> = (0..7)
        .map(|group| image.topic_of_group(GroupId(group)).map(|(topic, index)| (topic.name.to_string(), index.0)))
        .collect();
    let named_partition = |name: &str, index| Some((name.to_owned(), index));
    let expected = [
        None,
        named_partition("a", 0),
        named_partition("a", 1),
        named_partition("b", 0),
        named_partition("a", 2),
        named_partition("a", 3),
        None,
    ];
    assert_eq!(partitions, expected);
    let delta = image.changes_since(&before);
    let hosted: Vec<u64> = delta.creations(NodeId(3), directory(3)).map(|(creation, _)| creation.group.0).collect();
    assert_eq!(hosted, [2, 4], "creations include groups that the node already hosts");
    let mut bytes = Vec::new();
    replica.state.encode_image(&mut bytes);
    assert_eq!(MetadataState::restore_image(&bytes).as_ref(), Ok(&replica.state));
    replica.apply(delete(1)).unwrap();
    let deleted: Vec<u64> = (0..7).filter(|group| replica.state.image.is_deleted(GroupId(*group))).collect();
    assert_eq!(deleted, [1, 2, 4, 5]);
}

#[test]
fn a_new_leader_forms_the_cluster_unless_it_is_formed() {
    let member = GroupMember { replica: ReplicaId(1), node: NodeId(1), directory: directory(1), voter: true };
    let creation = GroupCreation {
        group: GroupId::METADATA,
        topic: None,
        machine: MachineKind::METADATA,
        first_term: Term::default(),
        members: vec![member],
        configs: Default::default(),
    };
    let mut replica = Replica::new();
    assert_eq!(replica.state.on_leader(), [MetadataIntent::FormCluster]);
    let command = MetadataCommand::FormCluster(FormCluster { cluster: CLUSTER, members: creation.members });
    replica.apply(command).unwrap();
    assert_eq!(replica.state.on_leader(), []);
}

#[test]
fn one_users_topics_take_at_most_half_of_the_capacity() {
    topics_of_one_user(3, 2);
    topics_of_one_user(14, 9);
}

/// Each topic has 10,000 partitions.
fn topics_of_one_user(nodes: u8, topics: u8) {
    let mut replica = Replica::formed(3);
    let node = Arc::clone(&replica.state.image.nodes[&NodeId(1)]);
    Arc::make_mut(&mut replica.state.image.nodes).extend((4..=nodes).map(|id| (NodeId(id.into()), Arc::clone(&node))));
    let mut create_as = |user, number: u8| {
        let MetadataCommand::CreateTopic(command) = create(&format!("t{number}"), number, &[&[1][..]; 10_000]) else {
            unreachable!()
        };
        let command =
            MetadataCommand::CreateTopic(CreateTopic { owner: Some(kauri_base::ids::UserId(user)), ..command });
        assert_eq!(MetadataCommand::decode(command.kind(), &command.encode()).as_ref(), Ok(&command));
        command.apply(&mut replica.state, ImageVersion(number.into())).map(drop)
    };
    (1..=topics).for_each(|number| assert_eq!(create_as(1, number), Ok(())));
    assert_eq!((create_as(1, 10), create_as(2, 10)), (Err(Refusal::UserLimitReached), Ok(())));

    create("small", 11, &[&[1]]).apply(&mut replica.state, ImageVersion(11)).unwrap();
    let mut grow_as = |user| {
        let (partitions, user) = (vec![vec![NodeId(1)]; 8999], Some(kauri_base::ids::UserId(user)));
        let command = MetadataCommand::AddPartitions(AddPartitions {
            topic: topic_id(11),
            to: 1,
            partitions,
            are_pinned: false,
            user,
        });
        assert_eq!(MetadataCommand::decode(command.kind(), &command.encode()).as_ref(), Ok(&command));
        command.apply(&mut replica.state, ImageVersion(12)).map(drop)
    };
    assert_eq!(
        (grow_as(1), grow_as(3)),
        (Err(Refusal::UserLimitReached), Ok(())),
        "growth is charged to the requester"
    );
}

/// The image is in checkpoints: after a release, a change needs a new feature level.
#[test]
fn golden_images() {
    golden_image(FeatureLevel::FIRST);
    golden_image(FeatureLevel::SECOND);
    golden_image(FeatureLevel::ARTIFICIAL);
}

fn golden_image(level: FeatureLevel) {
    let mut replica = Replica::formed(1);
    replica.apply(create("t", 5, &[&[1]])).unwrap();
    replica.apply(delete(5)).unwrap();
    replica.apply(create("u", 6, &[&[1]])).unwrap();
    let MetadataCommand::ReplaceNode(mut command) = replace(1, 9) else { unreachable!() };
    command.0.registration.levels = FeatureLevel::FIRST..=level;
    replica.apply(MetadataCommand::ReplaceNode(command)).unwrap();
    let mut image = Vec::new();
    replica.state.encode_image(&mut image);
    let deleted_tiered_topics: &[u8] = if level >= FeatureLevel::SECOND { &[0; 4] } else { &[] };
    #[rustfmt::skip]
    let golden = [
        &[level.0][..], &[0, 0, 0, 0, 0, 0, 0, 6], &[1], &[0xc1; 16],
        &[0, 0, 0, 1], &[0, 0, 0, 1], &[1], &[9; 16], &[0, 0, 0, 1], &[1; 16], &[0, 0, 0, 0, 0, 0, 0, 4], &[1],
        &[0], &[1], &[0, 0, 0, 0, 0, 0, 0, 1], &[0, 0, 0, 1], &[0, 6], b"CLIENT", &[0, 5], b"node1", &[0x23, 0x84],
        &[0, 0], &[0, 0], &[0, 3], b"p:1", &[0; 4], &[0; 8], &[0xff; 4], &[1, level.0, 2, 0], &[0, 0],
        &[0, 0, 0, 0, 0, 0, 0, 6], &[0, 0, 0, 0], &[0], &[0],
        &[0, 0, 0, 0], &[0, 0, 0, 0], &[2], &[0, 0, 0, 0], &[0], &[0], &[0, 0, 0, 0],
        &[0, 0, 0, 1], &[6; 16], &[0, 1], b"u", &[1], &[0, 0, 0, 0, 0, 0, 0, 5], &[0, 0, 0, 0], &[0],
        &[0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 2], &[0, 0, 0, 0, 0, 0, 0, 21],
        &[0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 5], &[0, 0, 0, 1], &[9; 16],
        &[0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 3], &[0, 0, 0, 1], &[1; 16],
        &[1], &[0, 0, 0, 0, 0, 0, 0, 6], &[0; 8], &[0, 0, 0], &[0], &[0],
        &[0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 1], deleted_tiered_topics,
        &[0, 0, 0, 0, 0, 0, 0, 3], &[0, 0, 0, 0, 0, 0, 0, 7], &[0, 0, 0, 0, 0, 0, 0, 0], &[0, 0, 0, 0, 0, 0, 0, 21],
        &[0; 8],
    ]
    .concat();
    assert_eq!(image, golden);
    assert_eq!(MetadataState::restore_image(&golden).as_ref(), Ok(&replica.state));
}

fn any_command() -> impl Strategy<Value = MetadataCommand> {
    let assignment = proptest::collection::vec(proptest::collection::vec(1..5, 1..4), 1..4);
    let names = prop::sample::select(vec!["a", "a.b", "a_b", "c", "..", "d"]);
    prop_oneof![
        Just(form(4)),
        (1..6, 1u64..4).prop_map(|(node, boot)| register(node, boot)),
        (1..6, 1..20).prop_map(|(node, directory)| replace(node, directory)),
        (names, 0u8..8, assignment).prop_map(|(name, id, nodes): (_, _, Vec<Vec<i32>>)| {
            create(name, id, &nodes.iter().map(Vec::as_slice).collect::<Vec<_>>())
        }),
        (0u8..8).prop_map(delete),
        (1..6, 1..7).prop_map(|(node, successor)| {
            MetadataCommand::SetSuccessor(crate::metadata::commands::SetSuccessor {
                node: NodeId(node),
                successor: NodeId(successor),
            })
        }),
        (1u64..6, proptest::option::of(proptest::collection::vec((1..6).prop_map(NodeId), 0..4))).prop_map(
            |(group, nodes)| {
                let change = nodes.map_or(Change::Cancel, |nodes| Change::To(nodes, MoveCause::Operator));
                let partitions = vec![Reassignment { group: GroupId(group), change, planned_from: None }];
                MetadataCommand::Reassign(Reassign { at: Wall(0), partitions })
            }
        ),
        (1u64..6, 1u64..40).prop_map(|(group, number)| {
            let reports = [MoveReport::Retired(ReplicaId(number)), MoveReport::Reached(AssignmentNumber(number))];
            MetadataCommand::ReportMoves(ReportMoves(reports.map(|report| (GroupId(group), report)).into()))
        }),
        (0u8..8, 0u32..6, proptest::collection::vec(proptest::collection::vec(1..5, 1..4), 0..3)).prop_map(
            |(id, to, nodes): (_, _, Vec<Vec<i32>>)| add(id, to, &nodes.iter().map(Vec::as_slice).collect::<Vec<_>>())
        ),
        (1..5, 0u32..10).prop_map(|(node, count)| {
            MetadataCommand::AllocateProducerIds(AllocateProducerIds { node: NodeId(node), count })
        }),
        (1..5, 1u64..4, any::<bool>()).prop_map(|(node, boot, up)| {
            MetadataCommand::SetNodeLiveness(SetNodeLiveness { node: NodeId(node), boot: BootNumber(boot), up })
        }),
    ]
}

#[test]
fn ids_allocated_by_a_lost_log_are_not_reused() {
    let allocate = || MetadataCommand::AllocateProducerIds(AllocateProducerIds { node: NodeId(1), count: 1000 });
    let first = |outcome| match outcome {
        Ok(MetadataOutcome::ProducerIds { first, .. }) => first,
        other => panic!("{other:?}"),
    };
    let mut lost = Replica::formed(3);
    let mut left = Replica { state: lost.state.clone(), ..Replica::formed(3) };
    let pending_count: Vec<_> = (0..5).map(|_| first(lost.apply(allocate()))).collect();
    lost.apply(create("a", 1, &[&[1, 2], &[2, 3]])).unwrap();
    left.state.skip_ids();
    assert!(first(left.apply(allocate())) > pending_count[4]);
    left.apply(create("b", 2, &[&[1, 2]])).unwrap();
    let replicas = |state: &MetadataState, topic: &str| {
        let topic = state.image.topic_by_name(topic).unwrap().clone();
        let ids = topic.partitions.iter().flat_map(|partition| partition.replicas.iter().map(|replica| replica.id));
        ids.collect::<BTreeSet<_>>()
    };
    assert!(replicas(&left.state, "b").is_disjoint(&replicas(&lost.state, "a")));
    let mut image = Vec::new();
    left.state.encode_image(&mut image);
    assert_eq!(MetadataState::restore_image(&image).unwrap(), left.state);
}

proptest! {
    #[test]
    fn replicas_agree_and_restore(commands in proptest::collection::vec(any_command(), 0..60), restart: prop::sample::Index) {
        let mut steady = Replica::new();
        let mut restarted = Replica::new();
        let restart = restart.index(commands.len() + 1);
        let mut at_restart = MetadataImage::empty();
        for (i, command) in commands.iter().enumerate() {
            if i == restart {
                let mut image = Vec::new();
                restarted.state.encode_image(&mut image);
                restarted.state = MetadataState::restore_image(&image).unwrap();
                at_restart = restarted.image();
            }
            let before = steady.state.clone();
            let response = steady.apply(command.clone());
            prop_assert_eq!(&response, &restarted.apply(command.clone()));
            prop_assert!(steady.state.is_consistent());
            if response.is_err() {
                prop_assert_eq!(&before, &steady.state, "a refusal changes nothing");
            }
        }
        prop_assert_eq!(&steady.state, &restarted.state);
        prop_assert_eq!(steady.state.state_hash(), restarted.state.state_hash());

        // Every allocated group is either live or marked as deleted, and the delta lists the newly deleted groups.
        let image = steady.image();
        for group in (1..steady.state.next_group).map(GroupId) {
            prop_assert!(image.topic_of_group(group).is_some() != image.is_deleted(group));
        }
        let delta = image.changes_since(&at_restart);
        for group in delta.deletions() {
            prop_assert!(image.is_deleted(group) && !at_restart.is_deleted(group));
        }
    }

    #[test]
    fn damaged_images_are_errors(flip: prop::sample::Index, bit in 0u8..8, cut: prop::sample::Index) {
        let mut replica = Replica::formed(3);
        replica.apply(create("a", 1, &[&[1, 2], &[2, 3]])).unwrap();
        replica.apply(create("b", 2, &[&[1]])).unwrap();
        replica.apply(delete(1)).unwrap();
        let mut image = Vec::new();
        replica.state.encode_image(&mut image);
        prop_assert!(MetadataState::restore_image(&image[..cut.index(image.len())]).is_err());
        let at = flip.index(image.len());
        image[at] ^= 1 << bit;
        // The storage layer's checksums detect bit flips; the decoder only must not panic.
        let _ = MetadataState::restore_image(&image);
    }
}
