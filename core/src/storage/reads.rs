//! Disk reads on behalf of requests and groups.
//!
//! Invariant: every read plan is given back to its log, even if the bytes are no longer needed, because an open plan
//! keeps its file from being deleted. Pending reads for clients are bounded by the requests that wait for them.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_protocol::error::ErrorCode;

use super::{Host, PendingRepairRead, PendingResponse, Storage, StorageEvent, coalesced_reads::Run, searches::Search};
use crate::{
    ids::{GroupId, LogIndex, NodeId, OperationId, Waiter},
    io::{DiskAction, DiskError, DiskOperation, DiskOutput, DiskResult, Effects, Exit, FileName, SegmentFile},
    log::{
        read::EntryRead,
        record::EntryFile,
        segment::{Batches, ChunkPlan, PartPlan, Read, ReadError, ReadPlan, ReadResult, ScrubPlan, ServePlan},
    },
    replication::{
        compacted,
        group::{Fetch, Payload},
        segment_repair::PeerRequest,
    },
    time::Now,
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
            Self::Empty | Self::OutOfRange => Some(ReadOutcome::Records(Batches::default())),
            Self::Failed(error) => Some(ReadOutcome::Failed(error)),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Reads {
    open: BTreeMap<OperationId, Purpose>,
    /// Issued, not yet handed to the driver.
    start: Vec<DiskOperation>,
    /// See [`Effects::served`].
    served: Vec<GroupId>,
    fetch_bytes: usize,
    side_file_bytes: usize,
    /// Reads of entries that are not complete.
    entries: BTreeMap<(GroupId, LogIndex), EntryBatch>,
}

#[derive(Debug)]
pub(super) enum Purpose {
    Fetch {
        group: GroupId,
        plan: ReadPlan,
        waiter: Waiter,
    },
    Search {
        plan: ReadPlan,
        search: Search,
    },
    Entries {
        group: GroupId,
        first: LogIndex,
        run: Run,
    },
    Transfer {
        group: GroupId,
        plan: ReadPlan,
        pending: Box<PendingResponse>,
    },
    /// An entry that another replica has lost.
    Repair {
        read: EntryRead,
        asked: Box<PendingRepairRead>,
    },
    /// A second read of a damaged chunk.
    Look {
        group: GroupId,
        plan: ChunkPlan,
    },
    /// A side file that is damaged, or may be.
    Learn {
        group: GroupId,
        plan: ReadPlan,
    },
    /// Segment bytes from which lost side file entries are rebuilt.
    Rebuild {
        group: GroupId,
        plan: ChunkPlan,
    },
    /// Input for a compaction pass.
    Compact {
        group: GroupId,
        plan: ReadPlan,
    },
    /// A part of a compacted file, for a replica that lacks it.
    Part {
        plan: PartPlan,
        node: NodeId,
        request: compacted::PeerRequest,
    },
    Scrub {
        group: GroupId,
        plan: ScrubPlan,
    },
    /// The verification of a replica that a move relies on.
    Verify {
        group: GroupId,
        plan: ScrubPlan,
    },
    /// Bytes for another replica's repair.
    Serve {
        plan: ServePlan,
        node: NodeId,
        request: PeerRequest,
    },
}

/// Raft entries of one group that were requested together.
#[derive(Debug)]
struct EntryBatch {
    /// `None` for entries that are not read yet or are damaged.
    payloads: Vec<Option<Payload>>,
    missing: usize,
}

impl Reads {
    /// Files from which entries are being read.
    pub(super) fn entry_files(&self) -> impl Iterator<Item = EntryFile> {
        self.open.values().filter_map(|purpose| match purpose {
            Purpose::Entries { run, .. } => Some(run.file),
            Purpose::Repair { read, .. } => Some(read.location.file),
            Purpose::Fetch { .. }
            | Purpose::Search { .. }
            | Purpose::Transfer { .. }
            | Purpose::Look { .. }
            | Purpose::Learn { .. }
            | Purpose::Rebuild { .. }
            | Purpose::Compact { .. }
            | Purpose::Part { .. }
            | Purpose::Scrub { .. }
            | Purpose::Verify { .. }
            | Purpose::Serve { .. } => None,
        })
    }

    pub(super) fn owns(&self, operation: OperationId) -> bool {
        self.open.contains_key(&operation)
    }

    pub(super) fn len(&self) -> usize {
        self.open.len() + self.entries.len()
    }

    pub(super) fn take_operations(&mut self, effects: &mut Effects) {
        effects.disk.append(&mut self.start);
        effects.served.append(&mut self.served);
    }

    /// Memory that reads under way for fetches will take.
    pub(crate) fn fetch_bytes(&self) -> usize {
        self.fetch_bytes
    }

    /// Bytes read from side files since the last call.
    pub(super) fn take_side_file_bytes(&mut self) -> usize {
        std::mem::take(&mut self.side_file_bytes)
    }

    /// Whether entries of a group's Raft log are being read.
    pub(crate) fn reads_entries_of(&self, group: GroupId) -> bool {
        self.entries.range((group, LogIndex(0))..=(group, LogIndex(u64::MAX))).next().is_some()
    }

    /// Issues an untracked operation, whose result the caller handles.
    pub(super) fn issue(&mut self, operation: DiskOperation) {
        self.start.push(operation);
    }

    pub(super) fn start(&mut self, id: OperationId, action: DiskAction, purpose: Purpose) {
        if let Purpose::Fetch { group, plan, .. } = &purpose {
            self.served.push(*group);
            self.fetch_bytes += plan.bytes();
        }
        if let DiskAction::Read { file: FileName::Segment { kind: SegmentFile::Checksums, .. }, length, .. } = action {
            self.side_file_bytes += length;
        }
        self.open.insert(id, purpose);
        self.start.push(DiskOperation { id, action });
    }
}

impl Storage {
    /// Reads batches of a partition that this node serves. `read.upper` is at most its high watermark.
    pub(crate) fn read(&mut self, host: &mut Host<'_>, group: GroupId, read: Read, waiter: Waiter) -> ReadStart {
        let Some(machine) = host.replicas.machine_mut(group) else {
            return ReadStart::Failed(ErrorCode::NotLeaderOrFollower);
        };
        let Some(partition) = machine.partition_mut() else { return ReadStart::Empty };
        if read.max_bytes == 0 && !read.at_least_one {
            return ReadStart::Empty;
        }
        match partition.log.read(read) {
            ReadResult::Ready(batches) if batches.bytes == 0 => ReadStart::Empty,
            ReadResult::Ready(batches) => ReadStart::Ready(batches),
            ReadResult::NeedsDisk(plan) => {
                let read_bytes = plan.bytes();
                let bytes = read_bytes.min(read.max_bytes.max(1));
                let id = host.ids.next_id();
                self.reads.start(id, plan.action(), Purpose::Fetch { group, plan, waiter });
                ReadStart::Waiting { bytes, read_bytes }
            }
            ReadResult::Empty => ReadStart::Empty,
            ReadResult::OutOfRange => ReadStart::OutOfRange,
            ReadResult::Damaged => {
                self.damage_met(group);
                ReadStart::Failed(ErrorCode::KafkaStorageError)
            }
        }
    }

    /// Reads entries that a follower, or apply, needs and that are no longer in memory.
    pub(crate) fn read_entries(&mut self, host: &mut Host<'_>, group: GroupId, fetch: Fetch) {
        if !host.replicas.contains_key(&group) {
            return;
        }
        let missing = fetch.locations.len();
        let mut batch = EntryBatch { payloads: vec![None; missing], missing };
        let mut runs: Vec<Run> = Vec::new();
        for (place, (location, term)) in fetch.locations.into_iter().zip(fetch.terms).enumerate() {
            let read = EntryRead { group, index: LogIndex(fetch.first.0 + place as u64), term, location };
            if read.length() == 0 {
                batch.payloads[place] = Some(Payload::default());
                batch.missing -= 1;
            } else if !runs.last_mut().is_some_and(|run| run.extend(place, read)) {
                runs.push(Run::of(place, read));
            }
        }
        for run in runs {
            let id = host.ids.next_id();
            self.reads.start(id, run.action(), Purpose::Entries { group, first: fetch.first, run });
        }
        self.reads.entries.insert((group, fetch.first), batch);
        self.finish_entries(group, fetch.first);
    }

    fn finish_entries(&mut self, group: GroupId, first: LogIndex) {
        if self.reads.entries.get(&(group, first)).is_none_or(|batch| batch.missing > 0) {
            return;
        }
        let batch = self.reads.entries.remove(&(group, first)).expect("looked at above");
        self.events.push(StorageEvent::EntriesRead(group, first, batch.payloads));
    }

    pub(super) fn finish_read(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        operation: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        match self.reads.open.remove(&operation).expect("the caller asked whose it is") {
            Purpose::Entries { group, first, run } => {
                let bytes = match result {
                    Ok(DiskOutput::Read(bytes)) => bytes,
                    Ok(DiskOutput::Done | DiskOutput::List(_)) => unreachable!("a read returns bytes"),
                    // Retry each entry separately, since only one may be unreadable.
                    Err(DiskError::Io { .. }) if run.entries.len() > 1 => {
                        for (place, read) in run.entries {
                            let run = Run::of(place, read);
                            let id = host.ids.next_id();
                            self.reads.start(id, run.action(), Purpose::Entries { group, first, run });
                        }
                        return Ok(());
                    }
                    Err(DiskError::Io { .. }) => Bytes::new(),
                    Err(error) => {
                        let file = run.file.name().path();
                        return Err(Exit::DiskFailed { operation: "read", file, error });
                    }
                };
                for (place, read) in &run.entries {
                    let payload = read.check(run.slice(&bytes, read)).ok();
                    if payload.is_none() {
                        self.events.push(StorageEvent::EntryDamaged(*read));
                    }
                    if let Some(batch) = self.reads.entries.get_mut(&(group, first)) {
                        batch.payloads[*place] = payload.map(|(context, data)| Payload { context, data });
                        batch.missing -= 1;
                    }
                }
                self.finish_entries(group, first);
            }
            Purpose::Repair { read, asked } => {
                let payload = match result {
                    Ok(DiskOutput::Read(bytes)) => read.check(bytes).ok(),
                    Ok(DiskOutput::Done | DiskOutput::List(_)) => unreachable!("a read returns bytes"),
                    Err(DiskError::Io { .. }) => None,
                    Err(error) => {
                        let file = read.location.file.name().path();
                        return Err(Exit::DiskFailed { operation: "read", file, error });
                    }
                };
                let payload = payload.map(|(context, data)| Payload { context, data });
                self.events.push(StorageEvent::EntryReadForPeer(read, asked, payload));
            }
            Purpose::Fetch { group, plan, waiter } => {
                self.reads.fetch_bytes -= plan.bytes();
                let Some(partition) = host.replicas.partition_mut(group) else {
                    self.read_of_removed(group, plan);
                    self.notify_read(waiter, ReadOutcome::Failed(ErrorCode::UnknownTopicOrPartition));
                    return Ok(());
                };
                let completed = partition.log.complete_read(plan, result);
                if partition.log.is_damaged() {
                    // The damage may be in a side file, in which case this read still succeeds.
                    self.segment_repairs.damage_met(group);
                }
                match completed {
                    Ok(ReadResult::Ready(batches)) => self.notify_read(waiter, ReadOutcome::Records(batches)),
                    Ok(ReadResult::NeedsDisk(plan)) => {
                        let id = host.ids.next_id();
                        self.reads.start(id, plan.action(), Purpose::Fetch { group, plan, waiter });
                    }
                    Ok(ReadResult::Empty | ReadResult::OutOfRange) => {
                        self.notify_read(waiter, ReadOutcome::Records(Batches::default()));
                    }
                    Ok(ReadResult::Damaged) => {
                        self.damage_met(group);
                        self.notify_read(waiter, ReadOutcome::Failed(ErrorCode::KafkaStorageError));
                    }
                    Err(error) => {
                        self.damage_found(host, group, &error);
                        self.notify_read(waiter, ReadOutcome::Failed(ErrorCode::KafkaStorageError));
                    }
                }
            }
            Purpose::Transfer { group, plan, pending } => {
                let Some(partition) = host.replicas.partition_mut(group) else {
                    self.read_of_removed(group, plan);
                    self.events.push(StorageEvent::TransferRead(pending, Err(None)));
                    return Ok(());
                };
                match partition.log.complete_read(plan, result) {
                    Ok(ReadResult::Ready(batches)) => {
                        self.events.push(StorageEvent::TransferRead(pending, Ok(batches.slices)));
                    }
                    Ok(ReadResult::NeedsDisk(plan)) => {
                        self.start_transfer_read(host.ids.next_id(), group, plan, pending);
                    }
                    Ok(ReadResult::Empty | ReadResult::OutOfRange) => {
                        self.events.push(StorageEvent::TransferRead(pending, Ok(Vec::new())));
                    }
                    Ok(ReadResult::Damaged) => {
                        self.damage_met(group);
                        self.events.push(StorageEvent::TransferRead(pending, Err(None)));
                    }
                    Err(error) => {
                        self.damage_found(host, group, &error);
                        self.events.push(StorageEvent::TransferRead(pending, Err(Some(error))));
                    }
                }
            }
            Purpose::Look { group, plan } => match host.replicas.partition_mut(group) {
                Some(partition) => match partition.log.complete_piece(plan, result) {
                    Ok(read) => self.on_reread(host, group, &read),
                    Err(plan) => self.start_reread(host, group, plan),
                },
                None => self.chunks_of_removed(group, plan),
            },
            Purpose::Learn { group, plan } => {
                match host.replicas.partition_mut(group) {
                    Some(partition) => {
                        let side_file_read = partition.log.complete_read(plan, result);
                        self.side_file_read(group);
                        // An unknown format version cannot be repaired, so exit.
                        side_file_read.map(drop).map_err(|error| match error {
                            ReadError::Damaged(damage) => Exit::from(damage),
                            ReadError::Disk { file, error } => {
                                Exit::DiskFailed { operation: "read", file: file.path(), error }
                            }
                        })?;
                    }
                    None => self.read_of_removed(group, plan),
                }
            }
            Purpose::Rebuild { group, plan } => match host.replicas.partition_mut(group) {
                Some(partition) => {
                    let entries = partition.log.complete_rebuild(plan, result);
                    self.rebuilt(host, now, group, entries);
                }
                None => self.chunks_of_removed(group, plan),
            },
            Purpose::Compact { group, plan } => self.pass_read_ended(host, group, plan, result),
            Purpose::Part { plan, node, request } => self.part_read_ended(host, node, &request, plan, result),
            Purpose::Scrub { group, plan } => {
                if host.replicas.get(&group).is_some_and(|replica| replica.partition().is_some()) {
                    self.scrubbed(host, now, group, plan, result);
                } else {
                    self.scrub_of_removed();
                    self.removals.read_ended(group, |removal| removal.scrub_ended(plan));
                }
            }
            Purpose::Verify { group, plan } => self.finish_verification_read(host, now.monotonic, group, plan, result),
            Purpose::Serve { plan, node, request } => match host.replicas.partition_mut(request.group) {
                Some(partition) => {
                    let serving = partition.log.complete_serve(plan, result);
                    self.served(host, node, request, serving);
                }
                None => self.serve_of_removed(request.group, plan),
            },
            Purpose::Search { plan, search } => self.search_read_ended(host, search, plan, result),
        }
        Ok(())
    }

    pub(crate) fn start_transfer_read(
        &mut self,
        id: OperationId,
        group: GroupId,
        plan: ReadPlan,
        pending: Box<PendingResponse>,
    ) {
        self.reads.start(id, plan.action(), Purpose::Transfer { group, plan, pending });
    }

    pub(super) fn notify_read(&mut self, waiter: Waiter, outcome: ReadOutcome) {
        self.events.push(StorageEvent::Read(waiter, outcome));
    }

    pub(super) fn start_pass_read(&mut self, host: &mut Host<'_>, group: GroupId, plan: ReadPlan) {
        let id = host.ids.next_id();
        self.reads.start(id, plan.action(), Purpose::Compact { group, plan });
    }

    /// Starts reading a part of a compacted file for another replica.
    pub(super) fn start_part_read(
        &mut self,
        host: &mut Host<'_>,
        node: NodeId,
        request: compacted::PeerRequest,
        plan: PartPlan,
    ) {
        let id = host.ids.next_id();
        self.reads.start(id, plan.action(), Purpose::Part { plan, node, request });
    }

    /// Starts a second read of a damaged chunk.
    pub(super) fn start_reread(&mut self, host: &mut Host<'_>, group: GroupId, plan: ChunkPlan) {
        let id = host.ids.next_id();
        self.reads.start(id, plan.action(), Purpose::Look { group, plan });
    }

    /// Starts reading a side file that may be damaged.
    pub(super) fn start_side_file_read(&mut self, host: &mut Host<'_>, group: GroupId, plan: ReadPlan) {
        let id = host.ids.next_id();
        self.reads.start(id, plan.action(), Purpose::Learn { group, plan });
    }

    /// Starts reading the segment bytes from which lost side file entries are rebuilt.
    pub(super) fn start_rebuild(&mut self, host: &mut Host<'_>, group: GroupId, plan: ChunkPlan) {
        let id = host.ids.next_id();
        self.reads.start(id, plan.action(), Purpose::Rebuild { group, plan });
    }

    pub(super) fn start_scrub(&mut self, host: &mut Host<'_>, group: GroupId, plan: ScrubPlan) {
        let id = host.ids.next_id();
        self.reads.start(id, plan.action(), Purpose::Scrub { group, plan });
    }

    /// Starts a read for another replica's repair.
    pub(super) fn start_serve(&mut self, host: &mut Host<'_>, node: NodeId, request: PeerRequest, plan: ServePlan) {
        let id = host.ids.next_id();
        self.reads.start(id, plan.action(), Purpose::Serve { plan, node, request });
    }

    fn chunks_of_removed(&mut self, group: GroupId, plan: ChunkPlan) {
        self.removals.read_ended(group, |removal| removal.chunks_ended(plan));
    }

    fn serve_of_removed(&mut self, group: GroupId, plan: ServePlan) {
        self.serve_ended();
        self.removals.read_ended(group, |removal| removal.serve_ended(plan));
    }

    /// Completes a read whose partition was deleted meanwhile.
    pub(super) fn read_of_removed(&mut self, group: GroupId, plan: ReadPlan) {
        self.removals.read_ended(group, |removal| removal.read_ended(plan));
    }
}
