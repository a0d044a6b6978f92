//! Compares what replicas say with what lies on the platters.
//!
//! Invariant: an audit changes nothing, and holds against a node only what no damage can explain.

use std::collections::BTreeMap;

use kauri_core::ids::{GroupId, LogIndex};

use crate::{
    check::inside::{applied_is_durable, committed_is_durable, log_matching},
    failure::Failure,
    fault::budget::DurableBytes,
    world::{
        World,
        core::{Core, Depth, NodeView},
        node::Node,
    },
};

/// Of each group the newest entries, when what is committed is compared with what is durable.
const AUDITED_ENTRIES: u64 = 16;

/// What is committed in a group, as far as any node that runs knows.
struct Committed {
    group: GroupId,
    newest: LogIndex,
    voters: usize,
}

impl<C: Core> World<C> {
    /// Looks at all platters.
    pub(crate) fn audit(&mut self) -> Result<(), Failure> {
        let views: Vec<Option<NodeView>> = (0..self.nodes.len()).map(|node| self.view(node)).collect();
        // What was lost of a log may have been the copy that was counted; and what a disaster left had no majority, and is
        // one only when it has been refilled.
        let counts = !self.copies.is_anyone_hurt_beyond_segments() && !self.aftermath.has_come;
        let (committed, of_moving) = match (counts, self.plan.elastic) {
            (false, _) => (Vec::new(), Vec::new()),
            (true, None) => (self.committed(&views), Vec::new()),
            (true, Some(_)) => (Vec::new(), self.find_applied(AUDITED_ENTRIES)?),
        };
        let durable_bytes = DurableBytes::of(self.nodes.iter().map(Node::platter));
        let found = committed.into_iter().flat_map(|Committed { group, newest, voters }| {
            // At the index of its creation a log has no entry.
            let oldest = newest.0.saturating_sub(AUDITED_ENTRIES).max(LogIndex::TRUNCATED_AT_CREATION.next().0);
            let durable_bytes = &durable_bytes;
            (oldest..=newest.0).map(LogIndex).map(move |index| committed_is_durable::Found {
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
        // After a restore a term may come again, and the WAL still holds the entries of replicas that were given up.
        let verdict = if self.restore.has_come() { Ok(()) } else { log_matching::check(durable_bytes.named()) };
        let verdict = verdict
            .and_then(|()| committed_is_durable::check(found.chain(of_moving)))
            .and_then(|()| applied_is_durable::check(applied));
        verdict.map_err(|failure| failure.at(self.schedule.now()))
    }

    /// To be called after each turn: a replica that has switched to a transferred state has it on its disk.
    pub(crate) fn audit_switch(&mut self, node: usize) -> Result<(), Failure> {
        let site = &mut self.nodes[node];
        let received = site.process.as_ref().map_or(0, |process| process.core.states_received());
        // A process that has just started counts from zero.
        if std::mem::replace(&mut site.switches, received) >= received {
            return Ok(());
        }
        let Some(view) = self.view(node) else { return Ok(()) };
        let platter = DurableBytes::of(std::iter::once(self.nodes[node].platter()));
        applied_is_durable::check(self.applied(node, &view, |group| platter.end(0, group)))
            .map_err(|failure| failure.at(self.schedule.now()))
    }

    /// A node from the inside, for an invariant of one's own. None if no process runs there.
    pub fn view(&self, node: usize) -> Option<NodeView> {
        let process = self.nodes[node].process.as_ref()?;
        let mut view = NodeView::default();
        process.core.view(Depth::Shallow, &mut view);
        Some(view)
    }

    /// The replicas of a node, unless damage may have taken something from its disk.
    fn applied<'a>(
        &self,
        node: usize,
        view: &'a NodeView,
        end: impl Fn(GroupId) -> Option<LogIndex> + 'a,
    ) -> impl Iterator<Item = applied_is_durable::Found> + 'a {
        let groups = if self.copies.is_hurt_beyond_segments(node) { &[][..] } else { &view.groups };
        groups.iter().map(move |group| applied_is_durable::Found {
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

    /// How many replicas each partition is to have that any node knows.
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
