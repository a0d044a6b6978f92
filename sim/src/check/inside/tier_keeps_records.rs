//! Every record that a replica has dropped for the tier is in a stored object, until retention has passed it.
//!
//! Also, a row follows its upload, and only a description gets other content. The objects of a deleted topic stay for a
//! while. Consumers check the bytes of objects.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_core::{
    ids::{FeatureLevel, GroupId},
    io::StoreAction,
    log::segment::Row,
    metadata::{
        MetadataImage,
        tier::{Tier, Tombstone},
        tier_description::Description,
    },
    partition::PartitionState,
    status::MachineState,
};
use kauri_protocol::crc;

use crate::{
    failure::Failure,
    plan::{Fault, Plan},
    time::{Instant, Span},
    world::{core::Core, node::node_id},
};

pub const DELETED_TOPIC_RETENTION: Span = Span::seconds(6);
/// By this much the clocks of two controllers may differ and drift.
const CLOCK_TOLERANCE: Span = Span::seconds(3);

#[derive(Debug, Default)]
pub struct TierKeepsRecords {
    /// The checksum of each name that a node has tried to write.
    contents: BTreeMap<String, u32>,
    acknowledged: BTreeSet<String>,
    /// The names that a node has had the right to delete.
    released: BTreeSet<String>,
    /// The groups with objects, and when a node that uses the store first knew them to be deleted.
    deleted_at: BTreeMap<GroupId, Option<Instant>>,
}

impl TierKeepsRecords {
    pub fn requested(&mut self, node: usize, core: &impl Core, action: &StoreAction) -> Result<(), Failure> {
        match action {
            StoreAction::Put { name, .. } if name.ends_with(Description::SUFFIX) => {
                if core.image().is_some_and(|image| image.level() < FeatureLevel::SECOND) {
                    return fail(format!("node {} writes {name} at feature level 1", node_id(node)));
                }
            }
            StoreAction::Put { name, slices } => {
                if let Some(group) = group_of(name) {
                    self.deleted_at.entry(group).or_default();
                }
                let content = slices.iter().fold(0, |sum, slice| crc::append(sum, slice));
                if self.contents.insert(name.clone(), content).is_some_and(|before| before != content) {
                    return fail(format!("node {} gives {name} other content", node_id(node)));
                }
            }
            StoreAction::Delete { name } => {
                let states = partitions(core);
                if !core.image().is_some_and(|image| is_deletable(image, &states, name)) {
                    return fail(format!(
                        "node {} deletes {name}, which it does not know to be obsolete",
                        node_id(node)
                    ));
                }
                self.released.insert(name.clone());
            }
            StoreAction::Get { .. } | StoreAction::List { .. } => {}
        }
        Ok(())
    }

    pub fn note_deletions(&mut self, now: Instant, image: &MetadataImage) {
        for (_, at) in self.deleted_at.iter_mut().filter(|(group, _)| image.is_deleted(**group)) {
            at.get_or_insert(now);
        }
    }

    /// No object of a deleted topic goes before its time, unless the clocks are wrong.
    pub fn check_delay(
        &self,
        plan: &Plan,
        now: Instant,
        core: &impl Core,
        action: &StoreAction,
    ) -> Result<(), Failure> {
        let StoreAction::Delete { name } = action else { return Ok(()) };
        let group = group_of(name).filter(|group| core.image().is_some_and(|image| image.is_deleted(*group)));
        let Some(deleted_at) = group.and_then(|group| self.deleted_at.get(&group)) else { return Ok(()) };
        let has_wrong_clock = plan.nodes.iter().any(|node| node.wall_offset_milliseconds.abs() > 1000)
            || plan.faults.iter().any(|it| matches!(it.fault, Fault::ClockJump { .. }));
        let age = now.since(deleted_at.unwrap_or(now));
        if age + CLOCK_TOLERANCE < DELETED_TOPIC_RETENTION && !has_wrong_clock && name.split('/').count() > 2 {
            return fail(format!("{name} is deleted only {age} after its topic"));
        }
        Ok(())
    }

    pub fn succeeded(&mut self, action: &StoreAction) {
        if let StoreAction::Put { name, .. } = action {
            self.acknowledged.insert(name.clone());
        }
    }

    pub fn check(&self, node: usize, core: &impl Core, objects: &BTreeMap<String, Bytes>) -> Result<(), Failure> {
        let Some((image, tier)) = core.image().and_then(|image| Some((image, image.tier()?))) else { return Ok(()) };
        for (group, state) in partitions(core) {
            let Some((topic, _)) = image.topic_of_group(group) else { continue };
            let (mut covered, local_start) = (state.kept_start(), state.local_start());
            let mut rows = Vec::from_iter(state.manifest().rows().iter().rev().copied());
            while let Some(row) = rows.pop() {
                let name = format!("{}/{}", tier.directory(group, topic.id), row.name());
                match objects.get(&name) {
                    _ if !self.acknowledged.contains(&name) => {
                        return fail(format!(
                            "node {} has a row for {name}, whose upload has not succeeded",
                            node_id(node)
                        ));
                    }
                    Some(page) if row.is_page() => rows.extend(row.children(page).into_iter().flatten().rev()),
                    None if row.end <= local_start && !self.released.contains(&name) => {}
                    Some(_) | None if row.start <= covered => covered = covered.max(row.end),
                    Some(_) | None => {}
                }
            }
            if covered < local_start {
                return fail(format!(
                    "node {} has dropped offset {covered} of group {group}, and no object holds it",
                    node_id(node)
                ));
            }
        }
        Ok(())
    }
}

pub fn partitions(core: &impl Core) -> BTreeMap<GroupId, &PartitionState> {
    let partition =
        |(group, state)| if let MachineState::Partition(state) = state { Some((group, state)) } else { None };
    core.states().into_iter().filter_map(partition).collect()
}

/// Whether a node with this state knows that nobody needs the object.
fn is_deletable(image: &MetadataImage, states: &BTreeMap<GroupId, &PartitionState>, name: &str) -> bool {
    let Some(group) = group_of(name) else { return false };
    let end = name.split('/').nth(2).and_then(Row::end_in);
    let is_expired = states.get(&group).zip(end).is_some_and(|(state, end)| end <= state.kept_start());
    let directory =
        image.tier().zip(image.topic_of_group(group)).map(|(tier, (topic, _))| tier.directory(group, topic.id));
    // A restore of the disks has brought the topic back.
    let is_revoked = Tombstone::parse(name).is_some_and(|tombstone| directory.as_deref() == Some(tombstone.directory));
    image.is_deleted(group) || is_expired || is_revoked
}

/// Whether a node with this state must see to it that the object goes.
pub fn is_left_over(image: &MetadataImage, states: &BTreeMap<GroupId, &PartitionState>, name: &str) -> bool {
    let directory = name.split('/').nth(1).unwrap_or_default().trim_end_matches(Description::SUFFIX);
    let is_forgotten = group_of(name).is_some_and(|group| image.is_deleted(group)) && !image.has_deleted(directory);
    is_deletable(image, states, name) && (!is_forgotten || Tombstone::parse(name).is_some())
}

/// The group of an object, a description or a tombstone.
fn group_of(name: &str) -> Option<GroupId> {
    name.split('/').nth(1).and_then(Tier::group_in)
}

/// Whether a partition with objects lacks the description that a restore needs.
pub fn lacks_description(image: &MetadataImage, group: GroupId, objects: &BTreeMap<String, Bytes>) -> bool {
    let Some((topic, _)) = image.topic_of_group(group) else { return false };
    let Some(tier) = image.tier().filter(|it| !it.is_recovered && image.level() >= FeatureLevel::SECOND) else {
        return false;
    };
    let object = objects.get(&(tier.directory(group, topic.id) + Description::SUFFIX));
    let description = object.and_then(|object| Description::from_object(object).ok());
    description.is_none_or(|it| it.topic != topic.name.as_str() || !it.groups.contains(&group))
}

fn fail(explanation: String) -> Result<(), Failure> {
    Err(Failure::new("tier_keeps_records", explanation))
}
