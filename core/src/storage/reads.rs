//! Reads of record batches, for fetches and for snapshot transfers.
//!
//! Invariant: a read that goes to the disk ends with exactly one event. Pending reads for clients are bounded by the
//! requests that wait for them.

use std::collections::BTreeMap;

use kauri_protocol::error::ErrorCode;

use super::{FinishedRead, PendingResponse, Queues, StorageEvent};
use crate::{
    ids::{GroupId, OperationId, Waiter},
    io::{Effects, LogReader, OperationIds},
    log::segment::{Batches, PartitionLog, Read, ReadPlan, ReadResult},
    waits::ReadOutcome,
};

/// The result of starting a read for a fetch.
#[derive(Debug)]
pub(crate) enum ReadStart {
    Ready(Batches),
    /// A disk read has started. It will return about `bytes` of records, in a buffer of `read_bytes`.
    Waiting {
        bytes: usize,
        read_bytes: usize,
    },
    /// The batches are in the tier, and not in memory yet. No event follows: the partition's watchers are woken.
    Loading,
    Empty,
    OutOfRange,
    Failed(ErrorCode),
}

impl ReadStart {
    /// The outcome that a disk read would have had; `None` if one has started.
    pub(crate) fn outcome(self) -> Option<ReadOutcome> {
        match self {
            Self::Ready(batches) => Some(ReadOutcome::Records(batches)),
            Self::Waiting { .. } => None,
            Self::Loading | Self::Empty | Self::OutOfRange => Some(ReadOutcome::Records(Batches::default())),
            Self::Failed(error) => Some(ReadOutcome::Failed(error)),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Fetches {
    reads: BTreeMap<OperationId, (ReadPlan, Waiter)>,
    /// See [`Effects::served`].
    served: Vec<GroupId>,
    bytes: usize,
}

impl Fetches {
    /// Memory that the reads in flight will take.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn take_served(&mut self, effects: &mut Effects) {
        effects.served.append(&mut self.served);
    }

    pub(super) fn read(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        log: &mut PartitionLog,
        read: Read,
        waiter: Waiter,
    ) -> ReadStart {
        if read.max_bytes == 0 && !read.at_least_one {
            return ReadStart::Empty;
        }
        match log.read(read) {
            ReadResult::Ready(batches) if batches.bytes == 0 => ReadStart::Empty,
            ReadResult::Ready(batches) => ReadStart::Ready(batches),
            ReadResult::NeedsDisk(plan) => {
                let read_bytes = plan.bytes();
                self.start(queues, ids, log.group(), plan, waiter);
                ReadStart::Waiting { bytes: read_bytes.min(read.max_bytes.max(1)), read_bytes }
            }
            ReadResult::Empty => ReadStart::Empty,
            ReadResult::OutOfRange => ReadStart::OutOfRange,
            ReadResult::Damaged => {
                queues.damage.queue_repair(log.group());
                ReadStart::Failed(ErrorCode::KafkaStorageError)
            }
        }
    }

    fn start(&mut self, queues: &mut Queues, ids: &mut OperationIds, group: GroupId, plan: ReadPlan, waiter: Waiter) {
        self.served.push(group);
        queues.writer.scheduler.note_disk_fetch(group);
        self.bytes += plan.bytes();
        self.reads.insert(queues.reads.start(ids, LogReader::Fetch, plan.action()), (plan, waiter));
    }

    pub(super) fn finish_read(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        log: Option<&mut PartitionLog>,
        read: FinishedRead,
    ) {
        let (plan, waiter) = read.take_plan(&mut self.reads);
        self.bytes -= plan.bytes();
        let Some(log) = log else {
            return queues.notify_read(waiter, ReadOutcome::Failed(ErrorCode::UnknownTopicOrPartition));
        };
        let completed = log.complete_read(plan, read.result);
        // The damage may be in a side file, in which case this read still succeeds.
        if log.is_damaged() || matches!(completed, Ok(ReadResult::Damaged)) {
            queues.damage.queue_repair(read.group);
        }
        let outcome = match completed.inspect_err(|error| queues.damage.report(read.group, error)) {
            Ok(ReadResult::Ready(batches)) => ReadOutcome::Records(batches),
            Ok(ReadResult::NeedsDisk(plan)) => return self.start(queues, ids, read.group, plan, waiter),
            Ok(ReadResult::Empty | ReadResult::OutOfRange) => ReadOutcome::Records(Batches::default()),
            Ok(ReadResult::Damaged) | Err(_) => ReadOutcome::Failed(ErrorCode::KafkaStorageError),
        };
        queues.notify_read(waiter, outcome);
    }
}

#[derive(Debug, Default)]
pub(super) struct TransferReads(BTreeMap<OperationId, (ReadPlan, Box<PendingResponse>)>);

impl TransferReads {
    pub(super) fn start(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        plan: ReadPlan,
        pending: Box<PendingResponse>,
    ) {
        self.0.insert(queues.reads.start(ids, LogReader::Transfer, plan.action()), (plan, pending));
    }

    pub(super) fn finish_read(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        log: Option<&mut PartitionLog>,
        read: FinishedRead,
    ) {
        let (plan, pending) = read.take_plan(&mut self.0);
        let Some(log) = log else { return queues.events.push(StorageEvent::TransferRead(pending, Err(None))) };
        let batches = match log.complete_read(plan, read.result) {
            Ok(ReadResult::Ready(batches)) => Ok(batches.slices),
            Ok(ReadResult::NeedsDisk(plan)) => return self.start(queues, ids, plan, pending),
            Ok(ReadResult::Empty | ReadResult::OutOfRange) => Ok(Vec::new()),
            Ok(ReadResult::Damaged) => {
                queues.damage.queue_repair(read.group);
                Err(None)
            }
            Err(error) => {
                queues.damage.report(read.group, &error);
                Err(Some(error))
            }
        };
        queues.events.push(StorageEvent::TransferRead(pending, batches));
    }
}
