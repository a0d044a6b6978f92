//! The messages of a state transfer: the announcement in Raft's snapshot message, requests and responses.
//!
//! Requests and responses are control messages; large ones use the bulk lane. Invariant: decoding allocates no more
//! than the input's size, and rejects values out of range. A response's payload is a slice of the received frame.

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    ids::{LogIndex, Offset, ReplicaId, Term},
    limits::TRANSFER_IMAGE_BYTES_MAX,
};
use kauri_log::record::BatchOrigin;

use crate::{
    group::{History, Membership, SnapshotPosition},
    rpc::{self, offset},
};

const VERSION: u8 = 1;

record! {
    /// A batch boundary in a partition's log, usually its end.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct LogEnd where Self::check {
        pub next_offset: Offset,
        /// The size of all earlier batches. Equal on all replicas at the same offset.
        pub bytes: u64,
    }

    /// The data that a leader attaches to the Raft message that starts a transfer.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Announcement where Self::check {
        pub log_start: Offset,
        /// The end of the leader's applied batches; zeros for a group without segments.
        pub end: LogEnd,
    }

    /// Identifies a snapshot that a sender holds for a receiver. Valid within one process of the sender.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct SnapshotNumber(pub u64);
}

pub type PeerRequest = rpc::Request<RequestKind>;

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum RequestKind where Self::check {
        /// Requests whole applied batches from `from` up to `upper`: about `bytes_max` bytes, but at least one, if any.
        Batches { from: Offset, upper: Offset, bytes_max: u32 } = 1,
        /// Requests a snapshot of the current state. It replaces any earlier snapshot kept for the same receiver.
        Snapshot = 2,
        /// A part of the image of a snapshot.
        Image { snapshot: SnapshotNumber, offset: u64, bytes_max: u32 } = 3,
        /// The receiver has durably installed the snapshot at `position`.
        Installed { position: SnapshotPosition } = 4,
        /// The receiver abandons the transfer.
        GaveUp = 5,
    }
}

pub type PeerResponse = rpc::Response<Reply>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Whole batches in slices, none if the log ends at `from` or before it.
    Batches {
        from: Offset,
        end: LogEnd,
        origin: BatchOrigin,
        batches: Vec<Bytes>,
    },
    Snapshot(Box<SnapshotHead>),
    Image {
        snapshot: SnapshotNumber,
        offset: u64,
        bytes: Bytes,
    },
    /// The requested batches are deleted. The first remaining batch begins at this boundary.
    LogStart(LogEnd, BatchOrigin),
    /// Acknowledges [`RequestKind::Installed`] or [`RequestKind::GaveUp`].
    Ack,
    Refused(Refusal),
}

/// A snapshot's metadata, without its image and its batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHead {
    pub snapshot: SnapshotNumber,
    pub position: SnapshotPosition,
    /// The membership at `position`; it includes the receiver.
    pub membership: Membership,
    /// Former members of the group.
    pub removed: BTreeSet<ReplicaId>,
    pub log_start: Offset,
    /// Where the log ends at `position`; zeros for a group without segments.
    pub end: LogEnd,
    pub image_bytes: u64,
    /// CRC-32C of the whole image.
    pub image_crc: u32,
    /// The running hash and milestones up to `position`.
    pub history: History,
}

record! {
    /// Why a request is refused.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
    pub enum Refusal {
        #[error("the replica does not lead, or does not serve yet")]
        NotLeader = 1,
        #[error("too much is under way already")]
        Busy = 2,
        #[error("the snapshot is not kept any more")]
        Gone = 3,
        #[error("the replica that asks is not a member")]
        NotMember = 4,
        /// Offsets below the start of the log, beyond its end, or of a group without segments.
        #[error("there are no batches at this offset")]
        NoBatches = 5,
        #[error("the batches cannot be read from the disk")]
        Unreadable = 6,
        #[error("the state is larger than what can be transferred")]
        TooLarge = 7,
    }
}

impl Announcement {
    pub fn encode(&self) -> Bytes {
        self.to_versioned(VERSION).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Self::from_versioned(bytes, "the announcement of a state transfer", VERSION)
    }

    fn check(&self) -> Result<(), &'static str> {
        rpc::check_offset(self.log_start)
    }
}

impl LogEnd {
    fn check(&self) -> Result<(), &'static str> {
        rpc::check_offset(self.next_offset)
    }
}

impl Codec for SnapshotPosition {
    const BYTES_MIN: usize = 16;

    fn encode(&self, out: &mut Vec<u8>) {
        self.index.encode(out);
        self.term.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let position = Self { index: LogIndex(from.u64()?), term: Term(from.u64()?) };
        let is_valid_position =
            (1..1 << 60).contains(&position.index.0) && (1..=i32::MAX as u64).contains(&position.term.0);
        if is_valid_position { Ok(position) } else { Err(CodecError::Value("a place in a log")) }
    }
}

impl RequestKind {
    fn check(&self) -> Result<(), &'static str> {
        match *self {
            Self::Batches { from, upper, .. } => rpc::check_offset(from.min(upper)),
            Self::Snapshot | Self::Image { .. } | Self::Installed { .. } | Self::GaveUp => Ok(()),
        }
    }
}

impl rpc::ResponseBody for Reply {
    fn encode(self, out: &mut Vec<u8>) -> Vec<Bytes> {
        match self {
            Self::Batches { from, end, origin, batches } => {
                out.put_u8(1);
                out.put_i64(from.0);
                end.encode(out);
                origin.words().into_iter().for_each(|word| out.put_u64(word));
                batches
            }
            Self::Snapshot(head) => {
                out.put_u8(2);
                head.encode(out);
                Vec::new()
            }
            Self::Image { snapshot, offset, bytes } => {
                out.put_u8(3);
                out.put_u64(snapshot.0);
                out.put_u64(offset);
                vec![bytes]
            }
            Self::Ack => {
                out.put_u8(4);
                Vec::new()
            }
            Self::Refused(refusal) => {
                out.put_u8(5);
                refusal.encode(out);
                Vec::new()
            }
            Self::LogStart(at, origin) => {
                out.put_u8(6);
                at.encode(out);
                origin.words().into_iter().for_each(|word| out.put_u64(word));
                Vec::new()
            }
        }
    }

    fn decode(from: &mut Decoder<'_>, bytes: &Bytes) -> Result<Self, CodecError> {
        let reply = match from.u8()? {
            1 => {
                let (at, end) = (offset(from)?, LogEnd::decode(from)?);
                let origin = BatchOrigin::from_words(|| from.u64())?;
                let batches = rest(bytes, from)?;
                Self::Batches {
                    from: at,
                    end,
                    origin,
                    batches: if batches.is_empty() { Vec::new() } else { vec![batches] },
                }
            }
            2 => Self::Snapshot(Box::new(SnapshotHead::decode(from)?)),
            3 => {
                let (snapshot, offset) = (SnapshotNumber(from.u64()?), from.u64()?);
                Self::Image { snapshot, offset, bytes: rest(bytes, from)? }
            }
            4 => Self::Ack,
            5 => Self::Refused(from.read()?),
            6 => Self::LogStart(LogEnd::decode(from)?, BatchOrigin::from_words(|| from.u64())?),
            _ => return Err(CodecError::Value("the kind of a response")),
        };
        Ok(reply)
    }
}

/// The remaining bytes, as a slice of the message.
fn rest(bytes: &Bytes, from: &mut Decoder<'_>) -> Result<Bytes, CodecError> {
    Ok(bytes.slice_ref(from.take(from.remaining())?))
}

impl SnapshotHead {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.snapshot.0);
        self.position.encode(out);
        out.put_counted(&self.membership.encode());
        self.removed.encode(out);
        out.put_i64(self.log_start.0);
        self.end.encode(out);
        out.put_u64(self.image_bytes);
        out.put_u32(self.image_crc);
        out.put_counted(&self.history.encode());
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let (snapshot, position) = (SnapshotNumber(from.u64()?), SnapshotPosition::decode(from)?);
        let membership =
            Membership::decode(from.counted()?).map_err(|_| CodecError::Value("the membership of a snapshot"))?;
        let removed: BTreeSet<ReplicaId> = from.read()?;
        if removed.iter().any(|replica| membership.contains(*replica)) {
            return Err(CodecError::Value("a member that was removed"));
        }
        let (log_start, end) = (offset(from)?, LogEnd::decode(from)?);
        let (image_bytes, image_crc) = (from.u64()?, from.u32()?);
        if image_bytes > TRANSFER_IMAGE_BYTES_MAX as u64 || log_start > end.next_offset {
            return Err(CodecError::Value("the bounds of a snapshot"));
        }
        let history = History::decode(from.counted()?, position.index)?;
        Ok(Self { snapshot, position, membership, removed, log_start, end, image_bytes, image_crc, history })
    }
}

#[cfg(test)]
mod tests;
