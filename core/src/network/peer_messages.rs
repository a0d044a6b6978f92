//! The kinds of control messages between nodes. Their numbers are part of the peer protocol.

use crate::{codec::CodecError, replication::peer::ControlKind};

macro_rules! peer_messages {
    ($($name:ident = $number:expr,)*) => {
        /// [`crate::broker`] routes each kind to the component that decodes it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u16)]
        pub(crate) enum PeerMessage {
            $($name = $number,)*
        }

        impl PeerMessage {
            pub(crate) fn of(kind: ControlKind) -> Option<Self> {
                [$(Self::$name),*].into_iter().find(|message| *message as u16 == kind.0)
            }
        }
    };
}

// `Peers` uses 9 itself.
peer_messages! {
    Formation = 1,
    Leaders = 2,
    Members = 3,
    Replaced = ControlKind::REPLACED.0,
    FullDisk = 5,
    ElectPreferred = 6,
    Load = 7,
    Traffic = 8,
    CommandRequest = 16,
    CommandResponse = 17,
    ReadIndexRequest = 18,
    ReadIndexResponse = 19,
    ImageVersion = 20,
    SnapshotRequest = 32,
    SnapshotResponse = 33,
    EntryRequest = 34,
    EntryResponse = 35,
    CompactedRequest = 36,
    CompactedResponse = 37,
    SegmentRequest = 40,
    SegmentResponse = 41,
    Verification = 44,
    ReadBack = 45,
    Transactions = 48,
    ShareGroups = 52,
    ShareClaims = 53,
    FollowerReports = 56,
    Verdict = 60,
}

/// The result of a message handler. The broker logs a malformed message and drops it.
pub(crate) type Decoded = Result<(), CodecError>;
