//! State transfer as the group sees it.

use kauri_base::{
    ids::{AssignmentNumber, LogIndex, ReplicaId, Term},
    limits,
};
use raft::prelude::{Message, MessageType};

use super::{
    super::{MembershipStep, ReplicationState, Role, SnapshotError, SnapshotOffer, SnapshotOutcome, SnapshotPosition},
    cluster::Cluster,
    member::Member,
};

/// Member 3 needs entries that 1 and 2 have compacted.
fn behind() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.transfers = false;
    cluster.elect(1);
    cluster.isolate(3);
    for data in ["a", "b", "c", "d"] {
        cluster.propose(1, data);
        cluster.settle();
    }
    for id in [1, 2] {
        cluster.group(id).send_heartbeats();
        cluster.settle();
        cluster.member(id).checkpoint(0);
        cluster.member(id).sync_all();
    }
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    cluster
}

#[test]
fn a_member_that_needs_compacted_entries_is_offered_a_snapshot() {
    let mut cluster = behind();
    assert_eq!(cluster.member(1).snapshots_wanted, [ReplicaId(3)].into());
    assert_eq!(cluster.sent(MessageType::MsgSnapshot), 0, "no snapshot is sent before one is provided");
    cluster.member(1).provide_snapshots();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.sent(MessageType::MsgSnapshot), 1);

    let offer = cluster.member(3).offers.pop_front().expect("a snapshot is offered");
    assert_eq!(offer.from, ReplicaId(1));
    assert!(cluster.member(3).install(&offer));
    cluster.group(1).report_snapshot(ReplicaId(3), SnapshotOutcome::Installed);
    cluster.propose(1, "e");
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(3), ["e"]);
    assert_eq!(cluster.state(3), cluster.state(1));

    // A restart recovers the installed snapshot.
    cluster.member(3).crash(0);
    cluster.member(3).start();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(3), ["e"]);
    assert_eq!(cluster.state(3), cluster.state(1));
}

/// With a snapshot half installed, raft-rs panics when it campaigns. A `Group` uses its old state until the switch.
#[test]
fn a_replica_votes_and_campaigns_during_a_transfer() {
    let mut cluster = behind();
    cluster.member(1).provide_snapshots();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.member(3).offers.len(), 1);

    cluster.isolate(1);
    cluster.group(3).ignore_lease(true);
    cluster.group(3).campaign();
    cluster.settle();
    assert_ne!(cluster.group(3).role(), Role::Leader, "a candidate with a shorter log loses");
    for _ in 0..4 * limits::ELECTION_TICKS {
        cluster.group(3).tick();
        cluster.settle();
    }
    cluster.elect(2);
    // The former leader's snapshot is still valid, because its entries were committed.
    let offer = cluster.member(3).offers.pop_front().unwrap();
    assert!(cluster.member(3).install(&offer));
    cluster.tick(4 * limits::HEARTBEAT_TICKS);
    cluster.member(2).provide_snapshots();
    cluster.tick(4 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.state(3), cluster.state(2));
}

/// Until it is told how a transfer ended, raft-rs sends nothing at all to that member.
#[test]
fn a_failed_transfer_is_reported_and_repeated() {
    let mut cluster = behind();
    cluster.member(1).provide_snapshots();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    let state = |cluster: &mut Cluster| cluster.group(1).progress_of(ReplicaId(3)).unwrap().state;
    assert_eq!(state(&mut cluster), ReplicationState::Snapshot);
    cluster.member(3).offers.clear();
    cluster.tick(4 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.sent(MessageType::MsgSnapshot), 1, "the leader waits for the transfer's result");
    assert_eq!(state(&mut cluster), ReplicationState::Snapshot);

    cluster.group(1).report_snapshot(ReplicaId(3), SnapshotOutcome::Failed);
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    cluster.member(1).provide_snapshots();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.sent(MessageType::MsgSnapshot), 2);
    assert_eq!(cluster.member(3).offers.len(), 1);
}

/// A replica refuses a snapshot whose membership does not include it, so the leader would resend it for ever.
#[test]
fn a_snapshot_names_its_receiver() {
    let mut cluster = Cluster::new(2);
    cluster.elect(1);
    cluster.propose(1, "a");
    cluster.settle();
    let refused = cluster.group(1).provide_snapshot(ReplicaId(3), bytes::Bytes::new());
    assert_eq!(refused, Err(SnapshotError::NotMember(ReplicaId(3))), "the snapshot predates replica 3");
    let refused = cluster.group(2).provide_snapshot(ReplicaId(1), bytes::Bytes::new());
    assert_eq!(refused, Err(SnapshotError::NotLeader { leader: Some(ReplicaId(1)) }));

    cluster.members.insert(3, Member::newcomer(3, [1, 2], 1));
    cluster.group(1).propose_membership(&[MembershipStep::AddLearner(ReplicaId(3))], AssignmentNumber(0)).unwrap();
    cluster.tick(4 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.sent(MessageType::MsgSnapshot), 1, "the snapshot is offered only once");
    assert!(cluster.group(3).membership().contains(ReplicaId(3)));
}

/// During a transfer, the leader may compact the entries after the announced snapshot.
#[test]
fn replication_continues_after_a_newer_snapshot_than_announced() {
    let mut cluster = behind();
    cluster.member(1).provide_snapshots();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    let announced = cluster.member(3).offers.pop_front().expect("a snapshot is offered");
    cluster.propose(1, "e");
    cluster.settle();
    cluster.member(1).checkpoint(0);
    cluster.member(1).sync_all();
    let leader = cluster.group(1);
    let index = leader.applied();
    let position = SnapshotPosition { index, term: leader.log().log_term(index) };
    let later = SnapshotOffer { position, data: cluster.member(1).image(0).to_bytes(), ..announced.clone() };
    assert!(position.index > announced.position.index);

    let stranger = SnapshotPosition { index: LogIndex(position.index.0 + 1), ..position };
    cluster.group(1).installed(ReplicaId(3), stranger);
    let state = |cluster: &mut Cluster| cluster.group(1).progress_of(ReplicaId(3)).unwrap().state;
    assert_eq!(state(&mut cluster), ReplicationState::Snapshot, "a snapshot beyond the leader's log is ignored");

    assert!(cluster.member(3).install(&later));
    assert_eq!(cluster.group(3).leader(), Some(ReplicaId(1)), "the replica keeps its leader");
    cluster.member(3).outbox.clear();
    cluster.group(1).installed(ReplicaId(3), position);
    cluster.propose(1, "f");
    cluster.settle();
    assert_eq!(cluster.applied(3), ["f"]);
    assert_eq!(cluster.sent(MessageType::MsgSnapshot), 1, "the snapshot is offered only once");
    cluster.group(1).installed(ReplicaId(3), position);
    cluster.propose(1, "g");
    cluster.settle();
    cluster.group(1).send_heartbeats();
    cluster.settle();
    assert_eq!(cluster.state(3), cluster.state(1), "a report that comes twice changes nothing");
}

/// The acknowledgement lets the leader send the entries after the snapshot at once.
#[test]
fn a_replica_acknowledges_an_installed_snapshot() {
    let mut cluster = behind();
    cluster.member(1).provide_snapshots();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    let offer = cluster.member(3).offers.pop_front().expect("a snapshot is offered");
    assert!(cluster.member(3).install(&offer));
    cluster.settle();
    assert_ne!(cluster.group(1).progress_of(ReplicaId(3)).unwrap().state, ReplicationState::Snapshot);
}

#[test]
fn only_a_newer_snapshot_of_a_known_term_is_installed() {
    let mut cluster = behind();
    let term = cluster.group(1).term();
    let last = cluster.group(1).last_index();
    let commit = cluster.group(3).commit_index();
    let may = |cluster: &mut Cluster, id, index, term| cluster.group(id).may_switch(SnapshotPosition { index, term });
    assert!(may(&mut cluster, 3, last, term));
    assert!(!may(&mut cluster, 3, commit, term), "the index is already committed locally");
    assert!(!may(&mut cluster, 3, last, Term(term.0 + 1)), "a vote of that term could be forgotten");
    assert!(!may(&mut cluster, 1, LogIndex(last.0 + 1), term), "a leader installs no snapshot");
    assert!(!may(&mut cluster, 2, last, term), "the log already has the entry");
}

#[test]
fn a_group_is_not_replaced_before_its_new_term_is_written() {
    let mut cluster = behind();
    let position = SnapshotPosition { index: cluster.group(1).last_index(), term: cluster.group(1).term() };
    let mut heartbeat = Message { from: 2, to: 3, term: position.term.0 + 1, ..Message::default() };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    cluster.group(3).step(heartbeat).unwrap();
    assert!(!cluster.group(3).may_switch(position) && cluster.group(3).restart().is_none());
    cluster.member(3).pump();
    assert!(cluster.group(3).may_switch(position));
    assert_eq!(cluster.group(3).restart().unwrap().1.hard_state.term.0, position.term.0 + 1);
}

/// For a snapshot that the log already covers, raft-rs just responds with its commit index.
#[test]
fn a_snapshot_that_the_log_covers_is_not_offered() {
    let mut cluster = behind();
    cluster.member(1).provide_snapshots();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    let snapshot =
        cluster.delivered.iter().find(|message| message.get_msg_type() == MessageType::MsgSnapshot).unwrap().clone();
    let offer = cluster.member(3).offers.pop_front().unwrap();
    cluster.member(3).install(&offer);
    cluster.group(3).step(snapshot).unwrap();
    cluster.member(3).pump();
    assert!(cluster.member(3).offers.is_empty());
    assert!(cluster.member(3).outbox.iter().any(|response| {
        response.get_msg_type() == MessageType::MsgAppendResponse && response.index >= offer.position.index.0
    }));
}
