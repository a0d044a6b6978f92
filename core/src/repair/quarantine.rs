//! Quarantines replicas that reach an entry which this build cannot apply.
//!
//! Such a replica stops before that entry: it does not tick, vote, append or propose. A WAL record keeps the quarantine
//! across restarts of the same build. Other replicas keep running. Waiting requests fail as if leadership were lost.
//!
//! A panic leaves the state machine unusable, so it is rebuilt while the group is suspended: from the newest checkpoint
//! or snapshot, plus the entries applied since. Checkpoints then include the group with all its unapplied entries, so
//! that it pins no WAL file.
//!
//! Invariants: no checkpoint holds a state that a panic left behind, because checkpoints wait for suspended groups. The
//! record is durable before the rebuild starts; if the rebuild fails, the node exits, and its next start replays up to
//! the entry and quarantines the group. So no entry stops a node twice.

use std::collections::BTreeMap;

use bytes::Bytes;
use slog::{info, warn};

use super::{Host, Repair};
use crate::{
    ids::{GroupId, LogIndex, MachineKind, OperationId, ReplicaId, Term, WriteNumber},
    io::{DiskOperation, DiskOutput, DiskResult, Effects, Exit, Issuer, OperationIds},
    log::{
        checkpoint::{Checkpoint, FoundSection, Read, Reader, SectionPayload},
        read::EntryRead,
        record::EntryKind,
    },
    replicas::{PoisonEntry, QuarantineState, ReplayFailure, Replicas, State, Transferred, entry_of},
    replication::group::{Group, Payload, PayloadSource},
    storage::{Run, Storage},
};

/// The most bytes of entries to read from disk at once.
const READ_BYTES: u64 = 4 << 20;

/// Quarantined replicas whose state must be rebuilt or whose unapplied entries must be loaded, one at a time.
#[derive(Debug, Default)]
pub(super) struct Quarantines {
    waiting: BTreeMap<GroupId, Waiting>,
    current: Option<StateRebuild>,
}

#[derive(Debug)]
struct Waiting {
    /// The WAL write that holds the quarantine record.
    write: WriteNumber,
    is_intact: bool,
}

#[derive(Debug)]
struct StateRebuild {
    group: GroupId,
    /// The replica was removed, but its pending reads must still complete.
    is_removed: bool,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Checkpoint(Box<Reader>),
    Entries(Box<Entries>),
}

#[derive(Debug)]
struct Entries {
    /// The state being rebuilt; `None` once the replica has a valid state.
    state: Option<State>,
    /// The last index applied to `state`.
    applied: LogIndex,
    /// The entries stored in the checkpoint. Entries that are not commands have no payload.
    inline: BTreeMap<LogIndex, (Term, Option<Payload>)>,
    /// Payloads read from disk; `None` if damaged.
    payloads: BTreeMap<LogIndex, Option<Payload>>,
    reads: BTreeMap<OperationId, Run>,
    damaged: Vec<EntryRead>,
    /// The last index for which a read was issued.
    requested: LogIndex,
}

impl Quarantines {
    /// Cancels the rebuild of a removed replica.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.waiting.remove(&group);
        if let Some(rebuild) = self.current.as_mut().filter(|rebuild| rebuild.group == group) {
            rebuild.is_removed = true;
        }
    }

    /// Handles a disk completion. Ignores the reads of a rebuild that has ended.
    pub(super) fn handle(&mut self, operation: OperationId, result: &DiskResult) {
        match &mut self.current {
            Some(StateRebuild { stage: Stage::Checkpoint(reader), .. }) => _ = reader.handle(operation, result),
            Some(StateRebuild { stage: Stage::Entries(entries), .. }) => entries.handle(operation, result),
            None => {}
        }
    }
}

impl Entries {
    /// Starts loading the entries after `applied`, for a replica whose state is intact.
    fn after(applied: LogIndex) -> Self {
        Self {
            state: None,
            applied,
            inline: BTreeMap::new(),
            payloads: BTreeMap::new(),
            reads: BTreeMap::new(),
            damaged: Vec::new(),
            requested: applied,
        }
    }

    /// Issues reads for entries that are not in memory.
    fn read(&mut self, wanted: Vec<EntryRead>, ids: &mut OperationIds, logs: &mut Storage) {
        self.requested = wanted.last().map_or(self.requested, |read| self.requested.max(read.index));
        let mut runs: Vec<Run> = Vec::new();
        for (position, read) in wanted.into_iter().enumerate() {
            if !runs.last_mut().is_some_and(|run| run.extend(position, read)) {
                runs.push(Run::of(position, read));
            }
        }
        for run in runs {
            let id = ids.next_id(Issuer::Quarantine);
            logs.issue(DiskOperation { id, action: run.action() });
            self.reads.insert(id, run);
        }
    }

    fn from(state: State, applied: LogIndex) -> Self {
        Self { state: Some(state), ..Self::after(applied) }
    }

    fn handle(&mut self, operation: OperationId, result: &DiskResult) {
        let Some(run) = self.reads.remove(&operation) else { return };
        let bytes = match result {
            Ok(DiskOutput::Read(bytes)) => bytes.clone(),
            Ok(DiskOutput::Done | DiskOutput::List(_)) => unreachable!("a disk read returns bytes"),
            Err(_) => Bytes::new(),
        };
        for (_, read) in &run.entries {
            let payload = read.check(run.slice(&bytes, read)).ok();
            if payload.is_none() {
                self.damaged.push(*read);
            }
            self.payloads.insert(read.index, payload.map(|(context, data)| Payload { context, data }));
        }
    }

    /// The next entry to apply, or the reads that are needed first.
    fn next(&mut self, group: &Group) -> Result<Next, String> {
        let index = self.applied.next();
        let log = group.log();
        // Entries that were uncommitted when the checkpoint was taken may have been overwritten since.
        let is_in_force = |term: Term| index <= log.truncated_index() || log.log_term(index) == term;
        if let Some((term, payload)) = self.inline.remove(&index)
            && is_in_force(term)
        {
            return Ok(payload.map_or(Next::NoCommand, |payload| Next::Command(term, payload)));
        }
        match self.payloads.remove(&index) {
            // A read that spans several commands also returns the membership changes and empty entries between them.
            Some(Some(payload)) if !is_command(log.kind(index), &payload) => return Ok(Next::NoCommand),
            Some(Some(payload)) => return Ok(Next::Command(log.log_term(index), payload)),
            Some(None) => return Err(format!("entry {index} cannot be read")),
            None => {}
        }
        match group.stored(index, READ_BYTES) {
            PayloadSource::NoCommand => Ok(Next::NoCommand),
            PayloadSource::InMemory(payload) => Ok(Next::Command(log.log_term(index), payload)),
            PayloadSource::OnDisk(reads) => Ok(Next::Read(reads)),
            PayloadSource::Gone => Err(format!("entry {index} is not there any more")),
        }
    }
}

enum Next {
    NoCommand,
    Command(Term, Payload),
    Read(Vec<EntryRead>),
}

impl Repair {
    /// Resumes the quarantines that start-up found, from a WAL record or from a failure during replay.
    pub(crate) fn resume_quarantines(&mut self, host: &mut Host<'_>) {
        let held: Vec<(GroupId, QuarantineState)> =
            host.replicas.iter().filter_map(|(id, replica)| Some((*id, replica.hold.clone()?))).collect();
        for (id, hold) in held {
            match hold.found {
                Some(ReplayFailure { poisonous, is_intact }) => self.quarantine(host, id, &poisonous, is_intact),
                None => {
                    warn!(host.logger, "a replica is quarantined: this build cannot apply its next entry";
                        "group" => id.0, "index" => hold.index.0, "build" => &host.config.build);
                    let replica = &host.replicas[&id];
                    // A checkpoint from before the quarantine stores only the WAL locations of some unapplied entries.
                    // Load them.
                    if replica.group.next_on_disk(replica.group.applied()).is_some() {
                        host.replicas.set_suspended(id, true);
                        self.quarantines.waiting.insert(id, Waiting { write: WriteNumber(0), is_intact: true });
                    }
                }
            }
        }
    }

    /// Quarantines a replica that cannot apply an entry. `is_intact`: the failure did not touch the state.
    pub(crate) fn quarantine(&mut self, host: &mut Host<'_>, id: GroupId, poisonous: &PoisonEntry, is_intact: bool) {
        let write = host.replicas.hold(host.config, id, poisonous);
        self.stopped.push(id);
        self.quarantines.waiting.insert(id, Waiting { write, is_intact });
    }

    /// Advances the rebuilds of quarantined replicas.
    pub(crate) fn advance_quarantines(&mut self, host: &mut Host<'_>, effects: &mut Effects) {
        loop {
            let Some(mut rebuild) = self.quarantines.current.take().or_else(|| self.next_rebuild(host)) else { return };
            let id = rebuild.group;
            match self.advance_rebuild(host, &mut rebuild, effects) {
                Ok(true) => {}
                Ok(false) => {
                    self.quarantines.current = Some(rebuild);
                    return;
                }
                Err(why) => {
                    let reason = format!(
                        "group {id} holds an entry that this build cannot apply, and its state before that cannot be made \
                         again while the node runs: {why}; the next start goes on without it"
                    );
                    host.process.end(Exit::Refused(reason));
                }
            }
        }
    }

    /// Starts the first waiting rebuild whose quarantine record is durable.
    fn next_rebuild(&mut self, host: &mut Host<'_>) -> Option<StateRebuild> {
        let durable = host.replicas.wal().durable();
        let waiting = &mut self.quarantines.waiting;
        let group = waiting.iter().find(|(_, waiting)| waiting.write <= durable).map(|(id, _)| *id)?;
        let Waiting { is_intact, .. } = waiting.remove(&group).expect("the chosen group awaits a rebuild");
        let replica = host.replicas.get(&group).expect("a group to rebuild is hosted here");
        let stage = if is_intact {
            Stage::Entries(Box::new(Entries::after(replica.group.applied())))
        } else if let Some(Transferred { index, image, .. }) = &replica.transferred {
            let state = State::restore(replica.creation.machine, image).expect("an installed snapshot decodes again");
            Stage::Entries(Box::new(Entries::from(state, *index)))
        } else if let Some(reader) = host.storage.checkpoints().reader_of_newest() {
            Stage::Checkpoint(Box::new(reader))
        } else {
            Stage::Entries(Box::new(self.created_entries(host.replicas, group)))
        };
        Some(StateRebuild { group, is_removed: false, stage })
    }

    /// Starts a rebuild from the empty state, for a group that no checkpoint has yet.
    fn created_entries(&self, replicas: &Replicas, id: GroupId) -> Entries {
        let replica = &replicas[&id];
        Entries::from(
            State::empty(replica.creation.machine).expect("a hosted replica's state machine kind is known"),
            LogIndex::TRUNCATED_AT_CREATION,
        )
    }

    /// Returns true when the rebuild is finished.
    fn advance_rebuild(
        &mut self,
        host: &mut Host<'_>,
        rebuild: &mut StateRebuild,
        effects: &mut Effects,
    ) -> Result<bool, String> {
        let id = rebuild.group;
        loop {
            match &mut rebuild.stage {
                Stage::Checkpoint(reader) => match reader.poll(effects, host.ids) {
                    Read::Waiting => return Ok(false),
                    Read::Whole(_) | Read::Unusable(_) if rebuild.is_removed => return Ok(true),
                    Read::Unusable(why) => return Err(why.to_string()),
                    Read::Whole(checkpoint) => {
                        let replica = &host.replicas[&id];
                        let found =
                            from_checkpoint(*checkpoint, id, replica.group.replica(), replica.creation.machine)?;
                        let entries = found.unwrap_or_else(|| self.created_entries(host.replicas, id));
                        rebuild.stage = Stage::Entries(Box::new(entries));
                    }
                },
                Stage::Entries(entries) if !entries.reads.is_empty() => return Ok(false),
                Stage::Entries(_) if rebuild.is_removed => return Ok(true),
                Stage::Entries(entries) => return self.advance_entries(host, id, entries),
            }
        }
    }

    fn advance_entries(&mut self, host: &mut Host<'_>, id: GroupId, entries: &mut Entries) -> Result<bool, String> {
        if let Some(mut state) = entries.state.take() {
            let replica = &host.replicas[&id];
            while entries.applied < replica.group.applied() {
                match entries.next(&replica.group)? {
                    Next::NoCommand => {}
                    Next::Command(term, Payload { context, data }) => {
                        let index = entries.applied.next();
                        entry_of(index, term, &context, data)
                            .and_then(|entry| state.apply_to_state(&entry, None))
                            .map_err(|poisonous| format!("entry {index}: {}", poisonous.what))?;
                    }
                    Next::Read(wanted) => {
                        entries.state = Some(state);
                        entries.read(wanted, host.ids, host.storage);
                        return Ok(false);
                    }
                }
                entries.applied = entries.applied.next();
            }
            if let (Some(partition), State::Partition(state)) = (replica.partition(), &state) {
                let (made, stored) = (state.next_offset(), partition.log.applied_offset());
                if made != stored {
                    return Err(format!("it ends at offset {made}, and what is stored at {stored}"));
                }
            }
            host.replicas.machine_mut(id).expect("a group to rebuild is hosted here").replace_state(state);
        }
        // Load the unapplied entries into memory, so that every checkpoint stores them.
        for (index, payload) in std::mem::take(&mut entries.payloads) {
            if let Some(payload) = payload {
                host.replicas.supply(id, index, payload);
            }
        }
        let replica = &host.replicas[&id];
        if let Some(index) = replica.group.next_on_disk(entries.requested.max(entries.applied))
            && let PayloadSource::OnDisk(wanted) = replica.group.stored(index, READ_BYTES)
        {
            entries.read(wanted, host.ids, host.storage);
            return Ok(false);
        }
        let hold = replica.hold.as_ref().expect("a quarantine lasts until the process ends");
        info!(host.logger, "rebuilt the state of a quarantined replica"; "group" => id.0,
            "applied" => entries.applied.0, "held_at" => hold.index.0);
        host.replicas.set_suspended(id, false);
        for read in std::mem::take(&mut entries.damaged) {
            self.entry_damaged(host, &read);
        }
        Ok(true)
    }

    pub(super) fn is_quarantine_pending(&self, id: GroupId) -> bool {
        self.quarantines.waiting.contains_key(&id) || self.quarantines.current.as_ref().is_some_and(|it| it.group == id)
    }
}

/// Whether an entry is for the state machine, unlike a membership change or a new leader's empty entry.
fn is_command(kind: EntryKind, payload: &Payload) -> bool {
    kind == EntryKind::Normal && payload.bytes() > 0
}

/// Loads a replica's state and entries from a checkpoint. `None` if the checkpoint does not have it.
fn from_checkpoint(
    checkpoint: Checkpoint,
    group: GroupId,
    own: ReplicaId,
    machine: MachineKind,
) -> Result<Option<Entries>, String> {
    let of_replica = |found: &FoundSection| found.section.group == group && found.section.replica == own;
    let Some(FoundSection { section, image, .. }) = checkpoint.sections.into_iter().find(of_replica) else {
        return Ok(None);
    };
    let state = State::restore(machine, &image).map_err(|error| error.to_string())?;
    let mut entries = Entries::from(state, section.applied);
    for (entry, index) in section.entries.into_iter().zip((section.truncated.0 + 1..).map(LogIndex)) {
        let payload = match entry.payload {
            SectionPayload::Inline { context, data, .. } => Payload { context, data },
            SectionPayload::Located(_) | SectionPayload::Lost(_) => continue,
        };
        let command = is_command(entry.kind, &payload).then_some(payload);
        entries.inline.insert(index, (entry.term, command));
    }
    Ok(Some(entries))
}
