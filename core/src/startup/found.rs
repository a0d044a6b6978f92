//! Reconstructs this node's groups, hard states and Raft logs from the checkpoint and the WAL.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use bytes::Bytes;

use crate::{
    config::NodeConfig,
    ids::{CheckpointNumber, GroupId, LogIndex, ReplicaId, WriteNumber},
    io::{Exit, FileName},
    log::{
        checkpoint::{Checkpoint, CheckpointDone, FoundSection, GroupSection, MachineImage, Quarantine},
        record::{EntryFile, EntryLocation, FileRange, PayloadState, RecoveredRecord, WalRecord},
        segment::{LogImage, LogImageError, LogSettings},
    },
    metadata::GroupCreation,
    replicas::{QuarantineState, Transferred, first_start, settings},
    replication::group::{GroupStart, InlineEntry, StartError},
};

#[derive(Debug, Default)]
pub(super) struct RecoveredGroups {
    pub(super) groups: BTreeMap<GroupId, RecoveredGroup>,
    /// Permanently removed replicas, whose files may remain.
    pub(super) removed: BTreeSet<(GroupId, ReplicaId)>,
    /// The checkpoints that WAL records mark as complete.
    done: Vec<CheckpointDone>,
}

/// One replica, as recovered from the checkpoint and the WAL.
#[derive(Debug)]
pub(super) struct RecoveredGroup {
    pub(super) creation: GroupCreation,
    pub(super) start: GroupStart,
    /// The restored state already includes the WAL writes up to this one.
    pub(super) write: WriteNumber,
    /// The state as of `start.applied`; `None`: it begins empty.
    pub(super) restored: Option<Restored>,
    /// The checkpoint's entries after `start.applied`, in order.
    pub(super) inline: Vec<InlineEntry>,
    /// The quarantine recorded by an earlier process.
    pub(super) quarantine: Option<Quarantine>,
    /// The quarantine that applies to this process.
    pub(super) hold: Option<QuarantineState>,
}

/// Why a group's checkpoint section cannot be restored.
#[derive(Debug)]
enum SectionError {
    Damaged(String),
    /// Another build wrote the section in an unknown format. No data is lost.
    Unknown(String),
}

impl SectionError {
    fn into_exit(self, group: GroupId, file: FileName) -> Exit {
        match self {
            Self::Damaged(what) => {
                Exit::Damaged { file: file.path(), offset: 0, what: format!("group {group}: {what}") }
            }
            Self::Unknown(what) => {
                Exit::Refused(format!("{}: group {group}: {what}; start a build that understands it", file.path()))
            }
        }
    }
}

/// The state machine and log images of a checkpoint section.
#[derive(Debug)]
pub(super) struct Restored {
    pub(super) machine: Bytes,
    pub(super) log: Option<LogImage>,
    /// The file that held the section.
    pub(super) file: FileName,
    /// The last index that the images include.
    pub(super) applied: LogIndex,
}

impl RecoveredGroups {
    /// Restores the groups of a checkpoint. `is_here` tells whether a file with entries still exists.
    pub(super) fn from_checkpoint(
        checkpoint: &mut Checkpoint,
        is_here: impl Fn(EntryFile) -> bool,
    ) -> Result<Self, Exit> {
        let file = FileName::Checkpoint(checkpoint.done.number);
        let mut found = Self { removed: checkpoint.destroyed.clone(), ..Self::default() };
        for section in &mut checkpoint.sections {
            let id = section.section.group;
            // The replica was removed after the checkpoint captured it.
            if found.removed.contains(&(id, section.section.replica)) {
                continue;
            }
            let group =
                RecoveredGroup::from_section(section, &is_here, file).map_err(|error| error.into_exit(id, file))?;
            found.groups.insert(id, group);
        }
        Ok(found)
    }

    /// Whether a WAL record marks exactly this checkpoint as complete.
    pub(super) fn names(&self, done: &CheckpointDone) -> bool {
        self.done.contains(done)
    }

    pub(super) fn newest_checkpoint(&self) -> CheckpointNumber {
        self.done.iter().map(|done| done.number).max().unwrap_or_default()
    }

    /// The WAL files that the images refer to, also those in the `deferred` records that are not added yet.
    pub(super) fn referenced_files<'a>(&self, deferred: impl Iterator<Item = &'a WalRecord>) -> Option<FileRange> {
        let restored =
            self.groups.values().filter_map(|group| group.restored.as_ref()?.log.as_ref()?.referenced_files());
        // A record that cannot be decoded fails the start when it is added.
        let switched = deferred.filter_map(|record| {
            let WalRecord::Switch { state, .. } = record else { return None };
            let (section, _) = GroupSection::decode(state).ok()?;
            LogImage::decode(section.log?.concat().into()).ok()?.referenced_files()
        });
        restored.chain(switched).reduce(FileRange::join)
    }

    /// Processes the next record of the WAL. Payloads are dropped: a replay reads them again.
    pub(super) fn add_record(&mut self, recovered: RecoveredRecord) -> Result<(), Exit> {
        let write = recovered.write;
        let damaged =
            |what: String| Exit::Damaged { file: "wal".to_owned(), offset: 0, what: format!("write {write}: {what}") };
        match recovered.record {
            WalRecord::Create { group, replica, creation } => {
                self.create(group, replica, write, &creation).map_err(damaged)
            }
            WalRecord::Destroy { group, replica } => {
                if self.groups.get(&group).is_some_and(|found| found.start.replica == replica) {
                    self.groups.remove(&group);
                }
                self.removed.insert((group, replica));
                Ok(())
            }
            WalRecord::Entry(entry) => {
                let location = recovered.location.expect("recovery locates every entry");
                let is_lost = recovered.payload == PayloadState::Damaged;
                let Some(found) = self.group_of_record(entry.group, write, "an entry").map_err(damaged)? else {
                    if is_lost && let Some(found) = self.groups.get_mut(&entry.group) {
                        found.start.mark_damaged(entry.index, entry.term, location);
                    }
                    return Ok(());
                };
                let log = &mut found.start.log;
                let taken = if is_lost {
                    log.recover_damaged(entry.index, entry.term, entry.kind, location)
                } else {
                    log.recover(entry.index, entry.term, entry.kind, location)
                };
                taken.map_err(|error| damaged_entry(location, entry.group, error))
            }
            WalRecord::Fill(entry) => {
                let location = recovered.location.expect("recovery locates every entry");
                let Some(found) = self.group_of_record(entry.group, write, "a payload").map_err(damaged)? else {
                    return Ok(());
                };
                match recovered.payload {
                    PayloadState::Intact => found.start.fill(entry.index, entry.term, location),
                    // A damaged repair record leaves the entry unchanged.
                    PayloadState::Damaged => {}
                }
                Ok(())
            }
            WalRecord::HardState { group, term, vote, commit, .. } => {
                let Some(found) = self.group_of_record(group, write, "a hard state").map_err(damaged)? else {
                    return Ok(());
                };
                let state = &mut found.start.hard_state;
                state.term = term;
                state.vote = (vote != ReplicaId(0)).then_some(vote);
                state.commit = commit;
                Ok(())
            }
            WalRecord::Switch { group, state, .. } => self.switch(group, write, &state).map_err(|error| match error {
                SectionError::Damaged(what) => damaged(what),
                SectionError::Unknown(_) => error.into_exit(group, FileName::Wal(Default::default())),
            }),
            WalRecord::Quarantine { group, replica, index, build } => {
                let found = self.group_of_record(group, write, "a quarantine").map_err(damaged)?;
                if let Some(found) = found.filter(|found| found.start.replica == replica) {
                    found.quarantine = Some(Quarantine { index, build });
                }
                Ok(())
            }
            WalRecord::Fetched { group, replica, origin } => {
                let found = self.group_of_record(group, write, "fetched batches").map_err(damaged)?;
                if let Some(found) = found.filter(|found| found.start.replica == replica) {
                    found.start.fetched = Some(origin);
                }
                Ok(())
            }
            WalRecord::CheckpointDone { checkpoint } => {
                let done = CheckpointDone::decode(&checkpoint)
                    .map_err(|error| damaged(format!("the record of a checkpoint: {error}")))?;
                self.done.push(done);
                Ok(())
            }
            WalRecord::Trim { group, replica, before, position } => {
                let found = self.group_of_record(group, write, "where a log begins").map_err(damaged)?;
                let restored =
                    found.filter(|found| found.start.replica == replica).and_then(|found| found.restored.as_mut());
                if let Some(log) = restored.and_then(|restored| restored.log.as_mut()) {
                    log.trim(before, position);
                }
                Ok(())
            }
        }
    }

    fn create(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        write: WriteNumber,
        creation: &[u8],
    ) -> Result<(), String> {
        let creation =
            GroupCreation::decode(creation).map_err(|error| format!("the creation of group {group}: {error}"))?;
        if self.removed.contains(&(group, replica)) {
            // The checkpoint shows that the replica was removed later.
            return Ok(());
        }
        if let Some(known) = self.groups.get(&group) {
            // A checkpoint may have captured the new replica before this creation record was written to the WAL.
            if known.restored.is_some() && known.start.replica == replica {
                return Ok(());
            }
            return Err(format!("group {group} is created twice"));
        }
        let start = first_start(&creation, replica);
        self.groups.insert(group, RecoveredGroup::created(creation, start, write));
        Ok(())
    }

    /// Whether a replica of the group was removed from this node.
    fn is_removed(&self, group: GroupId) -> bool {
        self.removed.range((group, ReplicaId(0))..).next().is_some_and(|(removed, _)| *removed == group)
    }

    /// The group that a WAL record belongs to; `None` if the record must be skipped.
    fn group_of_record(
        &mut self,
        group: GroupId,
        write: WriteNumber,
        what: &str,
    ) -> Result<Option<&mut RecoveredGroup>, String> {
        if !self.groups.contains_key(&group) {
            return if self.is_removed(group) {
                Ok(None)
            } else {
                Err(format!("{what} of group {group}, which is not here"))
            };
        }
        Ok(self.groups.get_mut(&group).filter(|found| write > found.write))
    }

    /// Processes a switch record, which replaces a group's state with a snapshot.
    fn switch(&mut self, group: GroupId, write: WriteNumber, state: &Bytes) -> Result<(), SectionError> {
        let found = self.group_of_record(group, write, "a transferred state").map_err(SectionError::Damaged)?;
        if found.is_none() {
            return Ok(());
        }
        let what = |error: String| SectionError::Damaged(format!("the transferred state of group {group}: {error}"));
        let (section, placed) = GroupSection::decode(state).map_err(|error| what(error.to_string()))?;
        let MachineImage::Inline(image) = section.image.clone() else {
            return Err(what("its image lies in a file".to_owned()));
        };
        if section.group != group || !placed.is_empty() || section.quarantine.is_some() {
            return Err(what("it holds what it cannot hold".to_owned()));
        }
        let mut found = FoundSection { section, image, placed: Vec::new() };
        let mut found =
            RecoveredGroup::from_section(&mut found, |_| true, FileName::Wal(Default::default())).map_err(|error| {
                match error {
                    SectionError::Damaged(error) => what(error),
                    SectionError::Unknown(_) => error,
                }
            })?;
        // Keep the old log's entries after the snapshot, as the original switch did.
        let before = self.groups.remove(&group).expect("a snapshot record's group was recovered");
        found.start.keep_suffix(&before.start.log, before.start.hard_state.commit);
        // Keep the old write number so that the rest of this WAL write is not skipped: start-up may have merged writes.
        self.groups.insert(group, RecoveredGroup { write: before.write, inline: before.inline, ..found });
        Ok(())
    }
}

impl RecoveredGroup {
    /// A newly created replica. WAL writes before `write` are ignored: they may belong to the group's previous replica.
    fn created(creation: GroupCreation, start: GroupStart, write: WriteNumber) -> Self {
        let write = WriteNumber(write.0.saturating_sub(1));
        Self { creation, start, write, restored: None, inline: Vec::new(), quarantine: None, hold: None }
    }

    fn from_section(
        found: &mut FoundSection,
        is_here: impl Fn(EntryFile) -> bool,
        file: FileName,
    ) -> Result<Self, SectionError> {
        let damaged = |error: String| SectionError::Damaged(error);
        let creation = GroupCreation::decode(&found.section.creation)
            .map_err(|error| damaged(format!("its creation: {error}")))?;
        let (start, inline) = GroupStart::from_section(found, is_here).map_err(|error| damaged(error.to_string()))?;
        let log = match mem::take(&mut found.section.log) {
            Some(slices) => {
                let bytes = match slices.as_slice() {
                    [one] => one.clone(),
                    slices => slices.concat().into(),
                };
                Some(LogImage::decode(bytes).map_err(|error| match error {
                    LogImageError::Version { .. } => SectionError::Unknown(error.to_string()),
                    error => damaged(error.to_string()),
                })?)
            }
            None => None,
        };
        let restored = Restored { machine: mem::take(&mut found.image), log, file, applied: found.section.applied };
        let (write, quarantine) = (found.section.write, found.section.quarantine.take());
        Ok(Self { creation, start, write, restored: Some(restored), inline, quarantine, hold: None })
    }

    /// Keeps the quarantine only if this same build recorded it and the entry is still unapplied.
    pub(super) fn resolve_quarantine(&mut self, build: &str) {
        let quarantine = self.quarantine.take();
        let stays = quarantine.filter(|known| known.build == build && known.index > self.start.applied);
        self.hold = stays.map(|Quarantine { index, build }| QuarantineState { index, build, found: None });
    }

    /// The received snapshot, if no checkpoint covers it yet.
    pub(super) fn transferred(&self) -> Option<Transferred> {
        let restored = self.restored.as_ref().filter(|restored| matches!(restored.file, FileName::Wal(_)))?;
        Some(Transferred { index: restored.applied, image: restored.machine.clone(), captured: None })
    }

    /// The settings of the group's log, if it is a partition.
    pub(super) fn settings(&self, config: &NodeConfig) -> Option<LogSettings> {
        self.creation.has_log().then(|| settings(&self.creation, self.start.replica, config))
    }

    /// Takes the restored image of the partition's log.
    pub(super) fn take_log(&mut self) -> Option<LogImage> {
        self.restored.as_mut().and_then(|restored| restored.log.take())
    }
}

fn damaged_entry(location: EntryLocation, group: GroupId, error: StartError) -> Exit {
    Exit::Damaged {
        file: location.file.name().path(),
        offset: location.offset,
        what: format!("group {group}: {error}"),
    }
}
