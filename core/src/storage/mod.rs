//! Checkpoints, and all disk work on partition logs: writes, reads, retention, compaction, scrubbing, repair, removal.
//!
//! [`Storage`] owns the schedules, budgets and open operations of that work, and no code outside this directory sees
//! them. It reaches the rest of the node through a [`Host`] and reports [`StorageEvent`]s. The bytes of one log are a
//! [`PartitionLog`], which is stored with the partition's state so that apply changes both at once.
//!
//! Start-up and `kauri recover` have no peers or clients, and use only [`OpeningLogs`] and [`LogWriter`].
//!
//! Invariant: code that changes a [`PartitionLog`] notifies [`Storage`] in the same turn. Storage knows no Kafka API
//! and proposes nothing.

mod checkpoint;
mod coalesced_reads;
mod compacted_copies;
mod compaction;
mod flush_scheduler;
mod frames;
mod index_cache;
mod move_budget;
mod opening;
mod reads;
mod removals;
mod retention;
mod scrub;
mod searches;
mod segment_repair;
mod small_segments;
mod verification;
mod work_queue;
mod write_behind;
mod writer;

use std::collections::BTreeSet;

use bytes::Bytes;
use slog::Logger;

use self::{
    checkpoint::Checkpoints,
    compacted_copies::CompactedCopies,
    compaction::Compactions,
    frames::Frames,
    index_cache::IndexCache,
    reads::{Purpose, Reads},
    removals::Removals,
    retention::{RetentionClock, Trims},
    scrub::Scrub,
    segment_repair::SegmentRepairs,
};
pub(crate) use self::{
    checkpoint::{CheckpointStart, KeptCheckpoint},
    coalesced_reads::Run,
    compaction::compaction_backlog,
    move_budget::MoveBudgets,
    opening::OpeningLogs,
    reads::ReadStart,
    searches::TimeQuery,
    writer::{HasLog, LogWriter},
};
pub use self::{scrub::ScrubCounts, segment_repair::RepairCounts};
use crate::{
    config::NodeConfig,
    ids::{GroupId, LogIndex, NodeId, Offset, OperationId, Waiter, WriteNumber},
    io::{DiskAction, DiskOperation, DiskResult, DiskSpace, Exit, OperationIds},
    log::{read::EntryRead, record::BatchOrigin, segment::ReadError},
    metadata::MetadataImage,
    network::Network,
    partition::PartitionCommand,
    process::Process,
    replicas::{Machine, Replica, Replicas},
    replication::{
        group::Payload,
        repair,
        transfer::{self, message::LogEnd},
    },
    rng::Stream,
    time::{Monotonic, Now},
    waits::ReadOutcome,
};

/// The schedules, budgets and pending operations of checkpoints and partition logs.
pub struct Storage {
    checkpoints: Checkpoints,
    moves: MoveBudgets,
    /// The disk space that the driver last reported.
    disk: Option<DiskSpace>,
    writer: LogWriter,
    frames: Frames,
    /// The frames kept alive by batches exceed their memory limit.
    frames_held: bool,
    /// Applied batches exceed their memory limit.
    tails_full: bool,
    /// Applied batches exceed their memory limit, and the disk is too full to flush them.
    segments_full: bool,
    reads: Reads,
    searches: searches::Searches,
    retention: RetentionClock,
    trims: Trims,
    small_segments: small_segments::SmallSegments,
    compactions: Compactions,
    compacted_copies: CompactedCopies,
    scrub: Scrub,
    indexes: IndexCache,
    segment_repairs: SegmentRepairs,
    verifications: verification::Verifications,
    removals: Removals,
    events: Vec<StorageEvent>,
}

/// The parts of the node that [`Storage`] may read and call.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) logger: &'a Logger,
    pub(crate) ids: &'a mut OperationIds,
    pub(crate) image: &'a MetadataImage,
    pub(crate) network: &'a mut Network,
    pub(crate) process: &'a Process,
    pub(crate) replicas: &'a mut Replicas,
    /// The node is not serving clients yet, or is receiving a snapshot.
    pub(crate) is_catching_up: bool,
}

/// An event that the broker must handle.
pub(crate) enum StorageEvent {
    Read(Waiter, ReadOutcome),
    /// Retention or compaction is due in a partition that this node leads.
    Propose(GroupId, PartitionCommand),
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
}

impl Storage {
    /// Creates the storage of a running node from the results of start-up.
    pub(crate) fn new(
        now: Monotonic,
        config: &NodeConfig,
        replicas: &Replicas,
        writer: LogWriter,
        checkpoints: CheckpointStart,
        random: Stream,
    ) -> Self {
        let is_damaged = |replica: &Replica| replica.partition().is_some_and(|partition| partition.log.is_damaged());
        let damaged = replicas.iter().filter(|(_, replica)| is_damaged(replica)).map(|(group, _)| *group).collect();
        let gone: BTreeSet<GroupId> = replicas.destroyed().iter().map(|(group, _)| *group).collect();
        let removed = gone.into_iter().filter(|group| !replicas.contains_key(group));
        let mut moves = MoveBudgets::default();
        moves.configure(config);
        Self {
            checkpoints: Checkpoints::new(now, checkpoints),
            moves,
            disk: None,
            writer: writer.for_broker(now, replicas.keys().copied()),
            frames: Frames::default(),
            frames_held: false,
            tails_full: false,
            segments_full: false,
            reads: Reads::default(),
            searches: searches::Searches::default(),
            retention: RetentionClock::new(now, config.retention_check),
            trims: Trims::default(),
            small_segments: small_segments::SmallSegments::default(),
            compactions: Compactions::new(now, config, random),
            compacted_copies: CompactedCopies::default(),
            scrub: Scrub::new(now, config),
            indexes: IndexCache::default(),
            segment_repairs: SegmentRepairs::new(damaged),
            verifications: verification::Verifications::default(),
            removals: Removals::new(removed),
            events: Vec::new(),
        }
    }

    /// Takes the result of a disk operation that no other part of the node owns.
    pub(crate) fn handle(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        operation: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        if self.finish_checkpoint_operation(operation, &result)? {
            Ok(())
        } else if self.reads.owns(operation) {
            self.finish_read(host, now, operation, result)
        } else if self.finish_checkpoint_read(host, now, operation, &result) {
            Ok(())
        } else {
            self.finish_storage(host, operation, result)
        }
    }

    /// Continues searches, repairs, scrubbing and compaction.
    pub(crate) fn poll(&mut self, host: &mut Host<'_>, now: Now) {
        self.advance_searches(host);
        self.advance_segment_repairs(host, now);
        self.advance_verifications(host, now);
        self.advance_scrub(host, now);
        self.advance_compactions(host, now);
        self.advance_compacted_copies(host, now);
        self.indexes.poll(host, now.monotonic, self.reads.take_side_file_bytes());
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        let deadlines = [
            self.write_deadline(),
            self.searches.next_deadline(),
            self.segment_repairs.next_deadline(),
            self.verifications.next_deadline(),
            self.scrub.next_deadline(),
            self.retention.next_deadline(),
            self.compactions.next_deadline(),
            self.compacted_copies.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    pub(crate) fn take_events(&mut self) -> Vec<StorageEvent> {
        std::mem::take(&mut self.events)
    }

    pub(crate) fn reconfigure(&mut self, now: Monotonic, config: &NodeConfig) {
        self.retention.check_within(now, config.retention_check);
        self.compactions.reconfigure(now, config);
        self.moves.configure(config);
    }

    /// Schedules flushing and compaction after a partition applied an entry.
    pub(crate) fn applied(&mut self, host: &mut Host<'_>, now: Monotonic, group: GroupId) {
        self.appended(now, group);
        self.compaction_applied(host, group);
    }

    pub(crate) fn appended(&mut self, now: Monotonic, group: GroupId) {
        self.writer.scheduler.appended(group, now);
    }

    /// Runs `append` within the node's limits on segments; see [`LogWriter::appending`].
    pub(crate) fn appending<T>(&mut self, machine: &mut Machine, append: impl FnOnce(&mut Machine) -> T) -> T {
        if let Some(partition) = machine.partition_mut() {
            partition.log.allow_extra_small_segments(self.small_segments.limit());
        }
        self.writer.appending(machine, append)
    }

    /// Whether an import may be proposed, given the offsets that its check has counted.
    pub(crate) fn admit_import(&mut self, replicas: &Replicas, group: GroupId, offsets: i64) -> bool {
        self.small_segments.admit(replicas[&group].partition().map_or(0, |it| it.log.extra_small_segments()), offsets)
    }

    /// Schedules a log that has work other than new batches.
    pub(crate) fn wake(&mut self, group: GroupId) {
        self.writer.scheduler.wake(group);
    }

    /// Handles a log that was reset to another replica's first segment. Earlier records may need a compacted copy.
    pub(crate) fn restarted(&mut self, group: GroupId) {
        self.compacted_copies.want(group);
        self.wake(group);
    }

    /// Flushes the log ahead of others. Call it in every turn while waiting for the flush.
    pub(crate) fn flush(&mut self, group: GroupId) {
        self.writer.scheduler.want(group);
    }

    /// Removes the files of a replica once `write`, which records its removal, is durable.
    pub(crate) fn remove(&mut self, group: GroupId, replica: Replica, write: WriteNumber) {
        self.checkpoints.replica_removed(group, replica.group.replica());
        self.writer.scheduler.touch(group);
        self.segment_repairs.forget(group);
        self.verifications.forget(group);
        self.compactions.forget(group);
        self.compacted_copies.forget(group);
        if let Machine::Partition(partition) = replica.machine {
            self.removals.add(write, partition.log.remove());
        }
    }

    /// Whether a removed replica of the group still has files or reads.
    pub(crate) fn has_traces_of(&self, group: GroupId) -> bool {
        self.removals.contains(group) || self.reads.reads_entries_of(group)
    }

    /// The number of removed replicas whose files are not deleted yet.
    pub(crate) fn pending_removals(&self) -> usize {
        self.removals.len()
    }

    pub(crate) fn has_files_of(&self, removed: GroupId) -> bool {
        self.removals.contains(removed)
    }

    /// Reads an entry that a peer has lost. A [`StorageEvent::EntryReadForPeer`] follows.
    pub(crate) fn read_for_peer(
        &mut self,
        id: OperationId,
        action: DiskAction,
        read: EntryRead,
        asked: PendingRepairRead,
    ) {
        self.reads.start(id, action, Purpose::Repair { read, asked: Box::new(asked) });
    }

    /// Queues a read for this turn. The caller handles its result.
    pub(crate) fn issue(&mut self, operation: DiskOperation) {
        self.reads.issue(operation);
    }

    /// Tracks the memory of a frame that batches may keep alive.
    pub(crate) fn watch_frame(&mut self, frame: &Bytes) {
        self.frames.watch(frame);
    }

    pub(crate) fn reads(&self) -> &Reads {
        &self.reads
    }

    pub(crate) fn is_memory_full(&self) -> bool {
        self.tails_full
    }

    /// Whether apply is paused until segments are flushed. It never pauses on a full disk: only deletions free space,
    /// and they cannot be applied before the batches that precede them in the Raft log.
    pub(crate) fn pauses_apply(&self) -> bool {
        self.tails_full && !self.segments_full
    }

    pub(crate) fn counts(&self) -> LogCounts {
        LogCounts {
            open_reads: self.reads.len(),
            verified_bytes: self.verifications.bytes(),
            compactions: self.compactions.done + self.compacted_copies.done,
            repairs: self.segment_repairs.counts,
            scrub: self.scrub.counts,
        }
    }

    /// The file system of the data directory, as the driver last reported it.
    pub(crate) fn disk_space(&self) -> Option<DiskSpace> {
        self.disk
    }

    /// Whether followers have no memory for more batches.
    pub(crate) fn is_crowded(&self, config: &NodeConfig, replicas: &Replicas) -> bool {
        let in_memory = 4 * config.resources.entry_cache_bytes;
        self.is_memory_full()
            && (replicas.backpressure().entry_bytes() > in_memory || self.writer.scheduler.is_full_beyond(in_memory))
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

    pub(crate) fn checkpoints(&self) -> &Checkpoints {
        &self.checkpoints
    }

    pub(crate) fn moves(&self) -> &MoveBudgets {
        &self.moves
    }

    pub(crate) fn moves_mut(&mut self) -> &mut MoveBudgets {
        &mut self.moves
    }
}
