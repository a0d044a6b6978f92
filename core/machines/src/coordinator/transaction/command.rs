//! The commands of the transaction coordinator and their replies. Both also travel between nodes.

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Tagged},
    ids::{GroupId, LogIndex, ProducerId, UserId},
};
use kauri_protocol::ErrorCode;

use super::TransactionalId;
use crate::participant::ProducerIdentity;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionCommand {
    /// Empty for [`Action::Resolve`]: participants know only producer ids.
    pub id: TransactionalId,
    pub action: Action,
}

record! {
    /// `spare` is an unused producer id, for a transactional id that is new or has run out of epochs.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Action {
        /// InitProducerId: starts a producer, or resumes `expected` after an error, and aborts any open transaction. A
        /// new transactional id gets the producer id `spare` (epoch 0 except in simulations). The first `user` owns the
        /// id.
        Init {
            expected: Option<ProducerIdentity>,
            timeout_ms: u32,
            spare: ProducerIdentity,
            user: Option<UserId>,
        } = INIT,
        /// Adds participants, opening a transaction if needed. If `adds` is false, only checks that they are already in
        /// it.
        Join { producer: ProducerIdentity, participants: Vec<GroupId>, adds: bool } = 2,
        /// Commits or aborts. With `spare` it also bumps the epoch (transaction version 2).
        End { producer: ProducerIdentity, is_commit: bool, spare: Option<ProducerId> } = 3,
        /// The transaction has timed out.
        Expire { number: u64 } = 4,
        /// Replicates the transaction's age, so that the next leader continues its timeout.
        Age { number: u64, age_ms: u32 } = 9,
        /// Every participant has applied the marker.
        Complete { number: u64 } = 5,
        /// Expires the transactional id, unless it has changed after this log index.
        Forget { changed: LogIndex } = 6,
        /// A participant asks how a transaction ended. If `aborts` is set, an open transaction is aborted as if timed
        /// out.
        Resolve { producer: ProducerIdentity, number: u64, aborts: bool } = 7,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Reply {
        Done = 1,
        /// The identity for the next transaction.
        Producer(ProducerIdentity) = 2,
        /// The number of the open transaction.
        Joined(u64) = 3,
        /// The transaction's result. The coordinator will send no further marker.
        Ended { is_commit: bool } = 4,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the transactional id is unknown, or has another producer id")]
    UnknownProducer,
    #[error("a newer producer has the transactional id, or the transaction timed out")]
    Fenced,
    #[error("the markers of the previous transaction are not written yet")]
    Ending,
    #[error("the transaction is not open, lacks the partition, or ended the other way")]
    InvalidState,
    #[error("the coordinator holds as many transactional ids as it may, in all or of this user")]
    Full,
}

impl From<Refusal> for ErrorCode {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::UnknownProducer => Self::InvalidProducerIdMapping,
            Refusal::Fenced => Self::ProducerFenced,
            Refusal::Ending => Self::ConcurrentTransactions,
            Refusal::InvalidState => Self::InvalidTxnState,
            Refusal::Full => Self::PolicyViolation,
        }
    }
}

/// [`Action::Init`] is encoded with one of two tags, depending on whether it has a user.
const INIT: u8 = 1;
const INIT_WITH_USER: u8 = 8;

impl Codec for TransactionCommand {
    const BYTES_MIN: usize = TransactionalId::BYTES_MIN + Action::BYTES_MIN;

    fn encode(&self, out: &mut Vec<u8>) {
        self.id.encode(out);
        let Action::Init { expected, timeout_ms, spare, user } = &self.action else { return self.action.encode(out) };
        out.push(if user.is_some() { INIT_WITH_USER } else { INIT });
        expected.encode(out);
        timeout_ms.encode(out);
        spare.encode(out);
        user.iter().for_each(|user| user.encode(out));
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let id = from.read()?;
        let action = match from.u8()? {
            tag @ (INIT | INIT_WITH_USER) => Action::Init {
                expected: from.read()?,
                timeout_ms: from.read()?,
                spare: from.read()?,
                user: if tag == INIT_WITH_USER { Some(from.read()?) } else { None },
            },
            tag => Action::decode_fields(tag, from)?,
        };
        Ok(Self { id, action })
    }
}
