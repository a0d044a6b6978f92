//! The groups of one partition of the coordinators' topic.
//!
//! Invariant: a group with a member or an offset stays. One without either goes when the coordinator looks for what is no
//! longer needed. Its generation goes with it: what tells a later group of the same name from it are the members' ids.

use std::collections::BTreeMap;

use kauri_base::{
    codec::{Codec, CodecError, Decoder},
    ids::{FeatureLevel, GroupId, PartitionIndex, UserId},
    limits::{GROUPS_BYTES_HARD_MAX, GROUPS_BYTES_MAX},
    shares::Shares,
    time::Wall,
};
use kauri_replication::command::{Entry, StateMachine};

use super::{
    classic::ClassicGroup,
    commands::{Action, ApplyContext, ExpireOffsets, GroupCommand, Seen, Unchanged},
    names::GroupName,
    offsets::Committed,
    pending_offsets::PendingOffsets,
    reply::{GroupResponse, Replies, Waiter},
};
use crate::coordinator::batch;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupsState {
    level: FeatureLevel,
    groups: BTreeMap<GroupName, ClassicGroup>,
    /// The latest time that an entry was stamped with. Time does not go back here: what a leader with a slow clock lets
    /// members commit must not look old to the next one. A fast clock only makes offsets stay longer.
    time: Wall,
    /// What the groups take in an image.
    bytes: Shares,
    pub(super) pending: PendingOffsets,
}

/// The leader has to run the session and rebalance timers of this group.
#[derive(Debug)]
pub struct WatchGroup(pub GroupName);

/// Offsets that one command takes out: each names its topic, and an entry has a limit.
const EXPIRED_AT_ONCE: usize = 1000;
/// Known members and offsets may grow until their owner holds this many times the free room: three quarters of it all.
const GROWTH_FACTOR: usize = 3;

impl GroupsState {
    pub fn get(&self, name: &GroupName) -> Option<&ClassicGroup> {
        self.groups.get(name)
    }

    /// What all groups take in an image, which has to fit into a transfer.
    pub fn bytes(&self) -> usize {
        self.bytes.total() + self.pending.bytes()
    }

    /// Whether a group gets no new members and offsets from this user. The leader asks before it proposes.
    pub fn is_full(&self, name: &GroupName, user: Option<UserId>) -> bool {
        match self.owner(name, user) {
            None => self.bytes() >= GROUPS_BYTES_MAX,
            owner => !self.bytes.has_room(owner, 0, self.capacity()),
        }
    }

    /// Whether a group may grow at apply. The leader's check does not see the commands in flight, and a state that is too large
    /// for a snapshot cannot be replicated any more.
    pub(super) fn may_grow(&self, name: &GroupName, user: Option<UserId>, bytes: usize) -> bool {
        self.bytes.has_room_times(GROWTH_FACTOR, self.owner(name, user), bytes, self.capacity())
    }

    fn capacity(&self) -> usize {
        GROUPS_BYTES_HARD_MAX.saturating_sub(self.pending.bytes())
    }

    /// Who owns the group after this user has written to it.
    pub(super) fn owner(&self, name: &GroupName, user: Option<UserId>) -> Option<UserId> {
        self.groups.get(name).and_then(|group| group.owner).or(user)
    }

    pub fn pending(&self) -> &PendingOffsets {
        &self.pending
    }

    /// The owner of a group, and what the group takes in an image, or only its offsets.
    pub(super) fn size_of(&self, name: &GroupName, only_offsets: bool) -> (Option<UserId>, usize) {
        let Some(group) = self.groups.get(name) else { return (None, 0) };
        let beside = if only_offsets { 0 } else { 2 + name.as_str().len() + group.bytes_beside_offsets() };
        (group.owner, beside + group.offsets.bytes())
    }

    /// Takes two results of [`GroupsState::size_of`].
    pub(super) fn resized(&mut self, before: (Option<UserId>, usize), now: (Option<UserId>, usize)) {
        self.bytes.replace(before, now);
    }

    /// By name.
    pub fn iter(&self) -> impl Iterator<Item = (&GroupName, &ClassicGroup)> {
        self.groups.iter()
    }

    /// Commands that take out groups without members and offsets, offsets of partitions that are deleted, and those that
    /// nobody has needed for `retention_ms`. Without a time that the nodes agree on, no offset is old.
    pub fn unneeded(
        &self,
        is_deleted: impl Fn(GroupId) -> bool,
        now: Option<Wall>,
        retention_ms: i64,
    ) -> Vec<GroupCommand> {
        let mut commands = Vec::new();
        for (name, group) in &self.groups {
            let mut expire = |seen: &[Seen], unless_changed: Option<Unchanged>| {
                let action = Action::ExpireOffsets(ExpireOffsets { seen: seen.to_vec(), unless_changed });
                commands.push(GroupCommand { group: name.clone(), user: None, action });
            };
            let seen = |(topic, partition, committed): (&str, PartitionIndex, &Committed)| Seen {
                topic: topic.into(),
                partition,
                committed: committed.committed,
            };
            let deleted = group.offsets.iter().filter(|(_, _, committed)| is_deleted(committed.position.log));
            let deleted: Vec<Seen> = deleted.map(seen).collect();
            if group.is_unused() {
                expire(&[], None);
            }
            deleted.chunks(EXPIRED_AT_ONCE).for_each(|some| expire(some, None));
            let idle = now
                .map(|now| group.idle_offsets(now, retention_ms).map(seen).collect::<Vec<Seen>>())
                .unwrap_or_default();
            let unchanged = Unchanged { phase: group.phase, generation: group.generation };
            idle.chunks(EXPIRED_AT_ONCE).for_each(|some| expire(some, Some(unchanged)));
        }
        commands
    }

    pub(super) fn group_mut(&mut self, name: &GroupName) -> Option<&mut ClassicGroup> {
        self.groups.get_mut(name)
    }

    pub(super) fn group_or_new(&mut self, name: &GroupName, user: Option<UserId>) -> &mut ClassicGroup {
        let group = self.groups.entry(name.clone()).or_default();
        group.owner = group.owner.or(user);
        group
    }

    pub(super) fn remove(&mut self, name: &GroupName) {
        self.groups.remove(name);
    }

    pub(super) fn drop_if_unused(&mut self, name: &GroupName) {
        if self.groups.get(name).is_some_and(ClassicGroup::is_unused) {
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
        let mut state = Self { level, groups, time, bytes: Shares::default(), pending };
        state.bytes = state.groups.keys().map(|name| state.size_of(name, false)).collect();
        Ok(state)
    }
}
