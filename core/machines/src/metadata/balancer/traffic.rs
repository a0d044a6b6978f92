//! Moves partitions off overloaded nodes (a *relief*), and keeps the balancing of counts from moving them back.
//!
//! A node's *traffic* is the bytes of records per second that it receives and sends with the preferred leaders in
//! place. Its *pressure* is that traffic x 100 / its capacity. Invariant: every node that takes over traffic from an
//! overloaded node stays clearly below that node's previous pressure. Does not measure anything.

use std::{cmp::Reverse, collections::BTreeMap};

use kauri_base::{ids::GroupId, time::Wall};

use super::{
    draft::{Draft, Slot},
    goals::{MOVE_PAUSE_MS, may_take_replica},
};
use crate::metadata::MoveCause;

/// Partitions start moving off a node when its traffic per capacity exceeds this percentage of the mean.
const START_PERCENT: u64 = 125;
const STOP_PERCENT: u64 = 110;
/// A replica moves only if its traffic over this period (the default retention) is at least the bytes to copy.
const PAYBACK_SECONDS: u64 = 7 * 24 * 60 * 60;
/// A node's quietest partitions, up to this percentage of its traffic in total, are not worth moving.
const NEGLIGIBLE: u64 = 2;
/// For this long after partitions left an overloaded node, measured rates decide which others may move to it.
const RELIEF_IS_FRESH_MS: i64 = 60 * 60 * 1000;
/// How long a once overloaded node keeps fewer partitions. A week, as busy partitions look quiet at night and weekends.
const RELIEF_LASTS_MS: i64 = 7 * 24 * 60 * 60 * 1000;

/// The sustained traffic of the partitions that have any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub partitions: BTreeMap<GroupId, Rates>,
    /// Whether a whole measurement window has passed. Until then, traffic can block moves but does not cause any.
    pub is_complete: bool,
}

/// Bytes of records per second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    pub produced: u64,
    /// Fetched from the leader.
    pub fetched: u64,
    /// Fetched from a replica in the consumer's rack, by rack.
    pub fetched_in_racks: Vec<(String, u64)>,
}

/// The pressure thresholds of one plan.
pub(super) struct Limits {
    mean: u64,
    start_at: u64,
    stop_at: u64,
    /// Indexed by slot.
    reliefs: Vec<Relief>,
}

/// How many partitions were moved off a node to lower its traffic.
#[derive(Clone, Copy, Default)]
struct Relief {
    fresh: u32,
    older: u32,
}

impl Relief {
    fn add(&mut self, age_ms: i64) {
        self.fresh += u32::from(age_ms < RELIEF_IS_FRESH_MS);
        self.older += u32::from((RELIEF_IS_FRESH_MS..RELIEF_LASTS_MS).contains(&age_ms));
    }
}

impl Limits {
    pub(super) fn of(draft: &Draft<'_>) -> Self {
        let mean = draft.mean_pressure();
        let start_at = (mean.saturating_mul(START_PERCENT) / 100).max(draft.facts.traffic_floor);
        let mut reliefs = vec![Relief::default(); draft.nodes.len()];
        for (at, node) in draft.image.partitions().filter_map(|partition| partition.moved_for_traffic) {
            draft.slots(&[node]).into_iter().for_each(|slot| reliefs[slot].add(age_ms(draft, at)));
        }
        Self { mean, start_at, stop_at: start_at.saturating_mul(STOP_PERCENT) / START_PERCENT, reliefs }
    }

    /// Whether traffic allows a count-balancing move from `from` to `to`, which has `gap` fewer replicas or leaders.
    pub(super) fn allow(&self, draft: &Draft<'_>, number: usize, from: Slot, to: Slot, gap: u32) -> bool {
        let (partition, relief) = (&draft.partitions[number], self.reliefs[to]);
        // Each earlier move for traffic explains up to 2 of the count gap. Closing that part would undo those moves.
        let undoes_relief = gap <= 1 + 2 * (relief.fresh + relief.older);
        let knows_rates = gap > 1 + 2 * relief.older && draft.pressure(to) > draft.facts.traffic_floor / 2;
        let returns = partition.partition.moved_for_traffic.is_some_and(|(_, left)| left == draft.nodes[to].node.id);
        if undoes_relief && (returns || !knows_rates) || partition.cause == Some(MoveCause::Traffic) {
            return false;
        }
        let limit = if undoes_relief {
            self.mean.saturating_mul(STOP_PERCENT) / 100
        } else {
            self.stop_at.max(draft.pressure(from))
        };
        partition.rates.is_none()
            || draft.pressure_with(to, number, &draft.shifted(number, from, to)) <= limit.max(draft.pressure(to))
    }
}

fn age_ms(draft: &Draft<'_>, at: Wall) -> i64 {
    draft.facts.now.0.saturating_sub(at.0)
}

/// `disk_stop_at`: see [`may_take_replica`].
pub(super) fn relieve_nodes(draft: &mut Draft<'_>, movable: &[usize], limits: &mut Limits, disk_stop_at: u64) {
    // While a node is down or in maintenance, others lead its partitions, so traffic by preferred leader is wrong.
    let is_away = |slot: Slot| {
        let node = draft.nodes[slot].node;
        (!node.is_live() || node.is_in_maintenance()) && draft.pressure(slot) > 0
    };
    if !draft.facts.traffic.is_complete || (0..draft.nodes.len()).any(is_away) {
        return;
    }
    let is_overloaded = |slot: &Slot| {
        let pressure = draft.pressure(*slot);
        pressure > limits.start_at || pressure > limits.stop_at && draft.has_outgoing_move(*slot, MoveCause::Traffic)
    };
    let mut overloaded: Vec<Slot> = (0..draft.nodes.len()).filter(is_overloaded).collect();
    overloaded.sort_by_key(|slot| Reverse(draft.pressure(*slot)));
    // Move leadership first, because that copies no data.
    for copies in [false, true] {
        for from in overloaded.iter().copied() {
            for number in candidates(draft, movable, from) {
                if draft.pressure(from) <= limits.stop_at {
                    break;
                }
                let slots = &draft.partitions[number].slots;
                let is_possible = |to: &Slot| match slots.contains(to) {
                    true => slots[0] == from,
                    false => copies && may_take_replica(draft, number, from, *to, disk_stop_at),
                };
                let options = (0..draft.nodes.len()).filter(|to| *to != from && draft.nodes[*to].is_open);
                let options = options.filter(is_possible).map(|to| draft.shifted(number, from, to));
                let best = options.filter_map(|slots| Some((peak_after(draft, number, from, &slots)?, slots)));
                if let Some((_, slots)) = best.min() {
                    draft.assign(number, slots, MoveCause::Traffic);
                    limits.reliefs[from].add(0);
                }
            }
        }
    }
}

/// The partitions that may relieve a node, the busiest first.
fn candidates(draft: &Draft<'_>, movable: &[usize], from: Slot) -> Vec<usize> {
    let traffic = |number: usize| draft.traffic_on(from, number, &draft.partitions[number].slots);
    let has_cooled_down = |(at, _)| age_ms(draft, at) >= MOVE_PAUSE_MS;
    let is_candidate = |number: &usize| {
        let partition = &draft.partitions[*number];
        partition.cause.is_none()
            && traffic(*number) > 0
            && partition.partition.moved_for_traffic.is_none_or(has_cooled_down)
    };
    let mut candidates: Vec<usize> = movable.iter().copied().filter(is_candidate).collect();
    candidates.sort_by_cached_key(|number| Reverse(traffic(*number)));
    let mut negligible = draft.nodes[from].traffic / 100 * NEGLIGIBLE;
    while let Some(quietest) = candidates.pop_if(|number| traffic(*number) <= negligible) {
        negligible -= traffic(quietest);
    }
    candidates
}

/// The highest pressure of the nodes that gain traffic by a move to `slots`. `None` if the move helps too little.
fn peak_after(draft: &Draft<'_>, number: usize, from: Slot, slots: &[Slot]) -> Option<u64> {
    let (partition, before) = (&draft.partitions[number], draft.pressure(from));
    let shed = before.saturating_sub(draft.pressure_with(from, number, slots));
    let changes = slots.iter().map(|slot| (draft.pressure(*slot), draft.pressure_with(*slot, number, slots)));
    let peak = changes.filter(|(before, after)| after > before).map(|(_, after)| after).max()?;
    let spared = draft.traffic_on(from, number, &partition.slots).saturating_mul(PAYBACK_SECONDS);
    let pays_back = slots.contains(&from) || spared >= partition.bytes;
    // Without a margin, a single busy partition would only carry the overload to the next node.
    (pays_back && shed > 0 && peak.saturating_add(shed.div_ceil(4)) <= before).then_some(peak)
}
