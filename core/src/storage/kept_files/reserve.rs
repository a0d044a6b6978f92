//! The file that holds room for copies, since freeing a kept WAL file first takes more space.
//!
//! Invariant: a node begins to refer only while it has the reserve. The file needs no sync: each start allocates it
//! again, which costs nothing if it exists.

use std::time::Duration;

use crate::{
    io::{DiskAction, DiskError, DiskOperation, DiskResult, DiskSpace, Exit, FileName, Issuer},
    storage::{Host, Queues},
    time::Monotonic,
};

/// In WAL files: one each for a copy, for the WAL's next file, for what followers still accept and for checkpoints,
/// and two for the batches in memory.
const RESERVE_FILES: u64 = 6;
/// Longer than flushes and the WAL take to notice that there is room.
const RETRY_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Reserve {
    state: State,
    operation: Option<Operation>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Unknown,
    Present,
    Spent {
        retry_at: Monotonic,
    },
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Allocation,
    Removal,
}

impl Reserve {
    pub(super) fn is_present(&self) -> bool {
        self.state == State::Present
    }

    pub(super) fn is_spent(&self) -> bool {
        matches!(self.state, State::Spent { .. })
    }

    pub(super) fn is_changing(&self) -> bool {
        self.operation.is_some()
    }

    /// Allocates the file if that is due.
    pub(super) fn acquire(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        now: Monotonic,
        disk: Option<DiskSpace>,
    ) {
        let size = RESERVE_FILES * host.config.wal_file_bytes;
        // An attempt that fails has filled the disk for a moment.
        let fits = disk.is_none_or(|disk| disk.free_bytes >= size + host.config.wal_file_bytes);
        let is_due = match self.state {
            // Where a start has found references, the file probably exists.
            State::Unknown => fits || host.replicas.wal().is_referenced(),
            State::Present => false,
            State::Spent { retry_at } => fits && now >= retry_at,
        };
        if is_due && !self.is_changing() {
            self.operation = Some(Operation::Allocation);
            issue(host, queues, DiskAction::Allocate { file: FileName::Reserve, size });
        }
    }

    pub(super) fn spend(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Monotonic) {
        sometimes!(ReserveSpent);
        self.state = State::Spent { retry_at: now + RETRY_AFTER };
        self.operation = Some(Operation::Removal);
        issue(host, queues, DiskAction::Remove { file: FileName::Reserve });
    }

    pub(super) fn handle(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        now: Monotonic,
        result: &DiskResult,
    ) -> Result<(), Exit> {
        let failed = |operation, error: &DiskError| Exit::DiskFailed {
            operation,
            file: FileName::Reserve.path(),
            error: *error,
        };
        match (self.operation.take().expect("the reserve has an operation in flight"), result) {
            (Operation::Allocation, Ok(_)) => self.state = State::Present,
            // The part that did fit is given back.
            (Operation::Allocation, Err(DiskError::Full)) => self.spend(host, queues, now),
            (Operation::Allocation, Err(error)) => return Err(failed("creation", error)),
            (Operation::Removal, Ok(_)) => {}
            (Operation::Removal, Err(error)) => return Err(failed("removal", error)),
        }
        Ok(())
    }
}

fn issue(host: &mut Host<'_>, queues: &mut Queues, action: DiskAction) {
    queues.reads.issue(DiskOperation { id: host.ids.next_id(Issuer::Reserve), action });
}
