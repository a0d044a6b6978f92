//! Admission at production sizes, with senders that only count bytes.

use super::*;
use crate::{ids::NodeId, limits::PRODUCE_FRAME_BYTES_MAX, resources::Resources, rng::Rng};

const MIB: usize = 1 << 20;
const BUDGET: usize = Resources::REQUEST_BYTES_MIN;
const STEP: Duration = Duration::from_millis(50);

#[derive(Clone, Default)]
struct Sender {
    scope: Option<Scope>,
    length: usize,
    frames: usize,
    bytes_per_step: usize,
    stops_at: usize,
    /// The sender's requests get no responses.
    is_parked: bool,
    credit: usize,
    received: usize,
    in_flight: usize,
    is_closed: bool,
}

fn sender(length: usize) -> Sender {
    Sender {
        length,
        frames: 1,
        bytes_per_step: 4 * MIB,
        stops_at: length,
        credit: CLIENT_ALLOWANCE_BYTES,
        ..Sender::default()
    }
}

struct Node {
    admission: Admission,
    senders: Vec<Sender>,
    now: Monotonic,
}

impl Node {
    fn new(senders: impl IntoIterator<Item = Sender>) -> Self {
        let mut node = Self { admission: Admission::new(BUDGET), senders: Vec::new(), now: Monotonic(0) };
        senders.into_iter().for_each(|sender| node.add(sender));
        node
    }

    fn add(&mut self, sender: Sender) {
        self.admission.open(ConnectionId(self.senders.len() as u64), sender.scope);
        self.senders.push(sender);
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        let (admission, now, mut effects) = (&mut self.admission, self.now, Effects::default());
        for (id, it) in (0..).map(ConnectionId).zip(&mut self.senders).filter(|(_, it)| !it.is_closed) {
            if !it.is_parked {
                admission.on_response(now, id, std::mem::take(&mut it.in_flight));
            }
            if it.frames == 0 {
                continue;
            }
            it.received = (it.received + it.bytes_per_step).min(it.credit).min(it.stops_at);
            if it.received == it.length {
                admission.received(now, id, it.length);
                (it.credit, it.in_flight, it.received, it.frames) =
                    (it.credit - it.length, it.length, 0, it.frames - 1);
            } else if it.received == it.credit {
                admission.report(
                    now,
                    id,
                    CreditReport::Exhausted { length: it.length, received: it.received, api_key: None },
                );
            }
        }
        admission.admit(now, &mut effects, |_, _| Gate::Open);
        for (id, bytes) in effects.client_credits {
            self.senders[id.0 as usize].credit += bytes;
        }
        for (id, bytes) in effects.client_recalls {
            let it = &mut self.senders[id.0 as usize];
            let bytes = bytes.min(it.credit.saturating_sub(if it.received > 0 { it.length } else { 0 }));
            it.credit -= bytes;
            admission.report(now, id, CreditReport::Returned { bytes });
        }
        if admission.begin_review(now) {
            for id in admission.overdue(now, |id| self.senders[id.0 as usize].is_parked) {
                admission.close(id);
                self.senders[id.0 as usize].is_closed = true;
            }
        }
        let held: usize = self.senders.iter().filter(|it| !it.is_closed).map(|it| it.credit + it.in_flight).sum();
        assert!(held <= BUDGET / 4 * 5 + self.senders.len() * CLIENT_ALLOWANCE_BYTES);
    }

    fn run(&mut self, seconds: u64) {
        (0..seconds * 20).for_each(|_| self.step());
    }

    fn serves_within(&mut self, seconds: u64, sender: Sender) -> bool {
        self.add(sender);
        self.run(seconds);
        self.senders.last().unwrap().frames == 0
    }

    fn closed(&self) -> usize {
        self.senders.iter().filter(|it| it.is_closed).count()
    }
}

#[test]
fn frames_of_any_size_complete_and_release_their_memory() {
    for seed in 0..10 {
        let mut random = Rng::new(seed, NodeId(1), "senders", 1);
        let mut node = Node::new((0..16).map(|_| Sender {
            scope: [None, Some(Scope::User(UserId(1))), Some(Scope::User(UserId(2)))][random.below(3) as usize],
            frames: 3,
            bytes_per_step: (4 * MIB) >> random.below(4),
            ..sender(PRODUCE_FRAME_BYTES_MAX >> random.below(10))
        }));
        node.run(200);
        assert!(node.senders.iter().all(|it| (it.frames, it.credit) == (0, CLIENT_ALLOWANCE_BYTES)), "seed {seed}");
        let left = &node.admission;
        assert_eq!((left.borrowed_bytes(), left.window_bytes, left.next_deadline()), (0, 0, None));
    }
}

#[test]
fn announcing_large_frames_delays_nobody() {
    let mut node = Node::new(vec![Sender { stops_at: CLIENT_ALLOWANCE_BYTES, ..sender(100 * MIB) }; 500]);
    node.run(1);
    assert!(node.serves_within(6, sender(100 * MIB)));
    assert_eq!(node.closed(), 0);
}

#[test]
fn a_stalled_sender_is_closed_only_for_a_frame_that_needs_its_memory() {
    let mut node = Node::new([90 * MIB, MIB].map(|stops_at| Sender { stops_at, ..sender(stops_at + MIB) }));
    node.run(20);
    assert!(node.serves_within(2, sender(10 * MIB)));
    assert_eq!(node.closed(), 0);
    assert!(node.serves_within(5, sender(50 * MIB)));
    assert!(node.senders[0].is_closed && node.closed() == 1);
}

#[test]
fn long_polls_cannot_keep_the_budget() {
    let mut node = Node::new(vec![Sender { is_parked: true, ..sender(MIB) }; 140]);
    node.run(1);
    assert!(node.serves_within(6, sender(MIB)));
}

#[test]
fn one_user_and_unauthenticated_clients_leave_room_for_another_user() {
    let hoarder = |scope| vec![Sender { scope: Some(scope), is_parked: true, ..sender(MIB) }; 140];
    let mut node = Node::new([hoarder(Scope::User(UserId(1))), hoarder(Scope::Unauthenticated)].concat());
    node.run(2);
    assert!(node.serves_within(1, Sender { scope: Some(Scope::User(UserId(2))), ..sender(MIB) }));
}

#[test]
fn a_steady_flow_of_large_frames_does_not_starve_the_largest() {
    let mut node = Node::new((13..21).map(|size| Sender { frames: usize::MAX, ..sender(size * MIB) }));
    node.run(5);
    assert!(node.serves_within(25, sender(100 * MIB)));
    assert_eq!(node.closed(), 0);
}
