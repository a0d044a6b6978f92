//! Tests of the encoding of transfer messages.

use kauri_base::ids::GroupId;
use proptest::prelude::*;

use super::{Refusal::*, *};

const HEADER: SnapshotPosition = SnapshotPosition { index: LogIndex(0x0102), term: Term(3) };
const ORIGIN: BatchOrigin =
    BatchOrigin { index: LogIndex(1), term: Term(2), hash: 3, milestone: 4, sender_term: Term(5) };
const END: LogEnd = LogEnd { next_offset: Offset(0x0304), bytes: 0x0506 };

fn request_of(body: RequestKind) -> PeerRequest {
    PeerRequest { group: GroupId(0xa1), from: ReplicaId(0xb2), to: ReplicaId(0xc3), number: 0xd4, body }
}

fn response_of(reply: Reply) -> PeerResponse {
    PeerResponse { group: GroupId(0xa1), from: ReplicaId(0xb2), to: ReplicaId(0xc3), number: 0xd4, reply }
}

fn head() -> SnapshotHead {
    SnapshotHead {
        history: History::default(),
        snapshot: SnapshotNumber(7),
        position: HEADER,
        membership: Membership::new([ReplicaId(2), ReplicaId(3)], [ReplicaId(9)]),
        removed: [ReplicaId(1)].into(),
        log_start: Offset(5),
        end: END,
        image_bytes: 0x0708,
        image_crc: 0x090a_0b0c,
    }
}

fn requests() -> Vec<PeerRequest> {
    let bodies = [
        RequestKind::Batches { from: Offset(0x0304), upper: Offset(0x0708), bytes_max: 0x0010_0000 },
        RequestKind::Snapshot,
        RequestKind::Image { snapshot: SnapshotNumber(7), offset: 0x0506, bytes_max: 9 },
        RequestKind::Installed { position: HEADER },
        RequestKind::GaveUp,
    ];
    bodies.into_iter().map(request_of).collect()
}

fn responses() -> Vec<PeerResponse> {
    let replies = [
        Reply::Batches { from: Offset(2), end: END, origin: ORIGIN, batches: vec![Bytes::from_static(b"batches")] },
        Reply::Snapshot(Box::new(head())),
        Reply::Image { snapshot: SnapshotNumber(7), offset: 0x0506, bytes: Bytes::from_static(b"image") },
        Reply::Ack,
    ];
    replies
        .into_iter()
        .chain([NotLeader, Busy, Gone, NotMember, NoBatches, Unreadable, TooLarge].map(Reply::Refused))
        .map(response_of)
        .collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn bytes_of(response: PeerResponse) -> Bytes {
    Bytes::from(response.encode().concat())
}

/// Nodes of other builds exchange these bytes: a change of the format is a new version.
#[test]
fn golden_bytes() {
    let head_of_all = "0100000000000000a100000000000000b200000000000000c300000000000000d4";
    let bodies = [
        "010000000000000304000000000000070800100000",
        "02",
        "030000000000000007000000000000050600000009",
        "0400000000000001020000000000000003",
        "05",
    ];
    let encoded: Vec<String> = requests().iter().map(|request| hex(&request.encode())).collect();
    assert_eq!(encoded, bodies.map(|body| format!("{head_of_all}{body}")));

    let snapshot = "02\
        000000000000000700000000000001020000000000000003\
        000000100100000000000000000a020203120109\
        000000010000000000000001\
        000000000000000500000000000003040000000000000506\
        0000000000000708090a0b0c\
        0000000c000000000000000000000000";
    let bodies = [
        "01000000000000000200000000000003040000000000000506\
        00000000000000010000000000000002000000000000000300000000000000040000000000000005\
        62617463686573",
        snapshot,
        "0300000000000000070000000000000506696d616765",
        "04",
        "0501",
        "0502",
        "0503",
        "0504",
        "0505",
        "0506",
        "0507",
    ];
    let encoded: Vec<String> = responses().into_iter().map(|response| hex(&bytes_of(response))).collect();
    assert_eq!(encoded, bodies.map(|body| format!("{head_of_all}{body}")));

    let announcement = Announcement { log_start: Offset(5), end: END };
    assert_eq!(hex(&announcement.encode()), "01000000000000000500000000000003040000000000000506");
}

#[test]
fn messages_round_trip() {
    for request in requests() {
        assert_eq!(PeerRequest::decode(&request.encode()), Ok(request));
    }
    for response in responses() {
        assert_eq!(PeerResponse::decode(&bytes_of(response.clone())), Ok(response));
    }
    let announcement = Announcement { log_start: Offset(5), end: END };
    assert_eq!(Announcement::decode(&announcement.encode()), Ok(announcement));
}

#[test]
fn the_payload_of_a_response_is_not_copied() {
    let payload = Bytes::from(vec![7; 100]);
    let parts =
        response_of(Reply::Batches { from: Offset(2), end: END, origin: ORIGIN, batches: vec![payload.clone()] })
            .encode();
    assert_eq!(parts.last().map(|part| part.as_ptr()), Some(payload.as_ptr()));
    let whole = Bytes::from(parts.concat());
    let Ok(PeerResponse { reply: Reply::Batches { batches, .. }, .. }) = PeerResponse::decode(&whole) else {
        panic!("expected a Batches response")
    };
    assert_eq!(batches[0].as_ptr(), whole[whole.len() - 100..].as_ptr());
}

#[test]
fn values_out_of_range_are_rejected() {
    let with = |change: fn(&mut SnapshotHead)| {
        let mut head = head();
        change(&mut head);
        PeerResponse::decode(&bytes_of(response_of(Reply::Snapshot(Box::new(head)))))
    };
    assert!(with(|_| ()).is_ok());
    assert!(with(|head| head.position.index = LogIndex(0)).is_err());
    assert!(with(|head| head.position.term = Term(u64::from(u32::MAX))).is_err());
    assert!(with(|head| head.removed = [ReplicaId(2)].into()).is_err(), "a member cannot also be removed");
    assert!(with(|head| head.log_start = Offset(0x0305)).is_err(), "a log starts before it ends");
    assert!(with(|head| head.image_bytes = u64::MAX).is_err(), "an oversized image is rejected");
    let installed = RequestKind::Installed { position: SnapshotPosition { index: LogIndex(1 << 60), term: Term(1) } };
    assert!(PeerRequest::decode(&request_of(installed).encode()).is_err());
    let before_all = RequestKind::Batches { from: Offset(-1), upper: Offset(1), bytes_max: 1 };
    assert!(PeerRequest::decode(&request_of(before_all).encode()).is_err());
    let mut later = request_of(RequestKind::Snapshot).encode().to_vec();
    later[0] = 2;
    assert!(PeerRequest::decode(&later).is_err(), "an unknown version is rejected");
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_rejected_or_round_trip(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), kind in 0..7u8) {
        if let Some(version) = bytes.first_mut() {
            *version = 1;
        }
        if let Some(at) = bytes.get_mut(33) {
            *at = kind;
        }
        if let Ok(request) = PeerRequest::decode(&bytes) {
            prop_assert_eq!(request.encode(), bytes.clone());
        }
        let bytes = Bytes::from(bytes);
        if let Ok(response) = PeerResponse::decode(&bytes) && !matches!(response.reply, Reply::Snapshot(_)) {
            prop_assert_eq!(bytes_of(response), bytes.clone());
        }
        let _ = Announcement::decode(&bytes);
    }

    #[test]
    fn a_truncated_message_is_an_error(which in 0..15usize, keep in 0.0..1.0f64) {
        let responses: Vec<Bytes> = responses().into_iter().map(bytes_of).collect();
        if let Some(request) = requests().get(which) {
            let bytes = request.encode();
            let cut = (bytes.len() as f64 * keep) as usize;
            prop_assert!(PeerRequest::decode(&bytes[..cut]).is_err());
        }
        if let Some(bytes) = responses.get(which).filter(|bytes| bytes[33] != 1 && bytes[33] != 3) {
            let cut = (bytes.len() as f64 * keep) as usize;
            prop_assert!(PeerResponse::decode(&bytes.slice(..cut)).is_err());
        }
    }
}
