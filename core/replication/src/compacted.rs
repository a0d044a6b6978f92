//! The messages by which a replica copies a compacted file from another replica.
//!
//! The sender numbers its files, and a file never changes: a request gets the expected bytes, or the file is gone.
//! Invariant: decoding allocates no more than the input's size, and file bytes are a slice of the received frame.

use bytes::Bytes;
use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::Offset,
    limits::PARTITION_BYTES_MAX,
};
use kauri_log::segment::Offer;

use crate::rpc::{self, offset};

pub type PeerRequest = rpc::Request<RequestKind>;

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum RequestKind where Self::check {
        /// Asks the peer to offer a compacted file with all surviving records before this offset.
        Before(Offset) = 1,
        /// Requests bytes of a file, starting at byte position `position`.
        Bytes { file: u64, position: u64, bytes_max: u32 } = 2,
    }
}

pub type PeerResponse = rpc::Response<Reply>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Offer(Offer),
    /// Bytes of the requested file. Never empty.
    Bytes(Bytes),
    /// Everything before the offset is deleted.
    Deleted,
    /// The replica does not have the file, or cannot read it.
    Unavailable,
    /// The replica is serving too many requests.
    Busy,
}

impl RequestKind {
    fn check(&self) -> Result<(), &'static str> {
        match *self {
            Self::Before(offset) => rpc::check_offset(offset),
            Self::Bytes { .. } => Ok(()),
        }
    }
}

impl rpc::ResponseBody for Reply {
    fn encode(self, out: &mut Vec<u8>) -> Vec<Bytes> {
        let mut payload = None;
        match self {
            Self::Offer(Offer { number, until, data_bytes }) => {
                out.put_u8(1);
                out.put_u64(number);
                out.put_i64(until.0);
                out.put_u64(data_bytes);
            }
            Self::Bytes(bytes) => {
                out.put_u8(2);
                payload = Some(bytes);
            }
            Self::Deleted => out.put_u8(3),
            Self::Unavailable => out.put_u8(4),
            Self::Busy => out.put_u8(5),
        }
        Vec::from_iter(payload)
    }

    fn decode(from: &mut Decoder<'_>, bytes: &Bytes) -> Result<Self, CodecError> {
        let reply = match from.u8()? {
            1 => {
                let offer = Offer { number: from.u64()?, until: offset(from)?, data_bytes: from.u64()? };
                if offer.data_bytes > PARTITION_BYTES_MAX {
                    return Err(CodecError::Value("the length of a file"));
                }
                Self::Offer(offer)
            }
            2 => {
                let slice = bytes.slice_ref(from.take(from.remaining())?);
                if slice.is_empty() {
                    return Err(CodecError::Value("a response without bytes"));
                }
                Self::Bytes(slice)
            }
            3 => Self::Deleted,
            4 => Self::Unavailable,
            5 => Self::Busy,
            _ => return Err(CodecError::Value("the kind of a response")),
        };
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::ids::{GroupId, ReplicaId};
    use proptest::prelude::*;

    use super::*;

    fn request_of(body: RequestKind) -> PeerRequest {
        PeerRequest { group: GroupId(1), from: ReplicaId(2), to: ReplicaId(3), number: 4, body }
    }

    fn response_of(reply: Reply) -> PeerResponse {
        PeerResponse { group: GroupId(1), from: ReplicaId(3), to: ReplicaId(2), number: 4, reply }
    }

    #[test]
    fn golden_bytes() {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let head = "010000000000000001000000000000000200000000000000030000000000000004";
        assert_eq!(hex(&request_of(RequestKind::Before(Offset(7))).encode()), format!("{head}010000000000000007"));
        let head = "010000000000000001000000000000000300000000000000020000000000000004";
        let offer = Offer { number: 1, until: Offset(2), data_bytes: 3 };
        let bytes = response_of(Reply::Offer(offer)).encode().concat();
        assert_eq!(hex(&bytes), format!("{head}01000000000000000100000000000000020000000000000003"));
    }

    #[test]
    fn messages_round_trip() {
        for body in [RequestKind::Before(Offset(9)), RequestKind::Bytes { file: 1, position: 2, bytes_max: 3 }] {
            assert_eq!(PeerRequest::decode(&request_of(body).encode()), Ok(request_of(body)));
        }
        let offer = Offer { number: 1, until: Offset(2), data_bytes: 3 };
        let bytes = Reply::Bytes(Bytes::from_static(b"batches"));
        for reply in [Reply::Offer(offer), bytes, Reply::Deleted, Reply::Unavailable, Reply::Busy] {
            let encoded = Bytes::from(response_of(reply.clone()).encode().concat());
            assert_eq!(PeerResponse::decode(&encoded), Ok(response_of(reply)));
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let bytes = Bytes::from(bytes);
            if let Ok(request) = PeerRequest::decode(&bytes) {
                prop_assert_eq!(request.encode(), bytes.clone());
            }
            if let Ok(response) = PeerResponse::decode(&bytes) {
                prop_assert_eq!(response.encode().concat(), bytes.to_vec());
            }
        }
    }
}
