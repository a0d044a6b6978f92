//! A group whose partitions the coordinator assigns (KIP-848).
//!
//! Owns the members, the group epoch and the target assignment. The leader computes targets ([`targets`]), and each
//! member moves towards its target in its own heartbeats ([`member`]).
//!
//! Invariants: no member's epoch is above the target's, and the target's is not above the group's. In an exclusive
//! group, a member gets a partition only while no other member holds it. A member is taken out of the group
//! for every change of its size, which keeps the indexes and the byte count right.

pub mod assignors;
pub mod member;
pub(super) mod migration;
mod patterns;
pub(super) mod targets;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
};

use kauri_base::{
    codec::{Codec, CodecError, Decoder},
    ids::{ImageVersion, LogIndex, PartitionIndex, TopicId},
};

use self::{
    assignors::Assignor,
    member::{DeferredJoin, HELD_PARTITION_BYTES, Member, Partition, Partitions, Settings, Subscription},
};
use super::{
    any_group::Session,
    commands::SetTarget,
    names::{InstanceId, MemberId},
    offsets::Positions,
    reply::{GroupReply, Membership, Refusal, Replies, Waiter},
    subscription::NAMES_MAX,
};

/// The different subscriptions with a regular expression in one group. Each may stand for all topics of the cluster.
const REGEX_SUBSCRIPTIONS_MAX: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedGroup {
    header: Header,
    topics: Topics,
    members: BTreeMap<MemberId, Member>,
    /// How many members hold each partition. In an exclusive group, only false claims at an upgrade make it exceed 1.
    holders: BTreeMap<Partition, usize>,
    instances: BTreeMap<InstanceId, MemberId>,
    /// The different subscriptions, with the number of their members. Those share one allocation.
    subscriptions: BTreeMap<Arc<Subscription>, usize>,
    /// The topic names in those.
    names: usize,
    classic_members: usize,
    /// The bytes of members and topics.
    bytes: usize,
}

/// The topics of the target, and earlier ones that members still hold.
pub type Topics = BTreeMap<TopicId, AssignedTopic>;

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Header {
        is_exclusive: bool,
        /// Starts at 1, because a member with epoch 0 has not joined.
        epoch: i32,
        target_epoch: i32,
        /// The version of the metadata that the target was computed from.
        metadata_version: ImageVersion,
        /// The entry that created the group, set its target or replaced a member. A new target names the one it saw.
        base: LogIndex,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AssignedTopic {
        pub name: Box<str>,
        /// The number of partitions in the target; 0 if the topic is listed only because a member holds some.
        pub partitions: u32,
    }
}

impl ManagedGroup {
    /// An empty group. If it `is_exclusive`, a partition is revoked from one member before the next one gets it.
    pub(super) fn new(is_exclusive: bool, epoch: i32, base: LogIndex) -> Self {
        let epoch = epoch.max(1);
        Self::with(Header { is_exclusive, epoch, target_epoch: epoch, metadata_version: ImageVersion(0), base })
    }

    fn with(header: Header) -> Self {
        Self {
            header,
            topics: Topics::new(),
            members: BTreeMap::new(),
            holders: BTreeMap::new(),
            instances: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            names: 0,
            classic_members: 0,
            bytes: 0,
        }
    }

    pub fn epoch(&self) -> i32 {
        self.header.epoch
    }

    pub fn target_epoch(&self) -> i32 {
        self.header.target_epoch
    }

    pub fn is_exclusive(&self) -> bool {
        self.header.is_exclusive
    }

    pub fn members(&self) -> &BTreeMap<MemberId, Member> {
        &self.members
    }

    pub fn topics(&self) -> &Topics {
        &self.topics
    }

    /// The current member with this instance id.
    pub fn static_member(&self, instance: &InstanceId) -> Option<&MemberId> {
        self.instances.get(instance)
    }

    /// Whether members or subscriptions have changed since the target was computed.
    pub fn is_target_stale(&self) -> bool {
        self.header.target_epoch < self.header.epoch
    }

    /// Whether the member has all partitions that it will get, and no others.
    pub fn is_settled(&self, member: &Member) -> bool {
        !self.is_target_stale() && member.has_reached(self.header.target_epoch)
    }

    /// The state, by Kafka's name.
    pub fn state_name(&self) -> &'static str {
        if self.members.is_empty() {
            "Empty"
        } else if !self.is_exclusive() || self.members.values().all(|member| self.is_settled(member)) {
            "Stable"
        } else if self.is_target_stale() {
            "Assigning"
        } else {
            "Reconciling"
        }
    }

    /// The assignor that most members name. A tie goes to the default.
    pub fn assignor(&self) -> Assignor {
        let votes = |assignor| self.members.values().filter(|it| it.settings.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    /// The topics that members subscribe to by name.
    pub fn subscribed_names(&self) -> BTreeSet<&str> {
        self.subscriptions.keys().flat_map(|subscription| &subscription.names).map(|name| &**name).collect()
    }

    /// The regular expression of each subscription that has one.
    fn regexes(&self) -> impl Iterator<Item = &str> {
        self.subscriptions.keys().filter_map(|subscription| subscription.regex.as_deref())
    }

    /// The subscribed topics; `None` while a regular expression may be unresolved.
    pub(super) fn topics_read(&self) -> Option<BTreeSet<&str>> {
        if self.is_target_stale() && self.regexes().next().is_some() {
            return None;
        }
        let mut read = self.subscribed_names();
        read.extend(self.topics.values().filter(|topic| topic.partitions > 0).map(|topic| &*topic.name));
        Some(read)
    }

    /// Whether the limits on names and regular expressions admit this subscription in place of that of a member.
    pub(super) fn admits(&self, subscription: &Subscription, replaces: Option<&MemberId>) -> bool {
        let old = replaces.map(|id| &self.members[id].settings.subscription);
        let freed = old.filter(|old| self.subscriptions[*old] == 1).map_or(0, |old| old.names.len());
        self.subscriptions.contains_key(subscription)
            || self.names - freed + subscription.names.len() <= NAMES_MAX
                && (subscription.regex.is_none() || self.regexes().count() < REGEX_SUBSCRIPTIONS_MAX)
    }

    /// The number of topic names in the different subscriptions.
    pub(super) fn names(&self) -> usize {
        self.names
    }

    pub(super) fn has_only_classic_members(&self) -> bool {
        self.classic_members > 0 && self.classic_members == self.members.len()
    }

    /// The sender of a request, if it is a member and, if static, is not fenced.
    pub(super) fn check_member(&self, id: &MemberId, instance: Option<&InstanceId>) -> Result<&Member, Refusal> {
        match instance.map(|instance| self.instances.get(instance)) {
            Some(None) => Err(Refusal::UnknownMember),
            Some(Some(current)) if current != id => Err(Refusal::FencedInstance),
            Some(Some(_)) | None => self.members.get(id).ok_or(Refusal::UnknownMember),
        }
    }

    /// Checks that the sender is a member with exactly this epoch.
    pub fn check_epoch(&self, id: &MemberId, epoch: i32) -> Result<(), Refusal> {
        match self.check_member(id, None)? {
            member if member.epoch == epoch && !member.is_away => Ok(()),
            member if member.is_classic() => Err(Refusal::IllegalGeneration),
            _ => Err(Refusal::StaleEpoch),
        }
    }

    /// Checks a commit. An older epoch is accepted for partitions that the member has held since then (KIP-1251).
    pub(super) fn check_commit(&self, id: &MemberId, epoch: i32, topics: &Positions) -> Result<(), Refusal> {
        let Err(refusal) = self.check_epoch(id, epoch) else { return Ok(()) };
        let Some(member) = self.members.get(id).filter(|it| epoch < it.epoch && !it.is_away) else {
            return Err(refusal);
        };
        let held = member.held().filter(|(_, since)| **since <= epoch);
        let held: BTreeSet<_> = held.map(|(partition, _)| self.named(partition)).collect();
        let is_held = topics
            .iter()
            .all(|(topic, partitions)| partitions.iter().all(|(index, _)| held.contains(&(&**topic, *index))));
        if is_held { Ok(()) } else { Err(refusal) }
    }

    /// A partition of a member's target or assignment, by the name of its topic.
    fn named(&self, (topic, index): &Partition) -> (&str, PartitionIndex) {
        (&self.topics[topic].name, *index)
    }

    /// Whether a heartbeat that reports these partitions moves the member towards its target.
    pub(super) fn can_reconcile(&self, member: &Member, owned: Option<&Partitions>) -> bool {
        if !member.revoking.is_empty() {
            return !member.is_revoking(owned);
        }
        member.epoch != self.header.target_epoch
            || member.assigned.len() < member.target.len() && member.missing().any(|it| self.is_free(it))
    }

    fn is_free(&self, partition: &Partition) -> bool {
        !self.header.is_exclusive || !self.holders.contains_key(partition)
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = Session<'_>> {
        self.members.iter().map(|(id, member)| {
            let rebalancing_epoch =
                if member.is_classic() { self.must_rejoin(member) } else { !member.revoking.is_empty() };
            Session {
                id,
                profile: &member.settings.profile,
                active: member.active,
                silent_ms: member.silent_ms,
                waiter: member.deferred_join.map(|held| held.waiter),
                rebalancing_epoch: rebalancing_epoch.then_some(member.epoch),
            }
        })
    }

    /// The bytes that the group is charged for: at least its encoded size.
    pub(super) fn bytes(&self) -> usize {
        Self::BYTES_MIN + self.bytes
    }

    /// Makes the leader compute a new target.
    pub(super) fn raise_epoch(&mut self) {
        if self.header.epoch == i32::MAX {
            // Count from the start. Members are fenced, and rejoin with the partitions that they hold.
            (self.header.epoch, self.header.target_epoch) = (1, 1);
            for member in self.members.values_mut() {
                (member.epoch, member.previous_epoch) = (0, 0);
                member.assigned.values_mut().chain(member.revoking.values_mut()).for_each(|since| *since = 1);
                member.deferred_join.iter_mut().for_each(|held| held.epoch = 1);
            }
        }
        self.header.epoch += 1;
    }

    /// Adds a member or updates it, and raises the epoch if the assignor's input changes. The member takes the place
    /// and the partitions of `replaces`, which is `id` itself for a known member.
    pub(super) fn admit(
        &mut self,
        id: &MemberId,
        replaces: Option<&MemberId>,
        settings: Settings,
        index: LogIndex,
        out: &mut Replies,
    ) {
        let is_changed = replaces.is_none_or(|known| !self.members[known].settings.has_same_assignor_input(&settings));
        if is_changed {
            self.raise_epoch();
        }
        let Some(known) = replaces else { return self.insert(id.clone(), Member::new(settings, index)) };
        let has_moved = self.members[known].settings.profile.viewer != settings.profile.viewer;
        let mut member = Member { settings, is_away: false, active: index, silent_ms: 0, ..self.delete(known) };
        if let Some(held) = member.deferred_join.take() {
            held.waiter.respond(Err(if known == id { Refusal::Retry } else { Refusal::FencedInstance }), out);
        }
        if known != id || has_moved {
            self.header.base = index;
        }
        self.insert(id.clone(), member);
    }

    /// Notes that the member knows its current epoch, if that may rise now.
    pub(super) fn confirm_epoch(&mut self, id: &MemberId) {
        if let Some(member) = self.members.get_mut(id).filter(|member| member.epoch < self.header.epoch) {
            member.previous_epoch = member.epoch;
        }
    }

    /// Moves the member towards its target, given the partitions that it owns. Returns whether its epoch or its
    /// assignment has changed.
    pub(super) fn reconcile(&mut self, id: &MemberId, owned: Option<&Partitions>) -> bool {
        if !self.can_reconcile(&self.members[id], owned) {
            return false;
        }
        sometimes!(MemberReconciled);
        let nothing = Partitions::new();
        let owned = if self.header.is_exclusive { owned } else { Some(&nothing) };
        let mut member = self.take(id);
        member.reconcile(self.header.target_epoch, owned, |partition| self.is_free(partition));
        self.put(id.clone(), member);
        true
    }

    /// Responds to the join of a member that owns nothing, as soon as the target includes the member.
    pub(super) fn respond_or_defer(&mut self, id: &MemberId, waiter: Waiter, out: &mut Replies) {
        if self.is_target_stale() {
            let member =
                Member { deferred_join: Some(DeferredJoin { waiter, epoch: self.header.epoch }), ..self.take(id) };
            self.put(id.clone(), member);
        } else {
            self.respond_to_join(id, waiter, out);
        }
    }

    /// Responds to the held joins that raised the group epoch to at most `epoch`.
    pub(super) fn respond_to_joins(&mut self, epoch: i32, out: &mut Replies) {
        let held = self.members.iter().filter_map(|(id, member)| Some((id, member.deferred_join?)));
        let due: Vec<_> = held.filter(|(_, held)| held.epoch <= epoch).map(|(id, held)| (id.clone(), held)).collect();
        if due.iter().any(|(id, _)| self.may_repeat_epoch(id)) {
            self.header.target_epoch += 1;
        }
        for (id, held) in due {
            let member = Member { deferred_join: None, ..self.take(&id) };
            self.put(id.clone(), member);
            self.respond_to_join(&id, held.waiter, out);
        }
    }

    /// Whether the target's epoch may be one that this new member had before it left and rejoined. Its commits from that
    /// time would be valid again, so the target must take the next epoch first. The leave and the join took one each.
    fn may_repeat_epoch(&self, id: &MemberId) -> bool {
        let member = &self.members[id];
        let is_new = self.header.is_exclusive && member.epoch == 0 && !member.is_classic();
        is_new && member.deferred_join.is_some_and(|held| held.epoch - 1 > self.header.target_epoch)
    }

    fn respond_to_join(&mut self, id: &MemberId, waiter: Waiter, out: &mut Replies) {
        self.reconcile(id, Some(&Partitions::new()));
        let member = &self.members[id];
        let reply = if member.is_classic() {
            GroupReply::Joined(migration::joined(id, member))
        } else {
            GroupReply::Member(Membership { epoch: member.epoch, assignment: Some(member.assignment()) })
        };
        waiter.respond(Ok(reply), out);
    }

    /// A static member leaves. Its successor gets its partitions, unless its session ends first.
    pub(super) fn suspend(&mut self, id: &MemberId, index: LogIndex, out: &mut Replies) {
        if self.may_repeat_epoch(id) {
            self.header.target_epoch += 1;
        }
        let mut member = Member { is_away: true, active: index, ..self.take(id) };
        if let Some(held) = member.deferred_join.take() {
            held.waiter.respond(Err(Refusal::UnknownMember), out);
        }
        self.put(id.clone(), member);
        self.reconcile(id, Some(&Partitions::new()));
    }

    /// Removes a member, which frees its partitions.
    pub(super) fn remove(&mut self, id: &MemberId, out: &mut Replies) {
        if let Some(held) = self.delete(id).deferred_join {
            held.waiter.respond(Err(Refusal::UnknownMember), out);
        }
        self.raise_epoch();
        if self.members.is_empty() {
            self.header.target_epoch = self.header.epoch;
            self.set_topics(Topics::new());
        }
    }

    /// Removes the members whose joins are held and who subscribe to a topic that has no room for the group.
    pub(super) fn refuse_joins(&mut self, topic: &str, out: &mut Replies) {
        let held = self.members.iter().filter(|(_, member)| member.settings.subscription.names.contains(topic));
        let held: Vec<_> = held.filter_map(|(id, member)| Some((id.clone(), member.deferred_join?))).collect();
        for (id, held) in held {
            held.waiter.respond(Err(Refusal::GroupFull), out);
            let member = Member { deferred_join: None, ..self.take(&id) };
            self.put(id.clone(), member);
            self.remove(&id, out);
        }
    }

    pub(super) fn record_silence(&mut self, id: &MemberId, silent_ms: u32) {
        if let Some(member) = self.members.get_mut(id) {
            member.silent_ms = silent_ms;
        }
    }

    /// An upper bound on the bytes that a target adds; 0 if it adds none.
    pub(super) fn growth(&self, target: &SetTarget) -> usize {
        let known = target.changes.iter().filter_map(|(id, new)| Some((&self.members.get(id)?.target, new)));
        let (before, after) = known.fold((0, 0), |sums, (old, new)| (sums.0 + old.len(), sums.1 + new.len()));
        let new_topics = target.topics.iter().flatten().filter(|(id, _)| !self.topics.contains_key(id));
        after.saturating_sub(before) * (Partition::BYTES_MIN + HELD_PARTITION_BYTES)
            + new_topics.map(|(_, topic)| topic_bytes(topic)).sum::<usize>()
    }

    /// Installs a target, unless it was computed from an older target or from older metadata.
    pub(super) fn set_target(&mut self, target: SetTarget, index: LogIndex, out: &mut Replies) {
        let SetTarget { base, epoch, metadata_version, topics, changes } = target;
        let header = self.header;
        // Without a change of members, the topics have changed. That takes an epoch too.
        let needs_epoch = epoch == header.target_epoch;
        if base != header.base
            || !(header.target_epoch..=header.epoch).contains(&epoch)
            || metadata_version < header.metadata_version
            || self.members.is_empty()
        {
            return;
        }
        sometimes!(TargetAssigned);
        if needs_epoch {
            self.raise_epoch();
        }
        let target_epoch = if needs_epoch { self.header.target_epoch + 1 } else { epoch };
        self.header = Header { target_epoch, metadata_version, base: index, ..self.header };
        for (id, target) in changes {
            if self.members.contains_key(&id) {
                let member = Member { target, ..self.take(&id) };
                self.put(id, member);
            }
        }
        let away: Vec<MemberId> = self.members.iter().filter(|(_, it)| it.is_away).map(|(id, _)| id.clone()).collect();
        for id in away {
            self.reconcile(&id, Some(&Partitions::new()));
        }
        let is_unused = |(id, topic): (&TopicId, &AssignedTopic)| topic.partitions == 0 && !self.is_held(*id);
        let kept = || self.topics.iter().any(is_unused).then(|| self.target_topics());
        if let Some(topics) = topics.or_else(kept) {
            self.set_topics(topics);
        }
        self.respond_to_joins(target_epoch, out);
    }

    fn target_topics(&self) -> Topics {
        self.topics.iter().filter(|(_, topic)| topic.partitions > 0).map(|(id, topic)| (*id, topic.clone())).collect()
    }

    /// Replaces the topics, and keeps the names of those that members still hold.
    fn set_topics(&mut self, topics: Topics) {
        for (id, topic) in std::mem::replace(&mut self.topics, topics) {
            self.bytes -= topic_bytes(&topic);
            if self.is_held(id) {
                self.topics.entry(id).or_insert(AssignedTopic { partitions: 0, ..topic });
            }
        }
        self.bytes += self.topics.values().map(topic_bytes).sum::<usize>();
    }

    fn is_held(&self, topic: TopicId) -> bool {
        self.holders.range((topic, PartitionIndex(0))..=(topic, PartitionIndex(i32::MAX))).next().is_some()
    }

    fn insert(&mut self, id: MemberId, mut member: Member) {
        let subscription = self.subscriptions.entry(member.settings.subscription);
        member.settings.subscription = Arc::clone(subscription.key());
        let count = subscription.or_default();
        *count += 1;
        if *count == 1 {
            self.names += member.settings.subscription.names.len();
        }
        if let Some(instance) = &member.settings.profile.instance {
            self.instances.insert(instance.clone(), id.clone());
        }
        self.classic_members += usize::from(member.is_classic());
        self.bytes += member.settings.bytes(&id);
        self.put(id, member);
    }

    fn delete(&mut self, id: &MemberId) -> Member {
        let member = self.take(id);
        if decrement(&mut self.subscriptions, Arc::clone(&member.settings.subscription)) == 0 {
            self.names -= member.settings.subscription.names.len();
        }
        if let Some(instance) = &member.settings.profile.instance {
            self.instances.remove(instance);
        }
        self.classic_members -= usize::from(member.is_classic());
        self.bytes -= member.settings.bytes(id);
        member
    }

    /// Takes a member out for a change that leaves its settings as they are.
    fn take(&mut self, id: &MemberId) -> Member {
        let member = self.members.remove(id).expect("the member to remove is in the group");
        member.held().for_each(|(partition, _)| _ = decrement(&mut self.holders, *partition));
        self.bytes -= member.bytes_without_settings();
        member
    }

    fn put(&mut self, id: MemberId, member: Member) {
        member.held().for_each(|(partition, _)| *self.holders.entry(*partition).or_default() += 1);
        self.bytes += member.bytes_without_settings();
        assert!(self.members.insert(id, member).is_none(), "a member is removed before it is reinserted");
    }

    /// Checks that epochs, topics and instance ids are consistent.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let Header { epoch, target_epoch, .. } = self.header;
        if !(1..=epoch).contains(&target_epoch) || self.members.values().any(|member| member.epoch > target_epoch) {
            return Err("the epochs of members, target and group do not decrease");
        }
        let mut partitions = self.members.values().flat_map(|member| &member.target).chain(self.holders.keys());
        if !partitions.all(|(topic, _)| self.topics.contains_key(topic)) {
            return Err("a group knows the names of its topics");
        }
        if self.members.values().filter(|it| it.settings.profile.instance.is_some()).count() != self.instances.len() {
            return Err("an instance id belongs to one member");
        }
        Ok(())
    }
}

impl Codec for ManagedGroup {
    const BYTES_MIN: usize = Header::BYTES_MIN + 4 + 4;

    fn encode(&self, out: &mut Vec<u8>) {
        self.header.encode(out);
        self.topics.encode(out);
        self.members.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut group = Self::with(from.read()?);
        group.set_topics(from.read()?);
        for (id, member) in from.read::<BTreeMap<MemberId, Member>>()? {
            group.insert(id, member);
        }
        group.check().map_err(CodecError::Value)?;
        Ok(group)
    }
}

fn topic_bytes(topic: &AssignedTopic) -> usize {
    TopicId::BYTES_MIN + AssignedTopic::BYTES_MIN + topic.name.len()
}

/// Returns the new count.
fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) -> usize {
    let Entry::Occupied(mut count) = counts.entry(key) else { unreachable!("a key that is decremented has a count") };
    *count.get_mut() -= 1;
    if *count.get() == 0 { count.remove() } else { *count.get() }
}
