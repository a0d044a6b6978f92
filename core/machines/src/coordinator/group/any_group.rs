//! A group of any type: its members, its committed offsets and its owner.
//!
//! Invariant: the offsets and the owner survive a change of type.

use std::collections::BTreeSet;

use kauri_base::{
    ids::{LogIndex, PartitionIndex, UserId},
    time::Wall,
};

use super::{
    classic::{ClassicGroup, Phase},
    commands::ExpectedState,
    managed::{ManagedGroup, migration},
    member::Profile,
    names::{InstanceId, MemberId},
    offsets::{Committed, Offsets},
    reply::{Refusal, Replies, Waiter},
    share::{SHARE, ShareGroup},
    subscription::CONSUMER,
};

record! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Group {
        pub(super) kind: Kind,
        pub(super) offsets: Offsets,
        /// When the last member left; zero if the group never had members.
        pub(super) empty_since: Wall,
        /// The first user who joined or committed. The group counts against that user's share of the coordinator.
        pub(super) owner: Option<UserId>,
    }

    /// The members of a group, in the form that its type needs.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Kind {
        Classic(ClassicGroup) = 0,
        /// A consumer group of KIP-848. It may have classic members too.
        Consumer(ManagedGroup) = 1,
        /// It never changes its type, and has no committed offsets.
        Share(ShareGroup) = 2,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum GroupType {
        Classic = 0,
        Consumer = 1,
        Share = 2,
    }
}

/// What the timers need to know about a member of any type of group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session<'a> {
    pub(super) id: &'a MemberId,
    pub(super) profile: &'a Profile,
    pub(super) active: LogIndex,
    pub(super) silent_ms: u32,
    /// The member's pending request. It has failed already if an earlier leader took it.
    pub(super) waiter: Option<Waiter>,
    /// The member's epoch, if it must revoke partitions or rejoin within its rebalance timeout.
    pub(super) rebalancing_epoch: Option<i32>,
}

impl Default for Kind {
    fn default() -> Self {
        Self::Classic(ClassicGroup::default())
    }
}

impl GroupType {
    /// The name in a ListGroups response.
    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Consumer => "consumer",
            Self::Share => "share",
        }
    }
}

impl Group {
    pub fn kind(&self) -> &Kind {
        &self.kind
    }

    pub fn group_type(&self) -> GroupType {
        match self.kind {
            Kind::Classic(_) => GroupType::Classic,
            Kind::Consumer(_) => GroupType::Consumer,
            Kind::Share(_) => GroupType::Share,
        }
    }

    pub fn classic(&self) -> Option<&ClassicGroup> {
        if let Kind::Classic(group) = &self.kind { Some(group) } else { None }
    }

    /// The members, if the coordinator assigns their partitions.
    pub fn managed(&self) -> Option<&ManagedGroup> {
        match &self.kind {
            Kind::Classic(_) => None,
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => Some(group),
        }
    }

    pub(super) fn managed_mut(&mut self) -> Option<&mut ManagedGroup> {
        match &mut self.kind {
            Kind::Classic(_) => None,
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => Some(group),
        }
    }

    pub fn share(&self) -> Option<&ShareGroup> {
        if let Kind::Share(group) = &self.kind { Some(group) } else { None }
    }

    pub(super) fn share_mut(&mut self) -> Option<&mut ShareGroup> {
        if let Kind::Share(group) = &mut self.kind { Some(group) } else { None }
    }

    pub fn offsets(&self) -> &Offsets {
        &self.offsets
    }

    /// The state, by Kafka's name for this type of group.
    pub fn state_name(&self) -> &'static str {
        match &self.kind {
            Kind::Classic(group) => group.phase.name(),
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => group.state_name(),
        }
    }

    pub fn protocol_type(&self) -> &str {
        match &self.kind {
            Kind::Classic(group) => &group.protocol_type,
            Kind::Consumer(_) => CONSUMER,
            Kind::Share(_) => SHARE,
        }
    }

    /// The generation or the group epoch. A change of type continues the count.
    pub fn epoch(&self) -> i32 {
        match &self.kind {
            Kind::Classic(group) => group.generation,
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => group.epoch(),
        }
    }

    pub fn member_count(&self) -> usize {
        match &self.kind {
            Kind::Classic(group) => group.members.len(),
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => group.members().len(),
        }
    }

    pub fn profile(&self, member: &MemberId) -> Option<&Profile> {
        match &self.kind {
            Kind::Classic(group) => group.members.get(member).map(|member| &member.profile),
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => {
                group.members().get(member).map(|member| &member.settings.profile)
            }
        }
    }

    /// The current member with this instance id.
    pub fn static_member(&self, instance: &InstanceId) -> Option<&MemberId> {
        match &self.kind {
            Kind::Classic(group) => group.static_member(instance),
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => group.static_member(instance),
        }
    }

    /// Whether `members_max` admits this member.
    pub fn has_room_for(&self, member: &MemberId, members_max: u32) -> bool {
        match &self.kind {
            Kind::Classic(group) => group.has_room_for(member, members_max),
            Kind::Consumer(_) | Kind::Share(_) => {
                self.profile(member).is_some() || self.member_count() < members_max as usize
            }
        }
    }

    /// The result of a classic Heartbeat request.
    pub fn heartbeat(&self, generation: i32, member: &MemberId, instance: Option<&InstanceId>) -> Result<(), Refusal> {
        match &self.kind {
            Kind::Classic(group) => group.heartbeat(generation, member, instance),
            Kind::Share(_) => Err(Refusal::UnknownMember),
            Kind::Consumer(group) => {
                let member = group.classic_member(generation, member, instance)?;
                if group.must_rejoin(member) { Err(Refusal::RebalanceInProgress) } else { Ok(()) }
            }
        }
    }

    /// The subscribed topics; `None` if they are not known.
    pub(super) fn topics_read(&self) -> Option<BTreeSet<&str>> {
        match &self.kind {
            Kind::Classic(group) => group.topics_read(),
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => group.topics_read(),
        }
    }

    pub(super) fn is_unused(&self) -> bool {
        self.member_count() == 0 && self.offsets.is_empty() && self.share().is_none_or(ShareGroup::is_unused)
    }

    /// A value that changes when a member joins or changes its subscription.
    pub(super) fn expected_state(&self) -> ExpectedState {
        let phase = match &self.kind {
            Kind::Classic(group) => group.phase,
            Kind::Consumer(_) | Kind::Share(_) if self.member_count() == 0 => Phase::Empty,
            Kind::Consumer(_) | Kind::Share(_) => Phase::Stable,
        };
        ExpectedState { phase, generation: self.epoch() }
    }

    /// Expired offsets of unsubscribed topics. `retention_ms` counts from the commit, or from when the group became
    /// empty if that is later (KIP-211). A retention set in the OffsetCommit request always counts from the commit, as
    /// in Kafka.
    pub(super) fn idle_offsets(
        &self,
        now: Wall,
        retention_ms: i64,
    ) -> impl Iterator<Item = (&str, PartitionIndex, &Committed)> {
        let phase = self.expected_state().phase;
        let read = match phase {
            Phase::Empty => Some(BTreeSet::new()),
            Phase::Stable => self.topics_read(),
            Phase::PreparingRebalance | Phase::CompletingRebalance => None,
        };
        let is_idle = move |(topic, _, committed): &(&str, PartitionIndex, &Committed)| {
            let (since, retention_ms) = match committed.position.retention_ms {
                Some(own) => (committed.at, own),
                None if phase == Phase::Empty => (committed.at.max(self.empty_since), retention_ms),
                None => (committed.at, retention_ms),
            };
            since.0.saturating_add(retention_ms) < now.0 && read.as_ref().is_some_and(|read| !read.contains(topic))
        };
        self.offsets.iter().filter(is_idle)
    }

    /// Ordered by member id.
    pub(super) fn sessions(&self) -> Vec<Session<'_>> {
        let classic = self.classic().into_iter().flat_map(|group| &group.members).map(|(id, member)| Session {
            id,
            profile: &member.profile,
            active: member.active,
            silent_ms: member.silent_ms,
            waiter: member.waiter(),
            rebalancing_epoch: None,
        });
        classic.chain(self.managed().into_iter().flat_map(ManagedGroup::sessions)).collect()
    }

    /// Checks that the sender is a member and, if static, is not fenced.
    pub(super) fn check_member(&self, member: &MemberId, instance: Option<&InstanceId>) -> Result<(), Refusal> {
        match &self.kind {
            Kind::Classic(group) => group.check_member(member, instance),
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => {
                group.check_member(member, instance).map(drop)
            }
        }
    }

    /// Removes a member, and has its partitions assigned to the others.
    ///
    /// # Panics
    ///
    /// If there is no such member.
    pub(super) fn remove(&mut self, member: &MemberId, out: &mut Replies) {
        match &mut self.kind {
            Kind::Classic(group) => group.remove(member, out),
            Kind::Consumer(group) | Kind::Share(ShareGroup { members: group, .. }) => group.remove(member, out),
        }
    }

    /// Makes a consumer group classic if it has only classic members.
    pub(super) fn downgrade_if_classic(&mut self, out: &mut Replies) {
        if let Kind::Consumer(group) = &self.kind
            && group.has_only_classic_members()
        {
            sometimes!(GroupDowngraded);
            self.kind = Kind::Classic(migration::downgrade(group, None, out));
        }
    }

    /// The bytes that the group is charged for, without its offsets.
    pub fn bytes_without_offsets(&self) -> usize {
        let members = match &self.kind {
            Kind::Classic(group) => group.bytes(),
            Kind::Consumer(group) => group.bytes(),
            Kind::Share(group) => group.bytes(),
        };
        1 + members + 4 + 8 + self.owner.map_or(0, |_| 9)
    }
}
