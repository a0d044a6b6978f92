//! The messages of an entry repair, and their encoding.
//!
//! They are control messages; large ones use the bulk lane. Invariant: decoding is bounded by the input's size and the
//! largest entry. A response's payload is a slice of the received frame.

use bytes::Bytes;
use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    limits::RAFT_ENTRY_BYTES_MAX,
};

use crate::{
    group::{FaultyEntry, Payload, SnapshotPosition},
    rpc,
};

pub type PeerRequest = rpc::Request<FaultyEntry>;

pub type PeerResponse = rpc::Response<Reply>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Payload(Payload),
    Refused(Refusal),
}

record! {
    /// Why a response has no payload.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
    pub enum Refusal {
        /// The entry is only available through a snapshot.
        #[error("the entry is applied and no longer in the log")]
        Compacted = 1,
        #[error("the payload is lost here, too")]
        Lost = 2,
        #[error("the log holds no such entry")]
        Absent = 3,
        #[error("too much is under way already")]
        Busy = 4,
    }
}

impl Codec for FaultyEntry {
    const BYTES_MIN: usize = 20;

    fn encode(&self, out: &mut Vec<u8>) {
        self.index.encode(out);
        self.term.encode(out);
        self.crc.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let SnapshotPosition { index, term } = from.read()?;
        Ok(Self { index, term, crc: from.read()? })
    }
}

impl rpc::ResponseBody for Reply {
    fn encode(self, out: &mut Vec<u8>) -> Vec<Bytes> {
        match self {
            Self::Payload(Payload { context, data }) => {
                out.put_u8(1);
                out.put_u32(u32::try_from(context.len()).expect("an entry is far below 4 GiB"));
                vec![context, data]
            }
            Self::Refused(refusal) => {
                out.put_u8(2);
                refusal.encode(out);
                Vec::new()
            }
        }
    }

    fn decode(from: &mut Decoder<'_>, bytes: &Bytes) -> Result<Self, CodecError> {
        let reply = match from.u8()? {
            1 => {
                let context_length = from.u32()? as usize;
                if from.remaining() > RAFT_ENTRY_BYTES_MAX {
                    return Err(CodecError::Value("the length of a payload"));
                }
                let context = bytes.slice_ref(from.take(context_length)?);
                let data = bytes.slice_ref(from.take(from.remaining())?);
                Self::Payload(Payload { context, data })
            }
            2 => Self::Refused(from.read()?),
            _ => return Err(CodecError::Value("the kind of a response")),
        };
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::ids::{GroupId, LogIndex, ReplicaId, Term};
    use proptest::prelude::*;

    use super::*;

    fn request_of() -> PeerRequest {
        let entry = FaultyEntry { index: LogIndex(5), term: Term(6), crc: 7 };
        PeerRequest { group: GroupId(1), from: ReplicaId(2), to: ReplicaId(3), number: 4, body: entry }
    }

    fn response_of(reply: Reply) -> PeerResponse {
        PeerResponse { group: GroupId(1), from: ReplicaId(3), to: ReplicaId(2), number: 4, reply }
    }

    fn payload() -> Reply {
        Reply::Payload(Payload { context: Bytes::from_static(b"ctx"), data: Bytes::from_static(b"data") })
    }

    /// Nodes of different builds exchange these bytes: a change needs a new version.
    #[test]
    fn golden_bytes() {
        let eight = u64::to_be_bytes;
        let head = [&[1][..], &eight(1), &eight(2), &eight(3), &eight(4)].concat();
        let golden = [&head[..], &eight(5), &eight(6), &[0, 0, 0, 7]].concat();
        assert_eq!(request_of().encode(), golden);
        assert_eq!(PeerRequest::decode(&golden), Ok(request_of()));

        let head = [&[1][..], &eight(1), &eight(3), &eight(2), &eight(4)].concat();
        let golden = Bytes::from([&head[..], &[1, 0, 0, 0, 3], b"ctxdata"].concat());
        assert_eq!(response_of(payload()).encode().concat(), golden);
        assert_eq!(PeerResponse::decode(&golden), Ok(response_of(payload())));
        for (refusal, number) in [(Refusal::Compacted, 1), (Refusal::Lost, 2), (Refusal::Absent, 3), (Refusal::Busy, 4)]
        {
            let golden = Bytes::from([&head[..], &[2, number]].concat());
            assert_eq!(response_of(Reply::Refused(refusal)).encode().concat(), golden);
            assert_eq!(PeerResponse::decode(&golden), Ok(response_of(Reply::Refused(refusal))));
        }
    }

    #[test]
    fn malformed_messages_are_rejected() {
        let bytes = request_of().encode();
        for end in 0..bytes.len() {
            assert!(PeerRequest::decode(&bytes[..end]).is_err());
        }
        assert!(PeerRequest::decode(&[&bytes[..], &[0]].concat()).is_err());
        let nowhere = PeerRequest { body: FaultyEntry { index: LogIndex(0), ..request_of().body }, ..request_of() };
        assert!(PeerRequest::decode(&nowhere.encode()).is_err());
        let long = Payload { context: Bytes::new(), data: Bytes::from(vec![0; RAFT_ENTRY_BYTES_MAX + 1]) };
        assert!(PeerResponse::decode(&response_of(Reply::Payload(long)).encode().concat().into()).is_err());
    }

    proptest! {
        #[test]
        fn damaged_bytes_never_panic(at in 0usize..50, value: u8, cut in 0usize..60) {
            let mut bytes = response_of(payload()).encode().concat();
            let position = at % bytes.len();
            bytes[position] = value;
            bytes.truncate(cut);
            let _ = PeerResponse::decode(&bytes.clone().into());
            let _ = PeerRequest::decode(&bytes);
        }
    }
}
