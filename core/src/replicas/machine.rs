//! The state machine of a replica, whatever its kind: how it is created, restored, applied and encoded.
//!
//! Live operation, replay, snapshots, quarantine and `kauri recover` all go through here.
//!
//! Invariant: a panic while applying an entry damages only that replica's state. The code can reach only the state, the
//! entry and an output that the panic drops, so [`crate::repair`] has to rebuild only the state. A panic while storing
//! the batches afterwards is not caught: it means that an invariant of the node is broken.

use std::{
    any::Any,
    borrow::{Borrow, BorrowMut},
    panic::{AssertUnwindSafe, catch_unwind},
};

use bytes::Bytes;

use crate::{
    command::{ApplyOutput, CommandHeader, Entry, ImageError, StateMachine},
    coordinator::{AnyOutput, AnyState, REGISTRY},
    ids::{FeatureLevel, LogIndex, MachineKind, Term},
    io::Exit,
    log::{
        record::{EntryFile, EntryLocation},
        segment::{Extent, PartitionLog, Place},
        wal::Wal,
    },
    metadata::MetadataState,
    partition::PartitionState,
    time::Now,
};

#[derive(Debug)]
pub(crate) enum Machine<P = Box<Partition>> {
    Metadata(MetadataState),
    Partition(P),
    Coordinator(Box<dyn AnyState>),
}

/// A state machine without its partition log, as stored in an image.
pub(crate) type State = Machine<PartitionState>;

pub(crate) struct Partition {
    pub(crate) state: PartitionState,
    pub(crate) log: PartitionLog,
}

type OutputOf<M> = ApplyOutput<<M as StateMachine>::Response, <M as StateMachine>::Intent>;

/// The output of an applied entry.
pub(crate) enum Applied {
    Metadata(OutputOf<MetadataState>),
    Partition(OutputOf<PartitionState>),
    Coordinator(AnyOutput),
}

impl Borrow<PartitionState> for Box<Partition> {
    fn borrow(&self) -> &PartitionState {
        &self.state
    }
}

impl BorrowMut<PartitionState> for Box<Partition> {
    fn borrow_mut(&mut self) -> &mut PartitionState {
        &mut self.state
    }
}

impl State {
    /// The state before the first command. Fails for a kind that this build does not have.
    pub(crate) fn empty(kind: MachineKind) -> Result<Self, ImageError> {
        match kind {
            MachineKind::METADATA => Ok(Self::Metadata(MetadataState::new())),
            MachineKind::PARTITION => Ok(Self::Partition(PartitionState::new())),
            _ => {
                let registered = REGISTRY.iter().find(|known| known.kind == kind).ok_or(ImageError::Kind(kind.0))?;
                Ok(Self::Coordinator((registered.empty)()))
            }
        }
    }

    pub(crate) fn restore(kind: MachineKind, image: &[u8]) -> Result<Self, ImageError> {
        let mut machine = Self::empty(kind)?;
        match &mut machine {
            Self::Metadata(state) => *state = MetadataState::restore_image(image)?,
            Self::Partition(state) => *state = PartitionState::restore_image(image)?,
            Self::Coordinator(state) => state.load_image(image)?,
        }
        Ok(machine)
    }

    /// Attaches the partition log to the state. Metadata and coordinator state machines have no such log.
    pub(crate) fn with_log(self, log: Option<PartitionLog>) -> Machine {
        match self {
            Self::Metadata(state) => Machine::Metadata(state),
            Self::Partition(state) => {
                Machine::Partition(Box::new(Partition { state, log: log.expect("a partition has a log") }))
            }
            Self::Coordinator(state) => Machine::Coordinator(state),
        }
    }
}

impl<P: BorrowMut<PartitionState>> Machine<P> {
    pub(crate) fn level(&self) -> FeatureLevel {
        match self {
            Self::Metadata(state) => state.level(),
            Self::Partition(state) => state.borrow().level(),
            Self::Coordinator(state) => state.feature_level(),
        }
    }

    pub(crate) fn image(&self) -> Vec<u8> {
        let mut image = Vec::new();
        match self {
            Self::Metadata(state) => state.encode_image(&mut image),
            Self::Partition(state) => state.borrow().encode_image(&mut image),
            Self::Coordinator(state) => state.write_image(&mut image),
        }
        image
    }

    /// Applies an entry to the state and stores nothing. After an error the state must not be used.
    pub(crate) fn apply_to_state(&mut self, entry: &Entry, poison: Option<&Bytes>) -> Result<Applied, PoisonEntry> {
        let applied = catch_unwind(AssertUnwindSafe(|| {
            if let Some(poison) = poison.filter(|poison| !poison.is_empty()) {
                let is_poisoned = entry.data.windows(poison.len()).any(|window| window == &poison[..]);
                assert!(!is_poisoned, "injected failure: the command is configured to panic");
            }
            match self {
                Self::Metadata(state) => Applied::Metadata(output_of(state, entry)),
                Self::Partition(state) => Applied::Partition(output_of(P::borrow_mut(state), entry)),
                Self::Coordinator(state) => Applied::Coordinator(state.apply_any(entry)),
            }
        }));
        applied.map_err(|panic| PoisonEntry { index: entry.index, term: entry.term, what: panic_message(&*panic) })
    }
}

impl Machine {
    /// Applies an entry, and appends the batches that a partition accepts to its log.
    /// `poison`: see [`NodeConfig::poison`](crate::config::NodeConfig::poison).
    /// `kept`: see [`keep_data`].
    pub(crate) fn apply(
        &mut self,
        now: Now,
        entry: &Entry,
        kept: Option<Extent>,
        poison: Option<&Bytes>,
    ) -> Result<Applied, ApplyFailure> {
        let mut applied = self.apply_to_state(entry, poison)?;
        if let (Self::Partition(partition), Applied::Partition(out)) = (self, &mut applied) {
            for batch in out.batches.drain(..) {
                let body = kept.and_then(|kept| extent_of(&batch.body, &entry.data, kept));
                let place = body.map(|extent| Place { extent, applied_at: now.wall });
                partition
                    .log
                    .append_placed(now.monotonic, batch, place)
                    .map_err(|damage| ApplyFailure::Exit(damage.into()))?;
            }
            // Compare with the applied offset: after a snapshot transfer, the log may hold unapplied batches.
            assert_eq!(partition.state.next_offset(), partition.log.applied_offset(), "state and log offsets agree");
            partition.log.advance_local_start(partition.state.local_start());
        }
        Ok(applied)
    }

    /// Replaces the state with another of the same kind. A partition keeps its log.
    pub(crate) fn replace_state(&mut self, state: State) {
        match (self, state) {
            (Self::Partition(partition), State::Partition(state)) => partition.state = state,
            (machine, state) => *machine = state.with_log(None),
        }
    }

    pub(crate) fn partition_mut(&mut self) -> Option<&mut Partition> {
        match self {
            Self::Partition(partition) => Some(partition),
            Self::Metadata(_) | Self::Coordinator(_) => None,
        }
    }

    /// The encoded image of a partition's log, for a checkpoint or a switch record.
    pub(crate) fn log_image(&mut self) -> Option<Vec<Bytes>> {
        let mut slices = Vec::new();
        self.partition_mut()?.log.image().encode(&mut slices);
        Some(slices)
    }

    pub(crate) fn coordinator(&self) -> Option<&dyn AnyState> {
        if let Self::Coordinator(state) = self { Some(&**state) } else { None }
    }
}

/// Has the WAL keep the data of a durable entry, so that a segment may refer to it. `None` if it is not in the WAL.
pub(crate) fn keep_data(wal: &mut Wal, location: EntryLocation) -> Option<Extent> {
    let EntryFile::Wal(file) = location.file else { return None };
    let offset = location.offset + u64::from(location.context_length);
    wal.keep(file).then_some(Extent { file, offset, length: location.data_length })
}

/// The place of `part` in the WAL, given that of its entry's `data`. `None` if apply has built `part` instead of slicing
/// it from `data`, as it does for a transaction marker.
fn extent_of(part: &[u8], data: &[u8], extent: Extent) -> Option<Extent> {
    assert_eq!(data.len(), extent.length as usize, "the WAL has the data of an entry as it is applied");
    let start = part.as_ptr().addr().checked_sub(data.as_ptr().addr())?;
    let is_slice = !part.is_empty() && start + part.len() <= data.len();
    is_slice.then(|| Extent { offset: extent.offset + start as u64, length: part.len() as u32, ..extent })
}

fn output_of<M: StateMachine>(state: &mut M, entry: &Entry) -> OutputOf<M> {
    let mut out = ApplyOutput::default();
    state.apply(entry, &mut out);
    out
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let literal = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    literal.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "it says nothing".to_owned())
}

/// The command of a committed entry, from its payload.
pub(crate) fn entry_of(index: LogIndex, term: Term, context: &[u8], data: Bytes) -> Result<Entry, PoisonEntry> {
    match CommandHeader::decode(context) {
        Ok(header) => Ok(Entry { index, term, header, data }),
        Err(error) => Err(PoisonEntry { index, term, what: error.to_string() }),
    }
}

/// An entry that this build cannot apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PoisonEntry {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    /// The panic message or decoding error.
    pub(crate) what: String,
}

#[derive(Debug)]
pub(crate) enum ApplyFailure {
    PoisonEntry(PoisonEntry),
    Exit(Exit),
}

impl From<PoisonEntry> for ApplyFailure {
    fn from(poisonous: PoisonEntry) -> Self {
        Self::PoisonEntry(poisonous)
    }
}

pub(crate) fn encode_image(machine: &Machine) -> Bytes {
    machine.image().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        coordinator::batch::{Batch, ENTRY_KIND},
        ids::NodeId,
        metadata::{MetadataCommand, commands::AllocateProducerIds},
        partition::PartitionCommand,
        time::Wall,
    };

    #[test]
    fn every_machine_writes_its_image_at_the_highest_level_of_its_commands() {
        let metadata = MetadataCommand::AllocateProducerIds(AllocateProducerIds { node: NodeId(1), count: 1 });
        let partition = PartitionCommand::ExpireProducers { before: Wall(0) };
        let mut commands = vec![
            (MachineKind::METADATA, metadata.kind(), metadata.encode()),
            (MachineKind::PARTITION, partition.kind(), partition.into_data()),
        ];
        commands.extend(REGISTRY.iter().map(|known| (known.kind, ENTRY_KIND, Batch::default().encode())));
        let newer = FeatureLevel(FeatureLevel::ARTIFICIAL.0 + 1);
        for (machine, kind, data) in commands {
            let mut state = State::restore(machine, &State::empty(machine).unwrap().image()).unwrap();
            assert_eq!(state.level(), FeatureLevel::FIRST);
            for level in [newer, FeatureLevel::FIRST] {
                let header = CommandHeader { level, kind, ..CommandHeader::default() };
                state
                    .apply_to_state(&Entry { index: LogIndex(1), term: Term(1), header, data: data.clone() }, None)
                    .unwrap();
            }
            assert_eq!(State::restore(machine, &state.image()).unwrap_err(), ImageError::Version(newer.0.into()));
        }
        assert_eq!(State::empty(MachineKind(200)).unwrap_err(), ImageError::Kind(200));
    }
}
