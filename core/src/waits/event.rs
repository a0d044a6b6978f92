//! What the broker tells a request that waits.

use kauri_protocol::ErrorCode;

use crate::{
    coordinator::AnyReply,
    ids::{LeaderEpoch, NodeId, Offset},
    log::segment::Batches,
    metadata::{MetadataOutcome, Refusal},
    partition::AppendOutcome,
    security::Verified,
    time::Wall,
};

/// Something a pending request waited for.
#[derive(Debug)]
pub(crate) enum Event {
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

/// What came from the disk.
#[derive(Debug)]
pub(crate) enum ReadOutcome {
    Records(Batches),
    Found(Option<Found>),
    Failed(ErrorCode),
}

/// A record found by its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) offset: Offset,
    pub(crate) timestamp: Wall,
    pub(crate) leader_epoch: LeaderEpoch,
}

/// Why a command was refused, for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ControllerError {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
}

impl ControllerError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// Whether this node's metadata are as new as the request could not be found out in time.
    pub(crate) fn not_confirmed() -> Self {
        Self::new(ErrorCode::RequestTimedOut, "the controller did not respond; nothing was done")
    }
}

impl From<ErrorCode> for ControllerError {
    fn from(code: ErrorCode) -> Self {
        Self { code, message: code.message().to_owned() }
    }
}

impl From<Refusal> for ControllerError {
    fn from(refusal: Refusal) -> Self {
        Self { code: refusal.code(), message: refusal.to_string() }
    }
}
