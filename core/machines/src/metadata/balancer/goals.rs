//! The goals of the balancer, in the order of their urgency.
//!
//! Invariant: a later goal does not undo an earlier one. docs/design/elasticity.md has the thresholds.

use std::time::Duration;

use kauri_base::config::BalanceMode;

use super::{
    Obstacle,
    counts::even_out,
    draft::{Count, Draft, Slot},
    traffic::{self, Limits},
};
use crate::metadata::{MoveCause, Node, NodeIntent, count_hosts};

/// A move to a node whose disk is full for this long is cancelled.
const FULL_MAX: Duration = Duration::from_secs(60);
/// The minimum time between two moves of a partition for disk usage, and likewise for traffic.
pub(super) const MOVE_PAUSE_MS: i64 = 6 * 60 * 60 * 1000;
/// Replicas move off a disk whose usage exceeds the first value, or the mean plus the second. In thousandths.
const DISK_START_THRESHOLD: (u64, u64) = (800, 100);
const DISK_STOP_THRESHOLD: (u64, u64) = (750, 50);
/// Above this disk usage, in thousandths, replicas move off a disk without waiting for replica count balancing.
const DISK_CRITICAL: u64 = 900;
/// Disk usage within this many thousandths counts as equal, for example on nodes that share a disk.
const DISK_TOLERANCE: u64 = 10;

pub(super) fn apply_goals(draft: &mut Draft<'_>) {
    cancel_stuck_moves(draft);
    let is_on = draft.facts.mode != BalanceMode::Off;
    // If a third of the hosts is down, a network partition is more likely than dead nodes.
    let hosts = count_hosts(draft.image.nodes());
    let away = hosts - count_hosts(draft.image.nodes().filter(|node| node.is_live()));
    if is_on && 3 * away < hosts {
        let facts = draft.facts;
        let is_dead =
            |node: &Node| facts.node(node.id).down_for >= facts.replace_down_after && !node.is_in_maintenance();
        evacuate(draft, MoveCause::Repair, |node| node.intent != NodeIntent::Leaving && is_dead(node));
    }
    evacuate(draft, MoveCause::Removal, |node| node.intent == NodeIntent::Leaving);
    (0..draft.partitions.len()).for_each(|number| restore_factor(draft, number));
    if !is_on {
        return;
    }
    (0..draft.partitions.len()).for_each(|number| spread_hosts(draft, number));
    let movable: Vec<usize> = (0..draft.partitions.len()).filter(|number| is_movable(draft, *number)).collect();
    for number in &movable {
        raise_factor(draft, *number);
        spread_racks(draft, *number);
    }
    relieve_disks(draft, &movable);
    let mut limits = Limits::of(draft);
    traffic::relieve_nodes(draft, &movable, &mut limits, disk_limit(draft, DISK_STOP_THRESHOLD));
    even_out(draft, &movable, Count::Replicas, &limits, disk_limit(draft, DISK_STOP_THRESHOLD));
    // Balance leaders only once replicas stop moving: moves change leaders again, and each change costs clients a
    // retry.
    let is_own_move = |cause| !matches!(cause, MoveCause::Operator | MoveCause::Cancellation);
    let is_moving = draft
        .image
        .partitions()
        .filter_map(|partition| partition.moving.as_ref())
        .any(|moving| is_own_move(moving.cause));
    if !draft.has_changes() && !is_moving {
        even_out(draft, &movable, Count::Leaders, &limits, disk_limit(draft, DISK_STOP_THRESHOLD));
    }
}

/// Cancels moves to nodes that stay down or full, except an operator's. The next plan chooses another node.
fn cancel_stuck_moves(draft: &mut Draft<'_>) {
    let facts = draft.facts;
    let is_stuck =
        |node| facts.node(node).down_for >= facts.replace_down_after / 3 || facts.node(node).full_for >= FULL_MAX;
    for number in 0..draft.partitions.len() {
        let partition = draft.partitions[number].partition;
        if let Some(moving) = partition.moving.as_ref().filter(|moving| moving.cause != MoveCause::Operator)
            && partition.adding().any(is_stuck)
            && moving.from.iter().all(|node| draft.image.node(*node).is_some())
        {
            draft.assign(number, draft.slots(&moving.from), MoveCause::Cancellation);
        }
    }
}

fn evacuate(draft: &mut Draft<'_>, cause: MoveCause, must_evacuate: impl Fn(&Node) -> bool) {
    let evacuated: Vec<bool> = draft.nodes.iter().map(|known| must_evacuate(known.node)).collect();
    let staying = count_hosts(draft.image.staying_nodes());
    for number in 0..draft.partitions.len() {
        let partition = &draft.partitions[number];
        if partition.cause == Some(MoveCause::Cancellation) {
            continue;
        }
        let group = partition.partition.group;
        for from in partition.slots.iter().copied().filter(|slot| evacuated[*slot]).collect::<Vec<_>>() {
            let slots = &draft.partitions[number].slots;
            let nodes = slots.iter().map(|slot| draft.nodes[*slot].node);
            let staying_here = count_hosts(nodes.filter(|node| node.intent != NodeIntent::Leaving));
            if !(draft.facts.has_leader)(group) {
                draft.block(number, from, Obstacle::NoLeader);
            } else if let Some(to) = replacement(draft, number, from) {
                draft.shift(number, from, to, cause);
            } else if cause == MoveCause::Removal && (1..slots.len()).contains(&staying) && staying_here == staying {
                // Too few hosts remain, so drop the replica. The operator agreed: see `SetNodeIntent::lowers_replicas`.
                draft.assign(number, slots.iter().copied().filter(|slot| *slot != from).collect(), cause);
            } else {
                let has_nodes = draft.open_slots(number, Some(from)).next().is_some();
                draft.block(number, from, if has_nodes { Obstacle::NoRoom } else { Obstacle::NoNode });
            }
        }
    }
}

/// Restores a replication factor that a node removal lowered, once the removal is undone or other nodes have joined.
fn restore_factor(draft: &mut Draft<'_>, number: usize) {
    let partition = draft.partitions[number].partition;
    let is_other_move = partition.moving.as_ref().is_some_and(|moving| moving.cause != MoveCause::Removal);
    let factor = partition.factor_before_removal.filter(|_| !is_other_move).map_or(0, usize::from);
    while draft.partitions[number].slots.len() < factor {
        let slots = &draft.partitions[number].slots;
        // Prefer a replica that the running move has not dropped yet: keeping it needs no copy, and so no leader.
        let stays = |slot: &Slot| {
            draft.nodes[*slot].node.intent != NodeIntent::Leaving && !draft.is_on_host(number, *slot, None)
        };
        let kept = partition.moving.iter().flat_map(|moving| draft.slots(&moving.from)).find(stays);
        let new = || best_slot(draft, number, None, |_| (draft.facts.has_leader)(partition.group));
        let Some(to) = kept.or_else(new) else { return };
        draft.assign(number, slots.iter().copied().chain([to]).collect(), MoveCause::Restore);
    }
}

/// Moves replicas apart that a registration has put on one host, even if an operator chose their nodes.
fn spread_hosts(draft: &mut Draft<'_>, number: usize) {
    let partition = &draft.partitions[number];
    if partition.cause == Some(MoveCause::Cancellation) || !(draft.facts.has_leader)(partition.partition.group) {
        return;
    }
    loop {
        let (slots, (_, counts)) = (&draft.partitions[number].slots, draft.counts(number, Count::Replicas));
        let shared = slots.iter().copied().filter(|slot| draft.is_on_host(number, *slot, Some(*slot)));
        let Some(from) = shared.max_by_key(|slot| (!draft.nodes[*slot].node.is_live(), counts[*slot])) else { return };
        let Some(to) = best_slot(draft, number, Some(from), |_| true) else { return };
        draft.shift(number, from, to, MoveCause::Hosts);
    }
}

/// The new node for the replica on `from`: its designated successor if hosts, room and racks allow, else the best node.
fn replacement(draft: &Draft<'_>, number: usize, from: Slot) -> Option<Slot> {
    let best = best_slot(draft, number, Some(from), |_| true)?;
    let is_successor = |slot: Slot| {
        Some(draft.nodes[slot].node.id) == draft.nodes[from].node.successor
            && draft.in_rack(number, slot, Some(from)) <= draft.in_rack(number, best, Some(from))
    };
    best_slot(draft, number, Some(from), is_successor).or(Some(best))
}

/// Whether the partition may move for balance.
fn is_movable(draft: &Draft<'_>, number: usize) -> bool {
    let partition = &draft.partitions[number];
    partition.cause.is_none()
        && partition.partition.moving.is_none()
        && !partition.partition.is_pinned
        && partition.slots.iter().all(|slot| draft.nodes[*slot].node.is_live())
        && (draft.facts.has_leader)(partition.partition.group)
}

/// The best node with room for a new replica of the partition. If `from` is set, the replica there is replaced.
fn best_slot(draft: &Draft<'_>, number: usize, from: Option<Slot>, is_allowed: impl Fn(Slot) -> bool) -> Option<Slot> {
    let (topic_counts, total_counts) = draft.counts(number, Count::Replicas);
    let slots = draft.open_slots(number, from).filter(|slot| is_allowed(*slot) && draft.has_room(number, *slot));
    slots.min_by_key(|slot| {
        let is_crowded =
            draft.fill(*slot, draft.partitions[number].bytes).is_some_and(|fill| fill > DISK_START_THRESHOLD.0);
        (draft.in_rack(number, *slot, from), is_crowded, topic_counts[*slot], total_counts[*slot])
    })
}

fn raise_factor(draft: &mut Draft<'_>, number: usize) {
    while draft.image.has_resized()
        && draft.partitions[number].topic.has_default_factor
        && draft.partitions[number].slots.len() < draft.facts.default_factor
        && let Some(to) = best_slot(draft, number, None, |_| true)
    {
        let slots = draft.partitions[number].slots.iter().copied().chain([to]).collect();
        draft.assign(number, slots, MoveCause::Factor);
    }
}

/// Evens the replicas over the racks. Using every rack is not enough: three of five replicas could stay in one.
fn spread_racks(draft: &mut Draft<'_>, number: usize) {
    loop {
        let in_rack = |slot| draft.in_rack(number, slot, None);
        let shared = draft.partitions[number].slots.iter().copied().filter(|slot| in_rack(*slot) > 1);
        let (topic_counts, total_counts) = draft.counts(number, Count::Replicas);
        let Some(from) = shared.max_by_key(|slot| (in_rack(*slot), topic_counts[*slot], total_counts[*slot])) else {
            return;
        };
        let Some(to) = best_slot(draft, number, Some(from), |slot| in_rack(slot) + 1 < in_rack(from)) else { return };
        draft.shift(number, from, to, MoveCause::Racks);
    }
}

fn keeps_racks(draft: &Draft<'_>, number: usize, from: Slot, to: Slot) -> bool {
    draft.in_rack(number, to, Some(from)) <= draft.in_rack(number, from, Some(from))
}

/// Whether moving a replica keeps the host, rack and disk goals. `disk_stop_at`: the usage at which moves off a disk
/// stop.
pub(super) fn may_take_replica(draft: &Draft<'_>, number: usize, from: Slot, to: Slot, disk_stop_at: u64) -> bool {
    let limit = disk_stop_at.max(draft.fill(from, 0).unwrap_or(0).saturating_add(DISK_TOLERANCE));
    !draft.is_on_host(number, to, Some(from))
        && keeps_racks(draft, number, from, to)
        && draft.has_room(number, to)
        && draft.fill(to, draft.partitions[number].bytes).is_none_or(|fill| fill <= limit)
}

/// The lower of `absolute` and the mean disk usage plus `above_mean`. The mean covers nodes that may get replicas.
fn disk_limit(draft: &Draft<'_>, (absolute, above_mean): (u64, u64)) -> u64 {
    let fills =
        || (0..draft.nodes.len()).filter(|slot| draft.nodes[*slot].is_open).filter_map(|slot| draft.fill(slot, 0));
    let mean = fills().fold(0, u64::saturating_add).checked_div(fills().count() as u64);
    mean.map_or(absolute, |mean| absolute.min(mean.saturating_add(above_mean)))
}

fn is_above(draft: &Draft<'_>, slot: Slot, limit: u64) -> bool {
    draft.fill(slot, 0).is_some_and(|fill| fill > limit)
}

/// The nodes whose disks are too full.
fn overfull(draft: &Draft<'_>) -> Vec<Slot> {
    let (start_at, stop_at) = (disk_limit(draft, DISK_START_THRESHOLD), disk_limit(draft, DISK_STOP_THRESHOLD));
    let needs_relief = |slot: &Slot| {
        is_above(draft, *slot, start_at)
            || is_above(draft, *slot, stop_at) && draft.has_outgoing_move(*slot, MoveCause::Disk)
    };
    (0..draft.nodes.len()).filter(needs_relief).collect()
}

fn relieve_disks(draft: &mut Draft<'_>, movable: &[usize]) {
    let (overfull_now, stop_at) = (overfull(draft), disk_limit(draft, DISK_STOP_THRESHOLD));
    if overfull_now.is_empty() {
        return;
    }
    // After a node joins, balancing replica counts relieves most disks, so try that first. Moves for disk usage take
    // the largest partitions, and would fill the new node before it has its share of the replicas.
    let mut trial = draft.clone();
    even_out(&mut trial, movable, Count::Replicas, &Limits::of(draft), stop_at);
    let overfull_afterwards = overfull(&trial);
    for from in overfull_now {
        let id = draft.nodes[from].node.id;
        let goal = if overfull_afterwards.contains(&from) { stop_at } else { DISK_CRITICAL };
        if !is_above(draft, from, goal) {
            continue;
        }
        // A partition that frees less than a thousandth of the disk is not worth a move.
        let least = draft.facts.node(id).disk.map_or(0, |disk| disk.total_bytes / 1000).max(1);
        let is_candidate = |number: &usize| {
            let partition = &draft.partitions[*number];
            let has_cooled_down = |at: kauri_base::time::Wall| draft.facts.now.0.saturating_sub(at.0) >= MOVE_PAUSE_MS;
            partition.slots.contains(&from)
                && partition.bytes >= least
                && partition.partition.moved_for_disk.is_none_or(has_cooled_down)
        };
        let mut candidates: Vec<usize> = movable.iter().copied().filter(is_candidate).collect();
        candidates.sort_by_key(|number| std::cmp::Reverse(draft.partitions[*number].bytes));
        for number in candidates {
            let fits = |to| {
                keeps_racks(draft, number, from, to)
                    && draft.fill(to, draft.partitions[number].bytes).is_some_and(|fill| fill <= stop_at)
            };
            if is_above(draft, from, goal)
                && let Some(to) = best_slot(draft, number, Some(from), fits)
            {
                draft.shift(number, from, to, MoveCause::Disk);
            }
        }
    }
}
