//! The commands of the transaction coordinator and their replies. Both also travel between nodes.

use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::{GroupId, LogIndex, ProducerId, UserId},
};
use kauri_protocol::ErrorCode;

use super::TransactionalId;
use crate::{coordinator::batch::Command, participant::ProducerIdentity};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionCommand {
    /// Empty for [`Action::Resolve`]: participants know only producer ids.
    pub id: TransactionalId,
    pub action: Action,
}

/// `spare` is an unused producer id, for an id that is new or has run out of epochs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A producer starts, or continues from `expected` after an error. It aborts an open transaction. A new id starts with
    /// `spare`, whose epoch is 0 except in simulations. The first `user` becomes the id's owner.
    Init { expected: Option<ProducerIdentity>, timeout_ms: u32, spare: ProducerIdentity, user: Option<UserId> },
    /// Opens a transaction if there is none, and adds participants to it. Without `adds` it only checks that they are in it.
    Join { producer: ProducerIdentity, participants: Vec<GroupId>, adds: bool },
    /// With `spare` it also raises the epoch (version 2 of transactions).
    End { producer: ProducerIdentity, is_commit: bool, spare: Option<ProducerId> },
    /// The transaction has timed out.
    Expire { number: u64 },
    /// Leaders have seen the transaction open for this long in all. The next one goes on from here.
    Age { number: u64, age_ms: u32 },
    /// Every participant has applied the marker.
    Complete { number: u64 },
    /// The id has not changed since this entry, which is long ago.
    Forget { changed: LogIndex },
    /// A participant asks how a transaction ended. With `aborts`, one that is still open times out now.
    Resolve { producer: ProducerIdentity, number: u64, aborts: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    Done,
    /// The identity for the next transaction.
    Producer(ProducerIdentity),
    /// The number of the open transaction.
    Joined(u64),
    /// The coordinator will send no further marker: the transaction ended like this.
    Ended {
        is_commit: bool,
    },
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

impl Command for TransactionCommand {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_text(&self.id);
        match &self.action {
            Action::Init { expected, timeout_ms, spare, user } => {
                out.put_u8(if user.is_some() { 8 } else { 1 });
                out.put_option(expected.as_ref(), ProducerIdentity::encode);
                out.put_u32(*timeout_ms);
                spare.encode(out);
                user.iter().for_each(|user| out.put_u64(user.0));
            }
            Action::Join { producer, participants, adds } => {
                out.put_u8(2);
                producer.encode(out);
                out.put_count(participants.len());
                participants.iter().for_each(|group| out.put_u64(group.0));
                out.put_bool(*adds);
            }
            Action::End { producer, is_commit, spare } => {
                out.put_u8(3);
                producer.encode(out);
                out.put_bool(*is_commit);
                out.put_option(*spare, |spare, out| out.put_i64(spare.0));
            }
            Action::Expire { number } => {
                out.put_u8(4);
                out.put_u64(*number);
            }
            Action::Age { number, age_ms } => {
                out.put_u8(9);
                out.put_u64(*number);
                out.put_u32(*age_ms);
            }
            Action::Complete { number } => {
                out.put_u8(5);
                out.put_u64(*number);
            }
            Action::Forget { changed } => {
                out.put_u8(6);
                out.put_u64(changed.0);
            }
            Action::Resolve { producer, number, aborts } => {
                out.put_u8(7);
                producer.encode(out);
                out.put_u64(*number);
                out.put_bool(*aborts);
            }
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let id = from.text()?.into();
        let action = match from.u8()? {
            kind @ (1 | 8) => Action::Init {
                expected: from.option(ProducerIdentity::decode)?,
                timeout_ms: from.u32()?,
                spare: ProducerIdentity::decode(from)?,
                user: if kind == 8 { Some(UserId(from.u64()?)) } else { None },
            },
            2 => Action::Join {
                producer: ProducerIdentity::decode(from)?,
                participants: from.list(8, |from| from.u64().map(GroupId))?,
                adds: from.bool()?,
            },
            3 => Action::End {
                producer: ProducerIdentity::decode(from)?,
                is_commit: from.bool()?,
                spare: from.option(|from| from.i64().map(ProducerId))?,
            },
            4 => Action::Expire { number: from.u64()? },
            5 => Action::Complete { number: from.u64()? },
            6 => Action::Forget { changed: LogIndex(from.u64()?) },
            7 => {
                Action::Resolve { producer: ProducerIdentity::decode(from)?, number: from.u64()?, aborts: from.bool()? }
            }
            9 => Action::Age { number: from.u64()?, age_ms: from.u32()? },
            _ => return Err(CodecError::Value("the kind of a transaction command")),
        };
        Ok(Self { id, action })
    }
}

impl Reply {
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Done => out.put_u8(1),
            Self::Producer(producer) => {
                out.put_u8(2);
                producer.encode(out);
            }
            Self::Joined(number) => {
                out.put_u8(3);
                out.put_u64(*number);
            }
            Self::Ended { is_commit } => out.put(&[4, u8::from(*is_commit)]),
        }
    }

    pub fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        match from.u8()? {
            1 => Ok(Self::Done),
            2 => ProducerIdentity::decode(from).map(Self::Producer),
            3 => from.u64().map(Self::Joined),
            4 => Ok(Self::Ended { is_commit: from.bool()? }),
            _ => Err(CodecError::Value("the kind of a transaction coordinator's reply")),
        }
    }
}
