//! Every record that a replica has dropped for the tier is in a stored object, until retention has passed it.
//!
//! Also, a row follows its upload, and only a description gets other content. Consumers check the bytes of objects.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_core::{
    ids::{FeatureLevel, GroupId},
    io::StoreAction,
    log::segment::Row,
    metadata::{MetadataImage, tier::Tier, tier_description::Description},
    partition::PartitionState,
    status::MachineState,
};
use kauri_protocol::crc;

use crate::{failure::Failure, world::core::Core};

#[derive(Debug, Default)]
pub struct TierKeepsRecords {
    /// The checksum of each name that a node has tried to write.
    contents: BTreeMap<String, u32>,
    acknowledged: BTreeSet<String>,
    /// The names that a node has had the right to delete.
    released: BTreeSet<String>,
}

impl TierKeepsRecords {
    pub fn requested(&mut self, node: usize, core: &impl Core, action: &StoreAction) -> Result<(), Failure> {
        match action {
            StoreAction::Put { name, .. } if name.ends_with(Description::SUFFIX) => {
                if core.image().is_some_and(|image| image.level() < FeatureLevel::SECOND) {
                    return fail(format!("node {node} writes {name} at feature level 1"));
                }
            }
            StoreAction::Put { name, slices } => {
                let content = slices.iter().fold(0, |sum, slice| crc::append(sum, slice));
                if self.contents.insert(name.clone(), content).is_some_and(|before| before != content) {
                    return fail(format!("node {node} gives {name} other content"));
                }
            }
            StoreAction::Delete { name } => {
                let states = partitions(core);
                if !core.image().is_some_and(|image| is_deletable(image, &states, name)) {
                    return fail(format!("node {node} deletes {name}, which it does not know to be obsolete"));
                }
                self.released.insert(name.clone());
            }
            StoreAction::Get { .. } | StoreAction::List { .. } => {}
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
                        return fail(format!("node {node} has a row for {name}, whose upload has not succeeded"));
                    }
                    Some(page) if row.is_page() => rows.extend(row.children(page).into_iter().flatten().rev()),
                    None if row.end <= local_start && !self.released.contains(&name) => {}
                    Some(_) | None if row.start <= covered => covered = covered.max(row.end),
                    Some(_) | None => {}
                }
            }
            if covered < local_start {
                return fail(format!(
                    "node {node} has dropped offset {covered} of group {group}, and no object holds it"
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
pub fn is_deletable(image: &MetadataImage, states: &BTreeMap<GroupId, &PartitionState>, name: &str) -> bool {
    if let Some(group) = name.rsplit('/').next().and_then(Description::group_in) {
        return image.is_deleted(group);
    }
    let mut parts = name.split('/').skip(1);
    let (Some(group), Some(end)) = (parts.next().and_then(Tier::group_in), parts.next().and_then(Row::end_in)) else {
        return false;
    };
    image.is_deleted(group) || states.get(&group).is_some_and(|state| end <= state.kept_start())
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
