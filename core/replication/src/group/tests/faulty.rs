//! Replicas whose disks lost payloads of their logs.

use kauri_base::{
    ids::{LogIndex, ReplicaId, Term},
    limits,
};
use kauri_log::record::WalRecord;
use raft::prelude::MessageType;

use super::{
    super::{Copy, Payload, Refused, Role, SnapshotOffer},
    cluster::Cluster,
    member::command,
};

/// The index of the first command. Entry 2 is the first leader's empty entry.
const FIRST: LogIndex = LogIndex(3);

impl Cluster {
    /// Three members that applied these commands; 1 leads.
    fn with_commands(commands: &[&'static str]) -> Self {
        let mut cluster = Self::new(3);
        cluster.elect(1);
        for data in commands {
            cluster.propose(1, data);
        }
        cluster.settle();
        cluster.tick(2 * limits::HEARTBEAT_TICKS);
        cluster
    }

    fn restart(&mut self, id: u64, damaged: &[LogIndex]) {
        self.member(id).crash(0);
        damaged.iter().for_each(|index| self.member(id).disk.damage(*index));
        self.member(id).start();
    }

    /// A member's intact copy of an entry.
    fn copy(&mut self, from: u64, index: LogIndex, term: Term, crc: u32) -> Option<Payload> {
        match self.group(from).copy_of(index, term, crc) {
            Copy::Payload(payload) => Some(payload),
            Copy::OnDisk(read) => self.member(from).disk.read(&read.location),
            Copy::Compacted | Copy::Faulty | Copy::Absent => None,
        }
    }

    /// Repairs the first faulty entry from another member. Returns false if none has it.
    fn repair(&mut self, id: u64) -> bool {
        let entry = self.group(id).faulty().next().expect("the replica has a faulty entry");
        for other in self.members.keys().copied().collect::<Vec<_>>() {
            if other != id
                && self.member(other).is_running()
                && let Some(payload) = self.copy(other, entry.index, entry.term, entry.crc)
            {
                let record = self.group(id).repair(entry.index, entry.term, payload).expect("the payload matches");
                let (write, placed) = self.member(id).disk.append(vec![record]);
                self.group(id).wrote_repair(entry.index, write);
                for (index, term, location) in placed {
                    self.group(id).placed(index, term, location);
                }
                return true;
            }
        }
        false
    }

    fn acknowledged(&self, by: u64) -> u64 {
        let is_response = |message: &&raft::prelude::Message| {
            message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject
        };
        let of = self.delivered.iter().filter(|message| message.from == by);
        of.filter(is_response).map(|message| message.index).max().unwrap_or_default()
    }
}

#[test]
fn a_commit_counts_intact_copies() {
    let mut cluster = Cluster::with_commands(&["a", "b"]);
    let lost = LogIndex(FIRST.0 + 1);
    cluster.restart(2, &[lost]);
    cluster.delivered.clear();
    cluster.isolate(3);
    cluster.cut.remove(&(1, 2));
    cluster.cut.remove(&(2, 1));
    let (_, index) = cluster.propose(1, "c");
    cluster.tick(3 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.group(2).last_index(), index, "a faulty replica still appends");
    assert_eq!(cluster.acknowledged(2), FIRST.0, "acknowledgements stop before the faulty entry");
    assert!(cluster.group(1).commit_index() < index);
    assert_eq!(cluster.applied(2), ["a"], "apply stops before the faulty entry");

    assert!(cluster.repair(2));
    cluster.member(2).pump();
    assert_eq!(cluster.acknowledged(2), FIRST.0, "a repair counts when it is durable");
    cluster.settle();
    assert_eq!(cluster.acknowledged(2), index.0, "withheld acknowledgements are sent at once");
    assert_eq!(cluster.group(1).commit_index(), index);
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(2), ["a", "b", "c"]);
    cluster.restart(2, &[]);
    assert!(!cluster.group(2).is_faulty(), "the repaired entry survives a restart");
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(2), ["a", "b", "c"]);
}

#[test]
fn each_repair_releases_acknowledgements_up_to_the_next_faulty_entry() {
    let mut cluster = Cluster::with_commands(&["a", "b", "c", "d"]);
    cluster.restart(2, &[FIRST, LogIndex(FIRST.0 + 2)]);
    cluster.delivered.clear();
    // A new leader has to probe the log of replica 2.
    cluster.elect(3);
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.acknowledged(2), FIRST.0 - 1);
    assert!(cluster.repair(2));
    cluster.settle();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.acknowledged(2), FIRST.0 + 1);
    assert_eq!(cluster.applied(2), ["a", "b"]);
    assert!(cluster.repair(2));
    cluster.settle();
    assert_eq!(cluster.acknowledged(2), cluster.group(2).last_index().0);
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(2), ["a", "b", "c", "d"]);
}

#[test]
fn a_faulty_replica_votes_with_its_whole_log_and_never_leads() {
    let mut cluster = Cluster::with_commands(&["a"]);
    cluster.isolate(3);
    cluster.cut.remove(&(1, 2));
    cluster.cut.remove(&(2, 1));
    cluster.propose(1, "b");
    cluster.settle();
    cluster.restart(2, &[FIRST]);
    cluster.heal();
    cluster.isolate(1);
    cluster.ignore_leases(true);
    // Replica 3 lacks a committed entry, and replica 2 must not lead before its repair.
    cluster.tick_elections();
    cluster.group(2).campaign();
    cluster.settle();
    assert_eq!(cluster.group(2).role(), Role::Follower);
    assert_ne!(cluster.group(3).role(), Role::Leader);
    let timeout_now = {
        let mut message =
            raft::prelude::Message { from: 3, to: 2, term: cluster.group(2).term().0, ..Default::default() };
        message.set_msg_type(MessageType::MsgTimeoutNow);
        message
    };
    assert_eq!(cluster.group(2).step(timeout_now), Err(Refused::Faulty));

    assert!(cluster.repair(2), "a follower can supply the payload");
    cluster.settle();
    cluster.tick_elections();
    assert_eq!(cluster.group(2).role(), Role::Leader);
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(3), ["a", "b"]);
}

#[test]
fn a_faulty_replica_votes_after_the_lease_expires() {
    let mut cluster = Cluster::with_commands(&["a"]);
    cluster.restart(2, &[FIRST]);
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    cluster.isolate(1);
    cluster.tick_elections();
    assert_eq!(cluster.group(3).role(), Role::Leader, "the faulty replica's vote elects replica 3");
}

#[test]
fn truncation_removes_a_faulty_entry() {
    let mut cluster = Cluster::with_commands(&["a"]);
    cluster.isolate(1);
    let (_, index) = cluster.propose(1, "never committed");
    cluster.settle();
    cluster.restart(1, &[index]);
    assert!(cluster.group(1).is_faulty());
    cluster.elect(2);
    cluster.propose(2, "b");
    cluster.settle();
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert!(!cluster.group(1).is_faulty());
    assert_eq!(cluster.applied(1), ["a", "b"]);
}

#[test]
fn repair_accepts_only_the_matching_payload() {
    let mut cluster = Cluster::with_commands(&["a", "b"]);
    cluster.restart(2, &[FIRST]);
    let entry = cluster.group(2).faulty().next().unwrap();
    let whole = cluster.copy(3, entry.index, entry.term, entry.crc).unwrap();
    let (context, data) = command("x");
    let other = Payload { context, data };
    assert_eq!(cluster.group(2).repair(entry.index, entry.term, other), None, "a wrong same-length payload is refused");
    assert_eq!(cluster.group(2).repair(entry.index, Term(entry.term.0 + 1), whole.clone()), None);
    assert_eq!(cluster.group(2).repair(LogIndex(FIRST.0 + 1), entry.term, whole.clone()), None, "the entry is intact");
    assert_eq!(cluster.group(3).copy_of(entry.index, Term(entry.term.0 + 1), entry.crc), Copy::Absent);
    assert_eq!(cluster.group(3).copy_of(LogIndex(99), entry.term, entry.crc), Copy::Absent);
    assert_eq!(cluster.group(2).copy_of(entry.index, entry.term, entry.crc), Copy::Faulty);
    let record = cluster.group(2).repair(entry.index, entry.term, whole.clone());
    assert!(matches!(record, Some(WalRecord::Fill(fill)) if (fill.index, fill.term) == (entry.index, entry.term)));
    assert_eq!(cluster.group(2).repair(entry.index, entry.term, whole), None, "the repair is already being written");
}

#[test]
fn damage_found_by_a_read_is_repaired() {
    let mut cluster = Cluster::with_commands(&["a", "b", "c"]);
    for id in 1..=3 {
        cluster.restart(id, &[]);
    }
    // After the restart, no payload is cached and no entry has been applied again yet.
    cluster.member(2).disk.damage(LogIndex(FIRST.0 + 1));
    cluster.elect(1);
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.group(2).first_faulty(), Some(LogIndex(FIRST.0 + 1)));
    assert_eq!(cluster.applied(2), ["a"]);
    assert!(cluster.repair(2));
    cluster.settle();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(2), ["a", "b", "c"]);
}

#[test]
fn an_applied_entry_that_turns_out_to_be_damaged_is_not_needed_again() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.isolate(3);
    cluster.propose(1, "a");
    cluster.propose(1, "b");
    cluster.settle();
    cluster.group(1).evict(usize::MAX);
    cluster.member(1).disk.damage(FIRST);
    cluster.heal();
    cluster.tick(4 * limits::HEARTBEAT_TICKS);
    assert_eq!((cluster.group(1).role(), cluster.group(1).is_faulty()), (Role::Leader, false));
    assert!(cluster.group(1).log().truncated_index() >= FIRST, "the damaged entry is compacted");
    assert_eq!(cluster.state(3), cluster.state(1), "replica 3 catches up by snapshot");
}

#[test]
fn a_leader_with_a_damaged_unapplied_entry_steps_down() {
    let mut cluster = Cluster::with_commands(&["a", "b"]);
    for id in 1..=3 {
        cluster.restart(id, &[]);
    }
    cluster.member(1).holds_fetches = true;
    cluster.elect(1);
    cluster.member(1).disk.damage(FIRST);
    cluster.member(1).holds_fetches = false;
    cluster.member(1).complete_fetches();
    cluster.settle();
    assert_eq!(cluster.group(1).role(), Role::Follower);
    cluster.tick_elections();
    assert!(cluster.leader().is_some_and(|leader| leader != 1));
    assert!(cluster.repair(1));
    cluster.settle();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.applied(1), ["a", "b"]);
}

#[test]
fn a_damaged_entry_before_the_checkpoint_is_compacted() {
    let mut cluster = Cluster::with_commands(&["a", "b", "c"]);
    cluster.member(2).checkpoint(3);
    cluster.member(2).sync_all();
    cluster.restart(2, &[LogIndex(FIRST.0 + 1)]);
    assert!(!cluster.group(2).is_faulty());
    assert_eq!(cluster.group(2).log().truncated_index(), LogIndex(FIRST.0 + 1));
    cluster.propose(1, "d");
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.state(2), cluster.state(1));
}

/// The others have compacted the damaged entry. Entries after the snapshot were acknowledged, and must be kept.
#[test]
fn a_snapshot_replaces_a_faulty_entry() {
    let mut cluster = Cluster::with_commands(&["a", "b"]);
    let position = cluster.group(1).applied();
    cluster.isolate(3);
    cluster.cut.remove(&(1, 2));
    cluster.cut.remove(&(2, 1));
    let (term, acknowledged) = cluster.propose(1, "c");
    cluster.settle();
    let state = cluster.members[&3].image(0);
    cluster.restart(2, &[FIRST]);
    assert_eq!(cluster.acknowledged(2), acknowledged.0);
    let offer = SnapshotOffer {
        from: ReplicaId(3),
        position: super::super::SnapshotPosition { index: position, term },
        membership: state.membership.clone(),
        data: state.to_bytes(),
    };
    assert!(cluster.member(2).install(&offer));
    for restart in [false, true] {
        if restart {
            cluster.restart(2, &[]);
        }
        let group = cluster.group(2);
        assert!(!group.is_faulty());
        assert_eq!((group.applied(), group.last_index()), (position, acknowledged), "restarted: {restart}");
    }
    cluster.heal();
    cluster.tick(2 * limits::HEARTBEAT_TICKS);
    assert_eq!(cluster.state(2), cluster.state(1));
    assert_eq!(cluster.applied(2), ["c"]);
}

#[test]
fn a_single_voter_with_a_faulty_entry_does_not_lead() {
    let mut cluster = Cluster::new(1);
    cluster.elect(1);
    cluster.propose(1, "a");
    cluster.settle();
    cluster.restart(1, &[FIRST]);
    cluster.tick_elections();
    assert_eq!(cluster.group(1).role(), Role::Follower);
    assert!(cluster.group(1).is_faulty_sole_voter());
}
