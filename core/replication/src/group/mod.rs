//! One Raft group as one replica sees it.
//!
//! Owns the raft-rs node, the log view that it reads, and the duties that raft-rs leaves to its user: ordering messages
//! after writes, validating messages, delivering committed entries, tracking the membership and confirming reads.
//!
//! Invariant: nothing else calls raft-rs. It panics on misuse and on malformed messages, and draws its election
//! timeouts from the operating system; [`Group`] prevents both. A `Group` shares no state with anything, so a caller
//! may contain a panic of one by dropping it.
//!
//! Does no I/O and has no clock: it returns records and messages, and the caller reports completed writes, received
//! messages and ticks. Payloads are opaque bytes.

mod apply;
mod changes;
mod divergence;
mod election_timeout;
mod faulty;
mod follower_reads;
#[allow(clippy::module_inception, reason = "the type this module is about has a file of its own")]
mod group;
mod held;
mod hibernation;
mod history;
mod log_reads;
mod log_view;
mod membership;
mod output;
mod payload;
mod pending_conf_changes;
mod persist_queue;
mod progress;
mod propose;
mod read_index;
mod ready;
mod section;
mod snapshot;
mod start;
mod step;
mod term_runs;
mod validate;

#[cfg(test)]
mod tests;

pub use apply::{ApplyError, Committed};
pub use changes::{MembershipError, MembershipStep};
pub use faulty::{Copy, Damage, FaultyEntry};
pub use group::Group;
pub use held::PayloadSource;
pub use history::{History, Milestone};
pub use log_view::LogView;
pub use membership::{Membership, MembershipDecodeError};
pub use output::{Fetch, GroupOutput, MembershipApplied, ReadyNumber, Role, RoleChange, Write};
pub use payload::Payload;
pub use pending_conf_changes::named_by_change;
pub use progress::{ReplicaProgress, ReplicationState};
pub use propose::{CHECKSUMMED_BYTES_MIN, ProposeError, TransferError};
pub use read_index::{ReadError, ReadToken};
pub use section::{EntryFileName, InlineEntry, SectionParts, SectionStartError};
pub use snapshot::{SnapshotError, SnapshotOffer, SnapshotOutcome, SnapshotPosition};
pub use start::{GroupStart, HardState, StartError, TERM_AT_CREATION};
pub use step::Refused;
pub use validate::Invalid;
