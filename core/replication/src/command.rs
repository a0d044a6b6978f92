//! The interface between Raft entries and state machines.
//!
//! Owns the command header and the trait that every replicated state machine implements. The header is the entry's
//! context and the payload is its data, so a produced batch is never copied.
//!
//! Invariant: apply is a pure function of (state, entry). It knows no clock, configuration, metadata image or
//! randomness; whatever it needs from outside was put into the command by the leader that proposed it.

use std::convert::Infallible;

use bytes::Bytes;
use kauri_base::{
    codec::{self, Codec, CodecError, Decoder, Encode},
    ids::{FeatureLevel, GroupId, LogIndex, Offset, ReplicaId, Term},
    time::Wall,
};
use kauri_log::segment::AppliedBatch;

record! {
    /// Identifies a client request that waits at the proposing replica. Unique per replica and process.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct WaiterToken(pub u64);
}

impl WaiterToken {
    /// Nobody waits for this command.
    pub const NONE: Self = Self(0);
}

/// The header of every command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandHeader {
    /// The feature level whose format the command uses. Applying the command raises the group to this level.
    pub level: FeatureLevel,
    /// The command type. Each state machine numbers its own commands.
    pub kind: u8,
    /// The replica that proposed the command.
    pub origin: ReplicaId,
    /// The request that waits for the result at `origin`.
    pub token: WaiterToken,
    /// The proposer's wall clock: the only time that apply ever sees.
    pub stamp: Wall,
    /// The true maximum timestamp of a record batch whose header is wrong. Stored here to avoid copying the batch.
    pub correction: Option<i64>,
    /// The transaction that a record batch belongs to.
    pub transaction: Option<TransactionTag>,
    /// Set for an import, which has neither a correction nor a transaction.
    pub import: Option<ImportTag>,
}

record! {
    /// Names one transaction of a producer.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct TransactionTag {
        /// Grows with each transaction of a transactional id.
        pub number: u64,
        /// The Raft group of its coordinator.
        pub coordinator: GroupId,
        /// Kafka's transaction.version: 1 or 2 (KIP-890).
        pub version: u8,
    }

    /// The fields of an import besides its batches, which are the payload.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ImportTag {
        /// The import is applied only if the log ends here.
        pub from: Offset,
        /// The log start advances to this offset after the batches. If that is past the end, the end moves too.
        pub log_start: Offset,
        /// When the sender last knew that the copy lacks no tombstone.
        pub synced: Wall,
    }
}

/// Why an entry's context is not a valid command header. The replica halts at such an entry, and never skips it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("malformed command header: {0}")]
    Malformed(#[from] CodecError),
    #[error("it needs feature level {0}, and this build knows levels up to {newest}", newest = FeatureLevel::NEWEST.0)]
    Level(u8),
}

const HAS_CORRECTION: u8 = 1;
const HAS_TRANSACTION: u8 = 2;
const HAS_IMPORT: u8 = 4;

impl CommandHeader {
    /// Size of the longest encoded header.
    pub const BYTES_MAX: usize = 52;

    /// Level, kind, flags, origin, token and stamp, then the optional fields that the flags name; numbers big-endian.
    pub fn encode(&self) -> Bytes {
        let flags = self.correction.map_or(0, |_| HAS_CORRECTION)
            | self.transaction.map_or(0, |_| HAS_TRANSACTION)
            | self.import.map_or(0, |_| HAS_IMPORT);
        let mut out = Vec::with_capacity(Self::BYTES_MAX);
        out.put(&[self.level.0, self.kind, flags]);
        out.put_u64(self.origin.0);
        out.put_u64(self.token.0);
        out.put_i64(self.stamp.0);
        if let Some(correction) = self.correction {
            out.put_i64(correction);
        }
        if let Some(tag) = self.transaction {
            tag.encode(&mut out);
        }
        if let Some(tag) = self.import {
            tag.encode(&mut out);
        }
        out.into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let mut from = Decoder::new(bytes);
        let level = from.u8()?;
        let level = FeatureLevel::supported(level).ok_or(HeaderError::Level(level))?;
        let (kind, flags) = (from.u8()?, from.u8()?);
        if flags & !(HAS_CORRECTION | HAS_TRANSACTION) != 0 && flags != HAS_IMPORT {
            return Err(CodecError::Value("a flag").into());
        }
        let (origin, token, stamp) = (ReplicaId(from.u64()?), WaiterToken(from.u64()?), Wall(from.i64()?));
        let correction = if flags & HAS_CORRECTION == 0 { None } else { Some(from.i64()?) };
        let transaction = match flags & HAS_TRANSACTION {
            0 => None,
            _ => Some(TransactionTag::decode(&mut from)?),
        };
        let import = if flags == HAS_IMPORT { Some(from.read()?) } else { None };
        from.finish()?;
        Ok(Self { level, kind, origin, token, stamp, correction, transaction, import })
    }
}

/// A committed entry for a state machine. A new leader's empty entry and membership changes never reach apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub index: LogIndex,
    pub term: Term,
    pub header: CommandHeader,
    /// The command's payload; for a produce, the producer's record batch as it was sent.
    pub data: Bytes,
}

/// A replicated state machine. Its default is the state before the first command.
pub trait StateMachine: Default {
    /// The result of a command, for the client that waits for it.
    type Response;
    /// Work that the state asks of the group's leader, such as running a timer or proposing another command.
    type Intent;

    /// Applies the next entry, on every replica in log order, also during recovery. Only the proposer uses responses.
    fn apply(&mut self, entry: &Entry, out: &mut ApplyOutput<Self::Response, Self::Intent>);

    /// The leader's unfinished work. It is derived from the replicated state alone, so a new leader can resume it.
    fn on_leader(&self) -> Vec<Self::Intent>;

    /// The highest feature level of any applied command.
    fn level(&self) -> FeatureLevel;

    /// Writes the state in the format of [`StateMachine::level`].
    fn encode(&self, out: &mut Vec<u8>);

    fn decode(from: &mut Decoder<'_>, level: FeatureLevel) -> Result<Self, CodecError>;

    /// Encodes the feature level and the state. Replicas at the same applied index produce the same bytes.
    fn encode_image(&self, out: &mut Vec<u8>) {
        out.put_u8(self.level().0);
        self.encode(out);
    }

    fn restore_image(image: &[u8]) -> Result<Self, ImageError> {
        let mut from = Decoder::new(image);
        let level = from.version("an image", FeatureLevel::ARTIFICIAL.0).map(FeatureLevel);
        let state = level.and_then(|level| Self::decode(&mut from, level));
        state.and_then(|state| from.finish().map(|()| state)).map_err(|error| match error {
            CodecError::Version { found, .. } => ImageError::Version(found.into()),
            error => ImageError::Damaged { offset: image.len() - from.remaining(), error },
        })
    }

    /// A hash of the state, for comparing replicas in checks. Never used for decisions.
    fn state_hash(&self) -> u64 {
        let mut image = Vec::new();
        self.encode_image(&mut image);
        codec::hash(&image)
    }
}

/// The results of applying entries.
#[derive(Debug)]
pub struct ApplyOutput<R, I = Infallible> {
    pub responses: Vec<Response<R>>,
    pub intents: Vec<I>,
    /// Batches that a partition accepted, in the order of their offsets.
    pub batches: Vec<AppliedBatch>,
}

/// The result of a command. It is delivered only if origin, term and token match a request that waits at this replica.
#[derive(Debug, PartialEq, Eq)]
pub struct Response<R> {
    pub origin: ReplicaId,
    pub term: Term,
    pub token: WaiterToken,
    pub response: R,
}

impl<R, I> Default for ApplyOutput<R, I> {
    fn default() -> Self {
        Self { responses: Vec::new(), intents: Vec::new(), batches: Vec::new() }
    }
}

impl<R, I> ApplyOutput<R, I> {
    /// Responds to the request that `entry` was proposed for, if there is one.
    pub fn respond(&mut self, entry: &Entry, response: R) {
        if entry.header.token != WaiterToken::NONE {
            self.responses.push(Response {
                origin: entry.header.origin,
                term: entry.term,
                token: entry.header.token,
                response,
            });
        }
    }
}

/// Why an image cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    #[error("images of feature level {0} are unknown to this build")]
    Version(u16),
    #[error("state machines of kind {0} are unknown to this build")]
    Kind(u8),
    #[error("the image is damaged at byte {offset}: {error}")]
    Damaged { offset: usize, error: CodecError },
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: CommandHeader = CommandHeader {
        kind: 3,
        level: FeatureLevel(1),
        origin: ReplicaId(0x1112_1314_1516_1718),
        token: WaiterToken(0x2122_2324_2526_2728),
        stamp: Wall(-2),
        correction: None,
        transaction: None,
        import: None,
    };

    /// Entries on disk and replicas of other builds hold these bytes: a change of the format needs a new level.
    #[test]
    fn golden_bytes() {
        let fixed = [HEADER.origin.0, HEADER.token.0, u64::MAX - 1].map(u64::to_be_bytes).concat();
        let transaction = Some(TransactionTag { number: 5, coordinator: GroupId(6), version: 2 });
        let full = CommandHeader { correction: Some(4), transaction, ..HEADER };
        let optional = [4, 5, 6].map(u64::to_be_bytes).concat();
        let import = Some(ImportTag { from: Offset(4), log_start: Offset(5), synced: Wall(6) });
        for (header, golden) in [
            (HEADER, [&[1, 3, 0], &fixed[..]].concat()),
            (full, [&[1, 3, 3], &fixed[..], &optional, &[2]].concat()),
            (CommandHeader { import, ..HEADER }, [&[1, 3, 4], &fixed[..], &optional].concat()),
        ] {
            assert_eq!(header.encode(), golden);
            assert_eq!(CommandHeader::decode(&golden), Ok(header));
            assert!((0..golden.len()).all(|end| CommandHeader::decode(&golden[..end]).is_err()));
            assert!(CommandHeader::decode(&[&golden[..], &[0]].concat()).is_err());
        }
        assert_eq!(full.encode().len(), CommandHeader::BYTES_MAX);
    }

    #[test]
    fn a_newer_level_is_reported_whatever_bytes_follow() {
        let newer = FeatureLevel::ARTIFICIAL.0 + 1;
        assert_eq!(CommandHeader::decode(&[newer, 0]), Err(HeaderError::Level(newer)));
    }

    #[test]
    fn only_commands_with_a_waiter_get_a_response() {
        let entry = |token| Entry {
            index: LogIndex(5),
            term: Term(2),
            header: CommandHeader { token, ..HEADER },
            data: Bytes::new(),
        };
        let mut out = ApplyOutput::<_>::default();
        out.respond(&entry(WaiterToken::NONE), "nobody");
        out.respond(&entry(WaiterToken(9)), "somebody");
        assert_eq!(
            out.responses,
            [Response { origin: HEADER.origin, term: Term(2), token: WaiterToken(9), response: "somebody" }]
        );
    }
}
