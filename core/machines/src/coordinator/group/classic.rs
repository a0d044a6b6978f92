//! A consumer group that uses the classic rebalance protocol (JoinGroup and SyncGroup).
//!
//! Owns the transitions between generations. Invariants ([`ClassicGroup::check`]): a group without members is `Empty`
//! and has no protocol or leader. After the join phase, the leader is a member and all members support the protocol.
//! SyncGroup requests wait only until the leader has sent the assignments.

use std::collections::{BTreeMap, BTreeSet};

use kauri_base::codec::Codec;

use super::{
    member::{Member, Profile, RebalanceStep},
    names::{InstanceId, MemberId},
    reply::{Assigned, GroupReply, Joined, JoinedMember, Refusal, Replies, Waiter},
    subscription,
};

record! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct ClassicGroup where Self::check {
        pub(super) phase: Phase,
        /// Starts at 1; 0 before the first generation.
        pub(super) generation: i32,
        pub(super) protocol_type: Box<str>,
        /// The protocol of the last generation. `None` before the first one, and once the group is empty.
        pub(super) protocol: Option<Box<str>>,
        pub(super) leader: Option<MemberId>,
        pub(super) members: BTreeMap<MemberId, Member>,
        /// After a downgrade, the epochs that members know in place of `generation`, until the next one is formed.
        pub(super) epochs: BTreeMap<MemberId, i32>,
    }

    /// The state of a consumer group, with Kafka's names.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum Phase {
        /// The group has no members, but may have offsets.
        #[default]
        Empty = 0,
        /// Members join the next generation.
        PreparingRebalance = 1,
        /// Members have their JoinGroup responses and wait for the leader's assignments.
        CompletingRebalance = 2,
        Stable = 3,
    }
}

impl Phase {
    /// The name in a DescribeGroups response.
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Stable => "Stable",
        }
    }
}

impl ClassicGroup {
    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn generation(&self) -> i32 {
        self.generation
    }

    pub fn protocol_type(&self) -> &str {
        &self.protocol_type
    }

    pub fn protocol(&self) -> Option<&str> {
        self.protocol.as_deref()
    }

    pub fn leader(&self) -> Option<&MemberId> {
        self.leader.as_ref()
    }

    pub fn members(&self) -> &BTreeMap<MemberId, Member> {
        &self.members
    }

    /// The generation that a member knows.
    pub(super) fn generation_of(&self, member: &MemberId) -> i32 {
        self.epochs.get(member).copied().unwrap_or(self.generation)
    }

    /// Whether this rebalance started from an empty group, so that `group.initial.rebalance.delay.ms` applies.
    pub fn is_first_generation(&self) -> bool {
        self.phase == Phase::PreparingRebalance && self.protocol.is_none()
    }

    /// Whether every member has joined the generation that is forming.
    pub fn has_all_joined(&self) -> bool {
        self.phase == Phase::PreparingRebalance && self.members.values().all(Member::has_joined)
    }

    /// The largest rebalance timeout of all members, in milliseconds. It bounds both the join and the sync phase.
    pub fn rebalance_timeout(&self) -> u32 {
        self.members.values().map(|member| member.profile.rebalance_timeout).max().unwrap_or(0)
    }

    /// The current member with this instance id.
    pub fn static_member(&self, instance: &InstanceId) -> Option<&MemberId> {
        let has_instance_id = |(_, member): &(&MemberId, &Member)| member.profile.instance.as_ref() == Some(instance);
        self.members.iter().find(has_instance_id).map(|(id, _)| id)
    }

    /// Checks that the sender is a member and, if static, is not fenced.
    pub fn check_member(&self, member: &MemberId, instance: Option<&InstanceId>) -> Result<(), Refusal> {
        if let Some(instance) = instance {
            return match self.static_member(instance) {
                Some(current) if current == member => Ok(()),
                Some(_) => Err(Refusal::FencedInstance),
                None => Err(Refusal::UnknownMember),
            };
        }
        if self.members.contains_key(member) { Ok(()) } else { Err(Refusal::UnknownMember) }
    }

    /// Like [`Self::check_member`], and also checks the generation.
    pub fn check_generation(
        &self,
        generation: i32,
        member: &MemberId,
        instance: Option<&InstanceId>,
    ) -> Result<(), Refusal> {
        self.check_member(member, instance)?;
        if generation == self.generation_of(member) { Ok(()) } else { Err(Refusal::IllegalGeneration) }
    }

    /// The result of a Heartbeat request.
    pub fn heartbeat(&self, generation: i32, member: &MemberId, instance: Option<&InstanceId>) -> Result<(), Refusal> {
        self.check_generation(generation, member, instance)?;
        if self.phase == Phase::PreparingRebalance { Err(Refusal::RebalanceInProgress) } else { Ok(()) }
    }

    /// The subscribed topics. `None` if a member's metadata is not a consumer subscription, or they are too many.
    pub fn topics_read(&self) -> Option<BTreeSet<&str>> {
        let mut read = BTreeSet::new();
        for protocol in self.members.values().flat_map(|member| &member.profile.protocols) {
            let topics = subscription::topics(&protocol.metadata);
            read.extend(topics.filter(|_| &*self.protocol_type == subscription::CONSUMER)?);
            if read.len() > subscription::NAMES_MAX {
                return None;
            }
        }
        Some(read)
    }

    /// Whether `members_max` admits this member. A rebalance keeps only the first members to rejoin, so the group
    /// shrinks if the limit was lowered.
    pub fn has_room_for(&self, member: &MemberId, members_max: u32) -> bool {
        let is_member = self.members.get(member);
        let members_max = members_max as usize;
        match self.phase {
            Phase::Empty => true,
            Phase::PreparingRebalance => {
                is_member.is_some_and(Member::has_joined)
                    || self.members.values().filter(|member| member.has_joined()).count() < members_max
            }
            Phase::CompletingRebalance | Phase::Stable => is_member.is_some() || self.members.len() < members_max,
        }
    }

    /// Whether a joining member has the group's protocol type, and a protocol that all members support.
    pub(super) fn accepts(&self, protocol_type: &str, profile: &Profile) -> bool {
        if protocol_type.is_empty() || profile.protocols.is_empty() {
            return false;
        }
        let by_all = |name: &str| self.members.values().all(|member| member.profile.metadata(name).is_some());
        self.members.is_empty()
            || (*self.protocol_type == *protocol_type && profile.protocols.iter().any(|known| by_all(&known.name)))
    }

    /// Elects a protocol that all members support. Each votes for its favourite, and the first member's order breaks
    /// ties. `None` without members.
    pub(super) fn choose_protocol(&self) -> Option<Box<str>> {
        let by_all = |name: &str| self.members.values().all(|member| member.profile.metadata(name).is_some());
        let candidates = self.members.values().next()?.profile.protocols.iter().filter(|known| by_all(&known.name));
        let mut votes: Vec<(&str, usize)> = candidates.map(|known| (&*known.name, 0)).collect();
        for member in self.members.values() {
            let mut preferred = member.profile.protocols.iter();
            let vote = preferred.find_map(|preferred| votes.iter().position(|(name, _)| *name == &*preferred.name));
            votes[vote.expect("every member supports one of the group's common protocols")].1 += 1;
        }
        let most = votes.iter().map(|(_, count)| *count).max()?;
        votes.iter().find(|(_, count)| *count == most).map(|(name, _)| (*name).into())
    }

    /// Starts a rebalance. Pending SyncGroup requests fail; other members find out with their next heartbeat.
    pub(super) fn prepare_rebalance(&mut self, out: &mut Replies) {
        self.phase = Phase::PreparingRebalance;
        for member in self.members.values_mut() {
            match member.step {
                RebalanceStep::Joined(_) => {}
                RebalanceStep::Syncing(waiter) => {
                    waiter.respond(Err(Refusal::RebalanceInProgress), out);
                    member.step = RebalanceStep::Away;
                }
                RebalanceStep::Away | RebalanceStep::AwaitingSync | RebalanceStep::Assigned => {
                    member.step = RebalanceStep::Away;
                }
            }
        }
    }

    /// Makes the members that wait for JoinGroup or SyncGroup join again, because the group changes its type.
    pub(super) fn fail_pending_requests(&self, out: &mut Replies) {
        for waiter in self.members.values().filter_map(Member::waiter) {
            waiter.respond(Err(Refusal::RebalanceInProgress), out);
        }
    }

    /// Removes a member, and starts a rebalance unless one is being prepared.
    ///
    /// # Panics
    ///
    /// If there is no such member.
    pub(super) fn remove(&mut self, id: &MemberId, out: &mut Replies) {
        let member = self.members.remove(id).expect("the member to remove is in the group");
        if let Some(waiter) = member.waiter() {
            waiter.respond(Err(Refusal::UnknownMember), out);
        }
        if self.leader.as_ref() == Some(id) {
            self.leader = None;
        }
        if self.members.is_empty() {
            self.become_empty();
        } else if self.phase != Phase::PreparingRebalance {
            self.prepare_rebalance(out);
        }
    }

    /// Starts an empty generation, which needs no join phase.
    fn become_empty(&mut self) {
        self.phase = Phase::Empty;
        self.generation = next_generation(self.generation);
        self.protocol = None;
        self.leader = None;
        self.epochs.clear();
    }

    /// Ends the join phase. Members that did not rejoin are removed, unless they are static. If only absent static
    /// members remain, the phase continues until a member joins.
    pub(super) fn complete_join(&mut self, out: &mut Replies) {
        sometimes!(GenerationBegun);
        self.members.retain(|_, member| member.has_joined() || member.profile.instance.is_some());
        self.leader = self.leader.take().filter(|leader| self.members.contains_key(leader));
        if self.members.is_empty() {
            return self.become_empty();
        }
        if !self.members.values().any(Member::has_joined) {
            return;
        }
        let leads = self.leader.as_ref().and_then(|leader| self.members.get(leader)).is_some_and(Member::has_joined);
        if !leads {
            self.leader = self.members.iter().find(|(_, member)| member.has_joined()).map(|(id, _)| id.clone());
        }
        self.protocol = self.choose_protocol();
        self.generation = next_generation(self.generation);
        self.epochs.clear();
        self.phase = Phase::CompletingRebalance;
        let ids: Vec<MemberId> = self.members.keys().cloned().collect();
        for id in ids {
            let member = self.members.get_mut(&id).expect("the id comes from the group's members");
            member.assignment = Default::default();
            if let RebalanceStep::Joined(waiter) = member.step {
                member.step = RebalanceStep::AwaitingSync;
                waiter.respond(Ok(GroupReply::Joined(self.joined(&id))), out);
            }
        }
    }

    /// The JoinGroup response for a member of the current generation.
    pub(super) fn joined(&self, member: &MemberId) -> Joined {
        let (Some(protocol), Some(leader)) = (&self.protocol, &self.leader) else {
            panic!("a generation that is formed has a protocol and a leader")
        };
        let describe = |(id, member): (&MemberId, &Member)| JoinedMember {
            id: id.clone(),
            instance: member.profile.instance.clone(),
            metadata: member.profile.metadata(protocol).expect("every member supports the chosen protocol").clone(),
        };
        Joined {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: protocol.clone(),
            leader: leader.clone(),
            member: member.clone(),
            members: if leader == member { self.members.iter().map(describe).collect() } else { Vec::new() },
            replaced: None,
        }
    }

    /// The SyncGroup response for a member of the current generation.
    pub(super) fn assigned(&self, member: &Member) -> Assigned {
        Assigned {
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone().expect("a stable group has a protocol"),
            assignment: member.assignment.clone(),
        }
    }

    /// Responds to a SyncGroup request in a stable group.
    pub(super) fn respond_to_sync(&mut self, id: &MemberId, waiter: Waiter, out: &mut Replies) {
        let assigned = self.assigned(&self.members[id]);
        waiter.respond(Ok(GroupReply::Assigned(assigned)), out);
        self.members.get_mut(id).expect("the id comes from the group's members").step = RebalanceStep::Assigned;
    }

    /// Checks that phase, leader, protocol and members are consistent.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        if self.members.is_empty() != (self.phase == Phase::Empty) {
            return Err("a group is empty exactly if it has no members");
        }
        if self.phase == Phase::Empty && (self.protocol.is_some() || self.leader.is_some()) {
            return Err("an empty group has neither protocol nor leader");
        }
        if self.leader.as_ref().is_some_and(|leader| !self.members.contains_key(leader)) {
            return Err("the leader is a member");
        }
        let formed = matches!(self.phase, Phase::CompletingRebalance | Phase::Stable);
        let Some(protocol) = &self.protocol else {
            return if formed { Err("a generation that is formed has a protocol") } else { Ok(()) };
        };
        if formed && self.leader.is_none() {
            return Err("a generation that is formed has a leader");
        }
        for member in self.members.values() {
            let right = match member.step {
                RebalanceStep::Away => true,
                RebalanceStep::Joined(_) => !formed,
                RebalanceStep::AwaitingSync => formed,
                RebalanceStep::Syncing(_) => self.phase == Phase::CompletingRebalance,
                RebalanceStep::Assigned => self.phase == Phase::Stable,
            };
            if !right {
                return Err("a member is where its group is");
            }
            if formed && member.profile.metadata(protocol).is_none() {
                return Err("all members know the protocol");
            }
        }
        Ok(())
    }

    /// The encoded size. Every command needs it, so it must not encode what the members have said.
    pub(super) fn bytes(&self) -> usize {
        let ids = self.members.keys().chain(self.epochs.keys()).chain(&self.leader).map(MemberId::as_str);
        Self::BYTES_MIN
            + self.protocol_type.len()
            + ids.chain(self.protocol()).map(|text| MemberId::BYTES_MIN + text.len()).sum::<usize>()
            + self.members.values().map(Member::bytes).sum::<usize>()
            + self.epochs.len() * i32::BYTES_MIN
    }
}

/// Wraps to 1, because Kafka clients treat a negative generation as "no generation".
fn next_generation(generation: i32) -> i32 {
    if generation == i32::MAX { 1 } else { generation + 1 }
}
