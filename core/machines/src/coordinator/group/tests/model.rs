//! Consumer groups of KIP-848 and share groups, with random steps of their clients, their leader and their topics.
//!
//! The model knows what clients know, and who is a member. It does not compute assignments. It checks each response,
//! each change of the group epoch, and the assignment at rest.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
};

use bytes::Bytes;
use kauri_base::{
    codec::Encode,
    config::NodeConfig,
    ids::{LogIndex, NodeId, PartitionIndex},
    testing::cases,
    time::{Monotonic, Now, Wall},
};
use kauri_protocol::messages::consumer_group_heartbeat::{JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH};
use kauri_replication::command::StateMachine;
use proptest::{collection::vec, prelude::*, sample::select};

use super::{Coordinator, commit, heartbeat, id, join_as, leave, sync};
use crate::{
    coordinator::{
        LeaderContext,
        group::{
            any_group::{Group, GroupType},
            commands::*,
            managed::{
                assignors::Assignor,
                member::{Partition, Partitions},
                targets::Targets,
            },
            names::InstanceId,
            reply::{GroupReply, GroupResponse, Refusal},
            share::{Confirmation, Order, orders::Orders},
            state::GroupsState,
            subscription::{encode_assignment, parse_assignment},
            timers::RETRY_INTERVAL,
        },
    },
    metadata::state::tests::{Replica, add, create, delete, topic_id},
    partition::share::StateReply,
};

/// A topic's name is one letter, which is also each byte of its id.
const TOPICS: &str = "abc";
/// The topics that a client names, and those that its regular expression matches.
const SUBSCRIPTIONS: [(&str, &str); 6] = [("a", ""), ("ab", ""), ("abc", ""), ("bc", ""), ("", "ab"), ("a", "ac")];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Protocol {
    #[default]
    Consumer,
    Eager,
    Cooperative,
    Share,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Poll,
    PollAll,
    Subscribe,
    Commit,
    Leave,
    Restart,
    Expire,
    InvalidRequests,
    /// The leader proposes what is due, and all its proposals are applied.
    Lead,
    Propose,
    ApplyProposal,
    RespondToJoins,
    Failover,
    ExpireGroup,
    ChangeTopic,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Subscription {
    names: String,
    matches: &'static str,
    assignor: Option<Assignor>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Request {
    #[default]
    Join,
    Sync,
    Heartbeat,
}

#[derive(Debug, Default)]
struct Client {
    id: String,
    protocol: Protocol,
    subscription: Subscription,
    next: Request,
    /// The token of the request whose response it waits for.
    awaits: Option<u64>,
    /// The different epochs that it got since its join.
    epochs: Vec<i32>,
    assignment: Partitions,
    /// Each with the epoch in which it got it.
    owned: BTreeMap<Partition, i32>,
    /// What its last heartbeat said; `None` if it must send all fields again.
    reported: Option<(Subscription, Partitions)>,
    has_revoked: bool,
}

/// What the coordinator must know of a client, or of its predecessor in the same slot.
#[derive(Debug)]
struct Member {
    id: String,
    is_classic: bool,
    is_away: bool,
    subscription: Subscription,
}

/// The last commit before a revocation. It arrives when the partition has its next owner, and again at the one after.
struct LateCommit {
    slot: usize,
    member: String,
    epoch: i32,
    partition: Partition,
    has_moved: bool,
}

/// A command of the leader, or an order to a partition, that is on its way.
#[derive(Debug)]
enum Proposal {
    Target { target: SetTarget, is_stale: bool },
    Order(Order),
}

struct Model {
    coordinator: Coordinator,
    leader: (Targets, Orders),
    metadata: Replica,
    config: NodeConfig,
    now: Monotonic,
    group_type: GroupType,
    assignor: Option<Assignor>,
    /// The number of partitions of each topic that was created; 0 once it is deleted.
    topics: BTreeMap<u8, u32>,
    /// By slot. A restart replaces the client of a slot.
    clients: Vec<Client>,
    members: BTreeMap<usize, Member>,
    /// The slot and the member id of each request without a response, by token.
    requests: BTreeMap<u64, (usize, String)>,
    proposals: Vec<Proposal>,
    late_commits: Vec<LateCommit>,
    /// The partitions that have confirmed the state of the share group.
    initialized: Partitions,
}

fn name(partition: &Partition) -> &'static str {
    let index = usize::from(partition.0.0.0[0] - b'a');
    &TOPICS[index..=index]
}

fn encode(partitions: &Partitions) -> Bytes {
    encode_assignment(&partitions.iter().map(|it| (name(it), it.1)).collect())
}

impl Subscription {
    fn has(&self, partition: &Partition) -> bool {
        self.names.contains(name(partition)) || self.matches.contains(name(partition))
    }
}

impl Client {
    fn is_classic(&self) -> bool {
        matches!(self.protocol, Protocol::Eager | Protocol::Cooperative)
    }

    fn epoch(&self) -> i32 {
        self.epochs.last().copied().unwrap_or(JOIN_EPOCH)
    }

    fn owned(&self) -> Partitions {
        self.owned.keys().copied().collect()
    }

    /// Its `ConsumerProtocolSubscription`: version 0 if it is eager, and otherwise version 1.
    fn metadata(&self) -> Bytes {
        let (mut out, owned) = (Vec::new(), encode(&self.owned()));
        out.put_i16((self.protocol == Protocol::Cooperative).into());
        out.put_count(self.subscription.names.len());
        self.subscription.names.chars().for_each(|name| out.put_text(&name.to_string()));
        out.put_i32(-1);
        if self.protocol == Protocol::Cooperative {
            out.put(&owned[2..owned.len() - 4]);
        }
        out.into()
    }
}

/// The clients.
impl Model {
    /// Consumers in odd slots are static.
    fn instance(&self, slot: usize) -> Option<InstanceId> {
        (slot % 2 == 1 && self.group_type == GroupType::Consumer).then(|| InstanceId::new(&slot.to_string()))
    }

    fn is_member(&self, slot: usize, id: &str) -> bool {
        self.members.get(&slot).is_some_and(|member| member.id == id && !member.is_away)
    }

    fn heartbeat(&self, slot: usize, member: &str, epoch: i32) -> Heartbeat {
        Heartbeat { group_type: self.group_type, instance: self.instance(slot), ..heartbeat(member, epoch) }
    }

    fn subscribe(&mut self, slot: usize, choice: usize) {
        let (client, (names, matches)) = (&mut self.clients[slot], SUBSCRIPTIONS[choice % SUBSCRIPTIONS.len()]);
        client.subscription = if client.protocol == Protocol::Consumer {
            Subscription { names: names.into(), matches, assignor: self.assignor }
        } else {
            let names = TOPICS.chars().filter(|it| names.contains(*it) || matches.contains(*it)).collect();
            Subscription { names, ..Subscription::default() }
        };
    }

    /// The client gives up at most `count` of the partitions that it is no longer assigned.
    fn revoke(&mut self, slot: usize, count: usize) {
        let client = &mut self.clients[slot];
        for partition in client.owned().difference(&client.assignment).take(count) {
            client.owned.remove(partition);
            // The generation of a classic member outlasts an upgrade, so it fences nothing.
            if client.protocol == Protocol::Consumer {
                let (member, epoch) = (client.id.clone(), client.epoch());
                self.late_commits.push(LateCommit { slot, member, epoch, partition: *partition, has_moved: false });
                client.has_revoked = client.owned().is_subset(&client.assignment);
            }
        }
    }

    /// The client gives up everything, and joins again with its next request.
    fn reset(&mut self, slot: usize) {
        self.clients[slot].assignment.clear();
        self.revoke(slot, usize::MAX);
        let Client { id, protocol, subscription, .. } = take(&mut self.clients[slot]);
        self.clients[slot] = Client { id, protocol, subscription, ..Client::default() };
    }

    /// The client sends its next request, unless it waits for a response.
    fn poll(&mut self, slot: usize, revokes: usize, is_lost: bool) {
        match &self.clients[slot] {
            Client { awaits: Some(_), .. } => {}
            client if client.is_classic() => self.poll_classic(slot, is_lost),
            _ => self.send_heartbeat(slot, revokes, is_lost),
        }
    }

    fn send_heartbeat(&mut self, slot: usize, revokes: usize, is_lost: bool) {
        self.revoke(slot, revokes);
        let client = &mut self.clients[slot];
        let (subscription, owned) = (client.subscription.clone(), client.owned());
        let reported = client.reported.take();
        client.reported = (!is_lost).then(|| (subscription.clone(), owned.clone()));
        let mut heartbeat = self.heartbeat(slot, &self.clients[slot].id, self.clients[slot].epoch());
        heartbeat.wants_assignment = reported.is_none();
        if reported.as_ref().is_none_or(|it| it.0 != subscription) {
            let Subscription { names, matches, assignor } = subscription;
            heartbeat.topics = Some(names.chars().map(|name| name.to_string().into()).collect());
            heartbeat.regex = Some(if matches.is_empty() { "".into() } else { format!("[{matches}]").into() });
            heartbeat.assignor = assignor;
        }
        if self.group_type == GroupType::Consumer && reported.is_none_or(|it| it.1 != owned) {
            heartbeat.owned = Some(owned);
        }
        if let Some(classic) = self.group().and_then(Group::classic) {
            heartbeat.topic_ids = classic.topics_owned(&self.config, &self.metadata.image()).unwrap();
        }
        if self.members.get(&slot).is_some_and(|it| it.id != self.clients[slot].id && !it.is_away && !it.is_classic) {
            self.clients[slot].reported = None;
            assert_eq!(self.execute(Action::Heartbeat(heartbeat), false), Err(Refusal::UnreleasedInstance));
        } else if let Some(membership) = self.group().and_then(|group| heartbeat.unchanged(group)) {
            assert!(!self.admit(slot), "a new subscription needs a command");
            if !is_lost {
                self.receive(slot, Ok(GroupReply::Member(membership)));
            }
        } else {
            let raises_epoch = self.admit(slot);
            self.request(slot, Action::Heartbeat(heartbeat), raises_epoch, is_lost);
        }
    }

    fn poll_classic(&mut self, slot: usize, is_lost: bool) {
        let (client, instance) = (&self.clients[slot], self.instance(slot));
        if client.next == Request::Sync {
            let (assignments, request) = (self.classic_assignments(), sync(&client.id, client.epoch(), &[""]));
            return self.request(slot, Action::Sync(Sync { instance, assignments, ..request }), false, is_lost);
        }
        if client.next == Request::Heartbeat {
            let result = self.coordinator.any_group().heartbeat(client.epoch(), &id(&client.id), instance.as_ref());
            assert!(matches!(result, Ok(()) | Err(Refusal::RebalanceInProgress)), "a member got {result:?}");
            let is_subscribed = client.subscription == self.members[&slot].subscription;
            if result.is_ok() && is_subscribed && client.owned() == client.assignment {
                return;
            }
        }
        if client.protocol == Protocol::Eager {
            self.clients[slot].assignment.clear();
        }
        self.revoke(slot, usize::MAX);
        self.clients[slot].next = Request::Join;
        let client = &self.clients[slot];
        let mut join = join_as(&client.id, !self.is_member(slot, &client.id), None, &[("range", "")]);
        (join.members_max, join.profile.instance) = (u32::MAX, instance);
        join.profile.protocols[0].metadata = client.metadata();
        let raises_epoch = self.admit(slot);
        self.request(slot, Action::Join(join), raises_epoch, is_lost);
    }

    /// What the leader of a classic group assigns. It leaves out the partitions that another member must revoke first.
    fn classic_assignments(&self) -> Vec<(super::MemberId, Bytes)> {
        let is_assigned = |slot: usize, partition: &Partition| {
            let subscribers: Vec<_> = self.members.iter().filter(|(_, it)| it.subscription.has(partition)).collect();
            subscribers.iter().cycle().nth(partition.1.0 as usize).is_some_and(|(chosen, _)| **chosen == slot)
                && self.owners(partition).all(|owner| owner == slot)
        };
        let assignment = |slot| encode(&self.partitions().filter(|it| is_assigned(slot, it)).collect());
        self.members.iter().map(|(slot, member)| (id(&member.id), assignment(*slot))).collect()
    }

    fn owners(&self, partition: &Partition) -> impl Iterator<Item = usize> {
        (0..self.clients.len()).filter(|slot| self.clients[*slot].owned.contains_key(partition))
    }

    fn request(&mut self, slot: usize, action: Action, raises_epoch: bool, is_lost: bool) {
        let token = self.coordinator.index + 1;
        self.requests.insert(token, (slot, self.clients[slot].id.clone()));
        self.clients[slot].awaits = (!is_lost).then_some(token);
        self.submit(action, raises_epoch);
    }

    fn receive(&mut self, slot: usize, response: GroupResponse) {
        let client = &mut self.clients[slot];
        let (next, epoch, assignment) = match response {
            Ok(GroupReply::Member(it)) => (Request::Heartbeat, it.epoch, it.assignment),
            Ok(GroupReply::Joined(it)) => (Request::Sync, it.generation, None),
            Ok(GroupReply::Assigned(it)) => {
                let named = parse_assignment(&it.assignment).unwrap().into_iter();
                let assignment = named.map(|(name, index)| (topic_id(name.as_bytes()[0]), index)).collect();
                (Request::Heartbeat, client.epoch(), Some(assignment))
            }
            Err(Refusal::RebalanceInProgress) if client.is_classic() => (Request::Join, client.epoch(), None),
            other => panic!("{client:?} got {other:?}"),
        };
        let least = client.epoch() + i32::from(take(&mut client.has_revoked));
        assert!(epoch >= least, "a member's epoch never falls, and rises with each revocation");
        client.epochs.extend((epoch > client.epoch()).then_some(epoch));
        (client.next, client.awaits) = (next, None);
        let Some(assignment) = assignment else { return };
        client.assignment.clone_from(&assignment);
        for partition in assignment {
            if !self.clients[slot].owned.contains_key(&partition) {
                self.acquire(slot, partition);
            }
        }
    }

    fn acquire(&mut self, slot: usize, partition: Partition) {
        let (owner, epoch) = (self.clients[slot].id.clone(), self.clients[slot].epoch());
        self.clients[slot].owned.insert(partition, epoch);
        if self.group_type == GroupType::Share {
            return assert!(self.initialized.contains(&partition), "a partition is assigned before it has confirmed");
        }
        assert_eq!(self.owners(&partition).count(), 1, "{partition:?} has two owners");
        for late in self.late_commits.extract_if(.., |it| it.partition == partition).collect::<Vec<_>>() {
            if late.has_moved || late.member != owner {
                let result = self.commit(&late.member, late.epoch, &partition);
                assert!(result.is_err(), "a late commit reaches a moved partition");
            }
            if late.member != owner && !late.has_moved {
                self.expect_fenced(late.slot, &late.member, late.epoch, [partition].into());
                self.late_commits.push(LateCommit { has_moved: true, ..late });
            }
        }
    }

    fn commit(&mut self, member: &str, epoch: i32, partition: &Partition) -> GroupResponse {
        let Action::CommitOffsets(mut commit) = commit(Some(member), epoch, 1) else { unreachable!() };
        (commit.topics[0].0, commit.topics[0].1[0].0) = (name(partition).into(), partition.1);
        self.execute(Action::CommitOffsets(commit), false)
    }

    /// An owner may commit with each epoch since it got the partition (KIP-1251), a classic one with its generation.
    fn commit_owned(&mut self, slot: usize, choice: usize) {
        let client = &self.clients[slot];
        let owned = client.owned.iter().cycle().nth(choice).filter(|_| client.next == Request::Heartbeat);
        let Some((&partition, &since)) = owned.filter(|_| client.protocol != Protocol::Share) else { return };
        let (member, epoch) = (client.id.clone(), client.epoch());
        for epoch in if client.is_classic() { epoch } else { since }..=epoch {
            assert_eq!(self.commit(&member, epoch, &partition), Ok(GroupReply::Done));
        }
        assert!(self.commit(&member, i32::MAX, &partition).is_err());
    }

    /// Sends a heartbeat with an epoch that is not valid, or from a client that is no member.
    fn expect_fenced(&mut self, slot: usize, member: &str, epoch: i32, owned: Partitions) {
        let is_replaceable = self.instance(slot).is_some() && self.group().and_then(Group::managed).is_some();
        let expected = match self.members.get(&slot) {
            Some(known) if known.id == member && !known.is_classic => Refusal::FencedEpoch,
            Some(known) if known.id != member && is_replaceable => Refusal::FencedInstance,
            _ => Refusal::UnknownMember,
        };
        let heartbeat = Heartbeat { owned: Some(owned), ..self.heartbeat(slot, member, epoch) };
        assert_eq!(self.group().and_then(|group| heartbeat.unchanged(group)), None);
        assert_eq!(self.execute(Action::Heartbeat(heartbeat), false), Err(expected));
    }

    fn send_invalid_requests(&mut self, slot: usize) {
        let client = &self.clients[slot];
        let (member, before_previous) = (client.id.clone(), client.epochs.iter().nth_back(2).copied());
        for epoch in before_previous.into_iter().chain([i32::MAX]) {
            self.expect_fenced(slot, &member, epoch, Partitions::new());
        }
        self.expect_fenced(slot, "stranger", 1, Partitions::new());
        if self.group().and_then(Group::managed).is_some() {
            let join = Heartbeat { members_max: self.members.len() as u32, ..self.heartbeat(0, "new", JOIN_EPOCH) };
            assert_eq!(self.execute(Action::Heartbeat(join), false), Err(Refusal::GroupFull));
        }
    }

    fn leave(&mut self, slot: usize) {
        let (member, epoch) = (self.clients[slot].id.clone(), self.clients[slot].epoch());
        self.reset(slot);
        if !self.is_member(slot, &member) {
            return;
        }
        let (action, is_away) = match (self.clients[slot].is_classic(), self.instance(slot)) {
            (true, _) => (leave(&member), false),
            (false, None) => (Action::Heartbeat(self.heartbeat(slot, &member, LEAVE_EPOCH)), false),
            (false, Some(_)) => (Action::Heartbeat(self.heartbeat(slot, &member, STATIC_LEAVE_EPOCH)), true),
        };
        let known = self.members.remove(&slot).filter(|_| is_away);
        self.members.extend(known.map(|known| (slot, Member { is_away, ..known })));
        self.execute(action, !is_away).unwrap();
        self.expect_fenced(slot, &member, epoch.max(1), Partitions::new());
    }

    /// Replaces the client. A static one may crash, and then its successor has to replace the member too.
    fn restart(&mut self, slot: usize, protocol: Protocol, crashes: bool) {
        if crashes && self.instance(slot).is_some() {
            self.reset(slot);
        } else {
            self.leave(slot);
        }
        self.clients[slot].id.push('+');
        self.clients[slot].protocol = protocol;
    }
}

/// The coordinator.
impl Model {
    fn group(&self) -> Option<&Group> {
        self.coordinator.state.get(&Coordinator::name())
    }

    fn partitions(&self) -> impl Iterator<Item = Partition> {
        let of =
            |(id, count): (&u8, &u32)| std::iter::repeat(topic_id(*id)).zip((0..*count as i32).map(PartitionIndex));
        self.topics.iter().flat_map(of)
    }

    /// Makes the client a member. Returns whether that raises the group epoch.
    fn admit(&mut self, slot: usize) -> bool {
        let client = &self.clients[slot];
        let (id, subscription) = (client.id.clone(), client.subscription.clone());
        let known =
            self.members.insert(slot, Member { id, is_classic: client.is_classic(), is_away: false, subscription });
        let raises_epoch = known.as_ref().is_none_or(|known| known.subscription != client.subscription);
        if known.is_some_and(|known| known.id != client.id) {
            self.outdate_targets();
        }
        raises_epoch
    }

    fn outdate_targets(&mut self) {
        for proposal in &mut self.proposals {
            if let Proposal::Target { is_stale, .. } = proposal {
                *is_stale = true;
            }
        }
    }

    /// Applies a command, compares the group with the model, and delivers responses. Returns the command's own one.
    fn submit(&mut self, action: Action, raises_epoch: bool) -> Option<GroupResponse> {
        let before = self.group().map_or(0, Group::epoch);
        let token = self.coordinator.submit(action);
        self.leader.0.changed(self.now, &Coordinator::name());
        self.leader.1.changed(self.now, &Coordinator::name());
        let members = self.group().into_iter().flat_map(Group::sessions).map(|it| it.id.as_str());
        assert!(members.eq(self.members.values().map(|it| &it.id)), "the members are {:?}", self.members);
        let managed = self.group().and_then(Group::managed);
        if let Some(group) = managed {
            assert_eq!(group.epoch(), before.max(1) + i32::from(raises_epoch), "the group epoch");
        }
        assert!(self.group().is_none_or(|group| group.epoch() >= before), "a change of type continues the epochs");
        let is_active = managed.is_some() && !self.members.is_empty();
        assert_eq!(is_active, self.members.values().any(|it| !it.is_classic), "the type follows the members");
        // A group that is created again restarts its epochs.
        if self.group().is_none() {
            self.late_commits.clear();
        }
        if !is_active {
            self.outdate_targets();
        }
        let own = self.coordinator.responses.get(&token).cloned();
        for (token, response) in take(&mut self.coordinator.responses) {
            let Some((slot, member)) = self.requests.remove(&token) else { continue };
            let allowed: &[Refusal] = match self.members.get(&slot) {
                _ if self.is_member(slot, &member) => &[Refusal::Retry, Refusal::RebalanceInProgress],
                Some(known) if known.id != member => &[Refusal::FencedInstance, Refusal::RebalanceInProgress],
                _ => &[Refusal::UnknownMember],
            };
            assert!(response.as_ref().err().is_none_or(|it| allowed.contains(it)), "{member} got {response:?}");
            if self.clients[slot].awaits == Some(token) {
                self.receive(slot, response);
            }
        }
        own
    }

    fn execute(&mut self, action: Action, raises_epoch: bool) -> GroupResponse {
        self.submit(action, raises_epoch).expect("the command gets an immediate response")
    }

    /// A timer removes the member, unless that has been active since the timer fired.
    fn expire(&mut self, slot: usize, was_active: bool) {
        let Some(member) = self.members.get(&slot).map(|known| id(&known.id)) else { return };
        let last = self.coordinator.any_group().sessions().iter().find(|it| *it.id == member).unwrap().active;
        if !was_active {
            self.members.remove(&slot);
            self.reset(slot);
        }
        let active = LogIndex(last.0 - u64::from(was_active));
        self.execute(Action::ExpireMember(ExpireMember { member, active }), !was_active).unwrap();
    }

    fn propose(&mut self) {
        self.now = self.now + RETRY_INTERVAL;
        let (mut commands, (targets, orders)) = (Vec::new(), &mut self.leader);
        let context = LeaderContext {
            now: Now { monotonic: self.now, wall: Wall(0) },
            agreed_wall: None,
            config: &self.config,
            image: &self.metadata.image(),
            image_as_of: Some(self.now),
            has_full_disk: false,
            replicas: &(),
            pace: &Default::default(),
        };
        orders.poll(&context, &self.coordinator.state, &mut commands);
        while targets.next_deadline().is_some_and(|due| due <= self.now) {
            targets.poll(&context, &self.coordinator.state, &mut commands);
        }
        self.proposals.extend(orders.take().into_iter().map(Proposal::Order));
        for GroupCommand { action, .. } in commands {
            match action {
                Action::SetTarget(target) => self.proposals.push(Proposal::Target { target, is_stale: false }),
                action => drop(self.execute(action, false).unwrap()),
            }
        }
        if let Some(classic) = self.group().and_then(Group::classic).filter(|it| it.has_all_joined()) {
            self.execute(Action::CompleteJoin(CompleteJoin { generation: classic.generation() }), false).unwrap();
        }
    }

    fn apply_proposal(&mut self, index: usize) {
        let target_epoch = |this: &Self| this.group().and_then(Group::managed).unwrap().target_epoch();
        match self.proposals.remove(index) {
            Proposal::Target { target, is_stale } if is_stale || target.epoch < target_epoch(self) => {
                let before = self.group().cloned();
                _ = self.execute(Action::SetTarget(target), false);
                assert_eq!(self.group(), before.as_ref(), "a stale target changes nothing");
            }
            Proposal::Target { target, .. } => {
                // Every target has an epoch of its own, also if only the topics have changed.
                let raises_epoch = target.epoch == target_epoch(self);
                let expected = target.epoch + i32::from(raises_epoch);
                self.outdate_targets();
                self.execute(Action::SetTarget(target), raises_epoch).unwrap();
                assert_eq!(target_epoch(self), expected);
            }
            Proposal::Order(Order { partition, epoch, .. }) if self.partitions().any(|it| it == partition) => {
                let confirmation = Confirmation { partition, epoch, reply: StateReply::Applied };
                let raises_epoch = self.initialized.insert(partition) && !self.members.is_empty();
                self.execute(Action::Share(ShareChange::Confirm(vec![confirmation])), raises_epoch).unwrap();
            }
            Proposal::Order(_) => {}
        }
    }

    /// Creates the topic, adds partitions to it, or deletes it for good.
    fn change_topic(&mut self, topic: u8, added: u32) {
        let (known, nodes) = (self.topics.get(&topic).copied(), vec![&[1][..]; added as usize]);
        let (command, count) = match (known, added) {
            (Some(0), _) | (None, 0) => return,
            (None, _) => (create(&char::from(topic).to_string(), topic, &nodes), added),
            (Some(_), 0) => (delete(topic), 0),
            (Some(count), _) => (add(topic, count, &nodes), count + added),
        };
        self.metadata.apply(command).unwrap();
        self.topics.insert(topic, count);
        self.leader.0.topics_changed(self.now);
        self.leader.1.topics_changed(self.now);
    }
}

/// The run.
impl Model {
    fn new(protocols: &[Protocol], assignor: Option<Assignor>) -> Self {
        let client = |(slot, protocol): (usize, _)| Client { id: slot.to_string(), protocol, ..Client::default() };
        let mut model = Self {
            coordinator: Coordinator::default(),
            leader: Default::default(),
            metadata: Replica::formed(1),
            config: NodeConfig::new(NodeId(1), Vec::new(), "localhost:9092".parse().unwrap(), 0),
            now: Monotonic(0),
            group_type: if protocols[0] == Protocol::Share { GroupType::Share } else { GroupType::Consumer },
            assignor,
            topics: BTreeMap::new(),
            clients: protocols.iter().copied().enumerate().map(client).collect(),
            members: BTreeMap::new(),
            requests: BTreeMap::new(),
            proposals: Vec::new(),
            late_commits: Vec::new(),
            initialized: BTreeSet::new(),
        };
        model.change_topic(b'a', 4);
        model.change_topic(b'b', 2);
        (0..protocols.len()).for_each(|slot| model.subscribe(slot, 1));
        model
    }

    fn step(&mut self, (step, slot, choice, flag): (Step, usize, usize, bool)) {
        let slot = slot % self.clients.len();
        match step {
            Step::Poll => self.poll(slot, [0, 1, usize::MAX, usize::MAX][choice % 4], flag),
            Step::PollAll => (0..self.clients.len()).for_each(|slot| self.poll(slot, usize::MAX, false)),
            Step::Subscribe => self.subscribe(slot, choice),
            Step::Commit => self.commit_owned(slot, choice),
            Step::Leave => self.leave(slot),
            Step::Restart => {
                let protocols = [Protocol::Consumer, Protocol::Cooperative, Protocol::Consumer, Protocol::Eager];
                let is_share = self.group_type == GroupType::Share;
                self.restart(slot, if is_share { Protocol::Share } else { protocols[choice % 4] }, choice % 3 > 0);
                self.subscribe(slot, if flag { choice / 4 } else { 1 });
            }
            Step::Expire => self.expire(slot, flag),
            Step::InvalidRequests => {
                self.send_invalid_requests(slot);
                if flag {
                    self.reset(slot);
                }
            }
            Step::Lead => {
                self.propose();
                (0..self.proposals.len()).for_each(|_| self.apply_proposal(0));
            }
            Step::Propose => self.propose(),
            Step::ApplyProposal if self.proposals.is_empty() => {}
            Step::ApplyProposal => self.apply_proposal(choice % self.proposals.len()),
            Step::RespondToJoins => _ = self.execute(Action::RespondToJoins(RespondToJoins), false),
            Step::Failover => {
                let mut image = Vec::new();
                self.coordinator.state.encode_image(&mut image);
                (self.coordinator.state, self.leader) =
                    (GroupsState::restore_image(&image).unwrap(), Default::default());
                self.leader.0.changed(self.now, &Coordinator::name());
                self.leader.1.changed(self.now, &Coordinator::name());
            }
            Step::ExpireGroup => {
                for GroupCommand { action, .. } in self.coordinator.state.expiry_commands(|_| flag, None, 0) {
                    self.execute(action, false).unwrap();
                }
            }
            Step::ChangeTopic => self.change_topic(TOPICS.as_bytes()[choice % 3], (choice % 4) as u32),
        }
    }

    /// Every client joins and follows the protocol, until the coordinator has nothing more to write.
    fn come_to_rest(&mut self) {
        if self.clients.iter().all(Client::is_classic) {
            self.restart(0, Protocol::Consumer, false);
            self.subscribe(0, 1);
        }
        for slot in 0..self.clients.len() {
            if self.members.get(&slot).is_some_and(|it| it.id != self.clients[slot].id) {
                self.expire(slot, false);
            }
        }
        let is_quiet = |_| {
            let index = self.coordinator.index;
            [Step::PollAll, Step::Lead].into_iter().for_each(|step| self.step((step, 0, 0, false)));
            self.coordinator.index == index
        };
        assert!((0..20).any(is_quiet), "the group does not come to rest");
        assert_eq!(self.coordinator.any_group().state_name(), "Stable");
        assert!(self.requests.is_empty(), "requests have no response: {:?}", self.requests);
    }

    fn check_assignment(&self) {
        for client in &self.clients {
            let subscribed: Partitions = self.partitions().filter(|it| client.subscription.has(it)).collect();
            assert!(client.owned().is_subset(&subscribed), "{client:?} owns a partition without a subscription");
            if client.protocol == Protocol::Share {
                assert_eq!(client.owned(), subscribed, "in a small share group every member gets every partition");
                continue;
            }
            for partition in &subscribed {
                let owner = self.owners(partition).next().expect("a subscribed partition has an owner");
                // `range` balances each topic, and `uniform` the totals.
                let counts = |it: &&Partition| self.assignor != Some(Assignor::Range) || it.0 == partition.0;
                let load = |client: &Client| client.owned.keys().filter(counts).count();
                assert!(load(&self.clients[owner]) <= load(client) + 1, "moving {partition:?} improves the balance");
            }
        }
    }

    fn run(mut self, steps: Vec<(Step, usize, usize, bool)>) {
        steps.into_iter().for_each(|step| self.step(step));
        self.come_to_rest();
        self.check_assignment();
    }
}

/// Each step has a slot, a number and a flag, whose meanings depend on the step. A case repeats a few kinds of steps
/// more often than the others, which reaches races that an even mix misses.
fn steps() -> impl Strategy<Value = Vec<(Step, usize, usize, bool)>> {
    use Step::*;
    let any_step = || {
        prop_oneof![
            2 => select(&[PollAll, Lead, Subscribe, Restart, Leave, Propose, ApplyProposal][..]),
            1 => select(&[Commit, Expire, InvalidRequests, RespondToJoins, Failover, ExpireGroup, ChangeTopic][..]),
        ]
    };
    let steps = vec((0..12usize, any_step(), 0..12usize, 0..24usize, prop::bool::weighted(0.2)), 0..150);
    (vec(any_step(), 4), steps).prop_map(|(mut frequent, steps)| {
        frequent.extend([Poll, Poll, Poll, Poll, Lead]);
        steps
            .into_iter()
            .map(|(nth, step, slot, choice, flag)| (*frequent.get(nth).unwrap_or(&step), slot, choice, flag))
            .collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(3000)))]
    #[test]
    fn a_consumer_group_follows_the_model(
        protocols in vec(select(&[Protocol::Consumer, Protocol::Consumer, Protocol::Cooperative, Protocol::Eager][..]), 1..5),
        assignor in select(&[None, None, Some(Assignor::Uniform), Some(Assignor::Range)][..]),
        steps in steps(),
    ) {
        Model::new(&protocols, assignor).run(steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(1000)))]
    #[test]
    fn a_share_group_follows_the_model(clients in 1..5usize, steps in steps()) {
        Model::new(&vec![Protocol::Share; clients], None).run(steps);
    }
}
