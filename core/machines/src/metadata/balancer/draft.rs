//! The cluster as it will be after the moves under way and those planned so far.
//!
//! Invariant: each node's counts, bytes and traffic match the partitions assigned to it. Does not decide what moves.

use std::collections::BTreeMap;

use kauri_base::{ids::NodeId, io::DiskSpace, limits::DEFAULT_CAPACITY};

use super::{Facts, Obstacle, Plan, PlannedMove, Rates};
use crate::metadata::{MetadataImage, MoveCause, Node, NodeIntent, Partition, Topic};

/// A node by its position in [`Draft::nodes`].
pub(super) type Slot = usize;

#[derive(Clone)]
pub(super) struct Draft<'a> {
    pub(super) image: &'a MetadataImage,
    pub(super) facts: &'a Facts<'a>,
    pub(super) nodes: Vec<DraftNode<'a>>,
    pub(super) partitions: Vec<DraftPartition<'a>>,
    /// For each topic: its replicas and its preferred leaders on each node.
    topic_counts: Vec<[Vec<u32>; 2]>,
    total_counts: [Vec<u32>; 2],
    /// Partitions in the order of their first change.
    changed: Vec<usize>,
    blocked: Vec<(usize, Slot, Obstacle)>,
}

#[derive(Clone)]
pub(super) struct DraftNode<'a> {
    pub(super) node: &'a Node,
    /// A node without a rack counts as its own rack.
    rack: usize,
    host: usize,
    /// Whether the node may get new replicas.
    pub(super) is_open: bool,
    disk: Option<DiskSpace>,
    /// Bytes that moves will copy to the node. `outgoing` has the bytes that they will remove.
    incoming: u64,
    outgoing: u64,
    /// See [`super::traffic`].
    pub(super) traffic: u64,
    capacity: u64,
}

#[derive(Clone)]
pub(super) struct DraftPartition<'a> {
    pub(super) topic: &'a Topic,
    topic_number: usize,
    pub(super) partition: &'a Partition,
    pub(super) slots: Vec<Slot>,
    pub(super) bytes: u64,
    pub(super) rates: Option<&'a Rates>,
    pub(super) cause: Option<MoveCause>,
}

/// The quantity to balance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Count {
    Replicas = 0,
    Leaders = 1,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tally {
    Add,
    Remove,
}

fn pressure(traffic: u64, capacity: u64) -> u64 {
    traffic.saturating_mul(DEFAULT_CAPACITY.into()) / capacity.max(1)
}

impl<'a> Draft<'a> {
    pub(super) fn new(image: &'a MetadataImage, facts: &'a Facts<'a>) -> Self {
        let (mut racks, mut hosts) = (BTreeMap::new(), BTreeMap::new());
        let nodes = image.nodes().enumerate().map(|(slot, node)| {
            let takes_replicas = node.intent == NodeIntent::Active;
            let capacity = node.registration.as_ref().and_then(|registration| registration.capacity);
            DraftNode {
                node,
                rack: node.rack().map_or(slot, |rack| *racks.entry(rack).or_insert(slot)),
                host: *hosts.entry(node.host()).or_insert(slot),
                is_open: takes_replicas && node.is_live() && !facts.node(node.id).was_full,
                disk: facts.node(node.id).disk,
                incoming: 0,
                outgoing: 0,
                traffic: 0,
                capacity: capacity.map_or(DEFAULT_CAPACITY, u32::from).into(),
            }
        });
        let nodes: Vec<DraftNode<'_>> = nodes.collect();
        let zeros = [vec![0; nodes.len()], vec![0; nodes.len()]];
        let mut draft = Self {
            image,
            facts,
            nodes,
            partitions: Vec::with_capacity(image.partition_count()),
            topic_counts: vec![zeros.clone(); image.topics().len()],
            total_counts: zeros,
            changed: Vec::new(),
            blocked: Vec::new(),
        };
        for (topic_number, topic) in image.topics().enumerate() {
            topic.partitions.iter().for_each(|partition| draft.add(topic, topic_number, partition));
        }
        draft
    }

    fn add(&mut self, topic: &'a Topic, topic_number: usize, partition: &'a Partition) {
        let bytes = self.facts.bytes_of(partition);
        for node in partition.adding() {
            let slot = self.slot(node);
            self.nodes[slot].incoming += self.facts.bytes_left(partition, node);
        }
        for replica in partition.leaving() {
            let slot = self.slot(replica.node);
            self.nodes[slot].outgoing += self.facts.node(replica.node).bytes_of(partition.group);
        }
        let slots = partition.replicas.iter().map(|replica| self.slot(replica.node)).collect();
        let rates = self.facts.traffic.partitions.get(&partition.group);
        self.partitions.push(DraftPartition { topic, topic_number, partition, slots, bytes, rates, cause: None });
        self.tally(self.partitions.len() - 1, Tally::Add);
    }

    fn slot(&self, node: NodeId) -> Slot {
        self.nodes.binary_search_by_key(&node, |known| known.node.id).expect("every replica's node is in the draft")
    }

    /// Skips nodes that are not members.
    pub(super) fn slots(&self, nodes: &[NodeId]) -> Vec<Slot> {
        nodes.iter().filter(|node| self.image.node(**node).is_some()).map(|node| self.slot(*node)).collect()
    }

    fn tally(&mut self, number: usize, tally: Tally) {
        let change = |count: &mut u32| *count = if tally == Tally::Add { *count + 1 } else { *count - 1 };
        let DraftPartition { topic_number, ref slots, .. } = self.partitions[number];
        for [replicas, leaders] in [&mut self.topic_counts[topic_number], &mut self.total_counts] {
            slots.iter().for_each(|slot| change(&mut replicas[*slot]));
            change(&mut leaders[slots[0]]);
        }
        for slot in slots.iter().copied() {
            let (sum, traffic) = (self.nodes[slot].traffic, self.traffic_on(slot, number, slots));
            self.nodes[slot].traffic = if tally == Tally::Add { sum + traffic } else { sum - traffic };
        }
    }

    /// Assigns a partition to these nodes. The cause of an earlier change is kept.
    pub(super) fn assign(&mut self, number: usize, slots: Vec<Slot>, cause: MoveCause) {
        self.tally(number, Tally::Remove);
        let partition = &mut self.partitions[number];
        for (slot, node) in self.nodes.iter_mut().enumerate() {
            match (partition.slots.contains(&slot), slots.contains(&slot)) {
                (false, true) => node.incoming += partition.bytes,
                (true, false) => node.outgoing += partition.bytes,
                _ => {}
            }
        }
        partition.slots = slots;
        if partition.cause.is_none() {
            partition.cause = Some(cause);
            self.changed.push(number);
        }
        self.tally(number, Tally::Add);
    }

    /// The partition's nodes after its replica moves from `from` to `to`. If `to` already has a replica, it becomes the
    /// preferred leader instead.
    pub(super) fn shifted(&self, number: usize, from: Slot, to: Slot) -> Vec<Slot> {
        let slots = &self.partitions[number].slots;
        if slots.contains(&to) {
            return [to].into_iter().chain(slots.iter().copied().filter(|slot| *slot != to)).collect();
        }
        slots.iter().map(|slot| if *slot == from { to } else { *slot }).collect()
    }

    /// Gives the partition its [`Self::shifted`] nodes.
    pub(super) fn shift(&mut self, number: usize, from: Slot, to: Slot, cause: MoveCause) {
        self.assign(number, self.shifted(number, from, to), cause);
    }

    /// Whether a move with this cause is taking a replica off the node.
    pub(super) fn has_outgoing_move(&self, slot: Slot, cause: MoveCause) -> bool {
        let mut moves = self.image.partitions().filter_map(|partition| partition.moving.as_ref());
        moves.any(|moving| {
            moving.cause == cause && moving.leaving.iter().any(|old| old.node == self.nodes[slot].node.id)
        })
    }

    pub(super) fn block(&mut self, number: usize, slot: Slot, obstacle: Obstacle) {
        self.blocked.push((number, slot, obstacle));
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The counts of each node: in the partition's topic, and in all topics.
    pub(super) fn counts(&self, number: usize, count: Count) -> (&[u32], &[u32]) {
        (&self.topic_counts[self.partitions[number].topic_number][count as usize], &self.total_counts[count as usize])
    }

    /// The replicas of a partition in the rack of `slot`, not counting the one at `without`.
    pub(super) fn in_rack(&self, number: usize, slot: Slot, without: Option<Slot>) -> usize {
        let others = self.partitions[number].slots.iter().filter(|other| Some(**other) != without);
        others.filter(|other| self.nodes[**other].rack == self.nodes[slot].rack).count()
    }

    /// Whether the partition has a replica on the host of `slot`, not counting the one at `without`.
    pub(super) fn is_on_host(&self, number: usize, slot: Slot, without: Option<Slot>) -> bool {
        let mut others = self.partitions[number].slots.iter().filter(|other| Some(**other) != without);
        others.any(|other| self.nodes[*other].host == self.nodes[slot].host)
    }

    /// Nodes that may get a replica of the partition, whatever its size. If `from` is set, the replica there leaves.
    pub(super) fn open_slots(&self, number: usize, from: Option<Slot>) -> impl Iterator<Item = Slot> {
        let is_free = move |slot: Slot| Some(slot) != from && !self.is_on_host(number, slot, from);
        (0..self.nodes.len()).filter(move |slot| self.nodes[*slot].is_open && is_free(*slot))
    }

    /// Whether the node's disk has room for the partition, plus 20 % for growth during the copy.
    pub(super) fn has_room(&self, number: usize, slot: Slot) -> bool {
        let (node, bytes) = (&self.nodes[slot], self.partitions[number].bytes);
        node.disk.is_none_or(|disk| disk.free_bytes.saturating_sub(node.incoming) >= bytes.saturating_add(bytes / 5))
    }

    /// How full the node's disk will be with `more` bytes added, in thousandths. `None`: its size is unknown.
    pub(super) fn fill(&self, slot: Slot, more: u64) -> Option<u64> {
        let node = &self.nodes[slot];
        let disk = node.disk?;
        let used =
            u128::from(disk.total_bytes.saturating_sub(disk.free_bytes)) + u128::from(node.incoming) + u128::from(more);
        let fill = (used.saturating_sub(node.outgoing.into()) * 1000).checked_div(disk.total_bytes.into())?;
        Some(u64::try_from(fill).unwrap_or(u64::MAX))
    }

    /// The traffic that the partition would cause on node `slot` if its replicas were on `slots`.
    pub(super) fn traffic_on(&self, slot: Slot, number: usize, slots: &[Slot]) -> u64 {
        let Some(rates) = self.partitions[number].rates.filter(|_| slots.contains(&slot)) else { return 0 };
        let server =
            |rack: &str| *slots.iter().find(|slot| self.nodes[**slot].node.rack() == Some(rack)).unwrap_or(&slots[0]);
        let in_racks = rates.fetched_in_racks.iter().filter(|(rack, _)| server(rack) == slot).map(|(_, rate)| rate);
        // The leader receives each batch, and sends it to every follower.
        let by_role =
            if slot == slots[0] { rates.produced * slots.len() as u64 + rates.fetched } else { rates.produced };
        by_role + in_racks.sum::<u64>()
    }

    /// The node's traffic relative to its capacity; see [`super::traffic`].
    pub(super) fn pressure(&self, slot: Slot) -> u64 {
        pressure(self.nodes[slot].traffic, self.nodes[slot].capacity)
    }

    /// The traffic of node `slot` relative to its capacity, if the partition's replicas were on `slots`.
    pub(super) fn pressure_with(&self, slot: Slot, number: usize, slots: &[Slot]) -> u64 {
        let others = self.nodes[slot].traffic - self.traffic_on(slot, number, &self.partitions[number].slots);
        pressure(others + self.traffic_on(slot, number, slots), self.nodes[slot].capacity)
    }

    /// The mean over the nodes that may get replicas.
    pub(super) fn mean_pressure(&self) -> u64 {
        let open = || self.nodes.iter().filter(|node| node.is_open);
        pressure(open().map(|node| node.traffic).fold(0, u64::saturating_add), open().map(|node| node.capacity).sum())
    }

    pub(super) fn finish(self) -> Plan {
        let id = |slot: &Slot| self.nodes[*slot].node.id;
        let moves = self.changed.iter().map(|number| &self.partitions[*number]).filter_map(|draft| {
            let to: Vec<NodeId> = draft.slots.iter().map(id).collect();
            (to != draft.partition.nodes()).then_some(PlannedMove {
                group: draft.partition.group,
                to,
                cause: draft.cause?,
            })
        });
        let blocked = self.blocked.iter();
        let blocked = blocked.map(|(number, slot, why)| (self.partitions[*number].partition.group, id(slot), *why));
        Plan { moves: moves.collect(), blocked: blocked.collect() }
    }
}
