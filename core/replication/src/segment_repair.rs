//! The messages by which replicas repair each other's segments.
//!
//! A request names a range of the partition's bytes, which are the same on all replicas. Invariant: decoding allocates
//! no more than the input's size, and segment bytes are a slice of the received frame.

use bytes::Bytes;
use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::Offset,
};

use crate::rpc;

pub type PeerRequest = rpc::Request<RangeRequest>;

record! {
    /// A request about a byte range of a partition.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct RangeRequest where Self::check {
        pub kind: RequestKind,
        pub position: u64,
        pub bytes: u64,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum RequestKind {
        /// The bytes of the range, or a prefix of them.
        Bytes = 1,
        /// The bytes of the range even if they are damaged. Used when no replica has an intact copy.
        UnverifiedBytes = 3,
        /// The checksum of the segment that covers exactly this range.
        Digest = 2,
    }
}

pub type PeerResponse = rpc::Response<Reply>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// At least one byte of the range, in slices.
    Bytes(Vec<Bytes>),
    /// The segment's CRC-32C.
    Digest(u32),
    /// The range is missing, incomplete, not loaded yet or damaged on this replica.
    Unavailable,
    /// The range is deleted here. The first remaining batch has this offset and byte position.
    LogStart { offset: Offset, position: u64 },
    /// The replica is serving too many requests.
    Busy,
}

impl RangeRequest {
    fn check(&self) -> Result<(), &'static str> {
        let is_valid = self.bytes > 0 && self.position.checked_add(self.bytes).is_some_and(|end| end <= 1 << 62);
        if is_valid { Ok(()) } else { Err("a place in a partition") }
    }
}

impl rpc::ResponseBody for Reply {
    fn encode(self, out: &mut Vec<u8>) -> Vec<Bytes> {
        match self {
            Self::Bytes(slices) => {
                out.put_u8(1);
                slices
            }
            Self::Digest(crc) => {
                out.put_u8(2);
                out.put_u32(crc);
                Vec::new()
            }
            Self::Unavailable => {
                out.put_u8(3);
                Vec::new()
            }
            Self::Busy => {
                out.put_u8(4);
                Vec::new()
            }
            Self::LogStart { offset, position } => {
                out.put_u8(5);
                out.put_i64(offset.0);
                out.put_u64(position);
                Vec::new()
            }
        }
    }

    fn decode(from: &mut Decoder<'_>, bytes: &Bytes) -> Result<Self, CodecError> {
        let reply = match from.u8()? {
            1 => {
                let slice = bytes.slice_ref(from.take(from.remaining())?);
                if slice.is_empty() {
                    return Err(CodecError::Value("a response without bytes"));
                }
                Self::Bytes(vec![slice])
            }
            2 => Self::Digest(from.u32()?),
            3 => Self::Unavailable,
            4 => Self::Busy,
            5 => Self::LogStart { offset: Offset(from.i64()?), position: from.u64()? },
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
        let (from, to) = (ReplicaId(2), ReplicaId(3));
        PeerRequest {
            group: GroupId(1),
            from,
            to,
            number: 4,
            body: RangeRequest { position: 65_536, bytes: 131_072, kind: body },
        }
    }

    fn response_of(reply: Reply) -> PeerResponse {
        PeerResponse { group: GroupId(1), from: ReplicaId(3), to: ReplicaId(2), number: 4, reply }
    }

    #[test]
    fn golden_bytes() {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let head = "01000000000000000100000000000000020000000000000003000000000000000401";
        let range_hex = "00000000000100000000000000020000";
        assert_eq!(hex(&request_of(RequestKind::Bytes).encode()), format!("{head}{range_hex}"));
        let bytes = response_of(Reply::Digest(0x0102_0304)).encode().concat();
        let head = "0100000000000000010000000000000003000000000000000200000000000000040201020304";
        assert_eq!(hex(&bytes), head);
    }

    #[test]
    fn messages_round_trip() {
        for body in [RequestKind::Bytes, RequestKind::Digest, RequestKind::UnverifiedBytes] {
            assert_eq!(PeerRequest::decode(&request_of(body).encode()), Ok(request_of(body)));
        }
        let bytes = Reply::Bytes(vec![Bytes::from_static(b"chunk")]);
        let begins = Reply::LogStart { offset: Offset(8), position: 9 };
        for reply in [bytes, Reply::Digest(7), Reply::Unavailable, Reply::Busy, begins] {
            let encoded = Bytes::from(response_of(reply.clone()).encode().concat());
            assert_eq!(PeerResponse::decode(&encoded), Ok(response_of(reply)));
        }
        assert!(PeerResponse::decode(&Bytes::from(response_of(Reply::Bytes(Vec::new())).encode().concat())).is_err());
        let endless = PeerRequest {
            body: RangeRequest { position: u64::MAX, bytes: 1, kind: RequestKind::Bytes },
            ..request_of(RequestKind::Bytes)
        };
        assert!(PeerRequest::decode(&endless.encode()).is_err());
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
