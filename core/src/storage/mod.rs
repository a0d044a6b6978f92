//! Checkpoints, and all disk work on partition logs: writes, reads, retention, compaction, scrubbing, repair, removal.
//! Also tiered storage, which moves old records to an object store.
//!
//! Each kind of work has an owner in its own file, which holds its schedule and finishes its own reads. [`Storage`]
//! only routes between them. They share the [`Queues`], reach the rest of the node through a [`Host`] and report
//! [`StorageEvent`]s. A [`PartitionLog`] is stored with the partition's state, so
//! that apply changes both at once.
//!
//! Start-up and `kauri recover` have no peers or clients, and use only [`OpeningLogs`] and [`LogWriter`].
//!
//! Invariant: a log that gets disk work is scheduled in the same turn: by [`LogWriter::change`], or by
//! [`LogWriter::wake`] if only the outcome shows that there is work. Storage knows no Kafka API and proposes nothing.

mod checkpoint;
mod coalesced_reads;
mod compacted_copies;
mod compaction;
mod damaged_logs;
mod entry_reads;
mod flush_scheduler;
mod frames;
mod index_cache;
mod kept_files;
mod move_budget;
mod opening;
mod queues;
mod reads;
mod referenced_reads;
mod removals;
mod retention;
mod scrub;
mod searches;
mod segment_repair;
mod small_segments;
mod steps;
mod tier;
mod verification;
mod work_queue;
mod write_behind;
mod writer;

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_protocol::error::ErrorCode;
use slog::Logger;

pub(crate) use self::{
    checkpoint::{CheckpointStart, KeptCheckpoint},
    coalesced_reads::Run,
    compaction::compaction_backlog,
    move_budget::MoveBudgets,
    opening::OpeningLogs,
    reads::ReadStart,
    searches::TimeQuery,
    tier::{Tier, TierProblem},
    writer::{HasLog, LogWriter},
};
use self::{
    checkpoint::{Checkpoints, Snapshots},
    compacted_copies::CompactedCopies,
    compaction::Compactions,
    damaged_logs::DamagedLogs,
    entry_reads::EntryReads,
    index_cache::IndexCache,
    kept_files::{KeptCounts, KeptFiles},
    queues::{FinishedRead, Queues},
    reads::{Fetches, TransferReads},
    referenced_reads::ReferencedReads,
    removals::Removals,
    retention::RetentionTimer,
    scrub::Scrub,
    segment_repair::SegmentRepairs,
    write_behind::WriteBehind,
};
pub use self::{scrub::ScrubCounts, segment_repair::RepairCounts};
use crate::{
    codec::Codec,
    config::NodeConfig,
    ids::{
        CheckpointNumber, GroupId, LogIndex, NodeId, Offset, OperationId, ReplicaId, RequestId, Waiter, WriteNumber,
    },
    io::{
        DiskOperation, DiskResult, DiskSpace, Effects, Exit, Issuer, JobOutput, LogReader, OperationIds, StoreResult,
    },
    log::{
        read::EntryRead,
        record::BatchOrigin,
        segment::{PartitionLog, Read, ReadError, ReadPlan},
    },
    metadata::{MetadataCommand, MetadataImage},
    network::{Decoded, Network},
    partition::{Loss, PartitionCommand},
    process::Process,
    replicas::{Machine, Replica, Replicas},
    replication::{
        compacted,
        group::{Fetch, Payload},
        repair,
        segment_repair::{PeerRequest, PeerResponse},
        transfer::{self, message::LogEnd},
    },
    rng::Rng,
    time::{Monotonic, Now},
    waits::{ControllerError, LossVerdict, ReadOutcome},
};

/// The schedules, budgets and pending operations of checkpoints and partition logs.
pub struct Storage {
    checkpoints: Checkpoints,
    moves: MoveBudgets,
    /// The disk space that the driver last reported.
    disk: Option<DiskSpace>,
    queues: Queues,
    write_behind: WriteBehind,
    fetches: Fetches,
    transfer_reads: TransferReads,
    entry_reads: EntryReads,
    searches: searches::Searches,
    retention: RetentionTimer,
    small_segments: small_segments::SmallSegments,
    compactions: Compactions,
    compacted_copies: CompactedCopies,
    scrub: Scrub,
    indexes: IndexCache,
    segment_repairs: SegmentRepairs,
    verifications: verification::Verifications,
    referenced_reads: ReferencedReads,
    kept_files: KeptFiles,
    removals: Removals,
    tier: Tier,
}

/// The parts of the node that [`Storage`] may read and call.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) logger: &'a Logger,
    pub(crate) ids: &'a mut OperationIds,
    pub(crate) image: &'a MetadataImage,
    /// A time at which `image` held everything that was committed.
    pub(crate) image_as_of: Option<Monotonic>,
    pub(crate) network: &'a mut Network,
    pub(crate) process: &'a Process,
    pub(crate) replicas: &'a mut Replicas,
    /// The node is not serving clients yet, or is receiving a snapshot.
    pub(crate) is_catching_up: bool,
}

impl Host<'_> {
    /// The local replica `to` of the group, if it exists and knows that the sender `from` is on `node`.
    fn addressee(&self, node: NodeId, group: GroupId, from: ReplicaId, to: ReplicaId) -> Option<&Replica> {
        self.replicas.get(&group).filter(|replica| replica.node_of(from) == Some(node) && replica.group.replica() == to)
    }
}

/// An event that the broker must handle.
pub(crate) enum StorageEvent {
    Read(Waiter, ReadOutcome),
    /// Retention, compaction or the tier has a command for a partition that this node leads.
    Propose(GroupId, PartitionCommand),
    /// Reads of the partition that got [`ReadStart::Loading`] should be tried again.
    Loaded(GroupId),
    /// The tier has a command for the controller. The waiter gets its result.
    Call(Monotonic, MetadataCommand, Option<Waiter>),
    /// An adoption of the tier has failed.
    Refused(Waiter, ControllerError),
    LossChecked(Waiter, LossVerdict),
    /// [`Host::image_as_of`] must pass this time.
    ConfirmMetadata(Monotonic),
    /// The payloads of Raft entries from this index on; `None` for damaged ones.
    EntriesRead(GroupId, LogIndex, Vec<Option<Payload>>),
    EntryDamaged(EntryRead),
    /// A replica of a group led here has verified its segments and found no damage.
    Verified(GroupId),
    EntryReadForPeer(EntryRead, Box<PendingRepairRead>, Option<Payload>),
    TransferRead(Box<PendingResponse>, Result<Vec<Bytes>, Option<ReadError>>),
    /// Check the Raft entry cache, and evict at least this many bytes.
    EvictEntries(usize),
    /// Applied batches are within their memory budget again.
    MemoryFreed,
}

/// A peer's repair request that waits for a disk read.
#[derive(Debug)]
pub(crate) struct PendingRepairRead {
    pub(crate) node: NodeId,
    pub(crate) request: repair::message::PeerRequest,
}

/// A response that waits for a disk read.
#[derive(Debug)]
pub(crate) struct PendingResponse {
    pub(crate) node: NodeId,
    pub(crate) request: transfer::message::PeerRequest,
    pub(crate) from: Offset,
    pub(crate) end: LogEnd,
    pub(crate) origin: BatchOrigin,
}

/// Counters for metrics and the simulator's checks.
pub(crate) struct LogCounts {
    pub(crate) open_reads: usize,
    pub(crate) verified_bytes: u64,
    pub(crate) compactions: u64,
    pub(crate) repairs: RepairCounts,
    pub(crate) scrub: ScrubCounts,
    pub(crate) kept: KeptCounts,
}

impl Storage {
    /// Creates the storage of a running node from the results of start-up.
    pub(crate) fn new(
        now: Monotonic,
        config: &NodeConfig,
        logger: &Logger,
        replicas: &Replicas,
        writer: LogWriter,
        checkpoints: CheckpointStart,
        (random, tier_random): (Rng, Rng),
    ) -> Self {
        let is_damaged = |replica: &Replica| replica.partition().is_some_and(|partition| partition.log.is_damaged());
        let damaged = replicas.iter().filter(|(_, replica)| is_damaged(replica)).map(|(group, _)| *group).collect();
        let gone: BTreeSet<GroupId> = replicas.destroyed().iter().map(|(group, _)| *group).collect();
        let removed = gone.into_iter().filter(|group| !replicas.contains_key(group));
        let writer = writer.for_broker(now, replicas.keys().copied());
        let mut moves = MoveBudgets::default();
        moves.configure(config);
        Self {
            checkpoints: Checkpoints::new(now, checkpoints),
            moves,
            disk: None,
            queues: Queues::new(writer, DamagedLogs::new(logger.clone(), damaged)),
            write_behind: WriteBehind::default(),
            fetches: Fetches::default(),
            transfer_reads: TransferReads::default(),
            entry_reads: EntryReads::default(),
            searches: searches::Searches::default(),
            retention: RetentionTimer::new(now, config.retention_check),
            small_segments: small_segments::SmallSegments::default(),
            compactions: Compactions::new(now, config, random),
            compacted_copies: CompactedCopies::default(),
            scrub: Scrub::new(now, config),
            indexes: IndexCache::default(),
            segment_repairs: SegmentRepairs::new(),
            verifications: verification::Verifications::default(),
            referenced_reads: ReferencedReads::default(),
            kept_files: KeptFiles::default(),
            removals: Removals::new(removed),
            tier: Tier::new(now, config, tier_random),
        }
    }

    /// Completes a read of a partition log.
    pub(crate) fn on_log_read(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        reader: LogReader,
        id: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        let Some((id, result)) = self.referenced_reads.complete(host.ids, id, result) else { return Ok(()) };
        for file in self.referenced_reads.take_unreadable() {
            self.kept_files.report_unreadable(host, file);
        }
        let (queues, ids) = (&mut self.queues, &mut *host.ids);
        let read = queues.reads.finish(now.monotonic, id, result);
        let (group, mut partition) = (read.group, host.replicas.partition_mut(read.group));
        if partition.is_none() {
            self.removals.read_ended(group, read.file);
        }
        let log = partition.as_mut().map(|partition| &mut partition.log);
        match reader {
            LogReader::Fetch => self.fetches.finish_read(queues, ids, log, read),
            LogReader::Transfer => self.transfer_reads.finish_read(queues, ids, log, read),
            LogReader::Search => self.searches.finish_read(queues, ids, partition, read),
            LogReader::Repair => self.segment_repairs.finish_read(queues, ids, host.logger, partition, read)?,
            LogReader::PeerRepair => self.segment_repairs.finish_peer_read(queues, ids, log, read),
            LogReader::Verification => self.verifications.finish_read(queues, log, read),
            LogReader::Compaction => self.compactions.finish_read(queues, ids, log, read),
            LogReader::CompactedCopy => self.compacted_copies.finish_read(queues, log, read),
            LogReader::Upload => self.tier.finish_read(host, queues, now.monotonic, read),
            LogReader::Scrub => {
                if let Some(digest) = self.scrub.finish_read(queues, log, read) {
                    self.scrub.compare(host, &mut self.segment_repairs, now, group, digest);
                }
            }
        }
        Ok(())
    }

    /// Completes an operation that a partition log issued. The log may have been removed since.
    pub(crate) fn on_log_result(
        &mut self,
        replicas: &mut Replicas,
        id: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        let group = self.queues.writer.take_operation(id).expect("the log writer issues every operation of a log");
        let Some(log) = replicas.log_mut(group) else { return self.removals.handle_of(group, id, result) };
        self.queues.writer.complete(log, id, result)?;
        self.compactions.wake(group);
        self.compacted_copies.wake(group);
        Ok(())
    }

    pub(crate) fn on_entry_read(
        &mut self,
        host: &mut Host<'_>,
        id: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        self.entry_reads.finish_read(&mut self.queues, host.ids, id, result)
    }

    pub(crate) fn on_checkpoint_result(&mut self, id: OperationId, result: &DiskResult) -> Result<(), Exit> {
        self.checkpoints.handle(id, result)
    }

    pub(crate) fn on_checkpoint_scrub_read(&mut self, logger: &Logger, now: Now, result: &DiskResult) {
        self.scrub.finish_checkpoint_read(logger, &mut self.checkpoints, now, result);
    }

    pub(crate) fn on_removal_result(&mut self, id: OperationId, result: DiskResult) -> Result<(), Exit> {
        self.removals.handle(id, result)
    }

    pub(crate) fn on_kept_files_result(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        id: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        self.kept_files.handle(host, &mut self.queues, &mut self.removals, now.monotonic, id, result)
    }

    pub(crate) fn job_done(&mut self, host: &mut Host<'_>, now: Now, job: OperationId, output: JobOutput) {
        if matches!(job.issuer, Issuer::UploadJob | Issuer::ReadBackJob) {
            self.tier.job_done(host, &mut self.queues, now.monotonic, job, output);
        } else {
            self.compactions.job_done(host, &mut self.queues, now, job, output);
        }
    }

    pub(crate) fn on_store_result(&mut self, host: &mut Host<'_>, now: Now, id: OperationId, result: StoreResult) {
        self.tier.on_result(host, &mut self.queues, now, id, result);
    }

    /// Reads a recorded loss again. The waiter gets one event.
    pub(crate) fn check_loss(&mut self, host: &mut Host<'_>, now: Now, group: GroupId, loss: &Loss, waiter: Waiter) {
        self.tier.check_loss(host, &mut self.queues, now.monotonic, group, loss, waiter);
    }

    pub(crate) fn on_read_back(&mut self, host: &mut Host<'_>, now: Now, from: NodeId, bytes: &Bytes) -> Decoded {
        self.tier.on_message(host, &mut self.queues, now.monotonic, from, Codec::from_bytes(bytes)?);
        Ok(())
    }

    pub(crate) fn on_copy_request(&mut self, host: &mut Host<'_>, now: Now, from: NodeId, bytes: &Bytes) -> Decoded {
        let request = compacted::PeerRequest::decode(bytes)?;
        self.compacted_copies.on_request(host, &mut self.queues, &mut self.moves.serving, now, from, request);
        Ok(())
    }

    pub(crate) fn on_copy_response(&mut self, host: &mut Host<'_>, now: Now, from: NodeId, bytes: &Bytes) -> Decoded {
        let response = compacted::PeerResponse::decode(bytes)?;
        self.compacted_copies.on_response(host, &mut self.queues, &mut self.moves.fetching, now, from, response);
        Ok(())
    }

    pub(crate) fn on_segment_request(&mut self, host: &mut Host<'_>, from: NodeId, bytes: &Bytes) -> Decoded {
        self.segment_repairs.on_request(host, &mut self.queues, from, PeerRequest::decode(bytes)?);
        Ok(())
    }

    pub(crate) fn on_segment_response(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        from: NodeId,
        bytes: &Bytes,
    ) -> Decoded {
        let response = PeerResponse::decode(bytes)?;
        if host.addressee(from, response.group, response.from, response.to).is_some() {
            self.scrub.on_digest(response.group, response.from, response.number, &response.reply);
            self.segment_repairs.on_response(host, &mut self.queues, now, from, response);
        }
        Ok(())
    }

    pub(crate) fn on_verification(&mut self, host: &Host<'_>, now: Now, from: NodeId, bytes: &Bytes) -> Decoded {
        let message = verification::Message::decode(bytes)?;
        self.verifications.on_message(host, &mut self.queues, now.monotonic, from, message);
        Ok(())
    }

    /// Continues the tier, searches, repairs, scrubbing and compaction.
    pub(crate) fn poll(&mut self, host: &mut Host<'_>, now: Now) {
        let queues = &mut self.queues;
        self.tier.poll(host, queues, now.monotonic);
        self.tier.send_messages(host, queues, now);
        for group in std::mem::take(&mut queues.loaded) {
            self.searches.resume(group);
            queues.events.push(StorageEvent::Loaded(group));
        }
        self.searches.poll(host, queues, &mut self.tier);
        self.segment_repairs.poll(host, queues, now);
        self.verifications.poll(host, queues, now);
        let has_client_load = self.write_behind.is_memory_full() || self.fetches.bytes() > 0;
        self.scrub.poll(host, queues, &mut self.checkpoints, now, has_client_load);
        self.compactions.poll(host, queues, now);
        for group in self.compacted_copies.poll(host, queues, &self.moves.fetching, now) {
            self.compactions.reset_pause(group);
        }
        self.kept_files.poll(host, queues, &mut self.removals, now, self.disk);
        self.indexes.poll(host, now.monotonic, queues.reads.take_checksum_file_bytes());
    }

    pub(crate) fn check_retention(&mut self, host: &mut Host<'_>, now: Now) {
        self.queues.events.extend(self.retention.check(host, &mut self.queues.writer, &mut self.tier, now));
    }

    pub(crate) fn poll_logs(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        self.write_behind.poll_logs(host, &mut self.queues, now, effects);
    }

    pub(crate) fn advance_checkpoint(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        sent: Snapshots<'_>,
        effects: &mut Effects,
    ) {
        self.checkpoints.poll(host, &mut self.queues, &self.entry_reads, now, sent, effects);
    }

    pub(crate) fn record_trims(&mut self, host: &mut Host<'_>) {
        self.queues.trims.record(host);
    }

    pub(crate) fn finish_trims(&mut self, host: &mut Host<'_>, durable: WriteNumber) {
        self.queues.trims.finish(host, &mut self.queues.writer, durable);
    }

    /// Issues the reads of this turn, and removes the files of replicas that are gone.
    pub(crate) fn issue_reads_and_removals(&mut self, host: &mut Host<'_>, effects: &mut Effects) {
        for operation in self.queues.reads.take_operations() {
            self.referenced_reads.start(host.replicas, host.ids, operation);
        }
        effects.disk.extend(self.referenced_reads.take_operations());
        self.fetches.take_served(effects);
        self.searches.end_turn();
        self.compactions.take_jobs(effects);
        self.tier.take_effects(effects);
        self.removals.poll(host.replicas.wal().durable(), effects, host.ids);
    }

    pub(crate) fn write_behind(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        self.write_behind.poll(host, &mut self.queues, now, effects);
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        let deadlines = [
            self.write_behind.next_deadline(&self.queues),
            self.searches.next_deadline(),
            self.segment_repairs.next_deadline(&self.queues),
            self.verifications.next_deadline(),
            self.scrub.next_deadline(),
            self.retention.next_deadline(),
            self.compactions.next_deadline(),
            self.compacted_copies.next_deadline(),
            self.tier.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    pub(crate) fn take_events(&mut self) -> Vec<StorageEvent> {
        std::mem::take(&mut self.queues.events)
    }

    pub(crate) fn reconfigure(&mut self, now: Monotonic, config: &NodeConfig) {
        self.retention.check_within(now, config.retention_check);
        self.compactions.reconfigure(now, config);
        self.moves.configure(config);
        self.tier.reconfigure();
    }

    /// Schedules flushing and compaction after a partition applied an entry.
    pub(crate) fn applied(&mut self, host: &mut Host<'_>, now: Monotonic, group: GroupId) {
        self.appended(now, group);
        if let Some(partition) = host.replicas.get(&group).and_then(Replica::partition) {
            self.compactions.applied(partition);
            self.tier.applied(group, &partition.state);
        }
    }

    pub(crate) fn appended(&mut self, now: Monotonic, group: GroupId) {
        self.queues.writer.scheduler.appended(group, now);
    }

    /// Runs `append` within the node's limits on segments; see [`LogWriter::appending`].
    pub(crate) fn appending<T>(&mut self, machine: &mut Machine, append: impl FnOnce(&mut Machine) -> T) -> T {
        if let Some(partition) = machine.partition_mut() {
            partition.log.allow_extra_small_segments(self.small_segments.limit());
        }
        self.queues.writer.appending(machine, append)
    }

    /// Whether an import may be proposed, given the offsets that its check has counted.
    pub(crate) fn admit_import(&mut self, replicas: &Replicas, group: GroupId, offsets: i64) -> bool {
        self.small_segments.admit(replicas[&group].partition().map_or(0, |it| it.log.extra_small_segments()), offsets)
    }

    /// Schedules a log that has work other than new batches.
    pub(crate) fn wake(&mut self, group: GroupId) {
        self.queues.writer.wake(group);
    }

    /// Handles a log that was reset to another replica's first segment. Earlier records may need a compacted copy.
    pub(crate) fn restarted(&mut self, group: GroupId) {
        self.queues.damage.needs_copy.insert(group);
        self.wake(group);
    }

    /// Flushes the log ahead of others. Call it in every turn while waiting for the flush.
    pub(crate) fn flush(&mut self, group: GroupId) {
        self.queues.writer.scheduler.request_flush(group);
    }

    /// Whether the files of a stopped log hold all its batches. Call it in every turn until they do.
    pub(crate) fn complete_files(&mut self, log: &PartitionLog) -> bool {
        if log.unsynced_bytes() > 0 {
            self.flush(log.group());
            return false;
        }
        self.kept_files.detach(log)
    }

    /// Removes the files of a replica once `write`, which records its removal, is durable.
    pub(crate) fn remove(&mut self, group: GroupId, replica: Replica, write: WriteNumber) {
        self.checkpoints.replica_removed(group, replica.group.replica());
        self.queues.writer.scheduler.touch(group);
        self.queues.damage.cancel_repair(group);
        self.queues.damage.needs_copy.remove(&group);
        self.segment_repairs.forget(group);
        self.verifications.forget(group);
        self.compactions.forget(group);
        self.compacted_copies.forget(group);
        self.tier.forget(group);
        self.kept_files.forget(group);
        self.searches.resume(group);
        if let Machine::Partition(partition) = replica.machine {
            self.removals.add(write, partition.log.remove());
        }
    }

    /// Whether a removed replica of the group still has files or reads.
    pub(crate) fn has_traces_of(&self, group: GroupId) -> bool {
        self.removals.contains(group) || self.reads_entries_of(group)
    }

    /// The number of removed replicas whose files are not deleted yet.
    pub(crate) fn pending_removals(&self) -> usize {
        self.removals.len()
    }

    pub(crate) fn has_files_of(&self, removed: GroupId) -> bool {
        self.removals.contains(removed)
    }

    /// Reads batches of a partition that this node serves. `read.upper` is at most its high watermark.
    pub(crate) fn read(&mut self, host: &mut Host<'_>, group: GroupId, read: Read, waiter: Waiter) -> ReadStart {
        self.read_isolated(host, group, read, false, waiter)
    }

    /// Like [`Self::read`]. With `is_committed`, batches of the tier come only when the pages that list their aborted
    /// transactions can be read without the store.
    pub(crate) fn read_isolated(
        &mut self,
        host: &mut Host<'_>,
        group: GroupId,
        mut read: Read,
        is_committed: bool,
        waiter: Waiter,
    ) -> ReadStart {
        if let Some(state) = host.replicas.partition_state(group).filter(|state| state.is_remote(read.from)) {
            if read.from < read.upper && state.gaps().covers(read.from..read.upper) {
                return tier::read_last_gap(state, read);
            }
            read.from = state.gaps().skip(read.from);
            if state.is_remote(read.from) {
                return self.tier.read(host, group, read, is_committed);
            }
        }
        match host.replicas.machine_mut(group).map(HasLog::log) {
            Some(Some(log)) => self.fetches.read(&mut self.queues, host.ids, log, read, waiter),
            Some(None) => ReadStart::Empty,
            None => ReadStart::Failed(ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Searches the committed records by timestamp. The waiter gets one event.
    pub(crate) fn search(&mut self, host: &mut Host<'_>, group: GroupId, query: TimeQuery, waiter: Waiter) {
        match host.replicas.get(&group).map(Replica::partition) {
            Some(Some(partition)) => self.searches.start(&mut self.queues, partition, query, waiter),
            Some(None) => self.queues.notify_read(waiter, ReadOutcome::Found(None)),
            None => self.queues.notify_read(waiter, ReadOutcome::Failed(ErrorCode::NotLeaderOrFollower)),
        }
    }

    pub(crate) fn forget(&mut self, request: RequestId) {
        self.searches.forget(request);
    }

    /// Reads batches for a snapshot transfer. A [`StorageEvent::TransferRead`] follows.
    pub(crate) fn start_transfer_read(&mut self, ids: &mut OperationIds, plan: ReadPlan, pending: PendingResponse) {
        self.transfer_reads.start(&mut self.queues, ids, plan, Box::new(pending));
    }

    /// Reads entries that a follower, or apply, needs and that are no longer in memory.
    pub(crate) fn read_entries(&mut self, host: &mut Host<'_>, group: GroupId, fetch: Fetch) {
        if host.replicas.contains_key(&group) {
            self.entry_reads.read(&mut self.queues, host.ids, group, fetch);
        }
    }

    /// Reads an entry that a peer has lost. A [`StorageEvent::EntryReadForPeer`] follows.
    pub(crate) fn read_for_peer(&mut self, ids: &mut OperationIds, read: EntryRead, pending: PendingRepairRead) {
        self.entry_reads.read_for_peer(&mut self.queues, ids, read, pending);
    }

    /// Queues a read for this turn. The caller handles its result.
    pub(crate) fn issue(&mut self, operation: DiskOperation) {
        self.queues.reads.issue(operation);
    }

    /// Tracks the memory of a frame that batches may keep alive.
    pub(crate) fn watch_frame(&mut self, frame: &Bytes) {
        self.write_behind.watch_frame(frame);
    }

    /// Memory that the reads in flight for fetches will take.
    pub(crate) fn fetch_bytes(&self) -> usize {
        self.fetches.bytes()
    }

    pub(crate) fn reads_entries_of(&self, group: GroupId) -> bool {
        self.entry_reads.reads_entries_of(group)
    }

    /// Whether the group's segments have damage that is not repaired yet.
    pub(crate) fn is_damaged(&self, group: GroupId) -> bool {
        self.queues.damage.positions.contains_key(&group)
    }

    /// The number of replicas with unrepaired damage or a missing compacted file.
    pub(crate) fn damaged_replicas(&self, replicas: &Replicas) -> usize {
        let incomplete = replicas.values().filter_map(|replica| replica.partition()?.log.missing_before());
        self.queues.damage.positions.len() + incomplete.count()
    }

    /// The offset after a damaged chunk of the group's log that no reachable replica could repair.
    pub(crate) fn unrepaired_before(&self, group: GroupId) -> Option<Offset> {
        self.queues.damage.unrepaired.get(&group).copied()
    }

    pub(crate) fn verifications_mut(&mut self) -> &mut verification::Verifications {
        &mut self.verifications
    }

    pub(crate) fn is_memory_full(&self) -> bool {
        self.write_behind.is_memory_full()
    }

    pub(crate) fn pauses_apply(&self) -> bool {
        self.write_behind.pauses_apply()
    }

    pub(crate) fn counts(&self) -> LogCounts {
        LogCounts {
            open_reads: self.queues.reads.len() + self.entry_reads.len(),
            verified_bytes: self.verifications.bytes(),
            compactions: self.compactions.done + self.compacted_copies.done,
            repairs: RepairCounts { found: self.queues.damage.found, ..self.segment_repairs.counts },
            scrub: self.scrub.counts,
            kept: self.kept_files.counts(),
        }
    }

    /// The file system of the data directory, as the driver last reported it.
    pub(crate) fn disk_space(&self) -> Option<DiskSpace> {
        self.disk
    }

    /// As [`Self::disk_space`]. The dead bytes of kept WAL files count as free, since they go when room is short.
    pub(crate) fn reclaimable_space(&self) -> Option<DiskSpace> {
        let disk = self.disk?;
        let free_bytes = disk.total_bytes.min(disk.free_bytes + self.kept_files.counts().dead_bytes);
        Some(DiskSpace { free_bytes, ..disk })
    }

    /// Whether followers have no memory for more batches.
    pub(crate) fn is_crowded(&self, config: &NodeConfig, replicas: &Replicas) -> bool {
        let in_memory = 4 * config.resources.entry_cache_bytes;
        self.is_memory_full()
            && (replicas.backpressure().entry_bytes() > in_memory
                || self.queues.writer.scheduler.is_full_beyond(in_memory))
    }

    /// Called periodically.
    pub(crate) fn adapt_budgets(&mut self, logger: &Logger, replicas: &Replicas, now: Now) {
        self.moves.fetching.adapt(now.monotonic, replicas.wal().times());
        self.moves.serving.adapt(now.monotonic, replicas.wal().times());
        let small = replicas.values().filter_map(|replica| Some(replica.partition()?.log.extra_small_segments()));
        self.small_segments.count(now.monotonic, small, logger);
    }

    pub(crate) fn set_disk_space(&mut self, space: DiskSpace) {
        self.disk = Some(space);
    }

    /// Notes that this node applied a client's write, so that the move budgets protect client latency.
    pub(crate) fn note_client_write(&mut self) {
        self.moves.fetching.note_client_write();
        self.moves.serving.note_client_write();
    }

    /// Requests a checkpoint, even if nothing has changed.
    pub fn checkpoint_soon(&mut self) {
        self.checkpoints.request();
    }

    pub(crate) fn begin_last_checkpoint(&mut self, replicas: &Replicas, now: Now) -> CheckpointNumber {
        self.checkpoints.begin_last(replicas, now)
    }

    pub(crate) fn checkpoints(&self) -> &Checkpoints {
        &self.checkpoints
    }

    pub(crate) fn tier(&self) -> &Tier {
        &self.tier
    }

    pub(crate) fn tier_mut(&mut self) -> &mut Tier {
        &mut self.tier
    }

    pub(crate) fn moves(&self) -> &MoveBudgets {
        &self.moves
    }

    pub(crate) fn moves_mut(&mut self) -> &mut MoveBudgets {
        &mut self.moves
    }

    pub(crate) fn assert_invariants(&self, replicas: &Replicas) {
        self.checkpoints.assert_invariants(replicas);
        self.write_behind.assert_invariants(replicas);
        self.tier.assert_invariants(replicas);
    }
}
