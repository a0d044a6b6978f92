//! Reads partition names and replica placement from the metadata replicas in the given directories.
//!
//! Used for messages to the operator and to detect replaced directories. Invariant: missing or damaged metadata only
//! makes the result less complete.

use std::{collections::BTreeMap, fmt};

use super::Directory;
use crate::{
    command::{ApplyOutput, CommandHeader, Entry, StateMachine},
    ids::{GroupId, LogIndex, NodeId, PartitionIndex, ReplicaId, TopicId},
    log::record::EntryKind,
    metadata::{MetadataImage, MetadataState, TopicConfigs, TopicName},
    startup::ScannedGroup,
};

/// A partition as clients know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionName {
    pub topic: TopicName,
    pub partition: PartitionIndex,
    pub topic_id: TopicId,
    pub configs: TopicConfigs,
}

impl fmt::Display for PartitionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.partition)
    }
}

/// The newest image that any directory knows to be committed.
pub(super) fn committed_image(directories: &[Directory]) -> MetadataImage {
    let commit = |group: &ScannedGroup| group.start.hard_state.commit.min(group.start.log.last_log_index());
    let images = copies(directories).map(|copy| image_of(copy, commit(copy), directories));
    images.max_by_key(MetadataImage::version).unwrap_or_default()
}

/// The image after applying all of the most up-to-date log. Entries beyond its commit index are usually committed too.
pub(super) fn latest_image(directories: &[Directory]) -> MetadataImage {
    let last = |group: &ScannedGroup| {
        let last = group.start.log.last_log_index();
        (group.start.log.log_term(last), last)
    };
    let latest = copies(directories).max_by_key(|copy| last(copy));
    latest.map(|copy| image_of(copy, last(copy).1, directories)).unwrap_or_default()
}

/// The image of the metadata replica in directory `number`, after applying its log up to `end`.
pub(super) fn image_at(directories: &[Directory], number: usize, end: LogIndex) -> MetadataImage {
    let content = directories[number].content.as_ref().ok();
    let copy = content.and_then(|content| content.get(&GroupId::METADATA));
    copy.map(|copy| image_of(copy, end, directories)).unwrap_or_default()
}

fn copies(directories: &[Directory]) -> impl Iterator<Item = &ScannedGroup> {
    directories.iter().filter_map(|directory| directory.content.as_ref().ok()?.get(&GroupId::METADATA))
}

/// Applies a metadata replica's log up to `end`, taking lost payloads from any other copy.
fn image_of(group: &ScannedGroup, end: LogIndex, directories: &[Directory]) -> MetadataImage {
    let (start, log) = (&group.start, &group.start.log);
    let mut state = match &group.machine {
        Some(image) => MetadataState::restore_image(image).unwrap_or_default(),
        None => MetadataState::new(),
    };
    for index in (start.applied.0 + 1..=end.0).map(LogIndex) {
        let location = log.location(index);
        let is_empty = location.is_some_and(|it| it.context_length == 0 && it.data_length == 0);
        if log.kind(index) != EntryKind::Normal || is_empty {
            continue;
        }
        let term = log.log_term(index);
        let all = std::iter::once(group).chain(copies(directories));
        let mut kept = all.filter_map(|copy| copy.kept.get(&index).filter(|kept| kept.term == term));
        let Some(kept) = kept.next() else { break };
        let Ok(header) = CommandHeader::decode(&kept.payload.context) else { break };
        let entry = Entry { index, term, header, data: kept.payload.data.clone() };
        state.apply(&entry, &mut ApplyOutput::default());
    }
    state.image().clone()
}

pub(super) fn names(image: &MetadataImage) -> BTreeMap<GroupId, PartitionName> {
    let partitions = image.topics().flat_map(|topic| {
        let index = (0..).map(PartitionIndex);
        topic.partitions.iter().zip(index).map(|(partition, index)| {
            (
                partition.group,
                PartitionName {
                    topic: topic.name.clone(),
                    partition: index,
                    topic_id: topic.id,
                    configs: topic.configs.clone(),
                },
            )
        })
    });
    partitions.collect()
}

/// Adds the nodes of current and former replicas to `replica_nodes`, without overwriting existing entries.
pub(super) fn add_replica_nodes(
    image: &MetadataImage,
    directories: &[Directory],
    replica_nodes: &mut BTreeMap<(GroupId, ReplicaId), NodeId>,
) {
    for member in image.metadata_members() {
        replica_nodes.entry((GroupId::METADATA, member.replica)).or_insert(member.node);
    }
    for partition in image.topics().flat_map(|topic| &topic.partitions) {
        for replica in partition.all_replicas().chain(partition.created_with()) {
            replica_nodes.entry((partition.group, replica.id)).or_insert(replica.node);
        }
    }
    for (id, group) in directories.iter().flat_map(Directory::groups) {
        for member in &group.creation.members {
            replica_nodes.entry((*id, member.replica)).or_insert(member.node);
        }
    }
}
