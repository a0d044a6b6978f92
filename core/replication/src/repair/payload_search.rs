//! Requests a faulty entry from the other members, and combines their responses.
//!
//! Owns rounds: every other member is asked once, then there is a pause that grows from round to round. Invariant: one
//! request is in flight at a time. A late response is accepted only if it carries a large payload.
//! A new entry begins with a new round and the shortest pause.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_base::{
    ids::{GroupId, ReplicaId},
    limits::RAFT_MESSAGE_BYTES_MAX,
    time::Monotonic,
};

use super::message::{PeerRequest, PeerResponse, Refusal, Reply};
use crate::group::{FaultyEntry, Payload};

/// A replica that does not respond to a request for a lost payload within this time is skipped.
const REPAIR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The backoff between two rounds of repair requests to all replicas.
const REPAIR_PAUSE_MIN: Duration = Duration::from_millis(200);
const REPAIR_PAUSE_MAX: Duration = Duration::from_secs(5);

/// One replica's search for the payload of its first faulty entry.
#[derive(Debug)]
pub struct PayloadSearch {
    entry: Option<FaultyEntry>,
    open: Option<InFlight>,
    /// The result from each member in this round.
    round: BTreeMap<ReplicaId, MemberResult>,
    /// The member that got the last request. Members take turns in id order.
    last: ReplicaId,
    pause: Duration,
    pause_until: Option<Monotonic>,
}

/// The request in flight.
#[derive(Debug)]
struct InFlight {
    number: u64,
    to: ReplicaId,
    until: Monotonic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MemberResult {
    /// The member did not respond, or was busy.
    Nothing,
    Compacted,
    Missing,
}

/// The next step of a repair.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// A request is in flight, or a pause is running.
    Wait,
    Request(PeerRequest),
    /// A round ended without the payload, and a member has applied and compacted the entry.
    Compacted,
    /// Every member responded, and none has the payload or has compacted the entry.
    Lost,
    /// A round ended without the payload, and some member was busy or did not respond.
    Unknown,
}

impl Default for PayloadSearch {
    fn default() -> Self {
        Self {
            entry: None,
            open: None,
            round: BTreeMap::new(),
            last: ReplicaId(0),
            pause: REPAIR_PAUSE_MIN,
            pause_until: None,
        }
    }
}

impl PayloadSearch {
    /// The next step for `entry`, the first faulty entry that is not already being repaired. `others` are the group's
    /// other members. `number` is the process's counter for request numbers.
    pub fn poll(
        &mut self,
        now: Monotonic,
        (group, replica): (GroupId, ReplicaId),
        entry: FaultyEntry,
        others: &BTreeSet<ReplicaId>,
        number: &mut u64,
    ) -> Next {
        if self.entry != Some(entry) {
            *self = Self { entry: Some(entry), last: self.last, ..Self::default() };
        }
        if let Some(open) = self.open.take_if(|open| open.until <= now) {
            self.round.insert(open.to, MemberResult::Nothing);
        }
        if self.open.is_some() || self.pause_until.is_some_and(|until| until > now) {
            return Next::Wait;
        }
        self.pause_until = None;
        let behind = others.range((std::ops::Bound::Excluded(self.last), std::ops::Bound::Unbounded));
        let Some(to) = behind.chain(others).find(|other| !self.round.contains_key(other)).copied() else {
            return self.end_round(now);
        };
        *number += 1;
        self.last = to;
        self.open = Some(InFlight { number: *number, to, until: now + REPAIR_RESPONSE_TIMEOUT });
        Next::Request(PeerRequest { group, from: replica, to, number: *number, body: entry })
    }

    fn end_round(&mut self, now: Monotonic) -> Next {
        let round = std::mem::take(&mut self.round);
        self.pause_until = Some(now + self.pause);
        self.pause = (self.pause * 2).min(REPAIR_PAUSE_MAX);
        if round.values().any(|result| *result == MemberResult::Compacted) {
            Next::Compacted
        } else if round.values().all(|result| *result == MemberResult::Missing) {
            Next::Lost
        } else {
            Next::Unknown
        }
    }

    /// Records that the last request could not be sent.
    pub fn not_sent(&mut self) {
        if let Some(open) = self.open.take() {
            self.round.insert(open.to, MemberResult::Nothing);
        }
    }

    /// Handles a response. Returns the requested entry and the unverified payload, if there is one.
    pub fn on_response(&mut self, response: PeerResponse) -> Option<(FaultyEntry, Payload)> {
        let entry = self.entry?;
        let Some(open) = self.open.take_if(|open| (open.to, open.number) == (response.from, response.number)) else {
            // Accept a large payload even if late, since it may time out on every try. Its checksum is still verified.
            let Reply::Payload(payload) = response.reply else { return None };
            return (payload.data.len() as u64 > RAFT_MESSAGE_BYTES_MAX).then_some((entry, payload));
        };
        let result = match response.reply {
            Reply::Payload(payload) => {
                // If the payload turns out to be wrong, this member counts as not having it.
                self.round.insert(open.to, MemberResult::Missing);
                return Some((entry, payload));
            }
            Reply::Refused(Refusal::Compacted) => MemberResult::Compacted,
            Reply::Refused(Refusal::Lost | Refusal::Absent) => MemberResult::Missing,
            Reply::Refused(Refusal::Busy) => MemberResult::Nothing,
        };
        self.round.insert(open.to, result);
        None
    }

    pub fn is_waiting(&self) -> bool {
        self.open.is_some()
    }

    /// When to poll if nothing else happens.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.open.as_ref().map(|open| open.until).or(self.pause_until)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kauri_base::ids::{LogIndex, Term};

    use super::*;

    const AT: Monotonic = Monotonic(1_000_000_000);
    const ENTRY: FaultyEntry = FaultyEntry { index: LogIndex(5), term: Term(2), crc: 9 };
    const OWN: (GroupId, ReplicaId) = (GroupId(7), ReplicaId(1));

    struct Fixture {
        search: PayloadSearch,
        number: u64,
        now: Monotonic,
    }

    impl Fixture {
        fn new() -> Self {
            Self { search: PayloadSearch::default(), number: 0, now: AT }
        }

        fn poll(&mut self) -> Next {
            let others = [2, 3].map(ReplicaId).into();
            self.search.poll(self.now, OWN, ENTRY, &others, &mut self.number)
        }

        fn next_target(&mut self) -> u64 {
            match self.poll() {
                Next::Request(request) => request.to.0,
                other => panic!("{other:?}"),
            }
        }

        fn respond(&mut self, from: u64, reply: Reply) -> Option<(FaultyEntry, Payload)> {
            let number = self.number;
            self.search.on_response(PeerResponse { group: OWN.0, from: ReplicaId(from), to: OWN.1, number, reply })
        }
    }

    #[test]
    fn members_are_tried_in_turn_and_a_timeout_is_inconclusive() {
        let mut fixture = Fixture::new();
        assert_eq!((fixture.next_target(), fixture.poll()), (2, Next::Wait));
        fixture.now = fixture.now + REPAIR_RESPONSE_TIMEOUT;
        assert_eq!(fixture.next_target(), 3);
        assert_eq!(fixture.respond(2, Reply::Refused(Refusal::Absent)), None, "an unsolicited response is ignored");
        assert_eq!(fixture.respond(3, Reply::Refused(Refusal::Lost)), None);
        assert_eq!(fixture.poll(), Next::Unknown, "member 2 may have the payload");
        assert_eq!(fixture.poll(), Next::Wait);
        fixture.now = fixture.search.next_deadline().unwrap();
        assert_eq!(fixture.next_target(), 2);
        let payload = Payload { context: Bytes::new(), data: Bytes::from_static(b"five") };
        assert_eq!(fixture.respond(2, Reply::Payload(payload.clone())), Some((ENTRY, payload)));
    }

    #[test]
    fn a_round_distinguishes_lost_and_compacted_entries() {
        let mut fixture = Fixture::new();
        for (replies, next) in [
            ([Refusal::Absent, Refusal::Lost], Next::Lost),
            ([Refusal::Compacted, Refusal::Lost], Next::Compacted),
            ([Refusal::Busy, Refusal::Compacted], Next::Compacted),
            ([Refusal::Busy, Refusal::Absent], Next::Unknown),
        ] {
            for reply in replies {
                let member = fixture.next_target();
                fixture.respond(member, Reply::Refused(reply));
            }
            assert_eq!(fixture.poll(), next);
            let pause = fixture.search.next_deadline().unwrap();
            assert!(pause > fixture.now);
            fixture.now = pause;
        }
    }

    #[test]
    fn backoff_grows_to_a_limit_and_resets_for_a_new_entry() {
        let mut fixture = Fixture::new();
        let mut last = Duration::ZERO;
        for _ in 0..20 {
            for _ in 0..2 {
                fixture.next_target();
                fixture.search.not_sent();
            }
            assert_eq!(fixture.poll(), Next::Unknown);
            let pause = fixture.search.next_deadline().unwrap().since(fixture.now);
            assert!(pause >= last && pause <= REPAIR_PAUSE_MAX);
            (last, fixture.now) = (pause, fixture.search.next_deadline().unwrap());
        }
        assert_eq!(last, REPAIR_PAUSE_MAX);
        let next = FaultyEntry { index: LogIndex(6), ..ENTRY };
        let others = [2, 3].map(ReplicaId).into();
        for _ in 0..2 {
            assert!(matches!(
                fixture.search.poll(fixture.now, OWN, next, &others, &mut fixture.number),
                Next::Request(_)
            ));
            fixture.search.not_sent();
        }
        assert_eq!(fixture.search.poll(fixture.now, OWN, next, &others, &mut fixture.number), Next::Unknown);
        assert_eq!(fixture.search.next_deadline(), Some(fixture.now + REPAIR_PAUSE_MIN));
    }

    #[test]
    fn without_other_members_the_entry_is_lost() {
        let mut search = PayloadSearch::default();
        assert_eq!(search.poll(AT, OWN, ENTRY, &BTreeSet::new(), &mut 0), Next::Lost);
    }
}
