//! The groups that ticks and periodic tasks visit.
//!
//! Invariant: every other group hibernates, has no periodic task pending, and returns when its hibernation expires.
//! A group that is advanced for any reason returns at once. Does not decide who hibernates: each group does.

use std::collections::{BTreeMap, BTreeSet};

use super::{Broker, Replica};
use crate::{
    ids::{GroupId, NodeId},
    time::Monotonic,
};

#[derive(Debug, Default)]
pub(super) struct ActiveGroups {
    groups: BTreeSet<GroupId>,
    /// An entry may outlive its hibernation. It then costs one needless visit.
    expiries: BTreeSet<(Monotonic, GroupId)>,
}

impl ActiveGroups {
    pub(super) fn insert(&mut self, group: GroupId) {
        self.groups.insert(group);
    }

    pub(super) fn insert_expired(&mut self, now: Monotonic) {
        while let Some(&(_, group)) = self.expiries.first().filter(|(at, _)| *at <= now) {
            self.expiries.pop_first();
            self.groups.insert(group);
        }
    }

    pub(super) fn iter<'a>(
        &'a self,
        replicas: &'a BTreeMap<GroupId, Replica>,
    ) -> impl Iterator<Item = (&'a GroupId, &'a Replica)> {
        self.groups.iter().filter_map(|id| replicas.get_key_value(id))
    }

    pub(super) fn for_each(
        &self,
        replicas: &mut BTreeMap<GroupId, Replica>,
        mut visit: impl FnMut(&GroupId, &mut Replica),
    ) {
        for id in &self.groups {
            if let Some(replica) = replicas.get_mut(id) {
                visit(id, replica);
            }
        }
    }
}

impl Broker {
    /// Follows the periodic tasks, so that they have seen the last state of each group that leaves.
    pub(super) fn deactivate_hibernating_groups(&mut self) {
        let ActiveGroups { groups, expiries } = &mut self.active;
        groups.retain(|id| {
            let Some(replica) = self.replicas.get(id) else { return false };
            let Some(until) = replica.group.hibernates_until() else { return true };
            let has_tasks = replica.is_paused()
                || !replica.queue.is_empty()
                || replica.group.is_leader() != replica.is_serving()
                || replica.preferred_since.is_some()
                || super::membership::has_changes_pending(&self.image, *id, replica);
            if !has_tasks {
                expiries.insert((until, *id));
            }
            has_tasks
        });
        #[cfg(feature = "simulation")]
        for (id, replica) in self.replicas.iter().take(100) {
            let is_visited = groups.contains(id) || self.dirty.contains(id) || replica.is_paused();
            assert!(is_visited || replica.group.hibernates_until().is_some(), "group {id} is awake and gets no ticks");
        }
    }

    /// The node went down or came up, perhaps as a new process that knows of no agreement to hibernate.
    pub(super) fn wake_groups_of(&mut self, node: NodeId) {
        for (id, replica) in &mut self.replicas {
            let is_follower = || replica.group.is_leader() && replica.places.ranked().any(|(_, at)| at == node);
            if replica.leader_node() == Some(node) || is_follower() {
                replica.group.wake();
                self.active.insert(*id);
            }
        }
    }
}
