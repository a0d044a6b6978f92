//! Decides when the objects of a deleted topic may go. Until then `kauri restore --tier` can bring it back.
//!
//! The controller finds them in a listing of the tier, and writes a [`Tombstone`] with the time beside each directory.
//!
//! Invariant: objects go only after the delay has passed, on the clocks of a majority since their newest tombstone, or on
//! this controller's monotonic clock. Their description goes after them, and the tombstone last.

use std::{collections::BTreeMap, time::Duration};

use super::Context;
use crate::{
    ids::GroupId,
    io::StorePage,
    metadata::{
        tier::{Tier, Tombstone},
        tier_description::Description,
    },
    time::{Monotonic, Wall},
};

#[derive(Debug, Default)]
pub(super) struct DeletedTopics {
    /// What the listing under way has found, by the directories of partitions.
    listed: BTreeMap<String, Listed>,
    /// When this controller first found each directory of a deleted group.
    seen_at: BTreeMap<String, Monotonic>,
}

#[derive(Debug)]
struct Listed {
    group: GroupId,
    has_objects: bool,
    /// With the temporary files of unfinished PUTs.
    descriptions: Vec<String>,
    tombstones: BTreeMap<String, Wall>,
}

/// What a listing has shown to be due for a group. The names are complete.
#[derive(Debug)]
pub(super) enum Step {
    WriteTombstone(String),
    /// The group lives again, because the cluster's disks were restored.
    RevokeTombstone(String),
    Wait(Duration),
    EmptyDirectory(String),
    Delete(String),
}

impl DeletedTopics {
    pub(super) fn begin_listing(&mut self) {
        self.listed.clear();
    }

    pub(super) fn on_page(&mut self, tier: &str, page: &StorePage) {
        for directory in &page.directories {
            if let Some(listed) = self.entry(tier, directory) {
                listed.has_objects = true;
            }
        }
        for (name, _) in &page.objects {
            if let Some(tombstone) = Tombstone::parse(name)
                && let Some(listed) = self.entry(tier, tombstone.directory)
            {
                listed.tombstones.insert(format!("{tier}/{name}"), tombstone.at);
            } else if let Some((directory, _)) = name.rsplit_once(Description::SUFFIX)
                && let Some(listed) = self.entry(tier, directory)
            {
                listed.descriptions.push(format!("{tier}/{name}"));
            }
        }
    }

    fn entry(&mut self, tier: &str, directory: &str) -> Option<&mut Listed> {
        let group = Tier::group_in(directory)?;
        let empty = Listed { group, has_objects: false, descriptions: Vec::new(), tombstones: BTreeMap::new() };
        Some(self.listed.entry(format!("{tier}/{directory}")).or_insert(empty))
    }

    /// `wall` is `None` if no majority of the clocks agrees.
    pub(super) fn end_listing(&mut self, context: &Context<'_, '_>, wall: Option<Wall>) -> Vec<(GroupId, Step)> {
        self.seen_at.retain(|directory, _| self.listed.contains_key(directory));
        let mut all = Vec::new();
        for (directory, listed) in std::mem::take(&mut self.listed) {
            let group = listed.group;
            let image = context.host.image;
            let is_deleted = if listed.tombstones.is_empty() {
                directory.split_once('/').is_some_and(|(_, last)| image.has_deleted(last))
            } else {
                image.is_deleted(group)
            };
            let steps = if is_deleted {
                let seen_at = *self.seen_at.entry(directory.clone()).or_insert(context.now);
                let age = context.now.since(seen_at).max(listed.age(wall).unwrap_or_default());
                listed.steps(directory, context.host.config.deleted_topic_retention.saturating_sub(age), wall)
            } else if context.directory(group) == Some(directory) {
                listed.tombstones.into_keys().map(Step::RevokeTombstone).collect()
            } else {
                // A restore has forgotten this topic, and these objects may be its only copy.
                Vec::new()
            };
            all.extend(steps.into_iter().map(|step| (group, step)));
        }
        all
    }
}

impl Listed {
    /// That of the newest tombstone.
    fn age(&self, wall: Option<Wall>) -> Option<Duration> {
        let milliseconds = wall?.0.saturating_sub(self.tombstones.values().max()?.0);
        u64::try_from(milliseconds).ok().map(Duration::from_millis)
    }

    /// For a deleted group whose objects must stay for `left`.
    fn steps(self, directory: String, left: Duration, wall: Option<Wall>) -> Vec<Step> {
        if !left.is_zero() {
            let missing = wall.filter(|_| self.tombstones.is_empty());
            let write = missing.map(|at| Step::WriteTombstone(Tombstone { directory: &directory, at }.name()));
            write.into_iter().chain([Step::Wait(left)]).collect()
        } else if self.has_objects {
            vec![Step::EmptyDirectory(directory)]
        } else if !self.descriptions.is_empty() {
            self.descriptions.into_iter().map(Step::Delete).collect()
        } else {
            self.tombstones.into_keys().map(Step::Delete).collect()
        }
    }
}
