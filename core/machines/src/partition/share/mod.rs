//! What share groups (KIP-932) have done with the records of one partition.
//!
//! [`ShareStates`] is replicated with the partition. [`Locks`] is the leader's memory of who holds which record. Both
//! work on ranges of offsets, never on single records. See docs/design/share-groups.md.

mod delays;
mod locks;
mod ranges;
mod state;
#[cfg(test)]
mod tests;

pub use locks::{Acknowledgement, Demand, Holder, Locks, Room, Selection, Settings};
pub use ranges::{Ranges, Span};
pub use state::{
    Cause, Change, Changes, IMPORTED_BYTES_MAX, Letter, Lockable, ShareAction, ShareCommand, ShareRanges, ShareState,
    ShareStates, Start, StateChange, StateEpoch, StateReply,
};
