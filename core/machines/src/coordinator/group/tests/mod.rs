//! Groups as their clients see them, one command at a time.

mod model;
mod timers;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_base::{
    codec::Codec,
    ids::{GroupId, ImageVersion, LeaderEpoch, LogIndex, Offset, PartitionIndex, ReplicaId, Term, UserId},
    time::Wall,
};
use kauri_protocol::messages::consumer_group_heartbeat::{JOIN_EPOCH, LEAVE_EPOCH};
use kauri_replication::command::{CommandHeader, Entry, StateMachine, WaiterToken};
use proptest::prelude::*;

use super::{
    any_group::{Group, GroupType},
    classic::{ClassicGroup, Phase},
    commands::*,
    member::{Profile, Protocol, RebalanceStep},
    names::{GroupName, InstanceId, MemberId},
    offsets::Position,
    reply::{Assigned, GroupReply, GroupResponse, Joined, Refusal},
    state::GroupsState,
};
use crate::coordinator::batch::{Batch, ENTRY_KIND};

/// One group of one coordinator. After each command its invariant and its image are checked.
#[derive(Default)]
struct Coordinator {
    state: GroupsState,
    index: u64,
    /// Responses by token. The token is the index of the request's entry.
    responses: BTreeMap<u64, GroupResponse>,
    /// The user who sends the commands.
    user: Option<UserId>,
}

impl Coordinator {
    fn name() -> GroupName {
        // The shortest name, so that the tests exercise the decoder's minimum sizes.
        GroupName::new("")
    }

    /// Applies a command, and returns the token of its response.
    fn submit(&mut self, action: Action) -> u64 {
        self.index += 1;
        let mut batch = Batch::default();
        batch.push(WaiterToken(self.index), &GroupCommand { group: Self::name(), user: self.user, action });
        let header = CommandHeader {
            kind: ENTRY_KIND,
            origin: ReplicaId(1),
            token: WaiterToken::NONE,
            stamp: Wall(self.index.cast_signed() * 1000),
            ..CommandHeader::default()
        };
        let entry = Entry { index: LogIndex(self.index), term: Term(1), header, data: batch.encode() };
        let mut out = Default::default();
        self.state.apply(&entry, &mut out);
        for response in out.responses {
            let before = self.responses.insert(response.token.0, response.response);
            assert_eq!(before, None, "a request gets only one response");
        }
        for classic in self.state.iter().filter_map(|(_, group)| group.classic()) {
            assert_eq!(classic.check(), Ok(()));
        }
        let mut image = Vec::new();
        self.state.encode_image(&mut image);
        assert_eq!(GroupsState::restore_image(&image).as_ref(), Ok(&self.state));
        // `bytes` excludes the snapshot's 21 fixed bytes (feature level, group count, time, two empty transaction
        // lists) and one flag byte per group without an owner.
        let unowned = self.state.iter().filter(|(_, group)| group.owner.is_none());
        let encoded = image.len() - 21 - unowned.count();
        if self.state.iter().all(|(_, group)| group.classic().is_some()) {
            assert_eq!(self.state.bytes(), encoded);
        } else {
            assert!(self.state.bytes() >= encoded, "a managed group is charged at least its encoded size");
        }
        self.index
    }

    fn execute(&mut self, action: Action) -> GroupResponse {
        let token = self.submit(action);
        self.responses.remove(&token).expect("the command gets an immediate response")
    }

    fn joined(&mut self, token: u64) -> Joined {
        match self.responses.remove(&token) {
            Some(Ok(GroupReply::Joined(joined))) => joined,
            other => panic!("expected Joined, got {other:?}"),
        }
    }

    fn assigned(&mut self, token: u64) -> Bytes {
        match self.responses.remove(&token) {
            Some(Ok(GroupReply::Assigned(Assigned { assignment, .. }))) => assignment,
            other => panic!("expected Assigned, got {other:?}"),
        }
    }

    fn group(&self) -> &ClassicGroup {
        self.any_group().classic().expect("the group is classic")
    }

    fn any_group(&self) -> &Group {
        self.state.get(&Self::name()).expect("the group exists")
    }

    /// A stable group of these members; the first leads.
    fn stable(members: &[&str]) -> Self {
        let mut this = Self::default();
        for member in members {
            this.submit(join(member, true));
        }
        this.complete();
        this.settle(members);
        this
    }

    fn complete(&mut self) {
        let generation = self.group().generation();
        self.execute(Action::CompleteJoin(CompleteJoin { generation })).unwrap();
    }

    /// Sends SyncGroup for all members, the leader last.
    fn settle(&mut self, members: &[&str]) {
        let generation = self.group().generation();
        for member in members.iter().rev() {
            self.submit(Action::Sync(sync(member, generation, members)));
        }
        assert_eq!(self.group().phase(), Phase::Stable);
        self.responses.clear();
    }
}

fn id(name: &str) -> MemberId {
    MemberId::new(name)
}

/// The metadata of a consumer that reads the topic `topic`.
fn subscription(topic: &str) -> Bytes {
    let length = u8::try_from(topic.len()).unwrap();
    [&[0, 0, 0, 0, 0, 1, 0, length], topic.as_bytes()].concat().into()
}

fn join_as(member: &str, is_new: bool, instance: Option<&str>, protocols: &[(&str, &str)]) -> Join {
    let protocol = |(name, topic): &(&str, &str)| Protocol { name: (*name).into(), metadata: subscription(topic) };
    Join {
        member: id(member),
        is_new,
        members_max: 3,
        protocol_type: "consumer".into(),
        profile: Profile {
            viewer: None,
            instance: instance.map(InstanceId::new),
            client: "client".into(),
            host: "/127.0.0.1".into(),
            session_timeout: 45_000,
            rebalance_timeout: 300_000,
            protocols: protocols.iter().map(protocol).collect(),
        },
    }
}

fn join(member: &str, is_new: bool) -> Action {
    Action::Join(join_as(member, is_new, None, &[("range", "orders")]))
}

/// The leader assigns each member its own name.
fn sync(member: &str, generation: i32, members: &[&str]) -> Sync {
    let assign = |member: &&str| (id(member), Bytes::copy_from_slice(member.as_bytes()));
    Sync {
        generation,
        member: id(member),
        instance: None,
        protocol_type: Some("consumer".into()),
        protocol: None,
        assignments: if members[0] == member { members.iter().map(assign).collect() } else { Vec::new() },
    }
}

fn commit(member: Option<&str>, generation: i32, offset: i64) -> Action {
    let position = Position {
        log: GroupId(7),
        offset: Offset(offset),
        leader_epoch: LeaderEpoch(2),
        metadata: "".into(),
        retention_ms: None,
    };
    let topics = vec![("orders".into(), vec![(PartitionIndex(0), position)])];
    Action::CommitOffsets(CommitOffsets { generation, member: member.map(id), instance: None, topics })
}

fn committed(coordinator: &Coordinator) -> Option<i64> {
    let group = coordinator.state.get(&Coordinator::name())?;
    group.offsets().get("orders", PartitionIndex(0)).map(|committed| committed.position.offset.0)
}

fn leave(member: &str) -> Action {
    Action::Leave(Leave { members: vec![Leaving { member: Some(id(member)), instance: None }] })
}

/// A ConsumerGroupHeartbeat that reports nothing.
fn heartbeat(member: &str, epoch: i32) -> Heartbeat {
    Heartbeat {
        group_type: GroupType::Consumer,
        member: id(member),
        epoch,
        instance: None,
        client: "client".into(),
        host: "host".into(),
        rack: None,
        session_timeout: 45_000,
        rebalance_timeout: None,
        members_max: u32::MAX,
        topics: None,
        regex: None,
        viewer: None,
        assignor: None,
        owned: None,
        wants_assignment: false,
        topic_ids: TopicIds::new(),
    }
}

#[test]
fn members_join_and_receive_the_leaders_assignments() {
    let mut group = Coordinator::default();
    let a = group.submit(join("a", true));
    let b = group.submit(join("b", true));
    assert!(group.responses.is_empty(), "the first rebalance waits for more members");
    assert!(group.group().is_first_generation() && group.group().has_all_joined());
    group.complete();
    let (a, b) = (group.joined(a), group.joined(b));
    assert_eq!((a.generation, &*a.protocol, &a.leader), (1, "range", &id("a")));
    assert_eq!(a.members.iter().map(|member| &member.id).collect::<Vec<_>>(), [&id("a"), &id("b")]);
    assert_eq!((b.generation, b.leader, b.members.len()), (1, id("a"), 0));

    let b = group.submit(Action::Sync(sync("b", 1, &["a", "b"])));
    assert!(group.responses.is_empty(), "nothing is assigned yet");
    let a = group.submit(Action::Sync(sync("a", 1, &["a", "b"])));
    assert_eq!((group.assigned(a), group.assigned(b)), (Bytes::from("a"), Bytes::from("b")));
    let again = group.submit(Action::Sync(sync("b", 1, &["a", "b"])));
    assert_eq!(group.assigned(again), "b", "a retried sync gets the same assignment");
}

#[test]
fn a_new_member_triggers_a_rebalance() {
    let mut group = Coordinator::stable(&["a", "b"]);
    assert_eq!(group.group().heartbeat(1, &id("b"), None), Ok(()));
    let c = group.submit(join("c", true));
    assert_eq!(group.group().heartbeat(1, &id("b"), None), Err(Refusal::RebalanceInProgress));
    assert!(!group.group().is_first_generation(), "the initial rebalance delay is over");
    group.submit(join("a", false));
    group.complete();
    assert_eq!(group.joined(c).generation, 2);
    assert_eq!(group.group().heartbeat(1, &id("b"), None), Err(Refusal::UnknownMember), "the late member is removed");
    assert_eq!(group.group().heartbeat(1, &id("a"), None), Err(Refusal::IllegalGeneration));
}

#[test]
fn a_retried_join_gets_the_same_generation() {
    let mut group = Coordinator::default();
    group.submit(join("a", true));
    group.submit(join("b", true));
    group.complete();
    for member in ["a", "b"] {
        let again = group.submit(join(member, false));
        assert_eq!(group.joined(again).generation, 1);
    }
    group.responses.clear();
    group.settle(&["a", "b"]);
    let follower = group.submit(join("b", false));
    assert_eq!(group.joined(follower).generation, 1, "an unchanged rejoin keeps the generation");
    group.execute(Action::ExpireSync(ExpireSync { generation: 1 })).unwrap();
    assert_eq!(group.group().members().len(), 2, "the retry adds no member");
    group.submit(join("a", false));
    assert_eq!(group.group().phase(), Phase::PreparingRebalance, "the leader's rejoin starts a rebalance");
}

#[test]
fn a_changed_subscription_triggers_a_rebalance() {
    let mut group = Coordinator::stable(&["a", "b"]);
    group.submit(Action::Join(join_as("b", false, None, &[("range", "returns")])));
    assert_eq!(group.group().phase(), Phase::PreparingRebalance);
    let foreign = group.execute(Action::Join(join_as("c", true, None, &[("sticky", "orders")])));
    assert_eq!(foreign, Err(Refusal::InconsistentProtocol));
}

#[test]
fn the_most_preferred_common_protocol_is_chosen() {
    let mut group = Coordinator::default();
    for (member, protocols) in [
        ("a", [("range", ""), ("sticky", ""), ("robin", "")]),
        ("b", [("sticky", ""), ("range", ""), ("b's own", "")]),
        ("c", [("c's own", ""), ("sticky", ""), ("range", "")]),
    ] {
        group.submit(Action::Join(join_as(member, true, None, &protocols)));
    }
    group.complete();
    assert_eq!(group.group().protocol(), Some("sticky"));
}

#[test]
fn a_static_member_rejoins_without_a_rebalance() {
    let mut group = Coordinator::default();
    group.submit(Action::Join(join_as("s-1", true, Some("s"), &[("range", "orders")])));
    group.submit(join("t", true));
    group.complete();
    group.settle(&["s-1", "t"]);
    let back = group.submit(Action::Join(join_as("s-2", true, Some("s"), &[("range", "orders")])));
    let joined = group.joined(back);
    assert_eq!((joined.generation, &joined.leader, joined.replaced), (1, &id("s-2"), Some(id("s-1"))));
    let instance = InstanceId::new("s");
    assert_eq!(group.group().heartbeat(1, &id("s-1"), Some(&instance)), Err(Refusal::FencedInstance));
    assert_eq!(group.group().heartbeat(1, &id("s-2"), Some(&instance)), Ok(()));
    assert_eq!(group.group().heartbeat(1, &id("t"), None), Ok(()));
    let sync = group.submit(Action::Sync(Sync { instance: Some(instance), ..sync("s-2", 1, &["x"]) }));
    assert_eq!(group.assigned(sync), "s-1", "the static member keeps its assignment");
}

#[test]
fn an_absent_static_member_stays_in_the_next_generation() {
    let mut group = Coordinator::default();
    group.submit(Action::Join(join_as("s-1", true, Some("s"), &[("range", "orders")])));
    group.submit(join("t", true));
    group.complete();
    group.settle(&["s-1", "t"]);
    let t = group.submit(Action::Join(join_as("t", false, None, &[("range", "returns")])));
    group.complete();
    let t = group.joined(t);
    assert_eq!((t.leader, t.members.len()), (id("t"), 2));
    group.execute(Action::ExpireSync(ExpireSync { generation: 2 })).unwrap();
    assert!(group.group().members().contains_key(&id("s-1")), "an absent static member need not sync");
    assert!(!group.group().members().contains_key(&id("t")), "a member that joined but did not sync expires");
}

#[test]
fn only_members_of_the_present_generation_commit() {
    let mut group = Coordinator::stable(&["a", "b"]);
    assert_eq!(group.execute(commit(Some("a"), 1, 10)), Ok(GroupReply::Done));
    assert_eq!(group.execute(commit(Some("a"), 0, 11)), Err(Refusal::IllegalGeneration));
    assert_eq!(group.execute(commit(Some("x"), 1, 12)), Err(Refusal::UnknownMember));
    assert_eq!(group.execute(commit(None, -1, 13)), Err(Refusal::UnknownMember), "only members may commit offsets");
    assert_eq!(committed(&group), Some(10));

    group.submit(join("a", false));
    assert_eq!(
        group.execute(commit(Some("b"), 1, 14)),
        Ok(GroupReply::Done),
        "commits work before the join phase ends"
    );
    group.submit(join("b", false));
    group.complete();
    assert_eq!(group.execute(commit(Some("b"), 1, 15)), Err(Refusal::IllegalGeneration));
    assert_eq!(group.execute(commit(Some("b"), 2, 16)), Err(Refusal::RebalanceInProgress));
    assert_eq!(committed(&group), Some(14));
}

#[test]
fn clients_without_membership_can_commit_offsets() {
    let mut group = Coordinator::default();
    assert_eq!(group.execute(commit(Some("a"), 3, 1)), Err(Refusal::UnknownMember));
    assert!(group.state.get(&Coordinator::name()).is_none(), "a refused request leaves nothing behind");
    assert_eq!(group.execute(commit(None, -1, 5)), Ok(GroupReply::Done));
    assert_eq!(committed(&group), Some(5));
    assert_eq!(group.execute(Action::DeleteGroup(DeleteGroup)), Ok(GroupReply::Done));
    assert_eq!(committed(&group), None);
    assert_eq!(group.execute(Action::DeleteGroup(DeleteGroup)), Err(Refusal::GroupNotFound));
}

#[test]
fn a_group_is_empty_as_soon_as_its_last_member_leaves() {
    let mut group = Coordinator::stable(&["a", "b"]);
    group.execute(commit(Some("a"), 1, 10)).unwrap();
    assert_eq!(group.execute(Action::DeleteGroup(DeleteGroup)), Err(Refusal::NotEmpty));
    assert_eq!(group.execute(leave("x")), Ok(GroupReply::Each(vec![Err(Refusal::UnknownMember)])));
    assert_eq!(group.execute(leave("a")), Ok(GroupReply::Each(vec![Ok(())])));
    assert_eq!(group.execute(leave("b")), Ok(GroupReply::Each(vec![Ok(())])));
    assert_eq!((group.group().phase(), group.group().generation()), (Phase::Empty, 2));
    assert_eq!(group.execute(commit(None, -1, 3)), Ok(GroupReply::Done), "an empty group's offsets can be reset");
    assert_eq!(committed(&group), Some(3));
}

/// The decoder's minimum size must not reject a tiny group.
#[test]
fn the_smallest_group_is_restored() {
    let mut group = Coordinator::default();
    group.submit(Action::Join(Join { protocol_type: "x".into(), ..join_as("a", true, None, &[("y", "")]) }));
    group.execute(leave("a")).unwrap();
    assert_eq!(group.group().phase(), Phase::Empty);
}

#[test]
fn a_rebalance_that_nobody_joins_ends_the_group() {
    let mut group = Coordinator::stable(&["a", "b"]);
    group.submit(Action::Join(join_as("s", true, Some("s"), &[("range", "orders")])));
    group.execute(leave("s")).unwrap();
    group.complete();
    assert_eq!((group.group().phase(), group.group().generation()), (Phase::Empty, 2));
}

#[test]
fn a_later_command_cancels_a_members_expiry() {
    let mut group = Coordinator::stable(&["a", "b"]);
    let seen = group.group().members()[&id("b")].active;
    group.execute(commit(Some("b"), 1, 10)).unwrap();
    let expire = |active| Action::ExpireMember(ExpireMember { member: id("b"), active });
    group.execute(expire(seen)).unwrap();
    assert_eq!(group.group().phase(), Phase::Stable);
    let seen = group.group().members()[&id("b")].active;
    group.execute(expire(seen)).unwrap();
    assert!(!group.group().members().contains_key(&id("b")));
    assert_eq!(group.group().phase(), Phase::PreparingRebalance, "removing a member starts a rebalance");
}

#[test]
fn a_full_group_refuses_new_members() {
    let mut group = Coordinator::stable(&["a", "b", "c"]);
    assert_eq!(group.execute(join("d", true)), Err(Refusal::GroupFull));
    assert_eq!(group.group().phase(), Phase::Stable);
    let lowered =
        |member| Action::Join(Join { members_max: 2, ..join_as(member, false, None, &[("range", "orders")]) });
    group.submit(lowered("a"));
    group.submit(lowered("b"));
    assert_eq!(group.execute(lowered("c")), Err(Refusal::GroupFull), "a lowered member limit applies");
    assert!(group.group().has_all_joined());
}

#[test]
fn offsets_of_a_subscribed_topic_are_not_deleted() {
    let mut group = Coordinator::stable(&["a"]);
    group.execute(commit(Some("a"), 1, 10)).unwrap();
    let delete =
        |topic: &str| Action::DeleteOffsets(DeleteOffsets { topics: vec![(topic.into(), vec![PartitionIndex(0)])] });
    assert_eq!(group.execute(delete("orders")), Ok(GroupReply::Each(vec![Err(Refusal::Subscribed)])));
    assert_eq!(group.execute(delete("returns")), Ok(GroupReply::Each(vec![Ok(())])));
    group.execute(leave("a")).unwrap();
    assert_eq!(group.execute(delete("orders")), Ok(GroupReply::Each(vec![Ok(())])));
    assert_eq!(committed(&group), None);
}

#[test]
fn a_newer_commit_survives_an_expiry() {
    let mut group = Coordinator::default();
    group.execute(commit(None, -1, 5)).unwrap();
    let seen = group.any_group().offsets().get("orders", PartitionIndex(0)).unwrap().committed;
    group.execute(commit(None, -1, 6)).unwrap();
    let expire = |committed| {
        let seen = vec![ExpiredOffset { topic: "orders".into(), partition: PartitionIndex(0), committed }];
        Action::ExpireOffsets(ExpireOffsets { seen, unless_changed: None })
    };
    group.execute(expire(seen)).unwrap();
    assert_eq!(committed(&group), Some(6));
    let seen = group.any_group().offsets().get("orders", PartitionIndex(0)).unwrap().committed;
    group.execute(expire(seen)).unwrap();
    assert!(group.state.get(&Coordinator::name()).is_none(), "the unused group is removed");
}

#[test]
fn idle_offsets_expire_unless_a_member_joins() {
    let mut group = Coordinator::stable(&["a"]);
    group.execute(commit(Some("a"), 1, 10)).unwrap();
    let idle = |group: &Coordinator| group.state.expiry_commands(|_| false, Some(Wall(i64::MAX)), 0);
    assert!(idle(&group).is_empty(), "a member reads the topic");
    group.execute(leave("a")).unwrap();
    assert!(
        group.state.expiry_commands(|_| false, Some(group.any_group().empty_since), 0).is_empty(),
        "the group has only just become empty"
    );
    let commands = idle(&group);
    assert_eq!(commands.len(), 1);
    // A member joins before the expiry is applied, and will need the offsets.
    group.submit(join("b", true));
    commands.into_iter().for_each(|command| drop(group.execute(command.action)));
    assert_eq!(committed(&group), Some(10));
    group.execute(leave("b")).unwrap();
    idle(&group).into_iter().for_each(|command| drop(group.execute(command.action)));
    assert!(group.state.get(&Coordinator::name()).is_none());
}

#[test]
fn offsets_of_deleted_partitions_and_unused_groups_expire() {
    let mut group = Coordinator::stable(&["a"]);
    group.execute(commit(Some("a"), 1, 10)).unwrap();
    assert!(group.state.expiry_commands(|_| false, None, 0).is_empty());
    let tidy = |group: &mut Coordinator| {
        for GroupCommand { action, .. } in group.state.expiry_commands(|log| log == GroupId(7), None, 0) {
            group.execute(action).unwrap();
        }
    };
    tidy(&mut group);
    assert_eq!((committed(&group), group.group().phase()), (None, Phase::Stable), "the stale offset expires");
    group.execute(leave("a")).unwrap();
    tidy(&mut group);
    assert!(group.state.get(&Coordinator::name()).is_none());
}

#[test]
fn a_member_that_rejoins_before_the_next_target_gets_a_new_epoch() {
    let mut group = Coordinator::default();
    for member in ["a", "b"] {
        group.submit(Action::Heartbeat(heartbeat(member, JOIN_EPOCH)));
    }
    let target =
        SetTarget { base: LogIndex(1), epoch: 3, metadata_version: ImageVersion(0), topics: None, changes: Vec::new() };
    group.execute(Action::SetTarget(target)).unwrap();
    group.execute(commit(Some("a"), 3, 10)).unwrap();
    for epoch in [LEAVE_EPOCH, JOIN_EPOCH] {
        group.submit(Action::Heartbeat(heartbeat("a", epoch)));
    }
    group.execute(Action::RespondToJoins(RespondToJoins)).unwrap();
    assert_eq!(group.execute(commit(Some("a"), 3, 5)), Err(Refusal::StaleEpoch));
    assert_eq!(group.any_group().state_name(), "Assigning");
}

/// Entries on disk hold these bytes: after a release, a change needs a new feature level.
#[test]
fn golden_bytes() {
    let mut batch = Batch::default();
    let expire = ExpireMember { member: id("m"), active: LogIndex(9) };
    batch.push(
        WaiterToken(5),
        &GroupCommand { group: GroupName::new("g"), user: None, action: Action::ExpireMember(expire) },
    );
    #[rustfmt::skip]
    let golden = [
        &[0, 0, 0, 1][..], &[0, 0, 0, 0, 0, 0, 0, 5],
        &[0, 1], b"g", &[6], &[0, 1], b"m", &[0, 0, 0, 0, 0, 0, 0, 9],
    ]
    .concat();
    assert_eq!(batch.encode(), golden);
    for end in 0..golden.len() {
        assert!(Vec::<(WaiterToken, GroupCommand)>::from_bytes(&golden[..end]).is_err());
    }
}

/// Any command from one of four members, two of them static, in the current or previous generation.
fn any_action() -> impl Strategy<Value = (u8, u8, bool, bool, u8)> {
    (0u8..10, 0u8..4, any::<bool>(), any::<bool>(), 0u8..3)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kauri_base::testing::cases(2000)))]
    /// After any commands, the invariants hold, images round-trip, and each request has a response or is pending.
    #[test]
    fn every_request_has_a_response_or_is_pending(steps in proptest::collection::vec(any_action(), 1..60)) {
        let mut group = Coordinator::default();
        let mut submitted = BTreeSet::new();
        for (kind, member, flag, late, other) in steps {
            let known = group.state.get(&Coordinator::name()).and_then(Group::classic);
            let generation = known.map_or(0, ClassicGroup::generation) - i32::from(late && other == 0);
            group.user = (other > 0).then_some(UserId(other.into()));
            let instance = (member < 2).then(|| format!("i{member}"));
            let name = format!("m{member}-{other}");
            let action = match kind {
                0..3 => {
                    let protocols = if flag { [("range", "x"), ("sticky", "x")] } else { [("range", "y"), ("own", "")] };
                    Action::Join(join_as(&name, late, instance.as_deref(), &protocols))
                }
                3 | 4 => Action::CompleteJoin(CompleteJoin { generation }),
                5 | 6 => {
                    let leader = known.and_then(|group| group.leader().cloned()).filter(|_| flag);
                    let name = leader.as_ref().map_or(&*name, MemberId::as_str);
                    Action::Sync(Sync { protocol_type: None, ..sync(name, generation, &[name]) })
                }
                7 => leave(&name),
                8 if flag => Action::ExpireSync(ExpireSync { generation }),
                8 => Action::ExpireMember(ExpireMember { member: id(&name), active: LogIndex(u64::MAX) }),
                _ => commit(Some(&name), generation, 1),
            };
            submitted.insert(group.submit(action));
            let waiting = group.state.iter().filter_map(|(_, group)| group.classic()).flat_map(|group| group.members().values());
            let waiting = waiting.filter_map(|member| match member.step {
                RebalanceStep::Joined(waiter) | RebalanceStep::Syncing(waiter) => Some(waiter.token.0),
                RebalanceStep::Away | RebalanceStep::AwaitingSync | RebalanceStep::Assigned => None,
            });
            let accounted: BTreeSet<u64> = waiting.chain(group.responses.keys().copied()).collect();
            prop_assert_eq!(&accounted, &submitted);
        }
    }
}
