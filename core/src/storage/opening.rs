//! The files of all partitions, opened a bounded number at a time.
//!
//! Invariant: a completion goes directly to its log, so the start-up cost per partition is constant.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    ids::{GroupId, OperationId},
    io::{DiskResult, Effects, Exit, OperationIds},
    log::segment::{LogRecovery, PartitionLog},
    time::Monotonic,
};

/// Partitions that start-up opens concurrently: enough to keep the I/O threads busy, with few file descriptors.
const STARTUP_LOGS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct OpeningLogs {
    /// Logs that are not being opened yet.
    waiting: BTreeMap<GroupId, LogRecovery>,
    open: BTreeMap<GroupId, LogRecovery>,
    operations: BTreeMap<OperationId, GroupId>,
    /// The logs in `open` that can make progress.
    due: BTreeSet<GroupId>,
}

impl OpeningLogs {
    pub(crate) fn add(&mut self, group: GroupId, recovery: LogRecovery) {
        self.waiting.insert(group, recovery);
    }

    pub(crate) fn is_done(&self) -> bool {
        self.waiting.is_empty() && self.open.is_empty()
    }

    /// Passes a disk completion to its log. Ignores other operations.
    pub(crate) fn handle(&mut self, operation: OperationId, result: DiskResult) -> Result<(), Exit> {
        let Some(group) = self.operations.remove(&operation) else { return Ok(()) };
        let log = self.open.get_mut(&group).expect("a log stays open while an operation of it is under way");
        log.handle(operation, result)?;
        self.due.insert(group);
        Ok(())
    }

    /// Advances the recovery of the logs, and returns those that have finished opening.
    pub(crate) fn poll(
        &mut self,
        at: Monotonic,
        effects: &mut Effects,
        ids: &mut OperationIds,
    ) -> Result<Vec<(GroupId, PartitionLog)>, Exit> {
        let mut finished = Vec::new();
        loop {
            while self.open.len() < STARTUP_LOGS_MAX
                && let Some((group, recovery)) = self.waiting.pop_first()
            {
                self.open.insert(group, recovery);
                self.due.insert(group);
            }
            let Some(group) = self.due.pop_first() else { return Ok(finished) };
            let log = self.open.get_mut(&group).expect("only logs that are being opened are scheduled");
            let first = effects.disk.len();
            log.poll(effects, ids);
            self.operations.extend(effects.disk[first..].iter().map(|operation| (operation.id, group)));
            if let Some(log) = log.finish(at)? {
                self.open.remove(&group);
                finished.push((group, log));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{Offset, ReplicaId},
        io::{DiskAction, DiskOutput},
        limits::SEGMENT_PENDING_CHECKSUMS_MAX,
        log::segment::LogSettings,
    };

    #[test]
    fn many_logs_are_opened_a_few_at_a_time_whatever_the_order_of_completions() {
        const LOGS: u64 = 1_000;
        let mut opening = OpeningLogs::default();
        for group in (1..=LOGS).map(GroupId) {
            let (segment_bytes, segment_ms) = (1 << 20, i64::MAX);
            let settings = LogSettings {
                group,
                replica: ReplicaId(1),
                start: Offset(0),
                segment_bytes,
                segment_ms,
                prove_chunks: SEGMENT_PENDING_CHECKSUMS_MAX,
            };
            opening.add(group, LogRecovery::without_image(settings));
        }
        let (mut effects, mut ids) = (Effects::default(), OperationIds::default());
        let mut in_flight: Vec<OperationId> = Vec::new();
        let mut opened = BTreeSet::new();
        while !opening.is_done() {
            let finished = opening.poll(Monotonic(0), &mut effects, &mut ids).unwrap();
            opened.extend(finished.into_iter().map(|(group, _)| group));
            for operation in effects.disk.drain(..) {
                assert!(matches!(operation.action, DiskAction::List { .. }), "no partition has files");
                in_flight.push(operation.id);
            }
            assert!(in_flight.len() <= STARTUP_LOGS_MAX);
            // Complete the operations in reverse order.
            if let Some(operation) = in_flight.pop() {
                opening.handle(operation, Ok(DiskOutput::List(Vec::new()))).unwrap();
            }
        }
        assert_eq!(opened.len() as u64, LOGS);
    }
}
