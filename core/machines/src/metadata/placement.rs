//! Which nodes get the replicas of a new topic.
//!
//! Invariant: placement is a pure function of image, demand and a seed for ties. A partition has at most one replica on
//! each host. It uses nodes that are down only if too few hosts are up, and never for half or more of a partition's
//! replicas. Its goals, in order: spread each partition over the racks; even the topic's replicas and preferred leaders
//! to within one per node; give the remainder to the nodes with the lowest total counts.
//!
//! Each topic is spread by itself, so an empty node does not attract all new partitions. Cordoned and leaving nodes get
//! nothing. The [`super::balancer`] moves existing partitions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kauri_base::{
    ids::NodeId,
    limits::{REPLICAS_MAX, TOPIC_PARTITIONS_MAX},
};

use super::{MetadataImage, Node, NodeIntent, Partition, Refusal, commands::Specified, count_hosts};

/// The requested partition count and replication factor, or an explicit assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementRequest(Kind, Specified);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    Numbers { partitions: i32, replication_factor: i16 },
    Assigned(Vec<Vec<NodeId>>),
}

impl PlacementRequest {
    pub fn numbers(partitions: i32, replication_factor: i16) -> Self {
        Self(Kind::Numbers { partitions, replication_factor }, Specified::Factor)
    }

    /// A request without a replication factor from the client; `replication_factor` is the default.
    pub fn default_factor(partitions: i32, replication_factor: i16) -> Self {
        Self(Kind::Numbers { partitions, replication_factor }, Specified::Nothing)
    }

    pub fn chosen(&self) -> Specified {
        self.1
    }

    /// The nodes of each partition, as the client wants them, the preferred leader first.
    pub fn assigned<'a>(partitions: impl IntoIterator<Item = &'a [i32]>) -> Self {
        let nodes = |nodes: &[i32]| nodes.iter().map(|node| NodeId(*node)).collect();
        Self(Kind::Assigned(partitions.into_iter().map(nodes).collect()), Specified::Nodes)
    }

    pub fn partitions(&self) -> i32 {
        match &self.0 {
            Kind::Numbers { partitions, .. } => *partitions,
            Kind::Assigned(assigned) => i32::try_from(assigned.len()).unwrap_or(i32::MAX),
        }
    }

    pub fn replication_factor(&self) -> i16 {
        match &self.0 {
            Kind::Numbers { replication_factor, .. } => *replication_factor,
            Kind::Assigned(assigned) => {
                let first = assigned.first().map_or(0, Vec::len);
                i16::try_from(first).unwrap_or(i16::MAX)
            }
        }
    }
}

/// The nodes of each partition's replicas, the preferred leader first. `spread` seeds the tie-breaking; different
/// values give different placements of the same quality.
pub fn place(image: &MetadataImage, demand: &PlacementRequest, spread: u64) -> Result<Vec<Vec<NodeId>>, Refusal> {
    Placer::new(image).place(demand, spread)
}

/// Places several topics in a row. Each placement counts the earlier ones as if they were in the image.
#[derive(Clone, Debug)]
pub struct Placer {
    image: MetadataImage,
    /// Replicas and leaderships of each node, of all topics.
    loads: BTreeMap<NodeId, (usize, usize)>,
}

impl Placer {
    pub fn new(image: &MetadataImage) -> Self {
        let mut placer = Self { image: image.clone(), loads: BTreeMap::new() };
        for partition in image.topics().flat_map(|topic| &topic.partitions) {
            placer.add(partition.replicas.iter().map(|replica| replica.node));
        }
        placer
    }

    fn add(&mut self, replicas: impl Iterator<Item = NodeId>) {
        for (rank, node) in replicas.enumerate() {
            let (replicas, leaders) = self.loads.entry(node).or_default();
            *replicas += 1;
            *leaders += usize::from(rank == 0);
        }
    }

    /// See [`place`].
    pub fn place(&mut self, demand: &PlacementRequest, spread: u64) -> Result<Vec<Vec<NodeId>>, Refusal> {
        self.place_additional(&[], demand, spread)
    }

    /// Places additional partitions of an existing topic.
    pub fn place_additional(
        &mut self,
        existing: &[Partition],
        demand: &PlacementRequest,
        spread: u64,
    ) -> Result<Vec<Vec<NodeId>>, Refusal> {
        let assignment = assign(&self.image, &self.loads, existing, demand, spread)?;
        assignment.iter().for_each(|partition| self.add(partition.iter().copied()));
        Ok(assignment)
    }
}

fn assign(
    image: &MetadataImage,
    loads: &BTreeMap<NodeId, (usize, usize)>,
    existing: &[Partition],
    demand: &PlacementRequest,
    spread: u64,
) -> Result<Vec<Vec<NodeId>>, Refusal> {
    match &demand.0 {
        Kind::Assigned(assigned) => {
            let known = assigned.iter().flatten().all(|node| image.node(*node).is_some());
            if known { Ok(assigned.clone()) } else { Err(Refusal::InvalidReplicaAssignment) }
        }
        Kind::Numbers { partitions, replication_factor } => {
            if !(1..=TOPIC_PARTITIONS_MAX).contains(partitions) {
                return Err(Refusal::InvalidPartitions);
            }
            let factor = usize::try_from(*replication_factor).unwrap_or(0);
            let (mut nodes, inactive): (Vec<&Node>, Vec<&Node>) =
                image.staying_nodes().filter(|node| node.is_live()).partition(|node| node.intent == NodeIntent::Active);
            // Use nodes in maintenance if necessary, so that maintenance does not block topic creation.
            add_hosts(&mut nodes, inactive.into_iter().filter(|node| node.intent == NodeIntent::Maintenance), factor);
            let live = count_hosts(nodes.iter().copied());
            if factor > live && factor < live * 2 {
                add_hosts(&mut nodes, down(image, loads), factor);
                nodes.sort_by_key(|node| node.id);
            }
            if factor == 0 || factor > count_hosts(nodes.iter().copied()).min(REPLICAS_MAX) {
                return Err(refuse_factor(image, *replication_factor));
            }
            let mut plan = Plan::new(&nodes, loads, spread);
            existing.iter().for_each(|partition| plan.count(partition));
            for _ in 0..*partitions {
                plan.add_partition(factor);
            }
            plan.even_out_replicas();
            plan.even_out_leaders();
            Ok(plan.into_assignment())
        }
    }
}

/// Adds the nodes of further hosts, in the order of `others`, until there are `factor` hosts.
fn add_hosts<'a>(nodes: &mut Vec<&'a Node>, others: impl IntoIterator<Item = &'a Node>, factor: usize) {
    let before: BTreeSet<_> = nodes.iter().map(|node| node.host()).collect();
    let mut hosts = before.clone();
    for node in others.into_iter().filter(|node| !before.contains(&node.host())) {
        if hosts.len() < factor || hosts.contains(&node.host()) {
            hosts.insert(node.host());
            nodes.push(node);
        }
    }
}

/// Why too few hosts take replicas.
fn refuse_factor(image: &MetadataImage, factor: i16) -> Refusal {
    let live = || image.nodes().filter(|node| node.is_live());
    let number = |count: usize| i32::try_from(count).expect("a cluster has at most a thousand nodes");
    let (requested, nodes, hosts) = (i32::from(factor), number(live().count()), number(count_hosts(live())));
    let is_legal = (1..=number(REPLICAS_MAX)).contains(&requested);
    match live().find(|node| matches!(node.intent, NodeIntent::Cordoned | NodeIntent::Leaving)) {
        Some(closed) if is_legal && requested <= hosts => Refusal::TooFewActiveNodes { requested, node: closed.id },
        _ if is_legal && hosts < nodes => Refusal::FactorAboveHosts { requested, hosts },
        _ => Refusal::InvalidReplicationFactor { requested, live: nodes },
    }
}

/// Registered nodes that are down, fewest replicas first. As with Kafka's fenced brokers, they count for the
/// replication factor and create their replicas when they return.
fn down<'a>(image: &'a MetadataImage, loads: &BTreeMap<NodeId, (usize, usize)>) -> Vec<&'a Node> {
    let down = image.staying_nodes().filter(|node| !node.is_live() && node.registration.is_some());
    let mut down: Vec<&Node> = down.filter(|node| node.intent != NodeIntent::Cordoned).collect();
    down.sort_by_key(|node| (loads.get(&node.id).copied().unwrap_or_default(), node.id));
    down
}

/// A node's index in [`Plan::nodes`].
type Slot = usize;

/// A node's number of replicas or of preferred leaders.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    /// The count in the topic that is being placed.
    topic: usize,
    /// The count in all topics, including this one.
    total: usize,
}

/// One step of evening the replica counts.
#[derive(Clone, Copy, Debug)]
struct Move {
    partition: usize,
    from: Slot,
    to: Slot,
}

struct Plan {
    nodes: Vec<NodeId>,
    /// The rack of each node, as a number. A node without a rack counts as its own rack.
    racks: Vec<usize>,
    /// The host of each node, as a number.
    hosts: Vec<usize>,
    replicas: Vec<Load>,
    leaders: Vec<Load>,
    /// The replicas of each partition; the first one leads.
    partitions: Vec<Vec<Slot>>,
    spread: u64,
}

impl Plan {
    fn new(candidates: &[&Node], loads: &BTreeMap<NodeId, (usize, usize)>, spread: u64) -> Self {
        let nodes: Vec<NodeId> = candidates.iter().map(|node| node.id).collect();
        let mut names = BTreeMap::new();
        let racks = candidates.iter().enumerate().map(|(slot, node)| match node.rack() {
            None => slot,
            Some(rack) => *names.entry(rack).or_insert(slot),
        });
        let mut names = BTreeMap::new();
        let hosts = candidates.iter().enumerate().map(|(slot, node)| *names.entry(node.host()).or_insert(slot));
        let loads = || nodes.iter().map(|node| loads.get(node).copied().unwrap_or_default());
        Self {
            racks: racks.collect(),
            hosts: hosts.collect(),
            replicas: loads().map(|(total, _)| Load { topic: 0, total }).collect(),
            leaders: loads().map(|(_, total)| Load { topic: 0, total }).collect(),
            partitions: Vec::new(),
            nodes,
            spread,
        }
    }

    /// Adds an existing partition to the topic's counts. The totals already include it.
    fn count(&mut self, partition: &Partition) {
        for (rank, replica) in partition.replicas.iter().enumerate() {
            if let Some(slot) = self.nodes.iter().position(|node| *node == replica.node) {
                self.replicas[slot].topic += 1;
                self.leaders[slot].topic += usize::from(rank == 0);
            }
        }
    }

    /// Greedily chooses the replicas of one more partition.
    fn add_partition(&mut self, factor: usize) {
        let number = self.partitions.len() as u64;
        let mut chosen: Vec<Slot> = Vec::with_capacity(factor);
        for _ in 0..factor {
            let free = (0..self.nodes.len()).filter(|slot| !self.is_on_host(&chosen, *slot, None));
            let best = free.min_by_key(|&slot| {
                let shared = chosen.iter().filter(|other| self.racks[**other] == self.racks[slot]).count();
                let load = self.replicas[slot];
                // Put the preferred leader on a node that leads few partitions, and the followers on nodes that lead
                // many. The nodes that lead few then keep room for the next topic's leaders.
                let leads = self.leaders[slot].total;
                let by_leaders = if chosen.is_empty() { leads } else { usize::MAX - leads };
                (shared, load.topic, load.total, by_leaders, self.tie(number, slot))
            });
            chosen.push(best.expect("there are at least as many hosts as replicas"));
        }
        for &slot in &chosen {
            self.replicas[slot].add();
        }
        let first = (0..factor).min_by_key(|&rank| {
            let slot = chosen[rank];
            (self.leaders[slot].topic, self.leaders[slot].total, self.tie(number, slot))
        });
        chosen.swap(0, first.expect("a partition has a replica"));
        self.leaders[chosen[0]].add();
        self.partitions.push(chosen);
    }

    /// Evens the replica counts as far as hosts and racks allow, through intermediate nodes if necessary.
    fn even_out_replicas(&mut self) {
        for _ in 0..self.rounds() {
            let Some(path) = self.uneven_replicas() else { return };
            for Move { partition, from, to } in path {
                if !self.may_move(&self.partitions[partition], from, to) {
                    // An earlier step moved another replica of this partition, so the path is stale. Search again.
                    break;
                }
                let rank = self.partitions[partition].iter().position(|slot| *slot == from);
                let rank = rank.expect("the source node of a move has the replica");
                self.partitions[partition][rank] = to;
                self.replicas[from].remove();
                self.replicas[to].add();
                if rank == 0 {
                    self.leaders[from].remove();
                    self.leaders[to].add();
                }
            }
        }
    }

    /// Whether the partition has a replica on the host of `slot`, not counting the one at `without`.
    fn is_on_host(&self, partition: &[Slot], slot: Slot, without: Option<Slot>) -> bool {
        partition.iter().any(|other| Some(*other) != without && self.hosts[*other] == self.hosts[slot])
    }

    /// Whether a replica can move between these nodes without reducing the spread over hosts or racks.
    fn may_move(&self, partition: &[Slot], from: Slot, to: Slot) -> bool {
        let in_rack = |rack: usize| {
            let others = partition.iter().filter(|slot| **slot != from);
            others.filter(|slot| self.racks[**slot] == rack).count()
        };
        partition.contains(&from)
            && from != to
            && !self.is_on_host(partition, to, Some(from))
            && in_rack(self.racks[to]) <= in_rack(self.racks[from])
    }

    /// The shortest chain of moves that shifts one replica from an overloaded to an underloaded node, last step first.
    fn uneven_replicas(&self) -> Option<Vec<Move>> {
        let mut held = vec![Vec::new(); self.nodes.len()];
        for (number, partition) in self.partitions.iter().enumerate() {
            partition.iter().for_each(|slot| held[*slot].push(number));
        }
        let slots = 0..self.nodes.len();
        for from in slots.clone() {
            let is_end = |to: Slot| self.replicas[from].exceeds(self.replicas[to]);
            if !slots.clone().any(is_end) {
                continue;
            }
            let mut reached: Vec<Option<(usize, Slot)>> = vec![None; self.nodes.len()];
            let mut queue = VecDeque::from([from]);
            while let Some(slot) = queue.pop_front() {
                for &partition in &held[slot] {
                    for to in slots.clone().filter(|to| *to != from) {
                        if reached[to].is_some() || !self.may_move(&self.partitions[partition], slot, to) {
                            continue;
                        }
                        reached[to] = Some((partition, slot));
                        if is_end(to) {
                            let steps = path(&reached, from, to).into_iter();
                            let step = |(partition, to): (usize, Slot)| {
                                let (_, from) = reached[to].expect("every node on the path has a predecessor");
                                Move { partition, from, to }
                            };
                            return Some(steps.map(step).collect());
                        }
                        queue.push_back(to);
                    }
                }
            }
        }
        None
    }

    /// Evens the leader counts by choosing other preferred leaders among each partition's replicas.
    fn even_out_leaders(&mut self) {
        for _ in 0..self.rounds() {
            let Some(path) = self.uneven_leaders() else { return };
            for (partition, to) in path {
                let rank = self.partitions[partition].iter().position(|slot| *slot == to);
                let from = self.partitions[partition][0];
                self.partitions[partition].swap(0, rank.expect("the new leader is a replica of the partition"));
                self.leaders[from].remove();
                self.leaders[to].add();
            }
        }
    }

    /// The shortest chain of changes that shifts a leadership from an overloaded to an underloaded node, last first.
    fn uneven_leaders(&self) -> Option<Vec<(usize, Slot)>> {
        let mut led = vec![Vec::new(); self.nodes.len()];
        for (number, partition) in self.partitions.iter().enumerate() {
            led[partition[0]].push(number);
        }
        for from in 0..self.nodes.len() {
            let mut reached: Vec<Option<(usize, Slot)>> = vec![None; self.nodes.len()];
            let mut queue = VecDeque::from([from]);
            while let Some(slot) = queue.pop_front() {
                for &partition in &led[slot] {
                    for &to in &self.partitions[partition][1..] {
                        if to == from || reached[to].is_some() {
                            continue;
                        }
                        reached[to] = Some((partition, slot));
                        if self.leaders[from].exceeds(self.leaders[to]) {
                            return Some(path(&reached, from, to));
                        }
                        queue.push_back(to);
                    }
                }
            }
        }
        None
    }

    /// A generous limit on the balancing rounds, so that placement terminates for any rack layout.
    fn rounds(&self) -> usize {
        4 * self.nodes.len() + 16
    }

    /// Breaks ties differently for each partition, so that replica sets vary.
    fn tie(&self, partition: u64, slot: Slot) -> u64 {
        // The finalizer of SplitMix64.
        let mut mixed = self.spread ^ (partition << 32) ^ slot as u64;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn into_assignment(self) -> Vec<Vec<NodeId>> {
        let nodes = |slots: &Vec<Slot>| slots.iter().map(|slot| self.nodes[*slot]).collect();
        self.partitions.iter().map(nodes).collect()
    }
}

impl Load {
    fn add(&mut self) {
        self.topic += 1;
        self.total += 1;
    }

    fn remove(&mut self) {
        self.topic -= 1;
        self.total -= 1;
    }

    /// Whether a move to `other` evens the topic, or evens the totals without making the topic less even. Each such
    /// move lowers a sum of squares, so evening terminates.
    fn exceeds(self, other: Self) -> bool {
        self.topic > other.topic + 1 || self.topic == other.topic + 1 && self.total > other.total + 1
    }
}

/// The steps that lead from `from` to `to`, the last one first.
fn path(reached: &[Option<(usize, Slot)>], from: Slot, to: Slot) -> Vec<(usize, Slot)> {
    let mut steps = Vec::new();
    let mut slot = to;
    while slot != from {
        let (partition, before) = reached[slot].expect("every node on the path has a predecessor");
        steps.push((partition, slot));
        slot = before;
    }
    steps
}

#[cfg(test)]
mod tests;
