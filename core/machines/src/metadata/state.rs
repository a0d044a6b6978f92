//! The replicated state of the metadata group.
//!
//! It is the current [`MetadataImage`] and the counters behind it. Commands change it in `commands/`; this file owns
//! the changes they share, and its image on disk.
//!
//! Invariant: group ids, replica ids and producer ids come from counters that only grow, so that none is ever given
//! out twice, not even after its owner was deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kauri_base::{
    codec::{self, Codec, CodecError, Decoder},
    ids::{AssignmentNumber, BootNumber, FeatureLevel, GroupId, ImageVersion, NodeId, ReplicaId, Term, TopicId},
    limits::REPLICAS_MAX,
    time::Wall,
};
use kauri_replication::command::{ApplyOutput, Entry, StateMachine};

use super::{
    commands::{MetadataCommand, MetadataOutcome, MetadataResponse},
    dynamic_config::DynamicConfigs,
    image::MetadataImage,
    node::{Node, NodeIntent, Registration},
    partition::{Partition, Replica},
    refusal::Refusal,
    security::SecurityState,
    topic::Topic,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataState {
    pub(super) image: MetadataImage,
    pub(super) next_group: u64,
    pub(super) next_replica: u64,
    pub(super) next_producer_id: i64,
    /// New groups start in this term.
    pub(super) first_term: Term,
    /// See [`MetadataState::skip_ids_until`]. Zero before the first node starts.
    ids_skipped_until: Wall,
}

/// The decisions of `kauri recover` for data directories that were restored from disk snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restore {
    /// For each group that is restored from a single replica, the other replicas that were excluded.
    pub excluded: BTreeMap<GroupId, BTreeSet<ReplicaId>>,
}

/// A command that the leader of the metadata group has to propose before it serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetadataIntent {
    FormCluster,
}

/// New topics start this many terms above a deleted topic's last known term, to allow for unseen elections.
const TERMS_SKIPPED: u64 = 16;
/// Leaves room for later terms, which must fit into a leader epoch of 31 bits.
pub(super) const NEW_TOPIC_TERM_MAX: u64 = 1 << 30;
/// Far more ids than a lost log can have allocated, and a tiny part of the id space.
const IDS_SKIPPED: u64 = 1 << 32;
/// Above any cluster's average rate of id allocation. The 43 bits of a producer id last 69 years at this rate.
const IDS_SKIPPED_PER_SECOND: i64 = 4000;
/// A clock that is far ahead must not use up the ids.
const SECONDS_SKIPPED_MAX: i64 = 365 * 24 * 3600;

impl Default for MetadataState {
    fn default() -> Self {
        Self::new()
    }
}

impl MetadataState {
    /// The state before the first command.
    pub fn new() -> Self {
        Self {
            image: MetadataImage::empty(),
            next_group: 1,
            next_replica: 1,
            next_producer_id: 0,
            first_term: Term::default(),
            ids_skipped_until: Wall(0),
        }
    }

    /// The present image, as cheap to clone as a few pointers.
    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// Advances the id counters past all ids that later, lost log entries may have allocated.
    pub fn skip_ids(&mut self) {
        self.next_replica = self.next_replica.saturating_add(IDS_SKIPPED);
        self.next_producer_id = self.next_producer_id.saturating_add(IDS_SKIPPED.cast_signed());
    }

    /// Gives all restored groups a new target, so that their leaders add the other replicas again. An excluded replica
    /// gets a new id: its node deletes the old data, and never creates the replica with the group's first membership.
    pub fn continue_after(&mut self, restore: &Restore, version: ImageVersion) {
        for (group, excluded) in &restore.excluded {
            let Some(mut partition) = self.image.partition_of_group(*group).cloned() else { continue };
            partition.created = partition.created_with().to_vec();
            for replica in partition.replicas.iter_mut().filter(|replica| excluded.contains(&replica.id)) {
                replica.id = self.take_replica_id();
            }
            partition.assignment = self.take_assignment_number();
            self.change_topic(*group, version, |topic, index| topic.partitions[index] = partition);
        }
        self.reassign_metadata(version);
    }

    /// Advances the replica and producer id counters with the wall clock. After an undetected restore from a backup,
    /// this skips the ids that were allocated since the backup.
    fn skip_ids_until(&mut self, now: Wall) {
        let seconds = now.0.saturating_sub(self.ids_skipped_until.0) / 1000;
        if self.ids_skipped_until == Wall(0) {
            self.ids_skipped_until = now;
        } else if seconds > 0 {
            self.ids_skipped_until.0 += seconds * 1000;
            let skipped = seconds.min(SECONDS_SKIPPED_MAX) * IDS_SKIPPED_PER_SECOND;
            self.next_replica = self.next_replica.saturating_add(skipped.unsigned_abs());
            self.next_producer_id = self.next_producer_id.saturating_add(skipped);
        }
    }

    pub(super) fn member(&self, node: NodeId) -> Result<&Arc<Node>, Refusal> {
        if self.image.cluster.is_none() {
            return Err(Refusal::NotFormed);
        }
        self.image.nodes.get(&node).ok_or(Refusal::UnknownNode(node))
    }

    /// Refuses a command from an earlier boot of the node.
    pub(super) fn check_boot(&self, node: NodeId, offered: BootNumber) -> Result<(), Refusal> {
        match &self.member(node)?.registration {
            Some(known) if known.boot > offered => Err(Refusal::StaleBoot { node, registered: known.boot, offered }),
            Some(_) | None => Ok(()),
        }
    }

    /// Refuses a registration that is malformed, or whose build lacks a finalized feature.
    pub(super) fn check_registration(&self, registration: &Registration) -> Result<(), Refusal> {
        if !registration.is_legal() {
            return Err(Refusal::InvalidEndpoint);
        }
        if registration.transaction_version < self.image.transaction_version {
            return Err(Refusal::OldBuild { transaction_version: self.image.transaction_version });
        }
        if !registration.levels.contains(&self.image.level) {
            return Err(Refusal::UnknownLevel(self.image.level));
        }
        Ok(())
    }

    /// Raises `transaction.version` to what all nodes serve. Clients check nothing but this feature (KIP-890). Once all
    /// initial nodes of a new cluster have registered, also sets the highest feature level that they support.
    pub(super) fn finalize_features(&mut self) {
        let served = |node: &Node| node.registration.as_ref().map_or(0, |known| known.transaction_version);
        let by_all = self.image.nodes().map(served).min().unwrap_or(0);
        if self.image.transaction_version == 0 && by_all > 0 {
            self.image.level = self.image.level.max(self.image.common_level());
        }
        self.image.transaction_version = self.image.transaction_version.max(by_all);
    }

    /// The outcome of a successful registration.
    pub(super) fn registered(&self, node: NodeId) -> MetadataOutcome {
        let replica = self.image.nodes[&node].metadata_replica;
        MetadataOutcome::NodeRegistered { replica, members: self.image.metadata_members() }
    }

    pub(super) fn change_node(&mut self, node: NodeId, version: ImageVersion, change: impl FnOnce(&mut Node)) {
        let nodes = Arc::make_mut(&mut self.image.nodes);
        let node = nodes.get_mut(&node).expect("the node to change is in the image");
        change(Arc::make_mut(node));
        self.image.version = version;
    }

    /// A replica with a new id on a node that is a member.
    pub(super) fn new_replica(&mut self, node: NodeId) -> Replica {
        Replica { id: self.take_replica_id(), node, directory: self.image.nodes[&node].directory }
    }

    pub(super) fn take_replica_id(&mut self) -> ReplicaId {
        self.next_replica += 1;
        ReplicaId(self.next_replica - 1)
    }

    /// Call this after allocating the assignment's replica ids, so that the number is above them.
    pub(super) fn take_assignment_number(&mut self) -> AssignmentNumber {
        AssignmentNumber(self.take_replica_id().0)
    }

    /// Gives the metadata group a new assignment number after its members have changed.
    pub(super) fn reassign_metadata(&mut self, version: ImageVersion) {
        self.image.assignment = self.take_assignment_number();
        self.image.version = version;
    }

    /// Changes the topic of a live group; `change` gets the index of the group's partition.
    pub(super) fn change_topic(
        &mut self,
        group: GroupId,
        version: ImageVersion,
        change: impl FnOnce(&mut Topic, usize),
    ) {
        let (topic, index) = self.image.topic_of_group(group).expect("the partition to change is in the image");
        let (id, index) = (topic.id, usize::try_from(index.0).expect("a partition index is not negative"));
        let topic =
            Arc::make_mut(&mut self.image.topics).by_id.get_mut(&id).expect("a partition's topic is in the image");
        change(Arc::make_mut(topic), index);
        self.image.version = version;
    }

    /// `last_term` is the highest known term of the topic's groups. Returns whether the topic existed.
    pub(super) fn remove_topic(&mut self, topic: TopicId, last_term: Term) -> bool {
        if self.image.topic(topic).is_none() {
            return false;
        }
        let removed = Arc::make_mut(&mut self.image.topics).remove(topic);
        self.note_deletion(&removed);
        let deleted = Arc::make_mut(&mut self.image.deleted);
        removed.runs().into_iter().for_each(|run| deleted.insert(run.first, run.last));
        // The proposer may know no term of the topic if it just started or is cut off, so include the initial terms.
        let last_term = removed.partitions.iter().map(|partition| partition.first_term).fold(last_term, Term::max);
        let next = last_term.0.saturating_add(TERMS_SKIPPED).min(NEW_TOPIC_TERM_MAX);
        self.first_term = self.first_term.max(Term(next));
        true
    }

    /// Creates one partition for each list of nodes. The nodes must be members, with the preferred leader first.
    pub(super) fn new_partitions(&mut self, nodes: &[Vec<NodeId>], are_pinned: bool) -> Vec<Partition> {
        let new_partition = |nodes: &Vec<NodeId>| {
            let group = GroupId(self.next_group);
            self.next_group += 1;
            let replicas = nodes.iter().map(|node| self.new_replica(*node)).collect();
            Partition::new(group, self.first_term, replicas, are_pinned)
        };
        nodes.iter().map(new_partition).collect()
    }

    /// Validates an assignment with `replicas` replicas per partition. Unless the client chose the nodes
    /// (`are_pinned`), a conflict means that placement used a stale image, and the error is retriable.
    pub(super) fn check_nodes(
        &self,
        partitions: &[Vec<NodeId>],
        replicas: usize,
        are_pinned: bool,
    ) -> Result<(), Refusal> {
        let is_closed = |intent| matches!(intent, NodeIntent::Leaving | NodeIntent::Cordoned);
        let changed = |refusal| if are_pinned { refusal } else { Refusal::OutdatedPlan };
        for nodes in partitions {
            let distinct: BTreeSet<&NodeId> = nodes.iter().collect();
            let known = nodes.iter().all(|node| self.image.nodes.contains_key(node));
            let count_legal = nodes.len() == partitions[0].len() && (1..=REPLICAS_MAX).contains(&nodes.len());
            if !count_legal || distinct.len() != nodes.len() {
                return Err(Refusal::InvalidReplicaAssignment);
            }
            if !known || nodes.len() != replicas {
                return Err(changed(Refusal::InvalidReplicaAssignment));
            }
            // Placement already avoids these nodes, so only a race or an explicit assignment fails here.
            if let Some(node) = nodes.iter().find(|node| is_closed(self.image.nodes[node].intent)) {
                return Err(changed(Refusal::NodeNotActive(*node)));
            }
            if let Some((one, other)) = self.image.neighbours(nodes).next() {
                return Err(changed(Refusal::SameHost(one, other)));
            }
        }
        Ok(())
    }

    /// Call before a node registers. If its host changes, the cluster may have room for more voters and replicas.
    pub(super) fn note_host(&mut self, node: NodeId, new: &Registration) {
        let old = self.image.node(node).and_then(|known| known.registration.as_ref());
        self.image.has_resized |= old.is_some_and(|old| old.host != new.host);
    }

    /// Whether every allocated group id is live or deleted, and the counters are above all ids in use.
    fn is_consistent(&self) -> bool {
        let deleted = self.image.deleted.0.iter().map(|(first, last)| (*first, *last));
        let runs = self.image.topics.by_id.values().flat_map(|topic| topic.runs());
        let mut ranges: Vec<_> = runs.map(|run| (run.first, run.last)).chain(deleted).collect();
        ranges.sort_unstable();
        let mut next = 1;
        for (first, last) in ranges {
            if first.0 != next || last < first || last.0 == u64::MAX {
                return false;
            }
            next = last.0 + 1;
        }
        let partitions = self.image.topics.by_id.values().flat_map(|topic| &topic.partitions);
        let replicas = partitions.flat_map(|partition| partition.all_replicas().chain(&partition.created));
        next == self.next_group
            && replicas.map(|replica| replica.id.0).max().unwrap_or(0) < self.next_replica
            && self.image.nodes.values().all(|node| node.metadata_replica.0 < self.next_replica)
            && self.next_producer_id >= 0
    }
}

impl StateMachine for MetadataState {
    type Response = MetadataResponse;
    type Intent = MetadataIntent;

    fn on_leader(&self) -> Vec<MetadataIntent> {
        if self.image.cluster.is_none() { vec![MetadataIntent::FormCluster] } else { Vec::new() }
    }

    fn apply(&mut self, entry: &Entry, out: &mut ApplyOutput<MetadataResponse, MetadataIntent>) {
        self.image.level = self.image.level.max(entry.header.level);
        let command = MetadataCommand::decode(entry.header.kind, &entry.data)
            .expect("a committed command decodes at this replica's feature level");
        let version = ImageVersion(entry.index.0);
        // A node's first command after it starts is one of these, so ids are skipped before a restored node gets any.
        if matches!(
            command,
            MetadataCommand::RegisterNode(_)
                | MetadataCommand::ReplaceNode(_)
                | MetadataCommand::JoinNode(_)
                | MetadataCommand::AllocateProducerIds(_)
        ) {
            self.skip_ids_until(entry.header.stamp);
        }
        let result = command.apply(self, version);
        if self.image.version == version {
            let is_upgraded = self.image.common_level() > self.image.level;
            self.image.upgraded_at = is_upgraded.then(|| self.image.upgraded_at.unwrap_or(entry.header.stamp));
        }
        out.respond(entry, MetadataResponse { version: self.image.version, result });
    }

    fn level(&self) -> FeatureLevel {
        self.image.level
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let image = &self.image;
        image.version.encode(out);
        image.cluster.encode(out);
        codec::encode_list(image.nodes.values(), out);
        image.assignment.encode(out);
        image.removed.encode(out);
        image.has_resized.encode(out);
        image.upgraded_at.encode(out);
        image.dynamic_configs.encode(out);
        image.group_configs.encode(out);
        image.transaction_version.encode(out);
        image.security.encode(out);
        image.tier.encode(out);
        codec::encode_list(image.topics.by_id.values(), out);
        image.deleted.encode(out);
        if image.level >= FeatureLevel::SECOND {
            image.deleted_tiered.encode(out);
        }
        self.next_group.encode(out);
        self.next_replica.encode(out);
        self.next_producer_id.encode(out);
        self.first_term.encode(out);
        self.ids_skipped_until.encode(out);
    }

    fn decode(from: &mut Decoder<'_>, level: FeatureLevel) -> Result<Self, CodecError> {
        let mut image = MetadataImage {
            level,
            version: from.read()?,
            cluster: from.read()?,
            nodes: Arc::new(from.read::<Vec<Arc<Node>>>()?.into_iter().map(|node| (node.id, node)).collect()),
            assignment: from.read()?,
            removed: from.read()?,
            has_resized: from.read()?,
            upgraded_at: from.read()?,
            dynamic_configs: Arc::new(DynamicConfigs::decode(from)?),
            group_configs: from.read()?,
            transaction_version: from.read()?,
            security: SecurityState::decode(from)?,
            tier: from.read()?,
            ..MetadataImage::empty()
        };
        let defaults = image.dynamic_configs.topic_defaults();
        let topics = Arc::make_mut(&mut image.topics);
        for _ in 0..from.count(Topic::BYTES_MIN)? {
            let mut topic = Topic::decode(from)?;
            topic.configs.inherit(&defaults);
            let ascends = topic.partitions.is_sorted_by(|one, next| one.group < next.group);
            let taken = topics.by_id.contains_key(&topic.id)
                || topics.by_collision_key.contains_key(&topic.name.collision_key())
                || topic.runs().iter().any(|run| topics.runs.contains_key(&run.first));
            if topic.partitions.is_empty() || !ascends || taken {
                return Err(CodecError::Value("a topic"));
            }
            topics.insert(Arc::new(topic));
        }
        image.deleted = from.read()?;
        if level >= FeatureLevel::SECOND {
            image.deleted_tiered = from.read()?;
        }
        let state = Self {
            image,
            next_group: from.u64()?,
            next_replica: from.u64()?,
            next_producer_id: from.i64()?,
            first_term: Term(from.u64()?),
            ids_skipped_until: Wall(from.i64()?),
        };
        if !state.is_consistent() {
            return Err(CodecError::Value("the ids of an image of the metadata"));
        }
        Ok(state)
    }
}

#[cfg(test)]
pub(crate) mod tests;
