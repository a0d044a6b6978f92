//! All disk work on the logs of this node's partitions: writes, reads, retention, compaction, scrubbing, repair, removal.
//!
//! [`PartitionLogs`] owns the schedules, budgets and open operations of that work, and no code outside this directory sees
//! them. It reaches the rest of the node through a [`Host`] and reports [`LogEvent`]s. The bytes of one log are a
//! [`PartitionLog`], which lies beside the partition's state so that apply changes both at once.
//!
//! Start-up and `kauri recover` have no peers or clients. They use the parts that need none: [`OpeningLogs`] and [`LogWriter`].
//!
//! Invariant: whoever changes a [`PartitionLog`] notifies [`PartitionLogs`] in the same turn. Knows no Kafka API and
//! proposes nothing.

mod compacted_copies;
mod compaction;
mod flush_scheduler;
mod frames;
mod index_cache;
mod opening;
mod reads;
mod removals;
mod retention;
mod scrub;
mod segment_repair;
mod small_segments;
mod verification;
mod work_queue;
mod write_behind;
mod writer;

use std::collections::BTreeMap;

use bytes::Bytes;
use slog::Logger;

use self::{
    compacted_copies::CompactedCopies,
    compaction::Compactions,
    flush_scheduler::FlushScheduler,
    frames::Frames,
    index_cache::IndexCache,
    reads::{Purpose, Reads},
    retention::{RetentionClock, Trims},
    scrub::Scrub,
    segment_repair::SegmentRepairs,
};
pub(super) use self::{compaction::compaction_backlog, removals::Removals};
pub(crate) use self::{
    opening::OpeningLogs,
    writer::{HasLog, LogWriter},
};
pub use self::{
    reads::{Found, ReadOutcome, ReadStart, SearchStart, TimeQuery},
    scrub::ScrubCounts,
    segment_repair::RepairCounts,
};
use super::{
    Replica,
    checkpoint::Checkpoints,
    repair::AskedFor,
    transfer::{MoveBudgets, PendingResponse},
};
use crate::{
    config::NodeConfig,
    ids::{GroupId, LogIndex, NodeId, OperationId, Waiter},
    io::{DiskAction, DiskError, DiskOperation, DiskOutput, Exit, OperationIds},
    log::{
        read::EntryRead,
        segment::{PartitionLog, ReadError},
        wal::Wal,
    },
    metadata::MetadataImage,
    partition::PartitionCommand,
    replication::{
        group::Payload,
        peer::{ControlKind, Peers},
    },
    rng::Stream,
    time::{Monotonic, Now},
};

/// See the module head.
pub(super) struct PartitionLogs {
    writer: LogWriter,
    frames: Frames,
    /// Frames that batches keep alive hold as much memory as they may.
    frames_held: bool,
    /// Applied batches hold as much memory as they may.
    tails_full: bool,
    /// And there is no room for them in segments.
    segments_full: bool,
    reads: Reads,
    retention: RetentionClock,
    trims: Trims,
    pub(super) small_segments: small_segments::SmallSegments,
    compactions: Compactions,
    compacted_copies: CompactedCopies,
    scrub: Scrub,
    indexes: IndexCache,
    segment_repairs: SegmentRepairs,
    verifications: verification::Verifications,
    removals: Removals,
    events: Vec<LogEvent>,
}

/// The parts of the node that work on logs uses.
pub(super) struct Host<'a> {
    pub(super) replicas: &'a mut BTreeMap<GroupId, Replica>,
    pub(super) peers: &'a mut Peers,
    pub(super) wal: &'a mut Wal,
    pub(super) checkpoints: &'a mut Checkpoints,
    pub(super) moves: &'a mut MoveBudgets,
    pub(super) ids: &'a mut OperationIds,
    pub(super) image: &'a MetadataImage,
    pub(super) config: &'a NodeConfig,
    pub(super) logger: &'a Logger,
    /// The node does not serve yet, or receives a snapshot.
    pub(super) is_catching_up: bool,
    pub(super) is_stopping: bool,
    pub(super) is_wal_full: bool,
}

/// What the broker has to act on.
pub(super) enum LogEvent {
    Read(Waiter, ReadOutcome),
    /// Retention or compaction is due in a partition that this node leads.
    Propose(GroupId, PartitionCommand),
    /// The payloads of Raft entries from this index on; `None` for damaged ones.
    EntriesRead(GroupId, LogIndex, Vec<Option<Payload>>),
    EntryDamaged(EntryRead),
    /// A replica of a group that this node leads is intact.
    Verified(GroupId),
    EntryReadForPeer(EntryRead, Box<AskedFor>, Option<Payload>),
    TransferRead(Box<PendingResponse>, Result<Vec<Bytes>, Option<ReadError>>),
    /// It is time to check the cache of Raft entries, and to free at least so many bytes of it.
    EvictEntries(usize),
    /// Applied batches are within their memory budget again.
    MemoryFreed,
    DiskFull(Monotonic),
}

/// For metrics and checks.
pub(super) struct LogCounts {
    pub(super) open_reads: usize,
    pub(super) verified_bytes: u64,
    pub(super) compactions: u64,
    pub(super) repairs: RepairCounts,
    pub(super) scrub: ScrubCounts,
}

impl PartitionLogs {
    /// Takes over from start-up: its writer, and the groups whose files are to be removed.
    pub(super) fn new(
        now: Monotonic,
        config: &NodeConfig,
        replicas: &BTreeMap<GroupId, Replica>,
        writer: LogWriter,
        removed: impl Iterator<Item = GroupId>,
        random: Stream,
    ) -> Self {
        let is_damaged = |replica: &Replica| replica.partition().is_some_and(|partition| partition.log.is_damaged());
        let damaged = replicas.iter().filter(|(_, replica)| is_damaged(replica)).map(|(group, _)| *group).collect();
        Self {
            writer: writer.for_broker(now, replicas.keys().copied()),
            frames: Frames::default(),
            frames_held: false,
            tails_full: false,
            segments_full: false,
            reads: Reads::default(),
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
    pub(super) fn handle(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        operation: OperationId,
        result: Result<DiskOutput, DiskError>,
    ) -> Result<(), Exit> {
        if self.reads.owns(operation) {
            self.finish_read(host, now, operation, result)
        } else if self.finish_checkpoint_read(host, now, operation, &result) {
            Ok(())
        } else {
            self.finish_storage(host, operation, result)
        }
    }

    /// The control messages that [`PartitionLogs::receive`] takes.
    pub(super) const MESSAGES: [ControlKind; 5] = [
        segment_repair::REQUEST,
        segment_repair::RESPONSE,
        compacted_copies::REQUEST,
        compacted_copies::RESPONSE,
        verification::MESSAGE,
    ];

    pub(super) fn receive(&mut self, host: &mut Host<'_>, now: Now, from: NodeId, kind: ControlKind, bytes: &Bytes) {
        match kind {
            segment_repair::REQUEST => self.heard_segment_question(host, from, bytes),
            segment_repair::RESPONSE => self.heard_segment_answer(host, now, from, bytes),
            compacted_copies::REQUEST => self.heard_compacted_question(host, now, from, bytes),
            compacted_copies::RESPONSE => self.heard_compacted_answer(host, now, from, bytes),
            verification::MESSAGE => self.receive_verification(host, now, from, bytes),
            _ => unreachable!("the caller checked the kind"),
        }
    }

    /// Continues repairs, scrubbing and compaction.
    pub(super) fn poll(&mut self, host: &mut Host<'_>, now: Now) {
        self.advance_segment_repairs(host, now);
        self.advance_verifications(host, now);
        self.advance_scrub(host, now);
        self.advance_compactions(host, now);
        self.advance_compacted_copies(host, now);
        self.indexes.poll(host, now.monotonic, self.reads.take_side_file_bytes());
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let deadlines = [
            self.write_deadline(),
            self.segment_repairs.next_deadline(),
            self.verifications.next_deadline(),
            self.scrub.next_deadline(),
            self.retention.next_deadline(),
            self.compactions.next_deadline(),
            self.compacted_copies.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    pub(super) fn take_events(&mut self) -> Vec<LogEvent> {
        std::mem::take(&mut self.events)
    }

    pub(super) fn reconfigure(&mut self, now: Monotonic, config: &NodeConfig) {
        self.retention.check_within(now, config.retention_check);
        self.compactions.reconfigure(now, config);
    }

    /// The partition applied an entry.
    pub(super) fn applied(&mut self, host: &mut Host<'_>, now: Monotonic, group: GroupId) {
        self.appended(now, group);
        self.compaction_applied(host, group);
    }

    /// The log got batches.
    pub(super) fn appended(&mut self, now: Monotonic, group: GroupId) {
        self.writer.scheduler.appended(group, now);
    }

    /// See [`LogWriter::appending`].
    pub(super) fn appending<T>(&mut self, replica: &mut Replica, append: impl FnOnce(&mut Replica) -> T) -> T {
        if let Some(partition) = replica.partition_mut() {
            partition.log.allow_extra_small_segments(self.small_segments.limit());
        }
        self.writer.appending(replica, append)
    }

    /// The log has work to do that is not a new batch.
    pub(super) fn wake(&mut self, group: GroupId) {
        self.writer.scheduler.wake(group);
    }

    /// The log now starts where those of other replicas do. They may have compacted what lies before.
    pub(super) fn restarted(&mut self, group: GroupId) {
        self.compacted_copies.want(group);
        self.wake(group);
    }

    /// Writes the log ahead of others. To be called in every turn while something waits for it.
    pub(super) fn flush(&mut self, group: GroupId) {
        self.writer.scheduler.want(group);
    }

    /// Releases the segments before the log start offset.
    pub(super) fn trim(&mut self, log: &mut PartitionLog) {
        self.trims.trim(log);
    }

    /// The replica is gone.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.writer.scheduler.touch(group);
        self.segment_repairs.forget(group);
        self.verifications.forget(group);
        self.compactions.forget(group);
        self.compacted_copies.forget(group);
    }

    /// Whether a removed replica of the group still has files or reads.
    pub(super) fn has_traces_of(&self, group: GroupId) -> bool {
        self.removals.contains(group) || self.reads.reads_entries_of(group)
    }

    /// Removed replicas whose files are not gone yet.
    pub(super) fn pending_removals(&self) -> usize {
        self.removals.len()
    }

    pub(super) fn removals(&mut self) -> &mut Removals {
        &mut self.removals
    }

    /// Reads an entry that a peer has lost. A [`LogEvent::EntryReadForPeer`] follows.
    pub(super) fn read_for_peer(&mut self, id: OperationId, action: DiskAction, read: EntryRead, asked: AskedFor) {
        self.reads.start(id, action, Purpose::Repair { read, asked: Box::new(asked) });
    }

    /// Issues a read with those of this turn. The caller takes its result.
    pub(super) fn issue(&mut self, operation: DiskOperation) {
        self.reads.issue(operation);
    }

    /// Batches may be slices of this frame from now on.
    pub(super) fn watch_frame(&mut self, frame: &Bytes) {
        self.frames.watch(frame);
    }

    pub(super) fn reads(&self) -> &Reads {
        &self.reads
    }

    pub(super) fn tails(&self) -> &FlushScheduler {
        &self.writer.scheduler
    }

    pub(super) fn is_memory_full(&self) -> bool {
        self.tails_full
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.segments_full
    }

    /// Whether partitions apply nothing until segments were written. On a full disk they continue: only deletions make
    /// room there, and those are behind the batches that leaders have accepted already.
    pub(super) fn pauses_apply(&self) -> bool {
        self.tails_full && !self.segments_full
    }

    pub(super) fn counts(&self) -> LogCounts {
        LogCounts {
            open_reads: self.reads.len(),
            verified_bytes: self.verifications.bytes(),
            compactions: self.compactions.done + self.compacted_copies.done,
            repairs: self.segment_repairs.counts,
            scrub: self.scrub.counts,
        }
    }
}
