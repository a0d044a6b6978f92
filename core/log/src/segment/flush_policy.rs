//! Decides which partitions to flush, and when.
//!
//! Invariants: unless memory is short, flushing costs a few syncs per second plus one per [`FULL_BYTES`], for any
//! number of partitions. The largest tails (unflushed bytes) go first; small ones stay in memory and in checkpoints.
//! Full tails are flushed at once, oldest first, so none starves. Durability does not depend on flushing: the WAL holds
//! every batch.

use std::{cmp::Reverse, time::Duration};

use kauri_base::{
    ids::GroupId,
    limits::{SEGMENT_FLUSH_BYTES, SEGMENT_SYNCS_PER_SECOND, SEGMENT_WRITE_BYTES_MAX},
    time::Monotonic,
};

/// A tail of this size is flushed at once. Larger ones would cause I/O bursts and inflate checkpoints.
const FULL_BYTES: u64 = 2 << 20;
/// Small tails are flushed after this time, if the sync rate allows.
const DIRTY_MAX: Duration = Duration::from_secs(30);
const SYNC_INTERVAL: Duration = Duration::from_nanos(1_000_000_000 / SEGMENT_SYNCS_PER_SECOND as u64);
/// The longest that syncs which bypassed the rate limit can delay later, rate-limited syncs.
const SYNC_DEBT_MAX: Duration = Duration::from_secs(2);

/// A partition's unflushed bytes.
#[derive(Clone, Copy, Debug)]
pub struct Unwritten {
    pub group: GroupId,
    pub bytes: u64,
    /// When the oldest of these bytes was appended.
    pub since: Option<Monotonic>,
    /// The flush also rewrites a damaged last block.
    pub repairs: bool,
}

/// The partitions to flush now, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    pub groups: Vec<GroupId>,
    /// The number of leading groups that ignore the sync rate limit.
    pub at_once: usize,
    /// Memory is short, so all groups ignore the rate limit.
    pub urgent: bool,
}

/// Chooses partitions to flush. Unflushed batches use `memory` of `budget` bytes. If `held` is set, all partitions are
/// flushed, to free the network frames that their batches keep alive.
pub fn writes_due(unwritten: &[Unwritten], memory: usize, budget: usize, held: bool, now: Monotonic) -> Writes {
    let is_full = |candidate: &&Unwritten| candidate.bytes >= FULL_BYTES;
    let mut full: Vec<&Unwritten> = unwritten.iter().filter(is_full).collect();
    full.sort_by_key(|candidate| (candidate.since, candidate.group));
    let mut groups: Vec<GroupId> = full.iter().map(|candidate| candidate.group).collect();
    let at_once = groups.len();

    let others = unwritten.iter().filter(|candidate| !is_full(candidate));
    let sizes = || others.clone().map(|candidate| (candidate.group, candidate.bytes));
    let urgent = held || memory > budget / 4 * 3;
    if held {
        groups.extend(fewest_to_write(sizes(), u64::MAX));
    } else if memory > budget / 2 {
        let excess = (memory - budget / 2) as u64;
        let begun = full.iter().map(|candidate| candidate.bytes.min(SEGMENT_WRITE_BYTES_MAX as u64)).sum();
        let left = excess.saturating_sub(begun);
        if left > 0 {
            groups.extend(fewest_to_write(sizes(), left));
        }
    } else {
        groups.extend(fewest_to_write(
            sizes().filter(|(_, bytes)| *bytes >= limit!(SegmentFlush, SEGMENT_FLUSH_BYTES) as u64),
            u64::MAX,
        ));
        let mut old: Vec<_> = others
            .clone()
            .filter(|candidate| {
                candidate.bytes > 0 && candidate.bytes < limit!(SegmentFlush, SEGMENT_FLUSH_BYTES) as u64
            })
            .filter_map(|candidate| Some((candidate.since?, candidate)))
            .filter(|(since, candidate)| candidate.repairs || now.since(*since) >= DIRTY_MAX)
            .map(|(since, candidate)| (since, candidate.group))
            .collect();
        old.sort_unstable();
        groups.extend(old.into_iter().map(|(_, group)| group));
    }
    Writes { groups, at_once, urgent }
}

/// Picks `candidates` (groups with their unflushed bytes), largest first, until they total `bytes` or none is left.
/// Small tails thus stay in memory instead of costing a sync each.
pub fn fewest_to_write(candidates: impl IntoIterator<Item = (GroupId, u64)>, bytes: u64) -> Vec<GroupId> {
    let mut candidates: Vec<_> = candidates.into_iter().filter(|(_, unwritten)| *unwritten > 0).collect();
    candidates.sort_by_key(|&(group, unwritten)| (Reverse(unwritten), group));
    let mut freed = 0;
    let enough = candidates.iter().position(|(_, unwritten)| {
        freed += unwritten;
        freed >= bytes
    });
    candidates.truncate(enough.map_or(usize::MAX, |last| last + 1));
    candidates.into_iter().map(|(group, _)| group).collect()
}

/// Spreads syncs over time.
#[derive(Clone, Copy, Debug, Default)]
pub struct SyncPace {
    /// The earliest time for the next sync.
    debt_until: Monotonic,
}

impl SyncPace {
    /// When the next flush may start.
    pub fn allowed_at(&self) -> Monotonic {
        self.debt_until
    }

    pub fn allows(&self, now: Monotonic) -> bool {
        self.debt_until <= now
    }

    /// Charges started syncs against the rate limit.
    pub fn spend(&mut self, now: Monotonic, syncs: usize) {
        let syncs = u32::try_from(syncs).unwrap_or(u32::MAX);
        let debt_until = self.debt_until.max(now) + SYNC_INTERVAL.saturating_mul(syncs);
        self.debt_until = debt_until.min(now + SYNC_DEBT_MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const BUDGET: usize = 64 << 20;

    #[test]
    fn the_largest_tails_go_first_and_no_more_than_needed() {
        let tails = [(1, 10), (2, 500), (3, 0), (4, 90), (5, 90)].map(|(group, bytes)| (GroupId(group), bytes));
        let chosen = |bytes| fewest_to_write(tails, bytes).into_iter().map(|group| group.0).collect::<Vec<_>>();
        assert_eq!(chosen(1), [2]);
        assert_eq!(chosen(500), [2]);
        assert_eq!(chosen(501), [2, 4]);
        assert_eq!(chosen(10_000), [2, 4, 5, 1]);
    }

    #[test]
    fn small_tails_are_flushed_oldest_first_when_old_or_damaged() {
        let minute = Monotonic(0) + Duration::from_secs(60);
        let tail = |group, bytes, seconds| Unwritten {
            group: GroupId(group),
            bytes,
            since: Some(Monotonic(0) + Duration::from_secs(seconds)),
            repairs: group == 6,
        };
        let tails = [
            tail(1, 10, 20),
            tail(2, 1200 << 10, 59),
            tail(3, 900_000, 50),
            tail(4, 700, 5),
            tail(5, 1500 << 10, 50),
            tail(6, 9, 59),
        ];
        let writes = writes_due(&tails, 1 << 20, BUDGET, false, minute);
        assert_eq!(writes, Writes { groups: [5, 2, 4, 1, 6].map(GroupId).to_vec(), at_once: 0, urgent: false });
    }

    /// Replicas that fetch a snapshot refill right after a flush, so the tail flushed last is always the largest.
    #[test]
    fn busy_partitions_do_not_starve_others() {
        let full = SEGMENT_WRITE_BYTES_MAX as u64;
        let mut tails: BTreeMap<u64, (u64, Monotonic)> = (1..=4).map(|group| (group, (full, Monotonic(0)))).collect();
        let mut written: BTreeMap<u64, u64> = BTreeMap::new();
        for look in 1..=100 {
            let now = Monotonic(0) + Duration::from_millis(50) * look;
            let unwritten: Vec<_> = tails
                .iter()
                .map(|(group, (bytes, since))| Unwritten {
                    group: GroupId(*group),
                    bytes: *bytes,
                    since: Some(*since),
                    repairs: false,
                })
                .collect();
            let writes = writes_due(&unwritten, 0, BUDGET, false, now);
            assert_eq!(writes.at_once, 4, "a log with a full-size write is flushed at once");
            // The disk completes one flush at a time.
            let first = writes.groups[0].0;
            tails.insert(first, (full + look as u64, now));
            *written.entry(first).or_default() += 1;
        }
        assert_eq!(written, (1..=4).map(|group| (group, 25)).collect());
    }

    #[test]
    fn full_writes_go_first_when_memory_is_short_too() {
        let tail =
            |group, bytes, at| Unwritten { group: GroupId(group), bytes, since: Some(Monotonic(at)), repairs: false };
        let full = SEGMENT_WRITE_BYTES_MAX as u64;
        let tails = [tail(1, 1500 << 10, 1), tail(2, 2 * full, 3), tail(3, full, 2), tail(4, 1800 << 10, 1)];
        let memory = BUDGET / 2 + 2 * SEGMENT_WRITE_BYTES_MAX;
        let chosen = |memory, held| {
            let writes = writes_due(&tails, memory, BUDGET, held, Monotonic(4));
            (writes.groups.into_iter().map(|group| group.0).collect::<Vec<_>>(), writes.at_once)
        };
        assert_eq!(chosen(memory, false), (vec![3, 2], 2));
        assert_eq!(chosen(memory + 1, false), (vec![3, 2, 4], 2));
        assert_eq!(chosen(memory, true), (vec![3, 2, 4, 1], 2));
    }

    /// Returns syncs per second and peak memory for a steady load per partition. A flush is instant and costs one sync.
    fn run(partitions: u64, bytes_per_second: u64) -> (f64, usize) {
        let empty = |group| Unwritten { group, bytes: 0, since: None, repairs: false };
        let mut unwritten: Vec<_> = (0..partitions).map(GroupId).map(empty).collect();
        let (mut pace, mut syncs, mut most) = (SyncPace::default(), 0, 0);
        let seconds = 600;
        for look in 0..seconds * 20 {
            let now = Monotonic(0) + Duration::from_millis(50) * look;
            let mut memory = 0;
            for tail in &mut unwritten {
                tail.bytes += bytes_per_second / 20;
                tail.since.get_or_insert(now);
                memory += tail.bytes as usize;
            }
            let writes = writes_due(&unwritten, memory, BUDGET, false, now);
            for group in writes.groups.into_iter().take(8) {
                if writes.urgent || pace.allows(now) {
                    unwritten[group.0 as usize] = empty(group);
                    pace.spend(now, 1);
                    syncs += 1;
                }
            }
            most = most.max(memory);
        }
        (f64::from(syncs) / f64::from(seconds), most)
    }

    #[test]
    fn many_partitions_cost_few_syncs() {
        let loads = [
            // 10 MB/s: writes of about a megabyte.
            (100, 100_000, 20.0, BUDGET),
            // These tails fit into memory for the whole run.
            (2_000, 20, f64::from(SEGMENT_SYNCS_PER_SECOND) * 1.1, BUDGET / 2),
            // 0.4 MB/s: memory runs short, and the largest tails are flushed.
            (2_000, 200, 10.0, BUDGET),
        ];
        for (partitions, bytes_per_second, syncs_max, memory_max) in kauri_base::testing::sample(loads, 3) {
            let (syncs, memory) = run(partitions, bytes_per_second);
            assert!(syncs <= syncs_max && memory <= memory_max, "{syncs} syncs per second, {memory} bytes");
        }
    }
}
