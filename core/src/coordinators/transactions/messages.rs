//! The peer messages for transactions. The layout is in docs/reference/peer-protocol.md.

use kauri_protocol::ErrorCode;

use crate::{
    codec::{Codec, CodecError, Decoder, Encode},
    coordinator::transaction::{Reply, TransactionCommand},
    ids::GroupId,
    participant::Marker,
};

pub(super) const VERSION: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// A request to the leader of `group`.
    Request {
        call: u64,
        group: GroupId,
        request: Request,
    },
    Response {
        call: u64,
        result: Result<Reply, ErrorCode>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// A command for a coordinator. The sender knows that the producer's transactions up to `after` have ended.
    Command { command: TransactionCommand, after: u64 },
    /// A marker for a participant, which responds when it has applied it.
    Marker(Marker),
}

impl Message {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let (Self::Request { call, .. } | Self::Response { call, .. }) = self;
        out.put_u64(*call);
        match self {
            Self::Request { group, request: Request::Command { command, after }, .. } => {
                out.put_u8(1);
                out.put_u64(group.0);
                command.encode(out);
                out.put_u64(*after);
            }
            Self::Request { group, request: Request::Marker(marker), .. } => {
                out.put_u8(2);
                out.put_u64(group.0);
                marker.encode(out);
            }
            Self::Response { result: Ok(reply), .. } => {
                out.put_u8(3);
                reply.encode(out);
            }
            Self::Response { result: Err(error), .. } => {
                out.put_u8(4);
                out.put_i16((*error).into());
            }
        }
    }
}

/// Decodes a frame: the version, followed by any number of messages.
pub(super) fn decode(frame: &[u8]) -> Result<Vec<Message>, CodecError> {
    let (mut from, mut messages) = (Decoder::new(frame), Vec::new());
    from.version("transaction messages", VERSION)?;
    while from.remaining() > 0 {
        let call = from.u64()?;
        messages.push(match from.u8()? {
            1 => Message::Request {
                call,
                group: GroupId(from.u64()?),
                request: Request::Command { command: TransactionCommand::decode(&mut from)?, after: from.u64()? },
            },
            2 => {
                let group = GroupId(from.u64()?);
                Message::Request { call, group, request: Request::Marker(Marker::decode(&mut from)?) }
            }
            3 => Message::Response { call, result: Ok(Reply::decode(&mut from)?) },
            4 => Message::Response { call, result: Err(from.i16()?.into()) },
            _ => return Err(CodecError::Value("the kind of a transaction message")),
        });
    }
    Ok(messages)
}
