//! Reads records as fast as they come, and measures the wait for each batch.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::Instant;

use super::{Outcome, Run};
use crate::consume::{ReadError, Reading};

/// The limits of `kauri bench consume`. It stops at the first one that it reaches.
pub struct ReadLoad {
    pub records: Option<u64>,
    pub duration: Option<Duration>,
}

impl ReadLoad {
    /// Reads until a limit is reached or the reading ends.
    #[inline(never)]
    pub fn measure(self, reading: &mut Reading) -> LocalBoxFuture<'_, Result<Outcome, ReadError>> {
        Box::pin(self.read(reading))
    }

    async fn read(self, reading: &mut Reading) -> Result<Outcome, ReadError> {
        let run = Run::start();
        let deadline = self.duration.map(|duration| run.start + duration);
        loop {
            let requested_at = Instant::now();
            if deadline.is_some_and(|deadline| requested_at >= deadline)
                || self.records.is_some_and(|records| run.meter().records() >= records)
            {
                break;
            }
            let Some(batch) = reading.next_batch(u64::MAX).await? else { break };
            let waited = requested_at.elapsed();
            let mut records = 0;
            let mut bytes = 0;
            for record in batch {
                records += 1;
                bytes += record.key.map_or(0, |key| key.len()) + record.value.map_or(0, |value| value.len());
            }
            run.meter().done(records, bytes as u64, waited);
        }
        Ok(run.finish())
    }
}
