//! The immutable image of the cluster that a node reads.
//!
//! A clone only increments a few reference counts. [`MetadataImage::changes_since`] skips parts that two images share.
//!
//! Invariant: every allocated group id belongs to exactly one live topic or is in `deleted`. So a group is known to be
//! deleted only if an image proves it; an image that merely does not list a group proves nothing.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use kauri_base::ids::{
    AssignmentNumber, ClusterId, DirectoryId, FeatureLevel, GroupId, ImageVersion, NodeId, PartitionIndex, ReplicaId,
    TopicId, UserId,
};
use kauri_base::{codec::Codec, fair_limits::FairLimits, limits::CONFIG_TEXT_BYTES_MAX, time::Wall};

use super::{
    creation::{GroupCreation, GroupMember},
    dynamic_config::DynamicConfigs,
    group_config::{GroupConfig, GroupConfigs},
    node::{Node, NodeIntent},
    partition::{Partition, Replica},
    refusal::Refusal,
    security::SecurityState,
    tier::TierState,
    topic::{Topic, TopicName},
    topic_config::TopicConfigs,
};

/// The byte budget for topic metadata (names, configurations and partitions), shared by all authenticated users.
const TOPICS_BYTES_MAX: usize = 24 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetadataImage {
    pub(super) level: FeatureLevel,
    pub(super) upgraded_at: Option<Wall>,
    pub(super) version: ImageVersion,
    pub(super) cluster: Option<ClusterId>,
    pub(super) nodes: Arc<BTreeMap<NodeId, Arc<Node>>>,
    /// The assignment number of [`MetadataImage::metadata_members`].
    pub(super) assignment: AssignmentNumber,
    /// The data directories of removed nodes.
    pub(super) removed: Arc<BTreeMap<DirectoryId, NodeId>>,
    pub(super) has_resized: bool,
    pub(super) topics: Arc<Topics>,
    pub(super) deleted: Arc<DeletedGroups>,
    pub(super) dynamic_configs: Arc<DynamicConfigs>,
    pub(super) group_configs: Arc<GroupConfigs>,
    pub(super) transaction_version: u8,
    pub(super) security: SecurityState,
    pub(super) tier: Arc<TierState>,
    /// The tiered topics that were deleted last, the oldest first. Empty below feature level 2.
    pub(super) deleted_tiered: Arc<Vec<TopicId>>,
}

/// All topics, with their lookup indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Topics {
    pub(super) by_id: BTreeMap<TopicId, Arc<Topic>>,
    pub(super) by_name: BTreeMap<TopicName, TopicId>,
    /// Collision key (see [`TopicName::collision_key`]) to the topic that has it.
    pub(super) by_collision_key: BTreeMap<Arc<str>, TopicId>,
    /// Maps the first group id of each [`Run`] to its topic and partition.
    pub(super) runs: BTreeMap<GroupId, (TopicId, PartitionIndex)>,
    pub(super) partition_count: usize,
    /// The replicas that those were created with.
    replica_count: usize,
    /// The total [`Footprint`] of each owner's topics, here and in the next two fields.
    bytes: FairLimits,
    text_bytes: FairLimits,
    /// The number of partitions of each owner. Topics without an owner are not counted.
    partitions: FairLimits,
}

/// The partition budget of all users, per node. Three nodes on two processors stayed responsive with 30,000 partitions,
/// and stalled with 70,000.
const SHARED_PARTITIONS_PER_NODE: usize = 16_000;

/// How much of the metadata size limits one topic uses.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Footprint {
    /// The approximate encoded size. Moves do not change it.
    bytes: usize,
    /// The size of the free-text configuration values.
    text_bytes: usize,
    partitions: usize,
}

impl Footprint {
    /// The approximate encoded size of a partition with three replicas.
    const PARTITION_BYTES: usize = 128;

    pub(super) fn new(name: &TopicName, configs: &TopicConfigs, partitions: usize) -> Self {
        let bytes = name.as_str().len() + configs.to_bytes().len() + partitions * Self::PARTITION_BYTES;
        Self { bytes, text_bytes: configs.text_bytes(), partitions }
    }

    pub(super) fn of(topic: &Topic) -> Self {
        Self::new(&topic.name, &topic.configs, topic.partitions.len())
    }
}

/// Partitions of one topic with consecutive group ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) first: GroupId,
    pub(super) last: GroupId,
    /// The index of the run's first partition.
    pub(super) index: PartitionIndex,
}

record! {
    /// The group ids of deleted topics, as inclusive, non-adjacent ranges. Groups that are created together have
    /// consecutive ids, so the set stays small.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct DeletedGroups(pub(super) BTreeMap<GroupId, GroupId>);
}

impl MetadataImage {
    /// The image before the cluster is formed.
    pub fn empty() -> Self {
        Self::default()
    }

    /// The log index of the last change to the image; zero if there was none.
    pub fn version(&self) -> ImageVersion {
        self.version
    }

    /// The cluster's feature level. Leaders raise their groups to it.
    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    /// The highest feature level that every node supports.
    pub fn common_level(&self) -> FeatureLevel {
        self.nodes().map(Node::newest_level).min().unwrap_or_default()
    }

    /// The time since which all nodes support a feature level above the cluster's.
    pub fn upgraded_at(&self) -> Option<Wall> {
        self.upgraded_at
    }

    /// The finalized `transaction.version`. It only grows, and is 0 until all nodes have registered.
    pub fn transaction_version(&self) -> u8 {
        self.transaction_version
    }

    /// `None` until the cluster is formed.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// The broker configurations that clients have set.
    pub fn dynamic_configs(&self) -> &DynamicConfigs {
        &self.dynamic_configs
    }

    /// The configuration of the consumer group or share group with this name, which need not exist.
    pub fn group_config(&self, group: &str) -> GroupConfig<'_> {
        self.group_configs.of(group, &self.dynamic_configs)
    }

    /// The names of the groups that have set a configuration, in order.
    pub fn configured_groups(&self) -> impl Iterator<Item = &str> {
        self.group_configs.names()
    }

    /// Access rules, users and quotas.
    pub fn security(&self) -> &SecurityState {
        &self.security
    }

    pub fn node(&self, node: NodeId) -> Option<&Node> {
        self.nodes.get(&node).map(Arc::as_ref)
    }

    /// All members in the order of their id, up or not.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> + Clone {
        self.nodes.values().map(Arc::as_ref)
    }

    /// The target members of the metadata group, ordered by node.
    pub fn metadata_members(&self) -> Vec<GroupMember> {
        let member = |node: &Node| GroupMember {
            replica: node.metadata_replica,
            node: node.id,
            directory: node.directory,
            voter: node.voter,
        };
        self.nodes().map(member).collect()
    }

    pub fn metadata_assignment(&self) -> AssignmentNumber {
        self.assignment
    }

    /// The data directories of removed nodes, which can never rejoin. A node id can, with an empty directory.
    pub fn removed_directories(&self) -> &BTreeMap<DirectoryId, NodeId> {
        &self.removed
    }

    /// Whether a node has ever joined, changed its host or begun to leave. Until then the numbers of voters and
    /// replicas stay as configured.
    pub fn has_resized(&self) -> bool {
        self.has_resized
    }

    /// The image as it would be if these nodes had this intent.
    #[must_use]
    pub fn with_intent(&self, nodes: &[NodeId], intent: NodeIntent) -> Self {
        let mut image = self.clone();
        for node in Arc::make_mut(&mut image.nodes).values_mut().filter(|node| nodes.contains(&node.id)) {
            Arc::make_mut(node).intent = intent;
        }
        image
    }

    /// The nodes that are not being removed from the cluster.
    pub fn staying_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes().filter(|node| node.intent != NodeIntent::Leaving)
    }

    /// Whether two members are on one host. A node shares its host with itself.
    pub fn share_host(&self, one: NodeId, other: NodeId) -> bool {
        self.node(one).zip(self.node(other)).is_some_and(|(one, other)| one.host() == other.host())
    }

    /// The pairs of `nodes` that are on one host.
    pub fn neighbours(&self, nodes: &[NodeId]) -> impl Iterator<Item = (NodeId, NodeId)> {
        let pairs = (0..nodes.len()).flat_map(move |at| nodes[..at].iter().map(move |earlier| (*earlier, nodes[at])));
        pairs.filter(|(one, other)| self.share_host(*one, *other))
    }

    /// The partitions of all topics, in the order of topic names.
    pub fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.topics().flat_map(|topic| &topic.partitions)
    }

    pub fn partition_of_group(&self, group: GroupId) -> Option<&Partition> {
        let (topic, index) = self.topic_of_group(group)?;
        topic.partition(index)
    }

    /// The number of partition replicas on the node, including incoming and leaving ones.
    pub fn replicas_on(&self, node: NodeId) -> usize {
        self.partitions().flat_map(Partition::all_replicas).filter(|replica| replica.node == node).count()
    }

    pub fn is_live(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(Node::is_live)
    }

    pub fn topic(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.topics.by_id.get(&id)
    }

    pub fn topic_by_name(&self, name: &str) -> Option<&Arc<Topic>> {
        self.topics.by_name.get(name).map(|id| &self.topics.by_id[id])
    }

    /// All topics in the order of their names.
    pub fn topics(&self) -> impl ExactSizeIterator<Item = &Arc<Topic>> {
        self.topics.by_name.values().map(|id| &self.topics.by_id[id])
    }

    /// The topics whose names follow `name`, in order; all topics for `None`.
    pub fn topics_after(&self, name: Option<&TopicName>) -> impl Iterator<Item = &Arc<Topic>> + use<'_> {
        let start = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.topics.by_name.range::<TopicName, _>((start, Bound::Unbounded)).map(|(_, id)| &self.topics.by_id[id])
    }

    pub fn partition_count(&self) -> usize {
        self.topics.partition_count
    }

    pub fn partition(&self, topic: TopicId, index: PartitionIndex) -> Option<&Partition> {
        self.topic(topic)?.partition(index)
    }

    /// The topic and partition of a live group.
    pub fn topic_of_group(&self, group: GroupId) -> Option<(&Arc<Topic>, PartitionIndex)> {
        let (first, (topic, index)) = self.topics.runs.range(..=group).next_back()?;
        let topic = &self.topics.by_id[topic];
        let index = PartitionIndex(i32::try_from(group.0 - first.0).ok()?.checked_add(index.0)?);
        // The group id may be past the end of the run.
        topic.partition(index).filter(|partition| partition.group == group).map(|_| (topic, index))
    }

    /// Whether the group existed and its topic was deleted.
    pub fn is_deleted(&self, group: GroupId) -> bool {
        self.deleted.contains(group)
    }

    /// Whether topics may have been deleted since `earlier`, including topics that were created after it.
    pub fn has_deletions_since(&self, earlier: &Self) -> bool {
        !Arc::ptr_eq(&self.deleted, &earlier.deleted)
    }

    /// The creation record of a live group.
    pub fn creation(&self, group: GroupId) -> Option<GroupCreation> {
        let (topic, index) = self.topic_of_group(group)?;
        topic.creation(index)
    }

    /// The changes between `earlier` and this image. Walks both topic lists, and skips unchanged topics.
    pub fn changes_since(&self, earlier: &Self) -> MetadataDelta {
        let mut delta = MetadataDelta::default();
        if !Arc::ptr_eq(&self.topics, &earlier.topics) {
            differences(&earlier.topics.by_id, &self.topics.by_id, |before, after| match (before, after) {
                (None, Some(after)) => delta.created.push(Arc::clone(after)),
                (Some(before), None) => delta.deleted.push(Arc::clone(before)),
                (Some(_), Some(after)) => delta.changed.push(Arc::clone(after)),
                (None, None) => {}
            });
        }
        if !Arc::ptr_eq(&self.nodes, &earlier.nodes) {
            differences(&earlier.nodes, &self.nodes, |before, after| {
                delta.nodes.extend(after.or(before).map(|node| node.id));
            });
        }
        delta
    }

    /// Checks the limits for a resized topic, and returns its new owner. A user who enlarges a topic becomes its owner,
    /// so the growth is not charged to the creator's share of the limits.
    pub(super) fn check_change(
        &self,
        topic: &Topic,
        user: Option<UserId>,
        after: Footprint,
    ) -> Result<Option<UserId>, Refusal> {
        let before = Footprint::of(topic);
        let grows = after.bytes > before.bytes || after.text_bytes > before.text_bytes;
        let owner = user.filter(|_| grows && !topic.is_internal()).or(topic.owner);
        self.check_room(owner, if owner == topic.owner { before } else { Footprint::default() }, after)?;
        Ok(owner)
    }

    /// Checks that the nodes together have the memory for these new partitions.
    pub(super) fn check_memory(&self, partitions: &[Vec<NodeId>]) -> Result<(), Refusal> {
        let limit = self.nodes().filter_map(|node| Some(u64::from(node.registration.as_ref()?.replicas_max))).sum();
        let replicas = self.topics.replica_count + partitions.iter().map(Vec::len).sum::<usize>();
        if (1..replicas as u64).contains(&limit) { Err(Refusal::NoMemoryForReplicas(limit)) } else { Ok(()) }
    }

    /// Checks that the metadata limits allow a topic of `owner` to go from size `before` to `after`.
    pub(super) fn check_room(&self, owner: Option<UserId>, before: Footprint, after: Footprint) -> Result<(), Refusal> {
        let text = after.text_bytes.saturating_sub(before.text_bytes);
        if text > 0 && !self.topics.text_bytes.has_room(owner, text, CONFIG_TEXT_BYTES_MAX) {
            return Err(Refusal::ConfigsFull);
        }
        let bytes = after.bytes.saturating_sub(before.bytes);
        let partitions = after.partitions.saturating_sub(before.partitions);
        let is_full = bytes > 0 && !self.topics.bytes.has_room(owner, bytes, TOPICS_BYTES_MAX)
            || partitions > 0
                && !self.topics.partitions.has_room(owner, partitions, self.nodes.len() * SHARED_PARTITIONS_PER_NODE);
        if is_full && owner.is_some() { Err(Refusal::UserLimitReached) } else { Ok(()) }
    }
}

impl Topics {
    /// Adds a topic whose id, name and collision key are free, and whose groups are new.
    pub(super) fn insert(&mut self, topic: Arc<Topic>) {
        assert!(!topic.partitions.is_empty(), "a topic has at least one partition");
        self.partition_count += topic.partitions.len();
        self.replica_count += topic.created_replicas();
        self.resize(topic.owner, Footprint::default(), Footprint::of(&topic));
        let mut replaced = self.by_name.insert(topic.name.clone(), topic.id).is_some()
            | self.by_collision_key.insert(topic.name.collision_key(), topic.id).is_some();
        for run in topic.runs() {
            replaced |= self.runs.insert(run.first, (topic.id, run.index)).is_some();
        }
        replaced |= self.by_id.insert(topic.id, topic).is_some();
        assert!(!replaced, "a new topic's id, name and groups are unused");
    }

    fn resize(&mut self, owner: Option<UserId>, before: Footprint, after: Footprint) {
        self.bytes.resize(owner, before.bytes, after.bytes);
        self.text_bytes.resize(owner, before.text_bytes, after.text_bytes);
        if owner.is_some() {
            self.partitions.resize(owner, before.partitions, after.partitions);
        }
    }

    /// Removes a topic that exists.
    pub(super) fn remove(&mut self, id: TopicId) -> Arc<Topic> {
        let topic = self.by_id.remove(&id).expect("the topic to remove is in the image");
        self.partition_count -= topic.partitions.len();
        self.replica_count -= topic.created_replicas();
        self.resize(topic.owner, Footprint::of(&topic), Footprint::default());
        let mut removed = self.by_name.remove(&topic.name).is_some()
            & self.by_collision_key.remove(&topic.name.collision_key()).is_some();
        for run in topic.runs() {
            removed &= self.runs.remove(&run.first).is_some();
        }
        assert!(removed, "every topic is in all topic indexes");
        topic
    }
}

impl Topic {
    fn created_replicas(&self) -> usize {
        self.partitions.iter().map(|partition| partition.created_with().len()).sum()
    }

    /// Splits the partitions, in index order, into runs with consecutive group ids.
    pub(super) fn runs(&self) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for (partition, index) in self.partitions.iter().zip(0..) {
            match runs.last_mut() {
                Some(run) if run.last.0.checked_add(1) == Some(partition.group.0) => run.last = partition.group,
                Some(_) | None => {
                    runs.push(Run { first: partition.group, last: partition.group, index: PartitionIndex(index) });
                }
            }
        }
        runs
    }

    /// The creation record of a partition's group.
    pub fn creation(&self, index: PartitionIndex) -> Option<GroupCreation> {
        let partition = self.partition(index)?;
        let member = |replica: &Replica| GroupMember {
            replica: replica.id,
            node: replica.node,
            directory: replica.directory,
            voter: true,
        };
        Some(GroupCreation {
            group: partition.group,
            topic: Some((self.id, index)),
            machine: self.machine,
            first_term: partition.first_term,
            members: partition.created_with().iter().map(member).collect(),
            configs: self.configs.flattened(),
        })
    }
}

/// The changes between two images.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetadataDelta {
    pub created: Vec<Arc<Topic>>,
    /// The new versions of changed topics.
    pub changed: Vec<Arc<Topic>>,
    /// The deleted topics as the earlier image had them.
    pub deleted: Vec<Arc<Topic>>,
    /// Nodes that joined, left or changed.
    pub nodes: Vec<NodeId>,
}

impl MetadataDelta {
    /// The replicas of new and changed topics that this node and directory must host, with their creation records.
    /// Includes replicas that the node already has.
    pub fn creations(&self, node: NodeId, directory: DirectoryId) -> impl Iterator<Item = (GroupCreation, ReplicaId)> {
        self.created.iter().chain(&self.changed).flat_map(move |topic| {
            let hosted = topic.partitions.iter().zip(0..);
            let hosted =
                hosted.filter_map(move |(partition, index)| Some((index, partition.replica_in(node, directory)?)));
            hosted.filter_map(|(index, replica)| Some((topic.creation(PartitionIndex(index))?, replica)))
        })
    }

    /// The groups of deleted topics, including groups that this node does not host.
    pub fn deletions(&self) -> impl Iterator<Item = GroupId> {
        self.deleted.iter().flat_map(|topic| topic.partitions.iter().map(|partition| partition.group))
    }
}

impl DeletedGroups {
    pub fn contains(&self, group: GroupId) -> bool {
        self.0.range(..=group).next_back().is_some_and(|(_, last)| group <= *last)
    }

    /// Adds the groups from `first` to `last`, joining ranges that touch.
    pub(super) fn insert(&mut self, mut first: GroupId, mut last: GroupId) {
        assert!(first <= last, "a range of deleted groups is not empty");
        assert!(
            self.0.range(..=last).next_back().is_none_or(|(_, before)| *before < first),
            "a group is deleted only once"
        );
        if let Some((start, end)) = self.0.range(..first).next_back().map(|(start, end)| (*start, *end))
            && end.0 + 1 == first.0
        {
            self.0.remove(&start);
            first = start;
        }
        if let Some(end) = self.0.remove(&GroupId(last.0 + 1)) {
            last = end;
        }
        self.0.insert(first, last);
    }
}

/// Calls `found` for each key whose values differ between two maps. Shared allocations are not compared.
fn differences<K: Ord, V: PartialEq>(
    before: &BTreeMap<K, Arc<V>>,
    after: &BTreeMap<K, Arc<V>>,
    mut found: impl FnMut(Option<&Arc<V>>, Option<&Arc<V>>),
) {
    let mut before = before.iter().peekable();
    let mut after = after.iter().peekable();
    loop {
        match (before.peek(), after.peek()) {
            (None, None) => return,
            (Some((old_key, old)), Some((new_key, new))) if old_key == new_key => {
                if !Arc::ptr_eq(old, new) && old != new {
                    found(Some(old), Some(new));
                }
                before.next();
                after.next();
            }
            (Some((old_key, old)), new) if new.is_none_or(|(new_key, _)| old_key < new_key) => {
                found(Some(old), None);
                before.next();
            }
            (_, Some((_, new))) => {
                found(None, Some(new));
                after.next();
            }
            (Some(_), None) => unreachable!("the previous arm handles an old key without a new one"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn deleted_groups_are_a_set_of_ranges(lengths in proptest::collection::vec((1u64..4, 0u64..3), 1..20), order: Vec<prop::sample::Index>) {
            // Disjoint ranges with gaps, inserted in any order.
            let mut next = 1;
            let mut ranges = Vec::new();
            for (length, gap) in lengths {
                ranges.push((next, next + length - 1));
                next += length + gap;
            }
            let all: BTreeSet<u64> = ranges.iter().flat_map(|(first, last)| *first..=*last).collect();
            let mut deleted = DeletedGroups::default();
            for pick in order {
                if !ranges.is_empty() {
                    let (first, last) = ranges.swap_remove(pick.index(ranges.len()));
                    deleted.insert(GroupId(first), GroupId(last));
                }
            }
            for (first, last) in ranges {
                deleted.insert(GroupId(first), GroupId(last));
            }
            for group in 0..next + 2 {
                prop_assert_eq!(deleted.contains(GroupId(group)), all.contains(&group));
            }
            let runs = all.iter().filter(|group| !all.contains(&(**group - 1))).count();
            prop_assert_eq!(deleted.0.len(), runs, "adjacent ranges of deleted groups are merged");
        }

        #[test]
        fn differences_reports_exactly_the_changed_keys(before: BTreeMap<u8, u8>, after: BTreeMap<u8, u8>) {
            let arcs = |map: &BTreeMap<u8, u8>| map.iter().map(|(k, v)| (*k, Arc::new((*k, *v)))).collect::<BTreeMap<_, _>>();
            let mut found = BTreeSet::new();
            differences(&arcs(&before), &arcs(&after), |old, new| {
                assert!(found.insert(old.or(new).unwrap().0));
                assert_ne!(old, new);
            });
            let keys = before.keys().chain(after.keys());
            let expected: BTreeSet<u8> = keys.filter(|key| before.get(key) != after.get(key)).copied().collect();
            prop_assert_eq!(found, expected);
        }
    }
}
