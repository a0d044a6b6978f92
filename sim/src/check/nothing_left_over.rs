//! A healed node gives up what it no longer needs: obsolete files and objects, tiered records, surplus links and idle
//! producers.
//!
//! Any of them may exist for a moment. The check fails only for one that was there at every inspection since the first.

use std::collections::BTreeSet;

use kauri_core::{
    coverage::Limit,
    ids::{FileSequence, Offset},
    io::{FileName, SegmentFile},
    log::segment::PartitionLog,
    status::MachineState,
};

use crate::{
    check::inside::tier_keeps_records::{is_left_over, lacks_description, partitions},
    failure::Failure,
    time::{Instant, Span},
    world::{
        World,
        core::Core,
        node::{Node, node_id},
    },
};

/// A run that ends sooner after the first inspection proves nothing.
const PATIENCE: Span = Span::seconds(30);
/// Two checkpoints are kept. An older one stays while they refer to it, so the limit needs frequent checkpoints.
const CHECKPOINTS_MAX: u64 = 8;
const FREQUENT_CHECKPOINTS: Span = Span::seconds(2);
/// The sequence numbers of WAL files that one start may leave unused.
const SKIPPED_PER_START: u64 = 3;
/// Two lanes in each direction.
const LINKS_PER_PEER: usize = 4;

/// What every inspection so far has found, as node and description.
#[derive(Debug)]
pub struct Leftovers {
    found: BTreeSet<(usize, String)>,
    since: Instant,
}

impl Leftovers {
    pub fn of<C: Core>(world: &World<C>) -> Self {
        let mut found = BTreeSet::new();
        for node in world.nodes.iter().filter(|_| !world.is_over_budget()) {
            let files = obsolete_files(world, node).into_iter().map(|file| file.path());
            let all = files.chain(idle_producers(world, node)).chain(surplus_links(world, node));
            let all = all.chain(work_of_the_tier(world, node));
            found.extend(all.map(|what| (node.index, what)));
        }
        Self { found, since: world.now() }
    }

    /// Forgets the leftovers that the nodes have removed since the last call. Returns whether any remain.
    pub fn remain<C: Core>(&mut self, world: &World<C>) -> bool {
        if !self.found.is_empty() {
            self.found = &self.found & &Self::of(world).found;
        }
        !self.found.is_empty()
    }

    /// Call at the end of the run.
    pub fn check<C: Core>(&mut self, world: &World<C>) -> Result<(), Failure> {
        let is_late = self.remain(world) && world.now().since(self.since) >= PATIENCE;
        let Some((node, what)) = self.found.first().filter(|_| is_late) else { return Ok(()) };
        Err(Failure::new("nothing_left_over", format!("node {} still has {what}", node_id(*node))))
    }
}

fn obsolete_files<C: Core>(world: &World<C>, node: &Node<C>) -> Vec<FileName> {
    // A node keeps files that may help to repair damage.
    let Some(view) = world.view(node.index).filter(|view| !view.groups.is_empty() && world.is_undamaged(node.index))
    else {
        return Vec::new();
    };
    let files: BTreeSet<FileName> = node.queue.disk().names().collect();
    let wal_files = files.iter().filter(|file| matches!(file, FileName::Wal(_))).count() as u64;
    let logs = node.process.iter().flat_map(|process| process.core.logs());
    let references = Vec::from_iter(logs.flat_map(PartitionLog::references).map(|(_, references)| references));
    let is_kept = |file: FileSequence| {
        let covering = references.iter().filter(|it| it.files.contains(file));
        let live_bytes: u64 = covering.map(|it| it.referenced_bytes() / (it.files.last.0 - it.files.first.0 + 1)).sum();
        // With the real delay, a run ends before any copy is due.
        let is_copied_soon = world.plan.small.contains(Limit::CopyDelay);
        live_bytes >= if is_copied_soon { world.plan.configuration.wal_file_bytes / 2 } else { 1 }
    };
    // Segments are needed from this offset on.
    let needed_from = |group| {
        let replica = view.groups.iter().find(|it| it.group == group)?;
        Some(replica.partition.map_or(Offset(0), |it| it.log_start.max(it.compacted_until)))
    };
    let replaces = |newer: FileName, file: FileName| match (file, newer) {
        (FileName::Wal(old), _) if is_kept(old) => false,
        // The oldest free file is reused first, so the sequence numbers have few gaps.
        (FileName::Wal(old), FileName::Wal(new)) => {
            new.0 > old.0 + wal_files + SKIPPED_PER_START * u64::from(node.starts)
        }
        (FileName::Checkpoint(old), FileName::Checkpoint(new)) => {
            new.0 > old.0 + CHECKPOINTS_MAX && world.plan.configuration.checkpoint_interval <= FREQUENT_CHECKPOINTS
        }
        (FileName::Compacted { group, .. }, FileName::Compacted { group: of, .. }) => group == of,
        (FileName::Segment { group, base: old, .. }, FileName::Segment { group: of, base, kind: SegmentFile::Log }) => {
            group == of && old < base && Some(base) <= needed_from(group)
        }
        _ => false,
    };
    let is_obsolete = |file: &FileName| match *file {
        FileName::Segment { group, .. } | FileName::Compacted { group, .. } if needed_from(group).is_none() => true,
        _ => files.range(file..).skip(1).any(|newer| replaces(*newer, *file)),
    };
    files.iter().copied().filter(is_obsolete).collect()
}

/// The producers that are idle for too long by every clock, and have no open transaction.
fn idle_producers<C: Core>(world: &World<C>, node: &Node<C>) -> Vec<String> {
    let configuration = &world.plan.configuration;
    let expire = configuration.producers_expire.filter(|_| !configuration.default_timeouts);
    let earliest = world.nodes.iter().map(|node| node.clock.read(world.now()).wall.0).min();
    let (Some(process), Some(expire), Some(now)) = (&node.process, expire, earliest) else { return Vec::new() };
    let before = now - (expire.0 / 1_000_000).cast_signed();
    let mut found = Vec::new();
    for (group, state) in process.core.states() {
        let MachineState::Partition(state) = state else { continue };
        let idle =
            state.producers().iter().filter(|it| it.last.0 < before && state.transactions().get(it.id).is_none());
        found.extend(idle.map(|it| format!("the idle producer {} in group {group}", it.id.0)));
    }
    found
}

/// The objects that this node knows to be obsolete, and the records that it should have left to the tier.
fn work_of_the_tier<C: Core>(world: &World<C>, node: &Node<C>) -> Vec<String> {
    let core = node.process.as_ref().map(|process| &process.core).filter(|_| !world.plan.workload.tiering.is_empty());
    let Some((image, states)) = core.and_then(|core| Some((core.image()?, partitions(core)))) else {
        return Vec::new();
    };
    let obsolete = world.store.objects().keys().filter(|name| is_left_over(image, &states, name));
    let local = states.iter().filter(|(group, state)| {
        // Other topics may end with fillers, which no object holds.
        let topic = image.topic_of_group(**group).map(|(topic, _)| topic);
        let topic =
            topic.filter(|it| world.plan.workload.topics.iter().any(|planned| planned.name == it.name.as_str()));
        topic.is_some_and(|it| it.configs.is_tiered() && it.configs.local_retention_bytes() == 0)
            && state.local_start() < state.next_offset()
    });
    let local = local.map(|(group, state)| format!("the records of group {group} from {}", state.local_start()));
    let undescribed = states
        .iter()
        .filter(|(group, state)| state.manifest().is_used() && lacks_description(image, **group, world.store.objects()))
        .map(|(group, _)| format!("group {group} to describe"));
    obsolete.map(|name| format!("the object {name} to delete")).chain(local).chain(undescribed).collect()
}

fn surplus_links<C: Core>(world: &World<C>, node: &Node<C>) -> Option<String> {
    let process = node.process.as_ref().filter(|process| process.core.image().is_some())?;
    let peers = world.nodes.iter().filter(|node| node.process.is_some()).count() - 1;
    (process.links.len() > LINKS_PER_PEER * peers).then(|| format!("more than {LINKS_PER_PEER} links for each peer"))
}
