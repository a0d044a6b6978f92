//! The machines of an elastic cluster, in which nodes join, report their disk space and are removed during a run.
//!
//! This module also supplies data to the checks of replica moves. It is inactive unless the plan is elastic. Admin
//! requests come from a separate client, the simulated operator.

use kauri_core::{
    config::BalanceMode,
    ids::{DirectoryId, GroupId, LogIndex},
    io::{DiskSpace, Exit, Input},
    metadata::{MetadataImage, MoveCause, NodeIntent, Partition},
    status::PlacementCounts,
};

use crate::{
    check::{
        inside::{balancer_rules, committed_is_durable, moves::Moves},
        placement_converges::{self, Machine},
        removed_replica_stops::RemovedReplicaStops,
    },
    failure::Failure,
    fault::{
        budget::DurableBytes,
        effect::{FaultEffect, FaultEffects},
    },
    plan::{CrashKind, Fault},
    rng::Rng,
    time::{Instant, Span},
    workload,
    world::{
        Event, World,
        core::{Core, NodeView},
        node::{self, NEVER, Node, node_id},
    },
};

/// The interval between disk space reports.
pub(crate) const DISK_REPORT: Span = Span::seconds(2);
/// The cluster counts as stable after this long without a replica reassignment. An idle balancer runs every 10 s.
pub(crate) const STABLE_AFTER: Span = Span::seconds(15);
/// The supervisor's restart delay for a removed node.
const RESTART: Span = Span::seconds(2);

/// The simulator's state for an elastic cluster.
#[derive(Debug, Default)]
pub(crate) struct Elasticity {
    pub(crate) moves: Moves,
    removed_replica_stops: RemovedReplicaStops,
    /// When a target assignment or the set of nodes last changed.
    changed_at: Instant,
    /// Each node's placement counters at its last turn.
    counts: Vec<PlacementCounts>,
    /// The data directory of each node's last process.
    directories: Vec<Option<DirectoryId>>,
}

impl Elasticity {
    pub(crate) fn new(nodes: usize) -> Self {
        Self { counts: vec![PlacementCounts::default(); nodes], directories: vec![None; nodes], ..Self::default() }
    }

    pub(crate) fn node_started(&mut self, node: usize) {
        self.counts[node] = PlacementCounts::default();
        self.moves.node_started(node);
    }
}

impl<C: Core> World<C> {
    /// Passes a node's metadata and Raft memberships to the checks of replica moves. Call after each event loop turn.
    pub(crate) fn follow_moves(&mut self, index: usize) -> Result<(), Failure> {
        let Some(process) = self.nodes[index].process.as_ref().filter(|_| self.plan.elastic.is_some()) else {
            return Ok(());
        };
        let (core, state) = (&process.core, &mut self.elasticity);
        let Some(image) = core.image() else { return Ok(()) };
        if image.version() > state.moves.image().version() {
            let old = state.moves.follow_image(image)?;
            count_changes(&old, image, &mut self.fault_effects);
            // Most moves begin and end between two audits.
            if image.partitions().any(|partition| partition.moving.is_some()) {
                balancer_rules::check(image, &mut Rng::new(self.plan.seed, "balancer", image.version().0 as usize, 0))?;
            }
            let is_moved =
                |new: &Partition| old.partition_of_group(new.group).is_some_and(|it| it.assignment != new.assignment);
            let have_nodes_changed = old.metadata_assignment() != image.metadata_assignment();
            if have_nodes_changed {
                self.history.change_nodes(self.schedule.now());
            }
            if image.partitions().any(is_moved) || have_nodes_changed {
                state.changed_at = self.schedule.now();
            }
        }
        let counts = core.placement_counts();
        let before = std::mem::replace(&mut state.counts[index], counts);
        self.builds.follow(index, counts.level, state.moves.image())?;
        if (counts != before || state.directories[index].is_none())
            && let Some(inspection) = core.placement()
        {
            state.directories[index] = Some(inspection.directory);
            state.moves.follow_memberships(&inspection)?;
            if counts.plans != before.plans {
                state.moves.planned(image.version(), inspection);
            }
        }
        Ok(())
    }

    /// Reports disk space to every node, as the real driver does.
    pub(crate) fn report_disks(&mut self) {
        let elastic = self.plan.elastic.expect("only elastic plans have this event");
        for index in 0..self.nodes.len() {
            let (used, room) = self.nodes[index].queue.space();
            let usual = (elastic.disk_bytes + self.plan.configuration.wal_budget_bytes).saturating_sub(used);
            let low = self.active_faults().filter_map(|fault| match fault {
                Fault::LowDisk { node, free, .. } if *node == index => Some(*free),
                _ => None,
            });
            let low = low.min();
            self.fault_effects.add_if(low.is_some() && self.nodes[index].process.is_some(), FaultEffect::LowDisk);
            let free_bytes = [room, low].into_iter().flatten().fold(usual, u64::min);
            self.input(index, Input::DiskSpace(DiskSpace { total_bytes: used + usual, free_bytes }));
            if self.missed_own_removal(index) {
                self.note(Some(index), || "it is removed and knows no member: it is switched off".to_owned());
                self.crash(index, CrashKind::Process, Span::ZERO);
                self.switch_off(index);
                self.deliver();
            }
        }
        self.schedule.after(DISK_REPORT, Event::DiskReport);
    }

    /// Checks that removed replicas stop serving. Call at each disk space report.
    pub(crate) fn check_followers(&mut self) -> Result<(), Failure> {
        let Elasticity { moves, removed_replica_stops, .. } = &mut self.elasticity;
        for topic in moves.image().topics() {
            for (index, placed) in (0..).zip(&topic.partitions) {
                let Some(partition) = workload::partition(&self.plan, topic.name.as_str(), index) else { continue };
                for node in 0..self.nodes.len() {
                    let Some(responses) = self.history.follower_responses().get(&(node, partition)) else { continue };
                    let is_removed = placed.all_replicas().all(|replica| replica.node != node_id(node));
                    removed_replica_stops.observe((node, partition), *responses, is_removed)?;
                }
            }
        }
        Ok(())
    }

    fn is_removed(&self, index: usize) -> bool {
        let removed = self.elasticity.moves.image().removed_directories();
        self.elasticity.directories[index].is_some_and(|directory| removed.contains_key(&directory))
    }

    /// Whether a removed node cannot learn of its removal, because all nodes that it knows were removed too.
    fn missed_own_removal(&self, index: usize) -> bool {
        let node = &self.nodes[index];
        let Some(own) = node.process.as_ref().and_then(|process| process.core.image()) else { return false };
        let known = own.nodes().map(|known| known.id).chain(node.configuration.peers.iter().map(|peer| peer.node));
        let mut known = known.filter(|id| *id != node_id(index));
        self.is_removed(index) && known.all(|id| self.elasticity.moves.image().node(id).is_none())
    }

    /// Returns whether the process exited because its node was removed. If so, switches the machine off or restarts it.
    pub(crate) fn exits_as_removed(&mut self, index: usize, exit: &Exit) -> bool {
        if !matches!(exit, Exit::Refused(_) | Exit::Removed(_)) || !self.is_removed(index) {
            return false;
        }
        let restarts = Rng::new(self.plan.seed, "removed", index, self.nodes[index].starts as usize).below(4) == 0;
        self.kill_exited(index, RESTART);
        if !restarts {
            self.switch_off(index);
        }
        true
    }

    /// Switches off a removed node and wipes its disk. It rejoins if the plan says so.
    fn switch_off(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.end(CrashKind::Power, &mut self.fault_effects);
        node.queue.disk_mut().replace_by(None);
        node.copies.clear();
        (node.view, node.disk_exit) = (NodeView::default(), None);
        node::configure_join(&mut node.configuration, self.plan.nodes.len());
        node.off_until = self.plan.nodes[index].returns.map_or(NEVER, |after| self.schedule.now() + after);
        if node.off_until != NEVER {
            self.schedule.at(node.off_until, Event::Boot { node: index });
        }
        self.copies.forget(index);
        self.elasticity.directories[index] = None;
    }

    /// Handles a lost data directory. If the plan may remove initial nodes, the node is set to join through any
    /// machine.
    pub(crate) fn directory_lost(&mut self, index: usize) {
        self.elasticity.directories[index] = None;
        let founders = || (0..self.plan.nodes.len()).filter(|node| self.plan.nodes[*node].joins.is_none());
        let member = self.elasticity.moves.image().node(node_id(index));
        if founders().any(|node| self.plan.may_remove(node)) && member.is_some_and(|it| it.registration.is_some()) {
            node::configure_join(&mut self.nodes[index].configuration, self.plan.nodes.len());
        }
    }

    /// Whether the placement has converged, and has not changed for [`STABLE_AFTER`].
    pub(crate) fn check_converged(&self) -> Result<(), Failure> {
        let Some(elastic) = self.plan.elastic else { return Ok(()) };
        let machines = self.nodes.iter().filter(|node| node.off_until != NEVER).map(|node| Machine {
            id: node_id(node.index),
            inspection: node.process.as_ref().and_then(|process| process.core.placement()),
            disk: node.queue.disk(),
        });
        let image = self.elasticity.moves.image();
        placement_converges::check(image, &machines.collect::<Vec<_>>(), elastic.balance == BalanceMode::Auto)?;
        let changed_at = self.elasticity.changed_at;
        if self.now().since(changed_at.max(Instant::default() + self.plan.chaos)) < STABLE_AFTER {
            return Err(Failure::new("placement_rests", format!("targets still change, the last one at {changed_at}")));
        }
        Ok(())
    }

    /// For each group's most recently applied entries, counts the voters that store the entry durably.
    pub(crate) fn find_applied(&mut self, entries: u64) -> Result<Vec<committed_is_durable::Durability>, Failure> {
        for inspection in self.nodes.iter().filter_map(|node| node.process.as_ref()?.core.placement()) {
            self.elasticity.moves.follow_memberships(&inspection)?;
        }
        let (moves, durable_bytes) =
            (&self.elasticity.moves, DurableBytes::of(self.nodes.iter().map(Node::durable_content)));
        let image = moves.image();
        let mut found = Vec::new();
        for group in image.partitions().map(|partition| partition.group).chain([GroupId::METADATA]) {
            let Some((applied, membership)) = moves.membership(group) else { continue };
            // In a joint configuration, the incoming voters may still lack entries that the outgoing ones committed.
            let voters = if membership.is_joint() { &membership.voters_outgoing } else { &membership.voters };
            let has_vote =
                |index: usize| voters.iter().any(|voter| moves.node_of(group, *voter) == Some(node_id(index)));
            // After one voter was added or removed, an older entry may be on exactly half of an even number of voters.
            let is_even_after_change = voters.len().is_multiple_of(2) && membership.assignment.0 > 0;
            let oldest = applied.0.saturating_sub(entries).max(LogIndex::TRUNCATED_AT_CREATION.next().0);
            found.extend((oldest..=applied.0).map(LogIndex).map(|index| committed_is_durable::Durability {
                group,
                index,
                copies: durable_bytes.copies_among(group, index, has_vote),
                voters: voters.len() - usize::from(is_even_after_change),
            }));
        }
        Ok(found)
    }

    /// Tells the damage budget, which limits disk faults, which replicas will stay: the voters in the target
    /// assignment.
    pub(crate) fn update_retained_replicas(&mut self) {
        if self.plan.elastic.is_none() {
            return;
        }
        let (moves, nodes) = (&self.elasticity.moves, self.nodes.len());
        let image = moves.image();
        let votes = |group, replica| moves.membership(group).is_none_or(|(_, it)| it.voters.contains(&replica));
        let metadata =
            image.nodes().filter(|node| node.voter).map(|it| (GroupId::METADATA, it.metadata_replica, it.id));
        let placed = image.partitions().flat_map(|of| of.replicas.iter().map(|it| (of.group, it.id, it.node)));
        let retained_replicas = metadata.chain(placed).filter(|(group, replica, _)| votes(*group, *replica));
        let retained_replicas =
            retained_replicas.filter_map(|(group, _, id)| Some((group, (0..nodes).find(|it| node_id(*it) == id)?)));
        self.copies.set_retained_replicas(retained_replicas.collect());
    }
}

fn count_changes(old: &MetadataImage, new: &MetadataImage, fault_effects: &mut FaultEffects) {
    for partition in new.partitions() {
        let Some(before) = old.partition_of_group(partition.group) else { continue };
        fault_effects.add_if(before.is_pinned && !partition.is_pinned, FaultEffect::Unpinned);
        fault_effects.add_if(before.moved_for_traffic != partition.moved_for_traffic, FaultEffect::TrafficBalanced);
        if let Some(moving) = partition.moving.as_ref().filter(|_| before.nodes() != partition.nodes()) {
            fault_effects.add(match moving.cause {
                MoveCause::Operator => FaultEffect::Reassigned,
                MoveCause::Cancellation => FaultEffect::Cancelled,
                MoveCause::Restore => FaultEffect::FactorRestored,
                _ => FaultEffect::Balanced,
            });
        }
    }
    for node in new.nodes().filter(|_| old.cluster().is_some()) {
        let is_named = |before: &kauri_core::metadata::Node| before.successor.is_none() && node.successor.is_some();
        fault_effects.add_if(old.node(node.id).is_some_and(is_named), FaultEffect::Replaced);
        match (old.node(node.id).map(|before| before.intent == node.intent), node.intent) {
            (None, _) => fault_effects.add(FaultEffect::NodeJoined),
            (Some(true), _) | (_, NodeIntent::Active) => {}
            (_, NodeIntent::Cordoned) => fault_effects.add(FaultEffect::Cordoned),
            (_, NodeIntent::Maintenance) => fault_effects.add(FaultEffect::Maintenance),
            (_, NodeIntent::Leaving) => fault_effects.add(FaultEffect::Leaving),
        }
    }
    fault_effects.add_if(old.transaction_version() > 0 && new.level() > old.level(), FaultEffect::LevelFinalized);
    fault_effects.add_if(old.nodes().any(|node| new.node(node.id).is_none()), FaultEffect::NodeRemoved);
}
