//! A share group (KIP-932) in its coordinator: its members, and the partitions in which it has delivery state.
//!
//! The state itself lives in each partition. The coordinator records the change that it wants, its leader sends that
//! as an [`Order`] ([`orders`]), and the partition's response is recorded in turn.
//!
//! Invariants: every change has a higher state epoch than the group's earlier ones. A partition is assigned only while
//! its last reset is confirmed. A group is removed only after all partitions have confirmed their drops.

pub(super) mod assignor;
pub(super) mod orders;

use std::collections::BTreeMap;

use kauri_base::{
    ids::{GroupId, LogIndex, Offset, PartitionIndex, TopicId, UserId},
    time::Wall,
};
use kauri_protocol::messages::cut::{CutOffset, CutShareTopic};

use super::{
    managed::{ManagedGroup, member::Partition},
    names::GroupName,
    reply::{GroupReply, Refusal, Replies, Waiter},
};
use crate::{
    metadata::{MetadataImage, Topic},
    partition::share::{Start, StateChange, StateEpoch, StateReply},
};

/// The protocol type that ListGroups reports.
pub(super) const SHARE: &str = "share";
/// The name of the only assignor.
pub const ASSIGNOR: &str = "simple";

/// The requests of administrators that wait at a time. An older one has to retry.
const WAITERS_MAX: usize = 16;
/// What a group is charged for itself, for each topic, and for each partition with a pending change.
const GROUP_BYTES: usize = 32 + 24 * WAITERS_MAX;
const TOPIC_BYTES: usize = 32;
const PARTITION_BYTES: usize = 64;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ShareGroup {
        pub(super) members: ManagedGroup,
        /// The epoch of the last change.
        epoch: StateEpoch,
        topics: BTreeMap<TopicId, SharedTopic>,
        /// The changes that partitions have not confirmed yet.
        pending: BTreeMap<GroupId, Pending>,
        /// The requests that wait until nothing is pending.
        waiters: Vec<Waiter>,
        /// The group is removed when nothing is pending, unless it is used again before.
        is_deleted: bool,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    struct SharedTopic {
        name: Box<str>,
        /// How many partitions the topic had when the group first used it. Later ones are read from their beginning.
        first_count: u32,
        /// Each partition's Raft group, and the epoch of its confirmed state.
        partitions: Vec<(GroupId, Option<StateEpoch>)>,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Pending {
        epoch: StateEpoch,
        change: StateChange,
    }

    /// A topic as the leader saw it in the metadata.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SeenTopic {
        id: TopicId,
        name: Box<str>,
        partitions: Vec<GroupId>,
    }

    /// A partition's response to an [`Order`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Confirmation {
        pub partition: Partition,
        pub epoch: StateEpoch,
        pub reply: StateReply,
    }
}

/// A change of a group's state that the leader of a partition is asked for.
#[derive(Clone, Debug)]
pub struct Order {
    pub group: GroupName,
    pub owner: Option<UserId>,
    pub partition: Partition,
    /// The partition's Raft group.
    pub log: GroupId,
    pub epoch: StateEpoch,
    pub change: StateChange,
}

/// Restores a state that a partition has lost, without skipping a record. It changes nothing otherwise.
const RESTORE: StateChange = StateChange::Reset { start: Start::EARLIEST, keeps: true };

impl SeenTopic {
    pub fn of(topic: &Topic) -> Self {
        let partitions = topic.partitions.iter().map(|partition| partition.group).collect();
        Self { id: topic.id, name: topic.name.as_str().into(), partitions }
    }
}

impl ShareGroup {
    pub(super) fn new(members: ManagedGroup) -> Self {
        let (epoch, topics, pending, waiters, is_deleted) = Default::default();
        Self { members, epoch, topics, pending, waiters, is_deleted }
    }

    pub(super) fn empty(index: LogIndex) -> Self {
        Self::new(ManagedGroup::new(false, 1, index))
    }

    /// Whether the partition has confirmed the group's last reset.
    pub fn is_ready(&self, partition: Partition) -> bool {
        self.slot(partition).is_some_and(|(_, confirmed)| confirmed.is_some())
    }

    /// Whether the partition has a state, or is being given one.
    pub fn is_initialized(&self, partition: Partition) -> bool {
        let is_reset = |log| self.pending.get(&log).is_some_and(|pending| pending.change != StateChange::Drop);
        self.slot(partition).is_some_and(|(log, confirmed)| confirmed.is_some() || is_reset(log))
    }

    /// The topics in which the group has or had state.
    pub fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.topics.keys().copied()
    }

    /// What a backup must know besides the states in the partitions.
    pub fn at_cut(&self, name: &GroupName) -> impl Iterator<Item = CutShareTopic> {
        self.topics.iter().map(|(id, topic)| {
            let mut row = CutShareTopic { group: name.as_str().into(), topic_id: id.0, ..Default::default() };
            for (index, (log, confirmed)) in (0..).zip(&topic.partitions) {
                let (change, log) = (self.pending.get(log).map(|pending| pending.change), log.0.cast_signed());
                match change {
                    Some(StateChange::Reset { start: Start::At(start), keeps: false }) => {
                        row.resets.push(CutOffset { log, offset: start.0, ..Default::default() });
                    }
                    Some(StateChange::Drop) => row.is_dropped = true,
                    _ if confirmed.is_none() && index < topic.first_count => row.unstarted.push(log),
                    _ => {}
                }
            }
            row
        })
    }

    /// Whether recording this response would change anything.
    pub fn awaits(&self, Confirmation { partition, epoch, reply }: Confirmation) -> bool {
        self.slot(partition).is_some_and(|(log, confirmed)| match self.pending.get(&log) {
            Some(pending) => pending.epoch == epoch,
            None => confirmed == Some(epoch) && matches!(reply, StateReply::Passed(_)),
        })
    }

    /// Whether no partition has a state of the group, or is about to get one.
    pub(super) fn is_unused(&self) -> bool {
        self.topics.is_empty()
    }

    /// Whether the group was deleted, and nothing is left of it in any partition.
    pub(super) fn is_gone(&self) -> bool {
        self.is_deleted && self.is_unused() && self.members.members().is_empty()
    }

    /// The bytes that the group is charged for: at least its encoded size.
    pub(super) fn bytes(&self) -> usize {
        let topics = self.topics.values().map(|it| topic_bytes(&it.name, it.partitions.len()));
        self.members.bytes() + GROUP_BYTES + topics.sum::<usize>()
    }

    /// By how many bytes a group grows if it uses these topics.
    pub(super) fn growth<'a>(group: Option<&Self>, topics: impl Iterator<Item = &'a SeenTopic>) -> usize {
        let known = |id| group.and_then(|group| group.topics.get(id));
        let known = |id| known(id).map_or(0, |it| topic_bytes(&it.name, it.partitions.len()));
        topics.map(|it| topic_bytes(&it.name, it.partitions.len()).saturating_sub(known(&it.id))).sum()
    }

    /// Gives a state to the partitions of a topic that have none.
    pub(super) fn initialize(&mut self, topic: SeenTopic, start: Start, now: Wall) {
        let (id, epoch) = (topic.id, self.next_epoch(now));
        self.add_topic(topic);
        let SharedTopic { first_count, partitions, .. } = &self.topics[&id];
        for (index, (log, _)) in (0..).zip(partitions).filter(|(_, (_, confirmed))| confirmed.is_none()) {
            let start = if index < *first_count { start } else { Start::EARLIEST };
            // A state that `kauri recover` has made this coordinator forget is kept.
            self.pending.entry(*log).or_insert(Pending { epoch, change: StateChange::Reset { start, keeps: true } });
        }
    }

    /// Moves the start offsets of some partitions of a topic.
    pub(super) fn alter(&mut self, topic: SeenTopic, starts: &[(PartitionIndex, Offset)], now: Wall) {
        let (id, epoch) = (topic.id, self.next_epoch(now));
        self.add_topic(topic);
        for &(index, start) in starts {
            self.request((id, index), epoch, StateChange::Reset { start: Start::At(start), keeps: false });
        }
    }

    /// Drops the states of a topic.
    pub(super) fn drop_topic(&mut self, id: TopicId, now: Wall) {
        let (count, epoch) = (self.topics.get(&id).map_or(0, |topic| topic.partitions.len()), self.next_epoch(now));
        for index in (0..).map(PartitionIndex).take(count) {
            if self.is_initialized((id, index)) {
                self.request((id, index), epoch, StateChange::Drop);
            }
        }
    }

    pub(super) fn delete(&mut self, now: Wall) {
        self.topics().collect::<Vec<_>>().into_iter().for_each(|id| self.drop_topic(id, now));
        self.is_deleted = true;
    }

    /// Forgets a deleted topic, whose states went with its partitions.
    pub(super) fn forget(&mut self, id: TopicId) {
        for (log, _) in self.topics.remove(&id).into_iter().flat_map(|topic| topic.partitions) {
            self.pending.remove(&log);
        }
    }

    /// Records the responses of partitions.
    pub(super) fn confirm(&mut self, confirmations: &[Confirmation], now: Wall, out: &mut Replies) {
        let mut has_changed = false;
        for &confirmation in confirmations {
            let Confirmation { partition, epoch, reply } = confirmation;
            let Some((log, _)) = self.slot(partition).filter(|_| self.awaits(confirmation)) else { continue };
            let change = self.pending.remove(&log).map_or(RESTORE, |pending| pending.change);
            match reply {
                StateReply::Applied if change == StateChange::Drop => {}
                StateReply::Applied => {
                    self.slot_mut(partition).expect("the share partition's slot was just found").1 = Some(epoch);
                    has_changed = true;
                }
                StateReply::Passed(passed) => {
                    self.epoch = self.epoch.max(passed);
                    let epoch = self.next_epoch(now);
                    self.request(partition, epoch, change);
                }
                StateReply::Full => self.members.refuse_joins(&self.topics[&partition.0].name, out),
            }
        }
        if has_changed && !self.members.members().is_empty() {
            self.members.raise_epoch();
        }
    }

    /// Responds to a request as soon as no change is pending.
    pub(super) fn hold(&mut self, waiter: Waiter, out: &mut Replies) {
        if self.waiters.len() == WAITERS_MAX {
            self.waiters.remove(0).respond(Err(Refusal::Retry), out);
        }
        self.waiters.push(waiter);
        self.finish_changes(out);
    }

    /// If no change is pending, responds to the held requests and forgets the topics without state.
    pub(super) fn finish_changes(&mut self, out: &mut Replies) {
        if self.pending.is_empty() {
            self.topics.retain(|_, topic| topic.partitions.iter().any(|(_, confirmed)| confirmed.is_some()));
            self.waiters.drain(..).for_each(|waiter| waiter.respond(Ok(GroupReply::Done), out));
        }
    }

    /// Epochs grow with time, so that a group that is created again starts above its predecessor's.
    fn next_epoch(&mut self, now: Wall) -> StateEpoch {
        self.epoch = StateEpoch(self.epoch.0.saturating_add(1).max(now.0.try_into().unwrap_or(0)));
        self.epoch
    }

    fn add_topic(&mut self, SeenTopic { id, name, partitions }: SeenTopic) {
        self.is_deleted = false;
        let first_count = partitions.len() as u32;
        let known = self.topics.entry(id).or_insert(SharedTopic { name, first_count, partitions: Vec::new() });
        let added = partitions.into_iter().skip(known.partitions.len());
        known.partitions.extend(added.map(|log| (log, None)));
    }

    fn request(&mut self, partition: Partition, epoch: StateEpoch, change: StateChange) {
        if let Some((log, confirmed)) = self.slot_mut(partition) {
            *confirmed = None;
            let log = *log;
            self.pending.insert(log, Pending { epoch, change });
        }
    }

    fn slot(&self, (topic, index): Partition) -> Option<(GroupId, Option<StateEpoch>)> {
        self.topics.get(&topic)?.partitions.get(usize::try_from(index.0).ok()?).copied()
    }

    fn slot_mut(&mut self, (topic, index): Partition) -> Option<&mut (GroupId, Option<StateEpoch>)> {
        self.topics.get_mut(&topic)?.partitions.get_mut(usize::try_from(index.0).ok()?)
    }

    /// Every partition of the group's topics, with its Raft group and the epoch of its confirmed state.
    fn slots(&self) -> impl Iterator<Item = (Partition, GroupId, Option<StateEpoch>)> {
        self.topics.iter().flat_map(|(id, topic)| {
            (0..)
                .zip(&topic.partitions)
                .map(|(index, (log, confirmed))| ((*id, PartitionIndex(index)), *log, *confirmed))
        })
    }

    /// The subscribed topics that have a partition without a confirmed state.
    pub(super) fn unready_topics<'a>(&self, image: &'a MetadataImage) -> Vec<&'a Topic> {
        let subscribed = self.members.subscribed_names().into_iter().filter_map(|name| image.topic_by_name(name));
        let is_ready = |topic: &Topic| {
            self.topics.get(&topic.id).is_some_and(|known| {
                known.partitions.len() >= topic.partitions.len() && known.partitions.iter().all(|(_, it)| it.is_some())
            })
        };
        // Internal topics hold no records.
        subscribed.map(|topic| &**topic).filter(|topic| !topic.is_internal() && !is_ready(topic)).collect()
    }

    /// One more than the highest partition of a topic that can be assigned.
    pub(super) fn assignable(&self, topic: TopicId) -> u32 {
        let last = self.topics.get(&topic).and_then(|topic| topic.partitions.iter().rposition(|(_, it)| it.is_some()));
        last.map_or(0, |last| last as u32 + 1)
    }
}

fn topic_bytes(name: &str, partitions: usize) -> usize {
    TOPIC_BYTES + name.len() + partitions * PARTITION_BYTES
}
