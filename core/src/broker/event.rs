//! What the broker tells a request that waits.

use kauri_protocol::ErrorCode;

use super::{controller_client::ControllerError, logs::ReadOutcome};
use crate::{
    coordinator::AnyReply,
    ids::{NodeId, Offset},
    metadata::MetadataOutcome,
    partition::AppendOutcome,
    security::Verified,
};

/// Something a pending request waited for.
#[derive(Debug)]
pub enum Event {
    /// A proposed batch was applied, or will not be as far as this node knows.
    Appended { part: u32, outcome: Result<AppendOutcome, ErrorCode> },
    /// The partition's high watermark, read after a majority confirmed the leader (ReadIndex).
    Confirmed { part: u32, result: Result<Offset, ErrorCode> },
    /// Bytes came from the disk.
    Read { part: u32, outcome: ReadOutcome },
    /// The metadata group's leader answered, and this node's image shows what it answered.
    Controller { part: u32, outcome: Result<MetadataOutcome, ControllerError> },
    /// This node's image holds everything that was decided before it was asked for.
    MetadataConfirmed,
    /// Every other node serves the image that this one had, except those that cannot be reached.
    AppliedEverywhere { unreachable: Vec<NodeId> },
    /// The driver has verified a password or a token.
    Verified { result: Verified },
    /// Producer ids arrived.
    ProducerIds,
    /// A coordinator's reply to a command, or why this node cannot tell.
    Coordinator { part: u32, outcome: Result<AnyReply, ErrorCode> },
    /// The coordinator has decided a transaction that a client wanted aborted.
    Aborted { part: u32, result: Result<(), ErrorCode> },
    /// The high watermark of a partition it waits for has moved, or the partition is led elsewhere now.
    Woken,
    /// The time the client gave is over.
    Deadline,
}
