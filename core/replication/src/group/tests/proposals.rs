//! Proposals: limits, ordering and failures.

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, LogIndex, ReplicaId},
    limits,
};
use prost::Message as _;
use raft::prelude::MessageType;

use super::{
    super::{ProposeError, Role, TransferError},
    cluster::Cluster,
    member::{GROUP, command},
};

/// raft-rs's own batching merges appends past the size limit. Commands proposed in one step are split at the limit.
#[test]
fn messages_keep_their_size_limit() {
    let mut cluster = Cluster::new(2);
    cluster.elect(1);
    let batch = Bytes::from(vec![0; 200 << 10]);
    cluster.isolate(2);
    for _ in 0..8 {
        cluster.group(1).propose((0..4).map(|_| command(batch.clone())).collect()).unwrap();
        cluster.settle();
    }
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.member(2).applied.len(), 32);
    let largest = cluster.delivered.iter().map(|message| message.encoded_len() as u64).max().unwrap();
    assert!(largest <= limits::RAFT_MESSAGE_BYTES_MAX + 4096, "{largest}");
    let appends = cluster.delivered.iter().filter(|message| message.entries.len() > 1).count();
    assert!(appends > 0, "several entries share a message");
}

/// raft-rs forwards a follower's proposal to the leader, silently.
#[test]
fn a_follower_refuses_proposals() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let delivered = cluster.delivered.len();
    let refused = cluster.group(2).propose(vec![command("a")]);
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(ReplicaId(1)) }));
    cluster.settle();
    assert_eq!(cluster.delivered.len(), delivered, "nothing is forwarded");
}

/// raft-rs's own budget for uncommitted bytes would never be freed: it sees committed entries without payloads.
#[test]
fn applying_entries_frees_the_proposal_budget() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let batch = Bytes::from(vec![0; 1 << 20]);
    let budget = limits::GROUP_PROPOSED_BYTES_MAX >> 20;
    for _ in 0..3 {
        cluster.member(1).holds_apply = true;
        let mut taken = 0;
        while cluster.group(1).propose(vec![command(batch.clone())]).is_ok() {
            taken += 1;
            cluster.settle();
        }
        assert_eq!(taken, budget - 1, "command headers count toward the proposal budget");
        assert_eq!(cluster.group(1).propose(vec![command(batch.clone())]), Err(ProposeError::Busy));
        cluster.member(1).holds_apply = false;
        cluster.settle();
        assert_eq!(cluster.group(1).unapplied_bytes(), 0);
    }
}

#[test]
fn an_idle_group_accepts_the_largest_command_and_no_larger_one() {
    let mut cluster = Cluster::new(1);
    cluster.tick(1);
    let largest = Bytes::from(vec![0; limits::BATCH_BYTES_MAX]);
    cluster.group(1).propose(vec![command(largest)]).unwrap();
    cluster.settle();
    assert_eq!(cluster.member(1).applied.len(), 1);
    let larger = Bytes::from(vec![0; limits::RAFT_ENTRY_BYTES_MAX]);
    assert!(matches!(cluster.group(1).propose(vec![command(larger)]), Err(ProposeError::TooLarge(_))));
}

#[test]
fn commands_of_one_proposal_keep_their_order() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let commands = ["a", "b", "c"].map(command).to_vec();
    let (term, first) = cluster.group(1).propose(commands).unwrap();
    cluster.tick(limits::HEARTBEAT_TICKS);
    let applied = &cluster.member(2).applied;
    let entries: Vec<_> = applied.iter().map(|entry| (entry.index, entry.term, entry.data.clone())).collect();
    let entry_at = |offset, data: &'static str| (LogIndex(first.0 + offset), term, Bytes::from(data));
    assert_eq!(entries, [entry_at(0, "a"), entry_at(1, "b"), entry_at(2, "c")]);
}

#[test]
fn leadership_is_handed_over_and_nothing_is_proposed_meanwhile() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    assert_eq!(
        cluster.group(2).transfer_leader(ReplicaId(1)),
        Err(TransferError::NotLeader { leader: Some(ReplicaId(1)) })
    );
    for nobody in [1, 66] {
        let refused = TransferError::NotAnotherVoter(ReplicaId(nobody));
        assert_eq!(cluster.group(1).transfer_leader(ReplicaId(nobody)), Err(refused));
    }
    cluster.group(1).transfer_leader(ReplicaId(3)).unwrap();
    assert_eq!(cluster.group(1).propose(vec![command("a")]), Err(ProposeError::Transferring));
    cluster.settle();
    assert_eq!(cluster.group(3).role(), Role::Leader);
    assert_eq!(cluster.group(1).leader(), Some(ReplicaId(3)));
}

#[test]
fn a_transfer_that_fails_ends_after_an_election_timeout() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.lost.insert(MessageType::MsgTimeoutNow);
    cluster.group(1).transfer_leader(ReplicaId(3)).unwrap();
    cluster.tick(limits::ELECTION_TICKS);
    assert_eq!(cluster.group(1).role(), Role::Leader);
    cluster.propose(1, "a");
    cluster.settle();
    assert_eq!(cluster.applied(1), ["a"]);
}

/// Proposers must learn that their entries may have been overwritten.
#[test]
fn the_end_of_a_leadership_is_reported() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.isolate(1);
    let (term, index) = cluster.propose(1, "lost");
    cluster.settle();
    cluster.elect(2);
    cluster.propose(2, "kept");
    cluster.member(1).roles.clear();
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    let change = *cluster.member(1).roles.last().expect("a role change is reported");
    assert!(change.term > term && change.role == Role::Follower);
    assert_eq!(change.leader, Some(ReplicaId(2)));
    assert_eq!(cluster.applied(1), ["kept"]);
    assert_ne!(cluster.group(1).log().log_term(index), term, "the entry was overwritten");
}

/// A new leader knows the commit index only after it has committed an entry of its own term.
#[test]
fn a_new_leader_does_not_know_the_commit_index_yet() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let (_, index) = cluster.propose(1, "a");
    cluster.settle();
    cluster.lost.insert(MessageType::MsgAppend);
    cluster.elect(2);
    assert!(cluster.group(2).commit_index() < index, "replica 2 has not learned the commit index");
    assert!(!cluster.group(2).commit_is_current_term());
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert!(cluster.group(2).commit_is_current_term() && cluster.group(2).applied_is_current_term());
    assert_eq!(cluster.applied(2), ["a"]);
}

#[test]
fn metadata_commits_are_broadcast_at_once() {
    for (group, hears) in [(GROUP, false), (GroupId::METADATA, true)] {
        let mut cluster = Cluster::new(3);
        for member in cluster.members.values_mut() {
            member.group_id = group;
            member.start();
        }
        cluster.elect(1);
        cluster.propose(1, "a");
        cluster.settle();
        assert_eq!(cluster.applied(1), ["a"]);
        assert_eq!(cluster.applied(2) == ["a"], hears, "group {group}, before any heartbeat");
    }
}

/// The producer's frame, the WAL write, the frames to followers and apply all share one allocation.
#[test]
fn a_large_payload_is_never_copied() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let batch = Bytes::from(vec![7; limits::BATCH_SHARED_BYTES_MIN]);
    let group = cluster.group(1);
    group.propose(vec![command(batch.clone())]).unwrap();
    let mut out = super::super::GroupOutput::default();
    group.poll(&mut out);
    let sent: Vec<_> = out.messages.iter().flat_map(|message| &message.entries).map(|entry| &entry.data).collect();
    assert_eq!(sent.len(), 2);
    let written = out.writes.iter().flat_map(|write| &write.records).find_map(|record| match record {
        kauri_log::record::WalRecord::Entry(entry) => Some(&entry.data),
        _ => None,
    });
    for data in sent.into_iter().chain(written) {
        assert_eq!(data.as_ptr(), batch.as_ptr());
    }
    assert_eq!(group.log().payload(group.last_index()).unwrap().data.as_ptr(), batch.as_ptr());
}

#[test]
fn lag_is_counted_in_entries_and_bytes() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let before = cluster.group(1).last_index();
    let batch = Bytes::from(vec![0; 1 << 20]);
    for _ in 0..8 {
        cluster.group(1).propose(vec![command(batch.clone())]).unwrap();
        cluster.settle();
    }
    let group = cluster.group(1);
    assert!(group.lags_at_most(before, 8, 9 << 20));
    assert!(!group.lags_at_most(before, 7, 9 << 20), "the lag exceeds the entry limit");
    assert!(!group.lags_at_most(before, 1000, 7 << 20), "the lag exceeds the byte limit");
    assert!(group.lags_at_most(LogIndex(before.0 + 4), 1000, 5 << 20));
    assert!(group.lags_at_most(group.last_index(), 0, 0));
}
