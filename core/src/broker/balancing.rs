//! Runs the balancer on the controller, and sends it each node's load.
//!
//! Owns the load reports and when they are sent and looked at. The decisions are pure functions in
//! [`crate::metadata::balancer`] and [`crate::metadata::voters`]. Invariant: the controller plans only from an image that
//! holds all its earlier commands, and only when every node that is up has reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use slog::{info, warn};

use super::{Broker, LoadInspection, PlacementCounts, replica::ProposalOrigin};
use crate::{
    codec::{CodecError, Decoder, Encode},
    config::BalanceMode,
    ids::{GroupId, ImageVersion, LeaderEpoch, NodeId},
    io::DiskSpace,
    metadata::{
        MetadataCommand, MetadataDelta, MetadataImage, MoveCause, Node, NodeIntent, Partition,
        balancer::{self, Facts, NodeFacts, Obstacle},
        commands::{Change, Reassign, RemoveNode, SetVoters},
        voters::choose_voters,
    },
    metrics::{
        Family,
        Kind::{Counter, Gauge},
    },
    replication::peer::ControlKind,
    time::{Monotonic, Now},
};

pub(super) const LOAD: ControlKind = ControlKind(7);
const VERSION: u8 = 1;
/// Between two reports of a node, and between two plans: while the cluster changes, and while it does not.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// A node gets no replicas for this long after its disk was full.
const FULL_PAUSE: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Default)]
pub(super) struct Balancing {
    disk: Option<DiskSpace>,
    /// Partitions with a move under way.
    moving: BTreeSet<GroupId>,
    /// The controller that has this node's last report, and that report.
    sent: Option<((NodeId, LeaderEpoch), Load)>,
    reported: (Monotonic, ImageVersion),
    planned: (Monotonic, ImageVersion),
    /// The last plan had something to start or to wait for.
    has_work: bool,
    loads: BTreeMap<NodeId, Load>,
    /// When each node's disk was first and last seen full.
    full: BTreeMap<NodeId, (Monotonic, Monotonic)>,
    pub(super) counts: PlacementCounts,
}

/// What a node reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Load {
    disk: Option<DiskSpace>,
    /// Files of removed replicas are left.
    is_deleting: bool,
    /// The bytes of each replica of a partition, in the order of the groups.
    replicas: Vec<(GroupId, u64)>,
}

/// What the controller knows about balance, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BalanceReport {
    pub(crate) mode: BalanceMode,
    pub(crate) nodes: Vec<NodeStatus>,
    /// Those under way, then those planned in the order in which they start, then those that cannot be planned.
    pub(crate) moves: Vec<MoveStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeStatus {
    pub(crate) node: NodeId,
    pub(crate) intent: NodeIntent,
    pub(crate) is_up: bool,
    pub(crate) down_for: Duration,
    pub(crate) is_voter: bool,
    /// Including those that are coming or leaving.
    pub(crate) replicas: usize,
    pub(crate) leaders: usize,
    pub(crate) bytes: u64,
    pub(crate) disk: Option<DiskSpace>,
    /// See [`balancer::traffic_of_nodes`]. `None`: not measured yet.
    pub(crate) traffic: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MoveStatus {
    pub(crate) group: GroupId,
    pub(crate) from: Vec<NodeId>,
    /// If no move can be planned: the nodes that can stay.
    pub(crate) to: Vec<NodeId>,
    pub(crate) cause: MoveCause,
    /// `None`: it has not started.
    pub(crate) running_for: Option<Duration>,
    /// To be copied to all new nodes together.
    pub(crate) bytes: u64,
    pub(crate) bytes_left: u64,
    pub(crate) obstacle: Option<Obstacle>,
}

impl Load {
    fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        out.put_option(self.disk, |disk, out| {
            [disk.total_bytes, disk.free_bytes].into_iter().for_each(|n| out.put_u64(n));
        });
        out.put_bool(self.is_deleting);
        out.put_count(self.replicas.len());
        for (group, bytes) in &self.replicas {
            out.put_u64(group.0);
            out.put_u64(*bytes);
        }
        out.into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut from = Decoder::new(bytes);
        from.version("a load report", VERSION)?;
        let disk = from.option(|from| Ok(DiskSpace { total_bytes: from.u64()?, free_bytes: from.u64()? }))?;
        let is_deleting = from.bool()?;
        // The sizes of all partitions are added up.
        let replicas = from.list(16, |from| Ok((GroupId(from.u64()?), from.u64()?.min(1 << 44))))?;
        from.finish()?;
        Ok(Self { disk, is_deleting, replicas })
    }
}

impl Balancing {
    pub(super) fn set_disk(&mut self, space: DiskSpace) {
        self.disk = Some(space);
    }

    pub(super) fn inspect_loads(&self) -> Vec<LoadInspection> {
        let inspect = |(node, load): (&NodeId, &Load)| LoadInspection {
            node: *node,
            free_bytes: load.disk.map(|disk| disk.free_bytes),
            replicas: load.replicas.clone(),
        };
        self.loads.iter().map(inspect).collect()
    }

    /// The node may have missed the last report.
    pub(super) fn report_again(&mut self, node: NodeId) {
        self.sent.take_if(|((to, _), _)| *to == node);
    }

    pub(super) fn follow(&mut self, delta: &MetadataDelta, image: &MetadataImage) {
        for partition in delta.changed.iter().chain(&delta.created).flat_map(|topic| &topic.partitions) {
            match partition.moving {
                Some(_) => self.moving.insert(partition.group),
                None => self.moving.remove(&partition.group),
            };
        }
        self.moving.retain(|group| !image.is_deleted(*group));
        for node in delta.nodes.iter().filter(|node| image.node(**node).is_none()) {
            self.loads.remove(node);
            self.full.remove(node);
        }
    }

    fn is_due(&self, now: Monotonic, image: &MetadataImage, (last, version): (Monotonic, ImageVersion)) -> bool {
        let is_busy = version != image.version()
            || self.has_work
            || !self.moving.is_empty()
            || image.staying_nodes().count() < image.nodes().len();
        now.since(last) >= if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }
    }
}

impl Broker {
    /// Called periodically.
    pub(super) fn balance(&mut self, now: Now) {
        self.transfers.moves.fetching.adapt(now.monotonic, self.wal.times());
        self.transfers.moves.serving.adapt(now.monotonic, self.wal.times());
        self.report_load(now);
        for node in self.image.nodes().map(|node| node.id).filter(|node| self.is_full(*node)).collect::<Vec<_>>() {
            let (first, last) = self.balancing.full.entry(node).or_insert((now.monotonic, now.monotonic));
            if now.monotonic.since(*last) > 2 * BUSY_INTERVAL {
                *first = now.monotonic;
            }
            *last = now.monotonic;
        }
        let Some(replica) = self.replicas.get(&GroupId::METADATA).filter(|replica| replica.is_serving()) else {
            self.balancing.has_work = false;
            return;
        };
        let is_current =
            replica.queue.is_empty() && replica.group.applied() == replica.group.last_index() && !self.image_moved;
        let has_loads = self.image.nodes().all(|node| !node.is_live() || self.balancing.loads.contains_key(&node.id));
        if !is_current || !has_loads || !self.balancing.is_due(now.monotonic, &self.image, self.balancing.planned) {
            return;
        }
        self.balancing.planned = (now.monotonic, self.image.version());
        let commands = [self.next_voters(now), self.next_removal(), self.next_moves(now)];
        for command in commands.into_iter().flatten() {
            self.propose_metadata(command, ProposalOrigin::Nobody);
        }
    }

    fn report_load(&mut self, now: Now) {
        let Some(controller) = self.metadata_leader().zip(self.leader_of(GroupId::METADATA).map(|known| known.epoch))
        else {
            return;
        };
        let has_report = self.balancing.sent.as_ref().is_some_and(|(to, _)| *to == controller);
        if has_report && !self.balancing.is_due(now.monotonic, &self.image, self.balancing.reported) {
            return;
        }
        self.balancing.reported = (now.monotonic, self.image.version());
        let replicas = self.replicas.iter().filter(|(id, _)| **id != GroupId::METADATA);
        let replicas =
            replicas.map(|(id, replica)| (*id, replica.partition().map_or(0, |partition| partition.log.kept_bytes())));
        let load = Load {
            disk: self.balancing.disk,
            is_deleting: self.logs.pending_removals() > 0,
            replicas: replicas.collect(),
        };
        if controller.0 == self.config.node {
            self.balancing.loads.insert(controller.0, load.clone());
        } else if self.balancing.sent.as_ref().is_none_or(|(_, sent)| !has_report || *sent != load)
            && self.peers.send_control(now, controller.0, LOAD, load.encode()).is_err()
        {
            return;
        }
        self.balancing.sent = Some((controller, load));
    }

    pub(super) fn receive_load(&mut self, from: NodeId, bytes: &[u8]) {
        match Load::decode(bytes) {
            // A node that joins reports before it is a member. Reports of other guests are forgotten.
            Ok(load) => {
                self.balancing.loads.retain(|node, _| self.image.node(*node).is_some() || self.peers.is_up(*node));
                self.balancing.loads.insert(from, load);
            }
            Err(error) => warn!(self.logger, "malformed load report"; "from" => from.0, "reason" => %error),
        }
    }

    fn next_voters(&self, now: Now) -> Option<MetadataCommand> {
        let is_dead = |node| {
            self.liveness.down_for(now.monotonic, node) >= self.config.replace_down_after / 3
                && self.config.balance == BalanceMode::Auto
        };
        let voters = choose_voters(&self.image, is_dead);
        if self.image.nodes().filter(|node| node.voter).map(|node| node.id).eq(voters.iter().copied()) {
            return None;
        }
        info!(self.logger, "choosing other voters for the metadata group"; "nodes" => ?voters.iter().map(|node| node.0).collect::<Vec<_>>());
        Some(MetadataCommand::SetVoters(SetVoters(voters)))
    }

    /// A node that is up is removed when it has deleted its files.
    fn next_removal(&self) -> Option<MetadataCommand> {
        let group = &self.replicas.get(&GroupId::METADATA)?.group;
        let is_empty = |node: &&Node| {
            let load = self.balancing.loads.get(&node.id).filter(|_| node.is_live());
            node.intent == NodeIntent::Leaving
                && !node.voter
                && !group.membership().is_voter(node.metadata_replica)
                // The entry of the removal then carries the commit index of that membership to the voters' disks.
                && !group.is_changing()
                && load.is_none_or(|load| load.replicas.is_empty() && !load.is_deleting)
                && self.image.replicas_on(node.id) == 0
        };
        let node = self.image.nodes().find(is_empty)?.id;
        info!(self.logger, "removing a node that has nothing left"; "node" => node.0);
        Some(MetadataCommand::RemoveNode(RemoveNode(node)))
    }

    fn next_moves(&mut self, now: Now) -> Option<MetadataCommand> {
        let is_shrinking = self.image.staying_nodes().count() < self.image.nodes().len();
        if self.config.balance != BalanceMode::Auto
            && !is_shrinking
            && self.balancing.moving.is_empty()
            && !self.image.partitions().any(Partition::is_lowered)
        {
            self.balancing.has_work = false;
            return None;
        }
        let partitions = self.with_facts(now, |facts| balancer::plan(&self.image, facts).next(&self.image, facts));
        // A partition that lacks a leader now is planned when it has one.
        let lacks_leaders = !self.image.partitions().all(|partition| self.reachable_leader(partition.group).is_some());
        self.balancing.has_work = !partitions.is_empty() || lacks_leaders && self.image.has_resized();
        self.balancing.counts.plans += u64::from(!partitions.is_empty());
        for partition in &partitions {
            match &partition.change {
                Change::To(nodes, cause) => {
                    info!(self.logger, "the balancer moves a partition"; "group" => partition.group.0,
                    "to" => ?nodes.iter().map(|node| node.0).collect::<Vec<_>>(), "cause" => cause.name());
                }
                Change::Cancel | Change::Unpin => {
                    info!(self.logger, "the balancer cancels a move"; "group" => partition.group.0);
                }
            }
        }
        (!partitions.is_empty()).then(|| MetadataCommand::Reassign(Reassign { at: self.wall(now), partitions }))
    }

    fn with_facts<T>(&self, now: Now, work: impl FnOnce(&Facts<'_>) -> T) -> T {
        let node = |node: &Node| {
            let (load, full) = (self.balancing.loads.get(&node.id), self.balancing.full.get(&node.id));
            let facts = NodeFacts {
                down_for: self.liveness.down_for(now.monotonic, node.id),
                full_for: full
                    .filter(|_| self.is_full(node.id))
                    .map(|(first, _)| now.monotonic.since(*first))
                    .unwrap_or_default(),
                was_full: full.is_some_and(|(_, last)| {
                    now.monotonic.since(*last) < FULL_PAUSE.min(self.config.replace_down_after / 3)
                }),
                disk: load.and_then(|load| load.disk),
                replicas: load.map_or(&[], |load| &load.replicas),
            };
            (node.id, facts)
        };
        work(&Facts {
            now: self.wall(now),
            mode: self.config.balance,
            replace_down_after: self.config.replace_down_after,
            default_factor: usize::from(self.config.replication_factor().unsigned_abs()),
            traffic: self.traffic_meter.traffic(),
            traffic_floor: self.config.traffic_floor,
            nodes: self.image.nodes().map(node).collect(),
            has_leader: &|group| self.reachable_leader(group).is_some(),
        })
    }

    /// The file system of the data directory, as the driver last reported it.
    pub(crate) fn disk_space(&self) -> Option<DiskSpace> {
        self.balancing.disk
    }

    /// The partitions with a move under way.
    pub(crate) fn moving_partitions(&self) -> impl Iterator<Item = &Partition> {
        self.balancing.moving.iter().filter_map(|group| self.image.partition_of_group(*group))
    }

    /// The report for `image`: this node's own, or one with [`MetadataImage::with_intent`] for a dry run. `Err`: this node is
    /// not the controller; it names the one that it knows.
    pub(crate) fn balance_report(&self, now: Now, image: &MetadataImage) -> Result<BalanceReport, Option<NodeId>> {
        if !self.leads_metadata() {
            return Err(self.metadata_leader());
        }
        Ok(self.with_facts(now, |facts| {
            let running = image.partitions().filter_map(|partition| running_move(image, facts, partition));
            let plan = balancer::plan(image, facts);
            let waiting = |group, to: Vec<NodeId>, cause, obstacle: Option<Obstacle>| {
                let partition = image.partition_of_group(group).expect("the plan is of this image");
                let copies = to.iter().filter(|node| !partition.is_on(**node)).count().max(obstacle.iter().count());
                let bytes = facts.bytes_of(partition) * copies as u64;
                MoveStatus {
                    group,
                    from: partition.nodes(),
                    to,
                    cause,
                    running_for: None,
                    bytes,
                    bytes_left: bytes,
                    obstacle,
                }
            };
            let planned = plan.moves.into_iter().map(|planned| waiting(planned.group, planned.to, planned.cause, None));
            let blocked = plan.blocked.into_iter().map(|(group, node, obstacle)| {
                let nodes = image.partition_of_group(group).into_iter().flat_map(Partition::nodes);
                let is_leaving = image.node(node).is_some_and(|node| node.intent == NodeIntent::Leaving);
                let cause = if is_leaving { MoveCause::Removal } else { MoveCause::Repair };
                waiting(group, nodes.filter(|other| *other != node).collect(), cause, Some(obstacle))
            });
            let moves = running.chain(planned).chain(blocked).collect();
            BalanceReport { mode: facts.mode, nodes: self.node_statuses(image, facts), moves }
        }))
    }

    fn node_statuses(&self, image: &MetadataImage, facts: &Facts<'_>) -> Vec<NodeStatus> {
        let mut counts: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
        for partition in image.partitions() {
            partition.all_replicas().for_each(|replica| counts.entry(replica.node).or_default().0 += 1);
            if let Some(leader) = self.reachable_leader(partition.group) {
                counts.entry(leader).or_default().1 += 1;
            }
        }
        let traffic = self.traffic_meter.has_measured().then(|| balancer::traffic_of_nodes(image, facts));
        let status = |node: &Node| {
            let ((replicas, leaders), known) = (counts.get(&node.id).copied().unwrap_or_default(), facts.node(node.id));
            let bytes = known.replicas.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
            let (intent, is_up, is_voter) = (node.intent, node.is_live(), node.voter);
            let NodeFacts { down_for, disk, .. } = known;
            let traffic = traffic.as_ref().map(|traffic| traffic[&node.id]);
            NodeStatus { node: node.id, intent, is_up, down_for, is_voter, replicas, leaders, bytes, disk, traffic }
        };
        image.nodes().map(status).collect()
    }

    pub(super) fn measure_moves(&self, now: Now, families: &mut Vec<Family>) {
        let mut by_cause =
            Family::new(Gauge, "kauri_moves", "Partitions that move, by cause and state, told by the controller.");
        let moving = self.moving_partitions().filter(|_| self.leads_metadata());
        let moves: Vec<MoveStatus> = self.with_facts(now, |facts| {
            moving.filter_map(|partition| running_move(&self.image, facts, partition)).collect()
        });
        let mut counts: BTreeMap<(MoveCause, bool), usize> = BTreeMap::new();
        moves.iter().for_each(|status| *counts.entry((status.cause, status.obstacle.is_some())).or_default() += 1);
        for ((cause, is_blocked), count) in counts {
            by_cause.add(
                [("cause", cause.name().into()), ("state", if is_blocked { "blocked" } else { "running" }.into())],
                count as f64,
            );
        }
        let oldest = moves.iter().filter_map(|status| status.running_for).max().unwrap_or_default();
        let left: f64 = moves.iter().fold(0.0, |sum, status| sum + status.bytes_left as f64);
        let budget = &self.transfers.moves.fetching;
        let rate = budget.rate();
        families.extend([
            by_cause,
            Family::single(
                Gauge,
                "kauri_move_bytes_left",
                "Bytes that moves under way have yet to copy, told by the controller.",
                left,
            ),
            Family::single(
                Gauge,
                "kauri_oldest_move_seconds",
                "Age of the oldest move under way, told by the controller.",
                oldest.as_secs_f64(),
            ),
            Family::single(
                Counter,
                "kauri_moved_bytes_total",
                "Bytes that this node has fetched for moves.",
                budget.total_bytes as f64,
            ),
            Family::single(
                Counter,
                "kauri_move_served_bytes_total",
                "Bytes that this node has sent for moves.",
                self.transfers.moves.serving.total_bytes as f64,
            ),
            Family::single(
                Gauge,
                "kauri_move_budget_bytes",
                "Bytes per second that this node may fetch for moves.",
                rate as f64,
            ),
        ]);
    }
}

fn running_move(image: &MetadataImage, facts: &Facts<'_>, partition: &Partition) -> Option<MoveStatus> {
    let moving = partition.moving.as_ref()?;
    Some(MoveStatus {
        group: partition.group,
        from: moving.from.clone(),
        to: partition.nodes(),
        cause: moving.cause,
        running_for: Some(Duration::from_millis(facts.now.0.saturating_sub(moving.since.0).max(0).unsigned_abs())),
        bytes: facts.bytes_of(partition) * partition.adding().count() as u64,
        bytes_left: partition.adding().map(|node| facts.bytes_left(partition, node)).sum(),
        obstacle: facts.obstacle(image, partition),
    })
}
