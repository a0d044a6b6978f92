//! Evens the numbers of replicas and of preferred leaders, preferring moves that also even the bytes.
//!
//! Invariant: every move lowers the sum of the squared per-node counts. No move is planned only to balance bytes.

use std::cmp::Reverse;

use super::{
    draft::{Count, Draft, Slot},
    goals::may_take_replica,
    traffic::Limits,
};
use crate::metadata::MoveCause;

/// Which counts one pass evens out.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Topic,
    /// The counts over all topics, as long as no topic becomes less even.
    Cluster,
}

/// One walk over the partitions.
#[derive(Clone, Copy)]
struct Pass<'a> {
    count: Count,
    scope: Scope,
    /// Allows only moves from above the mean to below it, so that no later move has to undo one.
    crosses_mean: bool,
    limits: &'a Limits,
    disk_stop_at: u64,
}

/// Plans moves that balance `count` across nodes. `movable` must be sorted. For `disk_stop_at`, see
/// [`may_take_replica`].
pub(super) fn even_out(draft: &mut Draft<'_>, movable: &[usize], count: Count, limits: &Limits, disk_stop_at: u64) {
    for scope in [Scope::Topic, Scope::Cluster] {
        let pass = Pass { count, scope, crosses_mean: true, limits, disk_stop_at };
        let mut uneven = pass.uneven(draft, movable);
        if count == Count::Replicas && !uneven.is_empty() {
            pass.spread_bytes(draft, &uneven);
            // Use the smallest partitions for the remaining imbalance.
            uneven.sort_by_key(|number| draft.partitions[*number].bytes);
        }
        pass.spread_counts(draft, &uneven);
        Pass { crosses_mean: false, ..pass }.spread_counts(draft, &uneven);
    }
}

impl Pass<'_> {
    /// Keeps the partitions whose counts are uneven. Checks each topic only once, since most are even.
    fn uneven(self, draft: &Draft<'_>, partitions: &[usize]) -> Vec<usize> {
        let topic = |number: &usize| draft.partitions[*number].topic.id;
        let counted_together = partitions.chunk_by(|a, b| self.scope == Scope::Cluster || topic(a) == topic(b));
        counted_together.filter(|numbers| !self.is_even(draft, numbers[0])).flatten().copied().collect()
    }

    /// Visits partitions from largest to smallest, and moves each towards the nodes that hold the fewest bytes of the
    /// partitions visited so far (Graham's rule "longest processing time first").
    fn spread_bytes(self, draft: &mut Draft<'_>, uneven: &[usize]) {
        let mut by_size: Vec<usize> = (0..draft.partitions.len()).collect();
        by_size.sort_by_key(|number| Reverse(draft.partitions[*number].bytes));
        let mut bytes = vec![0u64; draft.nodes.len()];
        for number in by_size {
            while uneven.binary_search(&number).is_ok() {
                let best = {
                    // Also require better cluster-wide counts; otherwise a second move would be needed to correct them.
                    let evens_cluster = Self { scope: Scope::Cluster, ..self }.crossing(draft, number);
                    self.best_move(draft, number, |from, to| {
                        (bytes[from] > bytes[to] && evens_cluster(from, to)).then(|| Reverse(bytes[from] - bytes[to]))
                    })
                };
                let Some((from, to)) = best else { break };
                draft.shift(number, from, to, MoveCause::Replicas);
            }
            let partition = &draft.partitions[number];
            partition.slots.iter().for_each(|slot| bytes[*slot] = bytes[*slot].saturating_add(partition.bytes));
        }
    }

    fn spread_counts(self, draft: &mut Draft<'_>, uneven: &[usize]) {
        let cause = if self.count == Count::Replicas { MoveCause::Replicas } else { MoveCause::Leaders };
        for number in uneven.iter().copied() {
            loop {
                let load = |slot: Slot| (self.counted(draft, number)[slot], draft.counts(number, self.count).1[slot]);
                let best = self.best_move(draft, number, |from, to| Some((load(to), Reverse(load(from)))));
                let Some((from, to)) = best else { break };
                draft.shift(number, from, to, cause);
            }
        }
    }

    fn counted<'a>(self, draft: &'a Draft<'_>, number: usize) -> &'a [u32] {
        let (topic_counts, total_counts) = draft.counts(number, self.count);
        if self.scope == Scope::Topic { topic_counts } else { total_counts }
    }

    fn open_counts(self, draft: &Draft<'_>, number: usize) -> impl Iterator<Item = u32> {
        self.counted(draft, number).iter().zip(&draft.nodes).filter(|(_, node)| node.is_open).map(|(count, _)| *count)
    }

    fn is_even(self, draft: &Draft<'_>, number: usize) -> bool {
        let open = || self.open_counts(draft, number);
        open().max().zip(open().min()).is_none_or(|(most, least)| most <= least + 1)
    }

    /// Tells whether a move goes from above the mean count to below it.
    fn crossing(self, draft: &Draft<'_>, number: usize) -> impl Fn(Slot, Slot) -> bool {
        let counted = self.counted(draft, number);
        let (sum, nodes) =
            self.open_counts(draft, number).fold((0, 0), |(sum, nodes), it| (sum + it as usize, nodes + 1));
        move |from, to| counted[from] as usize * nodes > sum && (counted[to] as usize) * nodes < sum
    }

    /// Source and destination of the count-balancing move with the lowest `rank`. Skips moves whose `rank` is `None`.
    fn best_move<R: Ord>(
        self,
        draft: &Draft<'_>,
        number: usize,
        rank: impl Fn(Slot, Slot) -> Option<R>,
    ) -> Option<(Slot, Slot)> {
        let (counted, (topic_counts, _)) = (self.counted(draft, number), draft.counts(number, self.count));
        let least = self.open_counts(draft, number).min()?;
        let slots = &draft.partitions[number].slots;
        let is_replica = self.count == Count::Replicas;
        let givers = if is_replica { &slots[..] } else { &slots[..1] };
        let mut best = None;
        for &from in givers.iter().filter(|from| draft.nodes[**from].is_open && counted[**from] > least + 1) {
            let is_crossing = self.crossing(draft, number);
            for (to, node) in draft.nodes.iter().enumerate() {
                // The plan runs on the controller's event loop, so the expensive conditions come last.
                if node.is_open
                    && counted[from] > counted[to] + 1
                    && topic_counts[from] > topic_counts[to]
                    && (!self.crosses_mean || is_crossing(from, to))
                    && slots.contains(&to) != is_replica
                    && let Some(rank) = rank(from, to)
                    && best.as_ref().is_none_or(|(best, _)| rank < *best)
                    && self.limits.allow(draft, number, from, to, counted[from] - counted[to])
                    && (!is_replica || may_take_replica(draft, number, from, to, self.disk_stop_at))
                {
                    best = Some((rank, (from, to)));
                }
            }
        }
        best.map(|(_, pair)| pair)
    }
}
