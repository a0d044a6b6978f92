//! The events that resume a waiting request.

use kauri_protocol::ErrorCode;

use crate::{
    coordinator::AnyReply,
    ids::{LeaderEpoch, NodeId, Offset},
    log::segment::Batches,
    metadata::{MetadataOutcome, Refusal},
    partition::{AppendError, AppendOutcome, Unmet},
    security::Verified,
    time::Wall,
};

/// An event that a pending request waits for.
#[derive(Debug)]
pub(crate) enum Event {
    /// A proposed batch was applied, or will not be as far as this node knows.
    Appended {
        part: u32,
        outcome: Result<AppendOutcome, ErrorCode>,
        /// The condition that has caused the error, if any.
        unmet: Option<Unmet>,
    },
    /// The partition's high watermark, read after a majority confirmed the leader (ReadIndex).
    Confirmed {
        part: u32,
        result: Result<Offset, ErrorCode>,
    },
    Read {
        part: u32,
        outcome: ReadOutcome,
    },
    LossChecked {
        verdict: LossVerdict,
    },
    /// A controller call has ended. If the command was applied, this node's image includes it.
    Controller {
        part: u32,
        outcome: Result<MetadataOutcome, ControllerError>,
    },
    /// This node's image includes everything committed before the read was requested.
    MetadataConfirmed,
    /// All reachable nodes have caught up with this node's image.
    AppliedEverywhere {
        unreachable: Vec<NodeId>,
    },
    /// The driver has verified a password or a token.
    Verified {
        result: Verified,
    },
    /// Producer ids arrived.
    ProducerIds,
    /// A coordinator's reply to a command, or an error.
    Coordinator {
        part: u32,
        outcome: Result<AnyReply, ErrorCode>,
    },
    /// The coordinator has decided a transaction that a client wanted aborted.
    Aborted {
        part: u32,
        result: Result<(), ErrorCode>,
    },
    /// A partition has applied the acknowledgements of a share consumer, or will not as far as this node knows.
    Settled {
        part: u32,
        result: Result<(), ErrorCode>,
    },
    /// The offsets of a share group in a partition; `None` if it has no state there.
    ShareOffsets {
        part: u32,
        result: Result<Option<ShareOffsets>, ErrorCode>,
    },
    /// A watched partition's high watermark or leader has changed.
    Woken,
    Deadline,
}

#[derive(Debug)]
pub(crate) enum ReadOutcome {
    Records(Batches),
    Found(Option<Found>),
    Failed(ErrorCode),
}

/// What new reads say about a part of the tier that is recorded as lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LossVerdict {
    Lost,
    /// The leader reads it again.
    Back,
    /// The leader's store lacks it, and that of this node has it.
    Elsewhere(NodeId),
    Unknown(String),
}

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct ShareOffsets {
        pub(crate) start: Offset,
        pub(crate) lag: u64,
        pub(crate) leader_epoch: LeaderEpoch,
    }
}

/// A record found by its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) offset: Offset,
    pub(crate) timestamp: Wall,
    pub(crate) leader_epoch: LeaderEpoch,
    /// The uncompressed size of its batch.
    pub(crate) searched_bytes: usize,
}

/// Why a command was refused, for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ControllerError {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
    /// The cause is [`Refusal::NodeRemoved`], which has no error code of its own.
    pub(crate) is_node_removed: bool,
}

impl ControllerError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), is_node_removed: false }
    }

    /// The error for a linearizable metadata read that timed out.
    pub(crate) fn not_confirmed() -> Self {
        Self::new(ErrorCode::RequestTimedOut, "the controller did not respond; nothing was done")
    }
}

impl From<ErrorCode> for ControllerError {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, code.message())
    }
}

impl From<Refusal> for ControllerError {
    fn from(refusal: Refusal) -> Self {
        let is_node_removed = matches!(refusal, Refusal::NodeRemoved(_));
        Self { code: refusal.code(), message: refusal.to_string(), is_node_removed }
    }
}

impl Event {
    pub(crate) fn appended(part: u32, result: Result<AppendOutcome, AppendError>) -> Self {
        let unmet = if let Err(AppendError::Unmet(unmet)) = result { Some(unmet) } else { None };
        Self::Appended { part, outcome: result.map_err(AppendError::code), unmet }
    }
}
