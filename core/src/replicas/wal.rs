//! The write-ahead log of all groups: its completions, and the parts of it that checkpoints replace.
//!
//! Invariant: only [`Replicas`] appends to the WAL or releases its files.

use std::collections::BTreeMap;

use slog::{debug, warn};

use super::{Replicas, machine::keep_data, recovery::QuarantineState};
use crate::{
    ids::{CheckpointNumber, FileSequence, GroupId, LogIndex, Offset, OperationId, ReplicaId, WriteNumber},
    io::{DiskResult, Effects, Exit, OperationIds, Urgency},
    log::{
        checkpoint::{CheckpointDone, GroupSection, MachineImage, PlacedEntry},
        record::{EntryFile, WalEvent, WalRecord},
        segment::Extent,
        wal::Referring,
    },
    metadata::MetadataImage,
    replication::group::SectionParts,
    time::Now,
};

impl Replicas {
    /// Returns the newest write that became durable, and whether the WAL became full.
    pub(crate) fn take_wal_events(&mut self, now: Now) -> (Option<WriteNumber>, bool) {
        let (mut durable, mut became_full) = (None, false);
        for event in self.wal_events.drain(..) {
            match event {
                WalEvent::Placed { group, index, term, location } => {
                    if let Some(replica) = self.replicas.get_mut(&group) {
                        replica.group.placed(index, term, location);
                    }
                }
                WalEvent::Durable(write) => durable = Some(write),
                WalEvent::Full => {
                    warn!(self.logger, "the disk is full: produce requests are refused until there is room");
                    sometimes!(DiskFull);
                    self.backpressure.wal_became_full(now.monotonic);
                    became_full = true;
                }
                WalEvent::Room => self.backpressure.wal_has_room(),
            }
        }
        if let Some(write) = durable {
            for id in self.schedule.take_durable(write) {
                self.change(id, |group| group.durable(write));
            }
        }
        (durable, became_full)
    }

    /// Handles a disk completion. Returns whether the node must be polled.
    pub(crate) fn on_wal_result(
        &mut self,
        now: Now,
        operation: OperationId,
        result: &DiskResult,
    ) -> Result<Urgency, Exit> {
        let awaits_sync = result.is_ok() && self.wal.awaits_sync_of(operation);
        self.wal.handle(now, operation, result, &mut self.wal_events)?;
        Ok(if awaits_sync && self.wal_events.is_empty() { Urgency::CanWait } else { Urgency::Now })
    }

    pub(crate) fn write_wal(&mut self, ids: &mut OperationIds, now: Now, effects: &mut Effects) {
        self.wal.poll(now, effects, ids, &mut self.wal_events);
    }

    /// Appends the commit indexes that the WAL lacks. Called periodically.
    pub(crate) fn record_commits(&mut self) {
        self.schedule.visit_active(&mut self.replicas, |_, replica| {
            if !replica.is_paused()
                && let Some(record) = replica.group.commit_record()
            {
                self.wal.append([record]);
            }
            false
        });
    }

    /// Appends a record of the partition's new log start. Returns `None` if its replica was removed.
    pub(crate) fn record_trim(
        &mut self,
        group: GroupId,
        before: Offset,
        position: u64,
    ) -> Option<(ReplicaId, WriteNumber)> {
        let known = self.replicas.get_mut(&group)?;
        let replica = known.group.replica();
        let trim = WalRecord::Trim { group, replica, before, position };
        // Skip the commit index of a suspended replica: the incoming snapshot has its own, and its log may end earlier.
        let commit = if known.suspended { None } else { known.group.commit_record() };
        Some((replica, self.wal.append(commit.into_iter().chain([trim]))))
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.has_changes
    }

    pub(crate) fn on_checkpoint_begun(&mut self) {
        self.has_changes = false;
    }

    /// The group's section of a checkpoint.
    pub(crate) fn capture_section(
        &mut self,
        id: GroupId,
        checkpoint: CheckpointNumber,
        image: MachineImage,
    ) -> GroupSection {
        let replica = self.replicas.get_mut(&id).expect("a checkpointed group is hosted here");
        if let Some(transferred) = &mut replica.transferred {
            transferred.captured = Some(checkpoint);
        }
        let log = replica.machine.log_image();
        let quarantine = replica.hold.as_ref().map(QuarantineState::quarantine);
        let parts = SectionParts {
            level: replica.machine.level(),
            creation: replica.creation.encode().into(),
            image,
            log,
            quarantine,
        };
        replica.group.section(self.wal.last_sealed(), parts)
    }

    pub(crate) fn append_checkpoint(&mut self, done: &CheckpointDone) -> WriteNumber {
        self.wal.append([WalRecord::CheckpointDone { checkpoint: done.encode() }])
    }

    pub(crate) fn on_checkpoint_done(&mut self, number: CheckpointNumber) {
        for replica in self.replicas.values_mut() {
            replica.transferred.take_if(|transferred| transferred.captured == Some(number));
        }
    }

    /// Where the WAL has the data of an entry that is about to be applied, if its batches should stay there.
    pub(crate) fn keep_entry(&mut self, image: &MetadataImage, id: GroupId, index: LogIndex) -> Option<Extent> {
        if !self.wal.is_referred_to() {
            return None;
        }
        let (topic, _) = image.topic_of_group(id)?;
        let replica = &self.replicas[&id];
        // People erase personal data with tombstones, so such a topic must not cause a file to be kept.
        if topic.configs.compacts() || replica.partition().is_none() {
            return None;
        }
        keep_data(&mut self.wal, replica.group.location_of(index)?)
    }

    pub(crate) fn set_referring(&mut self, referring: Referring) {
        self.wal.set_referring(referring);
    }

    pub(crate) fn free_kept_file(&mut self, file: FileSequence) {
        self.wal.free_kept(file);
    }

    /// Has a file removed instead of recycled, once it is free.
    pub(crate) fn avoid_wal_file(&mut self, file: FileSequence) {
        self.wal.avoid(file);
    }

    /// Releases the WAL files before `wal`. `carried` says where the newest checkpoint stores their unapplied entries.
    pub(crate) fn release_files(
        &mut self,
        wal: FileSequence,
        carried: &BTreeMap<GroupId, Vec<PlacedEntry>>,
        is_released: impl Fn(EntryFile) -> bool,
    ) {
        for (id, replica) in &mut self.replicas {
            let group = &mut replica.group;
            for entry in carried.get(id).into_iter().flatten() {
                if entry.index > group.applied() && group.file_of(entry.index).is_some_and(&is_released) {
                    group.placed(entry.index, entry.term, entry.location);
                }
            }
            group.release(&is_released);
            if let Some(partition) = replica.machine.partition_mut() {
                partition.log.forget_places_before(wal);
            }
        }
        if wal > self.wal.oldest_file() {
            debug!(self.logger, "the write-ahead log is released"; "before" => wal.0);
            self.wal.release_before(wal);
        }
    }
}
