//! Entries whose payloads are no longer in memory.

use kauri_base::limits;

use super::{cluster::Cluster, member::command};

/// Three members of which 3 missed everything; the leader 1 holds no payload in memory.
fn lagging() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.isolate(3);
    for data in ["a", "b", "c", "d"] {
        cluster.propose(1, data);
        cluster.settle();
    }
    let cached = cluster.group(1).cached_bytes();
    assert_eq!(cached, 4 * command("a").0.len() + 4);
    assert_eq!(cluster.group(1).evict(usize::MAX), cached);
    assert_eq!(cluster.group(1).cached_bytes(), 0);
    cluster
}

#[test]
fn a_lagging_member_is_served_from_disk() {
    let mut cluster = lagging();
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(3), ["a", "b", "c", "d"]);
    assert_eq!(cluster.group(1).cached_bytes(), 0, "payloads read from disk are released");
}

#[test]
fn one_read_serves_all_that_wait_for_it_and_a_failed_one_is_repeated() {
    let mut cluster = lagging();
    cluster.member(1).holds_fetches = true;
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.member(1).fetches.len(), 1, "retries share one disk read");
    assert_eq!(cluster.applied(3), [""; 0]);
    let fetch = cluster.member(1).fetches.pop_front().unwrap();
    assert_eq!(fetch.locations.len(), 4, "the read covers one full message");
    cluster.group(1).fetch_failed(fetch.first);
    cluster.settle();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.member(1).fetches.len(), 1);
    cluster.member(1).holds_fetches = false;
    cluster.member(1).complete_fetches();
    cluster.settle();
    assert_eq!(cluster.applied(3), ["a", "b", "c", "d"]);
}

#[test]
fn entries_are_applied_from_disk_after_a_restart() {
    let mut cluster = lagging();
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    for id in 1..=3 {
        cluster.member(id).crash(0);
        cluster.member(id).start();
    }
    assert_eq!(cluster.applied(2), [""; 0]);
    cluster.elect(2);
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    for id in 1..=3 {
        assert_eq!(cluster.applied(id), ["a", "b", "c", "d"]);
    }
}

/// The entries are overwritten while they are being read.
#[test]
fn a_read_that_comes_back_too_late_is_ignored() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.isolate(1);
    for data in ["lost 1", "lost 2"] {
        cluster.propose(1, data);
    }
    cluster.settle();
    // After a restart, only the disk of replica 1 has the entries. It leads again and starts to read them.
    cluster.member(1).crash(0);
    cluster.member(1).start();
    cluster.member(1).holds_fetches = true;
    cluster.heal();
    cluster.elect(1);
    assert_eq!(cluster.member(1).fetches.len(), 1);
    let first = cluster.member(1).fetches[0].first;

    cluster.isolate(1);
    cluster.elect(2);
    for data in ["kept 1", "kept 2", "kept 3"] {
        cluster.propose(2, data);
    }
    cluster.settle();
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert!(cluster.group(1).last_index() > first);
    cluster.member(1).holds_fetches = false;
    cluster.member(1).complete_fetches();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(1), ["kept 1", "kept 2", "kept 3"]);
    assert_eq!(cluster.applied(3), ["kept 1", "kept 2", "kept 3"]);
}

#[test]
fn unapplied_payloads_are_not_evicted() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.member(1).holds_apply = true;
    cluster.propose(1, "a");
    cluster.settle();
    assert_eq!(cluster.group(1).evict(usize::MAX), 0);
    assert!(cluster.group(1).cached_bytes() > 0);
}

/// raft-rs scans the committed entries when it campaigns. That must work while their payloads are only on disk.
#[test]
fn raft_never_waits_for_a_payload() {
    let mut cluster = lagging();
    cluster.member(1).crash(0);
    cluster.member(1).holds_fetches = true;
    cluster.member(1).start();
    cluster.isolate(2);
    cluster.cut.remove(&(1, 3));
    cluster.cut.remove(&(3, 1));
    cluster.elect(1);
    assert!(cluster.group(1).applied() < cluster.group(1).commit_index(), "nothing could be applied yet");
}
