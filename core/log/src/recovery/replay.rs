//! The second pass over the log: entries with their payloads, in order, in bounded pieces.
//!
//! Commit indexes are known only after recovery, so replay returns the entries again for apply, without random reads.
//! Invariant: replay ends where recovery did, ignoring newer writes. The caller skips overwritten entries.

use kauri_base::{
    ids::OperationId,
    io::{DiskResult, Effects, Exit, OperationIds},
    limits::WAL_READ_BYTES,
};

use super::{
    Progress, Rules,
    reader::{Next, Reader, WriteRange},
};
use crate::record::{RecoveredRecord, WalRecord};

/// The file ranges to replay.
#[derive(Clone, Debug)]
pub struct ReplayPlan {
    rules: Rules,
    write_ranges: Vec<WriteRange>,
}

impl ReplayPlan {
    pub(super) fn new(rules: Rules, write_ranges: Vec<WriteRange>) -> Self {
        Self { rules, write_ranges }
    }
}

#[derive(Debug)]
pub struct Replay {
    reader: Reader,
}

impl Replay {
    pub fn new(plan: ReplayPlan) -> Self {
        Self { reader: Reader::new(plan.rules, plan.write_ranges) }
    }

    /// Appends about [`WAL_READ_BYTES`] of entries and fills; see [`super::Recovery::poll`] for the rest.
    ///
    /// # Errors
    ///
    /// [`Exit::Damaged`] if something changed since recovery read it.
    pub fn poll(
        &mut self,
        effects: &mut Effects,
        ids: &mut OperationIds,
        entries: &mut Vec<RecoveredRecord>,
    ) -> Result<Progress, Exit> {
        let mut bytes = 0;
        while bytes < limit!(WalRead, WAL_READ_BYTES) {
            match self.reader.next()? {
                Next::Record(record) => match &record.record {
                    WalRecord::Entry(_) | WalRecord::Fill(_) => {
                        bytes += cost(&record);
                        entries.push(record);
                    }
                    WalRecord::HardState { .. }
                    | WalRecord::Create { .. }
                    | WalRecord::Destroy { .. }
                    | WalRecord::Switch { .. }
                    | WalRecord::Quarantine { .. }
                    | WalRecord::CheckpointDone { .. }
                    | WalRecord::Trim { .. }
                    | WalRecord::Fetched { .. } => {}
                },
                Next::Pending => {
                    self.reader.poll(effects, ids);
                    return Ok(Progress::Waiting);
                }
                Next::End => return Ok(Progress::Done),
            }
        }
        Ok(Progress::More)
    }

    /// False if the operation is not replay's.
    pub fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        self.reader.handle(operation, result)
    }
}

/// The approximate memory size of a record.
pub(super) fn cost(record: &RecoveredRecord) -> usize {
    let payload = match &record.record {
        WalRecord::Entry(entry) | WalRecord::Fill(entry) => entry.context.len() + entry.data.len(),
        WalRecord::Create { creation: payload, .. }
        | WalRecord::Switch { state: payload, .. }
        | WalRecord::Quarantine { build: payload, .. }
        | WalRecord::CheckpointDone { checkpoint: payload } => payload.len(),
        WalRecord::HardState { .. }
        | WalRecord::Destroy { .. }
        | WalRecord::Trim { .. }
        | WalRecord::Fetched { .. } => 0,
    };
    size_of::<RecoveredRecord>() + payload
}
