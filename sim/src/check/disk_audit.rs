//! Compares the state that replicas report with the durable contents of their disks.
//!
//! Invariant: an audit is read-only, and reports only differences that injected damage cannot explain.

use std::collections::BTreeMap;

use kauri_core::{
    ids::{GroupId, LogIndex},
    io::{DiskAction, DiskOperation, FileName},
};

use crate::{
    check::{
        inside::{applied_is_durable, committed_is_durable, log_matching},
        verifier_is_right,
    },
    failure::Failure,
    fault::budget::DurableBytes,
    rng::Rng,
    world::{
        World,
        core::{Core, Depth, NodeView},
        disk::Disk,
        node::{Node, node_id},
    },
};

/// How many of each group's newest committed entries are checked for durability.
const AUDITED_ENTRIES: u64 = 16;
/// The verifier reads whole files, so only one in this many audits runs it.
const AUDITS_PER_VERIFICATION: u64 = 4;

/// The highest commit index of a group on any running node.
struct Committed {
    group: GroupId,
    newest: LogIndex,
    voters: usize,
}

/// Checks the operations that a node is about to start.
pub(crate) fn truncates_only_excess(node: usize, disk: &Disk, operations: &[DiskOperation]) -> Result<(), Failure> {
    for operation in operations {
        if let DiskAction::Truncate { file: file @ FileName::Segment { .. }, length } = operation.action
            && !disk.list(file.directory()).iter().any(|(name, bytes)| *name == file && *bytes > length)
        {
            let explanation = format!(
                "node {node} truncates {} to {length} bytes, and it is no longer",
                file.path(),
                node = node_id(node)
            );
            return Err(Failure::new("truncates_only_excess", explanation));
        }
    }
    Ok(())
}

impl<C: Core> World<C> {
    /// Audits the disks of all nodes.
    pub(crate) fn audit(&mut self) -> Result<(), Failure> {
        let views: Vec<Option<NodeView>> = (0..self.nodes.len()).map(|node| self.view(node)).collect();
        // Skip counting durable copies after WAL damage, which may have destroyed a copy, and after a disaster, which
        // leaves only a minority of the copies until the wiped nodes catch up.
        let counts = !self.copies.any_damage_beyond_segments() && !self.disaster_recovery.has_happened;
        let (committed, during_moves) = match (counts, self.plan.elastic) {
            (false, _) => (Vec::new(), Vec::new()),
            (true, None) => (self.committed(&views), Vec::new()),
            (true, Some(_)) => (Vec::new(), self.find_applied(AUDITED_ENTRIES)?),
        };
        let durable_bytes = DurableBytes::of(self.nodes.iter().map(Node::durable_content));
        let found = committed.into_iter().flat_map(|Committed { group, newest, voters }| {
            // A log has no entry at its initial index.
            let oldest = newest.0.saturating_sub(AUDITED_ENTRIES).max(LogIndex::TRUNCATED_AT_CREATION.next().0);
            let durable_bytes = &durable_bytes;
            (oldest..=newest.0).map(LogIndex).map(move |index| committed_is_durable::Durability {
                group,
                index,
                copies: durable_bytes.copies(group, index),
                voters,
            })
        });
        let applied = views.iter().enumerate().filter_map(|(node, view)| Some((node, view.as_ref()?)));
        let end = |node| {
            let durable_bytes = &durable_bytes;
            move |group| durable_bytes.end(node, group)
        };
        let applied = applied.flat_map(|(node, view)| self.applied(node, view, end(node)));
        // After a restore, terms may repeat, and the WAL still holds the entries of abandoned replicas.
        let verdict = if self.restore.has_happened() { Ok(()) } else { log_matching::check(durable_bytes.named()) };
        let verdict = verdict
            .and_then(|()| committed_is_durable::check(found.chain(during_moves)))
            .and_then(|()| applied_is_durable::check(applied));
        verdict.and_then(|()| self.take_samples()).map_err(|failure| failure.at(self.schedule.now()))
    }

    /// Judges random decisions about the newest metadata, and sometimes runs the offline verifier on one disk.
    fn take_samples(&mut self) -> Result<(), Failure> {
        let rng = &mut Rng::new(self.plan.seed, "audit", (self.now().0 / 1_000_000) as usize, 0);
        let Some(image) = self.newest_image().cloned() else { return Ok(()) };
        self.inside.metadata_rules.check(&image, rng)?;
        let node = rng.index(self.nodes.len());
        if rng.below(AUDITS_PER_VERIFICATION) == 0 && self.is_undamaged(node) {
            verifier_is_right::check(node, self.disk(node), rng)?;
        }
        Ok(())
    }

    /// Checks that a newly installed snapshot is durable. Call after each turn.
    pub(crate) fn audit_switch(&mut self, node: usize) -> Result<(), Failure> {
        let site = &mut self.nodes[node];
        let received = site.process.as_ref().map_or(0, |process| process.core.states_received());
        // A process that has just started counts from zero.
        if std::mem::replace(&mut site.switches, received) >= received {
            return Ok(());
        }
        let Some(view) = self.view(node) else { return Ok(()) };
        let durable_content = DurableBytes::of(std::iter::once(self.nodes[node].durable_content()));
        applied_is_durable::check(self.applied(node, &view, |group| durable_content.end(0, group)))
            .map_err(|failure| failure.at(self.schedule.now()))
    }

    /// A node's internal state, for custom invariants. `None` if its process is not running.
    pub fn view(&self, node: usize) -> Option<NodeView> {
        let process = self.nodes[node].process.as_ref()?;
        let mut view = NodeView::default();
        process.core.view(Depth::Shallow, &mut view);
        Some(view)
    }

    /// The applied and durable index of each replica of a node. Empty if the node may have damage outside its segments.
    fn applied<'a>(
        &self,
        node: usize,
        view: &'a NodeView,
        end: impl Fn(GroupId) -> Option<LogIndex> + 'a,
    ) -> impl Iterator<Item = applied_is_durable::Durability> + 'a {
        let groups = if self.copies.has_damage_beyond_segments(node) { &[][..] } else { &view.groups };
        groups.iter().map(move |group| applied_is_durable::Durability {
            node,
            group: group.group,
            applied: group.applied,
            durable: end(group.group),
        })
    }

    fn committed(&self, views: &[Option<NodeView>]) -> Vec<Committed> {
        let mut committed: BTreeMap<GroupId, LogIndex> = BTreeMap::new();
        for group in views.iter().flatten().flat_map(|view| &view.groups) {
            let newest = committed.entry(group.group).or_default();
            *newest = (*newest).max(group.commit);
        }
        let mut voters = self.partition_replicas();
        voters.insert(GroupId::METADATA, self.plan.nodes.iter().filter(|node| node.voter).count());
        let known = committed
            .into_iter()
            .filter_map(|(group, newest)| Some(Committed { group, newest, voters: *voters.get(&group)? }));
        known.collect()
    }

    /// The target number of replicas of each partition known to any node.
    pub(crate) fn partition_replicas(&self) -> BTreeMap<GroupId, usize> {
        if self.plan.elastic.is_some() {
            let partitions = self.elasticity.moves.image().partitions();
            return partitions.map(|partition| (partition.group, partition.replicas.len())).collect();
        }
        let mut replicas = BTreeMap::new();
        for process in self.nodes.iter().filter_map(|node| node.process.as_ref()) {
            for (topic, _, group) in process.core.partitions() {
                if let Some(topic) = self.plan.workload.topics.iter().find(|known| known.name == topic) {
                    replicas.insert(group, topic.replicas as usize);
                }
            }
        }
        replicas
    }
}
