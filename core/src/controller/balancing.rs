//! Runs the balancer on the controller, and sends it each node's load.
//!
//! Owns the load reports and the timing of reports and plans. The decisions are pure functions in
//! [`crate::metadata::balancer`] and [`crate::metadata::voters`]. Invariant: the controller plans only from an image
//! that holds all its earlier commands, and only when every node that is up has reported.

use std::{collections::BTreeMap, time::Duration};

use slog::info;

use super::{Controller, Host};
use crate::{
    cluster::Cluster,
    codec::Codec,
    config::{BalanceMode, NodeConfig},
    ids::{GroupId, ImageVersion, LeaderEpoch, NodeId},
    io::DiskSpace,
    metadata::{
        MetadataCommand, MetadataDelta, MetadataImage, MoveCause, Node, NodeIntent, Partition,
        balancer::{self, Facts, NodeInputs, Obstacle},
        commands::{Change, Reassign, RemoveNode, SetVoters},
        voters::choose_voters,
    },
    metrics::{Family, Kind::Gauge},
    network::{Decoded, Network, PeerMessage},
    replicas::{ProposalOrigin, Replicas},
    time::{Monotonic, Now},
};

const VERSION: u8 = 1;
/// The interval of load reports and of plans, while the cluster is changing and while it is idle.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// A node gets no replicas for this long after its disk was full.
const FULL_PAUSE: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Default)]
pub(super) struct Balancing {
    /// The controller that has this node's last report, and that report.
    sent: Option<((NodeId, LeaderEpoch), Load)>,
    reported: (Monotonic, ImageVersion),
    planned: (Monotonic, ImageVersion),
    /// Whether the last plan started moves or has to wait for leaders.
    has_work: bool,
    loads: BTreeMap<NodeId, Load>,
    /// When each node's disk was first and last seen full.
    full: BTreeMap<NodeId, (Monotonic, Monotonic)>,
    /// Commands proposed to move partitions.
    plans: u64,
}

record! {
    /// A node's load report.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Load {
        disk: Option<DiskSpace>,
        /// Whether files of removed replicas are still to be deleted.
        is_deleting: bool,
        /// The size in bytes of each partition replica, sorted by group.
        replicas: Vec<(GroupId, u64)>,
    }
}

/// The controller's view of nodes and moves, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BalanceReport {
    pub(crate) mode: BalanceMode,
    pub(crate) nodes: Vec<NodeStatus>,
    /// Running moves, then planned moves in start order, then blocked moves.
    pub(crate) moves: Vec<MoveStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeStatus {
    pub(crate) node: NodeId,
    pub(crate) intent: NodeIntent,
    pub(crate) is_up: bool,
    pub(crate) down_for: Duration,
    pub(crate) is_voter: bool,
    /// The number of replicas, including those that are being added or removed.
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
    /// The target nodes. For a blocked move, the nodes that can stay.
    pub(crate) to: Vec<NodeId>,
    pub(crate) cause: MoveCause,
    /// `None` if the move has not started.
    pub(crate) running_for: Option<Duration>,
    /// The total bytes to copy to all new nodes.
    pub(crate) bytes: u64,
    pub(crate) bytes_left: u64,
    pub(crate) obstacle: Option<Obstacle>,
}

impl Balancing {
    fn is_due(&self, now: Monotonic, cluster: &Cluster, (last, version): (Monotonic, ImageVersion)) -> bool {
        let image = cluster.image();
        let is_busy = version != image.version()
            || self.has_work
            || cluster.has_moves()
            || image.staying_nodes().count() < image.nodes().len();
        now.since(last) >= if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }
    }
}

/// A node's last report to the balancer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadInspection {
    pub node: NodeId,
    pub free_bytes: Option<u64>,
    /// The size in bytes of each replica.
    pub replicas: Vec<(GroupId, u64)>,
}

impl Controller {
    /// Reports this node's load and, on the controller, runs the balancer. Called periodically.
    pub(crate) fn balance(&mut self, host: &mut Host<'_>, now: Now) {
        self.report_load(host, now);
        for node in host
            .cluster
            .image()
            .nodes()
            .map(|node| node.id)
            .filter(|node| host.replicas.is_full(*node))
            .collect::<Vec<_>>()
        {
            let (first, last) = self.balancing.full.entry(node).or_insert((now.monotonic, now.monotonic));
            if now.monotonic.since(*last) > 2 * BUSY_INTERVAL {
                *first = now.monotonic;
            }
            *last = now.monotonic;
        }
        let Some(replica) = host.replicas.get(&GroupId::METADATA).filter(|replica| replica.is_serving()) else {
            self.balancing.has_work = false;
            return;
        };
        let is_current = replica.queue.is_empty()
            && replica.group.applied() == replica.group.last_index()
            && !host.replicas.has_newer_image();
        let has_loads =
            host.cluster.image().nodes().all(|node| !node.is_live() || self.balancing.loads.contains_key(&node.id));
        if !is_current || !has_loads || !self.balancing.is_due(now.monotonic, host.cluster, self.balancing.planned) {
            return;
        }
        self.balancing.planned = (now.monotonic, host.cluster.image().version());
        let commands = [self.next_voters(host, now), self.next_removal(host), self.next_moves(host, now)];
        for command in commands.into_iter().flatten() {
            host.replicas.propose_metadata(command, ProposalOrigin::Nobody);
        }
    }

    fn report_load(&mut self, host: &mut Host<'_>, now: Now) {
        let Some(controller) = host
            .cluster
            .metadata_leader(host.network, host.replicas)
            .zip(host.cluster.leader_of(host.replicas, GroupId::METADATA).map(|known| known.epoch))
        else {
            return;
        };
        let has_report = self.balancing.sent.as_ref().is_some_and(|(to, _)| *to == controller);
        if has_report && !self.balancing.is_due(now.monotonic, host.cluster, self.balancing.reported) {
            return;
        }
        self.balancing.reported = (now.monotonic, host.cluster.image().version());
        let replicas = host.replicas.iter().filter(|(id, _)| **id != GroupId::METADATA);
        let replicas =
            replicas.map(|(id, replica)| (*id, replica.partition().map_or(0, |partition| partition.log.kept_bytes())));
        let load = Load {
            disk: host.storage.reclaimable_space(),
            is_deleting: host.storage.pending_removals() > 0,
            replicas: replicas.collect(),
        };
        if controller.0 == host.config.node {
            self.balancing.loads.insert(controller.0, load.clone());
        } else if self.balancing.sent.as_ref().is_none_or(|(_, sent)| !has_report || *sent != load)
            && host.network.try_send(now, controller.0, PeerMessage::Load, load.to_versioned(VERSION).into()).is_err()
        {
            return;
        }
        self.balancing.sent = Some((controller, load));
    }

    pub(crate) fn on_load(&mut self, host: &mut Host<'_>, from: NodeId, bytes: &[u8]) -> Decoded {
        let mut load = Load::from_versioned(bytes, "a load report", VERSION)?;
        // Cap each size, so that the sum over all partitions cannot overflow.
        for (_, size) in &mut load.replicas {
            *size = (*size).min(1 << 44);
        }
        // A joining node reports before it is a member. Drop the reports of non-members that have disconnected.
        self.balancing.loads.retain(|node, _| host.cluster.image().node(*node).is_some() || host.network.is_up(*node));
        self.balancing.loads.insert(from, load);
        Ok(())
    }

    fn next_voters(&self, host: &Host<'_>, now: Now) -> Option<MetadataCommand> {
        let is_dead = |node| {
            host.cluster.liveness().down_for(now.monotonic, node) >= host.config.replace_down_after / 3
                && host.config.balance == BalanceMode::Auto
        };
        let voters = choose_voters(host.cluster.image(), is_dead);
        if host.cluster.image().nodes().filter(|node| node.voter).map(|node| node.id).eq(voters.iter().copied()) {
            return None;
        }
        info!(host.logger, "choosing other voters for the metadata group"; "nodes" => ?voters.iter().map(|node| node.0).collect::<Vec<_>>());
        Some(MetadataCommand::SetVoters(SetVoters(voters)))
    }

    /// The command that removes the next drained node. A live node must have deleted its files first.
    fn next_removal(&self, host: &Host<'_>) -> Option<MetadataCommand> {
        let group = &host.replicas.get(&GroupId::METADATA)?.group;
        let is_empty = |node: &&Node| {
            let load = self.balancing.loads.get(&node.id).filter(|_| node.is_live());
            node.intent == NodeIntent::Leaving
                && !node.voter
                && !group.membership().is_voter(node.metadata_replica)
                // Wait until the membership change is complete. Replicating the RemoveNode entry then makes the voters
                // persist a commit index that covers the change.
                && !group.is_changing()
                && load.is_none_or(|load| load.replicas.is_empty() && !load.is_deleting)
                && host.cluster.image().replicas_on(node.id) == 0
        };
        let node = host.cluster.image().nodes().find(is_empty)?.id;
        info!(host.logger, "removing a node that has nothing left"; "node" => node.0);
        Some(MetadataCommand::RemoveNode(RemoveNode(node)))
    }

    fn next_moves(&mut self, host: &mut Host<'_>, now: Now) -> Option<MetadataCommand> {
        let is_shrinking = host.cluster.image().staying_nodes().count() < host.cluster.image().nodes().len();
        if host.config.balance != BalanceMode::Auto
            && !is_shrinking
            && !host.cluster.has_moves()
            && !host.cluster.image().partitions().any(Partition::is_lowered)
        {
            self.balancing.has_work = false;
            return None;
        }
        let partitions = self.with_facts(host.config, host.network, host.replicas, host.cluster, now, |facts| {
            balancer::plan(host.cluster.image(), facts).next(host.cluster.image(), facts)
        });
        // Keep planning while a partition has no leader: it can move only once it has one.
        let lacks_leaders = !host
            .cluster
            .image()
            .partitions()
            .all(|partition| host.cluster.reachable_leader(host.network, host.replicas, partition.group).is_some());
        self.balancing.has_work = !partitions.is_empty() || lacks_leaders && host.cluster.image().has_resized();
        self.balancing.plans += u64::from(!partitions.is_empty());
        for partition in &partitions {
            match &partition.change {
                Change::To(nodes, cause) => {
                    info!(host.logger, "the balancer moves a partition"; "group" => partition.group.0,
                    "to" => ?nodes.iter().map(|node| node.0).collect::<Vec<_>>(), "cause" => cause.name());
                }
                Change::Cancel | Change::Unpin => {
                    info!(host.logger, "the balancer cancels a move"; "group" => partition.group.0);
                }
            }
        }
        (!partitions.is_empty()).then(|| MetadataCommand::Reassign(Reassign { at: host.network.wall(now), partitions }))
    }

    fn with_facts<T>(
        &self,
        config: &NodeConfig,
        network: &Network,
        replicas: &Replicas,
        cluster: &Cluster,
        now: Now,
        work: impl FnOnce(&Facts<'_>) -> T,
    ) -> T {
        let node = |node: &Node| {
            let (load, full) = (self.balancing.loads.get(&node.id), self.balancing.full.get(&node.id));
            let facts = NodeInputs {
                down_for: cluster.liveness().down_for(now.monotonic, node.id),
                full_for: full
                    .filter(|_| replicas.is_full(node.id))
                    .map(|(first, _)| now.monotonic.since(*first))
                    .unwrap_or_default(),
                was_full: full.is_some_and(|(_, last)| {
                    now.monotonic.since(*last) < FULL_PAUSE.min(config.replace_down_after / 3)
                }),
                disk: load.and_then(|load| load.disk),
                replicas: load.map_or(&[], |load| &load.replicas),
            };
            (node.id, facts)
        };
        work(&Facts {
            now: network.wall(now),
            mode: config.balance,
            replace_down_after: config.replace_down_after,
            default_factor: usize::from(config.replication_factor().unsigned_abs()),
            traffic: self.traffic_meter.traffic(),
            traffic_floor: config.traffic_floor,
            nodes: cluster.image().nodes().map(node).collect(),
            has_leader: &|group| cluster.reachable_leader(network, replicas, group).is_some(),
        })
    }

    /// Builds the balance report for `image`, which is the current image or, for a dry run, the result of
    /// [`MetadataImage::with_intent`]. On any node but the controller, fails with the controller's id, if known.
    pub(crate) fn balance_report(
        &self,
        config: &NodeConfig,
        network: &Network,
        replicas: &Replicas,
        cluster: &Cluster,
        now: Now,
        image: &MetadataImage,
    ) -> Result<BalanceReport, Option<NodeId>> {
        if !replicas.leads_metadata() {
            return Err(cluster.metadata_leader(network, replicas));
        }
        Ok(self.with_facts(config, network, replicas, cluster, now, |facts| {
            let running = image.partitions().filter_map(|partition| running_move(image, facts, partition));
            let plan = balancer::plan(image, facts);
            let waiting = |group, to: Vec<NodeId>, cause, obstacle: Option<Obstacle>| {
                let partition = image.partition_of_group(group).expect("a planned partition is in the image");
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
            BalanceReport {
                mode: facts.mode,
                nodes: self.node_statuses(network, replicas, cluster, image, facts),
                moves,
            }
        }))
    }

    fn node_statuses(
        &self,
        network: &Network,
        replicas: &Replicas,
        cluster: &Cluster,
        image: &MetadataImage,
        facts: &Facts<'_>,
    ) -> Vec<NodeStatus> {
        let mut counts: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
        for partition in image.partitions() {
            partition.all_replicas().for_each(|replica| counts.entry(replica.node).or_default().0 += 1);
            if let Some(leader) = cluster.reachable_leader(network, replicas, partition.group) {
                counts.entry(leader).or_default().1 += 1;
            }
        }
        let traffic = self.traffic_meter.has_measured().then(|| balancer::traffic_of_nodes(image, facts));
        let status = |node: &Node| {
            let ((replicas, leaders), known) = (counts.get(&node.id).copied().unwrap_or_default(), facts.node(node.id));
            let bytes = known.replicas.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
            let (intent, is_up, is_voter) = (node.intent, node.is_live(), node.voter);
            let NodeInputs { down_for, disk, .. } = known;
            let traffic = traffic.as_ref().map(|traffic| traffic[&node.id]);
            NodeStatus { node: node.id, intent, is_up, down_for, is_voter, replicas, leaders, bytes, disk, traffic }
        };
        image.nodes().map(status).collect()
    }

    pub(crate) fn measure_moves(
        &self,
        config: &NodeConfig,
        network: &Network,
        replicas: &Replicas,
        cluster: &Cluster,
        now: Now,
        families: &mut Vec<Family>,
    ) {
        let mut by_cause =
            Family::new(Gauge, "kauri_moves", "Partitions that move, by cause and state, told by the controller.");
        let moving = cluster.moving_partitions().filter(|_| replicas.leads_metadata());
        let moves: Vec<MoveStatus> = self.with_facts(config, network, replicas, cluster, now, |facts| {
            moving.filter_map(|partition| running_move(cluster.image(), facts, partition)).collect()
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
        ]);
    }

    pub(crate) fn inspect_loads(&self) -> Vec<LoadInspection> {
        let inspect = |(node, load): (&NodeId, &Load)| LoadInspection {
            node: *node,
            free_bytes: load.disk.map(|disk| disk.free_bytes),
            replicas: load.replicas.clone(),
        };
        self.balancing.loads.iter().map(inspect).collect()
    }

    /// Resends the load report if it went to `node`, which may have missed it.
    pub(crate) fn report_again(&mut self, node: NodeId) {
        self.balancing.sent.take_if(|((to, _), _)| *to == node);
    }

    pub(crate) fn forget_removed_nodes(&mut self, cluster: &Cluster, delta: &MetadataDelta) {
        for node in delta.nodes.iter().filter(|node| cluster.image().node(**node).is_none()) {
            self.balancing.loads.remove(node);
            self.balancing.full.remove(node);
        }
    }

    pub(crate) fn plans(&self) -> u64 {
        self.balancing.plans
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
