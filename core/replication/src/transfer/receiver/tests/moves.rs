//! Transfers for moves, which a follower serves.

use kauri_base::limits::TRANSFER_IDLE_TIMEOUT;

use super::*;

const FOLLOWER: ReplicaId = ReplicaId(2);
const BATCHES: u64 = 2000;
const ROUND_TRIP: Duration = Duration::from_millis(10);

/// Runs a move, and returns its duration and the number of requests to the leader. `follower` turns the reply that the
/// leader would give into the follower's reply.
fn complete_move(follower: impl Fn(Reply) -> Option<Reply>) -> (Duration, usize) {
    let mut pair = Pair::new(BATCHES, b"image");
    pair.local.moving = Some(Move { follower: Some(FOLLOWER), response_bytes_max: MIB as usize });
    let (start, mut last_leader_request) = (pair.now, pair.now);
    while pair.status() == TransferStatus::UnderWay {
        assert!(pair.now.since(last_leader_request) < TRANSFER_IDLE_TIMEOUT, "the leader would end the transfer");
        let request = pair.next_request();
        pair.now = pair.now + ROUND_TRIP;
        let Some(request) = request else { continue };
        let mut reply = Some(pair.reply(request.body));
        if request.to == FOLLOWER {
            assert!(matches!(request.body, RequestKind::Batches { .. }));
            reply = reply.and_then(&follower);
        } else {
            last_leader_request = pair.now;
            let missing = BATCHES * MIB - pair.local.log.unwrap().bytes;
            assert!(
                request.body != RequestKind::Snapshot || missing <= TRANSFER_DELTA_BYTES_MAX,
                "a snapshot pins the WAL"
            );
        }
        let taken = reply.and_then(|reply| pair.deliver(&request, reply));
        assert!(!matches!(taken, Some(ReceiverAction::Begin(..))), "the leader has all batches");
    }
    assert_eq!((pair.status(), pair.local.log.unwrap().bytes), (TransferStatus::Complete, BATCHES * MIB));
    (pair.now.since(start), pair.sent.iter().filter(|request| request.to != FOLLOWER).count())
}

#[test]
fn a_follower_serves_nearly_everything_as_fast_as_the_caller_allows() {
    let (took, to_leader) = complete_move(Some);
    assert!(took.as_secs() == 20 && to_leader < 20, "{took:?}, {to_leader} requests to the leader");
}

#[test]
fn the_leader_takes_over_from_a_failing_follower() {
    let behind = |reply| {
        let Reply::Batches { from, .. } = reply else { return None };
        Some(Reply::Batches { from, end: LogEnd::default(), origin: BatchOrigin::default(), batches: Vec::new() })
    };
    let followers: [fn(Reply) -> Option<Reply>; 6] = [
        |_| None,
        // A follower that does not serve moves.
        |_| Some(Reply::Refused(Refusal::NotLeader)),
        |_| Some(Reply::Refused(Refusal::Busy)),
        |_| Some(Reply::Refused(Refusal::Unreadable)),
        |_| {
            Some(Reply::LogStart(
                LogEnd { next_offset: Offset(BATCHES as i64), bytes: BATCHES * MIB },
                BatchOrigin::default(),
            ))
        },
        behind,
    ];
    for (number, follower) in followers.into_iter().enumerate() {
        let (took, _) = complete_move(follower);
        assert!(took.as_secs() <= 40, "follower {number}: {took:?}");
    }
}

#[test]
fn a_follower_is_not_asked_for_batches_that_the_leader_has_deleted() {
    let mut pair = Pair::new(BATCHES, b"image");
    pair.local.moving = Some(Move { follower: Some(FOLLOWER), response_bytes_max: MIB as usize });
    let begins = LogEnd { next_offset: Offset(BATCHES as i64), bytes: BATCHES * MIB };
    let mut follower_requests = 0;
    while follower_requests < 10 {
        pair.now = pair.now + ROUND_TRIP;
        let Some(request) = pair.next_request() else { continue };
        if request.to == FOLLOWER {
            assert_eq!(follower_requests, 0, "the follower gets no request for deleted batches");
            let reply = pair.reply(request.body);
            pair.deliver(&request, reply);
        } else {
            assert_eq!(
                pair.deliver(&request, Reply::LogStart(begins, BatchOrigin::default())),
                Some(ReceiverAction::Begin(begins, BatchOrigin::default()))
            );
            pair.receiver.pause(pair.now);
            follower_requests += 1;
        }
    }
}
