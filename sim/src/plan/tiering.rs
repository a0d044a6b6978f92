//! Adds tiered storage to a quarter of the seeds, with faults of the store.
//!
//! Invariant: it has its own random stream, and leaves the plans of the other seeds as they are.

use kauri_core::coverage::{CoveragePoint, Limit};

use super::{Fault, Plan, StoreFault, TimedFault, draw::LAST_END};
use crate::{rng::Rng, time::Span, workload::tiering::TieringPlan};

const LIMITS: [Limit; 4] = [Limit::TierObject, Limit::TierPage, Limit::TierBlock, Limit::TierCache];
/// With small blocks, the final read of a partition takes a round trip to the store for each KiB, or three.
const SLOW_READS: Span = Span::seconds(180);

impl Plan {
    pub(super) fn draw_tiering(&mut self) {
        let mut rng = Rng::new(self.seed, "plan tiering", 0, 0);
        let is_tiered = rng.below(4) == 0;
        let is_small = |limit: &Limit| {
            if LIMITS.contains(limit) { is_tiered && rng.below(4) > 0 } else { self.small.contains(*limit) }
        };
        self.small = Limit::ALL.iter().copied().filter(is_small).collect();
        if !is_tiered {
            return;
        }
        if self.small.contains(Limit::TierBlock) || self.small.contains(Limit::TierObject) {
            self.heal += SLOW_READS;
        }
        let (pause, local_bytes) = (Span::seconds(*rng.pick(&[1, 1, 4])), *rng.pick(&[0, 0, 0, 20_000]));
        self.workload.tiering.push(TieringPlan { pause, local_bytes, adopts: rng.below(4) == 0 });
        if !self.configuration.calm {
            use CoveragePoint::*;
            self.aim_at(&[ObjectUploaded, ObjectDeleted, LocalStartAdvanced, PageAdded, RemoteRead], &mut rng);
        }
        for kind in StoreFault::ALL {
            let (mut at, mean) = (Span::ZERO, Span::seconds(*rng.pick(&[15, 40])));
            let is_enabled = rng.below(3) == 0;
            loop {
                at += rng.exponential(mean);
                if !is_enabled || at + LAST_END >= self.chaos {
                    break;
                }
                let lasting = rng.heavy_tail(Span::seconds(2), Span::seconds(60)).min(self.chaos - LAST_END - at);
                let nodes =
                    if rng.coin() { vec![rng.index(self.nodes.len())] } else { (0..self.nodes.len()).collect() };
                self.faults.push(TimedFault { at, fault: Fault::Store { kind, nodes, lasting } });
            }
        }
        self.faults.sort_by_key(|timed| timed.at);
    }
}
