//! Elections: seeded timeouts, the leader lease, single voters.

use kauri_base::{
    ids::{ReplicaId, Term},
    limits,
};
use raft::prelude::MessageType;

use super::{
    super::{GroupStart, Membership, Role, RoleChange},
    cluster::Cluster,
    member::Member,
};

#[test]
fn a_cluster_elects_a_leader_and_replicates() {
    let mut cluster = Cluster::new(3);
    cluster.tick_elections();
    let leader = cluster.leader().expect("a leader is elected");
    cluster.propose(leader, "a");
    cluster.propose(leader, "b");
    cluster.tick(limits::HEARTBEAT_TICKS);
    for id in 1..=3 {
        assert_eq!(cluster.applied(id), ["a", "b"]);
        assert_eq!(cluster.group(id).leader(), Some(ReplicaId(leader)));
    }
    let term = cluster.group(leader).term();
    assert!(term > Term(1), "the initial term has no leader");
    let change = RoleChange { term, role: Role::Leader, leader: Some(ReplicaId(leader)) };
    assert_eq!(cluster.member(leader).roles.last(), Some(&change));
    assert!(cluster.group(leader).applied_is_current_term());
}

/// The election timeout comes only from the group's seeded generator. raft-rs draws an unseeded one at every role
/// change, which must never take effect.
#[test]
fn election_timeouts_come_from_the_seeded_stream() {
    let ticks_to_campaign = |seed| {
        let mut member = Member::created(1, &Membership::new([1, 2, 3].map(ReplicaId), []), seed);
        let mut ticks = Vec::new();
        for _ in 0..6 {
            let mut passed = 0;
            while member.outbox.is_empty() {
                member.group().tick();
                member.pump();
                member.sync_all();
                passed += 1;
            }
            member.outbox.clear();
            // Both peers reject the pre-vote, so a new election timeout is drawn.
            for from in [2, 3] {
                let mut refusal = raft::prelude::Message { from, to: 1, term: 1, reject: true, ..Default::default() };
                refusal.set_msg_type(MessageType::MsgRequestPreVoteResponse);
                member.group().step(refusal).unwrap();
            }
            ticks.push(passed);
        }
        ticks
    };
    for seed in 0..20 {
        let ticks = ticks_to_campaign(seed);
        assert_eq!(ticks, ticks_to_campaign(seed), "the same seed gives the same timeouts");
        let range = limits::ELECTION_TICKS..=2 * limits::ELECTION_TICKS;
        assert!(ticks.iter().all(|ticks| range.contains(ticks)), "{ticks:?}");
    }
    assert_ne!(ticks_to_campaign(1), ticks_to_campaign(2), "another seed gives other timeouts");
}

#[test]
fn a_vote_is_refused_during_the_leader_lease_unless_it_is_ignored() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.isolate(1);

    cluster.group(2).campaign();
    cluster.settle();
    assert_ne!(cluster.group(2).role(), Role::Leader, "replica 3 still honours the leader's lease");

    // With `ignore_lease` set, replica 3 grants the next vote request, although it ignored the first.
    cluster.group(3).ignore_lease(true);
    cluster.group(2).campaign();
    cluster.settle();
    assert_eq!(cluster.group(2).role(), Role::Leader);
}

#[test]
fn ignoring_a_lease_does_not_make_the_voter_campaign() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.isolate(1);
    cluster.lost.insert(MessageType::MsgRequestPreVoteResponse);
    cluster.group(3).ignore_lease(true);
    cluster.group(2).campaign();
    cluster.settle();
    // The candidate never gets the response; the voter waits for its own timeout as before.
    for _ in 0..limits::ELECTION_TICKS - 1 {
        cluster.group(3).tick();
        cluster.settle();
    }
    assert_eq!(cluster.group(3).role(), Role::Follower);
}

#[test]
fn a_leader_is_not_disturbed_by_a_candidate_although_leases_are_ignored() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let term = cluster.group(1).term();
    cluster.group(1).ignore_lease(true);
    cluster.group(2).campaign();
    cluster.settle();
    assert_eq!((cluster.group(1).role(), cluster.group(1).term()), (Role::Leader, term));
}

#[test]
fn a_leader_without_a_majority_steps_down() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.isolate(1);
    cluster.tick(2 * limits::ELECTION_TICKS);
    assert_ne!(cluster.group(1).role(), Role::Leader);
}

/// A vote request from the leader itself ends its lease on the followers.
#[test]
fn a_leader_that_stepped_down_may_be_elected_again_at_once() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let term = cluster.group(1).term();
    cluster.group(1).step_down();
    cluster.settle();
    assert_eq!((cluster.group(1).role(), cluster.group(1).term()), (Role::Follower, term));
    cluster.cut.extend([(1, 2), (2, 1)]);
    cluster.group(2).campaign();
    cluster.settle();
    assert_ne!(cluster.group(2).role(), Role::Leader, "replica 3 still honours the leader's lease");
    cluster.group(1).campaign();
    cluster.settle();
    assert_eq!(cluster.group(1).role(), Role::Leader);
    assert!(cluster.group(1).term() > term);
}

#[test]
fn the_only_voter_does_not_step_down() {
    let mut cluster = Cluster::new(1);
    cluster.tick(1);
    cluster.group(1).step_down();
    assert_eq!(cluster.group(1).role(), Role::Leader);
}

#[test]
fn a_single_voter_leads_from_its_first_tick() {
    let mut cluster = Cluster::new(1);
    cluster.tick(1);
    assert_eq!(cluster.group(1).role(), Role::Leader);
    cluster.propose(1, "a");
    cluster.settle();
    cluster.member(1).crash(0);
    cluster.member(1).start();
    cluster.group(1).campaign();
    cluster.settle();
    assert_eq!(cluster.group(1).role(), Role::Leader);
    assert_eq!(cluster.applied(1), ["a"]);
}

/// A new replica knows no members, so it must not elect itself.
#[test]
fn a_newcomer_cannot_campaign() {
    let mut member = Member::newcomer(9, [1], 1);
    for _ in 0..4 * limits::ELECTION_TICKS {
        member.group().tick();
        member.pump();
    }
    member.group().campaign();
    member.pump();
    assert_eq!(member.group().role(), Role::Follower);
    assert_eq!(member.group().term(), Term(0));
    assert!(member.outbox.is_empty());
}

#[test]
fn initial_members_start_with_the_same_state() {
    let membership = Membership::new([1, 2].map(ReplicaId), [ReplicaId(3)]);
    let starts: Vec<_> = (1..=3)
        .map(|id| GroupStart::created(super::member::GROUP, ReplicaId(id), membership.clone()))
        .map(|start| (start.hard_state, start.log.truncated_index(), start.log.last_log_index(), start.applied))
        .collect();
    assert_eq!(starts[0], starts[1]);
    assert_eq!(starts[0], starts[2]);
}

/// raft-rs iterates over hash maps, whose order is not deterministic.
#[test]
fn messages_are_ordered_by_receiver() {
    let mut cluster = Cluster::with(Membership::new([31, 2, 17, 5, 23].map(ReplicaId), []));
    cluster.elect(2);
    let mut out = super::super::GroupOutput::default();
    cluster.group(2).send_heartbeats();
    cluster.group(2).poll(&mut out);
    let receivers: Vec<_> = out.messages.iter().map(|message| message.to).collect();
    assert_eq!(receivers, [5, 17, 23, 31]);
}
