//! Checks that the balancer plans a move only with a reason, and plans one whenever there is a reason.
//!
//! Real runs have little traffic and nearly empty disks, and nobody knows from which inputs a controller planned. So
//! the check invents the reports of nodes for a real image, and judges the plan with its own sums.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kauri_core::{
    config::BalanceMode,
    ids::NodeId,
    io::DiskSpace,
    limits::DEFAULT_CAPACITY,
    metadata::{
        MetadataImage, MoveCause, Node, NodeIntent, Partition, Topic,
        balancer::{self, Facts, NodeInputs, Plan, PlannedMove, Rates, Traffic},
        commands::Change,
    },
    time::Wall,
};

use super::metadata_rules::{hosts, is_even, open_nodes, racks};
use crate::{failure::Failure, rng::Rng};

const REPLACE_DOWN_AFTER: Duration = Duration::from_secs(60);
const DISK_BYTES: u64 = 1_000_000;
const TRAFFIC_FLOOR: u64 = 100;

/// Judges one plan for this image.
pub fn check(image: &MetadataImage, rng: &mut Rng) -> Result<(), Failure> {
    let changed = image.nodes().nth(rng.index(3 * image.nodes().len().max(1))).map(|node| node.id);
    let image = &image.with_intent(changed.as_slice(), *rng.pick(&[NodeIntent::Leaving, NodeIntent::Maintenance]));
    let (has_traffic, has_disks, has_trouble) = (rng.coin(), rng.below(3) == 0, rng.coin());
    let groups = BTreeSet::from_iter(image.partitions().map(|partition| partition.group));
    let leaderless = BTreeSet::from_iter(groups.iter().copied().filter(|_| has_trouble && rng.below(16) == 0));
    let sizes =
        Vec::from_iter(groups.iter().map(|group| (*group, if has_disks { rng.below(DISK_BYTES / 8) } else { 0 })));
    let busy = groups.iter().filter(|_| has_traffic).map(|group| (*group, draw_rates(image, rng)));
    let traffic = Traffic { partitions: busy.collect(), is_complete: rng.below(8) > 0 };
    let inputs = |node: &Node| {
        let seconds = |rng: &mut Rng| Duration::from_secs(*rng.pick(&[1, 19, 20, 59, 60]));
        let was_full = has_trouble && rng.below(4) == 0;
        let inputs = NodeInputs {
            down_for: if node.is_live() { Duration::ZERO } else { seconds(rng) },
            full_for: if was_full { seconds(rng) } else { Duration::ZERO },
            was_full,
            disk: has_disks.then(|| DiskSpace { total_bytes: DISK_BYTES, free_bytes: rng.below(DISK_BYTES) }),
            replicas: &sizes,
        };
        (node.id, inputs)
    };
    let facts = Facts {
        now: Wall(0),
        nodes: image.nodes().map(inputs).collect(),
        mode: *rng.pick(&[BalanceMode::Auto, BalanceMode::Auto, BalanceMode::Suggest, BalanceMode::Off]),
        replace_down_after: REPLACE_DOWN_AFTER,
        default_factor: 1,
        traffic: &traffic,
        traffic_floor: TRAFFIC_FLOOR,
        has_leader: &|group| !leaderless.contains(&group),
    };
    let case = Case { image, plan: balancer::plan(image, &facts), facts: &facts, open: open_nodes(image) };
    let is_plain = !has_traffic && !has_disks && !has_trouble;
    let verdict = case.judge_moves().and_then(|()| case.judge_disks()).and_then(|()| case.judge_traffic());
    let verdict = verdict.and_then(|()| if is_plain { case.judge_counts() } else { Ok(()) });
    verdict.map_err(|why| Failure::new("balancer_rules", format!("in mode {:?}, {why}", facts.mode)))
}

fn draw_rates(image: &MetadataImage, rng: &mut Rng) -> Rates {
    let rack = image.nodes().nth(rng.index(image.nodes().len())).and_then(Node::rack);
    let mut rate = || *rng.pick(&[0, 10, 100, 1_000]);
    Rates {
        produced: rate(),
        fetched: rate(),
        fetched_in_racks: Vec::from_iter(rack.map(|it| (it.to_owned(), rate()))),
    }
}

struct Case<'a> {
    image: &'a MetadataImage,
    facts: &'a Facts<'a>,
    plan: Plan,
    /// The nodes that are active and live.
    open: Vec<NodeId>,
}

impl Case<'_> {
    fn planned(&self, partition: &Partition) -> Option<&PlannedMove> {
        self.plan.moves.iter().find(|planned| planned.group == partition.group)
    }

    fn takes_replicas(&self, node: NodeId) -> bool {
        self.open.contains(&node) && !self.facts.node(node).was_full
    }

    /// Whether nothing keeps the partition from moving for balance.
    fn is_free(&self, partition: &Partition) -> bool {
        partition.moving.is_none()
            && !partition.is_pinned
            && partition.moved_for_traffic.is_none()
            && partition.nodes().iter().all(|node| self.image.is_live(*node))
            && (self.facts.has_leader)(partition.group)
    }

    fn judge_moves(&self) -> Result<(), String> {
        let Self { image, facts, plan, .. } = self;
        let started = plan.next(image, facts);
        let is_leaving = |node: &NodeId| image.node(*node).is_some_and(|it| it.intent == NodeIntent::Leaving);
        let ids = |is_counted: fn(&&Node) -> bool| Vec::from_iter(image.nodes().filter(is_counted).map(|node| node.id));
        let all = hosts(image, &ids(|_| true));
        let away = all - hosts(image, &ids(|node| node.is_live()));
        let is_dead = |node: &NodeId| {
            let replaces = facts.mode != BalanceMode::Off && 3 * away < all;
            let is_expected_back = image.node(*node).is_some_and(Node::is_in_maintenance);
            replaces && !is_expected_back && facts.node(*node).down_for >= REPLACE_DOWN_AFTER
        };
        let is_stuck = |node| {
            let NodeInputs { down_for, full_for, .. } = facts.node(node);
            3 * down_for >= REPLACE_DOWN_AFTER || full_for >= Duration::from_secs(60)
        };
        for partition in image.partitions() {
            let (group, from, planned) = (partition.group, partition.nodes(), self.planned(partition));
            let (to, cause) = (planned.map_or(&from, |planned| &planned.to), planned.map(|planned| planned.cause));
            let start = started.iter().find(|started| started.group == group);
            let must_cancel = partition.moving.as_ref().filter(|moving| {
                let may_return = moving.from.iter().all(|node| image.node(*node).is_some());
                moving.cause != MoveCause::Operator && may_return && partition.adding().any(is_stuck)
            });
            let is_cancelled = cause == Some(MoveCause::Cancellation);
            let is_required = is_cancelled || matches!(cause, Some(MoveCause::Removal | MoveCause::Restore));
            let is_for_balance =
                planned.is_some() && !is_required && !matches!(cause, Some(MoveCause::Repair | MoveCause::Hosts));
            let is_blocked = plan.blocked.iter().any(|(blocked, ..)| *blocked == group);
            let had = |node: &NodeId| from.contains(node) || partition.moving.iter().any(|it| it.from.contains(node));
            let gains = to.iter().any(|node| !had(node));
            let is_beside = |node: &NodeId| to.iter().any(|it| it != node && hosts(image, &[*it, *node]) == 1);
            let defects = [
                (must_cancel.is_some() && !start.is_some_and(|it| it.change == Change::Cancel), "is stuck"),
                (is_cancelled && must_cancel.is_none(), "is not stuck"),
                (to.iter().any(|node| !had(node) && !self.takes_replicas(*node)), "uses a node that takes no replicas"),
                (to.iter().collect::<BTreeSet<_>>().len() < to.len(), "uses a node twice"),
                (to.iter().any(|node| !had(node) && is_beside(node)), "uses a host twice"),
                (cause == Some(MoveCause::Hosts) && hosts(image, &from) == from.len(), "shares no host"),
                (gains && !(facts.has_leader)(group), "has no leader to copy from"),
                (to.iter().any(is_leaving) && !is_blocked && !is_cancelled, "stays on a leaving node"),
                (
                    to.iter().any(is_dead) && !partition.is_lowered() && !is_blocked && !is_cancelled,
                    "stays on a dead node",
                ),
                (cause == Some(MoveCause::Repair) && !from.iter().any(is_dead), "has no dead node"),
                (cause == Some(MoveCause::Removal) && !from.iter().any(is_leaving), "has no leaving node"),
                (is_for_balance && racks(image, to) < racks(image, &from), "loses a rack"),
                (is_for_balance && (partition.is_pinned || partition.moving.is_some()), "is pinned or moves already"),
                (is_for_balance && !from.iter().all(|node| image.is_live(*node)), "has a replica that is down"),
                (!is_required && facts.mode != BalanceMode::Auto && start.is_some(), "starts unasked"),
            ];
            if let Some((_, defect)) = defects.into_iter().find(|(has, _)| *has) {
                return Err(format!("group {group} on {from:?} gets {planned:?}, but it {defect}"));
            }
        }
        let may_start = facts.mode == BalanceMode::Auto && image.partitions().all(|it| it.moving.is_none());
        match plan.moves.first().filter(|first| may_start && started.iter().all(|it| it.group != first.group)) {
            Some(first) => Err(format!("nothing moves, and {first:?} does not start")),
            None => Ok(()),
        }
    }

    fn judge_disks(&self) -> Result<(), String> {
        for node in self.image.nodes().map(|node| node.id) {
            let Some(DiskSpace { free_bytes, .. }) = self.facts.node(node).disk else { continue };
            let is_new = |it: &&Partition| it.moving.is_none() && !it.is_on(node);
            let comes = |it: &&Partition| self.planned(it).is_some_and(|planned| planned.to.contains(&node));
            let bytes: u64 =
                self.image.partitions().filter(is_new).filter(comes).map(|it| self.facts.bytes_of(it)).sum();
            if bytes > free_bytes {
                return Err(format!("node {node} has {free_bytes} bytes free, and gets {bytes}"));
            }
        }
        Ok(())
    }

    /// The bytes per second of a node, if the partitions were where `nodes_of` says.
    fn traffic(&self, node: NodeId, nodes_of: &dyn Fn(&Partition) -> Vec<NodeId>) -> u64 {
        let of = |partition: &Partition| {
            let (nodes, rates) = (nodes_of(partition), self.facts.traffic.partitions.get(&partition.group)?);
            let is_in = |id: &&NodeId, rack: &str| self.image.node(**id).and_then(Node::rack) == Some(rack);
            let serves = |rack: &str| *nodes.iter().find(|id| is_in(id, rack)).unwrap_or(&nodes[0]) == node;
            let in_racks: u64 = rates.fetched_in_racks.iter().filter(|(rack, _)| serves(rack)).map(|it| it.1).sum();
            let sent = if nodes[0] == node { rates.fetched + rates.produced * (nodes.len() as u64 - 1) } else { 0 };
            nodes.contains(&node).then_some(rates.produced + sent + in_racks)
        };
        self.image.partitions().filter_map(of).sum()
    }

    fn judge_traffic(&self) -> Result<(), String> {
        let Self { image, facts, plan, .. } = self;
        let now = BTreeMap::from_iter(image.nodes().map(|node| (node.id, self.traffic(node.id, &Partition::nodes))));
        let reported = balancer::traffic_of_nodes(image, facts);
        if reported != now {
            return Err(format!("the traffic of the nodes is {now:?}, and not {reported:?}"));
        }
        // Skip plans with higher-priority moves: the balancer judges traffic as it will be after those.
        let is_later =
            |it: &PlannedMove| matches!(it.cause, MoveCause::Traffic | MoveCause::Replicas | MoveCause::Leaders);
        if !plan.moves.iter().all(is_later) {
            return Ok(());
        }
        let capacity = |node: NodeId| {
            let capacity = image.node(node).and_then(|it| it.registration.as_ref()?.capacity);
            u64::from(capacity.map_or(DEFAULT_CAPACITY, u32::from))
        };
        let pressure = |node, nodes_of: &dyn Fn(&Partition) -> Vec<NodeId>| {
            self.traffic(node, nodes_of) * u64::from(DEFAULT_CAPACITY) / capacity(node)
        };
        let before = |node| pressure(node, &Partition::nodes);
        let open = || now.keys().copied().filter(|node| self.takes_replicas(*node));
        let total = open().map(|node| now[&node]).sum::<u64>() * u64::from(DEFAULT_CAPACITY);
        let limit = (total / open().map(capacity).sum::<u64>().max(1) * 125 / 100).max(TRAFFIC_FLOOR);
        let is_away = |node: &Node| (!node.is_live() || node.is_in_maintenance()) && before(node.id) > 0;
        let may_relieve = facts.mode != BalanceMode::Off && facts.traffic.is_complete && !image.nodes().any(is_away);
        let relief = |partition: &Partition| self.planned(partition).filter(|it| it.cause == MoveCause::Traffic);
        if let Some(first) = image.partitions().find_map(relief) {
            let after =
                |node| pressure(node, &|it| relief(it).map_or_else(|| it.nodes(), |planned| planned.to.clone()));
            let (peak, new_peak) = (now.keys().copied().map(before).max(), now.keys().copied().map(after).max());
            let is_continued =
                image.partitions().filter_map(|it| it.moving.as_ref()).any(|it| it.cause == MoveCause::Traffic);
            return match () {
                () if !may_relieve => Err(format!("{first:?} is planned while a node is away or traffic is unknown")),
                () if peak <= Some(limit) && !is_continued => Err(format!("{first:?} is planned for the even {now:?}")),
                () if new_peak > peak => Err(format!("the busiest node goes from {peak:?} to {new_peak:?}")),
                () => Ok(()),
            };
        }
        // Nothing is planned, so no follower may be able to take much of the traffic of an overloaded leader.
        for partition in image.partitions().filter(|partition| may_relieve && self.is_free(partition)) {
            let (nodes, leader) = (partition.nodes(), partition.nodes()[0]);
            for follower in nodes[1..].iter().copied().filter(|node| self.takes_replicas(*node)) {
                let swapped =
                    Vec::from_iter([follower].into_iter().chain(nodes.iter().copied().filter(|it| *it != follower)));
                let after = |node| pressure(node, &|it| if it == partition { swapped.clone() } else { it.nodes() });
                let shed = before(leader).saturating_sub(after(leader));
                let others = nodes[1..].iter().map(|node| after(*node)).max().unwrap_or_default();
                if before(leader) > limit && 10 * shed > before(leader) && others + shed <= before(leader) {
                    return Err(format!(
                        "the traffic is {now:?}, and node {follower} could lead group {}",
                        partition.group
                    ));
                }
            }
        }
        Ok(())
    }

    /// Without traffic, disks and trouble, an uneven cluster gets a plan.
    fn judge_counts(&self) -> Result<(), String> {
        let Self { image, open, .. } = self;
        let may_rebalance =
            self.facts.mode != BalanceMode::Off && racks(image, open).min(hosts(image, open)) == image.nodes().len();
        if !may_rebalance || !self.plan.moves.is_empty() || !image.partitions().all(|it| self.is_free(it)) {
            return Ok(());
        }
        let is_uneven = |topic: &&Arc<Topic>| {
            let is_everywhere = topic.partitions.iter().all(|it| it.replicas.len() == open.len());
            let leaders = Vec::from_iter(topic.partitions.iter().map(|it| it.nodes()[0]));
            !is_even(open, &Vec::from_iter(topic.partitions.iter().flat_map(Partition::nodes)))
                || is_everywhere && !is_even(open, &leaders)
        };
        match image.topics().find(is_uneven) {
            None => Ok(()),
            Some(topic) => Err(format!("the replicas or leaders of {} are uneven, and nothing is planned", topic.name)),
        }
    }
}
