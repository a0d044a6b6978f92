//! The envelope of requests and responses between two replicas of a group.
//!
//! Snapshots, entry repair, segment repair and copies of compacted files each define their bodies only. Invariant: the
//! payload of a response is neither copied when it is encoded nor when it is decoded. Does not send, retry or time out.

use bytes::Bytes;
use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    ids::{GroupId, Offset, ReplicaId},
};

const VERSION: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request<A> {
    pub group: GroupId,
    pub from: ReplicaId,
    pub to: ReplicaId,
    /// The correlation number, which the response repeats.
    pub number: u64,
    pub body: A,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response<R> {
    pub group: GroupId,
    pub from: ReplicaId,
    pub to: ReplicaId,
    pub number: u64,
    pub reply: R,
}

pub trait ResponseBody: Sized {
    /// Writes the fields, and returns the payload that follows them.
    fn encode(self, out: &mut Vec<u8>) -> Vec<Bytes>;
    /// Decodes from `from`, a decoder over `bytes`. The payload becomes a slice of `bytes`.
    fn decode(from: &mut Decoder<'_>, bytes: &Bytes) -> Result<Self, CodecError>;
}

impl<A: Codec> Request<A> {
    pub fn encode(&self) -> Bytes {
        let mut out = encode_head((self.group, self.from, self.to, self.number));
        self.body.encode(&mut out);
        out.into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut decoder = Decoder::new(bytes);
        let (group, from, to, number) = decode_head(&mut decoder)?;
        let body = A::decode(&mut decoder)?;
        decoder.finish()?;
        Ok(Self { group, from, to, number, body })
    }

    /// The response to this request.
    pub fn respond<R>(&self, reply: R) -> Response<R> {
        Response { group: self.group, from: self.to, to: self.from, number: self.number, reply }
    }
}

impl<R: ResponseBody> Response<R> {
    /// The parts to be sent one after the other.
    pub fn encode(self) -> Vec<Bytes> {
        let mut out = encode_head((self.group, self.from, self.to, self.number));
        let payload = self.reply.encode(&mut out).into_iter().filter(|slice| !slice.is_empty());
        std::iter::once(Bytes::from(out)).chain(payload).collect()
    }

    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let mut decoder = Decoder::new(bytes);
        let (group, from, to, number) = decode_head(&mut decoder)?;
        let reply = R::decode(&mut decoder, bytes)?;
        decoder.finish()?;
        Ok(Self { group, from, to, number, reply })
    }
}

type Head = (GroupId, ReplicaId, ReplicaId, u64);

fn encode_head((group, from, to, number): Head) -> Vec<u8> {
    let mut out = vec![VERSION];
    [group.0, from.0, to.0, number].into_iter().for_each(|field| out.put_u64(field));
    out
}

fn decode_head(from: &mut Decoder<'_>) -> Result<Head, CodecError> {
    from.version("a message between replicas", VERSION)?;
    Ok((GroupId(from.u64()?), ReplicaId(from.u64()?), ReplicaId(from.u64()?), from.u64()?))
}

pub(crate) fn offset(from: &mut Decoder<'_>) -> Result<Offset, CodecError> {
    let offset = from.read()?;
    check_offset(offset).map(|()| offset).map_err(CodecError::Value)
}

pub(crate) fn check_offset(offset: Offset) -> Result<(), &'static str> {
    if offset.0 >= 0 { Ok(()) } else { Err("an offset") }
}
