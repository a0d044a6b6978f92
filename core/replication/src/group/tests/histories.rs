//! Different logs that look equal to Raft, because disks were rolled back and a term was used twice.

use kauri_base::{ids::ReplicaId, limits::HEARTBEAT_TICKS};
use raft::prelude::MessageType;

use super::cluster::Cluster;

/// Replica 1 leads and has committed `new`. Replica 3 is taken from another cluster, where it got a different entry
/// with the same index and term, and never learned that the entry was committed.
fn with_conflicting_entry(new: &[&'static str]) -> Cluster {
    let mut before = Cluster::new(3);
    before.elect(1);
    before.propose(1, "old");
    before.settle();
    let mut after = Cluster::new(3);
    after.isolate(3);
    after.elect(1);
    after.members.insert(3, before.members.remove(&3).unwrap());
    after.member(3).crash(0);
    after.member(3).start();
    assert!(after.group(3).commit_index() < after.group(3).last_index());
    for data in new {
        after.propose(1, data);
    }
    after.settle();
    after.heal();
    after
}

#[test]
fn an_uncommitted_entry_with_equal_index_and_term_is_detected() {
    let mut cluster = with_conflicting_entry(&["new", "next"]);
    cluster.tick(3 * HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(3), [""; 0]);
    assert!(!cluster.group(3).is_history_confirmed());
    assert_eq!(cluster.group(1).outvoted(|_| true), [ReplicaId(3)]);
    assert_eq!(cluster.group(1).outvoted(|voter| voter != ReplicaId(2)), [], "one voter cannot outvote another");
}

#[test]
fn a_difference_that_arises_after_the_first_contact_is_found_and_commits_nothing() {
    let mut cluster = with_conflicting_entry(&[]);
    cluster.tick(3 * HEARTBEAT_TICKS);
    assert!(cluster.group(3).is_history_confirmed());
    cluster.isolate(2);
    let acknowledgements = cluster.sent(MessageType::MsgAppendResponse);
    cluster.propose(1, "new");
    cluster.tick(3 * HEARTBEAT_TICKS);
    assert_eq!(cluster.sent(MessageType::MsgAppendResponse), acknowledgements);
    assert_eq!((cluster.applied(1), cluster.applied(3)), (vec![], vec![]));
    assert!(cluster.group(1).differs(ReplicaId(3)));
}
