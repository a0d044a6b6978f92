//! The state machine of one partition, which accepts or rejects batches and assigns their offsets.
//!
//! Invariant: everything is decided when an entry is applied, by all replicas alike; offsets are dense in the order of
//! the log and never given twice. Stateless checks run before a batch is proposed ([`validate`]). Does not store
//! batches: an accepted one is handed to its owner as an [`kauri_log::segment::AppliedBatch`].

mod aborted;
mod compactions;
mod conditions;
mod epochs;
mod gaps;
mod holds;
mod import;
mod losses;
mod manifest;
mod producers;
mod refused;
pub mod share;
mod state;
mod validate;
mod write_times;

pub use aborted::{Aborted, AbortedIndex};
pub use compactions::Compactions;
pub use conditions::{ConditionalRecord, KeyHash, Requirement, Unmet, UnmetCause};
pub use epochs::LeaderEpochs;
pub use gaps::{AbortScan, Gaps, Scanned};
pub use holds::{CutId, Hold, Holds};
pub use import::{Imported, SEGMENT_OFFSETS, check_import, validate_import};
pub use losses::{Loss, Losses};
pub use manifest::Manifest;
pub use producers::{KnownProducer, Producers, SequenceCheck};
pub use refused::RefusedBatches;
pub use state::{AppendError, AppendOutcome, ApplyConfig, PartitionCommand, PartitionState, ReplayStop, TierReplay};
pub use validate::{Conditions, Invalid, Rules, Valid, validate};
pub use write_times::WriteTimes;
