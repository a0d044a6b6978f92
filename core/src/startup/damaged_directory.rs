//! Decides whether a start that finds unexplained damage may abandon the directory's contents.
//!
//! A node that may have lost votes or acknowledgements must never use its old id. It first rereads everything, in case
//! an error was transient. Then it begins a new incarnation: its files move to `previous/`, and other nodes refill it.
//!
//! Invariant: a node never abandons data that lacks a majority on other nodes; its identity file records whether it
//! holds such data. Nor does it abandon data over a newer build's files, a failed write or a single failed read.

use crate::io::{DiskError, Exit, FileName};

/// The start-up error for a directory that needs an operator's decision.
pub(super) const NEEDS_OPERATOR: &str = "this disk lost what it had made durable, so this node must not go on as who it was; and \
    it has replicas of partitions or of the metadata that no majority of others has, so it does not give them up by itself: \
    move the directory away and keep it, because it may have the only copy of records (`kauri log dump` reads them). \
    Then start with an empty one, and follow `kauri doctor`";

/// Whether the error means that durable data is missing or unreadable.
pub(super) fn is_data_loss(exit: &Exit) -> bool {
    match exit {
        Exit::Damaged { .. } => true,
        Exit::DiskFailed { operation, file, error: DiskError::Io { .. } } => {
            *operation == "read" && *file != FileName::Identity.path()
        }
        Exit::DiskFailed { .. } | Exit::Refused(_) | Exit::Removed(_) | Exit::Restart(_) | Exit::Stopped => false,
    }
}
