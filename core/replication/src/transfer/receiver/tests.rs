//! Transfers between one receiver and scripted leaders.

use std::{collections::BTreeSet, time::Duration};

use kauri_base::{ids::Term, limits::TRANSFER_RATE_MIN};
use proptest::prelude::*;

use super::*;
use crate::{
    group::Membership,
    transfer::{
        message::SnapshotNumber,
        sender::{Ended, Sender},
    },
};

mod moves;

const GROUP: GroupId = GroupId(7);
const OWN: ReplicaId = ReplicaId(3);
/// The index of the first announced snapshot.
const TARGET: LogIndex = LogIndex(100);
const MIB: u64 = 1 << 20;

/// Leaders with a log of batches of one MiB (one offset each), and a receiver that appends what it is given.
struct Pair {
    now: Monotonic,
    receiver: Receiver,
    local: LocalReplica,
    numbers: u64,
    /// Where the leaders' logs end, in batches.
    end: u64,
    image: Bytes,
    sender: Sender,
    snapshots: u64,
    /// All requests sent, in order.
    sent: Vec<PeerRequest>,
}

impl Pair {
    fn new(end: u64, image: &'static [u8]) -> Self {
        let now = Monotonic(1_000_000_000);
        let log = Some(LogEnd { next_offset: Offset(0), bytes: 0 });
        Self {
            now,
            receiver: Receiver::new(now, GROUP, OWN, TARGET),
            local: LocalReplica {
                source: Some(ReplicaId(1)),
                commit: LogIndex(1),
                log,
                has_compacted: true,
                room: true,
                moving: None,
            },
            numbers: 0,
            end,
            image: Bytes::from_static(image),
            sender: Sender::default(),
            snapshots: 0,
            sent: Vec::new(),
        }
    }

    fn without_segments(image: &'static [u8]) -> Self {
        let mut pair = Self::new(0, image);
        pair.local.log = None;
        pair
    }

    fn next_request(&mut self) -> Option<PeerRequest> {
        let request = self.receiver.poll(self.now, &self.local, &mut self.numbers)?;
        self.sent.push(request);
        Some(request)
    }

    fn reply(&mut self, body: RequestKind) -> Reply {
        let end = LogEnd { next_offset: Offset(self.end as i64), bytes: self.end * MIB };
        match body {
            RequestKind::Batches { from, upper, .. } => {
                let is_available = from < end.next_offset.min(upper);
                let batches = is_available.then(|| Bytes::from(vec![0; MIB as usize])).into_iter().collect();
                Reply::Batches { from, end, origin: BatchOrigin::default(), batches }
            }
            RequestKind::Snapshot => {
                self.snapshots += 1;
                let head = self.head(LogIndex(100 + self.snapshots));
                self.sender.keep(self.now, OWN, &head, self.image.clone());
                Reply::Snapshot(Box::new(head))
            }
            RequestKind::Image { snapshot, offset, .. } => match self.sender.image(OWN, snapshot, offset, 4) {
                Some(bytes) => Reply::Image { snapshot, offset, bytes },
                None => Reply::Refused(Refusal::Gone),
            },
            RequestKind::Installed { position } => {
                self.sender.ended(OWN, Ended::Installed(position));
                Reply::Ack
            }
            RequestKind::GaveUp => Reply::Ack,
        }
    }

    fn head(&self, index: LogIndex) -> SnapshotHead {
        SnapshotHead {
            history: crate::group::History::default(),
            snapshot: SnapshotNumber(self.snapshots),
            position: SnapshotPosition { index, term: Term(1) },
            membership: Membership::new([ReplicaId(1), ReplicaId(2), OWN], []),
            removed: BTreeSet::new(),
            log_start: Offset(0),
            end: LogEnd { next_offset: Offset(self.end as i64), bytes: self.end * MIB },
            image_bytes: self.image.len() as u64,
            image_crc: crc32c::crc32c(&self.image),
        }
    }

    fn deliver(&mut self, request: &PeerRequest, reply: Reply) -> Option<ReceiverAction> {
        let PeerRequest { group, from, to, number, .. } = *request;
        let response = PeerResponse { group, from: to, to: from, number, reply };
        let taken = self.receiver.on_response(self.now, &self.local, response)?;
        if let ReceiverAction::Append { from, batches, .. } = &taken {
            let log = self.local.log.as_mut().unwrap();
            assert_eq!(*from, log.next_offset);
            log.next_offset = log.next_offset.plus(1);
            log.bytes += batches.len() as u64;
        }
        Some(taken)
    }

    /// Runs one request and its response, or advances time until one is due.
    fn step(&mut self) {
        match self.next_request() {
            Some(request) => {
                let reply = self.reply(request.body);
                assert!(self.deliver(&request, reply).is_some(), "the response matches the request");
            }
            None => {
                let wait = self.receiver.next_deadline().expect("an idle receiver has a deadline");
                assert!(wait > self.now, "the deadline is in the future");
                self.now = wait;
            }
        }
    }

    fn status(&self) -> TransferStatus {
        self.receiver.status(self.now, &self.local)
    }

    fn run_until_complete(&mut self) {
        for _ in 0..10_000 {
            if self.status() == TransferStatus::Complete {
                return;
            }
            self.step();
        }
        panic!("the transfer does not complete: {:?}", self.receiver);
    }

    /// The kinds of the sent requests, without consecutive repetitions.
    fn order(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self
            .sent
            .iter()
            .map(|request| match request.body {
                RequestKind::Batches { .. } => "batches",
                RequestKind::Snapshot => "snapshot",
                RequestKind::Image { .. } => "image",
                RequestKind::Installed { .. } => "installed",
                RequestKind::GaveUp => "gave up",
            })
            .collect();
        names.dedup();
        names
    }
}

#[test]
fn a_transfer_fetches_batches_then_the_snapshot_then_the_rest() {
    let mut pair = Pair::new(20, b"the image");
    while pair.order().last() != Some(&"snapshot") {
        pair.step();
    }
    assert_eq!(pair.local.log.unwrap().next_offset, Offset(12), "eight MiB are left for the delta");
    pair.run_until_complete();
    assert_eq!(pair.order(), ["batches", "snapshot", "image", "batches"]);
    assert_eq!(pair.local.log.unwrap().next_offset, Offset(20));
    assert_eq!(
        pair.sent.iter().filter(|sent| matches!(sent.body, RequestKind::Batches { .. })).count(),
        20,
        "no batch is requested twice"
    );

    let complete = pair.receiver.complete();
    assert_eq!((&complete.image[..], complete.head.position.index), (&b"the image"[..], LogIndex(101)));
    pair.receiver.installed(pair.now, complete.head.position);
    assert_eq!(pair.status(), TransferStatus::UnderWay);
    pair.step();
    assert_eq!(pair.order().last(), Some(&"installed"));
    assert_eq!(pair.status(), TransferStatus::Reported);
    assert!(pair.sender.is_empty(), "the sender releases the transfer");
}

#[test]
fn a_group_without_segments_fetches_an_image() {
    let mut pair = Pair::without_segments(b"0123456789");
    pair.run_until_complete();
    assert_eq!(pair.order(), ["snapshot", "image"]);
    assert_eq!(&pair.receiver.complete().image[..], b"0123456789");

    let mut empty = Pair::without_segments(b"");
    empty.run_until_complete();
    assert_eq!(empty.order(), ["snapshot"]);
}

#[test]
fn a_lost_response_is_retried_and_a_late_one_ignored() {
    let mut pair = Pair::new(20, b"");
    let lost = pair.next_request().unwrap();
    assert_eq!(pair.next_request(), None, "one request is in flight at a time");
    pair.now = pair.now + TRANSFER_RESPONSE_TIMEOUT;
    let again = pair.next_request().unwrap();
    let (RequestKind::Batches { from, .. }, RequestKind::Batches { from: first, .. }) = (&again.body, &lost.body)
    else {
        panic!("expected two Batches requests, got {again:?} after {lost:?}")
    };
    assert_eq!(from, first);
    let reply = pair.reply(lost.body);
    assert_eq!(pair.deliver(&lost, reply.clone()), None, "a late response is ignored");
    assert!(pair.deliver(&again, reply.clone()).is_some());
    assert_eq!(pair.deliver(&again, reply), None, "a duplicate response is ignored");
}

#[test]
fn a_batch_that_is_too_large_to_arrive_in_time_is_taken_once() {
    let mut pair = Pair::new(200, b"");
    let slow = pair.next_request().unwrap();
    let Reply::Batches { from, end, .. } = pair.reply(slow.body) else { panic!("{slow:?}") };
    let reply =
        Reply::Batches { from, end, origin: BatchOrigin::default(), batches: vec![Bytes::from(vec![0; 50 << 20])] };
    for _ in 0..3 {
        pair.now = pair.now + TRANSFER_RESPONSE_TIMEOUT;
        pair.next_request().unwrap();
    }
    assert!(matches!(pair.deliver(&slow, reply.clone()), Some(ReceiverAction::Append { .. })));
    pair.now = pair.now + 3 * TRANSFER_RESPONSE_TIMEOUT;
    pair.next_request().unwrap();
    assert_eq!(pair.deliver(&slow, reply), None);
}

/// With a fixed size, several transfers would fill a slow link with late responses, and none would progress.
#[test]
fn timeouts_shrink_the_response_size() {
    let mut pair = Pair::new(2000, b"");
    let size = |request: &PeerRequest| match request.body {
        RequestKind::Batches { bytes_max, .. } | RequestKind::Image { bytes_max, .. } => bytes_max as usize,
        RequestKind::Snapshot | RequestKind::Installed { .. } | RequestKind::GaveUp => {
            panic!("{request:?} has no size")
        }
    };
    let mut sizes = Vec::new();
    for _ in 0..8 {
        sizes.push(size(&pair.next_request().unwrap()));
        pair.now = pair.now + TRANSFER_RESPONSE_TIMEOUT;
    }
    assert_eq!(sizes[..3], [1 << 20, 1 << 19, 1 << 18]);
    assert_eq!(sizes[7], TRANSFER_RESPONSE_BYTES_MIN);
    for _ in 0..500 {
        pair.step();
    }
    assert_eq!(size(pair.sent.last().unwrap()), TRANSFER_RESPONSE_BYTES_MAX, "timely responses restore the size");
}

#[test]
fn a_transfer_resumes_with_a_new_leader() {
    let mut pair = Pair::new(30, b"0123456789");
    for _ in 0..20 {
        pair.step();
    }
    let reached = pair.local.log.unwrap().next_offset;
    let open = loop {
        match pair.next_request() {
            Some(open) => break open,
            None => pair.now = pair.receiver.next_deadline().unwrap(),
        }
    };
    pair.local.source = None;
    pair.now = pair.now + TRANSFER_RESPONSE_TIMEOUT;
    assert_eq!(
        (pair.next_request(), pair.receiver.next_deadline()),
        (None, None),
        "nothing is requested without a leader"
    );
    pair.local.source = Some(ReplicaId(2));
    let next = pair.next_request().unwrap();
    let onwards = RequestKind::Batches { from: reached, upper: Offset(i64::MAX), bytes_max: MIB as u32 };
    assert_eq!((next.to, next.body), (ReplicaId(2), onwards));
    let reply = pair.reply(open.body);
    assert_eq!(pair.deliver(&open, reply), None, "a former leader's response is ignored");
    let reply = pair.reply(next.body);
    pair.deliver(&next, reply);

    // The first leader is re-elected during the image transfer, so the second leader's snapshot is dropped.
    while pair.order().last() != Some(&"image") {
        pair.step();
    }
    pair.local.source = Some(ReplicaId(1));
    pair.run_until_complete();
    assert_eq!(pair.snapshots, 2);
}

#[test]
fn refusals_cause_a_pause_and_a_lost_snapshot_is_requested_again() {
    let mut pair = Pair::new(1, b"0123456789");
    for refusal in [Refusal::NotLeader, Refusal::Busy, Refusal::NotMember, Refusal::Unreadable] {
        let request = pair.next_request().unwrap();
        pair.deliver(&request, Reply::Refused(refusal));
        assert_eq!(pair.next_request(), None);
        assert_eq!(pair.receiver.next_deadline(), Some(pair.now + TRANSFER_PAUSE));
        pair.now = pair.now + TRANSFER_PAUSE;
    }
    while pair.order().last() != Some(&"image") {
        pair.step();
    }
    pair.sender = Sender::default();
    pair.run_until_complete();
    assert_eq!(pair.snapshots, 2);
}

#[test]
fn a_corrupt_image_is_fetched_again() {
    let mut pair = Pair::new(1, b"0123456789");
    while pair.order().last() != Some(&"image") {
        pair.step();
    }
    let request = loop {
        match pair.next_request() {
            Some(request) => break request,
            None => pair.now = pair.receiver.next_deadline().unwrap(),
        }
    };
    let RequestKind::Image { snapshot, offset, .. } = request.body else { panic!("expected a request for the image") };
    pair.deliver(&request, Reply::Image { snapshot, offset, bytes: Bytes::from_static(b"oooo") });
    pair.run_until_complete();
    assert_eq!(pair.snapshots, 2);
    assert_eq!(&pair.receiver.complete().image[..], b"0123456789");
}

#[test]
fn a_discarded_snapshot_is_fetched_again() {
    let mut pair = Pair::new(1, b"0123456789");
    pair.run_until_complete();
    pair.receiver.discard(pair.now);
    pair.run_until_complete();
    assert_eq!(pair.snapshots, 2);
}

#[test]
fn nothing_is_fetched_while_there_is_no_room_or_faster_than_allowed() {
    let mut pair = Pair::new(100, b"");
    pair.local.room = false;
    assert_eq!(
        (pair.next_request(), pair.receiver.next_deadline()),
        (None, None),
        "a receiver without room has no deadline"
    );
    pair.local.room = true;
    let start = pair.now;
    for _ in 0..40 {
        pair.step();
    }
    let fetched = pair.local.log.unwrap().bytes;
    let allowed = TRANSFER_RATE_MIN * pair.now.since(start).as_millis() as u64 / 1000 + MIB;
    assert!(fetched >= 19 * MIB && fetched <= allowed, "fetched {fetched} bytes, the throttle allows {allowed}");
}

/// The stored batches came from a former leader that had applied more. The new leader needs this replica in its quorum
/// to apply as much, so the receiver must accept its shorter snapshot.
#[test]
fn a_snapshot_may_end_before_the_stored_batches() {
    let mut pair = Pair::new(20, b"");
    pair.local.log = Some(LogEnd { next_offset: Offset(21), bytes: 21 * MIB });
    pair.run_until_complete();
    assert_eq!(pair.receiver.complete().head.end.next_offset, Offset(20));
}

#[test]
fn a_stale_snapshot_or_one_without_this_member_is_ignored() {
    let mut pair = Pair::new(1, b"");
    pair.local.commit = LogIndex(101);
    pair.receiver.announced(LogIndex(500));
    while pair.snapshots < 1 {
        pair.step();
    }
    assert_eq!(pair.status(), TransferStatus::UnderWay, "a stale snapshot is ignored");
    pair.run_until_complete();
    assert_eq!(pair.receiver.complete().head.position.index, LogIndex(102));

    let mut stranger = Pair::new(1, b"");
    while stranger.order().last() != Some(&"snapshot") {
        stranger.step();
        if let Some(request) = stranger.next_request()
            && request.body == RequestKind::Snapshot
        {
            let mut head = stranger.head(LogIndex(200));
            head.membership = Membership::new([ReplicaId(1)], []);
            stranger.deliver(&request, Reply::Snapshot(Box::new(head)));
        }
    }
    assert_ne!(stranger.status(), TransferStatus::Complete);
}

/// The leader's log grows after it has taken the snapshot.
#[test]
fn the_log_ends_where_the_snapshot_does() {
    let mut pair = Pair::new(20, b"");
    while pair.receiver.head().is_none() {
        pair.step();
    }
    pair.end = 25;
    pair.run_until_complete();
    assert_eq!(pair.local.log.unwrap().next_offset, pair.receiver.head().unwrap().end.next_offset);
}

#[test]
fn a_transfer_ends_when_replication_catches_up() {
    let mut pair = Pair::new(20, b"");
    pair.step();
    pair.local.commit = LogIndex(99);
    assert_eq!(pair.status(), TransferStatus::UnderWay);
    pair.local.commit = TARGET;
    assert_eq!(pair.status(), TransferStatus::Unneeded);
    pair.receiver.announced(LogIndex(120));
    assert_eq!(pair.status(), TransferStatus::UnderWay);
}

#[test]
fn stalled_transfers_and_unacknowledged_reports_time_out() {
    let mut pair = Pair::new(20, b"");
    pair.step();
    pair.local.source = None;
    pair.next_request();
    pair.now = pair.now + TRANSFER_STALL_TIMEOUT;
    assert_eq!(pair.status(), TransferStatus::Stuck);
    assert_eq!(pair.receiver.give_up(ReplicaId(1), &mut pair.numbers).body, RequestKind::GaveUp);

    let mut pair = Pair::new(1, b"");
    pair.run_until_complete();
    let position = pair.receiver.complete().head.position;
    pair.receiver.installed(pair.now, position);
    let start = pair.now;
    while pair.status() == TransferStatus::UnderWay {
        if pair.next_request().is_none() {
            pair.now = pair.receiver.next_deadline().unwrap();
        }
    }
    assert_eq!(pair.now.since(start), TRANSFER_REPORT);

    // A commit index beyond the snapshot shows that the leader knows that the snapshot is installed.
    let mut pair = Pair::new(1, b"");
    pair.run_until_complete();
    let position = pair.receiver.complete().head.position;
    pair.receiver.installed(pair.now, position);
    pair.local.commit = LogIndex(position.index.0 + 1);
    assert_eq!(pair.status(), TransferStatus::Reported);
}

#[derive(Clone, Debug)]
enum Event {
    PeerResponse,
    Lose,
    Twice,
    Refuse(Refusal),
    Leader(Option<u64>),
    Forget,
    Grow,
    Wait,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => Just(Event::PeerResponse),
        2 => Just(Event::Lose),
        1 => Just(Event::Twice),
        1 => prop_oneof![Just(Refusal::Busy), Just(Refusal::NotLeader), Just(Refusal::Gone)].prop_map(Event::Refuse),
        1 => prop_oneof![Just(None), Just(Some(1)), Just(Some(2))].prop_map(Event::Leader),
        1 => Just(Event::Forget),
        1 => Just(Event::Grow),
        2 => Just(Event::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kauri_base::testing::cases(64)))]

    /// The transfer completes after any faults. `deliver` asserts that each batch is appended once and in order.
    #[test]
    fn faults_delay_a_transfer_and_nothing_else(events in proptest::collection::vec(event(), 0..120)) {
        let mut pair = Pair::new(15, b"0123456789");
        for event in events {
            let Some(request) = pair.next_request() else {
                pair.now = pair.receiver.next_deadline().unwrap_or(pair.now + Duration::from_millis(100));
                continue;
            };
            match event {
                Event::PeerResponse => {
                    let reply = pair.reply(request.body);
                    pair.deliver(&request, reply);
                }
                Event::Lose | Event::Wait => pair.now = pair.now + TRANSFER_RESPONSE_TIMEOUT,
                Event::Twice => {
                    let reply = pair.reply(request.body);
                    pair.deliver(&request, reply.clone());
                    prop_assert_eq!(pair.deliver(&request, reply), None);
                }
                Event::Refuse(refusal) => { pair.deliver(&request, Reply::Refused(refusal)); }
                Event::Leader(leader) => pair.local.source = leader.map(ReplicaId),
                Event::Forget => pair.sender = Sender::default(),
                Event::Grow => pair.end += 1,
            }
            if pair.status() == TransferStatus::Stuck {
                pair.receiver = Receiver::new(pair.now, GROUP, OWN, TARGET);
            }
        }
        pair.local.source = Some(ReplicaId(1));
        if pair.status() == TransferStatus::Stuck {
            pair.receiver = Receiver::new(pair.now, GROUP, OWN, TARGET);
        }
        pair.run_until_complete();
        let complete = pair.receiver.complete();
        prop_assert_eq!(&complete.image[..], &b"0123456789"[..]);
        prop_assert_eq!(pair.local.log.unwrap().next_offset, complete.head.end.next_offset);
    }
}
