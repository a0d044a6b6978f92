//! Lets half of the seeds leave their batches in the WAL, although a run has far too little load for that.

use kauri_core::coverage::{CoveragePoint, Limit};

use super::{Focus, Plan};
use crate::{rng::Rng, time::Span};

/// They are small together or not at all.
const LIMITS: [Limit; 3] = [Limit::SegmentStripe, Limit::LongRun, Limit::WalLoad];

impl Plan {
    pub(super) fn draw_write_once(&mut self) {
        let mut rng = Rng::new(self.seed, "plan write once", 0, 0);
        self.small = self.small.iter().filter(|limit| !LIMITS.contains(limit) && *limit != Limit::CopyDelay).collect();
        if rng.coin() {
            return;
        }
        // Otherwise stripes would be rare, and would be read from memory.
        let related = [Limit::SegmentChunk, Limit::SegmentFlush, Limit::TailKept];
        let copies = (rng.below(3) > 0).then_some(Limit::CopyDelay);
        self.small = self.small.iter().chain(LIMITS).chain(related).chain(copies).collect();
        if !self.configuration.calm {
            use CoveragePoint::*;
            self.aim_at(&[FlushRefers, ReferencesCut, ChunksCopied, KeptFileFreed], &mut rng);
            if matches!(self.focus, Some(Focus::Storage | Focus::Repair | Focus::Compaction | Focus::Moves)) {
                self.hasten_wal();
            }
        }
    }

    /// A file is kept only after it has filled, and after two checkpoints. Most plans are too quiet for that.
    fn hasten_wal(&mut self) {
        let configuration = &mut self.configuration;
        let files = configuration.wal_budget_bytes / configuration.wal_file_bytes;
        configuration.wal_file_bytes = configuration.wal_file_bytes.min(256 << 10);
        configuration.wal_budget_bytes = files * configuration.wal_file_bytes;
        configuration.checkpoint_interval = configuration.checkpoint_interval.min(Span::seconds(2));
        if let Some(producer) = self.workload.producers.first_mut() {
            producer.value_bytes = producer.value_bytes.max(4000);
        }
    }

    /// Whether flushes refer to the WAL in this run.
    pub(crate) fn writes_once(&self) -> bool {
        self.small.contains(Limit::WalLoad)
    }
}
