//! The consumer groups of one partition of `__consumer_offsets`.
//!
//! Invariant: a group with a member or an offset does not expire. Other groups are removed at the next expiry check. A
//! new group of the same name restarts its generations, so only member ids fence the old members.

use std::collections::BTreeMap;

use kauri_base::{
    codec::{Codec, CodecError, Decoder},
    fair_limits::FairLimits,
    ids::{FeatureLevel, GroupId, PartitionIndex, UserId},
    limits::{GROUPS_BYTES_HARD_MAX, GROUPS_BYTES_MAX},
    time::Wall,
};
use kauri_replication::command::{Entry, StateMachine};

use super::{
    any_group::Group,
    commands::{Action, ApplyContext, ExpectedState, ExpireOffsets, ExpiredOffset, GroupCommand},
    memory,
    names::GroupName,
    offsets::Committed,
    pending_offsets::PendingOffsets,
    reply::{GroupResponse, Replies, Waiter},
};
use crate::coordinator::batch;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupsState {
    level: FeatureLevel,
    groups: BTreeMap<GroupName, Group>,
    /// The latest timestamp of any entry. It never decreases, so offsets committed under a leader with a slow clock do
    /// not expire early. A fast clock only delays expiry.
    time: Wall,
    /// The encoded size of the groups, by owner.
    bytes: FairLimits,
    /// Their estimated memory, by owner.
    memory: FairLimits,
    /// The members of all groups whose heartbeat interval the coordinator chooses.
    managed_members: usize,
    pub(super) pending: PendingOffsets,
}

/// What one group adds to the totals of its coordinator.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    owner: Option<UserId>,
    bytes: usize,
    memory: usize,
    managed_members: usize,
}

/// The leader has to run the timers of this group, and to compute its target.
#[derive(Debug)]
pub struct WatchGroup(pub GroupName);

/// The most offsets that one command expires, to bound the size of an entry.
const EXPIRY_BATCH_MAX: usize = 1000;
/// Existing members and offsets may grow until their owner uses this multiple of the remaining free space. One user can
/// thus fill at most three quarters of the capacity.
pub(super) const GROWTH_FACTOR: usize = 3;

impl GroupsState {
    pub fn get(&self, name: &GroupName) -> Option<&Group> {
        self.groups.get(name)
    }

    /// The encoded size of all groups, which must fit into a snapshot.
    pub fn bytes(&self) -> usize {
        self.bytes.total() + self.pending.bytes()
    }

    /// Whether this user's new members and offsets must be refused. The leader checks this before it proposes.
    pub fn is_full(&self, name: &GroupName, user: Option<UserId>) -> bool {
        match self.owner(name, user) {
            None => self.bytes() >= GROUPS_BYTES_MAX,
            owner => !self.bytes.has_room(owner, 0, self.capacity()),
        }
    }

    /// Whether a group may grow by `bytes`. Apply checks this because the leader's earlier check misses commands in
    /// flight, and a state too large for a snapshot could no longer be replicated.
    pub(super) fn may_grow(&self, name: &GroupName, user: Option<UserId>, bytes: usize) -> bool {
        self.bytes.has_room_times(GROWTH_FACTOR, self.owner(name, user), bytes, self.capacity())
    }

    /// Whether the members of a group may grow by `bytes`, to at most `group_max`.
    pub(super) fn members_may_grow(
        &self,
        name: &GroupName,
        user: Option<UserId>,
        bytes: usize,
        group_max: usize,
    ) -> bool {
        bytes == 0
            || self.may_grow(name, user, bytes)
                && self.get(name).map_or(0, Group::bytes_without_offsets) + bytes <= group_max
    }

    /// The number of members whose heartbeat interval the coordinator chooses.
    pub fn managed_members(&self) -> usize {
        self.managed_members
    }

    pub(super) fn memory(&self) -> &FairLimits {
        &self.memory
    }

    fn capacity(&self) -> usize {
        GROUPS_BYTES_HARD_MAX.saturating_sub(self.pending.bytes())
    }

    /// The group's owner after this user has written to it.
    pub fn owner(&self, name: &GroupName, user: Option<UserId>) -> Option<UserId> {
        self.groups.get(name).and_then(|group| group.owner).or(user)
    }

    pub fn pending(&self) -> &PendingOffsets {
        &self.pending
    }

    /// The size of a group. With `only_offsets`, its bytes are those of its offsets.
    pub(super) fn size_of(&self, name: &GroupName, only_offsets: bool) -> Size {
        let Some(group) = self.groups.get(name) else { return Size::default() };
        let beside = if only_offsets { 0 } else { 2 + name.as_str().len() + group.bytes_without_offsets() };
        let managed_members = group.managed().map_or(0, |group| group.members().len());
        let bytes = beside + group.offsets.bytes();
        Size { owner: group.owner, bytes, memory: memory::estimate(group, bytes), managed_members }
    }

    /// Updates the totals from two results of [`GroupsState::size_of`].
    pub(super) fn resized(&mut self, before: Size, now: Size) {
        self.bytes.replace((before.owner, before.bytes), (now.owner, now.bytes));
        self.memory.replace((before.owner, before.memory), (now.owner, now.memory));
        self.managed_members = self.managed_members - before.managed_members + now.managed_members;
    }

    /// Ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&GroupName, &Group)> {
        self.groups.iter()
    }

    /// Commands that expire unused groups, offsets of deleted partitions, and offsets idle for `retention_ms`. `now` is
    /// the time that the nodes agree on; if it is `None`, nothing expires by age.
    pub fn expiry_commands(
        &self,
        is_deleted: impl Fn(GroupId) -> bool,
        now: Option<Wall>,
        retention_ms: i64,
    ) -> Vec<GroupCommand> {
        let mut commands = Vec::new();
        for (name, group) in &self.groups {
            let mut expire = |seen: &[ExpiredOffset], unless_changed: Option<ExpectedState>| {
                let action = Action::ExpireOffsets(ExpireOffsets { seen: seen.to_vec(), unless_changed });
                commands.push(GroupCommand { group: name.clone(), user: None, action });
            };
            let seen = |(topic, partition, committed): (&str, PartitionIndex, &Committed)| ExpiredOffset {
                topic: topic.into(),
                partition,
                committed: committed.committed,
            };
            let deleted = group.offsets.iter().filter(|(_, _, committed)| is_deleted(committed.position.log));
            let deleted: Vec<ExpiredOffset> = deleted.map(seen).collect();
            if group.is_unused() {
                expire(&[], None);
            }
            deleted.chunks(EXPIRY_BATCH_MAX).for_each(|some| expire(some, None));
            let idle = now
                .map(|now| group.idle_offsets(now, retention_ms).map(seen).collect::<Vec<ExpiredOffset>>())
                .unwrap_or_default();
            idle.chunks(EXPIRY_BATCH_MAX).for_each(|some| expire(some, Some(group.expected_state())));
        }
        commands
    }

    pub(super) fn group_mut(&mut self, name: &GroupName) -> Option<&mut Group> {
        self.groups.get_mut(name)
    }

    pub(super) fn group_or_new(&mut self, name: &GroupName, user: Option<UserId>) -> &mut Group {
        let group = self.groups.entry(name.clone()).or_default();
        group.owner = group.owner.or(user);
        group
    }

    pub(super) fn remove(&mut self, name: &GroupName) {
        self.groups.remove(name);
    }

    pub(super) fn drop_if_unused(&mut self, name: &GroupName) {
        if self.groups.get(name).is_some_and(Group::is_unused) {
            self.groups.remove(name);
        }
    }
}

impl StateMachine for GroupsState {
    type Response = GroupResponse;
    type Intent = WatchGroup;

    fn on_leader(&self) -> Vec<WatchGroup> {
        self.groups.keys().cloned().map(WatchGroup).collect()
    }

    fn apply(&mut self, entry: &Entry, out: &mut Replies) {
        self.level = self.level.max(entry.header.level);
        self.time = self.time.max(entry.header.stamp);
        for (token, command) in batch::commands::<GroupCommand>(entry) {
            let waiter = Waiter { origin: entry.header.origin, term: entry.term, token };
            let at = ApplyContext { index: entry.index, now: self.time, waiter, user: command.user };
            command.apply(self, at, out);
        }
    }

    fn level(&self) -> FeatureLevel {
        self.level
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.groups.encode(out);
        self.time.encode(out);
        self.pending.encode(out);
    }

    fn decode(from: &mut Decoder<'_>, level: FeatureLevel) -> Result<Self, CodecError> {
        let (groups, time, pending) = (from.read()?, from.read()?, PendingOffsets::decode(from)?);
        let mut state = Self { level, groups, time, pending, ..Self::default() };
        let sizes: Vec<Size> = state.groups.keys().map(|name| state.size_of(name, false)).collect();
        sizes.into_iter().for_each(|size| state.resized(Size::default(), size));
        Ok(state)
    }
}
