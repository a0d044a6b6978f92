//! Idle groups stop their heartbeats, and start them again when they must.

use kauri_base::{limits::TICK, time::Monotonic};
use raft::prelude::MessageType;

use super::{super::ReadToken, cluster::Cluster};

/// Three replicas, of which 1 leads.
struct Idle {
    cluster: Cluster,
    now: Monotonic,
    /// The replica that the failure detector reports as down.
    down: Option<u64>,
}

impl Idle {
    fn new() -> Self {
        let mut idle = Self { cluster: Cluster::new(3), now: Monotonic(0), down: None };
        idle.cluster.elect(1);
        idle.run(3);
        assert_eq!(idle.hibernating(), [true; 3]);
        idle.cluster.delivered.clear();
        idle
    }

    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds * 10 {
            self.now = self.now + TICK;
            for id in 1..=3 {
                self.cluster.group(id).tick_or_hibernate(self.now, |member| Some(member.0) != self.down);
            }
            self.cluster.settle();
        }
    }

    fn hibernating(&mut self) -> [bool; 3] {
        [1, 2, 3].map(|id| self.cluster.group(id).hibernates_until().is_some())
    }
}

#[test]
fn an_idle_group_sends_few_heartbeats_and_keeps_its_leader() {
    let mut idle = Idle::new();
    idle.run(2_000);
    let rounds = idle.cluster.sent(MessageType::MsgHeartbeat) / 2;
    assert!((95..=115).contains(&rounds), "{rounds} rounds");
    assert_eq!(idle.cluster.sent(MessageType::MsgRequestPreVote), 0);
}

#[test]
fn a_proposal_commits_without_a_tick_and_a_lost_append_is_sent_again() {
    let mut idle = Idle::new();
    idle.cluster.isolate(3);
    idle.cluster.propose(1, "a");
    idle.cluster.settle();
    assert_eq!(idle.cluster.applied(1), ["a"]);
    idle.cluster.heal();
    idle.run(5);
    assert_eq!(idle.cluster.applied(3), ["a"]);
    assert_eq!(idle.hibernating(), [true; 3]);
}

#[test]
fn a_read_keeps_the_leader_awake_only_until_a_majority_confirms_it() {
    let mut idle = Idle::new();
    idle.cluster.isolate(1);
    idle.cluster.group(1).read_index(ReadToken(1)).unwrap();
    idle.run(1);
    assert_eq!(idle.hibernating(), [false, true, true]);
    idle.cluster.heal();
    idle.run(1);
    assert_eq!(idle.hibernating(), [true; 3]);
}

#[test]
fn followers_that_wake_up_alone_ask_their_leader_instead_of_campaigning() {
    let mut idle = Idle::new();
    idle.cluster.group(2).wake();
    idle.cluster.group(3).wake();
    idle.run(15);
    assert_eq!(idle.cluster.sent(MessageType::MsgRequestPreVote), 0);
    assert_eq!(idle.hibernating(), [true; 3]);
}

#[test]
fn a_leader_that_vanishes_unnoticed_is_replaced_when_hibernation_expires() {
    let mut idle = Idle::new();
    idle.cluster.isolate(1);
    idle.run(35);
    assert!(!idle.cluster.group(1).is_leader());
    assert!(idle.cluster.leader().is_some());
}

#[test]
fn only_a_member_that_is_down_may_be_behind() {
    let mut idle = Idle::new();
    idle.cluster.isolate(3);
    idle.cluster.propose(1, "a");
    idle.run(5);
    assert!(!idle.hibernating()[0]);
    idle.down = Some(3);
    idle.run(2);
    assert_eq!(idle.hibernating()[..2], [true; 2]);
}
